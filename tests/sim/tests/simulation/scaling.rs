//! The demand rule does not regress on any simulated load, and finishes queued and long calls.

use slimfaas_sim::scaling::gateways::{Gateways, Peers};
use slimfaas_sim::scaling::loads::{LOADS, ScalingLoad};
use slimfaas_sim::scaling::replicas::{
    CallOutcomes, CallPath, Removal, ScalingStats, Setup, simulate,
};
use slimfaas_sim::scaling::traces::Arrival;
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

/// Returns `count` calls of `seconds` each, which arrive together at second `at`.
fn batch(at: f64, count: usize, seconds: f64) -> Vec<Arrival> {
    vec![Arrival { at, work: seconds }; count]
}

/// Returns the second at which the calls end if all `slots` are there from the start.
fn ideal_end(arrivals: &[Arrival], slots: u32) -> f64 {
    let mut busy_until = vec![0.0_f64; slots as usize];
    for call in arrivals {
        busy_until.sort_by(f64::total_cmp);
        busy_until[0] = busy_until[0].max(call.at) + call.work;
    }
    busy_until.into_iter().fold(0.0, f64::max)
}

/// Serves the calls as queued and as synchronous ones, on one gateway and on three with late
/// reports. None may be aborted, and all must end within 1.25 times what `replicas_max` allows.
#[track_caller]
fn check_work(arrivals: &[Arrival], per_pod: u32, replicas_max: u32) -> Vec<ScalingStats> {
    let ideal = ideal_end(arrivals, per_pod * replicas_max);
    let late = Peers {
        delay: 1,
        ..Peers::default()
    };

    let mut all = Vec::new();
    for calls in [CallPath::Queued, CallPath::Synchronous] {
        for (gateways, peers) in [(1, Peers::default()), (3, late)] {
            let setup = Setup {
                limit: Some(per_pod),
                replicas_min: 0,
                replicas_max,
                calls,
                removal: Removal::IdleFirst,
                run_out: 2.0 * ideal,
                gateways,
                ..Setup::DEFAULT
            };
            let stats = simulate(setup, arrivals, &mut Gateways::new(peers, 1), 1);

            let CallOutcomes {
                ended,
                aborted,
                last_end,
                ..
            } = stats.calls;
            let case = format!("{calls:?} on {gateways} gateways, ideal {ideal} s: {stats:?}");
            assert_eq!(ended, arrivals.len(), "{case}");
            assert_eq!(aborted, 0, "{case}");
            assert!(last_end <= 1.25 * ideal, "{case}");
            all.push(stats);
        }
    }
    all
}

#[test]
fn calls_of_ten_minutes_keep_their_replicas() {
    check_work(&batch(1.0, 4, 600.0), 1, 4);
}

#[test]
fn a_backlog_keeps_all_replicas_until_it_is_short() {
    check_work(&batch(1.0, 300, 20.0), 1, 6);
    check_work(&batch(1.0, 1200, 20.0), 4, 6);
    check_work(&batch(1.0, 150, 20.0), 1, 16);
}

#[test]
fn quick_calls_do_not_hide_the_long_ones_after_them() {
    let arrivals = [batch(1.0, 40, 0.05), batch(30.0, 30, 20.0)].concat();

    for stats in check_work(&arrivals, 1, 6) {
        assert_eq!(stats.calls.replicas_peak, 6);
    }
}

#[test]
fn one_long_call_needs_one_replica() {
    for stats in check_work(&batch(1.0, 1, 70.0), 1, 6) {
        assert_eq!(stats.calls.replicas_peak, 1);
    }
}

#[test]
fn calls_of_mixed_length_end_in_time_and_release_their_replicas() {
    let mixed = [1.0, 300.0, 5.0, 60.0, 20.0].map(|seconds| batch(1.0, 1, seconds));
    let arrivals = [mixed.concat().repeat(8), batch(1.0, 1, 900.0)].concat();

    for stats in check_work(&arrivals, 1, 4) {
        let all_replicas_until_the_end = 4.0 * stats.calls.last_end / 3600.0;
        assert!(
            stats.replica_hours < all_replicas_until_the_end,
            "{stats:?}"
        );
    }
}
