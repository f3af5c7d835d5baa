//! The index rows and counters of a request's phase.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;

use super::{Queue, Txn};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::request::{QueuedRequest, RequestPhase};
use crate::state::queue::share::{Amount, ClientHolding, EvictableKind};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, pair, unpair};

impl Queue {
    /// Detaches the request from its phase. Its own row is unchanged: the caller must call
    /// `enter_phase` or `end_request` next.
    pub(super) fn leave_phase(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &mut QueuedRequest,
    ) -> Result<()> {
        self.function_mut(queued.function)?.discount(queued);
        self.account(txn.tables, queued, Amount::remove_item)?;
        if let RequestPhase::Running { by, .. } = queued.phase {
            self.adjust_running_count(by, -1);
        }

        if let Some((table, key)) = index_row(queued) {
            txn.tables.remove(table, &key)?;
        }
        if let Some(key) = eviction_row(queued) {
            txn.tables.remove(StateTable::Evictable, &key)?;
        }
        if let Some(time) = queued.timer_ms.take() {
            txn.tables
                .remove(StateTable::Timers, &pair(time, queued.order))?;
        }
        Ok(())
    }

    /// Puts a request that is in no phase into `phase`: updates the counters, and writes its index
    /// row, its timer if the phase ends at `timer_ms`, and its own row.
    pub(super) fn enter_phase(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        phase: RequestPhase,
        timer_ms: Option<u64>,
    ) -> Result<()> {
        queued.phase = phase;
        queued.timer_ms = timer_ms;

        let queue = self.function_mut(queued.function)?;
        queue.count(queued);
        if phase == RequestPhase::Ready {
            queue.backoff.record_ready(queued.client, queued.order);
            queue.slot_shares.record_ready(queued.client, queued.order);
        }
        self.account(txn.tables, queued, Amount::add_item)?;
        if let RequestPhase::Running { by, .. } = phase {
            self.meta.last_assigned = by.node;
            self.adjust_running_count(by, 1);
        }

        if let Some((table, key)) = index_row(queued) {
            txn.tables.put(table, &key, &id.0)?;
        }
        if let Some(key) = eviction_row(queued) {
            txn.tables.put(StateTable::Evictable, &key, &id.0)?;
        }
        if let Some(due_ms) = timer_ms {
            txn.tables
                .put(StateTable::Timers, &pair(due_ms, queued.order), &id.0)?;
        }
        txn.put_request(id, queued)
    }

    /// Adds a request to its client's holding and to the total of evictable data, or removes it, as
    /// `change` does with its bytes.
    fn account(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
        change: fn(&mut Amount, u64),
    ) -> Result<()> {
        if queued.is_evictable() {
            change(&mut self.evictable, queued.bytes);
        }
        self.change_holding(tables, queued.function, queued.client, |holding| {
            change(holding.amount_of(queued), queued.bytes);
            if queued.holds_slot() {
                change(&mut holding.in_flight, queued.bytes);
            }
        })
    }

    pub(super) fn change_holding(
        &mut self,
        tables: &impl TableReader,
        function: u64,
        client: ClientId,
        change: impl FnOnce(&mut ClientHolding),
    ) -> Result<()> {
        if client == ClientId::Gateway {
            return Ok(());
        }

        let holding = self.holdings.get_mut(tables, (function, client))?;
        change(holding);

        let holding = *holding;
        self.function_mut(function)?.holders.update(client, holding);
        Ok(())
    }

    /// Deletes a request in any phase.
    pub(super) fn remove(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        mut queued: QueuedRequest,
    ) -> Result<()> {
        self.leave_phase(txn, &mut queued)?;
        self.end_request(txn, id, &mut queued, CallOutcome::Cancelled, None)
    }

    /// Deletes a detached request, and records the outcome of its call unless it has one.
    pub(super) fn end_request(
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
            txn.release_body(id, file)?;
        }

        self.record_outcome(txn, id, queued, outcome, response)?;
        self.release_ordering(txn, queued)
    }
}

/// Returns the table and the key of the index row that the request has in its current phase.
fn index_row(queued: &QueuedRequest) -> Option<(StateTable, [u8; 16])> {
    let by_arrival = pair(queued.function, queued.order);
    match queued.phase {
        RequestPhase::Ready => Some((StateTable::Ready, by_arrival)),
        RequestPhase::Delayed | RequestPhase::Blocked => Some((StateTable::Deferred, by_arrival)),
        RequestPhase::Running { by, .. } => Some((StateTable::Held, pair(by.node, queued.order))),
        RequestPhase::Dead { order, .. } => Some((StateTable::Dead, pair(queued.function, order))),
        RequestPhase::Accepted { .. } | RequestPhase::Waiting => None,
    }
}

/// Returns the key under which a client's evictable dead letter is in the eviction index. Those of
/// all clients are found through [`StateTable::Dead`].
fn eviction_row(queued: &QueuedRequest) -> Option<Vec<u8>> {
    let RequestPhase::Dead { order, .. } = queued.phase else {
        return None;
    };
    if queued.is_protected || queued.client == ClientId::Gateway {
        return None;
    }

    let client = Some(queued.client);
    let prefix = eviction_prefix(queued.function, client, EvictableKind::DeadLetter);
    Some([&prefix[..], &order.to_be_bytes()].concat())
}

/// Returns the start of the keys under which the eviction index lists one kind of a function's data
/// by age: that of one client, or that of all.
pub(super) fn eviction_prefix(
    function: u64,
    client: Option<ClientId>,
    kind: EvictableKind,
) -> Vec<u8> {
    [
        &function.to_be_bytes()[..],
        &client.to_row(),
        &kind.to_row(),
    ]
    .concat()
}

/// Reads the request that the index row at `key` of `table` names.
pub(super) fn queued_request(
    tables: &impl TableReader,
    id: RequestId,
    table: StateTable,
    key: &[u8],
) -> Result<QueuedRequest> {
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
    first_from(tables, table, prefix, 0)
}

/// The first request of an index under `prefix` whose order is at least `order`.
pub(super) fn first_from(
    tables: &impl TableReader,
    table: StateTable,
    prefix: u64,
    order: u64,
) -> Result<Option<(RequestId, QueuedRequest)>> {
    let Some((key, value)) = tables.first(table, &pair(prefix, order))? else {
        return Ok(None);
    };
    let (found, _) =
        unpair(&key).ok_or_else(|| TableError::corrupt(table, &key, "is not a pair of numbers"))?;
    if found != prefix {
        return Ok(None);
    }

    let id = id_in(table, &key, &value)?;
    let queued = queued_request(tables, id, table, &key)?;
    Ok(Some((id, queued)))
}
