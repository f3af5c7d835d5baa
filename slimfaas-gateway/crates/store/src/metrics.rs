//! Metrics of Raft and the queues.

use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::ClientId;
use slimfaas_platform::metrics::{Instruments, KeyValue, Reader, Series, function_labels};
use strum::VariantArray;

use crate::bodies::Bodies;
use crate::raft::Store;
use crate::state::queue::admission::Room;
use crate::state::queue::call::Retained;
use crate::state::queue::command::Limit;
use crate::state::queue::function::FunctionQueue;
use crate::status::{MemberStatus, ProblemKind};

/// Declares all metrics of a store.
pub fn register(instruments: &Instruments, store: &Store, bodies: &Bodies) {
    register_raft(instruments, store);
    register_disk(instruments, store);
    register_status(instruments, store);
    register_queues(&instruments.per_workload(), store);
    register_durable(&instruments.per_workload(), store);
    bodies.register(instruments);
}

/// Declares the metrics of this node's role and progress in Raft.
fn register_raft(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .value(
            "slimfaas_store_leads",
            "1 if this gateway is the Raft leader.",
            |store| store.role().borrow().leads,
        )
        .value("slimfaas_store_term", "Raft's term.", |store| {
            store.role().borrow().term
        })
        .value(
            "slimfaas_store_voters",
            "Voters of the last complete Raft membership; 0 until one is known.",
            |store| store.role().borrow().voters,
        )
        .value(
            "slimfaas_store_votes",
            "1 if this gateway is a voter of the last complete Raft membership.",
            |store| store.role().borrow().votes,
        )
        .value(
            "slimfaas_store_applied_index",
            "Last entry applied.",
            |store| store.status().applied,
        )
        .gauge(
            "slimfaas_store_lag_entries",
            "Log entries that a peer does not have yet, as seen by the leader.",
            observe_lags,
        )
        .value(
            "slimfaas_store_clock_offset_seconds",
            "Offset of this gateway's wall clock from the log's time; far from 0, one of them is \
             wrong.",
            Store::clock_offset_secs,
        )
        .value(
            "slimfaas_store_clock_ahead_seconds",
            "Recorded lead of the log's time over most gateways' clocks, which remains after \
             wrong clocks were corrected.",
            |store| store.clock_ahead_ms() / 1000,
        );
}

fn register_disk(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .total(
            "slimfaas_store_syncs_total",
            "Syncs of the disk.",
            |store| store.counters().syncs(),
        )
        .total(
            "slimfaas_store_sync_seconds_total",
            "Time spent in syncs.",
            |store| store.counters().sync_time(),
        );
}

/// Declares the metrics of this member's status. Those that need the files have no value while the
/// store is closed.
fn register_status(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .gauge(
            "slimfaas_store_problem",
            "1 while this gateway's store has the problem.",
            observe_problems,
        )
        .value(
            "slimfaas_store_version",
            "Cluster version of the store.",
            |store| open_status(store).map(|status| status.version),
        )
        .value(
            "slimfaas_store_free_bytes",
            "Free space of the store's volume.",
            |store| store.status().free_bytes,
        )
        .value(
            "slimfaas_store_queued_bytes",
            "Size of queued requests, dead letters and idempotency keys.",
            |store| open_status(store).map(|_| store.stored().bytes),
        )
        .value(
            "slimfaas_store_quota_bytes",
            "Limit of that size.",
            |store| open_status(store).map(|_| store.quota().room_bytes()),
        );
}

fn observe_lags(store: &Store, series: &Series<'_>) {
    for (node, lag) in store.lags() {
        series.observe(&[KeyValue::new("node", node)], lag);
    }
}

fn observe_problems(store: &Store, series: &Series<'_>) {
    let status = store.status();
    for &kind in ProblemKind::VARIANTS {
        series.observe(&[KeyValue::new("kind", kind.as_str())], status.has(kind));
    }
}

/// Returns the status unless the store is closed, when its values are unknown.
fn open_status(store: &Store) -> Option<MemberStatus> {
    let is_open = store.applied().borrow().is_some();
    if is_open { Some(store.status()) } else { None }
}

/// Declares the metrics that have a series for each function's queue.
fn register_queues(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .amount(
            "slimfaas_function_queue_ready_items",
            "Queued requests that wait for a slot of their function.",
            per_queue(|queue| queue.ready),
        )
        .amount(
            "slimfaas_function_queue_in_flight_items",
            "Queued requests that are being delivered, or wait for their callback.",
            per_queue(|queue| queue.running + queue.accepted),
        )
        .amount(
            "slimfaas_function_queue_retry_pending_items",
            "Queued requests between two attempts.",
            per_queue(|queue| queue.waiting + queue.postponed),
        )
        .amount(
            "slimfaas_function_dead_letters",
            "Queued requests whose last attempt failed.",
            per_queue(|queue| queue.dead),
        )
        .amount(
            "slimfaas_function_queue_paused",
            "1 while an operator has paused the queue.",
            per_queue(|queue| queue.paused.into()),
        )
        .amount(
            "slimfaas_function_queue_postponed_items",
            "Queued requests whose retry waits for their function's retry budget.",
            per_queue(|queue| queue.postponed),
        )
        .amount(
            "slimfaas_function_queue_awaiting_room_items",
            "Queued requests that wait until their client has read its results.",
            per_queue(|queue| queue.awaiting_room),
        )
        .gauge(
            "slimfaas_function_largest_client_ratio",
            "Part of its share of the queue that the client with most data uses.",
            observe_largest_client,
        )
        .gauge(
            "slimfaas_namespace_queue_share_ratio",
            "Part of its share of the store that a namespace uses; at 1, its calls get 429.",
            observe_namespaces,
        )
        .counter(
            "slimfaas_async_enqueued_total",
            "Requests enqueued.",
            per_queue(|queue| queue.totals.enqueued),
        )
        .counter(
            "slimfaas_async_refused_total",
            "Requests not enqueued because of a limit.",
            per_queue(|queue| queue.totals.refused),
        )
        .counter(
            "slimfaas_async_succeeded_total",
            "Requests delivered.",
            per_queue(|queue| queue.totals.succeeded),
        )
        .counter(
            "slimfaas_async_failed_attempts_total",
            "Attempts that failed, timed out or were lost.",
            per_queue(|queue| queue.totals.failed_attempts),
        )
        .counter(
            "slimfaas_async_dead_letters_evicted_total",
            "Dead letters that `WhenFull: DropOldest` has deleted.",
            per_queue(|queue| queue.totals.evicted_dead_letters),
        )
        .gauge(
            "slimfaas_function_queue_oldest_ready_seconds",
            "Age of the queued request that has waited longest for a slot of its function.",
            observe_oldest_ready,
        );
}

fn observe_largest_client(store: &Store, series: &Series<'_>) {
    for queue in store.queues() {
        if queue.totals.enqueued > 0 || queue.retained.keys > 0 {
            let mut ratio: f64 = 0.0;
            for (client, _) in queue.holders.iter() {
                ratio = ratio.max(used_ratio(store, &queue.id, *client, Limit::ClientShare));
            }
            series.observe(&function_labels(&queue.id), ratio);
        }
    }
}

fn observe_namespaces(store: &Store, series: &Series<'_>) {
    let mut queues = store.queues();
    queues.dedup_by(|one, other| one.id.namespace == other.id.namespace);
    for queue in queues {
        let ratio = used_ratio(store, &queue.id, ClientId::Gateway, Limit::NamespaceShare);
        series.observe(&[KeyValue::new("namespace", queue.id.namespace)], ratio);
    }
}

/// Returns the used part of a share, in the room in which it is larger.
fn used_ratio(store: &Store, function: &FunctionId, client: ClientId, limit: Limit) -> f64 {
    let usages = [Room::Calls, Room::Responses].map(|room| store.usage(room, function, client));
    let [calls, responses] = usages.map(|usage| usage.used_ratio(&store.quota(), &[limit]));
    calls.max(responses)
}

fn observe_oldest_ready(store: &Store, series: &Series<'_>) {
    let now_ms = store.time_ms();
    // A failure is reported by the store.
    let Some(oldest) = store.try_read(Store::all_oldest_ready_ms) else {
        return;
    };

    for (function, due_ms) in oldest {
        let age = Duration::from_millis(now_ms.saturating_sub(due_ms));
        series.observe(&function_labels(&function), age);
    }
}

/// Declares each function's metrics of durable calls: delays, ordering, keys and results.
fn register_durable(instruments: &Instruments, store: &Store) {
    instruments
        .observe(store.clone())
        .amount(
            "slimfaas_function_queue_delayed_items",
            "Queued requests that wait for their start time.",
            per_durable_queue(|queue| queue.retained.delayed),
        )
        .amount(
            "slimfaas_function_queue_blocked_items",
            "Queued requests that wait for an earlier one with their ordering key.",
            per_durable_queue(|queue| queue.retained.blocked),
        )
        .amount(
            "slimfaas_function_idempotency_keys",
            "Idempotency keys that are remembered.",
            per_durable_queue(|queue| queue.retained.keys),
        )
        .amount(
            "slimfaas_function_results",
            "Results of asynchronous calls that are kept.",
            per_durable_queue(|queue| queue.retained.results),
        )
        .amount(
            "slimfaas_function_retained_bytes",
            "Size of delayed and blocked requests, idempotency keys and results.",
            per_durable_queue(FunctionQueue::retained_bytes),
        )
        .counter(
            "slimfaas_async_duplicates_total",
            "Requests that were answered from an idempotency key.",
            per_durable_queue(|queue| queue.retained.duplicates),
        )
        .counter(
            "slimfaas_async_dropped_responses_total",
            "Response bodies that were not kept for a result or a callback.",
            per_durable_queue(|queue| queue.retained.dropped_bodies),
        )
        .counter(
            "slimfaas_async_results_evicted_total",
            "Unread results that `WhenFull: DropOldest` has deleted.",
            per_durable_queue(|queue| queue.totals.evicted_results),
        )
        .counter(
            "slimfaas_async_idempotency_keys_evicted_total",
            "Idempotency keys that `WhenFull: DropOldest` has deleted.",
            per_durable_queue(|queue| queue.totals.evicted_keys),
        );
}

/// Reports a series for each queue that was used. Every function with replicas has one; most never
/// store a request.
fn per_queue(read: fn(&FunctionQueue) -> u64) -> impl Reader<Store> {
    move |store: &Store, series: &Series<'_>| {
        for queue in store.queues() {
            if queue.totals.enqueued > 0 || queue.totals.refused > 0 {
                series.observe(&function_labels(&queue.id), read(&queue));
            }
        }
    }
}

/// Reports a series for each queue that has durable calls, or has had a duplicate or a dropped
/// body.
fn per_durable_queue(read: fn(&FunctionQueue) -> u64) -> impl Reader<Store> {
    move |store: &Store, series: &Series<'_>| {
        for queue in store.queues() {
            if queue.retained != Retained::default() {
                series.observe(&function_labels(&queue.id), read(&queue));
            }
        }
    }
}
