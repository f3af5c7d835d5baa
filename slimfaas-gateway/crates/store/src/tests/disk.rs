//! The outcomes of a power failure that the store's tests enumerate.

use crate::test_util::disk::{DiskChange, FileContent, SimulatedDisk};

/// The unsynced changes that survive a power failure.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SurvivingWrites {
    Nothing,
    Everything,
    /// Every change whose number has this remainder modulo 3, in reverse order.
    Some(usize),
    /// The first or second half of every write.
    Torn(Half),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Half {
    First,
    Second,
}

impl DiskChange {
    fn is_write(&self) -> bool {
        matches!(self, Self::Bytes(..))
    }

    fn torn(&self, half: Half) -> Self {
        match (self, half) {
            (Self::Length(_), _) => self.clone(),
            (Self::Bytes(at, data), Half::First) => {
                Self::Bytes(*at, data[..data.len() / 2].to_vec())
            }
            (Self::Bytes(at, data), Half::Second) => {
                Self::Bytes(at + data.len() / 2, data[data.len() / 2..].to_vec())
            }
        }
    }
}

impl SimulatedDisk {
    /// Returns the disk as it is after a power failure.
    pub(crate) fn after_power_failure(&self, surviving: SurvivingWrites) -> Self {
        self.after_crash(|file| file.after_power_failure(surviving))
    }
}

impl FileContent {
    fn after_power_failure(&self, surviving: SurvivingWrites) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        match surviving {
            SurvivingWrites::Nothing => {}
            SurvivingWrites::Everything => {
                for change in &self.unsynced {
                    change.apply(&mut bytes);
                }
            }
            SurvivingWrites::Some(remainder) => {
                // All changes of the length survive, so that the writes are within the file.
                for change in self.unsynced.iter().filter(|change| !change.is_write()) {
                    change.apply(&mut bytes);
                }

                let every_third = self.unsynced.iter().skip(remainder).step_by(3);
                for change in every_third.rev().filter(|change| change.is_write()) {
                    change.apply(&mut bytes);
                }
            }
            SurvivingWrites::Torn(part) => {
                for change in &self.unsynced {
                    change.torn(part).apply(&mut bytes);
                }
            }
        }
        bytes
    }
}
