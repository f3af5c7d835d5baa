//! The table of the workload kinds that can be functions. Pure.
//!
//! Watches, scale requests, Events and the permissions that `slimfaas check` expects follow from
//! it, and from the custom kinds in `SlimFaas__WorkloadKinds`.

use kube::api::{ApiResource, GroupVersionKind};
use serde_json::Value;
use slimfaas_model::function::{CustomKind, WorkloadKind};

/// The kinds that run their pods through ReplicaSets, each with the label that it sets on them. A
/// ReplicaSet is named after its owner, a hyphen and the label's value.
pub(crate) const REPLICA_SET_OWNERS: [(&str, &str); 2] = [
    ("Deployment", "pod-template-hash"),
    ("Rollout", "rollouts-pod-template-hash"),
];

/// The properties of one kind of workload, which has a `scale` subresource.
#[derive(Clone, Copy)]
pub struct KindInfo {
    /// The kind that is described.
    pub kind: WorkloadKind,
    /// API group, such as `apps`.
    pub group: &'static str,
    /// API version, such as `v1`.
    pub version: &'static str,
    /// Name of the resource in URLs and Roles.
    pub plural: &'static str,
    /// The pods have ordinals, and come back under their names.
    pub has_stable_pods: bool,
}

/// The built-in kinds.
pub const KINDS: &[KindInfo] = &[
    KindInfo {
        kind: WorkloadKind::Deployment,
        group: "apps",
        version: "v1",
        plural: "deployments",
        has_stable_pods: false,
    },
    KindInfo {
        kind: WorkloadKind::StatefulSet,
        group: "apps",
        version: "v1",
        plural: "statefulsets",
        has_stable_pods: true,
    },
];

impl KindInfo {
    /// Returns the properties of a built-in or custom kind.
    pub fn of(kind: WorkloadKind) -> Self {
        let built_in = Self::named(kind.as_str());
        let WorkloadKind::Custom(custom) = kind else {
            return *built_in.expect("each built-in kind has a row");
        };

        Self {
            kind,
            group: &custom.group,
            version: &custom.version,
            plural: &custom.plural,
            // OpenKruise extends the StatefulSet under the same name.
            has_stable_pods: built_in.is_some_and(|info| info.has_stable_pods),
        }
    }

    /// Looks up the `kind` of a manifest or an owner reference among the built-in kinds.
    pub fn named(kind: &str) -> Option<&'static Self> {
        KINDS.iter().find(|info| info.kind.as_str() == kind)
    }

    /// Returns the description from which kube builds the URLs of the kind.
    pub fn api_resource(&self) -> ApiResource {
        let gvk = GroupVersionKind::gvk(self.group, self.version, self.kind.as_str());
        ApiResource::from_gvk_with_plural(&gvk, self.plural)
    }

    /// Returns the resource in Roles through which the gateway writes a workload's record.
    pub fn record_resource(&self) -> String {
        if matches!(self.kind, WorkloadKind::Custom(_)) {
            self.plural.to_owned()
        } else {
            format!("{}/status", self.plural)
        }
    }

    /// Returns the name of the `scale` subresource in Roles.
    pub fn scale_resource(&self) -> String {
        format!("{}/scale", self.plural)
    }
}

/// Returns the built-in kinds and the configured ones. Call it once; see [`CustomKind::leak`].
pub fn all(custom: &[CustomKind]) -> Vec<WorkloadKind> {
    let built_in = KINDS.iter().map(|info| info.kind);
    built_in
        .chain(custom.iter().cloned().map(CustomKind::leak))
        .collect()
}

/// Returns the kind of a custom resource whose manifest has the shape of a workload. The plural is
/// a guess.
pub fn custom_kind_of(object: &Value) -> Option<CustomKind> {
    let (group, version) = object["apiVersion"].as_str()?.split_once('/')?;
    let kind = object["kind"].as_str()?;
    let spec = &object["spec"];

    // The group of a custom resource is a domain name.
    let is_custom = group.contains('.');
    let has_pods = spec["template"]["spec"]["containers"].is_array();
    let has_replicas = spec["replicas"].is_number() || spec["selector"].is_object();
    if !is_custom || !has_pods || !has_replicas || kind == "DaemonSet" {
        return None;
    }

    Some(CustomKind {
        group: group.to_owned(),
        version: version.to_owned(),
        kind: kind.to_owned(),
        plural: format!("{}s", kind.to_lowercase()),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn all_roles_grant_exactly_these_kinds() {
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy");
        let watched: Vec<_> = KINDS.iter().map(|info| info.plural).collect();
        let scaled: Vec<_> = KINDS.iter().map(KindInfo::scale_resource).collect();

        for file in [
            "helm/slimfaas/templates/_labels.tpl",
            "kustomize/base/rbac.yaml",
            "kustomize/components/namespaces/functions/rbac.yaml",
        ] {
            let role = fs::read_to_string(deploy.join(file)).unwrap();
            for resources in [watched.join(", "), scaled.join(", ")] {
                let rule = format!("resources: [{resources}]");
                assert!(role.contains(&rule), "{file} lacks `{rule}`");
            }
        }
    }
}
