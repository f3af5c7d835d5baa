//! Decides the leader's actions on runs and schedules from the state of the log and of the
//! orchestrator. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, Utc};
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::job::{JobSpec, RunState, ScheduleRequest};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::time::cron::Cron;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_registry::listing::Listing;
use slimfaas_store::state::jobs::command::{JobCommand, RunEnd};
use slimfaas_store::state::jobs::plan::{JobRun, JobSchedule, JobsView, RunPhase};

/// Finished runs of one namespace that are kept although the orchestrator does not have them. They
/// count against no other limit, and a tenant chooses their number and their time to live.
const UNSEEN_FINISHED_MAX: usize = 1000;

/// A request to the orchestrator about one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunAction {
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
    pub requests: Vec<(RunName, RunAction)>,
    /// Expiry of the next run, in milliseconds of log time.
    pub next_expiry_ms: Option<u64>,
}

/// The input of [`decide_runs`].
pub(crate) struct RunsInput<'a> {
    pub view: &'a JobsView,
    pub seen: &'a SeenRuns,
    pub now_ms: u64,
    /// Concurrency limit of each job. Undefined jobs have no entry.
    pub concurrency: &'a BTreeMap<FunctionId, u32>,
    /// Queued runs whose dependencies are not ready.
    pub blocked: &'a BTreeSet<RunId>,
    /// Runs with a request in progress, or in backoff.
    pub busy: &'a BTreeSet<RunName>,
    /// Created runs that have been absent from the orchestrator for a while.
    pub missing: &'a BTreeSet<RunId>,
    /// Queued runs whose job or dependency has not existed for very long.
    pub unsatisfiable: &'a BTreeSet<RunId>,
}

pub(crate) fn decide_runs(input: &RunsInput<'_>) -> RunActions {
    let mut actions = RunActions {
        commands: start_commands(input),
        ..RunActions::default()
    };

    let surplus = surplus_runs(input);
    for (id, run) in &input.view.runs {
        let name = RunName::new(*id, &run.job);
        if input.busy.contains(&name) {
            continue;
        }

        if surplus.contains(id) {
            actions.requests.push((name, RunAction::Check));
        } else {
            actions.reconcile_stored_run(name, run, input);
        }
    }

    for (name, seen) in input.seen {
        let is_active = !seen.is_leaving && !seen.state.is_over();
        if is_active && !input.view.runs.contains_key(&name.id) && !input.busy.contains(name) {
            actions.reconcile_unknown_run(name.clone(), seen);
        }
    }

    actions
}

/// Returns the oldest runs of each namespace beyond [`UNSEEN_FINISHED_MAX`].
fn surplus_runs(input: &RunsInput<'_>) -> BTreeSet<RunId> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut surplus = BTreeSet::new();

    for (id, run) in in_order(input.view).into_iter().rev() {
        let is_finished = matches!(run.phase, RunPhase::Finished { .. });
        if !is_finished || input.seen.contains_key(&RunName::new(id, &run.job)) {
            continue;
        }

        let count = counts.entry(&*run.job.namespace).or_default();
        *count += 1;
        if *count > UNSEEN_FINISHED_MAX {
            surplus.insert(id);
        }
    }
    surplus
}

impl RunActions {
    /// Adds the action, if any, that brings a run of the log and its state in the orchestrator into
    /// agreement.
    fn reconcile_stored_run(&mut self, name: RunName, run: &JobRun, input: &RunsInput<'_>) {
        let id = name.id;
        let observed_run = input.seen.get(&name);

        match run.phase {
            RunPhase::Queued if input.unsatisfiable.contains(&id) => {
                self.commands.push(JobCommand::Delete { id });
            }
            // `start_commands` decides which queued runs get a slot.
            RunPhase::Queued => {}
            RunPhase::Started { is_created, .. } => match observed_run {
                Some(observed_run) => self.reconcile_started_run(name, run, observed_run),
                None if !is_created => self.requests.push((name, RunAction::Create)),
                // The watch has not shown the run for a grace period, so it is looked up directly.
                None if input.missing.contains(&id) => self.requests.push((name, RunAction::Check)),
                // The run was just created, and the orchestrator's watch may not show it yet.
                None => {}
            },
            // A finished run is kept for its time to live.
            RunPhase::Finished { at_ms, .. } => {
                let expiry_ms = at_ms.saturating_add(run.ttl_ms);
                if expiry_ms <= input.now_ms {
                    self.add_removal(name, observed_run);
                } else if self.next_expiry_ms.is_none_or(|next| expiry_ms < next) {
                    self.next_expiry_ms = Some(expiry_ms);
                }
            }
            RunPhase::Deleting { .. } => self.add_removal(name, observed_run),
        }
    }

    fn reconcile_started_run(&mut self, name: RunName, run: &JobRun, seen: &SeenRun) {
        let id = name.id;
        let end = match &seen.state {
            RunState::Succeeded => Some(RunEnd::Succeeded),
            RunState::Failed(_) => Some(RunEnd::failed(&seen.reason().unwrap_or_default())),
            _ => None,
        };

        if let Some(end) = end {
            self.commands.push(JobCommand::Finish { id, end });
        } else if !is_created(run) {
            // The log records the run before it is unsuspended, so a duplicate that is created
            // later never starts.
            self.commands.push(JobCommand::Created { id });
        } else if seen.held.is_some() && !seen.is_leaving {
            self.requests.push((name, RunAction::Unsuspend));
        }
    }

    fn add_removal(&mut self, name: RunName, seen: Option<&SeenRun>) {
        match seen {
            Some(seen) if seen.is_leaving => {}
            Some(_) => self.requests.push((name, RunAction::Remove)),
            None => self.requests.push((name, RunAction::Check)),
        }
    }

    /// Handles a run that the orchestrator has, but the log does not.
    fn reconcile_unknown_run(&mut self, name: RunName, seen: &SeenRun) {
        if seen.held.is_some() {
            // A late request created it: the log has already forgotten the run.
            self.requests.push((name, RunAction::Remove));
            return;
        }

        self.commands.push(JobCommand::Adopt {
            id: name.id,
            job: name.job,
            queued_ms: seen.queued_ms,
            started_ms: seen.started_ms,
            ttl_ms: seen.ttl_ms,
        });
    }
}

/// Returns whether the log has recorded that the orchestrator created this started run.
pub(super) fn is_created(run: &JobRun) -> bool {
    matches!(run.phase, RunPhase::Started { is_created, .. } if is_created)
}

/// The runs of one job that hold a slot.
#[derive(Default)]
struct SlotUsage {
    used: u32,
    /// The part of `used` whose image cannot be pulled.
    without_image: u32,
}

fn slot_usage<'a>(input: &RunsInput<'a>) -> BTreeMap<&'a FunctionId, SlotUsage> {
    let mut by_job: BTreeMap<&FunctionId, SlotUsage> = BTreeMap::new();

    for (id, run) in input.view.runs.iter().filter(|(_, run)| run.holds_slot()) {
        let usage = by_job.entry(&run.job).or_default();
        usage.used += 1;
        if let Some(seen) = input.seen.get(&RunName::new(*id, &run.job))
            && seen.state == RunState::ImagePullBackOff
        {
            usage.without_image += 1;
        }
    }

    by_job
}

/// Starts the next queued runs of each job. Blocked runs do not delay later ones. Neither do runs
/// whose image cannot be pulled, but a job has at most as many of these as it has slots: a wrong
/// image must not fill Kubernetes with Jobs.
fn start_commands(input: &RunsInput<'_>) -> Vec<JobCommand> {
    let mut usage_by_job = slot_usage(input);
    let mut commands = Vec::new();

    for (id, run) in queued_in_start_order(input.view) {
        if input.blocked.contains(&id) || input.busy.contains(&RunName::new(id, &run.job)) {
            continue;
        }
        let Some(&slots) = input.concurrency.get(&run.job) else {
            continue;
        };

        let usage = usage_by_job.entry(&run.job).or_default();
        let concurrency = slots + usage.without_image.min(slots);
        if usage.used < concurrency {
            usage.used += 1;
            commands.push(JobCommand::Start { id, concurrency });
        }
    }

    commands
}

/// All runs in the order in which they were queued.
pub fn in_order(view: &JobsView) -> Vec<(RunId, &JobRun)> {
    let mut runs: Vec<(RunId, &JobRun)> = view.runs.iter().map(|(id, run)| (*id, run)).collect();
    runs.sort_by_key(|(_, run)| run.order);
    runs
}

/// The queued runs in the order in which they start: clients take turns, and the runs of one client
/// keep their order.
pub fn queued_in_start_order(view: &JobsView) -> Vec<(RunId, &JobRun)> {
    let mut runs = in_order(view);
    runs.retain(|(_, run)| run.phase == RunPhase::Queued);
    runs.sort_by_key(|(_, run)| run.round);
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
    /// The client that has created the schedule.
    pub client: ClientId,
}

/// Reconciles the stored schedules with those configured in `jobs`, and finds the ones that are
/// due. Of several missed instants, only the last one fires.
pub(crate) fn decide_schedules(
    view: &JobsView,
    jobs: &BTreeMap<FunctionId, Arc<JobSpec>>,
    listing: &Listing,
    now: DateTime<Utc>,
) -> ScheduleActions {
    let configured_schedules = configured_schedules(jobs);
    let mut actions = ScheduleActions::default();

    // A new schedule fires only for later instants.
    for (&id, configured) in &configured_schedules {
        if !view.schedules.contains_key(&id) {
            let job = configured.job.clone();
            actions
                .commands
                .push(JobCommand::RegisterSchedule { id, job });
        }
    }

    for (&id, schedule) in &view.schedules {
        // The queue fires the schedules of functions.
        if belongs_to_function(schedule) {
            continue;
        }

        if let Some(configured) = configured_schedules.get(&id) {
            actions.evaluate_schedule(id, schedule, configured.request.clone(), now);
        } else if schedule.is_requested() {
            // An unreadable spec becomes a request without a cron expression, which never fires.
            let request = serde_json::from_slice(&schedule.spec).unwrap_or_default();
            actions.evaluate_schedule(id, schedule, request, now);
        } else if listing.covers(&schedule.job.namespace) {
            // Only a complete list of definitions proves that the schedule was removed.
            actions.commands.push(JobCommand::Unschedule { id });
        }
    }

    actions
}

/// Returns whether a schedule calls a function instead of running a job.
pub(crate) fn belongs_to_function(stored: &JobSchedule) -> bool {
    stored.job.is_part(StoredPart::Schedules)
}

impl ScheduleActions {
    /// Records a schedule as due if an instant has passed since it last fired, and keeps the
    /// earliest upcoming instant of all schedules.
    fn evaluate_schedule(
        &mut self,
        id: ScheduleId,
        schedule: &JobSchedule,
        request: ScheduleRequest,
        now: DateTime<Utc>,
    ) {
        let zone = request.time_zone.as_deref();
        let instants = instants(&request.schedule, zone, schedule.last_ms, now);

        if let Some(next) = instants.next
            && self.next.is_none_or(|earliest| next < earliest)
        {
            self.next = Some(next);
        }

        if let Some(planned_ms) = instants.due_ms {
            self.due.push(DueSchedule {
                schedule: id,
                job: schedule.job.clone(),
                planned_ms,
                request,
                is_configured: !schedule.is_requested(),
                client: schedule.client,
            });
        }
    }
}

#[derive(Default)]
pub(crate) struct ScheduleInstants {
    /// The latest instant that has passed without firing, in Unix milliseconds.
    pub due_ms: Option<u64>,
    pub next: Option<DateTime<Utc>>,
}

/// Returns the instants around `now` of a schedule that last fired at `last_ms`.
pub(crate) fn instants(
    cron: &str,
    zone: Option<&str>,
    last_ms: u64,
    now: DateTime<Utc>,
) -> ScheduleInstants {
    // Invalid expressions were rejected before they were stored.
    let Ok(cron) = Cron::parse(cron, zone) else {
        return ScheduleInstants::default();
    };
    let last = i64::try_from(last_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or(now);

    let due = cron.last(last, now);
    ScheduleInstants {
        due_ms: due.and_then(|due| u64::try_from(due.timestamp_millis()).ok()),
        next: cron.next(now.max(last)),
    }
}

/// A schedule in a job's definition.
struct ConfiguredSchedule<'a> {
    job: &'a FunctionId,
    request: &'a ScheduleRequest,
}

/// Collects the configured schedules of all jobs.
fn configured_schedules(
    jobs: &BTreeMap<FunctionId, Arc<JobSpec>>,
) -> BTreeMap<ScheduleId, ConfiguredSchedule<'_>> {
    let mut schedules = BTreeMap::new();
    for (job, spec) in jobs {
        for schedule in &spec.schedules {
            let request = &schedule.request;
            schedules.insert(ScheduleId(schedule.id), ConfiguredSchedule { job, request });
        }
    }
    schedules
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use chrono::TimeDelta;
    use slimfaas_config::jobs::configured as configured_schedule;

    use super::*;

    fn id(number: u8) -> RunId {
        RunId([number; 16])
    }

    fn job() -> FunctionId {
        FunctionId::new("demo", "report")
    }

    fn name(number: u8) -> RunName {
        RunName::new(id(number), &job())
    }

    fn run(order: u64, phase: RunPhase) -> JobRun {
        JobRun {
            job: job(),
            order,
            queued_ms: 1,
            ttl_ms: 100,
            phase,
            client: ClientId::Gateway,
            spec_bytes: 0,
            round: 0,
            turns_of: ClientId::Gateway,
        }
    }

    fn seen(state: RunState, is_leaving: bool) -> SeenRun {
        SeenRun {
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
        let seen: SeenRuns = shown.into_iter().map(|shown| (name(1), shown)).collect();
        for_seen_runs(phase, &seen, missing)
    }

    fn for_seen_runs(phase: RunPhase, seen: &SeenRuns, missing: bool) -> RunActions {
        let view = JobsView {
            runs: BTreeMap::from([(id(1), run(0, phase))]),
            ..JobsView::default()
        };
        let missing = if missing {
            BTreeSet::from([id(1)])
        } else {
            BTreeSet::new()
        };
        let input = RunsInput {
            view: &view,
            seen,
            now_ms: 1000,
            concurrency: &BTreeMap::from([(job(), 1)]),
            blocked: &BTreeSet::new(),
            busy: &BTreeSet::new(),
            missing: &missing,
            unsatisfiable: &BTreeSet::new(),
        };
        RunActions {
            next_expiry_ms: None,
            ..decide_runs(&input)
        }
    }

    #[track_caller]
    fn check(phase: RunPhase, seen: Option<SeenRun>, expected: RunActions) {
        assert_eq!(for_run(phase, seen, false), expected);
    }

    fn in_state(state: RunState) -> Option<SeenRun> {
        Some(seen(state, false))
    }

    fn nothing() -> RunActions {
        RunActions::default()
    }

    fn propose(command: JobCommand) -> RunActions {
        RunActions {
            commands: vec![command],
            ..nothing()
        }
    }

    fn request(action: RunAction) -> RunActions {
        RunActions {
            requests: vec![(name(1), action)],
            ..nothing()
        }
    }

    #[test]
    fn creates_and_unsuspends_a_run() {
        use RunAction::{Check, Create, Unsuspend};

        let start = JobCommand::Start {
            id: id(1),
            concurrency: 1,
        };
        check(RunPhase::Queued, None, propose(start));

        let created = JobCommand::Created { id: id(1) };
        check(STARTED, None, request(Create));
        check(
            STARTED,
            in_state(RunState::Pending),
            propose(created.clone()),
        );
        check(STARTED, Some(held(false)), propose(created));

        check(CREATED, Some(held(false)), request(Unsuspend));
        check(CREATED, Some(held(true)), nothing());
        check(CREATED, in_state(RunState::ImagePullBackOff), nothing());
        check(CREATED, None, nothing());
        assert_eq!(for_run(CREATED, None, true), request(Check));
    }

    #[test]
    fn records_the_end_of_a_run() {
        let failed = RunState::Failed("exit code 3".to_owned());

        for (phase, state, end) in [
            (STARTED, failed.clone(), RunEnd::failed("exit code 3")),
            (CREATED, failed, RunEnd::failed("exit code 3")),
            (CREATED, RunState::Succeeded, RunEnd::Succeeded),
        ] {
            let finish = JobCommand::Finish { id: id(1), end };
            check(phase, in_state(state), propose(finish));
        }
    }

    #[test]
    fn a_job_of_another_namespace_neither_ends_nor_hides_a_run() {
        // The namespaces sort before and after that of the run.
        for namespace in ["attacker", "intruder"] {
            let forged = RunName::new(id(1), &FunctionId::new(namespace, "report"));
            let mut shown = SeenRuns::from([(forged, seen(RunState::Succeeded, false))]);
            assert_eq!(for_seen_runs(CREATED, &shown, false), nothing());

            shown.insert(name(1), held(false));
            let expected = request(RunAction::Unsuspend);
            assert_eq!(for_seen_runs(CREATED, &shown, false), expected);
        }
    }

    #[test]
    fn a_held_copy_in_another_namespace_neither_removes_nor_delays_an_unknown_run() {
        let copy = RunName::new(id(1), &FunctionId::new("attacker", "report"));
        let shown = SeenRuns::from([
            (copy.clone(), held(false)),
            (name(1), seen(RunState::Running, false)),
        ]);
        let input = RunsInput {
            view: &JobsView::default(),
            seen: &shown,
            now_ms: 1000,
            concurrency: &BTreeMap::new(),
            blocked: &BTreeSet::new(),
            busy: &BTreeSet::new(),
            missing: &BTreeSet::new(),
            unsatisfiable: &BTreeSet::new(),
        };
        let adopt = JobCommand::Adopt {
            id: id(1),
            job: job(),
            queued_ms: 1,
            started_ms: 2,
            ttl_ms: 100,
        };

        let expected = RunActions {
            requests: vec![(copy.clone(), RunAction::Remove)],
            ..propose(adopt.clone())
        };
        assert_eq!(decide_runs(&input), expected);

        // The tenant can make the removal of its copy fail.
        let in_backoff = RunsInput {
            busy: &BTreeSet::from([copy]),
            ..input
        };
        assert_eq!(decide_runs(&in_backoff), propose(adopt));
    }

    #[test]
    fn removes_expired_and_deleted_runs() {
        use RunAction::{Check, Remove};

        const DELETING: RunPhase = RunPhase::Deleting {
            started_ms: 10,
            holds_slot: true,
        };
        fn ended(at_ms: u64) -> RunPhase {
            RunPhase::Finished {
                started_ms: 10,
                at_ms,
                end: RunEnd::Succeeded,
            }
        }

        check(ended(901), in_state(RunState::Succeeded), nothing());
        check(ended(901), Some(held(false)), nothing());

        check(ended(900), in_state(RunState::Succeeded), request(Remove));
        check(ended(900), Some(seen(RunState::Succeeded, true)), nothing());
        check(ended(900), Some(held(false)), request(Remove));
        check(ended(900), None, request(Check));

        check(DELETING, in_state(RunState::Running), request(Remove));
        check(DELETING, Some(seen(RunState::Running, true)), nothing());
        check(DELETING, None, request(Check));
    }

    #[test]
    fn a_namespace_keeps_only_its_newest_finished_runs_without_a_job() {
        let id_of = |order: u64| RunId(u128::from(order).to_be_bytes());
        let refused = RunPhase::Finished {
            started_ms: 10,
            at_ms: 1000,
            end: RunEnd::failed("forbidden"),
        };
        let mut view = JobsView::default();
        for order in 0..UNSEEN_FINISHED_MAX as u64 + 3 {
            view.runs.insert(id_of(order), run(order, refused.clone()));
        }

        // The first run is of another namespace, and the second still has its Job.
        view.runs.get_mut(&id_of(0)).unwrap().job = FunctionId::new("other", "report");
        let input = RunsInput {
            view: &view,
            seen: &SeenRuns::from([(
                RunName::new(id_of(1), &job()),
                seen(RunState::Succeeded, false),
            )]),
            now_ms: 1000,
            concurrency: &BTreeMap::new(),
            blocked: &BTreeSet::new(),
            busy: &BTreeSet::new(),
            missing: &BTreeSet::new(),
            unsatisfiable: &BTreeSet::new(),
        };

        let oldest = RunName::new(id_of(2), &job());
        assert_eq!(decide_runs(&input).requests, [(oldest, RunAction::Check)]);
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
            (name(0), running()),
            (name(7), held(true)),
            (name(8), held(false)),
            (name(9), running()),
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
            let requests = vec![(name(8), RunAction::Remove)];
            assert_eq!(
                decide_runs(input),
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
    fn runs_without_an_image_leave_their_slots_to_as_many_others() {
        let started = |slots: u32, states: &[RunState]| {
            let shown = states
                .iter()
                .cloned()
                .zip(0_u8..)
                .map(|(state, number)| (name(number), seen(state, false)));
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
            decide_runs(&input).commands.len()
        };

        let stuck = RunState::ImagePullBackOff;
        let runs = RunState::Running;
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
        let own = ScheduleId(own.id);
        let asked = ScheduleId([2; 16]);
        let gone = ScheduleId([3; 16]);
        let text = Bytes::from(serde_json::to_string(&request).unwrap());
        let known = |last: &str, spec: &Bytes| JobSchedule {
            job: job(),
            last_ms: ms(last),
            spec: spec.clone(),
            last_work: None,
            client: ClientId::Gateway,
        };

        let now = at("2026-03-03T01:00:00Z");
        let actions = decide_schedules(&JobsView::default(), &jobs, &Listing::COMPLETE, now);
        let register = JobCommand::RegisterSchedule {
            id: own,
            job: job(),
        };
        assert_eq!(
            actions,
            ScheduleActions {
                commands: vec![register],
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
        let due = |schedule, is_configured, planned: &str| DueSchedule {
            client: ClientId::Gateway,
            schedule,
            job: job(),
            planned_ms: ms(planned),
            request: request.clone(),
            is_configured,
        };
        let actions = decide_schedules(&view, &jobs, &Listing::COMPLETE, now);
        assert_eq!(actions.commands, [JobCommand::Unschedule { id: gone }]);
        assert_eq!(actions.due, [due(own, true, "2026-03-02T02:00:00Z")]);
        assert_eq!(actions.next, Some(now + TimeDelta::hours(1)));

        // Until all definitions are known, no schedule is removed.
        let actions = decide_schedules(&view, &jobs, &Listing::Nothing, now + TimeDelta::hours(1));
        let mut expected = vec![
            due(own, true, "2026-03-03T02:00:00Z"),
            due(asked, false, "2026-03-03T02:00:00Z"),
        ];
        expected.sort_by_key(|due| due.schedule);
        assert_eq!(actions.commands, []);
        assert_eq!(actions.due, expected);
    }
}
