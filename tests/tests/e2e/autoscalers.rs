//! The gateway and other autoscalers: `cargo xtask cluster compare`. The results are in `docs/scaling.md`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, TimeDelta, Utc};
use serde_json::Value;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::cluster::wait;
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};
use super::permissions::audit_log;

/// A call waits for others most of its time, and computes for 3 ms.
const CALL: &str = "slow?ms=97&cpu_ms=3";
const CALL_TIME: Duration = Duration::from_millis(100);
/// What a replica uses while both of its slots are busy, in thousandths of a processor. With it as the request, 70 % of
/// processor use are 70 % of the slots: the best target that an owner can choose.
const CPU_REQUEST: u32 = 65;
const SLOTS: (&str, &str) = ("SlimFaas/NumberParallelRequestPerPod", "2");
const SCALE: (&str, &str) = ("SlimFaas/Scale", r#"{"ReplicaMax": 10}"#);

/// For an autoscaler's first measurement, and for replicas.
const SOON: Duration = Duration::from_secs(120);

/// Calls per second, and for how many seconds.
type Phase = (u32, u64);

const STEP: &[Phase] = &[(5, 30), (100, 150)];
const BURSTS: &[Phase] = &[(5, 30), (100, 30), (5, 60), (100, 30), (5, 30)];
/// Ten minutes, with pauses in which functions go to sleep.
const CHANGING: &[Phase] = &[(5, 60), (60, 90), (0, 150), (30, 60), (0, 150), (60, 60), (5, 30)];

#[test]
#[ignore = "a comparison of 7 minutes: cargo xtask cluster compare hpa"]
fn hpa_step() -> Result<()> {
    compare_with_hpa("step", STEP)
}

#[test]
#[ignore = "a comparison of 7 minutes: cargo xtask cluster compare hpa"]
fn hpa_bursts() -> Result<()> {
    compare_with_hpa("bursts", BURSTS)
}

fn compare_with_hpa(load: &str, phases: &[Phase]) -> Result<()> {
    let Some(fixture) = install(&format!("hpa-{load}"))? else { return Ok(()) };
    report::line(
        "| load | scaled by | calls that waited over 1 s | refused | 99th percentile | pod-seconds | changes |",
    );
    let by_demand: &[_] = &[FUNCTION, SLOTS, ("SlimFaas/ReplicasMin", "1"), SCALE];
    for (name, scaled_by, annotations) in [("demand", "SlimFaas", by_demand), ("cpu", "HPA", &by_demand[..3])] {
        deploy(&fixture, name, annotations)?;
        if scaled_by == "HPA" {
            fixture.apply(&example(&fixture, "fibonacci1", name)?)?;
            wait("the autoscaler measures", SOON, || {
                let metrics = &fixture.get("hpa", name)?["status"]["currentMetrics"];
                Ok(metrics[0]["resource"]["current"]["averageUtilization"].is_u64().then_some(()))
            })?;
        }
        let start = Utc::now();
        let calls = runtime()?.block_on(calls(fixture.address, name, phases));
        let end = Utc::now();
        let changes = changes(&fixture, name)?;
        let (late, p99, failed) = summary(&calls);
        report::line(format_args!(
            "| {load} | {scaled_by} | {late:.1} % | {} of {} | {p99:.1} s | {:.0} | {} |",
            failed.len(),
            calls.len(),
            pod_seconds(&changes, start, end),
            changes.len()
        ));
        changes.iter().for_each(|change| change.show(start));
        failed.first().into_iter().for_each(report::line);
        fixture.kubectl(&["delete", "deployment,hpa", name, "--ignore-not-found"])?;
    }
    Ok(())
}

#[test]
#[ignore = "a comparison of 10 minutes that needs KEDA: cargo xtask cluster compare keda"]
fn keda() -> Result<()> {
    let Some(fixture) = install("keda")? else { return Ok(()) };
    let functions = [("fibonacci1", "the HorizontalPodAutoscaler"), ("fibonacci3", "KEDA's HorizontalPodAutoscaler")];
    for (name, autoscaler) in functions {
        let idle = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "45");
        deploy(&fixture, name, &[FUNCTION, SLOTS, SCALE, idle])?;
        fixture.apply(&example(&fixture, name, name)?)?;
        wait(&format!("{autoscaler} is known"), SOON, || {
            let status = fixture.status(name)?;
            Ok(status["ScaledBy"].as_str().is_some_and(|by| by.starts_with(autoscaler)).then_some(()))
        })?;
    }
    let start = Utc::now();
    let [first, second] = functions.map(|(name, _)| calls(fixture.address, name, CHANGING));
    let (first, second) = runtime()?.block_on(async { tokio::join!(first, second) });
    let mut problems = Vec::new();
    for ((name, autoscaler), calls) in functions.into_iter().zip([first, second]) {
        let changes = changes(&fixture, name)?;
        let (late, p99, failed) = summary(&calls);
        let by_gateway = changes.iter().filter(|change| change.by == GATEWAY).count();
        report::line(format_args!(
            "{name} with {autoscaler}: {} calls, {} failed, {late:.1} % waited over 1 s, 99th percentile {p99:.1} s; \
             replicas changed {by_gateway} times by the gateway, {} times by the autoscaler, {} changes undone",
            calls.len(),
            failed.len(),
            changes.len() - by_gateway,
            undone(&changes)
        ));
        changes.iter().for_each(|change| change.show(start));
        problems.extend(failed.iter().take(3).map(|failure| format!("{name}: {failure}")));
        if undone(&changes) > 0 {
            problems.push(format!("{name}: the gateway and the autoscaler undo each other's changes"));
        }
    }
    ensure!(problems.is_empty(), "{problems:#?}");
    Ok(())
}

/// A gateway with room for all calls that wait.
fn install(test: &str) -> Result<Option<Fixture>> {
    let Some(fixture) = Fixture::install(test, &Install::default())? else { return Ok(None) };
    fixture.kubectl(&["set", "resources", "statefulset/slimfaas", "--limits=memory=2Gi"])?;
    fixture.wait_ready("slimfaas", 1)?;
    Ok(Some(fixture))
}

/// Deploys a function with one replica, and waits for it.
fn deploy(fixture: &Fixture, name: &str, annotations: &[(&str, &str)]) -> Result<()> {
    let workload = Workload { name, replicas: 1, annotations, cpu_request: CPU_REQUEST, ..Workload::default() };
    fixture.apply(&workload.yaml())?;
    fixture.wait_known(name)?;
    wait(&format!("{name} is ready"), SOON, || Ok((fixture.status(name)?["NumberReady"] == 1).then_some(())))
}

/// The autoscaler of the function `example` in `deploy/examples`, for the function `name`.
fn example(fixture: &Fixture, example: &str, name: &str) -> Result<String> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy/examples/autoscalers.yaml");
    let manifests = std::fs::read_to_string(file)?;
    let manifest = manifests.split("---\n").find(|manifest| manifest.contains(&format!("{{name: {example}}}")));
    let manifest = manifest.with_context(|| format!("no example for {example}"))?;
    Ok(manifest.replace(example, name).replace("slimfaas.default", &format!("slimfaas.{}", fixture.namespace)))
}

fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

/// Time from when a call was due to the end of its answer.
type Call = (Duration, Result<()>);

/// Sends each call when it is due, however long earlier ones take. The gaps between calls are random, as with independent
/// callers, and the same in each run.
async fn calls(address: SocketAddr, function: &str, phases: &[Phase]) -> Vec<Call> {
    let request = format!("GET /function/{function}/{CALL} HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n");
    let mut random = Random::new(1);
    let mut gap = |per_second: u32| {
        let rng = (random.below(1 << 20) + 1) as f64 / f64::from(1 << 20);
        // Without calls, longer than any phase.
        Duration::from_secs_f64((-rng.ln() / f64::from(per_second)).min(1e6))
    };
    let mut calls = JoinSet::new();
    let mut begin = Instant::now();
    for &(per_second, seconds) in phases {
        let end = begin + Duration::from_secs(seconds);
        let mut due = begin + gap(per_second);
        while due < end {
            sleep_until(due).await;
            let request = request.clone();
            calls.spawn(async move {
                let answer = call(address, &request).await;
                (due.elapsed(), answer)
            });
            due += gap(per_second);
        }
        sleep_until(end).await;
        begin = end;
    }
    calls.join_all().await
}

async fn call(address: SocketAddr, request: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    ensure!(answer.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&answer));
    Ok(())
}

/// Percentage of calls that waited over a second, 99th percentile in seconds, and errors.
fn summary(calls: &[Call]) -> (f64, f64, Vec<String>) {
    let mut times: Vec<Duration> = calls.iter().map(|(time, _)| *time).collect();
    times.sort();
    let late = times.iter().filter(|time| **time > CALL_TIME + Duration::from_secs(1)).count();
    let failed =
        calls.iter().filter_map(|(time, answer)| Some(format!("after {time:?}: {:#}", answer.as_ref().err()?)));
    (100.0 * late as f64 / times.len() as f64, times[times.len() * 99 / 100].as_secs_f64(), failed.collect())
}

const GATEWAY: &str = "gateway";

/// A change of a function's replicas.
struct Change {
    at: DateTime<Utc>,
    by: &'static str,
    from: u64,
    to: u64,
}

impl Change {
    fn show(&self, start: DateTime<Utc>) {
        let Self { at, by, from, to } = self;
        report::line(format_args!("  {:6.1} s  {by}: {from} to {to}", seconds(*at - start)));
    }
}

fn seconds(time: TimeDelta) -> f64 {
    time.as_seconds_f64()
}

/// All changes of a function that was deployed with one replica, as the API server logged them.
fn changes(fixture: &Fixture, function: &str) -> Result<Vec<Change>> {
    let log = std::fs::read_to_string(audit_log().context("the cluster has no audit log")?)?;
    let mut changes: Vec<Change> = Vec::new();
    for line in log.lines().filter(|line| line.contains(&fixture.namespace)) {
        // The last line may be half written.
        let Ok(event) = serde_json::from_str::<Value>(line) else { continue };
        let object = &event["objectRef"];
        if object["subresource"] != "scale" || object["name"] != function || event["responseStatus"]["code"] != 200 {
            continue;
        }
        let by = match event["user"]["username"].as_str().context("a request has a user")? {
            "autoscalers" => "KEDA",
            "system:serviceaccount:kube-system:horizontal-pod-autoscaler" => "HorizontalPodAutoscaler",
            user if user.ends_with(":slimfaas") => GATEWAY,
            other => anyhow::bail!("{other} scaled {function}"),
        };
        let from = changes.last().map_or(1, |last| last.to);
        // Zero is omitted.
        let to = event["responseObject"]["spec"]["replicas"].as_u64().unwrap_or(0);
        if from != to {
            let at = event["requestReceivedTimestamp"].as_str().context("a request has a time")?;
            changes.push(Change { at: at.parse()?, by, from, to });
        }
    }
    Ok(changes)
}

/// Replicas that were asked for, over time.
fn pod_seconds(changes: &[Change], start: DateTime<Utc>, end: DateTime<Utc>) -> f64 {
    let (mut sum, mut since, mut replicas) = (0.0, start, 1);
    for change in changes {
        sum += seconds(change.at.max(start) - since) * replicas as f64;
        (since, replicas) = (change.at.max(start), change.to);
    }
    sum + seconds(end - since) * replicas as f64
}

/// How often the gateway or the autoscaler restored a number that the other one had changed within the last minute. Waking a
/// function that was put to sleep does not count.
fn undone(changes: &[Change]) -> usize {
    let is_undone = |pair: &&[Change]| {
        let [first, second] = pair else { return false };
        let is_other = (first.by == GATEWAY) != (second.by == GATEWAY);
        is_other && first.to > 0 && second.to == first.from && second.at - first.at < TimeDelta::minutes(1)
    };
    changes.windows(2).filter(is_undone).count()
}
