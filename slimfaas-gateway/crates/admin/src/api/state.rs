//! The state that route handlers share, and their access to the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use slimfaas_config::QueueLimits;
use slimfaas_coordination::SleepRequests;
use slimfaas_dispatch::jobs::handle::Jobs;
use slimfaas_dispatch::queue::store_rejection;
use slimfaas_model::example::{UseExample, UseState};
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_orchestrator::logs::{self, LogReader};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::metrics::Instruments;
use slimfaas_platform::readiness::Readiness;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::budget::{Budget, Revocation};
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_registry::wake::Wake;
use slimfaas_scaler::WakeHandle;
use slimfaas_scaler::explain::WAKE_UP;
use slimfaas_scaler::scraper::reader::SampleReader;
use slimfaas_store::bodies::{Bodies, Missing};
use slimfaas_store::{Store, StoreAdmin};
use slimfaas_telemetry::metrics::Metrics;

use super::blocking::{ApiThreads, within_timeout};
use super::stream::StatusStream;
use super::token::RoleTokens;
use crate::history::History;
use crate::openapi::ApiDocuments;
use crate::peers::StatusPeers;

/// Maximum wait for the leader before a read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that route handlers share.
pub struct Api {
    /// The tokens that authenticate operators.
    pub tokens: RoleTokens,
    /// The current functions.
    pub registry: Arc<Registry>,
    /// The recent events of each function.
    pub history: Arc<History>,
    /// The other gateways; `None` if this one runs alone.
    pub peers: Option<StatusPeers>,
    /// The orchestrator that runs the replicas.
    pub orchestrator: Arc<dyn Orchestrator>,
    /// True if the landing page and the dashboard are enabled.
    pub has_pages: bool,
    /// The status stream, which viewers join.
    pub stream: StatusStream,
    /// The state that `/ready` reports.
    pub readiness: Readiness,
    /// The metrics that `/metrics` renders.
    pub metrics: Arc<Metrics>,
    /// The threads for blocking work.
    pub threads: ApiThreads,
    /// Notifies the scaler of calls and other changes.
    pub scaler: WakeHandle,
    /// Passes an operator's sleep requests to all gateways.
    pub sleep_requests: SleepRequests,
    /// Limits the holds that visitors store.
    pub click_limit: ClickLimit,
    /// The replicated store, if this gateway has one.
    pub store: Option<Store>,
    /// The status and the backups of the store, if this gateway has one.
    pub store_admin: Option<StoreAdmin>,
    /// The job service, if this gateway can run jobs.
    pub jobs: Option<Jobs>,
    /// Opens the logs of replicas and job runs.
    pub logs: LogReader,
    /// The part of the log streams that callers without the admin token share, by job.
    pub job_log_readers: Arc<Budget<FunctionId, Revocation>>,
    /// The OpenAPI documents; `None` if this gateway has no store.
    pub documents: Option<Arc<ApiDocuments>>,
    /// The samples of PromQL triggers, for the debug routes.
    pub samples: SampleReader,
    /// The limits that are reported with dead letters.
    pub queue_limits: QueueLimits,
    /// The body files of queued requests; `None` if this gateway has no store.
    pub bodies: Option<Bodies>,
}

impl Api {
    pub(super) fn store(&self) -> Result<&Store, Rejection> {
        self.store.as_ref().ok_or(Rejection::NoStore)
    }

    pub(super) fn wake_now(&self, function: &Function) {
        let now = Tick::of(clock::now());
        self.scaler.wake(function, now);

        // A wake counts as a call, which `slimfaas why` has to name. It ends with its guard.
        let examples = &function.live.examples;
        if examples.is_due(now) {
            let example = UseExample::new(UseState::Open, clock::unix_millis(), WAKE_UP, "");
            drop(examples.begin(example, now));
        }
    }

    /// Opens a body file as the body of a response; `None` if no gateway has it.
    pub(super) async fn open_body(
        &self,
        id: RequestId,
        file: BodyFile,
    ) -> Result<Option<Body>, Rejection> {
        let bodies = self.bodies.as_ref().ok_or(Rejection::NoStore)?;
        match within_timeout(bodies.open_file(id, file)).await? {
            Ok(opened) => Ok(Some(Body::file(opened, file.bytes))),
            Err(Missing::Nowhere) => Ok(None),
            Err(_transient) => Err(Rejection::QueueUnavailable),
        }
    }
}

/// Limits the writes that the wake button causes, since it needs no login and a write may keep
/// failing. The limit is per namespace, because tenants can multiply functions.
#[derive(Default)]
pub struct ClickLimit {
    last_writes: Mutex<BTreeMap<Arc<str>, Instant>>,
}

impl ClickLimit {
    /// Minimum time between two writes for one namespace.
    pub(super) const INTERVAL: Duration = Duration::from_secs(1);

    pub(super) fn admit(&self, namespace: &str, now: Instant) -> bool {
        let mut last_writes = self.last_writes.lock();
        last_writes.retain(|_, written_at| now < *written_at + Self::INTERVAL);
        if last_writes.contains_key(namespace) {
            return false;
        }
        last_writes.insert(namespace.into(), now);
        true
    }
}

/// Waits until this gateway has applied all acknowledged requests, so that callers can read their
/// own writes on any gateway. Without a leader, reads return this gateway's state.
pub(super) async fn catch_up(store: &Store) -> Result<(), Rejection> {
    within_timeout(store.opened())
        .await?
        .map_err(store_rejection)?;
    store.check_responsive().map_err(store_rejection)?;

    match store.catch_up(CATCH_UP_TIMEOUT).await {
        Ok(()) => Ok(()),
        Err(_no_leader) => within_timeout(store.make_readable())
            .await?
            .map_err(store_rejection),
    }
}

/// Creates the budget of log streams for callers of jobs. The other half is for administrators.
pub fn job_log_readers(instruments: &Instruments) -> Arc<Budget<FunctionId, Revocation>> {
    let readers = Budget::new(logs::STREAMS_MAX as u64 / 2);

    let for_metrics = Arc::clone(&readers);
    instruments.budget("job_log_readers", move || for_metrics.state());
    readers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_clicks_writes_once_a_second_and_delays_no_other_namespace() {
        let limit = ClickLimit::default();
        let start = clock::now();
        let at = |millis| start + Duration::from_millis(millis);

        let writes = (0..3000).filter(|&millis| limit.admit("evil", at(millis)));
        assert_eq!(writes.collect::<Vec<_>>(), [0, 1000, 2000]);
        assert!(limit.admit("shop", at(2999)));

        assert!(limit.admit("blog", at(4000)));
        assert_eq!(limit.last_writes.lock().len(), 1);
    }
}
