//! The values that the store returns: effects, records, its role and its errors.

use std::sync::Arc;

use bytes::Bytes;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;
use tokio::sync::mpsc;

use crate::state::queue::call::CallResult;
use crate::state::queue::command::Assignment;
pub use crate::state::queue::command::RequestRecord;
use crate::state::queue::request::QueuedRequest;
use crate::status::ProblemKind;

/// Receives each effect once, in log order. A restarted process gets none of its predecessor's. The
/// channel is unbounded, as there are never more effects than running requests, body files and
/// the dead letters of this process's pending proposals.
pub type Effects = mpsc::UnboundedReceiver<Effect>;

/// An action that an applied command requires of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Call the function, then complete the attempt.
    Deliver(AssignedRequest),
    /// Return the request to the queue after a while: its function has used up its share of the
    /// memory for deliveries.
    Postpone(Assignment),
    /// The attempt was given up; its result will be ignored.
    Revoke {
        /// Id of the queued request.
        id: RequestId,
        /// Sequence number of the attempt, from its assignment.
        attempt: u32,
    },
    /// Revokes every delivery so far: the cluster had declared this process dead, or the store was
    /// closed.
    RevokeAll,
    /// The body's file is no longer needed.
    ReleaseBody {
        /// Id of the queued request.
        id: RequestId,
        /// Length and digest of the body.
        file: BodyFile,
    },
    /// Log a new dead letter. Only the process that proposed its last command gets this effect.
    LogDeadLetter {
        /// The dead letter.
        record: Box<RequestRecord>,
        /// The headers of the request that name its span, in any format.
        span_headers: Vec<(String, Bytes)>,
    },
}

/// A queued request that this process must deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedRequest {
    /// The attempt to make.
    pub assignment: Assignment,
    /// An encoded [`slimfaas_model::queue::request::RequestPayload`]. It counts against
    /// [`crate::budget::StoreBudget::deliveries`] until all its clones and slices are dropped.
    pub request: Bytes,
}

/// This node's Raft role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// True if this node is the leader.
    pub leads: bool,
    /// The leader's name, if known.
    pub leader: Option<Arc<str>>,
    /// Current Raft term.
    pub term: u64,
    /// Number of voters after the last membership change that this node knows to be complete.
    pub voters: usize,
    /// True if this node is one of those voters, and has not been removed since. A node that has
    /// lost its disk does not vote until it has caught up.
    pub votes: bool,
}

/// Failure of a store operation. A failed proposal stored nothing, except possibly with
/// [`StoreError::Unknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The proposal queue stayed full until the timeout.
    #[error("too many pending proposals: the disk or the peers are slow")]
    Busy,
    /// No leader accepted the operation before the timeout.
    #[error("no leader accepted the proposal in time: check whether most gateways are up")]
    NotAccepted,
    /// The command may have been stored, or be stored later. Proposing the same request again is
    /// safe while it exists.
    #[error("the proposal was not answered: it may or may not be stored")]
    Unknown,
    /// This node has a problem, which may end; see [`crate::Store::problems`].
    #[error("this gateway's store is unavailable ({}): see `slimfaas store status`", .0.as_str())]
    Unavailable(ProblemKind),
    /// The process is ending.
    #[error("the store has shut down")]
    Stopped,
    /// An unreachable peer is not a voter, and may have a separate store (split brain).
    #[error("a running peer is unreachable: see this gateway's log for what to check")]
    Divided,
    /// The encoded request exceeds 256 KiB.
    #[error("the request is too large for the log: its body belongs in a file")]
    TooLarge,
}

/// An asynchronous call as its caller sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallRecord {
    /// The call has no result.
    Queued(QueuedRequest),
    /// The call has ended.
    Ended(CallResult),
}
