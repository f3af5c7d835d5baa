//! The tasks of a running gateway, and the order in which they stop. Each step has a deadline, and
//! stops only what no earlier step needs. Gateways in one process also wait for each other's steps.
//!
//! A stopping gateway first *leaves*: it fails its readiness probe and takes no more queued requests,
//! but serves whatever still arrives. [`ShutdownTimes::may_close`] decides when it closes its ports.
//! The *drain* then gives the remaining requests one timeout.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use slimfaas_dispatch::backlog::StoreBacklog;
use slimfaas_model::net::peer::{DesiredNodes, Peer};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::readiness::{Readiness, ReadinessBlocker};
use slimfaas_platform::workers::{RuntimeThread, Workers};
use slimfaas_proxy::Gateway;
use slimfaas_telemetry::Telemetry;
use tokio::sync::watch;

/// Part of the grace period that is kept for handing over body files and stopping the store. A
/// short grace period keeps a third instead.
const STORE_MARGIN: Duration = Duration::from_secs(30);

/// Time without a new call that is enough while no peer is ready. This gateway's replacement cannot
/// start before it has ended, so the calls in flight get only the drain timeout then.
const DELAY_WITHOUT_PEER: Duration = Duration::from_secs(5);

/// Shutdown timeout for workers to hand over body files, leave the cluster, and stop local
/// processes.
const WORKERS_END: Duration = Duration::from_secs(60);

/// Shutdown timeout for traffic threads after their connections have closed.
const CORES_END: Duration = Duration::from_secs(2);

/// Drain timeout for in-flight RPCs between peers.
const PEERS_DRAIN: Duration = Duration::from_secs(2);

/// Interval at which a stopping gateway checks its calls and its peers.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The signals of the shutdown, in the order in which they fire. The last three end the groups of
/// [`Tasks`].
pub(super) struct DrainSignals {
    /// Other gateways take the new work from now on.
    pub(super) leaving: drain::Watch,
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
    leaving: drain::Trigger,
    traffic_drain: drain::Trigger,
    control_drain: drain::Trigger,
    peers_drain: drain::Trigger,
}

impl Tasks {
    /// Starts the threads, without any tasks yet.
    pub(super) async fn start() -> io::Result<(Self, DrainSignals)> {
        let (leaving_trigger, leaving) = drain::channel();
        let (traffic_drain, traffic) = drain::channel();
        let (control_drain, control) = drain::channel();
        let (peers_drain, peers) = drain::channel();
        let signals = DrainSignals {
            leaving,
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
            leaving: leaving_trigger,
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
    /// `None` if this gateway cannot have any.
    pub(super) peers: Option<ShutdownPeers>,
    pub(super) times: ShutdownTimes,
}

impl Shutdown {
    /// Stops the traffic, waits for `workers_may_stop`, and stops all other tasks. Returns whether
    /// requests were aborted.
    pub(super) async fn run(
        mut self,
        reason: &str,
        tasks: Tasks,
        workers_may_stop: impl Future<Output = ()>,
    ) -> io::Result<bool> {
        let ShutdownTimes { delay, timeout, .. } = self.times;
        tracing::info!(reason, ?delay, ?timeout, "shutting down; draining requests");
        let signaled_at = clock::now();
        let _unready = self.leave(signaled_at, tasks.leaving).await;

        let drain_timeout = self.times.cap(timeout, signaled_at.elapsed());
        let has_aborted = tasks.traffic_drain.drain(drain_timeout).await;
        if has_aborted {
            tracing::warn!("drain timeout exceeded; aborted in-flight requests");
        }

        workers_may_stop.await;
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
    async fn leave(&mut self, signaled_at: Instant, leaving: drain::Trigger) -> ReadinessBlocker {
        let times = self.times;
        if let Some(backlog) = &self.backlog {
            backlog.deliver_last_copy(times.last_copy_limit()).await;
        }
        if let Some(peers) = &self.peers {
            let limit = times.cap(times.delay + times.timeout, signaled_at.elapsed());
            peers.wait_for_successor(&self.readiness, limit).await;
        }

        let unready = self.readiness.block("the process to end");
        self.gateway.shutdown.begin();
        let left_at = clock::now();
        // Dropping the trigger signals its watches without waiting for them.
        drop(leaving);

        while !times.may_close(self.progress(signaled_at, left_at)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let calls_in_flight = self.gateway.shutdown.calls_in_flight();
        tracing::info!(calls_in_flight, "closing the ports");

        // This is logged before the drain, which may last until SIGKILL.
        if let Some(backlog) = &self.backlog {
            backlog.log().await;
        }
        unready
    }

    fn progress(&self, signaled_at: Instant, left_at: Instant) -> LeavingProgress {
        let state = &self.gateway.shutdown;
        LeavingProgress {
            since_signal: signaled_at.elapsed(),
            since_leaving: left_at.elapsed(),
            since_arrival: state.last_arrival().until(Tick::of(clock::now())),
            calls_in_flight: state.calls_in_flight(),
            lacks_ready_peer: self.peers.as_ref().is_some_and(|peers| !peers.has_ready()),
        }
    }
}

/// The settings that limit the steps of a shutdown.
#[derive(Clone, Copy)]
pub(super) struct ShutdownTimes {
    /// Time without a new call after which proxies are taken to have removed this gateway.
    pub(super) delay: Duration,
    /// Maximum wait for the requests in flight once the ports are closed, and again for the workers.
    pub(super) timeout: Duration,
    /// Time from SIGTERM to SIGKILL. Without one, the ports close after the delay.
    pub(super) grace_period: Option<Duration>,
}

/// The state of a gateway that is leaving.
#[derive(Clone, Copy)]
struct LeavingProgress {
    since_signal: Duration,
    since_leaving: Duration,
    /// Time since the last call has arrived; at most `since_leaving`.
    since_arrival: Duration,
    calls_in_flight: u64,
    lacks_ready_peer: bool,
}

impl ShutdownTimes {
    /// Decides whether the gateway closes its ports: once it has no call in flight and none has
    /// arrived for the delay, or once the grace period leaves only the drain timeout.
    fn may_close(self, progress: LeavingProgress) -> bool {
        let Some(traffic_limit) = self.traffic_limit() else {
            return progress.since_leaving >= self.delay;
        };

        // Even in a short grace period, the last calls get some time.
        let drain_time = self.timeout.min(traffic_limit / 4);
        if progress.since_signal + drain_time >= traffic_limit {
            return true;
        }
        if progress.lacks_ready_peer {
            return progress.since_arrival >= DELAY_WITHOUT_PEER
                || progress.since_leaving >= self.delay;
        }
        progress.calls_in_flight == 0 && progress.since_arrival >= self.delay
    }

    /// Returns the time after the signal at which all requests must have ended.
    fn traffic_limit(self) -> Option<Duration> {
        let grace_period = self.grace_period?;
        Some(grace_period - STORE_MARGIN.min(grace_period / 3))
    }

    /// Returns the time for delivering the last copy of the queue, which precedes all other steps.
    fn last_copy_limit(self) -> Duration {
        let Some(traffic_limit) = self.traffic_limit() else {
            return self.timeout;
        };
        traffic_limit - (self.delay + self.timeout).min(traffic_limit / 2)
    }

    /// Shortens a wait that begins `since_signal`, so that it ends within the traffic limit.
    fn cap(self, wait: Duration, since_signal: Duration) -> Duration {
        match self.traffic_limit() {
            Some(limit) => wait.min(limit.saturating_sub(since_signal)),
            None => wait,
        }
    }
}

/// The other gateways, which take this one's calls.
pub(super) struct ShutdownPeers {
    pub(super) own_name: Arc<str>,
    pub(super) membership: watch::Receiver<Arc<[Peer]>>,
    pub(super) desired: watch::Receiver<DesiredNodes>,
}

impl ShutdownPeers {
    fn has_ready(&self) -> bool {
        self.membership.borrow().iter().any(|peer| peer.ready)
    }

    /// Keeps the last gateway serving until a peer is ready, for at most `limit`. Kubernetes sends
    /// calls to a terminating pod while it passes its probe and no other pod is ready (KEP-1669).
    async fn wait_for_successor(&self, readiness: &Readiness, limit: Duration) {
        let deadline = clock::now() + limit;
        while self.expects_successor() && readiness.pending().is_empty() && clock::now() < deadline
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Only the highest ordinal waits, so gateways that stop together never wait for each other. It
    /// is also the only one that a rolling update deletes while the others are down.
    fn expects_successor(&self) -> bool {
        let desired = self.desired.borrow();
        let peers = desired.names().filter(|name| **name != self.own_name);
        let highest_peer = peers.map(|name| ordinal_order(name)).max();

        let is_highest = highest_peer.is_some_and(|peer| peer < ordinal_order(&self.own_name));
        is_highest && !self.has_ready()
    }
}

/// Returns a key that sorts `slimfaas-9` before `slimfaas-10`.
fn ordinal_order(name: &str) -> (usize, &str) {
    (name.len(), name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The traffic of a stopping gateway, in seconds after the signal.
    #[derive(Clone, Copy)]
    struct Traffic {
        last_arrival: u64,
        last_end: u64,
        peer_ready_until: u64,
    }

    const IDLE: Traffic = Traffic {
        last_arrival: 0,
        last_end: 0,
        peer_ready_until: u64::MAX,
    };

    fn calls(last_arrival: u64, last_end: u64) -> Traffic {
        Traffic {
            last_arrival,
            last_end,
            ..IDLE
        }
    }

    /// Checks the seconds at which the ports close, and at which the last requests are aborted.
    #[track_caller]
    fn check(grace_secs: Option<u64>, traffic: Traffic, expected: [u64; 2]) {
        let times = ShutdownTimes {
            delay: Duration::from_secs(20),
            timeout: Duration::from_secs(30),
            grace_period: grace_secs.map(Duration::from_secs),
        };
        let progress_at = |now: u64| LeavingProgress {
            since_signal: Duration::from_secs(now),
            since_leaving: Duration::from_secs(now),
            since_arrival: Duration::from_secs(now.saturating_sub(traffic.last_arrival)),
            calls_in_flight: u64::from(now < traffic.last_end),
            lacks_ready_peer: now >= traffic.peer_ready_until,
        };

        let closes_at = (0..3600).find(|&now| times.may_close(progress_at(now)));
        let closes_at = closes_at.expect("the ports close");
        let drain = times.cap(times.timeout, Duration::from_secs(closes_at));

        assert_eq!([closes_at, closes_at + drain.as_secs()], expected);
    }

    #[test]
    fn closes_once_calls_have_ended_and_none_has_arrived_for_the_delay() {
        check(Some(300), IDLE, [20, 50]);
        check(Some(300), calls(15, 16), [35, 65]);
        check(Some(300), calls(90, 91), [110, 140]);
        check(Some(300), calls(15, 135), [135, 165]);
    }

    #[test]
    fn leaves_time_for_the_store_despite_endless_calls() {
        let endless = calls(u64::MAX, u64::MAX);

        check(Some(300), endless, [240, 270]);
        check(Some(60), endless, [30, 40]);
        check(Some(30), endless, [15, 20]);
        check(Some(3), endless, [2, 2]);
    }

    #[test]
    fn keeps_the_short_limit_without_a_ready_peer_or_a_grace_period() {
        let busy = calls(200, 200);
        let alone_from = |peer_ready_until| Traffic {
            peer_ready_until,
            ..busy
        };

        check(
            Some(300),
            Traffic {
                last_arrival: 3,
                ..alone_from(0)
            },
            [8, 38],
        );
        check(Some(300), alone_from(0), [20, 50]);
        check(Some(300), alone_from(60), [60, 90]);
        check(None, busy, [20, 50]);
    }

    fn peer(is_ready: bool) -> Arc<[Peer]> {
        Arc::from([Peer {
            name: "peer".into(),
            address: ([10, 0, 0, 1], 3262).into(),
            ready: is_ready,
        }])
    }

    /// Returns the seconds for which a gateway waits if a peer gets ready after `ready_secs`.
    async fn wait_secs(own_name: &str, desired: &[&str], ready_secs: u64) -> u64 {
        let (orchestrator, membership) = watch::channel(peer(false));
        let desired = DesiredNodes::named(desired.iter().map(|&name| name.into()));
        let peers = ShutdownPeers {
            own_name: own_name.into(),
            membership,
            desired: watch::Sender::new(desired).subscribe(),
        };
        let peer_starts = async {
            tokio::time::sleep(Duration::from_secs(ready_secs)).await;
            orchestrator.send_replace(peer(true));
            std::future::pending().await
        };

        let began = clock::now();
        let readiness = Readiness::default();
        tokio::select! {
            () = peer_starts => {}
            () = peers.wait_for_successor(&readiness, Duration::from_secs(50)) => {}
        }
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_highest_ordinal_serves_until_a_peer_is_ready() {
        assert_eq!(wait_secs("g-1", &["g-0", "g-1"], 12).await, 12);
        assert_eq!(wait_secs("g-1", &["g-0", "g-1"], 600).await, 50);
        assert_eq!(wait_secs("g-10", &["g-9", "g-10"], 12).await, 12);

        assert_eq!(wait_secs("g-0", &["g-0", "g-1"], 12).await, 0);
        assert_eq!(wait_secs("g-0", &["g-0"], 12).await, 0);
        // The gateways are scaled to zero or uninstalled.
        assert_eq!(wait_secs("g-1", &[], 12).await, 0);
    }
}
