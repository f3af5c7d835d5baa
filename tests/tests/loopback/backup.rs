//! `slimfaas store`: backups, and the recovery from lost, reverted and foreign volumes.

mod every_kind;
mod runbooks;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;
use slimfaas_tests::wait::eventually;

use super::backend::{Backend, ok};
use super::client;
use super::gateway::{Fixed, Gateway};
use super::nodes::Nodes;

const LIMIT: Duration = Duration::from_secs(60);

const TOKEN: &str = "admin-admin-admin-admin-admin-admin";
const VIEWER_TOKEN: &str = "viewer-viewer-viewer-viewer-viewer";

/// The bodies of acknowledged requests, by id.
type Acknowledged = BTreeMap<String, Vec<u8>>;

/// A function, and the directories of its gateways.
struct Installation {
    backend: Backend,
    /// The server behind the functions of [`every_kind`].
    others: Backend,
    scratch: Scratch,
}

impl Installation {
    fn new() -> Result<Self> {
        let site = Self {
            backend: Backend::start(|_| ok("done"))?,
            others: every_kind::start_backend()?,
            scratch: Scratch::new("backup")?,
        };
        fs::write(site.path("token"), TOKEN)?;
        fs::write(site.path("viewer"), VIEWER_TOKEN)?;
        Ok(site)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn start_three(&self) -> Result<(Nodes<'_>, [Gateway; 3])> {
        let others = self.others.address;
        let nodes = Nodes::new(self.backend.address, &self.scratch)?
            .with_base(move || every_kind::with_functions(Fixed::new(), others));
        let gateways = [nodes.start(0)?, nodes.start(1)?, nodes.start(2)?];
        self.until_healthy()?;
        Ok((nodes, gateways))
    }

    /// Starts a gateway without peers in the directory of node 0.
    fn start_single(&self) -> Result<Gateway> {
        Fixed::at(self.backend.address)
            .set("SlimFaas__Hostname", "single")
            .set("SlimFaas__Store__Directory", self.path("0").display())
            .set("SlimFaas__AdminTokenFile", self.path("token").display())
            .set("SlimFaas__ViewerTokenFile", self.path("viewer").display())
            .start_ready()
    }

    /// Runs `slimfaas store` for a node, with the file `backup` as its input if there is one.
    /// Returns its output.
    fn store(&self, node: &str, arguments: &str) -> Result<Vec<u8>> {
        let mut command = Command::new(tools::gateway_binary()?);
        command
            .env_clear()
            .env("SlimFaas__Hostname", format!("slimfaas-{node}"))
            .env("SlimFaas__Store__Directory", self.path(node))
            .current_dir(self.scratch.path());
        if let Ok(backup) = File::open(self.path("backup")) {
            command.stdin(backup);
        }
        let output = command.arg("store").args(arguments.split(' ')).output()?;
        let [out, error] =
            [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        ensure!(
            output.status.success(),
            "{arguments}: {}\n{error}{out}",
            output.status
        );
        Ok(output.stdout)
    }

    fn check_refused(&self, node: &str, arguments: &str, expected: &str) -> Result<()> {
        let error = self
            .store(node, arguments)
            .err()
            .with_context(|| format!("{arguments} succeeded"))?;
        ensure!(error.to_string().contains(expected), "{error}");
        Ok(())
    }

    fn until_healthy(&self) -> Result<()> {
        self.store("0", "status --wait 60").map(drop)
    }

    /// Resumes the queue, and waits until all requests have arrived with their bodies.
    fn check_delivers(&self, gateway: &Gateway, acknowledged: &Acknowledged) -> Result<()> {
        change_queue(gateway, "resume")?;
        let delivered = eventually("all requests are delivered", LIMIT, || {
            let requests = self.backend.requests();
            let has_arrived = |(id, body): (&String, &Vec<u8>)| {
                requests.iter().any(|got| {
                    got.header("slimfaas-element-id") == Some(id.as_str()) && got.body == *body
                })
            };
            Ok(acknowledged.iter().all(has_arrived).then_some(()))
        });
        delivered.with_context(|| gateway.log())
    }
}

fn call(gateway: &Gateway, request: &str, token: &str) -> Result<client::Answer> {
    client::request(
        gateway.address,
        &format!("{request} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {token}\r\n\r\n"),
    )
}

fn change_queue(gateway: &Gateway, action: &str) -> Result<()> {
    let request = format!("POST /async-functions/f/{action}");
    eventually(action, LIMIT, || {
        Ok((call(gateway, &request, TOKEN)?.status == 204).then_some(()))
    })
}

/// Pauses the queue and stores requests. Every tenth has a body that is stored as a file.
fn store_requests(gateway: &Gateway, count: u8) -> Result<Acknowledged> {
    change_queue(gateway, "pause")?;
    let store = |number: u8| {
        let body = vec![
            number;
            if number.is_multiple_of(10) {
                300_000
            } else {
                100
            }
        ];
        let id = eventually("a 202", LIMIT, || {
            let answer = client::post(gateway.address, "/async-function/f/x", &body)?;
            Ok(answer
                .header("slimfaas-element-id")
                .filter(|_| answer.status == 202)
                .map(str::to_owned))
        });
        id.map(|id| (id, body))
    };
    (0..count).map(store).collect()
}

fn until_problem(gateway: &Gateway, kind: &str) -> Result<()> {
    gateway
        .wait_for_metric("slimfaas_store_problem", &[&format!("kind=\"{kind}\"")], 1)
        .with_context(|| gateway.log())
}

/// Commits an entry, and returns its term.
fn term(gateway: &Gateway) -> Result<u64> {
    change_queue(gateway, "pause")?;
    let status: Value = serde_json::from_slice(&call(gateway, "GET /store/status", TOKEN)?.body)?;
    let members = status["Members"].as_array().context("no members")?;
    members
        .iter()
        .filter_map(|member| member["Term"].as_u64())
        .max()
        .context("no term")
}

#[test]
fn restores_a_backup_taken_under_load_after_all_volumes_are_lost() -> Result<()> {
    let site = Installation::new()?;
    let (_, gateways) = site.start_three()?;
    let acknowledged = store_requests(&gateways[0], 30)?;
    let backup = std::thread::scope(|scope| -> Result<Vec<u8>> {
        let backup = scope.spawn(|| site.store("1", "backup -"));
        while !backup.is_finished() {
            store_requests(&gateways[2], 10)?;
        }
        backup.join().expect("the thread does not panic")
    })?;
    drop(gateways);
    ["0", "1", "2"]
        .into_iter()
        .try_for_each(|node| fs::remove_dir_all(site.path(node)))?;

    let (_, gateways) = site.start_three()?;
    fs::write(site.path("backup"), &backup[..backup.len() - 1])?;
    site.check_refused("2", "restore -", "truncated")?;
    fs::write(site.path("backup"), &backup)?;
    site.store("2", "restore -")?;
    site.until_healthy()?;
    site.check_refused("0", "restore -", "would be lost")?;
    site.check_delivers(&gateways[0], &acknowledged)
}

#[test]
fn recovers_from_the_last_of_three_volumes() -> Result<()> {
    let site = Installation::new()?;
    let (nodes, [first, second, survivor]) = site.start_three()?;
    let acknowledged = store_requests(&survivor, 50)?;
    // This also makes the survivor catch up.
    site.check_refused("2", "recover", "working leader")?;
    drop((first, second));
    ["0", "1"]
        .into_iter()
        .try_for_each(|node| fs::remove_dir_all(site.path(node)))?;

    let empty = [nodes.start(0)?, nodes.start(1)?];
    until_problem(&survivor, "no_leader")?;
    until_problem(&empty[0], "no_leader")?;
    site.check_refused("2", "status", "exit status: 3")?;
    site.check_refused("0", "recover", "has no log")?;
    site.check_refused("2", "reset", "--force")?;
    site.store("2", "recover")?;
    site.until_healthy()?;
    site.check_delivers(&empty[0], &acknowledged)
}

#[test]
fn a_reverted_volume_does_not_erase_the_requests_of_an_intact_one() -> Result<()> {
    let site = Installation::new()?;
    let (nodes, [intact, reverted, behind]) = site.start_three()?;
    drop((reverted, behind));
    fs::create_dir(site.path("copy"))?;
    for file in ["store.redb", "log.redb"] {
        fs::copy(site.path("1").join(file), site.path("copy").join(file))?;
    }
    let reverted = nodes.start(1)?;
    let acknowledged = store_requests(&intact, 50)?;
    let acknowledged_in = term(&intact)?;
    drop((intact, reverted));
    fs::remove_dir_all(site.path("1"))?;
    fs::rename(site.path("copy"), site.path("1"))?;

    // Only the leader of a later term would overwrite the intact log.
    let _majority = eventually("a later term", LIMIT, || {
        let majority = [nodes.start(1)?, nodes.start(2)?];
        Ok((term(&majority[0])? > acknowledged_in).then_some(majority))
    })?;
    let intact = nodes.start(0)?;
    until_problem(&intact, "log_conflict")?;
    site.check_refused("0", "reset", "would be lost")?;
    site.store("0", "backup backup")?;
    site.store("0", "recover")?;
    site.until_healthy()?;
    site.check_delivers(&intact, &acknowledged)
}

#[test]
fn two_stores_reject_requests_until_one_is_drained_and_reset() -> Result<()> {
    let site = Installation::new()?;
    let (nodes, [first, second, _third]) = site.start_three()?;
    drop(first);
    fs::remove_dir_all(site.path("0"))?;
    let acknowledged = store_requests(&site.start_single()?, 3)?;

    let foreign = nodes.start(0)?;
    for gateway in [&foreign, &second] {
        until_problem(gateway, "split_brain")?;
        assert_eq!(gateway.get("/async-function/f/x")?.status, 503);
    }
    site.check_refused("0", "reset", "would be lost")?;
    site.check_delivers(&foreign, &acknowledged)?;
    eventually("the drained store is reset", LIMIT, || {
        Ok(site.store("0", "reset").ok())
    })?;
    site.until_healthy()?;
    site.check_delivers(&second, &store_requests(&foreign, 1)?)
}

#[test]
fn backs_up_and_restores_the_files_of_a_stopped_gateway() -> Result<()> {
    let site = Installation::new()?;
    let acknowledged = store_requests(&site.start_single()?, 11)?;
    site.store("0", "backup backup --directory 0")?;
    fs::remove_dir_all(site.path("0"))?;
    site.check_refused("0", "restore backup --directory typo", "does not exist")?;
    site.check_refused("0", "restore .", "is a directory")?;
    site.store("0", "restore backup")?;
    let gateway = site.start_single()?;
    site.check_delivers(&gateway, &acknowledged)?;
    // The restore did not know the gateway's name.
    site.until_healthy()?;

    drop(gateway);
    site.store("0", "reset --force")?;
    site.store("0", "recover --force")?;
    let empty = site.start_single()?;
    site.check_delivers(&empty, &store_requests(&empty, 1)?)
}

#[test]
fn a_backup_overwrites_neither_a_better_one_nor_another_file() -> Result<()> {
    let site = Installation::new()?;
    let gateway = site.start_single()?;
    store_requests(&gateway, 2)?;
    site.check_refused("0", "backup 0/store.redb", "not a backup")?;
    let status: Value = serde_json::from_slice(&site.store("0", "status --json --wait 60")?)?;
    let cluster = status["Members"][0]["Cluster"]
        .as_str()
        .context("no cluster")?;
    site.store("0", "backup backup")?;
    let good = fs::read(site.path("backup"))?;

    drop(gateway);
    site.store("0", "backup backup")?;
    fs::read_dir(site.path("0/bodies"))?.try_for_each(|body| fs::remove_file(body?.path()))?;
    site.check_refused("0", "backup backup", "kept the former one")?;
    site.store("0", "recover")?;
    site.check_refused("0", "backup backup", "another cluster")?;

    assert!(fs::read(site.path(&format!("backup.{cluster}")))? == good);
    let summary =
        String::from_utf8(site.store("0", &format!("verify backup.{cluster}.leaderless"))?)?;
    assert!(summary.contains("it has all that"), "{summary}");
    site.check_refused(
        "0",
        &format!("verify backup.{cluster}.incomplete"),
        "exit status: 3",
    )
}

#[test]
fn only_administrators_can_take_a_backup() -> Result<()> {
    let site = Installation::new()?;
    let gateway = site.start_single()?;
    store_requests(&gateway, 2)?;
    for request in ["GET /store/status", "GET /store/backup"] {
        for token in ["", VIEWER_TOKEN, &TOKEN[1..]] {
            assert_eq!(
                call(&gateway, request, token)?.status,
                404,
                "{request} {token}"
            );
        }
    }
    let headers = format!("Host: h\r\nSlimFaas-Dashboard: 1\r\nAuthorization: Bearer {TOKEN}\r\n");
    assert_eq!(
        client::request(
            gateway.dashboard,
            &format!("GET /store/backup HTTP/1.1\r\n{headers}\r\n")
        )?
        .status,
        404
    );

    let backup_with = |token: &str| {
        format!(
            "backup backup --url http://{} --token-file {token}",
            gateway.address
        )
    };
    site.store("none", &backup_with("token"))?;
    site.check_refused("none", &backup_with("viewer"), "rejects the admin token")?;
    let summary = String::from_utf8(site.store("none", "verify backup")?)?;
    assert!(summary.contains("2 requests, 1 large body."), "{summary}");
    for file in ["backup", "0/admin.sock"] {
        assert_eq!(
            fs::metadata(site.path(file))?.permissions().mode() & 0o777,
            0o600,
            "{file}"
        );
    }
    Ok(())
}

#[test]
fn status_reports_the_healthy_state_that_ends_its_wait() -> Result<()> {
    let site = Installation::new()?;

    // As after a recovery, when an election or a slow peer follows the first healthy status.
    let polls = AtomicU32::new(0);
    let gateway = Backend::start(move |_| {
        let is_healthy = polls.fetch_add(1, Ordering::Relaxed) == 1;
        let status = json!({"Healthy": is_healthy, "Members": [], "Unreachable": []});
        ok(&status.to_string())
    })?;

    let target = format!("--url http://{} --token-file token", gateway.address);
    let output = site.store("none", &format!("status --json --wait 60 {target}"))?;

    let status: Value = serde_json::from_slice(&output)?;
    assert_eq!(status["Healthy"], true);
    Ok(())
}

#[test]
fn warns_of_the_store_that_the_original_has_left() -> Result<()> {
    const WARNING: &str = "found a store of SlimFaas (.NET)";
    let site = Installation::new()?;
    let mut gateway = site.start_single()?;
    ensure!(!gateway.log().contains(WARNING), "{}", gateway.log());

    let original = site.path("0/single");
    fs::create_dir_all(original.join("wal"))?;
    fs::write(original.join("wal/0"), "queued")?;
    gateway.restart()?;

    let log = gateway.log();
    let warning = log.lines().find(|line| line.contains(WARNING));
    let warning = warning.with_context(|| log.clone())?;
    let directory = original.display().to_string();
    for expected in ["WARN", "not imported", "takes space", &directory] {
        assert!(warning.contains(expected), "{warning}");
    }
    assert_eq!(fs::read(original.join("wal/0"))?, b"queued");
    Ok(())
}
