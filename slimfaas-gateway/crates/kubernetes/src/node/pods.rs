//! Reduces a Pod object to what the node agent needs. Any tenant can write one, so all parts are
//! bounded. Pure.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod as PodObject, PodSpec};
use kube::ResourceExt;
use slimfaas_config::annotations;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_model::visibility::{CallerSelector, DirectAccess, Trust};

use crate::pod::{BARE_POD, PodFacts, PodOwner, Stage};
use crate::port::declared_ports;
use crate::serving::running_containers;

/// Annotation of the API object that the kubelet creates for a static pod; its value is the static
/// pod's UID.
const MIRROR: &str = "kubernetes.io/config.mirror";
/// Maximum length of an object's name. The API server does not apply it to owner references and
/// annotations.
const NAME_MAX: usize = 253;
/// Maximum exclusions and scrape ports of a pod, so that they fit its share of the eBPF maps.
const EXCLUSIONS_MAX: usize = 64;
const SCRAPE_PORTS_MAX: usize = 8;
/// Port of a gateway that declares none named `http`.
const GATEWAY_PORT: u16 = 5000;

/// A scheduled pod of any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePod {
    /// UID of the pod, which is part of its cgroup's name.
    pub uid: Arc<str>,
    /// UID of the static pod that this object mirrors.
    pub mirror_of: Option<Arc<str>>,
    /// Name of the pod within its namespace.
    pub name: Arc<str>,
    /// Workload from which the pod's identity is derived.
    pub owner: PodOwner,
    /// Name of the pod's node.
    pub node: Arc<str>,
    /// Name of the ServiceAccount that the pod runs as.
    pub service_account: Arc<str>,
    /// Trust level of the pod's outgoing calls.
    pub trust: Trust,
    /// The pod belongs to a function.
    pub is_function: bool,
    /// The pod is ready and not terminating.
    pub is_ready: bool,
    /// The pod is terminating or has no readiness probe, so proxies may send it connections that it
    /// refuses.
    pub may_refuse: bool,
    /// The pod's own address; `None` on the node's network.
    pub ip: Option<IpAddr>,
    /// Address of the HTTP port, if the pod is a gateway; `None` on the node's network, and while
    /// it terminates.
    pub address: Option<SocketAddr>,
    /// Number of the port named `peer`.
    pub peer_port: Option<u16>,
    /// Access rules of a function's pod on the agent's own node.
    pub access: Option<Box<PodAccess>>,
    /// Details for the freezer; `None` if the pod is on another node, has not opted in, or is not
    /// ready.
    pub freezable: Option<Freezable>,
}

/// The rules for direct connections to a function's pod, from the pod's own annotations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodAccess {
    /// The pod asks for a guard.
    pub is_guarded: bool,
    /// The guard also rejects the pod's own namespace.
    pub is_gateways_only: bool,
    /// The name of the pod's RuntimeClass suggests a network stack of its own, which the node's
    /// kernel cannot guard.
    pub is_sandboxed: bool,
    /// Names of rejected workloads in the pod's namespace.
    pub excluded: Vec<String>,
    /// Callers that may connect to all ports.
    pub allowed: Vec<CallerSelector>,
    /// Callers whose connections do not keep the function awake.
    pub passive: Vec<CallerSelector>,
    /// Ports that every caller may connect to.
    pub open_ports: Vec<u16>,
    /// Ports that serve metrics.
    pub scrape_ports: Vec<u16>,
    /// Ports that receive calls, as far as the pod shows it.
    pub call_ports: Vec<u16>,
}

impl PodAccess {
    /// Returns whether a port serves metrics and receives no calls.
    pub fn only_serves_metrics(&self, port: u16) -> bool {
        self.scrape_ports.contains(&port) && !self.call_ports.contains(&port)
    }
}

/// A pod that may be frozen when its function is not needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Freezable {
    /// Container IDs, as the container runtime assigns them.
    pub containers: Vec<Arc<str>>,
    /// Reason why the pod cannot be frozen although it has opted in.
    pub obstacle: Option<&'static str>,
}

impl NodePod {
    /// Converts a pod for the agent on `own_node`. Returns `None` if the pod is not scheduled or
    /// has ended.
    pub fn of(object: &PodObject, own_node: &str) -> Option<Self> {
        let facts = PodFacts::of(object).filter(|facts| facts.stage != Stage::Ended)?;
        let spec = object.spec.as_ref()?;
        let node = spec.node_name.as_deref()?;
        let is_function = annotations::is_function(object.annotations());
        let function =
            (is_function && node == own_node).then(|| annotations::parse(object.annotations()).0);
        let is_ready = facts.ready && facts.stage == Stage::Running;
        let may_freeze = is_ready
            && function
                .as_ref()
                .is_some_and(|function| function.freeze_for.is_some());
        let ip = facts
            .ip
            .filter(|_| facts.can_serve() && !facts.host_network);
        let mut owner = facts.owner.clone();
        if owner.kind.len().max(owner.name.len()) > NAME_MAX {
            (owner.kind, owner.name) = (BARE_POD.into(), Arc::clone(&facts.name));
        }
        Some(Self {
            mirror_of: object
                .annotations()
                .get(MIRROR)
                .filter(|uid| uid.len() <= NAME_MAX)
                .map(|uid| uid.as_str().into()),
            owner,
            node: node.into(),
            service_account: spec
                .service_account_name
                .as_deref()
                .unwrap_or("default")
                .into(),
            trust: facts.trust,
            is_function,
            is_ready,
            may_refuse: facts.stage == Stage::Terminating || !facts.serving.has_readiness_probe,
            ip: facts.ip.filter(|_| !facts.host_network),
            address: ip.map(|ip| SocketAddr::new(ip, port(spec, "http").unwrap_or(GATEWAY_PORT))),
            peer_port: port(spec, "peer"),
            access: function.map(|function| Box::new(access(object, spec, &facts, function))),
            freezable: if may_freeze { freezable(object) } else { None },
            uid: facts.uid,
            name: facts.name,
        })
    }
}

fn access(
    object: &PodObject,
    spec: &PodSpec,
    facts: &PodFacts,
    function: FunctionSpec,
) -> PodAccess {
    let annotated = object
        .annotations()
        .get("prometheus.io/port")
        .and_then(|text| port(spec, text.trim()));
    let declared = running_containers(spec).flat_map(declared_ports);
    let named = declared
        .filter(|(_, name)| name.is_some_and(|name| name.contains("metrics")))
        .map(|(port, _)| port);
    let runtime = spec.runtime_class_name.as_deref().unwrap_or_default();
    let mut access = PodAccess {
        is_guarded: function.is_guarded(),
        is_gateways_only: function.direct_access == DirectAccess::Guarded,
        is_sandboxed: ["gvisor", "runsc", "kata"]
            .into_iter()
            .any(|name| runtime.contains(name)),
        excluded: function
            .excluded_callers
            .into_iter()
            .filter(|name| name.len() <= NAME_MAX)
            .collect(),
        allowed: function
            .allowed_callers
            .iter()
            .map(|caller| caller.relative_to(&facts.namespace))
            .collect(),
        passive: function
            .passive_callers
            .iter()
            .map(|caller| caller.relative_to(&facts.namespace))
            .collect(),
        open_ports: function
            .open_ports
            .iter()
            .filter_map(|text| port(spec, text))
            .collect(),
        scrape_ports: annotated
            .into_iter()
            .chain(named)
            .take(SCRAPE_PORTS_MAX)
            .collect(),
        call_ports: vec![facts.ports.choose(&facts.owner.name, &[], None).number],
    };
    // Dropping an exclusion would admit its caller, so the whole namespace must use the gateway
    // instead.
    if access.excluded.len() > EXCLUSIONS_MAX || access.excluded.iter().any(|name| name == "*") {
        access.is_gateways_only = true;
        access.excluded = Vec::new();
        access
            .allowed
            .retain(|caller| *caller.namespace != *facts.namespace);
    }
    access
}

/// Resolves the number or name of a TCP port.
fn port(spec: &PodSpec, text: &str) -> Option<u16> {
    let named = running_containers(spec)
        .flat_map(declared_ports)
        .find(|(_, name)| *name == Some(text));
    named
        .map(|(number, _)| number)
        .or_else(|| text.parse().ok())
}

fn freezable(object: &PodObject) -> Option<Freezable> {
    let (spec, status) = (object.spec.as_ref()?, object.status.as_ref()?);
    let ids = status
        .container_statuses
        .iter()
        .flatten()
        .filter_map(|container| container.container_id.as_deref());
    let containers = ids
        .filter_map(|id| Some(id.split_once("://")?.1.into()))
        .collect();
    Some(Freezable {
        containers,
        obstacle: freezing_obstacle(spec),
    })
}

/// Returns the reason why a pod is never frozen.
pub(crate) fn freezing_obstacle(spec: &PodSpec) -> Option<&'static str> {
    if spec.host_network == Some(true) {
        Some("it uses the node's network")
    } else if spec
        .priority_class_name
        .as_deref()
        .is_some_and(|class| class.starts_with("system-"))
    {
        Some("it has a system priority class")
    } else if spec.containers.iter().any(uses_devices) {
        Some("it uses devices")
    } else {
        None
    }
}

/// Extended resources have names with a slash, such as `nvidia.com/gpu`.
fn uses_devices(container: &Container) -> bool {
    let limits = container
        .resources
        .as_ref()
        .and_then(|resources| resources.limits.as_ref());
    limits.is_some_and(|limits| limits.keys().any(|name| name.contains('/')))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(annotations: &Value, spec: &Value, ready: &str) -> Option<NodePod> {
        let mut object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "orders-1", "annotations": annotations},
            "spec": {"nodeName": "n", "containers": [{"name": "main"}]},
            "status": {
                "phase": "Running", "podIP": "10.0.0.7", "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{
                    "name": "main", "ready": true, "restartCount": 0, "image": "", "imageID": "",
                    "containerID": "containerd://abc", "state": {"running": {}},
                }],
            },
        });
        object["spec"]
            .as_object_mut()?
            .extend(spec.as_object()?.clone());
        object["metadata"]["annotations"]["SlimFaas/Function"] = json!("true");
        NodePod::of(&serde_json::from_value(object).ok()?, "n")
    }

    #[test]
    fn only_ready_pods_with_the_annotation_are_frozen() {
        let wanted = json!({"SlimFaas/FreezeSeconds": "60"});
        let freezable = |annotations: &Value, ready| {
            pod(annotations, &json!({}), ready)
                .expect("a pod")
                .freezable
        };
        let containers = vec![Arc::from("abc")];
        assert_eq!(
            freezable(&wanted, "True"),
            Some(Freezable {
                containers,
                obstacle: None
            })
        );
        assert_eq!(freezable(&wanted, "False"), None);
        assert_eq!(
            freezable(&json!({"SlimFaas/FreezeSeconds": "0"}), "True"),
            None
        );
        assert_eq!(freezable(&json!({}), "True"), None);
    }

    #[test]
    fn private_and_invalid_annotations_guard() {
        let check = |annotations: Value, expected: (bool, bool)| {
            let access = pod(&annotations, &json!({}), "True")
                .and_then(|pod| pod.access)
                .expect("a function");
            assert_eq!(
                (access.is_guarded, access.is_gateways_only),
                expected,
                "{annotations}"
            );
        };
        let private =
            |key: &str, text: &str| json!({"SlimFaas/DefaultVisibility": "Private", key: text});
        check(json!({}), (false, false));
        check(
            json!({"SlimFaas/DefaultVisibility": "Privat"}),
            (true, false),
        );
        check(json!({"SlimFaas/DirectAccess": "Garded"}), (true, true));
        check(private("SlimFaas/DirectAccess", "Open"), (false, false));
        check(
            private("SlimFaas/PathsStartWithVisibility", "Public:/a"),
            (false, false),
        );
        check(
            private("SlimFaas/PathsStartWithVisibility", "Publc:/a"),
            (true, false),
        );
        let many: Vec<String> = (0..=EXCLUSIONS_MAX)
            .map(|number| format!("w{number}"))
            .collect();
        check(
            private(
                "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate",
                &many.join(","),
            ),
            (true, true),
        );
    }

    #[test]
    fn resolves_ports_of_containers_and_sidecars() {
        let annotations =
            json!({"SlimFaas/OpenPorts": "7070,admin,missing", "prometheus.io/port": "9090"});
        let port = |name: &str, number: u16| json!({"name": name, "containerPort": number});
        let spec = json!({
            "containers": [{"name": "main", "ports": [port("http", 80), port("admin", 81)]}],
            "initContainers": [{"name": "side", "restartPolicy": "Always", "ports": [port("http-metrics", 82)]}],
        });
        let access = pod(&annotations, &spec, "True")
            .and_then(|pod| pod.access)
            .expect("a function");
        assert_eq!(access.open_ports, [7070, 81]);
        assert_eq!(access.scrape_ports, [9090, 82]);
        assert_eq!(access.call_ports, [80]);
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
        ] {
            let obstacle = pod(&wanted, &spec, "True").and_then(|pod| pod.freezable?.obstacle);
            assert_eq!(obstacle, expected, "{spec}");
        }
    }
}
