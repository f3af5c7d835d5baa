//! Holds the records of each namespace, and describes the sleep, the rollout and the Jobs of a function.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_kube_objects::kinds::SleepKind;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, ObjectRecord};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::scaling::workload::{RecordedSleep, ReleaseJob, Rollout, WorkloadState};
use slimfaas_model::spec::FunctionSpec;

use super::Index;
use super::workloads::WorkloadIndex;
use crate::record_rules::{self, OwnerStop};
use crate::rollout_rules;

/// The records, by namespace. Each workload has a copy of its own.
#[derive(Default)]
pub(crate) struct RecordIndex(BTreeMap<Arc<str>, NamespaceRecords>);

impl RecordIndex {
    pub(super) fn put(
        &mut self,
        workloads: &mut WorkloadIndex,
        records: NamespaceRecords,
    ) -> Vec<FunctionId> {
        let namespace = Arc::clone(&records.namespace);
        self.0.insert(Arc::clone(&namespace), records);
        self.update_workloads(workloads, &namespace)
    }

    pub(super) fn remove(&mut self, workloads: &mut WorkloadIndex, uid: &Uid) -> Vec<FunctionId> {
        let removed = self
            .0
            .extract_if(.., |_, records| records.uid == *uid)
            .next();
        match removed {
            Some((namespace, _)) => self.update_workloads(workloads, &namespace),
            None => Vec::new(),
        }
    }

    /// Returns the workloads whose record has changed.
    fn update_workloads(&self, workloads: &mut WorkloadIndex, namespace: &str) -> Vec<FunctionId> {
        let mut changes = Vec::new();
        let mut affected = Vec::new();
        for tracked in workloads.in_namespace(namespace) {
            let workload = &tracked.workload;
            let record = self.of_workload(workload);
            if record != workload.record.as_ref() {
                changes.push((Uid::clone(&workload.uid), record.cloned()));
                affected.push(workload.id.clone());
            }
        }

        for (uid, record) in changes {
            workloads.set_record(&uid, record);
        }
        affected
    }

    pub(super) fn of_workload(&self, workload: &Workload) -> Option<&ObjectRecord> {
        let (kind, id) = workload.recorded_as();
        self.get(kind, id)
    }

    pub(crate) fn get(&self, kind: SleepKind, id: &FunctionId) -> Option<&ObjectRecord> {
        let records = self.0.get(&id.namespace)?;
        records.by_key.get(&kind.record_key(&id.name))
    }

    /// Returns the keys of the records that the installation in `gateway` has in a namespace.
    pub(crate) fn keys(&self, namespace: &str, gateway: &str) -> impl Iterator<Item = &str> {
        let records = self.0.get(namespace).into_iter();
        records
            .flat_map(|records| &records.by_key)
            .filter(move |(_, record)| record.gateway == gateway)
            .map(|(key, _)| key.as_str())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &NamespaceRecords> {
        self.0.values()
    }
}

/// The facts about functions that `sleep::reconciler` determines.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct ReconcilerFindings {
    /// The members whose operator does not act on their stop.
    pub(crate) stalled_stops: BTreeSet<Uid>,
    pub(crate) jobs: BTreeMap<GroupId, GroupJobs>,
    /// The CronJobs of dry runs that would be suspended, and would have no Job left.
    pub(crate) assumed_suspensions: BTreeSet<FunctionId>,
    /// The owners of the pods that no gateway can stop, by group.
    pub(crate) unmanaged_owners: BTreeMap<GroupId, Arc<[String]>>,
    /// The sentences about stops and restores that have failed. Only the leader has any.
    pub(crate) failed_writes: BTreeMap<WriteSubject, Arc<str>>,
}

/// The entry of the status that shows a failed write.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WriteSubject {
    Function(FunctionId),
    /// The group of a CronJob.
    Group(GroupId),
}

/// The Jobs and CronJobs of one group, as [`WorkloadState`] describes them.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct GroupJobs {
    pub(crate) running: Option<Arc<str>>,
    pub(crate) daily: Option<Arc<str>>,
    pub(crate) release: Option<ReleaseJob>,
    pub(crate) stuck: Option<Arc<str>>,
    pub(crate) skipped: Vec<Arc<str>>,
}

/// Returns the state of a function's workload, without the counts of its pods.
pub(super) fn workload_state(
    index: &Index,
    workload: &Workload,
    spec: &FunctionSpec,
) -> WorkloadState {
    let Index { findings, pods, .. } = index;
    let sleep = record_rules::current_sleep(workload, spec).map(|sleep| RecordedSleep {
        replicas: sleep.from,
        since: sleep.since,
        forced: sleep.forced,
    });

    let owner_stop = record_rules::owner_stop(workload, spec);
    let rollout = if owner_stop.is_some() {
        Rollout::Dormant
    } else {
        rollout_rules::rollout(workload)
    };

    let excludes_overlap = index.claims.excludes_overlap(workload);
    let is_stopping =
        workload.replicas_requested == 0 && pods.of_workload(workload).next().is_some();
    let awaits_operator =
        workload.operator.is_some() && !findings.stalled_stops.contains(&workload.uid);
    let would_overlap = is_stopping && (excludes_overlap || awaits_operator);
    let terminating_until = pods
        .of_workload(workload)
        .filter_map(|pod| pod.facts.terminating_until)
        .max();

    let group = spec.group.clone().map(|name| {
        let namespace = Arc::clone(&workload.id.namespace);
        GroupId { namespace, name }
    });
    let jobs = group.as_ref().and_then(|group| findings.jobs.get(group));
    let jobs = jobs.cloned().unwrap_or_default();
    let unmanaged_owners = group
        .as_ref()
        .and_then(|group| findings.unmanaged_owners.get(group));

    let own_subject = WriteSubject::Function(workload.id.clone());
    let mut subjects = std::iter::once(own_subject).chain(group.map(WriteSubject::Group));
    let failed_write = subjects.find_map(|subject| findings.failed_writes.get(&subject));

    WorkloadState {
        sleep,
        is_stopped_by_owner: owner_stop == Some(OwnerStop::Confirmed),
        rollout,
        has_old_pods: rollout_rules::has_old_pods(workload),
        has_fallback: rollout_rules::has_fallback(workload, excludes_overlap),
        startup_limit: workload.startup_limit,
        awaits_stop: would_overlap || owner_stop == Some(OwnerStop::Suspected),
        terminating_until,
        running_job: jobs.running,
        daily_job: jobs.daily,
        release_job: jobs.release,
        stuck_job: jobs.stuck,
        skipped_cron_jobs: jobs.skipped,
        unmanaged_owners: unmanaged_owners.cloned().unwrap_or_default(),
        failed_write: failed_write.cloned(),
        can_surge: workload.can_surge,
        gitops: workload.lifecycle.gitops,
        ..WorkloadState::default()
    }
}
