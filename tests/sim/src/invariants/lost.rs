//! No acknowledged request is lost: in the end each one was processed by its function, is a dead
//! letter with its attempts, or was deleted by a caller.

use super::{FullState, Verdict, violated};
use crate::oracle::Oracle;

pub(super) fn check(node: &str, full_state: &FullState, oracle: &Oracle) -> Verdict {
    for (id, history) in &oracle.histories {
        let is_there = full_state.requests.contains_key(id);
        if history.is_acknowledged && !is_there && !history.has_succeeded && !history.may_be_deleted
        {
            let calls = history.calls;
            return violated(
                "lost",
                format!(
                    "{id} ({}) was acknowledged and is gone after {calls} calls",
                    history.number
                ),
            );
        }
        if !is_there {
            continue;
        }
        if !full_state.dead(*id) {
            let phase = full_state.requests[id].phase;
            return violated(
                "lost",
                format!("{id} ({}) is still {phase:?} on {node}", history.number),
            );
        }
        if full_state.requests[id].history.is_empty() {
            return violated(
                "lost",
                format!("{id} ({}) is dead without an attempt", history.number),
            );
        }
    }
    Ok(())
}
