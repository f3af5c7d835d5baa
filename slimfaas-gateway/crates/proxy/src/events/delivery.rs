//! Delivers an event to one replica or external address, with retries.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::request;
use slimfaas_model::caller::Caller;
use slimfaas_model::delivery::{
    CompleteResponse, RETRY_AFTER_IN_MEMORY_MAX, ResponseClass, classify,
};
use slimfaas_model::path::RequestPath;
use slimfaas_model::spec::CallPolicy;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::{InProgress, KeyValue};
use slimfaas_registry::deliveries;
use slimfaas_registry::view::{Endpoint, Function};
use slimfaas_telemetry::trace::TraceContext;
use slimfaas_telemetry::tracer::{AttemptResult, Message};
use tokio::sync::mpsc;

use super::backlog::PendingEvent;
use super::publish::{DeliveryTarget, Publishing};
use super::report::DeliveryReport;
use super::spool::Payload;
use super::stats::DeliveryOutcome;
use crate::authorize::visibility;
use crate::client::request_body::RequestBody;
use crate::context::trace;
use crate::forward::{exchange, wake};
use crate::rejection::Rejection;
use crate::upstream::slot::{self, Slot};
use crate::upstream::{ForwardFailure, Outbound};
use crate::{Core, SERVICE_PAUSE};

/// An event, shared by all its deliveries.
pub(super) struct PublishedEvent {
    pub(super) name: Arc<str>,
    pub(super) publisher: Caller,
    /// The publisher's trace.
    pub(super) sender: Option<TraceContext>,
    pub(super) head: request::Parts,
    pub(super) payload: Payload,
    /// The time at which the body was complete.
    pub(super) began: Instant,
    /// The label `event` of its metrics.
    pub(super) label: KeyValue,
    pub(super) _publishing: Publishing,
}

impl PublishedEvent {
    /// A copy to send. Fails if the body's file cannot be opened.
    fn outbound(&self) -> std::io::Result<Box<Outbound>> {
        let body = match &self.payload {
            Payload::Memory(bytes) => RequestBody::of(bytes.clone()),
            Payload::File(file) => RequestBody::stored(file.open()?, self.payload.bytes()),
        };
        Ok(Outbound::new(self.head.clone(), body))
    }

    /// Returns whether the publisher could have sent the event to this path of a subscriber.
    fn may_reach(&self, subscriber: &Function, path: &RequestPath<'_>) -> bool {
        // If the subscription is private, the publisher is internal and may reach every path.
        let required = visibility::of_event(&subscriber.spec, Visibility::Public, path);
        visibility::decide(required, &self.publisher, &subscriber.id, &subscriber.spec).is_ok()
    }
}

/// All ready replicas, each address once: a URL template may have one address for all of them.
pub(super) fn targets(function: Arc<Function>) -> Vec<DeliveryTarget> {
    if !function.is_serving {
        return vec![DeliveryTarget::Asleep(function)];
    }
    let mut endpoints: Vec<&Arc<Endpoint>> = Vec::with_capacity(function.endpoints.len());
    let mut seen = std::collections::HashSet::with_capacity(function.endpoints.len());
    endpoints.extend(
        function
            .endpoints
            .iter()
            .filter(|e| seen.insert(&e.direct().url)),
    );
    endpoints
        .into_iter()
        .map(|endpoint| DeliveryTarget::Replica(Arc::clone(&function), Arc::clone(endpoint)))
        .collect()
}

/// Starts a task that delivers the event, even if the publisher disconnects, until the drain's
/// deadline.
#[expect(
    clippy::disallowed_methods,
    reason = "a delivery's task is held by its drain watch"
)]
pub(super) fn start(
    core: &Rc<Core>,
    event: Rc<PublishedEvent>,
    target: DeliveryTarget,
    pending: Option<Rc<PendingEvent>>,
    reports: mpsc::UnboundedSender<DeliveryReport>,
    mut drain: drain::Watch,
) {
    let core = Rc::clone(core);
    tokio::task::spawn_local(async move {
        let stats = &core.gateway.events.stats;
        let delivering = InProgress::count(&stats.delivering);
        let mut report = DeliveryReport::begin(&target);
        let further = drain.clone();
        let delivery = deliver(
            &core,
            &event,
            target,
            pending,
            &mut report,
            &reports,
            &further,
        );
        let outcome = tokio::select! {
            biased; // a finished delivery counts
            outcome = delivery => outcome,
            () = drain.forced() => Some(DeliveryOutcome::Aborted),
        };
        drop(delivering);
        // `None`: tasks for the new replicas deliver it.
        let Some(outcome) = outcome else { return };
        let took = event.began.elapsed();
        stats.deliveries.record(took.as_secs_f64(), &[]);
        stats.delivered(&event.label, outcome);
        report.end(outcome, took);
        if outcome != DeliveryOutcome::Delivered {
            tracing::debug!(?report, "failed to deliver an event");
        }
        let _received = reports.send(report).is_ok();
    });
}

async fn deliver(
    core: &Rc<Core>,
    event: &Rc<PublishedEvent>,
    target: DeliveryTarget,
    pending: Option<Rc<PendingEvent>>,
    report: &mut DeliveryReport,
    reports: &mpsc::UnboundedSender<DeliveryReport>,
    drain: &drain::Watch,
) -> Option<DeliveryOutcome> {
    match target {
        DeliveryTarget::Replica(function, endpoint) => {
            Some(attempts(core, event, Some(&function), &endpoint, report).await)
        }
        DeliveryTarget::External(endpoint) => {
            Some(attempts(core, event, None, &endpoint, report).await)
        }
        DeliveryTarget::Overloaded(_) => Some(DeliveryOutcome::Overloaded),
        DeliveryTarget::Asleep(function)
            if function.endpoints.is_empty() && !function.spec.wake_on_event =>
        {
            Some(DeliveryOutcome::Asleep)
        }
        DeliveryTarget::Asleep(function) => match awake(core, function).await {
            Ok(function) => {
                for target in targets(function) {
                    start(
                        core,
                        Rc::clone(event),
                        target,
                        pending.clone(),
                        reports.clone(),
                        drain.clone(),
                    );
                }
                None
            }
            Err(outcome) => Some(outcome),
        },
    }
}

/// Waits until the function is serving.
async fn awake(core: &Core, function: Arc<Function>) -> Result<Arc<Function>, DeliveryOutcome> {
    let gateway = &core.gateway;
    // Fewer than concurrent events, so that a function that does not start cannot use up their
    // limit.
    let waiting_max = gateway
        .limits
        .waiting_per_function
        .min(deliveries::WAITING_MAX);
    let timeout = function.spec.publish_calls.http_timeout;
    // No caller retries an event, so it waits even for a broken function.
    let ready = wake::ready::<false>(
        &gateway.registry,
        &*gateway.wake,
        function,
        waiting_max,
        timeout,
    )
    .await;
    let ready = ready.map_err(|rejection| match rejection {
        Rejection::WakeTimeout { .. } => DeliveryOutcome::NotWoken,
        Rejection::FunctionRemoved => DeliveryOutcome::Gone,
        _ => DeliveryOutcome::Overloaded,
    })?;
    if let Some(started) = ready.cold_start {
        gateway.stats.started_cold(&ready.function, &started);
    }
    Ok(ready.function)
}

/// The result of one attempt.
enum EventAttempt {
    Response(CompleteResponse),
    /// The attempt failed, and is retried if the policy allows.
    Failed(DeliveryOutcome),
    /// Nothing was sent, and the attempt is not retried.
    Final(DeliveryOutcome),
}

async fn attempts(
    core: &Core,
    event: &PublishedEvent,
    function: Option<&Arc<Function>>,
    endpoint: &Arc<Endpoint>,
    report: &mut DeliveryReport,
) -> DeliveryOutcome {
    let external = CallPolicy::queued_default();
    let policy = function.map_or(&external, |function| &function.spec.publish_calls);
    let mut delays = policy.retry_delays.iter();
    loop {
        report.attempts += 1;
        let (outcome, retry_after) =
            match attempt(core, event, function, endpoint, policy, report.attempts).await {
                EventAttempt::Final(outcome) => {
                    report.attempts -= 1;
                    return outcome;
                }
                EventAttempt::Response(CompleteResponse {
                    status,
                    retry_after,
                    redirect_error,
                }) => {
                    report.status = Some(status);
                    // The path of an external subscriber may be a secret.
                    report.error = redirect_error.filter(|_| function.is_some());
                    match classify(status, &policy.retry_statuses) {
                        ResponseClass::Success => return DeliveryOutcome::Delivered,
                        ResponseClass::PermanentFailure => return DeliveryOutcome::Refused,
                        ResponseClass::TransientFailure => (DeliveryOutcome::Refused, retry_after),
                    }
                }
                // Waiting for the pod's DNS name is not an attempt.
                EventAttempt::Failed(DeliveryOutcome::Unreachable)
                    if endpoint.direct().is_lagging() =>
                {
                    report.attempts -= 1;
                    let Ok(_waiting) = endpoint.deliveries.begin_wait() else {
                        return DeliveryOutcome::Overloaded;
                    };
                    tokio::time::sleep(SERVICE_PAUSE).await;
                    continue;
                }
                EventAttempt::Failed(outcome) => {
                    (report.status, report.error) = (None, None);
                    (outcome, Duration::ZERO)
                }
            };
        let Some(&delay) = delays.next() else {
            return outcome;
        };
        // A replica that postpones its events must not use up the limit that all events share.
        let Ok(_waiting) = (retry_after > delay)
            .then(|| endpoint.deliveries.begin_wait())
            .transpose()
        else {
            return DeliveryOutcome::Overloaded;
        };
        core.gateway.events.stats.retries.add(1, &[]);
        tokio::time::sleep(delay.max(retry_after.min(RETRY_AFTER_IN_MEMORY_MAX))).await;
    }
}

/// Makes one attempt, after acquiring a permit of the target, a permit for concurrent deliveries,
/// and a slot.
async fn attempt(
    core: &Core,
    event: &PublishedEvent,
    function: Option<&Arc<Function>>,
    endpoint: &Arc<Endpoint>,
    policy: &CallPolicy,
    number: u32,
) -> EventAttempt {
    let gateway = &core.gateway;
    let permits = async {
        (
            endpoint.deliveries.acquire().await,
            gateway.events.sending.acquire().await,
        )
    };
    let Ok((Ok(_permit), _sending)) =
        tokio::time::timeout(gateway.limits.slot_timeout, permits).await
    else {
        return EventAttempt::Final(DeliveryOutcome::Overloaded);
    };
    let _slot = match function {
        None => None,
        Some(function) => match slot(core, function, endpoint).await {
            Ok(slot) => Some(slot),
            Err(outcome) => return EventAttempt::Final(outcome),
        },
    };
    let mut outbound = match event.outbound() {
        Ok(outbound) => outbound,
        Err(error) => {
            tracing::error!(%error, "failed to read an event body: check the disk");
            return EventAttempt::Final(DeliveryOutcome::Failed);
        }
    };
    let message = || Message {
        destination: Arc::clone(&event.name),
        id: None,
        attempt: number,
        function: function.map(|function| function.id.clone()),
    };
    if function.is_some_and(|function| function.spec.web.preserves_host) {
        outbound.restore_host();
    }
    let endpoint = endpoint.direct();
    let trace = trace::begin_event(gateway, event.sender, message, endpoint, &mut outbound);
    let id = function.map(|function| &function.id);
    let may_call =
        |path: &RequestPath<'_>| function.is_none_or(|function| event.may_reach(function, path));
    let ended = match exchange::send(
        &core.pool,
        id,
        endpoint,
        &outbound,
        &may_call,
        policy.http_timeout,
        None,
    )
    .await
    {
        Ok(response) => EventAttempt::Response(response),
        Err(ForwardFailure::Unsent(_)) => EventAttempt::Failed(DeliveryOutcome::Unreachable),
        Err(ForwardFailure::Final(Rejection::ResponseTimeout { .. })) => {
            EventAttempt::Failed(DeliveryOutcome::TimedOut)
        }
        Err(ForwardFailure::Final(Rejection::TargetTooLong)) => {
            EventAttempt::Final(DeliveryOutcome::Failed)
        }
        Err(ForwardFailure::Final(_)) => EventAttempt::Failed(DeliveryOutcome::Failed),
        Err(ForwardFailure::ClientGone) => EventAttempt::Final(DeliveryOutcome::Failed),
    };
    let result = match &ended {
        EventAttempt::Response(response) => AttemptResult::Status(response.status),
        EventAttempt::Failed(outcome) | EventAttempt::Final(outcome) => {
            AttemptResult::Failed(outcome.as_str())
        }
    };
    trace::end_delivery(gateway, trace, Some(result));
    if let Some(function) = function {
        function.live.calls.note_call(Tick::of(clock::now()));
    }
    ended
}

/// Takes a slot at this endpoint. It counts as a call, which keeps the function awake.
async fn slot(
    core: &Core,
    function: &Function,
    endpoint: &Arc<Endpoint>,
) -> Result<Slot, DeliveryOutcome> {
    let gateway = &core.gateway;
    let (kind, timeout) = (slot::SlotUse::Synchronous, gateway.limits.slot_timeout);
    let slot = slot::acquire_at(&gateway.registry, &function.id, endpoint, kind, timeout).await;
    match slot {
        Ok(Some(slot)) => {
            let now = Tick::of(clock::now());
            function.live.calls.note_call(now);
            gateway.wake.called(function, now);
            Ok(slot)
        }
        Ok(None) | Err(Rejection::FunctionRemoved) => Err(DeliveryOutcome::Gone),
        Err(_no_slot_in_time) => Err(DeliveryOutcome::Overloaded),
    }
}
