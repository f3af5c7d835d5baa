//! Dead letters below `/data/dead-letters`.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::wait::eventually;

use super::fixture::{Fixture, LIMIT, NOT_FOUND, TOKEN};

const OPEN: &str = "/data/dead-letters/open";

fn read(fixture: &Fixture, target: &str) -> Result<Value> {
    let answer = fixture.administer("GET", target)?;
    ensure!(answer.status == 200, "{target}: {}", answer.without_date());
    Ok(serde_json::from_slice(&answer.body)?)
}

/// Queues a call that fails with `status`, and returns the path of its dead letter and the dead
/// letter.
fn fail(fixture: &Fixture, status: u16, body: &str) -> Result<(String, Value)> {
    let headers = "Content-Type: text/html\r\nAuthorization: Bearer secret\r\n";
    let answer = fixture.send(
        "POST",
        &format!("/async-function/open/status/{status}"),
        headers,
        body,
    )?;
    let path = format!(
        "{OPEN}/messages/{}",
        answer.header("slimfaas-element-id").context("an id")?
    );
    let message = eventually("a dead letter", LIMIT, || Ok(read(fixture, &path).ok()))?;
    Ok((path, message))
}

#[test]
fn lists_filters_and_pages() -> Result<()> {
    let fixture = Fixture::start()?;
    let ((_, first), (_, second)) = (fail(&fixture, 422, "one")?, fail(&fixture, 504, "two")?);
    for (field, expected) in [
        ("/Function", json!("open")),
        ("/FailureReason", json!("NonRetryableResponse")),
        ("/LastHttpStatus", json!(422)),
        ("/Request/Path", json!("/status/422")),
        ("/Request/ContentType", json!("text/html")),
        ("/Request/BodyLength", json!(3)),
    ] {
        assert_eq!(first.pointer(field), Some(&expected), "{field}: {first}");
    }
    // Differs: credentials are hidden.
    let headers = first["Request"]["Headers"].as_array().context("headers")?;
    assert!(
        headers.contains(&json!({"Key": "authorization", "Values": ["(hidden)"]})),
        "{first}"
    );

    let page = read(&fixture, &format!("{OPEN}/messages?limit=1"))?;
    assert_eq!(
        (
            &page["Items"][0]["Id"],
            &page["Items"][0]["Request"]["Headers"]
        ),
        (&first["Id"], &Value::Null)
    );
    let next = format!("after={}", page["NextCursor"].as_str().context("a cursor")?);
    // The reason shows that 504 is retried by default.
    for query in [
        next.as_str(),
        "httpStatus=504&limit=1",
        "reason=RetriesExhausted",
    ] {
        let page = read(&fixture, &format!("{OPEN}/messages?{query}"))?;
        assert_eq!(
            (&page["Items"][0]["Id"], &page["NextCursor"]),
            (&second["Id"], &Value::Null),
            "{query}"
        );
    }
    assert_eq!(
        fixture
            .administer("GET", &format!("{OPEN}/messages?limit=501"))?
            .status,
        400
    );

    let summary = read(&fixture, OPEN)?;
    assert_eq!(
        (&summary["OldestFailedAt"], &summary["NewestFailedAt"]),
        (&first["FailedAt"], &second["FailedAt"])
    );
    assert_eq!(
        read(&fixture, "/data/dead-letters?limit=1")?["NextCursor"],
        "open"
    );
    for query in ["after=open", "prefix=op"] {
        assert_eq!(
            read(&fixture, &format!("/data/dead-letters?{query}"))?["Items"][0]["Count"],
            2,
            "{query}"
        );
    }
    let metrics = fixture
        .administer("GET", "/data/dead-letters/-/metrics")?
        .text();
    assert!(
        metrics.contains("slimfaas_dead_letters{function=\"open\"} 2\n"),
        "{metrics}"
    );
    Ok(())
}

#[test]
fn downloads_requeues_and_deletes() -> Result<()> {
    let fixture = Fixture::start()?;
    // The second body is stored as a file.
    for body in ["<script>".to_owned(), "0123456789".repeat(40_000)] {
        let (path, message) = fail(&fixture, 422, &body)?;
        let download = fixture.administer("GET", &format!("{path}/body"))?;
        assert_eq!(
            (download.status, download.header("content-disposition")),
            (200, Some("attachment"))
        );
        assert!(
            download.body == body.as_bytes(),
            "{} of {} bytes",
            download.body.len(),
            body.len()
        );

        fixture.backend.forget();
        let requeued = fixture.administer("POST", &format!("{path}/requeue"))?;
        // Differs: SlimFaas (.NET) gives the request a new id.
        let id = &message["Id"];
        let receipt = json!({"DeadLetterId": id, "OriginalElementId": id, "ElementId": id, "Function": "open"});
        assert_eq!(
            (
                requeued.status,
                serde_json::from_slice::<Value>(&requeued.body)?
            ),
            (202, receipt)
        );
        fixture.backend.wait_for_requests(1)?;

        eventually("it is dead again", LIMIT, || Ok(read(&fixture, &path).ok()))?;
        assert_eq!(fixture.administer("DELETE", &path)?.status, 204);
        assert_eq!(fixture.administer("DELETE", &path)?.status, 404);
    }
    Ok(())
}

#[test]
fn outsiders_and_other_origins_cannot_read_dead_letters_or_samples() -> Result<()> {
    let fixture = Fixture::start()?;
    let (path, _) = fail(&fixture, 422, "secret")?;
    let (body, requeue) = (format!("{path}/body"), format!("{path}/requeue"));
    assert_eq!(
        fixture
            .administer("GET", &body.replace("open", "closed"))?
            .status,
        404,
        "another function's id"
    );
    for (method, target) in [
        ("DELETE", path.as_str()),
        ("POST", requeue.as_str()),
        ("POST", "/debug/promql/eval"),
    ] {
        assert_eq!(fixture.exact(method, target)?, NOT_FOUND, "{target}");
    }
    let from_page = format!("Authorization: Bearer {TOKEN}\r\nOrigin: http://app\r\n");
    // Differs: the debug routes of SlimFaas (.NET) are public.
    for target in [
        "/data/dead-letters",
        "/data/dead-letters/-/metrics",
        OPEN,
        &path,
        &body,
        "/debug/store",
    ] {
        assert_eq!(fixture.exact("GET", target)?, NOT_FOUND, "{target}");
        let answer = fixture.send("GET", target, &from_page, "")?;
        assert_eq!(
            (answer.status, answer.header("access-control-allow-origin")),
            (200, None),
            "{target}"
        );
    }
    Ok(())
}
