//! The headers with which a caller submits work to the store, and the response to a queued call.

use serde_json::{Value, json};

use super::operation::{ApiResponse, boolean, header, string};

/// A request header that steers a call: the name of its component, and its description.
type CallOption = (&'static str, fn() -> Value);

pub(crate) const OPTIONS: [CallOption; 6] = [
    ("SlimFaasIdempotencyKey", idempotency_key),
    ("SlimFaasIdempotencyTtl", idempotency_ttl),
    ("SlimFaasDelay", delay),
    ("SlimFaasNotBefore", not_before),
    ("SlimFaasOrderingKey", ordering_key),
    ("SlimFaasCallbackUrl", callback_url),
];

/// Returns the response to a call that is queued.
pub(crate) fn stored() -> ApiResponse {
    let id = json!({"type": "string", "format": "uuid"});
    let location = "The status URL, if the function keeps results. Keep it secret.";
    let response = ApiResponse::empty("The call is stored.")
        .header("Location", location, string())
        .header("SlimFaas-Element-Id", "The id of the call.", id);
    with_replay_flag(response)
}

fn delay() -> Value {
    header(
        "SlimFaas-Delay",
        "Seconds before the first attempt. External callers get 403 unless \
         SlimFaas/ExternalOptions allows the delay.",
        json!({"type": "number", "minimum": 0, "maximum": 2_592_000}),
    )
}

fn not_before() -> Value {
    header(
        "SlimFaas-Not-Before",
        "Earliest time of the first attempt. External callers get 403 unless \
         SlimFaas/ExternalOptions allows the delay.",
        json!({"type": "string", "format": "date-time"}),
    )
}

fn ordering_key() -> Value {
    header(
        "SlimFaas-Ordering-Key",
        "Calls with the same key run one at a time, in order. External callers get 403 unless \
         SlimFaas/ExternalOptions allows it.",
        json!({"type": "string", "minLength": 1, "maxLength": 255}),
    )
}

fn callback_url() -> Value {
    header(
        "X-Callback-Url",
        "Receives the response, if the function allows this URL.",
        string(),
    )
}

pub(super) fn idempotency_key() -> Value {
    header(
        "Idempotency-Key",
        "Requests with the same key and credentials are stored once. Without credentials, use a \
         random UUID.",
        json!({"type": "string", "minLength": 1, "maxLength": 255}),
    )
}

pub(super) fn idempotency_ttl() -> Value {
    header(
        "SlimFaas-Idempotency-Ttl",
        "Seconds for which the idempotency key is kept.",
        json!({"type": "number", "minimum": 0, "maximum": 86400, "default": 86400}),
    )
}

/// Adds the header that marks the response to a repeated idempotency key.
pub(super) fn with_replay_flag(response: ApiResponse) -> ApiResponse {
    response.header(
        "Idempotent-Replayed",
        "An earlier request has stored it.",
        boolean(),
    )
}
