//! Neither bad calls nor the backlogs of other clients hold back a first attempt.

use std::net::SocketAddr;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::wait::eventually;

use super::super::backend::{Backend, ok};
use super::simulated::{Fault, SimulatedFunction, batch};
use super::{LIMIT, Producer, fixed, is_full_scale, storing};

/// The default of `SlimFaas/NumberParallelRequest`.
const SLOTS: usize = 10;

/// Runs a batch until its good calls have succeeded, and returns the time of the last success.
fn run_batch(function: &SimulatedFunction, gateway: SocketAddr) -> Result<Duration> {
    function.prepare(&[gateway])?;
    function.run(&[gateway])?;

    let successes = eventually("the good calls", LIMIT, || {
        let histories = function.histories();
        let successes: Vec<_> = histories
            .iter()
            .filter_map(|history| history.first_success)
            .collect();
        Ok((successes.len() == function.good_calls()).then_some(successes))
    })?;

    // Its retries would slow down the next batch.
    function.administer(&[gateway], "POST", "pause")?;
    Ok(successes.into_iter().max().unwrap_or_default())
}

/// The bad calls keep failing for an hour, so a good call that waits for them fails the test.
#[test]
fn good_calls_do_not_wait_for_the_bad_calls_of_their_batch() -> Result<()> {
    let size = if is_full_scale() { 1000 } else { 100 };
    let flawless = SimulatedFunction::start("good".into(), batch(size, 0), Fault::Status(500))?;
    let mut failing = Vec::new();
    for code in [429, 500] {
        for percent in [5, 30, 70, 90] {
            let name = format!("{percent}-percent-get-{code}");
            let calls = batch(size, percent);
            failing.push(SimulatedFunction::start(name, calls, Fault::Status(code))?);
        }
    }

    let dir = Scratch::new("store")?;
    let mut gateway = storing(&dir)?;
    for function in failing.iter().chain([&flawless]) {
        gateway = gateway.function(&function.name, function.url(), &json!({}));
    }
    let gateway = gateway.start_ready()?;

    let usual = run_batch(&flawless, gateway.address)?;
    for function in &failing {
        let ratio = run_batch(function, gateway.address)?.div_duration_f64(usual);
        report::line(format!(
            "{}: the good calls took {ratio:.2} times the {usual:.1?} of a batch without failures",
            function.name
        ));
    }
    Ok(())
}

fn check_new_client_goes_next(backlogs: u8) -> Result<()> {
    // The function answers one call for each permit.
    let (permits, receiver) = mpsc::channel();
    let receiver = Mutex::new(receiver);
    let backend = Backend::start(move |_| {
        let _ended_with_the_test = receiver.lock().expect("no handler panics").recv();
        ok("done")
    })?;
    let dir = Scratch::new("store")?;
    let gateway = fixed(&backend, &dir, &json!({}))?.start_ready()?;

    let backlog_calls = 10 + 60 / usize::from(backlogs);
    for client in 0..backlogs {
        Producer::connect(&gateway, 10 + client)?.send_all("backlog", backlog_calls)?;
    }

    // A client counts as new until its first turn, so each backlog gets one.
    let answered = 30;
    for _ in 0..answered {
        permits.send(())?;
    }
    let started = backend.wait_for_requests(SLOTS + answered)?.len();

    Producer::connect(&gateway, 2)?.send_all("new", 1)?;
    permits.send(())?;
    let requests = backend.wait_for_requests(started + 1)?;
    assert_eq!(requests[started].target(), "/new/0", "{backlogs} backlogs");
    Ok(())
}

#[test]
fn a_new_client_gets_the_next_free_slot_beside_backlogs() -> Result<()> {
    for backlogs in [1, 2, 20] {
        check_new_client_goes_next(backlogs)?;
    }
    Ok(())
}
