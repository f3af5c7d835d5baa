//! The signals between requests and the worker that transfers permits.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use tokio::sync::Notify;

use crate::allocation::Gateways;

/// This gateway's lease on its permits, and the functions for which it needs more.
pub struct PermitSharing {
    has_peers: AtomicBool,
    /// Tick until which this gateway may use its permits.
    lease_end: AtomicU64,
    shortages: Mutex<BTreeSet<FunctionId>>,
    new_shortage: Notify,
}

impl Default for PermitSharing {
    fn default() -> Self {
        Self {
            has_peers: AtomicBool::new(false),
            lease_end: AtomicU64::new(u64::MAX),
            shortages: Mutex::default(),
            new_shortage: Notify::new(),
        }
    }
}

impl PermitSharing {
    /// Follows the gateways that share the limits. Without peers, shortages are ignored.
    pub fn follow(&self, gateways: &Gateways) {
        let has_peers = gateways.names().len() > 1;
        self.has_peers.store(has_peers, Ordering::Relaxed);
    }

    /// Sets the time until which this gateway may use its permits. Initially there is no end.
    pub fn lease_until(&self, until: Tick) {
        self.lease_end.store(until.0, Ordering::SeqCst);
    }

    /// Returns whether this gateway may use its permits now. Otherwise peers may have taken them
    /// over.
    pub fn has_lease(&self) -> bool {
        Tick::of(clock::now()).0 < self.lease_end.load(Ordering::SeqCst)
    }

    /// Reports that a request is waiting for a permit of the function.
    pub fn note_shortage(&self, function: &FunctionId) {
        if self.has_peers.load(Ordering::Relaxed) {
            self.shortages.lock().insert(function.clone());
            self.new_shortage.notify_one();
        }
    }

    /// Waits for permit shortages and returns the affected functions.
    pub async fn shortages(&self) -> BTreeSet<FunctionId> {
        loop {
            let functions = std::mem::take(&mut *self.shortages.lock());
            if !functions.is_empty() {
                return functions;
            }
            self.new_shortage.notified().await;
        }
    }
}
