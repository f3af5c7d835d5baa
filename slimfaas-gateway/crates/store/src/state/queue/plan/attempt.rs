//! Attempts: which request runs next on which peer, and what follows the end of an attempt.

use slimfaas_model::codec::Codec;
use slimfaas_model::function::StoredPart;
use slimfaas_model::id::RequestId;

use super::{Queue, Txn, index};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::command::{Assignment, Reply, StateEffect};
use crate::state::queue::request::{
    AttemptEnd, AttemptRecord, PeerRun, QueuedRequest, RequestPhase,
};
use crate::state::queue::retry::{self, NextAction};
use crate::state::tables::{Result, StateTable, Tables};

/// Peers enforce the timeout of an attempt themselves, after up to 130 seconds in which they fetch
/// its body and wait for a slot. If none has reported an end this long after the timeout, the
/// attempt was lost. The attempts of a peer that is gone end earlier.
pub(super) const LEASE_GRACE_MS: u64 = 180_000;

impl Queue {
    /// Starts ready requests of a function while it has free slots.
    pub(super) fn dispatch(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        while self
            .functions
            .get(&function)
            .is_some_and(|queue| queue.ready > 0 && queue.has_free_slot())
        {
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
        let lease = self
            .meta
            .clock_ms
            .saturating_add(queued.policy.timeout_ms)
            .saturating_add(LEASE_GRACE_MS);
        self.enter(
            txn,
            id,
            queued,
            RequestPhase::Running {
                by,
                started_ms: self.meta.clock_ms,
            },
            Some(lease),
        )?;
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
        let is_reported_by_peer = !matches!(
            end,
            AttemptEnd::PeerLost
                | AttemptEnd::ReportTimedOut
                | AttemptEnd::ReportedFailure
                | AttemptEnd::ReportedSuccess
        );
        if !is_reported_by_peer
            || queued.attempts != attempt
            || !matches!(queued.phase, RequestPhase::Running { .. })
        {
            return Ok(Reply::Stale);
        }
        self.end_attempt(txn, id, queued, end, response)?;
        Ok(Reply::Done)
    }

    /// A callback may overtake the end of its own attempt. It may also arrive after the attempt
    /// timed out: then success still cancels the next attempt. For a durable call it counts only if
    /// the function has answered 202, so that the id alone cannot end the calls of other functions.
    pub(super) fn callback(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        succeeded: bool,
    ) -> Result<Reply> {
        let Some(mut queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };
        let was_accepted = queued
            .history
            .iter()
            .any(|attempt| attempt.end == AttemptEnd::ReportTimedOut);
        if let (RequestPhase::Running { .. }, Some(extras)) = (queued.phase, &mut queued.extras) {
            extras.early_report = Some(succeeded);
            return txn
                .tables
                .put(StateTable::QueuedRequests, &id.0, &queued.to_row())
                .map(|()| Reply::Done);
        }
        match queued.phase {
            RequestPhase::Running { by, .. } => {
                cov_mark::hit!(callback_overtakes_its_attempt);
                txn.effects.push(StateEffect::Revoked {
                    id,
                    attempt: queued.attempts,
                    from: by,
                });
            }
            RequestPhase::Accepted { .. } => {}
            RequestPhase::Ready | RequestPhase::Waiting
                if succeeded && (queued.extras.is_none() || was_accepted) =>
            {
                cov_mark::hit!(late_success_spares_an_attempt);
                let function = queued.function;
                self.function_mut(function)?.totals.succeeded += 1;
                self.ended.push((id, queued.clone()));
                self.leave(txn, &mut queued)?;
                self.end(txn, id, &mut queued, CallOutcome::Succeeded, None)?;
                return self.dispatch(txn, function).map(|()| Reply::Done);
            }
            _ => return Ok(Reply::Stale),
        }
        let end = if succeeded {
            AttemptEnd::ReportedSuccess
        } else {
            AttemptEnd::ReportedFailure
        };
        self.end_attempt(txn, id, queued, end, None)?;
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
        let (end, response) = match (
            queued
                .extras
                .as_mut()
                .and_then(|extras| extras.early_report.take()),
            end,
        ) {
            (Some(true), AttemptEnd::Status(202)) => (AttemptEnd::ReportedSuccess, None),
            (Some(false), AttemptEnd::Status(202)) => (AttemptEnd::ReportedFailure, None),
            (_, end) => (end, response),
        };
        queued.losses += u32::from(end == AttemptEnd::PeerLost);
        let queue = self.function_mut(queued.function)?;
        let next = match retry::decide(&queued.policy, queued.tries, queued.losses, &end) {
            // Other servers answer 202 without calling back.
            NextAction::AwaitReport if queue.id.is_part(StoredPart::Callbacks) => {
                NextAction::Done
            }
            next => next,
        };
        let totals = &mut queue.totals;
        match next {
            NextAction::Done => totals.succeeded += 1,
            NextAction::Retry(_) | NextAction::Dead => totals.failed_attempts += 1,
            NextAction::Repeat(_) => {
                totals.failed_attempts += u64::from(end == AttemptEnd::PeerLost)
            }
            NextAction::AwaitReport => {}
        }
        if next != NextAction::AwaitReport && end != AttemptEnd::Returned {
            let try_number = queued.tries;
            queued.remember(AttemptRecord {
                try_number,
                node,
                started_ms,
                ended_ms: self.meta.clock_ms,
                end,
            });
        }
        match next {
            NextAction::Done => {
                self.end(txn, id, &mut queued, CallOutcome::Succeeded, response)?;
                let function = queued.function;
                self.ended.push((id, queued));
                return self.dispatch(txn, function);
            }
            NextAction::AwaitReport => {
                // Not from the start of the attempt, which may have waited for a slot.
                let deadline = self.meta.clock_ms.saturating_add(queued.policy.timeout_ms);
                self.enter(
                    txn,
                    id,
                    &mut queued,
                    RequestPhase::Accepted { node, started_ms },
                    Some(deadline),
                )?;
            }
            _ if queued.is_cancelled() => {
                self.end(txn, id, &mut queued, CallOutcome::Cancelled, None)?
            }
            NextAction::Retry(delay) => self.enter_later(txn, id, &mut queued, delay)?,
            NextAction::Repeat(delay) => {
                queued.tries -= 1;
                self.enter_later(txn, id, &mut queued, delay)?;
            }
            NextAction::Dead => self.dead_letter(txn, id, &mut queued, response)?,
        }
        self.dispatch(txn, queued.function)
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
