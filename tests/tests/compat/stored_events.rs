//! Delays and ordering keys of an external publisher, for stored subscribers whose
//! `SlimFaas/ExternalOptions` differ.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, keep};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{self, Answer};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::fixture::{LIMIT, TOKEN};

const DELAY: &str = "SlimFaas-Delay: 3600\r\n";
const ORDERING: &str = "SlimFaas-Ordering-Key: customer-3\r\n";

/// Starts the subscribers `lenient`, which allows both options, and `strict`, which allows none.
/// Each gets the event of its own name and the event `shared`, and never completes a call.
fn start(scratch: &Scratch) -> Result<Gateway> {
    let backend = Backend::start(|_| keep("HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n"))?;
    let url = format!("http://{}", backend.address);
    let store = scratch.path().join("store");
    let token = scratch.path().join("token");
    std::fs::write(&token, TOKEN)?;

    let lenient = json!({
        "SlimFaas/SubscribeEvents": "Public:Stored:lenient,Public:Stored:shared",
        "SlimFaas/ExternalOptions": "Delay:3600,OrderingKey",
    });
    let strict = json!({"SlimFaas/SubscribeEvents": "Public:Stored:strict,Public:Stored:shared"});
    Fixed::new()
        .function("lenient", &url, &lenient)
        .function("strict", &url, &strict)
        .set("SlimFaas__Store__Directory", store.display())
        .set("SlimFaas__AdminTokenFile", token.display())
        .start_ready()
}

fn publish(gateway: &Gateway, event: &str, headers: &str) -> Result<Answer> {
    let request = format!(
        "POST /publish-event/{event} HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n{headers}\r\n"
    );
    http1::request(gateway.address, &request)
}

fn wait_for_queue(gateway: &Gateway, function: &str, phase: &str, count: u64) -> Result<()> {
    let request = format!(
        "GET /async-functions/{function}/queue HTTP/1.1\r\nHost: h\r\n\
         Authorization: Bearer {TOKEN}\r\n\r\n"
    );
    eventually(&format!("{function} has {count} {phase}"), LIMIT, || {
        let answer = http1::request(gateway.address, &request)?;
        let queue: Value = serde_json::from_slice(&answer.body)?;
        Ok((queue[phase] == count).then_some(()))
    })
}

#[test]
fn a_delay_needs_all_subscribers_and_an_ordering_key_needs_one() -> Result<()> {
    let scratch = Scratch::new("stored-events")?;
    let gateway = start(&scratch)?;
    let both = format!("{DELAY}{ORDERING}");

    for (event, headers, expected) in [
        ("strict", "", 204),
        ("strict", DELAY, 403),
        ("strict", ORDERING, 403),
        ("shared", "", 204),
        ("shared", DELAY, 403),
        ("shared", ORDERING, 204),
        ("shared", both.as_str(), 403),
        ("lenient", "SlimFaas-Delay: 3601\r\n", 403),
        ("lenient", DELAY, 204),
        ("lenient", ORDERING, 204),
        ("lenient", both.as_str(), 403),
    ] {
        let answer = publish(&gateway, event, headers)?;
        assert_eq!(answer.status, expected, "{event} {headers:?}");
    }

    // A rejected event is not stored even for the subscriber that allows it.
    wait_for_queue(&gateway, "lenient", "Delayed", 1)
}

#[test]
fn only_a_subscriber_that_allows_ordering_gets_events_in_order() -> Result<()> {
    let scratch = Scratch::new("stored-events")?;
    let gateway = start(&scratch)?;

    for _ in 0..2 {
        assert_eq!(publish(&gateway, "shared", ORDERING)?.status, 204);
    }

    wait_for_queue(&gateway, "strict", "Accepted", 2)?;
    wait_for_queue(&gateway, "lenient", "Blocked", 1)
}
