//! The types that openraft is configured with.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use openraft::type_config::alias;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use rand::rand_core::UnwrapErr;
use rand::rngs::{StdRng, SysRng};
use rand::{Rng, SeedableRng};
use tokio::sync::OwnedMutexGuard;

use super::spool::Spool;
use crate::state::entry::BatchReply;
use crate::state::tables;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = EntryContent,
        R = EntryReplies,
        NodeId = u64,
        Node = RaftMember,
        AsyncRuntime = RaftRuntime,
);

/// tokio, with election timeouts that a simulation can seed.
pub(super) type RaftRuntime = DeterministicRng<TokioRuntime>;

pub(super) type LeaderId = alias::LeaderIdOf<Types>;
pub(super) type LogId = alias::LogIdOf<Types>;
pub(super) type Vote = alias::VoteOf<Types>;
pub(super) type LogEntry = alias::EntryOf<Types>;
pub(super) type Membership = openraft::Membership<u64, RaftMember>;
pub(super) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(super) type Snapshot = alias::SnapshotOf<Types, SnapshotImage>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<Types>;

/// An entry's content as `state::entry` encodes it.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct EntryContent(pub(crate) Bytes);

impl fmt::Debug for EntryContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for EntryContent {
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

/// The snapshot data that openraft passes between the state machine and the network.
pub(crate) enum SnapshotImage {
    /// This node's state, as of the time at which it is sent.
    Stored(Arc<dyn StoredState>),
    /// A peer's state, which the writer has stored as the next generation.
    Received(ReceivedSnapshot),
}

impl fmt::Debug for SnapshotImage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stored(_) => "stored",
            Self::Received(_) => "received",
        })
    }
}

/// The files behind a snapshot. This is a trait because the files are built on these types.
pub(crate) trait StoredState: Send + Sync {
    /// Copies the readable state, into at most half of the free space. Blocks.
    fn spool(&self) -> tables::Result<SpooledSnapshot>;
}

/// A copy of the state, with its position in the log.
pub(crate) struct SpooledSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) chunks: Spool,
}

/// Sender, last entry and next chunk number of the snapshot that is arriving.
#[derive(PartialEq, Eq)]
pub(crate) struct IncomingSnapshot {
    pub(super) from: u64,
    pub(super) last: Option<LogId>,
    pub(super) next: u64,
}

/// The received rows. While this exists no other snapshot can replace them, even if the call that
/// brought the last ones is cancelled.
pub(crate) type ReceivedSnapshot = OwnedMutexGuard<Option<IncomingSnapshot>>;

thread_local! {
    static SEEDED: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// The randomness of the store and of the ids of runs: the operating system's, or that of
/// [`Entropy::seed`] on the thread that called it.
pub struct Entropy;

impl Entropy {
    /// Returns the id of a new cluster, which is never the placeholder zero.
    pub(super) fn cluster_id() -> u64 {
        Self::next_u64().max(1)
    }

    /// Makes this thread's randomness deterministic, for simulations.
    pub fn seed(seed: u64) {
        SEEDED.with_borrow_mut(|seeded| *seeded = Some(StdRng::seed_from_u64(seed)));
    }

    pub(super) fn next_u64() -> u64 {
        SEEDED.with_borrow_mut(|seeded| match seeded {
            Some(rng) => rng.next_u64(),
            None => UnwrapErr(SysRng).next_u64(),
        })
    }

    /// Overwrites `bytes` with random ones.
    pub fn fill_bytes(bytes: &mut [u8]) {
        SEEDED.with_borrow_mut(|seeded| match seeded {
            Some(rng) => rng.fill_bytes(bytes),
            None => UnwrapErr(SysRng).fill_bytes(bytes),
        });
    }
}
