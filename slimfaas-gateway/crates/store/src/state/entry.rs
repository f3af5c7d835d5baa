//! The content of a log entry: all batches of proposals that were pending when the leader created
//! it.
//!
//! The proposing node encodes a batch once; it is sent and stored as those bytes. An entry of an
//! unknown version stops the node: if it skipped the entry, its state would diverge.

use bytes::Bytes;
use slimfaas_model::codec::{Codec, DecodeError, Reader, Result, Writer, record, tagged};

use crate::state::queue::command::{Command, Reply};
use crate::state::queue::request::PeerRun;

/// First byte of an entry.
const FORMAT: u8 = 1;

record! {
    /// Proposals of one node, applied together and answered together.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Batch {
        /// The proposing process.
        pub from: PeerRun,
        /// Sequence number, counted from 1 by the proposing process and unchanged on a retry. Zero
        /// disables deduplication, for commands that may be applied twice.
        pub number: u64,
        /// Commands in the order in which they are applied.
        pub commands: Vec<Command>,
    }
}

impl Batch {
    /// The `number` of a batch whose commands may be applied twice.
    pub(crate) const NOT_DEDUPLICATED: u64 = 0;

    /// Returns the bytes that are sent to the leader and stored in the log.
    pub fn encode(&self) -> Bytes {
        let size: usize = self.commands.iter().map(Command::size_hint).sum();
        let mut writer = Writer::with_capacity(size + 48);
        self.write(&mut writer);
        writer.0.into()
    }
}

tagged! {
    /// The result of a batch.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum BatchReply {
        /// One reply for each command, in order.
        Applied(Vec<Reply>) = 0,
        /// Nothing was applied: the process that proposed it is not registered, or was removed.
        NotUp = 1,
        /// Nothing was applied: the process has sent a later batch, so it no longer waits for this one.
        Settled = 2,
    }
}

/// Encodes a log entry from encoded batches. `now_ms` is the log time at which the leader creates
/// it.
pub fn encode_entry(now_ms: u64, batches: &[Bytes]) -> Bytes {
    let size: usize = batches.iter().map(|batch| batch.len() + 8).sum();
    let mut writer = Writer::with_capacity(size + 16);
    writer.byte(FORMAT);
    writer.number(now_ms);
    writer.list(batches.iter(), |writer, batch| writer.bytes(batch));
    writer.0.into()
}

/// Decodes a log entry into its log time in milliseconds and its batches.
///
/// # Errors
///
/// Fails if the entry is malformed, or has an unknown version or command.
pub fn decode_entry(bytes: Bytes) -> Result<(u64, Vec<Batch>)> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != FORMAT {
        return Err(DecodeError("has an unknown version"));
    }

    let now_ms = reader.number()?;
    let batches = reader.list(|reader| {
        let mut batch = reader.nested()?;
        let decoded = Batch::read(&mut batch)?;
        batch.end()?;
        Ok(decoded)
    })?;
    reader.end()?;
    Ok((now_ms, batches))
}

/// Returns whether an entry can add work to the store, or cannot be decoded.
pub(crate) fn adds_work(entry: Bytes) -> bool {
    let Ok((_, batches)) = decode_entry(entry) else {
        return true;
    };
    batches
        .iter()
        .flat_map(|batch| &batch.commands)
        .any(Command::adds_work)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::id::RequestId;

    use super::*;

    #[test]
    fn entries_round_trip() {
        let from = PeerRun {
            node: 1,
            incarnation: 2,
        };
        let commands = vec![Command::Due, Command::Replay(RequestId([1; 16]))];
        let batch = Batch {
            from,
            number: 7,
            commands,
        };

        let entry = encode_entry(99, &[batch.encode(), batch.encode()]);
        assert_eq!(
            decode_entry(entry.clone()),
            Ok((99, vec![batch.clone(), batch]))
        );

        let mut later = entry.to_vec();
        later[0] = FORMAT + 1;
        assert_eq!(
            decode_entry(later.into()),
            Err(DecodeError("has an unknown version"))
        );
        assert!(decode_entry(entry.slice(..entry.len() - 1)).is_err());
    }
}
