//! Runs one replica: leases a port, starts the process, probes it, restarts it, and drains it at
//! the end.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::process::Pid;
use slimfaas_model::caller::Caller;
use slimfaas_orchestrator::probe::{self, HealthPolicy, NeverReady, Probe, StartPolicy};
use slimfaas_platform::clock;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::Address;
use tokio::time::{sleep, timeout};

use crate::expand::Placeholders;
use crate::freeze;
use crate::manifest::{FunctionEntry, FunctionRuntime, Health, Launch};
use crate::process::{ChildProcess, SHUTDOWN_TIMEOUT, ShutdownRequest, restart_backoff};
use crate::supervisor::{LocalOrchestrator, Replica, Stop};

/// The exit code of a command that cannot be started, as in shells.
pub(crate) const NOT_STARTED: i32 = 127;

/// Poll interval for the running requests of a draining replica.
const DRAIN_PERIOD: Duration = Duration::from_millis(10);

/// The shortest drain timeout; functions with a longer request timeout get that.
const DRAIN_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// Interval at which the reason why a starting replica is not ready is updated.
const DIAGNOSIS_PERIOD: Duration = Duration::from_millis(500);

/// Time after which a process that does not listen is reported.
const LISTEN_GRACE: Duration = Duration::from_secs(3);

/// Interval at which a starting replica is checked for listening on IPv6 only.
const IPV6_PERIOD: Duration = Duration::from_millis(50);

enum ReplicaEnd {
    Stopped,
    /// The process exited; contains its run time and the reason.
    Exited(Duration, String),
}

/// Runs the replica until it is stopped, and restarts its process whenever it exits.
pub(crate) async fn run(cluster: Arc<LocalOrchestrator>, replica: Replica) {
    let entry = &*replica.entry;
    match &entry.runs {
        FunctionRuntime::Processes(launch) => keep_running(&cluster, &replica, entry, launch).await,
        FunctionRuntime::External(address) => {
            watch_external(&cluster, &replica, entry, address).await
        }
    }
    cluster.remove_pod(&replica);
}

async fn keep_running(
    cluster: &Arc<LocalOrchestrator>,
    replica: &Replica,
    entry: &FunctionEntry,
    launch: &Launch,
) {
    let mut backoff = restart_backoff();
    loop {
        let ReplicaEnd::Exited(ran, reason) = run_once(cluster, replica, entry, launch).await
        else {
            return;
        };
        let delay = backoff.after_run(ran);
        tracing::warn!(pod = %replica.pod, delay_secs = delay.as_secs(), "restarting process after a delay");
        cluster.set_failed(replica, &reason);
        tokio::select! {
            biased;
            () = replica.stopped() => return,
            () = sleep(delay) => {}
        }
    }
}

async fn run_once(
    cluster: &Arc<LocalOrchestrator>,
    replica: &Replica,
    entry: &FunctionEntry,
    launch: &Launch,
) -> ReplicaEnd {
    let exhausted = || {
        cluster.set_pod(
            replica,
            PodState::Pending(Some("PortRangeExhausted".into())),
            None,
        )
    };
    let lease = tokio::select! {
        biased;
        () = replica.stopped() => return ReplicaEnd::Stopped,
        lease = cluster.ports.wait(exhausted) => lease,
    };
    let fill = Placeholders {
        port: Some(lease.port()),
        replica: replica.index,
    };
    let [address, ipv6] = loopback(lease.port());
    let begin = clock::now();
    let caller = Caller::Pod {
        workload: replica.function.clone(),
        trust: entry.spec.trust,
    };
    let (output, kept) = (
        cluster.source(&replica.function.name, &replica.pod),
        LocalOrchestrator::replica_outputs(replica),
    );
    let mut process = match cluster.launcher.start(launch, fill, caller, &output, kept) {
        Ok(process) => process,
        Err(error) => {
            tracing::error!(pod = %replica.pod, program = launch.command[0], %error, "failed to start process");
            return ReplicaEnd::Exited(
                begin.elapsed(),
                format!("{} cannot be started: {error}", launch.command[0]),
            );
        }
    };
    cluster.note_start(replica, StartPhase::Started);
    cluster.set_pod(replica, PodState::Starting, Some(address.clone()));
    let pid = process.pid();
    tracing::info!(pod = %replica.pod, pid = pid.as_raw_nonzero(), port = lease.port(), "process started");
    let listens_at = OnceLock::new();
    tokio::select! {
        // A requested end is no crash.
        biased;
        () = replica.stopped() => {
            end(replica, process, entry, listens_at.get().unwrap_or(&address), fill).await;
            ReplicaEnd::Stopped
        }
        status = process.ended() => {
            let reason = match &status {
                Ok(status) => describe(*status, &launch.command[0]),
                Err(error) => error.to_string(),
            };
            let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            tracing::warn!(pod = %replica.pod, status, "process exited unexpectedly");
            ReplicaEnd::Exited(begin.elapsed(), reason)
        }
        never = watch_readiness(cluster, replica, [&address, &ipv6], &listens_at, fill, pid) => {
            let Err(error) = never;
            tracing::warn!(pod = %replica.pod, %error, "process did not become ready; stopping it");
            let reason = format!("its process did not become ready: {error}");
            cluster.set_failed(replica, &reason);
            process.end(None, SHUTDOWN_TIMEOUT).await;
            // A slow start must not reset the backoff.
            ReplicaEnd::Exited(Duration::ZERO, reason)
        }
    }
}

/// Explains why a process exited, and what to check.
fn describe(status: ExitStatus, binary: &str) -> String {
    match (status.code(), status.signal()) {
        (Some(NOT_STARTED), _) => {
            format!("{binary} cannot be started; check that it exists and may be executed")
        }
        (Some(code), _) => format!("its process ended with exit code {code}; see its output"),
        (None, Some(signal)) => format!("its process was killed by signal {signal}"),
        (None, None) => "its process ended".to_owned(),
    }
}

fn probe_of(entry: &FunctionEntry, fill: Placeholders) -> Probe {
    let http = |path: &String| Probe::Http {
        path: fill.fill(path),
        protocol: entry.spec.protocol,
    };
    entry.health.path.as_ref().map_or(Probe::Tcp, http)
}

/// Returns the IPv4 and IPv6 addresses of `localhost`. A server that binds that name may listen on
/// only one of them.
fn loopback(port: u16) -> [Address; 2] {
    [IpAddr::V4(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]
        .map(|ip| Address::Socket(SocketAddr::new(ip, port)))
}

/// Updates the pod's state from the start of its process on; returns only if it never becomes
/// ready. Sets `listens_at` to the address that has passed the probe.
async fn watch_readiness(
    cluster: &LocalOrchestrator,
    replica: &Replica,
    [ipv4, ipv6]: [&Address; 2],
    listens_at: &OnceLock<Address>,
    fill: Placeholders,
    process: Pid,
) -> Result<Infallible, NeverReady> {
    let (entry, probe) = (&*replica.entry, probe_of(&replica.entry, fill));
    let Health {
        timeout,
        startup_timeout,
        ..
    } = entry.health;
    let ready = async |address: &Address| {
        tokio::select! {
            biased;
            ready = probe::wait_ready(address, &probe, StartPolicy { startup_timeout, answer_timeout: timeout }) => ready,
            never = diagnose(cluster, replica, address, &probe, timeout) => match never {},
        }
        .map(|()| listens_at.get_or_init(|| address.clone()))
    };
    let only_ipv6 = async {
        let accepts = async |address| probe::check(address, &Probe::Tcp, timeout).await.is_ok();
        loop {
            sleep(IPV6_PERIOD).await;
            if accepts(ipv6).await && !accepts(ipv4).await {
                return;
            }
        }
    };
    let ready_on_ipv4 = tokio::select! {
        biased;
        address = ready(ipv4) => Some(address?),
        () = only_ipv6 => None,
    };
    let address = match ready_on_ipv4 {
        Some(address) => address,
        None => ready(ipv6).await?,
    };
    cluster.note_start(replica, StartPhase::Listening);
    cluster.set_pod(replica, PodState::Ready, Some(address.clone()));
    if entry.spec.freeze_for.is_none() {
        return Ok(watch_ready(cluster, replica, entry, address, &probe).await);
    }
    let watch = || watch_ready(cluster, replica, entry, address, &probe);
    Ok(freeze::while_unused(
        cluster,
        replica,
        process,
        fill.port.unwrap_or_default(),
        watch,
    )
    .await)
}

/// Keeps recording why the health check of a starting replica fails.
async fn diagnose(
    cluster: &LocalOrchestrator,
    replica: &Replica,
    address: &Address,
    probe: &Probe,
    timeout: Duration,
) -> Infallible {
    let (began, mut is_logged) = (clock::now(), false);
    loop {
        sleep(DIAGNOSIS_PERIOD).await;
        let Err(error) = probe::check(address, probe, timeout).await else {
            continue;
        };
        let listens = probe::check(address, &Probe::Tcp, timeout).await.is_ok();
        let message = match probe {
            Probe::Http { path, .. } if listens => {
                format!("the health check at {address}{path} fails: {error}")
            }
            // A slow start looks the same.
            _ if began.elapsed() < LISTEN_GRACE => continue,
            _ => format!(
                "nothing listens at {address} yet; the server must use the port in $PORT or {{port}}"
            ),
        };
        if !std::mem::replace(&mut is_logged, true) {
            tracing::warn!(pod = %replica.pod, "not ready: {message}");
        }
        cluster.set_unhealthy(replica, &message);
    }
}

async fn watch_ready(
    cluster: &LocalOrchestrator,
    replica: &Replica,
    entry: &FunctionEntry,
    address: &Address,
    probe: &Probe,
) -> Infallible {
    let policy = HealthPolicy {
        period: entry.health.period,
        timeout: entry.health.timeout,
    };
    let changed = |ready: bool| {
        tracing::warn!(pod = %replica.pod, ready, "health changed");
        let state = if ready {
            PodState::Ready
        } else {
            PodState::Starting
        };
        cluster.set_pod(replica, state, Some(address.clone()));
        if !ready {
            cluster.set_unhealthy(
                replica,
                &format!("the health check at {address} no longer passes"),
            );
        }
    };
    probe::watch_health(address, probe, policy, changed).await
}

/// Drains the replica and ends its process.
async fn end(
    replica: &Replica,
    mut process: ChildProcess,
    entry: &FunctionEntry,
    address: &Address,
    fill: Placeholders,
) {
    let drain_timeout = entry.spec.sync_calls.http_timeout.max(DRAIN_TIMEOUT_MIN);
    let has_ended = tokio::select! {
        _ = process.ended() => true,
        drained = timeout(drain_timeout, replica.drained()) => {
            if drained.is_err() {
                tracing::warn!(pod = %replica.pod, "drain timeout exceeded; aborting in-flight requests");
            }
            false
        }
    };
    if !has_ended {
        let shutdown = entry.shutdown.as_ref();
        let request = shutdown.map(|s| ShutdownRequest {
            address: address.clone(),
            path: fill.fill(&s.path),
        });
        process
            .end(request, shutdown.map_or(SHUTDOWN_TIMEOUT, |s| s.timeout))
            .await;
    }
    tracing::info!(pod = %replica.pod, "process stopped");
}

impl Replica {
    async fn stopped(&self) {
        let mut stop = self.stop.clone();
        stop.wait_for(|stop| !matches!(stop, Stop::No)).await.ok();
    }

    /// Resolves when no request runs on the replica, or when it must end immediately.
    async fn drained(&self) {
        let mut stop = self.stop.clone();
        let Stop::Drain(endpoints) = stop.borrow_and_update().clone() else {
            return;
        };
        // Retired endpoints get no new requests.
        let idle = async {
            while endpoints.iter().any(|endpoint| endpoint.in_flight() > 0) {
                sleep(DRAIN_PERIOD).await;
            }
        };
        tokio::select! {
            () = idle => {}
            _ = stop.wait_for(|stop| matches!(stop, Stop::Now)) => {}
        }
    }
}

/// Probes the replica of a `debugUrl`, which runs elsewhere.
async fn watch_external(
    cluster: &LocalOrchestrator,
    replica: &Replica,
    entry: &FunctionEntry,
    address: &Address,
) {
    let fill = Placeholders {
        port: None,
        replica: 0,
    };
    let probe = probe_of(entry, fill);
    let watching = async {
        cluster.set_pod(replica, PodState::Starting, Some(address.clone()));
        while probe::check(address, &probe, entry.health.timeout)
            .await
            .is_err()
        {
            sleep(entry.health.period).await;
        }
        cluster.set_pod(replica, PodState::Ready, Some(address.clone()));
        watch_ready(cluster, replica, entry, address, &probe).await
    };
    tokio::select! {
        () = replica.stopped() => {}
        never = watching => match never {},
    }
}
