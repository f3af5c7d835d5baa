//! The libFuzzer entry point of [`slimfaas_fuzz::peer_frames`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| _ = slimfaas_fuzz::peer_frames::check(input));
