//! Decides whether a workload is a worker, a server or a store.

use super::input::{PlanInput, WorkloadTraits};
use crate::scaling::group::MemberRole;

/// Words in the names of workloads that process jobs.
const WORKER_WORDS: &[&str] = &[
    "celery",
    "consumer",
    "consumers",
    "jobservice",
    "resque",
    "runner",
    "sidekiq",
    "worker",
    "workers",
];

/// Last words of names that outweigh [`WORKER_WORDS`], as in `celery-flower`.
const SERVER_WORDS: &[&str] = &[
    "api", "exporter", "flower", "frontend", "server", "ui", "web",
];

pub(super) fn resolve(input: &PlanInput<'_>) -> MemberRole {
    let Some(workload) = input.workload else {
        return MemberRole::Server;
    };

    match workload.pod.role {
        Some(role) => role,
        None if is_worker(input, workload) => MemberRole::Worker,
        None if workload.lifecycle.has_stable_pods => MemberRole::Store,
        None => MemberRole::Server,
    }
}

/// Returns whether a worker may use a longer grace period to finish a job.
pub(super) fn needs_draining(workload: WorkloadTraits<'_>) -> bool {
    let processes_jobs =
        workload.pod.role == Some(MemberRole::Worker) || is_named_like_worker(workload.name);
    processes_jobs || !workload.pod.ignores_sigterm
}

fn is_worker(input: &PlanInput<'_>, workload: WorkloadTraits<'_>) -> bool {
    let ports = &workload.pod.ports;
    let has_service = input
        .services
        .iter()
        .any(|bound| ports.serves_calls_of(workload.name, bound.service));

    // The gateway calls a function without a Service, whatever its name.
    if input.spec.has_routes {
        return is_named_like_worker(workload.name) && !has_service && ports.all.is_empty();
    }
    is_named_like_worker(workload.name) || !has_service
}

fn is_named_like_worker(name: &str) -> bool {
    let last_word = name.rsplit('-').next().unwrap_or_default();
    !SERVER_WORDS.contains(&last_word) && name.split('-').any(|word| WORKER_WORDS.contains(&word))
}
