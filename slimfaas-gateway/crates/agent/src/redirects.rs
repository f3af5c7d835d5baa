//! Decides which connections of this node's pods go to a gateway instead of a function's Service or
//! pod. Pure.
//!
//! Gateways ask for that in their EndpointSlices. All addresses come from the API server, so a
//! tenant can only redirect the Services and pods of its own namespace, and only to a gateway with
//! authority over it.

use std::collections::BTreeMap;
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
    /// The namespace and the Service of each object, by its UID.
    names: BTreeMap<Arc<str>, (Arc<str>, String)>,
    services: ByService<NodeService>,
    slices: ByService<ServiceSlice>,
    /// Addresses of the pods of redirected functions, with the time at which they were last seen.
    addresses: BTreeMap<IpAddr, (PodOwner, Instant)>,
}

/// Objects with their UIDs, by namespace and name of the Service.
type ByService<T> = BTreeMap<Arc<str>, BTreeMap<String, (Arc<str>, T)>>;

/// The redirects of one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RedirectPlan {
    /// For each destination: the gateway, and the function if the destination is one of its pods.
    pub(crate) redirects: BTreeMap<SocketAddr, (SocketAddr, Option<PodOwner>)>,
    /// Namespace and id of the closing of each slice whose redirects are all included.
    pub(crate) closings: Vec<(Arc<str>, u64)>,
}

impl ObservedServices {
    pub(crate) fn put_service(&mut self, uid: Arc<str>, service: NodeService) {
        let name = (Arc::clone(&service.namespace), service.name.clone());
        if put(&mut self.services, &uid, &name, service) {
            self.names.insert(uid, name);
        }
    }

    /// Returns whether the slice is the first of its namespace.
    pub(crate) fn put_slice(&mut self, uid: Arc<str>, slice: ServiceSlice) -> bool {
        let name = (Arc::clone(&slice.function.namespace), slice.service.clone());
        let is_first = !self.slices.contains_key(&name.0);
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

    /// Plans the redirects. `may_use` says whether an address is that of a working gateway with
    /// authority over a namespace, and `seed` spreads the nodes over the gateways.
    pub(crate) fn plan<'a>(
        &mut self,
        pods: impl Iterator<Item = &'a NodePod>,
        may_use: impl Fn(&str, IpAddr) -> bool,
        seed: usize,
        now: Instant,
    ) -> RedirectPlan {
        let is_active = |slice: &&ServiceSlice| slice.mode != SliceMode::Standby;
        let active = self
            .slices
            .values()
            .flat_map(BTreeMap::values)
            .map(|(_, slice)| slice)
            .filter(is_active);
        let mut functions = BTreeMap::<(&str, &str), bool>::new();
        for ServiceSlice { function, mode, .. } in active {
            *functions
                .entry((&function.namespace, &function.name))
                .or_default() |= *mode != SliceMode::Active;
        }
        self.addresses
            .retain(|_, (_, seen)| now < *seen + ADDRESS_LINGER);
        let mut plan = RedirectPlan::default();
        if functions.is_empty() {
            self.addresses.clear();
            return plan;
        }
        let mut others = Vec::new();
        for (pod, ip) in pods.filter_map(|pod| Some((pod, pod.ip?))) {
            match functions
                .get(&(&*pod.owner.namespace, &*pod.owner.name))
                .filter(|_| pod.is_function)
            {
                Some(&is_closing) if is_closing || pod.may_refuse => {
                    self.addresses.insert(ip, (pod.owner.clone(), now));
                }
                // The watch of pods may be behind that of slices.
                Some(_) if pod.is_ready => {}
                // An operator may have to reach a starting pod before that gets ready.
                _ => others.push(ip),
            }
        }
        // An address may have been given to another pod.
        others.iter().for_each(|ip| _ = self.addresses.remove(ip));
        let mut addresses = BTreeMap::<FunctionId, Vec<(IpAddr, &PodOwner)>>::new();
        for (ip, (owner, _)) in &self.addresses {
            addresses
                .entry(FunctionId::new(&owner.namespace, &owner.name))
                .or_default()
                .push((*ip, owner));
        }
        for (namespace, slices) in &self.slices {
            // A namespace never takes more than it leaves free.
            let limit = plan.redirects.len().midpoint(REDIRECTS_MAX as usize);
            for slice in slices.values().map(|(_, slice)| slice).filter(is_active) {
                let service = self
                    .services
                    .get(namespace)
                    .and_then(|services| services.get(&slice.service));
                let gateways: Vec<_> = slice
                    .gateways
                    .iter()
                    .map(|it| it.0)
                    .filter(|ip| may_use(namespace, *ip))
                    .collect();
                let gateway = seed
                    .wrapping_add(slice.gateway_port.into())
                    .checked_rem(gateways.len());
                let (Some((_, service)), Some(gateway), Some(pod_port)) =
                    (service, gateway, slice.pod_port)
                else {
                    continue;
                };
                let ports: Vec<_> = service
                    .ports
                    .iter()
                    .filter(|(name, _)| slice.port_names.contains(name))
                    .collect();
                if ports.len() != slice.port_names.len() {
                    continue;
                }
                let of_address = |&ip| {
                    ports
                        .iter()
                        .map(move |(_, port)| (SocketAddr::new(ip, *port), None))
                };
                let to = SocketAddr::new(gateways[gateway], slice.gateway_port);
                let pods = addresses.get(&slice.function).into_iter().flatten();
                let sources: Vec<_> = (service.addresses.iter().flat_map(of_address))
                    .chain(pods.map(|(ip, owner)| (SocketAddr::new(*ip, pod_port), Some(*owner))))
                    .filter(|(from, _)| from.is_ipv6() == to.is_ipv6())
                    .collect();
                if plan.redirects.len() + sources.len() > limit {
                    continue;
                }
                plan.redirects.extend(
                    sources
                        .into_iter()
                        .map(|(from, owner)| (from, (to, owner.cloned()))),
                );
                if let SliceMode::Closing(id) = slice.mode {
                    plan.closings.push((Arc::clone(namespace), id));
                }
            }
        }
        plan
    }
}

/// Stores an object unless its namespace has too many, and returns whether it did.
fn put<T>(
    objects: &mut ByService<T>,
    uid: &Arc<str>,
    (namespace, name): &(Arc<str>, String),
    object: T,
) -> bool {
    let objects = objects.entry(Arc::clone(namespace)).or_default();
    let has_room = objects.len() < OBJECTS_PER_NAMESPACE_MAX || objects.contains_key(name);
    if has_room {
        objects.insert(name.clone(), (Arc::clone(uid), object));
    }
    has_room
}

/// Removes an object, unless another one has taken its name.
fn remove<T>(all: &mut ByService<T>, uid: &str, (namespace, name): &(Arc<str>, String)) {
    let Some(objects) = all.get_mut(namespace) else {
        return;
    };
    if objects
        .get(name)
        .is_some_and(|(stored, _)| **stored == *uid)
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
            "metadata": {"uid": ip, "namespace": namespace, "name": name, "annotations": {"SlimFaas/Function": "true"}},
            "spec": {"nodeName": "n", "containers": [{"name": "c"}]}, "status": {"podIP": ip},
        });
        NodePod::of(&serde_json::from_value(object).unwrap(), "n").unwrap()
    }

    fn add(
        observed: &mut ObservedServices,
        namespace: &str,
        name: &str,
        last: u8,
        mode: SliceMode,
    ) {
        let (addresses, ports) = (
            vec![[10, 96, 0, last].into()],
            vec![("other".into(), 81), ("http".into(), 80)],
        );
        let service = NodeService {
            namespace: namespace.into(),
            name: name.into(),
            addresses,
            ports,
        };
        observed.put_service(format!("service-{last}").into(), service);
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
        observed.put_slice(format!("slice-{last}").into(), slice);
    }

    /// Returns the redirected destinations and the confirmed closings. The gateway has authority
    /// over `shop`.
    fn plan(
        observed: &mut ObservedServices,
        pods: &[NodePod],
        now: Instant,
    ) -> (Vec<String>, usize) {
        let plan = observed.plan(
            pods.iter(),
            |namespace, ip| namespace == "shop" && ip == IpAddr::from(GATEWAY),
            0,
            now,
        );
        assert!(
            plan.redirects
                .values()
                .all(|(to, _)| *to == (GATEWAY, 20_000).into())
        );
        (
            plan.redirects.keys().map(ToString::to_string).collect(),
            plan.closings.len(),
        )
    }

    #[test]
    fn redirects_only_the_own_service_and_pods_to_a_gateway_with_authority() {
        let (mut observed, now) = (ObservedServices::default(), clock::now());
        let pods = [
            pod("shop", "orders", "10.0.1.1"),
            pod("shop", "web", "10.0.1.2"),
            pod("bank", "orders", "10.0.1.3"),
        ];
        add(&mut observed, "shop", "orders", 1, SliceMode::Closing(7));
        add(&mut observed, "shop", "web", 2, SliceMode::Standby);
        add(&mut observed, "bank", "orders", 3, SliceMode::Closing(7));
        assert_eq!(
            plan(&mut observed, &pods, now),
            (vec!["10.0.1.1:8080".into(), "10.96.0.1:80".into()], 1)
        );
        observed.remove("service-1");
        assert_eq!(
            plan(&mut observed, &pods, now),
            (Vec::new(), 0),
            "nothing is confirmed that is not in force"
        );
    }

    #[test]
    fn a_deleted_pods_address_is_redirected_until_it_expires_or_is_reused() {
        let (mut observed, now) = (ObservedServices::default(), clock::now());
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
            plan(&mut observed, &reused, now).0,
            ["10.0.1.1:8080", "10.96.0.1:80"]
        );
        assert_eq!(
            plan(&mut observed, &[], now + ADDRESS_LINGER).0,
            ["10.96.0.1:80"]
        );
    }

    #[test]
    fn a_pod_with_a_readiness_probe_is_reached_by_its_address_until_a_closing() {
        let (mut observed, now) = (ObservedServices::default(), clock::now());
        let probed = |is_ready| {
            [NodePod {
                may_refuse: false,
                is_ready,
                ..pod("shop", "orders", "10.0.1.1")
            }]
        };
        for (mode, is_ready, redirects) in [
            (SliceMode::Active, false, 1),
            (SliceMode::Active, true, 1),
            (SliceMode::Closing(7), true, 2),
            (SliceMode::Active, true, 2),
            (SliceMode::Active, false, 1),
        ] {
            add(&mut observed, "shop", "orders", 1, mode);
            assert_eq!(
                plan(&mut observed, &probed(is_ready), now).0.len(),
                redirects,
                "{mode:?}, ready: {is_ready}"
            );
        }
    }

    #[test]
    fn a_namespace_with_many_services_displaces_no_other() {
        let mut observed = ObservedServices::default();
        (10..30).for_each(|last| {
            add(
                &mut observed,
                "bank",
                &last.to_string(),
                last,
                SliceMode::Active,
            )
        });
        add(&mut observed, "shop", "orders", 1, SliceMode::Active);
        assert_eq!(observed.names.len(), 2 * (OBJECTS_PER_NAMESPACE_MAX + 1));
        assert_eq!(plan(&mut observed, &[], clock::now()).0, ["10.96.0.1:80"]);
    }
}
