//! The encoding of the policy between gateways and agents: a version, three counts, and the records in the kernel's
//! layout, little endian. An agent rejects other versions and keeps its last policy until both run the same release.

use bytes::Buf;
use slimfaas_ebpf::contract::{
    EXCLUSIONS_MAX, ExclusionKey, GuardFlags, Identity, IdentityEntry, IdentityFlags, KNOWN_MAX, Key, NamespaceId,
};
use slimfaas_ebpf::siphash::SipHasher;

use super::table::IdentityPolicy;

const VERSION: u32 = 1;
/// Maximum number of guarded ports across all workloads.
const GUARDED_MAX: u32 = KNOWN_MAX;

/// The reason why an encoded policy was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyDecodeError {
    /// The policy has this unsupported format version.
    #[error("unsupported policy version {0}, expected 1: gateways and agents must run the same release")]
    Version(u32),
    /// The input does not match its record counts, or a port is out of range.
    #[error("the policy is truncated, or has trailing data")]
    Length,
    /// A record count exceeds the capacity of its eBPF map.
    #[error("the policy exceeds the capacity of the kernel's maps")]
    TooMany,
}

/// Encodes a policy. Equal policies have equal encodings.
pub fn encode(policy: &IdentityPolicy) -> Vec<u8> {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let counts = [policy.known.len(), policy.guarded.len(), policy.exclusions.len()].map(count);
    let known = policy.known.iter().flat_map(|(identity, entry)| [identity.0, entry.namespace.0, entry.flags.0]);
    let guarded = policy.guarded.iter().flat_map(|((identity, port), flags)| [identity.0, u32::from(*port), flags.0]);
    let exclusions = policy.exclusions.iter().flat_map(|key| [key.function.0, key.caller.0]);
    let words = [VERSION].into_iter().chain(counts).chain(known).chain(guarded).chain(exclusions);
    words.flat_map(u32::to_le_bytes).collect()
}

/// Hashes an encoded policy for change detection. The hash is not keyed.
pub fn digest(encoded: &[u8]) -> [u8; 8] {
    let mut hasher = SipHasher::new(Key { k0: 0, k1: 0 });
    hasher.write(encoded);
    hasher.finish().to_le_bytes()
}

/// Decodes a policy.
///
/// # Errors
///
/// Fails if the version is unsupported, the input is malformed, or the policy does not fit the eBPF maps.
pub fn decode(mut bytes: &[u8]) -> Result<IdentityPolicy, PolicyDecodeError> {
    let mut next = || bytes.try_get_u32_le().map_err(|_short| PolicyDecodeError::Length);
    let version = next()?;
    if version != VERSION {
        return Err(PolicyDecodeError::Version(version));
    }
    let [known, guarded, exclusions] = [next()?, next()?, next()?];
    if known > KNOWN_MAX || guarded > GUARDED_MAX || exclusions > EXCLUSIONS_MAX {
        return Err(PolicyDecodeError::TooMany);
    }
    let mut policy = IdentityPolicy::default();
    for _ in 0..known {
        let identity = Identity(next()?);
        let entry = IdentityEntry { namespace: NamespaceId(next()?), flags: IdentityFlags(next()?) };
        policy.known.insert(identity, entry);
    }
    for _ in 0..guarded {
        let (identity, port) = (Identity(next()?), next()?);
        let port = u16::try_from(port).map_err(|_large| PolicyDecodeError::Length)?;
        policy.guarded.insert((identity, port), GuardFlags(next()?));
    }
    for _ in 0..exclusions {
        policy.exclusions.insert(ExclusionKey { function: Identity(next()?), caller: Identity(next()?) });
    }
    if bytes.is_empty() { Ok(policy) } else { Err(PolicyDecodeError::Length) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_policy() -> impl Strategy<Value = IdentityPolicy> {
        let identity = || any::<u32>().prop_map(Identity);
        let entry = any::<(u32, u32)>().prop_map(|(namespace, flags)| IdentityEntry {
            namespace: NamespaceId(namespace),
            flags: IdentityFlags(flags),
        });
        let known = prop::collection::btree_map(identity(), entry, 0..8);
        let guarded = prop::collection::btree_map((identity(), any::<u16>()), any::<u32>().prop_map(GuardFlags), 0..8);
        let exclusion = (identity(), identity()).prop_map(|(function, caller)| ExclusionKey { function, caller });
        let exclusions = prop::collection::btree_set(exclusion, 0..8);
        (known, guarded, exclusions).prop_map(|(known, guarded, exclusions)| IdentityPolicy {
            known,
            guarded,
            exclusions,
        })
    }

    #[test]
    fn rejects_other_versions_and_wrong_lengths() {
        let empty = encode(&IdentityPolicy::default());
        assert_eq!(empty, [1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(decode(&empty), Ok(IdentityPolicy::default()));
        let check = |bytes: &[u8], expected| assert_eq!(decode(bytes), Err(expected), "{bytes:?}");
        check(&[], PolicyDecodeError::Length);
        check(&[2, 0, 0, 0], PolicyDecodeError::Version(2));
        check(&empty[..15], PolicyDecodeError::Length);
        check(&[&empty[..], &[0]].concat(), PolicyDecodeError::Length);
        check(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], PolicyDecodeError::Length);
        check(&[1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0], PolicyDecodeError::TooMany);
    }

    proptest! {
        #[test]
        fn round_trips(policy in any_policy()) {
            prop_assert_eq!(decode(&encode(&policy)), Ok(policy));
        }

        #[test]
        fn decodes_or_rejects_any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(policy) = decode(&bytes) {
                prop_assert!(encode(&policy).len() <= bytes.len());
            }
        }
    }
}
