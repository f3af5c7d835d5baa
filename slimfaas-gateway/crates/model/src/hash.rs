//! A hash for the names and choices on which gateways must agree.

use slimfaas_ebpf::siphash::SipHasher;

/// Hashes `parts` to a value that is the same on all gateways and in all releases. It is not
/// secret.
pub fn stable_hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = SipHasher::new(Default::default());
    for part in parts {
        hasher.write(part);
        hasher.write(&[0xff]);
    }
    hasher.finish()
}
