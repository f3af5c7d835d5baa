//! The local [`Orchestrator`]: manages the replicas of all functions and their state in the registry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::spec::{Dependency, FunctionSpec};
use slimfaas_orchestrator::logs::{LogError, LogStream, ReplicaLog};
use slimfaas_orchestrator::{Orchestrator, OrchestratorFuture, ScaleError, Scaling};
use slimfaas_platform::clock;
use slimfaas_registry::pod::{Pod, PodState};
use slimfaas_registry::start::StartPhase;
use slimfaas_registry::view::{Address, BaseUrl, Endpoint};
use slimfaas_registry::{FunctionReport, Registry};
use tokio::sync::{mpsc, watch};

use crate::caller::LocalCallers;
use crate::jobs::LocalJobs;
use crate::manifest::{FunctionEntry, FunctionRuntime, Manifest, ProcessPort};
use crate::output::{Output, OutputSource, OutputTail};
use crate::ports::{PortLease, Ports};
use crate::process::Launcher;
use crate::reload::ManifestReload;
use crate::state::StateDirectory;

/// Maximum replicas per function, regardless of its `ReplicaMax`: the size of the default port
/// pool.
const REPLICAS_MAX: u32 = 1000;

/// Size of the output tail that is kept per replica and per function, in bytes.
const REPLICA_LOG_BYTES: usize = 64 * 1024;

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
    /// Names of the entries of `processes` that are ready.
    ready_processes: Mutex<BTreeSet<String>>,
    /// The last exit of each entry of `processes` that has not been ready since.
    pub(crate) process_failures: Mutex<BTreeMap<String, StartFailure>>,
    pub(crate) ports: Arc<Ports>,
    /// Automatic ports of `processes` by name. They outlast restarts, so that a front end keeps its
    /// origin.
    reserved_ports: Mutex<BTreeMap<String, PortLease>>,
    pub(crate) launcher: Launcher,
    output: Output,
    /// Replicas for the worker to start; at most `REPLICAS_MAX` per function.
    starts: mpsc::UnboundedSender<Replica>,
    pub(crate) starting: Mutex<Option<mpsc::UnboundedReceiver<Replica>>>,
    pub(crate) local_jobs: LocalJobs,
    /// Counter that changes with the results of `dependency_ready`.
    dependencies: watch::Sender<u64>,
}

struct LocalFunction {
    id: FunctionId,
    state: Mutex<SupervisedFunction>,
    /// Output of all replicas, kept across restarts and scale-downs.
    output: Arc<OutputTail>,
    /// The same by replica name.
    outputs: Mutex<BTreeMap<Arc<str>, Arc<OutputTail>>>,
}

struct SupervisedFunction {
    entry: Arc<FunctionEntry>,
    /// The function has left the manifest and the registry; its last replicas may still be draining.
    is_removed: bool,
    requested: u32,
    /// The replicas, oldest first.
    replicas: Vec<ReplicaState>,
}

struct ReplicaState {
    index: u32,
    pod: Pod,
    /// The latest failure since the replica was last ready.
    failure: Option<StartFailure>,
    /// Earlier endpoints that may still have running requests.
    former_endpoints: Vec<Arc<Endpoint>>,
    stop: watch::Sender<Stop>,
}

/// The handle that the supervisor passes to the task of one replica.
pub(crate) struct Replica {
    pub(crate) function: FunctionId,
    owner: Arc<LocalFunction>,
    /// The function's entry when the replica was created.
    pub(crate) entry: Arc<FunctionEntry>,
    pub(crate) index: u32,
    pub(crate) pod: Arc<str>,
    /// Stop requests from the supervisor. A closed channel counts as `Now`.
    pub(crate) stop: watch::Receiver<Stop>,
}

/// The supervisor's request to stop a replica.
#[derive(Clone)]
pub(crate) enum Stop {
    No,
    /// Stop once the in-flight requests on these retired endpoints have finished.
    Drain(Vec<Arc<Endpoint>>),
    /// Stop immediately: the gateway is shutting down, or another replica cannot start.
    Now,
}

impl LocalOrchestrator {
    /// Writes every function into `registry`, with `ReplicasMin` replicas.
    pub fn new(
        manifest: Manifest,
        state: StateDirectory,
        registry: Arc<Registry>,
        namespace: &str,
        options: LocalOptions,
    ) -> Arc<Self> {
        let (starts, starting) = mpsc::unbounded_channel();
        let cluster = Arc::new(Self {
            namespace: namespace.into(),
            registry,
            functions: Mutex::default(),
            ready_processes: Mutex::default(),
            process_failures: Mutex::default(),
            ports: Ports::new(manifest.process_ports.clone()),
            reserved_ports: Mutex::default(),
            launcher: Launcher::new(options.wrapper, state),
            output: options.output,
            starts,
            starting: Mutex::new(Some(starting)),
            local_jobs: LocalJobs::new(),
            dependencies: watch::Sender::new(0),
            manifest: watch::Sender::new(Arc::new(manifest.clone())),
            reload: options.reload,
        });
        cluster.apply(manifest);
        cluster
    }

    pub(crate) fn manifest(&self) -> Arc<Manifest> {
        Arc::clone(&self.manifest.borrow())
    }

    /// Adds, changes and removes functions, jobs and processes. Only what runs differently is
    /// restarted.
    pub(crate) fn apply(&self, manifest: Manifest) {
        let manifest = Arc::new(manifest);
        let is_automatic = |name: &String| {
            manifest
                .processes
                .get(name)
                .is_some_and(|it| it.port == ProcessPort::Auto)
        };
        let mut reserved = self.reserved_ports.lock();
        reserved.retain(|name, _| is_automatic(name));
        let unreserved: Vec<_> = manifest
            .processes
            .keys()
            .filter(|it| is_automatic(it) && !reserved.contains_key(*it))
            .collect();
        reserved.extend(
            unreserved
                .into_iter()
                .filter_map(|name| Some((name.clone(), self.ports.lease()?))),
        );
        drop(reserved);
        self.manifest.send_replace(Arc::clone(&manifest));
        self.dependencies.send_modify(|generation| *generation += 1);
        self.local_jobs.define(&self.namespace, &manifest.jobs);
        let is_gone = |id: &FunctionId, _: &mut _| !manifest.functions.contains_key(&*id.name);
        let gone: Vec<_> = self.functions.lock().extract_if(.., is_gone).collect();
        for (id, function) in gone {
            self.resize(&function, true, |state| {
                (state.is_removed, state.requested) = (true, 0)
            });
            self.registry.remove(&id);
        }
        for (name, entry) in &manifest.functions {
            let (id, entry) = (
                FunctionId::new(&self.namespace, name),
                Arc::new(entry.clone()),
            );
            let new = || Arc::new(LocalFunction::new(id.clone(), Arc::clone(&entry)));
            let function = Arc::clone(self.functions.lock().entry(id.clone()).or_insert_with(new));
            let restarts = !function.lock().entry.runs_like(&entry);
            self.resize(&function, restarts, |state| state.entry = entry);
        }
    }

    /// Replaces the replicas of a function, and returns whether it has any. New requests wait for
    /// the new replicas, while the old ones finish theirs.
    pub(crate) fn restart(&self, id: &FunctionId) -> bool {
        self.function(id).is_some_and(|function| {
            self.resize(&function, true, |_| {});
            function.lock().requested > 0
        })
    }

    fn function(&self, id: &FunctionId) -> Option<Arc<LocalFunction>> {
        self.functions.lock().get(id).cloned()
    }

    /// Returns the origins of the web pages that entries of `processes` can serve, such as a front
    /// end.
    pub fn process_origins(&self) -> impl Iterator<Item = String> {
        let ports: Vec<_> = self
            .manifest()
            .processes
            .keys()
            .filter_map(|name| self.process_port(name))
            .collect();
        ports.into_iter().flat_map(|port| {
            ["localhost", "127.0.0.1", "[::1]"].map(|host| format!("http://{host}:{port}"))
        })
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

    /// Identifies the cluster's processes as callers.
    pub fn callers(&self) -> Arc<LocalCallers> {
        Arc::clone(&self.launcher.callers)
    }

    /// Subscribes to a counter that changes whenever the result of `dependency_ready` may have
    /// changed.
    pub fn dependency_changes(&self) -> watch::Receiver<u64> {
        self.dependencies.subscribe()
    }

    pub(crate) fn stop_replicas(&self) {
        for (id, function) in self.functions.lock().iter() {
            let mut state = function.lock();
            state.requested = 0;
            for replica in &mut state.replicas {
                replica.pod.state = PodState::Terminating;
                replica.stop.send_replace(Stop::Now);
            }
            self.publish(id, &state);
        }
    }

    /// Changes a function, then starts and stops replicas to match it, and updates the registry. With
    /// `restarts`, all present replicas are replaced.
    fn resize(
        &self,
        function: &Arc<LocalFunction>,
        restarts: bool,
        change: impl FnOnce(&mut SupervisedFunction),
    ) {
        let (id, mut state) = (&function.id, function.lock());
        change(&mut state);
        state.requested = state.requested.min(replicas_max(&state.entry.spec));
        let wanted = match state.entry.runs {
            FunctionRuntime::Processes(_) => state.requested as usize,
            FunctionRuntime::External(_) => usize::from(!state.is_removed),
        };
        let running = state
            .replicas
            .iter()
            .filter(|replica| !replica.is_terminating())
            .count();
        let kept = if restarts { 0 } else { running.min(wanted) };
        let mut stops = Vec::new();
        for _ in kept..running {
            let Some(position) = state.next_to_stop() else {
                break;
            };
            let replica = &mut state.replicas[position];
            replica.pod.state = PodState::Terminating;
            self.keep_endpoint(id, replica);
            stops.push((
                replica.stop.clone(),
                std::mem::take(&mut replica.former_endpoints),
            ));
        }
        let starts: Vec<Replica> = (kept..wanted).map(|_| state.add(function)).collect();
        // Update the registry first, so that a stopping replica gets no new requests.
        self.publish(id, &state);
        drop(state);
        for (stop, endpoints) in stops {
            stop.send_replace(Stop::Drain(endpoints));
        }
        for replica in starts {
            self.start(replica);
        }
    }

    /// Remembers the pod's endpoint, which may have running requests after it has left the view.
    fn keep_endpoint(&self, id: &FunctionId, replica: &mut ReplicaState) {
        replica
            .former_endpoints
            .retain(|endpoint| endpoint.in_flight() > 0);
        let view = self.registry.view();
        let endpoints = view.function(id).map(|function| &function.endpoints);
        let present =
            endpoints.and_then(|all| all.iter().find(|endpoint| endpoint.pod == replica.pod.name));
        replica.former_endpoints.extend(present.map(Arc::clone));
    }

    fn start(&self, replica: Replica) {
        if let Err(mpsc::error::SendError(replica)) = self.starts.send(replica) {
            // The cluster has stopped.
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
        for former in replica
            .owner
            .lock()
            .replicas
            .iter()
            .filter(|known| known.is_terminating())
        {
            former.stop.send_replace(Stop::Now);
        }
        self.change_pod(
            replica,
            PodState::Failed("CrashLoopBackOff".into()),
            None,
            Some(message.into()),
        );
    }

    /// Records why the health check of a running replica fails, unless an earlier exit explains
    /// more.
    pub(crate) fn set_unhealthy(&self, replica: &Replica, message: &str) {
        let mut state = replica.owner.lock();
        let Some(known) = state
            .replicas
            .iter_mut()
            .find(|known| known.index == replica.index)
        else {
            return;
        };
        if known
            .failure
            .as_ref()
            .is_none_or(|last| last.severity == FailureSeverity::Slow)
        {
            known.failure = Some(StartFailure::new(
                FailureSeverity::Slow,
                "Unhealthy",
                message,
            ));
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
        let Some(known) = state
            .replicas
            .iter_mut()
            .find(|known| known.index == replica.index)
        else {
            return;
        };
        if known.is_terminating() {
            return;
        }
        self.keep_endpoint(&replica.function, known);
        known.failure = next_failure(
            known.failure.take(),
            &pod_state,
            message.as_deref().unwrap_or_default(),
        );
        known.pod.state = pod_state;
        known.pod.url = address.map(BaseUrl::http);
        known.pod.message = message;
        self.publish(&replica.function, &state);
    }

    pub(crate) fn remove_pod(&self, replica: &Replica) {
        let mut state = replica.owner.lock();
        state.replicas.retain(|known| known.index != replica.index);
        self.publish(&replica.function, &state);
    }

    /// Writes a function to the registry. The caller holds the function's lock, to keep changes in
    /// order.
    fn publish(&self, id: &FunctionId, state: &SupervisedFunction) {
        if state.is_removed {
            return;
        }
        // Without the arguments, which may be secret.
        let binary = match &state.entry.runs {
            FunctionRuntime::Processes(launch) => {
                launch.command.first().map(|binary| binary.as_str().into())
            }
            FunctionRuntime::External(_) => None,
        };
        self.registry.put(FunctionReport {
            id: id.clone(),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::clone(&state.entry.spec),
            problems: Arc::clone(&state.entry.problems),
            image: binary,
            replicas_requested: state.requested,
            autoscaler: None,
            pods: state
                .replicas
                .iter()
                .map(|replica| replica.pod.clone())
                .collect(),
        });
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

    pub(crate) fn set_process_ready(&self, name: &str, ready: bool) {
        let mut names = self.ready_processes.lock();
        let has_changed = if ready {
            names.insert(name.to_owned())
        } else {
            names.remove(name)
        };
        if has_changed {
            self.dependencies.send_modify(|generation| *generation += 1);
        }
    }

    /// Returns the buffers that keep the output of a replica: its own, and its function's.
    pub(crate) fn replica_outputs(replica: &Replica) -> Vec<Arc<OutputTail>> {
        let new = || Arc::new(OutputTail::new(REPLICA_LOG_BYTES));
        let own = Arc::clone(
            replica
                .owner
                .outputs
                .lock()
                .entry(Arc::clone(&replica.pod))
                .or_insert_with(new),
        );
        vec![own, Arc::clone(&replica.owner.output)]
    }

    /// Without a replica's name, returns the output of all: a restart may change the name.
    fn find_output(
        &self,
        function: &FunctionId,
        wanted: &ReplicaLog,
    ) -> Result<Arc<OutputTail>, LogError> {
        let function = self.function(function).ok_or(LogError::Unknown)?;
        let Some(pod) = &wanted.pod else {
            return Ok(Arc::clone(&function.output));
        };
        function
            .outputs
            .lock()
            .get(&**pod)
            .cloned()
            .ok_or(LogError::Unknown)
    }

    /// Returns the destination for the output of a process with this `label`. Each `entry` of the
    /// manifest has a colour.
    pub(crate) fn source(&self, entry: &str, label: &str) -> OutputSource {
        let manifest = self.manifest();
        let others = || manifest.processes.keys().chain(manifest.jobs.keys());
        let position = manifest
            .functions
            .keys()
            .chain(others())
            .position(|name| name == entry);
        let widths = manifest
            .functions
            .keys()
            .map(|name| name.len() + "-0".len())
            .chain(others().map(String::len));
        self.output
            .source(label, position.unwrap_or(0), widths.max().unwrap_or(0))
    }
}

impl Orchestrator for LocalOrchestrator {
    /// Limits the replicas to the function's maximum: `Scale.ReplicaMax`, or else the larger of
    /// `ReplicasMin` and `ReplicasAtStart`.
    fn scale<'a>(&'a self, scaling: &'a Scaling) -> OrchestratorFuture<'a, Result<(), ScaleError>> {
        Box::pin(async move {
            let Scaling {
                function,
                to: replicas,
                ..
            } = scaling;
            let found = self
                .function(function)
                .ok_or_else(|| ScaleError::Unknown(function.clone()))?;
            self.registry
                .note_start(function, StartPhase::Requested, clock::now());
            self.resize(&found, false, |state| state.requested = *replicas);
            Ok(())
        })
    }

    fn dependency_ready(&self, _function: &FunctionId, name: &Dependency) -> Option<bool> {
        match name {
            Dependency::Process(name) => self
                .manifest()
                .processes
                .contains_key(name)
                .then(|| self.ready_processes.lock().contains(name)),
            Dependency::Workload(_) => None,
        }
    }

    fn start_failure(&self, workload: &FunctionId) -> Option<StartFailure> {
        let function = self.function(workload)?;
        let state = function.lock();
        let starting = state
            .replicas
            .iter()
            .filter(|replica| !replica.is_terminating() && !replica.pod.is_ready());
        StartFailure::worst(starting.map(|replica| replica.failure.clone()))
    }

    fn process_failure(&self, name: &str) -> Option<StartFailure> {
        self.process_failures.lock().get(name).cloned()
    }

    fn logs<'a>(
        &'a self,
        function: &'a FunctionId,
        wanted: &'a ReplicaLog,
    ) -> OrchestratorFuture<'a, Result<LogStream, LogError>> {
        let stream = self.find_output(function, wanted).map(|output| {
            let begin = wanted.tail.map_or(0, |lines| output.last_lines(lines));
            output.stream(begin, wanted.follow)
        });
        Box::pin(std::future::ready(stream))
    }
}

impl LocalFunction {
    fn new(id: FunctionId, entry: Arc<FunctionEntry>) -> Self {
        let state = SupervisedFunction {
            requested: entry.spec.replicas_min,
            entry,
            is_removed: false,
            replicas: Vec::new(),
        };
        let output = Arc::new(OutputTail::new(REPLICA_LOG_BYTES));
        Self {
            id,
            state: Mutex::new(state),
            output,
            outputs: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, SupervisedFunction> {
        self.state.lock()
    }
}

impl SupervisedFunction {
    /// Adds a replica with the lowest free index.
    fn add(&mut self, owner: &Arc<LocalFunction>) -> Replica {
        let id = &owner.id;
        let taken = |index: &u32| self.replicas.iter().any(|replica| replica.index == *index);
        let index = (0..)
            .find(|index| !taken(index))
            .expect("fewer replicas than numbers");
        let (name, url): (Arc<str>, _) = match &self.entry.runs {
            FunctionRuntime::Processes(_) => (format!("{}-{index}", id.name).into(), None),
            FunctionRuntime::External(address) => (
                format!("{}-debug", id.name).into(),
                Some(BaseUrl::http(address.clone())),
            ),
        };
        let (stop, stopped) = watch::channel(Stop::No);
        let state = PodState::Pending(None);
        let pod = Pod {
            name: Arc::clone(&name),
            url,
            direct_url: None,
            state,
            message: None,
        };
        self.replicas.push(ReplicaState {
            index,
            pod,
            failure: None,
            former_endpoints: Vec::new(),
            stop,
        });
        Replica {
            function: id.clone(),
            owner: Arc::clone(owner),
            entry: Arc::clone(&self.entry),
            index,
            pod: name,
            stop: stopped,
        }
    }

    /// The newest replica that is not ready, or else the newest one.
    fn next_to_stop(&self) -> Option<usize> {
        let last = |wanted: &dyn Fn(&ReplicaState) -> bool| self.replicas.iter().rposition(wanted);
        last(&|r| !r.is_terminating() && !r.pod.is_ready())
            .or_else(|| last(&|r| !r.is_terminating()))
    }
}

impl ReplicaState {
    fn is_terminating(&self) -> bool {
        self.pod.state == PodState::Terminating
    }
}

/// Returns the failure of a replica that enters `state`. It is broken between attempts, from the
/// second exit in a row.
fn next_failure(
    last: Option<StartFailure>,
    state: &PodState,
    message: &str,
) -> Option<StartFailure> {
    match state {
        PodState::Failed(reason) if last.as_ref().is_some_and(|last| last.reason == *reason) => {
            Some(StartFailure::new(FailureSeverity::Broken, reason, message))
        }
        PodState::Failed(reason) | PodState::Pending(Some(reason)) => {
            Some(StartFailure::new(FailureSeverity::Delayed, reason, message))
        }
        PodState::Starting => last.map(|last| StartFailure {
            severity: FailureSeverity::Delayed,
            ..last
        }),
        PodState::Pending(None) | PodState::Ready | PodState::Terminating => None,
    }
}

/// Returns `Scale.ReplicaMax`, or else the larger of `ReplicasMin` and `ReplicasAtStart`, as
/// SlimFaas (.NET) does.
fn replicas_max(spec: &FunctionSpec) -> u32 {
    let replicas_min = spec.minimums().map(|(idle, _)| idle).max().unwrap_or(0);
    let floor = spec
        .minimums()
        .map(|(_, active)| active)
        .fold(replicas_min, u32::max);
    spec.scale
        .as_ref()
        .and_then(|scale| scale.replicas_max)
        .unwrap_or(floor)
        .clamp(replicas_min.min(REPLICAS_MAX), REPLICAS_MAX)
}
