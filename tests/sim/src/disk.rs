//! The faults of a disk, and the effect of a crash on it. A killed process keeps all its writes; a
//! power failure keeps the synced ones, and possibly some of the others, reordered and torn.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;
use slimfaas_store::test_util::disk::{DiskChange, FileContent, SimulatedDisk};

use crate::rng::SharedRng;

/// Disks write sectors of this size atomically.
const SECTOR: usize = 512;

/// The present faults of a pod's disk, which outlast its processes.
#[derive(Clone, Debug)]
pub struct DiskConditions {
    /// Duration of a sync, in milliseconds.
    pub sync_ms: RangeInclusive<u64>,
    /// Simulated millisecond before which no sync returns. Lowering it does not end a sync that
    /// hangs already.
    pub hangs_until_ms: u64,
    pub is_full: bool,
}

impl Default for DiskConditions {
    fn default() -> Self {
        Self {
            sync_ms: 1..=2,
            hangs_until_ms: 0,
            is_full: false,
        }
    }
}

impl DiskConditions {
    /// Draws the duration of a sync that starts at `now_ms`.
    pub fn sync_time(&self, now_ms: u64, rng: &SharedRng) -> Duration {
        let hang_ms = self.hangs_until_ms.saturating_sub(now_ms);
        Duration::from_millis(hang_ms + rng.within(self.sync_ms.clone()))
    }
}

/// The way in which a process ends abruptly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process is killed; the kernel still writes everything.
    Process,
    /// Unsynced writes are lost.
    Power,
    /// Some unsynced writes are lost, and some are torn.
    TornPower,
}

impl Crash {
    /// Returns the disk for the next process. The crashed one can no longer use `disk`.
    pub fn apply(self, disk: &SimulatedDisk, rng: &SharedRng) -> SimulatedDisk {
        disk.fail();
        disk.after_crash(|file| match self {
            Self::Process => file.present.clone(),
            Self::Power => file.durable.clone(),
            Self::TornPower => torn(file, rng),
        })
    }
}

/// Applies a random part of the unsynced writes. Lengths are kept; the file system is not
/// simulated.
fn torn(file: &FileContent, rng: &SharedRng) -> Vec<u8> {
    let mut bytes = file.durable.clone();
    let mut writes = Vec::new();
    for change in &file.unsynced {
        match change {
            DiskChange::Length(_) => change.apply(&mut bytes),
            DiskChange::Bytes(at, data) => writes.push((*at, data)),
        }
    }

    // The order of redb's writes depends on its cache, not on the seed.
    writes.sort_by_key(|(at, _)| *at);
    for (at, data) in writes {
        if rng.chance(0.5) {
            let kept = surviving_length(data.len(), rng);
            DiskChange::Bytes(at, data[..kept].to_vec()).apply(&mut bytes);
        }
    }
    bytes
}

/// Draws how much of a write reaches the disk: all of it, or its first sectors.
fn surviving_length(length: usize, rng: &SharedRng) -> usize {
    let sectors = length.div_ceil(SECTOR);
    if rng.chance(0.7) || sectors < 2 {
        return length;
    }
    rng.sample(|rng| rng.random_range(1..sectors)) * SECTOR
}

#[cfg(test)]
mod tests {
    use slimfaas_store::StorageBackend;

    use super::*;

    fn read(disk: &SimulatedDisk) -> [u8; 1024] {
        let mut bytes = [0; 1024];
        disk.log().read(0, &mut bytes).unwrap();
        bytes
    }

    #[test]
    fn crashes_keep_the_expected_writes() {
        let rng = SharedRng::new(1);
        let disk = SimulatedDisk::default();
        let log = disk.log();
        log.write(0, &[1; 1024]).unwrap();
        log.sync_data().unwrap();
        log.write(0, &[2; 1024]).unwrap();
        disk.database().sync_data().unwrap();

        assert_eq!(read(&Crash::Process.apply(&disk, &rng)), [2; 1024]);
        assert_eq!(read(&Crash::Power.apply(&disk, &rng)), [1; 1024]);

        let left = (0..100).map(|_| read(&Crash::TornPower.apply(&disk, &rng)));
        let sectors: std::collections::BTreeSet<_> =
            left.map(|bytes| (bytes[0], bytes[1023])).collect();
        assert_eq!(sectors, [(1, 1), (2, 1), (2, 2)].into());
        assert!(
            log.write(0, &[3]).is_err(),
            "a process that is gone writes nothing"
        );
    }
}
