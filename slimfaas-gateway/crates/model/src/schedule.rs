//! Times of day at which a function wakes or its inactivity timeout changes.

use std::time::Duration;

use chrono::NaiveTime;
use chrono_tz::Tz;

/// The settings from `SlimFaas/Schedule`, which the scaler evaluates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Time zone of all times of day.
    pub zone: Tz,
    /// Times of day that count as a call. Sorted and unique.
    pub wake_ups: Vec<NaiveTime>,
    /// Inactivity timeouts from a time of day on. Sorted, one per time.
    pub idle_timeouts: Vec<ScheduledTimeout>,
}

/// An idle timeout that applies from a time of day on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledTimeout {
    /// Local time at which the timeout takes effect.
    pub from: NaiveTime,
    /// Time without a call after which the function scales down.
    pub timeout: Duration,
}
