//! Finds the mode that the periods of a schedule give at an instant, and its end. Pure.

use chrono::{DateTime, Days, TimeDelta, Utc};
use slimfaas_model::scaling::schedule::{CalendarState, Schedule, WakeMode};

use super::DAYS_AROUND;

/// Time within which the end of a mode is searched for.
const HORIZON: TimeDelta = TimeDelta::weeks(1);

/// Returns the state at `now`, or `None` if the schedule has no periods.
pub(super) fn state_at(schedule: &Schedule, now: DateTime<Utc>) -> Option<CalendarState> {
    let mode = schedule.mode_at(now)?;

    let zone = schedule.zone;
    let horizon = now.checked_add_signed(HORIZON)?;
    let today = now.with_timezone(&zone).date_naive();
    let first_day = today.checked_sub_days(Days::new(DAYS_AROUND))?;
    let last_day = horizon.with_timezone(&zone).date_naive();

    let mut spans = Vec::new();
    for period in &schedule.periods {
        let days = first_day.iter_days().take_while(|day| *day <= last_day);
        spans.extend(days.filter_map(|day| Some((period.span_on(day, zone)?, period.mode))));
    }

    // `Schedule::mode_at` would compute the spans again for each of several hundred edges.
    let mode_at = |edge| {
        let first = spans.iter().find(|(span, _)| span.contains(&edge));
        first.map_or(WakeMode::OnDemand, |(_, mode)| *mode)
    };
    let until = spans
        .iter()
        .flat_map(|(span, _)| [span.start, span.end])
        .filter(|edge| (now..horizon).contains(edge) && mode_at(*edge) != mode)
        .min();
    Some(CalendarState { mode, until })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use WakeMode::{Awake, Off, OnDemand};
    use slimfaas_config::annotations::parse_with_last_good;

    use super::*;

    const OFFICE: &str = r#"
        {"Mode": "Off", "Dates": ["2027-01-01", "2027-08-02/2027-08-20"]},
        {"Mode": "Awake", "Days": ["Mon-Fri"], "From": "8:00", "To": "19:00"},
        {"Mode": "OnDemand", "Days": ["Mon-Fri"], "From": "19:00", "To": "1:00"},
        {"Mode": "Off"}"#;

    fn instant(text: &str) -> DateTime<Utc> {
        DateTime::parse_from_str(text, "%a %F %R%#z")
            .unwrap()
            .to_utc()
    }

    #[track_caller]
    fn check(periods: &str, now: &str, mode: WakeMode, until: Option<&str>) {
        let document = format!(r#"{{"TimeZoneID": "Europe/Paris", "Periods": [{periods}]}}"#);
        let annotations = BTreeMap::from([
            ("SlimFaas/Function".to_owned(), "true".to_owned()),
            ("SlimFaas/Schedule".to_owned(), document),
        ]);
        let (spec, _) = parse_with_last_good(&annotations, None);

        let until = until.map(instant);
        let state = state_at(&spec.schedule.unwrap(), instant(now));
        assert_eq!(state, Some(CalendarState { mode, until }));
    }

    #[test]
    fn the_first_matching_period_applies() {
        check(
            OFFICE,
            "Mon 2027-01-04 07:59+01",
            Off,
            Some("Mon 2027-01-04 08:00+01"),
        );
        check(
            OFFICE,
            "Mon 2027-01-04 08:00+01",
            Awake,
            Some("Mon 2027-01-04 19:00+01"),
        );
        check(
            OFFICE,
            "Thu 2026-12-31 19:00+01",
            OnDemand,
            Some("Fri 2027-01-01 00:00+01"),
        );
        check(
            OFFICE,
            "Fri 2027-08-20 12:00+02",
            Off,
            Some("Sat 2027-08-21 00:00+02"),
        );
        check(OFFICE, "Mon 2027-08-02 12:00+02", Off, None);
    }

    #[test]
    fn a_night_belongs_to_the_day_on_which_it_begins() {
        check(
            OFFICE,
            "Sat 2027-01-09 00:30+01",
            OnDemand,
            Some("Sat 2027-01-09 01:00+01"),
        );
        check(
            OFFICE,
            "Mon 2027-01-11 00:30+01",
            Off,
            Some("Mon 2027-01-11 08:00+01"),
        );
    }

    #[test]
    fn an_empty_list_matches_no_day() {
        for period in [
            r#"{"Mode": "Off", "Dates": []}"#,
            r#"{"Mode": "Off", "Days": []}"#,
        ] {
            check(period, "Mon 2027-01-04 12:00+01", OnDemand, None);
        }
    }

    #[test]
    fn periods_follow_daylight_saving_time() {
        check(
            OFFICE,
            "Sat 2027-03-27 12:00+01",
            Off,
            Some("Mon 2027-03-29 08:00+02"),
        );
        check(
            OFFICE,
            "Sat 2027-10-30 12:00+02",
            Off,
            Some("Mon 2027-11-01 08:00+01"),
        );

        // This period is skipped in spring, and is not repeated in autumn.
        let short = r#"{"Mode": "Awake", "From": "2:10", "To": "2:40"}"#;
        check(
            short,
            "Sun 2027-03-28 01:00+01",
            OnDemand,
            Some("Mon 2027-03-29 02:10+02"),
        );
        check(
            short,
            "Sun 2027-10-31 02:20+02",
            Awake,
            Some("Sun 2027-10-31 02:40+02"),
        );
        check(
            short,
            "Sun 2027-10-31 02:20+01",
            OnDemand,
            Some("Mon 2027-11-01 02:10+01"),
        );
    }
}
