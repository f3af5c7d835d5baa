//! Applies `StartAt=latest` once: a new group commits the ends of all partitions. From then on, a
//! partition without an offset was added later, and is read from its start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use slimfaas_platform::workers::unless_panicked;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::client::{ClientSettings, KafkaConsumer};
use crate::offsets;
use crate::topics::PartitionId;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The offsets at which a new group starts.
pub(crate) struct StartOffsets {
    consumer: Arc<KafkaConsumer>,
    settings: ClientSettings,
    /// `None` once the group has offsets.
    uncommitted: Mutex<Option<BTreeMap<PartitionId, i64>>>,
}

impl StartOffsets {
    /// Finds the start offsets, and tries to commit them. Waits for as long as the brokers are unreachable.
    pub(crate) async fn find(
        consumer: &Arc<KafkaConsumer>,
        settings: &ClientSettings,
    ) -> Arc<Self> {
        let start = Arc::new(Self {
            consumer: Arc::clone(consumer),
            settings: settings.clone(),
            uncommitted: Mutex::default(),
        });
        if settings.binding.starts_at_end {
            start.retry(Self::try_find).await;
            start.commit().await;
        }
        start
    }

    /// Returns whether no start offset remains to be committed.
    pub(crate) fn are_committed(&self) -> bool {
        self.uncommitted.lock().is_none()
    }

    /// Tries once to commit the start offsets. While the group has other members, that succeeds
    /// only after this consumer has joined.
    async fn commit(self: &Arc<Self>) {
        self.attempt(Self::try_commit).await;
    }

    /// Commits the start offsets, and waits for as long as that fails.
    pub(crate) async fn commit_eventually(self: Arc<Self>) {
        self.retry(Self::try_commit).await;
    }

    /// Commits the start offsets before the first record of an assignment can be: an offset of one
    /// partition alone would make the others look as if they were added later. If that fails, the
    /// assignment itself gets the offsets.
    pub(crate) async fn prepare(self: &Arc<Self>, assignment: &mut TopicPartitionList) {
        self.commit().await;

        for (id, offset) in self.uncommitted.lock().iter().flatten() {
            // Fails for the partitions of other members.
            let _ = assignment.set_partition_offset(&id.topic, id.number, Offset::Offset(*offset));
        }
    }

    async fn retry(self: &Arc<Self>, step: fn(&Self) -> KafkaResult<()>) {
        while !self.attempt(step).await {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Runs a step on a blocking thread, and returns whether it succeeded.
    async fn attempt(self: &Arc<Self>, step: fn(&Self) -> KafkaResult<()>) -> bool {
        let start = Arc::clone(self);
        let result = unless_panicked(spawn_blocking(move || step(&start)).await);

        // The monitor asks the same questions, and logs what fails.
        if let Some(Err(error)) = &result {
            tracing::debug!(%error, "failed to set the start offsets");
        }
        matches!(result, Some(Ok(())))
    }

    fn try_find(&self) -> KafkaResult<()> {
        let offsets = match offsets::committed(&*self.consumer, &self.settings) {
            Ok(offsets) => offsets,
            // All records of a topic that is created later are new.
            Err(KafkaError::MetadataFetch(RDKafkaErrorCode::UnknownTopicOrPartition)) => {
                BTreeMap::new()
            }
            Err(error) => return Err(error),
        };
        if offsets.values().any(Option::is_some) {
            return Ok(());
        }

        let mut ends = BTreeMap::new();
        for id in offsets.into_keys() {
            let (_, log_end) =
                self.consumer
                    .fetch_watermarks(&id.topic, id.number, self.settings.timeout)?;
            ends.insert(id, log_end);
        }
        *self.uncommitted.lock() = Some(ends);
        Ok(())
    }

    fn try_commit(&self) -> KafkaResult<()> {
        let Some(ends) = self.uncommitted.lock().clone() else {
            return Ok(());
        };

        let mut list = TopicPartitionList::new();
        for (id, committed_offset) in offsets::committed(&*self.consumer, &self.settings)? {
            if committed_offset.is_none() {
                let offset = ends.get(&id).copied().unwrap_or(0);
                list.add_partition_offset(&id.topic, id.number, Offset::Offset(offset))?;
            }
        }
        if list.count() > 0 {
            self.consumer.commit(&list, CommitMode::Sync)?;
        }

        *self.uncommitted.lock() = None;
        Ok(())
    }
}
