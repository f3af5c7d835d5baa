//! Durable calls: results, idempotency keys, delays, ordering keys, callbacks and cron.

mod callbacks;
mod callers;
mod guide;
mod headers;
mod webhooks;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::nodes::PeerGroup;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Latch, Reply, Request, keep, ok};
use super::client::{self, Answer, Connection};
use super::gateway::{Fixed, Gateway};
use super::nodes::wait_voters;

const TOKEN: &str = "loopback-loopback-loopback-loopback";
const ADMIN: &str = "Authorization: Bearer loopback-loopback-loopback-loopback\r\n";
const LIMIT: Duration = Duration::from_secs(90);

/// A credential, without which a repeated request with a short key gets no `Location`.
const ALICE: &str = "Authorization: Bearer alice\r\n";

/// Responds to `/{status}/{bytes}` with that status and as many bytes.
fn sized(request: &Request) -> Reply {
    let mut numbers = request
        .target()
        .split('/')
        .filter_map(|part| part.parse::<usize>().ok());
    let (status, bytes) = (numbers.next().unwrap_or(200), numbers.next().unwrap_or(0));
    let headers =
        format!("content-type: text/x-test\r\nset-cookie: a=b\r\ncontent-length: {bytes}");
    keep(&format!(
        "HTTP/1.1 {status} So\r\n{headers}\r\n\r\n{}",
        "r".repeat(bytes)
    ))
}

/// A gateway whose function `f` keeps its results, and has these further annotations.
fn configured(backend: &Backend, dir: &Scratch, mut annotations: Value) -> Result<Fixed<'static>> {
    std::fs::write(dir.path().join("token"), TOKEN)?;
    annotations["SlimFaas/ResultTtlSeconds"] = annotations
        .get("SlimFaas/ResultTtlSeconds")
        .cloned()
        .unwrap_or(json!("600"));
    Ok(Fixed::new()
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set(
            "SlimFaas__AdminTokenFile",
            dir.path().join("token").display(),
        )
        .function("f", format!("http://{}", backend.address), &annotations))
}

fn send(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &str,
    body: &str,
) -> Result<Answer> {
    let (mut connection, length) = (Connection::open(address)?, body.len());
    connection.send(format!(
        "{method} {target} HTTP/1.1\r\nHost: h\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    ))?;
    connection.answer()
}

fn post(gateway: &Gateway, path: &str, headers: &str) -> Result<Answer> {
    send(
        gateway.address,
        "POST",
        &format!("/async-function/f{path}"),
        headers,
        "body",
    )
}

/// Stores a call, and returns its `Location`.
fn store(gateway: &Gateway, path: &str, headers: &str) -> Result<String> {
    location(&post(gateway, path, headers)?)
}

fn location(answer: &Answer) -> Result<String> {
    assert_eq!(answer.status, 202, "{}{}", answer.head, answer.text());
    Ok(answer.header("location").context("a Location")?.to_owned())
}

fn id_of(location: &str) -> &str {
    &location["/async-calls/".len()..][..36]
}

fn wait(gateway: &Gateway, target: &str) -> Result<Answer> {
    send(gateway.address, "GET", target, "Prefer: wait=50\r\n", "")
}

fn json(answer: &Answer) -> Result<Value> {
    serde_json::from_slice(&answer.body).with_context(|| answer.head.clone())
}

fn queue(gateway: &Gateway, name: &str) -> Result<Value> {
    json(&send(
        gateway.address,
        "GET",
        &format!("/async-functions/{name}/queue"),
        ADMIN,
        "",
    )?)
}

fn targets(backend: &Backend) -> Vec<String> {
    backend
        .requests()
        .iter()
        .map(|request| request.target().to_owned())
        .collect()
}

#[test]
fn result_is_the_last_response_and_survives_a_restart() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let mut gateway = configured(&backend, &dir, json!({}))?.start_ready()?;
    let cases = [
        (200, 5, "Succeeded"),
        (204, 0, "Succeeded"),
        (404, 7, "Failed"),
        (201, 3 << 20, "Succeeded"),
    ];
    let mut calls = Vec::new();
    for (status, bytes, state) in cases {
        let call = store(&gateway, &format!("/{status}/{bytes}"), "")?;
        let shown = json(&wait(&gateway, &call)?)?;
        assert_eq!(
            (&shown["State"], &shown["Result"]),
            (
                &json!(state),
                &json!({"Status": status, "BodyBytes": bytes})
            )
        );
        calls.push(call);
    }
    gateway.restart()?;
    for (call, (status, bytes, state)) in calls.iter().zip(cases) {
        let result = gateway.get(format!("{call}/result"))?;
        assert_eq!(
            (result.status, result.header("slimfaas-call-state")),
            (status, Some(state))
        );
        assert_eq!(
            (result.header("content-type"), result.header("set-cookie")),
            (Some("text/x-test"), None)
        );
        assert!(result.text() == "r".repeat(bytes));
    }
    let large = store(&gateway, &format!("/200/{}", (16 << 20) + 1), "")?;
    let shown = json(&wait(&gateway, &large)?)?;
    assert_eq!(
        (&shown["State"], &shown["Result"]["BodyDropped"]),
        (&json!("Succeeded"), &json!("TooLarge"))
    );
    assert_eq!(gateway.get(format!("{large}/result"))?.status, 410);
    Ok(())
}

#[test]
fn result_has_its_location_without_the_address_of_the_replica() -> Result<()> {
    let backend = Backend::start(|request| {
        let host = request.header("host").unwrap_or_default();
        keep(&format!(
            "HTTP/1.1 303 So\r\nlocation: http://{host}/items/5\r\ncontent-length: 0\r\n\r\n"
        ))
    })?;
    let dir = Scratch::new("store")?;
    let gateway = configured(&backend, &dir, json!({}))?.start_ready()?;
    let result = wait(&gateway, &format!("{}/result", store(&gateway, "/", "")?))?;
    assert_eq!(
        (result.status, result.header("location")),
        (303, Some("/function/f/items/5"))
    );
    Ok(())
}

#[test]
fn outside_callers_can_forge_neither_a_report_nor_a_schedule() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let gateway = configured(&backend, &dir, json!({}))?.start_ready()?;
    let forged = "SlimFaas-Scheduled-At: 2020-01-01T00:00:00Z\r\nSlimFaas-Call-State: Failed\r\n";
    let call = store(&gateway, "/202", forged)?;
    eventually("the 202", LIMIT, || {
        Ok((json(&gateway.get(&call)?)?["State"] == "Accepted").then_some(()))
    })?;
    let report = format!("/async-function-callback/f/{}/success", id_of(&call));
    assert_eq!(send(gateway.address, "POST", &report, "", "")?.status, 404);
    assert_eq!(json(&gateway.get(&call)?)?["State"], "Accepted");
    for request in backend.requests() {
        assert_eq!(
            ["slimfaas-scheduled-at", "slimfaas-call-state"].map(|name| request.header(name)),
            [None, None]
        );
    }
    Ok(())
}

#[test]
fn results_and_their_files_expire() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let gateway =
        configured(&backend, &dir, json!({"SlimFaas/ResultTtlSeconds": "1"}))?.start_ready()?;
    let call = store(
        &gateway,
        "/200/100000",
        "Idempotency-Key: a\r\nSlimFaas-Idempotency-Ttl: 1\r\n",
    )?;
    eventually("the expiry", LIMIT, || {
        Ok((gateway.get(&call)?.status == 404).then_some(()))
    })?;
    gateway.wait_for_metric("slimfaas_bodies_uploaded_total", &[], 1)?;
    gateway.wait_for_metric("slimfaas_bodies", &[], 0)?;
    gateway.wait_for_metric("slimfaas_store_queued_bytes", &[], 0)
}

#[test]
fn other_callers_can_neither_read_nor_end_a_call() -> Result<()> {
    let ((backend, latch), dir) = (Backend::blocked()?, Scratch::new("store")?);
    let gateway = configured(&backend, &dir, json!({}))?.set("SlimFaas__Log__Filter", "debug");
    let gateway = gateway
        .set("SlimFaas__Queue__IdentityHeaders", "X-Who")
        .start_ready()?;
    let call = store(
        &gateway,
        "/",
        "Authorization: Bearer alice\r\nIdempotency-Key: k\r\n",
    )?;
    let (id, secret) = (id_of(&call), &call[call.len() - 32..]);
    backend.wait_for_requests(1)?;
    let mut others = vec![
        format!("/async-calls/{id}"),
        format!("/async-functions/f/elements/{id}"),
    ];
    for credentials in [
        "",
        "X-Who: eve\r\n",
        "Authorization: Bearer bob\r\n",
        "Authorization: Bearer alice\r\nCookie: s=1\r\n",
    ] {
        let own = store(
            &gateway,
            "/",
            &format!("{credentials}Idempotency-Key: k\r\n"),
        )?;
        let guessed = own.replace(id_of(&own), id);
        assert!(
            id_of(&own) != id && !others.contains(&guessed),
            "{credentials}"
        );
        others.push(guessed);
    }
    for (target, method) in others
        .iter()
        .flat_map(|target| [(target, "GET"), (target, "DELETE")])
    {
        assert_eq!(
            send(gateway.address, method, target, "", "")?.status,
            404,
            "{method} {target}"
        );
    }
    send(
        gateway.address,
        "POST",
        &format!("/async-function-callback/f/{id}/failure"),
        "",
        "",
    )?;
    assert_eq!(gateway.get(format!("{call}/result"))?.status, 202);
    latch.open();
    assert_eq!(json(&wait(&gateway, &call)?)?["Tries"], 1);
    gateway.wait_for_log(&format!("/async-calls/{id}"))?;
    assert!(!gateway.log().contains(secret));
    Ok(())
}

#[test]
fn same_key_stores_one_call_of_any_size() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let gateway = configured(&backend, &dir, json!({}))?.start_ready()?;
    for (key, body) in [("small", "b".to_owned()), ("large", "b".repeat(300_000))] {
        let call = |method, target, body: &str| {
            send(
                gateway.address,
                method,
                target,
                &format!("{ALICE}Idempotency-Key: {key}\r\n"),
                body,
            )
        };
        let first = location(&call("POST", "/async-function/f/a", &body)?)?;
        wait(&gateway, &first)?;
        let again = call("POST", "/async-function/f/a", &body)?;
        assert_eq!(
            (location(&again)?, again.header("idempotent-replayed")),
            (first.clone(), Some("true"))
        );
        assert_eq!(call("PUT", "/async-function/f/a", &body)?.status, 422);
        assert_eq!(call("POST", "/async-function/f/a?b", &body)?.status, 422);
        assert_eq!(
            call("POST", "/async-function/f/a", &body.replace('b', "c"))?.status,
            422
        );
    }
    let keys: Vec<_> = backend
        .requests()
        .iter()
        .map(|request| request.header("idempotency-key").map(str::to_owned))
        .collect();
    assert_eq!(keys, ["small", "large"].map(|key| Some(key.to_owned())));
    gateway.wait_for_metric("slimfaas_async_duplicates_total", &[], 2)?;
    gateway.wait_for_metric("slimfaas_bodies", &[], 0)
}

#[test]
fn delayed_calls_fill_a_queue_that_still_repeats_its_202() -> Result<()> {
    let ((backend, _latch), dir) = (Backend::blocked()?, Scratch::new("store")?);
    let gateway = configured(
        &backend,
        &dir,
        json!({"SlimFaas/ExternalOptions": "Delay:3600"}),
    )?
    .set("SlimFaas__Queue__ElementsPerFunction", 2)
    .start_ready()?;
    let key = format!("{ALICE}Idempotency-Key: 1\r\n");
    let delay = "SlimFaas-Delay: 3600\r\n";
    let first = store(&gateway, "/", &key)?;
    store(&gateway, "/", delay)?;

    for headers in [delay, "Idempotency-Key: 2\r\n"] {
        assert_eq!(post(&gateway, "/", headers)?.status, 429, "{headers}");
    }
    assert_eq!(store(&gateway, "/", &key)?, first);
    Ok(())
}

#[test]
fn bad_header_is_named_and_nothing_is_stored() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let gateway = configured(
        &backend,
        &dir,
        json!({"SlimFaas/CallbackUrls": "https://a.test"}),
    )?
    .start_ready()?;
    for header in [
        "Idempotency-Key: ",
        "SlimFaas-Delay: soon",
        "SlimFaas-Delay: 1\r\nSlimFaas-Not-Before: 2020-01-01T00:00:00Z",
        "SlimFaas-Not-Before: 2999-01-01T00:00:00Z",
        "SlimFaas-Ordering-Key: a\r\nSlimFaas-Ordering-Key: b",
        "X-Callback-Url: https://b.test/",
    ] {
        let answer = post(&gateway, "/", &format!("{header}\r\n"))?;
        let (name, _) = header.split_once(':').context("a header")?;
        assert!(
            answer.status == 400 && answer.text().contains(name),
            "{header}: {}",
            answer.text()
        );
    }
    gateway.wait_for_metric("slimfaas_store_queued_bytes", &[], 0)
}

#[test]
fn ordering_key_holds_later_calls_through_retries_and_cancellation() -> Result<()> {
    let (latch, dir) = (Latch::default(), Scratch::new("store")?);
    let held = latch.clone();
    let backend = Backend::start(move |request| {
        match (request.target(), request.header("slimfaas-try-number")) {
            ("/1", Some("1")) => {
                (
                    held.wait(),
                    keep("HTTP/1.1 500 So\r\ncontent-length: 0\r\n\r\n"),
                )
                    .1
            }
            _ => ok(""),
        }
    })?;
    let gateway = configured(
        &backend,
        &dir,
        json!({"SlimFaas/ExternalOptions": "OrderingKey"}),
    )?
    .start_ready()?;
    let calls = (1..=5).map(|number| {
        store(
            &gateway,
            &format!("/{number}"),
            "SlimFaas-Ordering-Key: a\r\n",
        )
    });
    let calls = calls.collect::<Result<Vec<_>>>()?;
    backend.wait_for_requests(1)?;
    wait(
        &gateway,
        &store(&gateway, "/other", "SlimFaas-Ordering-Key: b\r\n")?,
    )?;
    assert_eq!(json(&gateway.get(&calls[1])?)?["State"], "Blocked");
    assert_eq!(
        client::call(gateway.address, "DELETE", &calls[1])?.status,
        200
    );
    let element = format!("/async-functions/f/elements/{}", id_of(&calls[3]));
    assert_eq!(
        send(gateway.address, "DELETE", &element, ADMIN, "")?.status,
        204
    );
    latch.open();
    wait(&gateway, &calls[4])?;
    assert_eq!(targets(&backend), ["/1", "/other", "/1", "/3", "/5"]);
    assert_eq!(json(&gateway.get(&calls[3])?)?["State"], "Cancelled");
    assert_eq!(
        client::call(gateway.address, "DELETE", &calls[4])?.status,
        409
    );
    Ok(())
}

#[test]
fn any_gateway_knows_a_call_right_after_its_202() -> Result<()> {
    let (backend, dir) = (Backend::start(sized)?, Scratch::new("store")?);
    let (peers, url) = (PeerGroup::new(&dir)?, format!("http://{}", backend.address));
    let start = |node| {
        peers
            .member(node, Fixed::new())
            .function("f", &url, &json!({"SlimFaas/ResultTtlSeconds": "600"}))
            .start()
    };
    let gateways = (0..3).map(start).collect::<Result<Vec<_>>>()?;
    gateways
        .iter()
        .try_for_each(|gateway| wait_voters(gateway, 3))?;
    for round in 0..150 {
        let target = if round % 50 == 0 {
            "/200/200000"
        } else {
            "/200/1"
        };
        let stored = eventually("a 202", LIMIT, || {
            Ok(Some(post(&gateways[round % 3], target, "")?).filter(|it| it.status != 503))
        })?;
        let (call, other) = (
            location(&stored)?,
            &gateways[(round + 1 + round / 3 % 2) % 3],
        );
        assert_ne!(other.get(&call)?.status, 404);
        let result = eventually("a result", LIMIT, || {
            Ok(Some(wait(other, &format!("{call}/result"))?).filter(|it| it.status != 503))
        })?;
        assert_eq!(format!("/{}/{}", result.status, result.body.len()), target);
    }
    Ok(())
}

#[test]
fn function_sleeps_during_a_delay_and_jobs_take_keys() -> Result<()> {
    let gateway = Gateway::local_manifest(guide::MANIFEST, &[])?;
    let stored = |delay: &str| {
        location(&send(
            gateway.address,
            "GET",
            "/async-function/fibonacci1/hello/x",
            delay,
            "",
        )?)
    };
    assert_eq!(
        json(&gateway.get(stored("SlimFaas-Delay: 3600\r\n")?)?)?["State"],
        "Delayed"
    );
    for (route, body, status) in [
        ("/job/report", "{}", 202),
        ("/job-schedules/report", r#"{"Schedule":"0 0 1 1 *"}"#, 201),
    ] {
        let post = |headers, body| send(gateway.address, "POST", route, headers, body);
        let [first, again] = [
            post("Idempotency-Key: k\r\n", body)?,
            post("Idempotency-Key: k\r\n", body)?,
        ];
        assert_eq!(
            (
                again.status,
                &again.body,
                again.header("idempotent-replayed")
            ),
            (status, &first.body, Some("true"))
        );
        assert_eq!(
            post("Idempotency-Key: k\r\n", r#"{"Schedule":"0 0 2 2 *"}"#)?.status,
            422
        );
        assert_eq!(post("SlimFaas-Delay: 5\r\n", body)?.status, 400);
        assert_eq!(
            json(&gateway.get(route)?)?.as_array().map(Vec::len),
            Some(1)
        );
    }
    assert_eq!(
        json(&gateway.get("/status-function/fibonacci1")?)?["NumberRequested"],
        0
    );
    let began = Instant::now();
    assert_eq!(
        wait(
            &gateway,
            &format!("{}/result", stored("SlimFaas-Delay: 1.5\r\n")?)
        )?
        .status,
        200
    );
    assert!(began.elapsed() >= Duration::from_millis(1500));
    let document = json(&gateway.get("/openapi.json")?)?;
    assert!(
        document["paths"]["/async-function/fibonacci1/fibonacci"]["post"]["responses"]["202"]
            .is_object()
    );
    assert!(document["paths"]["/async-calls/{call}"]["delete"].is_object());
    Ok(())
}

const EXCLUSIVE_JOB: &str = r#"
schemaVersion: 1
name: jobs
jobs:
  long:
    command: [/bin/sleep, "600"]
    annotations:
      SlimFaas/Job: "true"
      SlimFaas/Schedules: '[{"Schedule": "* * * * *", "ConcurrencyPolicy": "Forbid"}]'
"#;

#[test]
fn schedule_stores_one_call_per_instant_unless_its_last_one_is_unfinished() -> Result<()> {
    let ((backend, _latch), dir) = (Backend::blocked()?, Scratch::new("store")?);
    let schedules = json!([
        {"Schedule": "* * * * *", "Path": "/allow?a=1", "Method": "PUT", "Body": "{}"},
        {"Schedule": "* * * * *", "Path": "/forbid", "ConcurrencyPolicy": "Forbid"},
    ]);
    let annotations = json!({"SlimFaas/ScheduledCalls": schedules.to_string(), "SlimFaas/DefaultVisibility": "Private"});
    let gateway = configured(&backend, &dir, annotations)?.start_ready()?;
    let jobs = Gateway::local_manifest(EXCLUSIVE_JOB, &[])?;
    eventually("two instants", Duration::from_secs(240), || {
        std::thread::sleep(Duration::from_millis(500));
        let skipped =
            gateway.metric("slimfaas_async_scheduled_total", &[r#"outcome="skipped""#])?;
        let skipped = skipped.min(jobs.metric("slimfaas_job_schedules_skipped_total", &[])?);
        Ok((skipped > 0 && backend.requests().len() >= 3).then_some(()))
    })?;
    assert_eq!(
        json(&jobs.get("/job/long")?)?.as_array().map(Vec::len),
        Some(1)
    );
    let (allowed, forbidden): (Vec<_>, Vec<_>) = backend
        .requests()
        .into_iter()
        .partition(|it| it.target() != "/forbid");
    assert_eq!(
        (forbidden.len(), forbidden[0].line()),
        (1, "POST /forbid HTTP/1.1")
    );
    assert_eq!(
        (allowed[0].line(), &allowed[0].body[..]),
        ("PUT /allow?a=1 HTTP/1.1", &b"{}"[..])
    );
    assert_eq!(allowed[0].header("content-type"), Some("application/json"));
    assert!(
        allowed[0].header("slimfaas-scheduled-at") < allowed[1].header("slimfaas-scheduled-at")
    );
    Ok(())
}
