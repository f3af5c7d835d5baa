//! Decides when one pod is frozen and thawed. Pure.
//!
//! A pod is frozen after a quiet period. A request thaws it until the next quiet period. A visit (a
//! scrape, or traffic from the node's own processes, such as a kubelet probe) thaws it only
//! briefly.
//!
//! The members of a group would keep each other awake with their pools and polls. The gateways
//! know whether the group is in use, so while they allow freezing, all traffic is a visit.

use std::time::Duration;

use slimfaas_ebpf::contract::Arrivals;
use slimfaas_model::scaling::freeze::FreezeState;
use slimfaas_platform::clock::Instant;

/// The configurable idle periods.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreezeTimes {
    /// Idle time before a pod is frozen. It exceeds the heartbeat intervals of brokers, leases and
    /// registries, so that pods with heartbeats are not frozen.
    pub(crate) quiet: Duration,
    /// Time before a frozen pod's memory is paged out.
    pub(crate) page_out: Duration,
}

impl FreezeTimes {
    /// Returns the sampling interval during the quiet period.
    fn sample_interval(self) -> Duration {
        SAMPLE_INTERVAL.min(self.quiet)
    }
}

/// The reason why a pod is not frozen now. If it lasts, the pod becomes unfit.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum FreezeBlocker {
    #[error("it receives traffic continuously")]
    Traffic,
    #[error("it uses CPU without receiving requests")]
    CpuUsage,
    #[error("one of its threads always waits for a CPU or a disk")]
    BusyThread,
    #[error("an exec command is running in it")]
    ExecCommand,
    #[error("clients keep connections to it open")]
    OpenConnections,
    #[error("one of its processes does not stop")]
    UnstoppableProcess,
}

/// The meaning of the requests and data that a pod receives while it may be frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TrafficMeaning {
    /// The pod is in use.
    #[default]
    Use,
    /// Another member of the pod's idle group needs an answer.
    Visit,
}

/// Delay after a visit before the pod is frozen again.
const VISIT_LINGER: Duration = Duration::from_millis(200);
/// Maximum wait for such a pause at the end of a quiet period. Members that poll each other may
/// pause only once one of them is frozen.
const PAUSE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Maximum duration of a visit; a longer one counts as use.
const VISIT_MAX: Duration = Duration::from_secs(10);
/// Consecutive visits of that duration after which a member is unfit. The first ones may come from
/// members that are not frozen yet.
const LONG_VISITS_MAX: u32 = 3;
/// Sampling interval of a pod that is about to be frozen.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Sampling interval of a frozen pod, in case a report from the kernel was lost.
const SAMPLE_INTERVAL_FROZEN: Duration = Duration::from_millis(100);
/// Minimum interval between attempts to page out a pod's memory.
const PAGE_OUT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time after the quiet period at which a pod that still cannot be frozen becomes unfit.
const UNFIT_AFTER: Duration = Duration::from_secs(300);
/// Delay before the next attempt to freeze an unfit pod.
const UNFIT_BACKOFF: Duration = Duration::from_secs(3600);
/// Divisor for the CPU usage up to which a pod counts as idle: 1 % of a core.
const IDLE_CPU_DIVISOR: u32 = 100;

#[derive(Debug, Default)]
pub(crate) struct FreezePlan {
    phase: FreezePhase,
    traffic: TrafficMeaning,
    /// Number of a member's consecutive visits that did not end.
    long_visits: u32,
    /// The first sample that had the current arrival counts.
    last_arrival: Option<ActivitySample>,
}

#[derive(Debug, Default)]
enum FreezePhase {
    #[default]
    Awake,
    /// The pod may be frozen after its quiet period.
    Quieting {
        /// The last sample with an arrival other than a visit, or with too much CPU usage.
        baseline: ActivitySample,
        /// Time at which freezing was allowed or the pod was last thawed.
        first_period_start: Instant,
    },
    Frozen {
        arrivals: Arrivals,
        memory: PodMemory,
    },
    /// The pod is thawed for a visit.
    Visited(Visit),
    Unfit {
        reason: FreezeBlocker,
        until: Instant,
    },
}

#[derive(Clone, Copy, Debug)]
struct Visit {
    arrivals: Arrivals,
    began: Instant,
    last_activity: Instant,
    memory: PodMemory,
}

/// The state of a frozen pod's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodMemory {
    Resident { page_out_at: Instant },
    PagedOut,
}

/// A pod's activity counters at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ActivitySample {
    pub(crate) at: Instant,
    pub(crate) arrivals: Arrivals,
    /// Cumulative CPU time of the pod's processes.
    pub(crate) cpu_time: Duration,
    /// An exec command, such as a probe, is running in a container. It would hang in a frozen one.
    pub(crate) has_exec_command: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FreezeStep {
    /// Sample again after this time.
    Wait(Duration),
    /// Freeze the pod, and call [`FreezePlan::record_frozen`] or [`FreezePlan::record_abort`].
    Freeze,
    Thaw,
    PageOut,
}

/// The reason why a [`FreezeStep::Freeze`] did not leave the pod frozen.
#[derive(Clone, Copy)]
pub(crate) enum FreezeAbort {
    /// A packet arrived, or a scrape is being answered. The next sample accounts for it.
    Activity,
    /// A condition that makes the pod unfit if it lasts.
    Blocked(FreezeBlocker),
}

impl FreezePlan {
    pub(crate) fn new(traffic: TrafficMeaning) -> Self {
        Self {
            traffic,
            ..Self::default()
        }
    }

    /// Returns whether freezing was disallowed at the last sample.
    pub(crate) fn is_awake(&self) -> bool {
        matches!(self.phase, FreezePhase::Awake)
    }

    /// Returns whether the pod is or should be frozen, apart from a visit.
    pub(crate) fn is_frozen(&self) -> bool {
        matches!(
            self.phase,
            FreezePhase::Frozen { .. } | FreezePhase::Visited(_)
        )
    }

    pub(crate) fn state(&self) -> FreezeState {
        match &self.phase {
            FreezePhase::Frozen { memory, .. } | FreezePhase::Visited(Visit { memory, .. }) => {
                match memory {
                    PodMemory::Resident { .. } => FreezeState::Frozen,
                    PodMemory::PagedOut => FreezeState::PagedOut,
                }
            }
            FreezePhase::Unfit { reason, .. } => FreezeState::Unfit(reason.to_string()),
            FreezePhase::Awake | FreezePhase::Quieting { .. } => FreezeState::Awake,
        }
    }

    /// Decides the next step while freezing is allowed. Call it again after [`FreezeStep::Thaw`]
    /// and [`FreezeStep::PageOut`].
    pub(crate) fn step(&mut self, sample: ActivitySample, times: FreezeTimes) -> FreezeStep {
        if self.last_arrival.map(|last| last.arrivals) != Some(sample.arrivals) {
            self.last_arrival = Some(sample);
        }

        match self.phase {
            FreezePhase::Awake => {
                self.begin_quiet_period(sample);
                FreezeStep::Wait(times.sample_interval())
            }
            FreezePhase::Quieting {
                baseline,
                first_period_start,
            } => self.step_quieting(baseline, first_period_start, sample, times),
            FreezePhase::Frozen { arrivals, memory } => {
                self.step_frozen(arrivals, memory, sample, times)
            }
            FreezePhase::Visited(visit) => self.step_visited(visit, sample, times),
            FreezePhase::Unfit { until, .. } => self.step_unfit(until, sample.at),
        }
    }

    /// Decides the next step while freezing is not allowed.
    pub(crate) fn keep_awake(&mut self, now: Instant) -> FreezeStep {
        let step = match self.phase {
            FreezePhase::Unfit { until, .. } => return self.step_unfit(until, now),
            FreezePhase::Frozen { .. } => FreezeStep::Thaw,
            _ => FreezeStep::Wait(SAMPLE_INTERVAL),
        };

        *self = Self::new(self.traffic);
        step
    }

    /// Freezes the pod after a full period without traffic or CPU usage. `baseline` is the sample
    /// that began the current period.
    fn step_quieting(
        &mut self,
        baseline: ActivitySample,
        first_period_start: Instant,
        sample: ActivitySample,
        times: FreezeTimes,
    ) -> FreezeStep {
        let now = sample.at;
        // The first start is kept, so that `postpone` can give up on a pod that is never quiet.
        let restarted_period = FreezePhase::Quieting {
            baseline: sample,
            first_period_start,
        };

        if self.has_new_traffic(baseline.arrivals, sample.arrivals) {
            self.phase = restarted_period;
            return FreezeStep::Wait(self.postpone(now, times, FreezeBlocker::Traffic));
        }

        let quiet_for = now - baseline.at;
        if quiet_for < times.quiet {
            let remaining = times.quiet - quiet_for;
            return FreezeStep::Wait(SAMPLE_INTERVAL.min(remaining));
        }

        // CPU usage is averaged over the whole period, so a brief spike does not restart it.
        let cpu_time = sample.cpu_time.saturating_sub(baseline.cpu_time);
        let max_idle_cpu_time = quiet_for / IDLE_CPU_DIVISOR;
        if cpu_time > max_idle_cpu_time {
            self.phase = restarted_period;
            return FreezeStep::Wait(self.postpone(now, times, FreezeBlocker::CpuUsage));
        }

        // An exec command only delays the freeze; it does not restart the period.
        if sample.has_exec_command {
            return FreezeStep::Wait(self.postpone(now, times, FreezeBlocker::ExecCommand));
        }

        // A visit gets the same time for its answer as if the pod had been thawed for it.
        let answer_deadline = self.last_arrival.map_or(now, |last| last.at + VISIT_LINGER);
        if now < answer_deadline && quiet_for < times.quiet + PAUSE_WAIT_MAX {
            return FreezeStep::Wait(answer_deadline - now);
        }
        FreezeStep::Freeze
    }

    /// Thaws a frozen pod on any activity, and otherwise pages it out when that is due.
    fn step_frozen(
        &mut self,
        arrivals_at_freeze: Arrivals,
        memory: PodMemory,
        sample: ActivitySample,
        times: FreezeTimes,
    ) -> FreezeStep {
        let now = sample.at;
        if self.has_new_traffic(arrivals_at_freeze, sample.arrivals) {
            self.begin_quiet_period(sample);
            return FreezeStep::Thaw;
        }

        // After a visit (a probe, a scrape or an exec command) the pod is frozen again without a
        // new quiet period.
        if has_new_visit(arrivals_at_freeze, sample) {
            self.phase = FreezePhase::Visited(Visit {
                arrivals: sample.arrivals,
                began: now,
                last_activity: now,
                memory,
            });
            return FreezeStep::Thaw;
        }

        match memory {
            PodMemory::Resident { page_out_at } if page_out_at <= now => {
                // Schedules a retry in case the page-out fails.
                let retry_at = now + times.page_out.max(PAGE_OUT_RETRY_DELAY);
                self.phase = FreezePhase::Frozen {
                    arrivals: arrivals_at_freeze,
                    memory: PodMemory::Resident {
                        page_out_at: retry_at,
                    },
                };
                FreezeStep::PageOut
            }
            _ => FreezeStep::Wait(SAMPLE_INTERVAL_FROZEN),
        }
    }

    /// Freezes a pod again shortly after the probe, scrape or exec command that it was thawed for.
    /// A request, or a visit that does not end, requires a full quiet period instead.
    fn step_visited(
        &mut self,
        mut visit: Visit,
        sample: ActivitySample,
        times: FreezeTimes,
    ) -> FreezeStep {
        let now = sample.at;
        let is_too_long = now - visit.began > VISIT_MAX;
        if is_too_long && self.traffic == TrafficMeaning::Visit {
            self.long_visits += 1;
        }
        if self.long_visits >= LONG_VISITS_MAX {
            self.phase = FreezePhase::Unfit {
                reason: FreezeBlocker::Traffic,
                until: now + UNFIT_BACKOFF,
            };
            return FreezeStep::Wait(times.sample_interval());
        }
        if is_too_long || self.has_new_traffic(visit.arrivals, sample.arrivals) {
            self.begin_quiet_period(sample);
            return FreezeStep::Wait(times.sample_interval());
        }

        // Another probe, scrape or command extends the visit.
        if has_new_visit(visit.arrivals, sample) {
            visit.arrivals = sample.arrivals;
            visit.last_activity = now;
            self.phase = FreezePhase::Visited(visit);
        }

        let idle_for = now - visit.last_activity;
        if idle_for < VISIT_LINGER {
            FreezeStep::Wait(VISIT_LINGER - idle_for)
        } else {
            FreezeStep::Freeze
        }
    }

    fn step_unfit(&mut self, until: Instant, now: Instant) -> FreezeStep {
        if now >= until {
            *self = Self::new(self.traffic);
        }
        FreezeStep::Wait(until.saturating_duration_since(now))
    }

    /// Records that the pod is frozen, and that nothing has arrived since `arrivals` were read.
    pub(crate) fn record_frozen(&mut self, now: Instant, arrivals: Arrivals, times: FreezeTimes) {
        let memory = match self.phase {
            FreezePhase::Visited(visit) => {
                self.long_visits = 0;
                visit.memory
            }
            _ => PodMemory::Resident {
                page_out_at: now + times.page_out,
            },
        };
        self.phase = FreezePhase::Frozen { arrivals, memory };
    }

    /// Records that the frozen pod's memory is paged out.
    pub(crate) fn paged_out(&mut self) {
        if let FreezePhase::Frozen { memory, .. } | FreezePhase::Visited(Visit { memory, .. }) =
            &mut self.phase
        {
            *memory = PodMemory::PagedOut;
        }
    }

    /// Records that a freeze was aborted. Returns the delay until the next sample.
    pub(crate) fn record_abort(
        &mut self,
        sample: ActivitySample,
        times: FreezeTimes,
        reason: FreezeAbort,
    ) -> Duration {
        match (&mut self.phase, reason) {
            (FreezePhase::Quieting { .. }, FreezeAbort::Blocked(blocker)) => {
                self.postpone(sample.at, times, blocker)
            }
            (FreezePhase::Quieting { .. }, FreezeAbort::Activity) => match self.traffic {
                TrafficMeaning::Use => Duration::ZERO,
                // The quiet period does not restart, so the next sample leads to another attempt.
                TrafficMeaning::Visit => self.postpone(sample.at, times, FreezeBlocker::Traffic),
            },
            (FreezePhase::Visited(visit), _) => {
                visit.last_activity = sample.at;
                VISIT_LINGER
            }
            _ => SAMPLE_INTERVAL,
        }
    }

    fn begin_quiet_period(&mut self, sample: ActivitySample) {
        self.phase = FreezePhase::Quieting {
            baseline: sample,
            first_period_start: sample.at,
        };
    }

    /// Makes the pod unfit if it has been blocked for too long. Returns the delay until the next
    /// sample.
    fn postpone(&mut self, now: Instant, times: FreezeTimes, reason: FreezeBlocker) -> Duration {
        if let FreezePhase::Quieting {
            first_period_start, ..
        } = self.phase
            && now - first_period_start > times.quiet + UNFIT_AFTER
        {
            self.phase = FreezePhase::Unfit {
                reason,
                until: now + UNFIT_BACKOFF,
            };
        }
        times.sample_interval()
    }

    /// Returns whether traffic other than visits has arrived.
    fn has_new_traffic(&self, before: Arrivals, now: Arrivals) -> bool {
        self.traffic == TrafficMeaning::Use
            && (before.calls != now.calls || before.data != now.data)
    }
}

/// Returns whether a pod without new traffic has had a visit, or an exec command is running.
fn has_new_visit(before: Arrivals, sample: ActivitySample) -> bool {
    before != sample.arrivals || sample.has_exec_command
}

#[cfg(test)]
mod tests;
