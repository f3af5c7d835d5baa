//! The agents' DaemonSet during an uninstall, in which its pods only remove the eBPF programs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{ApiResource, DynamicObject, ListParams, ObjectMeta, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use slimfaas_kube_objects::client::with_timeout;
use slimfaas_kube_objects::collection::ApiExt as _;
use slimfaas_kube_objects::installation::AGENT_NAME;
use slimfaas_kube_objects::pod::is_node_lost;

use super::{NodeApi, NodeApiError};

/// The command that replaces the agent. Its pod is ready once the node is clean.
const DETACH_COMMAND: [&str; 3] = ["slimfaas-agent", "detach", "--stay"];

/// Time in which a new DaemonSet or a new node gets its first pod. A later pod may have had a
/// predecessor.
const FIRST_PODS_WITHIN: Duration = Duration::from_secs(30);

/// The taint of a node that the Cluster Autoscaler removes. Karpenter deletes the Node instead.
const SCALE_DOWN_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The state of an uninstall, according to the agents' DaemonSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UninstallProgress {
    /// The DaemonSet does not exist.
    NoDaemonSet,
    /// Some nodes may still have their programs.
    Unconfirmed,
    /// All nodes of the DaemonSet are clean, or exempt.
    Confirmed {
        /// The number of nodes that have confirmed it.
        nodes: u32,
    },
}

/// The nodes that hold up an uninstall, according to the pods of the DaemonSet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PendingNodes {
    /// The nodes that have not confirmed that they are clean.
    pub(crate) unconfirmed: BTreeSet<String>,
    /// Those of them whose kubelet does not report, so that they cannot confirm.
    pub(crate) not_ready: BTreeSet<String>,
    /// Those of them that may be unable to confirm, and need not. Either no agent has ever started
    /// there, as after a failed installation, or the node is not ready and is being removed.
    pub(crate) exempt: BTreeSet<String>,
}

/// The creation time of a Node, and whether it is being removed.
struct NodeLifetime {
    created_at: Option<Time>,
    is_being_removed: bool,
}

impl NodeLifetime {
    fn of(node: &DynamicObject) -> Self {
        let mut taints = node.data["spec"]["taints"].as_array().into_iter().flatten();
        Self {
            created_at: node.metadata.creation_timestamp.clone(),
            is_being_removed: node.metadata.deletion_timestamp.is_some()
                || taints.any(|taint| taint["key"] == SCALE_DOWN_TAINT),
        }
    }
}

impl PendingNodes {
    /// Adds a pod of the DaemonSet with the metadata `set`.
    fn add(&mut self, pod: &Pod, set: &ObjectMeta, nodes: &BTreeMap<String, NodeLifetime>) {
        let mut owners = pod.owner_references().iter();
        if !owners.any(|owner| owner.kind == "DaemonSet" && owner.name == AGENT_NAME) {
            return;
        }
        let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else {
            return;
        };
        // The pod of a deleted node stays for a minute.
        let Some((name, node)) = spec
            .node_name
            .as_ref()
            .and_then(|name| nodes.get_key_value(name))
        else {
            return;
        };

        let mut conditions = status.conditions.iter().flatten();
        let is_ready = conditions.any(|found| found.type_ == "Ready" && found.status == "True");
        if !is_ready || !runs_detach(spec) {
            self.unconfirmed.insert(name.clone());
        }
        if is_node_lost(status) {
            self.not_ready.insert(name.clone());
        }

        let is_first = is_created_with(pod, set.creation_timestamp.as_ref())
            || is_created_with(pod, node.created_at.as_ref());
        let is_unused = is_first && !runs_detach(spec) && !has_started(status);
        let is_gone = is_node_lost(status) && node.is_being_removed;
        if is_unused || is_gone {
            self.exempt.insert(name.clone());
        }
    }
}

/// Returns whether a pod is about as old as an object that was created at this time.
fn is_created_with(pod: &Pod, created_at: Option<&Time>) -> bool {
    let (Some(pod), Some(other)) = (&pod.metadata.creation_timestamp, created_at) else {
        return false;
    };
    pod.0.as_second().abs_diff(other.0.as_second()) <= FIRST_PODS_WITHIN.as_secs()
}

fn has_started(status: &PodStatus) -> bool {
    let mut containers = status.container_statuses.iter().flatten();
    containers.any(|container| container.container_id.is_some() || container.restart_count > 0)
}

impl NodeApi {
    /// Returns the nodes that hold up an uninstall, or would.
    ///
    /// # Errors
    /// Fails if a request does.
    pub(crate) async fn pending_nodes(&self) -> Result<PendingNodes, NodeApiError> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        let set = self.read_daemon_set().await?.unwrap_or_default().metadata;

        let mut nodes = BTreeMap::new();
        Api::<DynamicObject>::all_with(self.client.clone(), &ApiResource::erase::<Node>(&()))
            .collection()
            .visit(ListParams::default(), |node| {
                nodes.insert(node.name_any(), NodeLifetime::of(&node));
            })
            .await
            .map_err(|error| NodeApiError::of(error.into()))?;

        let mut pending = PendingNodes::default();
        pods.collection()
            .visit(ListParams::default(), |pod| pending.add(&pod, &set, &nodes))
            .await
            .map_err(|error| NodeApiError::of(error.into()))?;
        Ok(pending)
    }

    /// Replaces the agents of all nodes at once with pods that remove the eBPF programs.
    ///
    /// # Errors
    /// Fails if the DaemonSet does not exist, or the request fails.
    pub(crate) async fn begin_uninstall(&self) -> Result<(), NodeApiError> {
        let patch = Patch::Strategic(json!({"spec": {
            "updateStrategy": {
                "type": "RollingUpdate",
                "rollingUpdate": {"maxUnavailable": "100%", "maxSurge": 0},
            },
            "template": {"spec": {"containers": [{"name": "agent", "command": DETACH_COMMAND}]}},
        }}));

        let api = self.daemon_sets();
        with_timeout(api.patch(AGENT_NAME, &PatchParams::default(), &patch))
            .await
            .map(drop)
            .map_err(NodeApiError::of)
    }

    /// Returns whether [`Self::begin_uninstall`] has changed the DaemonSet.
    ///
    /// # Errors
    /// Fails if the request does.
    pub(crate) async fn has_uninstall_begun(&self) -> Result<bool, NodeApiError> {
        Ok(self.read_daemon_set().await?.as_ref().is_some_and(detaches))
    }

    /// Returns whether all nodes have confirmed the uninstall, apart from the `exempt` ones.
    ///
    /// # Errors
    /// Fails if the request does.
    pub(crate) async fn uninstall_progress(
        &self,
        exempt: &BTreeSet<String>,
    ) -> Result<UninstallProgress, NodeApiError> {
        let Some(set) = self.read_daemon_set().await? else {
            return Ok(UninstallProgress::NoDaemonSet);
        };
        if !detaches(&set) || !is_rolled_out(&set, exempt.len()) {
            return Ok(UninstallProgress::Unconfirmed);
        }
        // The DaemonSet's status has only counts, so an exempt node that has confirmed or left could
        // hide another one.
        if !exempt.is_empty() {
            let unconfirmed = self.pending_nodes().await?.unconfirmed;
            if !unconfirmed.is_subset(exempt) || !is_rolled_out(&set, unconfirmed.len()) {
                return Ok(UninstallProgress::Unconfirmed);
            }
        }

        let status = set.status.unwrap_or_default();
        let nodes = status.number_ready.unsigned_abs();
        Ok(UninstallProgress::Confirmed { nodes })
    }

    /// Lists by name, which the permission for the agents' watch includes.
    async fn read_daemon_set(&self) -> Result<Option<DaemonSet>, NodeApiError> {
        let params = ListParams::default().fields(&format!("metadata.name={AGENT_NAME}"));
        let list = with_timeout(self.daemon_sets().collection().list(&params))
            .await
            .map_err(NodeApiError::of)?;
        Ok(list.into_iter().next())
    }

    fn daemon_sets(&self) -> Api<DaemonSet> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }
}

fn detaches(set: &DaemonSet) -> bool {
    let pod = set
        .spec
        .as_ref()
        .and_then(|spec| spec.template.spec.as_ref());
    pod.is_some_and(runs_detach)
}

fn runs_detach(pod: &PodSpec) -> bool {
    pod.containers
        .iter()
        .filter_map(|container| container.command.as_deref())
        .any(|command| command == DETACH_COMMAND)
}

/// Returns whether at most `exempt` nodes lack a ready pod of the current template.
fn is_rolled_out(set: &DaemonSet, exempt: usize) -> bool {
    let Some(status) = &set.status else {
        return false;
    };

    let done = status
        .updated_number_scheduled
        .unwrap_or(0)
        .min(status.number_ready);
    let lacking = status.desired_number_scheduled.abs_diff(done);
    // An agent on a node whose taint it does not tolerate is neither counted nor replaced.
    let pending = lacking + status.number_misscheduled.unsigned_abs();

    status.observed_generation == set.metadata.generation && pending as usize <= exempt
}

#[cfg(test)]
mod tests {
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    /// Returns the only node of a cluster.
    fn only_node(name: &str, node: &serde_json::Value) -> BTreeMap<String, NodeLifetime> {
        BTreeMap::from([(name.to_owned(), NodeLifetime::of(&decoded(node)))])
    }

    #[test]
    fn a_rollout_is_complete_when_each_node_has_a_ready_pod_of_the_current_template() {
        #[track_caller]
        fn check(observed_generation: i64, updated: i32, ready: i32, expected: bool) {
            let set = json!({"metadata": {"generation": 2}, "status": {
                "observedGeneration": observed_generation, "desiredNumberScheduled": 3,
                "updatedNumberScheduled": updated, "numberReady": ready,
            }});
            let set = decoded(&set);
            assert_eq!(is_rolled_out(&set, 0), expected);
        }

        check(2, 3, 3, true);
        // The status still describes the agents.
        check(1, 3, 3, false);
        // One agent has not stopped.
        check(2, 2, 3, false);
        // One node cannot start the pod, or cannot detach.
        check(2, 3, 2, false);
    }

    #[test]
    fn a_misscheduled_agent_keeps_a_rollout_incomplete() {
        let set = json!({"metadata": {"generation": 2}, "status": {
            "observedGeneration": 2, "desiredNumberScheduled": 3, "updatedNumberScheduled": 3,
            "numberReady": 3, "numberMisscheduled": 1,
        }});
        let set = decoded(&set);
        assert!(!is_rolled_out(&set, 0));
    }

    #[test]
    fn a_node_is_unused_only_if_its_first_pod_has_never_started() {
        let set: DaemonSet =
            decoded(&json!({"metadata": {"creationTimestamp": "2027-01-01T00:00:00Z"}}));
        let joined = json!({"metadata": {"creationTimestamp": "2027-01-02T00:00:00Z"}});
        let waiting = json!([{"name": "agent", "restartCount": 0}]);
        let crashed = json!([{"name": "agent", "restartCount": 0, "containerID": "runtime://1"}]);
        let mut nodes = PendingNodes::default();

        for (node, created_at, containers) in [
            ("crashed", "2027-01-01T00:00:01Z", &crashed),
            ("never reported", "2027-01-01T00:00:01Z", &json!([])),
            ("never started", "2027-01-01T00:00:01Z", &waiting),
            ("replaced", "2027-01-01T00:05:00Z", &waiting),
            ("joined", "2027-01-02T00:00:01Z", &waiting),
            ("joined and crashed", "2027-01-02T00:00:01Z", &crashed),
            ("joined and replaced", "2027-01-02T00:05:00Z", &waiting),
        ] {
            let owner =
                json!({"apiVersion": "v1", "kind": "DaemonSet", "name": AGENT_NAME, "uid": "u"});
            let pod = json!({
                "metadata": {"ownerReferences": [owner], "creationTimestamp": created_at},
                "spec": {"nodeName": node, "containers": [{"name": "agent"}]},
                "status": {"containerStatuses": containers},
            });
            nodes.add(&decoded(&pod), &set.metadata, &only_node(node, &joined));
        }

        assert_eq!(
            Vec::from_iter(nodes.exempt),
            ["joined", "never reported", "never started"]
        );
    }

    #[test]
    fn names_the_nodes_that_are_lost_or_have_not_confirmed() {
        let agent = ["slimfaas-agent", "run"].as_slice();
        let mut nodes = PendingNodes::default();

        for (node, owner, command, ready, containers_ready) in [
            (
                "clean",
                "DaemonSet",
                DETACH_COMMAND.as_slice(),
                "True",
                "True",
            ),
            (
                "failing",
                "DaemonSet",
                DETACH_COMMAND.as_slice(),
                "False",
                "False",
            ),
            ("lost", "DaemonSet", agent, "False", "True"),
            ("running", "DaemonSet", agent, "True", "True"),
            ("hook", "Job", agent, "False", "True"),
        ] {
            let owner = json!({"apiVersion": "v1", "kind": owner, "name": AGENT_NAME, "uid": "u"});
            let pod = json!({
                "metadata": {"ownerReferences": [owner]},
                "spec": {"nodeName": node, "containers": [{"name": "agent", "command": command}]},
                "status": {"conditions": [
                    {"type": "Ready", "status": ready},
                    {"type": "ContainersReady", "status": containers_ready},
                ]},
            });
            let cluster = only_node(node, &json!({"metadata": {}}));
            nodes.add(&decoded(&pod), &ObjectMeta::default(), &cluster);
        }

        assert_eq!(Vec::from_iter(nodes.not_ready), ["lost"]);
        assert_eq!(
            Vec::from_iter(nodes.unconfirmed),
            ["failing", "lost", "running"]
        );
    }

    #[test]
    fn a_lost_node_is_exempt_only_while_it_is_being_removed() {
        let deleting = json!({"metadata": {"deletionTimestamp": "2027-01-01T00:00:00Z"}});
        let taint = json!({"key": SCALE_DOWN_TAINT, "effect": "NoSchedule"});
        let tainted = json!({"metadata": {}, "spec": {"taints": [taint]}});
        let mut nodes = PendingNodes::default();

        for (node, ready, cluster) in [
            ("deleted", "False", BTreeMap::new()),
            ("deleting", "False", only_node("deleting", &deleting)),
            ("draining", "True", only_node("draining", &deleting)),
            ("lost", "False", only_node("lost", &json!({"metadata": {}}))),
            ("tainted", "False", only_node("tainted", &tainted)),
        ] {
            let owner =
                json!({"apiVersion": "v1", "kind": "DaemonSet", "name": AGENT_NAME, "uid": "u"});
            let pod = json!({
                "metadata": {"ownerReferences": [owner]},
                "spec": {"nodeName": node, "containers": [{"name": "agent"}]},
                "status": {"conditions": [
                    {"type": "Ready", "status": ready},
                    {"type": "ContainersReady", "status": "True"},
                ]},
            });
            nodes.add(&decoded(&pod), &ObjectMeta::default(), &cluster);
        }

        assert_eq!(
            Vec::from_iter(&nodes.unconfirmed - &nodes.exempt),
            ["draining", "lost"]
        );
        assert_eq!(Vec::from_iter(&nodes.not_ready - &nodes.exempt), ["lost"]);
    }
}
