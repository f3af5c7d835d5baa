//! Enforces concurrency limits across all gateways by transferring permits between them.
//!
//! Each gateway owns a share of every limit ([`slimfaas_registry::permits`]) and uses it without
//! coordination. It borrows from its peers only while requests wait for a permit. Four rules keep
//! the total within the limit:
//!
//! 1. A gateway transfers only permits that it owns, and stops using them before it replies.
//! 2. The owner reclaims permits once each borrower has confirmed that it does not use them. A peer
//!    that confirms also discards transfers that are still in transit.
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
use futures::future::join_all;
use parking_lot::Mutex;
use slimfaas_model::backoff::Backoff;
use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::peer::{NOWHERE, Peer};
use slimfaas_peer::{
    CallError, CallKind, NotDone, PeerClient, PeerService, ServiceError, ServiceFuture,
};
use slimfaas_platform::clock::{self, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::workers;
use slimfaas_registry::Registry;
use slimfaas_registry::permits::{Gateways, PermitScope, Shortage};
use slimfaas_registry::view::Function;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

use self::mesh::Mesh;
pub use self::mesh::{LOST_AFTER, PermitRpc, PermitTransport};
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
const FUNCTIONS_MAX: usize = 25;

/// Maximum functions for which permits are requested concurrently, since Raft and relayed RPCs
/// share the peer connections.
const ACQUISITIONS_MAX: usize = 64;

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
            .map(|peer| peer.address);
        match address.filter(|address| *address != NOWHERE) {
            Some(address) => Box::pin(self.client.call(
                address,
                CallKind::Permits,
                request,
                clock::now() + timeout,
            )),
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
    registry: Arc<Registry>,
    mesh: Mesh,
    /// Pending borrow requests of this gateway, by request number.
    pending_borrows: Mutex<BTreeMap<u64, PendingBorrow>>,
    next_number: AtomicU64,
    /// Pending borrow requests of peers, as peer name and request number.
    unanswered: Mutex<BTreeSet<(Arc<str>, u64)>>,
    /// Functions that may have permits transferred to or from peers.
    moved: Mutex<BTreeSet<FunctionId>>,
    acquisitions: Semaphore,
}

struct PendingBorrow {
    gateway: Arc<str>,
    function: FunctionId,
    /// Cancels the request when dropped.
    #[expect(dead_code, reason = "it is held, not read")]
    valid: oneshot::Sender<()>,
}

impl ConcurrencyLimiter {
    /// Creates the limiter and suspends all permits until it runs, because a previous process of
    /// this gateway may have transferred them.
    pub fn new(registry: Arc<Registry>, own: &Arc<str>, peers: impl PermitTransport) -> Self {
        registry.lease_permits(Tick::NEVER);
        let broker = PermitBroker {
            registry,
            mesh: Mesh::new(own, peers),
            pending_borrows: Mutex::default(),
            next_number: AtomicU64::new(0),
            unanswered: Mutex::default(),
            moved: Mutex::default(),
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
        mut listed: watch::Receiver<bool>,
        mut drain: drain::Watch,
    ) {
        let probe = async {
            workers::wait_or_pending(&mut listed, |listed| *listed).await;
            self.0.mesh.run(membership).await;
        };
        tokio::select! {
            biased; // nothing has to be finished at the end
            () = drain.signaled() => {}
            () = probe => {}
            () = self.0.follow() => {}
        }
    }
}

impl PermitBroker {
    /// Divides the limits among the running gateways, while this one reaches a majority; never
    /// returns.
    async fn follow(self: &Arc<Self>) {
        let mut decided = self.mesh.gateways();
        loop {
            let gateways = decided.borrow_and_update().clone();
            let Some(gateways) = gateways else {
                workers::changed_or_pending(&mut decided).await;
                continue;
            };
            if !self.registry.has_lease() {
                self.registry.share_limits(gateways.clone());
                self.registry
                    .view()
                    .iter()
                    .for_each(|function| function.suspend());
                self.registry.lease_permits(Tick::of(clock::now() + LEASE));
            } else if gateways != self.registry.gateways() {
                self.registry.share_limits(gateways.clone());
            }
            tokio::select! {
                biased; // sharing depends on the gateways and on the lease
                () = workers::changed_or_pending(&mut decided) => {}
                () = self.renew_lease() => {}
                () = self.share(gateways) => {}
            }
        }
    }

    /// Keeps renewing the lease. Returns if it has expired, because the process was paused.
    async fn renew_lease(&self) {
        loop {
            // Read first, so that a pause after the check does not extend the lease.
            let now = clock::now();
            if !self.registry.has_lease() {
                return;
            }
            self.registry.lease_permits(Tick::of(now + LEASE));
            tokio::time::sleep(LEASE_RENEWAL_INTERVAL).await;
        }
    }

    /// Shares limits with these gateways; never returns.
    async fn share(self: &Arc<Self>, gateways: Gateways) {
        // All peers must have shrunk their shares first.
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let peers: Vec<Arc<str>> = gateways.others().cloned().collect();
        for peer in &peers {
            while self
                .in_use(&gateways, peer, Vec::new(), false)
                .await
                .is_none()
            {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
        self.registry.agree(&gateways);
        let limited = |function: &&Arc<Function>| function.is_limited();
        *self.moved.lock() = self
            .registry
            .view()
            .iter()
            .filter(limited)
            .map(|function| function.id.clone())
            .collect();
        self.rebalance(&gateways).await;
        if gateways.others().next().is_none() {
            return std::future::pending().await;
        }
        self.registry
            .view()
            .iter()
            .filter(limited)
            .for_each(|function| self.note_if_awaited(function));
        let (mut acquisitions, mut acquiring) = (JoinSet::new(), BTreeSet::new());
        loop {
            tokio::select! {
                biased; // waiting calls first
                short = self.registry.shortages() => {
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
                () = tokio::time::sleep(REBALANCE_INTERVAL) => self.rebalance(&gateways).await,
            }
        }
    }

    fn function(&self, id: &FunctionId) -> Option<Arc<Function>> {
        self.registry.view().function(id).cloned()
    }

    fn note_if_awaited(&self, function: &Function) {
        if function.awaits_permit() {
            self.registry.note_shortage(function);
        }
    }

    /// Acquires permits for a function while its requests are waiting. Returns the function's id.
    async fn acquire(self: Arc<Self>, gateways: Gateways, id: FunctionId) -> FunctionId {
        let Ok(_permit) = self.acquisitions.acquire().await else {
            return id;
        };
        let served = async {
            while self
                .function(&id)
                .is_some_and(|function| function.awaits_permit())
            {
                tokio::time::sleep(WAITER_POLL).await;
            }
        };
        let borrowing = join_all(
            gateways
                .others()
                .map(|peer| self.borrow_from(&gateways, peer, &id)),
        );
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
            let Some((function, shortage)) = function
                .as_ref()
                .and_then(|function| Some((function, function.shortage()?)))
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
            let pending = PendingBorrow {
                gateway: Arc::clone(peer),
                function: id.clone(),
                valid,
            };
            self.pending_borrows.lock().insert(number, pending);
            let _pending = OnDrop(|| drop(self.pending_borrows.lock().remove(&number)));
            let reply = tokio::select! {
                reply = self.mesh.call(peer, &request, LONG_POLL_TIMEOUT) => reply,
                _ = canceled => continue,
            };
            if let PermitsReply::Transferred { pod } = reply {
                // Locked until the permit is counted: a concurrent reclaim either sees it or
                // cancels this request.
                if let Some(_valid) = self.pending_borrows.lock().get(&number) {
                    self.receive(gateways, peer, id, shortage.per_function, pod.as_deref());
                }
                backoff.reset();
            } else {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    fn receive(
        &self,
        gateways: &Gateways,
        from: &Arc<str>,
        id: &FunctionId,
        per_function: bool,
        pod: Option<&str>,
    ) {
        let Some(function) = self.function(id) else {
            return;
        };
        let endpoint = pod.map(|pod| {
            function
                .endpoints
                .iter()
                .find(|endpoint| *endpoint.pod == *pod)
                .map(|at| at.id)
        });
        // The pod may have left this gateway's view.
        let Some(endpoint) = endpoint.map_or(Some(None), |found| found.map(Some)) else {
            return;
        };
        self.moved.lock().insert(id.clone());
        let borrow = || {
            function.borrow(
                &mut function.live.ledger.lock(),
                from,
                PermitScope {
                    per_function,
                    endpoint,
                },
            )
        };
        if self.registry.while_shared_by(gateways, borrow).is_some() {
            function.notify_permit_waiters();
        }
    }

    /// Keeps reclaiming a function's transferred permits; never returns.
    async fn reclaim(&self, gateways: &Gateways, id: &FunctionId) {
        loop {
            // An overcommitted function is about to transfer a permit. Cancelling that would starve
            // the peer.
            let is_due = |function: &Arc<Function>| {
                function.has_transferred(&function.live.ledger.lock())
                    && !function.is_overcommitted()
            };
            let reclaimed = match self.function(id).filter(is_due) {
                Some(function) => self.reclaim_all(gateways, &[function], true).await,
                None => true,
            };
            tokio::time::sleep(if reclaimed { WAITER_POLL } else { BACKOFF_MIN }).await;
        }
    }

    /// Reclaims the unused permits of these functions. Returns false if a borrower did not confirm.
    async fn reclaim_all(
        &self,
        gateways: &Gateways,
        functions: &[Arc<Function>],
        waits: bool,
    ) -> bool {
        let (mut transferred, mut lent) =
            (Vec::new(), BTreeMap::<Arc<str>, Vec<FunctionId>>::new());
        for function in functions {
            let ledger = function.live.ledger.lock();
            transferred.push((&function.id, ledger.transferred));
            for peer in &ledger.borrowers {
                lent.entry(Arc::clone(peer))
                    .or_default()
                    .push(function.id.clone());
            }
        }
        let replies = join_all(
            lent.iter()
                .map(|(peer, ids)| self.in_use(gateways, peer, ids.clone(), waits)),
        )
        .await;
        let used: BTreeSet<FunctionId> = replies
            .into_iter()
            .zip(lent.into_values())
            .flat_map(|(used, asked)| used.unwrap_or(asked))
            .collect();
        for (id, transferred) in transferred
            .into_iter()
            .filter(|(id, _)| !used.contains(*id))
        {
            // Read the function again, since pods may have been added.
            let Some(function) = self.function(id) else {
                continue;
            };
            let reclaim = || {
                let mut ledger = function.live.ledger.lock();
                if ledger.transferred == transferred {
                    function.reclaim(&mut ledger);
                }
            };
            self.registry.while_shared_by(gateways, reclaim);
            function.notify_permit_waiters();
        }
        used.is_empty()
    }

    /// Returns the `functions` for which a peer uses this gateway's permits, or `None` if it did
    /// not reply or disagrees on the set of gateways.
    async fn in_use(
        &self,
        gateways: &Gateways,
        peer: &Arc<str>,
        functions: Vec<FunctionId>,
        waits: bool,
    ) -> Option<Vec<FunctionId>> {
        let unanswered = self
            .unanswered
            .lock()
            .iter()
            .filter(|(from, _)| from == peer)
            .map(|(_, n)| *n)
            .collect();
        let request = PermitsRequest::Return(ReturnRequest {
            gateways: list(gateways),
            functions,
            unanswered,
            waits,
        });
        match self
            .mesh
            .call(
                peer,
                &request,
                if waits {
                    LONG_POLL_TIMEOUT
                } else {
                    RPC_TIMEOUT
                },
            )
            .await
        {
            PermitsReply::Returned { used } => Some(used),
            _ => None,
        }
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

    async fn transfer(
        &self,
        to: &Arc<str>,
        gateways: &Gateways,
        request: BorrowRequest,
    ) -> PermitsReply {
        let Some(function) = self.function(&request.function) else {
            return PermitsReply::Refused;
        };
        let BorrowRequest {
            per_function,
            per_pod,
            is_starved,
            ..
        } = request;
        let wanted = Shortage {
            per_function,
            per_pod,
            pod: request.pod.as_deref(),
        };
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
            function
                .reserve(&ledger, &wanted, !is_starved)
                .map(|scope| (scope, ledger.reclaimed))
        };
        let reserve = || self.registry.while_shared_by(gateways, reserve).flatten();
        let mut permit = reserve();
        if permit.is_none() && is_starved && function.has_transferred(&function.live.ledger.lock())
        {
            // A third gateway holds the permit.
            self.reclaim_all(gateways, std::slice::from_ref(&function), true)
                .await;
            permit = reserve();
        }
        let Some((scope, reclaimed)) = permit else {
            return PermitsReply::Refused;
        };
        self.moved.lock().insert(function.id.clone());
        self.calls_ended(&function.id).await;
        let transfer = || {
            let mut ledger = function.live.ledger.lock();
            ledger.transferred += 1;
            ledger.borrowers.insert(Arc::clone(to));
            // From here on, the permit is in transit.
            drop(unanswered);
            ledger.reclaimed == reclaimed
        };
        let is_transferred = self.registry.while_shared_by(gateways, transfer) == Some(true);
        self.moved.lock().insert(function.id.clone());
        if !is_transferred {
            return PermitsReply::Refused;
        }
        let endpoint = function
            .endpoints
            .iter()
            .find(|endpoint| Some(endpoint.id) == scope.endpoint);
        PermitsReply::Transferred {
            pod: endpoint.map(|endpoint| endpoint.pod.to_string()),
        }
    }

    /// Waits out the time slice while local requests are waiting too, since a permit is idle during
    /// each transfer.
    async fn finish_time_slice(&self, function: &Function) {
        let received = function
            .live
            .ledger
            .lock()
            .received
            .filter(|_| function.awaits_permit());
        if let Some(received) = received {
            tokio::time::sleep_until(received + TIME_SLICE).await;
        }
    }

    /// Waits until the in-flight requests fit the remaining permits.
    async fn calls_ended(&self, id: &FunctionId) {
        while self
            .function(id)
            .is_some_and(|function| function.is_overcommitted())
        {
            tokio::time::sleep(IN_FLIGHT_POLL).await;
        }
    }

    /// Releases the permits borrowed from `to`, and waits until no request uses them.
    async fn release_borrowed(&self, to: &str, id: &FunctionId) {
        let has_borrowed =
            |function: &Arc<Function>| function.live.ledger.lock().has_borrowed(Some(to));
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
            join_all(
                request
                    .functions
                    .iter()
                    .map(|id| self.release_borrowed(to, id)),
            )
            .await;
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
        PermitsReply::Returned {
            used: request
                .functions
                .iter()
                .filter(|id| is_used(id))
                .cloned()
                .collect(),
        }
    }

    async fn answer(&self, from: Arc<str>, request: Bytes) -> Result<PermitsReply, ServiceError> {
        let decode = |request| {
            PermitsRequest::from_row(request).map_err(|error| ServiceError(error.to_string()))
        };
        let (from, request) = match decode(request)? {
            PermitsRequest::Relayed { from, request } => (Arc::<str>::from(from), decode(request)?),
            request => (from, request),
        };
        self.mesh.note_heard(&from);
        let gateways = self.registry.gateways();
        let agrees = |theirs: &str| self.registry.has_lease() && theirs == list(&gateways);
        let reply = match request {
            PermitsRequest::Ping => PermitsReply::Pong,
            PermitsRequest::Relay { to, request } => {
                self.mesh
                    .relay(&from, &to, request, LONG_POLL_TIMEOUT)
                    .await
            }
            PermitsRequest::Borrow(request) if agrees(&request.gateways) => {
                self.transfer(&from, &gateways, request).await
            }
            PermitsRequest::Return(request) if agrees(&request.gateways) => {
                self.confirm(&from, request).await
            }
            PermitsRequest::Borrow(_) | PermitsRequest::Return(_) => {
                // The peer may have newer information on which gateways are running.
                self.mesh.probe_now();
                PermitsReply::Refused
            }
            // Routes have at most one relay.
            PermitsRequest::Relayed { .. } => PermitsReply::Refused,
        };
        Ok(reply)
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
