//! Holds what the gateways can do for functions, and finds the pods that run them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::url_template::{PodUrls, UrlError, UrlTemplates, UrlValues};
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::services::slice::{PodReference, SliceEndpoint};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::uninstall::{MarkedChange, UninstallMarker};
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::{DesiredNodes, NOWHERE, Peer};
use slimfaas_model::plan::{
    AgentSupport, GatewayTraits, Mesh, PodPorts, PortChoice, ServiceSupport,
};
use slimfaas_platform::clock::Instant;

use super::pods::PodIndex;
use super::workloads::{ParsedFunction, WorkloadIndex};

/// Silence after which a gateway gets no more connections: three of its reports. Kubernetes takes
/// up to a minute to notice a lost node.
const CUT_OFF_AFTER: Duration = Duration::from_secs(15);

/// The inputs that the plans of all functions have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlanEnvironment {
    /// The features that the node agents support.
    pub agents: AgentSupport,
    /// Whether Services may lead to the gateways.
    pub services: ServiceSupport,
    /// The primary addresses of the gateways are IPv6.
    pub is_ipv6: bool,
    /// The gateways have addresses of both families.
    pub is_dual_stack: bool,
    /// Percentage of their requests that frozen pods may release.
    pub release_percent: u8,
}

/// The options and the state of the gateways, as far as functions depend on them.
pub(crate) struct GatewayFacts {
    templates: UrlTemplates,
    pub(crate) environment: PlanEnvironment,
    /// The workload that runs the gateways, which nothing could wake.
    workload: Option<PodOwner>,
    /// Functions for whose Services the leader has no port left.
    without_gateway_port: BTreeSet<FunctionId>,
}

impl GatewayFacts {
    pub(super) fn new(templates: UrlTemplates, environment: PlanEnvironment) -> Self {
        Self {
            templates,
            environment,
            workload: None,
            without_gateway_port: BTreeSet::new(),
        }
    }

    pub(super) fn set_workload(&mut self, owner: PodOwner) {
        self.workload = Some(owner);
    }

    pub(super) fn workload(&self) -> Option<&PodOwner> {
        self.workload.as_ref()
    }

    /// Records that the leader has no port for a function's Services.
    pub(crate) fn note_port_shortage(&mut self, id: &FunctionId) {
        self.without_gateway_port.insert(id.clone());
    }

    /// Ends a function's port shortage.
    pub(crate) fn clear_port_shortage(&mut self, id: &FunctionId) {
        self.without_gateway_port.remove(id);
    }

    pub(super) fn traits_for(&self, id: &FunctionId, parsed: &ParsedFunction) -> GatewayTraits {
        let services = if self.without_gateway_port.contains(id) {
            ServiceSupport::NoFreePort
        } else {
            self.environment.services
        };

        GatewayTraits {
            fixed_pod_port: self.templates.fixed_pod_port(),
            calls_through_service: parsed.is_called_through_service,
            services,
            is_ipv6: self.environment.is_ipv6,
            is_dual_stack: self.environment.is_dual_stack,
            release_percent: self.environment.release_percent,
        }
    }

    pub(super) fn choose_port(
        &self,
        function: &str,
        ports: &PodPorts,
        services: &[Arc<ServiceFacts>],
    ) -> PortChoice {
        let services = services.iter().map(|facts| &facts.traits);
        ports.choose(function, services, self.templates.fixed_pod_port())
    }

    pub(super) fn pod_urls(
        &self,
        id: &FunctionId,
        pod: &str,
        ip: IpAddr,
        port: u16,
        ports: &PodPorts,
    ) -> Result<PodUrls, UrlError> {
        self.templates.pod_urls(&UrlValues {
            function_name: &id.name,
            namespace: &id.namespace,
            // SlimFaas (.NET) documents a Service with the function's name.
            service_name: Some(&id.name),
            pod_name: Some(pod),
            pod_ip: Some(ip),
            pod_port: Some(port),
            pod_ports: &ports.declared(),
        })
    }

    /// Returns whether the gateways' workload is marked for this namespace, or is gone already.
    pub(super) fn is_uninstalling(&self, workloads: &WorkloadIndex, namespace: &str) -> bool {
        let Some(owner) = &self.workload else {
            return false;
        };
        let Some(tracked) = workloads.of_owner(owner) else {
            return owner.workload_kind().is_some();
        };

        is_marked_for(&tracked.workload, namespace)
    }

    pub(super) fn uninstall_marker<'a>(
        &self,
        workloads: &'a WorkloadIndex,
    ) -> Option<&'a UninstallMarker> {
        marker_in_force(&workloads.of_owner(self.workload.as_ref()?)?.workload)
    }
}

/// Returns whether the `gateways` must leave the workloads of a namespace alone.
pub(crate) fn is_marked_for(gateways: &Workload, namespace: &str) -> bool {
    marker_in_force(gateways).is_some_and(|marker| marker.covers(namespace))
}

fn marker_in_force(gateways: &Workload) -> Option<&UninstallMarker> {
    let marker = gateways.uninstall_marker.as_ref()?;
    match marker.progress(gateways.generation, gateways.rollout) {
        MarkedChange::Pending | MarkedChange::RollingOut => Some(marker),
        MarkedChange::Complete => None,
    }
}

/// The pod of this gateway, and the workload that runs it with its peers.
#[derive(Clone, Copy)]
pub(crate) struct ThisGateway<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) pod_name: &'a str,
    /// `None` if the pod has no controller.
    pub(crate) workload: Option<&'a PodOwner>,
}

impl ThisGateway<'_> {
    /// Returns whether this gateway or one of its peers runs in `pod`.
    pub(super) fn runs_in(self, pod: &PodFacts) -> bool {
        self.is_own_pod(pod) || self.workload == Some(&pod.owner)
    }

    /// Returns the mesh whose sidecar runs in the pod of this gateway itself. Scans all pods.
    pub(crate) fn sidecar(self, pods: &PodIndex) -> Option<Mesh> {
        pods.iter()
            .filter(|pod| self.is_own_pod(pod))
            .filter_map(|pod| pod.mesh)
            .find(|mesh| mesh.is_sidecar())
    }

    fn is_own_pod(self, pod: &PodFacts) -> bool {
        &*pod.namespace == self.namespace && &*pod.name == self.pod_name
    }
}

/// The gateways as endpoints of the Services of functions.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GatewayEndpoints {
    /// The addresses that get new connections, in order, each with its node.
    pub(crate) endpoints: Vec<SliceEndpoint>,
    /// The addresses of the other gateways whose pods are terminating, in order.
    pub(crate) terminating: Vec<SliceEndpoint>,
    /// The gateways' primary addresses are IPv6, whether they are ready or not.
    pub(crate) is_ipv6: bool,
    pub(crate) is_dual_stack: bool,
}

impl GatewayEndpoints {
    /// Removes the gateways that have been silent for too long, unless none would be left.
    pub(crate) fn remove_silent(&mut self, since: &BTreeMap<Arc<str>, Instant>, now: Instant) {
        let responds = |endpoint: &SliceEndpoint| {
            let pod = endpoint.target.as_ref();
            let last_report = pod.and_then(|pod| since.get(&pod.name));
            last_report.is_none_or(|time| now < *time + CUT_OFF_AFTER)
        };

        if self.endpoints.iter().any(responds) {
            self.endpoints.retain(responds);
        }
    }
}

/// Lists the gateways as kube-proxy treats the pods of a Service: one that is terminating gets new
/// connections only if it still passes its probe, and no other is ready (KEP-1669).
pub(crate) fn gateway_endpoints(
    pods: &PodIndex,
    workload: &PodOwner,
    desired: &DesiredNodes,
) -> GatewayEndpoints {
    let has_ready = pods.owned_by(workload).any(PodFacts::is_routable);
    // After a scale to zero, no gateway would be left to remove the address, which any pod may get.
    let has_successor = desired.names().next().is_some();

    let mut endpoints = Vec::new();
    let mut terminating = Vec::new();
    for pod in pods.owned_by(workload) {
        let is_terminating = pod.stage == Stage::Terminating;
        let is_last_resort = is_terminating && pod.ready && !has_ready && has_successor;
        if pod.is_routable() || is_last_resort {
            endpoints.extend(endpoints_of(pod));
        } else if is_terminating {
            terminating.extend(endpoints_of(pod));
        }
    }
    endpoints.sort();
    terminating.sort();

    let mut addresses = pods.owned_by(workload).filter_map(|pod| pod.ip);
    let is_ipv6 = addresses.any(|ip| ip.is_ipv6());
    let is_dual_stack = pods
        .owned_by(workload)
        .any(|pod| pod.secondary_ip.is_some());
    GatewayEndpoints {
        endpoints,
        terminating,
        is_ipv6,
        is_dual_stack,
    }
}

fn endpoints_of(pod: &PodFacts) -> impl Iterator<Item = SliceEndpoint> {
    pod.addresses().map(|address| SliceEndpoint {
        address,
        node: pod.node.clone(),
        hostname: None,
        target: Some(PodReference {
            namespace: Arc::clone(&pod.namespace),
            name: Arc::clone(&pod.name),
        }),
    })
}

/// Returns the gateways other than `this_pod`, ordered by name. Terminating ones are included,
/// since they still work on requests.
pub(crate) fn peers(
    pods: &PodIndex,
    workload: &PodOwner,
    this_pod: &str,
    peer_port: u16,
) -> Vec<Peer> {
    let mut peers = Vec::new();
    for pod in pods.owned_by(workload) {
        if *pod.name == *this_pod || pod.stage == Stage::Ended {
            continue;
        }

        let address = match (pod.ip, &pod.stage) {
            (Some(ip), Stage::Running | Stage::Terminating) => SocketAddr::new(ip, peer_port),
            _ => NOWHERE,
        };
        peers.push(Peer {
            name: Arc::clone(&pod.name),
            address,
            ready: pod.is_routable(),
        });
    }

    peers.sort_by(|a, b| a.name.cmp(&b.name));
    peers
}

/// Returns the names of the pods that `owner` requests. They are unknown while it is scaled to
/// zero or being deleted, since all pods may come back.
pub(super) fn desired_pods(
    workloads: &WorkloadIndex,
    pods: &PodIndex,
    owner: &PodOwner,
) -> DesiredNodes {
    if owner.has_stable_pods() {
        let tracked = workloads.of_owner(owner).into_iter();
        return DesiredNodes::named(tracked.flat_map(|tracked| tracked.workload.pod_names()));
    }

    // Pods of other controllers never come back under their names.
    let staying = pods
        .owned_by(owner)
        .filter(|pod| !matches!(pod.stage, Stage::Terminating | Stage::Ended));
    DesiredNodes::named(staying.map(|pod| Arc::clone(&pod.name)))
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    fn gateways(names: &[&str]) -> GatewayEndpoints {
        let endpoints = names.iter().map(|&name| SliceEndpoint {
            address: [10, 0, 0, 1].into(),
            node: None,
            hostname: None,
            target: Some(PodReference {
                namespace: "slimfaas".into(),
                name: name.into(),
            }),
        });
        GatewayEndpoints {
            endpoints: endpoints.collect(),
            ..GatewayEndpoints::default()
        }
    }

    #[track_caller]
    fn check(ready: &[&str], silence_secs: u64, expected: &[&str]) {
        let last_report = clock::now();
        let since = BTreeMap::from([("silent".into(), last_report)]);

        let mut ready = gateways(ready);
        ready.remove_silent(&since, last_report + Duration::from_secs(silence_secs));

        assert_eq!(ready, gateways(expected));
    }

    #[test]
    fn a_silent_gateway_is_no_endpoint_unless_it_is_the_last() {
        check(&["leader", "silent"], 14, &["leader", "silent"]);
        check(&["leader", "silent"], 15, &["leader"]);
        check(&["silent"], 15, &["silent"]);
    }
}
