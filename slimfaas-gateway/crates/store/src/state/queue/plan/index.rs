//! The index rows and counters of a request's phase.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;

use super::{Queue, Txn};
use crate::state::queue::call::{CallOutcome, CallResponse};
use crate::state::queue::flow::{Flow, FlowId};
use crate::state::queue::request::{QueuedRequest, RequestPhase};
use crate::state::queue::share::{FinishedKind, QueueHolding};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, pair};

impl Queue {
    /// Detaches the request from its phase. Its own row is unchanged: the caller must call
    /// `enter_phase` or `end_request` next.
    pub(super) fn leave_phase(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &mut QueuedRequest,
    ) -> Result<()> {
        let decrement = |counter: &mut u64| *counter -= 1;
        self.function_mut(queued.function)?.count(queued, decrement);
        self.change_flow(txn.tables, queued.flow(), |flow| {
            queued.count_in(flow, decrement);
        })?;
        if let Some((by, _)) = queued.active_attempt() {
            self.adjust_running_count(by, -1);
        }

        for (table, key) in index_rows(queued) {
            txn.tables.remove(table, &key)?;
        }
        if let Some(time) = queued.timer_ms.take() {
            txn.tables
                .remove(timer_table(queued), &pair(time, queued.order))?;
        }
        Ok(())
    }

    /// Puts a request that is in no phase into `phase`: updates the counters, and writes its index
    /// rows, its timer if the phase ends at `timer_ms`, and its own row.
    pub(super) fn enter_phase(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        phase: RequestPhase,
        timer_ms: Option<u64>,
    ) -> Result<()> {
        let before = QueueHolding::of_request(queued);
        queued.phase = phase;
        queued.timer_ms = timer_ms;
        let after = QueueHolding::of_request(queued);
        if after != before {
            let change = |held| held + after - before;
            self.change_holding(txn.tables, queued.function, queued.client, change)?;
        }

        let now_ms = self.meta.clock_ms;
        let order = self.take_order();
        if matches!(phase, RequestPhase::Ready | RequestPhase::Running { .. }) {
            queued.ready_order.get_or_insert(order);
        }

        let increment = |counter: &mut u64| *counter += 1;
        self.function_mut(queued.function)?.count(queued, increment);
        self.change_flow(txn.tables, queued.flow(), |flow| {
            match phase {
                RequestPhase::Ready => flow.join_line(now_ms, order),
                RequestPhase::Running { .. } => flow.record_turn(now_ms, order),
                _ => {}
            }
            queued.count_in(flow, increment);
        })?;
        if let Some((by, _)) = queued.active_attempt() {
            self.adjust_running_count(by, 1);
        }

        for (table, key) in index_rows(queued) {
            txn.tables.put(table, &key, &id.0)?;
        }
        if let Some(due_ms) = timer_ms {
            txn.tables
                .put(timer_table(queued), &pair(due_ms, queued.order), &id.0)?;
        }
        txn.put_request(id, queued)
    }

    /// Changes a flow, and with it its row in the index of turns.
    pub(super) fn change_flow(
        &mut self,
        tables: &mut impl Tables,
        id: FlowId,
        change: impl FnOnce(&mut Flow),
    ) -> Result<()> {
        let flow = self.flows.get_mut(tables, id)?;
        let before = *flow;
        change(flow);
        flow.awaits_room &= flow.needing_room > 0;
        let after = *flow;

        if before.turn(id.function) != after.turn(id.function) {
            if let Some(key) = before.turn(id.function)
                && self.moved_turns.remove(&key).is_none()
            {
                tables.remove(StateTable::Turns, key.as_flattened())?;
            }
            if let Some(key) = after.turn(id.function) {
                self.moved_turns.insert(key, id);
            }
        }

        let queue = self.function_mut(id.function)?;
        queue.awaiting_room = queue.awaiting_room + after.awaiting_room() - before.awaiting_room();
        Ok(())
    }

    /// Changes the holding of a client, and likewise that of all clients of the function.
    pub(super) fn change_holding(
        &mut self,
        tables: &impl TableReader,
        function: u64,
        client: ClientId,
        change: impl Fn(QueueHolding) -> QueueHolding,
    ) -> Result<()> {
        let holding = self.holdings.get_mut(tables, (function, client))?;
        *holding = change(*holding);
        let holding = *holding;

        self.changed_functions.insert(function);
        let queue = self.functions.get_mut(&function);
        let queue = queue.ok_or_else(|| super::missing_function(function))?;
        self.ledger.remove(queue);
        queue.held = change(queue.held);
        queue.holders.update(client, holding);
        self.ledger.add(queue);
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

        let freed = QueueHolding::of_request(queued);
        self.change_holding(txn.tables, queued.function, queued.client, |held| {
            held - freed
        })?;
        if let Some(file) = queued.body_file {
            txn.release_body(id, file)?;
        }

        self.record_outcome(txn, id, queued, outcome, response)?;
        self.release_ordering(txn, queued)
    }
}

/// Returns the tables and keys of the index rows that the request has in its current phase.
fn index_rows(queued: &QueuedRequest) -> Vec<(StateTable, Vec<u8>)> {
    let function = queued.function;
    match queued.phase {
        RequestPhase::Delayed | RequestPhase::Blocked => {
            vec![(StateTable::Deferred, pair(function, queued.order).into())]
        }
        RequestPhase::Ready => {
            let mut key = queued.flow().ready_prefix(queued.ready_class());
            key.extend(queued.ready_order.unwrap_or_default().to_be_bytes());
            vec![(StateTable::Ready, key)]
        }
        // There is one row for each `ReleaseOrder`.
        RequestPhase::Postponed => {
            let rank = pair(queued.failures.into(), queued.order);
            let by_failures = [postponed_prefix(function), rank].concat();
            let by_age = pair(function, u64::MAX - queued.order).into();
            vec![
                (StateTable::Ready, by_failures),
                (StateTable::Postponed, by_age),
            ]
        }
        RequestPhase::Dead { order, .. } => {
            let kind = FinishedKind::of_dead_letter(queued);
            let by_client = finished_key(function, kind, queued.client, order);
            vec![
                (StateTable::Dead, pair(function, order).into()),
                (StateTable::Finished, by_client),
            ]
        }
        RequestPhase::Accepted { .. } => {
            let Some(pod) = queued.accepted_by else {
                return Vec::new();
            };
            let mut key = pair(function, pod).to_vec();
            key.extend(queued.order.to_be_bytes());
            vec![(StateTable::Accepted, key)]
        }
        RequestPhase::Running { .. } | RequestPhase::Waiting => Vec::new(),
    }
}

pub(super) fn timer_table(queued: &QueuedRequest) -> StateTable {
    match queued.phase {
        RequestPhase::Running { .. } => StateTable::Held,
        _ => StateTable::Timers,
    }
}

/// Returns the start of the keys of a function's postponed retries, with which no flow's key starts.
pub(super) fn postponed_prefix(function: u64) -> [u8; 16] {
    pair(function, u64::MAX)
}

/// Returns the key of an item in the index of finished data.
pub(super) fn finished_key(
    function: u64,
    kind: FinishedKind,
    client: ClientId,
    order: u64,
) -> Vec<u8> {
    let mut key = function.to_be_bytes().to_vec();
    key.extend((kind, client).to_row());
    key.extend(order.to_be_bytes());
    key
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

/// The first request of an index whose key starts with `prefix`.
pub(super) fn first_under(
    tables: &impl TableReader,
    table: StateTable,
    prefix: &[u8],
) -> Result<Option<(RequestId, QueuedRequest)>> {
    match tables.first(table, prefix)? {
        Some((key, value)) if key.starts_with(prefix) => {
            let id = id_in(table, &key, &value)?;
            let queued = queued_request(tables, id, table, &key)?;
            Ok(Some((id, queued)))
        }
        _ => Ok(None),
    }
}
