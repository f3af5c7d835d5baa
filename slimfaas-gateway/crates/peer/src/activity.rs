//! Exchanges function activity (last call, requests in flight and waiting) with the peers and
//! merges theirs into the registry: the scaler needs the calls of every gateway.
//!
//! The first call after an idle period is reported at once, other changes within 250 ms, and the
//! full state every 5 seconds.

mod local;
mod remote;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::Peer;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::workers;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};

use crate::activity::local::LocalActivity;
use crate::activity::remote::{DigestRejected, RemoteActivity};
use crate::digest::Digest;
use crate::stats::PeerStats;
use crate::{CallKind, PeerClient, PeerNetwork, PeerService, ServiceError, ServiceFuture, noise};

/// The longest delay of a change that is not a call.
const SCAN_PERIOD: Duration = Duration::from_millis(250);

/// Collects a burst of first calls into one digest.
const FIRST_CALL_DEBOUNCE: Duration = Duration::from_millis(10);

/// Interval of full reports. Peers count as silent after six seconds (`remote::SILENCE_MAX`).
const FULL_PERIOD: Duration = Duration::from_secs(5);

/// Timeout for sending one digest, which normally takes a millisecond.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The worker that exchanges activity digests with all peers.
pub struct Activity {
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
    /// Notifies the scaler of a call.
    wake: Box<dyn Fn(&Function) + Send + Sync>,
    stats: Arc<PeerStats>,
    remote: Mutex<RemoteActivity>,
    local: Mutex<LocalActivity>,
    received: Notify,
    complete: watch::Sender<bool>,
    unreached: watch::Sender<Arc<[Arc<str>]>>,
    run: u64,
    sequence: AtomicU64,
}

impl Activity {
    /// Registers with `network`. `wake` notifies the scaler of a function that was called on a
    /// peer; it must be quick.
    pub fn new(
        network: &PeerNetwork,
        registry: Arc<Registry>,
        membership: watch::Receiver<Arc<[Peer]>>,
        wake: impl Fn(&Function) + Send + Sync + 'static,
    ) -> Self {
        let state = Arc::new(ActivityState {
            registry,
            wake: Box::new(wake),
            stats: network.stats(),
            remote: Mutex::default(),
            local: Mutex::default(),
            received: Notify::new(),
            complete: watch::Sender::new(true),
            unreached: watch::Sender::new(Arc::from([])),
            run: noise::run_number(),
            sequence: AtomicU64::new(0),
        });
        state.follow(&membership.borrow());
        state.check_peers(&mut Vec::new());
        network.register(CallKind::Activity, Arc::<ActivityState>::clone(&state));
        Self {
            state,
            client: network.client(),
            membership,
        }
    }

    /// Watches whether the activity of every ready peer is known. While it is not, nothing may be
    /// scaled down.
    pub fn is_complete(&self) -> watch::Receiver<bool> {
        self.state.complete.subscribe()
    }

    /// Watches the names of peers that have sent no digest since they got an address.
    pub fn unreached(&self) -> watch::Receiver<Arc<[Arc<str>]>> {
        self.state.unreached.subscribe()
    }

    /// Returns a handle that reports how long peers have been silent.
    pub fn silence(&self) -> PeerSilence {
        PeerSilence(Arc::clone(&self.state))
    }

    /// Sends and receives digests until the drain starts. Run it with the network.
    pub async fn run(self, mut drain: drain::Watch) {
        let Self {
            state,
            client,
            membership,
        } = self;
        let versions = watch::Sender::new(0);
        tokio::select! {
            biased; // nothing has to be finished at the end
            () = drain.signaled() => {}
            () = state.follow_peers(membership.clone()) => {}
            () = state.report_to_all(&client, membership, &versions) => {}
            () = state.scan(&versions) => {}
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
        let mut remote = self.remote.lock();
        let changed = remote.accept(from, digest, clock::now())?;
        self.publish(&mut remote, &changed);
        Ok(())
    }

    /// Writes the peers' activity of some functions into the registry.
    fn publish(&self, remote: &mut RemoteActivity, changed: &BTreeSet<FunctionId>) {
        let view = self.registry.view();
        for function in changed.iter().filter_map(|id| view.function(id)) {
            let sum = remote.sum(&function.id);
            let live = &function.live;
            live.set_remote(sum.in_flight, sum.waiting);
            live.add_remote_work(remote.take_work(&function.id));
            if live.last_call() < sum.called {
                live.note_remote_call(sum.called);
                if live.take_call_awaited() {
                    (self.wake)(function);
                }
            }
        }
    }

    fn follow(&self, peers: &[Peer]) {
        let mut remote = self.remote.lock();
        let changed = remote.follow(peers, clock::now());
        self.publish(&mut remote, &changed);
    }

    /// Updates which peers are silent or unreached; returns when that may change next.
    fn check_peers(&self, reported: &mut Vec<Arc<str>>) -> Option<Instant> {
        let now = clock::now();
        let mut remote = self.remote.lock();
        let lost = remote.forget_lost(now);
        self.publish(&mut remote, &lost);
        let silent = remote.silent(now);
        let unreached: Arc<[Arc<str>]> = remote.unreached(now).into();
        let next = remote.next_change(now);
        drop(remote);
        self.unreached.send_if_modified(|known| {
            std::mem::replace(known, Arc::clone(&unreached)) != unreached
        });
        for peer in silent.iter().filter(|peer| !reported.contains(peer)) {
            tracing::info!(%peer, "no activity data from a ready peer; scale-down is paused");
        }
        self.stats.silent.store(
            i64::try_from(silent.len()).unwrap_or(i64::MAX),
            Ordering::Relaxed,
        );
        let complete = silent.is_empty();
        self.complete
            .send_if_modified(|known| std::mem::replace(known, complete) != complete);
        *reported = silent;
        next
    }

    /// Reacts to changes of the membership and of the registry, to digests and to timeouts.
    async fn follow_peers(&self, mut membership: watch::Receiver<Arc<[Peer]>>) {
        let (mut changes, mut generation) = (self.registry.changes(), 0);
        let mut silent = Vec::new();
        membership.mark_changed();
        loop {
            let next = self.check_peers(&mut silent);
            tokio::select! {
                biased; // the rest depends on the membership
                Ok(()) = membership.changed() => {
                    let peers = Arc::clone(&membership.borrow_and_update());
                    self.follow(&peers);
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
        let changed = self.registry.changed_since(generation);
        let all = || {
            self.registry
                .view()
                .iter()
                .map(|function| function.id.clone())
                .collect()
        };
        self.publish(&mut self.remote.lock(), &changed.unwrap_or_else(all));
    }

    /// Scans the functions of this gateway for changes and announces each version.
    async fn scan(&self, versions: &watch::Sender<u64>) {
        let first_call = self.registry.first_call();
        loop {
            let began = clock::now();
            let scan = self.local.lock().scan(&self.registry.view());
            versions
                .send_if_modified(|known| std::mem::replace(known, scan.version) != scan.version);
            // Idle functions announce their next call themselves; other changes need a scan.
            let again = if scan.idle { FULL_PERIOD } else { SCAN_PERIOD };
            tokio::select! {
                biased; // a caller waits for the function
                () = first_call.notified() => tokio::time::sleep_until(began + FIRST_CALL_DEBOUNCE).await,
                () = tokio::time::sleep(again) => {}
            }
        }
    }

    async fn report_to_all(
        self: &Arc<Self>,
        client: &PeerClient,
        mut membership: watch::Receiver<Arc<[Peer]>>,
        versions: &watch::Sender<u64>,
    ) {
        let mut tasks: JoinSet<()> = JoinSet::new();
        let mut running: BTreeMap<SocketAddr, AbortHandle> = BTreeMap::new();
        loop {
            let peers = Arc::clone(&membership.borrow_and_update());
            let is_member =
                |address: &SocketAddr| peers.iter().any(|peer| peer.address == *address);
            running
                .extract_if(.., |address, _| !is_member(address))
                .for_each(|(_, task)| task.abort());
            for peer in &*peers {
                running.entry(peer.address).or_insert_with(|| {
                    let (state, client, versions) =
                        (Arc::clone(self), client.clone(), versions.subscribe());
                    let address = peer.address;
                    tasks.spawn(async move { state.report_to(&client, address, versions).await })
                });
            }
            tokio::select! {
                biased; // membership changes start and end tasks
                Ok(()) = membership.changed() => {}
                Some(ended) = tasks.join_next() => drop(workers::unless_panicked(ended)),
                else => std::future::pending().await,
            }
        }
    }

    /// Keeps one peer up to date, one digest at a time; never returns.
    async fn report_to(
        &self,
        client: &PeerClient,
        address: SocketAddr,
        mut versions: watch::Receiver<u64>,
    ) {
        // The version that the peer has, and when the next full report is due.
        let mut sent: Option<(u64, Instant)> = None;
        loop {
            let version = *versions.borrow_and_update();
            let now = clock::now();
            let since = sent.filter(|(_, full_at)| now < *full_at);
            if let Some((known, full_at)) = since
                && known >= version
            {
                tokio::select! {
                    biased; // both lead to the same check
                    Ok(()) = versions.changed() => {}
                    () = tokio::time::sleep_until(full_at) => {}
                }
                continue;
            }
            if self
                .send(client, address, since.map(|(known, _)| known))
                .await
            {
                sent = Some((
                    version,
                    since.map_or(now + FULL_PERIOD, |(_, full_at)| full_at),
                ));
            } else {
                // It is unknown what has arrived, so the next report is a full one.
                sent = None;
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn send(&self, client: &PeerClient, address: SocketAddr, since: Option<u64>) -> bool {
        let parts = self.local.lock().parts(since);
        for (scope, functions) in parts {
            let digest = Digest {
                run: self.run,
                sequence: self.sequence.fetch_add(1, Ordering::Relaxed) + 1,
                now: Tick::of(clock::now()),
                scope,
                functions,
            };
            let deadline = clock::now() + DIGEST_TIMEOUT;
            if let Err(error) = client
                .call(
                    address,
                    CallKind::Activity,
                    digest.encode().into(),
                    deadline,
                )
                .await
            {
                tracing::debug!(peer = %address, %error, "failed to send activity; will retry");
                return false;
            }
        }
        true
    }
}
