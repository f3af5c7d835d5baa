//! Watches RBAC, and reports whose access reviews may be outdated.
//!
//! The objects only trigger reviews, and never decide one. Of Roles and RoleBindings, which tenants
//! write, only the metadata is read, and nothing is kept.

use std::collections::{BTreeMap, BTreeSet};

use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use k8s_openapi::api::rbac::v1::{
    ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, Subject,
};
use kube::runtime::watcher;
use kube::runtime::watcher::Event;
use kube::{Api, Resource, ResourceExt};
use slimfaas_kube_objects::collection::{ApiExt as _, Collection, WatchEvents};
use slimfaas_kube_objects::installation::Installation;
use slimfaas_kube_objects::watches::backoff::{ListPermission, with_backoff};
use slimfaas_kube_objects::{bounds, watches};

use super::objects::{RbacEvent, RbacScope};
use super::{NodeApi, relist_after_errors};

/// Number of kinds that [`NodeApi::follow_rbac`] watches.
const KINDS: usize = 4;
/// Maximum number of subjects that are kept of a binding. One with more may affect any review.
const SCOPES_MAX: usize = 256;

impl NodeApi {
    /// Starts the watches of RBAC. The stream retries after failures and never ends.
    pub(crate) fn follow_rbac(&self) -> BoxStream<'static, RbacEvent> {
        let mut cluster_roles = KnownScopes::default();
        let mut cluster_bindings = KnownScopes::default();
        let watches: [_; KINDS] = [
            self.watch_rbac(Collection::<Role>::watch_metadata, namespace_changed),
            self.watch_rbac(Collection::<RoleBinding>::watch_metadata, namespace_changed),
            self.watch_rbac(Collection::watch, move |event| {
                cluster_roles.apply(event, scopes_of_role)
            }),
            self.watch_rbac(Collection::watch, move |event| {
                cluster_bindings.apply(event, scopes_of_binding)
            }),
        ];

        let numbered = watches
            .into_iter()
            .enumerate()
            .map(|(kind, events)| events.map(move |event| (kind, event)));
        let mut listed = ListedKinds::default();
        stream::select_all(numbered)
            .flat_map(move |(kind, event)| stream::iter(listed.merge(kind, event)))
            .boxed()
    }

    /// Watches one kind with `watch`. `changes_of` returns the scopes that an event has changed.
    fn watch_rbac<K: Resource<DynamicType = ()> + Clone + 'static, Object: Send + 'static>(
        &self,
        watch: fn(Collection<K>, watcher::Config) -> WatchEvents<Object>,
        mut changes_of: impl FnMut(Event<Object>) -> BTreeSet<RbacScope> + Send + 'static,
    ) -> BoxStream<'static, RbacEvent> {
        let api = Api::<K>::all(self.client.clone());
        let events = relist_after_errors(move || watch(api.collection(), watches::config()));

        let convert = move |event| match event {
            Ok(Event::InitDone) => vec![RbacEvent::Listed],
            Ok(event) => changes_of(event)
                .into_iter()
                .map(RbacEvent::Changed)
                .collect(),
            Err(error) => vec![RbacEvent::Failed(format!("{error:#}"))],
        };
        with_backoff(events, ListPermission::Optional)
            .map(convert)
            .flat_map(stream::iter)
            .boxed()
    }
}

#[derive(Default)]
struct ListedKinds {
    /// The kinds whose watches work.
    listed: BTreeSet<usize>,
    /// A failure was reported, and not all kinds have been listed since.
    is_failing: bool,
}

impl ListedKinds {
    /// Converts the event of one kind's watch into that of all watches. Of consecutive failures,
    /// only the first is reported.
    fn merge(&mut self, kind: usize, event: RbacEvent) -> Option<RbacEvent> {
        match event {
            RbacEvent::Listed => {
                self.listed.insert(kind);
                if self.listed.len() < KINDS {
                    return None;
                }
                self.is_failing = false;
            }
            RbacEvent::Failed(_) => {
                self.listed.remove(&kind);
                if self.is_failing {
                    return None;
                }
                self.is_failing = true;
            }
            RbacEvent::Changed(_) => {}
        }
        Some(event)
    }
}

fn namespace_changed<K: Resource>(event: Event<K>) -> BTreeSet<RbacScope> {
    let (Event::Apply(object) | Event::Delete(object)) = event else {
        return BTreeSet::new();
    };
    let scope = object
        .namespace()
        .map(|name| RbacScope::Namespace(name.into()));
    scope.into_iter().collect()
}

/// The scopes of cluster-wide objects by name, since an update does not show what it has removed.
#[derive(Default)]
struct KnownScopes(BTreeMap<String, BTreeSet<RbacScope>>);

impl KnownScopes {
    /// Records an event, and returns the former and the new scopes of a changed object.
    fn apply<K: Resource>(
        &mut self,
        event: Event<K>,
        scopes_of: fn(&K) -> BTreeSet<RbacScope>,
    ) -> BTreeSet<RbacScope> {
        let Self(known) = self;
        match event {
            Event::Init => known.clear(),
            Event::InitApply(object) => {
                known.insert(object.name_any(), scopes_of(&object));
            }
            Event::InitDone => {}
            Event::Apply(object) => {
                let scopes = scopes_of(&object);
                let former = known.insert(object.name_any(), scopes.clone());
                return &scopes | &former.unwrap_or_default();
            }
            Event::Delete(object) => return known.remove(&object.name_any()).unwrap_or_default(),
        }
        BTreeSet::new()
    }
}

/// A RoleBinding of any namespace may refer to a ClusterRole.
fn scopes_of_role(role: &ClusterRole) -> BTreeSet<RbacScope> {
    if bounds::is_outline(&role.metadata) || role.rules.iter().flatten().any(may_allow_scaling) {
        [RbacScope::Cluster].into()
    } else {
        BTreeSet::new()
    }
}

/// Returns whether a rule can matter to [`NodeApi::may_scale`].
fn may_allow_scaling(rule: &PolicyRule) -> bool {
    let mut groups = rule.api_groups.iter().flatten().map(String::as_str);
    let mut resources = rule.resources.iter().flatten().map(String::as_str);
    let mut verbs = rule.verbs.iter().map(String::as_str);

    groups.any(|group| matches!(group, "apps" | "*"))
        && resources.any(|resource| matches!(resource, "deployments/scale" | "*/scale" | "*"))
        && verbs.any(|verb| matches!(verb, "patch" | "*"))
}

fn scopes_of_binding(binding: &ClusterRoleBinding) -> BTreeSet<RbacScope> {
    let subjects = binding.subjects.iter().flatten();
    let scopes: BTreeSet<_> = subjects.filter_map(scope_of_subject).collect();
    if scopes.len() > SCOPES_MAX || bounds::is_outline(&binding.metadata) {
        return [RbacScope::Cluster].into();
    }
    scopes
}

/// Returns `None` for a subject that includes no ServiceAccount.
fn scope_of_subject(subject: &Subject) -> Option<RbacScope> {
    let name = subject.name.as_str();
    let (namespace, name) = match subject.kind.as_str() {
        "ServiceAccount" => (subject.namespace.as_deref()?, name),
        "User" => name
            .strip_prefix("system:serviceaccount:")?
            .split_once(':')?,
        "Group" if name == "system:authenticated" || name.starts_with("system:serviceaccounts") => {
            return Some(RbacScope::Cluster);
        }
        _ => return None,
    };

    Some(RbacScope::Account(Installation {
        namespace: namespace.into(),
        name: name.into(),
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slimfaas_kube_objects::fixtures::decoded;

    use super::*;

    fn binding(subjects: &Value) -> ClusterRoleBinding {
        let role =
            json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "r"});
        let object = json!({"metadata": {"name": "b"}, "roleRef": role, "subjects": subjects});
        decoded(&object)
    }

    fn role(resource: &str, verb: &str) -> ClusterRole {
        let rule = json!({"apiGroups": ["apps"], "resources": [resource], "verbs": [verb]});
        decoded(&json!({"metadata": {"name": "r"}, "rules": [rule]}))
    }

    #[test]
    fn a_cluster_role_binding_affects_the_subjects_that_it_loses() {
        let gateway = RbacScope::Account(Installation {
            namespace: "faas".into(),
            name: "slimfaas".into(),
        });

        for (subject, expected) in [
            (
                json!({"kind": "ServiceAccount", "namespace": "faas", "name": "slimfaas"}),
                Some(gateway.clone()),
            ),
            (
                json!({"kind": "User", "name": "system:serviceaccount:faas:slimfaas"}),
                Some(gateway),
            ),
            (
                json!({"kind": "Group", "name": "system:serviceaccounts:faas"}),
                Some(RbacScope::Cluster),
            ),
            (json!({"kind": "User", "name": "alice"}), None),
        ] {
            let former = binding(&json!([subject]));
            for change in [
                Event::Apply(binding(&json!([]))),
                Event::Delete(former.clone()),
            ] {
                let mut known = KnownScopes::default();
                let listed = known.apply(Event::InitApply(former.clone()), scopes_of_binding);
                assert!(listed.is_empty());

                let changed = known.apply(change, scopes_of_binding);
                assert_eq!(changed, BTreeSet::from_iter(expected.clone()), "{subject}");
            }
        }
    }

    #[test]
    fn a_cluster_role_matters_only_if_it_allows_or_allowed_scaling() {
        let mut known = KnownScopes::default();

        for (resource, verb, matters) in [
            ("deployments", "patch", false),
            ("deployments/scale", "patch", true),
            ("deployments/scale", "get", true),
            ("*", "get", false),
            ("*", "*", true),
        ] {
            let changed = known.apply(Event::Apply(role(resource, verb)), scopes_of_role);
            assert_eq!(
                changed.contains(&RbacScope::Cluster),
                matters,
                "{resource} {verb}"
            );
        }
    }

    #[test]
    fn only_the_first_failure_of_an_outage_is_reported() {
        let failure = || RbacEvent::Failed("forbidden".to_owned());
        let mut listed = ListedKinds::default();

        for _outage in 0..2 {
            let reports = [0, 1, 0].map(|kind| listed.merge(kind, failure()));
            assert_eq!(reports, [Some(failure()), None, None]);

            for kind in 0..KINDS {
                listed.merge(kind, RbacEvent::Listed);
            }
        }
    }

    #[test]
    fn rbac_is_listed_only_while_all_kinds_are() {
        let mut listed = ListedKinds::default();
        for kind in 1..KINDS {
            assert_eq!(listed.merge(kind, RbacEvent::Listed), None);
        }
        listed.merge(1, RbacEvent::Failed("forbidden".to_owned()));

        assert_eq!(listed.merge(0, RbacEvent::Listed), None);
        assert_eq!(listed.merge(1, RbacEvent::Listed), Some(RbacEvent::Listed));
    }
}
