//! Starts a gateway for one test, and reads its log, metrics and resource usage.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::http1 as client;
pub use crate::ports::{loopback, reserve_ports};
use crate::process::{Scratch, Server, Signal};
use crate::wait::wait_until;
use crate::{metrics, tools};

/// Number of ports that a local gateway needs for up to three nodes and its functions' processes.
const LOCAL_PORTS: u16 = 24;

/// `Host` names that the suites send; a local gateway rejects all others.
const HOSTS: &str = "[gateway, h, jobs, compat]";

/// Deadline for a gateway to reach an expected state on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A running gateway with its own directory. Dropping it kills the gateway and the processes that
/// it started.
pub struct Gateway {
    pub address: SocketAddr,
    /// Address of the dashboard.
    pub dashboard: SocketAddr,
    server: Server,
    command: Command,
    // Dropped after the server, which writes into it.
    scratch: Scratch,
}

/// Builder of a gateway whose functions run at fixed addresses.
#[derive(Default)]
pub struct Fixed<'a> {
    host: Option<Ipv4Addr>,
    functions: Vec<Value>,
    environment: Vec<(&'a str, String)>,
    /// Shell commands that prepare the process, each followed by `&&`.
    setup: String,
    binary: Option<&'a Path>,
}

impl<'a> Fixed<'a> {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn function(
        mut self,
        name: &str,
        url: impl std::fmt::Display,
        annotations: &Value,
    ) -> Self {
        self.functions
            .push(json!({ "Name": name, "Url": url.to_string(), "Annotations": annotations }));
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

    /// Limits the number of open file descriptors.
    pub fn files(mut self, limit: u32) -> Self {
        self.setup += &format!("ulimit -n {limit} && ");
        self
    }

    /// Starts the process in the cgroup with this directory.
    pub fn cgroup(mut self, directory: &Path) -> Self {
        self.setup += &format!("echo $$ > '{}/cgroup.procs' && ", directory.display());
        self
    }

    /// Runs another binary instead of `slimfaas`.
    pub fn binary(mut self, binary: &'a str) -> Self {
        self.binary = Some(Path::new(binary));
        self
    }

    /// Listens on another loopback address, so that gateways can share a peer port as pods do.
    pub fn host(mut self, host: Ipv4Addr) -> Self {
        self.host = Some(host);
        self
    }

    pub fn start(self) -> Result<Gateway> {
        self.start_on(&[])
    }

    /// Starts the gateway and waits until it is ready, which includes the election of its store's
    /// leader.
    pub fn start_ready(self) -> Result<Gateway> {
        let gateway = self.start()?;
        gateway.wait_until_ready()?;
        Ok(gateway)
    }

    /// Starts the gateway with additional listening ports.
    pub fn start_on(self, others: &[SocketAddr]) -> Result<Gateway> {
        let host = self.host.unwrap_or(Ipv4Addr::LOCALHOST);
        let address = SocketAddr::from((host, reserve_ports(1)?));
        let addresses = std::iter::once(&address).chain(others);
        let ports: Vec<String> = addresses
            .map(|address| address.port().to_string())
            .collect();
        let functions = json!({ "Functions": self.functions });

        let mut command = self.command()?;
        command
            .arg("gateway")
            .env("MOCK_KUBERNETES_FUNCTIONS", functions.to_string())
            .env("SLIMFAAS_PORTS", ports.join(","))
            .env("SlimFaas__Listen__Address", host.to_string())
            // Tests that need a store name its directory.
            .env("SlimFaas__Store__Directory", "none")
            .envs(self.environment);
        Gateway::start(command, address, Scratch::new("fixed")?)
    }

    /// Returns the command that runs the binary, through a shell if there are setup commands.
    fn command(&self) -> Result<Command> {
        let binary = match self.binary {
            Some(binary) => binary.to_owned(),
            None => tools::gateway_binary()?,
        };
        if self.setup.is_empty() {
            return Ok(clean_command(&binary));
        }

        let script = format!("{}exec \"$@\"", self.setup);
        let mut shell = clean_command(Path::new("/bin/sh"));
        shell.args(["-c", &script, "sh"]).arg(binary);
        Ok(shell)
    }
}

/// Consecutive ports of a local gateway: the entrypoint, three HTTP ports, three Raft ports, and
/// the rest for the functions' processes.
struct LocalPorts {
    entrypoint: u16,
    http: u16,
    raft: u16,
    first_process: u16,
    last_process: u16,
}

impl LocalPorts {
    fn reserve(count: u16) -> Result<Self> {
        let first = reserve_ports(count)?;
        Ok(Self {
            entrypoint: first,
            http: first + 1,
            raft: first + 4,
            first_process: first + 7,
            last_process: first + count - 1,
        })
    }

    /// Returns a manifest that overrides the ports of another, and keeps its state in the test's
    /// directory.
    fn overlay(&self) -> String {
        format!(
            "cluster: {{ entrypointPort: {}, nodeHttpPortBase: {}, raftPortBase: {}, \
             allowedHosts: {HOSTS} }}\n\
             processPorts: {{ from: {}, to: {} }}\n\
             state: {{ directory: .slimfaas/test }}\n",
            self.entrypoint, self.http, self.raft, self.first_process, self.last_process
        )
    }
}

impl Gateway {
    /// Runs `slimfaas local up` with `functions`, the part of a manifest below that key.
    pub fn local(functions: &str) -> Result<Self> {
        Self::local_with(functions, &[])
    }

    pub fn local_with(functions: &str, environment: &[(&str, &str)]) -> Result<Self> {
        let manifest = format!("schemaVersion: 1\nname: test\nfunctions:\n{functions}");
        Self::local_manifest(&manifest, environment)
    }

    /// Runs a complete manifest, with its ports replaced by free ones.
    pub fn local_manifest(manifest: &str, environment: &[(&str, &str)]) -> Result<Self> {
        Self::local_manifest_on(manifest, environment, LOCAL_PORTS)
    }

    /// Runs a complete manifest on `ports` free ports, of which all but 7 are for the functions'
    /// processes.
    pub fn local_manifest_on(
        manifest: &str,
        environment: &[(&str, &str)],
        ports: u16,
    ) -> Result<Self> {
        let ports = LocalPorts::reserve(ports)?;
        let scratch = Scratch::new("local")?;
        let manifest_file = scratch.path().join("slimfaas.local.yaml");
        let overlay_file = scratch.path().join("ports.yaml");
        std::fs::write(&manifest_file, manifest)?;
        std::fs::write(&overlay_file, ports.overlay())?;

        let mut command = gateway_command()?;
        command.args(["local", "up"]).current_dir(scratch.path());
        command.arg("-f").arg(&manifest_file);
        command.arg("-f").arg(&overlay_file);
        command
            .env("SlimFaas__Log__Filter", "info")
            .envs(environment.iter().copied());

        let gateway = Self::start(command, loopback(ports.http), scratch)?;
        gateway.wait_until_ready()?;
        Ok(gateway)
    }

    pub(crate) fn start(
        mut command: Command,
        address: SocketAddr,
        scratch: Scratch,
    ) -> Result<Self> {
        let dashboard = loopback(reserve_ports(1)?);
        command.env("SlimFaas__Dashboard__Port", dashboard.port().to_string());

        let server = Server::start("gateway", &mut command, address, scratch.path())?;
        Ok(Self {
            address,
            dashboard,
            server,
            command,
            scratch,
        })
    }

    /// Sends SIGKILL and starts another process with the same ports and files.
    pub fn restart(&mut self) -> Result<()> {
        self.server.signal(Signal::KILL)?;
        self.server.wait(TIMEOUT)?;
        self.server = Server::start(
            "gateway",
            &mut self.command,
            self.address,
            self.scratch.path(),
        )?;
        self.wait_until_ready()
    }

    /// Restarts the gateway with another value of an option.
    pub fn restart_with(&mut self, name: &str, value: &str) -> Result<()> {
        self.command.env(name, value);
        self.restart()
    }

    /// Waits until `/ready` succeeds. A gateway listens before its store has a leader.
    pub fn wait_until_ready(&self) -> Result<()> {
        wait_until("ready", TIMEOUT, || Ok(self.get("/ready")?.status == 200))
            .with_context(|| self.log())
    }

    /// Waits until `/ready` has this status and names a problem of the store, and the metrics show
    /// it too.
    pub fn wait_for_store_problem(&self, kind: &str, status: u16) -> Result<()> {
        wait_until(&format!("{status} with {kind}"), TIMEOUT, || {
            let ready = self.get("/ready")?;
            Ok(ready.status == status && ready.text().contains(kind))
        })
        .with_context(|| self.log())?;

        self.wait_for_metric("slimfaas_store_problem", &[&format!("kind=\"{kind}\"")], 1)
    }

    /// Waits until the shutdown has begun: `/ready` fails, or the port is closed.
    pub fn wait_until_draining(&self) -> Result<()> {
        wait_until("draining", TIMEOUT, || {
            let is_ready = self.get("/ready").is_ok_and(|answer| answer.status == 200);
            Ok(!is_ready)
        })
    }

    /// Waits until [`Self::metric`] returns `expected`. Metrics may be updated after the client has
    /// its response.
    pub fn wait_for_metric(&self, name: &str, labels: &[&str], expected: u64) -> Result<()> {
        let mut last = 0;
        let awaited = format!("{name}{labels:?} = {expected}");
        let reached = wait_until(&awaited, TIMEOUT, || {
            last = self.metric(name, labels)?;
            Ok(last == expected)
        });
        reached.with_context(|| format!("the last value of {name} was {last}"))
    }

    /// Waits until the log contains `text`.
    pub fn wait_for_log(&self, text: &str) -> Result<()> {
        wait_until(text, TIMEOUT, || Ok(self.log().contains(text))).with_context(|| self.log())
    }

    /// Starts a long call of an example function, which stays awake until the returned connection
    /// is dropped.
    pub fn keep_awake(&self, function: &str) -> Result<client::Connection> {
        let mut connection = client::Connection::open(self.address)?;
        connection.send(format!(
            "GET /function/{function}/stream?chunks=1000&delay_ms=500 HTTP/1.1\r\nHost: h\r\n\r\n"
        ))?;
        let head = connection.head()?;
        ensure!(client::status_of(&head)? == 200, "{head}");
        Ok(connection)
    }

    /// Fails if the process has exited.
    pub fn check_alive(&mut self) -> Result<()> {
        self.server.check_alive()
    }

    /// Returns the address of a local gateway's `entrypointPort`.
    pub fn entrypoint(&self) -> SocketAddr {
        loopback(self.address.port() - 1)
    }

    pub fn get(&self, target: impl std::fmt::Display) -> Result<client::Answer> {
        client::get(self.address, target)
    }

    pub fn log(&self) -> String {
        self.server.output()
    }

    /// Returns the gateway's working directory, which has the manifest of a local one.
    pub fn directory(&self) -> &Path {
        self.scratch.path()
    }

    pub fn pid(&self) -> u32 {
        self.server.pid()
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> Result<ExitStatus> {
        self.server.terminate(TIMEOUT)
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.server.signal(signal)
    }

    /// Waits for the process to end by itself.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        self.server.wait(TIMEOUT)
    }

    /// The sum of the metric's series that have all these labels (`reason="call"`); 0 without any.
    pub fn metric(&self, name: &str, labels: &[&str]) -> Result<u64> {
        metrics::sum(&self.get("/metrics")?.text(), name, labels)
    }

    /// Returns the peak resident memory of the process, in KiB.
    pub fn peak_memory(&self) -> Result<u64> {
        self.server.memory_kib("VmHWM")
    }

    /// Fails if [`Self::peak_memory`] has grown by 32 MiB or more from `before`. The total depends
    /// on the build: an unoptimized one has 60 MiB of resident code.
    pub fn ensure_little_memory_growth(&self, before: u64) -> Result<()> {
        let growth = self.peak_memory()?.saturating_sub(before);
        ensure!(growth < 32 * 1024, "the peak memory grew by {growth} KiB");
        Ok(())
    }

    /// File descriptors that the process has open.
    pub fn open_files(&self) -> Result<usize> {
        Ok(std::fs::read_dir(format!("/proc/{}/fd", self.pid()))?.count())
    }

    /// Returns the CPU time of the thread with this name.
    pub fn thread_cpu_time(&self, name: &str) -> Result<Duration> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid()))?.flatten();
        let thread = threads
            .map(|thread| thread.path())
            .find(|thread| {
                std::fs::read_to_string(thread.join("comm")).is_ok_and(|comm| comm.trim() == name)
            })
            .with_context(|| format!("the gateway has no thread named {name}"))?;

        let times = std::fs::read_to_string(thread.join("schedstat"))?;
        let nanos = times.split(' ').next().context("no schedstat")?;
        Ok(Duration::from_nanos(nanos.parse()?))
    }

    /// Returns the CPU time of the process, excluding threads that have exited.
    pub fn cpu_time(&self) -> Result<Duration> {
        self.schedstat(0).map(Duration::from_nanos)
    }

    /// Returns how often the threads of the process were scheduled, excluding those that have
    /// exited.
    pub fn timeslices(&self) -> Result<u64> {
        self.schedstat(2)
    }

    /// Sums one field of `schedstat` over all threads.
    fn schedstat(&self, field: usize) -> Result<u64> {
        let mut sum = 0;
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.pid()))? {
            let thread = thread?.path();
            let fields = match std::fs::read_to_string(thread.join("schedstat")) {
                Err(_exited) if !thread.exists() => continue,
                fields => fields?,
            };
            let value = fields.split_whitespace().nth(field);
            sum += value.context("no schedstat")?.parse::<u64>()?;
        }
        Ok(sum)
    }
}

/// Returns a command for the gateway that inherits no environment variables.
fn gateway_command() -> Result<Command> {
    Ok(clean_command(&tools::gateway_binary()?))
}

fn clean_command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.env_clear().env("NO_COLOR", "1");
    command
}

/// Starts the example function as a child of the test.
pub fn start_example(name: &str) -> Result<(Server, Scratch)> {
    let address = loopback(reserve_ports(1)?);
    let scratch = Scratch::new("example")?;
    let mut command = gateway_command()?;
    command.args(["example-function", "--name", name]);
    command.args(["--port", &address.port().to_string()]);

    let server = Server::start("example", &mut command, address, scratch.path())?;
    Ok((server, scratch))
}
