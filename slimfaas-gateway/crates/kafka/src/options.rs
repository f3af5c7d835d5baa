//! Options of the connector, from environment variables. Names from SlimFaas (.NET) keep their
//! meaning; as there, a binding without `Deliver` only wakes its function.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use http::Uri;
use slimfaas_config::suggest;
use slimfaas_model::problem::Problem;

use crate::wake::WakeRule;

const BINDINGS: &str = "SlimFaasKafka__Bindings__";
const PREFIXES: &[&str] = &["SLIMFAASKAFKA__", "KAFKA__"];

/// Options that are properties of Kafka's client, with the names of librdkafka.
const PROPERTIES: &[(&str, &str)] = &[
    ("Kafka__BootstrapServers", "bootstrap.servers"),
    ("Kafka__ClientId", "client.id"),
    ("Kafka__AllowAutoCreateTopics", "allow.auto.create.topics"),
    ("Kafka__SecurityProtocol", "security.protocol"),
    ("Kafka__SaslMechanism", "sasl.mechanism"),
    ("Kafka__SaslUsername", "sasl.username"),
    ("Kafka__SaslPassword", "sasl.password"),
    ("Kafka__SslCaLocation", "ssl.ca.location"),
    ("Kafka__SslCertificateLocation", "ssl.certificate.location"),
    ("Kafka__SslKeyLocation", "ssl.key.location"),
];
const PROPERTIES_FILE: &str = "Kafka__PropertiesFile";
const CHECK_INTERVAL: &str = "Kafka__CheckIntervalSeconds";
const KAFKA_TIMEOUT: &str = "Kafka__KafkaTimeoutSeconds";
const GATEWAY: &str = "SlimFaas__BaseUrl";
const WAKE_PATH: &str = "SlimFaas__WakeUpPathTemplate";
const HTTP_TIMEOUT: &str = "SlimFaas__HttpTimeoutSeconds";
const PORT: &str = "SlimFaasKafka__Port";

/// Properties that at-least-once delivery depends on.
const OWN_PROPERTIES: &[&str] = &[
    "group.id",
    "enable.auto.commit",
    "enable.auto.offset.store",
    "auto.offset.reset",
];

const TOPIC: &str = "Topic";
const GROUP: &str = "ConsumerGroupId";
const FUNCTION: &str = "FunctionName";
const DELIVER: &str = "Deliver";
const EVENT: &str = "EventName";
const PATH: &str = "Path";
const EVENT_TYPE: &str = "EventType";
const PARALLEL: &str = "Parallel";
const START: &str = "StartAt";
const MIN_PENDING: &str = "MinPendingMessages";
const MIN_CONSUMED: &str = "MinConsumedDeltaForActivity";
const KEEP_ALIVE: &str = "ActivityKeepAliveSeconds";
const COOLDOWN: &str = "CooldownSeconds";
const FIELDS: &[&str] = &[
    TOPIC,
    GROUP,
    FUNCTION,
    DELIVER,
    EVENT,
    PATH,
    EVENT_TYPE,
    PARALLEL,
    START,
    MIN_PENDING,
    MIN_CONSUMED,
    KEEP_ALIVE,
    COOLDOWN,
];

/// The validated configuration of the connector.
#[derive(Clone, Debug)]
pub struct KafkaOptions {
    pub(crate) gateway: Uri,
    /// Path template of wake requests, containing `{functionName}`.
    pub(crate) wake_path: String,
    /// Timeout of requests that do not wait for a function; the gateway's timeouts apply to the
    /// others.
    pub(crate) http_timeout: Duration,
    pub(crate) check_interval: Duration,
    pub(crate) kafka_timeout: Duration,
    /// Port of `/metrics` and `/health`.
    pub(crate) port: u16,
    /// Properties of the librdkafka client.
    pub(crate) properties: BTreeMap<String, String>,
    pub(crate) bindings: Vec<Binding>,
}

/// The mapping of a topic to a function or an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Binding {
    pub(crate) topic: String,
    pub(crate) group: String,
    /// Name of the function or event.
    pub(crate) target: String,
    pub(crate) delivery: DeliveryMode,
    /// Maximum number of requests in flight to the gateway.
    pub(crate) concurrency: usize,
    /// CloudEvents `type` for records that are not CloudEvents already.
    pub(crate) event_type: String,
    /// A group without committed offsets starts at the latest offset instead of the earliest.
    pub(crate) starts_at_end: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DeliveryMode {
    /// The function consumes the topic itself, and is woken when there are records.
    Wake(WakeRule),
    /// Each record is an asynchronous call.
    Async { path: String },
    /// Each record is a synchronous call, one at a time for each key.
    InOrder { path: String },
    /// Each record is an event.
    Event,
}

impl Binding {
    /// Returns the gateway path to which this binding's records are sent.
    pub(crate) fn route(&self) -> String {
        match &self.delivery {
            DeliveryMode::Wake(_) | DeliveryMode::Event => {
                format!("/publish-event/{}", self.target)
            }
            DeliveryMode::Async { path } => format!("/async-function/{}{path}", self.target),
            DeliveryMode::InOrder { path } => format!("/function/{}{path}", self.target),
        }
    }

    /// Returns the gateway path that queues records whose in-order delivery failed.
    pub(crate) fn queue_route(&self) -> Option<String> {
        match &self.delivery {
            DeliveryMode::InOrder { path } => {
                Some(format!("/async-function/{}{path}", self.target))
            }
            _ => None,
        }
    }
}

/// Reads the options. `read_file` returns the content of a file, or why it cannot be read.
///
/// # Errors
/// Returns all invalid, missing and unknown options at once.
pub(crate) fn load(
    variables: &BTreeMap<String, String>,
    read_file: impl FnOnce(&str) -> Result<String, String>,
) -> Result<KafkaOptions, Vec<Problem>> {
    let mut reader = OptionReader::new(variables);
    let mut properties = BTreeMap::new();
    if let Some(file) = reader.text(PROPERTIES_FILE) {
        match read_file(&file) {
            Ok(text) => reader.properties(&text, &mut properties),
            Err(reason) => reader.problem(
                PROPERTIES_FILE,
                format!("failed to read {file:?}: {reason}"),
            ),
        }
    }
    for (option, property) in PROPERTIES {
        properties.extend(
            reader
                .text(option)
                .map(|value| ((*property).to_owned(), value)),
        );
    }
    properties
        .entry("bootstrap.servers".to_owned())
        .or_insert_with(|| "kafka:9092".to_owned());
    let default = || Uri::from_static("http://slimfaas:5000");
    let gateway = reader.text(GATEWAY).map_or_else(default, |text| {
        let uri = text
            .trim_end_matches('/')
            .parse::<Uri>()
            .ok()
            .filter(|uri| {
                matches!(uri.scheme_str(), Some("http" | "https"))
                    && uri.host().is_some()
                    && uri.path().len() <= 1
            });
        uri.unwrap_or_else(|| {
            reader.problem(
                GATEWAY,
                format!("found {text:?}; expected the gateway's address, as http://slimfaas:5000"),
            );
            default()
        })
    });
    let wake_path = reader
        .text(WAKE_PATH)
        .unwrap_or_else(|| "/wake-function/{functionName}".to_owned());
    if !wake_path.starts_with('/') || !wake_path.contains("{functionName}") {
        reader.problem(
            WAKE_PATH,
            format!("found {wake_path:?}; expected a path with {{functionName}}"),
        );
    }
    let http_timeout = reader.seconds(HTTP_TIMEOUT, 10);
    let check_interval = reader.seconds(CHECK_INTERVAL, 5);
    let kafka_timeout = reader.seconds(KAFKA_TIMEOUT, 5);
    let port = reader.number(PORT, 1..=u16::MAX, 9090);
    let bindings = reader.bindings();
    reader.unknown_names();
    if !reader.problems.is_empty() {
        return Err(reader.problems);
    }
    Ok(KafkaOptions {
        gateway,
        wake_path,
        http_timeout,
        check_interval,
        kafka_timeout,
        port,
        properties,
        bindings,
    })
}

struct OptionReader<'v> {
    /// Variables by upper-case name, since .NET options are case-insensitive. Empty values count as
    /// absent.
    variables: BTreeMap<String, (&'v str, &'v str)>,
    known: BTreeSet<String>,
    problems: Vec<Problem>,
}

impl<'v> OptionReader<'v> {
    fn new(variables: &'v BTreeMap<String, String>) -> Self {
        let given = variables
            .iter()
            .map(|(name, value)| (name.to_ascii_uppercase(), (&**name, value.trim())));
        let variables = given.filter(|(_, (_, value))| !value.is_empty()).collect();
        Self {
            variables,
            known: BTreeSet::new(),
            problems: Vec::new(),
        }
    }

    fn problem(&mut self, key: &str, message: impl Into<String>) {
        self.problems.push(Problem::new(key, message));
    }

    fn text(&mut self, name: &str) -> Option<String> {
        let upper = name.to_ascii_uppercase();
        let value = self
            .variables
            .get(&upper)
            .map(|(_, value)| (*value).to_owned());
        self.known.insert(upper);
        value
    }

    fn number<N>(&mut self, name: &str, range: std::ops::RangeInclusive<N>, default: N) -> N
    where
        N: std::str::FromStr + PartialOrd + std::fmt::Display,
    {
        let Some(text) = self.text(name) else {
            return default;
        };
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.unwrap_or_else(|| {
            let (first, last) = (range.start(), range.end());
            self.problem(
                name,
                format!("found {text:?}; expected a whole number from {first} to {last}"),
            );
            default
        })
    }

    fn seconds(&mut self, name: &str, default: u64) -> Duration {
        Duration::from_secs(self.number(name, 1..=86_400, default))
    }

    /// Parses `name=value` lines with librdkafka property names; `#` starts a comment.
    fn properties(&mut self, text: &str, properties: &mut BTreeMap<String, String>) {
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        for line in lines {
            match line
                .split_once('=')
                .map(|(name, value)| (name.trim(), value.trim()))
            {
                Some((name, _)) if OWN_PROPERTIES.contains(&name) => {
                    self.problem(
                        PROPERTIES_FILE,
                        format!("{name} cannot be set: bindings decide it"),
                    );
                }
                Some((name, value)) => {
                    properties.insert(name.to_owned(), value.to_owned());
                }
                // The line may contain a password.
                None => self.problem(
                    PROPERTIES_FILE,
                    "has a line without `=`; expected lines as sasl.username=shop",
                ),
            }
        }
    }

    fn bindings(&mut self) -> Vec<Binding> {
        let prefix = BINDINGS.to_ascii_uppercase();
        let numbers = self
            .variables
            .keys()
            .filter_map(|name| name.strip_prefix(&prefix)?.split_once("__"));
        let numbers: BTreeSet<u32> = numbers
            .filter_map(|(number, _)| number.parse().ok())
            .collect();
        if numbers.is_empty() {
            self.problem(
                &format!("{BINDINGS}0__{TOPIC}"),
                "is required: there is no binding",
            );
        }
        numbers
            .into_iter()
            .filter_map(|number| self.binding(number))
            .collect()
    }

    fn binding(&mut self, number: u32) -> Option<Binding> {
        let name = |field: &str| format!("{BINDINGS}{number}__{field}");
        let deliver = self
            .text(&name(DELIVER))
            .unwrap_or_else(|| "Wake".to_owned())
            .to_ascii_lowercase();
        let is_event = deliver == "event";
        let target_field = if is_event { EVENT } else { FUNCTION };
        let [topic, group, target] = [TOPIC, GROUP, target_field].map(|field| {
            let text = self.text(&name(field));
            if text.is_none() {
                self.problem(&name(field), "is required");
            }
            text
        });
        let path = self.text(&name(PATH)).unwrap_or_else(|| "/".to_owned());
        if !path.starts_with('/') || path.parse::<Uri>().is_err() {
            self.problem(
                &name(PATH),
                format!("found {path:?}; expected a path, as /orders"),
            );
        }
        if let Some(target) = target
            .as_ref()
            .filter(|target| target.contains(['/', '?', '#', ' ', '%']))
        {
            self.problem(
                &name(target_field),
                format!("found {target:?}; expected a name without / ? # % and blanks"),
            );
        }
        let rule = WakeRule {
            min_pending: self.number(&name(MIN_PENDING), 1..=i64::MAX, 1),
            min_consumed: self.number(&name(MIN_CONSUMED), 1..=i64::MAX, 1),
            keep_alive: self.seconds(&name(KEEP_ALIVE), 60),
            cooldown: self.seconds(&name(COOLDOWN), 30),
        };
        let delivery = match &*deliver {
            "wake" => Some(DeliveryMode::Wake(rule)),
            "async" => Some(DeliveryMode::Async { path }),
            "inorder" => Some(DeliveryMode::InOrder { path }),
            "event" => Some(DeliveryMode::Event),
            _ => {
                self.problem(
                    &name(DELIVER),
                    format!("found {deliver:?}; expected Wake, Async, InOrder or Event"),
                );
                None
            }
        };
        let concurrency = self.number(&name(PARALLEL), 1..=1000, 64);
        let event_type = self.text(&name(EVENT_TYPE));
        let start = self
            .text(&name(START))
            .unwrap_or_else(|| "earliest".to_owned())
            .to_ascii_lowercase();
        if !["earliest", "latest"].contains(&&*start) {
            self.problem(
                &name(START),
                format!("found {start:?}; expected earliest or latest"),
            );
        }
        let target = target?;
        let default_type = || {
            if is_event {
                target.clone()
            } else {
                "org.apache.kafka.record".to_owned()
            }
        };
        let event_type = event_type.unwrap_or_else(default_type);
        let starts_at_end = start == "latest";
        Some(Binding {
            topic: topic?,
            group: group?,
            target,
            delivery: delivery?,
            concurrency,
            event_type,
            starts_at_end,
        })
    }

    /// Reports unknown options, since a mistyped name would silently have no effect.
    fn unknown_names(&mut self) {
        let is_option = |name: &str| PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        let unknown = self
            .variables
            .iter()
            .filter(|(name, _)| is_option(name) && !self.known.contains(*name));
        let options = PROPERTIES.iter().map(|(option, _)| *option);
        let options: Vec<&str> = options
            .chain([PROPERTIES_FILE, CHECK_INTERVAL, KAFKA_TIMEOUT, PORT])
            .collect();
        let problems = unknown.map(|(_, (name, _))| {
            let field = name
                .get(BINDINGS.len()..)
                .and_then(|rest| rest.split_once("__"));
            let suggestion = match field {
                Some((_, field)) => suggest::did_you_mean(field, FIELDS.iter().copied()),
                None => suggest::did_you_mean(name, options.iter().copied()),
            };
            Problem::new(*name, format!("is not an option{suggestion}"))
        });
        let problems: Vec<Problem> = problems.collect();
        self.problems.extend(problems);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_text(text: &str) -> Result<KafkaOptions, Vec<String>> {
        let lines = text.lines().filter_map(|line| line.trim().split_once('='));
        let variables = lines
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let read = |file: &str| match file {
            "client" => Ok("# ours\nsasl.username = shop\nsasl.password=a=b\n".to_owned()),
            "bad" => Ok("group.id=x\nsecret\n".to_owned()),
            _ => Err("no such file".to_owned()),
        };
        load(&variables, read)
            .map_err(|problems| problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn bindings_without_deliver_only_wake() {
        let options = load_text(
            "Kafka__BootstrapServers=kafka:9092
             SlimFaasKafka__Bindings__0__Topic=orders
             SlimFaasKafka__Bindings__0__ConsumerGroupId=shop
             SlimFaasKafka__Bindings__0__FunctionName=fibonacci1
             SLIMFAASKAFKA__BINDINGS__0__COOLDOWNSECONDS=5",
        )
        .expect("valid");
        let [binding] = &*options.bindings else {
            panic!("{options:?}")
        };
        let DeliveryMode::Wake(rule) = &binding.delivery else {
            panic!("{binding:?}")
        };
        assert_eq!(
            (rule.min_pending, rule.cooldown, rule.keep_alive.as_secs()),
            (1, Duration::from_secs(5), 60)
        );
        assert_eq!(
            (options.gateway.to_string(), options.port),
            ("http://slimfaas:5000/".to_owned(), 9090)
        );
    }

    #[test]
    fn deliveries_have_routes() {
        let check = |more: &str, route: &str, queue: Option<&str>| {
            let base = "Kafka__BootstrapServers=k\nKafka__PropertiesFile=client\nSlimFaasKafka__Bindings__3__Topic=t\n\
                        SlimFaasKafka__Bindings__3__ConsumerGroupId=g\n";
            let more: String = more
                .split(' ')
                .map(|part| format!("SlimFaasKafka__Bindings__3__{part}\n"))
                .collect();
            let options = load_text(&format!("{base}{more}")).expect("valid");
            let found = (
                options.bindings[0].route(),
                options.bindings[0].queue_route(),
            );
            assert_eq!(found, (route.to_owned(), queue.map(str::to_owned)));
            assert_eq!(options.properties["sasl.password"], "a=b");
        };
        check(
            "FunctionName=f Deliver=Async Path=/in?x=1",
            "/async-function/f/in?x=1",
            None,
        );
        check(
            "FunctionName=f Deliver=InOrder",
            "/function/f/",
            Some("/async-function/f/"),
        );
        check("EventName=paid Deliver=event", "/publish-event/paid", None);
    }

    #[test]
    fn all_problems_are_reported_at_once() {
        let problems = load_text(
            "Kafka__BootstrapServer=kafka:9092
             Kafka__PropertiesFile=bad
             SlimFaas__BaseUrl=slimfaas
             SlimFaasKafka__Port=0
             SlimFaasKafka__Bindings__0__Topik=orders
             SlimFaasKafka__Bindings__0__ConsumerGroupId=shop
             SlimFaasKafka__Bindings__0__FunctionName=a/b
             SlimFaasKafka__Bindings__0__Deliver=later",
        )
        .expect_err("invalid");
        let expected = [
            "Kafka__PropertiesFile: group.id cannot be set: bindings decide it",
            "Kafka__PropertiesFile: has a line without `=`; expected lines as sasl.username=shop",
            "SlimFaas__BaseUrl: found \"slimfaas\"; expected the gateway's address, as http://slimfaas:5000",
            "SlimFaasKafka__Port: found \"0\"; expected a whole number from 1 to 65535",
            "SlimFaasKafka__Bindings__0__Topic: is required",
            "SlimFaasKafka__Bindings__0__FunctionName: found \"a/b\"; expected a name without / ? # % and blanks",
            "SlimFaasKafka__Bindings__0__Deliver: found \"later\"; expected Wake, Async, InOrder or Event",
            "Kafka__BootstrapServer: is not an option; did you mean Kafka__BootstrapServers?",
            "SlimFaasKafka__Bindings__0__Topik: is not an option; did you mean Topic?",
        ];
        assert_eq!(problems, expected);
        let problems = load_text("Kafka__PropertiesFile=gone").expect_err("invalid");
        assert_eq!(problems.len(), 2, "{problems:?}");
    }
}
