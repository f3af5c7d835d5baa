//! An immutable view of all functions and their endpoints.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::HeaderValue;
use parking_lot::Mutex;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::hash::stable_hash;
pub use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::net::host::HostRules;
use slimfaas_model::plan::{FunctionPlan, PodDrain, RoutePath};
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::{FunctionResources, Resources};
use slimfaas_model::scaling::autoscaler::Autoscaler;
use slimfaas_model::scaling::freeze::FrozenPods;
use slimfaas_model::scaling::group::{GroupId, GroupPhase};
use slimfaas_model::scaling::schedule::WakeMode;
use slimfaas_model::scaling::workload::{RecordedSleep, WakeStep, WorkloadState};
use slimfaas_model::service::{DirectConnections, FunctionServices};
use slimfaas_model::spec::{FunctionSpec, Pause, UpstreamProtocol};
use slimfaas_permits::{FunctionLimits, LimitedPod, Permits};
use slimfaas_platform::clock::{self, Tick};

use crate::calls::RequestGauge;
use crate::cordon::Retirement;
use crate::decision::{Decision, RequestHold};
use crate::deliveries::DeliveryLimiter;
use crate::health::EndpointHealth;
use crate::listing::Listing;
use crate::live::Live;
use crate::pod::{Pod, PodEnd, PodState};
use crate::reachability::{Reachability, UrlFailure};
use crate::usage::Usage;

/// Number of shards per view. A change copies one shard and the list of shards, so its cost hardly
/// depends on the number of functions.
const SHARDS: usize = 256;

/// Time after its last request in which a waiting page counts as open, in milliseconds. It allows
/// for differences between the gateways' clocks.
const PAGE_OPEN_MS: u64 = 15_000;

/// All functions at one moment. A request reads it once, so every stage sees the same functions.
pub struct View {
    own_namespace: Arc<str>,
    host_rules: Arc<HostRules>,
    /// The functions that have got a name from `SlimFaas/Hosts`.
    pub(crate) host_owners: Arc<BTreeMap<String, FunctionId>>,
    /// The namespaces whose functions are all in this view.
    pub(crate) listing: Arc<Listing>,
    /// Functions, sharded by the hash of their id.
    shards: Vec<Arc<Shard>>,
    /// Functions sorted by id, computed on first use.
    sorted: OnceLock<Vec<Arc<Function>>>,
    /// Whether a schedule has an `OnClick` period, computed on first use.
    has_on_click: OnceLock<bool>,
}

/// Functions with their keys: the hash of the id, inverted for a member without routes. A lookup
/// by the plain hash therefore skips those members, at no cost to requests.
type Shard = Vec<(u64, Arc<Function>)>;

impl View {
    pub(crate) fn new(own_namespace: &str, host_rules: HostRules) -> Self {
        Self {
            own_namespace: own_namespace.into(),
            host_rules: Arc::new(host_rules),
            host_owners: Arc::default(),
            listing: Arc::new(Listing::COMPLETE),
            shards: vec![Arc::default(); SHARDS],
            sorted: OnceLock::new(),
            has_on_click: OnceLock::new(),
        }
    }

    /// Returns a copy to apply changes to. Both views share the shards that stay unchanged.
    pub(crate) fn successor(&self) -> Self {
        Self {
            own_namespace: Arc::clone(&self.own_namespace),
            host_rules: Arc::clone(&self.host_rules),
            host_owners: Arc::clone(&self.host_owners),
            listing: Arc::clone(&self.listing),
            shards: self.shards.clone(),
            sorted: OnceLock::new(),
            has_on_click: OnceLock::new(),
        }
    }

    /// Inserts or replaces a function, before the view is published.
    pub(crate) fn insert(&mut self, function: &Arc<Function>) {
        let hash = hash(&function.id.namespace, &function.id.name);
        let shard = Arc::make_mut(&mut self.shards[shard_of(hash)]);
        let key = if function.spec.has_routes {
            hash
        } else {
            !hash
        };
        let entry = (key, Arc::clone(function));

        match shard.iter_mut().find(|(_, other)| other.id == function.id) {
            Some(existing) => *existing = entry,
            None => shard.push(entry),
        }
    }

    /// Removes a function, before the view is published.
    pub(crate) fn remove(&mut self, id: &FunctionId) {
        let hash = hash(&id.namespace, &id.name);
        let shard = Arc::make_mut(&mut self.shards[shard_of(hash)]);
        shard.retain(|(_, function)| function.id != *id);
    }

    /// Resolves a name like [`Self::route_from`] the gateway's own namespace, as for an operator.
    pub fn route(&self, name: &str) -> Option<&Arc<Function>> {
        self.route_from(&self.own_namespace, name)
    }

    /// Resolves the case-sensitive name after `/function/`: `name` in the caller's `home` namespace,
    /// `name.namespace` in any. A function `a.b` in `home` shadows `a` in namespace `b`.
    /// A member without routes is not found, and shadows nothing.
    pub fn route_from(&self, home: &str, name: &str) -> Option<&Arc<Function>> {
        self.find(home, name).or_else(|| {
            // Names may contain dots, namespaces may not.
            let (name, namespace) = name.rsplit_once('.')?;
            self.find(namespace, name)
        })
    }

    /// Resolves a name like [`Self::route_from`], or else as that of a member without routes. Only for
    /// callers who may see members, and never to forward a request.
    pub fn function_or_member(&self, home: &str, name: &str) -> Option<&Arc<Function>> {
        self.route_from(home, name)
            .or_else(|| self.function(&FunctionId::new(home, name)))
            .or_else(|| {
                let (name, namespace) = name.rsplit_once('.')?;
                self.function(&FunctionId::new(namespace, name))
            })
    }

    /// Resolves a normalized host name: one that `SlimFaas/Hosts` has got, or else an automatic one.
    pub fn route_host(&self, host: &str) -> Option<&Arc<Function>> {
        let labels = self.host_rules.function_labels(host)?;
        if self.host_rules.resembles_service(host) {
            return None;
        }

        match self.host_owners.get(host) {
            Some(owner) => self.routed_function(owner),
            None => self.find_by_labels(labels),
        }
    }

    /// Resolves the labels in front of a function domain. `name.namespace` comes first, so that a
    /// function with a dot in its name cannot take the host of a function in another namespace.
    pub(crate) fn find_by_labels(&self, labels: &str) -> Option<&Arc<Function>> {
        let qualified = labels
            .rsplit_once('.')
            .and_then(|(name, namespace)| self.find(namespace, name));
        qualified.or_else(|| self.find(&self.own_namespace, labels))
    }

    /// Returns the namespaces whose functions are all in this view.
    pub fn listing(&self) -> &Listing {
        &self.listing
    }

    /// Returns the gateway's own namespace.
    pub fn own_namespace(&self) -> &Arc<str> {
        &self.own_namespace
    }

    /// Returns whether the orchestrator has published its first list.
    pub fn has_started(&self) -> bool {
        *self.listing != Listing::Nothing
    }

    /// Returns whether a `name` that [`Self::route_from`] does not find belongs to no function.
    pub fn covers_name(&self, home: &str, name: &str) -> bool {
        let namespace = match name.rsplit_once('.') {
            Some((_, namespace)) => namespace,
            None => home,
        };
        self.listing.covers(namespace)
    }

    /// Returns whether a `host` that [`Self::route_host`] does not find belongs to no function.
    pub fn covers_host(&self, host: &str) -> bool {
        // A function of any namespace may list the host.
        if !self.has_started() {
            return false;
        }

        let labels = self.host_rules.function_labels(host);
        labels.is_none_or(|labels| self.covers_name(&self.own_namespace, labels))
    }

    /// Returns which host names belong to functions.
    pub fn host_rules(&self) -> &HostRules {
        &self.host_rules
    }

    /// Returns the name by which [`Self::route`] finds the function.
    pub fn name_of(&self, id: &FunctionId) -> String {
        id.name_from(&self.own_namespace)
    }

    /// Looks up a function or a member by id.
    pub fn function(&self, id: &FunctionId) -> Option<&Arc<Function>> {
        let hash = hash(&id.namespace, &id.name);
        let (_, function) = self.shards[shard_of(hash)]
            .iter()
            .find(|(key, function)| (*key == hash || *key == !hash) && function.id == *id)?;
        Some(function)
    }

    /// Returns how a pod of an earlier view has ended. That is unknown if its function has left the
    /// view, since the pods may go on.
    pub fn pod_end(&self, id: &FunctionId, pod: &Pod) -> Option<PodEnd> {
        pod.find_end(&self.function(id)?.pods)
    }

    /// Looks up a function by id, unless it is a member without routes.
    pub fn routed_function(&self, id: &FunctionId) -> Option<&Arc<Function>> {
        self.find(&id.namespace, &id.name)
    }

    fn find(&self, namespace: &str, name: &str) -> Option<&Arc<Function>> {
        let wanted = hash(namespace, name);
        let shard = &self.shards[shard_of(wanted)];
        let (_, function) = shard.iter().find(|(hash, function)| {
            *hash == wanted && *function.id.name == *name && *function.id.namespace == *namespace
        })?;
        Some(function)
    }

    /// Returns the members of each group, sorted by name. It reads all functions.
    pub fn groups(&self) -> BTreeMap<GroupId, Vec<Arc<Function>>> {
        by_group(self.functions())
    }

    /// Returns the members of the group `name.namespace`. A plain `name` is the group in the
    /// gateway's own namespace, or else in the namespace `name`, or else the only one of that name.
    pub fn find_group(&self, name: &str) -> Option<Vec<Arc<Function>>> {
        let mut groups = self.groups();
        let (group, namespace) = name.split_once('.').unwrap_or((name, &self.own_namespace));
        let id = GroupId {
            namespace: namespace.into(),
            name: group.into(),
        };
        if let Some(members) = groups.remove(&id) {
            return Some(members);
        }

        groups.retain(|other, _| *other.name == *name);
        if groups.len() > 1 {
            // A tenant must not take the name of another namespace's group by using it too.
            groups.retain(|other, _| *other.namespace == *name);
        }
        groups.into_values().next()
    }

    /// Returns a function with the other members of its group, if it has one.
    pub fn with_group(&self, id: &FunctionId) -> Vec<Arc<Function>> {
        let Some(function) = self.function(id) else {
            return Vec::new();
        };
        if function.spec.group.is_none() {
            return vec![Arc::clone(function)];
        }

        let neighbours = self.functions_in(&id.namespace).iter();
        let members = neighbours.filter(|other| other.shares_group_with(function));
        members.cloned().collect()
    }

    /// Returns whether a function or its group has an `Off` or `OnClick` period, and so sleeps even
    /// where it cannot sleep on demand.
    pub fn sleeps_by_schedule(&self, function: &Function) -> bool {
        self.functions_in(&function.id.namespace)
            .iter()
            .filter(|other| other.id == function.id || other.shares_group_with(function))
            .filter_map(|member| member.spec.schedule.as_ref())
            .flat_map(|schedule| &schedule.periods)
            .any(|period| period.mode.is_off())
    }

    /// Iterates over all functions in unspecified order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Function>> {
        self.shards
            .iter()
            .flat_map(|shard| shard.iter())
            .map(|(_, function)| function)
    }

    /// Returns all functions sorted by id. The first call on a view sorts them; use [`Self::iter`]
    /// where changes are frequent.
    pub fn functions(&self) -> &[Arc<Function>] {
        self.sorted.get_or_init(|| {
            let mut functions: Vec<_> = self.iter().cloned().collect();
            functions.sort_unstable_by(|one, other| one.id.cmp(&other.id));
            functions
        })
    }

    /// Returns those of [`Self::functions`] that are in one namespace.
    pub fn functions_in(&self, namespace: &str) -> &[Arc<Function>] {
        let all = self.functions();
        let start = all.partition_point(|function| *function.id.namespace < *namespace);
        let end = all.partition_point(|function| *function.id.namespace <= *namespace);
        &all[start..end]
    }

    /// Returns whether any function has an `OnClick` period. Only the first call on a view reads the
    /// schedules.
    pub fn has_on_click_period(&self) -> bool {
        *self.has_on_click.get_or_init(|| {
            self.iter()
                .filter_map(|function| function.spec.schedule.as_ref())
                .flat_map(|schedule| &schedule.periods)
                .any(|period| period.mode == WakeMode::OnClick)
        })
    }
}

/// Returns the members of each group among `functions`, in their order. No group is empty.
pub fn by_group(functions: &[Arc<Function>]) -> BTreeMap<GroupId, Vec<Arc<Function>>> {
    let mut groups: BTreeMap<GroupId, Vec<_>> = BTreeMap::new();
    for function in functions {
        if let Some(group) = function.group() {
            groups.entry(group).or_default().push(Arc::clone(function));
        }
    }
    groups
}

fn hash(namespace: &str, name: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (namespace, name).hash(&mut hasher);
    hasher.finish()
}

fn shard_of(hash: u64) -> usize {
    usize::try_from(hash % SHARDS as u64).expect("less than the number of shards")
}

/// A function at one moment.
#[derive(Clone)]
pub struct Function {
    /// Namespace and name of the function.
    pub id: FunctionId,
    /// Kind of the function's workload.
    pub kind: WorkloadKind,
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
    /// The facts that decide whether the workload may stop, and how it comes back.
    pub workload: WorkloadState,
    /// All pods, ready or not.
    pub pods: Vec<Pod>,
    /// Endpoints of the ready pods, without the cordoned ones if there are others.
    pub endpoints: Arc<[Arc<Endpoint>]>,
    /// Endpoints of all ready pods.
    pub ready_endpoints: Arc<[Arc<Endpoint>]>,
    /// The ready endpoints, and the retired ones of pods that may become ready. The per-pod limit
    /// applies to both, since a pod that has failed its readiness probe may still have calls.
    pub limited_endpoints: Arc<[Arc<Endpoint>]>,
    /// How the function is reached, scaled and put to sleep, and which features conflict.
    pub plan: Arc<FunctionPlan>,
    /// The Services that can wake the function.
    pub services: Arc<FunctionServices>,
    /// The CPU and memory requests of the pods.
    pub resources: FunctionResources,
    /// The requests that wait even if there is an endpoint.
    pub hold: RequestHold,
    /// Any call may be sent: there is an endpoint, and no hold for it.
    pub is_serving: bool,
    /// Requests wait only because all pods are cordoned, for a scale-down that keeps some of them.
    pub awaits_scale_down: bool,
    /// Time until which a request may come from a browser that has waited on the waiting page.
    pub reloads_until: Tick,
    /// Counters that live as long as the function, across views.
    pub live: Arc<Live>,
}

impl Function {
    /// Returns whether the function serves, or does so again after the moment of a scale-down.
    pub fn is_awake(&self) -> bool {
        self.is_serving || self.awaits_scale_down
    }

    /// Returns the callers that its Services must lead to a gateway. Just after a wake, they
    /// include the reload of an open waiting page, which a gateway may have to repeat.
    pub fn service_hold(&self, now: Tick) -> RequestHold {
        if now < self.reloads_until
            && clock::unix_millis().abs_diff(self.live.browser_waited_at()) < PAGE_OPEN_MS
        {
            return self.hold.max(RequestHold::NonMembers);
        }
        self.hold
    }

    /// Returns whether the queue may deliver to the function.
    pub fn takes_queued_calls(&self) -> bool {
        self.is_awake() && self.spec.has_routes && self.hold != RequestHold::Queued
    }

    /// Returns the number of replicas that can serve requests, including cordoned ones.
    pub fn replicas_ready(&self) -> u32 {
        u32::try_from(self.ready_endpoints.len()).unwrap_or(u32::MAX)
    }

    /// Returns the number of replicas that this gateway has ejected.
    pub fn replicas_ejected(&self) -> u32 {
        let endpoints = self.endpoints.iter();
        let ejected = endpoints.filter(|endpoint| endpoint.health.is_ejected());
        u32::try_from(ejected.count()).unwrap_or(u32::MAX)
    }

    /// Returns the number of replicas that other workloads can rely on.
    pub fn replicas_routable(&self) -> u32 {
        // A database opens its port before it has recovered its data, and fails queries meanwhile.
        let is_probe_conclusive = self.workload.has_http_probe || !self.plan.sleep.has_claim;
        if is_probe_conclusive && self.is_routed_by_probes() && !self.services.awaits_handover {
            self.replicas_started().max(self.replicas_ready())
        } else {
            self.replicas_started()
        }
    }

    /// Returns whether all Services lead to the pods that pass the gateway's probes. Otherwise some
    /// callers depend on kube-proxy or on DNS records, which follow the kubelet.
    fn is_routed_by_probes(&self) -> bool {
        let mut routes = self.plan.traffic.selecting();
        self.spec.wakes_on_service
            && routes.all(|route| {
                route.path == RoutePath::Switched && self.services.is_waking(&route.service)
            })
    }

    /// Returns the ready replicas from which dependents may start. They wait for no replica that
    /// the gateway would not add, because an autoscaler, the owner or an operator sets the number.
    pub fn replicas_to_be_ready(&self) -> u32 {
        let at_start = self.spec.replicas_to_be_ready();
        let is_set_by_others = self.autoscaler.is_some()
            || self.spec.pause.is_some()
            || self.workload.operated.is_some();
        if is_set_by_others {
            at_start.min(self.replicas_requested).max(1)
        } else {
            at_start
        }
    }

    /// Returns whether a member has enough routable replicas to serve its group.
    pub fn can_serve_group(&self) -> bool {
        if let Some(operated) = &self.workload.operated
            && !operated.is_ready
        {
            return false;
        }

        self.replicas_routable() >= self.replicas_required()
    }

    /// Returns the replicas that a member needs to serve. A StatefulSet may need a quorum.
    fn replicas_required(&self) -> u32 {
        if self.kind == WorkloadKind::StatefulSet {
            self.replicas_requested / 2 + 1
        } else {
            1
        }
    }

    /// Returns the step that keeps a member from serving its group, if there is one.
    pub(crate) fn wake_step(&self) -> Option<WakeStep> {
        if self.can_serve_group() {
            return None;
        }

        let has_ready = self.replicas_ready() > 0;
        let has_starting = self.pods.iter().any(|pod| pod.state == PodState::Starting);
        Some(match self.workload.wake_step {
            _ if has_ready && self.services.awaits_handover => WakeStep::Routing,
            Some(step) => step,
            // Local processes report no steps.
            None if has_starting => WakeStep::Program,
            None if (1..self.replicas_required()).contains(&self.replicas_up()) => {
                WakeStep::Majority
            }
            None if has_ready => WakeStep::Routing,
            None => WakeStep::Pod,
        })
    }

    /// Returns the number of routable replicas whose Services no longer need the gateway's probes.
    pub fn replicas_started(&self) -> u32 {
        if self.services.awaits_handover {
            return 0;
        }
        self.workload
            .replicas_routable
            .unwrap_or(self.replicas_ready())
    }

    /// Returns the ready replicas that the status shows. A function counts only the pods that
    /// accept its calls, unless it names no port and no call waits.
    pub fn replicas_up(&self) -> u32 {
        let needs_port = if self.plan.lacks_port() {
            self.usage(Tick::of(clock::now())).waiting() > 0
        } else {
            self.spec.has_routes
        };
        if needs_port {
            return self.replicas_ready();
        }
        self.replicas_ready().max(self.replicas_routable())
    }

    /// Returns whether a route or a waking Service leads to the function.
    pub fn is_callable(&self) -> bool {
        self.spec.has_routes || !self.plan.traffic.routes.is_empty()
    }

    /// Returns the grace period for the stop that is decided now; `None` keeps the template's.
    pub fn drain_time(&self) -> Option<Duration> {
        match self.plan.sleep.drain {
            PodDrain::Declared(time) => Some(time),
            PodDrain::IfConnected(time) if self.live.decision().calls_members => Some(time),
            PodDrain::IfConnected(_) | PodDrain::None => None,
        }
    }

    /// Returns whether any stop may have a [`Self::drain_time`].
    pub fn may_drain(&self) -> bool {
        self.plan.sleep.drain != PodDrain::None
    }

    /// Returns whether no call starts the workload, because of a pause or of its owner.
    pub fn is_kept_stopped(&self) -> bool {
        self.spec.pause == Some(Pause::Stopped) || self.workload.is_stopped_by_owner
    }

    /// Returns whether the workload is a member that an autoscaler keeps at zero for its owner.
    pub fn is_stopped_by_autoscaler(&self) -> bool {
        self.workload
            .is_stopped_by_autoscaler(self.autoscaler.as_deref())
    }

    /// Returns the time at zero replicas by the sleep record, which outlives the gateways.
    pub fn asleep_for(&self, now_unix_ms: u64) -> Option<Duration> {
        if self.replicas_requested > 0 {
            return None;
        }
        let since = u64::try_from(self.workload.sleep?.since).ok()?;
        Duration::from_millis(now_unix_ms).checked_sub(Duration::from_secs(since))
    }

    /// Returns whether the function has replicas only because its namespace is in a dry run.
    pub fn would_be_stopped(&self) -> bool {
        self.replicas_requested > 0
            && self
                .dry_decision()
                .is_some_and(|decision| !decision.wants_replicas())
    }

    /// Returns the function as it would be if the stops of its dry run had happened. Outside of a
    /// dry run, that is the function itself.
    pub fn assumed(self: &Arc<Self>) -> Arc<Self> {
        let Some(decision) = self.dry_decision() else {
            return Arc::clone(self);
        };

        let mut assumed = Self::clone(self);
        if decision.pauses_autoscaler {
            assumed.autoscaler = None;
        }
        if self.would_be_stopped() {
            assumed.replicas_requested = 0;
            assumed.pods.clear();
            assumed.ready_endpoints = Arc::default();
            assumed.workload.replicas_routable = Some(0);
            assumed.workload.sleep = Some(RecordedSleep {
                replicas: self.replicas_requested,
                since: clock::utc().timestamp(),
                forced: decision.forced_stop,
            });
        }
        Arc::new(assumed)
    }

    fn dry_decision(&self) -> Option<Arc<Decision>> {
        // The last decision may be older than the end of the dry run.
        if !self.spec.run_mode.is_dry() {
            return None;
        }
        self.live.decision().dry_run.clone()
    }

    /// Returns the group with which the function sleeps and wakes.
    pub fn group(&self) -> Option<GroupId> {
        let name = self.spec.group.clone()?;
        let namespace = Arc::clone(&self.id.namespace);
        Some(GroupId { namespace, name })
    }

    /// Returns whether both functions are members of the same group.
    pub fn shares_group_with(&self, other: &Self) -> bool {
        self.spec.group.is_some() && self.group() == other.group()
    }

    /// Returns the phase of the function's group, once the scaler has decided.
    pub fn group_phase(&self) -> Option<GroupPhase> {
        Some(self.live.decision().group.as_ref()?.phase)
    }

    /// Reads everything that uses the function at this moment.
    pub fn usage(&self, now: Tick) -> Usage {
        Usage {
            queue: self.live.queue(),
            calls: self.live.calls.total(),
            direct: self.live.direct.read(&self.pods, now),
        }
    }

    /// Returns whether the function has a concurrency limit that needs permits.
    pub fn is_limited(&self) -> bool {
        self.spec.concurrency.needing_permits().is_set()
    }

    /// Returns the concurrency limits of the function and its endpoints, for permit transfers.
    pub fn limits(&self) -> FunctionLimits<'_, Endpoint> {
        FunctionLimits::new(
            self.spec.concurrency,
            &self.live.permits,
            &self.limited_endpoints,
        )
    }

    /// Summarizes the connections to the pods that bypass the gateways.
    pub fn direct_connections(&self) -> DirectConnections {
        self.live.direct.read(&self.pods, Tick::of(clock::now()))
    }

    /// Returns the requests that are saved now, compared with the replicas before the sleep, or
    /// else with `ReplicasAtStart`.
    pub fn saved_requests(&self) -> Resources {
        if self.workload.is_stopped_by_owner {
            return Resources::default();
        }

        let replicas_awake = match self.workload.sleep {
            Some(sleep) => sleep.replicas,
            None => self.spec.replicas_at_start,
        };
        let pods = u64::from(self.replicas_requested).max(self.pods.len() as u64);
        let stopped = u64::from(replicas_awake).saturating_sub(pods);
        self.resources.per_replica.times(stopped) + self.resources.released
    }

    /// Summarizes the current freezer states of the pods.
    pub fn frozen_pods(&self) -> FrozenPods {
        self.live
            .freezing
            .track_pods(&self.pods, Tick::of(clock::now()))
    }
}

/// The address of a pod, with the number of requests in flight to it from this process.
#[derive(Debug)]
pub struct Endpoint {
    /// Key of the endpoint in connection pools. It is never reused within this process.
    pub id: u64,
    /// Name of the pod.
    pub pod: Arc<str>,
    /// The id of the pod's instance, if the endpoint is in the registry.
    instance: u64,
    /// The [`stable_hash`] of the pod's name, by which sessions refer to the pod.
    pub tag: u64,
    /// Base URL of requests.
    pub url: BaseUrl,
    /// The endpoint for the pod's direct URL; see [`Self::direct`].
    direct: Option<Arc<Endpoint>>,
    /// Outcome of the latest connection attempts.
    reachability: Mutex<Reachability>,
    /// HTTP version that the pod speaks.
    pub protocol: UpstreamProtocol,
    /// HTTP/1.1 connections are not reused after a request with a body.
    pub closes_after_body: bool,
    /// The `Host` header of requests to it.
    pub authority: HeaderValue,
    /// Requests that hold a slot.
    pub in_flight: RequestGauge,
    /// This gateway's permits under the per-pod concurrency limit.
    pub permits: Permits,
    /// Limiter for event deliveries to this endpoint.
    pub deliveries: DeliveryLimiter,
    /// The pod is unready, cordoned or gone. Set before `in_flight` is read to stop the pod, and
    /// read after a request has incremented `in_flight`: both are sequentially consistent, so one
    /// of the two always sees the other.
    retired: AtomicBool,
    /// The retirement exempts the sessions that are bound to the pod. It is ordered like `retired`.
    keeps_sessions: AtomicBool,
    /// The part of `in_flight` that the pod has answered with 202, and has yet to report on.
    pub accepted: RequestGauge,
    /// The recent outcomes of its calls.
    pub health: EndpointHealth,
}

impl Endpoint {
    /// Creates an endpoint with a new id and no permits.
    pub fn new(pod: &Arc<str>, url: BaseUrl, protocol: UpstreamProtocol) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let authority = HeaderValue::from_str(&url.authority())
            .unwrap_or_else(|_not_a_header| HeaderValue::from_static("function"));
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            pod: Arc::clone(pod),
            instance: 0,
            tag: stable_hash(&[pod.as_bytes()]),
            url,
            direct: None,
            reachability: Mutex::default(),
            protocol,
            closes_after_body: false,
            authority,
            in_flight: RequestGauge::default(),
            permits: Permits::default(),
            deliveries: DeliveryLimiter::default(),
            retired: AtomicBool::new(false),
            keeps_sessions: AtomicBool::new(false),
            accepted: RequestGauge::default(),
            health: EndpointHealth::default(),
        }
    }

    /// Creates the endpoint of a pod, whose calls go to `url`.
    pub(crate) fn for_pod(pod: &Pod, url: &BaseUrl, spec: &FunctionSpec) -> Self {
        let mut endpoint = Self::new(&pod.name, url.clone(), spec.protocol);
        endpoint.instance = pod.instance.id;
        endpoint.closes_after_body = spec.closes_after_body;

        if let Some(direct_url) = &pod.direct_url {
            let mut direct = Self::new(&pod.name, direct_url.clone(), spec.protocol);
            direct.closes_after_body = spec.closes_after_body;
            endpoint.direct = Some(Arc::new(direct));
        }
        endpoint
    }

    /// Returns whether [`Self::for_pod`] would reach the same instance in the same way as this
    /// endpoint.
    pub(crate) fn reaches(self: &Arc<Self>, pod: &Pod, url: &BaseUrl, spec: &FunctionSpec) -> bool {
        let direct_url = pod.direct_url.as_ref().unwrap_or(url);
        self.instance == pod.instance.id
            && self.url == *url
            && self.direct().url == *direct_url
            && self.protocol == spec.protocol
            && self.closes_after_body == spec.closes_after_body
    }

    /// Returns the endpoint to connect to for requests that must reach this pod, and not any pod of
    /// its Service. Such requests are still counted at `self`.
    pub fn direct(self: &Arc<Self>) -> &Arc<Self> {
        self.direct.as_ref().unwrap_or(self)
    }

    /// Records a successful connection attempt.
    pub fn record_connected(&self) {
        *self.reachability.lock() = Reachability::Reachable;
    }

    /// Records a failed connection attempt. Returns true if the URL has just turned out to be
    /// misconfigured.
    pub fn record_failure(&self, failure: UrlFailure, now: Tick) -> bool {
        let mut state = self.reachability.lock();
        if *state == Reachability::Misconfigured {
            return false;
        }

        *state = match failure {
            UrlFailure::Tls => Reachability::Misconfigured,
            UrlFailure::Service => state.after_service_failure(now),
        };
        *state == Reachability::Misconfigured
    }

    /// Returns whether connections fail, but its Service may merely not route to the pod yet.
    pub fn is_lagging(&self) -> bool {
        matches!(*self.reachability.lock(), Reachability::Lagging { .. })
    }

    /// Returns the number of requests in flight from this gateway.
    #[inline]
    pub fn in_flight(&self) -> u32 {
        self.in_flight.get()
    }

    /// Returns whether the pod is unready, cordoned or gone, and must get no new requests.
    pub fn is_retired(&self) -> bool {
        self.retired.load(Ordering::SeqCst)
    }

    /// Returns whether the sessions that are bound to the pod may send requests, as they may while
    /// it drains.
    pub fn serves_sessions(&self) -> bool {
        !self.is_retired() || self.keeps_sessions.load(Ordering::SeqCst)
    }

    pub(crate) fn retire(&self, retirement: Retirement) {
        let keeps_sessions = retirement == Retirement::ExceptSessions;
        self.keeps_sessions.store(keeps_sessions, Ordering::SeqCst);
        self.retired.store(true, Ordering::SeqCst);
    }

    /// Forgets the failures of a pod that has become ready, whose Service may lag again.
    pub(crate) fn forget_failures(self: &Arc<Self>) {
        for endpoint in [self, self.direct()] {
            endpoint.health.reset();
            *endpoint.reachability.lock() = Reachability::default();
        }
    }

    pub(crate) fn uncordon(&self) {
        self.retired.store(false, Ordering::SeqCst);
    }
}

impl LimitedPod for Endpoint {
    fn id(&self) -> u64 {
        self.id
    }

    fn name(&self) -> &str {
        &self.pod
    }

    fn permits(&self) -> &Permits {
        &self.permits
    }

    fn is_avoided(&self) -> bool {
        self.is_retired() || self.health.penalty().is_some()
    }

    fn has_waiters(&self) -> bool {
        self.deliveries.is_slot_awaited()
    }

    fn notify_waiters(&self) {
        self.deliveries.slot_freed();
    }
}
