//! Holds the workloads, and decides which of those with the same name is the function.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{ObjectRecord, TemplateRecord};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::problem::Problem;
use slimfaas_model::spec::FunctionSpec;

use super::multi_map::MultiMap;

pub(super) struct TrackedWorkload {
    pub(super) workload: Workload,
    /// `None` if the workload is neither a function nor a member.
    pub(super) parsed: Option<ParsedFunction>,
}

impl TrackedWorkload {
    pub(super) fn has_routes(&self) -> bool {
        self.parsed
            .as_ref()
            .is_some_and(|parsed| parsed.spec.has_routes)
    }
}

/// The facts about a function that change only with its annotations, ports and Services.
#[derive(Clone)]
pub(super) struct ParsedFunction {
    pub(super) spec: Arc<FunctionSpec>,
    pub(super) problems: Vec<Problem>,
    /// The Services that select the pod template.
    pub(super) services: Vec<Arc<ServiceFacts>>,
    /// The gateway's URL template names a Service instead of a pod.
    pub(super) is_called_through_service: bool,
}

/// The difference between a version of a workload and the stored one.
pub(super) enum WorkloadChange {
    None,
    /// Only facts that need no parsing differ, such as the replicas. Most updates are of this kind.
    State,
    /// The workload is new, or its annotations, pods or pod labels differ.
    Definition,
}

/// The workloads of all kinds, whether they are functions or not.
#[derive(Default)]
pub(crate) struct WorkloadIndex {
    /// Boxed, since the nodes of a B-tree are often half empty.
    by_uid: BTreeMap<Uid, Box<TrackedWorkload>>,
    by_id: MultiMap<FunctionId, Uid>,
}

impl WorkloadIndex {
    /// Adds the gateway's own writes to a version from a watch, which may not show them yet.
    /// Returns how the result differs from the stored version.
    pub(super) fn merge_own_writes(&self, workload: &mut Workload) -> WorkloadChange {
        let Some(tracked) = self.get(&workload.uid) else {
            return WorkloadChange::Definition;
        };
        let stored = &tracked.workload;
        workload.observed_template = stored.observed_template;
        if workload.template != stored.template {
            workload.observed_template.failed = None;
        }

        // The spec in a status-only update may predate a scale request that is already stored
        // here, so the stored replicas are kept.
        let is_status_update =
            stored.generation.is_some() && stored.generation == workload.generation;
        // An operator's resource may stop by an annotation, which leaves the generation as it is.
        if is_status_update && stored.operator.is_none() && workload.operator.is_none() {
            workload.replicas_requested = stored.replicas_requested;
            workload.replicas_manager = stored.replicas_manager.clone();
        }

        if *stored == *workload {
            WorkloadChange::None
        } else if stored.is_same_function(workload) {
            WorkloadChange::State
        } else {
            WorkloadChange::Definition
        }
    }

    pub(super) fn put(&mut self, tracked: TrackedWorkload) {
        let uid = Uid::clone(&tracked.workload.uid);
        self.by_id
            .insert(tracked.workload.id.clone(), Uid::clone(&uid));
        self.by_uid.insert(uid, Box::new(tracked));
    }

    /// Replaces a stored workload after a [`WorkloadChange::State`], and keeps what was parsed.
    pub(super) fn update_state(&mut self, workload: Workload) -> Option<&TrackedWorkload> {
        let tracked = self.by_uid.get_mut(&workload.uid)?;
        tracked.workload = workload;
        Some(tracked)
    }

    pub(super) fn remove(&mut self, uid: &Uid) -> Option<TrackedWorkload> {
        let removed = *self.by_uid.remove(uid)?;
        self.by_id.remove(&removed.workload.id, uid);
        Some(removed)
    }

    /// Records a replica count that the API server has accepted, unless the watch is already past
    /// `generation`.
    pub(crate) fn set_requested(&mut self, uid: &Uid, generation: Option<i64>, replicas: u32) {
        if let Some(tracked) = self.by_uid.get_mut(uid)
            && tracked.workload.generation == generation
        {
            tracked.workload.replicas_manager = None;
            tracked.workload.replicas_requested = replicas;
        }
    }

    pub(super) fn set_record(&mut self, uid: &Uid, record: Option<ObjectRecord>) {
        if let Some(tracked) = self.by_uid.get_mut(uid) {
            tracked.workload.record = record;
        }
    }

    /// Records the outcome of a rollout.
    pub(crate) fn note_rollout(&mut self, uid: &Uid, outcome: TemplateRecord) {
        if let Some(tracked) = self.by_uid.get_mut(uid) {
            tracked.workload.observed_template = outcome;
        }
    }

    /// Returns the workloads that mount a claim for writing.
    pub(super) fn writing_to(&self, claim: &FunctionId) -> Vec<FunctionId> {
        let name = claim.name.to_string();
        self.in_namespace(&claim.namespace)
            .filter(|tracked| tracked.workload.writable_claims.contains(&name))
            .map(|tracked| tracked.workload.id.clone())
            .collect()
    }

    /// Returns whether a workload of this kind and name exists.
    pub(crate) fn contains(&self, kind: WorkloadKind, id: &FunctionId) -> bool {
        self.named(id).any(|tracked| tracked.workload.kind == kind)
    }

    pub(crate) fn with_uid(&self, uid: &Uid) -> Option<&Workload> {
        self.get(uid).map(|tracked| &tracked.workload)
    }

    pub(super) fn get(&self, uid: &Uid) -> Option<&TrackedWorkload> {
        self.by_uid.get(uid).map(Box::as_ref)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &TrackedWorkload> {
        self.by_uid.values().map(Box::as_ref)
    }

    /// Returns the IDs of all workloads.
    pub(crate) fn ids(&self) -> Vec<FunctionId> {
        self.by_id.keys().cloned().collect()
    }

    /// Returns all workloads, with the spec of those that are functions or members.
    pub(crate) fn with_specs(&self) -> impl Iterator<Item = (&Workload, Option<&FunctionSpec>)> {
        self.iter().map(|tracked| {
            let workload = &tracked.workload;
            let spec = self
                .function(&workload.id)
                .filter(|function| function.workload.uid == workload.uid)
                .and_then(|function| function.parsed.as_ref())
                .map(|parsed| &*parsed.spec);
            (workload, spec)
        })
    }

    pub(super) fn in_namespace<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a TrackedWorkload> {
        self.by_id
            .starting_at(FunctionId::new(namespace, ""))
            .take_while(move |(id, _)| *id.namespace == *namespace)
            .filter_map(|(_, uid)| self.get(uid))
    }

    /// Returns the workloads of all kinds that have this name.
    pub(super) fn named<'a>(
        &'a self,
        id: &FunctionId,
    ) -> impl Iterator<Item = &'a TrackedWorkload> + use<'a> {
        self.by_id.get(id).filter_map(|uid| self.get(uid))
    }

    pub(super) fn of_owner(&self, owner: &PodOwner) -> Option<&TrackedWorkload> {
        self.named(&owner.id())
            .find(|tracked| tracked.workload.kind.as_str() == &*owner.kind)
    }

    /// Returns the function of this name. A member without routes never takes the name from a
    /// function, even if it is older.
    pub(super) fn function(&self, id: &FunctionId) -> Option<&TrackedWorkload> {
        self.named(id)
            .filter(|tracked| tracked.parsed.is_some())
            .min_by_key(|tracked| (!tracked.has_routes(), tracked.workload.precedence()))
    }

    /// Returns the workload that is the function of this name.
    pub(crate) fn function_workload(&self, id: &FunctionId) -> Option<&Workload> {
        self.function(id).map(|tracked| &tracked.workload)
    }

    pub(super) fn parsed_function(&self, id: &FunctionId) -> Option<&ParsedFunction> {
        self.function(id)?.parsed.as_ref()
    }

    pub(super) fn function_of(&self, pod: &PodFacts) -> Option<&ParsedFunction> {
        self.of_owner(&pod.owner)?.parsed.as_ref()
    }

    /// Returns the functions and members of a namespace that meet a `condition`.
    pub(super) fn functions_where(
        &self,
        namespace: &str,
        condition: impl Fn(&Workload, &ParsedFunction) -> bool,
    ) -> Vec<FunctionId> {
        function_ids(self.in_namespace(namespace).filter(|tracked| {
            let parsed = tracked.parsed.as_ref();
            parsed.is_some_and(|parsed| condition(&tracked.workload, parsed))
        }))
    }

    /// Returns the configuration problems of each function workload with this name. The conflicts
    /// of the plan are not among them.
    pub(crate) fn problems(&self, id: &FunctionId) -> Vec<(&Workload, Vec<Problem>)> {
        let Some(function) = self.function_workload(id) else {
            return Vec::new();
        };

        let mut all = Vec::new();
        for TrackedWorkload { workload, parsed } in self.named(id) {
            let problems = match parsed {
                Some(parsed) if workload.uid == function.uid => parsed.problems.clone(),
                Some(parsed) if !parsed.spec.has_routes => vec![member_hidden_by(function)],
                Some(_) => vec![name_taken_by(function)],
                None => continue,
            };
            all.push((workload, problems));
        }
        all
    }
}

/// Returns the IDs of those `workloads` that are functions or members.
pub(super) fn function_ids<'a>(
    workloads: impl Iterator<Item = &'a TrackedWorkload>,
) -> Vec<FunctionId> {
    workloads
        .filter(|tracked| tracked.parsed.is_some())
        .map(|tracked| tracked.workload.id.clone())
        .collect()
}

fn member_hidden_by(function: &Workload) -> Problem {
    let kind = function.kind.as_str();
    let message = format!("a {kind} has the same name, so this workload never sleeps: rename it");
    Problem::new("metadata.name", message)
}

fn name_taken_by(function: &Workload) -> Problem {
    let message = format!(
        "the {} of this name is older and is the function {}; this one is not used: rename it",
        function.kind.as_str(),
        function.id.name
    );
    Problem::new("metadata.name", message)
}
