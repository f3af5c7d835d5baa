//! An in-memory disk that separates synced from unsynced writes, and that can fail. Its users
//! decide which unsynced writes survive a crash: the store's tests enumerate the cases, the
//! simulation draws them from its seed.

use std::io;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use redb::BackendError;

use crate::{StorageBackend, StoreBackend};

/// Indices of the two files.
const STATE_FILE: usize = 0;
const LOG_FILE: usize = 1;

/// The content of a database file that was just created.
static EMPTY_DATABASE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let disk = SimulatedDisk::default();
    let database = redb::Builder::new().create_with_backend(disk.database());
    drop(database.expect("the disk works"));
    std::mem::take(&mut disk.0.lock().files[STATE_FILE].present)
});

/// A handle to a disk with the two files of a store.
#[derive(Clone, Debug, Default)]
pub struct SimulatedDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// The databases of the state and of the log.
    files: [FileContent; 2],
    syncs: u64,
    /// The number (from 1) of the sync that fails.
    fails_at: Option<u64>,
    has_failed: bool,
    is_full: bool,
    ignores_syncs: bool,
}

/// The content of one file.
#[derive(Debug, Default)]
pub struct FileContent {
    /// The bytes as of the last sync.
    pub durable: Vec<u8>,
    /// The bytes that the process reads.
    pub present: Vec<u8>,
    /// The changes since the last sync, in order.
    pub unsynced: Vec<DiskChange>,
}

/// A handle to one of the disk's files.
#[derive(Clone, Debug)]
pub struct SimulatedFile {
    disk: SimulatedDisk,
    number: usize,
}

/// One modification of a file.
#[derive(Clone, Debug)]
pub enum DiskChange {
    /// Sets the length, in bytes.
    Length(usize),
    /// Writes bytes at an offset.
    Bytes(usize, Vec<u8>),
}

impl DiskChange {
    /// Applies the change to the content of a file.
    pub fn apply(&self, bytes: &mut Vec<u8>) {
        let length = match self {
            Self::Length(length) => *length,
            Self::Bytes(at, data) => bytes.len().max(at + data.len()),
        };
        // `Vec::resize` fills byte by byte in debug builds, and these files have megabytes.
        bytes.truncate(length);
        bytes.append(&mut vec![0; length - bytes.len()]);
        if let Self::Bytes(at, data) = self {
            bytes[*at..at + data.len()].copy_from_slice(data);
        }
    }
}

impl SimulatedDisk {
    /// Creates a defective disk, which acknowledges syncs without making anything durable.
    pub fn ignoring_syncs() -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            ignores_syncs: true,
            ..DiskState::default()
        })))
    }

    /// Fails all further reads, writes and syncs.
    pub fn fail(&self) {
        self.0.lock().has_failed = true;
    }

    /// Fails all writes with [`io::ErrorKind::StorageFull`] while set, like a full copy-on-write
    /// file system.
    pub fn set_full(&self, is_full: bool) {
        self.0.lock().is_full = is_full;
    }

    /// Cuts the power at this sync, counted from now.
    pub fn fail_at(&self, sync: u64) {
        let mut state = self.0.lock();
        state.fails_at = Some(state.syncs + sync);
    }

    /// Returns the state's file.
    pub fn database(&self) -> SimulatedFile {
        SimulatedFile {
            disk: self.clone(),
            number: STATE_FILE,
        }
    }

    /// Returns the log's file.
    pub fn log(&self) -> SimulatedFile {
        SimulatedFile {
            disk: self.clone(),
            number: LOG_FILE,
        }
    }

    /// Returns both files as the backend of a store. Missing databases are created out of reach of
    /// faults, as a real one appears atomically by a rename.
    pub fn backend(&self) -> StoreBackend {
        for file in &mut self.0.lock().files {
            if file.present.is_empty() {
                file.durable.clone_from(&EMPTY_DATABASE);
                file.present.clone_from(&EMPTY_DATABASE);
            }
        }
        StoreBackend::new(self.database(), self.log())
    }

    /// Returns a new, working disk as a restarted process finds it. `survives` gives the content of
    /// each file.
    pub fn after_crash(&self, mut survives: impl FnMut(&FileContent) -> Vec<u8>) -> Self {
        let state = self.0.lock();
        let ignores_syncs = state.ignores_syncs;
        let files = state.files.each_ref().map(|file| {
            let present = survives(file);
            let durable = if ignores_syncs {
                file.durable.clone()
            } else {
                present.clone()
            };
            FileContent {
                durable,
                present,
                unsynced: Vec::new(),
            }
        });

        Self(Arc::new(Mutex::new(DiskState {
            files,
            ignores_syncs,
            ..DiskState::default()
        })))
    }

    /// Returns a new disk with everything that was written to this one.
    pub fn copy(&self) -> Self {
        self.after_crash(|file| file.present.clone())
    }

    /// Flips one bit in each copy of `bytes`, and returns their number.
    pub fn flip_bits_in(&self, bytes: &[u8]) -> usize {
        let mut state = self.0.lock();
        let mut found = 0;
        for file in &mut state.files {
            while let Some(at) = file
                .durable
                .windows(bytes.len())
                .position(|window| window == bytes)
            {
                file.durable[at] ^= 1;
                found += 1;
            }
        }
        found
    }
}

impl DiskState {
    fn working(&self) -> io::Result<()> {
        if self.has_failed {
            Err(io::Error::other("the disk has no power"))
        } else {
            Ok(())
        }
    }
}

impl SimulatedFile {
    fn change(&self, change: DiskChange) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.working()?;
        if state.is_full && matches!(change, DiskChange::Bytes(..)) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let file = &mut state.files[self.number];
        change.apply(&mut file.present);
        file.unsynced.push(change);
        Ok(())
    }
}

impl StorageBackend for SimulatedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk.0.lock().files[self.number].present.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.disk.0.lock();
        state.working()?;

        let at = offset as usize;
        let bytes = state.files[self.number]
            .present
            .get(at..at + out.len())
            .ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.change(DiskChange::Length(len as usize))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.disk.0.lock();
        state.syncs += 1;
        if state.fails_at.is_some_and(|at| state.syncs >= at) {
            state.has_failed = true;
        }
        state.working()?;
        if state.ignores_syncs {
            return Ok(());
        }

        let file = &mut state.files[self.number];
        for change in file.unsynced.drain(..) {
            change.apply(&mut file.durable);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.change(DiskChange::Bytes(offset as usize, data.to_vec()))?)
    }
}
