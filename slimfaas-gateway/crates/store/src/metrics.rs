//! Metrics of Raft and the queues.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use slimfaas_platform::metrics::{Instruments, KeyValue, Reader, Series, function_labels};

use crate::Store;
use crate::bodies::Bodies;
use crate::state::queue::call::Retained;
use crate::state::queue::function::FunctionQueue;
use crate::status::{MemberStatus, ProblemKind};

/// Declares all metrics of a store.
pub fn register(instruments: &Instruments, store: &Store, bodies: &Bodies) {
    register_raft(instruments, store);
    register_queues(&instruments.per_workload(), store);
    register_durable(&instruments.per_workload(), store);
    bodies.register(instruments);
}

fn register_raft(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .value("slimfaas_store_leads", "1 if this gateway is the Raft leader.", |it| it.role().borrow().leads)
        .value("slimfaas_store_term", "Raft's term.", |it| it.role().borrow().term)
        .value("slimfaas_store_voters", "Raft voters.", |it| it.role().borrow().voters)
        .value("slimfaas_store_votes", "1 if this gateway is a Raft voter, and so holds a copy of the store.", |it| {
            it.role().borrow().votes
        })
        .value("slimfaas_store_log_index", "Last index of the local log.", |it| it.role().borrow().last_log)
        .value("slimfaas_store_applied_index", "Last entry applied.", |it| it.role().borrow().last_applied)
        .gauge(
            "slimfaas_store_lag_entries",
            "Log entries that a peer does not have yet, as seen by the leader.",
            |it, series| {
                it.lags()
                    .iter()
                    .for_each(|(node, lag)| series.observe(&[KeyValue::new("node", Arc::clone(node))], *lag));
            },
        )
        .value(
            "slimfaas_store_clock_offset_seconds",
            "Offset of this gateway's wall clock from the log's time; far from 0, one of them is wrong.",
            |it| it.clock_offset_secs(),
        )
        .total("slimfaas_store_commands_total", "Commands applied.", |it| {
            it.counters().commands.load(Ordering::Relaxed)
        })
        .total("slimfaas_store_syncs_total", "Syncs of the disk.", |it| it.counters().syncs.load(Ordering::Relaxed))
        .total("slimfaas_store_sync_seconds_total", "Time spent in syncs.", |it| {
            Duration::from_nanos(it.counters().sync_nanos.load(Ordering::Relaxed))
        })
        .gauge("slimfaas_store_problem", "1 while this gateway's store has the problem.", |it, series| {
            let status = it.status();
            ProblemKind::ALL
                .into_iter()
                .for_each(|kind| series.observe(&[KeyValue::new("kind", kind.as_str())], status.has(kind)));
        })
        .value("slimfaas_store_version", "Cluster version of the store.", |it| open(it).map(|status| status.version))
        .value("slimfaas_store_free_bytes", "Free space of the store's volume.", |it| it.status().free_bytes)
        .value("slimfaas_store_queued_bytes", "Size of queued requests and dead letters.", |it| {
            open(it).map(|status| status.request_bytes)
        })
        .value("slimfaas_store_quota_bytes", "Limit of queued requests and dead letters.", |it| {
            open(it).map(|_| it.quota().total_bytes)
        });
}

/// Returns the status unless the store is closed, when its values are unknown.
fn open(store: &Store) -> Option<MemberStatus> {
    store.applied().borrow().is_some().then(|| store.status())
}

fn register_queues(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .amount(
            "slimfaas_function_queue_ready_items",
            "Queued requests that wait for a slot of their function.",
            each(|it| it.ready),
        )
        .amount(
            "slimfaas_function_queue_in_flight_items",
            "Queued requests that are being delivered, or wait for their callback.",
            each(|it| it.running + it.accepted),
        )
        .amount(
            "slimfaas_function_queue_retry_pending_items",
            "Queued requests between two attempts.",
            each(|it| it.waiting),
        )
        .amount(
            "slimfaas_function_dead_letters",
            "Queued requests whose last attempt failed.",
            each(|it| it.dead),
        )
        .counter(
            "slimfaas_async_enqueued_total",
            "Requests enqueued.",
            each(|it| it.totals.enqueued),
        )
        .counter(
            "slimfaas_async_refused_total",
            "Requests not enqueued because of a limit.",
            each(|it| it.totals.refused),
        )
        .counter(
            "slimfaas_async_succeeded_total",
            "Requests delivered.",
            each(|it| it.totals.succeeded),
        )
        .counter(
            "slimfaas_async_failed_attempts_total",
            "Attempts that failed, timed out or were lost.",
            each(|it| it.totals.failed_attempts),
        )
        .counter(
            "slimfaas_async_dead_letters_evicted_total",
            "Dead letters deleted because of a limit on their number or size.",
            each(|it| it.totals.dead_dropped),
        )
        .gauge(
            "slimfaas_function_queue_oldest_ready_seconds",
            "Age of the queued request that has waited longest for a slot of its function.",
            |store, series| {
                let now_ms = store.time_ms();
                // A failure is reported by the store.
                for (id, ms) in store
                    .try_read(Store::all_oldest_ready_ms)
                    .unwrap_or_default()
                {
                    series.observe(
                        &function_labels(&id),
                        Duration::from_millis(now_ms.saturating_sub(ms)),
                    );
                }
            },
        );
}

fn register_durable(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .amount(
            "slimfaas_function_queue_delayed_items",
            "Queued requests that wait for their start time.",
            durable(|it| it.delayed),
        )
        .amount(
            "slimfaas_function_queue_blocked_items",
            "Queued requests that wait for an earlier one with their ordering key.",
            durable(|it| it.blocked),
        )
        .amount(
            "slimfaas_function_idempotency_keys",
            "Idempotency keys that are remembered.",
            durable(|it| it.keys),
        )
        .amount(
            "slimfaas_function_results",
            "Results of asynchronous calls that are kept.",
            durable(|it| it.results),
        )
        .amount(
            "slimfaas_function_retained_bytes",
            "Size of delayed and blocked requests, idempotency keys and results.",
            durable(|it| it.bytes),
        )
        .counter(
            "slimfaas_async_duplicates_total",
            "Requests that were answered from an idempotency key.",
            durable(|it| it.duplicates),
        )
        .counter(
            "slimfaas_async_dropped_responses_total",
            "Response bodies that were not kept for a result or a callback.",
            durable(|it| it.dropped_bodies),
        );
}

/// Reports a series for each queue that was used. Every function with replicas has one; most never
/// store a request.
fn each(read: fn(&FunctionQueue) -> u64) -> impl Reader<Store> {
    move |store: &Store, series: &Series<'_>| {
        for queue in store
            .queues()
            .iter()
            .filter(|queue| queue.totals.enqueued > 0 || queue.totals.refused > 0)
        {
            series.observe(&function_labels(&queue.id), read(queue));
        }
    }
}

/// Reports a series for each queue that has durable calls, or has had a duplicate or a dropped
/// body.
fn durable(read: fn(&Retained) -> u64) -> impl Reader<Store> {
    move |store: &Store, series: &Series<'_>| {
        for queue in store
            .queues()
            .iter()
            .filter(|queue| queue.retained != Retained::default())
        {
            series.observe(&function_labels(&queue.id), read(&queue.retained));
        }
    }
}
