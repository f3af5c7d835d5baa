//! `SlimFaas/Configuration`: timeouts and retries.

use std::time::Duration;

use slimfaas_model::spec::CallPolicy;

use super::json::{JsonField, JsonObject};
use super::{AnnotationText, HTTP_TIMEOUT_SECS_MAX, SpecDraft};

/// Maximum retries of one request. Each is a call to the function and an entry in the request's
/// history.
const RETRIES_MAX: usize = 100;

/// Maximum delay before a retry, in seconds: one week.
const RETRY_DELAY_SECS_MAX: u32 = 604_800;

pub(super) fn read(draft: &mut SpecDraft<'_>, from: AnnotationText<'_>) {
    let (spec, last) = (&mut draft.spec, draft.last);
    let sections = [
        ("DefaultSync", &mut spec.sync_calls, &last.sync_calls),
        ("DefaultAsync", &mut spec.async_calls, &last.async_calls),
        (
            "DefaultPublish",
            &mut spec.publish_calls,
            &last.publish_calls,
        ),
    ];
    let Some(mut document) = JsonObject::document(
        &mut draft.problems,
        from,
        "the last good document, else the defaults",
    ) else {
        for (_, policy, last) in sections {
            policy.clone_from(last);
        }
        return;
    };
    for (name, policy, last) in sections {
        match document.object(name, "the last good object, else the defaults") {
            JsonField::Absent => {}
            JsonField::Bad => policy.clone_from(last),
            JsonField::Given(section) => read_policy(section, policy, last),
        }
    }
    document.finish();
}

fn read_policy(mut section: JsonObject<'_>, policy: &mut CallPolicy, last: &CallPolicy) {
    let duration = |seconds: u32| Duration::from_secs(seconds.into());
    let timeout = section.integer(
        "HttpTimeout",
        &(1..=HTTP_TIMEOUT_SECS_MAX),
        &last.http_timeout.as_secs().to_string(),
    );
    policy.http_timeout = timeout
        .map(duration)
        .or(policy.http_timeout, last.http_timeout);
    let used: Vec<u64> = last.retry_delays.iter().map(Duration::as_secs).collect();
    let delays = section.numbers(
        "TimeoutRetries",
        &(0..=RETRY_DELAY_SECS_MAX),
        RETRIES_MAX,
        &used,
    );
    let delays = delays.map(|delays| delays.into_iter().map(duration).collect());
    policy.retry_delays = delays.or(
        std::mem::take(&mut policy.retry_delays),
        last.retry_delays.clone(),
    );
    let status = |status| u16::try_from(status).expect("at most 599");
    let statuses = section.numbers("HttpStatusRetries", &(100..=599), 500, &last.retry_statuses);
    let statuses = statuses.map(|statuses| statuses.into_iter().map(status).collect());
    policy.retry_statuses = statuses.or(
        std::mem::take(&mut policy.retry_statuses),
        last.retry_statuses.clone(),
    );
    section.finish();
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
                r#"{"DefaultSync":{"HttpTimeout":1,"TimeoutRetries":[0],"HttpStatusRetries":[503]}}"#,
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
                r#"{"DefaultAsync":{"HttpTimeout":0,"TimeoutRetries":[],"httpStatusRetries":[500]}}"#,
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
                r#"{"DefaultPublish":{"HttpStatusRetries":[99],"HttpTimeout":null},"DefaultSync":5}"#,
            )],
            |_| {},
            &[
                "SlimFaas/Configuration: DefaultSync: found 5; allowed: an object; \
                 used instead: the last good object, else the defaults",
                "SlimFaas/Configuration: DefaultPublish.HttpStatusRetries: found [99]; \
                 allowed: a list of at most 500 whole numbers from 100 to 599; used instead: [429, 500, 502, 503, 504]",
            ],
        );
        check(
            &[("Configuration", "{")],
            |_| {},
            &[
                "SlimFaas/Configuration: found \"{\" (EOF while parsing an object at line 1 column 1); \
               allowed: a JSON object; used instead: the last good document, else the defaults",
            ],
        );
    }
}
