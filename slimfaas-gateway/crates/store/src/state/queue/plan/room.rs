//! Applies [`admission`](crate::state::queue::admission): stores new calls, and finds room for the
//! responses that results and callbacks keep.

use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::spec::WhenFull;

use super::{Queue, REQUEST_OVERHEAD_BYTES, Txn};
use crate::state::jobs::command::NewRun;
use crate::state::queue::admission::{Room, StoreUsage};
use crate::state::queue::call::{CallExtras, CallOptions, KEY_BYTES};
use crate::state::queue::command::{Enqueue, Limit, NewCall, Reply};
use crate::state::queue::flow::ReadyClass;
use crate::state::queue::request::QueuedRequest;
use crate::state::queue::share::{Amount, QueueHolding};
use crate::state::tables::{Result, StateTable, TableReader, Tables};

/// A client's account in one room of a queue.
#[derive(Clone, Copy)]
pub(super) struct QueueAccount<'a> {
    room: Room,
    queue: &'a FunctionId,
    client: ClientId,
    /// The earlier calls of the same event, which are admitted but not stored yet.
    siblings: Amount,
}

impl<'a> QueueAccount<'a> {
    pub(super) fn new(room: Room, queue: &'a FunctionId, client: ClientId) -> Self {
        Self {
            room,
            queue,
            client,
            siblings: Amount::default(),
        }
    }

    fn of_call(enqueue: &'a Enqueue, siblings: Amount) -> Self {
        Self {
            siblings,
            ..Self::new(Room::Calls, &enqueue.function, enqueue.client)
        }
    }
}

/// New calls.
impl Queue {
    /// Stores a call, unless it is a duplicate or exceeds a limit.
    pub(super) fn submit(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        enqueue: Enqueue,
        options: Option<Box<CallOptions>>,
    ) -> Result<Reply> {
        let call = NewCall { enqueue, options };
        if let Some(reply) = self.check_duplicate(txn.tables, &call)? {
            return Ok(reply);
        }

        let bytes = call_bytes(&call.enqueue, call.options.as_deref());
        let account = QueueAccount::of_call(&call.enqueue, Amount::default());
        if self.has_full_callback_account(txn.tables, &call)? {
            return self.refuse(account, Reply::Refused(Limit::ClientStoreShare));
        }
        if let Some(limit) = self.make_room(txn, account, bytes)? {
            return self.refuse(account, Reply::Refused(limit));
        }

        self.insert_call(txn, call, bytes)?;
        Ok(Reply::Done)
    }

    /// Stores the calls of an event, each for another function, unless one of them exceeds a limit.
    pub(super) fn publish(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        calls: Vec<NewCall>,
    ) -> Result<Reply> {
        let mut admitted = Vec::new();
        let mut siblings = Amount::default();

        for (new, call) in calls.iter().zip(0..) {
            match self.check_duplicate(txn.tables, new)? {
                Some(Reply::KeyReused) => return Ok(Reply::KeyReused),
                Some(_) => continue,
                None => {}
            }

            let bytes = call_bytes(&new.enqueue, new.options.as_deref());
            let account = QueueAccount::of_call(&new.enqueue, siblings);
            let usage = self.usage(txn.tables, account)?.after_eviction();
            if let Some(limit) = usage.limit_reached(&self.meta.limits, bytes) {
                return self.refuse(account, Reply::EventRefused { call, limit });
            }
            siblings = siblings + Amount::item(bytes);
            admitted.push((call, account, bytes));
        }

        // Nothing is evicted before every call is known to fit.
        for &(call, account, bytes) in &admitted {
            if let Some(limit) = self.make_room(txn, account, bytes)? {
                return self.refuse(account, Reply::EventRefused { call, limit });
            }
        }

        let mut count = 0;
        for (call, _, bytes) in admitted {
            self.insert_call(txn, calls[call as usize].clone(), bytes)?;
            count += 1;
        }
        Ok(Reply::Changed { count, more: false })
    }

    /// Returns the reply to a call whose idempotency key is known, or that was proposed before.
    fn check_duplicate(&mut self, tables: &impl Tables, call: &NewCall) -> Result<Option<Reply>> {
        if let Some(key) = call.options.as_ref().and_then(|options| options.key)
            && let Some(reply) = self.check_key(tables, &key, &call.enqueue.function)?
        {
            return Ok(Some(reply));
        }

        let is_stored = tables.contains(StateTable::QueuedRequests, &call.enqueue.id.0)?;
        Ok(is_stored.then_some(Reply::Done))
    }

    fn refuse(&mut self, account: QueueAccount<'_>, refusal: Reply) -> Result<Reply> {
        if self.has_evicted_enough() {
            return Ok(Reply::Evicting);
        }

        if let Some(number) = self.number_of(account.queue) {
            self.function_mut(number)?.totals.refused += 1;
        }
        Ok(refusal)
    }

    fn insert_call(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        call: NewCall,
        bytes: u64,
    ) -> Result<()> {
        let NewCall { enqueue, options } = call;
        let Some(options) = options else {
            return self.insert(txn, enqueue, bytes, None);
        };

        if let Some(key) = options.key {
            let secret = options.result.map(|result| result.secret);
            let function = enqueue.function.clone();
            self.put_key(txn.tables, key, function, enqueue.id.0, secret)?;
        }
        let extras = Box::new(CallExtras {
            options: *options,
            ..CallExtras::default()
        });
        self.insert(txn, enqueue, bytes, Some(extras))
    }

    /// Stores a new request of `bytes` without checking the limits. A plain call has no `extras`.
    pub(super) fn insert(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        enqueue: Enqueue,
        bytes: u64,
        extras: Option<Box<CallExtras>>,
    ) -> Result<()> {
        let function = self.ensure_function(enqueue.function);
        self.function_mut(function)?.totals.enqueued += 1;
        if let Some(file) = enqueue.body_file {
            txn.tables
                .put(StateTable::Bodies, &enqueue.id.0, &file.to_row())?;
        }

        let mut queued = QueuedRequest {
            position: enqueue.position,
            order: self.take_order(),
            function,
            enqueued_ms: self.meta.clock_ms,
            bytes,
            body_file: enqueue.body_file,
            extras,
            client: enqueue.client,
            ..QueuedRequest::default()
        };
        let added = QueueHolding::of_request(&queued);
        self.change_holding(txn.tables, function, queued.client, |held| held + added)?;
        self.admit(txn, enqueue.id, &mut queued)
    }
}

/// Room.
impl Queue {
    /// Evicts data of an account's client until `bytes` fit, if its function allows that. Returns
    /// the limit that they exceed otherwise. Nothing is evicted for an item that can never fit.
    pub(super) fn make_room(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        account: QueueAccount<'_>,
        bytes: u64,
    ) -> Result<Option<Limit>> {
        let limits = self.meta.limits;
        loop {
            let usage = self.usage(txn.tables, account)?;
            let Some(limit) = usage.limit_reached(&limits, bytes) else {
                return Ok(None);
            };
            if let Some(limit) = usage.after_eviction().limit_reached(&limits, bytes) {
                return Ok(Some(limit));
            }

            let function = self.ensure_function(account.queue.clone());
            let kinds = usage.evictable_kinds(&limits, bytes);
            if !self.evict_one(txn, function, account.client, kinds)? {
                return Ok(Some(limit));
            }
        }
    }

    /// Returns whether a call's callback would be charged to another client, whose share is full.
    /// That is the case across namespaces, where the sender's own share would never fill.
    fn has_full_callback_account(
        &mut self,
        tables: &impl TableReader,
        call: &NewCall,
    ) -> Result<bool> {
        let NewCall { enqueue, options } = call;
        let Some(callback) = options.as_ref().and_then(|all| all.callback.as_ref()) else {
            return Ok(false);
        };
        let client = enqueue.client.passed_on(&enqueue.function, &callback.queue);
        if client == enqueue.client {
            return Ok(false);
        }

        let account = QueueAccount::new(Room::Calls, &callback.queue, client);
        let usage = self.usage(tables, account)?;
        Ok(usage.exceeds_store_share(&self.meta.limits, callback.to_row().len() as u64))
    }

    /// Returns the limit that the callback of a new run would exceed now. The room is not reserved,
    /// since the limits of runs bound the callbacks that are still to come.
    pub(crate) fn check_run_callback(
        &mut self,
        tables: &impl TableReader,
        run: &NewRun,
    ) -> Result<Option<Limit>> {
        let Some(callback) = &run.callback else {
            return Ok(None);
        };

        let client = run.share.client.passed_on(&run.job, &callback.queue);
        let account = QueueAccount::new(Room::Calls, &callback.queue, client);
        let usage = self.usage(tables, account)?;
        Ok(usage.limit_reached(&self.meta.limits, callback.to_row().len() as u64))
    }

    /// Returns whether a request must wait for its client's unread results or undelivered callbacks.
    pub(super) fn lacks_room(
        &mut self,
        tables: &impl TableReader,
        queued: &QueuedRequest,
    ) -> Result<bool> {
        let (ReadyClass::NeedsRoom, Some(options)) = (queued.ready_class(), queued.options())
        else {
            return Ok(false);
        };
        let source = self.function_mut(queued.function)?;
        if source.policy.when_full == WhenFull::DropOldest {
            return Ok(false);
        }

        let source = source.id.clone();
        let of_result = options.result.and(Some(&source));
        let of_callback = options.callback.as_ref().map(|callback| &callback.queue);
        for queue in of_result.into_iter().chain(of_callback) {
            let client = queued.client.passed_on(&source, queue);
            let usage = self.usage(tables, QueueAccount::new(Room::Responses, queue, client))?;
            if usage.has_too_many_responses(&self.meta.limits) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn usage(
        &mut self,
        tables: &impl TableReader,
        account: QueueAccount<'_>,
    ) -> Result<StoreUsage> {
        let number = self.number_of(account.queue);
        let queue = number.and_then(|number| self.functions.get(&number));
        let tenant = account.client.tenant(&account.queue.namespace);

        let mut usage = StoreUsage::new(account.room, &self.ledger, queue, tenant, account.client);
        for holding in [&mut usage.store, &mut usage.tenant, &mut usage.elsewhere] {
            holding.calls = holding.calls + account.siblings;
        }
        if let Some(number) = number {
            usage.client = *self.holdings.get_mut(tables, (number, account.client))?;
        }
        Ok(usage)
    }
}

/// Returns the bytes that a call counts against the limits, with the room for what it leaves behind.
pub(super) fn call_bytes(enqueue: &Enqueue, options: Option<&CallOptions>) -> u64 {
    let mut bytes = enqueue.request.len() as u64 + REQUEST_OVERHEAD_BYTES;
    if let Some(options) = options {
        let key_bytes = if options.key.is_some() { KEY_BYTES } else { 0 };
        bytes += options.to_row().len() as u64 + key_bytes + options.reserved_bytes();
    }
    bytes.saturating_add(enqueue.body_file.map_or(0, |file| file.bytes))
}
