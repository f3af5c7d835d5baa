//! Holds the Services, and the Ingresses and DestinationRules that lead to them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kube_objects::destination_rule::RuleHost;
use slimfaas_kube_objects::extensions::CalledService;
use slimfaas_kube_objects::ingress::{IngressFacts, IngressRoute};
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::services::{BalancerTargets, ServiceFacts};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::share::Tally;
use slimfaas_platform::clock::Instant;

use super::multi_map::MultiMap;
use super::workloads::WorkloadIndex;

/// Maximum number of Services that are joined to one workload, and of workloads to one Service.
/// The memory of the join would otherwise be quadratic. Far fewer Services can wake a function.
const MATCHES_MAX: usize = 128;

/// Minimum interval at which DestinationRules change the Services of a namespace. Any tenant's rule
/// may name them, and must not keep their functions waiting for new plans.
const RULE_INTERVAL: Duration = Duration::from_secs(10);

/// The former and the new version of a changed Service, as far as they exist.
pub(super) type ServiceVersions = Vec<Arc<ServiceFacts>>;

/// The Services, whose traits follow the stored Ingresses and DestinationRules.
#[derive(Default)]
pub(crate) struct ServiceIndex {
    by_uid: BTreeMap<Uid, Arc<ServiceFacts>>,
    /// Holds the Services themselves, since each new function scans those of its namespace.
    by_namespace: BTreeMap<String, BTreeMap<Uid, Arc<ServiceFacts>>>,
    /// The Services by their cluster IPs, the IPs of their load balancers, and their node ports.
    by_reference: MultiMap<CalledService, Uid>,
    /// The Services that a host leads to, each with the Services and Ingresses that say so. Any
    /// tenant can claim any host, so a plan looks only at the entries of its own namespace.
    by_host: MultiMap<(Arc<str>, FunctionId), Uid>,
    /// Wake Services and those without a selector, by the function that they name.
    by_function: MultiMap<FunctionId, Uid>,
    /// The workloads that a Service selects, by namespace; cleared when they may have changed.
    selected_workloads: BTreeMap<String, BTreeMap<Uid, Vec<Uid>>>,
    ingresses: BTreeMap<Uid, IngressFacts>,
    /// The Ingresses whose load balancers target pods.
    ingresses_by_namespace: MultiMap<Arc<str>, Uid>,
    /// The number of those Ingresses that target the pods of each Service.
    ingress_counts: Tally<Uid, usize>,
    /// The hosts of the DestinationRules that have subsets.
    subset_rules: BTreeMap<Uid, RuleHost>,
    subset_rules_by_host: MultiMap<RuleHost, Uid>,
    /// The namespaces whose Services have yet to follow a change of those rules.
    rule_targets: BTreeSet<Arc<str>>,
    /// The end of the current [`RULE_INTERVAL`] of each namespace that has one.
    rule_pauses: BTreeMap<Arc<str>, Instant>,
}

impl ServiceIndex {
    /// Stores a Service, or removes it if `service` is `None`. Returns no version if nothing
    /// changes.
    pub(super) fn set(&mut self, uid: &Uid, service: Option<ServiceFacts>) -> ServiceVersions {
        self.ingress_counts
            .remove(uid, self.ingress_counts.held(uid));
        if let Some(service) = &service {
            let uids = self
                .ingresses_by_namespace
                .get(&service.namespace.as_str().into());
            let ingresses = uids.filter_map(|uid| self.ingresses.get(uid));
            let count = ingresses
                .filter(|ingress| ingress.targets_pods_of(service))
                .count();
            self.ingress_counts.add(Uid::clone(uid), count);
        }
        self.store(uid, service)
    }

    fn store(&mut self, uid: &Uid, mut service: Option<ServiceFacts>) -> ServiceVersions {
        if let Some(service) = &mut service {
            service.traits.has_pod_load_balancer = self.has_pod_load_balancer(service);
            service.traits.has_subsets = self.has_subsets(service);
        }

        let new = service.map(Arc::new);
        if self.by_uid.get(uid) == new.as_ref() {
            return Vec::new();
        }
        let old = match &new {
            Some(new) => self.by_uid.insert(Uid::clone(uid), Arc::clone(new)),
            None => self.by_uid.remove(uid),
        };

        if let Some(old) = &old {
            let others = self.by_namespace.entry(old.namespace.clone()).or_default();
            others.remove(uid);
            if others.is_empty() {
                self.by_namespace.remove(&old.namespace);
            }
            for reference in CalledService::without_name(&old.traits) {
                self.by_reference.remove(&reference, uid);
            }
            for key in host_keys(old) {
                self.by_host.remove(&key, uid);
            }
            if let Some(selected) = self.selected_workloads.get_mut(&old.namespace) {
                selected.remove(uid);
            }
        }
        if let Some(new) = &new {
            let others = self.by_namespace.entry(new.namespace.clone()).or_default();
            others.insert(Uid::clone(uid), Arc::clone(new));
            for reference in CalledService::without_name(&new.traits) {
                self.by_reference.insert(reference, Uid::clone(uid));
            }
            for key in host_keys(new) {
                self.by_host.insert(key, Uid::clone(uid));
            }
        }

        // A Service may name its function by annotation.
        if let Some(id) = old.as_ref().and_then(|old| old.function.as_ref()) {
            self.by_function.remove(id, uid);
        }
        if let Some(id) = new.as_ref().and_then(|new| new.function.clone()) {
            self.by_function.insert(id, Uid::clone(uid));
        }

        old.into_iter().chain(new).collect()
    }

    /// Stores an Ingress, and returns the Services that it changes.
    pub(super) fn put_ingress(&mut self, ingress: IngressFacts) -> Vec<ServiceVersions> {
        let namespace = Arc::clone(&ingress.namespace);
        let uid = Uid::clone(&ingress.uid);
        let former = self.take_ingress(&uid);
        let may_change_traits =
            ingress.may_target_pods() || former.is_some_and(|former| former.may_target_pods());

        for route in &ingress.routes {
            self.by_host
                .insert(route_key(&namespace, route), Uid::clone(&uid));
        }
        for service in self.targets_of(&ingress) {
            self.ingress_counts.add(service, 1);
        }
        if ingress.may_target_pods() {
            self.ingresses_by_namespace
                .insert(Arc::clone(&namespace), Uid::clone(&uid));
        }
        self.ingresses.insert(uid, ingress);

        if !may_change_traits {
            return Vec::new();
        }
        self.update_traits(&namespace)
    }

    pub(super) fn ingress(&self, uid: &Uid) -> Option<&IngressFacts> {
        self.ingresses.get(uid)
    }

    pub(super) fn remove_ingress(&mut self, uid: &Uid) -> Vec<ServiceVersions> {
        match self.take_ingress(uid) {
            Some(removed) if removed.may_target_pods() => self.update_traits(&removed.namespace),
            _ => Vec::new(),
        }
    }

    fn take_ingress(&mut self, uid: &Uid) -> Option<IngressFacts> {
        let ingress = self.ingresses.remove(uid)?;
        self.ingresses_by_namespace.remove(&ingress.namespace, uid);
        for route in &ingress.routes {
            self.by_host
                .remove(&route_key(&ingress.namespace, route), uid);
        }
        for service in self.targets_of(&ingress) {
            self.ingress_counts.remove(&service, 1);
        }
        Some(ingress)
    }

    fn targets_of(&self, ingress: &IngressFacts) -> Vec<Uid> {
        if !ingress.may_target_pods() {
            return Vec::new();
        }
        self.in_namespace(&ingress.namespace)
            .filter(|service| ingress.targets_pods_of(service))
            .map(|service| Uid::clone(&service.uid))
            .collect()
    }

    /// Stores the host of a DestinationRule, or removes the rule if `host` is `None`.
    pub(super) fn set_subset_rule(&mut self, uid: &Uid, host: Option<RuleHost>) {
        if self.subset_rules.get(uid) == host.as_ref() {
            return;
        }

        let mut namespaces = Vec::new();
        if let Some(former) = self.subset_rules.remove(uid) {
            self.subset_rules_by_host.remove(&former, uid);
            namespaces.push(former.namespace);
        }
        if let Some(host) = host {
            namespaces.push(Arc::clone(&host.namespace));
            self.subset_rules.insert(Uid::clone(uid), host.clone());
            self.subset_rules_by_host.insert(host, Uid::clone(uid));
        }

        namespaces.retain(|namespace| self.by_namespace.contains_key(&**namespace));
        self.rule_targets.extend(namespaces);
    }

    /// Applies the changes of DestinationRules that are due, and returns the changed Services.
    pub(super) fn apply_subset_rules(&mut self, now: Instant) -> Vec<ServiceVersions> {
        self.rule_pauses.retain(|_, end| now < *end);
        let due: Vec<_> = self
            .rule_targets
            .extract_if(.., |namespace| !self.rule_pauses.contains_key(namespace))
            .collect();

        let mut changed = Vec::new();
        for namespace in due {
            changed.extend(self.update_traits(&namespace));
            self.rule_pauses.insert(namespace, now + RULE_INTERVAL);
        }
        changed
    }

    /// Returns the time at which further changes of DestinationRules may be due.
    pub(crate) fn next_rule_update(&self) -> Option<Instant> {
        self.rule_pauses.values().min().copied()
    }

    /// Stores those Services of a namespace again whose traits an Ingress or a DestinationRule has
    /// changed.
    fn update_traits(&mut self, namespace: &Arc<str>) -> Vec<ServiceVersions> {
        let outdated: Vec<_> = self
            .in_namespace(namespace)
            .filter(|service| {
                service.traits.has_pod_load_balancer != self.has_pod_load_balancer(service)
                    || service.traits.has_subsets != self.has_subsets(service)
            })
            .map(|service| ServiceFacts::clone(service))
            .collect();

        let mut changed = Vec::new();
        for service in outdated {
            changed.push(self.store(&Uid::clone(&service.uid), Some(service)));
        }
        changed
    }

    fn has_subsets(&self, service: &ServiceFacts) -> bool {
        RuleHost::matching(&service.namespace, &service.traits.name)
            .iter()
            .any(|host| self.subset_rules_by_host.get(host).next().is_some())
    }

    fn has_pod_load_balancer(&self, service: &ServiceFacts) -> bool {
        service.balancer_targets == BalancerTargets::Pods
            || self.ingress_counts.held(&service.uid) > 0
    }

    pub(super) fn in_namespace<'a>(
        &'a self,
        namespace: &Arc<str>,
    ) -> impl Iterator<Item = &'a Arc<ServiceFacts>> + use<'a> {
        let services = self.by_namespace.get(&**namespace);
        services.into_iter().flat_map(BTreeMap::values)
    }

    pub(super) fn selecting(&self, workload: &Workload) -> Vec<Arc<ServiceFacts>> {
        self.in_namespace(&workload.id.namespace)
            .filter(|service| workload.is_selected_by(service))
            .take(MATCHES_MAX)
            .cloned()
            .collect()
    }

    /// Returns the Services that name a function by annotation.
    pub(super) fn naming<'a>(
        &'a self,
        id: &FunctionId,
    ) -> impl Iterator<Item = &'a Arc<ServiceFacts>> + use<'a> {
        self.by_function
            .get(id)
            .filter_map(|uid| self.by_uid.get(uid))
    }

    /// Returns whether a Service names a function, which may no longer exist.
    pub(crate) fn names_function(&self, id: &FunctionId) -> bool {
        self.by_function.get(id).next().is_some()
    }

    /// Returns the names of a function's wake Services that a ClusterRoleBinding owns.
    pub(crate) fn wake_services_of(&self, id: &FunctionId, binding: &str) -> Vec<String> {
        self.naming(id)
            .filter(|service| service.binding.as_deref() == Some(binding))
            .map(|service| service.traits.name.clone())
            .collect()
    }

    /// Returns the Services with this cluster IP.
    pub(super) fn at(&self, ip: IpAddr) -> impl Iterator<Item = &Arc<ServiceFacts>> {
        self.by_reference
            .get(&CalledService::At(ip))
            .filter_map(|uid| self.by_uid.get(uid))
            .filter(move |service| service.traits.addresses.contains(&ip))
    }

    /// Returns the Services with the address or the node port in a `reference`.
    pub(super) fn called_as(
        &self,
        reference: &CalledService,
    ) -> impl Iterator<Item = &Arc<ServiceFacts>> {
        self.by_reference
            .get(reference)
            .filter_map(|uid| self.by_uid.get(uid))
    }

    /// Returns the Services that a host leads to, in order, from `first` or the next after it.
    pub(super) fn behind_host<'a>(
        &'a self,
        host: &'a Arc<str>,
        first: FunctionId,
    ) -> impl Iterator<Item = &'a FunctionId> {
        self.by_host
            .starting_at((Arc::clone(host), first))
            .map(|(key, _)| key)
            .take_while(move |(other, _)| other == host)
            .map(|(_, service)| service)
    }

    /// Caches the workloads that a Service selects. A new entry costs a scan of its namespace.
    pub(super) fn find_selected_workloads(
        &mut self,
        workloads: &WorkloadIndex,
        service: &ServiceFacts,
    ) {
        let cache = self
            .selected_workloads
            .entry(service.namespace.clone())
            .or_default();
        if cache.contains_key(&service.uid) {
            return;
        }

        let selected = workloads
            .in_namespace(&service.namespace)
            .filter(|tracked| tracked.workload.is_selected_by(service))
            .take(MATCHES_MAX)
            .map(|tracked| Uid::clone(&tracked.workload.uid))
            .collect();
        cache.insert(Uid::clone(&service.uid), selected);
    }

    /// Returns the workloads that [`Self::find_selected_workloads`] has cached for a Service.
    pub(super) fn selected_workloads(&self, service: &ServiceFacts) -> impl Iterator<Item = &Uid> {
        let cache = self.selected_workloads.get(&service.namespace);
        cache
            .and_then(|cache| cache.get(&service.uid))
            .into_iter()
            .flatten()
    }

    pub(super) fn forget_selected_workloads(&mut self, namespace: &str) {
        self.selected_workloads.remove(namespace);
    }
}

/// The keys share one copy of the names, since a Service can have thousands of `externalIPs`.
fn host_keys(service: &ServiceFacts) -> impl Iterator<Item = (Arc<str>, FunctionId)> {
    let id = FunctionId::new(&service.namespace, &service.traits.name);
    let hosts = service.external_hosts.iter();
    hosts.map(move |host| (Arc::clone(host), id.clone()))
}

fn route_key(namespace: &Arc<str>, route: &IngressRoute) -> (Arc<str>, FunctionId) {
    let id = FunctionId {
        namespace: Arc::clone(namespace),
        name: Arc::clone(&route.service),
    };
    (Arc::clone(&route.host), id)
}
