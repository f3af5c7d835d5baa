//! The pods of one node, for the node agent: their owners, and which of them may be frozen.

use std::sync::Arc;

use futures::stream::Stream;
use k8s_openapi::api::core::v1::{Container, Pod as PodObject};
use kube::api::Api;
use kube::runtime::watcher as watch;
use kube::{Client, ResourceExt};
use slimfaas_config::annotations;

use super::ConnectError;
use super::pod::{PodFacts, PodOwner, Stage};
use super::watches::{self, WatchNotice};

/// An event of the watch on a node's pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeChange {
    /// A pod was added or has changed.
    Pod(Box<NodePod>),
    /// The pod with this UID has ended or was deleted.
    Gone(Arc<str>),
    /// All existing pods were reported.
    Listed,
    /// The watch failed and restarts.
    Failed(String),
}

/// A pod, reduced to what the node agent needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodePod {
    /// UID of the pod, which is part of its cgroup's name.
    pub uid: Arc<str>,
    /// Name of the pod within its namespace.
    pub name: Arc<str>,
    /// Workload from which the pod's identity is derived.
    pub owner: PodOwner,
    /// Details for the freezer; `None` if the pod has not opted in, is not ready or is terminating.
    pub freezable: Option<Freezable>,
}

/// A pod that may be frozen when its function is not needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Freezable {
    /// Container IDs, as the container runtime assigns them.
    pub containers: Vec<Arc<str>>,
    /// Reason why the pod cannot be frozen although it has opted in.
    pub obstacle: Option<&'static str>,
}

/// Watches the pods of `node` in all namespaces. The stream retries after failures and never ends.
///
/// # Errors
/// Fails if the Kubernetes client cannot be configured.
pub async fn follow(node: &str) -> Result<impl Stream<Item = NodeChange> + Send + use<>, ConnectError> {
    let client = Client::try_default().await.map_err(|error| ConnectError(error.into()))?;
    let config = watches::config().fields(&format!("spec.nodeName={node}"));
    Ok(watches::into_changes(watch(Api::<PodObject>::all(client), config), node_pod, |notice| match notice {
        WatchNotice::Gone(uid) => NodeChange::Gone(uid),
        WatchNotice::Listed => NodeChange::Listed,
        WatchNotice::Failed(error) => NodeChange::Failed(format!("{error:#}")),
    }))
}

/// Annotation of the API object that the kubelet creates for a static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";
/// The owner of static pods.
const STATIC_POD_OWNER: &str = "Node";

/// Converts a pod, or returns `None` if it has ended or is static. A static pod cannot be identified, because its
/// cgroup has a different UID than its API object.
fn node_pod(object: PodObject) -> Option<NodeChange> {
    let facts = PodFacts::of(&object)?;
    let is_static = object.annotations().contains_key(MIRROR) || &*facts.owner.kind == STATIC_POD_OWNER;
    if is_static || facts.stage == Stage::Ended {
        return None;
    }
    let freezable = freezable(&object).filter(|_| facts.ready && facts.stage == Stage::Running);
    Some(NodeChange::Pod(Box::new(NodePod { uid: facts.uid, name: facts.name, owner: facts.owner, freezable })))
}

fn freezable(object: &PodObject) -> Option<Freezable> {
    let (spec, status) = (object.spec.as_ref()?, object.status.as_ref()?);
    annotations::parse(object.annotations()).0.freeze_for?;
    let ids = status.container_statuses.iter().flatten().filter_map(|container| container.container_id.as_deref());
    let containers = ids.filter_map(|id| Some(id.split_once("://")?.1.into())).collect();
    let obstacle = if spec.host_network == Some(true) {
        Some("it uses the node's network")
    } else if spec.priority_class_name.as_deref().is_some_and(|class| class.starts_with("system-")) {
        Some("it has a system priority class")
    } else if spec.containers.iter().any(uses_devices) {
        Some("it uses devices")
    } else {
        None
    };
    Some(Freezable { containers, obstacle })
}

/// Extended resources have names with a slash, such as `nvidia.com/gpu`.
fn uses_devices(container: &Container) -> bool {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    limits.is_some_and(|limits| limits.keys().any(|name| name.contains('/')))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(annotations: &Value, spec: &Value, ready: &str) -> Option<NodePod> {
        let mut object = json!({
            "metadata": {"uid": "u", "namespace": "shop", "name": "orders-1", "annotations": annotations},
            "spec": {"nodeName": "n", "containers": [{"name": "main"}]},
            "status": {
                "phase": "Running", "podIP": "10.0.0.7", "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{
                    "name": "main", "ready": true, "restartCount": 0, "image": "", "imageID": "",
                    "containerID": "containerd://abc", "state": {"running": {}},
                }],
            },
        });
        object["spec"].as_object_mut()?.extend(spec.as_object()?.clone());
        match node_pod(serde_json::from_value(object).ok()?)? {
            NodeChange::Pod(pod) => Some(*pod),
            _ => None,
        }
    }

    #[test]
    fn only_ready_pods_with_the_annotation_are_frozen() {
        let wanted = json!({"SlimFaas/FreezeSeconds": "60"});
        let freezable = |annotations: &Value, ready| pod(annotations, &json!({}), ready).expect("a pod").freezable;
        let containers = vec![Arc::from("abc")];
        assert_eq!(freezable(&wanted, "True"), Some(Freezable { containers, obstacle: None }));
        assert_eq!(freezable(&wanted, "False"), None);
        assert_eq!(freezable(&json!({"SlimFaas/FreezeSeconds": "0"}), "True"), None);
        assert_eq!(freezable(&json!({}), "True"), None);
    }

    #[test]
    fn static_pods_are_left_out() {
        let is_shown = |annotations: Value| pod(&annotations, &json!({}), "True").is_some();
        assert!(is_shown(json!({"kubernetes.io/config.source": "api"})));
        assert!(!is_shown(json!({"kubernetes.io/config.mirror": "8a1f0c"})));
    }

    #[test]
    fn some_pods_cannot_be_frozen() {
        let wanted = json!({"SlimFaas/FreezeSeconds": "60"});
        let gpu = json!([{"name": "main", "resources": {"limits": {"nvidia.com/gpu": "1"}}}]);
        for (spec, expected) in [
            (json!({}), None),
            (json!({"hostNetwork": true}), Some("it uses the node's network")),
            (json!({"priorityClassName": "system-node-critical"}), Some("it has a system priority class")),
            (json!({"containers": gpu}), Some("it uses devices")),
        ] {
            let obstacle = pod(&wanted, &spec, "True").and_then(|pod| pod.freezable?.obstacle);
            assert_eq!(obstacle, expected, "{spec}");
        }
    }
}
