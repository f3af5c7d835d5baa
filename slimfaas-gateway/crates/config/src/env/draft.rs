//! The parsed options, before those that depend on each other are resolved.

use std::time::Duration;

use http::Uri;
use slimfaas_model::problem::Problem;

use super::values::OptionError;
use crate::settings::{Config, CorsOrigins};

/// A configuration that is being built. All fields start empty; the options' defaults fill them (a
/// test checks that).
#[derive(Default)]
pub(super) struct ConfigDraft {
    pub(super) config: Config,
    pub(super) orchestrator: OrchestratorKind,
    /// The text of the fixed list.
    pub(super) functions: Option<String>,
    /// Configured drain delay. The default depends on the orchestrator.
    pub(super) drain_delay: Option<Duration>,
    /// Configured CORS origins. The default depends on the orchestrator.
    pub(super) cors: Option<CorsOrigins>,
    /// Telemetry, whose options depend on each other.
    pub(super) otlp: OtlpDraft,
    /// Invalid values, which prevent startup.
    pub(super) problems: Vec<Problem>,
    /// Variables and parts of values that are ignored.
    pub(super) warnings: Vec<Problem>,
}

impl ConfigDraft {
    pub(super) fn reject(&mut self, name: &str, message: impl Into<String>) {
        self.problems.push(Problem::new(name, message));
    }

    pub(super) fn warn(&mut self, name: &str, message: impl Into<String>) {
        self.warnings.push(Problem::new(name, message));
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OrchestratorKind {
    #[default]
    Unset,
    Kubernetes,
    Local,
    Fixed,
}

impl OrchestratorKind {
    pub(super) fn parse(text: &str) -> Result<Self, OptionError> {
        match text.to_ascii_lowercase().as_str() {
            "kubernetes" => Ok(Self::Kubernetes),
            "local" | "process" => Ok(Self::Local),
            "mock" => Ok(Self::Fixed),
            "docker" => Err(OptionError::Docker),
            _ => Err(OptionError::allowed("Kubernetes, Local, Process or Mock")),
        }
    }
}

/// The telemetry options of SlimFaas (.NET), before the `OTEL_` variables are read.
#[derive(Default)]
pub(super) struct OtlpDraft {
    pub(super) is_enabled: Option<bool>,
    /// Endpoint from the .NET option; implies OTLP over gRPC.
    pub(super) endpoint: Option<Uri>,
    pub(super) service_name: Option<String>,
}
