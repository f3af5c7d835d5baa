//! Concurrency limits across several gateways on a simulated network: packets are delayed and lost,
//! gateways are partitioned, killed, removed and added. The tables, slots and `concurrency_limit`
//! are the production code.
//!
//! Short random faults come first. Then a link, and finally a gateway, fail for longer than any
//! timeout of that code.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use slimfaas_gateway::concurrency_limit::{
    ConcurrencyLimiter, LOST_AFTER, PermitRpc, PermitTransport,
};
use slimfaas_model::address::{Address, BaseUrl};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::peer::Peer;
use slimfaas_model::spec::{ConcurrencyLimits, FunctionSpec};
use slimfaas_peer::{CallError, Lost, NotDone, PeerService};
use slimfaas_platform::clock::Tick;
use slimfaas_platform::drain;
use slimfaas_platform::workers::wait_or_pending;
use slimfaas_proxy::slot::{self, SlotUse};
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::{FunctionReport, Registry};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::node::runtime;
use crate::rng::SharedRng;

const GATEWAYS: usize = 3;
const FAULTS: usize = 8;
/// Callers per function and gateway.
const CALLERS: usize = 4;
/// Recovery time after the last fault, longer than any timeout for a lost packet.
const CALM: Duration = Duration::from_secs(15);
/// Time for the permits of idle functions to return to their owners.
const QUIET: Duration = Duration::from_secs(5);
/// Time in which a gateway must serve each function during a lasting fault.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum delay between two calls of a caller under heavy load, in milliseconds.
const HEAVY: u64 = 20;
/// The same under light load, which keeps long phases cheap.
const LIGHT: u64 = 2000;

struct Function {
    name: &'static str,
    limit: Option<u32>,
    limit_of_pod: Option<u32>,
    pods: usize,
    kind: SlotUse,
}

const FUNCTIONS: [Function; 4] = [
    Function {
        name: "one",
        limit: Some(1),
        limit_of_pod: None,
        pods: 1,
        kind: SlotUse::Synchronous,
    },
    Function {
        name: "five",
        limit: Some(5),
        limit_of_pod: None,
        pods: 2,
        kind: SlotUse::Synchronous,
    },
    Function {
        name: "pods",
        limit: None,
        limit_of_pod: Some(2),
        pods: 2,
        kind: SlotUse::Asynchronous,
    },
    Function {
        name: "both",
        limit: Some(3),
        limit_of_pod: Some(1),
        pods: 4,
        kind: SlotUse::Synchronous,
    },
];

impl Function {
    fn id(&self) -> FunctionId {
        FunctionId::new("default", self.name)
    }

    fn report(&self) -> FunctionReport {
        let pod = |number: usize| Pod {
            name: format!("{}-{number}", self.name).into(),
            url: Some(BaseUrl::http(Address::Host("pod".into(), 80))),
            direct_url: None,
            state: PodState::Ready,
            message: None,
        };
        let concurrency = ConcurrencyLimits {
            per_function: self.limit,
            per_pod: self.limit_of_pod,
            includes_synchronous: self.kind == SlotUse::Synchronous,
        };
        FunctionReport {
            id: self.id(),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::new(FunctionSpec {
                concurrency,
                ..FunctionSpec::default()
            }),
            problems: Arc::default(),
            image: None,
            replicas_requested: 1,
            autoscaler: None,
            pods: (0..self.pods).map(pod).collect(),
        }
    }
}

struct World {
    rng: SharedRng,
    services: Mutex<BTreeMap<Arc<str>, Arc<dyn PeerService>>>,
    /// Gateways that are partitioned from all others.
    cut: Mutex<BTreeSet<Arc<str>>>,
    /// Links that drop all packets, as sender and receiver.
    cut_links: Mutex<Vec<(Arc<str>, Arc<str>)>>,
    /// The gateway whose tasks do not run.
    paused: watch::Sender<Option<usize>>,
    /// [`HEAVY`] or [`LIGHT`].
    load: AtomicU64,
    /// Gateways and functions with a call in the current [`WINDOW`].
    progress: Mutex<BTreeSet<(usize, &'static str)>>,
    /// Packet loss in percent.
    lost: AtomicU64,
    /// Calls in flight to a function or pod, and the most so far.
    calls: Mutex<BTreeMap<String, (u32, u32)>>,
    excesses: Mutex<Vec<String>>,
    served: [AtomicU64; GATEWAYS],
}

fn lock<T: ?Sized>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().expect("one thread, which does not panic here")
}

impl World {
    /// Sleeps for a random time of up to `millis` milliseconds.
    async fn pass(&self, millis: u64) {
        tokio::time::sleep(Duration::from_micros(self.rng.within(1..=millis * 1000))).await;
    }

    /// Waits for one packet's latency; returns `false` if the packet is lost.
    async fn carry(&self, from: &str, to: &str) -> bool {
        self.pass(if self.rng.chance(0.02) { 300 } else { 1 }).await;
        let is_cut = lock(&self.cut)
            .iter()
            .any(|cut| (**cut == *from) != (**cut == *to));
        let is_cut = is_cut
            || lock(&self.cut_links)
                .iter()
                .any(|link| (&*link.0, &*link.1) == (from, to));
        !is_cut && self.rng.within(0..=99) >= self.lost.load(Ordering::Relaxed)
    }

    /// Runs `task`, but does not poll it while `gateway` is paused.
    async fn unless_paused<T>(&self, gateway: usize, task: impl Future<Output = T>) -> T {
        let (mut task, mut paused) = (Box::pin(task), self.paused.subscribe());
        loop {
            wait_or_pending(&mut paused, |paused| *paused != Some(gateway)).await;
            tokio::select! {
                biased; // a pause takes effect at once
                () = wait_or_pending(&mut paused, |paused| *paused == Some(gateway)) => {}
                output = &mut task => return output,
            }
        }
    }

    /// Checks that each of `gateways` serves each function within the next [`WINDOW`].
    async fn check_progress(&self, gateways: &[usize]) -> Result<()> {
        lock(&self.progress).clear();
        tokio::time::sleep(WINDOW).await;
        let all = gateways
            .iter()
            .flat_map(|gateway| FUNCTIONS.map(|function| (*gateway, function.name)));
        let starved: Vec<_> = all
            .filter(|pair| !lock(&self.progress).contains(pair))
            .collect();
        ensure!(
            starved.is_empty(),
            "gateways and functions without a call for {WINDOW:?}: {starved:?}"
        );
        Ok(())
    }

    fn begin(self: &Arc<Self>, of: &str, limit: Option<u32>) -> InFlight {
        let mut calls = lock(&self.calls);
        let (now, most) = calls.entry(of.to_owned()).or_default();
        *now += 1;
        *most = (*most).max(*now);
        if limit.is_some_and(|limit| *now > limit) {
            lock(&self.excesses).push(format!("{now} calls of {of}, whose limit is {limit:?}"));
        }
        InFlight(Arc::clone(self), of.to_owned())
    }

    fn most(&self, of: &str) -> Option<u32> {
        lock(&self.calls).get(of).map(|(_, most)| *most)
    }
}

struct InFlight(Arc<World>, String);

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some((now, _)) = lock(&self.0.calls).get_mut(&self.1) {
            *now -= 1;
        }
    }
}

struct Port(Arc<World>, Arc<str>);

impl PermitTransport for Port {
    fn call<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> PermitRpc<'a> {
        let Self(world, own) = self;
        Box::pin(async move {
            let asked = async {
                if !world.carry(own, gateway).await {
                    return std::future::pending().await;
                }
                let service = lock(&world.services).get(gateway).cloned();
                let Some(service) = service else {
                    return Err(CallError::NotDone(NotDone::NotRunning));
                };
                let answer = service
                    .serve(Arc::clone(own), request)
                    .await
                    .map_err(CallError::Failed);
                if world.carry(gateway, own).await {
                    answer
                } else {
                    std::future::pending().await
                }
            };
            tokio::time::timeout(timeout, asked)
                .await
                .unwrap_or(Err(CallError::Unknown(Lost::Deadline)))
        })
    }
}

/// A running gateway with its callers. Dropping it kills them, and their calls end.
struct Gateway {
    world: Arc<World>,
    name: Arc<str>,
    registry: Arc<Registry>,
    _limiter: JoinSet<()>,
    callers: JoinSet<()>,
    _drain: drain::Trigger,
}

fn name(gateway: usize) -> Arc<str> {
    format!("slimfaas-{gateway}").into()
}

impl Gateway {
    fn start(world: &Arc<World>, number: usize, membership: &watch::Sender<Arc<[Peer]>>) -> Self {
        let (name, registry) = (name(number), Registry::new("default"));
        FUNCTIONS
            .iter()
            .for_each(|function| registry.put(function.report()));
        let concurrency_limit = ConcurrencyLimiter::new(
            Arc::clone(&registry),
            &name,
            Port(Arc::clone(world), Arc::clone(&name)),
        );
        lock(&world.services).insert(Arc::clone(&name), concurrency_limit.service());
        let (drain, watch) = drain::channel();
        let (mut limiter, mut callers) = (JoinSet::new(), JoinSet::new());
        let (membership, host) = (membership.subscribe(), Arc::clone(world));
        limiter.spawn(async move {
            let listed = watch::Sender::new(true);
            host.unless_paused(
                number,
                concurrency_limit.run(membership, listed.subscribe(), watch),
            )
            .await;
        });
        for function in FUNCTIONS.iter().cycle().take(CALLERS * FUNCTIONS.len()) {
            callers.spawn(call(
                Arc::clone(world),
                Arc::clone(&registry),
                function,
                number,
            ));
        }
        Self {
            world: Arc::clone(world),
            name,
            registry,
            _limiter: limiter,
            callers,
            _drain: drain,
        }
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        lock(&self.world.services).remove(&self.name);
    }
}

/// Calls one function again and again.
async fn call(world: Arc<World>, registry: Arc<Registry>, function: &Function, gateway: usize) {
    loop {
        world.pass(world.load.load(Ordering::Relaxed)).await;
        let found = registry
            .view()
            .function(&function.id())
            .cloned()
            .expect("it is never removed");
        let slot = slot::acquire(
            &registry,
            &found,
            function.kind,
            Tick::NEVER,
            u32::MAX,
            CALM * 10,
        );
        let slot = world.unless_paused(gateway, slot).await;
        let slot = slot
            .ok()
            .flatten()
            .expect("a permit within the time of the simulation");
        // Declared after the slot, so dropped before it.
        let _in_flight = (
            world.begin(function.name, function.limit),
            world.begin(&slot.endpoint.pod, function.limit_of_pod),
        );
        world.pass(10).await;
        lock(&world.progress).insert((gateway, function.name));
        world.served[gateway].fetch_add(1, Ordering::Relaxed);
    }
}

fn members(gateways: impl IntoIterator<Item = usize>) -> Arc<[Peer]> {
    let peer = |number| Peer {
        name: name(number),
        address: ([127, 0, 0, 1], 1).into(),
        ready: true,
    };
    gateways.into_iter().map(peer).collect()
}

/// Injects faults into three gateways under load, then checks that the limits held, are reached,
/// and starve no gateway.
pub fn run(seed: u64) -> Result<()> {
    let rng = SharedRng::new(seed);
    runtime(&rng).block_on(simulate(rng))
}

async fn simulate(rng: SharedRng) -> Result<()> {
    let world = Arc::new(World {
        rng,
        services: Mutex::default(),
        cut: Mutex::default(),
        cut_links: Mutex::default(),
        paused: watch::Sender::default(),
        load: AtomicU64::new(HEAVY),
        progress: Mutex::default(),
        lost: AtomicU64::new(0),
        calls: Mutex::default(),
        excesses: Mutex::default(),
        served: Default::default(),
    });
    let memberships: Vec<_> = (0..GATEWAYS)
        .map(|_| watch::Sender::new(members(0..GATEWAYS)))
        .collect();
    let start = |number: usize| Some(Gateway::start(&world, number, &memberships[number]));
    let mut gateways: Vec<_> = (0..GATEWAYS).map(start).collect();
    for _ in 0..FAULTS {
        world.pass(500).await;
        let victim = usize::try_from(world.rng.within(0..=GATEWAYS as u64 - 1))?;
        match world.rng.within(0..=3) {
            0 => world
                .lost
                .store(world.rng.within(0..=20), Ordering::Relaxed),
            1 => drop(lock(&world.cut).insert(name(victim))),
            2 => {
                gateways[victim] = None;
                world.pass(50).await;
                gateways[victim] = start(victim);
            }
            // Removed and added. The others learn of it one by one.
            _ => {
                gateways[victim] = None;
                for others in [
                    members((0..GATEWAYS).filter(|number| *number != victim)),
                    members(0..GATEWAYS),
                ] {
                    for membership in &memberships {
                        world.pass(30).await;
                        membership.send_replace(Arc::clone(&others));
                    }
                    world.pass(300).await;
                }
                gateways[victim] = start(victim);
            }
        }
    }
    world.lost.store(0, Ordering::Relaxed);
    lock(&world.cut).clear();
    world.load.store(LIGHT, Ordering::Relaxed);
    tokio::time::sleep(CALM).await;
    let restart = |number: usize| {
        gateways[number] = None;
        gateways[number] = start(number);
    };
    let survived = lasting_faults(&world, restart).await;
    survived.map_err(|error| anyhow!("{error:#}\n{}", describe(&gateways)))?;
    check_recovery(&world, gateways).await
}

/// Cuts a link for two minutes, and then isolates or pauses a gateway. Another one restarts during
/// each fault.
async fn lasting_faults(world: &World, mut restart: impl FnMut(usize)) -> Result<()> {
    let first = usize::try_from(world.rng.within(0..=GATEWAYS as u64 - 1))?;
    let all @ [one, other, third] = [0, 1, 2].map(|step| (first + step) % GATEWAYS);
    let (forth, back) = ((name(one), name(other)), (name(other), name(one)));
    let links = match world.rng.within(0..=2) {
        0 => vec![forth],
        1 => vec![back],
        _ => vec![forth, back],
    };
    lock(&world.cut_links).clone_from(&links);
    for window in 0..12 {
        if window == 8 {
            restart(usize::try_from(world.rng.within(0..=GATEWAYS as u64 - 1))?);
        }
        world
            .load
            .store(if window == 7 { HEAVY } else { LIGHT }, Ordering::Relaxed);
        world
            .check_progress(&all)
            .await
            .with_context(|| format!("window {window} without {links:?}"))?;
    }
    lock(&world.cut_links).clear();
    tokio::time::sleep(QUIET).await;

    lock(&world.cut).insert(name(one));
    world
        .paused
        .send_replace(world.rng.chance(0.5).then_some(one));
    // The restarted gateway must not start the wait again.
    tokio::time::sleep(LOST_AFTER - QUIET).await;
    restart(other);
    tokio::time::sleep(2 * QUIET).await;
    world
        .check_progress(&[other, third])
        .await
        .with_context(|| format!("without gateway {one}"))?;
    // The peers are using all permits when the gateway returns.
    world.load.store(HEAVY, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(LIGHT)).await;
    lock(&world.cut).clear();
    world.paused.send_replace(None);
    tokio::time::sleep(QUIET).await;
    Ok(())
}

/// Checks that the limits have held and were reached, that all gateways serve, and that idle
/// permits return.
async fn check_recovery(world: &World, mut gateways: Vec<Option<Gateway>>) -> Result<()> {
    let served = || {
        world
            .served
            .each_ref()
            .map(|served| served.load(Ordering::Relaxed))
    };
    let before = served();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let served: Vec<u64> = served()
        .iter()
        .zip(before)
        .map(|(now, before)| now - before)
        .collect();
    let excesses = std::mem::take(&mut *lock(&world.excesses));
    ensure!(excesses.is_empty(), "{excesses:?}");
    ensure!(
        served.iter().all(|served| *served > 50),
        "served in a second: {served:?}\n{}",
        describe(&gateways)
    );
    for function in &FUNCTIONS {
        let most = function.limit.map(|_| world.most(function.name));
        ensure!(
            most.is_none_or(|most| most == function.limit),
            "at most {most:?} calls of {}",
            function.name
        );
        let at_pods = (0..function.pods)
            .map(|pod| world.most(&format!("{}-{pod}", function.name)))
            .max()
            .flatten();
        ensure!(
            function
                .limit_of_pod
                .is_none_or(|limit| at_pods == Some(limit)),
            "{at_pods:?} at a pod"
        );
    }
    gateways
        .iter_mut()
        .flatten()
        .for_each(|gateway| gateway.callers.abort_all());
    tokio::time::sleep(QUIET).await;
    let is_settled = |gateway: &Gateway| {
        gateway.registry.view().iter().all(|function| {
            let ledger = function.limits().lock();
            !ledger.has_borrowed() && !ledger.has_transferred()
        })
    };
    ensure!(
        gateways.iter().flatten().all(is_settled),
        "permits were not returned:\n{}",
        describe(&gateways)
    );
    Ok(())
}

fn describe(gateways: &[Option<Gateway>]) -> String {
    let mut text = String::new();
    for gateway in gateways.iter().flatten() {
        let _written = writeln!(text, "{}: {:?}", gateway.name, gateway.registry.gateways());
        for function in gateway.registry.view().functions() {
            let live = &function.live;
            let pods: Vec<_> = function
                .endpoints
                .iter()
                .map(|at| (&at.permits, at.in_flight()))
                .collect();
            let (permits, in_flight) = (&live.permits, live.calls.in_flight.get());
            let _written = writeln!(text, "  {}: {permits:?} {in_flight}, {pods:?}", function.id);
        }
    }
    text
}
