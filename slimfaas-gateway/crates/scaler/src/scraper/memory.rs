//! The state of one function's triggers: queries, samples, and the scaling history. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::trigger::{TriggerResult, TriggerStatus};
use slimfaas_model::spec::{ScaleSpec, ScaleTrigger};
use slimfaas_platform::clock::Tick;
use slimfaas_registry::view::Function;

use crate::triggers::eval::{EvalError, Evaluation};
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
const QUEUE_GAUGES: [&str; 3] = [READY, IN_FLIGHT, RETRY_PENDING];

/// The server of scraped metrics.
#[derive(Clone, Copy)]
pub(super) enum MetricsOrigin<'a> {
    /// The function's pod with this name.
    Pod(&'a str),
    /// The external source with this name, whose URL the function chooses.
    Source(&'a str),
}

impl<'a> MetricsOrigin<'a> {
    pub(super) fn source(self) -> Option<&'a str> {
        match self {
            Self::Source(name) => Some(name),
            Self::Pod(_) => None,
        }
    }

    pub(super) fn pod(self) -> Option<&'a str> {
        match self {
            Self::Pod(name) => Some(name),
            Self::Source(_) => None,
        }
    }
}

pub(super) struct TriggerMemory {
    /// Syntax errors, in the order of the triggers. Valid queries are parsed for each evaluation,
    /// because their compiled form can be a thousand times as large as their text.
    syntax_errors: Vec<Option<QueryError>>,
    /// Sources by name; `None` stands for the function's pods and the gateway.
    pub(super) sources: BTreeMap<Option<String>, ScrapedSource>,
    /// Maximum age of a sample that an instant selector uses.
    pub(super) look_back: Duration,
    history: ScaleHistory,
    /// Requested replicas at the previous evaluation.
    replicas: Option<u32>,
}

/// The samples of one source, and the result of its last scrape.
pub(super) struct ScrapedSource {
    /// Names of the metrics that its triggers use.
    pub(super) metrics: BTreeSet<String>,
    pub(super) samples: Samples,
    /// Time of the last successful scrape.
    last_success: Option<Duration>,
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

impl TriggerError {
    fn is_over_budget(&self) -> bool {
        matches!(
            self,
            Self::Full(_) | Self::Evaluation(EvalError::OverBudget)
        )
    }
}

impl ScrapedSource {
    fn new(look_back: Duration) -> Self {
        Self {
            metrics: BTreeSet::new(),
            samples: Samples::new(look_back),
            last_success: None,
            problem: None,
            is_full: false,
        }
    }

    /// Keeps the samples that `query` reads from now on.
    fn retain_samples_for(&mut self, query: Query) {
        self.samples.extend_window(query.range);
        self.metrics.extend(query.metrics);
    }

    /// Stores the values of a successful scrape, labeled with their pod if they have one.
    fn store(&mut self, pod: Option<&str>, at: Duration, values: Vec<MetricValue>) {
        match self.samples.record(at, pod, values) {
            Ok(()) => {
                self.last_success = Some(at);
                self.problem = None;
            }
            Err(SamplesFull) => self.is_full = true,
        }
    }

    fn is_stale(&self, now: Duration, look_back: Duration) -> bool {
        self.last_success
            .is_none_or(|last_success| now.saturating_sub(last_success) >= look_back)
    }
}

impl TriggerMemory {
    /// Parses a function's triggers, to learn which metrics each source must keep and for how long.
    pub(super) fn new(function: &FunctionId, scale: &ScaleSpec, interval: Duration) -> Self {
        let look_back = interval * INTERVALS_KEPT;
        let mut sources = BTreeMap::new();
        // One entry for each trigger, in order; `None` if its query is valid.
        let mut syntax_errors = Vec::new();

        for trigger in &scale.triggers {
            let source = sources
                .entry(trigger.source.clone())
                .or_insert_with(|| ScrapedSource::new(look_back));
            match parse(function, trigger) {
                Ok(query) => {
                    source.retain_samples_for(query);
                    syntax_errors.push(None);
                }
                Err(error) => syntax_errors.push(Some(error)),
            }
        }

        Self {
            syntax_errors,
            sources,
            look_back,
            history: ScaleHistory::default(),
            replicas: None,
        }
    }

    /// Divides `bytes` of memory for samples among the sources.
    pub(super) fn set_limit(&mut self, bytes: usize) {
        let each = bytes / self.sources.len().max(1);
        for source in self.sources.values_mut() {
            source.samples.set_limit(each);
        }
    }

    /// Returns whether a trigger reads a source other than the function's pods.
    pub(super) fn has_external_sources(&self) -> bool {
        self.sources.keys().any(Option::is_some)
    }

    /// Returns the names of the metrics to scrape from a source.
    pub(super) fn metrics(&self, source: Option<&str>) -> BTreeSet<String> {
        let Some(source) = self.sources.get(&source.map(str::to_owned)) else {
            return BTreeSet::new();
        };

        let mut metrics = source.metrics.clone();
        metrics.retain(|metric| !QUEUE_GAUGES.contains(&metric.as_str()));
        metrics
    }

    /// Records the result of scraping a source or one pod.
    pub(super) fn record(
        &mut self,
        origin: MetricsOrigin<'_>,
        at: Tick,
        result: Result<Vec<MetricValue>, TriggerError>,
    ) {
        let Some(source) = self.sources.get_mut(&origin.source().map(str::to_owned)) else {
            // No trigger reads this source.
            return;
        };

        match result {
            Ok(values) => source.store(origin.pod(), Duration::from_millis(at.0), values),
            // This invalidates the whole round. After other errors, the earlier samples remain
            // usable until they are stale.
            Err(TriggerError::Full(_)) => source.is_full = true,
            Err(error) => source.problem = Some(error.to_string()),
        }
    }

    /// Evaluates all triggers at `tick`, and subtracts the cost from `work_left`.
    pub(super) fn evaluate(
        &mut self,
        function: &Function,
        scale: &ScaleSpec,
        tick: Tick,
        work_left: &mut usize,
    ) -> TriggerResult {
        let now = Duration::from_millis(tick.0);
        self.record_queue(function, now);
        self.record_replicas(function.replicas_requested, now);

        let mut result = TriggerResult::default();
        for (index, trigger) in scale.triggers.iter().enumerate() {
            let value = match &self.syntax_errors[index] {
                Some(error) => Err(TriggerError::Invalid(error.clone())),
                None => self.evaluate_trigger(function, trigger, now, work_left),
            };
            if value.as_ref().is_err_and(TriggerError::is_over_budget) {
                result.is_over_budget = true;
            }
            result.triggers.push(status(scale, index, value));
        }
        result.replicas = self.recommend(function, scale, &result.triggers, now);

        for source in self.sources.values_mut() {
            result.sample_bytes += source.samples.bytes();
            // An exceeded memory budget invalidates only this round of scrapes.
            source.is_full = false;
        }
        result
    }

    fn record_replicas(&mut self, current: u32, now: Duration) {
        // Wake-ups do not count against the scaling policies.
        if let Some(previous @ 1..) = self.replicas
            && previous != current
        {
            self.history.changed(now, previous, current);
        }
        self.replicas = Some(current);
    }

    /// Converts the triggers' values to replicas, within the limits of the scaling policies.
    fn recommend(
        &mut self,
        function: &Function,
        scale: &ScaleSpec,
        statuses: &[TriggerStatus],
        now: Duration,
    ) -> Option<u32> {
        let readings: Vec<_> = std::iter::zip(&scale.triggers, statuses)
            .map(|(trigger, status)| TriggerReading {
                metric_type: trigger.metric_type,
                threshold: trigger.threshold,
                is_external: trigger.source.is_some(),
                value: status.value,
            })
            .collect();
        let current = function.replicas_requested;
        let wanted = replicas_by_triggers(&readings, current, scale.from_zero)?;

        // The lowest minimum is enough here: the scaler applies the one for the time of day.
        let minimums = function.spec.minimums().map(|(idle, _)| idle);
        let minimum = minimums.min().unwrap_or(0);
        Some(self.history.allowed(now, current, wanted, minimum, scale))
    }

    /// Evaluates one trigger, unless the samples of its source are incomplete or stale.
    fn evaluate_trigger(
        &self,
        function: &Function,
        trigger: &ScaleTrigger,
        now: Duration,
        work_left: &mut usize,
    ) -> Result<f64, TriggerError> {
        let source = self
            .sources
            .get(&trigger.source)
            .expect("each trigger's source has an entry");
        if source.is_full {
            return Err(SamplesFull.into());
        }
        if source.is_stale(now, self.look_back) {
            let reads_unscraped_pods = trigger.source.is_none() && !function.spec.metrics.is_on;
            let problem = match &source.problem {
                Some(problem) => problem,
                None if reads_unscraped_pods => NOT_SCRAPED,
                None => "no metrics were read yet",
            };
            return Err(TriggerError::Unavailable(problem.to_owned()));
        }

        // Parsing is work too, so an exhausted budget must prevent it.
        if *work_left == 0 {
            return Err(EvalError::OverBudget.into());
        }
        let query = parse(&function.id, trigger)?;
        let evaluation = Evaluation::new(&source.samples, now, self.look_back, work_left);
        Ok(evaluation.result(&query)?)
    }

    /// Records the gauges of the function's queue, as if its pods had served them.
    fn record_queue(&mut self, function: &Function, now: Duration) {
        let Some(source) = self.sources.get_mut(&None) else {
            return;
        };

        let mut values = queue_gauges(function);
        values.retain(|value| source.metrics.contains(&value.metric));
        if values.is_empty() {
            return;
        }

        let recorded = source.samples.record(now, None, values);
        if recorded.is_ok() {
            source.last_success = Some(now);
        }
    }
}

fn queue_gauges(function: &Function) -> Vec<MetricValue> {
    let labels = Labels::new([
        ("function", &*function.id.name),
        ("namespace", &*function.id.namespace),
    ]);
    let labels = labels.unwrap_or_default();

    let queue = function.live.queue();
    let gauges = [
        (READY, queue.ready),
        (IN_FLIGHT, queue.running),
        (RETRY_PENDING, queue.waiting),
    ];
    gauges
        .into_iter()
        .map(|(metric, count)| MetricValue {
            metric: metric.to_owned(),
            labels: labels.clone(),
            value: f64::from(count),
        })
        .collect()
}

fn status(scale: &ScaleSpec, index: usize, value: Result<f64, TriggerError>) -> TriggerStatus {
    TriggerStatus {
        name: unique_name(&scale.triggers, index),
        threshold: scale.triggers[index].threshold,
        value: value.as_ref().ok().copied(),
        problem: value.err().map(|error| error.to_string()),
    }
}

/// Returns a trigger's metric name, with its number if the name is empty or shared.
fn unique_name(triggers: &[ScaleTrigger], index: usize) -> String {
    let name = &triggers[index].metric_name;
    let with_name = triggers.iter().filter(|other| other.metric_name == *name);
    if name.is_empty() || with_name.count() > 1 {
        format!("{name}{}", index + 1)
    } else {
        name.clone()
    }
}

pub(super) fn parse(function: &FunctionId, trigger: &ScaleTrigger) -> Result<Query, QueryError> {
    let text = promql::replace_placeholders(&trigger.query, &function.name, &function.namespace);
    promql::parse(&text)
}

#[cfg(test)]
mod tests;
