//! The options `--for` and `--until` of `slimfaas wake`.

use std::time::Duration;

use anyhow::{Context, Result};
use chrono::{DateTime, Local, NaiveTime, TimeZone};
use clap::Args;
use slimfaas_config::duration;
use slimfaas_model::scaling::wish::HOLD_DURATION_MAX;
use slimfaas_platform::clock;

use super::channel::SubjectVerb;

#[derive(Args)]
#[group(multiple = false)]
pub(super) struct HoldOptions {
    /// Keep it awake for this long, such as 90m, 3h or 1d; at most 7d.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// Keep it awake until this machine's clock next shows this time, such as 18:00.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<NaiveTime>,
}

impl HoldOptions {
    pub(super) fn verb(&self) -> SubjectVerb {
        let now = clock::utc().with_timezone(&Local);
        let until = self.until.and_then(|time| time_until(time, &now));

        match self.duration.or(until) {
            Some(hold) => SubjectVerb::Hold(hold.as_secs().max(1)),
            None => SubjectVerb::Wake,
        }
    }
}

fn parse_duration(text: &str) -> Result<Duration> {
    let allowed = 1..=HOLD_DURATION_MAX.as_secs().try_into()?;
    duration::parse_within(text, &allowed).context("expected 1s to 7d, such as 3h or 1h30m")
}

fn parse_time(text: &str) -> Result<NaiveTime> {
    NaiveTime::parse_from_str(text, "%H:%M").context("expected a time of day such as 18:00")
}

/// Returns the time until the clock of `now` next shows `time`.
fn time_until<Zone: TimeZone>(time: NaiveTime, now: &DateTime<Zone>) -> Option<Duration> {
    now.date_naive().iter_days().find_map(|day| {
        let instant = day
            .and_time(time)
            .and_local_timezone(now.timezone())
            .latest()?;
        instant.signed_duration_since(now).to_std().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_that_has_passed_is_on_the_next_day() {
        let now = DateTime::parse_from_rfc3339("2027-01-04T15:00:00+09:00").unwrap();

        for (time, hours) in [("18:00", 3), ("2:00", 11)] {
            let left = time_until(parse_time(time).unwrap(), &now);
            assert_eq!(left, Some(Duration::from_hours(hours)));
        }
    }

    #[test]
    fn a_hold_lasts_at_most_a_week() {
        assert_eq!(parse_duration("1h30m").unwrap(), Duration::from_mins(90));
        assert_eq!(parse_duration("7d").unwrap(), HOLD_DURATION_MAX);

        for invalid in ["0s", "-1h", "169h", "soon"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }
}
