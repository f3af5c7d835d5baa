//! The queue of a function, its requests and its dead letters. Times are in RFC 3339.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

/// The response of `GET /async-functions/{name}/queue`. The length of the queue is the sum of
/// `Ready`, `Running`, `Accepted`, `Waiting`, `Delayed` and `Blocked`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct QueueStatus {
    /// Name of the function.
    pub name: String,
    /// Namespace of the function.
    pub namespace: String,
    /// Requests that wait for a slot.
    pub ready: u64,
    /// The part of `Ready` whose clients have no room for further results.
    pub awaiting_room: u64,
    /// Requests that are being delivered.
    pub running: u64,
    /// Requests whose completion the function has yet to report.
    pub accepted: u64,
    /// Requests that wait for a retry.
    pub waiting: u64,
    /// The part of `Waiting` that waits for the retry budget.
    pub postponed: u64,
    /// Requests that wait for their start time.
    pub delayed: u64,
    /// Requests that wait for an earlier one with their ordering key.
    pub blocked: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Number of retained idempotency keys.
    pub idempotency_keys: u64,
    /// Number of retained results.
    pub results: u64,
    /// Size of the queued requests, idempotency keys and results.
    pub bytes: u64,
    /// Size of the dead letters.
    pub dead_bytes: u64,
    /// Maximum number of concurrent deliveries.
    pub slots: u32,
    /// Whether an operator has stopped the deliveries.
    pub paused: bool,
    /// Age of the oldest request that waits for a slot.
    pub oldest_ready_seconds: Option<u64>,
}

/// An item of the response of `GET /async-functions/{name}/clients`: the data that one client holds
/// in a function's queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct QueueClientStatus {
    /// An IPv4 address, or an IPv6 /64 network.
    pub client: String,
    /// Requests that wait for an attempt, or have one in flight.
    pub pending: u64,
    /// Requests that wait for their start time or their ordering key.
    pub deferred: u64,
    /// Number of dead letters.
    pub dead: u64,
    /// Number of retained results.
    pub results: u64,
    /// Number of retained idempotency keys of calls that have succeeded.
    pub idempotency_keys: u64,
    /// Size of all of these.
    pub bytes: u64,
}

/// The state of an asynchronous request.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Display, IntoStaticStr, Serialize, Deserialize, JsonSchema,
)]
pub enum RequestState {
    /// Waits for its start time.
    Delayed,
    /// Waits for an earlier request with its ordering key.
    Blocked,
    /// Waits for a slot of its function.
    Ready,
    /// A gateway is calling the function.
    Running,
    /// The function responded with 202, and will report the completion.
    Accepted,
    /// Waits for a retry.
    Waiting,
    /// A dead letter.
    Dead,
    /// Has ended successfully.
    Succeeded,
    /// Has ended without success.
    Failed,
    /// Was cancelled by its caller or an operator.
    Cancelled,
}

/// The response of `GET /async-functions/{name}/elements/{id}` and `…/dead-letters/{id}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct QueuedRequestStatus {
    /// The `SlimFaas-Element-Id` of the request.
    pub id: String,
    /// The current state.
    pub state: RequestState,
    /// Time at which the request was stored.
    #[schemars(extend("format" = "date-time"))]
    pub enqueued_at: String,
    /// Earliest time of the next attempt, if the request waits for one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub not_before: Option<String>,
    /// Stored size of the request.
    pub bytes: u64,
    /// Number of attempts so far.
    pub tries: u32,
    /// The latest attempts, oldest first.
    pub attempts: Vec<AttemptStatus>,
    /// The HTTP message; only in the response for a single dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<RequestContent>,
    /// The start of the last response's body, as one line of printable text; only in the response
    /// for a single dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_response_body: Option<String>,
}

/// The response of `GET /async-functions/-/elements/{id}`, which searches all queues.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct FoundRequest {
    /// Name of the request's function.
    pub function: String,
    /// Namespace of the request's function.
    pub namespace: String,
    /// The request.
    #[serde(flatten)]
    pub status: QueuedRequestStatus,
}

/// One delivery of a queued request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct AttemptStatus {
    /// Number of the attempt.
    pub try_number: u32,
    /// Start of the attempt.
    #[schemars(extend("format" = "date-time"))]
    pub started_at: String,
    /// End of the attempt.
    #[schemars(extend("format" = "date-time"))]
    pub ended_at: String,
    /// The way in which the attempt ended.
    pub outcome: AttemptOutcome,
    /// HTTP status code, if the function responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The transport error, or the reason why a redirect was not followed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The function's `Retry-After`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_seconds: Option<u64>,
}

/// The way in which an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, Serialize, Deserialize, JsonSchema)]
pub enum AttemptOutcome {
    /// The function sent a complete response.
    Status,
    /// No complete response arrived in time.
    TimedOut,
    /// The request could not be sent, or the connection broke.
    Failed,
    /// The gateway returned the request to the queue without an outcome.
    Returned,
    /// The gateway that made the attempt is gone.
    GatewayLost,
    /// The completion report after a 202 timed out.
    NoCallback,
    /// The function reported a failure after its 202.
    CallbackFailed,
    /// The function reported success after its 202.
    CalledBack,
    /// The request was not sent, because its caller may no longer send it.
    Denied,
}

/// The HTTP message of a dead letter, with credentials redacted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RequestContent {
    /// HTTP method.
    pub method: String,
    /// Request target within the function.
    pub path_and_query: String,
    /// Name and value of each header.
    pub headers: Vec<(String, String)>,
    /// Size of the whole body.
    pub body_bytes: u64,
    /// The start of the body, if it is text.
    pub body: Option<String>,
}

/// The response of `GET /async-functions/{name}/dead-letters`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct DeadLetterPage<Item = QueuedRequestStatus> {
    /// The dead letters, oldest first.
    pub dead_letters: Vec<Item>,
    /// The value of `?after=` for the next page.
    pub next: Option<u64>,
}

/// The response of the routes that purge a queue, or replay or delete all of its dead letters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ChangedCount {
    /// Number of affected requests, results and idempotency keys.
    pub changed: u64,
}
