//! Attempts: which request runs next on which peer, and what follows the end of an attempt.

use slimfaas_model::function::StoredPart;
use slimfaas_model::id::RequestId;

use super::{Queue, Txn, index};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::command::{Assignment, Reply, StateEffect};
use crate::state::queue::request::{
    AttemptEnd, AttemptRecord, PeerRun, QueuedRequest, RequestPhase,
};
use crate::state::queue::retry::{self, ACCEPTED, NextAction};
use crate::state::tables::{Result, StateTable, Tables};

/// Peers enforce the timeout of an attempt themselves, after up to 130 seconds in which they fetch
/// its body and wait for a slot. If none has reported an end this long after the timeout, the
/// attempt was lost. The attempts of a peer that is gone end earlier.
pub(super) const LEASE_GRACE_MS: u64 = 180_000;

impl Queue {
    /// Starts ready requests of a function while it has free slots.
    pub(super) fn dispatch(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        while self.can_dispatch(function) {
            let Some(peer) = self.peer_for_next() else {
                return Ok(());
            };
            let Some((id, mut queued)) =
                index::first_under(txn.tables, StateTable::Ready, function)?
            else {
                return Ok(());
            };
            self.leave(txn, &mut queued)?;
            self.start(txn, id, &mut queued, peer)?;
        }
        Ok(())
    }

    fn can_dispatch(&self, function: u64) -> bool {
        self.functions
            .get(&function)
            .is_some_and(|queue| queue.ready > 0 && queue.has_free_slot())
    }

    /// Assigns a detached request to a peer.
    pub(super) fn start(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        by: PeerRun,
    ) -> Result<()> {
        queued.attempts += 1;
        queued.tries += 1;

        let started_ms = self.meta.clock_ms;
        let deadline_ms = started_ms.saturating_add(queued.policy.timeout_ms);
        let lease_end_ms = deadline_ms.saturating_add(LEASE_GRACE_MS);
        let phase = RequestPhase::Running { by, started_ms };
        self.enter(txn, id, queued, phase, Some(lease_end_ms))?;

        let function = self.function_mut(queued.function)?.id.clone();
        txn.effects.push(StateEffect::Assigned(Assignment {
            to: by,
            id,
            attempt: queued.attempts,
            try_number: queued.tries,
            is_last_try: retry::is_last(&queued.policy, queued.tries),
            function,
            timeout_ms: queued.policy.timeout_ms,
            enqueued_ms: queued.due_ms(),
            receivers: queued.receivers(),
        }));
        Ok(())
    }

    pub(super) fn complete(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        attempt: u32,
        end: AttemptEnd,
        response: Option<&CallResponse>,
    ) -> Result<Reply> {
        let Some(queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };

        let is_running = matches!(queued.phase, RequestPhase::Running { .. });
        let is_current_attempt = is_running && queued.attempts == attempt;
        if !is_current_attempt || end.is_decided_by_state() {
            return Ok(Reply::Stale);
        }

        self.end_attempt(txn, id, queued, end, response)?;
        Ok(Reply::Done)
    }

    /// Applies a function's completion report, which may overtake the 202 of its own attempt, or
    /// arrive after the attempt timed out.
    pub(super) fn apply_report(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        report: AttemptEnd,
    ) -> Result<Reply> {
        let Some(mut queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };
        let succeeded = report == AttemptEnd::ReportedSuccess;

        match (queued.phase, &mut queued.extras) {
            // For a durable call it counts only once the function has answered 202, so that the id
            // alone cannot end the calls of other functions.
            (RequestPhase::Running { .. }, Some(extras)) => {
                extras.early_report = Some(succeeded);
                txn.put_request(id, &queued)?;
            }
            (RequestPhase::Running { .. }, None) => {
                cov_mark::hit!(callback_overtakes_its_attempt);
                txn.revoke_attempt(id, &queued);
                self.end_attempt(txn, id, queued, report, None)?;
            }
            (RequestPhase::Accepted { .. }, _) => {
                self.end_attempt(txn, id, queued, report, None)?
            }
            (RequestPhase::Ready | RequestPhase::Waiting, _) if succeeded => {
                return self.apply_late_success(txn, id, queued);
            }
            _ => return Ok(Reply::Stale),
        }
        Ok(Reply::Done)
    }

    /// Ends a request whose success is reported between two attempts.
    fn apply_late_success(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
    ) -> Result<Reply> {
        // As during an attempt, a durable call takes a report only after a 202.
        let is_durable = queued.extras.is_some();
        let was_accepted = queued
            .history
            .iter()
            .any(|attempt| attempt.end == AttemptEnd::ReportTimedOut);
        if is_durable && !was_accepted {
            return Ok(Reply::Stale);
        }

        cov_mark::hit!(late_success_spares_an_attempt);
        self.function_mut(queued.function)?.totals.succeeded += 1;
        self.ended.push((id, queued.clone()));

        self.leave(txn, &mut queued)?;
        self.end(txn, id, &mut queued, CallOutcome::Succeeded, None)?;
        self.dispatch(txn, queued.function)?;
        Ok(Reply::Done)
    }

    /// Ends the attempt of a running or accepted request, and assigns its slot to the next request.
    pub(super) fn end_attempt(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
        end: AttemptEnd,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        let (node, started_ms) = match queued.phase {
            RequestPhase::Running { by, started_ms } => (by.node, started_ms),
            RequestPhase::Accepted { node, started_ms } => (node, started_ms),
            _ => return Ok(()),
        };
        self.leave(txn, &mut queued)?;

        // A completion report that has overtaken the 202 takes effect now.
        let (end, response) = match take_early_report(&mut queued) {
            Some(report) if end == AttemptEnd::Status(ACCEPTED) => (report, None),
            _ => (end, response),
        };
        let next = self.count_attempt(&mut queued, &end)?;

        // An accepted attempt has not ended yet, and a returned one was never sent.
        if next != NextAction::AwaitReport && end != AttemptEnd::Returned {
            queued.remember(AttemptRecord {
                try_number: queued.tries,
                node,
                started_ms,
                ended_ms: self.meta.clock_ms,
                end,
            });
        }

        let function = queued.function;
        match next {
            NextAction::Done => {
                self.end(txn, id, &mut queued, CallOutcome::Succeeded, response)?;
                self.ended.push((id, queued));
            }
            NextAction::AwaitReport => {
                // The timeout starts again, because the attempt may have waited for a slot.
                let deadline_ms = self.meta.clock_ms.saturating_add(queued.policy.timeout_ms);
                let phase = RequestPhase::Accepted { node, started_ms };
                self.enter(txn, id, &mut queued, phase, Some(deadline_ms))?;
            }
            // A cancelled call is neither retried nor dead-lettered.
            _ if queued.is_cancelled() => {
                self.end(txn, id, &mut queued, CallOutcome::Cancelled, None)?;
            }
            NextAction::Retry(delay_ms) => self.enter_later(txn, id, &mut queued, delay_ms)?,
            NextAction::Repeat(delay_ms) => {
                queued.tries -= 1;
                self.enter_later(txn, id, &mut queued, delay_ms)?;
            }
            NextAction::Dead => self.dead_letter(txn, id, &mut queued, response)?,
        }

        self.dispatch(txn, function)
    }

    /// Updates the counters of a request and its function after an attempt, and returns what
    /// follows.
    fn count_attempt(
        &mut self,
        queued: &mut QueuedRequest,
        end: &AttemptEnd,
    ) -> Result<NextAction> {
        let is_lost = *end == AttemptEnd::PeerLost;
        if is_lost {
            queued.losses += 1;
        }

        let queue = self.function_mut(queued.function)?;
        let next = match retry::decide(&queued.policy, queued.tries, queued.losses, end) {
            // Other servers answer 202 without sending a completion report.
            NextAction::AwaitReport if queue.id.is_part(StoredPart::Callbacks) => NextAction::Done,
            next => next,
        };

        match next {
            NextAction::Done => queue.totals.succeeded += 1,
            NextAction::Retry(_) | NextAction::Dead => queue.totals.failed_attempts += 1,
            NextAction::Repeat(_) if is_lost => queue.totals.failed_attempts += 1,
            NextAction::Repeat(_) | NextAction::AwaitReport => {}
        }
        Ok(next)
    }

    fn enter_later(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        delay_ms: u64,
    ) -> Result<()> {
        if delay_ms == 0 {
            return self.enter(txn, id, queued, RequestPhase::Ready, None);
        }
        let due = self.meta.clock_ms.saturating_add(delay_ms);
        self.enter(txn, id, queued, RequestPhase::Waiting, Some(due))
    }
}

/// Returns the end of an attempt for the `succeeded` field of a completion report.
pub(super) fn reported_end(succeeded: bool) -> AttemptEnd {
    if succeeded {
        AttemptEnd::ReportedSuccess
    } else {
        AttemptEnd::ReportedFailure
    }
}

/// Removes the completion report that has overtaken the current attempt, if any.
fn take_early_report(queued: &mut QueuedRequest) -> Option<AttemptEnd> {
    let extras = queued.extras.as_mut()?;
    extras.early_report.take().map(reported_end)
}
