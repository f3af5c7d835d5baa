//! Parses the body of a request about jobs and finds its unknown fields. Pure.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use slimfaas_model::json::without_byte_order_mark;

pub(super) struct JobRequest<T> {
    pub(super) request: T,
    /// Paths of unknown fields (`Environments.0.Valeu`).
    pub(super) ignored: Vec<String>,
}

/// Maximum number of unknown fields that are reported.
const IGNORED_MAX: usize = 20;

const EXPECTATION: &str = r#"the body must be a JSON object such as {"Args": ["42"]}"#;

#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidJobRequest {
    #[error("{EXPECTATION}: it is empty; {{}} is enough")]
    Empty,
    #[error("{EXPECTATION}: it is not an object")]
    NotAnObject,
    #[error("{EXPECTATION}: {0}")]
    Malformed(#[from] serde_json::Error),
}

pub(super) fn parse<T: DeserializeOwned + Serialize>(
    body: &[u8],
) -> Result<JobRequest<T>, InvalidJobRequest> {
    let body = without_byte_order_mark(body);
    if body.trim_ascii().is_empty() {
        return Err(InvalidJobRequest::Empty);
    }
    let sent: Value = serde_json::from_slice(body)?;
    if !sent.is_object() {
        return Err(InvalidJobRequest::NotAnObject);
    }

    // Parsed from the text again, so that an error has its line and column.
    let request: T = serde_json::from_slice(body)?;

    let parsed = serde_json::to_value(&request).expect("the models have string keys");
    let mut ignored = Vec::new();
    find_ignored("", &sent, &parsed, &mut ignored);
    Ok(JobRequest { request, ignored })
}

/// Finds the fields of `sent` that are lost when the parsed request is serialized again. `prefix`
/// is the path of both values, with a final dot.
fn find_ignored(prefix: &str, sent: &Value, parsed: &Value, ignored: &mut Vec<String>) {
    match (sent, parsed) {
        (Value::Object(sent_fields), Value::Object(parsed_fields)) => {
            for (key, value) in sent_fields {
                if let Some(parsed_value) = parsed_fields.get(key) {
                    find_ignored(&format!("{prefix}{key}."), value, parsed_value, ignored);
                } else if !is_empty(value) && ignored.len() < IGNORED_MAX {
                    ignored.push(format!("{prefix}{key}"));
                }
            }
        }
        (Value::Array(sent_items), Value::Array(parsed_items)) => {
            for (index, (item, parsed_item)) in sent_items.iter().zip(parsed_items).enumerate() {
                find_ignored(&format!("{prefix}{index}."), item, parsed_item, ignored);
            }
        }
        _ => {}
    }
}

/// Returns whether serialization would omit the value even if its field is valid.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_model::job::{RunRequest, ScheduleRequest};

    use super::*;

    #[test]
    fn reports_unknown_fields() {
        let body = br#"{"Args": ["1"], "args": [], "Image": null, "BackoffLimit": 3,
            "Environments": [
                {"Name": "A", "Value": "", "SecretRef": null}, {"Name": "B", "Valeu": "x"}
            ],
            "Resources": {"Requests": {"cpu": "1"}, "Limits": {}, "Extra": 1}}"#;
        let run = parse::<RunRequest>(body).unwrap();
        assert_eq!(
            run.ignored,
            ["Environments.1.Valeu", "Resources.Extra", "args"]
        );
        assert_eq!(run.request.args.unwrap(), ["1"]);

        let body = br#"{"Schedule": "* * * * *", "Args": ["x"], "Cron": 1}"#;
        let schedule = parse::<ScheduleRequest>(body).unwrap();
        assert_eq!(schedule.ignored, ["Cron"]);
        assert_eq!(schedule.request.run.args.unwrap(), ["x"]);
    }

    #[test]
    fn ignores_a_byte_order_mark() {
        let run = parse::<RunRequest>("\u{feff}{\"Args\": [\"1\"]}".as_bytes()).unwrap();
        assert_eq!(run.request.args.unwrap(), ["1"]);
    }

    fn check(body: &str, expected: &str) {
        let Err(error) = parse::<RunRequest>(body.as_bytes()) else {
            panic!("{body} was accepted");
        };
        assert!(error.to_string().contains(expected), "{body}: {error}");
    }

    #[test]
    fn rejects_invalid_requests() {
        check("", "it is empty");
        check("{", "EOF");
        check("null", "it is not an object");
        check("[]", "it is not an object");
        check(r#"{"Args": "x"}"#, "expected a sequence");
        check(r#"{"BackoffLimit": -1}"#, "invalid value");
        check(r#"{"RestartPolicy": "Always"}"#, "unknown variant `Always`");
        check(
            r#"{"Environments": [{"Value": "x"}]}"#,
            "missing field `Name`",
        );
    }
}
