//! Measures consumer group lag, and wakes functions that consume a topic themselves.

use std::io;
use std::sync::Arc;

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain::Watch;
use tokio::time::{MissedTickBehavior, interval};

use crate::client::{ClientSettings, ConnectorContext};
use crate::gateway::GatewayClient;
use crate::metrics::{self, labels};
use crate::options::DeliveryMode;
use crate::wake::WakeState;

/// A consumer group's lag and committed offsets, summed over all partitions.
struct Lag {
    pending: i64,
    committed: i64,
}

pub(crate) async fn run(
    settings: ClientSettings,
    gateway: Arc<GatewayClient>,
    mut stop: Watch,
) -> io::Result<()> {
    let consumer: Arc<BaseConsumer<ConnectorContext>> = Arc::new(settings.connect(None)?);
    let mut checks = interval(settings.check_interval);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen = WakeState::default();
    let mut last_committed = None;
    loop {
        tokio::select! {
            () = stop.signaled() => return Ok(()),
            _ = checks.tick() => {}
        }
        let (client, to_measure) = (Arc::clone(&consumer), settings.clone());
        let measured = tokio::task::spawn_blocking(move || measure(&client, &to_measure));
        let measured = tokio::select! {
            () = stop.signaled() => return Ok(()),
            measured = measured => measured.map_err(io::Error::other)?,
        };
        let lag = match measured {
            Ok(lag) => lag,
            Err(error) => {
                settings.report(&error, "failed to read the group's offsets");
                // The value is unknown, and zero would be misleading.
                gateway
                    .metrics
                    .pending
                    .remove_label_values(&labels(&settings.binding))
                    .ok();
                continue;
            }
        };
        gateway
            .metrics
            .pending
            .with_label_values(&labels(&settings.binding))
            .set(lag.pending);
        if last_committed
            .replace(lag.committed)
            .is_some_and(|last| last != lag.committed)
        {
            let seconds = i64::try_from(clock::unix_millis() / 1000).unwrap_or(i64::MAX);
            gateway
                .metrics
                .last_activity
                .with_label_values(&labels(&settings.binding))
                .set(seconds);
        }
        if let DeliveryMode::Wake(rule) = &settings.binding.delivery {
            settings.recovered();
            let Some(reason) = seen.check(rule, lag.pending, lag.committed, Tick::of(clock::now()))
            else {
                continue;
            };
            let function = &settings.binding.target;
            match gateway.wake().await {
                Ok(()) => {
                    tracing::info!(function, reason, pending = lag.pending, "woke the function");
                    metrics::count(&gateway.metrics.wakeups, &settings.binding, reason);
                }
                Err(error) => {
                    tracing::warn!(
                        function,
                        reason,
                        error = format!("{error:#}"),
                        "failed to wake the function; will retry"
                    );
                    seen.forget_wake();
                }
            }
        }
    }
}

/// Measures the lag. Blocks for several round trips to the brokers.
fn measure(
    consumer: &BaseConsumer<ConnectorContext>,
    settings: &ClientSettings,
) -> Result<Lag, KafkaError> {
    let (topic, timeout) = (&*settings.binding.topic, settings.timeout);
    // Runs the client's callbacks, for example for a failed authentication.
    let _nothing = consumer.poll(std::time::Duration::ZERO);
    let metadata = consumer.fetch_metadata(Some(topic), timeout)?;
    let mut partitions = TopicPartitionList::new();
    for found in metadata.topics() {
        if let Some(error) = found.error() {
            return Err(KafkaError::MetadataFetch(error.into()));
        }
        found.partitions().iter().for_each(|partition| {
            partitions.add_partition(topic, partition.id());
        });
    }
    let committed = consumer.committed_offsets(partitions, timeout)?;
    let mut lag = Lag {
        pending: 0,
        committed: 0,
    };
    for element in committed.elements() {
        element.error()?;
        let (low, high) = consumer.fetch_watermarks(topic, element.partition(), timeout)?;
        let next = match element.offset() {
            Offset::Offset(next) => next.clamp(low, high),
            // Without a committed offset the group begins where its binding says.
            _ if settings.binding.starts_at_end => high,
            _ => low,
        };
        lag.pending += high - next;
        lag.committed += next;
    }
    Ok(lag)
}
