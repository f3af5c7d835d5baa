//! The agent's main loop: observes the cluster and the node, and reconciles the BPF maps.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::StreamExt;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::{GuardFlags, Identity};
use slimfaas_kubernetes::ConnectError;
use slimfaas_kubernetes::node::objects::{AGENT_NAME, AgentWatch, NodeChange, NodePod};
use slimfaas_kubernetes::node::{NodeApi, NodeApiError};
use slimfaas_model::visibility::CallerSelector;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::net;
use slimfaas_platform::signal::Termination;
use tokio::task::JoinSet;

use super::authority::ReviewRequest;
use super::desired::MapContents;
use super::freezer::{FreezeCandidate, FreezeOptions, Freezer};
use super::gateways::{GatewayLink, NodeTraffic};
use super::kernel::{self, CallerCounts, Kernel, KernelDenial, KernelError, LoadOptions};
use super::observed::{CgroupId, ObservedState};
use super::paths::{AgentPaths, AgentPathsError, read_object};
use super::pins::{Pins, PinsError};
use super::policy::{self, NodePolicy, PolicySettings};
use super::rotation::random_key;
use super::status::{self, AgentStatus};
use super::{cgroups, connections, denials};

/// Scan period while a new pod's cgroup is missing: shorter than its containers take to connect
/// anywhere, since a process without a known cgroup has no identity.
const FAST_SCAN_PERIOD: Duration = Duration::from_millis(10);
/// Default period of cgroup scans, and of metric updates.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
/// Period at which connections are sampled and redirects are planned.
const TRAFFIC_PERIOD: Duration = Duration::from_millis(250);
/// Time after an event of a local pod for which the short scan period applies: a pod's cgroup may
/// never appear.
const FAST_SCAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after writing the Secret, in which the watch reports the result.
const SECRET_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of watch events that are applied together.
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
    /// Namespace of the agents, which holds their Secret
    #[arg(long, env = "SLIMFAAS_NAMESPACE", default_value = "slimfaas-system")]
    namespace: String,
    /// Callers that may scrape all guarded pods: comma-separated `namespace/*` or
    /// `namespace/workload`
    #[arg(long, env = "SLIMFAAS_MONITORING_CALLERS", default_value = "monitoring/*", value_parser = parse_callers)]
    monitoring_callers: Box<[CallerSelector]>,
    /// Seconds without a working agent for which new pods stay closed until they are classified; 0
    /// leaves them open
    #[arg(long, env = "SLIMFAAS_HOLD_SECONDS", default_value_t = 300)]
    hold_seconds: u32,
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

fn parse_callers(text: &str) -> Result<Box<[CallerSelector]>, &'static str> {
    let entries = text
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    entries
        .map(|entry| {
            CallerSelector::parse(entry).ok_or("expected `namespace/*` or `namespace/workload`")
        })
        .collect()
}

/// The agent could not start, or could not clean up.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The node lacks a requirement, or the eBPF object is missing.
    #[error(transparent)]
    Paths(#[from] AgentPathsError),
    /// The eBPF programs could not be loaded or attached.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The programs could not be detached during an uninstall.
    #[error("failed to uninstall; run `slimfaas-agent detach` on this node")]
    Detach(#[from] PinsError),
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
    #[error(
        "cannot freeze pods: {0} (check the directory of --watchdog, and that the cgroups are mounted writable)"
    )]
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

/// Runs until termination is requested. Pinned programs stay attached after that, unless the agents
/// are uninstalled.
///
/// # Errors
/// Fails if a step of the startup fails, or the programs cannot be attached or detached. Other
/// failures are logged and retried.
pub async fn run(options: RunOptions, termination: Termination) -> Result<(), AgentError> {
    let api = NodeApi::connect(&options.namespace).await?;
    let mut agent = Agent::load(&options)?;
    agent.scan_cgroups().await?;
    agent.publish_status();
    let listener = net::listen(options.listen)
        .and_then(net::TcpListener::from_std)
        .map_err(|source| AgentError::Listen {
            address: options.listen,
            source,
        })?;
    let mut tasks = JoinSet::new();
    let shown = Arc::clone(&agent.status);
    tasks.spawn(net::status::serve(listener, move |path| {
        status::answer(path, &shown.lock())
    }));
    agent.follow(&api, &options.node, termination).await?;
    if !agent.observed.own.is_uninstalled() {
        tracing::info!("shutting down; pinned programs stay attached");
        return Ok(());
    }
    agent.link.leave().await;
    let pins = agent.pins.take();
    // Thaws all pods, and closes the links that are not pinned.
    drop(agent);
    pins.as_ref().map(Pins::detach).transpose()?;
    tracing::info!("uninstalled; detached all programs");
    Ok(())
}

struct Agent {
    freezer: Option<Freezer>,
    link: GatewayLink,
    kernel: Kernel,
    pins: Option<Pins>,
    root: PathBuf,
    settings: PolicySettings,
    /// The value of `--hold-seconds`.
    hold: Duration,
    observed: ObservedState,
    /// The policy that the kernel holds.
    held: NodePolicy,
    /// The last reading of the kernel's denials.
    denials: Vec<KernelDenial>,
    /// The last reading of the callers of pods.
    callers: CallerCounts,
    status: Arc<Mutex<AgentStatus>>,
    /// This process has attached its programs. Before that, those of an earlier agent enforce its
    /// last policy.
    is_attached: bool,
    /// The observed state has changed since the last successful update of the maps.
    is_behind: bool,
    refused: u64,
    fast_scan_until: Instant,
}

impl Agent {
    /// Loads the programs with the maps of an earlier agent, if there was one.
    fn load(options: &RunOptions) -> Result<Self, AgentError> {
        let paths = AgentPaths::find()?;
        let object = read_object(options.programs.as_deref())?;
        let pins = options.pins.as_deref().map(Pins::new).or(paths.pins);
        if pins.is_none() {
            tracing::warn!("no writable bpffs is mounted; enforcement will end with this process");
        }
        let root = options.cgroup.clone().unwrap_or(paths.cgroups);
        let watchdog = options.freezing.watchdog.as_ref();
        let mut kernel = Kernel::load(LoadOptions {
            object: &object,
            pins: pins.clone(),
            freezing: watchdog.is_some(),
        })?;
        // Without a watchdog, nothing would thaw the pods if the agent failed.
        let freezer = watchdog.map(|dir| {
            Freezer::start(
                root.clone(),
                dir,
                &options.freezing,
                kernel.take_arrivals()?,
            )
            .map_err(AgentError::Freezer)
        });
        let (freezer, channels) = freezer.transpose()?.unzip();
        Ok(Self {
            freezer,
            link: GatewayLink::start(options.node.clone(), channels),
            pins,
            root,
            settings: PolicySettings {
                namespace: options.namespace.clone(),
                monitors: options.monitoring_callers.to_vec(),
            },
            hold: Duration::from_secs(options.hold_seconds.into()),
            observed: ObservedState::new(&options.node),
            held: NodePolicy {
                maps: kernel.read()?,
                ..NodePolicy::default()
            },
            denials: kernel.denials()?,
            callers: CallerCounts::new(),
            status: Arc::default(),
            is_attached: false,
            is_behind: true,
            refused: 0,
            fast_scan_until: clock::now(),
            kernel,
        })
    }

    /// Reconciles until termination was requested and its cause is known. Requests to the API
    /// server run in tasks, because a new pod must be identified before its first connection.
    async fn follow(
        &mut self,
        api: &NodeApi,
        node: &str,
        mut termination: Termination,
    ) -> Result<(), AgentError> {
        let mut changes = api.follow(node).ready_chunks(BATCH);
        let (mut reviews, mut secret_writes) = (JoinSet::new(), JoinSet::new());
        let [mut scanned_at, mut reported_at, mut sampled_at] = [clock::now(); 3];
        let mut signaled_at: Option<Instant> = None;
        loop {
            let review_at = self.start_review(api, &mut reviews);
            self.repair_secret(api, &mut secret_writes);
            tokio::select! {
                biased; // termination first, and timers only after all events
                _signal = termination.wait(), if signaled_at.is_none() => signaled_at = Some(clock::now()),
                Some(Ok((request, is_allowed))) = reviews.join_next() => {
                    self.is_behind |= self.observed.authority.record(&request, is_allowed, clock::now());
                }
                Some(_ended) = secret_writes.join_next() => {}
                Some(batch) = changes.next() => batch.into_iter().for_each(|change| self.observe(change, node)),
                () = clock::until(review_at) => {}
                () = clock::until(Some((scanned_at + self.scan_period()).min(sampled_at + TRAFFIC_PERIOD))) => {}
            }
            let now = clock::now();
            if signaled_at.is_some_and(|at| self.observed.own.may_exit(now - at)) {
                return Ok(());
            }
            if now >= scanned_at + self.scan_period() {
                if let Err(error) = self.scan_cgroups().await {
                    tracing::warn!(%error, "failed to scan cgroups; new pods have no identity yet");
                }
                scanned_at = clock::now();
            }
            if self.is_behind {
                self.reconcile()?;
            }
            if now >= sampled_at + TRAFFIC_PERIOD {
                sampled_at = now;
                if let Err(error) = self.follow_traffic() {
                    tracing::error!(%error, "failed to count or redirect connections; will retry");
                }
            }
            if now >= reported_at + SCAN_PERIOD {
                reported_at = now;
                if let Err(error) = self.renew_settings().and_then(|()| self.read_callers()) {
                    tracing::error!(%error, "failed to access BPF maps; will retry");
                }
                self.publish_status();
            }
        }
    }

    fn observe(&mut self, change: NodeChange, node: &str) {
        match &change {
            NodeChange::Pod(pod) if *pod.node == *node => {
                self.fast_scan_until = clock::now() + FAST_SCAN_TIMEOUT
            }
            NodeChange::Gone(
                kind @ (AgentWatch::DaemonSet | AgentWatch::ServiceAccount | AgentWatch::Namespace),
                _,
            ) => {
                tracing::info!(
                    ?kind,
                    "an object of the agents was deleted; this may be an uninstall"
                );
            }
            NodeChange::Failed(watch, error) => {
                tracing::warn!(?watch, %error, "a watch failed; keeping the last known policy, and will retry");
            }
            _ => {}
        }
        self.is_behind |= self.observed.apply(change);
    }

    /// Starts the next SubjectAccessReview, one at a time. Returns its time instead if it is not
    /// due yet.
    fn start_review(
        &self,
        api: &NodeApi,
        running: &mut JoinSet<(ReviewRequest, Option<bool>)>,
    ) -> Option<Instant> {
        if !running.is_empty() {
            return None;
        }
        let now = clock::now();
        let (at, request) = self.observed.authority.next_review(now)?;
        if at > now {
            return Some(at);
        }
        let api = api.clone();
        running.spawn(async move {
            let result = api.may_scale(&request.installation, &request.namespace).await;
            if let Err(error) = &result {
                tracing::warn!(%error, ?request, "failed to review a gateway's access; keeping the last result");
            }
            (request, result.ok())
        });
        None
    }

    /// Writes the Secret if it is missing or invalid. One agent succeeds, and all use what the
    /// watch reports.
    fn repair_secret(&self, api: &NodeApi, running: &mut JoinSet<()>) {
        let Some(secret) = self
            .observed
            .secret_to_write(random_key)
            .filter(|_| running.is_empty())
        else {
            return;
        };
        let api = api.clone();
        running.spawn(async move {
            match api.write_secret(&secret).await {
                Ok(()) => tracing::info!(secret = AGENT_NAME, "wrote the Secret, which was missing or invalid"),
                Err(NodeApiError::Conflict) => {}
                Err(error) => tracing::warn!(%error, secret = AGENT_NAME, "failed to write the Secret; will retry"),
            }
            tokio::time::sleep(SECRET_PAUSE).await;
        });
    }

    fn scan_period(&self) -> Duration {
        if clock::now() < self.fast_scan_until && self.observed.awaited() > 0 {
            FAST_SCAN_PERIOD
        } else {
            SCAN_PERIOD
        }
    }

    async fn scan_cgroups(&mut self) -> Result<(), AgentError> {
        let root = self.root.clone();
        // A full node has hundreds of directories.
        let found = tokio::task::spawn_blocking(move || cgroups::find(&root)).await;
        let found = found.map_err(io::Error::other).flatten();
        let found = found.map_err(|source| AgentError::Cgroups {
            path: self.root.clone(),
            source,
        })?;
        self.is_behind |= self.observed.set_found(found);
        Ok(())
    }

    /// Updates the maps, and attaches the programs after the first complete update. Only a failure
    /// to attach is fatal.
    fn reconcile(&mut self) -> Result<(), KernelError> {
        self.observed.track_authority(&self.held.maps, clock::now());
        let is_complete = self.is_attached || self.observed.pending().is_empty();
        let planned = is_complete
            .then(|| NodePolicy::plan(&self.observed, &self.settings, self.held.maps.keys));
        let Some(planned) = planned.flatten() else {
            // The API server that this agent is waiting for may be a static pod of this node.
            let mut maps = self.held.maps.clone();
            maps.guards.extend(
                policy::static_pods(&self.observed).map(|cgroup| (cgroup, policy::STATIC_POD)),
            );
            self.write(maps);
            return Ok(());
        };
        for workload in planned.contested.difference(&self.held.contested) {
            tracing::error!(
                ?workload,
                "identity collision; the workload counts as external until it is renamed"
            );
        }
        (self.held.workloads, self.held.contested) = (planned.workloads, planned.contested);
        self.write(planned.maps);
        if self.is_behind {
            return Ok(());
        }
        // After the rules, by which connections are classified.
        let cgroups: BTreeSet<_> = self
            .observed
            .found
            .pods
            .values()
            .map(|cgroup| cgroup.id)
            .collect();
        if let Err(error) = self
            .kernel
            .connections
            .follow(self.counted().map(|(_, id)| id), |id| cgroups.contains(&id))
        {
            tracing::error!(%error, "failed to count the connections of a pod; it may be stopped while in use");
        }
        if !self.is_attached {
            self.is_attached = true;
            self.renew_settings()?;
            // The redirects of an earlier agent end with its programs.
            self.link
                .publish(policy::node_facts(&self.observed, &self.settings));
            self.update_redirects()?;
            self.kernel
                .attach(&self.root, &self.observed.own_parents())?;
            tracing::info!(pinned = self.pins.is_some(), "enforcing identity");
            self.publish_status();
        }
        self.link
            .publish(policy::node_facts(&self.observed, &self.settings));
        self.follow_freezable();
        Ok(())
    }

    /// Writes the maps, and stays behind if the kernel rejects a change.
    fn write(&mut self, maps: MapContents) {
        let mut result = self
            .renew_settings()
            .and(self.kernel.apply(&self.held.maps.changes(&maps)));
        if self.is_attached {
            result = result.and(self.kernel.guard(&self.observed.own_parents()));
        }
        self.is_behind = result.is_err();
        let held = result.map(|()| maps).or_else(|error| {
            self.refused += 1;
            tracing::error!(%error, "failed to update BPF maps; will retry");
            self.kernel.read()
        });
        match held {
            Ok(maps) => self.held.maps = maps,
            Err(error) => tracing::error!(%error, "failed to read back BPF maps"),
        }
    }

    /// Renews the hold on unclassified pods, but only while this agent can classify them, and
    /// switches the log.
    fn renew_settings(&mut self) -> Result<(), KernelError> {
        if self.is_attached && !self.observed.is_stale {
            self.kernel.hold_unclassified(self.hold)?;
        }
        self.kernel.set_logging(self.observed.is_kernel_log_enabled)
    }

    /// Returns the pods whose connections are counted, with their cgroups.
    fn counted(&self) -> impl Iterator<Item = (&NodePod, CgroupId)> {
        let is_counted = |pod: &NodePod| {
            pod.access
                .as_ref()
                .is_some_and(|access| !access.is_sandboxed)
        };
        self.observed
            .local_pods()
            .filter_map(move |(pod, cgroup)| Some((pod, cgroup.filter(|_| is_counted(pod))?.id)))
    }

    /// Updates the redirects and then samples the connections, so that no confirmation comes with
    /// an older sample.
    fn follow_traffic(&mut self) -> Result<(), KernelError> {
        if !self.is_attached {
            return Ok(());
        }
        let closings = self.update_redirects();
        let report = |(pod, id)| {
            let (counts, callers) = (
                self.kernel.connections.read(id).ok()?,
                self.callers.get(&id),
            );
            Some(connections::report(
                pod,
                counts,
                callers.map_or(&[], |it| it),
                &self.held.workloads,
                kernel::now(),
            ))
        };
        let connections = self.counted().filter_map(report).collect();
        self.link.publish_traffic(NodeTraffic {
            connections,
            closings: closings.as_ref().cloned().unwrap_or_default(),
        });
        closings.map(drop)
    }

    /// Writes the redirects, and returns the closings that they confirm.
    fn update_redirects(&mut self) -> Result<Vec<(Arc<str>, u64)>, KernelError> {
        let gateways = self.link.working_gateways();
        let may_use = |namespace: &str, ip| {
            gateways
                .get(&ip)
                .is_some_and(|authority| authority.contains(namespace))
        };
        let plan = self.observed.plan_redirects(may_use, clock::now());
        let salt = self
            .observed
            .secret
            .keyring
            .map(|keyring| keyring.salt())
            .unwrap_or_default();
        let identity =
            |owner: Option<_>| owner.map_or(Identity::NONE, |owner| policy::identity(salt, &owner));
        let wanted: BTreeMap<_, _> = plan
            .redirects
            .into_iter()
            .map(|(from, (to, pod))| (from, (to, identity(pod))))
            .collect();
        self.kernel.redirects.set(&wanted).map(|()| plan.closings)
    }

    fn follow_freezable(&self) {
        let Some(freezer) = &self.freezer else { return };
        let candidates = self.observed.local_pods().filter_map(|(pod, cgroup)| {
            let is_served = self
                .observed
                .authority
                .over(&pod.owner.namespace)
                .next()
                .is_some();
            let cgroup = cgroup
                .filter(|_| is_served && pod.freezable.is_some())?
                .clone();
            Some((
                Arc::clone(&pod.uid),
                FreezeCandidate {
                    pod: pod.clone(),
                    cgroup,
                },
            ))
        });
        freezer.follow(candidates.collect());
    }

    /// Reads the callers that were counted or denied, and reports the latter.
    fn read_callers(&mut self) -> Result<(), KernelError> {
        self.kernel.print_log();
        self.callers = self.kernel.connections.callers()?;
        let before = std::mem::replace(&mut self.denials, self.kernel.denials()?);
        for denial in denials::between(&before, &self.denials, &self.held.workloads) {
            self.link.deny(denial);
        }
        Ok(())
    }

    fn publish_status(&self) {
        let maps = &self.held.maps;
        let pending = match self.observed.pending() {
            _ if self.is_attached => Vec::new(),
            inputs if inputs.is_empty() => vec!["the kernel to accept the policy"],
            inputs => inputs,
        };
        let (redirects, redirected) = self.kernel.redirects.counts();
        *self.status.lock() = AgentStatus {
            pending,
            counters: self.kernel.counters().unwrap_or_default(),
            forgers: self.kernel.forgers().unwrap_or_default(),
            cgroups: maps.cgroups.len(),
            known: maps.known.len(),
            guards: maps
                .guards
                .values()
                .filter(|guard| !guard.flags.has(GuardFlags::OPEN))
                .count(),
            installations: self.observed.authority.installations().len(),
            contested: self.held.contested.len(),
            evicted: self.observed.evicted,
            awaited: self.observed.awaited(),
            refused: self.refused,
            redirects,
            redirected,
            key_generation: maps.keys.generation,
        };
    }
}
