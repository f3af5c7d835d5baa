//! The agent's main loop: collects knowledge and updates the kernel.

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
use super::freezer::{self, Candidate, Candidates, FreezeOptions, Freezer};
use super::gateways::PolicyClient;
use super::kernel::{Kernel, KernelError, LoadOptions};
use super::observed::ObservedState;
use super::paths::{AgentPaths, AgentPathsError, read_object};
use super::pins::Pins;
use super::secrets::{self, IdentitySecretError};
use super::status::{self, AgentStatus};

/// Scan period while a new pod's cgroup is missing: shorter than its containers take to connect anywhere, since a
/// process without a known cgroup has no identity.
const SCAN_PERIOD_EXPECTANT: Duration = Duration::from_millis(10);
/// Scan period otherwise; also the period of the shown counters.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
/// How long after a pod event the short period applies: a pod's cgroup may never appear.
const EXPECTANT_TIMEOUT: Duration = Duration::from_secs(60);
/// Kubernetes takes about a minute to update a mounted Secret.
const KEYS_PERIOD: Duration = Duration::from_secs(5);
/// Pod events that are applied together.
const BATCH: usize = 512;

/// The command line of `slimfaas-agent run`.
#[derive(clap::Args)]
pub struct RunOptions {
    /// File of the eBPF programs [default: the one next to this executable]
    #[arg(long, env = "SLIMFAAS_PROGRAMS")]
    pub programs: Option<PathBuf>,
    /// This node's name in Kubernetes
    #[arg(long, env = "SLIMFAAS_NODE_NAME")]
    pub node: String,
    /// This agent's name on the peer port, usually that of its pod
    #[arg(long, env = "HOSTNAME", default_value = "slimfaas-agent")]
    pub name: String,
    /// Directory of the identity Secret: salt and current, and next and previous during a rotation
    #[arg(long, env = "SLIMFAAS_IDENTITY_SECRETS", default_value = "/etc/slimfaas/identity")]
    pub secrets: PathBuf,
    /// File with the peer key
    #[arg(long, env = "SLIMFAAS_PEER_KEY_FILE", default_value = "/etc/slimfaas/peer/key")]
    pub peer_key: PathBuf,
    /// Host and port of the gateways' peer port
    #[arg(long, env = "SLIMFAAS_GATEWAYS", default_value = "slimfaas-peers:3262")]
    pub gateways: String,
    /// Address of /health, /ready and /metrics
    #[arg(long, env = "SLIMFAAS_AGENT_LISTEN", default_value = "0.0.0.0:3263")]
    pub listen: SocketAddr,
    /// Cgroup to attach to [default: the root of the hierarchy]
    #[arg(long, env = "SLIMFAAS_CGROUP")]
    pub cgroup: Option<PathBuf>,
    /// Directory of pins in a bpffs [default: one in the first writable bpffs]
    #[arg(long, env = "SLIMFAAS_PINS")]
    pub pins: Option<PathBuf>,
    #[command(flatten)]
    pub freezing: FreezeOptions,
}

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error(transparent)]
    Paths(#[from] AgentPathsError),
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error(transparent)]
    Secret(#[from] IdentitySecretError),
    #[error(transparent)]
    Peers(#[from] BindError),
    #[error(transparent)]
    Kubernetes(#[from] ConnectError),
    #[error("cannot listen on {address}: {source}")]
    Listen { address: SocketAddr, source: io::Error },
    #[error("cannot freeze pods: {0} (check the directory of --watchdog, and that the cgroups are mounted writable)")]
    Freezer(#[source] io::Error),
    #[error("cannot scan the cgroups below {path}: {source}")]
    Cgroups { path: PathBuf, source: io::Error },
}

/// Runs until termination is requested. Pinned programs stay attached after that.
pub async fn run(options: RunOptions, mut termination: Termination) -> Result<(), AgentError> {
    let mut agent = Agent::start(&options).await?;
    let connector = PeerConnector::new(options.name.as_str().into(), KeySource::File(options.peer_key.clone()))?;
    let gateways = PolicyClient { address: options.gateways.clone(), client: connector.client() };
    let listener =
        status::bind(options.listen).map_err(|source| AgentError::Listen { address: options.listen, source })?;
    let exchange = agent.start_freezer(&options.freezing)?;
    let pods = node::follow(&options.node).await?;
    let (policy_sender, policies) = watch::channel(None);
    let (end, ending) = drain::channel();
    let mut tasks = JoinSet::new();
    if let Some(exchange) = exchange {
        tasks.spawn(freezer::follow_gateways(options.gateways.clone(), connector.client(), exchange));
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

    /// `None`: no pod is frozen, since nothing would thaw it if the agent failed.
    fn start_freezer(&mut self, options: &FreezeOptions) -> Result<Option<freezer::Exchange>, AgentError> {
        let Some(dir) = &options.watchdog else { return Ok(None) };
        let arrivals = self.kernel.take_arrivals()?;
        let started = Freezer::start(self.root.clone(), dir, options, arrivals);
        let (freezer, exchange) = started.map_err(AgentError::Freezer)?;
        self.freezer = Some(freezer);
        Ok(Some(exchange))
    }

    fn follow_freezable(&self) {
        let Some(freezer) = &self.freezer else { return };
        let candidate = |(uid, pod): (&Arc<str>, &NodePod)| {
            let cgroup = self.observed.cgroup(uid)?.clone();
            Some((Arc::clone(uid), Candidate { pod: pod.clone(), cgroup }))
        };
        freezer.follow(self.freezable.iter().filter_map(candidate).collect::<Candidates>());
    }

    async fn follow(
        &mut self,
        pods: Pin<Box<dyn Stream<Item = NodeChange> + Send>>,
        mut policies: watch::Receiver<Option<Arc<IdentityPolicy>>>,
    ) {
        let mut pods = pods.ready_chunks(BATCH);
        let mut expectant_until = clock::now() + EXPECTANT_TIMEOUT;
        loop {
            let is_expectant = self.observed.awaited() > 0 && clock::now() < expectant_until;
            let period = if is_expectant { SCAN_PERIOD_EXPECTANT } else { SCAN_PERIOD };
            let has_event = tokio::select! {
                biased; // the policy may revoke access
                Ok(()) = policies.changed() => {
                    let policy = policies.borrow_and_update().clone();
                    policy.into_iter().for_each(|policy| self.observed.set_policy(IdentityPolicy::clone(&policy)));
                    true
                }
                Some(changes) = pods.next() => {
                    changes.into_iter().for_each(|change| self.learn(change));
                    expectant_until = clock::now() + EXPECTANT_TIMEOUT;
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
                self.show();
            }
        }
    }

    fn learn(&mut self, change: NodeChange) {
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
        self.show();
    }

    fn show(&mut self) {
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
