//! Counts of exported telemetry.

use std::sync::atomic::{AtomicU64, Ordering};

/// Kinds of telemetry. Their items are spans, data points and log records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    Traces,
    Metrics,
    Logs,
}

impl Signal {
    pub(crate) const ALL: [Self; 3] = [Self::Traces, Self::Metrics, Self::Logs];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Traces => "traces",
            Self::Metrics => "metrics",
            Self::Logs => "logs",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropReason {
    /// More was recorded than the exporter can encode.
    Overload,
    /// The collector was unreachable for so long that the oldest items were evicted.
    Unreachable,
    /// The collector refused them.
    Rejected,
}

impl DropReason {
    pub(crate) const ALL: [Self; 3] = [Self::Overload, Self::Unreachable, Self::Rejected];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Overload => "overload",
            Self::Unreachable => "unreachable",
            Self::Rejected => "rejected",
        }
    }
}

/// Counts of the items that one process exported and dropped.
#[derive(Debug, Default)]
pub struct ExportStats {
    exported: [AtomicU64; Signal::ALL.len()],
    dropped: [[AtomicU64; DropReason::ALL.len()]; Signal::ALL.len()],
}

impl ExportStats {
    pub(crate) fn count_exported(&self, signal: Signal, items: u64) {
        self.exported[signal as usize].fetch_add(items, Ordering::Relaxed);
    }

    pub(crate) fn count_dropped(&self, signal: Signal, reason: DropReason, items: u64) {
        self.dropped[signal as usize][reason as usize].fetch_add(items, Ordering::Relaxed);
    }

    pub(crate) fn exported(&self, signal: Signal) -> u64 {
        self.exported[signal as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn dropped(&self, signal: Signal, reason: DropReason) -> u64 {
        self.dropped[signal as usize][reason as usize].load(Ordering::Relaxed)
    }
}
