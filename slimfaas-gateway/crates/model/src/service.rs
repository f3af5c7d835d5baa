//! The state of a function's Kubernetes Services, and its use by callers that bypass the gateways.
//!
//! [`switch`] has the states through which a Service goes when its function sleeps and wakes.

pub mod switch;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::function::FunctionId;

/// The destination of the connections to one port of the gateways.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceTarget {
    /// The function that a connection wakes.
    pub function: FunctionId,
    /// The port of the pods; `None` for a Service without a selector, which uses the function's.
    pub pod_port: Option<u16>,
    /// The only pod that the Service selects, as for a name in a headless Service.
    pub pod: Option<Arc<str>>,
    /// Name of the Service, if it selects pods by a role that their operator assigns.
    pub role_service: Option<Arc<str>>,
    /// The Service has `publishNotReadyAddresses`, by which replicas reach each other to get ready.
    pub includes_unready_pods: bool,
}

/// The path of new connections to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceState {
    /// Connections go to the pods. The gateways are the fallback.
    Direct,
    /// The function is about to sleep. The gateways hold connections, and one keeps it awake.
    Closing,
    /// The pods are terminating. Connections go to the gateways.
    Leaving,
    /// The function has no pod. A connection wakes it.
    Held,
    /// The pods start, or have just become ready. Agents direct the connections.
    Waking,
    /// The Service has no selector, so connections always go through the gateways.
    Proxied,
    /// The Service never leads to a gateway.
    NotUsed,
}

/// One Service of a function.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceStatus {
    /// Name of the Service.
    pub name: String,
    /// The first of the Service's ports that wake the function.
    pub port: Option<u16>,
    /// The path of new connections.
    pub state: ServiceState,
    /// The reason why the Service cannot wake the function, with its remedy; otherwise empty.
    pub reason: String,
}

/// The reason why stopping a function's last pod could lose connections to its Services.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopBlocker {
    /// The function's plan has a conflict that says why.
    #[error("not all of its clients could wake it")]
    NoWakingService,
    /// An eligible Service does not lead to the gateways yet.
    #[error("the Service {} cannot wake the workload: {}", .0.name, .0.reason)]
    SliceNotWritten(ServiceStatus),
    /// No node would count or redirect connections.
    #[error("no node agent reports; install the agents, or use a Service without a selector")]
    NoAgents,
    /// The node of this name runs a ready pod of the function, whose connections are unknown.
    #[error("the agent of its node {0} does not report")]
    AgentSilent(String),
    /// The pod of this name may have connections.
    #[error("no agent counts the connections of pod {0}")]
    PodNotCounted(Arc<str>),
    /// No trial connection has ended since the last change of the pod or its policies.
    #[error("a gateway has yet to try a connection to its pod, under the latest network policies")]
    TrialOverdue,
    /// The API server has not accepted the slices that begin the closing.
    #[error("its EndpointSlices were not updated in time")]
    ClosingNotWritten,
    /// The node of this name may still connect to the pods.
    #[error("the agent of node {0} has not confirmed the redirect")]
    RedirectUnconfirmed(String),
    /// No report shows that the pods have stayed unused since the redirect.
    #[error("a node agent reports too late")]
    ReportLate,
}

impl StopBlocker {
    /// Returns whether the blocker ends only when a node agent is installed or repaired.
    pub fn awaits_agent(&self) -> bool {
        matches!(self, Self::NoAgents | Self::AgentSilent(_))
    }
}

/// The callers of a function's pods, as the node agents report them.
#[derive(Debug, Default)]
pub struct ReportedCallers {
    /// The workloads, by their names as callers.
    pub workloads: BTreeSet<FunctionId>,
    /// The addresses of the callers that are no pods.
    pub addresses: BTreeSet<IpAddr>,
}

/// The Services of a function that has asked for them to wake it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FunctionServices {
    /// The Services, ordered by name.
    pub all: Vec<ServiceStatus>,
    /// The reason why the gateway does not stop the last pod.
    pub stop_blocker: Option<StopBlocker>,
    /// The pods may be stopped at any moment, so requests wait.
    pub holds_requests: bool,
    /// Some node still sends the members' connections to a gateway instead of a ready pod.
    pub awaits_handover: bool,
}

impl FunctionServices {
    /// Returns whether a Service always leads through the gateways.
    pub fn is_proxied(&self) -> bool {
        self.all
            .iter()
            .any(|service| service.state == ServiceState::Proxied)
    }

    /// Returns whether a Service leads straight to the pods now.
    pub fn is_direct(&self) -> bool {
        self.all
            .iter()
            .any(|service| service.state == ServiceState::Direct)
    }

    /// Returns whether the Service of this name is in the state [`ServiceState::Waking`].
    pub fn is_waking(&self, name: &str) -> bool {
        self.all
            .iter()
            .any(|service| service.name == name && service.state == ServiceState::Waking)
    }

    /// Returns whether a Service alternates between the pods and the gateways.
    pub fn is_switched(&self) -> bool {
        self.all
            .iter()
            .any(|service| !matches!(service.state, ServiceState::Proxied | ServiceState::NotUsed))
    }
}

/// The connections to a function's pods that bypass the gateways, as the node agents count them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectConnections {
    /// Number of open connections.
    pub open: u32,
    /// A pod has had such connections, and its agent has stopped reporting.
    pub is_unknown: bool,
    /// The latest callers as `namespace/workload`.
    pub callers: Vec<String>,
}

impl DirectConnections {
    /// Returns whether stopping the function could cut a connection.
    pub fn is_in_use(&self) -> bool {
        self.open > 0 || self.is_unknown
    }
}
