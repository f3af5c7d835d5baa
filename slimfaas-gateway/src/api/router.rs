//! The registry of the gateway's own routes: their paths, required permissions and handlers.

use futures::future::LocalBoxFuture;
use http::uri::PathAndQuery;
use http::{Method, Response};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::allow;
use slimfaas_proxy::{ApiFailure, ApiRequest, GatewayApi};

use super::access::Audience;
use super::assets::DashboardFile;
use super::calls::CallRoute;
use super::dead_letters::DeadLetterRoute;
use super::jobs::JobRoute;
use super::queue::QueueRoute;
use super::{
    Api, access, agents, calls, dead_letters, debug, documents, health, history, jobs, logs, page,
    queue, status, store, wake,
};

/// A route that the gateway answers itself. `name` is a function, as `name` or `name.namespace`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApiRoute<'a> {
    Health,
    Ready,
    Metrics,
    AgentReport,
    Page,
    Document,
    StatusAll,
    StatusStream,
    Status { name: &'a str },
    History { name: &'a str },
    Logs { name: &'a str },
    StoreStatus,
    StoreBackup,
    DebugQuery,
    DebugSamples,
    WakeAll,
    Wake { name: &'a str },
    QueuedRequest { id: &'a str },
    Call(CallRoute<'a>),
    Queue(QueueRoute<'a>),
    DeadLetters(DeadLetterRoute<'a>),
    Job(JobRoute<'a>),
}

impl<'a> ApiRoute<'a> {
    /// Finds the route of a request. Routes are case sensitive and not percent-decoded.
    pub(super) fn parse(method: &Method, target: &'a PathAndQuery) -> Result<Self, Rejection> {
        const READ: &str = "GET, HEAD";
        let path = target.path().strip_prefix('/').ok_or(Rejection::NotFound)?;
        // No route has more than six segments, so the rest of a longer path is not split.
        let segments: Vec<&str> = path.splitn(7, '/').collect();
        let (allowed, route) = match segments[..] {
            [""] => ("GET, HEAD, POST", Self::Page),
            ["health"] => (READ, Self::Health),
            ["ready"] => (READ, Self::Ready),
            ["metrics"] => (READ, Self::Metrics),
            ["agent", "report"] => ("POST", Self::AgentReport),
            ["openapi.json"] => (READ, Self::Document),
            ["status-functions"] => (READ, Self::StatusAll),
            ["status-functions-stream"] => ("GET", Self::StatusStream),
            ["wake-functions"] => ("GET, POST", Self::WakeAll),
            ["store", "status"] => ("GET", Self::StoreStatus),
            ["store", "backup"] => ("GET", Self::StoreBackup),
            ["debug", "promql", "eval"] => ("POST", Self::DebugQuery),
            ["debug", "store"] => (READ, Self::DebugSamples),
            ["data", "dead-letters", ref rest @ ..] => {
                return dead_letters::route(method, rest).map(Self::DeadLetters);
            }
            // Names are never empty.
            [_, "", ..] => return Err(Rejection::NotFound),
            ["status-function", name] => (READ, Self::Status { name }),
            ["status-function", name, "history"] => (READ, Self::History { name }),
            ["status-function", name, "logs"] => (READ, Self::Logs { name }),
            ["wake-function", name] => ("GET, POST", Self::Wake { name }),
            ["async-calls", call] => (
                "GET, HEAD, DELETE",
                Self::Call(CallRoute {
                    call,
                    is_result: false,
                }),
            ),
            ["async-calls", call, "result"] => (
                READ,
                Self::Call(CallRoute {
                    call,
                    is_result: true,
                }),
            ),
            ["async-functions", "-", "elements", id] => (READ, Self::QueuedRequest { id }),
            ["async-functions", name, ref rest @ ..] => {
                return queue::route(method, name, rest, target.query()).map(Self::Queue);
            }
            _ => {
                return jobs::route(method, target)
                    .ok_or(Rejection::NotFound)?
                    .map(Self::Job);
            }
        };
        allow(method, allowed).map(|()| route)
    }

    /// Returns whether the dashboard's viewers are denied: the route changes something, or shows
    /// logs or payloads.
    pub(super) fn needs_administrator(self) -> bool {
        match self {
            Self::Health
            | Self::Ready
            | Self::Metrics
            | Self::Document
            | Self::StatusAll
            | Self::StatusStream
            | Self::DebugQuery
            | Self::DebugSamples
            | Self::Status { .. }
            | Self::History { .. }
            | Self::QueuedRequest { .. } => false,
            Self::Page | Self::Logs { .. } | Self::WakeAll | Self::Wake { .. } => true,
            Self::AgentReport
            | Self::StoreStatus
            | Self::StoreBackup
            | Self::DeadLetters(_)
            | Self::Call(_) => true,
            Self::Queue(route) => route.action.needs_administrator(),
            Self::Job(route) => route.action.needs_administrator(),
        }
    }
}

impl GatewayApi for Api {
    fn serve<'a>(
        &'a self,
        request: ApiRequest<'a>,
    ) -> LocalBoxFuture<'a, Result<Response<Body>, ApiFailure>> {
        Box::pin(async move {
            let revocation = self.tokens.revocation(request.head);
            let mut response = dispatch(self, request).await?;
            // Status streams and followed logs must not outlive their token.
            if let Some(revocation) = revocation {
                response.body_mut().end_at(revocation);
            }
            Ok::<_, ApiFailure>(response)
        })
    }

    fn is_same_origin_only(&self, path: &str) -> bool {
        is_confidential(path)
    }

    fn is_api_token(&self, authorization: &[u8]) -> bool {
        self.tokens.is_token(authorization)
    }
}

/// Calls the handler of a request. Failed routing, admission and authorization return early and
/// count as rejections in the metrics; an error of the handler itself is an ordinary response.
async fn dispatch(api: &Api, request: ApiRequest<'_>) -> Result<Response<Body>, ApiFailure> {
    let (head, query) = (request.head, request.target.query());
    // Only the dashboard's port sets this extension.
    if let Some(file) = head.extensions.get::<DashboardFile>() {
        request.admit()?;
        return Ok(file.clone().respond(head));
    }
    let route = ApiRoute::parse(&head.method, request.target)?;
    if !matches!(route, ApiRoute::Health | ApiRoute::Ready) && !request.is_from_agent() {
        request.admit()?;
    }
    let answer = match route {
        ApiRoute::Health => Ok(health::alive()),
        ApiRoute::Ready => Ok(health::ready(
            &api.readiness,
            api.registry.agents.kernel_identifies_callers(),
        )),
        ApiRoute::Metrics if access::hides_private(api, &request) => {
            return Err(api.tokens.required().into());
        }
        ApiRoute::Metrics => health::metrics(api).await,
        ApiRoute::Page => page::answer(api, &head.method, query),
        ApiRoute::Document => documents::answer(api, &request).await,
        ApiRoute::StatusAll => Ok(status::all(
            &api.registry,
            &*api.cluster,
            &Audience::of(api, &request).await,
        )),
        ApiRoute::Status { name } => status::one(
            &api.registry,
            &*api.cluster,
            &Audience::of(api, &request).await,
            name,
        ),
        ApiRoute::StatusStream => {
            let changes = slimfaas_model::percent::has_flag(query, "changes");
            api.stream.open(
                request.client(),
                access::status_access(api, &request),
                changes,
            )
        }
        ApiRoute::StoreStatus => store::status(store::authorize(api, head)?).await,
        ApiRoute::StoreBackup => store::backup(store::authorize(api, head)?).await,
        ApiRoute::WakeAll => Ok(wake::all(api, &Audience::of(api, &request).await)),
        ApiRoute::Wake { name } => wake::one(api, &Audience::of(api, &request).await, name),
        ApiRoute::Logs { .. } | ApiRoute::QueuedRequest { .. }
            if !api.tokens.is_authorized(head) =>
        {
            return Err(Rejection::NotFound.into());
        }
        ApiRoute::Logs { name } => logs::answer(api, name, query).await,
        ApiRoute::QueuedRequest { id } => {
            queue::find_anywhere(api.store.as_ref(), &api.reads, id).await
        }
        ApiRoute::History { name } => {
            let function = queue::authorize(api, &request, name).await?;
            history::answer(&api.registry, &api.history, &function)
        }
        ApiRoute::Queue(route) => {
            let function = queue::authorize(api, &request, route.name).await?;
            queue::answer(api, &function, route).await
        }
        // Boxed to keep the future of other routes small.
        ApiRoute::Call(route) => Box::pin(calls::answer(api, &request, route)).await,
        ApiRoute::Job(route) => return Box::pin(jobs::serve(api, request, route)).await,
        ApiRoute::DeadLetters(route) => {
            return Box::pin(dead_letters::serve(api, request, route)).await;
        }
        ApiRoute::AgentReport => return Box::pin(agents::serve(api, request)).await,
        ApiRoute::DebugQuery => return Box::pin(debug::evaluate(api, request)).await,
        ApiRoute::DebugSamples => return Box::pin(debug::count_samples(api, request)).await,
    };
    Ok(answer.unwrap_or_else(Rejection::into_response))
}

/// Returns whether no other origin may read the path, even a listed one. Queued requests contain
/// tokens and cookies of other callers, the history of a function names its callers, and its log
/// may contain anything.
fn is_confidential(path: &str) -> bool {
    ["/async-functions/", "/data/", "/debug/", "/store/"]
        .into_iter()
        .any(|prefix| path.starts_with(prefix))
        || path
            .strip_prefix("/status-function/")
            .is_some_and(|rest| rest.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_origins_cannot_read_queues_history_or_logs() {
        for path in [
            "/async-functions/f/dead-letters",
            "/status-function/f/history",
            "/status-function/f/logs",
        ] {
            assert!(is_confidential(path), "{path}");
        }
        for path in ["/function/f", "/async-function/f", "/status-function/f"] {
            assert!(!is_confidential(path), "{path}");
        }
    }

    #[test]
    fn rejects_unknown_paths_and_methods() {
        let check = |target, expected| {
            assert_eq!(
                ApiRoute::parse(&Method::GET, &PathAndQuery::from_static(target)),
                Err(expected),
                "{target}"
            );
        };
        for target in [
            "/health/",
            "/status-function//logs",
            "/async-functions/f",
            "/async-functions/f/dead-letters/1/replay/x",
        ] {
            check(target, Rejection::NotFound);
        }
        check(
            "/async-functions/f/dead-letters/1/replay",
            Rejection::MethodNotAllowed { allow: "POST" },
        );
        check(
            "/job/report/1",
            Rejection::MethodNotAllowed { allow: "DELETE" },
        );
    }
}
