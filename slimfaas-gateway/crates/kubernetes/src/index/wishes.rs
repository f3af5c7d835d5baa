//! Holds the wishes of each namespace, which are the only source of holds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::wishes::NamespaceWishes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::scaling::wish::subject_key;

use super::Index;

#[derive(Default)]
pub(crate) struct WishIndex {
    pub(crate) by_namespace: BTreeMap<Arc<str>, NamespaceWishes>,
    /// The namespaces whose wishes the status has yet to show.
    pub(crate) changed: BTreeSet<Arc<str>>,
}

impl WishIndex {
    /// Returns the end of a workload's hold, in Unix seconds.
    pub(super) fn held_until(&self, id: &FunctionId, group: Option<&str>) -> Option<i64> {
        let wishes = self.by_namespace.get(&id.namespace)?;
        Some(wishes.hold(&subject_key(&id.name, group))?.time.timestamp())
    }
}

impl Index {
    /// Stores the wishes of a namespace, and returns the workloads whose hold may have changed.
    pub(crate) fn put_wishes(&mut self, wishes: NamespaceWishes) -> BTreeSet<FunctionId> {
        let namespace = Arc::clone(&wishes.namespace);
        self.wishes.changed.insert(Arc::clone(&namespace));
        self.wishes
            .by_namespace
            .insert(Arc::clone(&namespace), wishes);
        self.workloads_in(&namespace)
    }

    pub(crate) fn remove_wishes(&mut self, uid: &Uid) -> BTreeSet<FunctionId> {
        let all = &mut self.wishes.by_namespace;
        let Some((namespace, _)) = all.extract_if(.., |_, wishes| wishes.uid == *uid).next() else {
            return BTreeSet::new();
        };
        self.wishes.changed.insert(Arc::clone(&namespace));
        self.workloads_in(&namespace)
    }

    pub(crate) fn workloads_in(&self, namespace: &str) -> BTreeSet<FunctionId> {
        let workloads = self.workloads.in_namespace(namespace);
        workloads
            .map(|tracked| tracked.workload.id.clone())
            .collect()
    }
}
