//! Derives the state of a run from its Job and pods. Pure.

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus};
use kube::ResourceExt;
use slimfaas_kube_objects::object::{JOB, PodOwner};
use slimfaas_kube_objects::pod::{PodFacts, Stage};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunState, millis_of_ticks};
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::SeenRun;

use super::object;
use crate::index::Index;

/// Reasons of a waiting container whose image cannot be pulled.
const IMAGE_ERRORS: [&str; 3] = ["ImagePullBackOff", "ErrImagePull", "InvalidImageName"];

#[derive(Clone, Debug)]
pub(crate) struct ObservedRun {
    pub(super) name: RunName,
    /// The Job, as the owner of the run's pods.
    pub(super) owner: PodOwner,
    pub(super) seen: SeenRun,
}

impl ObservedRun {
    /// Reads a run from its Job, or returns `None` if SlimFaas did not create the Job.
    pub(super) fn of(job: &Job) -> Option<Self> {
        let namespace = job.metadata.namespace.as_deref()?;
        let object_name = job.metadata.name.as_deref()?;
        let labels = job.labels();
        let definition_name = labels.get(object::JOB_NAME)?;
        let run_id_label = labels.get(object::RUN_ID)?;
        let id = RunId::parse(run_id_label)?;

        // Requests name the Job of a run, so one with another name could never be removed.
        let name = RunName {
            id,
            job: FunctionId::new(namespace, definition_name),
        };
        if name.text() != object_name {
            return None;
        }

        // A held Job is suspended until the Raft log confirms its run.
        let held_uid = if job.annotations().contains_key(object::HELD) {
            job.metadata.uid.as_deref()
        } else {
            None
        };

        let seen = SeenRun {
            state: state(job),
            failure: None,
            queued_ms: label_millis(job, object::QUEUED),
            started_ms: label_millis(job, object::STARTED),
            ttl_ms: requested_ttl_millis(job),
            is_leaving: job.metadata.deletion_timestamp.is_some(),
            held: held_uid.map(Into::into),
        };

        Some(Self {
            name,
            owner: PodOwner::new(namespace, JOB, object_name),
            seen,
        })
    }

    /// Returns the run of the Job with this UID, with what its pods and Events add.
    pub(super) fn refined(&self, uid: &str, index: &Index) -> SeenRun {
        let mut seen = self.seen.clone();
        seen.failure = index.failures.job_failure(&index.pods, uid, &self.owner);

        // Only the pods show what a run waits for.
        if seen.state == RunState::Pending || seen.state == RunState::Running {
            seen.state = with_pods(seen.state, index.pods.owned_by(&self.owner));
        }
        seen
    }
}

/// Reads a label with .NET ticks as Unix milliseconds; zero if it is missing.
fn label_millis(job: &Job, label: &str) -> u64 {
    job.labels()
        .get(label)
        .and_then(|ticks| ticks.parse().ok())
        .map_or(0, millis_of_ticks)
}

/// Returns the time to live that the run asked for, without the margin that its Job has.
fn requested_ttl_millis(job: &Job) -> u64 {
    let with_margin = job
        .spec
        .as_ref()
        .and_then(|spec| spec.ttl_seconds_after_finished);
    let seconds = object::unsigned(with_margin)
        .unwrap_or(0)
        .saturating_sub(object::TTL_MARGIN_SECONDS);
    u64::from(seconds) * 1000
}

/// Derives the state from a Job's status. Only the conditions show that it has ended: a failed pod
/// may be retried.
fn state(job: &Job) -> RunState {
    let Some(status) = &job.status else {
        return RunState::Pending;
    };

    if true_condition(status, "Complete").is_some() {
        return RunState::Succeeded;
    }
    if let Some(failed) = true_condition(status, "Failed") {
        let reason = failed.reason.as_deref().unwrap_or("Failed");
        return match &failed.message {
            Some(message) => RunState::Failed(format!("{reason}: {message}")),
            None => RunState::Failed(reason.to_owned()),
        };
    }

    if status.active.unwrap_or(0) > 0 {
        RunState::Running
    } else {
        RunState::Pending
    }
}

fn true_condition<'a>(status: &'a JobStatus, kind: &str) -> Option<&'a JobCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind && condition.status == "True")
}

fn with_pods<'a>(state: RunState, pods: impl Iterator<Item = &'a PodFacts>) -> RunState {
    let mut waiting = None;
    for pod in pods {
        match &pod.stage {
            Stage::Running => return RunState::Running,
            Stage::Failing(reason) if IMAGE_ERRORS.contains(&reason.as_str()) => {
                waiting = Some(RunState::ImagePullBackOff);
            }
            Stage::Pending(_) | Stage::Scheduled | Stage::Failing(_) => {
                waiting = waiting.or(Some(RunState::Pending));
            }
            Stage::Terminating | Stage::Ended => {}
        }
    }
    waiting.unwrap_or(state)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    fn metadata() -> Value {
        let name = RunName {
            id: RunId([1; 16]),
            job: FunctionId::new("demo", "report"),
        };
        let labels = json!({
            "slimfaas-job-name": "report",
            "slimfaas-job-element-id": name.id.to_string(),
        });
        json!({"namespace": "demo", "name": name.text(), "labels": labels})
    }

    #[track_caller]
    fn check(status: Value, expected: RunState) {
        let job = json!({"metadata": metadata(), "status": status});

        let run = ObservedRun::of(&decoded(&job)).expect("a run");
        assert_eq!(run.seen.state, expected, "{status}");
    }

    #[test]
    fn a_job_with_the_labels_of_a_run_and_another_name_is_no_run() {
        let mut job = json!({"metadata": metadata()});
        assert!(ObservedRun::of(&decoded(&job)).is_some());

        job["metadata"]["name"] = json!("copy");
        assert!(ObservedRun::of(&decoded(&job)).is_none());
    }

    #[test]
    fn a_job_is_not_the_run_of_another_namespace() {
        let job = json!({"metadata": metadata()});
        let run = ObservedRun::of(&decoded(&job)).expect("a run");

        for (namespace, expected) in [("demo", true), ("shop", false)] {
            let name = RunName {
                id: run.name.id,
                job: FunctionId::new(namespace, "report"),
            };
            assert_eq!(run.name == name, expected, "{namespace}");
        }
    }

    #[test]
    fn job_ends_with_a_condition() {
        check(json!({}), RunState::Pending);
        check(json!({"active": 1, "failed": 1}), RunState::Running);
        check(json!({"failed": 1}), RunState::Pending);
        check(
            json!({"conditions": [{"type": "Complete", "status": "False"}]}),
            RunState::Pending,
        );
        check(
            json!({"conditions": [{"type": "Complete", "status": "True"}], "succeeded": 1}),
            RunState::Succeeded,
        );

        let failed = json!({
            "type": "Failed", "status": "True",
            "reason": "BackoffLimitExceeded", "message": "too often",
        });
        check(
            json!({"conditions": [failed]}),
            RunState::Failed("BackoffLimitExceeded: too often".to_owned()),
        );
    }

    fn pod(state: Value) -> PodFacts {
        let container = json!({"name": "report", "ready": false, "state": state});
        let pod = json!({
            "metadata": {"uid": "u", "namespace": "demo", "name": "report-x"},
            "spec": {"nodeName": "n", "containers": [{"name": "report"}]},
            "status": {"phase": "Pending", "containerStatuses": [container]},
        });
        PodFacts::of(&decoded(&pod)).expect("complete")
    }

    fn waiting(reason: &str) -> PodFacts {
        pod(json!({"waiting": {"reason": reason}}))
    }

    #[test]
    fn pods_refine_the_state() {
        let check = |pods: &[PodFacts], expected: RunState| {
            assert_eq!(
                with_pods(RunState::Running, pods.iter()),
                expected,
                "{pods:?}"
            );
        };

        check(&[], RunState::Running);
        check(&[waiting("ContainerCreating")], RunState::Pending);
        check(&[waiting("ErrImagePull")], RunState::ImagePullBackOff);
        check(
            &[waiting("ImagePullBackOff"), pod(json!({"running": {}}))],
            RunState::Running,
        );
    }
}
