//! Fixed cases and properties. `tests/tests/promql.rs` compares the evaluator with Prometheus.

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::prelude::*;
use slimfaas_model::spec::{MetricType, PolicyKind, ScaleBehavior, ScalePolicy, ScaleSpec};

use super::eval::{EvalError, evaluate};
use super::policy::{ScaleHistory, TriggerReading, replicas_by_triggers};
use super::promql::{parse, replace_placeholders};
use super::samples::{
    LINE_BYTES_MAX, Labels, MetricValue, RESPONSE_BYTES_MAX, SERIES_MAX, Samples, SamplesFull,
    ScrapeError, ScrapeParser,
};

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Checks that `query` is rejected with an error that contains `expected`.
#[track_caller]
fn check_rejected(query: &str, expected: &str) {
    let error = parse(query).expect_err(query).to_string();
    assert!(error.contains(expected), "{query}: {error}");
}

#[test]
fn names_what_is_not_supported_and_where() {
    check_rejected(
        "",
        "column 1: expected a number, a selector or a function, found the end of the query",
    );
    check_rejected("sum(x) > 5", "column 8: comparisons are not supported");
    check_rejected("x offset 5m", "column 3: `offset` is not supported");
    check_rejected(
        "rate(x[5m] offset 5m)",
        "column 12: `offset` is not supported",
    );
    check_rejected("x @ 5", "column 3: the modifier `@`");
    check_rejected("x or y", "column 3: `or`");
    check_rejected("x * on (pod) y", "column 5: `on`");
    check_rejected("x / ignoring (pod) y", "`ignoring`");
    check_rejected("2 ^ x", "column 3: the operator `^`");

    check_rejected("max_over_time(x[5m:1m])", "column 19: subqueries");
    check_rejected(
        "rate(sum(x)[5m])",
        "column 9: expected a selector with a range",
    );
    check_rejected(
        "x[5m]",
        "column 2: a range is supported only after a selector in a call",
    );

    check_rejected(
        "topk(3, x)",
        "column 1: the function `topk` is not supported; supported are rate, ",
    );
    check_rejected(
        "{__name__='x'}",
        "column 1: a selector needs the name of a metric",
    );
    check_rejected("x{__name__='x'}", "column 3: the label `__name__`");

    check_rejected(
        "rate(x)",
        "column 7: expected a range, like [5m], found `)`",
    );
    check_rejected("rate(x[5])", "column 8: expected a duration");
    check_rejected("rate(x[1m1h])", "column 8: expected a duration");
    check_rejected("rate(x[0s])", "column 8: a range is longer than 0");
    check_rejected(
        "rate(x[99999999999999999999d])",
        "column 8: expected a duration",
    );

    check_rejected("sum(5)", "column 1: an aggregation needs series");
    check_rejected("sum(x, y)", "column 1: only min and max");
    check_rejected(
        "histogram_quantile(x, y)",
        "the first argument of histogram_quantile is a number",
    );

    check_rejected("0x1f", "column 1: `0x1f` is not a decimal number");
    check_rejected(
        "é",
        "column 1: expected a number, a selector or a function, found `é`",
    );
    check_rejected("x{a='é', b=5}", "column 12: expected a text in quotes");
    check_rejected(
        r#"x{a="\d"}"#,
        r"column 6: unsupported escape; write a backslash as \\",
    );
    check_rejected("x{a='b}", "column 5: the text has no closing quote");

    check_rejected(
        "x{a=~'(b'}",
        "column 6: invalid regular expression: unclosed group",
    );
    check_rejected("x{a=~'b)|(c'}", "column 6: invalid regular expression");
    check_rejected(
        "x{a=~'((\\\\w{50}){50}){50}'}",
        "column 6: invalid regular expression: the query's regular",
    );
    check_rejected(
        &"x{a=~'b{500}'} + ".repeat(9),
        "regular expressions are too large",
    );
    check_rejected("x{a=~'(?iu).'}", "the flags u and x");

    check_rejected("(x", "column 3: expected `)`, found the end of the query");
    check_rejected("x)", "column 2: expected an operator, found `)`");
}

/// Nests `part` far beyond the limits, and then as deeply as they allow.
fn check_nesting(part: &str) {
    check_rejected(&part.repeat(1_000_000), "the query is too long");
    check_rejected(&part.repeat(200), "values, operators, calls and labels");

    for depth in 20..130 {
        let closing = ")".repeat(part.matches('(').count() * depth);
        if let Ok(query) = parse(&format!("{}x{closing}", part.repeat(depth))) {
            evaluate(&query, &Samples::new(secs(1)), secs(9), secs(9)).unwrap_err();
        }
    }
}

#[test]
fn long_queries_do_not_exhaust_the_stack() {
    let parts = [
        "(",
        "-",
        "+",
        "sum(",
        "1+",
        "1-(",
        "min(1,",
        "histogram_quantile(",
    ];

    for part in parts {
        let small_stack = std::thread::Builder::new().stack_size(1 << 20);
        let thread = small_stack.spawn(move || check_nesting(part)).unwrap();
        thread.join().unwrap();
    }
}

/// Returns the metrics that each pod serves at second `at`.
fn pod_metrics(at: u64) -> Vec<MetricValue> {
    let text = format!(
        "pending{{queue=\"x\"}} {at}\ncalls_total {}\nidle 0\nbroken NaN\n\
         latency_bucket{{le=\"1\"}} {at}\nlatency_bucket{{le=\"+Inf\"}} {}\n",
        at * 3,
        at * 2
    );
    let names = ["pending", "calls_total", "latency_bucket", "idle", "broken"];
    let wanted = names.map(str::to_owned).into();

    let parser = ScrapeParser::new(&wanted).push(text.as_bytes()).unwrap();
    parser.finish().unwrap()
}

/// Two pods, scraped every 5 seconds until second 100. Pod b is 20 seconds old.
fn samples() -> Samples {
    let mut samples = Samples::new(secs(60));
    for at in (5_u64..=100).step_by(5) {
        let values = pod_metrics(at);
        samples.record(secs(at), Some("a"), values.clone()).unwrap();
        if at >= 80 {
            samples.record(secs(at), Some("b"), values).unwrap();
        }
    }
    samples
}

#[track_caller]
fn check_result(query: &str, expected: Result<f64, EvalError>) {
    let result = evaluate(&parse(query).unwrap(), &samples(), secs(100), secs(15));
    // NaN is not equal to itself.
    assert_eq!(format!("{result:?}"), format!("{expected:?}"), "{query}");
}

#[test]
fn results_are_one_number() {
    check_result("pending", Ok(200.0));
    check_result("pending{instance=\"a\"}", Ok(100.0));
    check_result("pending / 2 - 1 - 1", Ok(96.0));
    check_result("2 + 3 * 4", Ok(14.0));
    check_result("max_over_time(pending[30s])", Ok(100.0));
    check_result("max_over_time(pending[30s]) / 2", Ok(50.0));
    check_result("sum(max_over_time(pending[30s]))", Ok(200.0));
    check_result("min(sum(pending), 150, 170)", Ok(150.0));
    check_result("max(sum(pending), 150)", Ok(200.0));
    check_result("min(pending)", Ok(100.0));
    check_result("count by (queue) (pending)", Ok(2.0));
    check_result(
        "histogram_quantile(0.25, sum by (le) (rate(latency_bucket[1m])))",
        Ok(0.5),
    );
    // A new pod counts with its real rate, not with a third of it.
    check_result("rate(calls_total[1m])", Ok(6.0));
}

fn missing(metric: &str) -> Result<f64, EvalError> {
    Err(EvalError::NoSeries(metric.to_owned()))
}

#[test]
fn missing_and_unusable_values_are_errors() {
    check_result("unknown", missing("unknown"));
    check_result("sum(pending) + sum(unknown)", missing("unknown"));
    check_result("pending{queue!='x'}", missing("pending"));
    check_result("rate(calls_total[4s])", missing("calls_total"));

    check_result("pending + calls_total", Err(EvalError::NoResult));
    check_result("histogram_quantile(0.5, pending)", Err(EvalError::NoResult));

    check_result("-pending", Err(EvalError::Unusable(-200.0)));
    check_result("pending / 0", Err(EvalError::Unusable(f64::INFINITY)));
    check_result("sum(idle) / sum(idle)", Err(EvalError::Unusable(f64::NAN)));
    check_result("min(5, sum(broken))", Err(EvalError::Unusable(f64::NAN)));
    check_result("max(sum(broken), 5)", Err(EvalError::Unusable(f64::NAN)));

    let query = parse("pending").unwrap();
    assert_eq!(evaluate(&query, &samples(), secs(114), secs(15)), Ok(200.0));
    assert_eq!(
        evaluate(&query, &samples(), secs(115), secs(15)),
        missing("pending")
    );
}

#[test]
fn placeholders_become_the_function() {
    let query =
        "sum(slimfaas_function_queue_ready_items{function=\"${app}\",namespace=\"${namespace}\"})";
    let expected =
        "sum(slimfaas_function_queue_ready_items{function=\"resize\",namespace=\"default\"})";
    assert_eq!(replace_placeholders(query, "resize", "default"), expected);
}

fn scrape(text: &[u8]) -> Result<Vec<MetricValue>, ScrapeError> {
    let wanted = BTreeSet::from(["x".to_owned()]);
    ScrapeParser::new(&wanted).push(text)?.finish()
}

#[track_caller]
fn check_line(text: &str, labels: &[(&str, &str)], value: f64) {
    let expected = MetricValue {
        metric: "x".into(),
        labels: Labels::new(labels.iter().copied()).unwrap(),
        value,
    };
    assert_eq!(scrape(text.as_bytes()), Ok(vec![expected]), "{text}");
}

#[test]
fn reads_the_text_format() {
    check_line("x 1", &[], 1.0);
    check_line(
        "# HELP x A text.\n# TYPE x gauge\n\n x  +Inf 1700000000000 \r\n",
        &[],
        f64::INFINITY,
    );
    check_line("x{} 1e3\n", &[], 1000.0);
    check_line(
        "x { b = \"2\" , a=\"1\", } -.5\n",
        &[("a", "1"), ("b", "2")],
        -0.5,
    );

    check_line(
        "x{a=\"\\\\ \\n \\\" \\d } é\",c=\"\"}2",
        &[("a", "\\ \n \" \\d } é")],
        2.0,
    );

    check_line(
        "x{le=\"1\"} 2 # {trace_id=\"a b\"} 0.67 1.5\n# EOF\n",
        &[("le", "1")],
        2.0,
    );
    check_line(
        "other{broken 5\nxy 3\nx 1\n\"x\" 4\n{\"x\"} 4\n\u{fffd} 1",
        &[],
        1.0,
    );
}

#[test]
fn drops_a_malformed_response_as_a_whole() {
    let cases = [
        ("x", "the value is not a number"),
        ("x 1,5", "the value is not a number"),
        ("x 1 now", "the timestamp is not a number"),
        ("x 1 2 3", "text follows the timestamp"),
        ("x{a=\"1\" 1", "a label is not followed by `,` or `}`"),
        ("x{a=\"1", "the value of a label has no closing quote"),
        ("x{a=1} 1", "the value of a label has no opening quote"),
        ("x{a} 1", "a label has no `=`"),
        ("x{,} 1", "a label has no `=`"),
        ("x{1a=\"1\"} 1", "the name of a label is invalid"),
        (
            "x{a=\"1\",a=\"2\"} 1",
            "a label occurs twice or contains a NUL character",
        ),
        (
            "x{a=\"\0\"} 1",
            "a label occurs twice or contains a NUL character",
        ),
    ];
    for (line, problem) in cases {
        let error = scrape(format!("x 1\n{line}\nx 2\n").as_bytes()).unwrap_err();
        assert_eq!(error.to_string(), format!("line 2: {problem}"), "{line}");
    }

    let error = scrape(b"x{a=\"\xff\"} 1").unwrap_err();
    assert_eq!(error.to_string(), "line 1: is not UTF-8");
}

fn scrape_series(count: usize) -> Result<Vec<MetricValue>, ScrapeError> {
    let lines = (0..count).map(|index| format!("x{{a=\"{index}\"}} 1\n"));
    scrape(lines.collect::<String>().as_bytes())
}

#[test]
fn responses_are_limited() {
    let longest = format!("#{}", "-".repeat(LINE_BYTES_MAX - 1));
    assert_eq!(scrape(longest.as_bytes()), Ok(vec![]));

    let unterminated = scrape(format!("{longest}-").as_bytes());
    assert_eq!(unterminated, Err(ScrapeError::LineTooLong(1)));
    let terminated = scrape(format!("\n{longest}-\n").as_bytes());
    assert_eq!(terminated, Err(ScrapeError::LineTooLong(2)));

    assert_eq!(scrape_series(SERIES_MAX).unwrap().len(), SERIES_MAX);
    assert_eq!(
        scrape_series(SERIES_MAX + 1),
        Err(ScrapeError::TooManySeries)
    );

    let wanted = BTreeSet::new();
    let mut parser = ScrapeParser::new(&wanted);
    for _ in 0..RESPONSE_BYTES_MAX / 1024 {
        parser = parser.push(&[b'\n'; 1024]).unwrap();
    }
    assert_eq!(
        parser.push(b"\n").unwrap_err(),
        ScrapeError::ResponseTooLarge
    );
}

/// Returns a value of the metric `x` with one label.
fn labelled(name: &str, value: &str) -> MetricValue {
    MetricValue {
        metric: "x".into(),
        labels: Labels::new([(name, value)]).unwrap(),
        value: 1.0,
    }
}

/// Returns the largest response, with series that no other round has.
fn readings(round: u64) -> Vec<MetricValue> {
    (0..SERIES_MAX)
        .map(|index| labelled("id", &format!("{round} {index}")))
        .collect()
}

#[test]
fn stored_samples_are_limited_and_expire() {
    let mut samples = Samples::new(secs(60));

    // A pod that invents series with each scrape.
    let full = (1..100)
        .find(|round| samples.record(secs(*round), None, readings(*round)) == Err(SamplesFull))
        .unwrap();
    assert!(full > 2, "full after {full} scrapes");

    let count = parse("count(x)").unwrap();
    let stored = (full - 1) as f64 * SERIES_MAX as f64;
    assert_eq!(evaluate(&count, &samples, secs(full), secs(60)), Ok(stored));

    samples.record(secs(full + 100), None, readings(0)).unwrap();
    assert_eq!(
        evaluate(&count, &samples, secs(full + 100), secs(60)),
        Ok(SERIES_MAX as f64)
    );
}

#[test]
fn evaluation_is_limited_in_work_and_memory() {
    let mut samples = Samples::new(secs(60));
    samples.set_limit(200_000);
    let line = format!("x{{a=\"é{}\"}} 1", "b".repeat(60_000));
    samples
        .record(secs(1), None, scrape(line.as_bytes()).unwrap())
        .unwrap();

    for (query, expected) in [
        ("x + x + x + x + x", Ok(5.0)),
        ("x + (x + (x + (x + x)))", Err(EvalError::OverBudget)),
        ("x{a=~'é.*'}", Ok(1.0)),
        ("x{a=~'.*b.{600}'}", Err(EvalError::OverBudget)),
    ] {
        assert_eq!(
            evaluate(&parse(query).unwrap(), &samples, secs(1), secs(5)),
            expected,
            "{query}"
        );
    }

    samples.set_limit(50_000);
    assert_eq!(samples.bytes(), 0, "a smaller share applies at once");
}

#[test]
fn a_pod_cannot_pose_as_another() {
    let mut samples = Samples::new(secs(60));
    let posing = vec![labelled("instance", "a")];

    samples.record(secs(1), Some("b"), posing).unwrap();

    let actual = parse("x{instance='b',exported_instance='a'}").unwrap();
    assert_eq!(evaluate(&actual, &samples, secs(1), secs(5)), Ok(1.0));
    let spoofed = parse("x{instance='a'}").unwrap();
    assert_eq!(evaluate(&spoofed, &samples, secs(1), secs(5)), missing("x"));
}

const fn trigger(metric_type: MetricType, value: Option<f64>, threshold: f64) -> TriggerReading {
    TriggerReading {
        metric_type,
        threshold,
        is_external: false,
        value,
    }
}

fn average(value: f64, threshold: f64) -> TriggerReading {
    trigger(MetricType::AverageValue, Some(value), threshold)
}

#[track_caller]
fn check_triggers(triggers: &[TriggerReading], current: u32, expected: Option<u32>) {
    assert_eq!(replicas_by_triggers(triggers, current, false), expected);
}

#[test]
fn triggers_ask_for_replicas() {
    check_triggers(&[], 3, None);
    check_triggers(&[average(73.0, 10.0)], 1, Some(8));
    check_triggers(&[average(0.0, 10.0)], 5, Some(0));
    check_triggers(&[average(1.1, 0.1)], 1, Some(11));
    check_triggers(&[trigger(MetricType::Value, Some(15.0), 10.0)], 4, Some(6));
    check_triggers(&[average(20.0, 10.0), average(40.0, 10.0)], 1, Some(4));
    check_triggers(&[average(f64::MAX, 1e-9)], 5, Some(u32::MAX));

    // Unavailable triggers hold the count, and others may still raise it.
    let unavailable = trigger(MetricType::AverageValue, None, 10.0);
    check_triggers(&[unavailable], 5, Some(5));
    check_triggers(&[average(f64::NAN, 10.0)], 5, Some(5));
    check_triggers(&[average(-1.0, 10.0)], 5, Some(5));
    check_triggers(&[average(100.0, 0.0)], 5, Some(5));
    check_triggers(&[average(20.0, 10.0), unavailable], 5, Some(5));
    check_triggers(&[average(90.0, 10.0), unavailable], 5, Some(9));
}

#[test]
fn only_external_triggers_start_a_function() {
    let of_pods = average(50.0, 10.0);
    for (value, from_zero, expected) in [
        (Some(30.0), true, Some(3)),
        (Some(30.0), false, None),
        (Some(0.0), true, None),
        (None, true, None),
    ] {
        let external = TriggerReading {
            is_external: true,
            value,
            ..of_pods
        };

        let replicas = replicas_by_triggers(&[of_pods, external], 0, from_zero);

        assert_eq!(replicas, expected, "{value:?}, from zero: {from_zero}");
    }
}

fn behavior(window: u64, policies: &[(PolicyKind, u32, u64)]) -> ScaleBehavior {
    let policies = policies.iter().map(|&(kind, value, period)| ScalePolicy {
        kind,
        value,
        period: secs(period),
    });
    ScaleBehavior {
        stabilization: secs(window),
        policies: policies.collect(),
    }
}

fn spec(scale_up: ScaleBehavior, scale_down: ScaleBehavior) -> ScaleSpec {
    ScaleSpec {
        replicas_max: Some(100),
        by_demand: false,
        from_zero: false,
        sources: Vec::new(),
        scrape_interval: None,
        triggers: Vec::new(),
        scale_up,
        scale_down,
    }
}

/// Each step: the second, the wanted replicas, and those that are allowed, which the cluster then
/// accepts.
#[track_caller]
fn check_steps(spec: &ScaleSpec, mut current: u32, steps: &[(u64, u32, u32)]) {
    let mut history = ScaleHistory::default();
    for &(at, wanted, expected) in steps {
        let allowed = history.allowed(secs(at), current, wanted, 0, spec);
        assert_eq!(
            allowed, expected,
            "{wanted} wanted, {current} present at {at}"
        );
        if allowed != current {
            history.changed(secs(at), current, allowed);
        }
        current = allowed;
    }
}

#[test]
fn behavior_limits_the_speed() {
    use PolicyKind::{Percent, Pods};
    let up = [(Percent, 100, 15), (Pods, 4, 15)];
    let defaults = spec(behavior(0, &up), behavior(300, &[(Percent, 100, 15)]));

    // By the policy that allows most; the sum of changes within the period counts.
    check_steps(
        &defaults,
        1,
        &[
            (0, 50, 5),
            (5, 50, 5),
            (14, 50, 5),
            (15, 50, 10),
            (30, 50, 20),
            (45, 50, 40),
        ],
    );
    check_steps(&defaults, 0, &[(0, 50, 4)]);

    // Down to the highest number wanted in 300 s; what a new leader finds counts too.
    check_steps(
        &defaults,
        9,
        &[
            (0, 0, 9),
            (100, 6, 9),
            (299, 0, 9),
            (300, 0, 6),
            (399, 0, 6),
            (400, 0, 0),
        ],
    );
    check_steps(
        &defaults,
        9,
        &[(0, 200, 18), (20, 200, 36), (40, 200, 72), (60, 200, 100)],
    );

    let slow = spec(
        behavior(60, &[(Percent, 10, 60)]),
        behavior(0, &[(Percent, 50, 10), (Pods, 2, 10)]),
    );
    // A percentage never blocks the first replica or the last one.
    check_steps(&slow, 0, &[(0, 5, 1), (59, 5, 1), (60, 5, 2)]);

    check_steps(
        &slow,
        9,
        &[
            (0, 0, 7),
            (5, 0, 7),
            (10, 0, 5),
            (20, 0, 3),
            (30, 0, 1),
            (40, 0, 0),
        ],
    );

    // Up only to the lowest number wanted in 60 s.
    check_steps(&slow, 5, &[(0, 5, 5), (30, 9, 5), (59, 9, 5), (60, 9, 6)]);

    let blocked = spec(
        behavior(0, &[(Pods, 20, 15)]),
        behavior(0, &[(Pods, 0, 10)]),
    );
    check_steps(&blocked, 0, &[(0, 8, 8), (100, 0, 8)]);
}

/// Parses `text` in chunks of the given lengths.
fn parse_in_parts(text: &[u8], parts: &[usize]) -> Result<Vec<MetricValue>, ScrapeError> {
    let wanted = BTreeSet::from(["x".to_owned()]);
    let mut parser = ScrapeParser::new(&wanted);
    let mut rest = text;
    for part in parts {
        let (chunk, later) = rest.split_at(rest.len().min(*part));
        parser = parser.push(chunk)?;
        rest = later;
    }
    parser.push(rest)?.finish()
}

const QUERY_PARTS: &[&str] = &[
    "x",
    "rate",
    "sum",
    "min",
    "histogram_quantile",
    "by",
    "(",
    ")",
    "[5m]",
    "{",
    "}",
    "a=~'b'",
    ",",
    "-",
    "/",
    "1",
    ".",
    "1e",
    "é",
    "'",
    "\\",
    " ",
    "[",
    "5m",
    "]",
    "offset",
];

fn escape(label: &str) -> String {
    label
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

proptest! {
    #[test]
    fn any_query_is_parsed_or_rejected(
        parts in proptest::collection::vec(proptest::sample::select(QUERY_PARTS), 0..30)
    ) {
        let text = parts.concat();
        match parse(&text) {
            Ok(query) => drop(evaluate(&query, &samples(), secs(100), secs(15))),
            Err(error) => {
                let columns = 1..=text.chars().count() + 1;
                prop_assert!(columns.contains(&error.column), "{text}: {error}");
            }
        }
    }

    #[test]
    fn parts_of_a_response_do_not_matter(
        lines in proptest::collection::vec(
            ("[a-c]{0,2}", "[ -~é\n]{0,9}", any::<f64>(), any::<bool>()),
            0..9,
        ),
        parts in proptest::collection::vec(0_usize..40, 0..9),
    ) {
        let mut text = String::new();
        let mut expected = Vec::new();
        for (name, label, value, is_wanted) in lines {
            let escaped = escape(&label);
            if is_wanted {
                text += &format!("x{{l{name}=\"{escaped}\"}} {value}\n");
                let labels = Labels::new([(format!("l{name}"), label)]).unwrap();
                expected.push((labels, value.to_bits()));
            } else {
                text += &format!("y{name}{escaped}\n");
            }
        }

        let readings = parse_in_parts(text.as_bytes(), &parts).unwrap();

        let at_once = scrape(text.as_bytes()).unwrap();
        prop_assert_eq!(format!("{readings:?}"), format!("{at_once:?}"));
        let series: Vec<_> = readings
            .into_iter()
            .filter(|reading| reading.metric == "x")
            .map(|reading| (reading.labels, reading.value.to_bits()))
            .collect();
        prop_assert_eq!(series, expected);
    }

    /// Replicas change by no more than the policy's value within each period, whatever is wanted.
    #[test]
    fn policies_hold_in_every_period(
        steps in proptest::collection::vec((1_u64..20, 0_u32..60), 1..60),
        (up, down) in (1_u32..9, 1_u32..9),
        period in 1_u64..60,
    ) {
        let scale_up = behavior(0, &[(PolicyKind::Pods, up, period)]);
        let scale_down = behavior(0, &[(PolicyKind::Pods, down, period)]);
        let spec = spec(scale_up, scale_down);
        let mut history = ScaleHistory::default();
        let mut now = 0;
        let mut current = 10;
        let mut counts = vec![(0, current)];

        for (pause, wanted) in steps {
            now += pause;
            let allowed = history.allowed(secs(now), current, wanted, 0, &spec);
            history.changed(secs(now), current, allowed);
            current = allowed;

            // The counts since the one that was present when the period began.
            let began = counts.iter().rposition(|(at, _)| at + period <= now).unwrap_or(0);
            let (_, start) = counts[began];
            let (_, last) = counts[counts.len() - 1];
            prop_assert!(current <= last.max(start + up), "{counts:?} {current}");
            prop_assert!(current >= last.min(start.saturating_sub(down)), "{counts:?} {current}");
            counts.push((now, current));
        }
    }
}
