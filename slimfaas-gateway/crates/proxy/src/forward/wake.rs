//! Waits until a function has a ready endpoint. Changes of the registry end the wait. Only the
//! state of a caller and the phase of its group are polled.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::Limits;
use slimfaas_model::spec::{CallPolicy, Pause};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::start::{ColdStart, StartReceipt};
use slimfaas_registry::view::Function;

use super::{held_caller, recent_caller};
use crate::authorize::role::CallerRole;
use crate::context::connection::{Connection, IDENTIFY_INTERVAL};
use crate::context::gateway::Gateway;
use crate::context::trace::{self, Trace};
use crate::rejection::Rejection;
use crate::upstream::slot::{SlotUse, WaitingRequest};

/// Time for which a call waits for the decision to start. Another gateway may have woken a member's
/// group, or an agent may have yet to report that a Job is behind a call during `OnClick`.
const DECISION_GRACE: Duration = Duration::from_secs(5);

/// Time for which a call waits for a role that no pod of a ready resource has. The operator's
/// condition may still be the one from before the sleep.
const ROLE_GRACE: Duration = Duration::from_secs(15);

/// The kind of request that waits for a function.
#[derive(Clone, Copy)]
pub(crate) enum WakeWaiter {
    /// A call, which is rejected if `waiting_max` others wait for the function.
    Call { waiting_max: u32 },
    /// An event, which the function's backlog has already admitted.
    Event,
}

/// The limits of a wait for a function.
#[derive(Clone, Copy)]
pub(crate) struct WakePolicy {
    pub(crate) waiter: WakeWaiter,
    pub(crate) timeout: Duration,
    /// The wait also ends once the function is known to be broken. The call still counts as demand.
    pub(crate) fails_fast: bool,
}

impl WakePolicy {
    /// Returns the policy of a synchronous call.
    pub(crate) fn for_call(limits: &Limits, function: &Function) -> Self {
        let timeout = wait_limit(function, function.spec.sync_calls.http_timeout);
        Self {
            waiter: WakeWaiter::Call {
                waiting_max: limits.waiting_per_function,
            },
            timeout: limits.wake_timeout.unwrap_or(timeout),
            fails_fast: true,
        }
    }
}

/// Returns the time for which a call or an event waits: as long as the start counts as progressing.
/// An owner who has lowered `HttpTimeout` prefers an early error.
pub(crate) fn wait_limit(function: &Function, http_timeout: Duration) -> Duration {
    if http_timeout < CallPolicy::DEFAULT_TIMEOUT {
        http_timeout
    } else {
        http_timeout.max(function.workload.progress_deadline())
    }
}

/// A function with at least one endpoint.
pub(crate) struct Ready {
    pub(crate) function: Arc<Function>,
    /// The cold start, if the request had to wait. Boxed to keep the future of other calls small.
    pub(crate) cold_start: Option<Box<ColdStart>>,
}

impl Ready {
    /// Records the wait in the request's trace and in the metrics.
    pub(crate) fn record(&self, gateway: &Gateway, trace: &mut Trace) {
        trace::ready(gateway, trace, self.cold_start.as_deref());
        if let Some(started) = &self.cold_start {
            gateway.stats.started_cold(&self.function, started);
        }
    }
}

/// Wakes a function that is not serving, waits until it is, and returns its updated state.
pub(crate) async fn wake_and_wait(
    gateway: &Gateway,
    function: &Function,
    policy: WakePolicy,
) -> Result<Ready, Rejection> {
    wait(gateway, function, policy, None).await
}

/// Gives the scaler time to start a function that awaits a click, for a caller that is recorded.
pub(crate) async fn wait_for_decision(gateway: &Gateway, function: &Function) {
    let grace_end = clock::now() + DECISION_GRACE;
    while function.live.decision().awaits_click() && clock::now() < grace_end {
        // No event tells the scaler that a Job or a hold has turned out to be behind the caller.
        gateway.wake.wake(function, Tick::of(clock::now()));
        tokio::time::sleep(IDENTIFY_INTERVAL).await;
    }
}

/// Waits until a function serves the caller of `connection`, and returns it as that caller sees it.
/// A member wakes it only as [`held_caller`] decides.
pub(super) async fn wait_as_caller(
    connection: &Connection,
    function: &Function,
) -> Result<Ready, Rejection> {
    let gateway = connection.gateway();
    let policy = WakePolicy::for_call(&gateway.limits, function);
    let awaits_click = function.live.decision().awaits_click();
    let has_roles =
        function.spec.group.is_some() || connection.pod_client().is_some() || awaits_click;

    // The local mode identifies a caller only on demand.
    if has_roles && connection.known_caller().is_none() {
        connection.workload().await;
    }

    tokio::select! {
        biased; // the scaler must know the caller before the wake, and an endpoint ends any wait
        never = recent_caller::keep_recording(connection, function) => never,
        result = wait(gateway, function, policy, has_roles.then_some(connection)) => result,
        () = held_caller::until_circular(connection, &function.id) => Err(Rejection::CircularWait),
    }
}

async fn wait(
    gateway: &Gateway,
    function: &Function,
    policy: WakePolicy,
    caller: Option<&Connection>,
) -> Result<Ready, Rejection> {
    check_wakeable(function, caller)?;

    let had_endpoints = !function.endpoints.is_empty();
    let wait_started = clock::now();
    let is_member = caller.is_some_and(|caller| caller.is_member(function));
    let kind = if is_member {
        SlotUse::Passive
    } else {
        SlotUse::Synchronous
    };
    let waiting_guard = match policy.waiter {
        WakeWaiter::Call { waiting_max } => WaitingRequest::enter_as(kind, function, waiting_max)?,
        WakeWaiter::Event => WaitingRequest::enter_event(function),
    };
    if !is_member {
        gateway.wake.wake(function, Tick::of(wait_started));
    }

    let deadline = wait_started + policy.timeout;
    let wait = until_serving(gateway, function, policy, caller);
    let Ok(wake_result) = tokio::time::timeout_at(deadline, wait).await else {
        return Err(Rejection::WakeTimeout {
            after: policy.timeout,
        });
    };
    let updated_function = wake_result?;
    drop(waiting_guard);

    // A function that already had endpoints was only waiting for a dependency.
    let cold_start = if had_endpoints {
        None
    } else {
        Some(Box::new(record_cold_start(function, wait_started)))
    };
    Ok(Ready {
        function: updated_function,
        cold_start,
    })
}

/// Splits the wait that ends now into the phases of a cold start, and records it for the function.
fn record_cold_start(function: &Function, wait_started: Instant) -> ColdStart {
    let cold_start = function.live.start.receipt(wait_started, clock::now());
    function.live.start.record_receipt(StartReceipt {
        at: clock::unix_millis(),
        waited: cold_start,
    });
    cold_start
}

async fn until_serving(
    gateway: &Gateway,
    function: &Function,
    policy: WakePolicy,
    caller: Option<&Connection>,
) -> Result<Arc<Function>, Rejection> {
    let grace_end = clock::now() + DECISION_GRACE;
    let role_service = caller.and_then(role_service_of);
    let mut role_deadline = None;
    loop {
        // Subscribe before reading the view, so that no change is missed.
        let changed = function.live.changed();
        tokio::pin!(changed);
        changed.as_mut().enable();

        // The role is read first, so that a caller who is identified meanwhile is polled again.
        let role = caller.map_or(CallerRole::Outsider, |caller| caller.role(function));
        let current = match (gateway.registry.view().function(&function.id), caller) {
            (None, _) => return Err(Rejection::FunctionRemoved),
            (Some(current), None) => Arc::clone(current),
            (Some(current), Some(caller)) => caller.view_of(current),
        };
        if current.is_serving {
            return Ok(current);
        }

        let is_in_grace = clock::now() < grace_end;
        check_wakeable(&current, if is_in_grace { caller } else { None })?;
        if policy.fails_fast && current.live.start.progress().is_broken {
            return Err(Rejection::StartFailed);
        }
        if role == CallerRole::Member && !is_in_grace && !is_up(&current) {
            return Err(Rejection::WakeTimeout {
                after: DECISION_GRACE,
            });
        }

        if !role_service.is_some_and(|service| current.workload.lacks_role(service)) {
            role_deadline = None;
        } else if clock::now() >= *role_deadline.get_or_insert(clock::now() + ROLE_GRACE) {
            return Err(Rejection::ConnectFailed);
        }

        // No change ends the grace of a call to a missing role, or to a function that is still off.
        let is_settled = matches!(role, CallerRole::Outsider | CallerRole::Insider)
            && role_deadline.is_none()
            && !current.live.decision().is_off();
        if is_settled {
            changed.await;
        } else {
            let _ = tokio::time::timeout(IDENTIFY_INTERVAL, changed).await;
        }
    }
}

/// Returns the name of the caller's Service, if that selects pods by a role.
fn role_service_of(caller: &Connection) -> Option<&str> {
    let target = caller.pod_client()?.authorization.target();
    target.role_service.as_deref()
}

/// Rejects a call unless it may start the function, or wait for its start. During `OnClick`, that
/// depends on the `caller`.
pub(super) fn check_wakeable(
    function: &Function,
    caller: Option<&Connection>,
) -> Result<(), Rejection> {
    if function.spec.pause == Some(Pause::Stopped) {
        return Err(Rejection::Paused);
    }
    let decision = function.live.decision();
    if decision.is_off()
        && !caller.is_some_and(|caller| recent_caller::may_need_no_click(caller, function))
    {
        return Err(Rejection::scheduled_off(decision.calendar, clock::utc()));
    }
    Ok(())
}

/// Returns whether the function's group, or else the function itself, should be running.
pub(super) fn is_up(function: &Function) -> bool {
    match &function.live.decision().group {
        Some(group) => group.phase.is_up(),
        None => function.replicas_requested > 0,
    }
}
