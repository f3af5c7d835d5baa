//! Three operators, with the rows by which a user describes them to the gateways.

use serde_json::{Value, json};
use slimfaas_api_server_model::{ApiServerModel, ModelRequest, ObjectKey, RequestVerb};

use super::controllers::{children, owned_by, sync_stateful_set, sync_workload};
use super::kubelet::is_ready;
use crate::application::{Component, NAMESPACE, tag_of};

/// Returns the value of `SlimFaas__WorkloadKinds`.
pub(crate) fn rows() -> Value {
    json!([
        {
            "group": "example.com", "version": "v1", "kind": "Cluster", "resource": "clusters",
            "stop": {"annotation": Component::Cluster.field(), "value": "true"},
            "readyCondition": "Ready",
            "pods": {"labels": {"app": "{name}"}, "ports": {}},
        },
        {
            "group": "example.com", "version": "v1", "kind": "Broker", "resource": "brokers",
            "stop": {"field": Component::Broker.field(), "value": 0},
        },
        {
            "group": "example.com", "version": "v1", "kind": "Scaler", "resource": "scalers",
            "stop": {"annotation": Component::Scaler.field(), "value": "true"},
            "autoscaler": true,
        },
    ])
}

/// Runs the operator or the built-in controller of a component once.
pub(super) fn sync(api: &mut ApiServerModel, component: Component) {
    let Some(object) = api.get(&component.key()) else {
        return;
    };
    match component {
        Component::Cluster => sync_cluster(api, &object),
        Component::Broker => sync_broker(api, &object),
        Component::Scaler => sync_scaler(api, &object),
        Component::Worker => {
            sync(api, Component::Scaler);
            sync_workload(api, component, &component.key());
        }
        _ => sync_workload(api, component, &component.key()),
    }
}

fn sync_cluster(api: &mut ApiServerModel, resource: &Value) {
    let component = Component::Cluster;
    let mut set = resource.clone();
    set["spec"]["replicas"] = json!(component.replicas_in(resource));
    sync_stateful_set(api, component, "Cluster", &set);

    // CloudNativePG also leaves its condition as it is during a hibernation.
    if component.replicas_in(resource) == Some(0) {
        return;
    }
    let is_up = children(api, "pods", component)
        .iter()
        .any(|pod| is_ready(pod) && tag_of(pod) == component.tag_in(resource));
    let condition = json!({"type": "Ready", "status": if is_up { "True" } else { "False" }});
    api.merge(
        &component.key(),
        &json!({"status": {"conditions": [condition]}}),
    );
}

fn sync_broker(api: &mut ApiServerModel, resource: &Value) {
    let key = ObjectKey::new("statefulsets", NAMESPACE, "broker-server");
    let metadata = json!({"ownerReferences": owned_by("Broker", resource)});
    let mut spec = resource["spec"].clone();
    spec["replicas"] = json!(spec["size"].as_u64().unwrap_or(1));

    api.merge(&key, &json!({"metadata": metadata, "spec": spec}));
    sync_workload(api, Component::Broker, &key);
}

fn sync_scaler(api: &mut ApiServerModel, resource: &Value) {
    let key = ObjectKey::new("horizontalpodautoscalers", NAMESPACE, "scaler");
    if Component::Scaler.replicas_in(resource) == Some(0) {
        return api.remove(&key);
    }

    let worker = Component::Worker;
    let metadata = json!({"ownerReferences": owned_by("ScaledObject", resource)});
    let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": worker.name()}});
    api.merge(&key, &json!({"metadata": metadata, "spec": spec}));

    let minimum = json!({"spec": {"replicas": 1}});
    let mut request = ModelRequest::new(RequestVerb::MergePatch, worker.key(), minimum);
    request.subresource = "scale".to_owned();
    api.execute(&request.with("fieldManager", "keda"))
        .expect("the worker exists");
}
