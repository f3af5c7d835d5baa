//! An idempotency key never confirms a call that was discarded: its call is stored and not
//! cancelled, or its function has processed it.

use super::{NodeObservation, Verdict, violated};
use crate::oracle::Oracle;

pub(super) fn check(observation: &NodeObservation<'_>, oracle: &Oracle) -> Verdict {
    let Some((index, state)) = observation.full_state() else {
        return Ok(());
    };

    for id in &state.keys {
        let extras = state.requests.get(id).and_then(|call| call.extras.as_ref());
        let is_stored = extras.is_some_and(|extras| !extras.is_cancelled);
        let history = oracle.histories.get(id);
        let has_succeeded = history.is_some_and(|history| history.has_succeeded);

        if !is_stored && !has_succeeded {
            let node = &observation.node.name;
            let problem = format!("{node} has the key of the discarded {id} after entry {index}");
            return violated("discarded", problem);
        }
    }
    Ok(())
}
