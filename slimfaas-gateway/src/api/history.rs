//! `/status-function/{name}/history`: the state of a function, why it has it, and what has happened to it. Also records
//! what operators do.

use http::Response;
use serde::Serialize;
use slimfaas_model::function::FunctionId;
use slimfaas_model::trigger::TriggerStatus;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::QueueAction;
use slimfaas_runtime::clock;
use slimfaas_scaler::explain::{self, Verdict};
use slimfaas_table::Table;

use super::json;
use crate::history::shown::{self, ColdStartView, StepRow};
use crate::history::{History, HistoryEntry, HistoryKind};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HistoryView<'a> {
    name: &'a str,
    namespace: &'a str,
    state: &'static str,
    reason: String,
    since: Option<u64>,
    until: Option<u64>,
    /// What the demand rule has measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    demand: Option<String>,
    /// Of `SlimFaas/Scale`, on the gateway that evaluates them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    triggers: Vec<TriggerStatus>,
    steps: Vec<StepRow>,
    cold_start: Option<ColdStartView>,
    entries: Vec<HistoryEntry>,
}

/// The caller is already authorized.
pub(super) fn answer(table: &Table, history: &History, id: &FunctionId) -> Result<Response<Body>, Rejection> {
    let function = table.view().function(id).cloned().ok_or(Rejection::NotFound)?;
    let Verdict { state, text, since, until } = history.verdict(&function);
    Ok(json(&HistoryView {
        name: &id.name,
        namespace: &id.namespace,
        state: state.as_str(),
        reason: text,
        since,
        until,
        demand: history.demand(id).map(|demand| explain::demanded(&demand)),
        triggers: function.live.triggers.lock().triggers.clone(),
        steps: shown::last_hour(&history.steps(id), clock::unix_millis()),
        cold_start: history.cold_start(id).map(ColdStartView::from),
        entries: history.entries(id),
    }))
}

/// Records an action that has succeeded.
pub(super) fn record_action(history: &History, id: &FunctionId, action: QueueAction<'_>) {
    let (text, element) = match action {
        QueueAction::Replay(element) => ("Dead letter replayed", Some(element)),
        QueueAction::ReplayAll => ("All dead letters replayed", None),
        QueueAction::Delete(element) => ("Dead letter deleted", Some(element)),
        QueueAction::DeleteAll => ("All dead letters deleted", None),
        QueueAction::Purge => ("Queue emptied by an operator", None),
        QueueAction::Pause => ("Queue paused by an operator", None),
        QueueAction::Resume => ("Queue resumed by an operator", None),
        QueueAction::Depths
        | QueueAction::QueuedRequest(_)
        | QueueAction::DeadLetters
        | QueueAction::DeadLetter(_)
        | QueueAction::History => return,
    };
    tracing::info!(function = %id, element, "{}", text.to_lowercase());
    history.note(id, HistoryKind::Operator, text.to_owned(), element.map(str::to_owned));
}
