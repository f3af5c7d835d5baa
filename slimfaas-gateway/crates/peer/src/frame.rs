//! The frames that records consist of. Pure.
//!
//! ```text
//! record  = frame…
//! frame   = tag:u8 id:u32 len:u16 body[len]           (integers big-endian)
//! Begin 1 = code:u8 millis:u32 total:u32 data         first part of a request or a reply of `total` bytes
//! More  2 = data                                      the next part
//! Cancel 3, Ping 4, Pong 5, Leave 6 = nothing
//! ```
//!
//! The calling side numbers its calls, and a reply has the number of its call. `code` is the kind of a request or the
//! status of a reply; `millis` is the remaining time of a request, and 0 in a reply. `Leave` asks the calling side to
//! start no more calls on this connection and to close it.

use bytes::{Buf, TryGetError};

/// Maximum plaintext size of a record: Noise's limit without the 16 bytes of the authentication tag.
pub(crate) const RECORD_BYTES_MAX: usize = 65_535 - 16;

pub(crate) const HEADER_BYTES: usize = 7;
pub(crate) const BEGIN_BYTES: usize = 9;

const BEGIN: u8 = 1;
const MORE: u8 = 2;
const CANCEL: u8 = 3;
const PING: u8 = 4;
const PONG: u8 = 5;
const LEAVE: u8 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MessageHead {
    pub(crate) code: u8,
    pub(crate) millis: u32,
    pub(crate) total: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerFrame<'a> {
    Begin { id: u32, head: MessageHead, data: &'a [u8] },
    More { id: u32, data: &'a [u8] },
    Cancel { id: u32 },
    Ping,
    Pong,
    Leave,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("truncated frame")]
    Truncated,
    #[error("unknown frame tag {0}")]
    UnknownTag(u8),
    #[error("unexpected body in a control frame")]
    Body,
    #[error("duplicate call number {0}")]
    Repeated(u32),
    #[error("message longer than announced")]
    TooLong,
    #[error("empty part of a message")]
    EmptyPart,
    #[error("reply larger than its kind allows")]
    ReplyTooLarge,
    #[error("unknown reply status {0}")]
    UnknownStatus(u8),
    #[error("too many unread refusals")]
    TooManyRefused,
    #[error("frame sent in the wrong direction")]
    WrongDirection,
}

impl PeerFrame<'_> {
    /// Appends the frame; its data must fit (`u16`, with the head).
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let (tag, id, head, data) = match *self {
            Self::Begin { id, head, data } => (BEGIN, id, Some(head), data),
            Self::More { id, data } => (MORE, id, None, data),
            Self::Cancel { id } => (CANCEL, id, None, &[][..]),
            Self::Ping => (PING, 0, None, &[][..]),
            Self::Pong => (PONG, 0, None, &[][..]),
            Self::Leave => (LEAVE, 0, None, &[][..]),
        };
        let len = data.len() + if head.is_some() { BEGIN_BYTES } else { 0 };
        out.push(tag);
        out.extend_from_slice(&id.to_be_bytes());
        out.extend_from_slice(&u16::try_from(len).expect("a part fits a frame").to_be_bytes());
        if let Some(MessageHead { code, millis, total }) = head {
            out.push(code);
            out.extend_from_slice(&millis.to_be_bytes());
            out.extend_from_slice(&total.to_be_bytes());
        }
        out.extend_from_slice(data);
    }
}

/// The frames of a record; an error is the last item.
pub(crate) struct Frames<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for Frames<'a> {
    type Item = Result<PeerFrame<'a>, ProtocolError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let parsed = parse(self.0);
        self.0 = parsed.as_ref().map_or(&[], |(_, rest)| rest);
        Some(parsed.map(|(frame, _)| frame))
    }
}

fn parse(mut bytes: &[u8]) -> Result<(PeerFrame<'_>, &[u8]), ProtocolError> {
    let (tag, id, len) = (bytes.try_get_u8()?, bytes.try_get_u32()?, bytes.try_get_u16()?);
    let (mut body, rest) = bytes.split_at_checked(len.into()).ok_or(ProtocolError::Truncated)?;
    let frame = match tag {
        BEGIN => {
            let head =
                MessageHead { code: body.try_get_u8()?, millis: body.try_get_u32()?, total: body.try_get_u32()? };
            PeerFrame::Begin { id, head, data: body }
        }
        MORE => PeerFrame::More { id, data: body },
        CANCEL | PING | PONG | LEAVE if !body.is_empty() => return Err(ProtocolError::Body),
        CANCEL => PeerFrame::Cancel { id },
        PING => PeerFrame::Ping,
        PONG => PeerFrame::Pong,
        LEAVE => PeerFrame::Leave,
        unknown => return Err(ProtocolError::UnknownTag(unknown)),
    };
    Ok((frame, rest))
}

impl From<TryGetError> for ProtocolError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEAD: MessageHead = MessageHead { code: 2, millis: 1500, total: 3 };

    #[test]
    fn layout_is_stable() {
        let mut record = Vec::new();
        PeerFrame::Begin { id: 0x0102_0304, head: HEAD, data: b"abc" }.write(&mut record);
        assert_eq!(record, [1, 1, 2, 3, 4, 0, 12, 2, 0, 0, 5, 0xdc, 0, 0, 0, 3, b'a', b'b', b'c']);
        record.clear();
        PeerFrame::Cancel { id: 1 }.write(&mut record);
        assert_eq!(record, [3, 0, 0, 0, 1, 0, 0]);
    }

    #[test]
    fn rejects_malformed_frames() {
        let check = |record: &[u8], expected: ProtocolError| {
            assert_eq!(Frames(record).collect::<Vec<_>>(), [Err(expected)], "{record:?}");
        };
        check(&[4], ProtocolError::Truncated);
        check(&[2, 0, 0, 0, 1, 0, 2, 9], ProtocolError::Truncated);
        check(&[1, 0, 0, 0, 1, 0, 1, 9], ProtocolError::Truncated);
        check(&[4, 0, 0, 0, 0, 0, 1, 9], ProtocolError::Body);
        check(&[9, 0, 0, 0, 0, 0, 0], ProtocolError::UnknownTag(9));
    }

    proptest! {
        #[test]
        fn parses_or_rejects_any_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let frames: Vec<_> = Frames(&bytes).collect();
            prop_assert!(frames.iter().rev().skip(1).all(Result::is_ok), "nothing follows an error");
            // Parsed frames are written back identically, except for the unused number of control frames.
            let mut again = Vec::new();
            frames.iter().flatten().for_each(|frame| frame.write(&mut again));
            let pings = frames.iter().flatten().any(|frame| matches!(frame, PeerFrame::Ping | PeerFrame::Pong | PeerFrame::Leave));
            prop_assert!(pings || bytes.starts_with(&again));
        }

        #[test]
        fn round_trips(
            frames in proptest::collection::vec(
                (0_u8..6, any::<u32>(), any::<(u8, u32, u32)>(), proptest::collection::vec(any::<u8>(), 0..50)), 0..20),
        ) {
            let of = |(tag, id, (code, millis, total), data): &'_ (u8, u32, (u8, u32, u32), Vec<u8>)| -> Vec<u8> {
                let mut out = Vec::new();
                let head = MessageHead { code: *code, millis: *millis, total: *total };
                match tag {
                    0 => PeerFrame::Begin { id: *id, head, data },
                    1 => PeerFrame::More { id: *id, data },
                    2 => PeerFrame::Cancel { id: *id },
                    3 => PeerFrame::Ping,
                    4 => PeerFrame::Pong,
                    _ => PeerFrame::Leave,
                }.write(&mut out);
                out
            };
            let record: Vec<u8> = frames.iter().flat_map(of).collect();
            let parsed: Vec<_> = Frames(&record).collect();
            prop_assert_eq!(parsed.len(), frames.len());
            let mut again = Vec::new();
            parsed.iter().for_each(|frame| frame.unwrap().write(&mut again));
            prop_assert_eq!(again, record);
        }
    }
}
