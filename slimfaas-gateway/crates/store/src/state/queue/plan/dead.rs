//! Dead letters, and the commands of administrators: replay, delete, purge.

use std::collections::BTreeSet;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::delivery::BODY_START_BYTES;

use super::{Queue, Txn, durable, index};
use crate::state::queue::call::{CallOutcome, CallResponse, ResponseContent};
use crate::state::queue::command::{DeadRequest, Reply};
use crate::state::queue::request::{AttemptKind, QueuedRequest, RequestPhase};
use crate::state::tables::{Result, StateTable, Tables};

impl Queue {
    /// Turns a request that is in no phase into a dead letter. `response` is that of its last
    /// attempt, if it was kept.
    pub(super) fn dead_letter(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        // A response that is a call's result is for its caller only.
        if queued.receivers() == 0
            && let Some(ResponseContent::Inline(body)) = response.map(|response| &response.body)
        {
            let length = body.len().min(BODY_START_BYTES);
            queued.last_response_start = Bytes::copy_from_slice(&body[..length]);
        }

        let reserved_bytes = reserved_bytes(queued);
        queued.bytes -= reserved_bytes;
        self.meta.bytes -= reserved_bytes;
        self.record_outcome(txn, id, queued, CallOutcome::Failed, response)?;
        self.release_ordering(txn, queued)?;

        let now_ms = self.meta.clock_ms;
        let order = self.take_order();
        let phase = RequestPhase::Dead {
            since_ms: now_ms,
            order,
        };
        let expiry_ms = match self.meta.limits.dead_age_ms {
            // A limit of zero means that dead letters do not expire.
            0 => None,
            age_ms => Some(now_ms.saturating_add(age_ms)),
        };
        self.enter_phase(txn, id, queued, phase, expiry_ms)?;

        let queue = self.function_mut(queued.function)?;
        queue.totals.died += 1;
        let function = queue.id.clone();
        self.died.push(DeadRequest {
            id,
            function,
            queued: queued.clone(),
        });
        Ok(())
    }

    /// Dead-letters a request that waits for a slot or the retry budget.
    pub(super) fn expire(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
    ) -> Result<()> {
        self.leave_phase(txn, &mut queued)?;
        self.dead_letter(txn, id, &mut queued, None)
    }

    pub(super) fn replay(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
    ) -> Result<Reply> {
        match super::queued_request(txn.tables, id)? {
            Some(queued) if queued.is_dead() => {
                self.requeue(txn, id, queued)?;
                Ok(Reply::Done)
            }
            _ => Ok(Reply::Stale),
        }
    }

    /// Makes a dead letter ready again. Resets its retries and its result, and keeps its history.
    /// With an ordering key, it follows the requests that have that key now.
    pub(super) fn requeue(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
    ) -> Result<()> {
        self.leave_phase(txn, &mut queued)?;
        self.delete_result(txn, id)?;
        let reserved_bytes = reserved_bytes(&queued);
        queued.bytes += reserved_bytes;
        self.meta.bytes += reserved_bytes;

        queued.tries = 0;
        queued.losses = 0;
        queued.denials = 0;
        queued.failures = 0;
        queued.budget_end_ms = 0;
        queued.attempt_kind = AttemptKind::First;
        queued.last_response_start = Bytes::new();
        if queued.ordering().is_some() {
            queued.order = self.take_order();
        }

        let is_deferred = self.defer(txn, id, &mut queued)?;
        if !is_deferred {
            self.enter_phase(txn, id, &mut queued, RequestPhase::Ready, None)?;
        }
        self.dispatch(txn, queued.function)
    }

    pub(super) fn delete(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
    ) -> Result<Reply> {
        let Some(queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };

        txn.revoke_attempt(id, &queued);
        let function = queued.function;
        self.remove(txn, id, queued)?;
        self.dispatch(txn, function)?;
        Ok(Reply::Done)
    }

    pub(super) fn delete_many(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        ids: &[RequestId],
    ) -> Result<Reply> {
        let mut count = 0;
        let mut functions = BTreeSet::new();
        for &id in ids {
            let Some(mut queued) = super::queued_request(txn.tables, id)? else {
                continue;
            };
            // This command frees space, so it queues no callback.
            if let Some(extras) = &mut queued.extras {
                extras.options.callback = None;
            }

            txn.revoke_attempt(id, &queued);
            functions.insert(queued.function);
            self.remove(txn, id, queued)?;
            count += 1;
        }

        for function in functions {
            self.dispatch(txn, function)?;
        }
        Ok(Reply::Changed { count, more: false })
    }

    /// Deletes up to `max` requests that wait for a slot, the retry budget, a start time or an
    /// ordering key.
    pub(super) fn purge(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: &FunctionId,
        max: u32,
    ) -> Result<Reply> {
        let Some(function_number) = self.number_of(function) else {
            return Ok(Reply::Changed {
                count: 0,
                more: false,
            });
        };

        let mut count = 0;
        let mut next = next_to_purge(txn.tables, function_number)?;
        while count < max
            && let Some((id, queued)) = next
        {
            self.remove(txn, id, queued)?;
            count += 1;
            next = next_to_purge(txn.tables, function_number)?;
        }
        let more = next.is_some();

        // The last deleted request may have unblocked its successor.
        self.dispatch(txn, function_number)?;
        Ok(Reply::Changed { count, more })
    }

    /// Applies `action` to the first `max` requests of a function in the index `table`. The action
    /// must remove the request from that index, since each round takes the first row.
    pub(super) fn apply_to_first<T: Tables>(
        &mut self,
        txn: &mut Txn<'_, T>,
        function: &FunctionId,
        max: u32,
        table: StateTable,
        action: impl Fn(&mut Self, &mut Txn<'_, T>, RequestId, QueuedRequest) -> Result<()>,
    ) -> Result<Reply> {
        let Some(function_number) = self.number_of(function) else {
            return Ok(Reply::Changed {
                count: 0,
                more: false,
            });
        };

        let prefix = function_number.to_be_bytes();
        for count in 0..max {
            match index::first_under(txn.tables, table, &prefix)? {
                Some((id, queued)) => action(self, txn, id, queued)?,
                None => return Ok(Reply::Changed { count, more: false }),
            }
        }

        let more = index::first_under(txn.tables, table, &prefix)?.is_some();
        Ok(Reply::Changed { count: max, more })
    }
}

/// Returns a ready or postponed request of a function or, if it has none, its oldest deferred one.
fn next_to_purge(
    tables: &impl Tables,
    function: u64,
) -> Result<Option<(RequestId, QueuedRequest)>> {
    let prefix = function.to_be_bytes();
    match index::first_under(tables, StateTable::Ready, &prefix)? {
        None => index::first_under(tables, StateTable::Deferred, &prefix),
        ready => Ok(ready),
    }
}

fn reserved_bytes(queued: &QueuedRequest) -> u64 {
    let extras = queued.extras.as_ref();
    extras.map_or(0, |extras| durable::reserved_bytes(&extras.options))
}
