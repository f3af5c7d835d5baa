//! Processes that a benchmark starts on loopback, and a minimal HTTP client for them.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use xtask::interrupts;

/// Timeout for a process to become ready, and for one response.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval for readiness and for the end of processes.
const POLL: Duration = Duration::from_millis(10);
/// Delay between SIGTERM and SIGKILL, in which the gateway drains.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A running process; dropping it ends it.
pub(crate) struct BenchProcess {
    name: String,
    child: Child,
    log: PathBuf,
}

impl BenchProcess {
    /// A command for [`BenchProcess::start`]. The kernel ends the process if the benchmark dies.
    pub(crate) fn command(binary: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM"]).arg(binary);
        command
    }

    /// Starts a process with its output in a log in `dir`.
    pub(crate) fn start(name: &str, dir: &Path, command: &mut Command) -> Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let output =
            File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        let child = command
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        Ok(Self {
            name: name.to_owned(),
            child,
            log,
        })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn check_alive(&mut self) -> Result<()> {
        let ended = self.child.try_wait()?;
        ensure!(
            ended.is_none(),
            "{} ended: {}",
            self.name,
            std::fs::read_to_string(&self.log)?
        );
        Ok(())
    }

    /// Waits until `is_ready`, which may fail until then.
    pub(crate) fn wait_until(&mut self, is_ready: impl Fn() -> Result<bool>) -> Result<()> {
        self.wait_within(TIMEOUT, is_ready)
    }

    /// Like [`Self::wait_until`], with another timeout.
    pub(crate) fn wait_within(
        &mut self,
        timeout: Duration,
        mut is_ready: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            interrupts::check()?;
            self.check_alive()?;

            let reason = match is_ready() {
                Ok(true) => return Ok(()),
                Ok(false) => String::new(),
                Err(error) => format!(": {error:#}"),
            };
            ensure!(
                Instant::now() <= deadline,
                "{} is not ready in time{reason}: {}",
                self.name,
                std::fs::read_to_string(&self.log)?
            );
            std::thread::sleep(POLL);
        }
    }
}

impl Drop for BenchProcess {
    fn drop(&mut self) {
        let deadline = Instant::now() + GRACE_PERIOD;
        // Signals fail only if the process has ended already.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the function of `function.rs` as a process of its own; returns its port.
pub(crate) fn start_function(dir: &Path) -> Result<(BenchProcess, u16)> {
    let port = free_port()?;
    let mut command = BenchProcess::command(std::env::current_exe()?);
    command.args(["function", &port.to_string()]);
    let mut function = BenchProcess::start("function", dir, &mut command)?;
    function.wait_until(|| Ok(TcpStream::connect(loopback(port)).is_ok()))?;
    Ok((function, port))
}

pub(crate) fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Returns a port that no socket uses at the moment, at any IPv4 address. A gateway listens on all of
/// them, which even a closed connection from 127.0.0.2 prevents while it is in `TIME_WAIT`.
pub(crate) fn free_port() -> Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).context("cannot bind a port")?;
    Ok(listener.local_addr()?.port())
}

pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    (0..count).map(|_| free_port()).collect()
}

pub(crate) struct BenchResponse {
    pub(crate) status: u16,
    pub(crate) body: String,
    pub(crate) first_byte: Instant,
}

/// Sends a request without a body on a connection of its own. `headers`: complete lines.
pub(crate) fn request(port: u16, method: &str, path: &str, headers: &str) -> Result<BenchResponse> {
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\n{headers}connection: close\r\n\r\n"
    );
    exchange(port, &head, TIMEOUT)
}

/// Sends a complete request on a new connection, and reads the response until the server closes it.
pub(crate) fn exchange(port: u16, request: &str, timeout: Duration) -> Result<BenchResponse> {
    let mut stream = TcpStream::connect(loopback(port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(request.as_bytes())?;

    let mut bytes = vec![0];
    stream
        .read_exact(&mut bytes)
        .context("connection closed before the response")?;
    let first_byte = Instant::now();
    stream
        .read_to_end(&mut bytes)
        .context("connection closed before the response was complete")?;
    parse_response(&String::from_utf8(bytes)?, first_byte)
}

fn parse_response(text: &str, first_byte: Instant) -> Result<BenchResponse> {
    let (head, body) = text
        .split_once("\r\n\r\n")
        .context("the response has no complete head")?;
    let status = head
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok())
        .context("the response has no status")?;
    Ok(BenchResponse {
        status,
        body: body.to_owned(),
        first_byte,
    })
}

/// The `Content-Length` of a head.
pub(crate) fn content_length(headers: &[httparse::Header<'_>]) -> Result<Option<usize>> {
    let header = headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("content-length"));
    header
        .map(|header| Ok(std::str::from_utf8(header.value)?.trim().parse()?))
        .transpose()
}
