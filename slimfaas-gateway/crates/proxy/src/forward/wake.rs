//! Waits until a function has a ready endpoint. Changes of the registry end the wait, without
//! polling.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::Limits;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::start::{ColdStart, StartReceipt};
use slimfaas_registry::view::Function;

use crate::context::gateway::Gateway;
use crate::context::trace::{self, Trace};
use crate::rejection::Rejection;
use crate::upstream::slot::WaitingRequest;

/// The limits of a wait for a function.
#[derive(Clone, Copy)]
pub(crate) struct WakePolicy {
    /// Maximum number of requests that wait for the function.
    pub(crate) waiting_max: u32,
    pub(crate) timeout: Duration,
    /// The wait also ends once the function is known to be broken. The call still counts as demand.
    pub(crate) fails_fast: bool,
}

impl WakePolicy {
    pub(crate) fn for_call(limits: &Limits, function: &Function) -> Self {
        let http_timeout = function.spec.sync_calls.http_timeout;
        Self {
            waiting_max: limits.waiting_per_function,
            timeout: limits.wake_timeout.unwrap_or(http_timeout),
            fails_fast: true,
        }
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
    let had_endpoints = !function.endpoints.is_empty();
    let wait_started = clock::now();
    let waiting_guard = WaitingRequest::enter(function, policy.waiting_max)?;
    gateway.wake.wake(function, Tick::of(wait_started));

    let deadline = wait_started + policy.timeout;
    let wait = until_serving(&gateway.registry, function, policy);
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
    registry: &Registry,
    function: &Function,
    policy: WakePolicy,
) -> Result<Arc<Function>, Rejection> {
    loop {
        // Subscribe before reading the view, so that no change is missed.
        let changed = function.live.changed();
        tokio::pin!(changed);
        changed.as_mut().enable();

        match registry.view().function(&function.id) {
            None => return Err(Rejection::FunctionRemoved),
            Some(current) if current.is_serving => return Ok(Arc::clone(current)),
            Some(current) if policy.fails_fast && current.live.start.progress().is_broken => {
                return Err(Rejection::StartFailed);
            }
            Some(_) => {}
        }
        changed.await;
    }
}
