//! Runs one replica: leases a port, starts the process, probes it, restarts it, and drains it at
//! the end.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::access::caller::Caller;
use slimfaas_orchestrator::probe::{NeverReady, Unhealthy};
use slimfaas_platform::clock;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::Address;
use tokio::time::{sleep, timeout};

use super::readiness::{ReplicaProber, ipv4_loopback};
use crate::function::Replica;
use crate::manifest::{FunctionRuntime, Launch, Placeholders};
use crate::ports::PortLease;
use crate::process::{
    ChildProcess, DaemonLifetime, EXIT_NOT_STARTED, ShutdownRequest, restart_backoff, status_text,
};
use crate::supervisor::LocalOrchestrator;

/// The shortest drain timeout; functions with a longer request timeout get that.
const DRAIN_TIMEOUT_MIN: Duration = Duration::from_secs(30);

enum ReplicaEnd {
    Stopped,
    Exited { uptime: Duration, reason: String },
}

/// Runs the replica until it is stopped, and restarts its process whenever it exits.
pub(super) async fn run(orchestrator: Arc<LocalOrchestrator>, replica: Replica) {
    match &replica.entry.runtime {
        FunctionRuntime::Processes(launch) => {
            let task = ReplicaTask {
                orchestrator: &orchestrator,
                replica: &replica,
                launch,
            };
            task.keep_running().await;
        }
        FunctionRuntime::External(address) => {
            let prober = ReplicaProber::new(&orchestrator, &replica, Placeholders::default());
            tokio::select! {
                () = replica.stopped() => {}
                never = prober.watch_external(address) => never,
            }
        }
    }

    orchestrator.remove_pod(&replica);
}

/// The task of a replica that runs as a child process.
struct ReplicaTask<'a> {
    orchestrator: &'a LocalOrchestrator,
    replica: &'a Replica,
    launch: &'a Launch,
}

impl ReplicaTask<'_> {
    async fn keep_running(&self) {
        let mut backoff = restart_backoff();
        while let ReplicaEnd::Exited { uptime, reason } = self.run_once().await {
            let delay = backoff.after_run(uptime);
            tracing::warn!(
                pod = %self.replica.pod,
                delay_secs = delay.as_secs(),
                "restarting process after a delay"
            );
            self.orchestrator.set_failed(self.replica, &reason);

            tokio::select! {
                biased;
                () = self.replica.stopped() => return,
                () = sleep(delay) => {}
            }
        }
    }

    /// Starts the process on a leased port, and supervises it until it is stopped, exits, or
    /// exceeds its startup timeout.
    async fn run_once(&self) -> ReplicaEnd {
        let lease = tokio::select! {
            biased;
            () = self.replica.stopped() => return ReplicaEnd::Stopped,
            lease = self.lease_port() => lease,
        };
        let port = lease.port();

        let started_at = clock::now();
        let mut process = match self.start(port) {
            Ok(process) => process,
            Err(error) => return self.report_start_failure(&error, started_at.elapsed()),
        };

        let pid = process.pid();
        let prober = ReplicaProber::new(self.orchestrator, self.replica, self.placeholders(port));
        tokio::select! {
            // An exit after a request to stop is not a crash.
            biased;
            () = self.replica.stopped() => {
                self.stop(process, prober.address(port)).await;
                ReplicaEnd::Stopped
            }
            wait_result = process.wait() => self.report_crash(&wait_result, started_at.elapsed()),
            Err(error) = prober.watch_process(pid, port) => {
                self.stop_unready(process, port, error).await
            }
        }
    }

    async fn lease_port(&self) -> PortLease {
        let lease = self.orchestrator.ports.wait(|| {
            let state = PodState::Pending(Some("PortRangeExhausted".into()));
            self.orchestrator.set_pod(self.replica, state, None);
        });
        lease.await
    }

    fn placeholders(&self, port: u16) -> Placeholders {
        Placeholders {
            port: Some(port),
            replica: self.replica.index,
        }
    }

    /// Starts the process on `port`, and publishes its pod as starting.
    fn start(&self, port: u16) -> io::Result<ChildProcess> {
        let Self {
            orchestrator,
            replica,
            launch,
        } = *self;

        // The gateway attributes the connections of the process to its function.
        let caller = Caller::Pod {
            workload: replica.function.clone(),
            trust: replica.entry.spec.trust,
        };
        let output = orchestrator.output_source(&replica.function.name, &replica.pod);
        let process = orchestrator.launcher.start(
            launch,
            self.placeholders(port),
            caller,
            DaemonLifetime::Child,
            &output,
            replica.output_tails(),
        )?;

        orchestrator.note_start(replica, StartPhase::Started);
        orchestrator.set_pod(replica, PodState::Starting, Some(ipv4_loopback(port)));
        let pid = process.pid().as_raw_nonzero();
        tracing::info!(pod = %replica.pod, pid, port, "process started");
        Ok(process)
    }

    fn report_start_failure(&self, error: &io::Error, uptime: Duration) -> ReplicaEnd {
        let program = self.launch.binary();
        tracing::error!(pod = %self.replica.pod, program, %error, "failed to start process");

        let reason = format!("{program} cannot be started: {error}");
        ReplicaEnd::Exited { uptime, reason }
    }

    fn report_crash(&self, outcome: &io::Result<ExitStatus>, uptime: Duration) -> ReplicaEnd {
        let status = status_text(outcome);
        tracing::warn!(pod = %self.replica.pod, status, "process exited unexpectedly");

        let reason = match outcome {
            Ok(exit) => describe(*exit, self.launch.binary(), &self.replica.function.name),
            Err(error) => error.to_string(),
        };
        ReplicaEnd::Exited { uptime, reason }
    }

    /// Ends a process that has exceeded its startup timeout.
    async fn stop_unready(
        &self,
        process: ChildProcess,
        port: u16,
        error: NeverReady,
    ) -> ReplicaEnd {
        let pod = &self.replica.pod;
        tracing::warn!(%pod, %error, "process did not become ready; stopping it");

        let reason = if let Unhealthy::Connect(_) = error.last {
            format!(
                "nothing has listened on port {port} within {} s; make the server use the port in \
                 $PORT or {{port}}, or give it a longer startup timeout",
                error.startup_timeout.as_secs_f32()
            )
        } else {
            format!("its process did not become ready: {error}")
        };
        self.orchestrator.set_failed(self.replica, &reason);
        process.terminate().await;

        // A slow start must not reset the backoff.
        let uptime = Duration::ZERO;
        ReplicaEnd::Exited { uptime, reason }
    }

    /// Drains the replica, and then ends its process unless that has exited meanwhile.
    async fn stop(&self, mut process: ChildProcess, address: Address) {
        tokio::select! {
            _ = process.wait() => {}
            () = self.drain() => self.shut_down(process, address).await,
        }
        tracing::info!(pod = %self.replica.pod, "process stopped");
    }

    async fn drain(&self) {
        let http_timeout = self.replica.entry.spec.longest_timeout();
        let drained = timeout(http_timeout.max(DRAIN_TIMEOUT_MIN), self.replica.drained()).await;
        if drained.is_err() {
            let pod = &self.replica.pod;
            tracing::warn!(%pod, "drain timeout exceeded; aborting in-flight requests");
        }
    }

    async fn shut_down(&self, process: ChildProcess, address: Address) {
        match &self.replica.entry.shutdown {
            Some(shutdown) => {
                let path = self.placeholders(address.port()).fill(&shutdown.path);
                let request = ShutdownRequest { address, path };
                process.shut_down(Some(request), shutdown.timeout).await;
            }
            None => process.terminate().await,
        }
    }
}

/// Explains why a process exited, and what to check.
fn describe(status: ExitStatus, binary: &str, name: &str) -> String {
    match (status.code(), status.signal()) {
        (Some(EXIT_NOT_STARTED), _) => {
            format!("{binary} cannot be started; check that it exists and may be executed")
        }
        (Some(code), _) => {
            format!("its process ended with exit code {code}; see `slimfaas logs {name}`")
        }
        (None, Some(signal)) => format!("its process was killed by signal {signal}"),
        (None, None) => "its process ended".to_owned(),
    }
}
