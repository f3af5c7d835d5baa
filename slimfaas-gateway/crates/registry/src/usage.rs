//! The use of a function at one moment, which is the input of scaling. Pure.

use slimfaas_model::codec::record;
use slimfaas_model::service::DirectConnections;
use slimfaas_model::stats::Work;
use slimfaas_platform::clock::Tick;

/// Everything that uses a function, on all gateways and nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// Calls through the gateways.
    pub calls: GatewayCalls,
    /// Connections to the pods that bypass the gateways.
    pub direct: DirectConnections,
    /// Requests in the function's queue.
    pub queue: QueueCounts,
}

impl Usage {
    /// Returns the number of calls and queued requests that wait for the function.
    pub fn waiting(&self) -> u32 {
        self.calls.waiting.saturating_add(self.queue.pending)
    }

    /// Returns whether a gateway has requests for the function. Direct connections do not count.
    pub fn has_requests(&self) -> bool {
        self.calls.in_flight > 0 || self.waiting() > 0
    }
}

/// The calls to a function through one or several gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GatewayCalls {
    /// Time of the latest call on this gateway's clock, or [`Tick::NEVER`].
    pub last_call: Tick,
    /// Requests that hold a slot.
    pub in_flight: u32,
    /// Requests that wait for an endpoint or a slot.
    pub waiting: u32,
    /// Load on this gateway since it started, if the function scales by demand.
    pub local_work: Work,
    /// Load on the peers during the same time.
    pub peer_work: Work,
}

record! {
    /// The queued requests of one function, on all gateways.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct QueueCounts {
        /// Requests that keep the function awake: those that are ready, running, accepted or waiting.
        pub pending: u32,
        /// Requests that are ready for delivery.
        pub ready: u32,
        /// The part of `ready` that more replicas could serve now. The rest is held back by the queue.
        pub deliverable: u32,
        /// Requests with an attempt in flight.
        pub running: u32,
        /// Requests that a replica has answered with 202, and that await their completion report.
        pub accepted: u32,
        /// Requests that wait for a retry.
        pub waiting: u32,
    }
}

/// The part that a gateway's store plays in counting queued requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreStanding {
    /// The store may be behind or closed, so the counts of its leader apply.
    #[default]
    Impaired,
    /// The store's own counts are current.
    Follower,
    /// The store has the latest counts, and peers are told of them.
    Leader,
}
