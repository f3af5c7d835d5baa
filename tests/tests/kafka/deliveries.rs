//! The requests that functions receive, and the handling of records that the gateway or a function
//! rejects.

use std::io::{Read as _, Write as _};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::backend::{Backend, keep, ok};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::{eventually, wait_until};

use super::broker::{Broker, Connector, RawRecord};
use super::setup::{LIMIT, connector, gateway, status, wait_for, wait_for_lag, wait_for_outcomes};

fn numbered(values: std::ops::Range<usize>) -> impl Iterator<Item = (String, String)> {
    values.map(|number| (format!("key{}", number % 10), format!("value{number}")))
}

#[test]
fn records_arrive_as_cloud_events() -> Result<()> {
    let (broker, dir, backend) = (
        Broker::start()?,
        Scratch::new("store")?,
        Backend::start(|_| ok(""))?,
    );
    broker.create_topic("orders", 1)?;
    let gateway = gateway(&backend, &dir, &[])?;
    let called = "Topic=orders ConsumerGroupId=a FunctionName=shop Deliver=Async Path=/in?x=1 EventType=com.example.order";
    let published = "Topic=orders ConsumerGroupId=b EventName=paid Deliver=Event";
    let _connector = connector(&broker, &gateway, &[called, published])?;
    let mut producer = broker.producer("orders", &["--reader-property", "parse.headers=true"])?;
    producer.write("shop:1,content-type:text/plain\tkey 1", "plain")?;
    producer.write(
        "ce_id:7,ce_source:/s,ce_type:paid,ce_specversion:1.0\tkey2",
        "event",
    )?;
    producer.finish()?;
    eventually("four deliveries", LIMIT, || {
        Ok((backend.requests().len() == 4).then_some(()))
    })?;
    let requests = backend.requests();
    let find = |body: &[u8], path: &str| {
        let found = requests
            .iter()
            .find(|request| request.body == body && request.target() == path);
        found.with_context(|| format!("no request to {path}"))
    };
    let id = find(b"plain", "/")?.header("ce-id").context("no id")?;
    ensure!(id.starts_with("orders/0/0/"), "{id}");
    for (path, event_type) in [("/in?x=1", "com.example.order"), ("/", "paid")] {
        let plain = find(b"plain", path)?;
        for (name, value) in [
            ("ce-type", event_type),
            ("ce-source", "/kafka/orders"),
            ("ce-id", id),
            ("ce-subject", "partition:0#0"),
            ("ce-partitionkey", "key%201"),
            ("content-type", "text/plain"),
            ("kafka-header-shop", "1"),
            ("kafka-offset", "0"),
        ] {
            assert_eq!(plain.header(name), Some(value), "{name} of {}", plain.head);
        }
        let event = find(b"event", path)?;
        let attributes = event.head.lines().filter(|line| line.starts_with("ce-"));
        let mut attributes: Vec<&str> = attributes.collect();
        attributes.sort_unstable();
        assert_eq!(
            attributes,
            [
                "ce-id: 7",
                "ce-source: /s",
                "ce-specversion: 1.0",
                "ce-type: paid"
            ]
        );
    }
    Ok(())
}

#[test]
fn a_rejected_record_is_kept_and_does_not_block_others() -> Result<()> {
    let (broker, dir) = (Broker::start()?, Scratch::new("store")?);
    for topic in ["large", "ordered"] {
        broker.create_topic(topic, 1)?;
    }
    let backend = Backend::start(|request| match request.body.starts_with(b"poison") {
        true => keep("HTTP/1.1 422 No\r\ncontent-length: 0\r\n\r\n"),
        false => ok(""),
    })?;
    let gateway = gateway(&backend, &dir, &[("SlimFaas__Queue__BodyBytes", "200KiB")])?;
    let bindings = [
        "Topic=large ConsumerGroupId=large FunctionName=shop Deliver=Async",
        "Topic=ordered ConsumerGroupId=ordered FunctionName=shop Deliver=InOrder",
    ];
    let connector = connector(&broker, &gateway, &bindings)?;
    // Neither the queue nor the function accepts the first record.
    let values = ["poison".repeat(40_000), "after".to_owned()];
    let records = values.map(|value| ("key".to_owned(), value));
    broker.produce("large", records)?;
    wait_for(&backend, b"after")?;
    wait_until("the first record waits", LIMIT, || {
        Ok(connector
            .log()
            .contains("failed to deliver or store a record"))
    })?;

    broker.produce(
        "ordered",
        ["poison", "next"].map(|value| ("key".to_owned(), value.to_owned())),
    )?;
    wait_for(&backend, b"next")?;
    eventually("a dead letter", LIMIT, || {
        Ok((gateway.metric("slimfaas_function_dead_letters", &[])? == 1).then_some(()))
    })?;
    wait_for_outcomes(&connector, "ordered", "set_aside", 1)?;
    wait_for_outcomes(&connector, "ordered", "delivered", 1)?;
    wait_for_lag(&connector, "ordered", 0)?;

    wait_for_outcomes(&connector, "large", "delivered", 1)?;
    wait_for_lag(&connector, "large", 2)
}

#[test]
fn an_ordered_record_is_delivered_only_when_its_handler_finishes() -> Result<()> {
    let (broker, dir) = (Broker::start()?, Scratch::new("store")?);
    broker.create_topic("ordered", 1)?;
    let (calls, (times, called_at)) = (AtomicUsize::new(0), std::sync::mpsc::channel());
    let backend = Backend::raw(move |mut stream, head| {
        times.send(Instant::now()).expect("the test is running");
        stream.read_exact(&mut [0]).expect("a body of one byte");
        let (start, declared, sent) = match calls.fetch_add(1, Ordering::SeqCst) {
            0 => ("429 Busy\r\nretry-after: 1", 0, 0),
            1 => ("200 Truncated", 900_000, 800_000),
            _ if head.starts_with("POST /items/ ") => ("200 OK", 0, 0),
            _ => ("307 Moved\r\nlocation: /items/", 0, 0),
        };
        let head =
            format!("HTTP/1.1 {start}\r\nconnection: close\r\ncontent-length: {declared}\r\n\r\n");
        stream
            .write_all((head + &"x".repeat(sent)).as_bytes())
            .expect("the response is read");
    })?;
    let gateway = gateway(&backend, &dir, &[])?;
    gateway.wait_until_ready()?;
    let binding = "Topic=ordered ConsumerGroupId=g FunctionName=shop Deliver=InOrder Path=/items";
    let _connector = connector(&broker, &gateway, &[binding])?;
    broker.produce("ordered", [("key".to_owned(), "1".to_owned())])?;
    let (first, second) = (
        called_at.recv_timeout(LIMIT)?,
        called_at.recv_timeout(LIMIT)?,
    );
    ensure!(
        second - first >= Duration::from_secs(1),
        "the retry did not wait for Retry-After"
    );
    // The third call is redirected. The record then goes to the queue, which follows the redirect.
    assert_eq!(backend.wait_for_requests(5)?[4].target(), "/items/");
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 1)
}

/// Starts a stand-in for the gateway that responds with `statuses` and then with 200, and a
/// connector for it.
fn scripted_gateway(
    broker: &Broker,
    statuses: &'static [u16],
    binding: &str,
) -> Result<(Backend, Connector)> {
    let requests = AtomicUsize::new(0);
    let gateway = Backend::start(move |_| {
        let number = requests.fetch_add(1, Ordering::SeqCst);
        status(statuses.get(number).copied().unwrap_or(200))
    })?;

    let servers = broker.address.to_string();
    let url = format!("http://{}", gateway.address);
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("SlimFaas__BaseUrl", &*url),
    ];
    Ok((gateway, Connector::start(&options, &[binding])?))
}

#[test]
fn a_missing_function_and_a_taken_key_cost_no_record_its_place() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("value").key("key")])?;

    let binding = "Topic=orders ConsumerGroupId=a FunctionName=shop Deliver=InOrder";
    let (gateway, connector) = scripted_gateway(&broker, &[404, 404], binding)?;
    let requests = gateway.wait_for_requests(3)?;
    ensure!(requests[1].target().starts_with("/async-function/"));
    assert_eq!(requests[2].target(), requests[0].target());
    wait_for_outcomes(&connector, "a", "delivered", 1)?;

    let binding = "Topic=orders ConsumerGroupId=b FunctionName=shop Deliver=Async";
    let (gateway, connector) = scripted_gateway(&broker, &[422], binding)?;
    let requests = gateway.wait_for_requests(2)?;
    let second_key = requests[1].header("idempotency-key");
    ensure!(second_key.is_some() && second_key != requests[0].header("idempotency-key"));
    wait_for_outcomes(&connector, "b", "delivered", 1)
}

#[test]
fn a_full_queue_pauses_partitions_and_loses_nothing() -> Result<()> {
    const RECORDS: usize = 10_000;
    static OPEN: AtomicBool = AtomicBool::new(false);
    static CALLS: AtomicUsize = AtomicUsize::new(0);
    let (broker, dir) = (Broker::start()?, Scratch::new("store")?);
    broker.create_topic("orders", 2)?;
    let backend = Backend::start(|_| {
        while !OPEN.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }
        CALLS.fetch_add(1, Ordering::SeqCst);
        ok("")
    })?;
    let gateway = gateway(&backend, &dir, &[("SlimFaas__Queue__Elements", "500")])?;
    let mut connector = connector(
        &broker,
        &gateway,
        &["Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=Async"],
    )?;
    broker.produce("orders", numbered(0..RECORDS))?;
    eventually("two paused partitions", LIMIT, || {
        Ok((connector.metric("slimfaaskafka_paused_partitions", &[])? == 2).then_some(()))
    })?;
    let waits = || connector.metric("slimfaaskafka_waits_total", &["status=\"429\""]);
    let before = eventually("a 429 from the gateway", LIMIT, || {
        Ok(Some(waits()?).filter(|waits| *waits > 0))
    })?;
    let begin = Instant::now();
    // The connector backs off. A busy machine can only lower this rate.
    std::thread::sleep(Duration::from_secs(5));
    let per_second = (waits()? - before) / begin.elapsed().as_secs();
    ensure!(
        per_second < 100,
        "{per_second} attempts per second while the queue is full"
    );
    eventually("most records still pending", LIMIT, || {
        Ok((9000..10_000)
            .contains(&connector.metric("slimfaaskafka_pending_messages", &[])?)
            .then_some(()))
    })?;
    OPEN.store(true, Ordering::SeqCst);
    // The deadline applies to each step, since a busy machine needs minutes for all records.
    for count in (500..=RECORDS).step_by(500) {
        wait_until(&format!("{count} records"), LIMIT, || {
            Ok(CALLS.load(Ordering::SeqCst) >= count)
        })?;
    }
    eventually("no lag", LIMIT, || {
        Ok((connector.metric("slimfaaskafka_pending_messages", &[])? == 0).then_some(()))
    })?;
    assert_eq!(CALLS.load(Ordering::SeqCst), RECORDS);
    let log = connector.log();
    let minutes = usize::try_from(begin.elapsed().as_secs() / 60)?;
    let warnings = log.matches("the gateway is not accepting records").count();
    ensure!(warnings <= minutes + 3 && !log.contains("ERROR"), "{log}");
    // A graceful shutdown commits the delivered offsets.
    ensure!(connector.terminate()?.success());
    Ok(())
}
