//! The facts from which a plan is resolved, free of any orchestrator's types.

use std::net::IpAddr;
use std::time::Duration;

use super::conflict::{DataLoss, Mesh, PolicyConflict, ReleaseConflict};
use crate::scaling::autoscaler::Autoscaler;
use crate::scaling::workload::GitOpsTool;
use crate::spec::FunctionSpec;

/// Everything that a function's plan depends on.
#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a> {
    /// The function's annotations.
    pub spec: &'a FunctionSpec,
    /// The Kubernetes workload; `None` for local processes and fixed addresses.
    pub workload: Option<WorkloadTraits<'a>>,
    /// The Services that select the pods or name the function, in any order.
    pub services: &'a [BoundService<'a>],
    /// The function is a member, and no member has a Service, a route or a schedule.
    pub is_group_unreachable: bool,
    /// The external autoscaler that targets the workload.
    pub autoscaler: Option<&'a Autoscaler>,
    /// The ports of the pods whose NetworkPolicies rule out a detour through the gateways.
    pub policy_conflicts: &'a [(u16, PolicyConflict)],
    /// The reason why one of the function's known callers could not wake it.
    pub caller_conflict: Option<&'a PolicyConflict>,
    /// The kind and the name of an object by which the API server calls the function, unless the
    /// owner has consented to a stop.
    pub api_extension: Option<&'a str>,
    /// The same for another member of the function's group, unless either has consented.
    pub api_extension_of_group: Option<&'a str>,
    /// An object of the function's namespace that is too large to read, such as `services/web`.
    pub oversized_object: Option<&'a str>,
    /// A function or a member of another kind has the same name.
    pub is_name_shared: bool,
    /// The service mesh that some of the gateways' pods are in.
    pub gateway_mesh: Option<Mesh>,
    /// The service mesh that the function's pods are in, were in when they last ran, or will join.
    pub replica_mesh: Option<Mesh>,
    /// The state of the node agents.
    pub agents: AgentSupport,
    /// The options of the gateways.
    pub gateway: GatewayTraits,
}

impl<'a> PlanInput<'a> {
    /// Returns the input for a function outside of Kubernetes.
    pub fn standalone(spec: &'a FunctionSpec) -> Self {
        Self {
            spec,
            workload: None,
            services: &[],
            is_group_unreachable: false,
            autoscaler: None,
            policy_conflicts: &[],
            caller_conflict: None,
            api_extension: None,
            api_extension_of_group: None,
            oversized_object: None,
            is_name_shared: false,
            gateway_mesh: None,
            replica_mesh: None,
            agents: AgentSupport::Available,
            gateway: GatewayTraits::default(),
        }
    }
}

/// The properties of a workload.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadTraits<'a> {
    /// Name of the workload.
    pub name: &'a str,
    /// The pod template, or for a node agent the pod itself.
    pub pod: &'a PodTraits,
    /// The owner accepts that a pod runs beside its replacement.
    pub can_surge: bool,
    /// No new pod may run while an old one terminates, because of `Recreate` or an exclusive claim.
    pub excludes_overlap: bool,
    /// `SlimFaas/DrainSeconds` is on the workload or its pod template, not only on its Namespace.
    pub has_own_drain_time: bool,
    /// The risk of a start by another client during a stop.
    pub claim_risk: ClaimRisk,
    /// Number of pods that have a name of their own in a headless Service.
    pub named_pods: u32,
    /// The ways in which other controllers react to scaling.
    pub lifecycle: &'a WorkloadLifecycle,
    /// The reason why one of the running pods keeps its requests.
    pub pod_release_conflict: Option<&'a ReleaseConflict>,
    /// Name of a PodDisruptionBudget that would allow no eviction of the frozen pods.
    pub blocking_budget: Option<&'a str>,
}

/// The risk that another client starts a pod while a stopped one still writes to the same claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimRisk {
    /// No claim is for one pod only, Kubernetes prevents a second pod, or the workload sleeps already.
    None,
    /// The gateway could only race the kubelet to take that start back.
    Possible,
}

/// The properties of a workload that decide what scaling it down sets off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkloadLifecycle {
    /// The pods come back under their names, as those of a StatefulSet do.
    pub has_stable_pods: bool,
    /// A scale-down stops one pod at a time, from the highest ordinal, as with `OrderedReady`.
    pub stops_in_order: bool,
    /// Kubernetes deletes the volume claims of each replica that is removed.
    pub deletes_claims: bool,
    /// Kind and name of the object from which an operator maintains the workload.
    pub controller: Option<String>,
    /// An operator stops the pods for the gateway, which must neither delete nor freeze them.
    pub stops_by_operator: bool,
    /// The GitOps tool that manages the workload.
    pub gitops: Option<GitOpsTool>,
}

/// The fate of a pod's data when the pod is stopped, as far as its manifest shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PodData {
    /// Nothing shows that the pod has data.
    #[default]
    Unknown,
    /// The pod has a durable volume.
    Kept,
    /// The data is on a durable volume, in a directory that is named after the pod.
    KeptByPodName,
    /// The data probably ends with the pod.
    Lost(DataLoss),
}

/// The properties of a pod or a pod template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodTraits {
    /// The ports of its containers.
    pub ports: PodPorts,
    /// The pod shares the network namespace of its node.
    pub uses_host_network: bool,
    /// A container has a `hostPort`.
    pub has_host_port: bool,
    /// The name of its priority class starts with `system-`.
    pub has_system_priority: bool,
    /// A container has an extended resource, such as a GPU.
    pub uses_devices: bool,
    /// A frequent `exec` probe that connects to the pod, as in `livenessProbe of container web`.
    pub loopback_probe: Option<String>,
    /// The properties that matter for an in-place resize.
    pub resize: ResizeTraits,
    /// The fate of its data.
    pub data: PodData,
    /// A container can write to a volume claim.
    pub has_claim: bool,
    /// Value of `terminationGracePeriodSeconds`, which an API server sets if a manifest does not.
    pub grace_period: Option<Duration>,
}

/// The properties that prevent an in-place resize (KEP-1287). A template shows only the first two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResizeTraits {
    /// The QoS class is `Guaranteed`.
    pub is_guaranteed: bool,
    /// The `resizePolicy` of a container is `RestartContainer`.
    pub restarts_container: bool,
    /// No container has requests, or the pod has them as a whole.
    pub lacks_container_requests: bool,
    /// The kubelet reports no allocated resources.
    pub is_on_old_node: bool,
    /// The original requests do not fit into the pod's managed fields.
    pub cannot_record_originals: bool,
}

/// The evidence about ports in a pod or a pod template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodPorts {
    /// The declared and the probed TCP ports, in the order of the manifest.
    pub all: Vec<ContainerPort>,
    /// Value of `SlimFaas/Port`. Each pod has its own, so that a rollout can change the port.
    pub annotated: Option<String>,
    /// The number in `prometheus.io/port`.
    pub scraped: Option<u16>,
    /// `SlimFaas/AppProtocol` asks for cleartext HTTP/2.
    pub wants_h2c: bool,
}

/// A TCP port of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerPort {
    /// Number of the port.
    pub number: u16,
    /// Name of the port.
    pub name: Option<String>,
    /// The container may run the application, and is no known sidecar.
    pub in_main_container: bool,
    /// The port is listed in `ports`; otherwise only a probe names it.
    pub is_declared: bool,
    /// A probe of the container connects to the port.
    pub is_probed: bool,
}

impl PodPorts {
    /// Returns the declared ports in order, as indexed by `{pod_port_N}`.
    pub fn declared(&self) -> Vec<u16> {
        self.all
            .iter()
            .filter(|port| port.is_declared)
            .map(|port| port.number)
            .collect()
    }

    /// Returns the container port of this name.
    pub fn named(&self, name: &str) -> Option<&ContainerPort> {
        self.all
            .iter()
            .find(|port| port.name.as_deref() == Some(name))
    }

    /// Resolves a port number or the name of a container port.
    pub fn lookup(&self, text: &str) -> Option<u16> {
        match self.named(text) {
            Some(port) => Some(port.number),
            None => text.parse().ok().filter(|number| *number != 0),
        }
    }

    /// Returns the port of the pod to which a Service's port leads.
    pub fn target_of(&self, port: &ServicePort) -> Option<u16> {
        match &port.target {
            TargetPort::Number(number) => Some(*number),
            TargetPort::Name(name) => self.lookup(name),
        }
    }
}

/// A Service, and the way in which it belongs to a function.
#[derive(Clone, Copy, Debug)]
pub struct BoundService<'a> {
    /// The Service.
    pub service: &'a ServiceTraits,
    /// Its relation to the function.
    pub binding: ServiceBinding,
}

/// The relation of a Service to a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceBinding {
    /// The selector matches the function's pods.
    Selector,
    /// The Service has no selector, and names the function in `SlimFaas/Service`.
    Annotation,
}

/// The properties of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceTraits {
    /// Name of the Service.
    pub name: String,
    /// The TCP ports, in the order of the manifest.
    pub ports: Vec<ServicePort>,
    /// The Service has UDP or SCTP ports.
    pub has_other_protocols: bool,
    /// The cluster IPs.
    pub addresses: Vec<IpAddr>,
    /// The addresses of its load balancer.
    pub balancer_addresses: Vec<IpAddr>,
    /// Its ports on each node.
    pub node_ports: Vec<u16>,
    /// `clusterIP` is `None`.
    pub is_headless: bool,
    /// The selector names one pod of a StatefulSet.
    pub selects_one_pod: bool,
    /// `internalTrafficPolicy` is `Local`.
    pub is_node_local: bool,
    /// `externalTrafficPolicy` is `Local`.
    pub is_externally_node_local: bool,
    /// A cloud load balancer connects to the addresses of the pods, without kube-proxy.
    pub has_pod_load_balancer: bool,
    /// A DestinationRule of Istio divides the endpoints by the labels of their pods.
    pub has_subsets: bool,
}

/// A TCP port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// Name of the port; a Service's only port may have an empty one.
    pub name: String,
    /// The number to which clients connect.
    pub number: u16,
    /// The port of the pods.
    pub target: TargetPort,
    /// Value of `appProtocol`, or empty.
    pub app_protocol: String,
}

/// The `targetPort` of a Service's port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetPort {
    /// The same number in all pods.
    Number(u16),
    /// The name of a container port.
    Name(String),
}

/// The state of the node agents. `slimfaas check` reads their DaemonSet, and a gateway counts their
/// reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AgentSupport {
    /// Agents are installed and report. A function needs only those of its own nodes.
    #[default]
    Available,
    /// The cluster has no agents.
    NotInstalled,
    /// The agents are installed with freezing disabled.
    WithoutFreezer,
    /// No agent reports at the moment, which says nothing about the pods that they have frozen.
    NotReporting,
}

/// The options of the gateways, as they apply to one function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GatewayTraits {
    /// The pod port that the URL template contains as a number.
    pub fixed_pod_port: Option<u16>,
    /// The URL template names a Service instead of a pod.
    pub calls_through_service: bool,
    /// Whether Services may lead to the gateways.
    pub services: ServiceSupport,
    /// The primary addresses of the gateways are IPv6.
    pub is_ipv6: bool,
    /// The gateways have addresses of both IP families.
    pub is_dual_stack: bool,
    /// Percentage of their requests that frozen pods may release; 0 if pods may not be resized.
    pub release_percent: u8,
}

/// Whether the gateways can accept the connections to a function's Services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServiceSupport {
    /// The gateways have a port for the function, or can assign one.
    #[default]
    Available,
    /// `SlimFaas__Services__Ports` is not set.
    Disabled,
    /// The function's namespace has used up its share of the ports.
    NoFreePort,
}
