//! The interface through which requests, the queue and jobs ask for replicas. The scaler implements it.

use slimfaas_runtime::clock::Tick;

use crate::view::Function;

/// Notifies the scaler that functions are needed. Idempotent; does not block.
pub trait Wake: Send + Sync + 'static {
    /// A function with replicas was called. Others may have to wake with it (`DependsOn`, waking with any).
    fn called(&self, function: &Function, at: Tick);

    /// The function is needed now.
    fn wake(&self, function: &Function, at: Tick);
}
