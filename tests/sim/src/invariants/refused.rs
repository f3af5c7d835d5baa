//! A proposal that was reported as not stored has stored nothing.

use super::{Seen, Verdict, violated};
use crate::oracle::Oracle;

pub(super) fn check(seen: &Seen<'_>, oracle: &Oracle) -> Verdict {
    let Some(full_state) = seen
        .applied
        .as_ref()
        .and_then(|applied| applied.full_state.as_ref())
    else {
        return Ok(());
    };
    for id in full_state.requests.keys() {
        match oracle.histories.get(id) {
            Some(history) if history.may_be_stored || oracle.is_pending(*id) => {}
            Some(_) => {
                return violated(
                    "refused",
                    format!("{id} is on {}; it was not accepted", seen.node.name),
                );
            }
            None => {
                return violated(
                    "refused",
                    format!("{id} is on {} without a proposal", seen.node.name),
                );
            }
        }
    }
    Ok(())
}
