//! Recognizes the proxies of service meshes, in pods and in the settings that inject them. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use slimfaas_model::plan::Mesh;

/// Annotation that Istio sets on a pod once its connections pass ztunnel.
const AMBIENT_REDIRECTION: &str = "ambient.istio.io/redirection";
const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";
const ISTIO_INJECT: &str = "sidecar.istio.io/inject";
const ISTIO_REVISION: &str = "istio.io/rev";
const LINKERD_INJECT: &str = "linkerd.io/inject";

/// Labels of the proxies that connect on behalf of all pods of their node. Cilium's Envoy runs
/// in its own pod, or in that of Cilium's agent.
const NODE_PROXIES: [(&str, &str); 3] = [
    ("app", "ztunnel"),
    ("k8s-app", "cilium"),
    ("k8s-app", "cilium-envoy"),
];

/// Returns whether a pod with these labels relays the connections of other pods of its node.
pub fn is_node_proxy(labels: &BTreeMap<String, String>) -> bool {
    NODE_PROXIES
        .into_iter()
        .any(|(key, name)| labels.get(key).is_some_and(|value| value == name))
}

/// Returns the mesh that a pod is in.
pub(crate) fn of_pod(metadata: &ObjectMeta, spec: &PodSpec) -> Option<Mesh> {
    let sidecars = spec.init_containers.iter().flatten();
    for container in spec.containers.iter().chain(sidecars) {
        match container.name.as_str() {
            "linkerd-proxy" => return Some(Mesh::Linkerd),
            "istio-proxy" => return Some(Mesh::IstioSidecar),
            _ => {}
        }
    }

    if annotation(metadata, AMBIENT_REDIRECTION) == Some("enabled") {
        return Some(Mesh::IstioAmbient);
    }
    None
}

/// Returns the mesh that the pods of a template would join in `namespace`. A mesh that is
/// configured to inject all namespaces does not show here.
pub fn of_template(template: &PodTemplateSpec, namespace: &ObjectMeta) -> Option<Mesh> {
    let pod = template.metadata.clone().unwrap_or_default();
    let spec = template.spec.as_ref()?;
    if let Some(mesh) = of_pod(&pod, spec) {
        return Some(mesh);
    }
    if spec.host_network == Some(true) {
        return None;
    }

    let linkerd = annotation(&pod, LINKERD_INJECT).or(annotation(namespace, LINKERD_INJECT));
    let dataplane = label(&pod, DATAPLANE_MODE).or(label(namespace, DATAPLANE_MODE));
    if matches!(linkerd, Some("enabled" | "ingress")) {
        Some(Mesh::Linkerd)
    } else if gets_istio_sidecar(&pod, namespace) {
        Some(Mesh::IstioSidecar)
    } else if dataplane == Some("ambient") {
        Some(Mesh::IstioAmbient)
    } else {
        None
    }
}

/// Applies Istio's injection policy, in which a refusal by the pod or by its namespace wins.
fn gets_istio_sidecar(pod: &ObjectMeta, namespace: &ObjectMeta) -> bool {
    let by_pod = label(pod, ISTIO_INJECT).or(annotation(pod, ISTIO_INJECT));
    match (by_pod, label(namespace, "istio-injection")) {
        (Some("false"), _) | (_, Some("disabled")) => false,
        (Some("true"), _) | (_, Some("enabled")) => true,
        _ => label(pod, ISTIO_REVISION).is_some() || label(namespace, ISTIO_REVISION).is_some(),
    }
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_model::plan::Mesh::{IstioAmbient, IstioSidecar, Linkerd};

    use super::*;
    use crate::fixtures::decoded;

    fn labelled(key: &str, value: &str) -> Value {
        json!({"labels": {key: value}})
    }

    fn annotated(key: &str, value: &str) -> Value {
        json!({"annotations": {key: value}})
    }

    #[track_caller]
    fn check(pod: &Value, namespace: &Value, expected: Option<Mesh>) {
        let template = json!({"metadata": pod, "spec": {"containers": [{"name": "main"}]}});
        let template = decoded(&template);
        let namespace = decoded(namespace);
        assert_eq!(of_template(&template, &namespace), expected);
    }

    #[test]
    fn a_template_inherits_the_mesh_of_its_namespace_unless_it_opts_out() {
        let plain = json!({});
        check(&plain, &plain, None);

        let linkerd = annotated(LINKERD_INJECT, "enabled");
        check(&plain, &linkerd, Some(Linkerd));
        check(&linkerd, &plain, Some(Linkerd));
        check(&annotated(LINKERD_INJECT, "disabled"), &linkerd, None);

        let istio = labelled("istio-injection", "enabled");
        let asks = labelled(ISTIO_INJECT, "true");
        check(&plain, &istio, Some(IstioSidecar));
        check(&plain, &labelled(ISTIO_REVISION, "a"), Some(IstioSidecar));
        check(&asks, &plain, Some(IstioSidecar));
        check(&asks, &labelled("istio-injection", "disabled"), None);
        check(&labelled(ISTIO_INJECT, "false"), &istio, None);

        let ambient = labelled(DATAPLANE_MODE, "ambient");
        check(&plain, &ambient, Some(IstioAmbient));
        check(&labelled(DATAPLANE_MODE, "none"), &ambient, None);
    }

    #[test]
    fn recognizes_the_proxies_of_nodes() {
        for (name, expected) in [
            ("cilium", true),
            ("cilium-envoy", true),
            ("kube-dns", false),
        ] {
            let labels = [("k8s-app".to_owned(), name.to_owned())].into();
            assert_eq!(is_node_proxy(&labels), expected, "{name}");
        }
    }

    #[test]
    fn recognizes_sidecars_and_ambient_redirection() {
        let main = json!({"name": "main"});
        for (metadata, spec, expected) in [
            (json!({}), json!({"containers": [main]}), None),
            (
                json!({}),
                json!({"containers": [{"name": "linkerd-proxy"}, main]}),
                Some(Linkerd),
            ),
            (
                json!({}),
                json!({"containers": [main], "initContainers": [{"name": "istio-proxy"}]}),
                Some(IstioSidecar),
            ),
            (
                annotated(AMBIENT_REDIRECTION, "enabled"),
                json!({"containers": [main]}),
                Some(IstioAmbient),
            ),
        ] {
            let metadata = decoded(&metadata);
            let spec = decoded(&spec);
            assert_eq!(of_pod(&metadata, &spec), expected);
        }
    }
}
