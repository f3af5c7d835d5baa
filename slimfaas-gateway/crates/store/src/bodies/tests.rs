//! Nodes in one process, with real disks, real stores and real peer ports.

mod corruption;
mod failures;
mod lifecycle;

use strum::VariantArray;

use super::{AtomicU64, Bodies, BodyStats, UploadFailure, read};

impl Bodies {
    pub(crate) fn file_count(&self) -> u64 {
        self.0.dir.file_count()
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.0.dir.total_bytes()
    }

    fn count(&self, counter: fn(&BodyStats) -> &AtomicU64) -> u64 {
        read(counter(&self.0.stats))
    }

    fn failures(&self, reason: &str) -> u64 {
        let index = UploadFailure::VARIANTS
            .iter()
            .position(|failure| <&str>::from(failure) == reason)
            .unwrap();
        read(&self.0.stats.failures[index])
    }
}
