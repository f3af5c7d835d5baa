//! Creates the cluster that provides functions, from the command line and the configuration.

use std::fs::DirBuilder;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_config::url_template::UrlError;
use slimfaas_config::{Config, CorsOrigins, fixed_functions};
use slimfaas_kubernetes::{ConnectError, KubeOptions, KubeOrchestrator};
use slimfaas_local::manifest::Manifest;
use slimfaas_local::{
    LocalOptions, LocalOrchestrator, ManifestReload, Output, StateDirectory, StateError,
};
use slimfaas_model::caller::Caller;
use slimfaas_model::peer::{DesiredNodes, Peer, StoreRecord};
use slimfaas_model::problem::Problem;
use slimfaas_orchestrator::jobs::JobRunner;
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture};
use slimfaas_peer::key::{self, KeySource, Keys};
use slimfaas_platform::drain;
use slimfaas_platform::readiness::Readiness;
use slimfaas_registry::{CallerIndex, IdentityIndex, Registry};
use tokio::sync::watch;

use crate::api::token;
use crate::fixed::{FixedOrchestrator, FixedPeers};

/// Token file in the state directory of local mode, which keeps the dashboard link valid across
/// restarts.
const DASHBOARD_TOKEN: &str = "dashboard-token";

/// A cluster with everything that depends on its type.
pub struct FunctionSource {
    pub(crate) registry: Arc<Registry>,
    pub(crate) cluster: Arc<dyn Orchestrator>,
    /// Runs jobs; `None` if the cluster cannot.
    pub(crate) jobs: Option<Arc<dyn JobRunner>>,
    pub(crate) callers: Arc<dyn CallerIndex>,
    /// Workload identities; `None` if the cluster cannot have node agents.
    pub(crate) identities: Option<Arc<dyn IdentityIndex>>,
    /// Changes when the result of `Orchestrator::dependency_ready` may have changed.
    pub(crate) dependency_changes: Option<watch::Receiver<u64>>,
    /// The other gateways; `None` if this one runs alone.
    pub(crate) peers: Option<Peers>,
    /// Takes the store that this gateway leads; `None` if the cluster keeps no record of it.
    pub(crate) led_store: Option<watch::Sender<Option<StoreRecord>>>,
    /// Time from SIGTERM to SIGKILL, if known.
    pub(crate) grace_period: Option<Duration>,
    /// Runs until the signal, then stops what the cluster started. The process is not ready until
    /// the functions are known.
    pub worker: Box<dyn FnOnce(Readiness, drain::Watch) -> OrchestratorFuture<'static, ()> + Send>,
}

/// The other gateways, and this one's role.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) keys: KeySource,
    /// True if this gateway is the one that scales.
    pub(crate) leads: watch::Receiver<bool>,
    pub(crate) membership: watch::Receiver<Arc<[Peer]>>,
    /// Gateways that should exist, running or not.
    pub(crate) desired: watch::Receiver<DesiredNodes>,
    /// True if `membership` is known yet.
    pub(crate) listed: watch::Receiver<bool>,
    /// True if this gateway sees all calls itself.
    pub(crate) knows_all: watch::Receiver<bool>,
    /// True if only running gateways have an address in `membership`.
    pub(crate) lists_only_running: bool,
    /// All gateways are in this process and share the registry.
    pub(crate) share_registry: bool,
}

/// Runs functions as child processes. Returns the configuration and the cluster of each gateway in
/// the manifest; the first one leads.
///
/// # Errors
///
/// Fails if the state directory cannot be opened or written.
pub fn local(
    manifest: Manifest,
    reload: Option<ManifestReload>,
    clean: bool,
    config: &Config,
) -> Result<Vec<(Config, FunctionSource)>, StateError> {
    let state = StateDirectory::open(&manifest, clean)?;
    let config = with_local_state(config, &manifest, &state)?;
    let mut configs: Vec<Config> = (0..manifest.nodes)
        .map(|node| local_node(node, &manifest, &config))
        .collect();
    let registry = Registry::with_hosts(&config.namespace, configs[0].host_rules());

    // Ends child processes with this one; optional.
    let wrapper: Option<PathBuf> = std::env::current_exe().ok();
    let options = LocalOptions {
        output: Output::to_stdout(config.log.no_color),
        wrapper,
        reload,
    };
    let cluster = LocalOrchestrator::new(
        manifest,
        state,
        Arc::clone(&registry),
        &config.namespace,
        options,
    );

    for node in &mut configs {
        if let CorsOrigins::Listed(listed) = &mut node.cors {
            listed.extend(cluster.process_origins());
        }
    }

    let keys = KeySource::Fixed(Keys::random());
    let mut gateways = Vec::new();
    for (node, config) in configs.iter().enumerate() {
        let mut source = local_source(node, &cluster, &registry);
        if configs.len() > 1 {
            source.peers = Some(local_peers(node, &configs, &keys));
        }
        gateways.push((config.clone(), source));
    }

    Ok(gateways)
}

/// Completes `config` with the defaults that the state directory provides.
fn with_local_state(
    config: &Config,
    manifest: &Manifest,
    state: &StateDirectory,
) -> Result<Config, StateError> {
    let mut config = config.clone();

    if config.admin_token_file.is_none() {
        let path = state.path().join(DASHBOARD_TOKEN);
        if let Err(source) = token::create_file(&path) {
            return Err(StateError::Io { path, source });
        }
        config.admin_token_file = Some(path);
    }

    if config.store_directory.is_none() && !manifest.state.persistent {
        config.store_is_ephemeral = true;
    }

    Ok(config)
}

fn local_source(
    node: usize,
    cluster: &Arc<LocalOrchestrator>,
    registry: &Arc<Registry>,
) -> FunctionSource {
    let running = Arc::clone(cluster);

    FunctionSource {
        registry: Arc::clone(registry),
        callers: cluster.callers(),
        jobs: Some(Arc::<LocalOrchestrator>::clone(cluster)),
        identities: None,
        dependency_changes: Some(cluster.dependency_changes()),
        peers: None,
        led_store: None,
        grace_period: None,
        worker: Box::new(move |_readiness, end| Box::pin(run_local(node, running, end))),
        cluster: Arc::<LocalOrchestrator>::clone(cluster),
    }
}

/// Runs the processes on the first gateway. The others share them, and only wait.
async fn run_local(node: usize, cluster: Arc<LocalOrchestrator>, mut end: drain::Watch) {
    if node == 0 {
        cluster.run(end.signaled()).await;
    } else {
        end.signaled().await;
    }
}

/// The configuration of one node, counted from 0.
pub fn local_node(node: u16, manifest: &Manifest, config: &Config) -> Config {
    let mut config = config.clone();

    config.listen.ports = vec![manifest.node_http_port + node];
    if node == 0 {
        config.listen.ports.insert(0, manifest.entrypoint_port);
        config.listen.ports.dedup();
    } else {
        config.dashboard.is_enabled = false;
    }

    config
        .allowed_hosts
        .extend(manifest.allowed_hosts.iter().cloned());
    // In addition to origins from the environment.
    match (&mut config.cors, &manifest.allowed_origins) {
        (CorsOrigins::Listed(listed), Some(CorsOrigins::Listed(more))) => {
            listed.extend(more.iter().cloned())
        }
        (cors, Some(CorsOrigins::Any)) => *cors = CorsOrigins::Any,
        _ => {}
    }

    let store = config
        .store_directory
        .unwrap_or_else(|| manifest.state.directory.join("store"));
    if manifest.nodes == 1 {
        config.store_directory = Some(store);
    } else {
        config.pod_name = format!("slimfaas-{node}");
        config.peer.port = manifest.raft_port + node;
        config.store_directory = Some(store.join(&config.pod_name));
    }
    config
}

/// The peers of one of several nodes in this process.
fn local_peers(node: usize, configs: &[Config], keys: &KeySource) -> Peers {
    let others = configs
        .iter()
        .enumerate()
        .filter(|(other, _)| *other != node)
        .map(|(_, config)| Peer {
            name: config.pod_name.as_str().into(),
            address: SocketAddr::new(config.listen.address, config.peer.port),
            ready: true,
        });

    Peers {
        keys: keys.clone(),
        leads: always(node == 0),
        membership: always(others.collect()),
        desired: always(DesiredNodes::default()),
        listed: always(true),
        knows_all: always(true),
        lists_only_running: false,
        share_registry: true,
    }
}

/// Serves the fixed function list of `MOCK_KUBERNETES_FUNCTIONS`. Also returns warnings about
/// ignored fields.
///
/// # Errors
///
/// Returns the problems of an invalid list or URL template.
pub fn fixed(text: &str, config: &Config) -> Result<(FunctionSource, Vec<Problem>), Vec<Problem>> {
    let registry = Registry::with_hosts(&config.namespace, config.host_rules());
    let templates = config
        .url_templates()
        .map_err(|error| vec![Problem::new("BASE_FUNCTION_URL", error.to_string())])?;
    let functions = fixed_functions::parse(text, &templates, &config.namespace)?;

    let nodes = FixedPeers::new(&config.peer.nodes, &config.pod_name);
    let cluster = FixedOrchestrator::new(functions.functions, &config.namespace, &registry);

    let source = FunctionSource {
        registry,
        cluster: Arc::new(cluster),
        callers: Arc::new(NoCallers),
        jobs: None,
        identities: None,
        dependency_changes: None,
        peers: fixed_peers(config, &nodes),
        led_store: None,
        grace_period: None,
        worker: Box::new(|_readiness, end| Box::pin(resolve_peers(nodes, end))),
    };
    Ok((source, functions.warnings))
}

fn fixed_peers(config: &Config, nodes: &FixedPeers) -> Option<Peers> {
    if config.peer.nodes.is_empty() {
        return None;
    }

    // The configuration requires a key for nodes.
    let key_file = config.peer.key_file.clone()?;
    let names = config
        .peer
        .nodes
        .iter()
        .map(|node| node.name.as_str().into());

    Some(Peers {
        keys: KeySource::File(key_file),
        // A fixed list is not scaled.
        leads: always(true),
        membership: nodes.peers(),
        desired: always(DesiredNodes::named(names)),
        listed: always(true),
        knows_all: always(false),
        lists_only_running: false,
        share_registry: false,
    })
}

async fn resolve_peers(nodes: FixedPeers, mut end: drain::Watch) {
    tokio::select! {
        biased; // the shutdown first
        () = end.signaled() => {}
        () = nodes.run() => {}
    }
}

/// Creates the default store directory of a fixed list. If that fails, as on a read-only file
/// system, the gateway runs without a store.
pub fn create_temporary_store(config: &mut Config) {
    const REMEDY: &str = "mount a volume and set SlimFaas__Store__Directory";

    if !config.store_is_temporary {
        return;
    }
    let Some(dir) = &config.store_directory else {
        return;
    };

    match create_private_directory(dir) {
        Ok(()) => tracing::warn!(
            ?dir,
            "storing queued requests in a temporary directory; {REMEDY}"
        ),
        Err(error) => {
            tracing::warn!(
                ?dir,
                %error,
                "failed to create the store, so asynchronous calls get 503; {REMEDY}"
            );
            config.store_directory = None;
        }
    }
}

/// Creates a directory that only this user can access, unless it exists.
///
/// # Errors
///
/// Fails if it cannot be created, is a symbolic link, or belongs to another user.
pub fn create_private_directory(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // The name is predictable, so another user may have created it first.
    let found = dir.symlink_metadata()?;
    let is_own = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    if is_own {
        Ok(())
    } else {
        Err(io::Error::other(
            "it is a symbolic link, or belongs to another user",
        ))
    }
}

/// Connects to the Kubernetes API, whose workloads are the functions. Completes `config` with the
/// size and the lifetime of the store's volume, from the pod's own spec.
///
/// # Errors
///
/// Fails if the URL template is invalid, or no API client can be created.
pub async fn kubernetes(config: &mut Config) -> Result<FunctionSource, KubernetesError> {
    let registry = Registry::with_hosts(&config.namespace, config.host_rules());
    let options = KubeOptions {
        namespace: config.namespace.clone(),
        other_namespaces: config.other_namespaces.clone(),
        templates: config.url_templates()?,
        pod_name: config.pod_name.clone(),
        peer_port: config.peer.port,
        service_ports: config.service_ports.clone(),
        release_percent: config.release_percent,
    };
    let cluster = KubeOrchestrator::connect(options, Arc::clone(&registry)).await?;

    let pod = match &config.store_directory {
        Some(dir) => cluster.read_own_pod(dir).await,
        None => None,
    };
    if let Some(pod) = pod {
        let limits = [config.store_volume_bytes, pod.volume_bytes];
        config.store_volume_bytes = limits.into_iter().flatten().min();
        if pod.is_ephemeral {
            config.store_is_ephemeral = true;
        }
    }

    let running = Arc::clone(&cluster);
    Ok(FunctionSource {
        registry,
        callers: Arc::<KubeOrchestrator>::clone(&cluster),
        jobs: Some(Arc::<KubeOrchestrator>::clone(&cluster)),
        identities: Some(Arc::<KubeOrchestrator>::clone(&cluster)),
        dependency_changes: Some(cluster.dependency_changes()),
        peers: Some(Peers {
            keys: match config.peer.key_file.clone() {
                Some(file) => KeySource::File(file),
                None => KeySource::Shared(cluster.share_peer_keys(key::generate(), Keys::parse)),
            },
            leads: cluster.leads(),
            membership: cluster.peers(),
            desired: cluster.desired(),
            listed: cluster.is_listed(),
            knows_all: cluster.is_alone(),
            lists_only_running: true,
            share_registry: false,
        }),
        led_store: Some(cluster.led_store()),
        grace_period: pod.and_then(|pod| pod.grace_period),
        worker: Box::new(move |readiness, end| {
            // Before the first poll, so that the process is never ready too early.
            let listed =
                readiness.block("the first list of functions and pods from the API server");
            Box::pin(running.run(listed, end))
        }),
        cluster,
    })
}

/// A value that never changes.
pub(super) fn always<T>(value: T) -> watch::Receiver<T> {
    watch::Sender::new(value).subscribe()
}

/// The reason why Kubernetes cannot be used as the source of functions.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// Connecting to the API server failed.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The URL template for functions is invalid.
    #[error("invalid template for function addresses: {0}")]
    Template(#[from] UrlError),
}

/// Treats all callers as external, for clusters that do not know their pods.
struct NoCallers;

impl CallerIndex for NoCallers {
    fn identify(&self, _peer: SocketAddr, _local: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Outside))
    }
}
