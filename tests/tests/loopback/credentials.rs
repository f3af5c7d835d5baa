//! Credentials reach neither functions nor the readers of dead letters, and a replaced token loses
//! its access.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, keep, ok};
use super::client::{self, Answer, Connection};
use super::gateway::{Fixed, Gateway};

const ADMIN: &str = "s3cr3t-administrator-administrator";
const VIEWER: &str = "s3cr3t-viewer-viewer-viewer-viewer";
/// Text that every credential in these tests contains.
const SECRET: &str = "s3cr3t";
const TIMEOUT: Duration = Duration::from_secs(60);

fn start(backend: &Backend, dir: &Scratch) -> Result<Gateway> {
    std::fs::write(dir.path().join("admin"), ADMIN)?;
    std::fs::write(dir.path().join("viewer"), VIEWER)?;
    let annotations = json!({ "SlimFaas/SubscribeEvents": "paid", "SlimFaas/OpenApi": "none" });
    Fixed::new()
        .function("f", format!("http://{}", backend.address), &annotations)
        .set(
            "SlimFaas__Store__Directory",
            dir.path().join("store").display(),
        )
        .set(
            "SlimFaas__AdminTokenFile",
            dir.path().join("admin").display(),
        )
        .set(
            "SlimFaas__ViewerTokenFile",
            dir.path().join("viewer").display(),
        )
        .start_ready()
}

fn send(address: SocketAddr, line: &str, headers: &str) -> Result<Answer> {
    client::request(
        address,
        &format!("{line} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n"),
    )
}

#[test]
fn functions_receive_no_token_of_the_gateway_or_its_sign_on_proxy() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("credentials")?;
    let gateway = start(&backend, &dir)?;
    let dashboard = format!("Authorization: Bearer {ADMIN}\r\nSlimFaas-Dashboard: 1");
    let cases = [
        (
            gateway.address,
            format!("Authorization: Bearer {ADMIN}"),
            None,
        ),
        (
            gateway.address,
            format!("AUTHORIZATION: bearer  {VIEWER}"),
            None,
        ),
        (
            gateway.address,
            format!("Authorization: Basic own\r\nAuthorization: {ADMIN}"),
            None,
        ),
        (
            gateway.address,
            "Authorization: Bearer own".to_owned(),
            Some("Bearer own"),
        ),
        (
            gateway.dashboard,
            format!("{dashboard}\r\nSlimFaas-Header-Authorization: Bearer {ADMIN}"),
            None,
        ),
        (
            gateway.dashboard,
            format!("{dashboard}\r\nX-Forwarded-Access-Token: {SECRET}"),
            None,
        ),
        (
            gateway.dashboard,
            format!("{dashboard}\r\nX-Amzn-Oidc-Data: {SECRET}"),
            None,
        ),
    ];
    for (number, (address, headers, expected)) in cases.into_iter().enumerate() {
        for route in ["function/f", "async-function/f", "publish-event/paid"] {
            let path = format!("/{number}/{route}");
            let answer = send(address, &format!("POST /{route}{path}"), &headers)?;
            assert!(answer.status < 300, "{path}: {answer:?}");
            let find = || {
                Ok(backend
                    .requests()
                    .into_iter()
                    .find(|request| request.target() == path))
            };
            let seen = eventually(&path, TIMEOUT, find)?;
            assert!(!seen.head.contains(SECRET), "{}", seen.head);
            assert_eq!(seen.header("authorization"), expected, "{path}");
        }
    }
    Ok(())
}

#[test]
fn dead_letters_hide_credentials_by_pattern() -> Result<()> {
    let backend =
        Backend::start(|_| keep("HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n"))?;
    let dir = Scratch::new("credentials")?;
    let gateway = start(&backend, &dir)?;
    let names = [
        "X-Api-Key",
        "X-Auth-Token",
        "X-Forwarded-Access-Token",
        "X-Amz-Security-Token",
        "X-Hub-Signature",
    ];
    let headers = names.map(|name| format!("{name}: {SECRET}")).join("\r\n");
    let headers = format!("{headers}\r\nReferer: http://shop/?code={SECRET}");
    let line = format!("POST /async-function/f/x?access_token={SECRET}&page=7&api%4Bey={SECRET}");
    let accepted = send(gateway.address, &line, &headers)?;
    let id = accepted.header("slimfaas-element-id").context("an id")?;
    for route in [
        "async-functions/f/dead-letters",
        "data/dead-letters/f/messages",
    ] {
        let text = eventually("a dead letter", TIMEOUT, || {
            let authorization = format!("Authorization: Bearer {ADMIN}");
            let answer = send(
                gateway.address,
                &format!("GET /{route}/{id}"),
                &authorization,
            )?;
            Ok((answer.status == 200).then(|| answer.text()))
        })?;
        assert!(
            !text.contains(SECRET) && text.contains("&page=7&") && text.contains("http://shop/"),
            "{text}"
        );
    }
    Ok(())
}

#[test]
fn replacing_a_token_ends_its_streams() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("credentials")?;
    let gateway = start(&backend, &dir)?;
    let mut streams = Vec::new();
    for (address, file, token) in [
        (gateway.address, "viewer", VIEWER),
        (gateway.dashboard, "admin", ADMIN),
    ] {
        let mut stream = Connection::open(address)?;
        let headers =
            format!("Host: localhost\r\nAuthorization: Bearer {token}\r\nSlimFaas-Dashboard: 1");
        stream.send(format!(
            "GET /status-functions-stream HTTP/1.1\r\n{headers}\r\n\r\n"
        ))?;
        assert_eq!(client::status_of(&stream.head()?)?, 200);
        assert!(stream.chunk()?.is_some());
        std::fs::write(dir.path().join(file), format!("{token}-replaced"))?;
        streams.push(stream);
    }
    for mut stream in streams {
        let error = eventually("the end of the stream", TIMEOUT, || match stream.chunk() {
            Ok(Some(_event)) => Ok(None),
            Ok(None) => anyhow::bail!("the stream looks complete"),
            Err(error) => Ok(Some(error)),
        })?;
        assert_eq!(error.to_string(), "the connection ended");
    }
    Ok(())
}
