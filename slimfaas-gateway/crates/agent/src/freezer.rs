//! Freezes idle pods, and thaws them when a packet arrives for them.
//!
//! `plan` decides for each pod, `containers` writes to the cgroups, and `watchdog` thaws all pods
//! if the agent exits. To lose no request, the freezer reads the arrival counters, freezes, and
//! reads the counters again. A pod with open client connections is not frozen, so every request to
//! a frozen pod comes on a new connection, which thaws it.
//!
//! The freezer has a dedicated thread, so that other work never delays a thaw.

mod clients;
pub mod containers;
mod plan;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use futures::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec};
use slimfaas_kubernetes::node::objects::NodePod;
use slimfaas_model::freeze::{FreezeState, PodReport};
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::{mpsc, watch};
pub use watchdog::watch as run_watchdog;

use self::clients::Clients;
use self::containers::Containers;
use self::plan::{ActivitySample, FreezePlan, FreezeStep, FreezeTimes};
use super::kernel::{ArrivalCounters, KernelError, ThawReports};
use super::observed::{CgroupId, PodCgroup};

/// Poll interval for pending signals of frozen processes, and for the watchdog.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Retry delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time after which a persistent failure makes a pod unfit, so that its function scales to zero. A
/// brief outage of the watchdog must not discard all frozen pods.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of processes in a pod that is frozen. Detecting exec commands reads one file per
/// process.
const PROCESSES_MAX: usize = 1000;
/// Poll interval while another thread counts a pod's connections.
const COUNT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// CPU time between two attempts to freeze above which a pod may still be answering a scrape.
const SCRAPE_CPU_TIME: Duration = Duration::from_millis(4);

/// Options of `slimfaas-agent run` for frozen pods.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FreezeOptions {
    /// Directory that is shared with `slimfaas-agent watchdog`. Without it, no pod is frozen
    #[arg(long, env = "SLIMFAAS_WATCHDOG")]
    pub(crate) watchdog: Option<PathBuf>,
    /// Seconds without traffic before a pod is frozen. Must exceed the heartbeat interval of pods
    /// that must keep running
    #[arg(long, env = "SLIMFAAS_FREEZE_QUIET_SECONDS", default_value = "90", value_parser = seconds)]
    freeze_quiet_seconds: Duration,
    /// Seconds before the memory of a frozen pod is paged out, if the node has swap space
    #[arg(long, env = "SLIMFAAS_PAGE_OUT_SECONDS", default_value = "600", value_parser = seconds)]
    page_out_seconds: Duration,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .map_err(|_not_a_number| "expected a number of seconds".to_owned())?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

/// The pods that may be frozen, by their UID.
pub(crate) type Candidates = BTreeMap<Arc<str>, FreezeCandidate>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FreezeCandidate {
    pub(crate) pod: NodePod,
    pub(crate) cgroup: PodCgroup,
}

type Uids = Arc<BTreeSet<Arc<str>>>;
/// The state of each candidate pod, with its UID.
type Reports = Arc<Vec<(Arc<str>, PodReport)>>;

/// The thread that freezes and thaws. Dropping it thaws everything.
pub(crate) struct Freezer {
    candidates: watch::Sender<Arc<Candidates>>,
    thread: Option<JoinHandle<()>>,
}

/// The channels between the freezer and the task that reports to the gateways.
pub(crate) struct FreezerChannels {
    /// The current state of the candidate pods.
    pub(crate) reports: watch::Receiver<Reports>,
    /// UIDs of pods that may be frozen now.
    pub(crate) allowed: watch::Sender<Uids>,
}

impl Freezer {
    /// Thaws the pods of an earlier agent and starts the thread. `dir` is the directory shared with
    /// the watchdog.
    pub(crate) fn start(
        root: PathBuf,
        dir: &Path,
        options: &FreezeOptions,
        (counters, thaws): (ArrivalCounters, ThawReports),
    ) -> io::Result<(Self, FreezerChannels)> {
        let lock = watchdog::lock_as_agent(dir)?;
        let left = containers::thaw_all(&root)?;
        if left > 0 {
            tracing::warn!(containers = left, "thawed containers of an earlier agent");
        }
        let (candidates, followed) = watch::channel(Arc::default());
        let (allow, allowed) = watch::channel(Arc::default());
        let (report, reports) = watch::channel(Arc::default());
        let worker = FreezerWorker {
            counters,
            followed,
            allowed,
            report,
            watchdog: dir.to_owned(),
            is_watched: watchdog::is_running(dir),
            watched: clock::now(),
            settings: FreezerSettings {
                proc: PathBuf::from("/proc"),
                times: FreezeTimes {
                    quiet: options.freeze_quiet_seconds,
                    page_out: options.page_out_seconds,
                },
            },
            pods: BTreeMap::new(),
            polled: clock::now(),
        };
        let thaws = listen(thaws)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let run = move || {
            runtime.block_on(worker.run(thaws));
            // The watchdog acts once this is dropped, and finds nothing to do.
            drop(lock);
        };
        let thread = std::thread::Builder::new()
            .name("freezer".to_owned())
            .spawn(run)?;
        Ok((
            Self {
                candidates,
                thread: Some(thread),
            },
            FreezerChannels {
                reports,
                allowed: allow,
            },
        ))
    }

    pub(crate) fn follow(&self, candidates: Candidates) {
        self.candidates.send_if_modified(|known| {
            let has_changed = **known != candidates;
            if has_changed {
                *known = Arc::new(candidates);
            }
            has_changed
        });
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        let (ended, _) = watch::channel(Arc::default());
        drop(std::mem::replace(&mut self.candidates, ended));
        if self
            .thread
            .take()
            .is_some_and(|thread| thread.join().is_err())
        {
            tracing::error!("the freezer has failed; the watchdog thaws the pods");
        }
    }
}

/// Forwards the kernel's thaw reports until the receiver is dropped.
fn listen(mut reports: ThawReports) -> io::Result<mpsc::UnboundedReceiver<CgroupId>> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let wait = move || {
        let timeout = Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        };
        while !sender.is_closed() {
            let mut ready = [PollFd::new(&reports, PollFlags::IN)];
            if let Err(error) = rustix::event::poll(&mut ready, Some(&timeout)) {
                // The worker still polls the counters.
                return tracing::error!(%error, "failed to wait for reports of the kernel; thaws take up to 100 ms");
            }
            while let Some(cgroup) = reports.next() {
                let cgroup = CgroupId::from_ne_bytes(cgroup[..].try_into().unwrap_or_default());
                // If the receiver is gone, the loop ends.
                let _unneeded = sender.send(cgroup);
            }
        }
    };
    std::thread::Builder::new()
        .name("thaws".to_owned())
        .spawn(wait)?;
    Ok(receiver)
}

struct FreezerWorker {
    counters: ArrivalCounters,
    followed: watch::Receiver<Arc<Candidates>>,
    allowed: watch::Receiver<Uids>,
    report: watch::Sender<Reports>,
    watchdog: PathBuf,
    is_watched: bool,
    /// Time at which the watchdog was last seen, or this agent started.
    watched: Instant,
    settings: FreezerSettings,
    pods: BTreeMap<Arc<str>, ManagedPod>,
    /// Time of the last poll for signals and for the watchdog.
    polled: Instant,
}

struct FreezerSettings {
    /// The node's procfs.
    proc: PathBuf,
    times: FreezeTimes,
}

struct ManagedPod {
    candidate: FreezeCandidate,
    /// Reason why the pod cannot be frozen until it changes.
    obstacle: Option<&'static str>,
    /// Error of the last failed attempt, and the time of the first consecutive failure.
    failure: Option<(String, Instant)>,
    /// The last attempt to thaw the pod failed.
    is_stuck: bool,
    containers: Option<Arc<Containers>>,
    /// PIDs in the pod's containers at the last sample without an exec command.
    own_processes: Vec<u32>,
    clients: Clients,
    /// Cumulative CPU time at the last attempt to freeze with a collector connected.
    cpu_time: Duration,
    plan: FreezePlan,
    due: Instant,
    page_out: Option<PageOut>,
    /// Working set in bytes at the last poll, if the pod was paged out.
    working_set: Option<u64>,
}

/// A page-out on a thread of its own.
struct PageOut {
    end: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<io::Result<bool>>,
}

impl FreezerWorker {
    /// Runs until the sender of candidates is gone, and then thaws all pods.
    async fn run(mut self, mut thaws: mpsc::UnboundedReceiver<CgroupId>) {
        let mut allowed = Uids::default();
        loop {
            let pods = self.pods.values().filter(|pod| pod.obstacle.is_none());
            let due = pods
                .map(|pod| pod.due)
                .chain([self.polled + POLL_INTERVAL])
                .min();
            tokio::select! {
                biased; // thaws first: requests wait for them
                Some(cgroup) = thaws.recv() => {
                    let pods = self.pods.values_mut().filter(|pod| pod.candidate.cgroup.id == cgroup);
                    pods.for_each(ManagedPod::schedule_now);
                }
                changed = self.followed.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.follow();
                }
                // If the sender is gone, so is the other one.
                Ok(()) = self.allowed.changed() => {
                    // Only the pods concerned, so that a gateway causes no work on other tenants'
                    // pods.
                    let before = std::mem::replace(&mut allowed, Arc::clone(&self.allowed.borrow()));
                    let pods = self.pods.iter_mut().filter(|(uid, _)| before.contains(*uid) != allowed.contains(*uid));
                    pods.for_each(|(_, pod)| pod.schedule_now());
                }
                () = clock::until(due) => {}
            }
            if clock::now() >= self.polled + POLL_INTERVAL {
                self.poll();
            }
            self.step_all(&allowed);
        }
        self.pods.values_mut().for_each(ManagedPod::thaw);
    }

    fn follow(&mut self) {
        let candidates = Arc::clone(&self.followed.borrow_and_update());
        let is_gone =
            |uid: &Arc<str>, pod: &mut ManagedPod| candidates.get(uid) != Some(&pod.candidate);
        for (_, mut pod) in self.pods.extract_if(.., is_gone) {
            pod.thaw();
            if let Err(error) = self.counters.forget(pod.candidate.cgroup.id) {
                tracing::warn!(%error, "failed to stop counting a pod's incoming traffic");
            }
        }
        for (uid, candidate) in candidates.iter() {
            if !self.pods.contains_key(uid) {
                self.pods
                    .insert(Arc::clone(uid), ManagedPod::new(candidate.clone()));
            }
        }
    }

    /// Polls for events that no packet reports: pending signals and the state of the watchdog.
    fn poll(&mut self) {
        self.polled = clock::now();
        let was_watched =
            std::mem::replace(&mut self.is_watched, watchdog::is_running(&self.watchdog));
        match (was_watched, self.is_watched) {
            (true, false) => tracing::warn!("watchdog exited; no pod is frozen until it is back"),
            (false, true) => tracing::info!("watchdog is running; pods may be frozen"),
            _ => {}
        }
        if self.is_watched {
            self.watched = self.polled;
        }
        self.pods
            .values_mut()
            .filter(|pod| pod.is_stuck)
            .for_each(ManagedPod::thaw);
        for pod in self.pods.values_mut() {
            let paged_out = pod
                .containers
                .as_ref()
                .filter(|_| pod.plan.state() == FreezeState::PagedOut);
            pod.working_set = paged_out.and_then(|containers| containers.working_set());
        }
        for pod in self.pods.values_mut().filter(|pod| pod.plan.is_frozen()) {
            let processes = pod
                .containers
                .as_ref()
                .map(|containers| containers.first_processes())
                .unwrap_or_default();
            if processes
                .into_iter()
                .any(|process| containers::has_pending_stop_signal(&self.settings.proc, process))
            {
                tracing::info!(pod = %pod.candidate.pod.name, "thawed the pod so that it can handle its stop signal");
                pod.thaw();
                pod.obstacle = Some("it is terminating");
            }
        }
    }

    fn step_all(&mut self, allowed: &Uids) {
        for (uid, pod) in &mut self.pods {
            pod.follow_page_out();
            if pod.due > clock::now() || pod.obstacle.is_some() {
                continue;
            }
            let may_freeze = self.is_watched && allowed.contains(uid);
            match pod.step(&mut self.counters, may_freeze, &self.settings) {
                Ok(()) => pod.failure = None,
                Err(error) => pod.failed(&error),
            }
        }
        let is_watched = self.is_watched || clock::now() < self.watched + FAILURE_GRACE_PERIOD;
        let reports: Vec<_> = self
            .pods
            .iter()
            .map(|(uid, pod)| (Arc::clone(uid), pod.report(is_watched)))
            .collect();
        self.report.send_if_modified(|known| {
            let has_changed = **known != reports;
            if has_changed {
                *known = Arc::new(reports);
            }
            has_changed
        });
    }
}

#[derive(Debug, thiserror::Error)]
enum FreezeError {
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error("the agent cannot use its cgroup: {0}")]
    Cgroup(#[from] io::Error),
    #[error("the agent does not see its processes: it needs hostPID")]
    Hidden,
    #[error("it has more than {PROCESSES_MAX} processes")]
    Processes,
}

impl ManagedPod {
    fn new(candidate: FreezeCandidate) -> Self {
        let obstacle = candidate
            .pod
            .freezable
            .as_ref()
            .and_then(|freezable| Some(freezable.conflict?.as_str()));
        Self {
            candidate,
            obstacle,
            failure: None,
            is_stuck: false,
            containers: None,
            own_processes: Vec::new(),
            clients: Clients::default(),
            cpu_time: Duration::ZERO,
            plan: FreezePlan::default(),
            due: clock::now(),
            page_out: None,
            working_set: None,
        }
    }

    /// Returns the pod's containers. The first call starts counting arrivals.
    fn find(&mut self, counters: &mut ArrivalCounters) -> Result<Arc<Containers>, FreezeError> {
        if let Some(containers) = &self.containers {
            return Ok(Arc::clone(containers));
        }
        let ids = self
            .candidate
            .pod
            .freezable
            .as_ref()
            .map(|freezable| freezable.containers.as_slice());
        let containers = Containers::find(&self.candidate.cgroup.path, ids.unwrap_or_default())?;
        if containers.first_processes().is_empty() {
            return Err(FreezeError::Hidden);
        }
        counters.follow(self.candidate.cgroup.id, &self.candidate.cgroup.path)?;
        Ok(Arc::clone(self.containers.insert(Arc::new(containers))))
    }

    fn schedule_now(&mut self) {
        self.due = clock::now();
    }

    fn failed(&mut self, error: &FreezeError) {
        let now = clock::now();
        let since = self.failure.take().map_or(now, |(_, since)| since);
        if since == now {
            tracing::warn!(%error, pod = %self.candidate.pod.name, "failed to freeze the pod; will retry");
        }
        self.thaw();
        self.failure = Some((error.to_string(), since));
        self.due = now + RETRY_DELAY;
    }

    /// Executes the plan's steps until the next wait.
    fn step(
        &mut self,
        counters: &mut ArrivalCounters,
        may_freeze: bool,
        settings: &FreezerSettings,
    ) -> Result<(), FreezeError> {
        // Counting starts while the pod is in use, because a collector is recognized only by its
        // SYN.
        let containers = self.find(counters)?;
        if self.plan.is_awake() && !may_freeze {
            self.due = clock::now() + POLL_INTERVAL;
            return Ok(());
        }
        loop {
            let sample = self.sample(&containers, counters, &settings.proc)?;
            let wait = match self.plan.step(sample, may_freeze, settings.times) {
                FreezeStep::Wait(time) => time,
                FreezeStep::Thaw => {
                    containers.thaw()?;
                    self.end_page_out();
                    continue;
                }
                FreezeStep::PageOut => {
                    self.begin_page_out(&containers, &settings.proc);
                    continue;
                }
                FreezeStep::Freeze => self.freeze(&containers, counters, sample, settings)?,
            };
            self.due = clock::now() + wait;
            return Ok(());
        }
    }

    /// Attempts to freeze the pod, and returns the delay until the next sample.
    fn freeze(
        &mut self,
        containers: &Containers,
        counters: &mut ArrivalCounters,
        before: ActivitySample,
        settings: &FreezerSettings,
    ) -> Result<Duration, FreezeError> {
        let process = containers
            .first_processes()
            .into_iter()
            .next()
            .ok_or(FreezeError::Hidden)?;
        let connections = counters.connections.read(self.candidate.cgroup.id)?;
        let only_serves_metrics = |port| {
            self.candidate
                .pod
                .access
                .as_ref()
                .is_some_and(|it| it.only_serves_metrics(port))
        };
        match self.clients.are_connected(
            &settings.proc,
            process,
            connections,
            only_serves_metrics,
        )? {
            None => return Ok(COUNT_POLL_INTERVAL),
            Some(true) => {
                return Ok(self.plan.aborted(
                    before,
                    settings.times,
                    Some("clients keep connections to it open"),
                ));
            }
            Some(false) => {}
        }
        if crate::connections::open(connections.scrapes) > 0 {
            let earlier = std::mem::replace(&mut self.cpu_time, containers.cpu_time()?);
            if self.cpu_time > earlier + SCRAPE_CPU_TIME {
                return Ok(self.plan.aborted(before, settings.times, None));
            }
        }
        counters.report_next(self.candidate.cgroup.id)?;
        let has_stopped = containers.freeze()?;
        let arrivals = counters.read(self.candidate.cgroup.id)?;
        if has_stopped && arrivals == before.arrivals {
            self.plan.frozen(clock::now(), arrivals, settings.times);
            return Ok(Duration::ZERO);
        }
        containers.thaw()?;
        let reason = (!has_stopped).then_some("one of its processes does not stop");
        let sample = self.sample(containers, counters, &settings.proc)?;
        let wait = self.plan.aborted(sample, settings.times, reason);
        Ok(if has_stopped { wait } else { RETRY_DELAY })
    }

    fn sample(
        &mut self,
        containers: &Containers,
        counters: &ArrivalCounters,
        proc: &Path,
    ) -> Result<ActivitySample, FreezeError> {
        let arrivals = counters.read(self.candidate.cgroup.id)?;
        // The CPU time of a frozen pod is not needed, and reading it would delay a thaw.
        let cpu_time = if self.plan.is_frozen() {
            Duration::ZERO
        } else {
            containers.cpu_time()?
        };
        let processes = containers.processes();
        if processes.len() > PROCESSES_MAX {
            return Err(FreezeError::Processes);
        }
        let has_command =
            processes != self.own_processes && containers.has_command(proc, &processes);
        if !has_command {
            self.own_processes = processes;
        }
        Ok(ActivitySample {
            at: clock::now(),
            arrivals,
            cpu_time,
            has_command,
        })
    }

    fn thaw(&mut self) {
        self.end_page_out();
        let thawed = self
            .containers
            .as_ref()
            .map_or(Ok(()), |containers| containers.thaw());
        self.is_stuck = thawed.is_err();
        if let Err(error) = thawed {
            tracing::error!(%error, pod = %self.candidate.pod.name, "failed to thaw the pod; will retry");
        }
        self.plan = FreezePlan::default();
    }

    fn begin_page_out(&mut self, containers: &Arc<Containers>, proc: &Path) {
        if self.page_out.is_some() {
            return;
        }
        let end = Arc::new(AtomicBool::new(false));
        let (containers, proc, ending) =
            (Arc::clone(containers), proc.to_owned(), Arc::clone(&end));
        let task = tokio::task::spawn_blocking(move || containers.page_out(&proc, &ending));
        self.page_out = Some(PageOut { end, task });
    }

    fn end_page_out(&self) {
        self.page_out
            .iter()
            .for_each(|page_out| page_out.end.store(true, Ordering::Relaxed));
    }

    fn follow_page_out(&mut self) {
        if !self
            .page_out
            .as_ref()
            .is_some_and(|page_out| page_out.task.is_finished())
        {
            return;
        }
        match self
            .page_out
            .take()
            .and_then(|page_out| page_out.task.now_or_never())
        {
            Some(Ok(Ok(is_out))) if is_out => self.plan.paged_out(),
            Some(Ok(Err(error))) => {
                tracing::warn!(%error, pod = %self.candidate.pod.name, "failed to page out the memory of a frozen pod");
            }
            _ => {}
        }
    }

    fn report(&self, is_watched: bool) -> PodReport {
        let owner = &self.candidate.pod.owner;
        let lasting = self
            .failure
            .as_ref()
            .filter(|(_, since)| clock::now() > *since + FAILURE_GRACE_PERIOD);
        let unfit = match (self.obstacle, lasting) {
            (Some(obstacle), _) => Some(obstacle),
            (None, _) if !is_watched => Some("the agent's watchdog is not running"),
            (None, failure) => failure.map(|(reason, _)| &**reason),
        };
        let state = unfit.map_or_else(
            || self.plan.state(),
            |reason| FreezeState::Unfit(reason.to_owned()),
        );
        PodReport {
            namespace: owner.namespace.to_string(),
            function: owner.name.to_string(),
            pod: self.candidate.pod.name.to_string(),
            working_set: self.working_set.filter(|_| state == FreezeState::PagedOut),
            state,
        }
    }
}
