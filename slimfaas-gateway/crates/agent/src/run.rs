//! The agent's main loop: observes the node and reconciles the BPF maps.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{Stream, StreamExt};
use parking_lot::Mutex;
use slimfaas_cluster::kube::ConnectError;
use slimfaas_cluster::kube::node::{self, NodeChange, NodePod};
use slimfaas_ebpf::contract::Key;
use slimfaas_ebpf::identity::identity_of;
use slimfaas_model::identity::table::IdentityPolicy;
use slimfaas_peer::key::KeySource;
use slimfaas_peer::{BindError, PeerConnector};
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::drain;
use slimfaas_runtime::signal::Termination;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cgroups;
use super::desired::MapContents;
use super::freezer::{self, Candidates, FreezeCandidate, FreezeOptions, Freezer};
use super::gateways::PolicyClient;
use super::kernel::{Kernel, KernelError, LoadOptions};
use super::observed::ObservedState;
use super::paths::{AgentPaths, AgentPathsError, read_object};
use super::pins::Pins;
use super::secrets::{self, IdentitySecretError};
use super::status::{self, AgentStatus};

/// Scan period while a new pod's cgroup is missing: shorter than its containers take to connect anywhere, since a
/// process without a known cgroup has no identity.
const FAST_SCAN_PERIOD: Duration = Duration::from_millis(10);
/// Default period of cgroup scans, and of metric updates.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
/// Time after a pod event for which the short scan period applies: a pod's cgroup may never appear.
const FAST_SCAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Poll interval for the tag keys. Kubernetes takes about a minute to update a mounted Secret.
const KEYS_PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of pod events that are applied together.
const BATCH: usize = 512;

/// The command line of `slimfaas-agent run`.
#[derive(clap::Args)]
pub struct RunOptions {
    /// File of the eBPF programs [default: the one next to this executable]
    #[arg(long, env = "SLIMFAAS_PROGRAMS")]
    programs: Option<PathBuf>,
    /// This node's name in Kubernetes
    #[arg(long, env = "SLIMFAAS_NODE_NAME")]
    node: String,
    /// This agent's name on the peer port, usually that of its pod
    #[arg(long, env = "HOSTNAME", default_value = "slimfaas-agent")]
    name: String,
    /// Directory of the identity Secret: salt and current, and next and previous during a rotation
    #[arg(long, env = "SLIMFAAS_IDENTITY_SECRETS", default_value = "/etc/slimfaas/identity")]
    secrets: PathBuf,
    /// File with the peer key
    #[arg(long, env = "SLIMFAAS_PEER_KEY_FILE", default_value = "/etc/slimfaas/peer/key")]
    peer_key: PathBuf,
    /// Host and port of the gateways' peer port
    #[arg(long, env = "SLIMFAAS_GATEWAYS", default_value = "slimfaas-peers:3262")]
    gateways: String,
    /// Address of /health, /ready and /metrics
    #[arg(long, env = "SLIMFAAS_AGENT_LISTEN", default_value = "0.0.0.0:3263")]
    listen: SocketAddr,
    /// Cgroup to attach to [default: the root of the hierarchy]
    #[arg(long, env = "SLIMFAAS_CGROUP")]
    cgroup: Option<PathBuf>,
    /// Directory of pins in a bpffs [default: one in the first writable bpffs]
    #[arg(long, env = "SLIMFAAS_PINS")]
    pins: Option<PathBuf>,
    #[command(flatten)]
    freezing: FreezeOptions,
}

/// The agent could not start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The node lacks a requirement, or the eBPF object is missing.
    #[error(transparent)]
    Paths(#[from] AgentPathsError),
    /// The eBPF programs could not be loaded or attached.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The identity Secret is unreadable or invalid.
    #[error(transparent)]
    Secret(#[from] IdentitySecretError),
    /// The client for the peer port could not be set up.
    #[error(transparent)]
    Peers(#[from] BindError),
    /// The Kubernetes client could not be configured.
    #[error(transparent)]
    Kubernetes(#[from] ConnectError),
    /// The port for probes and metrics could not be bound.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The value of `--listen`.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The freezer could not start.
    #[error("cannot freeze pods: {0} (check the directory of --watchdog, and that the cgroups are mounted writable)")]
    Freezer(#[source] io::Error),
    /// The cgroup hierarchy could not be scanned.
    #[error("cannot scan the cgroups below {path}: {source}")]
    Cgroups {
        /// Root of the scan.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Runs until termination is requested. Pinned programs stay attached after that.
///
/// # Errors
/// Fails if a step of the startup fails. Later failures are logged and retried.
pub async fn run(options: RunOptions, mut termination: Termination) -> Result<(), AgentError> {
    let mut agent = Agent::start(&options).await?;
    let connector = PeerConnector::new(options.name.as_str().into(), KeySource::File(options.peer_key.clone()))?;
    let gateways = PolicyClient { address: options.gateways.clone(), client: connector.client() };
    let listener =
        status::bind(options.listen).map_err(|source| AgentError::Listen { address: options.listen, source })?;
    let channels = agent.start_freezer(&options.freezing)?;
    let pods = node::follow(&options.node).await?;
    let (policy_sender, policies) = watch::channel(None);
    let (end, ending) = drain::channel();
    let mut tasks = JoinSet::new();
    if let Some(channels) = channels {
        tasks.spawn(freezer::report_to_gateways(options.gateways.clone(), connector.client(), channels));
    }
    tasks.spawn(connector.run(watch::channel(Arc::from([])).1, ending));
    tasks.spawn(gateways.follow(policy_sender));
    tasks.spawn(status::serve(listener, Arc::clone(&agent.status)));
    tracing::info!(node = options.node, pinned = agent.is_pinned, "enforcing identity");
    tokio::select! {
        biased; // termination first
        signal = termination.wait() => tracing::info!(signal, "shutting down; pinned programs stay attached"),
        () = agent.follow(Box::pin(pods), policies) => {}
    }
    drop(end);
    Ok(())
}

struct Agent {
    kernel: Kernel,
    /// The contents of the kernel's maps.
    held: MapContents,
    observed: ObservedState,
    /// Pods whose owners want them frozen when they are not in use.
    freezable: BTreeMap<Arc<str>, NodePod>,
    freezer: Option<Freezer>,
    root: PathBuf,
    salt: Key,
    secrets: PathBuf,
    keys_read: Instant,
    status: Arc<Mutex<AgentStatus>>,
    is_pinned: bool,
    refused: u64,
    /// The last update failed and is due again.
    is_behind: bool,
    shown: Instant,
}

impl Agent {
    /// Loads and attaches the programs; they start with the maps of an earlier agent, if there was one.
    async fn start(options: &RunOptions) -> Result<Self, AgentError> {
        let paths = AgentPaths::find()?;
        let object = read_object(options.programs.as_deref())?;
        let salt = secrets::read_salt(&options.secrets)?;
        let pins = options.pins.as_deref().map(Pins::new).or(paths.pins);
        let is_pinned = pins.is_some();
        if !is_pinned {
            tracing::warn!("no writable bpffs is mounted; enforcement will end with this process");
        }
        let kernel =
            Kernel::load(LoadOptions { object: &object, pins, freezing: options.freezing.watchdog.is_some() })?;
        let held = kernel.read()?;
        let root = options.cgroup.clone().unwrap_or(paths.cgroups);
        let mut agent = Self {
            held,
            observed: ObservedState::default(),
            freezable: BTreeMap::new(),
            freezer: None,
            root,
            salt,
            secrets: options.secrets.clone(),
            keys_read: clock::now(),
            status: Arc::default(),
            is_pinned,
            refused: 0,
            is_behind: false,
            shown: clock::now(),
            kernel,
        };
        agent.observed.set_keys(secrets::read_keys(&agent.secrets)?);
        agent.scan_cgroups().await?;
        agent.reconcile();
        agent.kernel.attach(&agent.root, &agent.observed.guarded(&agent.held))?;
        Ok(agent)
    }

    /// Starts the freezer. Returns `None` without a watchdog, since nothing would thaw the pods if the agent failed.
    fn start_freezer(&mut self, options: &FreezeOptions) -> Result<Option<freezer::FreezerChannels>, AgentError> {
        let Some(dir) = &options.watchdog else { return Ok(None) };
        let arrivals = self.kernel.take_arrivals()?;
        let started = Freezer::start(self.root.clone(), dir, options, arrivals);
        let (freezer, channels) = started.map_err(AgentError::Freezer)?;
        self.freezer = Some(freezer);
        Ok(Some(channels))
    }

    fn follow_freezable(&self) {
        let Some(freezer) = &self.freezer else { return };
        let candidate = |(uid, pod): (&Arc<str>, &NodePod)| {
            let cgroup = self.observed.cgroup(uid)?.clone();
            Some((Arc::clone(uid), FreezeCandidate { pod: pod.clone(), cgroup }))
        };
        freezer.follow(self.freezable.iter().filter_map(candidate).collect::<Candidates>());
    }

    async fn follow(
        &mut self,
        pods: Pin<Box<dyn Stream<Item = NodeChange> + Send>>,
        mut policies: watch::Receiver<Option<Arc<IdentityPolicy>>>,
    ) {
        let mut pods = pods.ready_chunks(BATCH);
        let mut fast_scan_until = clock::now() + FAST_SCAN_TIMEOUT;
        loop {
            let is_fast_scan = self.observed.awaited() > 0 && clock::now() < fast_scan_until;
            let period = if is_fast_scan { FAST_SCAN_PERIOD } else { SCAN_PERIOD };
            let has_event = tokio::select! {
                biased; // the policy may revoke access
                Ok(()) = policies.changed() => {
                    let policy = policies.borrow_and_update().clone();
                    policy.into_iter().for_each(|policy| self.observed.set_policy(IdentityPolicy::clone(&policy)));
                    true
                }
                Some(changes) = pods.next() => {
                    changes.into_iter().for_each(|change| self.observe(change));
                    fast_scan_until = clock::now() + FAST_SCAN_TIMEOUT;
                    true
                }
                () = tokio::time::sleep(period) => false,
            };
            let has_new_cgroups = self.scan_cgroups().await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to scan cgroups; new pods have no identity yet");
                false
            });
            let has_new_keys = self.read_keys();
            if has_event || has_new_cgroups || has_new_keys || self.is_behind {
                self.reconcile();
                self.follow_freezable();
            }
            self.kernel.print_log();
            if clock::now().saturating_duration_since(self.shown) >= SCAN_PERIOD {
                self.publish_status();
            }
        }
    }

    fn observe(&mut self, change: NodeChange) {
        match change {
            NodeChange::Pod(pod) => {
                let owner = &pod.owner;
                let identity = identity_of(self.salt, &owner.namespace, &owner.kind, &owner.name);
                self.observed.put_pod(Arc::clone(&pod.uid), identity);
                if pod.freezable.is_some() {
                    self.freezable.insert(Arc::clone(&pod.uid), *pod);
                } else {
                    self.freezable.remove(&pod.uid);
                }
            }
            NodeChange::Gone(uid) => {
                self.observed.remove_pod(&uid);
                self.freezable.remove(&uid);
            }
            NodeChange::Listed => self.observed.set_listed(),
            NodeChange::Failed(error) => {
                tracing::warn!(error, "the watch of this node's pods failed; will retry");
            }
        }
    }

    async fn scan_cgroups(&mut self) -> Result<bool, AgentError> {
        let root = self.root.clone();
        // A full node has hundreds of directories.
        let found = tokio::task::spawn_blocking(move || cgroups::find(&root)).await;
        let found = found.map_err(io::Error::other).flatten();
        let fail = |source| AgentError::Cgroups { path: self.root.clone(), source };
        Ok(self.observed.set_found(found.map_err(fail)?))
    }

    /// Returns whether the keys changed. If the files are invalid, the last keys stay in use.
    fn read_keys(&mut self) -> bool {
        let now = clock::now();
        if now.saturating_duration_since(self.keys_read) < KEYS_PERIOD {
            return false;
        }
        self.keys_read = now;
        let keys = match secrets::read_keys(&self.secrets) {
            Ok(keys) => keys,
            Err(error) => {
                tracing::warn!(%error, "failed to read the tag keys; keeping the last ones");
                return false;
            }
        };
        let have_changed = self.observed.set_keys(keys);
        if have_changed {
            tracing::info!("tag keys changed");
        }
        have_changed
    }

    fn reconcile(&mut self) {
        let desired = self.observed.desired(&self.held);
        let changes = self.held.changes(&desired);
        let guarded = self.observed.guarded(&desired);
        match self.kernel.apply(&changes).and_then(|()| self.kernel.guard(&guarded)) {
            Ok(()) => {
                self.held = desired;
                self.is_behind = false;
            }
            Err(error) => {
                self.is_behind = true;
                self.refused += 1;
                tracing::error!(%error, "failed to update BPF maps; will retry");
                match self.kernel.read() {
                    Ok(held) => self.held = held,
                    Err(error) => tracing::error!(%error, "failed to read back BPF maps"),
                }
            }
        }
        self.publish_status();
    }

    fn publish_status(&mut self) {
        self.shown = clock::now();
        let shown = AgentStatus {
            pending: self.observed.pending(),
            counters: self.kernel.counters().unwrap_or_default(),
            forgers: self.kernel.forgers().unwrap_or_default(),
            cgroups: self.held.cgroups.len(),
            known: self.held.known.len(),
            guards: self.held.guards.len(),
            awaited: self.observed.awaited(),
            refused: self.refused,
            key_generation: self.held.keys.generation,
        };
        *self.status.lock() = shown;
    }
}
