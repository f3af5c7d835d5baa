//! An OpenTelemetry Collector that writes what it gets to a file.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::gateway::{loopback, reserve_ports};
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
    /// The `tls` section of both receivers; null for none.
    tls: Value,
}

impl Collector {
    /// Starts a collector that accepts OTLP over gRPC and HTTP.
    ///
    /// # Errors
    /// When it is not installed, or does not start.
    pub fn start() -> Result<Self> {
        Self::start_with_tls(Value::Null)
    }

    /// Like [`Self::start`], with this `tls` section in its receivers.
    pub fn start_with_tls(tls: Value) -> Result<Self> {
        let first = reserve_ports(2)?;
        let mut collector = Self {
            grpc: loopback(first),
            http: loopback(first + 1),
            server: None,
            scratch: Scratch::new("collector")?,
            starts: 0,
            tls,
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

        let file = self.scratch.path().join("collector.yaml");
        std::fs::write(&file, self.configuration().to_string())?;

        let mut command = Command::new(tools::find("otelcol")?);
        command.arg("--config").arg(file);
        let server = Server::start("collector", &mut command, self.http, self.scratch.path())?;
        self.server = Some(server);
        Ok(())
    }

    fn configuration(&self) -> Value {
        let output = self.output(self.starts);
        let pipeline = json!({"receivers": ["otlp"], "exporters": ["file"]});
        let receiver = |address: SocketAddr| match &self.tls {
            Value::Null => json!({"endpoint": address}),
            tls => json!({"endpoint": address, "tls": tls}),
        };
        json!({
            "receivers": {"otlp": {"protocols": {
                "grpc": receiver(self.grpc),
                "http": receiver(self.http),
            }}},
            "exporters": {"file": {"path": output, "flush_interval": "100ms"}},
            "service": {
                "telemetry": {"metrics": {"level": "none"}},
                "pipelines": {"traces": pipeline, "metrics": pipeline, "logs": pipeline},
            },
        })
    }

    fn output(&self, start: usize) -> std::path::PathBuf {
        self.scratch.path().join(format!("telemetry-{start}.json"))
    }

    /// Returns all items below three nested keys, such as `resourceSpans`, `scopeSpans` and
    /// `spans`.
    fn all(&self, [resource, scope, items]: [&str; 3]) -> Vec<Value> {
        self.messages()
            .into_iter()
            .flat_map(|message| take_array(message, resource))
            .flat_map(|group| take_array(group, scope))
            .flat_map(|group| take_array(group, items))
            .collect()
    }

    /// Returns the messages that all processes so far have written.
    fn messages(&self) -> Vec<Value> {
        let mut messages = Vec::new();
        for start in 1..=self.starts {
            let text = std::fs::read_to_string(self.output(start)).unwrap_or_default();
            // The last line may be incomplete.
            messages.extend(text.lines().filter_map(|line| line.parse::<Value>().ok()));
        }
        messages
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

fn take_array(mut object: Value, key: &str) -> Vec<Value> {
    match object[key].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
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
