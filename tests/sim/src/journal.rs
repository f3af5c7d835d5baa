//! All events in order: read by the oracle and the invariants, and hashed into the trace of a run.

use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::id::{RequestId, RunId};
use slimfaas_proxy::queued::Delivered;
use slimfaas_store::StoreError;
use slimfaas_store::state::queue::command::{Assignment, Reply};

#[derive(Clone, Debug)]
pub enum Event {
    /// A node's process got a delivery.
    Assigned {
        node: Arc<str>,
        assignment: Assignment,
    },
    /// A function was called.
    Called {
        node: Arc<str>,
        request_id: RequestId,
        try_number: u32,
        is_last_try: bool,
        body_is_right: bool,
    },
    /// The function has answered, or the connection was closed.
    Answered {
        node: Arc<str>,
        request_id: RequestId,
        delivered: Delivered,
    },
    /// The function answered 202 and will call back after `after_ms`.
    CallsBack {
        request_id: RequestId,
        after_ms: u64,
        succeeded: bool,
    },
    /// A proposal has its reply.
    Replied {
        node: Arc<str>,
        operation: u64,
        reply: Result<Reply, StoreError>,
    },
    /// The cluster has a new run: how many are unfinished now, and how many may be.
    RunStarted { run: RunId, active: u64, most: u64 },
    /// The cluster rejected a run.
    RunRefused { run: RunId },
    /// A run was removed from the cluster.
    RunGone { run: RunId, by_others: bool },
    /// A node's process ended by itself.
    Ended { node: Arc<str> },
    /// An action of the scenario.
    Fault(String),
}

/// The event log shared by all nodes of a simulation.
#[derive(Clone, Debug, Default)]
pub struct Journal(Arc<Mutex<Vec<Event>>>);

impl Journal {
    pub fn note(&self, event: Event) {
        self.0.lock().push(event);
    }

    /// Events since the last call.
    pub fn take(&self) -> Vec<Event> {
        std::mem::take(&mut *self.0.lock())
    }
}
