//! Opens the store's files, and handles corrupt and missing ones. The checksums of redb's pages and of the log's frames
//! are checked when a file is opened, those of values when they are read.
//!
//! A node with peers sets corrupt files aside and joins the cluster again as a new node: it no longer knows its votes
//! and acknowledged entries. A node without peers opens no store until an operator has restored or removed the files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::backends::FileBackend;
use redb::{Database, DatabaseError, StorageBackend, StorageError};

use super::database;
use super::logfile::LogFile;
use super::types::LogId;
use super::with_sources;
use crate::private;
use crate::state::tables::TableError;

const FILE: &str = "store.redb";
const LOG: &str = "store.log";
const MARK: &str = "store.damaged";
const FILE_ASIDE: &str = "store.redb.damaged";
const LOG_ASIDE: &str = "store.log.damaged";

/// The opened and verified files.
pub(super) struct StoreFiles {
    pub(super) database: Arc<Database>,
    pub(super) file: Arc<LogFile>,
    /// The last entry of the log.
    pub(super) last: Option<LogId>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error(
        "{} is already open in another process: give each gateway a directory of its own (SlimFaas__Store__Directory)",
        .0.display()
    )]
    InUse(PathBuf),
    #[error("cannot open {0}: check the disk and its permissions")]
    Database(PathBuf, #[source] DatabaseError),
    #[error("cannot read the log beside {0}")]
    Log(PathBuf, #[source] TableError),
    #[error("{} {corruption}. {advice}", file.display())]
    Corrupt { file: PathBuf, corruption: String, advice: String },
    #[error("cannot prepare the store's files")]
    Io(#[from] io::Error),
}

/// The file in which a running node records corruption.
pub(super) fn mark_in(dir: &Path) -> PathBuf {
    dir.join(MARK)
}

/// Corrupt files that were set aside. While there are any, the node does not bootstrap a cluster, which would replace
/// their content by an empty store.
pub(super) fn aside_in(dir: &Path) -> io::Result<Vec<PathBuf>> {
    existing(dir, &[FILE_ASIDE, LOG_ASIDE])
}

fn existing(dir: &Path, names: &[&str]) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in names.iter().map(|name| dir.join(name)) {
        if path.try_exists()? {
            found.push(path);
        }
    }
    Ok(found)
}

pub(super) fn open(dir: &Path, has_peers: bool) -> Result<StoreFiles, OpenError> {
    let found = existing(dir, &[FILE, LOG])?;
    found.iter().try_for_each(|file| private::restrict(file))?;
    if found.is_empty() {
        // An operator has removed the corrupt files.
        private::if_exists(std::fs::remove_file(mark_in(dir)))?;
    }
    let opened = match private::if_exists(std::fs::read_to_string(mark_in(dir)))? {
        Some(noted) => Err(corrupt(dir, FILE, format!("is corrupt: {noted}"))),
        None => open_in(dir),
    };
    let (file, corruption) = match opened {
        Err(OpenError::Corrupt { file, corruption, .. }) if has_peers => (file, corruption),
        opened => return opened,
    };
    // The database last: if this is interrupted, the missing log is detected at the next start.
    for (file, aside) in [(LOG, LOG_ASIDE), (FILE, FILE_ASIDE)] {
        private::if_exists(std::fs::rename(dir.join(file), dir.join(aside)))?;
    }
    private::if_exists(std::fs::remove_file(mark_in(dir)))?;
    tracing::error!(
        corruption,
        file = %file.display(),
        aside = %listed(&aside_in(dir)?),
        "the store is corrupt; its files were set aside, and its content will be restored from peers"
    );
    open_in(dir)
}

/// The error of a node without peers, with the operator's options.
fn corrupt(dir: &Path, file: &str, corruption: String) -> OpenError {
    let present = listed(&existing(dir, &[FILE, LOG, MARK]).unwrap_or_default());
    let has_mark = mark_in(dir).try_exists().unwrap_or(false);
    let mark = if has_mark { format!(" and remove {MARK}") } else { String::new() };
    let advice = format!(
        "To restore a backup, put its {FILE} and {LOG} into {}{mark}; to start with an empty store, move away {present}. \
         Then restart this gateway",
        dir.display()
    );
    OpenError::Corrupt { file: dir.join(file), corruption, advice }
}

pub(super) fn listed(files: &[PathBuf]) -> String {
    files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(" and ")
}

fn open_in(dir: &Path) -> Result<StoreFiles, OpenError> {
    let (file, log) = (dir.join(FILE), dir.join(LOG));
    let missing = |file, other| corrupt(dir, file, format!("is missing, though {other} beside it is there"));
    let has_log = log.try_exists()?;
    if has_log && !file.try_exists()? {
        return Err(missing(FILE, LOG));
    }
    let database = database::open(&file).map_err(|error| match error {
        DatabaseError::Storage(StorageError::Corrupted(corruption)) => {
            corrupt(dir, FILE, format!("is corrupt: {corruption}"))
        }
        DatabaseError::DatabaseAlreadyOpen => OpenError::InUse(file.clone()),
        error => OpenError::Database(file.clone(), error),
    })?;
    // The first complete start stores the log's layout in the database.
    if !has_log && database::log_row(&database).is_ok_and(|(kept, _)| kept.is_some()) {
        return Err(missing(LOG, FILE));
    }
    // The lock of the database protects the log too.
    let disk = FileBackend::new(private::open(&log)?).map_err(|error| OpenError::Database(log, error))?;
    if !has_log {
        private::sync_dir(dir)?;
    }
    StoreFiles::of(database, Box::new(disk)).map_err(|error| match error.is_corruption() {
        true => corrupt(dir, LOG, format!("is corrupt: {}", with_sources(&error))),
        false => OpenError::Log(file, error),
    })
}

impl StoreFiles {
    pub(super) fn of(database: Arc<Database>, log: Box<dyn StorageBackend>) -> Result<Self, TableError> {
        let (kept, purged) = database::log_row(&database)?;
        let (file, last) = LogFile::open(log, kept, purged.map(|purged| purged.index))?;
        Ok(Self { database, file, last })
    }
}

/// Records corruption that was found after the files were opened, for the next start.
pub(super) fn note(dir: &Path, corruption: &TableError) -> io::Result<()> {
    std::fs::write(mark_in(dir), with_sources(corruption))
}
