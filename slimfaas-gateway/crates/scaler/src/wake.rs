//! The inbox through which requests and other workers interrupt the scaler's sleep.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use tokio::sync::Notify;

/// Notifies the scaler that functions are needed. Cheap to clone and to call.
#[derive(Clone)]
pub struct WakeHandle {
    /// The inbox of this gateway's scaler.
    own: Arc<WakeInbox>,
    /// The inboxes of all scalers that read the same registry.
    all: Arc<[Arc<WakeInbox>]>,
}

impl Default for WakeHandle {
    fn default() -> Self {
        let own = Arc::default();
        let all = Arc::from([Arc::clone(&own)]);
        Self { own, all }
    }
}

#[derive(Default)]
struct WakeInbox {
    notify: Notify,
    /// Called functions, deduplicated by their `ScalerSignal`.
    called: Mutex<BTreeSet<FunctionId>>,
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
    /// Creates the handles of `count` gateways that share a registry. A call is announced only
    /// once for a registry, so each handle notifies all their scalers.
    pub fn for_shared_registry(count: usize) -> Vec<Self> {
        let all: Arc<[Arc<WakeInbox>]> = (0..count).map(|_| Arc::default()).collect();
        let handles = all.iter().map(|own| Self {
            own: Arc::clone(own),
            all: Arc::clone(&all),
        });
        handles.collect()
    }

    /// Has the scaler check functions again that wait for a dependency.
    pub fn dependencies_changed(&self) {
        self.own.dependencies_changed.store(true, Ordering::SeqCst);
        self.own.notify.notify_one();
    }

    /// Has the scaler decide for the function, whose counters have changed.
    pub fn notify(&self, function: &Function) {
        // The scaler clears the flag before it reads the counters, so it sees this call either way.
        if function.live.calls.scaler.announce() {
            for inbox in self.all.iter() {
                inbox.called.lock().insert(function.id.clone());
                inbox.notify.notify_one();
            }
        }
    }

    /// Resolves when the inbox has news.
    pub(crate) async fn notified(&self) {
        self.own.notify.notified().await;
    }

    pub(crate) fn take_dependencies_changed(&self) -> bool {
        self.own.dependencies_changed.swap(false, Ordering::SeqCst)
    }

    pub(crate) fn take_called(&self) -> BTreeSet<FunctionId> {
        std::mem::take(&mut self.own.called.lock())
    }
}
