//! The tag in a SYN: an identity, and a MAC that shows that a node of this cluster put it into this
//! SYN.
//!
//! The MAC covers the identity and the initial sequence number, but not the addresses, which NAT
//! changes. An attacker who can read a tag in transit can replay it with the same sequence number
//! until its key is rotated.

use crate::contract::{
    Identity, Key, KeySlot, OPTION_EXID, OPTION_KIND, OPTION_LEN, OPTIONS_LEN_MAX, OPTIONS_ROOM,
    SocketTag, TagKeys,
};
use crate::siphash::siphash_word;

const KIND_END: u8 = 0;
const KIND_PADDING: u8 = 1;
const EXID: [u8; 2] = OPTION_EXID.to_be_bytes();
/// Length of an option's kind and length fields.
const OPTION_HEADER: usize = 2;

/// The content of the option, not yet verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tag {
    /// Identity that the sender states.
    pub identity: Identity,
    /// Message authentication code over the identity and the initial sequence number.
    pub mac: u64,
}

impl Tag {
    /// Creates the tag for a SYN with the initial sequence number `isn`.
    #[inline(always)]
    pub fn sign(identity: Identity, isn: u32, key: Key) -> Self {
        Self {
            identity,
            mac: mac(identity, isn, key),
        }
    }

    /// Encodes the tag as a TCP option, in network byte order.
    #[inline(always)]
    pub const fn encode(self) -> [u8; OPTION_LEN] {
        let [i0, i1, i2, i3] = self.identity.0.to_be_bytes();
        let [m0, m1, m2, m3, m4, m5, m6, m7] = self.mac.to_be_bytes();

        [
            OPTION_KIND,
            OPTION_LEN as u8,
            EXID[0],
            EXID[1],
            i0,
            i1,
            i2,
            i3,
            m0,
            m1,
            m2,
            m3,
            m4,
            m5,
            m6,
            m7,
        ]
    }

    /// Decodes a TCP option. Returns `None` for another option or a wrong length.
    #[inline(always)]
    pub const fn decode(option: &[u8; OPTION_LEN]) -> Option<Self> {
        let [kind, length, e0, e1, content @ ..] = *option;
        if kind != OPTION_KIND || length as usize != OPTION_LEN || e0 != EXID[0] || e1 != EXID[1] {
            return None;
        }

        let [i0, i1, i2, i3, m0, m1, m2, m3, m4, m5, m6, m7] = content;
        Some(Self {
            identity: Identity(u32::from_be_bytes([i0, i1, i2, i3])),
            mac: u64::from_be_bytes([m0, m1, m2, m3, m4, m5, m6, m7]),
        })
    }
}

/// SipHash of the identity and the initial sequence number, both big endian.
#[inline(always)]
pub fn mac(identity: Identity, isn: u32, key: Key) -> u64 {
    let signed = (identity.0 as u64) << 32 | isn as u64;
    // The hash reads little-endian words, but the signed bytes are big endian.
    siphash_word(key, signed.swap_bytes())
}

/// Returns the identity to sign for a SYN to an address that ends with `destination`, a word in
/// network byte order.
///
/// A node's process includes a hash of that word. Its receiver can then tell a kubelet's probe,
/// which is addressed to the pod, from a call whose address a Service has translated.
#[inline(always)]
pub const fn on_wire(identity: Identity, destination: u32) -> Identity {
    let address = u32::from_be(destination);
    let hash = (address ^ (address >> 16)) & 0xFFFF;
    let node = Identity(Identity::NODE_ON_WIRE.0 | hash);

    if identity.0 == Identity::NODE.0 {
        node
    } else {
        identity
    }
}

/// Reverses [`on_wire`].
#[inline(always)]
pub const fn from_wire(identity: Identity) -> Identity {
    if identity.0 >= Identity::NODE_ON_WIRE.0 {
        Identity::NODE
    } else {
        identity
    }
}

/// Returns whether a node's process has sent a SYN with this identity to another address than it
/// has arrived at.
#[inline(always)]
pub const fn is_translated(identity: Identity, destination: u32) -> bool {
    identity.0 >= Identity::NODE_ON_WIRE.0 && identity.0 != on_wire(Identity::NODE, destination).0
}

/// The result of searching the options of a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagOption {
    /// The SYN has no tag option.
    Nothing,
    /// The tag's option with a wrong length.
    Malformed,
    /// The bytes of the tag option, not yet verified.
    Option([u8; OPTION_LEN]),
}

/// Searches the first `length` bytes of the options, 40 at most. The first match counts, and
/// malformed options end the search, as in the kernel's own lookup.
///
/// The loop checks every offset instead of jumping from option to option, so the verifier sees the
/// same offsets on all paths. `hide_bounds` returns its argument but hides its value from the
/// verifier. Otherwise the next offset would differ on each path, and some versions would process
/// more than a million instructions.
#[inline(always)]
pub fn find(
    options: &[u8; OPTIONS_ROOM],
    length: usize,
    hide_bounds: impl Fn(usize) -> usize,
) -> TagOption {
    let end = length.min(OPTIONS_LEN_MAX);
    let mut next = hide_bounds(0);

    for at in 0..OPTIONS_LEN_MAX {
        if at != next {
            continue;
        }

        let kind = options[at];
        if at >= end || kind == KIND_END {
            return TagOption::Nothing;
        }
        if kind == KIND_PADDING {
            next = hide_bounds(at + 1);
            continue;
        }

        let size = options[at + 1] as usize;
        if at + 1 >= end || size < OPTION_HEADER {
            return TagOption::Nothing;
        }

        // Experiments share the kind, and differ in the identifier after the header (RFC 6994).
        let has_exid = at + 3 < end && options[at + 2] == EXID[0] && options[at + 3] == EXID[1];
        if kind == OPTION_KIND && size >= OPTION_HEADER + EXID.len() && has_exid {
            return copy_option(options, at, end, size);
        }
        next = hide_bounds(at + size);
    }
    TagOption::Nothing
}

#[inline(always)]
fn copy_option(options: &[u8; OPTIONS_ROOM], at: usize, end: usize, size: usize) -> TagOption {
    if size != OPTION_LEN || at + OPTION_LEN > end {
        return TagOption::Malformed;
    }

    let mut option = [0; OPTION_LEN];
    for (to, from) in option.iter_mut().zip(options.iter().skip(at)) {
        *to = *from;
    }
    TagOption::Option(option)
}

/// The result of checking the tag of a SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TagCheck {
    /// The SYN has no tag.
    Untagged,
    /// The tag was signed for this SYN with one of the cluster's keys.
    Valid(Identity),
    /// The tag is invalid; the identity is unverified.
    Forged(Identity),
}

impl TagCheck {
    const UNTAGGED: u32 = 0;
    const VALID: u32 = 1;
    const FORGED: u32 = 2;

    /// Returns the identity of a valid tag, and [`Identity::NONE`] otherwise.
    #[inline(always)]
    pub const fn verified_identity(self) -> Identity {
        if let Self::Valid(identity) = self {
            identity
        } else {
            Identity::NONE
        }
    }

    /// Encodes it for socket storage.
    #[inline(always)]
    pub const fn store(self) -> SocketTag {
        match self {
            Self::Untagged => SocketTag {
                identity: Identity::NONE,
                check: Self::UNTAGGED,
            },
            Self::Valid(identity) => SocketTag {
                identity,
                check: Self::VALID,
            },
            Self::Forged(identity) => SocketTag {
                identity,
                check: Self::FORGED,
            },
        }
    }

    /// Decodes it from socket storage. Unknown numbers count as forged.
    #[inline(always)]
    pub const fn load(stored: SocketTag) -> Self {
        match stored.check {
            Self::UNTAGGED => Self::Untagged,
            Self::VALID => Self::Valid(stored.identity),
            _ => Self::Forged(stored.identity),
        }
    }
}

impl SocketTag {
    /// Bit of `check` that marks the identity of the socket's own process.
    const OWN: u32 = 1 << 8;

    /// Returns the value for a socket that a process with this identity connects.
    #[inline(always)]
    pub const fn of_process(identity: Identity) -> Self {
        Self {
            identity,
            check: TagCheck::VALID | Self::OWN,
        }
    }

    /// Returns the identity for the socket's SYN. That is never the caller of an accepted socket,
    /// which a server can disconnect with `AF_UNSPEC` and then connect elsewhere.
    #[inline(always)]
    pub fn identity_to_sign(self) -> Option<Identity> {
        if self == Self::of_process(self.identity) && self.identity != Identity::NONE {
            Some(self.identity)
        } else {
            None
        }
    }

    /// Decodes the identity of the process that has opened the socket's connection, at either end.
    #[inline(always)]
    pub const fn caller(self) -> TagCheck {
        TagCheck::load(Self {
            check: self.check & !Self::OWN,
            ..self
        })
    }
}

/// Checks the search result of a SYN with this initial sequence number.
#[inline(always)]
pub fn verify(found: TagOption, isn: u32, keys: &TagKeys) -> TagCheck {
    let option = match found {
        TagOption::Nothing => return TagCheck::Untagged,
        TagOption::Malformed => return TagCheck::Forged(Identity::NONE),
        TagOption::Option(option) => option,
    };
    let Some(tag) = Tag::decode(&option) else {
        return TagCheck::Forged(Identity::NONE);
    };

    // No node signs `NONE`.
    if tag.identity == Identity::NONE || matching_key(tag, isn, keys).is_none() {
        return TagCheck::Forged(tag.identity);
    }
    TagCheck::Valid(tag.identity)
}

/// The key that signed this tag. Comparing single machine words takes constant time, and which of
/// the keys matches is no secret.
#[inline(always)]
pub fn matching_key(tag: Tag, isn: u32, keys: &TagKeys) -> Option<KeySlot> {
    let matches = |slot| {
        keys.key(slot)
            .is_some_and(|key| mac(tag.identity, isn, key) == tag.mac)
    };

    if matches(KeySlot::Current) {
        Some(KeySlot::Current)
    } else if matches(KeySlot::Next) {
        Some(KeySlot::Next)
    } else if matches(KeySlot::Previous) {
        Some(KeySlot::Previous)
    } else {
        None
    }
}

/// The option for the SYN of a process; `None` without an identity or a current key.
#[inline(always)]
pub fn option_for(identity: Identity, isn: u32, keys: &TagKeys) -> Option<[u8; OPTION_LEN]> {
    if identity == Identity::NONE {
        return None;
    }
    keys.key(KeySlot::Current)
        .map(|key| Tag::sign(identity, isn, key).encode())
}

#[cfg(test)]
mod tests;
