//! The state machine against a naive model, with arbitrary commands.

use proptest::prelude::*;

use super::*;
use crate::state::ReplicatedState;
use crate::state::queue::command::{Command, ScheduledWork};
use crate::test_util::cluster::job_share;
use crate::test_util::tables::MemoryTables;

const JOBS: [&str; 2] = ["a", "b"];
const JOB_MAX: u32 = 3;
const TOTAL_MAX: u32 = 4;

fn id(number: u8) -> RunId {
    RunId([number; 16])
}

fn schedule_id(number: u8) -> ScheduleId {
    ScheduleId([number; 16])
}

fn job(number: u8) -> FunctionId {
    FunctionId::new("demo", JOBS[usize::from(number) % JOBS.len()])
}

fn new_run(number: u8) -> NewRun {
    let spec = Bytes::from(vec![number]);
    NewRun {
        id: id(number),
        job: job(number),
        spec,
        ttl_ms: 1000,
        job_max: JOB_MAX,
        total_max: TOTAL_MAX,
        share: job_share(),
        callback: None,
    }
}

fn register_schedule(number: u8) -> Command {
    Command::Job(JobCommand::RegisterSchedule {
        id: schedule_id(number),
        job: job(0),
    })
}

fn tick(schedule: u8, planned_ms: u64, run: u8) -> Command {
    Command::Tick {
        schedule: schedule_id(schedule),
        planned_ms,
        is_exclusive: false,
        work: ScheduledWork::Run(new_run(run)),
    }
}

/// Fires schedule 9.
fn fire(planned_ms: u64, run: u8) -> Command {
    tick(9, planned_ms, run)
}

/// The state machine with its tables.
#[derive(Default)]
struct Machine {
    state: ReplicatedState,
    tables: MemoryTables,
}

impl Machine {
    fn apply(&mut self, command: Command, now_ms: u64) -> Reply {
        self.state.queue.advance(now_ms);
        self.state
            .apply_command(command, now_ms, &mut self.tables, &mut Vec::new())
            .unwrap()
    }

    fn correct_clock(&mut self, now_ms: u64, since_ms: u64) {
        self.state
            .jobs
            .correct_schedules(now_ms, since_ms, &mut self.tables)
            .unwrap();
    }

    fn view(&self) -> JobsView {
        view(&self.tables).unwrap()
    }

    fn last_ms(&self, schedule: u8) -> u64 {
        self.view().schedules[&schedule_id(schedule)].last_ms
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Queued,
    Started,
    Created,
    Finished,
    DeletingWithSlot,
    Deleting,
}

#[derive(Debug, PartialEq, Eq)]
struct ModelRun {
    number: u8,
    job: FunctionId,
    phase: Phase,
}

#[derive(Debug, PartialEq, Eq)]
struct ModelSchedule {
    job: FunctionId,
    last_ms: u64,
    is_requested: bool,
}

/// A model of the jobs without counters.
#[derive(Debug, Default, PartialEq, Eq)]
struct Model {
    /// Runs in order of arrival.
    runs: Vec<ModelRun>,
    schedules: BTreeMap<u8, ModelSchedule>,
}

impl Model {
    /// Translates the real state.
    fn of(view: JobsView) -> Self {
        let mut model = Self::default();

        let mut runs = Vec::from_iter(view.runs);
        runs.sort_by_key(|(_, run)| run.order);
        for (id, run) in runs {
            model.runs.push(ModelRun {
                number: id.0[0],
                phase: phase(&run),
                job: run.job,
            });
        }

        for (id, stored) in view.schedules {
            let schedule = ModelSchedule {
                job: stored.job,
                last_ms: stored.last_ms,
                is_requested: !stored.spec.is_empty(),
            };
            model.schedules.insert(id.0[0], schedule);
        }
        model
    }

    fn apply(&mut self, step: &Step, now_ms: u64) -> Reply {
        match *step {
            Step::Run(number) => self.enqueue(number),
            Step::Start(number, _)
            | Step::Created(number)
            | Step::Refused(number)
            | Step::Finish(number, _)
            | Step::Delete(number)
            | Step::Forget(number) => self.advance(number, step),
            Step::Adopt(number) if self.find(number).is_some() => Reply::Stale,
            Step::Adopt(number) => self.add_run(number, Phase::Created),

            Step::Schedule(number) if self.schedules.contains_key(&number) => Reply::Done,
            Step::Schedule(number) if self.has_requested(&job(number)) => {
                Reply::Refused(Limit::JobSchedules)
            }
            Step::RegisterSchedule(number) if self.schedules.contains_key(&number) => Reply::Stale,
            Step::Schedule(number) | Step::RegisterSchedule(number) => {
                let schedule = ModelSchedule {
                    job: job(number),
                    last_ms: now_ms,
                    is_requested: matches!(step, Step::Schedule(_)),
                };
                self.schedules.insert(number, schedule);
                Reply::Done
            }
            Step::Unschedule(number) => match self.schedules.remove(&number) {
                Some(_) => Reply::Done,
                None => Reply::Stale,
            },
            Step::Fire(number, back_ms, run) => {
                self.fire(number, now_ms.saturating_sub(back_ms), run)
            }
        }
    }

    fn find(&self, number: u8) -> Option<usize> {
        self.runs.iter().position(|run| run.number == number)
    }

    fn count(&self, job: &FunctionId, phases: &[Phase]) -> u32 {
        let of_job = self.runs.iter().filter(|run| run.job == *job);
        of_job.filter(|run| phases.contains(&run.phase)).count() as u32
    }

    fn has_requested(&self, job: &FunctionId) -> bool {
        self.schedules
            .values()
            .any(|schedule| schedule.is_requested && schedule.job == *job)
    }

    fn add_run(&mut self, number: u8, phase: Phase) -> Reply {
        let job = job(number);
        self.runs.push(ModelRun { number, job, phase });
        Reply::Done
    }

    fn enqueue(&mut self, number: u8) -> Reply {
        if self.find(number).is_some() {
            return Reply::Done;
        }
        if self.count(&job(number), &[Phase::Queued]) >= JOB_MAX {
            return Reply::Refused(Limit::JobRuns);
        }

        let queued = self.runs.iter().filter(|run| run.phase == Phase::Queued);
        if queued.count() >= TOTAL_MAX as usize {
            return Reply::Refused(Limit::AllJobRuns);
        }
        self.add_run(number, Phase::Queued)
    }

    /// Applies a step that changes the phase of a run, or removes it.
    fn advance(&mut self, number: u8, step: &Step) -> Reply {
        use Phase::{Created, Deleting, DeletingWithSlot, Finished, Queued, Started};

        let Some(index) = self.find(number) else {
            return Reply::Stale;
        };
        let used_slots = self.count(&job(number), &[Started, Created, DeletingWithSlot]);

        self.runs[index].phase = match (step, self.runs[index].phase) {
            (Step::Start(_, slots), Queued) if used_slots < *slots => Started,
            (Step::Created(_), Started) => Created,
            (Step::Refused(_), Started) | (Step::Finish(..), Started | Created) => Finished,
            (Step::Delete(_), Started | Created | DeletingWithSlot) => DeletingWithSlot,
            (Step::Delete(_), Finished | Deleting) => Deleting,
            (Step::Delete(_), Queued)
            | (Step::Forget(_), Finished | Deleting | DeletingWithSlot) => {
                self.runs.remove(index);
                return Reply::Done;
            }
            _ => return Reply::Stale,
        };
        Reply::Done
    }

    fn fire(&mut self, number: u8, planned_ms: u64, run: u8) -> Reply {
        let schedule = self.schedules.get(&number);
        if schedule.is_none_or(|schedule| schedule.last_ms >= planned_ms) {
            return Reply::Stale;
        }

        let reply = self.enqueue(run);
        if reply == Reply::Done {
            self.schedules.get_mut(&number).unwrap().last_ms = planned_ms;
        }
        reply
    }
}

#[derive(Clone, Debug)]
enum Step {
    Run(u8),
    Start(u8, u32),
    Created(u8),
    Refused(u8),
    Finish(u8, bool),
    Delete(u8),
    Forget(u8),
    Adopt(u8),
    Schedule(u8),
    RegisterSchedule(u8),
    Unschedule(u8),
    Fire(u8, u64, u8),
}

impl Step {
    fn command(&self, now_ms: u64) -> Command {
        let command = match *self {
            Self::Run(number) => JobCommand::Run(new_run(number)),
            Self::Start(number, concurrency) => JobCommand::Start {
                id: id(number),
                concurrency,
            },
            Self::Created(number) => JobCommand::Created { id: id(number) },
            Self::Refused(number) => JobCommand::Refused {
                id: id(number),
                end: RunEnd::failed("exceeded quota"),
            },
            Self::Finish(number, succeeded) => {
                let end = if succeeded {
                    RunEnd::Succeeded
                } else {
                    RunEnd::failed("exit code 1")
                };
                JobCommand::Finish {
                    id: id(number),
                    end,
                }
            }
            Self::Delete(number) => JobCommand::Delete { id: id(number) },
            Self::Forget(number) => JobCommand::Forget { id: id(number) },
            Self::Adopt(number) => JobCommand::Adopt {
                id: id(number),
                job: job(number),
                queued_ms: 1,
                started_ms: 2,
                ttl_ms: 3,
            },

            Self::Schedule(number) => {
                let spec = Bytes::from_static(b"{}");
                JobCommand::Schedule(NewSchedule {
                    id: schedule_id(number),
                    job: job(number),
                    spec,
                    job_max: 1,
                    total_max: 10,
                    share: job_share(),
                })
            }
            Self::RegisterSchedule(number) => JobCommand::RegisterSchedule {
                id: schedule_id(number),
                job: job(number),
            },
            Self::Unschedule(number) => JobCommand::Unschedule {
                id: schedule_id(number),
            },
            Self::Fire(number, back_ms, run) => {
                return tick(number, now_ms.saturating_sub(back_ms), run);
            }
        };
        Command::Job(command)
    }
}

fn steps() -> impl Strategy<Value = Step> {
    let number = 0..12_u8;
    prop_oneof![
        4 => number.clone().prop_map(Step::Run),
        4 => (number.clone(), 0..4_u32).prop_map(|(number, slots)| Step::Start(number, slots)),
        2 => number.clone().prop_map(Step::Created),
        1 => number.clone().prop_map(Step::Refused),
        2 => (number.clone(), any::<bool>())
            .prop_map(|(number, succeeded)| Step::Finish(number, succeeded)),
        1 => number.clone().prop_map(Step::Delete),
        2 => number.clone().prop_map(Step::Forget),
        1 => number.clone().prop_map(Step::Adopt),
        2 => (20..23_u8).prop_map(Step::Schedule),
        1 => (20..23_u8).prop_map(Step::RegisterSchedule),
        1 => (20..23_u8).prop_map(Step::Unschedule),
        4 => (20..23_u8, 0..300_u64, number)
            .prop_map(|(number, back_ms, run)| Step::Fire(number, back_ms, run)),
    ]
}

fn phase(run: &JobRun) -> Phase {
    match run.phase {
        RunPhase::Queued => Phase::Queued,
        RunPhase::Started {
            is_created: true, ..
        } => Phase::Created,
        RunPhase::Started { .. } => Phase::Started,
        RunPhase::Finished { .. } => Phase::Finished,
        RunPhase::Deleting {
            holds_slot: true, ..
        } => Phase::DeletingWithSlot,
        RunPhase::Deleting { .. } => Phase::Deleting,
    }
}

/// Checks that specs are kept until their run has ended.
fn check_specs(machine: &Machine) {
    let runs = machine.view().runs;
    for (id, run) in &runs {
        let has_spec = spec(&machine.tables, *id).unwrap().is_some();
        match run.phase {
            RunPhase::Queued => assert!(has_spec, "{run:?}"),
            RunPhase::Finished { .. } => assert!(!has_spec, "{run:?}"),
            RunPhase::Started { .. } | RunPhase::Deleting { .. } => {}
        }
    }
    assert!(machine.tables.count(StateTable::JobSpecs) <= runs.len());
}

proptest! {
    #[test]
    fn agrees_with_the_model_and_reloads(steps in prop::collection::vec(steps(), 1..120)) {
        let mut machine = Machine::default();
        let mut model = Model::default();

        for (number, step) in steps.iter().enumerate() {
            let now_ms = 1000 + number as u64 * 100;
            let reply = machine.apply(step.command(now_ms), now_ms);
            prop_assert_eq!(reply, model.apply(step, now_ms), "{:?}", step);
        }

        prop_assert_eq!(&JobRegistry::load(&machine.tables).unwrap(), &machine.state.jobs);
        prop_assert_eq!(Model::of(machine.view()), model);
        prop_assert_eq!(generation(&machine.tables).unwrap(), machine.state.jobs.generation);
        check_specs(&machine);
    }
}

#[test]
fn fires_each_instant_once_and_none_in_the_future() {
    cov_mark::check!(schedule_does_not_fire_twice);
    let mut machine = Machine::default();
    assert_eq!(machine.apply(register_schedule(9), 1000), Reply::Done);

    // An instant before the schedule, and one that has not come.
    assert_eq!(machine.apply(fire(1000, 0), 1500), Reply::Stale);
    assert_eq!(machine.apply(fire(2000, 0), 1999), Reply::Stale);

    assert_eq!(machine.apply(fire(2000, 0), 2000), Reply::Done);

    // Another leader proposes another run for that instant, and for an earlier one.
    assert_eq!(machine.apply(fire(2000, 2), 2000), Reply::Stale);
    assert_eq!(machine.apply(fire(1999, 2), 9000), Reply::Stale);

    // Seen again: nothing changes.
    assert_eq!(machine.apply(register_schedule(9), 5000), Reply::Stale);
    assert_eq!(machine.apply(fire(3000, 2), 5000), Reply::Done);
    assert_eq!(machine.view().runs.len(), 2);
}

#[test]
fn rejects_runs_over_the_limit_and_fires_later() {
    let mut machine = Machine::default();
    machine.apply(register_schedule(9), 1);

    // Even numbers are runs of one job, odd ones of another.
    for (number, expected) in [
        (0, Reply::Done),
        (2, Reply::Done),
        (4, Reply::Done),
        (6, Reply::Refused(Limit::JobRuns)),
        (1, Reply::Done),
        (3, Reply::Refused(Limit::AllJobRuns)),
    ] {
        let reply = machine.apply(Command::Job(JobCommand::Run(new_run(number))), 1);
        assert_eq!(reply, expected, "run {number}");
    }
    assert_eq!(machine.apply(fire(5, 8), 9), Reply::Refused(Limit::JobRuns));

    let start = JobCommand::Start {
        id: id(0),
        concurrency: 1,
    };
    assert_eq!(machine.apply(Command::Job(start), 10), Reply::Done);
    assert_eq!(machine.apply(fire(5, 8), 11), Reply::Done);
}

#[test]
fn started_runs_count_against_the_bytes_until_they_end() {
    let large_run = |number| {
        Command::Job(JobCommand::Run(NewRun {
            job: job(0),
            spec: Bytes::from(vec![0; 200_000]),
            ..new_run(number)
        }))
    };
    let mut machine = Machine::default();

    // One client of one job may have 4/9 of the mebibyte.
    for number in 0..2 {
        assert_eq!(machine.apply(large_run(number), 0), Reply::Done);
        let start = Step::Start(number, 9).command(0);
        assert_eq!(machine.apply(start, 0), Reply::Done);
    }
    assert_eq!(
        machine.apply(large_run(2), 0),
        Reply::Refused(Limit::ClientShare)
    );

    machine.apply(Step::Finish(0, true).command(0), 0);
    assert_eq!(machine.apply(large_run(2), 0), Reply::Done);
}

/// A tenant can have any number of Jobs adopted, and could otherwise fill the limit of all jobs.
#[test]
fn adopted_runs_count_against_no_limit() {
    let mut machine = Machine::default();
    for number in 1..100 {
        machine.apply(Step::Adopt(number).command(0), 0);
    }

    let mut run = new_run(0);
    run.share.total_bytes = 10_000;
    let reply = machine.apply(Command::Job(JobCommand::Run(run)), 0);

    assert_eq!(reply, Reply::Done);
}

#[test]
fn schedules_fire_again_after_a_clock_that_was_ahead() {
    const MONTH: u64 = 30 * AHEAD_MAX_MS;
    let mut machine = Machine::default();
    assert_eq!(machine.apply(register_schedule(8), 1000), Reply::Done);
    assert_eq!(machine.apply(register_schedule(9), 1000), Reply::Done);
    assert_eq!(machine.apply(fire(MONTH, 0), MONTH), Reply::Done);
    assert_eq!(machine.apply(fire(9000, 2), MONTH), Reply::Stale);

    let before = generation(&machine.tables).unwrap();
    machine.correct_clock(5000, MONTH);
    let after = generation(&machine.tables).unwrap();

    assert!(after > before, "the worker looks again");
    assert_eq!(machine.last_ms(8), 1000);
    assert_eq!(machine.last_ms(9), 5000);
    assert_eq!(
        JobRegistry::load(&machine.tables).unwrap(),
        machine.state.jobs
    );

    assert_eq!(machine.apply(fire(5000, 2), MONTH), Reply::Stale);
    assert_eq!(machine.apply(fire(9000, 2), MONTH), Reply::Done);
}

#[test]
fn schedules_created_while_the_log_was_behind_do_not_fire_for_the_past() {
    let mut machine = Machine::default();
    machine.apply(register_schedule(8), 1000);
    machine.apply(register_schedule(9), 2000);

    machine.correct_clock(9000, 1500);

    assert_eq!(machine.last_ms(8), 1000);
    assert_eq!(machine.last_ms(9), 9000);
}

/// Queues a run of the client `host`, which takes the turns of the client `turns_of`.
fn queue_in_turn(machine: &mut Machine, run: NewRun, host: u8, turns_of: u8) {
    let share = JobShare {
        client: ClientId::of([192, 0, 2, host].into()),
        total_bytes: 1 << 20,
        turns_of: ClientId::of([192, 0, 2, turns_of].into()),
    };
    let run = NewRun {
        job: job(0),
        job_max: 100,
        total_max: 100,
        share,
        ..run
    };
    let reply = machine.apply(Command::Job(JobCommand::Run(run)), 1);
    assert_eq!(reply, Reply::Done);
}

#[test]
fn runs_with_the_same_turns_keep_their_order() {
    let mut machine = Machine::default();
    for (number, host) in (0..).zip([1, 1, 2]) {
        queue_in_turn(&mut machine, new_run(number), host, 9);
    }

    let rounds: Vec<u64> = machine.view().runs.values().map(|run| run.round).collect();
    assert_eq!(rounds, [0, 1, 2]);
}

#[test]
fn a_blocked_run_does_not_hold_back_the_current_round() {
    let mut machine = Machine::default();
    for number in 0..3 {
        queue_in_turn(&mut machine, new_run(number), 1, 1);
    }
    let start = JobCommand::Start {
        id: new_run(2).id,
        concurrency: 1,
    };
    assert_eq!(machine.apply(Command::Job(start), 1), Reply::Done);

    queue_in_turn(&mut machine, new_run(3), 2, 2);
    assert_eq!(machine.view().runs[&new_run(3).id].round, 2);
}

#[test]
fn clients_take_turns_and_their_runs_survive_a_restart() {
    let mut machine = Machine::default();
    for (number, host) in (0..).zip([1, 1, 1, 2, 2, 3]) {
        queue_in_turn(&mut machine, new_run(number), host, host);
    }

    let rounds: Vec<u64> = machine.view().runs.values().map(|run| run.round).collect();
    assert_eq!(rounds, [0, 1, 2, 0, 1, 0]);
    assert_eq!(
        JobRegistry::load(&machine.tables).unwrap(),
        machine.state.jobs
    );
}

#[test]
fn a_late_refusal_does_not_free_the_slot_of_a_created_run() {
    let mut machine = Machine::default();
    for step in [Step::Run(1), Step::Start(1, 1), Step::Created(1)] {
        machine.apply(step.command(0), 0);
    }

    let reply = machine.apply(Step::Refused(1).command(0), 0);

    assert_eq!(reply, Reply::Stale);
    assert!(machine.view().runs[&id(1)].holds_slot());
}
