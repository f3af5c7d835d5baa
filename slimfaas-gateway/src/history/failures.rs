//! Finds out why a function does not start, and tells the proxy when waiting for it is futile.

use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock;
use slimfaas_registry::view::Function;
use slimfaas_scaler::BlockerKind;
use slimfaas_scaler::decide::Reason;

use super::History;
use super::record::Seen;

impl History {
    /// Updates the function's failure, and whether its calls are rejected.
    pub(super) fn diagnose(&self, function: &Function, cluster: &dyn Orchestrator) {
        let causes = [
            self.scaling_failure(function, cluster),
            cluster.start_failure(&function.id),
        ];
        let cause = causes
            .into_iter()
            .flatten()
            .max_by_key(|cause| cause.severity);
        let now = clock::unix_millis();
        self.records.lock().change(&function.id, |record| {
            record.follow_failure(cause, now);
            function.live.set_broken(record.is_broken(now));
        });
    }

    /// Returns why a function is not started or thawed: the scale request is denied, or a
    /// dependency does not start.
    fn scaling_failure(
        &self,
        function: &Function,
        cluster: &dyn Orchestrator,
    ) -> Option<StartFailure> {
        let seen = self
            .last_seen(&function.id)
            .filter(|_| !function.is_serving)?;
        let Reason::BlockedByDependency(blocker) = &seen.decision.reason else {
            let denial = seen
                .refused
                .as_ref()
                .filter(|_| seen.is_denied && function.replicas_requested == 0)?;
            return Some(StartFailure::new(
                FailureSeverity::Broken,
                "ScaleDenied",
                denial,
            ));
        };
        if function.replicas_ready() < function.replicas_requested {
            // A replica is starting in spite of the dependency.
            return None;
        }
        if blocker.kind == BlockerKind::Unknown {
            return Some(StartFailure::new(
                FailureSeverity::Broken,
                "DependencyNotFound",
                &blocker.to_string(),
            ));
        }
        let (Dependency::Workload(name) | Dependency::Process(name)) = &blocker.dependency;
        let dependency = FunctionId::new(&function.id.namespace, name);
        let cause = match blocker.kind {
            BlockerKind::Function => self.last_seen(&dependency)?.failure?.cause,
            _ if matches!(blocker.dependency, Dependency::Process(_)) => {
                cluster.process_failure(name)?
            }
            _ => cluster.start_failure(&dependency)?,
        };
        Some(StartFailure::new(
            cause.severity,
            "DependencyNotReady",
            &format!("{name}: {cause}"),
        ))
    }

    fn last_seen(&self, id: &FunctionId) -> Option<Seen> {
        self.records.lock().functions.get(id)?.seen().cloned()
    }
}
