//! The handle to the store: proposals, the state of this member, and peers' calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use slimfaas_model::codec::{Codec, Reader};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;
use slimfaas_model::net::peer::{Peer, RecordedStore};
use slimfaas_peer::{PeerService, ServiceFuture};
use slimfaas_platform::clock;
use slimfaas_platform::workers::{changed_or_pending, wait_or_pending};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::handle::{NodeState, StoreInner};
use super::links::{CallHeader, CallRefusal, PeerLinks, kind, refused, served};
use super::node::StoreNode;
use super::options::StoreOptions;
use super::proposer::{Proposal, ProposalEnd, ProposalState};
use super::shared::{NO_PROCESS, ProcessPhase, StoreCounters, StoreShared};
use super::snapshot::SnapshotSource;
use super::state_database::StateImage;
use super::worker::StoreWorker;
use crate::budget::REQUEST_BYTES_MAX;
use crate::filesystem;
use crate::state::queue::admission::{Room, StoreUsage};
use crate::state::queue::command::{Command, QueueQuota, Reply};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::PeerRun;
use crate::state::queue::share::Amount;
use crate::state::tables::TableError;
use crate::status::{MemberStatus, ProblemKind, StoreProblem, UNSET, survives_on};
use crate::types::{Effects, RequestRecord, Role, StoreError};

/// Maximum number of threads that [`Store::read_async`] blocks.
const READERS_MAX: usize = 4;

/// Timeout of [`Store::read_async`].
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of [`Store::try_read`]. A scrape makes three such reads, and Prometheus waits 10 seconds
/// by default.
const TRY_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of results for which [`Store::mark_read`] waits for the log, and its timeout.
const MARKS_MAX: usize = 4096;
const MARK_TIMEOUT: Duration = Duration::from_secs(30);

/// Handle to the store: proposes commands, reads the state, and serves peers.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<StoreInner>,
    /// Names of peers that are running but unreachable.
    unreachable_peers: Option<watch::Receiver<Arc<[Arc<str>]>>>,
}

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
            // The writer signals the end by dropping the sender.
            let _ = receiver.changed().await;
        }
    }
}

impl Drop for ResultWatch {
    fn drop(&mut self) {
        let mut watchers = self.store.shared().completions.watchers.lock();
        self.receiver = None;
        if watchers.get(&self.id).is_some_and(watch::Sender::is_closed) {
            watchers.remove(&self.id);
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
        let (effects, effects_rx) = mpsc::unbounded_channel();
        let shared = Arc::new(StoreShared::new(
            options.budget,
            options.writer.clone(),
            options.version_max,
            effects,
        ));
        let (tasks, tasks_rx) = mpsc::channel(1);
        let inner = Arc::new(StoreInner {
            options,
            shared,
            node: watch::Sender::new(NodeState::Opening),
            tasks,
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        });

        // A store without a volume has no directory to lock.
        let lock = match inner.volume() {
            Some(volume) => Some(filesystem::lock_dir(&volume.dir)?),
            None => None,
        };
        let worker = StoreWorker {
            inner: Arc::clone(&inner),
            tasks: tasks_rx,
            _lock: lock,
        };

        let store = Self {
            inner,
            unreachable_peers: None,
        };
        Ok((store, worker, effects_rx))
    }

    /// Waits while the files are being opened.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if they could not be opened.
    pub async fn opened(&self) -> Result<(), StoreError> {
        if self.inner.node().is_ok() && !self.shared().has(ProblemKind::Opening) {
            return Ok(());
        }

        let mut node = self.inner.node.subscribe();
        wait_or_pending(&mut node, |node| !matches!(node, NodeState::Opening)).await;
        self.inner.node()?;

        // The problem remains until the peers were asked, as one may have another store.
        let mut problems = self.problems();
        wait_or_pending(&mut problems, |all| !ProblemKind::Opening.is_among(all)).await;
        Ok(())
    }

    /// Makes this handle and its clones reject new requests while an unreachable peer is not a
    /// voter: that peer may have a separate store (split brain).
    #[must_use]
    pub fn with_unreached(
        self,
        unreachable_peers: Option<watch::Receiver<Arc<[Arc<str>]>>>,
    ) -> Self {
        Self {
            unreachable_peers,
            ..self
        }
    }

    /// Leaves new deliveries and the leadership to the peers, until [`Self::resume`]. The process
    /// still votes, stores requests, and finishes the deliveries that it has.
    pub fn stand_aside(&self) {
        self.shared().process.enter(ProcessPhase::StandingAside);
    }

    /// Reverts [`Self::stand_aside`], unless the shutdown has begun.
    pub fn resume(&self) {
        self.shared().process.enter(ProcessPhase::Serving);
    }

    /// Leaves new deliveries to the peers for good. The peers may stop first, so a missing leader is
    /// no longer logged as an error.
    pub fn begin_shutdown(&self) {
        self.shared().process.enter(ProcessPhase::ShuttingDown);
    }

    /// Reports to the peers that this process is ending, and that its volume will be deleted.
    pub fn announce_volume_loss(&self) {
        self.shared()
            .process
            .loses_volume
            .store(true, Ordering::Relaxed);
    }

    /// Returns whether this member is about to lose its volume, and too few voters remain to
    /// continue without it.
    pub fn is_ending(&self) -> bool {
        if !self.shared().process.loses_volume.load(Ordering::Relaxed) {
            return false;
        }
        let Ok(node) = self.inner.node() else {
            return false;
        };

        let peers = self.peer_statuses();
        let voter_sets = node.context.voter_sets();
        !voter_sets.iter().all(|voters| survives_on(&peers, voters))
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
        for problem in self.shared().health.problems.borrow().iter() {
            if problem.kind.rejects_requests() {
                return Err(StoreError::Unavailable(problem.kind));
            }
        }
        if self.has_unreachable_non_voter() {
            return Err(StoreError::Divided);
        }
        Ok(())
    }

    fn has_unreachable_non_voter(&self) -> bool {
        let Some(unreachable_peers) = &self.unreachable_peers else {
            return false;
        };
        let unreachable_peers = unreachable_peers.borrow().clone();
        if unreachable_peers.is_empty() {
            return false;
        }

        let voters = self.voters();
        unreachable_peers
            .iter()
            .any(|name| voters.values().all(|voter| **voter != **name))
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
        let is_too_large = match command {
            Command::Publish(_) => command.size_hint() > REQUEST_BYTES_MAX,
            _ => command
                .enqueued()
                .any(|enqueue| enqueue.request.len() > REQUEST_BYTES_MAX),
        };
        if is_too_large {
            return Err(StoreError::TooLarge);
        }

        let deadline = clock::now() + timeout;
        tokio::time::timeout_at(deadline, self.opened())
            .await
            .map_err(|_elapsed| StoreError::NotAccepted)??;
        let node = self.inner.node()?;

        // Members with an older release could not apply a command above the cluster version.
        if command.since_version() > self.version() {
            return Err(StoreError::Unavailable(ProblemKind::OtherVersion));
        }
        // Only new work is rejected during a problem, so that the queue can still drain.
        if command.is_client_request() {
            self.check_accepting()?;
        }

        loop {
            match Self::submit(&node, command, deadline).await? {
                ProposalEnd::Replied(reply) => return Ok(reply),
                ProposalEnd::Unfinished(unfinished) => command = *unfinished,
            }
        }
    }

    /// Queues a command for the next batch, and waits for its reply.
    async fn submit(
        node: &StoreNode,
        command: Command,
        deadline: clock::Instant,
    ) -> Result<ProposalEnd, StoreError> {
        let (done, reply_receiver) = oneshot::channel();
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

        if let Ok(Ok(reply)) = tokio::time::timeout_at(deadline, reply_receiver).await {
            return reply;
        }

        // A command that was sent may still be applied.
        let was_never_sent = state.try_abandon();
        if was_never_sent {
            Err(StoreError::NotAccepted)
        } else {
            Err(StoreError::Unknown)
        }
    }

    /// Records in the background that a result has reached its caller, so that it makes room for
    /// others. If that fails, the result stays until it expires or is read again.
    #[expect(
        clippy::disallowed_methods,
        reason = "the task outlives a response, and `MARKS_MAX` bounds such tasks"
    )]
    pub fn mark_read(&self, id: RequestId) {
        let mut reads = self.shared().completions.reads.lock();
        if reads.len() >= MARKS_MAX || !reads.insert(id) {
            return;
        }
        drop(reads);

        let store = self.clone();
        tokio::spawn(async move {
            if let Err(error) = store.propose(Command::ResultRead(id), MARK_TIMEOUT).await {
                tracing::debug!(%error, request = %id, "failed to mark a result as read");
            }
            store.shared().completions.reads.lock().remove(&id);
        });
    }

    /// Returns the cluster version, as this node has applied the log.
    pub fn version(&self) -> u32 {
        self.shared().applied.lock().version
    }

    /// Starts to watch for the result of a call. Read the call afterwards, so that its end cannot
    /// be missed.
    pub fn watch_result(&self, id: RequestId) -> ResultWatch {
        let receiver = self
            .shared()
            .completions
            .watchers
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

    /// Waits until this node has caught up with the log but may lack body files, and returns the
    /// current incarnation of the process. From the first call on, the store reports
    /// [`ProblemKind::CatchingUp`] until that incarnation is passed to
    /// [`Store::mark_bodies_fetched`].
    pub(crate) async fn until_bodies_needed(&self) -> PeerRun {
        let shared = self.shared();
        // No process has this id, so the node counts as catching up.
        shared
            .process
            .bodies_fetched_by
            .lock()
            .get_or_insert(NO_PROCESS);

        let mut process_id = shared.process.id.subscribe();
        let mut node_state = self.inner.node.subscribe();
        let mut problems = self.problems();
        loop {
            let incarnation = self.me();

            // Any change starts over, because it may have closed the node or outdated
            // `incarnation`.
            tokio::select! {
                biased;
                () = changed_or_pending(&mut process_id) => {}
                () = changed_or_pending(&mut node_state) => {}
                () = changed_or_pending(&mut problems) => {}
                () = self.catch_up_if_needed() => return incarnation,
            }
        }
    }

    /// Catches up with the leader's log if this node may lack body files. Never resolves if it has
    /// them all, has no leader, or is closed.
    async fn catch_up_if_needed(&self) {
        let shared = self.shared();
        let should_catch_up = shared.is_catching_up() && !shared.has(ProblemKind::NoLeader);
        if should_catch_up && let Ok(node) = self.inner.node() {
            node.context.catch_up().await;
        } else {
            std::future::pending::<()>().await;
        }
    }

    /// Records that this node has every body file that a peer has.
    pub(crate) fn mark_bodies_fetched(&self, run: PeerRun) {
        *self.shared().process.bodies_fetched_by.lock() = Some(run);
        self.shared().reassess_problems();
    }

    /// Waits until reads include everything that this node has applied. Otherwise they lag by up to
    /// 100 ms.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if the store is closed.
    pub async fn make_readable(&self) -> Result<(), StoreError> {
        let node = self.inner.node()?;
        let readable = node.context.disk.make_readable(self.shared()).await;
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
        let reading = async {
            let store = self.clone();
            let permit = Arc::clone(&self.inner.readers).acquire_owned().await;
            let result = self.shared().blocking(move || {
                // The thread holds the permit, because it stays blocked after a timeout.
                let _permit = permit;
                read(&store)
            });
            result.await
        };

        let stalled = StoreError::Unavailable(ProblemKind::DiskStalled);
        tokio::time::timeout(READ_TIMEOUT, reading)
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

        let store = self.clone();
        let (done, result) = std::sync::mpsc::channel();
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

    pub(super) fn shared(&self) -> &StoreShared {
        &self.inner.shared
    }

    pub(crate) fn has_problem(&self, kind: ProblemKind) -> bool {
        self.shared().has(kind)
    }

    /// Returns the latest cluster version whose entries this node applies.
    pub(crate) fn version_supported(&self) -> u32 {
        self.shared().version_supported
    }

    /// Returns the files, unless they are closed.
    pub(crate) fn open_files(&self) -> Option<SnapshotSource> {
        let node = self.inner.node().ok()?;
        Some(node.source.clone())
    }

    /// Returns the orchestrator's record of the store.
    pub(crate) fn recorded(&self) -> RecordedStore {
        self.inner.options.desired.borrow().store.clone()
    }

    /// Calls the listed peers in the name of `me`, and returns the status of those that answer.
    pub(crate) async fn poll_peers(&self, me: &MemberStatus, listed: &[Peer]) -> Vec<MemberStatus> {
        let links = PeerLinks::new(&self.inner.options, UNSET, UNSET);
        let others = listed.iter().filter(|peer| peer.name != links.name);
        let answers = join_all(others.map(|peer| links.hello(peer, me.has_log))).await;
        answers.into_iter().flatten().collect()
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

    /// Returns the HTTP status that has caused the latest retry in a function's queue. It is `None`
    /// if that attempt got no response, or has ended before this process loaded the state.
    pub fn retry_cause(&self, function: &FunctionId) -> Option<u16> {
        let queues = self.shared().queues.lock();
        queues.retry_causes.get(function).copied().flatten()
    }

    /// Returns the queue counters of all functions, ordered by namespace and name.
    pub fn queues(&self) -> Vec<FunctionQueue> {
        self.shared().function_queues()
    }

    /// Returns a request that has succeeded recently, with its attempts.
    pub fn ended(&self, id: RequestId) -> Option<RequestRecord> {
        self.shared()
            .completions
            .succeeded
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

    /// Returns the data in the room for calls.
    pub fn stored(&self) -> Amount {
        self.shared().queues.lock().ledger.store.calls
    }

    /// Returns the data that counts against the shares of a client of `function`. Only the largest
    /// holders of each queue are known here, whereas the state machine knows every client.
    pub fn usage(&self, room: Room, function: &FunctionId, client: ClientId) -> StoreUsage {
        let tenant = client.tenant(&function.namespace);
        let queues = self.shared().queues.lock();
        let queue = queues.functions.get(function);
        StoreUsage::new(room, &queues.ledger, queue, tenant, client)
    }

    /// Returns the limits of the queue that are in force: those that every member can hold.
    pub fn quota(&self) -> QueueQuota {
        self.shared().applied.lock().quota
    }

    /// Watches for applied entries and snapshots, which may have changed the counters of queues.
    pub fn queue_changes(&self) -> watch::Receiver<()> {
        self.shared().queue_changes.subscribe()
    }

    /// Returns the functions whose queue has changed since the last call, or `None` if all may
    /// have. Supports a single reader, which calls it after each of [`Store::queue_changes`].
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
        let mut functions = Vec::new();
        for (number, id) in &queues.by_number {
            if let Some(queue) = queues.functions.get(id)
                && queue.ready > 0
            {
                functions.push((*number, id.clone()));
            }
        }
        functions
    }

    /// Returns the function that the state machine has given this number.
    pub fn function_of(&self, number: u64) -> Option<FunctionId> {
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
        self.shared()
            .process
            .is_time_settled
            .load(Ordering::Relaxed)
    }

    /// Returns the seconds by which this node's wall clock is ahead of the log time.
    pub fn clock_offset_secs(&self) -> i64 {
        self.shared().clock_offset_secs()
    }

    /// Returns the milliseconds by which the log time is recorded to be ahead of most wall clocks.
    pub fn clock_ahead_ms(&self) -> u64 {
        self.shared().applied.lock().ahead_ms
    }

    /// This process, as assignments name it.
    pub fn me(&self) -> PeerRun {
        *self.shared().process.id.borrow()
    }

    /// Watches this node's role.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.shared().role.subscribe()
    }

    /// Index of the last log entry that reads include.
    pub fn applied(&self) -> watch::Receiver<Option<u64>> {
        self.shared().log.visible.subscribe()
    }

    /// Watches this member's problems, which are ordered by kind.
    pub fn problems(&self) -> watch::Receiver<Vec<StoreProblem>> {
        self.shared().health.problems.subscribe()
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
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);

        let mut lags = Vec::new();
        for (id, matching) in metrics.replication.iter().flatten() {
            if *id != context.links.node
                && let Some(member) = membership.get_node(id)
            {
                let replicated = matching.map_or(0, |matching| matching.index);
                lags.push((member.name.as_str().into(), last.saturating_sub(replicated)));
            }
        }
        lags
    }

    /// Returns the counters of disk writes.
    pub fn counters(&self) -> &StoreCounters {
        &self.shared().counters
    }

    /// Answers a call of a peer's `Transport`, which must be authenticated. Errors are part of the
    /// answer.
    pub async fn serve(&self, payload: Bytes) -> Bytes {
        let mut reader = Reader::new(payload);
        let Ok(header) = CallHeader::read(&mut reader) else {
            return refused(CallRefusal::Malformed);
        };
        let body = reader.remainder();

        // A hello is answered even while the files are closed.
        if header.kind == kind::HELLO {
            if let Ok(node) = self.inner.node()
                && let Ok((name, has_log)) = Codec::from_row(body)
            {
                node.context.links.received_hello(name, has_log);
            }
            return served(&self.status().to_row());
        }

        match self.inner.node() {
            Ok(node) => node.server.serve(&header, body).await,
            Err(_closed) => refused(CallRefusal::Unavailable),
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
        metrics
            .borrow_watched()
            .purged
            .map_or(0, |purged| purged.index + 1)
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

/// Serves [`slimfaas_peer::CallKind::Raft`] and [`slimfaas_peer::CallKind::Snapshot`].
impl PeerService for Store {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move { Ok(Store::serve(self, request).await) })
    }
}
