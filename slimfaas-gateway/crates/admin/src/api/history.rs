//! Serves `/status-function/{name}/history`: the state of a function, the reason for it, and past
//! events.

use http::Response;
use slimfaas_api::group::GroupOverview;
use slimfaas_api::history::FunctionHistory;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::Function;
use slimfaas_scaler::{dependency_problems, explain, gitops};

use super::access;
use super::message::json;
use super::state::Api;
use crate::history::{use_advice, views};

/// Returns the history of a function to a caller that is already authorized.
pub(super) fn handle(
    api: &Api,
    request: &ApiRequest<'_>,
    id: &FunctionId,
) -> Result<Response<Body>, Rejection> {
    let view = api.registry.view();
    let function = view.function(id).ok_or(Rejection::NotFound)?;
    let group = if access::is_operator(api, request) {
        api.history.explain_group(&view.with_group(id))
    } else {
        None
    };
    Ok(json(&describe(api, function, group)))
}

fn describe(api: &Api, function: &Function, group: Option<GroupOverview>) -> FunctionHistory {
    let id = &function.id;
    let view = api.registry.view();
    let history = &api.history;
    let explanation = history.explain(function);
    let now_ms = clock::unix_millis();

    let dependency_problems =
        dependency_problems(view.functions_in(&id.namespace), &*api.orchestrator)
            .into_iter()
            .filter(|(owner, _)| owner == id)
            .map(|(_, problem)| problem)
            .collect();

    let mut advice = gitops::advice(function.workload.gitops);
    advice.extend(use_advice::advise(function));

    FunctionHistory {
        name: id.name.to_string(),
        namespace: id.namespace.to_string(),
        state: explanation.state,
        reason: explanation.text,
        since: explanation.since,
        until: explanation.until,
        group,
        demand: history.demand(id).map(|demand| explain::demanded(&demand)),
        triggers: function.live.triggers().triggers.clone(),
        dependency_problems,
        advice,
        protection: function.live.protection.status(),
        denied: function.live.protection.denied(now_ms),
        steps: views::last_hour(&history.steps(id), now_ms),
        cold_start: history.cold_start(id).map(views::cold_start_timings),
        entries: history.entries(id),
    }
}
