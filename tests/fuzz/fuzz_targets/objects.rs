//! The libFuzzer entry point of [`slimfaas_fuzz::objects`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    _ = slimfaas_fuzz::objects::check(input);
});
