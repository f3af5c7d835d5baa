//! Serves `/agent/report`: records the reports of node agents, and tells them which pods may be
//! frozen.

use http::Response;
use slimfaas_model::agent::{Denial, GuardReport, NodeReport, ReportReply};
use slimfaas_model::freeze::{MayFreeze, PodReport};
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::{ApiFailure, ApiRequest};
use slimfaas_registry::protection::DeniedCaller;

use super::{Api, json};

/// Maximum size of a report in bytes: enough for a thousand pods with long names.
const REPORT_BYTES_MAX: u64 = 1 << 20;

/// Answers a report if the kernel has authenticated its sender as a node agent.
pub(super) async fn serve(
    api: &Api,
    mut request: ApiRequest<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let now = Tick::of(clock::now());
    if !request.is_from_agent() {
        // Agents never connect through an ingress.
        if !request.head.headers.contains_key("x-forwarded-for") {
            api.registry.agents.record_rejection(now);
        }
        return Err(Rejection::NotFound.into());
    }
    let body = request
        .read_body(FunctionId::default(), REPORT_BYTES_MAX)
        .await?;
    let mut report: NodeReport = serde_json::from_slice(&body).map_err(|_invalid| {
        api.registry.agents.record_rejection(now);
        Rejection::BadRequest(
            "unreadable report; check that agents and gateways have compatible versions",
        )
    })?;
    let view = api.registry.view();
    // Before the confirmations, on which the leader may act at once.
    for pod in std::mem::take(&mut report.connections) {
        if let Some(function) = view.function(&FunctionId::new(&pod.namespace, &pod.function))
            && let Some(at) = function.live.direct.report(pod, &function.pods, now)
        {
            api.wake.called(function, at);
        }
    }
    api.registry.agents.record_report(&report, now);
    for GuardReport {
        namespace,
        function,
        pod,
        problem,
    } in report.guards
    {
        if let Some(function) = view.function(&FunctionId::new(&namespace, &function)) {
            function.live.protection.report(&pod, problem, now);
        }
    }
    for Denial {
        namespace,
        function,
        caller,
        reason,
        count,
    } in report.denials
    {
        if let Some(function) = view.function(&FunctionId::new(&namespace, &function)) {
            let reason = format!("direct connection dropped: {reason}");
            function.live.protection.deny(DeniedCaller {
                caller,
                reason,
                count,
                at: clock::unix_millis(),
            });
        }
    }
    let may_freeze = report
        .freezable
        .into_iter()
        .map(|pod| record_freezable(api, pod, now))
        .collect();
    Ok(json(&ReportReply { may_freeze }))
}

/// Records a pod's state. Returns whether it may be frozen or stay so, or `None` if this gateway
/// does not serve it.
fn record_freezable(api: &Api, report: PodReport, now: Tick) -> Option<bool> {
    let PodReport {
        namespace,
        function,
        pod,
        state,
        working_set,
    } = report;
    let view = api.registry.view();
    let function = view.function(&FunctionId::new(&namespace, &function))?;
    if !function.pods.iter().any(|known| *known.name == *pod) {
        return None;
    }
    let is_frozen = state.is_frozen();
    if function.live.freezing.report(&pod, state, now) {
        api.scaler.notify(function);
    }
    function.live.freezing.report_working_set(&pod, working_set);
    Some(match function.live.decision().may_freeze {
        MayFreeze::No => false,
        MayFreeze::Keep => is_frozen,
        MayFreeze::Yes => true,
    })
}
