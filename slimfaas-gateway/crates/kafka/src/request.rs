//! Copies a record from librdkafka's buffer into an HTTP request.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};

use crate::options::{Binding, DeliveryMode};
use crate::record::{self, RecordHead};

/// The HTTP request that delivers one record.
pub(crate) struct RecordRequest {
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Idempotency key for the gateway's queue.
    pub(crate) key: HeaderValue,
    /// Ordering key: records that share it are sent one at a time.
    pub(crate) lane: Option<Vec<u8>>,
}

impl RecordRequest {
    pub(crate) fn new(message: &BorrowedMessage<'_>, binding: &Binding) -> Self {
        let headers = message
            .headers()
            .into_iter()
            .flat_map(|headers| headers.iter());
        let head = RecordHead {
            topic: message.topic(),
            partition: message.partition(),
            offset: message.offset(),
            millis: message.timestamp().to_millis(),
            key: message.key(),
            headers: headers
                .map(|header| (header.key, header.value.unwrap_or_default()))
                .collect(),
        };
        let has_order = matches!(binding.delivery, DeliveryMode::InOrder { .. });
        Self {
            key: record::idempotency_key(
                &head,
                message.payload().unwrap_or_default(),
                &binding.group,
            ),
            headers: record::headers(&head, &binding.event_type),
            body: Bytes::copy_from_slice(message.payload().unwrap_or_default()),
            lane: message.key().filter(|_| has_order).map(<[u8]>::to_vec),
        }
    }

    /// Estimates the request's memory use, in KiB.
    pub(crate) fn kib(&self) -> u32 {
        let headers: usize = self
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len() + 64)
            .sum();
        u32::try_from((headers + self.body.len()) / 1024 + 1).unwrap_or(u32::MAX)
    }
}
