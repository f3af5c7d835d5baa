//! The reasons for which queued calls wait.

/// The reason why an unfinished call is not running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// Its caller has delayed it.
    StartTime,
    /// An earlier call with its ordering key is unfinished.
    OrderingKey,
    /// The delay before its retry has not passed.
    RetryDelay,
    /// The function's retry budget has postponed its retry.
    RetryBudget,
    /// Unread results or undelivered callbacks fill its client's share.
    UnreadResults,
    /// An operator has paused the queue.
    Paused,
    /// The function has no ready replica.
    NoReplica,
    /// All slots of the function are in use.
    ConcurrencyLimit,
    /// The function limits the rate of its attempts.
    RateLimit,
    /// The function has answered 202, and has not reported the outcome.
    CompletionReport,
}
