//! The replicated log and the state that follows from it, on this node's disk and among its peers. The only module that
//! knows openraft and redb.

mod bootstrap;
mod clock_sync;
mod corruption;
mod database;
mod elections;
mod links;
mod log;
mod logfile;
mod machine;
mod maintenance;
mod members;
mod network;
mod open;
mod proposer;
mod retention;
mod serve;
mod shared;
mod snapshot;
mod time;
mod types;
mod wire;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use openraft::metrics::RaftServerMetrics;
use openraft::{Config, Raft, ServerState, SnapshotPolicy};
use redb::Database;
use slimfaas_model::codec::Reader;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_runtime::clock;
use slimfaas_runtime::workers::{WorkerFailure, Workers, wait_or_pending};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

pub(crate) use self::database::StateImage;
pub use self::database::{StorageBackend, StoreBackend};
use self::links::{PeerLinks, kind};
use self::logfile::LogFile;
use self::network::RaftPeers;
pub use self::open::DiskWriter;
use self::open::OpenedStore;
use self::proposer::{Proposal, ProposalState, StoreContext};
use self::serve::StoreServer;
pub use self::shared::StoreCounters;
use self::shared::StoreShared;
pub use self::types::Entropy;
use self::types::{LogId, RaftMember, Types};
pub use self::writer::DiskLatency;
use super::{Effects, Role, Store, StoreError, StoreOptions};
use crate::RequestRecord;
use crate::state::queue::command::{Command, Reply};
use crate::state::queue::function::FunctionQueue;
use crate::state::queue::request::PeerRun;
use crate::state::tables::TableError;

/// Heartbeat interval. openraft also uses it as the timeout of a call, including the peer's disk sync, and then
/// retries.
const HEARTBEAT: Duration = Duration::from_millis(100);

/// Maximum wait for the log to record that this process is stopping.
const PEER_DOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for this node's removal from the voters, without which the remaining nodes may have no majority.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for the cause after Raft has stopped: a failed disk stops Raft first, and is reported a moment later.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct StoreNode {
    context: StoreContext,
    server: StoreServer,
    proposals: mpsc::Sender<Proposal>,
    database: Arc<Database>,
    file: Arc<LogFile>,
    role: watch::Sender<Role>,
}

/// Runs the store.
pub struct StoreWorker {
    node: Arc<StoreNode>,
    proposals: mpsc::Receiver<Proposal>,
    submissions: mpsc::Receiver<proposer::Submission>,
    bootstrap: bootstrap::BootstrapOptions,
    log_bytes: u64,
    thread: Option<std::thread::JoinHandle<()>>,
    disk: JoinSet<()>,
}

fn unopened(error: &dyn std::error::Error) -> StoreError {
    StoreError::Unopened(with_sources(error))
}

fn config() -> Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "slimfaas".to_owned(),
        heartbeat_interval: millis(HEARTBEAT),
        // `elections` replaces openraft's timer. The maximum still is the leader's lease. The range has one value,
        // because openraft draws it from a generator that a simulation cannot seed.
        enable_elect: false,
        election_timeout_min: millis(elections::LEASE) - 1,
        election_timeout_max: millis(elections::LEASE),
        // `maintenance::purge_log` replaces these: it counts bytes, openraft counts entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        ..Config::default()
    }
}

impl Store {
    /// Opens or creates the store's files and starts Raft's own tasks, which end with [`StoreWorker::run`].
    ///
    /// # Errors
    ///
    /// [`StoreError::Corrupt`] if the files are corrupt and there is no peer to restore them from, and
    /// [`StoreError::Unopened`] for any other failure.
    pub async fn open(options: StoreOptions) -> Result<(Self, StoreWorker, Effects), StoreError> {
        let has_backend = options.backend.is_some();
        // The list may not have arrived yet.
        let has_peers =
            !options.bootstrap_after.is_zero() || options.peers.borrow().iter().any(|peer| peer.name != options.name);
        let mark = (!has_backend).then(|| corruption::mark_in(&options.dir));
        let (effects, effects_out) = mpsc::unbounded_channel();
        let open_files = |files| {
            let (writer, effects, mark) = (options.writer.clone(), effects.clone(), mark.clone());
            open::open(files, &options.name, options.log_bytes, writer, effects, mark)
        };
        let open_dir = || {
            corruption::open(&options.dir, has_peers).map_err(|error| match error {
                corruption::OpenError::Corrupt { .. } => StoreError::Corrupt(error.to_string()),
                error => unopened(&error),
            })
        };
        let opened = match options.backend {
            Some(backend) => {
                let (database, log) = backend.open().map_err(|error| unopened(&error))?;
                open_files(corruption::StoreFiles::of(database, log).map_err(|error| unopened(&error))?)
            }
            None => match open_files(open_dir()?) {
                // Corruption that redb's own check did not find. Opening again treats it like corruption found by a
                // former process.
                Err(error) if error.is_corruption() => {
                    corruption::note(&options.dir, &error).map_err(|error| unopened(&error))?;
                    open_files(open_dir()?)
                }
                opened => opened,
            },
        };
        drop(effects);
        let corrupt_files = if has_backend {
            Vec::new()
        } else {
            corruption::aside_in(&options.dir).map_err(|error| unopened(&error))?
        };
        let opened = opened.map_err(|error| unopened(&error))?;
        let OpenedStore { log, machine, shared, disk, database, file, thread, task, node, cluster } = opened;
        let links = PeerLinks::new(options.transport, options.peers, options.desired, node, options.name, cluster);
        let links = Arc::new(links);
        let network = RaftPeers { links: Arc::clone(&links), shared: Arc::clone(&shared) };
        let raft = Raft::new(node, Arc::new(config()), network, log, machine).await;
        let raft = raft.map_err(|error| unopened(&error))?;
        if !raft.is_initialized().await.map_err(|error| unopened(&error))? {
            // A former process stopped while it bootstrapped or joined: this node may join any cluster.
            links.set_cluster(links::UNSET);
        }
        let (sequencer, submissions) = mpsc::channel(proposer::SUBMISSIONS_MAX);
        let (propose, proposals) = mpsc::channel(proposer::PROPOSALS_MAX);
        let context = StoreContext { raft, links, shared, sequencer };
        let server = StoreServer::new(context.clone(), disk);
        let role = watch::Sender::new(Role::default());
        let node = Arc::new(StoreNode { context, server, proposals: propose, database, file, role });
        let bootstrap = bootstrap::BootstrapOptions { after: options.bootstrap_after, corrupt_files };
        let log_bytes = options.log_bytes;
        let worker =
            StoreWorker { node: Arc::clone(&node), proposals, submissions, bootstrap, log_bytes, thread, disk: task };
        Ok((Self { node, unreached: None }, worker, effects_out))
    }

    /// Makes this handle and its clones reject new requests while an unreachable peer is not a voter: that peer may
    /// have a separate store (split brain).
    #[must_use]
    pub fn with_unreached(self, unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>) -> Self {
        Self { unreached, ..self }
    }

    /// Checks that new requests may be stored.
    ///
    /// # Errors
    ///
    /// [`StoreError::Divided`] if an unreachable peer is not a voter.
    pub fn check_accepting(&self) -> Result<(), StoreError> {
        let unreached = self.unreached.as_ref().map(|unreached| unreached.borrow().clone()).unwrap_or_default();
        if unreached.is_empty() {
            return Ok(());
        }
        let voters = self.voters();
        let is_voter = |name: &Arc<str>| voters.values().any(|voter| **voter == **name);
        if unreached.iter().all(is_voter) { Ok(()) } else { Err(StoreError::Divided) }
    }

    /// Proposes a command to the current leader. A reply means that the command is on the disks of a majority. It is
    /// applied once, however often it had to be sent.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unknown`] if the command was sent but not answered within `timeout`: it may still be applied.
    /// After any other error, nothing was stored.
    pub async fn propose(&self, command: Command, timeout: Duration) -> Result<Reply, StoreError> {
        if matches!(&command, Command::Enqueue(enqueue) if enqueue.request.len() > super::REQUEST_BYTES_MAX) {
            return Err(StoreError::TooLarge);
        }
        if command.is_client_request() {
            self.check_accepting()?;
        }
        let deadline = clock::now() + timeout;
        let (done, reply) = oneshot::channel();
        let state = Arc::new(ProposalState::default());
        let proposal = Proposal { command, state: Arc::clone(&state), deadline, done };
        match tokio::time::timeout_at(deadline, self.node.proposals.send(proposal)).await {
            Ok(Ok(())) => {}
            Ok(Err(_closed)) => return Err(StoreError::Stopped),
            Err(_elapsed) => return Err(StoreError::Busy),
        }
        match tokio::time::timeout_at(deadline, reply).await {
            Ok(Ok(reply)) => reply,
            _ if state.abandon() => Err(StoreError::NotAccepted),
            _ => Err(StoreError::Unknown),
        }
    }

    /// Waits until reads include everything that any node acknowledged before this call.
    ///
    /// # Errors
    ///
    /// [`StoreError::NotAccepted`] if this node does not reach the leader's commit index within `timeout`.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), StoreError> {
        let deadline = clock::now() + timeout;
        loop {
            if let Some(index) = self.node.read_index(deadline).await {
                // Entries applied later become readable soon without this. Errors are reported by `failure`.
                let _failed = self.make_readable().await.is_err();
                let mut visible = self.applied();
                let seen = visible.wait_for(|visible| *visible >= Some(index));
                return match tokio::time::timeout_at(deadline, seen).await {
                    Ok(Ok(_)) => Ok(()),
                    _ => Err(StoreError::NotAccepted),
                };
            }
            if clock::now() >= deadline {
                return Err(StoreError::NotAccepted);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until reads include everything that this node has applied. Otherwise they lag by some milliseconds.
    ///
    /// # Errors
    ///
    /// [`StoreError::Stopped`] if the writer has stopped.
    pub async fn make_readable(&self) -> Result<(), StoreError> {
        self.node.server.disk.make_readable(self.shared()).await.map_err(|_stopped| StoreError::Stopped)
    }

    fn shared(&self) -> &StoreShared {
        &self.node.context.shared
    }

    pub(crate) fn image(&self) -> Result<StateImage, StoreError> {
        StateImage::now(&self.node.database, &self.node.file).map_err(|error| self.corrupt(&error))
    }

    /// Stops the store because its state cannot be read.
    pub(crate) fn corrupt(&self, error: &TableError) -> StoreError {
        self.shared().fail(error);
        StoreError::Stopped
    }

    /// Counters of a function's queue, as this node has applied the log. Returns `None` if it has neither requests nor
    /// slots.
    pub fn queue(&self, function: &FunctionId) -> Option<FunctionQueue> {
        self.shared().queues.lock().functions.get(function).cloned()
    }

    /// Returns the queue counters of all functions, ordered by namespace and name.
    pub fn queues(&self) -> Vec<FunctionQueue> {
        self.shared().queues.lock().functions.values().cloned().collect()
    }

    /// Returns a request that has succeeded recently, with its attempts.
    pub fn ended(&self, id: RequestId) -> Option<RequestRecord> {
        self.shared().ended.lock().iter().rev().find(|ended| ended.id == id).cloned()
    }

    /// Returns the number and bytes of all queued requests, including dead letters.
    pub fn totals(&self) -> (u64, u64) {
        let queues = self.shared().queues.lock();
        (queues.requests, queues.bytes)
    }

    /// Returns the functions whose queue has changed since the last call, or `None` if all may have. Supports a single
    /// reader, which calls it when [`Store::applied`] changes.
    pub fn take_changed_queues(&self) -> Option<BTreeSet<FunctionId>> {
        self.shared().queues.lock().changed.replace(BTreeSet::new())
    }

    pub(crate) fn function_number(&self, id: &FunctionId) -> Option<u64> {
        let queues = self.shared().queues.lock();
        queues.by_number.iter().find(|(_, function)| *function == id).map(|(number, _)| *number)
    }

    /// Functions with requests that wait for a slot, by their number in the tables.
    pub(crate) fn functions_with_ready(&self) -> Vec<(u64, FunctionId)> {
        let queues = self.shared().queues.lock();
        let has_ready = |id: &FunctionId| queues.functions.get(id).is_some_and(|queue| queue.ready > 0);
        let found = queues.by_number.iter().filter(|(_, id)| has_ready(id));
        found.map(|(number, id)| (*number, id.clone())).collect()
    }

    pub(crate) fn function_of(&self, number: u64) -> Option<FunctionId> {
        self.shared().queues.lock().by_number.get(&number).cloned()
    }

    /// The voters that this node knows, with the names under which they are listed.
    pub fn voters(&self) -> BTreeMap<u64, String> {
        self.node.context.voters()
    }

    /// Returns whether a voter has this node's name but another disk: the lost one, which this node is to replace.
    pub fn replaces_a_voter(&self) -> bool {
        let links = &self.node.context.links;
        self.voters().iter().any(|(node, name)| *node != links.node && **name == *links.name)
    }

    /// Returns the log time in Unix milliseconds, with which a new entry would be stamped. All times in the state use
    /// this clock, which a wrong wall clock of one node does not change.
    pub fn time_ms(&self) -> u64 {
        self.shared().time_ms()
    }

    /// Returns false after a start, until it is known how much time has passed since the last log entry.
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
        self.node.role.subscribe()
    }

    /// Index of the last log entry that reads include.
    pub fn applied(&self) -> watch::Receiver<Option<u64>> {
        self.shared().visible.subscribe()
    }

    /// Watches whether the store's files were corrupt and no peer has their content. Then no leader is elected until an
    /// operator restores or removes them.
    pub fn lost(&self) -> watch::Receiver<bool> {
        self.shared().lost.subscribe()
    }

    /// Watches the cause of the store's failure. The process should exit then, as it can neither store nor deliver.
    pub fn failure(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.shared().failure.subscribe()
    }

    /// Returns each follower's name and replication lag in log entries. The list is empty unless this node leads.
    pub fn lags(&self) -> Vec<(Arc<str>, u64)> {
        let context = &self.node.context;
        let metrics = context.raft.metrics();
        let now = metrics.borrow();
        let membership = now.membership_config.membership();
        let last = now.last_log_index.unwrap_or(0);
        let others = now.replication.iter().flatten().filter(|(node, _)| **node != context.links.node);
        let lag = |(node, matching): (&u64, &Option<LogId>)| {
            let name = membership.get_node(node)?.name.as_str().into();
            Some((name, last.saturating_sub(matching.map_or(0, |matching| matching.index))))
        };
        others.filter_map(lag).collect()
    }

    /// Returns the counters of disk writes and applied commands.
    pub fn counters(&self) -> &StoreCounters {
        &self.shared().counters
    }

    /// Answers a call of a peer's `Transport`, which must be authenticated. Errors are part of the answer.
    pub async fn serve(&self, payload: Bytes) -> Bytes {
        self.node.server.serve(payload).await
    }

    /// Index of the first log entry that is kept.
    #[cfg(test)]
    pub(crate) fn first_log(&self) -> u64 {
        self.node.context.raft.metrics().borrow().purged.map_or(0, |purged| purged.index + 1)
    }

    /// Stops Raft without notice to the peers.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) async fn abort(&self) {
        self.node.context.raft.shutdown().await.expect("no task of Raft panicked");
    }
}

impl StoreWorker {
    /// Runs until `stop`, then hands this node's deliveries to its peers and closes the files. Also returns when the
    /// store fails.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let StoreNode { context, server, role, .. } = &*self.node;
        let (raft, shared) = (&context.raft, &context.shared);
        let mut workers = Workers::default();
        let sequencer = proposer::run_sequencer(raft.clone(), Arc::clone(shared), self.submissions);
        workers.spawn("store-sequencer", sequencer.map(Ok));
        workers.spawn("store-proposer", proposer::run(context.clone(), self.proposals).map(Ok));
        let elections = elections::run(raft.clone(), context.links.node, Arc::clone(&context.links.elections));
        workers.spawn("store-elections", elections.map(Ok));
        workers.spawn("store-presence", maintenance::register_process(context.clone()).map(Ok));
        workers.spawn("store-timers", maintenance::run_timers(context.clone()).map(Ok));
        workers.spawn("store-peers", maintenance::detect_dead_peers(context.clone()).map(Ok));
        workers.spawn("store-clocks", clock_sync::run(context.clone()).map(Ok));
        workers.spawn("store-compaction", maintenance::purge_log(context.clone(), self.log_bytes).map(Ok));
        let bootstrap = bootstrap::run(context.clone(), Arc::clone(&server.disk), self.bootstrap);
        // The only one that completes.
        workers.spawn("store-bootstrap", bootstrap.then(|()| std::future::pending()));
        workers.spawn("store-members", members::run(context.clone(), server.departures.clone()).map(Ok));
        workers.spawn("store-role", publish_role(raft.clone(), role.clone(), context.links.node).map(Ok));
        let mut failure = shared.failure.subscribe();
        let is_healthy = tokio::select! {
            biased;
            () = stop => true,
            () = wait_or_pending(&mut failure, Option::is_some) => false,
            () = raft_ended(raft) => {
                shared.end("Raft stopped unexpectedly: restart this node, and report the preceding log lines");
                false
            }
            failure = failed_worker(&mut workers) => {
                shared.end(&failure.to_string());
                false
            }
        };
        if is_healthy {
            self.node.leave().await;
        }
        workers.shutdown().await;
        let _ended = raft.shutdown().await.is_ok();
        drop((self.thread, self.disk));
    }
}

impl StoreNode {
    /// Hands this process's deliveries to the peers. Leaves the voters if this node was scaled down, or if their number
    /// is even: that tolerates no more failures than one voter less, and with two voters the other one could not
    /// continue if this one returned with an empty volume.
    async fn leave(&self) {
        let StoreContext { raft, links, shared, .. } = &self.context;
        let me = *shared.me.borrow();
        let _unknown = self.context.command(Command::PeerDown(me), PEER_DOWN_TIMEOUT).await.is_err();
        let is_surplus = links.desired.borrow().exclude(&links.name);
        let voters = raft.metrics().borrow().membership_config.voter_ids().count();
        if voters <= 1 || !is_surplus && !voters.is_multiple_of(2) {
            return;
        }
        match self.context.leader() {
            Some((leader, _)) if leader == me.node => self.server.departures.add(me.node),
            Some((leader, name)) => {
                let _unknown = links.call(leader, &name, kind::LEAVE, &[], LEAVE_TIMEOUT).await.is_err();
            }
            None => return,
        }
        let mut metrics = raft.server_metrics();
        // A leader keeps leading until its peers have the change too.
        let is_out = |now: &RaftServerMetrics<u64, RaftMember>| {
            now.state != ServerState::Leader && now.membership_config.voter_ids().all(|voter| voter != me.node)
        };
        let _late = tokio::time::timeout(LEAVE_TIMEOUT, metrics.wait_for(is_out)).await.is_err();
    }

    /// Index of the last entry that was committed before this call.
    async fn read_index(&self, deadline: clock::Instant) -> Option<u64> {
        let StoreContext { raft, links, .. } = &self.context;
        let (leader, name) = self.context.leader()?;
        if leader == links.node {
            let read = tokio::time::timeout_at(deadline, raft.get_read_log_id()).await.ok()?;
            return Some(read.ok()?.0.map_or(0, |read| read.index));
        }
        let timeout = deadline.saturating_duration_since(clock::now());
        let answer = links.call(leader, &name, kind::READ_INDEX, &[], timeout).await.ok()?;
        Reader::new(answer).number().ok()
    }
}

/// Returns some time after Raft's own task has ended, for example by a panic. A node without it looks healthy and does
/// nothing.
async fn raft_ended(raft: &Raft<Types>) {
    let mut metrics = raft.metrics();
    let _ended_either_way = metrics.wait_for(|now| now.running_state.is_err()).await.is_ok();
    tokio::time::sleep(REASON_TIMEOUT).await;
}

/// Waits for a worker to fail. Delays the report so that a failure of Raft, which also ends workers, is reported first.
async fn failed_worker(workers: &mut Workers) -> WorkerFailure {
    let failure = workers.failed().await;
    if !failure.is_panic {
        tokio::time::sleep(2 * REASON_TIMEOUT).await;
    }
    failure
}

async fn publish_role(raft: Raft<Types>, role: watch::Sender<Role>, node: u64) {
    let mut metrics = raft.metrics();
    loop {
        {
            let now = metrics.borrow_and_update();
            let member = |id: u64| now.membership_config.membership().get_node(&id).map(|member| &*member.name);
            let next = Role {
                leads: now.current_leader == Some(node),
                leader: now.current_leader.and_then(member).map(Into::into),
                term: now.current_term,
                last_log: now.last_log_index.unwrap_or(0),
                last_applied: now.last_applied.map_or(0, |applied| applied.index),
                voters: now.membership_config.voter_ids().count(),
                votes: now.membership_config.voter_ids().any(|voter| voter == node),
            };
            role.send_if_modified(|known| {
                let is_changed = *known != next;
                *known = next;
                is_changed
            });
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// An error and its sources in one line.
fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

#[cfg(test)]
pub(crate) mod tests;
