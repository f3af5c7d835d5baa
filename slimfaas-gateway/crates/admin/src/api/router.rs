//! The table of the gateway's own routes: their paths, required permissions and handlers.

use std::sync::Arc;

use futures::future::LocalBoxFuture;
use http::uri::PathAndQuery;
use http::{Method, Response};
use slimfaas_model::access::caller::{Access, Caller};
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::{allow, own_path};
use slimfaas_proxy::{ApiFailure, ApiRequest, GatewayApi};
use slimfaas_registry::view::{Function, View};

use super::assets::DashboardFile;
use super::audience::Audience;
use super::calls::CallRoute;
use super::dead_letters::DeadLetterRoute;
use super::jobs::JobRoute;
use super::queue::QueueRoute;
use super::state::Api;
use super::stream::UpdateMode;
use super::wake::ScaleSubject;
use super::{
    access, agents, calls, dead_letters, debug, documents, health, history, jobs, logs, page,
    queue, report, status, store, wake,
};

/// One more than the segments of the longest route, so that a longer path is not split further.
const SEGMENTS_MAX: usize = 7;

const CONFIDENTIAL_PREFIXES: [&str; 6] = [
    "/async-functions/",
    "/data/",
    "/debug/",
    "/status-group/",
    "/status-report",
    "/store/",
];

/// A route that the gateway answers itself. `name` is a function, as `name` or `name.namespace`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::IntoStaticStr, strum::VariantNames))]
pub(super) enum ApiRoute<'a> {
    Health,
    Ready,
    Metrics,
    AgentReport,
    Page,
    Document,
    GatewayDocument,
    StatusAll,
    StatusStream,
    Report,
    Status { name: &'a str },
    History { name: &'a str },
    Logs { name: &'a str },
    StoreStatus,
    StoreBackup,
    DebugQuery,
    DebugSamples,
    WakeAll,
    Wake { name: &'a str },
    GroupStatus { group: &'a str },
    WakeGroup { group: &'a str },
    Sleep(ScaleSubject<'a>),
    QueuedRequest { id: &'a str },
    Call(CallRoute<'a>),
    Queue(QueueRoute<'a>),
    DeadLetters(DeadLetterRoute<'a>),
    Job(JobRoute<'a>),
}

/// The functions or jobs that a route names for a caller without a token.
#[derive(Clone, Copy)]
enum RouteNames<'a> {
    None,
    /// Those that the caller may see.
    List,
    Function(&'a str),
    Job(&'a str),
    /// Only functions to which the caller is internal.
    Internal,
}

impl<'a> ApiRoute<'a> {
    /// Finds the route of a request. Routes are case sensitive and not percent-decoded.
    pub(super) fn parse(method: &Method, target: &'a PathAndQuery) -> Result<Self, Rejection> {
        const READ: &str = "GET, HEAD";
        let path = own_path(target.path());
        let has_trailing_slash = path != target.path();
        let path = path.strip_prefix('/').ok_or(Rejection::NotFound)?;
        let segments: Vec<&str> = path.splitn(SEGMENTS_MAX, '/').collect();

        let (allowed_methods, route) = match segments[..] {
            [""] => ("GET, HEAD, POST", Self::Page),
            ["health"] => (READ, Self::Health),
            ["ready"] => (READ, Self::Ready),
            ["metrics"] => (READ, Self::Metrics),
            ["agent", "report"] => ("POST", Self::AgentReport),
            ["openapi.json"] => (READ, Self::Document),
            ["openapi", "gateway.json"] => (READ, Self::GatewayDocument),
            ["status-functions"] => (READ, Self::StatusAll),
            ["status-functions-stream"] => ("GET", Self::StatusStream),
            ["status-report"] => (READ, Self::Report),
            ["wake-functions"] => ("GET, POST", Self::WakeAll),
            ["store", "status"] => ("GET", Self::StoreStatus),
            ["store", "backup"] => ("GET", Self::StoreBackup),
            ["debug", "promql", "eval"] => ("POST", Self::DebugQuery),
            ["debug", "store"] => (READ, Self::DebugSamples),
            ["data", "dead-letters", ref rest @ ..] => {
                return dead_letters::route(method, rest).map(Self::DeadLetters);
            }
            // A 404 would tell the clients of SlimFaas (.NET) that a value is absent.
            ["data" | "publish-stream" | "ws", ..]
            | ["debug", "scaling", "simulate"]
            | ["internal", "activity-events"]
            | [
                "status-data-stream"
                | "status-logs-stream"
                | "status-scaling-stream"
                | "status-log-sources",
            ] => return Err(Rejection::UnsupportedRoute),
            // The remaining routes must not match an empty name in the second segment.
            [_, "", ..] => return Err(Rejection::NotFound),
            ["status-function", name] => (READ, Self::Status { name }),
            ["status-function", name, "history"] => (READ, Self::History { name }),
            ["status-function", name, "logs"] => (READ, Self::Logs { name }),
            ["wake-function", name] => ("GET, POST", Self::Wake { name }),
            ["status-group", group] => (READ, Self::GroupStatus { group }),
            ["wake-group", group] => ("POST", Self::WakeGroup { group }),
            ["sleep-function", name] => ("POST", Self::Sleep(ScaleSubject::Function(name))),
            ["sleep-group", group] => ("POST", Self::Sleep(ScaleSubject::Group(group))),
            ["async-calls", call, ref rest @ ..] => {
                return calls::route(method, call, rest).map(Self::Call);
            }
            // A script whose variable for the id is empty must not delete all dead letters.
            ["async-functions", _, "dead-letters"]
                if has_trailing_slash && method == Method::DELETE =>
            {
                return Err(Rejection::NotFound);
            }
            // "-" stands for any function.
            ["async-functions", "-", "elements", id] => (READ, Self::QueuedRequest { id }),
            ["async-functions", name, ref rest @ ..] => {
                return queue::route(method, name, rest, target.query()).map(Self::Queue);
            }
            _ => return jobs::route(method, &segments, target.query()).map(Self::Job),
        };

        allow(method, allowed_methods)?;
        Ok(route)
    }

    /// Returns whether the route has no answer on a gateway without a store.
    fn needs_store(self) -> bool {
        match self {
            Self::Document
            | Self::StoreStatus
            | Self::StoreBackup
            | Self::QueuedRequest { .. }
            | Self::Call(_)
            | Self::Queue(_)
            | Self::DeadLetters(_)
            | Self::Job(_) => true,
            Self::Health
            | Self::Ready
            | Self::Metrics
            | Self::AgentReport
            | Self::Page
            | Self::GatewayDocument
            | Self::StatusAll
            | Self::StatusStream
            | Self::Report
            | Self::Status { .. }
            | Self::History { .. }
            | Self::Logs { .. }
            | Self::DebugQuery
            | Self::DebugSamples
            | Self::WakeAll
            | Self::Wake { .. }
            | Self::GroupStatus { .. }
            | Self::WakeGroup { .. }
            | Self::Sleep(_) => false,
        }
    }

    /// Returns how the route uses names for a caller without a token.
    fn names(self) -> RouteNames<'a> {
        match self {
            Self::Status { name } | Self::Wake { name } => RouteNames::Function(name),
            Self::History { .. } | Self::Queue(_) | Self::DeadLetters(_) | Self::DebugQuery => {
                RouteNames::Internal
            }
            Self::Job(
                JobRoute::CreateRun { name }
                | JobRoute::CreateSchedule { name }
                | JobRoute::Manage { name, .. },
            ) => RouteNames::Job(name),
            Self::Page
            | Self::Document
            | Self::StatusAll
            | Self::WakeAll
            | Self::Job(JobRoute::StatusAll) => RouteNames::List,
            Self::Health
            | Self::Ready
            | Self::Metrics
            | Self::AgentReport
            | Self::GatewayDocument
            | Self::StatusStream
            | Self::Report
            | Self::Logs { .. }
            | Self::StoreStatus
            | Self::StoreBackup
            | Self::DebugSamples
            | Self::GroupStatus { .. }
            | Self::WakeGroup { .. }
            | Self::Sleep(_)
            | Self::QueuedRequest { .. }
            | Self::Call(_) => RouteNames::None,
        }
    }

    /// Returns whether the `view` has all functions on which the route's answer depends.
    fn is_answerable(self, view: &View, home: &str) -> bool {
        match self {
            Self::Health
            | Self::Ready
            | Self::Metrics
            | Self::AgentReport
            | Self::GatewayDocument
            | Self::StoreStatus
            | Self::StoreBackup
            | Self::DebugQuery
            | Self::DebugSamples => true,
            Self::Status { name }
            | Self::History { name }
            | Self::Logs { name }
            | Self::Wake { name }
            | Self::GroupStatus { group: name }
            | Self::WakeGroup { group: name }
            | Self::Sleep(ScaleSubject::Function(name) | ScaleSubject::Group(name)) => {
                view.covers_name(home, name)
            }
            // An unlisted namespace must not take these routes from the others. Stored work can be
            // managed without its function, and jobs have lists of their own.
            Self::Page
            | Self::Document
            | Self::StatusAll
            | Self::StatusStream
            | Self::Report
            | Self::WakeAll
            | Self::QueuedRequest { .. }
            | Self::Call(_)
            | Self::Queue(_)
            | Self::DeadLetters(_)
            | Self::Job(_) => view.has_started(),
        }
    }

    /// Returns whether the dashboard's viewers are denied: the route changes something, or shows
    /// logs or payloads.
    pub(super) fn needs_administrator(self) -> bool {
        match self {
            Self::Health
            | Self::Ready
            | Self::Metrics
            | Self::Document
            | Self::GatewayDocument
            | Self::StatusAll
            | Self::StatusStream
            | Self::Report
            | Self::DebugQuery
            | Self::DebugSamples
            | Self::Status { .. }
            | Self::History { .. }
            | Self::GroupStatus { .. }
            | Self::QueuedRequest { .. } => false,
            Self::Page
            | Self::Logs { .. }
            | Self::WakeAll
            | Self::Wake { .. }
            | Self::WakeGroup { .. }
            | Self::Sleep(_) => true,
            Self::AgentReport
            | Self::StoreStatus
            | Self::StoreBackup
            | Self::DeadLetters(_)
            | Self::Call(_) => true,
            Self::Queue(route) => route.action.needs_administrator(),
            Self::Job(route) => route.needs_administrator(),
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
                response.body_mut().abort_at(revocation);
            }
            Ok::<_, ApiFailure>(response)
        })
    }

    fn hold_for_visitor<'a>(
        &'a self,
        function: &'a Function,
    ) -> LocalBoxFuture<'a, Result<(), Rejection>> {
        Box::pin(wake::for_visitor(self, function))
    }

    fn is_same_origin_only(&self, path: &str) -> bool {
        is_confidential(own_path(path))
    }

    fn is_api_token(&self, authorization: &[u8]) -> bool {
        self.tokens.is_token(authorization)
    }
}

/// Routes and admits a request, and calls its handler.
async fn dispatch(api: &Api, mut request: ApiRequest<'_>) -> Result<Response<Body>, ApiFailure> {
    let head = request.head;

    // Only the dashboard's port sets this extension.
    if let Some(file) = head.extensions.get::<DashboardFile>() {
        request.admit()?;
        return Ok(file.clone().respond(head));
    }

    let route = ApiRoute::parse(&head.method, request.target)?;

    // Probes and node agents are served even when all connections are in use.
    let is_probe = matches!(route, ApiRoute::Health | ApiRoute::Ready);
    if !is_probe && !request.is_from_agent() {
        request.admit()?;
    }

    // No name has been looked up, so private and unknown ones get the same answer.
    if route.needs_store() && api.store.is_none() {
        return Err(Rejection::NoStore.into());
    }

    check_token(api, &request, route)?;
    identify_home(api, &mut request, route.names()).await?;

    if let ApiRoute::History { name } | ApiRoute::GroupStatus { group: name } = route
        && access::is_operator(api, &request)
    {
        status::check_evaluable(api, name)?;
    }

    let home = request.home();
    let is_answerable = |view: &View| route.is_answerable(view, &home);
    if !api.registry.wait_for_listing(is_answerable).await {
        return Err(Rejection::NotListed.into());
    }

    call_handler(api, request, route).await
}

/// Finds the namespace that plain names mean. For an operator it is the gateway's, so that the
/// command line and the dashboard mean the same function wherever they run.
async fn identify_home(
    api: &Api,
    request: &mut ApiRequest<'_>,
    names: RouteNames<'_>,
) -> Result<(), Rejection> {
    if matches!(names, RouteNames::None) || access::is_operator(api, request) {
        return Ok(());
    }

    let external = Audience::Caller(Caller::Outside, Arc::clone(request.tenancy()));
    let succeeds_outside = || match names {
        RouteNames::None | RouteNames::List => true,
        RouteNames::Function(name) => {
            let view = api.registry.view();
            view.route(name)
                .is_some_and(|function| external.sees(function))
        }
        RouteNames::Job(name) => jobs::is_public(api, name),
        RouteNames::Internal => false,
    };
    request.identify_home(succeeds_outside).await
}

/// Rejects a request without a token if its route is only for operators.
fn check_token(api: &Api, request: &ApiRequest<'_>, route: ApiRoute<'_>) -> Result<(), Rejection> {
    match route {
        ApiRoute::Metrics if !access::is_operator(api, request) && !request.may_read_metrics() => {
            Err(api.tokens.required())
        }
        ApiRoute::Logs { .. } | ApiRoute::QueuedRequest { .. }
            if !api.tokens.is_authorized(request.head) =>
        {
            Err(Rejection::NotFound)
        }
        ApiRoute::GroupStatus { .. } if !access::is_operator(api, request) => {
            Err(Rejection::NotFound)
        }
        ApiRoute::WakeGroup { .. } | ApiRoute::Sleep(_)
            if api.tokens.access(request.head) != Access::Administrator =>
        {
            Err(Rejection::NotFound)
        }
        _ => Ok(()),
    }
}

/// Calls the handler of a route. A failed authorization returns early, and counts as a rejection in
/// the metrics; an error of the handler itself is an ordinary response.
async fn call_handler(
    api: &Api,
    request: ApiRequest<'_>,
    route: ApiRoute<'_>,
) -> Result<Response<Body>, ApiFailure> {
    let head = request.head;
    let query = request.target.query();

    let handler_result = match route {
        ApiRoute::Health => Ok(health::alive()),
        ApiRoute::Ready => {
            let kernel_identifies_callers = api.registry.agents.kernel_identifies_callers();
            Ok(health::ready(&api.readiness, kernel_identifies_callers))
        }
        ApiRoute::Metrics => health::metrics(api).await,
        ApiRoute::Page => page::handle(api, &request).await,
        ApiRoute::Document => documents::handle(api, &request).await,
        ApiRoute::GatewayDocument => Ok(documents::of_gateway()),
        ApiRoute::StatusAll => Ok(status::all(api, &request).await),
        ApiRoute::Status { name } => status::one(api, &request, name).await,
        ApiRoute::StatusStream => {
            let access = access::status_access(api, &request);
            let updates = UpdateMode::requested(query);
            api.stream.open(request.client(), access, updates)
        }
        ApiRoute::Report => {
            let scope = report::authorize(api, &request).await?;
            report::handle(api, scope, query).await
        }
        ApiRoute::StoreStatus => {
            let store = store::authorize(api, head)?;
            store::status(store).await
        }
        ApiRoute::StoreBackup => {
            let store = store::authorize(api, head)?;
            store::backup(store).await
        }
        ApiRoute::WakeAll => Ok(wake::all(api, &request).await),
        ApiRoute::Wake { name } => wake::one(api, &request, name).await,
        // `check_token` has already authorized these five routes.
        ApiRoute::GroupStatus { group } => Box::pin(history::of_group(api, group)).await,
        ApiRoute::WakeGroup { group } => {
            wake::as_administrator(api, ScaleSubject::Group(group), query).await
        }
        ApiRoute::Sleep(subject) => wake::sleep(api, subject).await,
        ApiRoute::Logs { name } => logs::handle(api, name, query).await,
        ApiRoute::QueuedRequest { id } => queue::find_anywhere(api, id).await,
        ApiRoute::History { name } => {
            let function = queue::authorize(api, &request, name).await?;
            Box::pin(history::of_function(api, &request, &function)).await
        }
        ApiRoute::Queue(route) => {
            let function = queue::authorize(api, &request, route.name).await?;
            queue::handle(api, &function, route.action).await
        }

        // Boxed to keep the future of other routes small.
        ApiRoute::Call(route) => Box::pin(calls::handle(api, &request, route)).await,

        // These handlers authorize the request themselves, so their result is final.
        ApiRoute::Job(route) => return Box::pin(jobs::serve(api, request, route)).await,
        ApiRoute::DeadLetters(route) => {
            return Box::pin(dead_letters::serve(api, request, route)).await;
        }
        ApiRoute::AgentReport => return Box::pin(agents::serve(api, request)).await,
        ApiRoute::DebugQuery => return Box::pin(debug::evaluate(api, request)).await,
        ApiRoute::DebugSamples => return Box::pin(debug::count_samples(api, request)).await,
    };

    Ok(handler_result.unwrap_or_else(Rejection::into_response))
}

/// Returns whether no other origin may read the path, even a listed one. Queued requests contain
/// tokens and cookies of other callers, the history of a function names its callers, and its log
/// may contain anything.
fn is_confidential(path: &str) -> bool {
    if let Some(rest) = path.strip_prefix("/status-function/") {
        // The status is public; the history and the logs below it are not.
        return rest.contains('/');
    }
    CONFIDENTIAL_PREFIXES
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use std::any::type_name;
    use std::collections::BTreeSet;

    use serde_json::Value;
    use strum::VariantNames;

    use super::*;
    use crate::api::calls::CallAction;
    use crate::api::dead_letters::DeadLetterAction;
    use crate::api::jobs::JobAction;
    use crate::api::queue::QueueAction;
    use crate::openapi::gateway::document;

    /// The routes that the OpenAPI document omits.
    const UNDOCUMENTED: [(Method, &str); 7] = [
        // A page and the documents themselves.
        (Method::GET, "/"),
        (Method::GET, "/openapi.json"),
        (Method::GET, "/openapi/gateway.json"),
        // OpenAPI 3.1 cannot describe server-sent events.
        (Method::GET, "/status-functions-stream"),
        // Only node agents may call this.
        (Method::POST, "/agent/report"),
        // These help a person to debug a trigger, and are not meant for scripts.
        (Method::POST, "/debug/promql/eval"),
        (Method::GET, "/debug/store"),
    ];

    fn variant<T: Into<&'static str>>(value: T) -> String {
        format!("{}::{}", type_name::<T>(), value.into())
    }

    fn variants<T: VariantNames>() -> Vec<String> {
        let qualified = |name| format!("{}::{name}", type_name::<T>());
        T::VARIANTS.iter().map(qualified).collect()
    }

    /// Routes a request, and returns the variants of which its route consists.
    fn routed_variants(method: &Method, target: &str) -> Vec<String> {
        let target = PathAndQuery::try_from(target).unwrap();
        let route = ApiRoute::parse(method, &target)
            .unwrap_or_else(|rejection| panic!("{method} {target}: {rejection}"));

        let mut names = match route {
            ApiRoute::Sleep(subject) => vec![variant(subject)],
            ApiRoute::Call(call) => vec![variant(call.action)],
            ApiRoute::Queue(queue) => vec![variant(queue.action)],
            ApiRoute::DeadLetters(inner @ DeadLetterRoute::Function { action, .. }) => {
                vec![variant(inner), variant(action)]
            }
            ApiRoute::DeadLetters(inner) => vec![variant(inner)],
            ApiRoute::Job(inner @ JobRoute::Manage { action, .. }) => {
                vec![variant(inner), variant(action)]
            }
            ApiRoute::Job(inner) => vec![variant(inner)],
            _ => Vec::new(),
        };
        names.push(variant(route));
        names
    }

    /// Returns a request target with the required parameters of an operation.
    fn example_target(path: &str, operation: &Value, document: &Value) -> String {
        // An address is valid for every parameter.
        const VALUE: &str = "10.0.0.1";

        let mut target = path.to_owned();
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let parameter = match parameter["$ref"].as_str() {
                Some(reference) => document.pointer(reference.trim_start_matches('#')).unwrap(),
                None => parameter,
            };

            let name = parameter["name"].as_str().unwrap();
            if parameter["in"] == "path" {
                target = target.replace(&format!("{{{name}}}"), VALUE);
            } else if parameter["required"] == true {
                target += &format!("?{name}={VALUE}");
            }
        }

        assert!(!target.contains('{'), "{path} has an undescribed parameter");
        target
    }

    #[test]
    fn the_openapi_document_describes_every_route() {
        let mut covered = BTreeSet::new();
        for (method, target) in UNDOCUMENTED {
            covered.extend(routed_variants(&method, target));
        }

        let document = document();
        for (path, item) in document["paths"].as_object().unwrap() {
            // The proxy's router has this route.
            if path.starts_with("/async-function/") {
                continue;
            }

            for (method, operation) in item.as_object().unwrap() {
                let method = method.to_uppercase().parse().unwrap();
                let target = example_target(path, operation, &document);
                covered.extend(routed_variants(&method, &target));
            }
        }

        let mut missing = [
            variants::<ApiRoute<'_>>(),
            variants::<ScaleSubject<'_>>(),
            variants::<CallAction>(),
            variants::<QueueAction<'_>>(),
            variants::<DeadLetterRoute<'_>>(),
            variants::<DeadLetterAction<'_>>(),
            variants::<JobRoute<'_>>(),
            variants::<JobAction<'_>>(),
        ]
        .concat();
        missing.retain(|name| !covered.contains(name));
        assert!(missing.is_empty(), "add to gateway.yaml: {missing:?}");
    }

    #[test]
    fn other_origins_cannot_read_queues_history_or_logs() {
        for path in [
            "/async-functions/f/dead-letters",
            "/status-function/f/history",
            "/status-function/f/logs",
            "/status-group/g",
            "/status-report",
        ] {
            assert!(is_confidential(path), "{path}");
        }

        for path in ["/function/f", "/async-function/f", "/status-function/f"] {
            assert!(!is_confidential(path), "{path}");
        }
    }

    fn check(target: &'static str, expected: Rejection) {
        let target = PathAndQuery::from_static(target);
        let route = ApiRoute::parse(&Method::GET, &target);
        assert_eq!(route, Err(expected), "{target}");
    }

    #[test]
    fn rejects_unknown_paths_and_methods() {
        for target in [
            "/health//",
            "//",
            "/Health",
            "/status-function//logs",
            "/async-functions/f",
            "/wsdl",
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
