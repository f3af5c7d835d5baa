//! The state of one function's triggers: parsed queries, samples, and the scaling history. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::{ScaleSpec, ScaleTrigger};
use slimfaas_model::trigger::{TriggerResult, TriggerStatus};
use slimfaas_runtime::clock::Tick;
use slimfaas_table::view::Function;

use crate::triggers::eval;
use crate::triggers::policy::{ScaleHistory, TriggerReading, replicas_by_triggers};
use crate::triggers::promql::{self, Query};
use crate::triggers::samples::{Labels, MetricValue, Samples};

/// Number of scrape intervals without a response after which a source's values are stale.
const INTERVALS_KEPT: u32 = 3;

const NOT_SCRAPED: &str = "the function's pods have no annotation prometheus.io/scrape: \"true\"";

/// The gateway's own gauges, which need no request.
const READY: &str = "slimfaas_function_queue_ready_items";
const IN_FLIGHT: &str = "slimfaas_function_queue_in_flight_items";
const RETRY_PENDING: &str = "slimfaas_function_queue_retry_pending_items";

pub(super) struct TriggerMemory {
    /// Parsed queries, in the order of the triggers.
    queries: Vec<Result<Query, String>>,
    /// Sources by name; `None` stands for the function's pods and the gateway.
    pub(super) sources: BTreeMap<Option<String>, ScrapedSource>,
    /// Maximum age of a sample that an instant selector uses.
    pub(super) look_back: Duration,
    steps: ScaleHistory,
    replicas: Option<u32>,
}

/// The samples of one source, and the result of its last scrape.
pub(super) struct ScrapedSource {
    /// Names of the metrics that its triggers use.
    pub(super) metrics: BTreeSet<String>,
    pub(super) samples: Samples,
    answered: Option<Duration>,
    /// Error of the last scrape, if it failed.
    problem: Option<String>,
}

impl TriggerMemory {
    pub(super) fn new(function: &FunctionId, scale: &ScaleSpec, interval: Duration) -> Self {
        let look_back = interval * INTERVALS_KEPT;
        let parse = |trigger: &ScaleTrigger| {
            let query = promql::replace_placeholders(&trigger.query, &function.name, &function.namespace);
            promql::parse(&query).map_err(|error| error.to_string())
        };
        let queries: Vec<_> = scale.triggers.iter().map(parse).collect();
        let mut sources = BTreeMap::new();
        for name in scale.triggers.iter().map(|trigger| trigger.source.clone()) {
            let own = scale.triggers.iter().zip(&queries).filter(|(trigger, _)| trigger.source == name);
            let own: Vec<&Query> = own.filter_map(|(_, query)| query.as_ref().ok()).collect();
            let window = own.iter().map(|query| query.range).max().unwrap_or_default().max(look_back);
            let metrics = own.iter().flat_map(|query| query.metrics.iter().cloned()).collect();
            sources.entry(name).or_insert_with(|| ScrapedSource {
                metrics,
                samples: Samples::new(window),
                answered: None,
                problem: None,
            });
        }
        Self { queries, sources, look_back, steps: ScaleHistory::default(), replicas: None }
    }

    /// Divides `bytes` of memory for samples among the sources.
    pub(super) fn set_limit(&mut self, bytes: usize) {
        let each = bytes / self.sources.len().max(1);
        self.sources.values_mut().for_each(|source| source.samples.set_limit(each));
    }

    /// Returns whether a trigger reads something else than the function's pods.
    pub(super) fn has_sources(&self) -> bool {
        self.sources.keys().any(Option::is_some)
    }

    /// Returns the names of the metrics to scrape from a source.
    pub(super) fn metrics(&self, source: Option<&str>) -> BTreeSet<String> {
        let source = self.sources.get(&source.map(str::to_owned));
        let metrics = source.map(|source| source.metrics.clone()).unwrap_or_default();
        metrics.into_iter().filter(|metric| ![READY, IN_FLIGHT, RETRY_PENDING].contains(&&**metric)).collect()
    }

    /// Records the result of scraping a source or one pod.
    pub(super) fn record(
        &mut self,
        source: Option<&str>,
        pod: &str,
        at: Tick,
        values: Result<Vec<MetricValue>, String>,
    ) {
        let Some(known) = self.sources.get_mut(&source.map(str::to_owned)) else { return };
        let at = Duration::from_millis(at.0);
        let instance = source.is_none().then_some(pod);
        let recorded =
            values.and_then(|values| known.samples.record(at, instance, values).map_err(|error| error.to_string()));
        match recorded {
            Ok(()) => (known.answered, known.problem) = (Some(at), None),
            Err(problem) => known.problem = Some(problem),
        }
    }

    /// Evaluates all triggers at `now`.
    pub(super) fn evaluate(&mut self, function: &Function, scale: &ScaleSpec, now: Tick) -> TriggerResult {
        let current = function.replicas_requested;
        let now = Duration::from_millis(now.0);
        self.record_queue(function, now);
        // Wake-ups do not count against the scaling policies.
        if let Some(former) = self.replicas.replace(current).filter(|former| *former > 0 && *former != current) {
            self.steps.changed(now, former, current);
        }
        let values: Vec<Result<f64, String>> = scale
            .triggers
            .iter()
            .zip(&self.queries)
            .map(|(trigger, query)| {
                let query = query.as_ref().map_err(String::clone)?;
                let source = self.sources.get(&trigger.source).ok_or("there is no such source")?;
                let is_silent = trigger.source.is_none() && !function.spec.metrics.is_on;
                let missing = if is_silent { NOT_SCRAPED } else { "no metrics were read yet" };
                source
                    .value(query, now, self.look_back)
                    .unwrap_or_else(|| Err(source.problem.clone().unwrap_or_else(|| missing.to_owned())))
            })
            .collect();
        let readings = scale.triggers.iter().zip(&values).map(|(trigger, value)| TriggerReading {
            metric_type: trigger.metric_type,
            threshold: trigger.threshold,
            is_external: trigger.source.is_some(),
            value: value.as_ref().ok().copied(),
        });
        let wanted = replicas_by_triggers(&readings.collect::<Vec<_>>(), current, scale.from_zero);
        // The scaler applies the minimum for the time of day.
        let replicas_min = function.spec.minimums().map(|(idle, _)| idle).min().unwrap_or(0);
        let replicas = wanted.map(|wanted| self.steps.allowed(now, current, wanted, replicas_min, scale));
        let status = |((trigger, name), value): ((&ScaleTrigger, String), Result<f64, String>)| TriggerStatus {
            name,
            threshold: trigger.threshold,
            value: value.as_ref().ok().copied(),
            problem: value.err(),
        };
        let triggers = scale.triggers.iter().zip(names(&scale.triggers)).zip(values).map(status).collect();
        TriggerResult { replicas, triggers }
    }

    /// Records the gauges of the function's queue, as if its pods had served them.
    fn record_queue(&mut self, function: &Function, now: Duration) {
        let Some(own) = self.sources.get_mut(&None) else { return };
        let queue = &function.live.queue;
        let gauges = [(READY, &queue.ready), (IN_FLIGHT, &queue.running), (RETRY_PENDING, &queue.waiting)];
        let wanted = gauges.into_iter().filter(|(metric, _)| own.metrics.contains(*metric));
        let labels = Labels::new([("function", &*function.id.name), ("namespace", &*function.id.namespace)]);
        let labels = labels.unwrap_or_default();
        let values = wanted.map(|(metric, count)| MetricValue {
            metric: metric.to_owned(),
            labels: labels.clone(),
            value: f64::from(count.load(Ordering::Relaxed)),
        });
        let values: Vec<MetricValue> = values.collect();
        if !values.is_empty() && own.samples.record(now, None, values).is_ok() {
            own.answered = Some(now);
        }
    }
}

/// The triggers' metric names, with a number where they have none or the same one.
fn names(triggers: &[ScaleTrigger]) -> impl Iterator<Item = String> {
    triggers.iter().zip(1..).map(|(trigger, number)| {
        let name = &trigger.metric_name;
        let is_alone = triggers.iter().filter(|other| other.metric_name == *name).count() == 1;
        if is_alone && !name.is_empty() { name.clone() } else { format!("{name}{number}") }
    })
}

impl ScrapedSource {
    /// Evaluates `query`; returns `None` if the source has no recent scrape.
    fn value(&self, query: &Query, now: Duration, look_back: Duration) -> Option<Result<f64, String>> {
        self.answered.filter(|answered| now.saturating_sub(*answered) < look_back)?;
        Some(eval::evaluate(query, &self.samples, now, look_back).map_err(|error| error.to_string()))
    }
}

#[cfg(test)]
mod tests;
