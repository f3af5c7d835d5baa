//! The schedules of Kubernetes CronJobs, in the dialect of robfig/cron. Pure.

use chrono::DateTime;

use super::cron::Cron;

const MINUTE: i64 = 60;
const DAY: i64 = 24 * 60 * MINUTE;

/// The times at which a CronJob is due, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub struct CronJobTiming {
    /// The CronJob is due at most once a day.
    pub is_daily: bool,
    /// The first run that has not started.
    pub next_run: i64,
    /// The time before which no further run is due, whatever the time zone of the controller is.
    earliest_run: i64,
    /// Each run is due a multiple of these seconds after `earliest_run`.
    step: i64,
}

impl CronJobTiming {
    /// Reads `spec.schedule` and `spec.timeZone`. `last_run` is `status.lastScheduleTime`, or else
    /// the time of creation. A schedule that cannot be parsed counts as due each minute.
    pub fn new(schedule: &str, zone: Option<&str>, last_run: i64) -> Self {
        let prefixed = schedule.trim_start_matches("CRON_").strip_prefix("TZ=");
        let (zone, line) = match prefixed.and_then(|rest| rest.split_once(' ')) {
            Some((zone, line)) => (Some(zone), line.trim()),
            None => (zone, schedule),
        };

        if let Some(interval) = line.strip_prefix("@every ").and_then(parse_seconds) {
            return Self::every(interval, last_run);
        }
        Self::of_expression(line, zone, last_run).unwrap_or(Self::each_minute(last_run))
    }

    /// Returns the `status.lastScheduleTime` that skips all runs up to `time`, or `None` if none
    /// can have been due. It does not shift an `@every`, which counts from that field.
    pub fn skip_until(self, time: i64) -> Option<i64> {
        let overdue = time - self.earliest_run;
        (overdue >= 0).then_some(time - overdue % self.step)
    }

    fn every(step: i64, last_run: i64) -> Self {
        Self {
            is_daily: step >= DAY,
            next_run: last_run + step,
            earliest_run: last_run + step,
            step,
        }
    }

    fn each_minute(last_run: i64) -> Self {
        Self::every(MINUTE, last_run - last_run % MINUTE)
    }

    fn of_expression(line: &str, zone: Option<&str>, last_run: i64) -> Option<Self> {
        let line = expand_macro(line).replace('?', "*");
        let fields: Vec<_> = line.split_ascii_whitespace().take(6).collect();
        let [minute, hour, day, month, weekday] = fields.try_into().ok()?;

        // Unlike Vixie cron, Kubernetes takes a day field with a step for restricted.
        let day = day.replace("*/", "1-31/");
        let weekday = weekday.replace("*/", "0-6/");
        let cron = Cron::parse(&[minute, hour, &day, month, &weekday].join(" "), zone).ok()?;
        let run_after = |time| Some(cron.next(DateTime::from_timestamp(time, 0)?)?.timestamp());

        let times_of_day = Cron::parse(&format!("{minute} {hour} * * *"), None).ok()?;
        let first = times_of_day.next(DateTime::UNIX_EPOCH)?;
        let mut timing = Self {
            is_daily: times_of_day.next(first)?.time() == first.time(),
            next_run: run_after(last_run)?,
            ..Self::each_minute(last_run)
        };

        // The default is the controller's local time. Only a past run shows that this is UTC.
        if zone.is_some() || run_after(last_run - 1) == Some(last_run) {
            timing.earliest_run = timing.next_run;
        }
        Some(timing)
    }
}

fn expand_macro(line: &str) -> &str {
    match line {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ => line,
    }
}

/// Parses a Go duration of whole hours, minutes and seconds, such as `1h30m`.
fn parse_seconds(text: &str) -> Option<i64> {
    let mut total = 0_u32;
    for part in text.split_inclusive(['h', 'm', 's']) {
        let mut units = [('h', 3600), ('m', 60), ('s', 1)].into_iter();
        let seconds = units.find_map(|(unit, length)| {
            part.strip_suffix(unit)?
                .parse::<u32>()
                .ok()?
                .checked_mul(length)
        });
        total = total.checked_add(seconds?)?;
    }
    Some(total.max(1).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 60 * MINUTE;
    /// Friday, 15 January 2027, 0:00 UTC.
    const FRIDAY: i64 = 1_799_971_200;

    #[test]
    fn reads_the_schedules_that_kubernetes_accepts() {
        for (schedule, zone, is_daily, next_run) in [
            ("0 3 * * *", None, true, 3 * HOUR),
            ("0 3 ? * SAT", None, true, DAY + 3 * HOUR),
            ("0 3 */10 * SAT", None, true, DAY + 3 * HOUR),
            ("0 */24 * * *", None, true, DAY),
            ("0 3 * * *", Some("Europe/Paris"), true, 2 * HOUR),
            ("CRON_TZ=Europe/Paris 0 3 * * *", None, true, 2 * HOUR),
            ("TZ=Europe/Paris @daily", None, true, 23 * HOUR),
            ("@weekly", None, true, 2 * DAY),
            ("@every 24h", None, true, DAY),
            ("@every 1h30m", None, false, 90 * MINUTE),
            ("@hourly", None, false, HOUR),
            ("0 3,15 * * FRI", None, false, 3 * HOUR),
            ("@every 0s", None, false, 1),
            ("@every 4294967295h", None, false, MINUTE),
            ("0 3 * * *", Some("Mars/Olympus"), false, MINUTE),
            ("", None, false, MINUTE),
        ] {
            let timing = CronJobTiming::new(schedule, zone, FRIDAY);
            let found = (timing.is_daily, timing.next_run - FRIDAY);
            assert_eq!(found, (is_daily, next_run), "{schedule}");
        }
    }

    #[test]
    fn skips_only_if_a_run_may_have_been_due() {
        for (schedule, zone, time, expected) in [
            ("@daily", None, DAY - 1, None),
            ("@daily", None, DAY, Some(DAY)),
            ("@daily", None, DAY + HOUR + 5, Some(DAY + HOUR)),
            ("@every 24h", None, 2 * DAY + HOUR, Some(2 * DAY)),
            ("0 3 * * *", Some("UTC"), HOUR, None),
            // The last run was not at 3:00 UTC, so the controller may be in any time zone.
            ("0 3 * * *", None, HOUR, Some(HOUR)),
            ("unknown", None, HOUR, Some(HOUR)),
        ] {
            let skipped = CronJobTiming::new(schedule, zone, FRIDAY).skip_until(FRIDAY + time);
            assert_eq!(skipped.map(|until| until - FRIDAY), expected, "{schedule}");
        }
    }
}
