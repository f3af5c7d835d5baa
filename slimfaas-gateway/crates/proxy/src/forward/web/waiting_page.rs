//! The page that a browser gets while a function starts. It names neither the function, nor the
//! members of its group, nor the cause of a failure.

use std::ops::Range;
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode, header};
use slimfaas_config::waiting_page::{BUTTON, PLACEHOLDERS};
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::group::GroupPhase;
use slimfaas_platform::clock;
use slimfaas_registry::view::{Function, View};

use super::wake_button;
use crate::context::gateway::Gateway;
use crate::context::trace::Trace;
use crate::forward::wake::{self, Ready, WakePolicy};
use crate::rejection::Rejection;
use crate::response::body::Body;
use crate::wire::headers::STATE;

/// Time for which a browser waits before it gets the page, so that quick starts show none.
const SHOWN_AFTER: Duration = Duration::from_secs(1);

/// Reload interval of the page while the function is starting.
const STARTING_RELOAD_SECS: u32 = 1;

/// Reload interval of the page after the function has failed to start.
const FAILED_RELOAD_SECS: u32 = 10;

/// Maximum number of members that the estimate of one page reads.
const ESTIMATED_MEMBERS_MAX: usize = 64;

/// The state of the page that has the button.
const ON_CLICK: &str = "on-click";

const BUILT_IN_TEMPLATE: &str = include_str!("waiting_page.html");

/// The page has the origin of the application, so it may load no script from elsewhere.
const POLICY: &str = "default-src 'none'; connect-src 'self'; style-src 'unsafe-inline' https:; \
                      script-src 'unsafe-inline'; img-src data: https:; font-src data: https:";

/// Range of the estimated seconds left in which a start is described as almost complete.
const ALMOST_READY_SECS: Range<f64> = -3.0..1.5;

/// Returns whether a browser that loads a page of the function may get the waiting page.
pub(crate) fn applies(function: &Function) -> bool {
    !function.is_awake() && exists(function)
}

/// Returns whether the function has asked for the page, or needs it for its button.
pub(crate) fn exists(function: &Function) -> bool {
    function.spec.web.has_waiting_page || function.live.decision().awaits_click()
}

/// Wakes the function and waits briefly for it. [`from_rejection`] turns a failure into the page.
pub(crate) async fn wait(
    gateway: &Gateway,
    function: &Function,
    trace: &mut Trace,
) -> Result<Ready, Rejection> {
    function.live.record_waiting_browser(clock::unix_millis());

    let policy = WakePolicy {
        timeout: SHOWN_AFTER,
        ..WakePolicy::for_call(&gateway.limits, function)
    };
    let ready = wake::wake_and_wait(gateway, function, policy).await?;
    ready.record(gateway, trace);
    Ok(ready)
}

/// Returns the page for a function that is starting, has failed to start or is off, and passes on
/// other rejections.
pub(crate) fn from_rejection(
    gateway: &Gateway,
    function: &Function,
    rejection: Rejection,
) -> Result<Response<Body>, Rejection> {
    let decision = function.live.decision();
    let awaited = match &decision.group {
        Some(group) if group.phase == GroupPhase::Starting => &group.awaited[..],
        _ => &[],
    };
    let estimate = if awaited.is_empty() {
        StartEstimate::of(function)
    } else {
        StartEstimate::of_slowest(&gateway.registry.view(), awaited)
    };

    let content = match rejection {
        Rejection::WakeTimeout { .. } | Rejection::TooManyWaiting { .. } => PageContent {
            state: "starting",
            title: "Starting the application",
            text: describe_awaited(awaited.len()) + &describe(&estimate),
            reload_secs: STARTING_RELOAD_SECS,
        },
        Rejection::StartFailed => PageContent {
            state: "failed",
            title: "The application could not start",
            text: "This page will try again in a few seconds.".to_owned(),
            reload_secs: FAILED_RELOAD_SECS,
        },
        Rejection::ScheduledOff { .. } if decision.awaits_click() => PageContent {
            state: ON_CLICK,
            title: "The application is asleep",
            text: "At this time, it runs only when you ask for it.".to_owned(),
            reload_secs: FAILED_RELOAD_SECS,
        },
        Rejection::ScheduledOff { .. } => PageContent {
            state: "off",
            title: "The application is off",
            text: "It is outside of its scheduled hours. Its owner can start it.".to_owned(),
            reload_secs: FAILED_RELOAD_SECS,
        },
        _ => return Err(rejection),
    };
    Ok(render(
        gateway.waiting_page.as_deref().unwrap_or(BUILT_IN_TEMPLATE),
        &content,
        &progress_attributes(estimate.elapsed, estimate.previous),
    ))
}

/// The time that a start has taken so far, and the duration of the previous one.
#[derive(Default)]
struct StartEstimate {
    elapsed: Duration,
    previous: Option<Duration>,
    awaits_node: bool,
}

impl StartEstimate {
    fn of(function: &Function) -> Self {
        let progress = function.live.start.progress();
        let elapsed = match progress.since {
            Some(since) => clock::now().duration_since(since),
            // The function has started, and its requests wait for something else.
            None if function.replicas_ready() > 0 => return Self::default(),
            None => Duration::ZERO,
        };
        Self {
            elapsed,
            previous: progress.previous,
            awaits_node: progress.awaits_node,
        }
    }

    fn time_left(&self) -> Option<Duration> {
        Some(self.previous?.saturating_sub(self.elapsed))
    }

    /// Returns the estimate of a member that waits for a node, or else has the most time left.
    fn of_slowest(view: &View, members: &[FunctionId]) -> Self {
        members
            .iter()
            .take(ESTIMATED_MEMBERS_MAX)
            .filter_map(|id| view.function(id))
            .map(|member| Self::of(member))
            .max_by_key(|estimate| (estimate.awaits_node, estimate.time_left()))
            .unwrap_or_default()
    }
}

struct PageContent {
    state: &'static str,
    title: &'static str,
    text: String,
    reload_secs: u32,
}

/// Returns the attributes of the progress bar. Without an estimate that still holds, it is
/// indeterminate.
fn progress_attributes(elapsed: Duration, previous: Option<Duration>) -> String {
    match previous {
        Some(total) if elapsed < total => {
            format!("value={} max={}", elapsed.as_millis(), total.as_millis())
        }
        _ => String::new(),
    }
}

fn render(template: &str, content: &PageContent, progress: &str) -> Response<Body> {
    let mut html = template.to_owned();
    let button = if content.state == ON_CLICK {
        if !template.contains(BUTTON) {
            html += wake_button::FALLBACK;
        }
        html += wake_button::SCRIPT;
        wake_button::ATTRIBUTES
    } else {
        "hidden"
    };

    let values: [&str; PLACEHOLDERS.len()] = [
        content.state,
        content.title,
        &content.text,
        progress,
        button,
    ];
    for (placeholder, value) in PLACEHOLDERS.into_iter().zip(values) {
        html = html.replace(placeholder, &escape_html(value));
    }

    // Browsers also run what follows `</html>`, so every template reloads.
    let secs = content.reload_secs;
    html += &format!(
        "<noscript><meta http-equiv=refresh content={secs}></noscript>\n\
         <script>var slimfaasReload = setTimeout(() => location.reload(), {secs}000)</script>\n"
    );

    let mut response = Response::new(Body::full(html));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;

    let headers = response.headers_mut();
    headers.insert(STATE, HeaderValue::from_static(content.state));
    headers.insert(header::RETRY_AFTER, HeaderValue::from(content.reload_secs));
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

/// Escapes text for an element or a quoted attribute.
fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('"', "&quot;")
        .replace('\'', "&#39;")
}

/// Counts the members that a group's start waits for. Their names are private.
fn describe_awaited(members: usize) -> String {
    match members {
        0 => String::new(),
        1 => "1 component is still starting. ".to_owned(),
        _ => format!("{members} components are still starting. "),
    }
}

/// Describes a start against the duration of the previous one.
fn describe(start: &StartEstimate) -> String {
    let elapsed = start.elapsed.as_secs_f64();
    let estimate = match start.previous.map(|total| total.as_secs_f64() - elapsed) {
        _ if start.awaits_node => "A machine is being started, which can take minutes. ".to_owned(),
        None => String::new(),
        Some(left) if ALMOST_READY_SECS.contains(&left) => "Almost ready. ".to_owned(),
        Some(left) if left > 0.0 => format!("About {left:.0} seconds left. "),
        Some(_) => "This is taking longer than last time. ".to_owned(),
    };
    format!("{estimate}It will open here by itself.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_markup() {
        assert_eq!(escape_html("<a \"&'"), "&lt;a &quot;&amp;&#39;");
    }

    #[test]
    fn estimates_from_the_previous_start() {
        for (elapsed, previous, start) in [
            (5, None, "It will open"),
            (5, Some(30), "About 25 seconds left."),
            (30, Some(30), "Almost ready."),
            (40, Some(30), "This is taking longer"),
        ] {
            let mut estimate = StartEstimate {
                elapsed: Duration::from_secs(elapsed),
                previous: previous.map(Duration::from_secs),
                awaits_node: false,
            };
            let text = describe(&estimate);
            assert!(text.starts_with(start), "{text}");

            estimate.awaits_node = true;
            assert!(describe(&estimate).starts_with("A machine is being started"));
        }
    }
}
