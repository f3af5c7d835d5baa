//! The demand rule does not regress on any simulated load.

use slimfaas_sim::scaling::loads::{LOADS, ScalingLoad};
use slimfaas_sim::scaling::replicas::ScalingStats;
use slimfaas_sim::scaling::{ONE_GATEWAY, serve_all};

/// Each result may exceed its baseline by 20 %, plus an absolute margin for values near zero.
#[test]
fn no_load_is_served_worse_than_its_baseline() {
    let loads: Vec<&ScalingLoad> = LOADS.iter().collect();

    let mut worse = Vec::new();
    for (load, stats_by_rule) in loads.iter().zip(serve_all(&loads, &[ONE_GATEWAY], 1)) {
        let ScalingStats {
            late_fraction,
            p99_delay_seconds,
            replica_hours,
            ..
        } = stats_by_rule[0];
        let numbers = [
            (
                "% late",
                100.0 * late_fraction,
                load.baseline.late_percent,
                0.5,
            ),
            (
                "s of delay at p99",
                p99_delay_seconds,
                load.baseline.p99_delay_seconds,
                0.5,
            ),
            (
                "replica-hours",
                replica_hours,
                load.baseline.replica_hours,
                0.05,
            ),
        ];

        for (what, now, baseline, rounding) in numbers {
            if now > baseline * 1.2 + rounding {
                worse.push(format!("{}: {now:.2} {what}, was {baseline}", load.name));
            }
        }
    }

    assert!(worse.is_empty(), "{worse:#?}");
}
