//! Creates the parts for jobs, if the cluster can run them and there is a store.

use std::sync::Arc;

use slimfaas_config::Config;
use slimfaas_platform::metrics::Instruments;
use slimfaas_telemetry::tracer::Tracer;

use crate::app::asynchronous::Asynchronous;
use crate::app::source::FunctionSource;
use crate::jobs::definitions::Definitions;
use crate::jobs::handle::Jobs;
use crate::jobs::stats::{self, JobStats};
pub(super) use crate::jobs::worker::JobsWorker;

pub(super) fn open(
    config: &Config,
    source: &FunctionSource,
    asynchronous: Option<&Asynchronous>,
    instruments: &Instruments,
    tracer: Option<&Arc<Tracer>>,
) -> Option<Jobs> {
    let configured = config.jobs_configuration.clone();
    let (Some(runner), Some(asynchronous)) = (&source.jobs, asynchronous) else {
        if !configured.jobs.is_empty() {
            tracing::warn!(
                "jobs are not supported by this cluster type or need a store; ignoring their \
                 configuration"
            );
        }
        return None;
    };

    let jobs = Jobs {
        store: asynchronous.store.clone(),
        definitions: Definitions::new(configured, runner.jobs(), &config.namespace),
        runner: Arc::clone(runner),
        registry: Arc::clone(&source.registry),
        cluster: Arc::clone(&source.cluster),
        limits: config.jobs,
        spec_bytes: asynchronous.budgets.process.job_specs,
        stats: Arc::new(JobStats::new(instruments)),
        tracer: tracer.cloned(),
    };

    stats::register_runs(instruments, &jobs.store);
    Some(jobs)
}
