//! Reduces a Pod object to what the node agent needs. Any tenant can write one, so all parts are
//! bounded. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod as PodObject, PodSpec};
use kube::ResourceExt;
use slimfaas_config::annotations;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::mesh;
use slimfaas_kube_objects::object::{BARE_POD, JOB, NAME_MAX, PodOwner};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::pod_spec::traits;
use slimfaas_kube_objects::pod_spec::traits::PROMETHEUS_PORT;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_model::access::visibility::{CallerSelector, DirectAccess, Trust};
use slimfaas_model::function::WorkloadKind;
use slimfaas_model::monitor::MonitorRules;
use slimfaas_model::net::network::IpNetwork;
use slimfaas_model::plan::{
    BoundService, ClaimRisk, FreezeConflict, FunctionPlan, Mesh, PlanInput, PodPorts, PodTraits,
    ServiceBinding, WorkloadLifecycle, WorkloadTraits,
};
use slimfaas_model::scaling::group::{GroupId, RunMode};
use slimfaas_model::spec::FunctionSpec;

use crate::limits::AgentLimit;

/// Annotation of the API object that the kubelet creates for a static pod; its value is the static
/// pod's UID.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Maximum exclusions and scrape ports of a pod, so that they fit its share of the eBPF maps.
const EXCLUSIONS_MAX: usize = 64;
const SCRAPE_PORTS_MAX: usize = 8;
/// Port of a gateway that declares none named `http`.
const GATEWAY_PORT: u16 = 5000;
/// Parts of the names of RuntimeClasses whose pods have a network stack of their own.
const SANDBOXES: [&str; 3] = ["gvisor", "runsc", "kata"];
/// Owners whose pods never sleep with a group. A Node owns static pods, and the ReplicaSets here
/// have no controller. Any other kind may have a `/scale` subresource.
const NON_MEMBER_KINDS: [&str; 4] = [BARE_POD, "DaemonSet", "Node", "ReplicaSet"];

/// A scheduled pod of any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodePod {
    /// UID of the pod, which is part of its cgroup's name.
    pub(crate) uid: Arc<str>,
    /// UID of the static pod that this object mirrors.
    pub(crate) mirror_of: Option<Arc<str>>,
    /// Name of the pod within its namespace.
    pub(crate) name: Arc<str>,
    /// Workload from which the pod's identity is derived.
    pub(crate) owner: PodOwner,
    /// Name of the pod's node.
    pub(crate) node: Arc<str>,
    /// Name of the ServiceAccount that the pod runs as.
    pub(crate) service_account: Arc<str>,
    /// Trust level of the pod's outgoing calls.
    pub(crate) trust: Trust,
    /// The pod connects on behalf of other pods of its node, so it gets no identity.
    pub(crate) is_node_proxy: bool,
    /// The service mesh that the pod is in.
    pub(crate) mesh: Option<Mesh>,
    /// The pod belongs to a function.
    pub(crate) is_function: bool,
    /// The group that the pod is a member of. A Job's pod is one only as a caller.
    pub(crate) group: Option<GroupId>,
    /// The pod is a member of its namespace's group, whenever that has one.
    pub(crate) inherits_group: bool,
    /// The pod is ready and not terminating.
    pub(crate) is_ready: bool,
    /// The pod is terminating or has no readiness probe, so proxies may send it connections that it
    /// refuses.
    pub(crate) may_refuse: bool,
    /// The pod's own address; `None` on the node's network.
    pub(crate) ip: Option<IpAddr>,
    /// The pod's own address in the other IP family of a dual-stack cluster.
    pub(crate) secondary_ip: Option<IpAddr>,
    /// Address of the HTTP port, if the pod is a gateway; `None` on the node's network, and while
    /// it terminates.
    pub(crate) address: Option<SocketAddr>,
    /// Number of the port named `peer`.
    pub(crate) peer_port: Option<u16>,
    /// Access rules of a managed pod on the agent's own node.
    pub(crate) access: Option<Box<PodAccess>>,
    /// Details for the freezer; `None` if the pod is on another node, has not opted in, or is not
    /// ready.
    pub(crate) freezable: Option<Freezable>,
}

/// The rules for direct connections to a managed pod, from the annotations that apply to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodAccess {
    /// The pod asks for a guard.
    pub(crate) is_guarded: bool,
    /// The guard also rejects the pod's own namespace.
    pub(crate) is_gateways_only: bool,
    /// The name of the pod's RuntimeClass suggests a network stack of its own, which the node's
    /// kernel cannot guard.
    pub(crate) is_sandboxed: bool,
    /// Names of rejected workloads in the pod's namespace.
    pub(crate) excluded: Vec<String>,
    /// Callers that may connect to all ports.
    pub(crate) allowed: Vec<CallerSelector>,
    /// Callers whose connections do not keep the function awake.
    pub(crate) passive: Vec<CallerSelector>,
    /// Networks of unidentified clients whose connections do not keep the function awake.
    pub(crate) passive_networks: Vec<IpNetwork>,
    /// Networks of unidentified clients that `SlimFaas/RelayedCallers` lists.
    pub(crate) relayed_networks: Vec<IpNetwork>,
    /// The address of the pod's node.
    pub(crate) node_ip: Option<IpAddr>,
    /// Requests that do not keep the function awake.
    pub(crate) monitors: MonitorRules,
    /// In a dry run, gateways need the use by each caller.
    pub(crate) run_mode: RunMode,
    /// The longest timeout of the pod's exec probes.
    pub(crate) probe_timeout: Duration,
    /// Start of each running container with a `postStart` command, as Unix time. Only that time
    /// tells the command from `kubectl exec`.
    pub(crate) hook_starts: Vec<Duration>,
    /// The owner of the PID namespace that the pod's processes run in.
    pub(crate) pid_namespace: PidNamespace,
    /// An ephemeral container, as of `kubectl debug`, is running.
    pub(crate) is_debugged: bool,
    /// Ports that every caller may connect to.
    pub(crate) open_ports: Vec<u16>,
    /// The known ports of a pod on the node's network, in order.
    pub(crate) host_ports: Vec<u16>,
    /// Ports that serve metrics.
    pub(crate) scrape_ports: Vec<u16>,
    /// Ports that receive calls, by the function's plan.
    pub(crate) call_ports: Vec<u16>,
    /// The limits that these rules were cut to.
    pub(crate) exceeded: Vec<AgentLimit>,
}

/// The owner of a container's PID namespace, whose first process adopts orphans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PidNamespace {
    #[default]
    Container,
    /// The pod has `shareProcessNamespace`.
    Pod,
    /// The pod has `hostPID`.
    Node,
}

impl PidNamespace {
    fn of(spec: &PodSpec) -> Self {
        if spec.host_pid == Some(true) {
            Self::Node
        } else if spec.share_process_namespace == Some(true) {
            Self::Pod
        } else {
            Self::Container
        }
    }
}

impl PodAccess {
    /// Derives a pod's access rules from its function's annotations, within the agent's size
    /// limits.
    fn of(local: &PlannedPod) -> Self {
        let function = &local.spec;
        let namespace = &local.pod.owner.namespace;
        let excluded = function
            .excluded_callers
            .iter()
            .filter(|name| name.len() <= NAME_MAX);
        let open_ports = function
            .open_ports
            .iter()
            .filter_map(|name_or_number| local.traits.ports.lookup(name_or_number));
        let relayed_networks = match function.relayed_callers.limit() {
            Some(list) => list.networks.clone(),
            None => Vec::new(),
        };

        let mut access = Self {
            is_guarded: function.is_guarded(),
            is_gateways_only: function.direct_access == DirectAccess::Guarded,
            is_sandboxed: local.is_sandboxed,
            excluded: excluded.cloned().collect(),
            allowed: resolve_callers(&function.allowed_callers, namespace),
            passive: resolve_callers(&function.passive_callers, namespace),
            passive_networks: function.passive_networks.clone(),
            relayed_networks,
            node_ip: local.node_ip,
            monitors: function.web.monitors.clone(),
            run_mode: function.run_mode,
            probe_timeout: local.probe_timeout,
            hook_starts: local.hook_starts.clone(),
            pid_namespace: local.pid_namespace,
            is_debugged: local.is_debugged,
            open_ports: open_ports.collect(),
            scrape_ports: local.scrape_ports.clone(),
            // These ports depend on the Services, so `PlannedPod::replan` sets them.
            host_ports: Vec::new(),
            call_ports: Vec::new(),
            exceeded: Vec::new(),
        };
        if access.scrape_ports.len() > SCRAPE_PORTS_MAX {
            access.scrape_ports.truncate(SCRAPE_PORTS_MAX);
            access.exceeded.push(AgentLimit::ScrapePorts);
        }
        access.limit_exclusions(namespace);
        access
    }

    /// Sends the whole `namespace` through the gateway if the exclusions do not fit the eBPF maps.
    /// Dropping one would admit its caller.
    fn limit_exclusions(&mut self, namespace: &str) {
        let has_too_many = self.excluded.len() > EXCLUSIONS_MAX;
        if has_too_many {
            self.exceeded.push(AgentLimit::Exclusions);
        }

        let excludes_all = self.excluded.iter().any(|name| name == "*");
        if excludes_all || has_too_many {
            self.is_gateways_only = true;
            self.excluded = Vec::new();
            self.allowed
                .retain(|caller| *caller.namespace != *namespace);
        }
    }

    /// Returns whether a port serves metrics and receives no calls.
    pub(crate) fn only_serves_metrics(&self, port: u16) -> bool {
        self.scrape_ports.contains(&port) && !self.call_ports.contains(&port)
    }
}

/// A pod that may be frozen when its function is not needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Freezable {
    /// Container IDs, as the container runtime assigns them.
    pub(crate) containers: Vec<Arc<str>>,
    /// Reason why the pod cannot be frozen although it has opted in.
    pub(crate) conflict: Option<FreezeConflict>,
}

impl NodePod {
    /// Converts a pod that no Service selects, for the agent on `agent_node`. Returns `None` if the
    /// pod is not scheduled or has ended.
    #[cfg(test)]
    pub(crate) fn of(object: &PodObject, agent_node: &str) -> Option<Self> {
        match WatchedPod::of(object, agent_node)? {
            WatchedPod::Planned(mut local) => {
                local.inherit(&NamespaceAnnotations::NONE);
                local.replan([]);
                Some(local.pod)
            }
            WatchedPod::Other(pod) => Some(*pod),
        }
    }

    /// Returns whether gateways scale the pod's workload, as a function or as a member.
    pub(crate) fn is_managed(&self) -> bool {
        let is_scaled_member = self.group.is_some() && *self.owner.kind != *JOB;
        self.is_function || is_scaled_member
    }

    /// Returns the pod's own address in each IP family.
    pub(crate) fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.ip.into_iter().chain(self.secondary_ip)
    }

    /// Applies the name of the group that the pod's Namespace has now.
    pub(crate) fn inherit_group(&mut self, name: Option<&str>) {
        if self.inherits_group {
            self.group = name.map(|name| group_of(&self.owner, name));
        }
    }

    /// Replaces the rules of a local pod, which are too large to read or to keep. All its connections
    /// then count as use, and it admits only gateways if it may be private.
    pub(super) fn without_rules(self, may_be_private: bool) -> Self {
        let access = PodAccess {
            is_guarded: may_be_private,
            is_gateways_only: may_be_private,
            exceeded: vec![AgentLimit::PodSize],
            ..PodAccess::default()
        };
        Self {
            is_function: self.is_function || may_be_private,
            access: Some(Box::new(access)),
            freezable: None,
            ..self
        }
    }

    /// Reads the parts of a pod that the agents of all nodes need. Returns `None` if the pod is not
    /// scheduled yet.
    fn without_local_details(object: &PodObject, spec: &PodSpec, facts: &PodFacts) -> Option<Self> {
        let node = facts.node.clone()?;

        // A mirror pod names the UID of its static pod. Any pod's author can set this annotation,
        // so its length is limited.
        let mirror_of = object
            .annotations()
            .get(MIRROR_ANNOTATION)
            .filter(|uid| uid.len() <= NAME_MAX);
        let service_account = spec.service_account_name.as_deref().unwrap_or("default");

        // `address` is used only if the pod is a gateway, hence the default port.
        let ip = facts.caller_addresses().first().copied();
        let http_port = facts.ports.lookup("http").unwrap_or(GATEWAY_PORT);
        let address = match ip {
            Some(ip) if facts.can_serve() => Some(SocketAddr::new(ip, http_port)),
            _ => None,
        };

        // Without a readiness probe, a pod counts as ready before it listens.
        let may_refuse_connections =
            facts.stage == Stage::Terminating || !facts.serving.has_readiness_probe;

        let owner = facts.owner.clone();
        let may_be_member = !NON_MEMBER_KINDS.contains(&&*owner.kind)
            && !annotations::opts_out(object.annotations());
        let group = match annotations::group_name(object.annotations()) {
            Some(name) if may_be_member => Some(group_of(&owner, name)),
            _ => None,
        };

        Some(Self {
            uid: Arc::clone(&facts.uid),
            mirror_of: mirror_of.map(|uid| uid.as_str().into()),
            name: Arc::clone(&facts.name),
            owner,
            node,
            service_account: service_account.into(),
            trust: facts.trust,
            is_node_proxy: mesh::is_node_proxy(object.labels()),
            mesh: facts.mesh,
            is_function: annotations::is_function(object.annotations()),
            group,
            inherits_group: may_be_member && inherits_group(object),

            is_ready: facts.ready && facts.stage == Stage::Running,
            may_refuse: may_refuse_connections,
            ip,
            secondary_ip: ip.and(facts.secondary_ip),
            address,
            peer_port: facts.ports.lookup("peer"),

            // These are set later, and only for pods on the agent's own node.
            access: None,
            freezable: None,
        })
    }
}

/// A pod as its watch reports it.
pub(super) enum WatchedPod {
    Planned(Box<PlannedPod>),
    Other(Box<NodePod>),
}

/// A pod on the agent's node that is managed or may become so, with the inputs of its plan.
#[derive(Debug)]
pub(super) struct PlannedPod {
    pub(super) pod: NodePod,
    spec: FunctionSpec,
    traits: PodTraits,
    labels: BTreeMap<String, String>,
    own_annotations: BTreeMap<String, String>,
    node_ip: Option<IpAddr>,
    is_sandboxed: bool,
    probe_timeout: Duration,
    hook_starts: Vec<Duration>,
    pid_namespace: PidNamespace,
    is_debugged: bool,
    scrape_ports: Vec<u16>,
    /// The details for the freezer, in case the pod opts in.
    freezable: Option<Freezable>,
}

impl WatchedPod {
    /// Returns `None` if the pod is not scheduled or has ended.
    pub(super) fn of(object: &PodObject, agent_node: &str) -> Option<Self> {
        let facts = PodFacts::of(object).filter(|facts| facts.stage != Stage::Ended)?;
        let pod_spec = object.spec.as_ref()?;
        let pod = NodePod::without_local_details(object, pod_spec, &facts)?;
        if bounds::omits_settings(&object.metadata) && *pod.node == *agent_node {
            return Some(Self::Other(Box::new(pod.without_rules(true))));
        }

        let may_be_managed = pod.is_managed() || pod.inherits_group;
        if !may_be_managed || *pod.node != *agent_node {
            return Some(Self::Other(Box::new(pod)));
        }

        Some(Self::Planned(Box::new(PlannedPod {
            pod,
            spec: FunctionSpec::default(),
            traits: traits::read(pod_spec, object.annotations()),
            labels: object.labels().clone(),
            own_annotations: annotations::relevant(object.annotations()),
            node_ip: node_ip(object),
            is_sandboxed: is_sandboxed(pod_spec),
            probe_timeout: exec_probe_timeout(pod_spec),
            hook_starts: hook_starts(object, pod_spec),
            pid_namespace: PidNamespace::of(pod_spec),
            is_debugged: is_debugged(object),
            scrape_ports: scrape_ports(object, &facts.ports),
            freezable: freezable(object),
        })))
    }
}

impl PlannedPod {
    /// Derives the pod's group and rules from its own annotations and those of its `namespace`.
    /// Call [`Self::replan`] afterwards.
    pub(super) fn inherit(&mut self, namespace: &NamespaceAnnotations) {
        let effective = namespace
            .apply_to(&self.labels, &self.own_annotations)
            .unwrap_or_default();
        self.pod.inherit_group(annotations::group_name(&effective));
        self.pod.access = None;
        self.pod.freezable = None;
        if !self.pod.is_managed() {
            return;
        }

        // The gateways report invalid annotations.
        let (spec, _problems) = annotations::parse(&effective);
        self.spec = spec;
        self.pod.access = Some(Box::new(PodAccess::of(self)));
        if self.pod.is_ready && self.spec.freeze_for.is_some() {
            self.pod.freezable.clone_from(&self.freezable);
        }
    }

    pub(super) fn is_selected_by(&self, service: &ServiceFacts) -> bool {
        let owner = &self.pod.owner;
        // The pods of other controllers have no ordinals either.
        let kind = owner.workload_kind().unwrap_or(WorkloadKind::Deployment);
        service.selects(&owner.id(), kind, &self.labels)
    }

    /// Updates the pod's rules by its plan, given the `services` of its namespace.
    pub(super) fn replan<'a>(&mut self, services: impl IntoIterator<Item = &'a ServiceFacts>) {
        if !self.pod.is_managed() {
            return;
        }
        let selecting: Vec<_> = services
            .into_iter()
            .filter(|facts| self.is_selected_by(facts))
            .map(|facts| BoundService {
                service: &facts.traits,
                binding: ServiceBinding::Selector,
            })
            .collect();
        let plan = self.plan(&selecting);
        let call_port = if self.receives_calls(&selecting) {
            plan.port
        } else {
            None
        };

        if let Some(access) = &mut self.pod.access {
            access.call_ports = Vec::from_iter(call_port);
            access.host_ports = host_ports(&self.traits, &selecting);
        }
        if let Some(freezable) = &mut self.pod.freezable {
            freezable.conflict = plan.freeze_conflict();
        }
    }

    /// Returns whether the pod has clients other than scrapers. The plan chooses a port even for a
    /// worker that only serves metrics.
    fn receives_calls(&self, selecting: &[BoundService<'_>]) -> bool {
        let ports = &self.traits.ports;
        if self.spec.has_routes || ports.annotated.is_some() {
            return true;
        }
        selecting
            .iter()
            .any(|bound| ports.is_called_by(bound.service))
    }

    /// Resolves the plan. The agent sees neither workloads nor the gateways' options, so only the
    /// parts about ports and freezing are meaningful.
    fn plan(&self, selecting: &[BoundService<'_>]) -> FunctionPlan {
        let workload = WorkloadTraits {
            name: &self.pod.owner.name,
            pod: &self.traits,
            can_surge: false,
            excludes_overlap: false,
            has_own_drain_time: false,
            claim_risk: ClaimRisk::None,
            named_pods: 0,
            lifecycle: &WorkloadLifecycle::default(),
            pod_release_conflict: None,
            blocking_budget: None,
        };

        FunctionPlan::resolve(&PlanInput {
            workload: Some(workload),
            services: selecting,
            replica_mesh: self.pod.mesh,
            ..PlanInput::standalone(&self.spec)
        })
    }
}

/// Returns whether a Namespace's group applies to a pod that has not opted out. Agents keep this
/// instead of the labels and annotations of all pods of the cluster.
fn inherits_group(object: &PodObject) -> bool {
    !object.annotations().contains_key(annotations::GROUP)
        && !annotations::is_infrastructure(object.labels())
}

fn group_of(owner: &PodOwner, name: &str) -> GroupId {
    GroupId {
        namespace: Arc::clone(&owner.namespace),
        name: name.into(),
    }
}

/// Completes the selectors that name no namespace with that of the pod.
fn resolve_callers(callers: &[CallerSelector], namespace: &str) -> Vec<CallerSelector> {
    callers
        .iter()
        .map(|caller| caller.relative_to(namespace))
        .collect()
}

fn is_sandboxed(spec: &PodSpec) -> bool {
    let runtime = spec.runtime_class_name.as_deref().unwrap_or_default();
    SANDBOXES.iter().any(|name| runtime.contains(name))
}

fn exec_probe_timeout(spec: &PodSpec) -> Duration {
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let seconds = containers
        .flat_map(|container| {
            [
                &container.startup_probe,
                &container.readiness_probe,
                &container.liveness_probe,
            ]
        })
        .flatten()
        .filter(|probe| probe.exec.is_some())
        .map(|probe| probe.timeout_seconds.unwrap_or(1).unsigned_abs());
    Duration::from_secs(seconds.max().unwrap_or(0).into())
}

fn hook_starts(object: &PodObject, spec: &PodSpec) -> Vec<Duration> {
    let Some(status) = &object.status else {
        return Vec::new();
    };

    let mut hooked = BTreeSet::new();
    for container in spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
    {
        let lifecycle = container.lifecycle.as_ref();
        let hook = lifecycle.and_then(|lifecycle| lifecycle.post_start.as_ref());
        if hook.is_some_and(|hook| hook.exec.is_some()) {
            hooked.insert(&container.name);
        }
    }

    let sidecars = status.init_container_statuses.iter().flatten();
    sidecars
        .chain(status.container_statuses.iter().flatten())
        .filter(|container| hooked.contains(&container.name))
        .filter_map(|container| {
            container
                .state
                .as_ref()?
                .running
                .as_ref()?
                .started_at
                .as_ref()
        })
        .map(|time| Duration::from_secs(time.0.as_second().unsigned_abs()))
        .collect()
}

fn node_ip(object: &PodObject) -> Option<IpAddr> {
    object.status.as_ref()?.host_ip.as_ref()?.parse().ok()
}

fn is_debugged(object: &PodObject) -> bool {
    let statuses = object.status.iter();
    statuses
        .flat_map(|status| status.ephemeral_container_statuses.iter().flatten())
        .filter_map(|container| container.state.as_ref())
        .any(|state| state.running.is_some())
}

/// Returns the ports that a pod on the node's network or its Services name. A server need not
/// declare its ports, and nothing else tells its sockets from those of other programs.
fn host_ports(traits: &PodTraits, selecting: &[BoundService<'_>]) -> Vec<u16> {
    if !traits.uses_host_network {
        return Vec::new();
    }

    let ports = &traits.ports;
    let mut numbers: BTreeSet<u16> = ports.all.iter().map(|port| port.number).collect();
    if let Some(annotated) = &ports.annotated {
        numbers.extend(ports.lookup(annotated));
    }
    for port in selecting.iter().flat_map(|bound| &bound.service.ports) {
        numbers.extend(ports.target_of(port));
    }
    numbers.into_iter().collect()
}

/// Returns at most one port more than the limit, which shows that the limit is exceeded.
fn scrape_ports(object: &PodObject, ports: &PodPorts) -> Vec<u16> {
    let annotation = object.annotations().get(PROMETHEUS_PORT);
    let annotated = annotation.and_then(|text| ports.lookup(text.trim()));
    let named = ports
        .all
        .iter()
        .filter(|port| port.name.as_deref().unwrap_or_default().contains("metrics"))
        .map(|port| port.number);

    annotated
        .into_iter()
        .chain(named)
        .take(SCRAPE_PORTS_MAX + 1)
        .collect()
}

fn freezable(object: &PodObject) -> Option<Freezable> {
    let statuses = object.status.as_ref()?.container_statuses.iter().flatten();
    let containers = statuses
        .filter_map(|container| container.container_id.as_deref()?.split_once("://"))
        .map(|(_runtime, id)| id.into())
        .collect();

    Some(Freezable {
        containers,
        conflict: None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::decode::Decode;

    use super::*;

    fn pod(annotations: &Value, spec: &Value, ready: &str) -> Option<NodePod> {
        let mut object = json!({
            "metadata": {
                "uid": "u", "namespace": "shop", "name": "orders-1", "annotations": annotations,
            },
            "spec": {"nodeName": "n", "containers": [{"name": "main"}]},
            "status": {
                "phase": "Running", "podIP": "10.0.0.7",
                "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{
                    "name": "main", "ready": true, "restartCount": 0, "image": "", "imageID": "",
                    "containerID": "containerd://abc", "state": {"running": {}},
                }],
            },
        });

        json_patch::merge(&mut object["spec"], spec);
        object["metadata"]["annotations"]["SlimFaas/Function"] = json!("true");
        NodePod::of(&PodObject::from_value(&object).ok()?, "n")
    }

    fn freezable(annotations: &Value, ready: &str) -> Option<Freezable> {
        pod(annotations, &json!({}), ready)
            .expect("a pod")
            .freezable
    }

    #[test]
    fn only_ready_pods_with_the_annotation_are_frozen() {
        let wanted = json!({"SlimFaas/FreezeSeconds": "60"});
        let expected = Freezable {
            containers: vec![Arc::from("abc")],
            conflict: None,
        };

        assert_eq!(freezable(&wanted, "True"), Some(expected));
        assert_eq!(freezable(&wanted, "False"), None);
        assert_eq!(
            freezable(&json!({"SlimFaas/FreezeSeconds": "0"}), "True"),
            None
        );
        assert_eq!(freezable(&json!({}), "True"), None);
    }

    #[derive(PartialEq)]
    enum Admits {
        Anyone,
        Namespace,
        Gateways,
    }

    #[track_caller]
    fn check(annotations: Value, expected: Admits) {
        let access = pod(&annotations, &json!({}), "True")
            .and_then(|pod| pod.access)
            .expect("a function");

        assert_eq!(access.is_guarded, expected != Admits::Anyone);
        assert_eq!(access.is_gateways_only, expected == Admits::Gateways);
    }

    fn private(key: &str, text: &str) -> Value {
        json!({"SlimFaas/DefaultVisibility": "Private", key: text})
    }

    #[test]
    fn private_and_invalid_annotations_guard() {
        check(json!({}), Admits::Anyone);
        check(
            json!({"SlimFaas/DefaultVisibility": "Privat"}),
            Admits::Namespace,
        );
        check(json!({"SlimFaas/DirectAccess": "Garded"}), Admits::Gateways);
        check(private("SlimFaas/DirectAccess", "Open"), Admits::Anyone);
        check(
            private("SlimFaas/PathsStartWithVisibility", "Public:/a"),
            Admits::Anyone,
        );
        check(
            private("SlimFaas/PathsStartWithVisibility", "Publc:/a"),
            Admits::Namespace,
        );

        let many: Vec<String> = (0..=EXCLUSIONS_MAX)
            .map(|number| format!("w{number}"))
            .collect();
        check(
            private(
                "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate",
                &many.join(","),
            ),
            Admits::Gateways,
        );
    }

    fn port(name: &str, number: u16) -> Value {
        json!({"name": name, "containerPort": number})
    }

    #[test]
    fn resolves_ports_of_containers_and_sidecars() {
        let annotations =
            json!({"SlimFaas/OpenPorts": "7070,admin,missing", "prometheus.io/port": "9090"});
        let spec = json!({
            "containers": [{"name": "main", "ports": [port("http", 80), port("admin", 81)]}],
            "initContainers": [
                {"name": "side", "restartPolicy": "Always", "ports": [port("http-metrics", 82)]},
            ],
        });

        let access = pod(&annotations, &spec, "True")
            .and_then(|pod| pod.access)
            .expect("a function");

        assert_eq!(access.open_ports, [7070, 81]);
        assert_eq!(access.scrape_ports, [9090, 82]);
        assert_eq!(access.call_ports, [80]);
    }

    #[test]
    fn reports_the_scrape_ports_that_it_drops() {
        for (count, expected) in [(8, None), (9, Some(AgentLimit::ScrapePorts))] {
            let ports: Vec<_> = (1..=count).map(|number| port("metrics", number)).collect();
            let spec = json!({"containers": [{"name": "main", "ports": ports}]});

            let access = pod(&json!({}), &spec, "True")
                .and_then(|pod| pod.access)
                .expect("a function");

            assert_eq!(access.scrape_ports.len(), SCRAPE_PORTS_MAX);
            assert_eq!(access.exceeded, Vec::from_iter(expected));
        }
    }

    #[test]
    fn some_pods_cannot_be_frozen() {
        let wanted = json!({"SlimFaas/FreezeSeconds": "60"});
        let gpu = json!([{"name": "main", "resources": {"limits": {"nvidia.com/gpu": "1"}}}]);

        for (spec, expected) in [
            (json!({}), None),
            (
                json!({"hostNetwork": true}),
                Some("it uses the node's network"),
            ),
            (
                json!({"priorityClassName": "system-node-critical"}),
                Some("it has a system priority class"),
            ),
            (json!({"containers": gpu}), Some("it uses devices")),
            (
                json!({"initContainers": [{"name": "istio-proxy"}]}),
                Some("it is in a service mesh"),
            ),
        ] {
            let conflict = pod(&wanted, &spec, "True").and_then(|pod| pod.freezable?.conflict);
            assert_eq!(conflict.map(FreezeConflict::as_str), expected, "{spec}");
        }
    }
}
