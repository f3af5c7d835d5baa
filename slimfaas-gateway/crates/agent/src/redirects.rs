//! Decides which connections of this node's pods go to a gateway instead of a function's Service or
//! pod. Pure.
//!
//! Gateways ask for that in their EndpointSlices, but a slice only selects among addresses that
//! neither a gateway nor a tenant can write: the cluster IPs that the API server has allocated, and
//! the pod addresses that kubelets have reported. So a slice can only redirect the Services and pods
//! of its own namespace, and only to a gateway with authority over it. After a wake, the slice hands
//! the connections over to a pod of the function.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_ebpf::contract::REDIRECTS_MAX;
use slimfaas_kube_objects::object::{JOB, PodOwner};
use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::RoutePath;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::service::switch::SliceMode;
use slimfaas_platform::clock::Instant;

use super::limits::ExceededLimits;
use crate::api_server::objects::{NodeChange, NodePod, NodeService};
use crate::limits::AgentLimit;

/// Maximum number of cached Services and slices in one namespace; Kubernetes is tested with 5,000
/// Services in one.
const OBJECTS_PER_NAMESPACE_MAX: usize = if cfg!(test) { 4 } else { 5000 };
/// Time for which the address of a deleted pod stays redirected, for ingress controllers that learn
/// of that late.
const ADDRESS_LINGER: Duration = Duration::from_secs(30);

/// The Services of the cluster, and the slices of gateways.
#[derive(Default)]
pub(crate) struct ObservedServices {
    /// The name of each object, by the object's UID.
    names: BTreeMap<Arc<str>, ObjectName>,
    services: ByName<NodeService>,
    slices: ByName<ServiceSlice>,
    /// Addresses of the pods of redirected functions.
    addresses: BTreeMap<IpAddr, RedirectedPod>,
}

struct RedirectedPod {
    name: Arc<str>,
    owner: PodOwner,
    last_seen: Instant,
}

struct ObjectName {
    namespace: Arc<str>,
    name: String,
}

/// Objects with their UIDs, by namespace and name.
type ByName<T> = BTreeMap<Arc<str>, BTreeMap<String, (Arc<str>, T)>>;

/// The pods of one function that has redirects, by address.
#[derive(Default)]
struct FunctionPods<'a> {
    /// The pods that may refuse a connection, or are gone.
    redirected: BTreeMap<IpAddr, &'a RedirectedPod>,
    /// The pods that are not terminating.
    live: BTreeMap<IpAddr, &'a NodePod>,
}

/// The redirects of one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RedirectPlan {
    /// The redirect of each destination.
    pub(crate) redirects: BTreeMap<SocketAddr, PlannedRedirect>,
    pub(crate) closings: Vec<Confirmation>,
    pub(crate) handovers: Vec<Confirmation>,
    pub(crate) exceeded: ExceededLimits,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PlannedRedirect {
    /// A gateway, or a pod after the handover of all callers.
    pub(crate) to: SocketAddr,
    /// The pod to which the members of a group go instead.
    pub(crate) members_to: Option<(GroupId, SocketAddr)>,
    pub(crate) destination_kind: DestinationKind,
    precedence: Precedence,
}

/// The rank among redirects of the same destination. Several functions can share a Service, and
/// several Services can select a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    Waking,
    HandedOver,
    /// The connection reaches the very pod that it was meant for.
    NamedPod,
}

/// The kind of object that a redirected address belongs to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DestinationKind {
    Service,
    Pod(PodOwner),
}

/// The closing or the handover of a slice whose redirects are all part of the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Confirmation {
    pub(crate) function: FunctionId,
    pub(crate) id: u64,
}

impl RedirectPlan {
    /// Adds all redirects of a slice, or none if the plan would have more than `limit`.
    fn add_if_within(&mut self, planner: &SlicePlanner<'_>, limit: usize) {
        let Some(redirects) = planner.redirects() else {
            return;
        };
        if self.redirects.len() + redirects.len() > limit {
            let namespace = Arc::clone(&planner.slice.function.namespace);
            self.exceeded.insert(AgentLimit::Redirects, namespace);
            return;
        }

        for (destination, redirect) in redirects {
            match self.redirects.entry(destination) {
                Entry::Occupied(rival) if rival.get().precedence >= redirect.precedence => {}
                entry => {
                    entry.insert_entry(redirect);
                }
            }
        }

        let slice = planner.slice;
        let function = slice.function.clone();
        if let SliceMode::Closing(id) = slice.mode {
            self.closings.push(Confirmation { function, id });
        } else if planner.ready_pod().is_some() {
            let id = slice.handover_id();
            self.handovers.push(Confirmation { function, id });
        }
    }
}

/// The inputs of one slice's redirects.
struct SlicePlanner<'a> {
    slice: &'a ServiceSlice,
    service: &'a NodeService,
    pods: &'a FunctionPods<'a>,
    gateway: IpAddr,
    seed: usize,
}

impl SlicePlanner<'_> {
    /// Returns the redirects of the Service and its pods, by destination. Returns `None` while one
    /// of the Service's ports is unknown.
    fn redirects(&self) -> Option<Vec<(SocketAddr, PlannedRedirect)>> {
        let pods = self.pods;
        let pod_ips: BTreeSet<_> = pods.redirected.keys().chain(pods.live.keys()).collect();

        let mut redirects = Vec::new();
        for port in &self.slice.ports {
            let mut service_ports = self.service.ports.iter();
            let (_, service_port) = service_ports.find(|(name, _)| *name == port.name)?;
            let pod_port = port.pod_port?;
            let gateway = SocketAddr::new(self.gateway, port.number);

            for ip in &self.service.addresses {
                let destination = SocketAddr::new(*ip, *service_port);
                redirects.push((destination, self.service_redirect(gateway, pod_port)));
            }
            for ip in &pod_ips {
                let destination = SocketAddr::new(**ip, pod_port);
                if let Some(redirect) = self.pod_redirect(gateway, destination) {
                    redirects.push((destination, redirect));
                }
            }
        }

        // A redirect cannot change the address family of a socket.
        redirects.retain(|(destination, _)| destination.is_ipv6() == self.gateway.is_ipv6());
        Some(redirects)
    }

    fn service_redirect(&self, gateway: SocketAddr, pod_port: u16) -> PlannedRedirect {
        let mut redirect = PlannedRedirect {
            to: gateway,
            members_to: None,
            destination_kind: DestinationKind::Service,
            precedence: Precedence::Waking,
        };
        let Some(ip) = self.ready_pod() else {
            return redirect;
        };

        let pod = SocketAddr::new(ip, pod_port);
        redirect.precedence = Precedence::HandedOver;
        if self.slice.holds_outsiders {
            redirect.members_to = self.members_to(pod);
        } else {
            redirect.to = pod;
        }
        redirect
    }

    /// Returns the redirect of a pod's own address, or `None` if all callers may connect to it.
    fn pod_redirect(&self, gateway: SocketAddr, address: SocketAddr) -> Option<PlannedRedirect> {
        let ip = address.ip();
        let is_handed_over = self.is_handed_over(ip);

        let (name, owner, members_to) = match self.pods.redirected.get(&ip) {
            Some(pod) if !is_handed_over => (&pod.name, &pod.owner, None),
            _ => {
                let pod = self.pods.live.get(&ip)?;
                let is_published =
                    is_handed_over || pod.is_ready || self.slice.includes_unready_pods;
                if !is_published || !self.slice.holds_outsiders {
                    return None;
                }
                (&pod.name, &pod.owner, self.members_to(address))
            }
        };

        let precedence = match &self.slice.pod {
            Some(selected) if selected == name => Precedence::NamedPod,
            Some(_) => return None,
            None => Precedence::Waking,
        };
        Some(PlannedRedirect {
            to: gateway,
            members_to,
            destination_kind: DestinationKind::Pod(owner.clone()),
            precedence,
        })
    }

    fn members_to(&self, pod: SocketAddr) -> Option<(GroupId, SocketAddr)> {
        let group = self.pods.live.get(&pod.ip())?.group.clone()?;
        Some((group, pod))
    }

    /// Picks the pod to which this node hands the Service's connections over.
    fn ready_pod(&self) -> Option<IpAddr> {
        let named = self.slice.ready_pods.iter().copied();
        choose(named.filter(|ip| self.is_handed_over(*ip)), self.seed)
    }

    /// Returns whether the slice names an address as ready, and a pod of its function has it.
    fn is_handed_over(&self, ip: IpAddr) -> bool {
        self.slice.mode == SliceMode::Active
            && self.slice.ready_pods.contains(&ip)
            && self.pods.live.contains_key(&ip)
            && ip.is_ipv6() == self.gateway.is_ipv6()
    }
}

/// The functions that have an active or closing slice, by namespace and name.
#[derive(Default)]
struct RedirectedFunctions<'a> {
    /// Each with its [`ServiceSlice::kind`].
    all: BTreeMap<(&'a str, &'a str), Option<&'a str>>,
    closing: BTreeSet<(&'a str, &'a str)>,
}

/// The treatment of connections to a pod's own address.
enum AddressAction {
    Redirect,
    KeepAsIs,
    Release,
}

impl<'a> RedirectedFunctions<'a> {
    fn of(slices: &'a ByName<ServiceSlice>) -> Self {
        let mut functions = Self::default();
        for slice in slices.values().flat_map(redirecting_slices) {
            let name = (&*slice.function.namespace, &*slice.function.name);
            functions.all.insert(name, slice.kind.as_deref());
            if matches!(slice.mode, SliceMode::Closing(_)) {
                functions.closing.insert(name);
            }
        }
        functions
    }

    fn contains(&self, pod: &NodePod) -> bool {
        // A gateway can create a Job with the name and the annotations of any function.
        if !pod.is_managed() || *pod.owner.kind == *JOB {
            return false;
        }

        // A database often has the name of its application.
        let name = (&*pod.owner.namespace, &*pod.owner.name);
        self.all
            .get(&name)
            .is_some_and(|kind| kind.is_none_or(|kind| *kind == *pod.owner.kind))
    }

    fn decide_address(&self, pod: &NodePod) -> AddressAction {
        if !self.contains(pod) {
            return AddressAction::Release;
        }

        let name = (&*pod.owner.namespace, &*pod.owner.name);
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
    /// Stores a Service, or returns the limit if its namespace has too many.
    pub(crate) fn put_service(
        &mut self,
        uid: Arc<str>,
        service: NodeService,
    ) -> Option<AgentLimit> {
        let name = ObjectName {
            namespace: Arc::clone(&service.namespace),
            name: service.name.clone(),
        };
        if !put(&mut self.services, &uid, &name, service) {
            return Some(AgentLimit::Services);
        }

        self.names.insert(uid, name);
        None
    }

    /// Stores a slice, or returns the limit if its namespace has too many.
    pub(crate) fn put_slice(&mut self, uid: Arc<str>, slice: ServiceSlice) -> Option<AgentLimit> {
        let name = ObjectName {
            namespace: Arc::clone(&slice.function.namespace),
            name: slice.name.clone(),
        };
        if !put(&mut self.slices, &uid, &name, slice) {
            return Some(AgentLimit::Services);
        }

        self.names.insert(uid, name);
        None
    }

    /// Returns whether the Service or the slice with this UID is known.
    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.names.contains_key(uid)
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        if let Some(name) = self.names.remove(uid) {
            remove(&mut self.services, uid, &name);
            remove(&mut self.slices, uid, &name);
        }
    }

    /// Returns whether a watch event may start or end a handover.
    pub(crate) fn is_affected_by(&self, change: &NodeChange) -> bool {
        match change {
            NodeChange::Slice(..) => true,
            NodeChange::Pod(pod) => {
                let of_namespace = self.slices.get(&pod.owner.namespace).into_iter();
                let mut slices = of_namespace.flat_map(redirecting_slices);
                slices.any(|slice| slice.function.name == pod.owner.name)
            }
            _ => false,
        }
    }

    /// Returns the ports to which the operator of a workload connects. Its slices name all or none.
    pub(crate) fn operator_ports(&self, workload: &PodOwner) -> &[u16] {
        let of_namespace = self.slices.get(&workload.namespace).into_iter();
        of_namespace
            .flat_map(BTreeMap::values)
            .filter(|(_, slice)| !slice.operator_ports.is_empty())
            .find(|(_, slice)| slice.function.name == workload.name)
            .map_or(&[], |(_, slice)| &slice.operator_ports)
    }

    /// Returns the operator's ports in the slice with this UID, if it is known.
    pub(crate) fn operator_ports_in(&self, uid: &str) -> &[u16] {
        self.names
            .get(uid)
            .and_then(|object| self.slices.get(&object.namespace)?.get(&object.name))
            .map_or(&[], |(_, slice)| &slice.operator_ports)
    }

    /// Returns the namespaces that have slices.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = Arc<str>> {
        self.slices.keys().cloned()
    }

    /// Returns the functions that have redirects.
    pub(crate) fn redirected_functions(&self) -> BTreeSet<&FunctionId> {
        let slices = self.slices.values().flat_map(redirecting_slices);
        slices.map(|slice| &slice.function).collect()
    }

    /// Returns the redirected addresses of pods, and those of the gateways that they may lead to.
    pub(crate) fn addresses_of_interest(&self) -> BTreeSet<IpAddr> {
        let mut addresses = self.gateway_addresses();
        addresses.extend(self.addresses.keys());
        addresses
    }

    fn gateway_addresses(&self) -> BTreeSet<IpAddr> {
        let slices = self.slices.values().flat_map(redirecting_slices);
        let endpoints = slices.flat_map(|slice| &slice.endpoints);
        endpoints.map(|gateway| gateway.address).collect()
    }

    /// Plans the redirects. `pods` must include those of [`Self::redirected_functions`], and those
    /// that share an address with them or have one of [`Self::addresses_of_interest`].
    ///
    /// `gateway_serves` says whether an address is that of a working gateway with authority over a
    /// namespace, and `seed` spreads the nodes over gateways and pods.
    pub(crate) fn plan<'a>(
        &mut self,
        pods: impl Iterator<Item = &'a NodePod> + Clone,
        gateway_serves: impl Fn(&str, IpAddr) -> bool,
        seed: usize,
        now: Instant,
    ) -> RedirectPlan {
        if self.redirected_functions().is_empty() {
            self.addresses.clear();
            return RedirectPlan::default();
        }

        self.update_addresses(pods.clone(), now);
        let primary_ips = self.primary_gateway_ips(pods.clone());
        let pods_by_function = self.pods_by_function(pods);
        let no_pods = FunctionPods::default();

        let mut plan = RedirectPlan::default();
        for (namespace, slices) in &self.slices {
            // A namespace may use half of the remaining entries, so it cannot starve later ones.
            let max_plan_len = plan.redirects.len().midpoint(REDIRECTS_MAX as usize);

            for slice in redirecting_slices(slices) {
                let usable_gateways = slice
                    .endpoints
                    .iter()
                    .map(|gateway| gateway.address)
                    .filter(|ip| gateway_serves(namespace, *primary_ips.get(ip).unwrap_or(ip)));
                // The choice is stable, and differs by node and Service.
                let first_port = slice.ports.first().map_or(0, |port| port.number);
                let gateway = choose(usable_gateways, seed.wrapping_add(first_port.into()));
                let (Some(gateway), Some(service)) = (gateway, self.service_of(slice)) else {
                    continue;
                };

                let planner = SlicePlanner {
                    slice,
                    service,
                    pods: pods_by_function.get(&slice.function).unwrap_or(&no_pods),
                    gateway,
                    seed,
                };
                plan.add_if_within(&planner, max_plan_len);
            }
        }
        plan
    }

    /// Updates the pod addresses that are redirected.
    fn update_addresses<'a>(&mut self, pods: impl Iterator<Item = &'a NodePod>, now: Instant) {
        let functions = RedirectedFunctions::of(&self.slices);

        // An address stays redirected for a while after its pod is gone, since clients may have
        // cached it.
        self.addresses
            .retain(|_, redirected| now < redirected.last_seen + ADDRESS_LINGER);

        let mut kept = Vec::new();
        let mut released = Vec::new();
        for pod in pods {
            match functions.decide_address(pod) {
                AddressAction::Redirect => {
                    for ip in pod.ips() {
                        let redirected = RedirectedPod {
                            name: Arc::clone(&pod.name),
                            owner: pod.owner.clone(),
                            last_seen: now,
                        };
                        self.addresses.insert(ip, redirected);
                    }
                }
                AddressAction::KeepAsIs => kept.push(pod),
                AddressAction::Release => released.extend(pod.ips()),
            }
        }

        // Releases come last, so that they win if an address has been given to another pod.
        for pod in kept {
            released.extend(pod.ips().filter(|ip| self.is_of_former_pod(*ip, pod)));
        }
        for ip in released {
            self.addresses.remove(&ip);
        }
    }

    /// Returns whether an address of `pod` is redirected for another pod that had it before.
    fn is_of_former_pod(&self, ip: IpAddr, pod: &NodePod) -> bool {
        self.addresses
            .get(&ip)
            .is_some_and(|former| former.owner != pod.owner || former.name != pod.name)
    }

    fn pods_by_function<'a, 'pod: 'a>(
        &'a self,
        pods: impl Iterator<Item = &'pod NodePod>,
    ) -> BTreeMap<FunctionId, FunctionPods<'a>> {
        let mut all = BTreeMap::<_, FunctionPods<'_>>::new();
        for (ip, pod) in &self.addresses {
            let function = FunctionId::new(&pod.owner.namespace, &pod.owner.name);
            all.entry(function).or_default().redirected.insert(*ip, pod);
        }

        // A terminating pod has no `address`.
        let functions = RedirectedFunctions::of(&self.slices);
        for pod in pods.filter(|pod| pod.address.is_some() && functions.contains(pod)) {
            let function = FunctionId::new(&pod.owner.namespace, &pod.owner.name);
            let live = &mut all.entry(function).or_default().live;
            live.extend(pod.ips().map(|ip| (ip, pod)));
        }
        all
    }

    /// Maps the gateways' secondary addresses to the primary ones, by which the agent knows them.
    fn primary_gateway_ips<'a>(
        &self,
        pods: impl Iterator<Item = &'a NodePod>,
    ) -> BTreeMap<IpAddr, IpAddr> {
        let gateways = self.gateway_addresses();
        pods.filter_map(|pod| pod.secondary_ip.zip(pod.ip))
            .filter(|(secondary, _)| gateways.contains(secondary))
            .collect()
    }

    fn service_of(&self, slice: &ServiceSlice) -> Option<&NodeService> {
        let services = self.services.get(&slice.function.namespace)?;
        services.get(&slice.service).map(|(_uid, service)| service)
    }
}

/// Returns the slices of a namespace that ask for redirects.
fn redirecting_slices(
    slices: &BTreeMap<String, (Arc<str>, ServiceSlice)>,
) -> impl Iterator<Item = &ServiceSlice> {
    slices
        .values()
        .map(|(_, slice)| slice)
        .filter(|slice| slice.path == RoutePath::Switched && slice.mode != SliceMode::Standby)
}

fn choose(candidates: impl Iterator<Item = IpAddr>, seed: usize) -> Option<IpAddr> {
    let candidates: Vec<IpAddr> = candidates.collect();
    let index = seed.checked_rem(candidates.len())?;
    Some(candidates[index])
}

/// Stores an object unless its namespace has too many, and returns whether it did.
fn put<T>(
    all: &mut ByName<T>,
    uid: &Arc<str>,
    ObjectName { namespace, name }: &ObjectName,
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
fn remove<T>(all: &mut ByName<T>, uid: &str, ObjectName { namespace, name }: &ObjectName) {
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
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::services::slice::{SliceEndpoint, SlicePort};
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
        NodePod::of(&decoded(&object), "n").unwrap()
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

        let slice = slice(&FunctionId::new(namespace, name), name, mode);
        observed.put_slice(format!("slice-{number}").into(), slice);
    }

    fn slice(function: &FunctionId, service: &str, mode: SliceMode) -> ServiceSlice {
        let gateways = [[192, 0, 2, 1], GATEWAY].map(|ip| SliceEndpoint {
            address: ip.into(),
            node: None,
            hostname: None,
            target: None,
        });

        ServiceSlice {
            ports: vec![SlicePort {
                name: "http".into(),
                number: 20_000,
                pod_port: Some(8080),
            }],
            endpoints: gateways.into(),
            mode,
            ..ServiceSlice::new(function, service, RoutePath::Switched, false)
        }
    }

    /// Checks the redirects once the member `v2` has added a slice to the Service of the sleeping
    /// function `orders`.
    #[track_caller]
    fn check_handover(change: fn(&mut ServiceSlice), confirmed: usize, expected: &[&str]) {
        let mut observed = ObservedServices::default();
        add(&mut observed, "shop", "orders", 1, SliceMode::Active);
        let mut slice = slice(&FunctionId::new("shop", "v2"), "orders", SliceMode::Active);
        slice.ready_pods = vec![[10, 0, 1, 1].into()];
        change(&mut slice);
        observed.put_slice("v2".into(), slice);

        let mut pods = [pod("shop", "v2", "10.0.1.1"), pod("bank", "v2", "10.0.1.9")];
        pods[0].group = Some(GroupId {
            namespace: "shop".into(),
            name: "shop".into(),
        });
        let plan = observed.plan(
            pods.iter(),
            |_, ip| ip == IpAddr::from(GATEWAY),
            0,
            clock::now(),
        );

        let mut actual = Vec::new();
        for (from, PlannedRedirect { to, members_to, .. }) in &plan.redirects {
            actual.push(match members_to {
                Some((_, pod)) => format!("{from} > {to}, members > {pod}"),
                None => format!("{from} > {to}"),
            });
        }
        assert_eq!(actual, expected);
        assert_eq!(plan.handovers.len(), confirmed);
    }

    #[test]
    fn hands_over_the_members_first_and_then_all_callers() {
        let held = [
            "10.0.1.1:8080 > 10.0.0.2:20000, members > 10.0.1.1:8080",
            "10.96.0.1:80 > 10.0.0.2:20000, members > 10.0.1.1:8080",
        ];
        check_handover(|slice| slice.holds_outsiders = true, 1, &held);
        check_handover(|_| {}, 1, &["10.96.0.1:80 > 10.0.1.1:8080"]);
    }

    #[test]
    fn never_hands_over_to_a_foreign_or_closing_pod() {
        let held = [
            "10.0.1.1:8080 > 10.0.0.2:20000",
            "10.96.0.1:80 > 10.0.0.2:20000",
        ];
        check_handover(|slice| slice.ready_pods[0] = [10, 0, 1, 9].into(), 0, &held);
        check_handover(|slice| slice.mode = SliceMode::Closing(7), 0, &held);
    }

    #[test]
    fn a_pods_address_never_leads_to_the_port_of_another_pod() {
        let for_other_pod = |slice: &mut ServiceSlice| {
            slice.pod = Some("other".into());
            slice.ready_pods.clear();
        };
        check_handover(for_other_pod, 0, &["10.96.0.1:80 > 10.0.0.2:20000"]);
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
            assert_eq!(redirect.to, (GATEWAY, 20_000).into());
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
    fn a_job_with_the_name_of_a_function_is_not_one_of_its_pods() {
        let mut observed = ObservedServices::default();
        add(&mut observed, "shop", "orders", 1, SliceMode::Active);
        let impostor = NodePod {
            owner: PodOwner::new("shop", JOB, "orders"),
            ..pod("shop", "orders", "10.0.1.1")
        };

        let planned = plan(&mut observed, &[impostor], clock::now());

        assert_eq!(planned.destinations, ["10.96.0.1:80"]);
    }

    #[test]
    fn only_the_pods_of_the_functions_kind_are_redirected() {
        let mut observed = ObservedServices::default();
        add(&mut observed, "shop", "orders", 1, SliceMode::Active);
        let function = FunctionId::new("shop", "orders");
        let mut closing = slice(&function, "orders", SliceMode::Closing(7));
        closing.kind = Some("Deployment".into());
        observed.put_slice("slice-1".into(), closing);

        let pods =
            [("Deployment", "10.0.1.1"), ("Cluster", "10.0.1.2")].map(|(kind, ip)| NodePod {
                owner: PodOwner::new("shop", kind, "orders"),
                ..pod("shop", "orders", ip)
            });
        let planned = plan(&mut observed, &pods, clock::now());

        assert_eq!(planned.destinations, ["10.0.1.1:8080", "10.96.0.1:80"]);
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
    fn a_reused_address_is_released_even_if_its_new_pod_is_first_seen_ready() {
        for (namespace, name) in [("bank", "orders"), ("shop", "ledger")] {
            let mut observed = ObservedServices::default();
            let now = clock::now();
            add(&mut observed, "shop", "orders", 1, SliceMode::Active);
            add(&mut observed, namespace, name, 2, SliceMode::Active);
            let redirects_address = |observed: &mut ObservedServices, pod: NodePod| {
                let destinations = plan(observed, &[pod], now).destinations;
                destinations.iter().any(|from| from == "10.0.1.1:8080")
            };

            let former = pod("shop", "orders", "10.0.1.1");
            assert!(redirects_address(&mut observed, former));

            let successor = NodePod {
                may_refuse: false,
                is_ready: true,
                ..pod(namespace, name, "10.0.1.1")
            };
            assert!(!redirects_address(&mut observed, successor), "{namespace}");
        }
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
