//! The replicas of one function, as the supervisor tracks them and as their tasks see them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use slimfaas_model::failure::{FailureSeverity, StartFailure};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::scaling::workload::{Rollout, WorkloadState};
use slimfaas_model::spec::FunctionSpec;
use slimfaas_platform::clock;
use slimfaas_registry::FunctionReport;
use slimfaas_registry::pod::{Pod, PodInstance, PodState};
use slimfaas_registry::view::{Address, BaseUrl, Endpoint};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::manifest::{FunctionEntry, FunctionRuntime};
use crate::output::OutputTail;

/// Maximum replicas per function, regardless of its `ReplicaMax`: the size of the default port
/// pool.
const REPLICAS_MAX: u32 = 1000;

/// Size of the output tail that is kept per replica and per function, in bytes.
const REPLICA_LOG_BYTES: usize = 64 * 1024;

/// Poll interval for the running requests of a draining replica.
const DRAIN_PERIOD: Duration = Duration::from_millis(10);

pub(crate) struct LocalFunction {
    pub(crate) id: FunctionId,
    state: Mutex<SupervisedFunction>,
    /// Output of all replicas, kept across restarts and scale-downs.
    output: Arc<OutputTail>,
    /// The same by replica name.
    outputs: Mutex<BTreeMap<Arc<str>, Arc<OutputTail>>>,
}

pub(crate) struct SupervisedFunction {
    entry: Arc<FunctionEntry>,
    /// Number of the manifest that has added the function, which is its rank by age.
    created: i64,
    /// The function has left the manifest and the registry; its last replicas may still be
    /// draining.
    is_removed: bool,
    requested: u32,
    rollout: Rollout,
    /// Number of changes that have replaced the processes.
    edits: u64,
    /// End of the latest hold, in Unix seconds.
    pub(crate) held_until: Option<i64>,
    /// The replicas, oldest first.
    replicas: Vec<ReplicaState>,
}

/// An event after which a function may need other replicas.
pub(crate) enum FunctionChange {
    /// The scaler requests this many replicas, and has drained these.
    Scale {
        replicas: u32,
        victims: BTreeSet<Arc<str>>,
    },
    /// A manifest with this entry was applied.
    Update(Arc<FunctionEntry>),
    /// Watched files have changed.
    Restart,
    /// The function has left the manifest.
    Remove,
}

/// The numbers of replicas that a [`FunctionChange`] stops and starts.
pub(crate) struct ReplicaDelta {
    pub(crate) to_stop: usize,
    pub(crate) to_start: usize,
    /// The replicas to stop first.
    pub(crate) victims: BTreeSet<Arc<str>>,
}

pub(crate) struct ReplicaState {
    index: u32,
    pub(crate) pod: Pod,
    /// The latest failure since the replica was last ready.
    failure: Option<StartFailure>,
    /// Earlier endpoints that may still have running requests.
    pub(crate) former_endpoints: Vec<Arc<Endpoint>>,
    pub(crate) stop: watch::Sender<Stop>,
}

/// The handle that the supervisor passes to the task of one replica.
pub(crate) struct Replica {
    pub(crate) function: FunctionId,
    pub(crate) owner: Arc<LocalFunction>,
    /// The function's entry when the replica was created.
    pub(crate) entry: Arc<FunctionEntry>,
    pub(crate) index: u32,
    pub(crate) pod: Arc<str>,
    /// Stop requests from the supervisor. A closed channel counts as `Now`.
    stop: watch::Receiver<Stop>,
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

impl LocalFunction {
    pub(crate) fn new(id: FunctionId, entry: Arc<FunctionEntry>, created: i64) -> Self {
        let state = SupervisedFunction {
            requested: entry.spec.replicas_min,
            entry,
            created,
            is_removed: false,
            rollout: Rollout::Dormant,
            edits: 0,
            held_until: None,
            replicas: Vec::new(),
        };

        Self {
            id,
            state: Mutex::new(state),
            output: new_tail(),
            outputs: Mutex::default(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SupervisedFunction> {
        self.state.lock()
    }

    /// Without a replica's name, returns the output of all: a restart may change the name.
    pub(crate) fn output_of(&self, pod: Option<&str>) -> Option<Arc<OutputTail>> {
        match pod {
            Some(pod) => self.outputs.lock().get(pod).cloned(),
            None => Some(Arc::clone(&self.output)),
        }
    }
}

fn new_tail() -> Arc<OutputTail> {
    Arc::new(OutputTail::new(REPLICA_LOG_BYTES))
}

impl SupervisedFunction {
    pub(crate) fn requested(&self) -> u32 {
        self.requested
    }

    /// Records a change, and returns how many replicas the caller must stop and start.
    pub(crate) fn apply(&mut self, change: FunctionChange) -> ReplicaDelta {
        // Processes are replaced if their files or the settings that they started with change.
        let can_reuse_processes = match &change {
            FunctionChange::Scale { .. } => true,
            FunctionChange::Update(entry) => self.entry.runs_like(entry),
            FunctionChange::Restart | FunctionChange::Remove => false,
        };

        if !can_reuse_processes {
            self.rollout = Rollout::Dormant;
            self.edits += 1;
        }

        let mut drained = BTreeSet::new();
        match change {
            FunctionChange::Scale { replicas, victims } => {
                self.requested = replicas;
                drained = victims;
            }
            FunctionChange::Update(entry) => self.entry = entry,
            FunctionChange::Restart => {}
            FunctionChange::Remove => {
                self.is_removed = true;
                self.requested = 0;
            }
        }
        self.requested = self.requested.min(replicas_max(&self.entry.spec));

        let running_replicas = self.running_replicas();
        let desired_replicas = self.desired_replicas();
        let kept_replicas = if can_reuse_processes {
            running_replicas.min(desired_replicas)
        } else {
            0
        };
        ReplicaDelta {
            to_stop: running_replicas - kept_replicas,
            to_start: desired_replicas - kept_replicas,
            victims: drained,
        }
    }

    /// Remembers that a member is ready, so that its callers wait through later crashes. Outside of
    /// a group, a crash most likely follows an edit, which the developer should learn of at once.
    pub(crate) fn update_rollout(&mut self) {
        let is_ready = self.replicas.iter().any(|replica| replica.pod.is_ready());
        if is_ready && self.entry.spec.group.is_some() {
            self.rollout = Rollout::Complete;
        }
    }

    fn running_replicas(&self) -> usize {
        self.replicas
            .iter()
            .filter(|replica| !replica.is_terminating())
            .count()
    }

    fn desired_replicas(&self) -> usize {
        match self.entry.runtime {
            FunctionRuntime::Processes(_) => self.requested as usize,
            FunctionRuntime::External(_) if self.is_removed => 0,
            FunctionRuntime::External(_) => 1,
        }
    }

    /// Adds a replica with the lowest free index.
    pub(crate) fn add(&mut self, owner: &Arc<LocalFunction>) -> Replica {
        let index = self.lowest_free_index();
        let pod = self.pending_pod(&owner.id, index);
        let (stop, stopped) = watch::channel(Stop::No);

        let replica = Replica {
            function: owner.id.clone(),
            owner: Arc::clone(owner),
            entry: Arc::clone(&self.entry),
            index,
            pod: Arc::clone(&pod.name),
            stop: stopped,
        };
        self.replicas.push(ReplicaState {
            index,
            pod,
            failure: None,
            former_endpoints: Vec::new(),
            stop,
        });
        replica
    }

    fn lowest_free_index(&self) -> u32 {
        let mut index = 0;
        while self.replicas.iter().any(|replica| replica.index == index) {
            index += 1;
        }
        index
    }

    fn pending_pod(&self, id: &FunctionId, index: u32) -> Pod {
        let (name, address) = match &self.entry.runtime {
            FunctionRuntime::Processes(_) => (format!("{}-{index}", id.name), None),
            FunctionRuntime::External(address) => (format!("{}-debug", id.name), Some(address)),
        };

        Pod {
            name: name.into(),
            url: address.cloned().map(BaseUrl::http),
            direct_url: None,
            instance: next_instance(None),
            state: PodState::Pending(None),
            message: None,
        }
    }

    pub(crate) fn replica_mut(&mut self, index: u32) -> Option<&mut ReplicaState> {
        self.replicas
            .iter_mut()
            .find(|replica| replica.index == index)
    }

    pub(crate) fn remove(&mut self, index: u32) {
        self.replicas.retain(|replica| replica.index != index);
    }

    /// Returns one of `victims`, or else the newest replica that is not ready, or else the newest.
    pub(crate) fn next_to_stop(
        &mut self,
        victims: &BTreeSet<Arc<str>>,
    ) -> Option<&mut ReplicaState> {
        let victim = self
            .replicas
            .iter()
            .position(|replica| !replica.is_terminating() && victims.contains(&replica.pod.name));
        let starting = self.replicas.iter().rposition(ReplicaState::is_starting);
        let newest = self
            .replicas
            .iter()
            .rposition(|replica| !replica.is_terminating());
        self.replicas.get_mut(victim.or(starting).or(newest)?)
    }

    /// Stops all replicas without draining them.
    pub(crate) fn stop_all(&mut self) {
        self.requested = 0;
        for replica in &mut self.replicas {
            replica.pod.state = PodState::Terminating;
        }
        self.abort_drains();
    }

    /// Stops the terminating replicas without waiting for their requests.
    pub(crate) fn abort_drains(&self) {
        for replica in &self.replicas {
            if replica.is_terminating() {
                replica.stop.send_replace(Stop::Now);
            }
        }
    }

    pub(crate) fn start_failure(&self) -> Option<StartFailure> {
        let starting = self.replicas.iter().filter(|replica| replica.is_starting());
        StartFailure::worst(starting.map(|replica| replica.failure.clone()))
    }

    /// Describes the function for the registry, unless it was removed.
    pub(crate) fn report(&self, id: &FunctionId) -> Option<FunctionReport> {
        if self.is_removed {
            return None;
        }

        // The binary stands for the image. Its arguments may be secret.
        let image = match &self.entry.runtime {
            FunctionRuntime::Processes(launch) => Some(launch.binary().into()),
            FunctionRuntime::External(_) => None,
        };
        let pods = self.replicas.iter().map(|replica| replica.pod.clone());

        Some(FunctionReport {
            id: id.clone(),
            kind: WorkloadKind::Deployment,
            created: self.created,
            spec: Arc::clone(&self.entry.spec),
            problems: Arc::clone(&self.entry.problems),
            image,
            replicas_requested: self.requested,
            autoscaler: None,
            workload: WorkloadState {
                rollout: self.rollout,
                edits: self.edits,
                held_until: self.held_until,
                ..WorkloadState::default()
            },
            pods: pods.collect(),
        })
    }
}

impl ReplicaState {
    pub(crate) fn is_terminating(&self) -> bool {
        self.pod.state == PodState::Terminating
    }

    fn is_starting(&self) -> bool {
        !self.is_terminating() && !self.pod.is_ready()
    }

    pub(crate) fn enter(
        &mut self,
        state: PodState,
        address: Option<Address>,
        message: Option<Arc<str>>,
    ) {
        let text = message.as_deref().unwrap_or_default();
        self.failure = next_failure(self.failure.take(), &state, text);

        if matches!(state, PodState::Failed(_)) {
            self.pod.instance = next_instance(message.clone());
        }
        self.pod.state = state;
        self.pod.url = address.map(BaseUrl::http);
        self.pod.message = message;
    }

    pub(crate) fn set_unhealthy(&mut self, severity: FailureSeverity, message: &str) {
        if let Some(last) = &self.failure
            && last.severity > severity
        {
            return;
        }

        let failure = StartFailure::new(severity, "Unhealthy", message);
        self.failure = Some(failure);
    }
}

impl Replica {
    /// Returns the buffers that keep the replica's output: its own, and its function's.
    pub(crate) fn output_tails(&self) -> Vec<Arc<OutputTail>> {
        let mut by_pod = self.owner.outputs.lock();
        let tail = by_pod.entry(Arc::clone(&self.pod)).or_insert_with(new_tail);
        vec![Arc::clone(tail), Arc::clone(&self.owner.output)]
    }

    pub(crate) async fn stopped(&self) {
        let mut stop = self.stop.clone();
        let _ = stop.wait_for(|stop| !matches!(stop, Stop::No)).await;
    }

    /// Resolves when no request runs on the replica, or when it must end immediately.
    pub(crate) async fn drained(&self) {
        let mut stop = self.stop.clone();
        let Stop::Drain(endpoints) = stop.borrow_and_update().clone() else {
            return;
        };

        // Retired endpoints get no new requests.
        while endpoints.iter().any(|endpoint| endpoint.in_flight() > 0) {
            tokio::select! {
                () = sleep(DRAIN_PERIOD) => {}
                _ = stop.wait_for(|stop| matches!(stop, Stop::Now)) => return,
            }
        }
    }
}

/// Returns the instance of a process that is yet to start.
fn next_instance(last_exit: Option<Arc<str>>) -> PodInstance {
    // The store outlives this process, and may await reports from the replicas of an earlier one.
    static NEXT_ID: LazyLock<AtomicU64> =
        LazyLock::new(|| AtomicU64::new(clock::unix_millis() << 20));
    PodInstance {
        id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
        last_exit,
        since_ms: None,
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
            Some(StartFailure::new(
                FailureSeverity::CrashLoop,
                reason,
                message,
            ))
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
    let idle = spec.minimums().map(|(idle, _)| idle).max().unwrap_or(0);
    let active = spec.minimums().map(|(_, active)| active).max().unwrap_or(0);

    let configured = spec.scale.as_ref().and_then(|scale| scale.replicas_max);
    configured.unwrap_or(active).max(idle).min(REPLICAS_MAX)
}
