//! Compares the throughput of an awake function's Service with the same Service on a cluster
//! without SlimFaas. `docs/reference/benchmarks.md` has the results.
//!
//! A shared machine's speed drifts by tens of percent within seconds. So the load takes turns on
//! one CPU with a control: the same programs behind another Service, but outside of the cluster's
//! cgroup, where no eBPF program runs for them. The same measurement without SlimFaas gives the
//! difference that remains between the two.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::process::{Scratch, Server};
use slimfaas_tests::{http1, report, tools};

use super::agents::{Agents, cluster_cgroup};
use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::{FUNCTION, Workload};
use super::pods::{PodInfo, pod_processes};

/// Number of times that the agents and the gateway are installed and removed. The pods stay the
/// same.
const ROUNDS: usize = 3;
/// Samples of each load in each half of a round.
const SAMPLES: usize = 5;
/// Turns in a sample, and the duration of one.
const TURNS: usize = 100;
const TURN: Duration = Duration::from_millis(40);
/// The CPU of clients and servers. On one CPU, any added work lowers the throughput.
const CPU: &str = "0";
/// Names of the loads, with their options of wrk.
const LOADS: [(&str, &[&str]); 2] = [
    ("kept connections", &[]),
    ("a connection per request", &["--header=connection: close"]),
];
const EXAMPLE_PORT: u16 = 8080;
const CONTROL_PORT: u16 = 8081;
const CHART_VALUES: &str = "image.tag=dev,image.pullPolicy=Never,services.enabled=true";

const CPU_REQUEST_MILLICORES: u32 = 500;

/// The samples of each of the [`LOADS`].
type LoadSamples = [Vec<f64>; 2];

/// The client's pod, and the Services that it calls.
struct ServiceBench {
    cgroup: PathBuf,
    network: PathBuf,
    function: SocketAddr,
    control: SocketAddr,
    client: PodInfo,
    _control_server: Server,
}

/// Measures the throughput of Services in alternating rounds, with and without SlimFaas installed.
pub(super) fn compare() -> Result<()> {
    // Each setup step returns `None` if this machine cannot run it, which skips the benchmark.
    let Some(cluster) = cluster_cgroup("throughput") else {
        return Ok(());
    };
    let Some(fixture) = Fixture::empty("throughput", ClusterAccess::Exclusive)? else {
        return Ok(());
    };
    let scratch = Scratch::new("control")?;
    let bench = ServiceBench::deploy(&fixture, &cluster, &scratch)?;

    let mut with_slimfaas = LoadSamples::default();
    let mut baseline = LoadSamples::default();
    for round in 1..=ROUNDS {
        bench.measure(&mut baseline)?;

        // `fixture` already holds exclusive access to the cluster.
        let Some(agents) = Agents::install("throughput", ClusterAccess::Held, &[])? else {
            return Ok(());
        };
        let chart = Renderer::find()?;
        chart.install(&fixture.namespace, &[CHART_VALUES])?;
        agents.wait_ready()?;
        bench.wait_until_counted(&fixture)?;

        bench.measure(&mut with_slimfaas)?;
        chart.uninstall(&fixture.namespace)?;
        report::line(format_args!("round {round} of {ROUNDS}"));
    }

    print_table(&with_slimfaas, &baseline);
    Ok(())
}

fn print_table(samples_with: &LoadSamples, samples_without: &LoadSamples) {
    report::line("| load | function ÷ control, without SlimFaas | with | ratio ± standard error |");
    for (load, (name, _)) in LOADS.iter().enumerate() {
        let (with, error_with) = mean(&samples_with[load]);
        let (without, error_without) = mean(&samples_without[load]);
        let ratio = with / without;
        // The relative errors of a quotient add in quadrature.
        let error = ratio * (error_with / with).hypot(error_without / without);
        report::line(format_args!(
            "| {name} | {without:.3} | {with:.3} | {ratio:.3} ± {error:.3} |"
        ));
    }
}

fn pin_to_cpu(pod: &PodInfo, cluster: &Path) -> Result<()> {
    for (_, id) in pod_processes(&pod.cgroup(cluster)?) {
        let taskset = Command::new("taskset")
            .args(["-apc", CPU, &id.to_string()])
            .output()?;
        ensure!(taskset.status.success());
    }
    Ok(())
}

/// Starts the example function in the pod's network namespace, but outside of its cgroup.
fn start_control(pod: &PodInfo, cluster: &Path, scratch: &Scratch) -> Result<Server> {
    let (_, network) = pod.container(cluster)?;
    let mut server = Command::new("nsenter");
    server
        .arg(format!("--net={}", network.display()))
        .args(["taskset", "-c", CPU])
        .arg(tools::gateway_binary()?)
        .args(["example-function", &format!("--port={CONTROL_PORT}")]);
    Server::start("control", &mut server, pod.at(CONTROL_PORT), scratch.path())
}

/// Deploys the example with a Service of its name that leads to `target_port`, and returns its pod.
fn deploy(
    fixture: &Fixture,
    name: &str,
    annotations: &[(&str, &str)],
    target_port: u16,
) -> Result<PodInfo> {
    // Probes are disabled, since they would take CPU time from one side of the comparison only.
    let workload = Workload {
        name,
        replicas: 1,
        annotations,
        cpu_request: CPU_REQUEST_MILLICORES,
        probe_period: None,
        ..Workload::default()
    };
    let spec =
        json!({"selector": {"app": name}, "ports": [{"port": 80, "targetPort": target_port}]});
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    fixture.apply(&format!("{}{service}", workload.yaml()))?;

    wait("the pod is ready", TIMEOUT, || {
        let pods = fixture.list("pods", &format!("app={name}"))?;
        Ok(pods.iter().filter_map(PodInfo::of).find(|pod| pod.ready))
    })
}

impl ServiceBench {
    fn deploy(fixture: &Fixture, cluster: &Path, scratch: &Scratch) -> Result<Self> {
        let annotations = [FUNCTION, ("SlimFaas/WakeOnService", "true")];
        let web = deploy(fixture, "web", &annotations, EXAMPLE_PORT)?;
        let plain = deploy(fixture, "plain", &[], CONTROL_PORT)?;
        let client = deploy(fixture, "client", &[], EXAMPLE_PORT)?;
        pin_to_cpu(&web, cluster)?;

        let (cgroup, network) = client.container(cluster)?;
        let bench = Self {
            cgroup,
            network,
            function: fixture.service_address("web", 80)?,
            control: fixture.service_address("plain", 80)?,
            client,
            _control_server: start_control(&plain, cluster, scratch)?,
        };

        for address in [bench.function, bench.control] {
            wait("the Service works", TIMEOUT, || {
                http1::get(address, "/health").map(Some)
            })?;
        }
        Ok(bench)
    }

    /// Sends load until the gateway reports the client as a direct caller of the function.
    fn wait_until_counted(&self, fixture: &Fixture) -> Result<()> {
        let gateway = fixture.service_address("slimfaas", 5000)?;
        let target = format!("/call?url=http://{gateway}/status-function/web");

        let awaited = "the agents count the connections of a Service in standby";
        wait(awaited, TIMEOUT, || {
            self.sample(&[])?;
            let status = http1::get(self.client.at(EXAMPLE_PORT), &target)?.text();
            ensure!(status.contains(r#""State":"Direct""#), "{status}");
            ensure!(status.contains("/client"), "{status}");
            Ok(Some(()))
        })
    }

    /// Adds samples of each load.
    fn measure(&self, samples: &mut LoadSamples) -> Result<()> {
        // Lets the control plane finish with the installation.
        std::thread::sleep(Duration::from_secs(3));
        for _ in 0..SAMPLES {
            for (samples, (_, options)) in samples.iter_mut().zip(LOADS) {
                samples.push(self.sample(options)?);
            }
        }
        Ok(())
    }

    /// Returns the function's requests per second, relative to the control.
    fn sample(&self, options: &[&str]) -> Result<f64> {
        let join = format!("echo $$ > {}/cgroup.procs", self.cgroup.display());
        let clients = [
            self.wrk(&join, self.function, options)?,
            self.wrk(":", self.control, options)?,
        ];

        let mut times = [Duration::ZERO; 2];
        // In the order ABBA, which cancels a steady drift.
        for side in (1..=TURNS).map(|turn| turn / 2 % 2) {
            let began = Instant::now();
            kill_process(Pid::from_child(&clients[side]), Signal::CONT)?;
            std::thread::sleep(TURN);
            kill_process(Pid::from_child(&clients[side]), Signal::STOP)?;
            times[side] += began.elapsed();
        }

        let [function, control] = clients.map(requests);
        let [function_seconds, control_seconds] = times.map(|time| time.as_secs_f64());
        Ok((function? / function_seconds) / (control? / control_seconds))
    }

    /// Starts a client in the pod's network namespace after the shell command `before`, and stops
    /// it until its turn.
    fn wrk(&self, before: &str, address: SocketAddr, options: &[&str]) -> Result<Child> {
        let script = format!("{before}; kill -STOP $$; exec \"$@\"");
        let child = Command::new("sh")
            .args(["-ec", &script, "sh"])
            .args(["taskset", "-c", CPU])
            .args(["nsenter", &format!("--net={}", self.network.display())])
            // Just longer than all turns: after SIGINT, wrk stops its load but may not exit before
            // this time.
            .args(["wrk", "--threads=1", "--connections=16", "--duration=5s"])
            .args(options)
            .arg(format!("http://{address}/health"))
            .stdout(Stdio::piped())
            .spawn()?;

        let stat = format!("/proc/{}/stat", child.id());
        wait("the client has stopped", TIMEOUT, || {
            let is_stopped = std::fs::read_to_string(&stat)?.contains(") T ");
            Ok(is_stopped.then_some(()))
        })?;
        Ok(child)
    }
}

/// Ends a client, and returns the number of its requests.
fn requests(client: Child) -> Result<f64> {
    kill_process(Pid::from_child(&client), Signal::INT)?;
    kill_process(Pid::from_child(&client), Signal::CONT)?;

    let output = String::from_utf8(client.wait_with_output()?.stdout)?;
    ensure!(!output.contains("Non-2xx"), "{output}");
    output
        .lines()
        .find_map(|line| line.split_once(" requests in ")?.0.trim().parse().ok())
        .context(output)
}

/// Returns the mean and its standard error.
fn mean(values: &[f64]) -> (f64, f64) {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    let variance = squares / (count - 1.0);
    (mean, (variance / count).sqrt())
}
