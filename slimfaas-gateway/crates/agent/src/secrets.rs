//! The identity salt and the tag keys, which the agents create and share in a Secret. Pure.

use std::sync::Arc;

use slimfaas_ebpf::contract::{Key, TagKeys};
use slimfaas_kubernetes::node::objects::AgentSecret;

/// Entries of the Secret, each with 32 hexadecimal digits. The last two exist only during a
/// rotation.
const ENTRIES: [&str; 4] = ["salt", "current", "next", "previous"];

/// The contents of a valid Secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Keyring {
    salt: u128,
    current: u128,
    next: Option<u128>,
    previous: Option<u128>,
}

impl Keyring {
    fn generate(random: fn() -> u128) -> Self {
        Self {
            salt: random(),
            current: random(),
            next: None,
            previous: None,
        }
    }

    /// Returns `None` without a salt or a current key. Malformed entries count as missing.
    pub(crate) fn read(secret: &AgentSecret) -> Option<Self> {
        let [salt, current, next, previous] = ENTRIES.map(|entry| {
            let digits = secret.get(entry)?.trim();
            u128::from_str_radix(digits, 16)
                .ok()
                .filter(|_| digits.len() == 32)
        });
        Some(Self {
            salt: salt?,
            current: current?,
            next,
            previous,
        })
    }

    pub(crate) fn write(self, mut secret: AgentSecret) -> AgentSecret {
        for (entry, value) in ENTRIES.into_iter().zip([
            Some(self.salt),
            Some(self.current),
            self.next,
            self.previous,
        ]) {
            secret.set(entry, value.map(|value| format!("{value:032x}")));
        }
        secret
    }

    /// Returns the next step of a rotation. Nodes that are one step apart accept each other's tags.
    pub(crate) fn advance(self, random: fn() -> u128) -> Self {
        match (self.next, self.previous) {
            (None, None) => Self {
                next: Some(random()),
                ..self
            },
            (Some(next), _) => Self {
                current: next,
                next: None,
                previous: Some(self.current),
                ..self
            },
            (None, Some(_)) => Self {
                previous: None,
                ..self
            },
        }
    }

    pub(crate) fn is_rotating(self) -> bool {
        self.next.or(self.previous).is_some()
    }

    pub(crate) fn salt(self) -> Key {
        key(self.salt)
    }

    /// Returns the keys in the layout of the eBPF map, with a new generation if they differ from
    /// `held`.
    pub(crate) fn tag_keys(self, held: TagKeys) -> TagKeys {
        let keys = TagKeys {
            current: key(self.current),
            next: self.next.map(key).unwrap_or_default(),
            previous: self.previous.map(key).unwrap_or_default(),
            present: TagKeys::HAS_CURRENT
                | self.next.map_or(0, |_| TagKeys::HAS_NEXT)
                | self.previous.map_or(0, |_| TagKeys::HAS_PREVIOUS),
            generation: held.generation,
        };
        TagKeys {
            generation: held.generation.wrapping_add(u32::from(keys != held)),
            ..keys
        }
    }
}

fn key(value: u128) -> Key {
    Key::from_secret(value.to_be_bytes())
}

/// The Secret as the watch has reported it.
#[derive(Default)]
pub(crate) struct ObservedSecret {
    /// The existing object, with its UID.
    object: Option<(Arc<str>, AgentSecret)>,
    /// The last valid contents.
    pub(crate) keyring: Option<Keyring>,
}

impl ObservedSecret {
    pub(crate) fn put(&mut self, uid: Arc<str>, secret: AgentSecret) {
        self.keyring = Keyring::read(&secret).or(self.keyring);
        self.object = Some((uid, secret));
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        self.object.take_if(|(known, _)| **known == *uid);
    }

    /// Returns the Secret to write if it is missing or invalid. It has the keys in use, if there
    /// are any, so that no caller is rejected. `owner` is the UID of the agents' ServiceAccount.
    pub(crate) fn repair(&self, owner: Option<&str>, random: fn() -> u128) -> Option<AgentSecret> {
        let secret = match &self.object {
            Some((_, secret)) if Keyring::read(secret).is_some() => return None,
            Some((_, secret)) => secret.clone(),
            None => AgentSecret::owned_by(owner),
        };
        Some(
            self.keyring
                .unwrap_or_else(|| Keyring::generate(random))
                .write(secret),
        )
    }
}

#[cfg(test)]
mod tests {

    use slimfaas_ebpf::contract::Identity;
    use slimfaas_ebpf::tag::{Tag, matching_key};

    use super::*;
    use crate::rotation::random_key;

    #[test]
    fn adjacent_steps_of_a_rotation_accept_each_other() {
        let accepts = |receiver: Keyring, sender: Keyring| {
            let tag = Tag::sign(Identity(7), 1, key(sender.current));
            matching_key(tag, 1, &receiver.tag_keys(TagKeys::default())).is_some()
        };
        let first = Keyring::generate(random_key);
        let last = (0..3).fold(first, |before, _| {
            let after = before.advance(random_key);
            assert!(accepts(before, after) && accepts(after, before));
            after
        });
        assert!(!last.is_rotating() && !accepts(last, first));
        assert_eq!(last.salt(), first.salt());
    }

    #[test]
    fn restores_a_deleted_or_invalid_secret_with_the_keys_in_use() {
        let mut observed = ObservedSecret::default();
        let mut secret = observed
            .repair(None, random_key)
            .expect("the Secret is missing");
        assert!(
            observed.keyring.is_none(),
            "another agent may create the Secret first"
        );
        observed.put("new".into(), secret.clone());
        observed.remove("old");
        assert!(observed.repair(None, random_key).is_none());
        let in_use = Some(observed.keyring.expect("the Secret is valid"));
        secret.set("current", Some("12".to_owned()));
        observed.put("new".into(), secret);
        assert!(
            observed
                .repair(None, random_key)
                .as_ref()
                .and_then(Keyring::read)
                == in_use
        );
        observed.remove("new");
        assert!(
            observed
                .repair(None, random_key)
                .as_ref()
                .and_then(Keyring::read)
                == in_use
        );
    }
}
