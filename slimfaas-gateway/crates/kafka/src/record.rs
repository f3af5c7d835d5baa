//! Maps a record to HTTP headers: a CloudEvent in binary mode, or unchanged if it is a CloudEvent
//! already. Pure.

use chrono::{DateTime, SecondsFormat};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use ring::digest::{Context, SHA256};
use slimfaas_model::percent;

const CLOUD_EVENTS_VERSION: &str = "1.0";

/// A Kafka record without its value, which becomes the request body.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordHead<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) timestamp_ms: Option<i64>,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) headers: Vec<(&'a str, &'a [u8])>,
}

/// Builds the request headers. `event_type` applies to records that are not CloudEvents.
///
/// Attribute names follow the CloudEvents protocol bindings: Kafka prefixes them with `ce_`; HTTP
/// prefixes them with `ce-` and percent-encodes the values.
pub(crate) fn headers(record: &RecordHead<'_>, event_type: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in &record.headers {
        copy_header(&mut headers, &name.to_ascii_lowercase(), value);
    }

    insert_encoded(&mut headers, "kafka-topic", record.topic.as_bytes());
    headers.insert("kafka-partition", HeaderValue::from(record.partition));
    headers.insert("kafka-offset", HeaderValue::from(record.offset));
    if let Some(key) = record.key {
        insert_encoded(&mut headers, "kafka-key", key);
    }

    let is_event = record
        .headers
        .iter()
        .any(|(name, value)| marks_cloud_event(name, value));
    if !is_event {
        add_cloud_event_headers(&mut headers, record, event_type);
    }
    headers
}

/// Adds a header of a record under its HTTP name. `name` is in lower case.
fn copy_header(headers: &mut HeaderMap, name: &str, value: &[u8]) {
    if let Some(attribute) = name.strip_prefix("ce_") {
        insert_encoded(headers, &format!("ce-{attribute}"), value);
    } else if name == "content-type" {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            headers.append(header::CONTENT_TYPE, value);
        }
    } else if name == "traceparent" || name == "tracestate" {
        insert_encoded(headers, name, value);
    } else {
        insert_encoded(headers, &format!("kafka-header-{name}"), value);
    }
}

/// Returns whether a header shows that its record is a CloudEvent, in structured or binary mode.
fn marks_cloud_event(name: &str, value: &[u8]) -> bool {
    if name.eq_ignore_ascii_case("content-type") {
        return value.starts_with(b"application/cloudevents")
            && HeaderValue::from_bytes(value).is_ok();
    }
    name.split_once('_')
        .is_some_and(|(prefix, _)| prefix.eq_ignore_ascii_case("ce"))
}

/// Returns the idempotency key of a record for a consumer group. It covers the content, so that no
/// caller without the record can claim it, and a topic that was created again gets new keys.
pub(crate) fn idempotency_key(record: &RecordHead<'_>, value: &[u8], group: &str) -> HeaderValue {
    let RecordHead {
        topic,
        partition,
        offset,
        timestamp_ms,
        key,
        ..
    } = record;
    let head = format!("{group:?} {topic:?} {partition} {offset} {timestamp_ms:?} {key:?}\n");

    let mut context = Context::new(&SHA256);
    context.update(head.as_bytes());
    context.update(value);
    let digest = context.finish();

    let prefix = digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    let text = format!("kafka-{:032x}", u128::from_be_bytes(*prefix));
    HeaderValue::try_from(text).expect("hexadecimal digits are printable")
}

/// Adds the `ce-` headers that make a plain record a CloudEvent in binary mode.
fn add_cloud_event_headers(headers: &mut HeaderMap, record: &RecordHead<'_>, event_type: &str) {
    let RecordHead {
        topic,
        partition,
        offset,
        ..
    } = record;
    // The same on each delivery, so that functions can recognize a record that they have seen.
    let id = format!("{topic}/{partition}/{offset}");
    let subject = format!("partition:{partition}#{offset}");

    headers.insert(
        "ce-specversion",
        HeaderValue::from_static(CLOUD_EVENTS_VERSION),
    );
    insert_encoded(headers, "ce-type", event_type.as_bytes());
    insert_encoded(headers, "ce-source", format!("/kafka/{topic}").as_bytes());
    insert_encoded(headers, "ce-id", id.as_bytes());
    insert_encoded(headers, "ce-subject", subject.as_bytes());

    if let Some(time) = record
        .timestamp_ms
        .and_then(DateTime::from_timestamp_millis)
    {
        let use_z_suffix = true;
        let rfc3339 = time.to_rfc3339_opts(SecondsFormat::Millis, use_z_suffix);
        insert_encoded(headers, "ce-time", rfc3339.as_bytes());
    }

    // Attributes must be text, so binary keys appear only in `Kafka-Key`.
    if let Some(key) = record.key
        && !key.is_empty()
        && std::str::from_utf8(key).is_ok()
    {
        insert_encoded(headers, "ce-partitionkey", key);
    }
}

/// Inserts a percent-encoded header; ignores names that HTTP does not allow.
fn insert_encoded(headers: &mut HeaderMap, name: &str, value: &[u8]) {
    if let Ok(name) = HeaderName::try_from(name) {
        let value =
            HeaderValue::try_from(percent::encode(value)).expect("encoded text is printable");
        headers.insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(record: &RecordHead<'_>, expected: &[(&str, &str)]) {
        let headers = headers(record, "com.example.order");
        let mut found: Vec<(&str, &str)> = headers
            .iter()
            .map(|(name, value)| (name.as_str(), value.to_str().expect("printable")))
            .collect();
        found.sort_unstable();
        assert_eq!(found, expected);
    }

    #[test]
    fn a_plain_record_becomes_an_event() {
        let headers = vec![
            ("Content-Type", &b"text/plain"[..]),
            ("shop id", b"1"),
            ("Shop", "é".as_bytes()),
        ];
        let record = RecordHead {
            topic: "orders",
            partition: 2,
            offset: 5,
            timestamp_ms: Some(1_700_000_000_123),
            key: Some(b"a b"),
            headers,
        };

        check(
            &record,
            &[
                ("ce-id", "orders/2/5"),
                ("ce-partitionkey", "a%20b"),
                ("ce-source", "/kafka/orders"),
                ("ce-specversion", "1.0"),
                ("ce-subject", "partition:2#5"),
                ("ce-time", "2023-11-14T22:13:20.123Z"),
                ("ce-type", "com.example.order"),
                ("content-type", "text/plain"),
                ("kafka-header-shop", "%C3%A9"),
                ("kafka-key", "a%20b"),
                ("kafka-offset", "5"),
                ("kafka-partition", "2"),
                ("kafka-topic", "orders"),
            ],
        );
    }

    #[test]
    fn a_cloud_event_stays_as_it_is() {
        let position = [
            ("kafka-offset", "5"),
            ("kafka-partition", "0"),
            ("kafka-topic", "t"),
        ];

        let binary: Vec<(&str, &[u8])> = vec![
            ("ce_id", b"7"),
            ("ce_source", b"/s"),
            ("ce_type", b"paid"),
            ("ce_specversion", b"1.0"),
        ];
        let record = RecordHead {
            topic: "t",
            offset: 5,
            headers: binary,
            ..RecordHead::default()
        };
        let attributes = [
            ("ce-id", "7"),
            ("ce-source", "/s"),
            ("ce-specversion", "1.0"),
            ("ce-type", "paid"),
        ];
        check(&record, &[&attributes[..], &position].concat());

        let structured: Vec<(&str, &[u8])> = vec![(
            "content-type",
            b"application/cloudevents+json; charset=utf-8",
        )];
        let record = RecordHead {
            headers: structured,
            ..record
        };
        let content_type = (
            "content-type",
            "application/cloudevents+json; charset=utf-8",
        );
        check(&record, &[&[content_type][..], &position].concat());
    }

    #[test]
    fn a_binary_key_is_no_attribute() {
        let record = RecordHead {
            topic: "t",
            key: Some(&[0xff, 0]),
            ..RecordHead::default()
        };

        let headers = headers(&record, "x");
        assert_eq!(headers["kafka-key"], "%FF%00");
        assert!(!headers.contains_key("ce-partitionkey"));
    }
}
