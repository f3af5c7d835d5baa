//! The interface through which requests, the queue and jobs ask for replicas. The scaler implements
//! it.

use slimfaas_platform::clock::Tick;

use crate::view::Function;

/// Notifies the scaler that functions are needed. Idempotent; does not block.
pub trait Wake: Send + Sync + 'static {
    /// Reports a call to a running function, which may wake others, such as its dependencies.
    fn called(&self, function: &Function, at: Tick);

    /// Requests replicas for a function that is needed now.
    fn wake(&self, function: &Function, at: Tick);
}
