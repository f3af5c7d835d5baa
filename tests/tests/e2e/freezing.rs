//! Pods of idle functions are frozen, and thawed when they are needed.

mod exec_probes;
mod lost_node;
mod lost_pod;
mod requests;
mod soak;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::http1::Connection;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;

use super::cluster::{TIMEOUT, wait};
use super::fixture::Fixture;
use super::freezable::{
    QUIET, deploy, function, install, is_frozen, pod_of, wait_frozen, wait_serving,
};
use super::pods::{is_stopped, pod_cgroup};

/// Environment variable with the number of randomly timed requests; a soak run uses 2000.
const CYCLES: &str = "SLIMFAAS_FREEZE_CYCLES";
/// Number of functions that are called concurrently.
const FUNCTIONS: usize = 8;

#[test]
fn idle_functions_are_frozen_and_thawed_by_requests() -> Result<()> {
    let Some(fixture) = install("idle_functions_are_frozen", &[QUIET])? else {
        return Ok(());
    };
    deploy(&fixture, "moved", &json!({}))?;
    let idle_since = Instant::now();
    let tcp = json!({"readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 2}});
    let names = ["by-http", "by-tcp"];
    deploy(&fixture, names[0], &json!({}))?;
    let service = deploy(&fixture, names[1], &tcp)?;

    wait_frozen(&fixture, names[0])?;
    let answer = fixture.call(&format!("/function/{}/", names[0]))?;
    ensure!(answer.status == 200, "{}", answer.text());
    let timing = answer.header("server-timing").unwrap_or_default();
    ensure!(
        timing.starts_with("frozen;dur="),
        "its time is not reported: {timing:?}"
    );

    // The gateway also learns of a request that bypasses it.
    wait_frozen(&fixture, names[1])?;
    let mut connection = Connection::open(service)?;
    connection.send("GET / HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n")?;
    ensure!(connection.answer()?.status == 200);
    wait("the gateway knows of the call", TIMEOUT, || {
        Ok((!is_frozen(&fixture, names[1])?).then_some(()))
    })?;

    // A frozen process handles SIGTERM; the pod does not last until the end of its grace period.
    let name = names[0];
    wait_frozen(&fixture, name)?;
    let pod = pod_of(&fixture, name)?["metadata"]["name"]
        .as_str()
        .context("a name")?
        .to_owned();
    fixture.kubectl(&["delete", "pod", &pod, "--wait=true", "--timeout=120s"])?;
    ensure!(fixture.call(&format!("/function/{name}/"))?.status == 200);
    ensure!(pod_of(&fixture, names[1])?["status"]["containerStatuses"][0]["restartCount"] == 0);
    frozen_pod_moves_from_drained_node(&fixture, idle_since)?;
    lost_pod::another_replica_answers(&fixture, names[1])
}

/// A frozen pod is evicted and replaced. Concurrent tests keep their pods, and schedule new ones on
/// the other node.
fn frozen_pod_moves_from_drained_node(fixture: &Fixture, idle_since: Instant) -> Result<()> {
    wait_frozen(fixture, "moved")?;
    // Longer than the gateway waits for the report of a new pod: its age counts, and not the last
    // call's.
    std::thread::sleep(Duration::from_secs(20).saturating_sub(idle_since.elapsed()));
    let node = pod_of(fixture, "moved")?["spec"]["nodeName"]
        .as_str()
        .context("a node")?
        .to_owned();
    let selection = [
        "--pod-selector=app=moved",
        "--ignore-daemonsets",
        "--delete-emptydir-data",
        "--timeout=120s",
    ];
    let drained = fixture
        .cluster
        .kubectl(&[&["drain", &node][..], &selection].concat());
    let moved = drained.and_then(|_| {
        wait("it runs elsewhere", TIMEOUT, || {
            let is_ready = fixture.get("deployment", "moved")?["status"]["readyReplicas"] == 1;
            Ok((is_ready && pod_of(fixture, "moved")?["spec"]["nodeName"] != *node).then_some(()))
        })
    });
    fixture.cluster.kubectl(&["uncordon", &node])?;
    moved?;
    wait_frozen(fixture, "moved")?;
    ensure!(fixture.call("/function/moved/")?.status == 200);
    Ok(())
}

/// An update that thawed or stopped functions would page all their memory in, or lose it.
#[test]
fn updates_of_gateways_and_agents_leave_functions_frozen() -> Result<()> {
    let Some(fixture) = install("updates_leave_functions_frozen", &[QUIET])? else {
        return Ok(());
    };
    // A new gateway has seen no request, and treats the function as in use for this long.
    let mut objects = function("kept", &json!({}));
    let template = &mut objects["items"][0]["spec"]["template"]["metadata"];
    template["annotations"]["SlimFaas/TimeoutSecondBeforeSetReplicasMin"] = json!("20");
    fixture.apply(&objects.to_string())?;
    wait_frozen(&fixture, "kept")?;
    let uid = pod_of(&fixture, "kept")?["metadata"]["uid"]
        .as_str()
        .context("a UID")?
        .to_owned();
    let cgroup = pod_cgroup(&fixture.agents().cgroup, &uid).context("the pod has no cgroup")?;

    let is_over = AtomicBool::new(false);
    let longest = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| -> Result<Duration> {
            let (mut frozen_at, mut longest) = (Instant::now(), Duration::ZERO);
            while !is_over.load(Ordering::Relaxed) {
                if is_stopped(&cgroup)? {
                    frozen_at = Instant::now();
                }
                longest = longest.max(frozen_at.elapsed());
                std::thread::sleep(Duration::from_millis(50));
            }
            Ok(longest)
        });
        let replaced = fixture.delete_pods(&["slimfaas-0"], &[]);
        let replaced = replaced.and_then(|()| fixture.wait_ready("slimfaas", 1));
        std::thread::sleep(Duration::from_secs(18));
        is_over.store(true, Ordering::Relaxed);
        replaced.and(sampler.join().expect("it does not panic"))
    })?;
    // A probe thaws it until it has answered. The gateway would keep it thawed for the inactivity
    // timeout.
    ensure!(
        longest < Duration::from_secs(14),
        "the new gateway thawed the function for {longest:?}"
    );

    fixture
        .agents()
        .kubectl(&["rollout", "restart", "daemonset/slimfaas-agent"])?;
    fixture.agents().wait_ready()?;
    wait_frozen(&fixture, "kept")?;
    ensure!(
        pod_of(&fixture, "kept")?["metadata"]["uid"] == *uid,
        "the function was stopped meanwhile"
    );
    Ok(())
}

/// Sends requests through the gateway and to the Service, at random times around the moment of
/// freezing.
#[test]
fn calls_at_any_moment_are_answered() -> Result<()> {
    let values = &["freezing.quietSeconds=0.5", "freezing.pageOutSeconds=1"];
    let Some(fixture) = install("calls_at_any_moment", values)? else {
        return Ok(());
    };
    let cycles = std::env::var(CYCLES).map_or(Ok(64), |text| text.parse::<usize>())?;
    let names: Vec<String> = (0..FUNCTIONS).map(|number| format!("f{number}")).collect();
    let manifests: String = names
        .iter()
        .map(|name| format!("---\n{}\n", function(name, &json!({}))))
        .collect();
    fixture.apply(&manifests)?;
    let mut targets = Vec::new();
    for name in &names {
        targets.push((name.clone(), wait_serving(&fixture, name)?));
    }
    let gateway = fixture.address;
    let callers: Vec<_> = targets
        .into_iter()
        .enumerate()
        .map(|(seed, (name, service))| {
            std::thread::spawn(move || -> Result<(usize, Duration)> {
                let mut random = Random::new(seed as u64);
                let (mut frozen, mut slowest) = (0, Duration::ZERO);
                for _ in 0..cycles / FUNCTIONS {
                    std::thread::sleep(random.millis(0, 5000));
                    let by_gateway = random.below(2) == 0;
                    let (address, path) = if by_gateway {
                        (gateway, format!("/function/{name}/"))
                    } else {
                        (service, "/".to_owned())
                    };
                    let began = Instant::now();
                    let mut connection = Connection::open(address)?;
                    connection.send(format!(
                        "GET {path} HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n"
                    ))?;
                    let answer = connection
                        .answer()
                        .with_context(|| format!("{name} by {address}"))?;
                    ensure!(
                        answer.status == 200,
                        "{name} by {address}: {}",
                        answer.text()
                    );
                    frozen += usize::from(
                        answer
                            .header("server-timing")
                            .is_some_and(|timing| timing.contains("frozen")),
                    );
                    slowest = slowest.max(began.elapsed());
                }
                Ok((frozen, slowest))
            })
        })
        .collect();
    let results = callers
        .into_iter()
        .map(|caller| caller.join().expect("no caller panics"));
    let results = results.collect::<Result<Vec<_>>>()?;
    let frozen: usize = results.iter().map(|(frozen, _)| frozen).sum();
    let slowest = results.iter().map(|(_, slowest)| slowest).max();
    report::line(format_args!(
        "{cycles} calls, none lost; {frozen} by the gateway found a frozen pod; slowest {slowest:?}"
    ));
    ensure!(frozen > 0, "no call found a frozen pod");
    Ok(())
}
