//! Creates the parts for jobs, if the orchestrator can run them and there is a store.

use std::sync::Arc;

use slimfaas_config::Config;
use slimfaas_dispatch::jobs::definitions::Definitions;
use slimfaas_dispatch::jobs::handle::Jobs;
use slimfaas_dispatch::jobs::stats::{self, JobStats};
use slimfaas_platform::metrics::Instruments;
use slimfaas_telemetry::tracer::Tracer;

use crate::app::asynchronous::QueueStorage;
use crate::app::source::FunctionSource;

/// Creates the handle for jobs. Returns `None` if the orchestrator cannot run jobs, or if there is
/// no store for their runs.
pub(super) fn open(
    config: &Config,
    source: &FunctionSource,
    storage: Option<&QueueStorage>,
    instruments: &Instruments,
    tracer: Option<&Arc<Tracer>>,
) -> Option<Jobs> {
    let jobs_config = config.jobs_configuration.clone();
    let (Some(runner), Some(storage)) = (&source.jobs, storage) else {
        if !jobs_config.jobs.is_empty() {
            tracing::warn!(
                "jobs are not supported by this cluster type or need a store; ignoring their \
                 configuration"
            );
        }
        return None;
    };

    let jobs = Jobs {
        store: storage.store.clone(),
        definitions: Definitions::new(jobs_config, runner.jobs(), &config.namespace),
        runner: Arc::clone(runner),
        registry: Arc::clone(&source.registry),
        orchestrator: Arc::clone(&source.orchestrator),
        limits: config.jobs,
        spec_bytes: storage.budgets.process.job_specs,
        stats: Arc::new(JobStats::new(instruments)),
        tracer: tracer.cloned(),
    };

    stats::register_runs(instruments, &jobs.store);
    Some(jobs)
}
