//! Counters of the peer port.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::service::{CallError, CallKind};

/// The outcomes of calls, as labels of metrics.
pub const OUTCOMES: [&str; 4] = ["done", "failed", "not-done", "unknown"];

#[derive(Debug, Default)]
pub struct PeerStats {
    /// Outgoing calls, by [`CallKind::ALL`] and [`OUTCOMES`].
    pub calls: [[AtomicU64; OUTCOMES.len()]; CallKind::ALL.len()],
    /// Incoming calls, by [`CallKind::ALL`].
    pub served: [AtomicU64; CallKind::ALL.len()],
    /// Encrypted, in both directions of calls.
    pub bytes_sent: AtomicU64,
    pub bytes_received: AtomicU64,
    /// Open connections, by who opened them.
    pub outgoing: AtomicI64,
    pub incoming: AtomicI64,
    pub handshakes_failed_outgoing: AtomicU64,
    pub handshakes_failed_incoming: AtomicU64,
    /// Ready peers without recent activity data.
    pub silent: AtomicI64,
}

impl PeerStats {
    pub(crate) fn called<T>(&self, kind: CallKind, result: &Result<T, CallError>) {
        let outcome = match result {
            Ok(_) => 0,
            Err(CallError::Failed(_)) => 1,
            Err(CallError::NotDone(_)) => 2,
            Err(CallError::Unknown(_)) => 3,
        };
        self.calls[kind.index()][outcome].fetch_add(1, Ordering::Relaxed);
    }
}

pub(crate) struct ConnectionGuard<'a>(&'a AtomicI64);

impl<'a> ConnectionGuard<'a> {
    pub(crate) fn count(gauge: &'a AtomicI64) -> Self {
        gauge.fetch_add(1, Ordering::Relaxed);
        Self(gauge)
    }
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
