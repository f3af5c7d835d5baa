use proptest::prelude::*;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_model::scaling::workload::RecordedSleep;
use slimfaas_model::spec::Dependency;

use super::*;
use crate::demand::DemandReason;
use crate::depends::BlockerKind;

const TIMEOUT: Duration = Duration::from_secs(300);
const WAKE_UP: Reason = Reason::KeptUp(KeepUpSetting::WakeUp);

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
        uses: Uses::default(),
        delays: Vec::new(),
        work_delay: Duration::ZERO,
        workload: WorkloadState::default(),
        stay_up: None,
        ability: SleepAbility::OnDemand,
        forced_stop: None,
        keeps_group_up: false,
        group: None,
        since_start: None,
        since_seen: secs(1_000_000),
        schedule: ScheduleAges::default(),
        keep_up: KeepUp::unscheduled(spec),
        blocked_by: None,
        has_unschedulable_pod: false,
        demand: None,
        autoscaler: None,
        triggers: None,
        frozen: None,
        has_starved_pod: false,
        was_replacing: false,
        lost_pods_max: 0,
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
        call_millis: Some(500),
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

/// Returns a quiet function with this spec.
fn with_spec(spec: FunctionSpec) -> ScaleInput<'static> {
    quiet(Box::leak(Box::new(spec)))
}

fn function(replicas_min: u32, replicas_at_start: u32) -> ScaleInput<'static> {
    with_spec(spec(replicas_min, replicas_at_start))
}

/// Returns a quiet function whose pods can be frozen for an hour.
fn freezable() -> ScaleInput<'static> {
    let mut input = with_spec(FunctionSpec {
        freeze_for: Some(secs(3600)),
        ..FunctionSpec::default()
    });
    input.frozen = Some(FrozenPods::default());
    input
}

/// Variations of an input. Ages are in seconds.
impl ScaleInput<'_> {
    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut input = self.clone();
        change(&mut input);
        input
    }

    fn requested(&self, replicas: u32) -> Self {
        self.with(|input| input.replicas_requested = replicas)
    }

    fn running(&self, replicas: u32) -> Self {
        self.requested(replicas)
            .with(|input| input.replicas_ready = replicas)
    }

    fn called(&self, age: u64) -> Self {
        self.used(Reason::Call, age)
    }

    fn without(&self, reason: &Reason) -> Self {
        self.with(|input| input.uses = input.uses.only(|other| other != reason))
    }

    fn used(&self, reason: Reason, age: u64) -> Self {
        self.without(&reason)
            .with(|input| input.uses.add_ended(reason, Some(secs(age))))
    }

    fn in_use(&self, reason: Reason) -> Self {
        self.with(|input| input.uses.add_ongoing(reason))
    }

    fn seen(&self, age: u64) -> Self {
        self.with(|input| input.since_seen = secs(age))
    }

    fn awaited(&self) -> Self {
        self.in_use(Reason::WaitingRequests)
    }

    fn unawaited(&self) -> Self {
        self.without(&Reason::WaitingRequests)
    }

    fn busy(&self) -> Self {
        self.in_use(Reason::Busy)
    }

    fn demanding(&self, replicas: u32, next: Option<u64>) -> Self {
        self.with(|input| input.demand = demand(replicas, next))
    }

    fn triggered(&self, replicas: u32) -> Self {
        self.with(|input| input.triggers = Some(replicas))
    }

    fn blocked(&self, kind: BlockerKind) -> Self {
        self.with(|input| input.blocked_by = Some(blocker(kind)))
    }
}

/// Checks the decided replicas, their reason, and the seconds until the next decision.
#[track_caller]
fn check(input: &ScaleInput<'_>, replicas: u32, reason: &str, next: Option<u64>) {
    let decision = decide(input);

    assert_eq!(decision.replicas, replicas, "{input:?}");
    assert_eq!(decision.reason.to_string(), reason, "{input:?}");
    assert_eq!(decision.next, next.map(secs), "{input:?}");
}

#[test]
fn unneeded_function_scales_to_the_minimum() {
    check(&function(0, 1), 0, "idle", None);
    check(&function(0, 1).requested(3), 0, "idle", None);
    check(&function(2, 1).requested(5), 2, "idle", None);
    check(&function(2, 1).requested(2), 2, "replicas_min", None);
}

#[test]
fn a_minimum_is_reached_without_any_call() {
    check(&function(2, 1), 2, "replicas_min", None);
    check(&function(2, 1).requested(1), 2, "replicas_min", None);
}

#[test]
fn a_call_wakes_and_keeps_awake_for_the_timeout() {
    check(&function(0, 2).called(0), 2, "call", Some(300));

    let awake = function(0, 2).requested(2);
    check(&awake.called(299), 2, "call", Some(1));
    check(&awake.called(300), 0, "idle", None);
    check(&awake.called(301), 0, "idle", None);
}

#[test]
fn waiting_requests_wake_whatever_the_last_call() {
    check(&function(0, 1).awaited(), 1, "waiting_requests", Some(300));

    let zero = FunctionSpec {
        idle_timeout: Duration::ZERO,
        ..spec(0, 1)
    };
    check(&quiet(&zero).awaited(), 1, "waiting_requests", Some(1));
    check(&quiet(&zero).called(0), 0, "idle", None);
}

#[test]
fn nothing_goes_down_while_a_request_is_answered() {
    let input = function(0, 1).requested(3).called(100_000);
    check(&input.busy(), 3, "busy", Some(300));
}

#[test]
fn at_start_below_the_minimum_is_the_minimum() {
    check(&function(3, 1).awaited(), 3, "waiting_requests", Some(300));

    let below = function(3, 2).requested(1);
    check(&below.called(10), 3, "call", Some(290));
}

#[test]
fn at_start_of_zero_is_one_when_needed() {
    check(&function(0, 0).awaited(), 1, "waiting_requests", Some(300));
    check(&function(0, 0), 0, "idle", None);
    assert_eq!(spec(0, 0).replicas_to_be_ready(), 1);
}

#[test]
fn a_function_at_its_minimum_goes_to_its_start_count_when_called() {
    // Its dependents wait for that count, so it must be reached.
    check(&function(1, 3).requested(1).called(0), 3, "call", Some(300));
}

#[test]
fn more_than_asked_for_at_start_is_kept_while_needed() {
    let scaled_by_hand = function(0, 2).requested(7);
    check(&scaled_by_hand.called(100), 7, "call", Some(200));
    check(&scaled_by_hand.called(300), 0, "idle", None);
}

#[test]
fn a_schedule_wakes_and_replaces_the_timeout() {
    let mut woken = function(0, 1).used(WAKE_UP, 60);
    // The more recent of a call and a wake-up counts.
    check(&woken.called(10), 1, "call", Some(290));

    woken.schedule.change_in = Some(secs(86_340));
    check(&woken, 1, "schedule", Some(240));

    woken.schedule.overrides = timeout(Some(60));
    woken.schedule.change_in = Some(secs(7));
    check(&woken.requested(1), 0, "idle", Some(7));

    // The timeout may become shorter before it ends.
    let mut called = function(0, 1).called(0);
    called.schedule.change_in = Some(secs(7));
    check(&called, 1, "call", Some(7));
}

#[test]
fn dependents_wake_what_they_depend_on() {
    let awaited = function(0, 1).in_use(Reason::DependentWaiting(dependent()));
    check(&awaited, 1, "dependent_waiting default/front", Some(300));

    let called = |age| function(0, 1).used(Reason::DependentCalled(dependent()), age);
    check(&called(100), 1, "dependent_called default/front", Some(200));
    check(&called(300), 0, "idle", None);
}

#[test]
fn an_assumed_call_counts_like_a_call() {
    for reason in [Reason::AnyCalled, Reason::NeverCalled] {
        let label = reason.as_str();
        check(&function(0, 1).used(reason.clone(), 5), 1, label, Some(295));
        check(&function(0, 1).used(reason, 300), 0, "idle", None);
    }
}

#[test]
fn an_old_call_from_a_peer_stops_nothing_before_agents_can_report() {
    let found = function(0, 2).requested(1).called(400);
    check(&found.seen(0), 1, "found_running", Some(15));
    check(&found.seen(15), 0, "idle", None);
}

#[test]
fn function_found_running_gets_one_timeout() {
    let found = function(0, 2).requested(1);
    check(&found.seen(0), 1, "found_running", Some(300));
    check(&found.seen(299), 1, "found_running", Some(1));
    check(&found.seen(300), 0, "idle", None);
    check(&found.seen(0).requested(0), 0, "idle", None);

    let below_min = function(2, 2).requested(1);
    check(&below_min.seen(0), 2, "replicas_min", None);
}

#[test]
fn a_dependency_that_is_not_ready_holds_the_start_back() {
    let reason = "blocked_by_dependency mysql";
    let needed = function(0, 1).awaited();
    check(&needed.blocked(BlockerKind::Function), 0, reason, Some(300));
    check(&needed.blocked(BlockerKind::Unknown), 0, reason, Some(5));

    let polled = needed.blocked(BlockerKind::Other);
    assert_eq!(decide(&polled).next, Some(Duration::from_millis(200)));

    // The dependency neither stops replicas nor keeps them.
    check(&polled.requested(1), 1, "waiting_requests", Some(300));
    check(&polled.requested(1).unawaited(), 0, "idle", None);

    // It is polled only while replicas are wanted.
    check(&polled.unawaited(), 0, "idle", None);

    let below_min = function(2, 1).blocked(BlockerKind::Function);
    check(&below_min, 0, reason, None);
}

#[test]
fn demand_adds_and_removes_replicas_while_the_function_is_needed() {
    let busy = function(0, 1).busy().called(0);
    check(&busy.running(1).demanding(4, Some(1)), 4, "demand", Some(1));
    check(&busy.running(4).demanding(2, Some(1)), 2, "demand", Some(1));
    check(&busy.running(4).demanding(4, Some(1)), 4, "busy", Some(1));

    let with_floor = function(0, 3).busy().called(0).running(4);
    check(&with_floor.demanding(2, Some(1)), 3, "demand", Some(1));

    // Any gateway may start it, for the reason that it has without the rule.
    let waking = function(0, 1).awaited().demanding(5, Some(1));
    check(&waking, 5, "waiting_requests", Some(1));

    // Demand does not keep an idle function awake.
    let idle = function(0, 1).requested(3).called(300);
    check(&idle.demanding(3, None), 0, "idle", None);
}

#[test]
fn an_autoscaler_decides_between_one_and_many() {
    let cases = [(false, 5, 5, 0), (false, 0, 3, 2), (true, 1, 3, 2)];
    for (is_keda, replicas_min, started, left) in cases {
        let autoscaler = Autoscaler {
            name: "fib".into(),
            is_keda,
            replicas_min,
        };
        let mut input = function(0, 3);
        input.autoscaler = Some(&autoscaler);
        assert_eq!(decide(&input.awaited()).replicas, started);

        let busy = decide(&input.requested(2).busy().demanding(9, Some(1)));
        assert_eq!(busy.replicas, 2, "the autoscaler's number stays");
        assert_eq!(busy.demanded_replicas(), 9, "it can read ours");

        let idle = decide(&input.requested(2).demanding(2, None));
        assert_eq!(idle.replicas, left, "{autoscaler}");
        assert!(matches!(idle.demand, Some((0, _))), "{autoscaler}");

        // An autoscaler that follows our number must not stop what runs when the gateway starts.
        let found = decide(&input.requested(2).seen(0).demanding(1, None));
        assert_eq!(found.replicas, 2, "{autoscaler}");
        assert_eq!(found.demanded_replicas(), 2, "{autoscaler}");
    }
}

#[test]
fn a_zero_is_the_owners_unless_an_autoscaler_decides_it() {
    let plain = Autoscaler {
        name: "worker".into(),
        is_keda: false,
        replicas_min: 1,
    };
    let keda = Autoscaler {
        is_keda: true,
        ..plain.clone()
    };
    let spec = spec(0, 1);

    for (autoscaler, is_pausable, expected) in [
        (None, false, Reason::StoppedByOwner),
        (Some(&plain), false, Reason::StoppedByOwner),
        (Some(&keda), false, Reason::StoppedByAutoscaler),
        (None, true, Reason::StoppedByAutoscaler),
    ] {
        let mut input = quiet(&spec);
        input.autoscaler = autoscaler;
        input.workload.is_stopped_by_owner = true;
        input.workload.has_pausable_autoscaler = is_pausable;

        assert_eq!(decide(&input).reason, expected);
    }
}

#[test]
fn triggers_do_not_change_the_replicas_of_an_autoscaler() {
    let autoscaler = hpa();
    let mut input = function(0, 1).running(5);
    input.autoscaler = Some(&autoscaler);

    check(&input.triggered(2), 5, "triggers", None);
    check(&input.triggered(9), 5, "triggers", None);
    check(&input.triggered(0), 0, "idle", None);
}

#[test]
fn triggers_decide_while_the_function_runs() {
    let one = function(0, 1);
    let two = function(0, 2);
    check(
        &one.running(2).busy().triggered(5),
        5,
        "triggers",
        Some(300),
    );
    check(
        &two.running(5).busy().triggered(0),
        2,
        "triggers",
        Some(300),
    );
    check(&two.running(5).busy().triggered(5), 5, "busy", Some(300));

    // Without calls, they can keep it up.
    check(&one.running(5).triggered(3), 3, "triggers", None);
    check(&one.running(5).triggered(0), 0, "idle", None);

    // A call starts it as always. A source may start it too, with its dependencies.
    check(
        &two.awaited().triggered(0),
        2,
        "waiting_requests",
        Some(300),
    );
    check(&one.triggered(4), 4, "triggers", None);
    assert!(own_activity(&one.triggered(4)).starting);

    // With the demand rule, the larger number counts.
    let both = one.requested(1).busy().demanding(4, Some(1));
    check(&both.triggered(3), 4, "demand", Some(1));
    check(&both.triggered(6), 6, "triggers", Some(1));
}

#[test]
fn does_not_scale_up_while_a_pod_is_unschedulable() {
    let mut input = function(0, 3).awaited();
    input.has_unschedulable_pod = true;

    check(&input.requested(1), 1, "unschedulable", Some(300));
    check(&input.requested(3), 3, "waiting_requests", Some(300));
    // With zero requested replicas the pod is terminating, and is ignored.
    check(&input.requested(0), 3, "waiting_requests", Some(300));
}

/// Checks which flags of the function's own activity are set, and the age of its last use.
#[track_caller]
fn check_activity(input: &ScaleInput<'_>, flags: &[&str], age: Option<u64>) {
    let expected = OwnActivity {
        busy: flags.contains(&"busy"),
        starting: flags.contains(&"starting"),
        since_used: age.map(secs),
    };
    assert_eq!(own_activity(input), expected, "{input:?}");
}

#[test]
fn a_function_asks_for_its_dependencies_until_it_is_up() {
    let asleep = function(0, 1);
    check_activity(&asleep, &[], None);
    check_activity(&asleep.awaited(), &["busy", "starting"], None);
    check_activity(&asleep.called(9), &["starting"], Some(9));
    check_activity(&asleep.called(300), &[], Some(300));
    check_activity(&asleep.running(1).called(9).busy(), &["busy"], Some(9));

    let with_minimum = function(1, 1);
    check_activity(&with_minimum, &["starting"], None);
    check_activity(&with_minimum.requested(1), &["starting"], None);
    check_activity(&with_minimum.running(1), &[], None);

    let scheduled = asleep.used(WAKE_UP, 7);
    check_activity(&scheduled, &["starting"], Some(7));

    // The activity of its dependents does not count as its own.
    let awaited = asleep.in_use(Reason::DependentWaiting(dependent()));
    check_activity(&awaited, &[], None);
}

#[test]
fn triggers_wake_the_dependencies_that_block_their_scale_up() {
    let worker = function(0, 1).running(1);
    let blocked = worker.triggered(5).blocked(BlockerKind::Function);
    assert_eq!(decide(&blocked).replicas, 1);
    check_activity(&blocked, &["starting"], None);

    check_activity(&worker.triggered(1), &[], None);
    check_activity(&worker.running(5).triggered(5), &[], None);
}

fn hpa() -> Autoscaler {
    Autoscaler {
        name: "fib".into(),
        is_keda: false,
        replicas_min: 1,
    }
}

#[test]
fn a_function_that_its_autoscaler_keeps_below_the_minimum_is_not_starting() {
    let autoscaler = hpa();
    let mut input = function(2, 1);
    check_activity(&input.running(1), &["starting"], None);

    input.autoscaler = Some(&autoscaler);
    check_activity(&input, &["starting"], None);
    check_activity(&input.running(1), &[], None);
}

#[test]
fn awaits_a_call_only_if_it_would_scale_up() {
    assert!(decide(&function(0, 1)).awaits_call);
    assert!(decide(&function(0, 1).requested(1).called(300)).awaits_call);
    assert!(!decide(&function(0, 1).called(0)).awaits_call);
    assert!(!decide(&function(1, 1).requested(1)).awaits_call);
    assert!(decide(&function(1, 2).requested(1)).awaits_call);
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
    assert_eq!(
        Reason::KeptUp(KeepUpSetting::Minimum).to_string(),
        "replicas_min"
    );
}

static FUNCTION: std::sync::LazyLock<FunctionSpec> = std::sync::LazyLock::new(|| spec(0, 1));

/// An input together with the spec that it borrows.
#[derive(Clone, Debug)]
struct Case {
    spec: FunctionSpec,
    input: ScaleInput<'static>,
}

impl Case {
    fn input(&self) -> ScaleInput<'_> {
        ScaleInput {
            spec: &self.spec,
            keep_up: KeepUp::unscheduled(&self.spec),
            ..self.input.clone()
        }
    }

    /// Returns the same case after `by` has passed without any event.
    fn aged(&self, by: Duration) -> Self {
        let mut case = self.clone();
        let input = &mut case.input;
        input.since_seen += by;
        for age in input.uses.ages_mut() {
            *age += by;
        }
        case
    }
}

fn age() -> impl Strategy<Value = Option<Duration>> {
    proptest::option::of((0..900_000_u64).prop_map(Duration::from_millis))
}

fn rarely() -> impl Strategy<Value = bool> {
    proptest::bool::weighted(0.25)
}

fn specs() -> impl Strategy<Value = FunctionSpec> {
    (0..4_u32, 0..4_u32, 0..600_u64).prop_map(|(min, start, timeout)| FunctionSpec {
        idle_timeout: secs(timeout),
        ..spec(min, start)
    })
}

prop_compose! {
    fn cases()(
        spec in specs(),
        replicas_requested in 0..6_u32,
        replicas_ready in 0..6_u32,
        is_awaited in rarely(),
        is_busy in rarely(),
        since_call in age(),
        seen_millis in 0..900_000_u64,
        since_any_call in age(),
        since_wake in age(),
        awake_when_never_called in any::<bool>(),
        dependent_waits in any::<bool>(),
        dependent_called in age(),
        idle_timeout in proptest::option::of(0..600_u64),
    ) -> Case {
        let mut input = ScaleInput {
            replicas_requested,
            replicas_ready: replicas_ready.min(replicas_requested),
            since_seen: Duration::from_millis(seen_millis),
            ..quiet(&FUNCTION)
        };
        input.schedule.overrides = timeout(idle_timeout);

        let uses = &mut input.uses;
        if is_awaited {
            uses.add_ongoing(Reason::WaitingRequests);
        }
        if is_busy {
            uses.add_ongoing(Reason::Busy);
        }
        if dependent_waits && since_call.is_none() {
            uses.add_ongoing(Reason::DependentWaiting(dependent()));
        }

        uses.add_ended(Reason::Call, since_call);
        uses.add_ended(WAKE_UP, since_wake);
        uses.add_ended(Reason::AnyCalled, since_any_call);
        uses.add_ended(Reason::DependentCalled(dependent()), dependent_called);
        if awake_when_never_called && since_call.is_none() {
            uses.add_ended(Reason::NeverCalled, Some(input.since_seen));
        }
        Case { spec, input }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2048))]

    #[test]
    fn never_below_the_minimum(case in cases()) {
        prop_assert!(decide(&case.input()).replicas >= case.spec.replicas_min);
    }

    #[test]
    fn never_down_while_needed(mut case in cases()) {
        case.input = case.input.busy();
        let decision = decide(&case.input());
        prop_assert!(decision.replicas >= case.input.replicas_requested);
        prop_assert!(decision.replicas >= 1);
    }

    #[test]
    fn a_running_function_sleeps_exactly_if_it_has_no_reason(mut case in cases()) {
        case.input.replicas_requested += 1;
        let input = case.input();
        prop_assert_eq!(decide(&input).wants_replicas(), !input.reasons().is_empty());
    }

    #[test]
    fn applying_a_decision_settles_it(case in cases()) {
        let decision = decide(&case.input());
        let mut applied = case;
        applied.input.replicas_requested = decision.replicas;
        let again = decide(&applied.input());
        prop_assert_eq!(again.replicas, decision.replicas);
    }

    #[test]
    fn more_activity_never_means_fewer_replicas(
        case in cases(),
        sooner in 0..900_000_u64,
        is_awaited in any::<bool>(),
    ) {
        let before = decide(&case.input()).replicas;
        let mut more = case;

        // No call is older than the function.
        let call = Duration::from_millis(sooner).min(more.input.since_seen);
        more.input.uses.add_ended(Reason::Call, Some(call));
        if is_awaited {
            more.input = more.input.awaited();
        }

        prop_assert!(decide(&more.input()).replicas >= before);
    }

    #[test]
    fn nothing_changes_before_the_deadline(case in cases(), part in 0.0..1.0_f64) {
        let mut settled = case;
        settled.input.replicas_requested = decide(&settled.input()).replicas;
        let decision = decide(&settled.input());

        // A decision without a deadline never changes.
        let next = decision.next.unwrap_or(secs(1_000_000));
        let just_before = next.saturating_sub(Duration::from_millis(1));
        for later in [just_before, just_before.mul_f64(part)] {
            prop_assert_eq!(decide(&settled.aged(later).input()).replicas, decision.replicas);
        }
    }

    #[test]
    fn at_the_last_deadline_it_is_idle(case in cases()) {
        let mut settled = case;
        settled.input.uses = settled.input.uses.only(|reason| {
            !reason.is_awaited() && *reason != Reason::Busy
        });

        // Each use that ends may leave another reason to stay; each is a deadline of its own.
        for _use in 0..6 {
            let decision = decide(&settled.input());
            settled.input.replicas_requested = decision.replicas;
            let Some(next) = decision.next else { break };
            prop_assert!(!next.is_zero());
            settled = settled.aged(next);
        }

        let decision = decide(&settled.input());
        prop_assert_eq!(decision.replicas, settled.spec.replicas_min);
        prop_assert_eq!(decision.next, None);
    }

    #[test]
    fn a_blocked_function_never_rises(mut case in cases()) {
        case.input.blocked_by = Some(blocker(BlockerKind::Function));
        let blocked = decide(&case.input());
        prop_assert!(blocked.replicas <= case.input.replicas_requested);

        case.input.blocked_by = None;
        let free = decide(&case.input());
        prop_assert_eq!(blocked.replicas, free.replicas.min(case.input.replicas_requested));
    }

    #[test]
    fn asleep_means_that_a_call_raises_it(case in cases()) {
        let mut settled = case;
        settled.input.replicas_requested = decide(&settled.input()).replicas;
        let before = decide(&settled.input());

        settled.input = settled.input.awaited();
        let raised = decide(&settled.input()).replicas > before.replicas;
        prop_assert_eq!(before.awaits_call, raised);
    }
}

#[track_caller]
fn check_freeze(input: &ScaleInput<'_>, replicas: u32, reason: Reason, may_freeze: MayFreeze) {
    let decision = decide(input);

    assert_eq!(decision.replicas, replicas);
    assert_eq!(decision.reason, reason);
    assert_eq!(decision.may_freeze, may_freeze);
}

#[test]
fn frozen_replicas_stay_for_their_time() {
    let mut three = freezable().requested(3);
    check_freeze(&three.called(299), 3, Reason::Call, MayFreeze::No);

    // As many replicas stay as a call would start.
    check_freeze(&three.called(300), 1, Reason::Frozen, MayFreeze::Yes);
    let unused = decide(&three.called(300));
    assert!(!unused.is_needed);
    assert_eq!(three.called(300).time_frozen(), Some(secs(3600)));
    assert!(unused.awaits_call);

    let mut one = freezable().requested(1);
    check_freeze(&one.called(3900), 0, Reason::Idle, MayFreeze::No);

    // Stopped replicas are not started to be frozen.
    assert_eq!(decide(&freezable().called(400)).replicas, 0);

    three.frozen = Some(FrozenPods {
        obstacle: Some("it uses devices".to_owned()),
        ..FrozenPods::default()
    });
    check_freeze(&three.called(300), 0, Reason::Idle, MayFreeze::No);

    // An agent needs a moment to report a new pod.
    one.frozen = Some(FrozenPods {
        unreported: 1,
        ..FrozenPods::default()
    });
    assert_eq!(decide(&one.called(309)).replicas, 1);
    assert_eq!(decide(&one.called(310)).replicas, 0);
}

#[test]
fn replicas_of_the_minimum_may_be_frozen_without_a_limit() {
    let spec = FunctionSpec {
        replicas_min: 2,
        freeze_for: Some(secs(1)),
        ..FunctionSpec::default()
    };
    let mut input = quiet(&spec).requested(2).called(9999);
    input.frozen = Some(FrozenPods::default());

    check_freeze(
        &input,
        2,
        Reason::KeptUp(KeepUpSetting::Minimum),
        MayFreeze::Yes,
    );
    assert_eq!(input.time_frozen(), None);
}

#[test]
fn a_new_gateway_leaves_frozen_pods_as_they_are() {
    let mut input = freezable().requested(1);
    input.frozen = Some(FrozenPods {
        frozen: 1,
        ..FrozenPods::default()
    });
    check_freeze(&input.seen(1), 1, Reason::FoundRunning, MayFreeze::Keep);

    let uncalled = |age| input.seen(age).used(Reason::NeverCalled, age);
    check_freeze(&uncalled(1), 1, Reason::NeverCalled, MayFreeze::Keep);
    check_freeze(&uncalled(300), 1, Reason::Frozen, MayFreeze::Yes);
}

#[test]
fn a_schedule_replaces_the_minimums() {
    let mut raised = function(0, 1);
    raised.keep_up = KeepUp::new(raised.spec, WakeMode::OnDemand, Some(2));
    check(&raised, 2, "replicas_min", None);

    let mut lowered = function(2, 1);
    lowered.keep_up = KeepUp::new(lowered.spec, WakeMode::OnDemand, Some(0));
    check(&lowered, 0, "idle", None);

    let mut larger_start = function(1, 1);
    larger_start.schedule.overrides.replicas_at_start = Some(3);
    check(&larger_start, 1, "replicas_min", None);
    check(&larger_start.awaited(), 3, "waiting_requests", Some(300));
}

#[test]
fn demand_keeps_the_replicas_of_another_client_during_the_grace_period() {
    let mut input = function(0, 1).requested(5).busy().demanding(2, None);
    let left = secs(7);

    input.grace = Some(GracePeriod { left, replicas: 4 });
    check(&input, 4, "recent_start", Some(7));

    input.grace = Some(GracePeriod { left, replicas: 0 });
    check(&input, 2, "demand", Some(7));
}

#[test]
fn direct_connections_keep_a_function_and_its_dependencies_up() {
    let input = function(0, 1)
        .requested(1)
        .in_use(Reason::DirectConnections);

    check(&input, 1, "direct_connections", Some(300));
    assert!(own_activity(&input).busy);
}

#[test]
fn a_reason_not_to_stop_keeps_the_present_replicas() {
    let reasons: [fn(&mut ScaleInput<'_>); 7] = [
        |input| input.stay_up = Some(StayUp::SwitchBlocked),
        |input| input.stay_up = Some(StayUp::Unwakeable),
        |input| input.stay_up = Some(StayUp::Harmful),
        |input| input.delays.push(Reason::UnknownConnections),
        |input| input.delays.push(Reason::FailedRollout),
        |input| input.delays.push(Reason::RunningJob("backup".into())),
        |input| input.delays.push(Reason::DependentUp(dependent())),
    ];

    for reason in reasons {
        for requested in [0, 1, 3] {
            let input = function(0, 1).requested(requested).with(reason);
            assert_eq!(decide(&input).replicas, requested, "{input:?}");

            let effects: Vec<_> = input.reasons().iter().map(|up| up.effect).collect();
            let expected = vec![ReasonEffect::Keep; usize::from(requested > 0)];
            assert_eq!(effects, expected, "{input:?}");
        }
    }
}

#[test]
fn a_harmful_stop_keeps_the_replicas_above_a_minimum_and_above_the_load() {
    let mut idle = function(1, 1).running(3);
    idle.stay_up = Some(StayUp::Harmful);
    assert_eq!(decide(&idle).replicas, 3);

    let light_load = idle.called(0).with(|input| input.triggers = Some(1));
    assert_eq!(decide(&light_load).replicas, 3);
}

#[test]
fn a_group_that_could_not_be_woken_neither_sleeps_nor_freezes() {
    let mut input = freezable().running(1);
    input.stay_up = Some(StayUp::SwitchBlocked);

    let reason = input.reason_for_group().expect("a reason");
    assert_eq!(reason.effect, ReasonEffect::Keep);

    input.group = Some(GroupClock {
        reason: Some(reason),
        unused_for: input.unused_for(),
    });
    assert_eq!(decide(&input).may_freeze, MayFreeze::No);
}

#[test]
fn a_forced_stop_overrules_all_but_a_risk_to_data() {
    for (stay_up, replicas) in [
        (StayUp::SwitchBlocked, 0),
        (StayUp::Unwakeable, 0),
        (StayUp::Harmful, 2),
    ] {
        let mut input = function(0, 1).running(2).called(300);
        input.stay_up = Some(stay_up);
        assert_eq!(decide(&input).replicas, 2, "{stay_up:?}");

        input.force_stop(ForcedStop::Schedule);
        assert_eq!(decide(&input).replicas, replicas, "{stay_up:?}");
    }
}

#[test]
fn a_rollout_is_a_use() {
    let input = function(0, 1).in_use(Reason::Rollout);
    check(&input, 1, "rollout", Some(300));

    let finished = function(0, 1).running(1).used(Reason::Rollout, 100);
    check(&finished, 1, "rollout", Some(200));
}

fn behind_service() -> FunctionSpec {
    FunctionSpec {
        wakes_on_service: true,
        ..spec(0, 1)
    }
}

/// A function that had three replicas before its sleep.
fn recorded(spec: &FunctionSpec) -> ScaleInput<'_> {
    let mut input = quiet(spec);
    input.workload.sleep = Some(RecordedSleep {
        replicas: 3,
        since: 0,
        forced: None,
    });
    input
}

#[test]
fn a_wake_restores_the_recorded_replicas_unless_others_are_configured() {
    let configured = FunctionSpec {
        replicas_at_start: 2,
        sets_replicas_at_start: true,
        ..behind_service()
    };

    for (spec, expected) in [(behind_service(), 3), (configured, 2), (spec(0, 1), 1)] {
        let input = recorded(&spec).awaited();
        assert_eq!(decide(&input).replicas, expected);
    }
}

#[test]
fn a_sleep_that_no_connection_could_end_is_undone() {
    let spec = behind_service();
    let mut input = recorded(&spec);

    input.stay_up = Some(StayUp::SwitchBlocked);
    assert_eq!(decide(&input).replicas, 0);

    input.stay_up = Some(StayUp::Unwakeable);
    assert_eq!(decide(&input).replicas, 3);
}

#[test]
fn a_plain_function_is_started_when_its_service_can_no_longer_wake_it() {
    let spec = spec(0, 1);
    let mut input = recorded(&spec);

    input.stay_up = Some(StayUp::Unwakeable);
    assert_eq!(decide(&input).replicas, 1);
}

#[test]
fn the_wake_by_a_pause_waits_for_dependencies() {
    let paused = with_spec(FunctionSpec {
        pause: Some(Pause::Up),
        ..spec(0, 1)
    });
    assert_eq!(decide(&paused).replicas, 1);

    let blocked = paused.blocked(BlockerKind::Other);
    let decision = decide(&blocked);
    assert_eq!(decision.replicas, 0);
    assert!(decision.reason.blocker().is_some());
    assert!(decision.next.is_some(), "no event reports its readiness");

    assert_eq!(decide(&blocked.running(2)).replicas, 2);
}

#[test]
fn a_pause_overrides_all_use_but_loses_no_data() {
    let up = FunctionSpec {
        pause: Some(Pause::Up),
        ..behind_service()
    };
    assert_eq!(decide(&recorded(&up)).replicas, 3);

    let stopped = FunctionSpec {
        pause: Some(Pause::Stopped),
        ..spec(1, 1)
    };
    let mut input = quiet(&stopped).requested(2).awaited();
    assert_eq!(decide(&input).replicas, 0);
    assert_eq!(own_activity(&input), OwnActivity::default());

    input.stay_up = Some(StayUp::Harmful);
    assert_eq!(decide(&input).replicas, 2);
}

#[test]
fn a_starved_pod_gets_one_extra_replica_until_it_is_replaced() {
    let healthy = freezable().called(0);
    let starved = healthy.with(|input| input.has_starved_pod = true);
    let replacing = starved.with(|input| input.was_replacing = true);
    let replaced = healthy.with(|input| input.was_replacing = true);
    let cases = [
        (starved.requested(1), 2, "replacement", false),
        (replacing.requested(2), 2, "replacement", true),
        (replaced.requested(2), 1, "replacement", false),
        (replaced.requested(1), 1, "call", false),
        // The owner's replicas serve as the surge, and stay.
        (starved.requested(2), 2, "call", true),
        (healthy.requested(2), 2, "call", false),
        // An idle function is frozen again instead.
        (replacing.requested(2).called(300), 1, "frozen", false),
    ];

    for (input, replicas, reason, has_surge) in cases {
        let decision = decide(&input);

        assert_eq!(decision.replicas, replicas, "{input:?}");
        assert_eq!(decision.reason.as_str(), reason, "{input:?}");
        assert_eq!(decision.has_surge, has_surge, "{input:?}");
    }
}

#[test]
fn lost_pods_are_replaced_while_needed_and_never_kept_frozen() {
    let losing = |pods| {
        freezable().requested(pods).awaited().with(|input| {
            input.workload.can_surge = true;
            input.workload.lost_pods = pods;
            input.lost_pods_max = pods;
        })
    };
    let replacing = |pods| {
        let input = losing(pods).requested(pods + 1);
        input.with(|input| input.was_replacing = true)
    };
    let recovered = |pods| replacing(pods).with(|input| input.workload.lost_pods = 0);
    let without_surge = losing(1).with(|input| input.workload.can_surge = false);

    for (input, replicas, reason) in [
        (losing(1), 2, "replacement"),
        (replacing(1), 2, "replacement"),
        (recovered(1), 1, "replacement"),
        // The owner has more replicas than a call would start.
        (losing(3), 4, "replacement"),
        (replacing(3), 4, "replacement"),
        (recovered(3), 3, "replacement"),
        // An idle function gives up the extra replica, and then all others.
        (replacing(1).unawaited().called(300), 1, "replacement"),
        (losing(1).unawaited().called(300), 0, "idle"),
        (without_surge.unawaited().called(0), 1, "call"),
        (without_surge.unawaited().called(300), 0, "idle"),
    ] {
        let decision = decide(&input);

        assert_eq!(decision.replicas, replicas, "{input:?}");
        assert_eq!(decision.reason.as_str(), reason, "{input:?}");
    }
}
