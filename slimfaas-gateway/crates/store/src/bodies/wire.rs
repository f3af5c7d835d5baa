//! The binary form of calls between peers about bodies. Pure.

use bytes::{Bytes, BytesMut};
use slimfaas_model::codec::{Codec, Writer, fixed, tagged};
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;

/// Bytes of a body in one call. Uploads hold about four of them in memory; smaller ones would make
/// the overhead of a call noticeable.
pub(super) const PART_BYTES: usize = 256 << 10;

/// Bytes that precede the data of [`WriteCall::Part`].
pub(super) const PART_HEAD_BYTES: usize = 1 + 16 + 8 + 8;

tagged! {
    /// Calls of `CallKind::BodyWrite`. Each is idempotent.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum WriteCall {
        /// Appends data. `declared_bytes` is the body's length in bytes, as far as it is known.
        Part {
            id: RequestId,
            offset: u64 as fixed,
            declared_bytes: u64 as fixed,
            data: Bytes as unprefixed,
        } = 1,
        /// The body is complete. Answered once it is on the disk.
        Finish { id: RequestId, file: BodyFile } = 2,
        /// The upload failed, or its request was rejected.
        Discard { id: RequestId } = 3,
    }
}

tagged! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum WriteReply {
        /// The call succeeded. `node` is the id of the peer, which changes with its disk.
        Done { node: u64 as fixed } = 0,
        /// The disk is nearly full.
        Full = 1,
        /// The peer does not have the preceding parts.
        Unknown = 2,
        /// The peer's body files have reached their quota.
        OverQuota = 3,
    }
}

tagged! {
    /// Calls of `CallKind::BodyRead`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum ReadCall {
        /// Reads up to `max` bytes at `offset`.
        Part {
            id: RequestId,
            offset: u64,
            max: u32,
        } = 1,
        /// Asks how many bodies the peer lacks, and has it fetch them now.
        Missing = 2,
        /// The peer's content did not match the digest: it should verify its file.
        Suspect { id: RequestId, file: BodyFile } = 3,
    }
}

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) enum ReadReply {
        Part(Bytes) = 0,
        Absent = 1,
        Missing(u64) = 2,
    }
}

/// Encodes data as the rest of a call, without a length, so that uploads can append it in place.
mod unprefixed {
    use bytes::Bytes;
    use slimfaas_model::codec::{Reader, Result, Writer};

    pub(super) fn write(data: &[u8], writer: &mut Writer) {
        writer.raw(data);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Bytes> {
        Ok(reader.remainder())
    }
}

impl WriteCall {
    /// The head of a part, with room for its data.
    pub(super) fn begin_part(id: RequestId, offset: u64, declared_bytes: u64) -> BytesMut {
        let head = Self::Part {
            id,
            offset,
            declared_bytes,
            data: Bytes::new(),
        };
        let mut writer = Writer::with_capacity(PART_HEAD_BYTES + PART_BYTES);
        head.write(&mut writer);
        BytesMut::from(Bytes::from(writer.0))
    }
}

/// Returns whether an encoded call is [`WriteCall::Finish`].
pub(super) fn is_finish(call: &Bytes) -> bool {
    let call = WriteCall::from_row(call.clone());
    matches!(call, Ok(WriteCall::Finish { .. }))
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
            assert_eq!(WriteCall::from_row(write.to_message()), Ok(write));
        }

        for written in [
            WriteReply::Done { node: u64::MAX },
            WriteReply::Full,
            WriteReply::Unknown,
        ] {
            assert_eq!(WriteReply::from_row(written.to_message()), Ok(written));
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
            assert_eq!(ReadCall::from_row(read.to_message()), Ok(read));
        }

        for found in [
            ReadReply::Part(data),
            ReadReply::Part(Bytes::new()),
            ReadReply::Absent,
            ReadReply::Missing(3),
        ] {
            assert_eq!(ReadReply::from_row(found.to_message()), Ok(found));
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
        .to_message();
        assert_eq!(part.len(), PART_HEAD_BYTES);
        assert!(WriteCall::from_row(part.slice(..PART_HEAD_BYTES - 1)).is_err());

        let finish = WriteCall::Finish { id: ID, file: FILE }.to_message();
        assert!(WriteCall::from_row(finish.slice(..finish.len() - 1)).is_err());

        for bytes in [&[][..], &[9]] {
            let bytes = Bytes::copy_from_slice(bytes);
            assert!(WriteCall::from_row(bytes.clone()).is_err());
            assert!(WriteReply::from_row(bytes.clone()).is_err());
            assert!(ReadCall::from_row(bytes.clone()).is_err());
            assert!(ReadReply::from_row(bytes).is_err());
        }
    }

    #[test]
    fn a_part_fits_a_call() {
        let limits = slimfaas_peer::CallKind::BodyWrite.limits();
        assert!(PART_HEAD_BYTES + PART_BYTES <= limits.request);
    }
}
