//! The caller of a request, as its connection proves it. Headers are no proof.

use crate::function::FunctionId;
use crate::visibility::Trust;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Not a known workload.
    Outside,
    /// A web page of another site in an internal browser. It has the permissions of an external caller.
    Page,
    /// A pod (or, locally, a process) of a known workload.
    Pod { workload: FunctionId, trust: Trust },
    /// A run of a job.
    Job { job: FunctionId },
    /// Another gateway, or a user of the dashboard.
    Gateway,
}

/// What a request may see and change besides calling functions, as its token proves it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// What every client may see.
    None,
    /// Everything but logs and queued requests; no changes.
    Viewer,
    Administrator,
}

impl Access {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "None",
            Self::Viewer => "Viewer",
            Self::Administrator => "Administrator",
        }
    }
}
