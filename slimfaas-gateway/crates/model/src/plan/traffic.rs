//! Decides which Services of a function can lead to the gateways.

use super::conflict::{Conflict, Ineligible};
use super::input::{
    BoundService, PlanInput, PodPorts, ServiceBinding, ServicePort, ServiceSupport,
};
use crate::visibility::DirectAccess;

/// Maximum number of Services of one function that get an EndpointSlice.
const SERVICES_MAX: usize = 16;
/// Maximum number of ports of one Service that wake a function.
pub const WAKE_PORTS_MAX: usize = 8;

/// The ways to a function besides the gateway's own routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficPath {
    /// The Services that should wake the function, ordered by name.
    pub routes: Vec<ServiceRoute>,
}

/// One Service that should wake a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRoute {
    /// Name of the Service.
    pub service: String,
    /// The way of its connections, if it is eligible.
    pub path: RoutePath,
    /// The ports that wake the function, or why the Service is not used.
    pub eligibility: Result<WakePorts, Ineligible>,
}

/// The way of the connections to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutePath {
    /// To the pods while the function is awake, and to the gateways while it sleeps.
    Switched {
        /// The port of the pods.
        pod_port: u16,
    },
    /// Always through the gateways.
    Proxied,
}

/// The ports of an eligible Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakePorts {
    /// Names of the ports that wake the function.
    pub names: Vec<String>,
    /// Number of the first of them.
    pub first: u16,
    /// Numbers of the TCP ports that refuse connections while the function sleeps.
    pub others: Vec<u16>,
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

    /// Returns whether a Service leads to the gateways, or would if they had a free port.
    pub fn needs_gateway_port(&self) -> bool {
        self.routes
            .iter()
            .any(|route| matches!(route.eligibility, Ok(_) | Err(Ineligible::NoFreePort)))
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

    /// Returns the conflict of a function that has Services, if they do not wake it.
    fn conflict(&self) -> Option<Conflict> {
        if self.is_switched() {
            return None;
        }
        if let Some(route) = self.selecting().next() {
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

    for bound in input.services {
        let path = match bound.binding {
            ServiceBinding::Annotation => RoutePath::Proxied,
            _ if input.spec.wakes_on_service => RoutePath::Switched { pod_port },
            // A Service that merely selects the pods is left alone unless the function opts in.
            _ => continue,
        };
        traffic.routes.push(ServiceRoute {
            service: bound.service.name.clone(),
            path,
            eligibility: eligibility(input, bound, path, &workload.pod.ports),
        });
    }

    // Sorting first makes the limit independent of the order in which Services were listed.
    traffic.routes.sort_by(|a, b| a.service.cmp(&b.service));
    traffic.limit_eligible(SERVICES_MAX, Ineligible::TooManyServices);

    match input.gateway.services {
        ServiceSupport::Available => {}
        ServiceSupport::Disabled => traffic.mark_all_ineligible(Ineligible::FeatureDisabled),
        ServiceSupport::NoFreePort => traffic.mark_all_ineligible(Ineligible::NoFreePort),
    }

    if input.spec.wakes_on_service && traffic.routes.is_empty() {
        conflicts.push(Conflict::NoService);
    } else if let Some(conflict) = traffic.conflict() {
        conflicts.push(conflict);
    }
    traffic
}

fn eligibility(
    input: &PlanInput<'_>,
    bound: &BoundService<'_>,
    path: RoutePath,
    pod_ports: &PodPorts,
) -> Result<WakePorts, Ineligible> {
    if path != RoutePath::Proxied {
        check_direct_connections(input)?;
    }
    check_service(input, bound)?;

    wake_ports(&bound.service.ports, path, pod_ports).ok_or(Ineligible::NoMatchingPort)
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
fn check_service(input: &PlanInput<'_>, bound: &BoundService<'_>) -> Result<(), Ineligible> {
    let service = bound.service;
    let has_other_family = service
        .addresses
        .iter()
        .any(|address| address.is_ipv6() != input.gateway.is_ipv6);

    if service.is_headless {
        Err(Ineligible::Headless)
    } else if bound.binding == ServiceBinding::SharedSelector {
        Err(Ineligible::SharedSelector)
    } else if service.is_node_local {
        Err(Ineligible::NodeLocal)
    } else if has_other_family {
        Err(Ineligible::OtherIpFamily)
    } else {
        Ok(())
    }
}

/// Divides the ports of a Service, or returns `None` if none of them wakes the function.
fn wake_ports(ports: &[ServicePort], path: RoutePath, pod_ports: &PodPorts) -> Option<WakePorts> {
    let mut waking = Vec::new();
    let mut others = Vec::new();
    for port in ports {
        let wakes = match path {
            RoutePath::Switched { pod_port } => pod_ports.target_of(port) == Some(pod_port),
            // Without a selector, only the first port is served.
            RoutePath::Proxied => waking.is_empty(),
        };
        if wakes && waking.len() < WAKE_PORTS_MAX {
            waking.push(port);
        } else if others.len() < WAKE_PORTS_MAX {
            others.push(port.number);
        }
    }

    Some(WakePorts {
        first: waking.first()?.number,
        names: waking.iter().map(|port| port.name.clone()).collect(),
        others,
    })
}
