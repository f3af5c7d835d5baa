//! Finds the PodDisruptionBudgets with which frozen pods would block the drain of their node.

use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::FunctionSpec;

use super::Index;
use crate::record_rules;

impl Index {
    /// Stores a budget and returns the affected functions.
    pub(crate) fn put_budget(&mut self, budget: BudgetFacts) -> Vec<FunctionId> {
        // Its status changes with each pod.
        if self.budgets.get(&budget.uid) == Some(&budget) {
            return Vec::new();
        }

        let mut affected = self.remove_budget(&budget.uid);
        affected.extend(self.functions_under(&budget));
        self.budgets.insert(Uid::clone(&budget.uid), budget);
        affected
    }

    /// Removes a budget and returns the affected functions.
    pub(crate) fn remove_budget(&mut self, uid: &Uid) -> Vec<FunctionId> {
        match self.budgets.remove(uid) {
            Some(budget) => self.functions_under(&budget),
            None => Vec::new(),
        }
    }

    fn functions_under(&self, budget: &BudgetFacts) -> Vec<FunctionId> {
        self.workloads_in(&budget.namespace)
            .filter(|tracked| tracked.parsed.is_some() && budget.applies_to(&tracked.workload))
            .map(|tracked| tracked.workload.id.clone())
            .collect()
    }

    /// Returns the name of a budget that would allow no eviction of a function's frozen pods. Other
    /// workloads under the same budget do not count, since they may sleep too.
    pub(super) fn blocking_budget(&self, workload: &Workload, spec: &FunctionSpec) -> Option<&str> {
        spec.freeze_for?;
        let replicas = self.frozen_replicas(workload, spec);

        self.budgets
            .values()
            .find(|budget| budget.applies_to(workload) && !budget.allows_eviction(replicas))
            .map(|budget| budget.name.as_str())
    }

    /// Returns the replicas that the scaler keeps frozen: those that a call would start.
    fn frozen_replicas(&self, workload: &Workload, spec: &FunctionSpec) -> u32 {
        let replicas = match self.autoscalers.of(&workload.as_owner()) {
            Some(autoscaler) => autoscaler.replicas_min.max(spec.replicas_at_start),
            None if spec.restores_replicas() => match record_rules::current_sleep(workload, spec) {
                Some(sleep) => sleep.from,
                None => workload.replicas_requested,
            },
            None => spec.replicas_at_start,
        };
        replicas.max(1)
    }
}
