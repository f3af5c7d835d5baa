//! Metrics of functions. Those that SlimFaas (.NET) has keep their names.
//!
//! Most metrics have series only for the functions that were used since the gateway started, so
//! that the size of a scrape follows their number and not that of all functions. The counters of
//! calls start at zero before that, up to [`ZERO_SERIES_FUNCTIONS_MAX`].

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::resources::Resources;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_model::scaling::trigger::{TriggerResult, TriggerStatus};
use slimfaas_model::scaling::workload::Rollout;
use slimfaas_model::service::StopBlocker;
use slimfaas_model::stats::STATUS_CLASSES;
use slimfaas_platform::metrics::{
    Instruments, KeyValue, Measurement, Reader, Series, function_labels,
};

use crate::agents::direct::DirectTraffic;
use crate::decision::Reason;
use crate::listing::{Excess, Listing};
use crate::registry::Registry;
use crate::stats::FunctionStats;
use crate::view::{Function, View};

/// Most functions for which the counters and histograms of calls exist before the first call.
/// Prometheus sees no increase in the first sample of a series, but each function takes 50 of them.
pub const ZERO_SERIES_FUNCTIONS_MAX: usize = 500;

/// Returns whether the series of calls start at zero.
pub fn has_zero_series(view: &View) -> bool {
    view.iter().nth(ZERO_SERIES_FUNCTIONS_MAX).is_none()
}

/// Declares the metrics of calls, replicas and scaling triggers.
pub fn register(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments.observe(Arc::clone(registry)).value(
        "slimfaas_functions",
        "Functions in the cluster. Most other metrics have series only for those that were used since \
         the start.",
        |registry| registry.view().iter().count(),
    );

    instruments.observe(Arc::clone(registry)).gauge(
        "slimfaas_namespace_unlisted",
        "1 for a namespace in which some or all workloads could not be listed.",
        unlisted_namespaces,
    );

    let instruments = instruments.per_workload();
    register_calls(&instruments, registry);
    register_scaling(&instruments, registry);
    register_triggers(&instruments, registry);
    register_groups(&instruments, registry);
}

fn unlisted_namespaces(registry: &Arc<Registry>, series: &Series<'_>) {
    let view = registry.view();
    for namespace in view.listing().unlisted() {
        if view.listing().excess(namespace).is_none() {
            series.observe(&[KeyValue::new("namespace", Arc::clone(namespace))], true);
        }
    }
}

/// Declares the metric of the namespaces that exceed a budget. `job_listing` returns the namespaces
/// whose jobs are known, since those have a budget of their own.
pub fn register_budgets(
    instruments: &Instruments,
    registry: &Arc<Registry>,
    job_listing: impl Fn() -> Listing + Send + Sync + 'static,
) {
    instruments.observe(Arc::clone(registry)).gauge(
        "slimfaas_namespace_not_evaluable",
        "1 for a namespace that exceeds its budget, so that some or all of its functions or jobs \
         are not served.",
        move |registry: &Arc<Registry>, series: &Series<'_>| {
            namespaces_over_budget(registry, &job_listing(), series);
        },
    );
}

fn namespaces_over_budget(registry: &Registry, job_listing: &Listing, series: &Series<'_>) {
    let mut reasons: BTreeMap<Arc<str>, &'static str> = BTreeMap::new();
    for namespace in job_listing.unlisted() {
        if job_listing.excess(namespace) == Some(Excess::Schedules) {
            reasons.insert(Arc::clone(namespace), "job_schedules");
        }
    }

    // The budget of the whole namespace takes precedence.
    let view = registry.view();
    for namespace in view.listing().unlisted() {
        if let Some(excess) = view.listing().excess(namespace) {
            reasons.insert(Arc::clone(namespace), excess.into());
        }
    }

    for (namespace, reason) in reasons {
        let labels = [
            KeyValue::new("namespace", namespace),
            KeyValue::new("reason", reason),
        ];
        series.observe(&labels, true);
    }
}

fn register_groups(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments.observe(Arc::clone(registry)).amount(
        "slimfaas_group_phase",
        "1 for the present phase of the group.",
        group_phases,
    );
}

/// Returns the labels that identify a group.
pub fn group_labels(id: GroupId) -> [KeyValue; 2] {
    [
        KeyValue::new("group", id.name),
        KeyValue::new("namespace", id.namespace),
    ]
}

fn group_phases(registry: &Arc<Registry>, series: &Series<'_>) {
    for (id, members) in registry.view().groups() {
        let decision = members
            .iter()
            .find_map(|member| member.live.decision().group.clone());
        if let Some(decision) = decision {
            let [group, namespace] = group_labels(id);
            let phase = KeyValue::new("phase", decision.phase.to_string());
            series.observe(&[group, namespace, phase], true);
        }
    }
}

/// Registers the per-function metrics of calls and of annotation problems.
fn register_calls(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments
        .observe(Arc::clone(registry))
        .counter(
            "slimfaas_function_requests_total",
            "Ended calls of the function.",
            requests,
        )
        .counter(
            "faas.coldstarts",
            "Calls that found no ready replica.",
            each_count(FunctionStats::cold_starts),
        )
        .counter(
            "slimfaas_replica_ejections_total",
            "Times that a replica was ejected because its calls kept failing; the log names it.",
            each_count(FunctionStats::ejections),
        )
        .amount(
            "slimfaas_function_requests_in_flight",
            "Calls that a replica works on.",
            each_used_function(|function| function.live.calls.in_flight.get()),
        )
        .amount(
            "slimfaas_function_requests_waiting",
            "Calls that wait for a replica or for a free slot.",
            each_used_function(|function| function.live.calls.local_waiting()),
        )
        .amount(
            "slimfaas_function_problems",
            "Annotations of the function that could not be used as they are.",
            each_function(problem_count),
        );
}

/// Registers the per-function metrics of replica counts and scaling decisions.
fn register_scaling(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments
        .observe(Arc::clone(registry))
        .amount(
            "slimfaas_autoscaler_desired_replicas",
            "Replicas that the workload asks for.",
            each_used_function(|function| function.replicas_requested),
        )
        .amount(
            "slimfaas_autoscaler_current_replicas",
            "Replicas that exist.",
            each_used_function(|function| function.pods.len()),
        )
        .amount(
            "slimfaas_autoscaler_ready_replicas",
            "Replicas that take requests.",
            each_used_function(Function::replicas_up),
        )
        .amount(
            "slimfaas_function_wanted_replicas",
            "Replicas that the function needs for its calls, if it scales by demand.",
            each_function(demanded_replicas),
        )
        .amount(
            "slimfaas_function_awaits_node",
            "1 while a node is being started for the function, for up to five minutes.",
            each_function_with(|function| function.live.start.progress().awaits_node),
        )
        .amount(
            "slimfaas_function_awaits_turn",
            "1 while the function's scheduled start waits for other starts.",
            each_function_with(|function| function.live.decision().reason == Reason::AwaitsTurn),
        )
        .amount(
            "slimfaas_function_scheduled_off",
            "1 while the function is stopped by an Off or OnClick period of its schedule.",
            each_function_with(|function| function.live.decision().is_off()),
        )
        .amount(
            "slimfaas_function_rollout_failed",
            "1 while the pods of the function's new template fail to become ready.",
            each_function_with(|function| function.workload.rollout == Rollout::Failed),
        )
        .amount(
            "slimfaas_function_replica_conflict",
            "1 while another client keeps reverting the function's replica count.",
            each_function_with(|function| function.live.decision().conflict.is_some()),
        )
        .amount(
            "slimfaas_function_scale_down_waiting",
            "1 on the leader while a scale-down of the function waits for calls to end.",
            each_function_with(|function| function.live.is_draining()),
        )
        .counter(
            "slimfaas_scale_decisions_total",
            "Changes of a function's replicas that were asked for, by reason.",
            scale_decisions,
        );
}

/// Registers the metrics of scaling triggers: their results, and their use of the budget.
fn register_triggers(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments
        .observe(Arc::clone(registry))
        .amount(
            "slimfaas_scaler_trigger_valid",
            "1: the trigger has a value.",
            each_trigger(|trigger| trigger.value.is_some()),
        )
        .gauge(
            "slimfaas_scaler_trigger_value",
            "The result of the trigger's query.",
            each_trigger(|trigger| trigger.value),
        )
        .amount(
            "slimfaas_scaler_trigger_desired_replicas",
            "Replicas that the function's triggers ask for, within the limits of their policies.",
            each_function(|function| function.live.triggers().replicas),
        )
        .amount(
            "slimfaas_scaler_trigger_sample_bytes",
            "Memory of the stored samples.",
            each_function(|function| {
                evaluated_triggers(function).map(|result| result.sample_bytes)
            }),
        )
        .amount(
            "slimfaas_scaler_trigger_over_budget",
            "1: the function's triggers exceed their budget of memory or work.",
            each_function(|function| {
                evaluated_triggers(function).map(|result| result.is_over_budget)
            }),
        );
}

/// Declares the gauges of in-kernel enforcement; call it if the orchestrator can have node agents.
pub fn register_identity(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments.observe(Arc::clone(registry)).value(
        "slimfaas_caller_kernel",
        "1 if the kernel identifies callers; 0 if this node has no agent and they are identified \
         by address.",
        |registry| registry.agents.kernel_identifies_callers() == Some(true),
    );

    let instruments = instruments.per_workload();
    instruments.observe(Arc::clone(registry)).amount(
        "slimfaas_function_unprotected",
        "1 while node agents are installed, but the guard of a function's pod is missing or \
         unconfirmed.",
        each_function_with(|function| function.live.protection.is_unprotected()),
    );
    instruments.observe(Arc::clone(registry)).counter(
        "slimfaas_function_lost_pods_total",
        "Pods of a function with FreezeSeconds whose node stopped reporting, or that did not thaw.",
        each_function(lost_pods),
    );
    register_services(&instruments, registry);
    register_released_requests(&instruments, registry);
}

fn register_services(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments
        .observe(Arc::clone(registry))
        .amount(
            "slimfaas_service_connections",
            "Open connections to the function's pods that bypass the gateways, without probes and \
             scrapes.",
            each_function(open_direct_connections),
        )
        .amount(
            "slimfaas_service_relayed_connections",
            "Open connections other than HTTP that this gateway relays to the function.",
            each_function(open_relayed_connections),
        )
        .amount(
            "slimfaas_function_awaits_agent",
            "1 while the function cannot sleep, because the agent of one of its nodes does not \
             report.",
            observe_agent_waits,
        )
        .counter(
            "slimfaas_service_calls_total",
            "Requests and TCP connections that a Service sent to this gateway.",
            by_label("how", DirectTraffic::call_counts),
        )
        .counter(
            "slimfaas_service_switches_total",
            "Attempts to switch the function's Services to the gateways before a scale-down.",
            by_label("outcome", DirectTraffic::closing_counts),
        );
}

fn register_released_requests(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments
        .observe(Arc::clone(registry))
        .amount(
            "slimfaas_released_cpu_millicores",
            "CPU requests that the function's frozen pods have released.",
            each_function(|function| Some(released_requests(function)?.cpu_millis)),
        )
        .amount(
            "slimfaas_released_memory_bytes",
            "Memory requests that the function's frozen pods have released.",
            each_function(|function| Some(released_requests(function)?.memory_bytes)),
        );
}

/// Observes a counter of each function. Its series start at zero, unless there are too many.
fn each_count(read: fn(&FunctionStats) -> u64) -> impl Fn(&Arc<Registry>, &Series<'_>) {
    move |registry, series| {
        let view = registry.view();
        let has_zeros = has_zero_series(&view);
        for function in view.iter() {
            let count = read(&function.live.stats);
            if has_zeros || count > 0 {
                series.observe(&function_labels(&function.id), count);
            }
        }
    }
}

fn lost_pods(function: &Function) -> Option<u64> {
    function.spec.freeze_for?;
    Some(function.live.freezing.pods_lost())
}

fn problem_count(function: &Function) -> Option<usize> {
    match function.problems.len() {
        0 if !function.live.was_used() => None,
        count => Some(count),
    }
}

fn demanded_replicas(function: &Function) -> Option<u32> {
    function.plan.load.demand_max?;
    Some(function.live.decision().demanded_replicas())
}

fn evaluated_triggers(function: &Function) -> Option<Arc<TriggerResult>> {
    let result = function.live.triggers();
    if result.triggers.is_empty() {
        return None;
    }
    Some(result)
}

/// Counts the open direct connections of a function that has ever had one.
fn open_direct_connections(function: &Function) -> Option<u32> {
    function.live.direct.last_use()?;
    Some(function.direct_connections().open)
}

fn open_relayed_connections(function: &Function) -> Option<u32> {
    if function.services.all.is_empty() {
        return None;
    }
    Some(function.live.direct.relayed.get())
}

fn observe_agent_waits(registry: &Arc<Registry>, series: &Series<'_>) {
    let view = registry.view();
    for function in view.iter() {
        if awaits_agent(function) && !view.sleeps_by_schedule(function) {
            series.observe(&function_labels(&function.id), true);
        }
    }
}

fn awaits_agent(function: &Function) -> bool {
    let blocker = function.services.stop_blocker.as_ref();
    function.replicas_requested > 0 && blocker.is_some_and(StopBlocker::awaits_agent)
}

fn released_requests(function: &Function) -> Option<Resources> {
    if !function.spec.releases_requests {
        return None;
    }
    Some(function.resources.released)
}

/// Reports the counters of each function's direct traffic that are not zero, by their value of
/// `label`.
fn by_label<const N: usize>(
    label: &'static str,
    read: fn(&DirectTraffic) -> [(&'static str, u64); N],
) -> impl Reader<Arc<Registry>> {
    move |registry: &Arc<Registry>, series: &Series<'_>| {
        for function in registry.view().iter() {
            if function.services.all.is_empty() {
                continue;
            }

            let counts = read(&function.live.direct).into_iter();
            for (value, count) in counts.filter(|(_, count)| *count > 0) {
                let [name, namespace] = function_labels(&function.id);
                series.observe(&[name, namespace, KeyValue::new(label, value)], count);
            }
        }
    }
}

/// Reports a series for each function that has a value.
fn each_function<V: Measurement>(
    read: impl Fn(&Function) -> Option<V> + Send + Sync + 'static,
) -> impl Reader<Arc<Registry>> {
    move |registry: &Arc<Registry>, series: &Series<'_>| {
        for function in registry.view().iter() {
            if let Some(value) = read(function) {
                series.observe(&function_labels(&function.id), value);
            }
        }
    }
}

/// Reports the value 1 for each function that meets `condition`.
fn each_function_with(condition: fn(&Function) -> bool) -> impl Reader<Arc<Registry>> {
    each_function(move |function| condition(function).then_some(true))
}

/// Reports a series for each function that was used since the gateway started.
fn each_used_function<V: Measurement + 'static>(
    read: fn(&Function) -> V,
) -> impl Reader<Arc<Registry>> {
    each_function(move |function| function.live.was_used().then(|| read(function)))
}

fn each_trigger<V: Measurement + 'static>(
    read: fn(&TriggerStatus) -> V,
) -> impl Reader<Arc<Registry>> {
    move |registry: &Arc<Registry>, series: &Series<'_>| {
        for function in registry.view().iter() {
            for trigger in &function.live.triggers().triggers {
                let [name, namespace] = function_labels(&function.id);
                let metric = KeyValue::new("metric", trigger.name.to_string());
                series.observe(&[name, metric, namespace], read(trigger));
            }
        }
    }
}

fn requests(registry: &Arc<Registry>, series: &Series<'_>) {
    let view = registry.view();
    let has_zeros = has_zero_series(&view);
    for function in view.iter() {
        if !has_zeros && !function.live.was_used() {
            continue;
        }

        let counts = function.live.stats.statuses.read();
        for (code, count) in STATUS_CLASSES.into_iter().zip(counts) {
            // The first failure of a used function shows in a large cluster too.
            if has_zeros || count > 0 || code == "5xx" {
                let [name, namespace] = function_labels(&function.id);
                series.observe(&[KeyValue::new("code", code), name, namespace], count);
            }
        }
    }
}

fn scale_decisions(registry: &Arc<Registry>, series: &Series<'_>) {
    for function in registry.view().iter() {
        for (labels, count) in function.live.stats.scalings() {
            let [name, namespace] = function_labels(&function.id);
            let direction = KeyValue::new("direction", labels.direction);
            let reason = KeyValue::new("reason", labels.reason);
            series.observe(&[direction, name, namespace, reason], count);
        }
    }
}
