//! Entries of the replicated log: any bytes are decoded or refused, and what was decoded is encoded to the same meaning.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use slimfaas_store::state::entry::{Batch, decode_entry, encode_entry};

fuzz_target!(|bytes: &[u8]| {
    if let Ok((now_ms, batches)) = decode_entry(Bytes::copy_from_slice(bytes)) {
        let encoded: Vec<Bytes> = batches.iter().map(Batch::encode).collect();
        let again = decode_entry(encode_entry(now_ms, &encoded)).expect("our own encoding is readable");
        assert_eq!(again, (now_ms, batches));
    }
});
