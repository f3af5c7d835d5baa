//! Completed requests do not reappear: a request that was proposed once, and is gone from the
//! state, is in no later state, and no node that has applied its removal delivers it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_model::id::RequestId;

use super::{FullState, NodeObservation, Verdict, violated};
use crate::journal::Event;
use crate::oracle::Oracle;

#[derive(Default)]
pub(super) struct Completed {
    /// The first index after which each request was seen.
    present: BTreeMap<RequestId, u64>,
    /// The first later index at which it was gone.
    gone: BTreeMap<RequestId, u64>,
    /// The completed requests that each node's process has seen.
    known_gone: BTreeMap<Arc<str>, BTreeSet<RequestId>>,
}

impl Completed {
    pub(super) fn check(&mut self, observation: &NodeObservation<'_>, oracle: &Oracle) -> Verdict {
        let Some((index, full_state)) = observation.full_state() else {
            return Ok(());
        };
        let node = &observation.node.name;

        for id in full_state.requests.keys() {
            let first = self.present.entry(*id).or_insert(index);
            *first = index.min(*first);

            let Some(&gone) = self.gone.get(id) else {
                continue;
            };
            if gone < index && oracle.was_proposed_once(id) {
                let problem =
                    format!("{id} is on {node} after entry {index}; it was gone after {gone}");
                return violated("completed", problem);
            }
        }

        self.record_gone(node, index, full_state);
        Ok(())
    }

    /// Records the requests that were present before `index`, and are not in its state.
    fn record_gone(&mut self, node: &Arc<str>, index: u64, full_state: &FullState) {
        let gone_on_node = self.known_gone.entry(Arc::clone(node)).or_default();
        for (&id, &first) in &self.present {
            if first < index && !full_state.requests.contains_key(&id) {
                let gone = self.gone.entry(id).or_insert(index);
                *gone = index.min(*gone);
                gone_on_node.insert(id);
            }
        }
    }

    pub(super) fn check_event(&self, oracle: &Oracle, event: &Event) -> Verdict {
        let Event::Assigned { node, assignment } = event else {
            return Ok(());
        };

        let id = assignment.id;
        let is_gone = self
            .known_gone
            .get(node)
            .is_some_and(|gone| gone.contains(&id));
        if is_gone && oracle.was_proposed_once(&id) {
            return violated("completed", format!("{node} delivers {id}, which is gone"));
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.known_gone.remove(node);
    }
}
