//! Obfuscated private paths, and path traversal out of a function's base path.

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::{Fixed, Gateway};
use slimfaas_tests::http1::{self, Connection};

/// Starts a public function with private paths, a private one with a public path, and one with a
/// base path on the same server.
fn start() -> Result<(Gateway, Backend)> {
    let backend = Backend::start(|request| ok(request.target()))?;
    let url = format!("http://{}", backend.address);
    let open = json!({
        "SlimFaas/PathsStartWithVisibility": "Private:/admin,Private:/api/admin",
        "SlimFaas/SubscribeEvents": "Public:e",
    });
    let closed = json!({ "SlimFaas/DefaultVisibility": "Private", "SlimFaas/PathsStartWithVisibility": "Public:/open" });
    let gateway = Fixed::new()
        .function("open", &url, &open)
        .function("closed", &url, &closed)
        .function("site", format!("{url}/open"), &json!({}))
        .set("SLIMFAAS_SUBSCRIBE_EVENTS", format!("hook=>{url}/in"))
        .start()?;
    Ok((gateway, backend))
}

#[track_caller]
fn assert_hidden(gateway: &Gateway, backend: &Backend, targets: &[&str]) {
    for target in targets {
        let answer = gateway.get(target).expect("the gateway answers");
        assert_eq!(
            (answer.status, answer.text().as_str()),
            (404, ""),
            "{target}"
        );
        assert_eq!(backend.requests(), [], "{target}");
    }
}

/// Paths that nginx, Go, Python or Node resolve to `/admin/f` or `/api/admin/f`.
const OBFUSCATED_PATHS: &[&str] = &[
    "/a\\b/../admin/f",
    "/a%5cb/../%61dmin/f",
    "/a%5cb/%2e%2e/%61dmin/f",
    "/x;/../admin/f",
    "/;/../admin/f",
    "/api/..;/../admin/f",
    "/api//../admin/f",
    "//x/admin/f",
    "/\\x/admin/f",
    "/x%2fy/../admin/f",
];

#[test]
fn private_paths_are_not_reachable_by_names_that_servers_read_differently() -> Result<()> {
    let (gateway, backend) = start()?;
    for path in OBFUSCATED_PATHS {
        for route in ["function", "async-function"] {
            assert_hidden(&gateway, &backend, &[&format!("/{route}/open{path}")]);
        }
        assert_hidden(&gateway, &backend, &[&format!("/publish-event/e{path}")]);
    }
    Ok(())
}

#[test]
fn a_private_function_does_not_open_through_its_public_path() -> Result<()> {
    let (gateway, backend) = start()?;
    assert_hidden(
        &gateway,
        &backend,
        &[
            "/function/closed/open/a%5cb/%2e%2e/%2e%2e/admin/f",
            "/function/closed/open/a\\b/../../admin/f",
            "/function/closed/open/;/../../admin/f",
            "/function/closed/open//../../admin/f",
            "/function/closed/open/x/../../f",
            "/async-function/closed/open/a%5cb/../../f",
        ],
    );
    assert_eq!(gateway.get("/function/closed/open/f")?.text(), "/open/f");
    Ok(())
}

#[test]
fn ordinary_paths_of_a_function_with_private_ones_stay_public() -> Result<()> {
    let (gateway, _backend) = start()?;
    for path in [
        "/",
        "/caf%C3%A9/x%20y",
        "/@scope%2fname",
        "/shop;session=1/item",
        "/.well-known/x",
        "/a//b/",
        "/a/./b",
        "/100%25",
        "/a...b/..c/...",
        "/x?next=/../admin",
    ] {
        let answer = gateway.get(format!("/function/open{path}"))?;
        assert_eq!((answer.status, answer.text().as_str()), (200, path));
    }
    // Where nothing is private, nothing is ambiguous.
    assert_eq!(gateway.get("/function/site/a/../b")?.text(), "/open/a/../b");
    Ok(())
}

#[test]
fn a_target_does_not_climb_out_of_a_base_path() -> Result<()> {
    let (gateway, backend) = start()?;
    for up in [
        "..",
        "%2e%2e",
        ".%2E",
        "..%2f..",
        "..\\..",
        "..%5c..",
        "..;x",
        "..%3bx",
        "%252e%252e",
        "a/../..",
    ] {
        assert_hidden(
            &gateway,
            &backend,
            &[
                &format!("/function/site/{up}/admin/f"),
                &format!("/function/site/{up}"),
                &format!("/async-function/site/{up}/admin/f"),
                &format!("/publish-event/hook/{up}/other"),
            ],
        );
    }
    Ok(())
}

/// An ingress normalizes these targets to a route that it allows, and forwards them unchanged.
#[test]
fn a_target_that_an_ingress_takes_for_another_route_is_not_found() -> Result<()> {
    let (gateway, backend) = start()?;
    for (method, target) in [
        ("POST", "/publish-event/e/../../function/open"),
        ("POST", "/publish-event/e/%2e%2e/%2e%2e/function/open"),
        (
            "POST",
            "/async-function-callback/open/1/x%2f..%2f..%2f..%2f..%2ffunction%2fopen",
        ),
        ("DELETE", "/job/open/..%2f..%2ffunction%2fopen"),
        (
            "GET",
            "/status-function/open%2f..%2f..%2f..%2ffunction%2fopen",
        ),
    ] {
        assert_eq!(
            http1::call(gateway.address, method, target)?.status,
            404,
            "{target}"
        );
        assert_eq!(backend.requests(), [], "{target}");
    }
    Ok(())
}

/// Guards against a timing side channel. Compares CPU time, which excludes the time spent waiting
/// for a busy CPU.
#[test]
fn a_long_path_does_not_reveal_private_functions() -> Result<()> {
    let (gateway, _backend) = start()?;
    let mut connection = Connection::open(gateway.address)?;
    let path = "/a/%2e%2e".repeat(6000);
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..7 {
        for (function, samples) in ["closed", "absent"].iter().zip(&mut samples) {
            let before = gateway.cpu_time()?;
            for _ in 0..20 {
                connection.send(format!(
                    "GET /function/{function}{path} HTTP/1.1\r\nHost: h\r\n\r\n"
                ))?;
                assert_eq!(connection.answer()?.status, 404);
            }
            samples.push(gateway.cpu_time()?.saturating_sub(before));
        }
    }
    let [private, unknown] = samples.map(|mut samples| {
        samples.sort_unstable();
        samples[samples.len() / 2]
    });
    // The factor allows for noise; matching each rule against the whole path would cost 40 times as
    // much.
    assert!(
        private < unknown * 3,
        "private: {private:?}, unknown: {unknown:?}"
    );
    Ok(())
}

/// Requests inside of an HTTP/2 tunnel would reach every path of the function, uncounted.
#[test]
fn an_upgrade_to_http2_opens_no_tunnel() -> Result<()> {
    let backend = Backend::start(|request| {
        ok(&format!(
            "{:?}",
            ["connection", "upgrade", "http2-settings"].map(|name| request.header(name))
        ))
    })?;
    let gateway = Fixed::new()
        .function("f", format!("http://{}", backend.address), &json!({}))
        .start()?;
    for upgrade in [
        "h2c",
        "H2C",
        "h2C ",
        "h2c, websocket",
        "websocket, h2c",
        "websocket,h2c",
        "websocket\r\nUpgrade: h2c",
        "h2c\r\nUpgrade: websocket",
        "h2",
        "HTTP/2.0",
        "other",
    ] {
        for connection in ["Upgrade", "Upgrade, HTTP2-Settings"] {
            let lines = format!(
                "Connection: {connection}\r\nUpgrade: {upgrade}\r\nHTTP2-Settings: AAMAAABk\r\n"
            );
            let request = format!("GET /function/f/ HTTP/1.1\r\nHost: h\r\n{lines}\r\n");
            let answer = http1::request(gateway.address, &request)?;
            assert_eq!(
                (answer.status, answer.text().as_str()),
                (200, "[None, None, None]"),
                "{lines}"
            );
        }
    }
    for upgrade in ["websocket", "WebSocket"] {
        let request = format!(
            "GET /function/f/ HTTP/1.1\r\nHost: h\r\nConnection: upgrade\r\nUpgrade: {upgrade}\r\n\r\n"
        );
        let seen = format!("{:?}", [Some("upgrade"), Some(upgrade), None]);
        assert_eq!(http1::request(gateway.address, &request)?.text(), seen);
    }
    Ok(())
}
