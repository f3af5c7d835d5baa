//! Spellings of a target that clients of SlimFaas (.NET) send: trailing slashes on the gateway's own
//! routes, and characters that should have been percent-encoded.

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;

use super::backend::{Backend, ok};
use super::client::{self, Connection};
use super::gateway::{Fixed, Gateway};

const TOKEN: &str = "loopback-loopback-loopback-loopback";

/// A target as a client sends it, and as the function receives it.
const RAW: &str = r#"/a{b}"c"|^`<d>?filter={"a":1}|^`<e>"#;
const RECEIVED: &str = r#"/a{b}"c"|^%60%3Cd%3E?filter={%22a%22:1}|^`%3Ce%3E"#;

fn start(backend: &Backend, dir: &Scratch, has_fast_path: bool) -> Result<Gateway> {
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let annotations = json!({
        "SlimFaas/PathsStartWithVisibility": "Private:/admin,Private:/<x>",
        "SlimFaas/SubscribeEvents": "paid",
    });

    Fixed::new()
        .function("app", format!("http://{}", backend.address), &annotations)
        .set("SlimFaas__FunctionDomains", "apps.example")
        .set("SlimFaas__FastPath", has_fast_path)
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__AdminTokenFile", token_file.display())
        .start_ready()
}

#[test]
fn own_routes_accept_a_trailing_slash() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("store")?;
    let gateway = start(&backend, &dir, true)?;
    let headers = format!(
        "Host: h\r\nAuthorization: Bearer {TOKEN}\r\nce-specversion: 1.0\r\nce-id: 1\r\n\
         ce-source: /tests\r\nce-type: paid\r\n"
    );
    let status = |line: &str| {
        let request = format!("{line} HTTP/1.1\r\n{headers}\r\n");
        client::request(gateway.address, &request).map(|answer| answer.status)
    };

    for line in [
        "GET /health",
        "GET /ready",
        "GET /metrics",
        "GET /status-functions",
        "GET /status-function/app",
        "GET /status-function/app/history",
        "POST /wake-function/app",
        "POST /wake-functions",
        "GET /jobs/status",
        "POST /events",
        "POST /async-function-callback/app/1/success",
        "GET /async-functions/app/queue",
        "GET /data/dead-letters",
        "GET /data/dead-letters/app/messages",
        "GET /store/status",
    ] {
        let expected = status(line)?;
        assert!(expected < 300, "{line}: {expected}");
        assert_eq!(status(&format!("{line}/"))?, expected, "{line}/");
        assert_eq!(status(&format!("{line}//"))?, 404, "{line}//");
    }

    // An empty id does not stand for all dead letters.
    assert_eq!(status("DELETE /async-functions/app/dead-letters/")?, 404);
    // The slash opens no route to a caller without the token.
    for target in [
        "/async-functions/app/queue/",
        "/store/status/",
        "/function/app/admin/",
    ] {
        assert_eq!(gateway.get(target)?.status, 404, "{target}");
    }
    Ok(())
}

#[test]
fn unescaped_characters_reach_the_function_but_no_private_path() -> Result<()> {
    // This body looks like a request, and must stay as it is.
    let body = format!("GET {RAW} HTTP/1.1\r\n\r\n");
    let length = body.len();
    let framings = [
        format!("Content-Length: {length}\r\n\r\n{body}"),
        format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n"),
    ];

    for has_fast_path in [true, false] {
        let backend = Backend::start(|_| ok(""))?;
        let dir = Scratch::new("store")?;
        let gateway = start(&backend, &dir, has_fast_path)?;

        // All requests share a connection, so that each follows the body of another.
        let mut connection = Connection::open(gateway.address)?;
        for framing in &framings {
            for (host, prefix, status) in [
                ("h", "/function/app", 200),
                ("app.apps.example", "", 200),
                ("h", "/async-function/app", 202),
                ("h", "/publish-event/paid", 204),
            ] {
                connection.send(format!(
                    "POST {prefix}{RAW} HTTP/1.1\r\nHost: {host}\r\n{framing}"
                ))?;
                assert_eq!(connection.answer()?.status, status, "{host}{prefix}");
            }
        }
        for request in backend.wait_for_requests(8)? {
            assert_eq!(request.target(), RECEIVED);
            // The backend records a chunked body with its framing.
            let received = String::from_utf8_lossy(&request.body);
            assert!(received.contains(&body), "{received}");
        }

        for path in ["/admin?\"", "/admin`", "/`/../admin", "/<x>/y", "/%3Cx>"] {
            assert_eq!(
                gateway.get(format!("/function/app{path}"))?.status,
                404,
                "{path}"
            );
        }
        assert_eq!(backend.requests().len(), 8);
    }
    Ok(())
}
