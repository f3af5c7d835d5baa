//! The table of the workload kinds that can be functions. Pure.
//!
//! Watches, scale requests, Events and the permissions that `slimfaas check` expects follow from
//! it. A new kind needs a row here and a reader in `workload`; a test names the Roles that lack it.

use kube::api::{ApiResource, GroupVersionKind};
use slimfaas_model::function::WorkloadKind;

/// The properties of one kind of workload, which has a `scale` subresource.
pub(crate) struct KindInfo {
    pub(crate) kind: WorkloadKind,
    pub(crate) group: &'static str,
    pub(crate) version: &'static str,
    /// Name of the resource in URLs and Roles.
    pub(crate) plural: &'static str,
    /// The pods have ordinals, and come back under their names.
    pub(crate) has_stable_pods: bool,
}

/// All kinds. Of two workloads with the same name and age, the earlier kind is the function.
pub(crate) const KINDS: &[KindInfo] = &[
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
    pub(crate) fn of(kind: WorkloadKind) -> &'static Self {
        &KINDS[row_of(kind)]
    }

    /// Looks up the `kind` of a manifest or an owner reference.
    pub(crate) fn named(kind: &str) -> Option<&'static Self> {
        KINDS.iter().find(|info| info.kind.as_str() == kind)
    }

    pub(crate) fn api_resource(&self) -> ApiResource {
        let gvk = GroupVersionKind::gvk(self.group, self.version, self.kind.as_str());
        ApiResource::from_gvk_with_plural(&gvk, self.plural)
    }

    /// Returns the name of the `scale` subresource in Roles.
    pub(crate) fn scale_resource(&self) -> String {
        format!("{}/scale", self.plural)
    }
}

/// Returns the position of a kind in [`KINDS`].
pub(crate) fn row_of(kind: WorkloadKind) -> usize {
    KINDS
        .iter()
        .position(|info| info.kind == kind)
        .expect("each kind has a row")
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
