//! Sends a queued request or an event to one endpoint: reads each response to its end, and follows
//! redirects.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode, Uri, header};
use slimfaas_model::delivery::{self, CompleteResponse};
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_registry::view::Endpoint;

use super::web::mount::Mount;
use crate::queued::deliver::{ResponsePart, ResponseSink};
use crate::rejection::Rejection;
use crate::route::redirect::{MayCall, REDIRECTS_MAX, RedirectError, RedirectScope};
use crate::upstream::pool::Pool;
use crate::upstream::{self, ForwardFailure, Outbound};
use crate::wire::headers::X_FORWARDED_HOST;

/// Size in bytes beyond which a response header is ignored.
const HEADER_BYTES_MAX: usize = 8 << 10;

/// Makes one attempt, which may take `timeout` including its redirects. The caller holds a slot of
/// the endpoint. `sink` gets the last response, unless that is a redirect, with its URLs below the
/// mount.
pub(crate) async fn send(
    pool: &Rc<Pool>,
    function: Option<&FunctionId>,
    endpoint: &Arc<Endpoint>,
    request: &Outbound,
    may_call: MayCall<'_>,
    timeout: Duration,
    sink: Option<&(ResponseSink, Mount)>,
) -> Result<CompleteResponse, ForwardFailure> {
    let deadline = clock::now() + timeout;
    let head = request.head();
    let base_path = endpoint.url.path.as_deref().unwrap_or_default();
    let mut followed: Vec<Uri> = Vec::new();
    let mut response = round_trip(pool, endpoint, request.again(), deadline, sink).await?;
    let redirect_error = loop {
        let status = response.status();
        if !is_redirect(status) {
            break None;
        }
        let location = response.headers().get(header::LOCATION);
        let location = location
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .unwrap_or_default();
        let target = if !delivery::is_repeatable_redirect(status.as_u16(), &head.method) {
            Err(RedirectError::NotRepeatable)
        } else if followed.len() == REDIRECTS_MAX {
            Err(RedirectError::TooMany)
        } else {
            let hosts = [
                Some(&endpoint.authority),
                head.headers.get(X_FORWARDED_HOST),
            ]
            .map(|host| host?.to_str().ok());
            let scope = RedirectScope {
                function,
                hosts,
                base_path,
                may_call,
            };
            let first = format!("{base_path}{}", head.uri.path());
            scope.resolve(followed.last().map_or(first.as_str(), Uri::path), &location)
        };
        let target = match target {
            Ok(target) => target,
            Err(error) => break Some(format!("{error}; Location: {location:.256}")),
        };
        response = match round_trip(
            pool,
            endpoint,
            request.redirected(target.clone()),
            deadline,
            sink,
        )
        .await
        {
            // The replica has received the request before, so the attempt counts.
            Err(ForwardFailure::Unsent(_)) => return Err(Rejection::ConnectFailed.into()),
            result => result?,
        };
        followed.push(target);
    };
    let retry_after = delivery::retry_after(response.headers(), clock::utc().into());
    Ok(CompleteResponse {
        status: response.status().as_u16(),
        retry_after,
        redirect_error,
    })
}

fn is_redirect(status: StatusCode) -> bool {
    status.is_redirection() && !delivery::is_success(status.as_u16())
}

/// Keeps only the headers that decide the outcome, since the body may take until the timeout.
fn trim(head: &mut Response<()>) {
    let received = std::mem::take(head);
    *head.status_mut() = received.status();
    for name in [header::LOCATION, header::RETRY_AFTER, header::DATE] {
        let value = received
            .headers()
            .get(&name)
            .filter(|value| value.len() <= HEADER_BYTES_MAX);
        // A clone would share the memory of all headers.
        if let Some(copy) = value.and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok()) {
            head.headers_mut().insert(name, copy);
        }
    }
}

/// Sends one request, and returns the head of its response once both bodies have ended.
async fn round_trip(
    pool: &Rc<Pool>,
    endpoint: &Arc<Endpoint>,
    request: Box<Outbound>,
    deadline: Instant,
    sink: Option<&(ResponseSink, Mount)>,
) -> Result<Response<()>, ForwardFailure> {
    let timeout = deadline.saturating_duration_since(clock::now());
    let mut response = upstream::send(pool, endpoint, request, timeout).await?;
    // Only one response of an attempt is not a redirect.
    let sink = sink.filter(|_| !is_redirect(response.response.status()));
    if let Some((sink, mount)) = sink {
        mount.relocate(response.response.headers_mut(), &endpoint.url);
        let _unwanted = sink
            .try_send(ResponsePart::head(response.response.headers()))
            .is_err();
    }
    trim(&mut response.response);
    match tokio::time::timeout_at(deadline, response.consume_body(sink.map(|(sink, _)| sink))).await
    {
        Ok(Ok(head)) => Ok(head),
        Ok(Err(error)) => {
            tracing::debug!(pod = %endpoint.pod, %error, "received a truncated response; the attempt failed");
            Err(Rejection::ResponseFailed.into())
        }
        Err(_elapsed) => Err(Rejection::ResponseTimeout { after: timeout }.into()),
    }
}
