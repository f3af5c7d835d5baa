//! The report on a published event.

use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

/// The response to a publisher that sends `Prefer: return=representation`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PublishReport {
    /// Name of the event.
    pub event: String,
    /// False if some deliveries were still running when the publisher's wait ended.
    pub complete: bool,
    /// The deliveries that have ended.
    pub deliveries: Vec<DeliveryReport>,
}

/// The delivery of an event to one target. Names that the publisher may not see are omitted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeliveryReport {
    /// Name of the subscribed function.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub function: Option<String>,
    /// Namespace of the subscribed function.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// A replica's name, or an external address without its path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The way in which the delivery ended.
    pub outcome: DeliveryOutcome,
    /// Id of the queued call of a stored event, unless the event repeats an earlier one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// True if the delivery failed, and may succeed if the event is published again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub transient: bool,
    /// HTTP status code, if the target responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The reason why a redirect was not followed, with its `Location`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Number of attempts.
    pub attempts: u32,
    /// Duration of the delivery.
    pub milliseconds: f64,
}

/// The outcome of an event at one of its targets. Metric labels use the same names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, IntoStaticStr, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum DeliveryOutcome {
    /// The replica sent a complete response with a status of success.
    Delivered,
    /// The event is in the queue of a function with a stored subscription.
    Stored,
    /// The replica responded with another status, on the last attempt if that status is retried.
    Refused,
    /// The delivery timed out.
    TimedOut,
    /// The connection attempt failed.
    Unreachable,
    /// The connection was closed before the end of the response.
    Failed,
    /// The function had no replica, and is not woken by events.
    Asleep,
    /// The function was woken but did not become ready in time.
    NotWoken,
    /// The function or the replica was removed meanwhile.
    Gone,
    /// The subscription or the path has become private before the event was delivered.
    Denied,
    /// The gateway shut down.
    #[serde(rename = "cut")]
    #[strum(serialize = "cut")]
    Aborted,
}

impl DeliveryOutcome {
    /// Returns whether the subscriber has the event, or is certain to get it.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Delivered | Self::Stored)
    }
}

/// Returns whether CloudEvents allows `name` for an attribute: lower-case letters and digits.
pub fn is_attribute_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}
