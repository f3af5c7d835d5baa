//! Records which Jobs and functions call a function through the gateways, as node agents do for
//! direct connections. The scaler decides which of these calls count during `OnClick`. Those of
//! members order the stop of their group.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::ScaleToZero;
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::PeerPod;
use slimfaas_registry::view::Function;
use slimfaas_registry::waits::{RENEWAL_INTERVAL, WorkloadWait};

use super::held_caller;
use crate::context::connection::{CallerLookup, Connection, IDENTIFY_INTERVAL};

/// Time for which an unidentified caller is looked up again.
pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// The caller of a function, as far as `OnClick` is concerned.
enum CallerKind {
    /// A Job, or a function outside of the target's group.
    Workload(FunctionId),
    /// No known pod. A migration connects before the kubelet has reported the address of its pod.
    Unidentified,
    /// The target itself, or a member of its group.
    Member,
    /// A caller that neither is a Job nor can be held awake, such as an ingress controller.
    Visitor,
}

/// Identifies the process behind a new connection of the local mode, if any function has an
/// `OnClick` period. That takes milliseconds, so it otherwise happens only on demand, and a chain of
/// calls would end at a public function that is awake.
pub(crate) async fn identify_local_caller(connection: &Connection) {
    let has_on_click = connection.gateway().registry.view().has_on_click_period();
    if has_on_click {
        connection.workload().await;
    }
}

/// Records one call of `target`.
pub(crate) fn record(connection: &Connection, target: &Function) {
    if let CallerKind::Workload(caller) = identify(connection, target) {
        publish(connection, &caller, target);
    }
}

/// Records a call that is not sampled, so that the callers of a busy function cannot hide a Job. A
/// connection looks its caller up once in each [`RENEWAL_INTERVAL`].
#[inline]
pub(crate) fn record_if_due(connection: &Connection, target: &Function, now: Tick) {
    let mut last = connection.last_caller_lookup.borrow_mut();
    if !last.as_ref().is_some_and(|last| last.covers(target, now)) {
        *last = Some(look_up_and_record(connection, target, now));
    }
}

#[cold]
fn look_up_and_record(connection: &Connection, target: &Function, now: Tick) -> CallerLookup {
    let kind = identify(connection, target);

    // This spares the peers a message for each connection of a caller that reuses none.
    if let CallerKind::Workload(caller) = &kind {
        let recorded_at = target.live.recent_callers.last_call(caller);
        if recorded_at.is_none_or(|at| at.until(now) >= RENEWAL_INTERVAL) {
            publish(connection, caller, target);
        }
    }

    CallerLookup {
        target: match kind {
            CallerKind::Workload(_) | CallerKind::Member => Some(Arc::clone(&target.live)),
            CallerKind::Unidentified | CallerKind::Visitor => None,
        },
        expires_at: now + RENEWAL_INTERVAL,
    }
}

/// Records a member's call on a route for the stop order, if that order is all that the call needs.
/// Returns whether it has, in which case the call must not restart the inactivity timeout.
pub(super) fn record_for_stop_order(connection: &Connection, target: &Function, now: Tick) -> bool {
    // Only a call that restarts the timeout cancels a stop, ends a freeze, or adds replicas.
    let needs_scaler = !target.live.decision().wants_replicas()
        || target.plan.sleep.freezes
        || target.plan.load.demand_max.is_some();
    if needs_scaler {
        return false;
    }
    let Some(caller) = member_that_stops(connection, target) else {
        return false;
    };

    let mut last = connection.last_caller_lookup.borrow_mut();
    if !last.as_ref().is_some_and(|last| last.covers(target, now)) {
        publish(connection, &caller, target);
        *last = Some(CallerLookup {
            target: Some(Arc::clone(&target.live)),
            expires_at: now + RENEWAL_INTERVAL,
        });
    }
    true
}

/// Returns the caller if it stops with the group of `target`. The calls of a member that keeps its
/// pods may be the only sign of its visitors. So may those of a local process, which no agent sees.
fn member_that_stops(connection: &Connection, target: &Function) -> Option<FunctionId> {
    let gateway = connection.gateway();
    if gateway.origin_policy.is_local_mode() {
        return None;
    }
    let Caller::Pod { workload, .. } = connection.presumed_caller() else {
        return None;
    };

    let view = gateway.registry.view();
    let caller = view.function(&workload)?;
    let sleep = caller.plan.sleep;
    let keeps_pods = sleep.has_minimum
        || sleep.freezes
        || matches!(
            sleep.scale_to_zero,
            ScaleToZero::Harmful | ScaleToZero::WhenForced
        );
    if keeps_pods || !caller.shares_group_with(target) {
        return None;
    }
    Some(workload)
}

/// Records a call for as long as it lasts, also for gateways that start meanwhile.
pub(super) async fn keep_recording(connection: &Connection, target: &Function) -> ! {
    let deadline = clock::now() + IDENTIFY_TIMEOUT;
    let mut caller = identify(connection, target);
    while matches!(caller, CallerKind::Unidentified) && clock::now() < deadline {
        // Only the caller of a function that is off waits for the result.
        let pause = if target.live.decision().awaits_click() {
            IDENTIFY_INTERVAL
        } else {
            RENEWAL_INTERVAL
        };
        tokio::time::sleep(pause).await;
        caller = identify(connection, target);
    }
    let CallerKind::Workload(caller) = caller else {
        std::future::pending::<!>().await
    };

    loop {
        publish(connection, &caller, target);

        // No event tells the scaler that a Job or a hold has turned out to be behind the caller.
        if target.live.decision().awaits_click() {
            let now = Tick::of(clock::now());
            connection.gateway().wake.wake(target, now);
        }
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
}

/// Returns whether `target` awaits a visitor's click, and the scaler may start it for this caller.
pub(super) fn may_need_no_click(connection: &Connection, target: &Function) -> bool {
    target.live.decision().awaits_click()
        && matches!(
            identify(connection, target),
            CallerKind::Workload(_) | CallerKind::Unidentified
        )
}

/// Like [`may_need_no_click`], but false for a caller that is not identified yet.
pub(crate) fn is_no_visitor(connection: &Connection, target: &Function) -> bool {
    target.live.decision().awaits_click()
        && matches!(identify(connection, target), CallerKind::Workload(_))
}

/// Returns whether the caller is a Job, is held, or needs one of these to run. Other functions
/// mostly work for visitors, so they should not wait for the scaler to trace their calls.
pub(crate) fn is_likely_to_count(connection: &Connection, target: &Function) -> bool {
    let CallerKind::Workload(caller) = identify(connection, target) else {
        return false;
    };

    let view = connection.gateway().registry.view();
    view.function(&caller).is_none_or(|function| {
        let mode = function.live.decision().calendar.mode;
        matches!(mode, WakeMode::Held | WakeMode::OnClick)
    })
}

fn identify(connection: &Connection, target: &Function) -> CallerKind {
    let gateway = connection.gateway();
    // This is read first, so that a pod that becomes known meanwhile is not taken for a visitor.
    let may_be_new_pod = gateway.callers.tenant_at(connection.peer.ip()).is_none()
        && gateway.callers.awaits_tenant_addresses();

    let workload = match (connection.peer_pod(), connection.presumed_caller()) {
        (Some(PeerPod { job: Some(job), .. }), _) | (None, Caller::Job { job }) => {
            return CallerKind::Workload(job);
        }
        (Some(PeerPod { workload, .. }), _) | (None, Caller::Pod { workload, .. }) => workload,
        (None, _) if may_be_new_pod => return CallerKind::Unidentified,
        (None, _) => return CallerKind::Visitor,
    };

    match gateway.registry.view().function(&workload) {
        Some(caller) if caller.id != target.id && !caller.shares_group_with(target) => {
            CallerKind::Workload(workload)
        }
        Some(_) => CallerKind::Member,
        None => CallerKind::Visitor,
    }
}

fn publish(connection: &Connection, caller: &FunctionId, target: &Function) {
    let wait = WorkloadWait {
        caller: caller.clone(),
        target: target.id.clone(),
        blocks_start: false,
    };
    held_caller::publish(&connection.gateway().registry, wait);
}
