//! No first attempt waits while a slot is free and its limits allow it, whatever has failed before.
//!
//! No simulated function has a rate limit, so the only other limit is the room for results.

use slimfaas_store::state::queue::request::{QueuedRequest, RequestPhase};

use super::{NodeObservation, Verdict, violated};
use crate::oracle::Oracle;

pub(super) fn check(observation: &NodeObservation<'_>, oracle: &Oracle) -> Verdict {
    let Some((index, state)) = observation.full_state() else {
        return Ok(());
    };
    if !state.can_deliver {
        return Ok(());
    }

    for (number, queue) in &state.queues {
        let mut calls = state
            .requests
            .iter()
            .filter(|(_, call)| call.function == *number);
        let busy = calls.clone().filter(|(_, call)| holds_slot(call)).count();
        if queue.paused || busy >= queue.slots as usize {
            continue;
        }

        let waiting = calls.find(|(_, call)| {
            let awaits_room = queue.awaiting_room > 0 && oracle.may_lack_room(call.client);
            is_due_first_attempt(call) && !awaits_room
        });
        if let Some((id, _)) = waiting {
            let problem = format!(
                "{id} waits on {} after entry {index}, while {busy} of {} slots are taken",
                observation.node.name, queue.slots
            );
            return violated("waiting", problem);
        }
    }
    Ok(())
}

fn holds_slot(call: &QueuedRequest) -> bool {
    matches!(
        call.phase,
        RequestPhase::Running { .. } | RequestPhase::Accepted { .. }
    )
}

fn is_due_first_attempt(call: &QueuedRequest) -> bool {
    call.failures == 0 && matches!(call.phase, RequestPhase::Ready | RequestPhase::Postponed)
}
