//! Joins workloads, pods, Services and the other objects that watches report. Pure.
//!
//! [`Index`] consists of parts, each of which owns one kind of facts:
//!
//! - `namespaces`: which namespaces are served, and their annotations;
//! - `workloads`: the workloads, and which one is the function of a name;
//! - `operators`: through which resource a workload stops, or is autoscaled;
//! - `pods`: each `tracked_pod`, by owner, address and identity tag;
//! - `unknown_addresses`: since when an address without a pod has been calling;
//! - `services`: the Services, Ingresses and DestinationRules;
//! - `gateways`: which gateways exist, and what they can do;
//! - `policies`: whether NetworkPolicies admit a connection;
//! - `budgets`: whether frozen pods would block the drain of a node;
//! - `claims`: whether a start must wait for the stop;
//! - `exclusions`: which excluded callers do not exist;
//! - `extensions`: which workloads the API server calls;
//! - `meshes`: which workloads are in a service mesh;
//! - `failures`: why a start fails;
//! - `records`: whether a workload sleeps or is being rolled out.
//! - `wishes`: whether a person holds it awake.
//!
//! The joins read several parts, and keep no state:
//!
//! - `parse`: which workloads are functions or members, and on which ports;
//! - `replicas`: what the pods of one function do and request;
//! - `routable`: on which replicas other workloads can rely;
//! - `thaws`: which frozen pods do not come back;
//! - `unmanaged`: which pods keep running beside a group;
//! - `plans` and `reports`: what the registry should hold;
//! - `remedies`: which change would let a Service wake a function;
//! - `addresses`: which addresses must wake a function;
//! - `callers`: which workload has an address or an identity tag;
//! - `work`: whether all this would cost too much in a namespace.
//!
//! This file passes each change to the parts that it concerns, and each question to its join.

pub(crate) mod addresses;
mod budgets;
mod callers;
pub(crate) mod claims;
mod exclusions;
mod extensions;
mod failures;
pub(crate) mod gateways;
mod meshes;
mod multi_map;
pub(crate) mod namespaces;
pub(crate) mod operators;
mod parse;
mod plans;
pub(crate) mod pods;
pub(crate) mod policies;
pub(crate) mod records;
pub(crate) mod remedies;
pub(crate) mod replicas;
mod reports;
mod routable;
mod services;
mod thaws;
pub(crate) mod tracked_pod;
mod unknown_addresses;
mod unmanaged;
mod wishes;
mod work;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::url_template::UrlTemplates;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_kube_objects::autoscalers::{AutoscalerFacts, Autoscalers};
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::destination_rule::SubsetRule;
use slimfaas_kube_objects::extensions::ExtensionFacts;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::mesh::MeshSettings;
use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::ClaimFacts;
use slimfaas_kube_objects::workload::record::NamespaceRecords;
use slimfaas_kube_objects::workload::uninstall::UninstallMarker;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::DesiredNodes;
use slimfaas_model::plan::FunctionPlan;
use slimfaas_model::problem::Problem;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_registry::listing::{Excess, ListState, Listing};
use slimfaas_registry::pod::ThawStatus;
use slimfaas_registry::{FunctionReport, PolicyQuery, PolicyVerdict};

use self::budgets::DisruptionBudgets;
use self::claims::ClaimIndex;
use self::exclusions::Exclusions;
use self::extensions::ApiExtensions;
use self::failures::FailureHistory;
use self::gateways::{GatewayFacts, PlanEnvironment, ThisGateway};
use self::meshes::Meshes;
use self::namespaces::NamespaceIndex;
use self::operators::OperatorIndex;
use self::pods::PodIndex;
use self::policies::{NetworkPolicies, PolicyCaller};
use self::records::{ReconcilerFindings, RecordIndex};
use self::remedies::WakeRemedy;
use self::replicas::FunctionReplicas;
use self::services::{ServiceIndex, ServiceVersions};
use self::wishes::WishIndex;
use self::workloads::{
    ParsedFunction, TrackedWorkload, WorkloadChange, WorkloadIndex, function_ids,
};
use crate::readiness::ProbeResult;

/// The objects that watches have reported, with the results of probes.
///
/// Other modules read the parts directly. A change that concerns several parts is possible only
/// through the methods of this type.
pub(crate) struct Index {
    pub(crate) namespaces: NamespaceIndex,
    pub(crate) workloads: WorkloadIndex,
    pub(crate) operators: OperatorIndex,
    pub(crate) pods: PodIndex,
    pub(crate) services: ServiceIndex,
    pub(crate) gateways: GatewayFacts,
    pub(crate) policies: NetworkPolicies,
    autoscalers: Autoscalers,
    budgets: DisruptionBudgets,
    pub(crate) exclusions: Exclusions,
    extensions: ApiExtensions,
    meshes: Meshes,
    pub(crate) failures: FailureHistory,
    pub(crate) claims: ClaimIndex,
    pub(crate) records: RecordIndex,
    pub(crate) wishes: WishIndex,
    pub(crate) findings: ReconcilerFindings,
    /// A change of a namespace or a Service leaves the parsing of its workloads to
    /// [`Self::parse_next`]. This is unset offline, where nothing waits for the thread.
    pub(crate) defers_parsing: bool,
    /// The workloads that await [`Self::parse_next`].
    outdated: BTreeSet<FunctionId>,
    /// The served namespaces in which a workload's definition, a Service or a policy has changed.
    redefined: BTreeSet<Arc<str>>,
    /// The served namespaces whose functions are not all published yet, with their former states.
    pub(crate) joining: BTreeMap<Arc<str>, ListState>,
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

    /// A change to a pod of `owner` affects its workload, if that is known.
    fn pod_of(workloads: &WorkloadIndex, owner: &PodOwner) -> Self {
        let tracked = workloads.of_owner(owner);
        Self::function(tracked.map(|tracked| tracked.workload.id.clone()))
    }
}

/// Changes.
impl Index {
    pub(crate) fn new(templates: UrlTemplates, environment: PlanEnvironment) -> Self {
        Self {
            namespaces: NamespaceIndex::new(),
            workloads: WorkloadIndex::default(),
            operators: OperatorIndex::default(),
            pods: PodIndex::default(),
            services: ServiceIndex::default(),
            gateways: GatewayFacts::new(templates, environment),
            policies: NetworkPolicies::default(),
            autoscalers: Autoscalers::default(),
            budgets: DisruptionBudgets::default(),
            exclusions: Exclusions::default(),
            extensions: ApiExtensions::default(),
            meshes: Meshes::default(),
            failures: FailureHistory::default(),
            claims: ClaimIndex::default(),
            records: RecordIndex::default(),
            wishes: WishIndex::default(),
            findings: ReconcilerFindings::default(),
            defers_parsing: false,
            outdated: BTreeSet::new(),
            redefined: BTreeSet::new(),
            joining: BTreeMap::new(),
        }
    }

    /// Serves those of the `selected` namespaces that the `listing` covers. Returns the workloads of
    /// the namespaces that have joined or left.
    pub(crate) fn set_served(
        &mut self,
        selected: BTreeSet<Arc<str>>,
        listing: Listing,
    ) -> Vec<FunctionId> {
        self.policies.set_not_evaluable(&listing);
        let former = self.namespaces.set_served(selected, listing);
        let current = self.namespaces.served().clone();
        self.redefined.retain(|name| current.includes(name));
        self.parse_namespaces(|name| former.includes(name) != current.includes(name))
    }

    /// Stores the annotations of a namespace, and returns the workloads that they may affect.
    pub(crate) fn set_namespace(
        &mut self,
        name: &str,
        annotations: NamespaceAnnotations,
    ) -> Vec<FunctionId> {
        let has_changed = self.namespaces.put(name, annotations);
        if !has_changed {
            return Vec::new();
        }
        self.parse_namespaces(|namespace| namespace == name)
    }

    /// Stores an object that is too large to read for each namespace that has any, and returns the
    /// workloads of the namespaces for which that is a change.
    pub(crate) fn set_oversized(
        &mut self,
        oversized: BTreeMap<Arc<str>, Arc<str>>,
    ) -> Vec<FunctionId> {
        let former = std::mem::replace(&mut self.namespaces.oversized, oversized);
        let current = &self.namespaces.oversized;

        let mut changed: BTreeSet<_> = former.keys().chain(current.keys()).collect();
        changed.retain(|name| former.get(*name) != current.get(*name));
        function_ids(
            changed
                .into_iter()
                .flat_map(|name| self.workloads.in_namespace(name)),
        )
    }

    /// Stores the mesh settings of a namespace, and returns the workloads that they may affect.
    pub(crate) fn set_namespace_mesh(
        &mut self,
        name: &str,
        settings: MeshSettings,
    ) -> Vec<FunctionId> {
        let has_changed = self.meshes.set_namespace(name, settings);
        if !has_changed {
            return Vec::new();
        }

        let workloads = self.workloads.in_namespace(name);
        workloads
            .map(|tracked| tracked.workload.id.clone())
            .collect()
    }

    /// Forgets the annotations of a namespace, and returns the workloads that they affected.
    pub(crate) fn remove_namespace(&mut self, name: &str) -> Vec<FunctionId> {
        self.meshes.set_namespace(name, MeshSettings::default());
        let has_changed = self.namespaces.remove(name);
        if !has_changed {
            return Vec::new();
        }
        self.parse_namespaces(|namespace| namespace == name)
    }

    /// Parses the workloads of the namespaces that `has_changed` again, and returns them.
    fn parse_namespaces(&mut self, has_changed: impl Fn(&str) -> bool) -> Vec<FunctionId> {
        let mut affected = self.workloads.ids();
        affected.retain(|id| has_changed(&id.namespace));
        self.invalidate(&affected);
        affected
    }

    /// Has workloads parsed again, because their namespace or their Services have changed.
    fn invalidate(&mut self, ids: &[FunctionId]) {
        for id in ids {
            self.note_redefined(&id.namespace);
            self.outdated.insert(id.clone());
            if !self.defers_parsing {
                self.parse_next(&id.namespace);
            }
        }
    }

    /// Parses one outdated function of a namespace, and returns whether there was any.
    pub(crate) fn parse_next(&mut self, namespace: &str) -> bool {
        let Some(id) = self.first_outdated(namespace).cloned() else {
            return false;
        };
        self.outdated.remove(&id);

        let named = self.workloads.named(&id);
        let workloads: Vec<_> = named.map(|tracked| tracked.workload.clone()).collect();
        for workload in workloads {
            self.parse_and_store(workload);
        }
        true
    }

    fn note_redefined(&mut self, namespace: &Arc<str>) {
        if self.namespaces.serves(namespace) {
            self.redefined.insert(Arc::clone(namespace));
        }
    }

    /// Returns whether a namespace must be examined as a whole, and notes that it will be.
    pub(crate) fn take_redefined(&mut self, namespace: &str) -> bool {
        self.redefined.remove(namespace)
    }

    /// Keeps the workload that runs the gateways out of the registry, whatever its labels.
    pub(crate) fn set_gateway_workload(&mut self, owner: PodOwner) -> Affected {
        let workload = self
            .workloads
            .of_owner(&owner)
            .map(|tracked| tracked.workload.clone());
        let affected = Affected::function(Some(owner.id()));

        self.gateways.set_workload(owner);
        if let Some(workload) = workload {
            self.parse_and_store(workload);
        }
        affected
    }

    /// Stores a new or updated workload, and returns what must be published again.
    pub(crate) fn put_workload(&mut self, workload: Workload) -> Affected {
        for related in self.operators.set(&workload.uid, Some(&workload)) {
            self.join_and_store(related);
        }
        self.join_and_store(workload)
    }

    fn join_and_store(&mut self, workload: Workload) -> Affected {
        let mut workload = self.operators.join(workload);
        let id = workload.id.clone();
        workload.record = self.records.of_workload(&workload).cloned();

        match self.workloads.merge_own_writes(&mut workload) {
            WorkloadChange::None => return Affected::default(),
            WorkloadChange::State => {
                if let Some(tracked) = self.workloads.update_state(workload) {
                    self.exclusions.update_workload(tracked);
                }
            }
            WorkloadChange::Definition => {
                // Services and policies select by the pod labels, which may have changed.
                self.services.forget_selected_workloads(&id.namespace);
                self.policies.note_workload(&id.namespace);
                self.note_redefined(&id.namespace);
                self.parse_and_store(workload);
            }
        }
        Affected::workload(id)
    }

    /// Stores a workload whose annotations or Services may have changed.
    fn parse_and_store(&mut self, workload: Workload) {
        let former = self.workloads.get(&workload.uid);
        if let Some(former) = former {
            self.exclusions.remove_workload(former);
        }
        let last_good = former.and_then(|former| Some(&*former.parsed.as_ref()?.spec));
        let parsed = parse::function(self, &workload, last_good);

        let pods: Vec<PodFacts> = self.pods.owned_by(&workload.as_owner()).cloned().collect();
        let tracked = TrackedWorkload { workload, parsed };
        self.exclusions.add_workload(&tracked);
        self.workloads.put(tracked);

        // The ports of the pods depend on the workload's Services.
        for pod in pods {
            self.put_pod(pod);
        }
    }

    pub(crate) fn remove_workload(&mut self, uid: &Uid) -> Affected {
        for related in self.operators.set(uid, None) {
            self.join_and_store(related);
        }

        let Some(removed) = self.workloads.remove(uid) else {
            return Affected::default();
        };
        self.exclusions.remove_workload(&removed);
        let workload = removed.workload;

        self.policies.note_workload(&workload.id.namespace);
        self.note_redefined(&workload.id.namespace);
        self.failures.remove_workload(uid);
        self.meshes.remove_workload(uid);
        self.services
            .forget_selected_workloads(&workload.id.namespace);
        Affected::workload(workload.id)
    }

    /// Stores a Service, or removes it if `service` is `None`. Returns the functions to which it
    /// belongs or belonged.
    pub(crate) fn set_service(
        &mut self,
        uid: &Uid,
        service: Option<ServiceFacts>,
    ) -> Vec<FunctionId> {
        let versions = self.services.set(uid, service);
        // Once such a Service is gone, nothing else relates its webhook to the members that it kept up.
        let has_called_address = versions
            .iter()
            .any(|facts| self.extensions.calls_address_of(facts));

        self.services_changed(&versions, |workload, _| {
            has_called_address || versions.iter().any(|facts| workload.is_selected_by(facts))
        })
    }

    /// Stores an Ingress, and returns the functions whose Services it changes, or that it may
    /// put behind a webhook.
    pub(crate) fn put_ingress(&mut self, ingress: IngressFacts) -> Vec<FunctionId> {
        let former = self.services.ingress(&ingress.uid);
        if former == Some(&ingress) {
            return Vec::new();
        }

        let mut affected = self.extensions.affected_by(&self.workloads, &ingress);
        if let Some(former) = former {
            affected.extend(self.extensions.affected_by(&self.workloads, former));
        }
        let changed = self.services.put_ingress(ingress);
        affected.extend(self.traits_changed(&changed));
        affected
    }

    pub(crate) fn remove_ingress(&mut self, uid: &Uid) -> Vec<FunctionId> {
        let Some(former) = self.services.ingress(uid) else {
            return Vec::new();
        };

        let mut affected = self.extensions.affected_by(&self.workloads, former);
        let changed = self.services.remove_ingress(uid);
        affected.extend(self.traits_changed(&changed));
        affected
    }

    /// Stores a DestinationRule, which takes effect with [`Self::apply_subset_rules`].
    pub(crate) fn put_subset_rule(&mut self, rule: SubsetRule) {
        self.services.set_subset_rule(&rule.uid, Some(rule.host));
    }

    pub(crate) fn remove_subset_rule(&mut self, uid: &Uid) {
        self.services.set_subset_rule(uid, None);
    }

    /// Applies the changes of DestinationRules that are due, and returns the affected functions.
    pub(crate) fn apply_subset_rules(&mut self, now: Instant) -> Vec<FunctionId> {
        let changed = self.services.apply_subset_rules(now);
        self.traits_changed(&changed)
    }

    /// Handles changes of any number of Services that select the same workloads as before.
    fn traits_changed(&mut self, changed: &[ServiceVersions]) -> Vec<FunctionId> {
        let versions = changed.concat();
        let uids: BTreeSet<_> = versions.iter().map(|facts| &facts.uid).collect();
        self.services_changed(&versions, |_, parsed| {
            parsed
                .services
                .iter()
                .any(|facts| uids.contains(&facts.uid))
        })
    }

    /// Updates and returns the functions that these `versions` of Services name or select. It scans
    /// their namespaces, so that the frequent changes of pods and replicas need no scan.
    fn services_changed(
        &mut self,
        versions: &[Arc<ServiceFacts>],
        is_selected: impl Fn(&Workload, &ParsedFunction) -> bool,
    ) -> Vec<FunctionId> {
        let mut affected: Vec<_> = versions
            .iter()
            .filter_map(|facts| facts.function.clone())
            .collect();

        let namespaces: BTreeSet<_> = versions.iter().map(|facts| &facts.namespace).collect();
        for namespace in namespaces {
            if self.namespaces.serves(namespace) {
                affected.extend(self.workloads.functions_where(namespace, &is_selected));
            }
        }

        // A function's port depends on the Services that select it.
        self.invalidate(&affected);
        affected
    }

    pub(crate) fn put_pod(&mut self, mut facts: PodFacts) -> Affected {
        self.pods.share_facts(&mut facts);

        let owner = facts.owner.clone();
        let mesh = facts.mesh;
        let former = self.pods.get(&facts.uid);
        let affected = if former == Some(&facts) {
            Affected::default()
        } else {
            Affected::pod_of(&self.workloads, &owner)
        };

        self.failures
            .note_eviction(&self.workloads, &self.pods, &facts);
        if let Some(former) = former {
            self.exclusions
                .remove_caller(&former.owner.caller_id(), &former.uid);
        }
        self.exclusions.add_caller(owner.caller_id(), &facts.uid);

        let port = parse::port_of(&self.workloads, &self.gateways, &facts);
        let port_use = parse::port_use(&self.workloads, &facts);
        self.pods.put(facts, port, port_use);
        self.meshes
            .update_workload(&self.workloads, &self.pods, &owner, mesh);
        affected
    }

    pub(crate) fn remove_pod(&mut self, uid: &Uid) -> Affected {
        let Some(pod) = self.pods.remove(uid) else {
            return Affected::default();
        };
        let owner = &pod.facts.owner;

        self.exclusions.remove_caller(&owner.caller_id(), uid);
        self.meshes
            .update_workload(&self.workloads, &self.pods, owner, pod.facts.mesh);
        Affected::pod_of(&self.workloads, owner)
    }

    /// Records the result of a probe, unless it is outdated.
    pub(crate) fn put_probe_result(&mut self, uid: &Uid, probe: ProbeResult) -> Affected {
        match self.pods.record_probe(uid, probe) {
            Some(pod) => Affected::pod_of(&self.workloads, &pod.owner),
            None => Affected::default(),
        }
    }

    /// Sets the time, and returns the workloads whose pods have reached a deadline.
    pub(crate) fn advance(&mut self, now: Instant, unix_secs: i64) -> Vec<Affected> {
        let owners = self.pods.advance(now, unix_secs);
        owners
            .iter()
            .filter_map(|owner| self.workloads.of_owner(owner))
            .map(|tracked| Affected::workload(tracked.workload.id.clone()))
            .collect()
    }

    /// Advances the checks of a function's pods, and returns whether one has changed.
    /// `thaw_status` looks up a pod by its name.
    pub(crate) fn check_thaws(
        &mut self,
        id: &FunctionId,
        thaw_status: impl Fn(&str) -> ThawStatus,
        now: Tick,
    ) -> bool {
        thaws::check_thaws(&self.workloads, &mut self.pods, id, thaw_status, now)
    }

    /// Looks for a gateway in a mesh after pods have changed. Returns the workloads whose plans may
    /// change.
    pub(crate) fn update_gateway_mesh(&mut self) -> Vec<FunctionId> {
        let owner = self.gateways.workload();
        let has_changed = self.meshes.update_gateways(&self.pods, owner);
        if !has_changed {
            return Vec::new();
        }
        self.workloads.ids()
    }

    /// Stores an autoscaler and returns the affected functions.
    pub(crate) fn put_autoscaler(&mut self, facts: AutoscalerFacts) -> Vec<FunctionId> {
        let targets = self.autoscalers.put(facts);
        targets.iter().map(PodOwner::id).collect()
    }

    pub(crate) fn remove_autoscaler(&mut self, uid: &Uid) -> Affected {
        Affected::function(self.autoscalers.remove(uid).map(|target| target.id()))
    }

    /// Stores the records of a namespace, and returns the workloads whose record has changed.
    pub(crate) fn put_records(&mut self, records: NamespaceRecords) -> Vec<FunctionId> {
        self.records.put(&mut self.workloads, records)
    }

    pub(crate) fn remove_records(&mut self, uid: &Uid) -> Vec<FunctionId> {
        self.records.remove(&mut self.workloads, uid)
    }

    /// Stores a claim, and returns the workloads that write to it.
    pub(crate) fn put_claim(&mut self, claim: ClaimFacts) -> Vec<FunctionId> {
        let affected = self.workloads.writing_to(&claim.id);
        self.claims.insert(claim);
        affected
    }

    pub(crate) fn remove_claim(&mut self, uid: &Uid) -> Vec<FunctionId> {
        match self.claims.remove(uid) {
            Some(claim) => self.workloads.writing_to(&claim),
            None => Vec::new(),
        }
    }

    /// Stores a budget and returns the affected functions.
    pub(crate) fn put_budget(&mut self, budget: BudgetFacts) -> Vec<FunctionId> {
        self.budgets.put(&self.workloads, budget)
    }

    /// Removes a budget and returns the affected functions.
    pub(crate) fn remove_budget(&mut self, uid: &Uid) -> Vec<FunctionId> {
        self.budgets.remove(&self.workloads, uid)
    }

    /// Stores an extension of the API server, or removes it if `extension` is `None`. Returns the
    /// affected functions.
    pub(crate) fn set_extension(
        &mut self,
        uid: &Uid,
        extension: Option<ExtensionFacts>,
    ) -> Vec<FunctionId> {
        self.extensions
            .set(&self.workloads, &self.services, uid, extension)
    }

    /// Returns the functions whose plans may have changed through policies since the last call.
    pub(crate) fn take_policy_changes(&mut self) -> Vec<FunctionId> {
        let affected = self.policies.take_changes(&self.workloads);
        for id in &affected {
            self.note_redefined(&id.namespace);
        }
        affected
    }

    /// Returns the functions whose unmatched exclusions may have changed since the last call.
    pub(crate) fn take_exclusion_changes(&mut self) -> Vec<FunctionId> {
        self.exclusions.take_changes(&self.workloads)
    }
}

/// Joins.
impl Index {
    /// Checks that a namespace, whether it is served yet or not, is within its budget of work.
    pub(crate) fn check_work(&self, namespace: &Arc<str>) -> Result<(), Excess> {
        work::check(self, namespace)
    }

    /// Returns the members whose plans may change with any other workload or Service.
    pub(crate) fn members_affected_by_others(&self, namespace: &str) -> Vec<FunctionId> {
        plans::members_affected_by_others(self, namespace)
    }

    fn first_outdated(&self, namespace: &str) -> Option<&FunctionId> {
        let first = self.outdated.range(FunctionId::new(namespace, "")..).next();
        first.filter(|id| *id.namespace == *namespace)
    }

    /// Returns whether a workload of this namespace without a spec is certainly neither a function
    /// nor a member.
    pub(crate) fn knows(&self, namespace: &str) -> bool {
        self.namespaces.knows(namespace)
            && !self.joining.contains_key(namespace)
            && self.first_outdated(namespace).is_none()
    }

    /// Returns the registry entry for a function, or `None` if there is no such function.
    pub(crate) fn report(&self, id: &FunctionId) -> Option<FunctionReport> {
        reports::report(self, id)
    }

    /// Resolves the plan of a function, or returns `None` if there is no such function.
    pub(crate) fn plan(&self, id: &FunctionId) -> Option<FunctionPlan> {
        plans::plan(self, id)
    }

    /// Returns the smallest change that lets `service` wake a function, or
    /// `None` if each would cause a conflict. Assumes that the gateways serve Services.
    pub(crate) fn wake_remedy(&self, id: &FunctionId, service: &str) -> Option<WakeRemedy> {
        remedies::wake_remedy(self, id, service)
    }

    /// Returns the name of a Service with a cluster IP that leads to a function's pods, unless only
    /// scrapers or the gateway have a reason to use it.
    pub(crate) fn service_for_clients(&self, id: &FunctionId) -> Option<&str> {
        remedies::service_for_clients(&self.workloads, id)
    }

    pub(crate) fn replicas(&self, id: &FunctionId) -> FunctionReplicas<'_> {
        FunctionReplicas::of(&self.workloads, &self.pods, id)
    }

    /// Returns whether a dependency of a function is ready, or `None` if it does not exist.
    pub(crate) fn dependency_ready(
        &self,
        function: &FunctionId,
        dependency: &Dependency,
    ) -> Option<bool> {
        match dependency {
            Dependency::Workload(name) => {
                self.workload_ready(&FunctionId::new(&function.namespace, name))
            }
            Dependency::Process(_) => None,
        }
    }

    /// Returns whether a workload has a ready replica to which its Services route, or `None` if
    /// there is no workload of this name.
    fn workload_ready(&self, id: &FunctionId) -> Option<bool> {
        routable::workload_ready(&self.workloads, &self.pods, &self.services, id)
    }

    /// Returns the owners of the pods that no gateway can stop, for each group that has any.
    pub(crate) fn unmanaged_owners(&self) -> BTreeMap<GroupId, Arc<[String]>> {
        let mut by_group = BTreeMap::new();
        for group in self.namespaces.groups() {
            let owners = unmanaged::owners(&self.workloads, &self.pods, &group.namespace);
            if !owners.is_empty() {
                by_group.insert(group, owners);
            }
        }
        by_group
    }

    /// Returns whether `SlimFaas/RelayedCallers` rejects an address that no pod has, and that
    /// `SlimFaas/NoWake` does not list either.
    pub(crate) fn is_unlisted_outsider(&self, spec: &FunctionSpec, address: IpAddr) -> bool {
        let Some(list) = spec.relayed_callers.limit() else {
            return false;
        };
        let mut networks = list.networks.iter().chain(&spec.passive_networks);
        let is_listed = networks.any(|network| network.contains(address));
        !is_listed && self.pods.all_at(address).next().is_none()
    }

    /// Returns why a workload lacks ready replicas at `now`, in Unix seconds.
    pub(crate) fn start_failure(&self, id: &FunctionId, now: i64) -> Option<StartFailure> {
        self.failures
            .start_failure(&self.workloads, &self.pods, id, now)
    }

    /// Returns the caller with this IP, or `None` if no pod has it or several pods share it.
    pub(crate) fn caller(&self, ip: IpAddr, gateway: ThisGateway<'_>) -> Option<Caller> {
        callers::caller(self, ip, gateway)
    }

    /// Returns the caller with this workload digest.
    pub(crate) fn identified(
        &self,
        workload: NameDigest,
        gateway: ThisGateway<'_>,
    ) -> Option<Caller> {
        callers::identified(self, workload, gateway)
    }

    /// Describes the pods of a workload that a node agent has named, if it has any.
    pub(crate) fn policy_caller(&self, workload: &FunctionId) -> Option<PolicyCaller> {
        callers::for_policies(self, workload)
    }

    /// Returns whether a pod or a Service of a restricted function or of a member has this address.
    pub(crate) fn leads_to_private_function(&self, ip: IpAddr) -> bool {
        callers::leads_to_private_function(self, ip)
    }

    /// Decides whether a client of the gateway could connect to the function's pods directly.
    pub(crate) fn check_policies(
        &self,
        query: PolicyQuery<'_>,
        gateway: ThisGateway<'_>,
    ) -> PolicyVerdict {
        self.policies.verdict(
            &self.namespaces,
            &self.workloads,
            &self.pods,
            query,
            gateway,
        )
    }

    /// Returns a problem for each name that a function excludes and no caller has. `known` describes
    /// the callers in the index.
    pub(crate) fn unmatched_exclusions(&self, id: &FunctionId, known: &str) -> Vec<Problem> {
        self.exclusions.unmatched(&self.workloads, id, known)
    }

    /// Returns the [`Self::unmatched_exclusions`] of a gateway, which watches pods and workloads.
    pub(crate) fn exclusion_problems(&self, id: &FunctionId) -> Vec<Problem> {
        let known = "a function, a SlimFaas job, or a workload that has pods in this namespace now";
        self.unmatched_exclusions(id, known)
    }

    /// Returns the names of the pods that the gateways' workload requests.
    pub(crate) fn desired_pods(&self, owner: &PodOwner) -> DesiredNodes {
        gateways::desired_pods(&self.workloads, &self.pods, owner)
    }

    /// Returns whether the gateways are leaving a namespace, and must put nothing to sleep there.
    pub(crate) fn is_uninstalling(&self, namespace: &str) -> bool {
        self.gateways.is_uninstalling(&self.workloads, namespace)
    }

    pub(crate) fn uninstall_marker(&self) -> Option<&UninstallMarker> {
        self.gateways.uninstall_marker(&self.workloads)
    }
}

#[cfg(test)]
mod tests;
