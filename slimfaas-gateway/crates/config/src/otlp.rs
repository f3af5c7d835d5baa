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
    /// Aggregation of the histograms that OpenTelemetry's semantic conventions define.
    pub histograms: HistogramAggregation,
    /// Batching of spans.
    pub span_batches: BatchOptions,
    /// Batching of log records.
    pub log_batches: BatchOptions,
    /// Limits on the attributes of each span.
    pub attribute_limits: AttributeLimits,
    /// Formats of the context in headers. If a request has several, the last one counts.
    pub propagators: Vec<PropagatorName>,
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
    /// PEM file with the certificate chain for mutual TLS.
    pub client_certificate: Option<PathBuf>,
    /// PEM file with the private key of `client_certificate`.
    pub client_key: Option<PathBuf>,
}

/// The settings of a batch processor. The memory limit bounds both sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BatchOptions {
    /// Time after which an incomplete batch is exported.
    pub delay: Duration,
    /// Most items that wait for their export.
    pub queue_size: Option<usize>,
    /// Most items in one export.
    pub batch_size: Option<usize>,
}

/// The limits on the attributes of a span; `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AttributeLimits {
    /// Number of attributes.
    pub count: Option<usize>,
    /// Characters of an attribute's value.
    pub value_length: Option<usize>,
}

/// The buckets of a histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum HistogramAggregation {
    /// Fixed boundaries.
    #[default]
    Explicit,
    /// Boundaries that grow exponentially, and adapt to the values.
    Exponential,
}

/// A value of `OTEL_PROPAGATORS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PropagatorName {
    /// W3C Trace Context.
    TraceContext,
    /// W3C Baggage.
    Baggage,
    /// Zipkin's single header `b3`.
    B3,
    /// Zipkin's headers `X-B3-…`.
    B3Multi,
    /// Jaeger's header `uber-trace-id`.
    Jaeger,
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
