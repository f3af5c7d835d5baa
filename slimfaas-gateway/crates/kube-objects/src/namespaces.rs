//! Selects the namespaces that a gateway serves, and the scopes of its watches. Pure.
//!
//! A gateway has one set of watches for each namespace in its options. If namespaces can join by a
//! label, it has one set for the whole cluster instead, so that a namespace is already listed when
//! it joins.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use slimfaas_config::namespace_label::NamespaceLabel;

/// The objects that one watch covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchScope {
    /// The objects of all namespaces.
    Cluster,
    /// The objects of the namespace with this name.
    Namespace(Arc<str>),
}

impl fmt::Display for WatchScope {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => formatter.write_str("the cluster"),
            Self::Namespace(name) => formatter.write_str(name),
        }
    }
}

/// The namespaces that a gateway serves, as its options describe them.
#[derive(Clone)]
pub struct NamespaceSelection {
    /// The namespaces that need no label, including the gateway's own.
    pub names: BTreeSet<Arc<str>>,
    /// The label by which further namespaces join.
    pub label: Option<NamespaceLabel>,
}

impl NamespaceSelection {
    /// Selects the gateway's `own` namespace, the `others`, and those with the `label`.
    pub fn new(own: &str, others: &[String], label: Option<NamespaceLabel>) -> Self {
        let names = others.iter().map(String::as_str).chain([own]);
        Self {
            names: names.map(Arc::from).collect(),
            label,
        }
    }

    /// Returns whether the namespace with this name and these labels is served.
    pub fn includes(&self, name: &str, labels: &BTreeMap<String, String>) -> bool {
        let has_label = self.label.as_ref().is_some_and(|own| own.is_among(labels));
        has_label || self.names.contains(name)
    }

    /// Returns whether the gateway may ever serve another namespace than its own.
    pub fn may_be_several(&self) -> bool {
        self.label.is_some() || self.names.len() > 1
    }

    /// Returns the scopes in which each kind is watched.
    pub fn scopes(&self) -> Vec<WatchScope> {
        if self.label.is_some() {
            return vec![WatchScope::Cluster];
        }
        let names = self.names.iter().cloned();
        names.map(WatchScope::Namespace).collect()
    }
}
