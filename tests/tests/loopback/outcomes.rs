//! The outcome of queued requests and events: complete responses, redirects and `Retry-After`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, Reply, Request, keep, ok};
use super::client;
use super::gateway::{Fixed, Gateway};

const TOKEN: &str = "loopback-loopback-loopback-loopback";

const LIMIT: Duration = Duration::from_secs(60);

/// A gateway whose function `f` subscribes to `e`, has the private path `/admin`, and gets one
/// immediate retry.
struct RetryingGateway {
    gateway: Gateway,
    _dir: Scratch,
}

impl RetryingGateway {
    fn start(backend: &Backend) -> Result<Self> {
        Self::start_with(backend, "http1", 3600)
    }

    fn start_with(backend: &Backend, protocol: &str, timeout_secs: u32) -> Result<Self> {
        let dir = Scratch::new("store")?;
        std::fs::write(dir.path().join("token"), TOKEN)?;
        let policy =
            json!({"HttpTimeout": timeout_secs, "TimeoutRetries": [0], "HttpStatusRetries": [429]});
        // Under the retry budget, a 429 would use up no retry.
        let mut async_policy = policy.clone();
        async_policy["RetryBudgetSeconds"] = json!(0);
        let configuration =
            json!({"DefaultSync": policy, "DefaultAsync": async_policy, "DefaultPublish": policy});
        let annotations = json!({
            "SlimFaas/AppProtocol": protocol,
            "SlimFaas/Configuration": configuration.to_string(),
            "SlimFaas/PathsStartWithVisibility": "Private:/admin",
            "SlimFaas/SubscribeEvents": "Public:e",
        });
        let gateway = Fixed::new()
            .function("f", format!("http://{}", backend.address), &annotations)
            .set("SlimFaas__Store__Directory", dir.path().display())
            .set(
                "SlimFaas__AdminTokenFile",
                dir.path().join("token").display(),
            )
            .start_ready()?;
        Ok(Self { gateway, _dir: dir })
    }

    /// Sends a request without a body, with one additional header.
    fn request(&self, method_and_target: &str, header: &str) -> Result<client::Answer> {
        client::request(
            self.gateway.address,
            &format!("{method_and_target} HTTP/1.1\r\nHost: h\r\n{header}\r\n\r\n"),
        )
    }

    /// Queues a call, waits until it is a dead letter, and returns its attempts.
    fn dead_letter(&self, path: &str) -> Result<Vec<Value>> {
        let accepted = client::post(
            self.gateway.address,
            &format!("/async-function/f{path}"),
            b"",
        )?;
        let id = accepted
            .header("slimfaas-element-id")
            .context("the call was not accepted")?;
        let target = format!("GET /async-functions/f/dead-letters/{id}");
        let found = eventually(&format!("a dead letter for {path}"), LIMIT, || {
            let answer = self.request(&target, &format!("Authorization: Bearer {TOKEN}"))?;
            Ok((answer.status == 200).then_some(answer))
        })?;
        serde_json::from_slice::<Value>(&found.body)?["Attempts"]
            .as_array()
            .cloned()
            .context("no attempts")
    }

    /// Publishes an event, and returns the report of its delivery.
    fn publish(&self, path: &str) -> Result<Value> {
        let answer = self.request(
            &format!("POST /publish-event/e{path}"),
            "Prefer: return=representation",
        )?;
        Ok(serde_json::from_slice::<Value>(&answer.body)?["Deliveries"][0].take())
    }

    /// Checks that a call and an event each fail twice, with these outcomes.
    fn check_retried(&self, path: &str, of_call: &str, of_event: &str) -> Result<()> {
        let outcomes: Vec<Value> = self
            .dead_letter(path)?
            .iter()
            .map(|attempt| attempt["Outcome"].clone())
            .collect();
        assert_eq!(outcomes, [of_call; 2], "{path}");
        let report = self.publish(path)?;
        assert_eq!(
            (&report["Outcome"], &report["Attempts"]),
            (&json!(of_event), &json!(2)),
            "{path}"
        );
        Ok(())
    }
}

fn redirect(status: &str, location: &str) -> Reply {
    keep(&format!(
        "HTTP/1.1 {status} Moved\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n"
    ))
}

/// Responds to `/{seconds}` with 429 and that `Retry-After`.
fn busy(request: &Request) -> Reply {
    keep(&format!(
        "HTTP/1.1 429 Busy\r\nretry-after: {}\r\ncontent-length: 0\r\n\r\n",
        &request.target()[1..]
    ))
}

/// Responds to each HTTP/2 request with the head of a 200, and then resets its stream with `code`.
fn reset_streams(mut stream: TcpStream, code: u8) -> std::io::Result<()> {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_HEADERS: u8 = 4;
    const STATUS_200: u8 = 0x88;
    // The rest of the connection preface.
    stream.read_exact(&mut [0; 6])?;
    stream.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0])?;
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head)?;
        let [_, high, low, kind, .., id] = head;
        stream.read_exact(&mut vec![0; usize::from(u16::from_be_bytes([high, low]))])?;
        if kind == HEADERS {
            stream.write_all(&[0, 0, 1, HEADERS, END_HEADERS, 0, 0, 0, id, STATUS_200])?;
            stream.write_all(&[0, 0, 4, RST_STREAM, 0, 0, 0, 0, id, 0, 0, 0, code])?;
        }
    }
}

#[test]
fn a_truncated_response_is_a_failed_attempt() -> Result<()> {
    let backend = Backend::start(|request| {
        let response = match request.target() {
            "/length" => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf",
            "/chunked" => "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n",
            _ => "HTTP/1.1 202 Accepted\r\ncontent-length: 9\r\n\r\n",
        };
        Reply::Close(response.into())
    })?;
    let setup = RetryingGateway::start(&backend)?;
    ["/length", "/chunked", "/accepted"]
        .into_iter()
        .try_for_each(|path| setup.check_retried(path, "Failed", "failed"))
}

#[test]
fn a_reset_stream_is_a_failed_attempt() -> Result<()> {
    // NO_ERROR and INTERNAL_ERROR.
    for code in [0, 2] {
        let backend = Backend::raw(move |stream, _| drop(reset_streams(stream, code)))?;
        RetryingGateway::start_with(&backend, "h2c", 3600)?
            .check_retried("/", "Failed", "failed")?;
    }
    Ok(())
}

#[test]
fn a_response_without_an_end_times_out() -> Result<()> {
    let backend =
        Backend::start(|_| keep("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"))?;
    RetryingGateway::start_with(&backend, "http1", 1)?.check_retried("/", "TimedOut", "timed-out")
}

#[test]
fn a_redirect_repeats_the_request_within_its_attempt() -> Result<()> {
    let backend = Backend::start(|request| match request.target() {
        "/a" => redirect(
            "307",
            &format!(
                "http://{}/dir/b",
                request.header("host").unwrap_or_default()
            ),
        ),
        "/dir/b" => redirect("308", "c?q"),
        "/dir/c?q" => redirect("307", "/function/f/d"),
        _ => redirect("303", "/result"),
    })?;
    let setup = RetryingGateway::start(&backend)?;
    // Large enough for a file.
    let body: Vec<u8> = (0..=250).cycle().take(300_000).collect();
    assert_eq!(
        client::post(setup.gateway.address, "/async-function/f/a", &body)?.status,
        202
    );
    setup
        .gateway
        .wait_for_metric("slimfaas_async_succeeded_total", &[], 1)?;
    assert_eq!(
        client::post(setup.gateway.address, "/publish-event/e/a", &body)?.status,
        204
    );
    let requests = backend.requests();
    let targets: Vec<&str> = requests.iter().map(Request::target).collect();
    assert_eq!(targets, ["/a", "/dir/b", "/dir/c?q", "/d"].repeat(2));
    assert!(
        requests
            .iter()
            .all(|request| request.line().starts_with("POST ") && request.body == body)
    );
    assert_eq!(requests[3].header("slimfaas-try-number"), Some("1"));
    Ok(())
}

#[test]
fn other_redirects_become_dead_letters_that_name_the_location() -> Result<()> {
    let other = Backend::start(|_| ok("done"))?;
    let backend = Backend::start(|request| match request.target()[1..].split_once('?') {
        Some((status, location)) => redirect(status, location),
        None => redirect("307", "/loop"),
    })?;
    let setup = RetryingGateway::start(&backend)?;
    let elsewhere = format!("http://{}/", other.address);
    for (status, location, requests) in [
        (301, "/items/", 1),
        (302, "/login", 1),
        (307, "/admin", 1),
        (307, "/function/g/x", 1),
        (308, elsewhere.as_str(), 1),
        (307, "/loop", 6),
    ] {
        backend.forget();
        let path = format!("/{status}?{location}");
        let attempt = setup.dead_letter(&path)?.remove(0);
        assert_eq!(attempt["Status"], status);
        assert!(
            attempt["Error"]
                .as_str()
                .is_some_and(|error| error.ends_with(location)),
            "{attempt}"
        );
        let report = setup.publish(&path)?;
        assert_eq!(report["Outcome"], "refused", "{path}");
        assert!(
            report["Error"].is_null(),
            "an external publisher sees the location: {report}"
        );
        assert_eq!(backend.requests().len(), 2 * requests, "{path}");
    }
    assert_eq!(other.accepted(), 0);
    Ok(())
}

#[test]
fn retries_wait_for_retry_after() -> Result<()> {
    let backend = Backend::start(busy)?;
    let setup = RetryingGateway::start(&backend)?;
    let attempts = setup.dead_letter("/1")?;
    let time =
        |value: &Value| chrono::DateTime::parse_from_rfc3339(value.as_str().unwrap_or_default());
    let waited = time(&attempts[1]["StartedAt"])? - time(&attempts[0]["EndedAt"])?;
    assert!(
        waited.num_seconds() >= 1 && attempts[0]["RetryAfterSeconds"] == 1,
        "{attempts:?}"
    );
    for target in ["/publish-event/e/1", "/function/f/1"] {
        let began = Instant::now();
        setup.gateway.get(target)?;
        assert!(began.elapsed() >= Duration::from_secs(1), "{target}");
    }
    assert_eq!(backend.requests().len(), 6);
    // A synchronous caller gets the response instead of a long wait.
    assert_eq!(
        setup.gateway.get("/function/f/600")?.header("retry-after"),
        Some("600")
    );
    assert_eq!(backend.requests().len(), 7);
    Ok(())
}

#[test]
fn a_replica_postpones_a_limited_number_of_events() -> Result<()> {
    let setup = RetryingGateway::start(&Backend::start(busy)?)?;
    // One publisher may hold eight ninths of the backlog.
    let limit = (slimfaas_registry::deliveries::BACKLOG_MAX as u64 * 8).div_ceil(9);
    for _ in 0..limit {
        assert_eq!(
            setup
                .request("POST /publish-event/e/60", "Prefer: respond-async")?
                .status,
            202
        );
    }
    setup
        .gateway
        .wait_for_metric("slimfaas_event_retries_total", &[], limit)?;
    let rejected = setup.request("POST /publish-event/e/60", "Prefer: respond-async")?;
    assert_eq!(rejected.status, 429);
    Ok(())
}
