//! Copies a record out of librdkafka's buffer.

use std::ffi::CStr;
use std::{ptr, slice};

use bytes::Bytes;
use rdkafka::bindings::{rd_kafka_header_get_all, rd_kafka_message_headers};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::types::RDKafkaRespErr;
use ring::digest::{Context, SHA256};
use slimfaas_kafka_record::{Record, RecordHeader};

/// Estimated memory of a header besides its name and value.
const HEADER_OVERHEAD_BYTES: usize = 96;
/// Maximum size of a record. A broker limits only the compressed size, and a copy of a larger
/// record would exceed the memory limit of the connector's pod after each start.
pub(crate) const RECORD_BYTES_MAX: usize = 64 << 20;

/// A record that the consumer has read.
pub(crate) enum CopiedRecord {
    Complete(Record),
    /// The record exceeds [`RECORD_BYTES_MAX`], so only its position was copied.
    Oversized {
        offset: i64,
    },
}

impl CopiedRecord {
    pub(crate) fn offset(&self) -> i64 {
        match self {
            Self::Complete(Record { offset, .. }) | Self::Oversized { offset } => *offset,
        }
    }

    /// Estimates the memory of the record, in KiB.
    pub(crate) fn kib(&self) -> u32 {
        match self {
            Self::Complete(record) => kib(record),
            Self::Oversized { .. } => 1,
        }
    }
}

pub(crate) fn copy(message: &BorrowedMessage<'_>) -> CopiedRecord {
    let offset = message.offset();
    let room = RECORD_BYTES_MAX.checked_sub(message.key_len() + message.payload_len());
    let Some(headers) = room.and_then(|room| copy_headers(message, room)) else {
        return CopiedRecord::Oversized { offset };
    };

    let mut record = Record {
        topic: message.topic().to_owned(),
        partition: message.partition(),
        offset,
        timestamp_ms: message.timestamp().to_millis(),
        key: message.key().map(Bytes::copy_from_slice),
        value: message.payload().map(Bytes::copy_from_slice),
        headers,
        digest: [0; 32],
    };
    record.digest = digest(&record);
    CopiedRecord::Complete(record)
}

/// Copies the headers, unless they need more than `room` bytes.
#[expect(
    unsafe_code,
    reason = "the safe API of rdkafka panics on a header name that is not UTF-8"
)]
fn copy_headers(message: &BorrowedMessage<'_>, mut room: usize) -> Option<Vec<RecordHeader>> {
    const SUCCESS: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR;

    let mut list = ptr::null_mut();
    // SAFETY: The message is alive while it is borrowed, and it owns the list.
    if unsafe { rd_kafka_message_headers(message.ptr(), &raw mut list) } != SUCCESS {
        return Some(Vec::new());
    }

    let mut headers = Vec::new();
    loop {
        let index = headers.len();
        let mut name = ptr::null();
        let mut value = ptr::null();
        let mut size = 0;
        // SAFETY: The list is valid, and an index beyond its end yields an error.
        let status = unsafe {
            rd_kafka_header_get_all(list, index, &raw mut name, &raw mut value, &raw mut size)
        };
        if status != SUCCESS {
            return Some(headers);
        }

        // SAFETY: After a success, `name` is a null-terminated string inside the list.
        let name = unsafe { CStr::from_ptr(name) }.to_bytes();
        room = room.checked_sub(HEADER_OVERHEAD_BYTES + name.len() + size)?;

        let value = if value.is_null() {
            None
        } else {
            // SAFETY: After a success, a value that is not null has `size` bytes inside the list.
            Some(unsafe { slice::from_raw_parts(value.cast::<u8>(), size) }.to_vec())
        };
        headers.push(RecordHeader {
            name: name.to_vec(),
            value,
        });
    }
}

fn kib(record: &Record) -> u32 {
    let mut bytes = record.value.as_ref().map_or(0, Bytes::len);
    bytes += record.key.as_ref().map_or(0, Bytes::len);
    for header in &record.headers {
        bytes += HEADER_OVERHEAD_BYTES + header.name.len();
        bytes += header.value.as_ref().map_or(0, Vec::len);
    }
    u32::try_from(bytes / 1024 + 1).unwrap_or(u32::MAX)
}

/// Returns the SHA-256 of a record's position, timestamp, key and value.
fn digest(record: &Record) -> [u8; 32] {
    let Record {
        topic,
        partition,
        offset,
        timestamp_ms,
        ..
    } = record;
    let key_len = record.key.as_ref().map(Bytes::len);
    let head = format!("{topic:?} {partition} {offset} {timestamp_ms:?} {key_len:?}\n");

    sha256(&[
        head.as_bytes(),
        record.key.as_deref().unwrap_or_default(),
        record.value.as_deref().unwrap_or_default(),
    ])
}

/// Returns the idempotency key of a record for a consumer group. It covers the content, so that no
/// caller without the record can take it, and a topic that was created again gets new keys.
pub(crate) fn idempotency_key(record: &Record, group: &str) -> String {
    let digest = sha256(&[&record.digest, group.as_bytes()]);
    let prefix = digest.first_chunk().expect("SHA-256 has 32 bytes");
    format!("kafka-{:032x}", u128::from_be_bytes(*prefix))
}

fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(part);
    }

    let digest = context.finish();
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(timestamp_ms: i64, value: &'static str) -> String {
        let mut record = Record {
            timestamp_ms: Some(timestamp_ms),
            value: Some(value.into()),
            ..Record::default()
        };
        record.digest = digest(&record);
        record.id()
    }

    /// A topic that is created again reuses its offsets, and a producer may reuse its timestamps.
    #[test]
    fn another_record_at_the_same_position_has_another_id() {
        assert_eq!(id(1, "old"), id(1, "old"));
        assert_ne!(id(1, "old"), id(2, "old"));
        assert_ne!(id(1, "old"), id(1, "new"));
    }
}
