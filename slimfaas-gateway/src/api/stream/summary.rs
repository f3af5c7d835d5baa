//! Computes the totals over all functions.

use slimfaas_api::stream::{Age, CallEdge, QueueOverview, StatusSummary};
use slimfaas_model::status::FunctionState;
use slimfaas_platform::clock::Instant;

use super::rates::rounded;
use super::reading::FunctionRow;
use super::traffic::{OUTSIDE, RecentTraffic};
use crate::history::ReplicaStep;

const MINUTE_SECS: f64 = 60.0;
const HOUR_SECS: f64 = 3600.0;
const DAY_SECS: u64 = 24 * 3600;

const POD_HOURS_DECIMALS: i32 = 1;

/// Computes the totals over all functions.
pub(super) fn summarize(
    rows: &[FunctionRow],
    edges: &[CallEdge],
    traffic: &RecentTraffic,
    now: Instant,
) -> StatusSummary {
    let ready = rows.iter().filter(|row| row.function.replicas_ready() > 0);
    let needing_attention = rows
        .iter()
        .filter(|row| row.explanation.state == FunctionState::Attention);
    let rates = traffic.total_rates();
    let errors_per_minute = rates.per_second * rates.error_ratio * MINUTE_SECS;
    let queues = all_queues(rows);
    let sleep = SleepTime::total(rows);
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
        requests: traffic.rates_last_hour(now),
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

/// Time that functions were scaled to zero during the known part of the last day.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SleepTime {
    total_secs: u64,
    asleep_secs: u64,
    /// Seconds of replicas that would have run.
    saved_secs: u64,
}

impl SleepTime {
    fn total(rows: &[FunctionRow]) -> Self {
        let mut total = Self::default();
        for row in rows {
            let replicas_at_start = row.function.spec.replicas_at_start;
            let sleep = Self::during(&row.steps, replicas_at_start, row.now_ms / 1000);
            total.total_secs += sleep.total_secs;
            total.asleep_secs += sleep.asleep_secs;
            total.saved_secs += sleep.saved_secs;
        }
        total
    }

    fn during(steps: &[ReplicaStep], replicas_at_start: u32, now_secs: u64) -> Self {
        let day_start = now_secs.saturating_sub(DAY_SECS);
        let mut sleep = Self::default();

        for (index, step) in steps.iter().enumerate() {
            let start = u64::from(step.at).max(day_start);
            let end = steps.get(index + 1).map_or(now_secs, |next| next.at.into());
            let secs = end.saturating_sub(start);
            let saved_replicas = replicas_at_start.saturating_sub(step.ready.into());

            sleep.total_secs += secs;
            sleep.saved_secs += secs * u64::from(saved_replicas);
            if step.is_asleep() {
                sleep.asleep_secs += secs;
            }
        }
        sleep
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(at: u32, requested: u16, ready: u16) -> ReplicaStep {
        ReplicaStep {
            at,
            requested,
            ready,
            failing: false,
        }
    }

    #[test]
    fn sleep_saves_the_replicas_that_would_run() {
        let day = u32::try_from(DAY_SECS).expect("it is small");
        // Asleep for an hour, then one of two replicas, then both.
        let steps = [
            step(day, 0, 0),
            step(day + 3600, 2, 1),
            step(day + 3700, 2, 2),
        ];
        let expected = SleepTime {
            total_secs: 4000,
            asleep_secs: 3600,
            saved_secs: 2 * 3600 + 100,
        };
        assert_eq!(SleepTime::during(&steps, 2, DAY_SECS + 4000), expected);

        // Only the last day counts.
        let long = SleepTime::during(&steps[..1], 1, 3 * DAY_SECS);
        assert_eq!(
            long,
            SleepTime {
                total_secs: DAY_SECS,
                asleep_secs: DAY_SECS,
                saved_secs: DAY_SECS
            }
        );
    }
}
