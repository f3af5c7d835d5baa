//! Executes the freeze plan of one pod.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use slimfaas_ebpf::contract::Connections;
use slimfaas_model::plan::FreezeConflict;
use slimfaas_model::scaling::freeze::{FreezeState, PodReport};
use slimfaas_platform::clock;
use slimfaas_platform::clock::Instant;
use tokio::task::JoinHandle;

use super::clients::{ClientPresence, Clients, PooledConnections};
use super::containers;
use super::containers::Containers;
use super::plan::{
    ActivitySample, FreezeAbort, FreezeBlocker, FreezePlan, FreezeStep, FreezeTimes, TrafficMeaning,
};
use crate::api_server::objects::NodePod;
use crate::connections;
use crate::kernel::{ArrivalCounters, KernelError};
use crate::observed::PodCgroup;

/// Poll interval of a pod that must stay awake.
const AWAKE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Retry delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time after which a persistent failure makes a pod unfit, so that its function scales to zero. A
/// brief outage of the watchdog must not discard all frozen pods.
pub(super) const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of processes in a pod that is frozen. Detecting exec commands reads one file per
/// process.
const PROCESSES_MAX: usize = 1000;
/// Poll interval while another thread counts a pod's connections.
const COUNT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// CPU time between two attempts to freeze above which a pod may still be answering a visit.
const ANSWER_CPU_TIME: Duration = Duration::from_millis(4);

/// A pod that asks to be frozen when it is idle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FreezeCandidate {
    pub(crate) pod: NodePod,
    pub(crate) cgroup: PodCgroup,
}

impl FreezeCandidate {
    fn is_member(&self) -> bool {
        self.pod.group.is_some()
    }

    fn new_plan(&self) -> FreezePlan {
        if self.is_member() {
            FreezePlan::new(TrafficMeaning::Visit)
        } else {
            FreezePlan::new(TrafficMeaning::Use)
        }
    }
}

/// Returns the path of the node's procfs.
fn procfs() -> &'static Path {
    Path::new("/proc")
}

/// Whether the gateways and the watchdog allow a pod to be frozen now.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FreezePermission {
    Granted,
    Withheld,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FreezeError {
    #[error(transparent)]
    Kernel(#[from] KernelError),
    #[error("the agent cannot use its cgroup: {0}")]
    Cgroup(#[from] io::Error),
    #[error("the agent does not see its processes: it needs hostPID")]
    ProcessesHidden,
    #[error("it has more than {PROCESSES_MAX} processes")]
    TooManyProcesses,
    #[error("it is terminating")]
    Terminating,
    #[error("the agent's watchdog is not running")]
    NoWatchdog,
}

/// A series of failed attempts.
struct FreezeFailure {
    last_error: FreezeError,
    since: Instant,
}

/// A page-out on a thread of its own.
struct PageOut {
    cancel: Arc<AtomicBool>,
    task: JoinHandle<io::Result<bool>>,
}

pub(super) struct ManagedPod {
    pub(super) candidate: FreezeCandidate,
    /// The pod got a stop signal while it was frozen, and is not frozen again.
    is_terminating: bool,
    failure: Option<FreezeFailure>,
    /// The last attempt to thaw the pod failed.
    is_stuck: bool,
    containers: Option<Arc<Containers>>,
    /// PIDs in the pod's containers at the last sample without an exec command.
    regular_processes: Vec<u32>,
    clients: Clients,
    pooled: PooledConnections,
    /// Cumulative CPU time at the last attempt to freeze while a visit may have been running.
    cpu_time: Duration,
    plan: FreezePlan,
    due: Instant,
    page_out: Option<PageOut>,
    /// Working set in bytes at the last poll, if the pod was paged out.
    working_set: Option<u64>,
}

impl ManagedPod {
    pub(super) fn new(candidate: FreezeCandidate) -> Self {
        Self {
            plan: candidate.new_plan(),
            candidate,
            is_terminating: false,
            failure: None,
            is_stuck: false,
            containers: None,
            regular_processes: Vec::new(),
            clients: Clients::default(),
            pooled: PooledConnections::default(),
            cpu_time: Duration::ZERO,
            due: clock::now(),
            page_out: None,
            working_set: None,
        }
    }

    fn name(&self) -> &str {
        &self.candidate.pod.name
    }

    /// Returns the reason why the pod's spec rules out freezing.
    fn conflict(&self) -> Option<FreezeConflict> {
        self.candidate.pod.freezable.as_ref()?.conflict
    }

    /// Returns the time of the next [`Self::step`], or `None` if the pod cannot be frozen.
    pub(super) fn due(&self) -> Option<Instant> {
        if self.is_terminating || self.conflict().is_some() {
            return None;
        }
        Some(self.due)
    }

    pub(super) fn schedule_now(&mut self) {
        self.due = clock::now();
    }

    /// Executes the plan until its next wait. A failure thaws the pod.
    pub(super) fn step(
        &mut self,
        counters: &mut ArrivalCounters,
        permission: FreezePermission,
        times: FreezeTimes,
    ) {
        match self.try_step(counters, permission, times) {
            Ok(wait) => {
                self.failure = None;
                self.due = clock::now() + wait;
            }
            Err(error) => self.record_failure(error),
        }
    }

    /// Samples the pod and executes the steps of its plan. Returns the delay until the next sample.
    fn try_step(
        &mut self,
        counters: &mut ArrivalCounters,
        permission: FreezePermission,
        times: FreezeTimes,
    ) -> Result<Duration, FreezeError> {
        // Packets are counted even while the pod may not be frozen, because the connection of a
        // metrics collector is recognized only by its SYN.
        let containers = self.ensure_tracked(counters)?;
        if self.plan.is_awake() && permission == FreezePermission::Withheld {
            self.pooled = PooledConnections::default();
            return Ok(AWAKE_POLL_INTERVAL);
        }

        loop {
            let sample = self.sample(&containers, counters)?;
            let step = match permission {
                FreezePermission::Granted => self.plan.step(sample, times),
                FreezePermission::Withheld => self.plan.keep_awake(sample.at),
            };

            match step {
                FreezeStep::Wait(delay) => return Ok(delay),
                FreezeStep::Freeze => {
                    return self.freeze_if_unused(&containers, counters, sample, times);
                }
                // These two steps yield no delay, so the plan is asked again in its new phase.
                FreezeStep::Thaw => {
                    containers.thaw()?;
                    self.cancel_page_out();
                }
                FreezeStep::PageOut => self.begin_page_out(&containers),
            }
        }
    }

    /// Returns the pod's containers. The first call starts counting arrivals.
    fn ensure_tracked(
        &mut self,
        counters: &mut ArrivalCounters,
    ) -> Result<Arc<Containers>, FreezeError> {
        if let Some(containers) = &self.containers {
            return Ok(Arc::clone(containers));
        }

        let FreezeCandidate { pod, cgroup } = &self.candidate;
        let ids = match &pod.freezable {
            Some(freezable) => freezable.containers.as_slice(),
            None => &[],
        };
        let containers = Arc::new(Containers::find(&cgroup.path, ids)?);
        if containers.first_processes().is_empty() {
            return Err(FreezeError::ProcessesHidden);
        }

        counters.follow(cgroup.id, &cgroup.path)?;
        self.containers = Some(Arc::clone(&containers));
        Ok(containers)
    }

    fn record_failure(&mut self, error: FreezeError) {
        let now = clock::now();
        if self.failure.is_none() {
            tracing::warn!(%error, pod = %self.name(), "failed to freeze the pod; will retry");
        }
        self.thaw();

        let since = self.failure.as_ref().map_or(now, |failure| failure.since);
        self.failure = Some(FreezeFailure {
            last_error: error,
            since,
        });
        self.due = now + RETRY_DELAY;
    }

    /// Freezes the pod unless a connection to it may be in use. Returns the delay until the next
    /// sample.
    fn freeze_if_unused(
        &mut self,
        containers: &Containers,
        counters: &mut ArrivalCounters,
        idle_sample: ActivitySample,
        times: FreezeTimes,
    ) -> Result<Duration, FreezeError> {
        // Any process will do, since all share the pod's network namespace.
        let Some(&pid) = containers.first_processes().first() else {
            return Err(FreezeError::ProcessesHidden);
        };
        let counts = counters.connections.read(self.candidate.cgroup.id)?;

        let reason = match self.check_clients(pid, counts)? {
            ClientPresence::Pending => return Ok(COUNT_POLL_INTERVAL),
            ClientPresence::Connected => Some(FreezeAbort::Blocked(FreezeBlocker::OpenConnections)),
            ClientPresence::Absent => self.detect_running_answer(containers, counts)?,
        };

        match reason {
            Some(reason) => Ok(self.plan.record_abort(idle_sample, times, reason)),
            None => self.freeze(containers, counters, idle_sample, times),
        }
    }

    /// Returns a reason not to freeze the pod if it may be answering a scrape or a member.
    /// Collectors and pools never disconnect, so only the pod's threads show that.
    fn detect_running_answer(
        &mut self,
        containers: &Containers,
        counts: Connections,
    ) -> Result<Option<FreezeAbort>, FreezeError> {
        // A thread that a request has woken may not have had any CPU time yet. If it were frozen
        // now, no further packet would thaw it.
        if containers.has_busy_thread(procfs()) {
            return Ok(Some(FreezeAbort::Blocked(FreezeBlocker::BusyThread)));
        }

        let may_be_answering = if self.candidate.is_member() {
            // Before the first freeze, the plan has checked the CPU usage.
            self.plan.is_frozen()
        } else {
            connections::open_count(counts.scrapes) > 0
        };
        if !may_be_answering {
            return Ok(None);
        }

        let previous_cpu_time = self.cpu_time;
        self.cpu_time = containers.cpu_time()?;
        let has_worked = self.cpu_time > previous_cpu_time + ANSWER_CPU_TIME;
        Ok(has_worked.then_some(FreezeAbort::Activity))
    }

    fn check_clients(&mut self, pid: u32, counts: Connections) -> io::Result<ClientPresence> {
        if self.candidate.is_member() {
            let presence = if self.plan.is_frozen() {
                self.pooled.check_visited(counts)
            } else {
                self.pooled.check_quiet(counts)
            };
            return Ok(presence);
        }

        let access = self.candidate.pod.access.as_ref();
        self.clients.check(procfs(), pid, counts, |port| {
            access.is_some_and(|access| access.only_serves_metrics(port))
        })
    }

    /// Freezes the pod, and thaws it again if a process does not stop or a packet has arrived since
    /// `idle_sample`. Returns the delay until the next sample.
    fn freeze(
        &mut self,
        containers: &Containers,
        counters: &mut ArrivalCounters,
        idle_sample: ActivitySample,
        times: FreezeTimes,
    ) -> Result<Duration, FreezeError> {
        // In this order, every packet either shows in the counters or causes a thaw report.
        counters.report_next_arrival(self.candidate.cgroup.id)?;
        let all_processes_stopped = containers.freeze()?;
        let arrivals = counters.read(self.candidate.cgroup.id)?;

        if !all_processes_stopped {
            let reason = FreezeAbort::Blocked(FreezeBlocker::UnstoppableProcess);
            self.undo_freeze(containers, counters, times, reason)?;
            // Longer than the plan's delay, since each attempt stalls the pod's other processes.
            return Ok(RETRY_DELAY);
        }
        if arrivals != idle_sample.arrivals {
            return self.undo_freeze(containers, counters, times, FreezeAbort::Activity);
        }

        self.plan.record_frozen(clock::now(), arrivals, times);
        // The next sample is due at once; the plan then sets the interval for the frozen pod.
        Ok(Duration::ZERO)
    }

    /// Thaws the pod after an unsuccessful freeze. Returns the delay until the next sample.
    fn undo_freeze(
        &mut self,
        containers: &Containers,
        counters: &ArrivalCounters,
        times: FreezeTimes,
        reason: FreezeAbort,
    ) -> Result<Duration, FreezeError> {
        containers.thaw()?;
        let sample = self.sample(containers, counters)?;
        Ok(self.plan.record_abort(sample, times, reason))
    }

    /// Reads the pod's packet counts and CPU time, and whether an exec command runs in it.
    fn sample(
        &mut self,
        containers: &Containers,
        counters: &ArrivalCounters,
    ) -> Result<ActivitySample, FreezeError> {
        let arrivals = counters.read(self.candidate.cgroup.id)?;
        // The CPU time of a frozen pod is not needed, and reading it would delay a thaw.
        let cpu_time = if self.plan.is_frozen() {
            Duration::ZERO
        } else {
            containers.cpu_time()?
        };
        let has_exec_command = self.detect_exec_command(containers)?;

        Ok(ActivitySample {
            at: clock::now(),
            arrivals,
            cpu_time,
            has_exec_command,
        })
    }

    /// Returns whether an exec command runs in the pod.
    fn detect_exec_command(&mut self, containers: &Containers) -> Result<bool, FreezeError> {
        // The search reads a file per process, so its last negative result is cached.
        let processes = containers.processes();
        if processes == self.regular_processes {
            return Ok(false);
        }

        let has_exec_command = containers
            .has_exec_command(procfs(), PROCESSES_MAX)
            .ok_or(FreezeError::TooManyProcesses)?;
        if !has_exec_command {
            self.regular_processes = processes;
        }
        Ok(has_exec_command)
    }

    /// Thaws the pod and resets its plan.
    pub(super) fn thaw(&mut self) {
        self.cancel_page_out();
        self.plan = self.candidate.new_plan();
        let Some(containers) = &self.containers else {
            return;
        };

        let thawed = containers.thaw();
        self.is_stuck = thawed.is_err();
        if let Err(error) = thawed {
            tracing::error!(%error, pod = %self.name(), "failed to thaw the pod; will retry");
        }
    }

    /// Handles what no packet reports: a failed thaw, the memory usage, and stop signals.
    pub(super) fn poll(&mut self) {
        if self.is_stuck {
            self.thaw();
        }

        self.working_set = match (&self.containers, self.plan.state()) {
            (Some(containers), FreezeState::PagedOut) => containers.working_set(),
            _ => None,
        };

        if self.plan.is_frozen() && self.has_stop_signal() {
            tracing::info!(
                pod = %self.name(),
                "thawed the pod so that it can handle its stop signal"
            );
            self.thaw();
            self.is_terminating = true;
        }
    }

    fn has_stop_signal(&self) -> bool {
        let Some(containers) = &self.containers else {
            return false;
        };
        containers
            .first_processes()
            .into_iter()
            .any(|pid| containers::has_pending_stop_signal(procfs(), pid))
    }

    fn begin_page_out(&mut self, containers: &Arc<Containers>) {
        if self.page_out.is_some() {
            return;
        }

        let cancel = Arc::new(AtomicBool::new(false));
        let is_cancelled = Arc::clone(&cancel);
        let containers = Arc::clone(containers);
        let task =
            tokio::task::spawn_blocking(move || containers.page_out(procfs(), &is_cancelled));
        self.page_out = Some(PageOut { cancel, task });
    }

    fn cancel_page_out(&self) {
        if let Some(page_out) = &self.page_out {
            page_out.cancel.store(true, Ordering::Relaxed);
        }
    }

    /// Records the result of a page-out that has ended.
    pub(super) fn collect_page_out(&mut self) {
        let Some(ended) = self.page_out.take_if(|running| running.task.is_finished()) else {
            return;
        };
        let Some(Ok(result)) = ended.task.now_or_never() else {
            return;
        };

        match result {
            Ok(true) => self.plan.paged_out(),
            // It was cancelled, or the node has no swap space left.
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(
                    %error,
                    pod = %self.name(),
                    "failed to page out the memory of a frozen pod"
                );
            }
        }
    }

    /// Describes the pod for the gateways. `node_error` prevents freezing any pod of this node.
    pub(super) fn report(&self, node_error: Option<&FreezeError>) -> PodReport {
        let state = match self.unfit_reason(node_error) {
            Some(reason) => FreezeState::Unfit(reason),
            None => self.plan.state(),
        };
        let working_set = match state {
            FreezeState::PagedOut => self.working_set,
            _ => None,
        };

        let owner = &self.candidate.pod.owner;
        PodReport {
            namespace: owner.namespace.to_string(),
            function: owner.name.to_string(),
            pod: self.name().to_owned(),
            working_set,
            state,
        }
    }

    fn unfit_reason(&self, node_error: Option<&FreezeError>) -> Option<String> {
        if let Some(conflict) = self.conflict() {
            return Some(conflict.as_str().to_owned());
        }
        if self.is_terminating {
            return Some(FreezeError::Terminating.to_string());
        }
        if let Some(error) = node_error {
            return Some(error.to_string());
        }

        let failure = self.failure.as_ref()?;
        let is_persistent = clock::now() > failure.since + FAILURE_GRACE_PERIOD;
        is_persistent.then(|| failure.last_error.to_string())
    }
}
