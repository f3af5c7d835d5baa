//! Enforces concurrency limits across all gateways by transferring permits between them.
//!
//! Each gateway owns a share of every limit ([`slimfaas_table::permits`]) and uses it without coordination. It contacts
//! its peers only while requests wait for a permit. Three rules keep the total within the limit:
//!
//! 1. A gateway transfers only permits that it owns, and stops using them before it replies.
//! 2. The owner reclaims permits once every peer has confirmed that it does not use them. A peer that confirms also
//!    discards transfers that are still in transit.
//! 3. When gateways join or leave, shares shrink immediately and grow as in rule 2. A gateway rejects requests from a
//!    peer that disagrees on the set of gateways.
//!
//! These rules do not depend on clocks, and a partitioned gateway keeps serving with the permits that it has. If a
//! reply is lost, its permit is unavailable until the owner reclaims it.

mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use slimfaas_model::backoff::Backoff;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::{NOWHERE, Peer};
use slimfaas_peer::{CallError, CallKind, NotDone, PeerClient, PeerService, ServiceError, ServiceFuture};
use slimfaas_runtime::clock::{self, Instant};
use slimfaas_runtime::drain;
use slimfaas_runtime::workers;
use slimfaas_table::Table;
use slimfaas_table::permits::{Gateways, PermitScope, Shortage};
use slimfaas_table::view::Function;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

use self::wire::{BorrowRequest, PermitsReply, PermitsRequest, ReturnRequest};

/// Timeout of an RPC that waits for in-flight requests to finish. The RPC is then retried.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout of an RPC that the peer answers immediately.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Initial backoff after a peer rejected a request or did not reply.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(160);

/// Poll interval while requests are about to start or finish.
const IN_FLIGHT_POLL: Duration = Duration::from_millis(1);

/// Poll interval for checking whether requests are still waiting.
const WAITER_POLL: Duration = Duration::from_millis(5);

/// Minimum time that a gateway keeps contended permits.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Interval at which unused permits return to their owners.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum functions per RPC. Each id may have two names of 253 bytes.
const FUNCTIONS_MAX: usize = 30;

/// Maximum functions for which permits are requested concurrently, since Raft shares the peer connections.
const ACQUISITIONS_MAX: usize = 128;

/// Time after which an unreachable peer counts as stopped. An unreachable peer that is not ready does so immediately.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// The transport for permit RPCs, which simulations replace.
pub trait PermitTransport: Send + Sync + 'static {
    /// Sends a request to the named gateway and returns its reply.
    fn call<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> PermitRpc<'a>;
}

/// The pending reply to a permit RPC.
pub type PermitRpc<'a> = BoxFuture<'a, Result<Bytes, CallError>>;

/// The production transport, over the peer port.
pub struct PeerPermitTransport {
    /// RPC client for the peer port.
    pub client: PeerClient,
    /// Current peers and their addresses.
    pub membership: watch::Receiver<Arc<[Peer]>>,
}

impl PermitTransport for PeerPermitTransport {
    fn call<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> PermitRpc<'a> {
        let address = self.membership.borrow().iter().find(|peer| *peer.name == *gateway).map(|peer| peer.address);
        match address.filter(|address| *address != NOWHERE) {
            Some(address) => Box::pin(self.client.call(address, CallKind::Permits, request, clock::now() + timeout)),
            None => {
                let why = NotDone::Unreachable("its address is unknown".into());
                Box::pin(std::future::ready(Err(CallError::NotDone(why))))
            }
        }
    }
}

/// The worker that transfers permits between this gateway and its peers.
pub struct ConcurrencyLimiter(Arc<PermitBroker>);

struct PermitBroker {
    own: Arc<str>,
    table: Arc<Table>,
    peers: Box<dyn PermitTransport>,
    /// Pending borrow requests of this gateway, by request number.
    pending_borrows: Mutex<BTreeMap<u64, PendingBorrow>>,
    next_number: AtomicU64,
    /// Pending borrow requests of peers, as peer name and request number.
    unanswered: Mutex<BTreeSet<(Arc<str>, u64)>>,
    /// Functions that may have permits transferred to or from peers.
    moved: Mutex<BTreeSet<FunctionId>>,
    /// Peers that did not reply.
    unreachable: watch::Sender<BTreeMap<Arc<str>, PeerOutage>>,
    acquisitions: Semaphore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerOutage {
    /// No process listens at the peer's address.
    Stopped,
    /// The peer has been unreachable since this instant.
    Since(Instant),
}

struct PendingBorrow {
    gateway: Arc<str>,
    function: FunctionId,
    /// Cancels the request when dropped.
    #[expect(dead_code, reason = "it is held, not read")]
    valid: oneshot::Sender<()>,
}

impl ConcurrencyLimiter {
    /// Creates the limiter and suspends all permits until it runs, because a previous process of this gateway may have
    /// transferred them.
    pub fn new(table: Arc<Table>, own: &Arc<str>, peers: impl PermitTransport) -> Self {
        table.share_limits(Gateways::new(own, []));
        table.view().iter().for_each(|function| function.suspend());
        let broker = PermitBroker {
            own: Arc::clone(own),
            table,
            peers: Box::new(peers),
            pending_borrows: Mutex::default(),
            next_number: AtomicU64::new(0),
            unanswered: Mutex::default(),
            moved: Mutex::default(),
            unreachable: watch::Sender::default(),
            acquisitions: Semaphore::new(ACQUISITIONS_MAX),
        };
        Self(Arc::new(broker))
    }

    /// Returns the handler for [`CallKind::Permits`].
    pub fn service(&self) -> Arc<dyn PeerService> {
        Arc::<PermitBroker>::clone(&self.0)
    }

    /// Runs until the drain starts. `listed` becomes true once `membership` is known.
    pub async fn run(
        self,
        membership: watch::Receiver<Arc<[Peer]>>,
        listed: watch::Receiver<bool>,
        mut drain: drain::Watch,
    ) {
        tokio::select! {
            biased; // nothing has to be finished at the end
            () = drain.signaled() => {}
            () = self.follow(membership, listed) => {}
        }
    }

    /// Follows the membership and divides the limits among the running gateways.
    async fn follow(self, mut membership: watch::Receiver<Arc<[Peer]>>, mut listed: watch::Receiver<bool>) {
        let broker = self.0;
        if listed.wait_for(|listed| *listed).await.is_err() {
            return;
        }
        let mut unreachable = broker.unreachable.subscribe();
        loop {
            let peers = Arc::clone(&membership.borrow_and_update());
            let outages = unreachable.borrow_and_update().clone();
            let runs = |peer: &&Peer| match outages.get(&peer.name) {
                _ if peer.address == NOWHERE => false,
                None => true,
                Some(PeerOutage::Stopped) => false,
                Some(PeerOutage::Since(since)) => peer.ready && clock::now() < *since + LOST_AFTER,
            };
            let gateways = Gateways::new(&broker.own, peers.iter().filter(runs).map(|peer| Arc::clone(&peer.name)));
            if gateways != broker.table.gateways() {
                broker.table.share_limits(gateways.clone());
            }
            tokio::select! {
                biased; // the rest depends on the membership
                Ok(()) = membership.changed() => {}
                Ok(()) = unreachable.changed() => {}
                () = broker.probe_unreachable(&gateways) => {}
                () = broker.share(gateways.clone()) => {}
            }
        }
    }
}

impl PermitBroker {
    /// Probes unreachable peers periodically. Returns when one has been unreachable for [`LOST_AFTER`].
    async fn probe_unreachable(&self, gateways: &Gateways) {
        loop {
            tokio::time::sleep(REBALANCE_INTERVAL).await;
            let unreachable = self.unreachable.borrow().clone();
            self.check(gateways, unreachable.keys()).await;
            let is_lost = |(name, outage): (&Arc<str>, &PeerOutage)| {
                let is_late = matches!(outage, PeerOutage::Since(since) if clock::now() >= *since + LOST_AFTER);
                is_late && gateways.names().contains(name)
            };
            if unreachable.iter().any(is_lost) {
                return;
            }
        }
    }

    /// Probes the named peers with an empty request.
    async fn check(&self, gateways: &Gateways, names: impl Iterator<Item = &Arc<str>>) {
        let (functions, unanswered) = Default::default();
        let nothing = ReturnRequest { gateways: list(gateways), functions, unanswered, waits: false };
        let nothing = &PermitsRequest::Return(nothing);
        join_all(names.map(|name| self.call(name, nothing, RPC_TIMEOUT))).await;
    }

    /// Shares limits with these gateways; never returns.
    async fn share(self: &Arc<Self>, gateways: Gateways) {
        // All peers must have shrunk their shares first.
        while self.in_use(&gateways, &[], false).await.is_none() {
            tokio::time::sleep(BACKOFF_MIN).await;
        }
        self.table.agree(&gateways);
        let limited = |function: &&Arc<Function>| function.is_limited();
        *self.moved.lock() = self.table.view().iter().filter(limited).map(|function| function.id.clone()).collect();
        self.rebalance(&gateways).await;
        if gateways.others().next().is_none() {
            return std::future::pending().await;
        }
        self.table.view().iter().filter(limited).for_each(|function| self.note_if_awaited(function));
        let (mut acquisitions, mut acquiring) = (JoinSet::new(), BTreeSet::new());
        loop {
            let has_moved = !self.moved.lock().is_empty();
            tokio::select! {
                biased; // waiting calls first
                short = self.table.shortages() => {
                    for id in short.into_iter().filter(|id| acquiring.insert(id.clone())) {
                        acquisitions.spawn(Arc::clone(self).acquire(gateways.clone(), id));
                    }
                }
                Some(ended) = acquisitions.join_next() => {
                    if let Some(id) = workers::unless_panicked(ended) {
                        acquiring.remove(&id);
                        // A call may have begun to wait just then.
                        self.function(&id).iter().for_each(|function| self.note_if_awaited(function));
                    }
                }
                () = tokio::time::sleep(REBALANCE_INTERVAL), if has_moved => self.rebalance(&gateways).await,
            }
        }
    }

    fn function(&self, id: &FunctionId) -> Option<Arc<Function>> {
        self.table.view().function(id).cloned()
    }

    fn note_if_awaited(&self, function: &Function) {
        if function.awaits_permit() {
            self.table.note_shortage(function);
        }
    }

    /// Acquires permits for a function while its requests are waiting. Returns the function's id.
    async fn acquire(self: Arc<Self>, gateways: Gateways, id: FunctionId) -> FunctionId {
        let Ok(_permit) = self.acquisitions.acquire().await else { return id };
        let served = async {
            while self.function(&id).is_some_and(|function| function.awaits_permit()) {
                tokio::time::sleep(WAITER_POLL).await;
            }
        };
        let borrowing = join_all(gateways.others().map(|peer| self.borrow_from(&gateways, peer, &id)));
        tokio::select! {
            () = served => {}
            _ = borrowing => {}
            () = self.reclaim(&gateways, &id) => {}
            // Yield to other functions.
            () = tokio::time::sleep(LONG_POLL_TIMEOUT) => {}
        }
        id
    }

    /// Borrows permits from one peer, one at a time; never returns.
    async fn borrow_from(&self, gateways: &Gateways, peer: &Arc<str>, id: &FunctionId) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let function = self.function(id);
            let Some((function, shortage)) =
                function.as_ref().and_then(|function| Some((function, function.shortage()?)))
            else {
                tokio::time::sleep(IN_FLIGHT_POLL).await;
                continue;
            };
            let number = self.next_number.fetch_add(1, Ordering::Relaxed);
            let request = PermitsRequest::Borrow(BorrowRequest {
                gateways: list(gateways),
                number,
                function: id.clone(),
                per_function: shortage.per_function,
                per_pod: shortage.per_pod,
                pod: shortage.pod.map(str::to_owned),
                is_starved: function.is_starved(&shortage),
            });
            let (valid, canceled) = oneshot::channel();
            let pending = PendingBorrow { gateway: Arc::clone(peer), function: id.clone(), valid };
            self.pending_borrows.lock().insert(number, pending);
            let _pending = OnDrop(|| drop(self.pending_borrows.lock().remove(&number)));
            let reply = tokio::select! {
                reply = self.call(peer, &request, LONG_POLL_TIMEOUT) => reply,
                _ = canceled => continue,
            };
            if let Some(PermitsReply::Transferred { pod }) = reply {
                // Locked until the permit is counted: a concurrent reclaim either sees it or cancels this request.
                if let Some(_valid) = self.pending_borrows.lock().get(&number) {
                    self.receive(gateways, peer, id, shortage.per_function, pod.as_deref());
                }
                backoff.reset();
            } else {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    fn receive(&self, gateways: &Gateways, from: &Arc<str>, id: &FunctionId, per_function: bool, pod: Option<&str>) {
        let Some(function) = self.function(id) else { return };
        let endpoint = pod.map(|pod| function.endpoints.iter().find(|endpoint| *endpoint.pod == *pod).map(|at| at.id));
        // The pod may have left this gateway's view.
        let Some(endpoint) = endpoint.map_or(Some(None), |found| found.map(Some)) else { return };
        self.moved.lock().insert(id.clone());
        let borrow = || function.borrow(&mut function.live.ledger.lock(), from, PermitScope { per_function, endpoint });
        if self.table.while_shared_by(gateways, borrow).is_some() {
            function.notify_permit_waiters();
        }
    }

    /// Keeps reclaiming a function's transferred permits; never returns.
    async fn reclaim(&self, gateways: &Gateways, id: &FunctionId) {
        loop {
            let has_transferred = |function: &Arc<Function>| function.has_transferred(&function.live.ledger.lock());
            let reclaimed = match self.function(id).filter(has_transferred) {
                Some(function) => self.reclaim_all(gateways, &[function], true).await,
                None => true,
            };
            tokio::time::sleep(if reclaimed { WAITER_POLL } else { BACKOFF_MIN }).await;
        }
    }

    /// Reclaims the unused permits of these functions. Returns false if a peer did not confirm.
    async fn reclaim_all(&self, gateways: &Gateways, functions: &[Arc<Function>], waits: bool) -> bool {
        let transferred: Vec<u64> = functions.iter().map(|function| function.live.ledger.lock().transferred).collect();
        let ids: Vec<FunctionId> = functions.iter().map(|function| function.id.clone()).collect();
        let Some(used) = self.in_use(gateways, &ids, waits).await else { return false };
        for (id, transferred) in ids.iter().zip(transferred).filter(|(id, _)| !used.contains(id)) {
            // Read the function again, since pods may have been added.
            let Some(function) = self.function(id) else { continue };
            let reclaim = || {
                let mut ledger = function.live.ledger.lock();
                if ledger.transferred == transferred {
                    function.reclaim(&mut ledger);
                }
            };
            self.table.while_shared_by(gateways, reclaim);
            function.notify_permit_waiters();
        }
        true
    }

    /// Returns the functions among `ids` for which peers use this gateway's permits, or `None` if a peer did not reply
    /// or disagrees on the set of gateways.
    async fn in_use(&self, gateways: &Gateways, ids: &[FunctionId], waits: bool) -> Option<BTreeSet<FunctionId>> {
        let timeout = if waits { LONG_POLL_TIMEOUT } else { RPC_TIMEOUT };
        let answers = gateways.others().map(async |peer| {
            let unanswered = self.unanswered.lock().iter().filter(|(from, _)| from == peer).map(|(_, n)| *n).collect();
            let request = ReturnRequest { gateways: list(gateways), functions: ids.to_vec(), unanswered, waits };
            match self.call(peer, &PermitsRequest::Return(request), timeout).await {
                Some(PermitsReply::Returned { used }) => Some(used),
                _ => None,
            }
        });
        let used: Option<Vec<_>> = join_all(answers).await.into_iter().collect();
        used.map(|used| used.into_iter().flatten().collect())
    }

    /// Sends an RPC and tracks the peer's reachability. Returns `None` without a valid reply.
    async fn call(&self, peer: &Arc<str>, request: &PermitsRequest, timeout: Duration) -> Option<PermitsReply> {
        match self.peers.call(peer, request.to_row().into(), timeout).await {
            Ok(reply) => {
                self.note_running(peer);
                PermitsReply::from_row(reply).ok()
            }
            // The peer runs an earlier version, which enforces limits locally.
            Err(CallError::NotDone(NotDone::NoService)) => Some(PermitsReply::Returned { used: Vec::new() }),
            Err(error) => {
                tracing::debug!(%peer, %error, "failed to request permits; will retry");
                let outage = match error {
                    CallError::NotDone(NotDone::NotRunning) => PeerOutage::Stopped,
                    CallError::NotDone(NotDone::Unreachable(_) | NotDone::Deadline) => PeerOutage::Since(clock::now()),
                    _ => return None,
                };
                self.unreachable.send_if_modified(|unreachable| {
                    let known = unreachable.get(peer).copied();
                    let is_changed = known.is_none() || outage == PeerOutage::Stopped && known != Some(outage);
                    is_changed.then(|| unreachable.insert(Arc::clone(peer), outage));
                    is_changed
                });
                None
            }
        }
    }

    fn note_running(&self, peer: &str) {
        self.unreachable.send_if_modified(|unreachable| unreachable.remove(peer).is_some());
    }

    /// Returns unused permits to their owners.
    async fn rebalance(&self, gateways: &Gateways) {
        let (moved, mut transferred) = (std::mem::take(&mut *self.moved.lock()), Vec::new());
        for function in moved.iter().filter_map(|id| self.function(id)) {
            let mut ledger = function.live.ledger.lock();
            if !function.awaits_permit() && !function.needs_borrowed(&ledger) {
                function.release_borrowed(&mut ledger, None);
            }
            let has_transferred = function.has_transferred(&ledger);
            if has_transferred || ledger.has_borrowed(None) {
                self.moved.lock().insert(function.id.clone());
            }
            drop(ledger);
            transferred.extend(has_transferred.then_some(function));
        }
        for functions in transferred.chunks(FUNCTIONS_MAX) {
            self.reclaim_all(gateways, functions, false).await;
        }
    }

    async fn transfer(&self, to: &Arc<str>, gateways: &Gateways, request: BorrowRequest) -> PermitsReply {
        let Some(function) = self.function(&request.function) else { return PermitsReply::Refused };
        let BorrowRequest { per_function, per_pod, is_starved, .. } = request;
        let wanted = Shortage { per_function, per_pod, pod: request.pod.as_deref() };
        // Local requests have priority, unless the peer would starve.
        if function.awaits_permit() && !is_starved {
            return PermitsReply::Refused;
        }
        let key = (Arc::clone(to), request.number);
        self.unanswered.lock().insert(key.clone());
        let unanswered = OnDrop(|| {
            self.unanswered.lock().remove(&key);
        });
        self.finish_time_slice(&function).await;
        let reserve = || {
            let ledger = function.live.ledger.lock();
            function.reserve(&ledger, &wanted, !is_starved).map(|scope| (scope, ledger.reclaimed))
        };
        let reserve = || self.table.while_shared_by(gateways, reserve).flatten();
        let mut permit = reserve();
        if permit.is_none() && is_starved && function.has_transferred(&function.live.ledger.lock()) {
            // A third gateway holds the permit.
            self.reclaim_all(gateways, std::slice::from_ref(&function), true).await;
            permit = reserve();
        }
        let Some((scope, reclaimed)) = permit else { return PermitsReply::Refused };
        self.moved.lock().insert(function.id.clone());
        self.calls_ended(&function.id).await;
        let transfer = || {
            let mut ledger = function.live.ledger.lock();
            ledger.transferred += 1;
            // From here on, the permit is in transit.
            drop(unanswered);
            ledger.reclaimed == reclaimed
        };
        if self.table.while_shared_by(gateways, transfer) != Some(true) {
            return PermitsReply::Refused;
        }
        let endpoint = function.endpoints.iter().find(|endpoint| Some(endpoint.id) == scope.endpoint);
        PermitsReply::Transferred { pod: endpoint.map(|endpoint| endpoint.pod.to_string()) }
    }

    /// Waits out the time slice while local requests are waiting too, since a permit is idle during each transfer.
    async fn finish_time_slice(&self, function: &Function) {
        let received = function.live.ledger.lock().received.filter(|_| function.awaits_permit());
        if let Some(received) = received {
            tokio::time::sleep_until(received + TIME_SLICE).await;
        }
    }

    /// Waits until the in-flight requests fit the remaining permits.
    async fn calls_ended(&self, id: &FunctionId) {
        while self.function(id).is_some_and(|function| function.is_overcommitted()) {
            tokio::time::sleep(IN_FLIGHT_POLL).await;
        }
    }

    /// Releases the permits borrowed from `to`, and waits until no request uses them.
    async fn release_borrowed(&self, to: &str, id: &FunctionId) {
        let has_borrowed = |function: &Arc<Function>| function.live.ledger.lock().has_borrowed(Some(to));
        if let Some(function) = self.function(id).filter(has_borrowed) {
            self.finish_time_slice(&function).await;
        }
        if let Some(function) = self.function(id) {
            function.release_borrowed(&mut function.live.ledger.lock(), Some(to));
        }
        self.calls_ended(id).await;
    }

    async fn confirm(&self, to: &Arc<str>, request: ReturnRequest) -> PermitsReply {
        if request.waits {
            join_all(request.functions.iter().map(|id| self.release_borrowed(to, id))).await;
        }
        self.pending_borrows.lock().retain(|number, pending| {
            pending.gateway != *to
                || !request.functions.contains(&pending.function)
                || request.unanswered.contains(number)
        });
        let is_used = |id: &FunctionId| {
            self.function(id).is_some_and(|function| {
                function.live.ledger.lock().has_borrowed(Some(to)) || function.is_overcommitted()
            })
        };
        PermitsReply::Returned { used: request.functions.iter().filter(|id| is_used(id)).cloned().collect() }
    }

    async fn answer(&self, from: Arc<str>, request: Bytes) -> Result<PermitsReply, ServiceError> {
        let request = PermitsRequest::from_row(request).map_err(|error| ServiceError(error.to_string()))?;
        self.note_running(&from);
        let gateways = self.table.gateways();
        let (PermitsRequest::Borrow(BorrowRequest { gateways: theirs, .. })
        | PermitsRequest::Return(ReturnRequest { gateways: theirs, .. })) = &request;
        if *theirs != list(&gateways) {
            // The peer may have newer information on which gateways are running.
            let theirs: BTreeSet<Arc<str>> = theirs.split(',').map(Arc::from).collect();
            let ours: BTreeSet<Arc<str>> = gateways.others().chain([&self.own]).cloned().collect();
            self.check(&gateways, theirs.symmetric_difference(&ours)).await;
            return Ok(PermitsReply::Refused);
        }
        Ok(match request {
            PermitsRequest::Borrow(request) => self.transfer(&from, &gateways, request).await,
            PermitsRequest::Return(request) => self.confirm(&from, request).await,
        })
    }
}

impl PeerService for PermitBroker {
    fn serve(&self, from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move { Ok(self.answer(from, request).await?.to_row().into()) })
    }
}

fn list(gateways: &Gateways) -> String {
    gateways.names().join(",")
}

struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
