//! Load generation and replica history for functions that are scaled by a HorizontalPodAutoscaler
//! or KEDA. Shared by the `keda` test and the `cluster` benchmark.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, Utc};
use serde_json::Value;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::cluster::{TIMEOUT, audit_log, wait};
use super::fixture::{Fixture, Install};
use super::functions::Workload;

/// Request that waits for 97 ms and computes for 3 ms.
const CALL: &str = "slow?ms=97&cpu_ms=3";
const CALL_TIME: Duration = Duration::from_millis(100);
/// CPU usage of a replica at its concurrency limit, in millicores. With this request, 70 % CPU
/// utilization equals 70 % of the limit, which is the best target for a HorizontalPodAutoscaler.
const CPU_REQUEST: u32 = 65;
pub(super) const CONCURRENCY_LIMIT: (&str, &str) = ("SlimFaas/NumberParallelRequestPerPod", "2");
pub(super) const LIMIT_CALLS: (&str, &str) = ("SlimFaas/LimitSynchronousCalls", "true");
pub(super) const SCALE: (&str, &str) = ("SlimFaas/Scale", r#"{"ReplicaMax": 10}"#);

/// Load phase: requests per second, and duration in seconds.
pub(super) type Phase = (u32, u64);

/// Installs a gateway with enough memory for all waiting requests.
pub(super) fn install(test: &str) -> Result<Option<Fixture>> {
    let Some(fixture) = Fixture::install(test, &Install::default())? else {
        return Ok(None);
    };
    fixture.kubectl(&[
        "set",
        "resources",
        "statefulset/slimfaas",
        "--limits=memory=2Gi",
    ])?;
    fixture.wait_ready("slimfaas", 1)?;
    Ok(Some(fixture))
}

/// Deploys a function with one replica, and waits for it.
pub(super) fn deploy(fixture: &Fixture, name: &str, annotations: &[(&str, &str)]) -> Result<()> {
    let workload = Workload {
        name,
        replicas: 1,
        annotations,
        cpu_request: CPU_REQUEST,
        ..Workload::default()
    };
    fixture.apply(&workload.yaml())?;
    fixture.wait_known(name)?;
    wait(&format!("{name} is ready"), TIMEOUT, || {
        Ok((fixture.status(name)?["NumberReady"] == 1).then_some(()))
    })
}

/// Returns the autoscaler of the function `example` in `deploy/examples`, adapted to the function
/// `name`.
pub(super) fn example(fixture: &Fixture, example: &str, name: &str) -> Result<String> {
    let file =
        Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy/examples/autoscalers.yaml");
    let manifests = std::fs::read_to_string(file)?;
    let manifest = manifests
        .split("---\n")
        .find(|manifest| manifest.contains(&format!("{{name: {example}}}")));
    let manifest = manifest.with_context(|| format!("no example for {example}"))?;
    Ok(manifest.replace(example, name).replace(
        "slimfaas.slimfaas",
        &format!("slimfaas.{}", fixture.namespace),
    ))
}

pub(super) fn runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?)
}

/// Latency of a request, measured from when it was due, and its result.
type Call = (Duration, Result<()>);

/// Sends each request when it is due, however long earlier ones take. The gaps are random, as with
/// independent callers, and the same in each run.
pub(super) async fn calls(address: SocketAddr, function: &str, phases: &[Phase]) -> Vec<Call> {
    let request = format!(
        "GET /function/{function}/{CALL} HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n"
    );
    let mut random = Random::new(1);
    let mut gap = |per_second: u32| {
        let uniform = (random.below(1 << 20) + 1) as f64 / f64::from(1 << 20);
        // At a rate of zero, the gap is longer than any phase.
        Duration::from_secs_f64((-uniform.ln() / f64::from(per_second)).min(1e6))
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
    ensure!(
        answer.starts_with(b"HTTP/1.1 200 "),
        "{}",
        String::from_utf8_lossy(&answer)
    );
    Ok(())
}

/// Percentage of calls that waited over a second, 99th percentile in seconds, and errors.
pub(super) fn summary(calls: &[Call]) -> (f64, f64, Vec<String>) {
    let mut times: Vec<Duration> = calls.iter().map(|(time, _)| *time).collect();
    times.sort();
    let late = times
        .iter()
        .filter(|time| **time > CALL_TIME + Duration::from_secs(1))
        .count();
    let failed = calls
        .iter()
        .filter_map(|(time, answer)| Some(format!("after {time:?}: {:#}", answer.as_ref().err()?)));
    (
        100.0 * late as f64 / times.len() as f64,
        times[times.len() * 99 / 100].as_secs_f64(),
        failed.collect(),
    )
}

pub(super) const GATEWAY: &str = "gateway";

/// A change of a function's replicas.
pub(super) struct Change {
    pub(super) at: DateTime<Utc>,
    pub(super) by: &'static str,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl Change {
    pub(super) fn show(&self, start: DateTime<Utc>) {
        let Self { at, by, from, to } = self;
        report::line(format_args!(
            "  {:6.1} s  {by}: {from} to {to}",
            (*at - start).as_seconds_f64()
        ));
    }
}

/// All changes of a function that was deployed with one replica, as the API server logged them.
pub(super) fn changes(fixture: &Fixture, function: &str) -> Result<Vec<Change>> {
    let log = std::fs::read_to_string(audit_log().context("the cluster has no audit log")?)?;
    let mut changes: Vec<Change> = Vec::new();
    for line in log.lines().filter(|line| line.contains(&fixture.namespace)) {
        // The last line may be half written.
        let Ok(event) = serde_json::from_str::<Value>(line) else {
            continue;
        };
        let object = &event["objectRef"];
        if object["subresource"] != "scale"
            || object["name"] != function
            || event["responseStatus"]["code"] != 200
        {
            continue;
        }
        let by = match event["user"]["username"]
            .as_str()
            .context("a request has a user")?
        {
            "autoscalers" => "KEDA",
            "system:serviceaccount:kube-system:horizontal-pod-autoscaler" => {
                "HorizontalPodAutoscaler"
            }
            user if user.ends_with(":slimfaas") => GATEWAY,
            other => anyhow::bail!("{other} scaled {function}"),
        };
        let from = changes.last().map_or(1, |last| last.to);
        // Zero is omitted.
        let to = event["responseObject"]["spec"]["replicas"]
            .as_u64()
            .unwrap_or(0);
        if from != to {
            let at = event["requestReceivedTimestamp"]
                .as_str()
                .context("a request has a time")?;
            changes.push(Change {
                at: at.parse()?,
                by,
                from,
                to,
            });
        }
    }
    Ok(changes)
}
