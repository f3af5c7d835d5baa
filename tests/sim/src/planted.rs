//! Bugs that tests plant in the simulated environment, to show that the invariants detect them.

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// Disks acknowledge syncs without writing.
    LyingDisks,
    /// A restarted node finds its disk as it was at its last start, like after a restored backup.
    OldDisks,
    /// Lost calls that append to a peer's log are reported as successful.
    InventedAnswers,
    /// The worker gets deliveries twice.
    RepeatedEffects,
    /// A stopping node assumes that it was scaled down.
    LeavingStops,
    /// The cluster starts a run again if the answer to its start was lost.
    ForgetfulCluster,
    /// Idempotency keys expire when their call ends.
    ShortLivedKeys,
    /// A call is stored again under its id after its end.
    ResurrectedCalls,
    /// Ordering keys do not reach the store.
    IgnoredOrder,
    /// Delays do not reach the store.
    IgnoredDelays,
}
