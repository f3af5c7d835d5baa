//! The calendar of a function: periods in which it is awake or off, and times of day at which it
//! wakes or its inactivity timeout and minimum replicas change.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use chrono::{DateTime, Datelike, NaiveDate, NaiveTime, Utc, WeekdaySet};
use chrono_tz::Tz;

use crate::time::zone;

/// The settings from `SlimFaas/Schedule`, which the scaler evaluates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Time zone of all times of day.
    pub zone: Tz,
    /// Times of day that count as a call. Sorted and unique.
    pub wake_ups: Vec<NaiveTime>,
    /// The entries of `ScaleDownTimeout`. Sorted, one per time.
    pub entries: Vec<ScheduleEntry>,
    /// The entries of `Periods`. Where they overlap, the first one applies.
    pub periods: Vec<Period>,
}

impl Schedule {
    /// Returns the mode that the periods give at `instant`, or `None` if there are no periods.
    pub fn mode_at(&self, instant: DateTime<Utc>) -> Option<WakeMode> {
        let today = instant.with_timezone(&self.zone).date_naive();
        for period in &self.periods {
            let days = [today.pred_opt()?, today].into_iter();
            let mut spans = days.filter_map(|day| period.span_on(day, self.zone));
            if spans.any(|span| span.contains(&instant)) {
                return Some(period.mode);
            }
        }
        (!self.periods.is_empty()).then_some(WakeMode::OnDemand)
    }

    /// Returns whether the schedule starts its function at any time, without a call.
    pub fn can_wake(&self) -> bool {
        let mut entries = self.entries.iter();
        let mut periods = self.periods.iter();

        !self.wake_ups.is_empty()
            || entries.any(|entry| entry.overrides.replicas_min > Some(0))
            || periods.any(|period| period.mode == WakeMode::Awake)
    }
}

/// A span of local time that begins on each day that matches both `days` and `dates`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    /// The mode during the period; never [`WakeMode::Held`].
    pub mode: WakeMode,
    /// The days of the week on which the period begins.
    pub days: WeekdaySet,
    /// The dates on which the period begins.
    pub dates: Vec<RangeInclusive<NaiveDate>>,
    /// Start of the period.
    pub from: NaiveTime,
    /// End of the period. It is on the next day unless it is later than `from`.
    pub to: NaiveTime,
}

impl Period {
    /// Returns the occurrence that begins on `day`, if there is one.
    pub fn span_on(&self, day: NaiveDate, zone: Tz) -> Option<Range<DateTime<Utc>>> {
        let is_listed_date = self.dates.iter().any(|dates| dates.contains(&day));
        if !is_listed_date || !self.days.contains(day.weekday()) {
            return None;
        }

        let last_day = if self.to > self.from {
            day
        } else {
            day.succ_opt()?
        };
        let start = zone::instant(zone, day.and_time(self.from))?;
        let end = zone::instant(zone, last_day.and_time(self.to))?;
        Some(start..end)
    }
}

/// The rule by which a function or a group wakes. The greatest one among its members applies to a
/// group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WakeMode {
    /// Calls neither wake it nor keep it awake.
    Off,
    /// Like [`Self::Off`], but daily CronJobs run, and the waiting page's button sets a hold.
    OnClick,
    /// It runs while it is used.
    #[default]
    OnDemand,
    /// Its schedule keeps it awake.
    Awake,
    /// A person keeps it awake, with `slimfaas wake --for`.
    Held,
}

impl WakeMode {
    /// Returns whether calls neither wake the function nor keep it awake.
    pub fn is_off(self) -> bool {
        matches!(self, Self::Off | Self::OnClick)
    }

    /// Returns whether the function runs even if it is not used.
    pub fn keeps_awake(self) -> bool {
        matches!(self, Self::Awake | Self::Held)
    }
}

/// The mode that is in force, with its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CalendarState {
    /// The present mode.
    pub mode: WakeMode,
    /// End of the mode, if it is known to be within a week.
    pub until: Option<DateTime<Utc>>,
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
