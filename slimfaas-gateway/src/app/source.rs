//! Creates the orchestrator that provides functions, from the command line and the configuration.

#[cfg(feature = "kubernetes")]
pub mod kubernetes;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use slimfaas_admin::create_token_file;
use slimfaas_config::{Config, fixed_functions};
use slimfaas_coordination::PeerDiscovery;
use slimfaas_local::manifest::Manifest;
use slimfaas_local::{
    DASHBOARD_TOKEN, LocalOptions, LocalOrchestrator, ManifestReload, Output, StateDirectory,
    StateError, gateway_config,
};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::net::peer::{DesiredNodes, Peer, StoreRecord};
use slimfaas_model::problem::Problem;
use slimfaas_orchestrator::jobs::JobRunner;
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture};
use slimfaas_peer::key::{KeySource, Keys};
use slimfaas_platform::readiness::Readiness;
use slimfaas_platform::{directory, drain};
use slimfaas_registry::{CallerIndex, IdentityIndex, Registry};
use slimfaas_scaler::WakeHandle;
use tokio::sync::watch;

use crate::fixed::{FixedOrchestrator, FixedPeers};

/// An orchestrator with everything that depends on its type.
pub struct FunctionSource {
    pub(crate) registry: Arc<Registry>,
    pub(crate) orchestrator: Arc<dyn Orchestrator>,
    /// Notifies the scalers that read `registry`.
    pub(crate) wake: WakeHandle,
    /// Runs jobs; `None` if the orchestrator cannot.
    pub(crate) jobs: Option<Arc<dyn JobRunner>>,
    pub(crate) callers: Arc<dyn CallerIndex>,
    /// Workload identities; `None` if the orchestrator cannot have node agents.
    pub(crate) identities: Option<Arc<dyn IdentityIndex>>,
    /// Changes when the result of `Orchestrator::dependency_ready` may have changed.
    pub(crate) dependency_changes: Option<watch::Receiver<u64>>,
    /// The origins of the web pages that local processes serve, which may call functions.
    pub(crate) process_origins: Option<watch::Receiver<Vec<String>>>,
    /// The other gateways; `None` if this one runs alone.
    pub(crate) peers: Option<PeerDiscovery>,
    /// Takes the store that this gateway leads; `None` if the orchestrator keeps no record of it.
    pub(crate) store_record: Option<watch::Sender<Option<StoreRecord>>>,
    /// The admin token, if the orchestrator keeps it instead of a file.
    pub(crate) admin_token: Option<watch::Receiver<Arc<String>>>,
    /// Time from SIGTERM to SIGKILL, if known.
    pub(crate) grace_period: Option<Duration>,
    /// Runs until the signal, then stops what the orchestrator started. The process is not ready
    /// until the functions are known.
    pub worker: OrchestratorWorker,
}

/// Creates the future that runs an orchestrator.
pub type OrchestratorWorker =
    Box<dyn FnOnce(Readiness, drain::Watch) -> OrchestratorFuture<'static, ()> + Send>;

/// Runs functions as child processes. Returns the configuration and the source of each gateway in
/// the manifest; the first one leads.
///
/// With `should_clean_state`, the state directory is emptied first. Without `reload`, later changes
/// to the manifest are ignored.
///
/// # Errors
///
/// Fails if the state directory cannot be opened or written.
pub fn local(
    manifest: Manifest,
    reload: Option<ManifestReload>,
    should_clean_state: bool,
    config: &Config,
) -> Result<Vec<(Config, FunctionSource)>, StateError> {
    let state = StateDirectory::open(&manifest, should_clean_state)?;
    let common_config = with_local_state(config, &manifest, &state)?;
    let node_configs: Vec<Config> = (0..manifest.nodes)
        .map(|node| gateway_config(node, &manifest, &common_config))
        .collect();

    // All gateways have the same host rules, and share one registry and one orchestrator.
    let registry = Registry::with_hosts(&common_config.namespace, node_configs[0].host_rules());

    let options = LocalOptions {
        output: Output::to_stdout(common_config.log.no_color),
        // Without the wrapper, processes still start, but can outlive a killed gateway.
        wrapper: std::env::current_exe().ok(),
        reload,
    };
    let orchestrator = LocalOrchestrator::new(
        manifest,
        state,
        Arc::clone(&registry),
        &common_config.namespace,
        options,
    );

    Ok(local_gateways(&node_configs, &orchestrator, &registry))
}

/// Pairs each gateway's configuration with its source, which names the others as peers.
fn local_gateways(
    configs: &[Config],
    orchestrator: &Arc<LocalOrchestrator>,
    registry: &Arc<Registry>,
) -> Vec<(Config, FunctionSource)> {
    let keys = KeySource::Fixed(Keys::random());

    let mut gateways = Vec::new();
    let wakes = WakeHandle::for_shared_registry(configs.len());
    for (node, (config, wake)) in configs.iter().zip(wakes).enumerate() {
        let running = Arc::clone(orchestrator);
        let mut source = FunctionSource {
            registry: Arc::clone(registry),
            wake,
            callers: orchestrator.callers(),
            jobs: Some(Arc::<LocalOrchestrator>::clone(orchestrator)),
            identities: None,
            dependency_changes: Some(orchestrator.dependency_changes()),
            process_origins: Some(orchestrator.process_origins()),
            peers: None,
            store_record: None,
            admin_token: None,
            grace_period: None,
            worker: Box::new(move |_readiness, end| Box::pin(run_local(node, running, end))),
            orchestrator: Arc::<LocalOrchestrator>::clone(orchestrator),
        };

        if configs.len() > 1 {
            source.peers = Some(local_peers(node, configs, &keys));
        }
        gateways.push((config.clone(), source));
    }
    gateways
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
        if let Err(source) = create_token_file(&path) {
            return Err(StateError::Io { path, source });
        }
        config.admin_token_file = Some(path);
    }

    if config.store_directory.is_none() && !manifest.state.persistent {
        config.store_is_ephemeral = true;
    }

    Ok(config)
}

/// Runs the processes on the first gateway. The others share them, and only wait.
async fn run_local(node: usize, orchestrator: Arc<LocalOrchestrator>, mut end: drain::Watch) {
    if node == 0 {
        // The drain lasts until `end` is dropped, so it must outlive the processes.
        orchestrator.run(super::signaled(end.clone())).await;
    } else {
        end.signaled().await;
    }
}

/// The peers of one of several nodes in this process.
fn local_peers(node: usize, configs: &[Config], keys: &KeySource) -> PeerDiscovery {
    let others = configs
        .iter()
        .enumerate()
        .filter(|(other, _)| *other != node)
        .map(|(_, config)| Peer {
            name: config.pod_name.as_str().into(),
            address: SocketAddr::new(config.listen.address, config.peer.port),
            ready: true,
        });

    PeerDiscovery {
        keys: keys.clone(),
        is_scaling_leader: always(node == 0),
        membership: always(others.collect()),
        desired_nodes: always(DesiredNodes::default()),
        is_membership_known: always(true),
        is_view_stale: always(false),
        sees_all_calls: always(true),
        lists_only_running: false,
        shares_registry: true,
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
    let orchestrator = FixedOrchestrator::new(functions.functions, &config.namespace, &registry);

    let source = FunctionSource {
        wake: WakeHandle::default(),
        registry,
        orchestrator: Arc::new(orchestrator),
        callers: Arc::new(NoCallers),
        jobs: None,
        identities: None,
        dependency_changes: None,
        process_origins: None,
        peers: fixed_peers(config, &nodes),
        store_record: None,
        admin_token: None,
        grace_period: None,
        worker: Box::new(|_readiness, end| Box::pin(resolve_peers(nodes, end))),
    };
    Ok((source, functions.warnings))
}

/// Returns the peers in `SlimFaas__Peer__Nodes`, or `None` if this gateway runs alone.
fn fixed_peers(config: &Config, peer_source: &FixedPeers) -> Option<PeerDiscovery> {
    if config.peer.nodes.is_empty() {
        return None;
    }

    // Loading the configuration has already rejected a list of nodes without a key file.
    let key_file = config.peer.key_file.clone()?;
    let node_names = config
        .peer
        .nodes
        .iter()
        .map(|node| node.name.as_str().into());

    Some(PeerDiscovery {
        keys: KeySource::File(key_file),
        // Fixed functions are never scaled, so it is harmless that every gateway leads.
        is_scaling_leader: always(true),
        membership: peer_source.peers(),
        desired_nodes: always(DesiredNodes::named(node_names)),
        is_membership_known: always(true),
        is_view_stale: always(false),
        sees_all_calls: always(false),
        lists_only_running: false,
        shares_registry: false,
    })
}

async fn resolve_peers(nodes: FixedPeers, mut end: drain::Watch) {
    tokio::select! {
        biased; // the shutdown first
        () = end.signaled() => {}
        () = nodes.run() => {}
    }
}

/// Creates the temporary directory in which a gateway with a fixed list of functions keeps its
/// store by default. If that fails, as on a read-only file system, the directory is removed from
/// `config`, and the gateway runs without a store.
pub fn create_or_disable_temporary_store(config: &mut Config) {
    const REMEDY: &str = "mount a volume and set SlimFaas__Store__Directory";

    if !config.store_is_temporary {
        return;
    }
    let Some(dir) = &config.store_directory else {
        return;
    };

    match directory::create_private(dir) {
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

/// A value that never changes.
pub(super) fn always<T>(value: T) -> watch::Receiver<T> {
    watch::Sender::new(value).subscribe()
}

/// Treats all callers as external, for orchestrators that do not know their pods.
struct NoCallers;

impl CallerIndex for NoCallers {
    fn identify(&self, _peer: SocketAddr, _local: SocketAddr) -> BoxFuture<'_, Caller> {
        Box::pin(std::future::ready(Caller::Outside))
    }
}
