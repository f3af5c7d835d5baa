//! Decides which namespaces are served, and which workloads are functions or members of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_kube_objects::object::PodOwner;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::listing::Listing;

use super::{Affected, Index};

/// The namespaces that a gateway serves at one time.
#[derive(Clone)]
pub(crate) struct ServedNamespaces {
    /// The namespaces whose workloads can be functions; `None` for all.
    pub(crate) names: Option<BTreeSet<Arc<str>>>,
    /// The namespaces whose objects are all in the index.
    pub(crate) listing: Listing,
}

impl ServedNamespaces {
    pub(super) const ALL: Self = Self {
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

impl Index {
    /// Serves those of the `selected` namespaces that the `listing` covers. Returns the workloads of
    /// the namespaces that have joined or left.
    pub(crate) fn set_served(
        &mut self,
        mut selected: BTreeSet<Arc<str>>,
        listing: Listing,
    ) -> Vec<FunctionId> {
        selected.retain(|name| listing.covers(name));
        self.served.listing = listing;

        let former = self.served.names.replace(selected.clone());
        self.parse_namespaces(|name| {
            let was_served = former.as_ref().is_none_or(|former| former.contains(name));
            was_served != selected.contains(name)
        })
    }

    /// Returns whether the workloads of a namespace can be functions.
    pub(crate) fn serves(&self, namespace: &str) -> bool {
        self.served.includes(namespace)
    }

    /// Returns whether a namespace is known not to be served, and is not merely unlisted.
    pub(crate) fn is_foreign(&self, namespace: &str) -> bool {
        self.served.is_foreign(namespace)
    }

    pub(crate) fn listing(&self) -> &Listing {
        &self.served.listing
    }

    pub(crate) fn served(&self) -> &ServedNamespaces {
        &self.served
    }

    /// Stores the annotations of a namespace, and returns the workloads that they may affect.
    pub(crate) fn set_namespace(
        &mut self,
        name: &str,
        annotations: NamespaceAnnotations,
    ) -> Vec<FunctionId> {
        let was_readable = self.is_readable(name);
        let is_unchanged = was_readable && *self.namespace(name) == annotations;
        self.namespaces.insert(name.into(), Some(annotations));
        if is_unchanged {
            return Vec::new();
        }
        self.parse_namespaces(|namespace| namespace == name)
    }

    /// Forgets the annotations of a namespace, and returns the workloads that they affected.
    pub(crate) fn remove_namespace(&mut self, name: &str) -> Vec<FunctionId> {
        let affected = self.set_namespace(name, NamespaceAnnotations::NONE);
        self.namespaces.remove(name);
        affected
    }

    /// Parses the workloads of the namespaces that `has_changed` again, and returns them.
    fn parse_namespaces(&mut self, has_changed: impl Fn(&str) -> bool) -> Vec<FunctionId> {
        let uids: Vec<_> = self
            .workloads
            .iter()
            .filter(|(_, tracked)| has_changed(&tracked.workload.id.namespace))
            .map(|(uid, _)| Arc::clone(uid))
            .collect();

        let mut affected = Vec::new();
        for uid in uids {
            let workload = self.workloads[&uid].workload.clone();
            affected.push(workload.id.clone());
            self.parse_and_store(workload);
        }
        affected
    }

    /// Returns the annotations that the workloads of a namespace inherit.
    pub(crate) fn namespace(&self, name: &str) -> &NamespaceAnnotations {
        static NONE: NamespaceAnnotations = NamespaceAnnotations::NONE;
        self.namespaces
            .get(name)
            .and_then(Option::as_ref)
            .unwrap_or(&NONE)
    }

    /// Records that a Namespace cannot be read. Its last known annotations stay in use.
    pub(crate) fn note_unreadable_namespace(&mut self, name: &str) {
        self.namespaces.entry(name.into()).or_insert(None);
    }

    /// Returns whether the objects and the annotations of a namespace are known. If not, any of its
    /// workloads may be a function or a member.
    pub(crate) fn knows_namespace(&self, name: &str) -> bool {
        self.served.listing.covers(name) && self.is_readable(name)
    }

    fn is_readable(&self, namespace: &str) -> bool {
        self.namespaces.get(namespace).is_none_or(Option::is_some)
    }

    /// Keeps the workload that runs the gateways out of the registry, whatever its labels.
    pub(crate) fn set_gateway_workload(&mut self, owner: PodOwner) -> Affected {
        let workload = self
            .workload_of(&owner)
            .map(|tracked| tracked.workload.clone());
        let affected = Affected::function(Some(owner.id()));

        self.gateway_workload = Some(owner);
        if let Some(workload) = workload {
            self.parse_and_store(workload);
        }
        affected
    }

    /// Returns the annotations that apply to a workload, including those of its namespace, or
    /// `None` if it is neither a function nor a member.
    pub(crate) fn effective_annotations(
        &self,
        workload: &Workload,
    ) -> Option<BTreeMap<String, String>> {
        let is_gateway = self.gateway_workload == Some(workload.as_owner());
        if is_gateway || !self.serves(&workload.id.namespace) {
            return None;
        }

        let own = &workload.function.as_ref()?.annotations;
        self.namespace(&workload.id.namespace)
            .apply_to(&workload.labels, own)
    }
}
