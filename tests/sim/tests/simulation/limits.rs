//! Concurrency limits hold across gateways despite packet loss, partitions and restarts.

use slimfaas_sim::limits;

#[test]
fn limits_hold_over_all_gateways() {
    for seed in 1..=20 {
        if let Err(problem) = limits::run(seed) {
            panic!("seed {seed}: {problem}");
        }
    }
}

#[test]
fn long_calls_leave_no_permit_idle() {
    for seed in 1..=20 {
        if let Err(problem) = limits::run_long_calls(seed) {
            panic!("seed {seed}: {problem}");
        }
    }
}
