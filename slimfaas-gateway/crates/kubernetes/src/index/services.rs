//! Holds the Services, and the Ingresses and DestinationRules whose clients choose pods themselves.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_kube_objects::destination_rule::RuleHost;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::services::{BalancerTargets, ServiceFacts};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;

use super::multi_map::MultiMap;
use super::workloads::WorkloadIndex;

/// The former and the new version of a changed Service, as far as they exist.
pub(super) type ServiceVersions = Vec<Arc<ServiceFacts>>;

/// The Services, whose traits always agree with the stored Ingresses and DestinationRules.
#[derive(Default)]
pub(crate) struct ServiceIndex {
    by_uid: BTreeMap<Uid, Arc<ServiceFacts>>,
    by_namespace: MultiMap<Arc<str>, Uid>,
    /// Wake Services and those without a selector, by the function that they name.
    by_function: MultiMap<FunctionId, Uid>,
    /// The workloads that a Service selects; cleared when they may have changed.
    selected_workloads: BTreeMap<Uid, Vec<Uid>>,
    /// The Ingresses whose load balancers target pods.
    ingresses: BTreeMap<Uid, IngressFacts>,
    ingresses_by_namespace: MultiMap<Arc<str>, Uid>,
    /// The hosts of the DestinationRules that have subsets.
    subset_rules: BTreeMap<Uid, RuleHost>,
    subset_rules_by_host: MultiMap<RuleHost, Uid>,
}

impl ServiceIndex {
    /// Stores a Service, or removes it if `service` is `None`. Returns no version if nothing
    /// changes.
    pub(super) fn set(&mut self, uid: &Uid, mut service: Option<ServiceFacts>) -> ServiceVersions {
        if let Some(service) = &mut service {
            service.traits.has_pod_load_balancer = self.has_pod_load_balancer(service);
            service.traits.has_subsets = self.has_subsets(service);
        }

        let new = service.map(Arc::new);
        let old = match &new {
            Some(new) => self.by_uid.insert(Uid::clone(uid), Arc::clone(new)),
            None => self.by_uid.remove(uid),
        };
        if old == new {
            return Vec::new();
        }
        self.selected_workloads.remove(uid);

        if let Some(old) = &old {
            let namespace = old.namespace.as_str().into();
            self.by_namespace.remove(&namespace, uid);
        }
        if let Some(new) = &new {
            let namespace = new.namespace.as_str().into();
            self.by_namespace.insert(namespace, Uid::clone(uid));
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
        if self.ingresses.get(&ingress.uid) == Some(&ingress) {
            return Vec::new();
        }

        let namespace = Arc::clone(&ingress.namespace);
        let uid = Uid::clone(&ingress.uid);
        if self.ingresses.insert(Uid::clone(&uid), ingress).is_none() {
            self.ingresses_by_namespace
                .insert(Arc::clone(&namespace), uid);
        }
        self.update_traits(&namespace)
    }

    pub(super) fn remove_ingress(&mut self, uid: &Uid) -> Vec<ServiceVersions> {
        let Some(removed) = self.ingresses.remove(uid) else {
            return Vec::new();
        };

        self.ingresses_by_namespace.remove(&removed.namespace, uid);
        self.update_traits(&removed.namespace)
    }

    /// Stores the host of a DestinationRule, or removes the rule if `host` is `None`. Returns the
    /// Services that this changes.
    pub(super) fn set_subset_rule(
        &mut self,
        uid: &Uid,
        host: Option<RuleHost>,
    ) -> Vec<ServiceVersions> {
        if self.subset_rules.get(uid) == host.as_ref() {
            return Vec::new();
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

        let mut changed = Vec::new();
        for namespace in &namespaces {
            changed.extend(self.update_traits(namespace));
        }
        changed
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
            changed.push(self.set(&Uid::clone(&service.uid), Some(service)));
        }
        changed
    }

    fn has_subsets(&self, service: &ServiceFacts) -> bool {
        RuleHost::matching(&service.namespace, &service.traits.name)
            .iter()
            .any(|host| self.subset_rules_by_host.get(host).next().is_some())
    }

    fn has_pod_load_balancer(&self, service: &ServiceFacts) -> bool {
        let uids = self
            .ingresses_by_namespace
            .get(&service.namespace.as_str().into());
        let mut ingresses = uids.filter_map(|uid| self.ingresses.get(uid));

        service.balancer_targets == BalancerTargets::Pods
            || ingresses.any(|ingress| ingress.targets_pods_of(service))
    }

    pub(super) fn in_namespace<'a>(
        &'a self,
        namespace: &Arc<str>,
    ) -> impl Iterator<Item = &'a Arc<ServiceFacts>> + use<'a> {
        self.by_namespace
            .get(namespace)
            .filter_map(|uid| self.by_uid.get(uid))
    }

    pub(super) fn selecting(&self, workload: &Workload) -> Vec<Arc<ServiceFacts>> {
        self.in_namespace(&workload.id.namespace)
            .filter(|service| workload.is_selected_by(service))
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

    /// Returns the functions that a Service with this cluster IP names. Scans all Services.
    pub(super) fn functions_named_at(&self, ip: IpAddr) -> impl Iterator<Item = &FunctionId> {
        self.by_uid
            .values()
            .filter(move |service| service.traits.addresses.contains(&ip))
            .filter_map(|service| service.function.as_ref())
    }

    /// Caches the workloads that a Service selects. A new entry costs a scan of its namespace.
    pub(super) fn find_selected_workloads(
        &mut self,
        workloads: &WorkloadIndex,
        service: &ServiceFacts,
    ) {
        if self.selected_workloads.contains_key(&service.uid) {
            return;
        }

        let selected = workloads
            .in_namespace(&service.namespace)
            .filter(|tracked| tracked.workload.is_selected_by(service))
            .map(|tracked| Uid::clone(&tracked.workload.uid))
            .collect();
        self.selected_workloads
            .insert(Uid::clone(&service.uid), selected);
    }

    /// Returns the workloads that [`Self::find_selected_workloads`] has cached for a Service.
    pub(super) fn selected_workloads(&self, service: &Uid) -> impl Iterator<Item = &Uid> {
        self.selected_workloads.get(service).into_iter().flatten()
    }

    pub(super) fn forget_selected_workloads(&mut self, namespace: &Arc<str>) {
        for service in self.by_namespace.get(namespace) {
            self.selected_workloads.remove(service);
        }
    }
}
