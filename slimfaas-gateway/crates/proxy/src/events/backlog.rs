//! Tracks the undelivered events of each function, so that one that hangs leaves the budgets of
//! events to the others.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::deliveries::CONCURRENCY_MAX;

/// A number of events, and their memory.
#[derive(Clone, Copy, Default)]
pub(super) struct EventUsage {
    pub(super) events: usize,
    pub(super) kib: usize,
}

impl EventUsage {
    /// Returns whether a function with this backlog can receive another event at once.
    pub(super) fn keeps_up(self) -> bool {
        self.events < CONCURRENCY_MAX
    }

    /// Returns whether a function with this backlog holds more than is `free`.
    pub(super) fn exceeds(self, free: Self) -> bool {
        self.events > free.events || self.kib > free.kib
    }
}

/// The backlogs of all functions. An event counts in full for each, since any of them keeps it in
/// memory.
#[derive(Clone, Default)]
pub(super) struct EventBacklogs(Arc<Mutex<HashMap<FunctionId, EventUsage>>>);

impl EventBacklogs {
    pub(super) fn of(&self, function: &FunctionId) -> EventUsage {
        self.0.lock().get(function).copied().unwrap_or_default()
    }

    pub(super) fn add(&self, function: &FunctionId, kib: usize) -> PendingEvent {
        let mut all = self.0.lock();
        let backlog = all.entry(function.clone()).or_default();
        backlog.events += 1;
        backlog.kib += kib;
        PendingEvent {
            backlogs: self.clone(),
            function: function.clone(),
            kib,
        }
    }
}

/// Keeps an event in a function's backlog until it is dropped.
pub(super) struct PendingEvent {
    backlogs: EventBacklogs,
    function: FunctionId,
    kib: usize,
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        let mut all = self.backlogs.0.lock();
        let Some(backlog) = all.get_mut(&self.function) else {
            return;
        };
        backlog.events -= 1;
        backlog.kib -= self.kib;
        if backlog.events == 0 {
            all.remove(&self.function);
        }
    }
}
