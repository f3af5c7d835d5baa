//! Consumes the topic of one binding, and passes each partition's records to a task of its own.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::message::Message as _;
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
    let (sender, mut revoked) = mpsc::unbounded_channel();
    let consumer: Arc<KafkaConsumer> = Arc::new(settings.connect(Some(sender))?);
    consumer
        .subscribe(&[&settings.binding.topic])
        .map_err(io::Error::other)?;
    let budget = Arc::new(Semaphore::new(BUDGET_KIB as usize));
    let (partitions, tasks) = (BTreeMap::new(), JoinSet::new());
    let mut assigned = Assigned {
        consumer: Arc::clone(&consumer),
        gateway,
        budget,
        partitions,
        tasks,
    };
    let mut resume = interval(RESUME_INTERVAL);
    loop {
        tokio::select! {
            // A revocation is handled before the partition's next record, which may come from a new
            // assignment.
            biased;
            Some(partitions) = revoked.recv() => assigned.revoke(&partitions),
            () = stop.signaled() => break,
            Some(ended) = assigned.tasks.join_next() => unless_panicked(ended).unwrap_or_default(),
            _ = resume.tick() => assigned.resume()?,
            received = consumer.recv() => {
                // Errors are reported by the client's context.
                let Ok(message) = received else { continue };
                settings.recovered();
                let request = RecordRequest::new(&message, &settings.binding);
                let (partition, offset) = (message.partition(), message.offset());
                drop(message);
                assigned.accept(partition, offset, request).await?;
            }
        }
    }
    assigned.finish(&mut stop).await;
    Ok(())
}

/// The partitions that this process reads.
struct Assigned {
    consumer: Arc<KafkaConsumer>,
    gateway: Arc<GatewayClient>,
    budget: Arc<Semaphore>,
    partitions: BTreeMap<i32, Partition>,
    tasks: JoinSet<()>,
}

impl Assigned {
    /// Sends a record to its partition's task, and pauses the partition if the record gets no
    /// permits in time.
    async fn accept(&mut self, number: i32, offset: i64, request: RecordRequest) -> io::Result<()> {
        if self
            .partitions
            .get(&number)
            .is_some_and(|partition| offset < partition.next)
        {
            tracing::warn!(
                partition = number,
                offset,
                "offsets were reset: the topic was recreated or truncated"
            );
            self.revoke(&[number]);
        }
        let partition = self.partitions.entry(number).or_insert_with(|| {
            let window = Arc::new(Semaphore::new(WINDOW));
            let (records, received) = mpsc::unbounded_channel();
            let task = crate::partition::run(
                number,
                Arc::clone(&self.consumer),
                Arc::clone(&self.gateway),
                received,
            );
            Partition {
                window,
                records,
                next: 0,
                is_paused: false,
                task: self.tasks.spawn(task),
            }
        });
        let window = Arc::clone(&partition.window).acquire_owned();
        let budget = Arc::clone(&self.budget).acquire_many_owned(request.kib().min(BUDGET_KIB));
        let permits = timeout(FULL_TIMEOUT, async {
            (window.await.ok(), budget.await.ok())
        })
        .await
        .ok();
        partition.next = offset + 1;
        if permits.is_none() && !partition.is_paused {
            partition.is_paused = true;
            self.consumer
                .pause(&list(&self.gateway.binding, number))
                .map_err(io::Error::other)?;
            self.count_paused();
        }
        // The task runs until its sender is dropped.
        let partition = self.partitions.get(&number).expect("it was inserted above");
        partition
            .records
            .send((offset, request, permits))
            .map_err(|_closed| io::Error::other("a partition's task ended"))
    }

    /// Resumes paused partitions that have capacity again.
    fn resume(&mut self) -> io::Result<()> {
        let has_budget = self.budget.available_permits() >= BUDGET_KIB as usize / 2;
        let has_capacity = |partition: &Partition| {
            has_budget && partition.window.available_permits() >= WINDOW / 2
        };
        let paused = self
            .partitions
            .iter_mut()
            .filter(|(_, partition)| partition.is_paused && has_capacity(partition));
        let mut resumed = false;
        for (number, partition) in paused {
            partition.is_paused = false;
            resumed = true;
            self.consumer
                .resume(&list(&self.gateway.binding, *number))
                .map_err(io::Error::other)?;
        }
        if resumed {
            self.count_paused();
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
                let _forgotten = self
                    .consumer
                    .resume(&list(&self.gateway.binding, *number))
                    .is_err();
            }
        }
        self.count_paused();
    }

    fn count_paused(&self) {
        let paused = self
            .partitions
            .values()
            .filter(|partition| partition.is_paused)
            .count();
        let gauge = self
            .gateway
            .metrics
            .paused
            .with_label_values(&labels(&self.gateway.binding));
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

fn list(binding: &Binding, partition: i32) -> TopicPartitionList {
    let mut list = TopicPartitionList::with_capacity(1);
    list.add_partition(&binding.topic, partition);
    list
}
