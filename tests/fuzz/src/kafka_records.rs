//! The mapping of any Kafka record fits into a request, sets no header that controls the gateway,
//! and loses nothing without saying so.
//!
//! The input has a line for the timestamp, the key, the value and each header (`name=value`). A
//! field `~` is null, and one that ends with `*` is repeated until it is large.

use http::HeaderMap;
use percent_encoding::percent_decode;
use slimfaas_kafka_record::{
    Mapping, Record, RecordDefaults, RecordHeader, is_context_header, map,
};

/// Headers that leave room for those of the connector and the gateway, within 100.
const LINES_MAX: usize = 76;
/// Bytes of the headers that the mapping adds to those of the record.
const OWN_BYTES_MAX: usize = 2048;
const LARGE_BYTES: usize = 16 << 10;

/// Checks both mappings of a record.
pub fn check(input: &[u8]) -> Option<()> {
    let record = parse(input)?;
    let defaults = RecordDefaults {
        event_type: "type".to_owned(),
        content_type: None,
    };

    for mapping in [Mapping::Full, Mapping::Minimal] {
        let mapped = map(&record, &defaults, mapping);
        check_head(&mapped.headers, mapping);
        let is_complete = check_contents(&record, &mapped.headers);
        assert_eq!(mapped.is_truncated, !is_complete);
    }
    Some(())
}

fn parse(input: &[u8]) -> Option<Record> {
    let mut lines = input.split(|byte| *byte == b'\n');
    let timestamp = std::str::from_utf8(lines.next()?).ok()?;
    let key = field(lines.next()?);
    let value = field(lines.next()?);

    let headers = lines.map(|line| {
        let mut parts = line.splitn(2, |byte| *byte == b'=');
        RecordHeader {
            name: parts.next().and_then(field).unwrap_or_default(),
            value: parts.next().and_then(field),
        }
    });
    Some(Record {
        topic: "orders".to_owned(),
        timestamp_ms: timestamp.parse().ok(),
        key: key.map(Into::into),
        value: value.map(Into::into),
        headers: headers.collect(),
        ..Record::default()
    })
}

fn field(text: &[u8]) -> Option<Vec<u8>> {
    match text {
        b"~" => None,
        [.., b'*'] => Some(text.repeat(LARGE_BYTES / text.len() + 1)),
        _ => Some(decode(text)),
    }
}

fn decode(text: &[u8]) -> Vec<u8> {
    percent_decode(text).collect()
}

fn check_head(headers: &HeaderMap, mapping: Mapping) {
    let mut bytes = 0;
    for (name, value) in headers {
        let is_own = name.as_str().starts_with("kafka-") || name.as_str().starts_with("ce-");
        assert!(is_own || name == "content-type" || is_context_header(name));

        let text = value.to_str().expect("values are printable");
        assert_eq!(text.trim(), text, "HTTP drops the blanks around a value");
        bytes += name.as_str().len() + ": \r\n".len() + text.len();
    }

    assert!(headers.len() <= LINES_MAX);
    assert!(bytes <= mapping.bytes_max() + OWN_BYTES_MAX);
}

/// Checks that each part of the record can be read back or is reported as omitted. Returns whether
/// all parts are there.
fn check_contents(record: &Record, headers: &HeaderMap) -> bool {
    assert_eq!(
        headers.contains_key("kafka-tombstone"),
        record.value.is_none()
    );

    let key = headers.get("kafka-key").map(|key| decode(key.as_bytes()));
    let has_key = key.as_deref() == record.key.as_deref();
    assert_eq!(headers.contains_key("kafka-omitted-key"), !has_key);

    let mut found = read_headers(headers);
    let mut missing = 0;
    for header in &record.headers {
        let position = found.iter().position(|candidate| {
            candidate.name.eq_ignore_ascii_case(&header.name) && candidate.value == header.value
        });
        match position {
            Some(position) => _ = found.swap_remove(position),
            None => missing += 1,
        }
    }

    // A header that the mapping adds, such as the content type, may stand in for an omitted one.
    let omitted = headers.get("kafka-omitted-headers").map_or(0, |count| {
        let count = count.to_str().expect("values are printable");
        count.parse().expect("the count is a number")
    });
    assert!(missing <= omitted, "{missing} headers are lost");
    has_key && omitted == 0
}

/// Reads a record's headers as the guide tells a function to.
fn read_headers(headers: &HeaderMap) -> Vec<RecordHeader> {
    let mut found = Vec::new();
    for (name, value) in headers {
        let name = name.as_str();
        let value = value.as_bytes();

        if name == "kafka-headers" {
            found.extend(value.split(|byte| *byte == b',').map(read_entry));
            continue;
        }
        let (name, value) = if let Some(name) = name.strip_prefix("kafka-header-") {
            (name.to_owned(), decode(value))
        } else if let Some(attribute) = name.strip_prefix("ce-") {
            (format!("ce_{attribute}"), decode(value))
        } else {
            (name.to_owned(), value.to_vec())
        };
        found.push(RecordHeader {
            name: name.into_bytes(),
            value: Some(value),
        });
    }
    found
}

fn read_entry(entry: &[u8]) -> RecordHeader {
    let mut parts = entry.splitn(2, |byte| *byte == b'=');
    RecordHeader {
        name: parts.next().map(decode).unwrap_or_default(),
        value: parts.next().map(decode),
    }
}
