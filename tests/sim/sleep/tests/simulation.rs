//! The simulation finds planted bugs, and a seed reproduces its run.

use std::collections::BTreeSet;

use slimfaas_model::scaling::group::RunMode;
use slimfaas_sleep_sim::{
    ClusterLimit, GroupSituation, SleepBug, measure_sleep, overtake_apply, run,
};

/// Maximum number of seeds per bug; the search stops at the first violation.
const SEEDS: u64 = 200;

#[track_caller]
fn check(bug: SleepBug, expected: &str) {
    check_in(None, bug, expected);
}

#[track_caller]
fn check_in(situation: Option<GroupSituation>, bug: SleepBug, expected: &str) {
    for seed in (1..=SEEDS).filter(|seed| GroupSituation::of_seed(*seed) == situation) {
        if let Some(violation) = run(seed, Some(bug)).violation {
            assert_eq!(violation.invariant, expected, "seed {seed}: {violation:?}");
            assert_eq!(
                run(seed, None).violation,
                None,
                "seed {seed} without the bug"
            );
            return;
        }
    }
    panic!("{SEEDS} seeds did not find {bug:?}");
}

#[test]
fn finds_a_start_that_does_not_wait_for_the_stop() {
    check(SleepBug::HiddenTerminations, "overlap");
}

#[test]
fn finds_a_record_that_a_release_deletes() {
    check(SleepBug::PrunedRecords, "declared");
}

#[test]
fn finds_a_stop_during_a_connection() {
    check(SleepBug::UncountedConnections, "in_use");
}

#[test]
fn finds_a_cron_job_that_is_never_suspended() {
    check(SleepBug::IgnoredSuspensions, "idle");
}

#[test]
fn finds_a_wake_that_starts_a_missed_run() {
    check(SleepBug::IgnoredSkips, "missed_runs");
}

#[test]
fn finds_a_daily_job_that_does_not_wake_its_group() {
    check(SleepBug::HiddenJobs, "daily_runs");
}

#[test]
fn finds_a_record_that_outlives_its_group() {
    check(SleepBug::IgnoredDeletions, "leftovers");
}

#[test]
fn finds_time_awake_without_a_cause() {
    check_in(
        Some(GroupSituation::Held),
        SleepBug::UnsampledTime,
        "explained",
    );
}

#[test]
fn finds_a_view_that_promises_a_wake_during_off() {
    check(SleepBug::UnmentionedSchedule, "explained");
}

#[test]
fn finds_a_stop_of_a_busy_member() {
    check_in(Some(GroupSituation::Busy), SleepBug::UnreportedWork, "busy");
}

#[test]
fn finds_work_that_prevents_sleep_for_ever() {
    check_in(Some(GroupSituation::Spinning), SleepBug::WorkAsUse, "busy");
}

#[test]
fn finds_a_stop_of_a_cluster_without_consent() {
    check_in(
        Some(GroupSituation::PossibleCluster),
        SleepBug::ForgedConsent,
        "consent",
    );
}

#[test]
fn finds_a_stop_of_an_exclusive_claim_without_consent() {
    check_in(
        Some(GroupSituation::ExclusiveClaim),
        SleepBug::ForgedConsent,
        "consent",
    );
}

#[test]
fn finds_a_restart_that_forgets_a_failed_rollout() {
    check_in(
        Some(GroupSituation::FailedRollout),
        SleepBug::VolatileState,
        "restart",
    );
}

#[test]
fn finds_a_restart_that_forgets_a_hold() {
    check_in(
        Some(GroupSituation::Held),
        SleepBug::VolatileState,
        "restart",
    );
}

#[test]
fn finds_a_restart_that_forgets_a_request_for_sleep() {
    check_in(
        Some(GroupSituation::RequestedSleep),
        SleepBug::VolatileState,
        "restart",
    );
}

#[test]
fn a_seed_reproduces_its_run() {
    let outcomes = [1, 2, 3].map(|seed| run(seed, None));

    assert_eq!(outcomes, [1, 2, 3].map(|seed| run(seed, None)));
    assert_ne!(outcomes[0].fingerprint, outcomes[1].fingerprint);
}

#[test]
fn a_schedule_and_a_person_stop_and_start_a_group_on_every_cluster() {
    use ClusterLimit::{IpTarget, Istio, Linkerd, NoAgents, UdpPort};

    for limit in [NoAgents, Istio, Linkerd, IpTarget, UdpPort] {
        // A seed whose GitOps tool undoes each stop follows no calendar.
        let (seed, outcome) = (1..=10 * SEEDS)
            .filter(|seed| ClusterLimit::of_seed(*seed) == Some(limit))
            .map(|seed| (seed, run(seed, None)))
            .find(|(_, outcome)| outcome.counts.contains_key("limited clusters"))
            .expect("a seed with this limit");
        assert_eq!(outcome.violation, None, "seed {seed}: {limit:?}");
    }
}

#[test]
fn a_wake_does_not_override_the_zeros_of_an_apply_that_it_overtakes() {
    let mut overtaken = BTreeSet::new();
    for seed in 1..=SEEDS {
        match overtake_apply(seed) {
            Ok(names) => overtaken.extend(names),
            Err(violation) => panic!("seed {seed}: {violation:?}"),
        }
    }

    let all = [
        "broker", "cache", "cluster", "database", "report", "scaler", "worker",
    ];
    assert_eq!(overtaken, all.into());
}

#[test]
fn a_dry_run_predicts_the_time_asleep_and_writes_nothing() {
    let mut compared = 0;
    // These seeds have neither a calendar nor a situation. Every fourth has operators.
    for seed in [1, 2, 4, 6, 8, 12] {
        let [real, dry] =
            [RunMode::Real, RunMode::Dry].map(|mode| measure_sleep(seed, mode).unwrap());
        let (Some(real), Some(dry)) = (real, dry) else {
            continue;
        };

        let both = format!("seed {seed}: {real:?} against {dry:?}");
        assert!(dry.written_resources.is_empty(), "{both}");
        assert!(real.asleep > 15 * 60_000, "{both}");
        assert!(
            dry.asleep.abs_diff(real.asleep) < real.asleep / 10,
            "{both}"
        );
        assert_eq!(dry.wakes, 1, "{both}");
        compared += 1;
    }
    assert!(compared >= 3);
}
