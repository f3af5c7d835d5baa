//! Describes the sleep, the rollout and the Jobs of a function.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::rollout::TemplateHash;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::scaling::workload::{RecordedSleep, Rollout, WorkloadState};
use slimfaas_model::spec::FunctionSpec;

use crate::record_rules;

/// The facts about functions that `sleep::reconciler` determines.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct ReconcilerFindings {
    /// The template that does not start, by workload.
    pub(crate) failed_rollouts: BTreeMap<Uid, TemplateHash>,
    /// The name of one unfinished Job, by group.
    pub(crate) running_jobs: BTreeMap<GroupId, Arc<str>>,
}

/// Returns the state of a function's workload, without the counts of its pods.
pub(super) fn workload_state(
    findings: &ReconcilerFindings,
    workload: &Workload,
    spec: &FunctionSpec,
) -> WorkloadState {
    let sleep = record_rules::current_sleep(workload, spec).map(|sleep| RecordedSleep {
        replicas: sleep.from,
        since: sleep.since,
    });

    let failed_template = findings.failed_rollouts.get(&workload.uid);
    let rollout = match record_rules::rollout(workload, spec) {
        Rollout::Unfinished if failed_template == Some(&workload.template) => Rollout::Failed,
        rollout => rollout,
    };

    let running_job = spec.group.clone().and_then(|name| {
        let namespace = Arc::clone(&workload.id.namespace);
        findings.running_jobs.get(&GroupId { namespace, name })
    });

    WorkloadState {
        sleep,
        is_stopped_by_owner: record_rules::is_stopped_by_owner(workload, spec),
        rollout,
        running_job: running_job.cloned(),
        can_surge: workload.can_surge,
        ..WorkloadState::default()
    }
}
