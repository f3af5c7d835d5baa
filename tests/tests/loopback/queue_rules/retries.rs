//! The retry budget, and the rate limit.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::wait_until;

use super::super::backend::{Backend, keep, ok};
use super::super::commands;
use super::super::gateway::Gateway;
use super::{
    LIMIT, Producer, annotations, assert_full, dead_letters_at_end, fixed, number_of, status,
    wait_for_queue,
};

/// Tokens of a full budget.
const TOKENS: usize = 10;

const POSTPONED: &str = "slimfaas_function_queue_postponed_items";

#[test]
fn an_outage_costs_each_call_two_attempts_also_across_a_restart() -> Result<()> {
    const CALLS: usize = 100;
    let is_healthy = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_healthy);
    let backend = Backend::start(move |_| {
        if flag.load(Ordering::SeqCst) {
            ok("done")
        } else {
            status(503)
        }
    })?;
    let dir = Scratch::new("store")?;
    // The tokens cannot pay for all retries of one call.
    let settings = annotations(&json!({"TimeoutRetries": vec![1; TOKENS]}));
    let mut gateway = fixed(&backend, &dir, &settings)?.start_ready()?;

    let began = Instant::now();
    // All clients share the budget.
    for client in 1..=CALLS {
        let mut producer = Producer::connect(&gateway, client.try_into()?)?;
        assert_eq!(producer.send_keyed(&client.to_string(), 0)?.status, 202);
    }
    backend.wait_for_requests(2 * CALLS + TOKENS)?;
    wait_until("the metric", LIMIT, || {
        Ok(gateway.metric(POSTPONED, &[r#"function="app""#])? >= 90)
    })?;

    gateway.restart()?;
    wait_for_queue(&gateway, "postponed retries", |queue| {
        queue.postponed + queue.dead == CALLS
    })?;
    let attempts = backend.requests().len();
    let probes_max = usize::try_from(began.elapsed().as_secs())?;
    assert!(
        attempts <= 2 * CALLS + TOKENS + probes_max,
        "{attempts} attempts"
    );

    backend.forget();
    is_healthy.store(true, Ordering::SeqCst);
    assert_eq!(dead_letters_at_end(&gateway)?, 0);
    let delivered: BTreeSet<_> = backend.requests().iter().map(number_of).collect();
    assert_eq!(delivered.len(), CALLS);
    Ok(())
}

#[test]
fn without_a_budget_each_call_follows_its_retries() -> Result<()> {
    let backend = Backend::start(|request| status([429, 500][number_of(request) % 2]))?;
    let dir = Scratch::new("store")?;
    let settings = annotations(&json!({"TimeoutRetries": [1, 1, 1], "RetryBudgetSeconds": 0}));
    let gateway = fixed(&backend, &dir, &settings)?.start_ready()?;
    Producer::connect(&gateway, 1)?.send_all("call", 30)?;

    assert_eq!(dead_letters_at_end(&gateway)?, 30);
    assert_eq!(backend.requests().len(), 30 * 4);
    Ok(())
}

#[test]
fn only_bad_calls_are_dead_letters_after_the_time_of_the_budget() -> Result<()> {
    let backend = Backend::start(|request| status([200, 500, 429][number_of(request) % 3]))?;
    let dir = Scratch::new("store")?;
    let settings = annotations(&json!({"TimeoutRetries": [1, 1, 1], "RetryBudgetSeconds": 3}));
    let gateway = fixed(&backend, &dir, &settings)?.start_ready()?;
    Producer::connect(&gateway, 1)?.send_all("call", 30)?;

    assert_eq!(dead_letters_at_end(&gateway)?, 20);
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 10)
}

#[test]
fn a_client_with_bad_calls_takes_neither_the_room_nor_the_first_retries_of_another() -> Result<()> {
    let backend = Backend::start(|request| {
        let is_retry = request.header("slimfaas-try-number") == Some("2");
        if request.target().starts_with("/good") && is_retry {
            ok("done")
        } else {
            status(503)
        }
    })?;
    let dir = Scratch::new("store")?;
    let settings = annotations(&json!({"TimeoutRetries": [1, 1, 3600]}));
    let gateway = fixed(&backend, &dir, &settings)?
        .set("SlimFaas__Queue__ElementsPerFunction", 450)
        .start_ready()?;

    let mut hostile = Producer::connect(&gateway, 2)?;
    hostile.send_all("bad", 400)?;
    let rejection = hostile.post("/async-function/app/bad/400", "", 0)?;
    assert_full(&rejection, &["unfinished calls", "client_share"]);
    wait_for_queue(&gateway, "postponed retries", |queue| queue.postponed > 300)?;

    Producer::connect(&gateway, 3)?.send_all("good", 20)?;
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 20)
}

const SLEEPING_FUNCTION: &str = r#"
  broken:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/ReplicasMin: "0"
      SlimFaas/TimeoutSecondBeforeSetReplicasMin: "1"
      SlimFaas/Configuration: '{"DefaultAsync": {"TimeoutRetries": [1, 1, 1]}}'
"#;

#[test]
fn a_function_sleeps_between_probes() -> Result<()> {
    let gateway = Gateway::local(SLEEPING_FUNCTION)?;
    for _ in 0..15 {
        assert_eq!(
            gateway.get("/async-function/broken/status/500")?.status,
            202
        );
    }
    wait_until("postponed retries", LIMIT, || {
        Ok(gateway.metric(POSTPONED, &[])? > 0)
    })?;

    wait_until("sleep", LIMIT, || {
        let function: Value =
            serde_json::from_slice(&gateway.get("/status-function/broken")?.body)?;
        Ok(function["NumberRequested"] == 0)
    })?;

    // A purge would delete the postponed retries, so its preview counts them.
    let preview = commands::run(&gateway, "queue purge broken").unwrap_err();
    let preview = preview.to_string();
    assert!(
        preview.contains(" postponed") && !preview.contains(" 0 postponed"),
        "{preview}"
    );

    let failures = || gateway.metric("slimfaas_async_failed_attempts_total", &[]);
    let failures_before = failures()?;
    wait_until("a probe", LIMIT, || Ok(failures()? > failures_before))
}

#[test]
fn calls_outlast_an_api_that_admits_five_a_second() -> Result<()> {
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
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({}))?.start_ready()?;
    Producer::connect(&gateway, 1)?.send_all("call", 50)?;

    assert_eq!(dead_letters_at_end(&gateway)?, 0);
    assert_eq!(admitted.lock().expect("no handler panics").len(), 50);
    Ok(())
}

#[test]
fn a_rate_limit_spaces_deliveries() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let dir = Scratch::new("store")?;
    let settings = annotations(&json!({"MaxRequestsPerSecond": 2.5}));
    let gateway = fixed(&backend, &dir, &settings)?.start_ready()?;

    let began = Instant::now();
    Producer::connect(&gateway, 1)?.send_all("call", 11)?;
    backend.wait_for_requests(11)?;

    // The log's clock has a resolution of one millisecond.
    assert!(began.elapsed() >= Duration::from_millis(3990));
    Ok(())
}
