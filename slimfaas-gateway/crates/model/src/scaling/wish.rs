//! A person's wish for a group or a function, such as `awake until 2027-01-04T18:00:00Z`.

use std::fmt;
use std::time::Duration;

use chrono::{DateTime, Utc};

/// The longest hold. `SlimFaas/Paused` keeps a function up without an end.
pub const HOLD_DURATION_MAX: Duration = Duration::from_hours(7 * 24);

/// Maximum difference between the clocks of a user and a gateway, including a change of leader.
pub const CLOCK_TOLERANCE: Duration = Duration::from_mins(5);

/// A wish. Its time keeps it from taking effect again when it is read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wish {
    /// The action.
    pub verb: WishVerb,
    /// The end of a hold, or else the time at which the wish was made.
    pub time: DateTime<Utc>,
}

/// The action of a [`Wish`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
pub enum WishVerb {
    /// Keeps the subject awake.
    #[strum(serialize = "awake until")]
    Hold,
    /// Starts the subject once.
    #[strum(serialize = "wake at")]
    Wake,
    /// Stops the subject once, as soon as it is unused.
    #[strum(serialize = "sleep at")]
    Sleep,
}

impl Wish {
    /// Reads a verb, followed by a time in the format of RFC 3339.
    pub fn parse(text: &str) -> Option<Self> {
        let (verb, time) = text.trim().rsplit_once(' ')?;
        Some(Self {
            verb: verb.parse().ok()?,
            time: DateTime::parse_from_rfc3339(time).ok()?.to_utc(),
        })
    }
}

impl fmt::Display for Wish {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {:?}", self.verb, self.time)
    }
}

/// Returns whether a hold that ends at `until` applies at `now`.
pub fn is_hold_in_force(until: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    now < until && until <= now + HOLD_DURATION_MAX + CLOCK_TOLERANCE
}

/// Returns the key of the wish and the status of a workload. A member has that of its `group`, so
/// no two wishes can contradict each other.
pub fn subject_key(name: &str, group: Option<&str>) -> String {
    match group {
        Some(group) => format!("group.{group}"),
        None => format!("function.{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wish_is_a_verb_and_a_time_with_its_zone() {
        let wish = Wish::parse("awake until 2027-01-04T18:00:00+01:00\n").unwrap();
        assert_eq!(wish.to_string(), "awake until 2027-01-04T17:00:00Z");

        for invalid in [
            "",
            "sleep",
            "sleep at 2027-01-04T18:00:00",
            "stop at 2027-01-04T18:00:00Z",
        ] {
            assert_eq!(Wish::parse(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_hold_lasts_at_most_a_week() {
        let now = DateTime::UNIX_EPOCH;
        for (hours, expected) in [(0, false), (1, true), (168, true), (169, false)] {
            let until = now + Duration::from_hours(hours);
            assert_eq!(is_hold_in_force(until, now), expected, "{hours}");
        }
    }
}
