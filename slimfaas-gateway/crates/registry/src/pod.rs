//! The pods of a function, as an orchestrator reports them. Pure.

use std::sync::Arc;

use slimfaas_model::net::address::BaseUrl;
use slimfaas_platform::clock::Tick;

/// A pod of a function; in local mode, a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// Name of the pod.
    pub name: Arc<str>,
    /// URL for calls, once known. The pods behind a Service share it.
    pub url: Option<BaseUrl>,
    /// URL for requests that must reach this pod, if it differs from `url`.
    pub direct_url: Option<BaseUrl>,
    /// Current lifecycle state.
    pub state: PodState,
    /// The orchestrator's explanation of a failed or pending state.
    pub message: Option<Arc<str>>,
}

impl Pod {
    /// Returns whether the pod may receive requests.
    pub fn is_ready(&self) -> bool {
        self.state == PodState::Ready
    }
}

/// The lifecycle state of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodState {
    /// The pod has not started. Holds the reason if it is known (`Unschedulable`,
    /// `PortRangeExhausted`).
    Pending(Option<String>),
    /// The pod has started but is not ready.
    Starting,
    /// The pod serves requests.
    Ready,
    /// The pod finishes in-flight requests and receives no new ones.
    Terminating,
    /// The pod's container is waiting or terminated for this reason (`CrashLoopBackOff`).
    Failed(String),
}

impl PodState {
    /// Returns the name that SlimFaas (.NET) uses in its status stream.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Ready => "Running",
            Self::Starting => "Starting",
            Self::Terminating => "Terminating",
            Self::Pending(None) => "Pending",
            Self::Pending(Some(reason)) | Self::Failed(reason) => reason,
        }
    }
}

/// The evidence that a pod runs again after a freeze.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThawStatus {
    /// No agent has reported the pod, or its report has been removed.
    Unknown,
    /// The pod should run since this time, but neither its agent nor a response has confirmed it.
    Unconfirmed(Tick),
    /// The thaw is confirmed, or none is due.
    Settled,
}
