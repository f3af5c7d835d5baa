//! Settings for exporting traces, metrics and logs over OTLP. Pure.

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;
use serde::Serialize;

/// The OTLP export settings. Signals without a target are not exported.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Otlp {
    /// Destination of traces.
    pub traces: Option<OtlpTarget>,
    /// Destination of metrics.
    pub metrics: Option<OtlpTarget>,
    /// Destination of logs.
    pub logs: Option<OtlpTarget>,
    /// `service.name` of the resource.
    pub service_name: String,
    /// Further attributes of the resource, which take precedence over the gateway's own.
    pub resource: Vec<(String, String)>,
    /// Interval between metric exports.
    pub metric_interval: Duration,
    /// Time after which an incomplete batch of spans is exported.
    pub span_delay: Duration,
    /// Sampling policy for traces.
    pub sampler: TraceSampler,
    /// Prefixes of paths whose requests have no trace, in lower case.
    pub excluded_paths: Vec<String>,
}

/// The destination of one signal.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OtlpTarget {
    /// Collector URL. It includes the signal's path, except for gRPC.
    #[serde(serialize_with = "as_text")]
    pub url: Uri,
    /// Transport that the collector accepts.
    pub protocol: OtlpProtocol,
    /// Timeout of one export request.
    pub timeout: Duration,
    /// PEM file with CA certificates to trust instead of the system's.
    pub certificate: Option<PathBuf>,
}

/// An OTLP transport.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum OtlpProtocol {
    /// OTLP/HTTP with binary protobuf payloads.
    #[default]
    HttpProtobuf,
    /// OTLP/gRPC.
    Grpc,
}

/// The sampling policy for traces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub enum TraceSampler {
    /// Follows the caller's decision. Without one, samples all traces up to a rate limit and a few
    /// beyond it.
    #[default]
    Limited,
    /// Samples a fixed fraction of traces.
    Ratio {
        /// Fraction to sample, from 0 to 1.
        ratio: f64,
        /// The caller's sampling decision takes precedence (`parentbased_`).
        follows_caller: bool,
    },
}

fn as_text<S: serde::Serializer>(url: &Uri, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(url)
}
