//! Opens and runs what asynchronous calls need: the store, the bodies, and the queue's worker.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_config::{Config, QueueLimits};
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::{DesiredNodes, Peer};
use slimfaas_model::stats::{AsyncStats, BodyState, QueueDepths, StoreState};
use slimfaas_peer::{CallKind, PeerNetwork};
use slimfaas_proxy::deliver::{Deliveries, Delivery};
use slimfaas_runtime::drain;
use slimfaas_runtime::readiness::{Readiness, ReadinessBlocker};
use slimfaas_runtime::workers::{self, wait_or_pending};
use slimfaas_store::bodies::{Bodies, BodiesOptions, BodiesWorker};
use slimfaas_store::private;
use slimfaas_store::state::queue::command::{Command, QueueQuota};
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::transport::{Calling, Lane, Transport, TransportError};
use slimfaas_store::{DiskWriter, Effects, LOG_BYTES, Store, StoreError, StoreOptions, StoreWorker};
use slimfaas_table::Table;
use slimfaas_table::wake::Wake;
use slimfaas_telemetry::metrics::StoreMetricsSource;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::app::peers::Channel;
use crate::app::source::always;
use crate::openapi::ApiDocuments;
use crate::queue::intake::QueueIntake;
use crate::queue::removed;
use crate::queue::worker::QueueWorker;

/// Time with an empty peer list after which a gateway without a log assumes that it is alone.
const ALONE_AFTER: Duration = Duration::from_secs(2);

/// A gateway may become ready without a leader after this time. Longer than an election, and than new gateways take to
/// find each other.
const LEADERLESS_AFTER: Duration = Duration::from_secs(30);

const LIMITS_TIMEOUT: Duration = Duration::from_secs(60);

const LIMITS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum wait at shutdown for peers to fetch body files from this gateway.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Default limit of all queued requests on large disks.
const TOTAL_BYTES_MAX: u64 = 8 << 30;

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum wait for the leader to make this gateway a voter. That takes seconds, unless the leader waits for another
/// peer to keep the number of voters odd.
const VOTE_TIMEOUT: Duration = Duration::from_secs(30);

/// The message that `/ready` reports if the store is corrupt.
pub(super) const CORRUPT: &str = "asynchronous calls and jobs are unavailable: the store is corrupt, see the log";

/// Subdirectory of the store's directory for body files.
const BODIES_DIR: &str = "bodies";

/// The reason why the storage for queued requests cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum AsynchronousError {
    /// A directory cannot be created or inspected.
    #[error("cannot use {dir} for queued requests: is it a directory that this process may write?")]
    Directory {
        /// Path of the directory.
        dir: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The opened store and bodies, before they run.
pub(super) struct Asynchronous {
    pub(super) store: Store,
    pub(super) stats: Arc<AsyncStats>,
    pub(super) bodies: Bodies,
    pub(super) documents: Arc<ApiDocuments>,
    store_worker: StoreWorker,
    bodies_worker: BodiesWorker,
    body_bytes: u64,
    effects: Effects,
    limits: QueueQuota,
    /// True if the peers are known. `None`: there are none.
    listed: Option<watch::Receiver<bool>>,
    others: OtherGateways,
}

/// The other gateways, as far as readiness depends on them.
#[derive(Clone)]
struct OtherGateways {
    peers: watch::Receiver<Arc<[Peer]>>,
    /// Names of peers that are running but unreachable.
    unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>,
}

impl OtherGateways {
    /// Resolves after a long wait for a leader, once no other gateway is ready: synchronous requests would have no
    /// gateway. While another one is ready, this one stays unready, which stops a rollout before it replaces the pods
    /// that have queued requests.
    async fn none_is_ready(&self) {
        loop {
            tokio::time::sleep(LEADERLESS_AFTER).await;
            if !self.peers.borrow().iter().any(|peer| peer.ready) {
                return;
            }
        }
    }

    /// Logs each gateway that becomes unreachable while it runs.
    async fn log_unreached(self) {
        let Some(mut unreached) = self.unreached else { return };
        let mut before: Arc<[Arc<str>]> = Arc::from([]);
        loop {
            let now = unreached.borrow_and_update().clone();
            for peer in now.iter().filter(|peer| !before.contains(peer)) {
                tracing::error!(
                    %peer,
                    "cannot reach a running peer; requests are stored only if it belongs to the same store: \
                     check that all gateways have the same key, and that network policies let them reach the peer port"
                );
            }
            before = now;
            if unreached.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Asynchronous {
    pub(super) async fn open(
        config: &Config,
        dir: PathBuf,
        table: &Arc<Table>,
        channel: Option<&Channel>,
    ) -> Result<Self, AsynchronousError> {
        private::create_dir(&dir).map_err(|source| AsynchronousError::Directory { dir: dir.clone(), source })?;
        let node = channel.map(Channel::node);
        let transport: Arc<dyn Transport> = match node {
            Some(node) => Arc::new(node.client()),
            None => Arc::new(NoPeers),
        };
        let peers = channel.map_or_else(|| always(Arc::from([])), Channel::membership);
        let desired = channel.map_or_else(|| always(DesiredNodes::default()), Channel::desired);
        let (store, store_worker, effects) = Store::open(StoreOptions {
            name: config.pod_name.as_str().into(),
            dir: dir.clone(),
            backend: None,
            writer: DiskWriter::Thread,
            transport,
            peers: peers.clone(),
            desired,
            bootstrap_after: if node.is_some() { ALONE_AFTER } else { Duration::ZERO },
            log_bytes: LOG_BYTES,
        })
        .await?;
        let unreached = channel.and_then(Channel::unreached);
        let store = store.with_unreached(unreached.clone());
        let (bodies, bodies_worker) = Bodies::open(BodiesOptions {
            name: config.pod_name.as_str().into(),
            dir: dir.join(BODIES_DIR),
            reserve: config.queue.disk_reserve,
            store: store.clone(),
            client: node.map(PeerNetwork::client),
            peers: peers.clone(),
        })
        .map_err(|source| AsynchronousError::Directory { dir: dir.join(BODIES_DIR), source })?;
        if let Some(node) = node {
            node.register(CallKind::BodyWrite, bodies.writes());
            node.register(CallKind::BodyRead, bodies.reads());
            for kind in [CallKind::Raft, CallKind::Snapshot] {
                node.register(kind, Arc::new(store.clone()));
            }
        }
        let disk = rustix::fs::statvfs(&dir)
            .map_err(|source| AsynchronousError::Directory { dir: dir.clone(), source: source.into() })?;
        let limits = limits(&config.queue, disk.f_blocks.saturating_mul(disk.f_frsize));
        tracing::info!(
            bytes = limits.total_bytes,
            function_bytes = limits.function_bytes,
            "storing asynchronous calls"
        );
        let body_bytes = config.queue.body_bytes;
        let listed = channel.map(Channel::is_listed);
        let stats = Arc::default();
        let others = OtherGateways { peers, unreached };
        let documents = ApiDocuments::new(Arc::clone(table), store.clone());
        Ok(Self {
            store,
            stats,
            bodies,
            documents,
            store_worker,
            bodies_worker,
            body_bytes,
            effects,
            limits,
            listed,
            others,
        })
    }

    /// Creates the intake for queued requests. `memory_bytes` is the limit of all bodies in memory.
    pub(super) fn intake(&self, memory_bytes: u64) -> QueueIntake {
        let (store, bodies, stats) = (self.store.clone(), self.bodies.clone(), Arc::clone(&self.stats));
        QueueIntake::new(store, bodies, self.limits, self.body_bytes, memory_bytes, stats)
    }

    /// Stores and delivers until `end`. `leaving` is the end of the traffic; `follows` blocks readiness until there is
    /// a leader.
    pub(super) async fn run(
        self,
        table: Arc<Table>,
        wake: Arc<dyn Wake>,
        cores: Vec<mpsc::UnboundedSender<Delivery>>,
        (readiness, follows): (Readiness, ReadinessBlocker),
        leaving: drain::Watch,
        end: drain::Watch,
    ) {
        let Self {
            store, stats, bodies, documents, store_worker, bodies_worker, effects, limits, listed, others, ..
        } = self;
        let (stop, stopped) = watch::channel(false);

        // 1. Start the storage, and what only depends on it.
        let mut tasks = JoinSet::new();
        tasks.spawn(bodies_worker.run(wait_for_stop(stopped.clone())));
        tasks.spawn(run_store(store_worker, listed, stopped));
        let dependents = [
            tasks.spawn(documents.collect()),
            tasks.spawn(removed::run(store.clone(), Arc::clone(&table))),
            tasks.spawn(others.clone().log_unreached()),
            tasks.spawn(report_readiness(store.clone(), bodies.clone(), limits, others, readiness, follows)),
        ];

        // 2. Deliver until the process ends, and store the results of the last deliveries.
        let worker = QueueWorker::new(store, bodies.clone(), table, wake, cores, stats);
        while_running(&mut tasks, worker.run(effects, leaving, end)).await;

        // 3. Hand over the bodies that the remaining nodes lack.
        while_running(&mut tasks, bodies.hand_over(HAND_OVER_TIMEOUT)).await;

        // 4. Stop the storage.
        stop.send_replace(true);
        dependents.iter().for_each(AbortHandle::abort);
        while let Some(ended) = tasks.join_next().await {
            workers::unless_panicked(ended);
        }
    }
}

/// Does `work`, and panics at once if one of the `tasks` does.
async fn while_running(tasks: &mut JoinSet<()>, work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            () = &mut work => return,
            Some(ended) = tasks.join_next() => drop(workers::unless_panicked(ended)),
        }
    }
}

async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    let _stopped_or_gone = stopped.wait_for(|stopped| *stopped).await.is_ok();
}

/// Runs the store once the peers are known: before that, it would bootstrap a cluster of its own.
async fn run_store(worker: StoreWorker, listed: Option<watch::Receiver<bool>>, stopped: watch::Receiver<bool>) {
    if let Some(mut listed) = listed {
        tokio::select! {
            biased;
            () = wait_for_stop(stopped.clone()) => {}
            _known_or_gone = listed.wait_for(|listed| *listed) => {}
        }
    }
    worker.run(wait_for_stop(stopped)).await;
}

/// Lets the gateway become ready once it has a leader, or cannot expect one; then stores the queue's limits.
async fn report_readiness(
    store: Store,
    bodies: Bodies,
    limits: QueueQuota,
    others: OtherGateways,
    readiness: Readiness,
    follows: ReadinessBlocker,
) {
    let mut lost = store.lost();
    let is_lost = tokio::select! {
        biased;
        () = wait_until_joined(&store, &bodies) => false,
        () = wait_or_pending(&mut lost, |lost| *lost) => true,
        () = others.none_is_ready() => {
            tracing::warn!("no leader among the gateways: ready for synchronous requests only");
            false
        }
    };
    if is_lost {
        // Functions need no store. A peer that has its content may still appear.
        readiness.impair(Some(CORRUPT));
    }
    drop(follows);
    if is_lost {
        wait_until_joined(&store, &bodies).await;
        readiness.impair(None);
    }
    store_limits(&store, limits, LIMITS_TIMEOUT).await;
}

/// Waits until this node has a leader, its vote, and the bodies of queued requests: a rollout continues once it is
/// ready, and the next node may lose its disk.
async fn wait_until_joined(store: &Store, bodies: &Bodies) {
    let mut role = store.role();
    loop {
        if role.wait_for(|role| role.leader.is_some()).await.is_err() {
            // The store has stopped.
            return std::future::pending().await;
        }
        if store.catch_up(CATCH_UP_TIMEOUT).await.is_ok() && !store.replaces_a_voter() {
            break;
        }
        tokio::time::sleep(JOIN_POLL_INTERVAL).await;
    }
    let _late = tokio::time::timeout(VOTE_TIMEOUT, role.wait_for(|role| role.votes)).await.is_err();
    bodies.fetch_all().await;
}

/// Proposes the limits until they are stored, which may take long without a majority.
async fn store_limits(store: &Store, limits: QueueQuota, timeout: Duration) {
    let mut has_warned = false;
    loop {
        match store.propose(Command::Limits(limits), timeout).await {
            Ok(_) | Err(StoreError::Stopped) => return,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%error, "failed to replicate queue limits; the previous ones stay in effect until it succeeds");
            }
            Err(_) => {}
        }
        tokio::time::sleep(LIMITS_RETRY_INTERVAL).await;
    }
}

/// Resolves the queue limits. By default, queued requests take at most a quarter of the disk: a gateway that receives a
/// snapshot has them twice, and the log, events and uploads need the rest.
fn limits(options: &QueueLimits, disk_bytes: u64) -> QueueQuota {
    let total_bytes = options.total_bytes.unwrap_or((disk_bytes / 4).min(TOTAL_BYTES_MAX));
    let function_bytes = options.function_bytes.unwrap_or(total_bytes / 2);
    QueueQuota {
        function_requests: options.function_requests,
        function_bytes,
        total_requests: options.total_requests,
        total_bytes,
        dead_letters: options.dead_letters,
        // Dead letters count as bytes of the function, most of which should remain for requests that can be delivered.
        dead_bytes: function_bytes / 4,
        dead_age_ms: u64::try_from(options.dead_age.as_millis()).unwrap_or(u64::MAX),
    }
}

/// A channel of deliveries for each core.
pub(super) fn channels(cores: usize) -> (Vec<mpsc::UnboundedSender<Delivery>>, Vec<Deliveries>) {
    (0..cores).map(|_| mpsc::unbounded_channel()).unzip()
}

/// The transport of a node without peers.
struct NoPeers;

impl Transport for NoPeers {
    fn call(&self, to: SocketAddr, _lane: Lane, _payload: Bytes, _timeout: Duration) -> Calling<'_> {
        let error = TransportError::NotSent(format!("{to}: this node has no peer port"));
        Box::pin(std::future::ready(Err(error)))
    }
}

/// The store's metrics.
pub(super) struct StoreMetrics(pub(super) Store, pub(super) Bodies);

impl StoreMetricsSource for StoreMetrics {
    fn queues(&self) -> Vec<QueueDepths> {
        let depths = |queue: FunctionQueue| QueueDepths {
            function: queue.id.name.to_string(),
            namespace: queue.id.namespace.to_string(),
            ready: queue.ready,
            running: queue.running,
            accepted: queue.accepted,
            waiting: queue.waiting,
            dead: queue.dead,
            enqueued: queue.totals.enqueued,
            refused: queue.totals.refused,
            succeeded: queue.totals.succeeded,
            failed_attempts: queue.totals.failed_attempts,
        };
        self.0.queues().into_iter().map(depths).collect()
    }

    fn bodies(&self) -> BodyState {
        self.1.state()
    }

    fn oldest_ready(&self) -> Vec<(FunctionId, Duration)> {
        let now_ms = self.0.time_ms();
        // A failure is reported by the store.
        let oldest = self.0.all_oldest_ready_ms().unwrap_or_default();
        oldest.into_iter().map(|(id, ms)| (id, Duration::from_millis(now_ms.saturating_sub(ms)))).collect()
    }

    fn lags(&self) -> Vec<(Arc<str>, u64)> {
        self.0.lags()
    }

    fn store(&self) -> StoreState {
        let role = self.0.role().borrow().clone();
        let counters = self.0.counters();
        StoreState {
            leads: role.leads,
            term: role.term,
            last_log: role.last_log,
            last_applied: role.last_applied,
            voters: role.voters as u64,
            votes: role.votes,
            syncs: counters.syncs.load(Ordering::Relaxed),
            sync_time: Duration::from_nanos(counters.sync_nanos.load(Ordering::Relaxed)),
            commands: counters.commands.load(Ordering::Relaxed),
            clock_offset_secs: self.0.clock_offset_secs(),
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_store::state::queue::command::{Limit, Reply};
    use slimfaas_store::test_util::bodies;
    use slimfaas_store::test_util::cluster::{StoreCluster, WAIT, enqueue};

    use super::*;

    #[test]
    fn limits_default_to_parts_of_the_disk() {
        const GIB: u64 = 1 << 30;
        #[track_caller]
        fn check(disk: u64, total: Option<u64>, function: Option<u64>, expected: [u64; 3]) {
            let options = QueueLimits {
                function_requests: 1,
                function_bytes: function,
                total_requests: 1,
                total_bytes: total,
                dead_letters: 1,
                dead_age: Duration::ZERO,
                body_bytes: GIB,
                disk_reserve: 0,
            };
            let limits = limits(&options, disk);
            assert_eq!([limits.total_bytes, limits.function_bytes, limits.dead_bytes], expected);
        }
        check(4 * GIB, None, None, [GIB, GIB / 2, GIB / 8]);
        check(100 * GIB, None, None, [8 * GIB, 4 * GIB, GIB]);
        check(100 * GIB, Some(40 * GIB), None, [40 * GIB, 20 * GIB, 5 * GIB]);
        check(4 * GIB, None, Some(GIB), [GIB, GIB, GIB / 4]);
    }

    #[tokio::test]
    async fn a_gateway_is_ready_once_it_has_the_bodies_of_queued_requests() {
        let mut cluster = bodies::BodiesCluster::of(&["a", "b", "c"]).await;
        let id = bodies::id(1);
        cluster.enqueue("a", id, &bodies::content(1)).await;
        for name in ["a", "b", "c"] {
            cluster.until_files(name, &[id.to_string()]).await;
        }
        // Only a node that is away still has the body.
        cluster.kill("b").await;
        for name in ["a", "c"] {
            std::fs::remove_file(cluster.path(name, id)).unwrap();
        }
        let (store, missing) = (cluster.nodes["c"].store.clone(), cluster.bodies("c").clone());
        let mut ready = JoinSet::new();
        ready.spawn(async move { wait_until_joined(&store, &missing).await });
        let is_early = tokio::time::timeout(Duration::from_secs(2), ready.join_next()).await.is_ok();
        assert!(!is_early, "ready without the body");
        cluster.start("b").await;
        tokio::time::timeout(bodies::WAIT, ready.join_next()).await.expect("it is ready");
        assert_eq!(cluster.files("c"), [id.to_string()]);
        // A body that no node has any more does not keep it from becoming ready.
        cluster.repair("a");
        for name in ["a", "b", "c"] {
            cluster.until_files(name, &[id.to_string()]).await;
            std::fs::remove_file(cluster.path(name, id)).unwrap();
        }
        let ready = wait_until_joined(&cluster.nodes["c"].store, cluster.bodies("c"));
        tokio::time::timeout(bodies::WAIT, ready).await.expect("it is ready");
    }

    #[tokio::test]
    async fn queue_limits_are_stored_once_a_majority_is_back() {
        let mut cluster = StoreCluster::of(&["a", "b", "c"]).await;
        for name in ["b", "c"] {
            cluster.kill(name).await;
        }
        let store = cluster.store("a");
        let limits = QueueQuota { function_requests: 0, ..QueueQuota::default() };
        let (tried, stored) = (store.clone(), store.clone());
        assert!(tried.propose(Command::Limits(limits), Duration::from_millis(50)).await.is_err(), "no majority");
        let mut storing = JoinSet::new();
        storing.spawn(async move { store_limits(&stored, limits, Duration::from_millis(50)).await });
        // Several attempts fail.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(storing.try_join_next().is_none());
        for name in ["b", "c"] {
            cluster.start(name).await;
        }
        tokio::time::timeout(WAIT, storing.join_next()).await.expect("the limits are stored");
        assert_eq!(store.propose(enqueue(1, "f"), WAIT).await, Ok(Reply::Refused(Limit::FunctionRequests)));
    }
}
