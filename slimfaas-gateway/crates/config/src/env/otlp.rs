//! Telemetry options, with the names of the OpenTelemetry specification and of SlimFaas (.NET).

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;
use http::uri::{PathAndQuery, Scheme};
use slimfaas_model::percent;

use super::draft::{ConfigDraft, OtlpDraft, SamplerName, TargetDraft};
use super::schema::OptionValue::{List, Text};
use super::schema::{DAY_MS, EnvOption, set};
use super::values::{self, OptionError};
use crate::otlp::{HistogramAggregation, OtlpProtocol, OtlpTarget, PropagatorName, TraceSampler};
use crate::text::{entries, quoted};

const LOCAL_HTTP: &str = "http://localhost:4318";
const LOCAL_GRPC: &str = "http://localhost:4317";
const GRPC_PORT: u16 = 4317;

const URL: &str = "`http://…`, `https://…`";
const PROTOCOLS: &str = "`grpc`, `http/protobuf`";
const PAIRS: &str = "`name=value`, separated by commas";
const TIMEOUT: &str = "milliseconds; 0 is no limit";
const MILLISECONDS: &str = "milliseconds";
const NUMBER: &str = "a whole number";
const SIZE: &str = "a whole number above 0";
const BOOLEAN: &str = "`true`, `false`";
const FILE: &str = "a file's path";
const EXPORTERS: &str = "`otlp`, `none`";
const COMPRESSIONS: &str = "`gzip`, `none`";
const TEMPORALITIES: &str = "`cumulative`, `delta`, `lowmemory`";
const AGGREGATIONS: &str = "`explicit_bucket_histogram`, `base2_exponential_bucket_histogram`";
const PROPAGATORS: &str =
    "`tracecontext`, `baggage`, `b3`, `b3multi`, `jaeger`, separated by commas; or `none`";

/// Shortest wait between two exports. With none, the SDK's threads would never sleep.
const INTERVAL_MIN_MS: u64 = 10;

/// Returns whether a variable configures telemetry, so that an invalid value is only a warning.
pub(super) fn is_telemetry_option(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    name.starts_with("OTEL_") || name.starts_with("OPENTELEMETRY__")
}

pub(super) const OTLP_OPTIONS: &[EnvOption] = &[
    EnvOption {
        names: &["OpenTelemetry__Enable"],
        default: "",
        doc: "Whether traces, metrics and logs are exported over OTLP \
              ([telemetry.md](../operations/telemetry.md)). When not set: those with an endpoint.",
        value: Text(BOOLEAN, |draft, text| {
            set(&mut draft.otlp.is_enabled, values::boolean(text).map(Some))
        }),
    },
    EnvOption {
        names: &["OTEL_SDK_DISABLED"],
        default: "false",
        doc: "`true`: nothing is exported, regardless of the other options.",
        value: Text(BOOLEAN, |draft, text| {
            set(&mut draft.otlp.is_disabled, values::boolean(text))
        }),
    },
    EnvOption {
        names: &["OpenTelemetry__Endpoint"],
        default: "",
        doc: "A collector that takes OTLP over gRPC, for all signals. Takes precedence over \
              `OTEL_EXPORTER_OTLP_ENDPOINT`.",
        value: Text(URL, |draft, text| {
            set(&mut draft.otlp.dotnet_endpoint, endpoint(text))
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_ENDPOINT"],
        default: "",
        doc: "A collector for all signals. With `http/protobuf`, `/v1/traces` and so on are \
              appended. When not set: with `OpenTelemetry__Enable=true` one on this machine.",
        value: Text(URL, |draft, text| {
            set(&mut draft.otlp.all.endpoint, endpoint(text))
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_PROTOCOL"],
        default: "",
        doc: "The OTLP transport. When not set: `grpc` for port 4317 and for \
              `OpenTelemetry__Endpoint`, else `http/protobuf`.",
        value: Text(PROTOCOLS, |draft, text| {
            set(&mut draft.otlp.all.protocol, protocol(text))
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_HEADERS"],
        default: "",
        doc: "Headers of each export, percent-encoded, such as the token of a collector. They \
              are not logged.",
        value: Text(PAIRS, |draft, text| {
            check_headers(draft, "OTEL_EXPORTER_OTLP_HEADERS", text)
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_TIMEOUT"],
        default: "10000",
        doc: "Timeout of one export, in milliseconds. A failed export is retried after 1 to 30 \
              seconds.",
        value: Text(TIMEOUT, |draft, text| {
            set(&mut draft.otlp.all.timeout, timeout(text))
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_CERTIFICATE"],
        default: "",
        doc: "A PEM file with the CA certificates that verify the collector. When not set: the \
              system's CA store.",
        value: Text(FILE, |draft, text| {
            set(&mut draft.otlp.all.certificate, Ok(Some(text.into())))
        }),
    },
    EnvOption {
        names: &["OpenTelemetry__ServiceName", "OTEL_SERVICE_NAME"],
        default: "",
        doc: "The resource's `service.name`. When not set: as in `OTEL_RESOURCE_ATTRIBUTES`, \
              else `slimfaas`.",
        value: Text("any", |draft, text| {
            set(&mut draft.otlp.service_name, Ok(Some(text.to_owned())))
        }),
    },
    EnvOption {
        names: &["OTEL_RESOURCE_ATTRIBUTES"],
        default: "",
        doc: "Further attributes of the resource, such as `deployment.environment.name=test`, \
              percent-encoded.",
        value: Text(PAIRS, |draft, text| {
            set(&mut draft.config.otlp.resource, pairs(text))
        }),
    },
    EnvOption {
        names: &["OTEL_METRIC_EXPORT_INTERVAL"],
        default: "60000",
        doc: "Milliseconds between two exports of metrics.",
        value: Text(MILLISECONDS, |draft, text| {
            set(&mut draft.config.otlp.metric_interval, interval(text))
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_COMPRESSION"],
        default: "",
        doc: "`gzip` compresses the exports.",
        value: Text(COMPRESSIONS, |_, text| check_compression(text)),
    },
    EnvOption {
        names: &["OTEL_PROPAGATORS"],
        default: "tracecontext,baggage",
        doc: "The formats in which the trace context is read from callers and sent to functions.",
        value: Text(PROPAGATORS, set_propagators),
    },
    EnvOption {
        names: &["OTEL_TRACES_SAMPLER"],
        default: "",
        doc: "The trace sampler. When not set: the caller's sampling decision, else up to 100 \
              new traces per second and gateway, and 1 % beyond that. Cold starts and errors are \
              always recorded, up to 50 per second.",
        value: Text(SAMPLERS, |draft, text| {
            set(&mut draft.otlp.sampler, sampler(text).map(Some))
        }),
    },
    EnvOption {
        names: &["OTEL_TRACES_SAMPLER_ARG"],
        default: "",
        doc: "The share of traces that `traceidratio` records. When not set: `1`.",
        value: Text("0 to 1", |draft, text| {
            let Ok(ratio @ 0.0..=1.0) = text.parse::<f64>() else {
                return Err(OptionError::allowed("0 to 1"));
            };
            draft.otlp.ratio = Some(ratio);
            Ok(())
        }),
    },
    EnvOption {
        names: &["OpenTelemetry__ExcludedUrls"],
        default: "/agent/,/health,/metrics,/ready,/status-function,/wake-function",
        doc: "Requests whose path starts with one of these have no trace.",
        value: List("prefixes of paths, separated by commas", |draft, text| {
            draft.config.otlp.excluded_paths = entries(text).map(str::to_ascii_lowercase).collect();
            Ok(())
        }),
    },
];

/// The remaining variables of the OpenTelemetry specification, which few installations set.
pub(super) const SDK_OPTIONS: &[EnvOption] = &[
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_INSECURE"],
        default: "",
        doc: "`true`: an endpoint without a scheme, such as `collector:4317`, uses no TLS.",
        value: Text(BOOLEAN, |draft, text| {
            set(
                &mut draft.otlp.all.is_insecure,
                values::boolean(text).map(Some),
            )
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"],
        default: "",
        doc: "A PEM file with the certificate chain for mutual TLS with the collector.",
        value: Text(FILE, |draft, text| {
            set(
                &mut draft.otlp.all.client_certificate,
                Ok(Some(text.into())),
            )
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_CLIENT_KEY"],
        default: "",
        doc: "A PEM file with the private key of that certificate.",
        value: Text(FILE, |draft, text| {
            set(&mut draft.otlp.all.client_key, Ok(Some(text.into())))
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE"],
        default: "cumulative",
        doc: "`delta` exports the increase of counters and histograms since the last export.",
        value: Text(TEMPORALITIES, |_, text| {
            check_choice(text, &["cumulative", "delta", "lowmemory"], TEMPORALITIES)
        }),
    },
    EnvOption {
        names: &["OTEL_EXPORTER_OTLP_METRICS_DEFAULT_HISTOGRAM_AGGREGATION"],
        default: "explicit_bucket_histogram",
        doc: "The buckets of the histograms `http.*` and `messaging.*`.",
        value: Text(AGGREGATIONS, |draft, text| {
            set(&mut draft.config.otlp.histograms, aggregation(text))
        }),
    },
    EnvOption {
        names: &["OTEL_METRIC_EXPORT_TIMEOUT"],
        default: "",
        doc: "Shortens the timeout of one export of metrics.",
        value: Text(TIMEOUT, |draft, text| {
            set(&mut draft.otlp.metrics.export_timeout, timeout(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BSP_SCHEDULE_DELAY"],
        default: "1000",
        doc: "Time after which an incomplete batch of spans is exported.",
        value: Text(MILLISECONDS, |draft, text| {
            set(&mut draft.config.otlp.span_batches.delay, interval(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BSP_EXPORT_TIMEOUT"],
        default: "",
        doc: "Shortens the timeout of one export of spans.",
        value: Text(TIMEOUT, |draft, text| {
            set(&mut draft.otlp.traces.export_timeout, timeout(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BSP_MAX_QUEUE_SIZE"],
        default: "",
        doc: "Most spans that wait for their export. The memory limit bounds it.",
        value: Text(SIZE, |draft, text| {
            set(&mut draft.config.otlp.span_batches.queue_size, size(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BSP_MAX_EXPORT_BATCH_SIZE"],
        default: "",
        doc: "Most spans in one export. When not set: up to 512.",
        value: Text(SIZE, |draft, text| {
            set(&mut draft.config.otlp.span_batches.batch_size, size(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BLRP_SCHEDULE_DELAY"],
        default: "1000",
        doc: "Time after which an incomplete batch of log records is exported.",
        value: Text(MILLISECONDS, |draft, text| {
            set(&mut draft.config.otlp.log_batches.delay, interval(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BLRP_EXPORT_TIMEOUT"],
        default: "",
        doc: "Shortens the timeout of one export of log records.",
        value: Text(TIMEOUT, |draft, text| {
            set(&mut draft.otlp.logs.export_timeout, timeout(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BLRP_MAX_QUEUE_SIZE"],
        default: "",
        doc: "Most log records that wait for their export. The memory limit bounds it.",
        value: Text(SIZE, |draft, text| {
            set(&mut draft.config.otlp.log_batches.queue_size, size(text))
        }),
    },
    EnvOption {
        names: &["OTEL_BLRP_MAX_EXPORT_BATCH_SIZE"],
        default: "",
        doc: "Most log records in one export. When not set: up to 512.",
        value: Text(SIZE, |draft, text| {
            set(&mut draft.config.otlp.log_batches.batch_size, size(text))
        }),
    },
    EnvOption {
        names: &["OTEL_ATTRIBUTE_COUNT_LIMIT"],
        default: "",
        doc: "Most attributes of a span.",
        value: Text(NUMBER, |draft, text| {
            set(&mut draft.otlp.attribute_count, limit(text))
        }),
    },
    EnvOption {
        names: &["OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT"],
        default: "",
        doc: "Most characters in the value of a span's attribute.",
        value: Text(NUMBER, |draft, text| {
            set(&mut draft.otlp.attribute_length, limit(text))
        }),
    },
    EnvOption {
        names: &["OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT"],
        default: "",
        doc: "Takes precedence over `OTEL_ATTRIBUTE_COUNT_LIMIT`.",
        value: Text(NUMBER, |draft, text| {
            set(&mut draft.config.otlp.span_limits.attributes, limit(text))
        }),
    },
    EnvOption {
        names: &["OTEL_SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT"],
        default: "",
        doc: "Takes precedence over `OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT`.",
        value: Text(NUMBER, |draft, text| {
            set(&mut draft.config.otlp.span_limits.value_length, limit(text))
        }),
    },
    EnvOption {
        names: &["OTEL_SPAN_EVENT_COUNT_LIMIT"],
        default: "",
        doc: "Most events of a span.",
        value: Text(NUMBER, |draft, text| {
            set(&mut draft.config.otlp.span_limits.events, limit(text))
        }),
    },
    EnvOption {
        names: &["OTEL_SPAN_LINK_COUNT_LIMIT"],
        default: "",
        doc: "Most links of a span.",
        value: Text(NUMBER, |draft, text| {
            set(&mut draft.config.otlp.span_limits.links, limit(text))
        }),
    },
];

/// Declares the options of one signal, which take precedence over the common ones.
macro_rules! signal_options {
    ($signal:ident, $name:literal) => {
        &[
            EnvOption {
                names: &[concat!("OTEL_", $name, "_EXPORTER")],
                default: "otlp",
                doc: concat!("`none`: no ", stringify!($signal), " are exported."),
                value: Text(EXPORTERS, |draft, text| {
                    let name = concat!("OTEL_", $name, "_EXPORTER");
                    draft.otlp.$signal.is_off = is_export_off(draft, name, text);
                    Ok(())
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_ENDPOINT")],
                default: "",
                doc: concat!("The URL for ", stringify!($signal), ", used as it is."),
                value: Text(URL, |draft, text| {
                    set(&mut draft.otlp.$signal.endpoint, endpoint(text))
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_PROTOCOL")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_PROTOCOL`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(PROTOCOLS, |draft, text| {
                    set(&mut draft.otlp.$signal.protocol, protocol(text))
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_HEADERS")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_HEADERS`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(PAIRS, |draft, text| {
                    check_headers(
                        draft,
                        concat!("OTEL_EXPORTER_OTLP_", $name, "_HEADERS"),
                        text,
                    )
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_TIMEOUT")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_TIMEOUT`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(TIMEOUT, |draft, text| {
                    set(&mut draft.otlp.$signal.timeout, timeout(text))
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_CERTIFICATE")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_CERTIFICATE`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(FILE, |draft, text| {
                    set(&mut draft.otlp.$signal.certificate, Ok(Some(text.into())))
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_CLIENT_CERTIFICATE")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(FILE, |draft, text| {
                    set(
                        &mut draft.otlp.$signal.client_certificate,
                        Ok(Some(text.into())),
                    )
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_CLIENT_KEY")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_CLIENT_KEY`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(FILE, |draft, text| {
                    set(&mut draft.otlp.$signal.client_key, Ok(Some(text.into())))
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_INSECURE")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_INSECURE`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(BOOLEAN, |draft, text| {
                    set(
                        &mut draft.otlp.$signal.is_insecure,
                        values::boolean(text).map(Some),
                    )
                }),
            },
            EnvOption {
                names: &[concat!("OTEL_EXPORTER_OTLP_", $name, "_COMPRESSION")],
                default: "",
                doc: concat!(
                    "As `OTEL_EXPORTER_OTLP_COMPRESSION`, for ",
                    stringify!($signal),
                    "."
                ),
                value: Text(COMPRESSIONS, |_, text| check_compression(text)),
            },
        ]
    };
}

pub(super) const TRACES_OPTIONS: &[EnvOption] = signal_options!(traces, "TRACES");
pub(super) const METRICS_OPTIONS: &[EnvOption] = signal_options!(metrics, "METRICS");
pub(super) const LOGS_OPTIONS: &[EnvOption] = signal_options!(logs, "LOGS");

const SAMPLERS: &str =
    "`always_on`, `always_off`, `traceidratio`, or one of them after `parentbased_`";

fn sampler(text: &str) -> Result<SamplerName, OptionError> {
    let text = text.to_ascii_lowercase();
    let (name, follows_caller) = match text.strip_prefix("parentbased_") {
        Some(name) => (name, true),
        None => (text.as_str(), false),
    };
    let ratio = match name {
        "always_on" => Some(1.0),
        "always_off" => Some(0.0),
        "traceidratio" => None,
        _ => return Err(OptionError::allowed(SAMPLERS)),
    };
    Ok(SamplerName {
        ratio,
        follows_caller,
    })
}

/// Returns whether a list of exporters turns the export over OTLP off. Others than `prometheus`,
/// whose endpoint is always served, cause a warning and are ignored.
fn is_export_off(draft: &mut ConfigDraft, name: &str, text: &str) -> bool {
    let mut has_otlp = false;
    let mut has_alternative = false;
    for exporter in entries(text) {
        match exporter.to_ascii_lowercase().as_str() {
            "otlp" => has_otlp = true,
            "none" | "prometheus" => has_alternative = true,
            _ => draft.warn(name, unsupported(exporter, EXPORTERS)),
        }
    }
    has_alternative && !has_otlp
}

fn unsupported(entry: &str, allowed: &str) -> String {
    format!("{} is ignored; allowed: {allowed}", quoted(entry))
}

/// Sets the known propagators, each once, and warns of the others.
fn set_propagators(draft: &mut ConfigDraft, text: &str) -> Result<(), OptionError> {
    let mut propagators = Vec::new();
    let mut unknown = Vec::new();
    for entry in entries(text) {
        let propagator = match entry.to_ascii_lowercase().as_str() {
            "tracecontext" => PropagatorName::TraceContext,
            "baggage" => PropagatorName::Baggage,
            "b3" => PropagatorName::B3,
            "b3multi" => PropagatorName::B3Multi,
            "jaeger" => PropagatorName::Jaeger,
            "none" => continue,
            _ => {
                unknown.push(entry);
                continue;
            }
        };
        if !propagators.contains(&propagator) {
            propagators.push(propagator);
        }
    }

    if unknown.len() == entries(text).count() {
        return Err(OptionError::allowed(PROPAGATORS));
    }
    for entry in unknown {
        draft.warn("OTEL_PROPAGATORS", unsupported(entry, PROPAGATORS));
    }
    draft.config.otlp.propagators = propagators;
    Ok(())
}

fn aggregation(text: &str) -> Result<HistogramAggregation, OptionError> {
    match text.to_ascii_lowercase().as_str() {
        "explicit_bucket_histogram" => Ok(HistogramAggregation::Explicit),
        "base2_exponential_bucket_histogram" => Ok(HistogramAggregation::Exponential),
        _ => Err(OptionError::allowed(AGGREGATIONS)),
    }
}

fn check_compression(text: &str) -> Result<(), OptionError> {
    check_choice(text, &["gzip", "none"], COMPRESSIONS)
}

/// Checks a value that the exporter reads from the environment itself. It would ignore an invalid
/// one silently.
fn check_choice(text: &str, choices: &[&str], allowed: &'static str) -> Result<(), OptionError> {
    if choices.contains(&text.to_ascii_lowercase().as_str()) {
        Ok(())
    } else {
        Err(OptionError::allowed(allowed))
    }
}

/// Parses a collector URL and strips `user:password@`, which is unused and would be logged.
fn endpoint(text: &str) -> Result<Option<Uri>, OptionError> {
    match without_credentials(text) {
        Some(url) if is_collector_url(&url) => Ok(Some(url)),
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

fn is_collector_url(url: &Uri) -> bool {
    match url.scheme_str() {
        Some("http" | "https") => url.query().is_none(),
        Some(_) => false,
        // The specification allows the `host:port` of gRPC clients.
        None => url.port().is_some(),
    }
}

fn protocol(text: &str) -> Result<Option<OtlpProtocol>, OptionError> {
    match text.to_ascii_lowercase().as_str() {
        "grpc" => Ok(Some(OtlpProtocol::Grpc)),
        "http/protobuf" => Ok(Some(OtlpProtocol::HttpProtobuf)),
        _ => Err(OptionError::allowed(PROTOCOLS)),
    }
}

/// Parses a timeout. A day stands for no limit.
fn timeout(text: &str) -> Result<Option<Duration>, OptionError> {
    let ms = match text.parse::<u64>() {
        Ok(0) => DAY_MS,
        Ok(ms) => ms.min(DAY_MS),
        Err(_) => return Err(OptionError::allowed(TIMEOUT)),
    };
    Ok(Some(Duration::from_millis(ms)))
}

fn interval(text: &str) -> Result<Duration, OptionError> {
    let Ok(ms) = text.parse::<u64>() else {
        return Err(OptionError::allowed(MILLISECONDS));
    };
    Ok(Duration::from_millis(ms.clamp(INTERVAL_MIN_MS, DAY_MS)))
}

fn limit(text: &str) -> Result<Option<usize>, OptionError> {
    match text.parse() {
        Ok(limit) => Ok(Some(limit)),
        Err(_) => Err(OptionError::allowed(NUMBER)),
    }
}

fn size(text: &str) -> Result<Option<usize>, OptionError> {
    match text.parse() {
        Ok(size @ 1..) => Ok(Some(size)),
        _ => Err(OptionError::allowed(SIZE)),
    }
}

/// Checks headers, which the exporter reads from the environment itself. It uses the valid entries.
fn check_headers(draft: &mut ConfigDraft, name: &str, text: &str) -> Result<(), OptionError> {
    if !are_headers(text) {
        let message = format!("invalid entries are ignored; allowed: headers as {PAIRS}");
        draft.warn(name, message);
    }
    Ok(())
}

fn are_headers(text: &str) -> bool {
    let Ok(headers) = pairs(text) else {
        return false;
    };
    headers.iter().all(|(name, value)| {
        http::HeaderName::try_from(name).is_ok() && http::HeaderValue::try_from(value).is_ok()
    })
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

/// Merges the raw options into the configuration.
pub(super) fn merge_into_config(draft: &mut ConfigDraft) {
    let options = std::mem::take(&mut draft.otlp);
    let otlp = &mut draft.config.otlp;

    otlp.traces = options.target(&options.traces, "/v1/traces");
    otlp.metrics = options.target(&options.metrics, "/v1/metrics");
    otlp.logs = options.target(&options.logs, "/v1/logs");

    otlp.sampler = match options.sampler {
        Some(sampler) => TraceSampler::Ratio {
            ratio: sampler.ratio.or(options.ratio).unwrap_or(1.0),
            follows_caller: sampler.follows_caller,
        },
        None => TraceSampler::Limited,
    };

    let limits = &mut otlp.span_limits;
    limits.attributes = limits.attributes.or(options.attribute_count);
    limits.value_length = limits.value_length.or(options.attribute_length);

    let from_attributes = take_service_name(&mut otlp.resource);
    let service_name = options.service_name.or(from_attributes);
    otlp.service_name = service_name.unwrap_or_else(|| "slimfaas".to_owned());
}

/// Removes `service.name` from the attributes, and returns its last value.
fn take_service_name(attributes: &mut Vec<(String, String)>) -> Option<String> {
    let removed = attributes.extract_if(.., |(name, _)| name == "service.name");
    removed.last().map(|(_, value)| value)
}

impl OtlpDraft {
    /// Returns the target of one signal, or `None` if the signal is not exported.
    fn target(&self, signal: &TargetDraft, path: &str) -> Option<OtlpTarget> {
        let is_enabled = self.is_enabled.unwrap_or(self.endpoint(signal).is_some());
        if !is_enabled || self.is_disabled || signal.is_off {
            return None;
        }

        let protocol = self.protocol(signal);
        let timeout = signal.timeout.or(self.all.timeout);
        let timeout = timeout.expect("the common timeout has a default");
        let file = |of: fn(&TargetDraft) -> &Option<PathBuf>| {
            of(signal).as_ref().or(of(&self.all).as_ref()).cloned()
        };
        Some(OtlpTarget {
            url: self.url(signal, protocol, path),
            protocol,
            timeout: timeout.min(signal.export_timeout.unwrap_or(timeout)),
            certificate: file(|target| &target.certificate),
            client_certificate: file(|target| &target.client_certificate),
            client_key: file(|target| &target.client_key),
        })
    }

    /// Returns the most specific endpoint that is configured for a signal.
    fn endpoint<'a>(&'a self, signal: &'a TargetDraft) -> Option<&'a Uri> {
        let common = self.dotnet_endpoint.as_ref().or(self.all.endpoint.as_ref());
        signal.endpoint.as_ref().or(common)
    }

    fn protocol(&self, signal: &TargetDraft) -> OtlpProtocol {
        if let Some(configured) = signal.protocol.or(self.all.protocol) {
            return configured;
        }

        let uses_dotnet_endpoint = signal.endpoint.is_none() && self.dotnet_endpoint.is_some();
        let port = self.endpoint(signal).and_then(Uri::port_u16);
        if uses_dotnet_endpoint || port == Some(GRPC_PORT) {
            OtlpProtocol::Grpc
        } else {
            OtlpProtocol::HttpProtobuf
        }
    }

    fn url(&self, signal: &TargetDraft, protocol: OtlpProtocol, path: &str) -> Uri {
        let endpoint = self
            .endpoint(signal)
            .map(|url| self.with_scheme(signal, url));
        match (&endpoint, protocol) {
            (Some(url), OtlpProtocol::Grpc) => with_path(url, "/"),
            // The specification appends the signal's path only to an endpoint for all signals.
            (Some(url), OtlpProtocol::HttpProtobuf) if signal.endpoint.is_some() => url.clone(),
            (Some(url), OtlpProtocol::HttpProtobuf) => {
                let base = url.path().trim_end_matches('/');
                with_path(url, &format!("{base}{path}"))
            }
            (None, OtlpProtocol::Grpc) => Uri::from_static(LOCAL_GRPC),
            (None, OtlpProtocol::HttpProtobuf) => with_path(&Uri::from_static(LOCAL_HTTP), path),
        }
    }

    /// Completes an endpoint of the form `host:port`.
    fn with_scheme(&self, signal: &TargetDraft, url: &Uri) -> Uri {
        if url.scheme().is_some() {
            return url.clone();
        }

        let mut parts = url.clone().into_parts();
        parts.scheme = match signal.is_insecure.or(self.all.is_insecure) {
            Some(true) => Some(Scheme::HTTP),
            Some(false) | None => Some(Scheme::HTTPS),
        };
        parts.path_and_query = Some(PathAndQuery::from_static("/"));
        Uri::from_parts(parts).expect("a scheme, a host and a path are a URL")
    }
}

fn with_path(url: &Uri, path: &str) -> Uri {
    let mut parts = url.clone().into_parts();
    parts.path_and_query =
        Some(PathAndQuery::try_from(path).expect("the end of a valid path is one"));
    Uri::from_parts(parts).expect("a URL with another path is valid")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::otlp::Otlp;

    fn load(pairs: &[(&str, &str)]) -> Otlp {
        let vars = pairs
            .iter()
            .map(|(name, text)| ((*name).to_owned(), (*text).to_owned()));
        super::super::load(vars).expect("valid").config.otlp
    }

    /// Checks the URLs of traces, metrics and logs.
    #[track_caller]
    fn check(pairs: &[(&str, &str)], expected: [Option<(&str, OtlpProtocol)>; 3]) {
        let Otlp {
            traces,
            metrics,
            logs,
            ..
        } = load(pairs);
        let found = [traces, metrics, logs]
            .map(|target| target.map(|target| (target.url.to_string(), target.protocol)));
        assert_eq!(
            found,
            expected.map(|target| target.map(|(url, protocol)| (url.to_owned(), protocol))),
            "{pairs:?}"
        );
    }

    fn all_grpc(url: &str) -> [Option<(&str, OtlpProtocol)>; 3] {
        [Some((url, OtlpProtocol::Grpc)); 3]
    }

    #[test]
    fn targets_follow_the_most_specific_option() {
        use OtlpProtocol::HttpProtobuf as Http;

        check(&[], [None; 3]);
        check(
            &[("OpenTelemetry__Enable", "true")],
            [
                Some(("http://localhost:4318/v1/traces", Http)),
                Some(("http://localhost:4318/v1/metrics", Http)),
                Some(("http://localhost:4318/v1/logs", Http)),
            ],
        );

        check(
            &[("OpenTelemetry__Endpoint", "http://c:9")],
            all_grpc("http://c:9/"),
        );
        check(
            &[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4317")],
            all_grpc("http://c:4317/"),
        );

        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://c/otlp/");
        check(
            &[
                endpoint,
                ("OTEL_METRICS_EXPORTER", "none"),
                ("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", "http://l:1/x"),
            ],
            [
                Some(("https://c/otlp/v1/traces", Http)),
                None,
                Some(("http://l:1/x", Http)),
            ],
        );
        check(
            &[endpoint, ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")],
            all_grpc("https://c/"),
        );

        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://user:s3cret@t");
        check(&[traces], [Some(("http://t/", Http)), None, None]);

        check(
            &[
                endpoint,
                ("OTEL_SDK_DISABLED", "true"),
                ("OpenTelemetry__Enable", "true"),
            ],
            [None; 3],
        );
        check(&[endpoint, ("OpenTelemetry__Enable", "false")], [None; 3]);
    }

    #[test]
    fn headers_are_checked_and_not_shown() {
        let otlp = load(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c"),
            (
                "OTEL_EXPORTER_OTLP_HEADERS",
                "authorization=Bearer%20s3cret, x-tenant=1",
            ),
        ]);
        assert!(
            !serde_json::to_string(&otlp)
                .expect("serializable")
                .contains("s3cret")
        );

        for bad in ["a", "=b", "a=%", "a=%zz", "a b=c", "a=%0a", "a=%é"] {
            assert!(!are_headers(bad), "{bad}");
        }
    }

    fn warnings(name: &str, text: &str) -> Vec<String> {
        let loaded = super::super::load([(name.to_owned(), text.to_owned())]).expect("no error");
        loaded.warnings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn no_value_prevents_the_start() {
        let names = super::super::options::all_options().map(EnvOption::name);
        for name in names.filter(|name| is_telemetry_option(name)) {
            for text in [
                "-1",
                "0",
                "99999999999999999999",
                "é %",
                ",",
                "/",
                "a:1",
                "a://",
            ] {
                load(&[("OpenTelemetry__Enable", "true"), (name, text)]);
            }
        }
    }

    #[test]
    fn unsupported_and_invalid_values_give_a_warning_and_the_default() {
        for (name, text) in [
            ("OTEL_TRACES_SAMPLER", "xray"),
            ("OTEL_TRACES_SAMPLER", "parentbased_jaeger_remote"),
            ("OTEL_TRACES_SAMPLER_ARG", "endpoint=http://jaeger:14250"),
            ("OTEL_PROPAGATORS", "ottrace"),
            ("OTEL_PROPAGATORS", "tracecontext,xray,baggage"),
            ("OTEL_SDK_DISABLED", "yes"),
            ("OTEL_LOGS_EXPORTER", "console"),
            ("OTEL_TRACES_EXPORTER", "zipkin,otlp"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            ("OTEL_EXPORTER_OTLP_COMPRESSION", "zstd"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c/?token=s3cret"),
            ("OTEL_RESOURCE_ATTRIBUTES", "a=b,s3cret"),
            ("OTEL_METRIC_EXPORT_INTERVAL", "1m"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", "0"),
            ("OTEL_METRICS_EXEMPLAR_FILTER", "trace_based"),
        ] {
            let warnings = warnings(name, text);

            assert_eq!(load(&[(name, text)]), load(&[]), "{name}={text}");
            assert_eq!(warnings.len(), 1, "{name}={text}: {warnings:?}");
            assert!(warnings[0].contains(name), "{warnings:?}");
            assert!(!warnings[0].contains("s3cret"), "{warnings:?}");
        }
    }

    #[test]
    fn values_of_the_specification_give_no_warning() {
        for (name, text) in [
            ("OTEL_TRACES_SAMPLER", "ParentBased_Always_On"),
            ("OTEL_PROPAGATORS", "B3, b3multi,jaeger,b3"),
            ("OTEL_PROPAGATORS", "none"),
            ("OTEL_METRICS_EXPORTER", "prometheus,otlp"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "GRPC"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "0"),
            ("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "Delta"),
            ("OTEL_BSP_SCHEDULE_DELAY", "0"),
            ("OTEL_BLRP_MAX_QUEUE_SIZE", "2147483647"),
            ("OTEL_SPAN_LINK_COUNT_LIMIT", "0"),
        ] {
            assert_eq!(warnings(name, text), [""; 0], "{name}={text}");
        }
    }

    #[test]
    fn endpoints_without_a_scheme_use_tls_unless_they_are_insecure() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "c:4317");
        let insecure = ("OTEL_EXPORTER_OTLP_INSECURE", "true");

        check(&[endpoint], all_grpc("https://c:4317/"));
        check(&[endpoint, insecure], all_grpc("http://c:4317/"));
    }

    #[test]
    fn samplers() {
        #[track_caller]
        fn check(sampler: &str, argument: &str, expected: TraceSampler) {
            let otlp = load(&[
                ("OTEL_TRACES_SAMPLER", sampler),
                ("OTEL_TRACES_SAMPLER_ARG", argument),
            ]);
            assert_eq!(otlp.sampler, expected, "{sampler} {argument}");
        }

        check("", "0.5", TraceSampler::Limited);
        check(
            "always_off",
            "0.5",
            TraceSampler::Ratio {
                ratio: 0.0,
                follows_caller: false,
            },
        );
        check(
            "parentbased_traceidratio",
            "0.5",
            TraceSampler::Ratio {
                ratio: 0.5,
                follows_caller: true,
            },
        );
        check(
            "traceidratio",
            "",
            TraceSampler::Ratio {
                ratio: 1.0,
                follows_caller: false,
            },
        );
    }
}
