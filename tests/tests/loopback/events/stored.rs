//! Stored subscriptions: one queued call for each function, committed together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::super::backend::{Backend, keep, ok};
use super::super::commands::run;
use super::super::gateway::{Fixed, Gateway};
use super::{CLOUD_EVENT, LIMIT, annotations, deliveries, outcomes, publish};

const TARGET: &str = "/publish-event/reload";

/// A gateway with a store, and a function for each backend with its subscriptions.
fn storing(dir: &Scratch, functions: &[(&str, &Backend, &str)]) -> Fixed<'static> {
    let mut fixed = Fixed::new().set("SlimFaas__Store__Directory", dir.path().display());
    for (name, backend, events) in functions {
        let annotations = annotations(events, &json!({"TimeoutRetries": []}));
        fixed = fixed.function(name, format!("http://{}", backend.address), &annotations);
    }
    fixed
}

fn bodies(backend: &Backend, count: usize) -> Result<Vec<String>> {
    let requests = backend.wait_for_requests(count)?;
    let mut bodies: Vec<_> = requests
        .iter()
        .map(|request| String::from_utf8_lossy(&request.body).into_owned())
        .collect();
    bodies.sort();
    Ok(bodies)
}

#[test]
fn each_subscriber_gets_a_queued_call_with_a_body_of_any_size() -> Result<()> {
    let dir = Scratch::new("store")?;
    let first = Backend::start(|_| ok("done"))?;
    let second = Backend::start(|_| ok("done"))?;
    let functions = [
        ("first", &first, "Stored:reload"),
        ("second", &second, "reload,Public:Stored:reload"),
    ];
    let gateway = storing(&dir, &functions).start_ready()?;

    // Empty, in memory, from the spool into the log, and in body files.
    for (index, bytes) in [0, 10, 100_000, 700_000].into_iter().enumerate() {
        let body: Vec<u8> = (0..=250).cycle().take(bytes).collect();
        let reports = deliveries(&gateway, "/publish-event/reload/a?b", CLOUD_EVENT, &body)?;
        assert_eq!(outcomes(&reports), ["stored", "stored"]);

        for (backend, report) in [&first, &second].into_iter().zip(reports) {
            let request = &backend.wait_for_requests(index + 1)?[index];
            assert_eq!(request.line(), "POST /a?b HTTP/1.1");
            assert_eq!(request.header("ce-source"), Some("/tests"));
            assert_eq!(request.header("slimfaas-element-id"), report["Id"].as_str());
            assert!(request.body == body, "the body of {bytes} bytes differs");
        }
    }
    Ok(())
}

#[test]
fn rejects_a_delay_without_a_stored_subscriber() -> Result<()> {
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok("done"))?;
    let gateway = storing(&dir, &[("listener", &backend, "reload")]).start_ready()?;

    for header in [
        "SlimFaas-Delay: 3600\r\n",
        "SlimFaas-Not-Before: 2020-01-01T00:00:00Z\r\n",
    ] {
        let answer = publish(&gateway, TARGET, header, b"early")?;
        assert_eq!(answer.status, 400, "{header}");
        assert!(answer.text().contains("Stored:EVENT"), "{}", answer.text());
    }

    assert_eq!(publish(&gateway, TARGET, "", b"now")?.status, 204);
    assert_eq!(bodies(&backend, 1)?, ["now"]);
    Ok(())
}

#[test]
fn a_large_event_may_have_more_subscribers_than_there_are_upload_permits() -> Result<()> {
    const SUBSCRIBERS: usize = 70;
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| ok("done"))?;
    let names: Vec<_> = (0..SUBSCRIBERS)
        .map(|number| format!("f{number}"))
        .collect();
    let functions: Vec<_> = names
        .iter()
        .map(|name| (name.as_str(), &backend, "Stored:reload"))
        .collect();
    let gateway = storing(&dir, &functions)
        .set("SlimFaas__Queue__Bytes", "16MiB")
        .start_ready()?;

    // One queue has room for this body, but all queues together never have room for its copies.
    let too_large = publish(&gateway, TARGET, "", &vec![b'x'; 300_000])?;
    assert_eq!(too_large.status, 413, "{}", too_large.text());

    let body = vec![b'x'; 40_000];
    let accepted = publish(&gateway, TARGET, "", &body)?;
    assert_eq!(accepted.status, 204, "{}", accepted.text());
    let requests = backend.wait_for_requests(SUBSCRIBERS)?;
    assert!(requests.iter().all(|request| request.body == body));
    Ok(())
}

#[test]
fn a_subscriber_cannot_make_the_keys_of_publishers_collide() -> Result<()> {
    let dir = Scratch::new("store")?;
    let hostile = Backend::start(|_| ok("done"))?;
    let other = Backend::start(|_| ok("done"))?;
    let section = json!({"IdempotencyKeyHeader": "ce-type", "IdempotencyKeyScope": "Function"});
    let annotations = json!({
        "SlimFaas/SubscribeEvents": "Public:Stored:reload",
        "SlimFaas/Configuration": json!({"DefaultAsync": section}).to_string(),
    });
    let gateway = storing(&dir, &[("other", &other, "Stored:reload")])
        .function(
            "hostile",
            format!("http://{}", hostile.address),
            &annotations,
        )
        .start_ready()?;

    for (headers, body) in [
        (CLOUD_EVENT, "a"),
        (CLOUD_EVENT, "b"),
        ("Idempotency-Key: 7\r\nAuthorization: one\r\n", "c"),
        ("Idempotency-Key: 7\r\nAuthorization: two\r\n", "d"),
    ] {
        let answer = publish(&gateway, TARGET, headers, body.as_bytes())?;
        assert_eq!(answer.status, 204, "{body}: {}", answer.text());
    }
    assert_eq!(bodies(&other, 4)?, ["a", "b", "c", "d"]);
    Ok(())
}

#[test]
fn five_hundred_events_reach_a_slow_subscriber() -> Result<()> {
    let dir = Scratch::new("store")?;
    let (slow, latch) = Backend::blocked()?;
    let gateway = storing(&dir, &[("slow", &slow, "Stored:reload")]).start_ready()?;

    let mut expected: Vec<_> = (0..500).map(|number| number.to_string()).collect();
    for body in &expected {
        let answer = publish(
            &gateway,
            TARGET,
            "Prefer: respond-async\r\n",
            body.as_bytes(),
        )?;
        assert_eq!(answer.status, 202);
        assert_eq!(answer.header("slimfaas-durable"), Some("true"));
    }

    latch.open();
    expected.sort();
    assert_eq!(bodies(&slow, 500)?, expected);
    Ok(())
}

#[test]
fn an_event_outlasts_a_failing_subscriber_and_a_killed_gateway() -> Result<()> {
    let dir = Scratch::new("store")?;
    let is_up = Arc::new(AtomicBool::new(false));
    let has_succeeded = Arc::new(AtomicBool::new(false));
    let backend = Backend::start({
        let is_up = Arc::clone(&is_up);
        let has_succeeded = Arc::clone(&has_succeeded);
        move |_| {
            if !is_up.load(Ordering::SeqCst) {
                return keep("HTTP/1.1 503 Down\r\ncontent-length: 0\r\n\r\n");
            }
            has_succeeded.store(true, Ordering::SeqCst);
            ok("done")
        }
    })?;
    let mut gateway = storing(&dir, &[("f", &backend, "Stored:reload")]).start_ready()?;

    assert_eq!(publish(&gateway, TARGET, "", b"paid")?.status, 204);
    eventually("a failed attempt", LIMIT, || {
        let failed = gateway.metric("slimfaas_async_attempts_total", &[r#"outcome="5xx""#])?;
        Ok((failed > 0).then_some(()))
    })?;
    gateway.restart()?;
    is_up.store(true, Ordering::SeqCst);

    eventually("a successful delivery", LIMIT, || {
        Ok(has_succeeded.load(Ordering::SeqCst).then_some(()))
    })
}

#[test]
fn events_for_a_starting_subscriber_survive_a_killed_gateway() -> Result<()> {
    const EVENTS: u64 = 20;
    let scratch = Scratch::new("start")?;
    let may_start = scratch.path().join("may-start");
    let mut gateway = Gateway::local(&format!(
        r#"
  late:
    command: [sh, -c, 'until [ -e {} ]; do sleep 0.1; done; exec "$0" example-function', "${{SLIMFAAS_EXE}}"]
    annotations:
      SlimFaas/Function: "true"
      SlimFaas/SubscribeEvents: Stored:reload
"#,
        may_start.display()
    ))?;

    for _ in 0..EVENTS {
        let target = "/publish-event/reload/hello/you";
        let answer = publish(&gateway, target, "Prefer: respond-async\r\n", b"")?;
        assert_eq!(answer.status, 202);
    }
    gateway.restart()?;
    std::fs::write(&may_start, "")?;

    eventually("all events have succeeded", LIMIT, || {
        let succeeded = gateway.metric("slimfaas_async_attempts_total", &[r#"outcome="2xx""#])?;
        Ok((succeeded == EVENTS).then_some(()))
    })
}

#[test]
fn a_full_queue_rejects_the_event_for_all_subscribers() -> Result<()> {
    let dir = Scratch::new("store")?;
    let (full, latch) = Backend::blocked()?;
    let other = Backend::start(|_| ok("done"))?;
    let broadcast = Backend::start(|_| ok("done"))?;
    let functions = [
        ("broadcast", &broadcast, "reload,marker"),
        ("other", &other, "Stored:reload,Stored:marker"),
        ("saturated", &full, "Stored:reload,Stored:own"),
    ];
    let gateway = storing(&dir, &functions)
        .set("SlimFaas__Queue__ElementsPerFunction", 2)
        .start_ready()?;

    // The store applies the configured limit shortly after its start.
    eventually("the queue is full", LIMIT, || {
        let answer = publish(&gateway, "/publish-event/own", "", b"")?;
        Ok((answer.status == 429).then_some(()))
    })?;
    for body in [&b"rejected"[..], &vec![b'x'; 300_000]] {
        let rejected = publish(&gateway, TARGET, "", body)?;
        assert_eq!(rejected.status, 429, "{}", rejected.text());
        assert!(rejected.header("retry-after").is_some());
    }

    let accepted = publish(&gateway, "/publish-event/marker", "", b"marker")?;
    assert_eq!(accepted.header("slimfaas-durable"), Some("false"));
    assert_eq!(bodies(&other, 1)?, ["marker"]);
    assert_eq!(bodies(&broadcast, 1)?, ["marker"]);
    latch.open();
    Ok(())
}

#[test]
fn a_retry_with_a_key_is_broadcast_again_but_stored_once() -> Result<()> {
    let dir = Scratch::new("store")?;
    let stored = Backend::start(|_| ok("done"))?;
    let down = Backend::start(|_| keep("HTTP/1.1 503 Down\r\ncontent-length: 0\r\n\r\n"))?;
    let strict = Backend::start(|_| keep("HTTP/1.1 422 No\r\ncontent-length: 0\r\n\r\n"))?;
    let functions = [
        ("down", &down, "reload"),
        ("stored", &stored, "Stored:reload,Stored:other"),
        ("strict", &strict, "reload"),
    ];
    let gateway = storing(&dir, &functions).start_ready()?;
    let key = "Idempotency-Key: 7\r\n";

    let reports = deliveries(&gateway, TARGET, key, b"a")?;
    assert_eq!(outcomes(&reports), ["refused", "stored", "refused"]);
    let transient: Vec<_> = reports
        .iter()
        .map(|report| report["Transient"].clone())
        .collect();
    assert_eq!(transient, [json!(true), Value::Null, Value::Null]);

    let retry = publish(&gateway, TARGET, key, b"a")?;
    assert_eq!(retry.header("idempotent-replayed"), Some("true"));
    assert_eq!(publish(&gateway, TARGET, key, b"b")?.status, 422);
    assert_eq!(down.requests().len(), 2);

    // Each event name has keys of its own.
    assert_eq!(
        publish(&gateway, "/publish-event/other", key, b"c")?.status,
        204
    );
    assert_eq!(bodies(&stored, 2)?, ["a", "c"]);
    Ok(())
}

#[test]
fn rejects_stored_events_without_a_store() -> Result<()> {
    let backend = Backend::start(|_| ok("done"))?;
    let url = format!("http://{}", backend.address);
    let subscriber = json!({"SlimFaas/SubscribeEvents": "Stored:reload,Private:Stored:secret"});
    let gateway = Fixed::new().function("f", url, &subscriber).start_ready()?;

    let answer = publish(&gateway, TARGET, "", b"x")?;
    assert_eq!(answer.status, 503);
    assert!(answer.text().contains("no-store"), "{}", answer.text());
    assert_eq!(
        publish(&gateway, "/publish-event/secret", "", b"x")?.status,
        404
    );
    Ok(())
}

#[test]
fn the_command_line_counts_a_stored_event_as_a_success() -> Result<()> {
    let gateway = Gateway::local(
        r#"
  shop:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: {SlimFaas/Function: "true", SlimFaas/SubscribeEvents: "Stored:paid"}
"#,
    )?;

    let printed = run(&gateway, "publish paid")?;
    assert!(printed.starts_with("shop: stored"), "{printed}");
    Ok(())
}
