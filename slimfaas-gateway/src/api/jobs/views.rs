//! Runs and schedules in the format of SlimFaas (.NET): PascalCase, no `null`, times in .NET ticks.

use std::collections::BTreeMap;

use serde::Serialize;
use slimfaas_model::cron::{ConcurrencyPolicy, Cron};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{self, EnvVar, Resources, RunSpec, RunState, ScheduleRequest};
use slimfaas_model::problem::Problem;
use slimfaas_model::visibility::Visibility;
use slimfaas_orchestrator::jobs::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_platform::clock;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::state::jobs::command::RunEnd;
use slimfaas_store::state::jobs::plan::{JobRun, JobSchedule, JobsView, RunPhase};

use crate::api::access::Audience;
use crate::jobs::actions::in_order;
use crate::jobs::definitions::Definition;
use crate::jobs::handle::Jobs;
use crate::jobs::reasons::dependency_failure;
use crate::queue::rejection::store_rejection;

/// Number of queued runs per list whose dependencies are explained. Each costs a read of its spec.
const EXPLAINED_QUEUED_MAX: i64 = 32;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct RunRow {
    name: String,
    status: &'static str,
    id: String,
    /// Position from 0 for waiting runs; -1, -2, … for others, newest first.
    position_in_queue: i64,
    in_queue_timestamp: i64,
    start_timestamp: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
}

/// The runs of one job. `is_defined`: the job exists even if it has no runs. `is_permitted`: the
/// caller may use the job, and so may read reasons, which can name Secrets and other objects.
pub(super) fn runs(
    jobs: &Jobs,
    job: &FunctionId,
    is_defined: bool,
    is_permitted: bool,
) -> Result<Vec<RunRow>, Rejection> {
    let view = jobs.store.jobs().map_err(store_rejection)?;
    let seen = jobs.runner.runs().borrow().clone().unwrap_or_default();
    let of_job: Vec<(RunId, &JobRun)> = in_order(&view)
        .into_iter()
        .filter(|(_, run)| run.job == *job)
        .collect();
    if of_job.is_empty() && !is_defined {
        return Err(Rejection::NotFound);
    }
    let created = of_job
        .iter()
        .rev()
        .filter(|(_, run)| is_created(run))
        .zip(1_i64..);
    let queued = of_job
        .iter()
        .filter(|(_, run)| run.phase == RunPhase::Queued)
        .zip(0_i64..);
    let rows = created
        .map(|(run, position)| (run, -position))
        .chain(queued)
        .map(|((id, run), position)| {
            let is_explained = is_permitted && position < EXPLAINED_QUEUED_MAX;
            let reason = if is_explained {
                reason(jobs, *id, run, &seen)
            } else {
                None
            };
            RunRow {
                reason,
                ..run_row(*id, run, &seen, position)
            }
        });
    Ok(rows.collect())
}

/// Returns whether the run has left the queue and is not being deleted.
fn is_created(run: &JobRun) -> bool {
    !matches!(run.phase, RunPhase::Deleting { .. } | RunPhase::Queued)
}

fn run_row(id: RunId, run: &JobRun, seen: &SeenRuns, position_in_queue: i64) -> RunRow {
    let name = match run.phase {
        RunPhase::Queued => run.job.name.to_string(),
        _ => RunName {
            id,
            job: run.job.clone(),
        }
        .text(),
    };
    RunRow {
        name,
        status: state(id, run, seen),
        id: id.to_string(),
        position_in_queue,
        in_queue_timestamp: ticks(run.queued_ms),
        start_timestamp: run.started_ms().map_or(-1, ticks),
        reason: None,
    }
}

fn state(id: RunId, run: &JobRun, seen: &SeenRuns) -> &'static str {
    match &run.phase {
        RunPhase::Queued => "Queued",
        RunPhase::Finished {
            end: RunEnd::Succeeded,
            ..
        } => RunState::Succeeded.as_str(),
        RunPhase::Finished {
            end: RunEnd::Failed(_),
            ..
        } => "Failed",
        RunPhase::Started { .. } | RunPhase::Deleting { .. } => seen
            .get(&id)
            .map_or(&RunState::Pending, |seen| &seen.state)
            .as_str(),
    }
}

/// Returns why a run has failed or does not start.
fn reason(jobs: &Jobs, id: RunId, run: &JobRun, seen: &SeenRuns) -> Option<String> {
    let observed = seen.get(&id).and_then(SeenRun::reason);
    match &run.phase {
        RunPhase::Queued => {
            let spec: RunSpec = serde_json::from_slice(&jobs.store.job_spec(id).ok()??).ok()?;
            dependency_failure(jobs, &run.job, &spec.depends_on)
        }
        RunPhase::Started {
            is_created: false, ..
        } => jobs.runner.creation_failure(id),
        RunPhase::Started { .. } | RunPhase::Deleting { .. } => observed,
        // The stored reason may be truncated.
        RunPhase::Finished {
            end: RunEnd::Failed(stored),
            ..
        } => observed.or_else(|| Some(stored.clone())),
        RunPhase::Finished {
            end: RunEnd::Succeeded,
            ..
        } => None,
    }
}

fn ticks(unix_ms: u64) -> i64 {
    i64::try_from(job::ticks(unix_ms)).unwrap_or(i64::MAX)
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(in crate::api) struct JobStatus {
    pub(in crate::api) name: String,
    visibility: &'static str,
    image: String,
    images_whitelist: Vec<String>,
    number_parallel_job: u32,
    resources: Resources,
    depends_on: Vec<String>,
    schedules: Vec<ScheduleStatus>,
    running_jobs: Vec<RunningJob>,
    /// Number of runs that were accepted and are not created yet.
    queue_length: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<Problem>,
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ScheduleStatus {
    id: String,
    schedule: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    time_zone: Option<String>,
    image: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_execution_timestamp: Option<i64>,
    resources: Resources,
    depends_on: Vec<String>,
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct RunningJob {
    name: String,
    status: &'static str,
    element_id: String,
    in_queue_timestamp: i64,
    start_timestamp: i64,
}

/// All jobs by name.
pub(in crate::api) fn status(jobs: &Jobs, view: &JobsView, audience: &Audience) -> Vec<JobStatus> {
    let seen = jobs.runner.runs().borrow().clone().unwrap_or_default();
    let mut runs: BTreeMap<&FunctionId, Vec<(RunId, &JobRun)>> = BTreeMap::new();
    for (id, run) in in_order(view) {
        runs.entry(&run.job).or_default().push((id, run));
    }
    let status_of = |(id, definition): (FunctionId, Definition)| {
        let runs = runs.get(&id).map_or(&[][..], Vec::as_slice);
        let mut status = job_status(jobs, &id, &definition, view, runs, &seen);
        if audience.sees_private_jobs(&id.namespace) {
            return Some(status);
        }
        // A public job may depend on private functions.
        (status.depends_on, status.problems) = (Vec::new(), Vec::new());
        status
            .schedules
            .iter_mut()
            .for_each(|schedule| schedule.depends_on.clear());
        (definition.spec.visibility == Visibility::Public).then_some(status)
    };
    jobs.definitions
        .all()
        .into_iter()
        .filter_map(status_of)
        .collect()
}

fn job_status(
    jobs: &Jobs,
    id: &FunctionId,
    definition: &Definition,
    view: &JobsView,
    runs: &[(RunId, &JobRun)],
    seen: &SeenRuns,
) -> JobStatus {
    let spec = &definition.spec;
    let running_job = |(id, run): &(RunId, &JobRun)| {
        let row = run_row(*id, run, seen, 0);
        RunningJob {
            name: row.name,
            status: row.status,
            element_id: row.id,
            in_queue_timestamp: row.in_queue_timestamp,
            start_timestamp: row.start_timestamp,
        }
    };
    let own = spec
        .schedules
        .iter()
        .map(|schedule| (ScheduleId(schedule.id), schedule.request.clone()));
    let over_http = http_schedules(view, id).map(|(id, _, request)| (id, request));
    JobStatus {
        name: jobs.definitions.shown(id),
        visibility: spec.visibility.as_str(),
        image: spec.image.clone(),
        images_whitelist: spec.images_whitelist.clone(),
        number_parallel_job: spec.concurrency,
        resources: spec.resources.clone(),
        depends_on: spec.depends_on.clone(),
        schedules: own
            .chain(over_http)
            .map(|(id, request)| schedule_status(id, request, definition))
            .collect(),
        running_jobs: runs
            .iter()
            .filter(|(_, run)| is_created(run))
            .map(running_job)
            .collect(),
        queue_length: runs
            .iter()
            .filter(|(_, run)| run.phase == RunPhase::Queued)
            .count(),
        problems: definition.problems.clone(),
    }
}

fn schedule_status(
    id: ScheduleId,
    request: ScheduleRequest,
    definition: &Definition,
) -> ScheduleStatus {
    let (spec, run) = (&definition.spec, request.run);
    let cron = Cron::parse(&request.schedule, request.time_zone.as_deref()).ok();
    ScheduleStatus {
        id: id.to_string(),
        next_execution_timestamp: cron
            .and_then(|cron| cron.next(clock::utc()))
            .map(|next| next.timestamp()),
        schedule: request.schedule,
        time_zone: request.time_zone,
        image: run
            .image
            .filter(|image| !image.is_empty())
            .unwrap_or_else(|| spec.image.clone()),
        resources: run.resources.unwrap_or_else(|| spec.resources.clone()),
        depends_on: run.depends_on.unwrap_or_else(|| spec.depends_on.clone()),
    }
}

/// Schedules that were created over HTTP.
fn http_schedules<'a>(
    view: &'a JobsView,
    job: &'a FunctionId,
) -> impl Iterator<Item = (ScheduleId, &'a JobSchedule, ScheduleRequest)> {
    let of_job = view
        .schedules
        .iter()
        .filter(move |(_, known)| known.job == *job && !known.spec.is_empty());
    of_job.map(|(id, known)| {
        (
            *id,
            known,
            serde_json::from_slice(&known.spec).unwrap_or_default(),
        )
    })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ScheduleRow {
    id: String,
    schedule: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    time_zone: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    concurrency_policy: Option<ConcurrencyPolicy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    args: Option<Vec<String>>,
    image: String,
    backoff_limit: u32,
    ttl_seconds_after_finished: u32,
    restart_policy: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    resources: Option<Resources>,
    #[serde(skip_serializing_if = "Option::is_none")]
    environments: Option<Vec<EnvVar>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    depends_on: Option<Vec<String>>,
}

/// The schedules of one job that were created over HTTP. Retries and retention come from the
/// definition.
pub(super) fn schedules(
    jobs: &Jobs,
    job: &FunctionId,
    definition: &Definition,
) -> Result<Vec<ScheduleRow>, Rejection> {
    let view = jobs.store.jobs().map_err(store_rejection)?;
    let spec = &definition.spec;
    let row = |(id, _, request): (ScheduleId, &JobSchedule, ScheduleRequest)| ScheduleRow {
        id: id.to_string(),
        schedule: request.schedule,
        time_zone: request.time_zone,
        concurrency_policy: request.concurrency_policy,
        args: request.run.args,
        image: request.run.image.unwrap_or_default(),
        backoff_limit: spec.backoff_limit,
        ttl_seconds_after_finished: spec.ttl_seconds,
        restart_policy: spec.restart_policy.as_str(),
        resources: request.run.resources,
        environments: request.run.environments,
        depends_on: request.run.depends_on,
    };
    Ok(http_schedules(&view, job).map(row).collect())
}
