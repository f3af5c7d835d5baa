//! The index rows and counters of an element's phase.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;

use super::{Queue, Txn};
use crate::state::queue::command::StateEffect;
use crate::state::queue::element::{QueuedRequest, RequestPhase};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, pair, unpair};

impl Queue {
    /// Detaches the element from its phase. Its own row is unchanged: the caller must `enter` another phase or `erase` it.
    pub(super) fn leave(&mut self, txn: &mut Txn<'_, impl Tables>, element: &mut QueuedRequest) -> Result<()> {
        self.function_mut(element.function)?.discount(element);
        match element.phase {
            RequestPhase::Ready => txn.tables.remove(StateTable::Ready, &pair(element.function, element.order))?,
            RequestPhase::Running { by, .. } => {
                txn.tables.remove(StateTable::Held, &pair(by.node, element.order))?;
                self.count_running(by, -1);
            }
            RequestPhase::Dead { order, .. } => txn.tables.remove(StateTable::Dead, &pair(element.function, order))?,
            RequestPhase::Accepted { .. } | RequestPhase::Waiting => {}
        }
        if let Some(time) = element.timer_ms.take() {
            txn.tables.remove(StateTable::Timers, &pair(time, element.order))?;
        }
        Ok(())
    }

    /// Puts a detached element into a phase, and writes it.
    pub(super) fn enter(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        element: &mut QueuedRequest,
        phase: RequestPhase,
        timer_ms: Option<u64>,
    ) -> Result<()> {
        element.phase = phase;
        element.timer_ms = timer_ms;
        self.function_mut(element.function)?.count(element);
        match phase {
            RequestPhase::Ready => txn.tables.put(StateTable::Ready, &pair(element.function, element.order), &id.0)?,
            RequestPhase::Running { by, .. } => {
                txn.tables.put(StateTable::Held, &pair(by.node, element.order), &id.0)?;
                self.meta.last_assigned = by.node;
                self.count_running(by, 1);
            }
            RequestPhase::Dead { order, .. } => {
                txn.tables.put(StateTable::Dead, &pair(element.function, order), &id.0)?
            }
            RequestPhase::Accepted { .. } | RequestPhase::Waiting => {}
        }
        if let Some(time) = timer_ms {
            txn.tables.put(StateTable::Timers, &pair(time, element.order), &id.0)?;
        }
        txn.tables.put(StateTable::Elements, &id.0, &element.to_row())
    }

    /// Deletes an element in any phase.
    pub(super) fn remove(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut element: QueuedRequest,
    ) -> Result<()> {
        self.leave(txn, &mut element)?;
        self.erase(txn, id, &element)
    }

    /// Deletes a detached element.
    pub(super) fn erase(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        element: &QueuedRequest,
    ) -> Result<()> {
        txn.tables.remove(StateTable::Elements, &id.0)?;
        txn.tables.forget_request(&id.0, element.request.entry)?;
        self.meta.elements -= 1;
        self.meta.bytes -= element.bytes;
        if let Some(file) = element.body_file {
            txn.tables.remove(StateTable::Bodies, &id.0)?;
            txn.effects.push(StateEffect::BodyReleased { element: id, file });
        }
        Ok(())
    }
}

/// The element that an index row names.
pub(super) fn element(
    tables: &impl TableReader,
    id: RequestId,
    named_by: (StateTable, &[u8]),
) -> Result<QueuedRequest> {
    let (table, key) = named_by;
    super::element(tables, id)?.ok_or_else(|| TableError::corrupt(table, key, "names a missing element"))
}

pub(super) fn id_in(table: StateTable, key: &[u8], value: &[u8]) -> Result<RequestId> {
    let id = value.try_into().map_err(|_length| TableError::corrupt(table, key, "does not hold an element's id"))?;
    Ok(RequestId(id))
}

/// The first element of an index under `prefix`.
pub(super) fn first_under(
    tables: &impl TableReader,
    table: StateTable,
    prefix: u64,
) -> Result<Option<(RequestId, QueuedRequest)>> {
    let Some((key, value)) = tables.first(table, &pair(prefix, 0))? else { return Ok(None) };
    let (found, _) = unpair(&key).ok_or_else(|| TableError::corrupt(table, &key, "is not a pair of numbers"))?;
    if found != prefix {
        return Ok(None);
    }
    let id = id_in(table, &key, &value)?;
    Ok(Some((id, element(tables, id, (table, &key))?)))
}
