//! Durable calls: idempotency keys, start times, ordering keys, results and callbacks.
//!
//! Every call ends through [`Queue::conclude`], which acts once. It writes the result, queues the
//! callback and starts the retention of the key, all in the entry that decides the outcome.

use bytes::Bytes;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{PayloadHead, QueuedBody};

use super::{Queue, REQUEST_OVERHEAD_BYTES, Txn, index, stored_bytes};
use crate::state::queue::call::{
    CallExtras, CallOptions, CallOutcome, CallResponse, CallResult, CallbackTarget, DropReason,
    Expiry, IdempotencyKey, KEY_BYTES, KeyRecord, ResponseContent, Retained, Retention, Start,
};
use crate::state::queue::command::{Enqueue, Limit, Reply, StateEffect};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::{AttemptEnd, LogPosition, QueuedRequest, RequestPhase};
use crate::state::tables::{Result, StateTable, TableReader, Tables, pair};

/// Expiries are rounded up to a multiple of this, so that a busy function causes few log entries
/// for them.
const EXPIRY_STEP_MS: u64 = 500;

impl Queue {
    pub(super) fn submit(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        enqueue: Enqueue,
        options: CallOptions,
    ) -> Result<Reply> {
        if let Some(reply) = self.check_key(txn.tables, options.key.as_ref(), &enqueue.function)? {
            return Ok(reply);
        }
        let id = enqueue.id;
        if txn
            .tables
            .value(StateTable::QueuedRequests, &id.0)?
            .is_some()
        {
            return Ok(Reply::Done);
        }
        let bytes = stored_bytes(&enqueue).saturating_add(options.to_row().len() as u64);
        let is_deferred =
            options.start != Start::Now || first_in_line(txn.tables, options.ordering)?.is_some();
        if let Some(limit) =
            self.durable_limit_reached(&enqueue.function, &options, bytes, is_deferred)
        {
            return self.refuse(&enqueue.function, limit);
        }
        let (key, secret) = (options.key, options.result.map(|result| result.secret));
        let extras = Box::new(CallExtras {
            options,
            ..CallExtras::default()
        });
        let function = self.insert(txn, enqueue, bytes, Some(extras))?;
        if let Some(IdempotencyKey {
            digest,
            fingerprint,
            ..
        }) = key
        {
            self.put_key(
                txn.tables,
                digest,
                KeyRecord {
                    function,
                    fingerprint,
                    id: id.0,
                    secret,
                },
            )?;
        }
        Ok(Reply::Done)
    }

    fn durable_limit_reached(
        &self,
        function: &FunctionId,
        options: &CallOptions,
        bytes: u64,
        is_deferred: bool,
    ) -> Option<Limit> {
        let key_bytes = options.key.map_or(0, |_| KEY_BYTES);
        let result_bytes = options.result.map_or(0, |_| REQUEST_OVERHEAD_BYTES);
        let retained = if is_deferred { bytes } else { 0 }.saturating_add(key_bytes + result_bytes);
        if is_deferred
            && self.function(function).map_or(0, FunctionQueue::deferred)
                >= self.meta.limits.function_requests
        {
            return Some(Limit::FunctionDeferred);
        }
        if options
            .retention(is_deferred)
            .is_some_and(|kind| retained > self.retained_room(function, kind))
        {
            return Some(Limit::FunctionRetained);
        }
        // The callback cannot be rejected later.
        let of_callback =
            || self.limit_reached(&options.callback.as_ref()?.queue, REQUEST_OVERHEAD_BYTES);
        self.limit_reached(function, bytes.saturating_add(key_bytes))
            .or_else(of_callback)
    }

    fn retained_room(&self, function: &FunctionId, kind: Retention) -> u64 {
        let room =
            |queue: &FunctionQueue| queue.retained_room(kind, &self.meta.limits, self.meta.bytes);
        self.function(function)
            .map_or_else(|| room(&FunctionQueue::default()), room)
    }

    /// Adds or removes the bytes of a key or a result, and returns the function's counters.
    fn charge(&mut self, function: u64, bytes: u64, is_added: bool) -> Result<&mut Retained> {
        let change = |total: &mut u64| {
            *total = if is_added {
                *total + bytes
            } else {
                *total - bytes
            }
        };
        change(&mut self.meta.bytes);
        let queue = self.function_mut(function)?;
        change(&mut queue.bytes);
        change(&mut queue.retained.bytes);
        Ok(&mut queue.retained)
    }
}

/// Idempotency keys, and the expiry of keys and results.
impl Queue {
    /// Returns the reply to a request whose key is known.
    fn check_key(
        &mut self,
        tables: &impl TableReader,
        key: Option<&IdempotencyKey>,
        function: &FunctionId,
    ) -> Result<Option<Reply>> {
        let reply = key.map(|key| known_key(tables, key)).transpose()?.flatten();
        if let (Some(Reply::Duplicate { .. }), Some(number)) = (reply, self.number_of(function)) {
            self.function_mut(number)?.retained.duplicates += 1;
        }
        Ok(reply)
    }

    fn put_key(
        &mut self,
        tables: &mut impl Tables,
        digest: [u8; 16],
        record: KeyRecord,
    ) -> Result<()> {
        self.charge(record.function, KEY_BYTES, true)?.keys += 1;
        tables.put(StateTable::Keys, &digest, &record.to_row())
    }

    /// Returns the reply to a request of a job whose key is known, or has no room.
    pub(crate) fn check_job_key(
        &mut self,
        tables: &impl TableReader,
        key: &IdempotencyKey,
        job: &FunctionId,
    ) -> Result<Option<Reply>> {
        let account = job_keys(job);
        let refused = (self.retained_room(&account, Retention::Key) < KEY_BYTES)
            .then_some(Reply::Refused(Limit::FunctionRetained));
        Ok(self.check_key(tables, Some(key), &account)?.or(refused))
    }

    /// Stores the key of the run or schedule with this id.
    pub(crate) fn put_job_key(
        &mut self,
        tables: &mut impl Tables,
        key: IdempotencyKey,
        job: &FunctionId,
        id: [u8; 16],
    ) -> Result<()> {
        let function = self.number_for(job_keys(job));
        self.put_key(
            tables,
            key.digest,
            KeyRecord {
                function,
                fingerprint: key.fingerprint,
                id,
                secret: None,
            },
        )?;
        self.set_expiry(tables, key.retention_ms, Expiry::JobKey(key))
            .map(drop)
    }

    /// Sets a timer, and returns its time.
    fn set_expiry(
        &mut self,
        tables: &mut impl Tables,
        after_ms: u64,
        expiry: Expiry,
    ) -> Result<u64> {
        let time = self.meta.clock_ms.saturating_add(after_ms);
        let time = time
            .checked_next_multiple_of(EXPIRY_STEP_MS)
            .unwrap_or(time);
        tables
            .put(
                StateTable::Timers,
                &pair(time, self.take_order()),
                &expiry.to_row(),
            )
            .map(|()| time)
    }

    pub(super) fn run_expiry(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        expiry: Expiry,
    ) -> Result<()> {
        match expiry {
            Expiry::CallResult(id) => {
                let Some(result) = super::result(txn.tables, id)? else {
                    return Ok(());
                };
                self.charge(
                    result.function,
                    result_bytes(result.response.as_ref()),
                    false,
                )?
                .results -= 1;
                for (id, file) in result
                    .response
                    .iter()
                    .flat_map(|response| response.body.files())
                {
                    txn.tables.remove(StateTable::Bodies, &id.0)?;
                    txn.effects.push(StateEffect::BodyReleased { id, file });
                }
                txn.tables.remove(StateTable::Results, &id.0)
            }
            Expiry::Key(digest) => {
                let Some(record) = txn.tables.decoded::<KeyRecord>(StateTable::Keys, &digest)?
                else {
                    return Ok(());
                };
                self.charge(record.function, KEY_BYTES, false)?.keys -= 1;
                txn.tables.remove(StateTable::Keys, &digest)
            }
            Expiry::JobKey(key) => {
                let Some(record) = txn
                    .tables
                    .decoded::<KeyRecord>(StateTable::Keys, &key.digest)?
                else {
                    return Ok(());
                };
                let exists = txn.tables.value(StateTable::JobRuns, &record.id)?.is_some();
                let next = if exists {
                    expiry
                } else {
                    Expiry::Key(key.digest)
                };
                self.set_expiry(txn.tables, key.retention_ms.max(1), next)
                    .map(drop)
            }
        }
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
            let is_blocked = first_in_line(txn.tables, Some(key))?.is_some();
            txn.tables
                .put(StateTable::Ordered, &line_key(key, queued.order), &id.0)?;
            if is_blocked {
                return self
                    .enter(txn, id, queued, RequestPhase::Blocked, None)
                    .map(|()| true);
            }
        }
        self.delay(txn, id, queued)
    }

    fn delay(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
    ) -> Result<bool> {
        let due = queued.due_ms();
        if due <= self.meta.clock_ms {
            return Ok(false);
        }
        self.enter(txn, id, queued, RequestPhase::Delayed, Some(due))
            .map(|()| true)
    }

    /// Removes a request from the line of its ordering key, if it is in it, and unblocks the first
    /// one of that line. The caller dispatches.
    pub(super) fn release_ordering(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        queued: &QueuedRequest,
    ) -> Result<()> {
        let Some(key) = queued.ordering() else {
            return Ok(());
        };
        txn.tables
            .remove(StateTable::Ordered, &line_key(key, queued.order))?;
        let Some(id) = first_in_line(txn.tables, Some(key))? else {
            return Ok(());
        };
        let mut next = index::queued_request(txn.tables, id, (StateTable::Ordered, &key))?;
        if next.phase != RequestPhase::Blocked {
            return Ok(());
        }
        self.leave(txn, &mut next)?;
        if self.delay(txn, id, &mut next)? {
            Ok(())
        } else {
            self.enter(txn, id, &mut next, RequestPhase::Ready, None)
        }
    }
}

/// The end of a call.
impl Queue {
    pub(super) fn finish(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        attempt: u32,
        end: AttemptEnd,
        response: &CallResponse,
    ) -> Result<Reply> {
        let reply = self.complete(txn, id, attempt, end, Some(response))?;
        for (id, file) in response.body.files() {
            // If this command was applied before, its files are in use.
            if txn.tables.value(StateTable::Bodies, &id.0)?.is_none() {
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
                self.conclude(txn, id, &mut queued, CallOutcome::Cancelled, None)?;
                txn.tables
                    .put(StateTable::QueuedRequests, &id.0, &queued.to_row())
                    .map(|()| Reply::Done)
            }
            _ => self.delete(txn, id),
        }
    }

    /// Records the outcome of a call, unless it has one. The caller writes or deletes the row of
    /// `queued`.
    pub(super) fn conclude(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        id: RequestId,
        queued: &mut QueuedRequest,
        outcome: CallOutcome,
        response: Option<&CallResponse>,
    ) -> Result<()> {
        let Some(options) = queued.extras.as_mut().map(|extras| &mut extras.options) else {
            return Ok(());
        };
        let (key, retention, callback) = (
            options.key.take(),
            options.result.take(),
            options.callback.take(),
        );
        if let Some(key) = key {
            self.set_expiry(txn.tables, key.retention_ms, Expiry::Key(key.digest))?;
        }
        let (function, receiver) = (
            self.function_mut(queued.function)?.id.clone(),
            usize::from(retention.is_some()),
        );
        if let Some(retention) = retention {
            let response = self.keep(
                queued.function,
                response,
                0,
                self.retained_room(&function, Retention::Bulk),
            )?;
            for (id, file) in response.iter().flat_map(|response| response.body.files()) {
                txn.tables.put(StateTable::Bodies, &id.0, &file.to_row())?;
            }
            self.charge(queued.function, result_bytes(response.as_ref()), true)?
                .results += 1;
            let result = CallResult {
                function: queued.function,
                secret: retention.secret,
                outcome,
                enqueued_ms: queued.enqueued_ms,
                ended_ms: self.meta.clock_ms,
                expires_ms: self.set_expiry(
                    txn.tables,
                    retention.ttl_ms,
                    Expiry::CallResult(id),
                )?,
                tries: queued.tries,
                last_attempt: queued.history.last().map(|attempt| attempt.end.clone()),
                response,
            };
            txn.tables
                .put(StateTable::Results, &id.0, &result.to_row())?;
            txn.effects.push(StateEffect::Ended(id));
        }
        let Some(callback) = callback else {
            return Ok(());
        };
        let used = self
            .function(&callback.queue)
            .map_or(0, |queue| queue.bytes);
        let room = self
            .retained_room(&callback.queue, Retention::Bulk)
            .saturating_sub(used);
        let response = self.keep(queued.function, response, receiver, room)?;
        let (enqueue, extras) = (
            callback_request(callback, &function, id, outcome, response),
            CallExtras::default(),
        );
        txn.tables
            .put(StateTable::Requests, &enqueue.id.0, &enqueue.request)?;
        let bytes = stored_bytes(&enqueue);
        self.insert(
            txn,
            enqueue,
            bytes,
            Some(Box::new(CallExtras {
                is_callback: true,
                ..extras
            })),
        )
        .map(drop)
    }

    /// Returns the response for the receiver with this index, without its body if that exceeds
    /// `room` bytes.
    fn keep(
        &mut self,
        function: u64,
        response: Option<&CallResponse>,
        receiver: usize,
        room: u64,
    ) -> Result<Option<CallResponse>> {
        let Some(response) = response else {
            return Ok(None);
        };
        let body = match &response.body {
            body if body.bytes() > room => ResponseContent::Dropped(DropReason::Quota),
            ResponseContent::Files { ids, file } => match ids.get(receiver) {
                Some(id) => ResponseContent::Files {
                    ids: vec![*id],
                    file: *file,
                },
                None => ResponseContent::Dropped(DropReason::NotStored),
            },
            body => body.clone(),
        };
        self.function_mut(function)?.retained.dropped_bodies +=
            u64::from(matches!(body, ResponseContent::Dropped(_)));
        Ok(Some(CallResponse {
            status: response.status,
            headers: response.headers.clone(),
            body,
        }))
    }
}

/// Returns the reply to a request with this key, if the key is known.
pub(crate) fn known_key(tables: &impl TableReader, key: &IdempotencyKey) -> Result<Option<Reply>> {
    Ok(tables.decoded(StateTable::Keys, &key.digest)?.map(
        |KeyRecord {
             fingerprint,
             id,
             secret,
             ..
         }| {
            if fingerprint == key.fingerprint {
                Reply::Duplicate { id, secret }
            } else {
                Reply::KeyReused
            }
        },
    ))
}

/// Returns the id whose quota the keys of a job use. Callers may invent job names, so a namespace
/// has one.
fn job_keys(job: &FunctionId) -> FunctionId {
    FunctionId::new(&job.namespace, "").part(StoredPart::JobKeys)
}

fn result_bytes(response: Option<&CallResponse>) -> u64 {
    let headers = response
        .iter()
        .flat_map(|response| &response.headers)
        .map(|(_, value)| value.len() as u64);
    REQUEST_OVERHEAD_BYTES
        + headers.sum::<u64>()
        + response.map_or(0, |response| response.body.bytes())
}

fn line_key(key: [u8; 16], order: u64) -> Vec<u8> {
    [&key[..], &order.to_be_bytes()].concat()
}

/// Returns the oldest unfinished request with this ordering key.
fn first_in_line(tables: &impl TableReader, key: Option<[u8; 16]>) -> Result<Option<RequestId>> {
    let Some(key) = key else { return Ok(None) };
    let first = tables
        .first(StateTable::Ordered, &key)?
        .filter(|(found, _)| found.starts_with(&key));
    first
        .map(|(found, value)| index::id_in(StateTable::Ordered, &found, &value))
        .transpose()
}

/// Builds the POST that reports the end of the call `id`. The `X-` headers are those of OpenFaaS.
fn callback_request(
    callback: CallbackTarget,
    function: &FunctionId,
    id: RequestId,
    outcome: CallOutcome,
    response: Option<CallResponse>,
) -> Enqueue {
    let text = |name: &str, value: &dyn ToString| (name.to_owned(), Bytes::from(value.to_string()));
    let mut headers = vec![
        text("x-call-id", &id),
        text("x-function-name", &function.name),
        text("slimfaas-call-state", &outcome.as_str()),
        text(
            "content-length",
            &response
                .as_ref()
                .map_or(0, |response| response.body.bytes()),
        ),
    ];
    headers.extend(
        callback
            .traceparent
            .map(|value| ("traceparent".to_owned(), value)),
    );
    let (mut own_id, mut body, mut body_file) =
        (callback.id, QueuedBody::Inline(Bytes::new()), None);
    if let Some(mut response) = response {
        headers.push(text("x-function-status", &response.status));
        match response.body {
            ResponseContent::Inline(bytes) => body = QueuedBody::Inline(bytes),
            ResponseContent::Files { ids, file } => {
                (own_id, body, body_file) = (
                    ids.first().copied().unwrap_or(own_id),
                    QueuedBody::File(file),
                    Some(file),
                );
            }
            ResponseContent::Dropped(reason) => {
                response.headers = vec![text("slimfaas-body-dropped", &reason.as_str())]
            }
        }
        headers.append(&mut response.headers);
    }
    let headers: Vec<_> = headers
        .iter()
        .map(|(name, value)| (name.as_str(), &value[..]))
        .collect();
    let request = PayloadHead::new("POST", &callback.target, &headers)
        .internal(callback.is_internal)
        .with_body(&body);
    let position = LogPosition {
        bytes: request.len() as u64,
        ..LogPosition::default()
    };
    Enqueue {
        id: own_id,
        function: callback.queue,
        policy: callback.policy,
        request,
        position,
        body_file,
    }
}
