//! Attempts: which element runs next on which peer, and what follows the end of an attempt.

use slimfaas_model::id::RequestId;

use super::{Queue, Txn, index};
use crate::state::queue::command::{Assignment, Reply, StateEffect};
use crate::state::queue::element::{AttemptEnd, AttemptRecord, PeerRun, QueuedRequest, RequestPhase};
use crate::state::queue::retry::{self, NextAction};
use crate::state::tables::{Result, StateTable, Tables};

/// Peers enforce the timeout of an attempt themselves, after up to 130 seconds in which they fetch its body and wait for a
/// slot. If none has reported an end this long after the timeout, the attempt was lost. The attempts of a peer that is
/// gone end earlier.
pub(super) const LEASE_GRACE_MS: u64 = 180_000;

impl Queue {
    /// Starts ready elements of a function while it has free slots.
    pub(super) fn dispatch(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        while self.functions.get(&function).is_some_and(|queue| queue.ready > 0 && queue.has_free_slot()) {
            let Some(peer) = self.peer_for_next() else { return Ok(()) };
            let Some((id, mut element)) = index::first_under(txn.tables, StateTable::Ready, function)? else {
                return Ok(());
            };
            self.leave(txn, &mut element)?;
            self.start(txn, id, &mut element, peer)?;
        }
        Ok(())
    }

    /// Assigns a detached element to a peer.
    pub(super) fn start(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        element: &mut QueuedRequest,
        by: PeerRun,
    ) -> Result<()> {
        element.attempts += 1;
        element.tries += 1;
        let lease = self.meta.clock_ms.saturating_add(element.policy.timeout_ms).saturating_add(LEASE_GRACE_MS);
        self.enter(txn, id, element, RequestPhase::Running { by, started_ms: self.meta.clock_ms }, Some(lease))?;
        let function = self.function_mut(element.function)?.id.clone();
        txn.effects.push(StateEffect::Assigned(Assignment {
            to: by,
            element: id,
            attempt: element.attempts,
            try_number: element.tries,
            is_last_try: retry::is_last(&element.policy, element.tries),
            function,
            timeout_ms: element.policy.timeout_ms,
            enqueued_ms: element.enqueued_ms,
        }));
        Ok(())
    }

    pub(super) fn complete(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        attempt: u32,
        end: AttemptEnd,
    ) -> Result<Reply> {
        let Some(element) = super::element(txn.tables, id)? else { return Ok(Reply::Stale) };
        let is_reported_by_peer =
            matches!(end, AttemptEnd::Status(_) | AttemptEnd::TimedOut | AttemptEnd::Failed(_) | AttemptEnd::Returned);
        if !is_reported_by_peer || element.attempts != attempt || !matches!(element.phase, RequestPhase::Running { .. })
        {
            return Ok(Reply::Stale);
        }
        self.end_attempt(txn, id, element, end)?;
        Ok(Reply::Done)
    }

    /// A callback may overtake the end of its own attempt. It may also arrive after the attempt timed out: then success
    /// still cancels the next attempt.
    pub(super) fn callback(&mut self, txn: &mut Txn<'_, impl Tables>, id: RequestId, succeeded: bool) -> Result<Reply> {
        let Some(element) = super::element(txn.tables, id)? else { return Ok(Reply::Stale) };
        match element.phase {
            RequestPhase::Running { by, .. } => {
                cov_mark::hit!(callback_overtakes_its_attempt);
                txn.effects.push(StateEffect::Revoked { element: id, attempt: element.attempts, from: by });
            }
            RequestPhase::Accepted { .. } => {}
            RequestPhase::Ready | RequestPhase::Waiting if succeeded => {
                cov_mark::hit!(late_success_spares_an_attempt);
                let function = element.function;
                self.function_mut(function)?.totals.succeeded += 1;
                self.ended.push((id, element.clone()));
                self.remove(txn, id, element)?;
                return Ok(Reply::Done);
            }
            RequestPhase::Ready | RequestPhase::Waiting | RequestPhase::Dead { .. } => return Ok(Reply::Stale),
        }
        self.end_attempt(
            txn,
            id,
            element,
            if succeeded { AttemptEnd::CalledBack } else { AttemptEnd::CallbackFailed },
        )?;
        Ok(Reply::Done)
    }

    /// Ends the attempt of a running or accepted element, and assigns its slot to the next element.
    pub(super) fn end_attempt(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut element: QueuedRequest,
        end: AttemptEnd,
    ) -> Result<()> {
        let (node, started_ms) = match element.phase {
            RequestPhase::Running { by, started_ms } => (by.node, started_ms),
            RequestPhase::Accepted { node, started_ms } => (node, started_ms),
            RequestPhase::Ready | RequestPhase::Waiting | RequestPhase::Dead { .. } => return Ok(()),
        };
        self.leave(txn, &mut element)?;
        element.losses += u32::from(end == AttemptEnd::PeerLost);
        let next = retry::decide(&element.policy, element.tries, element.losses, &end);
        let totals = &mut self.function_mut(element.function)?.totals;
        match next {
            NextAction::Done => totals.succeeded += 1,
            NextAction::Retry(_) | NextAction::Dead => totals.failed_attempts += 1,
            NextAction::Repeat(_) => totals.failed_attempts += u64::from(end == AttemptEnd::PeerLost),
            NextAction::AwaitCallback => {}
        }
        if next != NextAction::AwaitCallback && end != AttemptEnd::Returned {
            let try_number = element.tries;
            element.remember(AttemptRecord { try_number, node, started_ms, ended_ms: self.meta.clock_ms, end });
        }
        match next {
            NextAction::Done => {
                self.erase(txn, id, &element)?;
                let function = element.function;
                self.ended.push((id, element));
                return self.dispatch(txn, function);
            }
            NextAction::AwaitCallback => {
                // Not from the start of the attempt, which may have waited for a slot.
                let deadline = self.meta.clock_ms.saturating_add(element.policy.timeout_ms);
                self.enter(txn, id, &mut element, RequestPhase::Accepted { node, started_ms }, Some(deadline))?;
            }
            NextAction::Retry(delay) => self.enter_later(txn, id, &mut element, delay)?,
            NextAction::Repeat(delay) => {
                element.tries -= 1;
                self.enter_later(txn, id, &mut element, delay)?;
            }
            NextAction::Dead => self.dead_letter(txn, id, &mut element)?,
        }
        self.dispatch(txn, element.function)
    }

    fn enter_later(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        element: &mut QueuedRequest,
        delay_ms: u64,
    ) -> Result<()> {
        if delay_ms == 0 {
            return self.enter(txn, id, element, RequestPhase::Ready, None);
        }
        let due = self.meta.clock_ms.saturating_add(delay_ms);
        self.enter(txn, id, element, RequestPhase::Waiting, Some(due))
    }
}
