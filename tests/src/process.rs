//! Child processes of a test. Their output is captured, and they are killed when the test ends.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use crate::ports::{loopback, reserve_ports};

/// Timeout for a server to accept connections. On saturated CPUs, a Kafka broker needs more than a
/// minute.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Poll interval for the start and exit of a process.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Reserves a loopback address until this process exits.
///
/// # Errors
/// When the machine has no free port.
pub fn free_address() -> Result<SocketAddr> {
    reserve_ports(1).map(loopback)
}

/// A temporary directory, removed when dropped.
#[derive(Debug)]
pub struct Scratch(PathBuf);

impl Scratch {
    /// Creates an empty directory with `name` in its name.
    ///
    /// # Errors
    /// When the directory cannot be made.
    pub fn new(name: &str) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        loop {
            let unique = format!(
                "slimfaas-{name}-{}-{}",
                std::process::id(),
                COUNT.fetch_add(1, Ordering::Relaxed)
            );
            let path = std::env::temp_dir().join(unique);
            match std::fs::create_dir(&path) {
                Ok(()) => return Ok(Self(path)),
                // A killed test with the same process id has left it behind.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot create {}", path.display()));
                }
            }
        }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A second panic would hide the first.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A server that listens on `address`. Dropping it kills it.
#[derive(Debug)]
pub struct Server {
    pub address: SocketAddr,
    name: String,
    child: Child,
    log: PathBuf,
}

impl Server {
    /// Starts `command`, with its output in `dir`, and waits until it accepts connections on
    /// `address`.
    ///
    /// # Errors
    /// When it ends, or does not listen in time; the message holds its output.
    pub fn start(
        name: &str,
        command: &mut Command,
        address: SocketAddr,
        dir: &Path,
    ) -> Result<Self> {
        let log = dir.join(format!("{name}.log"));
        let child = spawn_logged(name, command, &log)?;
        let mut server = Self {
            address,
            name: name.to_owned(),
            child,
            log,
        };

        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(address).is_err() {
            server.check_alive()?;
            ensure!(
                Instant::now() < deadline,
                "{name} does not listen on {address}: {}",
                server.output()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(server)
    }

    /// Checks that the process is still running.
    ///
    /// # Errors
    /// When the process has ended.
    pub fn check_alive(&mut self) -> Result<()> {
        let ended = self
            .child
            .try_wait()
            .with_context(|| format!("cannot ask for the state of {}", self.name))?;
        ensure!(
            ended.is_none(),
            "{} ended by itself ({ended:?}): {}",
            self.name,
            self.output()
        );
        Ok(())
    }

    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns a size from `/proc/PID/status`, such as `VmRSS`.
    pub(crate) fn memory_kib(&self, field: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let value = status
            .lines()
            .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
            .with_context(|| format!("no {field}"))?;
        Ok(value.trim().trim_end_matches(" kB").parse()?)
    }

    /// Asks the process to end (SIGTERM) and waits until it has.
    ///
    /// # Errors
    /// When it takes longer than `timeout`.
    pub fn terminate(&mut self, timeout: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait(timeout)
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.child), signal)
            .with_context(|| format!("cannot signal {}", self.name))
    }

    /// Sends SIGKILL, which also ends a stopped process, and waits for the exit.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn kill(mut self) -> Result<()> {
        self.child
            .kill()
            .with_context(|| format!("cannot kill {}", self.name))?;
        self.child.wait()?;
        Ok(())
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// When it takes longer than `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus> {
        wait_for_exit(&mut self.child, timeout)?
            .with_context(|| format!("{} does not end: {}", self.name, self.output()))
    }

    /// Returns the process's stdout and stderr so far.
    #[must_use]
    pub fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `command` to completion within `timeout`, and returns whether it succeeded, and its output.
///
/// # Errors
/// When it cannot be run or takes longer; then it is killed.
pub fn run(
    name: &str,
    command: &mut Command,
    timeout: Duration,
    dir: &Path,
) -> Result<(bool, String)> {
    let log = dir.join(format!("{name}.log"));
    let mut child = spawn_logged(name, command, &log)?;
    let status =
        wait_for_exit(&mut child, timeout).with_context(|| format!("cannot wait for {name}"))?;
    if status.is_none() {
        child.kill()?;
        child.wait()?;
    }

    let text = String::from_utf8_lossy(&std::fs::read(&log)?).into_owned();
    let status = status
        .with_context(|| format!("{name} takes longer than {} s: {text}", timeout.as_secs()))?;
    Ok((status.success(), text))
}

/// Spawns `command` with its stdout and stderr in the file `log`.
fn spawn_logged(name: &str, command: &mut Command, log: &Path) -> Result<Child> {
    let output = File::create(log).with_context(|| format!("cannot create {}", log.display()))?;
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
        .with_context(|| format!("cannot start {name}"))
}

/// Returns `None` if the child is still running after `timeout`.
fn wait_for_exit(child: &mut Child, timeout: Duration) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + timeout;
    loop {
        let status = child.try_wait()?;
        if status.is_some() || Instant::now() >= deadline {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
