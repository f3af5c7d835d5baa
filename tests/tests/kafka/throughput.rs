//! Records of 1 KiB into the queue of a function that takes none, beside Kafka's console consumer reading the same topic.
//!
//! `SLIMFAAS_KAFKA_RECORDS` sets the number of records. Only optimized builds give meaningful figures.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;

use super::broker::{Broker, Connector};
use super::client::eventually;
use super::crashes::records;
use super::gateway::Fixed;

const LIMIT: Duration = Duration::from_secs(300);
/// 32 MiB of records, 8 MiB read ahead, and the program itself.
const MEMORY_KIB_MAX: u64 = 200 << 10;

#[test]
fn memory_is_bounded_while_the_function_takes_nothing() -> Result<()> {
    let (broker, dir, count) = (Broker::start()?, Scratch::new("store")?, records());
    broker.create_topic("orders", 6)?;
    let (server, number) = (broker.address.to_string(), count.to_string());
    let bootstrap = format!("bootstrap.servers={server}");
    let produce = ["--topic", "orders", "--num-records", &number, "--record-size", "1024", "--throughput", "-1"];
    broker.tool(
        "org.apache.kafka.tools.ProducerPerformance",
        &[&produce[..], &["--producer-props", &bootstrap]].concat(),
    )?;

    let begin = Instant::now();
    let consume = ["--bootstrap-server", &server, "--topic", "orders", "--from-beginning", "--max-messages", &number];
    broker.tool("org.apache.kafka.tools.consumer.ConsoleConsumer", &consume)?;
    let consumer = begin.elapsed();

    let backend = Backend::start(|_| {
        std::thread::sleep(LIMIT);
        ok("")
    })?;
    let gateway = Fixed::at(backend.address).set("SlimFaas__Store__Directory", dir.path().display()).start()?;
    let url = format!("http://{}", gateway.address);
    let begin = Instant::now();
    let options = [("Kafka__BootstrapServers", &*server), ("SlimFaas__BaseUrl", &*url)];
    let connector = Connector::start(&options, &["Topic=orders ConsumerGroupId=g FunctionName=f Deliver=Async"])?;
    let stored = || connector.metric("slimfaaskafka_records_total", &["delivered"]);
    eventually("all records in the queue", LIMIT, || Ok((stored()? >= count as u64).then_some(())))?;
    let (elapsed, memory) = (begin.elapsed(), connector.memory("VmHWM")?);
    let rate = |time: Duration| count as f64 / time.as_secs_f64();
    report::line(format!(
        "{count} records of 1 KiB: {:.0}/s into the queue, {:.0}/s by the console consumer; connector {} MiB at most",
        rate(elapsed),
        rate(consumer),
        memory >> 10
    ));
    ensure!(memory < MEMORY_KIB_MAX, "the connector took {memory} KiB");
    Ok(())
}
