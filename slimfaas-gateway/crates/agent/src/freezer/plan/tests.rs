use slimfaas_runtime::clock;

use super::*;

const TIMES: FreezeTimes = FreezeTimes { quiet: Duration::from_secs(30), page_out: Duration::from_secs(600) };

/// A pod and the time.
struct Pod {
    plan: FreezePlan,
    look: Look,
    may_freeze: bool,
    steps: Vec<Step>,
}

impl Pod {
    fn new() -> Self {
        let look = Look { at: clock::now(), arrivals: Arrivals::default(), busy: Duration::ZERO, has_command: false };
        Self { plan: FreezePlan::default(), look, may_freeze: true, steps: Vec::new() }
    }

    /// Does what the plan says for this long.
    fn pass(&mut self, time: Duration) {
        let end = self.look.at + time;
        while self.look.at < end {
            let step = self.plan.step(self.look, self.may_freeze, TIMES);
            match step {
                Step::Wait(time) => self.look.at += time.min(end - self.look.at).max(Duration::from_millis(1)),
                Step::Freeze => self.plan.frozen(self.look.at, self.look.arrivals, TIMES),
                Step::PageOut => self.plan.paged_out(),
                Step::Thaw => {}
            }
            if !matches!(step, Step::Wait(_)) {
                self.steps.push(step);
            }
        }
    }

    fn steps(&mut self, time: Duration) -> Vec<Step> {
        self.pass(time);
        std::mem::take(&mut self.steps)
    }
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

#[test]
fn quiet_pods_are_frozen_and_calls_thaw_them() {
    let mut pod = Pod::new();
    assert_eq!(pod.steps(secs(29)), []);
    // An answer to a connection of the pod's own.
    pod.look.arrivals.data += 1;
    assert_eq!(pod.steps(secs(29)), []);
    assert_eq!(pod.steps(secs(2)), [Step::Freeze]);
    assert_eq!(pod.plan.state(), FreezeState::Frozen);
    assert_eq!(pod.steps(secs(700)), [Step::PageOut]);
    assert_eq!(pod.plan.state(), FreezeState::PagedOut);
    pod.look.arrivals.calls += 1;
    assert_eq!(pod.steps(secs(1)), [Step::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Awake);
    assert_eq!(pod.steps(secs(31)), [Step::Freeze]);
    pod.may_freeze = false;
    assert_eq!(pod.steps(secs(100)), [Step::Thaw]);
}

#[test]
fn visits_thaw_for_a_moment() {
    let mut pod = Pod::new();
    pod.pass(secs(700));
    assert_eq!(std::mem::take(&mut pod.steps), [Step::Freeze, Step::PageOut]);
    for _ in 0..5 {
        pod.look.arrivals.visits += 2;
        // Its memory stays where it is.
        assert_eq!(pod.steps(secs(1)), [Step::Thaw, Step::Freeze]);
        assert_eq!(pod.plan.state(), FreezeState::PagedOut);
    }
    pod.look.arrivals.visits += 1;
    pod.pass(Duration::from_millis(50));
    // A call during the visit.
    pod.look.arrivals.calls += 1;
    assert_eq!(pod.steps(secs(5)), [Step::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Awake);
}

#[test]
fn visits_without_an_end_are_use() {
    let mut pod = Pod::new();
    pod.pass(secs(31));
    pod.steps.clear();
    for _ in 0..200 {
        pod.look.arrivals.visits += 1;
        pod.pass(Duration::from_millis(100));
    }
    assert_eq!(pod.steps, [Step::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Awake);
}

#[test]
fn busy_pods_are_left_alone_in_the_end() {
    let mut pod = Pod::new();
    for _ in 0..400 {
        pod.look.busy += Duration::from_millis(20);
        pod.pass(secs(1));
    }
    assert_eq!(pod.steps, []);
    assert!(matches!(pod.plan.state(), FreezeState::Unfit(reason) if reason.contains("processor")));
    // Much later it is tried again.
    assert_eq!(pod.steps(secs(3700)), [Step::Freeze]);
}

#[test]
fn what_arrives_while_freezing_is_no_loss() {
    let mut pod = Pod::new();
    let mut look = Look { at: pod.look.at + secs(40), ..pod.look };
    pod.plan.step(pod.look, true, TIMES);
    assert_eq!(pod.plan.step(look, true, TIMES), Step::Freeze);
    look.arrivals.calls += 1;
    assert_eq!(pod.plan.disturbed(look, TIMES, None), Duration::ZERO);
    assert_eq!(pod.plan.step(look, true, TIMES), Step::Wait(secs(1)));
    look.at += secs(30);
    assert_eq!(pod.plan.step(look, true, TIMES), Step::Freeze);
    // A client that keeps a connection open without using it.
    for _ in 0..400 {
        pod.plan.disturbed(look, TIMES, Some("clients keep connections to it open"));
        look.at += secs(1);
    }
    assert_eq!(pod.plan.state(), FreezeState::Unfit("clients keep connections to it open".to_owned()));
}

#[test]
fn pods_that_others_ask_all_the_time_are_unfit() {
    let mut pod = Pod::new();
    // A scraper of metrics.
    for _ in 0..30 {
        pod.look.arrivals.calls += 1;
        pod.pass(secs(15));
    }
    assert_eq!(pod.steps, []);
    assert!(matches!(pod.plan.state(), FreezeState::Unfit(_)));
}

#[test]
fn commands_in_a_container_are_visits() {
    let mut pod = Pod::new();
    pod.look.has_command = true;
    assert_eq!(pod.steps(secs(40)), [], "it would hang");
    pod.look.has_command = false;
    assert_eq!(pod.steps(secs(2)), [Step::Freeze]);
    pod.look.has_command = true;
    assert_eq!(pod.steps(secs(1)), [Step::Thaw]);
    assert_eq!(pod.plan.state(), FreezeState::Frozen);
    pod.look.has_command = false;
    assert_eq!(pod.steps(secs(1)), [Step::Freeze]);
}
