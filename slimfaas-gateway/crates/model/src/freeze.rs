//! Frozen pods: what node agents report to the gateways, and the answer.
//!
//! Agents and gateways may have different versions, so both are JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A pod whose function may be frozen, as its node's agent sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodReport {
    pub namespace: String,
    pub function: String,
    pub pod: String,
    pub state: FreezeState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FreezeState {
    #[default]
    Awake,
    /// Its containers are stopped, with their memory.
    Frozen,
    /// Frozen, and its memory is in the node's swap space.
    PagedOut,
    /// It cannot be frozen, for this reason.
    Unfit(String),
}

impl FreezeState {
    pub fn is_frozen(&self) -> bool {
        matches!(self, Self::Frozen | Self::PagedOut)
    }
}

/// What agents may do with the pods of a function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MayFreeze {
    /// Leave those frozen that are: since this gateway started, nothing has said that they are needed.
    #[default]
    Keep,
    No,
    Yes,
}

/// For an agent to notice a new pod.
pub const REPORT_GRACE: Duration = Duration::from_secs(10);

/// For each reported pod, whether it may be frozen now.
pub type FreezeAnswer = Vec<bool>;

/// The pods of a function at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FrozenPods {
    pub frozen: u32,
    /// Ready pods of which no agent says anything, although it had the time.
    pub unreported: u32,
    /// Ready pods that are too new for a report.
    pub awaited: u32,
    /// Why ready pods cannot be frozen.
    pub obstacle: Option<String>,
}
