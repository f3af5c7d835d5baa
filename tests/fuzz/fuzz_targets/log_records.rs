//! The libFuzzer entry point of [`slimfaas_fuzz::log_records`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    _ = slimfaas_fuzz::log_records::check(input);
});
