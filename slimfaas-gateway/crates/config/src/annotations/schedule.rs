//! `SlimFaas/Schedule`: times of day.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chrono::NaiveTime;
use chrono_tz::{TZ_VARIANTS, Tz};
use slimfaas_model::schedule::{Schedule, ScheduleEntry, ScheduleOverrides};
use slimfaas_model::zone;

use super::json::{JsonField, JsonObject};
use super::{AnnotationText, NUMBER_MAX, REPLICAS_MAX, SpecDraft, quoted};
use crate::suggest;

/// The default time zone.
const ZONE: Tz = Tz::GB;

pub(super) fn read(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let last = draft.last.schedule.as_ref();
    let Some(mut document) = JsonObject::document(
        &mut draft.problems,
        from,
        "the last good schedule, else none",
    ) else {
        draft.spec.schedule = last.cloned();
        return;
    };
    let zone = read_zone(&mut document, last.map_or(ZONE, |schedule| schedule.zone));
    let mut schedule = Schedule {
        zone,
        wake_ups: Vec::new(),
        entries: Vec::new(),
    };
    match document.object("Default", "the last good times, else none") {
        JsonField::Absent => {}
        JsonField::Bad => {
            if let Some(last) = last {
                schedule.wake_ups.clone_from(&last.wake_ups);
                schedule.entries.clone_from(&last.entries);
            }
        }
        JsonField::Given(mut times) => {
            schedule.wake_ups = read_wake_ups(&mut times, last);
            schedule.entries = read_entries(&mut times, last);
            times.finish();
        }
    }
    document.finish();
    draft.spec.schedule = Some(schedule);
}

fn read_zone(document: &mut JsonObject<'_>, used: Tz) -> Tz {
    let name = match document.text("TimeZoneID", used.name()) {
        JsonField::Absent => return ZONE,
        JsonField::Bad => return used,
        JsonField::Given(name) => name,
    };
    if let Some(zone) = zone::named(&name) {
        return zone;
    }
    let hint = suggest::did_you_mean(&name, TZ_VARIANTS.iter().map(|zone| zone.name()));
    document.report(&format!(
        "TimeZoneID: found {}; allowed: an IANA time zone such as Europe/Paris; used instead: {used}{hint}",
        quoted(&name)
    ));
    used
}

fn read_wake_ups(times: &mut JsonObject<'_>, last: Option<&Schedule>) -> Vec<NaiveTime> {
    let entries = match times.list("WakeUp", "the last good list, else none") {
        JsonField::Absent => return Vec::new(),
        JsonField::Bad => {
            return last
                .map(|schedule| schedule.wake_ups.clone())
                .unwrap_or_default();
        }
        JsonField::Given(entries) => entries,
    };
    let mut sorted = BTreeSet::new();
    for (index, entry) in entries.into_iter().enumerate() {
        match entry.as_str().and_then(time_of_day) {
            Some(time) => {
                sorted.insert(time);
            }
            None => times.report(&format!(
                "WakeUp[{index}]: found {}; {TIME_ALLOWED}",
                super::excerpt(&entry.to_string())
            )),
        }
    }
    sorted.into_iter().collect()
}

/// Parses `ScaleDownTimeout`. If several entries have the same time, the last one applies.
fn read_entries(times: &mut JsonObject<'_>, last: Option<&Schedule>) -> Vec<ScheduleEntry> {
    let entries = match times.list("ScaleDownTimeout", "the last good list, else none") {
        JsonField::Absent => return Vec::new(),
        JsonField::Bad => {
            return last
                .map(|schedule| schedule.entries.clone())
                .unwrap_or_default();
        }
        JsonField::Given(entries) => entries,
    };
    let mut sorted = BTreeMap::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let mut entry = times.element("ScaleDownTimeout", index, entry);
        let time = match entry.text("Time", "nothing, the entry is skipped") {
            JsonField::Given(text) => {
                let time = time_of_day(&text);
                if time.is_none() {
                    entry.report(&format!("Time: found {}; {TIME_ALLOWED}", quoted(&text)));
                }
                time
            }
            JsonField::Bad => None,
            JsonField::Absent => {
                entry.report("it has no Time; the entry is skipped");
                None
            }
        };
        let overrides = read_overrides(&mut entry);
        entry.finish();
        sorted.extend(time.zip(overrides));
    }
    sorted
        .into_iter()
        .map(|(from, overrides)| ScheduleEntry { from, overrides })
        .collect()
}

/// Parses the settings of an entry, or returns `None` if one is invalid.
fn read_overrides(entry: &mut JsonObject<'_>) -> Option<ScheduleOverrides> {
    let mut is_valid = true;
    let mut number = |name: &'static str, max: u32| {
        let field = entry.integer(name, &(0..=max), "nothing, the entry is skipped");
        is_valid &= !matches!(field, JsonField::Bad);
        field.map(Some).unwrap_or(None)
    };
    let overrides = ScheduleOverrides {
        idle_timeout: number("Value", NUMBER_MAX)
            .map(|seconds| Duration::from_secs(seconds.into())),
        replicas_min: number("MinIdleReplicas", REPLICAS_MAX)
            .or(number("ReplicasMin", REPLICAS_MAX)),
        replicas_at_start: number("MinActiveReplicas", REPLICAS_MAX)
            .or(number("ReplicasAtStart", REPLICAS_MAX)),
    };
    is_valid.then_some(overrides)
}

const TIME_ALLOWED: &str =
    "allowed: a time of day such as \"7:00\" or \"21:30\"; the entry is skipped";

/// Parses `H:m`, with one or two digits each.
fn time_of_day(text: &str) -> Option<NaiveTime> {
    let (hour, minute) = text.trim().split_once(':')?;
    let number = |digits: &str| -> Option<u32> {
        let is_number = matches!(digits.len(), 1..=2) && digits.bytes().all(|b| b.is_ascii_digit());
        if is_number { digits.parse().ok() } else { None }
    };
    NaiveTime::from_hms_opt(number(hour)?, number(minute)?, 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::tests::{at, check};

    #[test]
    fn newer_names_of_minimums_take_precedence() {
        let both = [
            ("MinIdleReplicas", "1"),
            ("ReplicasMin", "5"),
            ("MinActiveReplicas", "2"),
            ("ReplicasAtStart", "6"),
        ];
        check(
            &both,
            |spec| (spec.replicas_min, spec.replicas_at_start) = (1, 2),
            &[],
        );

        let text = r#"{"Default":{"ScaleDownTimeout":[
            {"Time":"7:00","MinIdleReplicas":1,"ReplicasMin":5,"ReplicasAtStart":2}, {"Time":"21:00"}]}}"#;
        let overrides = ScheduleOverrides {
            idle_timeout: None,
            replicas_min: Some(1),
            replicas_at_start: Some(2),
        };
        let entries = vec![
            ScheduleEntry {
                from: at(7, 0),
                overrides,
            },
            ScheduleEntry {
                from: at(21, 0),
                overrides: ScheduleOverrides::default(),
            },
        ];
        let schedule = Schedule {
            zone: ZONE,
            wake_ups: vec![],
            entries,
        };
        check(
            &[("Schedule", text)],
            |spec| spec.schedule = Some(schedule),
            &[],
        );
    }

    #[test]
    fn times_and_zone() {
        let reference = r#"{ "TimeZoneID": "Europe/Paris", "Default": { "WakeUp": ["07:00"],
            "ScaleDownTimeout": [ {"Time":"07:00","Value":20}, {"Time":"21:00","Value":10} ] } }"#;
        let timeout = |from, value| {
            let idle_timeout = Some(Duration::from_secs(value));
            ScheduleEntry {
                from,
                overrides: ScheduleOverrides {
                    idle_timeout,
                    ..ScheduleOverrides::default()
                },
            }
        };
        let paris = Schedule {
            zone: Tz::Europe__Paris,
            wake_ups: vec![at(7, 0)],
            entries: vec![timeout(at(7, 0), 20), timeout(at(21, 0), 10)],
        };
        check(
            &[("Schedule", reference)],
            |spec| spec.schedule = Some(paris),
            &[],
        );

        let empty = Schedule {
            zone: Tz::GB,
            wake_ups: vec![],
            entries: vec![],
        };
        check(
            &[("Schedule", "{}")],
            |spec| spec.schedule = Some(empty.clone()),
            &[],
        );

        let sorted = Schedule {
            wake_ups: vec![at(6, 5), at(23, 59)],
            ..empty.clone()
        };
        check(
            &[(
                "Schedule",
                r#"{"Default":{"WakeUp":["23:59","6:5","06:05"]}}"#,
            )],
            |spec| spec.schedule = Some(sorted),
            &[],
        );

        let allowed = "allowed: a time of day such as \"7:00\" or \"21:30\"; the entry is skipped";
        check(
            &[(
                "Schedule",
                r#"{"TimeZoneID":"Europe/Pariss","Default":{"WakeUp":["24:00","7",7],"Wakeup":[]}}"#,
            )],
            |spec| spec.schedule = Some(empty.clone()),
            &[
                "SlimFaas/Schedule: TimeZoneID: found \"Europe/Pariss\"; \
                 allowed: an IANA time zone such as Europe/Paris; used instead: GB; did you mean Europe/Paris?",
                &format!("SlimFaas/Schedule: Default: WakeUp[0]: found \"24:00\"; {allowed}"),
                &format!("SlimFaas/Schedule: Default: WakeUp[1]: found \"7\"; {allowed}"),
                &format!("SlimFaas/Schedule: Default: WakeUp[2]: found 7; {allowed}"),
                "SlimFaas/Schedule: Default.Wakeup: unknown field, ignored; did you mean WakeUp?",
            ],
        );
        check(
            &[(
                "Schedule",
                r#"{"Default":{"ScaleDownTimeout":[{"Time":"7:00","MinIdleReplicas":-1},
                    {"Value":1},{"Time":"+7:0","Value":-1}]}}"#,
            )],
            |spec| spec.schedule = Some(empty),
            &[
                "SlimFaas/Schedule: Default.ScaleDownTimeout[0].MinIdleReplicas: found -1; \
                 allowed: a whole number from 0 to 10000; used instead: nothing, the entry is skipped",
                "SlimFaas/Schedule: Default.ScaleDownTimeout[1]: it has no Time; the entry is skipped",
                &format!(
                    "SlimFaas/Schedule: Default.ScaleDownTimeout[2]: Time: found \"+7:0\"; {allowed}"
                ),
                "SlimFaas/Schedule: Default.ScaleDownTimeout[2].Value: found -1; \
                 allowed: a whole number from 0 to 2147483647; used instead: nothing, the entry is skipped",
            ],
        );
        check(
            &[("Schedule", "[]")],
            |_| {},
            &[
                "SlimFaas/Schedule: found []; allowed: a JSON object; used instead: the last good schedule, else none",
            ],
        );
    }
}
