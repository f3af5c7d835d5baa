//! The files in the store's directory: creates and opens them, and handles corrupt, missing and
//! outdated ones. All functions block.
//!
//! A node with peers sets corrupt files aside and joins the cluster again as a new node: it no
//! longer knows its votes and acknowledged entries. A node without peers opens no store until an
//! administrator has restored or reset it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use slimfaas_model::codec::Reader;

use super::database::{self, Database, StoreBackend};
use super::log_database::{LogDatabase, NodeIdentity};
use super::state_database::{StateGeneration, StateImage, StateProgress};
use super::types::Entropy;
use crate::budget::StoreBudget;
use crate::filesystem;
use crate::state::ReplicatedState;
use crate::state::inventory::{Inventory, StoreInventory};
use crate::state::tables::overlay::OverlayTables;
use crate::state::tables::{Result, TableError};
use crate::state::version::VERSION_MAX;
use crate::status::{MemberStatus, ProblemKind, StoreProblem};

/// Version of the format in `docs/internals/storage-format.md`.
const FORMAT_VERSION: u8 = 10;

const FORMAT: &str = "format";

/// Property with a random number that both files share.
const PAIR: &str = "pair";

pub(crate) const STATE_FILE: &str = "store.redb";
pub(crate) const LOG_FILE: &str = "log.redb";

/// The directory in which a restore builds its files, and its name once they must replace the
/// present ones.
pub(crate) const STAGING_DIR: &str = "restore.new";
const RESTORED_DIR: &str = "restore.ready";

/// Corrupt files and the names under which they are kept. The state is last: if the renaming is
/// interrupted, the missing log is detected at the next start.
const ASIDE: [(&str, &str); 2] = [
    (LOG_FILE, "log.redb.corrupt"),
    (STATE_FILE, "store.redb.corrupt"),
];

/// Problems that a restart must not forget, and the files that hold their messages.
const MARKS: [(ProblemKind, &str); 2] = [
    (ProblemKind::Corrupt, "store.corrupt"),
    (ProblemKind::LogConflict, "store.conflict"),
];

pub(super) const CORRUPTION_ADVICE: &str = "Restore a backup with \
    `slimfaas store restore --force FILE`, or start with an empty store with \
    `slimfaas store reset --force`";

/// The two opened and verified databases.
pub(crate) struct StoreFiles {
    pub(super) state: Database,
    pub(crate) log: Arc<LogDatabase>,
}

impl StoreFiles {
    /// Opens the files in a directory, or creates them for a new node of this name.
    pub(crate) fn open(dir: &Path, name: &str, budget: &StoreBudget) -> Result<Self> {
        let state_file = dir.join(STATE_FILE);
        let log_file = dir.join(LOG_FILE);
        let has_log = log_file.try_exists()?;
        if has_log && !state_file.try_exists()? {
            return Err(missing(&state_file));
        }

        // Only an interrupted initialization leaves a state without a log.
        let state = open_database(&state_file, budget.state_cache)?;
        if is_initialized(&state)? && !has_log {
            return Err(missing(&log_file));
        }

        let log = open_database(&log_file, budget.log_cache)?;
        Self::of(state, log, name)
    }

    pub(super) fn open_backend(
        backend: &StoreBackend,
        name: &str,
        budget: &StoreBudget,
    ) -> Result<Self> {
        let state = Database::open_with(&*backend.state, budget.state_cache)?;
        let log = Database::open_with(&*backend.log, budget.log_cache)?;
        Self::of(state, log, name)
    }

    fn of(state: Database, log: Database, name: &str) -> Result<Self> {
        let files = Self {
            state,
            log: Arc::new(LogDatabase::new(log)),
        };
        if !is_initialized(&files.state)? && files.log.is_unused()? {
            files.initialize(name)?;
        }

        if pair_id(&files.state)? != pair_id(&files.log.database)? {
            return Err(TableError::CorruptFile(format!(
                "{STATE_FILE} and {LOG_FILE} belong to different stores"
            )));
        }
        Ok(files)
    }

    /// Writes the state last, so that an interrupted initialization is repeated.
    fn initialize(&self, name: &str) -> Result<()> {
        let pair = Entropy::next_u64().to_be_bytes();

        let log = self.log.begin()?;
        database::put_property(&log.transaction, PAIR, &pair)?;
        log.save_identity(&NodeIdentity::new(name))?;
        log.append(&[], None)?;
        log.commit()?;

        let state = self.state.write()?;
        database::put_property(&state, PAIR, &pair)?;
        database::put_property(&state, FORMAT, &[FORMAT_VERSION])?;
        StateGeneration::new(0, Arc::clone(&self.log)).make_current(&state)?;
        Ok(state.commit()?)
    }

    pub(crate) fn image(&self) -> Result<StateImage> {
        StateImage::now(&self.state, &self.log)
    }

    /// Adds the identity and the progress of a node that does not run to its status.
    pub(crate) fn describe_log(
        &self,
        progress: &StateProgress,
        status: &mut MemberStatus,
    ) -> Result<()> {
        let saved = self.log.load(progress.purged, |_, _| {})?;

        status.node = saved.identity.node;
        status.cluster = saved.identity.cluster;
        status.replaces = saved.identity.replaces;
        // The former voters of a joint membership come first.
        let voters = progress.membership.membership().get_joint_config().first();
        status.votes = voters.is_some_and(|voters| voters.contains(&status.node));

        status.has_log = saved.last.is_some();
        status.last_term = saved.last.map_or(0, |last| last.leader_id.term);
        status.last_log = saved.last.map_or(0, |last| last.index);
        status.applied = progress.applied.map_or(0, |applied| applied.index);
        Ok(())
    }

    /// Counts what the state holds once the whole log is applied. Entries that this node has not
    /// applied may have been acknowledged, by a peer or before a crash.
    pub(crate) fn inventory(&self) -> Result<Inventory> {
        let image = self.image()?;
        let mut state = ReplicatedState::load(&image, VERSION_MAX)?;
        let mut tables = OverlayTables::new(&image);

        for entry in self.log.contents_after(image.progress()?.applied)? {
            let (index, content) = entry?;
            state.apply(index, content, &mut tables, &mut Vec::new())?;
            state.save(&mut tables)?;
        }
        Ok(StoreInventory::take(&tables)?.total)
    }

    pub(crate) fn close(&self) {
        self.log.database.close();
        self.state.close();
    }
}

/// Opens a database, and names its file if it is corrupt.
fn open_database(file: &Path, cache_bytes: usize) -> Result<Database> {
    Database::open(file, cache_bytes).map_err(|error| match error {
        TableError::CorruptFile(reason) => {
            TableError::CorruptFile(format!("{} is corrupt: {reason}", file.display()))
        }
        error => error,
    })
}

fn missing(file: &Path) -> TableError {
    TableError::CorruptFile(format!("{} is missing", file.display()))
}

fn pair_id(file: &Database) -> Result<Option<u64>> {
    database::property(&file.read()?, PAIR, Reader::fixed)
}

/// Returns false for a database without tables. Fails for one of another format.
fn is_initialized(state: &Database) -> Result<bool> {
    let transaction = state.read()?;
    match database::property(&transaction, FORMAT, Reader::byte)? {
        Some(FORMAT_VERSION) => Ok(true),
        None if transaction.list_tables()?.next().is_none() => Ok(false),
        _ => Err(TableError::OtherFormat),
    }
}

/// Records a problem for the next start, if it is one that opening the files would not reveal.
pub(crate) fn mark(dir: &Path, problem: &StoreProblem) -> io::Result<()> {
    match MARKS.iter().find(|(kind, _)| *kind == problem.kind) {
        Some((_, file)) => std::fs::write(dir.join(file), &problem.message),
        None => Ok(()),
    }
}

/// Returns the recorded problem of the present files.
pub(crate) fn recorded_problem(dir: &Path) -> io::Result<Option<StoreProblem>> {
    if existing(dir, [STATE_FILE, LOG_FILE])?.is_empty() {
        unmark(dir)?;
    }

    for (kind, file) in MARKS {
        if let Some(message) = filesystem::if_exists(std::fs::read_to_string(dir.join(file)))? {
            return Ok(Some(StoreProblem { kind, message }));
        }
    }
    Ok(None)
}

pub(crate) fn unmark(dir: &Path) -> io::Result<()> {
    remove(dir, MARKS.map(|(_, file)| file))
}

pub(super) fn set_aside(dir: &Path) -> io::Result<()> {
    for (file, aside) in ASIDE {
        filesystem::if_exists(std::fs::rename(dir.join(file), dir.join(aside)))?;
    }
    unmark(dir)
}

/// Lists the corrupt files that were set aside. While there are any, the node does not bootstrap a
/// cluster, which would replace their content by an empty store.
pub(super) fn list_set_aside(dir: &Path) -> io::Result<Vec<PathBuf>> {
    existing(dir, ASIDE.map(|(_, aside)| aside))
}

pub(super) fn delete_aside(dir: &Path) -> io::Result<()> {
    for file in list_set_aside(dir)? {
        std::fs::remove_file(&file)?;
        tracing::info!(file = %file.display(), "deleted a corrupt file that was set aside");
    }
    Ok(())
}

/// Deletes the closed store, so that the node starts as a new one. Body files are left to their
/// sweep.
pub(crate) fn reset(dir: &Path) -> io::Result<()> {
    remove(dir, [LOG_FILE, STATE_FILE])?;
    delete_aside(dir)?;
    unmark(dir)?;
    filesystem::sync_dir(dir)
}

/// Replaces the closed store by the staged one. After the first rename, a crash only delays that
/// until the next start.
pub(crate) fn commit_restore(dir: &Path) -> io::Result<()> {
    std::fs::rename(dir.join(STAGING_DIR), dir.join(RESTORED_DIR))?;
    finish_restore(dir)
}

/// Completes a committed restore, if there is one. It must precede every use of the closed files.
pub(crate) fn finish_restore(dir: &Path) -> io::Result<()> {
    let restored = dir.join(RESTORED_DIR);
    if !restored.try_exists()? {
        return Ok(());
    }

    filesystem::sync_dir(dir)?;
    for file in [LOG_FILE, STATE_FILE] {
        filesystem::if_exists(std::fs::rename(restored.join(file), dir.join(file)))?;
    }
    unmark(dir)?;
    filesystem::sync_dir(dir)?;

    std::fs::remove_dir_all(restored)?;
    filesystem::sync_dir(dir)
}

fn remove<const N: usize>(dir: &Path, names: [&str; N]) -> io::Result<()> {
    for file in existing(dir, names)? {
        std::fs::remove_file(file)?;
    }
    Ok(())
}

fn existing<const N: usize>(dir: &Path, names: [&str; N]) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in names.map(|name| dir.join(name)) {
        if path.try_exists()? {
            found.push(path);
        }
    }
    Ok(found)
}

pub(super) fn listed(files: &[PathBuf]) -> String {
    files
        .iter()
        .map(|file| file.display().to_string())
        .collect::<Vec<_>>()
        .join(" and ")
}
