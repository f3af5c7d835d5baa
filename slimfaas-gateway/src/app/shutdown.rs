//! The tasks of a running gateway, and the order in which they stop. Each step has a deadline, and
//! stops only what no earlier step needs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use slimfaas_dispatch::backlog::StoreBacklog;
use slimfaas_platform::drain;
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::workers::{RuntimeThread, Workers};
use slimfaas_proxy::Gateway;
use slimfaas_telemetry::Telemetry;

/// Shutdown timeout for workers to hand over body files, leave the cluster, and stop local
/// processes.
const WORKERS_END: Duration = Duration::from_secs(60);

/// Shutdown timeout for traffic threads after their connections have closed.
const CORES_END: Duration = Duration::from_secs(2);

/// Drain timeout for in-flight RPCs between peers.
const PEERS_DRAIN: Duration = Duration::from_secs(2);

/// The signals that end the three groups of [`Tasks`], in the order in which they fire.
pub(super) struct DrainSignals {
    pub(super) traffic: drain::Watch,
    pub(super) control: drain::Watch,
    pub(super) peers: drain::Watch,
}

/// The supervised tasks, and the threads that some of them run on.
pub(super) struct Tasks {
    pub(super) traffic: Workers,
    control: Workers,
    pub(super) peers: Workers,
    /// Raft must meet its timeouts, so it shares no thread with work whose cost functions can
    /// choose.
    pub(super) raft_thread: RuntimeThread,
    trigger_thread: RuntimeThread,
    traffic_drain: drain::Trigger,
    control_drain: drain::Trigger,
    peers_drain: drain::Trigger,
}

impl Tasks {
    /// Starts the threads, without any tasks yet.
    pub(super) async fn start() -> io::Result<(Self, DrainSignals)> {
        let (traffic_drain, traffic) = drain::channel();
        let (control_drain, control) = drain::channel();
        let (peers_drain, peers) = drain::channel();
        let signals = DrainSignals {
            traffic,
            control,
            peers,
        };

        let tasks = Self {
            traffic: Workers::default(),
            control: Workers::default(),
            peers: Workers::default(),
            raft_thread: RuntimeThread::start("raft").await?,
            trigger_thread: RuntimeThread::start("triggers").await?,
            traffic_drain,
            control_drain,
            peers_drain,
        };
        Ok((tasks, signals))
    }

    /// Spawns a worker of the control plane on the current thread.
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        worker: impl Future<Output = ()> + Send + 'static,
    ) {
        self.control.spawn(name, worker.map(Ok));
    }

    pub(super) fn spawn_on_raft_thread(
        &mut self,
        name: &'static str,
        worker: impl Future<Output = ()> + Send + 'static,
    ) {
        self.control
            .spawn_on(&self.raft_thread, name, worker.map(Ok));
    }

    pub(super) fn spawn_on_trigger_thread(
        &mut self,
        name: &'static str,
        worker: impl Future<Output = ()> + Send + 'static,
    ) {
        self.control
            .spawn_on(&self.trigger_thread, name, worker.map(Ok));
    }

    /// Waits until a task ends or panics.
    pub(super) async fn failed(&mut self) -> io::Error {
        let failure = tokio::select! {
            biased;
            failure = self.traffic.failed() => failure,
            failure = self.control.failed() => failure,
            failure = self.peers.failed() => failure,
        };
        io::Error::other(failure.to_string())
    }
}

pub(super) struct Shutdown {
    pub(super) gateway: Arc<Gateway>,
    pub(super) readiness: Readiness,
    pub(super) telemetry: Telemetry,
    pub(super) backlog: Option<StoreBacklog>,
    /// Time for which the gateway still accepts connections after `/ready` began to fail.
    pub(super) delay: Duration,
    /// Maximum wait for the requests in flight, and again for the workers.
    pub(super) timeout: Duration,
}

impl Shutdown {
    /// Stops all tasks. Returns whether requests were aborted.
    pub(super) async fn run(mut self, reason: &str, tasks: Tasks) -> io::Result<bool> {
        let Self { delay, timeout, .. } = self;
        tracing::info!(reason, ?delay, ?timeout, "shutting down; draining requests");
        let _unready = self.announce().await;

        let has_aborted = tasks.traffic_drain.drain(timeout).await;
        if has_aborted {
            tracing::warn!("drain timeout exceeded; aborted in-flight requests");
        }

        tasks.control_drain.drain(timeout).await;
        let control_failure = tasks.control.join(WORKERS_END).await;

        // The peer port closes last, since all other parts may still call peers.
        tokio::join!(tasks.peers_drain.drain(PEERS_DRAIN), self.telemetry.flush());
        let peers_failure = tasks.peers.join(PEERS_DRAIN).await;
        let traffic_failure = tasks.traffic.join(CORES_END).await;
        tasks.raft_thread.stop().await;

        match control_failure.or(peers_failure).or(traffic_failure) {
            Some(failure) => Err(io::Error::other(failure.to_string())),
            None => Ok(has_aborted),
        }
    }

    /// Runs the part of the shutdown during which the gateway still accepts connections.
    /// The borrow is exclusive because `Telemetry` is not `Sync`, and the future must be `Send`.
    async fn announce(&mut self) -> ReadinessBlocker {
        if let Some(backlog) = &self.backlog {
            backlog.deliver_last_copy().await;
        }

        // Load balancers must notice the shutdown before connections are refused.
        let unready = self.readiness.block("the process to end");
        self.gateway.shutdown.set();
        tokio::time::sleep(self.delay).await;

        // This is logged before the drain, which may last until SIGKILL.
        if let Some(backlog) = &self.backlog {
            backlog.log().await;
        }

        unready
    }
}
