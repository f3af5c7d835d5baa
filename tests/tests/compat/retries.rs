//! Retries of synchronous calls by the function's policy (`DefaultSync`).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::backend::{Backend, Reply, keep, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{self, Connection};

/// Maximum size in bytes of a body that can be retried.
const KEPT_BYTES_MAX: usize = 64 * 1024;

const UNAVAILABLE: &str =
    "HTTP/1.1 503 Service Unavailable\r\nx-own: 1\r\ncontent-length: 4\r\n\r\nbusy";

/// Starts a gateway that retries twice, without delay, after a 503 or a connection failure.
fn start(backend: &Backend) -> Result<Gateway> {
    let configuration = r#"{"DefaultSync":{"TimeoutRetries":[0,0],"HttpStatusRetries":[503]}}"#;
    let annotations = json!({ "SlimFaas/Configuration": configuration });
    Fixed::new()
        .function("f", format!("http://{}", backend.address), &annotations)
        .start()
}

/// Starts a function that responds with `reply` to the first `times` requests.
fn start_failing(times: usize, reply: fn() -> Reply) -> Result<Backend> {
    let count = AtomicUsize::new(0);
    Backend::start(move |request| {
        let is_failure = count.fetch_add(1, Ordering::SeqCst) < times;
        if is_failure {
            reply()
        } else {
            ok(&request.body.len().to_string())
        }
    })
}

#[test]
fn retries_configured_failures_with_the_same_request() -> Result<()> {
    let unavailable: fn() -> Reply = || keep(UNAVAILABLE);
    for reply in [unavailable, || Reply::Close(Vec::new())] {
        let backend = start_failing(2, reply)?;
        let gateway = start(&backend)?;
        let answer = http1::post(gateway.address, "/function/f/x?y", b"the body")?;
        assert_eq!((answer.status, answer.text().as_str()), (200, "8"));
        let seen = backend.requests();
        assert_eq!(seen.len(), 3);
        for request in &seen {
            assert_eq!(
                (&request.head, &request.body[..]),
                (&seen[0].head, &b"the body"[..])
            );
        }
        gateway.wait_for_metric("slimfaas_sync_retries_total", &[], 2)?;
        gateway.wait_for_metric("slimfaas_function_requests_total", &[], 1)?;
        gateway.wait_for_metric("slimfaas_function_requests_in_flight", &[], 0)?;
    }
    Ok(())
}

#[test]
fn returns_the_response_of_the_last_attempt() -> Result<()> {
    let backend = start_failing(usize::MAX, || keep(UNAVAILABLE))?;
    let gateway = start(&backend)?;
    let answer = gateway.get("/function/f/x")?;
    let expected = UNAVAILABLE.replace("\r\n\r\n", "\r\ndate: \r\n\r\n");
    assert_eq!(answer.without_date(), expected);
    assert_eq!(backend.requests().len(), 3);
    Ok(())
}

#[test]
fn does_not_retry_other_statuses() -> Result<()> {
    let backend = start_failing(1, || {
        keep("HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n")
    })?;
    let gateway = start(&backend)?;
    assert_eq!(gateway.get("/function/f/x")?.status, 500);
    assert_eq!(backend.requests().len(), 1);
    Ok(())
}

#[test]
fn only_a_body_that_fits_is_sent_again() -> Result<()> {
    for (length, attempts) in [
        (KEPT_BYTES_MAX, 2),
        (KEPT_BYTES_MAX + 1, 1),
        (3 * 1024 * 1024, 1),
    ] {
        let backend = start_failing(1, || keep(UNAVAILABLE))?;
        let gateway = start(&backend)?;
        let answer = http1::post(gateway.address, "/function/f/x", &vec![b'a'; length])?;
        let expected = if attempts == 2 {
            (200, length.to_string())
        } else {
            (503, "busy".to_owned())
        };
        assert_eq!((answer.status, answer.text()), expected, "{length} bytes");
        let seen = backend.requests();
        assert_eq!(seen.len(), attempts, "{length} bytes");
        assert!(
            seen.iter().all(|request| request.body.len() == length),
            "{length} bytes"
        );
    }
    Ok(())
}

#[test]
fn a_body_of_chunks_is_sent_again_whole() -> Result<()> {
    let backend = start_failing(1, || keep(UNAVAILABLE))?;
    let gateway = start(&backend)?;
    let request = "POST /function/f/x HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n\
        3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
    assert_eq!(http1::request(gateway.address, request)?.status, 200);
    let [first, second] = &backend.requests()[..] else {
        panic!("{:?}", backend.requests())
    };
    for request in [first, second] {
        // Known as a whole, or still in its chunks: never both, never neither.
        let framed = (
            request.header("content-length"),
            request.header("transfer-encoding"),
        );
        assert!(
            matches!(framed, (Some("5"), None) | (None, Some("chunked"))),
            "{request:?}"
        );
        let letters: Vec<u8> = request
            .body
            .iter()
            .copied()
            .filter(|byte| (b'a'..=b'e').contains(byte))
            .collect();
        assert_eq!(letters, b"abcde", "{request:?}");
    }
    Ok(())
}

/// Starts a function `after-N` for each delay, which retries once after N seconds. All respond to
/// `/SECONDS` with 429 and that `Retry-After`.
fn start_busy(delays_secs: &[u32]) -> Result<(Gateway, Backend)> {
    let backend = Backend::start(|request| {
        let seconds = request.target().trim_start_matches('/');
        keep(&format!(
            "HTTP/1.1 429 Busy\r\nretry-after: {seconds}\r\ncontent-length: 0\r\n\r\n"
        ))
    })?;
    let url = format!("http://{}", backend.address);

    let mut fixed = Fixed::new();
    for delay in delays_secs {
        let policy = json!({"TimeoutRetries": [delay], "HttpStatusRetries": [429]});
        let configuration = json!({"DefaultSync": policy}).to_string();
        let annotations = json!({"SlimFaas/Configuration": configuration});
        fixed = fixed.function(&format!("after-{delay}"), &url, &annotations);
    }
    Ok((fixed.start()?, backend))
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the gateway runs on real time")]
fn waits_for_the_longer_of_the_delay_and_retry_after() -> Result<()> {
    let (gateway, backend) = start_busy(&[0, 1])?;

    for target in ["/function/after-0/1", "/function/after-1/0"] {
        backend.forget();
        let began = Instant::now();

        assert_eq!(gateway.get(target)?.status, 429, "{target}");
        assert_eq!(backend.requests().len(), 2, "{target}");
        assert!(began.elapsed() >= Duration::from_secs(1), "{target}");
    }
    Ok(())
}

#[test]
fn retry_after_is_limited_to_ten_seconds_or_a_longer_delay() -> Result<()> {
    let (gateway, backend) = start_busy(&[0, 20])?;

    for target in ["/function/after-0/11", "/function/after-20/21"] {
        backend.forget();
        assert_eq!(gateway.get(target)?.status, 429, "{target}");
        assert_eq!(backend.requests().len(), 1, "{target}");
    }

    // A retry is counted before its delay, so the test does not wait for the response.
    let mut waiting = Vec::new();
    for target in ["/function/after-0/10", "/function/after-20/20"] {
        let mut connection = Connection::open(gateway.address)?;
        connection.send(format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n"))?;
        waiting.push(connection);

        gateway
            .wait_for_metric("slimfaas_sync_retries_total", &[], waiting.len() as u64)
            .context(target)?;
    }
    Ok(())
}
