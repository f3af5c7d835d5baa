//! Takes a backup. The state is copied at the speed of the disk; only that copy and the bodies wait
//! for the client.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};

use bytes::Bytes;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_platform::clock;
use tokio::sync::OwnedSemaphorePermit;

use super::StoreAdmin;
use super::error::AdminError;
use crate::backup::{BackupError, BackupHeader, BackupRecord, BackupWriter};
use crate::bodies::{BodyHold, Missing};
use crate::raft::files::StoreFiles;
use crate::raft::{SnapshotSource, Spool, StateImage};
use crate::state::ReplicatedState;
use crate::state::entry::{Batch, decode_entry, encode_entry};
use crate::state::inventory::StoreInventory;
use crate::state::queue::command::Command;
use crate::state::queue::plan;
use crate::state::queue::request::{AttemptEnd, PeerRun};
use crate::state::tables::{self, TableError};
use crate::status::UNSET;

const BODY_PART_BYTES: usize = 256 << 10;

/// A backup that is ready to be written. It excludes other operations until it is dropped.
pub struct Backup {
    admin: StoreAdmin,
    copy: StoreCopy,
    _hold: BodyHold,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    /// A leader has confirmed that the state includes every acknowledged request.
    Linearizable,
    /// The state is what this member has applied.
    Local,
}

struct StoreCopy {
    header: BackupHeader,
    /// Chunks of rows, followed by `entries` log entries.
    spooled: Spool,
    entries: usize,
    bodies: ReferencedBodies,
}

/// The body files that the copied state and log entries name.
struct ReferencedBodies {
    files: BTreeMap<RequestId, BodyFile>,
    /// Requests that the entries end, and whose bodies may therefore be gone.
    ended: BTreeSet<RequestId>,
}

impl ReferencedBodies {
    fn add_entry(&mut self, index: u64, content: Bytes) -> tables::Result<()> {
        let (_, batches) = decode_entry(content).map_err(TableError::undecodable_entry(index))?;
        for command in batches.into_iter().flat_map(|batch| batch.commands) {
            self.add_command(command);
        }
        Ok(())
    }

    fn add_command(&mut self, mut command: Command) {
        for enqueue in command.enqueued() {
            if let Some(file) = enqueue.body_file {
                self.files.insert(enqueue.id, file);
            }
        }
        if let Command::Finish { response, .. } = &command {
            self.files.extend(response.body.files());
        }

        let ended = match command {
            Command::DeleteMany(ids) => {
                self.ended.extend(ids);
                return;
            }
            Command::Delete(id) => id,
            Command::Finish { id, response, .. } if is_final_success(response.status) => id,
            Command::Complete {
                id,
                end: AttemptEnd::Status(status),
                ..
            } if is_final_success(status) => id,
            Command::Complete { id, end, .. } | Command::Finish { id, end, .. }
                if end == AttemptEnd::AcceptedAsSuccess =>
            {
                id
            }
            _ => return,
        };
        self.ended.insert(ended);
    }
}

/// Returns whether a status is a success other than 202, after which a request awaits its report.
fn is_final_success(status: u16) -> bool {
    matches!(status, 200 | 201 | 203..300)
}

impl StoreAdmin {
    /// Begins a backup of all acknowledged requests or, without a leader, of this member's state
    /// and whole log.
    ///
    /// # Errors
    ///
    /// Fails if another operation is in progress, the member has no readable log, or the volume has
    /// no room for a copy of the state.
    pub fn backup(&self) -> Result<Backup, AdminError> {
        let _permit = self.begin_exclusive()?;

        // Held before the state is read, so that none of its bodies is removed.
        let hold = BodyHold::all(&self.bodies);
        let consistency = if self.sync_with_leader() {
            Consistency::Linearizable
        } else {
            Consistency::Local
        };
        let copy =
            self.read_files(move |admin, source| Ok(admin.spool_store(source, consistency)?))?;
        if copy.header.index == 0 && copy.entries == 0 {
            return Err(AdminError::NoLog);
        }

        hold.narrow(copy.bodies.files.keys().copied().collect());
        Ok(Backup {
            admin: self.clone(),
            copy,
            _hold: hold,
            _permit,
        })
    }

    /// Describes the backup of a state.
    fn header(
        &self,
        files: &StoreFiles,
        image: &StateImage,
        consistency: Consistency,
    ) -> tables::Result<BackupHeader> {
        let state = ReplicatedState::load(image, self.store.version_supported())?;
        let applied = image.progress()?.applied;
        let (requests, request_bytes) = state.queue.totals();

        let inventory = match consistency {
            Consistency::Linearizable => StoreInventory::take(image)?.total,
            Consistency::Local => files.inventory()?,
        };

        Ok(BackupHeader {
            name: self.options().name.to_string(),
            cluster: files.log.identity()?.cluster,
            created_ms: clock::unix_millis(),
            version: state.version(),
            term: applied.map_or(0, |applied| applied.leader_id.term),
            index: applied.map_or(0, |applied| applied.index),
            is_linearizable: consistency == Consistency::Linearizable,
            requests,
            request_bytes,
            inventory,
        })
    }

    /// Copies the state to a temporary file, and lists the body files that the backup needs.
    fn spool_store(
        &self,
        source: &SnapshotSource,
        consistency: Consistency,
    ) -> tables::Result<StoreCopy> {
        let image = source.files.image()?;
        let header = self.header(&source.files, &image, consistency)?;
        let mut bodies = ReferencedBodies {
            files: plan::bodies(&image)?,
            ended: BTreeSet::new(),
        };

        // Without a leader's confirmation, entries that this member has not applied may have been
        // acknowledged to clients, so they are copied too.
        let applied = image.progress()?.applied;
        let unapplied_entries = match consistency {
            Consistency::Linearizable => None,
            Consistency::Local => Some(source.files.log.contents_after(applied)?),
        };

        let mut spool = source.copy_rows(&image)?;
        let mut entry_count = 0;
        if let Some(unapplied_entries) = unapplied_entries {
            for entry in unapplied_entries {
                let (index, content) = entry?;
                bodies.add_entry(index, content.clone())?;
                spool.push(&content)?;
                entry_count += 1;
            }
        }

        let spooled = spool.finish()?;
        Ok(StoreCopy {
            header,
            spooled,
            entries: entry_count,
            bodies,
        })
    }
}

impl Backup {
    /// Writes the backup. Blocks for as long as `output` does, which must therefore have a timeout.
    /// A failure is logged and ends the stream early, with its reason if possible, so that the
    /// reader's verification fails.
    pub fn write_to(mut self, mut output: impl Write) {
        let BackupHeader {
            requests,
            is_linearizable,
            ..
        } = self.copy.header;
        match self.write(&mut output) {
            Ok(()) => tracing::info!(requests, is_linearizable, "sent a backup of the store"),
            Err(error) => tracing::warn!(%error, "aborted a backup of the store"),
        }

        // A reader that has seen the end of the output may begin the next operation at once.
        drop(self);
        drop(output);
    }

    fn write(&mut self, output: impl Write) -> Result<(), AdminError> {
        let mut writer =
            BackupWriter::new(output, &self.copy.header).map_err(BackupError::Transfer)?;

        match self.send_records(&mut writer) {
            Ok(()) => Ok(writer.finish().map_err(BackupError::Transfer)?),
            Err(transfer @ AdminError::Backup(_)) => Err(transfer),
            Err(error) => {
                send(&mut writer, BackupRecord::Aborted(error.to_string()))?;
                Err(error)
            }
        }
    }

    fn send_records(&mut self, writer: &mut BackupWriter<impl Write>) -> Result<(), AdminError> {
        let spooled = &mut self.copy.spooled;
        while spooled.remaining() > self.copy.entries {
            send(writer, BackupRecord::Rows(spooled.next_chunk()?))?;
        }
        while !spooled.is_done() {
            send(writer, BackupRecord::Entry(spooled.next_chunk()?))?;
        }

        let admin = &self.admin;
        for (&id, &file) in &self.copy.bodies.files {
            match admin.runtime.block_on(admin.bodies.open_file(id, file)) {
                Ok(body) => send_body(writer, id, &body)?,
                Err(Missing::Nowhere | Missing::Unreachable)
                    if self.copy.bodies.ended.contains(&id) => {}
                Err(reason) => send(writer, self.record_for_missing(id, reason)?)?,
            }
        }
        Ok(())
    }

    /// Returns the record that stands for an unavailable body. Fails if another gateway may do
    /// better.
    fn record_for_missing(
        &self,
        id: RequestId,
        reason: Missing,
    ) -> Result<BackupRecord, AdminError> {
        let has_leader = self.copy.header.is_linearizable;

        // If only peers had the body, they removed it when its request was done.
        let is_up_to_date = has_leader && self.admin.sync_with_leader();
        if is_up_to_date && self.admin.store.body(id) == Ok(None) {
            return Ok(deletion(id));
        }

        match reason {
            Missing::Nowhere => Ok(BackupRecord::MissingBody(id)),
            Missing::Unreachable | Missing::Full if !has_leader => {
                Ok(BackupRecord::MissingBody(id))
            }
            reason => Err(AdminError::BodyUnavailable(id, reason)),
        }
    }
}

fn send(writer: &mut BackupWriter<impl Write>, record: BackupRecord) -> Result<(), BackupError> {
    writer.frame(&record).map_err(BackupError::Transfer)
}

fn send_body(
    writer: &mut BackupWriter<impl Write>,
    id: RequestId,
    body: &File,
) -> Result<(), AdminError> {
    loop {
        let mut part = Vec::with_capacity(BODY_PART_BYTES);
        body.take(BODY_PART_BYTES as u64).read_to_end(&mut part)?;

        let is_last = part.len() < BODY_PART_BYTES;
        let part = Bytes::from(part);
        send(writer, BackupRecord::Body { id, part, is_last })?;
        if is_last {
            return Ok(());
        }
    }
}

/// Returns a log entry that deletes a request.
fn deletion(id: RequestId) -> BackupRecord {
    let from = PeerRun {
        node: UNSET,
        incarnation: 0,
    };
    let batch = Batch {
        from,
        number: 0,
        commands: vec![Command::Delete(id)],
    };
    BackupRecord::Entry(encode_entry(0, &[batch.encode()]))
}
