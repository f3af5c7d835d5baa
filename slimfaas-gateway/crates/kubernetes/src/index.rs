//! Joins workloads, pods, Services, Ingresses and autoscalers. Pure.
//!
//! This file applies the changes that watches report, to the entries in `tracked`. The other
//! submodules answer questions:
//!
//! - `members`: which namespaces are served, and which workloads are functions or members;
//! - `plans` and `reports`: what the registry should hold;
//! - `remedies`: which change would let a Service wake a function;
//! - `routable`: on which replicas other workloads can rely;
//! - `records`: whether a workload sleeps or is being rolled out;
//! - `failures`: why a start fails;
//! - `thaws`: which frozen pods do not come back;
//! - `addresses`: which addresses must wake a function;
//! - `callers` and `policies`: which pod has an address, and whether NetworkPolicies admit it;
//! - `exclusions`: which excluded callers do not exist;
//! - `budgets`: whether frozen pods would block the drain of a node;
//! - `gateways`: which gateways exist;
//! - `meshes`: which pods are in a service mesh;
//! - `resources`: which requests are released.

pub(crate) mod addresses;
pub(crate) mod budgets;
pub(crate) mod callers;
mod exclusions;
mod failures;
pub(crate) mod gateways;
pub(crate) mod members;
mod meshes;
mod plans;
pub(crate) mod policies;
pub(crate) mod records;
pub(crate) mod remedies;
mod reports;
mod resources;
mod routable;
mod thaws;
pub(crate) mod tracked;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_ebpf::identity::workload_digest;
use slimfaas_kube_objects::autoscalers::{AutoscalerFacts, Autoscalers};
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::failure::StartEvents;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_kube_objects::services::{BalancerTargets, ServiceFacts};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{AgentSupport, Mesh, ServiceSupport};
use slimfaas_platform::clock::Instant;

use self::exclusions::Exclusions;
use self::members::ServedNamespaces;
use self::policies::NetworkPolicies;
use self::records::ReconcilerFindings;
use self::tracked::{Eviction, MultiMap, ParsedFunction, PodByTrust, TrackedPod, TrackedWorkload};
use crate::readiness::ProbeResult;
use crate::record_rules;

/// The workloads, pods, Services and autoscalers that watches have reported, with the results of
/// probes.
pub(crate) struct Index {
    templates: UrlTemplates,
    pub(crate) environment: PlanEnvironment,
    /// `None` for a Namespace that has never been readable.
    namespaces: BTreeMap<Arc<str>, Option<NamespaceAnnotations>>,
    served: ServedNamespaces,
    /// The workload that runs the gateways, which nothing could wake.
    gateway_workload: Option<PodOwner>,
    /// The service mesh that some of its pods are in.
    gateway_mesh: Option<Mesh>,
    /// The service mesh by workload, which is kept while a workload has no pods.
    meshes: BTreeMap<Uid, Mesh>,
    /// Boxed like the pods, since the nodes of a B-tree are often half empty.
    workloads: BTreeMap<Uid, Box<TrackedWorkload>>,
    workloads_by_id: MultiMap<FunctionId, Uid>,
    pods: BTreeMap<Uid, Box<TrackedPod>>,
    /// The time of the latest changes; `None` during the first lists.
    now: Option<Instant>,
    /// The times at which pods reach their next [`ReadyAge`](tracked::ReadyAge).
    pod_deadlines: BTreeSet<(Instant, Uid)>,
    pods_by_owner: MultiMap<PodOwner, Uid>,
    pods_by_ip: MultiMap<IpAddr, Uid>,
    /// Pods that may run without a reported address, by namespace.
    pods_without_ip: MultiMap<Arc<str>, Uid>,
    pub(crate) policies: NetworkPolicies,
    pods_by_digest: MultiMap<NameDigest, PodByTrust>,
    pub(crate) exclusions: Exclusions,
    autoscalers: Autoscalers,
    budgets: BTreeMap<Uid, BudgetFacts>,
    services: BTreeMap<Uid, Arc<ServiceFacts>>,
    services_by_namespace: MultiMap<Arc<str>, Uid>,
    /// Wake Services and those without a selector, by the function that they name.
    services_by_function: MultiMap<FunctionId, Uid>,
    /// The Ingresses whose load balancers target pods.
    ingresses: BTreeMap<Uid, IngressFacts>,
    ingresses_by_namespace: MultiMap<Arc<str>, Uid>,
    /// The workloads that a Service selects; cleared when they may have changed.
    selected_workloads: BTreeMap<Uid, Vec<Uid>>,
    /// Functions for whose Services the leader has no port left.
    without_gateway_port: BTreeSet<FunctionId>,
    pub(crate) events: StartEvents,
    pub(crate) findings: ReconcilerFindings,
    /// The latest eviction by workload.
    evictions: BTreeMap<Uid, Eviction>,
}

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

/// The parts of the registry that a change may affect.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Affected {
    pub(crate) function: Option<FunctionId>,
    /// The change concerns a workload that functions may depend on.
    pub(crate) dependency: bool,
}

impl Affected {
    fn function(id: Option<FunctionId>) -> Self {
        Self {
            function: id,
            dependency: false,
        }
    }

    fn workload(id: FunctionId) -> Self {
        Self {
            function: Some(id),
            dependency: true,
        }
    }
}

impl Index {
    pub(crate) fn new(templates: UrlTemplates, environment: PlanEnvironment) -> Self {
        Self {
            templates,
            environment,
            namespaces: BTreeMap::new(),
            served: ServedNamespaces::ALL,
            gateway_workload: None,
            gateway_mesh: None,
            meshes: BTreeMap::new(),
            workloads: BTreeMap::new(),
            workloads_by_id: MultiMap::new(),
            pods: BTreeMap::new(),
            now: None,
            pod_deadlines: BTreeSet::new(),
            pods_by_owner: MultiMap::new(),
            pods_by_ip: MultiMap::new(),
            pods_without_ip: MultiMap::new(),
            policies: NetworkPolicies::default(),
            pods_by_digest: MultiMap::new(),
            exclusions: Exclusions::new(),
            autoscalers: Autoscalers::default(),
            budgets: BTreeMap::new(),
            services: BTreeMap::new(),
            services_by_namespace: MultiMap::new(),
            services_by_function: MultiMap::new(),
            ingresses: BTreeMap::new(),
            ingresses_by_namespace: MultiMap::new(),
            without_gateway_port: BTreeSet::new(),
            selected_workloads: BTreeMap::new(),
            events: StartEvents::default(),
            findings: ReconcilerFindings::default(),
            evictions: BTreeMap::new(),
        }
    }

    /// Stores a new or updated workload, and returns what must be published again.
    pub(crate) fn put_workload(&mut self, mut workload: Workload) -> Affected {
        let affected = Affected::workload(workload.id.clone());

        if let Some(tracked) = self.workloads.get_mut(&workload.uid) {
            let stored = &tracked.workload;
            workload.record = record_rules::record_after_update(stored, &workload);

            // The spec in a status-only update may predate a scale request that is already stored
            // here, so the stored replicas are kept.
            let is_status_update =
                stored.generation.is_some() && stored.generation == workload.generation;
            if is_status_update {
                workload.replicas_requested = stored.replicas_requested;
                workload.replicas_manager = stored.replicas_manager.clone();
            }

            if *stored == workload {
                return Affected::default();
            }
            // Most updates only change the replicas, which needs no parsing.
            if stored.is_same_function(&workload) {
                tracked.workload = workload;
                self.exclusions.update_workload(tracked);
                return affected;
            }
        }

        // The pod labels may have changed, and with them the workloads that each Service selects.
        self.forget_selected_workloads(&workload.id.namespace);
        self.workloads_by_id
            .insert(workload.id.clone(), Uid::clone(&workload.uid));
        self.policies.note_workload(&workload.id.namespace);
        self.parse_and_store(workload);
        affected
    }

    /// Stores a workload whose annotations or Services may have changed.
    fn parse_and_store(&mut self, workload: Workload) {
        let former = self.workloads.remove(&workload.uid);
        if let Some(former) = &former {
            self.exclusions.remove_workload(former);
        }
        let last_good = former.and_then(|former| Some(former.parsed?.spec));
        let parsed = self.parse(&workload, last_good.as_deref());

        let pods: Vec<PodFacts> = self.owned_by(&workload.as_owner()).cloned().collect();
        let uid = Uid::clone(&workload.uid);
        let tracked = TrackedWorkload { workload, parsed };
        self.exclusions.add_workload(&tracked);
        self.workloads.insert(uid, Box::new(tracked));

        // The ports of the pods depend on the workload's Services.
        for pod in pods {
            self.put_pod(pod);
        }
    }

    pub(crate) fn remove_workload(&mut self, uid: &Uid) -> Affected {
        let Some(removed) = self.workloads.remove(uid) else {
            return Affected::default();
        };
        self.exclusions.remove_workload(&removed);
        let workload = removed.workload;

        self.policies.note_workload(&workload.id.namespace);
        self.workloads_by_id.remove(&workload.id, uid);
        self.evictions.remove(uid);
        self.meshes.remove(uid);
        self.forget_selected_workloads(&workload.id.namespace);
        Affected::workload(workload.id)
    }

    fn forget_selected_workloads(&mut self, namespace: &Arc<str>) {
        for service in self.services_by_namespace.get(namespace) {
            self.selected_workloads.remove(service);
        }
    }

    /// Stores a Service, or removes it if `service` is `None`. Returns the functions to which it
    /// belongs or belonged.
    pub(crate) fn set_service(
        &mut self,
        uid: &Uid,
        mut service: Option<ServiceFacts>,
    ) -> Vec<FunctionId> {
        if let Some(service) = &mut service {
            service.traits.has_pod_load_balancer = self.has_pod_load_balancer(service);
        }

        let new = service.map(Arc::new);
        let old = match &new {
            Some(new) => self.services.insert(Uid::clone(uid), Arc::clone(new)),
            None => self.services.remove(uid),
        };
        if old == new {
            return Vec::new();
        }
        self.selected_workloads.remove(uid);

        if let Some(old) = &old {
            let namespace = old.namespace.as_str().into();
            self.services_by_namespace.remove(&namespace, uid);
        }
        if let Some(new) = &new {
            let namespace = new.namespace.as_str().into();
            self.services_by_namespace
                .insert(namespace, Uid::clone(uid));
        }

        // A Service may name its function by annotation.
        let mut affected = Vec::new();
        if let Some(id) = old.as_ref().and_then(|old| old.function.clone()) {
            self.services_by_function.remove(&id, uid);
            affected.push(id);
        }
        if let Some(id) = new.as_ref().and_then(|new| new.function.clone()) {
            self.services_by_function
                .insert(id.clone(), Uid::clone(uid));
            affected.push(id);
        }

        // A function's port depends on the Services that select it, so it is parsed again.
        let old_and_new: Vec<_> = old.into_iter().chain(new).collect();
        for workload in self.functions_selected_by(&old_and_new) {
            affected.push(workload.id.clone());
            self.parse_and_store(workload);
        }
        affected
    }

    /// Stores an Ingress, and returns the functions whose Services it changes.
    pub(crate) fn put_ingress(&mut self, ingress: IngressFacts) -> Vec<FunctionId> {
        if self.ingresses.get(&ingress.uid) == Some(&ingress) {
            return Vec::new();
        }

        let namespace = Arc::clone(&ingress.namespace);
        let uid = Uid::clone(&ingress.uid);
        if self.ingresses.insert(Uid::clone(&uid), ingress).is_none() {
            self.ingresses_by_namespace
                .insert(Arc::clone(&namespace), uid);
        }
        self.update_load_balancers(&namespace)
    }

    pub(crate) fn remove_ingress(&mut self, uid: &Uid) -> Vec<FunctionId> {
        let Some(removed) = self.ingresses.remove(uid) else {
            return Vec::new();
        };

        self.ingresses_by_namespace.remove(&removed.namespace, uid);
        self.update_load_balancers(&removed.namespace)
    }

    /// Stores those Services of a namespace again whose pods have become, or are no longer, the
    /// targets of a load balancer.
    fn update_load_balancers(&mut self, namespace: &Arc<str>) -> Vec<FunctionId> {
        let outdated: Vec<_> = self
            .services_in(namespace)
            .filter(|service| {
                service.traits.has_pod_load_balancer != self.has_pod_load_balancer(service)
            })
            .map(|service| ServiceFacts::clone(service))
            .collect();

        let mut affected = Vec::new();
        for service in outdated {
            affected.extend(self.set_service(&Uid::clone(&service.uid), Some(service)));
        }
        affected
    }

    fn has_pod_load_balancer(&self, service: &ServiceFacts) -> bool {
        let uids = self
            .ingresses_by_namespace
            .get(&service.namespace.as_str().into());
        let mut ingresses = uids.filter_map(|uid| self.ingresses.get(uid));

        service.balancer_targets == BalancerTargets::Pods
            || ingresses.any(|ingress| ingress.targets_pods_of(service))
    }

    /// Scans the workloads of the Services' namespace, so that the frequent changes of pods and
    /// replicas need no scan.
    fn functions_selected_by(&self, services: &[Arc<ServiceFacts>]) -> Vec<Workload> {
        let Some(service) = services.first() else {
            return Vec::new();
        };

        let mut selected = Vec::new();
        for TrackedWorkload { workload, parsed } in self.workloads_in(&service.namespace) {
            if parsed.is_some() && services.iter().any(|facts| workload.is_selected_by(facts)) {
                selected.push(workload.clone());
            }
        }
        selected
    }

    pub(crate) fn put_pod(&mut self, facts: PodFacts) -> Affected {
        let uid = Uid::clone(&facts.uid);
        self.note_eviction(&facts);
        let former = self.take_pod(&uid);
        let affected = match &former {
            Some(former) if former.facts == facts => Affected::default(),
            _ => self.affected_by(&facts),
        };

        self.pods_by_owner
            .insert(facts.owner.clone(), Uid::clone(&uid));
        self.exclusions.add_caller(facts.owner.caller_id(), &uid);
        for ip in facts.caller_addresses() {
            self.pods_by_ip.insert(ip, Uid::clone(&uid));
        }
        if facts.awaits_address() {
            self.pods_without_ip
                .insert(Arc::clone(&facts.namespace), Uid::clone(&uid));
        }
        if facts.stage != Stage::Ended {
            self.pods_by_digest
                .insert(digest(&facts.owner), PodByTrust::of(&facts));
        }

        let port = self.port_of(&facts);
        let port_use = self.port_use(&facts);
        let was_routable = former.as_ref().is_some_and(|pod| pod.facts.is_routable());
        let mut pod = TrackedPod::new(facts, port, port_use, former);
        if pod.facts.is_routable() && !was_routable {
            self.note_ready(&mut pod);
        }

        let owner = pod.facts.owner.clone();
        let mesh = pod.facts.mesh;
        self.pods.insert(uid, Box::new(pod));
        self.update_workload_mesh(&owner, mesh);
        affected
    }

    pub(crate) fn remove_pod(&mut self, uid: &Uid) -> Affected {
        let Some(pod) = self.take_pod(uid) else {
            return Affected::default();
        };

        self.update_workload_mesh(&pod.facts.owner, pod.facts.mesh);
        self.affected_by(&pod.facts)
    }

    fn take_pod(&mut self, uid: &Uid) -> Option<TrackedPod> {
        let pod = *self.pods.remove(uid)?;
        let facts = &pod.facts;

        self.pods_without_ip.remove(&facts.namespace, uid);
        self.pods_by_owner.remove(&facts.owner, uid);
        self.exclusions.remove_caller(&facts.owner.caller_id(), uid);
        self.pods_by_digest
            .remove(&digest(&facts.owner), &PodByTrust::of(facts));
        for ip in facts.caller_addresses() {
            self.pods_by_ip.remove(&ip, uid);
        }
        Some(pod)
    }

    fn affected_by(&self, pod: &PodFacts) -> Affected {
        let owner = self.workload_of(&pod.owner);
        Affected::function(owner.map(|tracked| tracked.workload.id.clone()))
    }

    /// Stores an autoscaler and returns the affected functions.
    pub(crate) fn put_autoscaler(&mut self, facts: AutoscalerFacts) -> Vec<FunctionId> {
        let targets = self.autoscalers.put(facts);
        targets.iter().map(PodOwner::id).collect()
    }

    pub(crate) fn remove_autoscaler(&mut self, uid: &Uid) -> Affected {
        Affected::function(self.autoscalers.remove(uid).map(|target| target.id()))
    }

    /// Records the result of a probe, unless a container was restarted or the port has changed
    /// meanwhile.
    pub(crate) fn put_probe_result(&mut self, uid: &Uid, probe: ProbeResult) -> Affected {
        match self.pods.get_mut(uid) {
            Some(pod) if pod.is_subject_of(probe) => pod.record_probe(probe),
            _ => return Affected::default(),
        }
        self.affected_by(&self.pods[uid].facts)
    }

    /// Records a replica count that the API server has accepted, unless the watch is already past
    /// `generation`.
    pub(crate) fn set_requested(&mut self, uid: &Uid, generation: Option<i64>, replicas: u32) {
        if let Some(tracked) = self.workloads.get_mut(uid)
            && tracked.workload.generation == generation
        {
            tracked.workload.replicas_manager = None;
            tracked.workload.replicas_requested = replicas;
        }
    }

    /// Returns the IDs of all workloads.
    pub(crate) fn ids(&self) -> Vec<FunctionId> {
        self.workloads_by_id.keys().cloned().collect()
    }

    /// Returns the workload that is the function of this name.
    pub(crate) fn function_workload(&self, id: &FunctionId) -> Option<&Workload> {
        self.function(id).map(|tracked| &tracked.workload)
    }

    /// A member without routes never takes the name from a function, even if it is older.
    fn function(&self, id: &FunctionId) -> Option<&TrackedWorkload> {
        self.workloads_named(id)
            .filter(|tracked| tracked.parsed.is_some())
            .min_by_key(|tracked| (!tracked.has_routes(), tracked.workload.precedence()))
    }

    fn workloads_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a TrackedWorkload> {
        self.workloads_by_id
            .starting_at(FunctionId::new(namespace, ""))
            .take_while(move |(id, _)| *id.namespace == *namespace)
            .filter_map(|(_, uid)| self.workloads.get(uid))
            .map(Box::as_ref)
    }

    fn services_in<'a>(
        &'a self,
        namespace: &Arc<str>,
    ) -> impl Iterator<Item = &'a Arc<ServiceFacts>> + use<'a> {
        self.services_by_namespace
            .get(namespace)
            .filter_map(|uid| self.services.get(uid))
    }

    /// Returns the workloads of all kinds that have this name.
    fn workloads_named<'a>(
        &'a self,
        id: &FunctionId,
    ) -> impl Iterator<Item = &'a TrackedWorkload> + use<'a> {
        self.workloads_by_id
            .get(id)
            .filter_map(|uid| self.workloads.get(uid))
            .map(Box::as_ref)
    }

    fn workload_of(&self, owner: &PodOwner) -> Option<&TrackedWorkload> {
        self.workloads_named(&owner.id())
            .find(|tracked| tracked.workload.kind.as_str() == &*owner.kind)
    }

    fn function_of(&self, pod: &PodFacts) -> Option<&ParsedFunction> {
        self.workload_of(&pod.owner)?.parsed.as_ref()
    }

    /// Returns the pods of a workload that have not ended.
    fn pods_of(&self, workload: &Workload) -> impl Iterator<Item = &TrackedPod> {
        let uids = self.pods_by_owner.get(&workload.as_owner());
        uids.filter_map(|uid| self.pods.get(uid))
            .map(Box::as_ref)
            .filter(|pod| pod.facts.stage != Stage::Ended)
    }

    fn pods_of_function(&self, id: &FunctionId) -> impl Iterator<Item = &TrackedPod> {
        let workload = self.function_workload(id);
        workload
            .into_iter()
            .flat_map(|workload| self.pods_of(workload))
    }

    /// Returns all pods of an owner, including those that have ended.
    pub(crate) fn owned_by(&self, owner: &PodOwner) -> impl Iterator<Item = &PodFacts> {
        let uids = self.pods_by_owner.get(owner);
        uids.filter_map(|uid| self.pods.get(uid))
            .map(|pod| &pod.facts)
    }
}

fn digest(owner: &PodOwner) -> NameDigest {
    workload_digest(&owner.namespace, &owner.kind, &owner.name)
}

#[cfg(test)]
mod tests;
