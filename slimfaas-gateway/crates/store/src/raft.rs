//! The replicated log and the state that follows from it, on this node's disk and among its peers.
//! The only module that knows openraft and redb.
//!
//! Reading order:
//!
//! 1. Lifecycle: this file and `handle`, `worker`, `node`, `monitor`.
//! 2. The path of a command: `proposer`, `log`, `network`, `serve`, `writer`, `machine`,
//!    `deliveries`.
//! 3. The disk: `files`, `database`, `log_database`, `state_database`, `retention`, `snapshot`.
//! 4. The cluster: `bootstrap`, `members`, `elections`, `conflict`.
//! 5. Backup and recovery: `admin`.

pub(crate) mod admin;
mod bootstrap;
mod clock_sync;
mod conflict;
mod database;
mod deliveries;
mod elections;
mod files;
mod handle;
mod links;
mod log;
mod log_database;
mod machine;
mod maintenance;
mod members;
mod monitor;
mod network;
mod node;
mod proposer;
mod retention;
mod runtime;
mod serve;
mod shared;
mod snapshot;
mod state_database;
mod time;
mod types;
mod wire;
mod worker;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::OptionFuture;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_platform::clock;
use slimfaas_platform::workers::{changed_or_pending, wait_or_pending};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

pub use self::database::{StorageBackend, StoreBackend};
use self::handle::NodeState;
pub(crate) use self::handle::StoreInner;
use self::links::{CallHeader, CallRefusal, kind, refused, served};
use self::proposer::{Proposal, ProposalState};
use self::shared::StoreShared;
pub use self::shared::{DiskLatency, DiskWriter, StoreCounters};
pub(crate) use self::state_database::StateImage;
pub use self::types::Entropy;
use self::types::LogId;
pub use self::worker::StoreWorker;
use crate::state::queue::command::{Command, QueueQuota, Reply};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::PeerRun;
use crate::state::tables::TableError;
use crate::status::{MemberStatus, ProblemKind, StoreProblem, UNSET, survives_on};
use crate::{Effects, RequestRecord, Role, Store, StoreError, StoreOptions, filesystem};

/// Maximum number of threads that [`Store::read_async`] blocks.
const READERS_MAX: usize = 4;

/// Timeout of [`Store::read_async`].
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of [`Store::try_read`]. A scrape makes three such reads, and Prometheus waits 10 seconds
/// by default.
const TRY_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A subscription to the end of one call; see [`Store::watch_result`].
pub struct ResultWatch {
    store: Store,
    id: RequestId,
    receiver: Option<watch::Receiver<()>>,
}

impl ResultWatch {
    /// Waits until this node has applied the entry that ends the call. It misses an end that
    /// arrives in a snapshot.
    pub async fn ended(&mut self) {
        if let Some(receiver) = &mut self.receiver {
            let _sender_removed = receiver.changed().await.is_err();
        }
    }
}

impl Drop for ResultWatch {
    fn drop(&mut self) {
        let mut awaited = self.store.shared().awaited.lock();
        self.receiver = None;
        if awaited.get(&self.id).is_some_and(watch::Sender::is_closed) {
            awaited.remove(&self.id);
        }
    }
}

impl Store {
    /// Locks the store's directory. [`StoreWorker::run`] opens the files, and reports failures as
    /// [`Store::problems`].
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be opened, and with [`std::io::ErrorKind::WouldBlock`] if it
    /// is in use.
    pub fn new(options: StoreOptions) -> std::io::Result<(Self, StoreWorker, Effects)> {
        let (effects, effects_out) = mpsc::unbounded_channel();
        let shared = Arc::new(StoreShared::new(
            options.budget,
            options.writer.clone(),
            options.version_max,
            effects,
        ));
        let (tasks, tasks_out) = mpsc::channel(1);
        let (node, readers) = (
            watch::Sender::new(NodeState::Opening),
            Arc::new(Semaphore::new(READERS_MAX)),
        );
        let inner = Arc::new(StoreInner {
            options,
            shared,
            node,
            tasks,
            readers,
        });
        let _lock = inner
            .volume()
            .map(|volume| filesystem::lock_dir(&volume.dir))
            .transpose()?;
        let worker = StoreWorker {
            inner: Arc::clone(&inner),
            tasks: tasks_out,
            _lock,
        };
        Ok((
            Self {
                inner,
                unreached: None,
            },
            worker,
            effects_out,
        ))
    }

    /// Waits while the files are being opened.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if they could not be opened.
    pub async fn opened(&self) -> Result<(), StoreError> {
        if self.inner.node().is_err() || self.shared().has(ProblemKind::Opening) {
            wait_or_pending(&mut self.inner.node.subscribe(), |node| {
                !matches!(node, NodeState::Opening)
            })
            .await;
            self.inner.node()?;
            let is_assessed = |problems: &Vec<StoreProblem>| {
                problems.iter().all(|is| is.kind != ProblemKind::Opening)
            };
            wait_or_pending(&mut self.problems(), is_assessed).await;
        }
        Ok(())
    }

    /// Makes this handle and its clones reject new requests while an unreachable peer is not a
    /// voter: that peer may have a separate store (split brain).
    #[must_use]
    pub fn with_unreached(self, unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>) -> Self {
        Self { unreached, ..self }
    }

    /// Reports to the peers that this process is ending, and that its volume will be deleted.
    pub fn announce_volume_loss(&self) {
        self.shared().loses_volume.store(true, Ordering::Relaxed);
    }

    /// Returns whether this member is about to lose its volume, and too few voters remain to
    /// continue without it.
    pub fn is_ending(&self) -> bool {
        self.shared().loses_volume.load(Ordering::Relaxed)
            && !survives_on(&self.peer_statuses(), &self.voters())
    }

    /// Checks that new requests may be stored.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if a problem prevents it, and [`StoreError::Divided`] if an
    /// unreachable peer is not a voter. [`StoreError::Stopped`] if the store [is
    /// ending](Store::is_ending).
    pub fn check_accepting(&self) -> Result<(), StoreError> {
        if self.is_ending() {
            return Err(StoreError::Stopped);
        }
        if let Some(problem) = self
            .shared()
            .problems
            .borrow()
            .iter()
            .find(|problem| problem.kind.rejects_requests())
        {
            return Err(StoreError::Unavailable(problem.kind));
        }
        let unreached = self
            .unreached
            .as_ref()
            .map(|unreached| unreached.borrow().clone())
            .unwrap_or_default();
        if unreached.is_empty() {
            return Ok(());
        }
        let voters = self.voters();
        let is_voter = |name: &Arc<str>| voters.values().any(|voter| **voter == **name);
        if unreached.iter().all(is_voter) {
            Ok(())
        } else {
            Err(StoreError::Divided)
        }
    }

    /// Returns whether the volume had room for this many bytes beside its reserve, when it was last
    /// measured.
    pub fn has_room(&self, bytes: u64) -> bool {
        self.shared()
            .free_bytes()
            .is_none_or(|free| free >= self.shared().budget.reserve.saturating_add(bytes))
    }

    /// Proposes a command to the current leader. A reply means that the command is on the disks of
    /// a majority. It is applied once, however often it had to be sent.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unknown`] if the command was sent but not answered within `timeout`: it may
    /// still be applied. After any other error, nothing was stored.
    pub async fn propose(
        &self,
        mut command: Command,
        timeout: Duration,
    ) -> Result<Reply, StoreError> {
        if command
            .enqueued()
            .is_some_and(|enqueue| enqueue.request.len() > super::REQUEST_BYTES_MAX)
        {
            return Err(StoreError::TooLarge);
        }
        let deadline = clock::now() + timeout;
        tokio::time::timeout_at(deadline, self.opened())
            .await
            .map_err(|_elapsed| StoreError::NotAccepted)??;
        let node = self.inner.node()?;
        if command.since_version() > self.version() {
            return Err(StoreError::Unavailable(ProblemKind::OtherVersion));
        }
        if command.is_client_request() {
            self.check_accepting()?;
        }
        let (done, reply) = oneshot::channel();
        let state = Arc::new(ProposalState::default());
        let proposal = Proposal {
            command,
            state: Arc::clone(&state),
            deadline,
            done,
        };
        match tokio::time::timeout_at(deadline, node.proposals.send(proposal)).await {
            Ok(Ok(())) => {}
            Ok(Err(_closed)) => return Err(StoreError::NotAccepted),
            Err(_elapsed) => return Err(StoreError::Busy),
        }
        match tokio::time::timeout_at(deadline, reply).await {
            Ok(Ok(reply)) => reply,
            _ if state.abandon() => Err(StoreError::NotAccepted),
            _ => Err(StoreError::Unknown),
        }
    }

    /// Returns the cluster version, as this node has applied the log.
    pub fn version(&self) -> u32 {
        self.shared().applied.lock().version
    }

    /// Waits until the cluster has at least this version, which takes a new cluster a moment.
    /// Returns false at once if a member is known not to support it.
    ///
    /// # Errors
    ///
    /// [`StoreError::NotAccepted`] if neither is known within `timeout`.
    pub async fn reaches_version(
        &self,
        version: u32,
        timeout: Duration,
    ) -> Result<bool, StoreError> {
        let (deadline, mut applied) = (clock::now() + timeout, None);
        while self.version() < version {
            let is_behind = |member: &MemberStatus| member.version_max < version;
            if self.inner.options.version_max < version
                || self.peer_statuses().iter().any(is_behind)
            {
                return Ok(false);
            }
            if clock::now() >= deadline {
                return Err(StoreError::NotAccepted);
            }
            let changed = applied.get_or_insert_with(|| self.applied()).changed();
            let _polled_again = tokio::time::timeout(maintenance::POLL_INTERVAL, changed)
                .await
                .is_err();
        }
        Ok(true)
    }

    /// Starts to watch for the result of a call. Read the call afterwards, so that its end cannot
    /// be missed.
    pub fn watch_result(&self, id: RequestId) -> ResultWatch {
        let receiver = self
            .shared()
            .awaited
            .lock()
            .entry(id)
            .or_default()
            .subscribe();
        ResultWatch {
            store: self.clone(),
            id,
            receiver: Some(receiver),
        }
    }

    /// Waits until reads include everything that any node acknowledged before this call.
    ///
    /// # Errors
    ///
    /// [`StoreError::NotAccepted`] if this node does not reach the leader's commit index within
    /// `timeout`, and [`StoreError::Unavailable`] if the store is closed.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), StoreError> {
        let caught_up = async {
            self.opened().await?;
            self.inner.node()?.context.catch_up().await;
            Ok(())
        };
        tokio::time::timeout(timeout, caught_up)
            .await
            .unwrap_or(Err(StoreError::NotAccepted))
    }

    /// Waits until this node has caught up with the log, but may lack body files. From the first
    /// call on, it reports [`ProblemKind::CatchingUp`] until the result is passed to
    /// [`Store::fetched_bodies`].
    pub(crate) async fn until_bodies_needed(&self) -> PeerRun {
        let shared = self.shared();
        shared.fetched_for.lock().get_or_insert(PeerRun {
            node: UNSET,
            incarnation: 0,
        });
        let (mut me, mut state, mut problems) = (
            shared.me.subscribe(),
            self.inner.node.subscribe(),
            self.problems(),
        );
        loop {
            let run = self.me();
            let node = self
                .inner
                .node()
                .ok()
                .filter(|_| shared.is_catching_up() && !shared.has(ProblemKind::NoLeader));
            let caught_up = OptionFuture::from(node.as_ref().map(|node| node.context.catch_up()));
            tokio::select! {
                biased;
                () = changed_or_pending(&mut me) => {}
                () = changed_or_pending(&mut state) => {}
                () = changed_or_pending(&mut problems) => {}
                Some(()) = caught_up => return run,
            }
        }
    }

    /// Records that this node has every body file that a peer has.
    pub(crate) fn fetched_bodies(&self, run: PeerRun) {
        *self.shared().fetched_for.lock() = Some(run);
        // Has the problems assessed again.
        self.shared().reports.send_modify(|_| {});
    }

    /// Waits until reads include everything that this node has applied. Otherwise they lag by some
    /// milliseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the store is closed.
    pub async fn make_readable(&self) -> Result<(), StoreError> {
        let readable = self
            .inner
            .node()?
            .context
            .disk
            .make_readable(self.shared())
            .await;
        readable.map_err(|_stopped| StoreError::Unavailable(ProblemKind::Failed))
    }

    /// Runs reads of the state on a blocking thread. Asynchronous code must use this: the disk may
    /// hang.
    ///
    /// # Errors
    ///
    /// Returns the error of `read`, or [`StoreError::Unavailable`] if it takes longer than 10
    /// seconds.
    pub async fn read_async<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let read = async {
            let (store, permit) = (
                self.clone(),
                Arc::clone(&self.inner.readers).acquire_owned().await,
            );
            self.shared()
                .blocking(move || (read(&store), permit).0)
                .await
        };
        let stalled = StoreError::Unavailable(ProblemKind::DiskStalled);
        tokio::time::timeout(READ_TIMEOUT, read)
            .await
            .unwrap_or(Err(stalled))
    }

    /// Runs reads for metrics and status pages, which must work while the disk hangs. Returns
    /// `None` if they fail or take longer than a second. Must be called on a blocking thread of the
    /// runtime.
    pub fn try_read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Option<T> {
        self.check_responsive().ok()?;
        let (store, (done, result)) = (self.clone(), std::sync::mpsc::channel());
        let mut reading = tokio::task::JoinSet::new();
        reading.spawn(async move { done.send(store.read_async(read).await).is_ok() });
        result.recv_timeout(TRY_READ_TIMEOUT).ok()?.ok()
    }

    /// Checks that reads can be expected to return.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] while the disk hangs.
    pub fn check_responsive(&self) -> Result<(), StoreError> {
        let stalled = ProblemKind::DiskStalled;
        if self.shared().has(stalled) {
            Err(StoreError::Unavailable(stalled))
        } else {
            Ok(())
        }
    }

    fn shared(&self) -> &StoreShared {
        &self.inner.shared
    }

    pub(crate) fn image(&self) -> Result<StateImage, StoreError> {
        self.inner
            .node()?
            .source
            .files
            .image()
            .map_err(|error| self.corrupt(&error))
    }

    /// Closes the store because its state cannot be read.
    pub(crate) fn corrupt(&self, error: &TableError) -> StoreError {
        StoreError::Unavailable(self.shared().read_failed(error))
    }

    /// Counters of a function's queue, as this node has applied the log. Returns `None` if it has
    /// neither requests nor slots.
    pub fn queue(&self, function: &FunctionId) -> Option<FunctionQueue> {
        self.shared().queues.lock().functions.get(function).cloned()
    }

    /// Returns the queue counters of all functions, ordered by namespace and name.
    pub fn queues(&self) -> Vec<FunctionQueue> {
        self.shared()
            .queues
            .lock()
            .functions
            .values()
            .cloned()
            .collect()
    }

    /// Returns a request that has succeeded recently, with its attempts.
    pub fn ended(&self, id: RequestId) -> Option<RequestRecord> {
        self.shared()
            .ended
            .lock()
            .iter()
            .rev()
            .find(|ended| ended.id == id)
            .cloned()
    }

    /// Returns the number and bytes of all queued requests, including dead letters.
    pub fn totals(&self) -> (u64, u64) {
        self.shared().totals()
    }

    /// Returns the limits of the queue that are in force: those that every member can hold.
    pub fn quota(&self) -> QueueQuota {
        self.shared().applied.lock().quota
    }

    /// Returns the functions whose queue has changed since the last call, or `None` if all may
    /// have. Supports a single reader, which calls it when [`Store::applied`] changes.
    pub fn take_changed_queues(&self) -> Option<BTreeSet<FunctionId>> {
        self.shared().queues.lock().changed.replace(BTreeSet::new())
    }

    pub(crate) fn function_number(&self, id: &FunctionId) -> Option<u64> {
        let queues = self.shared().queues.lock();
        queues
            .by_number
            .iter()
            .find(|(_, function)| *function == id)
            .map(|(number, _)| *number)
    }

    /// Functions with requests that wait for a slot, by their number in the tables.
    pub(crate) fn functions_with_ready(&self) -> Vec<(u64, FunctionId)> {
        let queues = self.shared().queues.lock();
        let has_ready = |id: &FunctionId| {
            queues
                .functions
                .get(id)
                .is_some_and(|queue| queue.ready > 0)
        };
        let found = queues.by_number.iter().filter(|(_, id)| has_ready(id));
        found.map(|(number, id)| (*number, id.clone())).collect()
    }

    pub(crate) fn function_of(&self, number: u64) -> Option<FunctionId> {
        self.shared().queues.lock().by_number.get(&number).cloned()
    }

    /// The voters that this node knows, with the names under which they are listed.
    pub fn voters(&self) -> BTreeMap<u64, String> {
        self.inner
            .node()
            .map(|node| node.context.voters())
            .unwrap_or_default()
    }

    /// Returns whether a voter has this node's name but another disk: the lost one, which this node
    /// is to replace.
    pub fn replaces_a_voter(&self) -> bool {
        self.voters()
            .iter()
            .any(|(node, name)| *node != self.me().node && **name == *self.inner.options.name)
    }

    /// Returns the log time in Unix milliseconds, with which a new entry would be stamped. All
    /// times in the state use this clock, which a wrong wall clock of one node does not change.
    pub fn time_ms(&self) -> u64 {
        self.shared().time_ms()
    }

    /// Returns false after a start, until it is known how much time has passed since the last log
    /// entry.
    pub fn is_time_settled(&self) -> bool {
        self.shared().is_time_settled.load(Ordering::Relaxed)
    }

    /// Returns the seconds by which this node's wall clock is ahead of the log time.
    pub fn clock_offset_secs(&self) -> i64 {
        self.shared().clock_offset_secs()
    }

    /// This process, as assignments name it.
    pub fn me(&self) -> PeerRun {
        *self.shared().me.borrow()
    }

    /// Watches this node's role, which changes with every log entry; receivers may miss values.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.shared().role.subscribe()
    }

    /// Index of the last log entry that reads include.
    pub fn applied(&self) -> watch::Receiver<Option<u64>> {
        self.shared().visible.subscribe()
    }

    /// Watches this member's problems, which are ordered by kind.
    pub fn problems(&self) -> watch::Receiver<Vec<StoreProblem>> {
        self.shared().problems.subscribe()
    }

    /// Returns this member's status.
    pub fn status(&self) -> MemberStatus {
        self.inner.status()
    }

    /// Returns the status of the peers that answered the last poll, at most a second ago.
    pub fn peer_statuses(&self) -> Arc<[MemberStatus]> {
        self.shared().peer_reports()
    }

    /// Returns each follower's name and replication lag in log entries. The list is empty unless
    /// this node leads.
    pub fn lags(&self) -> Vec<(Arc<str>, u64)> {
        let Ok(node) = self.inner.node() else {
            return Vec::new();
        };
        let context = &node.context;
        let metrics = context.raft.metrics();
        let now = metrics.borrow();
        let membership = now.membership_config.membership();
        let last = now.last_log_index.unwrap_or(0);
        let others = now
            .replication
            .iter()
            .flatten()
            .filter(|(node, _)| **node != context.links.node);
        let lag = |(node, matching): (&u64, &Option<LogId>)| {
            let name = membership.get_node(node)?.name.as_str().into();
            Some((
                name,
                last.saturating_sub(matching.map_or(0, |matching| matching.index)),
            ))
        };
        others.filter_map(lag).collect()
    }

    /// Returns the counters of disk writes and applied commands.
    pub fn counters(&self) -> &StoreCounters {
        &self.shared().counters
    }

    /// Answers a call of a peer's `Transport`, which must be authenticated. Errors are part of the
    /// answer.
    pub async fn serve(&self, payload: Bytes) -> Bytes {
        let Ok((header, body)) = CallHeader::read(payload) else {
            return refused(CallRefusal::Malformed);
        };
        match (self.inner.node(), header.kind) {
            (node, kind::HELLO) => {
                if let (Ok(node), Ok((name, has_log))) = (node, Codec::from_row(body)) {
                    node.context.links.received_hello(name, has_log);
                }
                served(&self.status().to_row())
            }
            (Ok(node), _) => node.server.serve(&header, body).await,
            (Err(_closed), _) => refused(CallRefusal::Unavailable),
        }
    }

    /// Index of the first log entry that Raft can still send to a peer.
    #[cfg(test)]
    pub(crate) fn first_log(&self) -> u64 {
        let metrics = self
            .inner
            .node()
            .expect("the store is open")
            .context
            .raft
            .metrics();
        metrics.borrow().purged.map_or(0, |purged| purged.index + 1)
    }

    /// Stops Raft without notice to the peers.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) async fn abort(&self) {
        if let Ok(node) = self.inner.node() {
            node.context
                .raft
                .shutdown()
                .await
                .expect("no task of Raft panicked");
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
