//! Reads queues and their requests from the store. All functions block.

use slimfaas_api::queue::{
    DeadLetterPage, FoundRequest, QueueClientStatus, QueueStatus, QueuedRequestStatus, RequestState,
};
use slimfaas_dispatch::queue::store_rejection;
use slimfaas_model::access::credentials::redact_callback;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::RequestPayload;
use slimfaas_proxy::headers::PROVENANCE;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::{RequestRecord, Store};

use super::views::{client_status, last_response_body, request_content, request_status};

/// Maximum number of requests in a list.
const PAGE_SIZE: usize = 100;

pub(super) fn queue_status(store: &Store, function: &FunctionId) -> Result<QueueStatus, Rejection> {
    let oldest = store.oldest_ready_ms(function).map_err(store_rejection)?;
    let queue = store.queue(function).unwrap_or_default();

    Ok(QueueStatus {
        name: function.name.to_string(),
        namespace: function.namespace.to_string(),
        ready: queue.ready,
        awaiting_room: queue.awaiting_room,
        running: queue.running,
        accepted: queue.accepted,
        waiting: queue.waiting + queue.postponed,
        postponed: queue.postponed,
        delayed: queue.retained.delayed,
        blocked: queue.retained.blocked,
        dead: queue.dead,
        idempotency_keys: queue.retained.keys,
        results: queue.retained.results,
        bytes: queue.held.total().bytes - queue.held.dead_letters.bytes,
        dead_bytes: queue.held.dead_letters.bytes,
        slots: queue.slots,
        paused: queue.paused,
        oldest_ready_seconds: oldest.map(|ms| store.time_ms().saturating_sub(ms) / 1000),
    })
}

pub(super) fn clients(
    store: &Store,
    function: &FunctionId,
) -> Result<Vec<QueueClientStatus>, Rejection> {
    let holders = store
        .largest_holders(function, PAGE_SIZE)
        .map_err(store_rejection)?;
    Ok(holders.iter().map(client_status).collect())
}

pub(super) fn deferred(
    store: &Store,
    function: &FunctionId,
) -> Result<Vec<QueuedRequestStatus>, Rejection> {
    let records = store
        .deferred(function, PAGE_SIZE)
        .map_err(store_rejection)?;
    Ok(records.iter().map(request_status).collect())
}

pub(super) fn dead_letters(
    store: &Store,
    function: &FunctionId,
    cursor: u64,
) -> Result<DeadLetterPage, Rejection> {
    let (records, next) = store
        .dead_letters(function, cursor, PAGE_SIZE)
        .map_err(store_rejection)?;
    Ok(DeadLetterPage {
        dead_letters: records.iter().map(request_status).collect(),
        next,
    })
}

/// Returns a dead letter with its HTTP message.
pub(super) fn dead_letter(
    store: &Store,
    function: &FunctionId,
    id: RequestId,
) -> Result<QueuedRequestStatus, Rejection> {
    let record = find_dead(store, function, id)?;

    let mut status = request_status(&record);
    status.last_response_body = last_response_body(&record.queued);
    if let Some(payload) = payload(store, &record)? {
        status.request = Some(request_content(&record.queued, payload));
    }
    Ok(status)
}

pub(super) fn find(
    store: &Store,
    function: &FunctionId,
    id: RequestId,
) -> Result<RequestRecord, Rejection> {
    match store.queued_request(id).map_err(store_rejection)? {
        Some(record) if record.function == *function => Ok(record),
        _ => Err(Rejection::NotFound),
    }
}

pub(in crate::api) fn find_dead(
    store: &Store,
    function: &FunctionId,
    id: RequestId,
) -> Result<RequestRecord, Rejection> {
    let record = find(store, function, id)?;
    if !record.is_dead() {
        return Err(Rejection::NotFound);
    }
    Ok(record)
}

/// Finds a request of any function, including recently completed ones.
pub(super) fn find_anywhere(store: &Store, id: RequestId) -> Result<FoundRequest, Rejection> {
    if let Some(record) = store.queued_request(id).map_err(store_rejection)? {
        return Ok(found_request(&record));
    }

    let record = store.ended(id).ok_or(Rejection::NotFound)?;
    let mut request = found_request(&record);
    request.status.state = RequestState::Succeeded;
    Ok(request)
}

fn found_request(record: &RequestRecord) -> FoundRequest {
    FoundRequest {
        function: record.function.name.to_string(),
        namespace: record.function.namespace.to_string(),
        status: request_status(record),
    }
}

/// Reads the HTTP message of a queued request; `None` if it is gone or unreadable.
pub(in crate::api) fn payload(
    store: &Store,
    record: &RequestRecord,
) -> Result<Option<RequestPayload>, Rejection> {
    let Some(encoded) = store.request(record.id).map_err(store_rejection)? else {
        return Ok(None);
    };
    let Ok(mut payload) = RequestPayload::decode(encoded) else {
        return Ok(None);
    };

    // This entry is the gateway's own note, and no part of the message.
    payload.headers.retain(|(name, _)| name != PROVENANCE);

    // The URLs in a result callback may contain the secrets of its caller.
    if record.queued.is_callback() {
        payload.path_and_query = redact_callback(&payload.path_and_query);
        payload.headers.retain(|(name, _)| name != "location");
    }
    Ok(Some(payload))
}
