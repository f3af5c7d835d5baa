//! Starts gateways, each for one test, and reads what they say of themselves.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::http1 as client;
use crate::process::{Scratch, Server, Signal};
use crate::{metrics, tools};

/// Ports that the system does not give to others by itself: below Linux's range for "any".
const PORTS: std::ops::Range<u16> = 10_000..30_000;
/// What one local gateway takes at most: those of up to three nodes, and of its functions' processes.
const LOCAL_PORTS: u16 = 24;

/// `Host` names that the suites send; a local gateway rejects all others.
const HOSTS: &str = "[gateway, h, jobs, compat]";

/// `false`: the gateways serve all calls with hyper.
const DIRECT_CALLS: &str = "SLIMFAAS_DIRECT_CALLS";

/// Timeout for a local gateway to become ready, on a busy machine.
const READY: Duration = Duration::from_secs(30);

/// A running gateway with its own directory. Dropping it kills the gateway and the processes that it started.
pub struct Gateway {
    pub address: SocketAddr,
    /// The port for people.
    pub dashboard: SocketAddr,
    server: Server,
    command: Command,
    // After the server, which writes into it.
    scratch: Scratch,
}

/// Functions that run elsewhere, at the addresses that they name.
#[derive(Default)]
pub struct Fixed<'a> {
    functions: Vec<Value>,
    environment: Vec<(&'a str, String)>,
    files: Option<u32>,
    program: Option<&'a Path>,
}

impl<'a> Fixed<'a> {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn function(mut self, name: &str, url: impl std::fmt::Display, annotations: &Value) -> Self {
        self.functions.push(json!({ "Name": name, "Url": url.to_string(), "Annotations": annotations }));
        self
    }

    /// A public function `f` without annotations.
    pub fn at(address: SocketAddr) -> Self {
        Self::new().function("f", format!("http://{address}"), &json!({}))
    }

    pub fn set(mut self, name: &'a str, value: impl std::fmt::Display) -> Self {
        self.environment.push((name, value.to_string()));
        self
    }

    /// File descriptors that the process may have at once.
    pub fn files(mut self, limit: u32) -> Self {
        self.files = Some(limit);
        self
    }

    /// Instead of the gateway itself.
    pub fn program(mut self, program: &'a str) -> Self {
        self.program = Some(Path::new(program));
        self
    }

    pub fn start(self) -> Result<Gateway> {
        self.start_on(&[])
    }

    /// Listens on these ports too.
    pub fn start_on(self, others: &[SocketAddr]) -> Result<Gateway> {
        let address = loopback(claim_ports(1)?);
        let mut command = self.program.map_or_else(gateway_command, |program| Ok(clean_command(program)))?;
        if let Some(files) = self.files {
            let program = std::mem::replace(&mut command, Command::new("/bin/sh"));
            command.env_clear().env("NO_COLOR", "1");
            command.args(["-c", "ulimit -n \"$0\" && exec \"$@\"", &files.to_string()]).arg(program.get_program());
        }
        command.arg("gateway");
        command.env("MOCK_KUBERNETES_FUNCTIONS", json!({ "Functions": self.functions }).to_string());
        let ports: Vec<String> = [address].iter().chain(others).map(|address| address.port().to_string()).collect();
        command.env("SLIMFAAS_PORTS", ports.join(",")).env("SlimFaas__Listen__Address", "127.0.0.1");
        command.envs(self.environment);
        Gateway::start(&mut command, address, Scratch::new("fixed")?)
    }
}

impl Gateway {
    /// `slimfaas local up` with `functions`, the part of a manifest below that key.
    pub fn local(functions: &str) -> Result<Self> {
        Self::local_with(functions, &[])
    }

    pub fn local_with(functions: &str, environment: &[(&str, &str)]) -> Result<Self> {
        let manifest = format!("schemaVersion: 1\nname: test\nfunctions:\n{functions}");
        Self::local_manifest(&manifest, environment)
    }

    /// A whole manifest, whose ports are replaced by free ones.
    pub fn local_manifest(manifest: &str, environment: &[(&str, &str)]) -> Result<Self> {
        Self::local_manifest_on(manifest, environment, LOCAL_PORTS)
    }

    /// The same with so many ports, of which all but 7 are for the processes of functions.
    pub fn local_manifest_on(manifest: &str, environment: &[(&str, &str)], ports: u16) -> Result<Self> {
        let first = claim_ports(ports)?;
        let scratch = Scratch::new("local")?;
        let (base, overlay_file) = (scratch.path().join("slimfaas.local.yaml"), scratch.path().join("ports.yaml"));
        std::fs::write(&base, manifest)?;
        let (node, raft, from, to) = (first + 1, first + 4, first + 7, first + ports - 1);
        let overlay = format!(
            "cluster: {{ entrypointPort: {first}, nodeHttpPortBase: {node}, raftPortBase: {raft}, allowedHosts: {HOSTS} }}\n\
             processPorts: {{ from: {from}, to: {to} }}\n"
        );
        std::fs::write(&overlay_file, overlay)?;
        let mut command = gateway_command()?;
        command.args(["local", "up", "-f"]).arg(&base).arg("-f").arg(&overlay_file).current_dir(scratch.path());
        command.envs(environment.iter().copied());
        let gateway = Self::start(&mut command, loopback(node), scratch)?;
        // It listens a moment before its store has elected itself.
        client::eventually("ready", READY, || Ok((gateway.get("/ready")?.status == 200).then_some(())))?;
        Ok(gateway)
    }

    fn start(command: &mut Command, address: SocketAddr, scratch: Scratch) -> Result<Self> {
        let dashboard = loopback(claim_ports(1)?);
        command.env("SlimFaas__Dashboard__Port", dashboard.port().to_string());
        if let Some(direct) = std::env::var_os(DIRECT_CALLS) {
            command.env("SlimFaas__DirectCalls", direct);
        }
        let server = Server::start("gateway", command, address, scratch.path())?;
        let command = std::mem::replace(command, Command::new("nothing"));
        Ok(Self { address, dashboard, server, command, scratch })
    }

    /// `kill -9`, and another process with the same files.
    pub fn restart(&mut self) -> Result<()> {
        self.server.signal(Signal::KILL)?;
        self.server.wait(READY)?;
        self.server = Server::start("gateway", &mut self.command, self.address, self.scratch.path())?;
        client::eventually("ready", READY, || Ok((self.get("/ready")?.status == 200).then_some(())))
    }

    /// The other port of a local gateway.
    pub fn entrypoint(&self) -> SocketAddr {
        loopback(self.address.port() - 1)
    }

    pub fn get(&self, target: impl std::fmt::Display) -> Result<client::Answer> {
        client::get(self.address, target)
    }

    pub fn log(&self) -> String {
        self.server.output()
    }

    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// SIGTERM, and the process's end.
    pub fn terminate(&mut self) -> Result<ExitStatus> {
        self.server.terminate(Duration::from_secs(60))
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.server.signal(signal)
    }

    /// Waits for the process to end by itself.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        self.server.wait(Duration::from_secs(60))
    }

    /// The sum of the metric's series that have all these labels (`reason="call"`); 0 without any.
    pub fn metric(&self, name: &str, labels: &[&str]) -> Result<u64> {
        metrics::sum(&self.get("/metrics")?.text(), name, labels)
    }

    /// The most memory that the process has had, in KiB.
    pub fn peak_memory(&self) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no VmHWM")?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    }

    /// File descriptors that the process has open.
    pub fn open_files(&self) -> Result<usize> {
        Ok(std::fs::read_dir(format!("/proc/{}/fd", self.pid()))?.count())
    }

    /// CPU time that the process's threads have had. Threads that have ended do not count.
    pub fn cpu_time(&self) -> Result<Duration> {
        let mut nanos = 0;
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.pid()))? {
            let times = std::fs::read_to_string(thread?.path().join("schedstat"))?;
            nanos += times.split(' ').next().context("no schedstat")?.parse::<u64>()?;
        }
        Ok(Duration::from_nanos(nanos))
    }
}

/// The gateway, without configuration from the environment of the test run.
fn gateway_command() -> Result<Command> {
    Ok(clean_command(&tools::gateway_binary()?))
}

fn clean_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("NO_COLOR", "1");
    command
}

pub fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Reserves `count` consecutive ports within this process; returns the first.
pub fn claim_ports(count: u16) -> Result<u16> {
    static CLAIMED: AtomicU16 = AtomicU16::new(0);
    // Another run of the tests begins elsewhere.
    let begin = u16::try_from(std::process::id() % 100)? * 100;
    let size = PORTS.end - PORTS.start;
    for _ in 0..size / count {
        let offset = (begin + CLAIMED.fetch_add(count, Ordering::Relaxed)) % (size - count);
        let first = PORTS.start + offset;
        if (first..first + count).all(|port| TcpListener::bind(loopback(port)).is_ok()) {
            return Ok(first);
        }
    }
    anyhow::bail!("no {count} free ports in a row in {PORTS:?}")
}

/// One example function as a process of the test.
pub fn start_example(name: &str) -> Result<(Server, Scratch)> {
    let address = loopback(claim_ports(1)?);
    let scratch = Scratch::new("example")?;
    let mut command = gateway_command()?;
    command.args(["example-function", "--name", name, "--port", &address.port().to_string()]);
    Ok((Server::start("example", &mut command, address, scratch.path())?, scratch))
}
