//! The telemetry options of SlimFaas (.NET). Together with the variables of `otel`, they decide
//! where each signal is exported.

use super::otel::endpoint;
use super::schema::OptionValue::{Flag, List, Text};
use super::schema::{EnvOption, set};
use crate::text::entries;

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
        value: Flag(|draft, on| draft.otlp.is_enabled = Some(on)),
    },
    EnvOption {
        names: &["OpenTelemetry__Endpoint"],
        default: "",
        doc: "A collector that takes OTLP over gRPC, for all signals. Takes precedence over \
              `OTEL_EXPORTER_OTLP_ENDPOINT`.",
        value: Text("`http://…`, `https://…`", |draft, text| {
            set(&mut draft.otlp.endpoint, endpoint(text).map(Some))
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
        names: &["OpenTelemetry__ExcludedUrls"],
        default: "/agent/,/health,/metrics,/ready,/status-function,/wake-function",
        doc: "Requests whose path starts with one of these have no trace.",
        value: List("prefixes of paths, separated by commas", |draft, text| {
            draft.config.otlp.excluded_paths = entries(text).map(str::to_ascii_lowercase).collect();
            Ok(())
        }),
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::otel;
    use crate::otlp::{Otlp, OtlpProtocol, TraceSampler};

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
    fn headers_are_not_shown() {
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
    }

    fn warnings(name: &str, text: &str) -> Vec<String> {
        let loaded = super::super::load([(name.to_owned(), text.to_owned())]).expect("no error");
        loaded.warnings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn no_value_prevents_the_start() {
        let names = OTLP_OPTIONS.iter().map(EnvOption::name);
        for name in names.chain(otel::names()) {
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
            ("OTEL_EXPORTER_OTLP_HEADER", "authorization=s3cret"),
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
            ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=s3cret"),
            ("OTEL_EXPORTER_OTLP_LOGS_COMPRESSION", "gzip"),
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
