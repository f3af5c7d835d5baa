//! Parses the annotations of durable calls: result retention, callback targets and cron schedules.

use std::time::Duration;

use http::HeaderValue;
use http::uri::PathAndQuery;
use serde_json::Value;
use slimfaas_model::callback::CallbackUrl;
use slimfaas_model::cron::Cron;
use slimfaas_model::path;
use slimfaas_model::spec::ScheduledCall;

use super::lists::short_list;
use super::{AnnotationText, SpecDraft, quoted};

/// Maximum retention of a result: 30 days.
const RESULT_TTL_SECS_MAX: u32 = 30 * 24 * 3600;

const SCHEDULES_MAX: usize = 16;

const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];

pub(super) fn result_ttl(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let last =
        u32::try_from(draft.last.durable.result_ttl.as_secs()).unwrap_or(RESULT_TTL_SECS_MAX);
    draft.spec.durable.result_ttl =
        Duration::from_secs(draft.integer(from, 0..=RESULT_TTL_SECS_MAX, last).into());
}

pub(super) fn callback_urls(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let allowed =
        "a prefix such as https://example.com/hooks or /function/notify, without user, query and *";
    draft.spec.durable.callback_urls = short_list(draft, from, allowed, |entry| {
        let names_function =
            entry.starts_with("/function/") || entry.starts_with("/async-function/");
        CallbackUrl::parse(entry)
            .filter(|url| !entry.contains(['?', '*']) && (url.origin.is_some() || names_function))
    });
}

pub(super) fn schedules(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let entries = serde_json::from_str::<Vec<Value>>(from.text)
        .ok()
        .filter(|entries| entries.len() <= SCHEDULES_MAX);
    let Some(entries) = entries else {
        let allowed = r#"a JSON array of up to 16 schedules, such as [{"Schedule":"0 4 * * *","Path":"/tick"}]"#;
        let last = &draft.last.durable.schedules;
        draft.problems.bad(
            from.key,
            &quoted(from.text),
            allowed,
            if last.is_empty() {
                "none"
            } else {
                "the former"
            },
        );
        return draft.spec.durable.schedules.clone_from(last);
    };
    for (entry, number) in entries.into_iter().zip(1..) {
        match scheduled_call(entry) {
            Ok(call) => draft.spec.durable.schedules.push(call),
            Err(error) => draft
                .problems
                .push(from.key, format!("entry {number} is skipped: {error:.300}")),
        }
    }
}

fn scheduled_call(entry: Value) -> Result<ScheduledCall, String> {
    let call: ScheduledCall =
        serde_json::from_value(entry).map_err(|error| error.to_string().replace('\n', " "))?;
    Cron::parse(&call.schedule, call.time_zone.as_deref()).map_err(|error| error.to_string())?;
    let check = |field: &str, value: &Option<String>, allowed: &str, is_valid: fn(&str) -> bool| {
        match value {
            Some(value) if !is_valid(value) => Err(format!(
                "{field}: found {}; allowed: {allowed}",
                quoted(value)
            )),
            _ => Ok(()),
        }
    };
    check("Method", &call.method, &METHODS.join(", "), |method| {
        METHODS.contains(&method)
    })?;
    check(
        "Path",
        &call.path,
        "a path that starts with a slash, percent-encoded",
        |target| {
            let parsed = target
                .parse::<PathAndQuery>()
                .ok()
                .filter(|parsed| *parsed == *target && target.is_ascii());
            target.starts_with('/')
                && parsed.is_some_and(|parsed| !path::climbs_above(0, parsed.path()))
        },
    )?;
    check("ContentType", &call.content_type, "a media type", |kind| {
        HeaderValue::from_str(kind).is_ok()
    })?;
    Ok(call)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::annotations::parse;

    #[test]
    fn invalid_schedules_are_named_and_the_others_kept() {
        for (entry, expected) in [
            (r#"{"Schedule":"61 * * * *"}"#, "minute"),
            (r#"{"Schedule":"* * * * *","TimeZone":"Mars"}"#, "time zone"),
            (
                r#"{"Schedule":"* * * * *","Pth":"/a"}"#,
                "unknown field `Pth`",
            ),
            (r#"{"Schedule":"* * * * *","Path":"tick"}"#, "Path"),
            (r#"{"Schedule":"* * * * *","Path":"/a b"}"#, "Path"),
            (r#"{"Schedule":"* * * * *","Path":"/../a"}"#, "Path"),
            (r#"{"Schedule":"* * * * *","Method":"CONNECT"}"#, "Method"),
            (
                r#"{"Schedule":"* * * * *","ContentType":"a\nb"}"#,
                "ContentType",
            ),
            (
                r#"{"Schedule":"* * * * *","ConcurrencyPolicy":"Replace"}"#,
                "`Allow` or `Forbid`",
            ),
        ] {
            let text = format!(r#"[{{"Schedule":"0 4 * * *","Path":"/tick?a=1"}},{entry}]"#);
            let (spec, problems) =
                parse(&BTreeMap::from([("SlimFaas/Schedules".to_owned(), text)]));
            assert_eq!(spec.durable.schedules.len(), 1, "{entry}");
            let message = &problems[0].message;
            assert!(
                message.starts_with("entry 2 is skipped") && message.contains(expected),
                "{message}"
            );
        }
    }
}
