//! Counters of the peer port.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use slimfaas_platform::metrics::{Instruments, KeyValue, Measurement, Series};

use crate::service::{CallError, CallKind};

/// The outcomes of calls, as labels of metrics.
const OUTCOMES: [&str; 4] = ["done", "failed", "not-done", "unknown"];

/// Counters and gauges of one gateway's peer port.
#[derive(Debug, Default)]
pub struct PeerStats {
    /// Outgoing calls, by [`CallKind::ALL`] and outcome: done, failed, not done, unknown.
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
    /// Declares the metrics of the peer port.
    pub fn register(self: Arc<Self>, instruments: &Instruments) {
        let occurred =
            |count: &AtomicU64| Some(count.load(Ordering::Relaxed)).filter(|count| *count > 0);
        let kind = |kind: CallKind| KeyValue::new("kind", kind.as_str());
        instruments
            .observe(self)
            .counter("slimfaas_peer_calls_total", "Calls from this gateway to peers.", move |stats, series| {
                for called in CallKind::ALL {
                    for (outcome, count) in OUTCOMES.into_iter().zip(&stats.calls[called.index()]) {
                        series.observe(&[kind(called), KeyValue::new("outcome", outcome)], occurred(count));
                    }
                }
            })
            .counter("slimfaas_peer_served_total", "Calls from peers to this gateway.", move |stats, series| {
                for served in CallKind::ALL {
                    series.observe(&[kind(served)], occurred(&stats.served[served.index()]));
                }
            })
            .counter("slimfaas_peer_bytes_total", "Bytes on peer connections.", |stats, series| {
                by_direction(series, [("sent", &stats.bytes_sent), ("received", &stats.bytes_received)]);
            })
            .amount(
                "slimfaas_peer_connections",
                "Open peer connections, by initiator: this gateway (outgoing) or the peer (incoming).",
                |stats, series| by_direction(series, [("outgoing", &stats.outgoing), ("incoming", &stats.incoming)]),
            )
            .counter(
                "slimfaas_peer_handshakes_failed_total",
                "Peer connections that ended before both sides had authenticated.",
                |stats, series| {
                    let (outgoing, incoming) = (&stats.handshakes_failed_outgoing, &stats.handshakes_failed_incoming);
                    by_direction(series, [("outgoing", outgoing), ("incoming", incoming)]);
                },
            )
            .value(
                "slimfaas_peers_silent",
                "Ready gateways that do not report the activity of their functions; nothing is scaled down meanwhile.",
                |stats| stats.silent.load(Ordering::Relaxed),
            );
    }

    /// Returns the number of outgoing calls of one kind that have succeeded.
    pub fn calls_done(&self, kind: CallKind) -> u64 {
        let [done, ..] = &self.calls[kind.index()];
        done.load(Ordering::Relaxed)
    }

    /// Returns the number of ready peers without recent activity data.
    pub fn silent_peers(&self) -> i64 {
        self.silent.load(Ordering::Relaxed)
    }

    /// Sets the number of ready peers without recent activity data.
    pub fn set_silent_peers(&self, count: usize) {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        self.silent.store(count, Ordering::Relaxed);
    }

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

fn by_direction(series: &Series<'_>, values: [(&'static str, impl Measurement); 2]) {
    for (direction, value) in values {
        series.observe(&[KeyValue::new("direction", direction)], value);
    }
}
