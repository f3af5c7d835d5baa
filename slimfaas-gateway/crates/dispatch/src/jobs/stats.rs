//! Metrics of jobs.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::metrics::{Counter, Instruments, KeyValue, Series};
use slimfaas_store::Store;
use slimfaas_store::state::jobs::plan::RunPhase;

/// Job counters of this process.
pub struct JobStats {
    pub(super) enqueued_runs: Counter<u64>,
    pub(super) rejected_runs: Counter<u64>,
    pub(super) finished_runs: Counter<u64>,
    pub(super) fired_schedules: Counter<u64>,
    pub(super) skipped_instants: Counter<u64>,
    pub(super) failed_requests: Counter<u64>,
}

impl JobStats {
    /// Declares the counters.
    pub fn new(instruments: &Instruments) -> Self {
        Self {
            enqueued_runs: instruments.counter(
                "slimfaas_job_runs_asked_total",
                "Runs that this gateway enqueued for callers.",
            ),
            rejected_runs: instruments.counter(
                "slimfaas_job_runs_refused_total",
                "Runs that this gateway rejected because of a limit or a lost quorum.",
            ),
            finished_runs: instruments.labelled_counter(
                "slimfaas_job_runs_ended_total",
                "Runs whose end this gateway recorded as the leader.",
                ["succeeded", "failed", "expired"].map(outcome),
            ),
            fired_schedules: instruments.counter(
                "slimfaas_job_schedules_fired_total",
                "Runs that schedules created while this gateway was the leader.",
            ),
            skipped_instants: instruments.counter(
                "slimfaas_job_schedules_skipped_total",
                "Instants that schedules skipped because of their concurrency policy or an invalid \
                 job, while this gateway was the leader.",
            ),
            failed_requests: instruments.counter(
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
    instruments.per_workload().observe(store.clone()).amount(
        "slimfaas_job_runs",
        help,
        observe_runs,
    );
}

/// The number of a job's runs in each state.
#[derive(Default)]
struct RunCounts {
    queued: u64,
    started: u64,
    finished: u64,
}

/// Reports the number of runs in each state, for each job that has runs.
fn observe_runs(store: &Store, series: &Series<'_>) {
    // Failures of the store are reported elsewhere.
    let view = store.try_read(Store::jobs).unwrap_or_default();

    let mut counts_by_job: BTreeMap<FunctionId, RunCounts> = BTreeMap::new();
    for run in view.runs.into_values() {
        let counts = counts_by_job.entry(run.job).or_default();
        match run.phase {
            RunPhase::Queued => counts.queued += 1,
            // A run that is being deleted may still count against the concurrency limit.
            RunPhase::Started { .. } | RunPhase::Deleting { .. } => counts.started += 1,
            RunPhase::Finished { .. } => counts.finished += 1,
        }
    }

    for (job, counts) in counts_by_job {
        let counts_by_state = [
            ("queued", counts.queued),
            ("started", counts.started),
            ("finished", counts.finished),
        ];
        for (state, count) in counts_by_state {
            let labels = [
                KeyValue::new("job", Arc::clone(&job.name)),
                KeyValue::new("namespace", Arc::clone(&job.namespace)),
                KeyValue::new("state", state),
            ];
            series.observe(&labels, count);
        }
    }
}
