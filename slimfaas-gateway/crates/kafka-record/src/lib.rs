//! Maps a Kafka record to HTTP headers: a CloudEvent in binary mode, or unchanged if it is a
//! CloudEvent already. Pure.
//!
//! A producer chooses every byte of a record, so [`map`] accepts any record, and its result always
//! fits into a request. The crate is separate from the connector so that the fuzz targets build
//! without librdkafka.
#![deny(missing_docs, clippy::missing_errors_doc)]

use std::collections::BTreeSet;

use bytes::Bytes;
use chrono::{DateTime, Datelike as _, SecondsFormat};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use serde::de::IgnoredAny;
use slimfaas_model::net::percent;

const CLOUD_EVENTS_VERSION: &str = "1.0";
const STRUCTURED_TYPE_PREFIX: &[u8] = b"application/cloudevents";

/// Maximum number of a record's headers that get an HTTP header each. The gateway and many servers
/// accept 100 headers, and the connector and the gateway add their own.
const LINES_MAX: usize = 56;
/// Upper bound of the bytes that a record's header needs besides its name and value.
const LINE_OVERHEAD_BYTES: usize = "kafka-header-: \r\n".len();
/// Maximum size of a key that is repeated in `ce-partitionkey`.
const PARTITION_KEY_BYTES_MAX: usize = 256;

/// Headers of the propagators that `OTEL_PROPAGATORS` can name.
const CONTEXT_NAMES: &[&str] = &[
    "traceparent",
    "tracestate",
    "baggage",
    "b3",
    "uber-trace-id",
    "x-amzn-trace-id",
];
const CONTEXT_PREFIXES: &[&str] = &["x-b3-", "uberctx-", "ot-tracer-", "ot-baggage-"];

/// A record of a Kafka topic.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Name of the topic.
    pub topic: String,
    /// Number of the partition.
    pub partition: i32,
    /// Position in the partition.
    pub offset: i64,
    /// Milliseconds since the Unix epoch. A producer may set any value.
    pub timestamp_ms: Option<i64>,
    /// The key, which may be null.
    pub key: Option<Bytes>,
    /// The value; null makes the record a tombstone.
    pub value: Option<Bytes>,
    /// The headers in the producer's order. Names may repeat.
    pub headers: Vec<RecordHeader>,
    /// A digest of the position, the timestamp, the key and the value.
    pub digest: [u8; 32],
}

impl Record {
    /// Returns an id that is the same on each delivery, so that functions can recognize a record
    /// that they have seen. The position alone is not unique: a topic that is created again or
    /// truncated reuses its offsets.
    pub fn id(&self) -> String {
        let prefix = self.digest.first_chunk().copied().unwrap_or_default();
        let digest = u64::from_be_bytes(prefix);
        let Self {
            topic,
            partition,
            offset,
            ..
        } = self;
        format!("{topic}/{partition}/{offset}/{digest:016x}")
    }
}

/// A header of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordHeader {
    /// The name. Brokers do not check that it is UTF-8.
    pub name: Vec<u8>,
    /// The value, which may be null.
    pub value: Option<Vec<u8>>,
}

/// A binding's values for what a record does not say about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordDefaults {
    /// The CloudEvents `type` of records that are not CloudEvents.
    pub event_type: String,
    /// The type of records without a `content-type` header; `None` derives it from the value.
    pub content_type: Option<HeaderValue>,
}

/// The form of a record's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mapping {
    /// As much as a gateway accepts by default.
    Full,
    /// A form that every gateway accepts: the head is small, and the record's own marking as a
    /// CloudEvent, which may be invalid, is passed on in ordinary headers.
    Minimal,
}

impl Mapping {
    /// Returns the bytes that a record's key and headers may take in the request's head.
    pub fn bytes_max(self) -> usize {
        match self {
            Self::Full => 60 << 10,
            Self::Minimal => 4 << 10,
        }
    }
}

/// The headers of a record's request.
#[derive(Debug)]
pub struct MappedRecord {
    /// The HTTP headers.
    pub headers: HeaderMap,
    /// Whether the key or a header of the record did not fit.
    pub is_truncated: bool,
}

/// Builds the request headers of a record.
///
/// Attribute names follow the CloudEvents protocol bindings: Kafka prefixes them with `ce_`; HTTP
/// prefixes them with `ce-` and percent-encodes the values.
pub fn map(record: &Record, defaults: &RecordDefaults, mapping: Mapping) -> MappedRecord {
    let mut headers = position_headers(record);
    let mut bytes_left = mapping.bytes_max();
    let mut is_truncated = false;

    if let Some(key) = &record.key {
        let key = percent::encode(key);
        if key.len() <= bytes_left / 2 {
            bytes_left -= key.len();
            headers.insert("kafka-key", printable(key));
        } else {
            headers.insert("kafka-omitted-key", HeaderValue::from_static("true"));
            is_truncated = true;
        }
    }

    let fitting = fitting_headers(&record.headers, bytes_left);
    let omitted = record.headers.len() - fitting.len();
    if omitted > 0 {
        headers.insert("kafka-omitted-headers", omitted.into());
        is_truncated = true;
    }
    add_record_headers(&mut headers, &fitting, mapping);

    if let Some(value) = &record.value
        && !headers.contains_key(header::CONTENT_TYPE)
    {
        let content_type = default_content_type(value, defaults, mapping);
        headers.insert(header::CONTENT_TYPE, content_type);
    }

    let is_structured = headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|content_type| is_structured_type(content_type.as_bytes()));
    if !is_structured && !headers.contains_key("ce-specversion") {
        add_cloud_event_headers(&mut headers, record, &defaults.event_type);
    }

    MappedRecord {
        headers,
        is_truncated,
    }
}

fn position_headers(record: &Record) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("kafka-topic", encoded(record.topic.as_bytes()));
    headers.insert("kafka-partition", record.partition.into());
    headers.insert("kafka-offset", record.offset.into());

    if let Some(timestamp_ms) = record.timestamp_ms {
        headers.insert("kafka-timestamp", timestamp_ms.into());
    }
    if record.value.is_none() {
        headers.insert("kafka-tombstone", HeaderValue::from_static("true"));
    }
    headers
}

/// Returns the headers that fit into `bytes_max`, in their order. The largest are left out.
fn fitting_headers(headers: &[RecordHeader], bytes_max: usize) -> Vec<&RecordHeader> {
    let mut by_size: Vec<(usize, usize)> = headers.iter().map(encoded_size).zip(0..).collect();
    by_size.sort_unstable();

    let mut total = 0;
    let mut fitting = BTreeSet::new();
    for (size, index) in by_size {
        total += size;
        if total > bytes_max {
            break;
        }
        fitting.insert(index);
    }
    fitting.into_iter().map(|index| &headers[index]).collect()
}

fn encoded_size(header: &RecordHeader) -> usize {
    list_entry(header).len() + LINE_OVERHEAD_BYTES
}

/// Adds each header under a standard name, as `Kafka-Header-…`, or as an entry of `Kafka-Headers`.
fn add_record_headers(headers: &mut HeaderMap, fitting: &[&RecordHeader], mapping: Mapping) {
    let has_version = fitting.iter().any(|header| {
        header.name.eq_ignore_ascii_case(b"ce_specversion") && header.value.is_some()
    });
    let is_binary_event = mapping == Mapping::Full && has_version;
    let mut lines = 0;

    // Of repeated headers the last one gets the standard name, as with Kafka's `lastHeader`.
    // The version always gets its line, or generated attributes would replace the record's own.
    let mut ordinary = Vec::new();
    for header in fitting.iter().rev() {
        if let Some((name, value)) = standard_line(header, mapping)
            && (is_binary_event || !name.as_str().starts_with("ce-"))
            && !headers.contains_key(&name)
            && (lines < LINES_MAX || name == "ce-specversion")
        {
            headers.insert(name, value);
            lines += 1;
        } else {
            ordinary.push(header);
        }
    }

    let mut listed = Vec::new();
    for header in ordinary.into_iter().rev() {
        if let Some(value) = &header.value
            && let Some(name) = prefixed_name("kafka-header-", &header.name)
            && lines < LINES_MAX
        {
            headers.append(name, printable(encode_item(value)));
            lines += 1;
        } else {
            listed.push(list_entry(header));
        }
    }

    if !listed.is_empty() {
        headers.insert("kafka-headers", printable(listed.join(",")));
    }
}

/// Returns the HTTP header for a record's content type, trace context or CloudEvents attribute.
fn standard_line(header: &RecordHeader, mapping: Mapping) -> Option<(HeaderName, HeaderValue)> {
    let value = header.value.as_deref()?;
    let name = HeaderName::from_bytes(&header.name).ok()?;

    if let Some(attribute) = name.as_str().strip_prefix("ce_") {
        return Some((prefixed_name("ce-", attribute.as_bytes())?, encoded(value)));
    }

    let is_standard = if name == header::CONTENT_TYPE {
        allows_content_type(mapping, value)
    } else {
        is_context_header(&name)
    };
    if !is_standard {
        return None;
    }
    Some((name, verbatim(value)?))
}

/// Returns whether a header carries trace context or baggage.
pub fn is_context_header(name: &HeaderName) -> bool {
    let name = name.as_str();
    CONTEXT_NAMES.contains(&name)
        || CONTEXT_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

fn allows_content_type(mapping: Mapping, content_type: &[u8]) -> bool {
    mapping == Mapping::Full || !is_structured_type(content_type)
}

fn is_structured_type(content_type: &[u8]) -> bool {
    content_type
        .get(..STRUCTURED_TYPE_PREFIX.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(STRUCTURED_TYPE_PREFIX))
}

fn default_content_type(value: &[u8], defaults: &RecordDefaults, mapping: Mapping) -> HeaderValue {
    if let Some(content_type) = &defaults.content_type
        && allows_content_type(mapping, content_type.as_bytes())
    {
        return content_type.clone();
    }

    HeaderValue::from_static(match std::str::from_utf8(value) {
        Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => "application/json",
        // Avro and Protobuf are often valid UTF-8, but begin with a control character.
        Ok(text) if !text.contains(is_binary_character) => "text/plain; charset=utf-8",
        _ => "application/octet-stream",
    })
}

fn is_binary_character(character: char) -> bool {
    character.is_control() && !character.is_ascii_whitespace()
}

/// Adds the `ce-` headers that make a plain record a CloudEvent in binary mode.
fn add_cloud_event_headers(headers: &mut HeaderMap, record: &Record, event_type: &str) {
    let Record {
        topic,
        partition,
        offset,
        ..
    } = record;
    let subject = format!("partition:{partition}#{offset}");

    for (name, value) in [
        ("ce-specversion", CLOUD_EVENTS_VERSION),
        ("ce-type", event_type),
        ("ce-source", &format!("/kafka/{topic}")),
        ("ce-id", &record.id()),
        ("ce-subject", &subject),
    ] {
        headers.insert(name, encoded(value.as_bytes()));
    }

    // RFC 3339 has years of four digits.
    if let Some(timestamp_ms) = record.timestamp_ms
        && let Some(time) = DateTime::from_timestamp_millis(timestamp_ms)
        && (1..=9999).contains(&time.year())
    {
        let use_z_suffix = true;
        let rfc3339 = time.to_rfc3339_opts(SecondsFormat::Millis, use_z_suffix);
        headers.insert("ce-time", printable(rfc3339));
    }

    // Attributes must be text, so binary keys appear only in `Kafka-Key`.
    if let Some(key) = &record.key
        && (1..=PARTITION_KEY_BYTES_MAX).contains(&key.len())
        && std::str::from_utf8(key).is_ok_and(|key| !key.contains(char::is_control))
    {
        headers.insert("ce-partitionkey", encoded(key));
    }
}

/// Returns `None` if `name` is empty, or has characters that HTTP does not allow.
fn prefixed_name(prefix: &str, name: &[u8]) -> Option<HeaderName> {
    if name.is_empty() {
        return None;
    }
    HeaderName::from_bytes(&[prefix.as_bytes(), name].concat()).ok()
}

/// Formats a header as `name=value`, or as `name` if its value is null.
fn list_entry(header: &RecordHeader) -> String {
    let name = encode_item(&header.name).replace('=', "%3D");
    match &header.value {
        Some(value) => format!("{name}={}", encode_item(value)),
        None => name,
    }
}

/// Percent-encodes commas too, since servers join repeated headers with them.
fn encode_item(bytes: &[u8]) -> String {
    percent::encode(bytes).replace(',', "%2C")
}

/// Returns `None` if HTTP would not carry `value` unchanged.
fn verbatim(value: &[u8]) -> Option<HeaderValue> {
    let is_printable = value.iter().all(|byte| (b' '..=b'~').contains(byte));
    if value.is_empty() || !is_printable || value.trim_ascii() != value {
        return None;
    }
    HeaderValue::from_bytes(value).ok()
}

fn encoded(value: &[u8]) -> HeaderValue {
    printable(percent::encode(value))
}

fn printable(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("encoded text is printable")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> RecordDefaults {
        RecordDefaults {
            event_type: "com.example.order".to_owned(),
            content_type: None,
        }
    }

    fn record(headers: &[(&[u8], &[u8])]) -> Record {
        let headers = headers.iter().map(|(name, value)| RecordHeader {
            name: name.to_vec(),
            value: Some(value.to_vec()),
        });

        Record {
            topic: "orders".to_owned(),
            partition: 2,
            offset: 5,
            value: Some(Bytes::from_static(b"{}")),
            headers: headers.collect(),
            digest: [0xab; 32],
            ..Record::default()
        }
    }

    /// Returns the sorted lines of the request's head; repeated headers keep their order.
    fn lines(record: &Record, mapping: Mapping) -> Vec<String> {
        let headers = map(record, &defaults(), mapping).headers;
        let mut pairs: Vec<_> = headers.iter().collect();
        pairs.sort_by_key(|(name, _)| name.as_str());
        pairs
            .into_iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().expect("printable")))
            .collect()
    }

    /// Asserts the lines that begin with `prefix`.
    #[track_caller]
    fn check(record: &Record, prefix: &str, expected: &[&str]) {
        let mut found = lines(record, Mapping::Full);
        found.retain(|line| line.starts_with(prefix));
        assert_eq!(found, expected);
    }

    #[test]
    fn a_plain_record_becomes_an_event() {
        let record = Record {
            timestamp_ms: Some(1_700_000_000_123),
            key: Some(Bytes::from_static(b"a b")),
            ..record(&[(b"Content-Type", b"text/plain"), (b"Shop", "é".as_bytes())])
        };

        let expected = [
            "ce-id: orders/2/5/abababababababab",
            "ce-partitionkey: a%20b",
            "ce-source: /kafka/orders",
            "ce-specversion: 1.0",
            "ce-subject: partition:2#5",
            "ce-time: 2023-11-14T22:13:20.123Z",
            "ce-type: com.example.order",
            "content-type: text/plain",
            "kafka-header-shop: %C3%A9",
            "kafka-key: a%20b",
            "kafka-offset: 5",
            "kafka-partition: 2",
            "kafka-timestamp: 1700000000123",
            "kafka-topic: orders",
        ];
        check(&record, "", &expected);
    }

    #[test]
    fn a_cloud_event_stays_as_it_is() {
        let binary = record(&[(b"ce_id", b"7"), (b"ce_specversion", b"1.0")]);
        check(&binary, "ce-", &["ce-id: 7", "ce-specversion: 1.0"]);

        let structured = record(&[(b"content-type", b"application/cloudevents+json")]);
        check(
            &structured,
            "c",
            &["content-type: application/cloudevents+json"],
        );

        let incomplete = record(&[(b"ce_id", b"7")]);
        check(
            &incomplete,
            "ce-id",
            &["ce-id: orders/2/5/abababababababab"],
        );
        check(&incomplete, "kafka-header", &["kafka-header-ce_id: 7"]);
    }

    #[test]
    fn a_null_version_makes_no_cloud_event() {
        let mut record = record(&[(b"ce_specversion", b""), (b"ce_id", b"7")]);
        record.headers[0].value = None;

        check(&record, "kafka-header-", &["kafka-header-ce_id: 7"]);
    }

    #[test]
    fn a_cloud_event_with_too_many_attributes_keeps_its_own() {
        let names = (0..LINES_MAX).map(|number| format!("ce_a{number}"));
        let names: Vec<String> = names.collect();
        let mut headers = vec![(&b"ce_specversion"[..], &b"1.0"[..])];
        headers.extend(names.iter().map(|name| (name.as_bytes(), &b"1"[..])));
        headers.push((b"ce_id", b"7"));

        check(&record(&headers), "ce-id", &["ce-id: 7"]);
    }

    #[test]
    fn the_minimal_mapping_wraps_a_cloud_event() {
        let record = record(&[
            (b"ce_specversion", b"9"),
            (b"content-type", b"application/cloudevents+avro"),
        ]);

        let found = lines(&record, Mapping::Minimal);
        for line in [
            "ce-specversion: 1.0",
            "content-type: application/json",
            "kafka-header-ce_specversion: 9",
            "kafka-header-content-type: application/cloudevents+avro",
        ] {
            assert!(found.contains(&line.to_owned()), "{line} in {found:?}");
        }
    }

    #[test]
    fn keeps_repeated_null_and_binary_headers() {
        let mut record = record(&[
            (b"hop", b"a,b"),
            (b"caf\xe9", b"1"),
            (b"hop", b"c"),
            (b"a=b", b""),
            (b"content-type", b"a\r\nb"),
        ]);
        record.headers.push(RecordHeader {
            name: b"null".to_vec(),
            value: None,
        });

        let expected = [
            "kafka-header-content-type: a%0D%0Ab",
            "kafka-header-hop: a%2Cb",
            "kafka-header-hop: c",
            "kafka-headers: caf%E9=1,a%3Db=,null",
        ];
        check(&record, "kafka-header", &expected);
    }

    #[test]
    fn lists_the_headers_beyond_the_limit_of_lines() {
        let record = record(&[(&b"hop"[..], &b"1"[..]); LINES_MAX + 2]);

        check(
            &record,
            "kafka-header-",
            &["kafka-header-hop: 1"; LINES_MAX],
        );
        check(&record, "kafka-headers", &["kafka-headers: hop=1,hop=1"]);
    }

    #[test]
    fn omits_what_does_not_fit_and_says_so() {
        let large = vec![b'x'; 64 << 10];
        let record = Record {
            key: Some(large.clone().into()),
            ..record(&[(b"trace", &large), (b"shop", b"1")])
        };

        check(&record, "kafka-header", &["kafka-header-shop: 1"]);
        let expected = ["kafka-omitted-headers: 1", "kafka-omitted-key: true"];
        check(&record, "kafka-omitted", &expected);
        assert!(map(&record, &defaults(), Mapping::Full).is_truncated);
    }

    #[test]
    fn only_trace_context_keeps_its_name() {
        let record = record(&[
            (b"baggage", b"user=a%20b, tier=1"),
            (b"X-B3-Sampled", b"1"),
            (b"SlimFaas-Delay", b"9"),
        ]);

        check(&record, "baggage", &["baggage: user=a%20b, tier=1"]);
        check(&record, "x-", &["x-b3-sampled: 1"]);
        check(&record, "slimfaas", &[]);
        check(&record, "kafka-header", &["kafka-header-slimfaas-delay: 9"]);
    }

    #[test]
    fn derives_the_content_type_from_the_value() {
        let cases: [(&[u8], &str); 5] = [
            (br#" {"a": [1]}"#, "application/json"),
            (b"{oops\n", "text/plain; charset=utf-8"),
            (b"", "text/plain; charset=utf-8"),
            (b"\0\0\0\0\x01a", "application/octet-stream"),
            (b"\"\xff\"", "application/octet-stream"),
        ];
        for (value, expected) in cases {
            let found = default_content_type(value, &defaults(), Mapping::Full);
            assert_eq!(found, expected, "{value:?}");
        }

        let configured = RecordDefaults {
            content_type: Some(HeaderValue::from_static("text/csv")),
            ..defaults()
        };
        let headers = map(&record(&[]), &configured, Mapping::Full).headers;
        assert_eq!(headers["content-type"], "text/csv");
    }

    #[test]
    fn a_tombstone_differs_from_an_empty_value() {
        let mut record = record(&[]);

        record.value = Some(Bytes::new());
        check(&record, "kafka-tombstone", &[]);

        record.value = None;
        check(&record, "kafka-tombstone", &["kafka-tombstone: true"]);
        check(&record, "content-type", &[]);
    }

    #[test]
    fn binary_keys_and_odd_timestamps_are_no_attributes() {
        for timestamp_ms in [i64::MIN, 1_700_000_000_123_000, i64::MAX] {
            let record = Record {
                timestamp_ms: Some(timestamp_ms),
                key: Some(Bytes::from_static(b"\xff\0")),
                ..record(&[])
            };

            check(&record, "kafka-key", &["kafka-key: %FF%00"]);
            check(&record, "ce-partitionkey", &[]);
            let expected = format!("kafka-timestamp: {timestamp_ms}");
            check(&record, "kafka-timestamp", &[&expected]);
            check(&record, "ce-time", &[]);
        }
    }
}
