//! Offers a request to the endpoints of its function until one accepts it.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::access::path::RequestPath;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::pod::ThawStatus;
use slimfaas_registry::start::ColdStart;
use slimfaas_registry::view::Function;

use super::accrual::{self, ReplicaOutcome};
use super::held_caller::{self, WaitVerdict};
use super::web::affinity::Placement;
use super::{repeat, wake};
use crate::authorize::call::AuthorizedCall;
use crate::context::connection::Connection;
use crate::context::trace::{self, Trace};
use crate::rejection::Rejection;
use crate::upstream::offer::{self, ForwardFailure, Offer};
use crate::upstream::outbound::UpstreamResponse;
use crate::upstream::slot::{Slot, SlotUse, WaitingRequest};

/// Connection attempts per request.
pub(crate) const CONNECT_ATTEMPTS_MAX: u32 = 10;

/// Maximum pause after all endpoints have refused a connection.
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Time for the response to a call that came by a Service. A direct call has no timeout.
const UNTIMED: Duration = Duration::from_hours(24);

/// Pause between further connection attempts while a Service does not route to its ready pods yet.
pub(crate) const SERVICE_PAUSE: Duration = Duration::from_millis(500);

/// A function's response whose body has not been relayed yet.
pub(crate) struct Forwarded<R = UpstreamResponse> {
    pub(crate) response: R,
    pub(crate) slot: Slot,
    pub(crate) cold_start: Option<Box<ColdStart>>,
    /// The request has thawed its pod.
    pub(crate) was_frozen: bool,
}

/// Waits for an endpoint and a slot, then sends the request. Retries with another endpoint while
/// nothing was sent. A sleeping function is woken first, after which [`repeat`] applies.
pub(crate) async fn forward<R: Offer>(
    connection: &Connection,
    authorized: AuthorizedCall,
    mut request: R,
    placement: &mut Placement,
    received_at: Tick,
    trace: &mut Trace,
) -> Result<Forwarded<R::Response>, ForwardFailure<R>> {
    let core = &*connection.core;
    let gateway = &*core.gateway;
    // The endpoints behind a Service's port are not retired when their pods go. A call that has
    // waited for its body or for a retry would connect to an address that another pod may have now.
    let mut function = match connection.pod_client() {
        Some(_) => reload(connection, authorized.function())?,
        None => Arc::clone(authorized.function()),
    };
    let mut failed_connects = 0;
    let mut cold_start = None;
    // The end of the request's first wait for a wake.
    let mut released_at = None;

    loop {
        if function.is_serving {
            trace::ready(gateway, trace, None);
        } else if placement.kind == SlotUse::Passive && !connection.is_member(&function) {
            // A passive call must not wake the function.
            if !function.awaits_scale_down {
                return Err(ForwardFailure::Unsent(request));
            }
            function = Box::pin(wait_for_scale_down(connection, &function)).await?;
            continue;
        } else {
            // Boxed to keep the future of other calls small.
            let ready = Box::pin(wake::wait_as_caller(connection, &function)).await?;
            ready.record(gateway, trace);
            if released_at.is_none() && !function.awaits_scale_down {
                released_at = Some(Tick::of(clock::now()));
            }
            function = ready.function;
            // A later wait that was no cold start must not erase an earlier one.
            cold_start = ready.cold_start.or(cold_start);
        }

        let timeout = gateway.limits.slot_timeout;
        let Some(slot) = placement
            .acquire(gateway, &function, failed_connects, timeout)
            .await?
        else {
            // The endpoints have left the view, so the function may have to be woken again.
            function = reload(connection, &function)?;
            continue;
        };
        if slot.was_queued && !is_behind_service(connection, &function, &slot)? {
            return Err(ForwardFailure::Unsent(request));
        }

        // The call may have waited for a wake, a slot or a retry.
        if let Some(current) = with_other_rules(connection, &authorized)? {
            let path = request.path();
            // Boxed to keep the future of other calls small.
            Box::pin(reauthorize(connection, &authorized, current, path)).await?;
        }

        let since = released_at.unwrap_or(received_at);
        let copy = if released_at.is_some() || received_at < function.reloads_until {
            repeat::copy(connection, &function, &request, placement.kind, since)
        } else {
            None
        };

        let timeout = response_timeout(&function, &request);
        let was_frozen = is_frozen(&function, &slot, received_at);
        trace::begin_attempt(trace, &slot, &mut request);
        let result = offer::send(&core.pool, placement.endpoint(&slot), request, timeout).await;
        trace::end_attempt(trace, &result);

        let outcome = match &result {
            Ok(response) => ReplicaOutcome::of_status(R::status(response).as_u16()),
            Err(failure) => ReplicaOutcome::of_failure(failure),
        };
        accrual::record(&function, placement, &slot, outcome);

        match result {
            Ok(response) => {
                // Connecting to a frozen pod thaws it.
                if was_frozen {
                    function.live.freezing.thawed(&slot.endpoint.pod);
                }
                if let Some(copy) = copy
                    && let Some(pause) =
                        repeat::pause_after(connection, &function, R::status(&response))
                {
                    request = copy;
                    drop((response, slot));
                    pause.await;
                } else {
                    return Ok(Forwarded {
                        response,
                        slot,
                        cold_start,
                        was_frozen,
                    });
                }
            }
            // The endpoint has received nothing, so it is safe to send the request again.
            Err(ForwardFailure::Unsent(unsent)) => {
                request = unsent;
                failed_connects += 1;
                match back_off(connection, &function, slot, failed_connects, since).await? {
                    AfterRefusal::Retry => {}
                    AfterRefusal::GiveUp => return Err(ForwardFailure::Unsent(request)),
                }
            }
            Err(failure) => return Err(failure),
        }
        function = reload(connection, &function)?;
    }
}

/// Returns whether the caller's Service, if any, still leads to the pod and the port of a slot. A
/// queued call may get any of the function's own endpoints, or keep one whose pod has gone.
///
/// Such calls are rare, since a limit on synchronous calls takes the gateways out of the Service.
fn is_behind_service(
    connection: &Connection,
    function: &Function,
    slot: &Slot,
) -> Result<bool, Rejection> {
    if connection.pod_client().is_none() {
        return Ok(true);
    }

    let taken = slot.endpoint.direct();
    let current = reload(connection, function)?;
    Ok(current.endpoints.iter().any(|endpoint| {
        endpoint.pod == taken.pod && endpoint.direct().url.address == taken.url.address
    }))
}

/// Returns the current state of a call's function, if its rules have changed since the call was
/// authorized. Fails if no rule could admit the call any more.
#[inline]
fn with_other_rules(
    connection: &Connection,
    authorized: &AuthorizedCall,
) -> Result<Option<Arc<Function>>, Rejection> {
    let view = connection.gateway().registry.view();
    let current = view
        .function(&authorized.function().id)
        .ok_or(Rejection::FunctionRemoved)?;
    if connection.would_bypass_mesh(current) {
        return Err(Rejection::NotFound);
    }
    if authorized.has_rules_of(current) {
        return Ok(None);
    }
    Ok(Some(Arc::clone(current)))
}

/// Authorizes a call by the rules of `current`, as if it arrived now. A tunnel has no `path`.
async fn reauthorize(
    connection: &Connection,
    authorized: &AuthorizedCall,
    current: Arc<Function>,
    path: Option<RequestPath<'_>>,
) -> Result<(), Rejection> {
    match &connection.service {
        Some(service)
            if service
                .authorization
                .authorize_all_paths(&current)
                .is_some() =>
        {
            return Ok(());
        }
        None if current.spec.is_tcp || !current.spec.has_routes => return Err(Rejection::NotFound),
        _ => {}
    }

    let is_public = match path {
        Some(path) => AuthorizedCall::public(&current, || path).is_some(),
        None => !current.spec.has_private_paths(),
    };
    if !is_public {
        let caller = connection.identify(authorized.sender()).await;
        AuthorizedCall::internal(Some(&current), &caller)?;
    }
    Ok(())
}

/// Waits without waking the function until the cordon of all its pods has ended, which its lease
/// ensures. Returns the function's state at that time.
async fn wait_for_scale_down(
    connection: &Connection,
    function: &Function,
) -> Result<Arc<Function>, Rejection> {
    let waiting_max = connection.gateway().limits.waiting_per_function;
    let _waiting = WaitingRequest::enter_as(SlotUse::Passive, function, waiting_max)?;

    loop {
        // Subscribe before reading the view, so that no change is missed.
        let mut changed = std::pin::pin!(function.live.changed());
        changed.as_mut().enable();

        let current = reload(connection, function)?;
        if !current.awaits_scale_down {
            return Ok(current);
        }
        changed.await;
    }
}

enum AfterRefusal {
    Retry,
    GiveUp,
}

/// Releases the slot of a refused connection, and waits until another attempt is worthwhile. A
/// Service that does not route to its ready pods yet, a pod that has not opened a Service's port
/// yet, and a frozen pod that is replaced unless it answers, are retried for a timeout that
/// begins at `since`.
async fn back_off(
    connection: &Connection,
    function: &Function,
    slot: Slot,
    failed_connects: u32,
    since: Tick,
) -> Result<AfterRefusal, Rejection> {
    let may_wait = slot.kind() != SlotUse::Passive || connection.is_member(function);
    let awaits_port = may_wait && connection.pod_client().is_some();
    if awaits_port && failed_connects as usize >= function.endpoints.len() {
        // Even a ready pod may open a further port only after it has got the answer.
        let is_own_pod = held_caller::leads_to(&slot.endpoint.direct().url, connection.peer.ip());
        let verdict = held_caller::renew_wait(connection, &function.id);
        if verdict == WaitVerdict::Circular || (is_own_pod && connection.is_member(function)) {
            return Err(Rejection::CircularWait);
        }
    }

    let thaw = function.live.freezing.thaw_status(&slot.endpoint.pod);
    let awaits_thaw = may_wait && matches!(thaw, ThawStatus::Unconfirmed(_));

    // Waiting for a Service may take as long as a cold start, so the same limit of waiting requests
    // applies.
    let is_lagging = awaits_port || awaits_thaw || slot.endpoint.is_lagging();
    let waiting_max = connection.gateway().limits.waiting_per_function;
    let _waiting = if is_lagging {
        Some(WaitingRequest::enter_as(
            slot.kind(),
            function,
            waiting_max,
        )?)
    } else {
        None
    };
    drop(slot);

    if failed_connects >= CONNECT_ATTEMPTS_MAX {
        let wake_timeout = connection.gateway().limits.wake_timeout;
        let deadline = since + wake_timeout.unwrap_or(function.spec.sync_calls.http_timeout);
        let now = Tick::of(clock::now());
        if !is_lagging || now >= deadline {
            return Ok(AfterRefusal::GiveUp);
        }

        if let Some(client) = connection.pod_client()
            && let Some(port) = client.authorization.target().pod_port
        {
            function.live.direct.record_closed_port(port, now);
        }
        tokio::time::sleep(SERVICE_PAUSE).await;
    } else if failed_connects as usize >= function.endpoints.len() {
        // All endpoints refused: the view is about to change, or the function is overloaded.
        let _ = tokio::time::timeout(CONNECT_PAUSE, function.live.changed()).await;
    }
    Ok(AfterRefusal::Retry)
}

/// Returns the function's current state, as the caller sees it.
fn reload(connection: &Connection, function: &Function) -> Result<Arc<Function>, Rejection> {
    let view = connection.gateway().registry.view();
    let current = view
        .function(&function.id)
        .ok_or(Rejection::FunctionRemoved)?;
    Ok(connection.view_of(current))
}

fn response_timeout(function: &Function, request: &impl Offer) -> Duration {
    if request.is_untimed() {
        UNTIMED
    } else {
        function.spec.sync_calls.http_timeout
    }
}

#[inline]
fn is_frozen(function: &Function, slot: &Slot, now: Tick) -> bool {
    function.plan.sleep.freezes && function.live.freezing.is_frozen(&slot.endpoint.pod, now)
}

/// Returns the `Server-Timing` value for a request that waited for a cold start or a thaw.
pub(crate) fn server_timing(
    cold_start: Option<&ColdStart>,
    was_frozen: bool,
    started: Instant,
) -> Option<String> {
    match cold_start {
        Some(cold_start) => Some(cold_start.server_timing()),
        None if was_frozen => {
            let millis = started.elapsed().as_secs_f64() * 1000.0;
            Some(format!("frozen;dur={millis:.3}"))
        }
        None => None,
    }
}

#[cfg(test)]
mod tests;
