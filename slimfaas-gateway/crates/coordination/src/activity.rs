//! Exchanges function activity (last call, requests in flight and waiting) with the peers and
//! merges theirs into the registry: the scaler needs the calls of every gateway.
//!
//! The first call after an idle period is reported at once, other changes within 250 ms, and the
//! full state every 5 seconds.
//!
//! Each digest also says whether its sender can serve. A gateway that has lost the API server learns
//! from that whether it may leave the Services.

mod digest;
mod local;
mod remote;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::Peer;
use slimfaas_peer::stats::PeerStats;
use slimfaas_peer::{
    CallError, CallKind, PeerClient, PeerNetwork, PeerService, ServiceError, ServiceFuture,
};
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::readiness::Readiness;
use slimfaas_platform::workers::{self, send_if_changed};
use slimfaas_registry::Registry;
use slimfaas_registry::calls::PeerCalls;
use slimfaas_registry::usage::StoreStanding;
use slimfaas_registry::view::Function;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::activity::digest::Digest;
use crate::activity::local::LocalActivity;
use crate::activity::remote::{DigestRejected, RemoteActivity};

/// The longest delay of a change that is not a call.
const SCAN_PERIOD: Duration = Duration::from_millis(250);

/// Collects a burst of first calls into one digest.
const FIRST_CALL_DEBOUNCE: Duration = Duration::from_millis(10);

/// Interval of full reports. Peers count as silent after six seconds (`remote::SILENCE_MAX`).
const FULL_PERIOD: Duration = Duration::from_secs(5);

/// Timeout for sending one digest, which normally takes a millisecond.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Interval at which a gateway with a stale view checks whether a peer can take over.
const STALE_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The state of this gateway that decides whether it should get calls.
pub(crate) struct OwnHealth {
    pub(crate) readiness: Readiness,
    pub(crate) is_view_stale: watch::Receiver<bool>,
}

impl OwnHealth {
    fn can_take_over(&self) -> bool {
        !*self.is_view_stale.borrow() && self.readiness.pending().is_empty()
    }
}

/// The worker that exchanges activity digests with all peers.
pub(crate) struct Activity {
    state: Arc<ActivityState>,
    client: PeerClient,
    membership: watch::Receiver<Arc<[Peer]>>,
}

/// A handle that reports how long peers have been silent.
pub struct PeerSilence(Arc<ActivityState>);

impl PeerSilence {
    /// Returns the time since the last digest of `peer`: zero while digests are on time, `None` for
    /// an unknown peer.
    pub fn of(&self, peer: &str) -> Option<Duration> {
        self.0.remote.lock().silence(peer, clock::now())
    }
}

struct ActivityState {
    registry: Arc<Registry>,
    health: OwnHealth,
    /// Notifies the scaler of a call.
    wake: Box<dyn Fn(&Function) + Send + Sync>,
    stats: Arc<PeerStats>,
    remote: Mutex<RemoteActivity>,
    local: Mutex<LocalActivity>,
    received: Notify,
    all_peers_reported: watch::Sender<bool>,
    unreached: watch::Sender<Arc<[Arc<str>]>>,
    stands_aside: watch::Sender<bool>,
    /// A random number that identifies this process among its restarts.
    run_id: u64,
    sequence: AtomicU64,
}

impl Activity {
    /// Registers with `network`. `wake` notifies the scaler of a function that was called on a
    /// peer; it must be quick.
    pub(crate) fn new(
        network: &PeerNetwork,
        registry: Arc<Registry>,
        membership: watch::Receiver<Arc<[Peer]>>,
        health: OwnHealth,
        wake: impl Fn(&Function) + Send + Sync + 'static,
    ) -> Self {
        let state = Arc::new(ActivityState {
            registry,
            health,
            wake: Box::new(wake),
            stats: network.stats(),
            remote: Mutex::default(),
            local: Mutex::default(),
            received: Notify::new(),
            all_peers_reported: watch::Sender::new(true),
            unreached: watch::Sender::new(Arc::from([])),
            stands_aside: watch::Sender::new(false),
            run_id: rand::random(),
            sequence: AtomicU64::new(0),
        });

        // The scaler may read `all_peers_reported` before this worker runs, so compute it now.
        state.apply_membership(&membership.borrow());
        let mut logged_as_silent = Vec::new();
        state.check_peers(&mut logged_as_silent);

        network.register(CallKind::Activity, Arc::<ActivityState>::clone(&state));
        Self {
            state,
            client: network.client(),
            membership,
        }
    }

    /// Watches whether the activity of every ready peer is known. While it is not, nothing may be
    /// scaled down.
    pub(crate) fn is_complete(&self) -> watch::Receiver<bool> {
        self.state.all_peers_reported.subscribe()
    }

    /// Watches the names of peers that have sent no digest since they got an address.
    pub(crate) fn unreached(&self) -> watch::Receiver<Arc<[Arc<str>]>> {
        self.state.unreached.subscribe()
    }

    /// Watches whether this gateway leaves all calls to its peers, because its view is stale.
    pub(crate) fn stands_aside(&self) -> watch::Receiver<bool> {
        self.state.stands_aside.subscribe()
    }

    /// Returns a handle that reports how long peers have been silent.
    pub(crate) fn silence(&self) -> PeerSilence {
        PeerSilence(Arc::clone(&self.state))
    }

    /// Sends and receives digests until the drain starts. Run it with the network.
    pub(crate) async fn run(self, mut drain: drain::Watch) {
        let Self {
            state,
            client,
            membership,
        } = self;
        let versions = watch::Sender::new(0);
        tokio::select! {
            biased; // nothing has to be finished at the end
            () = drain.signaled() => {}
            () = state.monitor_peers(membership.clone()) => {}
            () = state.report_to_all(&client, membership, &versions) => {}
            () = state.scan(&versions) => {}
            () = state.leave_while_stale() => {}
        }
    }
}

impl PeerService for ActivityState {
    fn serve(&self, from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        let accepted = self.accept(&from, request);
        self.received.notify_one();
        let reply = accepted
            .map(|()| Bytes::new())
            .map_err(|error| ServiceError(error.to_string()));
        Box::pin(std::future::ready(reply))
    }
}

impl ActivityState {
    fn accept(&self, from: &str, request: Bytes) -> Result<(), DigestRejected> {
        let digest = Digest::decode(request)?;
        self.publish_waking_requests(&digest);

        let mut remote = self.remote.lock();
        let changed = remote.accept(from, digest, clock::now())?;
        self.publish(&mut remote, &changed);
        Ok(())
    }

    fn publish_waking_requests(&self, digest: &Digest) {
        let view = self.registry.view();
        for reported in &digest.functions {
            let Some(function) = view.function(&reported.id) else {
                continue;
            };
            let live = &function.live;
            live.record_waiting_browser(reported.browser_waited_at);
            if let Some(request) = &reported.waking_request {
                live.record_waking_request(request.clone());
            }
        }
    }

    /// Writes the peers' activity of some functions into the registry.
    fn publish(&self, remote: &mut RemoteActivity, changed: &BTreeSet<FunctionId>) {
        let view = self.registry.view();
        let standing = self.registry.store_standing();
        for function in changed.iter().filter_map(|id| view.function(id)) {
            let example = remote.example(&function.id);
            function.live.examples.report_peers(example);

            let ejected = remote.ejected(&function.id);
            function.live.set_ejected_by_peer(ejected);

            let leader_queue = match standing {
                StoreStanding::Impaired => remote.queue(&function.id),
                StoreStanding::Follower | StoreStanding::Leader => None,
            };
            function.live.publish_leader_queue(leader_queue);

            let sum = remote.sum(&function.id);
            let calls = &function.live.calls;
            let has_new_call = calls.report_peers(PeerCalls {
                last_call: sum.called,
                in_flight: sum.in_flight,
                waiting: sum.waiting,
                work: remote.take_work(&function.id),
            });

            if has_new_call && calls.scaler.take_call_awaited() {
                (self.wake)(function);
            }
        }
    }

    fn apply_membership(&self, peers: &[Peer]) {
        let mut remote = self.remote.lock();
        let changed = remote.apply_membership(peers, clock::now());
        self.publish(&mut remote, &changed);
    }

    /// Updates which peers are silent or unreached; returns when that may change next.
    fn check_peers(&self, logged_as_silent: &mut Vec<Arc<str>>) -> Option<Instant> {
        let now = clock::now();
        let mut remote = self.remote.lock();
        let lost = remote.forget_lost(now);
        self.publish(&mut remote, &lost);

        self.registry.set_silent_peers(remote.silent_since(now));
        let silent = remote.silent(now);
        let unreached = remote.unreached(now);
        let next_check = remote.next_change(now);
        drop(remote);

        send_if_changed(&self.unreached, unreached.into());
        self.stats.set_silent_peers(silent.len());
        send_if_changed(&self.all_peers_reported, silent.is_empty());

        for peer in &silent {
            if !logged_as_silent.contains(peer) {
                tracing::info!(%peer, "no activity data from a ready peer; scale-down is paused");
            }
        }
        *logged_as_silent = silent;
        next_check
    }

    /// Reacts to changes of the membership and of the registry, to digests and to timeouts.
    async fn monitor_peers(&self, mut membership: watch::Receiver<Arc<[Peer]>>) {
        let mut changes = self.registry.changes();
        let mut generation = 0;
        let mut silent = Vec::new();
        membership.mark_changed();

        loop {
            let next = self.check_peers(&mut silent);
            tokio::select! {
                biased; // the rest depends on the membership
                Ok(()) = membership.changed() => {
                    let peers = Arc::clone(&membership.borrow_and_update());
                    self.apply_membership(&peers);
                }
                () = self.received.notified() => {}
                Ok(()) = changes.changed() => self.publish_changed(&mut generation),
                () = clock::until(next) => {}
            }
        }
    }

    /// Publishes the activity of functions that appeared in the registry after peers had reported
    /// them.
    fn publish_changed(&self, generation: &mut u64) {
        let changed = self.registry.changed_since(generation).unwrap_or_else(|| {
            let view = self.registry.view();
            view.iter().map(|function| function.id.clone()).collect()
        });
        self.publish(&mut self.remote.lock(), &changed);
    }

    /// Fails the readiness probe while this gateway's view of the cluster is stale and a peer can
    /// take over. It would hold calls for pods that it never learns of. If the API server is down for
    /// all gateways, all stay ready. Never returns.
    async fn leave_while_stale(&self) {
        let mut is_view_stale = self.health.is_view_stale.clone();
        loop {
            workers::wait_or_pending(&mut is_view_stale, |is_stale| *is_stale).await;

            let mut blocker = None;
            while *is_view_stale.borrow() {
                let has_healthy_peer = self.remote.lock().has_healthy_peer(clock::now());
                if !has_healthy_peer {
                    blocker = None;
                } else if blocker.is_none() {
                    tracing::warn!(
                        "cannot reach the API server, unlike a peer; reporting this gateway as not \
                         ready"
                    );
                    blocker = Some(self.health.readiness.block("the API server"));
                }
                send_if_changed(&self.stands_aside, has_healthy_peer);
                tokio::time::sleep(STALE_CHECK_PERIOD).await;
            }
            send_if_changed(&self.stands_aside, false);
        }
    }

    /// Scans the functions of this gateway for changes and announces each version.
    async fn scan(&self, versions: &watch::Sender<u64>) {
        let first_call = self.registry.first_call();
        loop {
            let began = clock::now();
            let standing = self.registry.store_standing();
            let scan = self.local.lock().scan(&self.registry.view(), standing);
            send_if_changed(versions, scan.version);

            // Idle functions announce their next call themselves; other changes need a scan.
            let period = if scan.idle { FULL_PERIOD } else { SCAN_PERIOD };
            tokio::select! {
                biased; // a caller waits for the function
                () = first_call.notified() => {
                    tokio::time::sleep_until(began + FIRST_CALL_DEBOUNCE).await;
                }
                () = tokio::time::sleep(period) => {}
            }
        }
    }

    /// Runs one reporting task for each peer in the membership; never returns.
    async fn report_to_all(
        self: &Arc<Self>,
        client: &PeerClient,
        mut membership: watch::Receiver<Arc<[Peer]>>,
        versions: &watch::Sender<u64>,
    ) {
        let mut tasks: JoinSet<()> = JoinSet::new();
        let mut task_by_peer: BTreeMap<SocketAddr, AbortHandle> = BTreeMap::new();

        loop {
            let peers = Arc::clone(&membership.borrow_and_update());
            let addresses: BTreeSet<SocketAddr> = peers.iter().map(|peer| peer.address).collect();
            let departed = task_by_peer.extract_if(.., |address, _| !addresses.contains(address));
            for (_, task) in departed {
                task.abort();
            }

            for address in addresses {
                task_by_peer.entry(address).or_insert_with(|| {
                    let state = Arc::clone(self);
                    tasks.spawn(state.report_to(client.clone(), address, versions.subscribe()))
                });
            }

            tokio::select! {
                biased; // membership changes start and end tasks
                Ok(()) = membership.changed() => {}
                // Reap aborted tasks, and propagate panics.
                Some(task_result) = tasks.join_next() => {
                    workers::unless_panicked(task_result);
                }
                // The membership is final, and there are no peers.
                else => std::future::pending().await,
            }
        }
    }

    /// Keeps one peer up to date, one digest at a time; never returns.
    async fn report_to(
        self: Arc<Self>,
        client: PeerClient,
        address: SocketAddr,
        mut versions: watch::Receiver<u64>,
    ) {
        loop {
            if let Err(error) = self
                .report_for_period(&client, address, &mut versions)
                .await
            {
                // It is unknown what has arrived, so the retry starts with a full report.
                tracing::debug!(peer = %address, %error, "failed to send activity; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Sends a full report, and then each change until the next full report is due. `versions`
    /// increases whenever the local activity changes.
    async fn report_for_period(
        &self,
        client: &PeerClient,
        address: SocketAddr,
        versions: &mut watch::Receiver<u64>,
    ) -> Result<(), CallError> {
        // The version is read first, so that a change during the full report is not missed.
        let mut sent_version = *versions.borrow_and_update();
        let period_end = clock::now() + FULL_PERIOD;
        self.send_changes_since(client, address, None).await?;

        while clock::now() < period_end {
            let version = *versions.borrow_and_update();
            if version > sent_version {
                self.send_changes_since(client, address, Some(sent_version))
                    .await?;
                sent_version = version;
            } else {
                // The peer is up to date.
                tokio::select! {
                    biased;
                    Ok(()) = versions.changed() => {}
                    () = tokio::time::sleep_until(period_end) => {}
                }
            }
        }
        Ok(())
    }

    /// Sends the changes after the version `since`, or everything without one.
    async fn send_changes_since(
        &self,
        client: &PeerClient,
        address: SocketAddr,
        since: Option<u64>,
    ) -> Result<(), CallError> {
        let parts = self.local.lock().parts(since);
        for (scope, functions) in parts {
            let digest = Digest {
                run: self.run_id,
                sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
                now: Tick::of(clock::now()),
                can_take_over: self.health.can_take_over(),
                scope,
                functions,
            };

            let request = digest.to_message();
            let deadline = clock::now() + DIGEST_TIMEOUT;
            client
                .call(address, CallKind::Activity, request, deadline)
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
