//! Dead letters in the format of SlimFaas (.NET). Times are in RFC 3339.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::AsRefStr;

/// One page of `GET /data/dead-letters` or `GET /data/dead-letters/{name}/messages`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
#[schemars(rename = "{Item}Page")]
pub struct CursorPage<Item> {
    /// Time at which the page was read.
    #[schemars(extend("format" = "date-time"))]
    pub captured_at: String,
    /// The items of this page.
    pub items: Vec<Item>,
    /// The value of `?after=` for the next page.
    pub next_cursor: Option<String>,
    /// Index of the last applied log entry.
    pub revision: u64,
}

/// The response of `GET /data/dead-letters/{name}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct DeadLetterSummary {
    /// Whether dead letters are kept.
    pub capture_enabled: bool,
    /// Time at which the summary was read.
    #[schemars(extend("format" = "date-time"))]
    pub captured_at: String,
    /// Number of dead letters.
    pub count: u64,
    /// Name of the function.
    pub function: String,
    /// Whether the function is still deployed.
    pub function_exists: bool,
    /// Retention period of a dead letter.
    pub max_age_seconds: u64,
    /// Maximum number of dead letters.
    pub max_length: u64,
    /// Failure time of the newest dead letter.
    #[schemars(extend("format" = "date-time"))]
    pub newest_failed_at: Option<String>,
    /// Failure time of the oldest dead letter.
    #[schemars(extend("format" = "date-time"))]
    pub oldest_failed_at: Option<String>,
    /// Index of the last applied log entry.
    pub revision: u64,
}

/// The response of `GET /data/dead-letters/{name}/messages/{id}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct DeadLetterMessage {
    /// Time at which the request was stored.
    #[schemars(extend("format" = "date-time"))]
    pub accepted_at: String,
    /// Number of attempts.
    pub attempts: u32,
    /// Time at which the dead letter is deleted.
    #[schemars(extend("format" = "date-time"))]
    pub expires_at: Option<String>,
    /// Time at which the request became a dead letter.
    #[schemars(extend("format" = "date-time"))]
    pub failed_at: Option<String>,
    /// The reason why the request failed.
    pub failure_reason: FailureReason,
    /// Name of the function.
    pub function: String,
    /// The request's id, which it keeps as a dead letter and through replays.
    pub id: String,
    /// HTTP status code of the last attempt.
    pub last_http_status: Option<u16>,
    /// The start of the last response's body, as one line of printable text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_response_body: Option<String>,
    /// Equal to `id`.
    pub original_element_id: String,
    /// Always null, since a replay creates no new request.
    pub replay_of_dead_letter_id: Option<String>,
    /// The HTTP message, unless it is unreadable.
    pub request: Option<DeadLetterRequest>,
    /// Equal to `id`.
    pub root_element_id: String,
}

/// The reason why a request became a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, AsRefStr, Serialize, Deserialize, JsonSchema)]
pub enum FailureReason {
    /// The last allowed attempt got a status that is retried.
    RetriesExhausted,
    /// The function responded with a status that is not retried.
    NonRetryableResponse,
    /// The connection failed, or the delivering gateway was lost.
    TransportError,
    /// The completion report after a 202 timed out.
    CallbackTimeout,
    /// The function reported a failure after its 202.
    CallbackError,
    /// The attempt timed out, or the request expired in the queue.
    DeliveryTimeout,
    /// The request was not sent, because its caller may no longer send it.
    AccessDenied,
}

/// The HTTP message of a dead letter, with credentials redacted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct DeadLetterRequest {
    /// Size of the body in bytes.
    pub body_length: u64,
    /// The value of `Content-Type`.
    pub content_type: Option<String>,
    /// The headers, sorted by name; null in lists.
    pub headers: Option<Vec<HeaderValues>>,
    /// HTTP method.
    pub method: String,
    /// Path within the function; truncated in lists.
    pub path: String,
    /// The query with its `?`; empty in lists.
    pub query_string: String,
}

/// All values of one header.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct HeaderValues {
    /// Name of the header.
    pub key: String,
    /// The values, in the order of the request.
    pub values: Vec<String>,
}

/// The response of `POST /data/dead-letters/{name}/messages/{id}/requeue`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct RequeueReceipt {
    /// The request's id.
    pub dead_letter_id: String,
    /// Equal to `DeadLetterId`.
    pub element_id: String,
    /// Name of the function.
    pub function: String,
    /// Equal to `DeadLetterId`.
    pub original_element_id: String,
}

/// The body of a 409.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct DeadLetterConflict {
    /// The reason why the operation is impossible.
    pub error: String,
}
