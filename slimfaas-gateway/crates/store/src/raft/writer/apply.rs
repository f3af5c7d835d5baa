//! Applies log entries to the state, and replaces the state by a peer's snapshot. A snapshot is
//! received into a table of its own; installing it is one transaction, so that a crash leaves
//! either state whole.

use std::collections::BTreeMap;

use openraft::EntryPayload;
use redb::WriteTransaction;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::BodyFile;

use super::StoreWriter;
use crate::raft::deliveries::DeliveryPermit;
use crate::raft::shared::{StoreCounters, StoreShared};
use crate::raft::types::{EntryReplies, LogEntry, SnapshotMeta, StoredMembership};
use crate::raft::{conflict, wire};
use crate::state::ReplicatedState;
use crate::state::entry::BatchReply;
use crate::state::queue::command::StateEffect;
use crate::state::queue::plan::{self, next_due_ms};
use crate::state::tables::{Result, Row, StateTable, TableReader, Tables};
use crate::{AssignedRequest, Effect};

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

    fn apply_entry(
        &mut self,
        transaction: &WriteTransaction,
        entry: LogEntry,
    ) -> Result<EntryReplies> {
        let Self {
            state,
            shared,
            current,
            ..
        } = self;
        self.unsynced += wire::entry_size(&entry) as u64;
        let LogEntry { log_id, payload } = entry;
        if current
            .progress
            .applied
            .replace(log_id)
            .is_none_or(|before| before.leader_id != log_id.leader_id)
        {
            conflict::record_epoch(&mut current.tables(transaction)?, log_id)?;
        }
        let mut replies = Vec::new();
        match payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(members) => {
                current.progress.membership = StoredMembership::new(Some(log_id), members);
            }
            EntryPayload::Normal(content) => {
                let (mut tables, mut effects) = (current.tables(transaction)?, Vec::new());
                tables.applying = Some((log_id.index, content.0.clone()));
                replies = state.apply(log_id.index, content.0, &mut tables, &mut effects)?;
                shared.publish_changes(&state.queue);
                state.save(&mut tables)?;
                effects
                    .into_iter()
                    .try_for_each(|effect| emit(shared, effect, &tables))?;
                shared.publish_due(next_due_ms(&tables)?);
            }
        }
        shared.publish_applied(&current.progress, state);
        self.queued_peak = self.queued_peak.max(state.queue.totals().1);
        let commands = replies.iter().map(|reply| match reply {
            BatchReply::Applied(replies) => replies.len() as u64,
            _ => 0,
        });
        StoreCounters::add(&shared.counters.commands, commands.sum());
        StoreCounters::add(&shared.counters.batches, replies.len() as u64);
        Ok(EntryReplies(replies))
    }

    pub(super) fn receive(
        &mut self,
        transaction: &WriteTransaction,
        rows: Vec<(StateTable, Row)>,
        fresh: bool,
    ) -> Result<()> {
        if fresh && self.incoming.take().is_some() {
            self.current.make_current(transaction)?;
        }
        let mut tables = self
            .incoming
            .get_or_insert_with(|| self.current.next())
            .tables(transaction)?;
        rows.into_iter().try_for_each(|(table, (key, value))| {
            self.unsynced += (key.len() + value.len()) as u64;
            tables.put(table, &key, &value)
        })
    }

    pub(super) fn install(&mut self, meta: SnapshotMeta) -> Result<()> {
        // This process does not know what it was assigned in the skipped entries.
        self.shared.change_incarnation();
        let last = meta.last_log_id;
        let former_bodies = self.bodies()?;
        self.current = self.incoming.take().unwrap_or_else(|| self.current.next());
        let progress = &mut self.current.progress;
        // A snapshot includes all requests.
        (progress.applied, progress.purged, progress.membership) =
            (last, last, meta.last_membership);
        self.change(|writer, transaction| {
            let supported = writer.shared.version_supported;
            writer.state = ReplicatedState::load(&writer.current.tables(transaction)?, supported)?;
            writer.adopt_current(transaction)
        })?;
        let bodies = self.bodies()?;
        self.checkpoint()?;
        for (id, file) in former_bodies
            .into_iter()
            .filter(|(id, _)| !bodies.contains_key(id))
        {
            self.shared.emit(Effect::ReleaseBody { id, file });
        }
        (self.queued_peak, self.has_purged) = (u64::MAX, true);
        self.shared
            .retention
            .lock()
            .purged(last.map_or(0, |last| last.index));
        self.shared
            .durable
            .send_modify(|durable| *durable = last.max(*durable));
        for done in self.awaiting_install.drain(..) {
            let _gone = done.send(()).is_err();
        }
        Ok(())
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
    let me = *shared.me.borrow();
    match effect {
        StateEffect::Assigned(assignment) if assignment.to == me => {
            // A later command of the same entry may have deleted it.
            let Some(queued) = plan::queued_request(tables, assignment.id)? else {
                return Ok(());
            };
            shared.emit(match DeliveryPermit::acquire(&shared.deliveries, &queued) {
                Some(permit) => {
                    let request = permit.attach(&plan::request(tables, assignment.id, &queued)?);
                    Effect::Deliver(AssignedRequest {
                        assignment,
                        request,
                    })
                }
                None => Effect::Postpone(assignment),
            });
        }
        StateEffect::Revoked { id, attempt, from } if from == me => {
            shared.emit(Effect::Revoke { id, attempt })
        }
        StateEffect::BodyReleased { id, file } => shared.emit(Effect::ReleaseBody { id, file }),
        StateEffect::Ended(id) => shared.notify_ended(id),
        StateEffect::PeerGone(run) if run == me => shared.change_incarnation(),
        StateEffect::Assigned(_) | StateEffect::Revoked { .. } | StateEffect::PeerGone(_) => {}
    }
    Ok(())
}
