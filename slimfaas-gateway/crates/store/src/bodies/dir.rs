//! The directory of body files: `<id>` is a complete body, `<id>.part` and `<id>.fetch` are
//! incomplete ones, and `<id>.damaged` was unreadable or did not match its digest.
//!
//! Functions that return an [`io::Result`] block; others, and drops, do not. A file gets its final
//! name after a sync, so a file with that name is complete even after a crash.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blake3::Hasher;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;
use tokio::sync::Notify;

use crate::filesystem;
pub(super) use crate::volume::is_full;

/// Bytes written to an incomplete file between two syncs. Bounds the duration of the last sync.
const SYNC_EVERY: u64 = 16 << 20;

const PART_SUFFIX: &str = "part";
const FETCH_SUFFIX: &str = "fetch";
const CORRUPT: &str = "damaged";

pub(super) struct Directory {
    path: PathBuf,
    /// Limit of all files in bytes; see [`Directory::reserve`].
    pub(super) quota: u64,
    usage: Mutex<DirectoryUsage>,
    /// Held while files are renamed, removed or counted. True once the directory is prepared.
    names: Mutex<bool>,
    /// Incomplete files that were dropped, with their reserved bytes.
    abandoned: Mutex<Vec<(PathBuf, u64)>>,
    /// Signals that there is work for [`Directory::clean`].
    pub(super) dirty: Notify,
}

#[derive(Default)]
struct DirectoryUsage {
    complete_files: u64,
    complete_bytes: u64,
    corrupt_bytes: u64,
    partial_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("body files have reached their quota")]
struct OverQuota;

/// Returns whether a write failed because of the directory's quota, as opposed to a full disk.
pub(super) fn is_over_quota(error: &io::Error) -> bool {
    error
        .get_ref()
        .is_some_and(|source| source.is::<OverQuota>())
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
    /// Returns a directory that is created at its first use.
    pub(super) fn new(path: PathBuf, quota: u64) -> Self {
        Self {
            path,
            quota,
            usage: Mutex::default(),
            names: Mutex::default(),
            abandoned: Mutex::default(),
            dirty: Notify::new(),
        }
    }

    /// Prepares the directory if necessary, and removes abandoned files.
    pub(super) fn clean(&self) -> io::Result<()> {
        self.lock_clean().map(drop)
    }

    fn lock_clean(&self) -> io::Result<MutexGuard<'_, bool>> {
        let mut is_prepared = self.names.lock();
        if !*is_prepared {
            self.prepare()?;
            *is_prepared = true;
        }

        let abandoned = std::mem::take(&mut *self.abandoned.lock());
        for (path, bytes) in abandoned {
            if let Err(error) = filesystem::if_exists(std::fs::remove_file(&path)) {
                tracing::warn!(
                    ?path,
                    %error,
                    "failed to remove an incomplete body; it is removed at the next start"
                );
            }
            self.usage.lock().partial_bytes -= bytes;
        }
        Ok(is_prepared)
    }

    /// Creates the directory, and removes incomplete files of a former process.
    fn prepare(&self) -> io::Result<()> {
        filesystem::create_private_dir(&self.path)?;
        if let Some(parent) = self.path.parent() {
            filesystem::sync_dir(parent)?;
        }

        for entry in std::fs::read_dir(&self.path)? {
            let path = entry?.path();
            if let Some(PART_SUFFIX | FETCH_SUFFIX) = path.extension().and_then(OsStr::to_str) {
                filesystem::if_exists(std::fs::remove_file(path))?;
            } else {
                filesystem::restrict(&path)?;
            }
        }
        self.recount().map(drop)
    }

    /// Returns the number of complete bodies.
    pub(super) fn file_count(&self) -> u64 {
        self.usage.lock().complete_files
    }

    /// Returns the size of all complete bodies.
    pub(super) fn total_bytes(&self) -> u64 {
        self.usage.lock().complete_bytes
    }

    /// Lists complete bodies with their sizes. Corrects the totals, which a restore or an operator
    /// may have outdated.
    pub(super) fn list(&self) -> io::Result<BTreeMap<RequestId, u64>> {
        let _names = self.lock_clean()?;
        self.recount()
    }

    fn recount(&self) -> io::Result<BTreeMap<RequestId, u64>> {
        let files = self.each(|name| name.to_str().and_then(RequestId::parse))?;
        let corrupt = self.list_corrupt()?;
        let mut usage = self.usage.lock();
        usage.complete_files = files.len() as u64;
        usage.complete_bytes = files.values().sum();
        usage.corrupt_bytes = corrupt.values().sum();
        Ok(files)
    }

    /// Corrupt files that were set aside, with their sizes.
    pub(super) fn list_corrupt(&self) -> io::Result<BTreeMap<RequestId, u64>> {
        self.each(|name| {
            name.to_str()?
                .strip_suffix(CORRUPT)?
                .strip_suffix('.')
                .and_then(RequestId::parse)
        })
    }

    fn each(
        &self,
        id: impl Fn(&OsStr) -> Option<RequestId>,
    ) -> io::Result<BTreeMap<RequestId, u64>> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            let Some(id) = id(&entry.file_name()) else {
                continue;
            };
            // Without metadata it was just removed.
            if let Some(metadata) = filesystem::if_exists(entry.metadata())? {
                found.insert(id, metadata.len());
            }
        }
        Ok(found)
    }

    pub(super) fn has(&self, id: RequestId, file: BodyFile) -> io::Result<bool> {
        let metadata = filesystem::if_exists(std::fs::metadata(self.body_path(id)))?;
        Ok(metadata.is_some_and(|metadata| metadata.len() == file.bytes))
    }

    /// Reads the whole file and compares its digest.
    pub(super) fn verify(&self, id: RequestId, expected: BodyFile) -> io::Result<FileCheck> {
        verify_file(&self.body_path(id), expected)
    }

    /// Renames a corrupt file. It is kept until its request is done, as it may be the only copy.
    pub(super) fn set_aside(&self, id: RequestId) -> io::Result<()> {
        let _names = self.lock_clean()?;
        // Another task may have done it already.
        filesystem::if_exists(std::fs::rename(
            self.body_path(id),
            self.path_with_suffix(id, CORRUPT),
        ))?;
        self.recount().map(drop)
    }

    /// Verifies a file that was set aside, and gives it its name back if it is intact.
    pub(super) fn reinstate(&self, id: RequestId, expected: BodyFile) -> io::Result<FileCheck> {
        let aside = self.path_with_suffix(id, CORRUPT);
        let check = verify_file(&aside, expected)?;

        if matches!(check, FileCheck::Intact(_)) {
            let _names = self.lock_clean()?;
            // Another task may have renamed or removed it meanwhile.
            filesystem::if_exists(std::fs::rename(&aside, self.body_path(id)))?;
            self.recount()?;
        }
        Ok(check)
    }

    /// Reads up to `max` bytes at `offset`. Returns `None` if there is no such file.
    pub(super) fn read(
        &self,
        id: RequestId,
        offset: u64,
        max: usize,
    ) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = filesystem::if_exists(File::open(self.body_path(id)))? else {
            return Ok(None);
        };

        let left =
            usize::try_from(file.metadata()?.len().saturating_sub(offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; left.min(max)];
        file.read_exact_at(&mut bytes, offset)?;
        Ok(Some(bytes))
    }

    /// Removes a body, if it is there.
    pub(super) fn remove(&self, id: RequestId) -> io::Result<()> {
        let _names = self.lock_clean()?;
        filesystem::if_exists(std::fs::remove_file(self.path_with_suffix(id, CORRUPT)))?;

        let path = self.body_path(id);
        let removed = std::fs::metadata(&path).and_then(|metadata| {
            std::fs::remove_file(&path)?;
            Ok(metadata.len())
        });
        if let Some(bytes) = filesystem::if_exists(removed)? {
            self.discount(bytes);
        }
        Ok(())
    }

    /// Moves complete and synced bodies here from another directory of the volume, as far as it has
    /// them.
    pub(super) fn adopt(
        &self,
        from: &Path,
        mut ids: impl Iterator<Item = RequestId>,
    ) -> io::Result<()> {
        let _names = self.lock_clean()?;
        let moved = ids.try_for_each(|id| {
            let renamed = std::fs::rename(from.join(id.to_string()), self.body_path(id));
            filesystem::if_exists(renamed).map(drop)
        });

        // Files that were moved before a failure count too.
        self.recount()?;
        moved?;
        filesystem::sync_dir(&self.path)
    }

    fn body_path(&self, id: RequestId) -> PathBuf {
        self.path.join(id.to_string())
    }

    fn path_with_suffix(&self, id: RequestId, suffix: &str) -> PathBuf {
        self.path.join(format!("{id}.{suffix}"))
    }

    /// Gives an incomplete file of `bytes` its final name.
    fn complete(&self, id: RequestId, partial: &Path, bytes: u64) -> io::Result<()> {
        let _names = self.names.lock();
        // The body may have arrived another way meanwhile.
        let former = std::fs::metadata(self.body_path(id));
        std::fs::rename(partial, self.body_path(id))?;
        if let Ok(former) = former {
            self.discount(former.len());
        }

        let mut usage = self.usage.lock();
        usage.partial_bytes -= bytes;
        usage.complete_bytes += bytes;
        usage.complete_files += 1;
        Ok(())
    }

    fn discount(&self, bytes: u64) {
        let mut usage = self.usage.lock();
        usage.complete_files = usage.complete_files.saturating_sub(1);
        usage.complete_bytes = usage.complete_bytes.saturating_sub(bytes);
    }

    /// Accounts for bytes before they are written. Uploads leave a quarter of the quota to fetches.
    /// Those are never rejected: their requests are acknowledged, and the limits of the queue bound
    /// them.
    fn reserve(&self, bytes: u64, transfer: Transfer) -> Result<(), OverQuota> {
        let mut usage = self.usage.lock();
        if transfer == Transfer::Pushed && bytes > self.room_beside(&usage) {
            return Err(OverQuota);
        }
        usage.partial_bytes += bytes;
        Ok(())
    }

    /// Returns the bytes that uploads may still write.
    pub(super) fn upload_room(&self) -> u64 {
        self.room_beside(&self.usage.lock())
    }

    fn room_beside(&self, usage: &DirectoryUsage) -> u64 {
        let used = usage.complete_bytes + usage.corrupt_bytes + usage.partial_bytes;
        (self.quota / 4 * 3).saturating_sub(used)
    }
}

fn verify_file(path: &Path, expected: BodyFile) -> io::Result<FileCheck> {
    let Some(mut file) = filesystem::if_exists(File::open(path))? else {
        return Ok(FileCheck::Absent);
    };

    match hash_file(&mut file) {
        Ok(content) if content == expected => {
            file.rewind()?;
            Ok(FileCheck::Intact(file))
        }
        Ok(_) => Ok(FileCheck::Corrupt),
        // Disks and file systems with checksums report corruption like this.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(FileCheck::Corrupt),
        Err(error) => Err(error),
    }
}

/// Reads a file to its end, and returns its length and digest.
fn hash_file(file: &mut File) -> io::Result<BodyFile> {
    let mut hash = Hasher::new();
    hash.update_reader(file)?;
    Ok(body_file(&hash))
}

fn body_file(hash: &Hasher) -> BodyFile {
    BodyFile {
        digest: hash.finalize().into(),
        bytes: hash.count(),
    }
}

/// An incomplete body. If it is dropped before `finish`, [`Directory::clean`] removes its file.
pub(super) struct PartialBody {
    dir: Arc<Directory>,
    id: RequestId,
    transfer: Transfer,
    path: PathBuf,
    file: File,
    /// Boxed, since it has 2 KiB, and the body moves between threads for each write.
    hash: Box<Hasher>,
    written: u64,
    unsynced: u64,
    is_finished: bool,
}

impl PartialBody {
    /// Creates the temporary file of a body, which only the gateway's user can read.
    pub(super) fn create(
        dir: &Arc<Directory>,
        id: RequestId,
        transfer: Transfer,
    ) -> io::Result<Self> {
        const OWNER_READ_WRITE: u32 = 0o600;

        // An abandoned file of an earlier transfer may still have the name.
        dir.clean()?;

        // The suffixes differ, so that a fetch can run beside a stalled push of the same body.
        let suffix = match transfer {
            Transfer::Pushed => PART_SUFFIX,
            Transfer::Fetched => FETCH_SUFFIX,
        };
        let path = dir.path_with_suffix(id, suffix);
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(OWNER_READ_WRITE)
            .open(&path)?;

        Ok(Self {
            dir: Arc::clone(dir),
            id,
            transfer,
            path,
            file,
            hash: Box::default(),
            written: 0,
            unsynced: 0,
            is_finished: false,
        })
    }

    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Appends data. After a failure the body must be dropped.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.dir
            .reserve(bytes.len() as u64, self.transfer)
            .map_err(io::Error::other)?;
        self.written += bytes.len() as u64;

        self.file.write_all(bytes)?;
        self.hash.update(bytes);

        self.unsynced += bytes.len() as u64;
        if self.unsynced >= SYNC_EVERY {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(())
    }

    /// Length and digest of the bytes written so far.
    pub(super) fn length_and_digest(&self) -> BodyFile {
        body_file(&self.hash)
    }

    /// Syncs the file and gives it its final name.
    pub(super) fn finish(mut self) -> io::Result<BodyFile> {
        let content = self.length_and_digest();
        self.file.sync_all()?;
        self.dir.complete(self.id, &self.path, self.written)?;
        self.is_finished = true;
        filesystem::sync_dir(&self.dir.path)?;
        Ok(content)
    }
}

impl Drop for PartialBody {
    fn drop(&mut self) {
        if !self.is_finished {
            let path = std::mem::take(&mut self.path);
            self.dir.abandoned.lock().push((path, self.written));
            self.dir.dirty.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn id(number: u8) -> RequestId {
        RequestId([number; 16])
    }

    fn dir(quota: u64) -> (tempfile::TempDir, Arc<Directory>) {
        let scratch = tempfile::tempdir().unwrap();
        let dir = Directory::new(scratch.path().join("bodies"), quota);
        (scratch, Arc::new(dir))
    }

    fn names(scratch: &tempfile::TempDir) -> Vec<String> {
        let entries = std::fs::read_dir(scratch.path().join("bodies")).unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    fn put(dir: &Arc<Directory>, id: RequestId, bytes: &[u8]) -> BodyFile {
        let mut part = PartialBody::create(dir, id, Transfer::Pushed).unwrap();
        part.append(bytes).unwrap();
        part.finish().unwrap()
    }

    #[test]
    fn a_complete_file_is_named_after_its_request() {
        let (scratch, dir) = dir(u64::MAX);
        let mut part = PartialBody::create(&dir, id(1), Transfer::Pushed).unwrap();
        part.append(b"ab").unwrap();
        part.append(b"c").unwrap();
        assert_eq!(part.written(), 3);
        assert_eq!(names(&scratch), [format!("{}.part", id(1))]);

        let file = part.finish().unwrap();
        assert_eq!(file.bytes, 3);
        // The digest is that of `b3sum`.
        assert_eq!(file.digest[..4], [0x64, 0x37, 0xb3, 0xac]);

        assert_eq!(names(&scratch), [id(1).to_string()]);
        assert_eq!(dir.file_count(), 1);
        assert_eq!(dir.total_bytes(), 3);
        assert!(dir.has(id(1), file).unwrap());
        assert!(!dir.has(id(1), BodyFile { bytes: 4, ..file }).unwrap());
        assert_eq!(dir.list().unwrap(), [(id(1), 3)].into());

        assert_eq!(dir.read(id(1), 1, 9).unwrap().unwrap(), b"bc");
        assert_eq!(dir.read(id(1), 9, 9).unwrap().unwrap(), b"");
        assert_eq!(dir.read(id(2), 0, 9).unwrap(), None);

        let FileCheck::Intact(mut verified) = dir.verify(id(1), file).unwrap() else {
            panic!("it is intact")
        };
        let mut text = String::new();
        verified.read_to_string(&mut text).unwrap();
        assert_eq!(text, "abc");

        dir.remove(id(1)).unwrap();
        dir.remove(id(1)).unwrap();
        assert_eq!(names(&scratch), [""; 0]);
        assert_eq!(dir.file_count(), 0);
        assert_eq!(dir.total_bytes(), 0);
    }

    #[test]
    fn removes_incomplete_files() {
        let (scratch, dir) = dir(u64::MAX);
        drop(PartialBody::create(&dir, id(1), Transfer::Pushed).unwrap());
        dir.clean().unwrap();
        assert_eq!(names(&scratch), [""; 0]);

        // The next start removes those of a killed process.
        let whole = put(&dir, id(2), b"whole");
        std::mem::forget(PartialBody::create(&dir, id(1), Transfer::Pushed).unwrap());
        std::mem::forget(PartialBody::create(&dir, id(1), Transfer::Fetched).unwrap());
        let dir = Directory::new(scratch.path().join("bodies"), 0);
        dir.clean().unwrap();

        assert_eq!(names(&scratch), [id(2).to_string()]);
        assert_eq!(dir.file_count(), 1);
        assert_eq!(dir.total_bytes(), 5);
        assert!(dir.has(id(2), whole).unwrap());
    }

    #[test]
    fn detects_a_flipped_bit_and_sets_the_file_aside() {
        let (scratch, dir) = dir(u64::MAX);
        let file = put(&dir, id(1), &[7; 1000]);
        let path = scratch.path().join("bodies").join(id(1).to_string());

        let mut bytes = std::fs::read(&path).unwrap();
        bytes[999] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(matches!(
            dir.verify(id(1), file).unwrap(),
            FileCheck::Corrupt
        ));

        std::fs::write(&path, &bytes[..999]).unwrap();
        assert!(matches!(
            dir.verify(id(1), file).unwrap(),
            FileCheck::Corrupt
        ));

        dir.set_aside(id(1)).unwrap();
        assert_eq!(names(&scratch), [format!("{}.damaged", id(1))]);
        assert!(dir.list().unwrap().is_empty());
        assert_eq!(dir.list_corrupt().unwrap(), [(id(1), 999)].into());
        assert!(matches!(
            dir.verify(id(1), file).unwrap(),
            FileCheck::Absent
        ));

        dir.remove(id(1)).unwrap();
        assert_eq!(names(&scratch), [""; 0]);
    }

    #[test]
    fn the_quota_counts_all_files_and_never_stops_a_fetch() {
        let (_scratch, dir) = dir(400);
        let write = |number: u8, transfer: Transfer, bytes: usize| {
            let mut part = PartialBody::create(&dir, id(number), transfer).unwrap();
            part.append(&vec![0; bytes]).map(|()| part)
        };

        put(&dir, id(1), &[0; 200]);
        let partial = write(2, Transfer::Pushed, 100).unwrap();
        let error = write(3, Transfer::Pushed, 1).err().unwrap();
        assert!(is_over_quota(&error));
        assert!(!is_full(&error));
        assert!(write(3, Transfer::Fetched, 100).is_ok());

        drop(partial);
        dir.remove(id(1)).unwrap();
        assert!(write(3, Transfer::Pushed, 300).is_ok());
    }

    #[test]
    fn retries_a_directory_that_could_not_be_created() {
        let (scratch, dir) = dir(u64::MAX);
        std::fs::write(scratch.path().join("bodies"), "").unwrap();
        assert!(dir.clean().is_err());

        std::fs::remove_file(scratch.path().join("bodies")).unwrap();
        assert_eq!(put(&dir, id(1), b"abc").bytes, 3);
    }
}
