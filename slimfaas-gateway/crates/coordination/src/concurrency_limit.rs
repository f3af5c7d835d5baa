//! Enforces concurrency limits across all gateways by transferring permits between them.
//!
//! Each gateway owns a share of every limit ([`slimfaas_permits`]) and uses it without
//! coordination. It borrows from its peers only while requests wait for a permit. Four rules keep
//! the total within the limit:
//!
//! 1. A gateway transfers only permits that it owns, and stops using them before it replies.
//! 2. The owner asks each borrower how many of its permits that one still has, and reclaims the
//!    rest. A peer that replies also discards transfers that are still in transit.
//! 3. When gateways join or leave, shares shrink immediately and grow as in rule 2, with every peer
//!    as a borrower. A gateway rejects requests from a peer that disagrees on the set of gateways.
//! 4. A gateway uses permits under a lease, which it renews while it reaches a majority. The
//!    majority excludes a silent peer only after [`LOST_AFTER`], long after its lease. A gateway
//!    whose lease has expired starts again without permits, as in rule 3.
//!
//! Rules 1 to 3 hold however messages are delayed, reordered or lost, so `mesh` may send them
//! around a failed link. Only rule 4 needs clocks, and only for a gateway that is paused or cut off
//! from all peers.

mod mesh;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::peer::{NOWHERE, Peer};
use slimfaas_model::time::backoff::Backoff;
use slimfaas_peer::{
    CallError, CallKind, NotDone, PeerClient, PeerService, ServiceError, ServiceFuture,
};
use slimfaas_permits::{
    ExhaustedLimit, Gateways, PermitScope, Reservation, ReservationId, UnreturnedPermits,
};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::shared_permits::{PermitHolder, SharedPermits};
use slimfaas_platform::{drain, workers};
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

use self::mesh::Mesh;
pub use self::mesh::{LOST_AFTER, PermitRpc, PermitTransport};
use self::wire::{BorrowRequest, PermitsReply, PermitsRequest, ReturnRequest};

/// Timeout of an RPC that waits for in-flight requests to finish. The RPC is then retried.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum wait of a borrower for the requests under revoked permits. It then returns the permits
/// that are free, so that one long request does not keep them idle.
const REVOKE_WAIT: Duration = Duration::from_millis(100);

/// Timeout of the other RPCs.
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
const FUNCTIONS_MAX: usize = 25;

/// Maximum limits that one reply lists, so that it fits into the payload of an RPC.
const REPLY_LIMITS_MAX: usize = 1250;

/// Maximum functions for which permits are requested concurrently, since Raft and relayed RPCs
/// share the peer connections.
const ACQUISITIONS_MAX: usize = 96;

/// The part of [`ACQUISITIONS_MAX`] that namespaces divide, of which one can have 64. The rest is for
/// the first acquisitions of other namespaces.
const ACQUISITIONS_SHARED: usize = 72;

/// Duration of the lease. The rest of [`LOST_AFTER`] is for detecting a partition, and for requests
/// to finish.
const LEASE: Duration = Duration::from_secs(10);
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The production transport, over the peer port.
pub struct PeerPermitTransport {
    /// RPC client for the peer port.
    pub client: PeerClient,
    /// Current peers and their addresses.
    pub membership: watch::Receiver<Arc<[Peer]>>,
}

impl PermitTransport for PeerPermitTransport {
    fn call<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> PermitRpc<'a> {
        let address = self
            .membership
            .borrow()
            .iter()
            .find(|peer| *peer.name == *gateway)
            .map_or(NOWHERE, |peer| peer.address);
        if address == NOWHERE {
            let reason = NotDone::Unreachable("its address is unknown".into());
            return Box::pin(std::future::ready(Err(CallError::NotDone(reason))));
        }

        let deadline = clock::now() + timeout;
        Box::pin(
            self.client
                .call(address, CallKind::Permits, request, deadline),
        )
    }
}

/// The worker that transfers permits between this gateway and its peers.
pub struct ConcurrencyLimiter(Arc<PermitBroker>);

struct PermitBroker {
    registry: Arc<Registry>,
    mesh: Mesh,
    /// Pending borrow requests of this gateway, by request number.
    pending_borrows: Mutex<BTreeMap<u64, PendingBorrow>>,
    next_number: AtomicU64,
    /// Pending borrow requests of peers, as peer name and request number.
    unanswered: Mutex<BTreeSet<(Arc<str>, u64)>>,
    /// Functions that may have permits transferred to or from peers.
    to_rebalance: Mutex<BTreeSet<FunctionId>>,
    acquisitions: Semaphore,
}

struct PendingBorrow {
    gateway: Arc<str>,
    function: FunctionId,
    /// Cancels the request when dropped.
    _cancel: oneshot::Sender<()>,
}

struct PendingReclaim {
    /// The function's number of transfers before the RPCs. Another transfer outdates the replies.
    transfer_count: u64,
    unreturned: Vec<UnreturnedPermits>,
}

/// The way in which borrowers are asked for permits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReclaimMode {
    /// Borrowers answer at once, and keep the permits that they need.
    UnusedOnly,
    /// Borrowers admit no further requests, and wait up to [`REVOKE_WAIT`] for those in flight.
    Revoke,
}

enum BorrowOutcome {
    Granted,
    Refused,
    /// The peer reclaimed its permits before the reply arrived.
    Canceled,
}

impl ConcurrencyLimiter {
    /// Creates the limiter and suspends all permits until it runs, because a previous process of
    /// this gateway may have transferred them.
    pub fn new(registry: Arc<Registry>, name: &Arc<str>, peers: impl PermitTransport) -> Self {
        registry.permits.lease_until(Tick::NEVER);

        let broker = PermitBroker {
            registry,
            mesh: Mesh::new(name, peers),
            pending_borrows: Mutex::default(),
            next_number: AtomicU64::new(0),
            unanswered: Mutex::default(),
            to_rebalance: Mutex::default(),
            acquisitions: Semaphore::new(ACQUISITIONS_MAX),
        };
        Self(Arc::new(broker))
    }

    /// Returns the handler for [`CallKind::Permits`].
    pub fn service(&self) -> Arc<dyn PeerService> {
        Arc::<PermitBroker>::clone(&self.0)
    }

    /// Runs until the drain starts. `listed` becomes true once `membership` is known.
    pub fn run(
        self,
        membership: watch::Receiver<Arc<[Peer]>>,
        mut listed: watch::Receiver<bool>,
        mut drain: drain::Watch,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let probe = async {
                workers::wait_or_pending(&mut listed, |listed| *listed).await;
                self.0.mesh.run(membership).await;
            };
            tokio::select! {
                biased; // nothing has to be finished at the end
                () = drain.signaled() => {}
                () = probe => {}
                () = self.0.track_gateways() => {}
            }
        })
    }
}

/// The lease and the set of gateways (rules 3 and 4).
impl PermitBroker {
    /// Divides the limits among the running gateways, while this one reaches a majority; never
    /// returns.
    async fn track_gateways(self: &Arc<Self>) {
        let mut decided = self.mesh.gateways();
        loop {
            let gateways = decided.borrow_and_update().clone();
            let Some(gateways) = gateways else {
                workers::changed_or_pending(&mut decided).await;
                continue;
            };

            self.divide_limits(&gateways);
            tokio::select! {
                biased; // sharing depends on the gateways and on the lease
                () = workers::changed_or_pending(&mut decided) => {}
                () = self.renew_lease() => {}
                () = self.share(gateways) => {}
            }
        }
    }

    /// Applies a set of gateways. Without a lease, this gateway starts again without permits.
    fn divide_limits(&self, gateways: &Gateways) {
        let registry = &self.registry;
        if !registry.permits.has_lease() {
            registry.share_limits(gateways.clone());
            for function in registry.view().iter() {
                function.limits().lock().suspend();
            }
            registry.permits.lease_until(Tick::of(clock::now() + LEASE));
        } else if *gateways != registry.gateways() {
            registry.share_limits(gateways.clone());
        }
    }

    /// Keeps renewing the lease. Returns if it has expired, because the process was paused.
    async fn renew_lease(&self) {
        loop {
            // Read first, so that a pause after the check does not extend the lease.
            let now = clock::now();
            if !self.registry.permits.has_lease() {
                return;
            }
            self.registry.permits.lease_until(Tick::of(now + LEASE));
            tokio::time::sleep(LEASE_RENEWAL_INTERVAL).await;
        }
    }

    /// Shares limits with these gateways; never returns.
    async fn share(self: &Arc<Self>, gateways: Gateways) {
        self.wait_for_agreement(&gateways).await;
        self.registry.agree(&gateways);

        // Any peer may still hold a part of the new shares.
        *self.to_rebalance.lock() = self.limited_functions();
        self.rebalance(&gateways).await;

        if gateways.others().next().is_none() {
            return std::future::pending().await;
        }
        for id in self.limited_functions() {
            self.note_if_awaited(&id);
        }

        let rebalance = async {
            loop {
                tokio::time::sleep(REBALANCE_INTERVAL).await;
                self.rebalance(&gateways).await;
            }
        };
        tokio::select! {
            biased; // waiting calls first
            () = self.resolve_shortages(&gateways) => {}
            () = rebalance => {}
        }
    }

    /// Waits until every peer uses the same set of gateways, and so has shrunk its shares.
    async fn wait_for_agreement(&self, gateways: &Gateways) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        for peer in gateways.others() {
            while !self.peer_agrees(gateways, peer).await {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    async fn peer_agrees(&self, gateways: &Gateways, peer: &Arc<str>) -> bool {
        let reply = self.request_return(gateways, peer, Vec::new(), ReclaimMode::UnusedOnly);
        reply.await.is_some()
    }

    /// Runs one acquisition for each function that lacks permits; never returns.
    async fn resolve_shortages(self: &Arc<Self>, gateways: &Gateways) {
        let mut tasks = JoinSet::new();
        let mut acquiring = BTreeSet::new();
        // An acquisition lasts while requests wait, so a namespace with many overloaded functions
        // could otherwise keep all others from borrowing.
        let shared = SharedPermits::new(ACQUISITIONS_SHARED);
        let mut shares: BTreeMap<Arc<str>, Arc<PermitHolder>> = BTreeMap::new();

        loop {
            tokio::select! {
                biased; // waiting calls first
                functions = self.registry.permits.shortages() => {
                    for id in functions.difference(&acquiring) {
                        let share = shares
                            .entry(Arc::clone(&id.namespace))
                            .or_insert_with(|| Arc::new(shared.holder()));
                        let share = Arc::clone(share);
                        tasks.spawn(Arc::clone(self).acquire(gateways.clone(), id.clone(), share));
                    }
                    acquiring.extend(functions);
                }
                Some(ended) = tasks.join_next() => {
                    if let Some(id) = workers::unless_panicked(ended) {
                        acquiring.remove(&id);
                        shares.retain(|_, share| Arc::strong_count(share) > 1);
                        // A call may have begun to wait while the task ended.
                        self.note_if_awaited(&id);
                    }
                }
            }
        }
    }

    fn function(&self, id: &FunctionId) -> Option<Arc<Function>> {
        self.registry.view().function(id).cloned()
    }

    fn limited_functions(&self) -> BTreeSet<FunctionId> {
        let view = self.registry.view();
        view.iter()
            .filter(|function| function.is_limited())
            .map(|function| function.id.clone())
            .collect()
    }

    fn note_if_awaited(&self, id: &FunctionId) {
        if let Some(function) = self.function(id)
            && function.limits().has_waiters()
        {
            self.registry.note_shortage(&function);
        }
    }
}

/// This gateway's requests to borrow and reclaim permits.
impl PermitBroker {
    /// Acquires permits for a function while its requests are waiting, once the `share` of its
    /// namespace admits that. Returns the function's id.
    async fn acquire(
        self: Arc<Self>,
        gateways: Gateways,
        id: FunctionId,
        share: Arc<PermitHolder>,
    ) -> FunctionId {
        let _turn = share.acquire().await;
        let Ok(_permit) = self.acquisitions.acquire().await else {
            return id;
        };

        let Some(function) = self.function(&id) else {
            return id;
        };

        // A request for one kind of permit may wait for long, and must not delay the other kind.
        let mut borrows = Vec::new();
        for limit in function.limits().kinds() {
            let peers = gateways.others();
            borrows.extend(peers.map(|peer| self.borrow_from(&gateways, peer, &id, limit)));
        }
        tokio::select! {
            () = self.waiters_served(&id) => {}
            _ = join_all(borrows), if function.is_limited() => {}
            () = self.reclaim(&gateways, &id) => {}
            // Yield to other functions.
            () = tokio::time::sleep(LONG_POLL_TIMEOUT) => {}
        }
        id
    }

    /// Waits until no request of the function waits for a permit.
    async fn waiters_served(&self, id: &FunctionId) {
        while let Some(function) = self.function(id)
            && function.limits().has_waiters()
        {
            tokio::time::sleep(WAITER_POLL).await;
        }
    }

    /// Borrows permits from one peer, one at a time; never returns.
    async fn borrow_from(
        &self,
        gateways: &Gateways,
        peer: &Arc<str>,
        id: &FunctionId,
        limit: ExhaustedLimit,
    ) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let Some(request) = self.borrow_request(gateways, id, limit) else {
                tokio::time::sleep(IN_FLIGHT_POLL).await;
                continue;
            };

            match self.borrow_once(gateways, peer, request).await {
                BorrowOutcome::Granted => backoff.reset(),
                BorrowOutcome::Refused => tokio::time::sleep(backoff.next_delay()).await,
                BorrowOutcome::Canceled => {}
            }
        }
    }

    /// Describes the permit that the function's next waiting request lacks under `limit`.
    fn borrow_request(
        &self,
        gateways: &Gateways,
        id: &FunctionId,
        limit: ExhaustedLimit,
    ) -> Option<BorrowRequest> {
        let function = self.function(id)?;
        let limits = function.limits();
        let shortage = limits.shortage().filter(|lacking| lacking.limit == limit)?;

        Some(BorrowRequest {
            gateways: joined_names(gateways),
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            function: id.clone(),
            limit,
            pod: shortage.pod.map(str::to_owned),
            is_starved: limits.is_starved(&shortage),
        })
    }

    /// Asks a peer for one permit, and adds the permit to the function.
    async fn borrow_once(
        &self,
        gateways: &Gateways,
        peer: &Arc<str>,
        request: BorrowRequest,
    ) -> BorrowOutcome {
        // If the peer reclaims its permits meanwhile, `confirm_return` removes this entry, which
        // drops the sender and so cancels the request.
        let (cancel, canceled) = oneshot::channel();
        let pending = PendingBorrow {
            gateway: Arc::clone(peer),
            function: request.function.clone(),
            _cancel: cancel,
        };
        self.pending_borrows.lock().insert(request.number, pending);
        let _unregister = scopeguard::guard((), |()| {
            self.pending_borrows.lock().remove(&request.number);
        });

        let message = PermitsRequest::Borrow(request.clone());
        let reply = tokio::select! {
            reply = self.mesh.call(peer, &message, LONG_POLL_TIMEOUT) => reply,
            _ = canceled => return BorrowOutcome::Canceled,
        };
        let PermitsReply::Transferred { pod } = reply else {
            return BorrowOutcome::Refused;
        };

        // A reclaim may have removed the entry since the reply. The peer then counts the permit as
        // returned, so it is discarded here. Holding the lock until the permit is in the ledger
        // ensures that a later reclaim finds it there.
        let pending_borrows = self.pending_borrows.lock();
        if pending_borrows.contains_key(&request.number) {
            self.add_borrowed_permit(gateways, peer, &request, pod.as_deref());
        }
        BorrowOutcome::Granted
    }

    /// Adds the permit that a peer has granted; `pod` is set if it counts against a per-pod limit.
    ///
    /// The permit is ignored if its function or pod is gone, or the set of gateways has changed.
    /// That leaks nothing, because its owner reclaims it.
    fn add_borrowed_permit(
        &self,
        gateways: &Gateways,
        from: &Arc<str>,
        request: &BorrowRequest,
        pod: Option<&str>,
    ) {
        let Some(function) = self.function(&request.function) else {
            return;
        };

        let scope = if let Some(pod) = pod {
            let endpoint = function
                .limited_endpoints
                .iter()
                .find(|endpoint| &*endpoint.pod == pod);
            let Some(endpoint) = endpoint else {
                // The pod has left this gateway's view.
                return;
            };
            PermitScope::Endpoint(endpoint.id)
        } else {
            PermitScope::Function
        };

        self.to_rebalance.lock().insert(function.id.clone());
        let limits = function.limits();
        let added = self
            .registry
            .while_shared_by(gateways, || limits.lock().add_borrowed(from, scope));
        if added.is_some() {
            limits.notify_waiters();
        }
    }

    /// Keeps reclaiming a function's transferred permits; never returns.
    async fn reclaim(&self, gateways: &Gateways, id: &FunctionId) {
        loop {
            let mut pause = WAITER_POLL;
            if let Some(function) = self.function(id)
                && has_transferred(&function)
            {
                let functions = std::slice::from_ref(&function);
                self.reclaim_all(gateways, functions, ReclaimMode::Revoke)
                    .await;
                if has_transferred(&function) {
                    pause = BACKOFF_MIN;
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Reclaims the permits of these functions that their borrowers return.
    async fn reclaim_all(
        &self,
        gateways: &Gateways,
        functions: &[Arc<Function>],
        mode: ReclaimMode,
    ) {
        let mut reclaims = BTreeMap::new();
        let mut by_borrower: BTreeMap<Arc<str>, Vec<FunctionId>> = BTreeMap::new();
        for function in functions {
            let ledger = function.limits().lock();
            let reclaim = PendingReclaim {
                transfer_count: ledger.transfer_count(),
                unreturned: Vec::new(),
            };
            reclaims.insert(&function.id, reclaim);
            for peer in ledger.borrowers() {
                let lent = by_borrower.entry(Arc::clone(peer)).or_default();
                lent.push(function.id.clone());
            }
        }

        let requests = by_borrower
            .iter()
            .map(|(peer, lent)| self.request_return(gateways, peer, lent.clone(), mode));
        let replies = join_all(requests).await;

        for (lent, reply) in by_borrower.values().zip(replies) {
            let mut lists = reply.into_iter().flatten();
            for id in lent {
                let Some(unreturned) = lists.next() else {
                    // The borrower may use everything that it was lent.
                    reclaims.remove(id);
                    continue;
                };
                if let Some(reclaim) = reclaims.get_mut(id) {
                    reclaim.unreturned.extend(unreturned);
                }
            }
        }

        for (id, reclaim) in reclaims {
            self.finish_reclaim(gateways, id, &reclaim);
        }
    }

    /// Makes a function's permits usable again, unless one was transferred since the borrowers were
    /// asked.
    fn finish_reclaim(&self, gateways: &Gateways, id: &FunctionId, reclaim: &PendingReclaim) {
        // Read the function again, since pods may have been added.
        let Some(function) = self.function(id) else {
            return;
        };

        self.registry.while_shared_by(gateways, || {
            let mut ledger = function.limits().lock();
            if ledger.transfer_count() == reclaim.transfer_count {
                ledger.reclaim(&reclaim.unreturned);
            }
        });
        function.limits().notify_waiters();
    }

    /// Returns the permits that a peer still has of each of the `functions`, or `None` if it did
    /// not reply or disagrees on the set of gateways.
    async fn request_return(
        &self,
        gateways: &Gateways,
        peer: &Arc<str>,
        functions: Vec<FunctionId>,
        mode: ReclaimMode,
    ) -> Option<Vec<Vec<UnreturnedPermits>>> {
        let request = PermitsRequest::Return(ReturnRequest {
            gateways: joined_names(gateways),
            functions,
            unanswered: self.unanswered_borrows(peer),
            waits: mode == ReclaimMode::Revoke,
        });

        match self.mesh.call(peer, &request, RPC_TIMEOUT).await {
            PermitsReply::Returned { unreturned } => Some(unreturned),
            _ => None,
        }
    }

    /// Returns the numbers of a peer's borrow requests for which no permit is in transit yet.
    fn unanswered_borrows(&self, peer: &Arc<str>) -> Vec<u64> {
        let unanswered = self.unanswered.lock();
        unanswered
            .iter()
            .filter(|(from, _)| from == peer)
            .map(|(_, number)| *number)
            .collect()
    }

    /// Returns unused permits to their owners.
    async fn rebalance(&self, gateways: &Gateways) {
        let to_rebalance = std::mem::take(&mut *self.to_rebalance.lock());
        let mut to_reclaim = Vec::new();
        for function in to_rebalance.iter().filter_map(|id| self.function(id)) {
            let mut ledger = function.limits().lock();
            if !function.limits().has_waiters() {
                ledger.revoke_unused();
            }

            let has_transferred = ledger.has_transferred();
            if has_transferred || ledger.has_borrowed() {
                // The next rebalance checks the function again.
                self.to_rebalance.lock().insert(function.id.clone());
            }
            if has_transferred {
                to_reclaim.push(Arc::clone(&function));
            }
        }

        for functions in to_reclaim.chunks(FUNCTIONS_MAX) {
            self.reclaim_all(gateways, functions, ReclaimMode::UnusedOnly)
                .await;
        }
    }
}

/// The answers to the requests of peers.
impl PermitBroker {
    /// Dispatches a peer's request. A relayed one is handled as coming from its original sender.
    async fn handle_request(
        &self,
        peer: Arc<str>,
        encoded: Bytes,
    ) -> Result<PermitsReply, ServiceError> {
        let (sender, request) = match PermitsRequest::from_row(encoded)? {
            PermitsRequest::Relayed { from, request } => {
                (Arc::<str>::from(from), PermitsRequest::from_row(request)?)
            }
            direct => (peer, direct),
        };
        self.mesh.note_heard(&sender);

        let gateways = self.registry.gateways();
        let reply = match request {
            PermitsRequest::Ping => PermitsReply::Pong,
            PermitsRequest::Relay {
                to,
                request: encoded,
            } => {
                self.mesh
                    .relay(&sender, &to, encoded, LONG_POLL_TIMEOUT)
                    .await
            }
            PermitsRequest::Borrow(borrow)
                if self.shares_limits_with(&gateways, &borrow.gateways) =>
            {
                self.lend(&sender, &gateways, borrow).await
            }
            PermitsRequest::Return(returned)
                if self.shares_limits_with(&gateways, &returned.gateways) =>
            {
                self.confirm_return(&sender, returned).await
            }
            PermitsRequest::Borrow(_) | PermitsRequest::Return(_) => {
                // This gateway has lost its lease, or the two disagree on which gateways are
                // running. The peer may have the newer information.
                self.mesh.probe_now();
                PermitsReply::Refused
            }
            // A relayed request was unwrapped above, and routes have at most one relay.
            PermitsRequest::Relayed { .. } => PermitsReply::Refused,
        };
        Ok(reply)
    }

    /// Returns whether this gateway holds its lease, and divides the limits as a peer does.
    fn shares_limits_with(&self, gateways: &Gateways, peer_gateways: &str) -> bool {
        self.registry.permits.has_lease() && peer_gateways == joined_names(gateways)
    }

    /// Transfers one permit to a peer: reserves it, waits until no local request uses it, and then
    /// records the transfer.
    async fn lend(
        &self,
        to: &Arc<str>,
        gateways: &Gateways,
        request: BorrowRequest,
    ) -> PermitsReply {
        let Some(function) = self.function(&request.function) else {
            return PermitsReply::Refused;
        };
        // Local requests have priority, unless the peer would starve.
        if function.limits().awaits(request.limit) && !request.is_starved {
            return PermitsReply::Refused;
        }

        // While the request is listed as unanswered, our reclaims do not make the peer cancel it.
        let key = (Arc::clone(to), request.number);
        self.unanswered.lock().insert(key.clone());
        let unanswered_guard = scopeguard::guard((), |()| {
            self.unanswered.lock().remove(&key);
        });

        finish_time_slice(&function).await;
        let Some(permit) = self.reserve(gateways, &function, &request).await else {
            return PermitsReply::Refused;
        };
        // This future is dropped if the peer stops waiting.
        let _reservation_guard = scopeguard::guard((), |()| {
            function.limits().lock().cancel(permit);
            function.limits().notify_waiters();
            self.to_rebalance.lock().insert(function.id.clone());
        });
        while function.limits().lock().is_draining(permit) {
            let wanted = request.shortage();
            function.limits().lock().move_to_free_pod(permit, &wanted);
            tokio::time::sleep(IN_FLIGHT_POLL).await;
        }

        let transferred = self.registry.while_shared_by(gateways, || {
            let mut ledger = function.limits().lock();
            // The permit is now in transit, so any later reclaim must make the peer discard it.
            drop(unanswered_guard);
            ledger.transfer(permit, to)
        });
        match transferred.flatten() {
            Some(scope) => PermitsReply::Transferred {
                pod: pod_name(&function, scope),
            },
            None => PermitsReply::Refused,
        }
    }

    /// Reserves a permit. For a starved peer, it is reclaimed from a third gateway if necessary.
    async fn reserve(
        &self,
        gateways: &Gateways,
        function: &Arc<Function>,
        request: &BorrowRequest,
    ) -> Option<ReservationId> {
        if let Some(permit) = self.try_reserve(gateways, function, request) {
            return Some(permit);
        }
        if !request.is_starved || !has_transferred(function) {
            return None;
        }

        let functions = std::slice::from_ref(function);
        self.reclaim_all(gateways, functions, ReclaimMode::Revoke)
            .await;
        self.try_reserve(gateways, function, request)
    }

    /// Takes one permit out of local use. Returns `None` if none can be spared, or if the set of
    /// gateways has changed.
    fn try_reserve(
        &self,
        gateways: &Gateways,
        function: &Function,
        request: &BorrowRequest,
    ) -> Option<ReservationId> {
        // A peer without any permit could never serve its requests, so it may get one that is in
        // use.
        let mode = if request.is_starved {
            Reservation::IncludingUsed
        } else {
            Reservation::FreeOnly
        };

        self.registry.while_shared_by(gateways, || {
            function.limits().lock().reserve(&request.shortage(), mode)
        })?
    }

    /// Reports the permits of `owner` that this gateway still has (rule 2).
    async fn confirm_return(&self, owner: &Arc<str>, request: ReturnRequest) -> PermitsReply {
        if request.waits {
            let releases = request.functions.iter().map(|id| self.revoke(owner, id));
            join_all(releases).await;
        }

        // The owner is about to reclaim the permits that are in transit, so they must be discarded.
        self.pending_borrows.lock().retain(|number, pending| {
            let is_reclaimed =
                pending.gateway == *owner && request.functions.contains(&pending.function);
            !is_reclaimed || request.unanswered.contains(number)
        });

        let mut unreturned = Vec::new();
        let mut limits = 0;
        for id in &request.functions {
            let permits = self.return_to(owner, id);
            limits += permits.len();
            if limits > REPLY_LIMITS_MAX {
                break;
            }
            unreturned.push(permits);
        }
        PermitsReply::Returned { unreturned }
    }

    /// Revokes the permits of `owner`, and waits up to [`REVOKE_WAIT`] until no request uses them.
    async fn revoke(&self, owner: &str, id: &FunctionId) {
        if let Some(function) = self.function(id) {
            let has_borrowed = function.limits().lock().has_borrowed_from(owner);
            if has_borrowed {
                finish_time_slice(&function).await;
            }
        }

        // Read the function again, since pods may have been added.
        if let Some(function) = self.function(id) {
            function.limits().lock().revoke_from(owner);
        }

        let deadline = clock::now() + REVOKE_WAIT;
        while clock::now() < deadline {
            let unreturned = self.return_to(owner, id);
            if unreturned.is_empty() {
                break;
            }
            tokio::time::sleep(IN_FLIGHT_POLL).await;
        }
    }

    fn return_to(&self, owner: &str, id: &FunctionId) -> Vec<UnreturnedPermits> {
        match self.function(id) {
            Some(function) => function.limits().lock().return_to(owner),
            None => Vec::new(),
        }
    }
}

impl PeerService for PermitBroker {
    fn serve(&self, from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move { Ok(self.handle_request(from, request).await?.to_message()) })
    }
}

fn has_transferred(function: &Function) -> bool {
    function.limits().lock().has_transferred()
}

/// Waits out the time slice while local requests are waiting too, since a permit is idle during
/// each transfer.
async fn finish_time_slice(function: &Function) {
    let received_at = function.limits().lock().received_at();
    if let Some(received_at) = received_at
        && function.limits().has_waiters()
    {
        tokio::time::sleep_until(received_at + TIME_SLICE).await;
    }
}

/// Returns the pod whose limit a permit counts against.
fn pod_name(function: &Function, scope: PermitScope) -> Option<String> {
    let endpoint = function
        .limited_endpoints
        .iter()
        .find(|endpoint| scope == PermitScope::Endpoint(endpoint.id))?;
    Some(endpoint.pod.to_string())
}

/// Formats a set of gateways as requests carry it.
fn joined_names(gateways: &Gateways) -> String {
    gateways.names().join(",")
}

#[cfg(test)]
mod tests {
    use slimfaas_model::spec::{ConcurrencyLimits, FunctionSpec};
    use slimfaas_permits::Permits;
    use slimfaas_registry::FunctionReport;
    use slimfaas_registry::pod::{Pod, PodInstance, PodState};
    use slimfaas_registry::view::{Address, BaseUrl};

    use super::*;

    const LIMITS: ConcurrencyLimits = ConcurrencyLimits {
        per_function: Some(2),
        per_pod: None,
        includes_synchronous: true,
    };

    type Services = Arc<Mutex<BTreeMap<Arc<str>, Arc<dyn PeerService>>>>;

    /// A transport without delays or losses.
    struct DirectTransport {
        sender: Arc<str>,
        services: Services,
    }

    impl PermitTransport for DirectTransport {
        fn call<'a>(&'a self, gateway: &'a str, request: Bytes, _: Duration) -> PermitRpc<'a> {
            let service = Arc::clone(&self.services.lock()[gateway]);
            Box::pin(async move {
                let reply = service.serve(Arc::clone(&self.sender), request).await;
                reply.map_err(CallError::Failed)
            })
        }
    }

    fn registry_with(functions: &[FunctionId]) -> Arc<Registry> {
        let registry = Registry::new("shop");
        let spec = Arc::new(FunctionSpec {
            concurrency: LIMITS,
            ..FunctionSpec::default()
        });
        for id in functions {
            registry.put(FunctionReport {
                spec: Arc::clone(&spec),
                ..FunctionReport::deployment(id.clone())
            });
        }
        registry
    }

    /// Starts a gateway for each registry. They run until the result is dropped.
    fn start_gateways(registries: [&Arc<Registry>; 2], drain: &drain::Watch) -> JoinSet<()> {
        let peers = ["a", "b"].map(|name| Peer {
            name: name.into(),
            address: ([127, 0, 0, 1], 1).into(),
            ready: true,
        });
        let services = Services::default();

        let mut tasks = JoinSet::new();
        for (peer, registry) in peers.iter().zip(registries) {
            let transport = DirectTransport {
                sender: Arc::clone(&peer.name),
                services: Arc::clone(&services),
            };
            let limiter = ConcurrencyLimiter::new(Arc::clone(registry), &peer.name, transport);
            let service = limiter.service();
            services.lock().insert(Arc::clone(&peer.name), service);

            let membership = watch::Sender::new(Arc::<[Peer]>::from(peers.to_vec()));
            let is_listed = watch::Sender::new(true);
            let running = limiter.run(membership.subscribe(), is_listed.subscribe(), drain.clone());
            tasks.spawn(async move {
                running.await;
                drop((membership, is_listed));
            });
        }
        tasks
    }

    #[tokio::test(start_paused = true)]
    async fn overloaded_functions_of_one_namespace_do_not_delay_the_permits_of_another() {
        let mut ids: Vec<FunctionId> = (0..ACQUISITIONS_MAX)
            .map(|number| FunctionId::new("shop", format!("f{number}").as_str()))
            .collect();
        ids.push(FunctionId::new("bank", "ledger"));
        let registry = registry_with(&ids);
        let (_trigger, drain) = drain::channel();
        let _gateways = start_gateways([&registry, &registry_with(&ids)], &drain);
        tokio::time::sleep(3 * REBALANCE_INTERVAL).await;

        let view = Arc::clone(&registry.view());
        let mut waiters = Vec::new();
        for id in &ids[..ACQUISITIONS_MAX] {
            let function = view.function(id).unwrap();
            waiters.push(function.live.permits.queue.join());
            registry.note_shortage(function);
        }
        tokio::time::sleep(WAITER_POLL).await;

        // One request takes this gateway's only permit, and a second one waits for the peer's.
        let ledger = view.function(&ids[ACQUISITIONS_MAX]).unwrap();
        let permits = &ledger.live.permits;
        let pod = Permits::default();
        assert_eq!(permits.try_acquire(&pod, LIMITS), Ok(()));
        assert!(permits.try_acquire(&pod, LIMITS).is_err());
        waiters.push(permits.queue.join());
        registry.note_shortage(ledger);

        tokio::time::sleep(BACKOFF_MAX).await;
        assert_eq!(permits.try_acquire(&pod, LIMITS), Ok(()));
    }

    const ONE_PER_POD: ConcurrencyLimits = ConcurrencyLimits {
        per_function: None,
        per_pod: Some(1),
        includes_synchronous: true,
    };

    /// Reports the only pod of a function to both gateways, and returns their views of the function.
    async fn report_pod(
        registries: [&Arc<Registry>; 2],
        instance: u64,
        state: PodState,
    ) -> [Arc<Function>; 2] {
        let id = FunctionId::new("shop", "orders");
        let pod = Pod {
            name: "orders-0".into(),
            url: Some(BaseUrl::http(Address::Socket(([10, 0, 0, 1], 80).into()))),
            direct_url: None,
            instance: PodInstance {
                id: instance,
                ..PodInstance::default()
            },
            state,
            message: None,
        };
        let report = FunctionReport {
            spec: Arc::new(FunctionSpec {
                concurrency: ONE_PER_POD,
                ..FunctionSpec::default()
            }),
            pods: vec![pod],
            ..FunctionReport::deployment(id.clone())
        };
        for registry in registries {
            registry.put(report.clone());
        }

        tokio::time::sleep(3 * REBALANCE_INTERVAL).await;
        registries.map(|registry| Arc::clone(registry.view().function(&id).unwrap()))
    }

    fn has_free_permit(function: &Function) -> bool {
        !function.endpoints[0].permits.is_exhausted()
    }

    /// One of the callers owns the permit, and the other borrows it.
    #[tokio::test(start_paused = true)]
    async fn a_call_keeps_its_permit_while_its_pod_is_unready() {
        for caller in [0, 1] {
            let registries = [&Registry::new("shop"), &Registry::new("shop")];
            let (_trigger, drain) = drain::channel();
            let _gateways = start_gateways(registries, &drain);
            let functions = report_pod(registries, 1, PodState::Ready).await;

            let function = &functions[caller];
            let permits = &function.live.permits;
            let pod = &function.endpoints[0].permits;
            let waiter = permits.queue.join();
            registries[caller].note_shortage(function);
            tokio::time::sleep(BACKOFF_MAX).await;
            assert_eq!(permits.try_acquire(pod, ONE_PER_POD), Ok(()));
            drop(waiter);
            functions[0].endpoints[0].health.record_failure();

            report_pod(registries, 1, PodState::Starting).await;
            let [a, b] = report_pod(registries, 1, PodState::Ready).await;
            assert!(!a.endpoints[0].is_retired());
            assert_eq!(a.endpoints[0].health.failures(), 0);
            assert!(!has_free_permit(&a) && !has_free_permit(&b), "{caller}");

            // A restarted container has no calls.
            let [a, b] = report_pod(registries, 2, PodState::Ready).await;
            assert_ne!(has_free_permit(&a), has_free_permit(&b), "{caller}");
        }
    }
}
