//! Consumes the topics of one binding, and passes each partition's records to a task of its own.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::message::Message as _;
use rdkafka::topic_partition_list::TopicPartitionList;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::drain::Watch;
use slimfaas_platform::workers::unless_panicked;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet, spawn_blocking};
use tokio::time::{interval, sleep, timeout};

use crate::client::{AssignmentChange, ClientSettings, KafkaConsumer, is_undecodable};
use crate::delivery::Deliverer;
use crate::metrics::{self, labels};
use crate::partition::Partition;
use crate::record::{self, CopiedRecord};
use crate::start::StartOffsets;
use crate::topics::PartitionId;

/// Memory budget for the undelivered records of a binding, in KiB.
const BUDGET_KIB: u32 = 32 * 1024;
/// Poll interval for resuming paused partitions and for ending a revocation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for the requests in flight of revoked partitions. The group waits five minutes for
/// a member (`max.poll.interval.ms`).
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(240);
/// Maximum wait for the last commit and for leaving the group.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum age at which a client is replaced, which limits the rate of rebalances.
const CLIENT_AGE_MIN: Duration = Duration::from_secs(30);

/// The reason for closing a client that has had no fatal error.
enum CloseReason {
    Drain,
    OffsetFetchFailed { error: String },
}

/// Consumes the topics until the drain. Broker errors are logged and retried.
pub(crate) async fn run(
    settings: ClientSettings,
    deliverer: Arc<Deliverer>,
    mut stop: Watch,
) -> io::Result<()> {
    while !stop.is_draining() {
        match run_client(&settings, Arc::clone(&deliverer), &mut stop).await? {
            CloseReason::Drain => break,
            CloseReason::OffsetFetchFailed { error } => tracing::warn!(
                topic = settings.binding.topic,
                group = settings.binding.group,
                error,
                "failed to start reading partitions; joining the group again"
            ),
        }
    }
    Ok(())
}

/// Creates a client, consumes with it, and closes it.
async fn run_client(
    settings: &ClientSettings,
    deliverer: Arc<Deliverer>,
    stop: &mut Watch,
) -> io::Result<CloseReason> {
    let (change_sender, changes) = mpsc::unbounded_channel();
    let consumer = Arc::new(settings.connect_consumer(change_sender)?);
    let consumed = subscribe_and_consume(&consumer, changes, settings, deliverer, stop).await;

    // Dropping the consumer commits its offsets and leaves the group. That blocks for as long as the
    // broker does not answer, which must stop neither the other bindings nor the process's exit.
    let closing = spawn_blocking(move || drop(consumer));
    match timeout(CLOSE_TIMEOUT, closing).await {
        Ok(closed) => _ = unless_panicked(closed),
        Err(_elapsed) => tracing::warn!(
            topic = settings.binding.topic,
            "Kafka has not confirmed the last commit; its records may be delivered again"
        ),
    }
    consumed
}

/// Returns once the requests in flight have ended, and no task of the runtime has the `consumer`.
async fn subscribe_and_consume(
    consumer: &Arc<KafkaConsumer>,
    changes: mpsc::UnboundedReceiver<AssignmentChange>,
    settings: &ClientSettings,
    deliverer: Arc<Deliverer>,
    stop: &mut Watch,
) -> io::Result<CloseReason> {
    let start = tokio::select! {
        () = stop.signaled() => return Ok(CloseReason::Drain),
        start = StartOffsets::find(consumer, settings) => start,
    };
    let mut start_commit = JoinSet::new();
    start_commit.spawn(Arc::clone(&start).commit_eventually());

    consumer
        .subscribe(&[&settings.binding.topic])
        .map_err(io::Error::other)?;

    let mut assignment = PartitionAssignment {
        changes,
        consumer: Arc::clone(consumer),
        subscribed_at: clock::now(),
        deliverer,
        start,
        budget: Arc::new(Semaphore::new(BUDGET_KIB as usize)),
        partitions: BTreeMap::new(),
        revocation: None,
        tasks: JoinSet::new(),
    };
    let consumed = assignment.consume(settings, stop).await;

    start_commit.shutdown().await;
    assignment.close(stop).await;
    consumed
}

/// The partitions that this process reads.
struct PartitionAssignment {
    changes: mpsc::UnboundedReceiver<AssignmentChange>,
    consumer: Arc<KafkaConsumer>,
    subscribed_at: Instant,
    deliverer: Arc<Deliverer>,
    start: Arc<StartOffsets>,
    budget: Arc<Semaphore>,
    partitions: BTreeMap<PartitionId, Partition>,
    revocation: Option<Revocation>,
    tasks: JoinSet<()>,
}

/// Partitions that go to another member once their requests in flight have ended.
struct Revocation {
    partitions: TopicPartitionList,
    tasks: Vec<AbortHandle>,
    deadline: Instant,
}

impl PartitionAssignment {
    async fn consume(
        &mut self,
        settings: &ClientSettings,
        stop: &mut Watch,
    ) -> io::Result<CloseReason> {
        let consumer = Arc::clone(&self.consumer);
        let mut timer = interval(POLL_INTERVAL);

        loop {
            tokio::select! {
                // A change is handled before the next record, which may come from a new assignment.
                biased;
                Some(change) = self.changes.recv(), if self.revocation.is_none() => {
                    self.change(change).await?;
                }
                () = stop.signaled() => return Ok(CloseReason::Drain),
                Some(task_result) = self.tasks.join_next() => {
                    unless_panicked(task_result);
                }
                _ = timer.tick() => {
                    if let Some(reason) = self.reason_to_replace_client() {
                        return Ok(reason);
                    }
                    self.end_revocation_when_idle()?;
                    self.resume_partitions_with_capacity()?;
                }
                received = consumer.recv() => match received {
                    Ok(message) => {
                        settings.record_recovery();

                        let id = PartitionId {
                            topic: message.topic().to_owned(),
                            number: message.partition(),
                        };
                        let record = record::copy(&message);
                        // Frees librdkafka's buffer before the wait for permits.
                        drop(message);
                        self.accept(id, record).await?;
                    }
                    // The client is unusable; a restart creates another.
                    Err(error @ KafkaError::MessageConsumptionFatal(_)) => {
                        return Err(io::Error::other(error));
                    }
                    Err(error) if is_undecodable(error.rdkafka_error_code()) => {
                        let gateway = &self.deliverer.gateway;
                        metrics::count(&gateway.metrics.waits, &gateway.binding, "undecodable");
                    }
                    // The client's context has logged the error.
                    Err(_) => {}
                }
            }
        }
    }

    /// Returns a reason if the client has a partition that it will never read, and can be replaced.
    fn reason_to_replace_client(&self) -> Option<CloseReason> {
        let error = self.consumer.context().offset_fetch_error()?;

        // The next client would find later start offsets, and skip the records in between.
        if !self.start.are_committed() {
            return None;
        }
        if clock::now() < self.subscribed_at + CLIENT_AGE_MIN {
            return None;
        }

        let error = error.to_owned();
        Some(CloseReason::OffsetFetchFailed { error })
    }

    /// Sends a record to its partition's task, and pauses the partition if it can take no
    /// further records.
    async fn accept(&mut self, id: PartitionId, record: CopiedRecord) -> io::Result<()> {
        if self.is_being_revoked(&id) {
            return Ok(());
        }

        self.restart_if_rewound(&id, record.offset());
        let partition = self.partitions.entry(id.clone()).or_insert_with(|| {
            Partition::spawn(&id, &self.consumer, &self.deliverer, &mut self.tasks)
        });

        let kib = record.kib().min(BUDGET_KIB);
        let permits = partition.acquire_permits(&self.budget, kib).await;
        let must_pause = partition.send(record, permits)?;

        if must_pause && !partition.is_paused {
            partition.is_paused = true;
            let list = partition_list(&id);
            self.consumer.pause(&list).map_err(io::Error::other)?;
            self.update_paused_gauge();
        }
        Ok(())
    }

    /// Discards the state of a partition whose offsets went backwards.
    fn restart_if_rewound(&mut self, id: &PartitionId, offset: i64) {
        if let Some(partition) = self.partitions.get(id)
            && offset < partition.next_offset
        {
            tracing::warn!(
                topic = id.topic,
                partition = id.number,
                offset,
                "offsets were reset: the topic was recreated or truncated"
            );
            partition.task.abort();
            self.close_partition(id);
        }
    }

    /// Resumes paused partitions that can take records, once half of the budget is free.
    fn resume_partitions_with_capacity(&mut self) -> io::Result<()> {
        if self.budget.available_permits() < BUDGET_KIB as usize / 2 {
            return Ok(());
        }

        let mut has_resumed = false;
        for (id, partition) in &mut self.partitions {
            if partition.try_resume() {
                let list = partition_list(id);
                self.consumer.resume(&list).map_err(io::Error::other)?;
                has_resumed = true;
            }
        }

        if has_resumed {
            self.update_paused_gauge();
        }
        Ok(())
    }

    async fn change(&mut self, change: AssignmentChange) -> io::Result<()> {
        match change {
            AssignmentChange::Assign(mut partitions) => {
                self.start.prepare(&mut partitions).await;
                self.apply(&AssignmentChange::Assign(partitions))
            }
            AssignmentChange::Revoke(partitions) => {
                self.begin_revocation(partitions);
                self.end_revocation_when_idle()
            }
        }
    }

    fn apply(&self, change: &AssignmentChange) -> io::Result<()> {
        change.apply(&*self.consumer).map_err(io::Error::other)
    }

    fn begin_revocation(&mut self, partitions: TopicPartitionList) {
        let mut tasks = Vec::new();
        for element in partitions.elements() {
            let id = PartitionId {
                topic: element.topic().to_owned(),
                number: element.partition(),
            };
            tasks.extend(self.close_partition(&id));
        }

        // Partitions that were lost with the session have another reader already.
        let patience = if self.consumer.assignment_lost() {
            Duration::ZERO
        } else {
            REVOCATION_TIMEOUT
        };
        self.revocation = Some(Revocation {
            partitions,
            tasks,
            deadline: clock::now() + patience,
        });
    }

    fn is_being_revoked(&self, id: &PartitionId) -> bool {
        self.revocation.as_ref().is_some_and(|revocation| {
            let partition = revocation.partitions.find_partition(&id.topic, id.number);
            partition.is_some()
        })
    }

    /// Gives the revoked partitions away, which commits their offsets, unless they have requests in
    /// flight and time left.
    fn end_revocation_when_idle(&mut self) -> io::Result<()> {
        let Some(revocation) = self.revocation.take_if(|revocation| {
            revocation.tasks.iter().all(AbortHandle::is_finished)
                || clock::now() >= revocation.deadline
        }) else {
            return Ok(());
        };

        for task in &revocation.tasks {
            task.abort();
        }
        self.apply(&AssignmentChange::Revoke(revocation.partitions))
    }

    /// Closes a partition, and returns its task, which ends after the requests in flight.
    fn close_partition(&mut self, id: &PartitionId) -> Option<AbortHandle> {
        let partition = self.partitions.remove(id)?;
        if partition.is_paused {
            // It would still be paused when it is assigned again. Fails if the client has forgotten
            // it already.
            let _ = self.consumer.resume(&partition_list(id));
            self.update_paused_gauge();
        }
        Some(partition.task)
    }

    fn update_paused_gauge(&self) {
        let paused = self
            .partitions
            .values()
            .filter(|partition| partition.is_paused)
            .count();

        let gateway = &self.deliverer.gateway;
        let labels = labels(&gateway.binding);
        let gauge = gateway.metrics.paused.with_label_values(&labels);
        gauge.set(i64::try_from(paused).unwrap_or(i64::MAX));
    }

    /// Waits for in-flight requests, at most as long as a revocation or the drain does.
    async fn close(mut self, stop: &mut Watch) {
        self.partitions.clear();
        self.update_paused_gauge();
        tokio::select! {
            () = sleep(REVOCATION_TIMEOUT) => {}
            () = stop.forced() => {}
            () = async { while self.tasks.join_next().await.is_some() {} } => {}
        }
        self.tasks.shutdown().await;

        // The client cannot close while a change is pending. It applies further ones itself, and
        // leaves the group whether or not these succeed.
        self.changes.close();
        let _ = self.end_revocation_when_idle();
        while let Ok(change) = self.changes.try_recv() {
            let _ = self.apply(&change);
        }
    }
}

fn partition_list(id: &PartitionId) -> TopicPartitionList {
    let mut list = TopicPartitionList::with_capacity(1);
    list.add_partition(&id.topic, id.number);
    list
}

#[cfg(test)]
mod tests {
    use rdkafka::config::ClientConfig;
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
    use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
    use slimfaas_platform::drain;
    use slimfaas_platform::net::TcpListener;

    use super::*;
    use crate::connector::load_options;
    use crate::gateway::GatewayClient;

    const TIMEOUT: Duration = Duration::from_secs(120);

    fn produce_record(servers: &str) {
        let producer: BaseProducer = ClientConfig::new()
            .set("bootstrap.servers", servers)
            .create()
            .unwrap();
        let record = BaseRecord::to("orders").key("key").payload("order");
        producer.send(record).unwrap();
        producer.flush(TIMEOUT).unwrap();
    }

    async fn run_consumer(servers: &str, gateway_url: &str) -> io::Result<()> {
        let variables = [
            ("Kafka__BootstrapServers", servers),
            ("SlimFaas__BaseUrl", gateway_url),
            ("SlimFaasKafka__Bindings__0__Topic", "orders"),
            ("SlimFaasKafka__Bindings__0__ConsumerGroupId", "shop"),
            ("SlimFaasKafka__Bindings__0__FunctionName", "shop"),
            ("SlimFaasKafka__Bindings__0__Deliver", "Async"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let options = load_options(&variables.into()).unwrap();

        let gateway = GatewayClient::new(&options, &options.bindings[0], &Arc::default(), None);
        let settings = ClientSettings::new(&options, &gateway.binding);
        let (_trigger, stop) = drain::channel();
        run(settings, Arc::new(Deliverer::new(Arc::new(gateway))), stop).await
    }

    /// Uses librdkafka's mock, since a real broker cannot be made to fail just this request.
    #[tokio::test]
    async fn a_partition_is_read_after_a_failed_offset_fetch() {
        let cluster = MockCluster::new(1).unwrap();
        let servers = cluster.bootstrap_servers();
        produce_record(&servers);

        let coordinator_moved = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR;
        cluster.request_errors(RDKafkaApiKey::OffsetFetch, &[coordinator_moved]);

        let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", gateway.local_addr().unwrap());
        tokio::select! {
            result = run_consumer(&servers, &url) => panic!("the consumer ended: {result:?}"),
            connection = timeout(TIMEOUT, gateway.accept()) => {
                connection.expect("the consumer connects to deliver the record").unwrap();
            }
        }
    }
}
