//! Explains why runs do not start, and reports the causes to operators.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::failure::FailureSeverity;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::run_name::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
use slimfaas_registry::decision::{Decision, RequestHold};
use slimfaas_store::state::jobs::plan::{JobsView, RunPhase};

use super::handle::Jobs;

/// The state of a workload on which a run depends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunDependency {
    Ready,
    NotReady,
    Absent,
}

impl RunDependency {
    pub(super) fn of(jobs: &Jobs, job: &FunctionId, name: &str) -> Self {
        let id = FunctionId::new(&job.namespace, name);
        let is_ready = if let Some(function) = jobs.registry.view().function(&id) {
            let has_replicas = function.replicas_routable() >= function.replicas_to_be_ready();
            Some(has_replicas && function.hold == RequestHold::None)
        } else {
            let workload = Dependency::Workload(name.to_owned());
            jobs.orchestrator.dependency_ready(job, &workload)
        };

        match is_ready {
            Some(true) => Self::Ready,
            Some(false) => Self::NotReady,
            None => Self::Absent,
        }
    }
}

/// Describes the first dependency among `names` that does not exist or cannot start.
pub fn dependency_failure(jobs: &Jobs, job: &FunctionId, names: &[String]) -> Option<String> {
    names.iter().find_map(|name| failure_of(jobs, job, name))
}

fn failure_of(jobs: &Jobs, job: &FunctionId, name: &str) -> Option<String> {
    match RunDependency::of(jobs, job, name) {
        RunDependency::Ready => None,
        RunDependency::NotReady => {
            let id = FunctionId::new(&job.namespace, name);
            if let Some(function) = jobs.registry.view().function(&id)
                && let Some(cause) = stop_by_schedule(&function.live.decision())
            {
                return Some(format!("a dependency is {cause}: {name}"));
            }

            let failure = jobs.orchestrator.start_failure(&id)?;
            if failure.severity <= FailureSeverity::Slow {
                return None;
            }
            Some(format!("a dependency cannot start: {name}: {failure}"))
        }
        RunDependency::Absent => Some(format!(
            "a dependency does not exist: {name:?}; deploy it, or correct DependsOn"
        )),
    }
}

/// Describes the period that keeps a function stopped, if there is one.
fn stop_by_schedule(decision: &Decision) -> Option<&'static str> {
    if decision.awaits_click() {
        Some("asleep in an OnClick period of its schedule")
    } else if decision.is_off() {
        Some("off by its schedule")
    } else {
        None
    }
}

/// The causes that were reported for each job and still apply.
#[derive(Default)]
pub(super) struct ReportedCauses(BTreeSet<(FunctionId, String)>);

impl ReportedCauses {
    /// Logs each new cause once per job, and reports it to the orchestrator. A cause that has ended
    /// is forgotten, so that it is reported again if it recurs.
    pub(super) fn report(
        &mut self,
        jobs: &Jobs,
        view: &JobsView,
        seen: &SeenRuns,
        dependencies: &BTreeMap<RunId, Vec<String>>,
    ) {
        let mut current_causes = BTreeSet::new();

        for (run, reason) in run_failures(jobs, view, seen, dependencies) {
            let cause = (run.job.clone(), cause_of(&reason));
            if !self.0.contains(&cause) && !current_causes.contains(&cause) {
                let RunName { job, id } = &run;
                tracing::warn!(%job, run = %id, reason, "run cannot start or has failed");
                jobs.runner.report_failure(&run, &reason);
            }
            current_causes.insert(cause);
        }

        self.0 = current_causes;
    }
}

/// Lists the runs that cannot start or have failed, each with the reason. Of the queued runs that
/// have the same job and dependencies, only the first is checked, since all share its reason.
fn run_failures(
    jobs: &Jobs,
    view: &JobsView,
    observed_runs: &SeenRuns,
    dependencies: &BTreeMap<RunId, Vec<String>>,
) -> Vec<(RunName, String)> {
    let mut failures = Vec::new();
    let mut checked_dependencies = BTreeSet::new();

    for (&id, run) in &view.runs {
        let name = RunName::new(id, &run.job);
        let reason = match (&run.phase, dependencies.get(&id)) {
            (RunPhase::Queued, Some(dependency_names)) => {
                let is_unchecked = checked_dependencies.insert((&run.job, dependency_names));
                if is_unchecked {
                    dependency_failure(jobs, &run.job, dependency_names)
                } else {
                    None
                }
            }
            (RunPhase::Started { .. }, _) => observed_runs.get(&name).and_then(SeenRun::reason),
            _ => None,
        };

        if let Some(reason) = reason {
            failures.push((name, reason));
        }
    }

    failures
}

/// Removes what differs between runs and attempts with the same cause: the names of Jobs and pods,
/// and numbers.
fn cause_of(reason: &str) -> String {
    let words = reason
        .split(' ')
        .filter(|word| !word.contains("-slimfaas-job-"));
    words
        .flat_map(str::chars)
        .filter(|character| !character.is_ascii_digit())
        .collect()
}

#[cfg(test)]
mod tests {
    use slimfaas_model::scaling::schedule::{CalendarState, WakeMode};

    use super::*;

    #[test]
    fn names_the_period_that_keeps_a_dependency_stopped() {
        let on_click = "asleep in an OnClick period of its schedule";
        for (mode, expected) in [
            (WakeMode::OnDemand, None),
            (WakeMode::OnClick, Some(on_click)),
            (WakeMode::Off, Some("off by its schedule")),
        ] {
            let decision = Decision {
                calendar: CalendarState { mode, until: None },
                ..Decision::default()
            };
            assert_eq!(stop_by_schedule(&decision), expected);
        }
    }

    #[test]
    fn attempts_share_their_cause() {
        let denied = |pod: &str, why: &str| {
            cause_of(&format!(
                "pods \"a-slimfaas-job-{pod}\" is forbidden: {why}"
            ))
        };
        assert_eq!(
            denied("x", "exceeded quota, used: 9"),
            denied("y", "exceeded quota, used: 10")
        );
        assert_ne!(
            denied("x", "exceeded quota"),
            denied("x", "violates PodSecurity")
        );
    }
}
