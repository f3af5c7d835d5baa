//! The simulation finds planted bugs, and a seed reproduces its run.

use slimfaas_sleep_sim::{SleepBug, run};

/// Maximum number of seeds per bug; the search stops at the first violation.
const SEEDS: u64 = 200;

#[track_caller]
fn check(bug: SleepBug, expected: &str) {
    for seed in 1..=SEEDS {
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
fn finds_a_record_that_outlives_its_group() {
    check(SleepBug::IgnoredDeletions, "leftovers");
}

#[test]
fn a_seed_reproduces_its_run() {
    let outcomes = [1, 2, 3].map(|seed| run(seed, None));

    assert_eq!(outcomes, [1, 2, 3].map(|seed| run(seed, None)));
    assert_ne!(outcomes[0].fingerprint, outcomes[1].fingerprint);
}
