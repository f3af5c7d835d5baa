//! Delivers queued requests over a core's connections, one attempt each.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request;
use slimfaas_model::function::FunctionId;
use slimfaas_runtime::clock::{self, Tick};
use slimfaas_runtime::drain;
use slimfaas_telemetry::tracer::AttemptResult;
use tokio::sync::{mpsc, oneshot};

use super::{CONNECT_ATTEMPTS_MAX, Core};
use crate::body::RequestBody;
use crate::rejection::Rejection;
use crate::slot;
use crate::trace::{self, DeliveryMarks};
use crate::upstream::{self, ForwardFailure, Outbound};

/// The longest wait for a slot of the function. The log considers an attempt lost if it takes much longer than this and its
/// timeout.
const SLOT_WAIT_MAX: Duration = Duration::from_secs(120);

/// One attempt to deliver a queued request.
pub struct Delivery {
    pub function: FunctionId,
    pub head: request::Parts,
    pub body: Content,
    /// From sending the request to the whole response.
    pub timeout: Duration,
    /// Dropped without a report if the core ends first, or aborts the attempt at the drain's deadline.
    pub report: oneshot::Sender<Delivered>,
}

/// A stored body.
pub enum Content {
    Whole(Bytes),
    /// From the file's current position.
    File {
        file: std::fs::File,
        bytes: u64,
    },
}

/// The outcome of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivered {
    Status(u16),
    TimedOut,
    /// It was sent, and there was no response.
    Failed(String),
    /// There was no free slot, or no replica accepted it: nothing was sent.
    Unsent,
}

/// Deliveries for one core, bounded by the slots of all functions.
pub type Deliveries = mpsc::UnboundedReceiver<Delivery>;

/// Delivers until the drain or until the senders are gone. Each attempt holds `drain` until its end.
#[expect(clippy::disallowed_methods, reason = "an attempt's task is held by its drain watch")]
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
            let Delivery { function, mut head, body, timeout, report } = delivery;
            let mut trace = trace::begin_delivery(&core.gateway, &function, &mut head.headers);
            let body = match body {
                Content::Whole(bytes) => RequestBody::of(bytes),
                Content::File { file, bytes } => RequestBody::stored(file, bytes),
            };
            let outbound = Outbound::new(head, body);
            let delivered = tokio::select! {
                biased; // a finished attempt counts
                delivered = attempt(&core, &function, outbound, timeout, &mut trace) => delivered,
                // Not the function's failure: without a report the attempt is repeated, and costs no try.
                () = drain.forced() => return,
            };
            trace::end_delivery(&core.gateway, trace, result_of(&delivered));
            let _received = report.send(delivered).is_ok();
        });
    }
}

fn result_of(delivered: &Delivered) -> Option<AttemptResult> {
    match delivered {
        Delivered::Status(status) => Some(AttemptResult::Status(*status)),
        Delivered::TimedOut => Some(AttemptResult::Failed("response-timeout")),
        Delivered::Failed(_) => Some(AttemptResult::Failed("response-failed")),
        Delivered::Unsent => None,
    }
}

/// Tries endpoints until one accepts the request.
async fn attempt(
    core: &Core,
    id: &FunctionId,
    mut outbound: Box<Outbound>,
    timeout: Duration,
    trace: &mut DeliveryMarks,
) -> Delivered {
    let (table, limits) = (&core.gateway.table, &core.gateway.limits);
    let slot_deadline = clock::now() + limits.slot_timeout.min(SLOT_WAIT_MAX);
    for _ in 0..CONNECT_ATTEMPTS_MAX {
        let Some(function) = table.view().function(id).map(Arc::clone) else { return Delivered::Unsent };
        if function.endpoints.is_empty() {
            return Delivered::Unsent;
        }
        let now = Tick::of(clock::now());
        function.live.note_call(now);
        let slot_timeout = slot_deadline.saturating_duration_since(clock::now());
        let slot = slot::acquire(table, &function, now, limits.waiting_per_function, slot_timeout).await;
        let Ok(Some(slot)) = slot else { return Delivered::Unsent };
        if let Some(trace) = trace {
            trace.sent_to(&slot.endpoint);
        }
        let end = clock::now() + timeout;
        match upstream::send(&core.pool, &slot.endpoint, outbound, timeout).await {
            Ok(response) => {
                let status = response.status().as_u16();
                // The status counts, even if the rest of the response does not arrive in time.
                let _discarded = tokio::time::timeout_at(end, response.discard_body()).await;
                function.live.note_call(Tick::of(clock::now()));
                return Delivered::Status(status);
            }
            Err(ForwardFailure::Unsent(back)) => outbound = back,
            Err(ForwardFailure::Final(Rejection::ResponseTimeout { .. })) => return Delivered::TimedOut,
            Err(ForwardFailure::Final(rejection)) => return Delivered::Failed(rejection.name().to_owned()),
            Err(ForwardFailure::ClientGone) => return Delivered::Failed("failed to send the request body".to_owned()),
        }
    }
    Delivered::Unsent
}
