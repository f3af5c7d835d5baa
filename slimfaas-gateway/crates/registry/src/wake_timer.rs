//! Times a workload's wake, from zero replicas until other workloads can use it. Unlike the cold
//! start of a request, it is recorded on every gateway, and for members that no request waits for.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_model::scaling::workload::WakeStep;
use slimfaas_platform::clock::Instant;

/// The timing of one wake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakeTiming {
    /// Start of the sleep that the wake has ended.
    pub stopped_at: Instant,
    /// Time at which replicas were requested.
    pub requested_at: Instant,
    /// Total time in each step, which restarts and further pods may repeat.
    pub steps: BTreeMap<WakeStep, Duration>,
}

/// The current and the latest wake of a workload.
#[derive(Default)]
pub struct WakeTimer {
    state: Mutex<WakeTimerState>,
    last: Mutex<Option<WakeTiming>>,
}

#[derive(Default)]
enum WakeTimerState {
    #[default]
    Up,
    Stopped {
        since: Instant,
        /// The stop has ended a wake before its replicas served.
        has_given_up: bool,
    },
    Waking {
        timing: WakeTiming,
        step: WakeStep,
        since: Instant,
    },
}

impl WakeTimer {
    /// Returns the latest wake that this gateway has seen from its start to its end.
    pub fn last(&self) -> Option<WakeTiming> {
        self.last.lock().clone()
    }

    /// Returns the wake that is in progress, or else the [last](Self::last) one.
    pub fn current_or_last(&self) -> Option<WakeTiming> {
        match &*self.state.lock() {
            WakeTimerState::Waking { timing, .. } => Some(timing.clone()),
            WakeTimerState::Up | WakeTimerState::Stopped { .. } => self.last(),
        }
    }

    /// Returns whether the latest wake has not ended with replicas that serve: it is in progress, or
    /// was given up. [`Self::last`] then describes an earlier one.
    pub fn is_unfinished(&self) -> bool {
        match *self.state.lock() {
            WakeTimerState::Up => false,
            WakeTimerState::Stopped { has_given_up, .. } => has_given_up,
            WakeTimerState::Waking { .. } => true,
        }
    }

    /// Records that no replica is requested.
    pub(crate) fn record_stop(&self, now: Instant) {
        let mut state = self.state.lock();
        if !matches!(*state, WakeTimerState::Stopped { .. }) {
            *state = WakeTimerState::Stopped {
                since: now,
                has_given_up: matches!(*state, WakeTimerState::Waking { .. }),
            };
        }
    }

    /// Records the step that the requested replicas are in from `now` on; `None` if they serve.
    pub(crate) fn record_step(&self, next: Option<WakeStep>, now: Instant) {
        let mut state = self.state.lock();
        let timing = match std::mem::take(&mut *state) {
            WakeTimerState::Up => return,
            WakeTimerState::Stopped { since, .. } => WakeTiming {
                stopped_at: since,
                requested_at: now,
                steps: BTreeMap::new(),
            },
            WakeTimerState::Waking {
                mut timing,
                step,
                since,
            } => {
                *timing.steps.entry(step).or_default() += now.duration_since(since);
                timing
            }
        };

        match next {
            Some(step) => {
                *state = WakeTimerState::Waking {
                    timing,
                    step,
                    since: now,
                }
            }
            None => *self.last.lock() = Some(timing),
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::WakeStep::{Pod, Program};
    use super::*;

    #[test]
    fn adds_up_the_steps_of_a_wake_and_ignores_a_later_crash() {
        let secs = Duration::from_secs;
        let start = clock::now();
        let timer = WakeTimer::default();
        timer.record_stop(start);
        timer.record_stop(start + secs(5));

        for (second, step) in [
            (10, Some(Pod)),
            (11, Some(Program)),
            (15, Some(Pod)),
            (17, None),
            (30, Some(Program)),
            (40, None),
        ] {
            timer.record_step(step, start + secs(second));
        }

        let expected = WakeTiming {
            stopped_at: start,
            requested_at: start + secs(10),
            steps: [(Pod, secs(3)), (Program, secs(4))].into(),
        };
        assert_eq!(timer.last(), Some(expected));
    }
}
