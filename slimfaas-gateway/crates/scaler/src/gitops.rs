//! The setting that keeps each GitOps tool from undoing sleep. Pure.
//!
//! A gateway cannot read the configuration of these tools, so this is advice and never a problem.

use slimfaas_model::scaling::workload::GitOpsTool;

const ARGO_CD_SETTING: &str =
    r#"resource.customizations.ignoreDifferences.all: "managedFieldsManagers: [slimfaas-sleep]""#;
const FLUX_SETTING: &str = "ignore: [{paths: [/spec/replicas, /spec/suspend], \
                            target: {kind: Deployment|StatefulSet|CronJob}}]";

/// Returns one text for each distinct tool: a sentence, and the setting on an indented line.
pub fn advice(tools: impl IntoIterator<Item = GitOpsTool>) -> Vec<String> {
    let mut distinct = Vec::new();
    for tool in tools {
        if !distinct.contains(&tool) {
            distinct.push(tool);
        }
    }
    distinct.into_iter().map(describe).collect()
}

fn describe(tool: GitOpsTool) -> String {
    let (name, place, setting) = match tool {
        GitOpsTool::ArgoCd => ("Argo CD", "its ConfigMap argocd-cm", ARGO_CD_SETTING),
        GitOpsTool::FluxKustomization => ("Flux", "the Kustomization's spec", FLUX_SETTING),
        GitOpsTool::FluxHelmRelease => (
            "Flux's drift detection",
            "the HelmRelease's spec.driftDetection",
            FLUX_SETTING,
        ),
    };
    format!(
        "{name} can undo sleep, unless {place} has this line (see docs/guides/gitops.md):\n  {setting}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guide_has_the_same_settings() {
        let guide = include_str!("../../../../docs/guides/gitops.md");
        assert!(guide.contains(ARGO_CD_SETTING));
        assert!(guide.contains(FLUX_SETTING));
    }
}
