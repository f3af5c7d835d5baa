//! The same seed gives the same trace twice. Otherwise failures could not be reproduced.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use slimfaas_sim::run::{Options, run};

fn check(seeds: RangeInclusive<u64>) {
    if cfg!(not(tokio_unstable)) {
        panic!(
            "tokio's select! is seeded only with `--cfg tokio_unstable`. .cargo/config.toml sets \
             that flag, but RUSTFLAGS overrides it: unset RUSTFLAGS, or add the flag to it"
        );
    }

    let mut hashes = BTreeSet::new();
    for seed in seeds {
        let first = run(seed, Options::default());
        // The second run uses another thread, so that leftover thread-local state would show.
        let again = std::thread::spawn(move || run(seed, Options::default()))
            .join()
            .expect("the run does not panic");

        assert_eq!(
            first.fingerprint, again.fingerprint,
            "seed {seed} is not deterministic"
        );
        assert!(
            hashes.insert(first.fingerprint.hash),
            "seed {seed} has the trace of an earlier seed"
        );
    }
}

#[test]
fn a_seed_determines_the_trace() {
    check(1..=4);
}

#[test]
#[ignore = "runs 250 seeds twice: cargo xtask test --soak"]
fn many_seeds_determine_their_traces() {
    check(1..=250);
}
