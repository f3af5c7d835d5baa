//! Gateway nodes on loopback that store asynchronous calls together.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::measure::memory;
use crate::process::{BenchProcess, free_ports, loopback, request};

/// Admin token and peer key of the benchmark's nodes.
const SECRET: &str = "the secret of a benchmark's gateways";
/// Label filter that matches all series of a metric.
pub(crate) const ANY_LABEL: &str = "";

/// A function at `port` with `slots` asynchronous calls at once, each of up to an hour.
pub(crate) fn function(name: &str, port: u16, slots: u32) -> Value {
    let configuration = json!({ "DefaultAsync": { "HttpTimeout": 3600 } });
    json!({
        "Name": name,
        "Url": format!("http://127.0.0.1:{port}"),
        "Annotations": {
            "SlimFaas/NumberParallelRequest": slots.to_string(),
            "SlimFaas/NumberParallelRequestPerPod": slots.to_string(),
            "SlimFaas/Configuration": configuration.to_string(),
            "SlimFaas/ExternalOptions": "Delay:86400",
        },
    })
}

pub(crate) struct BenchGateways {
    pub(crate) processes: Vec<BenchProcess>,
    pub(crate) ports: Vec<u16>,
}

impl BenchGateways {
    /// Starts `node_count` nodes with one function, and waits until they form a store.
    pub(crate) fn start(
        binary: &Path,
        dir: &Path,
        node_count: usize,
        function: &Value,
    ) -> Result<Self> {
        // One secret serves as the admin token and authenticates the peers.
        let secret_file = dir.join("secret");
        std::fs::write(&secret_file, SECRET)?;
        let ports = free_ports(node_count)?;
        let peer_ports = free_ports(node_count)?;
        let functions = json!({ "Functions": [function] }).to_string();

        let mut processes = Vec::new();
        for (node, port) in ports.iter().enumerate() {
            let name = format!("slimfaas-{node}");
            let mut command = BenchProcess::command(binary);
            command
                .arg("gateway")
                .env("MOCK_KUBERNETES_FUNCTIONS", &functions)
                .env("SLIMFAAS_PORTS", port.to_string())
                .env("SlimFaas__Listen__Address", "127.0.0.1")
                .env("SlimFaas__Store__Directory", dir.join(&name))
                .env("SlimFaas__Hostname", &name)
                .env("SlimFaas__AdminTokenFile", &secret_file);
            lift_queue_limits(&mut command);
            if node_count > 1 {
                configure_peers(&mut command, node, &peer_ports, &secret_file);
            }
            processes.push(BenchProcess::start(&name, dir, &mut command)?);
        }

        // Wait only after all nodes have started, since readiness requires every voter.
        for (process, port) in processes.iter_mut().zip(&ports) {
            process.wait_until(|| is_ready(*port, node_count))?;
        }
        Ok(Self { processes, ports })
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.ports.iter().copied().map(loopback).collect()
    }

    /// Returns the resident memory of each node.
    pub(crate) fn memory_mib(&self) -> Result<Vec<f64>> {
        self.processes.iter().map(memory).collect()
    }

    /// Pauses deliveries to a function.
    pub(crate) fn pause(&self, function: &str) -> Result<()> {
        self.post_as_admin(&format!("/async-functions/{function}/pause"))
    }

    pub(crate) fn resume(&self, function: &str) -> Result<()> {
        self.post_as_admin(&format!("/async-functions/{function}/resume"))
    }

    fn post_as_admin(&self, path: &str) -> Result<()> {
        let authorization = format!("authorization: Bearer {SECRET}\r\n");
        let answer = request(self.ports[0], "POST", path, &authorization)?;
        ensure!(
            answer.status == 204,
            "POST {path}: status {}: {}",
            answer.status,
            answer.body
        );
        Ok(())
    }
}

/// Allows more than any benchmark stores.
fn lift_queue_limits(command: &mut Command) {
    for (limit, value) in [("Elements", "100000000"), ("Bytes", "64GiB")] {
        command.env(format!("SlimFaas__Queue__{limit}"), value);
        command.env(format!("SlimFaas__Queue__{limit}PerFunction"), value);
    }
}

fn configure_peers(command: &mut Command, node: usize, peer_ports: &[u16], key_file: &Path) {
    let peers: Vec<_> = peer_ports
        .iter()
        .enumerate()
        .map(|(peer, port)| format!("slimfaas-{peer}=127.0.0.1:{port}"))
        .collect();
    command
        .env("SlimFaas__Peer__Port", peer_ports[node].to_string())
        .env("SlimFaas__Peer__KeyFile", key_file)
        .env("SlimFaas__Peer__Nodes", peers.join(","));
}

fn is_ready(port: u16, voters: usize) -> Result<bool> {
    if request(port, "GET", "/ready", "")?.status != 200 {
        return Ok(false);
    }
    Ok(metric(port, "slimfaas_store_voters", ANY_LABEL)? == voters as u64)
}

/// The sum of a metric's series with this label, as the node at `port` reports them.
pub(crate) fn metric(port: u16, name: &str, label: &str) -> Result<u64> {
    sum(&request(port, "GET", "/metrics", "")?.body, name, label)
}

fn sum(text: &str, name: &str, label: &str) -> Result<u64> {
    let series = text.lines().filter_map(|line| line.rsplit_once(' '));
    let series = series
        .filter(|(series, _)| series.split('{').next() == Some(name) && series.contains(label));
    let values = series
        .map(|(_, value)| value.parse::<u64>())
        .collect::<Result<Vec<_>, _>>()?;
    ensure!(!values.is_empty(), "no metric {name} with {label:?}");
    Ok(values.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_series_of_a_metric() {
        let text =
            "# TYPE a gauge\na{x=\"1\",y=\"1\"} 2\na{x=\"1\",y=\"2\"} 3\na{x=\"2\"} 7\nab 11\n";
        assert_eq!(sum(text, "a", "x=\"1\"").unwrap(), 5);
        assert_eq!(sum(text, "a", "").unwrap(), 12);
        assert_eq!(sum(text, "ab", "").unwrap(), 11);
        assert!(sum(text, "b", "").is_err());
    }
}
