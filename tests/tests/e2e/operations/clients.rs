//! Clients that send calls of all kinds without a retry, each through the ingress or the NodePort.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::random::Random;

use super::ledger::CallRoute::{Event, Queued, Synchronous};
use super::ledger::TestFunction::{Api, Batch, Sleeper};
use super::ledger::{CallLedger, CallRoute, CallShape, TestFunction};
use crate::e2e::cluster::TIMEOUT;

/// Duration of a long call. It outlasts the drain timeout, and stays within `HttpTimeout`.
const LONG_MS: u64 = 45_000;

/// Size of an upload, which the queue stores as a file.
const UPLOAD_BYTES: usize = 400_000;

/// The name of the event to which `api` subscribes.
pub(super) const EVENT: &str = "note";

/// Clients that repeat one kind of call.
struct ClientGroup {
    shape: CallShape,
    clients: usize,
    /// Longest pause before a call, in milliseconds.
    pause_ms: usize,
}

const fn group(
    route: CallRoute,
    function: TestFunction,
    millis: u64,
    body_bytes: usize,
    clients: usize,
    pause_ms: usize,
) -> ClientGroup {
    ClientGroup {
        shape: CallShape {
            route,
            function,
            millis,
            body_bytes,
        },
        clients,
        pause_ms,
    }
}

/// Each row has the call's milliseconds and bytes, the number of clients, and their longest pause.
const GROUPS: [ClientGroup; 9] = [
    group(Synchronous, Api, 0, 10, 2, 1000),
    group(Synchronous, Api, LONG_MS, 10, 8, 20_000),
    group(Synchronous, Api, 1, UPLOAD_BYTES, 1, 10_000),
    group(Queued, Api, 0, 10, 1, 2000),
    group(Queued, Api, 1, UPLOAD_BYTES, 1, 10_000),
    group(Event, Api, 0, 10, 1, 4000),
    // One call always waits behind the three that run.
    group(Queued, Batch, LONG_MS, 10, 1, 2000),
    group(Synchronous, Sleeper, 300, 10, 1, 4000),
    group(Queued, Sleeper, 300, 10, 1, 4000),
];

/// The two ways into an installation.
#[derive(Clone, Copy)]
pub(super) struct Entries {
    pub(super) ingress: SocketAddr,
    pub(super) node_port: SocketAddr,
    /// The number in the installation's host name.
    pub(super) seed: u64,
}

impl Entries {
    pub(super) fn host(seed: u64) -> String {
        format!("seed-{seed}.example.com")
    }

    /// Checks that both entries lead to a gateway that knows the function.
    pub(super) fn check_known(&self, function: TestFunction) -> Result<()> {
        let name = function.name();
        let host = Self::host(self.seed);
        let request = format!("GET /status-function/{name} HTTP/1.1\r\nHost: {host}\r\n\r\n");

        for address in [self.ingress, self.node_port] {
            let answer = http1::request(address, &request)?;
            ensure!(answer.status == 200, "{address}: {}", answer.head);
        }
        Ok(())
    }
}

/// The running clients of one installation.
pub(super) struct Clients {
    shared: Arc<ClientsShared>,
    threads: Vec<JoinHandle<()>>,
}

struct ClientsShared {
    entries: Entries,
    ledger: Arc<CallLedger>,
    is_over: AtomicBool,
    /// The sleeper gets no calls while this is locked for writing.
    sleeper: RwLock<()>,
}

impl Clients {
    pub(super) fn start(entries: Entries, ledger: &Arc<CallLedger>, seed: u64) -> Self {
        let shared = Arc::new(ClientsShared {
            entries,
            ledger: Arc::clone(ledger),
            is_over: AtomicBool::new(false),
            sleeper: RwLock::new(()),
        });

        let mut threads = Vec::new();
        for group in &GROUPS {
            for _ in 0..group.clients {
                let random = Random::new(100 * seed + threads.len() as u64);
                let shared = Arc::clone(&shared);
                threads.push(thread::spawn(move || shared.run_client(group, random)));
            }
        }
        Self { shared, threads }
    }

    /// Sends the sleeper no calls until `wait` returns.
    pub(super) fn sparing_the_sleeper(&self, wait: impl FnOnce() -> Result<()>) -> Result<()> {
        let _spared = self.shared.sleeper.write();
        wait()
    }

    /// Waits for the responses to the last calls.
    pub(super) fn stop(self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("a client records its errors");
        }
    }
}

impl ClientsShared {
    fn run_client(&self, group: &ClientGroup, mut random: Random) {
        let shape = group.shape;
        let mut kept = None;

        loop {
            thread::sleep(random.millis(0, group.pause_ms));
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }
            if shape.function == Sleeper && self.sleeper.try_read().is_err() {
                kept = None;
                continue;
            }

            // Half of the calls reuse the connection of the previous one.
            if random.below(2) == 0 {
                kept = None;
            }
            let address = [self.entries.ingress, self.entries.node_port][random.below(2)];

            let number = self.ledger.send(shape);
            let response = self.call(number, shape, address, &mut kept);
            let response = response.map_err(|error| format!("{error:#}"));
            self.ledger.record_response(number, response);

            if shape.function == Batch {
                kept = None;
                self.wait_until_settled(number);
            }
        }
    }

    /// Sends a call over the `kept` connection or a new one to `address`, and keeps that if it stays
    /// open.
    fn call(
        &self,
        number: usize,
        shape: CallShape,
        address: SocketAddr,
        kept: &mut Option<Connection>,
    ) -> Result<()> {
        let mut connection = match kept.take() {
            Some(connection) => connection,
            None => Connection::open_within(address, TIMEOUT).context(address)?,
        };
        let entry = connection.stream().peer_addr()?;

        let name = shape.function.name();
        let (prefix, expected_status) = match shape.route {
            Synchronous => (format!("function/{name}"), 200),
            Queued => (format!("async-function/{name}"), 202),
            Event => (format!("publish-event/{EVENT}"), 204),
        };
        let host = Entries::host(self.entries.seed);
        let CallShape {
            millis, body_bytes, ..
        } = shape;
        let head = format!(
            "POST /{prefix}/{number}/{millis} HTTP/1.1\r\nHost: {host}\r\n\
             Content-Length: {body_bytes}\r\n\r\n"
        );

        connection
            .send(head + &"x".repeat(body_bytes))
            .context(entry)?;
        let answer = connection.answer().context(entry)?;
        let status = answer.status;
        ensure!(
            status == expected_status,
            "{entry}: {status} {}",
            answer.text()
        );

        if answer.header("connection") != Some("close") {
            *kept = Some(connection);
        }
        Ok(())
    }

    fn wait_until_settled(&self, number: usize) {
        while !self.ledger.is_settled(number) && !self.is_over.load(Ordering::Relaxed) {
            thread::sleep(Duration::from_millis(200));
        }
    }
}
