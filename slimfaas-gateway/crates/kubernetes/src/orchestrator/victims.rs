//! Predicts which pods a controller removes at a scale-down, and steers a ReplicaSet's choice.
//!
//! A ReplicaSet removes pods that are not ready first, and then those with the lowest deletion cost
//! (KEP-2255). The name of the field manager records the cost that the gateway replaces, so that
//! any later leader can give it back to a pod that stays.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::Patch;
use serde_json::json;
use slimfaas_kube_objects::client;
use slimfaas_kube_objects::client::NOT_FOUND;
use slimfaas_kube_objects::collection::written;
use slimfaas_kube_objects::pod::{DELETION_COST, FORMER_COST_MANAGER, PodFacts, Stage};
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_orchestrator::{RemovalOrder, ScaleError, Scaling};
use slimfaas_registry::view::Function;

use super::scale::is_for_sleep;
use crate::patches::patch_params;
use crate::state::KubeOrchestrator;

/// Time for the ReplicaSet controller's cache to show a new deletion cost. Nothing reports that.
const COST_PROPAGATION: Duration = Duration::from_secs(1);

/// A write of one pod's deletion cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CostChange {
    Lower { to: i32, owners: i32 },
    Restore(i32),
}

impl KubeOrchestrator {
    pub(crate) fn predict_removals(
        &self,
        function: &Function,
        scaling: &Scaling,
    ) -> Option<RemovalOrder> {
        // Members get no calls from gateways, and the switch of a Service has its own handshake.
        let is_switched = scaling.to == 0 && function.spec.wakes_on_service;
        if !function.spec.has_routes || is_switched {
            return None;
        }

        // Behind a Service URL, the gateways do not know which pod serves a call.
        let mut urls = function.pods.iter().filter_map(|pod| pod.url.as_ref());
        let is_behind_service = urls.any(|url| url.is_service);
        // A sleep with a drain time deletes pods by name, whatever their cost.
        let deletes_pods = function.drain_time().is_some() && is_for_sleep(function, scaling);
        if scaling.to == 0 || is_behind_service || deletes_pods {
            return Some(RemovalOrder::Unknown);
        }

        let index = self.index();
        let owner = index.workloads.function_workload(&function.id)?.as_owner();
        Some(removal_order(function.kind, index.pods.owned_by(&owner)))
    }

    /// Ensures that `victims` have a lower deletion cost than any other pod, and that the others
    /// have the costs of their owner.
    pub(crate) async fn lower_deletion_cost(
        &self,
        function: &FunctionId,
        victims: &BTreeSet<Arc<str>>,
    ) -> Result<(), ScaleError> {
        let changes = {
            let index = self.index();
            let workload = index
                .workloads
                .function_workload(function)
                .ok_or(ScaleError::FunctionRemoved)?;
            if workload.kind != WorkloadKind::Deployment {
                return Ok(());
            }
            let owner = workload.as_owner();
            cost_changes(index.pods.owned_by(&owner), victims)
        };

        let requests = changes
            .iter()
            .map(|(pod, change)| self.set_deletion_cost(&function.namespace, pod, *change));
        try_join_all(requests).await?;

        if !victims.is_empty() {
            tokio::time::sleep(COST_PROPAGATION).await;
        }
        Ok(())
    }

    async fn set_deletion_cost(
        &self,
        namespace: &str,
        pod: &str,
        change: CostChange,
    ) -> Result<(), ScaleError> {
        let api = Api::<Pod>::namespaced(self.clients.background.clone(), namespace);
        let mut params = patch_params();
        let cost = match change {
            CostChange::Lower { to, owners } => {
                params.field_manager = Some(format!("{FORMER_COST_MANAGER}{owners}"));
                Some(to.to_string())
            }
            // That is the cost of a pod without the annotation.
            CostChange::Restore(0) => None,
            CostChange::Restore(cost) => Some(cost.to_string()),
        };
        let annotations = json!({DELETION_COST: cost});
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));

        // The status subresource accepts annotations too, but it also sets the pod's address, on
        // which agents base their redirects.
        let write = async { written(api.patch(pod, &params, &patch).await) };
        match client::with_timeout(write).await {
            Ok(()) => Ok(()),
            Err(error) if error.code() == Some(NOT_FOUND) => Ok(()),
            Err(error) => Err(ScaleError::Refused(error.to_string())),
        }
    }
}

fn is_active(pod: &PodFacts) -> bool {
    !matches!(pod.stage, Stage::Terminating | Stage::Ended)
}

fn owners_cost(pod: &PodFacts) -> i32 {
    pod.former_cost.unwrap_or(pod.deletion_cost)
}

fn deletion_costs<'a>(pods: impl Iterator<Item = &'a PodFacts>) -> BTreeMap<Arc<str>, i32> {
    pods.map(|pod| (Arc::clone(&pod.name), owners_cost(pod)))
        .collect()
}

/// Returns the changes that put `victims` before all other pods, and undo earlier ones on those.
/// An owner's cost that is low enough is left alone.
fn cost_changes<'a>(
    pods: impl Iterator<Item = &'a PodFacts>,
    victims: &BTreeSet<Arc<str>>,
) -> Vec<(Arc<str>, CostChange)> {
    let (leaving, staying): (Vec<&PodFacts>, Vec<&PodFacts>) = pods
        .filter(|pod| is_active(pod))
        .partition(|pod| victims.contains(&pod.name));
    let Some(lowest) = staying.iter().copied().map(owners_cost).min() else {
        return Vec::new();
    };

    let mut changes = Vec::new();
    for pod in staying {
        if let Some(cost) = pod.former_cost {
            changes.push((Arc::clone(&pod.name), CostChange::Restore(cost)));
        }
    }
    for pod in leaving {
        // The watch may not show yet that an earlier change was undone.
        if pod.deletion_cost >= lowest || pod.former_cost.is_some() {
            let change = CostChange::Lower {
                to: lowest.saturating_sub(1),
                owners: owners_cost(pod),
            };
            changes.push((Arc::clone(&pod.name), change));
        }
    }
    changes
}

fn removal_order<'a>(kind: WorkloadKind, pods: impl Iterator<Item = &'a PodFacts>) -> RemovalOrder {
    match kind {
        WorkloadKind::Deployment => {}
        WorkloadKind::StatefulSet => return RemovalOrder::HighestOrdinal,
        WorkloadKind::Custom(_) => return RemovalOrder::Unknown,
    }

    let active: Vec<_> = pods.filter(|pod| is_active(pod)).collect();

    // During a rollout, the Deployment divides a scale-down among its ReplicaSets.
    let replica_sets: BTreeSet<u64> = active.iter().map(|pod| pod.controller_hash).collect();
    if replica_sets.len() > 1 {
        return RemovalOrder::Unknown;
    }

    let unready = active.iter().filter(|pod| !pod.ready);
    RemovalOrder::Marked {
        first: unready.map(|pod| Arc::clone(&pod.name)).collect(),
        costs: deletion_costs(active.iter().copied()),
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    fn pod(name: &str, replica_set: &str, ready: &str) -> PodFacts {
        let owner = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": replica_set, "uid": replica_set,
            "controller": true,
        });
        let object = json!({
            "metadata": {"uid": name, "namespace": "shop", "name": name, "ownerReferences": [owner]},
            "spec": {"nodeName": "n", "containers": [{"name": "main"}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        PodFacts::of(&decoded(&object)).unwrap()
    }

    #[test]
    fn a_replica_set_removes_unready_pods_first() {
        let pods = [pod("a", "new", "True"), pod("b", "new", "False")];

        let first = BTreeSet::from(["b".into()]);
        let costs = BTreeMap::from([("a".into(), 0), ("b".into(), 0)]);
        assert_eq!(
            removal_order(WorkloadKind::Deployment, pods.iter()),
            RemovalOrder::Marked { first, costs }
        );
    }

    #[test]
    fn a_rollout_may_remove_any_pod_until_the_old_ones_terminate() {
        let mut pods = [pod("a", "new", "True"), pod("b", "old", "True")];
        assert_eq!(
            removal_order(WorkloadKind::Deployment, pods.iter()),
            RemovalOrder::Unknown
        );

        pods[1].stage = Stage::Terminating;
        let first = BTreeSet::new();
        let costs = BTreeMap::from([("a".into(), 0)]);
        assert_eq!(
            removal_order(WorkloadKind::Deployment, pods.iter()),
            RemovalOrder::Marked { first, costs }
        );
    }

    fn costing(name: &str, deletion_cost: i32, former_cost: Option<i32>) -> PodFacts {
        PodFacts {
            deletion_cost,
            former_cost,
            ..pod(name, "new", "True")
        }
    }

    fn changes(pods: &[PodFacts], victims: &[&str]) -> Vec<(Arc<str>, CostChange)> {
        let victims = victims.iter().map(|name| Arc::from(*name)).collect();
        cost_changes(pods.iter(), &victims)
    }

    #[test]
    fn overwrites_only_the_costs_that_would_spare_a_victim() {
        let pods = [
            costing("a", -5, None),
            costing("b", 7, None),
            costing("c", 7, None),
        ];
        let lower = |to| CostChange::Lower { to, owners: 7 };

        assert_eq!(changes(&pods, &["a"]), []);
        assert_eq!(changes(&pods, &["a", "b"]), [("b".into(), lower(6))]);
        assert_eq!(changes(&pods, &["c"]), [("c".into(), lower(-6))]);
    }

    #[test]
    fn a_victim_is_marked_again_since_its_cost_may_have_been_restored() {
        let pods = [costing("a", -1, Some(0)), costing("b", 0, None)];

        let lower = CostChange::Lower { to: -1, owners: 0 };
        assert_eq!(changes(&pods, &["a"]), [("a".into(), lower)]);
    }

    #[test]
    fn a_pod_that_stays_gets_the_cost_of_its_owner_back() {
        let pods = [costing("a", 2, Some(100)), costing("b", 3, None)];

        let restored = [("a".into(), CostChange::Restore(100))];
        assert_eq!(changes(&pods, &[]), restored);
        assert_eq!(changes(&pods, &["b"]), restored);

        let first = BTreeSet::new();
        let costs = BTreeMap::from([("a".into(), 100), ("b".into(), 3)]);
        assert_eq!(
            removal_order(WorkloadKind::Deployment, pods.iter()),
            RemovalOrder::Marked { first, costs }
        );
    }
}
