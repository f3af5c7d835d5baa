//! The controllers of Deployments, ReplicaSets and StatefulSets. A rolling update has one surplus
//! pod and no unavailable one, which is the default for up to three replicas.

use std::sync::Arc;

use serde_json::{Value, json};
use slimfaas_api_server_model::{ApiServerModel, ModelRequest, ObjectKey, RequestVerb};

use super::kubelet::{is_ready, is_terminating};
use crate::application::{Component, NAMESPACE, NODE, name_of, tag_of};

/// The Deployment's replicas when its controller last scaled a ReplicaSet.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";

/// Takes one step towards the spec of a workload, and updates its status.
pub(super) fn sync_workload(api: &mut ApiServerModel, component: Component, key: &ObjectKey) {
    let Some(workload) = api.get(key) else {
        return;
    };
    if key.resource == "statefulsets" {
        sync_stateful_set(api, component, "StatefulSet", &workload);
    } else {
        sync_deployment(api, component, &workload);
    }

    let tag = component.tag_in(&workload);
    let pods = children(api, "pods", component);
    let mut status = json!({
        "observedGeneration": workload["metadata"]["generation"],
        "replicas": count(&pods, |pod| !is_terminating(pod)),
        "updatedReplicas": count(&pods, |pod| !is_terminating(pod) && tag_of(pod) == tag),
        "readyReplicas": count(&pods, is_ready),
    });
    if key.resource == "statefulsets" {
        let outdated = pods.iter().map(|pod| tag_of(pod)).find(|own| *own != tag);
        status["replicas"] = json!(pods.len());
        status["currentRevision"] = json!(outdated.unwrap_or(tag));
        status["updateRevision"] = json!(tag);
    }
    api.merge(key, &json!({"status": status}));
}

/// Returns the pods or the ReplicaSets of a workload.
pub(super) fn children(api: &ApiServerModel, resource: &str, of: Component) -> Vec<Arc<Value>> {
    let mut objects = api.all(resource);
    objects.retain(|object| name_of(object).starts_with(of.name()));
    objects
}

/// Changes one pod at a time, as `OrderedReady` does.
pub(super) fn sync_stateful_set(
    api: &mut ApiServerModel,
    component: Component,
    kind: &str,
    set: &Value,
) {
    let pods = children(api, "pods", component);
    for ordinal in 0..replicas_of(set) {
        let name = format!("{}-{ordinal}", name_of(set));
        match pods.iter().find(|pod| name_of(pod) == name) {
            None => return create_pod(api, &name, kind, set),
            Some(pod) if !is_ready(pod) => return,
            Some(_) => {}
        }
    }

    let victim = if pods.len() as u64 > replicas_of(set) {
        pods.last()
    } else {
        pods.iter()
            .rfind(|pod| tag_of(pod) != component.tag_in(set))
    };
    if let Some(pod) = victim {
        delete_pod(api, pod);
    }
}

/// A ReplicaSet during a sync of its Deployment.
struct Revision {
    object: Arc<Value>,
    pods: Vec<Arc<Value>>,
    replicas: u64,
}

fn sync_deployment(api: &mut ApiServerModel, component: Component, deployment: &Value) {
    let desired = replicas_of(deployment);
    let mut revisions = revisions(api, component, deployment);
    let is_scaling = revisions.iter().any(|revision| {
        let known = &revision.object["metadata"]["annotations"][DESIRED_REPLICAS];
        revision.replicas > 0 && known.as_str() != Some(&desired.to_string())
    });

    if is_scaling {
        scale(&mut revisions, desired);
    } else if let Some((new, old)) = revisions.split_last_mut() {
        if deployment["spec"]["strategy"]["type"] == "Recreate" {
            recreate(new, old, desired);
        } else {
            roll(new, old, desired);
        }
    }

    for revision in revisions {
        if revision.replicas > 0 || replicas_of(&revision.object) > 0 {
            let key = ObjectKey::new("replicasets", NAMESPACE, name_of(&revision.object));
            let metadata = json!({"annotations": {DESIRED_REPLICAS: desired.to_string()}});
            let spec = json!({"replicas": revision.replicas});
            api.merge(&key, &json!({"metadata": metadata, "spec": spec}));
        }
        sync_replica_set(api, revision);
    }
}

/// Returns the ReplicaSets of a Deployment. The last one has its template, and may be new.
fn revisions(api: &mut ApiServerModel, component: Component, deployment: &Value) -> Vec<Revision> {
    let tag = component.tag_in(deployment);
    let key = ObjectKey::new(
        "replicasets",
        NAMESPACE,
        &format!("{}-{tag}", component.name()),
    );
    if api.get(&key).is_none() {
        let mut template = deployment["spec"]["template"].clone();
        template["metadata"]["labels"]["pod-template-hash"] = json!(tag);
        let metadata = json!({
            "labels": template["metadata"]["labels"],
            "ownerReferences": owned_by("Deployment", deployment),
        });
        let spec = json!({"replicas": 0, "template": template});
        api.merge(&key, &json!({"metadata": metadata, "spec": spec}));
    }

    let all_pods = children(api, "pods", component);
    let mut revisions = Vec::new();
    for object in children(api, "replicasets", component) {
        let mut pods = all_pods.clone();
        pods.retain(|pod| tag_of(pod) == component.tag_in(&object));
        let replicas = replicas_of(&object);
        revisions.push(Revision {
            object,
            pods,
            replicas,
        });
    }
    revisions.sort_by_key(|revision| name_of(&revision.object) == key.name);
    revisions
}

/// Follows a change of the replicas. During a rollout, the largest ReplicaSet takes the difference.
fn scale(revisions: &mut [Revision], desired: u64) {
    let active = revisions.iter().filter(|revision| revision.replicas > 0);
    let surge = u64::from(active.count() > 1 && desired > 0);

    loop {
        let excess = total(revisions).cmp(&(desired + surge));
        let largest = revisions
            .iter_mut()
            .max_by_key(|revision| revision.replicas);
        match largest {
            Some(largest) if excess.is_gt() => largest.replicas -= 1,
            Some(largest) if excess.is_lt() => largest.replicas += 1,
            _ => return,
        }
    }
}

/// Waits for the pods of other templates, but not for terminating pods of the same one.
fn recreate(new: &mut Revision, old: &mut [Revision], desired: u64) {
    if old.iter().all(|revision| revision.pods.is_empty()) {
        new.replicas = desired;
    }
    for revision in old {
        revision.replicas = 0;
    }
}

fn roll(new: &mut Revision, old: &mut [Revision], desired: u64) {
    let room = (desired + 1).saturating_sub(total(old));
    new.replicas = new.replicas.max(room).min(desired);

    let mut removable = (total(old) + count(&new.pods, is_ready)).saturating_sub(desired);
    old.sort_by_key(|revision| count(&revision.pods, is_ready));
    for revision in old {
        let removed = removable.min(revision.replicas);
        revision.replicas -= removed;
        removable -= removed;
    }
}

fn sync_replica_set(api: &mut ApiServerModel, revision: Revision) {
    let Revision {
        object,
        mut pods,
        replicas,
    } = revision;
    pods.retain(|pod| !is_terminating(pod));
    pods.sort_by_key(|pod| !is_ready(pod));

    for _ in pods.len() as u64..replicas {
        let name = format!("{}-{}", name_of(&object), api.changes().len());
        create_pod(api, &name, "ReplicaSet", &object);
    }
    for pod in pods.iter().skip(replicas as usize) {
        delete_pod(api, pod);
    }
}

fn create_pod(api: &mut ApiServerModel, name: &str, owner_kind: &str, owner: &Value) {
    let mut pod = owner["spec"]["template"].clone();
    pod["metadata"]["ownerReferences"] = owned_by(owner_kind, owner);
    pod["spec"]["nodeName"] = json!(NODE);
    api.merge(&ObjectKey::new("pods", NAMESPACE, name), &pod);
}

fn delete_pod(api: &mut ApiServerModel, pod: &Value) {
    if !is_terminating(pod) {
        let key = ObjectKey::new("pods", NAMESPACE, name_of(pod));
        let request = ModelRequest::new(RequestVerb::Delete, key, Value::Null);
        api.execute(&request).expect("the pod exists");
    }
}

pub(super) fn owned_by(kind: &str, owner: &Value) -> Value {
    let uid = &owner["metadata"]["uid"];
    json!([{"kind": kind, "name": name_of(owner), "uid": uid, "controller": true}])
}

fn replicas_of(object: &Value) -> u64 {
    object["spec"]["replicas"].as_u64().unwrap_or(0)
}

fn total(revisions: &[Revision]) -> u64 {
    revisions.iter().map(|revision| revision.replicas).sum()
}

fn count(pods: &[Arc<Value>], matches: impl Fn(&Value) -> bool) -> u64 {
    pods.iter().filter(|pod| matches(pod)).count() as u64
}
