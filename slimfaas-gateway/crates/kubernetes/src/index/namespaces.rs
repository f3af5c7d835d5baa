//! Holds which namespaces are served, and the annotations that their workloads inherit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_config::annotations::{NamespaceAnnotations, group_name};
use slimfaas_kube_objects::object::Uid;
use slimfaas_model::scaling::group::GroupId;
use slimfaas_registry::listing::Listing;

/// The namespaces that a gateway serves at one time.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ServedNamespaces {
    /// The namespaces whose workloads can be functions; `None` for all.
    pub(crate) names: Option<BTreeSet<Arc<str>>>,
    /// The namespaces whose objects are all in the index.
    pub(crate) listing: Listing,
}

impl ServedNamespaces {
    const ALL: Self = Self {
        names: None,
        listing: Listing::COMPLETE,
    };

    /// The state at a start.
    pub(crate) const NONE: Self = Self {
        names: Some(BTreeSet::new()),
        listing: Listing::Nothing,
    };

    pub(crate) fn includes(&self, namespace: &str) -> bool {
        let names = self.names.as_ref();
        names.is_none_or(|names| names.contains(namespace))
    }

    /// Returns whether a namespace is known not to be served, and is not merely unlisted.
    pub(crate) fn is_foreign(&self, namespace: &str) -> bool {
        self.listing.covers(namespace) && !self.includes(namespace)
    }
}

/// The namespaces. All are served until [`Self::set_served`] is called.
pub(crate) struct NamespaceIndex {
    served: ServedNamespaces,
    /// `None` for a Namespace that has never been readable.
    annotations: BTreeMap<Arc<str>, Option<NamespaceAnnotations>>,
    pub(crate) uids: BTreeMap<Arc<str>, Uid>,
    /// The name of one object that is too large to read, for each namespace that has any.
    pub(crate) oversized: BTreeMap<Arc<str>, Arc<str>>,
}

impl NamespaceIndex {
    pub(super) fn new() -> Self {
        Self {
            served: ServedNamespaces::ALL,
            annotations: BTreeMap::new(),
            uids: BTreeMap::new(),
            oversized: BTreeMap::new(),
        }
    }

    /// Serves those of the `selected` namespaces that the `listing` covers. Returns those that were
    /// served before.
    pub(super) fn set_served(
        &mut self,
        mut selected: BTreeSet<Arc<str>>,
        listing: Listing,
    ) -> ServedNamespaces {
        selected.retain(|name| listing.covers(name));
        let names = Some(selected);
        std::mem::replace(&mut self.served, ServedNamespaces { names, listing })
    }

    /// Stores the annotations of a namespace, and returns whether they have changed.
    pub(super) fn put(&mut self, name: &str, annotations: NamespaceAnnotations) -> bool {
        let has_changed = !self.is_readable(name) || *self.annotations(name) != annotations;
        self.annotations.insert(name.into(), Some(annotations));
        has_changed
    }

    /// Forgets the annotations of a namespace, and returns whether that changes them.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let has_changed = self.put(name, NamespaceAnnotations::NONE);
        self.annotations.remove(name);
        self.uids.remove(name);
        has_changed
    }

    pub(crate) fn with_uid(&self, uid: &Uid) -> Option<Arc<str>> {
        let (name, _) = self.uids.iter().find(|(_, known)| *known == uid)?;
        Some(Arc::clone(name))
    }

    /// Records that a Namespace cannot be read. Its last known annotations stay in use.
    pub(crate) fn note_unreadable(&mut self, name: &str) {
        self.annotations.entry(name.into()).or_insert(None);
    }

    /// Returns whether the workloads of a namespace can be functions.
    pub(crate) fn serves(&self, namespace: &str) -> bool {
        self.served.includes(namespace)
    }

    /// Returns whether a namespace is known not to be served, and is not merely unlisted.
    pub(crate) fn is_foreign(&self, namespace: &str) -> bool {
        self.served.is_foreign(namespace)
    }

    /// Returns whether a namespace is in a dry run, in which only a former sleep may be undone.
    pub(crate) fn is_dry(&self, namespace: &str) -> bool {
        self.annotations(namespace).run_mode().is_dry()
    }

    pub(crate) fn listing(&self) -> &Listing {
        &self.served.listing
    }

    pub(crate) fn served(&self) -> &ServedNamespaces {
        &self.served
    }

    /// Returns the annotations that the workloads of a namespace inherit.
    pub(crate) fn annotations(&self, name: &str) -> &NamespaceAnnotations {
        static NONE: NamespaceAnnotations = NamespaceAnnotations::NONE;
        self.annotations
            .get(name)
            .and_then(Option::as_ref)
            .unwrap_or(&NONE)
    }

    /// Returns the groups that consist of a whole namespace.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.annotations
            .iter()
            .filter_map(|(namespace, annotations)| {
                let inherited = annotations
                    .as_ref()?
                    .apply_to(&BTreeMap::new(), &BTreeMap::new())?;
                Some(GroupId {
                    namespace: Arc::clone(namespace),
                    name: group_name(&inherited)?.into(),
                })
            })
    }

    /// Returns whether the objects and the annotations of a namespace are known. If not, any of its
    /// workloads may be a function or a member.
    pub(super) fn knows(&self, name: &str) -> bool {
        self.served.listing.is_settled(name) && self.is_readable(name)
    }

    fn is_readable(&self, namespace: &str) -> bool {
        self.annotations.get(namespace).is_none_or(Option::is_some)
    }
}
