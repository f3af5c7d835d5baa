//! Times of day at which a function wakes or its inactivity timeout and minimum replicas change.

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
    /// The entries of `ScaleDownTimeout`. Sorted, one per time.
    pub entries: Vec<ScheduleEntry>,
}

/// Settings that apply from a time of day on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScheduleEntry {
    /// Local time at which the entry takes effect.
    pub from: NaiveTime,
    /// The settings that the entry replaces.
    pub overrides: ScheduleOverrides,
}

/// Replacements for a function's annotations; `None` keeps the annotation's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScheduleOverrides {
    /// Time without a call after which the function scales down.
    pub idle_timeout: Option<Duration>,
    /// Replicas that keep running without calls.
    pub replicas_min: Option<u32>,
    /// Minimum replicas while the function is in use.
    pub replicas_at_start: Option<u32>,
}
