//! The composition root: `build` creates all parts and binds ports, `run` starts the parts and
//! stops them in order.

mod asynchronous;
mod backlog;
mod budgets;
mod dashboard;
mod history;
mod jobs;
mod peers;
mod readiness;
pub mod source;
mod store_record;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use futures::FutureExt;
use slimfaas_config::{ClusterSource, Config, Limits};
use slimfaas_model::callback::CallbackNetworks;
use slimfaas_orchestrator::logs::{self, LogStreamer};
use slimfaas_peer::BindError;
use slimfaas_platform::drain;
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::net;
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::resources::{ProcessResources, fit_allocator};
use slimfaas_platform::workers::{RuntimeThread, Workers};
use slimfaas_proxy::budget::body::BodyMemory;
use slimfaas_proxy::events::{Events, EventsError};
use slimfaas_proxy::queued::{Deliveries, Intake};
use slimfaas_proxy::{
    Admission, Gateway, OriginPolicy, ProxyWarnings, ServicePorts, TrafficStats, run_core,
};
use slimfaas_registry::Registry;
use slimfaas_registry::wake::Wake;
use slimfaas_scaler::scraper::{Scraper, ScraperOptions};
use slimfaas_scaler::{Authority, Scaler, WakeHandle};
use slimfaas_telemetry::otlp::TargetError;
use slimfaas_telemetry::{Telemetry, log};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot, watch};

use crate::api::dead_letters::DeadLetterRetention;
use crate::api::stream::StatusWorker;
use crate::api::token::RoleTokens;
use crate::api::{Api, BlockingWork};
use crate::app::asynchronous::{Asynchronous, channels};
pub use crate::app::asynchronous::{AsynchronousError, open_offline_store};
use crate::app::backlog::StoreBacklog;
use crate::app::budgets::Budgets;
use crate::app::peers::Channel;
use crate::app::source::FunctionSource;
use crate::history::History;

/// A gateway that is ready to run.
pub struct App {
    config: Config,
    gateway: Arc<Gateway>,
    listeners: Vec<Vec<std::net::TcpListener>>,
    addresses: Vec<SocketAddr>,
    dashboard: Option<SocketAddr>,
    tokens: RoleTokens,
    scaler: Scaler,
    scraper: Scraper,
    source: FunctionSource,
    channel: Option<Channel>,
    wake: Arc<dyn Wake>,
    asynchronous: Option<Asynchronous>,
    history: Arc<History>,
    status: StatusWorker,
    jobs: Option<jobs::JobsWorker>,
    log_streamer: LogStreamer,
    readiness: Readiness,
    telemetry: Telemetry,
}

/// The reason why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// An HTTP port cannot be bound.
    #[error("cannot listen on {address}: {source} (check whether another process uses the port)")]
    Listen {
        /// The address to listen on.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The peer port cannot be set up.
    #[error(transparent)]
    Peers(#[from] BindError),
    /// The directory for event bodies is unusable.
    #[error(transparent)]
    Events(#[from] EventsError),
    /// The store's directory is unusable.
    #[error(transparent)]
    Asynchronous(#[from] AsynchronousError),
    /// An OTLP endpoint is unusable.
    #[error(transparent)]
    Telemetry(#[from] TargetError),
}

impl App {
    /// Binds all ports on all cores, and locks the store's directory.
    ///
    /// # Errors
    ///
    /// Fails if a port, a directory or a telemetry endpoint is unusable. The store's files are
    /// opened later.
    #[expect(
        clippy::too_many_lines,
        reason = "it lists all parts in the order in which they need each other"
    )]
    pub async fn build(mut config: Config, source: FunctionSource) -> Result<Self, BuildError> {
        let (mut listeners, addresses) = bind(&config)?;
        config.listen.ports = addresses.iter().map(SocketAddr::port).collect();
        let dashboard = dashboard::bind(&config)?;
        let dashboard_address = dashboard
            .as_ref()
            .and_then(|listener| listener.local_addr().ok());
        // One core is enough for the dashboard's few users.
        listeners[0].extend(dashboard);
        let registry = Arc::clone(&source.registry);
        let Budgets {
            memory, process, ..
        } = Budgets::new(&config, None);
        let functions = Arc::clone(&registry);
        let exists = move |id: &_| functions.view().function(id).is_some();
        let telemetry = Telemetry::start(&config, memory, process.telemetry, exists)?;
        let instruments = &telemetry.metrics.instruments();
        let stats = TrafficStats::register(instruments);
        slimfaas_registry::metrics::register(instruments, &registry);
        let readiness = Readiness::default();
        let wake = WakeHandle::default();
        let bind = |peers| Channel::bind(&config, peers, &registry, instruments, wake.clone());
        let channel = source.peers.as_ref().map(bind).transpose()?;
        if source.identities.is_some() {
            slimfaas_registry::metrics::register_identity(instruments, &registry);
        }
        let asynchronous = open_store(&config, &registry, channel.as_ref(), instruments).await?;
        let budgets = asynchronous
            .as_ref()
            .map_or_else(|| Budgets::new(&config, None), |opened| opened.budgets);
        budgets.log();
        fit_allocator(budgets.memory);
        let (admission, limits) = admission(&config, budgets.process.connections, instruments);
        let history = History::new(&registry, budgets.process.history);
        instruments.observe(Arc::clone(&history)).value(
            "slimfaas_history_bytes",
            "Memory of the history of functions; the oldest entries are removed at 8 MiB.",
            |history| history.bytes(),
        );
        let authority = channel
            .as_ref()
            .map_or_else(Authority::sole, Channel::authority);
        let scraping = ScraperOptions {
            namespace: config.namespace.as_str().into(),
            interval: config.scrape_interval,
            sample_bytes: budgets.process.samples,
            allows_loopback: config.cluster != ClusterSource::Kubernetes,
        };
        let scraper = Scraper::new(
            Arc::clone(&registry),
            authority.clone(),
            wake.clone(),
            scraping,
        );
        let scaler = Scaler::new(
            Arc::clone(&registry),
            Arc::clone(&source.cluster),
            Arc::new(history::ScaleLog {
                registry: Arc::clone(&registry),
                history: Arc::clone(&history),
            }),
            authority,
            wake.clone(),
            config.awake_when_never_called,
        );
        let wake: Arc<dyn Wake> = Arc::new(wake);
        let BodyBuffers {
            memory: body_memory,
            events,
            intake,
        } = BodyBuffers::open(&config, &budgets, asynchronous.as_ref(), instruments)?;
        let tracer = telemetry.tracer.clone();
        let jobs = jobs::open(
            &config,
            &source,
            asynchronous.as_ref(),
            instruments,
            tracer.as_ref(),
        );
        let (logs, log_streamer) = logs::channel();
        let (stream, status) = dashboard::status(
            &config,
            &source,
            channel.as_ref(),
            &history,
            asynchronous.as_ref(),
            jobs.as_ref(),
            instruments,
        );
        let tokens = RoleTokens::load(&config);
        let api = Api {
            tokens: tokens.clone(),
            registry: Arc::clone(&registry),
            history: Arc::clone(&history),
            cluster: Arc::clone(&source.cluster),
            wake: Arc::clone(&wake),
            has_pages: config.dashboard.is_enabled,
            stream,
            readiness: readiness.clone(),
            metrics: Arc::clone(&telemetry.metrics),
            scrapes: BlockingWork::new(Handle::current(), 1),
            reads: BlockingWork::new(Handle::current(), READS_MAX),
            scaler: scaler.wake_handle(),
            store: asynchronous
                .as_ref()
                .map(|asynchronous| asynchronous.store.clone()),
            store_admin: asynchronous
                .as_ref()
                .map(|asynchronous| asynchronous.admin.clone()),
            jobs: jobs.clone(),
            documents: asynchronous
                .as_ref()
                .map(|asynchronous| Arc::clone(&asynchronous.documents)),
            merges: BlockingWork::new(Handle::current(), 1),
            samples: scraper.reader(),
            queries: BlockingWork::new(Handle::current(), 1),
            retention: DeadLetterRetention::of(&config),
            bodies: asynchronous
                .as_ref()
                .map(|asynchronous| asynchronous.bodies.clone()),
            logs,
        };
        let jobs = jobs.map(|jobs| jobs::JobsWorker::new(jobs, Arc::clone(&wake)));
        let gateway = Arc::new(Gateway {
            admission,
            registry,
            callers: Arc::clone(&source.callers),
            identities: source.identities.clone(),
            wake: Arc::clone(&wake),
            own: Arc::new(api),
            intake,
            identity_headers: config.identity_headers.clone(),
            callback_networks: (config.callback_networks.clone()).unwrap_or_else(|| {
                CallbackNetworks::default_for(config.cluster == ClusterSource::Local)
            }),
            events,
            body_memory,
            connector: Arc::new(UpstreamConnector::new(config.skips_tls_verification)),
            origin_policy: OriginPolicy::new(&config),
            fast_path: config.fast_path,
            guarded_port: dashboard_address
                .map(|address| (address.port(), dashboard::guard(&config, &tokens))),
            limits,
            h2_windows: Arc::new(Semaphore::new(budgets.process.wide_windows)),
            trusted_proxies: config.trusted_proxies.clone(),
            proxy_warnings: ProxyWarnings::new(Arc::clone(&source.cluster)),
            hides_private: config.hides_private,
            stats,
            tracer,
            leaving: AtomicBool::new(false),
        });
        Ok(Self {
            config,
            gateway,
            listeners,
            addresses,
            dashboard: dashboard_address,
            tokens,
            scaler,
            scraper,
            source,
            channel,
            wake,
            asynchronous,
            history,
            status,
            jobs,
            log_streamer,
            readiness,
            telemetry,
        })
    }

    /// The addresses it listens on, with the actual ports.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// A link to the dashboard with the administrator's token, for this machine's user. `None`:
    /// there is no dashboard.
    pub fn dashboard_link(&self) -> Option<String> {
        self.dashboard
            .map(|address| dashboard::link(address, self.tokens.admin.as_deref()))
    }

    /// Serves until `termination` resolves with a reason. Stops traffic first, then everything it
    /// depends on. Returns whether requests were aborted.
    ///
    /// # Errors
    ///
    /// Fails if a worker or a traffic thread fails.
    #[expect(
        clippy::too_many_lines,
        reason = "it lists all workers, and the order in which they stop"
    )]
    pub async fn run(self, termination: impl Future<Output = &'static str>) -> io::Result<bool> {
        // Raft must meet its timeouts, so it shares no thread with work whose cost functions can
        // choose.
        let raft_thread = RuntimeThread::start("raft").await?;
        let trigger_thread = RuntimeThread::start("triggers").await?;
        let (traffic, traffic_watch) = drain::channel();
        let (control, control_watch) = drain::channel();
        // Stopped last, since all other parts may still call peers.
        let (peers, peers_watch) = drain::channel();
        let mut channel = Workers::default();
        match self.channel {
            Some(peers) => channel.spawn_on(&raft_thread, "peers", peers.run(peers_watch)),
            None => drop(peers_watch),
        }
        let mut workers = Workers::default();
        workers.spawn(
            "cluster",
            (self.source.worker)(self.readiness.clone(), control_watch.named("cluster")).map(Ok),
        );
        if let Some(changes) = self.source.dependency_changes {
            let forward = forward_changes(
                changes,
                self.scaler.wake_handle(),
                control_watch.named("dependencies"),
            );
            workers.spawn("dependencies", forward.map(Ok));
        }
        for token in self.tokens.iter() {
            workers.spawn(
                "tokens",
                Arc::clone(token)
                    .follow(control_watch.named("tokens"))
                    .map(Ok),
            );
        }
        let store = self
            .asynchronous
            .as_ref()
            .map(|asynchronous| asynchronous.store.clone());
        if let Some((store, led)) = store.clone().zip(self.source.led_store) {
            workers.spawn(
                "store-record",
                store_record::run(store, led, control_watch.named("store-record")).map(Ok),
            );
        }
        let grace = self.source.grace_period;
        let backlog = store
            .clone()
            .map(|store| StoreBacklog::new(&self.config, grace, store, &self.gateway.registry));
        let (cluster, dir) = (self.source.cluster, self.config.store_directory.clone());
        let history = self
            .history
            .run(cluster, store, dir, control_watch.named("history"));
        workers.spawn("history", history.map(Ok));
        // Streams that would never end by themselves end with the traffic.
        workers.spawn(
            "status",
            self.status.run(traffic_watch.named("status")).map(Ok),
        );
        workers.spawn(
            "logs",
            self.log_streamer.run(traffic_watch.named("logs")).map(Ok),
        );
        let (senders, deliveries) = channels(self.listeners.len());
        if let Some(asynchronous) = self.asynchronous {
            let (leaving, end) = (traffic_watch.named("queue"), control_watch.named("queue"));
            let readiness = (
                self.readiness.clone(),
                self.readiness.block(readiness::BLOCKER),
            );
            let queue = asynchronous.run(
                Arc::clone(&self.gateway),
                self.wake,
                senders,
                readiness,
                leaving,
                end,
            );
            workers.spawn_on(&raft_thread, "queue", queue.map(Ok));
        }
        if let Some(jobs) = self.jobs {
            workers.spawn("jobs", jobs.run(control_watch.named("jobs")).map(Ok));
        }
        workers.spawn(
            "scaler",
            self.scaler
                .run(signaled(control_watch.named("scaler")))
                .map(Ok),
        );
        let triggers = self.scraper.run(signaled(control_watch.named("triggers")));
        workers.spawn_on(&trigger_thread, "triggers", triggers.map(Ok));
        drop(control_watch);
        let mut cores = spawn_cores(
            self.listeners,
            self.config.listen.address,
            deliveries,
            &self.gateway,
            &traffic_watch,
        )?;
        drop(traffic_watch);

        let (reason, failure) = tokio::select! {
            biased; // during a requested shutdown, failures do not matter
            signal = termination => (signal.to_owned(), None),
            failure = cores.failed() => (failure.to_string(), Some(failure.to_string())),
            failure = workers.failed() => (failure.to_string(), Some(failure.to_string())),
            failure = channel.failed() => (failure.to_string(), Some(failure.to_string())),
        };
        let Config {
            drain_delay,
            drain_timeout,
            ..
        } = self.config;
        tracing::info!(reason, delay = ?drain_delay, timeout = ?drain_timeout, "shutting down; draining requests");
        // After a failure, the process is restarted on the same volume.
        let backlog = backlog.filter(|_| failure.is_none());
        let _draining =
            announce_shutdown(&self.gateway, &self.readiness, backlog, drain_delay).await;
        let cut = traffic.drain(drain_timeout).await;
        if cut {
            tracing::warn!("drain timeout exceeded; aborted in-flight requests");
        }
        control.drain(drain_timeout).await;
        let late = workers.join(WORKERS_END).await;
        tokio::join!(peers.drain(PEERS_DRAIN), self.telemetry.flush());
        let late = late
            .or(channel.join(PEERS_DRAIN).await)
            .or(cores.join(CORES_END).await);
        raft_thread.stop().await;
        match failure.or(late.map(|failure| failure.to_string())) {
            None => Ok(cut),
            Some(failure) => Err(io::Error::other(failure)),
        }
    }
}

/// Installs the process-wide logger of gateways; call it once.
///
/// # Errors
///
/// Fails if the log filter or the OTLP endpoint for logs is unusable.
pub fn start_log(config: &Config) -> Result<(), log::LogError> {
    log::start_exported(config, Budgets::new(config, None).process.telemetry)
}

/// Creates the store. Returns `None` if none is configured.
async fn open_store(
    config: &Config,
    registry: &Arc<Registry>,
    channel: Option<&Channel>,
    instruments: &Instruments,
) -> Result<Option<Asynchronous>, BuildError> {
    let Some(dir) = config.store_directory.clone() else {
        return Ok(None);
    };
    let asynchronous = Asynchronous::open(config, dir, registry, channel, instruments).await?;
    let documents = Arc::clone(&asynchronous.documents);
    instruments.budget("api_documents", move || documents.budget());
    Ok(Some(asynchronous))
}

/// The part of the shutdown during which the gateway still accepts connections.
async fn announce_shutdown(
    gateway: &Gateway,
    readiness: &Readiness,
    backlog: Option<StoreBacklog>,
    delay: Duration,
) -> ReadinessBlocker {
    if let Some(backlog) = &backlog {
        backlog.deliver_last_copy().await;
    }
    let draining = readiness.block("the process to end");
    // Load balancers must notice the shutdown before connections are refused.
    gateway.leaving.store(true, Ordering::Relaxed);
    tokio::time::sleep(delay).await;
    // Before the drain, which may last until SIGKILL.
    if let Some(backlog) = &backlog {
        backlog.log().await;
    }
    draining
}

async fn signaled(mut end: drain::Watch) {
    end.signaled().await;
}

/// Notifies the scaler of each change until `end`.
async fn forward_changes(
    mut changes: watch::Receiver<u64>,
    wake: WakeHandle,
    mut end: drain::Watch,
) {
    let forward = async {
        while changes.changed().await.is_ok() {
            wake.dependencies_changed()
        }
    };
    tokio::select! {
        biased; // no function is woken during shutdown
        () = end.signaled() => {}
        () = forward => {}
    }
}

/// Everything that buffers request bodies.
struct BodyBuffers {
    memory: Arc<BodyMemory>,
    events: Arc<Events>,
    intake: Option<Arc<dyn Intake>>,
}

impl BodyBuffers {
    /// Opens the buffers and registers their metrics.
    fn open(
        config: &Config,
        budgets: &Budgets,
        asynchronous: Option<&Asynchronous>,
        instruments: &Instruments,
    ) -> Result<Self, BuildError> {
        let memory = Arc::new(BodyMemory::new(budgets.process.body_memory));
        let shown = Arc::clone(&memory);
        instruments.budget("body_memory", move || shown.state());
        let events = Arc::new(Events::open(
            config,
            &budgets.process,
            budgets.store.reserve,
            instruments,
        )?);
        let shown = Arc::clone(&events);
        let files = move || shown.files();
        let help = "Bodies of events in files.";
        instruments
            .observe(files.clone())
            .value("slimfaas_event_body_file_bytes", help, |it| it().used);
        instruments.budget("event_files", files);
        let Some(asynchronous) = asynchronous else {
            return Ok(Self {
                memory,
                events,
                intake: None,
            });
        };
        let intake = asynchronous.intake(memory.limit());
        let shown = intake.clone();
        instruments.budget("uploads", move || shown.uploading());
        Ok(Self {
            memory,
            events,
            intake: Some(Arc::new(intake)),
        })
    }
}

/// Creates the budget of `connections`, and the limits that depend on it.
fn admission(config: &Config, connections: u64, instruments: &Instruments) -> (Admission, Limits) {
    let admission = Admission::new(connections);
    let (open, reserve) = (admission.clone(), admission.clone());
    instruments.budget("connections", move || open.state());
    instruments.budget("reserved_connections", move || reserve.reserve_state());
    let mut limits = config.limits.clone();
    // A function that does not start must not use up all connections.
    limits.waiting_per_function = limits
        .waiting_per_function
        .min(u32::try_from(connections / 2).unwrap_or(u32::MAX));
    (admission, limits)
}

/// Threads that read the store for the gateway's own routes.
const READS_MAX: usize = 2;

/// Shutdown timeout for workers to hand over body files, leave the cluster, and stop local
/// processes.
const WORKERS_END: Duration = Duration::from_secs(60);

/// Shutdown timeout for traffic threads after their connections have closed.
const CORES_END: Duration = Duration::from_secs(2);

/// Drain timeout for in-flight RPCs between peers.
const PEERS_DRAIN: Duration = Duration::from_secs(2);

fn bind(config: &Config) -> Result<(Vec<Vec<std::net::TcpListener>>, Vec<SocketAddr>), BuildError> {
    let mut cores: Vec<Vec<std::net::TcpListener>> =
        (0..config.traffic_threads).map(|_| Vec::new()).collect();
    let mut addresses = Vec::new();
    for wanted in config.listen.addresses() {
        net::check_unused(wanted).map_err(|source| BuildError::Listen {
            address: wanted,
            source,
        })?;
        let mut address = wanted;
        for core in &mut cores {
            let listener = listen(config, address)?;
            // With port 0, the first core determines the port.
            address = listener
                .local_addr()
                .map_err(|source| BuildError::Listen { address, source })?;
            core.push(listener);
        }
        addresses.push(address);
    }
    Ok((cores, addresses))
}

fn listen(config: &Config, address: SocketAddr) -> Result<std::net::TcpListener, BuildError> {
    net::listen_for_clients(
        address,
        config.limits.response_rate_grace,
        config.cluster == ClusterSource::Kubernetes,
    )
    .map_err(|source| BuildError::Listen { address, source })
}

fn spawn_cores(
    listeners: Vec<Vec<std::net::TcpListener>>,
    address: IpAddr,
    deliveries: Vec<Deliveries>,
    gateway: &Arc<Gateway>,
    drain: &drain::Watch,
) -> io::Result<Workers> {
    // Idle connections take memory too, most of all with TLS.
    let idle_upstream_max = ProcessResources::of_process()
        .idle_upstream_max()
        .min(gateway.admission.state().limit);
    let idle_upstream_max =
        usize::try_from(idle_upstream_max).unwrap_or(usize::MAX) / listeners.len().max(1);
    let (mut cores, count) = (Workers::default(), listeners.len());
    for (core, (listeners, deliveries)) in listeners.into_iter().zip(deliveries).enumerate() {
        let name = format!("traffic-{core}");
        let (gateway, drain) = (Arc::clone(gateway), drain.named(&name));
        let (ended, end) = oneshot::channel();
        thread::Builder::new().name(name.clone()).spawn(move || {
            let ports = ServicePorts {
                address,
                core,
                cores: count,
            };
            let _gone = ended
                .send(run_core(
                    listeners,
                    ports,
                    gateway,
                    idle_upstream_max,
                    deliveries,
                    drain,
                ))
                .is_err();
        })?;
        let panicked = |_dropped| Err(io::Error::other("the thread panicked"));
        cores.spawn(name, async move { end.await.unwrap_or_else(panicked) });
    }
    Ok(cores)
}
