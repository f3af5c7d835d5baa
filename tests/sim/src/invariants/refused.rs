//! A proposal that was reported as not stored has stored nothing.

use super::{NodeObservation, Verdict, violated};
use crate::oracle::Oracle;

pub(super) fn check(observation: &NodeObservation<'_>, oracle: &Oracle) -> Verdict {
    let Some((_, full_state)) = observation.full_state() else {
        return Ok(());
    };

    let node = &observation.node.name;
    for id in full_state.requests.keys() {
        let Some(history) = oracle.histories.get(id) else {
            return violated("refused", format!("{id} is on {node} without a proposal"));
        };
        if !history.may_be_stored && !oracle.is_pending(*id) {
            return violated("refused", format!("{id} is on {node}; it was not accepted"));
        }
    }
    Ok(())
}
