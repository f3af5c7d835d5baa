//! Delivers queued requests over a core's connections, one attempt each.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, request};
use slimfaas_model::delivery::CompleteResponse;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_model::path::RequestPath;
use slimfaas_model::visibility::Visibility;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_telemetry::tracer::AttemptResult;
use tokio::sync::{mpsc, oneshot};

use super::result_callback;
use crate::authorize::visibility;
use crate::client::request_body::RequestBody;
use crate::context::trace::{self, AttemptTrace};
use crate::forward::exchange;
use crate::forward::web::affinity::{Placement, Session};
use crate::forward::web::mount::Mount;
use crate::rejection::Rejection;
use crate::upstream::slot::SlotUse;
use crate::upstream::{ForwardFailure, Outbound};
use crate::{CONNECT_ATTEMPTS_MAX, Core};

/// The longest wait for a slot of the function. The log considers an attempt lost if it takes much
/// longer than this and its timeout.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(120);

/// One attempt to deliver a queued request.
pub struct Delivery {
    /// The function to call. For its queue of callbacks, the head has an absolute URL.
    pub function: FunctionId,
    /// The request head as the function receives it.
    pub head: request::Parts,
    /// The request body.
    pub body: Content,
    /// The caller was internal, so redirects may lead to the function's private paths.
    pub is_internal: bool,
    /// Maximum time from sending the request to the end of the response.
    pub timeout: Duration,
    /// Receives the response while it arrives, if the call has a result or a callback.
    pub response: Option<ResponseSink>,
    /// Receives the outcome. It is dropped unused if the core stops, or aborts the attempt at the
    /// drain deadline.
    pub report: oneshot::Sender<Delivered>,
}

/// Headers that belong to a kept response, and the size in bytes above which one is ignored.
const CONTENT_HEADERS: [&str; 3] = ["content-type", "content-encoding", "location"];
const CONTENT_HEADER_BYTES_MAX: usize = 2048;

/// The channel for the response of one attempt. It is complete only if the outcome is
/// [`Delivered::Response`].
pub type ResponseSink = mpsc::Sender<ResponsePart>;

/// A part of a function's response.
#[derive(Debug)]
pub enum ResponsePart {
    /// The headers that are kept; sent first.
    Head(Vec<(String, Bytes)>),
    /// The next bytes of the body.
    Data(Bytes),
}

impl ResponsePart {
    pub(crate) fn head(headers: &HeaderMap) -> Self {
        let kept = |name: &str| {
            let value = headers
                .get(name)
                .filter(|value| value.len() <= CONTENT_HEADER_BYTES_MAX)?;
            Some((name.to_owned(), Bytes::copy_from_slice(value.as_bytes())))
        };
        Self::Head(CONTENT_HEADERS.into_iter().filter_map(kept).collect())
    }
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

/// The outcome of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivered {
    /// The function sent a complete response.
    Response(CompleteResponse),
    /// The response did not end within the timeout.
    TimedOut,
    /// The request was sent and got no complete response, for this reason.
    Failed(String),
    /// Nothing was sent: no slot was free, or no replica accepted a connection.
    Unsent,
}

/// Deliveries for one core, bounded by the slots of all functions.
pub type Deliveries = mpsc::UnboundedReceiver<Delivery>;

/// Delivers until the drain or until the senders are gone. Each attempt holds `drain` until its
/// end.
#[expect(
    clippy::disallowed_methods,
    reason = "an attempt's task is held by its drain watch"
)]
pub(crate) async fn run(core: std::rc::Rc<Core>, mut deliveries: Deliveries, drain: drain::Watch) {
    let mut end = drain.clone();
    loop {
        let delivery = tokio::select! {
            biased; // after the drain starts, other nodes deliver
            () = end.signaled() => return,
            delivery = deliveries.recv() => match delivery {
                Some(delivery) => delivery,
                None => return,
            },
        };
        let (core, mut drain) = (std::rc::Rc::clone(&core), drain.clone());
        tokio::task::spawn_local(async move {
            let Delivery {
                function,
                mut head,
                body,
                is_internal,
                timeout,
                response,
                report,
            } = delivery;
            let mut trace = trace::begin_delivery(&core.gateway, &function, &mut head.headers);
            let body = match body {
                Content::Whole(bytes) => RequestBody::of(bytes),
                Content::File { file, bytes } => RequestBody::stored(file, bytes),
            };
            let attempt = async {
                if function.is_part(StoredPart::Callbacks) {
                    // Boxed to keep the future of other deliveries small.
                    return Box::pin(result_callback::send(&core.gateway, head, body, timeout))
                        .await;
                }
                let mut outbound = Outbound::new(head, body);
                attempt(
                    &core,
                    &function,
                    &mut outbound,
                    is_internal,
                    timeout,
                    response,
                    &mut trace,
                )
                .await
            };
            let delivered = tokio::select! {
                biased; // a finished attempt counts
                delivered = attempt => delivered,
                // Not the function's failure: without a report the attempt is repeated, and does
                // not count.
                () = drain.forced() => return,
            };
            trace::end_delivery(&core.gateway, trace, result_of(&delivered));
            let _received = report.send(delivered).is_ok();
        });
    }
}

fn result_of(delivered: &Delivered) -> Option<AttemptResult> {
    match delivered {
        Delivered::Response(response) => Some(AttemptResult::Status(response.status)),
        Delivered::TimedOut => Some(AttemptResult::Failed("response-timeout")),
        Delivered::Failed(_) => Some(AttemptResult::Failed("response-failed")),
        Delivered::Unsent => None,
    }
}

/// Tries endpoints until one accepts the request.
async fn attempt(
    core: &Core,
    id: &FunctionId,
    outbound: &mut Outbound,
    is_internal: bool,
    timeout: Duration,
    sink: Option<ResponseSink>,
    trace: &mut AttemptTrace,
) -> Delivered {
    let (registry, limits) = (&core.gateway.registry, &core.gateway.limits);
    let slot_deadline = clock::now() + limits.slot_timeout.min(SLOT_WAIT_MAX);
    let mut affinity = None;
    if let Some(function) = registry.view().function(id) {
        affinity =
            Session::extract(function, outbound.headers_mut()).map(|session| session.affinity);
        if function.spec.web.preserves_host {
            outbound.restore_host();
        }
    }
    let placement = Placement {
        kind: SlotUse::Asynchronous,
        affinity,
    };
    let sink = sink.map(|sink| {
        (
            sink,
            Mount::new(
                &format!("/function/{}", registry.view().name_of(id)),
                None,
                false,
            ),
        )
    });
    for attempt in 0..CONNECT_ATTEMPTS_MAX {
        let Some(function) = registry.view().function(id).map(Arc::clone) else {
            return Delivered::Unsent;
        };
        if !function.is_serving {
            return Delivered::Unsent;
        }
        let now = Tick::of(clock::now());
        function.live.calls.note_call(now);
        let slot_timeout = slot_deadline.saturating_duration_since(clock::now());
        let slot = placement
            .acquire(&core.gateway, &function, now, attempt > 0, slot_timeout)
            .await;
        let Ok(Some(slot)) = slot else {
            return Delivered::Unsent;
        };
        if let Some(trace) = trace {
            trace.sent_to(trace::replica(&slot.endpoint));
        }
        let may_call = |path: &RequestPath<'_>| {
            is_internal || visibility::of_path(&function.spec, path) == Visibility::Public
        };
        let endpoint = placement.endpoint(&slot);
        match exchange::send(
            &core.pool,
            Some(id),
            endpoint,
            outbound,
            &may_call,
            timeout,
            sink.as_ref(),
        )
        .await
        {
            Ok(response) => {
                function.live.calls.note_call(Tick::of(clock::now()));
                return Delivered::Response(response);
            }
            Err(ForwardFailure::Unsent(_)) => {}
            Err(ForwardFailure::Final(Rejection::ResponseTimeout { .. })) => {
                return Delivered::TimedOut;
            }
            Err(ForwardFailure::Final(rejection)) => {
                return Delivered::Failed(rejection.name().to_owned());
            }
            Err(ForwardFailure::ClientGone) => {
                return Delivered::Failed("failed to send the request body".to_owned());
            }
        }
    }
    Delivered::Unsent
}
