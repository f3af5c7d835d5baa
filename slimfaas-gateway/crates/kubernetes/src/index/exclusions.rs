//! Finds the exclusions that match no caller. Pure.

use std::collections::BTreeSet;

use slimfaas_config::annotations;
use slimfaas_kube_objects::object::Uid;
use slimfaas_model::access::visibility::ALL_WORKLOADS;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;

use super::multi_map::MultiMap;
use super::workloads::{TrackedWorkload, WorkloadIndex};

/// Maximum number of names that are reported for one function.
const UNMATCHED_MAX: usize = 8;

/// The names of callers, and the functions that exclude them.
#[derive(Default)]
pub(crate) struct Exclusions {
    /// The workloads and pods that call under each name.
    callers: MultiMap<FunctionId, Uid>,
    /// The jobs that are defined, and have pods only while they run.
    jobs: BTreeSet<FunctionId>,
    /// The workloads that exclude each name.
    excluders: MultiMap<FunctionId, Uid>,
    /// The workloads for which an excluded name has appeared or disappeared.
    outdated: BTreeSet<Uid>,
}

impl Exclusions {
    /// Records that the object `uid` calls under `name`.
    pub(crate) fn add_caller(&mut self, name: FunctionId, uid: &Uid) {
        self.note_if_unknown(&name);
        self.callers.insert(name, Uid::clone(uid));
    }

    pub(super) fn remove_caller(&mut self, name: &FunctionId, uid: &Uid) {
        self.callers.remove(name, uid);
        self.note_if_unknown(name);
    }

    /// Replaces the defined jobs.
    pub(crate) fn set_jobs(&mut self, jobs: BTreeSet<FunctionId>) {
        for name in jobs.symmetric_difference(&self.jobs) {
            self.outdated.extend(self.excluders.get(name).cloned());
        }
        self.jobs = jobs;
    }

    /// Records whether a workload is a caller. One without replicas that no gateway wakes is none:
    /// Argo Rollouts and Flagger leave such a Deployment beside pods with another name.
    pub(super) fn update_workload(&mut self, tracked: &TrackedWorkload) {
        let TrackedWorkload { workload, parsed } = tracked;
        if parsed.is_some() || workload.replicas_requested > 0 {
            self.add_caller(workload.id.clone(), &workload.uid);
        } else {
            self.remove_caller(&workload.id, &workload.uid);
        }
    }

    pub(super) fn add_workload(&mut self, tracked: &TrackedWorkload) {
        let uid = &tracked.workload.uid;
        self.update_workload(tracked);
        for name in excluded_by(tracked) {
            self.excluders.insert(name, Uid::clone(uid));
        }
    }

    pub(super) fn remove_workload(&mut self, tracked: &TrackedWorkload) {
        let uid = &tracked.workload.uid;
        for name in excluded_by(tracked) {
            self.excluders.remove(&name, uid);
        }
        self.remove_caller(&tracked.workload.id, uid);
    }

    /// Returns a problem for each name that a function excludes and no caller has. `known` describes
    /// the callers in the index.
    pub(super) fn unmatched(
        &self,
        workloads: &WorkloadIndex,
        id: &FunctionId,
        known: &str,
    ) -> Vec<Problem> {
        workloads
            .function(id)
            .into_iter()
            .flat_map(excluded_by)
            .filter(|excluded| !self.is_known(excluded))
            .take(UNMATCHED_MAX)
            .map(|excluded| annotations::unmatched_exclusion(&excluded.name, known))
            .collect()
    }

    /// Returns the functions whose unmatched exclusions may have changed since the last call.
    pub(super) fn take_changes(&mut self, workloads: &WorkloadIndex) -> Vec<FunctionId> {
        let outdated = std::mem::take(&mut self.outdated);
        outdated
            .iter()
            .filter_map(|uid| workloads.get(uid))
            .map(|tracked| tracked.workload.id.clone())
            .collect()
    }

    /// Returns the workloads and pods that call under a name.
    pub(super) fn calling_as(&self, name: &FunctionId) -> impl Iterator<Item = &Uid> {
        self.callers.get(name)
    }

    fn is_known(&self, name: &FunctionId) -> bool {
        self.callers.get(name).next().is_some() || self.jobs.contains(name)
    }

    fn note_if_unknown(&mut self, name: &FunctionId) {
        if !self.is_known(name) {
            self.outdated.extend(self.excluders.get(name).cloned());
        }
    }
}

fn excluded_by(tracked: &TrackedWorkload) -> impl Iterator<Item = FunctionId> {
    let names = tracked.parsed.iter();
    names
        .flat_map(|parsed| &parsed.spec.excluded_callers)
        .filter(|name| *name != ALL_WORKLOADS)
        .map(|name| FunctionId::new(&tracked.workload.id.namespace, name))
}
