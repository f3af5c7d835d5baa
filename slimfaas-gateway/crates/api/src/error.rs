//! The body of an error response.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An error as `application/problem+json` (RFC 9457).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub struct ProblemDetails {
    /// The cause, and what to do about it.
    pub detail: String,
    /// HTTP status code.
    #[serde(default)]
    pub status: u16,
    /// Short summary of the kind of error.
    pub title: Option<String>,
    /// The kind of error, as `urn:slimfaas:problem:{name}`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "type")]
    pub kind: Option<String>,
}
