//! The external view of each queued request: its proposals, their replies, and the calls that
//! functions received. The oracle decides which outcomes are valid, independently of the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::id::{RequestId, RunId};
use slimfaas_proxy::queued::Delivered;
use slimfaas_store::StoreError;
use slimfaas_store::state::queue::command::Reply;
use slimfaas_store::state::queue::request::PeerRun;

use crate::journal::Event;
use crate::workload::{Operation, OperationKind};

/// The history of one queued request.
#[derive(Clone, Debug)]
pub struct RequestHistory {
    pub number: u64,
    pub retries: usize,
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
    pub calls: u32,
    /// A function has processed it, or has called back with success.
    pub has_succeeded: bool,
    /// The process of each attempt.
    pub attempts: BTreeMap<u32, PeerRun>,
}

/// A run of a job that a caller requested.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunHistory {
    pub is_acknowledged: bool,
    /// The outcome of the proposal is unknown.
    pub may_be_stored: bool,
    pub may_be_deleted: bool,
}

#[derive(Default)]
pub struct Oracle {
    pub histories: BTreeMap<RequestId, RequestHistory>,
    pub runs: BTreeMap<RunId, RunHistory>,
    /// Proposals without a reply, with their node.
    pub pending: BTreeMap<u64, (Arc<str>, Operation)>,
    /// Number of replies by kind, for the printed summary.
    pub replies: BTreeMap<&'static str, u64>,
}

impl Oracle {
    pub fn proposed(&mut self, number: u64, node: Arc<str>, operation: Operation) {
        match &operation.what {
            OperationKind::Enqueue {
                number,
                retries,
                deletable,
            } => {
                let history = self
                    .histories
                    .entry(operation.request_id)
                    .or_insert_with(|| RequestHistory {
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
                history.proposed += 1;
            }
            OperationKind::Delete => self.history(operation.request_id, |history| {
                history.may_be_deleted = true
            }),
            OperationKind::Replay => self.history(operation.request_id, |history| {
                history.may_be_replayed = true
            }),
            OperationKind::Callback { succeeded: true } => {
                self.history(operation.request_id, |history| history.has_succeeded = true)
            }
            OperationKind::Run(run) => {
                _ = self.runs.insert(
                    *run,
                    RunHistory {
                        may_be_stored: true,
                        ..RunHistory::default()
                    },
                )
            }
            OperationKind::DeleteRun(run) => {
                self.runs.entry(*run).or_default().may_be_deleted = true
            }
            OperationKind::Callback { succeeded: false }
            | OperationKind::Other
            | OperationKind::Retried => {}
        }
        self.pending.insert(number, (node, operation));
    }

    /// Updates the history. An error is a contradiction that no state of the store explains.
    pub fn learn(&mut self, event: &Event) -> Result<(), String> {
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
                    return Err(format!("{request_id} was never sent"));
                };
                history.calls += 1;
                if !body_is_right {
                    return Err(format!("{request_id} was delivered with another body"));
                }
            }
            Event::Answered {
                request_id,
                delivered: Delivered::Response(response),
                ..
            } if response.status == 200 => {
                self.history(*request_id, |history| history.has_succeeded = true);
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
            .filter(|(_, (of, _))| &**of == node)
            .map(|(number, _)| *number)
            .collect();
        let mut operations = Vec::new();
        for number in lost {
            operations.extend(
                self.pending
                    .get(&number)
                    .map(|(_, operation)| operation.clone()),
            );
            self.replied(number, &Err(StoreError::Unknown));
        }
        operations
    }

    fn replied(&mut self, operation: u64, reply: &Result<Reply, StoreError>) {
        let Some((_, operation)) = self.pending.remove(&operation) else {
            return;
        };
        *self.replies.entry(name_of(reply)).or_default() += 1;
        if let OperationKind::Run(run) = operation.what {
            let run = self.runs.entry(run).or_default();
            run.is_acknowledged = *reply == Ok(Reply::Done);
            run.may_be_stored = matches!(reply, Ok(Reply::Done) | Err(StoreError::Unknown));
        }
        if !matches!(operation.what, OperationKind::Enqueue { .. }) {
            return;
        }
        self.history(operation.request_id, |history| match reply {
            Ok(Reply::Done) => {
                history.is_acknowledged = true;
                history.may_be_stored = true;
            }
            Err(StoreError::Unknown) => history.may_be_stored = true,
            Ok(_) | Err(_) => {}
        });
    }

    fn history(&mut self, request_id: RequestId, change: impl FnOnce(&mut RequestHistory)) {
        if let Some(history) = self.histories.get_mut(&request_id) {
            change(history);
        }
    }

    /// Returns whether a proposal to store the request has no reply yet.
    pub fn is_pending(&self, request_id: RequestId) -> bool {
        let enqueues =
            |operation: &Operation| matches!(operation.what, OperationKind::Enqueue { .. });
        self.pending
            .values()
            .any(|(_, operation)| operation.request_id == request_id && enqueues(operation))
    }
}

fn name_of(reply: &Result<Reply, StoreError>) -> &'static str {
    match reply {
        Ok(Reply::Done) => "done",
        Ok(Reply::Refused(_)) => "refused",
        Ok(Reply::Stale) => "stale",
        Ok(Reply::Changed { .. }) => "changed",
        Ok(Reply::Duplicate { .. }) => "duplicate",
        Ok(Reply::KeyReused) => "key reused",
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
