//! An asynchronous call as its caller sees it. Times are in RFC 3339.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::queue::{AttemptOutcome, RequestState};

/// The response of `GET` and `DELETE /async-calls/{id}.{secret}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct CallStatus {
    /// The `SlimFaas-Element-Id` of the call.
    pub id: String,
    /// The current state.
    pub state: RequestState,
    /// Time at which the call was stored.
    #[schemars(extend("format" = "date-time"))]
    pub enqueued_at: String,
    /// Number of attempts so far.
    pub tries: u32,
    /// Earliest time of the next attempt, if the call waits for one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub not_before: Option<String>,
    /// Outcome of the last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_attempt: Option<AttemptOutcome>,
    /// Time at which the call ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub ended_at: Option<String>,
    /// Time at which the result is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    pub expires_at: Option<String>,
    /// The function's response, if the call has ended with one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<ResultSummary>,
}

/// The function's response to a call, without its content.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ResultSummary {
    /// HTTP status code.
    pub status: u16,
    /// Size of the body, if it was kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_bytes: Option<u64>,
    /// The reason why the body was not kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body_dropped: Option<BodyDropped>,
}

/// The reason why a result has no body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum BodyDropped {
    /// The body exceeds the size limit.
    TooLarge,
    /// The store had no room for it, or has evicted it.
    Quota,
    /// The gateways could not store the body.
    NotStored,
}
