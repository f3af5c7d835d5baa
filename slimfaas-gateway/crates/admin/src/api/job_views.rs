//! Converts jobs, runs and schedules into the API's models, for their routes and the status stream.

use std::collections::BTreeMap;

use slimfaas_api::jobs::{JobStatus, RunRow, RunStatus, RunningJob, ScheduleRow, ScheduleStatus};
use slimfaas_dispatch::jobs::handle::Jobs;
use slimfaas_dispatch::jobs::resolve::Requester;
use slimfaas_dispatch::jobs::{dependency_failure, in_order, queued_in_start_order};
use slimfaas_dispatch::queue::store_rejection;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{self, JobSpec, RunRequest, RunSpec, RunState, ScheduleRequest};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::time::cron::Cron;
use slimfaas_orchestrator::jobs::JobDefinition;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_platform::clock;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::state::jobs::command::RunEnd;
use slimfaas_store::state::jobs::plan::{JobRun, JobSchedule, JobsView, RunPhase};

use super::audience::Audience;

/// Number of queued runs per list whose dependencies are explained. Each costs a read of its spec.
const EXPLAINED_QUEUED_MAX: i64 = 32;

/// The start time of a run that has not started, as in SlimFaas (.NET).
const NOT_STARTED: i64 = -1;

/// The level of detail in a list of runs or schedules.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunDetail {
    StatusOnly,
    /// Only for callers that may use the job, since reasons can name Secrets and other objects.
    WithReasons,
    /// Reasons and clients. Only for administrators, since a client is an address.
    WithClients,
}

impl RunDetail {
    fn client(self, client: ClientId) -> Option<String> {
        match self {
            Self::WithClients => Some(client.to_string()),
            Self::StatusOnly | Self::WithReasons => None,
        }
    }
}

/// Lists the runs of one job: the created ones, newest first, and then its queue. Blocks.
pub(super) fn runs(
    jobs: &Jobs,
    job: &FunctionId,
    detail: RunDetail,
) -> Result<Vec<RunRow>, Rejection> {
    let view = jobs.store.jobs().map_err(store_rejection)?;
    let observed_runs = jobs.runner.runs().borrow().clone().unwrap_or_default();

    let mut runs = in_order(&view);
    runs.retain(|(_, run)| run.job == *job);
    // A job whose definition was removed stays visible for as long as it has runs.
    if runs.is_empty() && jobs.definitions.find(job).is_none() {
        return Err(Rejection::NotFound);
    }

    let with_reasons = detail != RunDetail::StatusOnly;
    let mut rows = Vec::new();

    // The API numbers created runs -1, -2 and so on.
    let created = runs.iter().rev().filter(|(_, run)| is_created(run));
    for (&(id, run), rank) in created.zip(1_i64..) {
        let mut row = run_row(id, run, &observed_runs, -rank);
        row.client = detail.client(run.client);
        if with_reasons {
            row.reason = reason(jobs, id, run, &observed_runs);
        }
        rows.push(row);
    }

    let mut queued = queued_in_start_order(&view);
    queued.retain(|(_, run)| run.job == *job);
    for ((id, run), position) in queued.into_iter().zip(0..) {
        let mut row = run_row(id, run, &observed_runs, position);
        row.client = detail.client(run.client);
        if with_reasons && position < EXPLAINED_QUEUED_MAX {
            row.reason = reason(jobs, id, run, &observed_runs);
        }
        rows.push(row);
    }
    Ok(rows)
}

/// Returns whether the run has left the queue and is not being deleted.
fn is_created(run: &JobRun) -> bool {
    !matches!(run.phase, RunPhase::Deleting { .. } | RunPhase::Queued)
}

fn run_row(id: RunId, run: &JobRun, observed_runs: &SeenRuns, position_in_queue: i64) -> RunRow {
    RunRow {
        name: run_name(id, run),
        status: run_status(run, observed_runs.get(&RunName::new(id, &run.job))),
        id: id.to_string(),
        position_in_queue,
        in_queue_timestamp: ticks(run.queued_ms),
        start_timestamp: run.started_ms().map_or(NOT_STARTED, ticks),
        reason: None,
        client: None,
    }
}

fn running_job(id: RunId, run: &JobRun, observed_runs: &SeenRuns) -> RunningJob {
    RunningJob {
        name: run_name(id, run),
        status: run_status(run, observed_runs.get(&RunName::new(id, &run.job))),
        element_id: id.to_string(),
        in_queue_timestamp: ticks(run.queued_ms),
        start_timestamp: run.started_ms().map_or(NOT_STARTED, ticks),
    }
}

fn run_name(id: RunId, run: &JobRun) -> String {
    if run.phase == RunPhase::Queued {
        return run.job.name.to_string();
    }
    RunName::new(id, &run.job).text()
}

/// Returns the status from the log or, between start and end, from the orchestrator.
fn run_status(run: &JobRun, observed_run: Option<&SeenRun>) -> RunStatus {
    match &run.phase {
        RunPhase::Queued => RunStatus::Queued,
        RunPhase::Finished { end, .. } => match end {
            RunEnd::Succeeded => RunStatus::Succeeded,
            RunEnd::Failed(_) => RunStatus::Failed,
        },
        RunPhase::Started { .. } | RunPhase::Deleting { .. } => {
            match observed_run.map(|observed_run| &observed_run.state) {
                None | Some(RunState::Pending) => RunStatus::Pending,
                Some(RunState::Running) => RunStatus::Running,
                Some(RunState::ImagePullBackOff) => RunStatus::ImagePullBackOff,
                Some(RunState::Succeeded) => RunStatus::Succeeded,
                Some(RunState::Failed(_)) => RunStatus::Failed,
            }
        }
    }
}

/// Returns why a run has failed or does not start.
fn reason(jobs: &Jobs, id: RunId, run: &JobRun, observed_runs: &SeenRuns) -> Option<String> {
    let name = RunName::new(id, &run.job);
    let observed = observed_runs.get(&name).and_then(SeenRun::reason);
    match &run.phase {
        RunPhase::Queued => {
            let encoded = jobs.store.job_spec(id).ok().flatten()?;
            let spec: RunSpec = serde_json::from_slice(&encoded).ok()?;
            dependency_failure(jobs, &run.job, &spec.depends_on)
        }
        RunPhase::Started {
            is_created: false, ..
        } => jobs.runner.creation_failure(&name),
        RunPhase::Started { .. } | RunPhase::Deleting { .. } => observed,
        RunPhase::Finished { end, .. } => match end {
            // The stored reason may be truncated.
            RunEnd::Failed(stored) => observed.or_else(|| Some(stored.clone())),
            RunEnd::Succeeded => None,
        },
    }
}

fn ticks(unix_ms: u64) -> i64 {
    i64::try_from(job::ticks(unix_ms)).unwrap_or(i64::MAX)
}

/// Lists the jobs that `audience` sees, by name.
pub(super) fn status(
    jobs: &Jobs,
    view: &JobsView,
    audience: &Audience,
    home: &str,
) -> Vec<JobStatus> {
    let observed_runs = jobs.runner.runs().borrow().clone().unwrap_or_default();
    let mut runs_by_job: BTreeMap<&FunctionId, Vec<(RunId, &JobRun)>> = BTreeMap::new();
    for (id, run) in in_order(view) {
        runs_by_job.entry(&run.job).or_default().push((id, run));
    }

    let mut statuses = Vec::new();
    for (id, definition) in jobs.definitions.all() {
        if !audience.lists_namespace(&id.namespace) {
            continue;
        }

        let runs = runs_by_job.remove(&id).unwrap_or_default();
        let status = job_status(&id, home, &definition, view, &runs, &observed_runs);

        if audience.sees_private_jobs(&id.namespace) {
            statuses.push(status);
        } else if status.visibility == Visibility::Public {
            statuses.push(without_private_names(status));
        }
    }
    statuses
}

/// Removes the fields in which a public job may name private functions.
fn without_private_names(mut status: JobStatus) -> JobStatus {
    status.depends_on.clear();
    status.problems.clear();
    for schedule in &mut status.schedules {
        schedule.depends_on.clear();
    }
    status
}

/// Describes a job. `runs` are its runs in the store, and `observed_runs` is what the orchestrator
/// reports about all runs.
fn job_status(
    id: &FunctionId,
    home: &str,
    definition: &JobDefinition,
    view: &JobsView,
    runs: &[(RunId, &JobRun)],
    observed_runs: &SeenRuns,
) -> JobStatus {
    let running_jobs = runs
        .iter()
        .filter(|(_, run)| is_created(run))
        .map(|(run_id, run)| running_job(*run_id, run, observed_runs))
        .collect();
    let queue_length = runs
        .iter()
        .filter(|(_, run)| run.phase == RunPhase::Queued)
        .count();

    let spec = &definition.spec;
    JobStatus {
        name: id.name_from(home),
        visibility: spec.visibility,
        image: spec.image.clone(),
        images_whitelist: spec.images_whitelist.clone(),
        number_parallel_job: spec.concurrency,
        resources: spec.resources.clone(),
        depends_on: spec.depends_on.clone(),
        schedules: all_schedules(id, definition, view),
        running_jobs,
        queue_length,
        problems: definition.problems.clone(),
    }
}

/// Lists the schedules of a job's definition, and then those that were created over HTTP.
fn all_schedules(
    job: &FunctionId,
    definition: &JobDefinition,
    view: &JobsView,
) -> Vec<ScheduleStatus> {
    let defined = definition
        .spec
        .schedules
        .iter()
        .map(|schedule| (ScheduleId(schedule.id), schedule.request.clone()));

    defined
        .chain(http_schedules(view, job))
        .map(|(id, request)| schedule_status(id, request, definition))
        .collect()
}

/// Describes a schedule, with the job's own settings wherever the schedule overrides none.
fn schedule_status(
    id: ScheduleId,
    request: ScheduleRequest,
    definition: &JobDefinition,
) -> ScheduleStatus {
    // A schedule that does not parse is still listed, without a next execution.
    let cron = Cron::parse(&request.schedule, request.time_zone.as_deref()).ok();
    let next_execution = cron.and_then(|cron| cron.next(clock::utc()));

    let spec = &definition.spec;
    let overrides = request.run;
    let image = match overrides.image {
        Some(image) if !image.is_empty() => image,
        _ => spec.image.clone(),
    };

    ScheduleStatus {
        id: id.to_string(),
        next_execution_timestamp: next_execution.map(|time| time.timestamp()),
        schedule: request.schedule,
        time_zone: request.time_zone,
        image,
        resources: overrides
            .resources
            .unwrap_or_else(|| spec.resources.clone()),
        depends_on: overrides
            .depends_on
            .unwrap_or_else(|| spec.depends_on.clone()),
    }
}

/// Returns whether a schedule of `job` was created over HTTP. The store has no spec for the
/// schedules of a definition.
pub(super) fn is_http_schedule_of(job: &FunctionId, schedule: &JobSchedule) -> bool {
    schedule.job == *job && !schedule.spec.is_empty()
}

fn http_schedules(
    view: &JobsView,
    job: &FunctionId,
) -> impl Iterator<Item = (ScheduleId, ScheduleRequest)> {
    view.schedules
        .iter()
        .filter(|(_, schedule)| is_http_schedule_of(job, schedule))
        .map(|(id, schedule)| {
            let request = serde_json::from_slice(&schedule.spec).unwrap_or_default();
            (*id, request)
        })
}

/// The schedules of one job that were created over HTTP. Retries and retention come from the
/// definition.
pub(super) fn schedules(
    jobs: &Jobs,
    job: &FunctionId,
    definition: &JobDefinition,
    detail: RunDetail,
    reader: Requester,
) -> Result<Vec<ScheduleRow>, Rejection> {
    let view = jobs.store.jobs().map_err(store_rejection)?;
    let spec = &definition.spec;

    let visible = http_schedules(&view, job).map(|(id, mut request)| {
        if reader == Requester::Outside {
            hide_internal_fields(&mut request.run, spec);
        }
        (id, request)
    });
    let rows = visible.map(|(id, request)| ScheduleRow {
        id: id.to_string(),
        schedule: request.schedule,
        time_zone: request.time_zone,
        concurrency_policy: request.concurrency_policy,
        args: request.run.args,
        image: request.run.image.unwrap_or_default(),
        backoff_limit: spec.backoff_limit,
        ttl_seconds_after_finished: spec.ttl_seconds,
        restart_policy: spec.restart_policy,
        resources: request.run.resources,
        environments: request.run.environments,
        depends_on: request.run.depends_on,
        client: detail.client(view.schedules[&id].client),
    });
    Ok(rows.collect())
}

/// Removes the variables that only an internal caller can have set, which may hold credentials or
/// name Secrets, and the dependencies, which may be private.
fn hide_internal_fields(request: &mut RunRequest, job: &JobSpec) {
    request.depends_on = None;
    if let Some(variables) = &mut request.environments {
        variables.retain(|variable| {
            !variable.is_reference() && job.environments_whitelist.contains(&variable.name)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hides_what_only_internal_callers_may_set() {
        let parse = |body: &str| -> RunRequest { serde_json::from_str(body).expect("a request") };
        let job = JobSpec {
            environments_whitelist: vec!["MONTH".to_owned(), "YEAR".to_owned()],
            ..JobSpec::default()
        };
        let mut request = parse(
            r#"{"Args": ["all"], "DependsOn": ["private"], "Environments": [
                {"Name": "MONTH", "Value": "May"},
                {"Name": "TOKEN", "Value": "hunter2"},
                {"Name": "YEAR", "SecretRef": {"Name": "s", "Key": "k"}}]}"#,
        );

        hide_internal_fields(&mut request, &job);

        let expected = r#"{"Args": ["all"], "Environments": [{"Name": "MONTH", "Value": "May"}]}"#;
        assert_eq!(request, parse(expected));
    }
}
