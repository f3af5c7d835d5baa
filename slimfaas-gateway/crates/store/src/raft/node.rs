//! The Raft node on the opened files: starts it, runs its workers, and closes it.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::FutureExt;
use openraft::metrics::RaftServerMetrics;
use openraft::{Config, LogIdOptionExt, Raft, ServerState, SnapshotPolicy};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::workers::{WorkerFailure, Workers, wait_or_pending};
use tokio::sync::{mpsc, oneshot};

use super::files::{self, StoreFiles};
use super::links::{PeerLinks, kind};
use super::log::RaftLog;
use super::log_database::NodeIdentity;
use super::machine::StateMachine;
use super::network::{HEARTBEAT, RaftPeers};
use super::proposer::{self, Proposal, StoreContext};
use super::retention::LogRetention;
use super::serve::StoreServer;
use super::shared::StoreShared;
use super::snapshot::SnapshotSource;
use super::types::{RaftMember, Types};
use super::writer::{Job, StoreWriter, WriterHandle};
use super::{bootstrap, clock_sync, elections, maintenance, members};
use crate::budget::VOLUME_BYTES_MIN;
use crate::state::queue::command::Command;
use crate::state::tables::{self, TableError};
use crate::status::{ProblemKind, StoreProblem, UNSET};
use crate::volume::Volume;
use crate::{Role, Storage, StoreOptions};

/// Maximum wait for the log to record that this process is stopping.
const PEER_DOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for this node's removal from the voters, without which the remaining nodes may have
/// no majority.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for the cause after Raft has stopped: a failed disk stops Raft first, and is
/// reported a moment later.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of the store that exist while its files are open.
pub(super) struct StoreNode {
    pub(super) context: StoreContext,
    pub(super) server: StoreServer,
    pub(super) proposals: mpsc::Sender<Proposal>,
    pub(super) source: SnapshotSource,
    /// Clusters that this node replaced by a restore or a recovery.
    pub(super) replaces: Vec<u64>,
    /// True from that restore or recovery until all gateways have voted. Later changes are ordinary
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
    aside: Vec<PathBuf>,
}

impl OpenedFiles {
    /// Opens the store that the options name. Blocks.
    fn open(options: &StoreOptions, shared: &Arc<StoreShared>) -> Result<Self, StoreProblem> {
        let StoreOptions { name, budget, .. } = options;
        let volume = match &options.storage {
            Storage::Volume(volume) => volume,
            Storage::Backend(backend) => {
                return Ok(Self::load(
                    StoreFiles::open_backend(backend, name, budget)?,
                    None,
                    shared,
                )?);
            }
        };
        let (dir, size) = (&volume.dir, volume.size()?);
        if size < VOLUME_BYTES_MIN {
            let (size, minimum) = (size >> 10, VOLUME_BYTES_MIN >> 20);
            let message = format!(
                "the volume has {size} KiB: give {} at least {minimum} MiB",
                dir.display()
            );
            return Err(StoreProblem::new(ProblemKind::DiskFull, message));
        }
        files::finish_restore(dir)?;
        let open = || {
            Ok(Self::load(
                StoreFiles::open(dir, name, budget)?,
                Some(volume.clone()),
                shared,
            )?)
        };
        let corruption = match files::marked(dir)?.map_or_else(open, Err) {
            Err(StoreProblem {
                kind: ProblemKind::Corrupt,
                message,
            }) => message,
            opened => return opened,
        };
        if options.peers.borrow().iter().all(|peer| peer.name == *name) {
            return Err(StoreProblem::new(
                ProblemKind::Corrupt,
                format!("{corruption}. {}", files::CORRUPTION_ADVICE),
            ));
        }
        files::set_aside(dir)?;
        tracing::error!(
            corruption,
            aside = %files::listed(&files::aside_in(dir)?),
            "the store is corrupt; its files were set aside, and its content will be restored from peers"
        );
        open()
    }

    /// Publishes the content of the files, and starts their writer. Blocks.
    pub(super) fn load(
        files: StoreFiles,
        volume: Option<Volume>,
        shared: &Arc<StoreShared>,
    ) -> tables::Result<Self> {
        let files = Arc::new(files);
        let progress = files.image()?.progress()?;
        let mut retention = LogRetention::new(
            shared.budget,
            progress.purged.map_or(0, |purged| purged.index),
        );
        let saved = files.log.load(progress.purged, |index, bytes| {
            retention.wrote(index, bytes)
        })?;
        if saved.last < progress.applied {
            return Err(TableError::CorruptLog {
                index: saved.last.next_index(),
                problem: "is missing",
            });
        }
        let aside = volume
            .as_ref()
            .map_or(Ok(Vec::new()), |volume| files::aside_in(&volume.dir))?;
        shared.opened(&saved, retention);
        let (writer, closed) = StoreWriter::new(Arc::clone(&files), Arc::clone(shared))?;
        let disk = Arc::new(WriterHandle::start(writer, shared.writer.clone())?);
        Ok(Self {
            source: SnapshotSource { files, volume },
            disk,
            closed,
            identity: saved.identity,
            aside,
        })
    }

    /// Returns openraft's views of the files.
    pub(super) fn storage(&self, shared: &Arc<StoreShared>) -> (RaftLog, StateMachine) {
        let (disk, log) = (&self.disk, Arc::clone(&self.source.files.log));
        let machine = StateMachine {
            source: self.source.clone(),
            disk: Arc::clone(disk),
            shared: Arc::clone(shared),
        };
        (
            RaftLog::new(
                log,
                Arc::clone(disk),
                Arc::clone(shared),
                self.identity.node,
            ),
            machine,
        )
    }
}

/// A node with its workers.
pub(super) struct RunningNode {
    pub(super) node: Arc<StoreNode>,
    workers: Workers,
    closed: oneshot::Receiver<()>,
}

impl RunningNode {
    pub(super) async fn start(
        options: &StoreOptions,
        shared: &Arc<StoreShared>,
    ) -> Result<Self, StoreProblem> {
        let (of, into) = (options.clone(), Arc::clone(shared));
        let opened = shared
            .blocking(move || OpenedFiles::open(&of, &into))
            .await?;
        let (log, machine) = opened.storage(shared);
        let OpenedFiles {
            source,
            disk,
            closed,
            identity,
            aside,
        } = opened;
        // A former process may have stopped while it bootstrapped or joined: then this node may
        // join any cluster.
        let has_log = shared.vote.lock().is_some() || shared.durable.borrow().is_some();
        let links = Arc::new(PeerLinks::new(
            options,
            identity.node,
            if has_log { identity.cluster } else { UNSET },
        ));
        let network = RaftPeers::new(Arc::clone(&links), Arc::clone(shared));
        let raft = Raft::new(identity.node, Arc::new(config()), network, log, machine).await;
        let raft = raft.map_err(|error| {
            let cause = shared.failure.borrow().clone();
            cause.unwrap_or_else(|| {
                StoreProblem::new(ProblemKind::Failed, format!("cannot start Raft: {error}"))
            })
        })?;
        let (sequencer, submissions) = mpsc::channel(proposer::SUBMISSIONS_MAX);
        let (propose, proposals) = mpsc::channel(proposer::PROPOSALS_MAX);
        let context = StoreContext {
            raft,
            links,
            shared: Arc::clone(shared),
            disk,
            sequencer,
        };
        let server = StoreServer::new(context.clone());

        let mut workers = Workers::default();
        let raft = &context.raft;
        workers.spawn(
            "store-sequencer",
            proposer::run_sequencer(raft.clone(), Arc::clone(shared), submissions).map(Ok),
        );
        workers.spawn(
            "store-proposer",
            proposer::run(context.clone(), proposals).map(Ok),
        );
        let state = Arc::clone(&context.links.elections);
        workers.spawn(
            "store-elections",
            elections::run(raft.clone(), identity.node, state, Arc::clone(shared)).map(Ok),
        );
        workers.spawn(
            "store-presence",
            maintenance::register_process(context.clone()).map(Ok),
        );
        workers.spawn(
            "store-timers",
            maintenance::run_timers(context.clone()).map(Ok),
        );
        workers.spawn(
            "store-peers",
            maintenance::detect_dead_peers(context.clone()).map(Ok),
        );
        workers.spawn(
            "store-clocks",
            clock_sync::run(context.clone(), options.trusts_clock_at_start).map(Ok),
        );
        workers.spawn(
            "store-purges",
            maintenance::report_purges(context.clone()).map(Ok),
        );
        let bootstrap = bootstrap::BootstrapOptions {
            after: options.bootstrap_after,
            corrupt_files: aside,
        };
        // The only one that completes.
        workers.spawn(
            "store-bootstrap",
            bootstrap::run(context.clone(), bootstrap).then(|()| std::future::pending()),
        );
        workers.spawn(
            "store-members",
            members::run(context.clone(), server.departures.clone()).map(Ok),
        );
        workers.spawn("store-role", publish_role(context.clone()).map(Ok));

        let (replaces, opened_at) = (identity.replaces, clock::now());
        // Once Raft has answered, its metrics have the voters.
        let is_recovering =
            AtomicBool::new(!replaces.is_empty() && raft.is_initialized().await.is_ok());
        let node = StoreNode {
            context,
            server,
            proposals: propose,
            source,
            replaces,
            is_recovering,
            opened_at,
        };
        Ok(Self {
            node: Arc::new(node),
            workers,
            closed,
        })
    }

    /// Resolves when the node can neither store nor deliver any more.
    pub(super) async fn failed(&mut self) -> StoreProblem {
        let StoreContext { raft, shared, .. } = &self.node.context;
        let mut failure = shared.failure.subscribe();
        let bug = tokio::select! {
            biased;
            () = wait_or_pending(&mut failure, Option::is_some) => String::new(),
            () = raft_ended(raft) => "Raft stopped unexpectedly: report the preceding log lines".to_owned(),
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
        let _ended = raft.shutdown().await.is_ok();
        let _has_failed = disk.submit(Job::Close).is_err();
        let _always = self.closed.await.is_err();
        shared.closed();
    }
}

fn config() -> Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "slimfaas".to_owned(),
        heartbeat_interval: millis(HEARTBEAT),
        // `elections` replaces openraft's timer. The maximum still is the leader's lease. The range
        // has one value, because openraft draws it from a generator that a simulation cannot seed.
        enable_elect: false,
        election_timeout_min: millis(elections::LEASE) - 1,
        election_timeout_max: millis(elections::LEASE),
        // `retention` replaces these: it counts bytes, openraft counts entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        ..Config::default()
    }
}

impl StoreNode {
    /// Hands this process's deliveries to the peers. Leaves the voters if this node was scaled
    /// down, or if their number is even: that tolerates no more failures than one voter less, and
    /// with two voters the other one could not continue if this one returned with an empty volume.
    pub(super) async fn leave(&self) {
        let StoreContext {
            raft,
            links,
            shared,
            ..
        } = &self.context;
        let me = *shared.me.borrow();
        let _unknown = self
            .context
            .command(Command::PeerDown(me), PEER_DOWN_TIMEOUT)
            .await
            .is_err();
        let is_surplus = links.desired.borrow().exclude(&links.name);
        let voters = raft
            .metrics()
            .borrow()
            .membership_config
            .voter_ids()
            .count();
        if voters <= 1 || !is_surplus && !voters.is_multiple_of(2) {
            return;
        }
        match self.context.leader() {
            Some((leader, _)) if leader == me.node => self.server.departures.add(me.node),
            Some((leader, name)) => {
                let _unknown = links
                    .call(leader, &name, kind::LEAVE, &[], LEAVE_TIMEOUT)
                    .await
                    .is_err();
            }
            None => return,
        }
        let mut metrics = raft.server_metrics();
        // A leader keeps leading until its peers have the change too.
        let is_out = |now: &RaftServerMetrics<u64, RaftMember>| {
            now.state != ServerState::Leader
                && now
                    .membership_config
                    .voter_ids()
                    .all(|voter| voter != me.node)
        };
        let _late = tokio::time::timeout(LEAVE_TIMEOUT, metrics.wait_for(is_out))
            .await
            .is_err();
    }
}

/// Returns some time after Raft's own task has ended, for example by a panic. A node without it
/// looks healthy and does nothing.
async fn raft_ended(raft: &Raft<Types>) {
    let mut metrics = raft.metrics();
    let _ended_either_way = metrics
        .wait_for(|now| now.running_state.is_err())
        .await
        .is_ok();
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
    let (mut metrics, mut problems) = (raft.metrics(), shared.problems.subscribe());
    loop {
        let next = {
            let now = metrics.borrow_and_update();
            // Raft does not learn of another leader while it waits for the disk, or is cut off.
            let is_outdated =
                shared.has(ProblemKind::DiskStalled) || shared.has(ProblemKind::NoLeader);
            let leader = now.current_leader.filter(|_| !is_outdated);
            let member = |id: u64| {
                now.membership_config
                    .membership()
                    .get_node(&id)
                    .map(|member| &*member.name)
            };
            Role {
                leads: leader == Some(links.node),
                leader: leader.and_then(member).map(Into::into),
                term: now.current_term,
                last_log: now.last_log_index.unwrap_or(0),
                last_applied: now.last_applied.map_or(0, |applied| applied.index),
                voters: now.membership_config.voter_ids().count(),
                votes: now
                    .membership_config
                    .voter_ids()
                    .any(|voter| voter == links.node),
            }
        };
        shared
            .role
            .send_if_modified(|known| std::mem::replace(known, next) != *known);
        tokio::select! {
            biased;
            changed = metrics.changed() => if changed.is_err() { return },
            _changed = problems.changed() => {}
        }
    }
}
