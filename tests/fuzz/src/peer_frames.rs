//! Any bytes from an authenticated peer are decoded as frames or rejected.

pub fn check(input: &[u8]) -> Option<()> {
    slimfaas_peer::is_valid_record(input).then_some(())
}
