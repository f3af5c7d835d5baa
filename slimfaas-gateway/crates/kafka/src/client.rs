//! Kafka's client: its properties, and what it reports.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel};
use rdkafka::consumer::{BaseConsumer, ConsumerContext, Rebalance};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use slimfaas_model::problem::Problem;
use slimfaas_runtime::clock::{self, Instant};
use tokio::sync::mpsc::UnboundedSender;

use crate::options::{Binding, KafkaOptions};

/// The same error is not logged again within this time.
const REPEAT: Duration = Duration::from_secs(60);

/// Not reported: what follows from the error of each broker, and what lasts while a broker starts.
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
    // Read ahead at most so much, over all partitions. The defaults are 64 MB and more.
    ("queued.max.messages.kbytes", "8192"),
    ("queued.min.messages", "5000"),
    ("fetch.max.bytes", "8388608"),
    // A missing topic, or a right that was granted, is noticed within this time instead of five minutes.
    ("topic.metadata.refresh.interval.ms", "10000"),
    ("reconnect.backoff.max.ms", "5000"),
    // The partitions of a process that was killed go to another after this time instead of 45 s.
    ("session.timeout.ms", "10000"),
    ("partition.assignment.strategy", "cooperative-sticky"),
    ("socket.keepalive.enable", "true"),
];

/// How to connect for one binding.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) binding: Arc<Binding>,
    pub(crate) timeout: Duration,
    pub(crate) check_interval: Duration,
    properties: BTreeMap<String, String>,
    reported: Arc<Reported>,
}

impl Settings {
    pub(crate) fn new(options: &KafkaOptions, binding: &Arc<Binding>) -> Self {
        let start = if binding.starts_at_end { "latest" } else { "earliest" };
        let own = [
            ("group.id", &*binding.group),
            ("auto.offset.reset", start),
            // Offsets are stored once the gateway has their records. The client commits stored offsets, also before it
            // gives a partition away.
            ("enable.auto.commit", "true"),
            ("auto.commit.interval.ms", "200"),
            ("enable.auto.offset.store", "false"),
        ];
        let text = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let mut properties: BTreeMap<String, String> = DEFAULTS.iter().map(text).collect();
        properties.extend(options.properties.clone());
        properties.extend(own.iter().map(text));
        let reported = Arc::new(Reported { binding: Arc::clone(binding), errors: Mutex::default() });
        let (timeout, check_interval) = (options.kafka_timeout, options.check_interval);
        Self { binding: Arc::clone(binding), timeout, check_interval, properties, reported }
    }

    /// A consumer that reports the partitions which it loses to `revoked`.
    pub(crate) fn connect<C: FromClientConfigAndContext<ConnectorContext>>(
        &self,
        revoked: Option<UnboundedSender<Vec<i32>>>,
    ) -> io::Result<C> {
        let config: ClientConfig = self.properties.clone().into_iter().collect();
        let context = ConnectorContext { reported: Arc::clone(&self.reported), revoked };
        config.create_with_context(context).map_err(io::Error::other)
    }

    pub(crate) fn report(&self, error: &KafkaError, reason: &str) {
        self.reported.report(error, reason);
    }

    /// Something works again: the next error is logged at once.
    pub(crate) fn recovered(&self) {
        let mut errors = self.reported.errors.lock();
        if !errors.is_empty() {
            errors.clear();
            tracing::info!(topic = self.binding.topic, group = self.binding.group, "connected to Kafka again");
        }
    }
}

/// Properties that the client rejects, each by itself, and then all together.
pub(crate) fn check(options: &KafkaOptions) -> Vec<Problem> {
    let rejected = |(name, value): (&String, &String)| {
        let error = ClientConfig::new().set(name, value).create_native_config().err()?;
        let reason = match error {
            KafkaError::ClientConfig(_, reason, ..) => reason,
            other => other.to_string(),
        };
        Some(Problem::new(name, reason.trim_end_matches('\0')))
    };
    let problems: Vec<Problem> = options.properties.iter().filter_map(rejected).collect();
    if !problems.is_empty() {
        return problems;
    }
    // A combination may be invalid too, such as a mechanism without a password.
    let binding = options.bindings.first().map(|binding| Settings::new(options, &Arc::new(binding.clone())));
    let failure = binding.and_then(|settings| settings.connect::<BaseConsumer<_>>(None).err());
    failure.map(|error| Problem::new("Kafka", error.to_string())).into_iter().collect()
}

/// Receives what the client reports.
pub(crate) struct ConnectorContext {
    reported: Arc<Reported>,
    revoked: Option<UnboundedSender<Vec<i32>>>,
}

impl ClientContext for ConnectorContext {
    fn log(&self, _level: RDKafkaLogLevel, facility: &str, message: &str) {
        // What matters comes as an error too.
        tracing::debug!(target: "librdkafka", facility, "{message}");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.reported.report(&error, reason);
    }
}

impl ConsumerContext for ConnectorContext {
    fn pre_rebalance(&self, _consumer: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let (Rebalance::Revoke(partitions), Some(revoked)) = (rebalance, &self.revoked) {
            let partitions = partitions.elements().iter().map(|element| element.partition()).collect();
            // Without a receiver the consumer ends.
            let _ended = revoked.send(partitions).is_err();
        }
    }
}

/// Errors of a binding, and when each was last logged.
struct Reported {
    binding: Arc<Binding>,
    errors: Mutex<BTreeMap<String, Instant>>,
}

impl Reported {
    fn report(&self, error: &KafkaError, reason: &str) {
        let code = error.rdkafka_error_code();
        if code.is_some_and(|code| EXPECTED.contains(&code)) {
            return;
        }
        let key = code.map_or_else(|| error.to_string(), |code| format!("{code:?}"));
        let now = clock::now();
        let mut errors = self.errors.lock();
        if errors.get(&key).is_some_and(|last| now.duration_since(*last) < REPEAT) {
            return;
        }
        errors.insert(key, now);
        drop(errors);
        let Binding { topic, group, .. } = &*self.binding;
        tracing::warn!(topic, group, %error, reason, "{}; will retry", describe(code));
    }
}

/// What failed, and what to check.
fn describe(code: Option<RDKafkaErrorCode>) -> &'static str {
    use RDKafkaErrorCode as Code;
    match code {
        Some(Code::BrokerTransportFailure | Code::Resolve | Code::OperationTimedOut) => {
            "failed to connect to Kafka: check Kafka__BootstrapServers and Kafka__SecurityProtocol"
        }
        Some(Code::Authentication | Code::SaslAuthenticationFailed) => {
            "Kafka rejects the user or the password: check sasl.username and sasl.password"
        }
        Some(Code::SSL) => "failed to establish TLS with Kafka: check ssl.ca.location and the broker's certificate",
        Some(Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownPartition) => "the topic does not exist",
        Some(Code::TopicAuthorizationFailed) => {
            "the user may not read the topic: grant the operations Read and Describe on it"
        }
        Some(Code::GroupAuthorizationFailed) => {
            "the user may not use the consumer group: grant the operation Read on it"
        }
        _ => "Kafka reports an error",
    }
}
