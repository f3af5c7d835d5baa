//! Gathers the inputs of a function's [`FunctionPlan`].

use std::sync::Arc;

use slimfaas_config::annotations::DRAIN_SECONDS;
use slimfaas_kube_objects::kinds::KindInfo;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{BoundService, FunctionPlan, PlanInput, ServiceBinding, WorkloadTraits};
use slimfaas_model::scaling::schedule::Schedule;
use slimfaas_model::spec::FunctionSpec;

use super::Index;
use super::extensions::consents_itself;
use super::workloads::{ParsedFunction, TrackedWorkload, function_ids};
use crate::record_rules;

/// Resolves the plan of a function, or returns `None` if there is no such function.
pub(super) fn plan(index: &Index, id: &FunctionId) -> Option<FunctionPlan> {
    let parsed = index.workloads.parsed_function(id)?;
    plan_assuming(index, id, parsed, |_| {})
}

/// Resolves the plan that a function would have with `parsed`, after `adjust` has changed the
/// other inputs.
pub(super) fn plan_assuming(
    index: &Index,
    id: &FunctionId,
    parsed: &ParsedFunction,
    adjust: impl FnOnce(&mut PlanInput<'_>),
) -> Option<FunctionPlan> {
    let workload = &index.workloads.function(id)?.workload;
    let pod_release_conflict = index.replicas(id).release_conflict();
    let pods = pods_when_awake(workload, &parsed.spec);
    let has_named_pods = KindInfo::of(workload.kind).has_stable_pods;
    let parts = workload.function.as_ref()?;
    let traits = WorkloadTraits {
        name: &id.name,
        pod: &parts.pod,
        can_surge: workload.can_surge,
        excludes_overlap: index.claims.excludes_overlap(workload),
        has_own_drain_time: parts.annotations.contains_key(DRAIN_SECONDS),
        claim_risk: index.claims.risk(workload, &parsed.spec, pods),
        named_pods: if has_named_pods { pods } else { 0 },
        lifecycle: &workload.lifecycle,
        pod_release_conflict: pod_release_conflict.as_ref(),
        blocking_budget: index
            .budgets
            .blocking(&index.autoscalers, workload, &parsed.spec),
    };

    let services = bound_services(index, id, parsed);
    let mut input = PlanInput {
        spec: &parsed.spec,
        workload: Some(traits),
        services: &services,
        is_group_unreachable: is_group_unreachable(index, index.workloads.function(id)?),
        autoscaler: index.autoscalers.of(&workload.as_owner()).map(Arc::as_ref),
        policy_conflicts: &index.policies.conflicts(
            &index.workloads,
            &index.pods,
            workload,
            parsed,
        ),
        caller_conflict: index.policies.caller_conflict(id),
        api_extension: index
            .extensions
            .calling(&index.services, workload, &parsed.spec, &services),
        api_extension_of_group: api_extension_of_group(index, workload, &parsed.spec),
        oversized_object: index
            .namespaces
            .oversized
            .get(&id.namespace)
            .map(|name| &**name),
        is_name_shared: is_name_shared(index, workload),
        gateway_mesh: index.meshes.of_gateways(),
        replica_mesh: index.meshes.of_workload(workload),
        agents: index.gateways.environment.agents,
        gateway: index.gateways.traits_for(id, parsed),
    };
    adjust(&mut input);
    Some(FunctionPlan::resolve(&input))
}

/// Returns whether a function or a member of another kind has the name of `workload`. An operator's
/// resource does not count, since a database often has the name of its application.
fn is_name_shared(index: &Index, workload: &Workload) -> bool {
    index.workloads.named(&workload.id).any(|other| {
        let kind = other.workload.kind;
        other.parsed.is_some() && kind != workload.kind && kind.operator_row().is_none()
    })
}

/// Returns the members whose plans depend on whether another member can wake their group, or is
/// called by the API server.
pub(super) fn members_affected_by_others(index: &Index, namespace: &str) -> Vec<FunctionId> {
    let has_extension = index.extensions.calls_into(namespace, &index.services);
    let workloads = index.workloads.in_namespace(namespace);
    let members = workloads.filter(|tracked| group_of(tracked).is_some());
    function_ids(members.filter(|member| has_extension || !can_wake_group(index, member)))
}

/// Returns the title of an extension for which the API server calls a member of a workload's group.
fn api_extension_of_group<'a>(
    index: &'a Index,
    workload: &Workload,
    spec: &FunctionSpec,
) -> Option<&'a str> {
    let namespace = &*workload.id.namespace;
    let group = (namespace, spec.group.as_deref()?);
    if !index.extensions.calls_into(namespace, &index.services) || consents_itself(workload, spec) {
        return None;
    }

    let workloads = index.workloads.in_namespace(namespace);
    let mut members = workloads.filter(|other| group_of(other) == Some(group));
    members.find_map(|TrackedWorkload { workload, parsed }| {
        let parsed = parsed.as_ref()?;
        let services = bound_services(index, &workload.id, parsed);
        index
            .extensions
            .calling(&index.services, workload, &parsed.spec, &services)
    })
}

/// Returns whether a function is the member of a group that nothing could wake.
fn is_group_unreachable(index: &Index, member: &TrackedWorkload) -> bool {
    let Some(group) = group_of(member) else {
        return false;
    };
    // Most members have a Service, which saves the scan.
    if can_wake_group(index, member) {
        return false;
    }

    let mut members = index
        .workloads
        .in_namespace(&member.workload.id.namespace)
        .filter(|other| group_of(other) == Some(group));
    !members.any(|other| can_wake_group(index, other))
}

fn can_wake_group(index: &Index, tracked: &TrackedWorkload) -> bool {
    let TrackedWorkload { workload, parsed } = tracked;
    let (Some(parsed), Some(function)) = (parsed, &workload.function) else {
        return false;
    };
    let schedule = parsed.spec.schedule.as_ref();
    if parsed.spec.has_routes || schedule.is_some_and(Schedule::can_wake) {
        return true;
    }

    let ports = &function.pod.ports;
    bound_services(index, &workload.id, parsed)
        .iter()
        .any(|bound| ports.is_called_by(bound.service))
}

/// Returns the Services that select the function's pods, and those that name it by annotation.
fn bound_services<'a>(
    index: &'a Index,
    id: &FunctionId,
    parsed: &'a ParsedFunction,
) -> Vec<BoundService<'a>> {
    let annotated_services = index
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

fn pods_when_awake(workload: &Workload, spec: &FunctionSpec) -> u32 {
    let sleep = record_rules::current_sleep(workload, spec);
    let replicas = sleep.map_or(workload.replicas_requested, |sleep| sleep.from);
    let operated = workload.operated_replicas.unwrap_or(0);
    replicas.max(operated).max(spec.replicas_at_start)
}

/// Returns the namespace and the name of a workload's group.
fn group_of(tracked: &TrackedWorkload) -> Option<(&str, &str)> {
    let name = tracked.parsed.as_ref()?.spec.group.as_deref()?;
    Some((&tracked.workload.id.namespace, name))
}
