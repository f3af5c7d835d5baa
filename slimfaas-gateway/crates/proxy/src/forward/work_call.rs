//! Lets the calls of [`work`] wake a function during `OnClick`, and records them on all gateways.

use std::convert::Infallible;
use std::time::Duration;

use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::Function;
use slimfaas_registry::waits::{RENEWAL_INTERVAL, WorkloadWait};
use slimfaas_registry::{PeerPod, work};

use super::held_caller;
use crate::context::connection::{Connection, IDENTIFY_INTERVAL};

/// Maximum wait for the evidence that a call is work.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Records a call of `target` if its caller is at work.
pub(crate) fn record(connection: &Connection, target: &Function) {
    if let Some(caller) = working_caller(connection, target) {
        publish(connection, caller, target);
    }
}

/// Records a call that is work for as long as it lasts, also for gateways that start meanwhile.
pub(super) async fn keep_recording(connection: &Connection, target: &Function) -> Infallible {
    while let Some(caller) = working_caller(connection, target) {
        publish(connection, caller, target);
        tokio::time::sleep(RENEWAL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Returns whether a call wakes `target` although it awaits a visitor's click.
pub(super) fn needs_no_click(connection: &Connection, target: &Function) -> bool {
    target.live.decision().awaits_click() && working_caller(connection, target).is_some()
}

/// Returns whether a call is not known to be work, but may turn out to be in a moment.
pub(super) fn is_in_doubt(connection: &Connection, target: &Function) -> bool {
    let gateway = connection.gateway();
    match connection.peer_pod() {
        // A migration connects before the kubelet has reported the address of its pod.
        None => {
            gateway.callers.tenant_at(connection.peer.ip()).is_none()
                && gateway.callers.awaits_tenant_addresses()
        }
        // Work may have called this function a moment ago, which its agent has yet to report.
        Some(pod) => {
            let view = gateway.registry.view();
            let caller = view.function(&pod.workload);
            caller.is_some_and(|caller| !is_inside(caller, target))
                && working_caller(connection, target).is_none()
        }
    }
}

/// Waits until a call is no longer [`is_in_doubt`], or for [`EVIDENCE_TIMEOUT`].
pub(super) async fn await_evidence(connection: &Connection, target: &Function) {
    let deadline = clock::now() + EVIDENCE_TIMEOUT;
    while is_in_doubt(connection, target) && clock::now() < deadline {
        tokio::time::sleep(IDENTIFY_INTERVAL).await;
    }
}

fn working_caller(connection: &Connection, target: &Function) -> Option<FunctionId> {
    let caller = match (connection.peer_pod(), connection.presumed_caller()) {
        (Some(PeerPod { job: Some(job), .. }), _) => job,
        (Some(PeerPod { workload, .. }), _) | (None, Caller::Pod { workload, .. }) => workload,
        (None, _) => return None,
    };

    let gateway = connection.gateway();
    let view = gateway.registry.view();
    if view
        .function(&caller)
        .is_some_and(|caller| is_inside(caller, target))
    {
        return None;
    }

    let now = Tick::of(clock::now());
    let with_group = |id: &FunctionId| view.with_group(id);
    let is_running_job = |id: &FunctionId| gateway.callers.is_running_job(id);
    work::is_at_work(&caller, now, with_group, is_running_job).then_some(caller)
}

fn is_inside(caller: &Function, target: &Function) -> bool {
    caller.id == target.id || caller.shares_group_with(target)
}

fn publish(connection: &Connection, caller: FunctionId, target: &Function) {
    let wait = WorkloadWait {
        caller,
        target: target.id.clone(),
        blocks_start: false,
        is_work: true,
    };
    held_caller::publish(&connection.gateway().registry, wait);
}
