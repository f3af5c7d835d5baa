//! The binary form of calls between peers about bodies. Pure.

use bytes::{Bytes, BytesMut};
use slimfaas_model::codec::{Codec, DecodeError, Reader, Result, Writer};
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;

/// Bytes of a body in one call. Uploads hold about four of them in memory; smaller ones would make
/// the overhead of a call noticeable.
pub(super) const PART_BYTES: usize = 256 << 10;

/// Bytes that precede the data of [`WriteCall::Part`].
pub(super) const PART_HEAD_BYTES: usize = 1 + 16 + 8 + 8;

/// Capacity for a call without data.
const SHORT_CALL_BYTES: usize = 64;

/// Calls of `CallKind::BodyWrite`. Each is idempotent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WriteCall {
    /// Appends data. `declared_bytes` is the length of the body in bytes, as far as it is known.
    Part {
        id: RequestId,
        offset: u64,
        declared_bytes: u64,
        data: Bytes,
    },
    /// The body is complete. Answered once it is on the disk.
    Finish { id: RequestId, file: BodyFile },
    /// The upload failed, or its request was rejected.
    Discard { id: RequestId },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteReply {
    /// The call succeeded. `node` is the id of the peer, which changes with its disk.
    Done { node: u64 },
    /// The disk is nearly full.
    Full,
    /// The peer does not have the preceding parts.
    Unknown,
    /// The peer's body files have reached their quota.
    OverQuota,
}

/// Calls of `CallKind::BodyRead`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadCall {
    /// Reads up to `max` bytes at `offset`.
    Part {
        id: RequestId,
        offset: u64,
        max: u32,
    },
    /// Asks how many bodies the peer lacks, and has it fetch them now.
    Missing,
    /// The peer's content did not match the digest: it should verify its file.
    Suspect { id: RequestId, file: BodyFile },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadReply {
    Part(Bytes),
    Absent,
    Missing(u64),
}

impl WriteCall {
    // The first byte of a call.
    const PART: u8 = 1;
    const FINISH: u8 = 2;
    const DISCARD: u8 = 3;

    /// The head of a part, with room for its data.
    pub(super) fn begin_part(id: RequestId, offset: u64, declared_bytes: u64) -> BytesMut {
        let mut writer = Writer::with_capacity(PART_HEAD_BYTES + PART_BYTES);
        writer.byte(Self::PART);
        writer.raw(&id.0);
        writer.fixed(offset);
        writer.fixed(declared_bytes);
        BytesMut::from(Bytes::from(writer.0))
    }

    /// Encodes a call as its tag, the request's id, and its other fields.
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Part {
                id,
                offset,
                declared_bytes,
                data,
            } => {
                // Uploads build parts in place, so a part has its own encoder and buffer.
                let mut part = Self::begin_part(*id, *offset, *declared_bytes);
                part.extend_from_slice(data);
                part.freeze()
            }
            Self::Finish { id, file } => {
                let mut writer = Writer::with_capacity(SHORT_CALL_BYTES);
                writer.byte(Self::FINISH);
                writer.raw(&id.0);
                file.write(&mut writer);
                writer.0.into()
            }
            Self::Discard { id } => {
                let mut writer = Writer::with_capacity(SHORT_CALL_BYTES);
                writer.byte(Self::DISCARD);
                writer.raw(&id.0);
                writer.0.into()
            }
        }
    }

    /// Decodes a call. The data of a part shares the memory of `bytes`.
    pub(super) fn decode(bytes: Bytes) -> Result<Self> {
        let mut reader = Reader::new(bytes.clone());
        match reader.byte()? {
            Self::PART => Ok(Self::Part {
                id: RequestId::read(&mut reader)?,
                offset: reader.fixed()?,
                declared_bytes: reader.fixed()?,
                // The data is the rest of the call, without a length.
                data: bytes.slice(PART_HEAD_BYTES..),
            }),
            Self::FINISH => {
                let id = RequestId::read(&mut reader)?;
                let file = BodyFile::read(&mut reader)?;
                reader.end()?;
                Ok(Self::Finish { id, file })
            }
            Self::DISCARD => {
                let id = RequestId::read(&mut reader)?;
                reader.end()?;
                Ok(Self::Discard { id })
            }
            _ => Err(DecodeError("has an unknown kind of call")),
        }
    }
}

impl WriteReply {
    pub(super) fn encode(self) -> Bytes {
        let mut writer = Writer::with_capacity(9);
        match self {
            Self::Done { node } => {
                writer.byte(0);
                writer.fixed(node);
            }
            Self::Full => writer.byte(1),
            Self::Unknown => writer.byte(2),
            Self::OverQuota => writer.byte(3),
        }
        writer.0.into()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self> {
        let mut reader = Reader::new(bytes);
        let written = match reader.byte()? {
            0 => Self::Done {
                node: reader.fixed()?,
            },
            1 => Self::Full,
            2 => Self::Unknown,
            3 => Self::OverQuota,
            _ => return Err(DecodeError("has an unknown kind of answer")),
        };
        reader.end()?;
        Ok(written)
    }
}

impl ReadCall {
    pub(super) fn encode(self) -> Bytes {
        let mut writer = Writer::with_capacity(SHORT_CALL_BYTES);
        match self {
            Self::Part { id, offset, max } => {
                writer.byte(1);
                writer.raw(&id.0);
                writer.number(offset);
                writer.number(max.into());
            }
            Self::Missing => writer.byte(2),
            Self::Suspect { id, file } => {
                writer.byte(3);
                writer.raw(&id.0);
                file.write(&mut writer);
            }
        }
        writer.0.into()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self> {
        let mut reader = Reader::new(bytes);
        let read = match reader.byte()? {
            1 => Self::Part {
                id: RequestId::read(&mut reader)?,
                offset: reader.number()?,
                max: reader.narrow()?,
            },
            2 => Self::Missing,
            3 => Self::Suspect {
                id: RequestId::read(&mut reader)?,
                file: BodyFile::read(&mut reader)?,
            },
            _ => return Err(DecodeError("has an unknown kind of call")),
        };
        reader.end()?;
        Ok(read)
    }
}

impl ReadReply {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Self::Part(data) => [&[0], &data[..]].concat().into(),
            Self::Absent => Bytes::from_static(&[1]),
            Self::Missing(count) => {
                let mut writer = Writer::with_capacity(9);
                writer.byte(2);
                writer.fixed(*count);
                writer.0.into()
            }
        }
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self> {
        let mut reader = Reader::new(bytes.clone());
        match reader.byte()? {
            0 => Ok(Self::Part(bytes.slice(1..))),
            1 => Ok(Self::Absent),
            2 => Ok(Self::Missing(reader.fixed()?)),
            _ => Err(DecodeError("has an unknown kind of answer")),
        }
    }
}

/// Returns whether an encoded call is [`WriteCall::Finish`].
pub(super) fn is_finish(call: &[u8]) -> bool {
    call.first() == Some(&WriteCall::FINISH)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: RequestId = RequestId([9; 16]);
    const FILE: BodyFile = BodyFile {
        digest: [7; 32],
        bytes: 1 << 40,
    };

    #[test]
    fn decodes_what_was_encoded() {
        let data = Bytes::from_static(b"data");
        for write in [
            WriteCall::Part {
                id: ID,
                offset: 1 << 40,
                declared_bytes: 0,
                data: data.clone(),
            },
            WriteCall::Part {
                id: ID,
                offset: 0,
                declared_bytes: u64::MAX,
                data: Bytes::new(),
            },
            WriteCall::Finish { id: ID, file: FILE },
            WriteCall::Discard { id: ID },
        ] {
            assert_eq!(WriteCall::decode(write.encode()), Ok(write));
        }

        for written in [
            WriteReply::Done { node: u64::MAX },
            WriteReply::Full,
            WriteReply::Unknown,
        ] {
            assert_eq!(WriteReply::decode(written.encode()), Ok(written));
        }

        for read in [
            ReadCall::Part {
                id: ID,
                offset: 1 << 40,
                max: 5,
            },
            ReadCall::Missing,
            ReadCall::Suspect { id: ID, file: FILE },
        ] {
            assert_eq!(ReadCall::decode(read.encode()), Ok(read));
        }

        for found in [
            ReadReply::Part(data),
            ReadReply::Part(Bytes::new()),
            ReadReply::Absent,
            ReadReply::Missing(3),
        ] {
            assert_eq!(ReadReply::decode(found.encode()), Ok(found));
        }
    }

    #[test]
    fn rejects_truncated_calls() {
        let part = WriteCall::Part {
            id: ID,
            offset: 0,
            declared_bytes: 0,
            data: Bytes::new(),
        }
        .encode();
        assert_eq!(part.len(), PART_HEAD_BYTES);
        assert!(WriteCall::decode(part.slice(..PART_HEAD_BYTES - 1)).is_err());

        let finish = WriteCall::Finish { id: ID, file: FILE }.encode();
        assert!(WriteCall::decode(finish.slice(..finish.len() - 1)).is_err());

        for bytes in [&[][..], &[9]] {
            let bytes = Bytes::copy_from_slice(bytes);
            assert!(WriteCall::decode(bytes.clone()).is_err());
            assert!(WriteReply::decode(bytes.clone()).is_err());
            assert!(ReadCall::decode(bytes.clone()).is_err());
            assert!(ReadReply::decode(bytes).is_err());
        }
    }

    #[test]
    fn a_part_fits_a_call() {
        let limits = slimfaas_peer::CallKind::BodyWrite.limits();
        assert!(PART_HEAD_BYTES + PART_BYTES <= limits.request);
    }
}
