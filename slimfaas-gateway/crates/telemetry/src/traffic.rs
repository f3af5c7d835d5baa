//! Counts of the traffic plane, over all functions: written without locks, read by a scrape.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use http::Method;
use slimfaas_ebpf::contract::Verdict;
use slimfaas_model::stats::{Durations, StatusCounts};
use slimfaas_table::start::ColdStart;

/// Methods that are counted under their own name; every other one is `OTHER`, since clients can invent names.
pub(crate) const METHODS: [&str; 8] = ["GET", "POST", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS", "OTHER"];

/// Reasons of `Rejection::name`, in a fixed order.
pub(crate) const REASONS: [&str; 32] = [
    "not-found",
    "method-not-allowed",
    "bad-request",
    "target-too-long",
    "invalid-request",
    "untrusted-origin",
    "unknown-host",
    "not-the-dashboard",
    "token-required",
    "no-token-exists",
    "administrator-required",
    "body-too-large",
    "body-too-slow",
    "too-many-connections",
    "too-many-waiting",
    "wake-timeout",
    "start-failed",
    "slot-timeout",
    "queue-full",
    "storage-full",
    "queue-unavailable",
    "log-unavailable",
    "gateway-unreached",
    "invalid-event",
    "unsupported-event-format",
    "events-full",
    "buffers-full",
    "too-many-viewers",
    "function-removed",
    "connect-failed",
    "response-timeout",
    "response-failed",
];

/// The source of a caller's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdentitySource {
    /// The identity tag that the kernel has verified.
    Kernel,
    /// The address of a pod, or a process's sockets, where there is no tag.
    Address,
}

impl IdentitySource {
    pub(crate) const NAMES: [&str; 2] = ["kernel", "address"];
}

/// Verdicts of the kernel on accepted connections, in the order of `Verdict`; the last one for nodes without an agent.
pub(crate) const VERDICTS: [&str; 5] = ["untagged", "known", "foreign", "forged", "no-agent"];

/// Counters of all client requests and connections.
#[derive(Debug, Default)]
pub struct TrafficStats {
    /// Requests between their head and the end of their response.
    pub in_progress: AtomicI64,
    pub(crate) connections: AtomicI64,
    pub(crate) statuses: [StatusCounts; METHODS.len()],
    pub(crate) durations: Durations,
    /// Durations of the phases in `ColdStart::PARTS`, followed by the gateway's own share.
    pub(crate) cold_starts: [Durations; ColdStart::PARTS.len() + 1],
    pub(crate) rejections: [AtomicU64; REASONS.len()],
    /// Identified callers, by [`IdentitySource`].
    pub(crate) identity_sources: [AtomicU64; IdentitySource::NAMES.len()],
    /// Accepted connections, by verdict.
    pub(crate) verdicts: [AtomicU64; VERDICTS.len()],
    pub(crate) clients_gone: AtomicU64,
    pub(crate) responses_aborted: AtomicU64,
    pub(crate) slow_readers: AtomicU64,
    /// Retries of synchronous calls.
    pub retries: AtomicU64,
}

impl TrafficStats {
    /// Records the status and duration of a completed request.
    pub fn ended(&self, method: &Method, status: u16, took: Duration) {
        let method = METHODS.iter().position(|name| *name == method.as_str()).unwrap_or(METHODS.len() - 1);
        self.statuses[method].count(status);
        self.durations.record(took);
    }

    /// Records the phases of a cold start that a call waited for.
    pub fn started_cold(&self, receipt: &ColdStart) {
        let times = receipt.parts().map(|(_, time)| time).chain([receipt.own()]);
        self.cold_starts.iter().zip(times).for_each(|(durations, time)| durations.record(time));
    }

    /// Counts a rejection by its name.
    pub fn rejected(&self, reason: &str) {
        let index = REASONS.iter().position(|name| *name == reason);
        debug_assert!(index.is_some(), "{reason} is not in REASONS");
        if let Some(index) = index {
            self.rejections[index].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts an identified caller.
    pub fn record_identity(&self, source: IdentitySource) {
        self.identity_sources[source as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the kernel's verdict on an accepted connection; an unknown one counts as untagged.
    pub fn record_verdict(&self, verdict: Option<Verdict>) {
        let index = verdict.unwrap_or(Verdict::Untagged).as_u32() as usize;
        self.verdicts[index].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an accepted connection on a node without an agent.
    pub fn record_no_agent(&self) {
        self.verdicts[VERDICTS.len() - 1].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a client that disconnected before the end of its response.
    pub fn client_gone(&self) {
        self.clients_gone.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a response that the function aborted after its head.
    pub fn record_aborted_response(&self) {
        self.responses_aborted.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts responses that were aborted because clients read them too slowly.
    pub fn record_slow_readers(&self, responses: u64) {
        self.slow_readers.fetch_add(responses, Ordering::Relaxed);
    }

    /// Counts an open client connection until dropped.
    pub fn connection(self: &Arc<Self>) -> OpenConnection {
        self.connections.fetch_add(1, Ordering::Relaxed);
        OpenConnection(Arc::clone(self))
    }
}

/// A guard that counts a client connection as open until it is dropped.
pub struct OpenConnection(Arc<TrafficStats>);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
