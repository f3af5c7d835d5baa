//! Decides which connections of this node's pods go to a gateway instead of a function's Service or
//! pod. Pure.
//!
//! Gateways ask for that in their EndpointSlices. All addresses come from the API server, so a
//! tenant can only redirect the Services and pods of its own namespace, and only to a gateway with
//! authority over it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::contract::REDIRECTS_MAX;
use slimfaas_kubernetes::node::objects::{NodePod, NodeService, PodOwner, ServiceSlice};
use slimfaas_model::function::FunctionId;
use slimfaas_model::switch::SliceMode;
use slimfaas_platform::clock::Instant;

/// Maximum number of cached Services and slices in one namespace; Kubernetes is tested with 5,000
/// Services in one.
const OBJECTS_PER_NAMESPACE_MAX: usize = if cfg!(test) { 4 } else { 5000 };
/// Time for which the address of a deleted pod stays redirected, for ingress controllers that learn
/// of that late.
const ADDRESS_LINGER: Duration = Duration::from_secs(30);

/// The Services of the cluster, and the slices of gateways.
#[derive(Default)]
pub(crate) struct ObservedServices {
    /// The Service of each object, by the object's UID.
    names: BTreeMap<Arc<str>, ServiceName>,
    services: ByService<NodeService>,
    slices: ByService<ServiceSlice>,
    /// Addresses of the pods of redirected functions.
    addresses: BTreeMap<IpAddr, RedirectedPod>,
}

struct RedirectedPod {
    owner: PodOwner,
    last_seen: Instant,
}

struct ServiceName {
    namespace: Arc<str>,
    name: String,
}

/// Objects with their UIDs, by namespace and name of the Service.
type ByService<T> = BTreeMap<Arc<str>, BTreeMap<String, (Arc<str>, T)>>;

/// The redirected pod addresses of each function.
type PodAddresses<'a> = BTreeMap<FunctionId, Vec<(IpAddr, &'a PodOwner)>>;

/// The redirects of one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RedirectPlan {
    /// The redirect of each destination.
    pub(crate) redirects: BTreeMap<SocketAddr, PlannedRedirect>,
    pub(crate) closings: Vec<ConfirmedClosing>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PlannedRedirect {
    pub(crate) gateway: SocketAddr,
    pub(crate) destination_kind: DestinationKind,
}

/// The kind of object that a redirected address belongs to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DestinationKind {
    Service,
    Pod(PodOwner),
}

/// The closing of a slice whose redirects are all part of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfirmedClosing {
    pub(crate) namespace: Arc<str>,
    pub(crate) id: u64,
}

impl RedirectPlan {
    /// Adds all redirects of a slice, or none if the plan would have more than `limit`.
    fn add_if_within(
        &mut self,
        slice: &ServiceSlice,
        redirects: Vec<(SocketAddr, PlannedRedirect)>,
        limit: usize,
    ) {
        if self.redirects.len() + redirects.len() > limit {
            return;
        }

        self.redirects.extend(redirects);
        if let SliceMode::Closing(id) = slice.mode {
            let namespace = Arc::clone(&slice.function.namespace);
            self.closings.push(ConfirmedClosing { namespace, id });
        }
    }
}

/// The functions that have an active or closing slice, by namespace and name.
#[derive(Default)]
struct RedirectedFunctions<'a> {
    all: BTreeSet<(&'a str, &'a str)>,
    closing: BTreeSet<(&'a str, &'a str)>,
}

/// The treatment of connections to a pod's own address.
enum AddressAction {
    Redirect,
    KeepAsIs,
    Release,
}

impl<'a> RedirectedFunctions<'a> {
    fn of(slices: &'a ByService<ServiceSlice>) -> Self {
        let mut functions = Self::default();
        for slice in slices.values().flat_map(redirecting_slices) {
            let name = (&*slice.function.namespace, &*slice.function.name);
            functions.all.insert(name);
            if matches!(slice.mode, SliceMode::Closing(_)) {
                functions.closing.insert(name);
            }
        }
        functions
    }

    fn decide_address(&self, pod: &NodePod) -> AddressAction {
        let name = (&*pod.owner.namespace, &*pod.owner.name);
        if !pod.is_function || !self.all.contains(&name) {
            return AddressAction::Release;
        }

        if self.closing.contains(&name) || pod.may_refuse {
            AddressAction::Redirect
        } else if pod.is_ready {
            // The watch of pods may be behind that of slices.
            AddressAction::KeepAsIs
        } else {
            // An operator may have to reach a starting pod before that gets ready.
            AddressAction::Release
        }
    }
}

impl ObservedServices {
    pub(crate) fn put_service(&mut self, uid: Arc<str>, service: NodeService) {
        let name = ServiceName {
            namespace: Arc::clone(&service.namespace),
            name: service.name.clone(),
        };
        if put(&mut self.services, &uid, &name, service) {
            self.names.insert(uid, name);
        }
    }

    /// Returns whether the slice is the first of its namespace.
    pub(crate) fn put_slice(&mut self, uid: Arc<str>, slice: ServiceSlice) -> bool {
        let name = ServiceName {
            namespace: Arc::clone(&slice.function.namespace),
            name: slice.service.clone(),
        };
        let is_first = !self.slices.contains_key(&name.namespace);

        if put(&mut self.slices, &uid, &name, slice) {
            self.names.insert(uid, name);
        }
        is_first
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        if let Some(name) = self.names.remove(uid) {
            remove(&mut self.services, uid, &name);
            remove(&mut self.slices, uid, &name);
        }
    }

    /// Returns the namespaces that have slices.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = Arc<str>> {
        self.slices.keys().cloned()
    }

    /// Plans the redirects. `gateway_serves` says whether an address is that of a working gateway
    /// with authority over a namespace, and `seed` spreads the nodes over the gateways.
    pub(crate) fn plan<'a>(
        &mut self,
        pods: impl Iterator<Item = &'a NodePod>,
        gateway_serves: impl Fn(&str, IpAddr) -> bool,
        seed: usize,
        now: Instant,
    ) -> RedirectPlan {
        self.update_addresses(pods, now);
        let addresses = self.addresses_by_function();

        let mut plan = RedirectPlan::default();
        for (namespace, slices) in &self.slices {
            // A namespace may use half of the remaining entries, so it cannot starve later ones.
            let max_plan_len = plan.redirects.len().midpoint(REDIRECTS_MAX as usize);

            for slice in redirecting_slices(slices) {
                let is_usable = |ip: IpAddr| gateway_serves(namespace, ip);
                let Some(gateway) = choose_gateway(slice, is_usable, seed) else {
                    continue;
                };
                if let Some(redirects) = self.redirects_of(slice, gateway, &addresses) {
                    plan.add_if_within(slice, redirects, max_plan_len);
                }
            }
        }
        plan
    }

    /// Updates the pod addresses that are redirected.
    fn update_addresses<'a>(&mut self, pods: impl Iterator<Item = &'a NodePod>, now: Instant) {
        let functions = RedirectedFunctions::of(&self.slices);
        if functions.all.is_empty() {
            self.addresses.clear();
            return;
        }

        // An address stays redirected for a while after its pod is gone, since clients may have
        // cached it.
        self.addresses
            .retain(|_, redirected| now < redirected.last_seen + ADDRESS_LINGER);

        let mut released = Vec::new();
        for pod in pods {
            let Some(ip) = pod.ip else { continue };
            match functions.decide_address(pod) {
                AddressAction::Redirect => {
                    let redirected = RedirectedPod {
                        owner: pod.owner.clone(),
                        last_seen: now,
                    };
                    self.addresses.insert(ip, redirected);
                }
                AddressAction::KeepAsIs => {}
                AddressAction::Release => released.push(ip),
            }
        }

        // Releases come last, so that they win if an address has been given to another pod.
        for ip in released {
            self.addresses.remove(&ip);
        }
    }

    fn addresses_by_function(&self) -> PodAddresses<'_> {
        let mut addresses = PodAddresses::new();
        for (ip, RedirectedPod { owner, .. }) in &self.addresses {
            let function = FunctionId::new(&owner.namespace, &owner.name);
            addresses.entry(function).or_default().push((*ip, owner));
        }
        addresses
    }

    /// Returns the redirects of a slice's Service and pods, by destination. Returns `None` while
    /// the Service, one of its ports or the pods' port is unknown.
    fn redirects_of(
        &self,
        slice: &ServiceSlice,
        gateway: SocketAddr,
        addresses: &PodAddresses<'_>,
    ) -> Option<Vec<(SocketAddr, PlannedRedirect)>> {
        let services = self.services.get(&slice.function.namespace)?;
        let (_uid, service) = services.get(&slice.service)?;
        let pod_port = slice.pod_port?;
        let service_addresses = service_destinations(service, &slice.port_names)?;

        let mut redirects = Vec::new();
        for destination in service_addresses {
            let redirect = PlannedRedirect {
                gateway,
                destination_kind: DestinationKind::Service,
            };
            redirects.push((destination, redirect));
        }

        if let Some(pod_addresses) = addresses.get(&slice.function) {
            for &(ip, owner) in pod_addresses {
                let redirect = PlannedRedirect {
                    gateway,
                    destination_kind: DestinationKind::Pod(owner.clone()),
                };
                redirects.push((SocketAddr::new(ip, pod_port), redirect));
            }
        }

        // A redirect cannot change the address family of a socket.
        redirects.retain(|(destination, _)| destination.is_ipv6() == gateway.is_ipv6());
        Some(redirects)
    }
}

/// Returns the slices of a namespace that ask for redirects.
fn redirecting_slices(
    slices: &BTreeMap<String, (Arc<str>, ServiceSlice)>,
) -> impl Iterator<Item = &ServiceSlice> {
    slices
        .values()
        .map(|(_, slice)| slice)
        .filter(|slice| slice.mode != SliceMode::Standby)
}

/// Picks one of a slice's usable gateways. The choice is stable, and differs by node and function.
fn choose_gateway(
    slice: &ServiceSlice,
    is_usable: impl Fn(IpAddr) -> bool,
    seed: usize,
) -> Option<SocketAddr> {
    let usable: Vec<IpAddr> = slice
        .gateways
        .iter()
        .map(|(ip, _)| *ip)
        .filter(|ip| is_usable(*ip))
        .collect();
    if usable.is_empty() {
        return None;
    }

    let index = seed.wrapping_add(slice.gateway_port.into()) % usable.len();
    Some(SocketAddr::new(usable[index], slice.gateway_port))
}

/// Returns each address of a Service with each of the named ports, or `None` if it lacks one.
fn service_destinations(service: &NodeService, port_names: &[String]) -> Option<Vec<SocketAddr>> {
    let ports: Vec<u16> = service
        .ports
        .iter()
        .filter(|(name, _)| port_names.contains(name))
        .map(|(_, port)| *port)
        .collect();
    if ports.len() != port_names.len() {
        return None;
    }

    let mut destinations = Vec::new();
    for ip in &service.addresses {
        destinations.extend(ports.iter().map(|port| SocketAddr::new(*ip, *port)));
    }
    Some(destinations)
}

/// Stores an object unless its namespace has too many, and returns whether it did.
fn put<T>(
    all: &mut ByService<T>,
    uid: &Arc<str>,
    ServiceName { namespace, name }: &ServiceName,
    object: T,
) -> bool {
    let objects = all.entry(Arc::clone(namespace)).or_default();
    let has_room = objects.len() < OBJECTS_PER_NAMESPACE_MAX || objects.contains_key(name);
    if has_room {
        objects.insert(name.clone(), (Arc::clone(uid), object));
    }
    has_room
}

/// Removes an object, unless another one has taken its name.
fn remove<T>(all: &mut ByService<T>, uid: &str, ServiceName { namespace, name }: &ServiceName) {
    let Some(objects) = all.get_mut(namespace) else {
        return;
    };

    if let Some((stored, _)) = objects.get(name)
        && **stored == *uid
    {
        objects.remove(name);
    }
    if objects.is_empty() {
        all.remove(namespace);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_platform::clock;

    use super::*;

    const GATEWAY: [u8; 4] = [10, 0, 0, 2];

    fn pod(namespace: &str, name: &str, ip: &str) -> NodePod {
        let object = json!({
            "metadata": {
                "uid": ip,
                "namespace": namespace,
                "name": name,
                "annotations": {"SlimFaas/Function": "true"},
            },
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]},
            "status": {"podIP": ip},
        });
        NodePod::of(&serde_json::from_value(object).unwrap(), "n").unwrap()
    }

    fn add(
        observed: &mut ObservedServices,
        namespace: &str,
        name: &str,
        number: u8,
        mode: SliceMode,
    ) {
        let service = NodeService {
            namespace: namespace.into(),
            name: name.into(),
            addresses: vec![[10, 96, 0, number].into()],
            ports: vec![("other".into(), 81), ("http".into(), 80)],
        };
        observed.put_service(format!("service-{number}").into(), service);

        let slice = ServiceSlice {
            function: FunctionId::new(namespace, name),
            service: name.into(),
            port_names: vec!["http".into()],
            gateway_port: 20_000,
            pod_port: Some(8080),
            is_ipv6: false,
            gateways: vec![([192, 0, 2, 1].into(), None), (GATEWAY.into(), None)],
            mode,
        };
        observed.put_slice(format!("slice-{number}").into(), slice);
    }

    struct PlanSummary {
        destinations: Vec<String>,
        closings: usize,
    }

    /// Plans the redirects for a gateway with authority over `shop`.
    fn plan(observed: &mut ObservedServices, pods: &[NodePod], now: Instant) -> PlanSummary {
        let plan = observed.plan(
            pods.iter(),
            |namespace, ip| namespace == "shop" && ip == IpAddr::from(GATEWAY),
            0,
            now,
        );
        for redirect in plan.redirects.values() {
            assert_eq!(redirect.gateway, (GATEWAY, 20_000).into());
        }

        PlanSummary {
            destinations: plan.redirects.keys().map(ToString::to_string).collect(),
            closings: plan.closings.len(),
        }
    }

    #[test]
    fn redirects_only_the_own_service_and_pods_to_a_gateway_with_authority() {
        let mut observed = ObservedServices::default();
        let now = clock::now();
        let pods = [
            pod("shop", "orders", "10.0.1.1"),
            pod("shop", "web", "10.0.1.2"),
            pod("bank", "orders", "10.0.1.3"),
        ];
        add(&mut observed, "shop", "orders", 1, SliceMode::Closing(7));
        add(&mut observed, "shop", "web", 2, SliceMode::Standby);
        add(&mut observed, "bank", "orders", 3, SliceMode::Closing(7));

        let planned = plan(&mut observed, &pods, now);
        assert_eq!(planned.destinations, ["10.0.1.1:8080", "10.96.0.1:80"]);
        assert_eq!(planned.closings, 1);

        observed.remove("service-1");
        let planned = plan(&mut observed, &pods, now);
        assert!(planned.destinations.is_empty());
        assert_eq!(planned.closings, 0, "only closings in force are confirmed");
    }

    #[test]
    fn a_deleted_pods_address_is_redirected_until_it_expires_or_is_reused() {
        let mut observed = ObservedServices::default();
        let now = clock::now();
        add(&mut observed, "shop", "orders", 1, SliceMode::Active);
        plan(
            &mut observed,
            &[
                pod("shop", "orders", "10.0.1.1"),
                pod("shop", "orders", "10.0.1.2"),
            ],
            now,
        );

        let reused = [pod("bank", "ledger", "10.0.1.2")];
        assert_eq!(
            plan(&mut observed, &reused, now).destinations,
            ["10.0.1.1:8080", "10.96.0.1:80"]
        );

        assert_eq!(
            plan(&mut observed, &[], now + ADDRESS_LINGER).destinations,
            ["10.96.0.1:80"]
        );
    }

    #[test]
    fn a_pod_with_a_readiness_probe_is_reached_by_its_address_until_a_closing() {
        let mut observed = ObservedServices::default();
        let now = clock::now();

        for (mode, is_ready, redirects) in [
            (SliceMode::Active, false, 1),
            (SliceMode::Active, true, 1),
            (SliceMode::Closing(7), true, 2),
            (SliceMode::Active, true, 2),
            (SliceMode::Active, false, 1),
        ] {
            add(&mut observed, "shop", "orders", 1, mode);
            let probed = NodePod {
                may_refuse: false,
                is_ready,
                ..pod("shop", "orders", "10.0.1.1")
            };

            assert_eq!(
                plan(&mut observed, &[probed], now).destinations.len(),
                redirects,
                "{mode:?}, ready: {is_ready}"
            );
        }
    }

    #[test]
    fn a_namespace_with_many_services_displaces_no_other() {
        let mut observed = ObservedServices::default();
        for number in 10..30 {
            let name = number.to_string();
            add(&mut observed, "bank", &name, number, SliceMode::Active);
        }
        add(&mut observed, "shop", "orders", 1, SliceMode::Active);

        assert_eq!(observed.names.len(), 2 * (OBJECTS_PER_NAMESPACE_MAX + 1));
        assert_eq!(
            plan(&mut observed, &[], clock::now()).destinations,
            ["10.96.0.1:80"]
        );
    }
}
