//! Private directories at predictable paths, such as those below `/tmp`.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

/// Creates a directory that only this user can access, unless it exists.
///
/// # Errors
///
/// Fails if it cannot be created, is a symbolic link, or belongs to another user.
pub fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // The name is predictable, so another user may have created it first.
    let found = dir.symlink_metadata()?;
    let is_own = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    if is_own {
        Ok(())
    } else {
        Err(io::Error::other(
            "it is a symbolic link, or belongs to another user",
        ))
    }
}
