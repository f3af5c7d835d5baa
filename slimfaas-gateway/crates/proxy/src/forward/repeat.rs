//! Repeats a safe request just after a group's wake, while its member answers 502, 503 or 504.
//!
//! A proxy that starts together with its backend marks it as down, and notices it only at a later
//! health check. After a start by hand nobody calls that early, but a held request always does.

use std::time::Duration;

use http::StatusCode;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::{Function, View};

use crate::context::connection::Connection;
use crate::upstream::offer::Offer;
use crate::upstream::slot::{SlotUse, WaitingRequest};

/// Time for which a request is repeated. Traefik and Caddy check every 30 s by default.
const REPEAT_TIME: Duration = Duration::from_secs(35);

/// Pause before each repeat.
const REPEAT_PAUSE: Duration = Duration::from_millis(500);

/// Copies a request that was first sent at `since`, if it may be sent once more.
#[cold]
pub(super) fn copy<R: Offer>(
    connection: &Connection,
    function: &Function,
    request: &R,
    kind: SlotUse,
    since: Tick,
) -> Option<R> {
    // Monitors and members, such as the proxy's own health check, need the true answer.
    if kind == SlotUse::Passive || connection.role(function).is_inside() {
        return None;
    }

    let policy = &function.spec.sync_calls;
    let deadline = since + REPEAT_TIME.min(policy.http_timeout);
    if !policy.retry_delays.is_empty() || Tick::of(clock::now()) >= deadline {
        return None;
    }
    request.copy_if_safe()
}

/// Returns the pause before a repeat, or `None` if the response with this `status` is final. A
/// pausing request counts as waiting, and is not repeated beyond the limit of those.
#[cold]
pub(super) fn pause_after<'a>(
    connection: &Connection,
    function: &'a Function,
    status: StatusCode,
) -> Option<impl Future<Output = ()> + use<'a>> {
    if !matches!(status.as_u16(), 502..=504) {
        return None;
    }

    let gateway = connection.gateway();
    if !has_woken_with_backend(&gateway.registry.view(), function) {
        return None;
    }

    let waiting = WaitingRequest::enter(function, gateway.limits.waiting_per_function).ok()?;
    gateway.stats.retries.add(1, &[]);
    // Boxed to keep the future of other calls small.
    Some(Box::pin(async move {
        tokio::time::sleep(REPEAT_PAUSE).await;
        drop(waiting);
    }))
}

/// Returns whether another member of the function's group has woken at about the same time.
/// Otherwise the wake cannot be the cause of the error, and the caller gets it at once.
fn has_woken_with_backend(view: &View, function: &Function) -> bool {
    let Some(own_wake) = function.live.wake_timer.current_or_last() else {
        return false;
    };

    view.functions_in(&function.id.namespace)
        .iter()
        .filter(|other| other.id != function.id && other.shares_group_with(function))
        .filter_map(|member| member.live.wake_timer.current_or_last())
        .map(|wake| wake.requested_at + wake.steps.values().sum())
        .any(|ready_at| ready_at + REPEAT_TIME >= own_wake.requested_at)
}
