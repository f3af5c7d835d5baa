//! Fills a store of three gateways with every kind of state, and checks that it is still there.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_store::state::inventory::StateKind;
use slimfaas_tests::wait::eventually;
use strum::EnumCount as _;

use super::super::backend::{Backend, Reply, Request, keep, ok};
use super::super::client::{self, Answer};
use super::super::gateway::{Fixed, Gateway};
use super::super::nodes::Nodes;
use super::super::{commands, jobs};
use super::{Acknowledged, Installation, LIMIT, TOKEN, call, store_requests};

/// The inventory of a filled store.
pub(super) const FILLED: &str = "2 queued calls, 10 paused calls, 1 delayed call, 1 blocked call, \
    1 result callback, 1 dead letter, 3 results, 2 idempotency keys, 1 large body, 1 paused queue, \
    1 queued job run, 1 started job run, 2 finished job runs, 1 job schedule, 1 cron state, \
    1 API document";

/// The part of a filled store that cannot be rebuilt, as commands name it.
pub(super) const LOSS: &str = "2 queued calls, 10 paused calls, 1 delayed call, 1 blocked call, \
    1 result callback, 1 dead letter, 3 results, 2 idempotency keys, 1 large body, 1 paused queue, \
    1 queued job run, 1 started job run, 1 job schedule";

pub(super) const KEY: &str = "Idempotency-Key: 3f2b8c1e-7a4d-4e9b-b6c5-0d81f3a9e274\r\n";

/// Duration of a call of `/slow`: longer than a forced restore waits for an idle former store.
const SLOW_CALL: Duration = Duration::from_secs(25);

const JOBS: &str = r#"schemaVersion: 1
name: seed
jobs:
  report:
    command: [sleep, "1000"]
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
  import:
    command: [sh, -c, 'exit "$$0"']
    backoffLimit: 0
    ttlSecondsAfterFinished: 3600
    annotations: { SlimFaas/Job: "true", SlimFaas/DefaultVisibility: Public }
"#;

#[test]
fn a_filled_store_has_every_kind_of_state() {
    assert_eq!(FILLED.split(", ").count(), StateKind::COUNT);
}

/// Starts the server behind the functions `kept` and `subscriber`, which also receives callbacks.
pub(super) fn start_backend() -> Result<Backend> {
    Backend::start(respond)
}

fn respond(request: &Request) -> Reply {
    let status = match request.target() {
        "/openapi.json" => return ok(r#"{"openapi": "3.0.3", "paths": {"/a": {"get": {}}}}"#),
        "/slow" => {
            std::thread::sleep(SLOW_CALL);
            200
        }
        "/rejected" => 400,
        "/receiver" => 503,
        "/event" | "/unreported" => 202,
        _ => return ok("done"),
    };
    keep(&format!(
        "HTTP/1.1 {status} So\r\ncontent-length: 0\r\n\r\n"
    ))
}

/// Adds the functions that hold all state except the paused queue of `f`.
pub(super) fn with_functions(gateway: Fixed<'_>, backend: SocketAddr) -> Fixed<'_> {
    let url = format!("http://{backend}");
    let kept = json!({
        "SlimFaas/ResultTtlSeconds": "3600",
        "SlimFaas/ExternalOptions": "Delay:3600,OrderingKey",
        "SlimFaas/CallbackUrls": format!("{url}/receiver"),
        "SlimFaas/ScheduledCalls": r#"[{"Schedule": "0 0 29 2 *"}]"#,
        "SlimFaas/OpenApi": "/openapi.json",
    });
    let subscriber = json!({
        "SlimFaas/SubscribeEvents": "Public:Stored:news",
        "SlimFaas/OpenApi": "none",
    });

    gateway
        .function("kept", &url, &kept)
        .function("subscriber", &url, &subscriber)
        .set("SlimFaas__Queue__CallbackNetworks", "127.0.0.1")
}

/// The calls in a filled store that a test can observe.
pub(super) struct Filled {
    paused: Acknowledged,
    /// The `Location` of the finished call with [`KEY`].
    keyed: String,
    jobs: SeededJobs,
}

/// The state of jobs that does not change by itself, as their routes show it.
#[derive(Debug, PartialEq)]
struct SeededJobs {
    /// A run that has failed and one that has succeeded, with their ids, times and reasons.
    finished_runs: Value,
    /// The id of the run with [`KEY`].
    keyed_run: Value,
    schedules: Value,
}

impl SeededJobs {
    fn read(local: &Gateway) -> Result<Self> {
        Ok(Self {
            keyed_run: start_keyed_run(local)?,
            finished_runs: serde_json::from_slice(&local.get("/job/import")?.body)?,
            schedules: serde_json::from_slice(&local.get("/job-schedules/report")?.body)?,
        })
    }
}

/// Starts the run that succeeds, unless the store has its key. Returns its id.
fn start_keyed_run(local: &Gateway) -> Result<Value> {
    let body = r#"{"Args": ["0"]}"#;
    let length = body.len();
    let request = format!(
        "POST /job/import HTTP/1.1\r\nHost: h\r\n{KEY}Content-Length: {length}\r\n\r\n{body}"
    );

    let answer = client::request(local.address, &request)?;
    ensure!(answer.status == 202, "{}", answer.text());
    Ok(serde_json::from_slice(&answer.body)?)
}

/// Runs `slimfaas store` for a local gateway. The commands do not read the second manifest, which
/// selects the directory.
fn local_store(local: &Gateway, arguments: &str) -> Result<String> {
    let directory = "--directory .slimfaas/test/store";
    commands::run(local, &format!("store {arguments} {directory}"))
}

impl Installation {
    /// Starts three gateways whose store holds every kind of state.
    pub(super) fn start_filled(&self) -> Result<(Nodes<'_>, [Gateway; 3], Filled)> {
        let jobs = self.seed_jobs()?;
        let (nodes, gateways) = self.start_three()?;
        let gateway = &gateways[0];

        let ordered = "SlimFaas-Ordering-Key: customer-3\r\n";
        let callback = format!(
            "X-Callback-Url: http://{}/receiver\r\n",
            self.others.address
        );
        let keyed = store_call(gateway, "/keyed", KEY)?;
        store_call(gateway, "/rejected", "")?;
        store_call(gateway, "/called-back", &callback)?;
        store_call(gateway, "/delayed", "SlimFaas-Delay: 3600\r\n")?;
        store_call(gateway, "/unreported", ordered)?;
        store_call(gateway, "/blocked", ordered)?;

        let published = client::post(gateway.address, "/publish-event/news/event", b"news")?;
        ensure!(published.status == 204, "{}", published.text());
        let paused = store_requests(gateway, 10)?;

        // The first request for the merged document has the gateway store that of `kept`.
        eventually("the API document", LIMIT, || {
            let merged = send(gateway, "/openapi.json", "")?.text();
            Ok(merged.contains("/function/kept/a").then_some(()))
        })?;

        for gateway in &gateways {
            until_filled(gateway)?;
        }
        Ok((
            nodes,
            gateways,
            Filled {
                paused,
                keyed,
                jobs,
            },
        ))
    }

    /// Gives node 0 a store with job runs and a schedule. Only the local mode can create them, and
    /// gateways with fixed functions leave them as they are.
    fn seed_jobs(&self) -> Result<SeededJobs> {
        let local = Gateway::local_manifest(JOBS, &[])?;
        start_keyed_run(&local)?;
        for (path, body) in [
            ("/job/import", r#"{"Args": ["3"]}"#),
            ("/job/report", "{}"),
            ("/job/report", "{}"),
            ("/job-schedules/report", r#"{"Schedule": "0 0 29 2 *"}"#),
        ] {
            let answer = jobs::send(&local, "POST", path, body)?;
            ensure!(answer.status < 300, "{path}: {}", answer.text());
        }

        eventually("one run has started, and two have finished", LIMIT, || {
            let status = local_store(&local, "status --wait 60")?;
            let runs = "1 started job run, 2 finished job runs";
            Ok(status.contains(runs).then_some(()))
        })?;
        let jobs = SeededJobs::read(&local)?;
        assert_eq!(jobs.finished_runs[0]["Status"], "Failed");
        assert_eq!(jobs.finished_runs[1]["Status"], "Succeeded");

        local_store(&local, "backup seed")?;
        fs::copy(local.directory().join("seed"), self.path("seed"))?;
        self.store("0", "restore seed")?;
        Ok(jobs)
    }

    /// Reads the jobs in the store of node 0, through a local gateway with a copy of it.
    fn read_jobs(&self) -> Result<SeededJobs> {
        let local = Gateway::local_manifest(JOBS, &[])?;
        fs::write(local.directory().join("copy"), self.store("0", "backup -")?)?;
        local_store(&local, "restore copy")?;
        local_store(&local, "status --wait 60")?;
        SeededJobs::read(&local)
    }

    /// Checks that every gateway has all state and accepts calls, and that no call is repeated.
    pub(super) fn check_intact(&self, gateways: &[Gateway], filled: Filled) -> Result<()> {
        let mut acknowledged = filled.paused;
        for gateway in gateways {
            until_filled(gateway)?;
            let result = send(gateway, &format!("{}/result", filled.keyed), "")?;
            assert_eq!((result.status, result.text().as_str()), (200, "done"));
            assert_eq!(store_call(gateway, "/keyed", KEY)?, filled.keyed);
        }

        for gateway in gateways {
            let answer = client::post(gateway.address, "/async-function/f/x", b"new")?;
            ensure!(answer.status == 202, "{}\n{}", answer.text(), gateway.log());
            let id = answer.header("slimfaas-element-id").context("no id")?;
            acknowledged.insert(id.to_owned(), b"new".to_vec());
        }

        assert_eq!(deliveries(&self.backend, "/x"), 0, "the queue is paused");
        self.check_delivers(&gateways[0], &acknowledged)?;
        eventually("the queue is empty", LIMIT, || {
            let summary = inventory(&gateways[0])?;
            Ok(summary
                .starts_with("2 queued calls, 1 delayed")
                .then_some(()))
        })?;

        assert_eq!(deliveries(&self.backend, "/x"), acknowledged.len());
        for (target, expected) in [("/keyed", 1), ("/delayed", 0), ("/blocked", 0)] {
            assert_eq!(deliveries(&self.others, target), expected, "{target}");
        }

        assert_eq!(self.read_jobs()?, filled.jobs);
        Ok(())
    }
}

fn until_filled(gateway: &Gateway) -> Result<()> {
    let mut found = String::new();
    let filled = eventually("every kind of state", LIMIT, || {
        found = inventory(gateway)?;
        Ok((found == FILLED).then_some(()))
    });
    filled.with_context(|| format!("the store holds {found}\n{}", gateway.log()))
}

/// Returns the description of what a gateway's store holds; empty if it is unknown at present.
fn inventory(gateway: &Gateway) -> Result<String> {
    let status: Value = serde_json::from_slice(&call(gateway, "GET /store/status", TOKEN)?.body)?;
    let summary = status["Inventory"]["Summary"].as_str();
    Ok(summary.unwrap_or_default().to_owned())
}

pub(super) fn deliveries(backend: &Backend, target: &str) -> usize {
    let requests = backend.requests();
    let matching = requests.iter().filter(|request| request.target() == target);
    matching.count()
}

/// Sends a request with credentials, which an idempotency key needs.
pub(super) fn send(gateway: &Gateway, target: &str, headers: &str) -> Result<Answer> {
    let request = format!(
        "GET {target} HTTP/1.1\r\nHost: h\r\nAuthorization: Bearer {TOKEN}\r\n{headers}\r\n"
    );
    client::request(gateway.address, &request)
}

/// Stores a call of `kept`, and returns its `Location`.
pub(super) fn store_call(gateway: &Gateway, path: &str, headers: &str) -> Result<String> {
    let answer = send(gateway, &format!("/async-function/kept{path}"), headers)?;
    ensure!(
        answer.status == 202,
        "{path}: {}\n{}",
        answer.text(),
        gateway.log()
    );
    Ok(answer.header("location").context("no Location")?.to_owned())
}
