//! Delivers the records of one partition and stores their offsets.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use rdkafka::consumer::Consumer as _;
use slimfaas_kafka_record::Record;
use slimfaas_platform::workers::unless_panicked;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use crate::client::KafkaConsumer;
use crate::delivery::{Deliverer, PartitionDeliveries};
use crate::lanes::Lanes;
use crate::progress::Progress;
use crate::record::{CopiedRecord, RECORD_BYTES_MAX};
use crate::topics::PartitionId;

/// Maximum number of records from the oldest undelivered one on. Bounds the redeliveries after a
/// crash, a stop or a rebalance.
const WINDOW: usize = 2000;

/// Maximum wait for permits before a partition is paused. Pausing is costly: prefetched records are
/// fetched again.
const FULL_TIMEOUT: Duration = Duration::from_millis(500);

/// Time for which a closed partition still starts requests. Records that are delivered after an
/// undelivered one are repeated by the next reader, so it is best to finish all.
const CLOSE_GRACE: Duration = Duration::from_secs(3);

/// The permits of a record. One is `None` if the wait for it timed out.
pub(crate) struct RecordPermits {
    /// Held until the record's offset can be committed.
    window: Option<OwnedSemaphorePermit>,
    /// Held until the record is delivered.
    memory: Option<OwnedSemaphorePermit>,
}

impl RecordPermits {
    fn are_complete(&self) -> bool {
        self.window.is_some() && self.memory.is_some()
    }
}

struct ConsumedRecord {
    record: CopiedRecord,
    permits: RecordPermits,
}

struct UndeliveredRecord {
    record: Record,
    _memory: Option<OwnedSemaphorePermit>,
}

struct FinishedRecord {
    offset: i64,
    lane: Option<Bytes>,
}

/// The consumer's side of a partition. Dropping it closes the partition: its task ends once no
/// request is in flight.
pub(crate) struct Partition {
    records: UnboundedSender<ConsumedRecord>,
    window: Arc<Semaphore>,
    shared: Arc<PartitionDeliveries>,
    /// The wait for room in the window that the next record gets.
    window_timeout: Duration,
    /// The lowest offset that the next record can have.
    pub(crate) next_offset: i64,
    pub(crate) is_paused: bool,
    /// Whether the partition has reached an oversized record, and so stays paused.
    is_blocked: bool,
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
        let shared = Arc::<PartitionDeliveries>::default();
        let worker = PartitionWorker {
            id: id.clone(),
            consumer: Arc::clone(consumer),
            deliverer: Arc::clone(deliverer),
            shared: Arc::clone(&shared),
            deliveries: JoinSet::new(),
            lanes: Lanes::default(),
            progress: Progress::default(),
        };

        Self {
            records: sender,
            window: Arc::new(Semaphore::new(WINDOW)),
            shared,
            window_timeout: FULL_TIMEOUT,
            next_offset: 0,
            is_paused: false,
            is_blocked: false,
            task: tasks.spawn(worker.run(receiver)),
        }
    }

    /// Waits briefly for `kib` of the binding's memory `budget`, and for room in the window.
    pub(crate) async fn acquire_permits(
        &mut self,
        budget: &Arc<Semaphore>,
        kib: u32,
    ) -> RecordPermits {
        let window_timeout = std::mem::replace(&mut self.window_timeout, FULL_TIMEOUT);
        let (memory, window) = tokio::join!(
            timeout(FULL_TIMEOUT, Arc::clone(budget).acquire_many_owned(kib)),
            timeout(window_timeout, Arc::clone(&self.window).acquire_owned()),
        );

        RecordPermits {
            window: window.ok().and_then(Result::ok),
            memory: memory.ok().and_then(Result::ok),
        }
    }

    /// Ends the pause once half of the window is free, and returns whether it did. After a probe it
    /// does so even if the window is full, which admits one record: its success shows that the
    /// records that block the window are bad, and not the function.
    pub(crate) fn try_resume(&mut self) -> bool {
        if !self.is_paused || self.is_blocked {
            return false;
        }

        if self.shared.needs_success.swap(false, Ordering::Relaxed) {
            // The other partitions need not wait for a window that is known to be stuck.
            self.window_timeout = Duration::ZERO;
        } else if self.window.available_permits() < WINDOW / 2 {
            return false;
        }
        self.is_paused = false;
        true
    }

    /// Passes a record to the partition's task, and returns whether the partition must pause.
    pub(crate) fn send(
        &mut self,
        record: CopiedRecord,
        permits: RecordPermits,
    ) -> io::Result<bool> {
        self.next_offset = record.offset() + 1;
        self.is_blocked |= matches!(record, CopiedRecord::Oversized { .. });
        let must_pause = self.is_blocked || !permits.are_complete();

        self.records
            .send(ConsumedRecord { record, permits })
            .map_err(|_closed| io::Error::other("a partition's task ended"))?;
        Ok(must_pause)
    }
}

/// The task's side of a partition.
struct PartitionWorker {
    id: PartitionId,
    consumer: Arc<KafkaConsumer>,
    deliverer: Arc<Deliverer>,
    shared: Arc<PartitionDeliveries>,
    deliveries: JoinSet<FinishedRecord>,
    lanes: Lanes<UndeliveredRecord>,
    progress: Progress<Option<OwnedSemaphorePermit>>,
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
        let shared = Arc::clone(&self.shared);
        let _no_requests = shared.in_flight.write().await;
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
        self.progress.receive(record.offset(), permits.window);

        let record = match record {
            CopiedRecord::Complete(record) => record,
            CopiedRecord::Oversized { offset } => {
                // The record never finishes, so no later offset is committed.
                tracing::error!(
                    topic = self.id.topic,
                    partition = self.id.number,
                    offset,
                    bytes_max = RECORD_BYTES_MAX,
                    "a record is too large for the connector, so its partition waits: move the \
                     group's offset past it"
                );
                return;
            }
        };
        let lane = self.lane_of(&record);
        let record = UndeliveredRecord {
            record,
            _memory: permits.memory,
        };

        let sendable = match lane {
            Some(lane) => self.lanes.enter(&lane, record),
            None => Some(record),
        };
        if let Some(record) = sendable {
            self.deliver(record);
        }
    }

    fn lane_of(&self, record: &Record) -> Option<Bytes> {
        self.deliverer.gateway.binding.ordering_key(record).cloned()
    }

    fn deliver(&mut self, undelivered: UndeliveredRecord) {
        let deliverer = Arc::clone(&self.deliverer);
        let shared = Arc::clone(&self.shared);
        let lane = self.lane_of(&undelivered.record);

        self.deliveries.spawn(async move {
            let offset = undelivered.record.offset;
            deliverer.deliver(&undelivered.record, &shared).await;
            // This also makes the task own the permit, and not only the record.
            drop(undelivered);
            FinishedRecord { offset, lane }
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
