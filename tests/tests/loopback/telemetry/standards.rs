//! OpenTelemetry's environment variables, propagators and semantic conventions.

use slimfaas_tests::backend::{Request, keep};
use slimfaas_tests::http1::call;
use slimfaas_tests::process::Scratch;

use super::*;

const DELTA: u32 = 1;

/// Baggage and state that the SDK would reorder or drop if it parsed them.
const PASSED_THROUGH: [(&str, &str); 2] = [
    ("baggage", "tenant=a%20b;kind=x,user=7"),
    ("tracestate", "Vendor=1"),
];

/// Starts a gateway whose function `f` subscribes to the event `paid`.
fn exporting<'a>(backend: &Backend, collector: &Collector, store: &Scratch) -> Fixed<'a> {
    let annotations = json!({"SlimFaas/SubscribeEvents": "Public:paid"});
    Fixed::new()
        .function("f", format!("http://{}", backend.address), &annotations)
        .set("SlimFaas__Store__Directory", store.path().display())
        .set(
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            format!("http://{}", collector.http),
        )
        .set("OTEL_METRIC_EXPORT_INTERVAL", 300)
        .set("OTEL_BSP_SCHEDULE_DELAY", 100)
}

/// Posts to a gateway, and returns the request that `backend` gets.
fn relay(
    gateway: &Gateway,
    backend: &Backend,
    (host, target): (&str, &str),
    headers: &str,
) -> Result<Request> {
    let count = backend.requests().len();
    let passed = PASSED_THROUGH.map(|(name, value)| format!("{name}: {value}\r\n"));
    let mut connection = Connection::open(gateway.address)?;
    connection.send(format!(
        "POST {target} HTTP/1.1\r\nhost: {host}\r\n{headers}{}content-length: 0\r\n\r\n",
        passed.concat()
    ))?;
    let answer = connection.answer()?;
    ensure!(answer.status < 300, "{target}: {}", answer.head);

    let request = backend.wait_for_requests(count + 1)?.remove(count);
    for (name, value) in PASSED_THROUGH {
        assert_eq!(request.header(name), Some(value), "{target}");
    }
    Ok(request)
}

#[test]
fn a_context_in_any_format_crosses_every_hop() -> Result<()> {
    if !is_installed("a_context_in_any_format_crosses_every_hop") {
        return Ok(());
    }
    let collector = Collector::start()?;
    let backend = Backend::start(|_| ok("done"))?;
    let trace = "a".repeat(32);
    let caller = "b".repeat(16);
    let formats = [
        format!("traceparent: 00-{trace}-{caller}-01\r\n"),
        format!("b3: {trace}-{caller}-1\r\n"),
        format!("X-B3-TraceId: {trace}\r\nX-B3-SpanId: {caller}\r\nX-B3-Sampled: 1\r\n"),
        format!("uber-trace-id: {trace}:{caller}:0:1\r\n"),
    ];
    let hops = [
        ("h", "/function/f/x"),
        ("f.localhost", "/x"),
        ("h", "/async-function/f/x"),
        ("h", "/publish-event/paid/x"),
    ];

    let mut parents = BTreeSet::new();
    let store = Scratch::new("store")?;
    let mut gateway = exporting(&backend, &collector, &store)
        .set("OTEL_PROPAGATORS", "b3,b3multi,jaeger,tracecontext,baggage")
        .set("OTEL_TRACES_SAMPLER", "parentbased_always_off")
        .set("SlimFaas__FunctionDomains", "localhost")
        .start_ready()?;

    for headers in &formats {
        for hop in hops {
            let request = relay(&gateway, &backend, hop, headers)?;

            let span = request.header("x-b3-spanid").context("a span")?;
            for (name, expected) in [
                ("traceparent", format!("00-{trace}-{span}-01")),
                ("b3", format!("{trace}-{span}-1")),
                ("x-b3-traceid", trace.clone()),
                ("uber-trace-id", format!("{trace}:{span}:0:1")),
            ] {
                assert_eq!(request.header(name), Some(&*expected), "{hop:?} {headers}");
            }
            assert_eq!(request.head.matches("x-b3-spanid").count(), 1);
            parents.insert(span.to_owned());
        }
    }
    gateway.terminate()?;

    eventually(
        "the function's parents are spans of the trace",
        LIMIT,
        || {
            let mut missing = parents.clone();
            for span in collector.spans() {
                assert_eq!(span["traceId"], trace);
                missing.remove(span["spanId"].as_str().unwrap_or_default());
            }
            Ok(missing.is_empty().then_some(()))
        },
    )
}

/// Waits for a data point of a metric with these attributes, and returns its data and the point.
fn point(collector: &Collector, name: &str, attributes: &[(&str, &str)]) -> Result<(Value, Value)> {
    let matches = |point: &&Value| {
        let mut attributes = attributes.iter();
        attributes.all(|(name, value)| attribute(point, name) == value)
    };

    eventually(&format!("{name} {attributes:?}"), LIMIT, || {
        for metric in collector.metrics() {
            for kind in ["sum", "histogram", "exponentialHistogram"] {
                let data = &metric[kind];
                if metric["name"] == name
                    && let Some(points) = data["dataPoints"].as_array()
                    && let Some(point) = points.iter().find(matches)
                {
                    return Ok(Some((data.clone(), point.clone())));
                }
            }
        }
        Ok(None)
    })
}

#[test]
fn metrics_follow_the_conventions_also_without_traces() -> Result<()> {
    if !is_installed("metrics_follow_the_conventions_also_without_traces") {
        return Ok(());
    }
    let collector = Collector::start()?;
    let backend = Backend::start(|request| match request.target() {
        "/fail" => keep("HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n"),
        _ => ok("done"),
    })?;
    let store = Scratch::new("store")?;
    let gateway = exporting(&backend, &collector, &store)
        .set("OTEL_TRACES_EXPORTER", "none")
        .set("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "delta")
        .start_ready()?;

    assert_eq!(gateway.get("/function/f/fail")?.status, 500);
    for target in ["/async-function/f/x", "/publish-event/paid/x"] {
        let request = relay(&gateway, &backend, ("h", target), "")?;
        assert_eq!(request.header("traceparent"), None);
    }

    let get = ("http.request.method", "GET");
    let scheme = ("url.scheme", "http");
    let status = ("http.response.status_code", "500");
    let error = ("error.type", "500");
    let server = [get, scheme, status, error, ("http.route", "/function/f")];
    let (data, duration) = point(&collector, "http.server.request.duration", &server)?;
    assert_eq!(data["aggregationTemporality"], DELTA);
    assert_eq!(duration["count"], "1");
    assert_eq!(duration["explicitBounds"][0], 0.005);

    let client = [get, status, error, ("server.address", "f.default")];
    point(&collector, "http.client.request.duration", &client)?;
    point(&collector, "http.server.active_requests", &[get, scheme])?;
    for destination in ["f", "paid"] {
        for (name, operation) in [
            ("messaging.client.sent.messages", "send"),
            ("messaging.client.operation.duration", "send"),
            ("messaging.client.consumed.messages", "process"),
            ("messaging.process.duration", "process"),
        ] {
            let attributes = [
                ("messaging.system", "slimfaas"),
                ("messaging.operation.name", operation),
                ("messaging.destination.name", destination),
            ];
            point(&collector, name, &attributes)?;
        }
    }

    // `/metrics` stays cumulative, and has none of these.
    gateway.wait_for_metric("slimfaas_function_requests_total", &["5xx"], 1)?;
    let shown = gateway.get("/metrics")?.text();
    assert!(!shown.contains("messaging_") && !shown.contains("http_client_"));
    Ok(())
}

#[test]
fn settings_apply_and_unusable_ones_are_only_warnings() -> Result<()> {
    if !is_installed("settings_apply_and_unusable_ones_are_only_warnings") {
        return Ok(());
    }
    let unusable = [
        ("OTEL_TRACES_SAMPLER", "parentbased_jaeger_remote"),
        ("OTEL_TRACES_SAMPLER_ARG", "endpoint=http://localhost:14250"),
        ("OTEL_PROPAGATORS", "ottrace"),
        ("OTEL_LOGS_EXPORTER", "console"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "-1"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/missing"),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "/missing"),
        ("OTEL_BLRP_MAX_QUEUE_SIZE", "many"),
    ];
    let collector = Collector::start()?;
    let backend = Backend::start(|_| ok("done"))?;
    let store = Scratch::new("store")?;
    let mut gateway = exporting(&backend, &collector, &store)
        // The exporter ignores these two without a warning.
        .set("OTEL_EXPORTER_OTLP_COMPRESSION", "zstd")
        .set("OTEL_EXPORTER_OTLP_HEADERS", "a b=c,=,d=%0a")
        .set("OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT", 40)
        .set("OTEL_SPAN_EVENT_COUNT_LIMIT", 0)
        .set("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", 1)
        .set(
            "OTEL_EXPORTER_OTLP_METRICS_DEFAULT_HISTOGRAM_AGGREGATION",
            "base2_exponential_bucket_histogram",
        );
    for (name, value) in unusable {
        gateway = gateway.set(name, value);
    }
    let gateway = gateway.start()?;

    let path = "x".repeat(50);
    send(&gateway, "GET", &format!("/function/f/{path}"), 'a')?;
    call(gateway.address, "PURGE", "/function/f/")?;

    for (name, _) in unusable {
        gateway.wait_for_log(name)?;
    }
    let spans = trace(&collector, 'a', 2)?;
    let client = find(&spans, CLIENT, "GET");
    let url = format!("http://{}/{path}", backend.address);
    assert_eq!(attribute(client, "url.full"), &url[..40]);
    assert_eq!(client["droppedEventsCount"], 1);

    let method = ("http.request.method", "_OTHER");
    let (_, duration) = point(&collector, "http.server.request.duration", &[method])?;
    assert!(duration["positive"].is_object(), "{duration:#}");
    gateway.wait_for_metric("slimfaas_function_request_duration_seconds_count", &[], 1)
}

#[test]
fn exports_with_mutual_tls_to_an_endpoint_without_a_scheme() -> Result<()> {
    if !is_installed("exports_with_mutual_tls_to_an_endpoint_without_a_scheme") {
        return Ok(());
    }
    let scratch = Scratch::new("tls")?;
    let certificate = scratch.path().join("certificate.pem");
    let key = scratch.path().join("key.pem");
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(&certificate, certified.cert.pem())?;
    std::fs::write(&key, certified.signing_key.serialize_pem())?;
    let collector = Collector::start_with_tls(
        json!({"cert_file": certificate, "key_file": key, "client_ca_file": certificate}),
    )?;
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = Fixed::at(backend.address)
        .set("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", collector.grpc)
        .set("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")
        .set("OTEL_EXPORTER_OTLP_CERTIFICATE", certificate.display())
        .set(
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
            certificate.display(),
        )
        .set("OTEL_EXPORTER_OTLP_CLIENT_KEY", key.display())
        .start()?;

    send(&gateway, "GET", "/function/f/", 'a')?;

    trace(&collector, 'a', 2).map(drop)
}
