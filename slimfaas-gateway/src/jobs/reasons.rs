//! Explains why runs do not start, and reports the causes to operators.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::failure::FailureSeverity;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RunId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::jobs::RunName;
use slimfaas_orchestrator::seen_runs::{SeenRun, SeenRuns};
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
            let has_replicas = function.replicas_ready() >= function.spec.replicas_to_be_ready();
            Some(function.is_serving && has_replicas)
        } else {
            let workload = Dependency::Workload(name.to_owned());
            jobs.cluster.dependency_ready(job, &workload)
        };

        match is_ready {
            Some(true) => Self::Ready,
            Some(false) => Self::NotReady,
            None => Self::Absent,
        }
    }
}

/// Describes the first dependency among `names` that does not exist or cannot start.
pub(crate) fn dependency_failure(
    jobs: &Jobs,
    job: &FunctionId,
    names: &[String],
) -> Option<String> {
    names.iter().find_map(|name| failure_of(jobs, job, name))
}

fn failure_of(jobs: &Jobs, job: &FunctionId, name: &str) -> Option<String> {
    match RunDependency::of(jobs, job, name) {
        RunDependency::Ready => None,
        RunDependency::NotReady => {
            let id = FunctionId::new(&job.namespace, name);
            let failure = jobs.cluster.start_failure(&id)?;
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

/// The causes that were reported for each job and still apply.
#[derive(Default)]
pub(super) struct ReportedCauses(BTreeSet<(FunctionId, String)>);

impl ReportedCauses {
    /// Logs each new cause once per job, and reports it to the orchestrator. `depends` has the
    /// dependencies of the runs.
    pub(super) fn report(
        &mut self,
        jobs: &Jobs,
        view: &JobsView,
        seen: &SeenRuns,
        depends: &BTreeMap<RunId, Vec<String>>,
    ) {
        let former = std::mem::take(&mut self.0);
        // The queued runs of a job mostly have the same dependencies, which are checked once.
        let mut checked = BTreeSet::new();

        for (id, run) in &view.runs {
            let reason = match (&run.phase, depends.get(id)) {
                (RunPhase::Queued, Some(names)) if !checked.contains(&(&run.job, names)) => {
                    checked.insert((&run.job, names));
                    dependency_failure(jobs, &run.job, names)
                }
                (RunPhase::Started { .. }, _) => seen.get(id).and_then(SeenRun::reason),
                _ => None,
            };
            let Some(reason) = reason else { continue };

            let cause = (run.job.clone(), cause_of(&reason));
            let is_reported = former.contains(&cause) || self.0.contains(&cause);
            self.0.insert(cause);

            if !is_reported {
                tracing::warn!(job = %run.job, run = %id, reason, "run cannot start or has failed");
                let name = RunName {
                    id: *id,
                    job: run.job.clone(),
                };
                jobs.runner.report_failure(&name, &reason);
            }
        }
    }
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
    use super::*;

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
