//! Tells an object that does not exist from one that is not listed yet. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of schedules of a namespace's functions, and again of its jobs. The store's
/// leader evaluates each kind in one pass that is not interrupted.
pub const NAMESPACE_SCHEDULES_MAX: usize = 2000;

/// The namespaces in which an orchestrator knows all objects of some kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Listing {
    /// No namespace, as after a start.
    #[default]
    Nothing,
    /// All namespaces but these.
    AllExcept(BTreeMap<Arc<str>, ListState>),
}

/// The reason why some objects of a namespace are unknown.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListState {
    /// The list of a custom kind has failed, or the namespace has only just opted in. No request
    /// waits for the rest.
    Partial,
    /// The namespace exceeds its budget. No group in it sleeps, and it has no functions unless the
    /// cause is [`Excess::ObjectSize`].
    NotEvaluable(Excess),
}

/// The part of its budget that a namespace exceeds. The message includes the remedy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Excess {
    /// The memory for all its objects.
    #[error(
        "its objects exceed its share of the gateway's memory; delete large or unused objects, or \
         raise the gateway's memory limit"
    )]
    Memory,
    /// The size of this object, which has `SlimFaas/…` annotations and so may be a function or a job.
    #[error("{0} is too large to read; shrink it, for example with envFrom")]
    ObjectSize(Arc<str>),
    /// The work of matching selectors against workloads.
    #[error(
        "matching its NetworkPolicies and Services against its workloads takes too much work; \
         simplify the policies, or split the namespace"
    )]
    Selectors,
    /// The work of one scaling decision.
    #[error(
        "its groups or its chains of SlimFaas/DependsOn are too large; use smaller groups and \
         fewer dependencies, or split the namespace"
    )]
    Dependencies,
    /// The work of evaluating cron schedules; see [`NAMESPACE_SCHEDULES_MAX`].
    #[error(
        "it has too many entries in SlimFaas/ScheduledCalls or SlimFaas/Schedules; remove \
         schedules, or split the namespace"
    )]
    Schedules,
    /// The time for applying its changes.
    #[error("its objects change too often; stop the client that keeps rewriting them")]
    Churn,
}

impl Listing {
    /// All objects are known.
    pub const COMPLETE: Self = Self::AllExcept(BTreeMap::new());

    /// Returns whether an object of this namespace that is not known does not exist.
    pub fn covers(&self, namespace: &str) -> bool {
        match self {
            Self::Nothing => false,
            Self::AllExcept(unlisted) => !unlisted.contains_key(namespace),
        }
    }

    /// Returns why a namespace is left out, while others are listed.
    pub fn state(&self, namespace: &str) -> Option<ListState> {
        match self {
            Self::Nothing => None,
            Self::AllExcept(unlisted) => unlisted.get(namespace).cloned(),
        }
    }

    /// Returns the reason if a namespace is not evaluable.
    pub fn excess(&self, namespace: &str) -> Option<Excess> {
        match self.state(namespace)? {
            ListState::NotEvaluable(excess) => Some(excess),
            ListState::Partial => None,
        }
    }

    /// Returns whether a namespace is covered or not evaluable, so that no list will add functions.
    pub fn is_settled(&self, namespace: &str) -> bool {
        self.covers(namespace) || self.excess(namespace).is_some()
    }

    /// Returns the namespaces that are left out, while others are listed.
    pub fn unlisted(&self) -> impl Iterator<Item = &Arc<str>> {
        let unlisted = match self {
            Self::Nothing => None,
            Self::AllExcept(unlisted) => Some(unlisted),
        };
        unlisted.into_iter().flat_map(BTreeMap::keys)
    }

    /// Returns the listing that covers what both cover.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let (Self::AllExcept(own), Self::AllExcept(others)) = (self, other) else {
            return Self::Nothing;
        };

        let mut unlisted = own.clone();
        for (namespace, state) in others {
            if unlisted.get(namespace).is_none_or(|own| own < state) {
                unlisted.insert(Arc::clone(namespace), state.clone());
            }
        }
        Self::AllExcept(unlisted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without(namespace: &str, state: ListState) -> Listing {
        Listing::AllExcept([(namespace.into(), state)].into())
    }

    #[test]
    fn an_intersection_lacks_the_namespaces_of_both() {
        let partial = without("pr-1", ListState::Partial);
        let both = partial.intersection(&without("pr-2", ListState::NotEvaluable(Excess::Churn)));

        assert!(!both.covers("pr-1"));
        assert!(!both.covers("pr-2"));
        assert!(both.covers("pr-3"));
        assert_eq!(partial.intersection(&Listing::Nothing), Listing::Nothing);
    }
}
