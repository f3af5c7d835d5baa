//! Tracks which watches have completed their first list. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use slimfaas_registry::listing::{ListState, Listing};

/// The watches whose first list is not complete, by their kinds.
pub(crate) struct FirstLists<K> {
    awaited: Vec<K>,
    /// The lists that are no longer awaited, although they have never succeeded.
    skipped: Vec<K>,
}

impl<K: Copy + PartialEq> FirstLists<K> {
    /// Awaits a list of each kind.
    pub(crate) fn new(kinds: Vec<K>) -> Self {
        Self {
            awaited: kinds,
            skipped: Vec::new(),
        }
    }

    /// Records that all objects of a kind are known, and returns whether that is new.
    pub(crate) fn complete(&mut self, kind: K) -> bool {
        remove(&mut self.awaited, kind) || remove(&mut self.skipped, kind)
    }

    /// Lets functions be served without a list that has failed. Returns whether that was awaited.
    pub(crate) fn skip(&mut self, kind: K) -> bool {
        let was_awaited = remove(&mut self.awaited, kind);
        if was_awaited {
            self.skipped.push(kind);
        }
        was_awaited
    }

    pub(crate) fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns the namespaces in which an unknown object does not exist. While a list is skipped,
    /// that is none of the `selected` ones.
    pub(crate) fn listing(&self, selected: &BTreeSet<Arc<str>>) -> Listing {
        if self.is_waiting() {
            return Listing::Nothing;
        }
        if self.skipped.is_empty() {
            return Listing::COMPLETE;
        }

        let partial = selected
            .iter()
            .map(|name| (Arc::clone(name), ListState::Partial));
        Listing::AllExcept(partial.collect())
    }
}

/// Removes a kind, and returns whether it was there.
fn remove<K: Copy + PartialEq>(kinds: &mut Vec<K>, kind: K) -> bool {
    let count = kinds.len();
    kinds.retain(|other| *other != kind);
    kinds.len() < count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_for_every_kind() {
        let selected = ["pr".into()].into();
        let mut lists = FirstLists::new(vec!["pods", "jobs"]);

        assert!(lists.complete("pods"));
        assert!(!lists.complete("pods"));
        assert_eq!(lists.listing(&selected), Listing::Nothing);

        assert!(lists.complete("jobs"));
        assert_eq!(lists.listing(&selected), Listing::COMPLETE);
    }

    #[test]
    fn a_skipped_list_delays_nothing_and_does_not_count_as_empty() {
        let selected = ["pr".into()].into();
        let mut lists = FirstLists::new(vec!["rollouts"]);

        assert!(lists.skip("rollouts"));
        assert!(!lists.is_waiting());
        assert!(!lists.listing(&selected).covers("pr"));
        assert!(lists.listing(&selected).covers("other"));

        // A failure after the first list leaves its objects in place.
        assert!(lists.complete("rollouts"));
        assert!(!lists.skip("rollouts"));
        assert_eq!(lists.listing(&selected), Listing::COMPLETE);
    }
}
