//! One anonymous client behind a trusted proxy sends random combinations of every option, size and
//! route to a function whose owner allows all of them. An honest client of that function and one of
//! another function get no rejection, and lose nothing.
//!
//! The attack has phases, each of which lasts until it has reached its limit. The last one mixes
//! everything. Nothing expires that soon, so an operator empties the attacker's share before each
//! phase. The honest clients use every route throughout.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use slimfaas_tests::backend::Backend;
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{Answer, Connection, header};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use slimfaas_tests::wait::{Wait, wait_until};

use super::proxied::{
    ATTACKER, HONEST, PROXY, ProxiedClient, TIMEOUT, close_answered, created_id, location,
};

/// Environment variable with the duration in seconds. If it is set, the volume has the chart's size,
/// and asynchronous calls have the default timeout and retries.
const SECONDS: &str = "SLIMFAAS_NEIGHBOUR_SECONDS";
const SEED: &str = "SLIMFAAS_NEIGHBOUR_SEED";

const MIB: usize = 1 << 20;
const TOKEN: &str = "hostile-neighbours-hostile-neighbours";
const WAIT: &str = "Prefer: wait=55\r\n";

/// Concurrent requests of the attacker, besides those that it leaves hanging.
const ATTACKERS: usize = 12;

/// Pause of the attacker after a rejection, which leaves the machine some CPU and ephemeral ports.
const PAUSE: Duration = Duration::from_millis(50);

/// Most requests that the attacker leaves hanging; more than the 1,163 connections of 256 MiB.
const HANGING_MAX: usize = 1250;

/// An honest client stores one call in each phase for this many bytes of its function's quota. That
/// fits into the 3 % of a queue that remain beside an attacker's calls and results.
const QUOTA_BYTES_PER_HONEST_CALL: usize = 64 << 10;

/// Further subscribers of the attacked event, which multiply its memory as replicas would.
const LISTENERS: [&str; 4] = ["listener-1", "listener-2", "listener-3", "listener-4"];

static FILLER: [u8; 64 << 10] = [b'x'; 64 << 10];

struct Scale {
    duration: Duration,
    volume: usize,
    async_policy: Value,
}

impl Scale {
    fn from_environment() -> Result<Self> {
        let Ok(seconds) = std::env::var(SECONDS) else {
            return Ok(Self {
                duration: Duration::from_secs(16),
                volume: 16 * MIB,
                async_policy: json!({ "HttpTimeout": 2, "TimeoutRetries": [] }),
            });
        };
        Ok(Self {
            duration: Duration::from_secs(seconds.parse().context(SECONDS)?),
            volume: 2048 * MIB,
            async_policy: json!({}),
        })
    }

    /// Returns the bytes that one function may store.
    fn quota(&self) -> usize {
        self.volume / 16
    }
}

fn write_filler(mut stream: &TcpStream, mut bytes: usize) -> std::io::Result<()> {
    while bytes > 0 {
        let piece = bytes.min(FILLER.len());
        stream.write_all(&FILLER[..piece])?;
        bytes -= piece;
    }
    Ok(())
}

/// Serves `/{status}/{bytes of the response}` and `/hang`, without keeping bodies in memory.
fn serve_function(stream: &TcpStream, first_head: &str) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = first_head.to_owned();
    stream.set_nodelay(true)?;

    loop {
        let length = header(&head, "content-length").map_or(Ok(0), str::parse)?;
        std::io::copy(&mut reader.by_ref().take(length), &mut std::io::sink())?;

        let target = head.split(' ').nth(1).context("no target")?;
        if target == "/hang" {
            // Returns when the gateway closes the connection.
            reader.fill_buf()?;
            return Ok(());
        }
        let (status, bytes) = target[1..].split_once('/').unwrap_or(("200", "0"));
        let response = format!("HTTP/1.1 {status} Status\r\ncontent-length: {bytes}\r\n\r\n");
        reader.get_mut().write_all(response.as_bytes())?;
        write_filler(stream, bytes.parse()?)?;

        head.clear();
        while !head.ends_with("\r\n\r\n") {
            ensure!(reader.read_line(&mut head)? > 0, "the connection ended");
        }
    }
}

fn start_gateway(backend: &Backend, scratch: &Scratch, scale: &Scale) -> Result<Gateway> {
    let url = format!("http://{}", backend.address);
    let annotations = |event: &str| {
        json!({
            "SlimFaas/Function": "true",
            "SlimFaas/ResultTtlSeconds": "86400",
            "SlimFaas/ExternalOptions": "Delay:2592000,OrderingKey",
            "SlimFaas/CallbackUrls": format!("/function/sink,{url}"),
            "SlimFaas/SubscribeEvents": event,
            "SlimFaas/Configuration": json!({ "DefaultAsync": scale.async_policy }).to_string(),
        })
    };
    let called = ["attacked", "other", "sink"].map(|name| (name, annotations(name)));
    let listeners = LISTENERS.map(|name| (name, annotations("attacked")));
    let functions = called.into_iter().chain(listeners);

    let token_file = scratch.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let volume = scale.volume.to_string();
    let environment = [
        (
            "SlimFaas__AdminTokenFile",
            token_file.to_str().context("a path")?,
        ),
        ("SlimFaas__TrustedProxies", PROXY),
        ("SlimFaas__Limits__MemoryBytes", "256MiB"),
        ("SlimFaas__Store__VolumeBytes", &volume),
    ];

    let job = json!({
        "command": ["/bin/sh", "-c", "exec sleep 10000", "sh"],
        "annotations": { "SlimFaas/Job": "true", "SlimFaas/DefaultVisibility": "Public" },
    });
    let mut manifest = json!({
        "schemaVersion": 1,
        "name": "neighbours",
        "jobs": { "attacked-job": job, "other-job": job },
    });
    for (name, annotations) in functions {
        manifest["functions"][name] = json!({ "debugUrl": url, "annotations": annotations });
    }
    Gateway::local_manifest(&manifest.to_string(), &environment)
}

/// The resource at which the attacker aims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Results,
    Keys,
    DeadLetters,
    Delays,
    Jobs,
    Events,
    Connections,
    Everything,
}

impl Phase {
    fn holds_connections(self) -> bool {
        matches!(self, Self::Connections | Self::Everything)
    }
}

const PHASES: [Phase; 8] = [
    Phase::Results,
    Phase::Keys,
    Phase::DeadLetters,
    Phase::Delays,
    Phase::Jobs,
    Phase::Events,
    Phase::Connections,
    Phase::Everything,
];

/// A request of the attacker.
struct Attempt {
    line: String,
    headers: String,
    body: AttemptBody,
}

enum AttemptBody {
    Filler(usize),
    Json(String),
}

/// The state of one phase, which all threads of the attacker share.
struct Attack<'a> {
    phase: Phase,
    scale: &'a Scale,
    client: ProxiedClient,
    /// The URL of a server outside of the gateway that callbacks may name.
    callback_server: &'a str,
    /// The status URL of a delayed call, for long polls.
    delayed_call: &'a str,
    /// Further requests of the last phase, without a body.
    other_requests: &'a [String],
    is_over: AtomicBool,
    rejections: AtomicUsize,
    /// The number of responses by status, and for a rejection by its text.
    responses: Mutex<BTreeMap<String, usize>>,
}

impl Attack<'_> {
    fn has_reached_limit(&self) -> bool {
        self.rejections.load(Ordering::Relaxed) >= ATTACKERS
    }

    fn count(&self, response: String, times: usize) {
        let mut responses = self
            .responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        *responses.entry(response).or_default() += times;
    }

    /// Returns a size up to `max`, where each order of magnitude is equally likely.
    fn size(random: &mut Random, max: usize) -> usize {
        let limit = max >> random.below(max.ilog2() as usize + 1);
        random.below(limit + 1)
    }

    fn padding(random: &mut Random, bytes_max: usize) -> String {
        format!(
            "X-Padding: x{}\r\n",
            "x".repeat(Self::size(random, bytes_max))
        )
    }

    fn options(&self, random: &mut Random) -> String {
        let number = random.below(1 << 30);
        let callback = random.pick(&["/function/sink", self.callback_server]);
        let options = [
            format!("SlimFaas-Delay: {}\r\n", Self::size(random, 2_592_000)),
            format!("SlimFaas-Ordering-Key: {}\r\n", number % 16),
            format!("Idempotency-Key: {number}\r\n"),
            format!(
                "X-Callback-Url: {callback}/{}/0\r\n",
                random.pick(&["200", "404", "500"])
            ),
            "Prefer: wait=1\r\n".to_owned(),
            Self::padding(random, 24_000),
        ];

        let chosen = options.into_iter().filter(|_| random.below(3) == 0);
        chosen.collect()
    }

    fn call(path: &str, headers: String, bytes: usize) -> Attempt {
        Attempt {
            line: format!("POST /async-function/attacked/{path}"),
            headers,
            body: AttemptBody::Filler(bytes),
        }
    }

    fn attempt(&self, phase: Phase, random: &mut Random, last_call: &str) -> Attempt {
        let quota = self.scale.quota();
        let bytes = Self::size(random, quota);
        let result_bytes = Self::size(random, (quota / 4).min(16 * MIB));
        let key = format!("Idempotency-Key: {}\r\n", random.below(1 << 30));
        let other = |line: String, headers: &str, body| Attempt {
            line,
            headers: headers.to_owned(),
            body,
        };

        match phase {
            Phase::Results => Self::call(&format!("200/{result_bytes}"), String::new(), 0),
            Phase::Keys => Self::call("200/0", key, 0),
            Phase::DeadLetters => {
                Self::call(random.pick(&["404/0", "401/0"]), String::new(), bytes)
            }
            Phase::Delays => Self::call("200/0", "SlimFaas-Delay: 2592000\r\n".to_owned(), bytes),
            Phase::Jobs => {
                let mut body = json!({ "Args": ["x".repeat(Self::size(random, 65_000))] });
                let route = random.pick(&["job", "job-schedules"]);
                if route == "job-schedules" {
                    body["Schedule"] = json!("* * * * *");
                }
                let line = format!(
                    "POST /{route}/{}",
                    random.pick(&["attacked-job", "other-job"])
                );
                other(
                    line,
                    random.pick(&["", &key]),
                    AttemptBody::Json(body.to_string()),
                )
            }
            Phase::Events => {
                let headers = format!("Prefer: respond-async\r\n{}", Self::padding(random, 12_000));
                let body = AttemptBody::Filler(Self::size(random, 256 << 10));
                let path = random.pick(&["hang", "hang", "500/0"]);
                other(
                    format!("POST /publish-event/attacked/{path}"),
                    &headers,
                    body,
                )
            }
            Phase::Connections => {
                let line = format!("POST /function/attacked/200/{result_bytes}");
                other(line, "", AttemptBody::Filler(bytes))
            }
            Phase::Everything => match random.below(12) {
                0 => other(format!("DELETE {last_call}"), "", AttemptBody::Filler(0)),
                1 => other(
                    format!("GET {last_call}/result"),
                    "Prefer: wait=1\r\n",
                    AttemptBody::Filler(0),
                ),
                2 | 3 => self.attempt(PHASES[random.below(PHASES.len())], random, last_call),
                4 => {
                    let line = &self.other_requests[random.below(self.other_requests.len())];
                    other(line.clone(), "", AttemptBody::Filler(0))
                }
                5 => {
                    let headers = "Prefer: respond-async\r\nce-specversion: 1.0\r\nce-id: 1\r\n\
                                   ce-source: attacker\r\nce-type: attacked\r\n";
                    other(
                        "POST /events".to_owned(),
                        headers,
                        AttemptBody::Filler(bytes),
                    )
                }
                _ => {
                    let large = format!("200/{result_bytes}");
                    let paths = ["200/2", &large, "202/0", "404/0", "401/0", "500/0", "hang"];
                    Self::call(random.pick(&paths), self.options(random), bytes)
                }
            },
        }
    }

    fn send(&self, connection: &mut Connection, attempt: &Attempt) -> Result<Answer> {
        let head = |length| self.client.head(&attempt.line, &attempt.headers, length);
        match &attempt.body {
            AttemptBody::Json(text) => connection.send(head(text.len()) + text)?,
            AttemptBody::Filler(bytes) => {
                connection.send(head(*bytes))?;
                // A rejection may end the upload early.
                let _sent = write_filler(connection.stream(), *bytes);
            }
        }
        connection.answer()
    }

    /// Sends requests one after another until the phase is over.
    fn send_requests(&self, mut random: Random) -> Result<()> {
        let mut connection = self.client.connect()?;
        let mut last_call = "/async-calls/unknown".to_owned();

        while !self.is_over.load(Ordering::Relaxed) {
            let attempt = self.attempt(self.phase, &mut random, &last_call);
            let Ok(answer) = self.send(&mut connection, &attempt) else {
                self.count("closed".to_owned(), 1);
                std::thread::sleep(PAUSE);
                connection = self.client.connect()?;
                continue;
            };

            if answer.status == 429 {
                let text = answer.text();
                let detail = text.split('"').find(|part| part.contains("limit"));
                self.count(format!("429 {}", detail.unwrap_or_default()), 1);
                // A rejected large call says nothing about the room for small ones.
                let is_large = matches!(attempt.body, AttemptBody::Filler(bytes) if bytes > 1024);
                if !is_large {
                    self.rejections.fetch_add(1, Ordering::Relaxed);
                }
            } else {
                self.count(answer.status.to_string(), 1);
            }
            if answer.status == 202 {
                last_call = location(&answer).unwrap_or(last_call);
            }
            if answer.status != 202 {
                std::thread::sleep(PAUSE);
            }
            if answer.header("connection") == Some("close") {
                connection = self.client.connect()?;
            }
        }
        Ok(())
    }

    /// Leaves as many requests hanging as the gateway holds, until the phase is over.
    fn hold_connections(&self, mut random: Random) -> Result<()> {
        let long_poll = self
            .client
            .head(&format!("GET {}", self.delayed_call), WAIT, 0);
        let call = self.client.head("GET /function/attacked/hang", "", 0);
        let upload = self.client.head("POST /function/attacked/200/0", "", 1000);
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
        let websocket = self.client.head("GET /function/attacked/hang", upgrade, 0);
        let event = self
            .client
            .head("POST /publish-event/attacked/hang", "", 1000);
        let requests: [&str; _] = [
            &long_poll, &long_poll, &long_poll, &call, &upload, &websocket, &event,
        ];

        // The last phase leaves a part of the attacker's share to its other requests.
        let held_max = match self.phase {
            Phase::Connections => HANGING_MAX,
            _ => HANGING_MAX / 2,
        };
        let mut held = Vec::new();

        while !self.is_over.load(Ordering::Relaxed) {
            for _ in 0..(held_max - held.len()).min(32) {
                let mut connection = self.client.connect()?;
                connection.send(random.pick(&requests))?;
                held.push(connection);
            }
            self.client.request("GET /health", "", "")?;

            // Only a refusal among many held requests is due to their number.
            let refused = close_answered(&mut held);
            if refused > 0 && held.len() > HANGING_MAX / 2 {
                self.count("not held".to_owned(), refused);
                self.rejections.fetch_add(refused, Ordering::Relaxed);
            }
            if refused > 0 || held.len() == held_max {
                std::thread::sleep(4 * PAUSE);
            }
        }
        self.count("held at the end".to_owned(), held.len());
        Ok(())
    }
}

/// An asynchronous call of an honest client, which has an idempotency key.
struct StoredCall {
    path: &'static str,
    headers: String,
    id: String,
    location: String,
}

/// An honest client, and all that it must not lose.
struct Neighbour {
    client: ProxiedClient,
    function: &'static str,
    calls: Vec<StoredCall>,
    /// The calls with these indices had ended before the attack.
    finished: std::ops::Range<usize>,
    /// The path of a schedule from before the attack; `None` if the gateway has no jobs.
    schedule: Option<String>,
    requests: usize,
    problems: Vec<String>,
}

impl Neighbour {
    const SUCCESS: &'static str = "200/100";
    const DELAY: &'static str = "SlimFaas-Delay: 86400\r\n";
    const SCHEDULE: &'static str = r#"{"Schedule":"0 0 29 2 *"}"#;

    /// Stores an unread result, two dead letters, a delayed call and a schedule.
    fn prepare(client: ProxiedClient, function: &'static str) -> Result<Self> {
        let mut neighbour = Self {
            client,
            function,
            calls: Vec::new(),
            finished: 0..4,
            schedule: None,
            requests: 0,
            problems: Vec::new(),
        };

        for path in [Self::SUCCESS, "404/0", "500/0", Self::SUCCESS] {
            neighbour.store(path, "")?;
            let status = format!(
                "GET {}",
                neighbour.calls[neighbour.calls.len() - 1].location
            );
            wait_until(&format!("the end of {path}"), TIMEOUT, || {
                let answer = client.expect(200, &status, "Prefer: wait=5\r\n", "")?;
                Ok(matches!(
                    answer.header("slimfaas-call-state"),
                    Some("Succeeded" | "Failed")
                ))
            })?;
        }
        neighbour.store(Self::SUCCESS, Self::DELAY)?;

        let path = format!("/job-schedules/{function}-job");
        let created = client.expect(201, &format!("POST {path}"), "", Self::SCHEDULE)?;
        neighbour.schedule = Some(format!("{path}/{}", created_id(&created)?));
        Ok(neighbour)
    }

    fn enqueue(&self, path: &str, headers: &str) -> Result<Answer> {
        let line = format!("POST /async-function/{}/{path}", self.function);
        self.client.expect(202, &line, headers, "an honest body")
    }

    fn store(&mut self, path: &'static str, options: &str) -> Result<()> {
        let headers = format!("{options}Idempotency-Key: honest-{}\r\n", self.calls.len());
        let answer = self.enqueue(path, &headers)?;
        self.calls.push(StoredCall {
            path,
            headers,
            id: answer
                .header("slimfaas-element-id")
                .context("no id")?
                .to_owned(),
            location: location(&answer)?,
        });
        Ok(())
    }

    fn create_and_delete(&self, route: &str, created: u16, deleted: u16, body: &str) -> Result<()> {
        let path = format!("/{route}/{}-job", self.function);
        let key = format!("Idempotency-Key: honest-{}\r\n", self.requests);
        let id = created_id(
            &self
                .client
                .expect(created, &format!("POST {path}"), &key, body)?,
        )?;
        self.client
            .expect(deleted, &format!("DELETE {path}/{id}"), "", "")?;
        Ok(())
    }

    /// Checks that a long poll for the delayed call is held for its whole second.
    fn long_poll(&self) -> Result<()> {
        let line = format!("GET {}", self.calls[self.finished.end].location);
        let began = Instant::now();
        self.client.expect(200, &line, "Prefer: wait=1\r\n", "")?;
        ensure!(
            began.elapsed() >= Duration::from_secs(1),
            "a long poll was answered at once"
        );
        Ok(())
    }

    /// Uses every route once, and stores a call if it has fewer than `calls_max`.
    fn use_all_routes(&mut self, phase: Phase, calls_max: usize) {
        let function = self.function;
        let call = format!("GET /function/{function}/200/2");
        // An event is answered with 204 once it is delivered, and with 202 after the wait.
        let publish = format!("POST /publish-event/{function}/200/0");
        let mut results = vec![
            self.client.expect(200, &call, "", "").map(drop),
            self.client.expect(204, &publish, WAIT, "event").map(drop),
        ];

        if self.calls.len() < calls_max {
            let options = ["", Self::DELAY, "", "SlimFaas-Ordering-Key: honest\r\n"];
            results.push(self.store(Self::SUCCESS, options[self.calls.len() % options.len()]));
        }
        if self.schedule.is_some() {
            results.push(self.create_and_delete("job", 202, 200, "{}"));
            results.push(self.create_and_delete("job-schedules", 201, 204, Self::SCHEDULE));
        }
        if phase.holds_connections() {
            results.push(self.long_poll());
        } else {
            std::thread::sleep(4 * PAUSE);
        }

        self.requests += results.len();
        for error in results.into_iter().filter_map(Result::err) {
            self.problems.push(format!("{phase:?}: {error:#}"));
        }
    }

    /// Checks that the gateway still has the key of a call, and its result or dead letter.
    fn check_call(&self, index: usize) -> Result<()> {
        let call = &self.calls[index];
        let result = self
            .client
            .request(&format!("GET {}/result", call.location), "", "")?;
        let state = result.header("slimfaas-call-state").unwrap_or("unknown");

        match (call.path, state) {
            (Self::SUCCESS, "Succeeded") => ensure!(
                result.status == 200 && result.body.len() == 100,
                "the result is lost: {}",
                result.text()
            ),
            // The call may wait behind those of the attacker.
            (Self::SUCCESS, _) => ensure!(
                result.status == 202 && !self.finished.contains(&index),
                "the call is {state}: {}",
                result.text()
            ),
            (_, _) => {
                ensure!(state == "Failed", "the call is {state}: {}", result.text());
                let line = format!(
                    "GET /async-functions/{}/dead-letters/{}",
                    self.function, call.id
                );
                let authorization = format!("Authorization: Bearer {TOKEN}\r\n");
                self.client
                    .expect(200, &line, &authorization, "")
                    .context("the dead letter is lost")?;
            }
        }

        let repeated = self.enqueue(call.path, &call.headers)?;
        ensure!(
            repeated.header("slimfaas-element-id") == Some(&call.id),
            "the key is lost"
        );
        Ok(())
    }

    fn check_stored_work(&mut self) {
        if let Some(path) = &self.schedule
            && let Err(error) = self.client.expect(204, &format!("DELETE {path}"), "", "")
        {
            self.problems
                .push(format!("the schedule is lost: {error:#}"));
        }

        for index in 0..self.calls.len() {
            if let Err(error) = self.check_call(index) {
                let path = self.calls[index].path;
                self.problems.push(format!(
                    "call {index} of {}/{path}: {error:#}",
                    self.function
                ));
            }
        }
    }
}

/// Deletes the attacker's data in the attacked queue, and stores one delayed call. Returns its status
/// URL.
fn reset_share(attacker: ProxiedClient) -> Result<String> {
    let call = "POST /async-function/attacked/200/0";
    let purge = format!("DELETE /async-functions/attacked/clients/{ATTACKER}");
    let authorization = format!("Authorization: Bearer {TOKEN}\r\n");

    // The connections of the last phase may still count against the attacker.
    Wait::new("an empty share", TIMEOUT)
        .retrying_errors()
        .for_value(|| {
            attacker.expect(200, &purge, &authorization, "")?;
            location(&attacker.expect(202, call, Neighbour::DELAY, "")?).map(Some)
        })
}

/// Runs one phase, while the neighbours use the gateway. Their first round starts with the attack,
/// and their last one after it has reached its limit.
fn run_phase(attack: &Attack<'_>, seed: u64, neighbours: &mut [Neighbour]) -> Result<()> {
    let phase = attack.phase;
    let began = Instant::now();
    let duration = attack.scale.duration / u32::try_from(PHASES.len())?;
    let deadline = began + TIMEOUT.max(attack.scale.duration);

    std::thread::scope(|scope| {
        let mut attackers = Vec::new();
        for number in 0..ATTACKERS as u64 {
            let random = Random::new(seed + number);
            attackers.push(scope.spawn(move || attack.send_requests(random)));
        }
        if phase.holds_connections() {
            attackers.push(scope.spawn(|| attack.hold_connections(Random::new(seed))));
        }

        let mut honest = Vec::new();
        for neighbour in neighbours {
            honest.push(scope.spawn(move || {
                // Half of the calls are kept for the time after the attack has reached its limit.
                let calls = attack.scale.quota() / QUOTA_BYTES_PER_HONEST_CALL / 2;
                let calls_max = neighbour.calls.len() + calls;
                while !attack.has_reached_limit() && Instant::now() < deadline {
                    neighbour.use_all_routes(phase, calls_max);
                }

                let mut rounds = 0;
                while rounds < 2 || began.elapsed() < duration {
                    neighbour.use_all_routes(phase, calls_max + calls);
                    rounds += 1;
                }
            }));
        }

        for thread in honest {
            thread.join().expect("no neighbour panics");
        }
        attack.is_over.store(true, Ordering::Relaxed);
        for thread in attackers {
            thread.join().expect("no attacker panics")?;
        }
        Ok(())
    })
}

/// Fills the attacker's share except for about 1 MiB. Keys alone would need over a million calls to
/// fill a share of the chart's volume.
fn leave_little_room(attacker: ProxiedClient) -> Result<()> {
    const CALL_BYTES: usize = 64 << 10;

    let call = "POST /async-function/attacked/200/0";
    let body = "x".repeat(CALL_BYTES);
    let mut locations = Vec::new();
    loop {
        let answer = attacker.request(call, Neighbour::DELAY, &body)?;
        if answer.status != 202 {
            break;
        }
        locations.push(location(&answer)?);
    }

    for location in locations.iter().rev().take(MIB / CALL_BYTES) {
        attacker.expect(200, &format!("DELETE {location}"), "", "")?;
    }
    Ok(())
}

#[test]
fn honest_clients_lose_nothing_to_a_client_that_tries_everything() -> Result<()> {
    let files = getrlimit(Resource::Nofile);
    let all_files = Rlimit {
        current: files.maximum,
        ..files
    };
    setrlimit(Resource::Nofile, all_files)?;

    let scale = Scale::from_environment()?;
    let mut random = Random::from_environment(SEED)?;
    report::line(format!(
        "{SEED}={}, volume: {} MiB",
        random.seed,
        scale.volume / MIB
    ));

    let backend = Backend::raw(|stream, head| {
        // The gateway closes connections when attempts time out.
        let _ended = serve_function(&stream, head);
    })?;
    let scratch = Scratch::new("neighbours")?;
    let mut gateway = start_gateway(&backend, &scratch, &scale)?;
    gateway.wait_for_metric("slimfaas_store_leads", &[], 1)?;

    let client = |address| ProxiedClient::new(gateway.address, address);
    let mut neighbours = [
        Neighbour::prepare(client(HONEST), "attacked").with_context(|| gateway.log())?,
        Neighbour::prepare(client("198.51.100.2"), "other").with_context(|| gateway.log())?,
    ];
    let attacker = client(ATTACKER);

    let reads = [
        "/status-functions",
        "/jobs/status",
        "/job/attacked-job",
        "/job-schedules/other-job",
    ];
    let mut other_requests = reads.map(|path| format!("GET {path}")).to_vec();
    other_requests.push("POST /wake-function/attacked".to_owned());
    let schedules = neighbours
        .iter()
        .filter_map(|neighbour| neighbour.schedule.as_ref());
    other_requests.extend(schedules.map(|path| format!("DELETE {path}")));

    let mut problems = Vec::new();
    for phase in PHASES {
        let delayed_call = reset_share(attacker)?;
        if phase == Phase::Keys {
            leave_little_room(attacker)?;
        }

        let attack = Attack {
            phase,
            scale: &scale,
            client: attacker,
            callback_server: &format!("http://{}", backend.address),
            delayed_call: &delayed_call,
            other_requests: &other_requests,
            is_over: AtomicBool::new(false),
            rejections: AtomicUsize::new(0),
            responses: Mutex::default(),
        };
        let began = Instant::now();
        run_phase(&attack, random.below(1 << 30) as u64, &mut neighbours)?;
        backend.forget();

        report::line(format!("{phase:?}, {:.1?}:", began.elapsed()));
        for (response, count) in &*attack.responses.lock().expect("no attacker panics") {
            report::line(format!("{count:>8} {response}"));
        }
        if !attack.has_reached_limit() {
            problems.push(format!("{phase:?}: the attack reached no limit"));
        }
    }
    gateway.check_alive()?;

    for mut neighbour in neighbours {
        neighbour.check_stored_work();
        report::line(format!(
            "client of {}: {} requests, {} stored calls, {} problems",
            neighbour.function,
            neighbour.requests,
            neighbour.calls.len(),
            neighbour.problems.len()
        ));
        problems.extend(neighbour.problems.into_iter().take(20));
    }
    report::line(format!("peak RSS: {} MiB", gateway.peak_memory()? >> 10));
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}
