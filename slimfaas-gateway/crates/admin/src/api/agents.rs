//! Serves `/agent/report`: records the reports of node agents, and tells them which pods may be
//! frozen.

use http::Response;
use slimfaas_model::agent::{
    Denial, GuardReport, NodeReport, PodConnections, REPORT_BYTES_MAX, ReportReply,
};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::freeze::{MayFreeze, PodReport};
use slimfaas_model::status::DeniedCaller;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_registry::view::View;
use slimfaas_registry::wake::Wake;

use super::message::json;
use super::state::Api;
use crate::merge::DROPPED_BY_GUARD;

/// Answers a report if the kernel has authenticated its sender as a node agent.
pub(super) async fn serve(
    api: &Api,
    mut request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let now = Tick::of(clock::now());
    if !request.is_from_agent() {
        // Recorded rejections raise a warning that this node's agent is not authenticated. A
        // forwarded request must not raise it, since no agent connects through an ingress.
        let is_forwarded = request.head.headers.contains_key("x-forwarded-for");
        if !is_forwarded {
            api.registry.agents.record_rejection(now);
        }
        return Err(Rejection::NotFound.into());
    }

    // A report belongs to no function, so its body is charged to the empty id.
    let body = request
        .read_body(FunctionId::default(), REPORT_BYTES_MAX)
        .await?;
    let Ok(report) = serde_json::from_slice(&body) else {
        api.registry.agents.record_rejection(now);
        let reason = "unreadable report; check that agents and gateways have compatible versions";
        return Err(Rejection::BadRequest(reason).into());
    };

    let reply = record_report(api, report, now);
    Ok(json(&reply))
}

fn record_report(api: &Api, mut report: NodeReport, now: Tick) -> ReportReply {
    let view = api.registry.view();

    // Connections come before the agent's confirmations, on which the leader may act at once.
    for connections in report.connections.drain(..) {
        record_connections(api, &view, connections, now);
    }
    api.registry.agents.record_report(&report, now);

    for guard in report.guards {
        record_guard(&view, guard, now);
    }
    for denial in report.denials {
        record_denial(&view, denial);
    }

    let mut may_freeze = Vec::new();
    for pod in report.freezable {
        may_freeze.push(record_freezable(api, pod, now));
    }
    ReportReply { may_freeze }
}

fn record_connections(api: &Api, view: &View, mut connections: PodConnections, now: Tick) {
    let id = FunctionId::new(&connections.namespace, &connections.function);
    let Some(function) = view.function(&id) else {
        return;
    };

    if function.spec.run_mode.is_dry() {
        connections.ignore_callers(|namespace, name| {
            let caller = FunctionId::new(namespace, name);
            match view.function(&caller) {
                Some(caller) => caller.would_be_stopped(),
                None => api.orchestrator.would_be_skipped(&caller),
            }
        });
    }

    connections.count_non_members(|name| {
        let caller = view.function(&FunctionId::new(&id.namespace, name));
        caller.is_some_and(|caller| caller.spec.group == function.spec.group)
    });

    let traffic = &function.live.direct;
    let pod = function
        .pods
        .iter()
        .find(|pod| *pod.name == *connections.pod);
    let previous_work = traffic.work(pod, now);
    let last_use = traffic.report(connections, &function.pods, now);
    if let Some(at) = last_use {
        api.scaler.called(function, at);
    }

    // New work cancels a stop that is under way.
    if traffic.work(pod, now) != previous_work {
        api.scaler.notify(function);
    }

    // A new caller may change the grace period of a stop that is under way.
    if function.spec.group.is_some() && traffic.remember_members(&function.pods) {
        api.scaler.notify(function);
    }
}

fn record_guard(view: &View, guard: GuardReport, now: Tick) {
    let id = FunctionId::new(&guard.namespace, &guard.function);
    if let Some(function) = view.function(&id) {
        function
            .live
            .protection
            .report(&guard.pod, guard.problem, now);
    }
}

fn record_denial(view: &View, denial: Denial) {
    let id = FunctionId::new(&denial.namespace, &denial.function);
    if let Some(function) = view.function(&id) {
        function.live.protection.deny(DeniedCaller {
            caller: denial.caller,
            reason: format!("{DROPPED_BY_GUARD}: {}", denial.reason),
            count: denial.count,
            at: clock::unix_millis(),
        });
    }
}

/// Records a pod's state. Returns whether it may be frozen or stay so, or `None` if this gateway
/// does not serve it.
fn record_freezable(api: &Api, report: PodReport, now: Tick) -> Option<bool> {
    let view = api.registry.view();
    let function = view.function(&FunctionId::new(&report.namespace, &report.function))?;
    if !function.pods.iter().any(|pod| *pod.name == *report.pod) {
        return None;
    }

    let freezing = &function.live.freezing;
    let is_frozen = report.state.is_frozen();
    let has_changed = freezing.report(&report.pod, report.state, now);
    if has_changed {
        api.scaler.notify(function);
    }
    freezing.report_working_set(&report.pod, report.working_set);

    Some(match function.live.decision().may_freeze {
        MayFreeze::No => false,
        MayFreeze::Keep => is_frozen,
        MayFreeze::Yes => true,
    })
}
