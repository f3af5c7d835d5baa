//! Connector, gateway and broker crash while records flow; the function gets every one.
//!
//! `SLIMFAAS_KAFKA_RECORDS` sets the number of records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::wait::eventually;

use super::broker::{Broker, Connector, RawRecord};
use super::recorded::{Recorded, RecordingFunction};
use super::setup::variable_or;

const PARTITIONS: u32 = 6;
const KEYS: usize = 500;
/// Timeout for records to arrive after a crash.
const LIMIT: Duration = Duration::from_secs(600);
/// Timeout for the function to start.
const START_LIMIT: Duration = Duration::from_secs(60);

/// The process to restart: the connector and the gateway are killed, the broker is stopped
/// gracefully.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Connector,
    Gateway,
    Broker,
}

const FAULTS: [Fault; 8] = {
    use Fault::{Broker, Connector, Gateway};
    [
        Connector, Gateway, Connector, Broker, Connector, Connector, Gateway, Connector,
    ]
};

pub(super) fn records() -> usize {
    variable_or("SLIMFAAS_KAFKA_RECORDS", 10_000)
}

#[test]
fn every_record_is_queued_once() -> Result<()> {
    let sent_again = survive("Async", records())?.sent_again;
    ensure!(sent_again == 0, "{sent_again} records were queued twice");
    Ok(())
}

#[test]
fn records_of_a_key_stay_in_order() -> Result<()> {
    let out_of_order = survive("InOrder", records() / 5)?.out_of_order;
    ensure!(
        out_of_order == 0,
        "{out_of_order} records came before an earlier one of their key"
    );
    Ok(())
}

/// Writes a record for each number to the partition of its key, and waits until the broker has all.
fn produce(broker: &Broker, numbers: impl Iterator<Item = usize>) -> Result<()> {
    let mut batches = BTreeMap::<i32, Vec<RawRecord>>::new();
    for number in numbers {
        let key = number % KEYS;
        let partition = i32::try_from(key % PARTITIONS as usize)?;
        let record = RawRecord::new(number.to_string()).key(format!("key{key}"));
        batches.entry(partition).or_default().push(record);
    }

    for (partition, records) in batches {
        broker.produce_raw("orders", partition, &records)?;
    }
    Ok(())
}

/// Returns what the function has received, which is every record.
fn survive(deliver: &str, count: usize) -> Result<Recorded> {
    let begin = Instant::now();
    let mut broker = Broker::start()?;
    broker.create_topic("orders", PARTITIONS)?;
    let mut function = RecordingFunction::start(0, "")?;
    let (servers, url) = (broker.address.to_string(), function.url());
    // The lowest session timeout that the broker allows: a killed connector keeps its partitions
    // for this long.
    let dir = Scratch::new("client")?;
    let properties = dir.path().join("properties").display().to_string();
    std::fs::write(&properties, "session.timeout.ms=6000\n")?;
    let options = [
        ("Kafka__BootstrapServers", &*servers),
        ("Kafka__PropertiesFile", &*properties),
        ("Kafka__CheckIntervalSeconds", "1"),
        ("SlimFaas__BaseUrl", &*url),
    ];
    let binding = format!("Topic=orders ConsumerGroupId=shop FunctionName=shop Deliver={deliver}");
    let mut connector = Connector::start(&options, &[&binding])?;

    let mut numbers = 0..count;
    let share = count / (FAULTS.len() + 1);
    produce(&broker, numbers.by_ref().take(share))?;
    eventually("the first record wakes the function", START_LIMIT, || {
        Ok((function.calls()? > 0).then_some(()))
    })
    .with_context(|| connector.log())?;

    for fault in FAULTS {
        // The fault hits while the connector delivers, not while it waits for its partitions.
        let delivered = || connector.metric("slimfaaskafka_records_total", &["delivered"]);
        let enough = delivered()? + u64::try_from(share / 2)?;
        produce(&broker, numbers.by_ref().take(share))?;
        eventually("further records", LIMIT, || {
            Ok((delivered()? >= enough).then_some(()))
        })
        .with_context(|| format!("before {fault:?}: {}", connector.log()))?;
        match fault {
            Fault::Connector => connector.restart()?,
            Fault::Gateway => function.gateway.restart()?,
            Fault::Broker => broker.restart()?,
        }
    }
    produce(&broker, numbers)?;

    let ends = broker.ends("orders")?;
    let produced = usize::try_from(ends.values().sum::<i64>())?;
    ensure!(
        produced >= count,
        "the broker has {produced} of {count} records"
    );
    let arrived = eventually("all records", LIMIT, || {
        // Each poll parses the whole file.
        std::thread::sleep(Duration::from_millis(200));
        Ok((function.records()? == produced).then_some(()))
    });
    let recorded = function.recorded()?;
    for (partition, end) in ends {
        let found = recorded
            .offsets
            .get(&partition)
            .cloned()
            .unwrap_or_default();
        let missing: BTreeSet<i64> = (0..end).filter(|offset| !found.contains(offset)).collect();
        ensure!(
            missing.is_empty(),
            "partition {partition} lacks {missing:?}: {}",
            connector.log()
        );
    }
    arrived?;
    report::line(format!(
        "{deliver}: {produced} records in {:.0} s, {} calls: {} sent again by the connector, {} delivered again by the gateway",
        begin.elapsed().as_secs_f64(),
        recorded.calls,
        recorded.sent_again,
        recorded.redelivered
    ));
    Ok(recorded)
}
