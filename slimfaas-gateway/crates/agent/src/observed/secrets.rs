//! The identity salt and the tag keys, which the agents create and share in a Secret. Pure.

use std::sync::Arc;

use slimfaas_ebpf::contract::{Key, TagKeys};

use crate::api_server::objects::AgentSecret;

// Entries of the Secret. The last two exist only during a rotation.
const SALT: &str = "salt";
const CURRENT: &str = "current";
const NEXT: &str = "next";
const PREVIOUS: &str = "previous";

/// Hexadecimal digits of each entry.
const DIGITS: usize = 32;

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
        Some(Self {
            salt: read_entry(secret, SALT)?,
            current: read_entry(secret, CURRENT)?,
            next: read_entry(secret, NEXT),
            previous: read_entry(secret, PREVIOUS),
        })
    }

    pub(crate) fn write(self, mut secret: AgentSecret) -> AgentSecret {
        secret.set(SALT, Some(to_hex(self.salt)));
        secret.set(CURRENT, Some(to_hex(self.current)));
        secret.set(NEXT, self.next.map(to_hex));
        secret.set(PREVIOUS, self.previous.map(to_hex));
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
    /// those in the kernel.
    pub(crate) fn tag_keys(self, in_kernel: TagKeys) -> TagKeys {
        let mut keys = TagKeys {
            current: key(self.current),
            present: TagKeys::HAS_CURRENT,
            generation: in_kernel.generation,
            ..TagKeys::default()
        };
        if let Some(next) = self.next {
            keys.next = key(next);
            keys.present |= TagKeys::HAS_NEXT;
        }
        if let Some(previous) = self.previous {
            keys.previous = key(previous);
            keys.present |= TagKeys::HAS_PREVIOUS;
        }

        if keys != in_kernel {
            keys.generation = keys.generation.wrapping_add(1);
        }
        keys
    }
}

fn read_entry(secret: &AgentSecret, name: &str) -> Option<u128> {
    let digits = secret.get(name)?.trim();
    if digits.len() != DIGITS {
        return None;
    }
    u128::from_str_radix(digits, 16).ok()
}

fn to_hex(value: u128) -> String {
    format!("{value:0DIGITS$x}")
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
        self.object.take_if(|(stored, _)| **stored == *uid);
    }

    /// Returns the Secret to write if it is missing or invalid. It has the keys in use, if there
    /// are any, so that no caller is rejected. `owner` is the UID of the agents' ServiceAccount.
    pub(crate) fn repair(&self, owner: Option<&str>, random: fn() -> u128) -> Option<AgentSecret> {
        let secret = match &self.object {
            Some((_, secret)) if Keyring::read(secret).is_some() => return None,
            Some((_, secret)) => secret.clone(),
            None => AgentSecret::owned_by(owner),
        };

        let keyring = self.keyring.unwrap_or_else(|| Keyring::generate(random));
        Some(keyring.write(secret))
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::Identity;
    use slimfaas_ebpf::tag::{Tag, matching_key};

    use super::*;
    use crate::rotation::random_key;

    fn accepts(receiver: Keyring, sender: Keyring) -> bool {
        let tag = Tag::sign(Identity(7), 1, key(sender.current));
        matching_key(tag, 1, &receiver.tag_keys(TagKeys::default())).is_some()
    }

    fn repaired_keys(observed: &ObservedSecret) -> Option<Keyring> {
        Keyring::read(&observed.repair(None, random_key)?)
    }

    #[test]
    fn adjacent_steps_of_a_rotation_accept_each_other() {
        let first = Keyring::generate(random_key);

        let mut last = first;
        for _ in 0..3 {
            let next = last.advance(random_key);
            assert!(accepts(last, next));
            assert!(accepts(next, last));
            last = next;
        }

        assert!(!last.is_rotating());
        assert!(!accepts(last, first));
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
        assert!(repaired_keys(&observed) == in_use);

        observed.remove("new");
        assert!(repaired_keys(&observed) == in_use);
    }
}
