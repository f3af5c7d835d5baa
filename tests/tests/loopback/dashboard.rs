//! Authorization on the dashboard's port, and its isolation from functions and other origins.

use anyhow::Result;
use serde_json::json;
use slimfaas_tests::process::Scratch;

use super::backend::{Backend, keep};
use super::client::{self, Answer};
use super::gateway::{Fixed, Gateway};

const ADMIN: &str = "Authorization: Bearer administrator-administrator-1234\r\n";
const VIEWER: &str = "Authorization: Bearer viewer-viewer-viewer-viewer-1234\r\n";
const NO_TOKEN: &str = "";

/// Header that the dashboard sends with each request.
const DASHBOARD: &str = "SlimFaas-Dashboard: 1\r\n";

/// A gateway with the public function `open` and the private one `closed`.
pub(super) struct Fixture {
    pub(super) gateway: Gateway,
    backend: Backend,
    _dir: Scratch,
}

impl Fixture {
    pub(super) fn start(options: &[(&'static str, &str)]) -> Result<Self> {
        let backend = Backend::start(|_request| {
            keep("HTTP/1.1 200 OK\r\nSet-Cookie: session=stolen\r\nContent-Length: 2\r\n\r\nok")
        })?;
        let dir = Scratch::new("dashboard")?;
        let file = |name: &str, token: &str| -> Result<String> {
            let path = dir.path().join(name);
            std::fs::write(
                &path,
                token.trim().trim_start_matches("Authorization: Bearer "),
            )?;
            Ok(path.display().to_string())
        };
        let url = format!("http://{}", backend.address);
        let mut gateway = Fixed::new()
            .function("open", &url, &json!({}))
            .function(
                "closed",
                &url,
                &json!({ "SlimFaas/DefaultVisibility": "Private" }),
            )
            .set(
                "SlimFaas__Store__Directory",
                dir.path().join("store").display(),
            )
            .set("SlimFaas__AdminTokenFile", file("admin", ADMIN)?)
            .set("SlimFaas__ViewerTokenFile", file("viewer", VIEWER)?);
        for (name, value) in options {
            gateway = gateway.set(name, value);
        }
        let gateway = gateway.start_ready()?;
        Ok(Self {
            gateway,
            backend,
            _dir: dir,
        })
    }

    fn on_gateway(&self, method: &str, target: &str, headers: &str) -> Result<Answer> {
        let request = format!("{method} {target} HTTP/1.1\r\nHost: gateway\r\n{headers}\r\n");
        client::request(self.gateway.address, &request)
    }

    fn on_dashboard(&self, method: &str, target: &str, headers: &str) -> Result<Answer> {
        let request = format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        client::request(self.gateway.dashboard, &request)
    }
}

#[test]
fn each_route_for_each_kind_of_caller() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    let unknown = "/async-functions/-/elements/01234567-89ab-7fff-bfff-ffffffffffff";
    // On the gateway's port, then on the dashboard's: no token, a viewer, an administrator.
    for (method, target, gateway, dashboard) in [
        ("GET", "/", [200, 200, 200], [200, 200, 200]),
        ("GET", "/index.html", [404, 404, 404], [200, 200, 200]),
        ("GET", "/status-functions", [200, 200, 200], [401, 200, 200]),
        (
            "GET",
            "/status-function/open",
            [200, 200, 200],
            [401, 200, 200],
        ),
        (
            "GET",
            "/status-function/open/history",
            [404, 404, 200],
            [401, 200, 200],
        ),
        // A gateway without a cluster has no logs, and says so.
        (
            "GET",
            "/status-function/open/logs",
            [404, 404, 400],
            [401, 403, 400],
        ),
        ("GET", "/metrics", [200, 200, 200], [401, 200, 200]),
        ("GET", "/jobs/status", [200, 200, 200], [401, 200, 200]),
        (
            "GET",
            "/async-functions/open/queue",
            [404, 404, 200],
            [401, 200, 200],
        ),
        (
            "GET",
            "/async-functions/closed/dead-letters",
            [404, 404, 200],
            [401, 200, 200],
        ),
        ("GET", unknown, [404, 404, 404], [401, 404, 404]),
        (
            "POST",
            "/async-functions/open/pause",
            [404, 404, 204],
            [401, 403, 204],
        ),
        (
            "POST",
            "/wake-function/open",
            [204, 204, 204],
            [401, 403, 204],
        ),
        ("GET", "/function/open/x", [200, 200, 200], [401, 403, 200]),
        (
            "GET",
            "/function/closed/x",
            [404, 404, 404],
            [401, 403, 200],
        ),
        ("GET", "/absent", [404, 404, 404], [401, 404, 404]),
    ] {
        for (at, token) in [NO_TOKEN, VIEWER, ADMIN].into_iter().enumerate() {
            let answers = [
                fixture.on_gateway(method, target, token)?.status,
                fixture
                    .on_dashboard(method, target, &format!("{token}{DASHBOARD}"))?
                    .status,
            ];
            assert_eq!(
                answers,
                [gateway[at], dashboard[at]],
                "{method} {target} {token}"
            );
        }
    }
    Ok(())
}

#[test]
fn links_and_foreign_pages_get_nothing() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    // A proxy may add the token to whatever a browser sends.
    let link = fixture.on_dashboard("GET", "/function/open/page", ADMIN)?;
    assert_eq!(link.status, 403, "{}", link.text());
    let page = fixture.on_dashboard(
        "GET",
        "/jobs/status",
        &format!("Origin: https://evil.example\r\n{ADMIN}{DASHBOARD}"),
    )?;
    assert_eq!(
        (page.status, page.header("access-control-allow-origin")),
        (200, None)
    );
    let preflight = "Origin: https://evil.example\r\nAccess-Control-Request-Method: GET\r\n";
    let preflight = fixture.on_dashboard("OPTIONS", "/jobs/status", preflight)?;
    assert_eq!(
        (
            preflight.status,
            preflight.header("access-control-allow-origin")
        ),
        (401, None)
    );
    assert_eq!(fixture.backend.requests(), []);
    Ok(())
}

#[test]
fn called_functions_get_neither_token_nor_cookies() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    let headers = format!(
        "Cookie: proxy=secret\r\nSlimFaas-Header-Authorization: Basic own\r\n{ADMIN}{DASHBOARD}"
    );
    let answer = fixture.on_dashboard("GET", "/function/closed/x", &headers)?;
    assert_eq!((answer.status, answer.header("set-cookie")), (200, None));
    assert!(
        answer
            .header("content-security-policy")
            .is_some_and(|policy| policy.contains("default-src 'none'"))
    );
    let requests = fixture.backend.requests();
    assert_eq!(requests[0].header("authorization"), Some("Basic own"));
    assert_eq!(
        (
            requests[0].header("cookie"),
            requests[0].header("slimfaas-dashboard")
        ),
        (None, None)
    );
    Ok(())
}

#[test]
fn confined_requests_reach_only_their_function() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    let headers = format!("{ADMIN}SlimFaas-Dashboard: function=open\r\n");
    for (target, status) in [
        ("/function/open/x", 200),
        ("/function/closed/x", 404),
        ("/function/open/..%2fclosed/x", 404),
        ("/async-function/closed/x", 404),
        ("/async-functions/open/pause", 404),
    ] {
        assert_eq!(
            fixture.on_dashboard("POST", target, &headers)?.status,
            status,
            "{target}"
        );
    }
    Ok(())
}

#[test]
fn single_sign_on_needs_no_token() -> Result<()> {
    let fixture = Fixture::start(&[("SlimFaas__Dashboard__Access", "Everyone")])?;
    assert_eq!(
        fixture
            .on_dashboard("POST", "/async-functions/open/pause", DASHBOARD)?
            .status,
        204
    );
    assert_eq!(
        fixture
            .on_dashboard("POST", "/async-functions/open/pause", NO_TOKEN)?
            .status,
        403,
        "a form of another page"
    );
    let viewer = format!("{VIEWER}{DASHBOARD}");
    assert_eq!(
        fixture
            .on_dashboard("POST", "/async-functions/open/pause", &viewer)?
            .status,
        403,
        "the proxy's token determines the role"
    );
    let rebound = format!("GET /jobs/status HTTP/1.1\r\nHost: evil.example\r\n{DASHBOARD}\r\n");
    assert_eq!(
        client::request(fixture.gateway.dashboard, &rebound)?.status,
        403
    );
    Ok(())
}

#[test]
fn page_on_the_gateways_port_shows_and_wakes_public_functions() -> Result<()> {
    let fixture = Fixture::start(&[])?;
    let page = fixture.on_gateway("GET", "/", NO_TOKEN)?;
    assert!(
        page.text().contains("open") && !page.text().contains("closed"),
        "{}",
        page.text()
    );
    let woken = fixture.on_gateway("POST", "/?wake=open", NO_TOKEN)?;
    assert_eq!((woken.status, woken.header("location")), (303, Some("./")));
    assert_eq!(
        fixture
            .on_gateway("POST", "/?wake=closed", NO_TOKEN)?
            .status,
        404
    );
    Ok(())
}

#[test]
fn pages_can_be_switched_off() -> Result<()> {
    let fixture = Fixture::start(&[("SlimFaas__EnableFront", "false")])?;
    assert_eq!(fixture.on_gateway("GET", "/", NO_TOKEN)?.status, 404);
    assert!(
        client::get(fixture.gateway.dashboard, "/").is_err(),
        "nothing listens there"
    );
    Ok(())
}

#[test]
fn local_up_prints_a_link_with_a_token() -> Result<()> {
    let functions =
        "  fun: { command: [\"false\"], annotations: { SlimFaas/Function: \"true\" } }\n";
    let gateway = Gateway::local(functions)?;
    gateway.wait_for_log("/#token=")?;
    let log = gateway.log();
    let link = format!(
        "Dashboard: http://127.0.0.1:{}/#token=",
        gateway.dashboard.port()
    );
    let token = log
        .lines()
        .find_map(|line| line.strip_prefix(&link))
        .expect("a link");
    let request = |token: &str| {
        format!(
            "GET /jobs/status HTTP/1.1\r\nHost: localhost\r\n{DASHBOARD}Authorization: Bearer {token}\r\n\r\n"
        )
    };
    assert_eq!(
        client::request(gateway.dashboard, &request(token))?.status,
        200
    );
    assert_eq!(
        client::request(gateway.dashboard, &request("x"))?.status,
        401
    );
    Ok(())
}
