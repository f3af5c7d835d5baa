//! Consumes the topic of one binding, and passes each partition's records to a task of its own.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::topic_partition_list::TopicPartitionList;
use slimfaas_platform::drain::Watch;
use slimfaas_platform::workers::unless_panicked;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use crate::client::{ClientSettings, KafkaConsumer};
use crate::gateway::GatewayClient;
use crate::metrics::labels;
use crate::options::Binding;
use crate::partition::{Partition, WINDOW};
use crate::request::RecordRequest;

/// Memory budget for the undelivered records of a binding, in KiB.
const BUDGET_KIB: u32 = 32 * 1024;
/// Maximum wait for permits before a partition is paused. Pausing is costly: prefetched records are
/// fetched again.
const FULL_TIMEOUT: Duration = Duration::from_millis(500);
/// Poll interval for resuming paused partitions.
const RESUME_INTERVAL: Duration = Duration::from_millis(100);

/// Consumes the topic until the drain. Broker errors are logged and retried.
pub(crate) async fn run(
    settings: ClientSettings,
    gateway: Arc<GatewayClient>,
    mut stop: Watch,
) -> io::Result<()> {
    let (revocation_sender, mut revocations) = mpsc::unbounded_channel();
    let consumer: Arc<KafkaConsumer> = Arc::new(settings.connect(Some(revocation_sender))?);
    consumer
        .subscribe(&[&settings.binding.topic])
        .map_err(io::Error::other)?;

    let mut assignment = PartitionAssignment::new(Arc::clone(&consumer), gateway);
    let mut resume_timer = interval(RESUME_INTERVAL);
    loop {
        tokio::select! {
            // A revocation is handled before the partition's next record, which may come from a new
            // assignment.
            biased;
            Some(partitions) = revocations.recv() => assignment.revoke(&partitions),
            () = stop.signaled() => break,
            Some(task_result) = assignment.tasks.join_next() => {
                unless_panicked(task_result);
            }
            _ = resume_timer.tick() => assignment.resume_partitions_with_capacity()?,
            received = consumer.recv() => {
                // The client's context has already logged any error.
                if let Ok(message) = received {
                    settings.record_recovery();

                    let request = RecordRequest::new(&message, &settings.binding);
                    // Frees librdkafka's buffer before the wait for permits.
                    drop(message);
                    assignment.accept(request).await?;
                }
            }
        }
    }

    assignment.finish(&mut stop).await;
    Ok(())
}

/// The partitions that this process reads.
struct PartitionAssignment {
    consumer: Arc<KafkaConsumer>,
    gateway: Arc<GatewayClient>,
    budget: Arc<Semaphore>,
    partitions: BTreeMap<i32, Partition>,
    tasks: JoinSet<()>,
}

impl PartitionAssignment {
    fn new(consumer: Arc<KafkaConsumer>, gateway: Arc<GatewayClient>) -> Self {
        Self {
            consumer,
            gateway,
            budget: Arc::new(Semaphore::new(BUDGET_KIB as usize)),
            partitions: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Sends a record to its partition's task, and pauses the partition if the record gets no
    /// permits in time.
    async fn accept(&mut self, request: RecordRequest) -> io::Result<()> {
        let number = request.partition;
        self.restart_if_rewound(number, request.offset);
        let partition = self.partitions.entry(number).or_insert_with(|| {
            Partition::spawn(number, &self.consumer, &self.gateway, &mut self.tasks)
        });

        let acquiring = partition.acquire_permits(&self.budget, request.kib().min(BUDGET_KIB));
        let permits = timeout(FULL_TIMEOUT, acquiring).await.ok();
        let must_pause = permits.is_none() && !partition.is_paused;
        partition.send(request, permits)?;

        if must_pause {
            partition.is_paused = true;
            let list = partition_list(&self.gateway.binding, number);
            self.consumer.pause(&list).map_err(io::Error::other)?;
            self.update_paused_gauge();
        }
        Ok(())
    }

    /// Discards the state of a partition whose offsets went backwards.
    fn restart_if_rewound(&mut self, number: i32, offset: i64) {
        if let Some(partition) = self.partitions.get(&number)
            && offset < partition.next_offset
        {
            tracing::warn!(
                partition = number,
                offset,
                "offsets were reset: the topic was recreated or truncated"
            );
            self.revoke(&[number]);
        }
    }

    /// Resumes paused partitions once half of the budget and of their window is free.
    fn resume_partitions_with_capacity(&mut self) -> io::Result<()> {
        if self.budget.available_permits() < BUDGET_KIB as usize / 2 {
            return Ok(());
        }

        let mut has_resumed = false;
        for (number, partition) in &mut self.partitions {
            if partition.is_paused && partition.window.available_permits() >= WINDOW / 2 {
                let list = partition_list(&self.gateway.binding, *number);
                self.consumer.resume(&list).map_err(io::Error::other)?;
                partition.is_paused = false;
                has_resumed = true;
            }
        }

        if has_resumed {
            self.update_paused_gauge();
        }
        Ok(())
    }

    /// Drops the undelivered records of revoked partitions, which another consumer may now read.
    fn revoke(&mut self, numbers: &[i32]) {
        for number in numbers {
            let Some(partition) = self.partitions.remove(number) else {
                continue;
            };

            partition.task.abort();
            if partition.is_paused {
                // It would still be paused when it is assigned again. Fails if the client has
                // forgotten it already.
                let list = partition_list(&self.gateway.binding, *number);
                let _ = self.consumer.resume(&list);
            }
        }

        self.update_paused_gauge();
    }

    fn update_paused_gauge(&self) {
        let paused = self
            .partitions
            .values()
            .filter(|partition| partition.is_paused)
            .count();

        let labels = labels(&self.gateway.binding);
        let gauge = self.gateway.metrics.paused.with_label_values(&labels);
        gauge.set(i64::try_from(paused).unwrap_or(i64::MAX));
    }

    /// Waits for in-flight requests, within the drain timeout. Dropping the consumer commits their
    /// offsets.
    async fn finish(mut self, stop: &mut Watch) {
        self.partitions.clear();
        tokio::select! {
            () = stop.forced() => {}
            () = async { while self.tasks.join_next().await.is_some() {} } => {}
        }
        self.tasks.shutdown().await;
    }
}

fn partition_list(binding: &Binding, partition: i32) -> TopicPartitionList {
    let mut list = TopicPartitionList::with_capacity(1);
    list.add_partition(&binding.topic, partition);
    list
}
