//! Records wait while their function fails, and a poison record does not hold up the others.
//!
//! `SLIMFAAS_OUTAGE_SECONDS` sets the length of the outages, and `SLIMFAAS_OUTAGE_CALLS` the number
//! of calls, events and records that wait for three gateways.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::{Scratch, Signal};
use slimfaas_tests::report;
use slimfaas_tests::wait::{eventually, wait_until};

use super::broker::{Broker, RawRecord};
use super::client;
use super::gateway::{Fixed, Gateway};
use super::setup::{
    LIMIT, connector, gateway, outcomes, status, variable_or, wait_for_lag, wait_for_outcomes,
};

/// Requests of an outage besides the two of each call: the ten retries of the budget, the probes of
/// ten minutes, and the attempts that a killed gateway had in flight.
const EXTRA_REQUESTS_MAX: usize = 10 + 30 + 10;
/// Calls of a quiet queue that the ten tokens turn into dead letters.
const DEAD_LETTERS_MAX: u64 = 5;

/// A function that fails until it is repaired, and then only for poison records.
struct FailingFunction {
    backend: Backend,
    state: Arc<Mutex<FunctionState>>,
}

#[derive(Default)]
struct FunctionState {
    is_repaired: bool,
    outage_requests: usize,
    /// The bodies of the successful requests, in their order.
    processed: Vec<String>,
}

impl FailingFunction {
    fn start(outage_status: u16) -> Result<Self> {
        let state = Arc::new(Mutex::new(FunctionState::default()));
        let shared = Arc::clone(&state);
        let backend = Backend::start(move |request| {
            let mut state = shared.lock().expect("no handler panics");
            let body = String::from_utf8_lossy(&request.body);

            if body == "poison" {
                status(500)
            } else if state.is_repaired {
                state.processed.push(body.into_owned());
                ok("")
            } else {
                state.outage_requests += 1;
                status(outage_status)
            }
        })?;
        Ok(Self { backend, state })
    }

    fn state(&self) -> std::sync::MutexGuard<'_, FunctionState> {
        self.state.lock().expect("no handler panics")
    }

    fn url(&self) -> String {
        format!("http://{}", self.backend.address)
    }

    fn distinct_processed(&self) -> usize {
        self.state().processed.iter().collect::<BTreeSet<_>>().len()
    }
}

fn outage_or(default_seconds: u64) -> Duration {
    Duration::from_secs(variable_or("SLIMFAAS_OUTAGE_SECONDS", default_seconds))
}

fn numbered(count: usize, keys: usize) -> Vec<RawRecord> {
    (0..count)
        .map(|number| RawRecord::new(number.to_string()).key((number % keys).to_string()))
        .collect()
}

/// Each binding has a function of its own, so that one outage covers all cases. It lasts longer
/// than the 31 seconds after which the connector gives up on a poison record.
#[test]
fn records_outlast_an_outage_and_poison_records_do_not() -> Result<()> {
    let broker = Broker::start()?;
    let poison = vec![RawRecord::new("poison").key("0")];
    // The name, the status of the outage, the records, and how many of them can be sent at once.
    let topics = [
        ("one-key", 503, numbered(20, 1), 1),
        ("many-keys", 500, numbered(400, 200), 200),
        ("events", 503, numbered(10, 10), 10),
        ("poison", 500, [poison, numbered(3, 1)].concat(), 1),
    ];

    let dir = Scratch::new("store")?;
    let mut fixed = Fixed::new().set("SlimFaas__Store__Directory", dir.path().display());
    let mut functions = Vec::new();
    let mut bindings = Vec::new();
    for (name, outage_status, records, _) in &topics {
        broker.create_topic(name, 1)?;
        broker.produce_raw(name, 0, records)?;

        let function = FailingFunction::start(*outage_status)?;
        function.state().is_repaired = *name == "poison";
        let no_retries = json!({"TimeoutRetries": []});
        let configuration = json!({"DefaultAsync": no_retries, "DefaultPublish": no_retries});
        let annotations = json!({
            "SlimFaas/SubscribeEvents": format!("Public:{name}"),
            "SlimFaas/Configuration": configuration.to_string(),
        });
        fixed = fixed.function(name, function.url(), &annotations);
        functions.push(function);

        let target = match *name {
            "events" => "Deliver=Event EventName",
            _ => "Deliver=InOrder FunctionName",
        };
        bindings.push(format!(
            "Topic={name} ConsumerGroupId={name} {target}={name}"
        ));
    }
    let gateway = fixed.start_ready()?;
    let bindings: Vec<&str> = bindings.iter().map(String::as_str).collect();
    let connector = connector(&broker, &gateway, &bindings)?;

    for function in &functions {
        function.backend.wait_for_requests(1)?;
    }
    let begin = Instant::now();
    wait_for_outcomes(&connector, "poison", "set_aside", 1)?;
    wait_for_outcomes(&connector, "poison", "delivered", 3)?;
    std::thread::sleep(outage_or(33).saturating_sub(begin.elapsed()));

    let waiting = || topics.iter().zip(&functions).take(3);
    for ((name, _, records, sendable), function) in waiting() {
        wait_for_lag(&connector, name, records.len() as u64)?;
        assert_eq!(outcomes(&connector, name, "delivered")?, 0, "{name}");

        let mut state = function.state();
        state.is_repaired = true;
        let requests = state.outage_requests;
        report::line(format!("{name}: {requests} requests during the outage"));
        let expected = 2 * sendable..=2 * sendable + EXTRA_REQUESTS_MAX;
        ensure!(expected.contains(&requests), "{name}: {requests}");
    }
    for ((name, _, records, _), function) in waiting() {
        wait_for_outcomes(&connector, name, "delivered", records.len() as u64)?;
        wait_for_lag(&connector, name, 0)?;
        assert_eq!(function.distinct_processed(), records.len(), "{name}");
    }

    let in_order: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    assert_eq!(functions[0].state().processed, in_order);
    let processed = functions[1].state().processed.clone();
    let position = |number: usize| {
        processed
            .iter()
            .position(|body| *body == number.to_string())
    };
    ensure!((0..200).all(|first| position(first) < position(first + 200)));

    gateway.wait_for_metric("slimfaas_function_dead_letters", &[], 1)
}

#[test]
fn an_event_that_its_subscriber_rejects_waits_in_kafka() -> Result<()> {
    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &[RawRecord::new("rejected")])?;

    let function = FailingFunction::start(422)?;
    let dir = Scratch::new("store")?;
    let gateway = gateway(&function.backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g EventName=paid Deliver=Event";
    let mut first = connector(&broker, &gateway, &[binding])?;
    function.backend.wait_for_requests(2)?;
    ensure!(first.terminate()?.success());

    function.state().is_repaired = true;
    let second = connector(&broker, &gateway, &[binding])?;
    wait_for_outcomes(&second, "g", "delivered", 1)?;
    wait_for_lag(&second, "g", 0)
}

/// The poison records need more tokens than the budget has, and fail only after the rest of their
/// window was delivered. The window has more than half of the connector's memory budget.
#[test]
fn poison_records_do_not_stall_a_backlog() -> Result<()> {
    const WINDOW: usize = 2000;
    const POISON_RECORDS: usize = 10;
    const GOOD_RECORDS: usize = WINDOW + 100;

    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    broker.produce_raw("orders", 0, &vec![RawRecord::new("poison"); POISON_RECORDS])?;
    let batch = [(); 100].map(|()| RawRecord::new("x".repeat(9000)));
    for _ in 0..GOOD_RECORDS / batch.len() {
        broker.produce_raw("orders", 0, &batch)?;
    }

    let processed = AtomicUsize::new(0);
    let backend = Backend::start(move |request| {
        if request.body != b"poison" {
            processed.fetch_add(1, Ordering::SeqCst);
            return ok("");
        }
        while processed.load(Ordering::SeqCst) < WINDOW - POISON_RECORDS {
            std::thread::sleep(Duration::from_millis(10));
        }
        status(500)
    })?;
    let dir = Scratch::new("store")?;
    let gateway = gateway(&backend, &dir, &[])?;
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=shop Deliver=InOrder";
    let connector = connector(&broker, &gateway, &[binding])?;

    wait_for_outcomes(&connector, "g", "set_aside", POISON_RECORDS as u64)?;
    wait_for_outcomes(&connector, "g", "delivered", GOOD_RECORDS as u64)?;
    wait_for_lag(&connector, "g", 0)
}

/// Returns the dead letters of a function, from the gateway that knows of most.
fn dead_letters(gateways: &[Gateway], function: &str) -> Result<u64> {
    let label = format!("function=\"{function}\"");
    let mut count = 0;
    for gateway in gateways {
        count = count.max(gateway.metric("slimfaas_function_dead_letters", &[&label])?);
    }
    Ok(count)
}

fn find_leader(gateways: &[Gateway]) -> Result<usize> {
    eventually("a leader of three voters", LIMIT, || {
        for (index, gateway) in gateways.iter().enumerate() {
            if gateway.metric("slimfaas_store_leads", &[])? == 1
                && gateway.metric("slimfaas_store_voters", &[])? == 3
            {
                return Ok(Some(index));
            }
        }
        Ok(None)
    })
}

/// Sends a request until the gateway accepts it, as a client does after 429 or 503.
fn submit(gateway: &Gateway, target: &str, number: usize) -> Result<()> {
    wait_until(&format!("{target} is accepted"), LIMIT, || {
        let answer = client::post(gateway.address, target, number.to_string().as_bytes())?;
        ensure!(
            matches!(answer.status, 200..=204 | 429 | 503),
            "{}",
            answer.head
        );
        Ok(answer.status < 300)
    })
}

#[test]
fn calls_events_and_records_outlast_an_outage_and_their_leader() -> Result<()> {
    const NAMES: [&str; 3] = ["calls", "events", "records"];
    let count: usize = variable_or("SLIMFAAS_OUTAGE_CALLS", 300);
    let outage = outage_or(20);

    let broker = Broker::start()?;
    broker.create_topic("orders", 1)?;
    let functions = NAMES.map(|_| FailingFunction::start(503));
    let functions: Vec<_> = functions.into_iter().collect::<Result<_>>()?;

    let dir = Scratch::new("stores")?;
    let group = PeerGroup::new(&dir)?;
    let mut gateways = Vec::new();
    for node in 0..3 {
        let subscriber = json!({"SlimFaas/SubscribeEvents": "Public:Stored:paid"});
        let fixed = Fixed::new()
            .function("calls", functions[0].url(), &json!({}))
            .function("events", functions[1].url(), &subscriber)
            .function("records", functions[2].url(), &json!({}));
        gateways.push(group.member(node, fixed).start()?);
    }
    for gateway in &gateways {
        gateway.wait_until_ready()?;
    }
    let follower = &gateways[(find_leader(&gateways)? + 1) % 3];
    let binding = "Topic=orders ConsumerGroupId=g FunctionName=records Deliver=Async";
    let connector = connector(&broker, follower, &[binding])?;

    let begin = Instant::now();
    for batch in numbered(count, 100).chunks(1000) {
        broker.produce_raw("orders", 0, batch)?;
    }
    for number in 0..count {
        submit(follower, "/async-function/calls/", number)?;
        submit(follower, "/publish-event/paid", number)?;
    }

    std::thread::sleep((outage / 2).saturating_sub(begin.elapsed()));
    let leader = find_leader(&gateways)?;
    gateways[leader].signal(Signal::KILL)?;
    gateways[leader].restart()?;
    std::thread::sleep(outage.saturating_sub(begin.elapsed()));

    let outage = begin.elapsed();
    for function in &functions {
        function.state().is_repaired = true;
    }
    let limit = LIMIT + Duration::from_millis(50) * u32::try_from(count)?;
    for (name, function) in NAMES.iter().zip(&functions) {
        wait_until(&format!("all {name} end"), limit, || {
            let dead = dead_letters(&gateways, name)?;
            ensure!(dead <= DEAD_LETTERS_MAX, "{name}: {dead} dead letters");
            Ok(function.distinct_processed() + usize::try_from(dead)? == count)
        })
        .with_context(|| format!("{} of {count} did", function.distinct_processed()))?;

        let requests = function.state().outage_requests;
        let recovery = begin.elapsed() - outage;
        report::line(format!(
            "{count} {name}: {requests} requests during an outage of {outage:.0?}; all had \
             ended {recovery:.0?} after it"
        ));
        ensure!(
            requests <= 2 * count + EXTRA_REQUESTS_MAX,
            "{name}: {requests}"
        );
    }

    wait_for_lag(&connector, "g", 0)
}
