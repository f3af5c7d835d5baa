//! Concurrency limits across several gateways on a simulated network: packets are delayed and lost,
//! gateways are partitioned, killed, removed and added. The registries, slots and
//! `concurrency_limit` are the production code.
//!
//! Short random faults come first. Then a link, and finally a gateway, fail for longer than any
//! timeout of that code.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_coordination::concurrency_limit::{
    ConcurrencyLimiter, LOST_AFTER, PermitRpc, PermitTransport,
};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::net::peer::Peer;
use slimfaas_model::spec::{ConcurrencyLimits, FunctionSpec};
use slimfaas_peer::{CallError, Lost, NotDone, PeerService};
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
const RECOVERY_TIME: Duration = Duration::from_secs(15);
/// Time for the permits of idle functions to return to their owners.
const QUIET: Duration = Duration::from_secs(5);
/// Time in which a gateway must serve each function during a lasting fault.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum delay between two calls of a caller under heavy load, in milliseconds.
const HEAVY: u64 = 20;
/// The same under light load, which keeps long phases cheap.
const LIGHT: u64 = 2000;
/// Number of windows for which a link is cut, and those with heavy load and with a restart.
const CUT_WINDOWS: usize = 12;
const HEAVY_WINDOW: usize = 7;
const RESTART_WINDOW: usize = 8;
/// A recovered gateway serves more than this many calls per second.
const RECOVERED_RATE: u64 = 50;

/// Number of long calls of each function.
const LONG_CALLS: usize = 20;
const CALL_DURATION_MAX_MS: u64 = 10;
/// Maximum downtime of a gateway in a short restart.
const RESTART_DELAY_MAX_MS: u64 = 50;
const LOSS_PERCENT_MAX: u64 = 20;

struct Function {
    name: &'static str,
    limit: Option<u32>,
    limit_per_pod: Option<u32>,
    pods: usize,
    kind: SlotUse,
}

const FUNCTIONS: [Function; 4] = [
    Function {
        name: "one",
        limit: Some(1),
        limit_per_pod: None,
        pods: 1,
        kind: SlotUse::Synchronous,
    },
    Function {
        name: "five",
        limit: Some(5),
        limit_per_pod: None,
        pods: 2,
        kind: SlotUse::Synchronous,
    },
    Function {
        name: "pods",
        limit: None,
        limit_per_pod: Some(2),
        pods: 2,
        kind: SlotUse::Asynchronous,
    },
    Function {
        name: "both",
        limit: Some(3),
        limit_per_pod: Some(1),
        pods: 4,
        kind: SlotUse::Synchronous,
    },
];

impl Function {
    fn id(&self) -> FunctionId {
        FunctionId::new("default", self.name)
    }

    fn slots(&self) -> usize {
        let of_pods = self.limit_per_pod.map(|limit| limit as usize * self.pods);
        let of_function = self.limit.map(|limit| limit as usize);
        of_function.or(of_pods).expect("each function has a limit")
    }

    fn pod(&self, number: usize) -> Pod {
        Pod {
            name: format!("{}-{number}", self.name).into(),
            url: Some(BaseUrl::http(Address::Host("pod".into(), 80))),
            direct_url: None,
            instance: Default::default(),
            state: PodState::Ready,
            message: None,
        }
    }

    fn report(&self) -> FunctionReport {
        let concurrency = ConcurrencyLimits {
            per_function: self.limit,
            per_pod: self.limit_per_pod,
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
            workload: Default::default(),
            pods: (0..self.pods).map(|number| self.pod(number)).collect(),
        }
    }
}

struct World {
    rng: SharedRng,
    services: Mutex<BTreeMap<Arc<str>, Arc<dyn PeerService>>>,
    /// Gateways that are partitioned from all others.
    isolated: Mutex<BTreeSet<Arc<str>>>,
    /// Links that drop all packets, as sender and receiver.
    cut_links: Mutex<Vec<(Arc<str>, Arc<str>)>>,
    /// The gateway whose tasks do not run.
    paused: watch::Sender<Option<usize>>,
    /// [`HEAVY`] or [`LIGHT`].
    max_call_gap_ms: AtomicU64,
    /// Gateways and functions with a call in the current [`WINDOW`].
    progress: Mutex<BTreeSet<(usize, &'static str)>>,
    /// Packet loss in percent.
    loss_percent: AtomicU64,
    /// Concurrency by the name of a function or pod.
    calls: Mutex<BTreeMap<String, Concurrency>>,
    excesses: Mutex<Vec<String>>,
    served: [AtomicU64; GATEWAYS],
}

#[derive(Default)]
struct Concurrency {
    current: u32,
    peak: u32,
}

impl World {
    fn new(rng: SharedRng) -> Self {
        Self {
            rng,
            services: Mutex::default(),
            isolated: Mutex::default(),
            cut_links: Mutex::default(),
            paused: watch::Sender::default(),
            max_call_gap_ms: AtomicU64::new(HEAVY),
            progress: Mutex::default(),
            loss_percent: AtomicU64::new(0),
            calls: Mutex::default(),
            excesses: Mutex::default(),
            served: Default::default(),
        }
    }

    fn random_gateway(&self) -> usize {
        self.rng.within(0..=GATEWAYS as u64 - 1) as usize
    }

    fn set_load(&self, load: u64) {
        self.max_call_gap_ms.store(load, Ordering::Relaxed);
    }

    fn served(&self) -> [u64; GATEWAYS] {
        self.served
            .each_ref()
            .map(|count| count.load(Ordering::Relaxed))
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        let isolated = self.isolated.lock();
        if from != to && (isolated.contains(from) || isolated.contains(to)) {
            return true;
        }
        let links = self.cut_links.lock();
        links
            .iter()
            .any(|(sender, receiver)| **sender == *from && **receiver == *to)
    }

    /// Sleeps for a random time of up to `millis` milliseconds.
    async fn sleep_up_to(&self, millis: u64) {
        tokio::time::sleep(Duration::from_micros(self.rng.within(1..=millis * 1000))).await;
    }

    /// Waits for one packet's latency; returns `false` if the packet is lost.
    async fn carry(&self, from: &str, to: &str) -> bool {
        let max_latency_ms = if self.rng.chance(0.02) { 300 } else { 1 };
        self.sleep_up_to(max_latency_ms).await;
        !self.is_cut(from, to)
            && self.rng.within(0..=99) >= self.loss_percent.load(Ordering::Relaxed)
    }

    /// Runs `task`, but does not poll it while `gateway` is paused.
    async fn unless_paused<T>(&self, gateway: usize, task: impl Future<Output = T>) -> T {
        let mut task = Box::pin(task);
        let mut paused = self.paused.subscribe();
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
        self.progress.lock().clear();
        tokio::time::sleep(WINDOW).await;

        let all = gateways
            .iter()
            .flat_map(|gateway| FUNCTIONS.map(|function| (*gateway, function.name)));
        let starved: Vec<_> = all
            .filter(|pair| !self.progress.lock().contains(pair))
            .collect();
        ensure!(
            starved.is_empty(),
            "gateways and functions without a call for {WINDOW:?}: {starved:?}"
        );
        Ok(())
    }

    /// Counts a call to a function or pod, and records it if it exceeds the limit.
    fn track_in_flight(self: &Arc<Self>, target: &str, limit: Option<u32>) -> InFlight {
        let mut calls = self.calls.lock();
        let Concurrency { current, peak } = calls.entry(target.to_owned()).or_default();
        *current += 1;
        *peak = (*peak).max(*current);

        if limit.is_some_and(|limit| *current > limit) {
            let excess = format!("{current} calls of {target}, whose limit is {limit:?}");
            self.excesses.lock().push(excess);
        }
        InFlight {
            world: Arc::clone(self),
            target: target.to_owned(),
        }
    }

    fn peak(&self, target: &str) -> Option<u32> {
        self.calls.lock().get(target).map(|calls| calls.peak)
    }

    fn check_limits_reached(&self, function: &Function) -> Result<()> {
        if function.limit.is_some() {
            let peak = self.peak(function.name);
            ensure!(
                peak == function.limit,
                "at most {peak:?} calls of {}",
                function.name
            );
        }

        if function.limit_per_pod.is_some() {
            let peak = (0..function.pods)
                .filter_map(|number| self.peak(&function.pod(number).name))
                .max();
            ensure!(peak == function.limit_per_pod, "{peak:?} at a pod");
        }
        Ok(())
    }
}

struct InFlight {
    world: Arc<World>,
    target: String,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(calls) = self.world.calls.lock().get_mut(&self.target) {
            calls.current -= 1;
        }
    }
}

/// The transport of the gateway `name`.
struct Port {
    world: Arc<World>,
    name: Arc<str>,
}

impl Port {
    /// Never completes if the request or the response is lost.
    async fn exchange(&self, gateway: &str, request: Bytes) -> Result<Bytes, CallError> {
        if !self.world.carry(&self.name, gateway).await {
            return std::future::pending().await;
        }

        let service = self.world.services.lock().get(gateway).cloned();
        let Some(service) = service else {
            return Err(CallError::NotDone(NotDone::NotRunning));
        };
        let response = service.serve(Arc::clone(&self.name), request).await;

        if !self.world.carry(gateway, &self.name).await {
            return std::future::pending().await;
        }
        response.map_err(CallError::Failed)
    }
}

impl PermitTransport for Port {
    fn call<'a>(&'a self, gateway: &'a str, request: Bytes, timeout: Duration) -> PermitRpc<'a> {
        Box::pin(async move {
            tokio::time::timeout(timeout, self.exchange(gateway, request))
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
    /// Starts gateway `number` with its concurrency limiter and its callers.
    fn start(world: &Arc<World>, number: usize, membership: &watch::Sender<Arc<[Peer]>>) -> Self {
        let name = name(number);
        let registry = Registry::new("default");
        for function in &FUNCTIONS {
            registry.put(function.report());
        }

        let port = Port {
            world: Arc::clone(world),
            name: Arc::clone(&name),
        };
        let limiter = ConcurrencyLimiter::new(Arc::clone(&registry), &name, port);
        world
            .services
            .lock()
            .insert(Arc::clone(&name), limiter.service());

        let (drain, draining) = drain::channel();
        let peers = membership.subscribe();
        let task_world = Arc::clone(world);
        // The `JoinSet` aborts the limiter when the gateway is dropped.
        let mut limiter_task = JoinSet::new();
        limiter_task.spawn(async move {
            let membership_known = watch::Sender::new(true);
            let run_limiter = limiter.run(peers, membership_known.subscribe(), draining);
            task_world.unless_paused(number, run_limiter).await;
        });

        Self {
            callers: spawn_callers(world, &registry, number),
            world: Arc::clone(world),
            name,
            registry,
            _limiter: limiter_task,
            _drain: drain,
        }
    }

    /// Whether all permits are back with their owners.
    fn is_settled(&self) -> bool {
        self.registry.view().iter().all(|function| {
            let ledger = function.limits().lock();
            !ledger.has_borrowed() && !ledger.has_transferred()
        })
    }
}

fn spawn_callers(world: &Arc<World>, registry: &Arc<Registry>, gateway: usize) -> JoinSet<()> {
    let mut callers = JoinSet::new();
    for function in FUNCTIONS.iter().cycle().take(CALLERS * FUNCTIONS.len()) {
        let caller = run_caller(Arc::clone(world), Arc::clone(registry), function, gateway);
        callers.spawn(caller);
    }
    callers
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.world.services.lock().remove(&self.name);
    }
}

/// Calls one function through `gateway` in a loop, with a random pause before each call.
async fn run_caller(
    world: Arc<World>,
    registry: Arc<Registry>,
    function: &Function,
    gateway: usize,
) {
    loop {
        let max_gap_ms = world.max_call_gap_ms.load(Ordering::Relaxed);
        world.sleep_up_to(max_gap_ms).await;

        let _call = start_call(&world, &registry, function, gateway).await;
        world.sleep_up_to(CALL_DURATION_MAX_MS).await;
        world.progress.lock().insert((gateway, function.name));
        world.served[gateway].fetch_add(1, Ordering::Relaxed);
    }
}

/// A call in flight. The counts are dropped first, so the call ends before its permit is released.
struct RunningCall {
    _counts: [InFlight; 2],
    _slot: slot::Slot,
}

async fn start_call(
    world: &Arc<World>,
    registry: &Arc<Registry>,
    function: &Function,
    gateway: usize,
) -> RunningCall {
    let entry = registry
        .view()
        .function(&function.id())
        .cloned()
        .expect("it is never removed");
    // Neither bound is reached unless the limiter starves this caller.
    let waiting_max = u32::MAX;
    let timeout = RECOVERY_TIME * 10;
    let acquire_slot = slot::acquire(
        registry,
        &entry,
        function.kind,
        slot::CallAttempt::First,
        waiting_max,
        timeout,
    );
    let Ok(Some(slot)) = world.unless_paused(gateway, acquire_slot).await else {
        panic!("no permit within the time of the simulation");
    };

    RunningCall {
        _counts: [
            world.track_in_flight(function.name, function.limit),
            world.track_in_flight(&slot.endpoint.pod, function.limit_per_pod),
        ],
        _slot: slot,
    }
}

/// Checks that a waiting call gets a free slot, although no other call ends meanwhile.
async fn check_long_calls(fleet: &Fleet, function: &'static Function) -> Result<()> {
    let world = &fleet.world;
    let mut waiting = JoinSet::new();
    let mut running = Vec::new();

    for _ in 0..LONG_CALLS {
        let callers = world.rng.within(1..=3) as usize;
        while waiting.len() < callers {
            let number = world.random_gateway();
            let gateway = fleet.gateways[number].as_ref().expect("all gateways run");
            let registry = Arc::clone(&gateway.registry);
            let world = Arc::clone(world);
            waiting.spawn(async move { start_call(&world, &registry, function, number).await });
        }

        if running.len() == function.slots() {
            world.sleep_up_to(200).await;
            running.swap_remove(world.rng.within(0..=running.len() as u64 - 1) as usize);
        }

        let Ok(Some(call)) = tokio::time::timeout(QUIET, waiting.join_next()).await else {
            let gateways = describe(&fleet.gateways);
            bail!("a slot of {} stays idle:\n{gateways}", function.name);
        };
        running.push(call?);
    }

    let excesses = world.excesses.lock().clone();
    ensure!(excesses.is_empty(), "{excesses:?}");
    Ok(())
}

fn members(gateways: impl IntoIterator<Item = usize>) -> Arc<[Peer]> {
    gateways
        .into_iter()
        .map(|number| Peer {
            name: name(number),
            address: ([127, 0, 0, 1], 1).into(),
            ready: true,
        })
        .collect()
}

/// Injects faults into three gateways under load, then checks that the limits held, are reached,
/// and starve no gateway.
pub fn run(seed: u64) -> Result<()> {
    let rng = SharedRng::new(seed);
    runtime(&rng).block_on(simulate(rng))
}

async fn simulate(rng: SharedRng) -> Result<()> {
    let world = Arc::new(World::new(rng));
    let mut fleet = Fleet::start(&world);
    for _ in 0..FAULTS {
        world.sleep_up_to(500).await;
        short_fault(&world, &mut fleet).await;
    }

    world.loss_percent.store(0, Ordering::Relaxed);
    world.isolated.lock().clear();
    world.set_load(LIGHT);
    tokio::time::sleep(RECOVERY_TIME).await;

    lasting_faults(&world, &mut fleet)
        .await
        .map_err(|error| anyhow!("{error:#}\n{}", describe(&fleet.gateways)))?;
    check_recovery(&world, &fleet.gateways).await?;
    check_permits_return(&mut fleet.gateways).await
}

/// Checks that calls of any length leave no permit idle, on three gateways without faults.
pub fn run_long_calls(seed: u64) -> Result<()> {
    let rng = SharedRng::new(seed);
    runtime(&rng).block_on(simulate_long_calls(rng))
}

async fn simulate_long_calls(rng: SharedRng) -> Result<()> {
    let mut fleet = Fleet::start(&Arc::new(World::new(rng)));
    check_permits_return(&mut fleet.gateways).await?;

    for function in &FUNCTIONS {
        check_long_calls(&fleet, function).await?;
    }
    check_permits_return(&mut fleet.gateways).await
}

/// All gateways by number, each with its view of the membership.
struct Fleet {
    world: Arc<World>,
    gateways: [Option<Gateway>; GATEWAYS],
    memberships: [watch::Sender<Arc<[Peer]>>; GATEWAYS],
}

impl Fleet {
    fn start(world: &Arc<World>) -> Self {
        let mut fleet = Self {
            world: Arc::clone(world),
            gateways: Default::default(),
            memberships: std::array::from_fn(|_| watch::Sender::new(members(0..GATEWAYS))),
        };
        for number in 0..GATEWAYS {
            fleet.restart(number);
        }
        fleet
    }

    fn kill(&mut self, number: usize) {
        self.gateways[number] = None;
    }

    fn restart(&mut self, number: usize) {
        self.kill(number);
        let gateway = Gateway::start(&self.world, number, &self.memberships[number]);
        self.gateways[number] = Some(gateway);
    }

    /// Tells the gateways of a new membership, one by one.
    async fn announce(&self, peers: Arc<[Peer]>) {
        for membership in &self.memberships {
            self.world.sleep_up_to(30).await;
            membership.send_replace(Arc::clone(&peers));
        }
        self.world.sleep_up_to(300).await;
    }
}

#[derive(Clone, Copy)]
enum ShortFault {
    PacketLoss,
    Isolation,
    Restart,
    RemovalAndReturn,
}

const SHORT_FAULTS: [ShortFault; 4] = [
    ShortFault::PacketLoss,
    ShortFault::Isolation,
    ShortFault::Restart,
    ShortFault::RemovalAndReturn,
];

/// Injects a random one of [`SHORT_FAULTS`].
async fn short_fault(world: &World, fleet: &mut Fleet) {
    let victim = world.random_gateway();
    match world.rng.one_of(&SHORT_FAULTS).expect("there are faults") {
        ShortFault::PacketLoss => {
            let percent = world.rng.within(0..=LOSS_PERCENT_MAX);
            world.loss_percent.store(percent, Ordering::Relaxed);
        }
        ShortFault::Isolation => {
            world.isolated.lock().insert(name(victim));
        }
        ShortFault::Restart => {
            fleet.kill(victim);
            world.sleep_up_to(RESTART_DELAY_MAX_MS).await;
            fleet.restart(victim);
        }
        ShortFault::RemovalAndReturn => {
            fleet.kill(victim);
            let others = (0..GATEWAYS).filter(|number| *number != victim);
            fleet.announce(members(others)).await;

            fleet.announce(members(0..GATEWAYS)).await;
            fleet.restart(victim);
        }
    }
}

async fn lasting_faults(world: &World, fleet: &mut Fleet) -> Result<()> {
    let first = world.random_gateway();
    let order = [0, 1, 2].map(|step| (first + step) % GATEWAYS);
    cut_link(world, fleet, order).await?;
    lose_gateway(world, fleet, order).await
}

/// Cuts the link between the first two gateways for two minutes, during which any one restarts.
async fn cut_link(world: &World, fleet: &mut Fleet, order: [usize; GATEWAYS]) -> Result<()> {
    let [one, other, _] = order;
    let forth = (name(one), name(other));
    let back = (name(other), name(one));
    let links = match world.rng.within(0..=2) {
        0 => vec![forth],
        1 => vec![back],
        _ => vec![forth, back],
    };
    world.cut_links.lock().clone_from(&links);

    for window in 0..CUT_WINDOWS {
        if window == RESTART_WINDOW {
            fleet.restart(world.random_gateway());
        }
        world.set_load(if window == HEAVY_WINDOW { HEAVY } else { LIGHT });
        world
            .check_progress(&order)
            .await
            .with_context(|| format!("window {window} without {links:?}"))?;
    }

    world.cut_links.lock().clear();
    tokio::time::sleep(QUIET).await;
    Ok(())
}

/// Isolates or pauses the first gateway until its peers give it up. The second restarts meanwhile.
async fn lose_gateway(world: &World, fleet: &mut Fleet, order: [usize; GATEWAYS]) -> Result<()> {
    let [lost, restarted, third] = order;
    world.isolated.lock().insert(name(lost));
    let is_paused = world.rng.chance(0.5);
    world.paused.send_replace(is_paused.then_some(lost));

    // The restarted gateway must not start the wait again.
    tokio::time::sleep(LOST_AFTER - QUIET).await;
    fleet.restart(restarted);
    tokio::time::sleep(2 * QUIET).await;
    world
        .check_progress(&[restarted, third])
        .await
        .with_context(|| format!("without gateway {lost}"))?;

    // The peers are using all permits when the gateway returns.
    world.set_load(HEAVY);
    tokio::time::sleep(Duration::from_millis(LIGHT)).await;
    world.isolated.lock().clear();
    world.paused.send_replace(None);
    tokio::time::sleep(QUIET).await;
    Ok(())
}

/// Checks that the limits have held and were reached, and that all gateways serve.
async fn check_recovery(world: &World, gateways: &[Option<Gateway>]) -> Result<()> {
    let before = world.served();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let served: Vec<u64> = std::iter::zip(world.served(), before)
        .map(|(after, before)| after - before)
        .collect();

    let excesses = world.excesses.lock().clone();
    ensure!(excesses.is_empty(), "{excesses:?}");
    ensure!(
        served.iter().all(|count| *count > RECOVERED_RATE),
        "served in a second: {served:?}\n{}",
        describe(gateways)
    );

    for function in &FUNCTIONS {
        world.check_limits_reached(function)?;
    }
    Ok(())
}

/// Ends the load, and checks that idle permits return to their owners.
async fn check_permits_return(gateways: &mut [Option<Gateway>]) -> Result<()> {
    for gateway in gateways.iter_mut().flatten() {
        gateway.callers.abort_all();
    }
    tokio::time::sleep(QUIET).await;

    ensure!(
        gateways.iter().flatten().all(Gateway::is_settled),
        "permits were not returned:\n{}",
        describe(gateways)
    );
    Ok(())
}

fn describe(gateways: &[Option<Gateway>]) -> String {
    let mut text = String::new();
    for gateway in gateways.iter().flatten() {
        text += &format!("{}: {:?}\n", gateway.name, gateway.registry.gateways());
        for function in gateway.registry.view().functions() {
            let live = &function.live;
            let pods: Vec<_> = function
                .endpoints
                .iter()
                .map(|endpoint| (&endpoint.permits, endpoint.in_flight()))
                .collect();
            let permits = &live.permits;
            let in_flight = live.calls.in_flight.get();
            text += &format!("  {}: {permits:?} {in_flight}, {pods:?}\n", function.id);
        }
    }
    text
}
