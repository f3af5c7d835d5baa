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
        let numbered = self.unsynced.iter().enumerate();
        match surviving {
            SurvivingWrites::Nothing => {}
            SurvivingWrites::Everything => self
                .unsynced
                .iter()
                .for_each(|change| change.apply(&mut bytes)),
            SurvivingWrites::Some(rest) => {
                let lengths = self
                    .unsynced
                    .iter()
                    .filter(|change| matches!(change, DiskChange::Length(_)));
                lengths.for_each(|change| change.apply(&mut bytes));
                let written = numbered
                    .filter(|(number, _)| number % 3 == rest)
                    .map(|(_, change)| change);
                let pages = written
                    .filter(|change| matches!(change, DiskChange::Bytes(..)))
                    .collect::<Vec<_>>();
                pages
                    .into_iter()
                    .rev()
                    .for_each(|change| change.apply(&mut bytes));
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
