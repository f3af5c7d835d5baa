//! Any bytes are decoded as a Raft log entry or rejected. A decoded entry survives a round trip,
//! and each of its requests is at the position that it names.

use bytes::Bytes;
use slimfaas_store::state::entry::{Batch, decode_entry, encode_entry};
use slimfaas_store::state::queue::command::Command;

pub fn check(bytes: &[u8]) -> Option<()> {
    let (now_ms, batches) = decode(bytes)?;
    let encoded: Vec<Bytes> = batches.iter().map(Batch::encode).collect();
    let again = decode(&encode_entry(now_ms, &encoded)).expect("our own encoding is readable");
    assert_eq!(again, (now_ms, batches));
    Some(())
}

/// Checks the offsets of requests and clears them: a round trip moves them if the input has a
/// padded varint.
fn decode(bytes: &[u8]) -> Option<(u64, Vec<Batch>)> {
    let (now_ms, mut batches) = decode_entry(Bytes::copy_from_slice(bytes)).ok()?;

    let commands = batches.iter_mut().flat_map(|batch| &mut batch.commands);
    for enqueue in commands.flat_map(Command::enqueued) {
        let offset = usize::try_from(enqueue.position.offset).expect("within the entry");
        assert!(bytes[offset..].starts_with(&enqueue.request));
        enqueue.position.offset = 0;
    }
    Some((now_ms, batches))
}
