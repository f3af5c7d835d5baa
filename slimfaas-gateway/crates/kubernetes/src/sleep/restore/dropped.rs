//! Compares the options before and after an upgrade, to find what the gateways could no longer
//! wake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::api::ObjectMeta;
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::{Config, env};
use slimfaas_kube_objects::namespaces::NamespaceSelection;
use slimfaas_model::function::CustomKind;

/// The options that decide what gateways can wake. The chart passes the same to its hooks.
const OPTIONS: [&str; 4] = [
    "SlimFaas__NamespaceLabel",
    "SlimFaas__WorkloadKinds",
    "SlimFaas__Services__Ports",
    "SlimFaas__NamespacePolicy",
];

/// The own metadata of each served namespace; empty unless namespaces can join by a label.
pub(super) type MetadataByNamespace = BTreeMap<Arc<str>, ObjectMeta>;

/// The workloads that an upgrade takes away from the gateways.
#[derive(Default)]
pub(super) struct DroppedWorkloads {
    /// The namespaces that are restored as a whole.
    pub(super) namespaces: BTreeSet<Arc<str>>,
    /// The kinds that are restored in all namespaces.
    pub(super) kinds: Vec<CustomKind>,
}

impl DroppedWorkloads {
    pub(super) fn between(installed: &Config, next: &Config, served: &MetadataByNamespace) -> Self {
        let mut dropped = Self::default();

        let loses_services = installed.service_ports.is_some() && next.service_ports.is_none();
        let selection = NamespaceSelection::of(next);
        for (name, metadata) in served {
            if loses_services || !may_sleep(&selection, name, metadata) {
                dropped.namespaces.insert(Arc::clone(name));
            }
        }

        for old in &installed.workload_kinds {
            let mut kinds = next.workload_kinds.iter();
            if !kinds.any(|new| can_restore(new, old)) {
                dropped.kinds.push(old.clone());
            }
        }
        dropped
    }
}

/// Returns whether the `new` row undoes the stops of the `old` one.
fn can_restore(new: &CustomKind, old: &CustomKind) -> bool {
    let new_patch = new.operator.as_ref().map(|row| &row.stop);
    let old_patch = old.operator.as_ref().map(|row| &row.stop);
    new.group == old.group && new.kind == old.kind && new_patch == old_patch
}

/// Returns whether a namespace is served, and is in no dry run.
pub(super) fn may_sleep(selection: &NamespaceSelection, name: &str, own: &ObjectMeta) -> bool {
    let Some(effective) = selection.select(name, own.clone()) else {
        return false;
    };
    let annotations = effective.annotations.unwrap_or_default();
    !NamespaceAnnotations::of(&annotations).run_mode().is_dry()
}

/// Reads the [`OPTIONS`] of the installed gateways. Returns `None` if no gateway starts with them.
pub(super) fn installed_config(gateways: &StatefulSet) -> Option<Config> {
    let namespace = gateways.metadata.namespace.clone()?;
    let pod = gateways.spec.as_ref()?.template.spec.as_ref()?;

    let mut variables = BTreeMap::from([("SlimFaas__Namespace".to_owned(), namespace)]);
    for variable in pod.containers.first()?.env.iter().flatten() {
        if let Some(value) = &variable.value
            && OPTIONS.contains(&variable.name.as_str())
        {
            variables.insert(variable.name.clone(), value.clone());
        }
    }
    Some(env::load(variables).ok()?.config)
}

/// Returns the [`OPTIONS`] of a default installation, which finds its records in all namespaces.
pub(super) fn default_config(namespace: &str) -> Option<Config> {
    let variables = [
        ("SlimFaas__Namespace", namespace),
        ("SlimFaas__NamespaceLabel", "slimfaas.io/served-by=default"),
        ("SlimFaas__Services__Ports", "20000-21999"),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    Some(env::load(variables).ok()?.config)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    const INSTALLED: [&str; 4] = ["by=old", "a.io/v1/Rollout/rollouts", "20000-20999", ""];

    fn config(values: [&str; 4]) -> Config {
        let options = OPTIONS.into_iter().zip(values);
        let env: Vec<_> = options
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| json!({"name": name, "value": value}))
            .collect();
        let gateways = json!({
            "metadata": {"namespace": "own"},
            "spec": {"template": {"spec": {"containers": [{"env": env}]}}},
        });
        installed_config(&decoded(&gateways)).unwrap()
    }

    fn labelled(labels: &serde_json::Value) -> ObjectMeta {
        ObjectMeta {
            labels: serde_json::from_str(&labels.to_string()).unwrap(),
            ..ObjectMeta::default()
        }
    }

    fn with_policy(team: &str, annotations: &serde_json::Value) -> Config {
        let policy = json!({
            "matchLabels": {"team": team}, "except": [],
            "joins": {"key": "by", "value": "old"}, "annotations": annotations,
        });
        config(["by=old", "", "", &policy.to_string()])
    }

    #[test]
    fn drops_a_namespace_that_the_next_policy_omits_or_only_observes() {
        let served = [("preview".into(), labelled(&json!({"team": "a"})))].into();
        let installed = with_policy("a", &json!({}));

        for (next, expected) in [
            (with_policy("a", &json!({"SlimFaas/NoWake": "Path:/up"})), 0),
            (with_policy("a", &json!({"SlimFaas/DryRun": "true"})), 1),
            (with_policy("b", &json!({})), 1),
            (config(INSTALLED), 1),
        ] {
            let dropped = DroppedWorkloads::between(&installed, &next, &served);
            assert_eq!(dropped.namespaces.len(), expected);
        }
    }

    /// Changes one option, and expects the names of the dropped namespaces and kinds.
    #[track_caller]
    fn check(option: &str, value: &str, expected: &[&str]) {
        let served = MetadataByNamespace::from([
            ("own".into(), ObjectMeta::default()),
            (
                "preview".into(),
                labelled(&json!({"by": "old", "team": "a"})),
            ),
        ]);
        let changed = OPTIONS.iter().position(|name| name.ends_with(option));
        let mut next = INSTALLED;
        next[changed.unwrap()] = value;

        let dropped = DroppedWorkloads::between(&config(INSTALLED), &config(next), &served);

        let mut names: Vec<&str> = dropped.namespaces.iter().map(|name| &**name).collect();
        names.extend(dropped.kinds.iter().map(|kind| kind.kind.as_str()));
        assert_eq!(names, expected);
    }

    #[test]
    fn drops_only_what_the_next_options_cannot_wake() {
        check("NamespaceLabel", "team=a", &[]);
        check("NamespaceLabel", "by=new", &["preview"]);
        check("NamespaceLabel", "", &["preview"]);
        check("WorkloadKinds", "a.io/v2/Rollout/rollouts", &[]);
        check("WorkloadKinds", "", &["Rollout"]);
        check("Ports", "21000-21999", &[]);
        check("Ports", "", &["own", "preview"]);
    }

    #[test]
    fn drops_a_kind_whose_patch_changes() {
        let rows = serde_json::json!([{
            "group": "a.io", "version": "v1", "kind": "Rollout", "resource": "rollouts",
            "stop": {"field": "pause", "value": true},
        }]);
        check("WorkloadKinds", &rows.to_string(), &["Rollout"]);
    }
}
