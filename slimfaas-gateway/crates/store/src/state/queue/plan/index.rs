//! The index rows and counters of a request's phase.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;

use super::{Queue, Txn};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::command::StateEffect;
use crate::state::queue::request::{QueuedRequest, RequestPhase};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, pair, unpair};

impl Queue {
    /// Detaches the request from its phase. Its own row is unchanged: the caller must `enter`
    /// another phase or `end` it.
    pub(super) fn leave(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &mut QueuedRequest,
    ) -> Result<()> {
        self.function_mut(queued.function)?.discount(queued);
        match queued.phase {
            RequestPhase::Ready => txn
                .tables
                .remove(StateTable::Ready, &pair(queued.function, queued.order))?,
            RequestPhase::Running { by, .. } => {
                txn.tables
                    .remove(StateTable::Held, &pair(by.node, queued.order))?;
                self.count_running(by, -1);
            }
            RequestPhase::Dead { order, .. } => txn
                .tables
                .remove(StateTable::Dead, &pair(queued.function, order))?,
            RequestPhase::Delayed | RequestPhase::Blocked => txn
                .tables
                .remove(StateTable::Deferred, &pair(queued.function, queued.order))?,
            RequestPhase::Accepted { .. } | RequestPhase::Waiting => {}
        }
        if let Some(time) = queued.timer_ms.take() {
            txn.tables
                .remove(StateTable::Timers, &pair(time, queued.order))?;
        }
        Ok(())
    }

    /// Puts a detached request into a phase, and writes it.
    pub(super) fn enter(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        phase: RequestPhase,
        timer_ms: Option<u64>,
    ) -> Result<()> {
        queued.phase = phase;
        queued.timer_ms = timer_ms;
        self.function_mut(queued.function)?.count(queued);
        match phase {
            RequestPhase::Ready => txn.tables.put(
                StateTable::Ready,
                &pair(queued.function, queued.order),
                &id.0,
            )?,
            RequestPhase::Running { by, .. } => {
                txn.tables
                    .put(StateTable::Held, &pair(by.node, queued.order), &id.0)?;
                self.meta.last_assigned = by.node;
                self.count_running(by, 1);
            }
            RequestPhase::Dead { order, .. } => {
                txn.tables
                    .put(StateTable::Dead, &pair(queued.function, order), &id.0)?
            }
            RequestPhase::Delayed | RequestPhase::Blocked => txn.tables.put(
                StateTable::Deferred,
                &pair(queued.function, queued.order),
                &id.0,
            )?,
            RequestPhase::Accepted { .. } | RequestPhase::Waiting => {}
        }
        if let Some(time) = timer_ms {
            txn.tables
                .put(StateTable::Timers, &pair(time, queued.order), &id.0)?;
        }
        txn.tables
            .put(StateTable::QueuedRequests, &id.0, &queued.to_row())
    }

    /// Deletes a request in any phase.
    pub(super) fn remove(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
    ) -> Result<()> {
        self.leave(txn, &mut queued)?;
        self.end(txn, id, &mut queued, CallOutcome::Cancelled, None)
    }

    /// Deletes a detached request, and records the outcome of its call unless it has one.
    pub(super) fn end(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        outcome: CallOutcome,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        txn.tables.remove(StateTable::QueuedRequests, &id.0)?;
        if queued.is_callback() {
            txn.tables.remove(StateTable::Requests, &id.0)?;
        } else {
            txn.tables.forget_request(&id.0, queued.position.entry)?;
        }
        self.meta.requests -= 1;
        self.meta.bytes -= queued.bytes;
        if let Some(file) = queued.body_file {
            txn.tables.remove(StateTable::Bodies, &id.0)?;
            txn.effects.push(StateEffect::BodyReleased { id, file });
        }
        self.conclude(txn, id, queued, outcome, response)?;
        self.release_ordering(txn, queued)
    }
}

/// The request that an index row names.
pub(super) fn queued_request(
    tables: &impl TableReader,
    id: RequestId,
    named_by: (StateTable, &[u8]),
) -> Result<QueuedRequest> {
    let (table, key) = named_by;
    super::queued_request(tables, id)?
        .ok_or_else(|| TableError::corrupt(table, key, "names a missing request"))
}

pub(super) fn id_in(table: StateTable, key: &[u8], value: &[u8]) -> Result<RequestId> {
    let id = value
        .try_into()
        .map_err(|_length| TableError::corrupt(table, key, "does not hold a request's id"))?;
    Ok(RequestId(id))
}

/// The first request of an index under `prefix`.
pub(super) fn first_under(
    tables: &impl TableReader,
    table: StateTable,
    prefix: u64,
) -> Result<Option<(RequestId, QueuedRequest)>> {
    let Some((key, value)) = tables.first(table, &pair(prefix, 0))? else {
        return Ok(None);
    };
    let (found, _) =
        unpair(&key).ok_or_else(|| TableError::corrupt(table, &key, "is not a pair of numbers"))?;
    if found != prefix {
        return Ok(None);
    }
    let id = id_in(table, &key, &value)?;
    Ok(Some((id, queued_request(tables, id, (table, &key))?)))
}
