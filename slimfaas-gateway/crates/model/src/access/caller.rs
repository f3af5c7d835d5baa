//! The caller of a request, authenticated by its connection and never by headers.

use crate::access::visibility::Trust;
use crate::function::FunctionId;

/// The authenticated sender of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A client that is not a known workload.
    Outside,
    /// A cross-origin web page in an internal browser. It has the permissions of an external
    /// caller.
    Page,
    /// A pod (or, locally, a process) of a known workload.
    Pod {
        /// Workload that owns the pod.
        workload: FunctionId,
        /// Trust level of the workload's calls.
        trust: Trust,
    },
    /// A run of a job.
    Job {
        /// Job that the run belongs to.
        job: FunctionId,
    },
    /// A process in a gateway's pod. It acts for others, as the gateway does with a result
    /// callback and a mesh's sidecar with every client, so it has the permissions of an external
    /// caller.
    Gateway,
    /// A user of the dashboard, whom a token has authorized.
    Operator,
}

impl Caller {
    /// Returns whether the caller is external to all functions and jobs.
    pub fn is_external(&self) -> bool {
        match self {
            Self::Outside | Self::Page | Self::Gateway => true,
            Self::Pod { trust, .. } => *trust == Trust::Untrusted,
            Self::Job { .. } | Self::Operator => false,
        }
    }
}

/// The administrative role that a request's token grants.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
    strum::IntoStaticStr,
)]
pub enum Access {
    /// Grants access to public information only.
    None,
    /// Grants read access to everything except logs and queued requests.
    Viewer,
    /// Grants full read and write access.
    Administrator,
}

impl Access {
    /// Returns the name used in API responses.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
