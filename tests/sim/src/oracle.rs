//! What can be known of each element from outside: the requests, their replies, and what the functions received. It
//! decides which outcomes of an element are right, independent of the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::id::RequestId;
use slimfaas_proxy::deliver::Delivered;
use slimfaas_store::StoreError;
use slimfaas_store::state::queue::command::Reply;
use slimfaas_store::state::queue::element::PeerRun;

use crate::journal::Event;
use crate::workload::{Operation, What};

/// One element's life.
#[derive(Clone, Debug)]
pub struct Life {
    pub number: u64,
    pub retries: usize,
    /// Proposals to store it.
    pub proposed: u32,
    /// One of them succeeded.
    pub is_acknowledged: bool,
    /// The outcome of one of them is unknown.
    pub may_be_stored: bool,
    /// A caller has requested its deletion.
    pub may_be_deleted: bool,
    /// A caller may have requested the replay of its dead letter.
    pub may_be_replayed: bool,
    pub calls: u32,
    /// A function has processed it, or has called back with success.
    pub has_succeeded: bool,
    /// The process of each attempt.
    pub attempts: BTreeMap<u32, PeerRun>,
}

/// A run of a job that a caller requested.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunLife {
    pub is_acknowledged: bool,
    /// The outcome of the proposal is unknown.
    pub may_be_stored: bool,
    pub may_be_deleted: bool,
}

#[derive(Default)]
pub struct Oracle {
    pub lives: BTreeMap<RequestId, Life>,
    pub runs: BTreeMap<RequestId, RunLife>,
    /// Proposals without a reply, with their node.
    pub pending: BTreeMap<u64, (Arc<str>, Operation)>,
    /// Replies by kind, for people.
    pub replies: BTreeMap<&'static str, u64>,
}

impl Oracle {
    pub fn proposed(&mut self, number: u64, node: Arc<str>, operation: Operation) {
        match &operation.what {
            What::Enqueue { number, retries, deletable } => {
                let life = self.lives.entry(operation.element).or_insert_with(|| Life {
                    number: *number,
                    retries: *retries,
                    proposed: 0,
                    is_acknowledged: false,
                    may_be_stored: false,
                    may_be_deleted: *deletable,
                    may_be_replayed: *deletable,
                    calls: 0,
                    has_succeeded: false,
                    attempts: BTreeMap::new(),
                });
                life.proposed += 1;
            }
            What::Delete => self.life(operation.element, |life| life.may_be_deleted = true),
            What::Replay => self.life(operation.element, |life| life.may_be_replayed = true),
            What::Callback { succeeded: true } => self.life(operation.element, |life| life.has_succeeded = true),
            What::Run => _ = self.runs.insert(operation.element, RunLife { may_be_stored: true, ..RunLife::default() }),
            What::DeleteRun => self.runs.entry(operation.element).or_default().may_be_deleted = true,
            What::Callback { succeeded: false } | What::Other | What::Insisted => {}
        }
        self.pending.insert(number, (node, operation));
    }

    /// Updates the history. An error is a contradiction that no state of the store explains.
    pub fn learn(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::Replied { operation, reply, .. } => self.replied(*operation, reply),
            Event::Called { element, body_is_right, .. } => {
                let Some(life) = self.lives.get_mut(element) else { return Err(format!("{element} was never sent")) };
                life.calls += 1;
                if !body_is_right {
                    return Err(format!("{element} was delivered with another body"));
                }
            }
            Event::Answered { element, delivered: Delivered::Status(200), .. } => {
                self.life(*element, |life| life.has_succeeded = true);
            }
            Event::Assigned { .. }
            | Event::Answered { .. }
            | Event::CallsBack { .. }
            | Event::RunStarted { .. }
            | Event::RunRefused { .. }
            | Event::RunGone { .. }
            | Event::Ended { .. }
            | Event::Fault(_) => {}
        }
        Ok(())
    }

    /// The node's process has ended, so its pending proposals get no reply.
    pub fn crashed(&mut self, node: &str) -> Vec<Operation> {
        let lost: Vec<u64> =
            self.pending.iter().filter(|(_, (of, _))| &**of == node).map(|(number, _)| *number).collect();
        let mut operations = Vec::new();
        for number in lost {
            operations.extend(self.pending.get(&number).map(|(_, operation)| operation.clone()));
            self.replied(number, &Err(StoreError::Unknown));
        }
        operations
    }

    fn replied(&mut self, operation: u64, reply: &Result<Reply, StoreError>) {
        let Some((_, operation)) = self.pending.remove(&operation) else { return };
        *self.replies.entry(name_of(reply)).or_default() += 1;
        if matches!(operation.what, What::Run) {
            let run = self.runs.entry(operation.element).or_default();
            run.is_acknowledged = *reply == Ok(Reply::Done);
            run.may_be_stored = matches!(reply, Ok(Reply::Done) | Err(StoreError::Unknown));
        }
        if !matches!(operation.what, What::Enqueue { .. }) {
            return;
        }
        self.life(operation.element, |life| match reply {
            Ok(Reply::Done) => {
                life.is_acknowledged = true;
                life.may_be_stored = true;
            }
            Err(StoreError::Unknown) => life.may_be_stored = true,
            Ok(_) | Err(_) => {}
        });
    }

    fn life(&mut self, element: RequestId, change: impl FnOnce(&mut Life)) {
        if let Some(life) = self.lives.get_mut(&element) {
            change(life);
        }
    }

    /// Whether a proposal to store it has no reply yet.
    pub fn is_pending(&self, element: RequestId) -> bool {
        let enqueues = |operation: &Operation| matches!(operation.what, What::Enqueue { .. });
        self.pending.values().any(|(_, operation)| operation.element == element && enqueues(operation))
    }
}

fn name_of(reply: &Result<Reply, StoreError>) -> &'static str {
    match reply {
        Ok(Reply::Done) => "done",
        Ok(Reply::Refused(_)) => "refused",
        Ok(Reply::Stale) => "stale",
        Ok(Reply::Changed { .. }) => "changed",
        Err(StoreError::Busy) => "busy",
        Err(StoreError::NotAccepted) => "not accepted",
        Err(StoreError::Divided) => "divided",
        Err(StoreError::Unknown) => "unknown",
        Err(StoreError::Stopped) => "stopped",
        Err(StoreError::TooLarge) => "too large",
        Err(StoreError::Unopened(_) | StoreError::Corrupt(_)) => "unopened",
    }
}
