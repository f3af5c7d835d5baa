//! The page that a browser gets while a function starts. It names neither the function nor the
//! cause of a failure.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode, header};
use slimfaas_platform::clock;
use slimfaas_registry::start::StartProgress;
use slimfaas_registry::view::Function;

use crate::Gateway;
use crate::context::trace::Trace;
use crate::forward::wake::{self, Ready};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::wire::headers::STATE;

/// Time for which a browser waits before it gets the page, so that quick starts show none.
const SHOWN_AFTER: Duration = Duration::from_secs(1);

const TEMPLATE: &str = include_str!("waiting_page.html");
const POLICY: &str =
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:";

/// Wakes the function and waits briefly for it. The error is the answer for the browser.
pub(crate) async fn wait(
    gateway: &Gateway,
    function: Arc<Function>,
    trace: &mut Trace,
) -> Result<Ready, Result<Response<Body>, Rejection>> {
    let waiting_max = gateway.limits.waiting_per_function;
    match wake::ready::<true>(
        &gateway.registry,
        &*gateway.wake,
        Arc::clone(&function),
        waiting_max,
        SHOWN_AFTER,
    )
    .await
    {
        Ok(ready) => {
            ready.record(gateway, trace);
            Ok(ready)
        }
        Err(Rejection::WakeTimeout { .. } | Rejection::TooManyWaiting { .. }) => {
            Err(Ok(page(&function, false)))
        }
        Err(Rejection::StartFailed) => Err(Ok(page(&function, true))),
        Err(rejection) => Err(Err(rejection)),
    }
}

/// Returns the page for a function that is starting, or whose start `has_failed`.
fn page(function: &Function, has_failed: bool) -> Response<Body> {
    let StartProgress {
        since, previous, ..
    } = function.live.start.progress();
    let elapsed = since
        .map(|since| clock::now().duration_since(since))
        .unwrap_or_default();
    let (state, title, text, reload_secs) = if has_failed {
        (
            "failed",
            "The application could not start",
            "This page will try again in a few seconds.".to_owned(),
            10,
        )
    } else {
        (
            "starting",
            "Starting the application",
            describe(elapsed, previous),
            1,
        )
    };
    // Without an estimate that still holds, the bar is indeterminate.
    let estimate = previous.filter(|previous| elapsed < *previous);
    let value =
        estimate.map(|total| format!("value={} max={}", elapsed.as_millis(), total.as_millis()));
    let html = TEMPLATE
        .replace("{state}", state)
        .replace("{title}", title)
        .replace("{text}", &text)
        .replace("{value}", &value.unwrap_or_default())
        .replace("{reload}", &reload_secs.to_string());
    let mut response = Response::new(Body::full(html));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    let headers = response.headers_mut();
    headers.insert(STATE, HeaderValue::from_static(state));
    headers.insert(header::RETRY_AFTER, HeaderValue::from(reload_secs));
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/html; charset=utf-8"),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(POLICY),
    );
    response
}

/// Describes a start that has taken `elapsed` so far, against the duration of the `previous` one.
fn describe(elapsed: Duration, previous: Option<Duration>) -> String {
    let estimate = match previous.map(|previous| previous.as_secs_f64() - elapsed.as_secs_f64()) {
        None => String::new(),
        Some(left) if left >= 1.5 => format!("About {left:.0} seconds left. "),
        Some(left) if left >= -3.0 => "Almost ready. ".to_owned(),
        Some(_) => "This is taking longer than last time. ".to_owned(),
    };
    format!("{estimate}It will open here by itself.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_from_the_previous_start() {
        for (elapsed, previous, start) in [
            (5, None, "It will open"),
            (5, Some(30), "About 25 seconds left."),
            (30, Some(30), "Almost ready."),
            (40, Some(30), "This is taking longer"),
        ] {
            let text = describe(
                Duration::from_secs(elapsed),
                previous.map(Duration::from_secs),
            );
            assert!(text.starts_with(start), "{text}");
        }
    }
}
