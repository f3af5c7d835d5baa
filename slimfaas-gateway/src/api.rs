//! The routes that the gateway answers itself.
//!
//! Start with `router`, which maps each path to a handler in the module of its feature. A new route
//! changes only that module and `router`. `token` authenticates operators, and `dashboard` guards
//! the dashboard's port.

mod access;
mod agents;
mod assets;
mod calls;
pub(crate) mod dashboard;
pub(crate) mod dead_letters;
mod debug;
mod documents;
mod health;
mod history;
mod jobs;
mod logs;
mod page;
mod queue;
mod router;
mod status;
mod store;
pub(crate) mod stream;
pub(crate) mod token;
mod wake;

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Response, StatusCode, header};
use slimfaas_model::id::RequestId;
use slimfaas_model::percent;
use slimfaas_model::request::BodyFile;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_orchestrator::logs::LogReader;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::readiness::Readiness;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_scaler::WakeHandle;
use slimfaas_scaler::scraper::reader::SampleReader;
use slimfaas_store::bodies::{Bodies, Missing};
use slimfaas_store::{Store, StoreAdmin};
use slimfaas_telemetry::metrics::Metrics;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::api::dead_letters::DeadLetterRetention;
use crate::api::stream::StatusStream;
use crate::api::token::RoleTokens;
use crate::history::History;
use crate::jobs::handle::Jobs;
use crate::openapi::ApiDocuments;
use crate::queue::rejection::store_rejection;

/// The state that route handlers share.
pub(crate) struct Api {
    pub tokens: RoleTokens,
    pub registry: Arc<Registry>,
    pub history: Arc<History>,
    pub cluster: Arc<dyn Orchestrator>,
    pub wake: Arc<dyn Wake>,
    /// True if the landing page and the dashboard are enabled.
    pub has_pages: bool,
    pub stream: StatusStream,
    pub readiness: Readiness,
    pub metrics: Arc<Metrics>,
    pub scrapes: BlockingWork,
    pub reads: BlockingWork,
    /// Notifies the scaler of changes that are not calls.
    pub scaler: WakeHandle,
    /// The replicated store, if this gateway has one.
    pub store: Option<Store>,
    pub store_admin: Option<StoreAdmin>,
    /// The job service, if this gateway can run jobs.
    pub jobs: Option<Jobs>,
    pub logs: LogReader,
    /// The OpenAPI documents; `None` if this gateway has no store.
    pub documents: Option<Arc<ApiDocuments>>,
    pub merges: BlockingWork,
    pub samples: SampleReader,
    pub queries: BlockingWork,
    pub retention: DeadLetterRetention,
    /// The body files of queued requests; `None` if this gateway has no store.
    pub bodies: Option<Bodies>,
}

/// Runs expensive reads on separate threads, a limited number at once, so that they do not delay
/// traffic.
#[derive(Clone)]
pub(crate) struct BlockingWork {
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl BlockingWork {
    /// Uses at most `threads` blocking threads of `runtime`.
    pub(crate) fn new(runtime: Handle, threads: usize) -> Self {
        Self {
            runtime,
            permits: Arc::new(Semaphore::new(threads)),
        }
    }

    /// Waits for a free thread and starts `work` on it.
    async fn start<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let permit = Arc::clone(&self.permits)
            .acquire_owned()
            .await
            .expect("it is never closed");
        self.runtime.spawn_blocking(move || {
            // Held until the work ends, even if the client has disconnected.
            let _permit = permit;
            work()
        })
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Rejection> + Send + 'static,
    ) -> Result<T, Rejection> {
        let task = async { self.start(work).await.await };
        within_timeout(task).await?.unwrap_or_else(|error| {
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

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum wait for work on another thread, which never ends if the disk hangs.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(30);

async fn within_timeout<T>(work: impl Future<Output = T>) -> Result<T, Rejection> {
    tokio::time::timeout(BLOCKING_TIMEOUT, work)
        .await
        .map_err(|_elapsed| Rejection::QueueUnavailable)
}

/// Waits until this node has applied all acknowledged requests, so that callers can read their own
/// writes on any node. Without a leader, reads return this node's state.
async fn catch_up(store: &Store) -> Result<(), Rejection> {
    within_timeout(store.opened())
        .await?
        .and_then(|()| store.check_responsive())
        .map_err(store_rejection)?;
    match store.catch_up(CATCH_UP_TIMEOUT).await {
        Ok(()) => Ok(()),
        Err(_no_leader) => within_timeout(store.make_readable())
            .await?
            .map_err(store_rejection),
    }
}

/// Opens a body file as the body of a response; `None` if no gateway has it.
async fn open_body(api: &Api, id: RequestId, file: BodyFile) -> Result<Option<Body>, Rejection> {
    let bodies = api.bodies.as_ref().ok_or(Rejection::QueueUnavailable)?;
    match within_timeout(bodies.open_file(id, file)).await? {
        Ok(opened) => Ok(Some(Body::file(opened, file.bytes))),
        Err(Missing::Nowhere) => Ok(None),
        Err(_transient) => Err(Rejection::QueueUnavailable),
    }
}

fn text(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::full(body));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn json(value: &impl serde::Serialize) -> Response<Body> {
    let body =
        serde_json::to_string(value).expect("our own types have string keys and finite numbers");
    text(StatusCode::OK, "application/json; charset=utf-8", body)
}

fn json_with_status(status: StatusCode, value: &impl serde::Serialize) -> Response<Body> {
    let mut response = json(value);
    *response.status_mut() = status;
    response
}

/// Returns the first value of a query parameter. An empty value counts as absent.
fn parameter<'a>(query: Option<&'a str>, name: &str) -> Option<Cow<'a, str>> {
    percent::parameter(query, name).filter(|value| !value.is_empty())
}

fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
