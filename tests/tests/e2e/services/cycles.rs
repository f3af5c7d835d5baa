//! Functions sleep and wake under calls that aim at the switch, while kube-proxy is paused at
//! random.
//!
//! Callers in pods use new connections, kept ones and gRPC, and must lose no call. No agent sees
//! the callers of a NodePort, and Traefik chooses pods by itself. Their calls must not be lost if
//! the function has a `preStop` hook, as the guide recommends, and are only reported if it has
//! none.
//!
//! This test has a known flake. After a pause, kube-proxy may need another `minSyncPeriod` (1 s) to
//! remove an endpoint, so the longest pauses can outlast the hook. A NodePort call is then refused
//! within about a second of the old pod's SIGTERM, and the log of that node's kube-proxy has a gap
//! of about 5 s before it. Any other lost call is a defect.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::Utc;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use slimfaas_tests::http1::Connection;
use slimfaas_tests::random::Random;
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

use super::super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::super::fixture::Fixture;
use super::super::functions::{FUNCTION, Workload};
use super::super::pods::PodInfo;
use super::super::tenants::deploy_traefik;
use super::{IDLE, WAKE, deploy, deploy_callers, enter, install, metric, wait_state};

/// Environment variables with the number of cycles, the process IDs of kube-proxy, and the seed.
const CYCLES: &str = "SLIMFAAS_SERVICE_CYCLES";
const PROXIES: &str = "SLIMFAAS_PROXY_PIDS";
const SEED: &str = "SLIMFAAS_SEED";
const CYCLES_DEFAULT: u32 = 40;

struct CycleRun<'a> {
    fixture: &'a Fixture,
    callers: Vec<PodInfo>,
    ingress: SocketAddr,
    is_over: AtomicBool,
    /// The number of calls of each kind, and the errors of the lost ones.
    calls: Mutex<BTreeMap<&'static str, (u64, Vec<String>)>>,
}

#[test]
fn no_call_is_lost_while_functions_sleep_and_wake() -> Result<()> {
    let cycles = std::env::var(CYCLES)
        .map_or(Ok(CYCLES_DEFAULT), |text| text.parse())
        .context(CYCLES)?;
    let Some(fixture) = install("service_cycles", ClusterAccess::Exclusive, 2)? else {
        return Ok(());
    };
    let proxies = std::env::var(PROXIES).unwrap_or_default();
    let proxies: Vec<Pid> = proxies
        .split(',')
        .filter_map(|id| Pid::from_raw(id.parse().ok()?))
        .collect();
    if proxies.is_empty() {
        skip_or_fail(
            "e2e",
            "service_cycles",
            format_args!("{PROXIES} is not set"),
        );
        return Ok(());
    }

    let seed = Random::from_environment(SEED)?.seed;
    let callers = deploy_callers(&fixture)?;
    deploy_traefik(&fixture, &callers[0].node)?;
    // A closing covers only new connections; idle ones end as in any rollout.
    let path = "/spec/template/spec/containers/0/args/-";
    let patch =
        json!([{"op": "add", "path": path, "value": "--serverstransport.maxidleconnsperhost=-1"}]);
    fixture.kubectl(&[
        "patch",
        "deployment/traefik",
        "--type=json",
        &format!("--patch={patch}"),
    ])?;
    fixture.kubectl(&["rollout", "status", "deployment/traefik", "--timeout=5m"])?;

    let run = &CycleRun {
        fixture: &fixture,
        callers,
        ingress: fixture.service_address("traefik", 5000)?,
        is_over: AtomicBool::new(false),
        calls: Mutex::default(),
    };
    let functions = (0..(cycles / 8).clamp(12, 36))
        .map(|number| run.deploy(number))
        .collect::<Result<Vec<_>>>()?;
    for function in &functions {
        wait_state(&fixture, &run.callers[0], &function.name, "Held")?;
    }

    let mut done = 0.0;
    let mut called = 0.0;
    let outcome = std::thread::scope(|scope| {
        let random = |number: usize| Random::new(seed + number as u64);
        let pausing = proxies
            .iter()
            .enumerate()
            .map(|(at, proxy)| scope.spawn(move || run.pause(*proxy, random(100 + at))));
        let calling = functions
            .iter()
            .enumerate()
            .map(|(at, function)| scope.spawn(move || run.call(function, random(at))));
        let threads: Vec<_> = pausing.chain(calling).collect();

        let outcome = (1..=cycles.div_ceil(20)).try_for_each(|step| {
            wait("twenty more cycles", TIMEOUT, || {
                done = run.closings("done")?;
                called = run.closings("called")?;
                Ok((done >= f64::from(cycles.min(20 * step))).then_some(()))
            })?;
            report::line(format_args!("e2e/service cycles: {done} of {cycles}"));
            Ok(())
        });

        run.is_over.store(true, Ordering::Relaxed);
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().expect("errors are returned"))
            .and(outcome)
    });

    report::line(format_args!(
        "e2e/service cycles: seed {seed}, {done} cycles, {called} closings ended by a call"
    ));
    let calls = run.calls.lock().expect("no thread panics");
    for (kind, (count, lost)) in &*calls {
        report::line(format_args!(
            "e2e/service cycles: {kind}: {} of {count} calls lost {:?}",
            lost.len(),
            lost.first()
        ));
    }

    let lost: Vec<_> = calls
        .iter()
        .filter(|(kind, _)| !kind.ends_with("without preStop"))
        .flat_map(|(_, (_, errors))| errors)
        .collect();
    ensure!(lost.is_empty(), "{lost:#?}\n{}", fixture.logs());
    outcome.with_context(|| fixture.logs())
}

struct CyclingFunction {
    name: String,
    service: SocketAddr,
    node_port: SocketAddr,
    has_pre_stop: bool,
    is_grpc: bool,
}

impl CycleRun<'_> {
    fn deploy(&self, number: u32) -> Result<CyclingFunction> {
        let name = format!("f{number}");
        let has_pre_stop = number.is_multiple_of(2);
        let is_grpc = number.is_multiple_of(3);
        let protocol = (
            "SlimFaas/AppProtocol",
            ["h2c", "http1", "tcp"][number as usize % 3],
        );
        let workload = Workload {
            name: &name,
            annotations: &[FUNCTION, WAKE, (IDLE, "1"), protocol],
            pre_stop: has_pre_stop,
            // Kubernetes calls the others ready before they listen.
            probe_period: (number % 4 < 2).then_some(1),
            start_delay: 300,
            ..Workload::default()
        };
        let service = deploy(self.fixture, &workload, json!({"type": "NodePort"}))?;

        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
        let ingress = json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "Ingress",
            "metadata": {"name": name},
            "spec": {"rules": [{"host": name, "http": {"paths": [path]}}]},
        });
        self.fixture.apply(&ingress.to_string())?;

        let port = self.fixture.get("service", &name)?["spec"]["ports"][0]["nodePort"].clone();
        let node =
            self.fixture.cluster.nodes()?["items"][1]["status"]["addresses"][0]["address"].clone();
        let node_port =
            format!("{}:{port}", node.as_str().context("a node has an address")?).parse()?;
        Ok(CyclingFunction {
            name,
            service,
            node_port,
            has_pre_stop,
            is_grpc,
        })
    }

    fn closings(&self, outcome: &str) -> Result<f64> {
        let gateways = self
            .fixture
            .list("pods", "app.kubernetes.io/name=slimfaas")?;
        let count =
            |gateway: PodInfo| metric(gateway.at(5000), "slimfaas_service_switches_total", outcome);
        gateways.iter().filter_map(PodInfo::of).map(count).sum()
    }

    fn pause(&self, proxy: Pid, mut random: Random) -> Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            std::thread::sleep(random.millis(0, 5000));
            kill_process(proxy, Signal::STOP)?;
            std::thread::sleep(random.millis(0, 5000));
            kill_process(proxy, Signal::CONT)?;
        }
        Ok(())
    }

    fn call(&self, function: &CyclingFunction, mut random: Random) -> Result<()> {
        let mut actors = self
            .callers
            .iter()
            .map(|pod| enter(self.fixture, pod))
            .collect::<Result<Vec<_>>>()?;
        let address = function.service;
        let from_outside = |address| call_from_outside(address, &function.name);

        // The first call follows the creation of the Service, which proxies must learn first.
        wait("the Service works", TIMEOUT, || {
            from_outside(self.ingress)?;
            actors
                .iter_mut()
                .try_for_each(|actor| actor.send(&format!("post {address} 1")).map(drop))
                .map(Some)
        })?;

        let mut burst = 0;
        while !self.is_over.load(Ordering::Relaxed) {
            // The pod stops about 5.5 s after a call. A burst lasts until connections go straight
            // to it.
            burst = if burst == 0 && random.below(4) == 0 {
                24
            } else {
                burst.max(1) - 1
            };
            std::thread::sleep(if burst > 0 {
                Duration::from_millis(500)
            } else {
                random.millis(4500, 9000)
            });

            let actor = &mut actors[random.below(2)];
            let (kind, result) = match random.below(6) {
                0 if function.has_pre_stop => {
                    ("NodePort with preStop", from_outside(function.node_port))
                }
                0 => ("NodePort without preStop", from_outside(function.node_port)),
                5 if function.has_pre_stop => ("Traefik with preStop", from_outside(self.ingress)),
                5 => ("Traefik without preStop", from_outside(self.ingress)),
                1 => (
                    "kept connection",
                    actor.send(&format!("post {address} 3")).map(drop),
                ),
                2 | 3 if function.is_grpc => {
                    ("gRPC", actor.send(&format!("grpc {address}")).map(drop))
                }
                _ => (
                    "new connection",
                    actor.send(&format!("post {address} 1")).map(drop),
                ),
            };

            let mut calls = self.calls.lock().expect("no thread panics");
            let (count, lost) = calls.entry(kind).or_default();
            *count += 1;
            if let Err(error) = result {
                lost.push(format!("{} at {}: {error:#}", function.name, Utc::now()));
            }
        }
        Ok(())
    }
}

fn call_from_outside(address: SocketAddr, host: &str) -> Result<()> {
    let mut connection = Connection::open_within(address, Duration::from_secs(5))?;
    connection.stream().set_read_timeout(Some(TIMEOUT))?;
    connection.send(format!(
        "POST /echo HTTP/1.1\r\nhost: {host}\r\ncontent-length: 1\r\n\r\nx"
    ))?;
    let status = connection.answer()?.status;
    ensure!(status == 200, "status {status}");
    Ok(())
}
