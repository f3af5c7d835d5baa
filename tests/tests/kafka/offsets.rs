//! Where a group starts, what it commits, and how it hands partitions over.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::broker::{Broker, RawRecord};
use super::setup::{
    LIMIT, connector, connector_with, gateway, outcomes, status, wait_for, wait_for_lag,
};

fn bodies(backend: &Backend) -> BTreeSet<Vec<u8>> {
    let requests = backend.requests().into_iter();
    requests.map(|request| request.body).collect()
}

#[test]
fn latest_applies_only_to_a_new_group() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 4)?;
    broker.produce_raw("orders", 1, &[RawRecord::new("old")])?;

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=Async StartAt=latest";
    let mut first = connector(&broker, &gateway, &[binding])?;
    wait_until("the connector reads the topic", LIMIT, || {
        broker.produce_raw("orders", 0, &[RawRecord::new("first")])?;
        Ok(!backend.requests().is_empty())
    })?;
    ensure!(first.terminate()?.success());

    // While no connector runs, two partitions are added, and each partition gets a record.
    broker.set_partitions("orders", 6)?;
    for partition in 0..6 {
        let record = RawRecord::new(format!("new{partition}"));
        broker.produce_raw("orders", partition, &[record])?;
    }

    let second = connector(&broker, &gateway, &[binding])?;
    for partition in 0..6 {
        wait_for(&backend, format!("new{partition}").as_bytes())?;
    }
    wait_for_lag(&second, "g", 0)?;
    ensure!(!bodies(&backend).contains(&b"old"[..]));
    Ok(())
}

#[test]
fn a_pattern_reads_and_commits_each_of_its_topics() -> Result<()> {
    let broker = Broker::start()?;
    let records = |topic: &str, count: usize| -> Vec<RawRecord> {
        let values = (0..count).map(|number| format!("{topic}/{number}"));
        values.map(RawRecord::new).collect()
    };
    for (topic, count) in [("orders-eu", 30), ("orders-us", 10), ("other", 1)] {
        broker.create_topic(topic, 1)?;
        broker.produce_raw(topic, 0, &records(topic, count))?;
    }

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    let bindings = [
        "Topic=^orders.* ConsumerGroupId=g FunctionName=shop Deliver=Async",
        "Topic=^orders.* ConsumerGroupId=idle FunctionName=shop",
    ];
    let connector = connector(&broker, &gateway, &bindings)?;

    wait_for_lag(&connector, "idle", 40)?;
    wait_for_lag(&connector, "g", 0)?;
    wait_until("all records", LIMIT, || Ok(bodies(&backend).len() == 40))
}

#[test]
fn records_that_kafka_deletes_uncommitted_are_counted_once() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("committed")])?;

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    let waking = "Topic=orders ConsumerGroupId=g FunctionName=shop";
    let mut consumer = connector(&broker, &gateway, &[&format!("{waking} Deliver=Async")])?;
    wait_for_lag(&consumer, "g", 0)?;
    ensure!(consumer.terminate()?.success());

    broker.produce_raw("orders", 0, &["lost", "lost", "kept"].map(RawRecord::new))?;
    let file = dir.path().join("delete.json");
    let offsets = r#"{"version":1,"partitions":[{"topic":"orders","partition":0,"offset":3}]}"#;
    std::fs::write(&file, offsets)?;
    let server = broker.address.to_string();
    let file = file.display().to_string();
    let arguments = ["--bootstrap-server", &server, "--offset-json-file", &file];
    broker.tool("org.apache.kafka.tools.DeleteRecordsCommand", &arguments)?;

    let waker = connector(&broker, &gateway, &[waking])?;
    wait_for_lag(&waker, "g", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("for another measurement")])?;
    wait_for_lag(&waker, "g", 2)?;
    assert_eq!(outcomes(&waker, "g", "expired")?, 2);
    ensure!(waker.log().contains("Kafka deleted records"));
    Ok(())
}

#[test]
fn transaction_markers_are_no_lag() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_in_transaction("orders", 3)?;

    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = gateway(&backend, &dir, &[])?;
    let waking = "Topic=orders ConsumerGroupId=g FunctionName=shop";
    let waker = connector(&broker, &gateway, &[waking])?;
    wait_for_lag(&waker, "g", 4)?;

    // This consumer commits the offset after each record, so it stops before the marker.
    let mut consumer = connector(&broker, &gateway, &[&format!("{waking} Deliver=Async")])?;
    backend.wait_for_requests(3)?;
    wait_for_lag(&waker, "g", 0)?;
    ensure!(consumer.terminate()?.success());

    broker.produce_raw("orders", 0, &[RawRecord::new("after the marker")])?;
    wait_for_lag(&waker, "g", 2)?;
    wait_until("a stalled partition", LIMIT, || {
        Ok(waker.metric("slimfaaskafka_stalled_seconds", &[])? > 0)
    })
}

#[test]
fn a_revocation_waits_for_requests_in_flight() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 2)?;
    for partition in 0..2 {
        let records =
            ["slow", "next"].map(|value| RawRecord::new(value).key(partition.to_string()));
        broker.produce_raw("orders", partition, &records)?;
    }

    let (backend, latch) = Backend::blocked()?;
    let dir = Scratch::new("store")?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=InOrder";
    let options = [("SLIMFAAS_LOG", "info,slimfaas_kafka=debug")];
    let first = connector_with(&broker, &gateway, &options, &[binding])?;
    backend.wait_for_requests(2)?;

    let second = connector(&broker, &gateway, &[binding])?;
    wait_until("a revoked partition waits", LIMIT, || {
        let is_waiting = first.log().contains("waiting for the requests in flight");
        Ok(is_waiting || backend.requests().len() > 2)
    })?;
    assert_eq!(backend.requests().len(), 2, "one call of each key");
    latch.open();

    wait_for_lag(&second, "g", 0)?;
    assert_eq!(backend.requests().len(), 4, "no record is repeated");
    wait_until("the second connector took a record over", LIMIT, || {
        Ok(second.metric("slimfaaskafka_records_total", &[])? == 1)
    })
}

#[test]
fn a_stop_behind_a_stuck_record_repeats_at_most_the_window() -> Result<()> {
    const RECORDS: usize = 2300;
    /// The window, and a record for each probe.
    const REPEATS_MAX: usize = 2000 + 20;
    static IS_STUCK: AtomicBool = AtomicBool::new(true);

    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("stuck").key("key")])?;
    broker.produce_raw("orders", 0, &vec![RawRecord::new("quick"); RECORDS])?;

    let backend = Backend::start(|request| {
        let fails = request.body == b"stuck" && IS_STUCK.load(Ordering::SeqCst);
        status(if fails { 503 } else { 200 })
    })?;
    let dir = Scratch::new("store")?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=InOrder";
    let mut first = connector(&broker, &gateway, &[binding])?;
    wait_until("the window is delivered", LIMIT, || {
        Ok(outcomes(&first, "g", "delivered")? >= 1999)
    })?;
    ensure!(first.terminate()?.success());

    IS_STUCK.store(false, Ordering::SeqCst);
    let second = connector(&broker, &gateway, &[binding])?;
    wait_for_lag(&second, "g", 0)?;

    let requests = backend.requests().into_iter();
    let quick = requests.filter(|request| request.body == b"quick").count();
    ensure!(
        (RECORDS..=RECORDS + REPEATS_MAX).contains(&quick),
        "{quick}"
    );
    Ok(())
}

#[test]
fn a_broker_that_hangs_during_the_last_commit_does_not_block_the_exit() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("last")])?;

    let dir = Scratch::new("store")?;
    let (backend, latch) = Backend::blocked()?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding =
        "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=InOrder StartAt=earliest";
    let mut connector = connector(&broker, &gateway, &[binding])?;
    wait_for(&backend, b"last")?;

    broker.hang()?;
    latch.open();
    ensure!(connector.terminate()?.success());

    let log = connector.log();
    ensure!(log.contains("has not confirmed the last commit"), "{log}");
    Ok(())
}
