//! Converts the settings of a function and the options of a caller to those of the store.

use std::time::Duration;

use slimfaas_model::queue::call::CallSecret;
use slimfaas_model::queue::request::QueuedBody;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock;
use slimfaas_proxy::queued::{Accepted, Delay, RequestedOptions, ScopedKey};
use slimfaas_registry::view::Function;
use slimfaas_store::Store;
use slimfaas_store::state::queue::call::{CallOptions, IdempotencyKey, ResultRetention, Start};
use slimfaas_store::state::queue::request::Policy;

use crate::callback::callback_target;
use crate::random::random;

/// Maximum wait for the correction of the log time after a start, and its poll interval.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Lead of the log time over this gateway's wall clock up to which both count as the same clock.
const SAME_CLOCK_MS: u64 = 1000;

pub(super) fn policy(spec: &FunctionSpec) -> Policy {
    let calls = &spec.async_calls;
    let interval = spec.async_options.request_interval.unwrap_or_default();
    Policy {
        timeout_ms: millis(calls.http_timeout),
        retry_delays_ms: calls.retry_delays.iter().copied().map(millis).collect(),
        retry_statuses: calls.retry_statuses.clone(),
        postponement_ms: millis(spec.async_options.postponement),
        when_full: spec.async_options.when_full,
        interval_us: u64::try_from(interval.as_micros()).unwrap_or(u64::MAX),
        result_ttl_ms: millis(spec.durable.result_ttl),
    }
}

/// Completes a key with the body of its request.
pub fn idempotency_key(key: &ScopedKey, body: &QueuedBody) -> IdempotencyKey {
    let fingerprint = match body {
        QueuedBody::Inline(bytes) => key.fingerprint(bytes),
        QueuedBody::File(file) => key.fingerprint_of_digest(&file.digest),
    };
    IdempotencyKey {
        digest: key.digest,
        fingerprint,
        retention_ms: millis(key.retention),
    }
}

/// Combines the options that a caller has requested with the `retention` of the result. Returns
/// `None` for a plain call, which has neither.
pub(super) async fn resolve_call_options(
    store: &Store,
    function: &Function,
    requested: Option<Box<RequestedOptions>>,
    retention: Option<ResultRetention>,
    body: &QueuedBody,
) -> Option<Box<CallOptions>> {
    if requested.is_none() && retention.is_none() {
        return None;
    }

    let requested = *requested.unwrap_or_default();
    let callback = requested
        .callback
        .map(|callback| callback_target(&function.id, callback));

    Some(Box::new(CallOptions {
        key: requested.key.map(|key| idempotency_key(&key, body)),
        start: start(store, requested.delay).await,
        ordering: requested.ordering,
        result: retention,
        callback,
    }))
}

pub(super) fn result_retention(request: &Accepted) -> Option<ResultRetention> {
    let ttl_ms = millis(request.function.spec.durable.result_ttl);
    let options = request.options.as_ref();
    if ttl_ms == 0 || options.is_some_and(|options| options.discards_result) {
        return None;
    }

    let secret = CallSecret { bytes: random() };
    Some(ResultRetention { secret, ttl_ms })
}

/// Returns the start of a call. Delays get one more millisecond, since the log truncates its times.
async fn start(store: &Store, delay: Option<Delay>) -> Start {
    match delay {
        None | Some(Delay::For(Duration::ZERO)) => Start::Now,
        Some(Delay::For(delay)) => start_after(store, millis(delay) + 1).await,
        Some(Delay::Until(time)) => {
            let time_ms = time.timestamp_millis().try_into().unwrap_or(0) + 1;
            start_at(
                time_ms,
                clock::unix_millis(),
                store.time_ms(),
                store.clock_ahead_ms(),
            )
        }
    }
}

/// Returns the start for a time of the wall clock. If the log time is further ahead of that clock
/// than the `ahead_ms` that the store has recorded, the time becomes a delay.
fn start_at(time_ms: u64, wall_ms: u64, log_ms: u64, ahead_ms: u64) -> Start {
    if log_ms.saturating_sub(ahead_ms) > wall_ms.saturating_add(SAME_CLOCK_MS) {
        Start::After(time_ms.saturating_sub(wall_ms))
    } else {
        Start::At(time_ms)
    }
}

/// After a start, the log time may be about to jump over the downtime, which would shorten a
/// relative delay.
async fn start_after(store: &Store, delay_ms: u64) -> Start {
    let deadline = clock::now() + SETTLE_TIMEOUT;
    while !store.is_time_settled() && clock::now() < deadline {
        // A single gateway takes minutes to trust its clock.
        if store.role().borrow().voters == 1 {
            let wall_ms = clock::unix_millis();
            return start_at(
                wall_ms + delay_ms,
                wall_ms,
                store.time_ms(),
                store.clock_ahead_ms(),
            );
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
    }
    Start::After(delay_ms)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::{CallPolicy, WhenFull};

    use super::*;

    #[test]
    fn a_time_is_never_compared_with_a_log_that_is_ahead() {
        for (time_ms, log_ms, ahead_ms, expected) in [
            (8000, 5000, 0, Start::At(8000)),
            (8000, 1000, 0, Start::At(8000)),
            (8000, 9000, 0, Start::After(3000)),
            (4000, 9000, 0, Start::After(0)),
            // The store allows for a recorded lead, even if this gateway's clock is fast.
            (8000, 9000, 4000, Start::At(8000)),
            (8000, 9000, 6000, Start::At(8000)),
            (8000, 9000, 2000, Start::After(3000)),
        ] {
            assert_eq!(start_at(time_ms, 5000, log_ms, ahead_ms), expected);
        }
    }

    #[test]
    fn policies_are_in_milliseconds() {
        let calls = CallPolicy {
            http_timeout: Duration::from_secs(120),
            retry_delays: vec![Duration::from_secs(2), Duration::from_millis(500)],
            retry_statuses: vec![500],
        };
        let expected = Policy {
            timeout_ms: 120_000,
            retry_delays_ms: vec![2000, 500],
            retry_statuses: vec![500],
            postponement_ms: 3_600_000,
            when_full: WhenFull::Reject,
            ..Policy::default()
        };
        let spec = FunctionSpec {
            async_calls: calls,
            ..FunctionSpec::default()
        };
        assert_eq!(policy(&spec), expected);
    }

    #[test]
    fn policy_has_all_retries_and_statuses_that_the_annotation_allows() {
        let spec = FunctionSpec {
            async_calls: CallPolicy {
                http_timeout: Duration::from_secs(120),
                retry_delays: vec![Duration::from_secs(60); 100],
                retry_statuses: (100..=599).collect(),
            },
            ..FunctionSpec::default()
        };

        let stored = policy(&spec);
        assert_eq!(stored.retry_delays_ms, [60_000; 100]);
        assert_eq!(stored.retry_statuses, spec.async_calls.retry_statuses);
    }
}
