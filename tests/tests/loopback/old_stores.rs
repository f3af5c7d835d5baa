//! Stores that earlier versions have written are opened, and everything in them is read.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::require::skip_or_fail;

use super::client::{self, eventually};
use super::gateway::Gateway;

const TOKEN: &str = "a-token-of-the-tests-that-everybody-may-know";

const LIMIT: Duration = Duration::from_secs(60);

fn ask(gateway: &Gateway, method: &str, path: &str) -> Result<Value> {
    let head = format!("{method} {path} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n");
    let answer = client::request(gateway.address, &head)?;
    assert!((200..300).contains(&answer.status), "{path}: {}{}", answer.head, answer.text());
    if answer.body.is_empty() { Ok(Value::Null) } else { Ok(serde_json::from_slice(&answer.body)?) }
}

/// The script `make.sh` in the fixture's directory documents the store's contents.
#[test]
fn reads_everything_that_format_2_holds() -> Result<()> {
    if let Some(tool) = ["tar", "gzip"].into_iter().find(|tool| Command::new(tool).arg("--help").output().is_err()) {
        skip_or_fail("loopback", "reads_everything_that_format_2_holds", format!("{tool} is not installed"));
        return Ok(());
    }
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/store-format-2");
    let dir = Scratch::new("old-store")?;
    let mut unpack = Command::new("tar");
    unpack.args(["--extract", "--gzip", "--file"]).arg(fixture.join("store.tar.gz"));
    let (unpacked, output) = run("tar", unpack.arg("--directory").arg(dir.path()), LIMIT, dir.path())?;
    assert!(unpacked, "{output}");
    let token = dir.path().join("token");
    std::fs::write(&token, TOKEN)?;
    let manifest = std::fs::read_to_string(fixture.join("slimfaas.local.yaml"))?;
    let store = dir.path().join("store").display().to_string();
    let environment =
        [("SlimFaas__Store__Directory", store.as_str()), ("SlimFaas__AdminTokenFile", &token.display().to_string())];
    let gateway = Gateway::local_manifest(&manifest, &environment)?;

    let paused = ask(&gateway, "GET", "/async-functions/paused/queue")?;
    assert_eq!((&paused["Ready"], &paused["Paused"]), (&json!(3), &json!(true)), "{paused}");

    let page = ask(&gateway, "GET", "/async-functions/works/dead-letters")?;
    let mut bodies = Vec::new();
    for letter in page["DeadLetters"].as_array().context("dead letters")? {
        let id = letter["Id"].as_str().context("an id")?;
        bodies.push(
            ask(&gateway, "GET", &format!("/async-functions/works/dead-letters/{id}"))?["Request"]["Body"].take(),
        );
    }
    assert_eq!(bodies, [json!("first dead"), json!("second dead")]);

    let runs = ask(&gateway, "GET", "/job/report")?;
    let succeeded = runs.as_array().context("runs")?.iter().filter(|run| run["Status"] == "Succeeded").count();
    // Their schedules may have fired since.
    assert!(succeeded >= 2, "{runs}");
    assert_eq!(ask(&gateway, "GET", "/job/waiting")?[0]["Status"], "Queued");
    let schedules = ask(&gateway, "GET", "/job-schedules/report")?;
    assert_eq!((&schedules[0]["Schedule"], &schedules[0]["Args"]), (&json!("0 0 29 2 *"), &json!(["asked"])));

    // Delivery reads the bodies; one is a body file, which is verified before it is sent.
    ask(&gateway, "POST", "/async-functions/paused/resume")?;
    gateway.wait_for_metric("slimfaas_async_attempts_total", &["outcome=\"2xx\""], 3)?;
    eventually("an empty queue", LIMIT, || {
        Ok((ask(&gateway, "GET", "/async-functions/paused/queue")?["Ready"] == 0).then_some(()))
    })
}
