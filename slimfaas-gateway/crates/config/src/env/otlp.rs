//! Telemetry options, with the names of the OpenTelemetry specification and of SlimFaas (.NET).

use std::time::Duration;

use http::Uri;
use http::uri::PathAndQuery;
use slimfaas_model::percent;

use super::draft::{ConfigDraft, OtlpDraft, SamplerName, TargetDraft};
use super::schema::OptionValue::{Integer, List, Text};
use super::schema::{DAY_MS, EnvOption, MINUTE_MS, set};
use super::values::{self, OptionError};
use crate::otlp::{OtlpProtocol, OtlpTarget, TraceSampler};
use crate::text::entries;

const LOCAL_HTTP: &str = "http://localhost:4318";
const LOCAL_GRPC: &str = "http://localhost:4317";
const GRPC_PORT: u16 = 4317;

const URL: &str = "`http://…`, `https://…`";
const PROTOCOLS: &str = "`grpc`, `http/protobuf`";
const PAIRS: &str = "`name=value`, separated by commas";
const TIMEOUT: &str = "1 to 3600000 milliseconds";
const EXPORTERS: &str = "`otlp`, `none`";

pub(super) const OTLP_OPTIONS: &[EnvOption] = &[
    EnvOption {
        names: &["OpenTelemetry__Enable"],
        default: "",
        doc: "Whether traces, metrics and logs are exported over OTLP \
              ([telemetry.md](telemetry.md)). When not set: those with an endpoint.",
        value: Text("`true`, `false`", |draft, text| {
            set(&mut draft.otlp.is_enabled, values::boolean(text).map(Some))
        }),
    },
    EnvOption {
        names: &["OTEL_SDK_DISABLED"],
        default: "false",
        doc: "`true`: nothing is exported, regardless of the other options.",
        value: Text("`true`, `false`", |draft, text| {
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
        value: Text("a file's path", |draft, text| {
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
        value: Integer(100..=DAY_MS, |draft, ms| {
            draft.config.otlp.metric_interval = Duration::from_millis(ms)
        }),
    },
    EnvOption {
        names: &["OTEL_BSP_SCHEDULE_DELAY"],
        default: "1000",
        doc: "Milliseconds after which an incomplete batch of spans is exported.",
        value: Integer(1..=DAY_MS, |draft, ms| {
            draft.config.otlp.span_delay = Duration::from_millis(ms)
        }),
    },
    EnvOption {
        names: &[
            "OTEL_EXPORTER_OTLP_COMPRESSION",
            "OTEL_EXPORTER_OTLP_TRACES_COMPRESSION",
            "OTEL_EXPORTER_OTLP_METRICS_COMPRESSION",
            "OTEL_EXPORTER_OTLP_LOGS_COMPRESSION",
        ],
        default: "",
        doc: "`gzip` compresses the exports of all signals, or of one.",
        // The exporter reads it from the environment itself.
        value: Text("`gzip`, `none`", |_, text| {
            if matches!(text, "gzip" | "none") {
                Ok(())
            } else {
                Err(OptionError::allowed("`gzip`, `none`"))
            }
        }),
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

/// Declares the options of one signal, which take precedence over the common ones.
macro_rules! signal_options {
    ($signal:ident, $name:literal) => {
        &[
            EnvOption {
                names: &[concat!("OTEL_", $name, "_EXPORTER")],
                default: "otlp",
                doc: concat!("`none`: no ", stringify!($signal), " are exported."),
                value: Text(EXPORTERS, |draft, text| {
                    set(&mut draft.otlp.$signal.is_off, exporter(text))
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
                value: Text("a file's path", |draft, text| {
                    set(&mut draft.otlp.$signal.certificate, Ok(Some(text.into())))
                }),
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
    let (name, follows_caller) = match text.strip_prefix("parentbased_") {
        Some(name) => (name, true),
        None => (text, false),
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

/// Returns whether the signal is off.
fn exporter(text: &str) -> Result<bool, OptionError> {
    match text {
        "otlp" => Ok(false),
        "none" => Ok(true),
        _ => Err(OptionError::allowed(EXPORTERS)),
    }
}

/// Parses a collector URL and strips `user:password@`, which is unused and would be logged.
fn endpoint(text: &str) -> Result<Option<Uri>, OptionError> {
    match without_credentials(text) {
        Some(url) if is_collector_url(&url) => Ok(Some(url)),
        _ => Err(OptionError::allowed("a URL such as http://collector:4318")),
    }
}

fn without_credentials(url: &str) -> Option<Uri> {
    let mut parts = url.parse::<Uri>().ok()?.into_parts();
    let host = parts.authority.as_ref()?.as_str().rsplit('@').next()?;
    parts.authority = Some(host.parse().ok()?);
    Uri::from_parts(parts).ok()
}

fn is_collector_url(url: &Uri) -> bool {
    matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none()
}

fn protocol(text: &str) -> Result<Option<OtlpProtocol>, OptionError> {
    match text {
        "grpc" => Ok(Some(OtlpProtocol::Grpc)),
        "http/protobuf" => Ok(Some(OtlpProtocol::HttpProtobuf)),
        _ => Err(OptionError::allowed(PROTOCOLS)),
    }
}

fn timeout(text: &str) -> Result<Option<Duration>, OptionError> {
    let ms = values::integer(text, &(1..=60 * MINUTE_MS));
    ms.map(|ms| Some(Duration::from_millis(ms)))
        .ok_or_else(|| OptionError::allowed(TIMEOUT))
}

/// Checks headers, which the exporter reads from the environment itself. An invalid value is only a
/// warning, because an error would quote it and it may be secret.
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
        let certificate = signal
            .certificate
            .as_ref()
            .or(self.all.certificate.as_ref());
        Some(OtlpTarget {
            url: self.url(signal, protocol, path),
            protocol,
            timeout: timeout.expect("the common timeout has a default"),
            certificate: certificate.cloned(),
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
        match (self.endpoint(signal), protocol) {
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
