//! Creates the parts for jobs, if the cluster can run them and there is a store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use slimfaas_config::Config;
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::{JobCounts, JobDepths};
use slimfaas_store::Store;
use slimfaas_store::state::jobs::plan::RunPhase;
use slimfaas_telemetry::metrics::{JobMetricsSource, Metrics, MetricsError};
use slimfaas_telemetry::tracer::Tracer;

use crate::app::asynchronous::Asynchronous;
use crate::app::source::FunctionSource;
use crate::jobs::definitions::Definitions;
use crate::jobs::handle::Jobs;
pub(super) use crate::jobs::worker::JobsWorker;

pub(super) fn open(
    config: &Config,
    source: &FunctionSource,
    asynchronous: Option<&Asynchronous>,
    metrics: &Metrics,
    tracer: Option<&Arc<Tracer>>,
) -> Result<Option<Jobs>, MetricsError> {
    let configured = config.jobs_configuration.clone();
    let (Some(runner), Some(asynchronous)) = (&source.jobs, asynchronous) else {
        if !configured.jobs.is_empty() {
            tracing::warn!("jobs are not supported by this cluster type or need a store; ignoring their configuration");
        }
        return Ok(None);
    };
    let jobs = Jobs {
        store: asynchronous.store.clone(),
        definitions: Definitions::new(configured, runner.jobs(), &config.namespace),
        runner: Arc::clone(runner),
        table: Arc::clone(&source.table),
        cluster: Arc::clone(&source.cluster),
        limits: config.jobs,
        spec_bytes: asynchronous.budgets.process.job_specs,
        stats: Arc::default(),
        tracer: tracer.cloned(),
    };
    metrics.add_jobs(Arc::new(jobs.clone()))?;
    Ok(Some(jobs))
}

impl JobMetricsSource for Jobs {
    fn depths(&self) -> Vec<JobDepths> {
        let mut of_jobs: BTreeMap<FunctionId, JobDepths> = BTreeMap::new();
        // Failures of the store are reported elsewhere.
        for run in self.store.try_read(Store::jobs).unwrap_or_default().runs.into_values() {
            let depths = of_jobs.entry(run.job.clone()).or_insert_with(|| JobDepths {
                job: run.job.name.to_string(),
                namespace: run.job.namespace.to_string(),
                queued: 0,
                started: 0,
                finished: 0,
            });
            match run.phase {
                RunPhase::Queued => depths.queued += 1,
                RunPhase::Finished { .. } => depths.finished += 1,
                RunPhase::Started { .. } | RunPhase::Deleting { .. } => depths.started += 1,
            }
        }
        of_jobs.into_values().collect()
    }

    fn counts(&self) -> JobCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let stats = &self.stats;
        JobCounts {
            asked: read(&stats.asked),
            refused: read(&stats.refused),
            fired: read(&stats.fired),
            succeeded: read(&stats.succeeded),
            failed: read(&stats.failed),
            not_taken: read(&stats.not_taken),
        }
    }
}
