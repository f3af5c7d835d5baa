//! The records of one partition on their way to the gateway.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use rdkafka::consumer::Consumer as _;
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use slimfaas_runtime::workers::unless_panicked;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};

use crate::consumer::KafkaConsumer;
use crate::gateway::Gateway;
use crate::lanes::Lanes;
use crate::options::{Binding, DeliveryMode};
use crate::progress::Progress;
use crate::record::{self, RecordHead};

/// Records from the first one that the gateway does not have on. So many are delivered again at most after a crash.
pub(crate) const WINDOW: usize = 2000;

/// What a record occupies until its offset can be committed. `None` for the one that did not fit.
pub(crate) type Room = Option<(Option<OwnedSemaphorePermit>, Option<OwnedSemaphorePermit>)>;

/// The consumer's side of a partition.
pub(crate) struct Partition {
    pub(crate) records: UnboundedSender<(i64, Outgoing, Room)>,
    pub(crate) window: Arc<Semaphore>,
    /// The lowest offset that can follow.
    pub(crate) next: i64,
    pub(crate) is_paused: bool,
    pub(crate) task: AbortHandle,
}

/// A record as a request.
pub(crate) struct Outgoing {
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    /// Records with the same one are sent one after the other.
    lane: Option<Vec<u8>>,
}

impl Outgoing {
    pub(crate) fn new(message: &BorrowedMessage<'_>, binding: &Binding) -> Self {
        let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
        let head = RecordHead {
            topic: message.topic(),
            partition: message.partition(),
            offset: message.offset(),
            millis: message.timestamp().to_millis(),
            key: message.key(),
            headers: headers.map(|header| (header.key, header.value.unwrap_or_default())).collect(),
        };
        let has_order = matches!(binding.delivery, DeliveryMode::InOrder { .. });
        Self {
            headers: record::headers(&head, &binding.event_type),
            body: Bytes::copy_from_slice(message.payload().unwrap_or_default()),
            lane: message.key().filter(|_| has_order).map(<[u8]>::to_vec),
        }
    }

    /// Its memory, roughly.
    pub(crate) fn kib(&self) -> u32 {
        let headers: usize = self.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 64).sum();
        u32::try_from((headers + self.body.len()) / 1024 + 1).unwrap_or(u32::MAX)
    }
}

/// Delivers records until the sender is dropped and all have arrived.
pub(crate) async fn run(
    partition: i32,
    consumer: Arc<KafkaConsumer>,
    gateway: Arc<Gateway>,
    mut records: UnboundedReceiver<(i64, Outgoing, Room)>,
) {
    let mut progress = Progress::default();
    let mut lanes = Lanes::default();
    let mut deliveries: JoinSet<(i64, Option<Vec<u8>>)> = JoinSet::new();
    let deliver = |offset: i64, outgoing: Outgoing| {
        let gateway = Arc::clone(&gateway);
        async move {
            gateway.deliver(partition, offset, &outgoing).await;
            (offset, outgoing.lane)
        }
    };
    loop {
        tokio::select! {
            Some(delivered) = deliveries.join_next() => {
                let Some((offset, lane)) = unless_panicked(delivered) else { continue };
                if let Some((next, outgoing)) = lane.and_then(|lane| lanes.leave(&lane)) {
                    deliveries.spawn(deliver(next, outgoing));
                }
                if let Some(committable) = progress.finish(offset) {
                    // Fails if the partition was just revoked: then its next reader repeats these records. The client
                    // counts from the last processed offset.
                    let _revoked = consumer.store_offset(&gateway.binding.topic, partition, committable - 1).is_err();
                }
            }
            Some((offset, outgoing, room)) = records.recv() => {
                progress.receive(offset, room);
                let first = match outgoing.lane.clone() {
                    Some(lane) => lanes.enter(&lane, (offset, outgoing)),
                    None => Some((offset, outgoing)),
                };
                if let Some((offset, outgoing)) = first {
                    deliveries.spawn(deliver(offset, outgoing));
                }
            }
            else => return,
        }
    }
}
