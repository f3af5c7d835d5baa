//! The directory of body files: `<id>` is a complete body, `<id>.part` and `<id>.fetch` are incomplete ones, and
//! `<id>.damaged` did not match its digest.
//!
//! All functions block. A file gets its final name after a sync, so a file with that name is complete even after a
//! crash.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ring::digest::{Context, SHA256};
use slimfaas_model::id::RequestId;
use slimfaas_model::request::BodyFile;

use crate::private;

/// Bytes written to an incomplete file between two syncs and checks of free space. Bounds the duration of the last
/// sync.
const SYNC_EVERY: u64 = 16 << 20;

const READ_BYTES: usize = 256 << 10;

const PART: &str = "part";
const FETCH: &str = "fetch";
const CORRUPT: &str = "damaged";

pub(super) struct Directory {
    path: PathBuf,
    /// Bytes of the disk that bodies leave free, for example for the log.
    reserve: u64,
    files: AtomicU64,
    bytes: AtomicU64,
}

/// Direction in which a body is transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// The client sends the body, directly or through a peer.
    Pushed,
    /// This node requests the body from a peer.
    Fetched,
}

/// The result of a verification.
#[derive(Debug)]
pub(super) enum FileCheck {
    /// The file, at its beginning.
    Intact(File),
    Absent,
    Corrupt,
}

impl Directory {
    /// Opens or creates the directory, and removes incomplete files of a former process.
    pub(super) fn open(path: PathBuf, reserve: u64) -> io::Result<Self> {
        private::create_dir(&path)?;
        if let Some(parent) = path.parent() {
            private::sync_dir(parent)?;
        }
        for entry in std::fs::read_dir(&path)? {
            let name = PathBuf::from(entry?.file_name());
            if [PART, FETCH].iter().any(|suffix| name.extension().is_some_and(|found| found == *suffix)) {
                private::if_exists(std::fs::remove_file(path.join(name)))?;
            } else {
                private::restrict(&path.join(name))?;
            }
        }
        let dir = Self { path, reserve, files: AtomicU64::new(0), bytes: AtomicU64::new(0) };
        for bytes in dir.list()?.into_values() {
            dir.count(bytes);
        }
        Ok(dir)
    }

    /// The number of complete bodies, and their bytes.
    pub(super) fn totals(&self) -> (u64, u64) {
        (self.files.load(Ordering::Relaxed), self.bytes.load(Ordering::Relaxed))
    }

    /// Bytes that may still be written here.
    pub(super) fn room(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.path)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(self.reserve))
    }

    /// Complete bodies with their sizes.
    pub(super) fn list(&self) -> io::Result<BTreeMap<RequestId, u64>> {
        self.each(|name| name.to_str().and_then(RequestId::parse))
    }

    /// Corrupt files that were set aside, with their sizes.
    pub(super) fn list_corrupt(&self) -> io::Result<BTreeMap<RequestId, u64>> {
        self.each(|name| name.to_str()?.strip_suffix(CORRUPT)?.strip_suffix('.').and_then(RequestId::parse))
    }

    fn each(&self, id: impl Fn(&OsStr) -> Option<RequestId>) -> io::Result<BTreeMap<RequestId, u64>> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            let Some(id) = id(&entry.file_name()) else { continue };
            // Without metadata it was just removed.
            found.extend(private::if_exists(entry.metadata())?.map(|metadata| (id, metadata.len())));
        }
        Ok(found)
    }

    pub(super) fn has(&self, id: RequestId, file: BodyFile) -> io::Result<bool> {
        Ok(private::if_exists(std::fs::metadata(self.whole(id)))?.is_some_and(|metadata| metadata.len() == file.bytes))
    }

    /// Reads the whole file and compares its digest.
    pub(super) fn verify(&self, id: RequestId, expected: BodyFile) -> io::Result<FileCheck> {
        let Some(mut file) = private::if_exists(File::open(self.whole(id)))? else { return Ok(FileCheck::Absent) };
        let (mut hash, mut bytes, mut buffer) = (Context::new(&SHA256), 0_u64, vec![0; READ_BYTES]);
        loop {
            let read = match file.read(&mut buffer) {
                Ok(read) => read,
                // Disks and file systems with checksums report corruption like this.
                Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
                    return Ok(FileCheck::Corrupt);
                }
                Err(error) => return Err(error),
            };
            if read == 0 {
                break;
            }
            hash.update(&buffer[..read]);
            bytes += read as u64;
        }
        if bytes != expected.bytes || hash.finish().as_ref() != expected.digest {
            return Ok(FileCheck::Corrupt);
        }
        file.rewind()?;
        Ok(FileCheck::Intact(file))
    }

    /// Renames a corrupt file. It is kept until its request is done, as it may be the only copy.
    pub(super) fn set_aside(&self, id: RequestId) -> io::Result<()> {
        let moved = std::fs::metadata(self.whole(id)).and_then(|metadata| {
            std::fs::rename(self.whole(id), self.named(id, CORRUPT))?;
            Ok(metadata.len())
        });
        // Another task may have done it already.
        if let Some(bytes) = private::if_exists(moved)? {
            self.discount(bytes);
        }
        Ok(())
    }

    /// Reads up to `max` bytes at `offset`. Returns `None` if there is no such file.
    pub(super) fn read(&self, id: RequestId, offset: u64, max: usize) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = private::if_exists(File::open(self.whole(id)))? else { return Ok(None) };
        let left = usize::try_from(file.metadata()?.len().saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; left.min(max)];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(Some(bytes))
    }

    /// Removes a body, if it is there.
    pub(super) fn remove(&self, id: RequestId) -> io::Result<()> {
        private::if_exists(std::fs::remove_file(self.named(id, CORRUPT)))?;
        let path = self.whole(id);
        let removed = std::fs::metadata(&path).and_then(|metadata| {
            std::fs::remove_file(&path)?;
            Ok(metadata.len())
        });
        if let Some(bytes) = private::if_exists(removed)? {
            self.discount(bytes);
        }
        Ok(())
    }

    fn whole(&self, id: RequestId) -> PathBuf {
        self.path.join(id.to_string())
    }

    fn named(&self, id: RequestId, suffix: &str) -> PathBuf {
        self.path.join(format!("{id}.{suffix}"))
    }

    fn count(&self, bytes: u64) {
        self.files.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn discount(&self, bytes: u64) {
        self.files.fetch_sub(1, Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn check_room(&self, bytes: u64) -> io::Result<()> {
        if self.room()? > bytes {
            return Ok(());
        }
        let text = format!("it would leave less than {} bytes free, which are kept for the log", self.reserve);
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// An incomplete body. Its file is removed if it is dropped before `finish`.
pub(super) struct PartialBody {
    dir: Arc<Directory>,
    id: RequestId,
    path: PathBuf,
    file: File,
    hash: Context,
    written: u64,
    unsynced: u64,
    is_finished: bool,
}

impl PartialBody {
    /// Creates the file if the disk has room for `expected` bytes, the length of the body as far as it is known.
    pub(super) fn create(dir: &Arc<Directory>, id: RequestId, coming: Transfer, expected: u64) -> io::Result<Self> {
        dir.check_room(expected)?;
        let path = dir.named(id, if coming == Transfer::Pushed { PART } else { FETCH });
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Self {
            dir: Arc::clone(dir),
            id,
            path,
            file,
            hash: Context::new(&SHA256),
            written: 0,
            unsynced: 0,
            is_finished: false,
        })
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hash.update(bytes);
        self.written += bytes.len() as u64;
        self.unsynced += bytes.len() as u64;
        if self.unsynced >= SYNC_EVERY {
            self.dir.check_room(0)?;
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }

    /// Length and digest of the bytes written so far.
    pub(super) fn content(&self) -> BodyFile {
        let digest = self.hash.clone().finish();
        let digest = digest.as_ref().try_into().expect("SHA-256 has 32 bytes");
        BodyFile { digest, bytes: self.written }
    }

    /// Syncs the file and gives it its final name.
    pub(super) fn finish(mut self) -> io::Result<BodyFile> {
        let content = self.content();
        self.file.sync_all()?;
        let path = self.dir.whole(self.id);
        // The body may have arrived another way meanwhile.
        let former = std::fs::metadata(&path).map(|metadata| metadata.len());
        std::fs::rename(&self.path, &path)?;
        self.is_finished = true;
        if let Ok(bytes) = former {
            self.dir.discount(bytes);
        }
        self.dir.count(content.bytes);
        private::sync_dir(&self.dir.path)?;
        Ok(content)
    }
}

impl Drop for PartialBody {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::warn!(file = %self.path.display(), %error, "failed to remove an incomplete body; it is removed at the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> RequestId {
        RequestId([number; 16])
    }

    fn dir(reserve: u64) -> (tempfile::TempDir, Arc<Directory>) {
        let scratch = tempfile::tempdir().unwrap();
        let dir = Directory::open(scratch.path().join("bodies"), reserve).unwrap();
        (scratch, Arc::new(dir))
    }

    fn names(scratch: &tempfile::TempDir) -> Vec<String> {
        let entries = std::fs::read_dir(scratch.path().join("bodies")).unwrap();
        let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn put(dir: &Arc<Directory>, id: RequestId, bytes: &[u8]) -> BodyFile {
        let mut part = PartialBody::create(dir, id, Transfer::Pushed, bytes.len() as u64).unwrap();
        part.append(bytes).unwrap();
        part.finish().unwrap()
    }

    #[test]
    fn a_complete_file_is_named_after_its_request() {
        let (scratch, dir) = dir(0);
        let mut part = PartialBody::create(&dir, id(1), Transfer::Pushed, 0).unwrap();
        part.append(b"ab").unwrap();
        part.append(b"c").unwrap();
        assert_eq!((part.written(), names(&scratch)), (3, vec![format!("{}.part", id(1))]));
        let file = part.finish().unwrap();
        // The digest is that of `sha256sum`.
        assert_eq!((file.bytes, &file.digest[..4]), (3, &[0xba, 0x78, 0x16, 0xbf][..]));
        assert_eq!((names(&scratch), dir.totals()), (vec![id(1).to_string()], (1, 3)));
        assert!(dir.has(id(1), file).unwrap());
        assert!(!dir.has(id(1), BodyFile { bytes: 4, ..file }).unwrap());
        assert_eq!(dir.list().unwrap(), [(id(1), 3)].into());
        assert_eq!(dir.read(id(1), 1, 9).unwrap().unwrap(), b"bc");
        assert_eq!(dir.read(id(1), 9, 9).unwrap().unwrap(), b"");
        assert_eq!(dir.read(id(2), 0, 9).unwrap(), None);
        let FileCheck::Intact(mut verified) = dir.verify(id(1), file).unwrap() else { panic!("it is intact") };
        let mut text = String::new();
        verified.read_to_string(&mut text).unwrap();
        assert_eq!(text, "abc");
        dir.remove(id(1)).unwrap();
        dir.remove(id(1)).unwrap();
        assert_eq!((names(&scratch), dir.totals()), (Vec::new(), (0, 0)));
    }

    #[test]
    fn removes_incomplete_files() {
        let (scratch, dir) = dir(0);
        drop(PartialBody::create(&dir, id(1), Transfer::Pushed, 0).unwrap());
        assert_eq!(names(&scratch), [""; 0]);
        // The next start removes those of a killed process.
        let whole = put(&dir, id(2), b"whole");
        std::mem::forget(PartialBody::create(&dir, id(1), Transfer::Pushed, 0).unwrap());
        std::mem::forget(PartialBody::create(&dir, id(1), Transfer::Fetched, 0).unwrap());
        let dir = Directory::open(scratch.path().join("bodies"), 0).unwrap();
        assert_eq!((names(&scratch), dir.totals()), (vec![id(2).to_string()], (1, 5)));
        assert!(dir.has(id(2), whole).unwrap());
    }

    #[test]
    fn detects_a_flipped_bit_and_sets_the_file_aside() {
        let (scratch, dir) = dir(0);
        let file = put(&dir, id(1), &[7; 1000]);
        let path = scratch.path().join("bodies").join(id(1).to_string());
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[999] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(dir.verify(id(1), file).unwrap(), FileCheck::Corrupt));
        std::fs::write(&path, &bytes[..999]).unwrap();
        assert!(matches!(dir.verify(id(1), file).unwrap(), FileCheck::Corrupt));
        dir.set_aside(id(1)).unwrap();
        assert_eq!(names(&scratch), [format!("{}.damaged", id(1))]);
        assert_eq!((dir.list().unwrap().len(), dir.list_corrupt().unwrap()), (0, [(id(1), 999)].into()));
        assert!(matches!(dir.verify(id(1), file).unwrap(), FileCheck::Absent));
        dir.remove(id(1)).unwrap();
        assert_eq!(names(&scratch), [""; 0]);
    }

    #[test]
    fn leaves_the_reserve_of_the_disk_free() {
        let (scratch, dir) = dir(u64::MAX);
        let refused = PartialBody::create(&dir, id(1), Transfer::Pushed, 0).err().unwrap();
        assert!(is_full(&refused), "{refused}");
        assert_eq!((dir.room().unwrap(), names(&scratch)), (0, Vec::new()));
    }
}
