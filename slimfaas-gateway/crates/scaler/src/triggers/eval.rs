//! Evaluates queries as Prometheus does, with these differences:
//!
//! - `rate` divides by the time between the first and the last sample, as SlimFaas (.NET) does.
//!   Prometheus divides by the whole range, which underestimates a new pod.
//! - A selector without series is an error: a missing value is never zero.
//! - The result is one number: the sum of the series, or their maximum under `max_over_time`.
//!
//! Work is counted in units of about one byte read, which take a few nanoseconds each.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::promql::{Aggregation, Expression, Grouping, Operator, Query, RangeFunction, Selector};
use super::samples::{Labels, Sample, Samples};

/// Smaller relative differences between the buckets of a histogram are rounding errors.
const BUCKET_TOLERANCE: f64 = 1e-12;

/// Maximum work of all triggers of a function in one round: several usual queries over 10,000
/// series.
pub(crate) const WORK_MAX: usize = 64 << 20;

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
#[derive(Clone, Debug, PartialEq)]
pub enum EvalError {
    /// The selector of this metric found no series with enough recent samples.
    NoSeries(String),
    /// Series exist, but an operator found no pairs with equal labels, or a histogram has no
    /// buckets.
    NoResult,
    /// The result is negative, infinite or not a number.
    Unusable(f64),
    /// The query needs more work, or more memory for intermediate results, than its budget allows.
    OverBudget,
}

impl fmt::Display for EvalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSeries(metric) => write!(
                f,
                "no series of `{metric}` matches and has enough recent samples"
            ),
            Self::NoResult => write!(
                f,
                "the result is empty: no series have equal labels, or a histogram has no `le`"
            ),
            Self::Unusable(value) => write!(
                f,
                "the result is {value}; expected a finite number that is not negative"
            ),
            Self::OverBudget => write!(
                f,
                "the evaluation budget is exceeded: use fewer series or simpler queries"
            ),
        }
    }
}

impl std::error::Error for EvalError {}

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
    evaluate_within(query, samples, now, look_back, &mut work)
}

/// Evaluates as [`evaluate`] does, and subtracts the work of parsing and evaluating from `work`.
pub(crate) fn evaluate_within(
    query: &Query,
    samples: &Samples,
    now: Duration,
    look_back: Duration,
    work: &mut usize,
) -> Result<f64, EvalError> {
    let mut evaluation = Evaluation {
        samples,
        now,
        look_back,
        work,
        held_bytes: 0,
    };
    evaluation.charge(query.work)?;
    let value = evaluation.number(&query.root)?;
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
pub fn evaluate_series(
    query: &Query,
    samples: &Samples,
    now: Duration,
    look_back: Duration,
) -> Result<Value, EvalError> {
    let mut work = WORK_MAX;
    Evaluation {
        samples,
        now,
        look_back,
        work: &mut work,
        held_bytes: 0,
    }
    .value(&query.root)
}

struct Evaluation<'a> {
    samples: &'a Samples,
    now: Duration,
    look_back: Duration,
    /// Remaining work.
    work: &'a mut usize,
    /// Size of the left operands that wait for their right ones.
    held_bytes: usize,
}

impl Evaluation<'_> {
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
        let (left, held_before) = (self.value(left)?, self.held_bytes);
        self.held_bytes += left.size(size_of::<(Labels, f64)>());
        if self.held_bytes > self.samples.limit() {
            return Err(EvalError::OverBudget);
        }
        let right = self.value(right)?;
        self.held_bytes = held_before;
        Ok((left, right))
    }

    fn number(&mut self, expression: &Expression) -> Result<f64, EvalError> {
        match self.value(expression)? {
            Value::Number(number) => Ok(number),
            Value::Series(series) => {
                let values = series.into_iter().map(|(_, value)| value);
                let combine = if is_peak(expression) {
                    f64::max
                } else {
                    |a, b| a + b
                };
                values.reduce(combine).ok_or(EvalError::NoResult)
            }
        }
    }

    fn value(&mut self, expression: &Expression) -> Result<Value, EvalError> {
        let now = self.now;
        let value = match expression {
            Expression::Number(number) => Value::Number(*number),
            Expression::Negate(of) => self.value(of)?.map(|value| -value),
            Expression::Binary {
                operator,
                left,
                right,
            } => {
                let (left, right) = self.operands(left, right)?;
                combine(left, right, |a, b| match operator {
                    Operator::Add => a + b,
                    Operator::Subtract => a - b,
                    Operator::Multiply => a * b,
                    Operator::Divide => a / b,
                })
            }
            Expression::Selector(selector) => self.select(selector, self.look_back, |samples| {
                Some(samples.last()?.value)
            })?,
            Expression::OverTime {
                function,
                selector,
                range,
            } => self.select(selector, *range, |samples| {
                over_time(*function, samples, now, *range)
            })?,
            Expression::Aggregate { by, grouping, of } => {
                let of = self.value(of)?;
                self.charge(of.size(0) * grouping.labels.len())?;
                match of {
                    Value::Series(series) => Value::Series(aggregate(*by, grouping, series)),
                    number @ Value::Number(_) => number,
                }
            }
            Expression::Extreme { is_max, of } => {
                let numbers = of
                    .iter()
                    .map(|of| self.number(of))
                    .collect::<Result<Vec<f64>, _>>()?;
                let combine = if *is_max { f64::max } else { f64::min };
                // `f64::max` ignores a NaN, which here hides a problem.
                let is_nan = numbers.iter().any(|number| number.is_nan());
                Value::Number(
                    numbers
                        .into_iter()
                        .reduce(combine)
                        .filter(|_| !is_nan)
                        .unwrap_or(f64::NAN),
                )
            }
            Expression::HistogramQuantile { quantile, buckets } => {
                let quantile = self.number(quantile)?;
                match self.value(buckets)? {
                    Value::Series(series) => Value::Series(histogram_quantiles(quantile, series)),
                    number @ Value::Number(_) => number,
                }
            }
        };
        // Pays in advance for the step that consumes the value.
        self.charge(value.size(SERIES_WORK))?;
        Ok(value)
    }

    /// One value for each series that matches and has enough samples in the range.
    fn select(
        &mut self,
        selector: &Selector,
        range: Duration,
        value: impl Fn(&[Sample]) -> Option<f64>,
    ) -> Result<Value, EvalError> {
        let (stored, mut series) = (self.samples, Vec::new());
        'series: for (labels, samples) in stored.select(&selector.metric, self.now, range) {
            self.charge(SERIES_WORK)?;
            for matcher in &selector.matchers {
                let text = labels.get(&matcher.label);
                self.charge(labels.bytes() + matcher.work(text))?;
                if !matcher.matches(text) {
                    continue 'series;
                }
            }
            let samples: Vec<Sample> = samples.copied().collect();
            self.charge(samples.len())?;
            series.extend(value(&samples).map(|value| (labels.clone(), value)));
        }
        if series.is_empty() {
            Err(EvalError::NoSeries(selector.metric.clone()))
        } else {
            Ok(Value::Series(series))
        }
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

    fn map(self, change: impl Fn(f64) -> f64) -> Self {
        match self {
            Self::Number(number) => Self::Number(change(number)),
            Self::Series(series) => Self::Series(
                series
                    .into_iter()
                    .map(|(labels, value)| (labels, change(value)))
                    .collect(),
            ),
        }
    }
}

/// Returns whether the series of the result are peaks, which do not add up.
fn is_peak(expression: &Expression) -> bool {
    match expression {
        Expression::OverTime { function, .. } => *function == RangeFunction::Max,
        Expression::Negate(of) => is_peak(of),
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
        RangeFunction::Rate => {
            let (growth, covered) = growth(samples)?;
            Some(growth / covered)
        }
        RangeFunction::Increase => {
            let (growth, covered) = growth(samples)?;
            Some(growth * (covered + extrapolated(samples, growth, covered, now, range)) / covered)
        }
    }
}

/// Returns a counter's increase between its first and last sample, and the seconds between them. A
/// smaller value than the one before is a counter reset.
fn growth(samples: &[Sample]) -> Option<(f64, f64)> {
    let [first, .., last] = samples else {
        return None;
    };
    let resets = samples
        .windows(2)
        .filter(|two| two[1].value < two[0].value)
        .map(|two| two[0].value);
    let growth = last.value - first.value + resets.sum::<f64>();
    Some((growth, (last.at_millis - first.at_millis) as f64 / 1000.0))
}

/// The seconds before the first and after the last sample for which Prometheus assumes the same
/// growth: up to the ends of the range if they are about one interval away, else half an interval;
/// but not to where the counter was negative.
fn extrapolated(
    samples: &[Sample],
    growth: f64,
    covered: f64,
    now: Duration,
    range: Duration,
) -> f64 {
    let [first, .., last] = samples else {
        return 0.0;
    };
    let interval = covered / (samples.len() - 1) as f64;
    let end = now.as_millis() as f64 / 1000.0;
    let limited = |gap: f64| {
        if gap >= interval * 1.1 {
            interval / 2.0
        } else {
            gap
        }
    };
    let before = limited(first.at_millis as f64 / 1000.0 - (end - range.as_secs_f64()));
    let since_zero = if growth > 0.0 && first.value >= 0.0 {
        covered * first.value / growth
    } else {
        before
    };
    before.min(since_zero) + limited(end - last.at_millis as f64 / 1000.0)
}

fn aggregate(
    by: Aggregation,
    grouping: &Grouping,
    series: Vec<(Labels, f64)>,
) -> Vec<(Labels, f64)> {
    let mut groups: BTreeMap<Labels, Vec<f64>> = BTreeMap::new();
    for (labels, value) in series {
        let group = labels
            .filter(|name| grouping.labels.iter().any(|label| label == name) != grouping.without);
        groups.entry(group).or_default().push(value);
    }
    let combine = |values: Vec<f64>| {
        let count = values.len() as f64;
        let values = values.into_iter();
        match by {
            Aggregation::Sum => values.sum(),
            Aggregation::Average => values.sum::<f64>() / count,
            Aggregation::Count => count,
            Aggregation::Min => values.fold(f64::NAN, f64::min),
            Aggregation::Max => values.fold(f64::NAN, f64::max),
        }
    };
    groups
        .into_iter()
        .map(|(labels, values)| (labels, combine(values)))
        .collect()
}

/// One quantile for each histogram: series that differ in nothing but `le`.
fn histogram_quantiles(quantile: f64, series: Vec<(Labels, f64)>) -> Vec<(Labels, f64)> {
    let mut histograms: BTreeMap<Labels, Vec<(f64, f64)>> = BTreeMap::new();
    for (labels, count) in series {
        if let Ok(bound) = labels.get("le").parse::<f64>()
            && !bound.is_nan()
        {
            histograms
                .entry(labels.filter(|name| name != "le"))
                .or_default()
                .push((bound, count));
        }
    }
    histograms
        .into_iter()
        .map(|(labels, buckets)| (labels, bucket_quantile(quantile, buckets)))
        .collect()
}

/// Interpolates within the bucket of the quantile. `buckets`: upper bounds, and how many
/// observations are not above.
fn bucket_quantile(quantile: f64, mut buckets: Vec<(f64, f64)>) -> f64 {
    if quantile.is_nan() || !(0.0..=1.0).contains(&quantile) {
        return if quantile < 0.0 {
            f64::NEG_INFINITY
        } else {
            quantile * f64::INFINITY
        };
    }
    buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
    // The same bound, written differently.
    buckets.dedup_by(|next, kept| {
        let is_same = next.0 == kept.0;
        if is_same {
            kept.1 += next.1;
        }
        is_same
    });
    // Buckets that were not scraped at the same time may seem to shrink.
    let mut highest = buckets.first().map_or(f64::NAN, |(_, count)| *count);
    for (_, count) in &mut buckets {
        if *count > highest + highest.abs() * BUCKET_TOLERANCE {
            highest = *count;
        }
        *count = highest;
    }
    let [.., second_last, (f64::INFINITY, observations)] = *buckets else {
        return f64::NAN;
    };
    if observations == 0.0 {
        return f64::NAN;
    }
    let rank = quantile * observations;
    let index = buckets.partition_point(|(_, count)| *count < rank);
    if index >= buckets.len() - 1 {
        return second_last.0;
    }
    let (end, count) = buckets[index];
    let (start, below) = match index.checked_sub(1) {
        Some(previous) => buckets[previous],
        None if end <= 0.0 => return end,
        None => (0.0, 0.0),
    };
    start + (end - start) * ((rank - below) / (count - below))
}
