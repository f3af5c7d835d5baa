//! The invariants, and what clients and functions know of each call.
//!
//! - `drains`: once its function works, a call waits only for its ordering key or, before its first
//!   attempt, for its own client's unread results. If its callback goes to another namespace, its whole
//!   namespace is that client. After the results are read, no call waits.
//! - `final`: a call or a callback whose success has reached the store is never attempted again.
//! - `settings`: each attempt has its function's present timeout.
//! - `kept`: no call, callback, key or unread result disappears, unless the owner has allowed it.
//! - `room`: a response's body is dropped only while responses that are still needed take room.
//! - `sleeps`: a function is not woken again and again without an attempt.
//! - `empty`: nothing takes room after all retentions have ended.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_store::state::queue::call::{CallOutcome, DropReason, ResponseContent};
use slimfaas_store::state::queue::command::{Assignment, NewCall, QueueQuota, Reply};
use slimfaas_store::state::queue::request::{QueuedRequest, RequestPhase};
use slimfaas_store::state::queue::share::QueueHolding;
use slimfaas_store::state::tables::StateTable;
use slimfaas_store::test_util::queue::QueueMachine;

use super::population::{CallNumber, PlannedCall};
use crate::invariants::{Verdict, violated};

/// A pause or a cancellation can make a wake useless, but not this many in a row.
const USELESS_WAKES_MAX: u32 = 10;

/// Counts of the situations that seeds have reached, by their description.
pub type PromiseTotals = BTreeMap<&'static str, u64>;

pub(super) struct AcceptedCall {
    pub plan: PlannedCall,
    pub request: NewCall,
    pub result: ResultProgress,
    /// It has had an attempt since it was accepted or replayed.
    pub has_started: bool,
    is_cancelled: bool,
    has_called_back: bool,
}

impl AcceptedCall {
    /// Returns the client to which the receiver's queue charges the call's callback.
    fn callback_client(&self) -> Option<ClientId> {
        let NewCall { enqueue, options } = &self.request;
        let callback = options.as_ref()?.callback.as_ref()?;
        Some(enqueue.client.passed_on(&enqueue.function, &callback.queue))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ResultProgress {
    NotKept,
    Awaited,
    Unread,
    Read,
}

#[derive(Default)]
pub(super) struct PromiseOracle {
    pub calls: BTreeMap<CallNumber, AcceptedCall>,
    pub totals: PromiseTotals,
    /// An owner has set `WhenFull: DropOldest`, or a short retention of results.
    pub may_discard: bool,
    succeeded: BTreeSet<RequestId>,
    /// The wakes since the last attempt, by the index of the function.
    useless_wakes: BTreeMap<usize, u32>,
}

/// Events.
impl PromiseOracle {
    pub(super) fn count(&mut self, situation: &'static str) {
        *self.totals.entry(situation).or_default() += 1;
    }

    fn call_mut(&mut self, id: RequestId) -> &mut AcceptedCall {
        let call = self.calls.get_mut(&CallNumber::of(id));
        call.expect("the store has only calls that it has accepted")
    }

    pub(super) fn accepted(&mut self, plan: PlannedCall, request: NewCall) {
        let result = match &request.options {
            Some(options) if options.result.is_some() => ResultProgress::Awaited,
            _ => ResultProgress::NotKept,
        };
        let call = AcceptedCall {
            plan,
            request,
            result,
            has_started: false,
            is_cancelled: false,
            has_called_back: false,
        };
        self.calls.insert(plan.number, call);
        self.count("accepted calls");
    }

    pub(super) fn assigned(&mut self, assignment: &Assignment) -> Verdict {
        let Assignment { id, attempt, .. } = *assignment;
        if self.succeeded.contains(&id) {
            return violated(
                "final",
                format!("{id} has succeeded, and gets attempt {attempt}"),
            );
        }

        if !CallNumber::is_callback(id) {
            self.call_mut(id).has_started = true;
        }
        Ok(())
    }

    /// Checks an attempt that reaches the function with this index and timeout.
    pub(super) fn delivered(
        &mut self,
        assignment: &Assignment,
        function: usize,
        timeout_ms: u64,
    ) -> Verdict {
        self.useless_wakes.remove(&function);
        if assignment.timeout_ms != timeout_ms {
            let problem = format!("the timeout is {timeout_ms} ms, but not in {assignment:?}");
            return violated("settings", problem);
        }
        Ok(())
    }

    pub(super) fn woken(&mut self, function: usize) -> Verdict {
        let wakes = self.useless_wakes.entry(function).or_default();
        *wakes += 1;
        if *wakes > USELESS_WAKES_MAX {
            return violated(
                "sleeps",
                format!("f{function} was woken {wakes} times for nothing"),
            );
        }
        Ok(())
    }

    pub(super) fn succeeded(&mut self, id: RequestId) {
        if self.succeeded.insert(id) && CallNumber::is_callback(id) {
            let call = self.call_mut(id);
            call.has_called_back = true;
            if call.result == ResultProgress::Unread {
                call.result = ResultProgress::Read;
            }
            self.count("callbacks");
        }
    }

    pub(super) fn cancelled(&mut self, id: RequestId) {
        self.call_mut(id).is_cancelled = true;
    }

    pub(super) fn replayed(&mut self, id: RequestId) {
        self.count("replays");
        if CallNumber::is_callback(id) {
            return;
        }

        let call = self.call_mut(id);
        call.has_started = false;
        call.has_called_back = false;
        if call.result != ResultProgress::NotKept {
            call.result = ResultProgress::Awaited;
        }
    }

    /// Returns whether the store must still know the idempotency key of a call.
    pub(super) fn has_key(&self, number: CallNumber) -> bool {
        let call = &self.calls[&number];
        let options = call.request.options.as_ref();
        let is_keyed = options.is_some_and(|options| options.key.is_some());
        is_keyed && !call.is_cancelled && !self.may_discard
    }

    pub(super) fn repeated(&mut self, id: RequestId, reply: Reply) -> Verdict {
        self.count("repeated keys");
        match reply {
            Reply::Duplicate { id: first, .. } if first == id.0 => Ok(()),
            _ => violated("kept", format!("a repeat of {id} gets {reply:?}")),
        }
    }

    pub(super) fn got_result(
        &mut self,
        id: RequestId,
        store: &QueueMachine,
        quota: &QueueQuota,
    ) -> Verdict {
        let call = self.call_mut(id);
        call.result = ResultProgress::Unread;
        let bytes = call.plan.response_bytes;

        let success = store
            .result(id)
            .filter(|result| result.outcome == CallOutcome::Succeeded);
        let body = success.and_then(|result| Some(result.response?.body));
        if body != Some(ResponseContent::Dropped(DropReason::Quota)) {
            return Ok(());
        }

        self.count("dropped bodies");
        let needed_bytes: u64 = store.queues().map(|queue| queue.held.responses.bytes).sum();
        // The bound is generous, so that the oracle need not repeat the arithmetic of shares.
        if needed_bytes + bytes < quota.function_bytes / 8 {
            let problem = format!("{id} loses {bytes} bytes, while only {needed_bytes} are unread");
            return violated("room", problem);
        }
        Ok(())
    }

    pub(super) fn read(&mut self, id: RequestId, store: &QueueMachine) -> Verdict {
        self.call_mut(id).result = ResultProgress::Read;
        if store.result(id).is_none() && !self.may_discard {
            return violated("kept", format!("the unread result of {id} is gone"));
        }
        Ok(())
    }
}

/// Checks of a queue that has come to rest.
impl PromiseOracle {
    /// Checks that each unfinished call has a reason to wait.
    pub(super) fn check_waits(&mut self, store: &QueueMachine) -> Verdict {
        let mut with_unread_results: BTreeSet<usize> = self
            .calls
            .values()
            .filter(|call| call.result == ResultProgress::Unread)
            .filter(|call| store.result(call.plan.number.id()).is_some())
            .map(|call| call.plan.producer)
            .collect();
        let mut with_callbacks = BTreeSet::new();
        for (id, queued) in store.requests() {
            if CallNumber::is_callback(id) {
                with_callbacks.insert(queued.client);
                with_unread_results.insert(self.calls[&CallNumber::of(id)].plan.producer);
            }
        }

        for (id, queued) in unfinished(store) {
            // The first call with its ordering key is checked instead.
            if queued.phase == RequestPhase::Blocked {
                continue;
            }

            let call = &self.calls[&CallNumber::of(id)];
            if call.has_started || CallNumber::is_callback(id) {
                return stalled(id, &queued, "its call has started");
            }
            let shares_callbacks = call
                .callback_client()
                .is_some_and(|client| with_callbacks.contains(&client));
            if !with_unread_results.contains(&call.plan.producer) && !shares_callbacks {
                return stalled(id, &queued, "its client has no unread result");
            }
            self.count("waits for a reader");
        }
        Ok(())
    }

    pub(super) fn check_drained(&self, store: &QueueMachine) -> Verdict {
        match unfinished(store).next() {
            Some((id, queued)) => stalled(id, &queued, "all results were read"),
            None => Ok(()),
        }
    }

    pub(super) fn check_all_succeeded(&self, store: &QueueMachine) -> Verdict {
        if let Some((id, queued)) = store.requests().first() {
            return stalled(*id, queued, "all dead letters were replayed");
        }
        if self.may_discard {
            return Ok(());
        }

        for call in self.calls.values().filter(|call| !call.is_cancelled) {
            let id = call.plan.number.id();
            let options = call.request.options.as_ref();
            let has_callback = options.is_some_and(|options| options.callback.is_some());

            if !self.succeeded.contains(&id) {
                return violated("kept", format!("{id} is gone without a success"));
            }
            if call.result == ResultProgress::Awaited {
                return violated("kept", format!("{id} has ended without a result"));
            }
            if has_callback && !call.has_called_back {
                return violated("kept", format!("{id} has ended without a callback"));
            }
        }
        Ok(())
    }
}

pub(super) fn check_empty(store: &QueueMachine) -> Verdict {
    if let Some(queue) = store
        .queues()
        .find(|queue| queue.held != QueueHolding::default())
    {
        return violated(
            "empty",
            format!("{} still counts {:?}", queue.id, queue.held),
        );
    }

    for (table, key, _) in store.tables().rows() {
        if !matches!(
            table,
            StateTable::Meta | StateTable::Nodes | StateTable::Functions
        ) {
            return violated("empty", format!("{table:?} still has the row {key:x?}"));
        }
    }
    Ok(())
}

pub(super) fn is_dead(queued: &QueuedRequest) -> bool {
    matches!(queued.phase, RequestPhase::Dead { .. })
}

fn unfinished(store: &QueueMachine) -> impl Iterator<Item = (RequestId, QueuedRequest)> {
    let requests = store.requests().into_iter();
    requests.filter(|(_, queued)| !is_dead(queued))
}

fn stalled(id: RequestId, queued: &QueuedRequest, although: &str) -> Verdict {
    let problem = format!(
        "{id} of {} is {:?} after {} attempts, although {although}",
        queued.client, queued.phase, queued.attempts
    );
    violated("drains", problem)
}
