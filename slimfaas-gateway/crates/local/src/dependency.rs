//! Runs an entry of `processes`: a dependency of functions that is not scaled, such as a database.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_model::caller::Caller;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_model::visibility::Trust;
use slimfaas_orchestrator::probe::{self, Probe, StartPolicy};
use slimfaas_platform::clock;
use slimfaas_registry::view::Address;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::expand::Placeholders;
use crate::manifest::{ProcessEntry, ProcessPort, ProcessRestart};
use crate::output::OutputSource;
use crate::process::{SHUTDOWN_TIMEOUT, restart_backoff};
use crate::supervisor::LocalOrchestrator;

/// Startup timeout of a dependency. A database may take long to recover, and is not restarted
/// meanwhile.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Time that a restarted process without a port must run to be ready, so that a crash loop starts
/// no dependents.
const RESTART_PROBATION: Duration = Duration::from_secs(1);

enum DependencyEnd {
    Stopped,
    Exited {
        ran: Duration,
        success: bool,
        status: String,
    },
}

/// Runs the process, with restarts according to its policy, until `stopping` becomes true or is
/// closed.
pub(crate) async fn run(
    cluster: Arc<LocalOrchestrator>,
    name: String,
    entry: &ProcessEntry,
    stopping: watch::Receiver<bool>,
) {
    let output = cluster.source(&name, &name);
    cluster.process_failures.lock().remove(&name);
    let mut backoff = restart_backoff();
    loop {
        let ended = run_once(&cluster, &name, entry, &output, &stopping).await;
        cluster.set_process_ready(&name, false);
        let DependencyEnd::Exited {
            ran,
            success,
            status,
        } = ended
        else {
            return;
        };
        let failure = StartFailure::new(FailureSeverity::Broken, "ProcessExited", &status);
        cluster
            .process_failures
            .lock()
            .insert(name.clone(), failure);
        let again = match entry.restart {
            ProcessRestart::Always => true,
            ProcessRestart::OnFailure => !success,
            ProcessRestart::Never => false,
        };
        if !again {
            return;
        }
        tokio::select! {
            biased;
            () = stopped(&stopping) => return,
            () = sleep(backoff.after_run(ran)) => {}
        }
    }
}

async fn stopped(stopping: &watch::Receiver<bool>) {
    stopping.clone().wait_for(|stopping| *stopping).await.ok();
}

async fn run_once(
    cluster: &Arc<LocalOrchestrator>,
    name: &str,
    entry: &ProcessEntry,
    output: &OutputSource,
    stopping: &watch::Receiver<bool>,
) -> DependencyEnd {
    let exhausted = || tracing::warn!(process = name, "no free port in processPorts; waiting");
    let (_lease, port) = match cluster.process_port(name) {
        None if entry.port == ProcessPort::Auto => tokio::select! {
            biased;
            () = stopped(stopping) => return DependencyEnd::Stopped,
            lease = cluster.ports.wait(exhausted) => {
                let port = lease.port();
                (Some(lease), Some(port))
            }
        },
        port => (None, port),
    };
    let begin = clock::now();
    let fill = Placeholders { port, replica: 0 };
    // Like a pod of the namespace that is not a function.
    let caller = Caller::Pod {
        workload: FunctionId::new(cluster.namespace(), name),
        trust: Trust::Trusted,
    };
    let mut process = match cluster
        .launcher
        .start(&entry.launch, fill, caller, output, Vec::new())
    {
        Ok(process) => process,
        Err(error) => {
            tracing::error!(process = name, program = entry.launch.command[0], %error, "failed to start process");
            return DependencyEnd::Exited {
                ran: begin.elapsed(),
                success: false,
                status: error.to_string(),
            };
        }
    };
    tracing::info!(
        process = name,
        pid = process.pid().as_raw_nonzero(),
        port,
        "process started"
    );
    tokio::select! {
        biased;
        () = stopped(stopping) => {
            process.end(None, SHUTDOWN_TIMEOUT).await;
            DependencyEnd::Stopped
        }
        status = process.ended() => {
            let success = status.as_ref().is_ok_and(std::process::ExitStatus::success);
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            tracing::warn!(process = name, status, "process exited");
            DependencyEnd::Exited { ran: begin.elapsed(), success, status }
        }
        never = watch_readiness(cluster, name, port) => match never {},
    }
}

/// A process is ready when its port accepts connections, or without a port, when it runs.
async fn watch_readiness(
    cluster: &LocalOrchestrator,
    name: &str,
    port: Option<u16>,
) -> std::convert::Infallible {
    let mut is_restart = false;
    if let Some(failure) = cluster.process_failures.lock().get_mut(name) {
        // This attempt may succeed.
        failure.severity = FailureSeverity::Delayed;
        is_restart = true;
    }
    if let Some(port) = port {
        let address = Address::Socket(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        let policy = StartPolicy {
            startup_timeout: STARTUP_TIMEOUT,
            answer_timeout: Duration::from_secs(1),
        };
        while let Err(error) = probe::wait_ready(&address, &Probe::Tcp, policy).await {
            tracing::warn!(process = name, %error, "dependency is not ready yet");
        }
    } else if is_restart {
        sleep(RESTART_PROBATION).await;
    }
    cluster.process_failures.lock().remove(name);
    cluster.set_process_ready(name, true);
    std::future::pending().await
}
