//! The agent's main loop: observes the cluster and the node, and reconciles the BPF maps.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::stream::StreamExt;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::{GuardFlags, Identity};
use slimfaas_kube_objects::client::ConnectError;
use slimfaas_kube_objects::installation::AGENT_NAME;
use slimfaas_model::access::visibility::CallerSelector;
use slimfaas_platform::clock::Instant;
use slimfaas_platform::signal::Termination;
use slimfaas_platform::{clock, net};
use tokio::task::JoinSet;

use super::desired::MapUpdate;
use super::freezer::{Candidates, FreezeCandidate, FreezeOptions, Freezer, FreezerChannels};
use super::gateways::{GatewayLink, NodeTraffic};
use super::kernel::{
    AttachPoints, Handover, Kernel, KernelDenial, KernelError, KernelRedirect, LoadOptions,
};
use super::limits::{ExceededLimits, LimitHistory};
use super::observed::{ObservedState, PolicyImpact};
use super::paths::{AgentPaths, AgentPathsError, read_object};
use super::policy::NodePolicy;
use super::redirects::{DestinationKind, RedirectPlan};
use super::rotation::random_key;
use super::sampler::UseSampler;
use super::status::AgentStatus;
use super::{cgroups, denials, kernel, policy, status, uninstall};
use crate::api_server::objects::{AgentSecret, AgentWatch, NodeChange, RbacEvent};
use crate::api_server::{NodeApi, NodeApiError};
use crate::kernel::pins::{Pins, PinsError};
use crate::observed::authority::{ReviewRequest, ReviewResult};
use crate::policy::hold::Hold;

/// Scan period while a new pod's cgroup is missing: shorter than its containers take to connect
/// anywhere, since a process without a known cgroup has no identity.
const FAST_SCAN_PERIOD: Duration = Duration::from_millis(10);
/// Period of cgroup scans while nothing suggests a change.
const SCAN_PERIOD: Duration = Duration::from_secs(10);
/// Interval at which all periodic work is done. Each wakeup costs more than the work of an idle node.
const TICK: Duration = Duration::from_secs(1);
/// Period at which connections are sampled and redirects are planned, during a closing and after a
/// watch event.
const TRAFFIC_PERIOD: Duration = Duration::from_millis(250);
/// That period after a change of a slice or a pod: a request may be waiting for the handover.
const FAST_TRAFFIC_PERIOD: Duration = Duration::from_millis(25);
/// Time after an event of a local pod for which the short scan period applies: a pod's cgroup may
/// never appear.
const FAST_SCAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after writing the Secret, in which the watch reports the result.
const SECRET_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of watch events that are applied together.
const EVENTS_PER_BATCH: usize = 512;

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
    #[arg(long, env = "SLIMFAAS_NAMESPACE", default_value = "slimfaas-agents")]
    namespace: String,
    /// Callers that may scrape all guarded pods: comma-separated `namespace/*` or
    /// `namespace/workload`
    #[arg(
        long,
        env = "SLIMFAAS_MONITORING_CALLERS",
        default_value = "monitoring/*",
        value_parser = parse_callers
    )]
    monitoring_callers: Box<[CallerSelector]>,
    /// Seconds for which a new pod stays closed while no agent classifies it; 0 leaves it open
    #[arg(long, env = "SLIMFAAS_HOLD_SECONDS", default_value = "10")]
    #[arg(value_parser = slimfaas_config::duration::parse)]
    hold_seconds: Duration,
    /// Key of a taint to remove from this node once its pods are guarded
    #[arg(long, env = "SLIMFAAS_STARTUP_TAINT")]
    startup_taint: Option<String>,
    /// Address of /health, /ready and /metrics [default: port 3263 of all addresses]
    #[arg(long, env = "SLIMFAAS_AGENT_LISTEN")]
    listen: Option<SocketAddr>,
    /// Cgroup to attach to [default: the root of the node's hierarchy]
    #[arg(long, env = "SLIMFAAS_CGROUP")]
    cgroup: Option<PathBuf>,
    /// Directory of pins in a bpffs [default: one in the first writable bpffs]
    #[arg(long, env = "SLIMFAAS_PINS")]
    pins: Option<PathBuf>,
    #[command(flatten)]
    freezing: FreezeOptions,
}

#[derive(Debug, thiserror::Error)]
#[error("expected `namespace/*` or `namespace/workload`")]
struct InvalidMonitor;

fn parse_callers(text: &str) -> Result<Box<[CallerSelector]>, InvalidMonitor> {
    text.split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .map(|entry| CallerSelector::parse(entry).ok_or(InvalidMonitor))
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
    /// The directory of pins could not be reserved.
    #[error(transparent)]
    Pins(PinsError),
    /// Nodes that are containers share a bpffs.
    #[error(
        "the pins in the bpffs belong to a node with another root cgroup; give each node its own \
         bpffs or SLIMFAAS_PINS, or run `slimfaas-agent detach` if that node no longer exists"
    )]
    ForeignPins,
    /// The Kubernetes client could not be configured.
    #[error(transparent)]
    Kubernetes(#[from] ConnectError),
    /// The port for probes and metrics could not be bound.
    #[error("cannot listen for probes and metrics: {0}; check --listen")]
    Listen(#[source] io::Error),
    /// The freezer could not start.
    #[error(
        "cannot freeze pods: {0} (check the directory of --watchdog, and that the cgroups are \
         mounted writable)"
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
pub fn run(
    options: RunOptions,
    termination: Termination,
) -> LocalBoxFuture<'static, Result<(), AgentError>> {
    // Without the box, the binary's crate would compile the main loop.
    Box::pin(run_agent(options, termination))
}

async fn run_agent(options: RunOptions, termination: Termination) -> Result<(), AgentError> {
    let api = NodeApi::connect(&options.namespace).await?;
    let mut agent = Agent::load(&options)?;
    agent.scan_cgroups().await?;
    agent.publish_status();
    let _status_server = serve_status(options.listen, Arc::clone(&agent.status))?;

    if agent.run(&api, &options, termination).await? == ExitCause::Uninstall {
        return agent.uninstall().await;
    }
    tracing::info!("shutting down; pinned programs stay attached");
    Ok(())
}

/// The reason why the agent was asked to terminate.
#[derive(PartialEq, Eq)]
enum ExitCause {
    Restart,
    Uninstall,
}

/// Serves probes and metrics until the returned task is dropped.
fn serve_status(
    address: Option<SocketAddr>,
    status: Arc<Mutex<AgentStatus>>,
) -> Result<JoinSet<()>, AgentError> {
    let listener = status::listen(address).map_err(AgentError::Listen)?;
    let server = net::status::serve(listener, move |path| status::answer(path, &status.lock()));
    Ok(JoinSet::from_iter([server]))
}

fn reserve_pins(pins: &Pins, cgroup_root: &Path) -> Result<(), AgentError> {
    let root = std::fs::metadata(cgroup_root).map_err(|source| AgentError::Cgroups {
        path: cgroup_root.to_owned(),
        source,
    })?;

    if !pins.reserve(root.ino()).map_err(AgentError::Pins)? {
        return Err(AgentError::ForeignPins);
    }
    Ok(())
}

fn start_freezer(
    options: &FreezeOptions,
    root: &Path,
    kernel: &mut Kernel,
) -> Result<Option<(Freezer, FreezerChannels)>, AgentError> {
    // Without a watchdog, nothing would thaw the pods if the agent failed.
    let Some(dir) = &options.watchdog else {
        return Ok(None);
    };

    let (counters, thaws) = kernel.take_arrivals()?;
    Freezer::start(root, dir, options, counters, thaws)
        .map(Some)
        .map_err(AgentError::Freezer)
}

async fn review_access(api: NodeApi, request: ReviewRequest) -> (ReviewRequest, ReviewResult) {
    let answer = api.may_scale(&request.installation, &request.scope).await;

    let result = match answer {
        Ok(true) => ReviewResult::Allowed,
        Ok(false) => ReviewResult::Denied,
        Err(error) => {
            tracing::warn!(
                %error,
                ?request,
                "failed to review a gateway's access; keeping the last result"
            );
            ReviewResult::Failed
        }
    };
    (request, result)
}

async fn write_secret(api: NodeApi, secret: AgentSecret) {
    match api.write_secret(&secret).await {
        Ok(()) => tracing::info!(
            secret = AGENT_NAME,
            "wrote the Secret, which was missing or invalid"
        ),
        // Another agent was faster.
        Err(NodeApiError::Conflict) => {}
        Err(error) => {
            tracing::warn!(%error, secret = AGENT_NAME, "failed to write the Secret; will retry");
        }
    }

    tokio::time::sleep(SECRET_PAUSE).await;
}

/// Logs the watch events that matter to an operator.
fn log_change(change: &NodeChange) {
    match change {
        NodeChange::Gone(
            kind @ (AgentWatch::DaemonSet | AgentWatch::ServiceAccount | AgentWatch::Namespace),
            _,
        ) => {
            tracing::info!(
                ?kind,
                "an object of the agents was deleted; this may be an uninstall"
            );
        }
        NodeChange::Listed(AgentWatch::LocalPods) => tracing::info!("listed the pods of this node"),
        NodeChange::Failed(watch, error) => {
            tracing::warn!(
                ?watch,
                %error,
                "a watch failed; keeping the last known policy, and will retry"
            );
        }
        _ => {}
    }
}

/// The times at which the periodic work was last done.
struct LastRuns {
    scan: Instant,
    traffic: Instant,
    tick: Instant,
}

struct Agent {
    freezer: Option<Freezer>,
    gateways: GatewayLink,
    kernel: Kernel,
    pins: Option<Pins>,
    cgroup_root: PathBuf,
    /// Callers that may connect to all scrape ports.
    monitors: Vec<CallerSelector>,
    hold: Hold,
    observed: ObservedState,
    /// The policy that the kernel holds.
    enforced: NodePolicy,
    /// The last reading of the kernel's denials.
    denials: Vec<KernelDenial>,
    sampler: UseSampler,
    status: Arc<Mutex<AgentStatus>>,
    /// This process has attached its programs. Before that, those of an earlier agent enforce its
    /// last policy.
    is_attached: bool,
    /// A network plugin has attached a connect program to the root without `BPF_F_ALLOW_MULTI`. The
    /// agent's would override it, so they are detached.
    has_hook_conflict: bool,
    /// The effect of all changes since the last successful update of the maps.
    outdated: PolicyImpact,
    limits: LimitHistory,
    /// Number of updates that the kernel has rejected.
    failed_updates: u64,
    fast_scan_until: Instant,
    /// The result of [`cgroups::read_stat`] before the last scan.
    cgroup_stat: Option<Vec<u8>>,
    /// Time from the last update of the redirects to the next, if that cannot wait for a tick.
    traffic_period: Option<Duration>,
}

impl Agent {
    /// Loads the programs with the maps of an earlier agent, if there was one.
    fn load(options: &RunOptions) -> Result<Self, AgentError> {
        let default_paths = AgentPaths::find()?;
        let pins = options
            .pins
            .as_deref()
            .map(Pins::new)
            .or(default_paths.pins);
        let cgroup_root = options.cgroup.clone().unwrap_or(default_paths.cgroups);
        if let Some(pins) = &pins {
            reserve_pins(pins, &cgroup_root)?;
        }

        let object = read_object(options.programs.as_deref())?;
        if pins.is_none() {
            tracing::warn!("no writable bpffs is mounted; enforcement will end with this process");
        }
        let mut kernel = Kernel::load(LoadOptions {
            object: &object,
            pins: pins.clone(),
            freezing: options.freezing.watchdog.is_some(),
        })?;

        // Both are `None` if no watchdog is configured, which disables freezing.
        let (freezer, freezer_channels) =
            start_freezer(&options.freezing, &cgroup_root, &mut kernel)?.unzip();

        Ok(Self {
            // Background workers.
            freezer,
            gateways: GatewayLink::start(options.node.clone(), freezer_channels),

            // Configuration.
            pins,
            cgroup_root,
            monitors: options.monitoring_callers.to_vec(),
            hold: Hold::new(options.hold_seconds),

            // The last known state of the cluster and the kernel.
            observed: ObservedState::new(&options.node, &options.namespace),
            enforced: NodePolicy::inherit(kernel.read()?),
            denials: kernel.denials()?,
            sampler: UseSampler::new(options.monitoring_callers.to_vec()),
            kernel,

            // Progress of the reconciliation.
            status: Arc::default(),
            is_attached: false,
            has_hook_conflict: false,
            outdated: PolicyImpact::Authority,
            limits: LimitHistory::default(),
            failed_updates: 0,
            fast_scan_until: clock::now(),
            cgroup_stat: None,
            traffic_period: Some(TRAFFIC_PERIOD),
        })
    }

    /// Keeps the kernel in sync with the API server until the agent terminates. Requests to the API
    /// server run in tasks, so that they never delay the identity of a new pod.
    async fn run(
        &mut self,
        api: &NodeApi,
        options: &RunOptions,
        mut termination: Termination,
    ) -> Result<ExitCause, AgentError> {
        // The last scan precedes the list of the node's pods.
        let cgroups = self.observed.cgroups.pods.values();
        self.hold.exempt(cgroups.map(|cgroup| cgroup.id));

        let node = &options.node;
        let mut changes = api.follow(node).ready_chunks(EVENTS_PER_BATCH);
        let mut rbac_events = api.follow_rbac();
        let mut reviews = JoinSet::new();
        let mut secret_writes = JoinSet::new();
        let mut taint_removal = JoinSet::new();
        let mut last_runs = LastRuns {
            scan: clock::now(),
            traffic: clock::now(),
            tick: clock::now(),
        };
        let mut signaled_at = None;
        let mut uninstall_check = JoinSet::new();

        loop {
            let next_review_at = self.start_access_review(api, &mut reviews);
            self.repair_secret(api, &mut secret_writes);
            if let Some(key) = &options.startup_taint
                && self.is_attached
                && taint_removal.is_empty()
            {
                taint_removal.spawn(api.clone().run_taint_removal(node.clone(), key.clone()));
            }
            let next_work_at = self
                .next_scan_at(&last_runs)
                .min(self.next_traffic_at(&last_runs));

            tokio::select! {
                biased; // termination first, and timers only after all events
                _signal = termination.wait(), if signaled_at.is_none() => {
                    signaled_at = Some(clock::now());
                    uninstall_check.spawn(uninstall::has_begun(options.namespace.clone()));
                }
                Some(Ok(has_begun)) = uninstall_check.join_next() => {
                    if has_begun {
                        return Ok(ExitCause::Uninstall);
                    }
                }
                Some(Ok((request, result))) = reviews.join_next() => {
                    if self.observed.authority.record(&request, result, clock::now()) {
                        self.mark_outdated(PolicyImpact::Authority);
                    }
                }
                // The task logs its result; reaping it allows the next repair.
                Some(_) = secret_writes.join_next() => {}
                Some(_) = taint_removal.join_next() => {}
                Some(batch) = changes.next() => {
                    for change in batch {
                        self.observe(change, node);
                    }
                }
                Some(event) = rbac_events.next() => self.observe_rbac(&event),
                () = clock::until(next_review_at) => {}
                () = tokio::time::sleep_until(next_work_at) => {}
            }

            let now = clock::now();
            // After a signal the agent works a little longer, until it can tell an uninstall from a
            // restart: by the DaemonSet's command, or by the deletion of its Kubernetes objects.
            if let Some(signaled_at) = signaled_at {
                let objects = &self.observed.agent_objects;
                if objects.is_uninstalled() {
                    return Ok(ExitCause::Uninstall);
                }
                if uninstall_check.is_empty() && objects.may_exit(now - signaled_at) {
                    return Ok(ExitCause::Restart);
                }
            }
            self.run_due_work(&mut last_runs, now).await?;
        }
    }

    /// Reconciles if necessary, and does the periodic work that is due.
    async fn run_due_work(
        &mut self,
        last_runs: &mut LastRuns,
        now: Instant,
    ) -> Result<(), KernelError> {
        let is_tick = now >= last_runs.tick + TICK;
        if now >= self.next_scan_at(last_runs) && self.may_have_new_cgroups(last_runs, now) {
            if let Err(error) = self.scan_cgroups().await {
                tracing::warn!(%error, "failed to scan cgroups; new pods have no identity yet");
            }
            // Counted from the end, so that slow scans do not run back to back.
            last_runs.scan = clock::now();
        }

        if is_tick && self.is_attached {
            self.release_overdue_pods();
            if !self.sampler.is_following() {
                self.count_connections();
            }
            if let Err(error) = self.check_for_hook_conflict() {
                tracing::warn!(%error, "failed to query the root cgroup's programs; will retry");
            }
        }
        if self.observed.authority.has_expired(now) {
            self.mark_outdated(PolicyImpact::Authority);
        }
        if self.outdated != PolicyImpact::Unaffected {
            // Fails only if the programs cannot be attached, without which the agent is useless.
            self.reconcile()?;
        }

        if now >= self.next_traffic_at(last_runs) {
            last_runs.traffic = now;
            self.traffic_period = None;
            if let Err(error) = self.update_traffic() {
                tracing::error!(%error, "failed to count or redirect connections; will retry");
            }
        }

        if is_tick {
            last_runs.tick = now;
            if let Err(error) = self.renew_settings().and_then(|()| self.read_denials()) {
                tracing::error!(%error, "failed to access BPF maps; will retry");
            }
            self.record_limits(now);
            self.publish_status();
        }
        Ok(())
    }

    fn mark_outdated(&mut self, impact: PolicyImpact) {
        self.outdated = self.outdated.max(impact);
    }

    fn record_limits(&mut self, now: Instant) {
        let mut exceeded = std::mem::take(&mut self.observed.exceeded);
        exceeded.extend(std::mem::take(&mut self.sampler.exceeded));
        exceeded.extend(self.gateways.take_exceeded());
        for (limit, namespace) in self.limits.record(exceeded, now) {
            let name: &str = limit.into();
            tracing::warn!(limit = name, %namespace, consequence = %limit, "exceeded a limit");
        }
    }

    async fn uninstall(mut self) -> Result<(), AgentError> {
        self.gateways.leave().await;

        let pins = self.pins.take();
        // Thaws all pods, and closes the links that are not pinned.
        drop(self);
        if let Some(pins) = pins {
            pins.detach()?;
        }

        tracing::info!("uninstalled; detached all programs");
        Ok(())
    }

    /// Records a watch event, and requests a reconciliation if it may affect the policy.
    fn observe(&mut self, change: NodeChange, node: &str) {
        // A local pod's cgroup may appear soon, and must be found before its first connection.
        if let NodeChange::Pod(pod) = &change
            && *pod.node == *node
        {
            self.fast_scan_until = clock::now() + FAST_SCAN_TIMEOUT;
        }
        if self.observed.services.is_affected_by(&change) {
            self.traffic_period = Some(FAST_TRAFFIC_PERIOD);
        } else {
            self.traffic_period.get_or_insert(TRAFFIC_PERIOD);
        }
        log_change(&change);

        let impact = self.observed.apply(change);
        self.mark_outdated(impact);
    }

    fn observe_rbac(&mut self, event: &RbacEvent) {
        if let RbacEvent::Failed(error) = event {
            tracing::warn!(
                %error,
                "a watch of RBAC failed; repeating access reviews periodically, and will retry"
            );
        }
        self.observed.authority.apply_rbac(event, clock::now());
    }

    /// Starts the next SubjectAccessReview, one at a time. Returns its time instead if it is not
    /// due yet.
    fn start_access_review(
        &self,
        api: &NodeApi,
        running: &mut JoinSet<(ReviewRequest, ReviewResult)>,
    ) -> Option<Instant> {
        if !running.is_empty() {
            return None;
        }

        let (at, request) = self.observed.authority.next_review()?;
        if *at > clock::now() {
            return Some(*at);
        }

        running.spawn(review_access(api.clone(), request.clone()));
        None
    }

    /// Writes the Secret if it is missing or invalid. One agent succeeds, and all use what the
    /// watch reports.
    fn repair_secret(&self, api: &NodeApi, running: &mut JoinSet<()>) {
        if running.is_empty()
            && let Some(secret) = self.observed.secret_to_write(random_key)
        {
            running.spawn(write_secret(api.clone(), secret));
        }
    }

    fn next_scan_at(&self, last_runs: &LastRuns) -> Instant {
        let next_tick = last_runs.tick + TICK;
        if clock::now() < self.fast_scan_until && self.observed.pods_without_cgroup() > 0 {
            next_tick.min(last_runs.scan + FAST_SCAN_PERIOD)
        } else {
            next_tick
        }
    }

    fn next_traffic_at(&self, last_runs: &LastRuns) -> Instant {
        let next_tick = last_runs.tick + TICK;
        match self.traffic_period {
            Some(period) => next_tick.min(last_runs.traffic + period),
            None => next_tick,
        }
    }

    fn may_have_new_cgroups(&self, last_runs: &LastRuns, now: Instant) -> bool {
        now >= last_runs.scan + SCAN_PERIOD
            || self.observed.pods_without_cgroup() > 0
            || cgroups::read_stat(&self.cgroup_root) != self.cgroup_stat
    }

    async fn scan_cgroups(&mut self) -> Result<(), AgentError> {
        let root = self.cgroup_root.clone();
        let cgroup_stat = cgroups::read_stat(&root);
        // A full node has hundreds of directories.
        let found = tokio::task::spawn_blocking(move || cgroups::find(&root))
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(|source| AgentError::Cgroups {
                path: self.cgroup_root.clone(),
                source,
            })?;

        self.cgroup_stat = cgroup_stat;
        let has_changed = self.observed.set_cgroups(found);
        if has_changed {
            self.mark_outdated(PolicyImpact::Node);
        }
        Ok(())
    }

    /// Requests a reconciliation of the links when a conflict with a network plugin begins or ends.
    fn check_for_hook_conflict(&mut self) -> Result<(), KernelError> {
        let conflict = match kernel::check_connect_hooks_are_shared(&self.cgroup_root) {
            Ok(()) => None,
            Err(conflict @ KernelError::ExclusiveHook { .. }) => Some(conflict),
            Err(error) => return Err(error),
        };
        if conflict.is_some() == self.has_hook_conflict {
            return Ok(());
        }

        self.has_hook_conflict = conflict.is_some();
        self.mark_outdated(PolicyImpact::Node);
        if let Some(error) = conflict {
            tracing::error!(
                %error,
                "detaching the connect programs; callers on this node have no identity"
            );
        } else {
            tracing::info!("the root's connect hooks allow multiple programs again");
        }
        Ok(())
    }

    /// Ends the hold of new pods that the API server has not reported in time.
    fn release_overdue_pods(&mut self) {
        let guards = &self.enforced.maps.guards;
        let cgroups = self.observed.cgroups.pods.values().map(|cgroup| cgroup.id);
        let is_classified = |cgroup| guards.contains_key(&cgroup);

        let released = self.hold.update(cgroups, is_classified, clock::now());
        if released > 0 {
            tracing::warn!(
                pods = released,
                "opened new pods that the API server has not reported; private ones are unguarded \
                 until it does"
            );
            self.mark_outdated(PolicyImpact::Node);
        }
    }

    /// Updates the maps, and attaches the programs after the first complete update. Only a failure
    /// to attach is fatal.
    fn reconcile(&mut self) -> Result<(), KernelError> {
        let impact = std::mem::replace(&mut self.outdated, PolicyImpact::Unaffected);
        if impact == PolicyImpact::Authority {
            self.observed
                .track_authority(&self.enforced.maps, clock::now());
        }

        let Some(mut update) = self.plan_policy() else {
            self.classify_new_pods();
            return Ok(());
        };
        self.hold.open_released(&mut update.maps);
        self.write_maps(update);
        if self.outdated != PolicyImpact::Unaffected {
            // The kernel has rejected a change, so there is nothing to attach or report yet.
            return Ok(());
        }

        // Counting starts after the rules are written, since they classify the connections.
        self.count_connections();
        if !self.is_attached {
            self.attach()?;
        }
        self.gateways.publish(policy::node_facts(&self.observed));
        if impact == PolicyImpact::Authority {
            self.publish_gateways();
        }
        self.update_freezer();
        Ok(())
    }

    /// Returns the update of the maps, or `None` while an input of the first policy is missing.
    fn plan_policy(&mut self) -> Option<MapUpdate> {
        // The first policy covers all callers, whether they have changed or not.
        let changed = self.observed.pods.take_changed_callers();
        if !self.is_attached && !self.observed.pending().is_empty() {
            return None;
        }

        let contested = self.enforced.contested.clone();
        let mut exceeded = ExceededLimits::new();
        let update = self
            .enforced
            .plan(&self.observed, &self.monitors, changed, &mut exceeded);
        self.observed.exceeded.extend(exceeded);

        for workload in self.enforced.contested.difference(&contested) {
            tracing::error!(
                ?workload,
                "identity collision; the workload counts as external until it is renamed"
            );
        }
        update
    }

    /// Adds this node's new pods to the inherited policy.
    fn classify_new_pods(&mut self) {
        let update = policy::classify_new_pods(&self.observed, &self.enforced.maps);
        let has_new_guards = update.maps.guards != self.enforced.maps.guards;

        self.write_maps(update);
        if has_new_guards {
            self.publish_status();
        }
    }

    fn count_connections(&mut self) {
        let result = self
            .sampler
            .follow(&mut self.kernel, &self.observed, &self.cgroup_root);
        if let Err(error) = result {
            tracing::error!(%error, "failed to follow the connections of a pod; will retry");
        }
    }

    /// Replaces the programs of an earlier agent with those of this one.
    fn attach(&mut self) -> Result<(), KernelError> {
        self.is_attached = true;
        self.renew_settings()?;

        // The redirects of an earlier agent end with its programs.
        self.gateways.publish(policy::node_facts(&self.observed));
        self.publish_gateways();
        self.update_redirects()?;

        if let Err(error) = self.kernel.watch_commands() {
            tracing::warn!(
                %error,
                "failed to watch commands; processes that kubectl exec leaves behind delay no stop"
            );
        }
        self.kernel.attach(&self.attach_points())?;
        tracing::info!(pinned = self.pins.is_some(), "enforcing identity");
        self.publish_status();
        Ok(())
    }

    fn attach_points(&self) -> AttachPoints {
        let branches = if self.has_hook_conflict {
            BTreeMap::new()
        } else {
            self.observed.cgroups.branches.clone()
        };

        AttachPoints {
            root: self.cgroup_root.clone(),
            branches,
            parents: self.observed.local_parents(),
        }
    }

    fn publish_gateways(&mut self) {
        let gateways = policy::running_gateways(&self.observed);
        let exceeded = self.gateways.set_gateways(gateways);
        self.observed.exceeded.extend(exceeded);
    }

    /// Writes the maps. If the kernel rejects a change, marks the whole policy as outdated.
    fn write_maps(&mut self, update: MapUpdate) {
        let Err(error) = self.try_write_maps(&update) else {
            self.enforced.maps.commit(update);
            return;
        };

        self.mark_outdated(PolicyImpact::Authority);
        self.enforced.invalidate();
        self.failed_updates += 1;
        tracing::error!(%error, "failed to update BPF maps; will retry");

        // Some of the changes may have taken effect.
        match self.kernel.read() {
            Ok(actual) => self.enforced.maps = actual,
            Err(error) => tracing::error!(%error, "failed to read back BPF maps"),
        }
    }

    /// Attempts every step even after a failure, and returns the first error.
    fn try_write_maps(&mut self, update: &MapUpdate) -> Result<(), KernelError> {
        let renewed = self.renew_settings();
        let applied = self.kernel.apply(&self.enforced.maps.changes_for(update));
        let guarded = if self.is_attached {
            self.kernel.reconcile_links(&self.attach_points())
        } else {
            Ok(())
        };

        renewed.and(applied).and(guarded)
    }

    /// Renews the hold on unclassified pods, but only while this agent can classify them, and
    /// switches the log.
    fn renew_settings(&mut self) -> Result<(), KernelError> {
        if self.is_attached && !self.observed.is_stale {
            self.kernel.hold_unclassified(self.hold.limit())?;
        }
        self.kernel.set_logging(self.observed.is_kernel_log_enabled)
    }

    /// Updates the redirects and then samples the connections, so that no confirmation comes with
    /// an older sample.
    fn update_traffic(&mut self) -> Result<(), KernelError> {
        if !self.is_attached {
            return Ok(());
        }

        // After a failure, the connections are still reported, but no closing is confirmed.
        let (plan, result) = match self.update_redirects() {
            // Without the connect programs, the redirects have no effect.
            Ok(_) if self.has_hook_conflict => (RedirectPlan::default(), Ok(())),
            Ok(plan) => (plan, Ok(())),
            Err(error) => (RedirectPlan::default(), Err(error)),
        };
        if !plan.closings.is_empty() {
            self.traffic_period = Some(TRAFFIC_PERIOD);
        }

        let sample = self
            .sampler
            .sample(&self.kernel, &self.observed, &self.enforced);
        let connections = match sample {
            Ok(connections) => connections,
            Err(error) => {
                // An outdated sample could hide a caller.
                self.gateways.publish_traffic(NodeTraffic::default());
                return Err(error);
            }
        };

        self.gateways.publish_traffic(NodeTraffic {
            connections,
            closings: plan.closings,
            handovers: plan.handovers,
        });
        result
    }

    /// Writes the redirects to the kernel. Returns confirmations for the gateways, which wait until
    /// a function's traffic is redirected before they stop its pods.
    fn update_redirects(&mut self) -> Result<RedirectPlan, KernelError> {
        let namespaces_by_gateway = self.gateways.working_gateways();
        let gateway_serves = |namespace: &str, gateway_ip| {
            namespaces_by_gateway
                .get(&gateway_ip)
                .is_some_and(|namespaces| namespaces.contains(namespace))
        };
        let plan = self.observed.plan_redirects(gateway_serves, clock::now());

        // The default salt is never used: redirects are written only after a policy was planned,
        // which requires the keyring.
        let keyring = self.observed.secret.keyring;
        let salt = keyring.map(|keyring| keyring.salt()).unwrap_or_default();

        let mut entries = BTreeMap::new();
        for (destination, redirect) in &plan.redirects {
            let function = match &redirect.destination_kind {
                DestinationKind::Pod(owner) => policy::identity(salt, owner),
                DestinationKind::Service => Identity::NONE,
            };
            let members_to = redirect.members_to.as_ref();
            let entry = KernelRedirect {
                to: redirect.to,
                function,
                handover: members_to.map(|(group, pod)| Handover::new(group, *pod)),
            };
            entries.insert(*destination, entry);
        }

        self.kernel.redirects.set(&entries)?;
        Ok(plan)
    }

    /// Passes the freezer the pods that ask to be frozen, in namespaces that a gateway serves.
    fn update_freezer(&self) {
        let Some(freezer) = &self.freezer else { return };
        let authority = &self.observed.authority;

        let mut candidates = Candidates::new();
        for (pod, cgroup) in self.observed.local_pods() {
            let Some(cgroup) = cgroup else { continue };
            let is_served = authority
                .authorized_installations(&pod.owner.namespace)
                .next()
                .is_some();
            let is_gateway = self.observed.installation_of(pod).is_some();
            if is_served && !is_gateway && pod.freezable.is_some() {
                let candidate = FreezeCandidate {
                    pod: pod.clone(),
                    cgroup: cgroup.clone(),
                };
                candidates.insert(Arc::clone(&pod.uid), candidate);
            }
        }
        freezer.set_candidates(candidates);
    }

    /// Reads the callers that were denied, and reports them.
    fn read_denials(&mut self) -> Result<(), KernelError> {
        self.kernel.print_log();

        let current = self.kernel.denials()?;
        for denial in denials::between(&self.denials, &current, &self.enforced.workloads) {
            let exceeded = self.gateways.report_denial(&denial);
            self.observed.exceeded.extend(exceeded);
        }
        self.denials = current;
        Ok(())
    }

    /// Describes what the agent is waiting for before it is ready.
    fn pending(&self) -> Vec<&'static str> {
        if self.has_hook_conflict {
            return vec!["the root cgroup's connect programs to use BPF_F_ALLOW_MULTI"];
        }
        if self.is_attached {
            return Vec::new();
        }

        let mut pending = self.observed.pending();
        if pending.is_empty() {
            pending.push("the kernel to accept the policy");
        }
        pending
    }

    /// Replaces the snapshot behind `/ready` and `/metrics`. Unreadable kernel counters are left
    /// empty, so that they do not affect readiness.
    fn publish_status(&self) {
        let maps = &self.enforced.maps;
        let guarded_pods = maps
            .guards
            .values()
            .filter(|guard| !guard.flags.has(GuardFlags::OPEN))
            .count();

        *self.status.lock() = AgentStatus {
            pending: self.pending(),

            guarded_pods,
            contested_workloads: self.enforced.contested.len(),
            key_generation: maps.keys.generation,
            failed_updates: self.failed_updates,

            installations: self.observed.authority.installations().len(),
            evicted: self.observed.evicted,
            exceeded_limits: self.limits.counts().clone(),
            pods_without_cgroup: self.observed.pods_without_cgroup(),
            released_pods: self.hold.released(),
            is_pinned: self.pins.is_some(),

            counters: self.kernel.counters().unwrap_or_default(),
            forgers: self.kernel.forgers().unwrap_or_default(),
            redirected_addresses: self.kernel.redirects.destinations(),
            redirected_connections: self.kernel.redirects.connections(),
        };
    }
}
