//! The four rules of `docs/reference/queue-rules.md`.
//!
//! `retention` and `keys` check what a full store keeps and whom it rejects, `turns` the order of
//! clients, and `retries` the retry budget. `workloads` kills the leader during outages of the
//! functions of `simulated`. The suite `queue` has the cases that take minutes, or gigabytes.

mod keys;
mod retention;
mod retries;
mod simulated;
mod turns;
mod workloads;

use slimfaas_tests::queue::{
    LIMIT, Producer, QueueCounts, administer, annotations, assert_full, change,
    dead_letters_at_end, fixed, is_repeat, number_of, reconfigure, status, storing, wait_for_queue,
};

/// Returns whether the tests use real sizes and durations.
fn is_full_scale() -> bool {
    std::env::var_os("SLIMFAAS_QUEUE_FULL_SCALE").is_some()
}
