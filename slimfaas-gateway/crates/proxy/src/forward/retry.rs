//! Retries of synchronous calls, for functions that configure them (`DefaultSync`).
//!
//! Only requests whose body fits into a small buffer are retried: a streamed body cannot be sent
//! again.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::delivery::{self, ResponseClass};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::Function;

use super::wake::WaitingRequest;
use super::web::affinity::Placement;
use crate::budget::body::Purpose;
use crate::context::trace::Trace;
use crate::rejection::Side;
use crate::upstream::{ForwardFailure, Outbound};
use crate::{Core, Forwarded, forward};

/// Largest body that is buffered for retries.
const BUFFERED_BYTES_MAX: usize = 64 * 1024;

/// Longest `Retry-After` for which a client is kept waiting. With a longer one the client gets the
/// response.
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(10);

/// Forwards the request, and retries after each delay of the policy while attempts fail.
pub(crate) async fn forward_with_retries(
    core: &Core,
    client: IpAddr,
    function: Arc<Function>,
    mut outbound: Box<Outbound>,
    placement: Placement,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded, ForwardFailure> {
    if outbound.wants_upgrade() {
        return forward(core, function, outbound, placement, now, trace).await;
    }
    if !outbound.has_body() {
        return attempts(core, function, outbound, placement, now, trace).await;
    }
    let purpose = Purpose::Call(function.id.clone());
    let mut buffer = core.gateway.body_memory.buffer(client, purpose).await?;
    let arrival = Arc::clone(buffer.arrival());
    // Boxed to keep the future of requests without a body small.
    let forwarding = Box::pin(async {
        let is_whole = outbound
            .buffer_body(BUFFERED_BYTES_MAX, &mut buffer)
            .await?;
        arrival.keep();
        if is_whole {
            attempts(core, function, outbound, placement, now, trace).await
        } else {
            forward(core, function, outbound, placement, now, trace).await
        }
    });
    arrival.unless_revoked(forwarding).await?
}

async fn attempts(
    core: &Core,
    function: Arc<Function>,
    outbound: Box<Outbound>,
    placement: Placement,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded, ForwardFailure> {
    let policy = function.spec.sync_calls.clone();
    for delay in &policy.retry_delays {
        let attempt = outbound.again();
        let result = forward(core, Arc::clone(&function), attempt, placement, now, trace).await;
        let Some(delay) = retry_delay(&result, &policy.retry_statuses, *delay) else {
            return result;
        };
        // The function chooses the delay, during which the call holds a client's connection.
        let waiting_max = core.gateway.limits.waiting_per_function;
        let Ok(_waiting) = WaitingRequest::enter(&function, waiting_max) else {
            return result;
        };
        // Releases the slot and the connection before the wait.
        drop(result);
        core.gateway.stats.retries.add(1, &[]);
        tokio::time::sleep(delay).await;
    }
    forward(core, function, outbound, placement, now, trace).await
}

/// Returns the delay before the next attempt, which is at least the policy's `delay`; `None` if
/// `result` is final.
fn retry_delay(
    result: &Result<Forwarded, ForwardFailure>,
    statuses: &[u16],
    delay: Duration,
) -> Option<Duration> {
    match result {
        Ok(forwarded) => {
            let head = &forwarded.response.response;
            if delivery::classify(head.status().as_u16(), statuses)
                != ResponseClass::TransientFailure
            {
                return None;
            }
            let retry_after = delivery::retry_after(head.headers(), clock::utc().into());
            (retry_after <= delay.max(CLIENT_WAIT_MAX)).then_some(delay.max(retry_after))
        }
        Err(ForwardFailure::Unsent(_)) => Some(delay),
        Err(ForwardFailure::Final(rejection)) => {
            (rejection.side() == Side::Function).then_some(delay)
        }
        Err(ForwardFailure::ClientGone) => None,
    }
}
