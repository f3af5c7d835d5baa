//! Dispatch: which request starts next, and when.
//!
//! [Flows](crate::state::queue::flow) take turns for a function's free slots. A retry without a
//! token is postponed until the function's budget releases it, whether or not there is a slot: a
//! released retry is ready like any other request, and so wakes its function.

use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;

use super::{Queue, Txn, index};
use crate::state::queue::call::Expiry;
use crate::state::queue::flow::{Flow, FlowId, ReadyClass, TurnKey};
use crate::state::queue::function::ReleaseOrder;
use crate::state::queue::request::{AttemptKind, QueuedRequest, RequestPhase};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, decode, pair};

/// Interval at which a waiting flow checks for room that was freed otherwise than by a read.
const ROOM_CHECK_INTERVAL_MS: u64 = 5000;

/// After the budget is turned off, postponed retries are released until this many are ready, so
/// that no log entry takes long to apply.
const RELEASED_MAX: u64 = 1000;

/// Flows among which the oldest ready request is searched.
const OLDEST_READY_FLOWS_MAX: usize = 64;

impl Queue {
    /// Starts a new or replayed request, which is detached, or lets it wait.
    pub(super) fn admit(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<()> {
        self.add_unread(txn.tables, id, queued)?;
        let is_deferred = self.defer(txn, id, queued)?;
        if is_deferred {
            return Ok(());
        }

        // With a free slot and no backlog, the request starts without becoming ready first.
        let now_ms = self.meta.clock_ms;
        let lacks_room = self.lacks_room(txn.tables, queued)?;
        let queue = self.function_mut(queued.function)?;
        let is_next = queue.ready == 0 && queue.has_free_slot() && !lacks_room;
        if is_next
            && queue.next_start_ms() <= now_ms
            && let Some(peer) = self.peer_for_next()
        {
            return self.start_attempt(txn, id, queued, peer);
        }

        self.enter_phase(txn, id, queued, RequestPhase::Ready, None)?;
        if lacks_room {
            self.check_room(txn, queued.flow())?;
        }
        self.dispatch(txn, queued.function)
    }

    /// Starts ready requests of a function while it has free slots.
    pub(super) fn dispatch(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        self.release_postponed(txn, function)?;

        while let Some(queue) = self.functions.get(&function)
            && queue.ready > queue.awaiting_room
            && queue.has_free_slot()
            && let Some(peer) = self.peer_for_next()
        {
            if queue.next_start_ms() > self.meta.clock_ms {
                return dispatch_at(txn.tables, function, queue.next_start_ms());
            }

            let flow_id = self.next_turn(txn.tables, function)?;
            let flow = self.flows.get_mut(txn.tables, flow_id)?;
            let (id, mut queued) = next_of_flow(txn.tables, flow_id, flow)?;
            if self.lacks_room(txn.tables, &queued)? {
                self.check_room(txn, flow_id)?;
            } else {
                self.leave_phase(txn, &mut queued)?;
                self.start_attempt(txn, id, &mut queued, peer)?;
            }
        }
        Ok(())
    }

    /// Returns the flow that goes next, of a function that has a request that may start.
    fn next_turn(&self, tables: &impl TableReader, function: u64) -> Result<FlowId> {
        let mut start = TurnKey::default();
        start[0] = function.to_be_bytes();
        let moved = self.moved_turns.range(start..).next();

        match (tables.first(StateTable::Turns, &start[0])?, moved) {
            (Some((stored, _)), Some((key, flow))) if *key.as_flattened() < *stored => Ok(*flow),
            (None, Some((_, flow))) => Ok(*flow),
            (Some((key, value)), _) => decode(StateTable::Turns, &key, value),
            (None, None) => Err(missing_request(function)),
        }
    }

    /// Decides whether a flow's first attempts wait for room. That needs no slot, so their function
    /// can sleep meanwhile. The caller must dispatch it afterwards.
    pub(super) fn check_room(&mut self, txn: &mut Txn<'_, impl Tables>, id: FlowId) -> Result<()> {
        let prefix = id.ready_prefix(ReadyClass::NeedsRoom);
        let Some((_, first)) = index::first_under(txn.tables, StateTable::Ready, &prefix)? else {
            return Ok(());
        };
        let lacks_room = self.lacks_room(txn.tables, &first)?;
        if lacks_room {
            self.release_earliest_unread(txn, id)?;
        }
        self.change_flow(txn.tables, id, |flow| flow.awaits_room = lacks_room)?;

        let now_ms = self.meta.clock_ms;
        let flow = self.flows.get_mut(txn.tables, id)?;
        if lacks_room && flow.room_check_ms <= now_ms {
            let check_ms = now_ms + ROOM_CHECK_INTERVAL_MS;
            flow.room_check_ms = check_ms;
            self.put_expiry(txn.tables, check_ms, Expiry::RoomCheck(id))?;
        }
        Ok(())
    }

    /// Lets a detached request, whose next attempt is due, wait for a slot or for the retry budget.
    /// The caller must dispatch its function afterwards.
    pub(super) fn make_ready(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<()> {
        if queued.attempt_kind == AttemptKind::Unpaid {
            let now_ms = self.meta.clock_ms;
            let queue = self.function_mut(queued.function)?;
            let end_ms = queued.budget_end_ms(&queue.policy);
            if now_ms < end_ms && !queue.budget.take_token() {
                return self.enter_phase(txn, id, queued, RequestPhase::Postponed, Some(end_ms));
            }
            queued.attempt_kind = AttemptKind::Paid;
        }
        self.enter_phase(txn, id, queued, RequestPhase::Ready, None)
    }

    /// Makes as many postponed retries of a function ready as its budget allows.
    fn release_postponed(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        while let Some(queue) = self.functions.get_mut(&function)
            && queue.postponed > 0
        {
            let startable = queue.ready - queue.awaiting_room;
            let is_free = queue.policy.postponement_ms == 0 && startable < RELEASED_MAX;
            if !is_free && !queue.budget.release(self.meta.clock_ms) {
                return dispatch_at(txn.tables, function, queue.budget.next_probe_ms());
            }

            let first = match queue.release_order {
                ReleaseOrder::Youngest => {
                    queue.release_order = ReleaseOrder::FewestFailures;
                    index::first_under(txn.tables, StateTable::Postponed, &function.to_be_bytes())?
                }
                ReleaseOrder::FewestFailures => {
                    queue.release_order = ReleaseOrder::Youngest;
                    let prefix = index::postponed_prefix(function);
                    index::first_under(txn.tables, StateTable::Ready, &prefix)?
                }
            };
            let (id, mut queued) = first.ok_or_else(|| missing_request(function))?;
            self.leave_phase(txn, &mut queued)?;
            queued.attempt_kind = AttemptKind::Released;
            self.enter_phase(txn, id, &mut queued, RequestPhase::Ready, None)?;
        }
        Ok(())
    }
}

/// Dispatches a function again at `time_ms`.
fn dispatch_at(tables: &mut impl Tables, function: u64, time_ms: u64) -> Result<()> {
    // No sequence number is this large, and a repeated call finds its own row.
    let key = pair(time_ms, u64::MAX - function);
    if tables.contains(StateTable::Timers, &key)? {
        return Ok(());
    }
    let timer = Expiry::Dispatch { function, time_ms };
    tables.put(StateTable::Timers, &key, &timer.to_row())
}

/// Returns the request of a flow that became ready first, among those that do not wait for room.
fn next_of_flow(
    tables: &impl TableReader,
    id: FlowId,
    flow: &Flow,
) -> Result<(RequestId, QueuedRequest)> {
    let first_of = |class| index::first_under(tables, StateTable::Ready, &id.ready_prefix(class));
    let mut heads = Vec::new();
    if flow.unconditional > 0 {
        heads.extend(first_of(ReadyClass::Unconditional)?);
    }
    if flow.needing_room > flow.awaiting_room() {
        heads.extend(first_of(ReadyClass::NeedsRoom)?);
    }

    let next = heads.into_iter().min_by_key(|(_, head)| head.ready_order);
    next.ok_or_else(|| missing_request(id.function))
}

fn missing_request(function: u64) -> TableError {
    let key = function.to_be_bytes();
    TableError::corrupt(StateTable::Functions, &key, "counts a missing request")
}

/// Returns when the function's oldest request that waits for a slot became due, in milliseconds of
/// log time. Only the flows that are next in line are searched.
pub(crate) fn oldest_ready_ms(
    tables: &impl TableReader,
    function: u64,
    ahead_ms: u64,
) -> Result<Option<u64>> {
    let turns = tables.scan_prefix(StateTable::Turns, function.to_be_bytes().into());
    let mut due_times = Vec::new();
    for turn in turns.take(OLDEST_READY_FLOWS_MAX) {
        let (key, value) = turn?;
        let id: FlowId = decode(StateTable::Turns, &key, value)?;
        let flow = tables.decoded(StateTable::Flows, &id.key())?;
        let (_, queued) = next_of_flow(tables, id, &flow.unwrap_or_default())?;
        due_times.push(queued.due_ms(ahead_ms));
    }
    Ok(due_times.into_iter().min())
}
