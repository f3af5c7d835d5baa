//! Any record that a broker accepts reaches its function, with its key, headers and trace context.

use anyhow::{Context, Result, ensure};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::external::collector::{Collector, attribute};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::{eventually, wait_until};

use super::broker::{Broker, RawRecord};
use super::setup::{
    LIMIT, connector, connector_with, gateway, outcomes, status, wait_for, wait_for_lag,
    wait_for_outcomes,
};

/// Returns unusual records, each with a part of the head that its function must get.
fn unusual_records() -> Vec<(RawRecord, &'static str)> {
    let plain = || RawRecord::new("value");
    let large = "x".repeat(64 << 10);

    let mut tombstone = plain();
    tombstone.value = None;
    let mut null_header = plain();
    null_header.headers.push((b"null".to_vec(), None));
    let mut ancient = plain();
    ancient.timestamp_ms = -1_700_000_000_000_000;
    let mut crowded = plain();
    for number in 0..300 {
        crowded = crowded.header(format!("h{number}"), "1");
    }

    vec![
        (
            plain().header(b"caf\xe9", "1"),
            "kafka-headers: caf%E9=1\r\n",
        ),
        (
            plain().header("stack", &*large),
            "kafka-omitted-headers: 1\r\n",
        ),
        (plain().key(&*large), "kafka-omitted-key: true\r\n"),
        (plain().key(b"\xff\0"), "kafka-key: %FF%00\r\n"),
        (
            plain().header("hop", "a").header("hop", "b"),
            "kafka-header-hop: a\r\nkafka-header-hop: b\r\n",
        ),
        (
            plain().header("SlimFaas-Delay", "9999"),
            "kafka-header-slimfaas-delay: 9999\r\n",
        ),
        // An invalid CloudEvent, which the gateway would not publish.
        (
            plain().header("ce_specversion", "0.1"),
            "specversion: 0.1\r\n",
        ),
        (
            RawRecord::new(r#"{"a":1}"#),
            "content-type: application/json\r\n",
        ),
        (tombstone, "kafka-tombstone: true\r\n"),
        (null_header, "kafka-headers: null\r\n"),
        (ancient, "kafka-timestamp: -1700000000000000\r\n"),
        (crowded, ",h299=1\r\n"),
    ]
}

#[test]
fn unusual_records_are_delivered_in_every_mode() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    let (records, expected): (Vec<_>, Vec<_>) = unusual_records().into_iter().unzip();
    broker.produce_raw("orders", 0, &records)?;

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    let bindings = [
        "Topic=orders ConsumerGroupId=async FunctionName=shop Deliver=Async Path=/async",
        "Topic=orders ConsumerGroupId=ordered FunctionName=shop Deliver=InOrder Path=/ordered",
        "Topic=orders ConsumerGroupId=event EventName=paid Deliver=Event",
    ];
    let connector = connector(&broker, &gateway, &bindings)?;

    for (group, path) in [("async", "/async"), ("ordered", "/ordered"), ("event", "/")] {
        wait_for_outcomes(&connector, group, "delivered", records.len() as u64)?;
        wait_for_lag(&connector, group, 0)?;

        for (offset, (record, expected)) in records.iter().zip(&expected).enumerate() {
            let offset = offset.to_string();
            let request = eventually(&format!("record {offset} of {group}"), LIMIT, || {
                Ok(backend.requests().into_iter().find(|request| {
                    request.target() == path && request.header("kafka-offset") == Some(&offset)
                }))
            })?;

            ensure!(request.head.contains(expected), "{}", request.head);
            assert_eq!(request.body, record.value.as_deref().unwrap_or_default());
        }
    }

    let truncated = connector.metric("slimfaaskafka_truncated_records_total", &[])?;
    assert_eq!(truncated, 6, "two records in each mode");
    ensure!(connector.log().contains("too large for HTTP"));
    Ok(())
}

#[test]
fn a_head_that_the_function_rejects_is_shortened() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    let record = RawRecord::new("value").header("stack", "x".repeat(20_000));
    broker.produce_raw("orders", 0, &[record])?;

    // The limit of Node.js.
    let backend = Backend::start(|request| {
        status(if request.head.len() > 16 << 10 {
            431
        } else {
            200
        })
    })?;
    let dir = Scratch::new("store")?;
    let gateway = gateway(&backend, &dir, &[])?;
    let bindings = [
        "Topic=orders ConsumerGroupId=ordered FunctionName=shop Deliver=InOrder",
        "Topic=orders ConsumerGroupId=event EventName=paid Deliver=Event",
    ];
    let connector = connector(&broker, &gateway, &bindings)?;

    wait_for_outcomes(&connector, "ordered", "delivered", 1)?;
    wait_for_outcomes(&connector, "event", "delivered", 1)
}

#[test]
fn a_record_that_needs_too_much_memory_waits_in_kafka() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    let arguments = format!(
        "--bootstrap-server {} --alter --topic orders --add-config max.message.bytes=70000000",
        broker.address
    );
    let arguments: Vec<&str> = arguments.split(' ').collect();
    broker.tool("org.apache.kafka.tools.ConfigCommand", &arguments)?;

    let oversized = RawRecord::new(vec![0; 65 << 20]);
    let records = [RawRecord::new("before"), oversized, RawRecord::new("after")];
    wait_until("the broker applies the limit", LIMIT, || {
        Ok(broker.produce_raw("orders", 0, &records).is_ok())
    })?;

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=InOrder";
    let connector = connector(&broker, &gateway, &[binding])?;

    wait_until("a paused partition", LIMIT, || {
        Ok(connector.metric("slimfaaskafka_paused_partitions", &[])? == 1)
    })?;
    wait_for_lag(&connector, "g", 2)?;
    assert_eq!(outcomes(&connector, "g", "delivered")?, 1);
    ensure!(connector.log().contains("too large for the connector"));
    Ok(())
}

#[test]
fn records_beyond_lowered_limits_are_delivered() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    let large_value = "x".repeat(900_000);
    let records = [
        RawRecord::new(&*large_value),
        RawRecord::new("head").header("stack", "x".repeat(50_000)),
    ];
    broker.produce_raw("orders", 0, &records)?;

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let limits = [
        ("SlimFaas__Queue__BodyBytes", "200KiB"),
        ("SlimFaas__Limits__HeaderBytes", "8KiB"),
    ];
    let gateway = gateway(&backend, &dir, &limits)?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=Async ContentType=a/b";
    let connector = connector(&broker, &gateway, &[binding])?;

    wait_for_outcomes(&connector, "g", "delivered", 2)?;
    let large = wait_for(&backend, large_value.as_bytes())?;
    assert_eq!(large.header("content-type"), Some("a/b"));
    let shortened = wait_for(&backend, b"head")?;
    assert_eq!(shortened.header("kafka-omitted-headers"), Some("1"));
    Ok(())
}

#[test]
fn the_trace_context_crosses_the_connector() -> Result<()> {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    const B3_TRACE: &str = "80f198ee56343ba864fe8b2a57d3eff7";
    const PRODUCER_SPAN: &str = "00f067aa0ba902b7";

    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    let record = RawRecord::new("w3c")
        .header("traceparent", format!("00-{TRACE}-{PRODUCER_SPAN}-01"))
        .header("tracestate", "shop=1")
        .header("baggage", "user=a%20b");
    let b3_record = RawRecord::new("b3").header("b3", format!("{B3_TRACE}-{PRODUCER_SPAN}-1"));
    broker.produce_raw("orders", 0, &[record, b3_record])?;

    let collector = Collector::start()?;
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    gateway.wait_until_ready()?;
    let endpoint = format!("http://{}", collector.http);
    let options = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
        ("OTEL_PROPAGATORS", "tracecontext,baggage,b3"),
    ];
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=Async";
    let _connector = connector_with(&broker, &gateway, &options, &[binding])?;

    let request = wait_for(&backend, b"w3c")?;
    assert_eq!(request.header("tracestate"), Some("shop=1"));
    assert_eq!(request.header("baggage"), Some("user=a%20b"));

    let traceparent = request.header("traceparent").context("no traceparent")?;
    let span = eventually("the span that the function continues", LIMIT, || {
        Ok(collector.spans().into_iter().find(|span| {
            let id = span["spanId"].as_str().unwrap_or_default();
            traceparent == format!("00-{TRACE}-{id}-01")
        }))
    })?;
    let consumer_kind = 5;
    assert_eq!(span["kind"], consumer_kind);
    assert_eq!(span["name"], "process orders");
    assert_eq!(span["parentSpanId"], PRODUCER_SPAN);
    assert_eq!(attribute(&span, "messaging.destination.name"), "orders");
    assert_eq!(attribute(&span, "messaging.operation.type"), "process");
    assert_eq!(attribute(&span, "messaging.system"), "kafka");

    let request = wait_for(&backend, b"b3")?;
    let b3 = request.header("b3").context("no b3")?;
    wait_until("the span of the trace in B3", LIMIT, || {
        Ok(collector.spans().iter().any(|span| {
            let id = span["spanId"].as_str().unwrap_or_default();
            b3.starts_with(&format!("{B3_TRACE}-{id}-1")) && span["parentSpanId"] == PRODUCER_SPAN
        }))
    })
}
