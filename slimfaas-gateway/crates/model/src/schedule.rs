//! Times of day at which a function wakes or its inactivity timeout changes.

use std::time::Duration;

use chrono::NaiveTime;
use chrono_tz::Tz;

/// `SlimFaas/Schedule`, in local time of `zone`. `scaler::schedule` evaluates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub zone: Tz,
    /// Each counts as a call at that time of day. Sorted and unique.
    pub wake_ups: Vec<NaiveTime>,
    /// Inactivity timeouts from a time of day on. Sorted, one per time.
    pub idle_timeouts: Vec<ScheduledTimeout>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduledTimeout {
    pub from: NaiveTime,
    pub timeout: Duration,
}
