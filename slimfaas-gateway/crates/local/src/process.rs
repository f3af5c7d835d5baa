//! Starts and ends a child process.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::{Request, header};
use http_body_util::Full;
use rustix::process::{Pid, Signal, kill_process_group};
use slimfaas_model::access::caller::Caller;
use slimfaas_model::time::backoff::Backoff;
use slimfaas_platform::net::client;
use slimfaas_registry::view::Address;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::caller::{LocalCallers, Registration};
use crate::child::{REAPER_SUBCOMMAND, SUBCOMMAND};
use crate::manifest::{Launch, Placeholders};
use crate::mark::{self, Marks};
use crate::output::{OutputSource, OutputTail};
use crate::state::StateDirectory;

/// Default grace period between SIGTERM and SIGKILL.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum wait for the response to a shutdown request.
const SHUTDOWN_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum wait for the remaining output of a process that has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(500);

/// The exit code of a command that cannot be started, as in shells.
pub(crate) const EXIT_NOT_STARTED: i32 = 127;

/// The process group id that makes a child the leader of a new group; see setpgid(2).
const NEW_PROCESS_GROUP: i32 = 0;

/// Describes the result of [`ChildProcess::wait`].
pub(crate) fn status_text(outcome: &io::Result<ExitStatus>) -> String {
    match outcome {
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    }
}

pub(crate) const fn restart_backoff() -> Backoff {
    Backoff::new(Duration::from_secs(1), Duration::from_secs(30))
}

/// Starts child processes with the settings that all processes of one `up` share.
pub(crate) struct Launcher {
    /// The `slimfaas` binary, whose `local-child` ends processes with the gateway. `None`:
    /// processes start directly.
    wrapper: Option<PathBuf>,
    /// Keeps the directory locked.
    _state: StateDirectory,
    /// The marks of this gateway's descendants.
    marks: Marks,
    /// Number of processes that were started.
    started: AtomicU64,
    pub(crate) callers: Arc<LocalCallers>,
}

/// The lifetime of the descendants that have left the process group of a child.
#[derive(Clone, Copy)]
pub(crate) enum DaemonLifetime {
    /// They end with the child, as in a container.
    Child,
    /// They end with the gateway, since the command may do nothing but start a daemon.
    Gateway,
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
    /// The mark of the descendants, if daemons end with this process.
    mark: Option<u64>,
    output: JoinSet<()>,
    /// The process has ended, and its group was killed.
    has_exited: bool,
    _registration: Registration,
}

impl Launcher {
    pub(crate) fn new(wrapper: Option<PathBuf>, state: StateDirectory) -> Self {
        if !mark::is_supported() {
            tracing::warn!(
                "cannot mark processes, since the limit of file locks (`ulimit -Hx`) is not \
                 unlimited or cannot be set; daemons may outlive the gateway"
            );
        }

        Self {
            wrapper,
            marks: mark::of_gateway(&state.marks, std::process::id()),
            _state: state,
            started: AtomicU64::new(0),
            callers: Arc::default(),
        }
    }

    /// Starts the process that kills all remaining descendants once its standard input is closed.
    pub(crate) fn start_reaper(&self) -> Option<Child> {
        let mut command = Command::new(self.wrapper.as_ref()?);
        command
            .arg(REAPER_SUBCOMMAND)
            .args([self.marks.start().to_string(), self.marks.end().to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        // Outside of the terminal's foreground group, which signals reach.
        command.process_group(0);

        match command.spawn() {
            Ok(reaper) => Some(reaper),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to start the reaper; daemons may outlive the gateway"
                );
                None
            }
        }
    }

    /// Starts a process. Call it on a thread that lives as long as the gateway, not in a blocking
    /// pool: Linux treats the end of the thread that started a process as the end of its parent.
    pub(crate) fn start(
        &self,
        launch: &Launch,
        placeholders: Placeholders,
        caller: Caller,
        daemons: DaemonLifetime,
        output: &OutputSource,
        tails: Vec<Arc<OutputTail>>,
    ) -> io::Result<ChildProcess> {
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        let mark = mark::of_process(&self.marks, number);

        let mut child = self
            .command(launch, placeholders, mark)
            .current_dir(&launch.directory)
            .envs(environment(launch, placeholders))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(NEW_PROCESS_GROUP)
            .kill_on_drop(true)
            .spawn()?;

        // The child leads a new process group, whose id is its pid.
        let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let group = pid.expect("a running child has a pid");

        // Both streams go to the terminal, and to the `tails` that the log routes read.
        let mut output_tasks = JoinSet::new();
        if let Some(pipe) = child.stdout.take() {
            output_tasks.spawn(output.clone().pump(pipe, tails.clone()));
        }
        if let Some(pipe) = child.stderr.take() {
            output_tasks.spawn(output.clone().pump(pipe, tails));
        }

        Ok(ChildProcess {
            child,
            group,
            mark: match daemons {
                DaemonLifetime::Child => Some(mark),
                DaemonLifetime::Gateway => None,
            },
            output: output_tasks,
            has_exited: false,
            _registration: self.callers.register(group, caller),
        })
    }

    fn command(&self, launch: &Launch, placeholders: Placeholders, mark: u64) -> Command {
        let mut words = launch.command.iter().map(|word| placeholders.fill(word));
        match &self.wrapper {
            Some(wrapper) => {
                let mut command = Command::new(wrapper);
                command.arg(SUBCOMMAND);
                if mark::is_supported() {
                    command.arg(format!("--mark={mark}"));
                }
                command.arg(std::process::id().to_string()).args(words);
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
}

/// Returns the manifest's variables, overridden by those that the gateway sets.
fn environment(launch: &Launch, placeholders: Placeholders) -> BTreeMap<String, String> {
    // Defaults that the manifest may override. Python holds back its output if that is a pipe.
    let mut environment = BTreeMap::from([("PYTHONUNBUFFERED".to_owned(), "1".to_owned())]);
    if let Some(port) = placeholders.port {
        environment.insert("ASPNETCORE_URLS".into(), format!("http://127.0.0.1:{port}"));
    }

    for (name, value) in &launch.environment {
        environment.insert(name.clone(), placeholders.fill(value));
    }

    if let Some(port) = placeholders.port {
        environment.insert("PORT".into(), port.to_string());
        environment.insert("SLIMFAAS_PORT".into(), port.to_string());
    }
    let replica = placeholders.replica.to_string();
    environment.insert("SLIMFAAS_REPLICA_INDEX".into(), replica);
    environment
}

impl ChildProcess {
    /// The pid, which is also the id of the process group.
    pub(crate) fn pid(&self) -> Pid {
        self.group
    }

    /// Waits for the end of the process, then kills the rest of its group, and its daemons.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        // Immediately, since the id of an empty group can be reused.
        self.kill_group();
        self.has_exited = true;

        if let Some(mark) = self.mark {
            let sweep = tokio::task::spawn_blocking(move || mark::kill(&(mark..=mark)));
            // Fails only if the runtime shuts down, and the reaper then kills them.
            let _ = sweep.await;
        }

        let pumps = async { while self.output.join_next().await.is_some() {} };
        let _ = timeout(OUTPUT_TIMEOUT, pumps).await;
        status
    }

    /// Sends the request, then SIGTERM, and SIGKILL after `limit`.
    pub(crate) async fn shut_down(mut self, request: Option<ShutdownRequest>, limit: Duration) {
        let graceful = timeout(limit, self.end_gracefully(request)).await;
        if graceful.is_err() {
            tracing::warn!(
                pid = self.group.as_raw_nonzero().get(),
                "process did not exit in time; killed it"
            );
            self.kill_group();
        }

        let _ = self.wait().await;
    }

    /// Shuts the process down by signal, within the default timeout.
    pub(crate) async fn terminate(self) {
        self.shut_down(None, SHUTDOWN_TIMEOUT).await;
    }

    async fn end_gracefully(&mut self, request: Option<ShutdownRequest>) {
        if let Some(request) = request {
            tokio::select! {
                _ = self.child.wait() => return,
                () = request.send(SHUTDOWN_REQUEST_TIMEOUT) => {}
            }
        }

        // Fails if the process has just ended.
        let _ = kill_process_group(self.group, Signal::TERM);
        let _ = self.child.wait().await;
    }

    fn kill_group(&self) {
        let _ = kill_process_group(self.group, Signal::KILL);
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        if !self.has_exited {
            self.kill_group();
        }
    }
}

impl ShutdownRequest {
    /// Sends the request and ignores the response, for which it waits at most `limit`.
    async fn send(self, limit: Duration) {
        let request = Request::post(&self.path)
            .header(header::HOST, self.address.to_string())
            .header(header::CONTENT_LENGTH, 0)
            .body(Full::default());
        if let Ok(request) = request {
            let _ = client::send(&self.address, request, limit).await;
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
