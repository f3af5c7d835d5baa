//! Delivers the records of one partition and stores their offsets.

use std::io;
use std::sync::Arc;

use rdkafka::consumer::Consumer as _;
use slimfaas_platform::workers::unless_panicked;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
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

/// The permits that a record holds until its offset can be committed.
pub(crate) struct RecordPermits {
    _window: OwnedSemaphorePermit,
    _memory: OwnedSemaphorePermit,
}

struct ConsumedRecord {
    request: RecordRequest,
    /// `None` if the wait for permits timed out.
    permits: Option<RecordPermits>,
}

struct FinishedRecord {
    offset: i64,
    lane: Option<Vec<u8>>,
}

/// The consumer's side of a partition.
pub(crate) struct Partition {
    records: UnboundedSender<ConsumedRecord>,
    pub(crate) window: Arc<Semaphore>,
    /// The lowest offset that the next record can have.
    pub(crate) next_offset: i64,
    pub(crate) is_paused: bool,
    pub(crate) task: AbortHandle,
}

impl Partition {
    /// Spawns the task that delivers the records of the partition `number`.
    pub(crate) fn spawn(
        number: i32,
        consumer: &Arc<KafkaConsumer>,
        gateway: &Arc<GatewayClient>,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        let worker = PartitionWorker {
            number,
            consumer: Arc::clone(consumer),
            gateway: Arc::clone(gateway),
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
        request: RecordRequest,
        permits: Option<RecordPermits>,
    ) -> io::Result<()> {
        self.next_offset = request.offset + 1;
        self.records
            .send(ConsumedRecord { request, permits })
            .map_err(|_closed| io::Error::other("a partition's task ended"))
    }
}

/// The task's side of a partition.
struct PartitionWorker {
    number: i32,
    consumer: Arc<KafkaConsumer>,
    gateway: Arc<GatewayClient>,
    deliveries: JoinSet<FinishedRecord>,
    lanes: Lanes<RecordRequest>,
    progress: Progress<Option<RecordPermits>>,
}

impl PartitionWorker {
    /// Delivers records until the sender is dropped and none is in flight.
    async fn run(mut self, mut records: UnboundedReceiver<ConsumedRecord>) {
        loop {
            tokio::select! {
                Some(ended) = self.deliveries.join_next() => {
                    if let Some(record) = unless_panicked(ended) {
                        self.finish(record);
                    }
                }
                Some(record) = records.recv() => self.receive(record),
                else => return,
            }
        }
    }

    fn receive(&mut self, ConsumedRecord { request, permits }: ConsumedRecord) {
        self.progress.receive(request.offset, permits);

        let sendable = match request.lane.clone() {
            Some(lane) => self.lanes.enter(&lane, request),
            None => Some(request),
        };
        if let Some(request) = sendable {
            self.deliver(request);
        }
    }

    fn deliver(&mut self, request: RecordRequest) {
        let gateway = Arc::clone(&self.gateway);
        self.deliveries.spawn(async move {
            gateway.deliver(&request).await;
            FinishedRecord {
                offset: request.offset,
                lane: request.lane,
            }
        });
    }

    fn finish(&mut self, record: FinishedRecord) {
        if let Some(lane) = &record.lane
            && let Some(next) = self.lanes.leave(lane)
        {
            self.deliver(next);
        }

        if let Some(committable) = self.progress.finish(record.offset) {
            let topic = &self.gateway.binding.topic;
            let last_processed = committable - 1;
            // Fails if the partition was just revoked: then its next reader repeats these records.
            let _ = self
                .consumer
                .store_offset(topic, self.number, last_processed);
        }
    }
}
