//! Runs an entry of `processes`: a dependency of functions that is not scaled, such as a database.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::access::caller::Caller;
use slimfaas_model::access::visibility::Trust;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::probe::{self, Probe, StartPolicy};
use slimfaas_platform::clock;
use slimfaas_registry::view::Address;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::manifest::{Placeholders, ProcessEntry, ProcessPort, ProcessRestart};
use crate::output::OutputSource;
use crate::ports::PortLease;
use crate::process::{ChildProcess, DaemonLifetime, restart_backoff, status_text};
use crate::supervisor::LocalOrchestrator;

/// A database may take long to recover, and is not restarted meanwhile.
const START_POLICY: StartPolicy = StartPolicy {
    startup_timeout: Duration::from_secs(86_400),
    response_timeout: Duration::from_secs(1),
};

/// Time that a restarted process without a port must run to be ready, so that a crash loop starts
/// no dependents.
const RESTART_PROBATION: Duration = Duration::from_secs(1);

enum DependencyEnd {
    Stopped,
    Exited(DependencyExit),
}

struct DependencyExit {
    uptime: Duration,
    is_success: bool,
    status: String,
}

/// The task that runs one entry of `processes`.
pub(super) struct DependencyTask {
    pub(super) orchestrator: Arc<LocalOrchestrator>,
    pub(super) name: String,
    pub(super) entry: ProcessEntry,
    /// Ends the task when it becomes true or is closed.
    pub(super) stopping: watch::Receiver<bool>,
}

impl DependencyTask {
    /// Runs the process, with restarts according to its policy, until it is stopped.
    pub(super) async fn run(self) {
        // A dependency has a single process, so its name is also the label of its output.
        let output = self.orchestrator.output_source(&self.name, &self.name);
        let mut backoff = restart_backoff();
        self.clear_failure();

        loop {
            let end = self.run_once(&output).await;
            self.orchestrator.set_process_unready(&self.name);
            let DependencyEnd::Exited(exit) = end else {
                return;
            };

            self.record_failure(&exit);
            if !self.restarts_after(&exit) {
                return;
            }

            let delay = backoff.after_run(exit.uptime);
            tokio::select! {
                biased;
                () = self.stopped() => return,
                () = sleep(delay) => {}
            }
        }
    }

    fn restarts_after(&self, exit: &DependencyExit) -> bool {
        match self.entry.restart {
            ProcessRestart::Always => true,
            ProcessRestart::OnFailure => !exit.is_success,
            ProcessRestart::Never => false,
        }
    }

    async fn stopped(&self) {
        let _ = self.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    async fn run_once(&self, output: &OutputSource) -> DependencyEnd {
        let port = self.orchestrator.process_port(&self.name);
        if port.is_some() || self.entry.port != ProcessPort::Auto {
            return self.run_process(port, output).await;
        }

        // The pool was exhausted when the manifest was applied.
        let lease = tokio::select! {
            biased;
            () = self.stopped() => return DependencyEnd::Stopped,
            lease = self.lease_port() => lease,
        };
        self.run_process(Some(lease.port()), output).await
    }

    async fn lease_port(&self) -> PortLease {
        let lease = self.orchestrator.ports.wait(|| {
            tracing::warn!(process = self.name, "no free port in processPorts; waiting");
        });
        lease.await
    }

    /// Starts the process once, and reports its readiness until it exits or the task is stopped.
    /// `port` is `None` for a process without a port.
    async fn run_process(&self, port: Option<u16>, output: &OutputSource) -> DependencyEnd {
        let started_at = clock::now();
        let mut process = match self.start(port, output) {
            Ok(process) => process,
            Err(error) => {
                let program = self.entry.launch.binary();
                tracing::error!(process = self.name, program, %error, "failed to start process");
                return DependencyEnd::Exited(DependencyExit {
                    uptime: started_at.elapsed(),
                    is_success: false,
                    status: error.to_string(),
                });
            }
        };

        let wait_result = tokio::select! {
            // An exit after a request to stop is not a crash.
            biased;
            () = self.stopped() => {
                process.terminate().await;
                return DependencyEnd::Stopped;
            }
            wait_result = process.wait() => wait_result,
            never = self.watch_readiness(port) => never,
        };

        let status = status_text(&wait_result);
        tracing::warn!(process = self.name, status, "process exited");
        DependencyEnd::Exited(DependencyExit {
            uptime: started_at.elapsed(),
            is_success: wait_result.as_ref().is_ok_and(ExitStatus::success),
            status,
        })
    }

    fn start(&self, port: Option<u16>, output: &OutputSource) -> std::io::Result<ChildProcess> {
        let placeholders = Placeholders { port, replica: 0 };
        // Like a pod of the namespace that is not a function.
        let caller = Caller::Pod {
            workload: FunctionId::new(self.orchestrator.namespace(), &self.name),
            trust: Trust::Trusted,
        };

        let launcher = &self.orchestrator.launcher;
        let process = launcher.start(
            &self.entry.launch,
            placeholders,
            caller,
            DaemonLifetime::Gateway,
            output,
            vec![],
        )?;

        let pid = process.pid().as_raw_nonzero();
        tracing::info!(process = self.name, pid, port, "process started");
        Ok(process)
    }

    /// A process is ready when its port accepts connections, or without a port, when it runs.
    async fn watch_readiness(&self, port: Option<u16>) -> ! {
        let failures = &self.orchestrator.process_failures;
        let mut is_restart = false;
        if let Some(failure) = failures.lock().get_mut(&self.name) {
            // This attempt may succeed.
            failure.severity = FailureSeverity::Delayed;
            is_restart = true;
        }

        if let Some(port) = port {
            let address = Address::Socket(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
            while let Err(error) = probe::wait_ready(&address, &Probe::Tcp, START_POLICY).await {
                tracing::warn!(process = self.name, %error, "dependency is not ready yet");
            }
        } else if is_restart {
            sleep(RESTART_PROBATION).await;
        }

        self.clear_failure();
        self.orchestrator.set_process_ready(&self.name);
        std::future::pending().await
    }

    fn record_failure(&self, exit: &DependencyExit) {
        let message = format!(
            "{}; the terminal of `slimfaas local up` has its output",
            exit.status
        );
        let failure = StartFailure::new(FailureSeverity::Broken, "ProcessExited", &message);
        let mut failures = self.orchestrator.process_failures.lock();
        failures.insert(self.name.clone(), failure);
    }

    fn clear_failure(&self) {
        self.orchestrator.process_failures.lock().remove(&self.name);
    }
}
