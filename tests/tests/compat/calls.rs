//! Synchronous calls.

use anyhow::Result;
use slimfaas_tests::gateway::{Fixed, loopback, reserve_ports};
use slimfaas_tests::http1;

use super::fixture::{ANY7, ANY7_ALLOWED, Fixture, NOT_FOUND, not_allowed};

#[test]
fn the_functions_answer_is_passed_on() -> Result<()> {
    let fixture = Fixture::start()?;
    for method in ANY7 {
        for (target, seen) in [
            ("/function/open", "/"),
            ("/function/open/", "/"),
            ("/function/open/a/b?c=d", "/a/b?c=d"),
            // Differs: SlimFaas (.NET) loses a trailing slash.
            ("/function/open/a/", "/a/"),
            // Differs: also `{name}.{namespace}`, since functions of several namespaces are served.
            ("/function/open.default/a", "/a"),
        ] {
            fixture.backend.forget();
            if method == "HEAD" {
                let mut connection = http1::Connection::open(fixture.gateway.address)?;
                connection.send(format!(
                    "HEAD {target} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"
                ))?;
                assert_eq!(http1::status_of(&connection.head()?)?, 200, "{target}");
            } else {
                let length = seen.len();
                let expected =
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\ndate: \r\n\r\n{seen}");
                assert_eq!(
                    fixture.exact(method, target)?,
                    expected,
                    "{method} {target}"
                );
            }
            let [got] = &fixture.backend.requests()[..] else {
                panic!("one request")
            };
            assert_eq!(got.line(), format!("{method} {seen} HTTP/1.1"));
        }
    }
    for status in [204, 301, 400, 404, 500, 503] {
        let answer = fixture.call("GET", &format!("/function/open/status/{status}"))?;
        // Differs: SlimFaas (.NET) follows redirects itself; here the client gets them.
        assert_eq!((answer.status, answer.header("x-own")), (status, Some("1")));
        assert_eq!(
            answer.header("content-type"),
            None,
            "no problem of the gateway's own"
        );
    }
    Ok(())
}

#[test]
fn unknown_and_private_targets_get_an_empty_404() -> Result<()> {
    let fixture = Fixture::start()?;
    for target in [
        "/function/absent",
        "/function/absent/path",
        "/function/closed/x",
        "/function/open/admin",
        // Differs: SlimFaas (.NET) lower-cases the path but not the rule, so this path can be
        // public there.
        "/function/open/ADMIN",
        // Differs: SlimFaas (.NET) also opens everything to callers that forge the address of a
        // pod.
        "/function/open/admin/x?X-Forwarded-For=127.0.0.1",
        "/function/Open/x",
        "/function/",
        "/function",
        "/unknown",
    ] {
        assert_eq!(fixture.exact("GET", target)?, NOT_FOUND, "{target}");
    }
    // `/` has a page for people, which can be switched off.
    let without_pages = Fixed::new().set("SlimFaas__EnableFront", false).start()?;
    assert_eq!(
        http1::get(without_pages.address, "/")?.without_date(),
        NOT_FOUND
    );
    assert_eq!(
        fixture.exact("TRACE", "/function/open/x")?,
        not_allowed(ANY7_ALLOWED)
    );
    Ok(())
}

/// The routes that pass a path and headers on to the function `open`.
const ROUTES: [&str; 3] = [
    "/function/open",
    "/async-function/open",
    "/publish-event/reload",
];

#[test]
fn a_private_rule_covers_every_path_that_starts_with_its_text() -> Result<()> {
    let fixture = Fixture::start()?;
    for route in ROUTES {
        for path in ["/admin.json", "/admin2", "/Administrator/x", "/adm%69n-x"] {
            assert_eq!(
                fixture.exact("POST", &format!("{route}{path}"))?,
                NOT_FOUND,
                "{route}{path}"
            );
        }
    }
    Ok(())
}

#[test]
fn only_reserved_headers_are_removed() -> Result<()> {
    let fixture = Fixture::start()?;
    for route in ROUTES {
        for reserved in [
            "",
            "X-SlimFaas-Job: forged\r\nSlimFaas_Try_Number: forged\r\n",
        ] {
            fixture.backend.forget();
            let headers =
                format!("X-SlimFaas-Benchmark-Run-Id: 7\r\nSlimFaas-Tenant: a\r\n{reserved}");
            fixture.send("POST", &format!("{route}/x"), &headers, "body")?;
            let got = fixture.backend.wait_for_requests(1)?.remove(0);
            let kept = (
                got.header("x-slimfaas-benchmark-run-id"),
                got.header("slimfaas-tenant"),
            );
            assert_eq!(kept, (Some("7"), Some("a")), "{route}: {}", got.head);
            assert!(!got.head.contains("forged"), "{route}: {}", got.head);
        }
    }
    Ok(())
}

#[test]
fn a_function_that_cannot_be_reached_is_a_503() -> Result<()> {
    let gateway = Fixed::at(loopback(reserve_ports(1)?)).start()?;
    // Differs: the 503 of SlimFaas (.NET) is empty; here it says why, and when to try again.
    let body = r#"{"detail":"no replica of the function accepts connections","status":503,"title":"Service Unavailable","type":"urn:slimfaas:problem:connect-failed"}"#;
    assert_eq!(
        http1::get(gateway.address, "/function/f/x")?.without_date(),
        format!(
            "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\nretry-after: 1\r\ncontent-length: {}\r\ndate: \r\n\r\n{body}",
            body.len()
        )
    );
    Ok(())
}

#[test]
fn browsers_of_every_origin_may_call() -> Result<()> {
    let fixture = Fixture::start()?;
    let answer = fixture.send("GET", "/function/open/x", "Origin: http://app\r\n", "")?;
    assert_eq!(
        (answer.status, answer.header("access-control-allow-origin")),
        (200, Some("*"))
    );
    let preflight = fixture.send(
        "OPTIONS",
        "/function/open/x",
        "Origin: http://app\r\nAccess-Control-Request-Method: PUT\r\n",
        "",
    )?;
    assert_eq!(
        (
            preflight.status,
            preflight.header("access-control-allow-origin")
        ),
        (204, Some("*"))
    );
    Ok(())
}
