//! Dead letters, and the commands of administrators: replay, delete, purge.

use std::collections::BTreeSet;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::delivery::BODY_START_BYTES;

use super::{Queue, Txn, index};
use crate::state::queue::call::{CallOutcome, CallResponse, ResponseContent};
use crate::state::queue::command::{Reply, RequestRecord};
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
        self.died.push(RequestRecord {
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

        queued.tries = 0;
        queued.losses = 0;
        queued.denials = 0;
        queued.failures = 0;
        queued.ready_order = None;
        queued.attempt_kind = AttemptKind::First;
        queued.last_response_start = Bytes::new();
        if queued.ordering().is_some() {
            queued.order = self.take_order();
        }

        self.admit(txn, id, &mut queued)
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
            if !queued.is_dead()
                && let Some(extras) = &mut queued.extras
            {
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

    /// Applies `action` to the first `max` requests of a function in these `indexes`. The action
    /// must remove the request from them, since each round takes the first row.
    pub(super) fn apply_to_first<T: Tables>(
        &mut self,
        txn: &mut Txn<'_, T>,
        function: &FunctionId,
        max: u32,
        indexes: &[StateTable],
        action: impl Fn(&mut Self, &mut Txn<'_, T>, RequestId, QueuedRequest) -> Result<()>,
    ) -> Result<Reply> {
        let mut count = 0;
        let Some(function) = self.number_of(function) else {
            return Ok(Reply::Changed { count, more: false });
        };

        while count < max
            && let Some((id, queued)) = first_in(txn.tables, indexes, function)?
        {
            action(self, txn, id, queued)?;
            count += 1;
        }
        let more = first_in(txn.tables, indexes, function)?.is_some();

        // The last request may have unblocked its successor.
        self.dispatch(txn, function)?;
        Ok(Reply::Changed { count, more })
    }
}

fn first_in(
    tables: &impl Tables,
    indexes: &[StateTable],
    function: u64,
) -> Result<Option<(RequestId, QueuedRequest)>> {
    for &table in indexes {
        if let Some(first) = index::first_under(tables, table, &function.to_be_bytes())? {
            return Ok(Some(first));
        }
    }
    Ok(None)
}
