//! Limits on parallel calls hold over all gateways together: gateways lend each other places.
//!
//! A part of every limit belongs to each gateway (`table::places`), which uses it without asking anybody. Only while calls
//! wait for a place, it asks the others. What keeps the sum of all gateways within the limit:
//!
//! 1. A gateway lends only places that belong to it, and stops using them before it answers.
//! 2. It uses them again once each other gateway has confirmed that it does not. Who confirms takes no place any more that
//!    is still on its way.
//! 3. When gateways join or leave, all parts change. They shrink at once and grow as in 2. No gateway lends or confirms
//!    anything to one that shares limits with others than itself.
//!
//! So nothing depends on clocks, and a gateway that is cut off goes on with the places it has. If the answer with a place is
//! lost, so is the place, until its owner asks for it.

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
use slimfaas_table::places::{Gateways, Shortage, Which};
use slimfaas_table::view::Function;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::JoinSet;

use self::wire::{BorrowRequest, PermitsReply, PermitsRequest, ReturnRequest};

/// For an answer that waits until calls have ended; then it is asked for again.
const PATIENCE: Duration = Duration::from_secs(10);

/// For an answer that waits for nothing.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Before a gateway that refused or did not answer is asked again; longer each time.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(160);

/// Between two looks at calls that are about to begin or to end.
const LOOK: Duration = Duration::from_millis(1);

/// Between two looks at whether calls still wait.
const WATCH: Duration = Duration::from_millis(5);

/// How long a gateway keeps places at least while its calls wait, and those of others too.
const TURN: Duration = Duration::from_millis(10);

/// How often the places of quiet functions return to where they belong.
const TIDY_EVERY: Duration = Duration::from_secs(1);

/// Functions in one request: each name may have 253 bytes, twice.
const FUNCTIONS_MAX: usize = 30;

/// Functions for which this gateway asks at once: Raft has its calls on the same connections.
const SUPPLIES_MAX: usize = 128;

/// A gateway that cannot be reached for this time counts as stopped; at once, if the cluster says that it is not ready.
const LOST_AFTER: Duration = Duration::from_secs(60);

/// How gateways reach each other.
pub trait Exchanges: Send + Sync + 'static {
    /// Asks the gateway with this name.
    fn ask<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> Asked<'a>;
}

pub type Asked<'a> = BoxFuture<'a, Result<Bytes, CallError>>;

/// The peer port, and who is to be found where.
pub struct PeerPort {
    pub client: PeerClient,
    pub membership: watch::Receiver<Arc<[Peer]>>,
}

impl Exchanges for PeerPort {
    fn ask<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> Asked<'a> {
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

pub struct ConcurrencyLimiter(Arc<Lender>);

struct Lender {
    own: Arc<str>,
    table: Arc<Table>,
    peers: Box<dyn Exchanges>,
    /// This gateway's requests for a place that have no answer, by their numbers.
    asking: Mutex<BTreeMap<u64, Asking>>,
    next_number: AtomicU64,
    /// Requests of other gateways for a place that have no answer.
    unanswered: Mutex<BTreeSet<(Arc<str>, u64)>>,
    /// Functions whose places may not be where they belong.
    moved: Mutex<BTreeSet<FunctionId>>,
    /// Gateways that did not answer.
    silent: watch::Sender<BTreeMap<Arc<str>, Silence>>,
    supplies: Semaphore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Silence {
    /// Nothing listens at its address.
    Stopped,
    /// It cannot be reached.
    Since(Instant),
}

struct Asking {
    gateway: Arc<str>,
    function: FunctionId,
    /// Dropped when the answer is void.
    #[expect(dead_code, reason = "it is held, not read")]
    valid: oneshot::Sender<()>,
}

impl ConcurrencyLimiter {
    /// No call of a function with limits begins until it runs: former processes of this gateway may have lent all places.
    pub fn new(table: Arc<Table>, own: &Arc<str>, peers: impl Exchanges) -> Self {
        table.share_limits(Gateways::new(own, []));
        table.view().iter().for_each(|function| function.suspend());
        let lender = Lender {
            own: Arc::clone(own),
            table,
            peers: Box::new(peers),
            asking: Mutex::default(),
            next_number: AtomicU64::new(0),
            unanswered: Mutex::default(),
            moved: Mutex::default(),
            silent: watch::Sender::default(),
            supplies: Semaphore::new(SUPPLIES_MAX),
        };
        Self(Arc::new(lender))
    }

    /// Answers [`CallKind::Permits`].
    pub fn service(&self) -> Arc<dyn PeerService> {
        Arc::<Lender>::clone(&self.0)
    }

    /// Runs until the drain starts. `listed`: whether `membership` is known.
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

    /// Shares limits with the gateways that run.
    async fn follow(self, mut membership: watch::Receiver<Arc<[Peer]>>, mut listed: watch::Receiver<bool>) {
        let lender = self.0;
        if listed.wait_for(|listed| *listed).await.is_err() {
            return;
        }
        let mut silent = lender.silent.subscribe();
        loop {
            let peers = Arc::clone(&membership.borrow_and_update());
            let silences = silent.borrow_and_update().clone();
            let runs = |peer: &&Peer| match silences.get(&peer.name) {
                _ if peer.address == NOWHERE => false,
                None => true,
                Some(Silence::Stopped) => false,
                Some(Silence::Since(since)) => peer.ready && clock::now() < *since + LOST_AFTER,
            };
            let gateways = Gateways::new(&lender.own, peers.iter().filter(runs).map(|peer| Arc::clone(&peer.name)));
            if gateways != lender.table.gateways() {
                lender.table.share_limits(gateways.clone());
            }
            tokio::select! {
                biased; // the rest depends on who shares
                Ok(()) = membership.changed() => {}
                Ok(()) = silent.changed() => {}
                () = lender.look_for_silent(&gateways) => {}
                () = lender.share(gateways.clone()) => {}
            }
        }
    }
}

impl Lender {
    /// Asks silent gateways again. Returns when one has been silent for [`LOST_AFTER`].
    async fn look_for_silent(&self, gateways: &Gateways) {
        loop {
            tokio::time::sleep(TIDY_EVERY).await;
            let silent = self.silent.borrow().clone();
            self.check(gateways, silent.keys()).await;
            let is_lost = |(name, silence): (&Arc<str>, &Silence)| {
                let is_late = matches!(silence, Silence::Since(since) if clock::now() >= *since + LOST_AFTER);
                is_late && gateways.names().contains(name)
            };
            if silent.iter().any(is_lost) {
                return;
            }
        }
    }

    /// Finds out whether these gateways run.
    async fn check(&self, gateways: &Gateways, names: impl Iterator<Item = &Arc<str>>) {
        let (functions, unanswered) = Default::default();
        let nothing = ReturnRequest { gateways: list(gateways), functions, unanswered, waits: false };
        let nothing = &PermitsRequest::Return(nothing);
        join_all(names.map(|name| self.ask(name, nothing, ANSWER_TIMEOUT))).await;
    }

    /// Shares limits with these gateways; never returns.
    async fn share(self: &Arc<Self>, gateways: Gateways) {
        // All others must have shrunk their parts first.
        while self.in_use(&gateways, &[], false).await.is_none() {
            tokio::time::sleep(PAUSE).await;
        }
        self.table.agree(&gateways);
        let limited = |function: &&Arc<Function>| function.is_limited();
        *self.moved.lock() = self.table.view().iter().filter(limited).map(|function| function.id.clone()).collect();
        self.tidy(&gateways).await;
        if gateways.others().next().is_none() {
            return std::future::pending().await;
        }
        self.table.view().iter().filter(limited).for_each(|function| self.note_if_awaited(function));
        let (mut supplies, mut supplied) = (JoinSet::new(), BTreeSet::new());
        loop {
            let has_moved = !self.moved.lock().is_empty();
            tokio::select! {
                biased; // waiting calls first
                short = self.table.shortages() => {
                    for id in short.into_iter().filter(|id| supplied.insert(id.clone())) {
                        supplies.spawn(Arc::clone(self).supply(gateways.clone(), id));
                    }
                }
                Some(ended) = supplies.join_next() => {
                    if let Some(id) = workers::unless_panicked(ended) {
                        supplied.remove(&id);
                        // A call may have begun to wait just then.
                        self.function(&id).iter().for_each(|function| self.note_if_awaited(function));
                    }
                }
                () = tokio::time::sleep(TIDY_EVERY), if has_moved => self.tidy(&gateways).await,
            }
        }
    }

    fn function(&self, id: &FunctionId) -> Option<Arc<Function>> {
        self.table.view().function(id).cloned()
    }

    fn note_if_awaited(&self, function: &Function) {
        if function.awaits_place() {
            self.table.note_shortage(function);
        }
    }

    /// Gets places of a function while calls wait for one. Returns the function.
    async fn supply(self: Arc<Self>, gateways: Gateways, id: FunctionId) -> FunctionId {
        let Ok(_permit) = self.supplies.acquire().await else { return id };
        let served = async {
            while self.function(&id).is_some_and(|function| function.awaits_place()) {
                tokio::time::sleep(WATCH).await;
            }
        };
        let borrowing = join_all(gateways.others().map(|peer| self.borrow_from(&gateways, peer, &id)));
        tokio::select! {
            () = served => {}
            _ = borrowing => {}
            () = self.regain(&gateways, &id) => {}
            // Other functions have their turn.
            () = tokio::time::sleep(PATIENCE) => {}
        }
        id
    }

    /// Asks one gateway for places, one by one; never returns.
    async fn borrow_from(&self, gateways: &Gateways, peer: &Arc<str>, id: &FunctionId) {
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX);
        loop {
            let function = self.function(id);
            let Some((function, lacks)) = function.as_ref().and_then(|function| Some((function, function.shortage()?)))
            else {
                tokio::time::sleep(LOOK).await;
                continue;
            };
            let number = self.next_number.fetch_add(1, Ordering::Relaxed);
            let request = PermitsRequest::Borrow(BorrowRequest {
                gateways: list(gateways),
                number,
                function: id.clone(),
                of_function: lacks.of_function,
                of_pods: lacks.of_pods,
                pod: lacks.pod.map(str::to_owned),
                is_without: function.is_without(&lacks),
            });
            let (valid, void) = oneshot::channel();
            let asking = Asking { gateway: Arc::clone(peer), function: id.clone(), valid };
            self.asking.lock().insert(number, asking);
            let _asked = OnDrop(|| drop(self.asking.lock().remove(&number)));
            let reply = tokio::select! {
                reply = self.ask(peer, &request, PATIENCE) => reply,
                _ = void => continue,
            };
            if let Some(PermitsReply::Lent { pod }) = reply {
                // Locked until it has been counted: who asks for the place either finds it, or makes the answer void.
                if let Some(_valid) = self.asking.lock().get(&number) {
                    self.receive(gateways, peer, id, lacks.of_function, pod.as_deref());
                }
                backoff.reset();
            } else {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }

    fn receive(&self, gateways: &Gateways, from: &Arc<str>, id: &FunctionId, of_function: bool, pod: Option<&str>) {
        let Some(function) = self.function(id) else { return };
        let endpoint = pod.map(|pod| function.endpoints.iter().find(|endpoint| *endpoint.pod == *pod).map(|at| at.id));
        // A pod that is gone here.
        let Some(endpoint) = endpoint.map_or(Some(None), |found| found.map(Some)) else { return };
        self.moved.lock().insert(id.clone());
        let borrow = || function.borrow(&mut function.live.exchange.lock(), from, Which { of_function, endpoint });
        if self.table.while_shared_by(gateways, borrow).is_some() {
            function.wake_for_place();
        }
    }

    /// Gets back what was lent of a function; never returns.
    async fn regain(&self, gateways: &Gateways, id: &FunctionId) {
        loop {
            let has_lent = |function: &Arc<Function>| function.has_lent(&function.live.exchange.lock());
            let regained = match self.function(id).filter(has_lent) {
                Some(function) => self.regain_all(gateways, &[function], true).await,
                None => true,
            };
            tokio::time::sleep(if regained { WATCH } else { PAUSE }).await;
        }
    }

    /// Gets back what was lent of these functions and is not used. False: another gateway did not answer.
    async fn regain_all(&self, gateways: &Gateways, functions: &[Arc<Function>], waits: bool) -> bool {
        let lent: Vec<u64> = functions.iter().map(|function| function.live.exchange.lock().lent).collect();
        let ids: Vec<FunctionId> = functions.iter().map(|function| function.id.clone()).collect();
        let Some(used) = self.in_use(gateways, &ids, waits).await else { return false };
        for (id, lent) in ids.iter().zip(lent).filter(|(id, _)| !used.contains(id)) {
            // As it is now: pods may have come.
            let Some(function) = self.function(id) else { continue };
            let regain = || {
                let mut exchange = function.live.exchange.lock();
                if exchange.lent == lent {
                    function.regain(&mut exchange);
                }
            };
            self.table.while_shared_by(gateways, regain);
            function.wake_for_place();
        }
        true
    }

    /// Asks all other gateways for which of these functions they use places that belong to this one. `None`: one did not
    /// answer, or shares limits with others.
    async fn in_use(&self, gateways: &Gateways, ids: &[FunctionId], waits: bool) -> Option<BTreeSet<FunctionId>> {
        let timeout = if waits { PATIENCE } else { ANSWER_TIMEOUT };
        let answers = gateways.others().map(async |peer| {
            let unanswered = self.unanswered.lock().iter().filter(|(from, _)| from == peer).map(|(_, n)| *n).collect();
            let request = ReturnRequest { gateways: list(gateways), functions: ids.to_vec(), unanswered, waits };
            match self.ask(peer, &PermitsRequest::Return(request), timeout).await {
                Some(PermitsReply::Returned { used }) => Some(used),
                _ => None,
            }
        });
        let used: Option<Vec<_>> = join_all(answers).await.into_iter().collect();
        used.map(|used| used.into_iter().flatten().collect())
    }

    /// `None`: no answer.
    async fn ask(&self, peer: &Arc<str>, request: &PermitsRequest, timeout: Duration) -> Option<PermitsReply> {
        match self.peers.ask(peer, request.to_row().into(), timeout).await {
            Ok(reply) => {
                self.note_running(peer);
                PermitsReply::from_row(reply).ok()
            }
            // Of an earlier version, which limits its calls alone.
            Err(CallError::NotDone(NotDone::NoService)) => Some(PermitsReply::Returned { used: Vec::new() }),
            Err(error) => {
                tracing::debug!(%peer, %error, "failed to ask for places; will retry");
                let silence = match error {
                    CallError::NotDone(NotDone::NotRunning) => Silence::Stopped,
                    CallError::NotDone(NotDone::Unreachable(_) | NotDone::Deadline) => Silence::Since(clock::now()),
                    _ => return None,
                };
                self.silent.send_if_modified(|silent| {
                    let known = silent.get(peer).copied();
                    let is_news = known.is_none() || silence == Silence::Stopped && known != Some(silence);
                    is_news.then(|| silent.insert(Arc::clone(peer), silence));
                    is_news
                });
                None
            }
        }
    }

    fn note_running(&self, peer: &str) {
        self.silent.send_if_modified(|silent| silent.remove(peer).is_some());
    }

    /// Lets places return to where they belong if no call needs them.
    async fn tidy(&self, gateways: &Gateways) {
        let (moved, mut lent) = (std::mem::take(&mut *self.moved.lock()), Vec::new());
        for function in moved.iter().filter_map(|id| self.function(id)) {
            let mut exchange = function.live.exchange.lock();
            if !function.awaits_place() && !function.needs_borrowed(&exchange) {
                function.give_back(&mut exchange, None);
            }
            let has_lent = function.has_lent(&exchange);
            if has_lent || exchange.has_borrowed(None) {
                self.moved.lock().insert(function.id.clone());
            }
            drop(exchange);
            lent.extend(has_lent.then_some(function));
        }
        for functions in lent.chunks(FUNCTIONS_MAX) {
            self.regain_all(gateways, functions, false).await;
        }
    }

    async fn lend(&self, to: &Arc<str>, gateways: &Gateways, request: BorrowRequest) -> PermitsReply {
        let Some(function) = self.function(&request.function) else { return PermitsReply::Refused };
        let BorrowRequest { of_function, of_pods, is_without, .. } = request;
        let wanted = Shortage { of_function, of_pods, pod: request.pod.as_deref() };
        // Its own calls first, unless those of the other gateway could never begin.
        if function.awaits_place() && !is_without {
            return PermitsReply::Refused;
        }
        let key = (Arc::clone(to), request.number);
        self.unanswered.lock().insert(key.clone());
        let unanswered = OnDrop(|| {
            self.unanswered.lock().remove(&key);
        });
        self.end_turn(&function).await;
        let set_aside = || {
            let exchange = function.live.exchange.lock();
            function.set_aside(&exchange, &wanted, !is_without).map(|which| (which, exchange.regained))
        };
        let set_aside = || self.table.while_shared_by(gateways, set_aside).flatten();
        let mut place = set_aside();
        if place.is_none() && is_without && function.has_lent(&function.live.exchange.lock()) {
            // A third gateway has it.
            self.regain_all(gateways, std::slice::from_ref(&function), true).await;
            place = set_aside();
        }
        let Some((which, regained)) = place else { return PermitsReply::Refused };
        self.moved.lock().insert(function.id.clone());
        self.calls_ended(&function.id).await;
        let lend = || {
            let mut exchange = function.live.exchange.lock();
            exchange.lent += 1;
            // From here on, the place is on its way.
            drop(unanswered);
            exchange.regained == regained
        };
        if self.table.while_shared_by(gateways, lend) != Some(true) {
            return PermitsReply::Refused;
        }
        let endpoint = function.endpoints.iter().find(|endpoint| Some(endpoint.id) == which.endpoint);
        PermitsReply::Lent { pod: endpoint.map(|endpoint| endpoint.pod.to_string()) }
    }

    /// While calls wait here too, gateways take turns, since each change costs time in which no call uses the place.
    async fn end_turn(&self, function: &Function) {
        let received = function.live.exchange.lock().received.filter(|_| function.awaits_place());
        if let Some(received) = received {
            tokio::time::sleep_until(received + TURN).await;
        }
    }

    /// Waits until each call in flight has a place.
    async fn calls_ended(&self, id: &FunctionId) {
        while self.function(id).is_some_and(|function| function.is_over()) {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Gives places back to `to`, and waits until no call uses them.
    async fn give_back(&self, to: &str, id: &FunctionId) {
        let has_borrowed = |function: &Arc<Function>| function.live.exchange.lock().has_borrowed(Some(to));
        if let Some(function) = self.function(id).filter(has_borrowed) {
            self.end_turn(&function).await;
        }
        if let Some(function) = self.function(id) {
            function.give_back(&mut function.live.exchange.lock(), Some(to));
        }
        self.calls_ended(id).await;
    }

    async fn confirm(&self, to: &Arc<str>, request: ReturnRequest) -> PermitsReply {
        if request.waits {
            join_all(request.functions.iter().map(|id| self.give_back(to, id))).await;
        }
        self.asking.lock().retain(|number, asking| {
            asking.gateway != *to
                || !request.functions.contains(&asking.function)
                || request.unanswered.contains(number)
        });
        let is_used = |id: &FunctionId| {
            self.function(id)
                .is_some_and(|function| function.live.exchange.lock().has_borrowed(Some(to)) || function.is_over())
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
            // The other gateway may know better who runs.
            let theirs: BTreeSet<Arc<str>> = theirs.split(',').map(Arc::from).collect();
            let ours: BTreeSet<Arc<str>> = gateways.others().chain([&self.own]).cloned().collect();
            self.check(&gateways, theirs.symmetric_difference(&ours)).await;
            return Ok(PermitsReply::Refused);
        }
        Ok(match request {
            PermitsRequest::Borrow(request) => self.lend(&from, &gateways, request).await,
            PermitsRequest::Return(request) => self.confirm(&from, request).await,
        })
    }
}

impl PeerService for Lender {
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
