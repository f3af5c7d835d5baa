//! Delivers the records of one partition and stores their offsets.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rdkafka::consumer::Consumer as _;
use slimfaas_kafka_record::Record;
use slimfaas_platform::workers::unless_panicked;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, RwLock, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::client::KafkaConsumer;
use crate::delivery::Deliverer;
use crate::lanes::Lanes;
use crate::options::DeliveryMode;
use crate::progress::Progress;
use crate::topics::PartitionId;

/// Maximum number of records from the oldest undelivered one on. Bounds the redeliveries after a
/// crash.
pub(crate) const WINDOW: usize = 2000;

/// Time for which a closed partition still starts requests. Records that are delivered after an
/// undelivered one are repeated by the next reader, so it is best to finish all.
const CLOSE_GRACE: Duration = Duration::from_secs(3);

/// The permits that a record holds until its offset can be committed.
pub(crate) struct RecordPermits {
    _window: OwnedSemaphorePermit,
    _memory: OwnedSemaphorePermit,
}

struct ConsumedRecord {
    record: Record,
    /// `None` if the wait for permits timed out.
    permits: Option<RecordPermits>,
}

struct FinishedRecord {
    offset: i64,
    lane: Option<Bytes>,
}

/// The consumer's side of a partition. Dropping it closes the partition: its task ends once no
/// request is in flight.
pub(crate) struct Partition {
    records: UnboundedSender<ConsumedRecord>,
    pub(crate) window: Arc<Semaphore>,
    /// The lowest offset that the next record can have.
    pub(crate) next_offset: i64,
    pub(crate) is_paused: bool,
    pub(crate) task: AbortHandle,
}

impl Partition {
    /// Spawns the task that delivers the records of a partition.
    pub(crate) fn spawn(
        id: &PartitionId,
        consumer: &Arc<KafkaConsumer>,
        deliverer: &Arc<Deliverer>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        let worker = PartitionWorker {
            id: id.clone(),
            consumer: Arc::clone(consumer),
            deliverer: Arc::clone(deliverer),
            in_flight: Arc::default(),
            deliveries: JoinSet::new(),
            lanes: Lanes::default(),
            progress: Progress::default(),
        };

        Self {
            records: sender,
            window: Arc::new(Semaphore::new(WINDOW)),
            next_offset: 0,
            is_paused: false,
            task: tasks.spawn(worker.run(receiver)),
        }
    }

    /// Waits for room in the window, and for `kib` of the binding's memory `budget`.
    pub(crate) async fn acquire_permits(&self, budget: &Arc<Semaphore>, kib: u32) -> RecordPermits {
        let window = Arc::clone(&self.window).acquire_owned().await;
        let memory = Arc::clone(budget).acquire_many_owned(kib).await;

        RecordPermits {
            _window: window.expect("the window is never closed"),
            _memory: memory.expect("the budget is never closed"),
        }
    }

    /// Passes a record to the partition's task.
    pub(crate) fn send(
        &mut self,
        record: Record,
        permits: Option<RecordPermits>,
    ) -> io::Result<()> {
        self.next_offset = record.offset + 1;
        self.records
            .send(ConsumedRecord { record, permits })
            .map_err(|_closed| io::Error::other("a partition's task ended"))
    }
}

/// The task's side of a partition.
struct PartitionWorker {
    id: PartitionId,
    consumer: Arc<KafkaConsumer>,
    deliverer: Arc<Deliverer>,
    /// Each request in flight holds a read guard. The write guard waits for them, and keeps further
    /// requests from starting.
    in_flight: Arc<RwLock<()>>,
    deliveries: JoinSet<FinishedRecord>,
    lanes: Lanes<Record>,
    progress: Progress<Option<RecordPermits>>,
}

impl PartitionWorker {
    async fn run(mut self, mut records: UnboundedReceiver<ConsumedRecord>) {
        loop {
            tokio::select! {
                Some(ended) = self.deliveries.join_next() => self.finish(unless_panicked(ended)),
                received = records.recv() => match received {
                    Some(record) => self.receive(record),
                    None => return self.close().await,
                }
            }
        }
    }

    /// Waits for the requests in flight, and leaves the other records to the next reader.
    async fn close(mut self) {
        if timeout(CLOSE_GRACE, self.finish_all()).await.is_ok() {
            return;
        }

        tracing::debug!(
            topic = self.id.topic,
            partition = self.id.number,
            "waiting for the requests in flight of a closed partition"
        );
        let in_flight = Arc::clone(&self.in_flight);
        let _no_requests = in_flight.write().await;
        self.deliveries.abort_all();
        self.lanes = Lanes::default();
        self.finish_all().await;
    }

    async fn finish_all(&mut self) {
        while let Some(ended) = self.deliveries.join_next().await {
            self.finish(unless_panicked(ended));
        }
    }

    fn receive(&mut self, ConsumedRecord { record, permits }: ConsumedRecord) {
        self.progress.receive(record.offset, permits);

        let sendable = match self.lane_of(&record) {
            Some(lane) => self.lanes.enter(&lane, record),
            None => Some(record),
        };
        if let Some(record) = sendable {
            self.deliver(record);
        }
    }

    /// Returns the ordering key: records that share it are sent one at a time.
    fn lane_of(&self, record: &Record) -> Option<Bytes> {
        match self.deliverer.gateway.binding.delivery {
            DeliveryMode::InOrder { .. } => record.key.clone(),
            _ => None,
        }
    }

    fn deliver(&mut self, record: Record) {
        let deliverer = Arc::clone(&self.deliverer);
        let in_flight = Arc::clone(&self.in_flight);
        let lane = self.lane_of(&record);

        self.deliveries.spawn(async move {
            deliverer.deliver(&record, &in_flight).await;
            FinishedRecord {
                offset: record.offset,
                lane,
            }
        });
    }

    /// Handles the end of a delivery; `record` is `None` if it was aborted.
    fn finish(&mut self, record: Option<FinishedRecord>) {
        let Some(record) = record else {
            return;
        };

        if let Some(lane) = &record.lane
            && let Some(next) = self.lanes.leave(lane)
        {
            self.deliver(next);
        }

        if let Some(committable) = self.progress.finish(record.offset) {
            let PartitionId { topic, number } = &self.id;
            let last_processed = committable - 1;
            // Fails if the partition was lost: then its next reader repeats these records.
            let _ = self.consumer.store_offset(topic, *number, last_processed);
        }
    }
}
