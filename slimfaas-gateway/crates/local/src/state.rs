//! The state directory of a manifest: locks it for one `up`, and ends the processes of the last.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slimfaas_config::plural::counted;

use crate::manifest::{Manifest, STATE_MARKER as MARKER};
use crate::mark::{self, Marks};

const MARKER_SCHEMA: u32 = 2;
const LOCK: &str = "lock";

/// Maximum wait for the removal of an ephemeral directory, so that a hung disk allows an exit.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The state directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// A file operation failed.
    #[error("state directory {path}: {source}")]
    Io {
        /// Path of the file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the directory's lock.
    #[error(
        "state directory {0} is in use by another gateway; stop it, or serve all functions from \
         one manifest"
    )]
    InUse(PathBuf),
    /// The directory has content but no marker file.
    #[error("state directory {0} is not empty and has no {MARKER}; choose another state.directory")]
    ForeignFiles(PathBuf),
    /// The marker file belongs to a different manifest.
    #[error("state directory {path} belongs to {found}, not to {wanted}; use --clean to reset it")]
    Different {
        /// Path of the state directory.
        path: PathBuf,
        /// Description of the manifest in the marker file.
        found: String,
        /// Description of the manifest that is being started.
        wanted: String,
    },
}

/// Returns a conversion for the errors of an operation on `path`.
fn io_error(path: &Path) -> impl FnOnce(io::Error) -> StateError {
    move |source| StateError::Io {
        path: path.to_owned(),
        source,
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Marker {
    schema: u32,
    name: String,
    nodes: u32,
}

impl Marker {
    fn describe(&self) -> String {
        format!(
            "manifest {:?} with {}, schema {}",
            self.name,
            counted(self.nodes, "node"),
            self.schema
        )
    }
}

/// The state directory of a manifest, locked until it is dropped or the process ends.
#[derive(Debug)]
pub struct StateDirectory {
    path: PathBuf,
    persistent: bool,
    lock: File,
    /// The marks of all processes that are started from it. They depend on the lock's inode, since a
    /// running gateway in a container may use the same path for another directory.
    pub(crate) marks: Marks,
}

impl StateDirectory {
    /// Locks the directory and ends the processes that a killed `up` left running. `clean` removes
    /// its content first. A directory without a marker is never touched.
    ///
    /// # Errors
    /// Fails if the directory is locked, holds unrelated files or another manifest's state, or
    /// cannot be written.
    pub fn open(manifest: &Manifest, clean: bool) -> Result<Self, StateError> {
        let path = std::path::absolute(&manifest.state.directory)
            .unwrap_or(manifest.state.directory.clone());
        fs::create_dir_all(&path).map_err(io_error(&path))?;
        if has_foreign_files(&path).map_err(io_error(&path))? {
            return Err(StateError::ForeignFiles(path));
        }

        let lock = acquire_lock(&path)?;
        let metadata = lock.metadata().map_err(io_error(&path))?;
        let directory = Self {
            path: path.clone(),
            persistent: manifest.state.persistent,
            lock,
            marks: mark::of_directory((&path, metadata.dev(), metadata.ino())),
        };

        // This gateway holds the lock, so a process with such a mark has outlived an earlier one. A
        // gateway that has inherited the mark would kill itself and the user's shell.
        if !mark::has_own(&directory.marks) {
            let processes = mark::kill(&directory.marks);
            if processes > 0 {
                tracing::warn!(processes, "killed processes of a previous run");
            }
        }

        if clean || !directory.persistent {
            Self::remove_contents(&path).map_err(io_error(&path))?;
        }

        directory.write_or_verify_marker(&Marker {
            schema: MARKER_SCHEMA,
            name: manifest.name.clone(),
            nodes: u32::from(manifest.nodes),
        })?;
        Ok(directory)
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes the marker, or checks that the existing one is the same.
    fn write_or_verify_marker(&self, wanted: &Marker) -> Result<(), StateError> {
        let file = self.path.join(MARKER);
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let bytes = serde_json::to_vec_pretty(wanted).expect("a marker is plain data");
                return fs::write(&file, bytes).map_err(io_error(&file));
            }
            Err(source) => return Err(StateError::Io { path: file, source }),
        };

        let found = match serde_json::from_slice::<Marker>(&bytes) {
            Ok(marker) if marker == *wanted => return Ok(()),
            Ok(marker) => marker.describe(),
            Err(_) => "an unreadable marker".to_owned(),
        };
        Err(StateError::Different {
            path: self.path.clone(),
            found,
            wanted: wanted.describe(),
        })
    }

    /// Removes everything except the lock.
    fn remove_contents(path: &Path) -> io::Result<()> {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if entry.file_name() == LOCK {
                continue;
            }
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?
            } else {
                fs::remove_file(entry.path())?
            }
        }
        Ok(())
    }
}

/// Returns whether a directory has no marker, but other content than the lock.
fn has_foreign_files(directory: &Path) -> io::Result<bool> {
    if fs::read(directory.join(MARKER)).is_ok() {
        return Ok(false);
    }

    for entry in fs::read_dir(directory)? {
        if entry?.file_name() != LOCK {
            return Ok(true);
        }
    }
    Ok(false)
}

fn acquire_lock(directory: &Path) -> Result<File, StateError> {
    let lock = File::options()
        .create(true)
        .append(true)
        .open(directory.join(LOCK))
        .map_err(io_error(directory))?;

    let path = directory.to_owned();
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(StateError::InUse(path)),
        Err(TryLockError::Error(source)) => Err(StateError::Io { path, source }),
    }
}

impl Drop for StateDirectory {
    fn drop(&mut self) {
        if !self.persistent {
            // The lock file remains: if it were removed, two processes could lock two files of the
            // same name.
            let path = self.path.clone();
            let (done, removed) = mpsc::channel();
            let _ =
                std::thread::Builder::new().spawn(move || done.send(Self::remove_contents(&path)));
            let _ = removed.recv_timeout(REMOVAL_TIMEOUT);
        }

        // Explicitly, since a child that has not called exec yet still has the file open.
        let _ = self.lock.unlock();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::Command;

    use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process_group, prlimit};

    use super::*;

    fn manifest(directory: &Path, name: &str, mode: &str) -> Manifest {
        let file = directory.join("m.yaml");
        fs::write(&file, format!("name: {name}\nstate: {{mode: {mode}}}\n")).unwrap();
        super::super::manifest::load(&[file], &[], &Default::default())
            .unwrap()
            .0
    }

    #[test]
    fn only_one_process_can_open_it() {
        let temporary = tempfile::tempdir().unwrap();
        let manifest = manifest(temporary.path(), "a", "persistent");

        let first = StateDirectory::open(&manifest, false).unwrap();
        assert!(first.path().ends_with(".slimfaas/a"));
        assert!(matches!(
            StateDirectory::open(&manifest, true),
            Err(StateError::InUse(_))
        ));

        drop(first);
        StateDirectory::open(&manifest, false).unwrap();
    }

    #[test]
    fn never_touches_foreign_directories() {
        let temporary = tempfile::tempdir().unwrap();
        let manifest = manifest(temporary.path(), "a", "persistent");
        fs::create_dir_all(&manifest.state.directory).unwrap();
        fs::write(manifest.state.directory.join("thesis.txt"), "x").unwrap();

        for clean in [false, true] {
            assert!(matches!(
                StateDirectory::open(&manifest, clean),
                Err(StateError::ForeignFiles(_))
            ));
        }

        assert!(manifest.state.directory.join("thesis.txt").is_file());
        assert!(!manifest.state.directory.join(LOCK).is_file());
    }

    #[test]
    fn clean_and_ephemeral_reset_the_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let manifest_a = manifest(temporary.path(), "a", "persistent");
        let kept = manifest_a.state.directory.join("kept");

        drop(StateDirectory::open(&manifest_a, false).unwrap());
        fs::write(&kept, "x").unwrap();
        drop(StateDirectory::open(&manifest_a, false).unwrap());
        assert!(kept.is_file());

        fs::write(
            manifest_a.state.directory.join(MARKER),
            r#"{"schema":2,"name":"a","nodes":3}"#,
        )
        .unwrap();
        assert!(matches!(
            StateDirectory::open(&manifest_a, false),
            Err(StateError::Different { .. })
        ));

        drop(StateDirectory::open(&manifest_a, true).unwrap());
        assert!(!kept.is_file());

        fs::write(&kept, "x").unwrap();
        drop(StateDirectory::open(&manifest(temporary.path(), "a", "ephemeral"), false).unwrap());
        assert!(!kept.is_file());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn ends_processes_of_a_killed_run() {
        fn sleep(directory: &StateDirectory) -> std::process::Child {
            let child = Command::new("sleep")
                .arg("600")
                .process_group(0)
                .spawn()
                .unwrap();

            let limit = Rlimit {
                current: Some(*directory.marks.end()),
                maximum: None,
            };
            prlimit(Some(Pid::from_child(&child)), Resource::Locks, limit).unwrap();
            child
        }

        let temporary = tempfile::tempdir().unwrap();
        let manifest = manifest(temporary.path(), "a", "persistent");
        // Another directory that had the same path, as in a container.
        let other = StateDirectory::open(&manifest, false).unwrap();
        let mut others = sleep(&other);
        fs::rename(other.path(), temporary.path().join("other")).unwrap();

        let directory = StateDirectory::open(&manifest, false).unwrap();
        let mut ours = sleep(&directory);
        drop(directory);

        StateDirectory::open(&manifest, false).unwrap();

        assert_eq!(ours.wait().unwrap().signal(), Some(9));
        assert!(others.try_wait().unwrap().is_none());
        kill_process_group(Pid::from_child(&others), Signal::KILL).unwrap();
        others.wait().unwrap();
    }
}
