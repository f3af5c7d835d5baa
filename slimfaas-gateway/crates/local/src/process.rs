//! Starts and ends a child process.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use http::{Request, header};
use http_body_util::Full;
use rustix::process::{Pid, Signal, kill_process_group};
use slimfaas_model::backoff::Backoff;
use slimfaas_model::caller::Caller;
use slimfaas_platform::clock;
use slimfaas_platform::net::client;
use slimfaas_registry::view::Address;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::caller::{LocalCallers, Registration};
use crate::child::{REAPER_SUBCOMMAND, RUN_VARIABLE, SUBCOMMAND};
use crate::expand::Placeholders;
use crate::manifest::Launch;
use crate::output::{OutputSource, OutputTail};
use crate::state::{STATE_VARIABLE, StateDirectory};

/// Default grace period between SIGTERM and SIGKILL.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for the response to a shutdown request.
const SHUTDOWN_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for the remaining output of a process that has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) const fn restart_backoff() -> Backoff {
    Backoff::new(Duration::from_secs(1), Duration::from_secs(30))
}

/// Starts child processes with the settings that all processes of one `up` share.
pub(crate) struct Launcher {
    /// The `slimfaas` binary, whose `local-child` ends processes with the gateway. `None`:
    /// processes start directly.
    wrapper: Option<PathBuf>,
    state: Arc<StateDirectory>,
    /// The value of [`RUN_VARIABLE`].
    run: String,
    pub(crate) callers: Arc<LocalCallers>,
}

/// A request that asks a process to end, before SIGTERM.
pub(crate) struct ShutdownRequest {
    pub(crate) address: Address,
    pub(crate) path: String,
}

/// A running process and its process group, which is killed when this is dropped.
pub(crate) struct ChildProcess {
    child: Child,
    group: Pid,
    state: Arc<StateDirectory>,
    output: JoinSet<()>,
    /// The process has ended, and its group was killed.
    is_over: bool,
    _registration: Registration,
}

impl Launcher {
    pub(crate) fn new(wrapper: Option<PathBuf>, state: StateDirectory) -> Self {
        let run = format!(
            "{}-{}",
            std::process::id(),
            clock::utc().timestamp_nanos_opt().unwrap_or_default()
        );
        Self {
            wrapper,
            state: Arc::new(state),
            run,
            callers: Arc::default(),
        }
    }

    /// Starts the process that kills all remaining descendants once its standard input is closed.
    pub(crate) fn start_reaper(&self) -> Option<Child> {
        let mut command = Command::new(self.wrapper.as_ref()?);
        command
            .args([REAPER_SUBCOMMAND, &self.run])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // Outside of the terminal's foreground group, which signals reach.
        let started = command.process_group(0).spawn();
        started
            .inspect_err(|error| tracing::warn!(%error, "failed to start the reaper; daemons may outlive the gateway"))
            .ok()
    }

    /// Starts a process. Call it on a thread that lives as long as the gateway, not in a blocking
    /// pool: Linux treats the end of the thread that started a process as the end of its parent.
    pub(crate) fn start(
        &self,
        launch: &Launch,
        fill: Placeholders,
        caller: Caller,
        output: &OutputSource,
        kept: Vec<Arc<OutputTail>>,
    ) -> io::Result<ChildProcess> {
        let mut command = self.command(launch, fill);
        command
            .current_dir(&launch.directory)
            .envs(self.environment(launch, fill));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.process_group(0).kill_on_drop(true);
        let mut child = command.spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let group = pid.expect("a running child has a pid");
        self.state.record(group);
        let mut pumps = JoinSet::new();
        if let Some(pipe) = child.stdout.take() {
            pumps.spawn(output.clone().pump(pipe, kept.clone()));
        }
        if let Some(pipe) = child.stderr.take() {
            pumps.spawn(output.clone().pump(pipe, kept));
        }
        Ok(ChildProcess {
            child,
            group,
            state: Arc::clone(&self.state),
            output: pumps,
            is_over: false,
            _registration: self.callers.register(group, caller),
        })
    }

    fn command(&self, launch: &Launch, fill: Placeholders) -> Command {
        let mut words = launch.command.iter().map(|word| fill.fill(word));
        match &self.wrapper {
            Some(wrapper) => {
                let mut command = Command::new(wrapper);
                command
                    .arg(SUBCOMMAND)
                    .arg(std::process::id().to_string())
                    .args(words);
                command
            }
            None => {
                let mut command =
                    Command::new(words.next().expect("a valid launch names a binary"));
                command.args(words);
                command
            }
        }
    }

    /// Returns the manifest's variables, overridden by those that the gateway sets.
    fn environment(&self, launch: &Launch, fill: Placeholders) -> BTreeMap<String, String> {
        let own = launch
            .environment
            .iter()
            .map(|(name, value)| (name.clone(), fill.fill(value)));
        let mut environment: BTreeMap<String, String> = own.collect();
        if let Some(port) = fill.port {
            environment.insert("PORT".into(), port.to_string());
            environment.insert("SLIMFAAS_PORT".into(), port.to_string());
            environment
                .entry("ASPNETCORE_URLS".into())
                .or_insert_with(|| format!("http://127.0.0.1:{port}"));
        }
        // Python holds back its output if that is a pipe.
        environment
            .entry("PYTHONUNBUFFERED".into())
            .or_insert_with(|| "1".into());
        environment.insert("SLIMFAAS_REPLICA_INDEX".into(), fill.replica.to_string());
        environment.insert(RUN_VARIABLE.into(), self.run.clone());
        environment.insert(
            STATE_VARIABLE.into(),
            self.state.path().display().to_string(),
        );
        environment
    }
}

impl ChildProcess {
    /// The pid, which is also the id of the process group.
    pub(crate) fn pid(&self) -> Pid {
        self.group
    }

    /// Waits for the end of the process, then kills the rest of its group.
    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        // Immediately, since the id of an empty group can be reused.
        self.kill_group();
        self.is_over = true;
        let pumps = async { while self.output.join_next().await.is_some() {} };
        timeout(OUTPUT_TIMEOUT, pumps).await.ok();
        status
    }

    /// Sends the request, then SIGTERM, and SIGKILL after `limit`.
    pub(crate) async fn end(mut self, request: Option<ShutdownRequest>, limit: Duration) {
        let graceful = async {
            if let Some(request) = request {
                tokio::select! {
                    _ = self.child.wait() => return,
                    () = request.send(SHUTDOWN_REQUEST_TIMEOUT) => {}
                }
            }
            // Fails if the process has just ended.
            kill_process_group(self.group, Signal::TERM).ok();
            self.child.wait().await.ok();
        };
        if timeout(limit, graceful).await.is_err() {
            tracing::warn!(
                pid = self.group.as_raw_nonzero().get(),
                "process did not exit in time; killed it"
            );
            self.kill_group();
        }
        self.ended().await.ok();
    }

    fn kill_group(&self) {
        kill_process_group(self.group, Signal::KILL).ok();
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        if !self.is_over {
            self.kill_group();
        }
        self.state.forget(self.group);
    }
}

impl ShutdownRequest {
    /// Sends the request and ignores the response, for which it waits at most `limit`.
    async fn send(self, limit: Duration) {
        let request = Request::post(&self.path).header(header::HOST, self.address.to_string());
        if let Ok(request) = request
            .header(header::CONTENT_LENGTH, 0)
            .body(Full::default())
        {
            client::send(&self.address, request, limit).await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::net::TcpListener;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn shutdown_request_is_a_post() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::Socket(listener.local_addr().unwrap());
        let asking = ShutdownRequest {
            address: address.clone(),
            path: "/bye?x=1".into(),
        }
        .send(Duration::from_secs(60));
        let answering = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = vec![0; 1024];
            let read = stream.read(&mut head).await.unwrap();
            stream
                .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                .await
                .unwrap();
            String::from_utf8(head[..read].to_vec()).unwrap()
        };
        let ((), head) = tokio::join!(asking, answering);
        assert_eq!(
            head,
            format!("POST /bye?x=1 HTTP/1.1\r\nhost: {address}\r\ncontent-length: 0\r\n\r\n")
        );
    }
}
