//! Retries of synchronous calls, for functions that configure them (`DefaultSync`).
//!
//! Only requests whose body fits into a small buffer are retried: a streamed body cannot be sent
//! again.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::queue::delivery::{self, ResponseClass};
use slimfaas_platform::clock::{self, Tick};

use super::dispatch::{self, Forwarded};
use super::web::affinity::Placement;
use crate::authorize::call::AuthorizedCall;
use crate::budget::body::Purpose;
use crate::context::connection::Connection;
use crate::context::trace::Trace;
use crate::rejection::Side;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound::{Outbound, OutboundFailure};
use crate::upstream::slot::WaitingRequest;

/// Largest body that is buffered for retries.
const BUFFERED_BYTES_MAX: usize = 64 * 1024;

/// Longest `Retry-After` for which a client is kept waiting. With a longer one the client gets the
/// response.
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(10);

/// Forwards the request, and retries after each delay of the policy while attempts fail. The
/// body is buffered for that, and its memory is accounted to `client`.
pub(super) async fn forward(
    connection: &Connection,
    client: IpAddr,
    authorized: AuthorizedCall,
    mut outbound: Box<Outbound>,
    placement: &mut Placement,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded, OutboundFailure> {
    // The client's connection can be upgraded only once.
    if outbound.wants_upgrade() {
        return dispatch::forward(connection, authorized, outbound, placement, now, trace).await;
    }
    if !outbound.has_body() {
        return retry_buffered(connection, authorized, outbound, placement, now, trace).await;
    }

    let purpose = Purpose::Call(authorized.function().id.clone());
    let mut buffer = connection
        .gateway()
        .body_memory
        .buffer(connection.gateway().payer(client), purpose)
        .await?;
    // Under memory pressure the budget may revoke the grant, which cancels the call.
    let memory_grant = Arc::clone(buffer.arrival());

    // Boxed to keep the future of requests without a body small.
    let forwarding = Box::pin(async {
        let is_fully_buffered = outbound
            .buffer_body(BUFFERED_BYTES_MAX, &mut buffer)
            .await?;
        memory_grant.mark_buffered();

        // A body that exceeds the buffer is streamed, and gets a single attempt.
        if is_fully_buffered {
            retry_buffered(connection, authorized, outbound, placement, now, trace).await
        } else {
            dispatch::forward(connection, authorized, outbound, placement, now, trace).await
        }
    });
    memory_grant.unless_revoked(forwarding).await?
}

/// Sends a request whose body is empty or fully buffered, until a result is final or the retries
/// are exhausted.
async fn retry_buffered(
    connection: &Connection,
    authorized: AuthorizedCall,
    outbound: Box<Outbound>,
    placement: &mut Placement,
    now: Tick,
    trace: &mut Trace,
) -> Result<Forwarded, OutboundFailure> {
    let function = authorized.function();
    let policy = &function.spec.sync_calls;
    for policy_delay in &policy.retry_delays {
        let attempt = outbound.duplicate();
        let result = dispatch::forward(
            connection,
            authorized.clone(),
            attempt,
            placement,
            now,
            trace,
        )
        .await;
        let Some(delay) = retry_delay(&result, &policy.retry_statuses, *policy_delay) else {
            return result;
        };

        // A call that waits for a retry holds a connection, so it counts as a waiting request.
        let waiting_max = connection.gateway().limits.waiting_per_function;
        let Ok(_waiting) = WaitingRequest::enter(function, waiting_max) else {
            return result;
        };

        // Releases the slot and the connection before the wait.
        drop(result);
        connection.gateway().stats.retries.add(1, &[]);
        tokio::time::sleep(delay).await;
    }

    // The result of the last attempt is always final.
    dispatch::forward(connection, authorized, outbound, placement, now, trace).await
}

/// Returns the delay before the next attempt, which is at least the policy's `delay`; `None` if
/// `result` is final.
fn retry_delay(
    result: &Result<Forwarded, OutboundFailure>,
    statuses: &[u16],
    delay: Duration,
) -> Option<Duration> {
    match result {
        Ok(forwarded) => {
            let head = &forwarded.response.response;
            let class = delivery::classify(head.status().as_u16(), statuses);
            if class != ResponseClass::TransientFailure {
                return None;
            }

            let retry_after = delivery::retry_after(head.headers(), clock::utc().into());
            if retry_after > delay.max(CLIENT_WAIT_MAX) {
                return None;
            }
            Some(delay.max(retry_after))
        }
        Err(ForwardFailure::Unsent(_)) => Some(delay),
        Err(ForwardFailure::Final(rejection)) if rejection.side() == Side::Function => Some(delay),
        Err(ForwardFailure::Final(_) | ForwardFailure::ClientGone) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::body::BufferRefusal;
    use crate::rejection::Rejection;

    #[test]
    fn retries_only_failures_of_the_function() {
        let delay = Duration::from_secs(3);

        for (rejection, expected) in [
            (Rejection::StartFailed, Some(delay)),
            (Rejection::ConnectFailed, Some(delay)),
            (Rejection::ResponseFailed, Some(delay)),
            (Rejection::NotFound, None),
            (Rejection::BodyTooSlow, None),
            (Rejection::BuffersFull(BufferRefusal::Unavailable), None),
            (Rejection::FunctionRemoved, None),
        ] {
            let result = Err(ForwardFailure::Final(rejection.clone()));
            assert_eq!(retry_delay(&result, &[], delay), expected, "{rejection:?}");
        }

        let abandoned = Err(ForwardFailure::ClientGone);
        assert_eq!(retry_delay(&abandoned, &[], delay), None);
    }
}
