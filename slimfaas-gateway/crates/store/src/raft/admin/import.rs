//! Builds a store from a backup, in a staging directory beside the present store. All functions
//! block.
//!
//! The result is a state without log entries. Peers receive it as a snapshot, so it may be changed
//! here by other rules than those of the log.

use std::collections::BTreeSet;
use std::io::{Read, Seek, SeekFrom, Write};

use bytes::Bytes;
use openraft::CommittedLeaderId;
use redb::Durability;
use slimfaas_model::id::RequestId;
use slimfaas_platform::clock;
use tempfile::TempDir;

use super::AdminError;
use crate::backup::{BackupHeader, BackupReader, BackupRecord};
use crate::raft::files::{STAGING_DIR, StoreFiles};
use crate::raft::state_database::{StateGeneration, StateTables};
use crate::raft::types::LogId;
use crate::state::queue::plan;
use crate::state::snapshot::rows_of;
use crate::state::tables::{self, Tables};
use crate::state::version::VERSION_MAX;
use crate::state::{ReplicatedState, settle_requests};
use crate::status::UNSET;
use crate::volume::Volume;
use crate::{StoreOptions, filesystem};

/// A complete and synced store that has no members yet.
pub(super) struct StagedStore {
    pub(super) files: StoreFiles,
    /// Requests whose body is a file.
    pub(super) bodies: BTreeSet<RequestId>,
    /// The directory of the databases and the body files, which is removed on drop.
    pub(super) dir: TempDir,
}

pub(super) fn stage(
    reader: &mut BackupReader<impl Read>,
    volume: &Volume,
    options: &StoreOptions,
) -> Result<StagedStore, AdminError> {
    let BackupHeader {
        version,
        term,
        index,
        request_bytes,
        ..
    } = reader.summary.header;
    if version > VERSION_MAX {
        return Err(AdminError::Refused(format!(
            "the backup has cluster version {version}, and this release supports {VERSION_MAX}: upgrade it first"
        )));
    }
    let check_room = |bytes: u64| -> Result<(), AdminError> {
        if volume.free()? >= bytes.saturating_add(options.budget.reserve) {
            return Ok(());
        }
        let queued = request_bytes.div_ceil(1 << 20);
        Err(AdminError::Refused(format!(
            "the volume has no room for the backup's {queued} MiB of requests: enlarge it to eight times that"
        )))
    };
    check_room(request_bytes)?;
    let dir = tempfile::Builder::new()
        .prefix(STAGING_DIR)
        .rand_bytes(0)
        .tempdir_in(&volume.dir)?;
    filesystem::restrict(dir.path())?;
    let files = StoreFiles::open(dir.path(), &options.name, &options.budget)?;
    let generation = files.image()?.generation()?;
    // A term of its own, since no leader of the former cluster had this state.
    let last = LogId::new(CommittedLeaderId::new(term + 1, UNSET), index);
    let (mut builder, mut synced) = (
        StateBuilder {
            files,
            generation,
            last,
        },
        0,
    );
    while let Some(record) = reader.next_record()? {
        match record {
            BackupRecord::Rows(chunk) => {
                let rows = rows_of(chunk).map_err(|_malformed| reader.corrupt())?;
                builder.change(|tables| {
                    rows.iter()
                        .try_for_each(|(of, (key, value))| tables.put(*of, key, value))
                })?;
            }
            BackupRecord::Entry(content) => builder.apply(&content)?,
            BackupRecord::Body { id, part, is_last } => {
                let mut file = filesystem::open_private(&dir.path().join(id.to_string()))?;
                file.seek(SeekFrom::End(0))?;
                file.write_all(&part)?;
                if is_last {
                    file.sync_all()?;
                }
            }
            BackupRecord::MissingBody(_) | BackupRecord::Aborted(_) | BackupRecord::End => {}
        }
        // The header does not tell how many pages the rows take.
        if reader.summary.bytes >= synced + options.budget.checkpoint() {
            synced = reader.summary.bytes;
            builder.sync()?;
            check_room(0)?;
        }
    }
    builder.change(|tables| {
        ReplicatedState::load(&*tables, VERSION_MAX)?.resume(clock::unix_millis(), tables)
    })?;
    builder.sync()?;
    check_room(0)?;
    let bodies = plan::bodies(&builder.files.image()?)?.into_keys().collect();
    Ok(StagedStore {
        files: builder.files,
        bodies,
        dir,
    })
}

struct StateBuilder {
    files: StoreFiles,
    generation: StateGeneration,
    /// The entry up to which the state counts as applied and purged.
    last: LogId,
}

impl StateBuilder {
    fn apply(&mut self, content: &Bytes) -> tables::Result<()> {
        self.last.index += 1;
        let index = self.last.index;
        self.change(|tables| {
            let mut state = ReplicatedState::load(&*tables, VERSION_MAX)?;
            state.apply(index, content.clone(), tables, &mut Vec::new())?;
            state.save(tables)?;
            settle_requests(tables, index, content)
        })
    }

    fn change(
        &mut self,
        change: impl FnOnce(&mut StateTables<'_>) -> tables::Result<()>,
    ) -> tables::Result<()> {
        let progress = &mut self.generation.progress;
        (progress.applied, progress.purged) = (Some(self.last), Some(self.last));
        let mut transaction = self.files.state.write()?;
        transaction.set_durability(Durability::None)?;
        change(&mut self.generation.tables(&transaction)?)?;
        Ok(transaction.commit()?)
    }

    fn sync(&mut self) -> tables::Result<()> {
        let transaction = self.files.state.write()?;
        self.generation.save(&transaction)?;
        Ok(transaction.commit()?)
    }
}
