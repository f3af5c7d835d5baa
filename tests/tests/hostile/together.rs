//! All hostile functions and clients at once, against a gateway whose memory limit the kernel
//! enforces.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use slimfaas_tests::backend::{Backend, ok};
use slimfaas_tests::cgroup::MemoryCgroup;
use slimfaas_tests::gateway::Gateway;
use slimfaas_tests::hostile::triggers::HostileTriggers;
use slimfaas_tests::http1;
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::wait::eventually;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::documents::hostile_documents;
use super::responses::{self, HostileFunction};
use super::storm;

const MEMORY_BYTES: u64 = 256 << 20;

/// Deadline of every wait, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(240);

/// Minimum number of healthy calls of each kind, however slow the machine is.
const ROUNDS_MIN: usize = 50;

/// Time for which an attacker holds a connection without reading.
const HOLD: Duration = Duration::from_secs(8);

const ID: &str = "slimfaas-element-id";

/// Returns the requests of the attackers, each with its number of connections.
fn requests(functions: &[Arc<HostileFunction>]) -> Vec<(String, usize)> {
    let text = "x".repeat(60_000);
    let get =
        |target: &str, headers: &str| format!("GET {target} HTTP/1.1\r\nHost: h\r\n{headers}\r\n");
    let post = |target: String| {
        format!("POST {target} HTTP/1.1\r\nHost: h\r\nContent-Length: 60000\r\n\r\n{text}")
    };
    let mut requests = vec![
        (
            get("/function/silent/x", &format!("Cookie: {text}\r\n")),
            2000,
        ),
        (get("/function/endless-body/x", ""), 100),
        (get("/function/h2-fragments/x", ""), 40),
        (
            get(
                "/function/tunnel/x",
                "Connection: upgrade\r\nUpgrade: websocket\r\n",
            ),
            32,
        ),
        (get("/openapi.json", ""), 4),
        (get("/metrics", ""), 4),
    ];
    for name in functions.iter().map(|function| function.name) {
        requests.push((get(&format!("/function/{name}/x"), ""), 24));
        requests.push((post(format!("/async-function/{name}/x")), 8));
        requests.push((post(format!("/publish-event/{name}")), 8));
    }
    requests
}

/// Repeats each request from an address of its own, so that each gets a share of the connections.
fn attack(runtime: &Runtime, gateway: SocketAddr, requests: Vec<(String, usize)>) {
    for (host, (request, connections)) in (1..).zip(requests) {
        for (number, request) in
            (0..).zip(std::iter::repeat_n(Arc::<str>::from(request), connections))
        {
            runtime.spawn(async move {
                tokio::time::sleep(Duration::from_millis(2 * number)).await;
                loop {
                    let mut connection =
                        storm::connect(Ipv4Addr::new(127, 0, 1, host), gateway).await;
                    if let Ok(stream) = &mut connection {
                        // The gateway is expected to end attacks.
                        let _ended = stream.write_all(request.as_bytes()).await;
                    }
                    tokio::time::sleep(HOLD).await;
                }
            });
        }
    }
}

/// Calls the healthy function until `has_begun` has held for the length of a flood, and waits for
/// the queued calls. Returns the number of calls of each kind.
fn call_healthy(
    gateway: &Gateway,
    healthy: &Backend,
    served: &Notify,
    has_begun: impl Fn() -> bool,
) -> Result<usize> {
    let seconds: u64 =
        std::env::var("SLIMFAAS_FLOOD_SECONDS").map_or(Ok(10), |text| text.parse())?;
    let mut queued = BTreeSet::new();
    let mut round = || -> Result<usize> {
        let answer = gateway
            .get("/function/healthy/x")
            .context("a synchronous call")?;
        ensure!(
            answer.status == 200,
            "a synchronous call got {}{}",
            answer.head,
            answer.text()
        );
        let answer = http1::post(gateway.address, "/async-function/healthy/x", b"body")
            .context("a queued call")?;
        ensure!(
            answer.status == 202,
            "a queued call got {}{}",
            answer.head,
            answer.text()
        );
        queued.insert(answer.header(ID).context("no request id")?.to_owned());
        served.notify_waiters();
        Ok(queued.len())
    };
    eventually("requests to every hostile function", TIMEOUT, || {
        round().map(|_| has_begun().then_some(()))
    })?;
    let end = Instant::now() + Duration::from_secs(seconds);
    while round()? < ROUNDS_MIN || Instant::now() < end {
        std::thread::sleep(Duration::from_millis(20));
    }
    eventually("the delivery of all queued calls", TIMEOUT, || {
        let requests = healthy.requests();
        let delivered: BTreeSet<_> = requests
            .iter()
            .filter_map(|call| call.header(ID))
            .map(str::to_owned)
            .collect();
        Ok(queued.is_subset(&delivered).then_some(queued.len()))
    })
}

#[test]
fn a_healthy_function_is_served_beside_all_attacks_within_256_mib() -> Result<()> {
    let cgroup = match MemoryCgroup::create(MEMORY_BYTES) {
        Ok(cgroup) => cgroup,
        Err(error) => {
            skip_or_fail("hostile", "together", format!("{error:#}; run it as root"));
            return Ok(());
        }
    };
    let files = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files.maximum,
            ..files
        },
    )?;
    let (runtime, store, triggers) = (
        responses::runtime()?,
        Scratch::new("together")?,
        HostileTriggers::start()?,
    );
    let (healthy, (_storm_runtime, storm_address)) =
        (Backend::start(|_| ok("done"))?, storm::function()?);
    let functions = [responses::over_the_limits(), responses::within_the_limits()].concat();
    let (mut fixed, mut documents) = (triggers.add_to(storm::targets(storm_address)), Vec::new());
    for function in &functions {
        fixed = function.add_to(fixed, &runtime)?;
    }
    for (name, document) in hostile_documents() {
        let backend = Backend::start(move |_| ok(&document))?;
        fixed = fixed.function(
            &format!("document-{name}"),
            format!("http://{}", backend.address),
            &json!({}),
        );
        documents.push(backend);
    }
    let gateway = fixed
        .function("healthy", format!("http://{}", healthy.address), &json!({}))
        .set("SlimFaas__Store__Directory", store.path().display())
        .set("SlimFaas__Limits__ConnectTimeoutSeconds", 60)
        .cgroup(cgroup.path())
        .start_ready()?;

    let served = Arc::new(Notify::new());
    attack(&runtime, gateway.address, requests(&functions));
    let _storm = storm::attack(gateway.address, 4, &served)?;
    let calls = call_healthy(&gateway, &healthy, &served, || {
        functions
            .iter()
            .all(|function| function.connections.load(Ordering::Relaxed) > 0)
            && documents.iter().all(|backend| backend.accepted() > 0)
            && gateway
                .metric("slimfaas_scaler_trigger_over_budget", &[])
                .is_ok_and(|functions| functions > 0)
    });
    report::line(format!("peaks of the cgroup: {}", cgroup.peaks()));
    ensure!(cgroup.oom_kills()? == 0, "the gateway was OOM-killed");
    let calls = calls.with_context(|| {
        gateway
            .log()
            .lines()
            .filter(|line| !line.contains("peer=127.0."))
            .collect::<Vec<_>>()
            .join("\n")
    })?;
    report::line(format!(
        "peak RSS: {} MiB; {calls} healthy calls of each kind",
        gateway.peak_memory()? >> 10
    ));
    let revoked = gateway.metric("slimfaas_budget_revoked_total", &["budget=\"connections\""])?;
    ensure!(revoked > 0, "the attacks did not exhaust the connections");
    Ok(())
}
