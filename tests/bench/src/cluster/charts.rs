//! The gateway and the agent as their Helm charts install them, so that they run with the
//! permissions and the settings that users have.

use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use xtask::cargo::repository;
use xtask::packages::output;
use xtask::tools::ensure_prebuilt;

use super::objects::{self, PodPlacement, StoredObject, text};
use super::plane::ControlPlane;

/// The name of the gateway's chart, namespace and ServiceAccount.
pub(super) const GATEWAY: &str = "slimfaas";
pub(super) const GATEWAY_POD: &str = "slimfaas-0";
pub(super) const GATEWAY_PLACEMENT: PodPlacement = PodPlacement { node: 1, host: 250 };
/// The name of the agent's chart and ServiceAccount.
pub(super) const AGENT: &str = "slimfaas-agent";
pub(super) const AGENT_NAMESPACE: &str = "slimfaas-agents";

/// The label of the served namespaces, whose value is `true`.
const NAMESPACE_LABEL: &str = "example.com/served";

const ROLE_KINDS: &[&str] = &["Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding"];

/// Returns a Namespace that the gateway serves.
pub(super) fn served_namespace(name: &str) -> StoredObject {
    objects::namespace(name, &json!({ NAMESPACE_LABEL: "true" }))
}

/// The rendered objects of a chart.
pub(super) struct ChartRelease(Vec<Value>);

impl ChartRelease {
    pub(super) fn gateway() -> Result<Self> {
        let served = format!("agent.enabled=false,namespaceLabel={NAMESPACE_LABEL}=true");
        let features = "services.enabled=true,replicas=1,persistence.enabled=true";
        Self::render(GATEWAY, GATEWAY, &[features, &served])
    }

    pub(super) fn agent() -> Result<Self> {
        Self::render(&format!("{GATEWAY}/charts/{AGENT}"), AGENT_NAMESPACE, &[])
    }

    fn render(chart: &str, namespace: &str, values: &[&str]) -> Result<Self> {
        let mut helm = Command::new(ensure_prebuilt("helm")?);
        helm.args(["template", GATEWAY, "--no-hooks", "--namespace", namespace])
            .arg(repository().join("deploy/helm").join(chart));
        for value in values {
            helm.args(["--set", value]);
        }

        // One by one, because the parser limits the number of documents and nodes in a text.
        let mut objects = Vec::new();
        for document in output(&mut helm)?.split("\n---\n") {
            objects.extend(serde_saphyr::from_multiple::<Value>(document)?);
        }
        Ok(Self(objects))
    }

    /// Returns the StatefulSet or the DaemonSet.
    pub(super) fn workload(&self) -> Result<&Value> {
        self.of_kinds(&["StatefulSet", "DaemonSet"])
            .next()
            .context("the chart has no workload")
    }

    /// Returns the workload, its ServiceAccount and its permissions.
    pub(super) fn objects(&self) -> Vec<StoredObject> {
        let others = self.of_kinds(&["ServiceAccount", "StatefulSet", "DaemonSet"]);
        let all = self.of_kinds(ROLE_KINDS).chain(others);
        all.cloned().map(StoredObject::of).collect()
    }

    /// Sets the environment of the first container, as the kubelet would for a pod.
    pub(super) fn set_environment(
        &self,
        command: &mut Command,
        pod_name: &str,
        at: &PodPlacement,
    ) -> Result<()> {
        let workload = self.workload()?;
        let variables = &workload["spec"]["template"]["spec"]["containers"][0]["env"];

        for variable in variables.as_array().into_iter().flatten() {
            let value = match text(&variable["valueFrom"]["fieldRef"]["fieldPath"]) {
                "metadata.name" => pod_name.to_owned(),
                "metadata.namespace" => text(&workload["metadata"]["namespace"]).to_owned(),
                "spec.nodeName" => objects::node_name(at.node),
                "status.podIP" => at.ip().to_string(),
                _ => text(&variable["value"]).to_owned(),
            };
            command.env(text(&variable["name"]), value);
        }
        Ok(())
    }

    fn of_kinds(&self, kinds: &[&str]) -> impl Iterator<Item = &Value> {
        self.0
            .iter()
            .filter(move |object| kinds.contains(&text(&object["kind"])))
    }
}

/// Creates or updates the objects of a gateway with one ready pod.
pub(super) fn install_gateway(plane: &mut ControlPlane) -> Result<()> {
    let release = ChartRelease::gateway()?;

    let mut objects = release.objects();
    objects.push(objects::namespace(GATEWAY, &json!({})));
    objects.push(objects::pod_of(
        release.workload()?,
        GATEWAY_POD,
        &GATEWAY_PLACEMENT,
    ));
    plane.store(&objects)
}

/// Returns the ServiceAccount of a further installation that serves only its own namespace, and its
/// permission to scale there.
pub(super) fn team_installation(namespace: &str, name: &str) -> [StoredObject; 3] {
    const RBAC: &str = "rbac.authorization.k8s.io";

    let metadata = json!({ "name": name, "namespace": namespace });
    let role = json!({
        "apiVersion": format!("{RBAC}/v1"), "kind": "Role", "metadata": metadata,
        "rules": [{ "apiGroups": ["apps"], "resources": ["deployments/scale"], "verbs": ["patch"] }],
    });
    let binding = json!({
        "apiVersion": format!("{RBAC}/v1"), "kind": "RoleBinding", "metadata": metadata,
        "roleRef": { "apiGroup": RBAC, "kind": "Role", "name": name },
        "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": namespace }],
    });
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {
            "name": name, "namespace": namespace,
            "labels": { "slimfaas.io/gateway": "true" },
        },
    });
    [role, binding, account].map(StoredObject::of)
}
