//! The replicated store: commands are proposed to a Raft log and applied in the same order on every
//! gateway.
//!
//! [`Store::new`] returns the handle, which proposes and reads; [`StoreWorker`], which does the
//! work while it is polled; and the effects of applied commands on this process.
//!
//! Reading order (`docs/internals/store.md` has the details):
//!
//! 1. This file: options, effects, errors and reads.
//! 2. [`state`]: the deterministic state machines of the queue, jobs and API documents.
//! 3. `raft`: replication, the log and the state in redb. It reaches peers through [`transport`].
//! 4. [`bodies`]: request bodies that are too large for the log.
//! 5. [`status`], [`budget`] and [`volume`]: the problems that a member can have, and the space
//!    that it may use.
//! 6. [`StoreAdmin`] and [`backup`]: backup, restore and recovery.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod backup;
pub mod bodies;
pub mod budget;
pub mod metrics;
pub mod filesystem;
mod raft;
pub mod state;
pub mod status;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
pub mod transport;
pub mod volume;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::{RequestId, RunId};
use slimfaas_model::peer::{DesiredNodes, Peer};
use slimfaas_model::request::BodyFile;
use tokio::sync::{mpsc, watch};

pub use self::raft::admin::{AdminError, Backup, ClusterStatus, StoreAdmin};
pub use self::raft::{
    DiskLatency, DiskWriter, Entropy, ResultWatch, StorageBackend, StoreBackend, StoreCounters,
    StoreWorker,
};
use self::transport::{NoPeers, Transport};
use crate::budget::StoreBudget;
use crate::state::documents::{self, DocumentTotals};
use crate::state::jobs::plan as jobs_plan;
pub use crate::state::jobs::plan::JobsView;
use crate::state::queue::call::{CallResult, IdempotencyKey};
use crate::state::queue::command::{Assignment, QueueQuota, Reply};
use crate::state::queue::plan;
pub use crate::state::queue::plan::REQUEST_OVERHEAD_BYTES;
use crate::state::queue::request::{QueuedRequest, RequestPhase};
use crate::state::tables::{StateTable, TableError, TableReader, pair, unpair};
use crate::state::version::VERSION_MAX;
use crate::status::ProblemKind;
use crate::volume::Volume;

/// Options of [`Store::new`].
#[derive(Clone)]
pub struct StoreOptions {
    /// Name of this node: stable across restarts, and unique among the peers.
    pub name: Arc<str>,
    /// Location of the files.
    pub storage: Storage,
    /// Execution context of disk writes.
    pub writer: DiskWriter,
    /// Carries calls to the peers.
    pub transport: Arc<dyn Transport>,
    /// Current list of peers, which may include this node. An empty list means that this node is
    /// alone.
    pub peers: watch::Receiver<Arc<[Peer]>>,
    /// Nodes that should exist. Excluded nodes lose their vote, and leave the cluster when they
    /// stop.
    pub desired: watch::Receiver<DesiredNodes>,
    /// Maximum wait for an empty list of peers to fill before a node without a log bootstraps a
    /// cluster. Zero for a single node.
    pub bootstrap_after: Duration,
    /// A single node accepts its wall clock at once after any downtime. Otherwise it first waits
    /// for a correction.
    pub trusts_clock_at_start: bool,
    /// Limits of the log and the caches.
    pub budget: StoreBudget,
    /// Limits of the queue that this node asks for. `None` leaves them to
    /// [`state::queue::command::Command::Limits`].
    pub quota: Option<QueueQuota>,
    /// Latest cluster version to which this node agrees. Below [`VERSION_MAX`], it keeps a rollback
    /// possible.
    pub version_max: u32,
}

impl StoreOptions {
    /// Returns the options of a node without peers, with the largest budget.
    pub fn alone(name: &str, storage: Storage) -> Self {
        Self {
            name: name.into(),
            storage,
            writer: DiskWriter::Thread,
            transport: Arc::new(NoPeers),
            peers: watch::Sender::default().subscribe(),
            desired: watch::Sender::default().subscribe(),
            bootstrap_after: Duration::ZERO,
            trusts_clock_at_start: false,
            budget: StoreBudget::largest(),
            quota: None,
            version_max: VERSION_MAX,
        }
    }
}

/// Location of a store.
#[derive(Clone)]
pub enum Storage {
    /// Files in an existing directory.
    Volume(Volume),
    /// A replacement of the files, for tests and simulations.
    Backend(StoreBackend),
}

/// Maximum size of an encoded request with its body. Larger bodies are files: a log entry delays
/// all later ones, and a row of the state must fit a snapshot chunk, which the peer port limits to
/// 1 MiB.
pub(crate) const REQUEST_BYTES_MAX: usize = 256 << 10;

/// Handle to the store: proposes commands, reads the state, and serves peers.
#[derive(Clone)]
pub struct Store {
    inner: Arc<raft::StoreInner>,
    /// Names of peers that are running but unreachable.
    unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>,
}

/// Receives each effect once, in log order. A restarted process gets none of its predecessor's. The
/// channel is unbounded, as there are never more effects than running requests and body files.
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
}

/// A queued request that this process must deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedRequest {
    /// The attempt to make.
    pub assignment: Assignment,
    /// An encoded [`slimfaas_model::request::RequestPayload`]. It counts against
    /// [`StoreBudget::deliveries`] until all its clones and slices are dropped.
    pub request: Bytes,
}

/// This node's Raft role and progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// True if this node is the leader.
    pub leads: bool,
    /// The leader's name, if known.
    pub leader: Option<Arc<str>>,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last entry in this node's log.
    pub last_log: u64,
    /// Index of the last entry that this node has applied.
    pub last_applied: u64,
    /// Number of voters in the membership that this node knows.
    pub voters: usize,
    /// True if this node is a voter. A node that has lost its disk does not vote until it has
    /// caught up.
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
    /// This node has a problem, which may end; see [`Store::problems`].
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

/// The state of a queued request, with its id and function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestRecord {
    /// Id of the request.
    pub id: RequestId,
    /// Function to which the request is addressed.
    pub function: FunctionId,
    /// Phase and attempts of the request.
    pub queued: QueuedRequest,
}

/// An asynchronous call as its caller sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallRecord {
    /// The call has no result.
    Queued(QueuedRequest),
    /// The call has ended.
    Ended(CallResult),
}

/// Reads of the state as this node has applied it. They block: see [`Store::read_async`].
impl Store {
    /// Returns when the function's oldest request that waits for a slot became due, in milliseconds
    /// of log time.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn oldest_ready_ms(&self, function: &FunctionId) -> Result<Option<u64>, StoreError> {
        let Some(number) = self.function_number(function) else {
            return Ok(None);
        };
        let first = self.scan_index(&self.image()?, StateTable::Ready, number, 0, 1)?;
        Ok(first.first().map(|(_, found)| found.queued.due_ms()))
    }

    /// Returns [`Store::oldest_ready_ms`] for each function that has a ready request.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn all_oldest_ready_ms(&self) -> Result<Vec<(FunctionId, u64)>, StoreError> {
        let image = self.image()?;
        let mut oldest = Vec::new();
        for (number, function) in self.functions_with_ready() {
            let first = self.scan_index(&image, StateTable::Ready, number, 0, 1)?;
            oldest.extend(
                first
                    .first()
                    .map(|(_, found)| (function, found.queued.due_ms())),
            );
        }
        Ok(oldest)
    }

    /// Returns the state of a queued request, or `None` if it never existed or is done.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn queued_request(&self, id: RequestId) -> Result<Option<RequestRecord>, StoreError> {
        let queued = self.read(|image| plan::queued_request(image, id))?;
        Ok(queued.and_then(|queued| self.with_function(id, queued)))
    }

    /// Returns the result of a call if it has one, and its queued request otherwise.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn call(&self, id: RequestId) -> Result<Option<CallRecord>, StoreError> {
        self.read(|image| match plan::result(image, id)? {
            Some(result) => Ok(Some(CallRecord::Ended(result))),
            None => Ok(plan::queued_request(image, id)?.map(CallRecord::Queued)),
        })
    }

    /// Returns the reply to a request with this idempotency key, if the key is known.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn known_key(&self, key: &IdempotencyKey) -> Result<Option<Reply>, StoreError> {
        self.read(|image| plan::known_key(image, key))
    }

    /// Lists up to `max` delayed or blocked requests of a function, in the order in which they were
    /// stored.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn deferred(
        &self,
        function: &FunctionId,
        max: usize,
    ) -> Result<Vec<RequestRecord>, StoreError> {
        let Some(number) = self.function_number(function) else {
            return Ok(Vec::new());
        };
        let rows = self.scan_index(&self.image()?, StateTable::Deferred, number, 0, max)?;
        Ok(rows.into_iter().map(|(_, found)| found).collect())
    }

    /// Returns the encoded [`slimfaas_model::request::RequestPayload`] of a queued request.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn request(&self, id: RequestId) -> Result<Option<Bytes>, StoreError> {
        self.read(|image| match plan::queued_request(image, id)? {
            Some(queued) => plan::request(image, id, &queued).map(Some),
            None => Ok(None),
        })
    }

    /// Lists up to `max` body files in id order, starting at `from`. A shorter list is the last
    /// page.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn bodies(
        &self,
        from: RequestId,
        max: usize,
    ) -> Result<Vec<(RequestId, BodyFile)>, StoreError> {
        self.read(|image| {
            let mut found = Vec::new();
            let mut next = from.0.to_vec();
            while found.len() < max {
                let Some((id, file)) = plan::body_from(image, &next)? else {
                    break;
                };
                found.push((id, file));
                // The smallest key above this one.
                next = id.0.to_vec();
                next.push(0);
            }
            Ok(found)
        })
    }

    /// Returns the body file of a queued request, or `None` if the request does not exist or has an
    /// inline body.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn body(&self, id: RequestId) -> Result<Option<BodyFile>, StoreError> {
        let found = self.read(|image| plan::body_from(image, &id.0))?;
        Ok(found
            .filter(|(found, _)| *found == id)
            .map(|(_, file)| file))
    }

    /// Lists up to `max` dead letters of a function, oldest first, and the cursor of the next page.
    /// The first page has cursor zero.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn dead_letters(
        &self,
        function: &FunctionId,
        cursor: u64,
        max: usize,
    ) -> Result<(Vec<RequestRecord>, Option<u64>), StoreError> {
        let Some(number) = self.function_number(function) else {
            return Ok((Vec::new(), None));
        };
        let mut rows = self.scan_index(
            &self.image()?,
            StateTable::Dead,
            number,
            cursor,
            max.saturating_add(1),
        )?;
        let more = (rows.len() > max).then(|| rows.pop()).flatten();
        let next = more.map(|(order, _)| order);
        Ok((rows.into_iter().map(|(_, found)| found).collect(), next))
    }

    /// Returns a value that changes whenever the result of [`Store::jobs`] does: the node's id,
    /// which is new after a restore or a reset, and a counter.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn jobs_version(&self) -> Result<(u64, u64), StoreError> {
        Ok((self.me().node, self.read(jobs_plan::generation)?))
    }

    /// The runs and schedules of all jobs.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn jobs(&self) -> Result<JobsView, StoreError> {
        self.read(jobs_plan::view)
    }

    /// Returns the specification of a run, or `None` if the run is gone or has ended.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn job_spec(&self, id: RunId) -> Result<Option<Bytes>, StoreError> {
        self.read(|image| jobs_plan::spec(image, id))
    }

    /// The size of all API documents, and a number that changes with them.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn document_totals(&self) -> Result<DocumentTotals, StoreError> {
        self.read(documents::totals)
    }

    /// The functions that have an API document. Reads all documents.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn document_owners(&self) -> Result<BTreeSet<FunctionId>, StoreError> {
        self.read(documents::owners)
    }

    /// The API document of a function, as JSON.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn document(&self, function: &FunctionId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|image| documents::text(image, function))
    }

    /// Returns a consistent view of the whole state, as of the current value of [`Store::applied`].
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the state cannot be read.
    pub fn state(&self) -> Result<impl TableReader + use<>, StoreError> {
        self.image()
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&raft::StateImage) -> Result<T, TableError>,
    ) -> Result<T, StoreError> {
        read(&self.image()?).map_err(|error| self.corrupt(&error))
    }

    /// Lists requests of one function in the order of an index, with their sequence numbers.
    fn scan_index(
        &self,
        image: &impl TableReader,
        table: StateTable,
        number: u64,
        from: u64,
        max: usize,
    ) -> Result<Vec<(u64, RequestRecord)>, StoreError> {
        let corrupt = |error: TableError| self.corrupt(&error);
        let mut rows = Vec::new();
        let mut next = Some(from);
        while let Some(at) = next.filter(|_| rows.len() < max) {
            let Some((key, value)) = image.first(table, &pair(number, at)).map_err(corrupt)? else {
                break;
            };
            let Some((_, order)) = unpair(&key).filter(|(of, _)| *of == number) else {
                break;
            };
            let Ok(id) = <[u8; 16]>::try_from(&value[..]) else {
                break;
            };
            if let Some(queued) = plan::queued_request(image, RequestId(id)).map_err(corrupt)? {
                rows.extend(
                    self.with_function(RequestId(id), queued)
                        .map(|found| (order, found)),
                );
            }
            next = order.checked_add(1);
        }
        Ok(rows)
    }

    fn with_function(&self, id: RequestId, queued: QueuedRequest) -> Option<RequestRecord> {
        let function = self.function_of(queued.function)?;
        Some(RequestRecord {
            id,
            function,
            queued,
        })
    }
}

impl RequestRecord {
    /// Returns whether the request is a dead letter.
    pub fn is_dead(&self) -> bool {
        matches!(self.queued.phase, RequestPhase::Dead { .. })
    }
}

#[cfg(test)]
mod tests;
