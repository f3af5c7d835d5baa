//! Describes the sleep, the rollout and the Jobs of a function.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::record::WorkloadRecord;
use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_model::group::GroupId;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_model::workload::{RecordedSleep, Rollout, WorkloadState};

use super::Index;
use crate::record_rules;

/// The facts about functions that `sleep::reconciler` determines.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct ReconcilerFindings {
    /// The template that does not start, by workload.
    pub(crate) failed_rollouts: BTreeMap<Uid, TemplateHash>,
    /// The name of one unfinished Job, by group.
    pub(crate) running_jobs: BTreeMap<GroupId, Arc<str>>,
}

impl Index {
    /// Returns all workloads, with the spec of those that are functions or members.
    pub(crate) fn workloads(&self) -> impl Iterator<Item = (&Workload, Option<&FunctionSpec>)> {
        self.workloads.values().map(|tracked| {
            let workload = &tracked.workload;
            let spec = self
                .function(&workload.id)
                .filter(|function| function.workload.uid == workload.uid)
                .and_then(|function| function.parsed.as_ref())
                .map(|parsed| &*parsed.spec);
            (workload, spec)
        })
    }

    /// Returns whether the gateways' workload is marked for removal, or is gone already.
    pub(crate) fn is_uninstalling(&self) -> bool {
        let Some(owner) = &self.gateway_workload else {
            return false;
        };
        match self.workload_of(owner) {
            Some(tracked) => tracked.workload.is_uninstalling,
            None => owner.workload_kind().is_some(),
        }
    }

    /// Stores a record that the API server has accepted, unless the watch is already past the
    /// `resource_version` to which it was written.
    pub(crate) fn set_record(
        &mut self,
        uid: &Uid,
        resource_version: Option<&str>,
        record: Option<WorkloadRecord>,
    ) {
        if let Some(tracked) = self.workloads.get_mut(uid)
            && tracked.workload.resource_version.as_deref() == resource_version
        {
            tracked.workload.stored_record.clone_from(&record);
            tracked.workload.record = record;
        }
    }

    /// Returns the state of a function's workload, without its routable replicas.
    pub(super) fn workload_state(&self, workload: &Workload, spec: &FunctionSpec) -> WorkloadState {
        let sleep = record_rules::current_sleep(workload, spec).map(|sleep| RecordedSleep {
            replicas: sleep.from,
            since: sleep.since,
        });

        let failed_template = self.findings.failed_rollouts.get(&workload.uid);
        let rollout = match record_rules::rollout(workload, spec) {
            Rollout::Unfinished if failed_template == Some(&workload.template) => Rollout::Failed,
            rollout => rollout,
        };

        let running_job = spec.group.clone().and_then(|name| {
            let namespace = Arc::clone(&workload.id.namespace);
            self.findings.running_jobs.get(&GroupId { namespace, name })
        });

        WorkloadState {
            sleep,
            is_stopped_by_owner: record_rules::is_stopped_by_owner(workload, spec),
            rollout,
            running_job: running_job.cloned(),
            lost_pods: self.lost_pods(workload, spec),
            can_surge: workload.can_surge,
            ..WorkloadState::default()
        }
    }
}
