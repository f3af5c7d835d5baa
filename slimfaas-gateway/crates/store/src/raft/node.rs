//! The Raft node on the opened files: starts it, runs its workers, and closes it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::FutureExt;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::{Config, LogIdOptionExt, ServerState, SnapshotPolicy};
use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::{WorkerFailure, Workers, send_if_changed, wait_or_pending};
use tokio::sync::{mpsc, oneshot};

use super::files::{self, StoreFiles};
use super::links::{PeerLinks, RaftCallError, kind};
use super::log::RaftLog;
use super::log_database::NodeIdentity;
use super::machine::{Raft, StateMachine};
use super::network::{HEARTBEAT, LEASE, RaftPeers};
use super::options::{Storage, StoreOptions};
use super::proposer::{self, Proposal, StoreContext};
use super::retention::LogRetention;
use super::serve::StoreServer;
use super::shared::{ProcessPhase, StoreShared};
use super::snapshot::SnapshotSource;
use super::types::{Entropy, RaftRuntime, Types};
use super::writer::{Job, StoreWriter, WriterHandle};
use super::{bootstrap, clock_sync, maintenance, members};
use crate::budget::VOLUME_BYTES_MIN;
use crate::state::queue::command::Command;
use crate::state::tables::{self, TableError};
use crate::status::{ProblemKind, StoreProblem, UNSET};
use crate::types::Role;
use crate::volume::Volume;

/// Maximum wait for the log to record that this process is stopping.
pub(super) const PEER_DOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for this node's removal from the voters, without which the remaining nodes may have
/// no majority.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for the successor of a stopping leader, after which the peers elect one anyway.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A stopping node gives up after this many rounds in a row without a majority. A single round can
/// also fail because a peer is busy, or slow to connect.
const ROUNDS_WITHOUT_MAJORITY: u32 = 5;

/// Maximum wait for the cause after Raft has stopped: a failed disk stops Raft first, and is
/// reported a moment later.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of the store that exist while its files are open.
pub(super) struct StoreNode {
    pub(super) context: StoreContext,
    pub(super) server: StoreServer,
    pub(super) proposals: mpsc::Sender<Proposal>,
    pub(super) source: SnapshotSource,
    /// The identity as of the opening. The cluster that a new node joins is in `links`.
    pub(super) identity: NodeIdentity,
    /// True from a restore or recovery until all gateways have voted. Later changes are ordinary
    /// scaling.
    pub(super) is_recovering: AtomicBool,
    pub(super) opened_at: Instant,
}

/// The opened files and their running writer.
pub(super) struct OpenedFiles {
    pub(super) source: SnapshotSource,
    pub(super) disk: Arc<WriterHandle>,
    /// Closes when the writer has closed the files.
    pub(super) closed: oneshot::Receiver<()>,
    pub(super) identity: NodeIdentity,
    /// Corrupt files with this node's former content.
    corrupt_files: Vec<PathBuf>,
}

impl OpenedFiles {
    /// Opens the store that the options name.
    async fn open(options: &StoreOptions, shared: &Arc<StoreShared>) -> Result<Self, StoreProblem> {
        let options = options.clone();
        let published = Arc::clone(shared);
        shared
            .blocking(move || Self::open_blocking(&options, &published))
            .await
    }

    fn open_blocking(
        options: &StoreOptions,
        shared: &Arc<StoreShared>,
    ) -> Result<Self, StoreProblem> {
        match &options.storage {
            Storage::Volume(volume) => Self::open_volume(volume, options, shared),
            Storage::Backend(backend) => {
                let files = StoreFiles::open_backend(backend, &options.name, &options.budget)?;
                Ok(Self::load(files, None, shared)?)
            }
        }
    }

    /// Opens the files on a volume. Corrupt ones are replaced by new ones if there are peers.
    fn open_volume(
        volume: &Volume,
        options: &StoreOptions,
        shared: &Arc<StoreShared>,
    ) -> Result<Self, StoreProblem> {
        check_size(volume)?;
        files::finish_restore(&volume.dir)?;

        let opened = match files::recorded_problem(&volume.dir)? {
            Some(problem) => Err(problem),
            None => Self::open_dir(volume, options, shared),
        };
        match opened {
            Err(problem) if problem.kind == ProblemKind::Corrupt => {
                set_corrupt_files_aside(&volume.dir, options, &problem.message)?;
                Self::open_dir(volume, options, shared)
            }
            opened => opened,
        }
    }

    fn open_dir(
        volume: &Volume,
        options: &StoreOptions,
        shared: &Arc<StoreShared>,
    ) -> Result<Self, StoreProblem> {
        let files = StoreFiles::open(&volume.dir, &options.name, &options.budget)?;
        Ok(Self::load(files, Some(volume.clone()), shared)?)
    }

    /// Checks the log against the state, publishes both in `shared`, and starts the writer. Blocks.
    pub(super) fn load(
        files: StoreFiles,
        volume: Option<Volume>,
        shared: &Arc<StoreShared>,
    ) -> tables::Result<Self> {
        let files = Arc::new(files);
        let progress = files.image()?.progress()?;
        let purged_index = progress.purged.map_or(0, |purged| purged.index);
        let mut retention = LogRetention::new(shared.budget, purged_index);
        let saved_log = files.log.load(progress.purged, |index, bytes| {
            retention.record_write(index, bytes)
        })?;

        // The log is synced before the state, so a state that is ahead means lost entries.
        if saved_log.last < progress.applied {
            return Err(TableError::CorruptLog {
                index: saved_log.last.next_index(),
                problem: "is missing",
            });
        }
        let corrupt_files = match &volume {
            Some(volume) => files::list_set_aside(&volume.dir)?,
            None => Vec::new(),
        };

        shared.mark_opened(&saved_log, retention);
        let (writer, closed) = StoreWriter::new(Arc::clone(&files), Arc::clone(shared))?;
        let disk = Arc::new(WriterHandle::start(writer, shared.writer.clone())?);
        Ok(Self {
            source: SnapshotSource { files, volume },
            disk,
            closed,
            identity: saved_log.identity,
            corrupt_files,
        })
    }

    /// Returns openraft's views of the files.
    pub(super) fn storage(&self, shared: &Arc<StoreShared>) -> (RaftLog, StateMachine) {
        let log = RaftLog::new(
            Arc::clone(&self.source.files.log),
            Arc::clone(&self.disk),
            Arc::clone(shared),
        );
        let machine = StateMachine {
            source: self.source.clone(),
            disk: Arc::clone(&self.disk),
            shared: Arc::clone(shared),
        };
        (log, machine)
    }

    /// Returns the cluster to which the node belongs.
    fn cluster(&self, shared: &StoreShared) -> u64 {
        // A former process may have stopped while it bootstrapped or joined: then this node may
        // join any cluster.
        let has_log = shared.log.vote.lock().is_some() || shared.log.durable.borrow().is_some();
        if has_log {
            self.identity.cluster
        } else {
            UNSET
        }
    }

    async fn start_raft(
        &self,
        links: &Arc<PeerLinks>,
        shared: &Arc<StoreShared>,
    ) -> Result<Raft, StoreProblem> {
        let (log, machine) = self.storage(shared);
        let network = RaftPeers::new(Arc::clone(links), Arc::clone(shared));
        let starting = Raft::new(links.node, Arc::new(config()), network, log, machine);
        let error = match RaftRuntime::scope(Entropy::next_u64(), starting).await {
            Ok(raft) => return Ok(raft),
            Err(error) => error,
        };

        // A failure of the files says more than Raft's error about it.
        if let Some(cause) = shared.health.failure.borrow().clone() {
            return Err(cause);
        }
        let message = format!("cannot start Raft: {error}");
        Err(StoreProblem::new(ProblemKind::Failed, message))
    }
}

fn check_size(volume: &Volume) -> Result<(), StoreProblem> {
    let size = volume.size()?;
    if size >= VOLUME_BYTES_MIN {
        return Ok(());
    }

    let size_kib = size >> 10;
    let minimum_mib = VOLUME_BYTES_MIN >> 20;
    let dir = volume.dir.display();
    let message = format!("the volume has {size_kib} KiB: give {dir} at least {minimum_mib} MiB");
    Err(StoreProblem::new(ProblemKind::DiskFull, message))
}

/// Renames corrupt files. Fails if there is no peer from which to restore their content.
fn set_corrupt_files_aside(
    dir: &Path,
    options: &StoreOptions,
    corruption: &str,
) -> Result<(), StoreProblem> {
    let name = &options.name;
    let is_alone = options.peers.borrow().iter().all(|peer| peer.name == *name);
    if is_alone {
        let message = format!("{corruption}. {}", files::CORRUPTION_ADVICE);
        return Err(StoreProblem::new(ProblemKind::Corrupt, message));
    }

    files::set_aside(dir)?;
    tracing::error!(
        corruption,
        aside = %files::listed(&files::list_set_aside(dir)?),
        "the store is corrupt; its files were set aside, and its content will be restored from \
         peers"
    );
    Ok(())
}

/// A node with its workers.
pub(super) struct RunningNode {
    pub(super) node: Arc<StoreNode>,
    workers: Workers,
    closed: oneshot::Receiver<()>,
}

impl RunningNode {
    /// Opens the files, and starts Raft and the node's workers.
    pub(super) async fn start(
        options: &StoreOptions,
        shared: &Arc<StoreShared>,
    ) -> Result<Self, StoreProblem> {
        let files = OpenedFiles::open(options, shared).await?;

        let cluster = files.cluster(shared);
        let links = Arc::new(PeerLinks::new(options, files.identity.node, cluster));
        let raft = files.start_raft(&links, shared).await?;

        let (sequencer, submissions) = mpsc::channel(proposer::SUBMISSIONS_MAX);
        let context = StoreContext {
            raft,
            links,
            shared: Arc::clone(shared),
            disk: files.disk,
            sequencer,
        };
        let server = StoreServer::new(context.clone());

        let mut workers = Workers::default();
        let proposals = spawn_proposers(&mut workers, &context, submissions);
        spawn_maintenance(&mut workers, &context, options);
        spawn_membership(
            &mut workers,
            &context,
            options,
            &server,
            files.corrupt_files,
        );

        let opened_at = clock::now();
        let identity = files.identity;
        // A node that has replaced a cluster is recovering until its peers vote. The monitor reads
        // the voters from Raft's metrics, which have them only once Raft has answered a call, so
        // the value of this answer does not matter.
        let is_recovering =
            !identity.replaces.is_empty() && context.raft.is_initialized().await.is_ok();
        let node = Arc::new(StoreNode {
            context,
            server,
            proposals,
            source: files.source,
            identity,
            is_recovering: AtomicBool::new(is_recovering),
            opened_at,
        });
        Ok(Self {
            node,
            workers,
            closed: files.closed,
        })
    }

    /// Resolves when the node can neither store nor deliver any more.
    pub(super) async fn failed(&mut self) -> StoreProblem {
        let StoreContext { raft, shared, .. } = &self.node.context;
        let mut failure = shared.health.failure.subscribe();
        let bug = tokio::select! {
            biased;
            () = wait_or_pending(&mut failure, Option::is_some) => String::new(),
            () = raft_ended(raft) => {
                "Raft stopped unexpectedly: report the preceding log lines".to_owned()
            }
            failure = failed_worker(&mut self.workers) => failure.to_string(),
        };

        let reported = failure.borrow().clone();
        reported.unwrap_or_else(|| StoreProblem::new(ProblemKind::Failed, bug))
    }

    /// Stops Raft and closes the files. Does not return while the disk hangs.
    pub(super) async fn close(mut self) {
        let StoreContext {
            raft, disk, shared, ..
        } = &self.node.context;
        self.workers.shutdown().await;
        shared.role.send_replace(Role::default());

        // Raft and the writer may have failed already, and the channel only ever closes.
        let _ = raft.shutdown().await;
        let _ = disk.submit(Job::Close);
        let _ = self.closed.await;
        shared.mark_closed();
    }
}

/// Starts the workers that turn proposals into log entries, and returns their input.
fn spawn_proposers(
    workers: &mut Workers,
    context: &StoreContext,
    submissions: mpsc::Receiver<proposer::Submission>,
) -> mpsc::Sender<Proposal> {
    let sequencer = proposer::run_sequencer(context.clone(), submissions);
    workers.spawn("store-sequencer", sequencer.map(Ok));

    let (sender, proposals) = mpsc::channel(proposer::PROPOSALS_MAX);
    let proposer = proposer::run(context.clone(), proposals);
    workers.spawn("store-proposer", proposer.map(Ok));
    sender
}

fn spawn_maintenance(workers: &mut Workers, context: &StoreContext, options: &StoreOptions) {
    let presence = maintenance::register_process(context.clone());
    let transfers = maintenance::transfer_leadership_while_aside(context.clone());
    let timers = maintenance::run_timers(context.clone());
    let dead_peers = maintenance::detect_dead_peers(context.clone());
    let clocks = clock_sync::run(context.clone(), options.trusts_clock_at_start);
    let stalls = maintenance::replace_stuck_leader(context.clone());
    let purges = maintenance::report_purges(context.clone());

    workers.spawn("store-presence", presence.map(Ok));
    workers.spawn("store-aside", transfers.map(Ok));
    workers.spawn("store-timers", timers.map(Ok));
    workers.spawn("store-peers", dead_peers.map(Ok));
    workers.spawn("store-clocks", clocks.map(Ok));
    workers.spawn("store-stalls", stalls.map(Ok));
    workers.spawn("store-purges", purges.map(Ok));
}

fn spawn_membership(
    workers: &mut Workers,
    context: &StoreContext,
    options: &StoreOptions,
    server: &StoreServer,
    corrupt_files: Vec<PathBuf>,
) {
    let bootstrap_options = bootstrap::BootstrapOptions {
        after: options.bootstrap_after,
        corrupt_files,
    };
    let bootstrap = bootstrap::run(context.clone(), bootstrap_options);
    // The bootstrap completes, but a worker that ends counts as a failure.
    workers.spawn(
        "store-bootstrap",
        bootstrap.then(|()| std::future::pending()),
    );

    let members = members::run(context.clone(), server.departures.clone());
    workers.spawn("store-members", members.map(Ok));
    workers.spawn("store-role", publish_role(context.clone()).map(Ok));
}

fn config() -> Config {
    Config {
        cluster_name: "slimfaas".to_owned(),
        heartbeat_interval: millis(HEARTBEAT),
        // A follower starts an election once the leader has been silent for the lease, which is the
        // maximum, and for a random time in this range: after 425 to 580 ms.
        election_timeout_min: millis(HEARTBEAT) + 10,
        election_timeout_max: millis(LEASE),
        enable_pre_vote: Some(true),
        // The followers write an entry in parallel with the leader.
        broadcast_submitted_on_append: Some(true),
        // An older copy of a follower's volume may have been restored.
        allow_log_reversion: Some(true),
        // `retention` replaces these: it counts bytes, openraft counts entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    }
}

impl StoreNode {
    /// Prepares the cluster for this node's stop, unless too few voters are left to commit that.
    pub(super) async fn leave(&self) {
        tokio::select! {
            biased;
            () = self.hand_over() => {}
            () = self.majority_lost() => {}
        }
    }

    /// Hands this process's deliveries and its leadership to the peers. Leaves the voters if this
    /// node was scaled down, or if their number is even: that tolerates no more failures than one
    /// voter less, and with two voters the other one could not continue if this one returned with an
    /// empty volume.
    async fn hand_over(&self) {
        let context = &self.context;
        let process = &context.shared.process;
        process.enter(ProcessPhase::Deregistering);
        let me = *process.id.borrow();
        // If this fails, the leader declares the process dead a few seconds later.
        let _ = context
            .command(Command::PeerDown(me), PEER_DOWN_TIMEOUT)
            .await;

        let is_surplus = context.links.desired.borrow().exclude(&context.links.name);
        let voters = context.voters().len();
        let should_leave = is_surplus || voters.is_multiple_of(2);
        if should_leave && voters > 1 {
            self.leave_voters(me.node).await;
        }

        // This node stays until its successor is elected, which may need its vote. It must not
        // become the leader again if the transfer takes long.
        context.raft.runtime_config().elect(false);
        if context.transfer_leadership(|_| true).await {
            let mut metrics = context.raft.server_metrics();
            let succeeded =
                metrics.wait_until(|now| now.current_leader.is_some_and(|id| id != me.node));
            let _ = tokio::time::timeout(TRANSFER_TIMEOUT, succeeded).await;
        }
    }

    /// Resolves when so many voters have stopped that nothing can be committed, as for the last
    /// nodes of a cluster that stops.
    async fn majority_lost(&self) {
        let links = &self.context.links;
        let mut rounds = 0;
        while rounds < ROUNDS_WITHOUT_MAJORITY {
            tokio::time::sleep(HEARTBEAT).await;

            let voters = self.context.voters();
            let others = voters.iter().filter(|(node, _)| **node != links.node);
            let calls =
                others.map(|(node, name)| links.call(*node, name, kind::CLOCK, &[], HEARTBEAT));
            let answers = futures::future::join_all(calls).await;
            let errors = answers.into_iter().filter_map(Result::err);
            let stopped = errors.filter(RaftCallError::was_not_served).count();
            if 2 * stopped >= voters.len() {
                rounds += 1;
            } else {
                rounds = 0;
            }
        }
    }

    /// Asks the leader to remove this node from the voters, and waits a limited time for that.
    async fn leave_voters(&self, me: u64) {
        let StoreContext { raft, links, .. } = &self.context;
        let Some((leader, name)) = self.context.leader() else {
            return;
        };

        if leader == me {
            self.server.departures.add(me);
        } else {
            // The call may have arrived even without an answer.
            let _ = links
                .call(leader, &name, kind::LEAVE, &[], LEAVE_TIMEOUT)
                .await;
        }

        let mut metrics = raft.server_metrics();
        let removed = metrics.wait_until(|metrics| has_left(metrics, me));
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, removed).await;
    }
}

fn has_left(metrics: &RaftServerMetrics<Types>, me: u64) -> bool {
    let is_voter = metrics.membership_config.voter_ids().any(|id| id == me);
    // A leader keeps leading until its peers have the change too.
    !is_voter && metrics.state != ServerState::Leader
}

/// Returns some time after Raft's own task has ended, for example by a panic. A node without it
/// looks healthy and does nothing.
async fn raft_ended(raft: &Raft) {
    // The task closes the channel when it ends.
    let mut metrics = raft.server_metrics();
    while metrics.changed().await.is_ok() {}
    tokio::time::sleep(REASON_TIMEOUT).await;
}

/// Waits for a worker to fail. Delays the report so that a failure of Raft, which also ends
/// workers, is reported first.
async fn failed_worker(workers: &mut Workers) -> WorkerFailure {
    let failure = workers.failed().await;
    if !failure.is_panic {
        tokio::time::sleep(2 * REASON_TIMEOUT).await;
    }
    failure
}

async fn publish_role(context: StoreContext) {
    let StoreContext {
        raft,
        links,
        shared,
        ..
    } = context;
    let mut metrics = raft.server_metrics();
    let mut problems = shared.health.problems.subscribe();

    loop {
        let role = role_of(links.node, &metrics.borrow_and_update(), &shared);
        send_if_changed(&shared.role, role);

        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            _changed = problems.changed() => {}
        }
    }
}

fn role_of(me: u64, metrics: &RaftServerMetrics<Types>, shared: &StoreShared) -> Role {
    // Raft does not learn of another leader while it waits for the disk, or is cut off.
    let is_outdated = shared.has(ProblemKind::DiskStalled) || shared.has(ProblemKind::NoLeader);
    let leader_id = if is_outdated {
        None
    } else {
        metrics.current_leader
    };

    let membership = metrics.membership_config.membership();
    let leader = leader_id.and_then(|id| membership.get_node(&id));

    // Until the last entry of a change is committed, an election may need a majority of the former
    // voters, which come first in a joint membership. So a promotion counts only from then on.
    let committed = metrics.committed_membership_config.membership();
    let no_voters = BTreeSet::new();
    let voters = committed.get_joint_config().first().unwrap_or(&no_voters);
    // A node that is removed may never learn that this was committed.
    let is_removed = membership.voter_ids().all(|voter| voter != me);

    Role {
        leads: !is_outdated && metrics.state.is_leader(),
        leader: leader.map(|member| member.name.as_str().into()),
        term: metrics.vote.leader_id.term,
        voters: voters.len(),
        votes: voters.contains(&me) && !is_removed,
    }
}
