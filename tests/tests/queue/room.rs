//! No call waits for room that its client cannot free, and none runs again for lack of room.
//!
//! Results are kept for a day, so their expiry ends no wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, Reply, Request, keep, ok};
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::http1::{self, Answer};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{
    LIMIT, Producer, QueueCounts, annotations, change, dead_letters_at_end, fixed, number_of,
    reconfigure, status, wait_for_queue,
};
use slimfaas_tests::report;
use slimfaas_tests::wait::{eventually, wait_until};

use super::local::{self, READY_REPLICAS};

const MIB: usize = 1 << 20;
const RESULT_TTL: &str = "SlimFaas/ResultTtlSeconds";
const DAY: &str = "86400";

/// A gateway with the chart's volume and memory, whose function answers `/{kind}/{bytes}` with as
/// many bytes.
struct Renderer {
    gateway: Gateway,
    backend: Backend,
    successes: Arc<AtomicUsize>,
    _dir: Scratch,
}

fn respond(request: &Request, successes: &AtomicUsize) -> Reply {
    if request.target().starts_with("/bad/") {
        return status(422);
    }
    if request.target().starts_with("/retried/")
        && request.header("slimfaas-try-number") == Some("1")
    {
        return keep("HTTP/1.1 503 Later\r\nretry-after: 20\r\ncontent-length: 0\r\n\r\n");
    }

    successes.fetch_add(1, Ordering::SeqCst);
    ok(&"r".repeat(number_of(request)))
}

impl Renderer {
    fn start() -> Result<Self> {
        Self::start_with(&json!({RESULT_TTL: DAY}))
    }

    fn start_with(annotations: &Value) -> Result<Self> {
        let successes = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&successes);
        let backend = Backend::start(move |request| respond(request, &counter))?;

        let dir = Scratch::new("store")?;
        let gateway = fixed(&backend, &dir, annotations)?
            .set("SlimFaas__Store__VolumeBytes", "2GiB")
            .set("SlimFaas__Limits__MemoryBytes", "256MiB")
            .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
            .start_ready()?;
        Ok(Self {
            gateway,
            backend,
            successes,
            _dir: dir,
        })
    }

    fn post(&self, client: u8, path: &str, headers: &str, bytes: usize) -> Result<Answer> {
        let target = format!("/async-function/app/{path}");
        Producer::connect(&self.gateway, client)?.post(&target, headers, bytes)
    }

    /// Queues an empty call, and returns its status URL.
    fn call(&self, client: u8, headers: &str, response_bytes: usize) -> Result<String> {
        location(&self.post(client, &format!("good/{response_bytes}"), headers, 0)?)
    }

    /// Queues calls until one gets 429, and returns the status URLs of the others.
    fn fill(&self, client: u8, request_bytes: usize, response_bytes: usize) -> Result<Vec<String>> {
        let path = format!("good/{response_bytes}");
        let mut calls = Vec::new();
        loop {
            // With a key, the gateway reads the body before it rejects the call.
            let key = format!("Idempotency-Key: {client}-{}\r\n", calls.len());
            let answer = self.post(client, &path, &key, request_bytes)?;
            if answer.status == 429 {
                return Ok(calls);
            }
            calls.push(location(&answer)?);
        }
    }

    /// Checks that all calls have ended, and that the function has done the work of each once.
    fn check_successes(&self, calls: usize) -> Result<()> {
        dead_letters_at_end(&self.gateway)?;
        assert_eq!(self.successes.load(Ordering::SeqCst), calls);
        Ok(())
    }
}

fn location(answer: &Answer) -> Result<String> {
    let location = answer.header("location").map(str::to_owned);
    location.with_context(|| format!("{}{}", answer.head, answer.text()))
}

/// Waits for the success of each call in turn, and reads its result of `bytes`. Returns the number
/// of bodies that were dropped for lack of room.
fn collect(gateway: &Gateway, calls: &[String], bytes: usize) -> Result<usize> {
    let mut dropped = 0;
    for call in calls {
        let get = |target: &str| {
            let head = format!("GET {target} HTTP/1.1\r\nHost: h\r\nPrefer: wait=20\r\n\r\n");
            http1::request(gateway.address, &head)
        };
        let succeeded = eventually("a success", LIMIT, || {
            let shown: Value = serde_json::from_slice(&get(call)?.body)?;
            Ok((shown["State"] == "Succeeded").then_some(shown))
        });
        let shown = succeeded.with_context(|| format!("{:?}", QueueCounts::read(gateway)))?;

        let result = get(&format!("{call}/result"))?;
        if shown["Result"]["BodyDropped"] == "Quota" {
            ensure!(result.status == 410, "{}", result.head);
            dropped += 1;
        } else {
            ensure!(result.body.len() == bytes, "{shown}: {}", result.head);
        }
    }
    Ok(dropped)
}

fn wait_for_unread_results(gateway: &Gateway) -> Result<QueueCounts> {
    wait_for_queue(gateway, "calls that wait for room", |queue| {
        queue.awaiting_room > 0 && queue.running == 0
    })
}

#[test]
fn a_result_that_was_read_makes_room_for_other_clients() -> Result<()> {
    let renderer = Renderer::start()?;
    // Together, the results are larger than the whole store.
    for client in 1..=160 {
        let call = renderer.call(client, "", 2 * MIB)?;
        assert_eq!(collect(&renderer.gateway, &[call], 2 * MIB)?, 0);
    }
    renderer.check_successes(160)
}

#[test]
fn a_retry_does_not_wait_for_the_results_of_later_calls() -> Result<()> {
    let renderer = Renderer::start()?;
    let first = renderer.post(1, &format!("retried/{}", 2 * MIB), "", 0)?;
    let mut calls = vec![location(&first)?];
    for _ in 1..50 {
        calls.push(renderer.call(1, "", 2 * MIB)?);
    }

    wait_for_unread_results(&renderer.gateway)?;
    assert_eq!(collect(&renderer.gateway, &calls, 2 * MIB)?, 0);
    renderer.check_successes(50)
}

#[test]
fn a_delivered_callback_counts_as_reading() -> Result<()> {
    let receiver = Backend::start(|_| ok(""))?;
    let url = format!("http://{}/done", receiver.address);
    let renderer = Renderer::start_with(&json!({RESULT_TTL: DAY, "SlimFaas/CallbackUrls": url}))?;
    for _ in 0..50 {
        renderer.call(1, &format!("X-Callback-Url: {url}\r\n"), 2 * MIB)?;
    }

    renderer.check_successes(50)?;
    for callback in receiver.wait_for_requests(50)? {
        assert_eq!(callback.body.len(), 2 * MIB, "{}", callback.head);
    }
    Ok(())
}

#[test]
fn three_producers_that_fill_their_shares_get_all_results() -> Result<()> {
    let renderer = Renderer::start()?;
    let gateway = &renderer.gateway;
    change(gateway, "POST", "app/pause")?;
    let mut backlogs = Vec::new();
    for client in 1..=3 {
        backlogs.push(renderer.fill(client, 250_000, MIB)?);
    }
    let calls = backlogs.concat().len();
    assert!(calls > 500, "only {calls} calls fit");

    change(gateway, "POST", "app/resume")?;
    std::thread::scope(|scope| {
        for backlog in &backlogs {
            scope.spawn(|| assert_eq!(collect(gateway, backlog, MIB).unwrap(), 0));
        }
    });
    renderer.check_successes(calls)
}

#[test]
fn a_full_share_of_calls_with_large_responses_drains() -> Result<()> {
    let renderer = Renderer::start()?;
    change(&renderer.gateway, "POST", "app/pause")?;
    let calls = renderer.fill(1, MIB, 12 * MIB)?;
    assert!(calls.len() > 100, "only {} calls fit", calls.len());

    // The responses of ten attempts in flight exceed the client's share, so some may be dropped.
    change(&renderer.gateway, "POST", "app/resume")?;
    let dropped = collect(&renderer.gateway, &calls, 12 * MIB)?;
    report::line(format!("{dropped} of {} bodies were dropped", calls.len()));
    assert!(dropped < calls.len() * 2 / 3);
    renderer.check_successes(calls.len())
}

#[test]
fn dead_letters_take_no_room_from_a_large_response() -> Result<()> {
    let renderer = Renderer::start()?;
    for _ in 0..11 {
        assert_eq!(renderer.post(1, "bad/0", "", 10 * MIB)?.status, 202);
    }
    assert_eq!(dead_letters_at_end(&renderer.gateway)?, 11);

    let large = renderer.call(1, "Idempotency-Key: large\r\n", 15 * MIB)?;
    for _ in 0..300 {
        renderer.call(1, "", 10)?;
    }
    renderer.check_successes(301)?;
    assert_eq!(collect(&renderer.gateway, &[large], 15 * MIB)?, 0);
    Ok(())
}

#[test]
fn drop_oldest_starts_the_calls_that_already_wait_for_room() -> Result<()> {
    let mut renderer = Renderer::start()?;
    for _ in 0..80 {
        renderer.call(1, "", 2 * MIB)?;
    }
    wait_for_unread_results(&renderer.gateway)?;

    let mut remedy = annotations(&json!({"WhenFull": "DropOldest"}));
    remedy[RESULT_TTL] = json!(DAY);
    reconfigure(&mut renderer.gateway, &renderer.backend, &remedy)?;
    renderer.check_successes(80)?;

    let call = renderer.call(1, "", 2 * MIB)?;
    assert_eq!(collect(&renderer.gateway, &[call], 2 * MIB)?, 0);
    Ok(())
}

#[test]
fn a_function_sleeps_until_its_calls_have_room() -> Result<()> {
    /// Several of the intervals at which the queue checks for room.
    const OBSERVATION: Duration = Duration::from_secs(20);

    let dir = Scratch::new("token")?;
    let annotations = json!({
        RESULT_TTL: DAY,
        "SlimFaas/ReplicasMin": "0",
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "10",
    });
    let gateway = local::start(&dir, annotations)?;
    let target = format!("/async-function/app/download?bytes={}", 2 * MIB);
    let mut calls = Vec::new();
    for _ in 0..50 {
        calls.push(location(&gateway.get(&target)?)?);
    }

    let waiting = wait_for_unread_results(&gateway)?.awaiting_room;
    gateway.wait_for_metric(
        "slimfaas_function_queue_awaiting_room_items",
        &[],
        waiting as u64,
    )?;
    gateway.wait_for_metric(READY_REPLICAS, &[], 0)?;

    let asleep_since = Instant::now();
    wait_until("the end of the observation", LIMIT, || {
        ensure!(gateway.metric(READY_REPLICAS, &[])? == 0, "it was woken");
        Ok(asleep_since.elapsed() > OBSERVATION)
    })?;

    assert_eq!(collect(&gateway, &calls, 2 * MIB)?, 0);
    Ok(())
}
