//! Events: `/publish-event`, and `/events`, which SlimFaas (.NET) does not have.

use anyhow::Result;
use serde_json::{Value, json};

use super::fixture::{ANY7, ANY7_ALLOWED, Fixture, NOT_FOUND, not_allowed};

// Differs: a header says that a broadcast is not durable.
const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\nslimfaas-durable: false\r\ndate: \r\n\r\n";
const CLOUD_EVENT: &str =
    "ce-specversion: 1.0\r\nce-id: 1\r\nce-source: /compat\r\nce-type: reload\r\n";

#[test]
fn publishing_is_a_204() -> Result<()> {
    let fixture = Fixture::start()?;
    for method in ANY7 {
        for (target, seen) in [
            ("/publish-event/reload", "/"),
            ("/publish-event/reload/a/b?c=d", "/a/b?c=d"),
            // Differs: SlimFaas (.NET) loses a trailing slash.
            ("/publish-event/reload/a/", "/a/"),
        ] {
            fixture.backend.forget();
            let answer =
                fixture.send(method, target, "X-One: 1\r\nAccept: text/html\r\n", "body")?;
            assert_eq!(answer.without_date(), NO_CONTENT, "{method} {target}");
            let [got] = &fixture.backend.requests()[..] else {
                panic!("one delivery")
            };
            assert_eq!(got.line(), format!("{method} {seen} HTTP/1.1"));
            // Differs: SlimFaas (.NET) drops bodies of GET and the like, and many headers.
            assert_eq!(
                (&*got.body, got.header("x-one"), got.header("accept")),
                (&b"body"[..], Some("1"), Some("text/html"))
            );
        }
    }
    // 204 too when no delivery succeeded.
    assert_eq!(
        fixture.exact("POST", "/publish-event/reload/status/500")?,
        NO_CONTENT
    );
    assert_eq!(
        fixture.exact("TRACE", "/publish-event/reload")?,
        not_allowed(ANY7_ALLOWED)
    );
    Ok(())
}

#[test]
fn without_a_subscriber_for_this_caller_it_is_a_404() -> Result<()> {
    let fixture = Fixture::start()?;
    for target in [
        "/publish-event/unknown",
        "/publish-event/secret",
        "/publish-event/Reload",
        // Differs: publishers choose the path, and a path that its owner has closed is closed to
        // them too.
        "/publish-event/reload/admin",
        "/publish-event/",
        "/publish-event",
    ] {
        assert_eq!(fixture.exact("POST", target)?, NOT_FOUND, "{target}");
    }
    // Differs: SlimFaas (.NET) trusts this header.
    assert_eq!(
        fixture
            .send(
                "POST",
                "/publish-event/secret",
                "X-Forwarded-For: 127.0.0.1\r\n",
                ""
            )?
            .without_date(),
        NOT_FOUND
    );
    Ok(())
}

/// Differs: SlimFaas (.NET) only logs the outcome of deliveries.
#[test]
fn returns_delivery_outcomes_on_request() -> Result<()> {
    let fixture = Fixture::start()?;
    for (path, outcome, status) in [
        ("", "delivered", 200),
        ("/status/404", "refused", 404),
        ("/status/503", "refused", 503),
    ] {
        let target = format!("/publish-event/reload{path}");
        let answer = fixture.send("POST", &target, "Prefer: return=representation\r\n", "x")?;
        assert_eq!(
            (answer.status, answer.header("content-type")),
            (200, Some("application/json; charset=utf-8"))
        );
        assert_eq!(
            answer.header("preference-applied"),
            Some("return=representation")
        );
        let mut report: Value = serde_json::from_slice(&answer.body)?;
        assert!(report["Deliveries"][0]["Milliseconds"].take().as_f64() > Some(0.0));
        let mut delivery = json!({
            "Function": "open", "Namespace": "default", "Outcome": outcome, "Status": status, "Attempts": 1,
            "Milliseconds": null,
        });
        if status == 503 {
            delivery["Transient"] = json!(true);
        }
        assert_eq!(
            report,
            json!({"Event": "reload", "Complete": true, "Deliveries": [delivery]})
        );
    }
    let answer = fixture.send(
        "POST",
        "/publish-event/reload",
        "Prefer: respond-async\r\n",
        "x",
    )?;
    assert_eq!(
        answer.without_date(),
        "HTTP/1.1 202 Accepted\r\nslimfaas-durable: false\r\ncontent-length: 0\r\ndate: \r\n\r\n"
    );
    Ok(())
}

#[test]
fn cloud_events_are_published_by_their_type() -> Result<()> {
    let fixture = Fixture::start()?;
    assert_eq!(
        fixture
            .send("POST", "/events", CLOUD_EVENT, "data")?
            .without_date(),
        NO_CONTENT
    );
    let [got] = &fixture.backend.requests()[..] else {
        panic!("one delivery")
    };
    assert_eq!(
        (got.line(), got.header("ce-type"), &*got.body),
        ("POST / HTTP/1.1", Some("reload"), &b"data"[..])
    );
    let other = CLOUD_EVENT.replace("reload", "secret");
    assert_eq!(
        fixture.send("POST", "/events", &other, "")?.without_date(),
        NOT_FOUND
    );
    for method in ["GET", "PUT", "DELETE"] {
        assert_eq!(
            fixture.exact(method, "/events")?,
            not_allowed("POST"),
            "{method}"
        );
    }
    let missing = CLOUD_EVENT.replace("ce-id: 1\r\n", "");
    let body = r#"{"detail":"the attribute id is missing","status":400,"title":"Bad Request","type":"urn:slimfaas:problem:invalid-event"}"#;
    for target in ["/events", "/publish-event/reload"] {
        assert_eq!(
            fixture.send("POST", target, &missing, "")?.without_date(),
            format!(
                "HTTP/1.1 400 Bad Request\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\ndate: \r\n\r\n{body}",
                body.len()
            )
        );
    }
    Ok(())
}
