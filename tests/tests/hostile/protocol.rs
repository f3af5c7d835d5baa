//! Requests and responses that two parsers could interpret differently.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Channel;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use slimfaas_tests::backend::{self, Backend, keep, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{self, Connection};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

const LIMIT: Duration = Duration::from_secs(30);

/// Configures a function `f` at `backend` that subscribes to the event `e`.
fn subscriber(backend: &Backend) -> Fixed<'static> {
    let annotations = json!({ "SlimFaas/SubscribeEvents": "e" });
    Fixed::new().function("f", format!("http://{}", backend.address), &annotations)
}

#[track_caller]
fn only_request(backend: &Backend) -> backend::Request {
    let requests = backend.requests();
    let [request] = &requests[..] else {
        panic!("not one request: {requests:?}")
    };
    request.clone()
}

/// Sends one request over HTTP/2 and returns the status of its response. The length of its body is
/// not announced.
fn http2(
    gateway: &Gateway,
    request: http::request::Builder,
    body: &'static str,
) -> Result<StatusCode> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let stream = TokioIo::new(tokio::net::TcpStream::connect(gateway.address).await?);
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
        tokio::spawn(connection);
        let (mut pieces, content) = Channel::<Bytes, !>::new(1);
        let response = sender.send_request(request.body(content)?);
        if !body.is_empty() {
            pieces
                .send_data(Bytes::from_static(body.as_bytes()))
                .await?;
        }
        drop(pieces);
        Ok(response.await?.status())
    })
}

#[test]
fn huge_prefer_wait_does_not_overflow() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = subscriber(&backend).start()?;
    for wait in [u64::MAX, u64::MAX / 1000, 1] {
        let request =
            format!("POST /publish-event/e HTTP/1.1\r\nHost: h\r\nPrefer: wait={wait}\r\n\r\n");
        assert_eq!(
            http1::request(gateway.address, &request)?.status,
            204,
            "{wait}"
        );
    }
    Ok(())
}

#[test]
fn target_too_long_below_a_base_path_is_refused() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let base = format!("http://{}/{}", backend.address, "b".repeat(1000));
    let gateway = Fixed::new()
        .function("f", base, &json!({ "SlimFaas/SubscribeEvents": "e" }))
        .start()?;
    let long = "a".repeat(65_000);
    let answer = gateway.get(format!("/function/f/{long}"))?;
    assert_eq!(
        (answer.status, answer.header("content-type")),
        (414, Some("application/problem+json"))
    );
    assert_eq!(
        gateway.metric(
            "slimfaas_rejections_total",
            &[r#"reason="target-too-long""#]
        )?,
        1
    );
    let answer = http1::request(
        gateway.address,
        &format!(
            "GET /publish-event/e/{long} HTTP/1.1\r\nHost: h\r\nPrefer: return=representation\r\n\r\n"
        ),
    )?;
    assert_eq!(answer.status, 200);
    assert!(
        answer.text().contains(r#""Outcome":"failed""#),
        "{}",
        answer.text()
    );
    for gauge in [
        "slimfaas_event_deliveries_in_progress",
        "slimfaas_events_in_progress",
        "slimfaas_function_requests_in_flight",
    ] {
        eventually(gauge, LIMIT, || {
            Ok((gateway.metric(gauge, &[])? == 0).then_some(()))
        })?;
    }
    assert_eq!(backend.requests(), []);
    Ok(())
}

#[test]
fn chunked_body_arrives_whatever_the_method() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = Fixed::at(backend.address).start()?;
    for method in ["GET", "HEAD", "DELETE", "OPTIONS", "POST"] {
        backend.forget();
        let mut connection = Connection::open(gateway.address)?;
        let head = format!(
            "{method} /function/f/x HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n"
        );
        connection.send(head + "4\r\nbody\r\n0\r\n\r\n")?;
        assert_eq!(http1::status_of(&connection.head()?)?, 200, "{method}");
        let request = only_request(&backend);
        assert_eq!(
            String::from_utf8_lossy(&request.body),
            "4\r\nbody\r\n0\r\n\r\n",
            "{method}"
        );

        backend.forget();
        let head = Request::builder()
            .method(method)
            .uri("http://gateway/function/f/x");
        assert_eq!(http2(&gateway, head, "body")?, 200, "{method}");
        let request = only_request(&backend);
        assert_eq!(
            String::from_utf8_lossy(&request.body),
            "4\r\nbody\r\n0\r\n\r\n",
            "{method}"
        );
    }
    backend.forget();
    assert_eq!(gateway.get("/function/f/x")?.status, 200);
    assert_eq!(only_request(&backend).header("transfer-encoding"), None);
    Ok(())
}

#[test]
fn callback_ends_only_requests_of_its_function() -> Result<()> {
    let (backend, dir) = (
        Backend::start(|_| keep("HTTP/1.1 202 Accepted\r\ncontent-length: 0\r\n\r\n"))?,
        Scratch::new("store")?,
    );
    let token = "hostile-hostile-hostile-hostile-hostile";
    std::fs::write(dir.path().join("token"), token)?;
    let url = format!("http://{}", backend.address);
    let gateway = Fixed::new()
        .function("f", &url, &json!({}))
        .function("g", &url, &json!({}))
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set(
            "SlimFaas__AdminTokenFile",
            dir.path().join("token").display(),
        )
        .start()?;
    let accepted = http1::post(gateway.address, "/async-function/g/x", b"")?;
    let id = accepted.header("slimfaas-element-id").context("an id")?;
    let state = || {
        let head = format!(
            "GET /async-functions/g/elements/{id} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {token}\r\n\r\n"
        );
        let answer = http1::request(gateway.address, &head)?;
        let queued: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        Ok::<_, anyhow::Error>((
            answer.status,
            queued["State"].as_str().unwrap_or_default().to_owned(),
        ))
    };
    eventually("accepted", LIMIT, || {
        Ok((state()? == (200, "Accepted".to_owned())).then_some(()))
    })?;
    for status in ["success", "failure"] {
        // The same answer as for an id that does not exist.
        let answer = http1::call(
            gateway.address,
            "POST",
            format!("/async-function-callback/f/{id}/{status}"),
        )?;
        assert_eq!(answer.status, 200);
        assert_eq!(state()?, (200, "Accepted".to_owned()), "{status}");
    }
    assert_eq!(
        http1::call(
            gateway.address,
            "POST",
            format!("/async-function-callback/g/{id}/success")
        )?
        .status,
        200
    );
    assert_eq!(state()?.0, 404, "its own function ends it");
    Ok(())
}

#[test]
fn clients_cannot_forge_gateway_headers() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = subscriber(&backend).start()?;
    let forged = "SlimFaas-Element-Id: 0190a0b0-0000-7000-8000-000000000000\r\nSlimFaas-Last-Try: true\r\n\
        SlimFaas_Try_Number: 3\r\nX-SlimFaas-Job: j\r\nX_SlimFaas_Job: j\r\n\
        SlimFaas-Received-At: forged\r\n";
    let trailers = "SlimFaas-Element-Id, X-SlimFaas-Job, X-Forwarded-For, X-Sum";
    for target in ["/function/f/x", "/publish-event/e/x"] {
        backend.forget();
        let mut connection = Connection::open(gateway.address)?;
        connection.send(format!(
            "POST {target} HTTP/1.1\r\nHost: h\r\n{forged}Trailer: {trailers}\r\nTransfer-Encoding: chunked\r\n\r\n\
             4\r\nbody\r\n0\r\nSlimFaas-Element-Id: 1\r\nX-SlimFaas-Job: j\r\nX-Forwarded-For: 10.0.0.1\r\nX-Sum: 1\r\n\r\n"
        ))?;
        assert!(matches!(connection.answer()?.status, 200 | 204));
        let request = only_request(&backend);
        let lines = request
            .head
            .to_lowercase()
            .replace(&trailers.to_lowercase(), "")
            // The gateway itself adds the time of arrival to an event.
            .replace("slimfaas-received-at: 20", "");
        assert!(!lines.contains("slimfaas"), "{}", request.head);
        let body = String::from_utf8_lossy(&request.body);
        let expected = if target.starts_with("/function") {
            "4\r\nbody\r\n0\r\nx-sum: 1\r\n\r\n"
        } else {
            "body"
        };
        assert_eq!(body, expected, "{target}");
    }
    Ok(())
}

#[test]
fn http2_cookies_reach_http1_functions_as_one() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = Fixed::at(backend.address).start()?;
    let head = Request::get("http://gateway/function/f/")
        .header("cookie", "session=1")
        .header("cookie", "theme=dark");
    assert_eq!(http2(&gateway, head, "")?, 200);
    let request = only_request(&backend);
    assert_eq!(
        request.head.matches("cookie:").count(),
        1,
        "{}",
        request.head
    );
    assert_eq!(request.header("cookie"), Some("session=1; theme=dark"));
    Ok(())
}

#[test]
fn response_has_one_length_and_the_gateways_version() -> Result<()> {
    let backend = Backend::start(|request| {
        backend::Reply::Close(
            match request.target() {
                "/both" => {
                    "HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n"
                }
                "/list" => "HTTP/1.1 200 OK\r\nContent-Length: 5, 5\r\n\r\nhello",
                "/twice" => "HTTP/1.1 200 OK\r\nContent-Length: 5\r\nContent-Length: 5\r\n\r\nhello",
                "/old" => "HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nhello",
                _ => "HTTP/1.0 200 OK\r\n\r\nhello",
            }
            .as_bytes()
            .to_vec(),
        )
    })?;
    let gateway = Fixed::at(backend.address).start()?;
    // One connection: each response ends where the client thinks that it does.
    let mut connection = Connection::open(gateway.address)?;
    for (target, length) in [
        ("/both", None),
        ("/list", Some("5")),
        ("/twice", Some("5")),
        ("/old", Some("5")),
        ("/until-close", None),
    ] {
        connection.send(format!(
            "GET /function/f{target} HTTP/1.1\r\nHost: h\r\n\r\n"
        ))?;
        let answer = connection.answer()?;
        assert!(
            answer.head.starts_with("HTTP/1.1 200 OK\r\n"),
            "{target}: {}",
            answer.head
        );
        assert_eq!(
            (answer.header("content-length"), answer.text().as_str()),
            (length, "hello"),
            "{target}"
        );
        assert!(
            answer.head.matches("content-length").count() <= 1,
            "{target}: {}",
            answer.head
        );
    }
    Ok(())
}

/// The client reads the response only after sending the whole request.
#[test]
fn a_rejected_upload_gets_the_reason() -> Result<()> {
    const LENGTH: usize = 32 << 20;
    let backend = Backend::start(|_| ok(""))?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Limits__BodyBytes", LENGTH / 4)
        .start()?;
    let declared = format!("Content-Length: {LENGTH}\r\n");
    let chunked = "Transfer-Encoding: chunked\r\n";
    for (target, framing, status) in [
        ("/function/absent/", &*declared, 404),
        ("/function/absent/", chunked, 404),
        ("/status-functions", &declared, 405),
        ("/function/f/", &declared, 413),
        ("/function/f/", chunked, 413),
        ("/async-function/f/", &declared, 503),
        ("/publish-event/absent", &declared, 404),
    ] {
        let mut connection = Connection::open(gateway.address)?;
        connection.send(format!(
            "POST {target} HTTP/1.1\r\nHost: h\r\n{framing}\r\n"
        ))?;
        let mut piece = vec![0; 1 << 20];
        if framing == chunked {
            piece = [format!("{:x}\r\n", piece.len()).as_bytes(), &piece, b"\r\n"].concat();
        }
        for _ in 0..LENGTH >> 20 {
            connection
                .send(&piece)
                .with_context(|| format!("{target} {framing}"))?;
        }
        let answer = connection
            .answer()
            .with_context(|| format!("{target} {framing}"))?;
        assert_eq!(answer.status, status, "{target} {framing}");
    }
    Ok(())
}

#[test]
fn upload_goes_on_or_ends_when_the_function_answers_early() -> Result<()> {
    let backend = Backend::raw(|mut stream, _| {
        let _sent = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nearly");
        let mut bytes = vec![0; 1 << 20];
        while stream.read(&mut bytes).is_ok_and(|read| read > 0) {}
    })?;
    // The idle timeout must not be what unblocks the upload.
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Limits__IdleUpstreamTimeoutSeconds", 3600)
        .start()?;
    let mut connection = Connection::open_within(gateway.address, LIMIT)?;
    let length = 64 << 20;
    connection.send(format!(
        "POST /function/f/ HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\nbegin"
    ))?;
    assert_eq!(connection.answer()?.text(), "early");
    for _ in 0..(length >> 20) - 1 {
        connection.send(vec![0; 1 << 20])?;
    }
    drop(connection);
    eventually("the connection to the function is closed", LIMIT, || {
        Ok((backend.closed() == 1).then_some(()))
    })
}

#[test]
fn a_publisher_outside_gets_no_replica_names_or_addresses() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = subscriber(&backend)
        .set(
            "SLIMFAAS_SUBSCRIBE_EVENTS",
            format!("e=>http://{}/secret", backend.address),
        )
        .start()?;
    let request =
        "POST /publish-event/e HTTP/1.1\r\nHost: h\r\nPrefer: return=representation\r\n\r\n";
    let report: serde_json::Value =
        serde_json::from_slice(&http1::request(gateway.address, request)?.body)?;
    let deliveries = report["Deliveries"].as_array().context("deliveries")?;
    assert_eq!(deliveries.len(), 2, "{report}");
    for delivery in deliveries {
        assert_eq!(
            (&delivery["Outcome"], delivery.get("Target")),
            (&json!("delivered"), None),
            "{report}"
        );
    }
    Ok(())
}

#[test]
fn logged_targets_have_no_query() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let gateway = Fixed::at(backend.address)
        .set("SlimFaas__Log__Filter", "debug")
        .start()?;
    assert_eq!(
        gateway.get("/function/f/path?token=confidential")?.status,
        200
    );
    let log = eventually("the access log", LIMIT, || {
        let log = gateway.log();
        Ok(log.contains("/function/f/path").then_some(log))
    })?;
    assert!(!log.contains("confidential"), "{log}");
    Ok(())
}
