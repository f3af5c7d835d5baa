//! Responses, metrics and logs attribute each failure to the client, the gateway or the function.

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Reply, keep, ok};
use super::client::{self, Answer, Connection, status_of};
use super::gateway::{Fixed, Gateway, loopback, reserve_ports, start_example};

const LIMIT: Duration = Duration::from_secs(60);

/// Checks the status, headers and complete body of a problem response.
#[track_caller]
fn check_problem(
    answer: &Answer,
    status: u16,
    name: &str,
    retry_after: Option<&str>,
    detail: &str,
) {
    assert_eq!(answer.status, status, "{}", answer.head);
    assert_eq!(
        answer.header("content-type"),
        Some("application/problem+json")
    );
    assert_eq!(answer.header("retry-after"), retry_after);
    assert_eq!(answer.header("proxy-status"), None);
    let problem: Value = serde_json::from_slice(&answer.body).expect("a problem is JSON");
    let title = answer
        .head
        .split("\r\n")
        .next()
        .and_then(|line| line.get(13..));
    let expected = json!({
        "type": format!("urn:slimfaas:problem:{name}"), "title": title, "status": status, "detail": detail,
    });
    assert_eq!(problem, expected);
}

fn wait_for_rejection(gateway: &Gateway, reason: &str) -> Result<()> {
    gateway.wait_for_metric(
        "slimfaas_rejections_total",
        &[&format!("reason=\"{reason}\"")],
        1,
    )
}

#[test]
fn a_client_that_goes_away_is_counted_as_gone() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let gateway = Fixed::at(function.address).start()?;
    for target in [
        "/slow?ms=60000",
        "/stream?chunks=1000&delay_ms=100",
        "/download?bytes=10000000000",
    ] {
        let before = gateway.metric("slimfaas_clients_gone_total", &[])?;
        let mut connection = Connection::open(gateway.address)?;
        connection.send(format!(
            "GET /function/f{target} HTTP/1.1\r\nHost: h\r\n\r\n"
        ))?;
        let in_flight = |count| {
            eventually(&format!("{count} in flight"), LIMIT, || {
                let now = gateway.metric("slimfaas_function_requests_in_flight", &[])?;
                Ok((now == count).then_some(()))
            })
        };
        in_flight(1)?;
        drop(connection);
        in_flight(0).with_context(|| format!("the call of {target} goes on without its client"))?;
        gateway
            .wait_for_metric("slimfaas_clients_gone_total", &[], before + 1)
            .context(target)?;
    }
    let log = eventually("three log lines", LIMIT, || {
        Ok(Some(gateway.log()).filter(|log| log.matches("status=499").count() >= 3))
    })?;
    let lines: Vec<&str> = log
        .lines()
        .filter(|line| line.contains("client closed the connection"))
        .collect();
    assert_eq!(lines.len(), 3, "{log}");
    for line in lines {
        assert!(
            line.contains("status=499") && line.contains("function=default/f"),
            "{line}"
        );
    }
    Ok(())
}

#[test]
fn a_client_that_goes_away_within_its_body_is_gone_too() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    for (protocol, target) in [
        ("http1", "/upload"),
        ("http1", "/echo"),
        ("h2c", "/upload"),
        ("h2c", "/echo"),
    ] {
        let annotations = json!({ "SlimFaas/AppProtocol": protocol });
        let gateway = Fixed::new()
            .function("f", format!("http://{}", function.address), &annotations)
            .start()?;
        let mut connection = Connection::open(gateway.address)?;
        connection.send(format!(
            "POST /function/f{target} HTTP/1.1\r\nHost: h\r\nContent-Length: 100\r\n\r\npart"
        ))?;
        gateway.wait_for_metric("slimfaas_function_requests_in_flight", &[], 1)?;
        drop(connection);
        gateway
            .wait_for_metric("slimfaas_clients_gone_total", &[], 1)
            .with_context(|| format!("{protocol} {target}: {}", gateway.log()))?;
        gateway.wait_for_metric("slimfaas_function_requests_in_flight", &[], 0)?;
        assert_eq!(
            gateway.metric("slimfaas_responses_cut_total", &[])?,
            0,
            "the function is not to blame"
        );
    }
    Ok(())
}

#[test]
fn a_client_that_goes_away_while_its_function_starts_leaves_nothing_waiting() -> Result<()> {
    let gateway = never_ready("3600")?;
    let mut connection = Connection::open(gateway.address)?;
    connection.send("GET /function/never/ HTTP/1.1\r\nHost: h\r\n\r\n")?;
    let waiting = |count| gateway.wait_for_metric("slimfaas_function_requests_waiting", &[], count);
    waiting(1)?;
    drop(connection);
    waiting(0)?;
    gateway.wait_for_metric("slimfaas_clients_gone_total", &[], 1)?;
    Ok(())
}

#[test]
fn reports_refused_connections() -> Result<()> {
    let gateway = Fixed::at(loopback(reserve_ports(1)?)).start()?;
    let answer = gateway.get("/function/f/x")?;
    let detail = "no replica of the function accepts connections";
    check_problem(&answer, 503, "connect-failed", Some("1"), detail);
    wait_for_rejection(&gateway, "connect-failed")?;
    gateway.wait_for_log("connect-failed")?;
    let log = gateway.log();
    assert!(
        log.contains(r#"status=503"#) && log.contains(r#"reason="connect-failed" side=Function"#),
        "{log}"
    );
    Ok(())
}

#[test]
fn a_function_that_comes_back_within_a_second_loses_no_call() -> Result<()> {
    eventually("a function that was back in time", LIMIT, || {
        let address = loopback(reserve_ports(1)?);
        let gateway = Fixed::at(address).start_ready()?;
        let mut connection = Connection::open(gateway.address)?;
        let begin = Instant::now();
        connection.send("GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
        std::thread::sleep(Duration::from_millis(200));
        let _backend = Backend::start_at(address, |_| ok("back"))?;
        // Start over if a busy machine has prolonged the outage.
        if begin.elapsed() > Duration::from_millis(500) {
            return Ok(None);
        }
        let answer = connection.answer()?;
        assert_eq!((answer.status, answer.text().as_str()), (200, "back"));
        Ok(Some(()))
    })
}

#[test]
fn reports_a_response_timeout() -> Result<()> {
    let (function, _scratch) = start_example("f")?;
    let configuration = json!({ "SlimFaas/Configuration": r#"{"DefaultSync":{"HttpTimeout":1}}"# });
    let gateway = Fixed::new()
        .function("f", format!("http://{}", function.address), &configuration)
        .start()?;
    let begin = Instant::now();
    let answer = gateway.get("/function/f/slow?ms=30000")?;
    check_problem(
        &answer,
        503,
        "response-timeout",
        Some("1"),
        "the function did not answer within 1s: queue long calls, or raise HttpTimeout in its \
         annotation SlimFaas/Configuration",
    );
    assert!(
        begin.elapsed() >= Duration::from_secs(1),
        "{:?}",
        begin.elapsed()
    );
    gateway.wait_for_metric("slimfaas_function_requests_in_flight", &[], 0)?;
    // The limit is for the head: a body may take longer.
    let answer = eventually("a response head in time", LIMIT, || {
        Ok(
            Some(gateway.get("/function/f/stream?chunks=4&delay_ms=500")?)
                .filter(|answer| answer.status != 503),
        )
    })?;
    assert_eq!(
        (answer.status, answer.text().as_str()),
        (200, "chunk 0\nchunk 1\nchunk 2\nchunk 3\n")
    );
    Ok(())
}

#[test]
fn reports_a_close_before_the_response() -> Result<()> {
    let detail = "the function closed the connection without a valid response";
    for bytes in [
        "",
        "HTTP/1.1 200 OK\r\ncontent-le",
        "SSH-2.0-OpenSSH_9.2\r\n\r\n",
    ] {
        let backend = Backend::start(move |_| Reply::Close(bytes.as_bytes().to_vec()))?;
        let gateway = Fixed::at(backend.address).start()?;
        let answer = gateway.get("/function/f/x")?;
        check_problem(&answer, 503, "response-failed", Some("1"), detail);
        // The function may have processed the request, so there is no retry.
        assert_eq!(backend.requests().len(), 1);
        wait_for_rejection(&gateway, "response-failed")?;
    }
    Ok(())
}

#[test]
fn limits_log_lines_about_a_failing_function() -> Result<()> {
    const CALLS: usize = 100;

    let backend = Backend::start(|_| Reply::Close(Vec::new()))?;
    let mut gateway = Fixed::at(backend.address).start()?;

    // Each core has its own limit, and one connection stays on one core.
    let mut connection = Connection::open(gateway.address)?;
    for _ in 0..CALLS {
        connection.send("GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
        assert_eq!(connection.answer()?.status, 503);
    }
    drop(connection);
    gateway.terminate()?;

    let log = gateway.log();
    let lines = log.matches(r#"reason="response-failed""#).count();
    assert!((1..CALLS).contains(&lines), "{log}");
    Ok(())
}

#[test]
fn a_truncated_response_stays_truncated() -> Result<()> {
    for (bytes, received) in [
        ("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\npart", "part"),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\npart\r\n",
            "4\r\npart\r\n",
        ),
    ] {
        let (break_off, broken) = std::sync::mpsc::channel::<()>();
        let broken = std::sync::Mutex::new(broken);
        let backend = Backend::raw(move |mut stream, _| {
            let _sent = stream.write_all(bytes.as_bytes());
            // Close only after the client has received the bytes.
            let _released = broken.lock().map(|broken| broken.recv_timeout(LIMIT));
        })?;
        let gateway = Fixed::at(backend.address).start()?;
        let mut connection = Connection::open(gateway.address)?;
        connection.send("GET /function/f/x HTTP/1.1\r\nHost: h\r\n\r\n")?;
        assert_eq!(status_of(&connection.head()?)?, 200);
        assert_eq!(connection.bytes(received.len())?, received.as_bytes());
        drop(break_off);
        assert_eq!(connection.rest()?, b"", "nothing that looks like an end");
        gateway.wait_for_metric("slimfaas_responses_cut_total", &[], 1)?;
        gateway.wait_for_log("upstream closed the connection")?;
    }
    Ok(())
}

/// A function whose process never serves; calls of it give up after `seconds`.
fn never_ready(seconds: &str) -> Result<Gateway> {
    Gateway::local(&format!(
        "  never:\n    command: [\"sleep\", \"1000\"]\n    environment: {{ PATH: /usr/bin:/bin }}\n    annotations:\n      \
         SlimFaas/Function: \"true\"\n      \
         SlimFaas/Configuration: '{{\"DefaultSync\":{{\"HttpTimeout\":{seconds}}}}}'\n"
    ))
}

#[test]
fn rejects_calls_of_broken_functions_until_they_are_repaired() -> Result<()> {
    let dir = Scratch::new("start-failed")?;
    let (repaired, crashed) = (dir.path().join("repaired"), dir.path().join("crashed"));
    let function = |name: &str, command: Value, depends_on: Option<&str>| {
        let mut annotations = json!({"SlimFaas/Function": "true"});
        if let Some(dependency) = depends_on {
            annotations["SlimFaas/DependsOn"] = json!(dependency);
        }
        format!(
            "  {name}: {}\n",
            json!({"command": command, "annotations": annotations})
        )
    };
    let serve_if = |test: String| {
        json!([
            "/bin/sh",
            "-c",
            format!("{test} && exec '${{SLIMFAAS_EXE}}' example-function")
        ])
    };
    let functions = [
        function("missing", json!(["/no/such/program"]), None),
        function("dependent", serve_if("true".to_owned()), Some("missing")),
        function("crashing", serve_if(format!("test -e {repaired:?}")), None),
        function("once", serve_if(format!("! /bin/mkdir {crashed:?}")), None),
    ];
    let gateway = Gateway::local(&functions.concat())?;
    assert_eq!(
        gateway.get("/function/once/hello/x")?.status,
        200,
        "one crash fails no call"
    );
    eventually("a queued request", LIMIT, || {
        Ok(
            (client::post(gateway.address, "/async-function/crashing/hello/x", b"")?.status == 202)
                .then_some(()),
        )
    })?;
    // The first call is already waiting when its function turns out to be broken.
    for name in ["dependent", "missing", "crashing"] {
        let detail = "the function cannot start: run `slimfaas why` for the reason";
        check_problem(
            &gateway.get(format!("/function/{name}/hello/x"))?,
            503,
            "start-failed",
            Some("10"),
            detail,
        );
    }
    std::fs::write(repaired, "")?;
    eventually("recovery", LIMIT, || {
        Ok((gateway.get("/function/crashing/hello/x")?.status == 200).then_some(()))
    })?;
    gateway.wait_for_metric("slimfaas_async_attempts_total", &["outcome=\"2xx\""], 1)?;
    assert_eq!(gateway.metric("slimfaas_async_attempts_total", &[])?, 1);
    Ok(())
}

#[test]
fn reports_a_wake_timeout() -> Result<()> {
    let gateway = never_ready("1")?;
    let answer = gateway.get("/function/never/")?;
    check_problem(
        &answer,
        503,
        "wake-timeout",
        Some("5"),
        "the function did not become ready within 1s: run `slimfaas why` for the reason",
    );
    wait_for_rejection(&gateway, "wake-timeout")?;
    gateway.wait_for_log(r#"reason="wake-timeout" side=Gateway"#)?;
    Ok(())
}

#[test]
fn forwards_error_responses_unchanged() -> Result<()> {
    const ANSWERS: [&str; 4] = [
        "HTTP/1.1 500 Internal Server Error\r\nx-own: a\r\nx-own: b\r\ncontent-length: 4\r\n\r\nbang",
        "HTTP/1.1 503 Service Unavailable\r\nretry-after: 77\r\ncontent-type: text/x\r\ncontent-length: 4\r\n\r\nbusy",
        "HTTP/1.1 404 Not Found\r\ncontent-type: text/html\r\ncontent-length: 9\r\n\r\nnot there",
        "HTTP/1.1 429 Too Many Requests\r\nretry-after: 3\r\ncontent-length: 0\r\n\r\n",
    ];
    let backend = Backend::start(|request| {
        let number = request.target().trim_start_matches('/').parse::<usize>();
        number.map_or_else(|_| ok(""), |number| keep(ANSWERS[number]))
    })?;
    let gateway = Fixed::at(backend.address).start()?;
    for (number, expected) in ANSWERS.iter().enumerate() {
        let answer = gateway.get(format!("/function/f/{number}"))?;
        let date = "date: \r\n\r\n";
        let with_date = expected.replacen("\r\n\r\n", &format!("\r\n{date}"), 1);
        assert_eq!(answer.without_date(), with_date);
    }
    assert_eq!(
        backend.requests().len(),
        ANSWERS.len(),
        "a call was made again"
    );
    assert_eq!(gateway.metric("slimfaas_rejections_total", &[])?, 0);
    gateway.wait_for_metric("slimfaas_function_requests_total", &["code=\"5xx\""], 2)?;
    gateway.wait_for_metric("slimfaas_function_requests_total", &["code=\"4xx\""], 2)?;
    Ok(())
}

#[test]
fn marks_a_problem_that_comes_from_the_function() -> Result<()> {
    let backend = Backend::start(|_| {
        keep(
            "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\n\
             content-length: 2\r\n\r\n{}",
        )
    })?;
    let gateway = Fixed::at(backend.address).start()?;

    let answer = gateway.get("/function/f/x")?;

    assert_eq!(
        answer.header("proxy-status"),
        Some("slimfaas; received-status=503")
    );
    Ok(())
}

#[test]
fn a_kept_connection_that_the_function_closes_costs_no_call() -> Result<()> {
    // It answers as if the connection stayed, and closes.
    let backend = Backend::start(|_| {
        Reply::Close(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok".to_vec())
    })?;
    let gateway = Fixed::at(backend.address).start()?;
    for _ in 0..40 {
        let answer = gateway.get("/function/f/x")?;
        assert_eq!((answer.status, answer.text().as_str()), (200, "ok"));
        // A request sent while the connection closes may have been read; only a later one is known
        // to be unsent.
        eventually("closed", LIMIT, || {
            Ok((backend.closed() == backend.accepted()).then_some(()))
        })?;
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

#[test]
fn rejects_wrong_method_with_allow_header() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = Fixed::at(backend.address).start()?;
    for (method, target, allow) in [
        (
            "BREW",
            "/function/f/x",
            "GET, POST, PUT, DELETE, PATCH, HEAD, OPTIONS",
        ),
        ("POST", "/status-functions", "GET, HEAD"),
        ("PUT", "/wake-functions", "GET, POST"),
        ("DELETE", "/health", "GET, HEAD"),
    ] {
        let answer = client::call(gateway.address, method, target)?;
        check_problem(
            &answer,
            405,
            "method-not-allowed",
            None,
            &format!("this route takes {allow}"),
        );
        assert_eq!(answer.header("allow"), Some(allow));
    }
    assert_eq!(backend.requests(), []);
    Ok(())
}

/// The gateway drains the body; otherwise the kernel would reset the connection, and the response
/// could be lost.
#[test]
fn a_refused_call_is_answered_while_its_body_arrives() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    // Without a store, asynchronous calls are refused.
    let gateway = Fixed::at(backend.address).start()?;
    let mut connection = Connection::open(gateway.address)?;
    connection
        .send("POST /async-function/f/ HTTP/1.1\r\nHost: h\r\nContent-Length: 100000\r\n\r\n")?;
    for _ in 0..10 {
        std::thread::sleep(Duration::from_millis(20));
        connection.send([b'x'; 10_000])?;
    }
    assert_eq!(connection.answer()?.status, 503);
    Ok(())
}
