//! Delivers queued requests over a core's connections, one attempt each.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{StatusCode, request};
use http_body_util::Full;
use slimfaas_model::access::callback::CallbackUrl;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::path::RequestPath;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::queue::delivery::CompleteResponse;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_registry::Registry;
use slimfaas_registry::pod::{POD_END_GRACE, Pod, PodEnd};
use slimfaas_registry::view::Function;
use slimfaas_telemetry::tracer::AttemptResult;
use tokio::sync::{mpsc, oneshot};

use super::result_callback::{self, CallbackBody};
use crate::authorize::callback_url::{CallbackDenied, may_connect};
use crate::authorize::delivery::{
    AuthorizedDelivery, DeliveryDenied, Originator, authorize_callback,
};
use crate::authorize::provenance::{CallbackSource, Provenance, SourceKind};
use crate::client::request_body::{FileBody, RequestBody};
use crate::context::call_in_flight::CallInFlight;
use crate::context::gateway::{Core, Gateway};
use crate::context::trace::{self, AttemptTrace};
use crate::forward::accrual::{self, ReplicaOutcome};
use crate::forward::dispatch::CONNECT_ATTEMPTS_MAX;
use crate::forward::exchange::{self, ResultSink};
use crate::forward::web::affinity::{Placement, Session};
use crate::forward::web::mount::Mount;
use crate::rejection::Rejection;
use crate::route::router::FUNCTION_PREFIX;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound::Outbound;
use crate::upstream::response::ResponseSink;
use crate::upstream::slot::{CallAttempt, Slot, SlotUse};

/// The longest wait for a slot of the function. The log considers an attempt lost if it takes much
/// longer than this and its timeout.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(120);

/// Most slots of one pod that are kept after a 202. Each takes memory, and a function chooses its own
/// concurrency.
const ACCEPTED_PER_POD_MAX: u32 = 256;

/// One attempt to deliver a queued request.
pub struct Delivery {
    /// The function to call. For its queue of callbacks, the head has an absolute URL.
    pub function: FunctionId,
    /// The request head as the function receives it.
    pub head: request::Parts,
    /// The request body.
    pub body: Content,
    /// The caller was internal to the function when the request was stored.
    pub is_internal: bool,
    /// The value of the stored request's [`PROVENANCE`](crate::headers::PROVENANCE); empty if it has
    /// none.
    pub provenance: Bytes,
    /// Whether this is the call's first attempt.
    pub attempt: CallAttempt,
    /// A failure makes the call a dead letter.
    pub is_last_try: bool,
    /// Maximum time from sending the request to the end of the response.
    pub timeout: Duration,
    /// Receives the response while it arrives, if the call has a result or a callback.
    pub response: Option<ResponseSink>,
    /// Receives the pod's slot after a 202, unless that status ends the call.
    pub accepted: Option<oneshot::Sender<Slot>>,
    /// Receives the outcome. It is dropped unused if the core stops, or aborts the attempt at the
    /// drain deadline.
    pub report: oneshot::Sender<Delivered>,
}

/// The body of a queued request.
pub enum Content {
    /// A body in memory.
    Whole(Bytes),
    /// A body in a file.
    File {
        /// The open file.
        file: std::fs::File,
        /// Length of the body in bytes.
        bytes: u64,
    },
}

impl Content {
    fn into_request_body(self) -> RequestBody {
        match self {
            Self::Whole(bytes) => RequestBody::of(bytes),
            Self::File { file, bytes } => RequestBody::stored(file, bytes),
        }
    }

    fn into_callback_body(self) -> CallbackBody {
        match self {
            Self::Whole(bytes) => CallbackBody::Left(Full::new(bytes)),
            Self::File { file, bytes } => CallbackBody::Right(FileBody::new(file, bytes)),
        }
    }
}

/// The outcome of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivered {
    /// The function sent a complete response.
    Response(CompleteResponse),
    /// The pod instance with this id sent a complete response with the status 202.
    AcceptedBy(u64),
    /// The response did not end within the timeout.
    TimedOut,
    /// The request was sent and got no complete response, for this reason.
    Failed(String),
    /// Nothing was sent, because the current rules do not authorize the request.
    Denied(DeliveryDenied),
    /// Nothing was sent: no slot was free, or no replica accepted a connection.
    Unsent,
}

impl Delivered {
    /// Returns whether the function has responded with 202.
    pub fn is_accepted(&self) -> bool {
        match self {
            Self::Response(response) => response.status == StatusCode::ACCEPTED,
            Self::AcceptedBy(_) => true,
            Self::TimedOut | Self::Failed(_) | Self::Denied(_) | Self::Unsent => false,
        }
    }
}

/// Deliveries for one core, bounded by the slots of all functions.
pub type Deliveries = mpsc::UnboundedReceiver<Delivery>;

/// Delivers until the drain or until the senders are gone. Each attempt holds `drain` until its
/// end.
#[expect(
    clippy::disallowed_methods,
    reason = "an attempt's task is held by its drain watch"
)]
pub(crate) async fn run(core: Rc<Core>, mut deliveries: Deliveries, mut drain: drain::Watch) {
    loop {
        let delivery = tokio::select! {
            biased; // after the drain starts, other gateways deliver
            () = drain.signaled() => return,
            delivery = deliveries.recv() => delivery,
        };
        let Some(delivery) = delivery else { return };

        tokio::task::spawn_local(deliver(Rc::clone(&core), delivery, drain.clone()));
    }
}

/// Makes one attempt to deliver a queued call or a result callback, and reports its outcome to the
/// queue's worker.
async fn deliver(core: Rc<Core>, mut delivery: Delivery, mut drain: drain::Watch) {
    let _call = CallInFlight::begin(&core);
    let gateway = &core.gateway;
    let function = &delivery.function;
    let timeout = delivery.timeout;
    let provenance = Provenance::decode(&delivery.provenance);
    let mut trace = trace::begin_delivery(gateway, function, &mut delivery.head.headers);

    let attempt = async {
        // Result callbacks to servers have a queue of their own. They go to a URL instead of a
        // replica, so they need no slot.
        if function.is_part(StoredPart::Callbacks) {
            let sending = send_callback(
                gateway,
                provenance.callback,
                delivery.head,
                delivery.body,
                timeout,
            );
            // Boxed to keep the future of other deliveries small.
            Box::pin(sending).await
        } else {
            let sink = delivery
                .response
                .map(|sender| result_sink(gateway, function, delivery.head.uri.path(), sender));
            let call = QueuedAttempt {
                function,
                outbound: Outbound::new(delivery.head, delivery.body.into_request_body()),
                caller: provenance.caller(function, delivery.is_internal),
                provenance,
                attempt: delivery.attempt,
                is_last_try: delivery.is_last_try,
                timeout,
                sink,
                accepted: delivery.accepted,
            };
            call.send(&core, &mut trace).await
        }
    };

    let outcome = tokio::select! {
        biased; // a finished attempt is reported even at the drain deadline
        outcome = attempt => outcome,
        // The function has not failed, so nothing is reported. The queue then repeats the attempt
        // without counting it.
        () = drain.forced() => return,
    };

    trace::end_delivery(gateway, trace, span_result(&outcome));
    // Sending fails only if the queue's worker has stopped waiting.
    let _ = delivery.report.send(outcome);
}

/// Checks that the function or job whose end a callback reports still allows its `target`.
fn authorize_receiver(
    gateway: &Gateway,
    source: &CallbackSource,
    target: &str,
) -> Result<CallbackUrl, DeliveryDenied> {
    let receiver = format!("{}{target}", source.route);
    match source.kind {
        SourceKind::Function => authorize_callback(&gateway.registry.view(), &source.id, &receiver),
        SourceKind::Job => {
            let jobs = gateway.jobs.as_ref().ok_or(DeliveryDenied::RulesUnknown)?;
            jobs.authorize_callback(&source.id, &receiver)
        }
    }
}

async fn send_callback(
    gateway: &Gateway,
    source: Option<CallbackSource>,
    head: request::Parts,
    body: Content,
    timeout: Duration,
) -> Delivered {
    let Some(source) = source else {
        return Delivered::Denied(DeliveryDenied::CallbackNotListed);
    };

    // A redeployment removes the source for a while, and gateways have different networks during
    // a rollout. In both cases the callback keeps its retries.
    let url = match authorize_receiver(gateway, &source, &head.uri.to_string()) {
        Ok(url) => url,
        Err(reason @ DeliveryDenied::SourceRemoved) => {
            return Delivered::Failed(reason.to_string());
        }
        Err(reason) => return Delivered::Denied(reason),
    };
    if let Some(origin) = &url.origin
        && !may_connect(origin, &gateway.callback_networks)
    {
        return Delivered::Failed(CallbackDenied::Address.to_string());
    }

    let body = body.into_callback_body();
    let sending = result_callback::send(gateway, &source.id.namespace, &url, head, body);
    match tokio::time::timeout(timeout, sending).await {
        Ok(Ok(response)) => Delivered::Response(response),
        Ok(Err(error)) => Delivered::Failed(error.to_string()),
        Err(_elapsed) => Delivered::TimedOut,
    }
}

/// Returns a sink whose URLs lead to the function's synchronous route.
fn result_sink(
    gateway: &Gateway,
    function: &FunctionId,
    path: &str,
    parts: ResponseSink,
) -> ResultSink {
    // A pod of any namespace may read the result, and a plain name would mean a function of its own.
    let name = if gateway.tenancy.is_cluster_wide() {
        function.qualified_name()
    } else {
        gateway.registry.view().name_of(function)
    };
    let prefix = format!("{FUNCTION_PREFIX}{name}");
    ResultSink {
        parts,
        mount: Mount::new(&prefix, None, false),
        path: path.to_owned(),
    }
}

fn span_result(delivered: &Delivered) -> Option<AttemptResult> {
    match delivered {
        Delivered::Response(response) => Some(AttemptResult::Status(response.status)),
        Delivered::AcceptedBy(_) => Some(AttemptResult::Status(StatusCode::ACCEPTED.as_u16())),
        Delivered::TimedOut => Some(AttemptResult::Failed("response-timeout")),
        Delivered::Failed(_) => Some(AttemptResult::Failed("response-failed")),
        Delivered::Denied(_) => Some(AttemptResult::Failed("denied")),
        Delivered::Unsent => None,
    }
}

/// A [`Delivery`] to a function.
struct QueuedAttempt<'a> {
    function: &'a FunctionId,
    outbound: Box<Outbound>,
    caller: Caller,
    provenance: Provenance,
    attempt: CallAttempt,
    is_last_try: bool,
    timeout: Duration,
    sink: Option<ResultSink>,
    accepted: Option<oneshot::Sender<Slot>>,
}

impl QueuedAttempt<'_> {
    /// Tries endpoints until one accepts the request. It does not wait for a cold start: without a
    /// ready replica or a slot, the request is reported as unsent and stays in its queue.
    async fn send(mut self, core: &Core, trace: &mut AttemptTrace) -> Delivered {
        let gateway = &*core.gateway;
        if let Some(source) = &self.provenance.callback
            && let Err(reason) = authorize_receiver(gateway, source, self.outbound.head.uri.path())
        {
            return Delivered::Denied(reason);
        }

        let slot_deadline = clock::now() + gateway.limits.slot_timeout.min(SLOT_WAIT_MAX);
        let mut placement = self.apply_web_options(gateway);

        for failed_connects in 0..CONNECT_ATTEMPTS_MAX {
            let function = match gateway.registry.view().routed_function(self.function) {
                Some(function) if function.is_serving => Arc::clone(function),
                _ => return Delivered::Unsent,
            };

            // Resets the idle timer before the wait for a slot.
            let now = Tick::of(clock::now());
            function.live.calls.note_call(now);
            let slot_timeout = slot_deadline.saturating_duration_since(clock::now());
            let acquired = placement
                .acquire(gateway, &function, failed_connects, slot_timeout)
                .await;
            let Ok(Some(mut slot)) = acquired else {
                // No slot became free in time, or no endpoint is left.
                return Delivered::Unsent;
            };
            if let Some(trace) = trace {
                trace.sent_to(trace::replica(&slot.endpoint));
            }

            let outcome = self.send_to(core, &mut placement, &slot).await;
            if outcome.is_accepted()
                && slot.endpoint.accepted.get() < ACCEPTED_PER_POD_MAX
                && let Some(worker) = self.accepted.take()
            {
                slot.await_report();
                // If the report has overtaken the 202, sending fails and releases the slot.
                let _ = worker.send(slot);
            }

            // Another endpoint is tried only if this one has received nothing.
            if outcome != Delivered::Unsent {
                return outcome;
            }
        }
        Delivered::Unsent
    }

    /// Restores the caller's host and extracts its session, as far as the function uses them.
    fn apply_web_options(&mut self, gateway: &Gateway) -> Placement {
        let mut session = None;
        if let Some(function) = gateway.registry.view().function(self.function) {
            session = Session::extract(function, &mut self.outbound.head.headers);
            if function.spec.web.preserves_host {
                self.outbound.restore_host();
            }
        }
        Placement {
            kind: SlotUse::Asynchronous,
            affinity: session.map(|session| session.affinity),
            attempt: self.attempt,
        }
    }

    /// Authorizes the request, sends it to the endpoint of `slot`, and classifies the result.
    async fn send_to(&self, core: &Core, placement: &mut Placement, slot: &Slot) -> Delivered {
        // The rules may have changed during the wait for the slot.
        let registry = &core.gateway.registry;
        let Some(function) = registry.view().routed_function(self.function).cloned() else {
            return Delivered::Unsent;
        };
        let originator = Originator {
            caller: &self.caller,
            event: self.provenance.event.as_deref(),
        };
        let path = RequestPath::new(self.outbound.head.uri.path());
        let authorized = match AuthorizedDelivery::new(&function, originator, &path) {
            Ok(authorized) => authorized,
            Err(reason) => return Delivered::Denied(reason),
        };

        // Any pod of a Service may get the request.
        let endpoint = placement.endpoint(slot);
        let pod = if endpoint.url.is_service {
            None
        } else {
            function.pods.iter().find(|pod| pod.name == endpoint.pod)
        };

        let sink = self.sink.as_ref();
        let sending = exchange::send(
            core,
            authorized,
            endpoint,
            &self.outbound,
            self.timeout,
            sink,
        );
        let sent = tokio::select! {
            biased; // a response counts even if its pod has ended
            sent = sending => sent,
            Some(end) = pod_removal(registry, &function, pod) => return Delivered::Failed(end.to_string()),
        };

        let outcome = match &sent {
            Ok(response) => ReplicaOutcome::of_status(response.status),
            Err(failure) => ReplicaOutcome::of_failure(failure),
        };
        accrual::record(&function, placement, slot, outcome);

        match sent {
            Ok(response) => {
                // The function's idle time starts at the end of the response.
                function.live.calls.note_call(Tick::of(clock::now()));
                match pod {
                    Some(pod) if response.status == StatusCode::ACCEPTED => {
                        Delivered::AcceptedBy(pod.instance.id)
                    }
                    _ => Delivered::Response(response),
                }
            }
            // The connection breaks before the orchestrator knows why. Only a dead letter is worth
            // the wait for that.
            Err(ForwardFailure::Final(rejection @ Rejection::ResponseFailed))
                if self.is_last_try =>
            {
                let ending = pod_end(registry, &function, pod);
                match tokio::time::timeout(POD_END_GRACE, ending).await {
                    Ok(Some(end)) => Delivered::Failed(end.to_string()),
                    Ok(None) | Err(_) => Delivered::Failed(rejection.name().to_owned()),
                }
            }
            Err(ForwardFailure::Unsent(_)) => Delivered::Unsent,
            Err(ForwardFailure::Final(Rejection::ResponseTimeout { .. })) => Delivered::TimedOut,
            Err(ForwardFailure::Final(rejection)) => Delivered::Failed(rejection.name().to_owned()),
            // A queued call has no client: its stored body takes that role.
            Err(ForwardFailure::ClientGone) => {
                Delivered::Failed("failed to send the request body".to_owned())
            }
        }
    }
}

/// Waits until a pod instance has ended. Returns `None` at once for an unknown pod.
async fn pod_end(registry: &Registry, function: &Function, pod: Option<&Pod>) -> Option<PodEnd> {
    loop {
        // Subscribe before reading the view, so that no change is missed.
        let mut changed = std::pin::pin!(function.live.changed());
        changed.as_mut().enable();

        if let Some(end) = registry.view().pod_end(&function.id, pod?) {
            return Some(end);
        }
        changed.await;
    }
}

/// Like [`pod_end`], but waits until the pod itself has been gone for a while. If its node has
/// disappeared, its connections stay open. One that outlasts a mere exit leads to the next instance.
async fn pod_removal(
    registry: &Registry,
    function: &Function,
    pod: Option<&Pod>,
) -> Option<PodEnd> {
    loop {
        pod_end(registry, function, pod).await?;
        tokio::time::sleep(POD_END_GRACE).await;

        let end = registry.view().pod_end(&function.id, pod?);
        if matches!(end, Some(PodEnd::Removed { .. })) {
            return end;
        }
    }
}
