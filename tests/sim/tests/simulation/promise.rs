//! The simulation of the queue's promise finds planted bugs, and reaches the situations that it is
//! about.

use slimfaas_sim::promise::{PromiseTotals, QueueBug, run};

/// The seeds of the quick tier.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=50;

#[track_caller]
fn check_found(bug: QueueBug, invariant: &str) {
    let seed = SEEDS.into_iter().find(|seed| {
        run(*seed, Some(bug)).is_err_and(|violation| violation.invariant == invariant)
    });

    let seed = seed.expect("a seed finds the bug");
    assert_eq!(run(seed, None).err(), None, "seed {seed} without the bug");
}

#[test]
fn finds_reads_that_make_no_room() {
    check_found(QueueBug::IgnoredReads, "drains");
}

#[test]
fn finds_a_repeated_success() {
    check_found(QueueBug::RepeatedSuccess, "final");
}

#[test]
fn finds_a_stale_timeout() {
    check_found(QueueBug::StaleTimeout, "settings");
}

#[test]
fn seeds_are_reproducible_and_reach_each_situation() {
    let mut reached = PromiseTotals::new();
    for seed in SEEDS {
        let totals = run(seed, None).unwrap();
        assert_eq!(run(seed, None).unwrap(), totals);
        reached.extend(totals);
    }

    for situation in [
        "callbacks",
        "completion reports",
        "dropped bodies",
        "events",
        "lost attempts",
        "rejections",
        "repeated keys",
        "replays",
        "waits for a reader",
    ] {
        assert!(reached.contains_key(situation), "no seed has {situation}");
    }
}
