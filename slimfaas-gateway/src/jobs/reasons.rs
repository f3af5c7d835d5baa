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

/// Describes the first dependency among `names` that does not exist or cannot start.
pub(crate) fn dependency_failure(
    jobs: &Jobs,
    job: &FunctionId,
    names: &[String],
) -> Option<String> {
    let registry = jobs.registry.view();
    names.iter().find_map(|name| {
        let id = FunctionId::new(&job.namespace, name);
        let is_ready = match registry.function(&id) {
            Some(function) => {
                Some(function.replicas_ready() >= function.spec.replicas_at_start.max(1))
            }
            None => jobs
                .cluster
                .dependency_ready(job, &Dependency::Workload(name.clone())),
        };
        match is_ready {
            Some(true) => None,
            Some(false) => {
                let failure = jobs
                    .cluster
                    .start_failure(&id)
                    .filter(|found| found.severity > FailureSeverity::Slow)?;
                Some(format!("a dependency cannot start: {name}: {failure}"))
            }
            None => Some(format!(
                "a dependency does not exist: {name:?}; deploy it, or correct DependsOn"
            )),
        }
    })
}

/// The causes that were reported for each job and still apply.
#[derive(Default)]
pub(super) struct ReportedCauses(BTreeSet<(FunctionId, String)>);

impl ReportedCauses {
    /// Logs each new cause once per job, and reports it to the cluster. `depends` has the
    /// dependencies of the runs.
    pub(super) fn report(
        &mut self,
        jobs: &Jobs,
        view: &JobsView,
        seen: &SeenRuns,
        depends: &BTreeMap<RunId, Vec<String>>,
    ) {
        let former = std::mem::take(&mut self.0);
        let mut checked = BTreeSet::new();
        for (id, run) in &view.runs {
            let reason = match (&run.phase, depends.get(id)) {
                (RunPhase::Queued, Some(names)) if checked.insert((&run.job, names)) => {
                    dependency_failure(jobs, &run.job, names)
                }
                (RunPhase::Started { .. }, _) => seen.get(id).and_then(SeenRun::reason),
                _ => None,
            };
            let Some(reason) = reason else { continue };
            let cause = (run.job.clone(), cause_of(&reason));
            if self.0.insert(cause.clone()) && !former.contains(&cause) {
                tracing::warn!(job = %run.job, run = %id, reason, "run cannot start or has failed");
                jobs.runner.report_failure(
                    &RunName {
                        id: *id,
                        job: run.job.clone(),
                    },
                    &reason,
                );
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
