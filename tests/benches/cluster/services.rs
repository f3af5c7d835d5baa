//! Compares the throughput of an awake function's Service with the same Service on a cluster without SlimFaas.
//! `docs/services.md` has the results.
//!
//! A shared machine's speed drifts by tens of percent between installations. So each sample is divided by one of a
//! control that follows it at once: the same load and function on the loopback interface, outside of the cluster's cgroup.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use slimfaas_tests::gateway::start_example;
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::{report, tools};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::Fixture;
use super::functions::{FUNCTION, Workload, with_host_directories};

/// Number of times that the agents and the gateway are installed and removed. The pods stay the same.
const ROUNDS: usize = 5;
/// Measurements of one second for each load in each half of a round.
const SAMPLES: usize = 6;
/// Names of the loads, with their options of wrk.
const LOADS: [(&str, &[&str]); 2] =
    [("kept connections", &[]), ("a connection per request", &["--header=connection: close"])];

pub(super) fn compare() -> Result<()> {
    let Some(fixture) = Fixture::empty("throughput", ClusterAccess::Exclusive)? else { return Ok(()) };
    deploy(&fixture)?;
    let url = format!("http://{}/health", fixture.service_address("web", 80)?);
    let (control, _scratch) = start_example("control")?;
    let control_url = format!("http://{}/health", control.address);
    let measure = |fixture: &Fixture, url: &str| measure(fixture, url, &control_url);
    let mut rounds = Vec::new();
    let mut before = measure(&fixture, &url)?;
    for round in 1..=ROUNDS {
        let Some(agents) = super::agents::Agents::install("throughput", ClusterAccess::Held, &[])? else {
            return Ok(());
        };
        let chart = Renderer::find()?;
        chart.install(&fixture.namespace, &["image.tag=dev,image.pullPolicy=Never,services.enabled=true"])?;
        agents.wait_ready()?;
        wait("the agents count the connections of a Service in standby", TIMEOUT, || {
            wrk(Some(&fixture), &url, &[])?;
            let status = format!("http://{}/status-function/web", fixture.service_address("slimfaas", 5000)?);
            let status = fixture.kubectl(&["exec", "client", "--", "curl", "--silent", &status])?;
            ensure!(status.contains(r#""State":"Direct""#) && status.contains("/client"), "{status}");
            Ok(Some(()))
        })?;
        let with = measure(&fixture, &url)?;
        chart.uninstall(&fixture.namespace)?;
        drop(agents);
        let after = measure(&fixture, &url)?;
        // The mean of both neighbours cancels a drift of the machine.
        let without = [0, 1].map(|load| f64::midpoint(before[load], after[load]));
        report::line(format_args!("round {round} of {ROUNDS}: {with:.3?} with SlimFaas, {after:.3?} without"));
        rounds.push((with, without));
        before = after;
    }
    report::line("| load | Service ÷ control, without SlimFaas | with | ratio: median | mean ± standard error |");
    for (load, (name, _)) in LOADS.iter().enumerate() {
        let with = median(rounds.iter().map(|(with, _)| with[load]).collect());
        let without = median(rounds.iter().map(|(_, without)| without[load]).collect());
        let ratios: Vec<f64> = rounds.iter().map(|(with, without)| with[load] / without[load]).collect();
        let count = ratios.len() as f64;
        let mean = ratios.iter().sum::<f64>() / count;
        let error = (ratios.iter().map(|ratio| (ratio - mean).powi(2)).sum::<f64>() / (count - 1.0) / count).sqrt();
        let ratio = median(ratios);
        report::line(format_args!("| {name} | {without:.3} | {with:.3} | {ratio:.3} | {mean:.3} ± {error:.3} |"));
    }
    Ok(())
}

fn deploy(fixture: &Fixture) -> Result<()> {
    let annotations = &[FUNCTION, ("SlimFaas/WakeOnService", "true")];
    let web = Workload { name: "web", replicas: 1, annotations, cpu_request: 500, ..Workload::default() };
    let ports = json!([{"port": 80, "targetPort": 8080}]);
    let spec = json!({"selector": {"app": "web"}, "ports": ports});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec});
    fixture.apply(&format!("{}{service}", web.yaml()))?;
    let client =
        json!({"name": "client", "command": ["sleep", "infinity"], "resources": {"requests": {"cpu": "500m"}}});
    let mut client = with_host_directories(client, &tools::find("wrk")?, &[])?;
    client["terminationGracePeriodSeconds"] = 0.into();
    fixture.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": client}).to_string(),
    )?;
    fixture.kubectl(&["wait", "--for=condition=Available", "deployment/web", "--timeout=120s"])?;
    fixture.kubectl(&["wait", "--for=condition=Ready", "pod/client", "--timeout=120s"]).map(drop)
}

/// Returns the median throughput of each load, relative to the control.
fn measure(fixture: &Fixture, url: &str, control: &str) -> Result<[f64; 2]> {
    // Lets the control plane finish with the installation.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..SAMPLES {
        for (samples, (_, options)) in samples.iter_mut().zip(LOADS) {
            samples.push(wrk(Some(fixture), url, options)? / wrk(None, control, options)?);
        }
    }
    Ok(samples.map(median))
}

/// Returns the requests per second of a load from the client's pod, or without a fixture from this process.
fn wrk(fixture: Option<&Fixture>, url: &str, options: &[&str]) -> Result<f64> {
    let arguments = [&["--threads=1", "--connections=16", "--duration=1s", url], options].concat();
    let output = match fixture {
        Some(fixture) => fixture.kubectl(&[&["exec", "client", "--", "wrk"], &*arguments].concat())?,
        None => String::from_utf8(Command::new("wrk").args(arguments).output()?.stdout)?,
    };
    ensure!(!output.contains("Non-2xx"), "{output}");
    let rate = output.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse().ok());
    rate.context(output)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}
