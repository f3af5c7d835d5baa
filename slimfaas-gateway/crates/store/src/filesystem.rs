//! File system operations. Only the gateway's user can read the files and directories created here,
//! because queued requests contain credentials.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Permissions of group and others.
const OTHERS: u32 = 0o077;

/// Creates the directory, or restricts an existing one.
///
/// # Errors
///
/// Fails if the directory cannot be created or restricted. Lacking the permission to change its
/// mode is not an error.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    restrict(path)
}

/// Locks a directory until the file is dropped. Fails with [`io::ErrorKind::WouldBlock`] if it is
/// locked already.
pub(crate) fn lock_dir(path: &Path) -> io::Result<File> {
    let dir = File::open(path)?;
    match dir.try_lock() {
        Err(std::fs::TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
        // Some network file systems cannot lock directories. redb still locks its files.
        Ok(()) | Err(std::fs::TryLockError::Error(_)) => Ok(dir),
    }
}

/// Opens or creates a file for reading and writing.
pub(crate) fn open_private(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// Maps a "not found" error of a file operation to `None`.
///
/// # Errors
///
/// Returns any other error unchanged.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Makes the creation, renaming and removal of the directory's files durable.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Removes the permissions of group and others.
pub(crate) fn restrict(path: &Path) -> io::Result<()> {
    let mode = std::fs::metadata(path)?.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    match std::fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)) {
        // The root of a volume often has another owner. Files created in it do not.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result,
    }
}
