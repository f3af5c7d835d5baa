//! Durable calls under kills and partitions: clients resend keyed calls through random nodes until
//! they get a 202.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, Reply, Request, keep, ok};
use slimfaas_tests::ledger::Ledger;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::random::Random;
use slimfaas_tests::report::line;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::client::{Answer, Connection};
use super::cluster::{Cluster, NODES};
use super::namespaces::{Namespaces, unavailable_reason};
use super::partitions::PARTITIONS;
use super::scenario::{PROGRESS_TIMEOUT, SEED, SUITE};

/// Environment variable with the number of calls.
const CALLS: &str = "SLIMFAAS_KEYED_CALLS";
const CALLS_DEFAULT: u64 = 2000;
/// Faults that are injected however few calls there are.
const FAULTS_MIN: usize = 4;
/// Most clients wait for a timeout during a fault, so a long run has more of them.
const CLIENTS: RangeInclusive<u64> = 16..=256;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);

/// The observations of all threads.
struct Observed {
    ledger: Mutex<Ledger>,
    /// Ids of the calls whose callback has arrived.
    callbacks: Mutex<BTreeSet<String>>,
    began: Instant,
    next_key: AtomicU64,
    responses: AtomicU64,
    replays: AtomicU64,
    has_enough_faults: AtomicBool,
}

impl Observed {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no thread panics")
    }

    fn now_ms(&self) -> u64 {
        self.began
            .elapsed()
            .as_millis()
            .try_into()
            .expect("a short time")
    }

    /// The function, and the receiver of callbacks. No two responses are the same.
    fn serve(&self, request: &Request) -> Reply {
        let header = |name| request.header(name).unwrap_or_default();
        let Ok(key) = request.target()[1..].parse::<u64>() else {
            self.callbacks
                .lock()
                .expect("no thread panics")
                .insert(header("x-call-id").to_owned());
            return ok("");
        };
        self.ledger()
            .delivered(key, header("slimfaas-element-id"), self.now_ms());
        if key % 499 == 0 && header("slimfaas-try-number") == "1" {
            return keep("HTTP/1.1 500 So\r\ncontent-length: 0\r\n\r\n");
        }
        self.ledger().processed(key);
        ok(&self.responses.fetch_add(1, Ordering::Relaxed).to_string())
    }
}

/// An acknowledged call.
struct Stored {
    key: u64,
    id: String,
    location: String,
    has_callback: bool,
}

struct KeyedClient<'a> {
    number: u64,
    observed: &'a Observed,
    nodes: &'a [SocketAddr],
    connections: [Option<Connection>; NODES],
    random: Random,
}

impl KeyedClient<'_> {
    /// Sends a request to random nodes until one gives an answer other than 429 and 503.
    fn send(&mut self, request: &str) -> Result<Answer> {
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        while Instant::now() < deadline {
            let node = self.random.below(NODES);
            let open = || Connection::open_within(self.nodes[node], CLIENT_TIMEOUT);
            let answered = self.connections[node]
                .take()
                .map_or_else(open, Ok)
                .and_then(|mut connection| {
                    connection.send(request)?;
                    Ok((connection.answer()?, connection))
                });
            match answered {
                Ok((answer, connection)) if !matches!(answer.status, 429 | 503) => {
                    self.connections[node] = Some(connection);
                    return Ok(answer);
                }
                _ => std::thread::sleep(Duration::from_millis(20)),
            }
        }
        bail!("no node answers {request:?}")
    }

    fn call(&mut self, key: u64) -> Result<Stored> {
        let line = self.number.is_multiple_of(2).then_some(self.number);
        // External callers cannot combine a delay with an ordering key.
        let delay_ms = (line.is_none() && key.is_multiple_of(25)).then_some(300);
        let has_callback = key % 10 == 1;
        let mut headers = format!("Authorization: Bearer crash\r\nIdempotency-Key: {key}\r\n");
        headers.extend(line.map(|line| format!("SlimFaas-Ordering-Key: {line}\r\n")));
        headers.extend(delay_ms.map(|delay| format!("SlimFaas-Delay: 0.{delay}\r\n")));
        headers.extend(
            has_callback
                .then(|| format!("X-Callback-Url: http://{}/done\r\n", Namespaces::function())),
        );
        self.observed
            .ledger()
            .begin(key, self.observed.now_ms() + delay_ms.unwrap_or(0), line);
        let request = format!(
            "POST /async-function/f/{key} HTTP/1.1\r\nHost: f\r\n{headers}Content-Length: 1\r\n\r\nx"
        );
        loop {
            let answer = self.send(&request)?;
            ensure!(
                answer.status == 202,
                "call {key}: {}{}",
                answer.head,
                answer.text()
            );
            let header = |name| answer.header(name).map(str::to_owned).context(name);
            let stored = Stored {
                key,
                id: header("slimfaas-element-id")?,
                location: header("location")?,
                has_callback,
            };
            self.observed.ledger().acknowledged(key, &stored.id);
            self.observed.replays.fetch_add(
                header("idempotent-replayed").is_ok().into(),
                Ordering::Relaxed,
            );
            // One response in ten counts as lost.
            if self.random.below(10) > 0 {
                return Ok(stored);
            }
        }
    }

    /// Reads a result from any node, and returns whether there is one.
    fn read(&mut self, call: &Stored, wait_secs: u32) -> Result<bool> {
        let request = format!(
            "GET {}/result HTTP/1.1\r\nHost: f\r\nPrefer: wait={wait_secs}\r\n\r\n",
            call.location
        );
        let answer = self.send(&request)?;
        ensure!(
            matches!(answer.status, 200 | 202),
            "result of call {}: {}{}",
            call.key,
            answer.head,
            answer.text()
        );
        if answer.status == 200 {
            self.observed.ledger().result(call.key, true, answer.text());
        }
        Ok(answer.status == 200)
    }

    fn run(mut self, calls: u64) -> Result<Vec<Stored>> {
        let mut stored: Vec<Stored> = Vec::new();
        loop {
            let key = self.observed.next_key.fetch_add(1, Ordering::Relaxed);
            if key >= calls && self.observed.has_enough_faults.load(Ordering::Relaxed) {
                break;
            }
            stored.push(self.call(key)?);
            // The first read comes right after the 202, and must not get 404.
            self.read(&stored[stored.len() - 1], 0)?;
            self.read(&stored[stored.len().saturating_sub(10)], 0)?;
        }
        for call in &stored {
            eventually("a result", PROGRESS_TIMEOUT, || {
                Ok(self.read(call, 2)?.then_some(()))
            })?;
        }
        Ok(stored)
    }
}

fn cluster(namespaces: &Namespaces, dir: &Path) -> Result<Cluster> {
    let function = Namespaces::function();
    let mut cluster = Cluster::new(&namespaces.node_addresses(), function, dir, 1, false)?;
    let annotations = json!({
        "SlimFaas/NumberParallelRequest": "32",
        "SlimFaas/NumberParallelRequestPerPod": "32",
        "SlimFaas/Configuration": json!({"DefaultAsync": {"HttpTimeout": 20, "TimeoutRetries": ([1; 8])}}).to_string(),
        "SlimFaas/ResultTtlSeconds": "86400",
        "SlimFaas/ExternalOptions": "Delay:1,OrderingKey",
        "SlimFaas/CallbackUrls": format!("http://{function}/done"),
    });
    let functions = json!({"Functions": [{"Name": "f", "Url": format!("http://{function}"), "Annotations": annotations}]});
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        node.prefix = namespaces.prefix(number);
        node.environment = vec![
            (
                "MOCK_KUBERNETES_FUNCTIONS".to_owned(),
                functions.to_string(),
            ),
            (
                "SlimFaas__Queue__CallbackNetworks".to_owned(),
                function.ip().to_string(),
            ),
        ];
    }
    cluster.start_all().map(|()| cluster)
}

/// Kills or partitions a node for a while; every second time the leader.
fn inject(
    cluster: &mut Cluster,
    namespaces: &Namespaces,
    random: &mut Random,
    round: usize,
) -> Result<()> {
    let node = if round % 4 < 2 {
        cluster.leader()?
    } else {
        random.below(NODES)
    };
    if round.is_multiple_of(2) {
        cluster.kill(node)?;
        std::thread::sleep(random.millis(50, 2000));
        cluster.start(node)?;
    } else {
        PARTITIONS[random.below(PARTITIONS.len())].inject(namespaces, node)?;
        std::thread::sleep(random.millis(500, 5000));
        namespaces.heal()?;
        namespaces.plug(node, true)?;
    }
    cluster.wait_until_healthy()?;
    std::thread::sleep(random.millis(500, 3000));
    Ok(())
}

fn scenario() -> Result<()> {
    let calls = std::env::var(CALLS)
        .map_or(Ok(CALLS_DEFAULT), |text| text.parse())
        .context(CALLS)?;
    let (namespaces, dir, mut random) = (
        Namespaces::new()?,
        Scratch::new("durable")?,
        Random::from_environment(SEED)?,
    );
    namespaces.enter()?;
    line(format_args!("crash/durable: seed {}", random.seed));
    let (ledger, callbacks, next_key, responses, replays, has_enough_faults) = Default::default();
    let observed = &Arc::new(Observed {
        ledger,
        callbacks,
        began: Instant::now(),
        next_key,
        responses,
        replays,
        has_enough_faults,
    });
    let function = Arc::clone(observed);
    let _function = Backend::start_at(Namespaces::function(), move |request| {
        function.serve(request)
    })?;
    let mut cluster = cluster(&namespaces, dir.path())?;
    let (nodes, mut faults) = (&cluster.addresses(), 0);
    let stored = std::thread::scope(|scope| -> Result<Vec<Stored>> {
        let start = |number| {
            let (connections, random) = (Default::default(), Random::new(random.seed + number + 1));
            scope.spawn(move || {
                KeyedClient {
                    number,
                    observed,
                    nodes,
                    connections,
                    random,
                }
                .run(calls)
            })
        };
        let clients: Vec<_> = (0..(calls / 400).clamp(*CLIENTS.start(), *CLIENTS.end()))
            .map(start)
            .collect();
        let is_sending = || {
            observed.next_key.load(Ordering::Relaxed) < calls
                && !clients.iter().any(|it| it.is_finished())
        };
        let mut injected = Ok(());
        while injected.is_ok() && (faults < FAULTS_MIN || is_sending()) {
            injected = inject(&mut cluster, &namespaces, &mut random, faults);
            faults += 1;
            if faults % 10 == 0 {
                line(format_args!(
                    "crash/durable: {} of {calls} keys",
                    observed.next_key.load(Ordering::Relaxed)
                ));
            }
        }
        observed.has_enough_faults.store(true, Ordering::Relaxed);
        injected?;
        let stored = clients
            .into_iter()
            .map(|client| client.join().expect("errors are returned"));
        Ok(stored
            .collect::<Result<Vec<_>>>()?
            .into_iter()
            .flatten()
            .collect())
    })?;
    eventually(
        "a callback for each call that asked for one",
        PROGRESS_TIMEOUT,
        || {
            let arrived = observed.callbacks.lock().expect("no thread panics");
            Ok(stored
                .iter()
                .filter(|call| call.has_callback)
                .all(|call| arrived.contains(&call.id))
                .then_some(()))
        },
    )?;
    let (violations, keys) = (observed.ledger().violations(), stored.len() as u64);
    let [responses, replays] =
        [&observed.responses, &observed.replays].map(|count| count.load(Ordering::Relaxed));
    line(format_args!(
        "crash/durable: {keys} keys, {replays} replayed 202s, {responses} deliveries, {faults} faults"
    ));
    ensure!(
        violations.is_empty(),
        "{} violations: {:#?}",
        violations.len(),
        &violations[..violations.len().min(20)]
    );
    Ok(())
}

#[test]
fn keyed_calls_are_stored_once_in_order_and_with_one_result() -> Result<()> {
    if let Some(reason) = unavailable_reason() {
        skip_or_fail(
            SUITE,
            "keyed_calls_are_stored_once_in_order_and_with_one_result",
            reason,
        );
        return Ok(());
    }
    // Entering a namespace affects the calling thread, so the harness's thread must not do it.
    std::thread::spawn(scenario)
        .join()
        .expect("errors are returned")
}
