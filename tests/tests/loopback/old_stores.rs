//! Stores that earlier versions have written are read completely or refused, and never overwritten.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::Fixed;
use slimfaas_tests::http1;
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;

use super::client;
use super::gateway::Gateway;

const TOKEN: &str = "a-token-of-the-tests-that-everybody-may-know";

const LIMIT: Duration = Duration::from_secs(60);

fn ask(gateway: &Gateway, method: &str, path: &str) -> Result<Value> {
    let head =
        format!("{method} {path} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n\r\n");
    let answer = client::request(gateway.address, &head)?;
    assert!(
        (200..300).contains(&answer.status),
        "{path}: {}{}",
        answer.head,
        answer.text()
    );
    if answer.body.is_empty() {
        Ok(Value::Null)
    } else {
        Ok(serde_json::from_slice(&answer.body)?)
    }
}

/// Unpacks a fixture into `store` in a new directory. Returns `None` if the test is
/// skipped.
fn unpack(name: &str, test: &str) -> Result<Option<Scratch>> {
    if let Some(tool) = ["tar", "gzip"]
        .into_iter()
        .find(|tool| Command::new(tool).arg("--help").output().is_err())
    {
        skip_or_fail("loopback", test, format!("{tool} is not installed"));
        return Ok(None);
    }
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/{name}/store.tar.gz"));
    let scratch = Scratch::new("old-store")?;
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--file"])
        .arg(fixture)
        .arg("--directory")
        .arg(scratch.path());
    let (unpacked, output) = run("tar", &mut tar, LIMIT, scratch.path())?;
    assert!(unpacked, "{output}");
    Ok(Some(scratch))
}

/// Files of the unsupported store. `store.redb` is not among them: it is opened to read its format,
/// and redb then rewrites its header.
const FILES: [&str; 2] = ["log.redb", "bodies/01a2ab6c-9c4d-71a9-ac5c-c8c40d7f0834"];

#[test]
fn refuses_another_format_and_keeps_its_files() -> Result<()> {
    let Some(scratch) = unpack(
        "store-unsupported",
        "refuses_another_format_and_keeps_its_files",
    )?
    else {
        return Ok(());
    };
    let backend = Backend::start(|_| ok("served"))?;
    let dir = scratch.path().join("store");
    let contents = || {
        FILES
            .iter()
            .map(|file| std::fs::read(dir.join(file)))
            .collect::<Result<Vec<_>, _>>()
    };
    let before = contents()?;

    let mut gateway = Fixed::at(backend.address)
        .set("SlimFaas__Store__Directory", dir.display())
        .start()?;
    gateway.wait_for_store_problem("other_version", 200)?;
    gateway.wait_for_log("have a format that this release cannot read")?;
    gateway.wait_for_log("slimfaas store reset")?;
    assert_eq!(gateway.get("/function/f/hello")?.text(), "served");
    assert_eq!(
        http1::post(gateway.address, "/async-function/f/hello", b"x")?.status,
        503
    );
    assert!(gateway.terminate()?.success(), "{}", gateway.log());
    assert!(contents()? == before, "a file was changed");

    // Without the log, only a state that was left as it is can be refused again.
    std::fs::remove_file(dir.join("log.redb"))?;
    let restarted = Fixed::at(backend.address)
        .set("SlimFaas__Store__Directory", dir.display())
        .start()?;
    restarted.wait_for_store_problem("other_version", 200)
}

/// The script `make.sh` in the fixture's directory documents the store's contents.
#[test]
fn reads_everything_that_format_10_holds() -> Result<()> {
    let Some(dir) = unpack("store-format-10", "reads_everything_that_format_10_holds")? else {
        return Ok(());
    };
    let token = dir.path().join("token");
    std::fs::write(&token, TOKEN)?;
    let manifest = include_str!("../../fixtures/store-format-10/slimfaas.local.yaml");
    let store = dir.path().join("store").display().to_string();
    let environment = [
        ("SlimFaas__Store__Directory", store.as_str()),
        ("SlimFaas__AdminTokenFile", &token.display().to_string()),
    ];
    let gateway = Gateway::local_manifest(manifest, &environment)?;

    let paused = ask(&gateway, "GET", "/async-functions/paused/queue")?;
    assert_eq!(
        (&paused["Ready"], &paused["Paused"]),
        (&json!(3), &json!(true)),
        "{paused}"
    );

    let page = ask(&gateway, "GET", "/async-functions/works/dead-letters")?;
    let mut bodies = Vec::new();
    for letter in page["DeadLetters"].as_array().context("dead letters")? {
        let id = letter["Id"].as_str().context("an id")?;
        bodies.push(
            ask(
                &gateway,
                "GET",
                &format!("/async-functions/works/dead-letters/{id}"),
            )?["Request"]["Body"]
                .take(),
        );
    }
    assert_eq!(bodies, [json!("first dead"), json!("second dead")]);

    let runs = ask(&gateway, "GET", "/job/report")?;
    let succeeded = runs
        .as_array()
        .context("runs")?
        .iter()
        .filter(|run| run["Status"] == "Succeeded")
        .count();
    // Their schedules may have fired since.
    assert!(succeeded >= 2, "{runs}");
    assert_eq!(ask(&gateway, "GET", "/job/waiting")?[0]["Status"], "Queued");
    let schedules = ask(&gateway, "GET", "/job-schedules/report")?;
    assert_eq!(
        (&schedules[0]["Schedule"], &schedules[0]["Args"]),
        (&json!("0 0 29 2 *"), &json!(["asked"]))
    );

    // Delivery reads the bodies; one is a body file, which is verified before it is sent.
    ask(&gateway, "POST", "/async-functions/paused/resume")?;
    gateway.wait_for_metric("slimfaas_async_attempts_total", &["outcome=\"2xx\""], 3)?;
    eventually("an empty queue", LIMIT, || {
        Ok((ask(&gateway, "GET", "/async-functions/paused/queue")?["Ready"] == 0).then_some(()))
    })
}
