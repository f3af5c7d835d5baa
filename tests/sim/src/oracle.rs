//! The external view of each queued request: its proposals, their replies, and the calls that
//! functions received. The oracle decides which outcomes are valid, independently of the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_model::id::{RequestId, RunId};
use slimfaas_model::net::client::ClientId;
use slimfaas_model::spec::WhenFull;
use slimfaas_proxy::queued::Delivered;
use slimfaas_store::StoreError;
use slimfaas_store::state::queue::command::{Command, QueueQuota, Reply};
use slimfaas_store::state::queue::request::PeerRun;

use crate::journal::Event;
use crate::workload::{Operation, OperationKind, when_full};

/// The history of one queued request.
#[derive(Clone, Debug, Default)]
pub struct RequestHistory {
    pub number: u64,
    pub retries: usize,
    pub when_full: WhenFull,
    /// Retention of its idempotency key, if it has one.
    pub key_retention_ms: Option<u64>,
    /// Retention of its result, if it has one.
    pub result_ttl_ms: Option<u64>,
    /// Number of proposals to store the request.
    pub proposed: u32,
    /// A proposal succeeded.
    pub is_acknowledged: bool,
    /// A proposal succeeded or has an unknown outcome.
    pub may_be_stored: bool,
    /// A caller has requested its deletion.
    pub may_be_deleted: bool,
    /// A caller may have requested the replay of its dead letter.
    pub may_be_replayed: bool,
    /// Its caller may have read its result.
    pub may_be_read: bool,
    pub calls: u32,
    /// A function has processed it, or has called back with success.
    pub has_succeeded: bool,
    /// A function has called back with success, which also ends a dead letter.
    pub has_reported_success: bool,
    /// The process of each attempt.
    pub attempts: BTreeMap<u32, PeerRun>,
}

impl RequestHistory {
    /// Returns the history of a request that `command` is about to store.
    fn new(number: u64, is_bulk_target: bool, retries: usize, command: &Command) -> Self {
        let (enqueue, key, result) = match command {
            Command::Enqueue(enqueue) => (enqueue, None, None),
            Command::Submit { enqueue, options } => (enqueue, options.key, options.result),
            _ => unreachable!("only these commands store a request"),
        };

        Self {
            number,
            retries,
            when_full: when_full(&enqueue.function),
            key_retention_ms: key.map(|key| key.retention_ms),
            result_ttl_ms: result.map(|result| result.ttl_ms),
            may_be_deleted: is_bulk_target,
            may_be_replayed: is_bulk_target,
            ..Self::default()
        }
    }
}

/// A run of a job that a caller requested.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunHistory {
    pub is_acknowledged: bool,
    /// The outcome of the proposal is unknown.
    pub may_be_stored: bool,
    pub may_be_deleted: bool,
}

/// An operation that was proposed at a node.
pub struct PendingProposal {
    pub node: Arc<str>,
    pub operation: Operation,
}

/// An event that no state of the store explains.
#[derive(Debug, thiserror::Error)]
pub enum Contradiction {
    #[error("{0} was never sent")]
    NeverSent(RequestId),
    #[error("{0} was delivered with another body")]
    WrongBody(RequestId),
}

#[derive(Default)]
pub struct Oracle {
    pub histories: BTreeMap<RequestId, RequestHistory>,
    pub runs: BTreeMap<RunId, RunHistory>,
    /// Proposals without a reply, by number.
    pub pending: BTreeMap<u64, PendingProposal>,
    /// Number of replies by kind, for the printed summary.
    pub replies: BTreeMap<&'static str, u64>,
    /// Limits were proposed that the workload can reach.
    may_be_full: bool,
    /// The clients that have asked for results, and prefer waiting to eviction.
    result_keepers: BTreeSet<ClientId>,
}

impl Oracle {
    pub fn proposed(&mut self, number: u64, node: Arc<str>, operation: Operation) {
        self.record_intent(&operation);
        self.record_use_of_room(&operation.command);
        self.pending
            .insert(number, PendingProposal { node, operation });
    }

    /// Records what an operation may change, whatever its reply will be.
    fn record_intent(&mut self, operation: &Operation) {
        let id = operation.request_id;
        match operation.kind {
            OperationKind::Enqueue {
                number,
                is_bulk_target,
                retries,
            } => {
                let new_history =
                    RequestHistory::new(number, is_bulk_target, retries, &operation.command);
                // A client may propose the same request again, which keeps its history.
                let history = self.histories.entry(id).or_insert(new_history);
                history.proposed += 1;
            }
            OperationKind::Delete => self.update(id, |history| history.may_be_deleted = true),
            OperationKind::Replay => self.update(id, |history| history.may_be_replayed = true),
            OperationKind::ReadResult => self.update(id, |history| history.may_be_read = true),
            OperationKind::Callback { succeeded: true } => self.update(id, |history| {
                history.has_succeeded = true;
                history.has_reported_success = true;
            }),

            OperationKind::Run(run) => {
                let history = RunHistory {
                    may_be_stored: true,
                    ..RunHistory::default()
                };
                self.runs.insert(run, history);
            }
            OperationKind::DeleteRun(run) => {
                self.runs.entry(run).or_default().may_be_deleted = true;
            }

            OperationKind::Callback { succeeded: false }
            | OperationKind::Other
            | OperationKind::Retried => {}
        }
    }

    fn record_use_of_room(&mut self, command: &Command) {
        match command {
            Command::Limits(limits) => self.may_be_full |= *limits != QueueQuota::default(),
            Command::Submit { enqueue, options }
                if options.result.is_some() && when_full(&enqueue.function) == WhenFull::Reject =>
            {
                self.result_keepers.insert(enqueue.client);
            }
            _ => {}
        }
    }

    /// Updates the histories with an event. Fails if a function receives a request that no client
    /// has sent, or receives it with another body.
    pub fn learn(&mut self, event: &Event) -> Result<(), Contradiction> {
        match event {
            Event::Replied {
                operation, reply, ..
            } => self.replied(*operation, reply),
            Event::Called {
                request_id,
                body_is_right,
                ..
            } => {
                let Some(history) = self.histories.get_mut(request_id) else {
                    return Err(Contradiction::NeverSent(*request_id));
                };
                history.calls += 1;
                if !body_is_right {
                    return Err(Contradiction::WrongBody(*request_id));
                }
            }
            Event::Answered {
                request_id,
                delivered: Delivered::Response(response),
                ..
            } if response.status == 200 => {
                self.update(*request_id, |history| history.has_succeeded = true);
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
        let lost: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, proposal)| &*proposal.node == node)
            .map(|(number, _)| *number)
            .collect();

        let mut operations = Vec::new();
        for number in lost {
            operations.push(self.pending[&number].operation.clone());
            self.replied(number, &Err(StoreError::Unknown));
        }
        operations
    }

    fn replied(&mut self, number: u64, reply: &Result<Reply, StoreError>) {
        let Some(PendingProposal { operation, .. }) = self.pending.remove(&number) else {
            return;
        };
        *self.replies.entry(name_of(reply)).or_default() += 1;

        if let OperationKind::Run(run) = operation.kind {
            let run = self.runs.entry(run).or_default();
            run.is_acknowledged = *reply == Ok(Reply::Done);
            run.may_be_stored = matches!(reply, Ok(Reply::Done) | Err(StoreError::Unknown));
        }

        if !matches!(operation.kind, OperationKind::Enqueue { .. }) {
            return;
        }
        self.update(operation.request_id, |history| match reply {
            Ok(Reply::Done) => {
                history.is_acknowledged = true;
                history.may_be_stored = true;
            }
            Err(StoreError::Unknown) => history.may_be_stored = true,
            Ok(_) | Err(_) => {}
        });
    }

    fn update(&mut self, request_id: RequestId, change: impl FnOnce(&mut RequestHistory)) {
        if let Some(history) = self.histories.get_mut(&request_id) {
            change(history);
        }
    }

    /// Returns whether a proposal to store the request has no reply yet.
    pub fn is_pending(&self, request_id: RequestId) -> bool {
        self.pending
            .values()
            .map(|proposal| &proposal.operation)
            .filter(|operation| operation.request_id == request_id)
            .any(|operation| matches!(operation.kind, OperationKind::Enqueue { .. }))
    }

    /// Returns whether a request, its key and its result may be gone before their time. Eviction
    /// only takes what a call leaves behind, so it requires an attempt.
    pub fn may_be_discarded(&self, history: &RequestHistory) -> bool {
        let is_evictable = history.when_full == WhenFull::DropOldest && history.calls > 0;
        history.may_be_deleted || (is_evictable && self.may_be_full)
    }

    /// Returns whether a client's calls may have to wait for room for their results.
    pub fn may_lack_room(&self, client: ClientId) -> bool {
        self.may_be_full && self.result_keepers.contains(&client)
    }

    /// A request that was proposed more than once may rightly be stored again after its end.
    pub fn was_proposed_once(&self, id: &RequestId) -> bool {
        self.histories
            .get(id)
            .is_some_and(|history| history.proposed == 1)
    }
}

fn name_of(reply: &Result<Reply, StoreError>) -> &'static str {
    match reply {
        Ok(Reply::Done) => "done",
        Ok(Reply::Refused(_) | Reply::EventRefused { .. }) => "refused",
        Ok(Reply::Stale) => "stale",
        Ok(Reply::Changed { .. }) => "changed",
        Ok(Reply::Duplicate { .. }) => "duplicate",
        Ok(Reply::KeyReused) => "key reused",
        Ok(Reply::Evicting) => "evicting",
        Ok(Reply::Skipped) => "skipped",
        Err(StoreError::Busy) => "busy",
        Err(StoreError::NotAccepted) => "not accepted",
        Err(StoreError::Divided) => "divided",
        Err(StoreError::Unknown) => "unknown",
        Err(StoreError::Stopped) => "stopped",
        Err(StoreError::TooLarge) => "too large",
        Err(StoreError::Unavailable(kind)) => kind.as_str(),
    }
}
