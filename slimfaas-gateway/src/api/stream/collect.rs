//! Reads what the status stream shows. It reads the store too, so it runs outside the threads that
//! carry traffic.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::activity::PeerSilence;
use arc_swap::Guard;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::peer::Peer;
use slimfaas_model::problem::Problem;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_orchestrator::seen_runs::SeenRuns;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::edges::{CallSource, Calls};
use slimfaas_registry::view::{Function, View};
use slimfaas_scaler::dependency_problems;
use slimfaas_scaler::explain::FunctionState;
use slimfaas_store::Store;
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::status::MemberStatus;
use tokio::sync::watch;

use super::object::{Age, EdgeRow, FunctionRow, GatewayRow, QueueRow, Summary};
use super::rates::{Covered, RecentCalls, RecentRequests, rounded};
use crate::api::access::Audience;
use crate::api::jobs::views::{self, JobStatus};
use crate::history::{History, ReplicaStep};
use crate::jobs::handle::Jobs;

/// Recheck interval for dependencies: those that are not functions change without a change of the
/// registry.
const DEPENDENCIES_EVERY: Duration = Duration::from_secs(5);

/// Refresh interval for jobs, whose schedules show their next execution.
const JOBS_EVERY: Duration = Duration::from_secs(10);

/// The last hour in parts of 2.5 minutes.
const PARTS: usize = 24;
const PART: Duration = Duration::from_secs(150);

const DAY_SECS: u64 = 24 * 3600;

/// The components that the status is read from.
pub(crate) struct StatusSources {
    pub registry: Arc<Registry>,
    pub history: Arc<History>,
    pub cluster: Arc<dyn Orchestrator>,
    pub store: Option<Store>,
    pub jobs: Option<Jobs>,
    /// This gateway's name.
    pub name: Arc<str>,
    /// The current peers; `None` if this gateway runs alone.
    pub peers: Option<watch::Receiver<Arc<[Peer]>>>,
    pub silence: Option<PeerSilence>,
    /// The method by which this gateway identifies callers without a node agent.
    pub callers: &'static str,
    /// The port for calls; `None` on Kubernetes, where clients use that of a Service.
    pub port: Option<u16>,
    /// Size in bytes of the store's volume.
    pub volume_bytes: Option<u64>,
    /// True if there is a dashboard.
    pub has_pages: bool,
}

/// The status at one moment. All lists are sorted.
pub(super) struct StatusReading {
    pub(super) functions: Vec<FunctionRow>,
    pub(super) edges: Vec<EdgeRow>,
    pub(super) gateways: Vec<GatewayRow>,
    pub(super) jobs: Arc<[JobStatus]>,
    pub(super) summary: Summary,
}

pub(super) struct StatusCollector {
    sources: StatusSources,
    covered: Covered,
    followed: Option<Instant>,
    requests: BTreeMap<FunctionId, RecentRequests>,
    calls: BTreeMap<(FunctionId, CallSource), RecentCalls>,
    /// Complete parts of the last hour, oldest first, and the present one.
    hour: VecDeque<HourPart>,
    part: HourPart,
    part_began: Instant,
    unmet: Cached<Vec<(FunctionId, Problem)>>,
    jobs: Cached<Arc<[JobStatus]>>,
    /// The inputs of `jobs`: the store's node id and generation, and the runs in the cluster.
    jobs_version: Option<(u64, u64)>,
    jobs_runs: Option<Arc<SeenRuns>>,
}

#[derive(Clone, Copy, Default)]
struct HourPart {
    requests: u64,
    cold_starts: u64,
}

/// A value that takes some time to compute, and when it was computed.
#[derive(Default)]
struct Cached<T> {
    value: T,
    at: Option<Instant>,
}

impl<T> Cached<T> {
    fn is_older_than(&self, age: Duration, now: Instant) -> bool {
        self.at
            .is_none_or(|at| now.saturating_duration_since(at) >= age)
    }

    fn set(&mut self, value: T, now: Instant) {
        *self = Self {
            value,
            at: Some(now),
        };
    }
}

impl StatusCollector {
    pub(super) fn new(sources: StatusSources) -> Self {
        Self {
            sources,
            covered: Covered::default(),
            followed: None,
            requests: BTreeMap::new(),
            calls: BTreeMap::new(),
            hour: VecDeque::new(),
            part: HourPart::default(),
            part_began: clock::now(),
            unmet: Cached::default(),
            jobs: Cached {
                value: Arc::from([]),
                at: None,
            },
            jobs_version: None,
            jobs_runs: None,
        }
    }

    pub(super) fn has_pages(&self) -> bool {
        self.sources.has_pages
    }

    /// Reads the counters of requests. Without viewers nothing else is read, so that rates are
    /// right for the first one.
    pub(super) fn follow_requests(&mut self) {
        let now = clock::now();
        self.covered
            .advance(now.saturating_duration_since(self.followed.replace(now).unwrap_or(now)));
        let (mut requests, mut calls) = (
            std::mem::take(&mut self.requests),
            std::mem::take(&mut self.calls),
        );
        for function in self
            .sources
            .registry
            .view()
            .iter()
            .filter(|function| function.live.was_used())
        {
            let live = &function.live;
            let mut recent = requests.remove(&function.id).unwrap_or_default();
            let [.., errors] = live.stats.statuses.read();
            self.part.requests += recent.follow(&live.stats.durations.read(), errors, self.covered);
            self.part.cold_starts += recent.follow_starts(live.stats.cold_starts());
            self.requests.insert(function.id.clone(), recent);
            for Calls {
                source,
                calls: total,
                errors,
                ..
            } in live.stats.callers.read()
            {
                let key = (function.id.clone(), source);
                let mut recent = calls.remove(&key).unwrap_or_default();
                recent.follow(total, errors, self.covered);
                self.calls.insert(key, recent);
            }
        }
        if now.saturating_duration_since(self.part_began) >= PART {
            self.part_began = now;
            self.hour.push_back(std::mem::take(&mut self.part));
            // The present part is shown too.
            if self.hour.len() >= PARTS {
                self.hour.pop_front();
            }
        }
    }

    pub(super) fn read(&mut self) -> StatusReading {
        self.follow_requests();
        let now = clock::now();
        let view = Guard::into_inner(self.sources.registry.view());
        self.check_dependencies(&view, now);
        let mut queues = self.read_queues();
        let functions: Vec<FunctionRow> = view
            .functions()
            .iter()
            .map(|function| self.function(function, queues.remove(&function.id)))
            .collect();
        let edges = self.edges(&view);
        let summary = self.summary(&functions, &edges, now);
        StatusReading {
            functions,
            edges,
            gateways: self.gateways(),
            jobs: self.read_jobs(now),
            summary,
        }
    }

    fn check_dependencies(&mut self, view: &View, now: Instant) {
        if self.unmet.is_older_than(DEPENDENCIES_EVERY, now) {
            self.unmet.set(
                dependency_problems(view.functions(), &*self.sources.cluster),
                now,
            );
        }
    }

    fn function(&self, function: &Arc<Function>, queue: Option<QueueRow>) -> FunctionRow {
        let (id, live) = (&function.id, &function.live);
        let unmet = self.unmet.value.iter().filter(|(of, _)| of == id);
        let protection = live.protection.generation();
        FunctionRow {
            now: clock::unix_millis(),
            verdict: self.sources.history.verdict(function),
            unmet: unmet.map(|(_, problem)| problem.clone()).collect(),
            protection,
            in_flight: live.calls.total().in_flight,
            waiting: live.calls.total().waiting,
            rates: self
                .requests
                .get(id)
                .map(|recent| recent.rates(self.covered))
                .unwrap_or_default(),
            cold_start: self.sources.history.cold_start(id),
            steps: self.sources.history.steps(id),
            queue,
            function: Arc::clone(function),
        }
    }

    fn read_queues(&self) -> BTreeMap<FunctionId, QueueRow> {
        let Some(store) = &self.sources.store else {
            return BTreeMap::new();
        };
        // Failures of the store are reported elsewhere. Its time is not the clock's.
        let (now, log_now) = (clock::unix_millis(), store.time_ms());
        let oldest = BTreeMap::from_iter(
            store
                .try_read(Store::all_oldest_ready_ms)
                .unwrap_or_default(),
        );
        let row = |queue: FunctionQueue| {
            let age = |ms: &u64| Age {
                at: now.saturating_sub(log_now.saturating_sub(*ms)),
                now,
            };
            let row = QueueRow {
                ready: queue.ready,
                running: queue.running + queue.accepted,
                waiting: queue.waiting,
                dead: queue.dead,
                oldest_seconds: oldest.get(&queue.id).map(age),
                bytes: queue.bytes + queue.dead_bytes,
                paused: queue.paused,
                delayed: queue.retained.delayed,
                blocked: queue.retained.blocked,
                idempotency_keys: queue.retained.keys,
                results: queue.retained.results,
                callbacks: None,
            };
            (queue.id, row)
        };
        let mut rows: BTreeMap<_, _> = store.queues().into_iter().map(row).collect();
        for (id, callbacks) in
            Vec::from_iter(rows.extract_if(.., |id, _| id.is_part(StoredPart::Callbacks)))
        {
            rows.entry(id.owner()).or_default().callbacks = Some(Box::new(callbacks));
        }
        rows
    }

    fn edges(&self, view: &View) -> Vec<EdgeRow> {
        let (now, tick) = (clock::unix_millis(), Tick::of(clock::now()));
        let age = |last: Tick| Age {
            at: now.saturating_sub(tick.0.saturating_sub(last.0)),
            now,
        };
        let mut edges = Vec::new();
        for function in view.iter().filter(|function| function.live.was_used()) {
            for calls in function.live.stats.callers.read() {
                let source = match &calls.source {
                    CallSource::Outside => "outside".to_owned(),
                    CallSource::Workload(workload) => workload.to_string(),
                    CallSource::Others => "(others)".to_owned(),
                };
                let recent = self
                    .calls
                    .get(&(function.id.clone(), calls.source))
                    .copied()
                    .unwrap_or_default();
                let (requests_per_second, error_ratio) = recent.rates(self.covered);
                let (target, last_seconds) = (function.id.to_string(), age(calls.last));
                edges.push(EdgeRow {
                    source,
                    target,
                    requests_per_second,
                    error_ratio,
                    last_seconds,
                });
            }
        }
        edges.sort_by(|one, other| (&one.source, &one.target).cmp(&(&other.source, &other.target)));
        edges
    }

    fn read_jobs(&mut self, now: Instant) -> Arc<[JobStatus]> {
        if let Some(jobs) = &self.sources.jobs {
            let (version, runs) = (
                jobs.store.try_read(Store::jobs_version),
                jobs.runner.runs().borrow().clone(),
            );
            let is_known = version == self.jobs_version
                && runs.as_ref().map(Arc::as_ptr) == self.jobs_runs.as_ref().map(Arc::as_ptr)
                && !self.jobs.is_older_than(JOBS_EVERY, now);
            // An unavailable store keeps its last status.
            if !is_known && let Some(view) = jobs.store.try_read(Store::jobs) {
                self.jobs.set(
                    views::status(jobs, &view, &Audience::Unrestricted).into(),
                    now,
                );
                (self.jobs_version, self.jobs_runs) = (version, runs);
            }
        }
        Arc::clone(&self.jobs.value)
    }

    fn gateways(&self) -> Vec<GatewayRow> {
        let sources = &self.sources;
        let role = sources
            .store
            .as_ref()
            .map(|store| store.role().borrow().clone());
        let lags = sources.store.as_ref().map(Store::lags).unwrap_or_default();
        let status = sources.store.as_ref().map(Store::status);
        let reports = sources
            .store
            .as_ref()
            .map(Store::peer_statuses)
            .unwrap_or_default();
        let problems = |status: Option<&MemberStatus>| -> Vec<&'static str> {
            status
                .into_iter()
                .flat_map(|status| &status.problems)
                .map(|problem| problem.kind.as_str())
                .collect()
        };
        let role_of = |name: &str| match role.as_ref().and_then(|role| role.leader.as_deref()) {
            Some(leader) if leader == name => "Leader",
            Some(_) => "Follower",
            None => "Unknown",
        };
        let peers = sources
            .peers
            .as_ref()
            .map(|peers| Arc::clone(&peers.borrow()));
        let others = peers
            .iter()
            .flat_map(|peers| peers.iter())
            .filter(|peer| peer.name != sources.name);
        let other = |peer: &Peer| GatewayRow {
            name: peer.name.to_string(),
            role: role_of(&peer.name),
            is_self: false,
            log: None,
            behind: lags
                .iter()
                .find(|(name, _)| *name == peer.name)
                .map(|(_, lag)| *lag),
            disk_used: None,
            callers: None,
            port: None,
            silent_seconds: sources
                .silence
                .as_ref()
                .and_then(|silence| silence.of(&peer.name))
                .map(|time| time.as_secs()),
            store_problems: problems(reports.iter().find(|report| *report.name == *peer.name)),
            is_ready: peer.ready,
        };
        let own = GatewayRow {
            name: sources.name.to_string(),
            role: role_of(&sources.name),
            is_self: true,
            log: role.as_ref().map(|role| role.last_log),
            behind: role
                .as_ref()
                .map(|role| role.last_log.saturating_sub(role.last_applied)),
            disk_used: status.as_ref().and_then(|status| self.disk_used(status)),
            callers: match sources.registry.agents.kernel_identifies_callers() {
                Some(true) => Some("kernel"),
                Some(false) | None => Some(sources.callers),
            },
            port: sources.port,
            silent_seconds: Some(0),
            store_problems: problems(status.as_ref()),
            is_ready: true,
        };
        let mut gateways: Vec<GatewayRow> = others.map(other).chain([own]).collect();
        gateways.sort_by(|one, other| one.name.cmp(&other.name));
        gateways
    }

    /// Returns the fraction of the store's volume that is in use, by any process.
    fn disk_used(&self, status: &MemberStatus) -> Option<f64> {
        let free = status.free_bytes? as f64 / self.sources.volume_bytes? as f64;
        free.is_finite().then(|| rounded(1.0 - free.min(1.0), 2))
    }

    fn summary(&self, functions: &[FunctionRow], edges: &[EdgeRow], now: Instant) -> Summary {
        let mut all = RecentRequests::default();
        self.requests.values().for_each(|recent| all.add(recent));
        let rates = all.rates(self.covered);
        let per_second = |part: &HourPart, time: Duration| {
            rounded(part.requests as f64 / time.as_secs_f64().max(1.0), 1)
        };
        let present = per_second(&self.part, now.saturating_duration_since(self.part_began));
        let inside: f64 = edges
            .iter()
            .filter(|edge| edge.source != "outside")
            .map(|edge| edge.requests_per_second)
            .sum();
        let called: f64 = edges.iter().map(|edge| edge.requests_per_second).sum();
        let own = || functions.iter().filter_map(|row| row.queue.as_ref());
        let queues = || own().chain(own().filter_map(|queue| queue.callbacks.as_deref()));
        let oldest = queues()
            .filter_map(|queue| queue.oldest_seconds)
            .min_by_key(|age| age.at);
        let sleep = functions
            .iter()
            .map(|row| Sleep::of(row, row.now / 1000))
            .fold(Sleep::default(), Sleep::and);
        Summary {
            functions: functions.len(),
            ready: functions
                .iter()
                .filter(|row| row.function.replicas_ready() > 0)
                .count(),
            attention: functions
                .iter()
                .filter(|row| row.verdict.state == FunctionState::Attention)
                .count(),
            requests_per_second: rates.per_second,
            // An empty sum of floats is -0.
            inside_ratio: if inside > 0.0 {
                rounded(inside / called, 2)
            } else {
                0.0
            },
            p95_ms: rates.p95_ms,
            error_ratio: rates.error_ratio,
            errors: (rates.per_second * rates.error_ratio * 60.0).round() as u64,
            cold_starts: self
                .hour
                .iter()
                .chain([&self.part])
                .map(|part| part.cold_starts)
                .sum(),
            queued: queues()
                .map(|queue| queue.ready + queue.running + queue.waiting)
                .sum(),
            oldest_seconds: oldest,
            dead_letters: queues().map(|queue| queue.dead).sum(),
            saved_pod_hours: rounded(sleep.saved_secs as f64 / 3600.0, 1),
            saved_requests: functions
                .iter()
                .map(|row| row.function.saved_requests())
                .sum(),
            asleep_ratio: if sleep.total_secs > 0 {
                rounded(sleep.asleep_secs as f64 / sleep.total_secs as f64, 2)
            } else {
                0.0
            },
            requests: self
                .hour
                .iter()
                .map(|part| per_second(part, PART))
                .chain([present])
                .collect(),
        }
    }
}

/// Time that functions were scaled to zero during the known part of the last day.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Sleep {
    total_secs: u64,
    asleep_secs: u64,
    /// Seconds of replicas that would have run.
    saved_secs: u64,
}

impl Sleep {
    fn of(row: &FunctionRow, now_secs: u64) -> Self {
        Self::during(&row.steps, row.function.spec.replicas_at_start, now_secs)
    }

    fn during(steps: &[ReplicaStep], replicas_at_start: u32, now_secs: u64) -> Self {
        let day = now_secs.saturating_sub(DAY_SECS);
        let ends = steps
            .iter()
            .skip(1)
            .map(|next| u64::from(next.at))
            .chain([now_secs]);
        let mut sleep = Self::default();
        for (step, end) in steps.iter().zip(ends) {
            let secs = end.saturating_sub(u64::from(step.at).max(day));
            sleep.total_secs += secs;
            sleep.asleep_secs += if step.ready == 0 && step.requested == 0 {
                secs
            } else {
                0
            };
            sleep.saved_secs +=
                secs * u64::from(replicas_at_start.saturating_sub(step.ready.into()));
        }
        sleep
    }

    fn and(self, other: Self) -> Self {
        Self {
            total_secs: self.total_secs + other.total_secs,
            asleep_secs: self.asleep_secs + other.asleep_secs,
            saved_secs: self.saved_secs + other.saved_secs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_saves_the_replicas_that_would_run() {
        let step = |at, requested, ready| ReplicaStep {
            at,
            requested,
            ready,
            failing: false,
        };
        let day = u32::try_from(DAY_SECS).expect("it is small");
        // Asleep for an hour, then one of two replicas, then both.
        let steps = [
            step(day, 0, 0),
            step(day + 3600, 2, 1),
            step(day + 3700, 2, 2),
        ];
        let expected = Sleep {
            total_secs: 4000,
            asleep_secs: 3600,
            saved_secs: 2 * 3600 + 100,
        };
        assert_eq!(Sleep::during(&steps, 2, DAY_SECS + 4000), expected);
        // Only the last day counts.
        let long = Sleep::during(&steps[..1], 1, 3 * DAY_SECS);
        assert_eq!(
            long,
            Sleep {
                total_secs: DAY_SECS,
                asleep_secs: DAY_SECS,
                saved_secs: DAY_SECS
            }
        );
    }
}
