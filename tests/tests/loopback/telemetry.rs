//! Traces, metrics and logs, as a real collector gets them.

mod standards;

use std::collections::{BTreeMap, BTreeSet};
use std::thread::scope;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::external::collector::{Collector, attribute};
use slimfaas_tests::wait::eventually;
use slimfaas_tests::{require, tools};

use super::backend::{Backend, ok};
use super::client::{Answer, Connection};
use super::gateway::{Fixed, Gateway};

const LIMIT: Duration = Duration::from_secs(60);

/// Kinds of spans.
const INTERNAL: u32 = 1;
const SERVER: u32 = 2;
const CLIENT: u32 = 3;
const PRODUCER: u32 = 4;
const CONSUMER: u32 = 5;

fn is_installed(test: &str) -> bool {
    let missing = tools::find("otelcol").err();
    missing
        .as_ref()
        .inspect(|reason| require::skip_or_fail("loopback", test, reason))
        .is_none()
}

/// A function that sleeps and subscribes to an event, and a job that prints its trace.
fn gateway(variables: &[(&str, &str)]) -> Result<Gateway> {
    let configuration =
        json!({"DefaultAsync": {"TimeoutRetries": [1], "HttpStatusRetries": [500]}});
    let print = json!(["/bin/sh", "-c", "echo $$TRACEPARENT"]);
    let manifest = format!(
        "schemaVersion: 1\nname: test\nfunctions:\n  fun:\n    command: [\"${{SLIMFAAS_EXE}}\", example-function]\n    \
         annotations:\n      SlimFaas/Function: \"true\"\n      SlimFaas/SubscribeEvents: \"Public:paid\"\n      \
         SlimFaas/Configuration: '{configuration}'\n\
         jobs:\n  report:\n    command: {print}\n    annotations: {{ SlimFaas/Job: \"true\", SlimFaas/DefaultVisibility: Public }}\n"
    );
    Gateway::local_manifest(&manifest, variables)
}

/// Sends a request with a `traceparent` whose trace and span ids consist of `digit`.
fn send(gateway: &Gateway, method: &str, target: &str, digit: char) -> Result<Answer> {
    let (trace, span) = (digit.to_string().repeat(32), digit.to_string().repeat(16));
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "{method} {target} HTTP/1.1\r\nhost: h\r\ntraceparent: 00-{trace}-{span}-01\r\ncontent-length: 2\r\n\r\n{{}}"
    ))?;
    let answer = connection.answer()?;
    ensure!(
        answer.status < 300,
        "{target}: {}{}",
        answer.head,
        answer.text()
    );
    Ok(answer)
}

/// Waits until a trace has `count` spans, and returns them.
fn trace(collector: &Collector, digit: char, count: usize) -> Result<Vec<Value>> {
    let id = digit.to_string().repeat(32);
    let mut spans = Vec::new();
    let found = eventually(&format!("{count} spans of {id}"), LIMIT, || {
        spans = collector.spans();
        spans.retain(|span| span["traceId"] == id);
        Ok((spans.len() >= count).then_some(()))
    });
    found.with_context(|| format!("{spans:#?}"))?;
    assert_eq!(spans.len(), count, "{spans:#?}");
    Ok(spans)
}

/// The one span of this kind and name.
#[track_caller]
fn find<'a>(spans: &'a [Value], kind: u32, name: &str) -> &'a Value {
    let mut found = spans
        .iter()
        .filter(|span| span["kind"] == kind && span["name"] == name);
    match (found.next(), found.next()) {
        (Some(span), None) => span,
        _ => panic!("not one {name:?} of kind {kind}: {spans:#?}"),
    }
}

#[track_caller]
fn check_parent(child: &Value, parent: &Value) {
    assert_eq!(
        child["parentSpanId"], parent["spanId"],
        "{child:#}\n{parent:#}"
    );
}

fn check_traces(protocol: &str) -> Result<()> {
    let collector = Collector::start()?;
    let endpoint = format!(
        "http://{}",
        if protocol == "grpc" {
            collector.grpc
        } else {
            collector.http
        }
    );
    let gateway = gateway(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", protocol),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
    ])?;

    // A cold start: the parts of the wait, and the call, whose span the function knows.
    let headers = send(&gateway, "GET", "/function/fun/headers", 'a')?.text();
    let spans = eventually("the trace of a cold start", LIMIT, || {
        let spans: Vec<_> = collector
            .spans()
            .into_iter()
            .filter(|span| span["traceId"] == "a".repeat(32))
            .collect();
        // The span of the call is the last one.
        Ok(spans
            .iter()
            .any(|span| span["kind"] == CLIENT)
            .then_some(spans))
    })?;
    let server = find(&spans, SERVER, "GET /function/fun");
    assert_eq!(server["parentSpanId"], "a".repeat(16));
    assert_eq!(attribute(server, "faas.coldstart"), true);
    assert_eq!(attribute(server, "url.path"), "/function/fun/headers");
    let (wake, client) = (
        find(&spans, INTERNAL, "wake fun"),
        find(&spans, CLIENT, "GET"),
    );
    check_parent(wake, server);
    check_parent(find(&spans, INTERNAL, "listening"), wake);
    check_parent(client, server);
    assert_eq!(attribute(client, "k8s.pod.name"), "fun-0");
    let sent = format!(
        "00-{}-{}-01",
        "a".repeat(32),
        client["spanId"].as_str().context("an id")?
    );
    assert!(headers.contains(&sent), "{sent}\n{headers}");

    // A queued request that fails twice: both attempts belong to the request that stored it.
    let stored = send(&gateway, "POST", "/async-function/fun/status/500", 'b')?;
    let spans = trace(&collector, 'b', 4)?;
    let producer = find(&spans, PRODUCER, "send fun");
    check_parent(producer, find(&spans, SERVER, "POST /async-function/fun"));
    assert_eq!(
        attribute(producer, "messaging.message.id"),
        stored.header("slimfaas-element-id").context("an id")?
    );
    let mut attempts: Vec<_> = spans
        .iter()
        .filter(|span| span["kind"] == CONSUMER)
        .collect();
    attempts.sort_by_key(|span| attribute(span, "slimfaas.attempt").to_string());
    for (attempt, number) in attempts.iter().zip(["1", "2"]) {
        check_parent(attempt, producer);
        assert_eq!(attempt["links"][0]["spanId"], producer["spanId"]);
        assert_eq!(
            (&attempt["name"], attribute(attempt, "slimfaas.attempt")),
            (&json!("process fun"), &json!(number))
        );
        assert_eq!(attempt["status"]["code"], 2, "{attempt:#}");
    }

    // An event.
    send(&gateway, "POST", "/publish-event/paid/hello/you", 'c')?;
    let spans = trace(&collector, 'c', 3)?;
    let producer = find(&spans, PRODUCER, "send paid");
    check_parent(producer, find(&spans, SERVER, "POST /publish-event"));
    let consumer = find(&spans, CONSUMER, "process paid");
    check_parent(consumer, producer);
    assert_eq!(attribute(consumer, "faas.invoked_name"), "fun");

    // A job's run, whose process knows its span.
    let run = send(&gateway, "POST", "/job/report", 'd')?;
    let run: Value = serde_json::from_slice(&run.body)?;
    let spans = trace(&collector, 'd', 3)?;
    let consumer = find(&spans, CONSUMER, "process report");
    check_parent(consumer, find(&spans, PRODUCER, "send report"));
    assert_eq!(attribute(consumer, "messaging.message.id"), &run["Id"]);
    let log = gateway
        .get(format!(
            "/job/report/{}/logs",
            run["Id"].as_str().context("an id")?
        ))?
        .text();
    assert!(
        log.contains(consumer["spanId"].as_str().context("an id")?),
        "{log}"
    );
    Ok(())
}

#[test]
fn traces_connect_calls_with_what_they_cause_over_http() -> Result<()> {
    if is_installed("traces_connect_calls_with_what_they_cause_over_http") {
        check_traces("http/protobuf")
    } else {
        Ok(())
    }
}

#[test]
fn traces_connect_calls_with_what_they_cause_over_grpc() -> Result<()> {
    if is_installed("traces_connect_calls_with_what_they_cause_over_grpc") {
        check_traces("grpc")
    } else {
        Ok(())
    }
}

/// Lists the type and the label names of each metric.
fn shapes(text: &str) -> BTreeSet<String> {
    let (mut shapes, mut family) = (BTreeSet::new(), "");
    for line in text.lines() {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            family = name_and_type;
        } else if !line.starts_with('#') {
            let pairs = line
                .split(['{', ','])
                .skip(1)
                .filter_map(|pair| Some(pair.split_once('=')?.0));
            let labels: Vec<&str> = pairs.filter(|label| *label != "le").collect();
            shapes.insert(
                format!("{family} {}", labels.join(","))
                    .trim_end()
                    .to_owned(),
            );
        }
    }
    shapes
}

#[test]
fn metrics_keep_their_names_labels_and_types() -> Result<()> {
    let gateway = gateway(&[])?;
    send(&gateway, "GET", "/function/fun/hello/you", 'a')?;
    send(&gateway, "POST", "/async-function/fun/hello/you", 'b')?;
    send(&gateway, "POST", "/publish-event/paid/hello/you", 'c')?;
    send(&gateway, "POST", "/job/report", 'd')?;
    for name in [
        "slimfaas_async_succeeded_total",
        "slimfaas_event_deliveries_total",
        "slimfaas_job_runs_ended_total",
    ] {
        gateway.wait_for_metric(name, &[], 1)?;
    }
    // These have a series only at some moments.
    let is_stable =
        |shape: &&String| !shape.contains("oldest_ready") && !shape.contains("store_free_bytes");
    let shapes = shapes(&gateway.get("/metrics")?.text());
    let shapes: Vec<&str> = shapes
        .iter()
        .filter(is_stable)
        .map(String::as_str)
        .collect();
    insta::assert_snapshot!(shapes.join("\n"));
    Ok(())
}

/// The series of exported metrics as `/metrics` has them.
fn series(metrics: &[Value]) -> BTreeMap<String, f64> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let number = |value: &Value| {
        value
            .as_f64()
            .or_else(|| value.as_str()?.parse().ok())
            .unwrap_or(f64::NAN)
    };
    let mut series = BTreeMap::new();
    for metric in metrics {
        let name = metric["name"].as_str().unwrap_or_default();
        for point in ["sum", "gauge", "histogram"]
            .iter()
            .flat_map(|data| list(&metric[data]["dataPoints"]))
        {
            let labels = list(&point["attributes"]);
            let text = |label: &Value| {
                format!(
                    "{}={}",
                    label["key"].as_str().unwrap_or("?"),
                    label["value"]["stringValue"]
                )
            };
            let mut labels: Vec<String> = labels.iter().map(text).collect();
            labels.sort();
            let mut add = |suffix: &str, bound: Option<String>, value: f64| {
                let labels = labels
                    .iter()
                    .cloned()
                    .chain(bound.map(|bound| format!("le=\"{bound}\"")));
                let labels = labels.collect::<Vec<_>>().join(",");
                let labels = if labels.is_empty() {
                    labels
                } else {
                    format!("{{{labels}}}")
                };
                series.insert(format!("{name}{suffix}{labels}"), value);
            };
            if point["bucketCounts"].is_null() {
                add("", None, number(&point["asDouble"]));
                continue;
            }
            let bounds = list(&point["explicitBounds"]);
            let bounds = bounds
                .iter()
                .map(Value::to_string)
                .chain(["+Inf".to_owned()]);
            let mut below = 0.0;
            for (bound, count) in bounds.zip(list(&point["bucketCounts"])) {
                below += number(&count);
                add("_bucket", Some(bound), below);
            }
            // The collector omits a count of zero.
            add("_count", None, number(&point["count"]).max(0.0));
            add("_sum", None, number(&point["sum"]));
        }
    }
    series
}

#[test]
fn metrics_and_logs_arrive_as_they_are_shown_here() -> Result<()> {
    if !is_installed("metrics_and_logs_arrive_as_they_are_shown_here") {
        return Ok(());
    }
    let collector = Collector::start()?;
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = Fixed::at(backend.address)
        // Nothing listens there.
        .function("gone", "http://127.0.0.1:9", &json!({}))
        .set(
            "OpenTelemetry__Endpoint",
            format!("http://{}", collector.grpc),
        )
        .set("OTEL_METRIC_EXPORT_INTERVAL", 500)
        .start()?;
    for _ in 0..7 {
        assert_eq!(gateway.get("/function/f/")?.status, 200);
    }
    assert_eq!(gateway.get("/function/gone/")?.status, 503);
    // Requests are counted when their client already has the response.
    let count = |function| {
        gateway.metric(
            "slimfaas_function_requests_total",
            &[&format!("function=\"{function}\"")],
        )
    };
    eventually("all requests are counted", LIMIT, || {
        Ok((count("f")? == 7 && count("gone")? == 1).then_some(()))
    })?;

    let shown = gateway.get("/metrics")?.text();
    let of_functions: Vec<_> = shown
        .lines()
        .filter(|line| line.starts_with("slimfaas_function_"))
        .collect();
    assert!(
        of_functions.iter().any(|line| line.contains("_bucket{")),
        "{shown}"
    );
    let (mut metrics, mut exported, mut different) = (Vec::new(), BTreeMap::new(), Vec::new());
    let equal = eventually(
        "the metrics of functions are exported as they are shown",
        LIMIT,
        || {
            metrics = collector.metrics();
            exported = series(&metrics);
            different.clone_from(&of_functions);
            different.retain(|line| {
                let (name, value) = line.rsplit_once(' ').expect("a name and a value");
                let value: f64 = value.parse().expect("a number");
                exported
                    .get(name)
                    .is_none_or(|found| (found - value).abs() > 1e-9)
            });
            Ok(different.is_empty().then_some(()))
        },
    );
    equal.with_context(|| format!("{different:#?} in {exported:#?}"))?;
    for name in shown
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
    {
        assert!(
            metrics.iter().any(|metric| metric["name"] == name),
            "{name} is missing"
        );
    }
    let invocations = r#"faas.invocations{code="2xx",function="f",namespace="default"}"#;
    assert_eq!(exported.get(invocations), Some(&7.0), "{exported:#?}");

    let is_rejection = |item: &Value, name| attribute(item, name) == "connect-failed";
    let line = eventually("the log line of the rejection", LIMIT, || {
        Ok(collector
            .logs()
            .into_iter()
            .find(|line| is_rejection(line, "reason")))
    })?;
    let span = eventually("the span of the rejection", LIMIT, || {
        Ok(collector
            .spans()
            .into_iter()
            .find(|span| is_rejection(span, "error.type") && span["kind"] == SERVER))
    })?;
    assert_eq!(
        (&line["traceId"], &line["spanId"]),
        (&span["traceId"], &span["spanId"])
    );
    assert!(gateway.log().contains(&format!(
        "trace_id={}",
        span["traceId"].as_str().context("an id")?
    )));
    Ok(())
}

#[test]
fn spans_outlive_a_lost_grpc_connection() -> Result<()> {
    if !is_installed("spans_outlive_a_lost_grpc_connection") {
        return Ok(());
    }
    let mut collector = Collector::start()?;
    collector.stop();
    let proxy = std::net::TcpListener::bind(collector.grpc)?;
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = Fixed::at(backend.address)
        .set(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            format!("http://{}", collector.grpc),
        )
        .set("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
        .start()?;
    send(&gateway, "GET", "/function/f/", 'a')?;
    // As a TCP proxy without a backend does.
    std::io::Read::read_exact(&mut proxy.accept()?.0, &mut [0])?;
    drop(proxy);
    collector.restart()?;
    trace(&collector, 'a', 2).map(drop)
}

/// Environment variable with the minimum duration of the collector's outage, in seconds.
const OUTAGE: &str = "SLIMFAAS_COLLECTOR_OUTAGE";

/// Number of requests whose traces, with their long paths, overflow the export buffer.
const LOAD: usize = 12_000;
const CLIENTS: usize = 4;

/// Sends at least `count` requests, for at least `time`. Returns their number.
fn load(gateway: &Gateway, count: usize, time: Duration) -> Result<usize> {
    let request = format!(
        "GET /function/f/{} HTTP/1.1\r\nhost: h\r\n\r\n",
        "x".repeat(480)
    );
    let began = Instant::now();
    let client = || -> Result<usize> {
        let mut connection = Connection::open(gateway.address)?;
        let mut sent = 0;
        while sent < count / CLIENTS || began.elapsed() < time {
            connection.send(&request)?;
            ensure!(connection.answer()?.status == 200);
            sent += 1;
        }
        Ok(sent)
    };
    scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(client)).collect();
        clients
            .into_iter()
            .map(|client| client.join().expect("no panic"))
            .sum()
    })
}

#[test]
fn requests_never_wait_for_the_collector() -> Result<()> {
    if !is_installed("requests_never_wait_for_the_collector") {
        return Ok(());
    }
    let outage = std::env::var(OUTAGE)
        .map_or(Ok(0), |seconds| seconds.parse())
        .map(Duration::from_secs)?;
    let mut collector = Collector::start()?;
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = Fixed::at(backend.address)
        .set(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            format!("http://{}/v1/traces", collector.http),
        )
        // Longer than clients wait: a request that waits for an export fails.
        .set("OTEL_EXPORTER_OTLP_TIMEOUT", 600_000)
        .set("OTEL_TRACES_SAMPLER", "always_on")
        .start()?;
    let count = |name| gateway.metric(name, &["signal=\"traces\""]);
    let dropped = || count("slimfaas_telemetry_dropped_total");
    // Each request has a span of its own, and one of its attempt.
    let all_written = |collector: &Collector, requests: usize| {
        eventually(
            "the collector has written all spans but the dropped ones",
            10 * LIMIT,
            || {
                let known = dropped()? + count("slimfaas_telemetry_exported_total")?;
                let is_complete = known == 2 * requests as u64
                    && collector.spans().len() as u64 + dropped()? == known;
                Ok(is_complete.then_some(()))
            },
        )
    };

    let before = load(&gateway, LOAD / 4, Duration::ZERO)?;
    all_written(&collector, before)?;
    assert_eq!(dropped()?, 0);
    // First it accepts connections but does not respond, then it is gone.
    collector.freeze()?;
    let mut during = load(&gateway, LOAD / 2, outage / 2)?;
    collector.stop();
    during += load(&gateway, LOAD / 2, outage / 2)?;
    eventually("the load has filled the memory for traces", LIMIT, || {
        Ok((dropped()? > 0).then_some(()))
    })?;
    collector.restart()?;
    all_written(&collector, before + during)
}

#[test]
fn counts_spans_that_a_collector_rejects_from_an_accepted_batch() -> Result<()> {
    // `partial_success { rejected_spans: 1 }`
    let collector = Backend::start(|_| ok("\x0a\x02\x08\x01"))?;
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = Fixed::at(backend.address)
        .set(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            format!("http://{}/v1/traces", collector.address),
        )
        .set("OTEL_TRACES_SAMPLER", "always_on")
        .start()?;

    assert_eq!(gateway.get("/function/f/x")?.status, 200);

    eventually("a rejected span", LIMIT, || {
        let labels = ["signal=\"traces\"", "reason=\"rejected\""];
        let rejected = gateway.metric("slimfaas_telemetry_dropped_total", &labels)?;
        Ok((rejected > 0).then_some(()))
    })
}
