//! Derives the likely cause of a failed check, and its remedy. Pure.

use serde::Serialize;

use super::environment::TestedGateway;
use super::symptom::{CallFailure, CallPath, Symptom};

/// The state of a workload just after its check has failed.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct FailureEvidence {
    /// The replicas that the workload requests, if it could be read.
    pub(super) replicas: Option<u64>,
    /// The reason that Kubernetes gives for a requested pod that is not ready.
    pub(super) pod_problem: Option<String>,
    /// The explanation that `slimfaas why` would print.
    pub(super) gateway_reason: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) enum LikelyCause {
    ApiAccess,
    AgentMissing,
    AgentBroken,
    AgentSilent,
    ImagePull,
    PodStart,
    PodStop,
    Dns,
    DnsDuringSleep,
    PodNetwork,
    GatewayPort,
    GatewayToPod,
    ServicePorts,
    NamespaceNotServed,
    GatewayWrites,
    IngressSetup,
    IngressWake,
    Volume,
    Freezer,
    Store,
    Defect,
}

pub(super) fn diagnose(symptom: &Symptom, evidence: &FailureEvidence) -> LikelyCause {
    match symptom {
        Symptom::ApiServer(_) | Symptom::PortForward(_) => LikelyCause::ApiAccess,
        Symptom::NoStatus(_) => LikelyCause::NamespaceNotServed,
        Symptom::NoAgent => LikelyCause::AgentMissing,
        Symptom::AgentNotReady(_) => LikelyCause::AgentBroken,
        Symptom::ConnectionNotSeen | Symptom::NotGuarded => LikelyCause::AgentSilent,
        Symptom::ClientNotReady => LikelyCause::PodStart,
        Symptom::NoReadyPod => start_cause(evidence).unwrap_or(LikelyCause::PodStart),
        Symptom::Call { path, failure, .. } => call_cause(*path, failure, evidence),
        Symptom::NotScaledDown | Symptom::ServiceNotSwitched => obstacle_cause(evidence),
        Symptom::PodRemains => LikelyCause::PodStop,
        Symptom::NoIngressAddress => LikelyCause::IngressSetup,
        Symptom::DataLost => LikelyCause::Volume,
        Symptom::NotFrozen | Symptom::NotPaused => LikelyCause::Freezer,
        Symptom::NotQueued(_) | Symptom::NotDelivered => LikelyCause::Store,
        Symptom::StoppedWhileBusy
        | Symptom::UnauthorizedResponse(_)
        | Symptom::UnauthorizedWake => LikelyCause::Defect,
    }
}

fn call_cause(path: CallPath, failure: &CallFailure, evidence: &FailureEvidence) -> LikelyCause {
    match (path, failure) {
        (CallPath::RunningIngress, _) => LikelyCause::IngressSetup,
        (CallPath::SleepingService, CallFailure::Unresolved) => LikelyCause::DnsDuringSleep,
        (_, CallFailure::Unresolved) => LikelyCause::Dns,
        (CallPath::RunningPod, _) => LikelyCause::PodNetwork,
        (CallPath::FrozenPod, _) => LikelyCause::Freezer,
        (CallPath::SleepingIngress, _) => LikelyCause::IngressWake,
        (CallPath::GatewayHealth, _) | (CallPath::GatewayRoute, CallFailure::NotConnected(_)) => {
            LikelyCause::GatewayPort
        }
        (CallPath::GatewayRoute, CallFailure::Status(404)) => LikelyCause::NamespaceNotServed,
        (CallPath::SleepingService, CallFailure::NotConnected(_)) => match evidence.replicas {
            // An earlier attempt has woken the workload, so the gateway's ports are open.
            Some(1..) => LikelyCause::PodNetwork,
            _ => LikelyCause::ServicePorts,
        },
        // A gateway has accepted the call, so the start or the last hop has failed.
        (CallPath::GatewayRoute | CallPath::SleepingService, _) => {
            start_cause(evidence).unwrap_or(LikelyCause::GatewayToPod)
        }
    }
}

/// Returns the reason why a workload that should run has no ready pod, or `None` if it has one.
fn start_cause(evidence: &FailureEvidence) -> Option<LikelyCause> {
    if evidence.replicas == Some(0) {
        return Some(LikelyCause::GatewayWrites);
    }

    let problem = evidence.pod_problem.as_ref()?;
    if problem.contains("ErrImage") || problem.contains("ImagePullBackOff") {
        Some(LikelyCause::ImagePull)
    } else {
        Some(LikelyCause::PodStart)
    }
}

/// Returns the reason why the gateway keeps a workload up. The status API has it only as text.
fn obstacle_cause(evidence: &FailureEvidence) -> LikelyCause {
    const CAUSES: [(&str, LikelyCause); 4] = [
        ("could not connect to port", LikelyCause::GatewayToPod),
        ("keeps the gateways from port", LikelyCause::GatewayToPod),
        ("keeps callers from the gateways", LikelyCause::ServicePorts),
        (" agent", LikelyCause::AgentSilent),
    ];

    let reason = evidence.gateway_reason.as_deref().unwrap_or_default();
    let found = CAUSES.into_iter().find(|(words, _)| reason.contains(words));
    found.map_or(LikelyCause::GatewayWrites, |(_, cause)| cause)
}

impl LikelyCause {
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::ApiAccess => "The API server rejects the test's requests, or cannot serve them.",
            Self::AgentMissing => "The agents are not installed, or do not cover this node.",
            Self::AgentBroken => "The agent cannot start on this node.",
            Self::AgentSilent => "The agents' reports do not reach the gateway.",
            Self::ImagePull => "The test's namespaces cannot pull the gateway's image.",
            Self::PodStart => "Kubernetes cannot start the test's pod, or is slow.",
            Self::PodStop => "The node cannot stop the test's pod, or is slow.",
            Self::Dns => "The cluster's DNS does not answer the test's pods.",
            Self::DnsDuringSleep => "The cluster's DNS has no record for a sleeping workload.",
            Self::PodNetwork => "The network blocks connections between the test's pods.",
            Self::GatewayPort => "Pods cannot connect to the gateway's Service.",
            Self::GatewayToPod => "The gateway cannot connect to the test's pod.",
            Self::ServicePorts => "The gateway's ports for sleeping Services are blocked.",
            Self::NamespaceNotServed => {
                "The gateway does not serve the test's namespace, or rejects the token."
            }
            Self::GatewayWrites => "The gateway cannot scale the workload or switch its Services.",
            Self::IngressSetup => "No controller serves the Ingress, even while its pod runs.",
            Self::IngressWake => {
                "The ingress controller does not reach the gateways, or times out."
            }
            Self::Volume => "The StorageClass does not keep data from one pod to the next.",
            Self::Freezer => "The agent cannot freeze or thaw pods on this node.",
            Self::Store => "The gateways' store has no leader or no space.",
            Self::Defect => "SlimFaas breaks one of its guarantees on this cluster.",
        }
    }

    pub(super) fn remedy(self, gateway: &TestedGateway) -> String {
        let namespace = &gateway.namespace;
        let ports = format!(
            "{}-{}",
            gateway.service_ports.start(),
            gateway.service_ports.end()
        );

        let remedy = match self {
            Self::ApiAccess => {
                "Check your permissions, the admission policies for new namespaces, and that \
                 `kubectl port-forward` works."
            }
            Self::AgentMissing => {
                "Check the chart's agent.enabled, agent.nodeSelector and agent.tolerations."
            }
            Self::AgentBroken => {
                "Read the agent's log, and run `slimfaas-agent check` on the node."
            }
            Self::AgentSilent => {
                "Let the agents connect to port 5000 of the gateways, run an agent on each gateway's \
                 node, and unset the chart's ignoreAgent. The agents' logs show failed reports."
            }
            Self::ImagePull => {
                "Give the gateway a pull Secret of the type dockerconfigjson that you may read, or \
                 select nodes that have the image with --node, unless its pull policy is Always."
            }
            Self::PodStart => {
                "Resolve the problem that Kubernetes reports, raise --timeout, or choose another --node."
            }
            Self::PodStop => "Check the node's kubelet and container runtime, or raise --timeout.",
            Self::Dns => "Check the DNS pods, and allow port 53 from new namespaces.",
            Self::DnsDuringSleep => {
                "Use a DNS server that reads EndpointSlices, such as CoreDNS, and check that the \
                 gateway may create Services."
            }
            Self::PodNetwork => {
                "Check kube-proxy, the firewalls between nodes, and default-deny policies for new \
                 namespaces. A private pod also needs TCP options to arrive unchanged."
            }
            Self::GatewayPort => &format!(
                "Check that the gateways in {namespace} are ready, and allow their TCP port 5000 in \
                 NetworkPolicies and firewalls."
            ),
            Self::GatewayToPod => &format!(
                "Allow connections from {namespace} to the served namespaces, and run an agent on \
                 each gateway's node."
            ),
            Self::ServicePorts => &format!(
                "Allow the TCP ports {ports} of the gateways in {namespace} in NetworkPolicies, \
                 firewalls and security groups."
            ),
            Self::NamespaceNotServed => &format!(
                "Run `slimfaas check` and `slimfaas status` with `--namespace {namespace}`, and \
                 read the gateway's log."
            ),
            Self::GatewayWrites => &format!(
                "Follow the gateway's explanation. Exempt it from admission policies that deny its \
                 writes, and find missing permissions with `slimfaas check --namespace {namespace}`."
            ),
            Self::IngressSetup => {
                "Check `kubectl get ingressclasses`. The controller must watch new namespaces, and \
                 publish an address whose port 80 pods can reach."
            }
            Self::IngressWake => &format!(
                "Let the controller connect to the TCP ports {ports} of the gateways, and give it \
                 a timeout that is longer than a wake."
            ),
            Self::Volume => "Keep workloads with such volumes out of groups, or use another class.",
            Self::Freezer => "Read the agent's log, and run `slimfaas-agent check` in its pod.",
            Self::Store => &format!(
                "Run `kubectl exec --namespace {namespace} slimfaas-0 -- slimfaas store status`."
            ),
            Self::Defect => {
                "Do not rely on this feature here. Report it with the file of --report."
            }
        };
        remedy.to_owned()
    }
}
