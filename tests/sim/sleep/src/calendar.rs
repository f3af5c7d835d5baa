//! Schedules whose periods meet a change of daylight saving time in Paris.
//!
//! Each group is off, except for one period that begins [`PHASE`] after the start of the run and
//! lasts as long. The times are worked out by hand, and not by the code under test.

use chrono::{DateTime, Utc};
use serde_json::{Value, json};

use crate::timeline::Millis;

/// The duration of the first `Off`, of the period after it, and of a hold.
pub(crate) const PHASE: Millis = 180_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum ClockChange {
    /// The clocks jump from 2:00 to 3:00, over the start of the period.
    SkipsStart,
    /// The same jump, over its end.
    SkipsEnd,
    /// A minute after the period, the clocks go back from 3:00 to 2:00, into an earlier one.
    RepeatsHour,
}

impl ClockChange {
    /// Returns the change for every tenth seed.
    pub(crate) fn of_seed(seed: u64) -> Option<Self> {
        match seed % 30 {
            0 => Some(Self::SkipsStart),
            10 => Some(Self::SkipsEnd),
            20 => Some(Self::RepeatsHour),
            _ => None,
        }
    }

    pub(crate) fn start_of_run(self) -> DateTime<Utc> {
        let text = match self {
            Self::SkipsStart => "2027-03-28T01:57:00+01:00",
            Self::SkipsEnd => "2027-03-28T01:54:00+01:00",
            Self::RepeatsHour => "2027-10-31T02:53:00+02:00",
        };
        text.parse().expect("a valid time")
    }

    /// Returns the merge patch that gives a Namespace its schedule.
    pub(crate) fn namespace_patch(self) -> Value {
        let (from, to) = match self {
            Self::SkipsStart => ("2:30", "3:03"),
            Self::SkipsEnd => ("1:57", "2:30"),
            Self::RepeatsHour => ("2:56", "2:59"),
        };
        let schedule = json!({"TimeZoneID": "Europe/Paris", "Periods": [
            {"Mode": "Awake", "Days": ["Mon-Sat"]},
            {"Mode": "Awake", "Days": ["Sun"], "From": from, "To": to},
            {"Mode": "Awake", "Dates": ["2027-10-31"], "From": "2:00", "To": "2:30"},
            {"Mode": "Off"},
        ]});
        json!({"metadata": {"annotations": {"SlimFaas/Schedule": schedule.to_string()}}})
    }
}
