//! Nothing that was acknowledged disappears early: a call stays until it succeeds, a dead letter
//! longer than any run, and an idempotency key and an unread result for their retention.
//!
//! States are read only now and then. A retention therefore counts from the last one in which the
//! call had not ended.

use std::collections::BTreeMap;

use slimfaas_model::id::RequestId;

use super::{FullState, NodeObservation, Verdict, violated};
use crate::oracle::{Oracle, RequestHistory};

#[derive(Default)]
pub(super) struct Kept {
    /// Index and log time of the latest state that any node has shown.
    index: u64,
    clock_ms: u64,
    calls: BTreeMap<RequestId, SeenCall>,
}

/// A call that some state has contained.
#[derive(Clone, Copy)]
struct SeenCall {
    /// A log time at which the call had not ended.
    unfinished_ms: u64,
    is_dead_letter: bool,
}

impl Kept {
    pub(super) fn check(&mut self, observation: &NodeObservation<'_>, oracle: &Oracle) -> Verdict {
        let Some((index, state)) = observation.full_state() else {
            return Ok(());
        };
        if index <= self.index {
            return Ok(());
        }
        self.record(index, state);

        for (id, call) in &self.calls {
            if let Some(history) = oracle.histories.get(id)
                && !oracle.may_be_discarded(history)
                && let Some(item) = missing_item(*id, *call, history, state)
            {
                let node = &observation.node.name;
                let problem = format!("the {item} {id} is gone on {node} after entry {index}");
                return violated("kept", problem);
            }
        }
        Ok(())
    }

    fn record(&mut self, index: u64, state: &FullState) {
        let new_call = SeenCall {
            unfinished_ms: self.clock_ms,
            is_dead_letter: false,
        };
        for id in state.keys.iter().chain(&state.results) {
            self.calls.entry(*id).or_insert(new_call);
        }

        for id in state.requests.keys() {
            let call = self.calls.entry(*id).or_insert(new_call);
            call.is_dead_letter = state.dead(*id);
            if !call.is_dead_letter {
                call.unfinished_ms = state.clock_ms;
            }
        }

        self.index = index;
        self.clock_ms = state.clock_ms;
    }
}

/// Names the part of a call that `state` must contain, but does not.
fn missing_item(
    id: RequestId,
    call: SeenCall,
    history: &RequestHistory,
    state: &FullState,
) -> Option<&'static str> {
    let is_stored = state.requests.contains_key(&id);
    let may_end_later = history.may_be_replayed || history.has_reported_success;
    if !is_stored && call.is_dead_letter && !may_end_later {
        return Some("dead letter");
    }
    if !is_stored && !history.has_succeeded {
        return Some("call");
    }

    let age_ms = state.clock_ms.saturating_sub(call.unfinished_ms);
    if let Some(retention_ms) = history.key_retention_ms
        && (is_stored || age_ms < retention_ms)
        && !state.keys.contains(&id)
    {
        return Some("key of");
    }

    let has_ended = !is_stored || call.is_dead_letter;
    if let Some(ttl_ms) = history.result_ttl_ms
        && has_ended
        && age_ms < ttl_ms
        && !history.may_be_read
        && !state.results.contains(&id)
    {
        return Some("unread result of");
    }
    None
}
