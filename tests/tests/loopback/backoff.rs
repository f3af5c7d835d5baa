//! A queue whose function fails or is overloaded, on default settings.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Reply, Request, keep, ok};
use super::client::{self, Answer, Connection};
use super::gateway::{Fixed, Gateway};

const TOKEN: &str = "loopback-loopback-loopback-loopback";

const LIMIT: Duration = Duration::from_secs(180);

/// A gateway with the function `f`, whose `DefaultAsync` has these fields.
fn fixed(backend: &Backend, dir: &Scratch, default_async: &Value) -> Result<Fixed<'static>> {
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;

    let configuration = json!({"DefaultAsync": default_async}).to_string();
    let annotations = json!({"SlimFaas/Configuration": configuration});
    Ok(Fixed::new()
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__AdminTokenFile", token_file.display())
        .function("f", format!("http://{}", backend.address), &annotations))
}

fn status(code: u16) -> Reply {
    keep(&format!(
        "HTTP/1.1 {code} Failed\r\ncontent-length: 0\r\n\r\n"
    ))
}

/// Connects from the loopback address with this last byte.
fn connect(gateway: &Gateway, client: u8) -> Result<Connection> {
    Connection::open_from(Ipv4Addr::new(127, 0, 0, client).into(), gateway.address)
}

fn send(connection: &mut Connection, path: &str) -> Result<Answer> {
    connection.send(format!(
        "POST /async-function/f/{path} HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n"
    ))?;
    connection.answer()
}

/// Queues the calls `{prefix}/0` to `{prefix}/{count - 1}`.
fn send_all(connection: &mut Connection, prefix: &str, count: u64) -> Result<()> {
    for number in 0..count {
        let answer = send(connection, &format!("{prefix}/{number}"))?;
        assert_eq!(answer.status, 202, "{}", answer.text());
    }
    Ok(())
}

fn number_of(request: &Request) -> u64 {
    let (_, number) = request.target().rsplit_once('/').expect("a path");
    number.parse().expect("a call's path ends with its number")
}

fn administer(gateway: &Gateway, method: &str, target: &str) -> Result<Answer> {
    let head =
        format!("{method} {target} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n");
    client::request(gateway.address, &head)
}

fn wait_for_queue(gateway: &Gateway, what: &str, is_reached: fn(&Value) -> bool) -> Result<Value> {
    eventually(what, LIMIT, || {
        let answer = administer(gateway, "GET", "/async-functions/f/queue")?;
        let queue: Value = serde_json::from_slice(&answer.body)?;
        Ok(is_reached(&queue).then_some(queue))
    })
}

fn is_suspended(queue: &Value) -> bool {
    queue["Backoff"] == "Suspended"
}

/// Waits until no call is left, and returns the number of dead letters.
fn dead_letters_at_end(gateway: &Gateway) -> Result<Value> {
    let queue = wait_for_queue(gateway, "an empty queue", |queue| {
        ["Ready", "Running", "Waiting"]
            .iter()
            .all(|phase| queue[phase] == 0)
    })?;
    Ok(queue["Dead"].clone())
}

#[test]
fn calls_outlast_an_outage_that_is_longer_than_their_retries() -> Result<()> {
    let is_healthy = Arc::new(AtomicBool::new(false));
    let backend = Backend::start({
        let is_healthy = Arc::clone(&is_healthy);
        move |_| {
            if is_healthy.load(Ordering::SeqCst) {
                ok("done")
            } else {
                status(503)
            }
        }
    })?;
    let dir = Scratch::new("store")?;
    let short_retries = json!({"TimeoutRetries": [1]});
    let mut gateway = fixed(&backend, &dir, &short_retries)?.start_ready()?;
    send_all(&mut connect(&gateway, 1)?, "call", 100)?;

    wait_for_queue(&gateway, "a suspension", is_suspended)?;
    let labels = [r#"function="f""#, r#"state="suspended""#];
    gateway.wait_for_metric("slimfaas_function_queue_backoff", &labels, 1)?;
    gateway.wait_for_log("suspended deliveries")?;
    eventually("an explanation", LIMIT, || {
        let history = administer(&gateway, "GET", "/status-function/f/history")?;
        Ok(history
            .text()
            .contains("until a probe succeeds")
            .then_some(()))
    })?;

    gateway.restart()?;
    wait_for_queue(&gateway, "the stored suspension", is_suspended)?;
    let during_outage = backend.requests().len();
    assert!(during_outage < 50, "{during_outage} requests");

    backend.forget();
    is_healthy.store(true, Ordering::SeqCst);
    assert_eq!(dead_letters_at_end(&gateway)?, 0);
    let delivered: BTreeSet<u64> = backend.requests().iter().map(number_of).collect();
    assert_eq!(delivered.len(), 100);
    Ok(())
}

#[test]
fn ten_bad_calls_among_a_thousand_are_the_only_dead_letters() -> Result<()> {
    let backend = Backend::start(|request| match number_of(request) % 100 {
        0 => status(500),
        _ => ok("done"),
    })?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({}))?.start_ready()?;
    send_all(&mut connect(&gateway, 1)?, "call", 1000)?;

    assert_eq!(dead_letters_at_end(&gateway)?, 10);
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 990)
}

#[test]
fn a_client_with_bad_calls_neither_suspends_nor_fills_the_queue_for_others() -> Result<()> {
    let backend = Backend::start(|request| {
        if request.target().starts_with("/bad") {
            status(503)
        } else {
            ok("done")
        }
    })?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({"TimeoutRetries": [3600]}))?
        .set("SlimFaas__Queue__ElementsPerFunction", 450)
        .start_ready()?;

    let mut hostile = connect(&gateway, 2)?;
    send_all(&mut hostile, "bad", 400)?;
    let rejection = send(&mut hostile, "bad/400")?;
    assert_eq!(rejection.status, 429);
    assert!(rejection.text().contains("client_share"));
    wait_for_queue(&gateway, "a suspension", is_suspended)?;

    send_all(&mut connect(&gateway, 3)?, "good", 20)?;
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 20)
}

#[test]
fn callers_get_429_instead_of_losing_calls_that_the_function_has_failed() -> Result<()> {
    let backend = Backend::start(|request| match number_of(request) {
        0 => status(500),
        _ => ok("done"),
    })?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({"TimeoutRetries": []}))?
        .set("SlimFaas__Queue__DeadLetters", 3)
        .start_ready()?;

    let mut connection = connect(&gateway, 1)?;
    for _ in 0..3 {
        send_all(&mut connection, "call", 1)?;
    }
    assert_eq!(dead_letters_at_end(&gateway)?, 3);
    let rejection = send(&mut connection, "call/0")?;
    assert_eq!(rejection.status, 429);
    assert!(rejection.text().contains("dead_letters"));

    administer(&gateway, "DELETE", "/async-functions/f/dead-letters")?;
    send_all(&mut connect(&gateway, 1)?, "call", 1)
}

/// An API that admits five requests in any second, and records their times.
fn limited_api() -> Result<(Backend, Arc<Mutex<Vec<Instant>>>)> {
    let admitted = Arc::new(Mutex::new(Vec::<Instant>::new()));
    let times = Arc::clone(&admitted);

    let backend = Backend::start(move |_| {
        let mut times = times.lock().expect("no handler panics");
        let fifth_last = times.iter().nth_back(4);
        if fifth_last.is_some_and(|time| time.elapsed() < Duration::from_secs(1)) {
            return keep("HTTP/1.1 429 Slow\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n");
        }
        times.push(Instant::now());
        ok("done")
    })?;
    Ok((backend, admitted))
}

/// `SLIMFAAS_LIMITED_CALLS` sets the number of calls. The test prints how long they took.
#[test]
fn a_429_slows_the_whole_queue() -> Result<()> {
    let calls: u32 = std::env::var("SLIMFAAS_LIMITED_CALLS").map_or(Ok(80), |text| text.parse())?;
    let (backend, admitted) = limited_api()?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({}))?.start_ready()?;

    let began = Instant::now();
    send_all(&mut connect(&gateway, 1)?, "call", calls.into())?;
    wait_for_queue(&gateway, "a slowdown", |queue| queue["Backoff"] == "Slowed")?;
    assert_eq!(dead_letters_at_end(&gateway)?, 0);

    let admitted = admitted.lock().expect("no handler panics").len();
    assert_eq!(admitted, usize::try_from(calls)?);
    let minimum_secs = f64::from(calls) / 5.0;
    let ratio = began.elapsed().as_secs_f64() / minimum_secs;
    let requests = backend.requests().len();
    println!("{calls} calls took {ratio:.2} times the minimum, and {requests} requests");
    Ok(())
}

#[test]
fn a_rate_limit_spaces_deliveries() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({"MaxRequestsPerSecond": 2.5}))?.start_ready()?;

    let began = Instant::now();
    send_all(&mut connect(&gateway, 1)?, "call", 11)?;
    backend.wait_for_requests(11)?;

    // The log's clock has a resolution of one millisecond.
    assert!(began.elapsed() >= Duration::from_millis(3990));
    Ok(())
}
