//! Extracts what the gateway needs from a Pod object. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, Pod as PodObject, PodCondition, PodSpec, PodStatus,
};
use kube::ResourceExt;
use slimfaas_config::annotations::pod_trust;
use slimfaas_model::failure::StartFailure;
use slimfaas_model::function::{FunctionId, WorkloadKind};
use slimfaas_model::visibility::Trust;

use crate::Uid;
use crate::failure::{PendingStep, evicted_at, pod_failure};
use crate::port::PodPorts;
use crate::requests::PodRequests;
use crate::serving::{self, Serving};

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PodFacts {
    pub(crate) uid: Uid,
    pub(crate) namespace: Arc<str>,
    pub(crate) name: Arc<str>,
    pub(crate) owner: PodOwner,
    /// Trust level by the pod's own labels and annotations.
    pub(crate) trust: Trust,
    pub(crate) node: Option<Arc<str>>,
    pub(crate) ip: Option<IpAddr>,
    /// The pod shares its node's address, which therefore does not identify it.
    pub(crate) host_network: bool,
    pub(crate) serving: Serving,
    pub(crate) ports: PodPorts,
    /// The requests, if the pod may release them or has.
    pub(crate) requests: Option<Box<PodRequests>>,
    /// Sum of the restart counts of all containers; probe results of earlier instances are stale.
    pub(crate) instance: i32,
    pub(crate) stage: Stage,
    pub(crate) step: PendingStep,
    /// The reason why the pod is pending or failing, as far as its status shows.
    pub(crate) failure: Option<StartFailure>,
    /// Time at which the kubelet evicted or rejected the pod, in Unix seconds.
    pub(crate) evicted_at: Option<i64>,
    pub(crate) ready: bool,
    /// Nothing but the probes of the serving container can keep the pod from being ready.
    pub(crate) others_ready: bool,
}

/// The owner of a pod: its controller, or the Deployment of the ReplicaSet that controls it. A pod
/// without a controller is its own owner.
///
/// A user who can create pods in a namespace can imitate any workload of that namespace, but none
/// of another.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodOwner {
    /// Namespace of the owner and its pods.
    pub namespace: Arc<str>,
    /// Kubernetes kind, such as `Deployment` or `Job`.
    pub kind: Arc<str>,
    /// Name of the owning object.
    pub name: Arc<str>,
}

impl PodOwner {
    /// Returns `namespace/name` for terminals. Any tenant can write control characters into an
    /// owner reference.
    pub fn shown(&self) -> String {
        format!(
            "{}/{}",
            self.namespace,
            self.name.replace(char::is_control, "?")
        )
    }

    pub(crate) fn into_id(self) -> FunctionId {
        FunctionId {
            namespace: self.namespace,
            name: self.name,
        }
    }
}

/// The owner's kind for a pod without a controller.
pub(crate) const BARE_POD: &str = "Pod";

/// Deployments set this label on their pods and name ReplicaSets after themselves, a hyphen and the
/// label's value.
const TEMPLATE_HASH: &str = "pod-template-hash";

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Stage {
    /// The pod is not scheduled; contains the reason if no node fits.
    Pending(Option<String>),
    /// The pod is on a node, but the serving container is not running yet.
    Scheduled,
    /// The serving container cannot start or keeps ending, for this reason.
    Failing(String),
    Running,
    Terminating,
    Ended,
}

impl PodFacts {
    /// Extracts the facts, or returns `None` if the object lacks a required field.
    pub(crate) fn of(object: &PodObject) -> Option<Self> {
        let spec = object.spec.as_ref()?;
        let status = object.status.clone().unwrap_or_default();
        let container = serving::container(spec, object.annotations())?;
        let own = container_status(&status, &container.name);
        Some(Self {
            uid: object.uid()?.into(),
            namespace: object.namespace()?.into(),
            name: object.name_any().into(),
            owner: owner(object)?,
            trust: pod_trust(object.labels(), object.annotations()),
            node: spec.node_name.as_deref().map(Arc::from),
            ip: status.pod_ip.as_deref().and_then(|ip| ip.parse().ok()),
            host_network: spec.host_network == Some(true),
            serving: Serving::of(spec, container),
            ports: PodPorts::of(spec, object.annotations()),
            requests: PodRequests::of(object).map(Box::new),
            instance: container_statuses(&status)
                .map(|container| container.restart_count)
                .fold(0, i32::wrapping_add),
            stage: stage(object, &status, own),
            step: PendingStep::of(spec, &status),
            failure: pod_failure(object),
            evicted_at: evicted_at(object),
            ready: condition(&status, "Ready").is_some_and(is_true),
            others_ready: others_ready(spec, container, &status),
        })
    }

    /// The pod has an address of its own and may accept connections.
    pub(crate) fn can_serve(&self) -> bool {
        self.ip.is_some()
            && !matches!(
                self.stage,
                Stage::Pending(_) | Stage::Terminating | Stage::Ended
            )
    }
}

fn owner(pod: &PodObject) -> Option<PodOwner> {
    let namespace: Arc<str> = pod.namespace()?.into();
    let Some(controller) = pod
        .owner_references()
        .iter()
        .find(|owner| owner.controller == Some(true))
    else {
        return Some(PodOwner {
            namespace,
            kind: BARE_POD.into(),
            name: pod.name_any().into(),
        });
    };
    let deployment = || {
        let hash = pod
            .labels()
            .get(TEMPLATE_HASH)
            .filter(|_| controller.kind == "ReplicaSet")?;
        controller
            .name
            .strip_suffix(hash.as_str())?
            .strip_suffix('-')
    };
    Some(match deployment() {
        Some(name) => PodOwner {
            namespace,
            kind: WorkloadKind::Deployment.as_str().into(),
            name: name.into(),
        },
        None => PodOwner {
            namespace,
            kind: controller.kind.as_str().into(),
            name: controller.name.as_str().into(),
        },
    })
}

fn stage(object: &PodObject, status: &PodStatus, own: Option<&ContainerStatus>) -> Stage {
    if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
        return Stage::Ended;
    }
    if object.metadata.deletion_timestamp.is_some() {
        return Stage::Terminating;
    }
    let has_node = object
        .spec
        .as_ref()
        .is_some_and(|spec| spec.node_name.is_some());
    if !has_node {
        let denied =
            condition(status, "PodScheduled").filter(|condition| condition.status == "False");
        return Stage::Pending(denied.and_then(|condition| condition.reason.clone()));
    }
    let Some(state) = own.and_then(|own| own.state.as_ref()) else {
        return Stage::Scheduled;
    };
    let waiting = state
        .waiting
        .as_ref()
        .and_then(|waiting| waiting.reason.as_deref());
    match waiting {
        _ if state.running.is_some() => Stage::Running,
        // Starting, as far as the status shows.
        None | Some("ContainerCreating" | "PodInitializing") if state.terminated.is_none() => {
            Stage::Scheduled
        }
        Some(reason) => Stage::Failing(reason.to_owned()),
        None => Stage::Failing(
            state
                .terminated
                .as_ref()
                .and_then(|ended| ended.reason.clone())
                .unwrap_or_else(|| "Terminated".to_owned()),
        ),
    }
}

fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    status
        .container_statuses
        .iter()
        .chain(&status.init_container_statuses)
        .flatten()
}

fn container_status<'a>(status: &'a PodStatus, name: &str) -> Option<&'a ContainerStatus> {
    container_statuses(status).find(|container| container.name == name)
}

/// Returns whether the pod meets all conditions of readiness, except possibly the probes of the
/// serving container.
fn others_ready(spec: &PodSpec, serving: &Container, status: &PodStatus) -> bool {
    let is_ready = |container: &Container| {
        container_status(status, &container.name).is_some_and(|found| found.ready)
    };
    let holds = |kind: &str| condition(status, kind).is_some_and(is_true);
    // The pods of an unreachable node are not ready, although their containers are.
    (holds("Ready") || !is_ready(serving))
        && serving::running_containers(spec)
            .all(|other| other.name == serving.name || is_ready(other))
        && spec
            .readiness_gates
            .iter()
            .flatten()
            .all(|gate| holds(&gate.condition_type))
}

fn condition<'a>(status: &'a PodStatus, kind: &str) -> Option<&'a PodCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind)
}

fn is_true(condition: &PodCondition) -> bool {
    condition.status == "True"
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn facts(changes: Value) -> PodFacts {
        let mut pod = json!({
            "metadata": {
                "uid": "u", "namespace": "demo", "name": "fib-5-x", "labels": {"pod-template-hash": "5"},
                "ownerReferences": [
                    {"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "n"},
                    {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "fib-5", "uid": "rs", "controller": true},
                ],
            },
            "spec": {"nodeName": "node-1", "containers": [{"name": "main", "ports": [{"containerPort": 8080}]}]},
            "status": {
                "phase": "Running", "podIP": "10.0.0.7",
                "conditions": [{"type": "Ready", "status": "True"}],
                "containerStatuses": [{
                    "name": "main", "ready": true, "restartCount": 2, "image": "", "imageID": "",
                    "state": {"running": {}},
                }],
            },
        });
        merge(&mut pod, changes);
        PodFacts::of(&serde_json::from_value(pod).expect("a pod")).expect("complete")
    }

    /// JSON merge patch (RFC 7386), as far as it is needed here.
    fn merge(into: &mut Value, changes: Value) {
        match (into, changes) {
            (Value::Object(into), Value::Object(changes)) => {
                for (key, change) in changes {
                    merge(into.entry(key).or_insert(Value::Null), change);
                }
            }
            (into, changes) => *into = changes,
        }
    }

    #[test]
    fn reads_an_ordinary_pod() {
        let pod = facts(json!({}));
        assert_eq!((&*pod.owner.kind, &*pod.owner.name), ("Deployment", "fib"));
        assert_eq!(pod.ip, Some("10.0.0.7".parse().unwrap()));
        assert_eq!(
            (pod.instance, pod.ready, pod.others_ready, pod.can_serve()),
            (2, true, true, true)
        );
        assert_eq!(pod.stage, Stage::Running);
    }

    #[test]
    fn finds_the_owner() {
        let check = |controller: Option<(&str, &str)>,
                     hash: Option<&str>,
                     kind: &str,
                     name: &str| {
            let owners = controller.map(|(kind, name)| {
                json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": "u", "controller": true}])
            });
            let labels = hash.map(|hash| json!({"pod-template-hash": hash}));
            let pod = facts(json!({"metadata": {"ownerReferences": owners, "labels": labels}}));
            assert_eq!(
                (&*pod.owner.namespace, &*pod.owner.kind, &*pod.owner.name),
                ("demo", kind, name)
            );
        };
        check(
            Some(("ReplicaSet", "orders-api-5d4f8")),
            Some("5d4f8"),
            "Deployment",
            "orders-api",
        );
        // A ReplicaSet without a Deployment, whatever its name looks like.
        check(
            Some(("ReplicaSet", "orders-api")),
            None,
            "ReplicaSet",
            "orders-api",
        );
        check(
            Some(("ReplicaSet", "orders-api")),
            Some("5d4f8"),
            "ReplicaSet",
            "orders-api",
        );
        check(
            Some(("StatefulSet", "data-base")),
            Some("base"),
            "StatefulSet",
            "data-base",
        );
        check(Some(("Job", "nightly-28391")), None, "Job", "nightly-28391");
        check(None, None, "Pod", "fib-5-x");
    }

    #[test]
    fn stage_follows_the_status() {
        let check = |changes: Value, expected: Stage| {
            assert_eq!(facts(changes.clone()).stage, expected, "{changes}")
        };
        let unscheduled =
            json!([{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]);
        check(
            json!({"spec": {"nodeName": null}, "status": {"conditions": unscheduled}}),
            Stage::Pending(Some("Unschedulable".to_owned())),
        );
        check(
            json!({"spec": {"nodeName": null}, "status": {"conditions": []}}),
            Stage::Pending(None),
        );
        check(
            json!({"status": {"containerStatuses": []}}),
            Stage::Scheduled,
        );
        let container = |state: Value| {
            json!({"status": {"containerStatuses": [
                {"name": "main", "ready": false, "restartCount": 0, "image": "", "imageID": "", "state": state}
            ]}})
        };
        check(
            container(json!({"waiting": {"reason": "ContainerCreating"}})),
            Stage::Scheduled,
        );
        check(container(json!({})), Stage::Scheduled);
        check(
            container(json!({"waiting": {"reason": "ImagePullBackOff"}})),
            Stage::Failing("ImagePullBackOff".to_owned()),
        );
        check(
            container(json!({"terminated": {"exitCode": 1, "reason": "Error"}})),
            Stage::Failing("Error".to_owned()),
        );
        check(
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
            Stage::Terminating,
        );
        check(json!({"status": {"phase": "Failed"}}), Stage::Ended);
        check(
            json!({"status": {"phase": "Succeeded"}, "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
            Stage::Ended,
        );
    }

    #[test]
    fn others_ready_includes_gates_and_other_containers() {
        let gate = json!([{"conditionType": "example.com/gate"}]);
        let check = |changes: Value, expected: bool| {
            assert_eq!(facts(changes.clone()).others_ready, expected, "{changes}");
        };
        check(json!({"spec": {"readinessGates": gate}}), false);
        let open = json!([{"type": "example.com/gate", "status": "True"}, {"type": "Ready", "status": "True"}]);
        check(
            json!({"spec": {"readinessGates": gate}, "status": {"conditions": open}}),
            true,
        );
        check(
            json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}),
            false,
        );
        check(
            json!({"spec": {"initContainers": [{"name": "proxy", "restartPolicy": "Always"}]}}),
            false,
        );
        let two =
            json!([{"name": "main", "ports": [{"containerPort": 8080}]}, {"name": "sidecar"}]);
        check(json!({"spec": {"containers": two}}), false);
        let mut statuses = json!([
            {"name": "main", "ready": false, "restartCount": 0, "image": "", "imageID": ""},
            {"name": "sidecar", "ready": true, "restartCount": 0, "image": "", "imageID": ""},
        ]);
        check(
            json!({"spec": {"containers": two}, "status": {"containerStatuses": statuses}}),
            true,
        );
        statuses[1]["ready"] = json!(false);
        check(
            json!({"spec": {"containers": two}, "status": {"containerStatuses": statuses}}),
            false,
        );
    }
}
