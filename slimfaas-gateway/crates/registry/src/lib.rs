//! The registry of current functions. A cluster writes it; all other components read it without locks.
//!
//! A change costs time in proportion to the functions that changed: readers that follow the registry
//! get their ids from [`Registry::changed_since`].
//!
//! Read [`Registry`] first, then:
//!
//! - [`view`] and [`pod`]: the immutable state that readers see, and `hosts`, which assigns host
//!   names in it;
//! - [`activity`], [`edges`] and [`start`]: the counters that outlive views;
//! - [`agents`], [`direct`] and [`protection`]: the reports of node agents, and denied callers;
//! - [`permits`] and [`deliveries`]: concurrency limits;
//! - [`wake`]: the trait that the scaler implements.
#![deny(missing_docs, clippy::missing_errors_doc)]

pub mod activity;
pub mod agents;
pub mod deliveries;
pub mod direct;
pub mod edges;
mod freezing;
mod hosts;
pub mod metrics;
pub mod permits;
pub mod pod;
pub mod protection;
pub mod reachability;
pub mod start;
mod transfer;
pub mod view;
pub mod wake;
mod work;

use std::collections::btree_map::{self, BTreeMap};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::NameDigest;
use slimfaas_model::autoscaler::Autoscaler;
use slimfaas_model::caller::Caller;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::host::HostRules;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::FunctionResources;
use slimfaas_model::service::FunctionServices;
use slimfaas_model::spec::FunctionSpec;
use slimfaas_platform::clock::{self, Instant, Tick};
use tokio::sync::{Notify, watch};

use crate::activity::Live;
use crate::agents::NodeAgents;
use crate::hosts::{HostAssignment, HostClaim};
use crate::permits::Gateways;
use crate::pod::Pod;
use crate::start::StartPhase;
use crate::transfer::Allocation;
use crate::view::{Endpoint, Function, View};

/// Length of the change history. A reader that is further behind reads the whole view.
const CHANGES_KEPT: usize = 1024;

/// The state of one function, as a cluster reports it.
#[derive(Clone, Debug, PartialEq)]
pub struct FunctionReport {
    /// Namespace and name of the function.
    pub id: FunctionId,
    /// Kind of the function's workload.
    pub kind: WorkloadKind,
    /// Creation time of the workload in Unix seconds, or any rank by age. The oldest one gets a
    /// contested host name.
    pub created: i64,
    /// Configuration parsed from the annotations.
    pub spec: Arc<FunctionSpec>,
    /// Configuration errors to show in the status.
    pub problems: Arc<[Problem]>,
    /// Image of the serving container; in local mode, the command.
    pub image: Option<Arc<str>>,
    /// Desired replica count of the workload.
    pub replicas_requested: u32,
    /// External autoscaler that also sets the replicas.
    pub autoscaler: Option<Arc<Autoscaler>>,
    /// All pods, ready or not.
    pub pods: Vec<Pod>,
}

/// Identifies the caller of an accepted connection by its addresses, for connections without an
/// identity tag. May take milliseconds, so it is only asked when the answer matters.
pub trait CallerIndex: Send + Sync + 'static {
    /// Identifies the caller of the connection from `peer` to `local`.
    fn identify(&self, peer: SocketAddr, local: SocketAddr) -> BoxFuture<'_, Caller>;

    /// Identifies the caller without waiting, or returns `None` if [`Self::identify`] is required.
    fn identify_now(&self, _peer: SocketAddr) -> Option<Caller> {
        None
    }

    /// Returns whether the cluster routes this address to a function that has private paths or
    /// guarded pods.
    fn leads_to_private_function(&self, _address: IpAddr) -> bool {
        false
    }
}

/// Maps identities that the kernel has authenticated to callers. Must not block: it runs for every
/// request to a private path.
pub trait IdentityIndex: Send + Sync + 'static {
    /// Returns the caller with this workload digest, or [`Caller::Outside`] if it is unknown.
    fn caller(&self, workload: NameDigest) -> Caller;

    /// Returns the node of the pod with this address, or `None` unless exactly one known pod has
    /// it.
    fn node_of(&self, address: IpAddr) -> Option<Arc<str>>;
}

/// The current functions, published as immutable [`View`]s.
pub struct Registry {
    /// The node agents that report on the functions' pods.
    pub agents: NodeAgents,
    /// The function of each port to which Services send connections. The cluster writes it, and the
    /// cores listen.
    pub service_ports: watch::Sender<BTreeMap<u16, FunctionId>>,
    entries: Mutex<Entries>,
    view: ArcSwap<View>,
    /// Number of changes so far.
    generation: watch::Sender<u64>,
    /// Signals a call to an idle function.
    first_call: Arc<Notify>,
    /// Concurrency limits are shared with peers.
    shares_limits: AtomicBool,
    /// Tick until which this gateway may use its permits.
    lease_end: AtomicU64,
    short: Mutex<BTreeSet<FunctionId>>,
    shortage: Notify,
}

struct Entries {
    functions: BTreeMap<FunctionId, Entry>,
    /// The latest changes, oldest first.
    changed: VecDeque<FunctionId>,
    /// Pairs of a caller and a function that are counted.
    pairs: Arc<AtomicU32>,
    allocation: Allocation,
    /// The functions that list host names.
    claimants: BTreeSet<FunctionId>,
}

struct Entry {
    report: FunctionReport,
    live: Arc<Live>,
    endpoints: HashMap<Arc<str>, Arc<Endpoint>>,
    /// See [`Registry::hold_requests`].
    holds_requests: bool,
    services: Arc<FunctionServices>,
    resources: FunctionResources,
    /// The names of `SlimFaas/Hosts` that the function did not get.
    host_problems: Vec<Problem>,
}

impl Registry {
    /// Creates an empty registry. Functions in `own_namespace` are routed without a namespace suffix.
    pub fn new(own_namespace: &str) -> Arc<Self> {
        Self::with_hosts(own_namespace, HostRules::default())
    }

    /// Creates an empty registry whose functions have host names.
    pub fn with_hosts(own_namespace: &str, host_rules: HostRules) -> Arc<Self> {
        let (functions, changed, pairs, claimants) = Default::default();
        Arc::new(Self {
            agents: NodeAgents::default(),
            service_ports: watch::Sender::default(),
            entries: Mutex::new(Entries {
                functions,
                changed,
                pairs,
                allocation: Allocation::sole(),
                claimants,
            }),
            view: ArcSwap::from_pointee(View::new(own_namespace, host_rules)),
            generation: watch::Sender::new(0),
            first_call: Arc::default(),
            shares_limits: AtomicBool::new(false),
            lease_end: AtomicU64::new(u64::MAX),
            short: Mutex::default(),
            shortage: Notify::new(),
        })
    }

    /// Divides the concurrency limits among `gateways`. If this gateway's share grows, the new
    /// permits are unusable until they are reclaimed, because peers may still hold them.
    pub fn share_limits(&self, gateways: Gateways) {
        self.shares_limits
            .store(gateways.names().len() > 1, Ordering::Relaxed);
        let mut entries = self.entries.lock();
        entries.allocation = Allocation {
            gateways,
            is_agreed: false,
        };
        let view = self.view();
        view.iter()
            .filter(|function| function.is_limited())
            .for_each(|function| entries.allocation.apply(function));
    }

    /// Sets the time until which this gateway may use its permits. Initially there is no end.
    pub fn lease_permits(&self, until: Tick) {
        self.lease_end.store(until.0, Ordering::SeqCst);
    }

    /// Returns whether this gateway may use its permits now. Otherwise peers may have taken them
    /// over.
    pub fn has_lease(&self) -> bool {
        Tick::of(clock::now()).0 < self.lease_end.load(Ordering::SeqCst)
    }

    /// Returns the gateways that share the limits.
    pub fn gateways(&self) -> Gateways {
        self.entries.lock().allocation.gateways.clone()
    }

    /// Runs `act` with the registry locked. Returns `None` instead if `gateways` is no longer the set
    /// that shares limits.
    pub fn while_shared_by<T>(&self, gateways: &Gateways, act: impl FnOnce() -> T) -> Option<T> {
        let entries = self.entries.lock();
        (entries.allocation.gateways == *gateways).then(act)
    }

    /// Records that all of `gateways` agree on the set that shares limits.
    pub fn agree(&self, gateways: &Gateways) {
        let allocation = &mut self.entries.lock().allocation;
        allocation.is_agreed = allocation.gateways == *gateways;
    }

    /// Reports that a request is waiting for a permit of the function.
    pub fn note_shortage(&self, function: &Function) {
        if self.shares_limits.load(Ordering::Relaxed) && function.is_limited() {
            self.short.lock().insert(function.id.clone());
            self.shortage.notify_one();
        }
    }

    /// Waits for permit shortages and returns the affected functions.
    pub async fn shortages(&self) -> BTreeSet<FunctionId> {
        loop {
            let short = std::mem::take(&mut *self.short.lock());
            if !short.is_empty() {
                return short;
            }
            self.shortage.notified().await;
        }
    }

    /// Returns the current view; hold it for one decision, not across waits.
    pub fn view(&self) -> arc_swap::Guard<Arc<View>> {
        self.view.load()
    }

    /// Subscribes to changes; [`Self::changed_since`] returns the affected functions.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Returns the functions inserted, changed or removed since `generation`, and advances it.
    /// `None` means that the history is too short, so any function may have changed. Read the view
    /// afterwards.
    pub fn changed_since(&self, generation: &mut u64) -> Option<BTreeSet<FunctionId>> {
        let entries = self.entries.lock();
        let current = *self.generation.borrow();
        let count = usize::try_from(current - std::mem::replace(generation, current)).ok()?;
        let first = entries.changed.len().checked_sub(count)?;
        Some(entries.changed.range(first..).cloned().collect())
    }

    /// Returns the signal that fires when a function is called on this gateway after
    /// [`Live::await_first_call`].
    pub fn first_call(&self) -> Arc<Notify> {
        Arc::clone(&self.first_call)
    }

    /// Inserts or replaces one function, and logs the host names that are refused because of it.
    pub fn put(&self, report: FunctionReport) {
        for function in self.update(vec![report], &[]) {
            for problem in self.host_problems(&function) {
                tracing::warn!(%function, key = problem.key, "{}", problem.message);
            }
        }
    }

    /// Removes a function. Running requests finish; waiting ones are notified.
    pub fn remove(&self, id: &FunctionId) {
        self.update(Vec::new(), std::slice::from_ref(id));
    }

    /// Inserts or replaces some functions and then removes others, in one new view. Returns the
    /// functions whose [`Self::host_problems`] have changed.
    pub fn update(&self, reports: Vec<FunctionReport>, removed: &[FunctionId]) -> Vec<FunctionId> {
        let entries = &mut *self.entries.lock();
        let pairs = Arc::clone(&entries.pairs);
        let (mut changed, mut retired) = (Vec::new(), Vec::new());
        let mut affects_hosts = !removed.is_empty();
        for report in reports {
            let entry = match entries.functions.entry(report.id.clone()) {
                btree_map::Entry::Occupied(known) if known.get().report == report => continue,
                btree_map::Entry::Occupied(known) => {
                    let known = known.into_mut();
                    affects_hosts |= known.report.host_claim() != report.host_claim();
                    known.report = report;
                    known
                }
                btree_map::Entry::Vacant(vacant) => {
                    affects_hosts = true;
                    let live = Arc::new(Live::new(Arc::clone(&self.first_call), &pairs));
                    let (endpoints, holds_requests, services, resources, host_problems) =
                        Default::default();
                    vacant.insert(Entry {
                        report,
                        live,
                        endpoints,
                        holds_requests,
                        services,
                        resources,
                        host_problems,
                    })
                }
            };
            if !entry.report.spec.web.hosts.is_empty() {
                entries.claimants.insert(entry.report.id.clone());
            }
            let function = entry.build_function(&mut retired);
            entries.allocation.apply(&function);
            changed.push(Arc::new(function));
        }
        self.publish(entries, changed, retired, removed, affects_hosts)
    }

    /// Returns why a function did not get names of its `SlimFaas/Hosts`. Its problems in the view
    /// include these.
    pub fn host_problems(&self, id: &FunctionId) -> Vec<Problem> {
        self.entries
            .lock()
            .functions
            .get(id)
            .map(|entry| entry.host_problems.clone())
            .unwrap_or_default()
    }

    /// Sets whether the requests of a function wait even if it has endpoints, because a dependency
    /// is not ready.
    pub fn hold_requests(&self, id: &FunctionId, holds: bool) {
        self.amend(id, |entry| {
            std::mem::replace(&mut entry.holds_requests, holds) != holds
        });
    }

    /// Sets the state of a function's Services.
    pub fn set_services(&self, id: &FunctionId, services: FunctionServices) {
        self.amend(id, |entry| {
            *std::mem::replace(&mut entry.services, Arc::new(services)) != *entry.services
        });
    }

    /// Sets the state of a function's CPU and memory requests.
    pub fn set_resources(&self, id: &FunctionId, resources: FunctionResources) {
        self.amend(id, |entry| {
            std::mem::replace(&mut entry.resources, resources) != resources
        });
    }

    /// Changes a function's entry, and publishes it if `change` returns true.
    fn amend(&self, id: &FunctionId, change: impl FnOnce(&mut Entry) -> bool) {
        let entries = &mut *self.entries.lock();
        let Some(entry) = entries.functions.get_mut(id) else {
            return;
        };
        if !change(entry) {
            return;
        }
        let mut retired = Vec::new();
        let function = Arc::new(entry.build_function(&mut retired));
        self.publish(entries, vec![function], retired, &[], false);
    }

    /// Stores a view with `changed` and without `removed`, and notifies readers. Returns the
    /// functions whose host problems have changed.
    fn publish(
        &self,
        entries: &mut Entries,
        mut changed: Vec<Arc<Function>>,
        mut retired: Vec<Arc<Endpoint>>,
        removed: &[FunctionId],
        affects_hosts: bool,
    ) -> Vec<FunctionId> {
        let gone: Vec<Entry> = removed
            .iter()
            .filter_map(|id| entries.functions.remove(id))
            .collect();
        if changed.is_empty() && gone.is_empty() {
            return Vec::new();
        }
        let mut view = self.view.load().with(changed.clone(), removed);
        let mut contested = Vec::new();
        if affects_hosts && !entries.claimants.is_empty() {
            let rebuilt = entries.assign_hosts(&mut view, &mut retired);
            contested.extend(rebuilt.iter().map(|function| function.id.clone()));
            view = view.with(rebuilt.clone(), &[]);
            changed.extend(rebuilt);
        }
        retired.extend(
            gone.iter()
                .flat_map(|entry| entry.endpoints.values().cloned()),
        );
        let lives = changed
            .iter()
            .map(|function| &function.live)
            .chain(gone.iter().map(|entry| &entry.live));
        let lives: Vec<Arc<Live>> = lives.cloned().collect();
        let ids = changed
            .iter()
            .map(|function| &function.id)
            .chain(gone.iter().map(|entry| &entry.report.id));
        entries.changed.extend(ids.cloned().collect::<Vec<_>>());
        let surplus = entries.changed.len().saturating_sub(CHANGES_KEPT);
        entries.changed.drain(..surplus);
        self.view.store(Arc::new(view));
        // After the store: a request that finds an endpoint retired finds a view without it.
        retired.iter().for_each(|endpoint| endpoint.retire());
        self.generation
            .send_modify(|generation| *generation += lives.len() as u64);
        lives.iter().for_each(|live| live.wake_waiters());
        contested
    }

    /// Records that a function's cold start has reached a phase.
    pub fn note_start(&self, id: &FunctionId, phase: StartPhase, at: Instant) {
        if let Some(function) = self
            .view()
            .function(id)
            .filter(|function| function.endpoints.is_empty())
        {
            function.live.start.reach(phase, at);
        }
    }
}

impl FunctionReport {
    fn host_claim(&self) -> HostClaim<'_> {
        HostClaim {
            created: self.created,
            function: &self.id,
            hosts: &self.spec.web.hosts,
        }
    }
}

impl Entries {
    /// Assigns the listed host names in `view`, and rebuilds the functions whose problems change.
    fn assign_hosts(
        &mut self,
        view: &mut View,
        retired: &mut Vec<Arc<Endpoint>>,
    ) -> Vec<Arc<Function>> {
        let claims = self
            .claimants
            .iter()
            .filter_map(|id| Some(self.functions.get(id)?.report.host_claim()));
        let named = |labels: &str| {
            view.find_by_labels(labels)
                .map(|function| function.id.clone())
        };
        let HostAssignment {
            owners,
            mut problems,
        } = hosts::assign(view.host_rules(), claims.collect(), named);
        view.host_owners = Arc::new(owners);
        let mut rebuilt = Vec::new();
        self.claimants.retain(|id| {
            let Some(entry) = self.functions.get_mut(id) else {
                return false;
            };
            let problems = problems.remove(id).unwrap_or_default();
            if entry.host_problems != problems {
                entry.host_problems = problems;
                rebuilt.push(Arc::new(entry.build_function(retired)));
            }
            !entry.report.spec.web.hosts.is_empty()
        });
        rebuilt
    }
}

impl Entry {
    /// Builds the function for a new view. Endpoints keep their identity (and their counters) for
    /// as long as the same pod is reached in the same way.
    fn build_function(&mut self, retired: &mut Vec<Arc<Endpoint>>) -> Function {
        let mut kept: HashMap<Arc<str>, Arc<Endpoint>> = HashMap::new();
        let mut ready: Vec<Arc<Endpoint>> = Vec::new();
        for pod in &self.report.pods {
            let Some(url) = pod.url.as_ref().filter(|_| pod.is_ready()) else {
                continue;
            };
            let FunctionSpec {
                protocol,
                closes_after_body,
                ..
            } = *self.report.spec;
            let direct_url = pod.direct_url.as_ref().unwrap_or(url);
            let same = |e: &&Arc<Endpoint>| {
                (&e.url, &e.direct().url) == (url, direct_url)
                    && (e.protocol, e.closes_after_body) == (protocol, closes_after_body)
            };
            let endpoint = match self.endpoints.get(&pod.name).filter(same) {
                Some(endpoint) => Arc::clone(endpoint),
                None => {
                    let new = |url| {
                        let mut endpoint = Endpoint::new(&pod.name, url, protocol);
                        endpoint.closes_after_body = closes_after_body;
                        endpoint
                    };
                    let mut endpoint = new(url.clone());
                    endpoint.direct = pod.direct_url.clone().map(new).map(Arc::new);
                    Arc::new(endpoint)
                }
            };
            kept.insert(Arc::clone(&pod.name), Arc::clone(&endpoint));
            ready.push(endpoint);
        }
        let left = |(pod, endpoint): (Arc<str>, Arc<Endpoint>)| {
            let stays = kept
                .get(&pod)
                .is_some_and(|same| Arc::ptr_eq(same, &endpoint));
            (!stays).then_some(endpoint)
        };
        if kept.is_empty() && !self.endpoints.is_empty() {
            self.live.start.clear();
        }
        if self.report.replicas_requested > 0 || !self.report.pods.is_empty() {
            self.live.note_replicas();
        }
        self.live.start_progress.lock().observe(
            self.report.replicas_requested > 0,
            !kept.is_empty(),
            clock::now(),
        );
        retired.extend(self.endpoints.drain().filter_map(left));
        self.endpoints = kept;
        Function {
            id: self.report.id.clone(),
            kind: self.report.kind,
            spec: Arc::clone(&self.report.spec),
            problems: match (&self.host_problems[..], &self.services.problem) {
                ([], None) => Arc::clone(&self.report.problems),
                (refused, unusable) => {
                    let unusable = unusable
                        .iter()
                        .map(|message| Problem::new("SlimFaas/WakeOnService", message));
                    self.report
                        .problems
                        .iter()
                        .chain(refused)
                        .cloned()
                        .chain(unusable)
                        .collect()
                }
            },
            services: Arc::clone(&self.services),
            resources: self.resources,
            image: self.report.image.clone(),
            replicas_requested: self.report.replicas_requested,
            autoscaler: self.report.autoscaler.clone(),
            pods: self.report.pods.clone(),
            is_serving: !ready.is_empty() && !self.holds_requests && !self.services.holds_requests,
            endpoints: ready.into(),
            live: Arc::clone(&self.live),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn report(id: FunctionId, replicas_requested: u32) -> FunctionReport {
        FunctionReport {
            id,
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::default(),
            problems: Arc::default(),
            image: None,
            replicas_requested,
            autoscaler: None,
            pods: Vec::new(),
        }
    }

    #[test]
    fn a_listed_host_goes_to_the_oldest_function_unless_one_has_its_name() {
        let rules = HostRules {
            function_domains: vec!["apps.example".to_owned()],
            ..HostRules::default()
        };
        let registry = Registry::with_hosts("own", rules);
        let id = |name: &str| FunctionId::new("own", name);
        let put = |name: &str, created: i64, hosts: &[&str]| {
            let mut spec = FunctionSpec::default();
            spec.web.hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            registry.update(
                vec![FunctionReport {
                    created,
                    spec: Arc::new(spec),
                    ..report(id(name), 0)
                }],
                &[],
            )
        };
        let owner = || {
            registry
                .view()
                .route_host("www.apps.example")
                .map(|function| function.id.clone())
        };
        let problems = |name: &str| {
            registry
                .view()
                .route(name)
                .expect("it exists")
                .problems
                .len()
        };

        assert_eq!(
            (put("blog", 2, &["www.apps.example"]), owner()),
            (vec![], Some(id("blog")))
        );
        assert_eq!(
            (put("shop", 1, &["www.apps.example"]), owner()),
            (vec![id("blog")], Some(id("shop")))
        );
        assert_eq!((problems("blog"), problems("shop")), (1, 0));
        put("www", 3, &[]);
        assert_eq!((owner(), problems("shop")), (Some(id("www")), 1));
        registry.remove(&id("www"));
        put("shop", 1, &[]);
        assert_eq!(
            (owner(), problems("blog"), problems("shop")),
            (Some(id("blog")), 0, 0)
        );
        registry.remove(&id("blog"));
        assert_eq!(owner(), None);
    }

    #[test]
    fn plain_name_means_the_own_namespace() {
        let registry = Registry::new("own");
        for (namespace, name) in [("own", "a"), ("own", "a.b"), ("b", "a"), ("c", "a.b")] {
            registry.put(report(FunctionId::new(namespace, name), 0));
        }
        let view = registry.view();
        let route = |name: &str| view.route(name).map(|function| function.id.to_string());
        for (name, expected) in [
            ("a", Some("own/a")),
            ("a.own", Some("own/a")),
            ("a.b", Some("own/a.b")),
            ("a.b.own", Some("own/a.b")),
            ("a.b.c", Some("c/a.b")),
            ("a.c", None),
            ("b", None),
            ("A", None),
            ("", None),
            (".", None),
        ] {
            assert_eq!(route(name).as_deref(), expected, "{name}");
        }
    }

    proptest! {
        /// A view that is updated change by change holds what a map of all functions holds.
        #[test]
        fn views_follow_all_changes(changes in proptest::collection::vec((0..600_usize, 0..4_u32), 0..1500)) {
            let registry = Registry::new("own");
            let id = |number: usize| FunctionId::new(["own", "other"][number % 2], &format!("f{number}"));
            let (mut model, mut changed, mut generation) = (BTreeMap::new(), BTreeSet::new(), 0);
            for (step, (number, replicas)) in changes.into_iter().enumerate() {
                let id = id(number);
                // Zero stands for its removal.
                let former = if replicas == 0 {
                    registry.remove(&id);
                    model.remove(&id)
                } else {
                    registry.put(report(id.clone(), replicas));
                    model.insert(id.clone(), replicas)
                };
                if former != (replicas > 0).then_some(replicas) {
                    changed.insert(id);
                }
                if step % 3 == 0 {
                    prop_assert_eq!(registry.changed_since(&mut generation), Some(std::mem::take(&mut changed)));
                }
            }
            let view = registry.view();
            let shown = view.functions().iter().map(|function| (function.id.clone(), function.replicas_requested));
            prop_assert!(shown.eq(model.clone()));
            for (id, replicas) in &model {
                prop_assert_eq!(view.function(id).map(|function| function.replicas_requested), Some(*replicas));
            }
        }
    }

    #[test]
    fn reader_that_is_far_behind_reads_everything() {
        let registry = Registry::new("own");
        let (mut early, mut late) = (0, 0);
        registry.put(report(FunctionId::new("own", "first"), 1));
        assert_eq!(
            registry
                .changed_since(&mut early)
                .map(|changed| changed.len()),
            Some(1)
        );
        let reports =
            (0..CHANGES_KEPT).map(|number| report(FunctionId::new("own", &number.to_string()), 1));
        registry.update(reports.collect(), &[]);
        assert_eq!(
            registry
                .changed_since(&mut early)
                .map(|changed| changed.len()),
            Some(CHANGES_KEPT)
        );
        assert_eq!(registry.changed_since(&mut late), None);
        assert_eq!(registry.changed_since(&mut late), Some(BTreeSet::new()));
    }
}
