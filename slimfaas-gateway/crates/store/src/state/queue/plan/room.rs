//! Applies [`admission`] to new calls, and to the responses that results and callbacks keep.

use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::spec::WhenFull;

use super::{Queue, REQUEST_OVERHEAD_BYTES, Txn};
use crate::state::queue::admission::{self, ResponseRoom, StoreUsage};
use crate::state::queue::call::ResponseReceiver;
use crate::state::queue::command::{Enqueue, Limit};
use crate::state::queue::flow::FlowId;
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::QueuedRequest;
use crate::state::queue::share::{Amount, QueueHolding};
use crate::state::tables::{Result, TableReader, Tables};

/// Something that a client wants to store in a function's queue.
#[derive(Clone, Copy)]
pub(super) struct NewItem {
    /// The number of the function, unless it has no queue yet.
    pub(super) function: Option<u64>,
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
        let (usage, holding) = self.usage(tables, item.function, item.client)?;
        Ok(self.check(usage.after_eviction(&holding, item.when_full), item))
    }

    /// Evicts data of an item's client until the item fits. Returns the limit that it exceeds
    /// otherwise. Nothing is evicted for an item that can never fit.
    pub(super) fn make_room(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        item: NewItem,
    ) -> Result<Option<Limit>> {
        loop {
            let (usage, holding) = self.usage(txn.tables, item.function, item.client)?;
            let Some(limit) = self.check(usage, item) else {
                return Ok(None);
            };

            let least_usage = usage.after_eviction(&holding, item.when_full);
            if let Some(limit) = self.check(least_usage, item) {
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

    fn check(&self, mut usage: StoreUsage, item: NewItem) -> Option<Limit> {
        usage.store = usage.store + item.siblings;
        let elsewhere =
            || item.siblings + admission::held_in(self.other_queues(item.function), item.client);
        admission::limit_reached(&self.meta.limits, usage, item.bytes, elsewhere)
    }

    fn other_queues(&self, function: Option<u64>) -> impl Iterator<Item = &FunctionQueue> {
        let queues = self.functions.iter();
        let others = queues.filter(move |(number, _)| Some(**number) != function);
        others.map(|(_, queue)| queue)
    }

    fn usage(
        &mut self,
        tables: &impl TableReader,
        function: Option<u64>,
        client: ClientId,
    ) -> Result<(StoreUsage, QueueHolding)> {
        let holding = match function {
            Some(number) => *self.holdings.get_mut(tables, (number, client))?,
            None => QueueHolding::default(),
        };
        let queue = function.and_then(|number| self.function_by_number(number));
        Ok((StoreUsage::new(self.stored(), queue, &holding), holding))
    }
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
        if queued.receivers() == 0 || queued.policy.when_full == WhenFull::DropOldest {
            return Ok(true);
        }

        let flow = *self.flows.get_mut(tables, FlowId::of(queued))?;
        if flow
            .response_bytes
            .is_some_and(|bytes| replaces(queued, bytes))
        {
            return Ok(true);
        }

        for receiver in ResponseReceiver::ALL {
            if let Some(room) = self.response_room(tables, queued, receiver, Eviction::Assumed)?
                && !room.may_start(flow.in_flight + 1, flow.response_bytes)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Evicts data of a call's client until `receiver` has room for a response of `bytes`. Returns
    /// whether it has.
    pub(super) fn make_room_for_response(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &QueuedRequest,
        receiver: ResponseReceiver,
        bytes: u64,
    ) -> Result<bool> {
        if replaces(queued, bytes) {
            return Ok(true);
        }

        loop {
            let room = self.response_room(txn.tables, queued, receiver, Eviction::Done)?;
            if room.is_none_or(|room| room.may_keep(bytes)) {
                return Ok(true);
            }
            let Some(function) = self.receiving_queue(queued, receiver) else {
                return Ok(false);
            };
            if !self.evict_one(txn, function, queued.client, when_full(queued, receiver))? {
                return Ok(false);
            }
        }
    }

    /// Returns the room for one receiver of a call's response, or `None` if the call lacks it.
    fn response_room(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
        receiver: ResponseReceiver,
        eviction: Eviction,
    ) -> Result<Option<ResponseRoom>> {
        if !queued.has_receiver(receiver) {
            return Ok(None);
        }

        let function = self.receiving_queue(queued, receiver);
        let (mut usage, mut holding) = self.usage(tables, function, queued.client)?;
        if eviction == Eviction::Assumed {
            usage = usage.after_eviction(&holding, WhenFull::Reject);
            holding.read_results = Amount::default();
        }

        let mut held_bytes = match receiver {
            ResponseReceiver::Result => holding.results().bytes,
            ResponseReceiver::Callback => holding.callbacks.bytes,
        };
        let free_bytes = usage.free(&self.meta.limits).bytes;

        // Otherwise a client could take most of the store's last room once for each function.
        let is_store_fuller = usage.queue.bytes + free_bytes < self.meta.limits.function_bytes;
        if is_store_fuller {
            for queue in self.other_queues(function) {
                let elsewhere = queue.holders.holding(queued.client);
                held_bytes += elsewhere.unread_results.bytes + elsewhere.callbacks.bytes;
            }
        }
        Ok(Some(ResponseRoom {
            held_bytes,
            free_bytes,
        }))
    }

    /// Returns the number of the queue that stores a receiver's copy of a response, if it exists.
    fn receiving_queue(&self, queued: &QueuedRequest, receiver: ResponseReceiver) -> Option<u64> {
        match receiver {
            ResponseReceiver::Result => Some(queued.function),
            ResponseReceiver::Callback => {
                let callback = queued.extras.as_ref()?.options.callback.as_ref()?;
                self.number_of(&callback.queue)
            }
        }
    }
}

/// Whether results that were read still take room.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Eviction {
    /// They count as gone, since they can go when the room is needed.
    Assumed,
    /// Only those that have been evicted are gone.
    Done,
}

/// Returns the policy of the queue that stores a receiver's copy of a response. The policy of one
/// function never evicts from the queue of another.
fn when_full(queued: &QueuedRequest, receiver: ResponseReceiver) -> WhenFull {
    let extras = queued.extras.as_ref();
    let callback = extras.and_then(|extras| extras.options.callback.as_ref());

    match (receiver, callback) {
        (ResponseReceiver::Callback, Some(callback)) => callback.policy.when_full,
        _ => queued.policy.when_full,
    }
}

/// Returns whether a call frees as much room as a response with a body of `bytes` takes.
fn replaces(queued: &QueuedRequest, bytes: u64) -> bool {
    bytes + REQUEST_OVERHEAD_BYTES <= queued.bytes
}
