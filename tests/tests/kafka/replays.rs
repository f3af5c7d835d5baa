//! A function fails until the store is full. Once it is repaired and its dead letters are replayed,
//! every record has succeeded.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::broker::{Broker, RawRecord};
use super::client;
use super::gateway::{Fixed, Gateway};
use super::setup::{LIMIT, connector, status, wait_for_lag};

const ADMIN_TOKEN: &str = "kafka-kafka-kafka-kafka-kafka-kafka";

/// A function's share of this volume is at most 1 MiB, which the records of each binding exceed.
const VOLUME: &str = "16MiB";
const RECORDS: usize = 50;
const RECORD_BYTES: usize = 30_000;

/// The options of a binding for each way by which a record reaches a function.
const BINDINGS: [(&str, &str); 3] = [
    ("async", "Deliver=Async FunctionName=shop"),
    ("ordered", "Deliver=InOrder FunctionName=shop"),
    ("event", "Deliver=Event EventName=paid"),
];

#[derive(Clone, Copy, Debug)]
enum Fault {
    Status(u16),
    Timeout,
}

#[test]
fn every_record_succeeds_after_a_full_store_and_a_replay() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    for _ in 0..RECORDS {
        broker.produce_raw("orders", 0, &[RawRecord::new(vec![b'x'; RECORD_BYTES])])?;
    }

    let faults = [400, 404, 429, 500].map(Fault::Status);
    thread::scope(|scope| {
        let broker = &broker;
        let mut cases = Vec::new();
        for fault in faults.into_iter().chain([Fault::Timeout]) {
            let case = move || fill_and_replay(broker, fault).with_context(|| format!("{fault:?}"));
            cases.push(scope.spawn(case));
        }

        for case in cases {
            case.join().expect("no case panics")?;
        }
        Ok(())
    })
}

fn fill_and_replay(broker: &Broker, fault: Fault) -> Result<()> {
    let function = FaultyFunction::start(fault)?;
    let dir = Scratch::new("store")?;
    let gateway = start_gateway(&function.backend, &dir)?;

    let groups = BINDINGS.map(|(mode, _)| format!("{fault:?}.{mode}"));
    let bindings = BINDINGS.map(|(mode, options)| {
        format!("Topic=orders ConsumerGroupId={fault:?}.{mode} EventType={mode} {options}")
    });
    let connector = connector(broker, &gateway, &bindings.each_ref().map(String::as_str))?;

    let queued_group = format!("group=\"{}\"", groups[0]);
    wait_until("the store is full, and has dead letters", LIMIT, || {
        let labels = [&*queued_group, "status=\"429\""];
        let is_full = connector.metric("slimfaaskafka_waits_total", &labels)? > 0;
        Ok(is_full && gateway.metric("slimfaas_function_dead_letters", &[])? >= 10)
    })
    .with_context(|| connector.log())?;

    function.is_repaired.store(true, Ordering::SeqCst);
    // Attempts that began before the repair may still become dead letters.
    wait_until("every record succeeds", LIMIT, || {
        replay_dead_letters(&gateway)?;
        thread::sleep(Duration::from_millis(500));
        Ok(function.successes() == BINDINGS.len() * RECORDS)
    })
    .with_context(|| format!("{} did: {}", function.successes(), connector.log()))?;

    for group in &groups {
        wait_for_lag(&connector, group, 0)?;
    }
    Ok(())
}

/// Starts a gateway whose queue makes a dead letter of each failed call.
fn start_gateway(backend: &Backend, dir: &Scratch) -> Result<Gateway> {
    let configuration = json!({
        "DefaultSync": {"HttpTimeout": 2},
        "DefaultAsync": {"HttpTimeout": 2, "TimeoutRetries": [], "RetryBudgetSeconds": 0},
    });
    let annotations = json!({
        "SlimFaas/SubscribeEvents": "Public:Stored:paid",
        "SlimFaas/Configuration": configuration.to_string(),
    });
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, ADMIN_TOKEN)?;

    Fixed::new()
        .function("shop", format!("http://{}", backend.address), &annotations)
        .set("SlimFaas__AdminTokenFile", token_file.display())
        .set(
            "SlimFaas__Store__Directory",
            dir.path().join("store").display(),
        )
        .set("SlimFaas__Store__VolumeBytes", VOLUME)
        .start_ready()
}

fn replay_dead_letters(gateway: &Gateway) -> Result<()> {
    let request = format!(
        "POST /async-functions/shop/dead-letters/replay HTTP/1.1\r\nhost: {}\r\n\
         authorization: Bearer {ADMIN_TOKEN}\r\ncontent-length: 0\r\n\r\n",
        gateway.address
    );
    let answer = client::request(gateway.address, &request)?;
    ensure!(answer.status == 200, "{}{}", answer.head, answer.text());
    Ok(())
}

/// A function that has its fault until it is repaired.
struct FaultyFunction {
    backend: Backend,
    is_repaired: Arc<AtomicBool>,
    /// The binding and the offset of each record that has succeeded.
    processed: Arc<Mutex<BTreeSet<[String; 2]>>>,
}

impl FaultyFunction {
    fn start(fault: Fault) -> Result<Self> {
        let is_repaired = Arc::<AtomicBool>::default();
        let processed = Arc::<Mutex<BTreeSet<_>>>::default();

        let works = Arc::clone(&is_repaired);
        let records = Arc::clone(&processed);
        let backend = Backend::start(move |request| {
            if works.load(Ordering::SeqCst) {
                let record = ["ce-type", "kafka-offset"]
                    .map(|name| request.header(name).unwrap_or_default().to_owned());
                records.lock().expect("no handler panics").insert(record);
                return ok("");
            }

            match fault {
                Fault::Status(code) => status(code),
                Fault::Timeout => {
                    thread::sleep(LIMIT);
                    ok("")
                }
            }
        })?;

        Ok(Self {
            backend,
            is_repaired,
            processed,
        })
    }

    fn successes(&self) -> usize {
        self.processed.lock().expect("no handler panics").len()
    }
}
