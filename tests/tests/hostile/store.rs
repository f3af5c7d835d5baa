//! Store files that are corrupt, missing or locked: no data is lost silently, and synchronous calls are still served.

use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::{Fixed, Gateway, claim_ports};
use slimfaas_tests::http1::{self, eventually};
use slimfaas_tests::process::Scratch;

const LIMIT: Duration = Duration::from_secs(30);

const BODY: &str = "a queued request that must not be lost";

/// Starts a gateway whose failed queued requests wait a day for their next attempt.
fn gateway(backend: &Backend, dir: &Path) -> Result<Gateway> {
    let calls = json!({"DefaultAsync": {"HttpTimeout": 5, "TimeoutRetries": [86400], "HttpStatusRetries": [500]}});
    Fixed::new()
        .function("f", format!("http://{}", backend.address), &json!({"SlimFaas/Configuration": calls.to_string()}))
        .set("SlimFaas__Store__Directory", dir.display())
        .start()
}

fn failing() -> Result<Backend> {
    Backend::start(|request| match request.target() {
        "/fails" => slimfaas_tests::backend::keep("HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n"),
        _ => ok("served"),
    })
}

fn enqueue(gateway: &Gateway, body: &[u8]) -> Result<u16> {
    Ok(http1::post(gateway.address, "/async-function/f/fails", body)?.status)
}

fn wait_for_retries(gateway: &Gateway, count: u64) -> Result<()> {
    eventually("queued requests that wait for a retry", LIMIT, || {
        Ok((gateway.metric("slimfaas_function_queue_retry_pending_items", &[])? == count).then_some(()))
    })
}

/// Checks that functions are served and that requests which need the store are rejected.
fn check_impaired(gateway: &Gateway) -> Result<()> {
    let answer = gateway.get("/function/f/hello")?;
    assert_eq!((answer.status, answer.text()), (200, "served".to_owned()));
    assert_eq!(enqueue(gateway, b"more")?, 503);
    let ready = gateway.get("/ready")?;
    assert_eq!(ready.status, 200, "functions get their traffic");
    assert!(ready.text().contains("the store is corrupt"), "{}", ready.text());
    assert_eq!(gateway.metric("slimfaas_store_damaged", &[])?, 1);
    Ok(())
}

#[test]
fn a_missing_store_file_is_reported_and_not_recreated() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    for missing in ["store.redb", "store.log"] {
        let first = gateway(&backend, &dir)?;
        if missing == "store.redb" {
            assert_eq!(enqueue(&first, BODY.as_bytes())?, 202);
        }
        wait_for_retries(&first, 1)?;
        drop(first);
        let (file, aside) = (dir.join(missing), scratch.path().join("aside"));
        std::fs::rename(&file, &aside)?;
        let without = gateway(&backend, &dir)?;
        check_impaired(&without)?;
        let log = without.log();
        let expected = format!("{} is missing", file.display());
        assert_eq!(log.matches(&expected).count(), 1, "{log}");
        drop(without);
        assert!(!file.exists(), "the missing file was recreated");
        std::fs::rename(&aside, &file)?;
    }
    wait_for_retries(&gateway(&backend, &dir)?, 1)
}

/// Returns the files that the log advises to move away.
fn to_move(log: &str) -> Result<Vec<PathBuf>> {
    let advice = log.split_once("to start with an empty store, move away ").context("no advice")?.1;
    let files = advice.split_once(". Then restart").context("no end of the advice")?.0;
    Ok(files.split(" and ").map(PathBuf::from).collect())
}

#[test]
fn the_advice_for_a_corrupt_store_works_to_the_letter() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    let first = gateway(&backend, &dir)?;
    assert_eq!(enqueue(&first, BODY.as_bytes())?, 202);
    wait_for_retries(&first, 1)?;
    drop(first);
    let log = corruption(&dir)?;
    let corrupt = gateway(&backend, &dir)?;
    check_impaired(&corrupt)?;
    let output = corrupt.log();
    assert!(output.contains(&format!("{} is corrupt", log.display())), "{output}");
    drop(corrupt);
    let files = to_move(&output)?;
    for (number, file) in files.iter().enumerate() {
        std::fs::rename(file, scratch.path().join(format!("moved-{number}")))?;
    }
    let empty = gateway(&backend, &dir)?;
    eventually("asynchronous calls are stored again", LIMIT, || Ok((enqueue(&empty, b"new")? == 202).then_some(())))
}

/// Flips a bit of the queued request.
fn corruption(dir: &Path) -> Result<PathBuf> {
    let log = dir.join("store.log");
    let bytes = std::fs::read(&log)?;
    let at =
        bytes.windows(BODY.len()).position(|window| window == BODY.as_bytes()).context("the body is in the log")?;
    std::fs::OpenOptions::new().write(true).open(&log)?.write_all_at(&[bytes[at] ^ 1], at as u64)?;
    Ok(log)
}

/// A single gateway on Kubernetes has a peer port too, and may get peers at any time.
#[test]
fn a_corrupt_store_does_not_stop_a_gateway_that_waits_for_peers() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let (dir, key) = (scratch.path().join("store"), scratch.path().join("key"));
    std::fs::write(&key, "a peer key for tests, which is not a secret\n")?;
    let port = claim_ports(1)?;
    let start = || {
        Fixed::at(backend.address)
            .set("SlimFaas__Store__Directory", dir.display())
            .set("SlimFaas__Hostname", "node-0")
            .set("SlimFaas__Peer__KeyFile", key.display())
            .set("SlimFaas__Peer__Port", port)
            .set("SlimFaas__Peer__Nodes", format!("node-0=127.0.0.1:{port}"))
            .start()
    };
    let ready = |gateway: &Gateway| {
        eventually("ready", LIMIT, || Ok(Some(gateway.get("/ready")?).filter(|answer| answer.status == 200)))
    };
    let first = start()?;
    ready(&first)?;
    assert_eq!(enqueue(&first, BODY.as_bytes())?, 202);
    // Corruption in the last write looks like an interrupted write, so two more follow.
    assert_eq!((enqueue(&first, b"x")?, enqueue(&first, b"x")?), (202, 202));
    drop(first);
    corruption(&dir)?;
    let corrupt = start()?;
    assert!(ready(&corrupt)?.text().contains("the store is corrupt"));
    assert_eq!(corrupt.get("/function/f/hello")?.text(), "served");
    Ok(())
}

#[test]
fn a_second_gateway_with_the_same_store_says_so_once() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    let first = gateway(&backend, &dir)?;
    // The gateway listens shortly before it opens its store.
    assert_eq!(enqueue(&first, b"x")?, 202);
    let expected = "is already open in another process";
    let output = match gateway(&backend, &dir) {
        Err(error) => format!("{error:#}"),
        Ok(second) => eventually("its end", LIMIT, || {
            let output = second.log();
            Ok(output.contains("slimfaas: cannot start").then_some(output))
        })?,
    };
    assert_eq!(output.matches(expected).count(), 1, "{output}");
    Ok(())
}

/// Collects the files and directories that other users may read or change.
fn open_to_others(dir: &Path, found: &mut Vec<String>) -> Result<()> {
    let mode = std::fs::metadata(dir)?.permissions().mode();
    if mode & 0o077 != 0 {
        found.push(format!("{} {mode:o}", dir.display()));
    }
    if dir.is_dir() {
        for entry in std::fs::read_dir(dir)? {
            open_to_others(&entry?.path(), found)?;
        }
    }
    Ok(())
}

/// Makes the files world-readable, as an earlier release left them.
fn open_up(path: &Path) -> Result<()> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(if path.is_dir() { 0o755 } else { 0o644 }))?;
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            open_up(&entry?.path())?;
        }
    }
    Ok(())
}

#[test]
fn store_files_are_accessible_only_to_their_owner() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    let first = gateway(&backend, &dir)?;
    assert_eq!(enqueue(&first, &vec![b'x'; 300_000])?, 202);
    wait_for_retries(&first, 1)?;
    let check = || -> Result<()> {
        let mut found = Vec::new();
        open_to_others(&dir, &mut found)?;
        assert!(found.is_empty(), "{found:?}");
        Ok(())
    };
    check()?;
    drop(first);
    open_up(&dir)?;
    let second = gateway(&backend, &dir)?;
    wait_for_retries(&second, 1)?;
    check()
}
