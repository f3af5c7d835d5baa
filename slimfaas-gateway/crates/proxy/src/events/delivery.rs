//! Delivers an event to one replica or external address, with retries.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::request;
use slimfaas_api::events::DeliveryOutcome;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::queue::delivery::{
    CompleteResponse, RETRY_AFTER_IN_MEMORY_MAX, ResponseClass, classify,
};
use slimfaas_model::spec::CallPolicy;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::metrics::InProgress;
use slimfaas_registry::view::{Endpoint, Function};
use slimfaas_telemetry::trace::TraceContext;
use slimfaas_telemetry::tracer::{AttemptResult, Message};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::backlog::{BacklogEntry, PendingEvent};
use super::limits::{AdmittedDelivery, Events};
use super::report::DeliveryRecord;
use super::spool::Payload;
use super::stats::EventLabels;
use super::subscribers::DeliveryTarget;
use crate::authorize::call::AuthorizedCall;
use crate::authorize::delivery::{AuthorizedDelivery, Originator};
use crate::client::request_body::RequestBody;
use crate::context::call_in_flight::CallInFlight;
use crate::context::gateway::{Core, Gateway};
use crate::context::trace;
use crate::context::warnings::SubjectWarnings;
use crate::forward::dispatch::SERVICE_PAUSE;
use crate::forward::exchange;
use crate::forward::wake::{self, WakePolicy, WakeWaiter};
use crate::rejection::Rejection;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound::{Outbound, OutboundFailure};
use crate::upstream::slot::{self, AfterCordon, Slot, SlotTarget, SlotUse};

/// Shortest wait for a slot before a delivery asks again.
const SLOT_WAIT_MIN: Duration = Duration::from_secs(10);

/// An event, shared by all its deliveries.
pub(super) struct PublishedEvent {
    pub(super) name: Arc<str>,
    pub(super) publisher: Caller,
    /// A subscriber awaits a visitor's click, but the scaler is likely to start it for this publisher.
    pub(super) may_need_no_click: bool,
    /// The publisher's trace.
    pub(super) sender: Option<TraceContext>,
    pub(super) head: request::Parts,
    pub(super) payload: Payload,
    /// The time at which the body was complete.
    pub(super) began: Instant,
    pub(super) labels: EventLabels,
    pub(super) _publishing: OwnedSemaphorePermit,
    /// A permit for each KiB that the event and its deliveries take.
    pub(super) _memory: OwnedSemaphorePermit,
    pub(super) events: Arc<Events>,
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
}

/// The result of a [`DeliveryTask`].
enum TaskResult {
    Finished(DeliveryOutcome),
    /// The function was woken, and a new task for each replica delivers and reports.
    Delegated,
}

/// Records the outcome of one of a subscriber's deliveries, and returns whether it is a loss.
///
/// A broadcast is only for the replicas that exist, so a replica that has left is no loss, unless
/// all have. The last delivery of a subscriber finds that out.
fn record_loss(pending: &Rc<PendingEvent>, outcome: DeliveryOutcome) -> bool {
    if outcome == DeliveryOutcome::Gone {
        return Rc::strong_count(pending) == 1 && !pending.has_found_replica.get();
    }

    pending.has_found_replica.set(true);
    !outcome.is_success() && outcome != DeliveryOutcome::Asleep
}

/// The context of the task that delivers an event to one target.
#[derive(Clone)]
pub(super) struct DeliveryTask {
    pub(super) core: Rc<Core>,
    pub(super) event: Rc<PublishedEvent>,
    pub(super) reports: mpsc::UnboundedSender<DeliveryRecord>,
    pub(super) drain: drain::Watch,
}

thread_local! {
    static LOSS_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

impl DeliveryTask {
    /// Starts a task that delivers the event, even if the publisher disconnects, until the drain's
    /// deadline.
    #[expect(
        clippy::disallowed_methods,
        reason = "a delivery's task is held by its drain watch"
    )]
    pub(super) fn spawn(&self, delivery: AdmittedDelivery) {
        tokio::task::spawn_local(self.clone().run(delivery));
    }

    /// Delivers the event to its target, then records the outcome and reports it to the publisher.
    async fn run(self, delivery: AdmittedDelivery) {
        let _call = CallInFlight::begin(&self.core);
        let stats = &self.event.events.stats;
        let mut report = DeliveryRecord::begin(&delivery.target);
        let mut drain = self.drain.clone();

        let in_progress = InProgress::count(&stats.delivering);
        let result = tokio::select! {
            biased; // a finished delivery is reported even at the drain deadline
            result = self.deliver(&delivery, &mut report) => result,
            () = drain.forced() => TaskResult::Finished(DeliveryOutcome::Aborted),
        };
        drop(in_progress);

        match result {
            TaskResult::Finished(outcome) => self.report_outcome(report, outcome, delivery),
            TaskResult::Delegated => {}
        }
    }

    fn report_outcome(
        &self,
        mut report: DeliveryRecord,
        outcome: DeliveryOutcome,
        delivery: AdmittedDelivery,
    ) {
        let stats = &self.event.events.stats;
        let took = self.event.began.elapsed();
        stats.delivery_durations.record(took.as_secs_f64(), &[]);
        stats.delivered(&self.event.labels, outcome);
        report.end(outcome, took);

        let pending = &delivery.pending;
        let is_lost = record_loss(pending, outcome);
        if is_lost && outcome == DeliveryOutcome::Gone {
            stats.subscribers_gone.add(1, &[]);
        }
        if is_lost && LOSS_WARNINGS.with(|warnings| warnings.is_due(&pending.subscriber)) {
            tracing::warn!(
                event = &*self.event.name,
                subscriber = %pending.subscriber,
                outcome = <&str>::from(outcome),
                attempts = report.attempts,
                "failed to deliver an event; it is lost for this subscriber"
            );
        } else if !outcome.is_success() {
            tracing::debug!(?report, "did not deliver an event");
        }

        // The publisher's next event may need the room in the backlog.
        drop(delivery);
        // The publisher may not be waiting.
        let _ = self.reports.send(report);
    }

    /// Sends the event to an endpoint and records the attempts in `report`, or wakes a sleeping
    /// function and delegates to a task for each of its replicas.
    async fn deliver(
        &self,
        delivery: &AdmittedDelivery,
        report: &mut DeliveryRecord,
    ) -> TaskResult {
        let Some(entry) = &delivery.entry else {
            report.is_transient = true;
            return TaskResult::Finished(DeliveryOutcome::TimedOut);
        };

        let (receiver, endpoint) = match &delivery.target {
            DeliveryTarget::Replica(subscriber, endpoint) => {
                (EventReceiver::Function(subscriber.function()), endpoint)
            }
            DeliveryTarget::External(authorized, endpoint) => {
                (EventReceiver::External(*authorized), endpoint)
            }
            DeliveryTarget::Asleep(subscriber) => {
                return match self
                    .wake_and_spawn(subscriber.clone(), &delivery.pending)
                    .await
                {
                    Ok(()) => TaskResult::Delegated,
                    Err(outcome) => TaskResult::Finished(outcome),
                };
            }
        };

        let external_policy = CallPolicy::queued_default();
        let policy = match receiver.function() {
            Some(function) => &function.spec.publish_calls,
            None => &external_policy,
        };

        let delivery = EndpointDelivery {
            core: &self.core,
            event: &self.event,
            entry,
            receiver,
            endpoint,
            policy,
        };
        TaskResult::Finished(delivery.send_with_retries(report).await)
    }

    async fn wake_and_spawn(
        &self,
        mut subscriber: AuthorizedCall,
        pending: &Rc<PendingEvent>,
    ) -> Result<(), DeliveryOutcome> {
        let gateway = &self.core.gateway;
        let function = subscriber.function();
        if self.event.may_need_no_click && function.spec.wake_on_event {
            wake::wait_for_decision(gateway, function).await;
        }

        let serving = wake_subscriber(gateway, function).await?;
        subscriber.refresh(serving);
        for target in DeliveryTarget::all_of(subscriber) {
            self.spawn(AdmittedDelivery {
                entry: Some(pending.enter(target.endpoint_id())),
                pending: Rc::clone(pending),
                target,
            });
        }
        Ok(())
    }
}

/// Wakes the function, and returns its new snapshot once it is serving. A function without replicas
/// is woken only if it has `wake_on_event`. The error is the outcome to report for the delivery.
async fn wake_subscriber(
    gateway: &Gateway,
    function: &Function,
) -> Result<Arc<Function>, DeliveryOutcome> {
    if function.endpoints.is_empty() && !function.spec.wake_on_event {
        // Replicas that are requested but not ready are starting or broken.
        return Err(if function.replicas_requested == 0 {
            DeliveryOutcome::Asleep
        } else {
            DeliveryOutcome::Unreachable
        });
    }

    let policy = WakePolicy {
        waiter: WakeWaiter::Event,
        timeout: wake::wait_limit(function, function.spec.publish_calls.http_timeout),
        // No caller retries an event, so it waits even for a broken function.
        fails_fast: false,
    };

    let wake_result = wake::wake_and_wait(gateway, function, policy).await;
    let ready = wake_result.map_err(|rejection| match rejection {
        Rejection::FunctionRemoved => DeliveryOutcome::Gone,
        _ => DeliveryOutcome::NotWoken,
    })?;

    if let Some(cold_start) = ready.cold_start {
        gateway.stats.started_cold(&ready.function, &cold_start);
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

impl EventAttempt {
    fn of(sent: Result<CompleteResponse, OutboundFailure>) -> Self {
        match sent {
            Ok(response) => Self::Response(response),
            Err(ForwardFailure::Unsent(_)) => Self::Failed(DeliveryOutcome::Unreachable),
            Err(ForwardFailure::Final(Rejection::ResponseTimeout { .. })) => {
                Self::Failed(DeliveryOutcome::TimedOut)
            }
            Err(ForwardFailure::Final(Rejection::TargetTooLong)) => {
                Self::Final(DeliveryOutcome::Failed)
            }
            Err(ForwardFailure::Final(_) | ForwardFailure::ClientGone) => {
                Self::Failed(DeliveryOutcome::Failed)
            }
        }
    }

    fn span_result(&self) -> AttemptResult {
        match self {
            Self::Response(response) => AttemptResult::Status(response.status),
            Self::Failed(outcome) | Self::Final(outcome) => AttemptResult::Failed(outcome.into()),
        }
    }
}

/// Returns the outcome to report after two attempts. If a replica fails during an attempt and is
/// absent afterwards, the event may have crashed it, which the publisher needs to know.
fn reported_outcome(earlier: Option<DeliveryOutcome>, latest: DeliveryOutcome) -> DeliveryOutcome {
    match (earlier, latest) {
        (
            Some(failure @ (DeliveryOutcome::Failed | DeliveryOutcome::TimedOut)),
            DeliveryOutcome::Unreachable | DeliveryOutcome::Gone,
        ) => failure,
        _ => latest,
    }
}

/// The subscriber to which an endpoint belongs.
#[derive(Clone, Copy)]
enum EventReceiver<'a> {
    /// A function, whose rules may change, so that each attempt is authorized again.
    Function(&'a Function),
    External(AuthorizedDelivery<'static>),
}

impl<'a> EventReceiver<'a> {
    fn function(self) -> Option<&'a Function> {
        match self {
            Self::Function(function) => Some(function),
            Self::External(_) => None,
        }
    }
}

/// The delivery of an event to one endpoint.
struct EndpointDelivery<'a> {
    core: &'a Core,
    event: &'a PublishedEvent,
    entry: &'a BacklogEntry,
    receiver: EventReceiver<'a>,
    endpoint: &'a Arc<Endpoint>,
    policy: &'a CallPolicy,
}

impl EndpointDelivery<'_> {
    /// Sends the event until it is delivered, fails permanently, or the policy has no retry left.
    async fn send_with_retries(&self, report: &mut DeliveryRecord) -> DeliveryOutcome {
        let mut delays = self.policy.retry_delays.iter();
        let mut last_failure = None;
        loop {
            let (failure, retry_after) = match self.counted_attempt(report).await {
                EventAttempt::Final(outcome) => {
                    report.is_transient = outcome == DeliveryOutcome::Gone;
                    return reported_outcome(last_failure, outcome);
                }
                EventAttempt::Failed(failure) => {
                    report.record_no_response();
                    (failure, Duration::ZERO)
                }
                EventAttempt::Response(response) => {
                    report.record_response(&response);
                    match classify(response.status, &self.policy.retry_statuses) {
                        ResponseClass::Success => return DeliveryOutcome::Delivered,
                        ResponseClass::PermanentFailure => return DeliveryOutcome::Refused,
                        ResponseClass::TransientFailure => {
                            (DeliveryOutcome::Refused, response.retry_after)
                        }
                    }
                }
            };

            let failure = reported_outcome(last_failure, failure);
            last_failure = Some(failure);
            let Some(&delay) = delays.next() else {
                report.is_transient = true;
                return failure;
            };

            // The replica may ask for a longer delay than the policy's.
            self.event.events.stats.retries.add(1, &[]);
            tokio::time::sleep(delay.max(retry_after.min(RETRY_AFTER_IN_MEMORY_MAX))).await;
        }
    }

    /// Makes one attempt, and counts it in `report` from its start, since a shutdown may abort it.
    async fn counted_attempt(&self, report: &mut DeliveryRecord) -> EventAttempt {
        loop {
            report.attempts += 1;
            let attempt = self.attempt(report.attempts).await;

            let is_unreachable =
                matches!(attempt, EventAttempt::Failed(DeliveryOutcome::Unreachable));
            let awaits_dns = is_unreachable && self.endpoint.direct().is_lagging();
            // Neither an unsent event nor the wait for a new pod's DNS name is an attempt.
            if awaits_dns || matches!(attempt, EventAttempt::Final(_)) {
                report.attempts -= 1;
            }

            // A cordoned replica refuses slots like one that is gone, but it may stay.
            if matches!(attempt, EventAttempt::Final(DeliveryOutcome::Gone))
                && let Some(function) = self.receiver.function()
            {
                let registry = &self.core.gateway.registry;
                match slot::wait_for_cordon(registry, function, self.endpoint).await {
                    AfterCordon::Serving => continue,
                    AfterCordon::Gone => return attempt,
                }
            }

            if !awaits_dns {
                return attempt;
            }

            tokio::time::sleep(SERVICE_PAUSE).await;
        }
    }

    /// Makes one attempt, after acquiring the permits of the publisher, the target and the
    /// namespace, and a slot. These waits have no timeout, since the event was accepted, but
    /// they end if the replica leaves.
    async fn attempt(&self, number: u32) -> EventAttempt {
        let acquire_permits = async {
            let publisher_permit = self.entry.publisher_permits.acquire().await;
            let publisher_permit = publisher_permit.expect("the semaphore is never closed");
            let target_permit = self.endpoint.deliveries.acquire().await;
            let tenant_permit = self.entry.tenant_attempts().acquire().await;
            (publisher_permit, target_permit, tenant_permit)
        };
        let _permits = tokio::select! {
            biased; // most deliveries do not wait
            permits = acquire_permits => permits,
            () = self.replica_left() => return EventAttempt::Final(DeliveryOutcome::Gone),
        };

        let _slot = match self.receiver.function() {
            None => None,
            Some(function) => match acquire_slot(self.core, function, self.endpoint).await {
                Ok(slot) => Some(slot),
                Err(outcome) => return EventAttempt::Final(outcome),
            },
        };
        self.authorize_and_send(number).await
    }

    /// Sends the event if the subscriber's current rules allow it.
    async fn authorize_and_send(&self, number: u32) -> EventAttempt {
        let id = match self.receiver {
            EventReceiver::Function(function) => &function.id,
            EventReceiver::External(authorized) => return self.send(authorized, number).await,
        };
        let registry = &self.core.gateway.registry;
        let Some(current) = registry.view().routed_function(id).cloned() else {
            return EventAttempt::Final(DeliveryOutcome::Gone);
        };

        let originator = Originator {
            caller: &self.event.publisher,
            event: Some(&self.event.name),
        };
        let path = RequestPath::new(self.event.head.uri.path());
        match AuthorizedDelivery::new(&current, originator, &path) {
            Ok(authorized) => self.send(authorized, number).await,
            Err(_denied) => EventAttempt::Final(DeliveryOutcome::Denied),
        }
    }

    /// Waits until the endpoint is no longer among the function's ready ones, which include those
    /// that are cordoned. An external target never leaves.
    async fn replica_left(&self) {
        let Some(function) = self.receiver.function() else {
            return std::future::pending().await;
        };

        loop {
            // Subscribe before reading the view, so that no change is missed.
            let mut changed = std::pin::pin!(function.live.changed());
            changed.as_mut().enable();

            let registry = &self.core.gateway.registry;
            let is_ready = registry
                .view()
                .function(&function.id)
                .is_some_and(|current| {
                    let mut ready = current.ready_endpoints.iter();
                    ready.any(|endpoint| endpoint.id == self.endpoint.id)
                });
            if !is_ready {
                return;
            }
            changed.await;
        }
    }

    /// Sends a copy of the event as attempt `number`, in a span of its own.
    async fn send(&self, authorized: AuthorizedDelivery<'_>, number: u32) -> EventAttempt {
        // An external target has no function.
        let function = self.receiver.function();
        let mut outbound = match self.event.outbound() {
            Ok(outbound) => outbound,
            Err(error) => {
                tracing::error!(%error, "failed to read an event body: check the disk");
                return EventAttempt::Failed(DeliveryOutcome::Failed);
            }
        };
        if function.is_some_and(|function| function.spec.web.preserves_host) {
            outbound.restore_host();
        }

        let gateway = &self.core.gateway;
        let endpoint = self.endpoint.direct();
        let trace = trace::begin_event(
            gateway,
            self.event.sender,
            || self.message(number),
            endpoint,
            &mut outbound,
        );
        let timeout = self.policy.http_timeout;
        let began = clock::now();
        // Subscribers' response bodies are discarded, so there is no sink.
        let sent = exchange::send(self.core, authorized, endpoint, &outbound, timeout, None).await;

        let attempt = EventAttempt::of(sent);
        match &attempt {
            EventAttempt::Response(_) => self.entry.record_response(clock::now()),
            EventAttempt::Failed(DeliveryOutcome::TimedOut) => self.entry.record_timeout(began),
            EventAttempt::Failed(_) | EventAttempt::Final(_) => {}
        }

        trace::end_delivery(gateway, trace, Some(attempt.span_result()));
        if let Some(function) = function {
            // The function's idle time starts at the end of the attempt.
            function.live.calls.note_call(Tick::of(clock::now()));
        }
        attempt
    }

    /// Describes an attempt for its span.
    fn message(&self, attempt: u32) -> Message {
        let function = self.receiver.function();
        Message {
            destination: Arc::clone(&self.event.name),
            id: None,
            attempt,
            function: function.map(|function| function.id.clone()),
        }
    }
}

/// Takes a slot at this endpoint. It counts as a call, which keeps the function awake.
async fn acquire_slot(
    core: &Core,
    function: &Function,
    endpoint: &Arc<Endpoint>,
) -> Result<Slot, DeliveryOutcome> {
    let gateway = &core.gateway;
    let kind = SlotUse::Synchronous;
    let timeout = gateway.limits.slot_timeout.max(SLOT_WAIT_MIN);

    loop {
        let target = SlotTarget::Chosen(endpoint);
        match slot::acquire_at(&gateway.registry, &function.id, target, kind, timeout).await {
            Ok(Some(slot)) => {
                let now = Tick::of(clock::now());
                function.live.calls.note_call(now);
                gateway.wake.called(function, now);
                return Ok(slot);
            }
            // The next round finds out whether the endpoint still exists.
            Err(Rejection::SlotTimeout { .. }) => {}
            Ok(None) | Err(_) => return Err(DeliveryOutcome::Gone),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_not_hidden_by_the_absence_of_the_replica() {
        use DeliveryOutcome::{Delivered, Failed, Gone, Refused, TimedOut, Unreachable};

        for (earlier, latest, expected) in [
            (Some(Failed), Unreachable, Failed),
            (Some(Failed), Gone, Failed),
            (Some(TimedOut), Gone, TimedOut),
            (Some(Failed), Delivered, Delivered),
            (Some(Failed), Refused, Refused),
            (Some(Refused), Unreachable, Unreachable),
            (None, Gone, Gone),
        ] {
            assert_eq!(
                reported_outcome(earlier, latest),
                expected,
                "{earlier:?} {latest:?}"
            );
        }
    }
}
