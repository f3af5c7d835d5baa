//! Functions whose pods are frozen when they are not in use. `applications` measures real ones.

mod applications;
mod exec_probes;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::http1::Connection;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;

use super::cluster::wait;
use super::fixture::{Fixture, Install, cluster_cgroup, in_agents};

const SOON: Duration = Duration::from_secs(60);
/// Calls at any moment; a thorough run has 2000.
const CYCLES: &str = "SLIMFAAS_FREEZE_CYCLES";
/// Functions that are called at the same time.
const FUNCTIONS: usize = 8;

/// A gateway, and agents that freeze pods after so many seconds. `None` after saying why there is none.
fn install(test: &str, options: &[(&str, &str)]) -> Result<Option<Fixture>> {
    let Some(cgroup) = cluster_cgroup(test) else { return Ok(None) };
    let in_pod = in_agents(&cgroup)?;
    let agents_cgroup = Some(&*in_pod);
    let Some(fixture) =
        Fixture::install(test, &Install { agents_cgroup, freezing: Some(options), ..Install::default() })?
    else {
        return Ok(None);
    };
    let ready = wait("the agents are ready", SOON, || {
        let status = &fixture.get("daemonset", "slimfaas-agent")?["status"];
        let all = status["desiredNumberScheduled"].as_u64().filter(|count| *count > 0);
        Ok((all.is_some() && status["numberReady"].as_u64() == all).then_some(()))
    });
    ready.with_context(|| {
        let selector = "--selector=app.kubernetes.io/component=agent";
        let logs = fixture.kubectl(&["logs", selector, "--tail=20", "--prefix", "--all-containers"]);
        let described = fixture.kubectl(&["describe", "pods", selector]);
        format!("{}\n{}", logs.unwrap_or_default(), described.unwrap_or_default())
    })?;
    Ok(Some(fixture))
}

/// Takes the agents away, which belong to no namespace alone.
fn uninstall(fixture: &Fixture) -> Result<()> {
    fixture.kubectl(&["delete", "daemonset", "slimfaas-agent", "--wait=true"])?;
    fixture.cluster.kubectl(&["delete", "clusterrole,clusterrolebinding", "slimfaas-agent"]).map(drop)
}

/// A Deployment with one pod and its Service. `container` adds to its container.
fn function(name: &str, container: &Value) -> Value {
    let labels = json!({"app": name});
    let mut main = json!({
        "name": "main", "image": "slimfaas-example:dev", "imagePullPolicy": "Never",
        "env": [{"name": "PORT", "value": "8080"}, {"name": "FUNCTION_NAME", "value": name}],
        "ports": [{"containerPort": 8080}],
        "readinessProbe": {"httpGet": {"path": "/", "port": 8080}, "periodSeconds": 5},
    });
    let fields = main.as_object_mut().expect("an object");
    fields.extend(container.as_object().cloned().unwrap_or_default());
    let annotations = json!({
        "SlimFaas/Function": "true", "SlimFaas/FreezeSeconds": "86400",
        "SlimFaas/TimeoutSecondBeforeSetReplicasMin": "1",
    });
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
            "replicas": 1, "selector": {"matchLabels": labels}, "template": {
                "metadata": {"labels": labels, "annotations": annotations},
                "spec": {"containers": [main]},
            },
        }},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
         "spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}},
    ]})
}

/// Waits until the gateway says that all pods of the function are frozen.
fn wait_frozen(fixture: &Fixture, name: &str) -> Result<()> {
    let outcome = wait(&format!("{name} is frozen"), SOON, || Ok(is_frozen(fixture, name)?.then_some(())));
    outcome.with_context(|| {
        let selector = "--selector=app.kubernetes.io/component=agent";
        let logs = fixture.kubectl(&["logs", selector, "--tail=20", "--prefix", "--all-containers"]);
        format!("{}\n{}", fixture.status(name).unwrap_or_default(), logs.unwrap_or_default())
    })
}

fn is_frozen(fixture: &Fixture, name: &str) -> Result<bool> {
    let status = fixture.status(name)?;
    Ok(status["NumberFrozen"] == status["NumberReady"] && status["NumberReady"] != 0)
}

/// Deploys a function and waits until its Service works. Returns the Service's address.
fn deploy(fixture: &Fixture, name: &str, container: &Value) -> Result<SocketAddr> {
    fixture.apply(&function(name, container).to_string())?;
    wait(&format!("{name} is ready"), SOON, || {
        Ok((fixture.get("deployment", name)?["status"]["readyReplicas"] == 1).then_some(()))
    })?;
    fixture.wait_known(name)?;
    ensure!(fixture.call(&format!("/function/{name}/"))?.status == 200);
    let address = fixture.get("service", name)?["spec"]["clusterIP"].as_str().context("an address")?.parse()?;
    Ok(SocketAddr::new(address, 80))
}

fn pod_of(fixture: &Fixture, name: &str) -> Result<Value> {
    let mut pods = fixture.list("pods", &format!("app={name}"))?;
    pods.retain(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    pods.pop().context("it has no pod")
}

#[test]
fn idle_functions_are_frozen_and_answer_at_once() -> Result<()> {
    let options = &[("SLIMFAAS_FREEZE_QUIET_SECONDS", "1")];
    let Some(fixture) = install("idle_functions_are_frozen", options)? else { return Ok(()) };
    let tcp = json!({"readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 2}});
    let names = ["by-http", "by-tcp"];
    let mut services = Vec::new();
    for (name, probe) in names.into_iter().zip([json!({}), tcp]) {
        services.push(deploy(&fixture, name, &probe)?);
    }
    for (name, service) in names.into_iter().zip(services) {
        for _ in 0..3 {
            wait_frozen(&fixture, name)?;
            let began = Instant::now();
            let answer = fixture.call(&format!("/function/{name}/"))?;
            ensure!(answer.status == 200, "{name}: {}", answer.text());
            let timing = answer.header("server-timing").unwrap_or_default();
            ensure!(timing.starts_with("frozen;dur="), "its time is not reported: {timing:?}");
            report::line(format_args!("{name}: {:?}, {timing}", began.elapsed()));
        }
        // Past the gateway, which learns of it.
        wait_frozen(&fixture, name)?;
        let mut connection = Connection::open(service)?;
        connection.send("GET / HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n")?;
        ensure!(connection.answer()?.status == 200);
        wait("the gateway knows of the call", SOON, || Ok((!is_frozen(&fixture, name)?).then_some(())))?;
    }
    // Its process gets the signal at once, and not after the grace period.
    let name = names[0];
    wait_frozen(&fixture, name)?;
    let began = Instant::now();
    let pod = pod_of(&fixture, name)?["metadata"]["name"].as_str().context("a name")?.to_owned();
    fixture.kubectl(&["delete", "pod", &pod, "--wait=true"])?;
    ensure!(began.elapsed() < Duration::from_secs(15), "its end took {:?}", began.elapsed());
    ensure!(fixture.call(&format!("/function/{name}/"))?.status == 200);
    ensure!(pod_of(&fixture, names[1])?["status"]["containerStatuses"][0]["restartCount"] == 0);
    uninstall(&fixture)
}

/// The pod gets its signal while it is frozen, and another one takes its place.
#[test]
fn a_frozen_function_moves_from_a_drained_node() -> Result<()> {
    let options = &[("SLIMFAAS_FREEZE_QUIET_SECONDS", "1")];
    let Some(fixture) = install("a_frozen_function_moves", options)? else { return Ok(()) };
    deploy(&fixture, "moved", &json!({}))?;
    wait_frozen(&fixture, "moved")?;
    // Longer than the gateway waits for the report of a new pod: its age counts, and not the last call's.
    std::thread::sleep(Duration::from_secs(15));
    let node = pod_of(&fixture, "moved")?["spec"]["nodeName"].as_str().context("a node")?.to_owned();
    let began = Instant::now();
    let selection = ["--pod-selector=app=moved", "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=60s"];
    let drained = fixture.cluster.kubectl(&[&["drain", &node][..], &selection].concat());
    let took = began.elapsed();
    let moved = drained.and_then(|_| {
        wait("it runs elsewhere", SOON, || {
            let is_ready = fixture.get("deployment", "moved")?["status"]["readyReplicas"] == 1;
            Ok((is_ready && pod_of(&fixture, "moved")?["spec"]["nodeName"] != *node).then_some(()))
        })
    });
    fixture.cluster.kubectl(&["uncordon", &node])?;
    moved?;
    ensure!(took < Duration::from_secs(20), "it took {took:?} to drain the node");
    wait_frozen(&fixture, "moved")?;
    ensure!(fixture.call("/function/moved/")?.status == 200);
    uninstall(&fixture)
}

/// Whether a container of the pod is frozen, as the kernel sees it.
fn is_stopped(cgroup: &Path, uid: &str) -> Result<bool> {
    let search = ["-path", &format!("*{uid}*"), "-name", "cgroup.events", "-exec", "grep", "-l", "frozen 1", "{}", ";"];
    Ok(!Command::new("find").arg(cgroup).args(search).output()?.stdout.is_empty())
}

/// Otherwise each update would cost all functions their memory.
#[test]
fn updates_of_gateways_and_agents_leave_functions_frozen() -> Result<()> {
    let test = "updates_leave_functions_frozen";
    let options = &[("SLIMFAAS_FREEZE_QUIET_SECONDS", "1")];
    let (Some(cgroup), Some(fixture)) = (cluster_cgroup(test), install(test, options)?) else { return Ok(()) };
    // A gateway that knows of no call takes the function for used for as long.
    let mut objects = function("kept", &json!({}));
    let template = &mut objects["items"][0]["spec"]["template"]["metadata"];
    template["annotations"]["SlimFaas/TimeoutSecondBeforeSetReplicasMin"] = json!("20");
    fixture.apply(&objects.to_string())?;
    wait_frozen(&fixture, "kept")?;
    let uid = pod_of(&fixture, "kept")?["metadata"]["uid"].as_str().context("a UID")?.to_owned();

    let is_over = AtomicBool::new(false);
    let part = std::thread::scope(|scope| {
        let looks = scope.spawn(|| -> Result<f64> {
            let (mut frozen, mut all) = (0.0, 0.0);
            while !is_over.load(Ordering::Relaxed) {
                frozen += f64::from(u8::from(is_stopped(&cgroup, &uid)?));
                all += 1.0;
                std::thread::sleep(Duration::from_millis(50));
            }
            Ok(frozen / all)
        });
        let replaced = fixture.kubectl(&["delete", "pod", "slimfaas-0", "--wait=true"]);
        let replaced = replaced.and_then(|_| fixture.wait_ready("slimfaas", 1));
        std::thread::sleep(Duration::from_secs(10));
        is_over.store(true, Ordering::Relaxed);
        replaced.and(looks.join().expect("it does not panic"))
    })?;
    report::line(format_args!("frozen for {:.0} % of the time while the gateway was replaced", part * 100.0));
    // Probes thaw it for moments.
    ensure!(part > 0.8, "the new gateway had it thawed");

    fixture.kubectl(&["rollout", "restart", "daemonset/slimfaas-agent"])?;
    fixture.kubectl(&["rollout", "status", "daemonset/slimfaas-agent", "--timeout=60s"])?;
    wait_frozen(&fixture, "kept")?;
    ensure!(pod_of(&fixture, "kept")?["metadata"]["uid"] == *uid, "the function was stopped meanwhile");
    uninstall(&fixture)
}

/// By the gateway and past it, at random moments around the one at which a pod is frozen.
#[test]
fn calls_at_any_moment_are_answered() -> Result<()> {
    let options = &[("SLIMFAAS_FREEZE_QUIET_SECONDS", "0.5"), ("SLIMFAAS_PAGE_OUT_SECONDS", "1")];
    let Some(fixture) = install("calls_at_any_moment", options)? else { return Ok(()) };
    let cycles = std::env::var(CYCLES).map_or(Ok(64), |text| text.parse::<usize>())?;
    let names: Vec<String> = (0..FUNCTIONS).map(|number| format!("f{number}")).collect();
    let mut targets = Vec::new();
    for name in &names {
        targets.push((name.clone(), deploy(&fixture, name, &json!({}))?));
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
                    let (address, path) =
                        if by_gateway { (gateway, format!("/function/{name}/")) } else { (service, "/".to_owned()) };
                    let began = Instant::now();
                    let mut connection = Connection::open(address)?;
                    connection.send(format!("GET {path} HTTP/1.1\r\nhost: e2e\r\nconnection: close\r\n\r\n"))?;
                    let answer = connection.answer().with_context(|| format!("{name} by {address}"))?;
                    ensure!(answer.status == 200, "{name} by {address}: {}", answer.text());
                    frozen +=
                        usize::from(answer.header("server-timing").is_some_and(|timing| timing.contains("frozen")));
                    slowest = slowest.max(began.elapsed());
                }
                Ok((frozen, slowest))
            })
        })
        .collect();
    let results = callers.into_iter().map(|caller| caller.join().expect("no caller panics"));
    let results = results.collect::<Result<Vec<_>>>()?;
    let frozen: usize = results.iter().map(|(frozen, _)| frozen).sum();
    let slowest = results.iter().map(|(_, slowest)| slowest).max();
    report::line(format_args!(
        "{cycles} calls, none lost; {frozen} by the gateway found a frozen pod; slowest {slowest:?}"
    ));
    ensure!(frozen > 0, "no call found a frozen pod");
    uninstall(&fixture)
}
