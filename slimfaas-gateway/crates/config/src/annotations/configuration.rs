//! `SlimFaas/Configuration`: timeouts and retries.

use std::time::Duration;

use slimfaas_model::spec::CallPolicy;

use super::draft::{AnnotationText, SpecDraft};
use super::json::{JsonField, JsonObject};

/// Maximum `HttpTimeout` in seconds: one day. The request holds a slot until its response starts.
const HTTP_TIMEOUT_SECS_MAX: u32 = 86_400;

const STATUSES: std::ops::RangeInclusive<u32> = 100..=599;

/// Maximum retries of one request. Each is a call to the function and an entry in the request's
/// history.
const RETRIES_MAX: usize = 100;

/// Maximum delay before a retry, in seconds: one week.
const RETRY_DELAY_SECS_MAX: u32 = 604_800;

/// Parses the call policies in `SlimFaas/Configuration`. An absent section keeps its defaults; an
/// invalid section or document is reported and keeps the last valid policies.
pub(super) fn read(draft: &mut SpecDraft<'_>, annotation: AnnotationText<'_>) {
    let SpecDraft {
        spec,
        last,
        problems,
    } = draft;
    let sections = [
        ("DefaultSync", &mut spec.sync_calls, &last.sync_calls),
        ("DefaultAsync", &mut spec.async_calls, &last.async_calls),
        (
            "DefaultPublish",
            &mut spec.publish_calls,
            &last.publish_calls,
        ),
    ];

    // These texts tell the user what replaces an invalid value.
    let document_fallback = "the last good document, else the defaults";
    let section_fallback = "the last good object, else the defaults";

    let Some(mut document) = JsonObject::document(problems, annotation, document_fallback) else {
        for (_, policy, last_policy) in sections {
            policy.clone_from(last_policy);
        }
        return;
    };

    for (name, policy, last_policy) in sections {
        match document.object(name, section_fallback) {
            JsonField::Absent => {}
            JsonField::Invalid => policy.clone_from(last_policy),
            JsonField::Given(section) => read_policy(section, policy, last_policy),
        }
    }
    document.finish();
}

/// Overwrites the defaults in `policy` with the fields of `section`.
fn read_policy(mut section: JsonObject<'_>, policy: &mut CallPolicy, last: &CallPolicy) {
    let last_timeout = last.http_timeout.as_secs().to_string();
    policy.http_timeout = section
        .integer("HttpTimeout", &(1..=HTTP_TIMEOUT_SECS_MAX), &last_timeout)
        .map(to_duration)
        .or_default_or_last(policy.http_timeout, last.http_timeout);

    let last_delays: Vec<u64> = last.retry_delays.iter().map(Duration::as_secs).collect();
    let delay_range = 0..=RETRY_DELAY_SECS_MAX;
    policy.retry_delays = section
        .numbers("TimeoutRetries", &delay_range, RETRIES_MAX, &last_delays)
        .map(|delays| delays.into_iter().map(to_duration).collect())
        .or_default_or_last(policy.retry_delays.clone(), last.retry_delays.clone());

    let last_statuses = &last.retry_statuses;
    let count_max = STATUSES.count();
    policy.retry_statuses = section
        .numbers("HttpStatusRetries", &STATUSES, count_max, last_statuses)
        .map(|statuses| statuses.into_iter().map(to_status).collect())
        .or_default_or_last(policy.retry_statuses.clone(), last_statuses.clone());

    section.finish();
}

fn to_duration(seconds: u32) -> Duration {
    Duration::from_secs(seconds.into())
}

fn to_status(number: u32) -> u16 {
    u16::try_from(number).expect("a status is at most 599")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::tests::{check, seconds};

    #[test]
    fn field_by_field() {
        check(
            &[(
                "Configuration",
                r#"{"DefaultSync":{"HttpTimeout":1,"TimeoutRetries":[0],
                    "HttpStatusRetries":[503]}}"#,
            )],
            |spec| {
                spec.sync_calls = CallPolicy {
                    http_timeout: Duration::from_secs(1),
                    retry_delays: seconds(&[0]),
                    retry_statuses: vec![503],
                };
            },
            &[],
        );

        check(
            &[(
                "Configuration",
                r#"{"DefaultAsync":{"HttpTimeout":0,"TimeoutRetries":[],
                    "httpStatusRetries":[500]}}"#,
            )],
            |spec| spec.async_calls.retry_delays = Vec::new(),
            &[
                "SlimFaas/Configuration: DefaultAsync.HttpTimeout: found 0; \
                 allowed: a whole number from 1 to 86400; used instead: 120",
                "SlimFaas/Configuration: DefaultAsync.httpStatusRetries: unknown field, ignored; \
                 did you mean HttpStatusRetries?",
            ],
        );

        check(
            &[(
                "Configuration",
                r#"{"DefaultPublish":{"HttpStatusRetries":[99],"HttpTimeout":null},
                    "DefaultSync":5}"#,
            )],
            |_| {},
            &[
                "SlimFaas/Configuration: DefaultSync: found 5; allowed: an object; \
                 used instead: the last good object, else the defaults",
                "SlimFaas/Configuration: DefaultPublish.HttpStatusRetries: found [99]; allowed: \
                 a list of at most 500 whole numbers from 100 to 599; used instead: [429, 500, \
                 502, 503, 504]",
            ],
        );

        check(
            &[("Configuration", "{")],
            |_| {},
            &[
                "SlimFaas/Configuration: found \"{\" (EOF while parsing an object at line 1 \
                 column 1); allowed: a JSON object; used instead: the last good document, else \
                 the defaults",
            ],
        );
    }
}
