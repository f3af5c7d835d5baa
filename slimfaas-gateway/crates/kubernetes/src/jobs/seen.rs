//! Derives the state of a run from its Job and pods. Pure.

use std::sync::Arc;

use k8s_openapi::api::batch::v1::Job;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::job::{RunState, millis_of_ticks};
use slimfaas_orchestrator::seen_runs::SeenRun;

use super::object;
use crate::pod::{PodFacts, PodOwner, Stage};

#[derive(Clone, Debug)]
pub(super) struct ObservedRun {
    pub(super) id: RunId,
    /// The Job, as the owner of the run's pods.
    pub(super) owner: PodOwner,
    pub(super) seen: SeenRun,
}

impl ObservedRun {
    /// Reads a run from its Job, or returns `None` if SlimFaas did not create the Job.
    pub(super) fn of(job: &Job) -> Option<Self> {
        let labels = job.metadata.labels.as_ref()?;
        let millis = |label: &str| {
            labels
                .get(label)
                .and_then(|ticks| ticks.parse().ok())
                .map_or(0, millis_of_ticks)
        };
        let ttl = job
            .spec
            .as_ref()
            .and_then(|spec| spec.ttl_seconds_after_finished)
            .unwrap_or_default();
        let ttl = u32::try_from(ttl)
            .unwrap_or_default()
            .saturating_sub(object::TTL_MARGIN_SECONDS);
        let is_held = job
            .metadata
            .annotations
            .iter()
            .flatten()
            .any(|(name, _)| name == object::HELD);
        let seen = SeenRun {
            job: FunctionId::new(
                job.metadata.namespace.as_deref()?,
                labels.get(object::JOB_NAME)?,
            ),
            state: state(job),
            failure: None,
            queued_ms: millis(object::QUEUED),
            started_ms: millis(object::STARTED),
            ttl_ms: u64::from(ttl) * 1000,
            is_leaving: job.metadata.deletion_timestamp.is_some(),
            held: job
                .metadata
                .uid
                .as_deref()
                .filter(|_| is_held)
                .map(Into::into),
        };
        let name = job.metadata.name.as_deref()?.into();
        let owner = PodOwner {
            namespace: Arc::clone(&seen.job.namespace),
            kind: "Job".into(),
            name,
        };
        Some(Self {
            id: RunId::parse(labels.get(object::RUN_ID)?)?,
            owner,
            seen,
        })
    }
}

/// Derives the state from a Job's status. Only the conditions show that it has ended: a failed pod
/// may be retried.
fn state(job: &Job) -> RunState {
    let Some(status) = &job.status else {
        return RunState::Pending;
    };
    let condition = |kind: &str| {
        status
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == kind && condition.status == "True")
    };
    if condition("Complete").is_some() {
        return RunState::Succeeded;
    }
    if let Some(failed) = condition("Failed") {
        let reason = failed.reason.clone().unwrap_or_else(|| "Failed".to_owned());
        let message = failed
            .message
            .as_deref()
            .map_or_else(String::new, |message| format!(": {message}"));
        return RunState::Failed(format!("{reason}{message}"));
    }
    if status.active.unwrap_or(0) > 0 {
        RunState::Running
    } else {
        RunState::Pending
    }
}

pub(super) fn with_pods<'a>(state: RunState, pods: impl Iterator<Item = &'a PodFacts>) -> RunState {
    let mut shown = None;
    for pod in pods {
        match &pod.stage {
            Stage::Running => return RunState::Running,
            Stage::Failing(reason)
                if matches!(
                    &**reason,
                    "ImagePullBackOff" | "ErrImagePull" | "InvalidImageName"
                ) =>
            {
                shown = Some(RunState::ImagePullBackOff);
            }
            Stage::Pending(_) | Stage::Scheduled | Stage::Failing(_) => {
                shown = shown.or(Some(RunState::Pending));
            }
            Stage::Terminating | Stage::Ended => {}
        }
    }
    shown.unwrap_or(state)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn job_ends_with_a_condition() {
        let check = |status: Value, expected: RunState| {
            let labels = json!({"slimfaas-job-name": "report", "slimfaas-job-element-id": "0190a6b0-0000-7000-8000-000000000001"});
            let job = json!({"metadata": {"namespace": "demo", "name": "run", "labels": labels}, "status": status});
            let run = ObservedRun::of(&serde_json::from_value(job).expect("a Job")).expect("a run");
            assert_eq!(run.seen.state, expected, "{status}");
        };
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
        let failed = json!({"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded", "message": "too often"});
        check(
            json!({"conditions": [failed]}),
            RunState::Failed("BackoffLimitExceeded: too often".to_owned()),
        );
    }

    #[test]
    fn pods_refine_the_state() {
        let pod = |state: Value| {
            let container = json!({"name": "report", "ready": false, "restartCount": 0, "image": "", "imageID": "", "state": state});
            let pod = json!({
                "metadata": {"uid": "u", "namespace": "demo", "name": "report-x"},
                "spec": {"nodeName": "n", "containers": [{"name": "report"}]},
                "status": {"phase": "Pending", "containerStatuses": [container]},
            });
            PodFacts::of(&serde_json::from_value::<Pod>(pod).expect("a pod")).expect("complete")
        };
        let waiting = |reason: &str| pod(json!({"waiting": {"reason": reason}}));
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
