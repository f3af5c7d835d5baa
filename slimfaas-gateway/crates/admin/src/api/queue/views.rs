//! Converts queued requests from the store into the API's models.

use chrono::{DateTime, SecondsFormat};
use slimfaas_api::queue::{
    AttemptOutcome, AttemptStatus, QueueClientStatus, QueuedRequestStatus, RequestContent,
    RequestState,
};
use slimfaas_model::access::credentials::{redact_header, redact_query};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::queue::request::{QueuedBody, RequestPayload};
use slimfaas_store::RequestRecord;
use slimfaas_store::state::queue::request::{
    AttemptEnd, AttemptRecord, QueuedRequest, RequestPhase,
};
use slimfaas_store::state::queue::share::QueueHolding;

/// Maximum size in bytes of the preview of a body.
const PREVIEW_BYTES_MAX: usize = 4096;

pub(super) fn client_status((client, holding): &(ClientId, QueueHolding)) -> QueueClientStatus {
    QueueClientStatus {
        client: client.to_string(),
        pending: holding.pending.count,
        deferred: holding.deferred.count,
        dead: holding.dead_letters.count,
        results: holding.results().count,
        idempotency_keys: holding.keys.count,
        bytes: holding.total().bytes,
    }
}

pub(super) fn request_status(record: &RequestRecord) -> QueuedRequestStatus {
    let queued = &record.queued;
    QueuedRequestStatus {
        id: record.id.to_string(),
        state: request_state(queued.phase),
        enqueued_at: rfc3339(queued.enqueued_ms),
        not_before: not_before(queued),
        bytes: queued.bytes,
        tries: queued.tries,
        attempts: queued.history.iter().map(attempt_status).collect(),
        request: None,
        last_response_body: None,
    }
}

pub(in crate::api) fn request_state(phase: RequestPhase) -> RequestState {
    match phase {
        RequestPhase::Delayed => RequestState::Delayed,
        RequestPhase::Blocked => RequestState::Blocked,
        RequestPhase::Ready => RequestState::Ready,
        RequestPhase::Running { .. } => RequestState::Running,
        RequestPhase::Accepted { .. } => RequestState::Accepted,
        RequestPhase::Waiting | RequestPhase::Postponed => RequestState::Waiting,
        RequestPhase::Dead { .. } => RequestState::Dead,
    }
}

/// Returns the earliest time of the next attempt, if the request waits for one.
pub(in crate::api) fn not_before(queued: &QueuedRequest) -> Option<String> {
    let due_ms = match queued.phase {
        RequestPhase::Delayed | RequestPhase::Waiting => queued.timer_ms?,
        // A blocked request has no timer yet, so this is the time that its caller has named.
        RequestPhase::Blocked if queued.due_ms(0) > queued.enqueued_ms => queued.due_ms(0),
        _ => return None,
    };
    Some(rfc3339(due_ms))
}

fn attempt_status(attempt: &AttemptRecord) -> AttemptStatus {
    let error = match &attempt.end {
        AttemptEnd::Redirected { error, .. } => Some(redact_query(error)),
        AttemptEnd::Failed(error) | AttemptEnd::Denied(error) | AttemptEnd::PodEnded(error) => {
            Some(error.clone())
        }
        _ => None,
    };
    let retry_after_seconds = match attempt.end {
        AttemptEnd::RetryAfter { delay_ms, .. } => Some(delay_ms.div_ceil(1000)),
        _ => None,
    };

    AttemptStatus {
        try_number: attempt.try_number,
        started_at: rfc3339(attempt.started_ms),
        ended_at: rfc3339(attempt.ended_ms),
        outcome: attempt_outcome(&attempt.end),
        status: attempt.end.status(),
        error,
        retry_after_seconds,
    }
}

pub(in crate::api) fn attempt_outcome(end: &AttemptEnd) -> AttemptOutcome {
    match end {
        AttemptEnd::Status(_)
        | AttemptEnd::RetryAfter { .. }
        | AttemptEnd::Redirected { .. }
        | AttemptEnd::AcceptedBy(_)
        | AttemptEnd::AcceptedAsSuccess => AttemptOutcome::Status,
        AttemptEnd::TimedOut => AttemptOutcome::TimedOut,
        AttemptEnd::Failed(_) | AttemptEnd::PodEnded(_) => AttemptOutcome::Failed,
        AttemptEnd::Denied(_) => AttemptOutcome::Denied,
        AttemptEnd::Returned | AttemptEnd::BodyUnavailable | AttemptEnd::Undecided => {
            AttemptOutcome::Returned
        }
        AttemptEnd::PeerLost => AttemptOutcome::GatewayLost,
        AttemptEnd::ReportTimedOut => AttemptOutcome::NoCallback,
        AttemptEnd::ReportedFailure => AttemptOutcome::CallbackFailed,
        AttemptEnd::ReportedSuccess => AttemptOutcome::CalledBack,
    }
}

pub(super) fn request_content(queued: &QueuedRequest, payload: RequestPayload) -> RequestContent {
    // The body of a callback is the result of a call, which only its caller may read.
    let body = if queued.is_callback() {
        None
    } else {
        text_preview(&payload.body)
    };
    let headers = payload
        .headers
        .iter()
        .map(|(name, value)| (name.clone(), redact_header(name, value)))
        .collect();

    RequestContent {
        method: payload.method,
        path_and_query: redact_query(&payload.path_and_query),
        headers,
        body_bytes: body_length(&payload.body),
        body,
    }
}

/// Returns the start of the response that made a request a dead letter, if it had a body.
pub(in crate::api) fn last_response_body(queued: &QueuedRequest) -> Option<String> {
    let line = printable_line(&queued.last_response_start);
    if line.is_empty() { None } else { Some(line) }
}

/// Converts a function's bytes to one line without control characters, which a terminal would
/// execute, and without the characters that reorder text.
fn printable_line(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let is_separator = |character: char| {
        let reorders = matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        );
        reorders || character.is_control() || character.is_whitespace()
    };

    let words: Vec<&str> = text
        .split(is_separator)
        .filter(|word| !word.is_empty())
        .collect();
    words.join(" ")
}

/// Returns the start of a body, unless it is binary or stored as a file.
fn text_preview(body: &QueuedBody) -> Option<String> {
    let QueuedBody::Inline(bytes) = body else {
        return None;
    };
    let start = &bytes[..bytes.len().min(PREVIEW_BYTES_MAX)];
    String::from_utf8(start.to_vec()).ok()
}

pub(in crate::api) fn body_length(body: &QueuedBody) -> u64 {
    match body {
        QueuedBody::Inline(bytes) => bytes.len() as u64,
        QueuedBody::File(file) => file.bytes,
    }
}

/// Formats a time; empty if it is out of range.
pub(in crate::api) fn rfc3339(unix_ms: u64) -> String {
    let unix_ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    match DateTime::from_timestamp_millis(unix_ms) {
        Some(time) => time.to_rfc3339_opts(SecondsFormat::Millis, true),
        None => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_becomes_one_line_that_is_safe_to_print() {
        for (body, expected) in [
            (
                &b"{\n  \"error\": \"no\"\r\n}\n"[..],
                "{ \"error\": \"no\" }",
            ),
            (b"\x1b[2Jgone\x07\xc2\x9b", "[2Jgone"),
            ("a\u{202e}b".as_bytes(), "a b"),
            (b"caf\xc3", "caf\u{fffd}"),
        ] {
            assert_eq!(printable_line(body), expected);
        }
    }
}
