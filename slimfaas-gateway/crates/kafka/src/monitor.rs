//! Measures consumer group lag, and wakes functions that consume a topic themselves.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain::Watch;
use tokio::task::JoinError;
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::client::{ClientSettings, ConnectorContext};
use crate::gateway::GatewayClient;
use crate::metrics::{self, labels};
use crate::options::DeliveryMode;
use crate::wake::WakeState;

/// A consumer group's lag and committed offsets, summed over all partitions.
struct Lag {
    pending_records: i64,
    /// Only its changes are meaningful: they show that the group is consuming.
    offset_sum: i64,
}

/// Checks the lag of a binding periodically, until the drain.
pub(crate) async fn run(
    settings: ClientSettings,
    gateway: Arc<GatewayClient>,
    mut stop: Watch,
) -> io::Result<()> {
    let mut timer = interval(settings.check_interval);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut monitor = LagMonitor::connect(settings, gateway)?;

    loop {
        // A measurement blocks while the brokers are unreachable, which must not delay the drain.
        let measurement = tokio::select! {
            () = stop.signaled() => return Ok(()),
            joined = monitor.next_measurement(&mut timer) => joined.map_err(io::Error::other)?,
        };

        match measurement {
            Ok(lag) => {
                monitor.record(&lag);
                monitor.wake_if_needed(&lag).await;
            }
            Err(error) => monitor.record_failure(&error),
        }
    }
}

struct LagMonitor {
    consumer: Arc<BaseConsumer<ConnectorContext>>,
    settings: ClientSettings,
    gateway: Arc<GatewayClient>,
    wake_state: WakeState,
    last_offset_sum: Option<i64>,
}

impl LagMonitor {
    fn connect(settings: ClientSettings, gateway: Arc<GatewayClient>) -> io::Result<Self> {
        Ok(Self {
            consumer: Arc::new(settings.connect(None)?),
            settings,
            gateway,
            wake_state: WakeState::default(),
            last_offset_sum: None,
        })
    }

    /// Waits for the next check, and measures the lag on a blocking thread.
    async fn next_measurement(
        &self,
        timer: &mut Interval,
    ) -> Result<Result<Lag, KafkaError>, JoinError> {
        timer.tick().await;

        let consumer = Arc::clone(&self.consumer);
        let settings = self.settings.clone();
        tokio::task::spawn_blocking(move || measure(&consumer, &settings)).await
    }

    fn record(&mut self, lag: &Lag) {
        let metrics = &self.gateway.metrics;
        let labels = labels(&self.settings.binding);
        metrics
            .pending
            .with_label_values(&labels)
            .set(lag.pending_records);

        let previous = self.last_offset_sum.replace(lag.offset_sum);
        if previous.is_some_and(|previous| previous != lag.offset_sum) {
            let now = clock::utc().timestamp();
            metrics.last_activity.with_label_values(&labels).set(now);
        }
    }

    fn record_failure(&self, error: &KafkaError) {
        self.settings
            .report(error, "failed to read the group's offsets");

        // The lag is unknown, and zero would be misleading. The series may be absent already.
        let labels = labels(&self.settings.binding);
        let _ = self.gateway.metrics.pending.remove_label_values(&labels);
    }

    /// Wakes a function that reads the topic itself, if its wake rule applies to `lag`.
    async fn wake_if_needed(&mut self, lag: &Lag) {
        let binding = &self.settings.binding;
        let DeliveryMode::Wake(rule) = &binding.delivery else {
            return;
        };
        // A successful measurement shows that the brokers are reachable. The other delivery modes
        // learn that from their consumer, which this mode does not have.
        self.settings.record_recovery();

        let now = Tick::of(clock::now());
        let wake_reason =
            self.wake_state
                .try_begin_wake(rule, lag.pending_records, lag.offset_sum, now);
        let Some(reason) = wake_reason else {
            return;
        };

        let function = &binding.target;
        let reason: &str = reason.into();
        match self.gateway.wake().await {
            Ok(()) => {
                tracing::info!(
                    function,
                    reason,
                    pending = lag.pending_records,
                    "woke the function"
                );
                metrics::count(&self.gateway.metrics.wakeups, binding, reason);
            }
            Err(error) => {
                tracing::warn!(
                    function,
                    reason,
                    error = format!("{error:#}"),
                    "failed to wake the function; will retry"
                );
                // The next measurement must be able to retry.
                self.wake_state.cancel_cooldown();
            }
        }
    }
}

/// Measures the lag. Blocks for several round trips to the brokers.
fn measure(
    consumer: &BaseConsumer<ConnectorContext>,
    settings: &ClientSettings,
) -> Result<Lag, KafkaError> {
    let topic = &settings.binding.topic;
    let timeout = settings.timeout;

    // Runs the client's callbacks, for example for a failed authentication.
    let _ = consumer.poll(Duration::ZERO);
    let partitions = fetch_partitions(consumer, topic, timeout)?;
    let committed = consumer.committed_offsets(partitions, timeout)?;

    let mut lag = Lag {
        pending_records: 0,
        offset_sum: 0,
    };
    for position in committed.elements() {
        // The request can succeed as a whole and still fail for one partition.
        position.error()?;

        let (log_start, log_end) =
            consumer.fetch_watermarks(topic, position.partition(), timeout)?;
        let next_offset = match position.offset() {
            // Retention or truncation may have removed the committed offset from the log.
            Offset::Offset(committed_offset) => committed_offset.clamp(log_start, log_end),
            // Without a committed offset the group begins where its binding says.
            _ if settings.binding.starts_at_end => log_end,
            _ => log_start,
        };
        lag.pending_records += log_end - next_offset;
        lag.offset_sum += next_offset;
    }
    Ok(lag)
}

fn fetch_partitions(
    consumer: &BaseConsumer<ConnectorContext>,
    topic: &str,
    timeout: Duration,
) -> Result<TopicPartitionList, KafkaError> {
    let metadata = consumer.fetch_metadata(Some(topic), timeout)?;

    let mut partitions = TopicPartitionList::new();
    for topic_metadata in metadata.topics() {
        if let Some(error) = topic_metadata.error() {
            return Err(KafkaError::MetadataFetch(error.into()));
        }
        for partition in topic_metadata.partitions() {
            partitions.add_partition(topic, partition.id());
        }
    }
    Ok(partitions)
}
