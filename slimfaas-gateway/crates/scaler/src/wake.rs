//! The inbox through which requests and other workers interrupt the scaler's sleep.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use tokio::sync::Notify;

/// Notifies the scaler that functions are needed. Cheap to clone and to call.
#[derive(Clone, Default)]
pub struct WakeHandle(Arc<WakeInbox>);

#[derive(Default)]
struct WakeInbox {
    notify: Notify,
    /// Called functions, deduplicated by their `ScalerSignal`.
    called: Mutex<Vec<FunctionId>>,
    dependencies_changed: AtomicBool,
}

impl Wake for WakeHandle {
    fn called(&self, function: &Function, at: Tick) {
        let calls = &function.live.calls;
        calls.note_call(at);

        // The scaler awaits calls that wake something: this function, a dependency, or one that
        // wakes with any.
        if calls.scaler.take_call_awaited() {
            self.notify(function);
        }
    }

    fn wake(&self, function: &Function, at: Tick) {
        function.live.calls.note_call(at);
        self.notify(function);
    }
}

impl WakeHandle {
    /// Has the scaler check functions again that wait for a dependency.
    pub fn dependencies_changed(&self) {
        self.0.dependencies_changed.store(true, Ordering::SeqCst);
        self.0.notify.notify_one();
    }

    /// Has the scaler decide for the function, whose counters have changed.
    pub fn notify(&self, function: &Function) {
        // The scaler clears the flag before it reads the counters, so it sees this call either way.
        if function.live.calls.scaler.announce() {
            self.0.called.lock().push(function.id.clone());
            self.0.notify.notify_one();
        }
    }

    /// Resolves when the inbox has news.
    pub(crate) async fn notified(&self) {
        self.0.notify.notified().await;
    }

    pub(crate) fn take_dependencies_changed(&self) -> bool {
        self.0.dependencies_changed.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn take_called(&self) -> Vec<FunctionId> {
        std::mem::take(&mut self.0.called.lock())
    }
}
