//! An OpenTelemetry Collector that writes what it gets to a file.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::gateway::{claim_ports, loopback};
use crate::process::{Scratch, Server, Signal};
use crate::tools;

/// A running collector. Dropping it kills the process.
pub struct Collector {
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    server: Option<Server>,
    scratch: Scratch,
    /// Number of starts; each process writes its own file.
    starts: usize,
}

impl Collector {
    /// Starts a collector that accepts OTLP over gRPC and HTTP.
    ///
    /// # Errors
    /// When it is not installed, or does not start.
    pub fn start() -> Result<Self> {
        let first = claim_ports(2)?;
        let (grpc, http) = (loopback(first), loopback(first + 1));
        let mut collector = Self {
            grpc,
            http,
            server: None,
            scratch: Scratch::new("collector")?,
            starts: 0,
        };
        collector.restart()?;
        Ok(collector)
    }

    /// Sends SIGSTOP: the kernel still accepts connections, but the collector no longer responds.
    pub fn freeze(&self) -> Result<()> {
        self.server
            .as_ref()
            .context("it is stopped")?
            .signal(Signal::STOP)
    }

    /// Kills the process.
    pub fn stop(&mut self) {
        self.server = None;
    }

    /// Starts another process with the same addresses.
    pub fn restart(&mut self) -> Result<()> {
        self.stop();
        self.starts += 1;
        let (output, file) = (
            self.output(self.starts),
            self.scratch.path().join("collector.yaml"),
        );
        let pipeline = json!({"receivers": ["otlp"], "exporters": ["file"]});
        let configuration = json!({
            "receivers": {"otlp": {"protocols": {
                "grpc": {"endpoint": self.grpc.to_string()},
                "http": {"endpoint": self.http.to_string()},
            }}},
            "exporters": {"file": {"path": output, "flush_interval": "100ms"}},
            "service": {
                "telemetry": {"metrics": {"level": "none"}},
                "pipelines": {"traces": pipeline, "metrics": pipeline, "logs": pipeline},
            },
        });
        std::fs::write(&file, configuration.to_string())?;
        let mut command = Command::new(tools::find("otelcol")?);
        command.arg("--config").arg(file);
        self.server = Some(Server::start(
            "collector",
            &mut command,
            self.http,
            self.scratch.path(),
        )?);
        Ok(())
    }

    fn output(&self, start: usize) -> std::path::PathBuf {
        self.scratch.path().join(format!("telemetry-{start}.json"))
    }

    /// Returns all items below three nested keys, such as `resourceSpans`, `scopeSpans` and
    /// `spans`.
    fn all(&self, [resource, scope, items]: [&str; 3]) -> Vec<Value> {
        let files =
            (1..=self.starts).filter_map(|start| std::fs::read_to_string(self.output(start)).ok());
        let take = |value: &mut Value, name: &str| match value[name].take() {
            Value::Array(list) => list,
            _ => Vec::new(),
        };
        let mut all = Vec::new();
        for text in files {
            // The last line may be incomplete.
            for mut message in text
                .lines()
                .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            {
                for mut of_resource in take(&mut message, resource) {
                    for mut of_scope in take(&mut of_resource, scope) {
                        all.extend(take(&mut of_scope, items));
                    }
                }
            }
        }
        all
    }

    pub fn spans(&self) -> Vec<Value> {
        self.all(["resourceSpans", "scopeSpans", "spans"])
    }

    pub fn metrics(&self) -> Vec<Value> {
        self.all(["resourceMetrics", "scopeMetrics", "metrics"])
    }

    pub fn logs(&self) -> Vec<Value> {
        self.all(["resourceLogs", "scopeLogs", "logRecords"])
    }
}

/// The value of an attribute of a span, data point or log record; null if there is none.
pub fn attribute<'a>(item: &'a Value, name: &str) -> &'a Value {
    let attributes = item["attributes"].as_array().map_or(&[][..], Vec::as_slice);
    let found = attributes.iter().find(|attribute| attribute["key"] == name);
    found
        .and_then(|found| found["value"].as_object()?.values().next())
        .unwrap_or(&Value::Null)
}
