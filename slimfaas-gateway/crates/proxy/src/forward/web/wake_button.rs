//! The button with which a visitor wakes a function during an `OnClick` period.
//!
//! A press is a HEAD request for the page's own URL, with the header `SlimFaas-Wake`. It therefore
//! takes the page's route through any ingress, is authorized like the page, and is harmless if the
//! application has woken meanwhile and receives it. Gateways need to share no token.

use http::{HeaderValue, Method, Response, StatusCode, header, request};

use crate::response::body::Body;
use crate::wire::headers::STATE;

/// The attributes that make an element the button.
pub(super) const ATTRIBUTES: &str = "onclick=slimfaasWake(this)";

/// The button for a template that has none.
pub(super) const FALLBACK: &str = "<button {{button}}>Start for one hour</button>\n";

/// Sends the press, which a reload must not abort.
pub(super) const SCRIPT: &str = "<script>function slimfaasWake(button) {
  button.disabled = true;
  clearTimeout(slimfaasReload);
  const headers = { 'SlimFaas-Wake': '1' };
  fetch(location.href, { method: 'HEAD', cache: 'no-store', headers })
    .finally(() => location.reload());
}</script>\n";

/// Returns whether a page of the function's own origin has sent a press.
///
/// Links, forms and reloads cannot set a header. A script of another origin can where CORS allows
/// it, but browsers then add `Origin`, also without TLS. They omit it from a same-origin HEAD (Fetch
/// standard, "append a request `Origin` header").
pub(crate) fn is_pressed(head: &request::Parts) -> bool {
    head.method == Method::HEAD
        && head.headers.contains_key("slimfaas-wake")
        && !head.headers.contains_key(header::ORIGIN)
}

/// Returns the response to a successful press, which no cache may take for the application's. It is
/// no 2xx, since a proxy that has passed the press on to a login service would take that for a login.
pub(crate) fn accepted() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let headers = response.headers_mut();
    headers.insert(STATE, HeaderValue::from_static("starting"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
