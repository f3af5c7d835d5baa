//! Nodes in one process, with real disks, real stores and real peer ports.

mod corruption;
mod failures;
mod lifecycle;

use super::{AtomicU64, Bodies, BodyStats, UploadFailure, read};

impl Bodies {
    /// Returns the number of files and their bytes.
    pub(crate) fn totals(&self) -> (u64, u64) {
        self.0.dir.totals()
    }

    fn count(&self, counter: fn(&BodyStats) -> &AtomicU64) -> u64 {
        read(counter(&self.0.stats))
    }

    fn failures(&self, reason: &str) -> u64 {
        read(
            &self.0.stats.failures[UploadFailure::ALL
                .iter()
                .position(|(_, name)| *name == reason)
                .unwrap()],
        )
    }
}
