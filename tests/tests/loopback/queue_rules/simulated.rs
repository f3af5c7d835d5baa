//! A function whose responses follow a script, and the client that sends its calls.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use slimfaas_tests::random::Random;
use slimfaas_tests::wait::Wait;

use super::super::backend::Backend;
use super::super::client::{self, Answer};
use super::{LIMIT, QueueCounts, administer, number_of, status};

const SUCCESS_TIME: Duration = Duration::from_millis(50);
const FAILURE_TIME: Duration = Duration::from_millis(10);

/// Calls of a batch that are sent at once, so that they share a write to the disk.
const CONCURRENT_CALLS: usize = 25;

/// A call of the workload.
#[derive(Clone, Copy)]
pub(super) struct Call {
    /// Time from the start of the workload at which the call is sent.
    pub(super) due: Duration,
    /// A bad call never succeeds.
    pub(super) is_good: bool,
}

/// Returns calls that are all due at the start, with the bad ones spread evenly among them.
pub(super) fn batch(size: usize, bad_percent: usize) -> Vec<Call> {
    let bad_before = |number: usize| number * bad_percent / 100;
    (0..size)
        .map(|number| Call {
            due: Duration::ZERO,
            is_good: bad_before(number) == bad_before(number + 1),
        })
        .collect()
}

/// The way in which a function fails.
#[derive(Clone)]
pub(super) enum Fault {
    /// Bad calls get this status.
    Status(u16),
    /// All attempts in this period get 500, except for a percentage.
    Outage {
        period: Range<Duration>,
        working_percent: usize,
    },
}

/// The history of a call. Times count from the start of the workload.
#[derive(Clone, Copy, Default)]
pub(super) struct CallHistory {
    pub(super) sent: Duration,
    pub(super) attempts: usize,
    pub(super) first_success: Option<Duration>,
    pub(super) last_response: Duration,
}

struct Script {
    calls: Vec<Call>,
    fault: Fault,
    start: Instant,
    random: Random,
    histories: Vec<CallHistory>,
}

impl Script {
    /// Records an attempt, and returns the status of its response and the time that it takes.
    fn respond(&mut self, number: usize) -> (u16, Duration) {
        let now = self.start.elapsed();
        let (code, time) = match self.failure(number, now) {
            None => (200, SUCCESS_TIME),
            Some(code) => (code, FAILURE_TIME),
        };

        let history = &mut self.histories[number];
        history.attempts += 1;
        history.last_response = now + time;
        if code == 200 {
            history.first_success.get_or_insert(now + time);
        }
        (code, time)
    }

    /// Returns the status of an attempt that fails.
    fn failure(&mut self, number: usize, now: Duration) -> Option<u16> {
        let is_bad = !self.calls[number].is_good;
        match &self.fault {
            Fault::Status(code) => is_bad.then_some(*code),
            Fault::Outage {
                period,
                working_percent,
            } => {
                let works = !period.contains(&now) || self.random.below(100) < *working_percent;
                (!works).then_some(500)
            }
        }
    }
}

/// A function with its workload.
pub(super) struct SimulatedFunction {
    pub(super) name: String,
    calls: Vec<Call>,
    backend: Backend,
    script: Arc<Mutex<Script>>,
}

impl SimulatedFunction {
    /// The `calls` are in the order of their due times.
    pub(super) fn start(name: String, calls: Vec<Call>, fault: Fault) -> Result<Self> {
        let script = Arc::new(Mutex::new(Script {
            calls: calls.clone(),
            fault,
            start: Instant::now(),
            random: Random::new(1),
            histories: vec![CallHistory::default(); calls.len()],
        }));

        let shared = Arc::clone(&script);
        let backend = Backend::start(move |request| {
            let (code, time) = lock(&shared).respond(number_of(request));
            std::thread::sleep(time);
            status(code)
        })?;
        Ok(Self {
            name,
            calls,
            backend,
            script,
        })
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.backend.address)
    }

    /// Pauses the queue, and stores the calls that are due at the start.
    pub(super) fn prepare(&self, gateways: &[SocketAddr]) -> Result<()> {
        self.administer(gateways, "POST", "pause")?;

        let due = self.calls.iter().take_while(|call| call.due.is_zero());
        let numbers: Vec<_> = (0..due.count()).collect();
        for chunk in numbers.chunks(CONCURRENT_CALLS) {
            std::thread::scope(|scope| {
                let mut threads = Vec::new();
                for number in chunk {
                    threads.push(scope.spawn(|| self.send(gateways, *number)));
                }

                for thread in threads {
                    thread.join().expect("no client panics")?;
                }
                anyhow::Ok(())
            })?;
        }
        Ok(())
    }

    /// Starts the workload, and returns once its last call is stored.
    pub(super) fn run(&self, gateways: &[SocketAddr]) -> Result<()> {
        let start = Instant::now();
        lock(&self.script).start = start;
        self.administer(gateways, "POST", "resume")?;

        // Each call has a thread, so that a slow response does not lower the rate.
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (number, call) in self.calls.iter().enumerate() {
                if !call.due.is_zero() {
                    std::thread::sleep(call.due.saturating_sub(start.elapsed()));
                    lock(&self.script).histories[number].sent = start.elapsed();
                    threads.push(scope.spawn(move || self.send(gateways, number)));
                }
            }

            for thread in threads {
                thread.join().expect("no client panics")?;
            }
            Ok(())
        })
    }

    /// Returns the history of each call.
    pub(super) fn histories(&self) -> Vec<CallHistory> {
        lock(&self.script).histories.clone()
    }

    pub(super) fn good_calls(&self) -> usize {
        self.calls.iter().filter(|call| call.is_good).count()
    }

    pub(super) fn queue(&self, gateways: &[SocketAddr]) -> Result<QueueCounts> {
        QueueCounts::parse(&self.administer(gateways, "GET", "queue")?)
    }

    pub(super) fn administer(
        &self,
        gateways: &[SocketAddr],
        method: &str,
        route: &str,
    ) -> Result<Answer> {
        let route = format!("{}/{route}", self.name);
        on_any_gateway(gateways, |gateway| administer(gateway, method, &route))
    }

    /// Stores a call. Its key lets the client repeat it while the leader changes.
    fn send(&self, gateways: &[SocketAddr], number: usize) -> Result<Answer> {
        let head = format!(
            "POST /async-function/{}/{number} HTTP/1.1\r\nHost: h\r\n\
             Idempotency-Key: {number}\r\nContent-Length: 0\r\n\r\n",
            self.name
        );
        on_any_gateway(gateways, |gateway| client::request(gateway, &head))
    }
}

fn lock(script: &Mutex<Script>) -> MutexGuard<'_, Script> {
    script.lock().expect("the script does not panic")
}

/// Repeats a request while no gateway is running and has a leader. Any other failure is an error.
fn on_any_gateway(
    gateways: &[SocketAddr],
    request: impl Fn(SocketAddr) -> Result<Answer>,
) -> Result<Answer> {
    let wait = Wait::new("a gateway with a leader", LIMIT).retrying_errors();
    let answer =
        wait.for_value(
            || match gateways.iter().find_map(|gateway| request(*gateway).ok()) {
                None => bail!("no gateway responds"),
                Some(answer) if answer.status == 503 => bail!("{}", answer.text()),
                Some(answer) => Ok(Some(answer)),
            },
        )?;

    ensure!(answer.status < 300, "{}{}", answer.head, answer.text());
    Ok(answer)
}
