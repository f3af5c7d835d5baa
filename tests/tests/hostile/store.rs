//! Store files that are corrupt, missing, locked or hang: no data is lost silently, and synchronous
//! calls are served.

use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::gateway::{Fixed, Gateway, reserve_ports};
use slimfaas_tests::http1;
use slimfaas_tests::process::{Scratch, run};
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

const LIMIT: Duration = Duration::from_secs(30);

const BODY: &str = "a queued request that must not be lost";

/// Starts a gateway whose failed queued requests wait a day for their next attempt.
fn gateway(backend: &Backend, dir: &Path) -> Result<Gateway> {
    let calls = json!({"DefaultAsync": {"HttpTimeout": 5, "TimeoutRetries": [86400], "HttpStatusRetries": [500]}});
    Fixed::new()
        .function(
            "f",
            format!("http://{}", backend.address),
            &json!({"SlimFaas/Configuration": calls.to_string()}),
        )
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
        Ok(
            (gateway.metric("slimfaas_function_queue_retry_pending_items", &[])? == count)
                .then_some(()),
        )
    })
}

/// Checks that functions are served and that requests which need the store are rejected.
fn check_impaired(gateway: &Gateway) -> Result<()> {
    gateway.wait_for_store_problem("corrupt", 200)?;
    let answer = gateway.get("/function/f/hello")?;
    assert_eq!((answer.status, answer.text()), (200, "served".to_owned()));
    assert_eq!(enqueue(gateway, b"more")?, 503);
    assert_eq!(
        gateway.get("/ready")?.text(),
        "READY\nstore impaired (corrupt): see `slimfaas store status`"
    );
    Ok(())
}

#[test]
fn a_missing_store_file_is_reported_and_not_recreated() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    for missing in ["store.redb", "log.redb"] {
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
        let expected = format!("{} is missing", file.display());
        without.wait_for_log(&expected)?;
        let log = without.log();
        assert_eq!(log.matches(&expected).count(), 1, "{log}");
        drop(without);
        assert!(!file.exists(), "the missing file was recreated");
        std::fs::rename(&aside, &file)?;
    }
    wait_for_retries(&gateway(&backend, &dir)?, 1)
}

/// Queues a request, stops the gateway, and flips a bit in every copy of the request, as redb keeps
/// outdated pages too.
fn store_and_corrupt(mut gateway: Gateway, dir: &Path) -> Result<()> {
    gateway.wait_until_ready()?;
    assert_eq!(enqueue(&gateway, BODY.as_bytes())?, 202);
    // After a crash, corruption of the last commit looks like an interrupted write.
    ensure!(gateway.terminate()?.success(), "{}", gateway.log());
    let log = dir.join("log.redb");
    let (bytes, file) = (
        std::fs::read(&log)?,
        std::fs::OpenOptions::new().write(true).open(&log)?,
    );
    let copies: Vec<usize> = (0..bytes.len())
        .filter(|at| bytes[*at..].starts_with(BODY.as_bytes()))
        .collect();
    ensure!(!copies.is_empty(), "the body is not in the log");
    Ok(copies
        .into_iter()
        .try_for_each(|at| file.write_all_at(&[bytes[at] ^ 1], at as u64))?)
}

#[test]
fn the_advice_for_a_corrupt_store_works_without_a_restart() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    store_and_corrupt(gateway(&backend, &dir)?, &dir)?;
    let gateway = gateway(&backend, &dir)?;
    check_impaired(&gateway)?;
    gateway.wait_for_log(&format!("{} is corrupt", dir.join("log.redb").display()))?;
    gateway.wait_for_log("slimfaas store reset --force")?;
    let mut reset = Command::new(tools::gateway_binary()?);
    reset.args(["store", "reset", "--directory"]).arg(&dir);
    assert!(!reset.output()?.status.success());
    gateway.wait_for_store_problem("corrupt", 200)?;
    assert!(
        !gateway.log().contains("store problem resolved"),
        "{}",
        gateway.log()
    );
    reset.arg("--force");
    let (is_reset, output) = run("reset", &mut reset, LIMIT, scratch.path())?;
    assert!(is_reset, "{output}");
    eventually("calls are stored again", LIMIT, || {
        Ok((enqueue(&gateway, b"new")? == 202).then_some(()))
    })?;
    wait_for_retries(&gateway, 1)?;
    gateway.wait_for_metric("slimfaas_store_problem", &[], 0)?;
    for name in ["version", "free_bytes", "queued_bytes", "quota_bytes"] {
        assert!(
            gateway.metric(&format!("slimfaas_store_{name}"), &[])? > 0,
            "{name}"
        );
    }
    eventually("no impairment", LIMIT, || {
        Ok((gateway.get("/ready")?.text() == "READY").then_some(()))
    })
}

/// Returns a function that starts one of `count` peers. Its number names its directory below
/// `root`.
fn peers(backend: &Backend, root: &Path, count: u16) -> Result<impl Fn(u16) -> Result<Gateway>> {
    let (key, port) = (root.join("key"), reserve_ports(count)?);
    std::fs::write(&key, "a peer key for tests, which is not a secret\n")?;
    let nodes: Vec<String> = (0..count)
        .map(|node| format!("node-{node}=127.0.0.1:{}", port + node))
        .collect();
    Ok(move |node: u16| {
        Fixed::at(backend.address)
            .set(
                "SlimFaas__Store__Directory",
                root.join(node.to_string()).display(),
            )
            .set("SlimFaas__Hostname", format!("node-{node}"))
            .set("SlimFaas__Peer__KeyFile", key.display())
            .set("SlimFaas__Peer__Port", port + node)
            .set("SlimFaas__Peer__Nodes", nodes.join(","))
            .start()
    })
}

/// A single gateway on Kubernetes has a peer port too, and may get peers at any time.
#[test]
fn a_corrupt_store_does_not_stop_a_gateway_that_waits_for_peers() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let start = peers(&backend, scratch.path(), 1)?;
    store_and_corrupt(start(0)?, &scratch.path().join("0"))?;
    check_impaired(&start(0)?)
}

#[test]
fn a_gateway_without_a_store_is_ready_only_while_no_peer_can_store() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let start = peers(&backend, scratch.path(), 3)?;
    let all = [start(0)?, start(1)?, start(2)?];
    all.iter()
        .try_for_each(|gateway| gateway.wait_for_metric("slimfaas_store_voters", &[], 3))?;
    all.iter().try_for_each(Gateway::wait_until_ready)?;
    drop(all);
    // A store of an unsupported format stays closed.
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/store-unsupported/store.tar.gz");
    let unpacked = Command::new("tar")
        .args(["--extract", "--gzip", "--strip-components=1", "--file"])
        .arg(fixture)
        .current_dir(scratch.path().join("2"))
        .status()?;
    ensure!(unpacked.success(), "failed to unpack the fixture");
    let impaired = start(2)?;
    impaired.wait_for_store_problem("other_version", 200)?;
    let healthy = [start(0)?, start(1)?];
    impaired.wait_for_store_problem("other_version", 503)?;
    assert_eq!(impaired.get("/function/f/hello")?.text(), "served");
    drop(healthy);
    impaired.wait_for_store_problem("other_version", 200)
}

#[test]
fn starts_serves_and_stops_while_its_files_hang() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    gateway(&backend, &dir)?.wait_for_metric("slimfaas_store_leads", &[], 1)?;
    // Opening a FIFO blocks until its other end is opened. The store looks for `store.corrupt`
    // first.
    let fifos = ["store.corrupt", "history", "history.new"];
    ensure!(
        Command::new("mkfifo")
            .args(fifos)
            .current_dir(&dir)
            .status()?
            .success(),
        "mkfifo failed"
    );
    let mut hanging = gateway(&backend, &dir)?;
    hanging.wait_for_store_problem("opening", 200)?;
    for path in ["/function/f/hello", "/health", "/status-functions"] {
        assert_eq!(hanging.get(path)?.status, 200, "{path}");
    }
    ensure!(hanging.terminate()?.success(), "{}", hanging.log());
    Ok(())
}

#[test]
fn a_second_gateway_with_the_same_store_says_so_once() -> Result<()> {
    let (backend, scratch) = (failing()?, Scratch::new("store")?);
    let dir = scratch.path().join("store");
    let first = gateway(&backend, &dir)?;
    // The gateway listens shortly before it opens its store.
    assert_eq!(enqueue(&first, b"x")?, 202);
    let expected = "is in use by another process";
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

/// Makes the files world-readable, as a copy of the volume may leave them.
fn open_up(path: &Path) -> Result<()> {
    std::fs::set_permissions(
        path,
        std::fs::Permissions::from_mode(if path.is_dir() { 0o755 } else { 0o644 }),
    )?;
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
    // Body files are restricted in the background.
    let check = || {
        let mut found = Vec::new();
        let restricted = eventually("private files", LIMIT, || {
            found.clear();
            Ok((open_to_others(&dir, &mut found).is_ok() && found.is_empty()).then_some(()))
        });
        restricted.with_context(|| format!("{found:?}"))
    };
    check()?;
    drop(first);
    open_up(&dir)?;
    let second = gateway(&backend, &dir)?;
    wait_for_retries(&second, 1)?;
    check()
}
