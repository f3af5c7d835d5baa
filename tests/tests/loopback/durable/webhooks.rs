//! The fields of `DefaultAsync` for webhooks, the time of arrival, and what a dead letter reveals.

use std::time::SystemTime;

use slimfaas_tests::process::Signal;

use super::super::commands::{run, wait_for};
use super::*;

fn with_async(backend: &Backend, dir: &Scratch, section: &Value) -> Result<Gateway> {
    let configuration = json!({"DefaultAsync": section}).to_string();
    configured(
        backend,
        dir,
        json!({"SlimFaas/Configuration": configuration}),
    )?
    .start_ready()
}

#[test]
fn a_function_declares_202_a_success() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let section = json!({"AcceptedIsSuccess": true, "HttpTimeout": 3600});
    let gateway = with_async(&backend, &dir, &section)?;

    let call = store(&gateway, "/202/5", "")?;

    let status = json(&wait(&gateway, &call)?)?;
    assert_eq!(status["State"], "Succeeded", "{status}");
    assert_eq!(wait(&gateway, &format!("{call}/result"))?.status, 202);
    assert_eq!(backend.requests().len(), 1);
    Ok(())
}

#[test]
fn a_redelivery_with_other_credentials_runs_once_and_gets_no_status_url() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let section = json!({
        "IdempotencyKeyHeader": "X-GitHub-Delivery",
        "IdempotencyKeyScope": "Function",
    });
    let gateway = with_async(&backend, &dir, &section)?;

    let deliver = |secret: &str| {
        let headers = format!(
            "X-GitHub-Delivery: 1\r\nAuthorization: Bearer {secret}\r\n\
             X-Hub-Signature-256: {secret}\r\n"
        );
        post(&gateway, &format!("/200?token={secret}"), &headers)
    };

    let first = location(&deliver("old")?)?;
    let repeated = deliver("new")?;
    assert_eq!(repeated.status, 202);
    assert_eq!(repeated.header("idempotent-replayed"), Some("true"));
    assert_eq!(repeated.header("location"), None);
    wait(&gateway, &first)?;
    assert_eq!(targets(&backend), ["/200?token=old"]);
    Ok(())
}

#[test]
fn a_function_switches_keys_off() -> Result<()> {
    let backend = Backend::start(sized)?;
    let dir = Scratch::new("store")?;
    let gateway = with_async(&backend, &dir, &json!({"IdempotencyKeyScope": "None"}))?;

    for path in ["/200/1", "/200/2", "/200/2"] {
        store(&gateway, path, "Idempotency-Key: forwarded\r\n")?;
    }

    for request in backend.wait_for_requests(3)? {
        assert_eq!(request.header("idempotency-key"), Some("forwarded"));
    }
    Ok(())
}

#[test]
fn every_delivery_has_its_time_of_arrival() -> Result<()> {
    let backend = Backend::start(|request| match request.header("slimfaas-try-number") {
        Some("1") => keep("HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n"),
        _ => ok("done"),
    })?;
    let dir = Scratch::new("store")?;
    let annotations = json!({
        "SlimFaas/SubscribeEvents": "Stored:stored,broadcast",
        "SlimFaas/Configuration": r#"{"DefaultAsync": {"TimeoutRetries": [1]}}"#,
    });
    let gateway = configured(&backend, &dir, annotations)?.start_ready()?;
    let now = || chrono::DateTime::<chrono::Utc>::from(SystemTime::now()).timestamp_millis();
    let forged = "SlimFaas-Received-At: 2020-01-01T00:00:00Z\r\nSlimFaas_Received_At: 2020\r\n";

    for (target, attempts) in [
        ("/async-function/f", 2),
        ("/publish-event/stored", 2),
        ("/publish-event/broadcast", 1),
    ] {
        backend.forget();
        let before = now();
        send(gateway.address, "POST", target, forged, "")?;
        let after = now();

        for request in backend.wait_for_requests(attempts)? {
            let header = request.header("slimfaas-received-at").context(target)?;
            let received = chrono::DateTime::parse_from_rfc3339(header)?.timestamp_millis();
            assert!((before..=after).contains(&received), "{target}: {header}");
            assert_eq!(request.header("slimfaas_received_at"), None);
        }
    }
    Ok(())
}

#[test]
fn a_dead_letter_has_the_start_of_the_response_and_one_warning() -> Result<()> {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    let body = format!("no such\n\x1b[2Jorder {}", "x".repeat(2000));
    let response = format!(
        "HTTP/1.1 422 No\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let backend = Backend::start(move |_| keep(&response))?;

    // A response that is kept as a result is for the caller only.
    let start = format!("no such [2Jorder {}", "x".repeat(512 - 18));
    for (result_ttl, expected) in [("0", json!(start)), ("600", Value::Null)] {
        let dir = Scratch::new("store")?;
        let annotations = json!({"SlimFaas/ResultTtlSeconds": result_ttl});
        let mut gateway = configured(&backend, &dir, annotations)?.start_ready()?;
        let traceparent = format!("traceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\n");
        let accepted = post(&gateway, "/", &traceparent)?;
        let id = accepted.header("slimfaas-element-id").context("an id")?;

        gateway.wait_for_log("is a dead letter now")?;
        let log = gateway.log();
        let lines: Vec<_> = log.lines().filter(|line| line.contains(id)).collect();
        assert_eq!(lines.len(), 1, "{log}");
        for part in ["WARN", "/f", "NonRetryableResponse", "422", TRACE] {
            assert!(lines[0].contains(part), "{part}: {log}");
        }

        gateway.restart()?;
        for target in [
            format!("/async-functions/f/dead-letters/{id}"),
            format!("/data/dead-letters/f/messages/{id}"),
        ] {
            let letter = json(&send(gateway.address, "GET", &target, ADMIN, "")?)?;
            assert_eq!(letter["LastResponseBody"], expected, "{letter}");
        }

        let list = send(
            gateway.address,
            "GET",
            "/data/dead-letters/f/messages",
            ADMIN,
            "",
        )?
        .text();
        assert!(list.contains(id), "{list}");
        assert!(!list.contains("LastResponseBody"), "{list}");
    }
    Ok(())
}

#[test]
fn a_call_that_fails_during_a_shutdown_is_logged_as_a_dead_letter() -> Result<()> {
    let latch = Latch::default();
    let backend = Backend::start({
        let latch = latch.clone();
        move |_| {
            latch.wait();
            keep("HTTP/1.1 422 No\r\ncontent-length: 0\r\n\r\n")
        }
    })?;
    let dir = Scratch::new("store")?;
    let mut gateway = with_async(&backend, &dir, &json!({}))?;
    store(&gateway, "/", "")?;
    backend.wait_for_requests(1)?;

    gateway.signal(Signal::TERM)?;
    gateway.wait_until_draining()?;
    latch.open();
    gateway.wait()?;

    let log = gateway.log();
    assert!(log.contains("is a dead letter now"), "{log}");
    Ok(())
}

#[test]
fn the_command_line_shows_the_response_of_a_dead_letter() -> Result<()> {
    let gateway = Gateway::local(
        r#"
  shop:
    command: ["${SLIMFAAS_EXE}", example-function]
    annotations: {SlimFaas/Function: "true"}
"#,
    )?;
    let message = send(
        gateway.address,
        "POST",
        "/function/shop/fibonacci",
        "",
        "nonsense",
    )?
    .text();
    let first_word = message.split_whitespace().next().context("a message")?;

    let accepted = send(
        gateway.address,
        "POST",
        "/async-function/shop/fibonacci",
        "",
        "nonsense",
    )?;
    let id = accepted.header("slimfaas-element-id").context("an id")?;
    wait_for(&gateway, "queue dead-letters shop", id)?;

    let shown = run(&gateway, &format!("queue show shop {id}"))?;
    let heading = format!("START OF THE LAST RESPONSE\n{first_word}");
    assert!(shown.contains(&heading), "{shown}");
    Ok(())
}
