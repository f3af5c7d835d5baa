//! Asynchronous calls: stored before 202, delivered from zero, retried, kept when they fail, and
//! never lost.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Request, keep, ok};
use super::client::{self, Answer};
use super::gateway::{Fixed, Gateway};

const TOKEN: &str = "loopback-loopback-loopback-loopback";

const LIMIT: Duration = Duration::from_secs(60);

/// A gateway in front of `backend` that stores in `dir`; `configuration` is that of its function
/// `f`.
fn gateway(backend: &Backend, dir: &Scratch, configuration: &Value) -> Result<Gateway> {
    let annotations = json!({"SlimFaas/Configuration": configuration.to_string()});
    storing(dir)
        .function("f", format!("http://{}", backend.address), &annotations)
        .start_ready()
}

/// A gateway without functions that stores in `dir`.
fn storing(dir: &Scratch) -> Fixed<'static> {
    Fixed::new()
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set(
            "SlimFaas__AdminTokenFile",
            dir.path().join("token").display(),
        )
}

fn retries(delays: &[u32]) -> Value {
    json!({"DefaultAsync": {"HttpTimeout": 5, "TimeoutRetries": delays, "HttpStatusRetries": [500]}})
}

fn accepted_id(answer: &Answer) -> Result<String> {
    assert_eq!(
        (answer.status, answer.body.len()),
        (202, 0),
        "{}",
        answer.head
    );
    let id = answer
        .header("slimfaas-element-id")
        .context("an accepted request has an id")?;
    let lengths: Vec<usize> = id.split('-').map(str::len).collect();
    assert_eq!(lengths, [8, 4, 4, 4, 12], "{id}");
    Ok(id.to_owned())
}

#[test]
fn a_request_is_delivered_as_it_came() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = gateway(&backend, &dir, &retries(&[]))?;
    let mut connection = client::Connection::open(gateway.address)?;
    connection.send(
        "POST /async-function/f/path/a%20b?q=1&r HTTP/1.1\r\nHost: api.example.com\r\nX-One: 1\r\nX-One: 2\r\n\
         Authorization: Bearer t\r\nContent-Type: text/plain\r\nConnection: close, x-hop\r\nX-Hop: 1\r\n\
         Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n",
    )?;
    let id = accepted_id(&connection.answer()?)?;
    let delivered = &backend.wait_for_requests(1)?[0];
    assert_eq!(delivered.line(), "POST /path/a%20b?q=1&r HTTP/1.1");
    assert_eq!(delivered.body, b"abcde");
    for (name, value) in [
        ("slimfaas-element-id", Some(id.as_str())),
        ("slimfaas-try-number", Some("1")),
        ("slimfaas-last-try", Some("true")),
        ("x-one", Some("1")),
        ("authorization", Some("Bearer t")),
        ("content-type", Some("text/plain")),
        ("content-length", Some("5")),
        ("x-forwarded-host", Some("api.example.com")),
        ("x-forwarded-for", Some("127.0.0.1")),
        ("x-hop", None),
        ("connection", None),
        ("transfer-encoding", None),
    ] {
        assert_eq!(
            delivered.header(name),
            value,
            "{name} of {}",
            delivered.head
        );
    }
    assert!(delivered.head.contains("x-one: 2"), "{}", delivered.head);

    // Also without a body, where SlimFaas (.NET) sends none of its headers.
    let id = accepted_id(&client::call(gateway.address, "GET", "/async-function/f")?)?;
    let delivered = &backend.wait_for_requests(2)?[1];
    assert_eq!(
        (delivered.line(), delivered.header("slimfaas-element-id")),
        ("GET / HTTP/1.1", Some(id.as_str()))
    );
    Ok(())
}

#[test]
fn accepts_delayed_bodies_and_pipelining() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = gateway(&backend, &dir, &retries(&[]))?;
    let mut connection = client::Connection::open(gateway.address)?;
    let head = |path: &str, length| {
        format!(
            "POST /async-function/f/{path} HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n"
        )
    };
    connection.send(head("late", 10) + "hello")?;
    std::thread::sleep(Duration::from_millis(100));
    connection.send(format!("world{}next{}", head("next", 4), head("none", 0)))?;
    for _ in 0..3 {
        accepted_id(&connection.answer()?)?;
    }
    let delivered = backend.wait_for_requests(3)?;
    let bodies: BTreeSet<_> = delivered
        .iter()
        .map(|request| (request.target(), request.body.as_slice()))
        .collect();
    assert_eq!(
        bodies,
        BTreeSet::from([
            ("/late", &b"helloworld"[..]),
            ("/next", b"next"),
            ("/none", b"")
        ])
    );
    Ok(())
}

#[test]
fn rejects_requests_before_reading_their_body() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let gateway = gateway(&backend, &dir, &retries(&[]))?;
    assert_eq!(
        client::call(gateway.address, "POST", "/async-function/unknown/x")?.status,
        404
    );
    assert_eq!(
        client::call(gateway.address, "TRACE", "/async-function/f/x")?.status,
        405
    );
    let too_long =
        "POST /async-function/f/x HTTP/1.1\r\nHost: h\r\nContent-Length: 1073741825\r\n\r\n";
    assert_eq!(client::request(gateway.address, too_long)?.status, 413);
    let exact = vec![b'x'; 192 * 1024];
    accepted_id(&client::post(
        gateway.address,
        "/async-function/f/x",
        &exact,
    )?)?;
    assert_eq!(backend.wait_for_requests(1)?[0].body.len(), exact.len());
    // From outside, only administrators may read the queue.
    let look = |token: &str| {
        let head = format!(
            "GET /async-functions/f/queue HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {token}\r\n\r\n"
        );
        client::request(gateway.address, &head).map(|answer| answer.status)
    };
    assert_eq!(
        client::get(gateway.address, "/async-functions/f/queue")?.status,
        404
    );
    assert_eq!(look(TOKEN)?, 404, "there is no token yet");
    std::fs::write(dir.path().join("token"), TOKEN)?;
    eventually("the token counts", LIMIT, || {
        Ok((look(TOKEN)? == 200).then_some(()))
    })?;
    assert_eq!(look(&TOKEN[1..])?, 404);

    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    let without = Fixed::at(backend.address).start()?;
    let answer = client::call(without.address, "POST", "/async-function/f/x")?;
    assert_eq!(answer.status, 503, "{}", answer.text());
    let small = Fixed::at(backend.address)
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__Queue__Elements", 1)
        .start_ready()?;
    let slow = |count: usize| {
        (0..count).map(|_| {
            client::call(small.address, "POST", "/async-function/f/x").map(|answer| answer.status)
        })
    };
    let statuses: BTreeSet<u16> = slow(50).collect::<Result<_>>()?;
    assert!(statuses.contains(&202), "{statuses:?}");
    Ok(())
}

#[test]
fn retries_and_then_keeps_a_dead_letter() -> Result<()> {
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| keep("HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n"))?;
    let gateway = gateway(&backend, &dir, &retries(&[1, 1]))?;
    accepted_id(&client::post(
        gateway.address,
        "/async-function/f/x",
        b"body",
    )?)?;
    let all = backend.wait_for_requests(3)?;
    let attempts: Vec<_> = all
        .iter()
        .map(|r| {
            (
                r.header("slimfaas-try-number"),
                r.header("slimfaas-last-try"),
            )
        })
        .collect();
    let (yes, no) = (Some("true"), Some("false"));
    assert_eq!(
        attempts,
        [(Some("1"), no), (Some("2"), no), (Some("3"), yes)]
    );
    gateway.wait_for_metric("slimfaas_function_dead_letters", &[], 1)?;
    assert_eq!(backend.requests().len(), 3);
    let outcome = |outcome: &str| gateway.metric("slimfaas_async_attempts_total", &[outcome]);
    assert_eq!((outcome("outcome=\"5xx\"")?, outcome("")?), (3, 3));
    gateway.wait_for_metric("slimfaas_async_store_duration_seconds_count", &[], 1)?;
    gateway.wait_for_metric("slimfaas_async_wait_duration_seconds_count", &[], 1)?;

    Ok(())
}

/// Sends a request about the queue of `f` with the administrator's token.
fn administer(gateway: &Gateway, method: &str, rest: &str) -> Result<Answer> {
    let head = format!(
        "{method} /async-functions/f/{rest} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    );
    client::request(gateway.address, &head)
}

#[test]
fn replays_the_same_request() -> Result<()> {
    static HEALTHY: AtomicBool = AtomicBool::new(false);
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| match HEALTHY.load(Ordering::SeqCst) {
        true => ok("done"),
        false => keep("HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n"),
    })?;
    std::fs::write(dir.path().join("token"), TOKEN)?;
    let gateway = gateway(&backend, &dir, &retries(&[1]))?;
    let secret = "POST /async-function/f/x?q HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer s\r\nContent-Length: 4\r\n\r\nbody";
    let id = accepted_id(&client::request(gateway.address, secret)?)?;
    let read = |rest: &str| -> Result<Value> {
        Ok(serde_json::from_slice(
            &administer(&gateway, "GET", rest)?.body,
        )?)
    };
    eventually("a dead letter", LIMIT, || {
        Ok((read("queue")?["Dead"] == 1).then_some(()))
    })?;
    let request = &read(&format!("dead-letters/{id}"))?["Request"];
    assert_eq!(
        (&request["Body"], &request["BodyBytes"]),
        (&json!("body"), &json!(4))
    );
    let headers = request["Headers"].as_array().context("headers")?;
    assert!(
        headers.contains(&json!(["authorization", "(hidden)"])),
        "{headers:?}"
    );

    // The replayed request keeps its credentials and starts again at attempt 1.
    HEALTHY.store(true, Ordering::SeqCst);
    assert_eq!(
        administer(&gateway, "POST", &format!("dead-letters/{id}/replay"))?.status,
        204
    );
    let delivered = &backend.wait_for_requests(3)?[2];
    assert_eq!(
        (delivered.line(), &delivered.body[..]),
        ("POST /x?q HTTP/1.1", &b"body"[..])
    );
    let sent = (
        delivered.header("authorization"),
        delivered.header("slimfaas-try-number"),
    );
    assert_eq!(sent, (Some("Bearer s"), Some("1")));

    // All dead letters can be replayed at once.
    HEALTHY.store(false, Ordering::SeqCst);
    for _ in 0..3 {
        accepted_id(&client::post(gateway.address, "/async-function/f/x", b"")?)?;
    }
    eventually("three dead letters", LIMIT, || {
        Ok((read("queue")?["Dead"] == 3).then_some(()))
    })?;
    HEALTHY.store(true, Ordering::SeqCst);
    assert_eq!(
        administer(&gateway, "POST", "dead-letters/replay")?.text(),
        r#"{"Changed":3}"#
    );
    eventually("an empty queue", LIMIT, || {
        let queue = read("queue")?;
        Ok(["Ready", "Running", "Waiting", "Dead"]
            .iter()
            .all(|state| queue[state] == 0)
            .then_some(()))
    })
}

#[test]
fn every_accepted_request_survives_a_kill() -> Result<()> {
    let dir = Scratch::new("store")?;
    // The function blocks, so that most requests are still queued when the gateway is killed.
    let (backend, latch) = Backend::blocked()?;
    let mut accepted = BTreeSet::new();
    let configuration = json!({"DefaultAsync": {"HttpTimeout": 3600, "TimeoutRetries": [1]}});
    let first = gateway(&backend, &dir, &configuration)?;
    for number in 0..100 {
        accepted.insert(accepted_id(&client::post(
            first.address,
            &format!("/async-function/f/{number}"),
            b"x",
        )?)?);
    }
    // Dropping a gateway sends SIGKILL.
    drop(first);
    let before = backend.requests().len();
    assert!(before < 100, "nothing was left to do");
    latch.open();
    let _second = gateway(&backend, &dir, &configuration)?;
    let delivered = eventually("every request is delivered", LIMIT, || {
        let ids = |r: &Request| r.header("slimfaas-element-id").map(str::to_owned);
        let delivered: BTreeSet<String> = backend.requests().iter().filter_map(ids).collect();
        Ok(delivered.is_superset(&accepted).then_some(delivered))
    })?;
    assert_eq!(delivered, accepted);
    Ok(())
}

#[test]
fn a_shutdown_during_calls_costs_no_attempt() -> Result<()> {
    // The default concurrency of deliveries.
    const CALLS: usize = 10;
    let dir = Scratch::new("store")?;
    let (backend, latch) = Backend::blocked()?;
    let configuration = json!({"DefaultAsync": {"HttpTimeout": 3600, "TimeoutRetries": []}});
    let annotations = json!({"SlimFaas/Configuration": configuration.to_string()});
    let start = || {
        let fixed =
            storing(&dir).function("f", format!("http://{}", backend.address), &annotations);
        fixed.set("SlimFaas__DrainTimeoutSeconds", 1).start_ready()
    };
    let mut first = start()?;
    for _ in 0..CALLS {
        accepted_id(&client::post(
            first.address,
            "/async-function/f/x",
            b"body",
        )?)?;
    }
    backend.wait_for_requests(CALLS)?;
    first.terminate()?;
    latch.open();
    let second = start()?;
    let delivered = backend.wait_for_requests(2 * CALLS)?;
    assert!(
        delivered
            .iter()
            .all(|request| request.header("slimfaas-try-number") == Some("1")),
        "{delivered:?}"
    );
    assert_eq!(second.metric("slimfaas_function_dead_letters", &[])?, 0);
    Ok(())
}

#[test]
fn waiting_for_a_slot_costs_no_attempt() -> Result<()> {
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|request| {
        // The synchronous call holds the only slot for almost twice the timeout of the queued
        // request.
        std::thread::sleep(Duration::from_millis(
            if request.target() == "/synchronous" {
                7500
            } else {
                700
            },
        ));
        ok("done")
    })?;
    let configuration = json!({"DefaultAsync": {"HttpTimeout": 4, "TimeoutRetries": []}});
    let annotations = json!({"SlimFaas/NumberParallelRequest": "1", "SlimFaas/Configuration": configuration.to_string()});
    let gateway = storing(&dir)
        .function("f", format!("http://{}", backend.address), &annotations)
        .start_ready()?;
    let mut synchronous = client::Connection::open(gateway.address)?;
    synchronous.send("GET /function/f/synchronous HTTP/1.1\r\nHost: h\r\n\r\n")?;
    backend.wait_for_requests(1)?;
    accepted_id(&client::post(
        gateway.address,
        "/async-function/f/stored",
        b"body",
    )?)?;
    assert_eq!(synchronous.answer()?.status, 200);
    let delivered = &backend.wait_for_requests(2)?[1];
    assert_eq!(
        (delivered.target(), delivered.header("slimfaas-try-number")),
        ("/stored", Some("1"))
    );
    gateway.wait_for_metric("slimfaas_async_attempts_total", &["outcome=\"2xx\""], 1)
}

#[test]
fn administrators_empty_the_queue_of_a_removed_function() -> Result<()> {
    let (backend, dir) = (Backend::start(|_| ok("done"))?, Scratch::new("store")?);
    std::fs::write(dir.path().join("token"), TOKEN)?;
    let before = gateway(&backend, &dir, &retries(&[]))?;
    assert_eq!(administer(&before, "POST", "pause")?.status, 204);
    for _ in 0..2 {
        accepted_id(&client::post(
            before.address,
            "/async-function/f/x",
            b"body",
        )?)?;
    }
    drop(before);
    let gateway = storing(&dir).start_ready()?;
    let queue: Value = serde_json::from_slice(&administer(&gateway, "GET", "queue")?.body)?;
    assert_eq!((&queue["Name"], &queue["Ready"]), (&json!("f"), &json!(2)));
    assert_eq!(
        gateway.get("/async-functions/f/queue")?.status,
        404,
        "only administrators know of it"
    );
    assert_eq!(
        administer(&gateway, "DELETE", "queue")?.text(),
        r#"{"Changed":2}"#
    );
    // Nothing is left of it but the pause.
    assert_eq!(administer(&gateway, "POST", "resume")?.status, 204);
    assert_eq!(administer(&gateway, "GET", "queue")?.status, 404);
    Ok(())
}

#[test]
fn an_accepted_answer_waits_for_its_callback() -> Result<()> {
    let dir = Scratch::new("store")?;
    let backend = Backend::start(|_| keep("HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n"))?;
    std::fs::write(dir.path().join("token"), TOKEN)?;
    let configuration = json!({"DefaultAsync": {"HttpTimeout": 3600, "TimeoutRetries": [1], "HttpStatusRetries": [500]}});
    let gateway = gateway(&backend, &dir, &configuration)?;
    let wait_until_accepted = || {
        eventually("the request awaits its callback", LIMIT, || {
            let queue: Value = serde_json::from_slice(&administer(&gateway, "GET", "queue")?.body)?;
            Ok((queue["Accepted"] == 1).then_some(()))
        })
    };
    let id = accepted_id(&client::post(
        gateway.address,
        "/async-function/f/x",
        b"body",
    )?)?;
    backend.wait_for_requests(1)?;
    wait_until_accepted()?;
    let callback = |id: &str, status: &str| {
        client::call(
            gateway.address,
            "POST",
            format!("/async-function-callback/f/{id}/{status}"),
        )
    };
    assert_eq!(callback(&id, "failure")?.status, 200);
    assert_eq!(
        backend.wait_for_requests(2)?[1].header("slimfaas-try-number"),
        Some("2")
    );
    wait_until_accepted()?;
    assert_eq!(callback(&id, "Success")?.status, 200);
    // A callback without a waiting request is no error.
    for id in [
        id.as_str(),
        "0190a0b0-0000-7000-8000-000000000000",
        "nonsense",
    ] {
        assert_eq!(callback(id, "success")?.status, 200, "{id}");
    }
    assert_eq!(
        client::call(
            gateway.address,
            "POST",
            format!("/async-function-callback/g/{id}/success")
        )?
        .status,
        404
    );
    assert_eq!(
        client::call(
            gateway.address,
            "GET",
            format!("/async-function-callback/f/{id}/success")
        )?
        .status,
        405
    );
    gateway.wait_for_metric("slimfaas_async_succeeded_total", &[], 1)?;
    assert_eq!(
        administer(&gateway, "GET", &format!("elements/{id}"))?.status,
        404
    );
    assert_eq!(backend.requests().len(), 2);
    Ok(())
}

/// A local gateway with one example function, which retries once.
fn local() -> Result<Gateway> {
    Gateway::local(
        "  fun:\n    command: [\"${SLIMFAAS_EXE}\", example-function]\n    environment: { FUNCTION_NAME: fun }\n    \
         annotations:\n      SlimFaas/Function: \"true\"\n      SlimFaas/TimeoutSecondBeforeSetReplicasMin: \"2\"\n      \
         SlimFaas/Configuration: '{\"DefaultAsync\":{\"HttpTimeout\":5,\"TimeoutRetries\":[1],\"HttpStatusRetries\":[500]}}'\n",
    )
}

/// Sends a request through the function, which is an internal caller.
fn from_inside(gateway: &Gateway, method: &str, path: &str) -> Result<Answer> {
    let url = format!("http://127.0.0.1:{}{path}", gateway.address.port());
    gateway.get(format!("/function/fun/call?method={method}&url={url}"))
}

fn depths(gateway: &Gateway) -> Result<Value> {
    let answer = from_inside(gateway, "GET", "/async-functions/fun/queue")?;
    serde_json::from_slice(&answer.body).with_context(|| answer.head)
}

#[test]
fn queued_requests_wake_their_function_and_keep_it_awake() -> Result<()> {
    let gateway = local()?;
    for _ in 0..20 {
        accepted_id(&client::post(
            gateway.address,
            "/async-function/fun/slow?ms=400",
            b"",
        )?)?;
    }
    gateway.wait_for_metric("slimfaas_autoscaler_ready_replicas", &[], 1)?;
    eventually("all are delivered", LIMIT, || {
        Ok((depths(&gateway)?["Ready"] == 0).then_some(()))
    })?;
    gateway.wait_for_metric("slimfaas_autoscaler_ready_replicas", &[], 0)
}

#[test]
fn dead_letters_are_seen_replayed_and_deleted() -> Result<()> {
    let gateway = local()?;
    let id = accepted_id(&client::post(
        gateway.address,
        "/async-function/fun/status/500",
        b"",
    )?)?;
    accepted_id(&client::call(
        gateway.address,
        "GET",
        "/async-function/fun/status/500",
    )?)?;
    let dead = |count: u64| {
        eventually(&format!("{count} dead letters"), LIMIT, || {
            Ok((depths(&gateway)?["Dead"] == count).then_some(()))
        })
    };
    dead(2)?;
    let page: Value = serde_json::from_slice(
        &from_inside(&gateway, "GET", "/async-functions/fun/dead-letters")?.body,
    )?;
    assert_eq!(page["Next"], Value::Null);
    let letters = page["DeadLetters"].as_array().context("dead letters")?;
    let first = letters
        .iter()
        .find(|letter| letter["Id"] == id.as_str())
        .context("the first one")?;
    assert_eq!(
        (
            first["Id"].as_str(),
            first["State"].as_str(),
            &first["Tries"]
        ),
        (Some(id.as_str()), Some("Dead"), &json!(2))
    );
    let outcomes: Vec<_> = first["Attempts"]
        .as_array()
        .context("attempts")?
        .iter()
        .map(|a| a["Status"].clone())
        .collect();
    assert_eq!(outcomes, [json!(500), json!(500)]);
    let one = from_inside(
        &gateway,
        "GET",
        &format!("/async-functions/fun/dead-letters/{id}"),
    )?;
    let one: Value = serde_json::from_slice(&one.body)?;
    assert_eq!(
        (&one["Request"]["Method"], &one["Request"]["PathAndQuery"]),
        (&json!("POST"), &json!("/status/500"))
    );

    let answered =
        |method: &str, path: &str| from_inside(&gateway, method, path).map(|answer| answer.status);
    // The pause keeps the replayed request from failing again before the test has seen it.
    assert_eq!(answered("POST", "/async-functions/fun/pause")?, 204);
    assert_eq!(
        answered(
            "POST",
            &format!("/async-functions/fun/dead-letters/{id}/replay")
        )?,
        204
    );
    dead(1)?;
    assert_eq!(answered("POST", "/async-functions/fun/resume")?, 204);
    dead(2)?;
    assert_eq!(
        answered("DELETE", &format!("/async-functions/fun/dead-letters/{id}"))?,
        204
    );
    assert_eq!(
        answered("GET", &format!("/async-functions/fun/dead-letters/{id}"))?,
        404
    );
    dead(1)?;
    let all = from_inside(&gateway, "DELETE", "/async-functions/fun/dead-letters")?;
    assert_eq!(all.text(), r#"{"Changed":1}"#);
    dead(0)?;

    // A paused queue keeps what it gets.
    assert_eq!(answered("POST", "/async-functions/fun/pause")?, 204);
    let id = accepted_id(&client::post(
        gateway.address,
        "/async-function/fun/hello/x",
        b"",
    )?)?;
    std::thread::sleep(Duration::from_millis(500));
    let state = from_inside(
        &gateway,
        "GET",
        &format!("/async-functions/fun/elements/{id}"),
    )?;
    assert_eq!(
        serde_json::from_slice::<Value>(&state.body)?["State"],
        "Ready"
    );
    assert_eq!(answered("POST", "/async-functions/fun/resume")?, 204);
    eventually("it is delivered", LIMIT, || {
        Ok((answered("GET", &format!("/async-functions/fun/elements/{id}"))? == 404).then_some(()))
    })
}
