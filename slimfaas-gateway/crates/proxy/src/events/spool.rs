//! Files for event bodies that are too large for memory. They are deleted after the last delivery.

use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rustix::fs::FlockOperation;
use slimfaas_model::stats::BudgetState;
use tokio::sync::Semaphore;

use crate::budget::Budget;
use crate::budget::body::{BodyBudget, BodyGrant, Buffer};

/// The disk's free space is checked after this many bytes.
const ROOM_CHECK_BYTES: u64 = 4 << 20;

/// The default limit of all files.
const FILE_BYTES_MAX: u64 = 2 << 30;

/// Maximum number of threads that wait for the disk. Name lookups for synchronous calls need the
/// same pools.
const THREADS_MAX: usize = 16;

/// Maximum wait for one write, as the disk may hang.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum wait for the directory at startup and at exit.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(3);

/// Further attempts to lock a new directory.
const LOCK_RETRIES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SpoolLimits {
    /// Limit of all files together, in bytes; `None` means half of the disk, at most 2 GiB.
    pub(crate) file_bytes: Option<u64>,
    /// Bytes of the disk that must stay free.
    pub(crate) disk_reserve: u64,
}

/// The files and their directory, which is emptied at start.
pub(crate) struct Spool {
    dir: PathBuf,
    /// Shows other processes that the directory is in use.
    _lock: Option<File>,
    disk_reserve: u64,
    /// Budget of bytes in files, including unfinished ones.
    budget: Arc<BodyBudget>,
    next: AtomicU64,
    /// Permits for blocking threads, which a hanging disk does not give back.
    threads: Arc<Semaphore>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SpoolError {
    #[error("event bodies already use {0} bytes")]
    Full(u64),
    #[error("the disk is nearly full")]
    DiskFull,
    #[error("failed to write the body")]
    Disk(#[source] io::Error),
}

impl Spool {
    /// Creates an empty directory with mode 0700. If that fails, each body tries to create it
    /// again.
    pub(crate) fn open(dir: PathBuf, limits: SpoolLimits) -> (Self, io::Result<()>) {
        let (lock, prepared) = match unless_hanging(&dir, prepare) {
            Ok(lock) => (Some(lock), Ok(())),
            Err(error) => (None, Err(error)),
        };

        let file_bytes = limits
            .file_bytes
            .unwrap_or_else(|| default_file_bytes(&dir));
        let spool = Self {
            dir,
            _lock: lock,
            disk_reserve: limits.disk_reserve,
            budget: Budget::new(file_bytes),
            next: AtomicU64::new(0),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        };
        (spool, prepared)
    }

    pub(crate) fn state(&self) -> BudgetState {
        self.budget.state()
    }

    /// Creates an empty file for a body, charged to the client that owns `buffer`.
    pub(crate) async fn create_file(&self, buffer: &Buffer) -> Result<SpoolWriter<'_>, SpoolError> {
        // The grant starts at zero bytes, and grows as the body is written.
        let grant = buffer
            .share_of(&self.budget, 0)
            .map_err(|full| SpoolError::Full(full.limit))?;

        let name = self.next.fetch_add(1, Ordering::Relaxed).to_string();
        let path = self.dir.join(name);
        let dir = self.dir.clone();
        let threads = Arc::clone(&self.threads);
        let reserve = self.disk_reserve;

        let creating = self.on_disk(move || {
            create_dir(&dir).map_err(SpoolError::Disk)?;
            let file = File::create_new(&path).map_err(SpoolError::Disk)?;
            // Built before the check, so that a failure deletes the file.
            let stored = SpoolFile {
                path,
                file: Arc::new(file),
                grant: Some(grant),
                bytes: 0,
                threads,
            };
            check_room(&stored.file, reserve)?;
            Ok(stored)
        });
        Ok(SpoolWriter {
            spool: self,
            stored: creating.await?,
        })
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, SpoolError> + Send + 'static,
    ) -> Result<T, SpoolError> {
        let working = blocking(Arc::clone(&self.threads), work);
        match tokio::time::timeout(WRITE_TIMEOUT, working).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => Err(SpoolError::Disk(error)),
            Err(elapsed) => Err(SpoolError::Disk(elapsed.into())),
        }
    }
}

/// Returns half of the disk's size, up to [`FILE_BYTES_MAX`]; zero if that is unknown.
fn default_file_bytes(dir: &Path) -> u64 {
    let Ok(disk) = rustix::fs::statvfs(dir) else {
        return 0;
    };
    (disk.f_blocks.saturating_mul(disk.f_frsize) / 2).min(FILE_BYTES_MAX)
}

/// Does work on a blocking thread, which holds a permit even if the caller gives up.
pub(super) async fn blocking<T: Send + 'static>(
    threads: Arc<Semaphore>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let permit = threads.acquire_owned().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    task.await.map_err(io::Error::other)
}

/// Changes the directory on a new thread, and blocks for at most [`DIRECTORY_TIMEOUT`].
fn unless_hanging<T: Send + 'static>(
    dir: &Path,
    change: fn(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let dir = dir.to_owned();
    let (done, result) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || done.send(change(&dir)).is_ok())?;
    result
        .recv_timeout(DIRECTORY_TIMEOUT)
        .unwrap_or_else(|_elapsed| Err(io::ErrorKind::TimedOut.into()))
}

fn check_room(file: &File, reserve: u64) -> Result<(), SpoolError> {
    let disk = rustix::fs::fstatvfs(file).map_err(|error| SpoolError::Disk(error.into()))?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) > reserve {
        Ok(())
    } else {
        Err(SpoolError::DiskFull)
    }
}

fn create_dir(dir: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
}

/// Replaces the directory with an empty one, and locks it.
fn prepare(dir: &Path) -> io::Result<File> {
    let mut retries = 0;
    loop {
        match std::fs::remove_dir_all(dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _removed_or_absent => {}
        }
        create_dir(dir)?;

        // Before it is locked, another process that starts may delete it as abandoned.
        match lock(dir) {
            Ok(lock) if dir.try_exists()? => return Ok(lock),
            Ok(_deleted) => {}
            Err(error) if retries == LOCK_RETRIES => return Err(error),
            Err(_) => retries += 1,
        }
    }
}

fn lock(dir: &Path) -> io::Result<File> {
    let opened = File::open(dir)?;
    rustix::fs::flock(&opened, FlockOperation::NonBlockingLockExclusive)?;
    Ok(opened)
}

/// Removes directories next to `current` that start with `prefix` and whose process has ended.
pub(crate) fn remove_abandoned(current: &Path, prefix: &str) -> io::Result<()> {
    let Some(parent) = current.parent() else {
        return Ok(());
    };

    for entry in std::fs::read_dir(parent)? {
        let entry = entry?;
        let is_spool = entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(prefix));
        // Other users may create links in a temporary directory.
        if !is_spool || !entry.file_type()?.is_dir() || entry.path() == current {
            continue;
        }

        let is_own_user = entry.metadata()?.uid() == rustix::process::geteuid().as_raw();
        if is_own_user && let Ok(_lock) = lock(&entry.path()) {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

impl Drop for Spool {
    fn drop(&mut self) {
        // Fails if it is not empty; the next start removes it then.
        let _ = unless_hanging(&self.dir, |dir| std::fs::remove_dir(dir));
    }
}

/// An unfinished file, deleted when dropped.
pub(crate) struct SpoolWriter<'a> {
    spool: &'a Spool,
    stored: SpoolFile,
}

impl SpoolWriter<'_> {
    pub(crate) async fn write(&mut self, data: Bytes) -> Result<(), SpoolError> {
        let offset = self.stored.bytes;
        self.stored.grow(data.len() as u64, &self.spool.budget)?;
        let is_check_due = offset / ROOM_CHECK_BYTES != self.stored.bytes / ROOM_CHECK_BYTES;

        let file = Arc::clone(&self.stored.file);
        let reserve = self.spool.disk_reserve;
        let writing = self.spool.on_disk(move || {
            if is_check_due {
                check_room(&file, reserve)?;
            }
            file.write_all_at(&data, offset).map_err(SpoolError::Disk)
        });
        writing.await
    }

    /// Completes the file.
    pub(crate) fn finish(self) -> SpoolFile {
        if let Some(grant) = &self.stored.grant {
            grant.holding().hand_on();
        }
        self.stored
    }
}

/// A complete body, for any number of deliveries.
pub(crate) enum Payload {
    Memory(Bytes),
    File(SpoolFile),
}

impl Payload {
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::File(file) => file.bytes,
        }
    }
}

/// A file with an event body, deleted when dropped.
pub(crate) struct SpoolFile {
    path: PathBuf,
    file: Arc<File>,
    bytes: u64,
    threads: Arc<Semaphore>,
    /// The file's share of the budget, released after the file is deleted.
    grant: Option<BodyGrant>,
}

impl SpoolFile {
    /// Returns another descriptor without accessing the disk. All share one cursor, so deliveries
    /// read at offsets.
    pub(crate) fn open(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    fn grow(&mut self, by: u64, budget: &BodyBudget) -> Result<(), SpoolError> {
        let Some(grant) = &mut self.grant else {
            return Ok(());
        };
        grant
            .grow(by)
            .map_err(|full| SpoolError::Full(full.limit))?;
        self.bytes += by;

        // Files cannot be revoked during deliveries.
        if budget.exceeds_share(grant.client()) {
            Err(SpoolError::Full(budget.limit()))
        } else {
            Ok(())
        }
    }
}

impl Drop for SpoolFile {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.path);
        let file = Arc::clone(&self.file);
        let grant = self.grant.take();
        let remove = move || {
            if let Err(error) = std::fs::remove_file(&path) {
                tracing::warn!(%error, path = %path.display(), "failed to delete an event body");
            }
            drop((file, grant));
        };

        // Deleting a large file takes milliseconds, which would block the core.
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn(blocking(Arc::clone(&self.threads), remove))),
            Err(_no_runtime) => remove(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use slimfaas_model::net::client::Payer;

    use super::*;
    use crate::budget::body::{BodyMemory, Purpose};

    const LIMITS: SpoolLimits = SpoolLimits {
        file_bytes: Some(200),
        disk_reserve: 0,
    };

    fn spool(dir: &tempfile::TempDir, limits: SpoolLimits) -> Spool {
        let (spool, made) = Spool::open(dir.path().join("events"), limits);
        made.expect("a directory");
        spool
    }

    async fn written(spool: &Spool, client: u8, pieces: &[usize]) -> Result<SpoolFile, SpoolError> {
        let client = Ipv4Addr::new(10, 0, 0, client).into();
        let buffer = BodyMemory::new(1 << 20)
            .buffer(Payer::new(None, client), Purpose::Event("e".into()))
            .await
            .expect("room");

        let mut writer = spool.create_file(&buffer).await?;
        for (number, length) in pieces.iter().enumerate() {
            let piece = vec![u8::try_from(number).expect("few pieces"); *length];
            writer.write(piece.into()).await?;
        }
        Ok(writer.finish())
    }

    fn files(spool: &Spool) -> usize {
        std::fs::read_dir(&spool.dir).expect("a directory").count()
    }

    async fn settled(spool: &Spool, used: u64) {
        for _ in 0..60_000 {
            if spool.state().used == used {
                return;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("{} bytes are used instead of {used}", spool.state().used);
    }

    #[tokio::test]
    async fn deletes_the_file_with_the_event() {
        let dir = tempfile::tempdir().expect("a directory");
        let spool = spool(&dir, LIMITS);
        let file = written(&spool, 1, &[4, 6, 1]).await.expect("fits");

        for _reader in 0..2 {
            let mut content = vec![0; 11];
            file.open()
                .expect("is there")
                .read_exact_at(&mut content, 0)
                .expect("is readable");
            assert_eq!(content, [vec![0; 4], vec![1; 6], vec![2]].concat());
        }
        assert_eq!(files(&spool), 1);
        assert_eq!(file.bytes, 11);
        assert_eq!(spool.state().used, 11);

        drop(file);
        settled(&spool, 0).await;
        assert_eq!(files(&spool), 0);
    }

    #[tokio::test]
    async fn a_client_may_not_use_more_than_it_leaves_free() {
        let dir = tempfile::tempdir().expect("a directory");
        let spool = spool(&dir, LIMITS);
        let half = written(&spool, 1, &[50, 50]).await.expect("half of it");
        assert!(matches!(
            written(&spool, 1, &[1]).await,
            Err(SpoolError::Full(200))
        ));
        settled(&spool, 100).await;

        let other = written(&spool, 2, &[50]).await.expect("half of the rest");
        assert!(matches!(
            written(&spool, 2, &[1]).await,
            Err(SpoolError::Full(200))
        ));

        drop((half, other));
        settled(&spool, 0).await;
        assert!(written(&spool, 2, &[100]).await.is_ok());
    }

    #[tokio::test]
    async fn keeps_the_disk_reserve_and_deletes_old_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let limits = SpoolLimits {
            disk_reserve: u64::MAX,
            ..LIMITS
        };
        let full = spool(&dir, limits);
        assert!(matches!(
            written(&full, 1, &[1]).await,
            Err(SpoolError::DiskFull)
        ));

        std::fs::write(full.dir.join("7"), "left").expect("writable");
        assert_eq!(files(&spool(&dir, LIMITS)), 0);
    }

    #[test]
    fn removes_directories_of_ended_processes() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| dir.path().join(name);
        let (_alive, made) = Spool::open(at("events-1"), LIMITS);
        made.expect("a directory");
        for name in ["events-2", "events-3", "other"] {
            std::fs::create_dir(at(name)).expect("a directory");
            std::fs::write(at(name).join("0"), "left").expect("writable");
        }
        std::os::unix::fs::symlink(at("other"), at("events-4")).expect("a link");

        remove_abandoned(&at("events-3"), "events-").expect("readable");

        let left = ["events-1", "events-2", "events-3", "events-4", "other"]
            .map(|name| at(name).try_exists().expect("readable"));
        assert_eq!(left, [true, false, true, true, true]);
    }
}
