//! Decides when one pod is frozen and thawed. Pure.
//!
//! A pod is frozen after a quiet period. A request thaws it until the next quiet period. A visit (a
//! scrape, or traffic from the node's own processes, such as a kubelet probe) thaws it only
//! briefly.

use std::time::Duration;

use slimfaas_ebpf::contract::Arrivals;
use slimfaas_model::freeze::FreezeState;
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

/// Delay after a visit before the pod is frozen again.
const VISIT: Duration = Duration::from_millis(200);
/// Maximum duration of a visit; a longer one counts as use.
const VISIT_MAX: Duration = Duration::from_secs(10);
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
}

#[derive(Debug, Default)]
enum FreezePhase {
    #[default]
    Awake,
    /// The pod may be frozen after its quiet period.
    Quieting {
        /// The last sample with an arrival other than a visit, or with too much CPU usage.
        quiet: ActivitySample,
        /// Time at which freezing was allowed or the pod was last thawed.
        since: Instant,
    },
    Frozen {
        arrivals: Arrivals,
        memory: PodMemory,
    },
    /// The pod is thawed for a visit.
    Visited {
        arrivals: Arrivals,
        began: Instant,
        last: Instant,
        memory: PodMemory,
    },
    Unfit {
        reason: &'static str,
        until: Instant,
    },
}

/// The state of a frozen pod's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodMemory {
    Resident { until: Instant },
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
    pub(crate) has_command: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FreezeStep {
    /// Sample again after this time.
    Wait(Duration),
    /// Freeze the pod, and call [`FreezePlan::frozen`] or [`FreezePlan::aborted`].
    Freeze,
    Thaw,
    PageOut,
}

impl FreezePlan {
    /// Returns whether freezing was disallowed at the last sample.
    pub(crate) fn is_awake(&self) -> bool {
        matches!(self.phase, FreezePhase::Awake)
    }

    /// Returns whether the pod is or should be frozen, apart from a visit.
    pub(crate) fn is_frozen(&self) -> bool {
        matches!(
            self.phase,
            FreezePhase::Frozen { .. } | FreezePhase::Visited { .. }
        )
    }

    pub(crate) fn state(&self) -> FreezeState {
        match &self.phase {
            FreezePhase::Frozen {
                memory: PodMemory::PagedOut,
                ..
            }
            | FreezePhase::Visited {
                memory: PodMemory::PagedOut,
                ..
            } => FreezeState::PagedOut,
            FreezePhase::Frozen { .. } | FreezePhase::Visited { .. } => FreezeState::Frozen,
            FreezePhase::Unfit { reason, .. } => FreezeState::Unfit((*reason).to_owned()),
            FreezePhase::Awake | FreezePhase::Quieting { .. } => FreezeState::Awake,
        }
    }

    /// Decides the next step. Call it again after [`FreezeStep::Thaw`] and [`FreezeStep::PageOut`].
    pub(crate) fn step(
        &mut self,
        sample: ActivitySample,
        may_freeze: bool,
        times: FreezeTimes,
    ) -> FreezeStep {
        let now = sample.at;
        match &mut self.phase {
            FreezePhase::Unfit { until, .. } if now < *until => FreezeStep::Wait(*until - now),
            FreezePhase::Unfit { .. } => {
                self.phase = FreezePhase::Awake;
                FreezeStep::Wait(Duration::ZERO)
            }
            FreezePhase::Awake if may_freeze => {
                self.phase = FreezePhase::Quieting {
                    quiet: sample,
                    since: now,
                };
                FreezeStep::Wait(SAMPLE_INTERVAL.min(times.quiet))
            }
            FreezePhase::Awake => FreezeStep::Wait(SAMPLE_INTERVAL),
            _ if !may_freeze => {
                let was_frozen = matches!(self.phase, FreezePhase::Frozen { .. });
                self.phase = FreezePhase::Awake;
                if was_frozen {
                    FreezeStep::Thaw
                } else {
                    FreezeStep::Wait(SAMPLE_INTERVAL)
                }
            }
            FreezePhase::Quieting { quiet, .. } => {
                if is_used(quiet.arrivals, sample.arrivals) {
                    *quiet = sample;
                    return FreezeStep::Wait(self.postpone(
                        now,
                        times,
                        "it receives traffic continuously",
                    ));
                }
                let lasts = now - quiet.at;
                if lasts < times.quiet {
                    return FreezeStep::Wait(SAMPLE_INTERVAL.min(times.quiet - lasts));
                }
                if sample.cpu_time.saturating_sub(quiet.cpu_time) > lasts / IDLE_CPU_DIVISOR {
                    *quiet = sample;
                    return FreezeStep::Wait(self.postpone(
                        now,
                        times,
                        "it uses CPU without receiving requests",
                    ));
                }
                if sample.has_command {
                    return FreezeStep::Wait(self.postpone(
                        now,
                        times,
                        "an exec command is running in it",
                    ));
                }
                FreezeStep::Freeze
            }
            FreezePhase::Frozen { arrivals, memory } => {
                let (seen, memory) = (*arrivals, *memory);
                if sample.arrivals != seen || sample.has_command {
                    self.arrived(seen, sample, memory);
                    return FreezeStep::Thaw;
                }
                match memory {
                    PodMemory::Resident { until } if until <= now => {
                        // Schedules a retry in case the page-out fails.
                        let memory = PodMemory::Resident {
                            until: now + times.page_out.max(PAGE_OUT_RETRY_DELAY),
                        };
                        self.phase = FreezePhase::Frozen {
                            arrivals: seen,
                            memory,
                        };
                        FreezeStep::PageOut
                    }
                    _ => FreezeStep::Wait(SAMPLE_INTERVAL_FROZEN),
                }
            }
            FreezePhase::Visited {
                arrivals,
                began,
                last,
                memory,
            } => {
                if is_used(*arrivals, sample.arrivals) {
                    let (seen, memory) = (*arrivals, *memory);
                    self.arrived(seen, sample, memory);
                    return FreezeStep::Wait(SAMPLE_INTERVAL.min(times.quiet));
                }
                if *arrivals != sample.arrivals || sample.has_command {
                    (*arrivals, *last) = (sample.arrivals, now);
                }
                if now - *began > VISIT_MAX {
                    self.phase = FreezePhase::Quieting {
                        quiet: sample,
                        since: now,
                    };
                    return FreezeStep::Wait(SAMPLE_INTERVAL.min(times.quiet));
                }
                let lasts = now - *last;
                if lasts < VISIT {
                    FreezeStep::Wait(VISIT - lasts)
                } else {
                    FreezeStep::Freeze
                }
            }
        }
    }

    /// Records that the pod is frozen, and that nothing has arrived since `arrivals` were read.
    pub(crate) fn frozen(&mut self, now: Instant, arrivals: Arrivals, times: FreezeTimes) {
        let memory = match self.phase {
            FreezePhase::Visited { memory, .. } => memory,
            _ => PodMemory::Resident {
                until: now + times.page_out,
            },
        };
        self.phase = FreezePhase::Frozen { arrivals, memory };
    }

    /// Records that the frozen pod's memory is paged out.
    pub(crate) fn paged_out(&mut self) {
        if let FreezePhase::Frozen { memory, .. } | FreezePhase::Visited { memory, .. } =
            &mut self.phase
        {
            *memory = PodMemory::PagedOut;
        }
    }

    /// Records that a freeze was aborted, by an arrival or for a transient `reason`. Returns the
    /// delay until the next sample.
    pub(crate) fn aborted(
        &mut self,
        sample: ActivitySample,
        times: FreezeTimes,
        reason: Option<&'static str>,
    ) -> Duration {
        match (&mut self.phase, reason) {
            (FreezePhase::Quieting { .. }, Some(reason)) => self.postpone(sample.at, times, reason),
            // The next sample accounts for the arrival.
            (FreezePhase::Quieting { .. }, None) => Duration::ZERO,
            (FreezePhase::Visited { last, .. }, _) => {
                *last = sample.at;
                VISIT
            }
            _ => SAMPLE_INTERVAL,
        }
    }

    /// Records an arrival for a pod that is frozen or was thawed for a visit.
    fn arrived(&mut self, seen: Arrivals, sample: ActivitySample, memory: PodMemory) {
        self.phase = if is_used(seen, sample.arrivals) {
            FreezePhase::Quieting {
                quiet: sample,
                since: sample.at,
            }
        } else {
            FreezePhase::Visited {
                arrivals: sample.arrivals,
                began: sample.at,
                last: sample.at,
                memory,
            }
        };
    }

    fn postpone(&mut self, now: Instant, times: FreezeTimes, reason: &'static str) -> Duration {
        if let FreezePhase::Quieting { since, .. } = self.phase
            && now - since > times.quiet + UNFIT_AFTER
        {
            self.phase = FreezePhase::Unfit {
                reason,
                until: now + UNFIT_BACKOFF,
            };
        }
        SAMPLE_INTERVAL.min(times.quiet)
    }
}

/// Returns whether traffic other than visits has arrived.
fn is_used(before: Arrivals, now: Arrivals) -> bool {
    (before.calls, before.data) != (now.calls, now.data)
}

#[cfg(test)]
mod tests;
