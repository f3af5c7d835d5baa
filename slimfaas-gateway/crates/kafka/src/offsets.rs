//! Asks the brokers for the partitions of a binding, its group's offsets and its lag. Each function
//! blocks for several round trips.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use slimfaas_platform::clock::{self, Instant};

use crate::client::{ClientSettings, ConnectorContext, is_undecodable};
use crate::delivery::RecordOutcome;
use crate::metrics::{ConnectorMetrics, labels};
use crate::options::DeliveryMode;
use crate::topics::{PartitionId, Topics};

/// Returns each partition of the binding's topics, with its committed offset if it has one.
pub(crate) fn committed(
    consumer: &impl Consumer<ConnectorContext>,
    settings: &ClientSettings,
) -> KafkaResult<BTreeMap<PartitionId, Option<i64>>> {
    let partitions = fetch_partitions(consumer, settings)?;
    let positions = consumer.committed_offsets(partitions, settings.timeout)?;

    let mut offsets = BTreeMap::new();
    for position in positions.elements() {
        // The request can succeed as a whole and still fail for one partition.
        position.error()?;

        let id = PartitionId {
            topic: position.topic().to_owned(),
            number: position.partition(),
        };
        let offset = match position.offset() {
            Offset::Offset(offset) => Some(offset),
            _ => None,
        };
        offsets.insert(id, offset);
    }
    Ok(offsets)
}

/// Fails if the binding has no topic.
fn fetch_partitions(
    consumer: &impl Consumer<ConnectorContext>,
    settings: &ClientSettings,
) -> KafkaResult<TopicPartitionList> {
    let topics = &settings.binding.topics;
    let name = match topics {
        Topics::Name(name) => Some(name.as_str()),
        Topics::Pattern(_) => None,
    };
    let metadata = consumer.fetch_metadata(name, settings.timeout)?;

    let mut partitions = TopicPartitionList::new();
    for topic in metadata.topics() {
        if !topics.contains(topic.name()) {
            continue;
        }
        if let Some(error) = topic.error() {
            return Err(KafkaError::MetadataFetch(error.into()));
        }
        for partition in topic.partitions() {
            partitions.add_partition(topic.name(), partition.id());
        }
    }

    if partitions.count() == 0 {
        let code = RDKafkaErrorCode::UnknownTopicOrPartition;
        return Err(KafkaError::MetadataFetch(code));
    }
    Ok(partitions)
}

/// A consumer group's lag and committed offsets, summed over all partitions.
#[derive(Default)]
pub(crate) struct Lag {
    pub(crate) pending_records: i64,
    /// Only its changes are meaningful: they show that the group is consuming.
    pub(crate) offset_sum: i64,
    pub(crate) longest_stall: Option<Stall>,
}

/// A partition that has records pending, and whose committed offset does not move.
pub(crate) struct Stall {
    pub(crate) partition: PartitionId,
    pub(crate) offset: i64,
    pub(crate) duration: Duration,
}

/// The known contents of the log after a partition's committed offset.
#[derive(Clone, Copy)]
enum Backlog {
    /// The group is consuming, so the log was not read.
    Unread,
    /// Up to this offset there are only transaction markers and aborted records.
    EmptyUntil(i64),
    RecordsSince(Instant),
}

/// Measures the lag of a binding.
pub(crate) struct LagReader {
    consumer: BaseConsumer<ConnectorContext>,
    settings: ClientSettings,
    /// The next offset and the backlog of each partition at the last measurement.
    partitions: BTreeMap<PartitionId, (i64, Backlog)>,
}

impl LagReader {
    pub(crate) fn connect(settings: ClientSettings) -> io::Result<Self> {
        Ok(Self {
            consumer: settings.connect_monitor()?,
            settings,
            partitions: BTreeMap::new(),
        })
    }

    pub(crate) fn measure(&mut self, metrics: &ConnectorMetrics) -> KafkaResult<Lag> {
        // Runs the client's callbacks, for example for a failed authentication.
        let _ = self.consumer.poll(Duration::ZERO);
        let offsets = committed(&self.consumer, &self.settings)?;
        self.partitions.retain(|id, _| offsets.contains_key(id));

        // A function's own consumer applies `latest` to each partition without an offset.
        let binding = &self.settings.binding;
        let is_new_group = offsets.values().all(Option::is_none);
        let starts_at_end = binding.starts_at_end
            && (is_new_group || matches!(binding.delivery, DeliveryMode::Wake(_)));

        let mut lag = Lag::default();
        for (id, committed_offset) in offsets {
            let (log_start, log_end) =
                self.consumer
                    .fetch_watermarks(&id.topic, id.number, self.settings.timeout)?;
            if let Some(offset) = committed_offset {
                self.report_expired(&id, offset, log_start, metrics);
            }

            let next_offset = match committed_offset {
                // Retention or truncation may have removed the committed offset from the log.
                Some(offset) => offset.max(log_start).min(log_end),
                None if starts_at_end => log_end,
                None => log_start,
            };

            let backlog = self.backlog(&id, next_offset, log_end);
            self.partitions.insert(id.clone(), (next_offset, backlog));
            lag.add(id, next_offset, log_end, backlog);
        }
        Ok(lag)
    }

    /// Counts and logs the records that Kafka has deleted before the group committed them, unless
    /// an earlier measurement has.
    fn report_expired(
        &self,
        id: &PartitionId,
        committed_offset: i64,
        log_start: i64,
        metrics: &ConnectorMetrics,
    ) {
        let first_offset = match self.partitions.get(id) {
            Some(&(_, Backlog::EmptyUntil(accounted)) | &(accounted, _)) => {
                committed_offset.max(accounted)
            }
            None => committed_offset,
        };
        let Ok(count @ 1..) = u64::try_from(log_start - first_offset) else {
            return;
        };

        let binding = &self.settings.binding;
        let labels = [&labels(binding)[..], &[RecordOutcome::Expired.into()]].concat();
        metrics.records.with_label_values(&labels).inc_by(count);
        tracing::warn!(
            topic = id.topic,
            partition = id.number,
            group = binding.group,
            offset = first_offset,
            count,
            "Kafka deleted records before they were committed: check the topic's retention"
        );
    }

    /// Finds out whether the offsets up to `log_end` have records. A consumer never commits the
    /// transaction marker after the last record, which would otherwise be lag for ever.
    fn backlog(&self, id: &PartitionId, next_offset: i64, log_end: i64) -> Backlog {
        if next_offset == log_end {
            return Backlog::EmptyUntil(log_end);
        }

        match self.partitions.get(id) {
            Some(&(previous_offset, _)) if previous_offset != next_offset => Backlog::Unread,
            Some(&(_, known @ Backlog::RecordsSince(_))) => known,
            Some(&(_, known @ Backlog::EmptyUntil(end))) if end == log_end => known,
            _ => match self.has_record(id, next_offset) {
                Ok(false) => Backlog::EmptyUntil(log_end),
                // A user who may only describe the topic gets the difference of the offsets.
                Ok(true)
                | Err(KafkaError::MessageConsumption(RDKafkaErrorCode::TopicAuthorizationFailed)) => {
                    Backlog::RecordsSince(clock::now())
                }
                Err(error) if is_undecodable(error.rdkafka_error_code()) => {
                    Backlog::RecordsSince(clock::now())
                }
                Err(_) => Backlog::Unread,
            },
        }
    }

    /// Reads a partition from `offset` to its next record or its end.
    fn has_record(&self, id: &PartitionId, offset: i64) -> KafkaResult<bool> {
        let mut position = TopicPartitionList::new();
        position.add_partition_offset(&id.topic, id.number, Offset::Offset(offset))?;

        self.consumer.assign(&position)?;
        let found = match self.consumer.poll(self.settings.timeout) {
            Some(Ok(_record)) => Ok(true),
            Some(Err(KafkaError::PartitionEOF(number))) if number == id.number => Ok(false),
            Some(Err(error)) => Err(error),
            None => Err(KafkaError::NoMessageReceived),
        };
        self.consumer.unassign()?;
        found
    }
}

impl Lag {
    fn add(&mut self, partition: PartitionId, next_offset: i64, log_end: i64, backlog: Backlog) {
        self.offset_sum += next_offset;
        if !matches!(backlog, Backlog::EmptyUntil(_)) {
            self.pending_records += log_end - next_offset;
        }

        let Backlog::RecordsSince(since) = backlog else {
            return;
        };
        let duration = since.elapsed();
        let longest = self.longest_stall.as_ref();
        if longest.is_none_or(|longest| duration > longest.duration) {
            self.longest_stall = Some(Stall {
                partition,
                offset: next_offset,
                duration,
            });
        }
    }
}
