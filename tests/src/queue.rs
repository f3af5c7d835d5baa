//! Queues calls for the function `app` as one of several clients, and administers its queue.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::backend::{Backend, Reply, Request, keep};
use crate::gateway::{Fixed, Gateway};
use crate::http1::{self as client, Answer, Connection};
use crate::process::Scratch;
use crate::wait::{Wait, eventually};

pub const TOKEN: &str = "loopback-loopback-loopback-loopback";

pub const LIMIT: Duration = Duration::from_secs(180);

/// A gateway with a store and the admin token.
pub fn storing(dir: &Scratch) -> Result<Fixed<'static>> {
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;

    Ok(Fixed::new()
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__AdminTokenFile", token_file.display()))
}

/// The annotations of a function whose `DefaultAsync` has these fields.
pub fn annotations(default_async: &Value) -> Value {
    json!({"SlimFaas/Configuration": json!({"DefaultAsync": default_async}).to_string()})
}

/// A gateway with the function `app`.
pub fn fixed(backend: &Backend, dir: &Scratch, annotations: &Value) -> Result<Fixed<'static>> {
    Ok(storing(dir)?.function("app", format!("http://{}", backend.address), annotations))
}

pub fn status(code: u16) -> Reply {
    keep(&format!("HTTP/1.1 {code} So\r\ncontent-length: 0\r\n\r\n"))
}

/// Returns the number with which the path of a call ends.
pub fn number_of(request: &Request) -> usize {
    let (_, number) = request.target().rsplit_once('/').expect("a path");
    number.parse().expect("a call's path ends with its number")
}

/// One client of a gateway.
pub struct Producer(Connection);

impl Producer {
    /// Connects from the loopback address with this last byte.
    pub fn connect(gateway: &Gateway, client: u8) -> Result<Self> {
        let source = Ipv4Addr::new(127, 0, 0, client);
        Connection::open_from(source.into(), gateway.address).map(Self)
    }

    /// Posts a body of `bytes`. Each of the `headers` ends with CRLF.
    pub fn post(&mut self, target: &str, headers: &str, bytes: usize) -> Result<Answer> {
        let body = "x".repeat(bytes);
        self.0.send(format!(
            "POST {target} HTTP/1.1\r\nHost: h\r\n{headers}Content-Length: {bytes}\r\n\r\n{body}"
        ))?;
        self.0.answer()
    }

    /// Sends the call `/{key}` with that idempotency key to the function `app`.
    pub fn send_keyed(&mut self, key: &str, bytes: usize) -> Result<Answer> {
        let header = format!("Idempotency-Key: {key}\r\n");
        self.post(&format!("/async-function/app/{key}"), &header, bytes)
    }

    /// Queues the calls `{prefix}/0` to `{prefix}/{count - 1}` for the function `app`.
    pub fn send_all(&mut self, prefix: &str, count: usize) -> Result<Vec<Answer>> {
        let mut answers = Vec::new();
        for number in 0..count {
            let answer = self.post(&format!("/async-function/app/{prefix}/{number}"), "", 0)?;
            ensure!(answer.status == 202, "{}", answer.text());
            answers.push(answer);
        }
        Ok(answers)
    }
}

/// Returns whether the gateway has recognized a repeated call. Fails unless the status is 202.
pub fn is_repeat(answer: &Answer) -> Result<bool> {
    ensure!(answer.status == 202, "{}{}", answer.head, answer.text());
    Ok(answer.header("idempotent-replayed") == Some("true"))
}

/// Asserts that `answer` is a 429 whose explanation has all these phrases.
#[track_caller]
pub fn assert_full(answer: &Answer, phrases: &[&str]) {
    let text = answer.text();
    assert_eq!(answer.status, 429, "{text}");
    for phrase in phrases {
        assert!(text.contains(phrase), "no {phrase:?} in {text}");
    }
}

/// Calls `/async-functions/{route}` with the admin token.
pub fn administer(gateway: SocketAddr, method: &str, route: &str) -> Result<Answer> {
    let headers = format!("Host: h\r\nAuthorization: Bearer {TOKEN}\r\n");
    let head = format!("{method} /async-functions/{route} HTTP/1.1\r\n{headers}\r\n");
    client::request(gateway, &head)
}

/// Like [`administer`], for a change that must succeed.
pub fn change(gateway: &Gateway, method: &str, route: &str) -> Result<()> {
    let answer = administer(gateway.address, method, route)?;
    ensure!(answer.status < 300, "{route}: {}", answer.head);
    Ok(())
}

/// The figures of a function's queue.
#[derive(Debug)]
pub struct QueueCounts {
    pub unfinished: usize,
    pub running: usize,
    pub postponed: usize,
    pub awaiting_room: usize,
    pub dead: usize,
}

impl QueueCounts {
    pub fn parse(answer: &Answer) -> Result<Self> {
        let queue: Value = serde_json::from_slice(&answer.body)?;
        let count = |field: &str| -> Result<usize> {
            let count = queue[field].as_u64();
            Ok(usize::try_from(
                count.with_context(|| format!("no {field} in {queue}"))?,
            )?)
        };

        Ok(Self {
            unfinished: count("Ready")? + count("Running")? + count("Waiting")?,
            running: count("Running")?,
            postponed: count("Postponed")?,
            awaiting_room: count("AwaitingRoom")?,
            dead: count("Dead")?,
        })
    }

    /// Reads the queue of `app`.
    pub fn read(gateway: &Gateway) -> Result<Self> {
        Self::parse(&administer(gateway.address, "GET", "app/queue")?)
    }
}

pub fn wait_for_queue(
    gateway: &Gateway,
    what: &str,
    is_reached: impl Fn(&QueueCounts) -> bool,
) -> Result<QueueCounts> {
    // After a restart, the gateway is ready before its store is.
    let reached = Wait::new(what, LIMIT).retrying_errors().for_value(|| {
        let queue = QueueCounts::read(gateway)?;
        Ok(is_reached(&queue).then_some(queue))
    });
    reached.with_context(|| format!("{:?}", QueueCounts::read(gateway)))
}

/// Waits until all calls of `app` have ended, and returns the number of its dead letters.
pub fn dead_letters_at_end(gateway: &Gateway) -> Result<usize> {
    Ok(wait_for_queue(gateway, "an empty queue", |queue| queue.unfinished == 0)?.dead)
}

/// Gives `app` other annotations. A fixed list of functions changes only with a restart.
pub fn reconfigure(gateway: &mut Gateway, backend: &Backend, annotations: &Value) -> Result<()> {
    let url = format!("http://{}", backend.address);
    let functions = json!({"Functions": [{"Name": "app", "Url": url, "Annotations": annotations}]});
    gateway.restart_with("MOCK_KUBERNETES_FUNCTIONS", &functions.to_string())
}

pub fn kill_leader(gateways: &mut Vec<Gateway>) -> Result<()> {
    let leader = eventually("a leader", LIMIT, || {
        for (index, gateway) in gateways.iter().enumerate() {
            if gateway.metric("slimfaas_store_leads", &[])? == 1 {
                return Ok(Some(index));
            }
        }
        Ok(None)
    })?;

    // Dropping a gateway sends SIGKILL.
    drop(gateways.remove(leader));
    Ok(())
}
