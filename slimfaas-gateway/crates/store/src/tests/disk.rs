//! A disk in memory that loses unsynced writes in a power failure, and that can fail.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{StorageBackend, StoreBackend};

#[derive(Clone, Debug, Default)]
pub(crate) struct PowerDisk(Arc<Mutex<PowerState>>);

#[derive(Debug, Default)]
struct PowerState {
    /// The database's and the log's.
    files: [FileContent; 2],
    syncs: u64,
    /// The number (from 1) of the sync that fails.
    fails_at: Option<u64>,
    has_failed: bool,
}

#[derive(Debug, Default)]
struct FileContent {
    /// As synced.
    durable: Vec<u8>,
    /// As read by the process.
    present: Vec<u8>,
    /// Since the last sync.
    unsynced: Vec<DiskChange>,
}

/// One of the disk's files.
#[derive(Clone, Debug)]
pub(crate) struct PowerFile {
    disk: PowerDisk,
    number: usize,
}

#[derive(Clone, Debug)]
enum DiskChange {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

/// Which of the unsynced changes survive a power failure.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Luck {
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
    fn make(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Length(length) => bytes.resize(*length, 0),
            Self::Bytes(at, data) => {
                let end = at + data.len();
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*at..end].copy_from_slice(data);
            }
        }
    }
}

impl DiskChange {
    fn torn(&self, half: Half) -> Self {
        match (self, half) {
            (Self::Length(_), _) => self.clone(),
            (Self::Bytes(at, data), Half::First) => Self::Bytes(*at, data[..data.len() / 2].to_vec()),
            (Self::Bytes(at, data), Half::Second) => Self::Bytes(at + data.len() / 2, data[data.len() / 2..].to_vec()),
        }
    }
}

impl PowerDisk {
    /// Cuts the power at this sync, counted from now.
    pub(crate) fn fail_at(&self, sync: u64) {
        let mut state = self.0.lock();
        state.fails_at = Some(state.syncs + sync);
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.0.lock().syncs
    }

    pub(crate) fn database(&self) -> PowerFile {
        PowerFile { disk: self.clone(), number: 0 }
    }

    pub(crate) fn log(&self) -> PowerFile {
        PowerFile { disk: self.clone(), number: 1 }
    }

    pub(crate) fn backend(&self) -> StoreBackend {
        StoreBackend::new(self.database(), self.log())
    }

    /// The disk after a power failure.
    pub(crate) fn after_power_failure(&self, luck: Luck) -> Self {
        let files = self.0.lock().files.each_ref().map(|file| file.after_power_failure(luck));
        Self(Arc::new(Mutex::new(PowerState { files, ..PowerState::default() })))
    }

    /// Flips one bit in each copy of `bytes`, and returns their number.
    pub(crate) fn flip_bits_in(&self, bytes: &[u8]) -> usize {
        let mut state = self.0.lock();
        let mut found = 0;
        for file in &mut state.files {
            while let Some(at) = file.durable.windows(bytes.len()).position(|window| window == bytes) {
                file.durable[at] ^= 1;
                found += 1;
            }
        }
        found
    }
}

impl FileContent {
    fn after_power_failure(&self, luck: Luck) -> Self {
        let mut bytes = self.durable.clone();
        let numbered = self.unsynced.iter().enumerate();
        match luck {
            Luck::Nothing => {}
            Luck::Everything => self.unsynced.iter().for_each(|change| change.make(&mut bytes)),
            Luck::Some(rest) => {
                let lengths = self.unsynced.iter().filter(|change| matches!(change, DiskChange::Length(_)));
                lengths.for_each(|change| change.make(&mut bytes));
                let written = numbered.filter(|(number, _)| number % 3 == rest).map(|(_, change)| change);
                let pages = written.filter(|change| matches!(change, DiskChange::Bytes(..))).collect::<Vec<_>>();
                pages.into_iter().rev().for_each(|change| change.make(&mut bytes));
            }
            Luck::Torn(part) => {
                for change in &self.unsynced {
                    change.torn(part).make(&mut bytes);
                }
            }
        }
        Self { durable: bytes.clone(), present: bytes, unsynced: Vec::new() }
    }
}

impl PowerState {
    fn working(&self) -> io::Result<()> {
        if self.has_failed { Err(io::Error::other("the disk has no power")) } else { Ok(()) }
    }
}

impl PowerFile {
    fn change(&self, change: DiskChange) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.working()?;
        let file = &mut state.files[self.number];
        change.make(&mut file.present);
        file.unsynced.push(change);
        Ok(())
    }
}

impl StorageBackend for PowerFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().files[self.number].present.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.disk.0.lock();
        state.working()?;
        let at = offset as usize;
        let bytes = state.files[self.number].present.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(DiskChange::Length(len as usize))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.syncs += 1;
        state.has_failed |= state.fails_at.is_some_and(|at| state.syncs >= at);
        state.working()?;
        let FileContent { durable, unsynced, .. } = &mut state.files[self.number];
        std::mem::take(unsynced).iter().for_each(|change| change.make(durable));
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(DiskChange::Bytes(offset as usize, data.to_vec()))
    }
}
