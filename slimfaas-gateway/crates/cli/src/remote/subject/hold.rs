//! The options `--for` and `--until` of `slimfaas wake`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, Local, NaiveTime, TimeZone};
use clap::Args;
use slimfaas_model::scaling::wish::HOLD_DURATION_MAX;
use slimfaas_platform::clock;

use super::channel::SubjectVerb;

#[derive(Args)]
#[group(multiple = false)]
pub(super) struct HoldOptions {
    /// Keep it awake for this long, such as 3h or 90m; at most 168h.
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
    const EXPECTED: &str = "expected a duration from 1s to 168h, such as 3h or 1h30m";

    let duration = humantime::parse_duration(text).context(EXPECTED)?;
    let allowed = Duration::from_secs(1)..=HOLD_DURATION_MAX;
    ensure!(allowed.contains(&duration), EXPECTED);
    Ok(duration)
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
    fn a_duration_has_a_unit_and_limits() {
        assert_eq!(parse_duration("1h30m").unwrap(), Duration::from_mins(90));

        for invalid in ["3", "0s", "-1h", "169h", "soon"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }
}
