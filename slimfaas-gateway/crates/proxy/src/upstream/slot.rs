//! Slots: permission to have one request in flight, for a function and for one of its endpoints.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_permits::ExhaustedLimit;
use slimfaas_registry::Registry;
use slimfaas_registry::calls::RequestGauge;
use slimfaas_registry::live::Live;
use slimfaas_registry::view::{Endpoint, Function};

use crate::rejection::Rejection;

/// Counts a waiting request until dropped.
pub(crate) struct WaitingRequest<'a>(&'a RequestGauge);

impl<'a> WaitingRequest<'a> {
    pub(crate) fn enter(function: &'a Function, limit: u32) -> Result<Self, Rejection> {
        Self::enter_as(SlotUse::Synchronous, function, limit)
    }

    /// Counts a request of any kind. The scaler does not see a passive one.
    pub(crate) fn enter_as(
        kind: SlotUse,
        function: &'a Function,
        limit: u32,
    ) -> Result<Self, Rejection> {
        let calls = &function.live.calls;
        let waiting = match kind {
            SlotUse::Passive => Self(&calls.passive),
            SlotUse::Synchronous | SlotUse::Asynchronous => Self(&calls.waiting),
        };
        let others = waiting.0.enter();
        if others >= limit {
            return Err(Rejection::TooManyWaiting { limit });
        }
        Ok(waiting)
    }

    /// Counts an event that waits for a start.
    pub(crate) fn enter_event(function: &'a Function) -> Self {
        let events = &function.live.calls.waiting_events;
        events.enter();
        Self(events)
    }
}

impl Drop for WaitingRequest<'_> {
    fn drop(&mut self) {
        self.0.leave();
    }
}

/// The kind of request that takes a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotUse {
    /// A synchronous call or an event. Concurrency limits apply only with
    /// `SlimFaas/LimitSynchronousCalls`.
    Synchronous,
    /// The delivery of a queued request.
    Asynchronous,
    /// A synchronous call that neither wakes the function nor counts as its activity.
    Passive,
}

impl SlotUse {
    pub(crate) fn needs_permit(self, function: &Function) -> bool {
        if function.spec.concurrency.includes_synchronous {
            return true;
        }
        self == Self::Asynchronous && function.is_limited()
    }

    /// Returns the function's counter of such requests.
    fn counter(self, live: &Live) -> &RequestGauge {
        if self == Self::Passive {
            &live.calls.passive
        } else {
            &live.calls.in_flight
        }
    }
}

/// The history of a request, as far as it affects the choice of its endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallAttempt {
    /// The request has not been offered to an endpoint yet.
    First,
    /// An earlier attempt has failed, or has found no endpoint.
    Retry {
        /// The id of that attempt's endpoint. A queued call does not remember it.
        after: Option<u64>,
    },
}

/// The guard of a request in flight: an endpoint, and permits if concurrency limits apply to the
/// request.
pub struct Slot {
    /// The endpoint to send the request to.
    pub endpoint: Arc<Endpoint>,
    /// True if the request had to wait for the slot.
    pub(crate) was_queued: bool,
    live: Arc<Live>,
    /// The function scales by demand.
    is_measured: bool,
    has_permits: bool,
    awaits_report: bool,
    kind: SlotUse,
}

impl Slot {
    pub(crate) fn kind(&self) -> SlotUse {
        self.kind
    }

    /// Marks the request as work that goes on after a 202, which a scale-down must not interrupt.
    pub(crate) fn await_report(&mut self) {
        self.endpoint.accepted.enter();
        self.live.calls.accepted.enter();
        self.awaits_report = true;
    }

    /// Stops counting the request as activity of its function.
    pub(crate) fn make_passive(&mut self) {
        if std::mem::take(&mut self.is_measured) {
            self.live.calls.work.end();
        }
        SlotUse::Passive.counter(&self.live).enter();
        self.kind.counter(&self.live).leave();
        self.kind = SlotUse::Passive;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if self.is_measured {
            self.live.calls.work.end();
        }
        if self.awaits_report {
            self.endpoint.accepted.leave();
            self.live.calls.accepted.leave();
        }
        self.endpoint.in_flight.leave();
        self.kind.counter(&self.live).leave();
        if self.has_permits {
            self.live.permits.release(&self.endpoint.permits);
            self.endpoint.deliveries.slot_freed();
        }
    }
}

/// The endpoint at which a request takes its slot.
#[derive(Clone, Copy)]
pub(crate) enum SlotTarget<'a> {
    /// The gateway has chosen the endpoint.
    Chosen(&'a Arc<Endpoint>),
    /// The request's session is bound to the endpoint, which serves it even while it drains.
    Session(&'a Arc<Endpoint>),
}

impl<'a> SlotTarget<'a> {
    pub(crate) fn endpoint(self) -> &'a Arc<Endpoint> {
        match self {
            Self::Chosen(endpoint) | Self::Session(endpoint) => endpoint,
        }
    }

    fn is_gone(self) -> bool {
        match self {
            Self::Chosen(endpoint) => endpoint.is_retired(),
            Self::Session(endpoint) => !endpoint.serves_sessions(),
        }
    }
}

/// The reason why no slot is available.
enum NoSlot {
    /// All slots of the function are in use.
    FunctionBusy,
    /// All slots of the endpoint are in use.
    EndpointBusy,
    /// The endpoint has left the view, or there is none.
    Gone,
}

/// Takes a slot of `target` within `timeout`, in the same queue as the function's other requests.
/// It leaves the queue while only this endpoint is busy. `Ok(None)`: the endpoint is gone or
/// cordoned.
pub(crate) async fn acquire_at(
    registry: &Registry,
    id: &FunctionId,
    target: SlotTarget<'_>,
    kind: SlotUse,
    timeout: Duration,
) -> Result<Option<Slot>, Rejection> {
    tokio::time::timeout(timeout, wait_at(registry, id, target, kind))
        .await
        .map_err(|_elapsed| Rejection::SlotTimeout { after: timeout })?
}

/// Waits for a slot of `target`, and returns `None` if the endpoint is gone. The request waits in
/// the function's queue while the function is at its limit. If only the endpoint is, it leaves the
/// queue, and joins again once that endpoint has freed a slot.
async fn wait_at(
    registry: &Registry,
    id: &FunctionId,
    target: SlotTarget<'_>,
    kind: SlotUse,
) -> Result<Option<Slot>, Rejection> {
    let Some(function) = registry.view().function(id).cloned() else {
        return Err(Rejection::FunctionRemoved);
    };

    // A request that needs a permit must not overtake those that are waiting.
    if !kind.needs_permit(&function) || function.live.permits.queue.is_empty() {
        match take_at(registry, id, target, kind)? {
            Ok(slot) => return Ok(Some(slot)),
            Err(NoSlot::Gone) => return Ok(None),
            Err(NoSlot::FunctionBusy | NoSlot::EndpointBusy) => {}
        }
    }

    loop {
        match queue_for_endpoint(registry, &function, target, kind).await? {
            QueueOutcome::Acquired(mut slot) => {
                slot.was_queued = true;
                return Ok(Some(slot));
            }
            QueueOutcome::EndpointGone => return Ok(None),
            QueueOutcome::Retry => {}
        }
    }
}

/// The state of an endpoint once no cordon applies to it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AfterCordon {
    Serving,
    Gone,
}

/// Waits until a retired endpoint serves again, or has left its function.
pub(crate) async fn wait_for_cordon(
    registry: &Registry,
    function: &Function,
    endpoint: &Endpoint,
) -> AfterCordon {
    loop {
        // Subscribe before reading the view, so that no change is missed.
        let mut changed = std::pin::pin!(function.live.changed());
        changed.as_mut().enable();

        let is_ready = registry
            .view()
            .function(&function.id)
            .is_some_and(|current| {
                let mut endpoints = current.ready_endpoints.iter();
                endpoints.any(|ready| ready.id == endpoint.id)
            });
        if !is_ready {
            return AfterCordon::Gone;
        }
        if !endpoint.is_retired() {
            return AfterCordon::Serving;
        }
        changed.await;
    }
}

/// The result of one turn in a function's queue.
enum QueueOutcome {
    Acquired(Slot),
    EndpointGone,
    /// The endpoint was busy, and has since freed a slot.
    Retry,
}

/// Waits in the function's queue until the function is below its limit, and tries to take a slot of
/// `target`. If the endpoint is busy, waits until it frees a slot.
async fn queue_for_endpoint(
    registry: &Registry,
    function: &Function,
    target: SlotTarget<'_>,
    kind: SlotUse,
) -> Result<QueueOutcome, Rejection> {
    let queue_entry = function.live.permits.queue.join();
    let (endpoint_freed, _wait_guard) = target.endpoint().deliveries.subscribe_to_release();
    registry.note_shortage(function);
    tokio::pin!(endpoint_freed);

    loop {
        // The head of the queue is notified when it joins, so the first attempt is not delayed.
        queue_entry.notified().await;

        // Subscribe before the attempt, so that no release is missed.
        endpoint_freed.as_mut().enable();
        let attempt = take_at(registry, &function.id, target, kind)?;
        match attempt {
            Ok(slot) => return Ok(QueueOutcome::Acquired(slot)),
            Err(NoSlot::Gone) => return Ok(QueueOutcome::EndpointGone),
            Err(NoSlot::EndpointBusy) => break,
            Err(NoSlot::FunctionBusy) => {}
        }
    }

    // Requests for other endpoints may pass while this one is busy.
    drop(queue_entry);
    endpoint_freed.await;
    Ok(QueueOutcome::Retry)
}

/// Tries to take a slot of `target`, under the limits of the current view.
fn take_at(
    registry: &Registry,
    id: &FunctionId,
    target: SlotTarget<'_>,
    kind: SlotUse,
) -> Result<Result<Slot, NoSlot>, Rejection> {
    let view = registry.view();
    let function = view.function(id).ok_or(Rejection::FunctionRemoved)?;
    match take(registry, function, kind, target) {
        // A retired endpoint may never get a free permit again.
        Err(NoSlot::EndpointBusy) if target.is_gone() => Ok(Err(NoSlot::Gone)),
        attempt => Ok(attempt),
    }
}

/// Takes a slot of the least loaded endpoint, at once or in order of arrival within `timeout`.
/// `Ok(None)`: the function has no endpoint any more and must be woken again.
///
/// # Errors
///
/// Fails if `waiting_max` requests are already waiting, the timeout expires, or the function is
/// removed.
pub async fn acquire(
    registry: &Registry,
    function: &Function,
    kind: SlotUse,
    attempt: CallAttempt,
    waiting_max: u32,
    timeout: Duration,
) -> Result<Option<Slot>, Rejection> {
    // A request that needs a permit must not overtake those that are waiting.
    if !kind.needs_permit(function) || function.live.permits.queue.is_empty() {
        match take_any(registry, function, kind, attempt) {
            Ok(slot) => return Ok(Some(slot)),
            // The endpoints were retired after the request read its view.
            Err(NoSlot::Gone) => return Ok(None),
            Err(NoSlot::FunctionBusy | NoSlot::EndpointBusy) => {}
        }
    }

    let _waiting = WaitingRequest::enter(function, waiting_max)?;
    tokio::time::timeout(timeout, wait_for_any(registry, function, kind, attempt))
        .await
        .map_err(|_elapsed| Rejection::SlotTimeout { after: timeout })?
}

/// Waits in the function's queue for a slot of any endpoint, and returns `None` if none is left.
/// Each attempt reads the current view, since endpoints and limits change during the wait.
async fn wait_for_any(
    registry: &Registry,
    function_at_arrival: &Function,
    kind: SlotUse,
    attempt: CallAttempt,
) -> Result<Option<Slot>, Rejection> {
    let queue_entry = function_at_arrival.live.permits.queue.join();
    registry.note_shortage(function_at_arrival);

    let mut until_probe = None;
    loop {
        match until_probe {
            // The end of a penalty frees an endpoint, but sends no notification.
            Some(penalty) => _ = tokio::time::timeout(penalty, queue_entry.notified()).await,
            None => queue_entry.notified().await,
        }

        let view = registry.view();
        let Some(latest_function) = view.function(&function_at_arrival.id) else {
            return Err(Rejection::FunctionRemoved);
        };
        let endpoints = latest_function.endpoints.iter();
        until_probe = endpoints
            .filter_map(|endpoint| endpoint.health.penalty())
            .min();

        match take_any(registry, latest_function, kind, attempt) {
            Ok(mut slot) => {
                slot.was_queued = true;
                return Ok(Some(slot));
            }
            Err(NoSlot::Gone) => return Ok(None),
            Err(NoSlot::FunctionBusy | NoSlot::EndpointBusy) => {}
        }
    }
}

fn take_any(
    registry: &Registry,
    function: &Function,
    kind: SlotUse,
    attempt: CallAttempt,
) -> Result<Slot, NoSlot> {
    let endpoint = least_loaded(function, kind, attempt).ok_or(NoSlot::Gone)?;
    let slot = take(registry, function, kind, SlotTarget::Chosen(endpoint))?;
    endpoint.health.record_call();
    Ok(slot)
}

/// Takes a slot of the function and of the endpoint, with permits if the request needs them.
fn take(
    registry: &Registry,
    function: &Function,
    kind: SlotUse,
    target: SlotTarget<'_>,
) -> Result<Slot, NoSlot> {
    let endpoint = target.endpoint();
    let needs_permits = kind.needs_permit(function);
    if needs_permits {
        take_permits(registry, function, endpoint)?;
    }

    // Dropping the slot reverts these counts and releases the permits.
    let live = Arc::clone(&function.live);
    let endpoint = Arc::clone(endpoint);
    kind.counter(&live).enter();
    endpoint.in_flight.enter();
    let is_measured = function.plan.load.demand_max.is_some() && kind != SlotUse::Passive;
    if is_measured {
        live.calls.work.begin();
    }
    let slot = Slot {
        endpoint,
        was_queued: false,
        live,
        is_measured,
        has_permits: needs_permits,
        awaits_report: false,
        kind,
    };

    // Orchestrators retire an endpoint and then read its counter. Checking in the opposite order
    // ensures that either they see this request, or this request sees the retirement.
    if target.is_gone() {
        Err(NoSlot::Gone)
    } else {
        Ok(slot)
    }
}

/// Counts a request against the limits of the function and of the endpoint, or against neither.
#[inline(never)]
fn take_permits(
    registry: &Registry,
    function: &Function,
    endpoint: &Endpoint,
) -> Result<(), NoSlot> {
    if !registry.permits.has_lease() {
        return Err(NoSlot::FunctionBusy);
    }

    let permits = &function.live.permits;
    match permits.try_acquire(&endpoint.permits, function.spec.concurrency) {
        Ok(()) => Ok(()),
        Err(ExhaustedLimit::Function) => Err(NoSlot::FunctionBusy),
        Err(ExhaustedLimit::Pod) => Err(NoSlot::EndpointBusy),
    }
}

/// The endpoint with the fewest requests in flight, in rotation among equals. [`EndpointLoad`] has
/// the exceptions.
fn least_loaded(
    function: &Function,
    kind: SlotUse,
    attempt: CallAttempt,
) -> Option<&Arc<Endpoint>> {
    let endpoints = &function.endpoints;
    if let [only] = &**endpoints {
        return Some(only);
    }

    let start = function.live.calls.next_rotation() as usize;
    let has_pod_limit = kind.needs_permit(function) && function.spec.concurrency.per_pod.is_some();
    let rotated = (0..endpoints.len()).map(|i| &endpoints[(start + i) % endpoints.len()]);
    let best = rotated.min_by_key(|endpoint| EndpointLoad {
        is_retired: endpoint.is_retired(),
        is_ejected: endpoint.health.penalty().is_some(),
        is_full: has_pod_limit && endpoint.permits.is_exhausted(),
        has_failed_call: attempt
            == CallAttempt::Retry {
                after: Some(endpoint.id),
            },
        failures: match attempt {
            CallAttempt::First => 0,
            CallAttempt::Retry { .. } => endpoint.health.failures(),
        },
        in_flight: endpoint.in_flight(),
    });
    best.filter(|endpoint| !endpoint.is_retired())
}

/// The order of preference among endpoints: the least is chosen, and earlier fields weigh more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EndpointLoad {
    is_retired: bool,
    /// A request rather waits for a full endpoint than goes to an ejected one.
    is_ejected: bool,
    is_full: bool,
    /// The request's last attempt went to this endpoint.
    has_failed_call: bool,
    /// Only a retry avoids recent failures. First attempts find out whether they go on.
    failures: u32,
    in_flight: u32,
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::{ConcurrencyLimits, FunctionSpec};
    use slimfaas_registry::FunctionReport;
    use slimfaas_registry::pod::{Pod, PodState};
    use slimfaas_registry::view::{Address, BaseUrl};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Describes a function whose only pod takes one call at a time.
    fn report(id: &FunctionId, state: PodState) -> FunctionReport {
        let concurrency = ConcurrencyLimits {
            per_function: None,
            per_pod: Some(1),
            includes_synchronous: true,
        };
        let pod = Pod {
            name: "orders-0".into(),
            url: Some(BaseUrl::http(Address::Socket(([10, 0, 0, 1], 80).into()))),
            direct_url: None,
            instance: Default::default(),
            state,
            message: None,
        };

        FunctionReport {
            spec: Arc::new(FunctionSpec {
                concurrency,
                ..FunctionSpec::default()
            }),
            pods: vec![pod],
            ..FunctionReport::deployment(id.clone())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stops_waiting_for_a_busy_pod_that_is_no_longer_ready() {
        for state in [PodState::Starting, PodState::Terminating] {
            let id = FunctionId::new("shop", "orders");
            let registry = Registry::new("shop");
            registry.put(report(&id, PodState::Ready));
            let function = Arc::clone(registry.view().function(&id).unwrap());

            let target = SlotTarget::Session(&function.endpoints[0]);
            let kind = SlotUse::Synchronous;
            let running = acquire_at(&registry, &id, target, kind, TIMEOUT).await;
            assert!(matches!(running, Ok(Some(_))));

            let waiting = acquire_at(&registry, &id, target, kind, TIMEOUT);
            let retiring = async {
                tokio::time::sleep(TIMEOUT / 2).await;
                registry.put(report(&id, state.clone()));
            };
            let (waited, ()) = futures::future::join(waiting, retiring).await;
            assert!(matches!(waited, Ok(None)), "{state:?}");
        }
    }
}
