//! The state machine of jobs: the phase of each run, and the last instant that each schedule fired
//! for.
//!
//! A run is queued, started, finished and then removed. A started run holds one of its job's slots
//! until its end is known. No schedule fires twice for the same instant. The limits of queued runs
//! bound the memory, and their bytes include the specs that started runs keep.

use std::collections::BTreeMap;

use bytes::Bytes;
use slimfaas_model::codec::{Codec, record, tagged};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_model::net::client::ClientId;

use crate::state::jobs::command::{JobCommand, JobShare, NewRun, NewSchedule, RunCallback, RunEnd};
use crate::state::jobs::share::{ItemLimits, JobItem, check_room};
use crate::state::reply::{Limit, Reply};
use crate::state::share::Amount;
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, decode};

const META_KEY: &[u8] = b"jobs";

/// A schedule whose last instant is further in the future than this was created or fired by a wrong
/// clock, and is reset. A smaller difference is left alone: the schedule pauses until then, which
/// is better than firing twice.
pub(crate) const AHEAD_MAX_MS: u64 = 24 * 3600 * 1000;

record! {
    /// The stored state of a run, without its spec.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct JobRun {
        /// Job to which the run belongs.
        pub job: FunctionId,
        /// Position among the runs of all jobs, by arrival.
        pub order: u64,
        /// Time at which the run was queued, in milliseconds of log time.
        pub queued_ms: u64,
        /// Retention of the run after its end, in milliseconds.
        pub ttl_ms: u64,
        /// Current phase of the run.
        pub phase: RunPhase,
        /// The client that has asked for the run, or for its schedule.
        pub client: ClientId,
        /// Size of the spec and the callback in bytes; zero for an adopted run.
        pub spec_bytes: u64,
        /// Runs of a job start by round, and then by `order`. A client has one run in each round, so
        /// that clients take turns.
        pub round: u64,
        /// The client whose turns the run takes; see [`JobShare::turns_of`].
        pub turns_of: ClientId,
    }
}

tagged! {
    /// Phase in the lifecycle of a run.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum RunPhase {
        /// The run waits for a slot of its job, or for its dependencies.
        Queued = 0,
        /// The run holds a slot, and is being created or executed.
        Started {
            /// Start of the run, in milliseconds of log time.
            at_ms: u64,
            /// True once the run has existed in the orchestrator.
            is_created: bool,
        } = 1,
        /// The run has ended, and is kept until its time to live expires.
        Finished {
            /// Start of the run, in milliseconds of log time.
            started_ms: u64,
            /// End of the run, in milliseconds of log time.
            at_ms: u64,
            /// Outcome of the run.
            end: RunEnd,
        } = 2,
        /// The orchestrator is to remove the run.
        Deleting {
            /// Start of the run, in milliseconds of log time.
            started_ms: u64,
            /// True if the run still counts against its job's concurrency limit.
            holds_slot: bool,
        } = 3,
    }
}

impl JobRun {
    fn item(&self) -> JobItem<'_> {
        JobItem {
            job: &self.job,
            client: self.client,
            spec_bytes: self.spec_bytes,
            is_started: self.phase != RunPhase::Queued,
        }
    }

    /// Returns whether the store has the run's spec. An adopted run has none, and must not count
    /// against the limits, since no share has admitted it.
    fn has_spec(&self) -> bool {
        self.phase == RunPhase::Queued || (self.holds_slot() && self.spec_bytes > 0)
    }

    /// Returns whether the run counts against its job's concurrency limit.
    pub fn holds_slot(&self) -> bool {
        matches!(
            self.phase,
            RunPhase::Started { .. }
                | RunPhase::Deleting {
                    holds_slot: true,
                    ..
                }
        )
    }

    /// Returns the start time in milliseconds of log time, or `None` while the run is queued.
    pub fn started_ms(&self) -> Option<u64> {
        match self.phase {
            RunPhase::Queued => None,
            RunPhase::Started { at_ms, .. } => Some(at_ms),
            RunPhase::Finished { started_ms, .. } | RunPhase::Deleting { started_ms, .. } => {
                Some(started_ms)
            }
        }
    }
}

record! {
    /// The stored state of a schedule.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct JobSchedule {
        /// Job whose runs the schedule queues, or the schedules' part of a function.
        pub job: FunctionId,
        /// Last instant for which the schedule fired, or else its creation time, in Unix
        /// milliseconds.
        pub last_ms: u64,
        /// A [`slimfaas_model::job::ScheduleRequest`] as JSON; empty if the schedule belongs to a
        /// definition.
        pub spec: Bytes,
        /// Id of the last run or call that [`crate::state::queue::command::Command::Tick`] queued.
        pub last_work: Option<[u8; 16]>,
        /// The client that has requested the schedule. Its runs are accounted to that client too.
        pub client: ClientId,
    }
}

impl JobSchedule {
    fn new(job: FunctionId, spec: Bytes, now_ms: u64) -> Self {
        Self {
            job,
            last_ms: now_ms,
            spec,
            last_work: None,
            client: ClientId::Gateway,
        }
    }

    fn item(&self) -> JobItem<'_> {
        JobItem {
            job: &self.job,
            client: self.client,
            spec_bytes: self.spec.len() as u64,
            is_started: false,
        }
    }

    /// Returns whether a client has requested the schedule, instead of a definition having it.
    pub fn is_requested(&self) -> bool {
        !self.spec.is_empty()
    }
}

/// The state of jobs in memory: everything except the specs of runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct JobRegistry {
    /// Counts changes, so that readers can detect them cheaply.
    generation: u64,
    next_order: u64,
    runs: BTreeMap<RunId, JobRun>,
    schedules: BTreeMap<ScheduleId, JobSchedule>,
}

/// All runs and schedules at one moment, without the specs of runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobsView {
    /// Runs of all jobs, in any phase.
    pub runs: BTreeMap<RunId, JobRun>,
    /// Schedules of all jobs, both configured and requested.
    pub schedules: BTreeMap<ScheduleId, JobSchedule>,
}

impl JobRegistry {
    pub(crate) fn load(tables: &impl TableReader) -> Result<Self> {
        let JobsView { runs, schedules } = view(tables)?;
        let (generation, next_order) = meta(tables)?;
        Ok(Self {
            generation,
            next_order,
            runs,
            schedules,
        })
    }

    /// Applies a command. `now_ms` is the time of its log entry.
    pub(crate) fn apply(
        &mut self,
        command: JobCommand,
        now_ms: u64,
        tables: &mut impl Tables,
    ) -> Result<Reply> {
        let generation_before = self.generation;

        let reply = match command {
            JobCommand::Run(run) => self.queue_run(run, now_ms, tables)?,
            JobCommand::Start { id, .. }
            | JobCommand::Created { id }
            | JobCommand::Refused { id, .. }
            | JobCommand::Finish { id, .. }
            | JobCommand::Delete { id }
            | JobCommand::Forget { id } => self.change_phase(id, command, now_ms, tables)?,
            // Adopting records a run that exists in the orchestrator, but not in the store.
            JobCommand::Adopt { id, .. } if self.runs.contains_key(&id) => Reply::Stale,
            JobCommand::Adopt {
                id,
                job,
                queued_ms,
                started_ms,
                ttl_ms,
            } => {
                let phase = RunPhase::Started {
                    at_ms: started_ms,
                    is_created: true,
                };
                let run = JobRun {
                    job,
                    order: self.next_order,
                    queued_ms,
                    ttl_ms,
                    phase,
                    client: ClientId::Gateway,
                    spec_bytes: 0,
                    round: 0,
                    turns_of: ClientId::Gateway,
                };
                self.put(id, run, tables)?
            }

            JobCommand::Schedule(schedule) => self.schedule(schedule, now_ms, tables)?,
            // Only requested schedules store a spec.
            JobCommand::RegisterSchedule { id, .. } if self.schedules.contains_key(&id) => {
                Reply::Stale
            }
            JobCommand::RegisterSchedule { id, job } => {
                let no_spec = Bytes::new();
                let schedule = JobSchedule::new(job, no_spec, now_ms);
                self.put_schedule(id, schedule, tables)?
            }
            JobCommand::Unschedule { id } => self.unschedule(id, tables)?,
            JobCommand::Skip {
                schedule,
                planned_ms,
            } => self.skip(schedule, planned_ms, now_ms, tables)?,
        };

        // Every change raises the generation, so a command without effect writes nothing.
        if self.generation != generation_before {
            self.save(tables)?;
        }
        Ok(reply)
    }

    fn save(&self, tables: &mut impl Tables) -> Result<()> {
        tables.put(
            StateTable::Meta,
            META_KEY,
            &(self.generation, self.next_order).to_row(),
        )
    }

    /// Resets schedules that were created or have fired while the log time was wrong, from
    /// `since_ms` until now. They continue from `now_ms`.
    pub(crate) fn correct_schedules(
        &mut self,
        now_ms: u64,
        since_ms: u64,
        tables: &mut impl Tables,
    ) -> Result<()> {
        let mut misdated = Vec::new();
        for (id, schedule) in &self.schedules {
            let is_far_ahead = schedule.last_ms > now_ms.saturating_add(AHEAD_MAX_MS);
            let is_in_skipped_time = since_ms < schedule.last_ms && schedule.last_ms < now_ms;
            if is_far_ahead || is_in_skipped_time {
                misdated.push((*id, schedule.clone()));
            }
        }

        for (id, mut schedule) in misdated {
            schedule.last_ms = now_ms;
            self.put_schedule(id, schedule, tables)?;
        }

        self.generation += 1;
        self.save(tables)
    }

    fn queue_run(&mut self, run: NewRun, now_ms: u64, tables: &mut impl Tables) -> Result<Reply> {
        if self.runs.contains_key(&run.id) {
            return Ok(Reply::Done);
        }
        if let Some(limit) = limit_reached(&self.runs, &run) {
            return Ok(Reply::Refused(limit));
        }

        let queued = JobRun {
            round: self.next_round(&run.job, run.share.turns_of),
            turns_of: run.share.turns_of,
            job: run.job.clone(),
            order: self.next_order,
            queued_ms: now_ms,
            ttl_ms: run.ttl_ms,
            phase: RunPhase::Queued,
            client: run.share.client,
            spec_bytes: run.bytes() as u64,
        };
        tables.put(StateTable::JobSpecs, &run.id.0, &run.spec)?;
        if let Some(target) = run.callback {
            let callback = RunCallback {
                job: run.job,
                client: run.share.client,
                target,
            };
            tables.put(StateTable::JobCallbacks, &run.id.0, &callback.to_row())?;
        }
        self.put(run.id, queued, tables)
    }

    /// Returns the round of a new run: the job's current one, or the one after the last queued run
    /// with the same turns. This is start-time fair queuing (Goyal, Vin and Cheng, 1996).
    fn next_round(&self, job: &FunctionId, turns_of: ClientId) -> u64 {
        let mut first_queued = None;
        let mut earliest = 0;

        for run in self.runs.values().filter(|run| run.job == *job) {
            // A run that waits for a dependency stays in an old round, while later ones start.
            if run.phase != RunPhase::Queued {
                earliest = earliest.max(run.round);
                continue;
            }

            first_queued = Some(run.round.min(first_queued.unwrap_or(u64::MAX)));
            if run.turns_of == turns_of {
                earliest = earliest.max(run.round + 1);
            }
        }
        earliest.max(first_queued.unwrap_or(0))
    }

    /// Moves a run to the phase that `command` leads to. Any other transition is stale.
    fn change_phase(
        &mut self,
        id: RunId,
        command: JobCommand,
        now_ms: u64,
        tables: &mut impl Tables,
    ) -> Result<Reply> {
        use RunPhase::{Deleting, Finished, Queued, Started};

        let Some(mut run) = self.runs.get(&id).cloned() else {
            return Ok(Reply::Stale);
        };

        run.phase = match (command, &run.phase) {
            (JobCommand::Start { concurrency, .. }, Queued)
                if self.used_slots(&run.job) < concurrency as usize =>
            {
                Started {
                    at_ms: now_ms,
                    is_created: false,
                }
            }
            (JobCommand::Created { .. }, Started { at_ms, is_created }) if !is_created => Started {
                at_ms: *at_ms,
                is_created: true,
            },
            (JobCommand::Refused { .. }, Started { is_created, .. }) if *is_created => {
                return Ok(Reply::Stale);
            }
            (
                JobCommand::Finish { end, .. } | JobCommand::Refused { end, .. },
                Started { at_ms, .. },
            ) => {
                tables.remove(StateTable::JobSpecs, &id.0)?;
                Finished {
                    started_ms: *at_ms,
                    at_ms: now_ms,
                    end,
                }
            }
            (JobCommand::Delete { .. }, Started { .. } | Finished { .. }) => Deleting {
                started_ms: run.started_ms().unwrap_or(now_ms),
                holds_slot: run.holds_slot(),
            },
            (JobCommand::Delete { .. }, Deleting { .. }) => return Ok(Reply::Done),
            (JobCommand::Delete { .. }, Queued)
            | (JobCommand::Forget { .. }, Finished { .. } | Deleting { .. }) => {
                return self.remove(id, tables);
            }
            _ => return Ok(Reply::Stale),
        };
        self.put(id, run, tables)
    }

    fn used_slots(&self, job: &FunctionId) -> usize {
        let holders = self.runs.values().filter(|run| run.holds_slot());
        holders.filter(|run| run.job == *job).count()
    }

    fn schedule(
        &mut self,
        new: NewSchedule,
        now_ms: u64,
        tables: &mut impl Tables,
    ) -> Result<Reply> {
        if self.schedules.contains_key(&new.id) {
            return Ok(Reply::Done);
        }

        let schedule = JobSchedule {
            client: new.share.client,
            ..JobSchedule::new(new.job, new.spec, now_ms)
        };
        let limits = item_limits(new.job_max, new.total_max, new.share);
        let requested = self.schedules.values().filter(|other| other.is_requested());
        match check_room(schedule.item(), requested.map(JobSchedule::item), limits) {
            Ok(()) => self.put_schedule(new.id, schedule, tables),
            Err(Limit::JobRuns | Limit::AllJobRuns) => Ok(Reply::Refused(Limit::JobSchedules)),
            Err(share) => Ok(Reply::Refused(share)),
        }
    }

    fn unschedule(&mut self, id: ScheduleId, tables: &mut impl Tables) -> Result<Reply> {
        if self.schedules.remove(&id).is_none() {
            return Ok(Reply::Stale);
        }
        self.generation += 1;
        tables.remove(StateTable::JobSchedules, &id.0)?;
        Ok(Reply::Done)
    }

    /// Returns the schedule if it may fire for this instant.
    pub(crate) fn due(&self, id: ScheduleId, planned_ms: u64, now_ms: u64) -> Option<&JobSchedule> {
        let schedule = self.schedules.get(&id)?;
        // An instant in the future is rejected: otherwise a leader with a slower clock could fire
        // it again.
        if planned_ms <= schedule.last_ms || planned_ms > now_ms {
            cov_mark::hit!(schedule_does_not_fire_twice);
            return None;
        }
        Some(schedule)
    }

    pub(crate) fn is_unfinished(&self, id: RunId) -> bool {
        self.runs
            .get(&id)
            .is_some_and(|run| run.phase == RunPhase::Queued || run.holds_slot())
    }

    /// Records that a schedule has passed an instant.
    pub(crate) fn record_tick(
        &mut self,
        id: ScheduleId,
        last_ms: u64,
        last_work: Option<[u8; 16]>,
        tables: &mut impl Tables,
    ) -> Result<()> {
        if let Some(mut schedule) = self.schedules.get(&id).cloned() {
            schedule.last_ms = last_ms;
            schedule.last_work = last_work;
            self.put_schedule(id, schedule, tables)?;
        }
        self.save(tables)
    }

    fn skip(
        &mut self,
        id: ScheduleId,
        planned_ms: u64,
        now_ms: u64,
        tables: &mut impl Tables,
    ) -> Result<Reply> {
        let Some(mut schedule) = self.due(id, planned_ms, now_ms).cloned() else {
            return Ok(Reply::Stale);
        };

        schedule.last_ms = planned_ms;
        self.put_schedule(id, schedule, tables)
    }

    fn put(&mut self, id: RunId, run: JobRun, tables: &mut impl Tables) -> Result<Reply> {
        tables.put(StateTable::JobRuns, &id.0, &run.to_row())?;
        self.generation += 1;
        self.next_order = self.next_order.max(run.order + 1);

        self.runs.insert(id, run);
        Ok(Reply::Done)
    }

    fn remove(&mut self, id: RunId, tables: &mut impl Tables) -> Result<Reply> {
        self.runs.remove(&id);
        self.generation += 1;
        tables.remove(StateTable::JobRuns, &id.0)?;
        tables.remove(StateTable::JobSpecs, &id.0)?;
        Ok(Reply::Done)
    }

    fn put_schedule(
        &mut self,
        id: ScheduleId,
        schedule: JobSchedule,
        tables: &mut impl Tables,
    ) -> Result<Reply> {
        tables.put(StateTable::JobSchedules, &id.0, &schedule.to_row())?;
        self.generation += 1;
        self.schedules.insert(id, schedule);
        Ok(Reply::Done)
    }
}

/// Returns the limit or share that `run` would exceed, or `None` if it can be added to `runs`.
pub fn limit_reached(runs: &BTreeMap<RunId, JobRun>, run: &NewRun) -> Option<Limit> {
    let new = JobItem {
        job: &run.job,
        client: run.share.client,
        spec_bytes: run.bytes() as u64,
        is_started: false,
    };
    let stored = runs.values().filter(|run| run.has_spec());
    let limits = item_limits(run.job_max, run.total_max, run.share);

    check_room(new, stored.map(JobRun::item), limits).err()
}

fn item_limits(job_max: u32, total_max: u32, share: JobShare) -> ItemLimits {
    ItemLimits {
        job_max,
        total: Amount {
            count: u64::from(total_max),
            bytes: share.total_bytes,
        },
    }
}

/// Returns the stored counter of changes to runs and schedules.
pub(crate) fn generation(tables: &impl TableReader) -> Result<u64> {
    let (generation, _next_order) = meta(tables)?;
    Ok(generation)
}

/// Reads the generation and the order of the next run.
fn meta(tables: &impl TableReader) -> Result<(u64, u64)> {
    Ok(tables
        .decoded(StateTable::Meta, META_KEY)?
        .unwrap_or_default())
}

/// All runs and schedules.
pub(crate) fn view(tables: &impl TableReader) -> Result<JobsView> {
    Ok(JobsView {
        runs: rows(tables, StateTable::JobRuns, RunId)?,
        schedules: rows(tables, StateTable::JobSchedules, ScheduleId)?,
    })
}

/// The spec of a run that has not ended.
pub(crate) fn spec(tables: &impl TableReader, id: RunId) -> Result<Option<Bytes>> {
    tables.value(StateTable::JobSpecs, &id.0)
}

fn rows<K: Ord, T: Codec>(
    tables: &impl TableReader,
    table: StateTable,
    to_id: fn([u8; 16]) -> K,
) -> Result<BTreeMap<K, T>> {
    let mut rows = BTreeMap::new();
    for row in tables.scan(table, &[]) {
        let (key, value) = row?;
        let Ok(id) = <[u8; 16]>::try_from(&*key) else {
            return Err(TableError::corrupt(table, &key, "is not an id"));
        };
        rows.insert(to_id(id), decode(table, &key, value)?);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests;
