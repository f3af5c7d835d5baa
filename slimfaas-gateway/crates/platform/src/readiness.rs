//! Tracks whether this process should receive traffic. A component holds a blocker while it is not
//! ready.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The readiness state of the process. Clones share it.
#[derive(Clone, Default)]
pub struct Readiness {
    pending: Arc<Mutex<BTreeSet<&'static str>>>,
    impairment: Arc<Mutex<Option<String>>>,
}

/// Keeps the process not ready until dropped.
pub struct ReadinessBlocker {
    name: &'static str,
    readiness: Readiness,
}

impl Readiness {
    /// Blocks readiness until the guard is dropped. `/ready` reports `name` as pending.
    pub fn block(&self, name: &'static str) -> ReadinessBlocker {
        self.pending.lock().insert(name);
        ReadinessBlocker {
            name,
            readiness: self.clone(),
        }
    }

    /// Marks the process as degraded but still serving, with a reason. `None` clears the mark.
    pub fn impair(&self, reason: Option<String>) {
        *self.impairment.lock() = reason;
    }

    /// Returns the reason why the process is degraded, if it is.
    pub fn impairment(&self) -> Option<String> {
        self.impairment.lock().clone()
    }

    /// Returns the blockers' names; empty when ready.
    pub fn pending(&self) -> Vec<&'static str> {
        self.pending.lock().iter().copied().collect()
    }
}

impl Drop for ReadinessBlocker {
    fn drop(&mut self) {
        self.readiness.pending.lock().remove(self.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_once_every_blocker_is_dropped() {
        let readiness = Readiness::default();
        let cluster = readiness.block("cluster");
        let listeners = readiness.block("listeners");
        assert_eq!(readiness.pending(), ["cluster", "listeners"]);

        drop(cluster);
        assert_eq!(readiness.pending(), ["listeners"]);

        drop(listeners);
        assert!(readiness.pending().is_empty());
    }
}
