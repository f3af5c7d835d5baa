//! Gateway nodes on loopback that store asynchronous calls together.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::process::{BenchProcess, free_port, request};

/// Admin token and peer key of the benchmark's nodes.
const SECRET: &str = "the secret of a benchmark's gateways";

/// A function at `port` with `slots` asynchronous calls at once, each of up to an hour.
pub(crate) fn function(name: &str, port: u16, slots: u32) -> Value {
    json!({
        "Name": name,
        "Url": format!("http://127.0.0.1:{port}"),
        "Annotations": {
            "SlimFaas/NumberParallelRequest": slots.to_string(),
            "SlimFaas/NumberParallelRequestPerPod": slots.to_string(),
            "SlimFaas/Configuration": json!({ "DefaultAsync": { "HttpTimeout": 3600 } }).to_string(),
        },
    })
}

pub(crate) struct BenchGateways {
    pub(crate) processes: Vec<BenchProcess>,
    pub(crate) ports: Vec<u16>,
}

impl BenchGateways {
    /// Starts `count` nodes with one function, and waits until they form a store.
    pub(crate) fn start(binary: &Path, dir: &Path, count: usize, function: &Value) -> Result<Self> {
        let secret = dir.join("secret");
        std::fs::write(&secret, SECRET)?;
        let ports = || (0..count).map(|_| free_port()).collect::<Result<Vec<_>>>();
        let (ports, peers) = (ports()?, ports()?);
        let nodes = peers
            .iter()
            .enumerate()
            .map(|(node, port)| format!("slimfaas-{node}=127.0.0.1:{port}"));
        let nodes = nodes.collect::<Vec<_>>().join(",");
        let functions = json!({ "Functions": [function] }).to_string();
        let mut processes = Vec::new();
        for (node, (port, peer)) in ports.iter().zip(&peers).enumerate() {
            let name = format!("slimfaas-{node}");
            let mut command = BenchProcess::command(binary);
            command
                .arg("gateway")
                .env("MOCK_KUBERNETES_FUNCTIONS", &functions);
            command
                .env("SLIMFAAS_PORTS", port.to_string())
                .env("SlimFaas__Listen__Address", "127.0.0.1");
            command
                .env("SlimFaas__Store__Directory", dir.join(&name))
                .env("SlimFaas__Hostname", &name);
            command.env("SlimFaas__AdminTokenFile", &secret);
            // More than any benchmark stores.
            for (limit, value) in [("Elements", "100000000"), ("Bytes", "64GiB")] {
                command.env(format!("SlimFaas__Queue__{limit}"), value);
                command.env(format!("SlimFaas__Queue__{limit}PerFunction"), value);
            }
            if count > 1 {
                command
                    .env("SlimFaas__Peer__Port", peer.to_string())
                    .env("SlimFaas__Peer__KeyFile", &secret);
                command.env("SlimFaas__Peer__Nodes", &nodes);
            }
            processes.push(BenchProcess::start(&name, dir, &mut command)?);
        }
        for (process, port) in processes.iter_mut().zip(&ports) {
            process.wait_until(|| {
                let is_ready = request(*port, "GET", "/ready", "")?.status == 200;
                Ok(is_ready && metric(*port, "slimfaas_store_voters", "")? == count as u64)
            })?;
        }
        Ok(Self { processes, ports })
    }

    /// Pauses or resumes deliveries to a function.
    pub(crate) fn set_paused(&self, function: &str, paused: bool) -> Result<()> {
        let path = format!(
            "/async-functions/{function}/{}",
            if paused { "pause" } else { "resume" }
        );
        let answer = request(
            self.ports[0],
            "POST",
            &path,
            &format!("authorization: Bearer {SECRET}\r\n"),
        )?;
        ensure!(
            answer.status == 204,
            "POST {path}: status {}: {}",
            answer.status,
            answer.body
        );
        Ok(())
    }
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
