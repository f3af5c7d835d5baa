//! Counters of the peer port.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use slimfaas_platform::metrics::{Instruments, KeyValue, Series};
use strum::VariantArray as _;

use crate::service::{CallError, CallKind};

/// The outcome of an outgoing call, as a metric label.
#[derive(Clone, Copy, Debug, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum PeerCallOutcome {
    /// The service replied.
    Done,
    /// See [`CallError::Failed`].
    Failed,
    /// See [`CallError::NotDone`].
    NotDone,
    /// See [`CallError::Unknown`].
    Unknown,
}

/// Counters and gauges of one gateway's peer port.
#[derive(Debug, Default)]
pub struct PeerStats {
    /// Outgoing calls, by kind and outcome.
    calls: [[AtomicU64; PeerCallOutcome::VARIANTS.len()]; CallKind::ALL.len()],
    /// Incoming calls, by [`CallKind::ALL`].
    pub(crate) served: [AtomicU64; CallKind::ALL.len()],
    /// Encrypted bytes written to outgoing and incoming connections.
    pub(crate) bytes_sent: AtomicU64,
    /// Encrypted bytes read from outgoing and incoming connections.
    pub(crate) bytes_received: AtomicU64,
    /// Open connections that this gateway initiated.
    pub(crate) outgoing: AtomicI64,
    /// Open connections that peers initiated.
    pub(crate) incoming: AtomicI64,
    /// Failed handshakes that this gateway initiated.
    pub(crate) handshakes_failed_outgoing: AtomicU64,
    /// Incoming connections that failed to authenticate.
    pub(crate) handshakes_failed_incoming: AtomicU64,
    /// Ready peers without recent activity data.
    silent: AtomicI64,
}

impl PeerStats {
    /// Declares the metrics of the peer port.
    pub fn register(self: Arc<Self>, instruments: &Instruments) {
        instruments
            .observe(self)
            .counter(
                "slimfaas_peer_calls_total",
                "Calls from this gateway to peers.",
                |stats, series| stats.observe_calls(series),
            )
            .counter(
                "slimfaas_peer_bytes_total",
                "Bytes on peer connections.",
                |stats, series| stats.observe_bytes(series),
            )
            .amount(
                "slimfaas_peer_connections",
                "Open peer connections, by initiator: this gateway (outgoing) or the peer \
                 (incoming).",
                |stats, series| stats.observe_connections(series),
            )
            .counter(
                "slimfaas_peer_handshakes_failed_total",
                "Peer connections that ended before both sides had authenticated.",
                |stats, series| stats.observe_failed_handshakes(series),
            )
            .value(
                "slimfaas_peers_silent",
                "Ready gateways that do not report the activity of their functions; nothing is \
                 scaled down meanwhile.",
                |stats| stats.silent_peers(),
            );
    }

    /// Returns the number of outgoing calls that ended with `outcome`.
    pub fn calls(&self, kind: CallKind, outcome: PeerCallOutcome) -> u64 {
        self.calls[kind.index()][outcome as usize].load(Ordering::Relaxed)
    }

    /// Returns the number of incoming calls that reached their service.
    pub fn served(&self, kind: CallKind) -> u64 {
        self.served[kind.index()].load(Ordering::Relaxed)
    }

    /// Returns the encrypted bytes read from all connections.
    pub fn bytes_received(&self) -> u64 {
        self.bytes_received.load(Ordering::Relaxed)
    }

    /// Returns the number of open connections that this gateway initiated.
    pub fn outgoing(&self) -> i64 {
        self.outgoing.load(Ordering::Relaxed)
    }

    /// Returns the number of open connections that peers initiated.
    pub fn incoming(&self) -> i64 {
        self.incoming.load(Ordering::Relaxed)
    }

    /// Returns the number of failed handshakes that this gateway initiated.
    pub fn handshakes_failed_outgoing(&self) -> u64 {
        self.handshakes_failed_outgoing.load(Ordering::Relaxed)
    }

    /// Returns the number of incoming connections that failed to authenticate.
    pub fn handshakes_failed_incoming(&self) -> u64 {
        self.handshakes_failed_incoming.load(Ordering::Relaxed)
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

    pub(crate) fn record_call<T>(&self, kind: CallKind, result: &Result<T, CallError>) {
        let outcome = match result {
            Ok(_) => PeerCallOutcome::Done,
            Err(CallError::Failed(_)) => PeerCallOutcome::Failed,
            Err(CallError::NotDone(_)) => PeerCallOutcome::NotDone,
            Err(CallError::Unknown(_)) => PeerCallOutcome::Unknown,
        };
        self.calls[kind.index()][outcome as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn observe_calls(&self, series: &Series<'_>) {
        for kind in CallKind::ALL {
            for &outcome in PeerCallOutcome::VARIANTS {
                let count = self.calls(kind, outcome);
                if count > 0 {
                    let outcome_label = KeyValue::new("outcome", <&str>::from(outcome));
                    series.observe(&[kind_label(kind), outcome_label], count);
                }
            }
        }
    }

    fn observe_bytes(&self, series: &Series<'_>) {
        series.observe(&direction("sent"), &self.bytes_sent);
        series.observe(&direction("received"), &self.bytes_received);
    }

    fn observe_connections(&self, series: &Series<'_>) {
        series.observe(&direction("outgoing"), &self.outgoing);
        series.observe(&direction("incoming"), &self.incoming);
    }

    fn observe_failed_handshakes(&self, series: &Series<'_>) {
        series.observe(&direction("outgoing"), &self.handshakes_failed_outgoing);
        series.observe(&direction("incoming"), &self.handshakes_failed_incoming);
    }
}

fn kind_label(kind: CallKind) -> KeyValue {
    KeyValue::new("kind", kind.as_str())
}

fn direction(name: &'static str) -> [KeyValue; 1] {
    [KeyValue::new("direction", name)]
}
