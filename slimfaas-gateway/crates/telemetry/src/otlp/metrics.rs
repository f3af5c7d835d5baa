//! The metrics of `/metrics` as OTLP has them: cumulative, with the same names and labels.

use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value;
use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, Sum,
};
use prometheus::proto::{Metric as Series, MetricFamily, MetricType};

use super::text;

/// Metrics that are sent a second time, under the names of OpenTelemetry's semantic conventions.
const CONVENTIONS: &[(&str, &str, &str, MetricPart)] = &[
    ("http_request_duration_seconds", "http.server.request.duration", "s", MetricPart::Whole),
    ("http_requests_in_progress", "http.server.active_requests", "{request}", MetricPart::Whole),
    ("slimfaas_function_requests_total", "faas.invocations", "{invocation}", MetricPart::Whole),
    ("slimfaas_function_cold_start_duration_seconds", "faas.init_duration", "s", MetricPart::Whole),
    ("slimfaas_function_cold_start_duration_seconds", "faas.coldstarts", "{coldstart}", MetricPart::Count),
];

/// The part of a metric that is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MetricPart {
    Whole,
    /// The number of a histogram's observations.
    Count,
}

/// The times at which the counters were zero and at which they were read, in Unix nanoseconds.
#[derive(Clone, Copy)]
pub(super) struct Period {
    pub(super) started: u64,
    pub(super) read: u64,
}

pub(super) fn convert(families: &[MetricFamily], period: Period) -> Vec<Metric> {
    let own = families.iter().map(|family| metric(family, family.name(), "", MetricPart::Whole, period));
    let further = CONVENTIONS.iter().filter_map(|(source, name, unit, part)| {
        let family = families.iter().find(|family| family.name() == *source)?;
        Some(metric(family, name, unit, *part, period))
    });
    own.chain(further).collect()
}

pub(super) fn count(metrics: &[Metric]) -> u64 {
    let points = |metric: &Metric| match &metric.data {
        Some(Data::Sum(sum)) => sum.data_points.len(),
        Some(Data::Gauge(gauge)) => gauge.data_points.len(),
        Some(Data::Histogram(histogram)) => histogram.data_points.len(),
        _ => 0,
    };
    metrics.iter().map(|metric| points(metric) as u64).sum()
}

fn metric(family: &MetricFamily, name: &str, unit: &str, part: MetricPart, period: Period) -> Metric {
    let cumulative = AggregationTemporality::Cumulative.into();
    let series = family.get_metric();
    let sum = |value: fn(&Series) -> f64| Sum {
        data_points: series.iter().map(|series| point(series, value(series), period)).collect(),
        aggregation_temporality: cumulative,
        is_monotonic: true,
    };
    let data = match (family.get_field_type(), part) {
        (MetricType::HISTOGRAM, MetricPart::Count) => Data::Sum(sum(observations)),
        (MetricType::HISTOGRAM, MetricPart::Whole) => Data::Histogram(Histogram {
            data_points: series.iter().map(|series| histogram(series, period)).collect(),
            aggregation_temporality: cumulative,
        }),
        (MetricType::COUNTER, _) => Data::Sum(sum(|series| series.get_counter().get_value())),
        _ => Data::Gauge(Gauge {
            data_points: series.iter().map(|series| point(series, series.get_gauge().get_value(), period)).collect(),
        }),
    };
    Metric {
        name: name.to_owned(),
        description: family.help().to_owned(),
        unit: unit.to_owned(),
        data: Some(data),
        ..Metric::default()
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn observations(series: &Series) -> f64 {
    series.get_histogram().get_sample_count() as f64
}

fn point(series: &Series, value: f64, period: Period) -> NumberDataPoint {
    NumberDataPoint {
        attributes: labels(series),
        start_time_unix_nano: period.started,
        time_unix_nano: period.read,
        value: Some(Value::AsDouble(value)),
        ..NumberDataPoint::default()
    }
}

/// Converts Prometheus's cumulative buckets to OTLP's counts per bucket.
fn histogram(series: &Series, period: Period) -> HistogramDataPoint {
    let histogram = series.get_histogram();
    let count = histogram.get_sample_count();
    let buckets = histogram.get_bucket().iter().filter(|bucket| bucket.upper_bound().is_finite());
    let (mut explicit_bounds, mut bucket_counts, mut below) = (Vec::new(), Vec::new(), 0);
    for bucket in buckets {
        explicit_bounds.push(bucket.upper_bound());
        bucket_counts.push(bucket.cumulative_count().saturating_sub(below));
        below = bucket.cumulative_count();
    }
    bucket_counts.push(count.saturating_sub(below));
    HistogramDataPoint {
        attributes: labels(series),
        start_time_unix_nano: period.started,
        time_unix_nano: period.read,
        count,
        sum: Some(histogram.get_sample_sum()),
        bucket_counts,
        explicit_bounds,
        ..HistogramDataPoint::default()
    }
}

fn labels(series: &Series) -> Vec<KeyValue> {
    series.get_label().iter().map(|label| text(label.name(), label.value())).collect()
}
