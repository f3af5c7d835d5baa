//! Finds the PodDisruptionBudgets with which frozen pods would block the drain of their node.

use std::collections::BTreeMap;

use slimfaas_kube_objects::autoscalers::Autoscalers;
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::FunctionSpec;

use super::multi_map::MultiMap;
use super::workloads::WorkloadIndex;
use crate::record_rules;

#[derive(Default)]
pub(super) struct DisruptionBudgets {
    by_uid: BTreeMap<Uid, BudgetFacts>,
    by_namespace: MultiMap<String, Uid>,
}

impl DisruptionBudgets {
    /// Stores a budget and returns the affected functions.
    pub(super) fn put(
        &mut self,
        workloads: &WorkloadIndex,
        budget: BudgetFacts,
    ) -> Vec<FunctionId> {
        // Its status changes with each pod.
        if self.by_uid.get(&budget.uid) == Some(&budget) {
            return Vec::new();
        }

        let affected = freezing_functions(workloads, &budget.namespace);
        self.by_namespace
            .insert(budget.namespace.clone(), Uid::clone(&budget.uid));
        self.by_uid.insert(Uid::clone(&budget.uid), budget);
        affected
    }

    /// Removes a budget and returns the affected functions.
    pub(super) fn remove(&mut self, workloads: &WorkloadIndex, uid: &Uid) -> Vec<FunctionId> {
        let Some(budget) = self.by_uid.remove(uid) else {
            return Vec::new();
        };

        self.by_namespace.remove(&budget.namespace, uid);
        freezing_functions(workloads, &budget.namespace)
    }

    /// Returns the name of a budget that would allow no eviction of a function's frozen pods. Other
    /// workloads under the same budget do not count, since they may sleep too.
    pub(super) fn blocking(
        &self,
        autoscalers: &Autoscalers,
        workload: &Workload,
        spec: &FunctionSpec,
    ) -> Option<&str> {
        spec.freeze_for?;
        let replicas = frozen_replicas(autoscalers, workload, spec);

        self.by_namespace
            .get(&workload.id.namespace.to_string())
            .filter_map(|uid| self.by_uid.get(uid))
            .find(|budget| budget.applies_to(workload) && !budget.allows_eviction(replicas))
            .map(|budget| budget.name.as_str())
    }
}

/// Returns the functions that any budget can affect. Its selector may be large, so it is matched
/// only by their plans, which are resolved in turns.
fn freezing_functions(workloads: &WorkloadIndex, namespace: &str) -> Vec<FunctionId> {
    workloads.functions_where(namespace, |_, parsed| parsed.spec.freeze_for.is_some())
}

/// Returns the replicas that the scaler keeps frozen: those that a call would start.
fn frozen_replicas(autoscalers: &Autoscalers, workload: &Workload, spec: &FunctionSpec) -> u32 {
    let replicas = match autoscalers.of(&workload.as_owner()) {
        Some(autoscaler) => autoscaler.replicas_min.max(spec.replicas_at_start),
        None if spec.restores_replicas() => match record_rules::current_sleep(workload, spec) {
            Some(sleep) => sleep.from,
            None => workload.replicas_requested,
        },
        None => spec.replicas_at_start,
    };
    replicas.max(1)
}
