//! The connector's memory while records of 1 KiB wait for a function that never responds.
//!
//! `SLIMFAAS_KAFKA_RECORDS` sets the number of records.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::wait::{eventually, wait_until};

use super::broker::{Broker, Connector};
use super::crashes::records;
use super::gateway::Fixed;
use super::setup::{connector, gateway};

const LIMIT: Duration = Duration::from_secs(300);
/// Memory limit in KiB: 32 MiB of records, 8 MiB of prefetch, and the process itself.
const MEMORY_KIB_MAX: u64 = 200 << 10;

#[test]
fn memory_is_bounded_while_the_function_hangs() -> Result<()> {
    let (broker, dir, count) = (Broker::start()?, Scratch::new("store")?, records());
    broker.create_topic("orders", 6)?;
    let (server, number) = (broker.address.to_string(), count.to_string());
    let bootstrap = format!("bootstrap.servers={server}");
    let produce = [
        "--topic",
        "orders",
        "--num-records",
        &number,
        "--record-size",
        "1024",
        "--throughput",
        "-1",
    ];
    broker.tool(
        "org.apache.kafka.tools.ProducerPerformance",
        &[&produce[..], &["--command-property", &bootstrap]].concat(),
    )?;

    let backend = Backend::start(|_| {
        std::thread::sleep(LIMIT);
        ok("")
    })?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Store__Directory", dir.path().display())
        .start()?;
    let url = format!("http://{}", gateway.address);
    let begin = Instant::now();
    let options = [
        ("Kafka__BootstrapServers", &*server),
        ("SlimFaas__BaseUrl", &*url),
    ];
    let connector = Connector::start(
        &options,
        &["Topic=orders ConsumerGroupId=g FunctionName=f Deliver=Async"],
    )?;
    let stored = || connector.metric("slimfaaskafka_records_total", &["delivered"]);
    eventually("all records in the queue", LIMIT, || {
        Ok((stored()? >= count as u64).then_some(()))
    })?;
    let (elapsed, memory) = (begin.elapsed(), connector.memory("VmHWM")?);
    let rate = count as f64 / elapsed.as_secs_f64();
    report::line(format!(
        "{count} records of 1 KiB: {rate:.0}/s into the queue; peak memory {} MiB",
        memory >> 10
    ));
    ensure!(memory < MEMORY_KIB_MAX, "the connector used {memory} KiB");
    Ok(())
}

/// The topic has 200 MiB of JSON, which take a few MiB with zstd.
#[test]
fn the_read_ahead_of_compressed_records_is_bounded() -> Result<()> {
    const PARTITIONS: u32 = 8;
    /// Half of the chart's memory limit.
    const MEMORY_KIB_MAX: u64 = 128 << 10;

    let broker = Broker::start()?;
    broker.create_topic("orders", PARTITIONS)?;
    let dir = Scratch::new("store")?;
    let payloads = dir.path().join("payloads");
    let item = r#"{"article": "a blue shirt", "price": 1999},"#.repeat(23);
    let lines: Vec<String> = (0..10_000)
        .map(|order| format!(r#"{{"order": {order}, "items": [{item} null]}}"#))
        .collect();
    std::fs::write(&payloads, lines.join("\n"))?;

    let arguments = format!(
        "--topic orders --num-records 200000 --payload-file {} --throughput -1 \
         --command-property bootstrap.servers={} compression.type=zstd linger.ms=100",
        payloads.display(),
        broker.address
    );
    let arguments: Vec<&str> = arguments.split(' ').collect();
    broker.tool("org.apache.kafka.tools.ProducerPerformance", &arguments)?;

    let (backend, _latch) = Backend::blocked()?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=InOrder";
    let connector = connector(&broker, &gateway, &[binding])?;
    wait_until("all partitions are paused", LIMIT, || {
        Ok(connector.metric("slimfaaskafka_paused_partitions", &[])? == u64::from(PARTITIONS))
    })?;

    let memory = connector.memory("VmHWM")?;
    report::line(format!(
        "compressed records: peak memory {} MiB",
        memory >> 10
    ));
    ensure!(memory < MEMORY_KIB_MAX, "the connector used {memory} KiB");
    Ok(())
}
