use std::sync::{Arc, LazyLock};

use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::queue::wait::WaitReason;
use slimfaas_model::scaling::workload::WorkloadState;
use slimfaas_model::spec::Dependency;
use slimfaas_model::status::FunctionState::{Asleep, Attention, Awake, Starting};
use slimfaas_registry::decision::Blocker;
use slimfaas_registry::{FunctionReport, Registry};

use super::*;

const NOW: u64 = 1_000_000_000;

static SPEC: LazyLock<FunctionSpec> = LazyLock::new(FunctionSpec::default);

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn decision(replicas: u32, reason: Reason) -> Decision {
    Decision {
        replicas,
        reason,
        idle_timeout: secs(300),
        ..Decision::default()
    }
}

fn blocked(name: &str, kind: BlockerKind) -> Decision {
    let dependency = Dependency::Workload(name.to_owned());
    let blocker = Blocker { dependency, kind };
    decision(0, Reason::BlockedByDependency(blocker))
}

/// Returns a function that has had these replicas for 14 minutes, just after `decision`.
fn function(requested: u32, ready: u32, decision: &Decision) -> ExplainInput<'_> {
    ExplainInput {
        now: NOW,
        name: "web",
        spec: &SPEC,
        problems: &[],
        replicas_requested: requested,
        replicas_ready: ready,
        decision: Some(decision),
        unchanged_for: Some(secs(14 * 60)),
        missing_dependency: None,
        refused: None,
        is_draining: false,
        failure: None,
        start_step: None,
        reasons: None,
        has_obstacle: false,
        rollout: Rollout::Complete,
        wake: NextWake::default(),
        last_failure: None,
        frozen: None,
        has_recurring_probe: false,
        stop_blocker: None,
        waiting: 0,
        queue: QueueSummary::default(),
    }
}

#[track_caller]
fn check(input: &ExplainInput<'_>, state: FunctionState, text: &str) {
    let explanation = explain(input);

    assert_eq!(explanation.text, text, "{input:?}");
    assert_eq!(explanation.state, state, "{input:?}");
}

fn reasons(text: &str) -> Option<ReasonSummary> {
    Some(ReasonSummary {
        text: text.to_owned(),
        ..ReasonSummary::default()
    })
}

#[test]
fn names_the_autoscaler_that_has_stopped_a_member() {
    let stopped = decision(0, Reason::StoppedByAutoscaler);

    let text = "Stopped because an autoscaler such as KEDA keeps it at zero. Only that autoscaler \
                starts it.";
    check(&function(0, 0, &stopped), Asleep, text);
}

#[test]
fn says_why_it_sleeps() {
    let idle = decision(0, Reason::Idle);
    let mut input = function(0, 0, &idle);
    let text = "Asleep for 14 min. Wakes on the next request.";
    check(&input, Asleep, text);

    input.unchanged_for = Some(secs(9));
    let text = "Just fell asleep. Wakes on the next request.";
    check(&input, Asleep, text);

    input.wake.has_failed = true;
    input.last_failure = Some("OOMKilled.");
    let text = "Just fell asleep. Its last start failed, and the next request tries again. The \
                cause was: OOMKilled.";
    check(&input, Asleep, text);

    let by_hand = Decision {
        ability: SleepAbility::Scheduled,
        ..idle.clone()
    };
    input.decision = Some(&by_hand);
    assert!(!explain(&input).text.contains("request"));

    let mut found = function(0, 0, &idle);
    found.unchanged_for = None;
    check(&found, Asleep, "Asleep. Wakes on the next request.");

    let mut paused = function(0, 0, &idle);
    paused.queue.waits = vec![(WaitReason::Paused, 12)];
    let text = "Asleep for 14 min. Wakes on the next request. 12 queued calls wait because the queue \
                is paused; run `slimfaas queue resume web`.";
    check(&paused, Asleep, text);
}

#[tokio::test(start_paused = true)]
async fn promises_a_wake_only_to_the_callers_that_network_policies_admit() {
    let admitted = "Wakes on the next request that the NetworkPolicies admit.";
    for (has_network_policies, expected) in
        [(false, "Wakes on the next request."), (true, admitted)]
    {
        let registry = Registry::new("slimfaas");
        registry.put(FunctionReport {
            id: FunctionId::new("shop", "web"),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                wakes_on_service: true,
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested: 0,
            autoscaler: None,
            workload: WorkloadState {
                has_network_policies,
                ..WorkloadState::default()
            },
            pods: Vec::new(),
        });

        let web = Arc::clone(&registry.view().functions()[0]);
        assert_eq!(NextWake::of(&web).to_string(), expected);
    }
}

#[test]
fn says_why_it_is_up_without_a_reason_of_its_own() {
    let idle = decision(0, Reason::Idle);
    let text = "Not needed any more; stops as soon as all gateways agree.";
    check(&function(1, 1, &idle), Awake, text);

    let web = FunctionId::new("shop", "web");
    let member = decision(1, Reason::MemberUp(web));
    let text = "Up because web keeps its group awake.";
    check(&function(1, 1, &member), Awake, text);

    let mut unscaled = function(1, 1, &idle);
    unscaled.decision = None;
    check(&unscaled, Awake, "Up. This gateway does not scale it.");
}

#[test]
fn an_obstacle_needs_attention_and_is_named_once() {
    let obstacle = decision(1, Reason::ServiceObstacle);
    let text = "It cannot sleep when idle: a policy blocks the gateways.";
    let mut input = function(1, 1, &obstacle);
    input.reasons = reasons(text);
    input.has_obstacle = true;

    check(&input, Attention, text);
}

#[test]
fn says_what_a_start_waits_for() {
    let wake = decision(1, Reason::WaitingRequests);
    let mut asleep = function(0, 0, &wake);
    asleep.waiting = 1;
    let text = "About to start because a request waits for it.";
    check(&asleep, Starting, text);

    let mut starting = function(1, 0, &wake);
    starting.unchanged_for = Some(secs(3));
    starting.start_step = Some("its process does not answer yet");
    let text = "Starting for a few seconds because a request waits for it: its process does not \
                answer yet.";
    check(&starting, Starting, text);

    starting.reasons = Some(ReasonSummary {
        cause: Some("it was called".to_owned()),
        ..ReasonSummary::default()
    });
    let text = "Starting for a few seconds because it was called: its process does not answer yet.";
    check(&starting, Starting, text);

    let text = "1 of 4 replicas are ready, the others start.";
    check(&function(4, 1, &wake), Starting, text);

    let by_database = blocked("catalog-db", BlockerKind::Other);
    let mut waiting = function(0, 0, &by_database);
    waiting.waiting = 2;
    let text = "Waits for catalog-db, which is not ready. 2 requests wait.";
    check(&waiting, Starting, text);

    let paused = StartFailure::new(FailureSeverity::Broken, "Stopped", "catalog-db is paused");
    let text = "Waits for a dependency: catalog-db is paused. 2 requests wait.";
    check(&failing(&waiting, &paused, 1), Starting, text);

    let unschedulable = decision(2, Reason::Unschedulable);
    let text = "Waits for a node with room for a new pod.";
    check(&function(2, 1, &unschedulable), Starting, text);
}

fn failing<'a>(input: &ExplainInput<'a>, cause: &'a StartFailure, age: u64) -> ExplainInput<'a> {
    let lasts = secs(age);
    ExplainInput {
        failure: Some(Failure { cause, lasts }),
        ..input.clone()
    }
}

#[test]
fn a_failed_start_needs_attention_after_a_while() {
    let wake = decision(1, Reason::WaitingRequests);
    let starting = function(1, 0, &wake);

    let broken = StartFailure::new(FailureSeverity::Broken, "ErrImagePull", "not found");
    let text = "Starting for 14 min because a request waits for it. Not ready yet: \
                ErrImagePull: not found.";
    check(&failing(&starting, &broken, 4), Starting, text);
    let text = "Cannot start for a few seconds: ErrImagePull: not found.";
    check(&failing(&starting, &broken, 5), Attention, text);

    let partly_ready = function(3, 2, &wake);
    let text = "Only 2 of 3 replicas ready for 11 min: ErrImagePull: not found.";
    check(&failing(&partly_ready, &broken, 660), Attention, text);

    let ready = function(1, 1, &wake);
    let text = "A replica is not ready for 11 min: ErrImagePull: not found.";
    check(&failing(&ready, &broken, 660), Attention, text);

    let crash = StartFailure::new(FailureSeverity::CrashLoop, "Error", "exit code 1");
    let text = "Cannot start for 1 min: Error: exit code 1. See `slimfaas logs web`.";
    check(&failing(&starting, &crash, 60), Attention, text);

    let slow = StartFailure::new(FailureSeverity::Slow, "Unhealthy", "probe failed");
    let text = "Starting for 14 min because a request waits for it. Not ready yet: \
                Unhealthy: probe failed.";
    check(&failing(&starting, &slow, 59), Starting, text);
    let text = "Not ready for 1 min: Unhealthy: probe failed.";
    check(&failing(&starting, &slow, 60), Attention, text);
}

#[test]
fn a_new_node_needs_attention_only_when_it_is_overdue() {
    let wake = decision(1, Reason::WaitingRequests);
    let starting = function(1, 0, &wake);
    let node = StartFailure::new(FailureSeverity::AwaitsNode, "Nominated", "a machine");

    let text = "Starting for 14 min because a request waits for it. Not ready yet: \
                Nominated: a machine.";
    check(&failing(&starting, &node, 299), Starting, text);
    let text = "Not ready for 5 min: Nominated: a machine.";
    check(&failing(&starting, &node, 300), Attention, text);
}

#[test]
fn says_that_a_scheduled_start_awaits_its_turn() {
    let postponed = decision(0, Reason::AwaitsTurn);
    let text = "Awaits its turn, since schedules start a few workloads at a time.";
    check(&function(0, 0, &postponed), Starting, text);
}

#[test]
fn says_what_is_wrong_and_what_to_check() {
    let by_typo = blocked("catalgo", BlockerKind::Unknown);
    let mut waiting = function(0, 0, &by_typo);
    waiting.waiting = 1;
    let text = "Cannot start: it depends on catalgo, which does not exist. Check \
                SlimFaas/DependsOn. 1 request waits.";
    check(&waiting, Attention, text);

    let wake = decision(1, Reason::WaitingRequests);
    let mut refused = function(0, 0, &wake);
    refused.refused = Some("deployments.apps is forbidden");
    let text = "Cannot be scaled: deployments.apps is forbidden.";
    check(&refused, Attention, text);
}

#[test]
fn required_action_comes_first() {
    let idle = decision(0, Reason::Idle);
    let asleep = "Asleep for 14 min. Wakes on the next request.";
    let annotation = [Problem::new(
        "SlimFaas/ReplicasMin",
        "\"two\" is not a number",
    )];
    let hint = [Problem::new("containerPort", "\"two\" is not a number")];

    let mut input = function(0, 0, &idle);
    input.queue.dead = 3;
    let text = format!(
        "3 dead letters, which `slimfaas queue dead-letters web` lists: replay or delete. {asleep}"
    );
    check(&input, Attention, &text);

    input.queue.dead = 0;
    input.problems = &annotation;
    let text = format!("Check SlimFaas/ReplicasMin: \"two\" is not a number. {asleep}");
    check(&input, Attention, &text);

    let several = ["A", "B", "C"].map(|name| Problem::new(format!("SlimFaas/{name}"), "unknown"));
    input.problems = &several;
    let text = format!(
        "Check SlimFaas/A: unknown. Check SlimFaas/B: unknown. It has 1 further problem. {asleep}"
    );
    check(&input, Attention, &text);

    input.problems = &hint;
    check(&input, Asleep, asleep);
}

#[test]
fn times_are_those_of_the_state() {
    let decision = decision(1, Reason::Call);
    let mut input = function(1, 1, &decision);
    input.unchanged_for = Some(secs(40));
    input.reasons = Some(ReasonSummary {
        sleeps_in: Some(secs(240)),
        ..ReasonSummary::default()
    });

    let awake = explain(&input);
    assert_eq!(awake.since, Some(NOW - 40_000));
    assert_eq!(awake.until, Some(NOW + 240_000));

    let cause = StartFailure::new(FailureSeverity::Broken, "Error", "");
    let failed = explain(&failing(&input, &cause, 20));
    assert_eq!(failed.since, Some(NOW - 20_000));

    input.replicas_requested = 0;
    input.replicas_ready = 0;
    let asleep = explain(&input);
    assert_eq!(asleep.since, Some(NOW - 40_000));
    assert_eq!(asleep.until, None);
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

fn demand_text(calls_per_minute: u32, call_millis: u32, reason: DemandReason) -> String {
    demanded(&DemandSummary {
        reason,
        calls_per_minute,
        call_millis: Some(call_millis),
        slots_per_replica: 4,
    })
}

#[test]
fn an_assumed_duration_is_not_given_as_measured() {
    let text = demanded(&DemandSummary {
        reason: DemandReason::Load,
        calls_per_minute: 20,
        call_millis: None,
        slots_per_replica: 4,
    });

    assert_eq!(
        text,
        "it gets 20 requests/min of unknown duration, and a replica is expected to serve 4 at once"
    );
}

#[test]
fn names_the_replica_limit_instead_of_advising_more_replicas() {
    let busy = decision(3, Reason::Busy);
    let mut input = function(3, 3, &busy);
    input.queue.waits = vec![(WaitReason::ConcurrencyLimit, 2)];
    assert!(explain(&input).text.contains("add replicas"));

    input.queue.reached_replica_max = Some(3);
    let text = explain(&input).text;
    assert!(text.contains("its ReplicaMax of 3"), "{text}");
    assert!(!text.contains("add replicas"), "{text}");
}

#[test]
fn demand_is_explained_by_what_was_measured() {
    assert_eq!(
        demand_text(1200, 500, DemandReason::Load),
        "it gets 20 requests/s of 500 ms, and a replica serves 4 at once",
    );
    assert_eq!(
        demand_text(59, 2345, DemandReason::Waiting),
        "it gets 59 requests/min of 2.3 s, and a replica serves 4 at once; more, because requests \
         wait"
    );
    assert_eq!(
        demand_text(0, 90_000, DemandReason::Hold),
        "it gets 0 requests/min of 90 s, and a replica serves 4 at once; it needed more in the \
         last minutes"
    );
}

#[test]
fn says_that_it_is_frozen_or_why_not() {
    let frozen = Decision {
        may_freeze: MayFreeze::Yes,
        ..decision(1, Reason::Frozen)
    };
    let mut idle = function(1, 1, &frozen);
    idle.frozen = Some(FrozenPods::default());
    let text = "Not in use. Its pods are frozen as soon as they are quiet.";
    check(&idle, Awake, text);

    idle.frozen = Some(FrozenPods {
        frozen: 1,
        ..FrozenPods::default()
    });
    idle.reasons = Some(ReasonSummary {
        stops_in: Some(secs(7300)),
        ..ReasonSummary::default()
    });
    let text = "Frozen with its memory. Answers the next request within milliseconds. Stops in 2 h \
                unless called.";
    check(&idle, Asleep, text);

    idle.has_recurring_probe = true;
    let thaws = "Each readiness or liveness probe thaws it briefly, so its timers still fire.";
    check(&idle, Asleep, &format!("{text} {thaws}"));

    let call = decision(1, Reason::Call);
    let mut unfit = function(1, 1, &call);
    unfit.reasons = reasons("Last request a few seconds ago. Sleeps in 5 min unless called.");
    unfit.frozen = Some(FrozenPods {
        obstacle: Some("it uses devices".to_owned()),
        ..FrozenPods::default()
    });
    let text = "Last request a few seconds ago. Sleeps in 5 min unless called. Its pods are not \
                frozen when idle: it uses devices.";
    check(&unfit, Awake, text);
}

#[test]
fn an_idle_function_that_waits_for_its_agent_needs_attention() {
    let silent = StopBlocker::AgentSilent("node-2".to_owned());
    let obstacle = decision(1, Reason::ServiceObstacle);
    let mut idle = function(1, 1, &obstacle);
    idle.stop_blocker = Some(&silent);
    idle.reasons = reasons("It cannot sleep when idle.");

    let text = "Check the node agents. It cannot sleep when idle.";
    check(&idle, Attention, text);

    let call = decision(1, Reason::Call);
    let mut used = function(1, 1, &call);
    used.stop_blocker = Some(&silent);
    assert_eq!(explain(&used).state, Awake);
}

#[test]
fn says_that_a_scale_down_waits() {
    let fewer = decision(1, Reason::Busy);
    let mut input = function(3, 3, &fewer);
    input.reasons = reasons("Busy: 1 request in flight.");
    input.is_draining = true;

    let text = "Busy: 1 request in flight. A scale-down waits for calls to end.";
    check(&input, Awake, text);
}

#[test]
fn a_summary_changes_with_neither_time_nor_traffic() {
    let busy = decision(1, Reason::Busy);
    let mut input = function(1, 1, &busy);
    input.reasons = reasons("Sleeps after 5 min without use.");
    input.queue.dead = 7;
    assert_eq!(summarize(&input).text, "Sleeps after 5 min without use.");

    let idle = decision(0, Reason::Idle);
    let asleep = summarize(&function(0, 0, &idle));
    assert_eq!(asleep.text, "Asleep. Wakes on the next request.");
}

#[test]
fn a_failed_rollout_stays_visible_during_sleep() {
    let idle = decision(0, Reason::Idle);
    let mut input = function(0, 0, &idle);
    input.rollout = Rollout::Failed;

    let explanation = explain(&input);

    assert_eq!(explanation.state, Attention);
    assert!(explanation.text.starts_with("Its last rollout has failed"));
}

#[test]
fn a_dry_run_names_the_reason_that_lasts() {
    let mut planned = decision(1, Reason::Rollout);
    planned.reasons = vec![
        crate::reasons::starts_group(Reason::Rollout, ReasonTerm::Left(secs(20))),
        crate::reasons::keeps_workload(Reason::HarmfulStop, ReasonTerm::Indefinite),
    ];
    let dry = planned.without_effects(1);

    let text = "Dry run: it would keep its pods because it is not safe to stop.";
    check(&function(1, 1, &dry), Awake, text);
}

#[test]
fn a_hold_counts_down_through_its_last_minute() {
    for (left_secs, expected) in [
        (10_799, "3 h"),
        (60, "1 min"),
        (45, "40 s"),
        (9, "few seconds"),
    ] {
        let end_millis = i64::try_from(NOW + left_secs * 1000).unwrap();
        let calendar = CalendarState {
            mode: WakeMode::Held,
            until: chrono::DateTime::from_timestamp_millis(end_millis),
        };

        let text = describe_calendar(calendar, "web", NOW).unwrap();

        let start = format!("Held awake for another {expected};");
        assert!(text.starts_with(&start), "{text}");
    }
}

#[test]
fn names_the_mode_of_the_present_period() {
    for (mode, name) in [(WakeMode::Off, "Off by"), (WakeMode::OnClick, "OnClick by")] {
        let text = describe_calendar(CalendarState { mode, until: None }, "web", NOW).unwrap();
        assert!(text.starts_with(name), "{text}");
    }
}
