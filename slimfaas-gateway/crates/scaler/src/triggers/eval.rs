//! Evaluates queries as Prometheus does, with these differences:
//!
//! - `rate` divides by the time between the first and the last sample, as SlimFaas (.NET) does.
//!   Prometheus divides by the whole range, which underestimates a new pod.
//! - A selector without series is an error: a missing value is never zero.
//! - The result is one number: the sum of the series, or their maximum under `max_over_time`.
//!
//! Work is counted in units of about one byte read, which take a few nanoseconds each.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_model::time::duration::millis;

use super::promql::{Aggregation, Expression, Grouping, Query, RangeFunction, Selector};
use super::samples::{Labels, Sample, Samples};

/// Smaller relative differences between the buckets of a histogram are rounding errors.
const BUCKET_TOLERANCE: f64 = 1e-12;

/// Prometheus extrapolates to an end of the range that is less than this many intervals away.
const EXTRAPOLATION_THRESHOLD: f64 = 1.1;

/// Maximum work of all triggers of a function in one round: several usual queries over 10,000
/// series.
pub const WORK_MAX: usize = 64 << 20;

/// Work of one step for one series, without its labels and samples.
const SERIES_WORK: usize = 128;

/// The result of a query before it becomes one number.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A scalar.
    Number(f64),
    /// An instant vector; the labels of each series are unique.
    Series(Vec<(Labels, f64)>),
}

/// The reason why a query has no usable result.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum EvalError {
    /// The selector of this metric found no series with enough recent samples.
    #[error("no series of `{0}` matches and has enough recent samples")]
    NoSeries(String),
    /// Series exist, but an operator found no pairs with equal labels, or a histogram has no
    /// buckets.
    #[error("the result is empty: no series have equal labels, or a histogram has no `le`")]
    NoResult,
    /// The result is negative, infinite or not a number.
    #[error("the result is {0}; expected a finite number that is not negative")]
    Unusable(f64),
    /// The query needs more work, or more memory for intermediate results, than its budget allows.
    #[error("the evaluation budget is exceeded: use fewer series or simpler queries")]
    OverBudget,
}

/// The number that a trigger compares with its threshold. Instant selectors ignore samples older
/// than `look_back`.
///
/// # Errors
/// Fails if there is no usable number; then the trigger must not lead to fewer replicas.
pub fn evaluate(
    query: &Query,
    samples: &Samples,
    now: Duration,
    look_back: Duration,
) -> Result<f64, EvalError> {
    let mut work = WORK_MAX;
    Evaluation::new(samples, now, look_back, &mut work).result(query)
}

/// The evaluation of one query, within a budget.
pub struct Evaluation<'a> {
    samples: &'a Samples,
    now: Duration,
    look_back: Duration,
    /// Remaining work.
    work: &'a mut usize,
    /// Size of the left operands that wait for their right ones.
    held_bytes: usize,
}

impl<'a> Evaluation<'a> {
    /// Starts an evaluation that subtracts its cost from `work`.
    pub fn new(
        samples: &'a Samples,
        now: Duration,
        look_back: Duration,
        work: &'a mut usize,
    ) -> Self {
        Self {
            samples,
            now,
            look_back,
            work,
            held_bytes: 0,
        }
    }

    /// Evaluates as [`evaluate`] does. The work of parsing counts too.
    pub(crate) fn result(mut self, query: &Query) -> Result<f64, EvalError> {
        self.charge(query.work)?;

        let value = self.number(&query.root)?;
        if value.is_finite() && value >= 0.0 {
            Ok(value)
        } else {
            Err(EvalError::Unusable(value))
        }
    }

    /// Evaluates a query without reducing its series to one number.
    ///
    /// # Errors
    /// Fails if a selector found no series, or the budget is exceeded.
    pub fn series(mut self, query: &Query) -> Result<Value, EvalError> {
        self.value(&query.root)
    }

    fn charge(&mut self, work: usize) -> Result<(), EvalError> {
        *self.work = self.work.saturating_sub(work);
        if *self.work == 0 {
            Err(EvalError::OverBudget)
        } else {
            Ok(())
        }
    }

    /// Evaluates both sides of an operator. Nested operators may hold as much memory as the samples
    /// may.
    fn operands(
        &mut self,
        left: &Expression,
        right: &Expression,
    ) -> Result<(Value, Value), EvalError> {
        let left = self.value(left)?;

        let held_before = self.held_bytes;
        self.held_bytes += left.size(size_of::<(Labels, f64)>());
        if self.held_bytes > self.samples.limit() {
            return Err(EvalError::OverBudget);
        }

        let right = self.value(right)?;
        self.held_bytes = held_before;
        Ok((left, right))
    }

    /// Evaluates an expression, and reduces its series to one number.
    fn number(&mut self, expression: &Expression) -> Result<f64, EvalError> {
        let series = match self.value(expression)? {
            Value::Number(number) => return Ok(number),
            Value::Series(series) => series,
        };

        let values = series.into_iter().map(|(_, value)| value);
        let number = if is_peak(expression) {
            values.reduce(f64::max)
        } else {
            values.reduce(|sum, value| sum + value)
        };
        number.ok_or(EvalError::NoResult)
    }

    /// Evaluates an expression recursively, within the remaining budget.
    fn value(&mut self, expression: &Expression) -> Result<Value, EvalError> {
        let value = match expression {
            Expression::Number(number) => Value::Number(*number),
            Expression::Negate(operand) => self.value(operand)?.map(|value| -value),
            Expression::Binary {
                operator,
                left,
                right,
            } => {
                let (left, right) = self.operands(left, right)?;
                combine(left, right, |a, b| operator.apply(a, b))
            }
            Expression::Selector(selector) => self.latest(selector)?,
            Expression::OverTime {
                function,
                selector,
                range,
            } => {
                let now = self.now;
                self.select(selector, *range, |samples| {
                    over_time(*function, samples, now, *range)
                })?
            }
            Expression::Aggregate {
                aggregation,
                grouping,
                operand,
            } => self.aggregate(*aggregation, grouping, operand)?,
            Expression::ScalarMinMax {
                aggregation,
                operands,
            } => self.scalar_min_max(*aggregation, operands)?,
            Expression::HistogramQuantile { quantile, buckets } => {
                let quantile = self.number(quantile)?;
                let buckets = self.value(buckets)?;
                buckets.map_series(|series| histogram_quantiles(quantile, series))
            }
        };

        // Pays in advance for the step that consumes the value.
        self.charge(value.size(SERIES_WORK))?;
        Ok(value)
    }

    fn latest(&mut self, selector: &Selector) -> Result<Value, EvalError> {
        self.select(selector, self.look_back, |samples| {
            Some(samples.last()?.value)
        })
    }

    fn aggregate(
        &mut self,
        aggregation: Aggregation,
        grouping: &Grouping,
        operand: &Expression,
    ) -> Result<Value, EvalError> {
        let value = self.value(operand)?;
        self.charge(value.size(0) * grouping.labels.len())?;
        Ok(value.map_series(|series| aggregate(aggregation, grouping, series)))
    }

    fn scalar_min_max(
        &mut self,
        aggregation: Aggregation,
        operands: &[Expression],
    ) -> Result<Value, EvalError> {
        let mut numbers = Vec::new();
        for operand in operands {
            numbers.push(self.number(operand)?);
        }

        // `f64::max` ignores a NaN, which here hides a problem.
        if numbers.iter().any(|number| number.is_nan()) {
            return Ok(Value::Number(f64::NAN));
        }
        Ok(Value::Number(reduce(aggregation, numbers)))
    }

    /// Computes one value for each series that matches. `value_of` receives its samples in `range`,
    /// and returns `None` to skip a series with too few. Fails if no series remains.
    fn select(
        &mut self,
        selector: &Selector,
        range: Duration,
        value_of: impl Fn(&[Sample]) -> Option<f64>,
    ) -> Result<Value, EvalError> {
        let mut series = Vec::new();
        for (labels, samples) in self.samples.select(&selector.metric, self.now, range) {
            self.charge(SERIES_WORK)?;
            if !self.matches(selector, labels)? {
                continue;
            }

            let samples: Vec<Sample> = samples.copied().collect();
            self.charge(samples.len())?;
            if let Some(value) = value_of(&samples) {
                series.push((labels.clone(), value));
            }
        }

        if series.is_empty() {
            Err(EvalError::NoSeries(selector.metric.clone()))
        } else {
            Ok(Value::Series(series))
        }
    }

    fn matches(&mut self, selector: &Selector, labels: &Labels) -> Result<bool, EvalError> {
        for matcher in &selector.matchers {
            let text = labels.get(&matcher.label);
            self.charge(labels.bytes() + matcher.work(text))?;
            if !matcher.matches(text) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Value {
    /// Returns the bytes of all labels, plus `per_series` for each series.
    fn size(&self, per_series: usize) -> usize {
        match self {
            Self::Number(_) => 0,
            Self::Series(series) => series
                .iter()
                .map(|(labels, _)| per_series + labels.bytes())
                .sum(),
        }
    }

    fn map(mut self, change: impl Fn(f64) -> f64) -> Self {
        match &mut self {
            Self::Number(number) => *number = change(*number),
            Self::Series(series) => {
                for (_, value) in series {
                    *value = change(*value);
                }
            }
        }
        self
    }

    /// Transforms an instant vector, and leaves a scalar as it is.
    fn map_series(self, change: impl FnOnce(Vec<(Labels, f64)>) -> Vec<(Labels, f64)>) -> Self {
        match self {
            Self::Series(series) => Self::Series(change(series)),
            Self::Number(_) => self,
        }
    }
}

/// Returns whether the series of the result are peaks, which do not add up.
fn is_peak(expression: &Expression) -> bool {
    match expression {
        Expression::OverTime { function, .. } => *function == RangeFunction::Max,
        Expression::Negate(operand) => is_peak(operand),
        Expression::Binary { left, right, .. } => is_peak(left) || is_peak(right),
        _ => false,
    }
}

/// Two sets of series are combined where all labels are equal.
fn combine(left: Value, right: Value, operator: impl Fn(f64, f64) -> f64) -> Value {
    match (left, right) {
        (Value::Number(a), right) => right.map(|b| operator(a, b)),
        (left, Value::Number(b)) => left.map(|a| operator(a, b)),
        (Value::Series(left), Value::Series(right)) => {
            let right: BTreeMap<Labels, f64> = right.into_iter().collect();
            let pairs = left.into_iter().filter_map(|(labels, a)| {
                let value = operator(a, *right.get(&labels)?);
                Some((labels, value))
            });
            Value::Series(pairs.collect())
        }
    }
}

fn over_time(
    function: RangeFunction,
    samples: &[Sample],
    now: Duration,
    range: Duration,
) -> Option<f64> {
    let values = samples.iter().map(|sample| sample.value);
    match function {
        RangeFunction::Max => values.reduce(f64::max),
        RangeFunction::Min => values.reduce(f64::min),
        RangeFunction::Average if samples.is_empty() => None,
        RangeFunction::Average => Some(values.sum::<f64>() / samples.len() as f64),
        RangeFunction::Rate => Some(CounterGrowth::of(samples)?.rate()),
        RangeFunction::Increase => Some(CounterGrowth::of(samples)?.extrapolated(now, range)),
    }
}

/// The increase of a counter between its first and its last sample in a range.
struct CounterGrowth {
    first: Sample,
    last: Sample,
    increase: f64,
    /// Time between the two samples.
    seconds: f64,
    /// Mean time between consecutive samples, in seconds.
    interval: f64,
}

impl CounterGrowth {
    fn of(samples: &[Sample]) -> Option<Self> {
        let [first, .., last] = *samples else {
            return None;
        };

        // A smaller value than the one before is a counter reset.
        let lost_in_resets: f64 = samples
            .array_windows()
            .filter(|[before, after]| after.value < before.value)
            .map(|[before, _]| before.value)
            .sum();

        let seconds = to_seconds(last.at_millis - first.at_millis);
        Some(Self {
            first,
            last,
            increase: last.value - first.value + lost_in_resets,
            seconds,
            interval: seconds / (samples.len() - 1) as f64,
        })
    }

    fn rate(&self) -> f64 {
        self.increase / self.seconds
    }

    /// Extends the increase towards both ends of the range, as Prometheus does.
    fn extrapolated(&self, now: Duration, range: Duration) -> f64 {
        let end = to_seconds(millis(now));
        let start = end - range.as_secs_f64();
        let mut before = self.bridged(to_seconds(self.first.at_millis) - start);
        let after = self.bridged(end - to_seconds(self.last.at_millis));

        // A counter cannot have been negative.
        if self.increase > 0.0 && self.first.value >= 0.0 {
            let since_zero = self.seconds * self.first.value / self.increase;
            before = before.min(since_zero);
        }

        let added = before + after;
        self.increase * (self.seconds + added) / self.seconds
    }

    /// Returns the part of a gap without samples in which the series is assumed to exist.
    fn bridged(&self, gap: f64) -> f64 {
        if gap >= self.interval * EXTRAPOLATION_THRESHOLD {
            self.interval / 2.0
        } else {
            gap
        }
    }
}

fn to_seconds(millis: u64) -> f64 {
    millis as f64 / 1000.0
}

fn aggregate(
    aggregation: Aggregation,
    grouping: &Grouping,
    series: Vec<(Labels, f64)>,
) -> Vec<(Labels, f64)> {
    let mut groups: BTreeMap<Labels, Vec<f64>> = BTreeMap::new();
    for (labels, value) in series {
        let group = labels.filter(|name| grouping.keeps(name));
        groups.entry(group).or_default().push(value);
    }

    groups
        .into_iter()
        .map(|(labels, values)| (labels, reduce(aggregation, values)))
        .collect()
}

fn reduce(aggregation: Aggregation, values: Vec<f64>) -> f64 {
    let count = values.len() as f64;
    let values = values.into_iter();
    match aggregation {
        Aggregation::Sum => values.sum(),
        Aggregation::Average => values.sum::<f64>() / count,
        Aggregation::Count => count,
        Aggregation::Min => values.fold(f64::NAN, f64::min),
        Aggregation::Max => values.fold(f64::NAN, f64::max),
    }
}

/// A bucket of a cumulative histogram.
#[derive(Clone, Copy, Default)]
struct Bucket {
    upper_bound: f64,
    /// Number of observations that are not above the bound.
    count: f64,
}

/// One quantile for each histogram: series that differ in nothing but `le`.
fn histogram_quantiles(quantile: f64, series: Vec<(Labels, f64)>) -> Vec<(Labels, f64)> {
    let mut histograms: BTreeMap<Labels, Vec<Bucket>> = BTreeMap::new();
    for (labels, count) in series {
        if let Ok(upper_bound) = labels.get("le").parse::<f64>()
            && !upper_bound.is_nan()
        {
            let histogram = labels.filter(|name| name != "le");
            let buckets = histograms.entry(histogram).or_default();
            buckets.push(Bucket { upper_bound, count });
        }
    }

    histograms
        .into_iter()
        .map(|(labels, buckets)| (labels, bucket_quantile(quantile, buckets)))
        .collect()
}

/// Estimates a quantile, with the special cases of Prometheus' `histogram_quantile`.
fn bucket_quantile(quantile: f64, mut buckets: Vec<Bucket>) -> f64 {
    if quantile.is_nan() {
        return f64::NAN;
    }
    if !(0.0..=1.0).contains(&quantile) {
        // A quantile below 0 yields -Inf, and one above 1 yields +Inf.
        return f64::INFINITY.copysign(quantile);
    }

    // A histogram needs a finite bucket, the +Inf bucket, and at least one observation.
    normalize(&mut buckets);
    let [.., highest_finite, infinite_bucket] = *buckets else {
        return f64::NAN;
    };
    if infinite_bucket.upper_bound != f64::INFINITY || infinite_bucket.count == 0.0 {
        return f64::NAN;
    }

    // Counts are cumulative, so the +Inf bucket holds the number of all observations.
    let rank = quantile * infinite_bucket.count;
    let index = buckets.partition_point(|bucket| bucket.count < rank);
    if index >= buckets.len() - 1 {
        // The +Inf bucket has no upper bound to interpolate to.
        return highest_finite.upper_bound;
    }

    // Observations are assumed to be spread evenly in their bucket. The first one starts at zero.
    let bucket = buckets[index];
    let previous = match index {
        0 if bucket.upper_bound <= 0.0 => return bucket.upper_bound,
        0 => Bucket::default(),
        _ => buckets[index - 1],
    };
    let fraction = (rank - previous.count) / (bucket.count - previous.count);
    previous.upper_bound + (bucket.upper_bound - previous.upper_bound) * fraction
}

/// Sorts buckets, and makes their bounds unique and their counts monotonic.
fn normalize(buckets: &mut Vec<Bucket>) {
    buckets.sort_by(|a, b| a.upper_bound.total_cmp(&b.upper_bound));

    // One bound may be written in several ways, such as `1` and `1.0`.
    buckets.dedup_by(|next, kept| {
        let is_same = next.upper_bound == kept.upper_bound;
        if is_same {
            kept.count += next.count;
        }
        is_same
    });

    // Buckets that were not scraped at the same time may seem to shrink.
    let mut highest = buckets.first().map_or(f64::NAN, |bucket| bucket.count);
    for Bucket { count, .. } in buckets {
        if *count > highest + highest.abs() * BUCKET_TOLERANCE {
            highest = *count;
        }
        *count = highest;
    }
}
