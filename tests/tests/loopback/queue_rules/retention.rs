//! A full store keeps what it has acknowledged, and rejects the client that fills it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;

use super::super::backend::{Backend, Reply, ok};
use super::super::client::{self, Answer};
use super::super::gateway::Gateway;
use super::{
    Producer, administer, annotations, assert_full, change, dead_letters_at_end, fixed, is_repeat,
    number_of, reconfigure, status, wait_for_queue,
};

/// A client's share of the queue holds 23 bodies of this size.
const BODY_BYTES: usize = 40_000;

/// Starts a gateway whose queues hold 1 MiB each.
fn start_small(backend: &Backend, dir: &Scratch, annotations: &Value) -> Result<Gateway> {
    fixed(backend, dir, annotations)?
        .set("SlimFaas__Queue__BytesPerFunction", "1MiB")
        .start_ready()
}

/// Starts a function that responds with `failure` until the returned flag is set.
fn start_broken(failure: fn() -> Reply) -> Result<(Backend, Arc<AtomicBool>)> {
    let is_repaired = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_repaired);
    let backend = Backend::start(move |_| {
        if flag.load(Ordering::SeqCst) {
            ok("done")
        } else {
            failure()
        }
    })?;
    Ok((backend, is_repaired))
}

/// Sends a large call on a new connection, since a rejection may close it.
fn send_large(gateway: &Gateway, client: u8, key: &str) -> Result<Answer> {
    Producer::connect(gateway, client)?.send_keyed(key, BODY_BYTES)
}

/// Sends the calls `{prefix}/0`, `{prefix}/1`, … of the first client until one is rejected. Returns
/// the number of accepted calls, and the rejection.
fn fill(gateway: &Gateway, prefix: &str) -> Result<(usize, Answer)> {
    let mut accepted = 0;
    loop {
        let answer = send_large(gateway, 1, &format!("{prefix}/{accepted}"))?;
        if answer.status != 202 {
            return Ok((accepted, answer));
        }
        accepted += 1;
        ensure!(accepted < 100, "the queue has no limit");
    }
}

fn header<'a>(answer: &'a Answer, name: &str) -> Result<&'a str> {
    let value = answer.header(name);
    value.with_context(|| format!("no {name} in {}", answer.head))
}

/// Waits for the result of the call that got this 202.
fn read_result(gateway: &Gateway, accepted: &Answer) -> Result<Answer> {
    let location = header(accepted, "location")?;
    let head = format!("GET {location}/result HTTP/1.1\r\nHost: h\r\nPrefer: wait=50\r\n\r\n");
    client::request(gateway.address, &head)
}

fn check_replay_after_repair(failure: fn() -> Reply) -> Result<()> {
    let (backend, is_repaired) = start_broken(failure)?;
    let dir = Scratch::new("store")?;
    let settings = json!({"HttpTimeout": 2, "TimeoutRetries": [1, 1], "RetryBudgetSeconds": 3});
    let mut gateway = start_small(&backend, &dir, &annotations(&settings))?;

    let (accepted, _) = fill(&gateway, "call")?;
    assert!(accepted >= 20, "only {accepted} calls fit");
    assert_eq!(dead_letters_at_end(&gateway)?, accepted);
    gateway.restart()?;

    let next = format!("call/{accepted}");
    assert_full(
        &send_large(&gateway, 1, &next)?,
        &[
            "this client's share of the queue of app",
            "dead letters",
            "slimfaas queue replay",
        ],
    );
    assert!(is_repeat(&send_large(&gateway, 1, "call/0")?)?);

    is_repaired.store(true, Ordering::SeqCst);
    assert!(!is_repeat(&send_large(&gateway, 2, "other/0")?)?);
    assert_eq!(dead_letters_at_end(&gateway)?, accepted);

    backend.forget();
    change(&gateway, "POST", "app/dead-letters/replay")?;
    assert_eq!(dead_letters_at_end(&gateway)?, 0);
    let delivered: BTreeSet<_> = backend.requests().iter().map(number_of).collect();
    assert_eq!(delivered, (0..accepted).collect());

    assert!(is_repeat(&send_large(&gateway, 1, "call/0")?)?);
    assert!(!is_repeat(&send_large(&gateway, 1, &next)?)?);
    Ok(())
}

#[test]
fn calls_that_got_400_succeed_after_a_replay() -> Result<()> {
    check_replay_after_repair(|| status(400))
}

#[test]
fn calls_that_got_404_succeed_after_a_replay() -> Result<()> {
    check_replay_after_repair(|| status(404))
}

#[test]
fn calls_that_got_429_succeed_after_a_replay() -> Result<()> {
    check_replay_after_repair(|| status(429))
}

#[test]
fn calls_that_got_500_succeed_after_a_replay() -> Result<()> {
    check_replay_after_repair(|| status(500))
}

#[test]
fn calls_that_timed_out_succeed_after_a_replay() -> Result<()> {
    check_replay_after_repair(|| {
        loop {
            std::thread::sleep(Duration::from_secs(3600));
        }
    })
}

#[test]
fn a_replay_has_the_present_timeout() -> Result<()> {
    let backend = Backend::start(|_| {
        std::thread::sleep(Duration::from_secs(6));
        ok("done")
    })?;
    let dir = Scratch::new("store")?;
    let with_timeout =
        |secs: u64| annotations(&json!({"HttpTimeout": secs, "TimeoutRetries": [1]}));
    let mut gateway = start_small(&backend, &dir, &with_timeout(1))?;
    Producer::connect(&gateway, 1)?.send_all("call", 1)?;
    assert_eq!(dead_letters_at_end(&gateway)?, 1);

    reconfigure(&mut gateway, &backend, &with_timeout(60))?;
    assert_eq!(dead_letters_at_end(&gateway)?, 1);
    change(&gateway, "POST", "app/dead-letters/replay")?;
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 1)
}

#[test]
fn a_replay_replaces_the_result() -> Result<()> {
    let (backend, is_repaired) = start_broken(|| status(404))?;
    let dir = Scratch::new("store")?;
    let gateway = start_small(&backend, &dir, &json!({"SlimFaas/ResultTtlSeconds": "600"}))?;
    let call = send_large(&gateway, 1, "call")?;
    assert_eq!(read_result(&gateway, &call)?.status, 404);

    is_repaired.store(true, Ordering::SeqCst);
    change(&gateway, "POST", "app/dead-letters/replay")?;

    let result = read_result(&gateway, &call)?;
    assert_eq!((result.status, result.text().as_str()), (200, "done"));
    assert_eq!(result.header("slimfaas-call-state"), Some("Succeeded"));
    Ok(())
}

#[test]
fn a_key_never_confirms_a_discarded_call() -> Result<()> {
    let backend = Backend::start(|_| status(404))?;
    let dir = Scratch::new("store")?;
    let gateway = start_small(&backend, &dir, &json!({}))?;

    change(&gateway, "POST", "app/pause")?;
    let call = send_large(&gateway, 1, "call")?;
    let id = header(&call, "slimfaas-element-id")?;
    change(&gateway, "DELETE", &format!("app/elements/{id}"))?;
    assert!(!is_repeat(&send_large(&gateway, 1, "call")?)?, "cancelled");

    change(&gateway, "DELETE", "app/queue")?;
    assert!(!is_repeat(&send_large(&gateway, 1, "call")?)?, "purged");

    change(&gateway, "POST", "app/resume")?;
    assert_eq!(dead_letters_at_end(&gateway)?, 1);
    change(&gateway, "DELETE", "app/dead-letters")?;
    assert!(!is_repeat(&send_large(&gateway, 1, "call")?)?, "deleted");
    Ok(())
}

#[test]
fn drop_oldest_evicts_only_the_oldest_finished_calls_of_the_same_client() -> Result<()> {
    let backend = Backend::start(|_| status(400))?;
    let dir = Scratch::new("store")?;
    let settings = annotations(&json!({"WhenFull": "DropOldest"}));
    let gateway = start_small(&backend, &dir, &settings)?;
    let is_dead_letter = |call: &Answer| -> Result<bool> {
        let route = format!("app/dead-letters/{}", header(call, "slimfaas-element-id")?);
        Ok(administer(gateway.address, "GET", &route)?.status == 200)
    };

    let of_other_client = send_large(&gateway, 2, "other")?;
    let mut calls = Vec::new();
    for number in 0..40 {
        calls.push(send_large(&gateway, 1, &format!("call/{number}"))?);
        dead_letters_at_end(&gateway)?;
    }

    let evicted = 1 + calls.len() - dead_letters_at_end(&gateway)?;
    assert!((1..=20).contains(&evicted), "{evicted} were evicted");
    for (number, call) in calls.iter().enumerate() {
        assert_eq!(is_dead_letter(call)?, number >= evicted, "call {number}");
    }
    let metric = "slimfaas_async_dead_letters_evicted_total";
    gateway.wait_for_metric(metric, &[], evicted as u64)?;
    assert!(!is_repeat(&send_large(&gateway, 1, "call/0")?)?);
    dead_letters_at_end(&gateway)?;

    change(&gateway, "POST", "app/pause")?;
    let (_, rejection) = fill(&gateway, "unfinished")?;
    assert_full(&rejection, &["unfinished calls", "slimfaas queue purge"]);
    assert!(is_dead_letter(&of_other_client)?);
    Ok(())
}

#[test]
fn calls_wait_until_their_client_reads_its_results() -> Result<()> {
    let backend = Backend::start(|_| ok(&"r".repeat(BODY_BYTES)))?;
    let dir = Scratch::new("store")?;
    // Half of a share of this small queue has room for the responses of three attempts.
    let annotations = json!({
        "SlimFaas/ResultTtlSeconds": "600",
        "SlimFaas/NumberParallelRequest": "2",
    });
    let gateway = start_small(&backend, &dir, &annotations)?;

    // The results are larger than two queues.
    let calls = Producer::connect(&gateway, 1)?.send_all("call", 60)?;
    wait_for_queue(&gateway, "calls that wait for room", |queue| {
        queue.awaiting_room > 0 && queue.running == 0
    })?;

    let of_other_client = Producer::connect(&gateway, 2)?.send_all("other", 1)?;
    for call in of_other_client.iter().chain(&calls) {
        let result = read_result(&gateway, call)?;
        assert_eq!((result.status, result.body.len()), (200, BODY_BYTES));
    }
    Ok(())
}

#[test]
fn an_event_is_rejected_with_the_name_of_its_full_subscriber() -> Result<()> {
    let full = Backend::start(|_| ok("done"))?;
    let idle = Backend::start(|_| ok("done"))?;
    let dir = Scratch::new("store")?;
    let subscription = json!({"SlimFaas/SubscribeEvents": "Public:Stored:reload"});
    let gateway = fixed(&full, &dir, &subscription)?
        .function("idle", format!("http://{}", idle.address), &subscription)
        .set("SlimFaas__Queue__BytesPerFunction", "1MiB")
        .start_ready()?;
    let publish = |path: &str| {
        let target = format!("/publish-event/reload/{path}");
        Producer::connect(&gateway, 1)?.post(&target, "", BODY_BYTES + 1000)
    };

    change(&gateway, "POST", "app/pause")?;
    fill(&gateway, "call")?;
    assert_full(
        &publish("rejected")?,
        &["queue of app ", "unfinished calls"],
    );

    change(&gateway, "DELETE", "app/queue")?;
    assert_eq!(publish("accepted")?.status, 204);
    assert_eq!(idle.wait_for_requests(1)?[0].target(), "/accepted");
    Ok(())
}
