//! Selects the namespaces that a gateway serves, and the scope of its watches. Pure.
//!
//! A gateway watches its own namespace. If others can join by a label, it watches the whole cluster
//! instead, so that a namespace that joins needs no watches of its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use slimfaas_config::annotations::{DRY_RUN, GROUP, NamespaceAnnotations, OBSERVED};
use slimfaas_config::namespace_label::NamespaceLabel;
use slimfaas_config::namespace_policy::NamespacePolicy;
use slimfaas_config::settings::Config;

/// The key and the value of the chart's default `namespaceLabel`.
const SERVED_BY: &str = "slimfaas.io/served-by";
const DEFAULT_INSTALLATION: &str = "default";
const NO_INSTALLATION: &str = "none";

/// Returns the labels by which a Namespace joins installations.
///
/// The annotation `SlimFaas/Group` implies `slimfaas.io/served-by=default`, unless that label has
/// another value. The chart's ValidatingAdmissionPolicy has the same rule.
pub fn effective_labels(namespace: &ObjectMeta) -> BTreeMap<String, String> {
    let mut labels = namespace.labels.clone().unwrap_or_default();

    let annotations = namespace.annotations.as_ref();
    if annotations.is_some_and(|annotations| annotations.contains_key(GROUP)) {
        labels
            .entry(SERVED_BY.to_owned())
            .or_insert_with(|| DEFAULT_INSTALLATION.to_owned());
    }
    labels
}

/// Gives a Namespace that `policy` selects the label and the annotations with which it would have
/// opted in by itself, so that no other code needs to know about policies.
///
/// The chart's ValidatingAdmissionPolicy has the same rule.
pub fn apply_policy(policy: &NamespacePolicy, name: &str, namespace: &mut ObjectMeta) {
    let own_labels = namespace.labels.get_or_insert_default();
    if !policy.matches(name, own_labels) {
        return;
    }

    // A namespace may have opted out, belong to another installation, or have joined this one. A dry
    // run must not change the last, so it could not show what a real policy would do there.
    let mut labels = effective_labels(namespace);
    if labels.contains_key(SERVED_BY) || labels.contains_key(&policy.joins.key) {
        return;
    }

    // The new group must not imply the default installation.
    labels.insert(SERVED_BY.to_owned(), NO_INSTALLATION.to_owned());
    labels.insert(policy.joins.key.clone(), policy.joins.value.clone());
    namespace.labels = Some(labels);

    let own_annotations = namespace.annotations.take().unwrap_or_default();
    let mut annotations = policy.annotations.clone();
    annotations.insert(GROUP.to_owned(), name.to_owned());
    let mode = NamespaceAnnotations::of(&policy.annotations).run_mode();
    if mode.is_dry() && !own_annotations.contains_key(DRY_RUN) {
        annotations.insert(OBSERVED.to_owned(), String::new());
    }
    annotations.extend(own_annotations);
    namespace.annotations = Some(annotations);
}

/// The objects that one watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchScope {
    /// The objects of all namespaces.
    Cluster,
    /// The objects of the namespace with this name.
    Namespace(Arc<str>),
}

/// The namespaces that a gateway serves, as its options describe them.
#[derive(Clone)]
pub struct NamespaceSelection {
    /// The gateway's own namespace, which needs no label.
    pub own: Arc<str>,
    /// The label by which further namespaces join.
    pub label: Option<NamespaceLabel>,
    /// The policy that gives further namespaces that label.
    pub policy: Option<NamespacePolicy>,
}

impl NamespaceSelection {
    /// Returns the selection of the gateways with this `config`.
    pub fn of(config: &Config) -> Self {
        Self {
            own: config.namespace.as_str().into(),
            label: config.namespace_label.clone(),
            policy: config.namespace_policy.clone(),
        }
    }

    /// Returns the metadata of a Namespace with the policy applied, or `None` if it is not served.
    pub fn select(&self, name: &str, mut namespace: ObjectMeta) -> Option<ObjectMeta> {
        if let Some(policy) = &self.policy {
            apply_policy(policy, name, &mut namespace);
        }
        self.includes(name, &effective_labels(&namespace))
            .then_some(namespace)
    }

    /// Returns whether the namespace with this name and these [`effective_labels`] is served.
    pub fn includes(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let has_label = self.label.as_ref().is_some_and(|own| own.is_among(labels));
        has_label || self.is_own(name)
    }

    /// Returns whether this is the name of the gateway's own namespace.
    pub fn is_own(&self, name: &str) -> bool {
        *self.own == *name
    }

    /// Returns whether other namespaces can join.
    pub fn is_cluster_wide(&self) -> bool {
        self.label.is_some()
    }

    /// Returns the scope in which each kind is watched.
    pub fn scope(&self) -> WatchScope {
        if self.is_cluster_wide() {
            WatchScope::Cluster
        } else {
            WatchScope::Namespace(Arc::clone(&self.own))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expects the installation that a Namespace with these annotations and labels joins.
    #[track_caller]
    fn check(annotations: &[(&str, &str)], labels: &[(&str, &str)], expected: Option<&str>) {
        let owned = |&(key, value): &(&str, &str)| (key.to_owned(), value.to_owned());
        let namespace = ObjectMeta {
            annotations: Some(annotations.iter().map(owned).collect()),
            labels: Some(labels.iter().map(owned).collect()),
            ..ObjectMeta::default()
        };

        let found = effective_labels(&namespace);

        assert_eq!(found.get(SERVED_BY).map(String::as_str), expected);
    }

    #[test]
    fn a_policy_gives_defaults_and_leaves_existing_groups_alone() {
        use serde_json::json;
        const DRY: &str = "SlimFaas/DryRun";
        const NO_WAKE: &str = "SlimFaas/NoWake";

        for (dry_run, own, expected) in [
            (
                "true",
                json!({}),
                json!({GROUP: "pr-1", NO_WAKE: "default", DRY: "true", OBSERVED: ""}),
            ),
            (
                "true",
                json!({NO_WAKE: "", DRY: "false"}),
                json!({GROUP: "pr-1", NO_WAKE: "", DRY: "false"}),
            ),
            ("true", json!({GROUP: "shop"}), json!({GROUP: "shop"})),
            ("false", json!({GROUP: "shop"}), json!({GROUP: "shop"})),
        ] {
            let policy = json!({
                "matchLabels": {}, "except": [], "joins": {"key": SERVED_BY, "value": "default"},
                "annotations": {NO_WAKE: "default", DRY: dry_run},
            });
            let policy = serde_json::from_str(&policy.to_string());
            let mut namespace = ObjectMeta {
                annotations: serde_json::from_str(&own.to_string()).unwrap(),
                ..ObjectMeta::default()
            };

            apply_policy(&policy.unwrap(), "pr-1", &mut namespace);

            assert_eq!(json!(namespace.annotations), expected);
            assert_eq!(effective_labels(&namespace)[SERVED_BY], "default");
        }
    }

    #[test]
    fn a_group_joins_the_default_installation_unless_it_names_another() {
        check(&[], &[], None);
        check(&[("SlimFaas/Paused", "Up")], &[("team", "a")], None);
        check(&[(GROUP, "shop")], &[("team", "a")], Some("default"));
        check(&[(GROUP, "shop")], &[(SERVED_BY, "other")], Some("other"));
        check(&[], &[(SERVED_BY, "default")], Some("default"));
    }

    #[test]
    fn a_policy_makes_no_group_of_a_namespace_that_has_joined_for_its_functions() {
        for dry_run in ["true", "false"] {
            let policy = serde_json::json!({
                "matchLabels": {}, "except": [], "joins": {"key": SERVED_BY, "value": "default"},
                "annotations": {DRY_RUN: dry_run},
            });
            let policy = serde_json::from_str(&policy.to_string()).unwrap();
            let mut namespace = ObjectMeta {
                labels: Some([(SERVED_BY.to_owned(), "default".to_owned())].into()),
                ..ObjectMeta::default()
            };

            apply_policy(&policy, "shop", &mut namespace);

            assert_eq!(namespace.annotations, None, "{dry_run}");
        }
    }
}
