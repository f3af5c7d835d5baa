//! Configures the librdkafka client and logs its errors.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, ConsumerContext, Rebalance, StreamConsumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use slimfaas_model::problem::Problem;
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::mpsc::UnboundedSender;

use crate::options::{Binding, KafkaOptions};

pub(crate) type KafkaConsumer = StreamConsumer<ConnectorContext>;

/// Minimum interval between log lines for the same error.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Errors that are not logged: they repeat the per-broker errors, or are transient while a broker
/// starts.
const EXPECTED: &[RDKafkaErrorCode] = &[
    RDKafkaErrorCode::AllBrokersDown,
    RDKafkaErrorCode::CoordinatorLoadInProgress,
    RDKafkaErrorCode::CoordinatorNotAvailable,
    RDKafkaErrorCode::NotCoordinator,
    RDKafkaErrorCode::WaitingForCoordinator,
];

/// Properties that a file may override.
const DEFAULTS: &[(&str, &str)] = &[
    ("client.id", "slimfaas-kafka"),
    // Limits prefetching over all partitions. The defaults are 64 MB and more.
    ("queued.max.messages.kbytes", "8192"),
    ("queued.min.messages", "5000"),
    ("fetch.max.bytes", "8388608"),
    // A missing topic or a granted ACL is noticed within this time instead of five minutes.
    ("topic.metadata.refresh.interval.ms", "10000"),
    ("reconnect.backoff.max.ms", "5000"),
    // The partitions of a process that was killed go to another after this time instead of 45 s.
    ("session.timeout.ms", "10000"),
    ("partition.assignment.strategy", "cooperative-sticky"),
    ("socket.keepalive.enable", "true"),
];

/// Properties that no file overrides. Offsets are stored once the gateway has their records. The
/// client commits stored offsets periodically, and before it gives a partition away.
const COMMIT_PROPERTIES: &[(&str, &str)] = &[
    ("enable.auto.commit", "true"),
    ("auto.commit.interval.ms", "200"),
    ("enable.auto.offset.store", "false"),
];

/// The Kafka client settings of one binding.
#[derive(Clone)]
pub(crate) struct ClientSettings {
    pub(crate) binding: Arc<Binding>,
    pub(crate) timeout: Duration,
    pub(crate) check_interval: Duration,
    properties: BTreeMap<String, String>,
    error_log: Arc<ErrorLog>,
}

impl ClientSettings {
    pub(crate) fn new(options: &KafkaOptions, binding: &Arc<Binding>) -> Self {
        let error_log = ErrorLog {
            binding: Arc::clone(binding),
            errors: Mutex::default(),
        };

        Self {
            binding: Arc::clone(binding),
            timeout: options.kafka_timeout,
            check_interval: options.check_interval,
            properties: client_properties(options, binding),
            error_log: Arc::new(error_log),
        }
    }

    /// Creates a consumer that sends the numbers of revoked partitions to `revoked`.
    pub(crate) fn connect<C: FromClientConfigAndContext<ConnectorContext>>(
        &self,
        revoked: Option<UnboundedSender<Vec<i32>>>,
    ) -> io::Result<C> {
        let config: ClientConfig = self.properties.clone().into_iter().collect();
        let context = ConnectorContext {
            error_log: Arc::clone(&self.error_log),
            revoked,
        };
        config
            .create_with_context(context)
            .map_err(io::Error::other)
    }

    pub(crate) fn report(&self, error: &KafkaError, reason: &str) {
        self.error_log.report(error, reason);
    }

    /// Records a successful operation, so that the next error is logged immediately.
    pub(crate) fn record_recovery(&self) {
        let mut errors = self.error_log.errors.lock();
        if !errors.is_empty() {
            errors.clear();
            tracing::info!(
                topic = self.binding.topic,
                group = self.binding.group,
                "connected to Kafka again"
            );
        }
    }
}

/// Merges the properties of a binding's client; later ones take precedence.
fn client_properties(options: &KafkaOptions, binding: &Binding) -> BTreeMap<String, String> {
    let start = if binding.starts_at_end {
        "latest"
    } else {
        "earliest"
    };
    let configured = options
        .properties
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));

    DEFAULTS
        .iter()
        .copied()
        .chain(configured)
        .chain(COMMIT_PROPERTIES.iter().copied())
        .chain([("group.id", &*binding.group), ("auto.offset.reset", start)])
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Validates the client properties, first individually and then in combination.
pub(crate) fn check(options: &KafkaOptions) -> Vec<Problem> {
    let problems: Vec<Problem> = options
        .properties
        .iter()
        .filter_map(|(name, value)| check_property(name, value).err())
        .collect();
    if !problems.is_empty() {
        return problems;
    }

    // A combination may be invalid too, such as a mechanism without a password.
    let Some(binding) = options.bindings.first() else {
        return Vec::new();
    };
    let settings = ClientSettings::new(options, &Arc::new(binding.clone()));
    match settings.connect::<BaseConsumer<_>>(None) {
        Ok(_consumer) => Vec::new(),
        Err(error) => vec![Problem::new("Kafka", error.to_string())],
    }
}

fn check_property(name: &str, value: &str) -> Result<(), Problem> {
    let reason = match ClientConfig::new().set(name, value).create_native_config() {
        Ok(_config) => return Ok(()),
        Err(KafkaError::ClientConfig(_, reason, ..)) => reason,
        Err(error) => error.to_string(),
    };
    Err(Problem::new(name, reason.trim_end_matches('\0')))
}

/// Receives the client's log, error and rebalance callbacks.
pub(crate) struct ConnectorContext {
    error_log: Arc<ErrorLog>,
    revoked: Option<UnboundedSender<Vec<i32>>>,
}

impl ClientContext for ConnectorContext {
    fn log(&self, _level: RDKafkaLogLevel, facility: &str, message: &str) {
        // Important messages also arrive as errors.
        tracing::debug!(target: "librdkafka", facility, "{message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.error_log.report(&error, reason);
    }
}

impl ConsumerContext for ConnectorContext {
    fn pre_rebalance(&self, _consumer: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let (Rebalance::Revoke(partitions), Some(revoked)) = (rebalance, &self.revoked) {
            let partitions = partitions
                .elements()
                .iter()
                .map(|element| element.partition())
                .collect();
            // Fails only while the consumer is ending.
            let _ = revoked.send(partitions);
        }
    }
}

/// Errors of a binding, and when each was last logged.
struct ErrorLog {
    binding: Arc<Binding>,
    errors: Mutex<BTreeMap<String, Instant>>,
}

impl ErrorLog {
    fn report(&self, error: &KafkaError, reason: &str) {
        let code = error.rdkafka_error_code();
        if code.is_some_and(|code| EXPECTED.contains(&code)) {
            return;
        }

        let key = code.map_or_else(|| error.to_string(), |code| format!("{code:?}"));
        if self.may_log(key) {
            let Binding { topic, group, .. } = &*self.binding;
            tracing::warn!(topic, group, %error, reason, "{}; will retry", describe_error(code));
        }
    }

    /// Limits each kind of error to one line per [`ERROR_LOG_INTERVAL`].
    fn may_log(&self, key: String) -> bool {
        let now = clock::now();
        let mut errors = self.errors.lock();
        if let Some(last) = errors.get(&key)
            && now.duration_since(*last) < ERROR_LOG_INTERVAL
        {
            return false;
        }

        errors.insert(key, now);
        true
    }
}

/// Explains an error code and what to check.
fn describe_error(code: Option<RDKafkaErrorCode>) -> &'static str {
    use RDKafkaErrorCode as Code;

    match code {
        Some(Code::BrokerTransportFailure | Code::Resolve | Code::OperationTimedOut) => {
            "failed to connect to Kafka: check Kafka__BootstrapServers and Kafka__SecurityProtocol"
        }
        Some(Code::Authentication | Code::SaslAuthenticationFailed) => {
            "Kafka rejects the user or the password: check sasl.username and sasl.password"
        }
        Some(Code::SSL) => {
            "failed to establish TLS with Kafka: check ssl.ca.location and the broker's certificate"
        }
        Some(Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownPartition) => {
            "the topic does not exist"
        }
        Some(Code::TopicAuthorizationFailed) => {
            "the user may not read the topic: grant the operations Read and Describe on it"
        }
        Some(Code::GroupAuthorizationFailed) => {
            "the user may not use the consumer group: grant the operation Read on it"
        }
        _ => "Kafka reports an error",
    }
}
