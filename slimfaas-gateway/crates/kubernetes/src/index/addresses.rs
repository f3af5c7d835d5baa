//! Lists the addresses that must wake a function, with the pods behind each of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::services::wake_service::{POD_NAME_LABEL, WakeService};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::plan::{POD_NAMES_MAX, RoutePath, ServiceRoute, TargetPort, WakePort};
use slimfaas_model::service::ServiceTarget;
use slimfaas_model::spec::Pause;

use super::Index;
use super::tracked_pod::TrackedPod;

/// The addresses of one function.
#[derive(Debug, Default)]
pub(crate) struct FunctionAddresses {
    pub(crate) frontends: Vec<Frontend>,
    pub(crate) missing_wake_services: Vec<WakeService>,
    pub(crate) obsolete_wake_services: Vec<String>,
}

/// A Service with a cluster IP, of which the gateways are an endpoint.
#[derive(Clone, Debug)]
pub(crate) struct Frontend {
    pub(crate) service: String,
    /// The Service that clients name: a headless one, or else `service`.
    pub(crate) route: String,
    pub(crate) path: RoutePath,
    pub(crate) cluster_ips: Vec<IpAddr>,
    pub(crate) ports: Vec<WakePort>,
    /// Kind of the workload whose pods the Service selects.
    pub(crate) kind: WorkloadKind,
    /// The only pod that the Service selects.
    pub(crate) pod: Option<Arc<str>>,
    /// The value of `route`, if the Service selects pods by a role.
    pub(crate) role_service: Option<Arc<str>>,
    /// The ports of the pods whose connections are not use.
    pub(crate) operator_ports: &'static [u16],
    pub(crate) includes_unready_pods: bool,
    /// Addresses of the function's selected pods that are ready and listen.
    pub(crate) ready_pods: Vec<IpAddr>,
    /// Kubernetes lists a pod of the function among the Service's endpoints.
    pub(crate) has_published_pod: bool,
    /// Another workload serves all ports of the Service.
    pub(crate) has_other_backend: bool,
    /// A cloud load balancer connects to the Service's endpoints.
    pub(crate) has_pod_load_balancer: bool,
}

impl Frontend {
    pub(crate) fn target(&self, function: &FunctionId, port: &WakePort) -> ServiceTarget {
        ServiceTarget {
            function: function.clone(),
            pod_port: port.pod_port,
            pod: self.pod.clone(),
            role_service: self.role_service.clone(),
            includes_unready_pods: self.includes_unready_pods,
        }
    }
}

impl Index {
    /// Returns the addresses of the eligible `routes`, for a function that has this number of
    /// `replicas` while it is awake. It changes only the Services' cache of selected workloads.
    pub(crate) fn addresses(
        &mut self,
        id: &FunctionId,
        routes: &[ServiceRoute],
        replicas: u32,
    ) -> FunctionAddresses {
        let services = self.services_by_name(id);
        let mut addresses = FunctionAddresses::default();

        for route in routes {
            let (Ok(ports), Some(service)) = (&route.eligibility, services.get(&route.service))
            else {
                continue;
            };
            self.services
                .find_selected_workloads(&self.workloads, service);
            let Some(workload) = self.workloads.function_workload(id) else {
                continue;
            };

            if route.path != RoutePath::Headless {
                let frontend = self.frontend(workload, route, service, ports.clone());
                addresses.frontends.push(frontend);
                continue;
            }

            let candidates = wake_services(workload, service, ports);
            for (position, candidate) in (0..).zip(candidates) {
                let is_needed = position < replicas.max(workload.operated_replicas.unwrap_or(0));
                match services.get(&candidate.name()) {
                    Some(existing) if is_needed || may_regain_replicas(workload) => {
                        let frontend = self.wake_frontend(workload, route, existing, candidate);
                        addresses.frontends.push(frontend);
                    }
                    None if is_needed => addresses.missing_wake_services.push(candidate),
                    _ => {}
                }
            }
        }

        addresses.obsolete_wake_services = unused_wake_services(&services, &addresses.frontends);
        addresses
    }

    /// Returns the Services that select or name a function.
    fn services_by_name(&self, id: &FunctionId) -> BTreeMap<String, Arc<ServiceFacts>> {
        let parsed = self.workloads.parsed_function(id);
        let selecting = parsed.into_iter().flat_map(|parsed| &parsed.services);
        let naming = self.services.naming(id);

        selecting
            .chain(naming)
            .map(|service| (service.traits.name.clone(), Arc::clone(service)))
            .collect()
    }

    fn frontend(
        &self,
        workload: &Workload,
        route: &ServiceRoute,
        service: &ServiceFacts,
        ports: Vec<WakePort>,
    ) -> Frontend {
        let only_pod = service.selected_pod(&workload.id.name);

        let mut ready_pods = Vec::new();
        let mut has_published_pod = false;
        for pod in self.active_pods(workload) {
            let facts = &pod.facts;
            if only_pod.as_ref().is_some_and(|name| *name != facts.name)
                || !workload.has_selected_role(facts, service)
            {
                continue;
            }

            has_published_pod |= facts.ready || service.includes_unready_pods;
            if pod.is_ready() || pod.has_started() {
                ready_pods.extend(facts.addresses());
            }
        }

        let role_service = if workload.is_selected_by_role(service) {
            Some(route.service.as_str().into())
        } else {
            None
        };
        let resource = workload.operator.as_ref();

        Frontend {
            service: service.traits.name.clone(),
            route: route.service.clone(),
            path: route.path,
            cluster_ips: service.traits.addresses.clone(),
            ports,
            kind: workload.kind,
            pod: only_pod,
            role_service,
            operator_ports: resource.map_or(&[], |resource| &resource.row.operator_ports),
            includes_unready_pods: service.includes_unready_pods,
            ready_pods,
            has_published_pod,
            has_other_backend: self.has_other_backend(workload, service),
            has_pod_load_balancer: service.traits.has_pod_load_balancer,
        }
    }

    /// Returns the frontend of the `existing` Service that was created for `wake_service`.
    fn wake_frontend(
        &self,
        workload: &Workload,
        route: &ServiceRoute,
        existing: &ServiceFacts,
        wake_service: WakeService,
    ) -> Frontend {
        let ports = wake_service.wake_ports().collect();
        let facts = ServiceFacts {
            selector: wake_service.selector.into_iter().collect(),
            ..existing.clone()
        };
        self.frontend(workload, route, &facts, ports)
    }

    fn has_other_backend(&self, own: &Workload, service: &ServiceFacts) -> bool {
        let selected = self.services.selected_workloads(service);
        let mut others = selected
            .filter(|uid| **uid != own.uid)
            .filter_map(|uid| self.workloads.get(uid));

        // No connection wakes a paused function, so any other workload counts, even a sleeping one.
        let parsed = self.workloads.parsed_function(&own.id);
        if parsed.is_some_and(|parsed| parsed.spec.pause == Some(Pause::Stopped)) {
            return others.next().is_some();
        }
        others
            .flat_map(|other| self.active_pods(&other.workload))
            .any(|pod| pod.facts.ready && has_all_ports(&pod.facts, service))
    }

    /// Returns the pods that have an address, and are not about to terminate.
    fn active_pods(&self, workload: &Workload) -> impl Iterator<Item = &TrackedPod> {
        let has_replicas = workload.replicas_requested > 0;
        self.pods
            .of_workload(workload)
            .filter(move |pod| has_replicas && pod.facts.can_serve())
    }
}

/// Returns whether a workload may have more replicas when it is awake than it shows now.
fn may_regain_replicas(workload: &Workload) -> bool {
    match workload.operated_replicas {
        // The record is about the resource, whose operator scales the workload at its own pace.
        Some(replicas) => replicas == 0 || workload.replicas_ready == 0,
        // At zero, the watch may not show the record of the former replicas yet.
        None => workload.replicas_requested == 0,
    }
}

/// Returns the names of the wake Services that belong to none of the `frontends`.
fn unused_wake_services(
    services: &BTreeMap<String, Arc<ServiceFacts>>,
    frontends: &[Frontend],
) -> Vec<String> {
    let mut unused = Vec::new();
    for (name, service) in services {
        let is_used = frontends.iter().any(|frontend| frontend.service == *name);
        if service.is_wake_service && !is_used {
            unused.push(name.clone());
        }
    }
    unused
}

fn has_all_ports(pod: &PodFacts, service: &ServiceFacts) -> bool {
    service.traits.ports.iter().all(|port| match &port.target {
        TargetPort::Number(_) => true,
        TargetPort::Name(name) => pod.ports.named(name).is_some(),
    })
}

/// Returns a wake Service for each name that a headless Service may have, by ordinal. Only the pods
/// of a StatefulSet have names of their own.
fn wake_services(
    workload: &Workload,
    headless: &ServiceFacts,
    ports: &[WakePort],
) -> Vec<WakeService> {
    let name = &workload.id.name;
    let for_all_pods = WakeService {
        function: workload.id.clone(),
        headless: headless.traits.name.clone(),
        selector: headless.selector.iter().cloned().collect(),
        ports: ports.iter().map(|port| port.number).collect(),
        includes_unready_pods: headless.includes_unready_pods,
        ip_families: headless.ip_families.clone(),
    };
    if !KindInfo::of(workload.kind).has_stable_pods || headless.traits.selects_one_pod {
        return vec![for_all_pods];
    }

    let mut services = Vec::new();
    for position in 0..POD_NAMES_MAX {
        let pod = format!("{name}-{}", workload.first_ordinal.saturating_add(position));
        let mut service = for_all_pods.clone();
        service.selector.insert(POD_NAME_LABEL.to_owned(), pod);
        services.push(service);
    }
    services
}
