//! Tells busy pods from idle ones by their CPU time. Pure.

use std::time::Duration;

use slimfaas_model::agent::{BUSY_CPUS, PodWork, WorkKind};

/// Time over which CPU usage is averaged.
pub(crate) const WINDOW: Duration = Duration::from_secs(5);
/// Usage up to which a pod is idle however long it waits for a CPU. On an overloaded node, even the
/// timers of an idle server wait most of the time.
const IDLE_CPUS: f64 = 0.02;
/// Part of the time for which a pod below [`BUSY_CPUS`] must run or wait for a CPU to be busy. A
/// starved job is always runnable, but the kernel averages its stalls over the CPUs that it has
/// used, and may report little more than half.
const STARVED_RUNNABLE: f64 = 0.5;
/// A job may pause, as for an upload, for as long as it has computed, up to this time. A fixed
/// pause would let a short periodic task keep its pod busy for ever.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The recent CPU usage of one pod. Times are those of `CLOCK_MONOTONIC`.
pub(crate) struct CpuMeter {
    read_at: Duration,
    /// The cumulative CPU time.
    used: Duration,
    /// The cumulative wait for a CPU; `None` after an idle window.
    stalled: Option<Duration>,
    /// Time for which the pod stays busy without computing; `None` during the first window.
    pause_left: Option<Duration>,
}

impl CpuMeter {
    pub(crate) fn new(used: Duration, stalled: Option<Duration>, now: Duration) -> Self {
        Self {
            read_at: now,
            used,
            stalled,
            pause_left: None,
        }
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.read_at + WINDOW <= now
    }

    /// Ends the present window, and begins the next one. Most pods are idle, and their stalls are
    /// not read.
    pub(crate) fn record(
        &mut self,
        total_used: Duration,
        read_stalled: impl FnOnce() -> Option<Duration>,
        now: Duration,
    ) {
        let elapsed = now.saturating_sub(self.read_at);
        let used = total_used.saturating_sub(self.used);
        self.read_at = now;
        self.used = total_used;

        let stalled_before = self.stalled.take();
        if used > elapsed.mul_f64(IDLE_CPUS) {
            self.stalled = read_stalled();
        }
        let stalls = stalled_before.zip(self.stalled);
        let is_starved = stalls.is_some_and(|(before, after)| {
            used + after.saturating_sub(before) > elapsed.mul_f64(STARVED_RUNNABLE)
        });

        let pause_left = self.pause_left.get_or_insert_default();
        *pause_left = if is_starved || used > elapsed.mul_f64(BUSY_CPUS) {
            PAUSE_MAX.min(*pause_left + WINDOW)
        } else {
            pause_left.saturating_sub(elapsed)
        };
    }

    pub(crate) fn work(&self) -> PodWork {
        match self.pause_left {
            None => PodWork::Unmeasured,
            Some(Duration::ZERO) => PodWork::Idle,
            Some(_) => PodWork::Busy(WorkKind::Cpu),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records one window, and returns whether the pod is busy then.
    fn pass(meter: &mut CpuMeter, millicores: u32, stalled_percent: u32) -> bool {
        let used = meter.used + WINDOW * millicores / 1000;
        let stalled = meter.stalled.unwrap_or_default() + WINDOW * stalled_percent / 100;
        meter.record(used, || Some(stalled), meter.read_at + WINDOW);
        meter.work() == PodWork::Busy(WorkKind::Cpu)
    }

    #[test]
    fn a_burst_on_an_overloaded_node_is_no_work() {
        let mut meter = CpuMeter::new(Duration::ZERO, Some(Duration::ZERO), Duration::ZERO);
        assert!(!pass(&mut meter, 3, 90));
        assert!(!pass(&mut meter, 40, 90));
        assert!(pass(&mut meter, 40, 90));
    }

    #[test]
    fn a_pod_is_busy_above_a_tenth_of_a_cpu_or_when_starved() {
        let start = Duration::from_secs(40);
        for (case, millicores, stalled_percent, expected) in [
            ("below the threshold", 99, 0, false),
            ("above the threshold", 101, 0, true),
            ("a starved worker", 30, 97, true),
            ("a worker at its CPU limit", 80, 51, true),
            ("exec probes on a busy node", 60, 40, false),
            ("idle MongoDB on an overloaded node", 11, 99, false),
        ] {
            let mut meter = CpuMeter::new(start, Some(start), Duration::ZERO);
            assert_eq!(meter.work(), PodWork::Unmeasured);

            let is_busy = pass(&mut meter, millicores, stalled_percent);
            assert_eq!(is_busy, expected, "{case}");
        }
    }

    #[test]
    fn a_job_may_pause_for_as_long_as_it_has_computed() {
        for (busy_windows, tolerated_windows) in [(1, 0), (2, 1), (4, 3), (1000, 5)] {
            let mut meter = CpuMeter::new(Duration::ZERO, None, Duration::ZERO);
            for _ in 0..busy_windows {
                assert!(pass(&mut meter, 1000, 0));
            }

            for _ in 0..tolerated_windows {
                assert!(pass(&mut meter, 3, 0), "after {busy_windows}");
            }
            assert!(!pass(&mut meter, 3, 0), "after {busy_windows}");
        }
    }
}
