//! Opens and runs what asynchronous calls need: the store, the bodies, and the queue's worker.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::{ClusterSource, Config};
use slimfaas_model::peer::DesiredNodes;
use slimfaas_peer::{CallKind, PeerNetwork};
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::{drain, workers};
use slimfaas_proxy::Gateway;
use slimfaas_proxy::queued::{Deliveries, Delivery};
use slimfaas_registry::Registry;
use slimfaas_registry::wake::Wake;
use slimfaas_store::bodies::{Bodies, BodiesOptions, BodiesWorker};
use slimfaas_store::state::version::VERSION_MAX;
use slimfaas_store::volume::Volume;
use slimfaas_store::{Effects, Storage, Store, StoreAdmin, StoreOptions, StoreWorker, filesystem};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::app::budgets::Budgets;
use crate::app::peers::Channel;
use crate::app::readiness::ReadinessWorker;
use crate::app::source::always;
use crate::openapi::ApiDocuments;
use crate::queue::intake::QueueIntake;
use crate::queue::stats::AsyncStats;
use crate::queue::worker::QueueWorker;
use crate::queue::{cron, evictions, removed};
use crate::store_admin;

/// Time with an empty peer list after which a gateway without a log assumes that it is alone.
const ALONE_AFTER: Duration = Duration::from_secs(2);

/// Maximum wait at shutdown for peers to fetch body files from this gateway.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum wait at startup to restrict the permissions of the store's directory, as the disk may
/// hang.
const RESTRICT_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Another process has locked the directory with this path.
    #[error(
        "{0} is in use by another process: stop it, or set SlimFaas__Store__Directory to another directory"
    )]
    InUse(PathBuf),
}

impl AsynchronousError {
    fn of(dir: &Path, source: io::Error) -> Self {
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
pub(super) struct Asynchronous {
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
    /// True if the peers are known. `None`: there are none.
    listed: Option<watch::Receiver<bool>>,
    /// Names of peers that are running but unreachable.
    unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>,
    readiness_worker: ReadinessWorker,
    /// The control runtime, which reads the functions' documents in place of Raft's thread.
    control: Handle,
}

impl Asynchronous {
    pub(super) async fn open(
        config: &Config,
        dir: PathBuf,
        registry: &Arc<Registry>,
        channel: Option<&Channel>,
        instruments: &Instruments,
    ) -> Result<Self, AsynchronousError> {
        let unusable = |source| AsynchronousError::of(&dir, source);
        prepare_directory(&dir).await.map_err(unusable)?;
        let node = channel.map(Channel::node);
        let peers = channel.map_or_else(|| always(Arc::from([])), Channel::membership);
        let desired = channel.map_or_else(|| always(DesiredNodes::default()), Channel::desired);
        let volume = Volume {
            dir: dir.clone(),
            limit: config.store_volume_bytes,
        };
        let volume_bytes = volume.size().map_err(unusable)?;
        let budgets = Budgets::new(config, Some(volume_bytes));
        let mut options = StoreOptions {
            peers: peers.clone(),
            desired,
            // A laptop's gateway is stopped for the night, and its clock is right long before it
            // starts.
            trusts_clock_at_start: config.cluster == ClusterSource::Local,
            budget: budgets.store,
            quota: Some(budgets.queue),
            version_max: config
                .store_version_max
                .unwrap_or(VERSION_MAX)
                .min(VERSION_MAX),
            ..StoreOptions::alone(&config.pod_name, Storage::Volume(volume))
        };
        if let Some(node) = node {
            (options.transport, options.bootstrap_after) = (Arc::new(node.client()), ALONE_AFTER);
        }
        let (store, store_worker, effects) = Store::new(options).map_err(unusable)?;
        let unreached = channel.and_then(Channel::unreached);
        let store = store.with_unreached(unreached.clone());
        let (bodies, bodies_worker) = Bodies::new(BodiesOptions {
            name: config.pod_name.as_str().into(),
            dir: dir.join(BODIES_DIR),
            quota: 2 * budgets.queue.total_bytes,
            store: store.clone(),
            client: node.map(PeerNetwork::client),
            peers: peers.clone(),
        });
        if let Some(node) = node {
            node.register(CallKind::BodyWrite, bodies.writes());
            node.register(CallKind::BodyRead, bodies.reads());
            for kind in [CallKind::Raft, CallKind::Snapshot] {
                node.register(kind, Arc::new(store.clone()));
            }
        }
        let body_bytes = config.queue.body_bytes;
        let listed = channel.map(Channel::is_listed);
        slimfaas_store::metrics::register(instruments, &store, &bodies);
        let stats = Arc::new(AsyncStats::new(instruments));
        let readiness_worker = ReadinessWorker::new(store.clone(), channel);
        let documents =
            ApiDocuments::new(config, Arc::clone(registry), store.clone(), budgets.process);
        Ok(Self {
            admin: StoreAdmin::new(store.clone(), bodies.clone()).map_err(unusable)?,
            store,
            stats,
            bodies,
            documents,
            volume_bytes,
            store_worker,
            bodies_worker,
            body_bytes,
            effects,
            budgets,
            listed,
            unreached,
            readiness_worker,
            control: Handle::current(),
        })
    }

    /// Creates the intake for queued requests. `memory_bytes` is the limit of all bodies in memory.
    pub(super) fn intake(&self, memory_bytes: u64) -> QueueIntake {
        let (store, bodies, stats) = (
            self.store.clone(),
            self.bodies.clone(),
            Arc::clone(&self.stats),
        );
        QueueIntake::new(
            store,
            bodies,
            self.budgets.queue,
            self.body_bytes,
            memory_bytes,
            stats,
        )
    }

    /// Stores and delivers until `end`. `leaving` is the end of the traffic; `blocker` keeps the
    /// gateway unready at first.
    pub(super) async fn run(
        self,
        gateway: Arc<Gateway>,
        wake: Arc<dyn Wake>,
        cores: Vec<mpsc::UnboundedSender<Delivery>>,
        (readiness, blocker): (Readiness, ReadinessBlocker),
        leaving: drain::Watch,
        end: drain::Watch,
    ) {
        let Self {
            store,
            stats,
            bodies,
            documents,
            store_worker,
            bodies_worker,
            effects,
            listed,
            ..
        } = self;
        let (registry, memory) = (
            Arc::clone(&gateway.registry),
            Arc::clone(&gateway.body_memory),
        );
        let (stop, stopped) = watch::channel(false);

        // 1. Start the storage, and what only depends on it.
        let mut tasks = JoinSet::new();
        tasks.spawn(bodies_worker.run(wait_for_stop(stopped.clone())));
        tasks.spawn(run_store(store_worker, listed, stopped));
        let dependents = [
            tasks.spawn(store_admin::run(self.admin)),
            tasks.spawn_on(documents.collect(), &self.control),
            tasks.spawn(evictions::run(store.clone())),
            tasks.spawn(removed::run(store.clone(), Arc::clone(&registry))),
            tasks.spawn_on(
                cron::run(store.clone(), Arc::clone(&registry), Arc::clone(&stats)),
                &self.control,
            ),
            tasks.spawn(log_unreached(self.unreached)),
            tasks.spawn(self.readiness_worker.run(readiness, blocker)),
        ];

        // 2. Deliver until the process ends, and store the results of the last deliveries.
        let worker = QueueWorker::new(store, bodies.clone(), memory, registry, wake, cores, stats);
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

/// Locks the store of a stopped gateway, to administer its files without running it.
///
/// # Errors
///
/// Fails if the directory is unusable or in use.
pub async fn open_offline_store(
    config: &Config,
    dir: PathBuf,
) -> Result<StoreAdmin, AsynchronousError> {
    let opened = Asynchronous::open(
        config,
        dir,
        &Registry::new(&config.namespace),
        None,
        &Instruments::default(),
    )
    .await?;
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
        tracing::warn!(%error, "failed to restrict the store's directory; other users may list its files");
    }
    Ok(())
}

/// Logs each gateway that becomes unreachable while it runs.
async fn log_unreached(unreached: Option<watch::Receiver<Arc<[Arc<str>]>>>) {
    let Some(mut unreached) = unreached else {
        return;
    };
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
        workers::changed_or_pending(&mut unreached).await;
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
async fn run_store(
    worker: StoreWorker,
    listed: Option<watch::Receiver<bool>>,
    stopped: watch::Receiver<bool>,
) {
    if let Some(mut listed) = listed {
        tokio::select! {
            biased;
            () = wait_for_stop(stopped.clone()) => {}
            _known_or_gone = listed.wait_for(|listed| *listed) => {}
        }
    }
    worker.run(wait_for_stop(stopped)).await;
}

/// A channel of deliveries for each core.
pub(super) fn channels(cores: usize) -> (Vec<mpsc::UnboundedSender<Delivery>>, Vec<Deliveries>) {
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
