//! Queue administration below `/async-functions`. SlimFaas (.NET) does not have these routes, but
//! their clients need the same stability.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::wait::eventually;

use super::fixture::{Fixture, LIMIT, NOT_FOUND, not_allowed};

const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\ndate: \r\n\r\n";

fn value(fixture: &Fixture, method: &str, target: &str) -> Result<Value> {
    let answer = fixture.administer(method, target)?;
    assert_eq!(
        (answer.status, answer.header("content-type")),
        (200, Some("application/json; charset=utf-8")),
        "{target}"
    );
    Ok(serde_json::from_slice(&answer.body)?)
}

/// Creates a dead letter and returns its id.
fn dead(fixture: &Fixture) -> Result<String> {
    let id = fixture.enqueue("/async-function/open/status/500")?;
    eventually("a dead letter", LIMIT, || {
        let found =
            fixture.administer("GET", &format!("/async-functions/open/dead-letters/{id}"))?;
        Ok((found.status == 200).then_some(()))
    })?;
    Ok(id)
}

#[test]
fn reports_depths_and_queued_requests() -> Result<()> {
    let fixture = Fixture::start()?;
    let id = dead(&fixture)?;
    let mut depths = value(&fixture, "GET", "/async-functions/open/queue")?;
    for (name, expected) in [
        ("Name", json!("open")),
        ("Namespace", json!("default")),
        ("Ready", json!(0)),
        ("AwaitingRoom", json!(0)),
        ("Running", json!(0)),
        ("Accepted", json!(0)),
        ("Waiting", json!(0)),
        ("Postponed", json!(0)),
        ("Delayed", json!(0)),
        ("Blocked", json!(0)),
        ("IdempotencyKeys", json!(0)),
        ("Results", json!(0)),
        ("Dead", json!(1)),
        ("Bytes", json!(0)),
        ("Slots", json!(10)),
        ("Paused", json!(false)),
        ("OldestReadySeconds", json!(null)),
    ] {
        assert_eq!(depths[name].take(), expected, "{name}");
    }
    assert!(depths["DeadBytes"].take().as_u64() > Some(0));
    let known = depths.as_object().map_or(0, serde_json::Map::len);
    assert_eq!(
        known, 18,
        "a further field belongs into this test: {depths}"
    );
    let queued = value(
        &fixture,
        "GET",
        &format!("/async-functions/open/elements/{id}"),
    )?;
    assert_eq!(
        (&queued["Id"], &queued["State"], &queued["Tries"]),
        (&json!(id), &json!("Dead"), &json!(1))
    );
    let attempt = &queued["Attempts"][0];
    assert_eq!(
        (&attempt["TryNumber"], &attempt["Status"]),
        (&json!(1), &json!(500))
    );
    let page = value(&fixture, "GET", "/async-functions/open/dead-letters")?;
    assert_eq!(
        (&page["DeadLetters"][0]["Id"], &page["Next"]),
        (&json!(id), &json!(null))
    );
    let one = value(
        &fixture,
        "GET",
        &format!("/async-functions/open/dead-letters/{id}"),
    )?;
    assert_eq!(
        (&one["Request"]["Method"], &one["Request"]["PathAndQuery"]),
        (&json!("POST"), &json!("/status/500"))
    );
    Ok(())
}

#[test]
fn replays_deletes_pauses_and_resumes() -> Result<()> {
    let fixture = Fixture::start()?;
    let change = |method: &str, target: &str| {
        Ok::<_, anyhow::Error>(fixture.administer(method, target)?.without_date())
    };
    let id = dead(&fixture)?;
    assert_eq!(
        change(
            "POST",
            &format!("/async-functions/open/dead-letters/{id}/replay")
        )?,
        NO_CONTENT
    );
    eventually("it is dead again", LIMIT, || {
        let found =
            fixture.administer("GET", &format!("/async-functions/open/dead-letters/{id}"))?;
        Ok((found.status == 200).then_some(()))
    })?;
    assert_eq!(
        change(
            "DELETE",
            &format!("/async-functions/open/dead-letters/{id}")
        )?,
        NO_CONTENT
    );
    assert_eq!(
        change(
            "DELETE",
            &format!("/async-functions/open/dead-letters/{id}")
        )?,
        NOT_FOUND
    );
    assert_eq!(
        value(&fixture, "DELETE", "/async-functions/open/queue")?,
        json!({"Changed": 0})
    );
    let _again = dead(&fixture)?;
    assert_eq!(
        value(&fixture, "DELETE", "/async-functions/open/dead-letters")?,
        json!({"Changed": 1})
    );
    assert_eq!(
        value(
            &fixture,
            "POST",
            "/async-functions/open/dead-letters/replay"
        )?,
        json!({"Changed": 0})
    );
    for (action, paused) in [("pause", true), ("resume", false)] {
        assert_eq!(
            change("POST", &format!("/async-functions/open/{action}"))?,
            NO_CONTENT
        );
        assert_eq!(
            value(&fixture, "GET", "/async-functions/open/queue")?["Paused"],
            json!(paused)
        );
    }
    Ok(())
}

#[test]
fn unauthorized_callers_get_404() -> Result<()> {
    let fixture = Fixture::start()?;
    for (method, target) in [
        ("GET", "/async-functions/open/queue"),
        ("DELETE", "/async-functions/open/queue"),
        ("GET", "/async-functions/open/dead-letters"),
        ("DELETE", "/async-functions/open/dead-letters"),
        ("POST", "/async-functions/open/pause"),
        ("GET", "/async-functions/absent/queue"),
        ("GET", "/async-functions/open/unknown"),
        ("GET", "/async-functions"),
    ] {
        assert_eq!(fixture.exact(method, target)?, NOT_FOUND, "{target}");
    }
    assert_eq!(
        fixture
            .administer("GET", "/async-functions/absent/queue")?
            .without_date(),
        NOT_FOUND
    );
    assert_eq!(
        fixture.exact("POST", "/async-functions/open/queue")?,
        not_allowed("GET, HEAD, DELETE")
    );
    assert_eq!(
        fixture.exact("GET", "/async-functions/open/pause")?,
        not_allowed("POST")
    );
    Ok(())
}
