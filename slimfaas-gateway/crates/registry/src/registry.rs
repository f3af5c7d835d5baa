//! Applies reports on functions, and publishes each change as a new view.

use std::collections::btree_map::{self, BTreeMap};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::host::HostRules;
use slimfaas_model::plan::FunctionPlan;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::FunctionResources;
use slimfaas_model::service::{FunctionServices, ServiceTarget};
use slimfaas_permits::{Allocation, Gateways, PermitSharing};
use slimfaas_platform::clock::{self, Instant, Tick};
use tokio::sync::{Notify, watch};

use crate::agents::NodeAgents;
use crate::cordon::{BusyPods, Cordon, CordonChange, Retirement};
use crate::decision::RequestHold;
use crate::entry::{Entry, FunctionReport};
use crate::hosts;
use crate::listing::Listing;
use crate::live::Live;
use crate::start::StartPhase;
use crate::usage::StoreStanding;
use crate::view::{Endpoint, Function, View};
use crate::waits::{UnsentWaits, WorkloadWait};

/// Length of the change history. A reader that is further behind reads the whole view.
const CHANGES_KEPT: usize = 1024;

/// Maximum time for which a request waits for a list that is in progress.
const LIST_WAIT_MAX: Duration = Duration::from_secs(5);

/// Remaining lease of a cordon after a scale-up, in which the controller may still execute the
/// scale-down before it.
const CORDON_AFTER_SCALE_UP: Duration = Duration::from_secs(1);

/// Interval at which a cordon is checked that outlasts its lease.
const CORDON_RECHECK: Duration = Duration::from_secs(1);

/// The current functions, published as immutable [`View`]s.
pub struct Registry {
    /// The node agents that report on the functions' pods.
    pub agents: NodeAgents,
    /// The lease on this gateway's permits, and the functions that lack some.
    pub permits: PermitSharing,
    /// The waits to report to the other gateways.
    pub unsent_waits: UnsentWaits,
    silent_peers: ArcSwap<BTreeMap<Arc<str>, Instant>>,
    store_standing: Mutex<StoreStanding>,
    service_ports: watch::Sender<BTreeMap<u16, ServiceTarget>>,
    entries: Mutex<Entries>,
    view: ArcSwap<View>,
    /// Number of changes so far.
    generation: watch::Sender<u64>,
    listing_changed: Notify,
    /// Signals a call to an idle function.
    first_call: Arc<Notify>,
}

#[derive(Default)]
struct Entries {
    functions: BTreeMap<FunctionId, Entry>,
    /// The latest changes, oldest first.
    changed: VecDeque<FunctionId>,
    /// Pairs of a caller and a function that are counted.
    caller_pairs: Arc<AtomicU32>,
    allocation: Allocation,
    /// The functions that list host names, or have lost an automatic one.
    host_candidates: BTreeSet<FunctionId>,
    /// The end of each cordon's lease.
    cordon_expiries: BTreeMap<FunctionId, Instant>,
}

/// The differences between the current view and the next one.
#[derive(Default)]
struct ViewChange {
    updated: Vec<Arc<Function>>,
    removed: Vec<Entry>,
    /// Endpoints that the updated and removed functions no longer have.
    retired: Vec<(Arc<Endpoint>, Retirement)>,
    /// Host names must be assigned again.
    affects_hosts: bool,
}

impl Registry {
    /// Creates an empty registry. Functions in `own_namespace` are routed without a namespace
    /// suffix.
    pub fn new(own_namespace: &str) -> Arc<Self> {
        Self::with_hosts(own_namespace, HostRules::default())
    }

    /// Creates an empty registry whose functions have host names.
    pub fn with_hosts(own_namespace: &str, host_rules: HostRules) -> Arc<Self> {
        Arc::new(Self {
            agents: NodeAgents::default(),
            silent_peers: ArcSwap::default(),
            store_standing: Mutex::default(),
            service_ports: watch::Sender::default(),
            permits: PermitSharing::default(),
            unsent_waits: UnsentWaits::default(),
            entries: Mutex::default(),
            view: ArcSwap::from_pointee(View::new(own_namespace, host_rules)),
            generation: watch::Sender::new(0),
            listing_changed: Notify::new(),
            first_call: Arc::default(),
        })
    }

    /// Returns the current view; hold it for one decision, not across waits.
    pub fn view(&self) -> arc_swap::Guard<Arc<View>> {
        self.view.load()
    }

    /// Records or renews a wait at this gateway or at a peer.
    pub fn record_wait(&self, wait: &WorkloadWait, now: Tick) {
        let view = self.view();
        let Some(target) = view.function(&wait.target) else {
            return;
        };
        let caller = view.function(&wait.caller);

        if wait.blocks_start
            && let Some(caller) = caller
        {
            caller.live.awaited_by_start.note(&target.id, now);
        }

        if caller.is_some_and(|caller| caller.shares_group_with(target)) {
            let name = wait.caller.name.to_string();
            target.live.direct.remember_member(name);
        } else {
            target.live.recent_callers.note(&wait.caller, now);
        }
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
        let previous = std::mem::replace(generation, current);

        let count = usize::try_from(current - previous).ok()?;
        let first = entries.changed.len().checked_sub(count)?;
        Some(entries.changed.range(first..).cloned().collect())
    }

    /// Returns the value of the last [`Self::set_store_standing`].
    pub fn store_standing(&self) -> StoreStanding {
        *self.store_standing.lock()
    }

    /// Records whether this gateway's counts of queued requests can be trusted.
    pub fn set_store_standing(&self, standing: StoreStanding) {
        *self.store_standing.lock() = standing;
    }

    /// Sets the namespaces whose functions have all been published. A new registry covers all.
    pub fn set_listing(&self, listing: Listing) {
        let _entries = self.entries.lock();
        let mut view = self.view.load().successor();
        view.listing = Arc::new(listing);

        self.view.store(Arc::new(view));
        self.listing_changed.notify_waiters();
    }

    /// Returns whether a view is `complete_enough`. Waits briefly for the first list.
    pub async fn wait_for_listing(&self, complete_enough: impl Fn(&View) -> bool) -> bool {
        let waiting = async {
            loop {
                let changed = self.listing_changed.notified();
                if complete_enough(&self.view()) || self.view().has_started() {
                    return;
                }
                changed.await;
            }
        };

        // After a timeout, the check below fails.
        let _ = tokio::time::timeout(LIST_WAIT_MAX, waiting).await;
        complete_enough(&self.view())
    }

    /// Returns the signal that fires when a function is called on this gateway after
    /// [`await_first_call`](crate::calls::CallCounters::await_first_call).
    pub fn first_call(&self) -> Arc<Notify> {
        Arc::clone(&self.first_call)
    }

    /// Watches the target of each gateway port to which Services send connections.
    pub fn service_ports(&self) -> watch::Receiver<BTreeMap<u16, ServiceTarget>> {
        self.service_ports.subscribe()
    }

    /// Replaces the [`Self::service_ports`], and notifies the listeners if they differ.
    pub fn set_service_ports(&self, ports: BTreeMap<u16, ServiceTarget>) {
        slimfaas_platform::workers::send_if_changed(&self.service_ports, ports);
    }

    /// Returns the ready gateways whose reports are overdue, with the time of the last one.
    pub fn silent_peers(&self) -> Arc<BTreeMap<Arc<str>, Instant>> {
        self.silent_peers.load_full()
    }

    /// Replaces the [`Self::silent_peers`].
    pub fn set_silent_peers(&self, peers: BTreeMap<Arc<str>, Instant>) {
        self.silent_peers.store(Arc::new(peers));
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
        let mut change = ViewChange::default();

        for report in reports {
            entries.put(report, &self.first_call, &mut change);
        }
        for id in removed {
            entries.remove(id, &mut change);
        }

        self.publish(entries, change)
    }

    /// Returns why a function did not get some of its host names. Its problems in the view include
    /// these.
    pub fn host_problems(&self, id: &FunctionId) -> Vec<Problem> {
        self.entries
            .lock()
            .functions
            .get(id)
            .map(|entry| entry.host_problems.clone())
            .unwrap_or_default()
    }

    /// Sets which requests of a function wait even if it has endpoints.
    pub fn hold_requests(&self, id: &FunctionId, hold: RequestHold) {
        self.amend(id, hold, |entry| &mut entry.hold);
    }

    /// Sets the plan of a function whose orchestrator knows more than its report shows. Other
    /// functions have the plan that follows from their spec.
    pub fn set_plan(&self, id: &FunctionId, plan: FunctionPlan) {
        self.amend(id, Some(Arc::new(plan)), |entry| &mut entry.plan);
    }

    /// Sets the state of a function's Services.
    pub fn set_services(&self, id: &FunctionId, services: FunctionServices) {
        self.amend(id, Arc::new(services), |entry| &mut entry.services);
    }

    /// Sets the state of a function's CPU and memory requests.
    pub fn set_resources(&self, id: &FunctionId, resources: FunctionResources) {
        self.amend(id, resources, |entry| &mut entry.resources);
    }

    /// Sets one field of a function's entry, and publishes the function if the value is new.
    fn amend<T: PartialEq>(&self, id: &FunctionId, value: T, field: fn(&mut Entry) -> &mut T) {
        self.amend_locked(&mut self.entries.lock(), id, value, field);
    }

    fn amend_locked<T: PartialEq>(
        &self,
        entries: &mut Entries,
        id: &FunctionId,
        value: T,
        field: fn(&mut Entry) -> &mut T,
    ) {
        let Some(entry) = entries.functions.get_mut(id) else {
            return;
        };
        if *field(entry) == value {
            return;
        }
        *field(entry) = value;

        let mut change = ViewChange::default();
        let function = entry.refresh(&mut change.retired);
        change.updated.push(Arc::new(function));
        self.publish(entries, change);
    }

    /// Stores the next view, and notifies readers. Returns the functions whose host problems have
    /// changed.
    fn publish(&self, entries: &mut Entries, mut change: ViewChange) -> Vec<FunctionId> {
        if change.updated.is_empty() && change.removed.is_empty() {
            return Vec::new();
        }

        let mut view = self.view.load().successor();
        for function in &change.updated {
            view.insert(function);
        }
        for entry in &change.removed {
            view.remove(&entry.report.id);
        }

        let contested = if change.affects_hosts {
            entries.assign_hosts(&mut view, &mut change)
        } else {
            Vec::new()
        };

        entries.record_history(&change);
        self.view.store(Arc::new(view));
        self.announce(&change);
        contested
    }

    /// Notifies readers and requests of a change. The new view must be stored first, so that a
    /// request that finds an endpoint retired finds a view without it.
    fn announce(&self, change: &ViewChange) {
        for (endpoint, retirement) in &change.retired {
            endpoint.retire(*retirement);
            // Requests that wait for this endpoint must choose again.
            endpoint.deliveries.slot_freed();
        }

        let count = change.updated.len() + change.removed.len();
        self.generation
            .send_modify(|generation| *generation += count as u64);

        for function in &change.updated {
            function.live.wake_waiters();
        }
        for entry in &change.removed {
            entry.live.wake_waiters();
        }
    }

    /// Records that a function's cold start has reached a phase.
    pub fn note_start(&self, id: &FunctionId, phase: StartPhase, at: Instant) {
        if let Some(function) = self.view().function(id)
            && function.endpoints.is_empty()
        {
            function.live.start.reach(phase, at);
        }
    }
}

/// The cordons of scale-downs.
impl Registry {
    /// Changes the cordon of a function, and returns this gateway's calls on its pods. A cordoned
    /// pod that is not among them gets no call while the cordon lasts, except from its sessions.
    pub fn change_cordon(&self, id: &FunctionId, change: &CordonChange) -> BusyPods {
        let entries = &mut *self.entries.lock();
        let now = clock::now();
        match change {
            CordonChange::Keep => {}
            CordonChange::Set(cordon) => {
                entries
                    .cordon_expiries
                    .insert(id.clone(), now + cordon.lease);
                self.set_cordon(entries, id, Some(cordon.clone()));
            }
            CordonChange::Renew => {
                let entry = entries.functions.get(id);
                if let Some(cordon) = entry.and_then(|entry| entry.cordon.as_ref()) {
                    let expiry = now + cordon.lease;
                    entries.cordon_expiries.insert(id.clone(), expiry);
                }
            }
            CordonChange::Clear => self.set_cordon(entries, id, None),
        }

        let entry = entries.functions.get(id);
        entry.map_or_else(BusyPods::default, |entry| entry.busy_pods())
    }

    /// Ends the cordons whose lease has expired, and returns when to call this again. Call it after
    /// each change of the registry too.
    pub fn expire_cordons(&self, now: Instant) -> Option<Instant> {
        let entries = &mut *self.entries.lock();
        let expired: Vec<_> = entries
            .cordon_expiries
            .extract_if(.., |_, expiry| *expiry <= now)
            .collect();

        for (id, _) in expired {
            let entry = entries.functions.get(&id);
            if entry.is_some_and(Entry::must_keep_cordon) {
                entries.cordon_expiries.insert(id, now + CORDON_RECHECK);
            } else {
                self.set_cordon(entries, &id, None);
            }
        }
        entries.cordon_expiries.values().min().copied()
    }

    fn set_cordon(&self, entries: &mut Entries, id: &FunctionId, cordon: Option<Cordon>) {
        self.amend_locked(entries, id, cordon, |entry| &mut entry.cordon);
    }
}

/// The allocation of permits. It shares the lock of the entries, so that no new function or pod
/// gets its share from an outdated set of gateways.
impl Registry {
    /// Divides the concurrency limits among `gateways`. If this gateway's share grows, the new
    /// permits are unusable until they are reclaimed, because peers may still hold them.
    pub fn share_limits(&self, gateways: Gateways) {
        self.permits.follow(&gateways);
        let mut entries = self.entries.lock();
        entries.allocation = Allocation::proposed(gateways);

        for function in self.view().iter().filter(|function| function.is_limited()) {
            entries
                .allocation
                .apply(&function.id.name, &function.limits());
        }
    }

    /// Returns the gateways that share the limits.
    pub fn gateways(&self) -> Gateways {
        self.entries.lock().allocation.gateways().clone()
    }

    /// Runs `act` with the registry locked. Returns `None` instead if `gateways` is no longer the
    /// set that shares limits.
    pub fn while_shared_by<T>(&self, gateways: &Gateways, act: impl FnOnce() -> T) -> Option<T> {
        let entries = self.entries.lock();
        if entries.allocation.gateways() != gateways {
            return None;
        }
        Some(act())
    }

    /// Records that all of `gateways` agree on the set that shares limits.
    pub fn agree(&self, gateways: &Gateways) {
        self.entries.lock().allocation.agree(gateways);
    }

    /// Reports that a request is waiting for a permit of the function.
    pub fn note_shortage(&self, function: &Function) {
        if function.is_limited() {
            self.permits.note_shortage(&function.id);
        }
    }
}

impl Entries {
    /// Stores a report, and adds its function to `change` unless the report is unchanged.
    /// A new function gets `first_call`, through which it signals a call while it is idle.
    fn put(&mut self, report: FunctionReport, first_call: &Arc<Notify>, change: &mut ViewChange) {
        let entry = match self.functions.entry(report.id.clone()) {
            btree_map::Entry::Occupied(occupied) => {
                let entry = occupied.into_mut();
                if entry.report == report {
                    return;
                }
                if entry.report.host_candidate() != report.host_candidate()
                    || entry.report.spec.has_routes != report.spec.has_routes
                {
                    change.affects_hosts = true;
                }

                if let Some(cordon) = &mut entry.cordon {
                    cordon.record_removals(&entry.report.pods, &report.pods);
                }
                entry.cordon.take_if(|cordon| cordon.removals == 0);
                if report.replicas_requested > entry.report.replicas_requested
                    && let Some(expiry) = self.cordon_expiries.get_mut(&report.id)
                {
                    *expiry = (*expiry).min(clock::now() + CORDON_AFTER_SCALE_UP);
                }

                let lost_before = entry.report.workload.lost_pods;
                entry
                    .live
                    .freezing
                    .record_lost_pods(lost_before, report.workload.lost_pods);
                entry.report = report;
                entry
            }
            btree_map::Entry::Vacant(vacant) => {
                // The automatic name of a new function may be one that another function lists.
                change.affects_hosts = true;
                let live = Live::new(first_call, &self.caller_pairs);
                vacant.insert(Entry::new(report, live))
            }
        };

        // `assign_hosts` removes former candidates, after it has cleared their problems.
        if entry.lists_hosts() {
            self.host_candidates.insert(entry.report.id.clone());
        }

        let function = entry.refresh(&mut change.retired);
        self.allocation.apply(&function.id.name, &function.limits());
        change.updated.push(Arc::new(function));
    }

    fn remove(&mut self, id: &FunctionId, change: &mut ViewChange) {
        change.affects_hosts = true;
        if let Some(entry) = self.functions.remove(id) {
            for endpoint in entry.endpoints.values() {
                change
                    .retired
                    .push((Arc::clone(endpoint), Retirement::Complete));
            }
            change.removed.push(entry);
        }
    }

    /// Assigns each host name to one of the functions that list it. Rebuilds the functions whose
    /// host conflicts change, adds them to `view` and `change`, and returns their ids.
    fn assign_hosts(&mut self, view: &mut View, change: &mut ViewChange) -> Vec<FunctionId> {
        let candidates = self
            .host_candidates
            .iter()
            .filter_map(|id| self.functions.get(id))
            .map(|entry| entry.report.host_candidate())
            .collect();
        let mut assignment = hosts::assign(view.host_rules(), candidates, |labels| {
            let function = view.find_by_labels(labels)?;
            Some(self.functions.get(&function.id)?.report.host_candidate())
        });
        view.host_owners = Arc::new(assignment.owners);
        self.host_candidates
            .extend(assignment.problems.keys().cloned());

        let mut rebuilt_ids = Vec::new();
        for id in &self.host_candidates {
            let problems = assignment.problems.remove(id).unwrap_or_default();
            if let Some(entry) = self.functions.get_mut(id)
                && entry.host_problems != problems
            {
                entry.host_problems = problems;
                let function = Arc::new(entry.refresh(&mut change.retired));
                view.insert(&function);
                change.updated.push(function);
                rebuilt_ids.push(id.clone());
            }
        }

        // Former candidates were kept until here, so that their problems are cleared.
        self.host_candidates.retain(|id| {
            let entry = self.functions.get(id);
            entry.is_some_and(|entry| entry.lists_hosts() || !entry.host_problems.is_empty())
        });
        rebuilt_ids
    }

    fn record_history(&mut self, change: &ViewChange) {
        let updated = change.updated.iter().map(|function| &function.id);
        let removed = change.removed.iter().map(|entry| &entry.report.id);
        self.changed.extend(updated.chain(removed).cloned());

        let surplus = self.changed.len().saturating_sub(CHANGES_KEPT);
        self.changed.drain(..surplus);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use slimfaas_model::spec::FunctionSpec;

    use super::*;

    fn report(id: FunctionId, replicas_requested: u32) -> FunctionReport {
        FunctionReport {
            replicas_requested,
            ..FunctionReport::deployment(id)
        }
    }

    const HOST: &str = "www.apps.example";

    fn id(name: &str) -> FunctionId {
        FunctionId::new("own", name)
    }

    /// Reports a function that lists `hosts`, and returns those whose host problems change.
    fn put_with_hosts(
        registry: &Registry,
        name: &str,
        created: i64,
        hosts: &[&str],
    ) -> Vec<FunctionId> {
        let mut spec = FunctionSpec::default();
        spec.web.hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let report = FunctionReport {
            created,
            spec: Arc::new(spec),
            ..report(id(name), 0)
        };
        registry.update(vec![report], &[])
    }

    fn owner(registry: &Registry) -> Option<FunctionId> {
        Some(registry.view().route_host(HOST)?.id.clone())
    }

    fn problems(registry: &Registry, name: &str) -> usize {
        registry.view().route(name).unwrap().problems.len()
    }

    #[test]
    fn a_contested_host_goes_to_the_oldest_function() {
        let rules = HostRules {
            function_domains: vec!["apps.example".to_owned()],
            ..HostRules::default()
        };
        let registry = Registry::with_hosts("own", rules);

        assert_eq!(put_with_hosts(&registry, "blog", 2, &[HOST]), []);
        assert_eq!(owner(&registry), Some(id("blog")));

        assert_eq!(put_with_hosts(&registry, "shop", 1, &[HOST]), [id("blog")]);
        assert_eq!(owner(&registry), Some(id("shop")));
        assert_eq!(problems(&registry, "blog"), 1);
        assert_eq!(problems(&registry, "shop"), 0);

        for created in [3, 1] {
            put_with_hosts(&registry, "www", created, &[]);
            assert_eq!(owner(&registry), Some(id("shop")));
            assert_eq!(problems(&registry, "shop"), 0);
            assert_eq!(problems(&registry, "www"), 1);
        }

        put_with_hosts(&registry, "www", 0, &[]);
        assert_eq!(owner(&registry), Some(id("www")));
        assert_eq!(problems(&registry, "shop"), 1);
        assert_eq!(problems(&registry, "www"), 0);

        registry.remove(&id("www"));
        put_with_hosts(&registry, "shop", 1, &[]);
        assert_eq!(owner(&registry), Some(id("blog")));
        assert_eq!(problems(&registry, "blog"), 0);
        assert_eq!(problems(&registry, "shop"), 0);

        registry.remove(&id("blog"));
        assert_eq!(owner(&registry), None);
    }

    #[test]
    fn a_contested_group_name_means_the_namespace_of_that_name() {
        let registry = Registry::new("own");
        for namespace in ["rival", "staging", "thief"] {
            let mut member = report(FunctionId::new(namespace, "web"), 0);
            Arc::make_mut(&mut member.spec).group = Some("staging".into());
            registry.put(member);
        }

        let members = registry.view().find_group("staging").unwrap();
        assert_eq!(&*members[0].id.namespace, "staging");

        registry.remove(&members[0].id);
        assert!(registry.view().find_group("staging").is_none());
    }

    #[test]
    fn a_member_has_no_route_and_shadows_nothing() {
        let rules = HostRules {
            function_domains: vec!["apps.example".to_owned()],
            ..HostRules::default()
        };
        let registry = Registry::with_hosts("own", rules);
        let other = FunctionId::new("b", "a");
        registry.put(report(other.clone(), 0));
        put_with_hosts(&registry, "blog", 1, &[HOST]);
        put_with_hosts(&registry, "www", 0, &[]);

        for name in ["www", "a.b"] {
            let mut member = report(id(name), 0);
            Arc::make_mut(&mut member.spec).has_routes = false;
            registry.put(member);
        }

        let view = registry.view();
        assert!(view.route("www").is_none());
        assert!(view.route_host("www.own.apps.example").is_none());
        assert_eq!(view.route("a.b").unwrap().id, other);
        assert_eq!(owner(&registry), Some(id("blog")));
        assert_eq!(
            view.function_or_member("own", "www.own").unwrap().id,
            id("www")
        );
    }

    #[test]
    fn plain_name_means_the_own_namespace() {
        let registry = Registry::new("own");
        for (namespace, name) in [("own", "a"), ("own", "a.b"), ("b", "a"), ("c", "a.b")] {
            registry.put(report(FunctionId::new(namespace, name), 0));
        }
        let view = registry.view();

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
            let routed = view.route(name).map(|function| function.id.to_string());
            assert_eq!(routed.as_deref(), expected, "{name}");
        }
    }

    proptest! {
        /// A view that is updated change by change holds what a map of all functions holds.
        #[test]
        fn views_follow_all_changes(
            changes in proptest::collection::vec((0..600_usize, 0..4_u32), 0..1500),
        ) {
            let registry = Registry::new("own");
            let mut model = BTreeMap::new();
            let mut changed = BTreeSet::new();
            let mut generation = 0;

            for (step, (number, replicas)) in changes.into_iter().enumerate() {
                let id = FunctionId::new(["own", "other"][number % 2], &format!("f{number}"));

                // Zero replicas stand for the function's removal.
                let previous = if replicas == 0 {
                    registry.remove(&id);
                    model.remove(&id)
                } else {
                    registry.put(report(id.clone(), replicas));
                    model.insert(id.clone(), replicas)
                };
                if previous.unwrap_or(0) != replicas {
                    changed.insert(id);
                }

                if step % 3 == 0 {
                    let expected = std::mem::take(&mut changed);
                    prop_assert_eq!(registry.changed_since(&mut generation), Some(expected));
                }
            }

            let view = registry.view();
            prop_assert_eq!(view.functions().len(), model.len());
            for (listed, (id, replicas)) in view.functions().iter().zip(model) {
                prop_assert_eq!(&listed.id, &id);
                prop_assert_eq!(listed.replicas_requested, replicas);
                prop_assert_eq!(view.function(&id).unwrap().replicas_requested, replicas);
            }
        }
    }

    #[test]
    fn reader_that_is_far_behind_reads_everything() {
        let registry = Registry::new("own");
        let mut early = 0;
        let mut late = 0;

        registry.put(report(id("first"), 1));
        assert_eq!(registry.changed_since(&mut early).unwrap().len(), 1);

        let reports = (0..CHANGES_KEPT).map(|number| report(id(&number.to_string()), 1));
        registry.update(reports.collect(), &[]);
        let changed = registry.changed_since(&mut early).unwrap();
        assert_eq!(changed.len(), CHANGES_KEPT);
        assert_eq!(registry.changed_since(&mut late), None);
        assert_eq!(registry.changed_since(&mut late), Some(BTreeSet::new()));
    }
}
