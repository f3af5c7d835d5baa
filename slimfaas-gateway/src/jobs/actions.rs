//! Decides the leader's actions on runs and schedules from the state of the log and of the cluster.
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use slimfaas_model::cron::Cron;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{JobSpec, RunState, ScheduleRequest};
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::Instant;
use slimfaas_store::state::jobs::command::{JobCommand, RunEnd};
use slimfaas_store::state::jobs::plan::{JobRun, JobsView, RunPhase};

/// A request to the cluster about one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterAction {
    Create,
    /// Start a run that was created suspended.
    Unsuspend,
    Remove,
    /// Ask whether the run is gone for good: then it has failed, or is forgotten.
    Check,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RunActions {
    /// Commands to propose to the log.
    pub commands: Vec<JobCommand>,
    pub requests: Vec<(RunId, ClusterAction)>,
    /// Expiry of the next run, in milliseconds of log time.
    pub next_expiry_ms: Option<u64>,
}

/// The input of [`for_runs`].
pub(crate) struct RunsInput<'a> {
    pub view: &'a JobsView,
    pub seen: &'a SeenRuns,
    pub now_ms: u64,
    /// Concurrency limit of each job. Undefined jobs have no entry.
    pub concurrency: &'a BTreeMap<FunctionId, u32>,
    /// Queued runs whose dependencies are not ready.
    pub blocked: &'a BTreeSet<RunId>,
    /// Runs with a request in progress, or in backoff.
    pub busy: &'a BTreeSet<RunId>,
    /// Created runs that have been absent from the cluster for a while.
    pub missing: &'a BTreeSet<RunId>,
    /// Queued runs whose job or dependency has not existed for very long.
    pub unsatisfiable: &'a BTreeSet<RunId>,
}

/// Returns the `runs` that were passed in every call for at least the given duration.
pub(crate) fn lasting(
    since: &mut BTreeMap<RunId, Instant>,
    runs: &BTreeSet<RunId>,
    now: Instant,
    at_least: Duration,
) -> BTreeSet<RunId> {
    since.retain(|id, _| runs.contains(id));
    let is_lasting =
        |id: &&RunId| now.saturating_duration_since(*since.entry(**id).or_insert(now)) >= at_least;
    runs.iter().filter(is_lasting).copied().collect()
}

pub(crate) fn for_runs(input: &RunsInput<'_>) -> RunActions {
    let RunsInput {
        view,
        seen,
        now_ms,
        busy,
        ..
    } = input;
    let mut actions = RunActions {
        commands: starts(input),
        ..RunActions::default()
    };
    for (id, run) in view.runs.iter().filter(|(id, _)| !busy.contains(id)) {
        match &run.phase {
            RunPhase::Queued if input.unsatisfiable.contains(id) => {
                actions.commands.push(JobCommand::Delete { id: *id })
            }
            RunPhase::Queued => {}
            RunPhase::Started { is_created, .. } => {
                for_started(*id, *is_created, input, &mut actions)
            }
            RunPhase::Finished { at_ms, .. } if at_ms.saturating_add(run.ttl_ms) > *now_ms => {
                let expiry = at_ms.saturating_add(run.ttl_ms);
                actions.next_expiry_ms = Some(
                    actions
                        .next_expiry_ms
                        .map_or(expiry, |next| next.min(expiry)),
                );
            }
            RunPhase::Finished { .. } | RunPhase::Deleting { .. } => match seen.get(id) {
                Some(seen) if seen.is_leaving => {}
                Some(_) => actions.requests.push((*id, ClusterAction::Remove)),
                None => actions.requests.push((*id, ClusterAction::Check)),
            },
        }
    }
    let unknown = seen.iter().filter(|(id, seen)| {
        !view.runs.contains_key(id)
            && !seen.is_leaving
            && !seen.state.is_over()
            && !busy.contains(id)
    });
    for (id, seen) in unknown {
        if seen.held.is_some() {
            // A late request created it: the log has already forgotten the run.
            actions.requests.push((*id, ClusterAction::Remove));
        } else {
            let (job, queued_ms, started_ms) = (seen.job.clone(), seen.queued_ms, seen.started_ms);
            actions.commands.push(JobCommand::Adopt {
                id: *id,
                job,
                queued_ms,
                started_ms,
                ttl_ms: seen.ttl_ms,
            });
        }
    }
    actions
}

fn for_started(id: RunId, is_created: bool, input: &RunsInput<'_>, actions: &mut RunActions) {
    let Some(seen) = input.seen.get(&id) else {
        if !is_created {
            actions.requests.push((id, ClusterAction::Create));
        } else if input.missing.contains(&id) {
            actions.requests.push((id, ClusterAction::Check));
        }
        return;
    };
    match &seen.state {
        RunState::Succeeded => actions.commands.push(JobCommand::Finish {
            id,
            end: RunEnd::Succeeded,
        }),
        RunState::Failed(_) => {
            let end = RunEnd::failed(&seen.reason().unwrap_or_default());
            actions.commands.push(JobCommand::Finish { id, end });
        }
        // The log records the run before it is unsuspended, so a duplicate that is created later
        // never starts.
        _ if !is_created => actions.commands.push(JobCommand::Created { id }),
        _ if seen.held.is_some() && !seen.is_leaving => {
            actions.requests.push((id, ClusterAction::Unsuspend))
        }
        _ => {}
    }
}

/// Starts the oldest queued runs of each job. Blocked runs do not delay later ones. Neither do runs
/// whose image cannot be pulled, but a job has at most as many of these as it has slots: a wrong
/// image must not fill the cluster with Jobs.
fn starts(input: &RunsInput<'_>) -> Vec<JobCommand> {
    let RunsInput {
        view,
        seen,
        concurrency,
        blocked,
        busy,
        ..
    } = input;
    let (mut holding, mut stuck): (BTreeMap<&FunctionId, u32>, BTreeMap<&FunctionId, u32>) =
        Default::default();
    for (id, run) in view.runs.iter().filter(|(_, run)| run.holds_slot()) {
        *holding.entry(&run.job).or_default() += 1;
        let is_stuck = seen
            .get(id)
            .is_some_and(|seen| seen.state == RunState::ImagePullBackOff);
        *stuck.entry(&run.job).or_default() += u32::from(is_stuck);
    }
    let mut commands = Vec::new();
    for (id, run) in in_order(view)
        .into_iter()
        .filter(|(_, run)| run.phase == RunPhase::Queued)
    {
        let Some(slots) = concurrency.get(&run.job) else {
            continue;
        };
        let concurrency = slots + stuck.get(&run.job).map_or(0, |stuck| *stuck.min(slots));
        let held = holding.entry(&run.job).or_default();
        if *held < concurrency && !blocked.contains(&id) && !busy.contains(&id) {
            *held += 1;
            commands.push(JobCommand::Start { id, concurrency });
        }
    }
    commands
}

/// All runs in the order in which they were queued.
pub(crate) fn in_order(view: &JobsView) -> Vec<(RunId, &JobRun)> {
    let mut runs: Vec<(RunId, &JobRun)> = view.runs.iter().map(|(id, run)| (*id, run)).collect();
    runs.sort_by_key(|(_, run)| run.order);
    runs
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct ScheduleActions {
    /// Commands to propose to the log.
    pub commands: Vec<JobCommand>,
    pub due: Vec<DueSchedule>,
    pub next: Option<DateTime<Utc>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DueSchedule {
    pub schedule: ScheduleId,
    pub job: FunctionId,
    pub planned_ms: u64,
    pub request: ScheduleRequest,
    /// True if the schedule belongs to the job's definition, and was not created over HTTP.
    pub is_configured: bool,
}

/// Decides which schedules fire; only the last of several missed instants does. `is_complete` means
/// that `jobs` has all definitions.
pub(crate) fn for_schedules(
    view: &JobsView,
    jobs: &BTreeMap<FunctionId, Arc<JobSpec>>,
    is_complete: bool,
    now: DateTime<Utc>,
) -> ScheduleActions {
    let configured = configured(jobs);
    let mut actions = ScheduleActions::default();
    let added = configured
        .iter()
        .filter(|(id, _)| !view.schedules.contains_key(id));
    actions
        .commands
        .extend(added.map(|(id, (job, _))| JobCommand::See {
            id: *id,
            job: (*job).clone(),
        }));
    for (id, known) in view
        .schedules
        .iter()
        .filter(|(_, known)| !known.job.is_part(StoredPart::Schedules))
    {
        let is_configured = known.spec.is_empty();
        let request = match configured.get(id) {
            Some((_, request)) => (*request).clone(),
            None if !is_configured => serde_json::from_slice(&known.spec).unwrap_or_default(),
            None => {
                actions
                    .commands
                    .extend(is_complete.then_some(JobCommand::Unschedule { id: *id }));
                continue;
            }
        };
        let (due, coming) = instants(
            &request.schedule,
            request.time_zone.as_deref(),
            known.last_ms,
            now,
        );
        actions.next = [actions.next, coming].into_iter().flatten().min();
        if let Some(planned_ms) = due {
            let (schedule, job) = (*id, known.job.clone());
            actions.due.push(DueSchedule {
                schedule,
                job,
                planned_ms,
                request,
                is_configured,
            });
        }
    }
    actions
}

/// Returns the last instant of a schedule after `last_ms` that has passed, in Unix milliseconds,
/// and its next one.
pub(crate) fn instants(
    cron: &str,
    zone: Option<&str>,
    last_ms: u64,
    now: DateTime<Utc>,
) -> (Option<u64>, Option<DateTime<Utc>>) {
    // Invalid expressions were rejected before they were stored.
    let Ok(cron) = Cron::parse(cron, zone) else {
        return (None, None);
    };
    let last = i64::try_from(last_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or(now);
    (
        cron.last(last, now)
            .and_then(|due| u64::try_from(due.timestamp_millis()).ok()),
        cron.next(now.max(last)),
    )
}

/// The schedules of definitions.
pub(crate) fn configured(
    jobs: &BTreeMap<FunctionId, Arc<JobSpec>>,
) -> BTreeMap<ScheduleId, (&FunctionId, &ScheduleRequest)> {
    jobs.iter()
        .flat_map(|(job, spec)| {
            spec.schedules
                .iter()
                .map(move |schedule| (ScheduleId(schedule.id), (job, &schedule.request)))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use chrono::TimeDelta;
    use slimfaas_config::jobs::configured as configured_schedule;
    use slimfaas_orchestrator::seen_runs::SeenRun;
    use slimfaas_platform::clock;
    use slimfaas_store::state::jobs::plan::JobSchedule;

    use super::*;

    fn id(number: u8) -> RunId {
        RunId([number; 16])
    }

    fn job() -> FunctionId {
        FunctionId::new("demo", "report")
    }

    fn run(order: u64, phase: RunPhase) -> JobRun {
        JobRun {
            job: job(),
            order,
            queued_ms: 1,
            ttl_ms: 100,
            phase,
        }
    }

    fn seen(state: RunState, is_leaving: bool) -> SeenRun {
        SeenRun {
            job: job(),
            state,
            failure: None,
            queued_ms: 1,
            started_ms: 2,
            ttl_ms: 100,
            is_leaving,
            held: None,
        }
    }

    fn held(is_leaving: bool) -> SeenRun {
        SeenRun {
            held: Some("u".into()),
            ..seen(RunState::Pending, is_leaving)
        }
    }

    const STARTED: RunPhase = RunPhase::Started {
        at_ms: 10,
        is_created: false,
    };
    const CREATED: RunPhase = RunPhase::Started {
        at_ms: 10,
        is_created: true,
    };

    /// The actions for one run in this phase, 1000 ms after 1970.
    fn for_run(phase: RunPhase, shown: Option<SeenRun>, missing: bool) -> RunActions {
        let view = JobsView {
            runs: BTreeMap::from([(id(1), run(0, phase))]),
            ..JobsView::default()
        };
        let seen: SeenRuns = shown.into_iter().map(|shown| (id(1), shown)).collect();
        let missing = if missing {
            BTreeSet::from([id(1)])
        } else {
            BTreeSet::new()
        };
        let input = RunsInput {
            view: &view,
            seen: &seen,
            now_ms: 1000,
            concurrency: &BTreeMap::from([(job(), 1)]),
            blocked: &BTreeSet::new(),
            busy: &BTreeSet::new(),
            missing: &missing,
            unsatisfiable: &BTreeSet::new(),
        };
        RunActions {
            next_expiry_ms: None,
            ..for_runs(&input)
        }
    }

    #[test]
    fn follows_a_run_through_its_life() {
        use ClusterAction::{Check, Create, Remove, Unsuspend};
        let ended = |at_ms| RunPhase::Finished {
            started_ms: 10,
            at_ms,
            end: RunEnd::Succeeded,
        };
        let deleting = || RunPhase::Deleting {
            started_ms: 10,
            holds_slot: true,
        };
        let failed = || RunState::Failed("exit code 3".to_owned());
        let nothing = RunActions::default;
        let propose = |command| RunActions {
            commands: vec![command],
            ..nothing()
        };
        let request = |action| RunActions {
            requests: vec![(id(1), action)],
            ..nothing()
        };
        let created = || propose(JobCommand::Created { id: id(1) });
        let finish = |end| propose(JobCommand::Finish { id: id(1), end });
        for (phase, shown, missing, expected) in [
            (
                RunPhase::Queued,
                None,
                false,
                propose(JobCommand::Start {
                    id: id(1),
                    concurrency: 1,
                }),
            ),
            (STARTED, None, false, request(Create)),
            (
                STARTED,
                Some(seen(RunState::Pending, false)),
                false,
                created(),
            ),
            (
                STARTED,
                Some(seen(failed(), false)),
                false,
                finish(RunEnd::failed("exit code 3")),
            ),
            (STARTED, Some(held(false)), false, created()),
            (CREATED, Some(held(false)), false, request(Unsuspend)),
            (CREATED, Some(held(true)), false, nothing()),
            (CREATED, None, false, nothing()),
            (CREATED, None, true, request(Check)),
            (
                CREATED,
                Some(seen(RunState::ImagePullBackOff, false)),
                false,
                nothing(),
            ),
            (
                CREATED,
                Some(seen(RunState::Succeeded, false)),
                false,
                finish(RunEnd::Succeeded),
            ),
            (
                CREATED,
                Some(seen(failed(), false)),
                false,
                finish(RunEnd::failed("exit code 3")),
            ),
            (
                ended(901),
                Some(seen(RunState::Succeeded, false)),
                false,
                nothing(),
            ),
            (
                ended(900),
                Some(seen(RunState::Succeeded, false)),
                false,
                request(Remove),
            ),
            (
                ended(900),
                Some(seen(RunState::Succeeded, true)),
                false,
                nothing(),
            ),
            (ended(901), Some(held(false)), false, nothing()),
            (ended(900), Some(held(false)), false, request(Remove)),
            (ended(900), None, false, request(Check)),
            (
                deleting(),
                Some(seen(RunState::Running, false)),
                false,
                request(Remove),
            ),
            (
                deleting(),
                Some(seen(RunState::Running, true)),
                false,
                nothing(),
            ),
            (deleting(), None, false, request(Check)),
        ] {
            assert_eq!(
                for_run(phase.clone(), shown.clone(), missing),
                expected,
                "{phase:?} {shown:?}"
            );
        }
    }

    #[test]
    fn starts_the_oldest_unblocked_runs_up_to_the_limit() {
        let phases = [
            CREATED,
            RunPhase::Queued,
            RunPhase::Queued,
            RunPhase::Queued,
            RunPhase::Queued,
        ];
        let runs = phases
            .into_iter()
            .zip(0_u8..)
            .map(|(phase, number)| (id(number), run(u64::from(10 - number), phase)));
        let view = JobsView {
            runs: runs.collect(),
            ..JobsView::default()
        };
        let running = || seen(RunState::Running, false);
        let shown = SeenRuns::from([
            (id(0), running()),
            (id(7), held(true)),
            (id(8), held(false)),
            (id(9), running()),
        ]);
        let input = RunsInput {
            view: &view,
            seen: &shown,
            now_ms: 1000,
            concurrency: &BTreeMap::from([(job(), 3)]),
            blocked: &BTreeSet::from([id(4)]),
            busy: &BTreeSet::new(),
            missing: &BTreeSet::new(),
            unsatisfiable: &BTreeSet::new(),
        };
        // The log does not know 7, 8 and 9.
        let adopt = JobCommand::Adopt {
            id: id(9),
            job: job(),
            queued_ms: 1,
            started_ms: 2,
            ttl_ms: 100,
        };
        let check = |input: &RunsInput<'_>, mut commands: Vec<JobCommand>| {
            commands.push(adopt.clone());
            let requests = vec![(id(8), ClusterAction::Remove)];
            assert_eq!(
                for_runs(input),
                RunActions {
                    commands,
                    requests,
                    next_expiry_ms: None
                }
            );
        };
        let start = |number| JobCommand::Start {
            id: id(number),
            concurrency: 3,
        };
        check(&input, vec![start(3), start(2)]);
        let undefined = RunsInput {
            concurrency: &BTreeMap::new(),
            ..input
        };
        check(&undefined, Vec::new());
        let unsatisfiable = RunsInput {
            unsatisfiable: &BTreeSet::from([id(4)]),
            ..undefined
        };
        check(&unsatisfiable, vec![JobCommand::Delete { id: id(4) }]);
    }

    #[test]
    fn lasting_resets_after_a_gap() {
        let (mut since, begin, day) = (
            BTreeMap::new(),
            clock::now(),
            Duration::from_secs(24 * 3600),
        );
        let mut check = |hours: u64, runs: &[u8], expected: &[u8]| {
            let set = |numbers: &[u8]| {
                numbers
                    .iter()
                    .map(|number| id(*number))
                    .collect::<BTreeSet<_>>()
            };
            let now = begin + Duration::from_secs(hours * 3600);
            assert_eq!(
                lasting(&mut since, &set(runs), now, day),
                set(expected),
                "after {hours} h"
            );
        };
        check(0, &[1, 2], &[]);
        check(23, &[1, 2], &[]);
        check(24, &[1, 2, 3], &[1, 2]);
        check(25, &[2, 3], &[2]);
        check(26, &[1, 2, 3], &[2]);
        check(50, &[1, 3], &[1, 3]);
    }

    #[test]
    fn runs_without_an_image_leave_their_slots_to_as_many_others() {
        let started = |slots: u32, states: &[RunState]| {
            let shown = states
                .iter()
                .cloned()
                .zip(0_u8..)
                .map(|(state, number)| (id(number), seen(state, false)));
            let queued = states.len()..states.len() + 9;
            let phases = states
                .iter()
                .map(|_| CREATED)
                .chain(queued.map(|_| RunPhase::Queued));
            let runs = phases
                .zip(0_u8..)
                .map(|(phase, number)| (id(number), run(u64::from(number), phase)));
            let view = JobsView {
                runs: runs.collect(),
                ..JobsView::default()
            };
            let input = RunsInput {
                view: &view,
                seen: &shown.collect(),
                now_ms: 1000,
                concurrency: &BTreeMap::from([(job(), slots)]),
                blocked: &BTreeSet::new(),
                busy: &BTreeSet::new(),
                missing: &BTreeSet::new(),
                unsatisfiable: &BTreeSet::new(),
            };
            for_runs(&input).commands.len()
        };
        let (stuck, runs) = (RunState::ImagePullBackOff, RunState::Running);
        for (slots, states, expected) in [
            (1, vec![stuck.clone()], 1),
            (1, vec![stuck.clone(), runs.clone()], 0),
            (1, vec![stuck.clone(), stuck.clone()], 0),
            (2, vec![stuck.clone(), runs.clone()], 1),
            (2, vec![stuck.clone(), stuck.clone()], 2),
            (2, vec![stuck.clone(), stuck.clone(), stuck, runs], 0),
        ] {
            assert_eq!(started(slots, &states), expected, "{slots} {states:?}");
        }
    }

    #[test]
    fn schedules_fire_for_the_last_instant_that_was_missed() {
        let at = |text: &str| text.parse::<DateTime<Utc>>().unwrap();
        let ms = |text: &str| u64::try_from(at(text).timestamp_millis()).unwrap();
        let request = ScheduleRequest {
            schedule: "0 2 * * *".to_owned(),
            ..ScheduleRequest::default()
        };
        let own = configured_schedule("report", request.clone());
        let spec = JobSpec {
            schedules: vec![own.clone()],
            ..JobSpec::default()
        };
        let jobs = BTreeMap::from([(job(), Arc::new(spec))]);
        let (own, asked, gone) = (ScheduleId(own.id), ScheduleId([2; 16]), ScheduleId([3; 16]));
        let text = Bytes::from(serde_json::to_string(&request).unwrap());
        let known = |last: &str, spec: &Bytes| JobSchedule {
            job: job(),
            last_ms: ms(last),
            spec: spec.clone(),
            last_work: None,
        };
        let now = at("2026-03-03T01:00:00Z");
        let actions = for_schedules(&JobsView::default(), &jobs, true, now);
        let see = JobCommand::See {
            id: own,
            job: job(),
        };
        assert_eq!(
            actions,
            ScheduleActions {
                commands: vec![see],
                ..ScheduleActions::default()
            }
        );
        let schedules = BTreeMap::from([
            (own, known("2026-02-27T02:00:00Z", &Bytes::new())),
            (asked, known("2026-03-02T02:00:00Z", &text)),
            (gone, known("2026-02-27T02:00:00Z", &Bytes::new())),
        ]);
        let view = JobsView {
            schedules,
            ..JobsView::default()
        };
        let due = |schedule, is_configured, planned: &str| {
            let (job, planned_ms, request) = (job(), ms(planned), request.clone());
            DueSchedule {
                schedule,
                job,
                planned_ms,
                request,
                is_configured,
            }
        };
        let actions = for_schedules(&view, &jobs, true, now);
        let next = Some(now + TimeDelta::hours(1));
        let (commands, first) = (
            vec![JobCommand::Unschedule { id: gone }],
            vec![due(own, true, "2026-03-02T02:00:00Z")],
        );
        assert_eq!(
            actions,
            ScheduleActions {
                commands,
                due: first,
                next
            }
        );
        // Until all definitions are known, no schedule is removed.
        let actions = for_schedules(&view, &jobs, false, now + TimeDelta::hours(1));
        let mut expected = vec![
            due(own, true, "2026-03-03T02:00:00Z"),
            due(asked, false, "2026-03-03T02:00:00Z"),
        ];
        expected.sort_by_key(|due| due.schedule);
        assert_eq!((actions.commands, actions.due), (Vec::new(), expected));
    }
}
