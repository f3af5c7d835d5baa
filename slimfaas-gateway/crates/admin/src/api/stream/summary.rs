//! Computes the totals over all functions.

use slimfaas_api::report::UnreadNamespace;
use slimfaas_api::stream::{Age, CallEdge, QueueOverview, StatusSummary};
use slimfaas_model::status::FunctionState;

use super::rates::rounded;
use super::reading::FunctionRow;
use super::traffic::{OUTSIDE, TrafficReport};
use crate::history::SleepTime;

const MINUTE_SECS: f64 = 60.0;
const HOUR_SECS: f64 = 3600.0;

const POD_HOURS_DECIMALS: i32 = 1;

/// Computes the totals over all functions.
pub(super) fn summarize(
    rows: &[FunctionRow],
    edges: &[CallEdge],
    traffic: &TrafficReport,
    missing_gateways: Vec<String>,
    unread_namespaces: Vec<UnreadNamespace>,
    now_ms: u64,
) -> StatusSummary {
    let ready = rows.iter().filter(|row| row.function.replicas_up() > 0);
    let needing_attention = rows
        .iter()
        .filter(|row| row.explanation.state == FunctionState::Attention);
    let rates = traffic.total_rates();
    let errors_per_minute = rates.per_second * rates.error_ratio * MINUTE_SECS;
    let queues = all_queues(rows);
    let sleep = total_sleep(rows);
    let saved_pod_hours = sleep.saved_secs as f64 / HOUR_SECS;

    StatusSummary {
        functions: rows.len(),
        ready: ready.count(),
        attention: needing_attention.count(),
        requests_per_second: rates.per_second,
        inside_ratio: inside_ratio(edges),
        p95_milliseconds: rates.p95_ms,
        error_ratio: rates.error_ratio,
        errors: errors_per_minute.round() as u64,
        cold_starts: traffic.cold_starts_last_hour(),
        queued: queues.iter().map(|queue| queue.length()).sum(),
        oldest_seconds: oldest_request_age(&queues),
        dead_letters: queues.iter().map(|queue| queue.dead).sum(),
        saved_pod_hours: rounded(saved_pod_hours, POD_HOURS_DECIMALS),
        saved_requests: rows.iter().map(|row| row.function.saved_requests()).sum(),
        asleep_ratio: ratio(sleep.asleep_secs as f64, sleep.total_secs as f64),
        requests: traffic.rates_last_hour(now_ms),
        missing_gateways,
        unread_namespaces,
    }
}

/// Returns the queues of calls and of result callbacks.
fn all_queues(rows: &[FunctionRow]) -> Vec<&QueueOverview> {
    let mut queues = Vec::new();
    for queue in rows.iter().filter_map(|row| row.queue.as_ref()) {
        queues.push(queue);
        if let Some(callbacks) = &queue.callbacks {
            queues.push(callbacks);
        }
    }
    queues
}

fn oldest_request_age(queues: &[&QueueOverview]) -> Option<Age> {
    queues
        .iter()
        .filter_map(|queue| queue.oldest_seconds)
        .min_by_key(|age| age.event_ms())
}

fn inside_ratio(edges: &[CallEdge]) -> f64 {
    let total = edges.iter().map(|edge| edge.requests_per_second).sum();
    let inside = edges
        .iter()
        .filter(|edge| edge.source != OUTSIDE)
        .map(|edge| edge.requests_per_second)
        .sum();
    ratio(inside, total)
}

/// Returns a fraction in whole percent; 0 if there is no total.
fn ratio(part: f64, total: f64) -> f64 {
    if total > 0.0 {
        rounded(part / total, 2)
    } else {
        0.0
    }
}

fn total_sleep(rows: &[FunctionRow]) -> SleepTime {
    rows.iter()
        .filter(|row| !row.function.workload.is_stopped_by_owner)
        .map(|row| {
            SleepTime::during(
                &row.steps,
                row.function.spec.replicas_at_start,
                row.now_ms / 1000,
            )
        })
        .fold(SleepTime::default(), SleepTime::plus)
}
