//! The types that openraft is configured with.

use std::cell::RefCell;
use std::fmt;

use bytes::Bytes;
use rand::rngs::{OsRng, StdRng};
use rand::{RngCore, SeedableRng};

use crate::state::entry::BatchReply;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = EntryContent,
        R = EntryReplies,
        NodeId = u64,
        Node = RaftMember,
        Entry = openraft::Entry<Types>,
        SnapshotData = super::snapshot::SnapshotImage,
        AsyncRuntime = super::runtime::RaftRuntime,
);

pub(super) type LogId = openraft::LogId<u64>;
pub(super) type Vote = openraft::Vote<u64>;
pub(super) type LogEntry = openraft::Entry<Types>;
pub(super) type Membership = openraft::Membership<u64, RaftMember>;
pub(super) type StoredMembership = openraft::StoredMembership<u64, RaftMember>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<u64, RaftMember>;
pub(super) type StorageError = openraft::StorageError<u64>;

/// An entry's content as `state::entry` encodes it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EntryContent(pub(crate) Bytes);

impl fmt::Debug for EntryContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// One reply for each batch of the entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntryReplies(pub(crate) Vec<BatchReply>);

/// A node as the log names it. Its address is looked up for each call: pods return with other
/// addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RaftMember {
    pub(crate) name: String,
}

thread_local! {
    static SEEDED: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// The randomness of the store and of the ids of runs: the operating system's, or that of
/// [`Entropy::seed`] on the thread that called it.
pub struct Entropy;

impl Entropy {
    /// Makes this thread's randomness deterministic, for simulations.
    pub fn seed(seed: u64) {
        SEEDED.with_borrow_mut(|seeded| *seeded = Some(StdRng::seed_from_u64(seed)));
    }
}

impl RngCore for Entropy {
    fn next_u32(&mut self) -> u32 {
        self.next_u64() as u32
    }

    fn next_u64(&mut self) -> u64 {
        SEEDED.with_borrow_mut(|seeded| {
            seeded
                .as_mut()
                .map_or_else(|| OsRng.next_u64(), StdRng::next_u64)
        })
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        SEEDED.with_borrow_mut(|seeded| match seeded {
            Some(rng) => rng.fill_bytes(bytes),
            None => OsRng.fill_bytes(bytes),
        });
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand::Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}
