//! Lets Services wake their functions; `docs/reference/services.md` describes the behaviour.
//!
//! Every gateway follows the EndpointSlices, and publishes their ports and states in the registry.
//! The leader also writes them, and lets the scaler stop the last pod only after a closing.
//!
//! This file gathers the inputs and executes. `decide` derives the status and the slices of one
//! function, `own_nodes` reads the reports that its stop needs, `way_back` checks that its callers
//! could wake it, and `ports` assigns its ports on the gateways.

mod decide;
mod own_nodes;
mod ports;
mod way_back;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::stream;
use futures::stream::{BoxStream, FuturesUnordered, StreamExt};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use slimfaas_kube_objects::bounds;
use slimfaas_kube_objects::client::{CONFLICT, NOT_FOUND};
use slimfaas_kube_objects::decode::Decode as _;
use slimfaas_kube_objects::object::{FIELD_MANAGER, Uid};
use slimfaas_kube_objects::services::slice;
use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_kube_objects::watches;
use slimfaas_kube_objects::watches::WatchNotice;
use slimfaas_model::function::FunctionId;
use slimfaas_model::plan::{
    AgentSupport, Conflict, FunctionPlan, PolicyConflict, RoutePath, ScaleToZero,
};
use slimfaas_model::scaling::group::SleepAbility;
use slimfaas_model::service::switch::{ClosingOutcome, SliceMode, SwitchInput};
use slimfaas_model::service::{FunctionServices, StopBlocker};
use slimfaas_model::share::Tally;
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock::{Instant, Tick};
use slimfaas_platform::readiness::ReadinessBlocker;
use slimfaas_platform::{clock, drain};
use slimfaas_registry::decision::RequestHold;
use slimfaas_registry::view::Function;

use self::decide::{PodSummary, SliceWrite, SwitchFacts, SwitchedFunction};
use self::own_nodes::OwnNodes;
use self::ports::{PortPool, ReleasedPorts};
use self::way_back::{TrialDemand, TrialSubject};
use crate::index::Index;
use crate::index::addresses::FunctionAddresses;
use crate::index::gateways::{GatewayEndpoints, gateway_endpoints};
use crate::index::policies::{TrialOutcomes, WayBack};
use crate::intake::{Charged, FactPurpose};
use crate::slice_owner::SliceOwner;
use crate::state::KubeOrchestrator;
use crate::trial;
use crate::turns::{TurnQueue, WorkerTurn};
use crate::write_queue::{FinishedWrite, WriteQueue};

/// Interval at which a function is checked during a switch.
const SWITCH_PERIOD: Duration = Duration::from_millis(50);
/// Interval at which all functions with Services are checked, since the reports of agents expire
/// with time. A check resolves no plan.
const REST_PERIOD: Duration = Duration::from_secs(2);
/// Time before the same write is repeated, in which the watch shows its result.
const REWRITE_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of functions of one namespace whose slices are written at once.
const WRITES_MAX: usize = 8;
/// Maximum number of functions of one namespace whose pods are tried at once.
const TRIALS_MAX: usize = 8;
/// Maximum number of ports of one function that are tried.
const TRIAL_PORTS_MAX: usize = 64;
/// Maximum number of watch events that are applied together.
const WATCH_BATCH_MAX: usize = 512;

/// An event of the watch of EndpointSlices.
enum SliceChange {
    Applied(Uid, Box<ServiceSlice>),
    Notice(WatchNotice),
}

impl Charged for SliceChange {
    fn purpose(&self) -> FactPurpose {
        FactPurpose::Restore
    }

    fn bytes(&self) -> usize {
        match self {
            // Each slice may name a function of its own, whose map has room for more.
            Self::Applied(_, slice) => 4 * bounds::weight(&**slice),
            Self::Notice(..) => 0,
        }
    }
}

struct FinishedTrial {
    function: FunctionId,
    subject: TrialSubject,
    outcomes: TrialOutcomes,
}

/// Returns whether a trial connection that succeeds would end a conflict.
fn may_end_by_trial(conflict: &Conflict) -> bool {
    matches!(
        conflict,
        Conflict::NetworkPolicy(
            PolicyConflict::BlocksGateway { .. }
                | PolicyConflict::Unreachable { .. }
                | PolicyConflict::OtherIpFamily(_)
        )
    )
}

struct SwitchWorker {
    kube: Arc<KubeOrchestrator>,
    /// The first list of slices is not complete.
    awaits_list: bool,
    /// The functions that have slices, or ask for them.
    functions: BTreeMap<FunctionId, SwitchedFunction>,
    /// The function of each slice.
    owners: BTreeMap<Uid, FunctionId>,
    /// Every gateway follows these, since it may become the leader.
    released_ports: ReleasedPorts,
    gateways: GatewayEndpoints,
    /// Functions to check in the next pass.
    due: BTreeSet<FunctionId>,
    /// Functions that were due, and await the turn of their namespace.
    turns: TurnQueue,
    /// Functions to check at the next [`SWITCH_PERIOD`].
    switching: BTreeSet<FunctionId>,
    /// Functions that were due before their namespace was listed.
    unknown: BTreeSet<FunctionId>,
    /// Time at which all functions are due.
    next_resync: Instant,
    writes: WriteQueue<FunctionId, Vec<ServiceSlice>>,
    trials: FuturesUnordered<BoxFuture<'static, FinishedTrial>>,
    /// The number of those trials in each namespace.
    trial_counts: Tally<Arc<str>, usize>,
}

/// Watches and writes the gateways' EndpointSlices until `end`. `readiness_blocker` is dropped once
/// the gateway knows their ports.
pub(crate) async fn run(
    kube: Arc<KubeOrchestrator>,
    readiness_blocker: ReadinessBlocker,
    mut end: drain::Watch,
) {
    // Without the option, the gateway has no permission to list slices.
    let changes = match kube.options.service_ports {
        Some(_) => watch_slices(&kube),
        None => stream::empty().boxed(),
    };
    let mut changes = changes.ready_chunks(WATCH_BATCH_MAX);

    let mut worker = SwitchWorker::new(Arc::clone(&kube));
    let mut readiness_blocker = Some(readiness_blocker);

    loop {
        // With an incomplete list of slices, the leader could assign a port that is in use.
        if !worker.awaits_list {
            worker.reconcile_due().await;
            if worker.turns.round().is_empty() {
                drop(readiness_blocker.take());
            }
        }

        let next_pass = worker.next_pass();
        tokio::select! {
            biased; // events before timers
            () = end.signaled() => return,
            Some(batch) = changes.next() => worker.observe(batch),
            Some(finished) = worker.writes.next_finished() => worker.finish_write(finished),
            Some(finished) = worker.trials.next() => worker.finish_trial(finished),
            () = kube.switches.notified() => {}
            () = kube.registry.agents.handover_reported() => {}
            () = clock::until(Some(next_pass)) => {}
        }
        worker.resync_if_due();
    }
}

fn watch_slices(kube: &Arc<KubeOrchestrator>) -> BoxStream<'static, SliceChange> {
    let reader = Arc::clone(kube);
    kube.intake.follow(
        watches::api(&kube.clients.background, &kube.namespaces.scope()),
        watches::config().labels(slice::SELECTOR),
        move |object| read_slice(&reader, &object),
        SliceChange::Notice,
    )
}

/// Reads a slice, unless it belongs to another installation.
fn read_slice(kube: &KubeOrchestrator, object: &EndpointSlice) -> Option<SliceChange> {
    let slice = ServiceSlice::of(object)?;
    let owner = SliceOwner::of(&kube.namespaces, &slice.function.namespace);
    if !owner.accepts(object.owner_references()) {
        return None;
    }
    Some(SliceChange::Applied(object.uid()?.into(), Box::new(slice)))
}

impl SwitchWorker {
    fn new(kube: Arc<KubeOrchestrator>) -> Self {
        Self {
            turns: TurnQueue::new(&kube.options.namespace),
            awaits_list: kube.options.service_ports.is_some(),
            kube,
            functions: BTreeMap::new(),
            owners: BTreeMap::new(),
            released_ports: ReleasedPorts::default(),
            gateways: GatewayEndpoints::default(),
            due: BTreeSet::new(),
            switching: BTreeSet::new(),
            unknown: BTreeSet::new(),
            next_resync: clock::now() + REST_PERIOD,
            writes: WriteQueue::new(WRITES_MAX),
            trials: FuturesUnordered::new(),
            trial_counts: Tally::default(),
        }
    }

    fn next_pass(&self) -> Instant {
        let next_check = if self.switching.is_empty() {
            self.next_resync
        } else {
            clock::now() + SWITCH_PERIOD
        };
        self.turns
            .next_round()
            .map_or(next_check, |round| round.min(next_check))
    }

    fn resync_if_due(&mut self) {
        let now = clock::now();
        if now >= self.next_resync {
            self.next_resync = now + REST_PERIOD;
            self.due.append(&mut self.unknown);
            self.due.extend(self.functions.keys().cloned());
        }
    }

    fn observe(&mut self, changes: Vec<SliceChange>) {
        for change in changes {
            match change {
                SliceChange::Applied(uid, slice) => self.put_slice(uid, *slice),
                SliceChange::Notice(notice) => self.apply_notice(notice),
            }
        }
        self.publish_ports();
    }

    fn apply_notice(&mut self, notice: WatchNotice) {
        match notice {
            WatchNotice::Gone(uid) => self.remove_slice(&uid),
            WatchNotice::Listed => {
                self.due.append(&mut self.unknown);
                self.awaits_list = false;
            }
            WatchNotice::Failed(error) => {
                let is_denied = self.kube.report_watch_failure("endpointslices", &error);
                if is_denied {
                    // Functions are served even without permission to list slices.
                    self.awaits_list = false;
                }
            }
        }
    }

    fn put_slice(&mut self, uid: Uid, slice: ServiceSlice) {
        // The former version may have named another function.
        self.remove_slice(&uid);

        let id = slice.function.clone();
        self.due.insert(id.clone());
        self.owners.insert(Uid::clone(&uid), id.clone());
        let state = self.functions.entry(id).or_default();
        state.slices.insert(uid, slice);
    }

    fn remove_slice(&mut self, uid: &Uid) {
        let Some(id) = self.owners.remove(uid) else {
            return;
        };

        if let Some(state) = self.functions.get_mut(&id) {
            state.slices.remove(uid);
        }
        self.due.insert(id);
    }

    /// Returns the slices of the served namespaces. Any other may be forged.
    fn served_slices<'a>(&'a self, index: &'a Index) -> impl Iterator<Item = &'a ServiceSlice> {
        self.functions
            .iter()
            .filter(|(id, _)| !index.namespaces.is_foreign(&id.namespace))
            .flat_map(|(_, state)| state.slices.values())
    }

    fn publish_ports(&mut self) {
        let Some(range) = &self.kube.options.service_ports else {
            return;
        };
        // A forged slice would get another's port, and keep it, merely by being listed first.
        if self.awaits_list {
            return;
        }

        let index = self.kube.index();
        let slices = self.served_slices(&index);

        let registry = &self.kube.registry;
        let former = registry.service_ports();
        let mut ports = slice::port_owners(slices, &former.borrow());
        ports.retain(|port, _| range.contains(port));

        self.released_ports
            .record(&former.borrow(), &ports, clock::now());
        registry.set_service_ports(ports);
    }

    fn finish_write(&mut self, finished: FinishedWrite<FunctionId, Vec<ServiceSlice>>) {
        let id = finished.key;
        self.writes
            .postpone(id.clone(), finished.write, REWRITE_DELAY);
        let Some(state) = self.functions.get_mut(&id) else {
            return;
        };

        if let Err(error) = &finished.result {
            let is_denied = self.kube.permissions.report_if_request_denied(error);
            if !is_denied && state.write_error.is_none() {
                tracing::warn!(
                    %error,
                    function = %id,
                    "failed to write an EndpointSlice; will retry"
                );
            }
        }

        state.write_error = finished.result.err().map(|error| error.to_string());
        self.due.insert(id);
    }

    fn finish_trial(&mut self, finished: FinishedTrial) {
        let id = finished.function;
        self.trial_counts.remove(&id.namespace, 1);

        if let Some(state) = self.functions.get_mut(&id) {
            state
                .trial
                .finish(&finished.subject, finished.outcomes, clock::now());
            self.due.insert(id);
        }
    }

    async fn reconcile_due(&mut self) {
        self.refresh_environment();
        if self.kube.switches.take_namespaces_changed() {
            self.due.append(&mut self.unknown);
            self.publish_ports();
        }

        let mut due = std::mem::take(&mut self.due);
        due.append(&mut self.switching);
        due.append(&mut self.kube.switches.take_changed());
        self.turns.extend(due);

        for namespace in self.turns.round() {
            let mut turn = WorkerTurn::begin(namespace);
            while let Some(id) = self.turns.pop(&mut turn) {
                if self.is_known(&id) {
                    self.reconcile(&id);
                } else {
                    self.unknown.insert(id);
                }
            }
            self.turns.charge(&turn);
            self.turns.yield_if_due().await;
        }
    }

    /// Returns whether a function and its slices are listed, or are known not to exist.
    fn is_known(&self, id: &FunctionId) -> bool {
        let is_listed = self
            .kube
            .index()
            .namespaces
            .listing()
            .is_settled(&id.namespace);
        if !is_listed {
            return false;
        }

        // An unknown function may be of a custom kind whose list has failed.
        let view = self.kube.registry.view();
        view.function(id).is_some() || view.listing().is_settled(&id.namespace)
    }

    /// Reads the gateways and the agents, on which the plans of functions with Services depend.
    fn refresh_environment(&mut self) {
        let now = Tick::of(clock::now());
        let agents = if self.kube.registry.agents.is_any_reporting(now) {
            AgentSupport::Available
        } else {
            AgentSupport::NotReporting
        };

        let mut index = self.kube.index_mut();
        let mut gateways = match self.kube.gateway_workload.get() {
            Some(workload) => {
                gateway_endpoints(&index.pods, workload, &index.desired_pods(workload))
            }
            None => GatewayEndpoints::default(),
        };
        gateways.remove_silent(&self.kube.registry.silent_peers(), clock::now());

        let former = index.gateways.environment;
        index.gateways.environment.agents = agents;
        index.gateways.environment.is_ipv6 = gateways.is_ipv6;
        index.gateways.environment.is_dual_stack = gateways.is_dual_stack;

        let affects_plans = index.gateways.environment != former;
        if affects_plans {
            for state in self.functions.values_mut() {
                state.has_current_plan = false;
            }
        }
        if affects_plans || gateways != self.gateways {
            self.gateways = gateways;
            self.due.extend(self.functions.keys().cloned());
        }
    }

    /// Publishes the state of one function's Services, and as the leader advances it.
    fn reconcile(&mut self, id: &FunctionId) {
        let function = self.kube.registry.view().function(id).cloned();
        let wakes_on_service = function
            .as_ref()
            .is_some_and(|function| function.spec.wakes_on_service);
        let is_served = self.kube.index().namespaces.serves(&id.namespace);
        let is_named_by_service = is_served && self.kube.index().services.names_function(id);
        let has_leftovers = self.leftovers(id).is_some_and(|names| !names.is_empty());
        let uses_services = wakes_on_service || is_named_by_service || has_leftovers;
        if !uses_services && !self.functions.contains_key(id) {
            self.kube.switches.reply_to_stop(id, Ok(()));
            return;
        }

        let mut state = self.functions.remove(id).unwrap_or_default();
        // Each pass finds out anew whether ports are missing.
        self.kube.index_mut().gateways.clear_port_shortage(id);
        if let Some(function) = &function {
            self.follow_way_back(function, &mut state);
        }
        let plan = match &function {
            Some(function) if state.has_current_plan => Some(FunctionPlan::clone(&function.plan)),
            _ => self.kube.index().plan(id),
        };
        state.has_current_plan = true;

        match (function, plan) {
            (Some(function), Some(plan)) => self.reconcile_existing(&function, plan, &mut state),
            _ => self.reconcile_removed(id, &mut state),
        }

        // A function that no longer uses its Services is tracked until its slices are deleted.
        if uses_services || !state.slices.is_empty() {
            self.functions.insert(id.clone(), state);
        } else {
            self.kube.index_mut().policies.ways_back.remove(id);
        }
    }

    /// Examines the way from a function's callers to its pods, and gives the findings to its plan.
    fn follow_way_back(&mut self, function: &Function, state: &mut SwitchedFunction) {
        let id = &function.id;
        let caller_conflict = self.follow_callers(function, state);
        self.follow_trial(function, state);

        let way_back = WayBack {
            trial: state.trial.outcomes().clone(),
            caller_conflict,
        };
        if self.kube.index().policies.ways_back.get(id) != Some(&way_back) {
            let ways_back = &mut self.kube.index_mut().policies.ways_back;
            ways_back.insert(id.clone(), way_back);
            state.has_current_plan = false;
        }
    }

    /// Notes the callers of a function. Returns the reason why one of them could not wake it.
    fn follow_callers(
        &self,
        function: &Function,
        state: &mut SwitchedFunction,
    ) -> Option<PolicyConflict> {
        let now = clock::now();
        let index = self.kube.index();

        let mut reported = function.live.direct.reported_callers(&function.pods);
        let is_unlisted = |address| index.is_unlisted_outsider(&function.spec, address);
        state
            .callers
            .update_addresses(&reported.addresses, is_unlisted, now);

        let recorded = state.slices.values().flat_map(|slice| &slice.callers);
        reported.workloads.extend(recorded.cloned());
        state
            .callers
            .update(reported, |caller| index.policy_caller(caller), now);
        state.callers.follow_slices(&state.slices);

        let unix_now = clock::utc().timestamp();
        let examined = state.callers.examine(&index, function, now, unix_now);
        state.cut_off_callers = examined.cut_off;
        state.cut_off_addresses = examined.cut_off_addresses;
        state.recorded_callers = examined.to_record;
        examined.conflict
    }

    /// Starts the trial of a function if that is due.
    fn follow_trial(&mut self, function: &Function, state: &mut SwitchedFunction) {
        let id = &function.id;
        let now = clock::now();
        let index = self.kube.index();

        let ports = function.plan.traffic.relayed_ports.iter();
        let subject = TrialSubject {
            pod: index.replicas(id).trial_pod(state.trial.pod()),
            ports: ports.copied().take(TRIAL_PORTS_MAX).collect(),
            policies: index.policies.revision(&id.namespace),
        };
        drop(index);

        let published = state.slices.values().flat_map(|slice| &slice.ports);
        let published = published.filter_map(|port| port.pod_port);
        let pod = subject.pod.as_ref();
        let is_in_use = pod.is_some_and(|pod| function.live.direct.has_answered(&pod.name));
        state.trial.observe(subject, published, now);
        if is_in_use {
            state.trial.note_use(now);
        }

        if self.trial_counts.held(&id.namespace) < TRIALS_MAX
            && let Some((subject, ports)) = state.trial.start(self.trial_demand(function), now)
        {
            self.start_trial(id, subject, ports);
        }
    }

    fn trial_demand(&self, function: &Function) -> TrialDemand {
        let sleep = function.plan.sleep;
        let mut conflicts = function.plan.conflicts.iter();
        let is_stopping = self.kube.switches.stop_id(&function.id).is_some();

        if conflicts.any(may_end_by_trial) {
            TrialDemand::UntilConnected
        } else if !is_stopping && (sleep.freezes || sleep.scale_to_zero == ScaleToZero::Harmful) {
            TrialDemand::Deferred
        } else {
            TrialDemand::Once
        }
    }

    fn start_trial(&mut self, id: &FunctionId, subject: TrialSubject, ports: Vec<u16>) {
        let Some(pod) = &subject.pod else {
            return;
        };
        let outcomes = trial::run(self.kube.options.connect, pod.addresses, ports);
        let function = id.clone();

        self.trial_counts.add(Arc::clone(&id.namespace), 1);
        self.trials.push(Box::pin(async move {
            FinishedTrial {
                function,
                subject,
                outcomes: outcomes.await,
            }
        }));
    }

    fn reconcile_existing(
        &mut self,
        function: &Function,
        mut plan: FunctionPlan,
        state: &mut SwitchedFunction,
    ) {
        let id = &function.id;
        let facts = self.gather_facts(function, &plan, state);
        let agents = &self.kube.registry.agents;
        state.track(&facts, |slice| {
            agents.confirm_handover(slice, Tick::of(facts.now))
        });
        let services = state.services(&facts);

        if self.kube.is_leader() {
            if let Some(with_shortage) = self.assign_ports(&facts, state) {
                plan = with_shortage;
                state.has_current_plan = false;
            }
            self.advance_switch(function, &services, state);
            let desired = state.desired_slices(&facts, &self.gateways);
            self.write_slices(id, desired, &facts.addresses, state);
        } else {
            self.abandon_switch(id, state, ScaleError::NotLeader);
        }

        if state.is_switching(&facts) {
            self.switching.insert(id.clone());
        }
        self.kube.registry.set_plan(id, plan);
        self.kube.registry.set_services(id, services);
    }

    fn reconcile_removed(&mut self, id: &FunctionId, state: &mut SwitchedFunction) {
        self.abandon_switch(id, state, ScaleError::FunctionRemoved);
        if self.kube.is_leader() {
            let mut addresses = self.kube.index_mut().addresses(id, &[], 0);
            if let Some(names) = self.leftovers(id) {
                addresses.obsolete_wake_services = names;
            }
            self.write_slices(id, Vec::new(), &addresses, state);
        }
    }

    /// Returns this installation's wake Services for a function whose namespace has left, and `None`
    /// in any other namespace. Another installation may have wake Services there too.
    fn leftovers(&self, id: &FunctionId) -> Option<Vec<String>> {
        let index = self.kube.index();
        if !index.namespaces.is_foreign(&id.namespace) {
            return None;
        }

        match SliceOwner::of(&self.kube.namespaces, &id.namespace) {
            SliceOwner::ClusterRoleBinding { name } => {
                Some(index.services.wake_services_of(id, &name))
            }
            SliceOwner::RoleBinding { .. } => None,
        }
    }

    /// Drops the state that only a leader has, and refuses a request to stop the last pod.
    fn abandon_switch(&self, id: &FunctionId, state: &mut SwitchedFunction, reason: ScaleError) {
        state.ports.clear();
        state.switch = None;
        self.kube.switches.reply_to_stop(id, Err(reason));
    }

    fn gather_facts(
        &self,
        function: &Function,
        plan: &FunctionPlan,
        state: &SwitchedFunction,
    ) -> SwitchFacts {
        let now = clock::now();
        let mut routes = plan.traffic.routes.clone();
        // Without agents, a caller is known only by an address, which another pod may have had.
        let lacks_agents = !self.kube.registry.agents.is_any_reporting(Tick::of(now));
        let follows_slices = !self.kube.is_leader() && state.switched_slices().next().is_some();
        let avoids_relay =
            lacks_agents && !follows_slices && starts_without_requests(function, state);
        if avoids_relay || needs_no_switch(function, plan, state) {
            routes.retain(|route| route.path == RoutePath::Proxied);
        }

        if function.spec.run_mode.is_dry() {
            routes.clear();
        }

        let replicas = replicas_when_awake(function);
        let addresses = self
            .kube
            .index_mut()
            .addresses(&function.id, &routes, replicas);
        let routable = function.workload.replicas_routable.unwrap_or(0);
        let ready = function.replicas_ready().max(routable);
        let own_nodes = self.own_nodes(function);

        SwitchFacts {
            id: function.id.clone(),
            now,
            routes,
            addresses,
            scale_to_zero: plan.sleep.scale_to_zero,
            hold: function.service_hold(Tick::of(now)),
            pods: PodSummary {
                replicas_requested: function.replicas_requested,
                existing: function.pods.len(),
                has_ready: function.replicas_requested > 0 && ready > 0,
                uncounted: own_nodes.counted_until(Tick::of(now)).err(),
            },
        }
    }

    /// Gives each target of a function a port on the gateways. If some get none, returns the plan
    /// with that conflict. `state` is not in [`Self::functions`] meanwhile.
    fn assign_ports(
        &self,
        facts: &SwitchFacts,
        state: &mut SwitchedFunction,
    ) -> Option<FunctionPlan> {
        let id = &facts.id;
        let mut targets = BTreeSet::new();
        for frontend in &facts.addresses.frontends {
            targets.extend(frontend.ports.iter().map(|port| frontend.target(id, port)));
        }

        let recorded = self.kube.registry.service_ports();
        let pool = PortPool {
            range: self.kube.options.service_ports.clone()?,
            recorded: &recorded.borrow(),
            others: &self.functions,
            released: &self.released_ports,
            now: facts.now,
            has_several_namespaces: self.kube.namespaces.is_cluster_wide(),
        };
        state.ports = pool.assign(id, state, &targets);
        if state.ports.len() == targets.len() {
            return None;
        }

        self.kube.index_mut().gateways.note_port_shortage(id);
        self.kube.index().plan(id)
    }

    /// Advances the state machine that routes a function's Services to its pods or to the gateways.
    /// If that decides the scaler's request to stop the last pod, sends the reply.
    fn advance_switch(
        &self,
        function: &Function,
        services: &FunctionServices,
        state: &mut SwitchedFunction,
    ) {
        let now = Tick::of(clock::now());
        let stop_id = self.answer_or_admit_stop(&function.id, services, state);

        // Before the last pod stops, its own nodes must confirm that they redirect connections.
        // A missing confirmation only delays the stop, and is given as the reason if it times out.
        let (confirmed_until, blocker) = match stop_id {
            Some(id) => match self.confirmed_until(function, state, id, now) {
                Ok(time) => (Some(time), None),
                Err(blocker) => (None, Some(blocker)),
            },
            None => (None, None),
        };
        let agents = &self.kube.registry.agents;
        let slices = state.switched_slices().count();
        let is_confirmed_everywhere =
            stop_id.is_some_and(|id| agents.is_confirmed_everywhere(id, slices, now));

        let input = SwitchInput {
            now: since_start(now),
            has_replicas: function.replicas_requested > 0,
            has_ready_pod: self
                .kube
                .index()
                .replicas(&function.id)
                .has_service_endpoint(),
            holds_callers: function.service_hold(now) == RequestHold::NonMembers,
            stop: stop_id,
            used_at: since_start(last_use(function, now)),
            reported_at: confirmed_until.map(since_start),
            is_confirmed_everywhere,
        };

        if let Some(stop_outcome) = state.step(&input) {
            function.live.direct.count_closing(stop_outcome);
            if stop_outcome == ClosingOutcome::Unconfirmed {
                tracing::warn!(
                    function = %function.id,
                    "stopping without the confirmation of every node; check the node agents"
                );
            }

            let result = stop_result(stop_outcome, blocker);
            self.kube.switches.reply_to_stop(&function.id, result);
        }
    }

    /// Answers a stop request that needs no closing or cannot have one. Returns the id of the
    /// closing that remains to be carried out.
    fn answer_or_admit_stop(
        &self,
        id: &FunctionId,
        services: &FunctionServices,
        state: &SwitchedFunction,
    ) -> Option<u64> {
        // The scaler asks again, so a call during the trial still cancels the stop.
        let inbox = &self.kube.switches;
        if services.stop_blocker.is_some() || state.trial.is_pending() {
            inbox.reply_to_stop(id, Err(ScaleError::CannotSwitchServices));
        } else if !services.is_switched() {
            inbox.reply_to_stop(id, Ok(()));
        }

        // A request that is already granted stays in force despite a new blocker.
        if services.is_switched() {
            inbox.stop_id(id)
        } else {
            None
        }
    }

    /// Returns the time up to which the function's own nodes have confirmed a closing and counted
    /// connections.
    fn confirmed_until(
        &self,
        function: &Function,
        state: &SwitchedFunction,
        closing: u64,
        now: Tick,
    ) -> Result<Tick, StopBlocker> {
        // Without a ready pod there is no own node whose confirmation would prove this.
        if !state.has_published(closing) {
            return Err(StopBlocker::ClosingNotWritten);
        }

        let slices = state.switched_slices().count();
        self.own_nodes(function)
            .confirmed_until(closing, slices, now)
    }

    fn own_nodes<'a>(&'a self, function: &'a Function) -> OwnNodes<'a> {
        OwnNodes {
            names: self
                .kube
                .index()
                .replicas(&function.id)
                .nodes_of_ready_pods(),
            pods: &function.pods,
            traffic: &function.live.direct,
            agents: &self.kube.registry.agents,
        }
    }

    /// Writes the function's slices and wake Services, if they differ from the desired ones.
    fn write_slices(
        &mut self,
        id: &FunctionId,
        desired: Vec<ServiceSlice>,
        addresses: &FunctionAddresses,
        state: &SwitchedFunction,
    ) {
        if self.kube.switches.are_services_denied() {
            return;
        }
        let Some(write) = state.plan_write(&desired, addresses) else {
            return;
        };

        let client = self.kube.clients.background.clone();
        let owner = SliceOwner::of(&self.kube.namespaces, &id.namespace);
        let request = send(client, Arc::clone(&id.namespace), owner, write);
        self.writes
            .offer(&id.namespace, id.clone(), desired, request);

        // A failed write is retried with the next resync.
        if state.write_error.is_none() {
            self.switching.insert(id.clone());
        }
    }
}

/// Returns whether a member neither sleeps nor wakes, so that its Services need no gateway.
fn needs_no_switch(function: &Function, plan: &FunctionPlan, state: &SwitchedFunction) -> bool {
    let never_stops =
        function.spec.group.is_some() && plan.sleep.scale_to_zero == ScaleToZero::Harmful;
    let is_awake = function.replicas_requested > 0 && state.recorded_mode() == SliceMode::Standby;

    let stays_up = never_stops && is_awake;
    function.workload.is_stopped_by_owner || stays_up
}

/// Returns whether only a schedule or a person has to start a function. One that fell asleep on
/// demand needs its Services until it is awake, even if its ability has dropped since.
fn starts_without_requests(function: &Function, state: &SwitchedFunction) -> bool {
    if let Some(sleep) = function.workload.sleep {
        return sleep.forced.is_some();
    }
    function.live.decision().ability == SleepAbility::Scheduled
        && state.recorded_mode() == SliceMode::Standby
}

fn replicas_when_awake(function: &Function) -> u32 {
    let before_sleep = function.workload.sleep.map_or(1, |sleep| sleep.replicas);
    let at_start = function.spec.replicas_at_start;
    function.replicas_requested.max(before_sleep).max(at_start)
}

fn last_use(function: &Function, now: Tick) -> Tick {
    let live = &function.live;
    let decision = live.decision();
    if decision.is_off() && !decision.wants_replicas() {
        Tick::NEVER
    } else if function.usage(now).has_requests() || decision.wants_replicas() {
        now
    } else {
        live.calls.total().last_call
    }
}

fn since_start(Tick(millis): Tick) -> Duration {
    Duration::from_millis(millis)
}

fn stop_result(outcome: ClosingOutcome, blocker: Option<StopBlocker>) -> Result<(), ScaleError> {
    match outcome {
        ClosingOutcome::Done | ClosingOutcome::Unconfirmed => Ok(()),
        ClosingOutcome::Called => Err(ScaleError::CalledMeanwhile),
        ClosingOutcome::AgentMissing => {
            let blocker = blocker.unwrap_or(StopBlocker::ReportLate);
            Err(ScaleError::Refused(blocker.to_string()))
        }
    }
}

async fn send(
    client: Client,
    namespace: Arc<str>,
    owner: SliceOwner,
    write: SliceWrite,
) -> kube::Result<()> {
    let slices = Api::<EndpointSlice>::namespaced(client.clone(), &namespace);
    let services = Api::<Service>::namespaced(client.clone(), &namespace);

    // Read each time: the garbage collector would delete an object whose owner was created anew.
    let owner = owner.read_reference(client).await?;

    // No agent confirms DNS records, so they are written before the closing that needs them.
    let (records, others): (Vec<_>, Vec<_>) = write
        .apply
        .into_iter()
        .partition(|slice| slice.path == RoutePath::Headless);
    for batch in [records, others] {
        let requests = batch.into_iter().map(|slice| apply(&slices, slice, &owner));
        try_join_all(requests).await?;
    }
    for name in &write.delete {
        ignore_status(
            NOT_FOUND,
            slices.delete(name, &DeleteParams::default()).await,
        )?;
    }

    // Services come last, so that an exhausted quota does not keep a slice from being written.
    for name in &write.delete_services {
        ignore_status(
            NOT_FOUND,
            services.delete(name, &DeleteParams::default()).await,
        )?;
    }
    for service in &write.create_services {
        let object = Service::from_value(&service.manifest(&owner)).expect("the manifest is valid");
        ignore_status(
            CONFLICT,
            services.create(&PostParams::default(), &object).await,
        )?;
    }
    Ok(())
}

async fn apply(
    api: &Api<EndpointSlice>,
    slice: ServiceSlice,
    owner: &OwnerReference,
) -> kube::Result<()> {
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let patch = Patch::Apply(slice.manifest(owner));
    api.patch(&slice.name, &params, &patch).await.map(drop)
}

/// Accepts the answer to a request that was repeated before the watch showed its result.
fn ignore_status<T>(code: u16, result: kube::Result<T>) -> kube::Result<()> {
    match result {
        Err(kube::Error::Api(status)) if status.code == code => Ok(()),
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use kube::client::Body;
    use serde_json::json;
    use slimfaas_config::url_template::UrlTemplates;
    use slimfaas_kube_objects::client::ApiClients;
    use slimfaas_kube_objects::fixtures::decoded;
    use slimfaas_kube_objects::services::ServiceFacts;
    use slimfaas_kube_objects::services::slice::SlicePort;
    use slimfaas_registry::Registry;
    use slimfaas_registry::listing::Listing;

    use super::*;
    use crate::state::KubeOptions;

    fn worker() -> SwitchWorker {
        let options = KubeOptions {
            namespace: "slimfaas".to_owned(),
            namespace_label: None,
            namespace_policy: None,
            workload_kinds: Vec::new(),
            policy_kinds: &[],
            connect: trial::connect_by_tcp,
            templates: UrlTemplates::parse("http://{pod_ip}:{pod_port}", None).unwrap(),
            pod_name: "slimfaas-0".to_owned(),
            peer_port: 1,
            service_ports: Some(20_000..=20_009),
            release_percent: 0,
            configured_jobs: Vec::new(),
            memory_limit: None,
        };
        let server = tower::service_fn(|_: http::Request<Body>| async {
            Ok::<_, !>(http::Response::new(Body::empty()))
        });
        let clients = ApiClients::of_client(&Client::new(server, "slimfaas"));

        let registry = Registry::new("slimfaas");
        SwitchWorker::new(KubeOrchestrator::new(clients, options, registry))
    }

    fn slice_with_port(namespace: &str, number: u16) -> SliceChange {
        let function = FunctionId::new(namespace, "web");
        let mut slice = ServiceSlice::new(&function, "web", RoutePath::Switched, false);
        slice.ports.push(SlicePort {
            name: String::new(),
            number,
            pod_port: Some(80),
        });
        SliceChange::Applied(namespace.into(), Box::new(slice))
    }

    #[tokio::test]
    async fn a_forged_slice_takes_no_port_by_being_listed_first() {
        let mut worker = worker();

        worker.observe(vec![slice_with_port("evil", 20_000)]);
        worker.observe(vec![
            slice_with_port("shop", 20_000),
            slice_with_port("toys", 20_001),
            SliceChange::Notice(WatchNotice::Listed),
        ]);

        let ports = worker.kube.registry.service_ports();
        let published = Vec::from_iter(ports.borrow().keys().copied());
        assert_eq!(published, [20_001]);
    }

    #[tokio::test]
    async fn follows_its_own_wake_services_in_a_namespace_that_has_left() {
        let id = FunctionId::new("shop", "db");

        for (binding, is_own) in [
            ("slimfaas-services.slimfaas", true),
            ("slimfaas-services.other", false),
        ] {
            let mut worker = worker();
            let service = json!({
                "metadata": {
                    "uid": "wake", "namespace": "shop", "name": "slimfaas-wake-1",
                    "annotations": {"slimfaas.io/function": "db"},
                    "ownerReferences": [{
                        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
                        "name": binding, "uid": "binding",
                    }],
                },
                "spec": {"selector": {"app": "db"}, "ports": [{"port": 5000}]},
            });
            {
                let mut index = worker.kube.index_mut();
                let served = BTreeSet::from(["slimfaas".into()]);
                index.set_served(served, Listing::AllExcept(BTreeMap::new()));
                index.set_service(&"wake".into(), ServiceFacts::of(decoded(&service)));
            }

            worker.reconcile(&id);

            assert_eq!(worker.functions.contains_key(&id), is_own, "{binding}");
            assert_eq!(worker.leftovers(&id).unwrap().len(), usize::from(is_own));
        }
    }
}
