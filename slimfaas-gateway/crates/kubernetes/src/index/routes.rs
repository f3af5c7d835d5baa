//! Decides which Services of a function can lead to the gateways, and says why the others cannot.
//! Pure.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::ServicePort;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_model::visibility::DirectAccess;

use super::{Index, Parsed, Tracked};
use crate::pod::PodOwner;
use crate::services::ServiceFacts;
use crate::slice::PORTS_MAX;

/// Maximum number of Services of one function that get a slice.
const SERVICES_MAX: usize = 16;

/// One Service of a function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceRoute {
    pub(crate) service: String,
    /// The port of the function's pods; `None` if the Service has no selector.
    pub(crate) pod_port: Option<u16>,
    /// Names of the Service's ports that wake the function and number of the first, or why the
    /// Service is not used.
    pub(crate) port: Result<(Vec<String>, u16), &'static str>,
    /// The Service's other TCP ports.
    pub(crate) other_ports: Vec<i32>,
}

impl ServiceRoute {
    /// Describes the ports on which callers of a sleeping function are refused; empty if there are
    /// none.
    pub(crate) fn describe_other_ports(&self) -> String {
        let ports: Vec<String> = self.other_ports.iter().map(ToString::to_string).collect();
        match &ports[..] {
            [] => String::new(),
            [port] => {
                format!(
                    "its port {port} does not wake the function; only the function's port does (SlimFaas/Port)"
                )
            }
            _ => format!(
                "its ports {} do not wake the function; only the function's port does (SlimFaas/Port)",
                ports.join(", ")
            ),
        }
    }
}

/// The ready gateways with their nodes, and whether their addresses are IPv6.
pub(crate) type ReadyGateways = (Vec<(IpAddr, Option<Arc<str>>)>, bool);

impl Index {
    /// Returns the Services that name a function, and those that select it if it has asked for
    /// them.
    pub(crate) fn routes(&mut self, id: &FunctionId, is_ipv6: bool) -> Vec<ServiceRoute> {
        let Some(Parsed { spec, services, .. }) = self.chosen(id).and_then(|it| it.parsed.as_ref())
        else {
            return Vec::new();
        };
        let selecting = if spec.wakes_on_service {
            services.clone()
        } else {
            Vec::new()
        };
        if selecting.is_empty() && !self.naming.contains_key(id) {
            return Vec::new();
        }
        for service in &selecting {
            let selected = self
                .workloads
                .values()
                .filter(|tracked| tracked.workload.is_selected_by(service));
            self.is_shared
                .entry(Arc::clone(&service.uid))
                .or_insert_with(|| selected.count() > 1);
        }
        let Some(Tracked {
            workload,
            parsed: Some(Parsed { spec, .. }),
        }) = self.chosen(id)
        else {
            return Vec::new();
        };
        let Some(ports) = workload.function.as_ref().map(|function| &function.ports) else {
            return Vec::new();
        };
        let pod_port = ports
            .choose(&id.name, &selecting, self.templates.fixed_pod_port())
            .number;
        let url = self.target(
            id,
            "pod",
            Ipv4Addr::LOCALHOST.into(),
            pod_port,
            &ports.declared(),
        );
        let of_function = obstacle_of(spec).or(url
            .is_ok_and(|urls| urls.calls.is_service)
            .then_some(CALLED_BY_NAME));
        let named = self
            .naming
            .get(id)
            .into_iter()
            .flatten()
            .filter_map(|uid| self.services.get(uid));
        let route = |service: &Arc<ServiceFacts>| {
            let has_selector = service.function.is_none();
            let leads = |port: &&ServicePort| !has_selector || ports.leads_to(pod_port, port);
            let port: Vec<_> = service
                .ports
                .iter()
                .filter(leads)
                .take(if has_selector { PORTS_MAX } else { 1 })
                .collect();
            let other_ports = service
                .ports
                .iter()
                .filter(|it| !port.contains(it))
                .map(|it| it.port)
                .take(PORTS_MAX)
                .collect();
            let is_shared = self.is_shared.get(&service.uid) == Some(&true);
            let port = of_function
                .filter(|_| has_selector)
                .map_or_else(|| usable(service, &port, is_shared, is_ipv6), Err);
            ServiceRoute {
                service: service.name.clone(),
                pod_port: has_selector.then_some(pod_port),
                port,
                other_ports,
            }
        };
        let mut routes: Vec<_> = selecting.iter().chain(named).map(route).collect();
        routes.sort_by(|one, other| one.service.cmp(&other.service));
        routes
            .iter_mut()
            .filter(|route| route.port.is_ok())
            .skip(SERVICES_MAX)
            .for_each(|route| route.port = Err(TOO_MANY));
        routes
    }

    /// Returns whether kube-proxy would send connections to a pod of the function, and the pod
    /// would accept them.
    pub(crate) fn has_service_endpoint(&self, id: &FunctionId) -> bool {
        let mut pods = self
            .function_workload(id)
            .into_iter()
            .flat_map(|workload| self.pods_of(workload));
        pods.any(|pod| {
            pod.facts.ready
                && pod.facts.can_serve()
                && (pod.is_ready() || pod.facts.serving.has_readiness_probe)
        })
    }

    /// Returns the ready pods of the gateways' workload, ordered by address.
    pub(crate) fn ready_gateways(&self, workload: &PodOwner) -> ReadyGateways {
        let ready = self
            .owned_by(workload)
            .filter(|pod| pod.ready && pod.can_serve());
        let mut gateways: Vec<_> = ready
            .filter_map(|pod| Some((pod.ip?, pod.node.clone())))
            .collect();
        gateways.sort();
        (
            gateways,
            self.owned_by(workload)
                .any(|pod| pod.ip.is_some_and(|ip| ip.is_ipv6())),
        )
    }
}

const CALLED_BY_NAME: &str =
    "the gateway calls pods by a DNS name (SlimFaas__BaseFunctionUrl), and would reach itself";
const TOO_MANY: &str = "the function has more than 16 Services";

/// Returns a rule of the function that direct connections would bypass.
fn obstacle_of(spec: &FunctionSpec) -> Option<&'static str> {
    Some(if spec.concurrency.includes_synchronous {
        "only the gateway can enforce SlimFaas/LimitSynchronousCalls; use a Service without a selector"
    } else if spec.direct_access == DirectAccess::Guarded {
        "SlimFaas/DirectAccess admits only the gateway; use a Service without a selector"
    } else if spec.has_private_paths() && !spec.is_guarded() {
        "only the gateway can enforce the visibility of its paths; use a Service without a selector"
    } else {
        return None;
    })
}

fn usable(
    service: &ServiceFacts,
    ports: &[&ServicePort],
    is_shared: bool,
    is_ipv6: bool,
) -> Result<(Vec<String>, u16), &'static str> {
    let names = ports
        .iter()
        .map(|port| port.name.clone().unwrap_or_default())
        .collect();
    let port = ports
        .first()
        .and_then(|port| Some((names, port.port.try_into().ok()?)));
    Err(if service.is_headless {
        "it is headless, so its clients connect to pods; add a Service with a cluster IP"
    } else if is_shared {
        "its selector matches several workloads; give the function a Service of its own"
    } else if service.is_node_local {
        "its internalTrafficPolicy is Local, and most nodes have no gateway"
    } else if service
        .addresses
        .iter()
        .any(|address| address.is_ipv6() != is_ipv6)
    {
        "it has an IP family other than the gateway's primary one; set its ipFamilies"
    } else {
        return port
            .ok_or("none of its TCP ports leads to the function's port; check SlimFaas/Port");
    })
}
