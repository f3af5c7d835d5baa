//! Fair shares: how much of a function's queue one client may hold.
//!
//! A client may hold at most [`HELD_PER_FREE`] times what it leaves free. A single client can
//! therefore use most of a queue, but never all of it, and the largest holder is rejected first.
//! This is the dynamic threshold of shared switch buffers (Choudhury and Hahne, 1998).
//!
//! All of this is cluster version 3.

use slimfaas_model::client::ClientId;
use slimfaas_model::codec::record;

use crate::state::queue::request::{QueuedRequest, RequestPhase};

pub(super) use crate::state::share::admits;
pub use crate::state::share::{Amount, HELD_PER_FREE};

/// Number of a function's largest holders that every gateway has in memory.
pub(crate) const HOLDERS_KEPT: usize = 4;

record! {
    /// The requests that one client has in the queue of one function.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct ClientHolding {
        /// Calls that wait for an attempt, or have one in flight.
        pub pending: Amount,
        /// Calls that wait for their start time or their ordering key.
        pub deferred: Amount,
        /// Dead letters that failed through the function's fault.
        pub protected: Amount,
    }
}

impl ClientHolding {
    /// Returns the amount in which a request counts in its present phase, if any.
    pub(super) fn amount_of(&mut self, queued: &QueuedRequest) -> Option<&mut Amount> {
        match queued.phase {
            RequestPhase::Dead { .. } if queued.is_protected => Some(&mut self.protected),
            RequestPhase::Dead { .. } => None,
            RequestPhase::Delayed | RequestPhase::Blocked => Some(&mut self.deferred),
            RequestPhase::Ready
            | RequestPhase::Running { .. }
            | RequestPhase::Accepted { .. }
            | RequestPhase::Waiting => Some(&mut self.pending),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.pending.bytes + self.deferred.bytes + self.protected.bytes
    }
}

record! {
    /// The clients that hold most of a queue, so that a gateway can reject their calls without
    /// proposing them. A client enters the list when its holding changes.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct LargestHolders {
        /// The largest first; at most [`HOLDERS_KEPT`].
        holders: Vec<(ClientId, ClientHolding)>,
    }
}

impl LargestHolders {
    /// Returns the holding of `client`, or an empty one if it is not among the largest.
    pub fn holding(&self, client: ClientId) -> ClientHolding {
        let holder = self.holders.iter().find(|(holder, _)| *holder == client);
        holder.map(|(_, holding)| *holding).unwrap_or_default()
    }

    pub(super) fn update(&mut self, client: ClientId, holding: ClientHolding) {
        self.holders.retain(|(holder, _)| *holder != client);
        if holding == ClientHolding::default() {
            return;
        }

        let position = self
            .holders
            .partition_point(|(_, other)| other.bytes() >= holding.bytes());
        self.holders.insert(position, (client, holding));
        self.holders.truncate(HOLDERS_KEPT);
    }
}

/// Returns the most bytes that one client can hold under a limit of `limit_bytes`.
pub fn largest_share(limit_bytes: u64) -> u64 {
    limit_bytes / (HELD_PER_FREE + 1) * HELD_PER_FREE
}
