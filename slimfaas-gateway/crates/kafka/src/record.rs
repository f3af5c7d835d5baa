//! Maps a record to HTTP headers: a CloudEvent in binary mode, or unchanged if it is a CloudEvent
//! already. Pure.

use chrono::{DateTime, SecondsFormat};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use ring::digest::{Context, SHA256};
use slimfaas_model::percent;

/// A Kafka record without its value, which becomes the request body.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordHead<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) millis: Option<i64>,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) headers: Vec<(&'a str, &'a [u8])>,
}

/// Builds the request headers. `event_type` applies to records that are not CloudEvents.
///
/// Attribute names follow the CloudEvents protocol bindings: Kafka prefixes them with `ce_`; HTTP
/// prefixes them with `ce-` and percent-encodes the values.
pub(crate) fn headers(record: &RecordHead<'_>, event_type: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut is_event = false;
    for (name, value) in &record.headers {
        let name = name.to_ascii_lowercase();
        if let Some(attribute) = name.strip_prefix("ce_") {
            is_event = true;
            insert(&mut headers, &format!("ce-{attribute}"), value);
        } else if name == "content-type" {
            let value = HeaderValue::from_bytes(value).ok();
            is_event |= value
                .as_ref()
                .is_some_and(|value| value.as_bytes().starts_with(b"application/cloudevents"));
            headers.extend(value.map(|value| (header::CONTENT_TYPE, value)));
        } else if ["traceparent", "tracestate"].contains(&&*name) {
            insert(&mut headers, &name, value);
        } else {
            insert(&mut headers, &format!("kafka-header-{name}"), value);
        }
    }
    insert(&mut headers, "kafka-topic", record.topic.as_bytes());
    headers.insert("kafka-partition", HeaderValue::from(record.partition));
    headers.insert("kafka-offset", HeaderValue::from(record.offset));
    if let Some(key) = record.key {
        insert(&mut headers, "kafka-key", key);
    }
    if !is_event {
        add_event(&mut headers, record, event_type);
    }
    headers
}

/// Returns the idempotency key of a record for a consumer group. It covers the content, so that no
/// caller without the record can claim it, and a topic that was created again gets new keys.
pub(crate) fn idempotency_key(record: &RecordHead<'_>, value: &[u8], group: &str) -> HeaderValue {
    let RecordHead {
        topic,
        partition,
        offset,
        millis,
        key,
        ..
    } = record;
    let mut digest = Context::new(&SHA256);
    digest.update(
        format!("{group:?} {topic:?} {partition} {offset} {millis:?} {key:?}\n").as_bytes(),
    );
    digest.update(value);
    let start = u128::from_be_bytes(
        *digest
            .finish()
            .as_ref()
            .first_chunk()
            .expect("SHA-256 has 32 bytes"),
    );
    HeaderValue::try_from(format!("kafka-{start:032x}")).expect("hexadecimal digits are printable")
}

fn add_event(headers: &mut HeaderMap, record: &RecordHead<'_>, event_type: &str) {
    let RecordHead {
        topic,
        partition,
        offset,
        ..
    } = record;
    headers.insert("ce-specversion", HeaderValue::from_static("1.0"));
    insert(headers, "ce-type", event_type.as_bytes());
    insert(headers, "ce-source", format!("/kafka/{topic}").as_bytes());
    // The same on each delivery, so that functions can recognize a record that they have seen.
    insert(
        headers,
        "ce-id",
        format!("{topic}/{partition}/{offset}").as_bytes(),
    );
    insert(
        headers,
        "ce-subject",
        format!("partition:{partition}#{offset}").as_bytes(),
    );
    if let Some(time) = record.millis.and_then(DateTime::from_timestamp_millis) {
        insert(
            headers,
            "ce-time",
            time.to_rfc3339_opts(SecondsFormat::Millis, true).as_bytes(),
        );
    }
    // An attribute is text; other keys are only in `Kafka-Key`.
    if let Some(key) = record
        .key
        .filter(|key| !key.is_empty() && std::str::from_utf8(key).is_ok())
    {
        insert(headers, "ce-partitionkey", key);
    }
}

/// Inserts a percent-encoded header; ignores names that HTTP does not allow.
fn insert(headers: &mut HeaderMap, name: &str, value: &[u8]) {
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
        let (key, millis) = (Some(&b"a b"[..]), Some(1_700_000_000_123));
        check(
            &RecordHead {
                topic: "orders",
                partition: 2,
                offset: 5,
                millis,
                key,
                headers,
            },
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
