//! The metrics of many functions, through the SDK and its Prometheus exporter.

use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_proxy::TrafficStats;
use slimfaas_registry::{FunctionReport, Registry};
use slimfaas_telemetry::metrics::Metrics;

const CALL_DURATION: Duration = Duration::from_millis(2);

fn id(number: usize) -> FunctionId {
    FunctionId::new("default", &format!("f{number}"))
}

/// Creates `count` functions, and calls the first `used` of them with a cold start and with these
/// statuses.
fn setup(memory: u64, count: usize, used: usize, statuses: &[u16]) -> (Arc<Registry>, Metrics) {
    let registry = Registry::new("default");
    for number in 0..count {
        registry.put(FunctionReport::deployment(id(number)));
    }

    let functions = Arc::clone(&registry);
    let metrics = Metrics::new(Some(memory), move |id| {
        functions.view().function(id).is_some()
    });
    let stats = TrafficStats::register(&metrics.instruments(), &registry);
    slimfaas_registry::metrics::register(&metrics.instruments(), &registry);

    let view = registry.view();
    for number in 0..used {
        let function = view.function(&id(number)).expect("it was created");
        function.live.calls.note_call(Tick(1));
        let receipt = function.live.start.receipt(clock::now(), clock::now());
        stats.started_cold(function, &receipt);

        for status in statuses {
            stats.record_request(Some(function), &http::Method::GET, *status, CALL_DURATION);
        }
    }
    (registry, metrics)
}

fn count_series(text: &str, name: &str) -> usize {
    text.lines()
        .filter(|line| line.starts_with(&format!("{name}{{")))
        .count()
}

#[test]
fn used_functions_have_all_their_series_and_others_none() {
    let (_registry, metrics) = setup(512 << 20, 10_000, 3_000, &[101, 200, 302, 404, 503]);
    let text = metrics.render();

    assert!(text.contains("\nslimfaas_functions 10000\n"));
    assert!(!text.contains("overflow"));
    assert_eq!(
        count_series(&text, "slimfaas_function_requests_total"),
        5 * 3_000
    );
    for name in [
        "slimfaas_function_request_duration_seconds_count",
        "slimfaas_function_cold_start_duration_seconds_count",
        "slimfaas_autoscaler_ready_replicas",
    ] {
        assert_eq!(count_series(&text, name), 3_000, "{name}");
    }
}

#[test]
fn series_of_calls_start_at_zero_up_to_a_limit() {
    let limit = slimfaas_registry::metrics::ZERO_SERIES_FUNCTIONS_MAX;
    for (functions, expected) in [(limit, limit), (limit + 1, 0)] {
        let (_registry, metrics) = setup(512 << 20, functions, 0, &[]);
        let text = metrics.render();

        for (name, per_function) in [
            ("slimfaas_function_requests_total", 5),
            ("slimfaas_function_request_duration_seconds_count", 1),
            ("slimfaas_function_cold_start_duration_seconds_count", 1),
        ] {
            assert_eq!(count_series(&text, name), per_function * expected, "{name}");
        }
    }
}

fn count_series_of(metrics: &Metrics, function: &str) -> usize {
    let label = format!("function=\"{function}\"");
    metrics.render().matches(&label).count()
}

#[test]
fn series_end_with_their_function() {
    let (registry, metrics) = setup(512 << 20, 2, 2, &[200]);
    let before = count_series_of(&metrics, "f0");
    assert!(before > 0);

    registry.remove(&id(0));

    assert_eq!(count_series_of(&metrics, "f0"), 0);
    assert_eq!(count_series_of(&metrics, "f1"), before);
}

#[test]
fn series_beyond_the_cardinality_limit_are_summed_up() {
    let (_registry, metrics) = setup(64 << 20, 3_600, 3_600, &[200]);
    let text = metrics.render();
    let name = "slimfaas_function_request_duration_seconds_count";
    assert_eq!(count_series(&text, name), 3_501);
    assert!(text.contains(&format!("{name}{{otel_metric_overflow=\"true\"}} 100\n")));
}
