//! Sends a queued request or an event to one endpoint: reads each response to its end, and follows
//! redirects.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header};
use slimfaas_model::queue::delivery::{self, CompleteResponse};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_registry::view::{Endpoint, Function, View};

use super::web::mount::Mount;
use crate::authorize::delivery::AuthorizedDelivery;
use crate::context::gateway::Core;
use crate::rejection::Rejection;
use crate::route::redirect::{REDIRECTS_MAX, RedirectError, RedirectScope};
use crate::upstream::offer::{self, ForwardFailure};
use crate::upstream::outbound::{Outbound, OutboundFailure};
use crate::upstream::pool::Pool;
use crate::upstream::response::{ResponsePart, ResponseSink};
use crate::wire::headers::{self, X_FORWARDED_HOST};

/// Size in bytes beyond which a response header is ignored.
const HEADER_BYTES_MAX: usize = 8 << 10;

/// Characters of a rejected `Location` that an error message quotes.
const QUOTED_LOCATION_CHARS: usize = 256;

/// The receiver of the last response of an attempt, unless that is a redirect.
pub(crate) struct ResultSink {
    pub(crate) parts: ResponseSink,
    /// Translates the URLs in the response's headers.
    pub(crate) mount: Mount,
    /// The path that the caller has requested, without the query.
    pub(crate) path: String,
}

impl ResultSink {
    fn send_head(&self, headers: &mut HeaderMap, endpoint: &Endpoint) {
        self.mount.relocate(headers, &endpoint.url);
        // The receiver may have been dropped.
        let _ = self.parts.try_send(ResponsePart::head(headers, &self.path));
    }
}

/// Makes one delivery attempt, which may take `timeout` including its redirects. The caller holds a
/// slot of the endpoint.
pub(crate) async fn send(
    core: &Core,
    authorized: AuthorizedDelivery<'_>,
    endpoint: &Arc<Endpoint>,
    request: &Outbound,
    timeout: Duration,
    sink: Option<&ResultSink>,
) -> Result<CompleteResponse, OutboundFailure> {
    let pool = &core.pool;
    let deadline = clock::now() + timeout;
    let mut response = round_trip(pool, endpoint, request.duplicate(), deadline, sink).await?;

    let mut earlier_redirects = Vec::new();
    while is_redirect(response.status()) {
        let target =
            match redirect_target(authorized, endpoint, request, &response, &earlier_redirects) {
                Ok(target) => target,
                Err(error) => {
                    // A redirect that is not followed is the final response of the attempt.
                    let message = format!(
                        "{error}; Location: {:.QUOTED_LOCATION_CHARS$}",
                        location_of(&response)
                    );
                    return Ok(summarize(response, Some(message)));
                }
            };

        // The response may have taken so long to read that another pod has the address now.
        if let Some(function) = authorized.function()
            && has_pod_ended(&core.gateway.registry.view(), function, endpoint)
        {
            return Err(Rejection::ConnectFailed.into());
        }

        let redirected = request.redirected(target.clone());
        response = match round_trip(pool, endpoint, redirected, deadline, sink).await {
            // The replica has received the request before, so the attempt counts.
            Err(ForwardFailure::Unsent(_)) => return Err(Rejection::ConnectFailed.into()),
            result => result?,
        };
        earlier_redirects.push(target);
    }

    Ok(summarize(response, None))
}

/// Returns whether the pod behind `endpoint` has ended since `function` was read. An unready or
/// terminating pod still has its address.
fn has_pod_ended(view: &View, function: &Function, endpoint: &Endpoint) -> bool {
    // A Service's address outlasts its pods.
    if endpoint.url.is_service {
        return false;
    }

    let pod = function.pods.iter().find(|pod| pod.name == endpoint.pod);
    match (pod, view.function(&function.id)) {
        (Some(pod), Some(current)) => pod.find_end(&current.pods).is_some(),
        _ => true,
    }
}

/// Resolves and authorizes the redirect in `response`. A relative `Location` refers to the last
/// requested path.
fn redirect_target(
    authorized: AuthorizedDelivery<'_>,
    endpoint: &Endpoint,
    request: &Outbound,
    response: &Response<Vec<u8>>,
    earlier_redirects: &[Uri],
) -> Result<Uri, RedirectError> {
    let head = &request.head;
    if !delivery::is_repeatable_redirect(response.status().as_u16(), &head.method) {
        return Err(RedirectError::NotRepeatable);
    }
    if earlier_redirects.len() == REDIRECTS_MAX {
        return Err(RedirectError::TooMany);
    }

    let base_path = endpoint.url.path.as_deref().unwrap_or_default();
    let forwarded_host = headers::text(&head.headers, X_FORWARDED_HOST);
    let scope = RedirectScope {
        function: authorized.function().map(|function| &function.id),
        hosts: [endpoint.authority.to_str().ok(), forwarded_host],
        base_path,
        may_call: &|path| authorized.allows_redirect(path),
    };

    let first_path = format!("{base_path}{}", head.uri.path());
    let last_path = earlier_redirects
        .last()
        .map_or(first_path.as_str(), Uri::path);
    scope.resolve(last_path, &location_of(response))
}

fn location_of<B>(response: &Response<B>) -> Cow<'_, str> {
    match response.headers().get(header::LOCATION) {
        Some(value) => String::from_utf8_lossy(value.as_bytes()),
        None => Cow::Borrowed(""),
    }
}

fn summarize(response: Response<Vec<u8>>, redirect_error: Option<String>) -> CompleteResponse {
    CompleteResponse {
        status: response.status().as_u16(),
        retry_after: delivery::retry_after(response.headers(), clock::utc().into()),
        redirect_error,
        body_start: response.into_body(),
    }
}

/// Returns whether a delivery with this status has not reached its handler yet.
pub(crate) fn is_redirect(status: StatusCode) -> bool {
    status.is_redirection() && !delivery::is_success(status.as_u16())
}

/// Keeps only the headers that decide the outcome, since the body may take until the timeout.
fn retain_outcome_headers(head: &mut Response<()>) {
    let received = std::mem::take(head);
    *head.status_mut() = received.status();
    for name in [header::LOCATION, header::RETRY_AFTER, header::DATE] {
        // A clone would share the memory of all headers.
        if let Some(value) = received.headers().get(&name)
            && value.len() <= HEADER_BYTES_MAX
            && let Ok(copy) = HeaderValue::from_bytes(value.as_bytes())
        {
            head.headers_mut().insert(name, copy);
        }
    }
}

/// Sends one request, and returns the head of its response once both bodies have ended. A
/// response other than a redirect is also streamed to `sink`.
async fn round_trip(
    pool: &Rc<Pool>,
    endpoint: &Arc<Endpoint>,
    request: Box<Outbound>,
    deadline: Instant,
    sink: Option<&ResultSink>,
) -> Result<Response<Vec<u8>>, OutboundFailure> {
    let timeout = deadline.saturating_duration_since(clock::now());
    let mut upstream = offer::send(pool, endpoint, request, timeout).await?;

    let body_sink = match sink {
        Some(sink) if !is_redirect(upstream.status()) => {
            sink.send_head(upstream.response.headers_mut(), endpoint);
            Some(&sink.parts)
        }
        _ => None,
    };
    retain_outcome_headers(&mut upstream.response);

    match tokio::time::timeout_at(deadline, upstream.consume_body(body_sink)).await {
        Ok(Ok(head)) => Ok(head),
        Ok(Err(error)) => {
            tracing::debug!(
                pod = %endpoint.pod,
                %error,
                "received a truncated response; the attempt failed"
            );
            Err(Rejection::ResponseFailed.into())
        }
        Err(_elapsed) => Err(Rejection::ResponseTimeout { after: timeout }.into()),
    }
}
