//! The cluster starts each run of a job once, no more runs than the job has slots, one for each
//! instant of a schedule, and no rejected one. In the end each acknowledged run was started, or was
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::id::{RunId, ScheduleId};
use slimfaas_store::state::entry::decode_entry;
use slimfaas_store::state::jobs::command::JobCommand;
use slimfaas_store::state::jobs::plan::{JobsView, RunPhase};
use slimfaas_store::state::queue::command::Command;

use super::{Seen, Verdict, violated};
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

    fn started(&mut self, oracle: &Oracle, run: RunId, active: u64, most: u64) -> Verdict {
        if !self.started.insert(run) && !self.vanished.contains(&run) {
            return violated("runs", format!("{run} was started again"));
        }
        if active > most {
            return violated(
                "runs",
                format!("{active} are started with {run}, of {most} that may be"),
            );
        }
        if oracle
            .runs
            .get(&run)
            .is_some_and(|history| !history.may_be_stored)
        {
            return violated("runs", format!("{run} was started; it was not accepted"));
        }
        let Some(firing) = self.firings.get(&run) else {
            return Ok(());
        };
        match self.fired.insert(*firing, run) {
            Some(other) if other != run => {
                let (schedule, planned_ms) = firing;
                violated(
                    "runs",
                    format!(
                        "{other} and {run} were started for {planned_ms} of schedule {schedule}"
                    ),
                )
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check(&mut self, seen: &Seen<'_>) {
        for (_, content) in seen.applied.iter().flat_map(|applied| &applied.entries) {
            let Ok((_, batches)) = decode_entry(content.clone()) else {
                continue;
            };
            for command in batches.into_iter().flat_map(|batch| batch.commands) {
                if let Command::Job(JobCommand::Fire {
                    schedule,
                    planned_ms,
                    run: Some(run),
                }) = command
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
        // A schedule may just have fired.
        let asked = view
            .runs
            .iter()
            .filter(|(id, _)| oracle.runs.contains_key(id));
        let unfinished = asked
            .into_iter()
            .find(|(_, run)| !matches!(run.phase, RunPhase::Finished { .. }));
        match unfinished {
            Some((id, run)) => violated("runs", format!("{id} is still {:?} on {node}", run.phase)),
            None => Ok(()),
        }
    }
}
