//! Gathers the inputs of a function's [`FunctionPlan`].

use std::sync::Arc;

use slimfaas_kube_objects::autoscalers::Autoscalers;
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{BoundService, FunctionPlan, PlanInput, ServiceBinding, WorkloadTraits};
use slimfaas_model::scaling::schedule::Schedule;
use slimfaas_model::spec::FunctionSpec;

use super::budgets::DisruptionBudgets;
use super::claims::ClaimIndex;
use super::gateways::GatewayFacts;
use super::meshes::Meshes;
use super::pods::PodIndex;
use super::policies::NetworkPolicies;
use super::replicas::FunctionReplicas;
use super::services::ServiceIndex;
use super::workloads::{ParsedFunction, TrackedWorkload, WorkloadIndex, function_ids};
use crate::record_rules;

/// The parts of the index on which plans depend.
pub(super) struct PlanSources<'a> {
    pub(super) workloads: &'a WorkloadIndex,
    pub(super) pods: &'a PodIndex,
    pub(super) services: &'a ServiceIndex,
    pub(super) autoscalers: &'a Autoscalers,
    pub(super) budgets: &'a DisruptionBudgets,
    pub(super) claims: &'a ClaimIndex,
    pub(super) policies: &'a NetworkPolicies,
    pub(super) meshes: &'a Meshes,
    pub(super) gateways: &'a GatewayFacts,
}

impl PlanSources<'_> {
    /// Resolves the plan of a function, or returns `None` if there is no such function.
    pub(super) fn plan(&self, id: &FunctionId) -> Option<FunctionPlan> {
        let parsed = self.workloads.parsed_function(id)?;
        self.plan_assuming(id, parsed, |_| {})
    }

    /// Resolves the plan that a function would have with `parsed`, after `adjust` has changed the
    /// other inputs.
    pub(super) fn plan_assuming(
        &self,
        id: &FunctionId,
        parsed: &ParsedFunction,
        adjust: impl FnOnce(&mut PlanInput<'_>),
    ) -> Option<FunctionPlan> {
        let workload = &self.workloads.function(id)?.workload;
        let pod_release_conflict =
            FunctionReplicas::of(self.workloads, self.pods, id).release_conflict();
        let traits = WorkloadTraits {
            name: &id.name,
            pod: &workload.function.as_ref()?.pod,
            can_surge: workload.can_surge,
            excludes_overlap: self.claims.excludes_overlap(workload),
            claim_risk: self.claims.risk(workload, &parsed.spec),
            named_pods: named_pods(workload, &parsed.spec),
            lifecycle: &workload.lifecycle,
            pod_release_conflict: pod_release_conflict.as_ref(),
            blocking_budget: self
                .budgets
                .blocking(self.autoscalers, workload, &parsed.spec),
        };

        let mut input = PlanInput {
            spec: &parsed.spec,
            workload: Some(traits),
            services: &self.bound_services(id, parsed),
            is_group_unreachable: self.is_group_unreachable(self.workloads.function(id)?),
            autoscaler: self.autoscalers.of(&workload.as_owner()).map(Arc::as_ref),
            policy_conflicts: &self
                .policies
                .conflicts(self.workloads, self.pods, workload, parsed),
            gateway_mesh: self.meshes.of_gateways(),
            replica_mesh: self.meshes.of_workload(workload),
            agents: self.gateways.environment.agents,
            gateway: self.gateways.traits_for(id, parsed),
        };
        adjust(&mut input);
        Some(FunctionPlan::resolve(&input))
    }

    /// Returns the members whose plans depend on whether another member can wake their group.
    pub(super) fn members_woken_by_others(&self, namespace: &str) -> Vec<FunctionId> {
        let workloads = self.workloads.in_namespace(namespace);
        function_ids(
            workloads
                .filter(|tracked| group_of(tracked).is_some() && !self.can_wake_group(tracked)),
        )
    }

    /// Returns whether a function is the member of a group that nothing could wake.
    fn is_group_unreachable(&self, member: &TrackedWorkload) -> bool {
        let Some(group) = group_of(member) else {
            return false;
        };
        // Most members have a Service, which saves the scan.
        if self.can_wake_group(member) {
            return false;
        }

        let mut members = self
            .workloads
            .in_namespace(&member.workload.id.namespace)
            .filter(|other| group_of(other) == Some(group));
        !members.any(|other| self.can_wake_group(other))
    }

    fn can_wake_group(
        &self,
        TrackedWorkload {
            workload, parsed, ..
        }: &TrackedWorkload,
    ) -> bool {
        let (Some(parsed), Some(function)) = (parsed, &workload.function) else {
            return false;
        };
        let schedule = parsed.spec.schedule.as_ref();
        if parsed.spec.has_routes || schedule.is_some_and(Schedule::can_wake) {
            return true;
        }

        let ports = &function.pod.ports;
        self.bound_services(&workload.id, parsed)
            .iter()
            .any(|bound| ports.is_called_by(bound.service))
    }

    /// Returns the Services that select the function's pods, and those that name it by annotation.
    fn bound_services<'a>(
        &'a self,
        id: &FunctionId,
        parsed: &'a ParsedFunction,
    ) -> Vec<BoundService<'a>> {
        let annotated_services = self
            .services
            .naming(id)
            .filter(|facts| !facts.is_wake_service);

        let mut bound = Vec::new();
        for facts in parsed.services.iter().chain(annotated_services) {
            let binding = if facts.function.is_some() {
                ServiceBinding::Annotation
            } else {
                ServiceBinding::Selector
            };
            bound.push(BoundService {
                service: &facts.traits,
                binding,
            });
        }
        bound
    }
}

fn named_pods(workload: &Workload, spec: &FunctionSpec) -> u32 {
    if KindInfo::of(workload.kind).has_stable_pods {
        let sleep = record_rules::current_sleep(workload, spec);
        let replicas = sleep.map_or(workload.replicas_requested, |sleep| sleep.from);
        replicas.max(spec.replicas_at_start)
    } else {
        0
    }
}

/// Returns the namespace and the name of a workload's group.
fn group_of(tracked: &TrackedWorkload) -> Option<(&str, &str)> {
    let name = tracked.parsed.as_ref()?.spec.group.as_deref()?;
    Some((&tracked.workload.id.namespace, name))
}
