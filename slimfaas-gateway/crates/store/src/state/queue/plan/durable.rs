//! Durable calls: idempotency keys, start times, ordering keys, results and callbacks.
//!
//! Every call ends through [`Queue::record_outcome`]. It writes the result, queues the callback and
//! settles the key, all in the entry that decides the outcome.

use bytes::Bytes;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::hash::stable_hash;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::{PayloadHead, QueuedBody};

use super::finished::FinishedItem;
use super::room::{CallStage, NewItem, NewResponse};
use super::{Queue, REQUEST_OVERHEAD_BYTES, Txn, index, stored_bytes};
use crate::state::queue::call::{
    CallExtras, CallOptions, CallOutcome, CallResponse, CallResult, CallbackTarget, DropReason,
    Expiry, FinishedEntry, IdempotencyKey, KEY_BYTES, KeyRecord, ResponseContent, ResponseReceiver,
    ResultRetention,
};
use crate::state::queue::command::{Enqueue, Limit, NewCall, Reply, StateEffect};
use crate::state::queue::flow::FlowId;
use crate::state::queue::request::{AttemptEnd, LogPosition, QueuedRequest, RequestPhase};
use crate::state::queue::share::{Amount, FinishedKind};
use crate::state::tables::{Result, StateTable, TableReader, Tables, pair};

/// Expiries are rounded up to a multiple of this, so that a busy function causes few log entries
/// for them.
const EXPIRY_STEP_MS: u64 = 500;

/// The callback of a replayed call has an id that is larger by this than that of the former one.
const NEXT_CALLBACK_ID: u128 = 1 << 32;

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
        if let Some(callback) = self.empty_callback(&enqueue.function, enqueue.client, &options)
            && let Some(limit) = self.limit_reached(txn.tables, callback)?
        {
            return self.refuse(&enqueue.function, limit);
        }
        if let Some(limit) = self.make_room(txn, self.new_call(&enqueue, bytes))? {
            return self.refuse(&enqueue.function, limit);
        }

        self.insert_durable(txn, enqueue, options, bytes)?;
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

        for (call, position) in calls.into_iter().zip(0..) {
            let key = call.options.as_ref().and_then(|options| options.key);
            if let Some(key) = &key {
                match self.check_key(txn.tables, key, &call.enqueue.function)? {
                    Some(Reply::Duplicate { .. }) => continue,
                    Some(reply) => return Ok(reply),
                    None => {}
                }
            }
            // A proposer that got no reply may submit the same calls again.
            if super::queued_request(txn.tables, call.enqueue.id)?.is_some() {
                continue;
            }

            let bytes = match &call.options {
                Some(options) => durable_bytes(&call.enqueue, options),
                None => stored_bytes(&call.enqueue),
            };
            let item = NewItem {
                siblings,
                ..self.new_call(&call.enqueue, bytes)
            };
            if let Some(limit) = self.limit_reached(txn.tables, item)? {
                return self.refuse_event(&call, position, limit);
            }
            siblings.add_item(bytes);
            admitted.push((call, position, item));
        }

        // Nothing is evicted before every call is known to fit.
        for (call, position, item) in &admitted {
            if let Some(limit) = self.make_room(txn, *item)? {
                return self.refuse_event(call, *position, limit);
            }
        }

        let mut count = 0;
        for (NewCall { enqueue, options }, _, item) in admitted {
            if let Some(options) = options {
                self.insert_durable(txn, enqueue, *options, item.bytes)?;
            } else {
                self.insert(txn, enqueue, item.bytes, None)?;
            }
            count += 1;
        }
        Ok(Reply::Changed { count, more: false })
    }

    fn refuse_event(&mut self, call: &NewCall, position: u32, limit: Limit) -> Result<Reply> {
        match self.refuse(&call.enqueue.function, limit)? {
            Reply::Refused(limit) => Ok(Reply::EventRefused {
                call: position,
                limit,
            }),
            reply => Ok(reply),
        }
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
                entry: None,
            };
            self.put_key(txn.tables, key.digest, record)?;
        }
        Ok(())
    }

    /// Describes the callback of a call without a body, if the call has one. Its room is checked in
    /// advance, since it cannot be rejected when the call ends.
    fn empty_callback(
        &self,
        source: &FunctionId,
        client: ClientId,
        options: &CallOptions,
    ) -> Option<NewItem> {
        let callback = options.callback.as_ref()?;
        let client = client.passed_on(source, &callback.queue);
        Some(NewItem {
            when_full: callback.policy.when_full,
            ..self.new_item(&callback.queue, client, REQUEST_OVERHEAD_BYTES)
        })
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

    /// Stores a key, which counts as a part of its call until its retention starts.
    fn put_key(
        &mut self,
        tables: &mut impl Tables,
        digest: [u8; 16],
        record: KeyRecord,
    ) -> Result<()> {
        self.function_mut(record.function)?.retained.keys += 1;
        tables.put(StateTable::Keys, &digest, &record.to_row())
    }

    /// Returns the reply to a request of a job whose key is known, or has no room.
    pub(crate) fn check_job_key(
        &mut self,
        tables: &impl TableReader,
        key: &IdempotencyKey,
        job: &FunctionId,
        client: ClientId,
    ) -> Result<Option<Reply>> {
        let keys = job_keys(job);
        if let Some(reply) = self.check_key(tables, key, &keys)? {
            return Ok(Some(reply));
        }

        let limit = self.limit_reached(tables, self.new_item(&keys, client, KEY_BYTES))?;
        Ok(limit.map(Reply::Refused))
    }

    /// Stores the key of the run or schedule with this id, which `client` has requested.
    pub(crate) fn put_job_key(
        &mut self,
        tables: &mut impl Tables,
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
            entry: None,
        };
        self.put_key(tables, key.digest, record)?;
        self.retain_key(tables, key, client, Expiry::JobKey(key))
    }

    /// Starts the retention of a key, after which `expiry` runs. The key is accounted to `client`.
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

        let item = key_item(key.digest, record);
        if let Some(entry) = record.entry {
            self.remove_finished(tables, item, entry)?;
        }
        record.entry = Some(self.add_finished(tables, item, client, due_ms, expiry)?);
        tables.put(StateTable::Keys, &key.digest, &record.to_row())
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
            Expiry::Flow {
                function,
                client,
                receiver,
            } => {
                let flow = FlowId {
                    function,
                    client,
                    receiver,
                };
                self.resume_flow(txn, flow)
            }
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
        self.remove_finished(txn.tables, item, result.entry)?;
        self.function_mut(result.function)?.retained.results -= 1;

        if let Some(response) = &result.response {
            for (file_id, file) in response.body.files() {
                txn.release_body(file_id, file)?;
            }
        }
        txn.tables.remove(StateTable::Results, &id.0)
    }

    /// Records that a result has been fetched, so that it can make room for its client's next ones.
    pub(super) fn mark_read(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
    ) -> Result<Reply> {
        let unread = super::result(txn.tables, id)?.filter(|result| !result.is_read);
        let Some(mut result) = unread else {
            return Ok(Reply::Stale);
        };
        let calls = FlowId {
            function: result.function,
            client: result.entry.client,
            receiver: 0,
        };

        self.remove_finished(txn.tables, result_item(id, &result), result.entry)?;
        result.is_read = true;
        self.put_result(txn.tables, id, result, calls.client)?;

        self.resume_flow(txn, calls)?;
        Ok(Reply::Done)
    }

    pub(super) fn delete_key(&mut self, tables: &mut impl Tables, digest: [u8; 16]) -> Result<()> {
        let Some(record) = key_record(tables, &digest)? else {
            return Ok(());
        };

        if let Some(entry) = record.entry {
            self.remove_finished(tables, key_item(digest, record), entry)?;
        }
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
        let client = record.entry.map(|entry| entry.client);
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
        if reply == Reply::Evicting {
            return Ok(reply);
        }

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

        if queued.is_dead() {
            return Ok(Reply::Stale);
        }
        let function = self.function_mut(queued.function)?.id.clone();
        if let Some(extras) = &queued.extras
            && let Some(callback) = self.empty_callback(&function, queued.client, &extras.options)
            && let Some(limit) = self.make_room(txn, callback)?
        {
            return self.refuse(&function, limit);
        }

        match queued.phase {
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

    /// Records the outcome of a durable call: settles its idempotency key, stores its result, and
    /// queues its callback. The caller writes or deletes the row of `queued`.
    pub(super) fn record_outcome(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        outcome: CallOutcome,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        let Some(extras) = &queued.extras else {
            return Ok(());
        };
        let options = &extras.options;

        // A key never confirms a call that was discarded before it succeeded.
        match (options.key, outcome) {
            (Some(key), CallOutcome::Succeeded) => {
                self.retain_key(txn.tables, key, queued.client, Expiry::Key(key.digest))?;
            }
            (Some(key), CallOutcome::Cancelled) => self.delete_key(txn.tables, key.digest)?,
            (Some(_), CallOutcome::Failed) | (None, _) => {}
        }
        // A dead letter that is deleted has reported its outcome already.
        if queued.is_dead() {
            return Ok(());
        }

        let end = CallEnd {
            id,
            queued,
            outcome,
            response,
        };
        if let Some(retention) = options.result {
            self.store_result(txn, end, retention)?;
        }
        if let Some(callback) = options.callback.clone() {
            self.enqueue_callback(txn, end, callback)?;
        }

        if let Some(extras) = &mut queued.extras {
            prepare_next_outcome(&mut extras.options, outcome);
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
        let result = CallResult {
            function: queued.function,
            secret: retention.secret,
            outcome: end.outcome,
            enqueued_ms: queued.enqueued_ms,
            ended_ms: self.meta.clock_ms,
            expires_ms: self.expiry_ms(retention.ttl_ms),
            tries: queued.tries,
            last_attempt: queued.history.last().map(|attempt| attempt.end.clone()),
            response: self.copy_response(txn, end, ResponseReceiver::Result)?,
            is_read: false,
            // `put_result` sets this.
            entry: FinishedEntry::default(),
        };

        // A row in `Bodies` keeps the response's file from being removed.
        if let Some(response) = &result.response {
            for (id, file) in response.body.files() {
                txn.tables.put(StateTable::Bodies, &id.0, &file.to_row())?;
            }
        }
        self.function_mut(result.function)?.retained.results += 1;
        self.put_result(txn.tables, end.id, result, queued.client)?;

        txn.effects.push(StateEffect::Ended(end.id));
        Ok(())
    }

    /// Writes a result with its timer, and accounts it to `client`.
    fn put_result(
        &mut self,
        tables: &mut impl Tables,
        id: RequestId,
        mut result: CallResult,
        client: ClientId,
    ) -> Result<()> {
        let item = result_item(id, &result);
        let expiry = Expiry::CallResult(id);
        result.entry = self.add_finished(tables, item, client, result.expires_ms, expiry)?;
        tables.put(StateTable::Results, &id.0, &result.to_row())
    }

    /// Queues the request that sends the outcome of a call to its callback target.
    fn enqueue_callback(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        end: CallEnd<'_>,
        callback: CallbackTarget,
    ) -> Result<()> {
        let function = self.function_mut(end.queued.function)?.id.clone();
        let response = self.copy_response(txn, end, ResponseReceiver::Callback)?;
        let extras = Box::new(CallExtras {
            callback_to: Some(receiver_digest(&callback)),
            ..CallExtras::default()
        });

        // No log entry contains this request, so it needs a row.
        let enqueue = callback_request(callback, &function, end, response.as_ref());
        txn.tables
            .put(StateTable::Requests, &enqueue.id.0, &enqueue.request)?;

        let bytes = stored_bytes(&enqueue);
        self.insert(txn, enqueue, bytes, Some(extras))?;
        Ok(())
    }

    /// Returns one receiver's copy of a call's response. A body without room is dropped.
    fn copy_response(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        end: CallEnd<'_>,
        receiver: ResponseReceiver,
    ) -> Result<Option<CallResponse>> {
        let Some(response) = end.response else {
            return Ok(None);
        };
        let copy = NewResponse {
            queued: end.queued,
            call: match end.outcome {
                CallOutcome::Failed => CallStage::Dying,
                CallOutcome::Succeeded | CallOutcome::Cancelled => CallStage::Deleted,
            },
            receiver,
            bytes: response.bytes(),
        };
        let has_room = self.make_room_for_response(txn, copy)?;

        // A dead letter frees nothing, so even the headers of its result need room.
        if !has_room && copy.call == CallStage::Dying && receiver == ResponseReceiver::Result {
            let bytes = response.header_bytes();
            if !self.make_room_for_response(txn, NewResponse { bytes, ..copy })? {
                return Ok(None);
            }
        }

        let body = match &response.body {
            body if !has_room && body.bytes() > 0 => ResponseContent::Dropped(DropReason::Quota),
            ResponseContent::Files { ids, file } => match file_of(end.queued, receiver, ids) {
                Some(id) => ResponseContent::Files {
                    ids: vec![id],
                    file: *file,
                },
                None => ResponseContent::Dropped(DropReason::NotStored),
            },
            body => body.clone(),
        };
        if matches!(body, ResponseContent::Dropped(_)) {
            self.function_mut(end.queued.function)?
                .retained
                .dropped_bodies += 1;
        }

        Ok(Some(CallResponse {
            status: response.status,
            headers: response.headers.clone(),
            body,
        }))
    }
}

/// Changes the options of a call whose row may outlive this outcome. A replayed dead letter has a
/// new result and a new callback, and a cancelled call has none.
fn prepare_next_outcome(options: &mut CallOptions, outcome: CallOutcome) {
    if outcome != CallOutcome::Failed {
        options.key = None;
        options.result = None;
        options.callback = None;
    } else if let Some(callback) = &mut options.callback {
        let id = u128::from_be_bytes(callback.id.0).wrapping_add(NEXT_CALLBACK_ID);
        callback.id = RequestId(id.to_be_bytes());
    }
}

/// Selects a receiver's body file. A response lists one per receiver, the result's first.
fn file_of(
    queued: &QueuedRequest,
    receiver: ResponseReceiver,
    ids: &[RequestId],
) -> Option<RequestId> {
    let follows_result =
        receiver == ResponseReceiver::Callback && queued.has_receiver(ResponseReceiver::Result);
    ids.get(usize::from(follows_result)).copied()
}

/// Returns a digest of the server in a callback's URL, which is never zero. All targets within a
/// function have the same.
fn receiver_digest(callback: &CallbackTarget) -> u64 {
    let mut authority = "";
    if callback.queue.is_part(StoredPart::Callbacks)
        && let Some((_scheme, rest)) = callback.target.split_once("://")
    {
        authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    }
    stable_hash(&[authority.to_ascii_lowercase().as_bytes()]).max(1)
}

/// Returns the bytes that a durable call counts against the limits, with its key and its result.
fn durable_bytes(enqueue: &Enqueue, options: &CallOptions) -> u64 {
    let key_bytes = if options.key.is_some() { KEY_BYTES } else { 0 };
    let options_bytes = options.to_row().len() as u64;
    stored_bytes(enqueue).saturating_add(options_bytes + key_bytes + reserved_bytes(options))
}

/// Returns the room that an unfinished call holds for a result without a response. A dead letter
/// passes it on to its result, which therefore always fits.
pub(super) fn reserved_bytes(options: &CallOptions) -> u64 {
    match options.result {
        Some(_) => result_bytes(None),
        None => 0,
    }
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

fn key_item(digest: [u8; 16], record: KeyRecord) -> FinishedItem {
    FinishedItem {
        function: record.function,
        kind: FinishedKind::Key,
        name: digest,
        bytes: KEY_BYTES,
    }
}

fn result_item(id: RequestId, result: &CallResult) -> FinishedItem {
    let kind = if result.is_read {
        FinishedKind::ReadResult
    } else {
        FinishedKind::UnreadResult
    };
    FinishedItem {
        function: result.function,
        kind,
        name: id.0,
        bytes: result_bytes(result.response.as_ref()),
    }
}

fn result_bytes(response: Option<&CallResponse>) -> u64 {
    REQUEST_OVERHEAD_BYTES + response.map_or(0, CallResponse::bytes)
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
        client: end.queued.client.passed_on(function, &callback.queue),
        function: callback.queue,
        policy: callback.policy,
        request,
        position,
        body_file,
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
