//! Metrics of jobs.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use slimfaas_model::stats::{JobCounts, JobDepths};

use super::{Metrics, MetricsError, counter, counters, gauge, gauges, named};

/// The source of the job metrics.
pub trait JobMetricsSource: Send + Sync + 'static {
    /// Returns the number of runs in each state, for each job that has runs.
    fn depths(&self) -> Vec<JobDepths>;

    /// Returns this gateway's counters over all jobs.
    fn counts(&self) -> JobCounts;
}

impl Metrics {
    /// Registers the metrics of jobs.
    ///
    /// # Errors
    /// Fails if they are already registered.
    pub fn add_jobs(&self, source: Arc<dyn JobMetricsSource>) -> Result<(), MetricsError> {
        self.add(JobCollector { name: named("slimfaas_jobs")?, source })
    }
}

struct JobCollector {
    name: Desc,
    source: Arc<dyn JobMetricsSource>,
}

impl Collector for JobCollector {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.name]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut runs = Vec::new();
        for depths in self.source.depths() {
            let states = [("queued", depths.queued), ("started", depths.started), ("finished", depths.finished)];
            for (state, count) in states {
                let labels = [("job", &*depths.job), ("namespace", &*depths.namespace), ("state", state)];
                runs.push(gauge(&labels, i64::try_from(count).unwrap_or(i64::MAX)));
            }
        }
        let counts = self.source.counts();
        let one = |count| vec![counter(&[], count)];
        vec![
            gauges("slimfaas_job_runs", "Runs of jobs, by state; `started` ones count against the limit.", runs),
            counters(
                "slimfaas_job_runs_asked_total",
                "Runs that this gateway enqueued for callers.",
                one(counts.asked),
            ),
            counters(
                "slimfaas_job_runs_refused_total",
                "Runs that this gateway rejected because of a limit or a lost quorum.",
                one(counts.refused),
            ),
            counters(
                "slimfaas_job_runs_ended_total",
                "Runs whose end this gateway recorded as the leader.",
                vec![
                    counter(&[("outcome", "succeeded")], counts.succeeded),
                    counter(&[("outcome", "failed")], counts.failed),
                ],
            ),
            counters(
                "slimfaas_job_schedules_fired_total",
                "Runs that schedules created while this gateway was the leader.",
                one(counts.fired),
            ),
            counters(
                "slimfaas_job_runs_not_taken_total",
                "Requests of this gateway, as the leader, to start or remove a run that failed in the cluster.",
                one(counts.not_taken),
            ),
        ]
    }
}
