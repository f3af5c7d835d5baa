//! The composition root: `build` creates all parts and binds ports, `run` starts the parts and
//! stops them in order.
//!
//! [`source`] creates the orchestrator, and `budgets` sizes the parts. `asynchronous`, `jobs` and
//! `dashboard` connect the parts of one feature each. `shutdown` owns the tasks.

mod asynchronous;
mod budgets;
mod dashboard;
mod jobs;
mod shutdown;
pub mod source;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{io, thread};

use futures::future::BoxFuture;
use slimfaas_admin::{
    Api, ApiThreads, ClickLimit, History, RoleTokens, StatusPeers, StatusWorker, dashboard_link,
    job_log_readers,
};
use slimfaas_config::{Config, Limits, OrchestratorConfig};
use slimfaas_coordination::{PeerServices, SleepRequests};
use slimfaas_dispatch::backlog::StoreBacklog;
use slimfaas_dispatch::jobs::worker::JobsWorker;
use slimfaas_dispatch::queue::deleted_namespaces;
use slimfaas_model::access::callback::CallbackNetworks;
use slimfaas_orchestrator::logs::{self, LogStreamer};
use slimfaas_peer::BindError;
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::net::upstream::UpstreamConnector;
use slimfaas_platform::readiness::Readiness;
use slimfaas_platform::resources::{ProcessResources, fit_allocator};
use slimfaas_platform::workers::Workers;
use slimfaas_platform::{drain, net};
use slimfaas_proxy::budget::body::BodyMemory;
use slimfaas_proxy::events::{Events, EventsError};
use slimfaas_proxy::queued::{Deliveries, Delivery, Intake};
use slimfaas_proxy::{
    Admission, Gateway, Handlers, OriginPolicy, ProxyWarnings, ServicePorts, ShutdownState,
    Tenancy, TrafficStats, run_core,
};
use slimfaas_registry::Registry;
use slimfaas_scaler::scraper::{Scraper, ScraperOptions};
use slimfaas_scaler::{Leadership, Scaler, WakeHandle};
use slimfaas_store::{Store, readiness};
use slimfaas_telemetry::{Telemetry, log};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

pub use crate::app::asynchronous::{AsynchronousError, open_offline_store};
use crate::app::asynchronous::{QueueContext, QueueStorage, delivery_channels};
use crate::app::budgets::Budgets;
use crate::app::shutdown::{DrainSignals, Shutdown, ShutdownPeers, ShutdownTimes, Tasks};
use crate::app::source::FunctionSource;

/// A gateway that is ready to run.
pub struct App {
    foundation: Foundation,
    listeners: Listeners,
    gateway: Arc<Gateway>,
    handlers: Handlers,
    scaler: Scaler,
    scraper: Scraper,
    api_workers: ApiWorkers,
}

/// The parts on which the scaler, the API and the data path are built.
struct Foundation {
    config: Config,
    source: FunctionSource,
    telemetry: Telemetry,
    instruments: Instruments,
    budgets: Budgets,
    readiness: Readiness,
    wake: WakeHandle,
    tokens: RoleTokens,
    history: Arc<History>,
    peer_services: Option<PeerServices>,
    status_peers: Option<StatusPeers>,
    storage: Option<QueueStorage>,
}

/// The workers behind the handles of [`Api`].
struct ApiWorkers {
    api: Arc<Api>,
    status: StatusWorker,
    logs: LogStreamer,
    jobs: Option<JobsWorker>,
}

/// The bound HTTP ports.
struct Listeners {
    /// The listeners of each traffic thread.
    by_core: Vec<Vec<std::net::TcpListener>>,
    /// The addresses for calls, with their actual ports.
    addresses: Vec<SocketAddr>,
    dashboard: Option<SocketAddr>,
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
}

impl App {
    /// Binds all ports on all cores, and locks the store's directory.
    ///
    /// # Errors
    ///
    /// Fails if a port, a directory or a telemetry endpoint is unusable. The store's files are
    /// opened later.
    pub async fn build(mut config: Config, source: FunctionSource) -> Result<Self, BuildError> {
        let listeners = Listeners::bind(&config)?;
        config.listen.ports = listeners.addresses.iter().map(SocketAddr::port).collect();

        let foundation = Foundation::open(config, source).await?;
        let scaler = foundation.scaler();
        let scraper = foundation.scraper();
        let api_workers = foundation.build_api(&scraper);
        let api = Arc::clone(&api_workers.api);
        let (gateway, handlers) = foundation.build_gateway(api, listeners.dashboard)?;

        Ok(Self {
            foundation,
            listeners,
            gateway: Arc::new(gateway),
            handlers,
            scaler,
            scraper,
            api_workers,
        })
    }

    /// The addresses it listens on, with the actual ports.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.listeners.addresses
    }

    /// A link to the dashboard with the administrator's token, for this machine's user. `None`:
    /// there is no dashboard.
    pub fn dashboard_link(&self) -> Option<String> {
        let token = self.foundation.tokens.admin.as_deref();
        Some(dashboard_link(self.listeners.dashboard?, token))
    }

    /// Serves until `termination` resolves with a reason. Stops traffic first, then waits for
    /// `workers_may_stop`, and stops everything that traffic depends on. Returns whether requests
    /// were aborted.
    ///
    /// # Errors
    ///
    /// Fails if a worker or a traffic thread fails.
    pub async fn run(
        self,
        termination: impl Future<Output = &'static str>,
        workers_may_stop: impl Future<Output = ()>,
    ) -> io::Result<bool> {
        let (mut tasks, signals) = Tasks::start().await?;
        let mut shutdown = self.spawn(&mut tasks, signals)?;

        let cause = tokio::select! {
            biased; // during a requested shutdown, failures do not matter
            signal = termination => Ok(signal),
            failure = tasks.failed() => Err(failure),
        };

        match cause {
            Ok(signal) => shutdown.run(signal, tasks, workers_may_stop).await,
            Err(failure) => {
                // The process is restarted on the same volume, so its backlog is not at risk.
                shutdown.backlog = None;
                // The calls in flight may need the worker that has failed.
                shutdown.times.grace_period = None;
                shutdown.peers = None;
                // The first failure is the one to report.
                let _ = shutdown.run(&failure.to_string(), tasks, async {}).await;
                Err(failure)
            }
        }
    }

    /// Starts all workers, and then the traffic threads. Takes `signals` by value, since a drain
    /// lasts until its last watch is dropped.
    fn spawn(self, tasks: &mut Tasks, signals: DrainSignals) -> io::Result<Shutdown> {
        let address = self.foundation.config.listen.address;
        // The queue's worker sends its deliveries to the traffic threads, which make the calls.
        let (cores, deliveries) = delivery_channels(self.listeners.by_core.len());

        let shutdown = self.foundation.spawn(&self.gateway, cores, tasks, &signals);
        self.api_workers.spawn(tasks, &signals);

        let scaler_stop = signaled(signals.control.named("scaler"));
        tasks.spawn("scaler", self.scaler.run(scaler_stop));
        let scraper_stop = signaled(signals.control.named("triggers"));
        tasks.spawn_on_trigger_thread("triggers", self.scraper.run(scraper_stop));

        tasks.traffic = spawn_cores(
            self.listeners.by_core,
            address,
            deliveries,
            &self.gateway,
            &self.handlers,
            &signals.traffic,
        )?;
        Ok(shutdown)
    }
}

impl Foundation {
    /// Starts telemetry, binds the peer port, and locks the store's directory.
    async fn open(config: Config, source: FunctionSource) -> Result<Self, BuildError> {
        let registry = &source.registry;
        let telemetry = start_telemetry(&config, &source);
        let instruments = telemetry.metrics.instruments();

        let wake = source.wake.clone();
        let readiness = Readiness::default();
        // The peer port is bound first, since the store replicates through it.
        let peer_services = source
            .peers
            .as_ref()
            .map(|peers| {
                PeerServices::bind(
                    &config,
                    peers,
                    registry,
                    &instruments,
                    &readiness,
                    wake.clone(),
                )
            })
            .transpose()?;
        let storage = open_store(&config, registry, peer_services.as_ref(), &instruments).await?;

        // With a store, the budgets also depend on the size of its volume.
        let budgets = match &storage {
            Some(storage) => storage.budgets,
            None => Budgets::new(&config, None),
        };
        budgets.log();
        fit_allocator(budgets.memory);

        let store = storage.as_ref().map(|storage| storage.store.clone());
        let history = History::new(registry, store, budgets.process.history);
        instruments.observe(Arc::clone(&history)).value(
            "slimfaas_history_bytes",
            "Memory of the history of functions; the oldest entries are removed at 8 MiB.",
            |history| history.bytes(),
        );

        let status_peers = peer_services
            .as_ref()
            .map(|services| StatusPeers::new(&config.pod_name, services));

        Ok(Self {
            tokens: RoleTokens::load(&config, source.admin_token.clone()),
            readiness,
            config,
            source,
            telemetry,
            instruments,
            budgets,
            wake,
            history,
            peer_services,
            status_peers,
            storage,
        })
    }

    fn store(&self) -> Option<Store> {
        Some(self.storage.as_ref()?.store.clone())
    }

    fn backlog(&self) -> Option<StoreBacklog> {
        let registry = &self.source.registry;
        Some(StoreBacklog::new(&self.config, self.store()?, registry))
    }

    fn leadership(&self) -> Leadership {
        self.peer_services
            .as_ref()
            .map_or_else(Leadership::sole, PeerServices::leadership)
    }

    fn scaler(&self) -> Scaler {
        let mut scaler = Scaler::new(
            Arc::clone(&self.source.registry),
            Arc::clone(&self.source.orchestrator),
            Arc::<History>::clone(&self.history),
            self.leadership(),
            self.wake.clone(),
            self.config.awake_when_never_called,
        );

        if let Some(peer_services) = &self.peer_services
            && let Some(peers) = peer_services.share_cordons(&self.source.registry)
        {
            scaler.set_peers(peers);
        }
        scaler
    }

    fn scraper(&self) -> Scraper {
        let config = &self.config;
        let options = ScraperOptions {
            namespace: config.namespace.as_str().into(),
            interval: config.scrape_interval,
            sample_bytes: self.budgets.process.samples,
            allows_loopback: config.orchestrator != OrchestratorConfig::Kubernetes,
        };

        let registry = Arc::clone(&self.source.registry);
        Scraper::new(registry, self.leadership(), self.wake.clone(), options)
    }

    /// Creates the state of the routes that the gateway answers itself, and the workers behind
    /// them.
    fn build_api(&self, scraper: &Scraper) -> ApiWorkers {
        let Self { config, source, .. } = self;
        let storage = self.storage.as_ref();
        let tracer = self.telemetry.tracer.as_ref();
        let tracer = tracer.filter(|tracer| tracer.exports_spans());

        let jobs = jobs::open(config, source, storage, &self.instruments, tracer);
        let (logs, log_streamer) = logs::channel();
        let (stream, status_worker) = dashboard::status_stream(self, jobs.as_ref());

        let mut sleep_requests =
            SleepRequests::new(Arc::clone(&source.registry), self.wake.clone());
        if let Some(peers) = &self.peer_services {
            sleep_requests.share(peers.network(), peers.membership());
        }

        let api = Arc::new(Api {
            click_limit: ClickLimit::default(),
            // Functions and their scaling.
            registry: Arc::clone(&source.registry),
            history: Arc::clone(&self.history),
            peers: self.status_peers.clone(),
            orchestrator: Arc::clone(&source.orchestrator),
            scaler: self.wake.clone(),
            sleep_requests,
            samples: scraper.reader(),
            logs,
            job_log_readers: job_log_readers(&self.instruments),
            threads: ApiThreads::new(&Handle::current()),

            // Access and monitoring.
            tokens: self.tokens.clone(),
            has_pages: config.dashboard.is_enabled,
            stream,
            readiness: self.readiness.clone(),
            metrics: Arc::clone(&self.telemetry.metrics),

            // Features that need the store.
            store: self.store(),
            store_admin: storage.map(|storage| storage.admin.clone()),
            bodies: storage.map(|storage| storage.bodies.clone()),
            jobs: jobs.clone(),
            documents: storage.map(|storage| Arc::clone(&storage.documents)),
            queue_limits: config.queue,
        });
        if let Some(peers) = &self.peer_services {
            api.answer_peers(peers.network());
        }

        ApiWorkers {
            api,
            status: status_worker,
            logs: log_streamer,
            jobs: jobs.map(|jobs| JobsWorker::new(jobs, Arc::new(self.wake.clone()))),
        }
    }

    /// Creates the state that the traffic threads share. `dashboard_address` is `None` if there is
    /// no dashboard.
    fn build_gateway(
        &self,
        api: Arc<Api>,
        dashboard_address: Option<SocketAddr>,
    ) -> Result<(Gateway, Handlers), BuildError> {
        let Self {
            config,
            source,
            budgets,
            instruments,
            ..
        } = self;

        let (admission, limits) = admission(config, budgets.process.connections, instruments);
        let body_memory = body_memory(budgets, instruments);
        let events = open_events(config, budgets, instruments)?;
        let storage = self.storage.as_ref();
        let intake = storage.map(|storage| queue_intake(storage, &body_memory, instruments));
        let guarded_port = dashboard_address
            .map(|address| (address.port(), dashboard::guard(config, &self.tokens)));

        let is_local = config.orchestrator == OrchestratorConfig::Local;
        let callback_networks = match &config.callback_networks {
            Some(networks) => networks.clone(),
            None => CallbackNetworks::default_for(is_local),
        };

        let gateway = Gateway {
            // Routing and forwarding.
            registry: Arc::clone(&source.registry),
            wake: Arc::new(self.wake.clone()),
            connector: Arc::new(UpstreamConnector::new(config.skips_tls_verification)),
            waiting_page: config.waiting_page.clone(),

            // Authentication and authorization.
            callers: Arc::clone(&source.callers),
            identities: source.identities.clone(),
            identity_headers: config.identity_headers.clone(),
            callback_networks,
            jobs: api
                .jobs
                .as_ref()
                .map(|jobs| Box::new(jobs.definitions.clone()) as _),
            origin_policy: OriginPolicy::new(config, source.process_origins.clone()),
            guarded_port,
            trusted_proxies: config.trusted_proxies.clone(),
            tenancy: Tenancy::of(config),

            // Resource limits.
            admission,
            limits,
            body_memory,
            h2_windows: Arc::new(Semaphore::new(budgets.process.wide_windows)),

            // Telemetry and lifecycle.
            proxy_warnings: ProxyWarnings::new(Arc::clone(&source.orchestrator)),
            stats: TrafficStats::register(instruments, &source.registry),
            tracer: self.telemetry.tracer.clone(),
            shutdown: ShutdownState::default(),
        };
        let handlers = Handlers {
            api,
            intake,
            events,
        };
        Ok((gateway, handlers))
    }

    /// Starts the workers of the orchestrator, the peers and the queue. Returns the parts that the
    /// shutdown needs. `delivery_senders` has one channel for each traffic thread.
    fn spawn(
        self,
        gateway: &Arc<Gateway>,
        delivery_senders: Vec<mpsc::UnboundedSender<Delivery>>,
        tasks: &mut Tasks,
        signals: &DrainSignals,
    ) -> Shutdown {
        // These borrow all of `self`, whose fields are moved into the workers below.
        let backlog = self.backlog();
        let store = self.store();
        let peers = self.peer_services.as_ref().map(|services| ShutdownPeers {
            own_name: self.config.pod_name.as_str().into(),
            membership: services.membership(),
            desired: services.desired(),
        });

        self.spawn_observers(tasks, signals);

        let source = self.source;
        // The subscription precedes the watches, so that it misses no deletion.
        if let (Some(store), Some(deletions)) = (&store, source.orchestrator.deleted_namespaces()) {
            let orchestrator = Arc::clone(&source.orchestrator);
            let end = signals.control.named("deleted-namespaces");
            let worker = deleted_namespaces::run(store.clone(), orchestrator, deletions, end);
            tasks.spawn("deleted-namespaces", worker);
        }

        let end = signals.control.named("cluster");
        tasks.spawn("cluster", (source.worker)(self.readiness.clone(), end));

        if let (Some(store), Some(record)) = (store, source.store_record) {
            let end = signals.control.named("store-record");
            let worker = slimfaas_store::record::run(store, record, end);
            tasks.spawn("store-record", worker);
        }

        // Raft's messages use the peer port, so the port is served on Raft's thread.
        if let Some(peer_services) = self.peer_services {
            let worker = peer_services.run(signals.peers.clone());
            tasks.peers.spawn_on(&tasks.raft_thread, "peers", worker);
        }

        if let Some(storage) = self.storage {
            let context = QueueContext {
                gateway: Arc::clone(gateway),
                delivery_senders,
                readiness: self.readiness.clone(),
                blocker: self.readiness.block(readiness::BLOCKER),
                leaving: signals.leaving.named("queue"),
                shutdown: signals.control.named("queue"),
            };
            tasks.spawn_on_raft_thread("queue", storage.run(context));
        }

        Shutdown {
            gateway: Arc::clone(gateway),
            readiness: self.readiness,
            telemetry: self.telemetry,
            backlog,
            peers,
            times: ShutdownTimes {
                delay: self.config.drain_delay,
                timeout: self.config.drain_timeout,
                grace_period: source.grace_period,
            },
        }
    }

    /// Spawns the workers that watch dependencies, token files, savings and the history.
    fn spawn_observers(&self, tasks: &mut Tasks, signals: &DrainSignals) {
        if let Some(changes) = self.source.dependency_changes.clone() {
            let end = signals.control.named("dependencies");
            tasks.spawn(
                "dependencies",
                forward_changes(changes, self.wake.clone(), end),
            );
        }

        for token in self.tokens.iter() {
            let end = signals.control.named("tokens");
            tasks.spawn("tokens", Arc::clone(token).follow(end));
        }

        self.history.register_savings(&self.instruments);
        let savings = Arc::clone(&self.history).record_savings(
            Arc::clone(&self.source.orchestrator),
            signals.control.named("savings"),
        );
        tasks.spawn("savings", savings);

        let history = Arc::clone(&self.history).run(
            Arc::clone(&self.source.orchestrator),
            self.config.store_directory.clone(),
            self.status_peers.clone(),
            signals.control.named("history"),
        );
        tasks.spawn("history", history);
    }
}

impl ApiWorkers {
    fn spawn(self, tasks: &mut Tasks, signals: &DrainSignals) {
        // Streams that would never end by themselves end with the traffic.
        tasks.spawn("status", self.status.run(signals.traffic.named("status")));
        tasks.spawn("logs", self.logs.run(signals.traffic.named("logs")));

        let end = signals.traffic.named("commands");
        tasks.spawn("wishes", self.api.serve_wishes(end));

        if let Some(jobs) = self.jobs {
            tasks.spawn("jobs", jobs.run(signals.control.named("jobs")));
        }
    }
}

/// Starts telemetry, and registers the metrics of the functions.
fn start_telemetry(config: &Config, source: &FunctionSource) -> Telemetry {
    let Budgets {
        memory, process, ..
    } = Budgets::new(config, None);
    let registry = Arc::clone(&source.registry);
    let telemetry = Telemetry::start(config, memory, process.telemetry, move |id| {
        registry.view().function(id).is_some()
    });

    let instruments = telemetry.metrics.instruments();
    slimfaas_registry::metrics::register(&instruments, &source.registry);
    source.orchestrator.register_metrics(&instruments);
    if source.identities.is_some() {
        slimfaas_registry::metrics::register_identity(&instruments, &source.registry);
    }

    let jobs = source.jobs.as_ref().map(|runner| runner.jobs());
    slimfaas_registry::metrics::register_budgets(&instruments, &source.registry, move || {
        let listing = jobs.as_ref().map(|jobs| jobs.borrow().listing.clone());
        listing.unwrap_or_default()
    });

    telemetry
}

/// Installs the process-wide logger of gateways; call it once.
///
/// # Errors
///
/// Fails if the log filter is unusable.
pub fn start_log(config: &Config) -> Result<(), log::LogError> {
    log::start_exported(config, Budgets::new(config, None).process.telemetry)
}

/// Creates the store. Returns `None` if none is configured.
async fn open_store(
    config: &Config,
    registry: &Arc<Registry>,
    peer_services: Option<&PeerServices>,
    instruments: &Instruments,
) -> Result<Option<QueueStorage>, BuildError> {
    let Some(dir) = &config.store_directory else {
        return Ok(None);
    };
    let storage = QueueStorage::open(config, dir, registry, peer_services, instruments)
        .await
        .map_err(|source| AsynchronousError::of(dir, source))?;
    let documents = Arc::clone(&storage.documents);
    instruments.budget("api_documents", move || documents.budget());
    Ok(Some(storage))
}

fn signaled(mut end: drain::Watch) -> BoxFuture<'static, ()> {
    Box::pin(async move { end.signaled().await })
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

/// Creates the budget of `connections`, and the limits that depend on it.
fn admission(config: &Config, connections: u64, instruments: &Instruments) -> (Admission, Limits) {
    let has_several_namespaces = config.namespace_label.is_some();
    let admission = Admission::new(connections, has_several_namespaces);
    let for_metrics = admission.clone();
    instruments.budget("connections", move || for_metrics.state());
    let for_metrics = admission.clone();
    instruments.budget("reserved_connections", move || for_metrics.reserve_state());

    // A function that does not start must not use up all connections.
    let waiting_max = u32::try_from(connections / 2).unwrap_or(u32::MAX);
    let mut limits = config.limits.clone();
    limits.waiting_per_function = limits.waiting_per_function.min(waiting_max);

    (admission, limits)
}

fn body_memory(budgets: &Budgets, instruments: &Instruments) -> Arc<BodyMemory> {
    let memory = Arc::new(BodyMemory::new(budgets.process.body_memory));

    let for_metrics = Arc::clone(&memory);
    instruments.budget("body_memory", move || for_metrics.state());
    memory
}

fn open_events(
    config: &Config,
    budgets: &Budgets,
    instruments: &Instruments,
) -> Result<Arc<Events>, EventsError> {
    let events = Events::open(config, &budgets.process, budgets.store.reserve, instruments)?;
    let events = Arc::new(events);

    instruments.observe(Arc::clone(&events)).value(
        "slimfaas_event_body_file_bytes",
        "Bodies of events in files.",
        |events| events.files().used,
    );
    let for_metrics = Arc::clone(&events);
    instruments.budget("event_files", move || for_metrics.files());
    Ok(events)
}

fn queue_intake(
    storage: &QueueStorage,
    memory: &BodyMemory,
    instruments: &Instruments,
) -> Arc<dyn Intake> {
    let intake = storage.intake(memory.limit());

    let for_metrics = intake.clone();
    instruments.budget("uploads", move || for_metrics.uploading());
    Arc::new(intake)
}

impl Listeners {
    fn bind(config: &Config) -> Result<Self, BuildError> {
        let mut listeners = Self {
            by_core: (0..config.traffic_threads).map(|_| Vec::new()).collect(),
            addresses: Vec::new(),
            dashboard: None,
        };
        for address in config.listen.addresses() {
            listeners.bind_on_all_cores(config, address)?;
        }

        if let Some(dashboard) = dashboard::bind(config)? {
            listeners.dashboard = dashboard.local_addr().ok();
            // One core is enough for the dashboard's few users.
            listeners.by_core[0].push(dashboard);
        }

        Ok(listeners)
    }

    fn bind_on_all_cores(
        &mut self,
        config: &Config,
        mut address: SocketAddr,
    ) -> Result<(), BuildError> {
        net::check_unused(address).map_err(|source| BuildError::Listen { address, source })?;

        for core in &mut self.by_core {
            let listener = listen(config, address)?;
            // With port 0, the first core determines the port.
            address = listener
                .local_addr()
                .map_err(|source| BuildError::Listen { address, source })?;
            core.push(listener);
        }

        self.addresses.push(address);
        Ok(())
    }
}

fn listen(config: &Config, address: SocketAddr) -> Result<std::net::TcpListener, BuildError> {
    net::listen_for_clients(
        address,
        config.limits.response_rate_grace,
        config.orchestrator == OrchestratorConfig::Kubernetes,
    )
    .map_err(|source| BuildError::Listen { address, source })
}

/// Starts a traffic thread for each list of listeners. Returns one supervised task per thread,
/// which ends with the thread's result.
fn spawn_cores(
    listeners_by_core: Vec<Vec<std::net::TcpListener>>,
    listen_address: IpAddr,
    deliveries_by_core: Vec<Deliveries>,
    gateway: &Arc<Gateway>,
    handlers: &Handlers,
    drain: &drain::Watch,
) -> io::Result<Workers> {
    let cores = listeners_by_core.len();
    let idle_upstreams_per_core = idle_upstream_max(gateway) / cores.max(1);
    let mut workers = Workers::default();

    let inputs_by_core = listeners_by_core.into_iter().zip(deliveries_by_core);
    for (core, (listeners, deliveries)) in inputs_by_core.enumerate() {
        let name = format!("traffic-{core}");
        let gateway = Arc::clone(gateway);
        let handlers = handlers.clone();
        let drain = drain.named(&name);
        let ports = ServicePorts {
            address: listen_address,
            core,
            cores,
        };

        let result_receiver = spawn_thread(name.clone(), move || {
            run_core(
                listeners,
                ports,
                gateway,
                handlers,
                idle_upstreams_per_core,
                deliveries,
                drain,
            )
        })?;

        workers.spawn(name, async move {
            match result_receiver.await {
                Ok(result) => result,
                Err(_dropped) => Err(io::Error::other("the thread panicked")),
            }
        });
    }

    Ok(workers)
}

/// Runs `work` on a new thread, and returns the channel for its result. Unlike joining the thread,
/// awaiting the channel does not block the runtime.
fn spawn_thread(
    name: String,
    work: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> io::Result<oneshot::Receiver<io::Result<()>>> {
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new().name(name).spawn(move || {
        let _ = sender.send(work());
    })?;
    Ok(receiver)
}

/// Returns the limit of idle connections to functions. Each keeps hyper's buffers, and so takes
/// almost as much memory as a client's connection.
fn idle_upstream_max(gateway: &Gateway) -> usize {
    let process_limit = ProcessResources::of_process().idle_upstream_max();
    let limit = process_limit.min(gateway.admission.state().limit / 4);
    usize::try_from(limit).unwrap_or(usize::MAX)
}
