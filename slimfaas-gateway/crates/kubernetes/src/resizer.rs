//! Releases the requests of frozen pods by in-place resize, and restores them after a thaw;
//! `docs/freezing.md` describes the behaviour. No call waits for any of this.
//!
//! A pod that does not get its requests back is replaced: the scaler adds a replica, every gateway
//! drains the pod once that is ready, and the leader evicts it. Only the leader writes to the API
//! server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::api::{Api, EvictParams, Patch, PatchParams};
use slimfaas_model::freeze::{FreezeState, REPORT_GRACE};
use slimfaas_model::function::FunctionId;
use slimfaas_platform::clock::{self, Tick};
use slimfaas_registry::view::Function;
use tokio::task::JoinSet;

use crate::index::Index;
use crate::index::resources::{Replacement, ResizeState};
use crate::pod::PodFacts;
use crate::requests::{PodRequests, Release, ResizePatch};
use crate::workload::Workload;
use crate::{KubeOrchestrator, Uid};

/// Interval at which pods are checked.
pub(crate) const PERIOD: Duration = Duration::from_secs(1);
/// Time for which a thawed pod may lack its requests before it is replaced. A kubelet with room
/// needs about a second.
const STARVED_AFTER: Duration = Duration::from_secs(10);
/// Time within which the other gateways have begun to drain a pod too.
const DRAIN_MIN: Duration = Duration::from_secs(3);
/// Time after which a draining pod is evicted despite its connections, as in a rolling update.
const DRAIN_MAX: Duration = Duration::from_secs(600);
/// Pause of direct connections before an eviction. Their Services keep sending them to the pod
/// until it terminates.
const DIRECT_PAUSE: Duration = Duration::from_secs(5);
/// Delay after a write, in which the watch shows its result.
const REWRITE_DELAY: Duration = Duration::from_secs(1);
/// Delay after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Delay before a thawed pod asks for its requests again, after its kubelet had no room.
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(20);
/// Delay after a failed release. Its usual cause, a LimitRange, rarely changes.
const RELEASE_RETRY_DELAY: Duration = Duration::from_secs(300);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent writes.
const WRITES_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Resizer {
    /// The functions with pods that may release their requests, or have.
    functions: BTreeMap<FunctionId, BTreeMap<Uid, ResizedPod>>,
    pub(crate) writes: JoinSet<WriteResult>,
}

#[derive(Default)]
struct ResizedPod {
    first_seen: Option<Tick>,
    /// Time since which the pod runs with reduced requests.
    reduced_since: Option<Tick>,
    draining_since: Option<Tick>,
    is_writing: bool,
    /// A kind of write that the last one has postponed, and until when.
    backoff: Option<(WriteKind, Tick)>,
    last_error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteKind {
    Resize(Release),
    Withdraw,
    Evict,
}

pub(crate) struct WriteResult {
    function: FunctionId,
    uid: Uid,
    pod: Arc<str>,
    kind: WriteKind,
    result: kube::Result<()>,
}

impl Resizer {
    pub(crate) fn is_idle(&self) -> bool {
        self.functions.is_empty()
    }

    /// Follows a change of a function's pods.
    pub(crate) fn follow(&mut self, index: &Index, id: &FunctionId) {
        let mut former = self.functions.remove(id).unwrap_or_default();
        let state = |(pod, _): (&PodFacts, _)| {
            (
                Uid::clone(&pod.uid),
                former.remove(&pod.uid).unwrap_or_default(),
            )
        };
        let pods: BTreeMap<_, _> = index.resizable(id).map(state).collect();
        if !pods.is_empty() {
            self.functions.insert(id.clone(), pods);
        }
    }

    /// Checks all pods, and returns the functions whose reports have changed.
    pub(crate) fn pass(&mut self, cluster: &KubeOrchestrator) -> BTreeSet<FunctionId> {
        let (view, now, leads) = (
            cluster.registry.view(),
            Tick::of(clock::now()),
            *cluster.leads.borrow(),
        );
        let mut changed = BTreeSet::new();
        for (id, states) in &mut self.functions {
            let Some(function) = view.function(id) else {
                continue;
            };
            let mut index = cluster.index();
            let (percent, mut stages, mut may_drain) =
                (index.release_percent(id), Vec::new(), true);
            for (pod, requests) in index.resizable(id) {
                let Some(state) = states.get_mut(&pod.uid) else {
                    continue;
                };
                let Some(release) = state.decide(function, pod, requests, percent, now) else {
                    continue;
                };
                let is_reduced = release == Release::Nothing && requests.is_reduced();
                let stage =
                    state.advance(is_reduced, may_drain && can_spare(function, &pod.name), now);
                // One pod at a time, since there is one extra replica.
                may_drain &= stage != Some(Replacement::Draining);
                let is_release = matches!(
                    state.backoff,
                    Some((WriteKind::Resize(Release::Cpu | Release::CpuAndMemory), _))
                );
                let rejection = state.last_error.clone().filter(|_| is_release);
                stages.push((
                    Uid::clone(&pod.uid),
                    ResizeState {
                        replacement: stage,
                        rejection,
                    },
                ));
                let (kind, patch) = match requests
                    .withdrawal()
                    .filter(|_| release == Release::Nothing)
                {
                    _ if state.is_drained(function, &pod.name, now) => (WriteKind::Evict, None),
                    Some(patch) => (WriteKind::Withdraw, Some(patch)),
                    None => (WriteKind::Resize(release), requests.patch(release, percent)),
                };
                let is_due =
                    (kind == WriteKind::Evict || patch.is_some()) && state.may_write(kind, now);
                if leads && is_due && self.writes.len() < WRITES_MAX {
                    state.is_writing = true;
                    let (client, function) = (cluster.client.clone(), id.clone());
                    let (uid, pod) = (Uid::clone(&pod.uid), Arc::clone(&pod.name));
                    self.writes.spawn(async move {
                        let result = write(client, &function.namespace, &pod, patch).await;
                        WriteResult {
                            function,
                            uid,
                            pod,
                            kind,
                            result,
                        }
                    });
                }
            }
            changed.extend(
                stages
                    .iter()
                    .filter(|(uid, stage)| index.set_resize_state(uid, stage))
                    .map(|_| id.clone()),
            );
        }
        changed
    }

    /// Records the end of a write, and reports evictions and new errors.
    pub(crate) fn wrote(&mut self, cluster: &KubeOrchestrator, written: WriteResult) {
        let WriteResult {
            function,
            uid,
            pod,
            kind,
            result,
        } = written;
        let about = cluster
            .index()
            .function_workload(&function)
            .map(Workload::reference)
            .unwrap_or_default();
        if kind == WriteKind::Evict && result.is_ok() {
            tracing::info!(%function, %pod, "evicted a pod that did not get its requests back");
            cluster.event_sender.replaced(about.clone(), &pod);
        }
        let Some(state) = self
            .functions
            .get_mut(&function)
            .and_then(|pods| pods.get_mut(&uid))
        else {
            return;
        };
        let (delay, action) = match kind {
            WriteKind::Resize(Release::Nothing) | WriteKind::Withdraw => {
                (RETRY_DELAY, "restore the requests of")
            }
            WriteKind::Resize(_) => (RELEASE_RETRY_DELAY, "release the requests of"),
            WriteKind::Evict => (RETRY_DELAY, "evict"),
        };
        let (postponed, delay) = match (kind, result.is_ok()) {
            (WriteKind::Withdraw, true) => {
                (WriteKind::Resize(Release::Nothing), RESTORE_RETRY_DELAY)
            }
            (_, true) => (kind, REWRITE_DELAY),
            (_, false) => (kind, delay),
        };
        (state.is_writing, state.backoff) =
            (false, Some((postponed, Tick::of(clock::now()) + delay)));
        let error = result.err().map(|error| {
            cluster.permissions.explain(&error);
            if let kube::Error::Api(status) = error {
                status.message
            } else {
                error.to_string()
            }
        });
        if let Some(error) = error.as_ref().filter(|_| error != state.last_error) {
            tracing::warn!(%error, %function, %pod, "failed to {action} a pod; will retry");
            cluster
                .event_sender
                .not_resized(about, &format!("failed to {action} pod {pod}: {error}"));
        }
        state.last_error = error;
    }
}

impl ResizedPod {
    /// Decides what the pod releases. Returns `None` while a new gateway awaits the report of the
    /// pod's agent.
    fn decide(
        &mut self,
        function: &Function,
        pod: &PodFacts,
        requests: &PodRequests,
        percent: u8,
        now: Tick,
    ) -> Option<Release> {
        let is_overdue = self.first_seen.get_or_insert(now).until(now) >= REPORT_GRACE;
        let reported = function.live.freezing.of_pod(&pod.name, now);
        let (state, working_set) = reported.or(is_overdue.then_some((FreezeState::Awake, None)))?;
        Some(requests.decide(&state, working_set, percent))
    }

    /// Advances the replacement of a pod that runs, and `is_reduced` or not.
    fn advance(&mut self, is_reduced: bool, may_drain: bool, now: Tick) -> Option<Replacement> {
        self.reduced_since = is_reduced.then(|| self.reduced_since.unwrap_or(now));
        let is_starved = self
            .reduced_since
            .is_some_and(|since| since.until(now) >= STARVED_AFTER);
        self.draining_since = (is_starved && may_drain).then(|| self.draining_since.unwrap_or(now));
        is_starved.then_some(if may_drain {
            Replacement::Draining
        } else {
            Replacement::Starved
        })
    }

    fn is_drained(&self, function: &Function, pod: &str, now: Tick) -> bool {
        self.draining_since.is_some_and(|since| {
            since.until(now) >= DRAIN_MAX
                || function
                    .live
                    .direct
                    .is_drained(pod, since + DRAIN_MIN, DIRECT_PAUSE)
        })
    }

    fn may_write(&self, kind: WriteKind, now: Tick) -> bool {
        !self.is_writing
            && self
                .backoff
                .is_none_or(|(last, until)| last != kind || until <= now)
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

/// Resizes a pod, or without a patch evicts it, which respects PodDisruptionBudgets.
async fn write(
    client: Client,
    namespace: &str,
    pod: &str,
    patch: Option<ResizePatch>,
) -> kube::Result<()> {
    let pods = Api::<Pod>::namespaced(client, namespace);
    let request = async {
        let Some(ResizePatch { manager, body }) = patch else {
            return pods.evict(pod, &EvictParams::default()).await.map(drop);
        };
        let params = PatchParams {
            field_manager: Some(manager),
            ..PatchParams::default()
        };
        pods.patch_subresource("resize", pod, &params, &Patch::Strategic(body))
            .await
            .map(drop)
    };
    let result = tokio::time::timeout(WRITE_TIMEOUT, Box::pin(request)).await;
    result.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_drained_only_while_it_lacks_its_requests_and_can_be_spared() {
        let mut pod = ResizedPod::default();
        let mut at = |secs: u64, is_reduced, may_drain| {
            pod.advance(is_reduced, may_drain, Tick(secs * 1000))
        };
        assert_eq!([at(1, true, true), at(10, true, true)], [None, None]);
        assert_eq!(at(11, true, false), Some(Replacement::Starved));
        assert_eq!(at(12, true, true), Some(Replacement::Draining));
        assert_eq!(
            at(13, true, false),
            Some(Replacement::Starved),
            "its replacement has failed"
        );
        assert_eq!([at(14, false, true), at(15, true, true)], [None, None]);
    }
}
