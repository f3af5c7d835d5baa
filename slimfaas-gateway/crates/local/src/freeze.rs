//! Stops the processes of functions that are not in use, as node agents freeze pods.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use slimfaas_model::freeze::{FreezeState, MayFreeze};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::net::connections;
use tokio::time::{sleep, timeout};

use crate::supervisor::{LocalOrchestrator, Replica};

/// Time without client connections before the process is stopped.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Poll interval for connections to a stopped process that bypass the gateway.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Freezes the process while it is unused. The health probe `watch` runs only while the process is
/// thawed.
pub(crate) async fn while_unused<W: Future<Output = Infallible>>(
    cluster: &LocalOrchestrator,
    replica: &Replica,
    process: Pid,
    port: u16,
    watch: impl Fn() -> W,
) -> Infallible {
    loop {
        tokio::select! {
            never = watch() => match never {},
            unreadable = unused(cluster, replica, port) => if let Err(error) = unreadable {
                report(cluster, replica, FreezeState::Unfit(format!("connections cannot be counted: {error}")));
                return watch().await;
            }
        }
        report(cluster, replica, FreezeState::Frozen);
        let stopped = Stopped::new(process);
        used(cluster, replica, port).await;
        drop(stopped);
        report(cluster, replica, FreezeState::Awake);
    }
}

/// A process that continues when this is dropped.
struct Stopped(Pid);

impl Stopped {
    fn new(process: Pid) -> Self {
        // Fails if it has just ended, which its supervisor notices.
        kill_process_group(process, Signal::STOP).ok();
        Self(process)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        kill_process_group(self.0, Signal::CONT).ok();
    }
}

/// Resolves once the process may be stopped.
async fn unused(cluster: &LocalOrchestrator, replica: &Replica, port: u16) -> io::Result<()> {
    let mut quiet = false;
    loop {
        report(cluster, replica, FreezeState::Awake);
        let is_unused = may_freeze(cluster, replica) && connections::to_port(port)? == 0;
        if is_unused && quiet {
            return Ok(());
        }
        quiet = is_unused;
        sleep(QUIET_PERIOD).await;
    }
}

/// Resolves once the function is needed or a client connects.
async fn used(cluster: &LocalOrchestrator, replica: &Replica, port: u16) {
    let mut counted = None;
    while let Some(function) = cluster
        .registry()
        .view()
        .function(&replica.function)
        .cloned()
    {
        let mut changed = pin!(function.live.freezing.changed());
        changed.as_mut().enable();
        if function.live.decision().may_freeze == MayFreeze::No || is_connected(port, &mut counted)
        {
            return;
        }
        let _timed_out = timeout(POLL_INTERVAL, changed).await;
        report(cluster, replica, FreezeState::Frozen);
    }
}

/// Returns whether a client is connected to `port`. Counting takes milliseconds, so it happens only
/// once per second while the machine's number of sockets, cached in `counted`, is unchanged.
fn is_connected(port: u16, counted: &mut Option<(u64, Instant)>) -> bool {
    let now = clock::now();
    let sockets = connections::sockets_of(Path::new("/proc"), std::process::id()).unwrap_or(0);
    if counted.is_some_and(|(known, at)| known == sockets && now < at + QUIET_PERIOD) {
        return false;
    }
    *counted = Some((sockets, now));
    connections::to_port(port).is_ok_and(|count| count > 0)
}

fn may_freeze(cluster: &LocalOrchestrator, replica: &Replica) -> bool {
    cluster
        .registry()
        .view()
        .function(&replica.function)
        .is_some_and(|function| function.live.decision().may_freeze == MayFreeze::Yes)
}

fn report(cluster: &LocalOrchestrator, replica: &Replica, state: FreezeState) {
    if let Some(function) = cluster.registry().view().function(&replica.function) {
        function
            .live
            .freezing
            .report(&replica.pod, state, Tick::of(clock::now()));
    }
}
