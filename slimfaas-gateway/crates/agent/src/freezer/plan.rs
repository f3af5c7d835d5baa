//! When one pod is frozen and when it is thawed. Pure.
//!
//! A pod that may be frozen first has to be quiet for a while. What arrives for a frozen pod thaws it: for good if it is a
//! call, and for a moment if it is a visit of the node's own processes, such as a probe of the kubelet.

use std::time::Duration;

use slimfaas_ebpf::contract::Arrivals;
use slimfaas_model::freeze::FreezeState;
use slimfaas_runtime::clock::Instant;

/// How long nothing may happen, for different reasons.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreezeTimes {
    /// Before a pod is frozen. Longer than the heartbeats of brokers, leases and registries, so that pods which keep some
    /// are not frozen.
    pub quiet: Duration,
    /// Before a frozen pod's memory is paged out.
    pub page_out: Duration,
}

/// After a visit, before the pod is frozen again.
const VISIT: Duration = Duration::from_millis(200);
/// A visit that takes longer counts as use.
const VISIT_MAX: Duration = Duration::from_secs(10);
/// Between two looks at a pod that is about to be frozen.
const LOOK: Duration = Duration::from_secs(1);
/// Between two looks at a frozen pod, in case that a report of the kernel was lost.
const LOOK_FROZEN: Duration = Duration::from_millis(100);
/// At least, between two attempts to page out a pod's memory.
const PAGE_OUT_AGAIN: Duration = Duration::from_secs(10);
/// A pod that could not be frozen for so long after it became quiet is unfit.
const TRIES_MAX: Duration = Duration::from_secs(300);
/// How long it is left alone then.
const UNFIT: Duration = Duration::from_secs(3600);
/// CPU time of a pod that does nothing: one part in so many.
const IDLE_PART: u32 = 100;

#[derive(Debug, Default)]
pub(crate) struct FreezePlan {
    phase: Phase,
}

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Awake,
    /// May be frozen once it is quiet.
    Quieting {
        /// The last arrival other than a visit, or the last look with too much use of the processor.
        quiet: Look,
        /// Since when it may be frozen, or was last thawed.
        since: Instant,
    },
    Frozen {
        arrivals: Arrivals,
        memory: Memory,
    },
    /// Thawed for a visit.
    Visited {
        arrivals: Arrivals,
        began: Instant,
        last: Instant,
        memory: Memory,
    },
    Unfit {
        reason: &'static str,
        until: Instant,
    },
}

/// Of a frozen pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Memory {
    Resident { until: Instant },
    PagedOut,
}

/// A running pod at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Look {
    pub at: Instant,
    pub arrivals: Arrivals,
    /// CPU time of all its processes so far.
    pub busy: Duration,
    /// The runtime executes a command in one of its containers, such as a probe. In a frozen one it would hang.
    pub has_command: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Look again after this time.
    Wait(Duration),
    /// Freeze the pod, and call [`FreezePlan::frozen`] or [`FreezePlan::disturbed`].
    Freeze,
    Thaw,
    PageOut,
}

impl FreezePlan {
    /// It was not allowed to be frozen when last looked at.
    pub(crate) fn is_awake(&self) -> bool {
        matches!(self.phase, Phase::Awake)
    }

    /// Whether the pod is or should be frozen, apart from a visit.
    pub(crate) fn is_frozen(&self) -> bool {
        matches!(self.phase, Phase::Frozen { .. } | Phase::Visited { .. })
    }

    pub(crate) fn state(&self) -> FreezeState {
        match &self.phase {
            Phase::Frozen { memory: Memory::PagedOut, .. } | Phase::Visited { memory: Memory::PagedOut, .. } => {
                FreezeState::PagedOut
            }
            Phase::Frozen { .. } | Phase::Visited { .. } => FreezeState::Frozen,
            Phase::Unfit { reason, .. } => FreezeState::Unfit((*reason).to_owned()),
            Phase::Awake | Phase::Quieting { .. } => FreezeState::Awake,
        }
    }

    /// What to do now. Call it again after [`Step::Thaw`] and [`Step::PageOut`].
    pub(crate) fn step(&mut self, look: Look, may_freeze: bool, times: FreezeTimes) -> Step {
        let now = look.at;
        match &mut self.phase {
            Phase::Unfit { until, .. } if now < *until => Step::Wait(*until - now),
            Phase::Unfit { .. } => {
                self.phase = Phase::Awake;
                Step::Wait(Duration::ZERO)
            }
            Phase::Awake if may_freeze => {
                self.phase = Phase::Quieting { quiet: look, since: now };
                Step::Wait(LOOK.min(times.quiet))
            }
            Phase::Awake => Step::Wait(LOOK),
            _ if !may_freeze => {
                let was_frozen = matches!(self.phase, Phase::Frozen { .. });
                self.phase = Phase::Awake;
                if was_frozen { Step::Thaw } else { Step::Wait(LOOK) }
            }
            Phase::Quieting { quiet, .. } => {
                if is_used(quiet.arrivals, look.arrivals) {
                    *quiet = look;
                    return Step::Wait(self.postpone(now, times, "something arrives for it all the time"));
                }
                let lasts = now - quiet.at;
                if lasts < times.quiet {
                    return Step::Wait(LOOK.min(times.quiet - lasts));
                }
                if look.busy.saturating_sub(quiet.busy) > lasts / IDLE_PART {
                    *quiet = look;
                    return Step::Wait(self.postpone(now, times, "it uses the processor without being called"));
                }
                if look.has_command {
                    return Step::Wait(self.postpone(now, times, "a command is executed in it"));
                }
                Step::Freeze
            }
            Phase::Frozen { arrivals, memory } => {
                let (seen, memory) = (*arrivals, *memory);
                if look.arrivals != seen || look.has_command {
                    self.arrived(seen, look, memory);
                    return Step::Thaw;
                }
                match memory {
                    Memory::Resident { until } if until <= now => {
                        // Again, if it fails.
                        let memory = Memory::Resident { until: now + times.page_out.max(PAGE_OUT_AGAIN) };
                        self.phase = Phase::Frozen { arrivals: seen, memory };
                        Step::PageOut
                    }
                    _ => Step::Wait(LOOK_FROZEN),
                }
            }
            Phase::Visited { arrivals, began, last, memory } => {
                if is_used(*arrivals, look.arrivals) {
                    let (seen, memory) = (*arrivals, *memory);
                    self.arrived(seen, look, memory);
                    return Step::Wait(LOOK.min(times.quiet));
                }
                if *arrivals != look.arrivals || look.has_command {
                    (*arrivals, *last) = (look.arrivals, now);
                }
                if now - *began > VISIT_MAX {
                    self.phase = Phase::Quieting { quiet: look, since: now };
                    return Step::Wait(LOOK.min(times.quiet));
                }
                let lasts = now - *last;
                if lasts < VISIT { Step::Wait(VISIT - lasts) } else { Step::Freeze }
            }
        }
    }

    /// The pod is frozen, and nothing has arrived since `arrivals` were read.
    pub(crate) fn frozen(&mut self, now: Instant, arrivals: Arrivals, times: FreezeTimes) {
        let memory = match self.phase {
            Phase::Visited { memory, .. } => memory,
            _ => Memory::Resident { until: now + times.page_out },
        };
        self.phase = Phase::Frozen { arrivals, memory };
    }

    /// The memory of the frozen pod is out.
    pub(crate) fn paged_out(&mut self) {
        if let Phase::Frozen { memory, .. } | Phase::Visited { memory, .. } = &mut self.phase {
            *memory = Memory::PagedOut;
        }
    }

    /// The pod is not frozen: something arrived meanwhile, or there is a reason that may end soon.
    /// Returns when to look again.
    pub(crate) fn disturbed(&mut self, look: Look, times: FreezeTimes, reason: Option<&'static str>) -> Duration {
        match (&mut self.phase, reason) {
            (Phase::Quieting { .. }, Some(reason)) => self.postpone(look.at, times, reason),
            // The next look takes what has arrived into account.
            (Phase::Quieting { .. }, None) => Duration::ZERO,
            (Phase::Visited { last, .. }, _) => {
                *last = look.at;
                VISIT
            }
            _ => LOOK,
        }
    }

    /// Something has arrived for a pod that is frozen or was thawed for a visit.
    fn arrived(&mut self, seen: Arrivals, look: Look, memory: Memory) {
        self.phase = if is_used(seen, look.arrivals) {
            Phase::Quieting { quiet: look, since: look.at }
        } else {
            Phase::Visited { arrivals: look.arrivals, began: look.at, last: look.at, memory }
        };
    }

    fn postpone(&mut self, now: Instant, times: FreezeTimes, reason: &'static str) -> Duration {
        if let Phase::Quieting { since, .. } = self.phase
            && now - since > times.quiet + TRIES_MAX
        {
            self.phase = Phase::Unfit { reason, until: now + UNFIT };
        }
        LOOK.min(times.quiet)
    }
}

/// Whether more than visits has arrived.
fn is_used(before: Arrivals, now: Arrivals) -> bool {
    (before.calls, before.data) != (now.calls, now.data)
}

#[cfg(test)]
mod tests;
