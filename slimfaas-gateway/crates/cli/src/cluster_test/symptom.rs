//! The observations that keep a check from passing. Pure.

use serde::{Deserialize, Serialize};

/// The reason why a check cannot be tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SkipReason {
    #[error("No node agent runs; check the chart's agent.enabled, and the agents' DaemonSet.")]
    NoAgents,
    #[error("No IngressClass was named; pass --ingress-class.")]
    NoIngressClass,
    #[error("The ingress controller redirects plain HTTP, and the test does not use TLS.")]
    IngressRedirects,
    #[error(
        "No default StorageClass would provision a new volume and delete it. With --storage-class, the \
         test may take an available volume of that class."
    )]
    NoStorageClass,
    #[error(
        "The gateways have no store, which queued calls need; see \
         docs/reference/kubernetes.md#change-the-storage."
    )]
    NoStore,
    #[error("Freezing is not enabled; set the chart's agent.freezing.enabled=true.")]
    FreezingDisabled,
    #[error("The network plugin does not enforce NetworkPolicies.")]
    PoliciesNotEnforced,
    #[error("A prerequisite check has not passed.")]
    Prerequisite,
    #[error("The test was aborted.")]
    Aborted,
}

/// The way in which a client pod's call has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(super) enum CallFailure {
    #[error("the name was not resolved")]
    Unresolved,
    #[error("cannot connect: {0}")]
    NotConnected(String),
    #[error("the connection was closed without a response")]
    Closed,
    #[error("no response arrived in time")]
    TimedOut,
    #[error("the response has the status {0}")]
    Status(u16),
    #[error("the response is not from the test's server")]
    ForeignResponse,
}

/// The way by which a call reaches its target, which narrows down the cause of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallPath {
    /// The health route at the gateway's own Service.
    GatewayHealth,
    /// A function's route at the gateway's own Service.
    GatewayRoute,
    /// A running pod, or its Service.
    RunningPod,
    /// The Service of a frozen pod.
    FrozenPod,
    /// A Service or a pod name of a sleeping workload.
    SleepingService,
    /// The Ingress of a running workload.
    RunningIngress,
    /// The Ingress of a sleeping workload.
    SleepingIngress,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Symptom {
    #[error("A request to the Kubernetes API server failed: {0}")]
    ApiServer(String),
    #[error("The port-forward to a client pod failed: {0}")]
    PortForward(String),
    #[error("The gateway did not return the workload's status: {0}")]
    NoStatus(String),
    #[error("The node has no agent pod.")]
    NoAgent,
    #[error("The agent's pod is not ready: {0}")]
    AgentNotReady(String),
    #[error("The client pod of this check is no longer ready.")]
    ClientNotReady,
    #[error("The workload has no ready pod.")]
    NoReadyPod,
    #[error("A call to {address} failed: {failure}.")]
    Call {
        path: CallPath,
        address: String,
        failure: CallFailure,
    },
    #[error("The gateway does not see an open connection to the pod.")]
    ConnectionNotSeen,
    #[error("The workload was stopped during a busy connection.")]
    StoppedWhileBusy,
    #[error("The idle workload was not scaled to zero.")]
    NotScaledDown,
    #[error("The workload is at zero replicas, but still has a pod.")]
    PodRemains,
    #[error("The Service was not switched between the gateways and the pod.")]
    ServiceNotSwitched,
    #[error("The Ingress has no address.")]
    NoIngressAddress,
    #[error("A file that was written before the sleep is gone.")]
    DataLost,
    #[error("The idle pod was not frozen.")]
    NotFrozen,
    #[error("The pod was reported as frozen, but its process kept running or was replaced.")]
    NotPaused,
    #[error("No agent has confirmed the guard of the private pod.")]
    NotGuarded,
    #[error("An unauthorized caller got a response from {0}.")]
    UnauthorizedResponse(String),
    #[error("An unauthorized caller woke the function.")]
    UnauthorizedWake,
    #[error("The gateway answered {0} instead of queuing the call.")]
    NotQueued(u16),
    #[error("The call was queued, but did not reach the function.")]
    NotDelivered,
}

impl Symptom {
    /// Returns whether a retry is futile, or would hide a violation.
    pub(super) fn is_final(&self) -> bool {
        matches!(
            self,
            Self::NoAgent | Self::StoppedWhileBusy | Self::UnauthorizedResponse(_)
        )
    }

    pub(super) fn call_failure(&self) -> Option<&CallFailure> {
        match self {
            Self::Call { failure, .. } => Some(failure),
            _ => None,
        }
    }
}
