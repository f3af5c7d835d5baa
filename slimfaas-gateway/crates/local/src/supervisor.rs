//! The local [`Orchestrator`]: manages the replicas of all functions and their state in the
//! registry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::FunctionId;
use slimfaas_model::spec::Dependency;
use slimfaas_orchestrator::logs::{LogError, LogStream, ReplicaLog};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, RemovalOrder, ScaleError, Scaling};
use slimfaas_platform::clock;
use slimfaas_registry::Registry;
use slimfaas_registry::pod::PodState;
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::{Address, Endpoint, Function};
use tokio::sync::{mpsc, watch};

use crate::caller::LocalCallers;
use crate::function::{
    FunctionChange, LocalFunction, Replica, ReplicaDelta, ReplicaState, Stop, SupervisedFunction,
};
use crate::jobs::LocalJobs;
use crate::manifest::{FunctionEntry, Manifest, ManifestReload, ProcessPort};
use crate::output::{Output, OutputSource};
use crate::ports::{PortLease, Ports};
use crate::process::Launcher;
use crate::state::StateDirectory;

/// Settings of a [`LocalOrchestrator`] that do not come from the manifest.
pub struct LocalOptions {
    /// Destination of the processes' stdout and stderr.
    pub output: Output,
    /// The `slimfaas` binary, normally the running one, which ends processes with the gateway (see
    /// `child`). `None`: processes start directly.
    pub wrapper: Option<PathBuf>,
    /// The source of changes to the manifest; `None` if it has no files.
    pub reload: Option<ManifestReload>,
}

/// The functions and processes of a manifest. Starts nothing before [`LocalOrchestrator::run`].
pub struct LocalOrchestrator {
    pub(crate) manifest: watch::Sender<Arc<Manifest>>,
    pub(crate) reload: Option<ManifestReload>,
    namespace: Arc<str>,
    registry: Arc<Registry>,
    functions: Mutex<BTreeMap<FunctionId, Arc<LocalFunction>>>,
    manifests_applied: AtomicI64,
    /// Names of the entries of `processes` that are ready.
    ready_processes: Mutex<BTreeSet<String>>,
    /// The last exit of each entry of `processes` that has not been ready since.
    pub(crate) process_failures: Mutex<BTreeMap<String, StartFailure>>,
    pub(crate) ports: Arc<Ports>,
    /// Automatic ports of `processes` by name. They outlast restarts, so that a front end keeps its
    /// origin.
    reserved_ports: Mutex<BTreeMap<String, PortLease>>,
    /// The origins of the web pages that the entries of `processes` can serve.
    process_origins: watch::Sender<Vec<String>>,
    pub(crate) launcher: Launcher,
    output: Output,
    /// Replicas for the worker to start; at most `REPLICAS_MAX` per function.
    start_sender: mpsc::UnboundedSender<Replica>,
    pub(crate) start_receiver: Mutex<Option<mpsc::UnboundedReceiver<Replica>>>,
    pub(crate) local_jobs: LocalJobs,
    /// Counter that changes with the results of `dependency_ready`.
    dependency_generation: watch::Sender<u64>,
}

/// A terminating replica that has not been told to stop yet.
struct PendingDrain {
    signal: watch::Sender<Stop>,
    /// The endpoints whose requests must finish first.
    endpoints: Vec<Arc<Endpoint>>,
}

impl LocalOrchestrator {
    /// Creates the orchestrator, and registers every function of `manifest`, with `ReplicasMin`
    /// replicas.
    pub fn new(
        manifest: Manifest,
        state: StateDirectory,
        registry: Arc<Registry>,
        namespace: &str,
        options: LocalOptions,
    ) -> Arc<Self> {
        let (start_sender, start_receiver) = mpsc::unbounded_channel();
        let orchestrator = Arc::new(Self {
            namespace: namespace.into(),
            registry,

            // The state of functions and dependencies.
            functions: Mutex::default(),
            manifests_applied: AtomicI64::new(0),
            ready_processes: Mutex::default(),
            process_failures: Mutex::default(),

            // Resources for starting processes.
            ports: Ports::new(manifest.process_ports.clone()),
            reserved_ports: Mutex::default(),
            launcher: Launcher::new(options.wrapper, state),
            output: options.output,
            start_sender,
            start_receiver: Mutex::new(Some(start_receiver)),
            local_jobs: LocalJobs::new(),

            // Change notifications.
            dependency_generation: watch::Sender::new(0),
            process_origins: watch::Sender::default(),
            manifest: watch::Sender::new(Arc::new(manifest.clone())),
            reload: options.reload,
        });

        // The first manifest registers its functions like a reloaded one.
        orchestrator.apply_manifest(manifest);
        orchestrator
    }

    pub(crate) fn manifest(&self) -> Arc<Manifest> {
        Arc::clone(&self.manifest.borrow())
    }

    /// Adds, changes and removes functions, jobs and processes. Only what runs differently is
    /// restarted.
    pub(crate) fn apply_manifest(&self, manifest: Manifest) {
        let manifest = Arc::new(manifest);
        self.reserve_ports(&manifest);
        self.manifest.send_replace(Arc::clone(&manifest));
        self.update_process_origins(&manifest);
        self.announce_dependency_change();
        self.local_jobs.define(&self.namespace, &manifest.jobs);

        self.remove_functions_not_in(&manifest);
        let number = self.manifests_applied.fetch_add(1, Ordering::Relaxed);
        for (name, entry) in &manifest.functions {
            let entry = Arc::new(entry.clone());
            let function = self.function_or_insert(name, &entry, number);
            self.reconcile(&function, FunctionChange::Update(entry));
        }
    }

    /// Keeps one lease for each process with an automatic port, as far as the pool has ports.
    fn reserve_ports(&self, manifest: &Manifest) {
        let names: Vec<&String> = manifest
            .processes
            .iter()
            .filter(|(_, process)| process.port == ProcessPort::Auto)
            .map(|(name, _)| name)
            .collect();

        let mut reserved = self.reserved_ports.lock();
        reserved.retain(|name, _| names.contains(&name));
        for name in names {
            if reserved.contains_key(name) {
                continue;
            }
            if let Some(lease) = self.ports.lease() {
                reserved.insert(name.clone(), lease);
            }
        }
    }

    fn remove_functions_not_in(&self, manifest: &Manifest) {
        let removed: Vec<_> = self
            .functions
            .lock()
            .extract_if(.., |id, _| !manifest.functions.contains_key(&*id.name))
            .collect();

        for (id, function) in removed {
            self.reconcile(&function, FunctionChange::Remove);
            self.registry.remove(&id);
        }
    }

    fn function_or_insert(
        &self,
        name: &str,
        entry: &Arc<FunctionEntry>,
        created: i64,
    ) -> Arc<LocalFunction> {
        let id = FunctionId::new(&self.namespace, name);
        let mut functions = self.functions.lock();
        let function = functions
            .entry(id.clone())
            .or_insert_with(|| Arc::new(LocalFunction::new(id, Arc::clone(entry), created)));
        Arc::clone(function)
    }

    /// Replaces the replicas of a function, and returns whether it has any. New requests wait for
    /// the new replicas, while the old ones finish theirs.
    pub(crate) fn restart(&self, id: &FunctionId) -> bool {
        let Some(function) = self.function(id) else {
            return false;
        };

        self.reconcile(&function, FunctionChange::Restart);
        function.lock().requested() > 0
    }

    fn function(&self, id: &FunctionId) -> Option<Arc<LocalFunction>> {
        self.functions.lock().get(id).cloned()
    }

    /// Subscribes to the origins of the web pages that entries of `processes` can serve, such as a
    /// front end.
    pub fn process_origins(&self) -> watch::Receiver<Vec<String>> {
        self.process_origins.subscribe()
    }

    fn update_process_origins(&self, manifest: &Manifest) {
        let names = manifest.processes.keys();
        let ports = names.filter_map(|name| self.process_port(name));
        let origins = ports.flat_map(|port| {
            ["localhost", "127.0.0.1", "[::1]"].map(|host| format!("http://{host}:{port}"))
        });
        self.process_origins.send_replace(origins.collect());
    }

    /// Returns the port of an entry of `processes`; `None` if it has none, or the pool was
    /// exhausted at startup.
    pub(crate) fn process_port(&self, name: &str) -> Option<u16> {
        match self.manifest().processes.get(name)?.port {
            ProcessPort::Absent => None,
            ProcessPort::Fixed(port) => Some(port),
            ProcessPort::Auto => self.reserved_ports.lock().get(name).map(PortLease::port),
        }
    }

    /// Identifies the orchestrator's processes as callers.
    pub fn callers(&self) -> Arc<LocalCallers> {
        Arc::clone(&self.launcher.callers)
    }

    /// Subscribes to a counter that changes whenever the result of `dependency_ready` may have
    /// changed.
    pub fn dependency_changes(&self) -> watch::Receiver<u64> {
        self.dependency_generation.subscribe()
    }

    pub(crate) fn stop_replicas(&self) {
        for (id, function) in self.functions.lock().iter() {
            let mut state = function.lock();
            state.stop_all();
            self.publish(id, &state);
        }
    }

    /// Changes a function, then starts and stops replicas to match it, and updates the registry.
    fn reconcile(&self, function: &Arc<LocalFunction>, change: FunctionChange) {
        let mut state = function.lock();
        let delta = state.apply(change);

        let drains = self.mark_terminating(&function.id, &mut state, &delta);

        let mut new_replicas = Vec::new();
        for _ in 0..delta.to_start {
            new_replicas.push(state.add(function));
        }

        // Update the registry first, so that a stopping replica gets no new requests.
        self.publish(&function.id, &state);
        drop(state);

        for drain in drains {
            drain.signal.send_replace(Stop::Drain(drain.endpoints));
        }
        for replica in new_replicas {
            self.start(replica);
        }
    }

    /// Marks the replicas that `delta` stops as terminating. The caller signals the returned drains.
    fn mark_terminating(
        &self,
        id: &FunctionId,
        state: &mut SupervisedFunction,
        delta: &ReplicaDelta,
    ) -> Vec<PendingDrain> {
        let mut drains = Vec::new();
        while drains.len() < delta.to_stop
            && let Some(replica) = state.next_to_stop(&delta.victims)
        {
            replica.pod.state = PodState::Terminating;
            self.keep_endpoint(id, replica);
            drains.push(PendingDrain {
                signal: replica.stop.clone(),
                endpoints: std::mem::take(&mut replica.former_endpoints),
            });
        }
        drains
    }

    /// Remembers the pod's endpoint, which may have running requests after it has left the view.
    fn keep_endpoint(&self, id: &FunctionId, replica: &mut ReplicaState) {
        replica
            .former_endpoints
            .retain(|endpoint| endpoint.in_flight() > 0);

        let view = self.registry.view();
        let Some(function) = view.function(id) else {
            return;
        };
        let mut endpoints = function.ready_endpoints.iter();
        if let Some(current) = endpoints.find(|endpoint| endpoint.pod == replica.pod.name) {
            replica.former_endpoints.push(Arc::clone(current));
        }
    }

    fn start(&self, replica: Replica) {
        if let Err(mpsc::error::SendError(replica)) = self.start_sender.send(replica) {
            // The orchestrator has stopped.
            self.remove_pod(&replica);
        }
    }

    /// Sets the state of a pod, unless it is terminating.
    pub(crate) fn set_pod(&self, replica: &Replica, pod_state: PodState, address: Option<Address>) {
        self.change_pod(replica, pod_state, address, None);
    }

    /// Marks a replica as failed: its process cannot start or has exited, and is restarted after a
    /// backoff.
    pub(crate) fn set_failed(&self, replica: &Replica, message: &str) {
        // Its predecessor may hold a fixed port or a lock.
        replica.owner.lock().abort_drains();

        let state = PodState::Failed("CrashLoopBackOff".into());
        self.change_pod(replica, state, None, Some(message.into()));
    }

    /// Records why the health check of a running replica fails, unless an earlier exit explains
    /// more.
    pub(crate) fn set_unhealthy(
        &self,
        replica: &Replica,
        severity: FailureSeverity,
        message: &str,
    ) {
        let mut state = replica.owner.lock();
        if let Some(tracked) = state.replica_mut(replica.index) {
            tracked.set_unhealthy(severity, message);
        }
    }

    fn change_pod(
        &self,
        replica: &Replica,
        pod_state: PodState,
        address: Option<Address>,
        message: Option<Arc<str>>,
    ) {
        let mut state = replica.owner.lock();
        let Some(tracked) = state.replica_mut(replica.index) else {
            return;
        };
        if tracked.is_terminating() {
            return;
        }

        self.keep_endpoint(&replica.function, tracked);
        tracked.enter(pod_state, address, message);
        state.update_rollout();
        self.publish(&replica.function, &state);
    }

    pub(crate) fn remove_pod(&self, replica: &Replica) {
        let mut state = replica.owner.lock();
        state.remove(replica.index);
        self.publish(&replica.function, &state);
    }

    /// Writes a function to the registry. The caller holds the function's lock, to keep changes in
    /// order.
    fn publish(&self, id: &FunctionId, state: &SupervisedFunction) {
        if let Some(report) = state.report(id) {
            self.registry.put(report);
        }
    }

    /// Records that the start of a replica has reached a step.
    pub(crate) fn note_start(&self, replica: &Replica, phase: StartPhase) {
        self.registry
            .note_start(&replica.function, phase, clock::now());
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    pub(crate) fn set_process_ready(&self, name: &str) {
        let has_changed = self.ready_processes.lock().insert(name.to_owned());
        if has_changed {
            self.announce_dependency_change();
        }
    }

    pub(crate) fn set_process_unready(&self, name: &str) {
        let has_changed = self.ready_processes.lock().remove(name);
        if has_changed {
            self.announce_dependency_change();
        }
    }

    fn announce_dependency_change(&self) {
        self.dependency_generation
            .send_modify(|generation| *generation += 1);
    }

    /// Returns the destination for the output of a process with this `label`. Each `entry` of the
    /// manifest has a colour.
    pub(crate) fn output_source(&self, entry: &str, label: &str) -> OutputSource {
        let manifest = self.manifest();
        let functions = manifest.functions.keys();
        let others = manifest.processes.keys().chain(manifest.jobs.keys());

        let mut names = functions.clone().chain(others.clone());
        let position = names.position(|name| name == entry).unwrap_or(0);

        // The label of a replica ends with its index.
        let replica_widths = functions.map(|name| name.len() + "-0".len());
        let width = replica_widths.chain(others.map(String::len)).max();

        self.output.source(label, position, width.unwrap_or(0))
    }
}

impl Orchestrator for LocalOrchestrator {
    /// Limits the replicas to the function's maximum: `Scale.ReplicaMax`, or else the larger of
    /// `ReplicasMin` and `ReplicasAtStart`.
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(async move {
            let id = &scaling.function;
            let Some(function) = self.function(id) else {
                return Err(ScaleError::Unknown(id.clone()));
            };

            self.registry
                .note_start(id, StartPhase::Requested, clock::now());
            let change = FunctionChange::Scale {
                replicas: scaling.to,
                victims: scaling.victims.clone(),
            };
            self.reconcile(&function, change);
            Ok(())
        })
    }

    /// The hold ends with the gateway, as the processes do.
    fn set_hold<'a>(
        &'a self,
        members: &'a [Arc<Function>],
        until: Option<i64>,
    ) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        for function in members
            .iter()
            .filter_map(|member| self.function(&member.id))
        {
            let mut state = function.lock();
            state.held_until = until;
            self.publish(&function.id, &state);
        }
        Box::pin(std::future::ready(Ok(())))
    }

    /// Without survivors there is nothing to choose, and each replica drains before it stops.
    fn removal_order(&self, _function: &Function, scaling: &Scaling) -> Option<RemovalOrder> {
        if scaling.to == 0 {
            return None;
        }
        Some(RemovalOrder::Marked {
            first: BTreeSet::new(),
            costs: BTreeMap::new(),
        })
    }

    fn dependency_ready(&self, _function: &FunctionId, name: &Dependency) -> Option<bool> {
        match name {
            Dependency::Process(name) if self.manifest().processes.contains_key(name) => {
                Some(self.ready_processes.lock().contains(name))
            }
            Dependency::Process(_) | Dependency::Workload(_) => None,
        }
    }

    fn is_running_job(&self, job: &FunctionId) -> bool {
        let caller = Caller::Job { job: job.clone() };
        self.launcher.callers.contains(&caller)
    }

    fn start_failure(&self, workload: &FunctionId) -> Option<StartFailure> {
        self.function(workload)?.lock().start_failure()
    }

    fn process_failure(&self, name: &str) -> Option<StartFailure> {
        self.process_failures.lock().get(name).cloned()
    }

    fn logs<'a>(
        &'a self,
        function: &'a FunctionId,
        request: &'a ReplicaLog,
    ) -> OrchestratorFuture<'a, Result<LogStream, LogError>> {
        let function = self.function(function);
        let output = function.and_then(|function| function.output_of(request.pod.as_deref()));
        let stream = output.ok_or(LogError::Unknown).map(|output| {
            let begin = request.tail.map_or(0, |lines| output.last_lines(lines));
            output.stream(begin, request.follow)
        });
        Box::pin(std::future::ready(stream))
    }
}
