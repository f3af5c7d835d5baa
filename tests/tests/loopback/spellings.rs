//! Spellings of a target that clients of SlimFaas (.NET) send: trailing slashes on the gateway's own
//! routes, and characters that should have been percent-encoded.

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;

use super::backend::{Backend, ok};
use super::client::{self, Connection};
use super::gateway::{Fixed, Gateway};

const TOKEN: &str = "loopback-loopback-loopback-loopback";

/// A target with every character that a browser leaves unescaped although RFC 3986 forbids it (URL
/// standard, "percent-encode sets").
const FROM_BROWSER: &str = r"/a[b]|^?filter={a:[1]}|^`\";

fn start(backend: &Backend, dir: &Scratch) -> Result<Gateway> {
    let token_file = dir.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let annotations = json!({
        "SlimFaas/PathsStartWithVisibility": "Private:/admin,Private:/<x>",
        "SlimFaas/SubscribeEvents": "paid",
    });

    Fixed::new()
        .function("app", format!("http://{}", backend.address), &annotations)
        .set("SlimFaas__FunctionDomains", "apps.example")
        .set("SlimFaas__Store__Directory", dir.path().display())
        .set("SlimFaas__AdminTokenFile", token_file.display())
        .start_ready()
}

#[test]
fn own_routes_accept_a_trailing_slash() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("store")?;
    let gateway = start(&backend, &dir)?;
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
fn what_a_browser_leaves_unescaped_reaches_the_function() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("store")?;
    let gateway = start(&backend, &dir)?;

    let mut connection = Connection::open(gateway.address)?;
    for (host, prefix, status) in [
        ("h", "/function/app", 200),
        ("app.apps.example", "", 200),
        ("h", "/async-function/app", 202),
        ("h", "/publish-event/paid", 204),
    ] {
        connection.send(format!(
            "POST {prefix}{FROM_BROWSER} HTTP/1.1\r\nHost: {host}\r\n\r\n"
        ))?;
        assert_eq!(connection.answer()?.status, status, "{host}{prefix}");
    }

    for request in backend.wait_for_requests(4)? {
        assert_eq!(request.target(), FROM_BROWSER);
    }
    Ok(())
}

#[test]
fn rejects_what_a_browser_escapes() -> Result<()> {
    let backend = Backend::start(|_| ok(""))?;
    let dir = Scratch::new("store")?;
    let gateway = start(&backend, &dir)?;

    for (path, status) in [
        ("/a`", 400),
        ("/<x>/y", 400),
        ("/a?\"", 400),
        ("/a?<", 400),
        ("/a?>", 400),
        // The private path, as a browser sends it.
        ("/%3Cx%3E/y", 404),
    ] {
        let answer = gateway.get(format!("/function/app{path}"))?;
        assert_eq!(answer.status, status, "{path}");
    }
    assert_eq!(backend.requests(), []);
    Ok(())
}
