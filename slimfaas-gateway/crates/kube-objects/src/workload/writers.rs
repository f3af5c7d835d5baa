//! Reads from an object's metadata which clients write its replicas, and what they have declared.
//! Pure.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use slimfaas_model::scaling::workload::GitOpsTool;

use crate::bounds;
use crate::kinds::StopMethod;
use crate::object::{FIELD_MANAGER, SLEEP_FIELD_MANAGER};

/// The annotation in which a client-side `kubectl apply` keeps its manifest.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The annotation by which Argo CD recognizes its objects.
const ARGO_CD_TRACKING: &str = "argocd.argoproj.io/tracking-id";

/// The evidence of what other clients want an object's replicas to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Declarations {
    /// A GitOps tool manages the object. It may write back any value that it has read, so no single
    /// write shows its wish.
    MayEcho,
    /// The clients write only what they want.
    Explicit {
        /// The value of which another client is a field manager. A gateway's stop ends that.
        owned: Option<OwnedReplicas>,
        /// The value in the manifest of the last client-side `kubectl apply`.
        applied: Option<u32>,
    },
}

/// A number of replicas with the kind of write by which a client has become its field manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnedReplicas {
    /// Server-side apply, or Helm.
    ByManifest(u32),
    /// Any other write, such as a patch or the restore of a backup.
    ByUpdate(u32),
}

impl Declarations {
    /// Reads the metadata of an object that has `replicas`, and is stopped by `method`.
    pub fn of(metadata: &ObjectMeta, method: &StopMethod, replicas: u32) -> Self {
        if let Some(GitOpsTool::ArgoCd | GitOpsTool::FluxKustomization) = gitops_tool(metadata) {
            return Self::MayEcho;
        }

        let others: Vec<_> = owners(metadata, method)
            .filter(|entry| !is_gateway(entry))
            .collect();
        let owned = if others.iter().copied().any(is_manifest) {
            Some(OwnedReplicas::ByManifest(replicas))
        } else if others.is_empty() {
            None
        } else {
            Some(OwnedReplicas::ByUpdate(replicas))
        };

        let applied = last_applied(metadata, method);
        Self::Explicit { owned, applied }
    }
}

/// Returns the GitOps tool that manages an object.
pub fn gitops_tool(metadata: &ObjectMeta) -> Option<GitOpsTool> {
    let annotations = metadata.annotations.as_ref();
    if annotations.is_some_and(|annotations| annotations.contains_key(ARGO_CD_TRACKING)) {
        return Some(GitOpsTool::ArgoCd);
    }

    let mut entries = metadata.managed_fields.iter().flatten();
    entries.find_map(|entry| tool_of_manager(entry.manager.as_deref()?))
}

/// Returns the GitOps tool that writes as this field manager.
fn tool_of_manager(manager: &str) -> Option<GitOpsTool> {
    match manager {
        "kustomize-controller" => Some(GitOpsTool::FluxKustomization),
        "helm-controller" => Some(GitOpsTool::FluxHelmRelease),
        _ if manager.starts_with("argocd") => Some(GitOpsTool::ArgoCd),
        _ => None,
    }
}

/// Returns the field manager that owns the replicas, unless a gateway does.
pub(super) fn replicas_manager<'a>(
    metadata: &'a ObjectMeta,
    method: &'a StopMethod,
) -> Option<&'a str> {
    // Clients that apply the current value share the ownership without having changed it.
    if owners(metadata, method).any(is_gateway) {
        return None;
    }
    owners(metadata, method).find_map(|entry| entry.manager.as_deref())
}

fn owners<'a>(
    metadata: &'a ObjectMeta,
    method: &'a StopMethod,
) -> impl Iterator<Item = &'a ManagedFieldsEntry> {
    let entries = metadata.managed_fields.iter().flatten();
    entries.filter(|entry| method.is_managed_by(entry))
}

fn is_gateway(entry: &ManagedFieldsEntry) -> bool {
    matches!(
        entry.manager.as_deref(),
        Some(FIELD_MANAGER | SLEEP_FIELD_MANAGER)
    )
}

fn is_manifest(entry: &ManagedFieldsEntry) -> bool {
    entry.operation.as_deref() == Some("Apply") || entry.manager.as_deref() == Some("helm")
}

fn last_applied(metadata: &ObjectMeta, method: &StopMethod) -> Option<u32> {
    let text = metadata.annotations.as_ref()?.get(LAST_APPLIED)?;
    let manifest = bounds::parse_json(text)?;

    // The output of `kubectl get` repeats the gateway's own value.
    let is_copy = manifest["metadata"]["uid"].is_string();
    if is_copy {
        return None;
    }
    method.replicas_in(&manifest)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::OwnedReplicas::{ByManifest, ByUpdate};
    use super::*;
    use crate::fixtures::decoded;

    fn entry(manager: &str, operation: &str, part: &str) -> Value {
        json!({"manager": manager, "operation": operation, "fieldsV1": {part: {"f:replicas": {}}}})
    }

    fn managed_by(entries: &[Value]) -> ObjectMeta {
        decoded(&json!({"managedFields": entries}))
    }

    fn explicit(owned: Option<OwnedReplicas>, applied: Option<u32>) -> Declarations {
        Declarations::Explicit { owned, applied }
    }

    #[test]
    fn names_the_other_client_that_owns_the_replicas() {
        let mut entries = vec![entry("kube-controller-manager", "Update", "f:status")];
        assert_eq!(
            replicas_manager(&managed_by(&entries), &StopMethod::Scale),
            None
        );

        entries.push(entry("helm", "Apply", "f:spec"));
        assert_eq!(
            replicas_manager(&managed_by(&entries), &StopMethod::Scale),
            Some("helm")
        );

        entries.push(entry(FIELD_MANAGER, "Update", "f:spec"));
        assert_eq!(
            replicas_manager(&managed_by(&entries), &StopMethod::Scale),
            None
        );
    }

    #[test]
    fn ownership_is_a_declaration_unless_a_tool_may_echo() {
        let by_manifest = explicit(Some(ByManifest(0)), None);
        for (manager, operation, expected) in [
            ("argocd-controller", "Apply", Declarations::MayEcho),
            ("kustomize-controller", "Apply", Declarations::MayEcho),
            ("helm-controller", "Apply", by_manifest),
            ("helm", "Update", by_manifest),
            ("k9s", "Update", explicit(Some(ByUpdate(0)), None)),
            (SLEEP_FIELD_MANAGER, "Apply", explicit(None, None)),
        ] {
            let metadata = managed_by(&[entry(manager, operation, "f:spec")]);
            assert_eq!(
                Declarations::of(&metadata, &StopMethod::Scale, 0),
                expected,
                "{manager}"
            );
        }
    }

    #[test]
    fn an_applied_copy_of_the_object_declares_nothing() {
        let spec = json!({"suspend": true});
        for (manifest, applied) in [
            (json!({"spec": spec}), Some(0)),
            (json!({"spec": spec, "metadata": {"uid": "u"}}), None),
            (json!({"spec": {}}), None),
            (json!([]), None),
        ] {
            let metadata = decoded(&json!({"annotations": {LAST_APPLIED: manifest.to_string()}}));
            let found = Declarations::of(&metadata, &StopMethod::Suspend, 0);
            assert_eq!(found, explicit(None, applied), "{manifest}");
        }
    }
}
