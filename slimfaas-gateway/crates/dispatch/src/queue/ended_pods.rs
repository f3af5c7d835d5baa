//! Notices the pods that have ended, so that work that they had accepted with 202 is repeated at once.
//!
//! Each gateway reports the ends that it sees, since the one that made an attempt may have restarted.
//! A pod that it has never seen is not reported: its view may lag behind that of its peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::view::Function;

/// The last known state of the functions that have a queue.
#[derive(Default)]
pub(super) struct PodEndTracker {
    known: BTreeMap<FunctionId, Arc<Function>>,
}

impl PodEndTracker {
    /// Records the pods of a function. Returns the instances that have ended since the last call.
    pub(super) fn observe(&mut self, function: &Arc<Function>) -> Vec<Pod> {
        let Some(former) = self.known.insert(function.id.clone(), Arc::clone(function)) else {
            return Vec::new();
        };
        // Most calls follow a change of the queue.
        if Arc::ptr_eq(&former, function) {
            return Vec::new();
        }

        let pods = former.pods.iter();
        pods.filter(|pod| pod.find_end(&function.pods).is_some())
            .cloned()
            .collect()
    }

    pub(super) fn forget(&mut self, id: &FunctionId) {
        self.known.remove(id);
    }
}
