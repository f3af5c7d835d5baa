//! Handles the work that is still stored at shutdown: delivers it if the last copy is about to be
//! deleted, and logs what is left.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_config::Config;
use slimfaas_model::function::{FunctionId, StoredPart};
use slimfaas_registry::Registry;
use slimfaas_store::state::jobs::plan::{JobRun, RunPhase};
use slimfaas_store::state::queue::function::FunctionQueue;
use slimfaas_store::status::ProblemKind;
use slimfaas_store::{JobsView, Store};
use tokio::time::{sleep, timeout};

/// Part of the grace period that is kept for the shutdown after the drain delay.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(10);

/// Time within which gateways that are terminated together learn it of each other.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum wait for the state of jobs, so that a hanging disk does not use up the grace period.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct StoreBacklog {
    store: Store,
    registry: Arc<Registry>,
    is_ephemeral: bool,
    /// Maximum time by which deliveries delay the shutdown.
    limit: Duration,
}

/// The stored work of one function or job.
#[derive(Default)]
struct RemainingWork {
    requests: u64,
    dead_letters: u64,
    job_runs: u64,
    schedules: u64,
}

impl StoreBacklog {
    /// Prepares the shutdown, and warns of an ephemeral volume. `grace_period` is the time from
    /// SIGTERM to SIGKILL.
    pub(super) fn new(
        config: &Config,
        grace_period: Option<Duration>,
        store: Store,
        registry: &Arc<Registry>,
    ) -> Self {
        if config.store_is_ephemeral {
            tracing::warn!(
                "the store is on ephemeral storage: acknowledged requests and job runs are lost \
                 when the last gateway stops; use a persistent volume to keep them"
            );
        }

        let reserved = config.drain_delay + SHUTDOWN_MARGIN;
        let limit =
            grace_period.map_or(config.drain_timeout, |grace| grace.saturating_sub(reserved));
        Self {
            store,
            registry: Arc::clone(registry),
            is_ephemeral: config.store_is_ephemeral,
            limit,
        }
    }

    /// Delays the shutdown while there is work that would be lost with the volume, and can be
    /// delivered.
    ///
    /// The gateway must stay ready meanwhile: a Service without other endpoints then still routes
    /// callbacks to it (KEP-1669).
    pub(super) async fn deliver_last_copy(&self) {
        if !self.is_ephemeral {
            return;
        }

        self.store.announce_volume_loss();
        // `log` reports the work that remains after a timeout.
        let _ = timeout(self.limit, self.wait_for_deliveries()).await;
    }

    async fn wait_for_deliveries(&self) {
        // The delay also lets pending proposals commit.
        let delay = if self.store.voters().len() > 1 {
            ANNOUNCE_DELAY
        } else {
            POLL_INTERVAL
        };
        sleep(delay).await;

        if self.store.is_ending() {
            let (requests, _) = self.store.totals();
            tracing::warn!(
                requests,
                timeout = ?self.limit,
                "terminating with the last copy of the store; rejecting new requests and \
                 delivering queued ones"
            );
        }

        while self.store.is_ending() && self.can_deliver().await {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn can_deliver(&self) -> bool {
        if self.store.status().has(ProblemKind::NoLeader) {
            return false;
        }

        let queues = self.store.queues();
        queues.iter().any(|queue| self.is_deliverable(queue))
            || self.jobs().await.runs.values().any(is_only_stored)
    }

    fn is_deliverable(&self, queue: &FunctionQueue) -> bool {
        let has_receiver = queue.id.is_part(StoredPart::Callbacks)
            || self.registry.view().function(&queue.id).is_some();
        queue.pending() > 0 && !queue.paused && has_receiver
    }

    /// Logs the remaining work of each function and job, and whether it is lost.
    pub(super) async fn log(&self) {
        let remaining = self.remaining_work().await;
        // The store ends if this gateway loses its volume, and too few voters remain without it.
        let will_be_lost = self.store.is_ending();

        for (function, work) in remaining {
            let RemainingWork {
                requests,
                dead_letters,
                job_runs,
                schedules,
            } = work;

            if will_be_lost {
                tracing::error!(
                    %function, requests, dead_letters, job_runs, schedules,
                    "unfinished work will be lost with this gateway's ephemeral volume"
                );
            } else {
                tracing::info!(
                    %function, requests, dead_letters, job_runs, schedules,
                    "unfinished work stays stored"
                );
            }
        }
    }

    /// Counts, for each function and job, the work that exists only in the store.
    async fn remaining_work(&self) -> BTreeMap<FunctionId, RemainingWork> {
        let JobsView { runs, schedules } = self.jobs().await;
        let mut remaining: BTreeMap<FunctionId, RemainingWork> = BTreeMap::new();

        for queue in self.store.queues() {
            let requests = queue.pending() + queue.deferred();
            if requests > 0 || queue.dead > 0 {
                let work = remaining.entry(queue.id).or_default();
                work.requests = requests;
                work.dead_letters = queue.dead;
            }
        }

        for run in runs.into_values().filter(is_only_stored) {
            remaining.entry(run.job).or_default().job_runs += 1;
        }

        for schedule in schedules.into_values() {
            // Only schedules that were created over HTTP store a spec. The others come from a
            // definition, from which a new store recreates them.
            let was_created_over_http = !schedule.spec.is_empty();
            if was_created_over_http {
                remaining.entry(schedule.job).or_default().schedules += 1;
            }
        }

        remaining
    }

    /// Returns no jobs if they cannot be read, which the store reports.
    async fn jobs(&self) -> JobsView {
        let read = timeout(READ_TIMEOUT, self.store.read_async(Store::jobs)).await;
        read.ok().and_then(Result::ok).unwrap_or_default()
    }
}

/// Returns whether a run does not exist in the orchestrator yet. The others continue, and a new
/// store adopts them.
fn is_only_stored(run: &JobRun) -> bool {
    matches!(
        run.phase,
        RunPhase::Queued
            | RunPhase::Started {
                is_created: false,
                ..
            }
    )
}
