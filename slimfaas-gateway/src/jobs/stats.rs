//! Metrics of jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::metrics::{Counter, Instruments, KeyValue, Series};
use slimfaas_store::Store;
use slimfaas_store::state::jobs::plan::RunPhase;

/// Job counters of this process.
pub struct JobStats {
    pub(super) asked: Counter<u64>,
    pub(super) refused: Counter<u64>,
    pub(super) ended: Counter<u64>,
    pub(super) fired: Counter<u64>,
    pub(super) skipped: Counter<u64>,
    pub(super) not_taken: Counter<u64>,
}

impl JobStats {
    /// Declares the counters.
    pub fn new(instruments: &Instruments) -> Self {
        Self {
            asked: instruments.counter(
                "slimfaas_job_runs_asked_total",
                "Runs that this gateway enqueued for callers.",
            ),
            refused: instruments.counter(
                "slimfaas_job_runs_refused_total",
                "Runs that this gateway rejected because of a limit or a lost quorum.",
            ),
            ended: instruments.labelled_counter(
                "slimfaas_job_runs_ended_total",
                "Runs whose end this gateway recorded as the leader.",
                ["succeeded", "failed"].map(outcome),
            ),
            fired: instruments.counter(
                "slimfaas_job_schedules_fired_total",
                "Runs that schedules created while this gateway was the leader.",
            ),
            skipped: instruments.counter(
                "slimfaas_job_schedules_skipped_total",
                "Instants that schedules skipped because of their concurrency policy, while this \
                 gateway was the leader.",
            ),
            not_taken: instruments.counter(
                "slimfaas_job_runs_not_taken_total",
                "Requests of this gateway, as the leader, to start or remove a run that failed in \
                 the cluster.",
            ),
        }
    }
}

pub(super) fn outcome(name: &'static str) -> KeyValue {
    KeyValue::new("outcome", name)
}

/// Declares the number of runs in each state, for each job that has runs.
pub fn register_runs(instruments: &Instruments, store: &Store) {
    let help = "Runs of jobs, by state; `started` ones count against the limit.";
    instruments
        .per_workload()
        .observe(store.clone())
        .amount("slimfaas_job_runs", help, runs);
}

fn runs(store: &Store, series: &Series<'_>) {
    // Failures of the store are reported elsewhere.
    let view = store.try_read(Store::jobs).unwrap_or_default();

    let mut of_jobs: BTreeMap<FunctionId, [u64; 3]> = BTreeMap::new();
    for run in view.runs.into_values() {
        let [queued, started, finished] = of_jobs.entry(run.job).or_default();
        match run.phase {
            RunPhase::Queued => *queued += 1,
            RunPhase::Started { .. } | RunPhase::Deleting { .. } => *started += 1,
            RunPhase::Finished { .. } => *finished += 1,
        }
    }

    for (job, counts) in of_jobs {
        for (state, count) in ["queued", "started", "finished"].into_iter().zip(counts) {
            let labels = [
                KeyValue::new("job", Arc::clone(&job.name)),
                KeyValue::new("namespace", Arc::clone(&job.namespace)),
                KeyValue::new("state", state),
            ];
            series.observe(&labels, count);
        }
    }
}
