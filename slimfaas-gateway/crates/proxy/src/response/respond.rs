//! Turns the result of a request into the client's response, and ties the request's outcome to it.

use std::sync::Arc;

use http::{HeaderValue, Response, header, response};

use super::body::{Body, ResponseBody};
use super::outcome::RequestOutcome;
use crate::context::shutdown;
use crate::rejection::Rejection;
use crate::upstream::offer::ForwardFailure;
use crate::upstream::outbound::{UpstreamBody, UpstreamResponse};
use crate::upstream::slot::Slot;
use crate::upstream::upgrade::{self, Tunnel};

impl RequestOutcome {
    /// Ends the request with a response of the gateway itself.
    pub(crate) fn answer(mut self, mut response: Response<Body>) -> Response<Body> {
        self.set_status(response.status());
        if let Some(outcome) = response.body_mut().hold(self) {
            outcome.complete();
        }
        response
    }

    /// Ends the request with a rejection.
    pub(crate) fn reject(self, rejection: Rejection) -> Response<Body> {
        // HTTP/2 has no `Connection: close`.
        if rejection.needs_new_connection() {
            self.connection.goaway.notify_one();
        }

        self.record_rejection(&rejection);
        rejection.into_response()
    }

    /// Ends the request with a response of the gateway itself, or with a rejection.
    pub(crate) fn answer_or_reject(
        self,
        answer: Result<Response<Body>, Rejection>,
    ) -> Response<Body> {
        match answer {
            Ok(response) => self.answer(response),
            Err(rejection) => self.reject(rejection),
        }
    }

    pub(crate) fn fail(self, failure: ForwardFailure) -> Response<Body> {
        match failure {
            ForwardFailure::Final(rejection) => self.reject(rejection),
            ForwardFailure::Unsent(_) | ForwardFailure::ClientGone => self.abandon(),
        }
    }

    /// The client is gone: dropping `self` records it, and the response is not sent.
    pub(crate) fn abandon(self) -> Response<Body> {
        Rejection::BadRequest("the request body is incomplete").into_response()
    }
}

/// Builds the client's response from one with rewritten headers. The slot and the outcome live
/// until the body has been relayed.
pub(crate) fn relay(
    response: UpstreamResponse,
    slot: Slot,
    mut outcome: RequestOutcome,
) -> Response<Body> {
    let (head, ()) = response.response.into_parts();
    outcome.set_status(head.status);

    match response.body {
        UpstreamBody::Tunnel(tunnel) => {
            outcome.count_as_stream();
            open_tunnel(tunnel, head, slot, outcome)
        }
        UpstreamBody::Function(body) => {
            if shutdown::is_stream(&head.headers) {
                outcome.count_as_stream();
            }
            Response::from_parts(head, Body::function(ResponseBody::new(body, slot, outcome)))
        }
    }
}

/// Returns the 101 for the client. The tunnel starts once it is sent.
#[expect(
    clippy::disallowed_methods,
    reason = "ends with either of its two connections, or with the core"
)]
fn open_tunnel(
    tunnel: Tunnel,
    mut head: response::Parts,
    slot: Slot,
    outcome: RequestOutcome,
) -> Response<Body> {
    head.headers
        .insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    head.headers
        .insert(header::UPGRADE, tunnel.protocol.clone());

    // From now on, evicting the connection must abort the tunnel's task.
    let holder = Arc::clone(outcome.connection.admitted.holding());
    let relaying = tokio::task::spawn_local(run_tunnel(tunnel, slot, outcome));
    holder.served_by(relaying.abort_handle());

    Response::from_parts(head, Body::empty())
}

/// Relays until either side closes or the drain times out, and holds the slot meanwhile.
async fn run_tunnel(tunnel: Tunnel, _slot: Slot, outcome: RequestOutcome) {
    // The value shares its memory with all response headers, which must not stay allocated for as
    // long as the tunnel is open.
    drop(tunnel.protocol);

    let Ok(client) = tunnel.client.await else {
        return;
    };

    let mut drain = outcome.connection.drain.clone();
    let ended = tokio::select! {
        biased; // received data is forwarded first
        ended = upgrade::relay(client, tunnel.function) => ended,
        () = drain.forced() => Ok(()),
    };
    outcome.record_tunnel_end(ended);
}
