//! Applies log entries to the state, and replaces the state by a peer's snapshot. A snapshot is received into a table
//! of its own; installing it is one transaction, so that a crash leaves either state whole.

use std::sync::Arc;

use openraft::{EntryPayload, LogIdOptionExt};
use rand::RngCore;
use redb::WriteTransaction;
use slimfaas_model::id::RequestId;

use super::{AfterSync, Apply, StoreWriter, put_applied, put_membership, raft_table};
use crate::raft::database::{LogContents, StateTables, put_raft, remove_others, row};
use crate::raft::shared::{ENDED_KEPT, StoreCounters};
use crate::raft::types::{Entropy, EntryReplies, LogEntry, LogId, SnapshotMeta, StoredMembership};
use crate::state::ReplicatedState;
use crate::state::entry::BatchReply;
use crate::state::queue::command;
use crate::state::queue::plan::{self, next_due_ms};
use crate::state::queue::request::QueuedRequest;
use crate::state::tables::{Result, Row, StateTable, TableReader, Tables};
use crate::{AssignedRequest, Effect, RequestRecord};

impl StoreWriter {
    pub(super) fn apply(
        &mut self,
        transaction: &WriteTransaction,
        applies: Vec<Apply>,
        after: &mut AfterSync,
    ) -> Result<()> {
        let durable = self.shared.durable.borrow().next_index();
        let (mut last, mut membership): (Option<LogId>, Option<StoredMembership>) = (None, None);
        let mut ready = Vec::new();
        for (entries, done) in applies {
            let mut answers = Vec::with_capacity(entries.len());
            let mut effects = Vec::new();
            for entry in entries {
                if let EntryPayload::Membership(members) = &entry.payload {
                    membership = Some(StoredMembership::new(Some(entry.log_id), members.clone()));
                }
                last = Some(entry.log_id);
                answers.push(self.apply_entry(entry, transaction, &mut effects)?);
            }
            if last.next_index() <= durable {
                // Its entries are durable already, so its replies need not wait for the sync.
                ready.push((done, answers, effects));
            } else {
                after.effects.extend(effects);
                after.applied.push((done, answers));
            }
        }
        let mut tables = StateTables::open(transaction, self.generation, &self.log)?;
        let due = next_due_ms(&tables)?;
        if let Some(last) = &last {
            put_applied(&mut tables, last)?;
        }
        if let Some(membership) = &membership {
            put_membership(&mut tables, membership)?;
        }
        drop(tables);
        self.unreadable = last.map(|last| last.index).or(self.unreadable);
        self.publish_applied(last, membership);
        self.publish_due(due);
        for (done, answers, effects) in ready {
            self.emit(effects);
            let _gone = done.send(answers).is_err();
        }
        Ok(())
    }

    fn apply_entry(
        &mut self,
        entry: LogEntry,
        transaction: &WriteTransaction,
        effects: &mut Vec<Effect>,
    ) -> Result<EntryReplies> {
        let EntryPayload::Normal(content) = entry.payload else { return Ok(EntryReplies::default()) };
        let (index, mut caused) = (entry.log_id.index, Vec::new());
        self.log.applying = Some((index, content.0.clone()));
        let mut tables = StateTables::open(transaction, self.generation, &self.log)?;
        let replies = self.state.apply(index, content.0, &mut tables, &mut caused)?;
        self.shared.reached(self.state.queue.clock_ms());
        self.publish_changed_queues();
        self.publish_ended();
        self.state.save(&mut tables)?;
        for effect in caused {
            effects.extend(self.own(effect, &tables)?);
        }
        let peers: Vec<_> = self.state.queue.peers().collect();
        if *peers != **self.shared.peers.borrow() {
            self.shared.peers.send_replace(peers.into());
        }
        StoreCounters::add(&self.shared.counters.batches, replies.len() as u64);
        let commands = replies.iter().map(|reply| match reply {
            BatchReply::Applied(replies) => replies.len() as u64,
            _ => 0,
        });
        StoreCounters::add(&self.shared.counters.commands, commands.sum());
        Ok(EntryReplies(replies))
    }

    /// The part of an effect that concerns this process.
    fn own(&self, effect: command::StateEffect, tables: &impl TableReader) -> Result<Option<Effect>> {
        let me = *self.shared.me.borrow();
        Ok(match effect {
            command::StateEffect::Assigned(assignment) if assignment.to == me => {
                // A later command of the same entry may have deleted it.
                match plan::queued_request(tables, assignment.id)? {
                    Some(queued) => {
                        let request = plan::request(tables, assignment.id, &queued)?;
                        Some(Effect::Deliver(AssignedRequest { assignment, request }))
                    }
                    None => None,
                }
            }
            command::StateEffect::Revoked { id, attempt, from } if from == me => Some(Effect::Revoke { id, attempt }),
            command::StateEffect::BodyReleased { id, file } => Some(Effect::ReleaseBody { id, file }),
            command::StateEffect::PeerGone(run) if run == me => Some(self.change_incarnation()),
            command::StateEffect::Assigned(_)
            | command::StateEffect::Revoked { .. }
            | command::StateEffect::PeerGone(_) => None,
        })
    }

    /// All assignments to this process are void. It registers again with another incarnation.
    fn change_incarnation(&self) -> Effect {
        let incarnation = Entropy.next_u64();
        self.shared.me.send_modify(|me| me.incarnation = incarnation);
        Effect::RevokeAll
    }

    fn publish_applied(&self, last: Option<LogId>, membership: Option<StoredMembership>) {
        let mut applied = self.shared.applied.lock();
        applied.0 = last.or(applied.0);
        if let Some(membership) = membership {
            applied.1 = membership;
        }
    }

    fn publish_due(&self, due: Option<u64>) {
        self.shared.next_due.send_if_modified(|shown| std::mem::replace(shown, due) != due);
    }

    fn publish_changed_queues(&self) {
        let mut queues = self.shared.queues.lock();
        for number in self.state.queue.changed() {
            let shown = self.state.queue.function_by_number(number).filter(|queue| !queue.is_blank());
            let id = shown.map(|queue| &queue.id).or_else(|| queues.by_number.get(&number)).cloned();
            if let Some(changed) = &mut queues.changed {
                changed.extend(id);
            }
            match shown {
                Some(queue) => {
                    queues.by_number.insert(number, queue.id.clone());
                    queues.functions.insert(queue.id.clone(), queue.clone());
                }
                None => {
                    if let Some(id) = queues.by_number.remove(&number) {
                        queues.functions.remove(&id);
                    }
                }
            }
        }
        (queues.requests, queues.bytes) = self.state.queue.totals();
    }

    fn publish_ended(&self) {
        let new = self.state.queue.ended();
        if new.is_empty() {
            return;
        }
        let mut ended = self.shared.ended.lock();
        let surplus = (ended.len() + new.len()).saturating_sub(ENDED_KEPT).min(ended.len());
        ended.drain(..surplus);
        let function_of = |number| self.state.queue.function_by_number(number).map(|queue| queue.id.clone());
        let stored = |(id, queued): &(RequestId, QueuedRequest)| {
            Some(RequestRecord { id: *id, function: function_of(queued.function)?, queued: queued.clone() })
        };
        ended.extend(new.iter().filter_map(stored));
    }

    /// Publishes the counters of all queues, after a start or the installation of a snapshot.
    pub(super) fn publish_all_queues(&self) {
        let mut queues = self.shared.queues.lock();
        queues.functions.clear();
        queues.by_number.clear();
        queues.changed = None;
        for queue in self.state.queue.functions() {
            if let Some(number) = self.state.queue.number_of(&queue.id) {
                queues.by_number.insert(number, queue.id.clone());
            }
            queues.functions.insert(queue.id.clone(), queue.clone());
        }
        (queues.requests, queues.bytes) = self.state.queue.totals();
        self.shared.peers.send_replace(self.state.queue.peers().collect());
    }

    pub(super) fn receive(
        &mut self,
        transaction: &WriteTransaction,
        rows: Vec<(StateTable, Row)>,
        fresh: bool,
    ) -> Result<()> {
        self.is_receiving = true;
        if fresh {
            remove_others(transaction, self.generation)?;
        }
        let mut tables = StateTables::open(transaction, self.generation + 1, &self.log)?;
        rows.into_iter().try_for_each(|(table, (key, value))| tables.put(table, &key, &value))
    }

    pub(super) fn install(
        &mut self,
        transaction: &WriteTransaction,
        meta: &SnapshotMeta,
        after: &mut AfterSync,
    ) -> Result<()> {
        let generation = self.generation + 1;
        let mut tables = StateTables::open(transaction, generation, &self.log)?;
        self.state = ReplicatedState::load(&tables)?;
        let due = next_due_ms(&tables)?;
        // A snapshot includes all requests.
        let settled = meta.last_log_id.map_or(0, |last| last.index + 1);
        tables.put_raft(row::SETTLED, &settled.to_be_bytes())?;
        if let Some(last) = &meta.last_log_id {
            put_applied(&mut tables, last)?;
        }
        put_membership(&mut tables, &meta.last_membership)?;
        drop(tables);
        self.unreadable = meta.last_log_id.map(|last| last.index).or(self.unreadable);
        self.log = LogContents::settled_below(settled, Arc::clone(&self.log.file));
        remove_others(transaction, generation)?;
        put_raft(&mut raft_table(transaction)?, row::GENERATION, &generation.to_be_bytes())?;
        self.generation = generation;
        *self.shared.applied.lock() = (meta.last_log_id, meta.last_membership.clone());
        self.publish_all_queues();
        self.shared.reached(self.state.queue.clock_ms());
        self.shared.next_due.send_replace(due);
        // This process does not know what it was assigned in the skipped entries.
        after.effects.push(self.change_incarnation());
        self.is_receiving = false;
        if let Some((upto, done)) = self.purge_later.take() {
            self.purge(transaction, &upto, after)?;
            after.done.push(done);
        }
        Ok(())
    }
}
