//! Any bytes are decoded as a Raft log entry or rejected, and a decoded entry survives a round trip.

use bytes::Bytes;
use slimfaas_store::state::entry::{Batch, decode_entry, encode_entry};

pub fn check(bytes: &[u8]) -> Option<()> {
    let (now_ms, batches) = decode_entry(Bytes::copy_from_slice(bytes)).ok()?;
    let encoded: Vec<Bytes> = batches.iter().map(Batch::encode).collect();
    let again = decode_entry(encode_entry(now_ms, &encoded)).expect("our own encoding is readable");
    assert_eq!(again, (now_ms, batches));
    Some(())
}
