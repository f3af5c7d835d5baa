//! Relates the resources of operators to the workloads that they own or scale.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_config::annotations;
use slimfaas_kube_objects::object::{PodOwner, Uid};
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::operator::{Controlled, OperatedState};

use super::multi_map::MultiMap;
use super::pods::PodIndex;
use super::tracked_pod::TrackedPod;
use super::workloads::ParsedFunction;

/// The namespace and the UID of a controller. An owner reference cannot cross namespaces.
type ControllerKey = (Arc<str>, Uid);

#[derive(Default)]
pub(crate) struct OperatorIndex {
    /// The resources of operators and the workloads with a controller, as their watches report them.
    objects: BTreeMap<Uid, Box<Workload>>,
    by_controller: MultiMap<ControllerKey, Uid>,
    /// The resources of autoscalers that may be paused.
    by_scale_target: MultiMap<PodOwner, Uid>,
    /// The functions that have changed through another object.
    changed: Vec<FunctionId>,
}

impl OperatorIndex {
    /// Stores or removes an object. Returns the other workloads that must be joined again.
    pub(super) fn set(&mut self, uid: &Uid, new: Option<&Workload>) -> Vec<Workload> {
        let old = self.objects.get(uid).cloned();
        let new = new.filter(|new| new.operator.is_some() || new.controller_uid.is_some());

        let mut resources = vec![uid];
        for version in old.as_deref().into_iter().chain(new) {
            resources.extend(&version.controller_uid);
            self.changed
                .extend(pausable_target(version).map(PodOwner::id));
        }

        let mut related = self.members_of(&resources);
        if let Some(old) = &old {
            self.remove(old);
        }
        if let Some(new) = new {
            self.insert(new);
        }
        related.extend(self.members_of(&resources));
        related.remove(uid);

        self.changed
            .extend(related.values().map(|workload| workload.id.clone()));
        related.into_values().collect()
    }

    fn insert(&mut self, object: &Workload) {
        if let Some(key) = controller_key(object) {
            self.by_controller.insert(key, Uid::clone(&object.uid));
        }
        if let Some(target) = pausable_target(object) {
            self.by_scale_target
                .insert(target.clone(), Uid::clone(&object.uid));
        }
        self.objects
            .insert(Uid::clone(&object.uid), Box::new(object.clone()));
    }

    fn remove(&mut self, object: &Workload) {
        if let Some(key) = controller_key(object) {
            self.by_controller.remove(&key, &object.uid);
        }
        if let Some(target) = pausable_target(object) {
            self.by_scale_target.remove(target, &object.uid);
        }
        self.objects.remove(&object.uid);
    }

    fn members_of(&self, resources: &[&Uid]) -> BTreeMap<Uid, Workload> {
        resources
            .iter()
            .filter_map(|resource| self.member_of(resource))
            .map(|member| (Uid::clone(&member.uid), member.clone()))
            .collect()
    }

    /// Returns the workload that stops through a resource, as its own watch has reported it.
    pub(crate) fn member_of(&self, resource: &Uid) -> Option<&Workload> {
        let state = self.objects.get(resource)?.operator.as_ref()?;
        if !state.may_stop || state.row.controls != Controlled::Workload {
            return None;
        }

        // One patch would stop several workloads at once, whatever their data and their callers.
        let key = (Arc::clone(&state.id.namespace), Uid::clone(resource));
        let mut owned = self.by_controller.get(&key);
        let (Some(only), None) = (owned.next(), owned.next()) else {
            return None;
        };

        // A function has its own rules for its replicas.
        let workload = self.objects.get(only)?;
        if annotations::is_function(&workload.function.as_ref()?.annotations)
            || workload.operator.is_some()
        {
            return None;
        }
        Some(workload)
    }

    /// Adds the state of the resource through which a workload stops, if there is one.
    pub(super) fn join(&self, workload: Workload) -> Workload {
        if let Some(controller) = &workload.controller_uid
            && self
                .member_of(controller)
                .is_some_and(|member| member.uid == workload.uid)
            && let Some(resource) = self.objects.get(controller)
        {
            return workload.stopped_through(resource);
        }
        workload
    }

    pub(super) fn has_pausable_autoscaler(&self, workload: &PodOwner) -> bool {
        self.by_scale_target.get(workload).next().is_some()
    }

    /// Returns the functions that have changed through another object since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<FunctionId> {
        std::mem::take(&mut self.changed)
    }
}

fn controller_key(workload: &Workload) -> Option<ControllerKey> {
    Some((
        Arc::clone(&workload.id.namespace),
        workload.controller_uid.clone()?,
    ))
}

/// Returns the workload that a resource scales, unless the resource must not be paused.
pub(crate) fn pausable_target(resource: &Workload) -> Option<&PodOwner> {
    let state = resource.operator.as_ref().filter(|state| state.may_stop)?;
    state.scale_target.as_ref()
}

/// Describes a member for the registry, if its operator stops it.
pub(super) fn operated_state(
    pods: &PodIndex,
    workload: &Workload,
    parsed: &ParsedFunction,
) -> Option<OperatedState> {
    // CloudNativePG leaves its condition as it is during a hibernation.
    let resource = workload.operator.as_ref()?;
    let is_ready = resource.is_ready && workload.replicas_requested > 0;
    let mut own_pods = pods.of_workload(workload).peekable();
    let are_pods_ready = own_pods.peek().is_some() && own_pods.all(TrackedPod::is_ready);

    // Each connection waits for a pod of its own role, so a broken replica need not delay it. Pods
    // without roles may need each other for a quorum.
    let serves_roles = !resource.row.role_labels.is_empty()
        && workload.replicas_requested > 0
        && lacks_only_broken_pods(pods, workload);

    let mut pods_by_service = BTreeMap::new();
    for service in &parsed.services {
        if workload.is_selected_by_role(service) {
            let names = pods
                .of_workload(workload)
                .filter(|pod| workload.has_selected_role(&pod.facts, service))
                .map(|pod| Arc::clone(&pod.facts.name));
            pods_by_service.insert(service.traits.name.as_str().into(), names.collect());
        }
    }
    Some(OperatedState {
        is_ready: is_ready || serves_roles,
        has_assigned_roles: resource.row.ready_condition.is_some() && is_ready && are_pods_ready,
        pods_by_service,
    })
}

/// Returns whether some pods of a workload are ready, and all others cannot start.
fn lacks_only_broken_pods(pods: &PodIndex, workload: &Workload) -> bool {
    let mut has_ready = false;
    let mut has_broken = false;
    for pod in pods.of_workload(workload) {
        match &pod.facts.failure {
            _ if pod.is_ready() => has_ready = true,
            Some(failure) if failure.is_broken() => has_broken = true,
            _ => return false,
        }
    }
    has_ready && has_broken
}
