//! Retries of synchronous calls, for functions that configure them (`DefaultSync`).
//!
//! Only requests whose body fits into a small buffer are retried: a streamed body cannot be sent again.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use slimfaas_runtime::clock::Tick;
use slimfaas_table::view::Function;

use crate::budget::body::Purpose;
use crate::rejection::Side;
use crate::trace::Trace;
use crate::upstream::{ForwardFailure, Outbound};
use crate::{Core, Forwarded, forward};

/// Largest body that is buffered for retries.
const BUFFERED_BYTES_MAX: usize = 64 * 1024;

/// Forwards the request, and retries after each delay of the policy while attempts fail.
pub(crate) async fn forward_with_retries(
    core: &Core,
    client: IpAddr,
    function: Arc<Function>,
    mut outbound: Box<Outbound>,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded, ForwardFailure> {
    if outbound.wants_upgrade() {
        return forward(core, function, outbound, now, trace).await;
    }
    if !outbound.has_body() {
        return attempts(core, function, outbound, now, trace).await;
    }
    let purpose = Purpose::Call(function.id.clone());
    let mut buffer = core.gateway.body_memory.buffer(client, purpose).await?;
    let arrival = Arc::clone(buffer.arrival());
    // Boxed to keep the future of requests without a body small.
    let forwarding = Box::pin(async {
        let is_whole = outbound.buffer_body(BUFFERED_BYTES_MAX, &mut buffer).await?;
        arrival.keep();
        if is_whole {
            attempts(core, function, outbound, now, trace).await
        } else {
            forward(core, function, outbound, now, trace).await
        }
    });
    arrival.unless_revoked(forwarding).await?
}

async fn attempts(
    core: &Core,
    function: Arc<Function>,
    outbound: Box<Outbound>,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded, ForwardFailure> {
    let policy = function.spec.sync_calls.clone();
    for delay in &policy.retry_delays {
        let attempt = outbound.again();
        let result = forward(core, Arc::clone(&function), attempt, now, trace).await;
        if !failed(&result, &policy.retry_statuses) {
            return result;
        }
        // Releases the slot and the connection before the wait.
        drop(result);
        core.gateway.stats.retries.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(*delay).await;
    }
    forward(core, function, outbound, now, trace).await
}

fn failed(result: &Result<Forwarded, ForwardFailure>, statuses: &[u16]) -> bool {
    match result {
        Ok(forwarded) => statuses.contains(&forwarded.response.status().as_u16()),
        Err(ForwardFailure::Unsent(_)) => true,
        Err(ForwardFailure::Final(rejection)) => rejection.side() == Side::Function,
        Err(ForwardFailure::ClientGone) => false,
    }
}
