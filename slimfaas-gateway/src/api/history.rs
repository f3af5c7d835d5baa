//! Serves `/status-function/{name}/history`: the state of a function, the reason for it, and past
//! events.

use http::Response;
use serde::Serialize;
use slimfaas_model::function::FunctionId;
use slimfaas_model::trigger::TriggerStatus;
use slimfaas_platform::clock;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::Registry;
use slimfaas_registry::protection::{DeniedCaller, ProtectionStatus};
use slimfaas_scaler::explain::{self, Explanation};

use super::json;
use crate::history::shown::{self, ColdStartView, StepRow};
use crate::history::{History, HistoryEntry};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HistoryView<'a> {
    name: &'a str,
    namespace: &'a str,
    state: &'static str,
    reason: String,
    since: Option<u64>,
    until: Option<u64>,
    /// The measurements of the demand rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    demand: Option<String>,
    /// Triggers of `SlimFaas/Scale`, on the gateway that evaluates them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    triggers: Vec<TriggerStatus>,
    /// The state of the pods' guards, if the function wants them.
    #[serde(skip_serializing_if = "Option::is_none")]
    protection: Option<ProtectionStatus>,
    denied: Vec<DeniedCaller>,
    steps: Vec<StepRow>,
    cold_start: Option<ColdStartView>,
    entries: Vec<HistoryEntry>,
}

/// Returns the history of a function to a caller that is already authorized.
pub(super) fn answer(
    registry: &Registry,
    history: &History,
    id: &FunctionId,
) -> Result<Response<Body>, Rejection> {
    let function = registry
        .view()
        .function(id)
        .cloned()
        .ok_or(Rejection::NotFound)?;
    let Explanation {
        state,
        text,
        since,
        until,
        ..
    } = history.verdict(&function);
    let protection = function.live.protection.status();
    let denied = function.live.protection.denied(clock::unix_millis());
    Ok(json(&HistoryView {
        name: &id.name,
        namespace: &id.namespace,
        state: state.as_str(),
        reason: text,
        since,
        until,
        demand: history.demand(id).map(|demand| explain::demanded(&demand)),
        triggers: function.live.triggers().triggers.clone(),
        protection,
        denied,
        steps: shown::last_hour(&history.steps(id), clock::unix_millis()),
        cold_start: history.cold_start(id).map(ColdStartView::from),
        entries: history.entries(id),
    }))
}
