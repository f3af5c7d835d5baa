//! Serves `/status-function/{name}/history` and `/status-group/{name}`: the state of a function or a
//! group, the reason for it, and past events. Each response combines the reports of all gateways.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::Response;
use serde::de::DeserializeOwned;
use slimfaas_api::group::GroupOverview;
use slimfaas_api::history::FunctionHistory;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::ReasonDetail;
use slimfaas_scaler::{dependency_problems, explain, gitops};

use super::access;
use super::message::json;
use super::state::Api;
use crate::history::views;
use crate::merge::{self, CallCounters, CallFailures, GatewayReport};
use crate::peers::StatusQuery;

/// Returns the history of a function to a caller that is already authorized.
pub(super) async fn of_function(
    api: &Api,
    request: &ApiRequest<'_>,
    id: &FunctionId,
) -> Result<Response<Body>, Rejection> {
    let own = own_function_report(api, id).ok_or(Rejection::NotFound)?;
    let query = StatusQuery::History {
        namespace: id.namespace.to_string(),
        name: id.name.to_string(),
    };
    let reader = if access::is_operator(api, request) {
        HistoryReader::Operator
    } else {
        HistoryReader::Tenant
    };
    let mut all = AllReports::gather(api, own, &query, reader).await;
    let failures = merge::take_failures(&mut all.reports);

    let mut history = merge::functions(all.reports, all.counters).ok_or(Rejection::NotFound)?;
    history.missing_gateways = all.missing;
    history.reason += &call_warnings(api, id, &failures);
    if reader == HistoryReader::Operator {
        history.group = merged_group(api, id).await;
    }
    Ok(json(&history))
}

/// Returns the state of a group to a caller that is already authorized.
pub(super) async fn of_group(api: &Api, name: &str) -> Result<Response<Body>, Rejection> {
    let members = api.registry.view().find_group(name).unwrap_or_default();
    let member = members.first().ok_or(Rejection::NotFound)?;

    let group = merged_group(api, &member.id).await;
    Ok(json(&group.ok_or(Rejection::NotFound)?))
}

/// Returns `None` for a function outside of any group.
async fn merged_group(api: &Api, member: &FunctionId) -> Option<GroupOverview> {
    let own = own_group_report(api, member)?;
    let query = StatusQuery::Group {
        namespace: member.namespace.to_string(),
        member: member.name.to_string(),
    };
    let mut all = AllReports::gather(api, own, &query, HistoryReader::Operator).await;
    let failures = merge::take_failures(&mut all.reports);

    let mut group = merge::groups(all.reports, all.counters)?;
    group.missing_gateways = all.missing;
    for overview in &mut group.members {
        let id = FunctionId::new(&member.namespace, &overview.name);
        overview.reason += &call_warnings(api, &id, &failures);
    }

    // The short output of `why` omits a member that is merely awake.
    let mut of_members = failures.iter();
    if let Some(warning) = of_members.find_map(|(name, failures)| failures.port_warning(name)) {
        group.reason += &warning;
    }
    Some(group)
}

/// Describes those `failures` that concern a function, in sentences after a space.
fn call_warnings(api: &Api, id: &FunctionId, failures: &BTreeMap<String, CallFailures>) -> String {
    match (api.registry.view().function(id), failures.get(&*id.name)) {
        (Some(function), Some(failures)) => api.history.call_warnings(function, failures),
        _ => String::new(),
    }
}

fn own_failures(functions: &[Arc<Function>]) -> BTreeMap<String, CallFailures> {
    functions
        .iter()
        .map(|function| (function.id.name.to_string(), CallFailures::of(function)))
        .collect()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HistoryReader {
    Operator,
    /// A pod that may read the history without a token.
    Tenant,
}

/// The reports of all gateways on one function or group.
struct AllReports<T> {
    /// The reports, sorted by the names of their gateways.
    reports: Vec<GatewayReport<T>>,
    /// The names of the gateways that have not answered.
    missing: Vec<String>,
    counters: CallCounters,
}

impl<T: DeserializeOwned> AllReports<T> {
    async fn gather(
        api: &Api,
        own: GatewayReport<T>,
        query: &StatusQuery,
        reader: HistoryReader,
    ) -> Self {
        let Some(peers) = &api.peers else {
            return Self {
                reports: vec![own],
                missing: Vec::new(),
                counters: CallCounters::PerGateway,
            };
        };

        // A peer that does not know the subject yet answers with `None`.
        let mut replies = match reader {
            HistoryReader::Operator => peers.ask(query).await,
            HistoryReader::Tenant => peers.ask_for_tenant(query).await,
        };
        let received = &mut replies.received;
        received.push((Arc::clone(&peers.own_name), Some(own)));
        received.sort_by(|(one, _), (other, _)| one.cmp(other));

        let reports = replies.received.into_iter();
        Self {
            reports: reports.filter_map(|(_, report)| report).collect(),
            missing: replies.missing,
            counters: peers.counters,
        }
    }
}

/// Returns what this gateway knows of a function.
pub(super) fn own_function_report(
    api: &Api,
    id: &FunctionId,
) -> Option<GatewayReport<FunctionHistory>> {
    let function = Arc::clone(api.registry.view().function(id)?);
    Some(GatewayReport {
        is_leader: api.history.is_leader(),
        view: describe(api, &function),
        failures: own_failures(&[function]),
    })
}

/// Returns what this gateway knows of the group of `member`.
pub(super) fn own_group_report(
    api: &Api,
    member: &FunctionId,
) -> Option<GatewayReport<GroupOverview>> {
    let members = api.registry.view().with_group(member);
    let mut view = api.history.explain_group(&members)?;
    view.next_step = api.history.remedy_for(&members);
    Some(GatewayReport {
        is_leader: api.history.is_leader(),
        view,
        failures: own_failures(&members),
    })
}

fn describe(api: &Api, function: &Function) -> FunctionHistory {
    let id = &function.id;
    let view = api.registry.view();
    let history = &api.history;
    let now_ms = clock::unix_millis();

    // A member has no `until`, and neither has a function that would not sleep without its calls.
    let mut explanation = history.explain(function, ReasonDetail::Requests);
    if explanation.until.is_some()
        && let Some(since) = explanation.since
        && let Some(remedy) = history.remedy_for_function(function, since)
    {
        explanation.text += &format!(" {remedy}");
    }

    let dependency_problems =
        dependency_problems(view.functions_in(&id.namespace), &*api.orchestrator)
            .into_iter()
            .filter(|(owner, _)| owner == id)
            .map(|(_, problem)| problem)
            .collect();

    FunctionHistory {
        name: id.name.to_string(),
        namespace: id.namespace.to_string(),
        state: explanation.state,
        reason: explanation.text,
        since: explanation.since,
        until: explanation.until,
        group: None,
        demand: history.demand(id).map(|demand| explain::demanded(&demand)),
        triggers: function.live.triggers().triggers.clone(),
        dependency_problems,
        advice: gitops::advice(function.workload.gitops),
        protection: function.live.protection.status(),
        denied: function.live.protection.denied(now_ms),
        steps: views::last_hour(&history.steps(id), now_ms),
        cold_start: function
            .live
            .start
            .last_receipt()
            .map(views::cold_start_timings),
        entries: history.entries(id),
        missing_gateways: Vec::new(),
    }
}
