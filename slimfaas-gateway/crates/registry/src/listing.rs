//! Tells an object that does not exist from one that is not listed yet. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The namespaces in which an orchestrator knows all objects of some kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Listing {
    /// No namespace, as after a start.
    #[default]
    Nothing,
    /// All namespaces but these.
    AllExcept(BTreeMap<Arc<str>, ListState>),
}

/// The state of a first list that is not complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ListState {
    /// The namespace is served, but the list of a custom kind has failed. It is retried, although
    /// nothing waits for it.
    Partial,
    /// The list is in progress, or is retried after a failure.
    Pending,
    /// RBAC has denied the list, as it does in a deleted namespace. It is retried too.
    Denied,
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

    /// Returns whether further objects are expected soon, in any namespace. A denied namespace does
    /// not count, so that a deleted one has no lasting effect on others.
    pub fn is_in_progress(&self) -> bool {
        match self {
            Self::Nothing => true,
            Self::AllExcept(unlisted) => {
                unlisted.values().any(|state| *state == ListState::Pending)
            }
        }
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
            let merged = unlisted.entry(Arc::clone(namespace)).or_insert(*state);
            *merged = (*merged).max(*state);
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
    fn a_denied_namespace_is_unknown_but_not_awaited() {
        let listing = without("pr-2", ListState::Denied);

        assert!(listing.covers("pr-1"));
        assert!(!listing.covers("pr-2"));
        assert!(!listing.is_in_progress());
        assert!(without("pr-2", ListState::Pending).is_in_progress());
    }

    #[test]
    fn an_intersection_lacks_the_namespaces_of_both() {
        let denied = without("pr-1", ListState::Denied);
        let both = denied.intersection(&without("pr-2", ListState::Pending));

        assert!(!both.covers("pr-1"));
        assert!(!both.covers("pr-2"));
        assert!(both.covers("pr-3"));
        assert_eq!(denied.intersection(&Listing::Nothing), Listing::Nothing);
    }
}
