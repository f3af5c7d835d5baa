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

    /// Returns how this instance has ended, given the `current` pods of its function. It is `None`
    /// while the instance may still work, as it does when it is unready or terminating.
    pub fn find_end(&self, current: &[Self]) -> Option<PodEnd> {
        let mut with_same_name = current.iter().filter(|pod| pod.name == self.name);
        if with_same_name
            .clone()
            .any(|pod| pod.instance.id == self.instance.id)
        {
            return None;
        }

        let pod = Arc::clone(&self.name);
        let restarted = with_same_name.find(|pod| pod.state != PodState::Terminating);
        if let Some(restarted) = restarted
            && let Some(exit) = restarted.instance.last_exit.clone()
        {
            let next = restarted.instance.clone();
            return Some(PodEnd::Exited { pod, exit, next });
        }
        Some(PodEnd::Removed { pod })
    }
}

/// The end of a [`PodInstance`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PodEnd {
    /// The serving container has exited, and the pod stays.
    #[error("pod {pod} ended: {exit}")]
    Exited {
        /// Name of the pod.
        pod: Arc<str>,
        /// The [`PodInstance::last_exit`] of the next instance.
        exit: Arc<str>,
        /// The instance that the pod has now.
        next: PodInstance,
    },
    /// The pod no longer exists, or has failed for good.
    #[error("pod {pod} was deleted or evicted")]
    Removed {
        /// Name of the pod.
        pod: Arc<str>,
    },
}

/// One run of a pod's serving container. The pod's name outlasts a restart, and in a StatefulSet
/// also a replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodInstance {
    /// An id that is the same on all gateways, and changes when the container exits.
    pub id: u64,
    /// The end of the previous run, such as `OOMKilled (exit code 137)`.
    pub last_exit: Option<Arc<str>>,
    /// A time by which the previous run had ended, in Unix milliseconds, if the orchestrator may
    /// have reported that end late.
    pub since_ms: Option<u64>,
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
