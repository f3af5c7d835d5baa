//! The list `Periods` of `SlimFaas/Schedule`.
//!
//! One mistake invalidates the whole list. If an entry or a misspelled field were skipped, an `Off`
//! could apply during office hours.

use std::ops::RangeInclusive;

use chrono::{NaiveDate, NaiveTime, Weekday, WeekdaySet};
use chrono_tz::Tz;
use serde::Deserialize;
use serde_json::Value;
use slimfaas_model::scaling::schedule::{Period, WakeMode};

use super::time_of_day;
use crate::annotations::json::{JsonField, JsonObject};
use crate::text::quoted;

/// Maximum number of periods. The time to evaluate them grows with its square.
const PERIODS_MAX: usize = 32;

const FALLBACK: &str = "the last good list, else none";

#[derive(Deserialize)]
#[serde(
    rename_all = "PascalCase",
    deny_unknown_fields,
    expecting = "an object"
)]
struct WrittenPeriod {
    mode: String,
    days: Option<Vec<String>>,
    dates: Option<Vec<String>>,
    from: Option<String>,
    to: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum PeriodError {
    #[error("{:.200}", .0.to_string().escape_debug().to_string())]
    Shape(#[from] serde_json::Error),
    #[error("found {}; allowed: Awake, OnDemand, OnClick or Off", quoted(.0))]
    Mode(String),
    #[error("found {}; allowed: a day such as \"Sat\", or \"Mon-Fri\"", quoted(.0))]
    Day(String),
    #[error("found {}; allowed: a date such as \"2027-05-01\", or FIRST/LAST", quoted(.0))]
    Date(String),
    #[error("found {}; allowed: a time of day such as \"21:30\"; midnight is \"0:00\"", quoted(.0))]
    Time(String),
}

pub(super) fn read(document: &mut JsonObject<'_>, zone: &JsonField<Tz>) -> JsonField<Vec<Period>> {
    let entries = match document.list("Periods", FALLBACK) {
        JsonField::Absent => return JsonField::Absent,
        JsonField::Invalid => return JsonField::Invalid,
        JsonField::Given(entries) => entries,
    };

    // The default zone of SlimFaas (.NET) would turn most applications off at the wrong time.
    if !entries.is_empty() && !matches!(zone, JsonField::Given(_)) {
        return reject(
            document,
            "Periods: needs a valid TimeZoneID beside it, such as \"Europe/Paris\"",
        );
    }
    if entries.len() > PERIODS_MAX {
        return reject(
            document,
            &format!("Periods: has more than {PERIODS_MAX} entries"),
        );
    }

    let mut periods = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        match parse_period(entry) {
            Ok(period) => periods.push(period),
            Err(error) => return reject(document, &format!("Periods[{index}]: {error}")),
        }
    }
    JsonField::Given(periods)
}

fn reject(document: &mut JsonObject<'_>, problem: &str) -> JsonField<Vec<Period>> {
    document.report(&format!("{problem}; used instead: {FALLBACK}"));
    JsonField::Invalid
}

fn parse_period(entry: Value) -> Result<Period, PeriodError> {
    let written: WrittenPeriod = serde_json::from_value(entry)?;
    let mode = match written.mode.as_str() {
        "Awake" => WakeMode::Awake,
        "OnDemand" => WakeMode::OnDemand,
        "OnClick" => WakeMode::OnClick,
        "Off" => WakeMode::Off,
        _ => return Err(PeriodError::Mode(written.mode)),
    };

    Ok(Period {
        mode,
        days: parse_days(written.days)?,
        dates: parse_dates(written.dates)?,
        from: parse_time(written.from)?,
        to: parse_time(written.to)?,
    })
}

fn parse_days(written: Option<Vec<String>>) -> Result<WeekdaySet, PeriodError> {
    let Some(ranges) = written else {
        return Ok(WeekdaySet::ALL);
    };

    let mut days = WeekdaySet::EMPTY;
    for text in ranges {
        days = days.union(day_range(&text).ok_or(PeriodError::Day(text))?);
    }
    Ok(days)
}

/// Parses `Sat` or `Mon-Fri`. A range may span the end of the week, as `Sun-Thu` does.
fn day_range(text: &str) -> Option<WeekdaySet> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: Weekday = first.trim().parse().ok()?;
    let last: Weekday = last.trim().parse().ok()?;

    let before_last = WeekdaySet::ALL.iter(first).take_while(|day| *day != last);
    Some(before_last.chain([last]).collect())
}

fn parse_dates(
    written: Option<Vec<String>>,
) -> Result<Vec<RangeInclusive<NaiveDate>>, PeriodError> {
    let Some(ranges) = written else {
        return Ok(vec![NaiveDate::MIN..=NaiveDate::MAX]);
    };

    ranges
        .into_iter()
        .map(|text| date_range(&text).ok_or(PeriodError::Date(text)))
        .collect()
}

/// Parses a date, or an interval of ISO 8601 such as `2027-08-02/2027-08-13`.
fn date_range(text: &str) -> Option<RangeInclusive<NaiveDate>> {
    let (first, last) = text.split_once('/').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    if range.is_empty() {
        return None;
    }
    Some(range)
}

fn parse_time(written: Option<String>) -> Result<NaiveTime, PeriodError> {
    match written {
        Some(text) => time_of_day(&text).ok_or(PeriodError::Time(text)),
        None => Ok(NaiveTime::MIN),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;
    use slimfaas_model::problem::Problem;
    use slimfaas_model::spec::FunctionSpec;

    use super::*;
    use crate::annotations::parse_with_last_good;

    fn parse(document: &Value, last: Option<&FunctionSpec>) -> (FunctionSpec, Vec<Problem>) {
        let annotations = BTreeMap::from([
            ("SlimFaas/Function".to_owned(), "true".to_owned()),
            ("SlimFaas/Schedule".to_owned(), document.to_string()),
        ]);
        parse_with_last_good(&annotations, last)
    }

    fn before_off(period: &Value) -> Value {
        json!({"TimeZoneID": "Asia/Tokyo", "Periods": [period, {"Mode": "Off"}]})
    }

    #[test]
    fn a_range_of_days_may_span_the_end_of_the_week() {
        let expected = WeekdaySet::from_array([Weekday::Sat, Weekday::Sun, Weekday::Mon]);
        assert_eq!(day_range("Saturday-mon"), Some(expected));
        assert_eq!(day_range("Tue"), Some(WeekdaySet::single(Weekday::Tue)));
    }

    #[test]
    fn one_mistake_invalidates_all_periods() {
        let (good, problems) = parse(&before_off(&json!({"Mode": "Awake", "To": "9:00"})), None);
        assert_eq!(problems, []);

        let too_many = vec![json!({"Mode": "Off"}); PERIODS_MAX + 1];
        let cases = [
            (
                before_off(&json!({"Mode": "Off", "Day": ["Sun"]})),
                "unknown field `Day`",
            ),
            (
                before_off(&json!({"Days": ["Sun"]})),
                "missing field `Mode`",
            ),
            (
                before_off(&json!({"Mode": "Held"})),
                "Awake, OnDemand, OnClick or Off",
            ),
            (
                before_off(&json!({"Mode": "Awake", "Days": ["Mo"]})),
                "a day such as",
            ),
            (
                before_off(&json!({"Mode": "Awake", "From": "8am"})),
                "a time of day",
            ),
            (
                before_off(&json!({"Mode": "Off", "Dates": ["2027-02-02/2027-02-01"]})),
                "a date",
            ),
            (
                json!({"Periods": [{"Mode": "Off"}]}),
                "needs a valid TimeZoneID",
            ),
            (
                json!({"TimeZoneID": "Asia/Tokyo", "Periods": too_many}),
                "more than 32",
            ),
        ];
        for (document, expected) in cases {
            let (first, problems) = parse(&document, None);
            assert!(problems[0].message.contains(expected), "{problems:?}");
            assert_eq!(first.schedule.unwrap().periods, []);

            let (changed, _) = parse(&document, Some(&good));
            assert_eq!(changed.schedule, good.schedule, "{document}");
        }
    }
}
