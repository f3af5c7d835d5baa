//! Tests of when a pod is frozen, thawed and paged out.

use slimfaas_platform::clock;

use super::*;

const TIMES: FreezeTimes = FreezeTimes {
    quiet: Duration::from_secs(30),
    page_out: Duration::from_secs(600),
};

/// A simulated pod with its own clock.
struct SimulatedPod {
    plan: FreezePlan,
    sample: ActivitySample,
    may_freeze: bool,
    steps: Vec<FreezeStep>,
}

impl SimulatedPod {
    fn new() -> Self {
        let sample = ActivitySample {
            at: clock::now(),
            arrivals: Arrivals::default(),
            cpu_time: Duration::ZERO,
            has_exec_command: false,
        };
        Self {
            plan: FreezePlan::default(),
            sample,
            may_freeze: true,
            steps: Vec::new(),
        }
    }

    /// Executes the plan for `time`.
    fn pass(&mut self, time: Duration) {
        let end = self.sample.at + time;
        while self.sample.at < end {
            let step = if self.may_freeze {
                self.plan.step(self.sample, TIMES)
            } else {
                self.plan.keep_awake(self.sample.at)
            };

            match step {
                FreezeStep::Wait(time) => {
                    self.sample.at += time.min(end - self.sample.at).max(Duration::from_millis(1))
                }
                FreezeStep::Freeze => {
                    self.plan
                        .record_frozen(self.sample.at, self.sample.arrivals, TIMES);
                }
                FreezeStep::PageOut => self.plan.paged_out(),
                FreezeStep::Thaw => {}
            }
            if !matches!(step, FreezeStep::Wait(_)) {
                self.steps.push(step);
            }
        }
    }

    fn steps(&mut self, time: Duration) -> Vec<FreezeStep> {
        self.pass(time);
        std::mem::take(&mut self.steps)
    }
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

#[test]
fn quiet_pods_are_frozen_and_calls_thaw_them() {
    let mut pod = SimulatedPod::new();
    assert_eq!(pod.steps(secs(29)), []);

    // A response on an outbound connection of the pod.
    pod.sample.arrivals.data += 1;
    assert_eq!(pod.steps(secs(29)), []);
    assert_eq!(pod.steps(secs(2)), [FreezeStep::Freeze]);
    assert_eq!(pod.plan.state(), FreezeState::Frozen);

    assert_eq!(pod.steps(secs(700)), [FreezeStep::PageOut]);
    assert_eq!(pod.plan.state(), FreezeState::PagedOut);

    pod.sample.arrivals.calls += 1;
    assert_eq!(pod.steps(secs(1)), [FreezeStep::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Awake);
    assert_eq!(pod.steps(secs(31)), [FreezeStep::Freeze]);

    pod.may_freeze = false;
    assert_eq!(pod.steps(secs(100)), [FreezeStep::Thaw]);
}

#[test]
fn visits_thaw_for_a_moment() {
    let mut pod = SimulatedPod::new();
    pod.pass(secs(700));
    assert_eq!(
        std::mem::take(&mut pod.steps),
        [FreezeStep::Freeze, FreezeStep::PageOut]
    );

    for _ in 0..5 {
        pod.sample.arrivals.visits += 2;
        // Its memory stays where it is.
        assert_eq!(pod.steps(secs(1)), [FreezeStep::Thaw, FreezeStep::Freeze]);
        assert_eq!(pod.plan.state(), FreezeState::PagedOut);
    }

    pod.sample.arrivals.visits += 1;
    pod.pass(Duration::from_millis(50));
    // A call during the visit.
    pod.sample.arrivals.calls += 1;
    assert_eq!(pod.steps(secs(5)), [FreezeStep::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Awake);
}

#[test]
fn a_visit_at_the_end_of_the_quiet_period_has_time_to_be_answered() {
    for traffic in [TrafficMeaning::Use, TrafficMeaning::Visit] {
        let mut pod = SimulatedPod::new();
        pod.plan = FreezePlan::new(traffic);
        assert_eq!(pod.steps(TIMES.quiet), []);

        pod.sample.arrivals.visits += 1;
        assert_eq!(pod.steps(VISIT_LINGER), [], "{traffic:?}");
        assert_eq!(pod.steps(secs(1)), [FreezeStep::Freeze], "{traffic:?}");
    }
}

#[test]
fn endless_visit_counts_as_use() {
    let mut pod = SimulatedPod::new();
    pod.pass(secs(31));
    pod.steps.clear();

    for _ in 0..200 {
        pod.sample.arrivals.visits += 1;
        pod.pass(Duration::from_millis(100));
    }

    assert_eq!(pod.steps, [FreezeStep::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Awake);
}

#[test]
fn busy_pods_become_unfit() {
    let mut pod = SimulatedPod::new();
    for _ in 0..400 {
        pod.sample.cpu_time += Duration::from_millis(20);
        pod.pass(secs(1));
    }

    assert_eq!(pod.steps, []);
    assert!(matches!(pod.plan.state(), FreezeState::Unfit(reason) if reason.contains("CPU")));

    // Much later it is tried again.
    assert_eq!(pod.steps(secs(3700)), [FreezeStep::Freeze]);
}

#[test]
fn arrival_during_a_freeze_restarts_the_quiet_period() {
    let mut pod = SimulatedPod::new();
    let mut sample = ActivitySample {
        at: pod.sample.at + secs(40),
        ..pod.sample
    };
    pod.plan.step(pod.sample, TIMES);
    assert_eq!(pod.plan.step(sample, TIMES), FreezeStep::Freeze);

    sample.arrivals.calls += 1;
    assert_eq!(
        pod.plan.record_abort(sample, TIMES, FreezeAbort::Activity),
        Duration::ZERO
    );
    assert_eq!(pod.plan.step(sample, TIMES), FreezeStep::Wait(secs(1)));
    sample.at += secs(30);
    assert_eq!(pod.plan.step(sample, TIMES), FreezeStep::Freeze);

    // A client that keeps a connection open without using it.
    for _ in 0..400 {
        pod.plan.record_abort(
            sample,
            TIMES,
            FreezeAbort::Blocked(FreezeBlocker::OpenConnections),
        );
        sample.at += secs(1);
    }
    assert_eq!(
        pod.plan.state(),
        FreezeState::Unfit("clients keep connections to it open".to_owned())
    );
}

#[test]
fn pods_with_continuous_traffic_become_unfit() {
    let mut pod = SimulatedPod::new();
    // A scraper of metrics.
    for _ in 0..30 {
        pod.sample.arrivals.calls += 1;
        pod.pass(secs(15));
    }

    assert_eq!(pod.steps, []);
    assert!(matches!(pod.plan.state(), FreezeState::Unfit(_)));
}

#[test]
fn commands_in_a_container_are_visits() {
    let mut pod = SimulatedPod::new();
    pod.sample.has_exec_command = true;
    assert_eq!(pod.steps(secs(40)), [], "it would hang");
    pod.sample.has_exec_command = false;
    assert_eq!(pod.steps(secs(2)), [FreezeStep::Freeze]);

    pod.sample.has_exec_command = true;
    assert_eq!(pod.steps(secs(1)), [FreezeStep::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Frozen);
    pod.sample.has_exec_command = false;
    assert_eq!(pod.steps(secs(1)), [FreezeStep::Freeze]);
}

fn member() -> SimulatedPod {
    SimulatedPod {
        plan: FreezePlan::new(TrafficMeaning::Visit),
        ..SimulatedPod::new()
    }
}

#[test]
fn a_member_is_frozen_despite_polls_and_thawed_for_each() {
    let mut pod = member();
    for _ in 0..30 {
        pod.sample.arrivals.data += 1;
        pod.pass(secs(1));
    }
    assert_eq!(pod.steps(secs(1)), [FreezeStep::Freeze]);

    pod.sample.arrivals.data += 1;
    assert_eq!(pod.steps(secs(1)), [FreezeStep::Thaw, FreezeStep::Freeze]);

    pod.may_freeze = false;
    assert_eq!(pod.steps(secs(100)), [FreezeStep::Thaw]);
}

#[test]
fn a_member_whose_traffic_never_pauses_becomes_unfit() {
    let mut pod = member();
    for _ in 0..2000 {
        pod.sample.arrivals.data += 1;
        pod.pass(Duration::from_millis(100));
    }

    assert!(matches!(pod.plan.state(), FreezeState::Unfit(_)));
    assert_eq!(pod.steps.last(), Some(&FreezeStep::Thaw));
}
