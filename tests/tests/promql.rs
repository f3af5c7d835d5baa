//! Compares the evaluator of scaling triggers with Prometheus' own engine (`cargo xtask tools`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::{Value as Json, json};
use slimfaas_scaler::triggers::eval::{self, Value};
use slimfaas_scaler::triggers::promql;
use slimfaas_scaler::triggers::samples::{Labels, MetricValue, Samples};
use slimfaas_tests::{require, tools};

const SUITE: &str = "promql";
const ROUNDS: u32 = 400;
/// Expressions per round, all evaluated on the same series.
const EXPRESSIONS: usize = 40;
/// Minimum number of expressions whose selectors must find series.
const COMPARED_MIN: usize = 10_000;
const TOLERANCE: f64 = 1e-9;

const NOW_SECS: u64 = 1_000_000;
const WINDOW_SECS: u64 = 600;

#[derive(Clone, Debug)]
struct Series {
    metric: &'static str,
    labels: BTreeMap<&'static str, &'static str>,
    /// Seconds before now and values, the oldest first.
    samples: Vec<(u64, f64)>,
}

/// Generates series for which Prometheus' extrapolation cancels out, so that `rate` must agree:
/// regular samples that fill the window, and counters that never come near zero.
fn regular_series(interval: u64) -> impl Strategy<Value = Series> {
    let count = (WINDOW_SECS / interval) as usize;
    let bound = select(vec!["0.1", "0.5", "1", "1.0", "5", "+Inf"]);
    let steps = vec(0.0..100.0, count);
    let labels = (
        select(vec!["a", "b", "c"]),
        select(vec!["200", "404", "500", ""]),
        bound,
    );
    (
        select(vec!["requests", "load", "seconds_bucket"]),
        labels,
        0..interval,
        steps,
        0..count,
    )
        .prop_map(move |(metric, (pod, code, bound), phase, steps, reset)| {
            let mut labels = BTreeMap::from([("pod", pod), ("code", code)]);
            if metric == "seconds_bucket" {
                labels.insert("le", bound);
            }
            labels.retain(|_, value| !value.is_empty());
            let mut sum = 1e6;
            let value = |(index, step): (usize, f64)| {
                if metric == "load" {
                    return step;
                }
                sum += step;
                if index == reset && metric == "requests" {
                    sum = 9e5;
                }
                sum
            };
            let values = steps.into_iter().enumerate().map(value);
            let ages = (0..count as u64)
                .rev()
                .map(|index| index * interval + phase);
            Series {
                metric,
                labels,
                samples: ages.zip(values).collect(),
            }
        })
}

/// Generates series with gaps, as from a new pod or missed scrapes.
fn irregular_series() -> impl Strategy<Value = Series> {
    let samples = vec((0..WINDOW_SECS, 0.0..100.0), 1..20);
    (select(vec!["a", "b", "c"]), samples).prop_map(|(pod, samples)| {
        let samples: BTreeMap<u64, f64> = samples.into_iter().collect();
        Series {
            metric: "errors",
            labels: BTreeMap::from([("pod", pod)]),
            samples: samples.into_iter().rev().collect(),
        }
    })
}

fn expression(interval: u64) -> impl Strategy<Value = String> {
    let matchers = select(vec![
        "",
        "{}",
        r#"{pod="a"}"#,
        r#"{pod!="a"}"#,
        r#"{code=~"2..|404"}"#,
        r#"{code!~"5.*",pod=~'a|b',}"#,
        r#"{code=""}"#,
        "{code!=``}",
    ]);
    let range = (4 * interval..WINDOW_SECS - 2 * interval)
        .prop_map(|secs| format!("{}m{}s", secs / 60, secs % 60));
    let range = range.prop_map(|text| {
        text.trim_start_matches("0m")
            .trim_end_matches("m0s")
            .to_owned()
            + ""
    });
    let range = range.prop_map(|text| {
        if text.ends_with('s') {
            text
        } else {
            text + "m"
        }
    });
    let instant = (
        select(vec!["requests", "load", "errors", "seconds_bucket"]),
        matchers.clone(),
    )
        .prop_map(|(metric, matchers)| format!("{metric}{matchers}"));
    let over_time = (
        select(vec![
            "rate(requests",
            "rate(seconds_bucket",
            "increase(requests",
            "increase(errors",
            "max_over_time(load",
            "min_over_time(errors",
            "avg_over_time(load",
        ]),
        matchers,
        range,
    )
        .prop_map(|(call, matchers, range)| format!("{call}{matchers}[{range}])"));
    let leaf = prop_oneof![1 => instant, 3 => over_time];
    let number = select(vec!["2", "0.5", "1e3", "(3 - 1)", "-4", "7 / 2 * 3"]);
    leaf.prop_recursive(4, 16, 2, move |inner| {
        let grouping = select(vec![
            "",
            "by (pod)",
            "by ()",
            "without (pod)",
            "by (le, code)",
            "without(code,le)",
        ]);
        let by = select(vec!["sum", "min", "max", "avg", "count"]);
        let operator = select(vec!["+", "-", "*", "/"]);
        let quantile = select(vec!["0", "0.5", "0.95", "1", "1.5", "-1"]);
        prop_oneof![
            (by.clone(), grouping.clone(), inner.clone())
                .prop_map(|(by, group, of)| format!("{by} {group} ({of})")),
            (by, grouping, inner.clone()).prop_map(|(by, group, of)| format!("{by}({of}) {group}")),
            (inner.clone(), operator.clone(), inner.clone())
                .prop_map(|(a, sign, b)| format!("{a} {sign} {b}")),
            (inner.clone(), operator.clone(), number.clone())
                .prop_map(|(a, sign, b)| format!("({a}) {sign} {b}")),
            (number.clone(), operator, inner.clone())
                .prop_map(|(a, sign, b)| format!("{a} {sign} {b}")),
            inner.clone().prop_map(|of| format!("-({of})")),
            (quantile, inner)
                .prop_map(|(quantile, of)| format!("histogram_quantile({quantile}, {of})")),
        ]
    })
}

/// The `promqlcheck` process, which answers each input line with one output line.
struct Prometheus {
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Prometheus {
    fn evaluate(&mut self, case: &Json) -> Result<Vec<Json>> {
        writeln!(self.input, "{case}")?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        serde_json::from_str(&line).with_context(|| format!("unexpected answer: {line:?}"))
    }
}

type Results = BTreeMap<BTreeMap<String, String>, f64>;

fn prometheus_results(answer: &Json) -> Result<Results> {
    anyhow::ensure!(answer["error"].is_null(), "{answer}");
    let series = answer["series"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|series| {
            let mut labels: BTreeMap<String, String> =
                serde_json::from_value(series["labels"].clone())?;
            labels.remove("__name__");
            Ok((
                labels,
                series["value"].as_str().context("no value")?.parse()?,
            ))
        });
    series.collect()
}

fn own_results(value: Value) -> Results {
    let map = |labels: &Labels| {
        labels
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    };
    match value {
        Value::Number(number) => Results::from([(BTreeMap::new(), number)]),
        Value::Series(series) => series
            .iter()
            .map(|(labels, value)| (map(labels), *value))
            .collect(),
    }
}

fn is_equal(own: &Results, other: &Results) -> bool {
    let is_close = |a: f64, b: f64| {
        a == b || a.is_nan() && b.is_nan() || (a - b).abs() <= TOLERANCE * a.abs().max(1.0)
    };
    own.len() == other.len()
        && own
            .iter()
            .all(|(labels, a)| other.get(labels).is_some_and(|b| is_close(*a, *b)))
}

#[test]
fn evaluates_like_prometheus() -> Result<()> {
    let binary = match tools::find("promqlcheck") {
        Ok(path) => path,
        Err(missing) => {
            require::skip_or_fail(SUITE, "evaluates_like_prometheus", missing);
            return Ok(());
        }
    };
    let mut child = Command::new(binary)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let (input, output) = (
        child.stdin.take().context("no input")?,
        child.stdout.take().context("no output")?,
    );
    let prometheus = RefCell::new(Prometheus {
        input,
        output: BufReader::new(output),
    });
    let compared = RefCell::new(0);

    let cases = select(vec![5_u64, 10, 15]).prop_flat_map(|interval| {
        let series = (
            vec(regular_series(interval), 5..40),
            vec(irregular_series(), 1..4),
        );
        (
            Just(interval),
            series,
            vec(expression(interval), EXPRESSIONS),
        )
    });
    let config = Config {
        cases: ROUNDS,
        failure_persistence: None,
        ..Config::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let result = runner.run(&cases, |(interval, (regular, irregular), expressions)| {
        let mut series: BTreeMap<_, _> = BTreeMap::new();
        for one in regular.into_iter().chain(irregular) {
            series
                .entry((one.metric, one.labels))
                .or_insert(one.samples);
        }
        let look_back = Duration::from_secs(3 * interval);
        let answers = prometheus
            .borrow_mut()
            .evaluate(&as_json(&series, look_back, &expressions));
        let answers = answers.map_err(|error| TestCaseError::fail(format!("{error:#}")))?;
        let samples = record(&series);
        for (expression, answer) in expressions.iter().zip(answers) {
            let query = promql::parse(expression)
                .map_err(|error| TestCaseError::fail(format!("{expression}: {error}")))?;
            let now = Duration::from_secs(NOW_SECS);
            let mut work = eval::WORK_MAX;
            let evaluation = eval::Evaluation::new(&samples, now, look_back, &mut work);
            let Ok(value) = evaluation.series(&query) else {
                continue;
            };
            let own = own_results(value);
            let other = prometheus_results(&answer);
            let other =
                other.map_err(|error| TestCaseError::fail(format!("{expression}: {error:#}")))?;
            prop_assert!(
                is_equal(&own, &other),
                "{expression}:\n{own:?}\nPrometheus:\n{other:?}"
            );
            *compared.borrow_mut() += 1;
        }
        Ok(())
    });
    // The process exits when its input is closed.
    drop(prometheus);
    child.wait()?;
    result.map_err(|error| anyhow::anyhow!("{error}"))?;
    let compared = compared.into_inner();
    assert!(
        compared >= COMPARED_MIN,
        "only {compared} expressions were compared"
    );
    Ok(())
}

type SeriesMap = BTreeMap<(&'static str, BTreeMap<&'static str, &'static str>), Vec<(u64, f64)>>;

fn as_json(series: &SeriesMap, look_back: Duration, expressions: &[String]) -> Json {
    let series = series.iter().map(|((metric, labels), samples)| {
        let mut labels = labels.clone();
        labels.insert("__name__", metric);
        let sample =
            |(age, value): &(u64, f64)| json!({"time_ms": (NOW_SECS - age) * 1000, "value": value});
        json!({"labels": labels, "samples": samples.iter().map(sample).collect::<Vec<_>>()})
    });
    let series: Vec<Json> = series.collect();
    let look_back = look_back.as_millis() as u64;
    json!({"time_ms": NOW_SECS * 1000, "look_back_ms": look_back, "series": series, "expressions": expressions})
}

fn record(series: &SeriesMap) -> Samples {
    let mut by_time: BTreeMap<u64, Vec<MetricValue>> = BTreeMap::new();
    for ((metric, labels), samples) in series {
        let labels = Labels::new(labels).expect("the labels are valid");
        for (age, value) in samples {
            let reading = MetricValue {
                metric: (*metric).to_owned(),
                labels: labels.clone(),
                value: *value,
            };
            by_time.entry(NOW_SECS - age).or_default().push(reading);
        }
    }
    let mut all = Samples::new(Duration::from_secs(WINDOW_SECS));
    for (at, readings) in by_time {
        all.record(Duration::from_secs(at), None, readings)
            .expect("there is space");
    }
    all
}
