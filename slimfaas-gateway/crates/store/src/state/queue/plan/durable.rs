//! Durable calls: idempotency keys, start times, ordering keys, results and callbacks.
//!
//! Every call ends through [`Queue::record_outcome`], which acts once. It writes the result, queues
//! the callback and starts the retention of the key, all in the entry that decides the outcome.

use bytes::Bytes;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::{PayloadHead, QueuedBody};

use super::evict::EvictableItem;
use super::{Queue, REQUEST_OVERHEAD_BYTES, Txn, index, pending_work, stored_bytes};
use crate::state::queue::admission::{self, FirstPhase};
use crate::state::queue::call::{
    CallExtras, CallOptions, CallOutcome, CallResponse, CallResult, CallbackTarget, DropReason,
    EVICTABLE_KEY_BYTES, EvictableEntry, Expiry, IdempotencyKey, KEY_BYTES, KeyRecord,
    ResponseContent, ResultRetention, Start,
};
use crate::state::queue::command::{Enqueue, Limit, NewCall, Reply, StateEffect};
use crate::state::queue::eviction;
use crate::state::queue::request::{AttemptEnd, LogPosition, QueuedRequest, RequestPhase};
use crate::state::queue::share::EvictableKind;
use crate::state::tables::{Result, StateTable, TableReader, Tables, pair};

/// Receiver of a copy of a call's response.
#[derive(Clone, Copy)]
enum ResponseReceiver {
    Result,
    CallbackOnly,
    CallbackAfterResult,
}

impl ResponseReceiver {
    /// Selects this receiver's body file. A response lists one per receiver, the result's first.
    fn file_id(self, ids: &[RequestId]) -> Option<&RequestId> {
        match self {
            Self::Result | Self::CallbackOnly => ids.first(),
            Self::CallbackAfterResult => ids.get(1),
        }
    }
}

/// Expiries are rounded up to a multiple of this, so that a busy function causes few log entries
/// for them.
const EXPIRY_STEP_MS: u64 = 500;

/// An evicted result with a body above this size loses only the body at first, so that its caller
/// still learns the outcome.
const LARGE_BODY_BYTES: u64 = 4 << 10;

/// The end of a call, as its result and its callback report it.
#[derive(Clone, Copy)]
struct CallEnd<'a> {
    id: RequestId,
    queued: &'a QueuedRequest,
    outcome: CallOutcome,
    response: Option<&'a CallResponse>,
}

/// Admission and quota.
impl Queue {
    /// Stores a durable call, unless it is a duplicate or exceeds a limit.
    pub(super) fn submit(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        enqueue: Enqueue,
        options: CallOptions,
    ) -> Result<Reply> {
        // The idempotency key may decide the reply, for example for a repeated call.
        if let Some(key) = &options.key
            && let Some(reply) = self.check_key(txn.tables, key, &enqueue.function)?
        {
            return Ok(reply);
        }
        // A proposer that got no reply may submit the same call again.
        let id = enqueue.id;
        if txn.tables.contains(StateTable::QueuedRequests, &id.0)? {
            return Ok(Reply::Done);
        }

        let bytes = durable_bytes(&enqueue, &options);
        let reached_limit = self.durable_limit_reached(txn.tables, &enqueue, &options, bytes)?;
        if let Some(limit) = reached_limit {
            return self.refuse(&enqueue.function, limit);
        }

        self.insert_durable(txn, enqueue, options, bytes)?;
        Ok(Reply::Done)
    }

    /// Stores the calls of an event, unless one of them exceeds a limit. Each call has another
    /// function, so only the limits of the store need to be checked for all of them together.
    pub(super) fn publish(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        calls: Vec<NewCall>,
    ) -> Result<Reply> {
        let mut admitted = Vec::new();
        let mut total_requests = self.work().count;
        let mut total_bytes = self.work().bytes;
        let mut event_bytes: u64 = 0;

        for call in calls {
            let function = &call.enqueue.function;
            let key = call.options.as_ref().and_then(|options| options.key);
            if let Some(key) = &key {
                match self.check_key(txn.tables, key, function)? {
                    Some(Reply::Duplicate { .. }) => continue,
                    Some(reply) => return Ok(reply),
                    None => total_bytes = total_bytes.saturating_add(KEY_BYTES),
                }
            }
            // A proposer that got no reply may submit the same calls again.
            if super::queued_request(txn.tables, call.enqueue.id)?.is_some() {
                continue;
            }

            let (bytes, reached_limit) = self.check_call(txn.tables, &call)?;
            total_requests = total_requests.saturating_add(1);
            total_bytes = total_bytes.saturating_add(bytes);
            if let Some(limit) = reached_limit {
                return self.refuse(function, limit);
            }
            if total_requests > self.meta.limits.total_requests {
                return self.refuse(function, Limit::TotalRequests);
            }
            if total_bytes > self.meta.limits.total_bytes {
                return self.refuse(function, Limit::TotalBytes);
            }
            event_bytes = event_bytes.saturating_add(bytes);
            if self.exceeds_store_share(call.enqueue.client, event_bytes) {
                return self.refuse(function, Limit::ClientShare);
            }
            admitted.push((call, bytes));
        }

        let mut count = 0;
        for (NewCall { enqueue, options }, bytes) in admitted {
            if let Some(options) = options {
                self.insert_durable(txn, enqueue, *options, bytes)?;
            } else {
                self.insert(txn, enqueue, bytes, None)?;
            }
            count += 1;
        }
        Ok(Reply::Changed { count, more: false })
    }

    /// Returns whether the copies of an event together exceed their client's share of the store.
    fn exceeds_store_share(&self, client: ClientId, bytes: u64) -> bool {
        let client_bytes = || admission::client_work_bytes(self.functions(), client);
        client != ClientId::Gateway
            && admission::exceeds_store_share(
                &self.meta.limits,
                self.work(),
                0,
                bytes,
                client_bytes,
            )
    }

    /// Returns the bytes that a call counts against the limits, and the first limit that it would
    /// exceed.
    fn check_call(
        &mut self,
        tables: &impl TableReader,
        call: &NewCall,
    ) -> Result<(u64, Option<Limit>)> {
        let Some(options) = &call.options else {
            let bytes = stored_bytes(&call.enqueue);
            let work = pending_work(call.enqueue.client, bytes);
            let limit = self.limit_or_share_reached(tables, &call.enqueue.function, work)?;
            return Ok((bytes, limit));
        };

        let bytes = durable_bytes(&call.enqueue, options);
        let limit = self.durable_limit_reached(tables, &call.enqueue, options, bytes)?;
        Ok((bytes, limit))
    }

    /// Stores a new durable call and its key without checking the limits.
    fn insert_durable(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        enqueue: Enqueue,
        options: CallOptions,
        bytes: u64,
    ) -> Result<()> {
        let id = enqueue.id;
        let key = options.key;
        let secret = options.result.map(|result| result.secret);
        let extras = Box::new(CallExtras {
            options,
            ..CallExtras::default()
        });
        let function = self.insert(txn, enqueue, bytes, Some(extras))?;

        if let Some(key) = key {
            let record = KeyRecord {
                function,
                fingerprint: key.fingerprint,
                id: id.0,
                secret,
                evictable: None,
            };
            self.put_key(txn.tables, key.digest, record)?;
        }
        Ok(())
    }

    /// Returns the first limit that a new durable call of `bytes` would exceed.
    fn durable_limit_reached(
        &mut self,
        tables: &impl TableReader,
        enqueue: &Enqueue,
        options: &CallOptions,
        bytes: u64,
    ) -> Result<Option<Limit>> {
        let function = &enqueue.function;
        let key_bytes = if options.key.is_some() { KEY_BYTES } else { 0 };
        let mut work = pending_work(enqueue.client, bytes.saturating_add(key_bytes));

        if would_defer(tables, options)? {
            work.phase = FirstPhase::Deferred;
        }
        if let Some(limit) = self.limit_or_share_reached(tables, function, work)? {
            return Ok(Some(limit));
        }

        // The callback cannot be rejected when the call ends, so its queue is checked now.
        let Some(callback) = &options.callback else {
            return Ok(None);
        };
        let empty_callback = pending_work(enqueue.client, REQUEST_OVERHEAD_BYTES);
        self.limit_or_share_reached(tables, &callback.queue, empty_callback)
    }
}

/// Idempotency keys, and the expiry of keys and results.
impl Queue {
    /// Returns the reply to a request whose key is known.
    fn check_key(
        &mut self,
        tables: &impl TableReader,
        key: &IdempotencyKey,
        function: &FunctionId,
    ) -> Result<Option<Reply>> {
        let reply = known_key(tables, key)?;
        if matches!(reply, Some(Reply::Duplicate { .. }))
            && let Some(number) = self.number_of(function)
        {
            self.function_mut(number)?.retained.duplicates += 1;
        }
        Ok(reply)
    }

    /// Stores a key, which counts as work until its retention starts.
    fn put_key(
        &mut self,
        tables: &mut impl Tables,
        digest: [u8; 16],
        record: KeyRecord,
    ) -> Result<()> {
        self.meta.bytes += KEY_BYTES;
        let queue = self.function_mut(record.function)?;
        queue.bytes += KEY_BYTES;
        queue.retained.bytes += KEY_BYTES;
        queue.retained.keys += 1;
        tables.put(StateTable::Keys, &digest, &record.to_row())
    }

    /// Returns the reply to a request of a job whose key is known.
    pub(crate) fn check_job_key(
        &mut self,
        tables: &impl TableReader,
        key: &IdempotencyKey,
        job: &FunctionId,
    ) -> Result<Option<Reply>> {
        self.check_key(tables, key, &job_keys(job))
    }

    /// Stores the key of the run or schedule with this id, which `client` has requested.
    pub(crate) fn put_job_key(
        &mut self,
        tables: &mut impl Tables,
        effects: &mut Vec<StateEffect>,
        key: IdempotencyKey,
        job: &FunctionId,
        id: [u8; 16],
        client: ClientId,
    ) -> Result<()> {
        let function = self.ensure_function(job_keys(job));
        let record = KeyRecord {
            function,
            fingerprint: key.fingerprint,
            id,
            secret: None,
            evictable: None,
        };
        self.put_key(tables, key.digest, record)?;

        self.retain_key(tables, key, client, Expiry::JobKey(key))?;
        self.evict_above_limits(&mut Txn { tables, effects })
    }

    /// Starts the retention of a key, after which `expiry` runs. The key becomes evictable data of
    /// `client`.
    fn retain_key(
        &mut self,
        tables: &mut impl Tables,
        key: IdempotencyKey,
        client: ClientId,
        expiry: Expiry,
    ) -> Result<()> {
        let due_ms = self.expiry_ms(key.retention_ms);
        let Some(mut record) = key_record(tables, &key.digest)? else {
            return Ok(());
        };

        self.refund_key(tables, key.digest, record)?;
        let item = key_item(key.digest, record);
        record.evictable = Some(self.add_evictable(tables, item, client, due_ms, expiry)?);
        tables.put(StateTable::Keys, &key.digest, &record.to_row())
    }

    /// Removes the bytes of a key from the account in which they count.
    fn refund_key(
        &mut self,
        tables: &mut impl Tables,
        digest: [u8; 16],
        record: KeyRecord,
    ) -> Result<()> {
        if let Some(entry) = record.evictable {
            return self.remove_evictable(tables, key_item(digest, record), entry);
        }

        self.meta.bytes -= KEY_BYTES;
        let queue = self.function_mut(record.function)?;
        queue.bytes -= KEY_BYTES;
        queue.retained.bytes -= KEY_BYTES;
        Ok(())
    }

    /// Returns the time at which something expires that is kept for `after_ms`.
    fn expiry_ms(&self, after_ms: u64) -> u64 {
        let exact_ms = self.meta.clock_ms.saturating_add(after_ms);
        exact_ms
            .checked_next_multiple_of(EXPIRY_STEP_MS)
            .unwrap_or(exact_ms)
    }

    /// Sets a timer, and returns its sequence number.
    pub(super) fn put_expiry(
        &mut self,
        tables: &mut impl Tables,
        due_ms: u64,
        expiry: Expiry,
    ) -> Result<u64> {
        let order = self.take_order();
        tables.put(StateTable::Timers, &pair(due_ms, order), &expiry.to_row())?;
        Ok(order)
    }

    pub(super) fn run_expiry(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        expiry: Expiry,
    ) -> Result<()> {
        match expiry {
            Expiry::CallResult(id) => self.delete_result(txn, id),
            Expiry::Key(digest) => self.delete_key(txn.tables, digest),
            Expiry::JobKey(key) => self.renew_job_key(txn.tables, key),
            Expiry::Dispatch { function, .. } => self.dispatch(txn, function),
        }
    }

    pub(super) fn delete_result(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
    ) -> Result<()> {
        let Some(result) = super::result(txn.tables, id)? else {
            return Ok(());
        };

        let item = result_item(id, &result);
        self.remove_evictable(txn.tables, item, result.evictable)?;
        self.function_mut(result.function)?.retained.results -= 1;

        if let Some(response) = &result.response {
            for (file_id, file) in response.body.files() {
                txn.release_body(file_id, file)?;
            }
        }
        txn.tables.remove(StateTable::Results, &id.0)
    }

    /// Deletes a result before it expires. One with a large body is stored again without it.
    pub(super) fn evict_result(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
    ) -> Result<()> {
        let Some(mut result) = super::result(txn.tables, id)? else {
            return Ok(());
        };
        self.delete_result(txn, id)?;

        let queue = self.function_mut(result.function)?;
        if let Some(response) = &mut result.response
            && response.body.bytes() > LARGE_BODY_BYTES
        {
            response.body = ResponseContent::Dropped(DropReason::Quota);
            queue.retained.dropped_bodies += 1;
            let client = result.evictable.client;
            return self.put_result(txn.tables, id, result, client);
        }
        queue.evicted_results += 1;
        Ok(())
    }

    pub(super) fn delete_key(&mut self, tables: &mut impl Tables, digest: [u8; 16]) -> Result<()> {
        let Some(record) = key_record(tables, &digest)? else {
            return Ok(());
        };

        self.refund_key(tables, digest, record)?;
        self.function_mut(record.function)?.retained.keys -= 1;
        tables.remove(StateTable::Keys, &digest)
    }

    /// Keeps a job's key for another period, which is the last one if its run is gone.
    fn renew_job_key(&mut self, tables: &mut impl Tables, key: IdempotencyKey) -> Result<()> {
        let Some(record) = key_record(tables, &key.digest)? else {
            return Ok(());
        };

        let next = if tables.contains(StateTable::JobRuns, &record.id)? {
            Expiry::JobKey(key)
        } else {
            Expiry::Key(key.digest)
        };
        // Without a delay, the timer would be due again within the same command.
        let key = IdempotencyKey {
            retention_ms: key.retention_ms.max(1),
            ..key
        };
        let client = record.evictable.map(|entry| entry.client);
        self.retain_key(tables, key, client.unwrap_or_default(), next)
    }
}

/// Start times and ordering keys.
impl Queue {
    /// Adds a detached request to the line of its ordering key. Returns true if it must wait, and
    /// has entered a phase for that.
    pub(super) fn defer(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<bool> {
        if let Some(key) = queued.ordering() {
            let is_blocked = oldest_with_key(txn.tables, key)?.is_some();
            txn.tables.put(
                StateTable::Ordered,
                &ordered_row_key(key, queued.order),
                &id.0,
            )?;
            if is_blocked {
                self.enter_phase(txn, id, queued, RequestPhase::Blocked, None)?;
                return Ok(true);
            }
        }
        self.delay_if_not_due(txn, id, queued)
    }

    /// Delays a detached request until its start time. Returns false if that has passed.
    fn delay_if_not_due(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<bool> {
        let due = self.start_ms(queued);
        if due <= self.meta.clock_ms {
            return Ok(false);
        }

        self.enter_phase(txn, id, queued, RequestPhase::Delayed, Some(due))?;
        Ok(true)
    }

    /// Removes a request from those that share its ordering key, and unblocks the oldest remaining
    /// one. The caller must dispatch the function's ready requests afterwards.
    pub(super) fn release_ordering(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &QueuedRequest,
    ) -> Result<()> {
        let Some(ordering_key) = queued.ordering() else {
            return Ok(());
        };
        txn.tables.remove(
            StateTable::Ordered,
            &ordered_row_key(ordering_key, queued.order),
        )?;

        let Some(id) = oldest_with_key(txn.tables, ordering_key)? else {
            return Ok(());
        };
        let mut oldest = index::queued_request(txn.tables, id, StateTable::Ordered, &ordering_key)?;
        // If the removed request was not the oldest, the oldest is under way already.
        if oldest.phase != RequestPhase::Blocked {
            return Ok(());
        }

        self.leave_phase(txn, &mut oldest)?;
        let is_delayed = self.delay_if_not_due(txn, id, &mut oldest)?;
        if !is_delayed {
            self.enter_phase(txn, id, &mut oldest, RequestPhase::Ready, None)?;
        }
        Ok(())
    }
}

/// The end of a call.
impl Queue {
    pub(super) fn complete_with_response(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        attempt: u32,
        end: AttemptEnd,
        response: &CallResponse,
    ) -> Result<Reply> {
        let reply = self.complete(txn, id, attempt, end, Some(response))?;

        // Files that no result or callback uses are released. A stale reply does not imply that:
        // this command may have been applied before.
        for (id, file) in response.body.files() {
            if !txn.tables.contains(StateTable::Bodies, &id.0)? {
                txn.effects.push(StateEffect::BodyReleased { id, file });
            }
        }
        Ok(reply)
    }

    pub(super) fn cancel(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
    ) -> Result<Reply> {
        let Some(mut queued) = super::queued_request(txn.tables, id)? else {
            return Ok(Reply::Stale);
        };

        match queued.phase {
            RequestPhase::Dead { .. } => Ok(Reply::Stale),
            // The function goes on working. Freeing the slot would let callers exceed its
            // concurrency limit.
            RequestPhase::Running { .. } | RequestPhase::Accepted { .. } => {
                queued.extras.get_or_insert_default().is_cancelled = true;
                self.record_outcome(txn, id, &mut queued, CallOutcome::Cancelled, None)?;
                txn.put_request(id, &queued)?;
                Ok(Reply::Done)
            }
            _ => self.delete(txn, id),
        }
    }

    /// Records the outcome of a durable call, once: starts the expiry of its idempotency key,
    /// stores its result, and queues its callback. The caller writes or deletes the row of
    /// `queued`.
    pub(super) fn record_outcome(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        outcome: CallOutcome,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        let Some(extras) = &mut queued.extras else {
            return Ok(());
        };

        // The options are taken out, so that a later outcome of the same call records nothing.
        let key = extras.options.key.take();
        let retention = extras.options.result.take();
        let callback = extras.options.callback.take();

        let function = self.function_mut(queued.function)?.id.clone();
        let end = CallEnd {
            id,
            queued,
            outcome,
            response,
        };

        if let Some(key) = key {
            self.retain_key(txn.tables, key, queued.client, Expiry::Key(key.digest))?;
        }
        if let Some(retention) = retention {
            self.store_result(txn, end, retention)?;
        }
        if let Some(callback) = callback {
            let receiver = if retention.is_some() {
                ResponseReceiver::CallbackAfterResult
            } else {
                ResponseReceiver::CallbackOnly
            };
            self.enqueue_callback(txn, &function, end, callback, receiver)?;
        }
        Ok(())
    }

    /// Stores the result of a call until it expires.
    fn store_result(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        end: CallEnd<'_>,
        retention: ResultRetention,
    ) -> Result<()> {
        let queued = end.queued;
        let available_bytes = eviction::result_body_bytes_max(&self.meta.limits, self.work().bytes);
        let response = Self::response_for_receiver(end, ResponseReceiver::Result, available_bytes);
        self.count_dropped_body(queued.function, response.as_ref())?;

        let result = CallResult {
            function: queued.function,
            secret: retention.secret,
            outcome: end.outcome,
            enqueued_ms: queued.enqueued_ms,
            ended_ms: self.meta.clock_ms,
            expires_ms: self.expiry_ms(retention.ttl_ms),
            tries: queued.tries,
            last_attempt: queued.history.last().map(|attempt| attempt.end.clone()),
            response,
            // `put_result` sets this.
            evictable: EvictableEntry::default(),
        };
        self.put_result(txn.tables, end.id, result, queued.client)?;
        txn.effects.push(StateEffect::Ended(end.id));
        Ok(())
    }

    /// Writes a result with its timer, as evictable data of `client`.
    fn put_result(
        &mut self,
        tables: &mut impl Tables,
        id: RequestId,
        mut result: CallResult,
        client: ClientId,
    ) -> Result<()> {
        // A row in `Bodies` keeps the response's file from being removed.
        if let Some(response) = &result.response {
            for (id, file) in response.body.files() {
                tables.put(StateTable::Bodies, &id.0, &file.to_row())?;
            }
        }

        let item = result_item(id, &result);
        let expiry = Expiry::CallResult(id);
        result.evictable = self.add_evictable(tables, item, client, result.expires_ms, expiry)?;

        self.function_mut(result.function)?.retained.results += 1;
        tables.put(StateTable::Results, &id.0, &result.to_row())
    }

    /// Queues the request that sends the outcome of a call to its callback target.
    fn enqueue_callback(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: &FunctionId,
        end: CallEnd<'_>,
        callback: CallbackTarget,
        receiver: ResponseReceiver,
    ) -> Result<()> {
        let available_bytes = self.callback_room(txn.tables, &callback.queue, end)?;
        let response = Self::response_for_receiver(end, receiver, available_bytes);
        self.count_dropped_body(end.queued.function, response.as_ref())?;

        // No log entry contains this request, so it needs a row.
        let enqueue = callback_request(callback, function, end, response.as_ref());
        txn.tables
            .put(StateTable::Requests, &enqueue.id.0, &enqueue.request)?;

        let bytes = stored_bytes(&enqueue);
        let extras = Box::new(CallExtras {
            is_callback: true,
            ..CallExtras::default()
        });
        self.insert(txn, enqueue, bytes, Some(extras))?;
        Ok(())
    }

    /// Returns the size of the largest body that the callback of a call may have.
    fn callback_room(
        &mut self,
        tables: &impl TableReader,
        queue: &FunctionId,
        end: CallEnd<'_>,
    ) -> Result<u64> {
        let body_bytes = end.response.map_or(0, |response| response.body.bytes());
        let work = pending_work(end.queued.client, body_bytes + REQUEST_OVERHEAD_BYTES);
        match self.limit_or_share_reached(tables, queue, work)? {
            Some(_) => Ok(0),
            None => Ok(body_bytes),
        }
    }

    /// Returns one receiver's copy of a call's response. A body above `available_bytes` is dropped.
    fn response_for_receiver(
        end: CallEnd<'_>,
        receiver: ResponseReceiver,
        available_bytes: u64,
    ) -> Option<CallResponse> {
        let response = end.response?;

        let body = match &response.body {
            body if body.bytes() > available_bytes => ResponseContent::Dropped(DropReason::Quota),
            ResponseContent::Files { ids, file } => match receiver.file_id(ids) {
                Some(id) => ResponseContent::Files {
                    ids: vec![*id],
                    file: *file,
                },
                None => ResponseContent::Dropped(DropReason::NotStored),
            },
            body => body.clone(),
        };

        Some(CallResponse {
            status: response.status,
            headers: response.headers.clone(),
            body,
        })
    }

    fn count_dropped_body(&mut self, function: u64, response: Option<&CallResponse>) -> Result<()> {
        let Some(response) = response else {
            return Ok(());
        };

        let queue = self.function_mut(function)?;
        if matches!(response.body, ResponseContent::Dropped(_)) {
            queue.retained.dropped_bodies += 1;
        }
        Ok(())
    }
}

/// Returns the bytes that a durable call counts against the limits.
fn durable_bytes(enqueue: &Enqueue, options: &CallOptions) -> u64 {
    stored_bytes(enqueue).saturating_add(options.to_row().len() as u64)
}

/// Returns the reply to a request with this key, if the key is known.
pub(crate) fn known_key(tables: &impl TableReader, key: &IdempotencyKey) -> Result<Option<Reply>> {
    let Some(record) = key_record(tables, &key.digest)? else {
        return Ok(None);
    };
    if record.fingerprint != key.fingerprint {
        return Ok(Some(Reply::KeyReused));
    }
    Ok(Some(Reply::Duplicate {
        id: record.id,
        secret: record.secret,
    }))
}

fn key_record(tables: &impl TableReader, digest: &[u8; 16]) -> Result<Option<KeyRecord>> {
    tables.decoded(StateTable::Keys, digest)
}

/// Returns the id whose quota the keys of a job use. Callers may invent job names, so a namespace
/// has one.
fn job_keys(job: &FunctionId) -> FunctionId {
    FunctionId::new(&job.namespace, "").part(StoredPart::JobKeys)
}

fn key_item(digest: [u8; 16], record: KeyRecord) -> EvictableItem {
    EvictableItem {
        function: record.function,
        kind: EvictableKind::Key,
        name: digest,
        bytes: EVICTABLE_KEY_BYTES,
    }
}

fn result_item(id: RequestId, result: &CallResult) -> EvictableItem {
    EvictableItem {
        function: result.function,
        kind: EvictableKind::CallResult,
        name: id.0,
        bytes: result_bytes(result.response.as_ref()),
    }
}

fn result_bytes(response: Option<&CallResponse>) -> u64 {
    let Some(response) = response else {
        return REQUEST_OVERHEAD_BYTES;
    };
    let header_bytes: usize = response.headers.iter().map(|(_, value)| value.len()).sum();
    REQUEST_OVERHEAD_BYTES + header_bytes as u64 + response.body.bytes()
}

fn ordered_row_key(key: [u8; 16], order: u64) -> Vec<u8> {
    [&key[..], &order.to_be_bytes()].concat()
}

/// Returns the oldest unfinished request with this ordering key.
fn oldest_with_key(tables: &impl TableReader, key: [u8; 16]) -> Result<Option<RequestId>> {
    match tables.first(StateTable::Ordered, &key)? {
        Some((row_key, value)) if row_key.starts_with(&key) => {
            index::id_in(StateTable::Ordered, &row_key, &value).map(Some)
        }
        _ => Ok(None),
    }
}

/// Returns whether a new call has a start time, or must wait for its ordering key.
fn would_defer(tables: &impl TableReader, options: &CallOptions) -> Result<bool> {
    if options.start != Start::Now {
        return Ok(true);
    }
    match options.ordering {
        Some(key) => Ok(oldest_with_key(tables, key)?.is_some()),
        None => Ok(false),
    }
}

/// Builds the POST that reports the end of a call. `response` is the callback's own copy, whose
/// body may have been dropped.
fn callback_request(
    callback: CallbackTarget,
    function: &FunctionId,
    end: CallEnd<'_>,
    response: Option<&CallResponse>,
) -> Enqueue {
    let (id, body) = match response.map(|response| &response.body) {
        Some(ResponseContent::Inline(bytes)) => (callback.id, QueuedBody::Inline(bytes.clone())),
        Some(ResponseContent::Files { ids, file }) => {
            // A body file is named after its request, so the request takes the file's id.
            let file_id = ids.first().copied().unwrap_or(callback.id);
            (file_id, QueuedBody::File(*file))
        }
        Some(ResponseContent::Dropped(_)) | None => (callback.id, QueuedBody::Inline(Bytes::new())),
    };
    let body_file = match &body {
        QueuedBody::File(file) => Some(*file),
        QueuedBody::Inline(_) => None,
    };

    let owned_headers = callback_headers(&callback, function, end, response);
    let headers: Vec<_> = owned_headers
        .iter()
        .map(|(name, value)| (name.as_str(), &value[..]))
        .collect();
    let request = PayloadHead::new("POST", &callback.target, &headers)
        .internal(callback.is_internal)
        .with_body(&body);

    // No log entry contains this request, so its position has only a length.
    let position = LogPosition {
        bytes: request.len() as u64,
        ..LogPosition::default()
    };
    Enqueue {
        id,
        function: callback.queue,
        policy: callback.policy,
        request,
        position,
        body_file,
        client: end.queued.client,
    }
}

/// Returns the headers of a callback. The `X-` headers are those of OpenFaaS.
fn callback_headers(
    callback: &CallbackTarget,
    function: &FunctionId,
    end: CallEnd<'_>,
    response: Option<&CallResponse>,
) -> Vec<(String, Bytes)> {
    let content_length = response.map_or(0, |response| response.body.bytes());
    let mut headers = vec![
        header("x-call-id", end.id),
        header("x-function-name", &function.name),
        header("slimfaas-call-state", end.outcome.as_str()),
        header("content-length", content_length),
    ];
    headers.extend_from_slice(&callback.context);

    let Some(response) = response else {
        return headers;
    };
    headers.push(header("x-function-status", response.status));

    // The response's headers describe its body, so they are dropped with it.
    if let ResponseContent::Dropped(reason) = response.body {
        headers.push(header("slimfaas-body-dropped", reason.as_str()));
    } else {
        headers.extend_from_slice(&response.headers);
    }
    headers
}

fn header(name: &str, value: impl ToString) -> (String, Bytes) {
    (name.to_owned(), Bytes::from(value.to_string()))
}
