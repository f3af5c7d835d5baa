//! The cluster starts each run of a job once, no more runs than the job has slots, one for each
//! instant of a schedule, and no rejected one. In the end each acknowledged run was started, or was
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_store::state::entry::decode_entry;
use slimfaas_store::state::jobs::plan::{JobsView, RunPhase};
use slimfaas_store::state::queue::command::{Command, ScheduledWork};

use super::{NodeObservation, Verdict, violated};
use crate::journal::Event;
use crate::oracle::Oracle;

#[derive(Default)]
pub(super) struct Runs {
    started: BTreeSet<RunId>,
    /// Runs deleted by an operator. The gateway may notice only when it tries to start one.
    vanished: BTreeSet<RunId>,
    refused: BTreeSet<RunId>,
    /// The schedule and instant of each run that a schedule proposed.
    firings: BTreeMap<RunId, Firing>,
    /// The run that was started for each instant.
    fired: BTreeMap<Firing, RunId>,
}

/// A schedule and an instant, in milliseconds.
type Firing = (ScheduleId, u64);

impl Runs {
    pub(super) fn check_event(&mut self, oracle: &Oracle, event: &Event) -> Verdict {
        match event {
            Event::RunStarted { run, active, most } => self.started(oracle, *run, *active, *most),
            Event::RunGone {
                run,
                by_others: true,
            } => {
                self.vanished.insert(*run);
                Ok(())
            }
            Event::RunRefused { run } => {
                self.refused.insert(*run);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn started(&mut self, oracle: &Oracle, run: RunId, active: u64, limit: u64) -> Verdict {
        let is_first_start = self.started.insert(run);
        if !is_first_start && !self.vanished.contains(&run) {
            return violated("runs", format!("{run} was started again"));
        }

        if active > limit {
            let problem = format!("{active} are started with {run}, of {limit} that may be");
            return violated("runs", problem);
        }

        let history = oracle.runs.get(&run);
        if history.is_some_and(|history| !history.may_be_stored) {
            return violated("runs", format!("{run} was started; it was not accepted"));
        }
        self.check_fired_once(run)
    }

    fn check_fired_once(&mut self, run: RunId) -> Verdict {
        let Some(firing) = self.firings.get(&run) else {
            return Ok(());
        };
        match self.fired.insert(*firing, run) {
            Some(other) if other != run => {
                let (schedule, planned_ms) = firing;
                let problem = format!(
                    "{other} and {run} were started for {planned_ms} of schedule {schedule}"
                );
                violated("runs", problem)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn record_firings(&mut self, observation: &NodeObservation<'_>) {
        for (_, content) in observation
            .applied
            .iter()
            .flat_map(|applied| &applied.entries)
        {
            let Ok((_, batches)) = decode_entry(content.clone()) else {
                continue;
            };
            for command in batches.into_iter().flat_map(|batch| batch.commands) {
                if let Command::Tick {
                    schedule,
                    planned_ms,
                    work: ScheduledWork::Run(run),
                    ..
                } = command
                {
                    self.firings.insert(run.id, (schedule, planned_ms));
                }
            }
        }
    }

    pub(super) fn end(&self, node: &str, view: &JobsView, oracle: &Oracle) -> Verdict {
        for (id, history) in &oracle.runs {
            let was_handled = self.started.contains(id)
                || self.vanished.contains(id)
                || self.refused.contains(id);
            if history.is_acknowledged && !was_handled && !history.may_be_deleted {
                return violated("runs", format!("{id} was acknowledged and never started"));
            }
        }

        // Only requested runs must have finished: a schedule may just have fired.
        for (id, run) in &view.runs {
            if oracle.runs.contains_key(id) && !matches!(run.phase, RunPhase::Finished { .. }) {
                return violated("runs", format!("{id} is still {:?} on {node}", run.phase));
            }
        }
        Ok(())
    }
}
