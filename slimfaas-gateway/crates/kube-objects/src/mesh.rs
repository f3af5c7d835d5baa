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

/// The labels or the annotations of an object.
type Entries<'a> = Option<&'a BTreeMap<String, String>>;

/// Returns the mesh that a pod is in.
pub(crate) fn of_pod(annotations: Entries<'_>, spec: &PodSpec) -> Option<Mesh> {
    let sidecars = spec.init_containers.iter().flatten();
    for container in spec.containers.iter().chain(sidecars) {
        match container.name.as_str() {
            "linkerd-proxy" => return Some(Mesh::Linkerd),
            "istio-proxy" => return Some(Mesh::IstioSidecar),
            _ => {}
        }
    }

    if value(annotations, AMBIENT_REDIRECTION) == Some("enabled") {
        return Some(Mesh::IstioAmbient);
    }
    None
}

/// Returns the mesh that the pods of a template would join in `namespace`.
pub fn of_template(template: &PodTemplateSpec, namespace: MeshSettings) -> Option<Mesh> {
    let pod = template.metadata.clone().unwrap_or_default();
    let spec = template.spec.as_ref();
    MeshSettings::of_template(pod.labels.as_ref(), pod.annotations.as_ref(), spec)
        .mesh_in(namespace)
}

/// The settings of a pod template or a Namespace by which pods join a mesh. A mesh that is
/// configured to inject all namespaces does not show here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeshSettings {
    /// The mesh whose proxy the template already contains.
    injected: Option<Mesh>,
    linkerd: Option<Enrollment>,
    istio_sidecar: Option<Enrollment>,
    istio_ambient: Option<Enrollment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Enrollment {
    Joins,
    OptsOut,
}

impl MeshSettings {
    /// Reads the settings that the pods of a Namespace inherit.
    pub fn of_namespace(metadata: &ObjectMeta) -> Self {
        let labels = metadata.labels.as_ref();
        let mut settings = Self::read_common(labels, metadata.annotations.as_ref());
        match value(labels, "istio-injection") {
            Some("enabled") => settings.istio_sidecar = Some(Enrollment::Joins),
            Some("disabled") => settings.istio_sidecar = Some(Enrollment::OptsOut),
            _ => {}
        }
        settings
    }

    pub(crate) fn of_template(
        labels: Entries<'_>,
        annotations: Entries<'_>,
        spec: Option<&PodSpec>,
    ) -> Self {
        let injected = spec.and_then(|spec| of_pod(annotations, spec));
        if spec.is_some_and(|spec| spec.host_network == Some(true)) {
            return Self {
                injected,
                linkerd: Some(Enrollment::OptsOut),
                istio_sidecar: Some(Enrollment::OptsOut),
                istio_ambient: Some(Enrollment::OptsOut),
            };
        }

        let mut settings = Self::read_common(labels, annotations);
        settings.injected = injected;
        match value(labels, ISTIO_INJECT).or(value(annotations, ISTIO_INJECT)) {
            Some("true") => settings.istio_sidecar = Some(Enrollment::Joins),
            Some("false") => settings.istio_sidecar = Some(Enrollment::OptsOut),
            _ => {}
        }
        settings
    }

    /// Reads the keys that are the same for a template and a Namespace.
    fn read_common(labels: Entries<'_>, annotations: Entries<'_>) -> Self {
        Self {
            injected: None,
            linkerd: value(annotations, LINKERD_INJECT).map(|mode| match mode {
                "enabled" | "ingress" => Enrollment::Joins,
                _ => Enrollment::OptsOut,
            }),
            istio_sidecar: value(labels, ISTIO_REVISION).map(|_| Enrollment::Joins),
            istio_ambient: value(labels, DATAPLANE_MODE).map(|mode| match mode {
                "ambient" => Enrollment::Joins,
                _ => Enrollment::OptsOut,
            }),
        }
    }

    /// Returns the mesh that pods with these settings join in `namespace`. The template overrides
    /// the Namespace, except that either can refuse Istio's sidecar.
    pub fn mesh_in(self, namespace: Self) -> Option<Mesh> {
        let joins = Some(Enrollment::Joins);
        let sidecar = [self.istio_sidecar, namespace.istio_sidecar];

        if self.injected.is_some() {
            self.injected
        } else if self.linkerd.or(namespace.linkerd) == joins {
            Some(Mesh::Linkerd)
        } else if sidecar.contains(&joins) && !sidecar.contains(&Some(Enrollment::OptsOut)) {
            Some(Mesh::IstioSidecar)
        } else if self.istio_ambient.or(namespace.istio_ambient) == joins {
            Some(Mesh::IstioAmbient)
        } else {
            None
        }
    }
}

fn value<'a>(entries: Entries<'a>, key: &str) -> Option<&'a str> {
    entries?.get(key).map(String::as_str)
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
        let namespace = MeshSettings::of_namespace(&decoded(namespace));
        assert_eq!(of_template(&template, namespace), expected);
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
            let metadata: ObjectMeta = decoded(&metadata);
            let spec = decoded(&spec);
            assert_eq!(of_pod(metadata.annotations.as_ref(), &spec), expected);
        }
    }
}
