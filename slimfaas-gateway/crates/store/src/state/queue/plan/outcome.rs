//! The end of a call: its result and its callback.
//!
//! Every call ends through [`Queue::record_outcome`]. It writes the result, queues the callback and
//! settles the key, all in the entry that decides the outcome. The call has reserved the room for
//! these, so only the body of its response can be lost.

use bytes::Bytes;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::hash::stable_hash;
use slimfaas_model::id::{RequestId, RunId};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::{PayloadHead, QueuedBody};

use super::finished::FinishedItem;
use super::room::{QueueAccount, call_bytes};
use super::{Queue, Txn};
use crate::state::jobs::command::RunCallback;
use crate::state::queue::admission::Room;
use crate::state::queue::call::{
    CallExtras, CallOptions, CallOutcome, CallResponse, CallResult, CallbackTarget,
    CarriedResponse, DropReason, Expiry, FinishedEntry, ResponseContent, ResultRetention,
};
use crate::state::queue::command::{Enqueue, Reply, StateEffect};
use crate::state::queue::flow::FlowId;
use crate::state::queue::request::{AttemptEnd, LogPosition, QueuedRequest, RequestPhase};
use crate::state::queue::share::{FinishedKind, QueueHolding, response_charge};
use crate::state::tables::{Result, StateTable, Tables};

/// The callback of a replayed call has an id that is larger by this than that of the former one.
const NEXT_CALLBACK_ID: u128 = 1 << 32;

/// The end of a call, as its result or its callback reports it.
struct CallEnd<'a> {
    id: RequestId,
    source: &'a FunctionId,
    client: ClientId,
    outcome: CallOutcome,
    /// The receiver's own copy of the response.
    response: Option<CallResponse>,
}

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
            // The function goes on working. Freeing the slot would let callers exceed its
            // concurrency limit.
            RequestPhase::Running { .. } | RequestPhase::Accepted { .. } => {
                queued.extras.get_or_insert_default().is_cancelled = true;
                self.record_outcome(txn, id, &mut queued, CallOutcome::Cancelled, None)?;
                txn.put_request(id, &queued)?;
                Ok(Reply::Done)
            }
            RequestPhase::Dead { .. } => Ok(Reply::Stale),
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
        let Some(options) = queued.options() else {
            return Ok(());
        };

        // A key never confirms a call that was discarded before it succeeded.
        match (options.key, outcome) {
            (Some(key), CallOutcome::Succeeded) => {
                self.retain_key(txn.tables, key, queued.client, Expiry::Key(key.digest))?;
            }
            (Some(key), CallOutcome::Cancelled) => self.delete_key(txn.tables, key.digest)?,
            (Some(_), CallOutcome::Failed) | (None, _) => {}
        }
        // A dead letter that is deleted has reported its outcome already.
        if queued.is_dead() && outcome == CallOutcome::Cancelled {
            return Ok(());
        }

        let queue = self.function_mut(queued.function)?;
        let source = queue.id.clone();
        let when_full = queue.policy.when_full;
        let end_for = |receiver| CallEnd {
            id,
            source: &source,
            client: queued.client,
            outcome,
            response: response.map(|response| copy_for(receiver, response)),
        };
        if let Some(retention) = options.result {
            self.store_result(txn, end_for(0), queued, retention)?;
        }
        if let Some(callback) = options.callback.clone() {
            // The queue of callbacks to other servers has no owner but this function.
            if callback.queue.is_part(StoredPart::Callbacks) {
                let callbacks = self.ensure_function(callback.queue.clone());
                self.function_mut(callbacks)?.policy.when_full = when_full;
            }
            self.enqueue_callback(txn, end_for(options.receivers() - 1), callback)?;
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
        mut end: CallEnd<'_>,
        queued: &QueuedRequest,
        retention: ResultRetention,
    ) -> Result<()> {
        let source = end.source;
        self.fit_response(txn, &mut end, source)?;
        let ttl_ms = match self.function_mut(queued.function)?.policy.result_ttl_ms {
            0 => retention.ttl_ms,
            present_ms => present_ms,
        };
        let result = CallResult {
            function: queued.function,
            secret: retention.secret,
            outcome: end.outcome,
            enqueued_ms: queued.enqueued_ms,
            ended_ms: self.meta.clock_ms,
            expires_ms: self.expiry_ms(ttl_ms),
            tries: queued.tries,
            last_attempt: queued.history.last().map(|attempt| attempt.end.clone()),
            response: end.response,
            is_read: false,
            // `put_result` sets this.
            entry: FinishedEntry::default(),
            call_order: queued.order,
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
        // A client need not fetch a result without a body, such as that of a cancelled call.
        if item.kind != FinishedKind::UnreadResult {
            self.remove_unread(tables, &result)?;
        }
        tables.put(StateTable::Results, &id.0, &result.to_row())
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
        self.remove_unread(txn.tables, &result)?;
        self.function_mut(result.function)?.retained.results -= 1;

        if let Some(response) = &result.response {
            for (file_id, file) in response.body.files() {
                txn.release_body(file_id, file)?;
            }
        }
        txn.tables.remove(StateTable::Results, &id.0)
    }

    /// Records that a result has reached its caller, which frees its room.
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

        self.check_room(txn, calls)?;
        self.dispatch(txn, calls.function)?;
        Ok(Reply::Done)
    }

    /// Queues the callback of a run that has ended, unless it has none or has sent it.
    pub(crate) fn call_back_from_run(
        &mut self,
        id: RunId,
        outcome: CallOutcome,
        tables: &mut impl Tables,
        effects: &mut Vec<StateEffect>,
    ) -> Result<()> {
        let Some(callback) = tables.decoded::<RunCallback>(StateTable::JobCallbacks, &id.0)? else {
            return Ok(());
        };
        tables.remove(StateTable::JobCallbacks, &id.0)?;

        let end = CallEnd {
            id: RequestId(id.0),
            source: &callback.job,
            client: callback.client,
            outcome,
            response: None,
        };
        self.enqueue_callback(&mut Txn { tables, effects }, end, *callback.target)
    }

    /// Queues the POST that sends the outcome of a call to its callback target.
    fn enqueue_callback(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        mut end: CallEnd<'_>,
        callback: CallbackTarget,
    ) -> Result<()> {
        self.fit_response(txn, &mut end, &callback.queue)?;
        let content = end.response.as_ref().map(|response| &response.body);
        let (id, body) = match content {
            Some(ResponseContent::Inline(bytes)) => {
                (callback.id, QueuedBody::Inline(bytes.clone()))
            }
            // A body file is named after its request, so the request takes the file's id.
            Some(ResponseContent::Files { ids, file }) => (ids[0], QueuedBody::File(*file)),
            _ => (callback.id, QueuedBody::Inline(Bytes::new())),
        };
        let mut carried = CarriedResponse {
            receiver: receiver_digest(&callback),
            of_call: end.id,
            bytes: 0,
        };
        if !matches!(content, Some(ResponseContent::Dropped(_))) {
            carried.bytes = end.response.as_ref().map_or(0, CallResponse::bytes);
        }

        let owned_headers = callback_headers(&callback, &end);
        let headers: Vec<_> = owned_headers
            .iter()
            .map(|(name, value)| (name.as_str(), &value[..]))
            .collect();
        let request = PayloadHead::new("POST", &callback.target, &headers)
            .internal(callback.is_internal)
            .with_body(&body);

        // No log entry contains this request, so it needs a row, and its position only a length.
        txn.tables.put(StateTable::Requests, &id.0, &request)?;
        let enqueue = Enqueue {
            id,
            client: end.client.passed_on(end.source, &callback.queue),
            function: callback.queue,
            position: LogPosition {
                bytes: request.len() as u64,
                ..LogPosition::default()
            },
            request,
            body_file: content.and_then(ResponseContent::file),
        };
        let bytes = call_bytes(&enqueue, None);
        let extras = Box::new(CallExtras {
            carries: Some(carried),
            ..CallExtras::default()
        });
        self.insert(txn, enqueue, bytes, Some(extras))
    }

    /// Drops the body of a response that has no room in `queue`, and then its headers if necessary.
    fn fit_response(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        end: &mut CallEnd<'_>,
        queue: &FunctionId,
    ) -> Result<()> {
        let Some(response) = &mut end.response else {
            return Ok(());
        };
        let client = end.client.passed_on(end.source, queue);
        let account = QueueAccount::new(Room::Responses, queue, client);

        while response.bytes() > 0 {
            let charge = response_charge(response.bytes(), response.body.file());
            if self.make_room(txn, account, charge.bytes)?.is_none() {
                break;
            }
            if response.body.bytes() == 0 {
                response.headers.clear();
            }
            response.body = ResponseContent::Dropped(DropReason::Quota);
        }

        if matches!(response.body, ResponseContent::Dropped(_))
            && let Some(source) = self.number_of(end.source)
        {
            self.function_mut(source)?.retained.dropped_bodies += 1;
        }
        Ok(())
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

/// Returns the copy of a response for the receiver with this index. The result has the first file.
fn copy_for(receiver: usize, response: &CallResponse) -> CallResponse {
    let mut copy = response.clone();
    if let ResponseContent::Files { ids, .. } = &mut copy.body {
        match ids.get(receiver) {
            Some(&id) => *ids = vec![id],
            None => copy.body = ResponseContent::Dropped(DropReason::NotStored),
        }
    }
    copy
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

fn result_item(id: RequestId, result: &CallResult) -> FinishedItem {
    FinishedItem {
        function: result.function,
        kind: FinishedKind::of_result(result),
        name: id.0,
        holding: QueueHolding::of_result(result),
    }
}

/// Returns the headers of a callback. The `X-` headers are those of OpenFaaS.
fn callback_headers(callback: &CallbackTarget, end: &CallEnd<'_>) -> Vec<(String, Bytes)> {
    let response = end.response.as_ref();
    let content_length = response.map_or(0, |response| response.body.bytes());
    let mut headers = vec![
        header("x-call-id", end.id),
        header("x-function-name", &end.source.name),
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
