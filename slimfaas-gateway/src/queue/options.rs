//! Converts the settings of a function and the options of a caller to those of the store.

use std::time::Duration;

use rand::RngCore;
use slimfaas_model::call::CallSecret;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::id::RequestId;
use slimfaas_model::request::QueuedBody;
use slimfaas_model::spec::CallPolicy;
use slimfaas_platform::clock;
use slimfaas_proxy::callback::CallbackReceiver;
use slimfaas_proxy::enqueue::RequestedOptions;
use slimfaas_proxy::enqueue::options::{Delay, ScopedKey};
use slimfaas_registry::view::Function;
use slimfaas_store::state::queue::call::{
    CallOptions, CallbackTarget, IdempotencyKey, ResultRetention, Start,
};
use slimfaas_store::state::queue::request::{Policy, RETRIES_MAX};
use slimfaas_store::{Entropy, Store};

/// Timeout of a callback to another server.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Delays before its retries, in seconds: about four hours in all.
const CALLBACK_RETRY_SECS: [u64; 14] = [
    1, 2, 4, 8, 15, 30, 60, 120, 300, 600, 1800, 3600, 3600, 3600,
];

const CALLBACK_RETRY_STATUSES: [u16; 6] = [408, 429, 500, 502, 503, 504];

/// Maximum wait for the correction of the log time after a start, and its poll interval.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns random bytes from the operating system.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    Entropy.fill_bytes(&mut bytes);
    bytes
}

pub(super) fn new_id() -> RequestId {
    RequestId::new(clock::unix_millis(), random())
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn policy(calls: &CallPolicy) -> Policy {
    Policy {
        timeout_ms: millis(calls.http_timeout),
        retry_delays_ms: calls
            .retry_delays
            .iter()
            .take(RETRIES_MAX)
            .copied()
            .map(millis)
            .collect(),
        retry_statuses: calls
            .retry_statuses
            .iter()
            .take(RETRIES_MAX)
            .copied()
            .collect(),
    }
}

/// Completes a key with the body of its request.
pub(crate) fn idempotency_key(key: &ScopedKey, body: &QueuedBody) -> IdempotencyKey {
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

/// Returns the options of a call, or `None` if it has none.
pub(super) async fn of_call(
    store: &Store,
    function: &Function,
    asked: Option<Box<RequestedOptions>>,
    body: &QueuedBody,
) -> Option<Box<CallOptions>> {
    let ttl_ms = millis(function.spec.durable.result_ttl);
    let RequestedOptions {
        key,
        delay,
        ordering,
        callback,
        traceparent,
    } = *asked.or((ttl_ms > 0).then(Box::default))?;
    Some(Box::new(CallOptions {
        key: key.map(|key| idempotency_key(&key, body)),
        // One more millisecond, since the log truncates its times.
        start: match delay {
            None | Some(Delay::For(Duration::ZERO)) => Start::Now,
            Some(Delay::For(delay)) => start_after(store, millis(delay) + 1).await,
            Some(Delay::Until(time)) => {
                Start::At(time.timestamp_millis().try_into().unwrap_or(0) + 1)
            }
        },
        ordering,
        result: (ttl_ms > 0).then(|| ResultRetention {
            secret: CallSecret { bytes: random() },
            ttl_ms,
        }),
        callback: callback.map(|receiver| CallbackTarget {
            traceparent,
            ..callback_target(&function.id, receiver)
        }),
    }))
}

/// After a start, the log time may be about to jump over the downtime, which would shorten a
/// relative delay.
async fn start_after(store: &Store, delay_ms: u64) -> Start {
    let deadline = clock::now() + SETTLE_TIMEOUT;
    while !store.is_time_settled() && clock::now() < deadline {
        // A single gateway takes minutes to trust its clock.
        if store.role().borrow().voters == 1 {
            return Start::At(clock::unix_millis().max(store.time_ms()) + delay_ms);
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
    }
    Start::After(delay_ms)
}

fn callback_target(caller: &FunctionId, receiver: CallbackReceiver) -> CallbackTarget {
    let (queue, target, policy, is_internal) = match receiver {
        CallbackReceiver::Function {
            function,
            target,
            is_internal,
        } => (
            function.id.clone(),
            target,
            policy(&function.spec.async_calls),
            is_internal,
        ),
        CallbackReceiver::Server(url) => {
            let policy = Policy {
                timeout_ms: millis(CALLBACK_TIMEOUT),
                retry_delays_ms: CALLBACK_RETRY_SECS.map(|secs| secs * 1000).to_vec(),
                retry_statuses: CALLBACK_RETRY_STATUSES.to_vec(),
            };
            (caller.part(StoredPart::Callbacks), url, policy, false)
        }
    };
    CallbackTarget {
        id: new_id(),
        queue,
        target,
        policy,
        is_internal,
        traceparent: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        };
        assert_eq!(policy(&calls), expected);
    }
}
