//! Dispatch: which request starts next, and when.
//!
//! [Flows](crate::state::queue::flow) take turns for a function's free slots. A retry that needs a
//! token is postponed until its flow's [`RetryBudget`] releases it, whether or not there is a slot:
//! a released retry is ready like any other request, and so wakes its function.

use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::retry_budget::{RetryBudget, RetryGrant};

use super::{Queue, Txn, holdings, index};
use crate::state::queue::call::Expiry;
use crate::state::queue::command::Reply;
use crate::state::queue::flow::{self, FlowId, TURN_PREFIX_BYTES};
use crate::state::queue::request::{AttemptKind, QueuedRequest, ReadyClass, RequestPhase};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, decode};

/// Interval at which a flow checks whether other clients have left room for its responses.
const ROOM_CHECK_INTERVAL_MS: u64 = 5000;

/// Flows whose budget one release refills at most, so that no log entry takes long to apply. The
/// others recover with their next probe.
const REFILLS_MAX: usize = 1000;

/// Flows of each class among which the oldest ready request is searched.
const OLDEST_READY_FLOWS_MAX: usize = 64;

/// The flow that is first in the line for one class of requests.
struct Turn {
    /// Its place in the line, which is comparable with that for the other class.
    rank: Vec<u8>,
    flow: FlowId,
    class: ReadyClass,
}

/// Turns.
impl Queue {
    /// Starts ready requests of a function while it has free slots.
    pub(super) fn dispatch(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        while let Some(queue) = self.functions.get(&function)
            && queue.ready > queue.awaiting_room
            && queue.has_free_slot()
            && let Some(peer) = self.peer_for_next()
        {
            let rate_allows_ms = queue.rate_limit.next_start_ms();
            if rate_allows_ms > self.meta.clock_ms {
                return self.dispatch_at(txn, function, rate_allows_ms);
            }
            let Some(turn) = next_turn(txn.tables, function, queue.has_retry_slot())? else {
                return Ok(());
            };

            let (id, mut queued) = first_of_flow(txn.tables, turn.flow, turn.class)?;
            if self.has_room_for_response(txn.tables, &queued)? {
                self.leave_phase(txn, &mut queued)?;
                self.start_attempt(txn, id, &mut queued, peer)?;
            } else {
                self.change_flow(txn.tables, turn.flow, |flow| flow.awaits_room = true)?;
                let check_ms = self.meta.clock_ms + ROOM_CHECK_INTERVAL_MS;
                self.resume_flow_at(txn.tables, turn.flow, check_ms)?;
            }
        }
        Ok(())
    }

    /// Makes sure that the function is dispatched again at `time_ms` at the latest.
    fn dispatch_at(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
        time_ms: u64,
    ) -> Result<()> {
        let now_ms = self.meta.clock_ms;
        let queue = self.function_mut(function)?;
        if advance_timer(&mut queue.dispatch_timer_ms, time_ms, now_ms) {
            self.put_expiry(txn.tables, time_ms, Expiry::Dispatch { function, time_ms })?;
        }
        Ok(())
    }

    /// Makes sure that [`Queue::resume_flow`] runs at `time_ms` at the latest.
    fn resume_flow_at(
        &mut self,
        tables: &mut impl Tables,
        flow: FlowId,
        time_ms: u64,
    ) -> Result<()> {
        let timer_ms = &mut self.flows.get_mut(tables, flow)?.timer_ms;
        if advance_timer(timer_ms, time_ms, self.meta.clock_ms) {
            let timer = Expiry::Flow {
                function: flow.function,
                client: flow.client,
                receiver: flow.receiver,
            };
            self.put_expiry(tables, time_ms, timer)?;
        }
        Ok(())
    }

    /// Starts the requests of a flow that have waited for a probe or for room, if they may start now.
    pub(super) fn resume_flow(&mut self, txn: &mut Txn<'_, impl Tables>, id: FlowId) -> Result<()> {
        // A timer can outlive its flow, and its function.
        if self.flows.get_mut(txn.tables, id)?.is_empty() {
            return Ok(());
        }

        self.change_flow(txn.tables, id, |flow| flow.awaits_room = false)?;
        self.release_postponed(txn, id)?;
        self.dispatch(txn, id.function)
    }
}

/// The retry budget.
impl Queue {
    /// Lets a detached request, whose next attempt is due, wait for a slot or for the retry budget.
    /// The caller must dispatch its function afterwards.
    pub(super) fn make_ready(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<()> {
        if queued.attempt_kind == AttemptKind::UnpaidRetry {
            if queued.is_under_budget(self.meta.clock_ms) {
                let budget_end_ms = Some(queued.budget_end_ms);
                self.enter_phase(txn, id, queued, RequestPhase::Postponed, budget_end_ms)?;
                return self.release_postponed(txn, FlowId::of(queued));
            }
            queued.attempt_kind = AttemptKind::Retry;
        }
        self.enter_phase(txn, id, queued, RequestPhase::Ready, None)
    }

    /// Makes as many postponed retries of a flow ready as its budget allows, those with the fewest
    /// attempts first. The caller must dispatch the function afterwards.
    pub(super) fn release_postponed(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        flow_id: FlowId,
    ) -> Result<()> {
        loop {
            let flow = self.flows.get_mut(txn.tables, flow_id)?;
            if flow.postponed == 0 {
                return Ok(());
            }
            let kind = match flow.budget.request(self.meta.clock_ms) {
                RetryGrant::Token => AttemptKind::Retry,
                RetryGrant::Probe => AttemptKind::Probe,
                RetryGrant::Postponed { until_ms } => {
                    return self.resume_flow_at(txn.tables, flow_id, until_ms);
                }
            };

            let (id, mut queued) = first_of_flow(txn.tables, flow_id, ReadyClass::Postponed)?;
            self.leave_phase(txn, &mut queued)?;
            queued.attempt_kind = kind;
            self.enter_phase(txn, id, &mut queued, RequestPhase::Ready, None)?;
        }
    }

    /// Refills the budgets of a function's clients, since its failures may be over.
    pub(super) fn refill_budgets(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: &FunctionId,
    ) -> Result<Reply> {
        let Some(function) = self.number_of(function) else {
            return Ok(Reply::Done);
        };

        for flow in holdings::flows_of(txn.tables, function, REFILLS_MAX)? {
            self.flows.get_mut(txn.tables, flow)?.budget = RetryBudget::default();
            self.release_postponed(txn, flow)?;
        }
        self.dispatch(txn, function)?;
        Ok(Reply::Done)
    }
}

/// Moves a timer to `time_ms`, unless it is pending and not later. Returns whether it needs a new
/// row. A later row stays, and finds nothing to do.
fn advance_timer(timer_ms: &mut u64, time_ms: u64, now_ms: u64) -> bool {
    if *timer_ms > now_ms && *timer_ms <= time_ms {
        return false;
    }
    *timer_ms = time_ms;
    true
}

/// Returns the flow that goes next. Within a flow, a retry goes before a first attempt.
fn next_turn(tables: &impl TableReader, function: u64, may_retry: bool) -> Result<Option<Turn>> {
    let first = turns(tables, function, ReadyClass::First)
        .next()
        .transpose()?;
    if !may_retry {
        return Ok(first);
    }

    let retry = turns(tables, function, ReadyClass::Retry)
        .next()
        .transpose()?;
    let candidates = retry.into_iter().chain(first);
    Ok(candidates.min_by(|left, right| left.rank.cmp(&right.rank)))
}

/// Lists the flows of a function that have a ready request of `class`, in the order of their turns.
fn turns(
    tables: &impl TableReader,
    function: u64,
    class: ReadyClass,
) -> impl Iterator<Item = Result<Turn>> {
    let prefix = flow::turn_prefix(function, class);
    let rows = tables.scan_prefix(StateTable::Turns, prefix.to_vec());

    rows.map(move |row| {
        let (mut key, value) = row?;
        let flow = decode(StateTable::Turns, &key, value)?;
        let rank = key.split_off(TURN_PREFIX_BYTES);
        Ok(Turn { rank, flow, class })
    })
}

/// Returns the next request of a class that the flow's counters say it has.
fn first_of_flow(
    tables: &impl TableReader,
    flow: FlowId,
    class: ReadyClass,
) -> Result<(RequestId, QueuedRequest)> {
    let prefix = flow.ready_prefix(class);
    index::first_under(tables, StateTable::Ready, &prefix)?
        .ok_or_else(|| TableError::corrupt(StateTable::Flows, &prefix, "counts a missing request"))
}

/// Returns when the function's oldest request that waits for a slot became due, in milliseconds of
/// log time. Only the flows that are next in line are searched.
pub(crate) fn oldest_ready_ms(
    tables: &impl TableReader,
    function: u64,
    ahead_ms: u64,
) -> Result<Option<u64>> {
    let mut due_times = Vec::new();
    for class in [ReadyClass::First, ReadyClass::Retry] {
        for turn in turns(tables, function, class).take(OLDEST_READY_FLOWS_MAX) {
            let (_, queued) = first_of_flow(tables, turn?.flow, class)?;
            due_times.push(queued.due_ms(ahead_ms));
        }
    }
    Ok(due_times.into_iter().min())
}
