//! The freezer states of pods, and the scaler's decisions on freezing.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A pod whose function may be frozen, as its node's agent sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodReport {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod's function.
    pub function: String,
    /// Name of the pod.
    pub pod: String,
    /// Current freezer state of the pod.
    pub state: FreezeState,
    /// Memory that the pod uses although it is paged out, as the kubelet counts it, in bytes.
    #[serde(default)]
    pub working_set: Option<u64>,
}

/// The freezer state of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreezeState {
    /// The pod's processes are running.
    #[default]
    Awake,
    /// The pod's processes are stopped and keep their memory.
    Frozen,
    /// The pod is frozen, and its memory is in the node's swap space.
    PagedOut,
    /// The pod cannot be frozen, for this reason.
    Unfit(String),
}

impl FreezeState {
    /// Returns whether the pod is frozen, paged out or not.
    pub fn is_frozen(&self) -> bool {
        matches!(self, Self::Frozen | Self::PagedOut)
    }
}

/// The scaler's decision on freezing a function's pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MayFreeze {
    /// Frozen pods stay frozen: the function has not been needed since this gateway started.
    #[default]
    Keep,
    /// The function is in use, so its pods must run.
    No,
    /// The function is idle, so its pods may be frozen.
    Yes,
}

/// Grace period for an agent to report a new pod.
pub const REPORT_GRACE: Duration = Duration::from_secs(10);

/// A summary of the freezer states of a function's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrozenPods {
    /// Ready pods that are frozen.
    pub frozen: u32,
    /// Ready pods that no agent has reported within [`REPORT_GRACE`].
    pub unreported: u32,
    /// Ready pods that are too new for a report.
    pub in_grace_period: u32,
    /// Reason why ready pods cannot be frozen.
    pub obstacle: Option<String>,
}

impl FrozenPods {
    /// Returns the reason why the pods will not be frozen, if there is one.
    pub fn why_not(&self) -> Option<&str> {
        match &self.obstacle {
            Some(reason) => Some(reason),
            None if self.unreported > 0 => Some("no node agent reports that it can freeze them"),
            None => None,
        }
    }
}
