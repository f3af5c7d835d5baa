//! Host routing, and the prefix route as a reverse proxy: what functions receive, and what clients
//! get back.

use anyhow::Result;
use serde_json::{Value, json};

use super::backend::{Backend, keep, ok};
use super::client::{self, Answer};
use super::gateway::{Fixed, Gateway};

/// Starts a gateway for the domain `apps.example`, whose functions all run at `backend`.
fn start(backend: &Backend, functions: &[(&str, Value)]) -> Result<Gateway> {
    let fixed = Fixed::new().set("SlimFaas__FunctionDomains", "apps.example");
    let mut fixed = fixed.set("SlimFaas__AllowedHosts", "faas.apps.example");
    for (name, annotations) in functions {
        fixed = fixed.function(
            name,
            format!("http://{}/{name}", backend.address),
            annotations,
        );
    }
    fixed.start()
}

/// A function that answers with the host and the target that it received. The target starts with
/// its name.
fn mirror() -> Result<Backend> {
    Backend::start(|request| {
        ok(&format!(
            "{} {}",
            request.header("host").unwrap_or_default(),
            request.target()
        ))
    })
}

/// Sends `line` with `headers`, each of which ends with a line break.
fn send(gateway: &Gateway, line: &str, host: &str, headers: &str) -> Result<Answer> {
    client::request(
        gateway.address,
        &format!("{line} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"),
    )
}

#[test]
fn every_path_of_a_functions_host_is_the_functions() -> Result<()> {
    let backend = mirror()?;
    let gateway = start(
        &backend,
        &[(
            "shop",
            json!({"SlimFaas/Hosts": "www.apps.example,apps.example"}),
        )],
    )?;
    for host in [
        "shop.apps.example",
        "Shop.Apps.Example.:8443",
        "shop.default.apps.example",
        "www.apps.example",
        "apps.example",
    ] {
        for target in [
            "/",
            "/health",
            "/metrics",
            "/function/other/a%20b?c=d",
            "/a/../b",
            "//a",
        ] {
            assert_eq!(
                send(&gateway, &format!("GET {target}"), host, "")?.text(),
                format!("{host} /shop{target}")
            );
        }
    }
    assert_eq!(
        send(&gateway, "PROPFIND /", "shop.apps.example", "")?.status,
        200
    );
    assert!(
        backend
            .requests()
            .iter()
            .all(|request| request.header("x-forwarded-prefix").is_none())
    );
    assert_eq!(
        send(&gateway, "GET /%2e%2e/other", "shop.apps.example", "")?.status,
        404
    );
    assert_eq!(
        send(
            &gateway,
            "GET /health",
            "h",
            "X-Forwarded-Host: shop.apps.example\r\n"
        )?
        .text(),
        "OK"
    );
    Ok(())
}

#[test]
fn a_private_functions_host_looks_like_an_unknown_one() -> Result<()> {
    let backend = mirror()?;
    let private = json!({"SlimFaas/DefaultVisibility": "Private", "SlimFaas/Cors": "Function", "SlimFaas/WaitingPage": "true",
        "SlimFaas/NoWake": "Path:/metrics"});
    let gateway = start(
        &backend,
        &[
            ("vault", private),
            (
                "shop",
                json!({"SlimFaas/PathsStartWithVisibility": "Private:/"}),
            ),
        ],
    )?;
    let preflight = "Origin: https://a.example\r\nAccess-Control-Request-Method: PUT\r\n";
    for (method, headers) in [
        (
            "GET",
            "Accept: text/html\r\nUpgrade-Insecure-Requests: 1\r\n",
        ),
        ("OPTIONS", preflight),
    ] {
        let by_host = |name| {
            send(
                &gateway,
                &format!("{method} /metrics"),
                &format!("{name}.apps.example"),
                headers,
            )
        };
        let by_prefix = |name| {
            send(
                &gateway,
                &format!("{method} /function/{name}/metrics"),
                "h",
                headers,
            )
        };
        assert_eq!(by_host("unknown")?.status, 404);
        for name in ["vault", "shop"] {
            assert_eq!(
                by_host(name)?.without_date(),
                by_host("unknown")?.without_date()
            );
            assert_eq!(
                by_prefix(name)?.without_date(),
                by_prefix("unknown")?.without_date()
            );
        }
    }
    assert!(backend.requests().is_empty());
    Ok(())
}

#[test]
fn a_function_cannot_take_the_host_of_the_gateway_or_of_another_function() -> Result<()> {
    let backend = mirror()?;
    let stolen = "faas.apps.example, shop.apps.example, www.apps.example, slimfaas.default.svc, a.default.svc.apps.example, bank.example, 10.0.0.1, *.apps.example";
    let functions = [
        ("blog", json!({"SlimFaas/Hosts": "www.apps.example"})),
        ("shop", json!({})),
        ("thief", json!({"SlimFaas/Hosts": stolen})),
        ("faas", json!({})),
        ("www", json!({})),
        ("shop.default", json!({})),
    ];
    let gateway = start(&backend, &functions)?;
    for (host, expected) in [
        ("faas.apps.example", "OK"),
        ("slimfaas.default.svc", "OK"),
        ("a.default.svc.apps.example", ""),
        ("bank.example", "OK"),
        ("10.0.0.1", "OK"),
        ("shop.apps.example", "shop.apps.example /shop/health"),
        (
            "shop.default.apps.example",
            "shop.default.apps.example /shop/health",
        ),
        ("www.apps.example", "www.apps.example /blog/health"),
    ] {
        assert_eq!(send(&gateway, "GET /health", host, "")?.text(), expected);
    }
    let status = gateway.get("/status-function/thief")?.text();
    for reason in [
        "faas.apps.example is not routed to this function: it is a name of the gateway",
        "it is the automatic name of default/shop",
        "the older workload default/blog lists it too",
        "bank.example is not routed to this function: it is in no domain of SlimFaas__FunctionDomains",
        r#"found \"10.0.0.1\""#,
        r#"found \"*.apps.example\""#,
    ] {
        assert!(status.contains(reason), "{reason}: {status}");
    }
    Ok(())
}

#[test]
fn rejects_conflicting_and_malformed_hosts() -> Result<()> {
    let backend = mirror()?;
    let gateway = start(&backend, &[("shop", json!({}))])?;
    for (line, host, reason) in [
        ("GET http://shop.apps.example/", "h", "different hosts"),
        (
            "GET http://h/health",
            "shop.apps.example",
            "different hosts",
        ),
        (
            "GET http://user@shop.apps.example/",
            "shop.apps.example",
            "malformed",
        ),
        ("GET shop.apps.example", "shop.apps.example", "no path"),
        ("GET /", "shop.apps.example\r\nHost: h", "more than one"),
        ("GET /", "shop.apps.example, h", "malformed"),
        ("GET /", "shop.apps.example:http", "malformed"),
        ("GET /", "shop..apps.example", "malformed"),
        ("GET /function/shop/", "h/shop.apps.example", "malformed"),
    ] {
        let answer = send(&gateway, line, host, "")?;
        assert!(
            answer.status == 400 && answer.text().contains(reason),
            "{line} {host}: {answer:?}"
        );
    }
    assert!(backend.requests().is_empty());
    let answer = send(
        &gateway,
        "GET http://shop.apps.example:81/",
        "SHOP.apps.example",
        "",
    )?;
    assert_eq!(answer.text(), "shop.apps.example:81 /shop/");
    Ok(())
}

#[test]
fn the_prefix_route_names_its_prefix_and_may_preserve_the_host() -> Result<()> {
    let backend = mirror()?;
    let gateway = start(
        &backend,
        &[
            ("plain", json!({})),
            ("kept", json!({"SlimFaas/PreserveHost": "true"})),
        ],
    )?;
    assert_eq!(
        send(&gateway, "GET /function/plain/a", "h:81", "")?.text(),
        format!("{} /plain/a", backend.address)
    );
    assert_eq!(
        send(&gateway, "GET /function/kept/a", "h:81", "")?.text(),
        "h:81 /kept/a"
    );
    assert_eq!(
        send(
            &gateway,
            "GET /function/kept/a",
            "h:81",
            "X-Forwarded-Prefix: /api\r\n"
        )?
        .text(),
        "h:81 /kept/a"
    );
    let requests = backend.requests();
    let prefixes: Vec<_> = requests
        .iter()
        .filter_map(|request| request.header("x-forwarded-prefix"))
        .collect();
    assert_eq!(
        prefixes,
        ["/function/plain", "/function/kept", "/api/function/kept"]
    );
    Ok(())
}

#[test]
fn queued_requests_and_events_preserve_the_host_too() -> Result<()> {
    let (backend, store) = (mirror()?, slimfaas_tests::process::Scratch::new("store")?);
    let annotations =
        json!({"SlimFaas/PreserveHost": "true", "SlimFaas/SubscribeEvents": "Public:paid"});
    let fixed = Fixed::new().function("f", format!("http://{}", backend.address), &annotations);
    let gateway = fixed
        .set("SlimFaas__Store__Directory", store.path().display())
        .start_ready()?;
    assert_eq!(
        send(&gateway, "POST /async-function/f/", "shop.example", "")?.status,
        202
    );
    assert_eq!(
        send(&gateway, "POST /publish-event/paid/", "shop.example", "")?.status,
        204
    );
    assert!(
        backend
            .wait_for_requests(2)?
            .iter()
            .all(|request| request.header("host") == Some("shop.example"))
    );
    Ok(())
}

#[test]
fn redirects_do_not_name_the_replica() -> Result<()> {
    let backend = Backend::start(|request| {
        let url = format!(
            "http://{}{}/",
            request.header("host").unwrap_or_default(),
            request.target()
        );
        keep(&format!(
            "HTTP/1.1 307 Moved\r\nLocation: {url}\r\nContent-Length: 0\r\n\r\n"
        ))
    })?;
    let gateway = start(
        &backend,
        &[
            ("plain", json!({})),
            ("kept", json!({"SlimFaas/PreserveHost": "true"})),
        ],
    )?;
    for (name, expected) in [
        ("plain", "/function/plain/items/"),
        ("kept", "http://h/function/kept/items/"),
    ] {
        let answer = send(&gateway, &format!("GET /function/{name}/items"), "h", "")?;
        assert_eq!(answer.header("location"), Some(expected));
    }
    Ok(())
}

#[test]
fn only_browsers_are_redirected_to_the_trailing_slash() -> Result<()> {
    let backend = mirror()?;
    let gateway = start(&backend, &[("shop", json!({}))])?;
    let answer = send(
        &gateway,
        "GET /function/shop?a=b",
        "h",
        "Accept: text/html,*/*\r\nUpgrade-Insecure-Requests: 1\r\n",
    )?;
    assert_eq!(
        (answer.status, answer.header("location")),
        (307, Some("/function/shop/?a=b"))
    );
    for (line, headers) in [
        ("GET /function/shop", "Accept: */*\r\n"),
        (
            "GET /function/shop",
            "Accept: text/html\r\nSec-Fetch-Mode: cors\r\n",
        ),
        (
            "GET /function/shop",
            "Accept: text/html, image/gif\r\nUser-Agent: Java/1.8.0\r\n",
        ),
        (
            "GET /function/shop",
            "Accept: text/html;q=0, application/json\r\nUpgrade-Insecure-Requests: 1\r\n",
        ),
        (
            "POST /function/shop",
            "Accept: text/html\r\nUpgrade-Insecure-Requests: 1\r\n",
        ),
        (
            "GET /function/shop/",
            "Accept: text/html\r\nUpgrade-Insecure-Requests: 1\r\n",
        ),
    ] {
        assert_eq!(
            send(&gateway, line, "h", headers)?.status,
            200,
            "{line} {headers}"
        );
    }
    Ok(())
}

#[test]
fn a_function_can_own_its_cors_policy() -> Result<()> {
    let backend = mirror()?;
    let gateway = start(
        &backend,
        &[
            ("open", json!({})),
            ("strict", json!({"SlimFaas/Cors": "Function"})),
        ],
    )?;
    let origin = "Origin: https://a.example\r\n";
    let preflight = format!("{origin}Access-Control-Request-Method: PUT\r\n");
    for (target, host) in [("/function/strict/", "h"), ("/", "open.apps.example")] {
        for (method, headers) in [("GET", origin), ("OPTIONS", &preflight)] {
            let answer = send(&gateway, &format!("{method} {target}"), host, headers)?;
            assert!(
                answer.status == 200 && !answer.head.contains("access-control"),
                "{answer:?}"
            );
        }
    }
    assert_eq!(
        send(&gateway, "OPTIONS /async-function/strict/", "h", &preflight)?.status,
        200
    );
    assert_eq!(
        send(&gateway, "OPTIONS /function/open/", "h", &preflight)?.status,
        204
    );
    for line in ["GET /function/open/", "POST /async-function/open/"] {
        let answer = send(&gateway, line, "h", origin)?;
        let exposed = answer
            .header("access-control-expose-headers")
            .unwrap_or_default();
        assert!(
            ["Retry-After", "Server-Timing", "SlimFaas-Element-Id"]
                .iter()
                .all(|name| exposed.contains(name))
        );
    }
    Ok(())
}
