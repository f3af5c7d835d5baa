//! Tells busy pods from idle ones by the CPU time that they want. Pure.
//!
//! On an overloaded node, or at its CPU limit, a job gets less than it wants, and even the timers of
//! an idle server wait most of the time. So a thread's CPU time is compared only with the time in
//! which it did not wait for a CPU. That ratio does not depend on the load.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_model::agent::{BUSY_CPUS, PodWork, WorkKind};

/// Time over which CPU usage is averaged.
pub(crate) const WINDOW: Duration = Duration::from_secs(5);
/// Least time of a window for which a thread is taken not to have waited. The kernel counts a wait
/// when it ends, so the waits of one window can add up to more than its length.
const NOT_WAITING_MIN: Duration = Duration::from_millis(100);
/// A job may pause, as for an upload, for as long as it has computed, up to this time. A fixed
/// pause would let a short periodic task keep its pod busy for ever.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The cumulative times of one thread, from its `schedstat`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ThreadTimes {
    /// Time on a CPU.
    pub(crate) ran: Duration,
    /// Time on a run queue.
    pub(crate) waited: Duration,
}

/// The cumulative CPU times of one pod.
#[derive(Clone, Default)]
pub(crate) struct CpuReading {
    /// The CPU time of the pod's cgroup, which includes processes that have ended.
    pub(crate) used: Duration,
    /// The part of that time which `probes` attributes to running programs, if the pod has exec
    /// probes.
    pub(crate) used_by_programs: Option<Duration>,
    /// The threads by their IDs. One that is missing counts with the CPU time that it got.
    pub(crate) threads: BTreeMap<u32, ThreadTimes>,
}

impl CpuReading {
    /// Returns the CPU time since `earlier`. Probes count only if they cannot be told apart, as
    /// after a restart of a container, which takes the time of its programs with it.
    fn used_since(&self, earlier: &Self) -> Duration {
        let by_cgroup = self.used.saturating_sub(earlier.used);
        let (Some(now), Some(before)) = (self.used_by_programs, earlier.used_by_programs) else {
            return by_cgroup;
        };
        now.checked_sub(before)
            .map_or(by_cgroup, |by_programs| by_programs.min(by_cgroup))
    }

    /// Returns the CPU time that the pod would have used since `earlier` if no thread had waited.
    fn wanted_since(&self, earlier: &Self, elapsed: Duration) -> Duration {
        let mut wanted = self.used_since(earlier);
        for (id, times) in &self.threads {
            let Some(before) = earlier.threads.get(id) else {
                continue;
            };

            let ran = times.ran.saturating_sub(before.ran);
            let waited = times.waited.saturating_sub(before.waited).min(elapsed);
            let not_waiting = (elapsed - waited).max(NOT_WAITING_MIN);
            wanted += ran.mul_f64(waited.div_duration_f64(not_waiting));
        }
        wanted
    }
}

/// The recent CPU demand of one pod. Times are those of `CLOCK_MONOTONIC`.
pub(crate) struct CpuMeter {
    read_at: Duration,
    reading: CpuReading,
    /// Time for which the pod stays busy without computing; `None` during the first window.
    pause_left: Option<Duration>,
}

impl CpuMeter {
    pub(crate) fn new(reading: CpuReading, now: Duration) -> Self {
        Self {
            read_at: now,
            reading,
            pause_left: None,
        }
    }

    pub(crate) fn is_due(&self, now: Duration) -> bool {
        self.read_at + WINDOW <= now
    }

    /// Returns the number of threads in the last reading.
    pub(crate) fn thread_count(&self) -> usize {
        self.reading.threads.len()
    }

    /// Ends the present window, and begins the next one.
    pub(crate) fn record(&mut self, reading: CpuReading, now: Duration) {
        let elapsed = now.saturating_sub(self.read_at);
        let wanted = reading.wanted_since(&self.reading, elapsed);
        self.read_at = now;
        self.reading = reading;

        let pause_left = self.pause_left.get_or_insert_default();
        *pause_left = if wanted > elapsed.mul_f64(BUSY_CPUS) {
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

    /// The millicores that a thread gets, and the percentage of the time for which it waits.
    type ThreadLoad = (u32, u32);

    fn meter_of(thread_count: usize) -> CpuMeter {
        let ids = (0..).take(thread_count);
        let reading = CpuReading {
            used: Duration::from_secs(40),
            used_by_programs: None,
            threads: ids.map(|id| (id, ThreadTimes::default())).collect(),
        };
        CpuMeter::new(reading, Duration::ZERO)
    }

    /// Records one window, and returns whether the pod is busy then.
    fn pass(meter: &mut CpuMeter, threads: &[ThreadLoad]) -> bool {
        let mut reading = meter.reading.clone();
        for (id, (millicores, waited_percent)) in (0..).zip(threads) {
            let ran = WINDOW * *millicores / 1000;
            let times = reading.threads.entry(id).or_default();
            times.ran += ran;
            times.waited += WINDOW * *waited_percent / 100;
            reading.used += ran;
        }

        meter.record(reading, meter.read_at + WINDOW);
        meter.work() == PodWork::Busy(WorkKind::Cpu)
    }

    #[test]
    fn a_pod_is_busy_if_it_wants_more_than_a_tenth_of_a_cpu() {
        let cases: [(&str, &[ThreadLoad], bool); 9] = [
            ("below the threshold", &[(99, 0)], false),
            ("above the threshold", &[(101, 0)], true),
            ("two threads together", &[(60, 0), (60, 0)], true),
            ("a worker at a load of 70", &[(1, 5), (15, 98)], true),
            ("a starved job that also sleeps", &[(50, 66)], true),
            ("a worker at its CPU limit", &[(80, 51)], true),
            ("exec probes on a busy node", &[(50, 40)], false),
            ("idle MongoDB at a load of 70", &[(1, 63); 11], false),
            ("a timer whose waits ended late", &[(1, 120)], false),
        ];

        for (case, threads, expected) in cases {
            let mut meter = meter_of(threads.len());
            assert_eq!(meter.work(), PodWork::Unmeasured);
            assert_eq!(pass(&mut meter, threads), expected, "{case}");
        }
    }

    #[test]
    fn probes_count_only_if_they_cannot_be_told_from_the_programs() {
        let reading = |used_millis, by_programs_millis: Option<u64>| CpuReading {
            used: Duration::from_millis(used_millis),
            used_by_programs: by_programs_millis.map(Duration::from_millis),
            threads: BTreeMap::new(),
        };
        let busy = PodWork::Busy(WorkKind::Cpu);

        for (case, by_programs, expected) in [
            ("only the probes compute", Some(3010), PodWork::Idle),
            ("the program computes too", Some(4000), busy),
            ("a container has been restarted", Some(10), busy),
            ("the processes cannot be read", None, busy),
        ] {
            let mut meter = CpuMeter::new(reading(9000, Some(3000)), Duration::ZERO);
            meter.record(reading(12_000, by_programs), WINDOW);
            assert_eq!(meter.work(), expected, "{case}");
        }
    }

    #[test]
    fn a_thread_counts_with_its_waits_from_its_second_reading() {
        let mut meter = meter_of(0);
        assert!(!pass(&mut meter, &[(40, 90)]));
        assert!(pass(&mut meter, &[(40, 90)]));
    }

    #[test]
    fn a_job_may_pause_for_as_long_as_it_has_computed() {
        for (busy_windows, tolerated_windows) in [(1, 0), (2, 1), (4, 3), (1000, 5)] {
            let mut meter = meter_of(1);
            for _ in 0..busy_windows {
                assert!(pass(&mut meter, &[(1000, 0)]));
            }

            for _ in 0..tolerated_windows {
                assert!(pass(&mut meter, &[(3, 0)]), "after {busy_windows}");
            }
            assert!(!pass(&mut meter, &[(3, 0)]), "after {busy_windows}");
        }
    }
}
