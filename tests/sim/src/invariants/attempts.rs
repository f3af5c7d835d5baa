//! Each attempt of a queued request is assigned to one process, once, and retries do not exceed the
//! policy.

use slimfaas_store::state::queue::command::Assignment;

use super::{Verdict, violated};
use crate::journal::Event;
use crate::oracle::Oracle;

pub(super) fn check(oracle: &mut Oracle, event: &Event) -> Verdict {
    let Event::Assigned { node, assignment } = event else {
        return Ok(());
    };
    let Assignment {
        id, attempt, to, ..
    } = *assignment;
    let Some(history) = oracle.histories.get_mut(&id) else {
        let problem = format!("{node} delivers {id}, which was never proposed");
        return violated("attempts", problem);
    };
    check_try_number(assignment, history.retries)?;

    // A request that was proposed again may be stored again, with attempts from 1.
    if history.proposed != 1 {
        return Ok(());
    }

    if let Some(former) = history.attempts.insert(attempt, to) {
        let problem = format!("{id}: attempt {attempt} is given to {to:x?} and was to {former:x?}");
        return violated("attempts", problem);
    }
    Ok(())
}

fn check_try_number(assignment: &Assignment, retries: usize) -> Verdict {
    let Assignment {
        id,
        attempt,
        try_number,
        ..
    } = *assignment;
    if !(1..=attempt).contains(&try_number) {
        let problem = format!("{id}: attempt {attempt} is try {try_number}");
        return violated("attempts", problem);
    }

    let tries_max = u32::try_from(retries).unwrap_or(u32::MAX) + 1;
    // A probe uses no retry, so it is not announced as the last try, unless there are no retries.
    let is_announced_early = assignment.is_last_try && try_number < tries_max;
    let lacks_announcement = !assignment.is_last_try && retries == 0;
    if try_number > tries_max || is_announced_early || lacks_announcement {
        return violated("attempts", format!("{id}: try {try_number} of {tries_max}"));
    }
    Ok(())
}
