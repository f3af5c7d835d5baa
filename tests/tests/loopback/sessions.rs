//! Session affinity, the waiting page and requests that do not wake, with functions that start and
//! stop.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, keep};
use super::client::{self, Answer};
use super::gateway::{Fixed, Gateway};

const LIMIT: Duration = Duration::from_secs(120);
const NAVIGATION: &str = "Accept: text/html\r\nUpgrade-Insecure-Requests: 1\r\n";
const EXAMPLE: &[&str] = &["${SLIMFAAS_EXE}", "example-function"];

/// Starts a local gateway with the function `app`.
fn start(command: &[&str], mut annotations: Value) -> Result<Gateway> {
    annotations["SlimFaas/Function"] = json!("true");
    let function = json!({"command": command, "annotations": annotations});
    Gateway::local(&format!("  app: {function}\n"))
}

fn send(gateway: &Gateway, line: &str, headers: &str) -> Result<Answer> {
    client::request(
        gateway.address,
        &format!("{line} HTTP/1.1\r\nHost: app.localhost\r\n{headers}\r\n"),
    )
}

fn status(gateway: &Gateway, field: &str) -> Result<u64> {
    let status: Value = serde_json::from_slice(&gateway.get("/status-function/app")?.body)?;
    status[field].as_u64().context("a number")
}

/// Starts three replicas with this affinity.
fn three_replicas(affinity: &str) -> Result<Gateway> {
    let gateway = start(
        EXAMPLE,
        json!({"SlimFaas/SessionAffinity": affinity, "SlimFaas/ReplicasMin": "3"}),
    )?;
    eventually("three replicas", LIMIT, || {
        Ok((status(&gateway, "NumberReady")? == 3).then_some(()))
    })?;
    Ok(gateway)
}

/// Returns the answers of the replicas that six requests with these headers reach.
fn reached(gateway: &Gateway, headers: &str) -> Result<BTreeSet<String>> {
    (0..6)
        .map(|_| Ok(send(gateway, "GET /hello/a", headers)?.text()))
        .collect()
}

fn cookie_of(answer: &Answer) -> Result<String> {
    let cookie = answer
        .header("set-cookie")
        .and_then(|cookie| cookie.split(';').next())
        .context("no cookie")?;
    Ok(format!("Cookie: theme=dark; {cookie}\r\n"))
}

#[test]
fn a_cookie_keeps_its_replica_while_that_lives() -> Result<()> {
    let gateway = three_replicas("Cookie")?;
    let mut replicas = BTreeSet::new();
    eventually("sessions on all replicas", LIMIT, || {
        let first = send(&gateway, "GET /hello/a", "")?;
        let cookie = cookie_of(&first)?;
        assert_eq!(reached(&gateway, &cookie)?, BTreeSet::from([first.text()]));
        assert_eq!(
            send(&gateway, "GET /hello/a", &cookie)?.header("set-cookie"),
            None
        );
        replicas.insert(first.text());
        Ok((replicas.len() == 3).then_some(()))
    })?;

    let cookie = cookie_of(&send(&gateway, "GET /hello/a", "")?)?;
    let (name, _tag) = cookie.rsplit_once('=').context("a cookie has a value")?;
    for stale in ["0123456789abcdef", "../x", ""] {
        let moved = send(&gateway, "GET /hello/a", &format!("{name}={stale}\r\n"))?;
        assert_eq!(
            reached(&gateway, &cookie_of(&moved)?)?,
            BTreeSet::from([moved.text()])
        );
    }

    // An exiting process may still accept a request, which the gateway must not send again.
    send(&gateway, "GET /crash", &cookie)?;
    let answer = eventually("the process has closed its port", LIMIT, || {
        let answer = send(&gateway, "GET /hello/a", &cookie)?;
        let has_reached_process = answer.text().contains("problem:response-failed");
        Ok((!has_reached_process).then_some(answer))
    })?;
    assert_eq!(answer.status, 200, "{}", answer.text());
    Ok(())
}

#[test]
fn addresses_and_chosen_values_are_spread_and_stay() -> Result<()> {
    let gateway = three_replicas("Header:X-User, ClientIP")?;
    for header in ["X-Forwarded-For: 10.0.0.", "X-User: user-"] {
        let mut replicas = BTreeSet::new();
        for number in 0..30 {
            let own = reached(&gateway, &format!("{header}{number}\r\n"))?;
            assert_eq!(own.len(), 1);
            replicas.extend(own);
        }
        assert_eq!(replicas.len(), 3, "{header}");
    }
    Ok(())
}

#[test]
fn the_function_never_sees_the_tag_of_its_session_header() -> Result<()> {
    let backend = Backend::start(|request| {
        let session = request.header("session").unwrap_or("issued");
        keep(&format!(
            "HTTP/1.1 200 OK\r\nSession: {session}\r\nContent-Length: 0\r\n\r\n"
        ))
    })?;
    let store = slimfaas_tests::process::Scratch::new("store")?;
    let annotations = json!({"SlimFaas/SessionAffinity": "Header:Session"});
    let fixed = Fixed::new().function("f", format!("http://{}", backend.address), &annotations);
    let gateway = fixed
        .set("SlimFaas__Store__Directory", store.path().display())
        .start_ready()?;
    let tagged = gateway
        .get("/function/f/")?
        .header("session")
        .context("no session")?
        .to_owned();
    assert!(tagged.starts_with("issued~"), "{tagged}");
    for value in [&*tagged, "chosen"] {
        assert_eq!(
            send(
                &gateway,
                "GET /function/f/",
                &format!("Session: {value}\r\n")
            )?
            .header("session"),
            Some(value)
        );
    }
    assert_eq!(
        send(
            &gateway,
            "POST /async-function/f/queued",
            &format!("Session: {tagged}\r\n")
        )?
        .status,
        202
    );
    eventually("the delivery", LIMIT, || {
        Ok(backend
            .requests()
            .into_iter()
            .find(|request| request.target() == "/queued"))
    })?;
    let requests = backend.requests();
    assert_eq!(
        Vec::from_iter(
            requests
                .iter()
                .filter_map(|request| request.header("session"))
        ),
        ["issued", "chosen", "issued"]
    );
    Ok(())
}

#[test]
fn a_monitor_that_polls_lets_the_function_sleep() -> Result<()> {
    let annotations = json!({
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "3",
        "SlimFaas/NoWake": "Path:/hello/monitor, UserAgent:uptime-kuma",
    });
    let gateway = start(EXAMPLE, annotations)?;
    let agent = "User-Agent: Uptime-Kuma/1.23\r\n";
    let poll = || {
        Ok::<_, anyhow::Error>([
            send(&gateway, "GET /hello/monitor", "")?,
            send(&gateway, "GET /slow?ms=200", agent)?,
        ])
    };
    let is_asleep = |answer: &Answer| answer.header("slimfaas-state") == Some("asleep");
    assert!(poll()?.iter().all(is_asleep));
    assert_eq!(status(&gateway, "NumberRequested")?, 0);

    let call = gateway.keep_awake("app")?;
    assert!(poll()?[0].text().starts_with("Hello monitor"));
    drop(call);
    eventually("the function sleeps although it is polled", LIMIT, || {
        let answers = poll()?;
        let [by_path, by_agent] = &answers;
        let is_forwarded = by_agent.header("slimfaas-state").is_none();
        assert_eq!(by_path.status, 200, "{answers:?}");
        assert_eq!(
            by_agent.status,
            if is_forwarded { 200 } else { 503 },
            "{answers:?}"
        );
        Ok(answers.iter().all(is_asleep).then_some(()))
    })?;
    assert_eq!(
        send(&gateway, "POST /echo", agent)?.header("slimfaas-state"),
        None
    );
    Ok(())
}

#[test]
fn a_monitor_of_the_home_page_sees_no_outage_and_visitors_still_wake() -> Result<()> {
    let annotations = json!({"SlimFaas/NoWake": "Monitor:/ Kuma, UserAgent:Kuma"});
    let gateway = start(EXAMPLE, annotations)?;
    let agent = "User-Agent: Uptime-Kuma/2.0\r\n";

    assert_eq!(send(&gateway, "GET /?check=1", agent)?.status, 200);
    assert_eq!(send(&gateway, "GET /auth", agent)?.status, 503);
    assert_eq!(status(&gateway, "NumberRequested")?, 0);

    assert_eq!(send(&gateway, "GET /", "")?.status, 200);
    assert_eq!(status(&gateway, "NumberRequested")?, 1);
    Ok(())
}

/// nginx's `auth_request` copies the client's headers, and takes any 2xx for a login.
#[test]
fn no_header_gets_a_success_from_a_sleeping_function() -> Result<()> {
    let annotations = json!({
        "SlimFaas/NoWake": "Path:/health, UserAgent:UptimeRobot",
        "SlimFaas/WaitingPage": "true",
    });
    let gateway = start(EXAMPLE, annotations)?;

    for line in [
        "GET /status/401",
        "HEAD /status/401",
        "GET /health/../status/401",
    ] {
        for more in ["", NAVIGATION] {
            let mut connection = client::Connection::open(gateway.address)?;
            connection.send(format!(
                "{line} HTTP/1.1\r\nHost: app.localhost\r\nUser-Agent: UptimeRobot/2.0\r\n{more}\r\n"
            ))?;
            assert_eq!(client::status_of(&connection.head()?)?, 503, "{line}");
        }
    }

    assert_eq!(
        send(&gateway, "GET /health", "User-Agent: UptimeRobot\r\n")?.status,
        200
    );
    assert_eq!(status(&gateway, "NumberRequested")?, 0);
    Ok(())
}

/// Only a browser can show the waiting page. nginx would turn it into an error 500.
#[test]
fn a_login_check_waits_for_a_slow_start() -> Result<()> {
    const SLOW: &[&str] = &[
        "/bin/sh",
        "-c",
        r#"sleep 3; exec "$0" example-function"#,
        "${SLIMFAAS_EXE}",
    ];

    for (version, more, expected) in [
        ("1.1", "", 503),
        ("1.0", "", 200),
        ("1.1", "X-Original-URL: http://shop.example/cart\r\n", 200),
    ] {
        let gateway = start(SLOW, json!({"SlimFaas/WaitingPage": "true"}))?;
        let request = format!(
            "GET /hello/you HTTP/{version}\r\nHost: app.localhost\r\n{NAVIGATION}{more}\r\n"
        );
        let mut connection = client::Connection::open_within(gateway.address, LIMIT)?;
        connection.send(request)?;
        assert_eq!(
            client::status_of(&connection.head()?)?,
            expected,
            "{version} {more}"
        );
    }
    Ok(())
}

#[test]
fn browsers_and_monitors_learn_that_a_start_failed() -> Result<()> {
    let annotations = json!({
        "SlimFaas/WaitingPage": "true", "SlimFaas/NoWake": "Path:/health", "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "5",
    });
    let gateway = start(&["/bin/sh", "-c", "exit 1"], annotations)?;
    let page = eventually("the page of a failed start", LIMIT, || {
        let page = send(&gateway, "GET /", NAVIGATION)?;
        assert_eq!(
            (page.status, page.header("cache-control")),
            (503, Some("no-store"))
        );
        Ok((page.header("slimfaas-state") == Some("failed")).then_some(page))
    })?;
    assert!(page.header("retry-after").is_some() && !page.text().contains("exit"));
    assert!(
        send(&gateway, "GET /", "Accept: application/json\r\n")?
            .text()
            .contains("start-failed")
    );
    eventually("no replicas", LIMIT, || {
        Ok((status(&gateway, "NumberRequested")? == 0).then_some(()))
    })?;
    assert_eq!(send(&gateway, "GET /health", "")?.status, 503);
    Ok(())
}

#[test]
fn the_page_of_a_local_function_can_use_the_gateways_host() -> Result<()> {
    let gateway = start(EXAMPLE, json!({}))?;
    let port = gateway.address.port();
    let post = |origin: &str| {
        let head = format!(
            "POST /async-function/app/ HTTP/1.1\r\nHost: localhost:{port}\r\nOrigin: {origin}\r\n\r\n"
        );
        client::request(gateway.address, &head)
    };
    let answer = post(&format!("http://app.localhost:{port}"))?;
    assert_eq!(
        (answer.status, answer.header("access-control-allow-origin")),
        (202, Some("*"))
    );
    assert_eq!(post("http://app.localhost:1")?.status, 403);
    assert_eq!(post(&format!("http://evil.example:{port}"))?.status, 403);
    Ok(())
}
