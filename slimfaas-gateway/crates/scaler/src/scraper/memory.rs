//! The state of one function's triggers: queries, samples, and the scaling history. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::{ScaleSpec, ScaleTrigger};
use slimfaas_model::trigger::{TriggerResult, TriggerStatus};
use slimfaas_platform::clock::Tick;
use slimfaas_registry::view::Function;

use crate::triggers::eval::{self, EvalError};
use crate::triggers::policy::{ScaleHistory, TriggerReading, replicas_by_triggers};
use crate::triggers::promql::{self, Query, QueryError};
use crate::triggers::samples::{Labels, MetricValue, Samples, SamplesFull};

/// Number of scrape intervals without a response after which a source's values are stale.
const INTERVALS_KEPT: u32 = 3;

const NOT_SCRAPED: &str = "the function's pods have no annotation prometheus.io/scrape: \"true\"";

/// The gateway's own gauges, which need no request.
const READY: &str = "slimfaas_function_queue_ready_items";
const IN_FLIGHT: &str = "slimfaas_function_queue_in_flight_items";
const RETRY_PENDING: &str = "slimfaas_function_queue_retry_pending_items";

pub(super) struct TriggerMemory {
    /// Syntax errors, in the order of the triggers. Valid queries are parsed for each evaluation,
    /// because their compiled form can be a thousand times as large as their text.
    errors: Vec<Option<QueryError>>,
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
    /// A response of this round did not fit, so a sum of the others would be too low.
    is_full: bool,
}

/// The reason why a scrape or a trigger has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum TriggerError {
    #[error(transparent)]
    Full(#[from] SamplesFull),
    #[error(transparent)]
    Invalid(#[from] QueryError),
    #[error(transparent)]
    Evaluation(#[from] EvalError),
    #[error("{0}")]
    Unavailable(String),
}

impl TriggerMemory {
    pub(super) fn new(function: &FunctionId, scale: &ScaleSpec, interval: Duration) -> Self {
        let look_back = interval * INTERVALS_KEPT;
        let (mut needs, mut errors) = (BTreeMap::new(), Vec::new());
        for trigger in &scale.triggers {
            let (metrics, window) = needs
                .entry(trigger.source.clone())
                .or_insert((BTreeSet::new(), look_back));
            let query = parse(function, trigger);
            if let Ok(query) = &query {
                metrics.extend(query.metrics.iter().cloned());
                *window = query.range.max(*window);
            }
            errors.push(query.err());
        }
        let sources = needs.into_iter().map(|(name, (metrics, window))| {
            let samples = Samples::new(window);
            (
                name,
                ScrapedSource {
                    metrics,
                    samples,
                    answered: None,
                    problem: None,
                    is_full: false,
                },
            )
        });
        Self {
            errors,
            sources: sources.collect(),
            look_back,
            steps: ScaleHistory::default(),
            replicas: None,
        }
    }

    /// Divides `bytes` of memory for samples among the sources.
    pub(super) fn set_limit(&mut self, bytes: usize) {
        let each = bytes / self.sources.len().max(1);
        self.sources
            .values_mut()
            .for_each(|source| source.samples.set_limit(each));
    }

    /// Returns whether a trigger reads something else than the function's pods.
    pub(super) fn has_sources(&self) -> bool {
        self.sources.keys().any(Option::is_some)
    }

    /// Returns the names of the metrics to scrape from a source.
    pub(super) fn metrics(&self, source: Option<&str>) -> BTreeSet<String> {
        let source = self.sources.get(&source.map(str::to_owned));
        let metrics = source
            .map(|source| source.metrics.clone())
            .unwrap_or_default();
        metrics
            .into_iter()
            .filter(|metric| ![READY, IN_FLIGHT, RETRY_PENDING].contains(&&**metric))
            .collect()
    }

    /// Records the result of scraping a source or one pod.
    pub(super) fn record(
        &mut self,
        source: Option<&str>,
        pod: &str,
        at: Tick,
        values: Result<Vec<MetricValue>, TriggerError>,
    ) {
        let Some(known) = self.sources.get_mut(&source.map(str::to_owned)) else {
            return;
        };
        let at = Duration::from_millis(at.0);
        let instance = source.is_none().then_some(pod);
        match values.and_then(|values| Ok(known.samples.record(at, instance, values)?)) {
            Ok(()) => (known.answered, known.problem) = (Some(at), None),
            Err(TriggerError::Full(_)) => known.is_full = true,
            Err(problem) => known.problem = Some(problem.to_string()),
        }
    }

    /// Evaluates all triggers at `now`, and subtracts the cost from `work`.
    pub(super) fn evaluate(
        &mut self,
        function: &Function,
        scale: &ScaleSpec,
        now: Tick,
        work: &mut usize,
    ) -> TriggerResult {
        let current = function.replicas_requested;
        let now = Duration::from_millis(now.0);
        self.record_queue(function, now);
        // Wake-ups do not count against the scaling policies.
        if let Some(former) = self
            .replicas
            .replace(current)
            .filter(|former| *former > 0 && *former != current)
        {
            self.steps.changed(now, former, current);
        }
        let values = scale
            .triggers
            .iter()
            .zip(&self.errors)
            .map(|(trigger, error)| match error {
                Some(error) => Err(TriggerError::Invalid(error.clone())),
                None => self.value(function, trigger, now, work),
            });
        let values: Vec<Result<f64, TriggerError>> = values.collect();
        self.sources
            .values_mut()
            .for_each(|source| source.is_full = false);
        let is_over_budget = values.iter().any(|value| {
            matches!(
                value,
                Err(TriggerError::Full(_) | TriggerError::Evaluation(EvalError::OverBudget))
            )
        });
        let readings = scale
            .triggers
            .iter()
            .zip(&values)
            .map(|(trigger, value)| TriggerReading {
                metric_type: trigger.metric_type,
                threshold: trigger.threshold,
                is_external: trigger.source.is_some(),
                value: value.as_ref().ok().copied(),
            });
        let wanted = replicas_by_triggers(&readings.collect::<Vec<_>>(), current, scale.from_zero);
        // The scaler applies the minimum for the time of day.
        let replicas_min = function
            .spec
            .minimums()
            .map(|(idle, _)| idle)
            .min()
            .unwrap_or(0);
        let replicas = wanted.map(|wanted| {
            self.steps
                .allowed(now, current, wanted, replicas_min, scale)
        });
        let status =
            |((trigger, name), value): ((&ScaleTrigger, String), Result<f64, TriggerError>)| {
                TriggerStatus {
                    name,
                    threshold: trigger.threshold,
                    value: value.as_ref().ok().copied(),
                    problem: value.err().map(|error| error.to_string()),
                }
            };
        let triggers = scale
            .triggers
            .iter()
            .zip(names(&scale.triggers))
            .zip(values)
            .map(status)
            .collect();
        let sample_bytes = self
            .sources
            .values()
            .map(|source| source.samples.bytes())
            .sum();
        TriggerResult {
            replicas,
            triggers,
            sample_bytes,
            is_over_budget,
        }
    }

    fn value(
        &self,
        function: &Function,
        trigger: &ScaleTrigger,
        now: Duration,
        work: &mut usize,
    ) -> Result<f64, TriggerError> {
        let source = self
            .sources
            .get(&trigger.source)
            .expect("each trigger's source has an entry");
        if source.is_full {
            return Err(SamplesFull.into());
        }
        if source
            .answered
            .is_none_or(|answered| now.saturating_sub(answered) >= self.look_back)
        {
            let is_silent = trigger.source.is_none() && !function.spec.metrics.is_on;
            let missing = if is_silent {
                NOT_SCRAPED
            } else {
                "no metrics were read yet"
            };
            return Err(TriggerError::Unavailable(
                source.problem.as_deref().unwrap_or(missing).to_owned(),
            ));
        }
        if *work == 0 {
            return Err(EvalError::OverBudget.into());
        }
        Ok(eval::evaluate_within(
            &parse(&function.id, trigger)?,
            &source.samples,
            now,
            self.look_back,
            work,
        )?)
    }

    /// Records the gauges of the function's queue, as if its pods had served them.
    fn record_queue(&mut self, function: &Function, now: Duration) {
        let Some(own) = self.sources.get_mut(&None) else {
            return;
        };
        let queue = function.live.queue();
        let gauges = [
            (READY, queue.ready),
            (IN_FLIGHT, queue.running),
            (RETRY_PENDING, queue.waiting),
        ];
        let wanted = gauges
            .into_iter()
            .filter(|(metric, _)| own.metrics.contains(*metric));
        let labels = Labels::new([
            ("function", &*function.id.name),
            ("namespace", &*function.id.namespace),
        ]);
        let labels = labels.unwrap_or_default();
        let values = wanted.map(|(metric, count)| MetricValue {
            metric: metric.to_owned(),
            labels: labels.clone(),
            value: f64::from(count),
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
        let is_alone = triggers
            .iter()
            .filter(|other| other.metric_name == *name)
            .count()
            == 1;
        if is_alone && !name.is_empty() {
            name.clone()
        } else {
            format!("{name}{number}")
        }
    })
}

pub(super) fn parse(function: &FunctionId, trigger: &ScaleTrigger) -> Result<Query, QueryError> {
    promql::parse(&promql::replace_placeholders(
        &trigger.query,
        &function.name,
        &function.namespace,
    ))
}

#[cfg(test)]
mod tests;
