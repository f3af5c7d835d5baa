//! Function status and the status stream.

use anyhow::Result;
use serde_json::Value;
use slimfaas_tests::http1::Connection;

use super::fixture::{Fixture, NOT_FOUND, TOKEN, not_allowed};

const OPEN: &str = r#"{"NumberReady":1,"NumberRequested":1,"PodType":"Deployment","Visibility":"Public","Name":"open"}"#;
const CLOSED: &str = r#"{"NumberReady":1,"NumberRequested":1,"PodType":"Deployment","Visibility":"Private","Name":"closed"}"#;

fn json(body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 200 OK\r\ncontent-type: application/json; charset=utf-8\r\ncontent-length: {length}\r\ndate: \r\n\r\n{body}"
    )
}

#[test]
fn statuses_have_the_dotnet_fields_in_order() -> Result<()> {
    let fixture = Fixture::start()?;
    assert_eq!(
        fixture.exact("GET", "/status-functions")?,
        json(&format!("[{CLOSED},{OPEN}]"))
    );
    assert_eq!(
        fixture.exact("GET", "/status-functions?level=detailed")?,
        json(&format!("[{CLOSED},{OPEN}]"))
    );
    assert_eq!(fixture.exact("GET", "/status-function/open")?, json(OPEN));
    assert_eq!(
        fixture.exact("GET", "/status-function/closed")?,
        json(CLOSED)
    );
    for target in [
        "/status-function/absent",
        "/status-function/",
        "/status-function/open/x",
    ] {
        assert_eq!(fixture.exact("GET", target)?, NOT_FOUND, "{target}");
    }
    for target in ["/status-functions", "/status-function/open"] {
        assert_eq!(
            fixture.exact("POST", target)?,
            not_allowed("GET, HEAD"),
            "{target}"
        );
    }
    Ok(())
}

/// The state has the fields and types that the dashboard of SlimFaas (.NET) expects.
#[test]
fn stream_begins_with_the_dotnet_state() -> Result<()> {
    let fixture = Fixture::start()?;
    let mut stream = Connection::open(fixture.gateway.address)?;
    stream.send(format!(
        "GET /status-functions-stream HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n"
    ))?;
    let head = stream.head()?;
    for line in [
        "HTTP/1.1 200 OK",
        "content-type: text/event-stream",
        "cache-control: no-cache",
        "x-accel-buffering: no",
    ] {
        assert!(
            head.lines().any(|sent| sent == line),
            "{line} is not in {head}"
        );
    }
    let mut text = String::new();
    while !text.ends_with("}\n\n") {
        text.push_str(std::str::from_utf8(&stream.chunk()?.unwrap_or_default())?);
    }
    let data = text
        .strip_prefix("retry: 1000\n\nevent: state\ndata: ")
        .unwrap_or_else(|| panic!("{text}"));
    let state: Value = serde_json::from_str(data.trim_end())?;
    for list in [
        "Functions",
        "Queues",
        "Jobs",
        "RecentActivity",
        "SlimFaasNodes",
    ] {
        assert!(state[list].is_array(), "{list}: {state}");
    }
    assert_eq!(
        (&state["FrontEnabled"], &state["SlimFaasReplicas"]),
        (&true.into(), &1.into())
    );
    let open = &state["Functions"][1];
    assert_eq!(
        (
            &open["Name"],
            &open["NumberReady"],
            &open["Pods"][0]["Status"]
        ),
        (&"open".into(), &1.into(), &"Running".into())
    );
    assert_eq!(
        open["SubscribeEvents"][1],
        serde_json::json!({ "Name": "secret", "Visibility": 1 })
    );
    assert_eq!(open["Retry"]["DefaultAsync"]["HttpTimeout"], 50);
    Ok(())
}
