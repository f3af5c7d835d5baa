//! Applies log entries to the state, and replaces the state by a peer's snapshot. A snapshot is
//! received into a table of its own; installing it is one transaction, so that a crash leaves
//! either state whole.

use std::collections::BTreeMap;

use bytes::Bytes;
use openraft::EntryPayload;
use redb::WriteTransaction;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::{BodyFile, RequestPayload};

use super::{PEAK_UNKNOWN, StoreWriter};
use crate::raft::deliveries::DeliveryPermit;
use crate::raft::shared::StoreShared;
use crate::raft::types::{EntryReplies, LogEntry, SnapshotMeta, StoredMembership};
use crate::raft::{conflict, wire};
use crate::state::ReplicatedState;
use crate::state::entry::BatchReply;
use crate::state::queue::command::{Assignment, StateEffect};
use crate::state::queue::plan::{self, next_due_ms};
use crate::state::tables::{Result, Row, StateTable, TableReader, Tables};
use crate::types::{AssignedRequest, Effect};

impl StoreWriter {
    pub(super) fn apply(
        &mut self,
        transaction: &WriteTransaction,
        entries: Vec<LogEntry>,
    ) -> Result<Vec<EntryReplies>> {
        entries
            .into_iter()
            .map(|entry| self.apply_entry(transaction, entry))
            .collect()
    }

    /// Applies one committed entry, publishes the new state, and returns the entry's replies.
    fn apply_entry(
        &mut self,
        transaction: &WriteTransaction,
        entry: LogEntry,
    ) -> Result<EntryReplies> {
        self.unsynced_bytes += wire::entry_size(&entry) as u64;
        let LogEntry { log_id, payload } = entry;

        // The first entry of each leader is recorded, so that the receiver of a snapshot can detect
        // a conflict with its own log.
        let previous = self.current.progress.applied.replace(log_id);
        let is_first_of_leader = previous.is_none_or(|id| id.leader_id != log_id.leader_id);
        if is_first_of_leader {
            conflict::record_epoch(&mut self.current.tables(transaction)?, log_id)?;
        }

        let replies = match payload {
            EntryPayload::Normal(content) => {
                self.apply_commands(transaction, log_id.index, content.0)?
            }
            EntryPayload::Membership(members) => {
                self.current.progress.membership = StoredMembership::new(Some(log_id), members);
                Vec::new()
            }
            EntryPayload::Blank => Vec::new(),
        };

        self.shared
            .publish_applied(&self.current.progress, &self.state);
        let (_, queued_bytes) = self.state.queue.totals();
        self.queued_peak = self.queued_peak.max(queued_bytes);
        Ok(EntryReplies(replies))
    }

    /// Applies the batches of an entry, and emits their effects.
    fn apply_commands(
        &mut self,
        transaction: &WriteTransaction,
        index: u64,
        content: Bytes,
    ) -> Result<Vec<BatchReply>> {
        let mut tables = self.current.tables(transaction)?;
        tables.applying = Some((index, content.clone()));

        let mut effects = Vec::new();
        let replies = self
            .state
            .apply(index, content, &mut tables, &mut effects)?;

        // Saving forgets what has changed, so that is published first.
        self.shared.publish_changes(&self.state.queue);
        self.state.save(&mut tables)?;

        if !effects.is_empty() {
            let news = &self.shared.log.news;
            news.send_modify(|news| news.with_effects = Some(index));
        }
        for effect in effects {
            emit(&self.shared, effect, &tables)?;
        }
        self.shared.publish_due(next_due_ms(&tables)?);
        Ok(replies)
    }

    /// Deletes the rows of a snapshot whose transfer was interrupted, if any.
    pub(super) fn discard_incoming(&mut self, transaction: &WriteTransaction) -> Result<()> {
        match self.incoming.take() {
            Some(_) => self.current.make_current(transaction),
            None => Ok(()),
        }
    }

    /// Stores rows of a snapshot in the next generation.
    pub(super) fn receive(
        &mut self,
        transaction: &WriteTransaction,
        rows: Vec<(StateTable, Row)>,
    ) -> Result<()> {
        let incoming = self.incoming.get_or_insert_with(|| self.current.next());
        let mut tables = incoming.tables(transaction)?;
        for (table, (key, value)) in rows {
            self.unsynced_bytes += (key.len() + value.len()) as u64;
            tables.put(table, &key, &value)?;
        }
        Ok(())
    }

    /// Replaces the state by the received snapshot, and syncs it.
    pub(super) fn install(&mut self, meta: SnapshotMeta) -> Result<()> {
        // This process does not know which deliveries the skipped entries assigned to it. A new
        // incarnation has the cluster assign them again.
        self.shared.change_incarnation();

        let last_log_id = meta.last_log_id;
        let old_bodies = self.bodies()?;
        self.switch_to_incoming(meta)?;
        let new_bodies = self.bodies()?;
        self.checkpoint()?;

        // Files are released only now that a crash cannot bring back the state that needs them.
        for (id, file) in old_bodies {
            if !new_bodies.contains_key(&id) {
                self.shared.emit(Effect::ReleaseBody { id, file });
            }
        }

        // Both databases have free pages now, so the next reclaim compacts them.
        self.queued_peak = PEAK_UNKNOWN;
        self.log_needs_compaction = true;

        // The snapshot stands for the log up to its last entry, which is now purged and durable.
        let last_index = last_log_id.map_or(0, |id| id.index);
        self.shared.retention.lock().record_purge(last_index);
        self.shared
            .log
            .durable
            .send_modify(|durable| *durable = last_log_id.max(*durable));
        Ok(())
    }

    fn switch_to_incoming(&mut self, meta: SnapshotMeta) -> Result<()> {
        self.current = self.incoming.take().unwrap_or_else(|| self.current.next());

        let progress = &mut self.current.progress;
        progress.applied = meta.last_log_id;
        progress.membership = meta.last_membership;
        // A snapshot includes all requests, so it needs no log entry.
        progress.purged = meta.last_log_id;

        self.change(|writer, transaction| {
            let supported = writer.shared.version_supported;
            writer.state = ReplicatedState::load(&writer.current.tables(transaction)?, supported)?;
            writer.adopt_current(transaction)
        })
    }

    fn bodies(&mut self) -> Result<BTreeMap<RequestId, BodyFile>> {
        self.change(|writer, transaction| plan::bodies(&writer.current.tables(transaction)?))
    }

    /// Deletes the other generations and publishes the state, after it was opened or replaced.
    pub(super) fn adopt_current(&mut self, transaction: &WriteTransaction) -> Result<()> {
        self.current.make_current(transaction)?;
        self.shared.publish_queues(&self.state.queue);
        self.shared
            .publish_applied(&self.current.progress, &self.state);
        self.shared
            .publish_due(next_due_ms(&self.current.tables(transaction)?)?);
        Ok(())
    }
}

/// Passes on the part of an effect that concerns this process.
fn emit(shared: &StoreShared, effect: StateEffect, tables: &impl TableReader) -> Result<()> {
    let me = *shared.process.id.borrow();
    match effect {
        StateEffect::Assigned(assignment) if assignment.to == me => {
            emit_delivery(shared, assignment, tables)?;
        }
        StateEffect::Revoked { id, attempt, from } if from == me => {
            shared.emit(Effect::Revoke { id, attempt })
        }
        StateEffect::BodyReleased { id, file } => shared.emit(Effect::ReleaseBody { id, file }),
        StateEffect::Ended(id) => shared.notify_ended(id),
        StateEffect::PeerGone(run) if run == me => shared.change_incarnation(),
        StateEffect::DeadLettered { by, record } if by == me => {
            let span_headers = span_headers(tables, record.id)?;
            shared.emit(Effect::LogDeadLetter {
                record,
                span_headers,
            });
        }
        StateEffect::Assigned(_)
        | StateEffect::Revoked { .. }
        | StateEffect::PeerGone(_)
        | StateEffect::DeadLettered { .. } => {}
    }
    Ok(())
}

/// Reads the headers that name the span of a request, unless the same entry has deleted the request.
fn span_headers(tables: &impl TableReader, id: RequestId) -> Result<Vec<(String, Bytes)>> {
    const NAMES: [&str; 5] = [
        "traceparent",
        "b3",
        "x-b3-traceid",
        "x-b3-spanid",
        "uber-trace-id",
    ];
    /// Longer values are not valid, and are not copied.
    const BYTES_MAX: usize = 256;

    let Some(queued) = plan::queued_request(tables, id)? else {
        return Ok(Vec::new());
    };
    let Ok(payload) = RequestPayload::decode(plan::request(tables, id, &queued)?) else {
        return Ok(Vec::new());
    };

    let headers = NAMES.into_iter().filter_map(|wanted| {
        let (_, value) = payload
            .headers
            .iter()
            .find(|(name, value)| name == wanted && value.len() <= BYTES_MAX)?;
        // A slice would keep the whole log entry in memory.
        Some((wanted.to_owned(), Bytes::copy_from_slice(value)))
    });
    Ok(headers.collect())
}

/// Passes on an assignment with its request, or postpones it if there is no memory for that.
fn emit_delivery(
    shared: &StoreShared,
    assignment: Assignment,
    tables: &impl TableReader,
) -> Result<()> {
    // A later command of the same entry may have deleted the request.
    let Some(queued) = plan::queued_request(tables, assignment.id)? else {
        return Ok(());
    };
    let namespace = &assignment.function.namespace;
    let Some(permit) = DeliveryPermit::acquire(&shared.deliveries, namespace, &queued) else {
        shared.emit(Effect::Postpone(assignment));
        return Ok(());
    };

    let request = permit.attach(&plan::request(tables, assignment.id, &queued)?);
    shared.emit(Effect::Deliver(AssignedRequest {
        assignment,
        request,
    }));
    Ok(())
}
