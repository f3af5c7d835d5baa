//! The public landing page at `/` of the gateway's port. It lists public functions and points to
//! the dashboard.
//!
//! Pages of functions have the same origin, so it neither asks for a token nor needs a script.

use http::{HeaderName, Method, Response, StatusCode, header};
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::status::FunctionState;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::{Function, View};

use super::access;
use super::audience::Audience;
use super::message::{set_header, text};
use super::state::Api;

/// Maximum number of functions on the page, which is rendered for each request.
const ROWS_MAX: usize = 200;

const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; \
    base-uri 'none'; frame-ancestors 'none'";

const HTML_START: &str = include_str!("page.html");

/// Seconds until the browser loads the page again, while a function starts.
const REFRESH_SECS: &str = "2";

const REFRESH: HeaderName = HeaderName::from_static("refresh");

/// Shows the page, or wakes the public function that its form posts as `?wake={name}`.
pub(super) async fn handle(
    api: &Api,
    request: &ApiRequest<'_>,
) -> Result<Response<Body>, Rejection> {
    if !api.has_pages {
        return Err(Rejection::NotFound);
    }

    let audience = access::audience(api, request).await;
    let query = request.target.query();
    let view = api.registry.view();
    let home = request.home();
    match query.and_then(|query| query.strip_prefix("wake=")) {
        Some(name) if request.head.method == Method::POST => {
            if !view.covers_name(&home, name) {
                return Err(Rejection::NotListed);
            }

            let function = view
                .route_from(&home, name)
                .filter(|function| is_public(function));
            api.wake_now(function.ok_or(Rejection::NotFound)?);
            Ok(reload())
        }
        _ => Ok(render(&view, &audience, &home)),
    }
}

/// Renders the landing page, which lists the public functions and reloads itself while one starts.
fn render(view: &View, audience: &Audience, home: &str) -> Response<Body> {
    let public: Vec<_> = view
        .functions()
        .iter()
        .filter(|function| is_public(function) && audience.lists(function))
        .collect();
    let (rows, omitted_rows) = public.split_at(public.len().min(ROWS_MAX));

    let mut html = HTML_START.to_owned();
    for function in rows {
        html += &table_row(&function.id.name_from(home), function);
    }
    if rows.is_empty() {
        html += "<tr><td colspan=4>There are no public functions.\n";
    }
    if !omitted_rows.is_empty() {
        html += &format!("<tr><td colspan=4>And {} more.\n", omitted_rows.len());
    }
    html += "</table>\n</main>\n";

    let mut response = text(StatusCode::OK, "text/html; charset=utf-8", html);
    set_header(&mut response, header::CONTENT_SECURITY_POLICY, POLICY);
    set_header(&mut response, header::CACHE_CONTROL, "no-store");

    let is_any_starting = rows
        .iter()
        .any(|function| state(function) == FunctionState::Starting);
    if is_any_starting {
        set_header(&mut response, REFRESH, REFRESH_SECS);
    }
    response
}

/// Redirects the browser back to the page.
fn reload() -> Response<Body> {
    let mut response = text(StatusCode::SEE_OTHER, "text/plain", String::new());
    set_header(&mut response, header::LOCATION, "./");
    response
}

fn is_public(function: &Function) -> bool {
    function.spec.has_routes && function.spec.default_visibility == Visibility::Public
}

/// Returns the state by replica counts alone, since problems are not public.
fn state(function: &Function) -> FunctionState {
    match (function.replicas_ready(), function.replicas_requested) {
        (0, 0) => FunctionState::Asleep,
        (0, _) => FunctionState::Starting,
        _ => FunctionState::Awake,
    }
}

fn table_row(name: &str, function: &Function) -> String {
    let state = state(function);
    let button = if state == FunctionState::Asleep && is_url_safe(name) {
        format!("<form method=post action=\"?wake={name}\"><button>Wake</button></form>")
    } else {
        String::new()
    };

    let label = escaped(name);
    let class = state.as_str().to_ascii_lowercase();
    let ready = function.replicas_ready();
    let requested = function.replicas_requested;
    format!(
        "<tr><th scope=row>{label}<td class={class}>{state}<td>{ready} / {requested}<td>{button}\n"
    )
}

/// Names in a fixed list may have any characters; those of Kubernetes need no encoding.
fn is_url_safe(name: &str) -> bool {
    name.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'))
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http::HeaderValue;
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
            workload: Default::default(),
            pods: Vec::new(),
        });
    }

    async fn page(registry: &Registry) -> (Option<HeaderValue>, String) {
        let view = Arc::clone(&registry.view());
        let response = render(&view, &Audience::Operator, view.own_namespace());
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
        let (refresh, html) = page(&registry).await;
        assert_eq!(refresh, None);
        assert!(html.contains("no public functions"), "{html}");
        assert!(!html.contains("secret"), "{html}");

        put(&registry, "catalog", Visibility::Public, 0);
        put(&registry, "<b>&", Visibility::Public, 0);
        let (refresh, html) = page(&registry).await;
        assert_eq!(refresh, None);
        assert!(html.contains("action=\"?wake=catalog\""), "{html}");
        assert!(!html.contains("secret"), "{html}");
        assert!(html.contains("&lt;b>&amp;"), "{html}");
        assert!(!html.contains("<b>"), "{html}");

        put(&registry, "catalog", Visibility::Public, 1);
        let (refresh, html) = page(&registry).await;
        assert!(refresh.is_some());
        assert!(html.contains("Starting"), "{html}");
    }

    #[tokio::test]
    async fn has_a_limit() {
        let registry = Registry::new("default");
        for number in 0..ROWS_MAX + 5 {
            put(&registry, &format!("f{number}"), Visibility::Public, 0);
        }

        let (_, html) = page(&registry).await;

        assert_eq!(html.matches("<th scope=row>").count(), ROWS_MAX);
        assert!(html.contains("And 5 more."), "{html}");
    }
}
