//! The gateway's own routes.

mod documents;
pub(crate) mod health;
mod history;
mod jobs;
mod logs;
mod page;
pub(crate) mod queue;
pub(crate) mod status;
pub(crate) mod stream;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use http::{HeaderValue, Response, StatusCode, header};
use slimfaas_model::caller::{Access, Caller};
use slimfaas_model::function::FunctionId;
use slimfaas_proxy::OwnRoutes;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::documents::DocumentCall;
use slimfaas_proxy::jobs::JobCall;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_proxy::router::{OperatorRoute, OwnRoute, QueueAction, QueueRoute};
use slimfaas_runtime::clock::{self, Tick};
use slimfaas_runtime::readiness::Readiness;
use slimfaas_store::{Store, StoreError};
use slimfaas_table::Table;
use slimfaas_table::cluster::Cluster;
use slimfaas_table::cluster::logs::LogReader;
use slimfaas_table::view::Function;
use slimfaas_table::wake::Wake;
use slimfaas_telemetry::metrics::Metrics;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use crate::api::stream::StatusStream;
use crate::history::History;
use crate::jobs::handle::Jobs;
use crate::openapi::ApiDocuments;

pub(crate) struct Api {
    pub table: Arc<Table>,
    pub history: Arc<History>,
    pub cluster: Arc<dyn Cluster>,
    pub wake: Arc<dyn Wake>,
    /// Whether there are pages for people.
    pub has_pages: bool,
    pub stream: StatusStream,
    pub readiness: Readiness,
    pub metrics: Arc<Metrics>,
    pub scrapes: BlockingWork,
    pub reads: BlockingWork,
    /// Whether the kernel identifies callers on this node; `None`: identities are not configured.
    pub kernel_identifies_callers: Option<fn() -> bool>,
    /// `None`: this gateway has no store.
    pub store: Option<Store>,
    /// `None`: this gateway has no jobs.
    pub jobs: Option<Jobs>,
    pub logs: LogReader,
    /// `None`: this gateway has no store.
    pub documents: Option<Arc<ApiDocuments>>,
    pub merges: BlockingWork,
}

/// Runs expensive reads on separate threads, a limited number at once, so that they do not delay traffic.
#[derive(Clone)]
pub(crate) struct BlockingWork {
    runtime: Handle,
    turns: Arc<Semaphore>,
}

impl BlockingWork {
    /// Uses at most `threads` blocking threads of `runtime`.
    pub(crate) fn new(runtime: Handle, threads: usize) -> Self {
        Self { runtime, turns: Arc::new(Semaphore::new(threads)) }
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let turn = Arc::clone(&self.turns).acquire_owned().await.expect("it is never closed");
        let task = self.runtime.spawn_blocking(move || {
            // Held until the work ends, even if the client has disconnected.
            let _turn = turn;
            work()
        });
        task.await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to serve a route of the gateway");
            Err(Rejection::QueueUnavailable)
        })
    }
}

impl Api {
    fn wake_now(&self, function: &Function) {
        self.wake.wake(function, Tick::of(clock::now()));
    }
}

impl OwnRoutes for Api {
    fn answer<'a>(&'a self, route: OwnRoute<'a>) -> LocalBoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let answer = match route {
                OwnRoute::Page { .. } if !self.has_pages => Err(Rejection::NotFound),
                OwnRoute::Page { wake: None } => Ok(page::show(&self.table.view())),
                OwnRoute::Page { wake: Some(name) } => {
                    let view = self.table.view();
                    let function = view.route(name).filter(|function| page::is_public(function));
                    function.ok_or(Rejection::NotFound).map(|function| {
                        self.wake_now(function);
                        page::reload()
                    })
                }
                OwnRoute::StatusAll => Ok(status::all(&self.table, &*self.cluster)),
                OwnRoute::Status { name } => status::one(&self.table, &*self.cluster, name),
                OwnRoute::WakeAll => {
                    self.table.view().functions().iter().for_each(|function| self.wake_now(function));
                    Ok(no_content())
                }
                OwnRoute::Wake { name } => {
                    let view = self.table.view();
                    view.route(name).ok_or(Rejection::NotFound).map(|function| {
                        self.wake_now(function);
                        no_content()
                    })
                }
                OwnRoute::Health => Ok(health::alive()),
                OwnRoute::Ready => Ok(health::ready(&self.readiness, self.kernel_identifies_callers.map(|ask| ask()))),
                OwnRoute::Metrics => {
                    let metrics = Arc::clone(&self.metrics);
                    self.scrapes.run(move || Ok(metrics.render())).await.map(health::metrics)
                }
            };
            answer.unwrap_or_else(Rejection::into_response)
        })
    }

    fn find_queue(&self, name: &str) -> Option<FunctionId> {
        let view = self.table.view();
        let is_named = |id: &FunctionId| view.name_of(id) == name || format!("{}.{}", id.name, id.namespace) == name;
        self.store.as_ref()?.queues().into_iter().map(|queue| queue.id).find(is_named)
    }

    fn answer_queue<'a>(
        &'a self,
        function: &'a FunctionId,
        route: QueueRoute<'a>,
    ) -> LocalBoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let answer = match route.action {
                QueueAction::History => history::answer(&self.table, &self.history, function),
                action => queue::answer(self.store.as_ref(), &self.reads, function, action, route.query).await,
            };
            if answer.is_ok() {
                history::record_action(&self.history, function, route.action);
            }
            answer.unwrap_or_else(Rejection::into_response)
        })
    }

    fn answer_job<'a>(&'a self, call: JobCall<'a>) -> LocalBoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let answer = match &self.jobs {
                // Jobs exist, but the store is corrupt.
                None if self.readiness.impairment().is_some() => Err(Rejection::QueueUnavailable),
                jobs => jobs::answer(jobs.as_ref(), &self.logs, &self.reads, call).await,
            };
            answer.unwrap_or_else(Rejection::into_response)
        })
    }

    fn answer_document<'a>(&'a self, call: DocumentCall<'a>) -> LocalBoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let answer = documents::answer(self.documents.as_ref(), &self.merges, call).await;
            answer.unwrap_or_else(Rejection::into_response)
        })
    }

    fn answer_operator<'a>(&'a self, route: OperatorRoute<'a>) -> LocalBoxFuture<'a, Response<Body>> {
        Box::pin(async move {
            let answer = match route {
                OperatorRoute::QueuedRequest(id) => queue::find_anywhere(self.store.as_ref(), &self.reads, id).await,
                OperatorRoute::Logs { name, query } => match self.table.view().route(name).cloned() {
                    Some(function) => logs::answer(&self.cluster, &self.logs, &function.id, query).await,
                    None => Err(Rejection::NotFound),
                },
            };
            answer.unwrap_or_else(Rejection::into_response)
        })
    }

    fn stream_status(&self, client: IpAddr, access: Access, changes: bool) -> Response<Body> {
        self.stream.open(client, access, changes).unwrap_or_else(Rejection::into_response)
    }

    fn find_job(&self, name: &str, caller: &Caller, is_admin: bool) -> Result<FunctionId, Rejection> {
        jobs::find(self.jobs.as_ref(), name, caller, is_admin)
    }
}

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until this node has applied all acknowledged requests, so that callers can read their own writes on any node.
/// Without a leader, reads return this node's state.
async fn catch_up(store: &Store) -> Result<(), Rejection> {
    match store.catch_up(CATCH_UP_TIMEOUT).await {
        Ok(()) => Ok(()),
        Err(_no_leader) => store.show().await.map_err(unavailable),
    }
}

fn unavailable(error: StoreError) -> Rejection {
    if error == StoreError::Divided {
        return Rejection::GatewayUnreached;
    }
    tracing::warn!(%error, "the store is unavailable");
    Rejection::QueueUnavailable
}

fn text(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn json(value: &impl serde::Serialize) -> Response<Body> {
    let body = serde_json::to_string(value).expect("our own types have string keys and finite numbers");
    text(StatusCode::OK, "application/json; charset=utf-8", body)
}

fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
