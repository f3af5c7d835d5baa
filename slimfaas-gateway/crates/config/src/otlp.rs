//! Export of traces, metrics and logs over OTLP. `config::env::otlp` reads the options.

use std::path::PathBuf;
use std::time::Duration;

use http::Uri;
use serde::Serialize;

/// Signals without a target are not exported.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Otlp {
    pub traces: Option<OtlpTarget>,
    pub metrics: Option<OtlpTarget>,
    pub logs: Option<OtlpTarget>,
    /// `service.name` of the resource.
    pub service_name: String,
    /// Further attributes of the resource, which take precedence over the gateway's own.
    pub resource: Vec<(String, String)>,
    pub metric_interval: Duration,
    pub sampler: TraceSampler,
    /// Prefixes of paths whose requests have no trace, in lower case.
    pub excluded_paths: Vec<String>,
}

/// Where one signal is sent.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OtlpTarget {
    /// With the signal's path, except for gRPC.
    #[serde(serialize_with = "as_text")]
    pub url: Uri,
    pub protocol: OtlpProtocol,
    /// Not logged: they may contain tokens.
    #[serde(skip)]
    pub headers: Vec<(String, String)>,
    /// Of one request.
    pub timeout: Duration,
    /// Authorities to trust instead of the system's, in PEM format.
    pub certificate: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub enum OtlpProtocol {
    #[default]
    HttpProtobuf,
    Grpc,
}

/// Which traces are recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub enum TraceSampler {
    /// As callers decided; without a decision, all up to a rate, and few beyond it.
    #[default]
    Limited,
    /// Of this share of traces. `follows_caller`: only those about which the caller has not decided.
    Ratio { ratio: f64, follows_caller: bool },
}

fn as_text<S: serde::Serializer>(url: &Uri, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(url)
}
