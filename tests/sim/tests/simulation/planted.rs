//! Planted bugs are found within a few seeds. This shows that the simulation can find anything at
//! all.

use slimfaas_sim::faults::{Fault, Scenario};
use slimfaas_sim::planted::Planted;
use slimfaas_sim::run::{Options, run};

/// Maximum number of seeds per bug; the search stops at the first violation.
const SEEDS: u64 = 50;

/// Runs seeds until an invariant is violated, which must be one of `expected`.
#[track_caller]
fn check(planted: Planted, kinds: &[Fault], expected: &[&str]) {
    check_with(0, planted, kinds, expected);
}

#[track_caller]
fn check_with(keyed: usize, planted: Planted, kinds: &[Fault], expected: &[&str]) {
    let scenario = Scenario {
        size: 3,
        kinds: kinds.to_vec(),
        every_ms: 400,
    };

    for seed in 1..=SEEDS {
        let with_bug = run(seed, options(keyed, &scenario, Some(planted)));
        let Some((invariant, problem)) = with_bug.violation else {
            continue;
        };

        let without_bug = run(seed, options(keyed, &scenario, None));
        assert_eq!(
            without_bug.violation, None,
            "seed {seed} is sound without the bug"
        );
        assert!(
            expected.contains(&invariant),
            "seed {seed}: {invariant}: {problem}"
        );
        return;
    }
    panic!("{SEEDS} seeds did not find {planted:?}");
}

fn options(keyed: usize, scenario: &Scenario, planted: Option<Planted>) -> Options {
    Options {
        steps: 8000,
        keyed,
        planted,
        scenario: Some(scenario.clone()),
        output: None,
    }
}

#[test]
fn disks_that_acknowledge_syncs_without_keeping_anything_are_found() {
    check(
        Planted::LyingDisks,
        &[Fault::Kill],
        &[
            "lost",
            "kept",
            "leaders",
            "logs",
            "progress",
            "completed",
            "problems",
        ],
    );
}

#[test]
fn disks_that_go_back_in_time_are_found() {
    check(
        Planted::OldDisks,
        &[Fault::Kill, Fault::KillLeader],
        &["lost", "kept", "leaders", "logs", "completed", "problems"],
    );
}

#[test]
fn a_network_that_invents_answers_is_found() {
    let kinds = [Fault::FlakyNetwork, Fault::Partition, Fault::KillLeader];
    check(
        Planted::InventedAnswers,
        &kinds,
        &[
            "lost",
            "kept",
            "logs",
            "attempts",
            "completed",
            "progress",
            "problems",
        ],
    );
}

#[test]
fn deliveries_that_are_made_twice_are_found() {
    check(Planted::RepeatedEffects, &[Fault::Replicas], &["attempts"]);
}

#[test]
fn runs_that_are_started_twice_are_found() {
    check(Planted::ForgetfulCluster, &[Fault::ApiServer], &["runs"]);
}

#[test]
fn voters_that_shrink_with_an_orderly_stop_are_found() {
    check(
        Planted::LeavingStops,
        &[Fault::StopAll],
        &["lost", "kept", "progress", "problems"],
    );
}

#[test]
fn each_broken_guarantee_of_durable_calls_is_found() {
    for (planted, expected) in [
        (Planted::ShortLivedKeys, "once"),
        (Planted::ResurrectedCalls, "result"),
        (Planted::IgnoredOrder, "order"),
        (Planted::IgnoredDelays, "early"),
    ] {
        check_with(8, planted, &[Fault::Kill], &[expected]);
    }
}

#[test]
fn eviction_without_the_consent_of_the_owner_is_found() {
    check(
        Planted::UnwantedEviction,
        &[Fault::FailingFunction],
        &["kept"],
    );
}

#[test]
fn keys_of_cancelled_calls_are_found() {
    check(
        Planted::CancelledAsDone,
        &[Fault::FailingFunction],
        &["discarded"],
    );
}

#[test]
fn first_attempts_that_wait_beside_free_slots_are_found() {
    check(Planted::Slowdown, &[Fault::FailingFunction], &["waiting"]);
}
