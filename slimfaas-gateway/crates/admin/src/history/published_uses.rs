//! Names the request or connection that keeps a function awake, in the status of its namespace.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use chrono::DateTime;
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_registry::view::Function;
use slimfaas_scaler::explain::present_example;

use super::History;
use super::reading_time;

/// Age from which a status shows a request as open, so that short ones cause no writes.
const LASTING: Duration = Duration::from_secs(10);

impl History {
    /// Updates the uses that the statuses show. Each change costs a write to the API server, so one
    /// use replaces another of the same state only if `is_renewal`.
    pub(super) fn publish_uses(&self, is_renewal: bool) {
        let view = Arc::clone(&self.registry.view());
        let mut records = self.records.lock();
        let mut published = std::mem::take(&mut records.published_uses);

        for function in view.iter() {
            let mut present = counted_example(function);
            if let Some(example) = &mut present
                && reading_time().age_of(example) < LASTING
            {
                example.state = UseState::Ended;
            }

            let id = &function.id;
            let mut shown = published.remove(id);
            let state = |example: &UseExample| example.state;
            let is_due = is_renewal || shown.as_ref().map(state) != present.as_ref().map(state);
            if is_due && shown != present {
                shown = present;
                records.changed_namespaces.insert(Arc::clone(&id.namespace));
            }
            if let Some(example) = shown {
                records.published_uses.insert(id.clone(), example);
            }
        }
    }

    /// Describes the uses of `members` for the status of their namespace, the most relevant first.
    pub(super) fn describe_published_uses(&self, members: &[Arc<Function>]) -> Vec<String> {
        let mut uses = Vec::new();
        for member in members {
            if counted_example(member).is_some()
                && let Some(example) = self.records.lock().published_uses.get(&member.id)
            {
                uses.push((&member.id, example.clone()));
            }
        }

        uses.sort_by_key(|(_, example)| Reverse(example.relevance()));
        uses.into_iter()
            .filter_map(|(id, example)| describe_use(id, example))
            .collect()
    }
}

/// Returns a sentence that can be read later, and names no other tenant.
fn describe_use(function: &FunctionId, mut example: UseExample) -> Option<String> {
    example.hide_foreign_caller(&function.namespace);

    let name = &function.name;
    let client = example.client();
    let at = DateTime::from_timestamp_millis(example.at.cast_signed())?.format("%F %R UTC");
    Some(match example.state {
        UseState::Open => format!("{name} is kept awake by {client}, open since {at}."),
        UseState::Ended => format!("{name} was last used by {client}, as of {at}."),
    })
}

/// Returns the use of a function, if use decides whether it sleeps.
fn counted_example(function: &Function) -> Option<UseExample> {
    let is_always_up = function.spec.replicas_min > 0 && function.spec.group.is_none();
    let follows_use = function.live.planned().calendar.mode == WakeMode::OnDemand;
    if function.replicas_requested == 0 || is_always_up || !follows_use {
        return None;
    }
    present_example(function, reading_time())
}
