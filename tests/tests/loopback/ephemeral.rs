//! A gateway that terminates reports the work that it leaves, and first delivers it if its volume
//! is ephemeral.

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::process::{Scratch, Signal};

use super::backend::{Backend, keep, ok};
use super::client;
use super::gateway::{Fixed, Gateway};

const CALL: &str = "/async-function/f/x";

/// More calls than are delivered at once.
const CALLS: usize = 30;

/// Queues the calls on a new gateway, and sends it SIGTERM.
fn terminating(
    function: &Backend,
    dir: &Scratch,
    is_ephemeral: bool,
    timeout_secs: u32,
) -> Result<Gateway> {
    let gateway = Fixed::at(function.address)
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__Store__Ephemeral", is_ephemeral)
        .set("SlimFaas__DrainTimeoutSeconds", timeout_secs)
        .start_ready()?;
    for _ in 0..CALLS {
        assert_eq!(gateway.get(CALL)?.status, 202);
    }
    gateway.signal(Signal::TERM)?;
    Ok(gateway)
}

#[test]
fn the_last_copy_rejects_new_calls_and_ends_once_it_is_delivered() -> Result<()> {
    let ((function, latch), dir) = (Backend::blocked()?, Scratch::new("store")?);
    let mut gateway = terminating(&function, &dir, true, 3600)?;
    gateway.wait_for_log("terminating with the last copy")?;
    assert_eq!(gateway.get(CALL)?.status, 503);
    assert_eq!(
        gateway.get("/ready")?.status,
        200,
        "callbacks are still routed here"
    );
    latch.open();
    assert!(gateway.wait()?.success());
    assert_eq!(function.requests().len(), CALLS);
    assert!(
        !gateway.log().contains("unfinished work"),
        "{}",
        gateway.log()
    );
    Ok(())
}

#[test]
fn logs_the_requests_that_are_left() -> Result<()> {
    let never_calls_back =
        Backend::start(|_| keep("HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n"))?;
    for (is_ephemeral, fate) in [(true, "work will be lost"), (false, "data stays stored")] {
        let dir = Scratch::new("store")?;
        let mut gateway = terminating(&never_calls_back, &dir, is_ephemeral, 1)?;
        gateway.wait()?;
        let log = gateway.log();
        let line = log
            .lines()
            .find(|line| line.contains(fate))
            .with_context(|| log.clone())?;
        assert!(line.contains(&format!("{CALLS} queued calls")), "{line}");
        assert_eq!(
            log.contains("the store is on ephemeral storage"),
            is_ephemeral,
            "{log}"
        );
    }
    Ok(())
}

#[test]
fn logs_the_results_and_keys_that_are_lost() -> Result<()> {
    let function = Backend::start(|_| ok("done"))?;
    let dir = Scratch::new("store")?;
    let annotations = json!({"SlimFaas/ResultTtlSeconds": "600"});
    let mut gateway = Fixed::new()
        .function("f", format!("http://{}", function.address), &annotations)
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__Store__Ephemeral", true)
        .start_ready()?;
    let request = format!(
        "GET {CALL} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer a\r\nIdempotency-Key: 7\r\n\r\n"
    );
    assert_eq!(client::request(gateway.address, &request)?.status, 202);

    gateway.terminate()?;

    let log = gateway.log();
    let line = log.lines().find(|line| line.contains("work will be lost"));
    let line = line.with_context(|| log.clone())?;
    assert!(line.contains("1 result, 1 idempotency key"), "{line}");
    Ok(())
}
