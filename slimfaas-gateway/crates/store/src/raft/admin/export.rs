//! Takes a backup. The state is copied at the speed of the disk; only that copy and the bodies wait
//! for the client.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};

use slimfaas_model::id::RequestId;
use slimfaas_model::request::BodyFile;
use slimfaas_platform::clock;
use tokio::sync::OwnedSemaphorePermit;

use super::{AdminError, StoreAdmin};
use crate::backup::{BackupError, BackupHeader, BackupRecord, BackupWriter};
use crate::bodies::{BodyHold, Missing};
use crate::raft::snapshot::{SnapshotSource, SpooledSnapshot};
use crate::state::ReplicatedState;
use crate::state::entry::{Batch, decode_entry, encode_entry};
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

struct StoreCopy {
    header: BackupHeader,
    /// Chunks of rows, followed by `entries` log entries.
    spooled: SpooledSnapshot,
    entries: usize,
    bodies: BTreeMap<RequestId, BodyFile>,
    /// Requests that those entries end, and whose bodies may therefore be gone.
    ended: BTreeSet<RequestId>,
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
        let _permit = self.begin()?;
        // Before the state is read, so that none of its bodies is removed.
        let hold = BodyHold::all(&self.bodies);
        let is_linearizable = self.catch_up();
        let copy =
            self.read_files(move |admin, source| Ok(admin.copy(source, is_linearizable)?))?;
        if copy.header.index == 0 && copy.entries == 0 {
            let reason = "this gateway has no log: take the backup on one that has; see `slimfaas store status`";
            return Err(AdminError::Refused(reason.to_owned()));
        }
        hold.narrow(copy.bodies.keys().copied().collect());
        Ok(Backup {
            admin: self.clone(),
            copy,
            _hold: hold,
            _permit,
        })
    }

    fn copy(&self, source: &SnapshotSource, is_linearizable: bool) -> tables::Result<StoreCopy> {
        let (image, log) = (source.files.image()?, &source.files.log);
        let state = ReplicatedState::load(&image, self.store.shared().version_supported)?;
        let applied = image.progress()?.applied;
        let header = BackupHeader {
            name: self.options().name.to_string(),
            cluster: log.identity()?.cluster,
            created_ms: clock::unix_millis(),
            version: state.version(),
            term: applied.map_or(0, |applied| applied.leader_id.term),
            index: applied.map_or(0, |applied| applied.index),
            is_linearizable,
            requests: state.queue.totals().0,
            request_bytes: state.queue.totals().1,
        };
        let (mut bodies, mut ended, mut entries) = (plan::bodies(&image)?, BTreeSet::new(), 0);
        // Without a leader's word, any entry may have been acknowledged.
        let tail = if is_linearizable {
            None
        } else {
            Some(log.contents_after(applied)?)
        };
        let tail = tail
            .into_iter()
            .flatten()
            .map(|entry| -> tables::Result<_> {
                let (index, content) = entry?;
                let (_, batches) =
                    decode_entry(content.clone()).map_err(TableError::undecodable_entry(index))?;
                for mut command in batches.into_iter().flat_map(|batch| batch.commands) {
                    bodies.extend(
                        command
                            .enqueued()
                            .and_then(|enqueue| Some((enqueue.id, enqueue.body_file?))),
                    );
                    match command {
                        Command::Finish { id, response, .. } => {
                            bodies.extend(response.body.files());
                            ended.extend(
                                matches!(response.status, 200 | 201 | 203..300).then_some(id),
                            );
                        }
                        Command::Delete(id)
                        | Command::Complete {
                            id,
                            end: AttemptEnd::Status(200 | 201 | 203..300),
                            ..
                        } => {
                            ended.insert(id);
                        }
                        _ => {}
                    }
                }
                entries += 1;
                Ok(content)
            });
        let spooled = source.spool_with(&image, tail)?;
        Ok(StoreCopy {
            header,
            spooled,
            entries,
            bodies,
            ended,
        })
    }
}

impl Backup {
    /// Writes the backup. Blocks for as long as `output` does, which must therefore have a timeout.
    /// A failure is logged and ends the stream early, with its reason if possible, so that the
    /// reader's verification fails.
    pub fn write_to(mut self, output: impl Write) {
        let BackupHeader {
            requests,
            is_linearizable,
            ..
        } = self.copy.header;
        match self.write(output) {
            Ok(()) => tracing::info!(requests, is_linearizable, "sent a backup of the store"),
            Err(error) => tracing::warn!(%error, "aborted a backup of the store"),
        }
    }

    fn write(&mut self, output: impl Write) -> Result<(), AdminError> {
        let mut writer =
            BackupWriter::new(output, &self.copy.header).map_err(BackupError::Transfer)?;
        let mut send = |record: BackupRecord| writer.frame(&record).map_err(BackupError::Transfer);
        match self.send_records(&mut send) {
            Ok(()) => Ok(writer.finish().map_err(BackupError::Transfer)?),
            Err(transfer @ AdminError::Backup(_)) => Err(transfer),
            Err(error) => {
                send(BackupRecord::Aborted(error.to_string()))?;
                Err(error)
            }
        }
    }

    fn send_records(&mut self, send: SendRecord<'_>) -> Result<(), AdminError> {
        let Self { admin, copy, .. } = self;
        while !copy.spooled.is_done() {
            let kind = if copy.spooled.remaining() > copy.entries {
                BackupRecord::Rows
            } else {
                BackupRecord::Entry
            };
            send(kind(copy.spooled.next_chunk()?))?;
        }
        let has_leader = copy.header.is_linearizable;
        for (&id, &file) in &copy.bodies {
            match admin.runtime.block_on(admin.bodies.open_file(id, file)) {
                Ok(body) => send_body(id, &body, send)?,
                Err(Missing::Nowhere | Missing::Unreachable) if copy.ended.contains(&id) => {}
                // Only peers had the body, and removed it when its request was done.
                Err(_) if has_leader && admin.catch_up() && admin.store.body(id) == Ok(None) => {
                    send(deletion(id))?
                }
                Err(Missing::Nowhere) => send(BackupRecord::MissingBody(id))?,
                Err(Missing::Unreachable | Missing::Full) if !has_leader => {
                    send(BackupRecord::MissingBody(id))?
                }
                Err(missing) => {
                    return Err(AdminError::Refused(format!(
                        "request {id}: {missing}. Try another gateway"
                    )));
                }
            }
        }
        Ok(())
    }
}

type SendRecord<'a> = &'a mut dyn FnMut(BackupRecord) -> Result<(), BackupError>;

fn send_body(id: RequestId, body: &File, send: SendRecord<'_>) -> Result<(), AdminError> {
    loop {
        let mut part = Vec::with_capacity(BODY_PART_BYTES);
        let is_last = body.take(BODY_PART_BYTES as u64).read_to_end(&mut part)? < BODY_PART_BYTES;
        send(BackupRecord::Body {
            id,
            part: part.into(),
            is_last,
        })?;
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
        settled: 0,
        commands: vec![Command::Delete(id)],
    };
    BackupRecord::Entry(encode_entry(0, &[batch.encode()]))
}
