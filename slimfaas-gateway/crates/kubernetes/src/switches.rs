//! Lets Services wake their functions; `docs/services.md` describes the behaviour.
//!
//! Every gateway follows the EndpointSlices, and publishes their ports and states in the registry.
//! The leader also writes them, as each function's [`Switch`] decides, and lets the scaler stop the
//! last pod only after a closing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, FuturesUnordered, StreamExt};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::rbac::v1::RoleBinding;
use kube::api::{Api, DeleteParams, Patch, PatchParams};
use kube::runtime::watcher;
use kube::{Client, ResourceExt};
use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::service::{FunctionServices, ServiceState, ServiceStatus};
use slimfaas_model::switch::{ClosingOutcome, HOLD_MAX, SliceMode, Switch, SwitchInput};
use slimfaas_orchestrator::ScaleError;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_platform::drain;
use slimfaas_platform::readiness::ReadinessBlocker;
use slimfaas_registry::pod::Pod;
use slimfaas_registry::view::{Function, stable_hash};
use tokio::sync::{Notify, oneshot};

use crate::index::routes::{ReadyGateways, ServiceRoute};
use crate::slice::{self, ServiceSlice};
use crate::watches::{self, WatchNotice};
use crate::workload::FIELD_MANAGER;
use crate::{KubeOrchestrator, Uid};

/// Interval at which a function is checked during a switch.
const SWITCH_PERIOD: Duration = Duration::from_millis(50);
/// Interval at which all functions with Services are checked, for changes of the agents and of
/// other workloads.
const REST_PERIOD: Duration = Duration::from_secs(2);
/// Time before the same write is repeated, in which the watch shows its result.
const REWRITE_DELAY: Duration = Duration::from_secs(2);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of functions whose slices are written at once.
const WRITES_MAX: usize = 8;

const DISABLED: &str = "Services are not enabled; set the chart's value services.enabled, or add the component services";
const NO_PORT: &str =
    "no port of SlimFaas__Services__Ports is free for this namespace; enlarge the range";

/// The requests of other tasks to the worker.
#[derive(Default)]
pub(crate) struct SwitchInbox {
    changed: Mutex<BTreeSet<FunctionId>>,
    stops: Mutex<BTreeMap<FunctionId, StopRequest>>,
    notify: Notify,
    /// Namespaces whose Services the gateway may not list. Their slices are left as they are.
    pub(crate) unlisted: Mutex<BTreeSet<String>>,
}

struct StopRequest {
    id: u64,
    answer: Option<oneshot::Sender<Result<(), ScaleError>>>,
}

/// The permission to stop a function's last pod. Its requests wait until this is dropped, and the
/// pods terminate.
pub(crate) struct StopPermit<'a>(&'a SwitchInbox, &'a FunctionId);

impl Drop for StopPermit<'_> {
    fn drop(&mut self) {
        self.0.stops.lock().remove(self.1);
        self.0.changed([self.1.clone()]);
    }
}

impl SwitchInbox {
    /// Has the worker check these functions, and the gateways.
    pub(crate) fn changed(&self, functions: impl IntoIterator<Item = FunctionId>) {
        self.changed.lock().extend(functions);
        self.notify.notify_one();
    }

    /// Switches a function's Services to the gateways, which takes seconds. Fails if the function
    /// is used meanwhile.
    pub(crate) async fn close<'a>(
        &'a self,
        function: &'a FunctionId,
    ) -> Result<StopPermit<'a>, ScaleError> {
        let (answer, answered) = oneshot::channel();
        let id = stable_hash(&[
            function.to_string().as_bytes(),
            &clock::unix_millis().to_be_bytes(),
        ]);
        self.stops.lock().insert(
            function.clone(),
            StopRequest {
                id,
                answer: Some(answer),
            },
        );
        let permit = StopPermit(self, function);
        self.changed([function.clone()]);
        answered
            .await
            .unwrap_or(Err(ScaleError::NotLeader))
            .map(|()| permit)
    }

    /// Answers a function's request, and withdraws it unless it is granted.
    fn answer(&self, function: &FunctionId, result: Result<(), ScaleError>) {
        let mut stops = self.stops.lock();
        let Some(answer) = stops
            .get_mut(function)
            .and_then(|request| request.answer.take())
        else {
            return;
        };
        if result.is_err() {
            stops.remove(function);
        }
        let _abandoned = answer.send(result).is_err();
    }
}

struct SwitchWorker {
    cluster: Arc<KubeOrchestrator>,
    /// The functions that have slices, or ask for them.
    functions: BTreeMap<FunctionId, SwitchedFunction>,
    /// The function of each slice.
    owners: BTreeMap<Uid, FunctionId>,
    gateways: ReadyGateways,
    /// Functions to check in the next pass.
    due: BTreeSet<FunctionId>,
    /// Functions to check at the next [`SWITCH_PERIOD`].
    switching: BTreeSet<FunctionId>,
}

#[derive(Default)]
struct SwitchedFunction {
    /// The slices that exist.
    slices: BTreeMap<Uid, ServiceSlice>,
    /// The closing in these slices, and the time at which this gateway first saw it.
    closing: Option<(u64, Instant)>,
    /// The following fields are the leader's.
    switch: Option<Switch>,
    port: Option<u16>,
    /// The slices of the last write, and the time at which it ended.
    written: Option<(Vec<ServiceSlice>, Option<Instant>)>,
    write_error: Option<String>,
}

/// The requests to the API server for one function.
struct SliceWrite {
    function: FunctionId,
    apply: Vec<ServiceSlice>,
    /// Names of the Services whose slices are deleted.
    delete: Vec<String>,
}

impl KubeOrchestrator {
    /// Follows and writes the slices until `end`. `listed` is dropped once the gateway knows their
    /// ports.
    pub(crate) async fn run_switches(
        self: Arc<Self>,
        listed: ReadinessBlocker,
        mut end: drain::Watch,
    ) {
        let watch = |(number, namespace)| {
            let api = Api::<EndpointSlice>::namespaced(self.client.clone(), namespace);
            let read = |object: EndpointSlice| {
                Some(Ok((Uid::from(object.uid()?), ServiceSlice::of(&object)?)))
            };
            let events = watcher(api, watches::config().labels(slice::SELECTOR));
            watches::into_changes(events, read, move |notice| Err((number, notice)))
        };
        let namespaces = || {
            self.namespaces()
                .filter(|_| self.options.service_ports.is_some())
                .enumerate()
        };
        let mut awaited: BTreeSet<usize> = namespaces().map(|(number, _)| number).collect();
        let mut changes = stream::select_all(namespaces().map(watch)).ready_chunks(512);
        let (functions, owners, gateways, due, switching) = Default::default();
        let mut worker = SwitchWorker {
            cluster: Arc::clone(&self),
            functions,
            owners,
            gateways,
            due,
            switching,
        };
        let (mut writes, mut listed, mut rested) =
            (FuturesUnordered::new(), Some(listed), clock::now());
        loop {
            if awaited.is_empty() {
                let planned = worker.pass(WRITES_MAX - writes.len());
                writes.extend(
                    planned
                        .into_iter()
                        .map(|write| write.send(self.client.clone())),
                );
                drop(listed.take());
            }
            let tick = if worker.switching.is_empty() {
                rested + REST_PERIOD
            } else {
                clock::now() + SWITCH_PERIOD
            };
            tokio::select! {
                biased; // news before timers
                () = end.signaled() => return,
                Some(changes) = changes.next() => worker.observe(changes, &mut awaited),
                Some((function, result)) = writes.next() => worker.wrote(function, result),
                () = self.switches.notify.notified() => {}
                () = clock::until(Some(tick)) => {}
            }
            if clock::now() >= rested + REST_PERIOD {
                rested = clock::now();
                worker.due.extend(worker.functions.keys().cloned());
            }
        }
    }
}

type SliceChange = Result<(Uid, ServiceSlice), (usize, WatchNotice)>;

impl SwitchWorker {
    fn observe(&mut self, changes: Vec<SliceChange>, awaited: &mut BTreeSet<usize>) {
        for change in changes {
            let (uid, slice) = match change {
                Ok((uid, slice)) => (uid, Some(slice)),
                Err((_, WatchNotice::Gone(uid))) => (uid, None),
                Err((namespace, notice)) => {
                    // Functions are served even without permission to list slices.
                    match notice {
                        WatchNotice::Failed(error)
                            if !self.cluster.permissions.explain_watch(&error) =>
                        {
                            tracing::warn!(kind = "endpointslices", %error, "a watch failed; will retry");
                        }
                        _ => _ = awaited.remove(&namespace),
                    }
                    continue;
                }
            };
            if let Some(former) = self.owners.remove(&uid) {
                self.functions
                    .entry(former.clone())
                    .or_default()
                    .slices
                    .remove(&uid);
                self.due.insert(former);
            }
            if let Some(slice) = slice {
                self.due.insert(slice.function.clone());
                self.owners.insert(Uid::clone(&uid), slice.function.clone());
                self.functions
                    .entry(slice.function.clone())
                    .or_default()
                    .slices
                    .insert(uid, slice);
            }
        }
        self.publish_ports();
    }

    fn slices(&self) -> impl Iterator<Item = &ServiceSlice> {
        self.functions
            .values()
            .flat_map(|function| function.slices.values())
    }

    fn publish_ports(&self) {
        let Some(range) = &self.cluster.options.service_ports else {
            return;
        };
        let registry = &self.cluster.registry;
        let slices = self
            .slices()
            .filter(|slice| range.contains(&slice.gateway_port));
        let ports = slice::ports(slices, &registry.service_ports().borrow());
        registry.set_service_ports(ports);
    }

    fn wrote(&mut self, id: FunctionId, result: kube::Result<()>) {
        let Some(function) = self.functions.get_mut(&id) else {
            return;
        };
        if let Some((_, ended)) = &mut function.written {
            *ended = Some(clock::now());
        }
        if let Err(error) = &result
            && !self.cluster.permissions.explain(error)
            && function.write_error.is_none()
        {
            tracing::warn!(%error, function = %id, "failed to write an EndpointSlice; will retry");
        }
        function.write_error = result.err().map(|error| error.to_string());
        self.due.insert(id);
    }

    /// Checks the functions that are due, and returns up to `writes_max` writes.
    fn pass(&mut self, writes_max: usize) -> Vec<SliceWrite> {
        let own = self.cluster.own_workload().clone();
        let gateways = own
            .map(|own| self.cluster.index().ready_gateways(&own))
            .unwrap_or_default();
        if std::mem::replace(&mut self.gateways, gateways) != self.gateways {
            self.due.extend(self.functions.keys().cloned());
        }
        let mut due = std::mem::take(&mut self.due);
        due.append(&mut self.switching);
        due.append(&mut self.cluster.switches.changed.lock());
        let mut writes = Vec::new();
        for id in due {
            let write = self.check(&id, writes.len() < writes_max);
            writes.extend(write);
        }
        writes
    }

    /// Publishes the state of one function's Services, and as the leader advances it.
    fn check(&mut self, id: &FunctionId, may_write: bool) -> Option<SliceWrite> {
        let cluster = Arc::clone(&self.cluster);
        let function = cluster.registry.view().function(id).cloned();
        let mut routes = cluster.index().routes(id, self.gateways.1);
        let is_wanted = !routes.is_empty()
            || function
                .as_ref()
                .is_some_and(|function| function.spec.wakes_on_service);
        let mut state = self
            .functions
            .remove(id)
            .or_else(|| is_wanted.then(SwitchedFunction::default));
        let Some(tracked) = &mut state else {
            cluster.switches.answer(id, Ok(()));
            return None;
        };
        let leads = *cluster.leads.borrow();
        let is_routed = routes.iter().any(|route| route.port.is_ok());
        tracked.port = (leads && is_routed)
            .then(|| self.port_for(id, tracked))
            .flatten();
        let lack = cluster.options.service_ports.is_none().then_some(DISABLED);
        if let Some(lack) = lack.or((leads && tracked.port.is_none()).then_some(NO_PORT)) {
            routes
                .iter_mut()
                .filter(|route| route.port.is_ok())
                .for_each(|route| route.port = Err(lack));
        }
        if let Some(function) = &function {
            let services = tracked.shown(function, &routes, self.lack_of_agents());
            if leads {
                tracked.advance(&cluster, function, &services);
            }
            cluster.registry.set_services(id, services);
        }
        let mut write = None;
        if leads {
            let wanted = tracked.wanted(id, &routes, &self.gateways);
            let is_settled =
                tracked.has(&wanted) || cluster.switches.unlisted.lock().contains(&*id.namespace);
            write = (!is_settled && may_write)
                .then(|| tracked.write(id, wanted))
                .flatten();
            let is_waiting = !is_settled && tracked.write_error.is_none();
            if is_waiting || tracked.switch.is_some_and(|switch| !switch.is_at_rest()) {
                self.switching.insert(id.clone());
            }
        }
        if !leads || function.is_none() {
            tracked.switch = None;
            let error = if leads {
                ScaleError::FunctionRemoved
            } else {
                ScaleError::NotLeader
            };
            cluster.switches.answer(id, Err(error));
        }
        self.functions.extend(
            state
                .filter(|state| is_wanted || !state.slices.is_empty())
                .map(|state| (id.clone(), state)),
        );
        write
    }

    /// Returns a function's port, or chooses a free one. `state` is not in [`Self::functions`]
    /// meanwhile.
    fn port_for(&self, id: &FunctionId, state: &SwitchedFunction) -> Option<u16> {
        let range = self.cluster.options.service_ports.clone()?;
        let ports = self.cluster.registry.service_ports();
        let recorded = ports.borrow();
        let chosen = state
            .port
            .filter(|port| recorded.get(port).is_none_or(|owner| owner == id));
        let mut written = state.slices.values().map(|slice| slice.gateway_port);
        if let Some(port) = chosen.or_else(|| written.find(|port| recorded.get(port) == Some(id))) {
            return Some(port);
        }
        let chosen = self
            .functions
            .iter()
            .filter_map(|(owner, function)| Some((function.port?, owner)));
        let written = self
            .slices()
            .map(|slice| (slice.gateway_port, &slice.function));
        let taken: BTreeMap<u16, &FunctionId> = written
            .chain(chosen)
            .filter(|(port, _)| range.contains(port))
            .collect();
        // A namespace never takes more than it leaves free for others.
        let used = taken
            .values()
            .filter(|owner| owner.namespace == id.namespace)
            .count();
        if self.cluster.namespaces().count() > 1 && used >= range.len() - taken.len() {
            return None;
        }
        // By a hash, so that a port which a slow proxy still uses is rarely given to another
        // function.
        let first =
            usize::try_from(stable_hash(&[id.to_string().as_bytes()]) % range.len() as u64).ok()?;
        range
            .clone()
            .cycle()
            .skip(first)
            .take(range.len())
            .find(|port| !taken.contains_key(port))
    }

    fn lack_of_agents(&self) -> Option<String> {
        match self
            .cluster
            .registry
            .agents
            .coverage(Tick::of(clock::now()))
        {
            (0, _) => Some(
                "no node agent reports; install the agents, or use a Service without a selector"
                    .to_owned(),
            ),
            (reporting, expected) => (reporting < expected)
                .then(|| format!("only {reporting} of {expected} node agents report")),
        }
    }
}

impl SwitchedFunction {
    /// Describes the Services by the slices that exist.
    fn shown(
        &mut self,
        function: &Function,
        routes: &[ServiceRoute],
        lack_of_agents: Option<String>,
    ) -> FunctionServices {
        let now = clock::now();
        let closing = self.slices.values().find_map(|it| {
            if let SliceMode::Closing(id) = it.mode {
                Some(id)
            } else {
                None
            }
        });
        self.closing = closing.map(|id| {
            self.closing
                .filter(|(known, _)| *known == id)
                .unwrap_or((id, now))
        });
        let status = |route: &ServiceRoute| {
            let slice = self
                .slices
                .values()
                .find(|slice| slice.service == route.service);
            let (state, reason) = match (&route.port, slice) {
                (Err(reason), _) => (ServiceState::NotUsed, (*reason).to_owned()),
                (Ok(_), None) => {
                    let error = self
                        .write_error
                        .as_ref()
                        .map(|error| format!(": {error}"))
                        .unwrap_or_default();
                    (
                        ServiceState::NotUsed,
                        format!("its EndpointSlice is not written yet{error}"),
                    )
                }
                (Ok(_), Some(slice)) => (state_of(slice, function), route.describe_other_ports()),
            };
            ServiceStatus {
                name: route.service.clone(),
                port: route.port.as_ref().ok().map(|port| port.1),
                state,
                reason,
            }
        };
        let all: Vec<_> = routes.iter().map(status).collect();
        let selecting = || {
            routes
                .iter()
                .zip(&all)
                .filter(|(route, _)| route.pod_port.is_some())
        };
        let describe = |(_, status): (_, &ServiceStatus)| {
            format!("the Service {} is not used: {}", status.name, status.reason)
        };
        let unusable = selecting()
            .next()
            .filter(|_| selecting().all(|(route, _)| route.port.is_err()))
            .map(describe);
        let unwritten = selecting()
            .find(|(route, it)| route.port.is_ok() && it.state == ServiceState::NotUsed)
            .map(describe);
        let no_service = routes
            .is_empty()
            .then(|| "no Service selects the function's pods".to_owned());
        let uncounted = function
            .live
            .direct
            .counted_until(&function.pods, Tick::of(now))
            .err()
            .map(not_counted);
        let unobserved = lack_of_agents
            .or(uncounted)
            .filter(|_| selecting().next().is_some());
        let cannot_wake = unusable.is_some();
        let problem = unusable
            .or(no_service)
            .filter(|_| function.spec.wakes_on_service);
        FunctionServices {
            obstacle: problem
                .is_some()
                .then(|| "no Service can wake it".to_owned())
                .or(unwritten)
                .or(unobserved),
            problem,
            cannot_wake,
            holds_requests: self
                .closing
                .is_some_and(|(_, since)| now < since + HOLD_MAX),
            all,
        }
    }

    /// Steps the switch, and answers the scaler's request to stop the last pod once that is
    /// decided.
    fn advance(
        &mut self,
        cluster: &KubeOrchestrator,
        function: &Function,
        services: &FunctionServices,
    ) {
        let (id, live, tick) = (&function.id, &function.live, Tick::of(clock::now()));
        let time = |tick: Tick| Duration::from_millis(tick.0);
        if services.obstacle.is_some() {
            cluster
                .switches
                .answer(id, Err(ScaleError::CannotSwitchServices));
        } else if !services.is_switched() {
            cluster.switches.answer(id, Ok(()));
        }
        let switched = || {
            self.slices
                .values()
                .filter(|slice| slice.pod_port.is_some())
        };
        let stop = cluster
            .switches
            .stops
            .lock()
            .get(id)
            .map(|request| request.id)
            .filter(|_| services.is_switched());
        let reported_at = stop.map(|closing| {
            let confirmed = cluster
                .registry
                .agents
                .confirmation(closing, switched().count(), tick);
            let confirmed = confirmed.map_err(|node| {
                format!("the agent of node {node} has not confirmed the redirect")
            })?;
            let counted = live.direct.counted_until(&function.pods, tick);
            Ok::<_, String>(confirmed.min(counted.map_err(not_counted)?))
        });
        let input = SwitchInput {
            now: time(tick),
            has_replicas: function.replicas_requested > 0,
            has_ready_pod: cluster.index().has_service_endpoint(id),
            stop,
            used_at: time(
                if function.usage(tick).has_requests() || live.decision().wants_replicas() {
                    tick
                } else {
                    live.calls.total().last_call
                },
            ),
            reported_at: reported_at.clone().and_then(Result::ok).map(time),
        };
        let recorded = switched()
            .next()
            .map_or(SliceMode::Standby, |slice| slice.mode);
        let Some(outcome) = self
            .switch
            .get_or_insert(Switch::resume(recorded, input.now))
            .step(&input)
        else {
            return;
        };
        live.direct.count_closing(outcome);
        let missing = || {
            reported_at
                .and_then(Result::err)
                .unwrap_or_else(|| "a node agent reports too late".to_owned())
        };
        let answer = match outcome {
            ClosingOutcome::Done => Ok(()),
            ClosingOutcome::Called => Err(ScaleError::CalledMeanwhile),
            ClosingOutcome::AgentMissing => Err(ScaleError::Refused(missing())),
        };
        cluster.switches.answer(id, answer);
    }

    /// Returns the slices that should exist.
    fn wanted(
        &self,
        id: &FunctionId,
        routes: &[ServiceRoute],
        (gateways, is_ipv6): &ReadyGateways,
    ) -> Vec<ServiceSlice> {
        let slice = |route: &ServiceRoute| {
            let mode = if route.pod_port.is_some() {
                self.switch?.mode()
            } else {
                SliceMode::Active
            };
            Some(ServiceSlice {
                function: id.clone(),
                service: route.service.clone(),
                port_names: route.port.as_ref().ok()?.0.clone(),
                gateway_port: self.port?,
                pod_port: route.pod_port,
                is_ipv6: *is_ipv6,
                gateways: gateways.clone(),
                // Only endpoints record that a slice is active.
                mode: if gateways.is_empty() {
                    SliceMode::Standby
                } else {
                    mode
                },
            })
        };
        routes.iter().filter_map(slice).collect()
    }

    fn has(&self, wanted: &[ServiceSlice]) -> bool {
        wanted.len() == self.slices.len()
            && self.slices.values().all(|slice| wanted.contains(slice))
    }

    /// Starts a write, unless one is in flight or the same one has just ended.
    fn write(&mut self, id: &FunctionId, wanted: Vec<ServiceSlice>) -> Option<SliceWrite> {
        match &self.written {
            Some((_, None)) => return None,
            Some((last, Some(at))) if *last == wanted && clock::now() < *at + REWRITE_DELAY => {
                return None;
            }
            _ => {}
        }
        let is_surplus =
            |slice: &&ServiceSlice| wanted.iter().all(|it| it.service != slice.service);
        let delete = self
            .slices
            .values()
            .filter(is_surplus)
            .map(|slice| slice.service.clone())
            .collect();
        self.written = Some((wanted.clone(), None));
        Some(SliceWrite {
            function: id.clone(),
            apply: wanted,
            delete,
        })
    }
}

fn not_counted(pod: &Pod) -> String {
    format!("no agent counts the connections of pod {}", pod.name)
}

fn state_of(slice: &ServiceSlice, function: &Function) -> ServiceState {
    match slice.mode {
        _ if slice.pod_port.is_none() => ServiceState::Proxied,
        SliceMode::Standby => ServiceState::Direct,
        _ if function.replicas_requested == 0 && function.pods.is_empty() => ServiceState::Held,
        _ if function.replicas_requested == 0 => ServiceState::Leaving,
        SliceMode::Closing(_) => ServiceState::Closing,
        SliceMode::Active => ServiceState::Waking,
    }
}

impl SliceWrite {
    async fn send(self, client: Client) -> (FunctionId, kube::Result<()>) {
        let namespace = &*self.function.namespace;
        let slices = Api::<EndpointSlice>::namespaced(client.clone(), namespace);
        let requests = async {
            for service in &self.delete {
                slices
                    .delete(&slice::name_for(service), &DeleteParams::default())
                    .await?;
            }
            if self.apply.is_empty() {
                return Ok(());
            }
            // Read each time: the garbage collector would delete a slice whose owner was created
            // anew.
            let owner = Api::<RoleBinding>::namespaced(client, namespace)
                .get_metadata(slice::OWNER)
                .await?;
            for slice in &self.apply {
                let patch = Patch::Apply(slice.manifest(&owner.uid().unwrap_or_default()));
                slices
                    .patch(
                        &slice::name_for(&slice.service),
                        &PatchParams::apply(FIELD_MANAGER).force(),
                        &patch,
                    )
                    .await?;
            }
            Ok(())
        };
        let result = tokio::time::timeout(WRITE_TIMEOUT, Box::pin(requests)).await;
        (
            self.function.clone(),
            result.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into()))),
        )
    }
}
