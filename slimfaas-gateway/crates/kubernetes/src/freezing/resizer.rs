//! Releases the requests of frozen pods by in-place resize, and restores them after a thaw;
//! `docs/guides/freezing.md` describes the behaviour. No call waits for any of this.
//!
//! A pod that does not get its requests back is replaced: the scaler adds a replica, every gateway
//! drains the pod once that is ready, and the leader evicts it. Only the leader writes to the API
//! server.
//!
//! This file gathers the inputs and executes; `decide` chooses the action for one pod.

mod decide;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{EvictParams, Patch, PatchParams};
use kube::{Api, Client};
use slimfaas_kube_objects::client::RequestError;
use slimfaas_kube_objects::collection::written;
use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::pod_spec::resource_requests::ResizePatch;
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock;
use slimfaas_platform::clock::Tick;
use slimfaas_registry::view::Function;

use self::decide::{PodAction, ResizeInput, ResizedPod, WriteKind};
use crate::index::Index;
use crate::index::tracked_pod::{Replacement, ResizeState};
use crate::state::KubeOrchestrator;
use crate::write_queue::{FinishedWrite, WriteQueue};

/// Interval at which pods are checked.
pub(crate) const PERIOD: Duration = Duration::from_secs(1);
/// Pause of direct connections before an eviction. Their Services keep sending them to the pod
/// until it terminates.
const DIRECT_PAUSE: Duration = Duration::from_secs(5);
/// Maximum number of concurrent writes.
const WRITES_MAX: usize = 64;

pub(crate) struct Resizer {
    kube: Arc<KubeOrchestrator>,
    /// The functions with pods that may release their requests, or have.
    functions: BTreeMap<FunctionId, BTreeMap<Uid, ResizedPod>>,
    pub(crate) writes: WriteQueue<PodKey, WriteKind>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PodKey {
    function: FunctionId,
    uid: Uid,
    name: Arc<str>,
}

impl Resizer {
    pub(crate) fn new(kube: Arc<KubeOrchestrator>) -> Self {
        Self {
            kube,
            functions: BTreeMap::new(),
            writes: WriteQueue::new(WRITES_MAX),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.functions.is_empty()
    }

    /// Updates the set of a function's resizable pods. Those that remain keep their state.
    pub(crate) fn track_pods(&mut self, index: &Index, id: &FunctionId) {
        let mut former = self.functions.remove(id).unwrap_or_default();

        for (pod, _) in index.replicas(id).resizable() {
            let state = former.remove(&pod.uid).unwrap_or_default();
            let pods = self.functions.entry(id.clone()).or_default();
            pods.insert(Uid::clone(&pod.uid), state);
        }
    }

    /// Checks all pods, and returns the functions whose reports have changed.
    pub(crate) fn reconcile_all(&mut self) -> BTreeSet<FunctionId> {
        let kube = Arc::clone(&self.kube);
        let view = kube.registry.view();
        let now = Tick::of(clock::now());
        let functions: Vec<_> = self
            .functions
            .keys()
            .filter_map(|id| view.function(id))
            .collect();

        let mut changed = BTreeSet::new();
        for function in functions {
            let mut index = kube.index_mut();
            for (uid, state) in self.reconcile(&index, function, now) {
                let has_changed = index.pods.set_resize_state(&uid, state);
                if has_changed {
                    changed.insert(function.id.clone());
                }
            }
        }
        changed
    }

    /// Starts the resizes and evictions that a function's pods need, and returns their new states.
    fn reconcile(
        &mut self,
        index: &Index,
        function: &Function,
        now: Tick,
    ) -> BTreeMap<Uid, ResizeState> {
        let live = &function.live;
        let mut states = BTreeMap::new();
        // One pod drains at a time, since there is one extra replica.
        let mut has_draining_pod = false;

        for (pod, requests) in index.replicas(&function.id).resizable() {
            let input = ResizeInput {
                requests,
                freezer_report: live.freezing.of_pod(&pod.name, now),
                release_percent: function.plan.sleep.release_percent,
                may_drain: !has_draining_pod && can_spare(function, &pod.name),
                is_drained_since: &|since| live.direct.is_drained(&pod.name, since, DIRECT_PAUSE),
            };
            let Some(tracked) = self.pod_mut(&function.id, &pod.uid) else {
                continue;
            };
            // There is no new state before the first report of the pod's agent.
            let Some(step) = tracked.step(&input, now) else {
                continue;
            };

            if let Some(action) = step.action {
                self.execute(&function.id, pod, action);
            }
            if step.state.replacement == Some(Replacement::Draining) {
                has_draining_pod = true;
            }
            states.insert(Uid::clone(&pod.uid), step.state);
        }
        states
    }

    fn pod_mut(&mut self, function: &FunctionId, uid: &Uid) -> Option<&mut ResizedPod> {
        self.functions.get_mut(function)?.get_mut(uid)
    }

    fn execute(&mut self, function: &FunctionId, pod: &PodFacts, action: PodAction) {
        if !self.kube.is_leader() {
            return;
        }

        let key = PodKey {
            function: function.clone(),
            uid: Uid::clone(&pod.uid),
            name: Arc::clone(&pod.name),
        };
        let kind = action.kind();
        let request = send(self.kube.clients.background.clone(), key.clone(), action);
        self.writes.offer(&function.namespace, key, kind, request);
    }

    /// Records the end of a write, and reports evictions and new errors.
    pub(crate) fn finish_write(&mut self, finished: FinishedWrite<PodKey, WriteKind>) {
        let FinishedWrite { key, write, result } = finished;
        match &result {
            Ok(()) => self.record_success(&key, write),
            Err(error) => self.record_failure(&key, write, error),
        }

        let (kind, delay) = write.backoff(&result);
        self.writes.postpone(key, kind, delay);
    }

    fn record_success(&mut self, key: &PodKey, kind: WriteKind) {
        let PodKey {
            function,
            uid,
            name: pod,
        } = key;
        if let Some(tracked) = self.pod_mut(function, uid) {
            tracked.clear_failure();
        }

        if kind == WriteKind::Evict {
            tracing::info!(%function, %pod, "evicted a pod that did not get its requests back");
            let about = self.kube.reference_to(function).unwrap_or_default();
            self.kube.events.replaced(about, pod);
        }
    }

    fn record_failure(&mut self, key: &PodKey, kind: WriteKind, failure: &RequestError) {
        let PodKey {
            function,
            uid,
            name: pod,
        } = key;
        let Some(tracked) = self.pod_mut(function, uid) else {
            return;
        };

        let error = failure.message();
        let is_new = tracked.note_failure(kind, &error);
        self.kube.permissions.report_if_request_denied(failure);

        if is_new {
            let action = kind.describe();
            tracing::warn!(%error, %function, %pod, "failed to {action} a pod; will retry");
            let about = self.kube.reference_to(function).unwrap_or_default();
            let text = format!("failed to {action} pod {pod}: {error}");
            self.kube.events.not_resized(about, &text);
        }
    }
}

/// Returns whether the function has an extra replica, and all replicas but `pod` are ready.
fn can_spare(function: &Function, pod: &str) -> bool {
    let others = function
        .endpoints
        .iter()
        .filter(|endpoint| *endpoint.pod != *pod)
        .count();
    function.live.decision().has_surge && others + 1 >= function.replicas_requested as usize
}

async fn send(client: Client, pod: PodKey, action: PodAction) -> kube::Result<()> {
    let pods = Api::<Pod>::namespaced(client, &pod.function.namespace);

    match action {
        PodAction::Resize(_, patch) | PodAction::Withdraw(patch) => {
            let ResizePatch { manager, body } = patch;
            let params = PatchParams {
                field_manager: Some(manager),
                ..PatchParams::default()
            };
            let patch = Patch::Strategic(body);
            written(
                pods.patch_subresource("resize", &pod.name, &params, &patch)
                    .await,
            )?;
        }
        PodAction::Evict => {
            pods.evict(&pod.name, &EvictParams::default()).await?;
        }
    }
    Ok(())
}
