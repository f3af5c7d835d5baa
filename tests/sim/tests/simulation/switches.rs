//! A function's Service is switched between its pods and the gateways without losing a call.

use slimfaas_sim::switches::{SwitchBug, run};

#[test]
fn a_hundred_thousand_switches_lose_no_call() {
    for seed in 0..10 {
        let counts = run(seed, 10_000, None);
        assert_eq!(counts.lost, 0, "seed {seed}: {counts:?}");
        assert!(
            counts.closings.iter().all(|count| *count > 0),
            "an outcome never occurred: {counts:?}"
        );
    }
}

#[test]
fn each_safeguard_is_needed() {
    for bug in [
        SwitchBug::NoRedirect,
        SwitchBug::NoConfirmation,
        SwitchBug::NoCount,
        SwitchBug::NoHold,
    ] {
        assert!(run(0, 10_000, Some(bug)).lost > 0, "{bug:?} is not found");
    }
}
