use std::sync::LazyLock;

use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::Dependency;
use slimfaas_registry::decision::Blocker;

use super::*;

const NOW: u64 = 1_000_000_000;

static SPEC: LazyLock<FunctionSpec> = LazyLock::new(FunctionSpec::default);

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn decision(replicas: u32, reason: Reason, needed_for: Option<u64>) -> Decision {
    Decision {
        replicas,
        reason,
        needed_for: needed_for.map(secs),
        idle_timeout: secs(300),
        ..Decision::default()
    }
}

/// The sentence about a function with these replicas, (requested, ready), after `change`.
#[track_caller]
fn check<'a>(
    (requested, ready): (u32, u32),
    decision: &'a Decision,
    change: impl FnOnce(&mut ExplainInput<'a>),
    (state, text): (FunctionState, &str),
) {
    let mut explained = ExplainInput {
        now: NOW,
        spec: &SPEC,
        problems: &[],
        replicas_requested: requested,
        replicas_ready: ready,
        decision: Some((decision, secs(0))),
        unchanged_for: Some(secs(14 * 60)),
        scaled_by_others: false,
        refused: None,
        failure: None,
        start_step: None,
        last_call: None,
        frozen: None,
        in_flight: 0,
        direct: DirectConnections::default(),
        service_obstacle: None,
        waiting: 0,
        queue: QueueSummary::default(),
    };
    change(&mut explained);
    let explanation = explain(&explained);
    assert_eq!(
        (explanation.state, &*explanation.text),
        (state, text),
        "{explained:?}"
    );
}

fn called(secs_ago: u64, by: Option<&'static str>) -> Option<LastCall<'static>> {
    Some(LastCall {
        age: secs(secs_ago),
        by,
    })
}

#[test]
fn says_why_it_sleeps() {
    use FunctionState::Asleep;
    let idle = decision(0, Reason::Idle, None);
    check(
        (0, 0),
        &idle,
        |_| {},
        (Asleep, "Asleep for 14 min. Wakes on the next request."),
    );
    let after = "Asleep for 14 min, after 5 min without a request. Wakes on the next request.";
    check(
        (0, 0),
        &idle,
        |f| f.last_call = called(1200, None),
        (Asleep, after),
    );
    check(
        (0, 0),
        &idle,
        |f| f.unchanged_for = None,
        (Asleep, "Asleep. Wakes on the next request."),
    );
    check(
        (0, 0),
        &idle,
        |f| f.scaled_by_others = true,
        (
            Asleep,
            "Stopped by another client 14 min ago. Wakes on the next request.",
        ),
    );
    check(
        (0, 0),
        &idle,
        |f| {
            f.queue = QueueSummary {
                pending: 12,
                dead: 0,
                paused: true,
            }
        },
        (
            Asleep,
            "Asleep for 14 min. 12 queued requests wait: the queue is paused.",
        ),
    );
}

#[test]
fn says_why_it_is_up() {
    use FunctionState::Awake;
    let front = || FunctionId::new("shop", "front");
    let call = decision(1, Reason::Call, Some(300));
    let busy = "Busy: 5 requests in flight, 2 more wait for a slot.";
    check(
        (1, 1),
        &call,
        |f| (f.in_flight, f.waiting) = (5, 2),
        (Awake, busy),
    );
    let direct = || DirectConnections {
        open: 2,
        is_unknown: false,
        callers: vec!["shop/web".into(), "shop/cron".into()],
    };
    check(
        (1, 1),
        &call,
        |f| f.direct = direct(),
        (
            Awake,
            "In use: 2 direct connections open, from shop/web, shop/cron.",
        ),
    );
    check(
        (1, 1),
        &call,
        // The decision was made at the first of many calls.
        |f| {
            f.decision = Some((&call, secs(250)));
            f.last_call = called(180, Some("monitoring/prober"));
        },
        (
            Awake,
            "Last request 3 min ago, by monitoring/prober. Sleeps in 2 min unless called.",
        ),
    );
    for (reason, text) in [
        (
            Reason::Schedule,
            "Up because its schedule woke it. Sleeps in 1 min unless called.",
        ),
        (
            Reason::DependentWaiting(front()),
            "Up because shop/front depends on it and is in use.",
        ),
        (
            Reason::DependentCalled(front()),
            "Up because shop/front depends on it and was called. Sleeps in 1 min unless called.",
        ),
        (
            Reason::AnyCalled,
            "Up because some function was called, and it wakes with any. Sleeps in 1 min unless called.",
        ),
        (
            Reason::NeverCalled,
            "Up because it has not been called yet. Sleeps in 1 min unless called.",
        ),
        (
            Reason::FoundRunning,
            "Was up when this gateway discovered it; no request since then. Sleeps in 1 min unless called.",
        ),
    ] {
        check(
            (1, 1),
            &decision(1, reason, Some(60)),
            |_| {},
            (Awake, text),
        );
    }
    let minimum = FunctionSpec {
        replicas_min: 1,
        ..FunctionSpec::default()
    };
    let kept = decision(1, Reason::ReplicasMin, None);
    check(
        (1, 1),
        &kept,
        |f| f.spec = &minimum,
        (Awake, "Always up: SlimFaas/ReplicasMin is 1."),
    );
    let back = "Last request 3 min ago. Goes back to 1 replica in 2 min unless called.";
    check(
        (2, 2),
        &decision(2, Reason::Call, Some(120)),
        |f| (f.spec, f.last_call) = (&minimum, called(180, None)),
        (Awake, back),
    );
    check(
        (1, 1),
        &decision(0, Reason::Idle, None),
        |_| {},
        (
            Awake,
            "Not needed any more; stops as soon as all gateways agree.",
        ),
    );
    check(
        (1, 1),
        &kept,
        |f| f.decision = None,
        (Awake, "Up. This gateway does not scale it."),
    );
}

#[test]
fn time_to_sleep_excludes_the_deadline_of_a_finished_start() {
    for (reason, text) in [
        (
            Reason::WaitingRequests,
            "Was called. Sleeps in 5 min unless called.",
        ),
        (
            Reason::Schedule,
            "Up because its schedule woke it. Sleeps in 5 min unless called.",
        ),
        (
            Reason::RecentStart,
            "Up: it was woken or scaled up recently. Sleeps in 5 min unless called.",
        ),
        // Only a forecast can outlast the inactivity timeout.
        (
            Reason::ExpectedCall,
            "Up because a request usually comes at this time. Sleeps in 15 min unless called.",
        ),
    ] {
        check(
            (1, 1),
            &decision(1, reason, Some(600 + 300)),
            |_| {},
            (FunctionState::Awake, text),
        );
    }
}

#[test]
fn says_what_a_start_waits_for() {
    use FunctionState::Starting;
    let wake = decision(1, Reason::WaitingRequests, Some(300));
    check(
        (0, 0),
        &wake,
        |f| f.waiting = 1,
        (Starting, "About to start because a request waits for it."),
    );
    check(
        (1, 0),
        &wake,
        |f| {
            (f.unchanged_for, f.start_step) =
                (Some(secs(3)), Some("its process does not answer yet"))
        },
        (
            Starting,
            "Starting for a few seconds because a request waits for it: its process does not answer yet.",
        ),
    );
    check(
        (4, 1),
        &wake,
        |_| {},
        (Starting, "1 of 4 replicas are ready, the others start."),
    );
    let blocker = |kind| Blocker {
        dependency: Dependency::Workload("catalog-db".to_owned()),
        kind,
    };
    check(
        (0, 0),
        &decision(
            0,
            Reason::BlockedByDependency(blocker(BlockerKind::Other)),
            None,
        ),
        |f| f.waiting = 2,
        (
            Starting,
            "Waits for catalog-db, which is not ready. 2 requests wait.",
        ),
    );
    check(
        (2, 1),
        &decision(2, Reason::Unschedulable, None),
        |_| {},
        (Starting, "Waits for a node with room for a new pod."),
    );
}

#[test]
fn says_what_is_wrong_and_what_to_check() {
    use FunctionState::{Attention, Starting};
    let wake = decision(1, Reason::WaitingRequests, Some(300));
    let broken = StartFailure::new(FailureSeverity::Broken, "ErrImagePull", "not found");
    let slow = StartFailure::new(FailureSeverity::Slow, "Unhealthy", "probe failed");
    for (replicas, cause, lasts, expected) in [
        (
            (1, 0),
            &broken,
            4,
            (
                Starting,
                "Starting for 14 min because a request waits for it: ErrImagePull: not found.",
            ),
        ),
        (
            (1, 0),
            &broken,
            5,
            (
                Attention,
                "Cannot start for a few seconds: ErrImagePull: not found.",
            ),
        ),
        (
            (3, 2),
            &broken,
            660,
            (
                Attention,
                "Only 2 of 3 replicas ready for 11 min: ErrImagePull: not found.",
            ),
        ),
        (
            (1, 1),
            &broken,
            660,
            (
                Attention,
                "A replica is not ready for 11 min: ErrImagePull: not found.",
            ),
        ),
        (
            (1, 0),
            &slow,
            59,
            (
                Starting,
                "Starting for 14 min because a request waits for it: Unhealthy: probe failed.",
            ),
        ),
        (
            (1, 0),
            &slow,
            60,
            (Attention, "Not ready for 1 min: Unhealthy: probe failed."),
        ),
    ] {
        check(
            replicas,
            &wake,
            |f| {
                f.failure = Some(Failure {
                    cause,
                    lasts: secs(lasts),
                })
            },
            expected,
        );
    }
    let unknown = Blocker {
        dependency: Dependency::Workload("catalgo".to_owned()),
        kind: BlockerKind::Unknown,
    };
    check(
        (0, 0),
        &decision(0, Reason::BlockedByDependency(unknown), None),
        |f| f.waiting = 1,
        (
            Attention,
            "Cannot start: it depends on catalgo, which does not exist. Check SlimFaas/DependsOn. 1 request waits.",
        ),
    );
    check(
        (0, 0),
        &wake,
        |f| f.refused = Some("deployments.apps is forbidden"),
        (
            Attention,
            "Cannot be scaled: deployments.apps is forbidden.",
        ),
    );
}

#[test]
fn required_action_comes_first() {
    use FunctionState::{Asleep, Attention};
    let idle = decision(0, Reason::Idle, None);
    let dead = "3 dead letters: replay or delete. Asleep for 14 min. Wakes on the next request.";
    check((0, 0), &idle, |f| f.queue.dead = 3, (Attention, dead));
    let problem = |key: &str| [Problem::new(key, "\"two\" is not a number")];
    let (annotation, hint) = (problem("SlimFaas/ReplicasMin"), problem("containerPort"));
    let text = "Check SlimFaas/ReplicasMin: \"two\" is not a number. Asleep for 14 min. Wakes on the next request.";
    check(
        (0, 0),
        &idle,
        |f| f.problems = &annotation,
        (Attention, text),
    );
    check(
        (0, 0),
        &idle,
        |f| f.problems = &hint,
        (Asleep, "Asleep for 14 min. Wakes on the next request."),
    );
}

#[test]
fn times_are_those_of_the_state() {
    let cause = StartFailure::new(FailureSeverity::Broken, "Error", "");
    let spec = FunctionSpec::default();
    let decision = decision(1, Reason::Call, Some(300));
    let mut function = ExplainInput {
        now: NOW,
        spec: &spec,
        problems: &[],
        replicas_requested: 1,
        replicas_ready: 1,
        decision: Some((&decision, secs(100))),
        unchanged_for: Some(secs(40)),
        scaled_by_others: false,
        refused: None,
        failure: None,
        start_step: None,
        last_call: called(60, None),
        frozen: None,
        in_flight: 0,
        direct: DirectConnections::default(),
        service_obstacle: None,
        waiting: 0,
        queue: QueueSummary::default(),
    };
    let times = |function: &ExplainInput<'_>| {
        let Explanation { since, until, .. } = explain(function);
        (since, until)
    };
    assert_eq!(times(&function), (Some(NOW - 40_000), Some(NOW + 240_000)));
    function.failure = Some(Failure {
        cause: &cause,
        lasts: secs(20),
    });
    assert_eq!(times(&function).0, Some(NOW - 20_000));
    (
        function.replicas_requested,
        function.replicas_ready,
        function.failure,
    ) = (0, 0, None);
    assert_eq!(times(&function), (Some(NOW - 40_000), None));
}

#[test]
fn times_are_short() {
    for (time, expected) in [
        (0, "a few seconds"),
        (9, "a few seconds"),
        (47, "40 s"),
        (60, "1 min"),
        (3599, "59 min"),
        (3600, "1 h"),
        (47 * 3600, "47 h"),
        (5 * 86_400, "5 days"),
    ] {
        assert_eq!(span(secs(time)), expected);
    }
    for (time, expected) in [(0, "0 s"), (90, "90 s"), (300, "5 min"), (7200, "2 h")] {
        assert_eq!(exactly(secs(time)), expected);
    }
}

#[test]
fn demand_is_explained_by_what_was_measured() {
    let check = |calls_per_minute, call_millis, reason, expected: &str| {
        let demand = DemandSummary {
            reason,
            calls_per_minute,
            call_millis,
            slots_per_replica: 4,
        };
        assert_eq!(demanded(&demand), expected);
    };
    check(
        1200,
        500,
        DemandReason::Load,
        "it gets 20 requests/s of 500 ms, and a replica serves 4 at once",
    );
    check(
        59,
        2345,
        DemandReason::Waiting,
        "it gets 59 requests/min of 2.3 s, and a replica serves 4 at once; more, because requests wait",
    );
    check(
        0,
        90_000,
        DemandReason::Hold,
        "it gets 0 requests/min of 90 s, and a replica serves 4 at once; it needed more in the last minutes",
    );
}

#[test]
fn says_that_it_is_frozen_or_why_not() {
    let frozen = Decision {
        frozen_for: Some(secs(7300)),
        may_freeze: MayFreeze::Yes,
        ..decision(1, Reason::Frozen, None)
    };
    let pods = |frozen, obstacle: Option<&str>| {
        Some(FrozenPods {
            frozen,
            obstacle: obstacle.map(str::to_owned),
            ..FrozenPods::default()
        })
    };
    let text = "Frozen with its memory. Answers the next request within milliseconds. Stops in 2 h unless called.";
    check(
        (1, 1),
        &frozen,
        |f| f.frozen = pods(1, None),
        (FunctionState::Asleep, text),
    );
    let text = "Not in use. Its pods are frozen as soon as they are quiet.";
    check(
        (1, 1),
        &frozen,
        |f| f.frozen = pods(0, None),
        (FunctionState::Awake, text),
    );
    let call = decision(1, Reason::Call, Some(300));
    let text = "Last request a few seconds ago. Sleeps in 5 min unless called. Its pods are not frozen when idle: it uses \
                devices.";
    let change = |f: &mut ExplainInput<'_>| {
        f.frozen = pods(0, Some("it uses devices"));
        f.last_call = called(0, None);
    };
    check((1, 1), &call, change, (FunctionState::Awake, text));
}
