//! Calls outlast an outage whoever sends them, and their backlog gets all replicas. The tests print
//! their figures.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, Reply, Request, ok};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{Producer, QueueCounts, change, fixed, kill_leader, number_of, status};
use slimfaas_tests::report;
use slimfaas_tests::wait::Wait;

use super::local::{self, READY_REPLICAS};

/// The default of `SlimFaas/NumberParallelRequestPerPod`.
const SLOTS: usize = 10;

/// A server that answers 503 while it works on as many calls as it can. It starts in an outage.
struct LimitedServer {
    backend: Backend,
    load: Arc<Mutex<ServerLoad>>,
}

#[derive(Default)]
struct ServerLoad {
    /// Calls on which it can work at once; zero during an outage.
    capacity: usize,
    working: usize,
    peak_working: usize,
    /// The number of the call of each success.
    successes: Vec<usize>,
}

fn lock(load: &Mutex<ServerLoad>) -> MutexGuard<'_, ServerLoad> {
    load.lock().expect("no handler panics")
}

fn respond(shared: &Mutex<ServerLoad>, request: &Request, work: Duration) -> Reply {
    let mut load = lock(shared);
    if load.working >= load.capacity {
        return status(503);
    }
    load.working += 1;
    load.peak_working = load.peak_working.max(load.working);
    drop(load);

    sleep(work);

    let mut load = lock(shared);
    load.working -= 1;
    load.successes.push(number_of(request));
    ok("done")
}

impl LimitedServer {
    fn start(work: Duration) -> Result<Self> {
        let load = Arc::<Mutex<ServerLoad>>::default();
        let shared = Arc::clone(&load);
        let backend = Backend::start(move |request| respond(&shared, request, work))?;
        Ok(Self { backend, load })
    }

    fn set_capacity(&self, capacity: usize) {
        lock(&self.load).capacity = capacity;
    }

    /// Waits until each call has succeeded once or is a dead letter, and returns the number of those.
    fn wait_for_end(&self, gateway: &Gateway, calls: usize) -> Result<usize> {
        let pause = Duration::from_millis(500);
        let dead = Wait::new("an empty queue", Duration::from_secs(600))
            .pausing(pause..=pause)
            .retrying_errors()
            .for_value(|| {
                let queue = QueueCounts::read(gateway)?;
                Ok((queue.unfinished == 0).then_some(queue.dead))
            })?;

        let successes = lock(&self.load).successes.clone();
        let distinct = BTreeSet::from_iter(&successes).len();
        ensure!(distinct == successes.len(), "a call has succeeded twice");
        ensure!(
            distinct + dead == calls,
            "{distinct} succeeded, {dead} died"
        );
        Ok(dead)
    }
}

/// Pauses the queue, and stores the calls `{prefix}/0`, `{prefix}/1`, … of clients that take turns.
fn store_paused(gateway: &Gateway, prefix: &str, calls: usize, clients: u8) -> Result<()> {
    change(gateway, "POST", "app/pause")?;
    for (number, client) in (0..calls).zip((1..=clients).cycle()) {
        let target = format!("/async-function/app/{prefix}/{number}");
        let answer = Producer::connect(gateway, client)?.post(&target, "", 0)?;
        ensure!(answer.status == 202, "{}", answer.text());
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
struct OutageCase {
    calls: usize,
    clients: u8,
    work: Duration,
    outage: Duration,
}

const ONE_CALL_EACH: OutageCase = OutageCase {
    calls: 100,
    clients: 100,
    work: Duration::from_millis(50),
    outage: Duration::from_secs(60),
};

const LONG_CALLS: OutageCase = OutageCase {
    calls: 200,
    clients: 1,
    work: Duration::from_secs(5),
    outage: Duration::from_secs(20),
};

/// Runs an outage. If there are several gateways, their leader is killed in its middle.
fn check_outage(
    case: OutageCase,
    server: &LimitedServer,
    mut gateways: Vec<Gateway>,
) -> Result<()> {
    let size = gateways.len();
    store_paused(&gateways[0], "call", case.calls, case.clients)?;
    change(&gateways[0], "POST", "app/resume")?;
    let began = Instant::now();

    sleep(case.outage / 2);
    if size > 1 {
        kill_leader(&mut gateways)?;
    }
    sleep(case.outage / 2);
    server.set_capacity(usize::MAX);

    let dead = server.wait_for_end(&gateways[0], case.calls)?;
    let attempts = server.backend.requests().len();
    report::line(format!(
        "{case:?} on {size} gateways: {dead} dead letters, {attempts} attempts, {:.0?}",
        began.elapsed()
    ));

    assert_eq!(dead, 0);
    // Each call fails twice and succeeds once. Tokens, probes and lost attempts add the rest.
    assert!(attempts <= 3 * case.calls + 50, "{attempts} attempts");
    Ok(())
}

fn check_outage_on_three_gateways(case: OutageCase) -> Result<()> {
    let server = LimitedServer::start(case.work)?;
    let dir = Scratch::new("nodes")?;
    let peers = PeerGroup::new(&dir)?;

    // Each builder writes the token file, which a starting gateway would read meanwhile.
    let builders = [0, 1, 2].map(|node| (node, fixed(&server.backend, &dir, &json!({}))));
    let mut gateways = Vec::new();
    for (node, builder) in builders {
        gateways.push(peers.member(node, builder?).start()?);
    }
    for gateway in &gateways {
        gateway.wait_for_metric("slimfaas_store_voters", &[], 3)?;
    }
    check_outage(case, &server, gateways)
}

#[test]
fn a_hundred_callers_outlast_an_outage() -> Result<()> {
    let server = LimitedServer::start(ONE_CALL_EACH.work)?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&server.backend, &dir, &json!({}))?.start_ready()?;
    check_outage(ONE_CALL_EACH, &server, vec![gateway])
}

#[test]
fn a_hundred_callers_outlast_an_outage_and_the_leader() -> Result<()> {
    check_outage_on_three_gateways(ONE_CALL_EACH)
}

#[test]
fn long_calls_outlast_an_outage_and_the_leader() -> Result<()> {
    check_outage_on_three_gateways(LONG_CALLS)
}

#[test]
fn a_server_that_takes_one_call_at_a_time_loses_at_most_one() -> Result<()> {
    let server = LimitedServer::start(Duration::from_secs(3))?;
    server.set_capacity(1);
    let dir = Scratch::new("store")?;
    let gateway = fixed(&server.backend, &dir, &json!({}))?.start_ready()?;
    store_paused(&gateway, "call", 30, 1)?;
    change(&gateway, "POST", "app/resume")?;

    let dead = server.wait_for_end(&gateway, 30)?;
    let attempts = server.backend.requests().len();
    report::line(format!(
        "a busy server: {dead} dead letters, {attempts} attempts"
    ));
    assert!(dead <= 1, "{dead} dead letters");
    Ok(())
}

/// Lets `release` start a paused backlog, and checks that four replicas work on it at once.
fn check_backlog_gets_all_replicas(
    cause: &str,
    release: impl FnOnce(&Gateway, &LimitedServer) -> Result<()>,
) -> Result<()> {
    let server = LimitedServer::start(LONG_CALLS.work)?;
    let dir = Scratch::new("token")?;
    let annotations =
        json!({"SlimFaas/ReplicasMin": "1", "SlimFaas/Scale": r#"{"ReplicaMax": 4}"#});
    let gateway = local::start(&dir, annotations)?;
    gateway.wait_for_metric(READY_REPLICAS, &[], 1)?;

    let relay = format!("call?url=http://{}", server.backend.address);
    store_paused(&gateway, &relay, LONG_CALLS.calls, 1)?;
    release(&gateway, &server)?;
    let replicas = gateway.metric(READY_REPLICAS, &[])?;
    let began = Instant::now();
    assert_eq!(server.wait_for_end(&gateway, LONG_CALLS.calls)?, 0);

    let peak = lock(&server.load).peak_working;
    report::line(format!(
        "after {cause} with {replicas} replicas: {peak} calls at once, all done in {:.0?}",
        began.elapsed()
    ));
    assert_eq!(peak.div_ceil(SLOTS), 4, "{peak} calls at once");
    Ok(())
}

#[test]
fn the_backlog_of_a_pause_gets_all_replicas() -> Result<()> {
    check_backlog_gets_all_replicas("a pause", |gateway, server| {
        server.set_capacity(usize::MAX);
        change(gateway, "POST", "app/resume")
    })
}

#[test]
fn the_backlog_of_an_outage_gets_all_replicas() -> Result<()> {
    check_backlog_gets_all_replicas("an outage", |gateway, server| {
        change(gateway, "POST", "app/resume")?;
        server.backend.wait_for_requests(2 * LONG_CALLS.calls)?;
        sleep(Duration::from_secs(10));
        server.set_capacity(usize::MAX);
        Ok(())
    })
}
