//! What an authenticated peer sends: any bytes are read as frames or refused.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| slimfaas_peer::read_frames(bytes));
