//! A disk in memory. After a killed process everything that it wrote is there; after a power failure everything that
//! was synced, and a part of the rest, in any order and torn.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use rand::Rng;
use slimfaas_store::{StorageBackend, StoreBackend};

use crate::rng::SharedRng;

/// Disks write sectors of this size atomically.
const SECTOR: usize = 512;

#[derive(Clone, Debug, Default)]
pub struct Disk(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Of the database and of the log.
    files: [Content; 2],
    /// The process has ended: whatever still holds the disk can neither read nor write.
    is_gone: bool,
    /// A planted bug: syncs are acknowledged and do nothing.
    ignores_syncs: bool,
}

#[derive(Clone, Debug, Default)]
struct Content {
    /// The synced bytes.
    durable: Vec<u8>,
    /// The bytes that the process reads.
    present: Vec<u8>,
    /// Writes since the last sync.
    unsynced: Vec<Change>,
}

/// One of the disk's files.
#[derive(Debug)]
struct DiskFile {
    disk: Disk,
    number: usize,
}

#[derive(Clone, Debug)]
enum Change {
    Length(usize),
    Bytes(usize, Vec<u8>),
}

/// How a node's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Like `kill -9`: the kernel still writes everything.
    Process,
    /// Unsynced writes are lost.
    Power,
    /// Some unsynced writes are lost, and some are torn.
    TornPower,
}

impl Change {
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

impl Disk {
    /// A disk whose syncs do nothing.
    pub fn lying() -> Self {
        let disk = Self::default();
        disk.state().ignores_syncs = true;
        disk
    }

    /// The files of a node.
    pub fn backend(&self) -> StoreBackend {
        StoreBackend::new(self.file(0), self.file(1))
    }

    fn file(&self, number: usize) -> DiskFile {
        DiskFile { disk: self.clone(), number }
    }

    /// The disk for the next process. The former one can no longer write to it.
    pub fn crash(&self, crash: Crash, rng: &SharedRng) -> Self {
        let mut state = self.state();
        state.is_gone = true;
        let ignores_syncs = state.ignores_syncs;
        let files = state.files.each_ref().map(|file| {
            let present = match crash {
                Crash::Process => file.present.clone(),
                Crash::Power => file.durable.clone(),
                Crash::TornPower => torn(file, rng),
            };
            let durable = if ignores_syncs { file.durable.clone() } else { present.clone() };
            Content { durable, present, unsynced: Vec::new() }
        });
        Self(Arc::new(Mutex::new(State { files, is_gone: false, ignores_syncs })))
    }

    /// Another disk with the same content.
    pub fn copy(&self) -> Self {
        let state = self.state();
        let files = state.files.clone().map(|file| Content { unsynced: Vec::new(), ..file });
        Self(Arc::new(Mutex::new(State { files, is_gone: false, ignores_syncs: state.ignores_syncs })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("one thread, which does not panic here")
    }
}

/// Lengths are kept; the file system is not simulated.
fn torn(file: &Content, rng: &SharedRng) -> Vec<u8> {
    let mut bytes = file.durable.clone();
    for change in file.unsynced.iter().filter(|change| matches!(change, Change::Length(_))) {
        change.make(&mut bytes);
    }
    // The order of redb's writes depends on its cache, not on the seed.
    let mut writes: Vec<_> = file.unsynced.iter().enumerate().collect();
    writes.sort_by_key(|(number, change)| match change {
        Change::Length(length) => (*length, *number),
        Change::Bytes(at, _) => (*at, *number),
    });
    for (_, change) in writes {
        let Change::Bytes(at, data) = change else { continue };
        if !rng.chance(0.5) {
            continue;
        }
        let sectors = data.len().div_ceil(SECTOR);
        let whole = rng.chance(0.7) || sectors < 2;
        let kept = if whole { data.len() } else { rng.roll(|rng| rng.gen_range(1..sectors)) * SECTOR };
        Change::Bytes(*at, data[..kept].to_vec()).make(&mut bytes);
    }
    bytes
}

impl State {
    fn working(&self) -> io::Result<()> {
        if self.is_gone { Err(io::Error::other("the process is gone")) } else { Ok(()) }
    }
}

fn place(offset: u64) -> usize {
    usize::try_from(offset).expect("simulated files are small")
}

impl DiskFile {
    fn change(&self, change: Change) -> io::Result<()> {
        let mut state = self.disk.state();
        state.working()?;
        let file = &mut state.files[self.number];
        change.make(&mut file.present);
        file.unsynced.push(change);
        Ok(())
    }
}

impl StorageBackend for DiskFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().files[self.number].present.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.disk.state();
        state.working()?;
        let at = place(offset);
        let bytes = state.files[self.number].present.get(at..at + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(Change::Length(place(len)))
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.working()?;
        if state.ignores_syncs {
            return Ok(());
        }
        let Content { durable, unsynced, .. } = &mut state.files[self.number];
        std::mem::take(unsynced).iter().for_each(|change| change.make(durable));
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(Change::Bytes(place(offset), data.to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_crash_leaves_what_it_says() {
        let rng = SharedRng::new(1);
        let disk = Disk::default();
        let log = disk.file(1);
        log.write(0, &[1; 1024]).unwrap();
        log.sync_data().unwrap();
        log.write(0, &[2; 1024]).unwrap();
        disk.file(0).sync_data().unwrap();
        let read = |disk: &Disk| {
            let mut bytes = [0; 1024];
            disk.file(1).read(0, &mut bytes).unwrap();
            bytes
        };
        assert_eq!(read(&disk.crash(Crash::Process, &rng)), [2; 1024]);
        assert_eq!(read(&disk.crash(Crash::Power, &rng)), [1; 1024]);
        let left = (0..100).map(|_| read(&disk.crash(Crash::TornPower, &rng)));
        let sectors: std::collections::BTreeSet<_> = left.map(|bytes| (bytes[0], bytes[1023])).collect();
        assert_eq!(sectors, [(1, 1), (2, 1), (2, 2)].into());
        assert!(log.write(0, &[3]).is_err(), "a process that is gone writes nothing");
    }
}
