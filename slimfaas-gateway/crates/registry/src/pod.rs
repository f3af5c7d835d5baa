//! The pods of a function, as an orchestrator reports them. Pure.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::net::address::BaseUrl;
use slimfaas_platform::clock::Tick;

/// Time after the end of a pod in which its last responses and completion reports may still arrive.
pub const POD_END_GRACE: Duration = Duration::from_secs(3);

/// A pod of a function; in local mode, a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    /// Name of the pod.
    pub name: Arc<str>,
    /// URL for calls, once known. The pods behind a Service share it.
    pub url: Option<BaseUrl>,
    /// URL for requests that must reach this pod, if it differs from `url`.
    pub direct_url: Option<BaseUrl>,
    /// The present or next run of the serving container.
    pub instance: PodInstance,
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

    /// Describes how this instance has ended, given the `current` pods of its function. Returns
    /// `None` while it may still work, as it does when it is unready or terminating.
    pub fn end(&self, current: &[Self]) -> Option<String> {
        let name = &self.name;
        let mut namesakes = current.iter().filter(|pod| pod.name == *name);
        if namesakes
            .clone()
            .any(|pod| pod.instance.id == self.instance.id)
        {
            return None;
        }

        let restarted = namesakes.find(|pod| pod.state != PodState::Terminating);
        match restarted.and_then(|pod| pod.instance.last_exit.as_ref()) {
            Some(exit) => Some(format!("pod {name} ended: {exit}")),
            None => Some(format!("pod {name} was deleted or evicted")),
        }
    }
}

/// One run of a pod's serving container. The pod's name outlasts a restart, and in a StatefulSet
/// also a replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodInstance {
    /// An id that is the same on all gateways, and changes when the container exits.
    pub id: u64,
    /// The end of the previous run, such as `OOMKilled (exit code 137)`.
    pub last_exit: Option<Arc<str>>,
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
