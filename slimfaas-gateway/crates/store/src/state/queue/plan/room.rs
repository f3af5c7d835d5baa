//! Applies [`admission`](crate::state::queue::admission) to new calls, and to the responses that results and callbacks keep.

use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::spec::WhenFull;

use super::{Queue, REQUEST_OVERHEAD_BYTES, Txn, missing_function};
use crate::state::queue::admission::{ResponseRoom, StoreUsage};
use crate::state::queue::call::{CallResponse, ResponseReceiver};
use crate::state::queue::command::{Enqueue, Limit};
use crate::state::queue::flow::FlowId;
use crate::state::queue::request::QueuedRequest;
use crate::state::queue::share::Amount;
use crate::state::tables::{Result, TableReader, Tables};

/// Something that a client wants to store in a function's queue.
#[derive(Clone, Copy)]
pub(super) struct NewItem {
    /// The number of the function, unless it has no queue yet.
    pub(super) function: Option<u64>,
    pub(super) tenant: Tenant,
    pub(super) client: ClientId,
    pub(super) bytes: u64,
    pub(super) when_full: WhenFull,
    /// The earlier calls of the same event, which are admitted but not stored yet.
    pub(super) siblings: Amount,
}

/// New calls.
impl Queue {
    /// Describes a call that counts `bytes` against the limits.
    pub(super) fn new_call(&self, enqueue: &Enqueue, bytes: u64) -> NewItem {
        NewItem {
            when_full: enqueue.policy.when_full,
            ..self.new_item(&enqueue.function, enqueue.client, bytes)
        }
    }

    pub(super) fn new_item(&self, function: &FunctionId, client: ClientId, bytes: u64) -> NewItem {
        NewItem {
            function: self.number_of(function),
            tenant: client.tenant(&function.namespace),
            client,
            bytes,
            when_full: WhenFull::Reject,
            siblings: Amount::default(),
        }
    }

    /// Returns the limit that an item exceeds even if its client's evictable data goes.
    pub(super) fn limit_reached(
        &mut self,
        tables: &impl TableReader,
        item: NewItem,
    ) -> Result<Option<Limit>> {
        let usage = self.usage(tables, item)?;
        Ok(self.check(&usage.after_eviction(item.when_full), item))
    }

    /// Evicts data of an item's client until the item fits. Returns the limit that it exceeds
    /// otherwise. Nothing is evicted for an item that can never fit.
    pub(super) fn make_room(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        item: NewItem,
    ) -> Result<Option<Limit>> {
        loop {
            let usage = self.usage(txn.tables, item)?;
            let Some(limit) = self.check(&usage, item) else {
                return Ok(None);
            };

            let least_usage = usage.after_eviction(item.when_full);
            if let Some(limit) = self.check(&least_usage, item) {
                return Ok(Some(limit));
            }
            let Some(function) = item.function else {
                return Ok(Some(limit));
            };
            if !self.evict_one(txn, function, item.client, item.when_full)? {
                return Ok(Some(limit));
            }
        }
    }

    fn check(&self, usage: &StoreUsage, item: NewItem) -> Option<Limit> {
        usage.limit_reached(&self.meta.limits, item.bytes)
    }

    fn usage(&mut self, tables: &impl TableReader, item: NewItem) -> Result<StoreUsage> {
        let queue = item.function.and_then(|number| self.functions.get(&number));
        let stored = self.stored() + item.siblings;

        let mut usage = StoreUsage::new(stored, &self.ledger, queue, item.tenant, item.client);
        usage.tenant.pending = usage.tenant.pending + item.siblings;
        usage.elsewhere.pending = usage.elsewhere.pending + item.siblings;
        if let Some(number) = item.function {
            usage.client = *self.holdings.get_mut(tables, (number, item.client))?;
        }
        Ok(usage)
    }
}

/// One receiver's copy of the response to a call.
#[derive(Clone, Copy)]
pub(super) struct NewResponse<'a> {
    pub(super) queued: &'a QueuedRequest,
    pub(super) call: CallStage,
    pub(super) receiver: ResponseReceiver,
    pub(super) bytes: u64,
}

/// The stage of a call that has a response, which decides whether its own room becomes free.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallStage {
    /// The call is about to be deleted, and still counts in its queue.
    Succeeding,
    Deleted,
    /// The call is detached, and will count in its queue again as a dead letter.
    Dying,
}

/// The step that follows an attempt that has succeeded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SuccessAction {
    /// The call ends. Its response has room, or is dropped.
    End,
    /// The call runs again once there is room for its response.
    Repeat,
    /// The attempt cannot end until a later log entry has made more room.
    ContinueEviction,
}

/// Responses.
impl Queue {
    /// Returns whether a call may start, because its client has room for its response and for those
    /// of its other calls in flight.
    pub(super) fn has_room_for_response(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
    ) -> Result<bool> {
        if queued.receivers() == 0 {
            return Ok(true);
        }

        let flow = *self.flows.get_mut(tables, FlowId::of(queued))?;
        let expected_bytes = match queued.policy.when_full {
            WhenFull::Reject => flow.response_bytes,
            // A body without room is dropped.
            WhenFull::DropOldest => Some(0),
        };

        for receiver in receivers(queued) {
            if expected_bytes.is_some_and(|bytes| replaces(queued, receiver, bytes)) {
                continue;
            }
            let room = self.response_room(tables, queued, receiver, Eviction::Assumed)?;
            if !room.may_start(flow.in_flight + 1, expected_bytes) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Makes room for the response of a call that is succeeding, and learns its size.
    pub(super) fn admit_response(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &QueuedRequest,
        response: Option<&CallResponse>,
    ) -> Result<SuccessAction> {
        let bytes = response.map_or(0, CallResponse::bytes);
        let mut has_room = true;
        for receiver in receivers(queued) {
            let copy = NewResponse {
                queued,
                call: CallStage::Succeeding,
                receiver,
                bytes,
            };
            has_room &= self.make_room_for_response(txn, copy)?;
        }
        if !has_room && self.has_evicted_enough() {
            return Ok(SuccessAction::ContinueEviction);
        }

        let flow = self.flows.get_mut(txn.tables, FlowId::of(queued))?;
        flow.record_response(bytes);

        let policy = &queued.policy;
        let may_repeat = policy.when_full == WhenFull::Reject && !policy.retry_delays_ms.is_empty();
        if may_repeat && !has_room {
            Ok(SuccessAction::Repeat)
        } else {
            Ok(SuccessAction::End)
        }
    }

    /// Evicts data of a call's client until a response fits. Returns whether it does. Nothing is
    /// evicted for a response that can never fit.
    pub(super) fn make_room_for_response(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        response: NewResponse<'_>,
    ) -> Result<bool> {
        let NewResponse {
            queued, receiver, ..
        } = response;

        while !self.fits(txn.tables, response, Eviction::Done)? {
            if !self.fits(txn.tables, response, Eviction::Assumed)? {
                return Ok(false);
            }
            let copy = self.empty_copy(queued, receiver)?;
            let Some(function) = copy.function else {
                return Ok(false);
            };
            if !self.evict_one(txn, function, copy.client, copy.when_full)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn fits(
        &mut self,
        tables: &impl TableReader,
        response: NewResponse<'_>,
        eviction: Eviction,
    ) -> Result<bool> {
        let NewResponse {
            queued,
            call,
            receiver,
            bytes,
        } = response;
        if call != CallStage::Dying && replaces(queued, receiver, bytes) {
            return Ok(true);
        }

        let mut room = self.response_room(tables, queued, receiver, eviction)?;
        if self.empty_copy(queued, receiver)?.function == Some(queued.function) {
            room.free_bytes = match call {
                CallStage::Succeeding => room.free_bytes + queued.bytes,
                CallStage::Deleted => room.free_bytes,
                CallStage::Dying => room.free_bytes.saturating_sub(queued.bytes),
            };
        }
        Ok(room.may_keep(bytes))
    }

    /// Returns the room for one receiver of a call's response.
    fn response_room(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
        receiver: ResponseReceiver,
        eviction: Eviction,
    ) -> Result<ResponseRoom> {
        let copy = self.empty_copy(queued, receiver)?;
        let mut usage = self.usage(tables, copy)?;
        if eviction == Eviction::Assumed {
            usage = usage.after_eviction(copy.when_full);
        }

        let mut held_bytes = match receiver {
            ResponseReceiver::Result => usage.client.results().bytes,
            ResponseReceiver::Callback => usage.client.callbacks.bytes,
        };
        let free_bytes = usage.free_for_responses(&self.meta.limits);

        // Otherwise a client could take most of the store's last room once for each function.
        if usage.queue.total().bytes + free_bytes < self.meta.limits.function_bytes {
            held_bytes += usage.elsewhere.unread_results.bytes + usage.elsewhere.callbacks.bytes;
        }
        Ok(ResponseRoom {
            held_bytes,
            free_bytes,
        })
    }

    /// Describes a receiver's copy of a response, without its size. It has the policy of the queue
    /// that stores it, since the policy of one function never evicts from the queue of another.
    fn empty_copy(&self, queued: &QueuedRequest, receiver: ResponseReceiver) -> Result<NewItem> {
        let function = self.function_by_number(queued.function);
        let source = &function
            .ok_or_else(|| missing_function(queued.function))?
            .id;
        let extras = queued.extras.as_ref();
        let callback = extras.and_then(|extras| extras.options.callback.as_ref());

        let (queue, policy) = match (receiver, callback) {
            (ResponseReceiver::Callback, Some(callback)) => (&callback.queue, &callback.policy),
            _ => (source, &queued.policy),
        };
        Ok(NewItem {
            when_full: policy.when_full,
            ..self.new_item(queue, queued.client.passed_on(source, queue), 0)
        })
    }
}

/// Whether the client's evictable data still takes room.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    /// It counts as gone, since it can go when the room is needed.
    Assumed,
    /// Only what has been evicted is gone.
    Done,
}

fn receivers(queued: &QueuedRequest) -> impl Iterator<Item = ResponseReceiver> {
    let all = ResponseReceiver::ALL.into_iter();
    all.filter(|receiver| queued.has_receiver(*receiver))
}

/// Returns whether a call that succeeds frees the room that a response of `bytes` takes. A callback
/// never replaces its call, since it is stored in another queue.
fn replaces(queued: &QueuedRequest, receiver: ResponseReceiver, bytes: u64) -> bool {
    receiver == ResponseReceiver::Result && bytes + REQUEST_OVERHEAD_BYTES <= queued.bytes
}
