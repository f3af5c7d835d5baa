//! Reads the `OTEL_` variables of the OpenTelemetry specification that cannot be left to its crates.
//!
//! - The gateway makes the exporters' connections, for their TLS settings. So it needs the
//!   endpoints, protocols and timeouts.
//! - The gateway samples and builds spans without the SDK's tracer.
//! - The SDK would allocate a queue of any size, never sleep with an interval of 0, and leave the
//!   resource's attributes percent-encoded.
//! - The crates do not know the other variables.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use http::Uri;
use slimfaas_model::net::percent;
use slimfaas_model::problem::Problem;

use super::draft::{ConfigDraft, OtlpDraft};
use super::schema::DAY_MS;
use super::values::{self, OptionError};
use crate::otlp::{
    AttributeLimits, BatchOptions, HistogramAggregation, OtlpProtocol, OtlpTarget, PropagatorName,
    TraceSampler,
};
use crate::text::{entries, quoted};

/// The variables that the OpenTelemetry crates read themselves. They ignore invalid values.
const READ_BY_SDK: &[&str] = &[
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
    "OTEL_EXPORTER_OTLP_METRICS_HEADERS",
    "OTEL_EXPORTER_OTLP_LOGS_HEADERS",
    "OTEL_EXPORTER_OTLP_COMPRESSION",
    "OTEL_EXPORTER_OTLP_TRACES_COMPRESSION",
    "OTEL_EXPORTER_OTLP_METRICS_COMPRESSION",
    "OTEL_EXPORTER_OTLP_LOGS_COMPRESSION",
    "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE",
    "OTEL_SPAN_EVENT_COUNT_LIMIT",
    "OTEL_SPAN_LINK_COUNT_LIMIT",
];

const PROTOCOLS: &str = "`grpc`, `http/protobuf`";
const PAIRS: &str = "`name=value`, separated by commas";
const TIMEOUT: &str = "milliseconds; 0 is no limit";
const MILLISECONDS: &str = "milliseconds";
const NUMBER: &str = "a whole number";
const SIZE: &str = "a whole number above 0";
const EXPORTERS: &str = "`otlp`, `none`";
const AGGREGATIONS: &str = "`explicit_bucket_histogram`, `base2_exponential_bucket_histogram`";
const PROPAGATORS: &str =
    "`tracecontext`, `baggage`, `b3`, `b3multi`, `jaeger`, separated by commas; or `none`";
const SAMPLERS: &str =
    "`always_on`, `always_off`, `traceidratio`, or one of them after `parentbased_`";

const LOCAL_HTTP: &str = "http://localhost:4318";
const LOCAL_GRPC: &str = "http://localhost:4317";
const GRPC_PORT: u16 = 4317;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_METRIC_INTERVAL: Duration = Duration::from_secs(60);
const DEFAULT_BATCH_DELAY: Duration = Duration::from_secs(1);
const DEFAULT_PROPAGATORS: [PropagatorName; 2] =
    [PropagatorName::TraceContext, PropagatorName::Baggage];

/// Shortest wait between two exports. With none, the SDK's threads would never sleep.
const INTERVAL_MIN_MS: u64 = 10;

/// Applies the variables or their defaults. An invalid value is a warning.
pub(super) fn apply(draft: &mut ConfigDraft, vars: &BTreeMap<String, String>) {
    let mut reader = OtelReader::new(vars);
    reader.read_all(draft);
    draft.warnings.extend(reader.warnings);
}

/// Lists the variables that have an effect, here or in the OpenTelemetry crates.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    static READ_HERE: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let no_vars = BTreeMap::new();
        let mut reader = OtelReader::new(&no_vars);
        reader.read_all(&mut ConfigDraft::default());
        reader.names
    });

    READ_HERE
        .iter()
        .map(String::as_str)
        .chain(READ_BY_SDK.iter().copied())
}

struct OtelReader<'v> {
    vars: &'v BTreeMap<String, String>,
    /// The variables that were looked up.
    names: BTreeSet<String>,
    warnings: Vec<Problem>,
}

impl<'v> OtelReader<'v> {
    fn new(vars: &'v BTreeMap<String, String>) -> Self {
        Self {
            vars,
            names: BTreeSet::new(),
            warnings: Vec::new(),
        }
    }

    /// Looks up every variable regardless of the others' values, which [`names`] relies on.
    fn read_all(&mut self, draft: &mut ConfigDraft) {
        let dotnet = &draft.otlp;
        let otlp = &mut draft.config.otlp;
        otlp.traces = self.target(dotnet, "TRACES", "OTEL_BSP_EXPORT_TIMEOUT");
        otlp.metrics = self.target(dotnet, "METRICS", "OTEL_METRIC_EXPORT_TIMEOUT");
        otlp.logs = self.target(dotnet, "LOGS", "OTEL_BLRP_EXPORT_TIMEOUT");

        otlp.resource = self
            .parse("OTEL_RESOURCE_ATTRIBUTES", pairs)
            .unwrap_or_default();
        let from_attributes = take_service_name(&mut otlp.resource);
        let service_name = dotnet.service_name.clone().or(from_attributes);
        otlp.service_name = service_name.unwrap_or_else(|| "slimfaas".to_owned());

        otlp.metric_interval = self
            .parse("OTEL_METRIC_EXPORT_INTERVAL", interval)
            .unwrap_or(DEFAULT_METRIC_INTERVAL);
        otlp.histograms = self
            .parse(
                "OTEL_EXPORTER_OTLP_METRICS_DEFAULT_HISTOGRAM_AGGREGATION",
                aggregation,
            )
            .unwrap_or_default();
        otlp.span_batches = self.batches("OTEL_BSP");
        otlp.log_batches = self.batches("OTEL_BLRP");
        otlp.attribute_limits = AttributeLimits {
            count: self.span_limit("ATTRIBUTE_COUNT_LIMIT"),
            value_length: self.span_limit("ATTRIBUTE_VALUE_LENGTH_LIMIT"),
        };
        otlp.propagators = self.propagators();
        otlp.sampler = self.sampler();
    }

    /// Returns the target of one signal, or `None` if the signal is not exported.
    fn target(
        &mut self,
        dotnet: &OtlpDraft,
        signal: &str,
        export_timeout_name: &str,
    ) -> Option<OtlpTarget> {
        let own_url = self.parse(&format!("OTEL_EXPORTER_OTLP_{signal}_ENDPOINT"), endpoint);
        let common_url = self.parse("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint);
        let has_own_url = own_url.is_some();
        let url = own_url.or(dotnet.endpoint.clone()).or(common_url);
        let is_enabled = dotnet.is_enabled.unwrap_or(url.is_some());

        let protocol = match self.exporter_option(signal, "PROTOCOL", protocol) {
            Some(configured) => configured,
            None if !has_own_url && dotnet.endpoint.is_some() => OtlpProtocol::Grpc,
            None if url.as_ref().and_then(Uri::port_u16) == Some(GRPC_PORT) => OtlpProtocol::Grpc,
            None => OtlpProtocol::HttpProtobuf,
        };
        let url = url.unwrap_or_else(|| match protocol {
            OtlpProtocol::Grpc => Uri::from_static(LOCAL_GRPC),
            OtlpProtocol::HttpProtobuf => Uri::from_static(LOCAL_HTTP),
        });

        // The specification appends the signal's path only to an endpoint for all signals.
        let path = match protocol {
            OtlpProtocol::Grpc => "/".to_owned(),
            OtlpProtocol::HttpProtobuf if has_own_url => url.path().to_owned(),
            OtlpProtocol::HttpProtobuf => {
                let base = url.path().trim_end_matches('/');
                format!("{base}/v1/{}", signal.to_ascii_lowercase())
            }
        };
        let default_scheme = match self.exporter_option(signal, "INSECURE", values::boolean) {
            Some(true) => "http",
            Some(false) | None => "https",
        };

        // The timeout of the signal's processor or reader can only shorten that of a request.
        let request_timeout = self.exporter_option(signal, "TIMEOUT", timeout);
        let request_timeout = request_timeout.unwrap_or(DEFAULT_TIMEOUT);
        let export_timeout = self.parse(export_timeout_name, timeout);

        let target = OtlpTarget {
            url: complete_url(&url, default_scheme, &path),
            protocol,
            timeout: request_timeout.min(export_timeout.unwrap_or(request_timeout)),
            certificate: self.file(signal, "CERTIFICATE"),
            client_certificate: self.file(signal, "CLIENT_CERTIFICATE"),
            client_key: self.file(signal, "CLIENT_KEY"),
        };

        let is_sdk_disabled = self.parse("OTEL_SDK_DISABLED", values::boolean) == Some(true);
        let is_off = self.is_export_off(&format!("OTEL_{signal}_EXPORTER"));
        if !is_enabled || is_sdk_disabled || is_off {
            return None;
        }
        Some(target)
    }

    /// Returns a setting of the signal's exporter, or else that of all exporters.
    fn exporter_option<T>(
        &mut self,
        signal: &str,
        suffix: &str,
        parser: fn(&str) -> Result<T, OptionError>,
    ) -> Option<T> {
        let of_signal = self.parse(&format!("OTEL_EXPORTER_OTLP_{signal}_{suffix}"), parser);
        let of_all_signals = self.parse(&format!("OTEL_EXPORTER_OTLP_{suffix}"), parser);
        of_signal.or(of_all_signals)
    }

    fn file(&mut self, signal: &str, suffix: &str) -> Option<PathBuf> {
        self.exporter_option(signal, suffix, |text| Ok(PathBuf::from(text)))
    }

    /// Returns whether a list of exporters turns the export over OTLP off. Others than
    /// `prometheus`, whose endpoint is always served, cause a warning and are ignored.
    fn is_export_off(&mut self, name: &str) -> bool {
        let Some(text) = self.text(name) else {
            return false;
        };

        let mut has_otlp = false;
        let mut has_alternative = false;
        for exporter in entries(text) {
            match exporter.to_ascii_lowercase().as_str() {
                "otlp" => has_otlp = true,
                "none" | "prometheus" => has_alternative = true,
                _ => self.warn_of_entry(name, exporter, EXPORTERS),
            }
        }
        has_alternative && !has_otlp
    }

    fn batches(&mut self, prefix: &str) -> BatchOptions {
        let delay = self.parse(&format!("{prefix}_SCHEDULE_DELAY"), interval);
        BatchOptions {
            delay: delay.unwrap_or(DEFAULT_BATCH_DELAY),
            queue_size: self.parse(&format!("{prefix}_MAX_QUEUE_SIZE"), size),
            batch_size: self.parse(&format!("{prefix}_MAX_EXPORT_BATCH_SIZE"), size),
        }
    }

    fn span_limit(&mut self, suffix: &str) -> Option<usize> {
        let of_spans = self.parse(&format!("OTEL_SPAN_{suffix}"), limit);
        let of_all_signals = self.parse(&format!("OTEL_{suffix}"), limit);
        of_spans.or(of_all_signals)
    }

    /// Returns the known propagators, each once, and warns of the others.
    fn propagators(&mut self) -> Vec<PropagatorName> {
        let name = "OTEL_PROPAGATORS";
        let Some(text) = self.text(name) else {
            return DEFAULT_PROPAGATORS.to_vec();
        };

        let mut propagators = Vec::new();
        let mut has_none = false;
        for entry in entries(text) {
            match propagator(entry) {
                Some(known) if propagators.contains(&known) => {}
                Some(known) => propagators.push(known),
                None if entry.eq_ignore_ascii_case("none") => has_none = true,
                None => self.warn_of_entry(name, entry, PROPAGATORS),
            }
        }

        if propagators.is_empty() && !has_none {
            return DEFAULT_PROPAGATORS.to_vec();
        }
        propagators
    }

    fn sampler(&mut self) -> TraceSampler {
        let argument = self.parse("OTEL_TRACES_SAMPLER_ARG", ratio).unwrap_or(1.0);
        self.parse("OTEL_TRACES_SAMPLER", |text| sampler(text, argument))
            .unwrap_or(TraceSampler::Limited)
    }

    /// Returns the value of a variable, or `None` if it is absent or invalid.
    fn parse<T>(
        &mut self,
        name: &str,
        parser: impl FnOnce(&str) -> Result<T, OptionError>,
    ) -> Option<T> {
        let was_read = self.names.contains(name);
        match parser(self.text(name)?) {
            Ok(value) => Some(value),
            // Each signal reads the common variables, and one warning is enough.
            Err(_) if was_read => None,
            Err(error) => {
                self.warnings.push(invalid_value_warning(name, &error));
                None
            }
        }
    }

    fn text(&mut self, name: &str) -> Option<&'v str> {
        self.names.insert(name.to_owned());
        self.vars.get(name).map(|text| text.trim())
    }

    fn warn_of_entry(&mut self, name: &str, entry: &str, allowed: &str) {
        let message = format!("{} is ignored; allowed: {allowed}", quoted(entry));
        self.warnings.push(Problem::new(name, message));
    }
}

/// Returns the warning about an invalid value. It omits the value, which may contain a token.
pub(super) fn invalid_value_warning(name: &str, error: &OptionError) -> Problem {
    Problem::new(name, format!("ignored, so the default applies; {error}"))
}

fn propagator(text: &str) -> Option<PropagatorName> {
    match text.to_ascii_lowercase().as_str() {
        "tracecontext" => Some(PropagatorName::TraceContext),
        "baggage" => Some(PropagatorName::Baggage),
        "b3" => Some(PropagatorName::B3),
        "b3multi" => Some(PropagatorName::B3Multi),
        "jaeger" => Some(PropagatorName::Jaeger),
        _ => None,
    }
}

fn sampler(text: &str, argument: f64) -> Result<TraceSampler, OptionError> {
    let text = text.to_ascii_lowercase();
    let (name, follows_caller) = match text.strip_prefix("parentbased_") {
        Some(name) => (name, true),
        None => (text.as_str(), false),
    };
    let ratio = match name {
        "always_on" => 1.0,
        "always_off" => 0.0,
        "traceidratio" => argument,
        _ => return Err(OptionError::allowed(SAMPLERS)),
    };
    Ok(TraceSampler::Ratio {
        ratio,
        follows_caller,
    })
}

fn ratio(text: &str) -> Result<f64, OptionError> {
    match text.parse::<f64>() {
        Ok(ratio @ 0.0..=1.0) => Ok(ratio),
        _ => Err(OptionError::allowed("0 to 1")),
    }
}

fn aggregation(text: &str) -> Result<HistogramAggregation, OptionError> {
    match text.to_ascii_lowercase().as_str() {
        "explicit_bucket_histogram" => Ok(HistogramAggregation::Explicit),
        "base2_exponential_bucket_histogram" => Ok(HistogramAggregation::Exponential),
        _ => Err(OptionError::allowed(AGGREGATIONS)),
    }
}

/// Parses a collector URL and strips `user:password@`, which is unused and would be logged.
pub(super) fn endpoint(text: &str) -> Result<Uri, OptionError> {
    match without_credentials(text) {
        Some(url) if is_collector_url(&url) => Ok(url),
        _ => Err(OptionError::allowed(
            "a URL without a query, such as http://collector:4318",
        )),
    }
}

fn without_credentials(url: &str) -> Option<Uri> {
    let mut parts = url.parse::<Uri>().ok()?.into_parts();
    let host = parts.authority.as_ref()?.as_str().rsplit('@').next()?;
    parts.authority = Some(host.parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Replaces the path of an endpoint, and adds a scheme if it has the form `host:port`.
fn complete_url(endpoint: &Uri, default_scheme: &str, path: &str) -> Uri {
    let scheme = endpoint.scheme_str().unwrap_or(default_scheme);
    let host = endpoint.authority().expect("an endpoint has a host");
    Uri::try_from(format!("{scheme}://{host}{path}")).expect("a URL with another path is valid")
}

fn is_collector_url(url: &Uri) -> bool {
    match url.scheme_str() {
        Some("http" | "https") => url.query().is_none(),
        Some(_) => false,
        // The specification allows the `host:port` of gRPC clients.
        None => url.port().is_some(),
    }
}

fn protocol(text: &str) -> Result<OtlpProtocol, OptionError> {
    match text.to_ascii_lowercase().as_str() {
        "grpc" => Ok(OtlpProtocol::Grpc),
        "http/protobuf" => Ok(OtlpProtocol::HttpProtobuf),
        _ => Err(OptionError::allowed(PROTOCOLS)),
    }
}

/// Parses a timeout. A day stands for no limit.
fn timeout(text: &str) -> Result<Duration, OptionError> {
    let ms = match text.parse::<u64>() {
        Ok(0) => DAY_MS,
        Ok(ms) => ms.min(DAY_MS),
        Err(_) => return Err(OptionError::allowed(TIMEOUT)),
    };
    Ok(Duration::from_millis(ms))
}

fn interval(text: &str) -> Result<Duration, OptionError> {
    let Ok(ms) = text.parse::<u64>() else {
        return Err(OptionError::allowed(MILLISECONDS));
    };
    Ok(Duration::from_millis(ms.clamp(INTERVAL_MIN_MS, DAY_MS)))
}

fn limit(text: &str) -> Result<usize, OptionError> {
    match text.parse() {
        Ok(limit) => Ok(limit),
        Err(_) => Err(OptionError::allowed(NUMBER)),
    }
}

fn size(text: &str) -> Result<usize, OptionError> {
    match text.parse() {
        Ok(size @ 1..) => Ok(size),
        _ => Err(OptionError::allowed(SIZE)),
    }
}

/// Parses `name=value,name=value`, with percent-encoded values (W3C Baggage).
fn pairs(text: &str) -> Result<Vec<(String, String)>, OptionError> {
    entries(text)
        .map(pair)
        .collect::<Option<_>>()
        .ok_or_else(|| OptionError::allowed(PAIRS))
}

fn pair(entry: &str) -> Option<(String, String)> {
    let (name, value) = entry.split_once('=')?;
    let name = name.trim();
    if name.is_empty() {
        return None;
    }
    Some((name.to_owned(), percent::decode(value.trim())?))
}

/// Removes `service.name` from the attributes, and returns its last value.
fn take_service_name(attributes: &mut Vec<(String, String)>) -> Option<String> {
    let removed = attributes.extract_if(.., |(name, _)| name == "service.name");
    removed.last().map(|(_, value)| value)
}
