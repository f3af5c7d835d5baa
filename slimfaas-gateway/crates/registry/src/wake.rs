//! The interface through which requests, the queue and jobs ask for replicas. The scaler implements
//! it.

use std::sync::Arc;

use slimfaas_platform::clock::Tick;

use crate::view::Function;

/// Notifies the scaler that functions are needed. Idempotent; does not block.
pub trait Wake: Send + Sync + 'static {
    /// Reports a call to a running function, which may wake others, such as its dependencies.
    fn called(&self, function: &Function, at: Tick);

    /// Requests replicas for a function that is needed now.
    fn wake(&self, function: &Function, at: Tick);
}

/// The request that has found a function asleep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakingRequest {
    /// Time of its arrival, in Unix milliseconds.
    pub at: u64,
    text: Arc<str>,
}

impl WakingRequest {
    /// Keeps the printable ASCII characters of a description, up to 255 of them.
    pub fn new(at: u64, text: &str) -> Self {
        let printable = text.chars().filter(|char| matches!(char, ' '..='~'));
        let text: String = printable.take(u8::MAX.into()).collect();
        Self {
            at,
            text: text.into(),
        }
    }

    /// Returns the description, such as `GET /health (curl/8.5.0) from ingress/envoy`.
    pub fn text(&self) -> &str {
        &self.text
    }
}
