//! Counters of the peer port.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::service::{CallError, CallKind};

/// The outcomes of calls, as labels of metrics.
pub const OUTCOMES: [&str; 4] = ["done", "failed", "not-done", "unknown"];

/// Counters and gauges of one gateway's peer port.
#[derive(Debug, Default)]
pub struct PeerStats {
    /// Outgoing calls, by [`CallKind::ALL`] and [`OUTCOMES`].
    pub calls: [[AtomicU64; OUTCOMES.len()]; CallKind::ALL.len()],
    /// Incoming calls, by [`CallKind::ALL`].
    pub served: [AtomicU64; CallKind::ALL.len()],
    /// Encrypted bytes written to outgoing and incoming connections.
    pub bytes_sent: AtomicU64,
    /// Encrypted bytes read from outgoing and incoming connections.
    pub bytes_received: AtomicU64,
    /// Open connections that this gateway initiated.
    pub outgoing: AtomicI64,
    /// Open connections that peers initiated.
    pub incoming: AtomicI64,
    /// Failed handshakes that this gateway initiated.
    pub handshakes_failed_outgoing: AtomicU64,
    /// Incoming connections that failed to authenticate.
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
