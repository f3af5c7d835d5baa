//! Waits until a function has a ready endpoint. Changes of the registry end the wait, without
//! polling.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::calls::RequestGauge;
use slimfaas_registry::start::{ColdStart, StartReceipt};
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;

use crate::Gateway;
use crate::context::trace::{self, Trace};
use crate::rejection::Rejection;

/// Counts a waiting request until dropped.
pub(crate) struct WaitingRequest<'a>(&'a RequestGauge);

impl<'a> WaitingRequest<'a> {
    pub(crate) fn enter(function: &'a Function, limit: u32) -> Result<Self, Rejection> {
        let waiting = Self(&function.live.calls.waiting);
        if waiting.0.enter() >= limit {
            return Err(Rejection::TooManyWaiting { limit });
        }
        Ok(waiting)
    }
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        self.0.leave();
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

/// Returns the function once it is serving; wakes it and waits up to `after` if necessary. With
/// `FAIL_FAST`, the wait also ends once the function is known to be broken; the call still counts
/// as demand.
pub(crate) async fn ready<const FAIL_FAST: bool>(
    registry: &Registry,
    wake: &dyn Wake,
    function: Arc<Function>,
    waiting_max: u32,
    after: Duration,
) -> Result<Ready, Rejection> {
    if function.is_serving {
        return Ok(Ready {
            function,
            cold_start: None,
        });
    }
    let started = clock::now();
    let waiting = WaitingRequest::enter(&function, waiting_max)?;
    wake.wake(&function, Tick::of(started));
    let ready = tokio::time::timeout_at(started + after, endpoint(registry, &function, FAIL_FAST))
        .await
        .map_err(|_elapsed| Rejection::WakeTimeout { after })??;
    drop(waiting);
    if !function.endpoints.is_empty() {
        // The request waited for a dependency only.
        return Ok(Ready {
            function: ready,
            cold_start: None,
        });
    }
    let now = clock::now();
    let waited = function.live.start.receipt(started, now);
    function.live.start.record_receipt(StartReceipt {
        at: clock::unix_millis(),
        waited,
    });
    Ok(Ready {
        function: ready,
        cold_start: Some(Box::new(waited)),
    })
}

async fn endpoint(
    registry: &Registry,
    function: &Function,
    fail_fast: bool,
) -> Result<Arc<Function>, Rejection> {
    loop {
        let changed = function.live.changed();
        tokio::pin!(changed);
        changed.as_mut().enable();
        match registry.view().function(&function.id) {
            None => return Err(Rejection::FunctionRemoved),
            Some(now) if now.is_serving => return Ok(Arc::clone(now)),
            Some(now) if fail_fast && now.live.start.progress().is_broken => {
                return Err(Rejection::StartFailed);
            }
            Some(_) => {}
        }
        changed.await;
    }
}
