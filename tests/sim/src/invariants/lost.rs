//! No acknowledged request is lost: in the end each one was processed by its function, is a dead
//! letter with its attempts, or was deleted or evicted at its owner's request.

use super::{FullState, Verdict, violated};
use crate::oracle::{Oracle, RequestHistory};

pub(super) fn check(node: &str, full_state: &FullState, oracle: &Oracle) -> Verdict {
    for (id, history) in &oracle.histories {
        let problem = match full_state.requests.get(id) {
            None if must_be_stored(history, oracle) => {
                format!("was acknowledged and is gone after {} calls", history.calls)
            }
            Some(request) if !full_state.dead(*id) => {
                format!("is still {:?} on {node}", request.phase)
            }
            Some(request) if request.history.is_empty() => "is dead without an attempt".to_owned(),
            _ => continue,
        };
        return violated("lost", format!("{id} ({}) {problem}", history.number));
    }
    Ok(())
}

fn must_be_stored(history: &RequestHistory, oracle: &Oracle) -> bool {
    history.is_acknowledged && !history.has_succeeded && !oracle.may_be_discarded(history)
}
