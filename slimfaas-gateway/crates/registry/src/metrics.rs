//! Metrics of functions. Those that SlimFaas (.NET) has keep their names.
//!
//! Only functions that were used since the gateway started have series, so that the size of a
//! scrape follows their number and not that of all functions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use slimfaas_model::switch::ClosingOutcome;
use slimfaas_model::trigger::TriggerStatus;
use slimfaas_platform::metrics::{
    Instruments, KeyValue, Measurement, Reader, Series, function_labels,
};

use crate::Registry;
use crate::direct::DirectTraffic;
use crate::view::Function;

/// Declares the metrics of calls, replicas and scaling triggers.
pub fn register(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments.observe(Arc::clone(registry)).value(
        "slimfaas_functions",
        "Functions in the cluster. Other metrics have series only for those that were used since the start.",
        |registry| registry.view().iter().count(),
    );
    let instruments = instruments.per_workload();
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
            each(|function| {
                Some(function.live.cold_starts.load(Ordering::Relaxed)).filter(|count| *count > 0)
            }),
        )
        .amount(
            "slimfaas_function_requests_in_flight",
            "Calls that a replica works on.",
            used(|function| function.live.local_in_flight()),
        )
        .amount(
            "slimfaas_function_requests_waiting",
            "Calls that wait for a replica or for a free slot.",
            used(|function| function.live.local_waiting()),
        )
        .amount(
            "slimfaas_function_problems",
            "Annotations of the function that could not be used as they are.",
            each(|function| {
                Some(function.problems.len()).filter(|count| *count > 0 || function.live.was_used())
            }),
        );
    register_scaling(&instruments, registry);
}

fn register_scaling(instruments: &Instruments, registry: &Arc<Registry>) {
    let triggers = |function: &Function| {
        Some(Arc::clone(&function.live.triggers.lock())).filter(|all| !all.triggers.is_empty())
    };
    instruments
        .observe(Arc::clone(registry))
        .amount(
            "slimfaas_autoscaler_desired_replicas",
            "Replicas that the workload asks for.",
            used(|it| it.replicas_requested),
        )
        .amount(
            "slimfaas_autoscaler_current_replicas",
            "Replicas that exist.",
            used(|it| it.pods.len()),
        )
        .amount(
            "slimfaas_autoscaler_ready_replicas",
            "Replicas that take requests.",
            used(Function::replicas_ready),
        )
        .amount(
            "slimfaas_function_wanted_replicas",
            "Replicas that the function needs for its calls, if it scales by demand.",
            each(|function| {
                function
                    .spec
                    .scales_by_demand()
                    .map(|_| function.live.wanted.load(Ordering::Relaxed))
            }),
        )
        .amount(
            "slimfaas_function_replica_conflict",
            "1 while another client keeps reverting the function's replica count.",
            each(|function| {
                function
                    .live
                    .has_replica_conflict
                    .load(Ordering::Relaxed)
                    .then_some(true)
            }),
        )
        .counter(
            "slimfaas_scale_decisions_total",
            "Changes of a function's replicas that were asked for, by reason.",
            scale_decisions,
        )
        .amount(
            "slimfaas_scaler_trigger_valid",
            "1: the trigger has a value.",
            each_trigger(|it| it.value.is_some()),
        )
        .gauge(
            "slimfaas_scaler_trigger_value",
            "The result of the trigger's query.",
            each_trigger(|it| it.value),
        )
        .amount(
            "slimfaas_scaler_trigger_desired_replicas",
            "Replicas that the function's triggers ask for, within the limits of their policies.",
            each(|function| function.live.triggers.lock().replicas),
        )
        .amount(
            "slimfaas_scaler_trigger_sample_bytes",
            "Memory of the stored samples.",
            each(move |function| triggers(function).map(|result| result.sample_bytes)),
        )
        .amount(
            "slimfaas_scaler_trigger_over_budget",
            "1: the function's triggers exceed their budget of memory or work.",
            each(move |function| triggers(function).map(|result| result.is_over_budget)),
        );
}

/// Declares the gauges of in-kernel enforcement; call it if the cluster can have node agents.
pub fn register_identity(instruments: &Instruments, registry: &Arc<Registry>) {
    instruments.observe(Arc::clone(registry)).value(
        "slimfaas_caller_kernel",
        "1 if the kernel identifies callers; 0 if this node has no agent and they are identified by address.",
        |registry| registry.agents.kernel_identifies_callers() == Some(true),
    );
    instruments.per_workload().observe(Arc::clone(registry)).amount(
        "slimfaas_function_unprotected",
        "1 while node agents are installed, but the guard of a function's pod is missing or unconfirmed.",
        each(|function| function.live.protection.lock().is_unprotected().then_some(true)),
    );
    (instruments.per_workload().observe(Arc::clone(registry)))
        .amount(
            "slimfaas_service_connections",
            "Open connections to the function's pods that bypass the gateways, without probes and scrapes.",
            each(|function| function.live.direct.last_use().map(|_| function.direct_connections().open)),
        )
        .amount(
            "slimfaas_released_cpu_millicores",
            "CPU requests that the function's frozen pods have released.",
            each(|function| function.spec.releases_requests.then_some(function.resources.released.cpu_millis)),
        )
        .amount(
            "slimfaas_released_memory_bytes",
            "Memory requests that the function's frozen pods have released.",
            each(|function| function.spec.releases_requests.then_some(function.resources.released.memory_bytes)),
        )
        .counter(
            "slimfaas_service_calls_total",
            "Requests and TCP connections that a Service sent to this gateway.",
            by_label("how", |it| vec![("held", &it.held), ("passed", &it.passed)]),
        )
        .counter(
            "slimfaas_service_switches_total",
            "Attempts to switch the function's Services to the gateways before a scale-down.",
            by_label("outcome", |it| {
                ClosingOutcome::ALL.map(ClosingOutcome::as_str).into_iter().zip(&it.closings).collect()
            }),
        );
}

/// Reports the counters of each function's direct traffic that are not zero, by their value of
/// `label`.
fn by_label(
    label: &'static str,
    read: fn(&DirectTraffic) -> Vec<(&'static str, &AtomicU64)>,
) -> impl Reader<Arc<Registry>> {
    move |registry: &Arc<Registry>, series: &Series<'_>| {
        for function in registry
            .view()
            .iter()
            .filter(|function| !function.services.all.is_empty())
        {
            let counts = read(&function.live.direct)
                .into_iter()
                .map(|(value, count)| (value, count.load(Ordering::Relaxed)));
            for (value, count) in counts.filter(|(_, count)| *count > 0) {
                let [name, namespace] = function_labels(&function.id);
                series.observe(&[name, namespace, KeyValue::new(label, value)], count);
            }
        }
    }
}

/// Reports a series for each function that has a value.
fn each<V: Measurement>(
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

fn used<V: Measurement + 'static>(read: fn(&Function) -> V) -> impl Reader<Arc<Registry>> {
    each(move |function| function.live.was_used().then(|| read(function)))
}

fn each_trigger<V: Measurement + 'static>(
    read: fn(&TriggerStatus) -> V,
) -> impl Reader<Arc<Registry>> {
    move |registry: &Arc<Registry>, series: &Series<'_>| {
        for function in registry.view().iter() {
            for trigger in &function.live.triggers.lock().triggers {
                let [name, namespace] = function_labels(&function.id);
                series.observe(
                    &[
                        name,
                        KeyValue::new("metric", trigger.name.to_string()),
                        namespace,
                    ],
                    read(trigger),
                );
            }
        }
    }
}

fn requests(registry: &Arc<Registry>, series: &Series<'_>) {
    for function in registry
        .view()
        .iter()
        .filter(|function| function.live.was_used())
    {
        for (code, count) in function.live.statuses.occurred() {
            let [name, namespace] = function_labels(&function.id);
            series.observe(&[KeyValue::new("code", code), name, namespace], count);
        }
    }
}

fn scale_decisions(registry: &Arc<Registry>, series: &Series<'_>) {
    for function in registry.view().iter() {
        for (&(direction, reason), &count) in &*function.live.scale_decisions.lock() {
            let [name, namespace] = function_labels(&function.id);
            let labels = [
                KeyValue::new("direction", direction),
                name,
                namespace,
                KeyValue::new("reason", reason),
            ];
            series.observe(&labels, count);
        }
    }
}
