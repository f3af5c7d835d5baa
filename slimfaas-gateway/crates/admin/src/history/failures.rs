//! Finds out why a function does not start, and tells the proxy when waiting for it is futile.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::{Dependency, Pause};
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock;
use slimfaas_registry::decision::{Blocker, BlockerKind};
use slimfaas_registry::view::{Function, View};
use slimfaas_scaler::decide::Reason;

use super::History;
use super::record::ScalerObservation;

impl History {
    /// Updates the function's failure, and whether its calls are rejected.
    pub(super) fn diagnose(&self, function: &Function, orchestrator: &dyn Orchestrator) {
        let causes = [
            self.scaling_failure(function, orchestrator),
            orchestrator.start_failure(&function.id),
        ];
        let cause = causes
            .into_iter()
            .flatten()
            .max_by_key(|cause| cause.severity);

        let others_starting_at = match &cause {
            Some(cause) if cause.severity == FailureSeverity::CrashLoop => {
                self.latest_start_beside(function)
            }
            _ => None,
        };

        let now = clock::unix_millis();
        let mut records = self.records.lock();
        records
            .changed_namespaces
            .insert(Arc::clone(&function.id.namespace));
        records.change(&function.id, |record| {
            record.observe_other_starts(others_starting_at);
            record.observe_failure(cause, now);
            record.publish_failure(function, now);
        });
    }

    /// Finds the sleeping functions that no call could start, because a dependency does not exist.
    pub(super) fn find_missing_dependencies(&self, orchestrator: &dyn Orchestrator) {
        let view = Arc::clone(&self.registry.view());

        let mut missing = BTreeMap::new();
        for function in view.iter() {
            if function.replicas_requested > 0 || function.is_kept_stopped() {
                continue;
            }
            let mut dependencies = function.spec.depends_on.iter();
            if let Some(dependency) = dependencies.find(|dependency| {
                !dependency_exists(&function.id, dependency, &view, orchestrator)
            }) {
                let blocker = Blocker {
                    dependency: dependency.clone(),
                    kind: BlockerKind::Unknown,
                };
                missing.insert(function.id.clone(), blocker);
            }
        }

        let records = &mut *self.records.lock();
        let former = std::mem::replace(&mut records.missing_dependencies, missing);
        let present = &records.missing_dependencies;
        for id in former.keys().chain(present.keys()) {
            if former.get(id) != present.get(id) {
                records.changed_namespaces.insert(Arc::clone(&id.namespace));
            }
        }
    }

    /// Returns why a function is not started or thawed: the scale request is denied, or a
    /// dependency does not start.
    fn scaling_failure(
        &self,
        function: &Function,
        orchestrator: &dyn Orchestrator,
    ) -> Option<StartFailure> {
        if function.is_serving {
            return None;
        }

        let observation = self.last_observation(&function.id)?;
        if let Reason::BlockedByDependency(blocker) = &observation.decision.reason {
            return self.dependency_failure(function, blocker, orchestrator);
        }

        // A denial matters only while it keeps the function from starting at all.
        let refusal = observation.refusal?;
        if !refusal.is_denied || function.replicas_requested > 0 {
            return None;
        }
        Some(broken_start("ScaleDenied", &refusal.message))
    }

    /// Returns why the dependency that blocks `function` fails to start, if a failure is known.
    fn dependency_failure(
        &self,
        function: &Function,
        blocker: &Blocker,
        orchestrator: &dyn Orchestrator,
    ) -> Option<StartFailure> {
        if function.replicas_up() < function.replicas_requested {
            // A replica is starting in spite of the dependency.
            return None;
        }
        if blocker.kind == BlockerKind::Unknown {
            return Some(broken_start("DependencyNotFound", &blocker.to_string()));
        }

        let (Dependency::Workload(name) | Dependency::Process(name)) = &blocker.dependency;
        let dependency_id = FunctionId::new(&function.id.namespace, name);
        let view = self.registry.view();
        let dependency = view.function(&dependency_id);
        if let Some(dependency) = dependency
            && let Some(message) = describe_stop(dependency, function)
        {
            return Some(broken_start("DependencyStopped", &message));
        }
        if dependency.is_some_and(|dependency| dependency.live.decision().is_off()) {
            let subject = self.command_name(&dependency_id.namespace, name);
            let message =
                format!("{name} is in an Off or OnClick period; run `slimfaas wake {subject}`");
            return Some(broken_start("DependencyStopped", &message));
        }

        // The history tracks the failures of functions; only the orchestrator knows the others.
        let cause = if blocker.kind == BlockerKind::Function {
            self.failure_for_dependents(dependency?)?
        } else if matches!(blocker.dependency, Dependency::Process(_)) {
            orchestrator.process_failure(name)?
        } else {
            orchestrator.start_failure(&dependency_id)?
        };

        let message = format!("{name}: {cause}");
        Some(StartFailure::new(
            cause.severity,
            "DependencyNotReady",
            &message,
        ))
    }

    /// Returns a function's failure, with a severity by which the callers of its dependents wait
    /// as long as its own.
    fn failure_for_dependents(&self, function: &Function) -> Option<StartFailure> {
        let observation = self.last_observation(&function.id)?;
        let is_awaited = observation.may_recover() && !function.live.start.progress().is_broken;

        let mut cause = observation.failure?.cause;
        if cause.is_broken() {
            cause.severity = if is_awaited {
                FailureSeverity::Delayed
            } else {
                FailureSeverity::Broken
            };
        }
        Some(cause)
    }

    /// Returns when another function whose start may explain a crash of `function` was last seen
    /// starting, in Unix milliseconds.
    fn latest_start_beside(&self, function: &Function) -> Option<u64> {
        // A wait has expired by the time that its pod is known to crash.
        let awaited = function.live.awaited_by_start.latest();

        let records = self.records.lock();
        records
            .functions
            .iter()
            .filter(|(other, _)| may_need(&function.id, &awaited, other))
            .filter_map(|(_, record)| record.observation()?.starting_at)
            .max()
    }

    fn last_observation(&self, id: &FunctionId) -> Option<ScalerObservation> {
        let records = self.records.lock();
        records.functions.get(id)?.observation().cloned()
    }
}

/// Says why no call to `dependent` starts `dependency`, or returns `None` if one can.
fn describe_stop(dependency: &Function, dependent: &Function) -> Option<String> {
    let name = &dependency.id.name;
    if dependency.spec.pause == Some(Pause::Stopped) {
        return Some(format!("{name} is paused; remove its SlimFaas/Paused"));
    }

    // Within a group, `DependsOn` only orders, and a wake skips what KEDA would stop again.
    let is_stopped_by_owner = dependency.workload.is_stopped_by_owner;
    let is_unneeded =
        dependency.replicas_requested == 0 && !dependency.live.decision().wants_replicas();
    let is_skipped = is_unneeded && dependent.shares_group_with(dependency);
    if let Some(autoscaler) = &dependency.autoscaler
        && autoscaler.decides_zero()
        && (is_stopped_by_owner || is_skipped)
    {
        return Some(format!(
            "{autoscaler} keeps {name} at zero; give it a minimum of one replica, or remove it from \
             SlimFaas/DependsOn"
        ));
    }

    if dependency.is_stopped_by_autoscaler() {
        return Some(format!(
            "an autoscaler such as KEDA keeps {name} at zero; give it a minimum of one replica, or \
             remove it from SlimFaas/DependsOn"
        ));
    }

    if !is_stopped_by_owner {
        return None;
    }
    Some(format!(
        "its owner has scaled {name} to zero; scale it up again"
    ))
}

/// Returns whether the start of `function`, which has waited for `awaited`, may need `other`. The
/// starts of unrelated tenants must not keep its callers waiting.
fn may_need(function: &FunctionId, awaited: &[FunctionId], other: &FunctionId) -> bool {
    let is_neighbour = other.namespace == function.namespace;
    other != function && (is_neighbour || awaited.contains(other))
}

fn dependency_exists(
    dependent: &FunctionId,
    dependency: &Dependency,
    view: &View,
    orchestrator: &dyn Orchestrator,
) -> bool {
    if let Dependency::Workload(name) = dependency
        && view
            .function(&FunctionId::new(&dependent.namespace, name))
            .is_some()
    {
        return true;
    }
    orchestrator
        .dependency_ready(dependent, dependency)
        .is_some()
}

fn broken_start(reason: &str, message: &str) -> StartFailure {
    StartFailure::new(FailureSeverity::Broken, reason, message)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::function::WorkloadKind;
    use slimfaas_model::scaling::autoscaler::Autoscaler;
    use slimfaas_model::scaling::workload::WorkloadState;
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    fn at_zero(name: &str, group: &str) -> FunctionReport {
        FunctionReport {
            id: FunctionId::new("staging", name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                group: Some(group.into()),
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested: 0,
            autoscaler: None,
            workload: WorkloadState::default(),
            pods: Vec::new(),
        }
    }

    #[test]
    fn names_the_autoscaler_of_a_dependency_that_no_call_starts() {
        let keda = Some("KEDA's HorizontalPodAutoscaler scaler keeps worker at zero");
        let owner = Some("its owner has scaled worker to zero");

        for (group, is_keda, is_stopped_by_owner, expected) in [
            ("shop", true, true, keda),
            ("shop", true, false, keda),
            ("other", true, true, keda),
            ("other", true, false, None),
            ("shop", false, true, owner),
            ("shop", false, false, None),
        ] {
            let mut worker = at_zero("worker", group);
            worker.workload.is_stopped_by_owner = is_stopped_by_owner;
            worker.autoscaler = Some(Arc::new(Autoscaler {
                name: "scaler".into(),
                is_keda,
                replicas_min: 1,
            }));
            let registry = Registry::new("staging");
            registry.put(at_zero("web", "shop"));
            registry.put(worker);

            let view = registry.view();
            let web = view.function(&FunctionId::new("staging", "web")).unwrap();
            let worker = view
                .function(&FunctionId::new("staging", "worker"))
                .unwrap();
            let message = describe_stop(worker, web);
            let cause = message.as_deref().and_then(|text| text.split(';').next());
            assert_eq!(cause, expected, "{group} {is_keda} {is_stopped_by_owner}");
        }
    }

    #[test]
    fn only_starts_in_its_namespace_and_of_awaited_targets_excuse_a_crash() {
        let web = FunctionId::new("shop", "web");
        let awaited = [FunctionId::new("data", "postgres"), web.clone()];

        for (namespace, name, expected) in [
            ("shop", "cache", true),
            ("data", "postgres", true),
            ("data", "redis", false),
            ("shop", "web", false),
        ] {
            let other = FunctionId::new(namespace, name);
            assert_eq!(may_need(&web, &awaited, &other), expected, "{other}");
        }
    }
}
