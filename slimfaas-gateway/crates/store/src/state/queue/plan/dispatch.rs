//! Dispatch: which ready request starts next, and when.
//!
//! A healthy queue without a rate limit starts its oldest ready request whenever it has a free
//! slot. Otherwise the rate limit and the [backoff](crate::state::queue::backoff) choose, and a
//! timer continues the dispatch when they allow more. Either way, no client gets more than its share
//! of the [slots](crate::state::queue::slots).

use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;

use super::{Queue, Txn, index};
use crate::state::queue::backoff::LaneId;
use crate::state::queue::call::Expiry;
use crate::state::queue::request::{AttemptKind, QueuedRequest};
use crate::state::queue::retry;
use crate::state::queue::share::ClientHolding;
use crate::state::tables::{Result, StateTable, TableReader, Tables};

/// Requests that one search passes at most, so that no log entry takes long to apply.
const SEARCH_MAX: u32 = 256;

/// Number of places in the queue from which a probe is chosen.
const PROBE_CANDIDATES: u64 = 16;

type ReadyRequest = (RequestId, QueuedRequest);

/// The result of a search for a ready request of other clients.
enum OtherClients {
    Ready(Box<ReadyRequest>),
    NotReady,
    /// The search must continue in a later log entry.
    Unknown,
}

impl Queue {
    /// Starts ready requests of a function while it has free slots.
    pub(super) fn dispatch(&mut self, txn: &mut Txn<'_, impl Tables>, function: u64) -> Result<()> {
        self.relax_if_empty(function)?;

        while self.can_dispatch(function) {
            let Some(peer) = self.peer_for_next() else {
                return Ok(());
            };
            let Some(((id, mut queued), kind)) = self.next_to_start(txn, function)? else {
                return Ok(());
            };
            self.leave_phase(txn, &mut queued)?;
            queued.attempt_kind = kind;
            self.start_attempt(txn, id, &mut queued, peer)?;
        }
        Ok(())
    }

    fn can_dispatch(&self, function: u64) -> bool {
        self.functions
            .get(&function)
            .is_some_and(|queue| queue.ready > 0 && queue.has_free_slot())
    }

    fn relax_if_empty(&mut self, function: u64) -> Result<()> {
        let can_relax = self
            .functions
            .get(&function)
            .is_some_and(|queue| queue.pending() == 0 && queue.backoff.is_active());
        if can_relax {
            self.function_mut(function)?.backoff.relax();
        }
        Ok(())
    }

    /// Returns the request that may start now. If all must wait, sets a timer for the first one.
    fn next_to_start(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
    ) -> Result<Option<(ReadyRequest, AttemptKind)>> {
        let now_ms = self.meta.clock_ms;
        let queue = self.function_mut(function)?;

        let rate_allows_ms = queue.rate_limit.next_start_ms();
        if rate_allows_ms > now_ms {
            self.dispatch_at(txn, function, rate_allows_ms)?;
            return Ok(None);
        }

        let oldest = if queue.backoff.is_active() {
            self.oldest_in_open_lanes(txn, function)?
        } else {
            index::first_under(txn.tables, StateTable::Ready, function)?
        };
        if let Some(oldest) = oldest
            && let Some(request) = self.within_slot_shares(txn, oldest)?
        {
            return Ok(Some((request, AttemptKind::Ordinary)));
        }

        let probe = self.take_probe(txn, function)?;
        let backoff = &self.function_mut(function)?.backoff;
        if probe.is_none()
            && let Some(time_ms) = backoff.next_opening_ms(now_ms)
        {
            self.dispatch_at(txn, function, time_ms)?;
        }
        Ok(probe)
    }

    /// Returns `oldest`, or the request of another client that overtakes it, or `None` if the free
    /// slots are left for other clients.
    fn within_slot_shares(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        oldest: ReadyRequest,
    ) -> Result<Option<ReadyRequest>> {
        let (_, queued) = &oldest;
        let function = queued.function;
        let now_ms = self.meta.clock_ms;
        let holding = self.holding_of(txn.tables, queued)?;

        let queue = self.function_mut(function)?;
        let usage = queue.slot_usage(holding.in_flight.count);
        let is_admitted = queue.slot_shares.admits(usage, now_ms);
        let shared_until_ms = queue.slot_shares.shared_until_ms();

        let has_other_calls = queue.pending() > holding.pending.count;
        if has_other_calls && (usage.yields() || !is_admitted) {
            match self.oldest_of_others(txn.tables, function, queued.client)? {
                OtherClients::Ready(other) => {
                    let backoff = &self.function_mut(function)?.backoff;
                    let (_, other_queued) = &*other;
                    let lane = backoff.lane_of(other_queued.client);
                    if backoff.open_lanes(now_ms).contains(&lane) {
                        return Ok(Some(*other));
                    }
                }
                OtherClients::Unknown => {
                    self.dispatch_at(txn, function, now_ms + 1)?;
                    return Ok(None);
                }
                OtherClients::NotReady => {}
            }
        }

        if !is_admitted {
            self.dispatch_at(txn, function, shared_until_ms)?;
            return Ok(None);
        }
        Ok(Some(oldest))
    }

    /// Returns whether the client of a request may take one of its function's free slots.
    pub(super) fn may_take_slot(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
    ) -> Result<bool> {
        let now_ms = self.meta.clock_ms;
        let holding = self.holding_of(tables, queued)?;
        let queue = self.function_mut(queued.function)?;
        let usage = queue.slot_usage(holding.in_flight.count);
        Ok(queue.slot_shares.admits(usage, now_ms))
    }

    /// Returns the holding of a request's client. The gateway's own is always empty.
    fn holding_of(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
    ) -> Result<ClientHolding> {
        if queued.client == ClientId::Gateway {
            return Ok(ClientHolding::default());
        }
        let key = (queued.function, queued.client);
        self.holdings.get_mut(tables, key).copied()
    }

    /// Searches the oldest ready request that is not from `client`. A search continues where the
    /// last one ended, so that the client's backlog is not read again.
    fn oldest_of_others(
        &mut self,
        tables: &impl TableReader,
        function: u64,
        client: ClientId,
    ) -> Result<OtherClients> {
        let shares = &mut self.function_mut(function)?.slot_shares;

        for _ in 0..SEARCH_MAX {
            let from = shares.search_start(client);
            let Some((id, queued)) = index::first_from(tables, StateTable::Ready, function, from)?
            else {
                return Ok(OtherClients::NotReady);
            };
            if queued.client != client {
                return Ok(OtherClients::Ready(Box::new((id, queued))));
            }
            shares.record_search(client, queued.order + 1);
        }
        Ok(OtherClients::Unknown)
    }

    fn oldest_in_open_lanes(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
    ) -> Result<Option<ReadyRequest>> {
        let now_ms = self.meta.clock_ms;
        let open_lanes = self.function_mut(function)?.backoff.open_lanes(now_ms);

        let mut candidates = Vec::new();
        for lane in open_lanes {
            candidates.extend(self.oldest_in_lane(txn, function, lane)?);
        }

        let backoff = &self.function_mut(function)?.backoff;
        Ok(candidates
            .into_iter()
            .min_by_key(|(_, queued)| (backoff.yields_slots(queued.client, now_ms), queued.order)))
    }

    /// Chooses the ready request that tests whether the function has recovered, if a probe is due.
    ///
    /// The suspended lanes take turns, so that no client's bad calls can prolong the suspension of
    /// another. Within a lane, a client without failures goes first, and then a request that has
    /// been a probe less often.
    fn take_probe(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
    ) -> Result<Option<(ReadyRequest, AttemptKind)>> {
        let now_ms = self.meta.clock_ms;
        let queue = self.function_mut(function)?;
        if !queue.has_probe_slot() {
            return Ok(None);
        }
        let Some(probe) = queue.backoff.take_due_probe(now_ms) else {
            return Ok(None);
        };

        let mut candidates = sample_ready(txn.tables, function, probe.turn, now_ms)?;
        if let Some(lane) = probe.lane {
            candidates.extend(self.oldest_in_lane(txn, function, lane)?);
        }

        let backoff = &self.function_mut(function)?.backoff;
        let chosen = candidates.into_iter().min_by_key(|(_, queued)| {
            let is_in_other_lane = Some(backoff.lane_of(queued.client)) != probe.lane;
            let has_client_failed = backoff.may_have_failed(queued.client);
            (is_in_other_lane, has_client_failed, queued.excused)
        });
        Ok(chosen.map(|(id, queued)| {
            let kind = retry::probe_kind(&queued, probe.suspended_ms);
            ((id, queued), kind)
        }))
    }

    /// Searches the oldest ready request of a lane. A search continues where the last one ended, so
    /// that a long backlog of other lanes is not read again.
    fn oldest_in_lane(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
        lane: LaneId,
    ) -> Result<Option<ReadyRequest>> {
        let backoff = &mut self.function_mut(function)?.backoff;

        for _ in 0..SEARCH_MAX {
            let from = backoff.search_start(lane);
            let Some((id, queued)) =
                index::first_from(txn.tables, StateTable::Ready, function, from)?
            else {
                return Ok(None);
            };
            if backoff.lane_of(queued.client) == lane {
                return Ok(Some((id, queued)));
            }
            backoff.record_search(lane, queued.order + 1);
        }

        cov_mark::hit!(search_continues_in_a_later_entry);
        self.dispatch_at(txn, function, self.meta.clock_ms + 1)?;
        Ok(None)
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
        let has_timer = queue.dispatch_timer_ms > now_ms && queue.dispatch_timer_ms <= time_ms;
        if has_timer {
            return Ok(());
        }

        // A later timer may exist. It stays, and finds nothing to do.
        queue.dispatch_timer_ms = time_ms;
        let timer = Expiry::Dispatch { function, time_ms };
        self.put_expiry(txn.tables, time_ms, timer)?;
        Ok(())
    }
}

/// Returns a few ready requests from all over a queue, so that a run of bad calls does not get all
/// probes. At every other turn, the first one is the newest request.
fn sample_ready(
    tables: &impl TableReader,
    function: u64,
    turn: u32,
    now_ms: u64,
) -> Result<Vec<ReadyRequest>> {
    let Some((_, oldest)) = index::first_under(tables, StateTable::Ready, function)? else {
        return Ok(Vec::new());
    };
    let newest_order = newest_ready_order(tables, function, oldest.order)?;
    let span = newest_order - oldest.order + 1;

    let mut orders = Vec::new();
    if turn.is_multiple_of(2) {
        orders.push(newest_order);
    }
    for draw in 0..PROBE_CANDIDATES {
        let seed = now_ms.wrapping_mul(PROBE_CANDIDATES).wrapping_add(draw);
        orders.push(oldest.order + retry::scramble(seed) % span);
    }

    let mut candidates = Vec::new();
    for order in orders {
        let found = index::first_from(tables, StateTable::Ready, function, order)?;
        candidates.extend(found);
    }
    Ok(candidates)
}

/// Finds the order of a function's newest ready request by bisection, since tables are only read
/// forwards.
fn newest_ready_order(tables: &impl TableReader, function: u64, oldest_order: u64) -> Result<u64> {
    let mut newest_known = oldest_order;
    let mut none_from = u64::MAX;

    while none_from - newest_known > 1 {
        let middle = newest_known.midpoint(none_from);
        match index::first_from(tables, StateTable::Ready, function, middle)? {
            Some((_, queued)) => newest_known = queued.order,
            None => none_from = middle,
        }
    }
    Ok(newest_known)
}
