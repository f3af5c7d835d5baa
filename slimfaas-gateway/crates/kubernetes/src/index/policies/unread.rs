//! Holds the policies of network plugins, of which the gateway knows only that they exist.

use std::collections::{BTreeMap, BTreeSet};

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::plugin_policy::PluginPolicy;

/// The namespace of a policy; `None` for a cluster-wide one.
type PolicyScope = Option<String>;

#[derive(Default)]
pub(super) struct UnreadPolicies {
    by_scope: BTreeMap<PolicyScope, BTreeMap<Uid, PluginPolicy>>,
    scopes: BTreeMap<Uid, PolicyScope>,
    /// The scopes whose first policy, which conflicts name, has changed.
    changed: BTreeSet<PolicyScope>,
}

impl UnreadPolicies {
    pub(super) fn put(&mut self, policy: PluginPolicy) {
        let uid = Uid::clone(&policy.uid);
        let scope = policy.namespace.clone();
        self.scopes.insert(Uid::clone(&uid), scope.clone());

        let policies = self.by_scope.entry(scope.clone()).or_default();
        if policies.keys().next().is_none_or(|first| uid < *first) {
            self.changed.insert(scope);
        }
        policies.insert(uid, policy);
    }

    pub(super) fn remove(&mut self, uid: &Uid) {
        let Some(scope) = self.scopes.remove(uid) else {
            return;
        };
        let Some(policies) = self.by_scope.get_mut(&scope) else {
            return;
        };

        if policies.keys().next() == Some(uid) {
            self.changed.insert(scope.clone());
        }
        policies.remove(uid);
        if policies.is_empty() {
            self.by_scope.remove(&scope);
        }
    }

    pub(super) fn take_changes(&mut self) -> BTreeSet<PolicyScope> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the policies of a namespace, and then the cluster-wide ones.
    pub(super) fn applying_to(&self, namespace: &str) -> impl Iterator<Item = &PluginPolicy> {
        let scopes = [Some(namespace.to_owned()), None].into_iter();
        scopes
            .filter_map(|scope| self.by_scope.get(&scope))
            .flat_map(BTreeMap::values)
    }

    /// Names one of the policies that may apply to a namespace.
    pub(super) fn first_title(&self, namespace: &str) -> Option<String> {
        let first = self.applying_to(namespace).next()?;
        Some(first.title.clone())
    }
}
