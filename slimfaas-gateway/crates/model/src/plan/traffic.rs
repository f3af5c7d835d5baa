//! Decides which Services of a function can lead to the gateways.

use std::collections::BTreeSet;

use super::conflict::{Conflict, Ineligible, PolicyConflict};
use super::input::{PlanInput, ServiceBinding, ServiceSupport, ServiceTraits, WorkloadTraits};
use super::port::only_serves_metrics;
use crate::access::visibility::DirectAccess;

/// Maximum number of Services of one function that get an EndpointSlice.
const SERVICES_MAX: usize = 16;
/// Maximum number of ports of one Service that wake a function.
pub const WAKE_PORTS_MAX: usize = 32;
/// Maximum number of pods whose names wake a function. Each takes a cluster IP and gateway ports.
pub const POD_NAMES_MAX: u32 = 16;

/// The ways to a function besides the gateway's own routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficPath {
    /// The Services that should wake the function, ordered by name.
    pub routes: Vec<ServiceRoute>,
    /// The ports of the pods to which the gateways would relay, if the network allowed it.
    pub relayed_ports: BTreeSet<u16>,
}

/// One Service that should wake a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRoute {
    /// Name of the Service.
    pub service: String,
    /// The way of its connections, if it is eligible.
    pub path: RoutePath,
    /// The ports that wake the function, or why the Service is not used.
    pub eligibility: Result<Vec<WakePort>, Ineligible>,
}

/// The way of the connections to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutePath {
    /// To the pods while the function is awake, and to the gateways while it sleeps.
    Switched,
    /// As `Switched`, by DNS: during sleep, the names resolve to Services that the leader creates.
    Headless,
    /// Always through the gateways.
    Proxied,
}

/// A port on which a connection wakes the function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakePort {
    /// Name of the Service's port; `None` for a port of the pods that a headless Service omits.
    pub name: Option<String>,
    /// The number to which clients connect.
    pub number: u16,
    /// The port of the pods; `None` if the Service has no selector.
    pub pod_port: Option<u16>,
}

impl TrafficPath {
    /// Returns the routes of the Services with a selector, eligible or not.
    pub fn selecting(&self) -> impl Iterator<Item = &ServiceRoute> {
        self.routes
            .iter()
            .filter(|route| route.path != RoutePath::Proxied)
    }

    /// Returns whether a Service alternates between the pods and the gateways.
    pub fn is_switched(&self) -> bool {
        self.selecting().any(|route| route.eligibility.is_ok())
    }

    /// Returns a Service whose clients reach the pods, but could not wake them.
    pub(super) fn first_ineligible(&self) -> Option<&ServiceRoute> {
        self.selecting().find(|route| route.eligibility.is_err())
    }

    /// Returns whether a DestinationRule routes the clients of a Service by subsets.
    pub(super) fn has_subsets(&self) -> bool {
        self.selecting()
            .any(|route| route.eligibility == Err(Ineligible::Subsets))
    }

    /// Marks the eligible routes as ineligible, except for the first `kept`.
    fn limit_eligible(&mut self, kept: usize, reason: Ineligible) {
        let eligible = self
            .routes
            .iter_mut()
            .filter(|route| route.eligibility.is_ok());
        for route in eligible.skip(kept) {
            route.eligibility = Err(reason);
        }
    }

    fn mark_all_ineligible(&mut self, reason: Ineligible) {
        self.limit_eligible(0, reason);
    }

    /// Removes the ports that only the function's own pods may call, since none of them runs during
    /// sleep. Does nothing if that would leave no port.
    fn remove_ports_between_replicas(&mut self, conflicts: &[(u16, PolicyConflict)]) {
        let mut routes = self.routes.clone();
        for (pod_port, conflict) in conflicts {
            let PolicyConflict::BlocksGateway {
                is_between_replicas: true,
                ..
            } = conflict
            else {
                continue;
            };
            for ports in routes.iter_mut().flat_map(|route| &mut route.eligibility) {
                ports.retain(|port| port.pod_port != Some(*pod_port));
            }
        }

        routes.retain(|route| !route.eligibility.as_ref().is_ok_and(Vec::is_empty));
        if !routes.is_empty() {
            self.routes = routes;
        }
    }

    /// Marks the routes to ports with a conflict as ineligible, and returns the first conflict.
    fn apply_policies<'a>(
        &mut self,
        conflicts: &'a [(u16, PolicyConflict)],
    ) -> Option<&'a PolicyConflict> {
        let mut first = None;
        for (pod_port, conflict) in conflicts {
            for route in &mut self.routes {
                if let Ok(ports) = &route.eligibility
                    && ports.iter().any(|port| port.pod_port == Some(*pod_port))
                {
                    route.eligibility = Err(Ineligible::NetworkPolicy);
                    first = first.or(Some(conflict));
                }
            }
        }
        first
    }

    /// Returns the conflict of a function that has Services, if they do not wake it.
    fn conflict(&self) -> Option<Conflict> {
        if let Some(route) = self.first_ineligible() {
            return Some(Conflict::NoEligibleService {
                service: route.service.clone(),
                reason: *route.eligibility.as_ref().err()?,
            });
        }

        if self.routes.iter().any(|route| route.eligibility.is_ok()) {
            return None;
        }
        let route = self.routes.first()?;
        Some(Conflict::NoProxiedService {
            service: route.service.clone(),
            reason: *route.eligibility.as_ref().err()?,
        })
    }
}

/// Records a conflict for each feature that needs HTTP, if the function speaks another protocol.
pub(super) fn check_protocol(input: &PlanInput<'_>, conflicts: &mut Vec<Conflict>) {
    let spec = input.spec;
    if !spec.is_tcp {
        return;
    }

    if !spec.subscribe_events.is_empty() {
        conflicts.push(Conflict::EventsNeedHttp);
    }
    if !spec.durable.schedules.is_empty() {
        conflicts.push(Conflict::ScheduledCallsNeedHttp);
    }
    if !spec.path_rules.is_empty() {
        conflicts.push(Conflict::PathRulesNeedHttp);
    }
}

/// Builds a route for each Service that should wake the function, and records a conflict if they
/// cannot. Functions outside Kubernetes have no workload, and so no routes.
pub(super) fn resolve(
    input: &PlanInput<'_>,
    pod_port: Option<u16>,
    conflicts: &mut Vec<Conflict>,
) -> TrafficPath {
    let mut traffic = TrafficPath::default();
    let (Some(workload), Some(pod_port)) = (input.workload, pod_port) else {
        return traffic;
    };

    let reader = PortReader {
        input,
        workload,
        call_port: pod_port,
    };
    for bound in input.services {
        let service = bound.service;
        let (path, ports) = match bound.binding {
            ServiceBinding::Annotation => (RoutePath::Proxied, proxied_ports(service)),
            // A Service that merely selects the pods is left alone unless the function opts in.
            ServiceBinding::Selector if !input.spec.wakes_on_service => continue,
            ServiceBinding::Selector if service.is_headless => {
                (RoutePath::Headless, reader.headless_ports(service))
            }
            ServiceBinding::Selector => (RoutePath::Switched, reader.listed_ports(service)),
        };

        // The Service is only for scrapers, or for ports that these pods do not have.
        if ports.is_empty() && !service.has_other_protocols {
            continue;
        }
        traffic.routes.push(ServiceRoute {
            service: service.name.clone(),
            path,
            eligibility: eligibility(input, service, path, ports),
        });
    }

    // Sorting first makes the limit independent of the order in which Services were listed.
    traffic.routes.sort_by(|a, b| a.service.cmp(&b.service));
    traffic.limit_eligible(SERVICES_MAX, Ineligible::TooManyServices);

    // A mesh has its own conflict, which also covers a member without a Service.
    if input.replica_mesh.is_some() {
        return traffic;
    }

    match input.gateway.services {
        ServiceSupport::Available => {}
        ServiceSupport::Disabled => traffic.mark_all_ineligible(Ineligible::FeatureDisabled),
        ServiceSupport::NoFreePort => traffic.mark_all_ineligible(Ineligible::NoFreePort),
    }

    let wake_ports = traffic.routes.iter().flat_map(|route| &route.eligibility);
    traffic.relayed_ports = wake_ports
        .flatten()
        .filter_map(|port| port.pod_port)
        .collect();

    // Policies apply last, and have their own conflict, which names the policy.
    let service_conflict = traffic.conflict();
    traffic.remove_ports_between_replicas(input.policy_conflicts);
    if let Some(conflict) = traffic.apply_policies(input.policy_conflicts) {
        conflicts.push(Conflict::NetworkPolicy(conflict.clone()));
    }

    // The unread object may be one of the pods, for which the gateways would hold calls in vain.
    if input.oversized_object.is_some() {
        rule_out_switches(&mut traffic, Ineligible::OversizedObject);
    } else if input.is_name_shared {
        rule_out_switches(&mut traffic, Ineligible::SharedName);
    }

    if input.spec.wakes_on_service && traffic.routes.is_empty() {
        conflicts.extend(conflict_without_service(input));
    } else if let Some(conflict) = service_conflict {
        conflicts.push(conflict);
    }
    traffic
}

/// Leaves all Services that select the pods as they are.
fn rule_out_switches(traffic: &mut TrafficPath, reason: Ineligible) {
    for route in &mut traffic.routes {
        if route.path != RoutePath::Proxied {
            route.eligibility = Err(reason);
        }
    }
}

/// Returns why nothing would start a function that should wake by Services, and has none.
pub(super) fn conflict_without_service(input: &PlanInput<'_>) -> Option<Conflict> {
    if input.spec.group.is_none() {
        Some(Conflict::NoService)
    } else if input.gateway.services == ServiceSupport::Disabled {
        Some(Conflict::GroupNeedsServices)
    } else if input.is_group_unreachable {
        Some(Conflict::GroupUnreachable)
    } else {
        None
    }
}

fn eligibility(
    input: &PlanInput<'_>,
    service: &ServiceTraits,
    path: RoutePath,
    ports: Vec<WakePort>,
) -> Result<Vec<WakePort>, Ineligible> {
    if let Some(mesh) = input.replica_mesh {
        return Err(Ineligible::Mesh(mesh));
    }

    if path != RoutePath::Proxied {
        if service.has_subsets {
            return Err(Ineligible::Subsets);
        }
        check_direct_connections(input)?;
        if service.has_pod_load_balancer {
            return Err(Ineligible::PodLoadBalancer);
        }
        if service.is_externally_node_local {
            return Err(Ineligible::ExternallyNodeLocal);
        }
    } else if service.is_headless {
        return Err(Ineligible::NoClusterIp);
    }
    check_service(input, service)?;

    let named_pods = input.workload.map_or(0, |workload| workload.named_pods);
    if service.is_headless && !service.selects_one_pod && named_pods > POD_NAMES_MAX {
        return Err(Ineligible::TooManyPodNames);
    }

    // The datagrams of a headless Service are usually the gossip of replicas that stop together.
    if path == RoutePath::Switched && service.has_other_protocols {
        return Err(Ineligible::OtherProtocol);
    }

    match ports.len() {
        0 => Err(Ineligible::OtherProtocol),
        1..=WAKE_PORTS_MAX => Ok(ports),
        _ => Err(Ineligible::TooManyPorts),
    }
}

/// Checks that clients may bypass the gateways while the function is awake.
fn check_direct_connections(input: &PlanInput<'_>) -> Result<(), Ineligible> {
    let spec = input.spec;
    if spec.concurrency.includes_synchronous {
        Err(Ineligible::LimitsSynchronousCalls)
    } else if spec.direct_access == DirectAccess::Guarded {
        Err(Ineligible::AdmitsOnlyGateway)
    } else if spec.has_private_paths() && !spec.is_guarded() {
        Err(Ineligible::PrivatePaths)
    } else if input.gateway.calls_through_service {
        Err(Ineligible::CalledByName)
    } else {
        Ok(())
    }
}

/// Checks that the gateways can be an endpoint of the Service.
fn check_service(input: &PlanInput<'_>, service: &ServiceTraits) -> Result<(), Ineligible> {
    let has_other_family = service
        .addresses
        .iter()
        .any(|address| address.is_ipv6() != input.gateway.is_ipv6);

    if service.is_node_local && !service.is_headless {
        Err(Ineligible::NodeLocal)
    } else if has_other_family && !input.gateway.is_dual_stack {
        Err(Ineligible::OtherIpFamily)
    } else {
        Ok(())
    }
}

/// Returns the first port of a Service without a selector, which leads to the function's port.
fn proxied_ports(service: &ServiceTraits) -> Vec<WakePort> {
    Vec::from_iter(service.ports.first().map(|port| WakePort {
        name: Some(port.name.clone()),
        number: port.number,
        pod_port: None,
    }))
}

/// Finds the ports by which the clients of a Service reach one workload.
struct PortReader<'a> {
    input: &'a PlanInput<'a>,
    workload: WorkloadTraits<'a>,
    /// The port of the pods that receives the calls by the gateway's routes.
    call_port: u16,
}

impl PortReader<'_> {
    /// Returns the Service's ports that lead to the pods, without those for scrapers.
    fn listed_ports(&self, service: &ServiceTraits) -> Vec<WakePort> {
        let pod_ports = &self.workload.pod.ports;
        // The best port of a worker is that of its metrics, although it receives no calls.
        let receives_calls = self.input.spec.has_routes || pod_ports.annotated.is_some();

        let mut ports = Vec::new();
        for port in &service.ports {
            let Some(pod_port) = pod_ports.target_of(port) else {
                continue;
            };
            let is_call_port = receives_calls && pod_port == self.call_port;
            if is_call_port || !only_serves_metrics(port) {
                ports.push(WakePort {
                    name: Some(port.name.clone()),
                    number: if service.is_headless {
                        pod_port
                    } else {
                        port.number
                    },
                    pod_port: Some(pod_port),
                });
            }
        }
        ports
    }

    /// Returns all known ports of the pods, since the clients of a headless Service are not limited
    /// to those that it lists.
    fn headless_ports(&self, service: &ServiceTraits) -> Vec<WakePort> {
        let mut ports = self.listed_ports(service);
        if ports.is_empty() && !service.ports.is_empty() {
            return ports;
        }

        let mut known = BTreeSet::new();
        for port in &self.workload.pod.ports.all {
            if port.name.as_deref() != Some("metrics") {
                known.insert(port.number);
            }
        }
        for bound in self.input.services {
            if bound.binding == ServiceBinding::Selector {
                let listed = self.listed_ports(bound.service);
                known.extend(listed.iter().filter_map(|port| port.pod_port));
            }
        }
        if self.workload.pod.ports.annotated.is_some() {
            known.insert(self.call_port);
        }

        known.retain(|number| ports.iter().all(|port| port.number != *number));
        ports.extend(known.into_iter().map(|number| WakePort {
            name: None,
            number,
            pod_port: Some(number),
        }));
        ports
    }
}
