use proptest::prelude::*;
use slimfaas_model::spec::Dependency;

use super::*;
use crate::demand::DemandReason;
use crate::depends::BlockerKind;

const TIMEOUT: Duration = Duration::from_secs(300);

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn spec(replicas_min: u32, replicas_at_start: u32) -> FunctionSpec {
    FunctionSpec {
        replicas_min,
        replicas_at_start,
        idle_timeout: TIMEOUT,
        ..FunctionSpec::default()
    }
}

/// A function that has been known for long, has no replicas and was never called.
fn quiet(spec: &FunctionSpec) -> ScaleInput<'_> {
    ScaleInput {
        spec,
        replicas_requested: 0,
        replicas_ready: 0,
        waiting: 0,
        in_flight: 0,
        is_connected: false,
        must_stay_up: false,
        since_call: None,
        since_seen: secs(1_000_000),
        since_any_call: None,
        awake_when_never_called: false,
        schedule: ScheduleAges::default(),
        dependents: Dependents::default(),
        blocked_by: None,
        unschedulable: false,
        demand: None,
        autoscaler: None,
        triggers: None,
        expected: None,
        frozen: None,
        has_starved_pod: false,
        was_replacing: false,
        grace: None,
        pending_wake: None,
    }
}

/// Returns a recommendation of the demand rule for `replicas`.
fn demand(replicas: u32, next: Option<u64>) -> Option<Needed> {
    let reason = DemandReason::Load;
    let because = DemandSummary {
        reason,
        calls_per_minute: 600,
        call_millis: 500,
        slots_per_replica: 2,
    };
    Some(Needed {
        replicas,
        because,
        next: next.map(secs),
    })
}

fn timeout(seconds: Option<u64>) -> ScheduleOverrides {
    ScheduleOverrides {
        idle_timeout: seconds.map(secs),
        ..ScheduleOverrides::default()
    }
}

fn blocker(kind: BlockerKind) -> Blocker {
    Blocker {
        dependency: Dependency::Workload("mysql".to_owned()),
        kind,
    }
}

fn dependent() -> FunctionId {
    FunctionId::new("default", "front")
}

/// The decision for a quiet function of this spec after `change`, as (replicas, reason, seconds to
/// the deadline).
#[track_caller]
fn check(
    spec: &FunctionSpec,
    change: impl FnOnce(&mut ScaleInput<'_>),
    expected: (u32, &str, Option<u64>),
) {
    let mut reading = quiet(spec);
    change(&mut reading);
    let decision = decide(&reading);
    let got = (
        decision.replicas,
        decision.reason.to_string(),
        decision.next,
    );
    assert_eq!(
        got,
        (expected.0, expected.1.to_owned(), expected.2.map(secs)),
        "{reading:?}"
    );
}

#[test]
fn unneeded_function_scales_to_the_minimum() {
    check(&spec(0, 1), |_| {}, (0, "idle", None));
    check(&spec(0, 1), |r| r.replicas_requested = 3, (0, "idle", None));
    check(&spec(2, 1), |r| r.replicas_requested = 5, (2, "idle", None));
    check(
        &spec(2, 1),
        |r| r.replicas_requested = 2,
        (2, "replicas_min", None),
    );
}

#[test]
fn a_minimum_is_reached_without_any_call() {
    check(&spec(2, 1), |_| {}, (2, "replicas_min", None));
    check(
        &spec(2, 1),
        |r| r.replicas_requested = 1,
        (2, "replicas_min", None),
    );
}

#[test]
fn a_call_wakes_and_keeps_awake_for_the_timeout() {
    check(
        &spec(0, 2),
        |r| r.since_call = Some(secs(0)),
        (2, "call", Some(300)),
    );
    let called = |age: Duration| {
        move |r: &mut ScaleInput<'_>| {
            r.since_call = Some(age);
            r.replicas_requested = 2;
        }
    };
    check(&spec(0, 2), called(secs(299)), (2, "call", Some(1)));
    check(&spec(0, 2), called(secs(300)), (0, "idle", None));
    check(&spec(0, 2), called(secs(301)), (0, "idle", None));
}

#[test]
fn waiting_requests_wake_whatever_the_last_call() {
    check(
        &spec(0, 1),
        |r| r.waiting = 1,
        (1, "waiting_requests", Some(300)),
    );
    let zero = FunctionSpec {
        idle_timeout: Duration::ZERO,
        ..spec(0, 1)
    };
    check(&zero, |r| r.waiting = 1, (1, "waiting_requests", Some(1)));
    check(&zero, |r| r.since_call = Some(secs(0)), (0, "idle", None));
}

#[test]
fn nothing_goes_down_while_a_request_is_answered() {
    let busy = |r: &mut ScaleInput<'_>| {
        r.in_flight = 1;
        r.replicas_requested = 3;
        r.since_call = Some(secs(100_000));
    };
    check(&spec(0, 1), busy, (3, "busy", Some(300)));
}

#[test]
fn at_start_below_the_minimum_is_the_minimum() {
    check(
        &spec(3, 1),
        |r| r.waiting = 1,
        (3, "waiting_requests", Some(300)),
    );
    let below = |r: &mut ScaleInput<'_>| {
        r.replicas_requested = 1;
        r.since_call = Some(secs(10));
    };
    check(&spec(3, 2), below, (3, "call", Some(290)));
}

#[test]
fn at_start_of_zero_is_one_when_needed() {
    check(
        &spec(0, 0),
        |r| r.waiting = 1,
        (1, "waiting_requests", Some(300)),
    );
    check(&spec(0, 0), |_| {}, (0, "idle", None));
    assert_eq!(spec(0, 0).replicas_to_be_ready(), 1);
}

#[test]
fn a_function_at_its_minimum_goes_to_its_start_count_when_called() {
    // Its dependents wait for that count, so it must be reached.
    let at_min = |r: &mut ScaleInput<'_>| {
        r.replicas_requested = 1;
        r.since_call = Some(secs(0));
    };
    check(&spec(1, 3), at_min, (3, "call", Some(300)));
}

#[test]
fn more_than_asked_for_at_start_is_kept_while_needed() {
    let scaled_by_hand = |age| {
        move |r: &mut ScaleInput<'_>| {
            r.replicas_requested = 7;
            r.since_call = Some(secs(age));
        }
    };
    check(&spec(0, 2), scaled_by_hand(100), (7, "call", Some(200)));
    check(&spec(0, 2), scaled_by_hand(300), (0, "idle", None));
}

#[test]
fn a_schedule_wakes_and_replaces_the_timeout() {
    let woken = |r: &mut ScaleInput<'_>| {
        r.schedule = ScheduleAges {
            since_wake: Some(secs(60)),
            overrides: timeout(None),
            change_in: Some(secs(86_340)),
        };
    };
    check(&spec(0, 1), woken, (1, "schedule", Some(240)));
    let shorter = |r: &mut ScaleInput<'_>| {
        r.schedule = ScheduleAges {
            since_wake: Some(secs(60)),
            overrides: timeout(Some(60)),
            change_in: Some(secs(7)),
        };
        r.replicas_requested = 1;
    };
    check(&spec(0, 1), shorter, (0, "idle", Some(7)));
    // The timeout may become shorter before it ends.
    let soon = |r: &mut ScaleInput<'_>| {
        r.since_call = Some(secs(0));
        r.schedule.change_in = Some(secs(7));
    };
    check(&spec(0, 1), soon, (1, "call", Some(7)));
    // The more recent of the two counts.
    let both = |r: &mut ScaleInput<'_>| {
        r.since_call = Some(secs(10));
        r.schedule.since_wake = Some(secs(60));
    };
    check(&spec(0, 1), both, (1, "call", Some(290)));
}

#[test]
fn dependents_wake_what_they_depend_on() {
    let waiting = |r: &mut ScaleInput<'_>| r.dependents.waiting = Some(dependent());
    check(
        &spec(0, 1),
        waiting,
        (1, "dependent_waiting default/front", Some(300)),
    );
    let called = |r: &mut ScaleInput<'_>| r.dependents.called = Some((secs(100), dependent()));
    check(
        &spec(0, 1),
        called,
        (1, "dependent_called default/front", Some(200)),
    );
    let long_ago = |r: &mut ScaleInput<'_>| r.dependents.called = Some((secs(300), dependent()));
    check(&spec(0, 1), long_ago, (0, "idle", None));
}

#[test]
fn any_call_wakes_those_that_ask_for_it() {
    let any = |r: &mut ScaleInput<'_>| r.since_any_call = Some(secs(1));
    check(&spec(0, 1), any, (0, "idle", None));
    check(
        &FunctionSpec {
            wakes_with_any: true,
            ..spec(0, 1)
        },
        any,
        (1, "any_called", Some(299)),
    );
}

#[test]
fn never_called_counts_as_called_where_the_operator_says_so() {
    let new = |r: &mut ScaleInput<'_>| {
        r.awake_when_never_called = true;
        r.since_seen = secs(5);
    };
    check(&spec(0, 1), new, (1, "never_called", Some(295)));
    let later = |r: &mut ScaleInput<'_>| r.awake_when_never_called = true;
    check(&spec(0, 1), later, (0, "idle", None));
    // Once it was called that is what counts.
    let called = |r: &mut ScaleInput<'_>| {
        new(r);
        r.since_call = Some(secs(400));
    };
    check(&spec(0, 1), called, (0, "idle", None));
}

#[test]
fn function_found_running_gets_one_timeout() {
    let found = |seen, requested| {
        move |r: &mut ScaleInput<'_>| {
            r.since_seen = secs(seen);
            r.replicas_requested = requested;
        }
    };
    check(&spec(0, 2), found(0, 1), (1, "found_running", Some(300)));
    check(&spec(0, 2), found(299, 1), (1, "found_running", Some(1)));
    check(&spec(0, 2), found(300, 1), (0, "idle", None));
    check(&spec(0, 2), found(0, 0), (0, "idle", None));
    check(&spec(2, 2), found(0, 1), (2, "replicas_min", None));
}

#[test]
fn a_dependency_that_is_not_ready_holds_the_start_back() {
    let blocked = |kind| {
        move |r: &mut ScaleInput<'_>| {
            r.waiting = 1;
            r.blocked_by = Some(blocker(kind));
        }
    };
    check(
        &spec(0, 1),
        blocked(BlockerKind::Function),
        (0, "blocked_by_dependency mysql", Some(300)),
    );
    check(
        &spec(0, 1),
        blocked(BlockerKind::Unknown),
        (0, "blocked_by_dependency mysql", Some(5)),
    );
    let mut reading = ScaleInput {
        waiting: 1,
        blocked_by: Some(blocker(BlockerKind::Other)),
        ..quiet(&FUNCTION)
    };
    assert_eq!(decide(&reading).next, Some(Duration::from_millis(200)));
    // It does not stop what runs, nor keep it.
    reading.replicas_requested = 1;
    assert_eq!(
        (decide(&reading).replicas, decide(&reading).reason),
        (1, Reason::WaitingRequests)
    );
    reading.waiting = 0;
    assert_eq!(
        (decide(&reading).replicas, decide(&reading).reason),
        (0, Reason::Idle)
    );
    // Nor is a dependency asked for ever when nothing is wanted.
    reading.replicas_requested = 0;
    assert_eq!(decide(&reading).next, None);
    let below_min = |r: &mut ScaleInput<'_>| r.blocked_by = Some(blocker(BlockerKind::Function));
    check(
        &spec(2, 1),
        below_min,
        (0, "blocked_by_dependency mysql", None),
    );
}

#[test]
fn demand_adds_and_removes_replicas_while_the_function_is_needed() {
    let busy = |requested, wanted| {
        move |r: &mut ScaleInput<'_>| {
            (r.replicas_requested, r.replicas_ready, r.in_flight) = (requested, requested, 1);
            (r.since_call, r.demand) = (Some(secs(0)), demand(wanted, Some(1)));
        }
    };
    check(&spec(0, 1), busy(1, 4), (4, "demand", Some(1)));
    check(&spec(0, 1), busy(4, 2), (2, "demand", Some(1)));
    check(&spec(0, 1), busy(4, 4), (4, "busy", Some(1)));
    check(&spec(0, 3), busy(4, 2), (3, "demand", Some(1)));
    // Any gateway may start it, for the reason that it has without the rule.
    let wakes = |r: &mut ScaleInput<'_>| (r.waiting, r.demand) = (50, demand(5, Some(1)));
    check(&spec(0, 1), wakes, (5, "waiting_requests", Some(1)));
    // Demand does not keep an idle function awake.
    let idle = |r: &mut ScaleInput<'_>| {
        (r.replicas_requested, r.since_call, r.demand) = (3, Some(TIMEOUT), demand(3, None))
    };
    check(&spec(0, 1), idle, (0, "idle", None));
}

#[test]
fn an_autoscaler_decides_between_one_and_many() {
    let spec = spec(0, 3);
    for (is_keda, replicas_min, started, left) in
        [(false, 5, 5, 0), (false, 0, 3, 2), (true, 1, 3, 2)]
    {
        let autoscaler = Autoscaler {
            name: "fib".into(),
            is_keda,
            replicas_min,
        };
        let quiet = || ScaleInput {
            autoscaler: Some(&autoscaler),
            ..quiet(&spec)
        };
        assert_eq!(
            decide(&ScaleInput {
                waiting: 1,
                ..quiet()
            })
            .replicas,
            started
        );
        let busy = ScaleInput {
            replicas_requested: 2,
            in_flight: 1,
            demand: demand(9, Some(1)),
            ..quiet()
        };
        let decision = decide(&busy);
        assert_eq!(decision.replicas, 2, "the autoscaler's number stays");
        assert_eq!(
            decision.demand.map(|(wanted, _)| wanted),
            Some(9),
            "it can read ours"
        );
        let idle = decide(&ScaleInput {
            replicas_requested: 2,
            demand: demand(2, None),
            ..quiet()
        });
        assert_eq!(
            (idle.replicas, idle.demand.map(|(wanted, _)| wanted)),
            (left, Some(0)),
            "{autoscaler}"
        );
        // An autoscaler that follows our number must not stop what runs when the gateway starts.
        let found = decide(&ScaleInput {
            replicas_requested: 2,
            since_seen: secs(0),
            demand: demand(1, None),
            ..quiet()
        });
        assert_eq!(
            (found.replicas, found.demand.map(|(wanted, _)| wanted)),
            (2, Some(2)),
            "{autoscaler}"
        );
    }
}

#[test]
fn an_expected_call_finds_the_function_awake() {
    check(
        &spec(0, 2),
        |r| r.expected = Some(ExpectedCall::In(secs(40))),
        (0, "idle", Some(40)),
    );
    check(
        &spec(0, 2),
        |r| r.expected = Some(ExpectedCall::Now(secs(90))),
        (2, "expected_call", Some(90)),
    );
    let spec = spec(0, 2);
    let due = ScaleInput {
        expected: Some(ExpectedCall::Now(secs(90))),
        ..quiet(&spec)
    };
    assert!(decide(&due).awaits_call, "the next gap begins with it");
    assert!(own_activity(&due).starting, "what it depends on starts too");
}

#[test]
fn triggers_decide_while_the_function_runs() {
    let running = |requested, wanted, in_flight| {
        move |r: &mut ScaleInput<'_>| {
            (r.replicas_requested, r.replicas_ready, r.in_flight) =
                (requested, requested, in_flight);
            r.triggers = Some(wanted);
        }
    };
    check(&spec(0, 1), running(2, 5, 1), (5, "triggers", Some(300)));
    check(&spec(0, 2), running(5, 0, 1), (2, "triggers", Some(300)));
    check(&spec(0, 2), running(5, 5, 1), (5, "busy", Some(300)));
    // Without calls, they can keep it up.
    check(&spec(0, 1), running(5, 3, 0), (3, "triggers", None));
    check(&spec(0, 1), running(5, 0, 0), (0, "idle", None));
    // A call starts it as always; a source may start it too.
    let called = |r: &mut ScaleInput<'_>| (r.waiting, r.triggers) = (1, Some(0));
    check(&spec(0, 2), called, (2, "waiting_requests", Some(300)));
    check(&spec(0, 1), |r| r.triggers = Some(4), (4, "triggers", None));
    let one = spec(0, 1);
    assert!(
        own_activity(&ScaleInput {
            triggers: Some(4),
            ..quiet(&one)
        })
        .starting,
        "what it depends on starts too"
    );
    // With the demand rule, the larger number counts.
    let both = |triggers| {
        move |r: &mut ScaleInput<'_>| {
            (r.replicas_requested, r.in_flight, r.triggers, r.demand) =
                (1, 1, Some(triggers), demand(4, Some(1)));
        }
    };
    check(&spec(0, 1), both(3), (4, "demand", Some(1)));
    check(&spec(0, 1), both(6), (6, "triggers", Some(1)));
}

#[test]
fn does_not_scale_up_while_a_pod_is_unschedulable() {
    let unschedulable = |requested| {
        move |r: &mut ScaleInput<'_>| {
            r.waiting = 1;
            r.unschedulable = true;
            r.replicas_requested = requested;
        }
    };
    check(
        &spec(0, 3),
        unschedulable(1),
        (1, "unschedulable", Some(300)),
    );
    check(
        &spec(0, 3),
        unschedulable(3),
        (3, "waiting_requests", Some(300)),
    );
    // With zero requested replicas the pod is terminating, and is ignored.
    check(
        &spec(0, 3),
        unschedulable(0),
        (3, "waiting_requests", Some(300)),
    );
}

#[test]
fn a_function_asks_for_its_dependencies_until_it_is_up() {
    let check = |spec: &FunctionSpec,
                 change: &dyn Fn(&mut ScaleInput<'_>),
                 expected: (bool, bool, Option<u64>)| {
        let mut reading = quiet(spec);
        change(&mut reading);
        let (busy, starting, age) = expected;
        assert_eq!(
            own_activity(&reading),
            OwnActivity {
                busy,
                starting,
                since_used: age.map(secs)
            },
            "{reading:?}"
        );
    };
    let replicas = |r: &mut ScaleInput<'_>, requested, ready| {
        r.replicas_requested = requested;
        r.replicas_ready = ready;
    };
    check(&spec(0, 1), &|_| {}, (false, false, None));
    check(&spec(0, 1), &|r| r.waiting = 1, (true, true, None));
    check(
        &spec(0, 1),
        &|r| r.since_call = Some(secs(9)),
        (false, true, Some(9)),
    );
    check(
        &spec(0, 1),
        &|r| r.since_call = Some(secs(300)),
        (false, false, Some(300)),
    );
    check(&spec(1, 1), &|_| {}, (false, true, None));
    check(&spec(1, 1), &|r| replicas(r, 1, 0), (false, true, None));
    check(&spec(1, 1), &|r| replicas(r, 1, 1), (false, false, None));
    let scheduled = |r: &mut ScaleInput<'_>| r.schedule.since_wake = Some(secs(7));
    check(&spec(0, 1), &scheduled, (false, true, Some(7)));
    let up = |r: &mut ScaleInput<'_>| {
        replicas(r, 1, 1);
        r.since_call = Some(secs(9));
        r.in_flight = 1;
    };
    check(&spec(0, 1), &up, (true, false, Some(9)));
    // The activity of its dependents does not count as its own.
    check(
        &spec(0, 1),
        &|r| r.dependents.waiting = Some(dependent()),
        (false, false, None),
    );
}

#[test]
fn awaits_a_call_only_if_it_would_scale_up() {
    let awaits = |spec: &FunctionSpec, requested: u32, call: Option<u64>| {
        let since_call = call.map(secs);
        decide(&ScaleInput {
            replicas_requested: requested,
            since_call,
            ..quiet(spec)
        })
        .awaits_call
    };
    assert!(awaits(&spec(0, 1), 0, None));
    assert!(awaits(&spec(0, 1), 1, Some(300)));
    assert!(!awaits(&spec(0, 1), 0, Some(0)));
    assert!(!awaits(&spec(1, 1), 1, None));
    assert!(awaits(&spec(1, 2), 1, None));
}

#[test]
fn reasons_have_stable_texts() {
    assert_eq!(
        Reason::BlockedByDependency(blocker(BlockerKind::Other)).as_str(),
        "blocked_by_dependency"
    );
    assert_eq!(
        Reason::DependentCalled(dependent()).as_str(),
        "dependent_called"
    );
    assert_eq!(Reason::ReplicasMin.to_string(), "replicas_min");
}

static FUNCTION: std::sync::LazyLock<FunctionSpec> = std::sync::LazyLock::new(|| spec(0, 1));

/// A reading together with the spec that it borrows.
#[derive(Clone, Debug)]
struct Case {
    spec: FunctionSpec,
    reading: ScaleInput<'static>,
}

impl Case {
    fn reading(&self) -> ScaleInput<'_> {
        ScaleInput {
            spec: &self.spec,
            ..self.reading.clone()
        }
    }

    /// Returns the same case after `by` has passed without any event.
    fn aged(&self, by: Duration) -> Self {
        let mut case = self.clone();
        let reading = &mut case.reading;
        reading.since_seen += by;
        for age in [
            &mut reading.since_call,
            &mut reading.since_any_call,
            &mut reading.schedule.since_wake,
        ] {
            *age = age.map(|age| age + by);
        }
        if let Some((age, _)) = &mut reading.dependents.called {
            *age += by;
        }
        case
    }
}

fn age() -> impl Strategy<Value = Option<Duration>> {
    proptest::option::of((0..900_000_u64).prop_map(Duration::from_millis))
}

fn few() -> impl Strategy<Value = u32> {
    prop_oneof![3 => Just(0), 1 => 1..5_u32]
}

fn specs() -> impl Strategy<Value = FunctionSpec> {
    (0..4_u32, 0..4_u32, 0..600_u64, any::<bool>()).prop_map(|(min, start, timeout, any)| {
        FunctionSpec {
            idle_timeout: secs(timeout),
            wakes_with_any: any,
            ..spec(min, start)
        }
    })
}

fn cases() -> impl Strategy<Value = Case> {
    let counts = (0..6_u32, 0..6_u32, few(), few());
    let ages = (
        age(),
        (0..900_000_u64).prop_map(Duration::from_millis),
        age(),
        age(),
    );
    let others = (
        any::<bool>(),
        any::<bool>(),
        age(),
        proptest::option::of(0..600_u64),
    );
    (specs(), counts, ages, others).prop_map(|(spec, counts, ages, others)| {
        let (replicas_requested, replicas_ready, waiting, in_flight) = counts;
        let (since_call, since_seen, since_any_call, since_wake) = ages;
        let (awake_when_never_called, dependent_waits, dependent_called, idle_timeout) = others;
        let schedule = ScheduleAges {
            since_wake,
            overrides: timeout(idle_timeout),
            change_in: None,
        };
        let waiting_dependent = (dependent_waits && since_call.is_none()).then(dependent);
        let called = dependent_called.map(|age| (age, dependent()));
        let reading = ScaleInput {
            replicas_requested,
            replicas_ready: replicas_ready.min(replicas_requested),
            waiting,
            in_flight,
            since_call,
            since_seen,
            since_any_call,
            awake_when_never_called,
            schedule,
            dependents: Dependents {
                waiting: waiting_dependent,
                called,
            },
            ..quiet(&FUNCTION)
        };
        Case { spec, reading }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2048))]

    #[test]
    fn never_below_the_minimum(case in cases()) {
        prop_assert!(decide(&case.reading()).replicas >= case.spec.replicas_min);
    }

    #[test]
    fn never_down_while_needed(mut case in cases(), waiting in 0..3_u32, in_flight in 1..3_u32) {
        case.reading.waiting = waiting;
        case.reading.in_flight = in_flight;
        let decision = decide(&case.reading());
        prop_assert!(decision.replicas >= case.reading.replicas_requested);
        prop_assert!(decision.replicas >= 1);
    }

    #[test]
    fn applying_a_decision_settles_it(case in cases()) {
        let decision = decide(&case.reading());
        let mut applied = case;
        applied.reading.replicas_requested = decision.replicas;
        let again = decide(&applied.reading());
        prop_assert_eq!(again.replicas, decision.replicas);
    }

    #[test]
    fn more_activity_never_means_fewer_replicas(case in cases(), sooner in 0..900_000_u64, waiting in 0..2_u32) {
        let before = decide(&case.reading()).replicas;
        let mut more = case;
        // No call is older than the function.
        let call = Duration::from_millis(sooner).min(more.reading.since_seen);
        more.reading.since_call = Some(more.reading.since_call.map_or(call, |age| age.min(call)));
        more.reading.waiting += waiting;
        prop_assert!(decide(&more.reading()).replicas >= before);
    }

    #[test]
    fn nothing_changes_before_the_deadline(case in cases(), part in 0.0..1.0_f64) {
        let mut settled = case;
        settled.reading.replicas_requested = decide(&settled.reading()).replicas;
        let decision = decide(&settled.reading());
        // Without one, never.
        let next = decision.next.unwrap_or(secs(1_000_000));
        let just_before = next.saturating_sub(Duration::from_millis(1));
        for later in [just_before, just_before.mul_f64(part)] {
            prop_assert_eq!(decide(&settled.aged(later).reading()).replicas, decision.replicas);
        }
    }

    #[test]
    fn at_the_last_deadline_it_is_idle(case in cases()) {
        let mut settled = case;
        settled.reading.waiting = 0;
        settled.reading.in_flight = 0;
        settled.reading.dependents.waiting = None;
        // Each use that ends may leave another reason to stay; each is a deadline of its own.
        for _use in 0..6 {
            let decision = decide(&settled.reading());
            settled.reading.replicas_requested = decision.replicas;
            let Some(next) = decision.next else { break };
            prop_assert!(!next.is_zero());
            settled = settled.aged(next);
        }
        let decision = decide(&settled.reading());
        prop_assert_eq!((decision.replicas, decision.next), (settled.spec.replicas_min, None));
    }

    #[test]
    fn a_blocked_function_never_rises(mut case in cases()) {
        case.reading.blocked_by = Some(blocker(BlockerKind::Function));
        let blocked = decide(&case.reading());
        prop_assert!(blocked.replicas <= case.reading.replicas_requested);
        case.reading.blocked_by = None;
        let free = decide(&case.reading());
        prop_assert_eq!(blocked.replicas, free.replicas.min(case.reading.replicas_requested));
    }

    #[test]
    fn asleep_means_that_a_call_raises_it(case in cases()) {
        let mut settled = case;
        settled.reading.replicas_requested = decide(&settled.reading()).replicas;
        let before = decide(&settled.reading());
        settled.reading.waiting += 1;
        let raised = decide(&settled.reading()).replicas > before.replicas;
        prop_assert_eq!(before.awaits_call, raised);
    }
}

#[test]
fn frozen_replicas_stay_for_their_time() {
    let spec = FunctionSpec {
        freeze_for: Some(secs(3600)),
        ..FunctionSpec::default()
    };
    let at = |since_call, requested, frozen: FrozenPods| {
        let since_call = Some(secs(since_call));
        decide(&ScaleInput {
            spec: &spec,
            since_call,
            replicas_requested: requested,
            frozen: Some(frozen),
            ..quiet(&spec)
        })
    };
    let able = FrozenPods::default;
    let used = at(299, 3, able());
    assert_eq!(
        (used.replicas, used.reason, used.may_freeze),
        (3, Reason::Call, MayFreeze::No)
    );
    // As many as a call would start.
    let unused = at(300, 3, able());
    assert_eq!(
        (unused.replicas, unused.reason, unused.may_freeze),
        (1, Reason::Frozen, MayFreeze::Yes)
    );
    assert_eq!(
        (unused.needed_for, unused.frozen_for, unused.awaits_call),
        (None, Some(secs(3600)), true)
    );
    let over = at(3900, 1, able());
    assert_eq!(
        (over.replicas, over.reason, over.may_freeze),
        (0, Reason::Idle, MayFreeze::No)
    );
    // Stopped replicas are not started to be frozen.
    assert_eq!(at(400, 0, able()).replicas, 0);
    let unable = FrozenPods {
        obstacle: Some("it uses devices".to_owned()),
        ..able()
    };
    assert_eq!(
        (
            at(300, 3, unable.clone()).replicas,
            at(300, 3, unable).may_freeze
        ),
        (0, MayFreeze::No)
    );
    // An agent needs a moment to report a new pod.
    let unreported = FrozenPods {
        unreported: 1,
        ..able()
    };
    assert_eq!(
        (
            at(309, 1, unreported.clone()).replicas,
            at(310, 1, unreported).replicas
        ),
        (1, 0)
    );
}

#[test]
fn replicas_of_the_minimum_may_be_frozen_without_a_limit() {
    let spec = FunctionSpec {
        replicas_min: 2,
        freeze_for: Some(secs(1)),
        ..FunctionSpec::default()
    };
    let frozen = Some(FrozenPods::default());
    let decision = decide(&ScaleInput {
        spec: &spec,
        since_call: Some(secs(9999)),
        replicas_requested: 2,
        frozen,
        ..quiet(&spec)
    });
    assert_eq!(
        (decision.replicas, decision.reason, decision.may_freeze),
        (2, Reason::ReplicasMin, MayFreeze::Yes)
    );
    assert_eq!(decision.frozen_for, None);
}

#[test]
fn a_new_gateway_leaves_frozen_pods_as_they_are() {
    let spec = FunctionSpec {
        freeze_for: Some(secs(3600)),
        ..FunctionSpec::default()
    };
    let since_seen = |seconds, awake_when_never_called| {
        let since_seen = secs(seconds);
        let frozen = Some(FrozenPods {
            frozen: 1,
            ..FrozenPods::default()
        });
        let decision = decide(&ScaleInput {
            since_seen,
            awake_when_never_called,
            frozen,
            replicas_requested: 1,
            ..quiet(&spec)
        });
        (decision.replicas, decision.reason, decision.may_freeze)
    };
    assert_eq!(
        since_seen(1, false),
        (1, Reason::FoundRunning, MayFreeze::Keep)
    );
    assert_eq!(
        since_seen(1, true),
        (1, Reason::NeverCalled, MayFreeze::Keep)
    );
    assert_eq!(since_seen(300, true), (1, Reason::Frozen, MayFreeze::Yes));
}

#[test]
fn a_schedule_replaces_the_minimums() {
    let scheduled = |replicas_min, replicas_at_start, waiting| {
        move |r: &mut ScaleInput<'_>| {
            r.schedule.overrides = ScheduleOverrides {
                idle_timeout: None,
                replicas_min,
                replicas_at_start,
            };
            r.waiting = waiting;
        }
    };
    check(
        &spec(0, 1),
        scheduled(Some(2), None, 0),
        (2, "replicas_min", None),
    );
    check(&spec(2, 1), scheduled(Some(0), None, 0), (0, "idle", None));
    check(
        &spec(1, 1),
        scheduled(None, Some(3), 0),
        (1, "replicas_min", None),
    );
    check(
        &spec(1, 1),
        scheduled(None, Some(3), 1),
        (3, "waiting_requests", Some(300)),
    );
}

#[test]
fn demand_keeps_the_replicas_of_another_client_during_the_grace_period() {
    let busy = |replicas| {
        move |r: &mut ScaleInput<'_>| {
            (r.replicas_requested, r.in_flight, r.demand) = (5, 1, demand(2, None));
            r.grace = Some(GracePeriod {
                left: secs(7),
                replicas,
            });
        }
    };
    check(&spec(0, 1), busy(4), (4, "recent_start", Some(7)));
    check(&spec(0, 1), busy(0), (2, "demand", Some(7)));
}

#[test]
fn direct_connections_keep_a_function_and_its_dependencies_up() {
    let connected = ScaleInput {
        is_connected: true,
        replicas_requested: 1,
        ..quiet(&FUNCTION)
    };
    let Decision {
        replicas,
        reason,
        next,
        ..
    } = decide(&connected);
    assert_eq!(
        (replicas, reason, next),
        (1, Reason::DirectConnections, Some(FUNCTION.idle_timeout))
    );
    assert!(own_activity(&connected).busy);
}

#[test]
fn a_function_that_must_stay_up_has_one_replica() {
    let replicas = |replicas_requested| {
        decide(&ScaleInput {
            must_stay_up: true,
            replicas_requested,
            ..quiet(&FUNCTION)
        })
        .replicas
    };
    assert_eq!([0, 1, 3].map(replicas), [1, 1, 1]);
}

#[test]
fn a_starved_pod_gets_one_extra_replica_until_it_is_replaced() {
    let spec = FunctionSpec {
        freeze_for: Some(secs(3600)),
        ..FunctionSpec::default()
    };
    let check = |since_call,
                 replicas_requested,
                 has_starved_pod,
                 was_replacing,
                 expected: (u32, &str, bool)| {
        let (since_call, frozen) = (Some(secs(since_call)), Some(FrozenPods::default()));
        let input = ScaleInput {
            since_call,
            replicas_requested,
            has_starved_pod,
            was_replacing,
            frozen,
            ..quiet(&spec)
        };
        let decision = decide(&input);
        assert_eq!(
            (
                decision.replicas,
                decision.reason.as_str(),
                decision.has_surge
            ),
            expected,
            "{input:?}"
        );
    };
    check(0, 1, true, false, (2, "replacement", false));
    check(0, 2, true, true, (2, "replacement", true));
    check(0, 2, false, true, (1, "replacement", false));
    check(0, 1, false, true, (1, "call", false));
    // The owner's replicas serve as the surge, and stay.
    check(0, 2, true, false, (2, "call", true));
    check(0, 2, false, false, (2, "call", false));
    // An idle function is frozen again instead.
    check(300, 2, true, true, (1, "frozen", false));
}
