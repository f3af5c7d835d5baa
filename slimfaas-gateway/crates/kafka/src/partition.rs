//! Delivers the records of one partition and stores their offsets.

use std::sync::Arc;

use rdkafka::consumer::Consumer as _;
use slimfaas_platform::workers::unless_panicked;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};

use crate::client::KafkaConsumer;
use crate::gateway::GatewayClient;
use crate::lanes::Lanes;
use crate::progress::Progress;
use crate::request::RecordRequest;

/// Maximum number of records from the oldest undelivered one on. Bounds the redeliveries after a
/// crash.
pub(crate) const WINDOW: usize = 2000;

/// The window and memory permits that a record holds until its offset can be committed; `None` if
/// the wait timed out.
pub(crate) type RecordPermits =
    Option<(Option<OwnedSemaphorePermit>, Option<OwnedSemaphorePermit>)>;

/// The consumer's side of a partition.
pub(crate) struct Partition {
    pub(crate) records: UnboundedSender<(i64, RecordRequest, RecordPermits)>,
    pub(crate) window: Arc<Semaphore>,
    /// The lowest offset that the next record can have.
    pub(crate) next: i64,
    pub(crate) is_paused: bool,
    pub(crate) task: AbortHandle,
}

/// Delivers records until the sender is dropped and none is in flight.
pub(crate) async fn run(
    partition: i32,
    consumer: Arc<KafkaConsumer>,
    gateway: Arc<GatewayClient>,
    mut records: UnboundedReceiver<(i64, RecordRequest, RecordPermits)>,
) {
    let mut progress = Progress::default();
    let mut lanes = Lanes::default();
    let mut deliveries: JoinSet<(i64, Option<Vec<u8>>)> = JoinSet::new();
    let deliver = |offset: i64, request: RecordRequest| {
        let gateway = Arc::clone(&gateway);
        async move {
            gateway.deliver(partition, offset, &request).await;
            (offset, request.lane)
        }
    };
    loop {
        tokio::select! {
            Some(delivered) = deliveries.join_next() => {
                let Some((offset, lane)) = unless_panicked(delivered) else { continue };
                if let Some((next, request)) = lane.and_then(|lane| lanes.leave(&lane)) {
                    deliveries.spawn(deliver(next, request));
                }
                if let Some(committable) = progress.finish(offset) {
                    // Fails if the partition was just revoked: then its next reader repeats these
                    // records. The client counts from the last processed offset.
                    let _revoked = consumer.store_offset(&gateway.binding.topic, partition, committable - 1).is_err();
                }
            }
            Some((offset, request, permits)) = records.recv() => {
                progress.receive(offset, permits);
                let first = match request.lane.clone() {
                    Some(lane) => lanes.enter(&lane, (offset, request)),
                    None => Some((offset, request)),
                };
                if let Some((offset, request)) = first {
                    deliveries.spawn(deliver(offset, request));
                }
            }
            else => return,
        }
    }
}
