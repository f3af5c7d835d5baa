//! The replicated store: commands are proposed to a Raft log and applied in the same order on every gateway.
//!
//! [`Store::open`] returns the handle, which proposes and reads; [`StoreWorker`], which does the work while it is
//! polled; and the effects of applied commands on this process. This file has the types and the reads, `raft.rs`
//! everything that needs Raft. `docs/internals/store.md` says in which order to read the directory.
#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod bodies;
pub mod private;
mod raft;
pub mod state;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
pub mod transport;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::peer::{DesiredNodes, Peer};
use slimfaas_model::request::BodyFile;
use tokio::sync::{mpsc, watch};

pub use self::raft::{DiskPace, DiskWriter, Entropy, StorageBackend, StoreBackend, StoreCounters, StoreWorker};
use self::transport::Transport;
use crate::state::documents::{self, DocumentTotals};
use crate::state::jobs::plan as jobs_plan;
pub use crate::state::jobs::plan::JobsView;
use crate::state::queue::command::Assignment;
use crate::state::queue::element::{QueuedRequest, RequestPhase};
use crate::state::queue::plan;
use crate::state::tables::{StateTable, TableError, TableReader, pair, unpair};

pub struct StoreOptions {
    /// The same after a restart, and unique among the peers.
    pub name: Arc<str>,
    /// An existing directory of this process alone.
    pub dir: PathBuf,
    /// Replaces the files, for tests and simulations.
    pub backend: Option<StoreBackend>,
    pub writer: DiskWriter,
    pub transport: Arc<dyn Transport>,
    /// May include this node. Empty: this node is alone.
    pub peers: watch::Receiver<Arc<[Peer]>>,
    /// Excluded nodes lose their vote, and leave the cluster when they stop.
    pub desired: watch::Receiver<DesiredNodes>,
    /// How long a node without a log waits for an empty list of peers to fill before it bootstraps a cluster. Zero for
    /// a single node.
    pub bootstrap_after: Duration,
    /// Log that is kept for peers that are behind; [`LOG_BYTES`] except in tests.
    pub log_bytes: u64,
}

/// Two minutes at a thousand requests of 1 KiB per second. Requests that are still queued when their log entry is
/// purged are written a second time, to the state.
pub const LOG_BYTES: u64 = 128 << 20;

/// An encoded request with its body. Larger bodies are files: a log entry delays all later ones, and a row of the state
/// must fit a snapshot chunk, which the peer port limits to 1 MiB.
pub(crate) const REQUEST_BYTES_MAX: usize = 256 << 10;

/// The handle: proposes, reads, and serves peers.
#[derive(Clone)]
pub struct Store {
    node: Arc<raft::StoreNode>,
    /// Names of peers that run and cannot be reached.
    unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>,
}

/// In the order of the log, each once. A restarted process gets none of its predecessor's. Unbounded, as there are
/// never more than running elements and body files.
pub type Effects = mpsc::UnboundedReceiver<Effect>;

/// What an applied command requires of this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Call the function, then complete the attempt.
    Deliver(AssignedRequest),
    /// The attempt was given up; its result will be ignored.
    Revoke { element: RequestId, attempt: u32 },
    /// Revokes every delivery so far: the cluster had declared this process dead.
    RevokeAll,
    /// The body's file is no longer needed.
    ReleaseBody { element: RequestId, file: BodyFile },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedRequest {
    pub assignment: Assignment,
    /// An encoded `queue::request::StoredRequest`.
    pub request: Bytes,
}

/// This node's place in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    pub leads: bool,
    /// The leader's name, if known.
    pub leader: Option<Arc<str>>,
    pub term: u64,
    pub last_log: u64,
    pub last_applied: u64,
    pub voters: usize,
    /// Whether this node is a voter. After the loss of its disk it is none until it has caught up.
    pub votes: bool,
}

/// Why a proposal has no reply. Nothing was stored, except perhaps with `Unknown`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("too many pending proposals: the disk or the peers are slow")]
    Busy,
    #[error("no leader accepted the proposal in time: check whether most gateway nodes are up")]
    NotAccepted,
    /// It may have been stored, or be stored later. Proposing the same element again is safe while it exists.
    #[error("the proposal was not answered: it may or may not be stored")]
    Unknown,
    #[error("the store has failed: restart the node, and see its log for the reason")]
    Stopped,
    #[error("another gateway runs and cannot be reached: see the log of this one for what to check")]
    Divided,
    #[error("the request is too large for the log: its body belongs into a file")]
    TooLarge,
    #[error("cannot open the store: {0}")]
    Unopened(String),
    /// Files are corrupt or missing, and there is no peer to restore them from.
    #[error("the store is corrupt: {0}")]
    Corrupt(String),
}

/// An element with its id and function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredElement {
    pub id: RequestId,
    pub function: FunctionId,
    pub element: QueuedRequest,
}

/// Reads of the state as this node has applied it.
impl Store {
    /// When the oldest element that waits for a slot of the function was stored, in milliseconds of the log's time.
    pub fn oldest_ready_ms(&self, function: &FunctionId) -> Result<Option<u64>, StoreError> {
        let Some(number) = self.function_number(function) else { return Ok(None) };
        let first = self.below(&self.image()?, StateTable::Ready, number, 0, 1)?;
        Ok(first.first().map(|(_, found)| found.element.enqueued_ms))
    }

    /// The same for each function that has such an element.
    pub fn all_oldest_ready_ms(&self) -> Result<Vec<(FunctionId, u64)>, StoreError> {
        let image = self.image()?;
        let mut oldest = Vec::new();
        for (number, function) in self.functions_with_ready() {
            let first = self.below(&image, StateTable::Ready, number, 0, 1)?;
            oldest.extend(first.first().map(|(_, found)| (function, found.element.enqueued_ms)));
        }
        Ok(oldest)
    }

    /// `None`: it never existed, or is done.
    pub fn element(&self, id: RequestId) -> Result<Option<StoredElement>, StoreError> {
        let element = self.read(|image| plan::element(image, id))?;
        Ok(element.and_then(|element| self.with_function(id, element)))
    }

    /// The request of an element, as `queue::request::StoredRequest` encodes it.
    pub fn request(&self, id: RequestId) -> Result<Option<Bytes>, StoreError> {
        self.read(|image| match plan::element(image, id)? {
            Some(element) => plan::request(image, id, &element).map(Some),
            None => Ok(None),
        })
    }

    /// Up to `max` elements whose bodies are files, by id from `from` on. Fewer than `max`: there are no more.
    pub fn bodies(&self, from: RequestId, max: usize) -> Result<Vec<(RequestId, BodyFile)>, StoreError> {
        self.read(|image| {
            let mut found = Vec::new();
            let mut next = from.0.to_vec();
            while found.len() < max {
                let Some((id, file)) = plan::body_from(image, &next)? else { break };
                found.push((id, file));
                // The smallest key above this one.
                next = id.0.to_vec();
                next.push(0);
            }
            Ok(found)
        })
    }

    /// The file that is the body of an element. `None`: there is no such element, or its body is no file.
    pub fn body(&self, id: RequestId) -> Result<Option<BodyFile>, StoreError> {
        let found = self.read(|image| plan::body_from(image, &id.0))?;
        Ok(found.filter(|(found, _)| *found == id).map(|(_, file)| file))
    }

    /// Up to `max` dead letters of a function, the oldest first, and the cursor of the next page. The first page has
    /// cursor zero.
    pub fn dead_letters(
        &self,
        function: &FunctionId,
        cursor: u64,
        max: usize,
    ) -> Result<(Vec<StoredElement>, Option<u64>), StoreError> {
        let Some(number) = self.function_number(function) else { return Ok((Vec::new(), None)) };
        let mut rows = self.below(&self.image()?, StateTable::Dead, number, cursor, max.saturating_add(1))?;
        let more = (rows.len() > max).then(|| rows.pop()).flatten();
        let next = more.map(|(order, _)| order);
        Ok((rows.into_iter().map(|(_, found)| found).collect(), next))
    }

    /// Changes with each change of what [`Store::jobs`] returns.
    pub fn jobs_generation(&self) -> Result<u64, StoreError> {
        self.read(jobs_plan::generation)
    }

    /// The runs and schedules of all jobs.
    pub fn jobs(&self) -> Result<JobsView, StoreError> {
        self.read(jobs_plan::view)
    }

    /// The specification of a run. `None`: it is gone, or has ended.
    pub fn job_spec(&self, id: RequestId) -> Result<Option<Bytes>, StoreError> {
        self.read(|image| jobs_plan::spec(image, id))
    }

    /// The size of all API documents, and a number that changes with them.
    pub fn document_totals(&self) -> Result<DocumentTotals, StoreError> {
        self.read(documents::totals)
    }

    /// The functions that have an API document. Reads all documents.
    pub fn document_owners(&self) -> Result<BTreeSet<FunctionId>, StoreError> {
        self.read(documents::owners)
    }

    /// The API document of a function, as JSON.
    pub fn document(&self, function: &FunctionId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|image| documents::text(image, function))
    }

    /// The whole state at one moment: that of [`Store::applied`] then.
    pub fn state(&self) -> Result<impl TableReader + use<>, StoreError> {
        self.image()
    }

    fn read<T>(&self, read: impl FnOnce(&raft::StateImage) -> Result<T, TableError>) -> Result<T, StoreError> {
        read(&self.image()?).map_err(|error| self.corrupt(&error))
    }

    /// Elements of one function in the order of an index, with their place in it.
    fn below(
        &self,
        image: &impl TableReader,
        table: StateTable,
        number: u64,
        from: u64,
        max: usize,
    ) -> Result<Vec<(u64, StoredElement)>, StoreError> {
        let corrupt = |error: TableError| self.corrupt(&error);
        let mut rows = Vec::new();
        let mut next = Some(from);
        while let Some(at) = next.filter(|_| rows.len() < max) {
            let Some((key, value)) = image.first(table, &pair(number, at)).map_err(corrupt)? else { break };
            let Some((_, order)) = unpair(&key).filter(|(of, _)| *of == number) else { break };
            let Ok(id) = <[u8; 16]>::try_from(&value[..]) else { break };
            if let Some(element) = plan::element(image, RequestId(id)).map_err(corrupt)? {
                rows.extend(self.with_function(RequestId(id), element).map(|found| (order, found)));
            }
            next = order.checked_add(1);
        }
        Ok(rows)
    }

    fn with_function(&self, id: RequestId, element: QueuedRequest) -> Option<StoredElement> {
        let function = self.function_of(element.function)?;
        Some(StoredElement { id, function, element })
    }
}

impl StoredElement {
    pub fn is_dead(&self) -> bool {
        matches!(self.element.phase, RequestPhase::Dead { .. })
    }
}

#[cfg(test)]
mod tests;
