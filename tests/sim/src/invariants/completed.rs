//! Completed requests do not reappear: a request that was proposed once, and is gone from the
//! state, is in no later state, and no node that has applied its removal delivers it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_model::id::RequestId;

use super::{Seen, Verdict, violated};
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
    pub(super) fn check(&mut self, seen: &Seen<'_>, oracle: &Oracle) -> Verdict {
        let Some((index, full_state)) = seen
            .applied
            .as_ref()
            .and_then(|new| Some((new.index, new.full_state.as_ref()?)))
        else {
            return Ok(());
        };
        let once = |id: &RequestId| {
            oracle
                .histories
                .get(id)
                .is_some_and(|history| history.proposed == 1)
        };
        for id in full_state.requests.keys() {
            let first = self.present.entry(*id).or_insert(index);
            *first = index.min(*first);
            if let Some(gone) = self.gone.get(id).filter(|gone| **gone < index && once(id)) {
                let problem = format!(
                    "{id} is on {} after entry {index}; it was gone after {gone}",
                    seen.node.name
                );
                return violated("completed", problem);
            }
        }
        let absent: Vec<RequestId> = self
            .present
            .iter()
            .filter(|(id, first)| **first < index && !full_state.requests.contains_key(id))
            .map(|(id, _)| *id)
            .collect();
        for id in absent {
            let gone = self.gone.entry(id).or_insert(index);
            *gone = index.min(*gone);
            self.known_gone
                .entry(Arc::clone(&seen.node.name))
                .or_default()
                .insert(id);
        }
        Ok(())
    }

    pub(super) fn check_event(&self, oracle: &Oracle, event: &Event) -> Verdict {
        let Event::Assigned {
            node, assignment, ..
        } = event
        else {
            return Ok(());
        };
        let id = assignment.id;
        let once = oracle
            .histories
            .get(&id)
            .is_some_and(|history| history.proposed == 1);
        if once
            && self
                .known_gone
                .get(node)
                .is_some_and(|gone| gone.contains(&id))
        {
            return violated("completed", format!("{node} delivers {id}, which is gone"));
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.known_gone.remove(node);
    }
}
