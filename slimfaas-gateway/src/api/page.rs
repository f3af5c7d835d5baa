//! The public landing page at `/` of the gateway's port. It lists public functions and points to
//! the dashboard.
//!
//! Pages of functions have the same origin, so it neither asks for a token nor needs a script.

use std::fmt::Write as _;

use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};
use slimfaas_model::visibility::Visibility;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::{Function, View};

use super::{Api, text};

/// Maximum number of functions on the page, which is rendered for each request.
const ROWS_MAX: usize = 200;

const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const HEAD: &str = include_str!("page.html");

/// Seconds until the browser loads the page again, while a function starts.
const REFRESH: HeaderName = HeaderName::from_static("refresh");

/// Shows the page, or wakes the public function that its form posts as `?wake={name}`.
pub(super) fn answer(
    api: &Api,
    method: &Method,
    query: Option<&str>,
) -> Result<Response<Body>, Rejection> {
    if !api.has_pages {
        return Err(Rejection::NotFound);
    }
    let view = api.registry.view();
    let wake = query
        .filter(|_| method == Method::POST)
        .and_then(|query| query.strip_prefix("wake="));
    let Some(name) = wake else {
        return Ok(show(&view));
    };
    api.wake_now(
        view.route(name)
            .filter(|function| is_public(function))
            .ok_or(Rejection::NotFound)?,
    );
    Ok(reload())
}

fn show(view: &View) -> Response<Body> {
    let public = || {
        view.functions()
            .iter()
            .filter(|function| is_public(function))
    };
    let mut html = HEAD.to_owned();
    for function in public().take(ROWS_MAX) {
        push_row(&mut html, &view.name_of(&function.id), function);
    }
    match public().count() {
        0 => html.push_str("<tr><td colspan=4>There are no public functions.\n"),
        total if total > ROWS_MAX => {
            writeln!(html, "<tr><td colspan=4>And {} more.", total - ROWS_MAX)
                .expect("writing to a String succeeds");
        }
        _ => {}
    }
    html.push_str("</table>\n</main>\n");
    let mut response = text(StatusCode::OK, "text/html; charset=utf-8", html);
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(POLICY),
    );
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if public()
        .take(ROWS_MAX)
        .any(|function| state(function) == STARTING)
    {
        headers.insert(REFRESH, HeaderValue::from_static("2"));
    }
    response
}

/// Redirects the browser back to the page.
fn reload() -> Response<Body> {
    let mut response = text(StatusCode::SEE_OTHER, "text/plain", String::new());
    response
        .headers_mut()
        .insert(header::LOCATION, HeaderValue::from_static("./"));
    response
}

fn is_public(function: &Function) -> bool {
    function.spec.default_visibility == Visibility::Public
}

const STARTING: &str = "Starting";

fn state(function: &Function) -> &'static str {
    match (function.replicas_ready(), function.replicas_requested) {
        (0, 0) => "Asleep",
        (0, _) => STARTING,
        _ => "Awake",
    }
}

fn push_row(html: &mut String, name: &str, function: &Function) {
    let (state, ready, requested) = (
        state(function),
        function.replicas_ready(),
        function.replicas_requested,
    );
    // Names in a fixed list may have any characters; those of Kubernetes need no encoding.
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
    let wake = match state {
        "Asleep" if is_plain => {
            format!("<form method=post action=\"?wake={name}\"><button>Wake</button></form>")
        }
        _ => String::new(),
    };
    let (name, class) = (escaped(name), state.to_ascii_lowercase());
    writeln!(
        html,
        "<tr><th scope=row>{name}<td class={class}>{state}<td>{ready} / {requested}<td>{wake}"
    )
    .expect("writing to a String succeeds");
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http_body_util::BodyExt;
    use slimfaas_model::function::{FunctionId, WorkloadKind};
    use slimfaas_model::spec::FunctionSpec;
    use slimfaas_registry::{FunctionReport, Registry};

    use super::*;

    fn put(registry: &Registry, name: &str, visibility: Visibility, replicas_requested: u32) {
        registry.put(FunctionReport {
            id: FunctionId::new("default", name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                default_visibility: visibility,
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested,
            autoscaler: None,
            pods: Vec::new(),
        });
    }

    async fn page(registry: &Registry) -> (Option<HeaderValue>, String) {
        let response = show(&registry.view());
        let refresh = response.headers().get(REFRESH).cloned();
        let body = response
            .into_body()
            .collect()
            .await
            .expect("a body in memory")
            .to_bytes();
        (refresh, String::from_utf8(body.to_vec()).expect("text"))
    }

    #[tokio::test]
    async fn shows_public_functions_only() {
        let registry = Registry::new("default");
        put(&registry, "secret", Visibility::Private, 1);
        let (refresh, empty) = page(&registry).await;
        assert!(
            refresh.is_none() && empty.contains("no public functions") && !empty.contains("secret"),
            "{empty}"
        );
        put(&registry, "catalog", Visibility::Public, 0);
        put(&registry, "<b>&", Visibility::Public, 0);
        let (refresh, html) = page(&registry).await;
        assert!(
            refresh.is_none()
                && html.contains("action=\"?wake=catalog\"")
                && !html.contains("secret"),
            "{html}"
        );
        assert!(
            html.contains("&lt;b>&amp;") && !html.contains("<b>"),
            "{html}"
        );
        put(&registry, "catalog", Visibility::Public, 1);
        let (refresh, html) = page(&registry).await;
        assert!(refresh.is_some() && html.contains("Starting"), "{html}");
    }

    #[tokio::test]
    async fn has_a_limit() {
        let registry = Registry::new("default");
        (0..ROWS_MAX + 5)
            .for_each(|number| put(&registry, &format!("f{number}"), Visibility::Public, 0));
        let (_, html) = page(&registry).await;
        assert_eq!(html.matches("<th scope=row>").count(), ROWS_MAX);
        assert!(html.contains("And 5 more."), "{html}");
    }
}
