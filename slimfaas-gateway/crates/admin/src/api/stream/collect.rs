//! Reads what the status stream shows. It reads the store too, so it runs outside the threads that
//! carry traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use slimfaas_api::group::GroupOverview;
use slimfaas_api::jobs::JobStatus;
use slimfaas_api::stream::{Age, GatewayOverview, GatewayRole, QueueOverview};
use slimfaas_coordination::PeerSilence;
use slimfaas_dispatch::jobs::handle::Jobs;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::net::peer::Peer;
use slimfaas_model::problem::Problem;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_proxy::Tenancy;
use slimfaas_registry::Registry;
use slimfaas_registry::view::{Function, View};
use slimfaas_scaler::dependency_problems;
use slimfaas_scaler::explain::ReasonDetail;
use slimfaas_store::Store;
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::status::MemberStatus;
use tokio::sync::watch;

use super::rates::rounded;
use super::reading::{FunctionRow, GatewayRow, StatusReading};
use super::summary::summarize;
use super::traffic::{FunctionTraffic, OwnTraffic, TrafficReport};
use crate::api::audience::Audience;
use crate::api::job_views;
use crate::history::{History, views};
use crate::peers::PeerReplies;

/// Recheck interval for dependencies: those that are not functions change without a change of the
/// registry.
const DEPENDENCIES_EVERY: Duration = Duration::from_secs(5);

/// Refresh interval for jobs, whose schedules show their next execution.
const JOBS_EVERY: Duration = Duration::from_secs(10);

/// The components that the status is read from.
pub struct StatusSources {
    /// The current functions.
    pub registry: Arc<Registry>,
    /// The recent events of each function.
    pub history: Arc<History>,
    /// The orchestrator that runs the replicas.
    pub orchestrator: Arc<dyn Orchestrator>,
    /// The replicated store, if this gateway has one.
    pub store: Option<Store>,
    /// The job service, if this gateway can run jobs.
    pub jobs: Option<Jobs>,
    /// This gateway's name.
    pub name: Arc<str>,
    /// The current peers; `None` if this gateway runs alone.
    pub peers: Option<watch::Receiver<Arc<[Peer]>>>,
    /// The time since each peer was last heard from; `None` without peers in other processes.
    pub silence: Option<PeerSilence>,
    /// The method by which this gateway identifies callers without a node agent.
    pub callers: &'static str,
    /// The port for calls; `None` on Kubernetes, where clients use that of a Service.
    pub browser_port: Option<u16>,
    /// Size in bytes of the store's volume.
    pub volume_bytes: Option<u64>,
    /// True if there is a dashboard.
    pub has_pages: bool,
    /// The boundaries between namespaces, for viewers without a token.
    pub tenancy: Arc<Tenancy>,
}

pub(super) struct StatusCollector {
    sources: StatusSources,
    traffic: Arc<OwnTraffic>,
    unmet_dependencies: Vec<(FunctionId, Problem)>,
    dependencies_expire_at: Instant,
    jobs: Arc<[JobStatus]>,
    jobs_expire_at: Instant,
    /// The inputs of `jobs`: the store's node id and generation, and the orchestrator's runs.
    jobs_version: Option<(u64, u64)>,
    jobs_runs: Option<Arc<SeenRuns>>,
}

impl StatusCollector {
    pub(super) fn new(sources: StatusSources, traffic: Arc<OwnTraffic>) -> Self {
        Self {
            sources,
            traffic,
            unmet_dependencies: Vec::new(),
            dependencies_expire_at: clock::now(),
            jobs: Arc::default(),
            jobs_expire_at: clock::now(),
            jobs_version: None,
            jobs_runs: None,
        }
    }

    pub(super) fn sample_traffic(&self) {
        self.traffic.sample();
    }

    /// Reads the current state of all functions, jobs and gateways, and adds the traffic through the
    /// peers. Blocks.
    pub(super) fn read(&mut self, of_peers: PeerReplies<TrafficReport>) -> StatusReading {
        let mut traffic = self.traffic.report();
        for (_, report) in of_peers.received {
            traffic.add(report);
        }

        let now = clock::now();
        let view = Guard::into_inner(self.sources.registry.view());
        self.refresh_dependencies(&view, now);
        self.refresh_jobs(now);

        let mut queues = self.sources.queues();
        let mut functions = Vec::new();
        for function in view.functions() {
            let queue = queues.remove(&function.id);
            functions.push(self.function_row(function, queue, &traffic));
        }

        let groups = view
            .groups()
            .values()
            .filter_map(|members| self.group_overview(members, &traffic))
            .collect();

        let now_ms = clock::unix_millis();
        let edges = traffic.edges(now_ms);
        let unread = views::unread_namespaces(&view, &*self.sources.orchestrator);
        let summary = summarize(
            &functions,
            &edges,
            &traffic,
            of_peers.missing,
            unread,
            now_ms,
        );
        StatusReading {
            functions,
            groups,
            edges,
            gateways: self.sources.gateways(),
            jobs: Arc::clone(&self.jobs),
            summary,
            has_pages: self.sources.has_pages,
            tenancy: Arc::clone(&self.sources.tenancy),
        }
    }

    fn refresh_dependencies(&mut self, view: &View, now: Instant) {
        if now >= self.dependencies_expire_at {
            let problems = dependency_problems(view.functions(), &*self.sources.orchestrator);
            self.unmet_dependencies = problems;
            self.dependencies_expire_at = now + DEPENDENCIES_EVERY;
        }
    }

    fn refresh_jobs(&mut self, now: Instant) {
        let Some(jobs) = &self.sources.jobs else {
            return;
        };

        let version = jobs.store.try_read(Store::jobs_version);
        let runs = jobs.runner.runs().borrow().clone();
        let has_same_inputs = version == self.jobs_version
            && runs.as_ref().map(Arc::as_ptr) == self.jobs_runs.as_ref().map(Arc::as_ptr);
        if has_same_inputs && now < self.jobs_expire_at {
            return;
        }

        // An unavailable store keeps its last status.
        let Some(view) = jobs.store.try_read(Store::jobs) else {
            return;
        };
        let home = Arc::clone(jobs.registry.view().own_namespace());
        self.jobs = job_views::status(jobs, &view, &Audience::Operator, &home).into();
        self.jobs_expire_at = now + JOBS_EVERY;
        self.jobs_version = version;
        self.jobs_runs = runs;
    }

    fn group_overview(
        &self,
        members: &[Arc<Function>],
        traffic: &TrafficReport,
    ) -> Option<GroupOverview> {
        let history = &self.sources.history;
        let mut group = history.explain_group(members)?;

        group.relayed_connections = 0;
        for (member, overview) in members.iter().zip(&mut group.members) {
            if let Some(traffic) = traffic.function(&member.id) {
                group.relayed_connections += traffic.relayed_connections;
                overview.reason += &history.call_warnings(member, &traffic.failures);
            }
        }
        Some(group)
    }

    fn function_row(
        &self,
        function: &Arc<Function>,
        queue: Option<QueueOverview>,
        traffic: &TrafficReport,
    ) -> FunctionRow {
        let id = &function.id;
        let unused = FunctionTraffic::default();
        let traffic = traffic.function(id).unwrap_or(&unused);
        let history = &self.sources.history;
        let calls = function.live.calls.total();
        let unmet = self
            .unmet_dependencies
            .iter()
            .filter(|(owner, _)| owner == id);

        let mut explanation = history.explain(function, ReasonDetail::Callers);
        explanation.text += &history.call_warnings(function, &traffic.failures);

        FunctionRow {
            function: Arc::clone(function),
            now_ms: clock::unix_millis(),
            protection: traffic.protection,
            explanation,
            unmet_dependencies: unmet.map(|(_, problem)| problem.clone()).collect(),
            in_flight: calls.in_flight,
            waiting: calls.waiting,
            rates: traffic.requests.rates(),
            cold_start: traffic.cold_start,
            steps: history.steps(id),
            queue,
        }
    }
}

impl StatusSources {
    /// Returns the queue of each function, with that of its result callbacks nested in it.
    fn queues(&self) -> BTreeMap<FunctionId, QueueOverview> {
        let Some(store) = &self.store else {
            return BTreeMap::new();
        };
        let ages = oldest_ready_ages(store);

        let mut queues = BTreeMap::new();
        let mut callback_queues = Vec::new();
        for queue in store.queues() {
            let overview = queue_overview(&queue, ages.get(&queue.id).copied());
            if queue.id.is_part(StoredPart::Callbacks) {
                callback_queues.push((queue.id.owner(), overview));
            } else {
                queues.insert(queue.id, overview);
            }
        }

        for (owner, callbacks) in callback_queues {
            queues.entry(owner).or_default().callbacks = Some(Box::new(callbacks));
        }
        queues
    }

    /// Returns this gateway and its peers, sorted by name.
    fn gateways(&self) -> Vec<GatewayRow> {
        let peers = match &self.peers {
            Some(peers) => Arc::clone(&peers.borrow()),
            None => Arc::default(),
        };

        let mut rows = vec![self.local_row()];
        for peer in peers.iter().filter(|peer| peer.name != self.name) {
            rows.push(self.peer_row(peer));
        }
        rows.sort_by(|left, right| left.overview.name.cmp(&right.overview.name));

        if let Some(store) = &self.store {
            self.add_store_status(store, &mut rows);
        }
        rows
    }

    fn local_row(&self) -> GatewayRow {
        let callers = match self.registry.agents.kernel_identifies_callers() {
            Some(true) => "kernel",
            Some(false) | None => self.callers,
        };

        let overview = GatewayOverview {
            name: self.name.to_string(),
            is_self: true,
            callers: Some(callers.to_owned()),
            port: self.browser_port,
            silent_seconds: Some(0),
            ..GatewayOverview::default()
        };
        GatewayRow {
            overview,
            is_ready: true,
        }
    }

    fn peer_row(&self, peer: &Peer) -> GatewayRow {
        let silent_for = self
            .silence
            .as_ref()
            .and_then(|silence| silence.of(&peer.name));

        let overview = GatewayOverview {
            name: peer.name.to_string(),
            silent_seconds: silent_for.map(|time| time.as_secs()),
            ..GatewayOverview::default()
        };
        GatewayRow {
            overview,
            is_ready: peer.ready,
        }
    }

    /// Adds each gateway's role, lag and problems in the store.
    fn add_store_status(&self, store: &Store, rows: &mut [GatewayRow]) {
        let local_role = store.role().borrow().clone();
        let local_status = store.status();
        let peer_lags = store.lags();
        let peer_reports = store.peer_statuses();

        for GatewayRow { overview, .. } in rows {
            overview.role = match local_role.leader.as_deref() {
                Some(leader) if leader == overview.name => GatewayRole::Leader,
                Some(_) => GatewayRole::Follower,
                None => GatewayRole::Unknown,
            };

            // A gateway's `behind` counts log entries: for this one, those it has yet to apply; for
            // a peer, its replication lag. A peer's problems come from its last report.
            if overview.is_self {
                overview.log = Some(local_status.last_log);
                overview.behind = Some(local_status.last_log.saturating_sub(local_status.applied));
                overview.disk_used = self.disk_used(&local_status);
                overview.store_problems = problem_kinds(&local_status);
            } else {
                let lag = peer_lags.iter().find(|(name, _)| **name == *overview.name);
                let report = peer_reports
                    .iter()
                    .find(|report| report.name == overview.name);
                overview.behind = lag.map(|(_, entries)| *entries);
                overview.store_problems = report.map(problem_kinds).unwrap_or_default();
            }
        }
    }

    /// Returns the fraction of the store's volume that is in use, by any process.
    fn disk_used(&self, status: &MemberStatus) -> Option<f64> {
        let volume_bytes = self.volume_bytes.filter(|bytes| *bytes > 0)?;
        let free = status.free_bytes? as f64 / volume_bytes as f64;
        Some(rounded(1.0 - free.min(1.0), 2))
    }
}

fn problem_kinds(status: &MemberStatus) -> Vec<String> {
    status
        .problems
        .iter()
        .map(|problem| problem.kind.as_str().to_owned())
        .collect()
}

/// Returns the age of the oldest ready request in each queue.
fn oldest_ready_ages(store: &Store) -> BTreeMap<FunctionId, Age> {
    let now_ms = clock::unix_millis();
    let log_now_ms = store.time_ms();
    // Failures of the store are reported elsewhere.
    let oldest = store.try_read(Store::all_oldest_ready_ms);

    let mut ages = BTreeMap::new();
    for (id, log_ms) in oldest.unwrap_or_default() {
        // The log has a clock of its own, so only the age carries over.
        let age_ms = log_now_ms.saturating_sub(log_ms);
        ages.insert(id, Age::new(now_ms.saturating_sub(age_ms), now_ms));
    }
    ages
}

fn queue_overview(queue: &FunctionQueue, oldest: Option<Age>) -> QueueOverview {
    QueueOverview {
        ready: queue.ready,
        running: queue.running + queue.accepted,
        waiting: queue.waiting + queue.postponed,
        dead: queue.dead,
        oldest_seconds: oldest,
        bytes: queue.held.total().bytes,
        paused: queue.paused,
        postponed: queue.postponed,
        delayed: queue.retained.delayed,
        blocked: queue.retained.blocked,
        idempotency_keys: queue.retained.keys,
        results: queue.retained.results,
        callbacks: None,
    }
}
