//! Opens and runs what asynchronous calls need: the store, the bodies, and the queue's worker.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_admin::{ApiDocuments, store_admin};
use slimfaas_config::{Config, OrchestratorConfig};
use slimfaas_coordination::{PeerServices, log_unreached};
use slimfaas_dispatch::queue;
use slimfaas_dispatch::queue::intake::QueueIntake;
use slimfaas_dispatch::queue::stats::AsyncStats;
use slimfaas_dispatch::queue::worker::{QueueWorker, QueueWorkerOptions};
use slimfaas_peer::{CallKind, PeerNetwork};
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::{drain, workers};
use slimfaas_proxy::Gateway;
use slimfaas_proxy::queued::{Deliveries, Delivery};
use slimfaas_registry::Registry;
use slimfaas_store::bodies::{Bodies, BodiesOptions, BodiesWorker};
use slimfaas_store::readiness::ReadinessWorker;
use slimfaas_store::state::version::VERSION_MAX;
use slimfaas_store::volume::Volume;
use slimfaas_store::{Effects, Storage, Store, StoreAdmin, StoreOptions, StoreWorker, filesystem};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::app::budgets::Budgets;
use crate::app::source::always;

/// Time with an empty peer list after which a gateway without a log assumes that it is alone.
const PEER_DISCOVERY_WAIT: Duration = Duration::from_secs(2);

/// Maximum wait at shutdown for peers to fetch body files from this gateway.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum wait at startup to restrict the permissions of the store's directory, as the disk may
/// hang.
const RESTRICT_TIMEOUT: Duration = Duration::from_secs(2);

/// Limit of complete and incomplete body files, as a multiple of the queue's bytes.
const BODY_QUOTA_FACTOR: u64 = 2;

/// Subdirectory of the store's directory for body files.
const BODIES_DIR: &str = "bodies";

/// The reason why the storage for queued requests cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum AsynchronousError {
    /// A directory cannot be created or inspected.
    #[error(
        "cannot use {dir} for queued requests: mount a writable volume there, or set \
         SlimFaas__Store__Directory to a directory that this process may write"
    )]
    Directory {
        /// Path of the directory.
        dir: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process has locked the directory with this path.
    #[error(
        "{0} is in use by another process: stop it, or set SlimFaas__Store__Directory to another \
         directory"
    )]
    InUse(PathBuf),
}

impl AsynchronousError {
    pub(super) fn of(dir: &Path, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::WouldBlock => Self::InUse(dir.to_owned()),
            _ => Self::Directory {
                dir: dir.to_owned(),
                source,
            },
        }
    }
}

/// The store and the bodies, before they run.
pub(super) struct QueueStorage {
    pub(super) store: Store,
    pub(super) admin: StoreAdmin,
    stats: Arc<AsyncStats>,
    pub(super) bodies: Bodies,
    pub(super) documents: Arc<ApiDocuments>,
    /// Size in bytes of the store's volume.
    pub(super) volume_bytes: u64,
    store_worker: StoreWorker,
    bodies_worker: BodiesWorker,
    body_bytes: u64,
    effects: Effects,
    pub(super) budgets: Budgets,
    /// Names of peers that are running but unreachable.
    unreachable_peers: Option<watch::Receiver<Arc<[Arc<str>]>>>,
    /// True while this gateway leaves all calls to its peers.
    stands_aside: watch::Receiver<bool>,
    readiness_worker: ReadinessWorker,
    /// The control runtime, which reads the functions' documents in place of Raft's thread.
    control_runtime: Handle,
}

/// The parts of the gateway that the running queue uses.
pub(super) struct QueueContext {
    pub(super) gateway: Arc<Gateway>,
    /// One channel for each traffic thread.
    pub(super) delivery_senders: Vec<mpsc::UnboundedSender<Delivery>>,
    pub(super) readiness: Readiness,
    /// Keeps the gateway unready until the store's readiness is first decided.
    pub(super) blocker: ReadinessBlocker,
    /// The start of the shutdown, from which peers get the new deliveries.
    pub(super) leaving: drain::Watch,
    pub(super) shutdown: drain::Watch,
}

impl QueueStorage {
    /// Locks the store's directory, sizes the budgets by its volume, and connects the store and the
    /// body files to the peers. Nothing is replicated or delivered before [`Self::run`].
    pub(super) async fn open(
        config: &Config,
        dir: &Path,
        registry: &Arc<Registry>,
        peer_services: Option<&PeerServices>,
        instruments: &Instruments,
    ) -> io::Result<Self> {
        prepare_directory(dir).await?;
        warn_of_original_store(dir, &config.pod_name);
        let volume = Volume {
            dir: dir.to_owned(),
            limit: config.store_volume_bytes,
        };
        let volume_bytes = volume.size()?;
        let budgets = Budgets::new(config, Some(volume_bytes));

        let options = store_options(config, volume, &budgets, peer_services);
        let peers = options.peers.clone();
        let (store, store_worker, effects) = Store::new(options)?;
        let unreachable_peers = peer_services.and_then(PeerServices::unreached);
        let store = store.with_unreached(unreachable_peers.clone());

        let network = peer_services.map(PeerServices::network);
        let (bodies, bodies_worker) = Bodies::new(BodiesOptions {
            name: config.pod_name.as_str().into(),
            dir: dir.join(BODIES_DIR),
            quota: BODY_QUOTA_FACTOR * budgets.queue.total_bytes,
            store: store.clone(),
            client: network.map(PeerNetwork::client),
            peers,
        });

        if let Some(network) = network {
            serve_peers(network, &store, &bodies);
        }
        slimfaas_store::metrics::register(instruments, &store, &bodies);

        let registry = Arc::clone(registry);
        Ok(Self {
            admin: StoreAdmin::new(store.clone(), bodies.clone())?,
            documents: ApiDocuments::new(config, registry, store.clone(), budgets.process),
            readiness_worker: readiness_worker(store.clone(), peer_services),
            stats: Arc::new(AsyncStats::new(instruments)),
            store,
            bodies,
            volume_bytes,
            store_worker,
            bodies_worker,
            body_bytes: config.queue.body_bytes,
            effects,
            budgets,
            unreachable_peers,
            stands_aside: peer_services
                .and_then(PeerServices::stands_aside)
                .unwrap_or_else(|| always(false)),
            control_runtime: Handle::current(),
        })
    }

    /// Creates the intake for queued requests. `memory_bytes` is the limit of all bodies in memory.
    pub(super) fn intake(&self, memory_bytes: u64) -> QueueIntake {
        QueueIntake::new(
            self.store.clone(),
            self.bodies.clone(),
            self.budgets.queue,
            self.body_bytes,
            memory_bytes,
            Arc::clone(&self.stats),
        )
    }

    /// Runs the store and delivers queued requests until the shutdown. The store stops last, since
    /// all other tasks use it.
    pub(super) async fn run(self, context: QueueContext) {
        let Self { store, bodies, .. } = self;
        let registry = &context.gateway.registry;
        let (stop_sender, stop_receiver) = watch::channel(false);

        // 1. Start the store and the body files, and then the background tasks that use them.
        let mut tasks = JoinSet::new();
        tasks.spawn(
            self.bodies_worker
                .run(Box::pin(wait_for_stop(stop_receiver.clone()))),
        );
        tasks.spawn(run_store_once_peers_are_known(
            self.store_worker,
            self.readiness_worker.is_membership_known.clone(),
            stop_receiver,
        ));

        let readiness_task = self
            .readiness_worker
            .run(context.readiness, context.blocker);
        let mut background_tasks = queue::spawn_background_tasks(
            &mut tasks,
            &store,
            registry,
            &self.stats,
            &self.control_runtime,
        );
        background_tasks.extend([
            tasks.spawn(store_admin::run(self.admin)),
            tasks.spawn_on(self.documents.collect(), &self.control_runtime),
            tasks.spawn(log_unreached(self.unreachable_peers)),
            tasks.spawn(stand_aside_with_gateway(store.clone(), self.stands_aside)),
            tasks.spawn(readiness_task),
        ]);

        // 2. Deliver until the process ends, and store the results of the last deliveries.
        let worker = QueueWorker::new(QueueWorkerOptions {
            store,
            bodies: bodies.clone(),
            memory: Arc::clone(&context.gateway.body_memory),
            registry: Arc::clone(registry),
            wake: Arc::clone(&context.gateway.wake),
            cores: context.delivery_senders,
            stats: self.stats,
        });
        let delivering = worker.run(self.effects, context.leaving, context.shutdown);
        supervise_during(&mut tasks, delivering).await;

        // 3. Hand over the bodies that the remaining nodes lack.
        supervise_during(&mut tasks, bodies.hand_over(HAND_OVER_TIMEOUT)).await;

        // 4. Stop the store gracefully. The background tasks never end by themselves.
        stop_sender.send_replace(true);
        for task in background_tasks {
            task.abort();
        }
        while let Some(result) = tasks.join_next().await {
            workers::unless_panicked(result);
        }
    }
}

/// Returns the options of a store on `volume`. Without peers, the store is a Raft cluster of one.
fn store_options(
    config: &Config,
    volume: Volume,
    budgets: &Budgets,
    peer_services: Option<&PeerServices>,
) -> StoreOptions {
    // The configuration can hold the cluster version back, but not raise it beyond this release.
    let version_max = config
        .store_version_max
        .unwrap_or(VERSION_MAX)
        .min(VERSION_MAX);

    let mut options = StoreOptions {
        // In local mode a long downtime is normal, and the clock is synchronized long before the
        // gateway starts.
        trusts_clock_at_start: config.orchestrator == OrchestratorConfig::Local,
        budget: budgets.store,
        quota: Some(budgets.queue),
        version_max,
        ..StoreOptions::alone(&config.pod_name, Storage::Volume(volume))
    };

    // A single node bootstraps at once. With peer discovery, it first waits for peers to appear.
    if let Some(peer_services) = peer_services {
        options.peers = peer_services.membership();
        options.desired = peer_services.desired();
        options.transport = Arc::new(peer_services.network().client());
        options.bootstrap_after = PEER_DISCOVERY_WAIT;
    }
    options
}

/// Leaves queued requests to the peers while they get all other calls. Never returns.
async fn stand_aside_with_gateway(store: Store, mut stands_aside: watch::Receiver<bool>) {
    loop {
        workers::wait_or_pending(&mut stands_aside, |is_aside| *is_aside).await;
        store.stand_aside();

        workers::wait_or_pending(&mut stands_aside, |is_aside| !*is_aside).await;
        store.resume();
    }
}

fn readiness_worker(store: Store, peer_services: Option<&PeerServices>) -> ReadinessWorker {
    ReadinessWorker {
        store,
        peers: peer_services.map_or_else(|| always(Arc::from([])), PeerServices::membership),
        is_membership_known: peer_services
            .map_or_else(|| always(true), PeerServices::is_membership_known),
        are_peers_probed: peer_services.and_then(PeerServices::unreached).is_some(),
    }
}

/// Lets peers replicate the log and the body files.
fn serve_peers(network: &PeerNetwork, store: &Store, bodies: &Bodies) {
    network.register(CallKind::BodyWrite, bodies.writes());
    network.register(CallKind::BodyRead, bodies.reads());
    network.register(CallKind::Raft, Arc::new(store.clone()));
    network.register(CallKind::Snapshot, Arc::new(store.clone()));
}

/// Locks the store of a stopped gateway, to administer its files without running it.
///
/// # Errors
///
/// Fails if the directory is unusable or in use.
pub async fn open_offline_store(
    config: &Config,
    dir: PathBuf,
) -> Result<StoreAdmin, AsynchronousError> {
    let registry = Registry::new(&config.namespace);
    let opened = QueueStorage::open(config, &dir, &registry, None, &Instruments::default())
        .await
        .map_err(|source| AsynchronousError::of(&dir, source))?;
    Ok(opened.admin.offline(opened.store_worker))
}

/// Creates the store's directory, or restricts an existing one. Only a missing directory prevents
/// the start.
async fn prepare_directory(dir: &Path) -> io::Result<()> {
    if !dir.is_dir() {
        return filesystem::create_private_dir(dir);
    }
    let path = dir.to_owned();
    let restricted = tokio::task::spawn_blocking(move || filesystem::create_private_dir(&path));
    if let Ok(Ok(Err(error))) = tokio::time::timeout(RESTRICT_TIMEOUT, restricted).await {
        tracing::warn!(
            %error,
            "failed to restrict the store's directory; other users may list its files"
        );
    }
    Ok(())
}

/// Warns if SlimFaas (.NET) has left its store on the volume, in a directory named after the pod.
fn warn_of_original_store(dir: &Path, pod_name: &str) {
    let original = dir.join(pod_name);
    let has_files = std::fs::read_dir(&original).is_ok_and(|mut files| files.next().is_some());
    if has_files {
        tracing::warn!(
            directory = %original.display(),
            "found a store of SlimFaas (.NET); its queued requests and jobs are not imported, and \
             it still takes space on the volume: delete it once it is no longer needed"
        );
    }
}

/// Does `work`, and panics at once if one of the `tasks` does.
async fn supervise_during(tasks: &mut JoinSet<()>, work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            () = &mut work => return,
            Some(result) = tasks.join_next() => drop(workers::unless_panicked(result)),
        }
    }
}

async fn wait_for_stop(mut stopped: watch::Receiver<bool>) {
    // A dropped sender is a stop too.
    let _ = stopped.wait_for(|stopped| *stopped).await;
}

/// Runs the store once the peers are known: before that, it would bootstrap a cluster of its own.
async fn run_store_once_peers_are_known(
    worker: StoreWorker,
    mut is_membership_known: watch::Receiver<bool>,
    stopped: watch::Receiver<bool>,
) {
    tokio::select! {
        biased;
        () = wait_for_stop(stopped.clone()) => {}
        _known_or_gone = is_membership_known.wait_for(|is_known| *is_known) => {}
    }
    worker.run(Box::pin(wait_for_stop(stopped))).await;
}

/// A channel of deliveries for each core.
pub(super) fn delivery_channels(
    cores: usize,
) -> (Vec<mpsc::UnboundedSender<Delivery>>, Vec<Deliveries>) {
    (0..cores).map(|_| mpsc::unbounded_channel()).unzip()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_for_metrics_give_up_while_the_disk_hangs() {
        let dir = tempfile::tempdir().unwrap();
        let (store, ..) = Store::new(StoreOptions::alone(
            "a",
            Storage::Volume(Volume::at(dir.path())),
        ))
        .unwrap();
        let (_disk, hanging) = std::sync::mpsc::channel::<()>();
        let read = tokio::task::spawn_blocking(move || store.try_read(move |_| Ok(hanging.recv())));
        assert_eq!(read.await.unwrap(), None);
    }
}
