//! Stops the processes of functions that are not in use, as node agents freeze pods.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use slimfaas_model::scaling::freeze::{FreezeState, MayFreeze};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::net::connections;
use slimfaas_registry::view::Function;
use tokio::time::{sleep, timeout};

use crate::function::Replica;
use crate::supervisor::LocalOrchestrator;

/// Time without client connections before the process is stopped.
const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// Poll interval for connections to a stopped process that bypass the gateway.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Freezes the process whenever it is unused, and thaws it when it is needed again. `watch_health`
/// runs only while the process is thawed, since a frozen one would fail its probes.
pub(crate) async fn while_unused<W: Future<Output = !>>(
    orchestrator: &LocalOrchestrator,
    replica: &Replica,
    pid: Pid,
    port: u16,
    watch_health: impl Fn() -> W,
) -> ! {
    loop {
        let wait_result = tokio::select! {
            never = watch_health() => never,
            wait_result = until_unused(orchestrator, replica, port) => wait_result,
        };
        if let Err(error) = wait_result {
            // Freezing could stall connections that cannot be seen, so the process stays thawed.
            let reason = format!("connections cannot be counted: {error}");
            report(orchestrator, replica, FreezeState::Unfit(reason));
            watch_health().await;
        }

        report(orchestrator, replica, FreezeState::Frozen);
        let frozen = FrozenProcess::freeze(pid);
        until_used(orchestrator, replica, port).await;

        frozen.thaw();
        report(orchestrator, replica, FreezeState::Awake);
    }
}

/// A process that continues when this is dropped.
struct FrozenProcess(Pid);

impl FrozenProcess {
    fn freeze(process: Pid) -> Self {
        // Fails if it has just ended, which its supervisor notices.
        let _ = kill_process_group(process, Signal::STOP);
        Self(process)
    }

    fn thaw(self) {
        drop(self);
    }
}

impl Drop for FrozenProcess {
    fn drop(&mut self) {
        let _ = kill_process_group(self.0, Signal::CONT);
    }
}

/// Resolves once the process may be stopped.
async fn until_unused(
    orchestrator: &LocalOrchestrator,
    replica: &Replica,
    port: u16,
) -> io::Result<()> {
    let mut was_unused = false;
    loop {
        report(orchestrator, replica, FreezeState::Awake);
        let is_unused = may_freeze(orchestrator, replica) && connections::to_port(port)? == 0;
        if is_unused && was_unused {
            return Ok(());
        }

        was_unused = is_unused;
        sleep(QUIET_PERIOD).await;
    }
}

/// Resolves once the function is needed or a client connects.
async fn until_used(orchestrator: &LocalOrchestrator, replica: &Replica, port: u16) {
    let mut last_count = None;
    while let Some(function) = function_of(orchestrator, replica) {
        // Subscribe first, so that a change after the check is not missed.
        let mut changed = pin!(function.live.freezing.changed());
        changed.as_mut().enable();

        let is_needed = function.live.decision().may_freeze == MayFreeze::No;
        if is_needed || is_connected(port, &mut last_count) {
            return;
        }

        let _ = timeout(POLL_INTERVAL, changed).await;
        report(orchestrator, replica, FreezeState::Frozen);
    }
}

/// The machine's number of sockets when the connections to a port were last counted.
struct SocketCount {
    sockets: u64,
    at: Instant,
}

/// Returns whether a client is connected to `port`. Counting takes milliseconds, so it happens only
/// once per second while the machine's number of sockets is unchanged.
fn is_connected(port: u16, last_count: &mut Option<SocketCount>) -> bool {
    let now = clock::now();
    let sockets = connections::sockets_of(Path::new("/proc"), std::process::id()).unwrap_or(0);
    if let Some(last) = last_count
        && last.sockets == sockets
        && now < last.at + QUIET_PERIOD
    {
        return false;
    }

    *last_count = Some(SocketCount { sockets, at: now });
    connections::to_port(port).is_ok_and(|count| count > 0)
}

fn function_of(orchestrator: &LocalOrchestrator, replica: &Replica) -> Option<Arc<Function>> {
    let view = orchestrator.registry().view();
    view.function(&replica.function).cloned()
}

fn may_freeze(orchestrator: &LocalOrchestrator, replica: &Replica) -> bool {
    function_of(orchestrator, replica)
        .is_some_and(|function| function.live.decision().may_freeze == MayFreeze::Yes)
}

fn report(orchestrator: &LocalOrchestrator, replica: &Replica, state: FreezeState) {
    if let Some(function) = function_of(orchestrator, replica) {
        let now = Tick::of(clock::now());
        function.live.freezing.report(&replica.pod, state, now);
    }
}
