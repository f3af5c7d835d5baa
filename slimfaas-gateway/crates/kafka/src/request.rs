//! Copies a record from librdkafka's buffer into an HTTP request.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};

use crate::options::{Binding, DeliveryMode};
use crate::record::{self, RecordHead};

/// Estimated memory of a header besides its name and value.
const HEADER_OVERHEAD_BYTES: usize = 64;

/// The HTTP request that delivers one record.
pub(crate) struct RecordRequest {
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Idempotency key for the gateway's queue.
    pub(crate) key: HeaderValue,
    /// Ordering key: records that share it are sent one at a time.
    pub(crate) lane: Option<Vec<u8>>,
}

impl RecordRequest {
    pub(crate) fn new(message: &BorrowedMessage<'_>, binding: &Binding) -> Self {
        let head = head_of(message);
        let payload = message.payload().unwrap_or_default();
        let lane = match binding.delivery {
            DeliveryMode::InOrder { .. } => head.key.map(<[u8]>::to_vec),
            _ => None,
        };

        Self {
            partition: head.partition,
            offset: head.offset,
            key: record::idempotency_key(&head, payload, &binding.group),
            headers: record::headers(&head, &binding.event_type),
            body: Bytes::copy_from_slice(payload),
            lane,
        }
    }

    /// Estimates the request's memory use, in KiB.
    pub(crate) fn kib(&self) -> u32 {
        let headers: usize = self
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD_BYTES)
            .sum();
        u32::try_from((headers + self.body.len()) / 1024 + 1).unwrap_or(u32::MAX)
    }
}

fn head_of<'a>(message: &'a BorrowedMessage<'_>) -> RecordHead<'a> {
    let headers = message
        .headers()
        .into_iter()
        .flat_map(|headers| headers.iter())
        .map(|header| (header.key, header.value.unwrap_or_default()))
        .collect();

    RecordHead {
        topic: message.topic(),
        partition: message.partition(),
        offset: message.offset(),
        timestamp_ms: message.timestamp().to_millis(),
        key: message.key(),
        headers,
    }
}
