//! Cron expressions: five fields and a time zone. Pure.
//!
//! At changes of daylight saving time, a skipped minute fires at the first instant after the gap,
//! and a repeated one fires the first time only. So each scheduled minute of a day fires once.
//! Expressions with the hour `*` are intervals: they follow elapsed time and also fire in repeated
//! hours.

use chrono::{DateTime, Datelike as _, Utc};
use chrono_tz::Tz;
use croner::parser::{CronParser, FixedTimeRule};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::zone;

/// A parsed cron expression.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    pattern: croner::Cron,
    zone: Tz,
}

/// The behaviour of a schedule whose last run or call is unfinished, as in a CronJob.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ConcurrencyPolicy {
    /// The schedule fires anyway.
    #[default]
    Allow,
    /// The instant is skipped.
    Forbid,
}

/// The reason why a cron expression was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CronError {
    /// The expression is too long or does not have five fields. Holds the number of fields found.
    #[error("a schedule has five fields (minute hour day month weekday), found {0}")]
    Fields(usize),
    /// A field is malformed or out of range.
    #[error(
        "{field}: found {found:?}; allowed: {min} to {max}, *, lists, ranges and steps such as \
         */5 or 1-5"
    )]
    Field {
        /// Name of the field, such as `minute`.
        field: &'static str,
        /// Text of the field, truncated.
        found: String,
        /// Smallest allowed value.
        min: u32,
        /// Largest allowed value.
        max: u32,
    },
    /// The time zone is unknown.
    #[error("found the time zone {0:?}; allowed: an IANA name such as Europe/Paris")]
    Zone(String),
    /// The expression matches no date, such as 30 February.
    #[error("no day of any year matches: check the day and the month")]
    Never,
}

/// Name, minimum and maximum of each field, for error messages.
const FIELDS: [(&str, u32, u32); 5] = [
    ("minute", 0, 59),
    ("hour", 0, 23),
    ("day", 1, 31),
    ("month", 1, 12),
    ("weekday", 0, 7),
];

/// Maximum length of an expression, in bytes.
const LINE_BYTES_MAX: usize = 256;

/// The year from which an expression must match a date. A search without a match visits each day
/// until croner's last year, and the 28 years before that have every date on every weekday.
const MATCH_SEARCH_YEAR: i32 = croner::YEAR_UPPER_LIMIT - 30;

/// Characters of an unknown time zone that an error quotes.
const QUOTED_ZONE_MAX: usize = 64;

/// Characters of an invalid field that an error quotes.
const QUOTED_FIELD_MAX: usize = 32;

impl Cron {
    /// Parses an expression in an IANA time zone, UTC by default.
    ///
    /// # Errors
    ///
    /// Fails if the expression is malformed or can never fire, or if the time zone is unknown.
    pub fn parse(line: &str, zone: Option<&str>) -> Result<Self, CronError> {
        let zone = parse_zone(zone.unwrap_or_default().trim())?;

        // croner splits at any Unicode space, and would take further fields for seconds and years.
        let words: Vec<&str> = line.split_whitespace().collect();
        let fields = match <[&str; 5]>::try_from(words.as_slice()) {
            Ok(fields) if line.len() <= LINE_BYTES_MAX => fields,
            _ => return Err(CronError::Fields(words.len())),
        };
        let pattern = parse_fields(fields).ok_or_else(|| invalid_field(fields))?;

        let cron = Self { pattern, zone };
        let start = DateTime::<Utc>::UNIX_EPOCH
            .with_year(MATCH_SEARCH_YEAR)
            .expect("each year has a first of January");
        if cron.next(start).is_none() {
            return Err(CronError::Never);
        }
        Ok(cron)
    }

    /// Returns the first scheduled instant after `after`.
    pub fn next(&self, after: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let after = after.with_timezone(&self.zone);
        let next = self.pattern.find_next_occurrence(&after, false).ok()?;
        Some(next.to_utc())
    }

    /// Returns the last scheduled instant in the range `(after, upto]`.
    pub fn last(&self, after: DateTime<Utc>, upto: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let upto = upto.with_timezone(&self.zone);
        let last = self.pattern.find_previous_occurrence(&upto, true).ok()?;
        if last <= after {
            return None;
        }
        Some(last.to_utc())
    }
}

fn parse_zone(name: &str) -> Result<Tz, CronError> {
    if name.is_empty() {
        return Ok(Tz::UTC);
    }
    zone::named(name).ok_or_else(|| CronError::Zone(name.chars().take(QUOTED_ZONE_MAX).collect()))
}

fn parse_fields(fields: [&str; 5]) -> Option<croner::Cron> {
    // croner would ignore an empty item.
    let mut items = fields.iter().flat_map(|field| field.split(','));
    if items.any(str::is_empty) {
        return None;
    }

    let [_minute, hour, day, _month, weekday] = fields;
    let is_interval = matches!(hour, "*" | "*/1" | "0-23");
    let fixed_time_rule = if is_interval {
        FixedTimeRule::SingleValue
    } else {
        FixedTimeRule::All
    };

    let parser = CronParser::builder()
        // `2/4` starts at 2, as in SlimFaas (.NET).
        .sloppy_ranges(true)
        // As in Vixie cron, a match of either day field is enough only if both are restricted.
        .dom_and_dow(day.starts_with('*') || weekday.starts_with('*'))
        .fixed_time_rule(fixed_time_rule);
    parser.build().parse(&fields.join(" ")).ok()
}

/// Names the first field that is invalid by itself, which croner's errors do not.
fn invalid_field(fields: [&str; 5]) -> CronError {
    let first_invalid = (0..fields.len()).find(|&index| {
        let mut alone = ["*"; 5];
        alone[index] = fields[index];
        parse_fields(alone).is_none()
    });

    let index = first_invalid.unwrap_or_default();
    let (field, min, max) = FIELDS[index];
    let found = fields[index].chars().take(QUOTED_FIELD_MAX).collect();
    CronError::Field {
        field,
        found,
        min,
        max,
    }
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str) -> DateTime<Utc> {
        text.parse().expect("an instant")
    }

    #[track_caller]
    fn check(line: &str, zone: &str, after: &str, expected: &[&str]) {
        let cron = Cron::parse(line, Some(zone)).expect("a schedule");

        let mut found = Vec::new();
        let mut last = at(after);
        for _ in expected {
            last = cron.next(last).expect("there is one");
            found.push(last.to_rfc3339_opts(chrono::SecondsFormat::Secs, true));
        }

        assert_eq!(found, expected, "{line} {zone}");
    }

    #[test]
    fn fires_at_the_scheduled_times() {
        #[track_caller]
        fn utc(line: &str, after: &str, expected: &[&str]) {
            check(line, "UTC", after, expected);
        }

        utc(
            "*/20 * * * *",
            "2026-01-01T00:00:00Z",
            &[
                "2026-01-01T00:20:00Z",
                "2026-01-01T00:40:00Z",
                "2026-01-01T01:00:00Z",
            ],
        );
        utc(
            "0/2 0 * * *",
            "2026-01-01T00:01:30Z",
            &["2026-01-01T00:02:00Z", "2026-01-01T00:04:00Z"],
        );
        utc(
            "30 4 1,15 * *",
            "2026-01-01T04:30:00Z",
            &["2026-01-15T04:30:00Z", "2026-02-01T04:30:00Z"],
        );
        utc(
            "0 9 * * mon-FRI",
            "2026-01-02T10:00:00Z",
            &["2026-01-05T09:00:00Z"],
        );
        utc(
            "0 0 * * 7",
            "2026-01-01T00:00:00Z",
            &["2026-01-04T00:00:00Z"],
        );

        // With both day fields restricted, either one matches.
        utc(
            "0 0 13 * 5",
            "2026-02-10T00:00:00Z",
            &["2026-02-13T00:00:00Z", "2026-02-20T00:00:00Z"],
        );

        utc(
            "0 0 L 2 *",
            "2026-01-01T00:00:00Z",
            &["2026-02-28T00:00:00Z"],
        );
        utc(
            "0 0 29 2 *",
            "2026-01-01T00:00:00Z",
            &["2028-02-29T00:00:00Z"],
        );
        utc(
            "0 0 29 feb */7",
            "2096-03-01T00:00:00Z",
            &["2128-02-29T00:00:00Z"],
        );
    }

    #[test]
    fn rejects_invalid_expressions() {
        #[track_caller]
        fn check(line: &str, zone: Option<&str>, part: &str) {
            let error = Cron::parse(line, zone).unwrap_err().to_string();
            assert!(error.contains(part), "{line}: {error}");
        }

        check("* * * *", None, "found 4");
        check("* * * * * *", None, "found 6");
        check("*\u{a0}* * * * *", None, "found 6");
        check("0\u{b}0 0 1 1 *\u{2003}1971", None, "found 7");
        check("60 * * * *", None, "minute: found \"60\"");
        check("* 24 * * *", None, "hour");
        check("* * 0 * *", None, "day");
        check("* * * 13 *", None, "month");
        check("* * * * 8", None, "weekday");
        check("5-1 * * * *", None, "minute");
        check("*/0 * * * *", None, "minute");
        check("a * * * *", None, "minute");
        check("1,,2 * * * *", None, "minute");
        check("+1 * * * *", None, "minute");
        check("* * * * *", Some("Mars/Olympus"), "Mars/Olympus");
        check("0 0 30 2 *", None, "no day");
        check(
            &format!("{} * * * *", vec!["1"; 300].join(",")),
            None,
            "found 5",
        );
    }

    /// Guards against a search that is too short: 29 February is on a given weekday once in 28 years.
    #[test]
    fn tells_the_rarest_dates_from_impossible_ones() {
        for weekday in 0..7 {
            let leap_day = Cron::parse(&format!("0 0 * 2 {weekday}#5"), Some("Europe/Paris"));
            assert!(leap_day.is_ok(), "{weekday}");

            let first_day = Cron::parse(&format!("0 0 */31 * {weekday}#5"), None);
            assert_eq!(first_day, Err(CronError::Never));
        }
    }

    #[test]
    fn a_skipped_minute_fires_once_after_the_gap() {
        // 29 March 2026: 02:00 CET is 03:00 CEST, at 01:00 UTC.
        let days = [
            "2026-03-28T01:30:00Z",
            "2026-03-29T01:00:00Z",
            "2026-03-30T00:30:00Z",
        ];
        check("30 2 * * *", "Europe/Paris", "2026-03-27T12:00:00Z", &days);

        // Several skipped minutes fire once.
        let one = ["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"];
        check("*/15 2 * * *", "Europe/Paris", "2026-03-28T12:00:00Z", &one);
    }

    #[test]
    fn a_repeated_minute_fires_once() {
        // 25 October 2026: 03:00 CEST is 02:00 CET, at 01:00 UTC.
        let days = [
            "2026-10-24T00:30:00Z",
            "2026-10-25T00:30:00Z",
            "2026-10-26T01:30:00Z",
        ];
        check("30 2 * * *", "Europe/Paris", "2026-10-23T12:00:00Z", &days);
    }

    #[test]
    fn hourly_schedules_follow_elapsed_time() {
        let spring = ["2026-03-29T00:30:00Z", "2026-03-29T01:30:00Z"];
        check(
            "30 * * * *",
            "Europe/Paris",
            "2026-03-29T00:00:00Z",
            &spring,
        );

        let autumn = [
            "2026-10-25T00:30:00Z",
            "2026-10-25T01:30:00Z",
            "2026-10-25T02:30:00Z",
        ];
        check(
            "30 * * * *",
            "Europe/Paris",
            "2026-10-25T00:00:00Z",
            &autumn,
        );
    }

    #[test]
    fn fractions_of_a_second_neither_repeat_nor_skip_a_run() {
        let cron = Cron::parse("* * * * *", None).expect("a schedule");
        let before = at("2026-01-01T00:00:59.900Z");
        let minute = at("2026-01-01T00:01:00Z");
        let after = at("2026-01-01T00:01:00.100Z");

        assert_eq!(cron.next(before), Some(minute));
        assert_eq!(cron.next(after), Some(at("2026-01-01T00:02:00Z")));
        assert_eq!(cron.last(before, after), Some(minute));
        assert_eq!(cron.last(minute, after), None);
    }

    const ZONES: &[&str] = &[
        "UTC",
        "Europe/Paris",
        "America/New_York",
        "Australia/Lord_Howe",
        "Pacific/Apia",
    ];

    fn field(choices: &'static [&'static str]) -> impl Strategy<Value = &'static str> {
        prop::sample::select(choices)
    }

    fn lines() -> impl Strategy<Value = String> {
        let minute = field(&["*", "0", "30", "*/15", "7-9", "59"]);
        let hour = field(&["*", "0", "2", "1,3", "*/6", "23"]);
        let day = field(&["*", "1", "29", "25-31"]);
        let month = field(&["*", "3", "10", "2,12"]);
        let weekday = field(&["*", "0", "1-5", "sun"]);
        [minute, hour, day, month, weekday].prop_map(|fields| fields.join(" "))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// `last` finds what stepping with `next` finds, in zones with and without odd days.
        #[test]
        fn last_agrees_with_repeated_next(
            line in lines(),
            zone in prop::sample::select(ZONES),
            begin in 0_i64..12 * 366 * 24 * 60,
            minutes in 0_i64..10 * 24 * 60,
        ) {
            let cron = Cron::parse(&line, Some(zone)).expect("a schedule");
            // Apia had no 30 December 2011.
            let after = at("2011-06-01T00:00:00Z") + TimeDelta::minutes(begin);
            let upto = after + TimeDelta::minutes(minutes);

            let mut expected = None;
            let mut step = after;
            while let Some(next) = cron.next(step).filter(|next| *next <= upto) {
                prop_assert!(next > step);
                expected = Some(next);
                step = next;
            }

            prop_assert_eq!(cron.last(after, upto), expected);
        }
    }
}
