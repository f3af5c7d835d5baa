//! The state machine of the queue: the same commands in the same order give the same state and
//! effects on every node.
//!
//! Each command costs O(log n) at any queue depth: requests are found through ordered tables, and
//! memory holds a few numbers for each function and peer. A request is in exactly one phase and has
//! the index rows of that phase; only `enter_phase` and `leave_phase` change them. Between the two
//! the request is *detached*.

mod attempt;
mod clock;
mod dead;
mod dispatch;
mod durable;
mod finished;
mod holdings;
mod index;
mod outcome;
mod peers;
mod room;
mod unread;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use slimfaas_model::codec::{Codec, fixed, record, trailing};
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_model::queue::retry_budget::RetryBudget;

pub(crate) use self::dispatch::oldest_ready_ms;
pub(crate) use self::durable::known_key;
pub(crate) use self::holdings::holdings_of;
use crate::state::queue::call::CallResult;
pub use crate::state::queue::call::REQUEST_OVERHEAD_BYTES;
use crate::state::queue::command::{Command, QueueQuota, Reply, RequestRecord, StateEffect};
use crate::state::queue::flow::{Flow, FlowId, TurnKey};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::ledger::StoreLedger;
use crate::state::queue::request::{AttemptEnd, Policy, QueuedRequest, RequestPhase};
use crate::state::queue::share::QueueHolding;
use crate::state::tables::{
    Result, Row, StateTable, TableError, TableReader, Tables, decode, pair,
};
use crate::state::version::VERSION_FIRST;

/// Timers that one `Due` runs at most, so that no log entry takes long to apply.
pub(crate) const DUE_MAX: u32 = 1000;

const META_KEY: &[u8] = b"queue";

record! {
    /// The values that do not belong to a function or peer.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    struct QueueMeta {
        /// Time of the last command: it never goes back, whatever the leaders' clocks do.
        clock_ms: u64,
        next_order: u64,
        next_function: u64,
        /// The peer that got the last request; ties go to the one after it.
        last_assigned: u64 as fixed,
        limits: QueueQuota,
        /// Time by which `clock_ms` is ahead of the gateways' wall clocks.
        ahead_ms: u64 as trailing,
    }
}

/// The part of the state that is in memory: what `save` wrote and `load` reads.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Queue {
    meta: QueueMeta,
    /// The cluster version, once it was raised. `ReplicatedState` stores it.
    version: Option<u32>,
    functions: BTreeMap<u64, FunctionQueue>,
    numbers: BTreeMap<FunctionId, u64>,
    ledger: StoreLedger,
    peers: BTreeMap<u64, peers::DeliveryPeer>,
    /// Functions changed since the last `save`.
    changed_functions: BTreeSet<u64>,
    changed_peers: BTreeSet<u64>,
    holdings: holdings::RowCache<(u64, ClientId), QueueHolding>,
    flows: holdings::RowCache<FlowId, Flow>,
    /// Rows of the index of turns that `save` will write. A flow moves with each attempt.
    moved_turns: BTreeMap<TurnKey, FlowId>,
    /// Items evicted since the last `save`.
    evictions: u32,
    /// Requests that have succeeded since the last `save`, with all attempts.
    succeeded: Vec<(RequestId, QueuedRequest)>,
    /// Requests that have become dead letters since the last `take_died` or `save`.
    died: Vec<RequestRecord>,
    /// The status that has caused the latest retry of each function since the last `save`, if that
    /// attempt got a response. No apply rule reads it.
    retry_causes: BTreeMap<u64, Option<u16>>,
}

/// The context of one command.
struct Txn<'a, T> {
    tables: &'a mut T,
    effects: &'a mut Vec<StateEffect>,
}

impl<T: Tables> Txn<'_, T> {
    fn put_request(&mut self, id: RequestId, queued: &QueuedRequest) -> Result<()> {
        self.tables
            .put(StateTable::QueuedRequests, &id.0, &queued.to_row())
    }

    /// Lets every node delete its copy of a body file.
    fn release_body(&mut self, id: RequestId, file: BodyFile) -> Result<()> {
        self.tables.remove(StateTable::Bodies, &id.0)?;
        self.effects.push(StateEffect::BodyReleased { id, file });
        Ok(())
    }

    /// Lets the peer that has an attempt of the request, if any, abort it and free its slot.
    fn revoke_attempt(&mut self, id: RequestId, queued: &QueuedRequest) {
        if let Some((by, _)) = queued.active_attempt() {
            self.effects.push(StateEffect::Revoked {
                id,
                attempt: queued.attempts,
                from: by,
            });
        }
    }
}

impl Queue {
    /// Loads the part of the queue that is kept in memory: its totals, functions and peers.
    pub(crate) fn load(tables: &impl TableReader) -> Result<Self> {
        // A new store has no such row yet.
        let meta = tables
            .decoded(StateTable::Meta, META_KEY)?
            .unwrap_or_default();
        let mut queue = Self {
            meta,
            ..Self::default()
        };

        for row in tables.scan(StateTable::Functions, &[]) {
            let (key, value) = row?;
            let function: FunctionQueue = decode(StateTable::Functions, &key, value)?;
            let number = first_number(StateTable::Functions, &key)?;
            queue.numbers.insert(function.id.clone(), number);
            queue.ledger.add(&function);
            queue.functions.insert(number, function);
        }

        for row in tables.scan(StateTable::Nodes, &[]) {
            let (key, value) = row?;
            let node = first_number(StateTable::Nodes, &key)?;
            let peer = decode(StateTable::Nodes, &key, value)?;
            queue.peers.insert(node, peer);
        }
        Ok(queue)
    }

    /// Moves the clock forward to the time of a log entry; an earlier time is ignored.
    pub(crate) fn advance(&mut self, now_ms: u64) {
        self.meta.clock_ms = self.meta.clock_ms.max(now_ms);
    }

    /// Selects the rules by which the following commands are applied.
    pub(crate) fn set_version(&mut self, version: u32) {
        self.version = Some(version);
    }

    pub(crate) fn version(&self) -> u32 {
        self.version.unwrap_or(VERSION_FIRST)
    }

    pub(crate) fn limits(&self) -> QueueQuota {
        self.meta.limits
    }

    pub(crate) fn clock_ms(&self) -> u64 {
        self.meta.clock_ms
    }

    /// Applies a command of the queue, and appends what the gateways must do to `effects`.
    pub(crate) fn apply<T: Tables>(
        &mut self,
        command: Command,
        tables: &mut T,
        effects: &mut Vec<StateEffect>,
    ) -> Result<Reply> {
        let txn = &mut Txn { tables, effects };
        let reply = self.apply_command(txn, command)?;
        self.evict_read_results(txn)?;
        Ok(reply)
    }

    fn apply_command(&mut self, txn: &mut Txn<'_, impl Tables>, command: Command) -> Result<Reply> {
        match command {
            Command::Enqueue(enqueue) => self.submit(txn, enqueue, None),
            Command::Complete { id, attempt, end } => self.complete(txn, id, attempt, end, None),
            Command::Submit { enqueue, options } => self.submit(txn, enqueue, Some(options)),
            Command::Finish {
                id,
                attempt,
                end,
                response,
            } => self.complete_with_response(txn, id, attempt, end, &response),
            Command::Publish(calls) => self.publish(txn, calls),
            Command::Cancel(id) => self.cancel(txn, id),
            Command::ResultRead(id) => self.mark_read(txn, id),
            Command::CompletionReport { id, report } => self.apply_report(txn, id, report),
            Command::PodEnded {
                function,
                pod,
                reason,
                successor,
            } => self.end_attempts_of_pod(txn, &function, pod, &reason, successor),

            Command::Due => self.run_due_timers(txn),
            Command::PeerUp(peer) => self.peer_up(txn, peer),
            Command::PeerDraining(peer) => Ok(self.peer_draining(peer)),
            Command::PeerDown(peer) => self.peer_down(txn, peer),

            // The rule by which the tests of upgrades tell `VERSION_TEST` from its predecessor.
            #[cfg(test)]
            Command::Configure {
                function,
                slots,
                policy,
            } if self.version() >= crate::state::version::VERSION_TEST => {
                self.update_function(txn, function, |queue| queue.configure(2 * slots, policy))
            }
            Command::Configure {
                function,
                slots,
                policy,
            } => self.update_function(txn, function, |queue| queue.configure(slots, policy)),
            Command::Pause { function, paused } => {
                self.update_function(txn, function, |queue| queue.paused = paused)
            }
            Command::Released(function) => {
                self.update_function(txn, function, |queue| queue.budget = RetryBudget::default())
            }

            Command::Replay(id) => self.replay(txn, id),
            Command::ReplayAll { function, max } => {
                self.apply_to_first(txn, &function, max, &[StateTable::Dead], Self::requeue)
            }
            Command::Delete(id) => self.delete(txn, id),
            Command::DeleteMany(ids) => self.delete_many(txn, &ids),
            Command::Forget {
                function,
                client,
                max,
            } => self.forget(txn, &function, client, max),
            Command::DeleteDead { function, max } => {
                self.apply_to_first(txn, &function, max, &[StateTable::Dead], Self::remove)
            }
            Command::Purge { function, max } => {
                let tables = [StateTable::Ready, StateTable::Deferred];
                self.apply_to_first(txn, &function, max, &tables, Self::remove)
            }
            Command::Expire { function, max } => {
                self.apply_to_first(txn, &function, max, &[StateTable::Ready], Self::expire)
            }

            Command::Limits(limits) => {
                self.meta.limits = limits;
                Ok(Reply::Done)
            }
            Command::Clock { now_ms, .. } => self.skip_time(txn, now_ms),
            Command::ClockStep { now_ms, .. } => self.step_time(txn, now_ms),
            Command::ClockAhead(ahead_ms) => self.set_ahead(txn, ahead_ms),
            // `ReplicatedState` applies these elsewhere.
            Command::Job(_)
            | Command::KeyedJob { .. }
            | Command::Tick { .. }
            | Command::Document(_)
            | Command::Version(_) => Ok(Reply::Stale),
        }
    }

    /// Removes empty functions, and writes the changes in memory. To be called at the end of each
    /// log entry, so that all nodes remove a function at the same entry.
    pub(crate) fn save(&mut self, tables: &mut impl Tables) -> Result<()> {
        self.succeeded.clear();
        self.died.clear();
        self.retry_causes.clear();
        self.evictions = 0;
        self.holdings.save(tables)?;
        self.flows.save(tables)?;
        for (key, flow) in std::mem::take(&mut self.moved_turns) {
            tables.put(StateTable::Turns, key.as_flattened(), &flow.to_row())?;
        }

        for number in std::mem::take(&mut self.changed_functions) {
            if let Some(function) = self.functions.get(&number)
                && function.is_blank()
            {
                self.numbers.remove(&function.id);
                self.functions.remove(&number);
            }

            let key = number.to_be_bytes();
            match self.functions.get(&number) {
                Some(function) => tables.put(StateTable::Functions, &key, &function.to_row())?,
                None => tables.remove(StateTable::Functions, &key)?,
            }
        }

        for node in std::mem::take(&mut self.changed_peers) {
            match self.peers.get(&node) {
                Some(peer) => tables.put(StateTable::Nodes, &node.to_be_bytes(), &peer.to_row())?,
                None => tables.remove(StateTable::Nodes, &node.to_be_bytes())?,
            }
        }

        tables.put(StateTable::Meta, META_KEY, &self.meta.to_row())
    }

    /// Requests of all functions, and their bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        let total = self.ledger.store.total();
        (total.count, total.bytes)
    }

    pub(crate) fn functions(&self) -> impl Iterator<Item = &FunctionQueue> {
        self.functions.values()
    }

    #[cfg(test)]
    pub(crate) fn function(&self, id: &FunctionId) -> Option<&FunctionQueue> {
        self.functions.get(self.numbers.get(id)?)
    }

    /// The number that stands for a function in keys.
    pub(crate) fn number_of(&self, id: &FunctionId) -> Option<u64> {
        self.numbers.get(id).copied()
    }

    pub(crate) fn function_by_number(&self, number: u64) -> Option<&FunctionQueue> {
        self.functions.get(&number)
    }

    /// Functions changed since the last `save`, by number.
    pub(crate) fn changed(&self) -> impl Iterator<Item = u64> {
        self.changed_functions.iter().copied()
    }

    /// Requests that have succeeded since the last `save`.
    pub(crate) fn succeeded(&self) -> &[(RequestId, QueuedRequest)] {
        &self.succeeded
    }

    /// The status behind the latest retry since the last `save`, by the number of its function.
    pub(crate) fn retry_causes(&self) -> &BTreeMap<u64, Option<u16>> {
        &self.retry_causes
    }

    /// Returns the new dead letters, each once.
    pub(crate) fn take_died(&mut self) -> Vec<RequestRecord> {
        std::mem::take(&mut self.died)
    }

    /// Runs up to [`DUE_MAX`] timers that are due, the oldest first. The reply tells whether more
    /// may be due.
    fn run_due_timers(&mut self, txn: &mut Txn<'_, impl Tables>) -> Result<Reply> {
        for count in 0..DUE_MAX {
            let Some((key, value)) = first_timer(txn.tables)? else {
                return Ok(Reply::Changed { count, more: false });
            };
            let due_ms = first_number(StateTable::Timers, &key)?;
            if due_ms > self.meta.clock_ms {
                return Ok(Reply::Changed { count, more: false });
            }

            // A timer belongs either to a key, a result or a whole queue, or to a request.
            if is_expiry(&value) {
                txn.tables.remove(StateTable::Timers, &key)?;
                let expiry = decode(StateTable::Timers, &key, value)?;
                self.run_expiry(txn, expiry)?;
            } else {
                // A request's timer is removed when the request leaves its phase.
                let id = index::id_in(StateTable::Timers, &key, &value)?;
                self.run_request_timer(txn, id, &key)?;
            }
        }

        Ok(Reply::Changed {
            count: DUE_MAX,
            more: true,
        })
    }

    /// Ends the phase of a request whose timer is due, which also removes the timer.
    fn run_request_timer(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        timer_key: &[u8],
    ) -> Result<()> {
        let mut queued = index::queued_request(txn.tables, id, StateTable::Timers, timer_key)?;

        match queued.phase {
            // The delay before an attempt is over, or the retry budget no longer applies.
            RequestPhase::Waiting | RequestPhase::Delayed | RequestPhase::Postponed => {
                self.leave_phase(txn, &mut queued)?;
                self.make_ready(txn, id, &mut queued)?;
                self.dispatch(txn, queued.function)
            }
            // The peer has not reported the end of its attempt within the lease.
            RequestPhase::Running { .. } => {
                txn.revoke_attempt(id, &queued);
                self.end_attempt(txn, id, queued, AttemptEnd::TimedOut, None)
            }
            // The function has answered 202, but has not reported the outcome in time.
            RequestPhase::Accepted { .. } => {
                txn.revoke_attempt(id, &queued);
                self.end_attempt(txn, id, queued, AttemptEnd::ReportTimedOut, None)
            }
            // The dead letter has reached its maximum age.
            RequestPhase::Dead { .. } => self.remove(txn, id, queued),
            RequestPhase::Ready | RequestPhase::Blocked => Err(TableError::corrupt(
                StateTable::Timers,
                timer_key,
                "names a request without a timer",
            )),
        }
    }

    /// Moves the clock over time that the log has missed. Running attempts keep their remaining
    /// time.
    fn skip_time(&mut self, txn: &mut Txn<'_, impl Tables>, now_ms: u64) -> Result<Reply> {
        if now_ms <= self.meta.clock_ms {
            return Ok(Reply::Stale);
        }

        for id in ids_in(txn.tables, StateTable::Held)? {
            shift_timer(txn, id, now_ms - self.meta.clock_ms)?;
        }

        self.meta.clock_ms = now_ms;
        Ok(Reply::Done)
    }

    /// Continues a restored queue at `now_ms`, without its former peers. The outcome of unfinished
    /// attempts is lost, so they are repeated without using up a retry. The age of the backup does
    /// not count against dead letters.
    pub(crate) fn resume(&mut self, now_ms: u64, tables: &mut impl Tables) -> Result<()> {
        let age_ms = now_ms.saturating_sub(self.meta.clock_ms);
        self.advance(now_ms);
        self.changed_peers.extend(self.peers.keys());
        self.peers.clear();

        let effects = &mut Vec::new();
        let txn = &mut Txn { tables, effects };
        // Every request that needs a change has a timer.
        for table in TIMER_TABLES {
            for id in ids_in(txn.tables, table)? {
                self.resume_request(txn, id, age_ms)?;
            }
        }
        Ok(())
    }

    /// Adapts one request of a restored backup: an unfinished attempt is repeated, and a dead
    /// letter keeps the lifetime that it had left.
    fn resume_request(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        backup_age_ms: u64,
    ) -> Result<()> {
        let Some(mut queued) = queued_request(txn.tables, id)? else {
            return Ok(());
        };
        // A cancelled call was only kept until its attempt ended.
        if queued.is_cancelled() {
            return self.remove(txn, id, queued);
        }

        match queued.phase {
            RequestPhase::Running { .. } | RequestPhase::Accepted { .. } => {
                // The outcome of the attempt is lost, so it does not use up a retry.
                queued.tries -= 1;
                self.leave_phase(txn, &mut queued)?;
                self.enter_phase(txn, id, &mut queued, RequestPhase::Ready, None)
            }
            RequestPhase::Dead { .. } => shift_timer(txn, id, backup_age_ms),
            RequestPhase::Ready
            | RequestPhase::Waiting
            | RequestPhase::Postponed
            | RequestPhase::Delayed
            | RequestPhase::Blocked => Ok(()),
        }
    }

    /// Changes a function's queue, which is created if it does not exist.
    fn update_function(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: FunctionId,
        update: impl FnOnce(&mut FunctionQueue),
    ) -> Result<Reply> {
        let number = self.ensure_function(function);
        update(self.function_mut(number)?);
        self.dispatch(txn, number)?;
        Ok(Reply::Done)
    }

    /// Returns the number of a function's queue, which is created if it does not exist.
    fn ensure_function(&mut self, id: FunctionId) -> u64 {
        if let Some(number) = self.numbers.get(&id) {
            return *number;
        }

        let number = self.meta.next_function;
        self.meta.next_function += 1;
        self.numbers.insert(id.clone(), number);
        let mut queue = FunctionQueue {
            id,
            ..FunctionQueue::default()
        };
        if queue.id.is_part(StoredPart::Callbacks) {
            queue.policy = Policy::of_callbacks();
        }
        self.functions.insert(number, queue);
        number
    }

    fn function_mut(&mut self, number: u64) -> Result<&mut FunctionQueue> {
        self.changed_functions.insert(number);
        let queue = self.functions.get_mut(&number);
        queue.ok_or_else(|| missing_function(number))
    }

    fn take_order(&mut self) -> u64 {
        self.meta.next_order += 1;
        self.meta.next_order
    }
}

fn missing_function(number: u64) -> TableError {
    TableError::corrupt(StateTable::Functions, &number.to_be_bytes(), "is missing")
}

/// Moves the timer of a request, the start of its running attempt and the end of its retry budget
/// into the future.
fn shift_timer(txn: &mut Txn<'_, impl Tables>, id: RequestId, by_ms: u64) -> Result<()> {
    let Some(mut queued) = queued_request(txn.tables, id)? else {
        return Ok(());
    };

    if let RequestPhase::Running { started_ms, .. } = &mut queued.phase {
        *started_ms = started_ms.saturating_add(by_ms);
    }
    queued.first_failure_ms = queued.first_failure_ms.saturating_add(by_ms);
    let table = index::timer_table(&queued);
    if let Some(due_ms) = &mut queued.timer_ms {
        txn.tables.remove(table, &pair(*due_ms, queued.order))?;
        *due_ms = due_ms.saturating_add(by_ms);
        txn.tables.put(table, &pair(*due_ms, queued.order), &id.0)?;
    }
    txn.put_request(id, &queued)
}

/// Returns whether the value of a timer is an `Expiry`. The others hold only a request's id.
fn is_expiry(timer: &[u8]) -> bool {
    timer.len() > size_of::<RequestId>()
}

/// The tables of timers. Leases have their own, which also serves to find the running attempts.
const TIMER_TABLES: [StateTable; 2] = [StateTable::Timers, StateTable::Held];

fn first_timer(tables: &impl TableReader) -> Result<Option<Row>> {
    let [timer, lease] = TIMER_TABLES.map(|table| tables.first(table, &[]));
    Ok(timer?.into_iter().chain(lease?).min())
}

/// Lists the requests that the rows of an index or a table of timers name.
fn ids_in(tables: &impl TableReader, table: StateTable) -> Result<Vec<RequestId>> {
    let mut ids = Vec::new();
    for row in tables.scan(table, &[]) {
        let (key, value) = row?;
        if !is_expiry(&value) {
            ids.push(index::id_in(table, &key, &value)?);
        }
    }
    Ok(ids)
}

/// The time of the earliest timer.
pub(crate) fn next_due_ms(tables: &impl TableReader) -> Result<Option<u64>> {
    let Some((key, _)) = first_timer(tables)? else {
        return Ok(None);
    };
    first_number(StateTable::Timers, &key).map(Some)
}

/// The number with which a key begins.
fn first_number(table: StateTable, key: &[u8]) -> Result<u64> {
    let number = key
        .first_chunk()
        .ok_or_else(|| TableError::corrupt(table, key, "does not begin with a number"))?;
    Ok(u64::from_be_bytes(*number))
}

/// Reads the encoded head and body of a queued request: from the log, or from a table if its entry
/// was purged.
pub(crate) fn request(
    tables: &impl TableReader,
    id: RequestId,
    queued: &QueuedRequest,
) -> Result<Bytes> {
    if let Some(request) = tables.value(StateTable::Requests, &id.0)? {
        return Ok(request);
    }

    let content = tables.entry(queued.position.entry)?;
    let request = content
        .as_ref()
        .and_then(|content| queued.position.within(content));
    request.ok_or_else(|| TableError::corrupt(StateTable::Requests, &id.0, "is missing"))
}

/// The stored state of a request.
pub(crate) fn queued_request(
    tables: &impl TableReader,
    id: RequestId,
) -> Result<Option<QueuedRequest>> {
    tables.decoded(StateTable::QueuedRequests, &id.0)
}

/// The result of a call, until it expires.
pub(crate) fn result(tables: &impl TableReader, id: RequestId) -> Result<Option<CallResult>> {
    tables.decoded(StateTable::Results, &id.0)
}

/// The rows of a table whose keys are request ids, from the id `from` on.
pub(crate) fn rows_from<T: Codec>(
    tables: &impl TableReader,
    table: StateTable,
    from: &RequestId,
) -> impl Iterator<Item = Result<(RequestId, T)>> {
    tables.scan(table, &from.0).map(move |row| {
        let (key, value) = row?;
        Ok((
            index::id_in(table, &key, &key)?,
            decode(table, &key, value)?,
        ))
    })
}

/// All requests whose body is a file.
pub(crate) fn bodies(tables: &impl TableReader) -> Result<BTreeMap<RequestId, BodyFile>> {
    rows_from(tables, StateTable::Bodies, &RequestId([0; 16])).collect()
}

#[cfg(test)]
mod tests;
