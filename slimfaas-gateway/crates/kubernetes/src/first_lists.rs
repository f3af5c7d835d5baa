//! Tracks in which of the watched namespaces the first lists are complete. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kube_objects::namespaces::WatchScope;
use slimfaas_platform::clock::Instant;
use slimfaas_registry::listing::{ListState, Listing};

/// Time without a completed list, after which a start no longer waits for further namespaces.
const LIST_STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The watches whose first list is not complete. `K` tells the watches of one scope apart.
pub(crate) struct FirstLists<K> {
    incomplete: BTreeMap<WatchScope, Vec<(K, ListState)>>,
    /// The lists that are no longer awaited, although they have never succeeded.
    skipped: Vec<(WatchScope, K)>,
    last_progress: Instant,
}

impl<K: Copy + PartialEq> FirstLists<K> {
    /// Awaits a list of each kind in each scope.
    pub(crate) fn new(scopes: &[WatchScope], kinds: &[K], now: Instant) -> Self {
        let lists: Vec<_> = kinds
            .iter()
            .map(|kind| (*kind, ListState::Pending))
            .collect();
        let incomplete = scopes
            .iter()
            .map(|scope| (scope.clone(), lists.clone()))
            .collect();

        Self {
            incomplete,
            skipped: Vec::new(),
            last_progress: now,
        }
    }

    /// Records that all objects of a list are known, and returns whether that is new.
    pub(crate) fn complete(&mut self, scope: &WatchScope, kind: K, now: Instant) -> bool {
        let skipped_before = self.skipped.len();
        self.skipped
            .retain(|(other_scope, other_kind)| other_scope != scope || *other_kind != kind);

        self.stop_awaiting(scope, kind, now) || self.skipped.len() < skipped_before
    }

    /// Lets a scope be served without a list that has failed. Returns whether that was awaited.
    pub(crate) fn skip(&mut self, scope: &WatchScope, kind: K, now: Instant) -> bool {
        let was_awaited = self.stop_awaiting(scope, kind, now);
        if was_awaited {
            self.skipped.push((scope.clone(), kind));
        }
        was_awaited
    }

    fn stop_awaiting(&mut self, scope: &WatchScope, kind: K, now: Instant) -> bool {
        let Some(lists) = self.incomplete.get_mut(scope) else {
            return false;
        };
        let Some(position) = lists.iter().position(|(awaited, _)| *awaited == kind) else {
            return false;
        };

        lists.swap_remove(position);
        self.last_progress = now;
        if lists.is_empty() {
            self.incomplete.remove(scope);
        }
        true
    }

    /// Records that RBAC has denied a list, and returns whether that was pending.
    pub(crate) fn deny(&mut self, scope: &WatchScope, kind: K) -> bool {
        let mut lists = self.incomplete.get_mut(scope).into_iter().flatten();
        let Some(list) = lists.find(|list| **list == (kind, ListState::Pending)) else {
            return false;
        };

        *list = (kind, ListState::Denied);
        true
    }

    /// Returns whether all lists that contain objects of `namespace` are complete.
    pub(crate) fn covers(&self, namespace: &Arc<str>) -> bool {
        let own_scope = WatchScope::Namespace(Arc::clone(namespace));
        !self.incomplete.contains_key(&WatchScope::Cluster)
            && !self.incomplete.contains_key(&own_scope)
    }

    /// Returns the namespaces in which an unknown object does not exist. Unlike [`Self::listing`],
    /// that leaves out those of the `selected` ones that are served without a skipped list.
    pub(crate) fn strict_listing(&self, selected: &BTreeSet<Arc<str>>) -> Listing {
        let mut partial = BTreeSet::new();
        for (scope, _) in &self.skipped {
            match scope {
                WatchScope::Cluster => partial.extend(selected),
                WatchScope::Namespace(name) => partial.extend([name]),
            }
        }

        let states = partial
            .into_iter()
            .map(|name| (Arc::clone(name), ListState::Partial));
        self.listing()
            .intersection(&Listing::AllExcept(states.collect()))
    }

    /// Returns the namespaces in which no list is awaited.
    pub(crate) fn listing(&self) -> Listing {
        let mut unlisted = BTreeMap::new();
        for (scope, lists) in &self.incomplete {
            let WatchScope::Namespace(namespace) = scope else {
                return Listing::Nothing;
            };

            let worst = lists.iter().map(|(_, state)| *state).max();
            unlisted.extend(worst.map(|state| (Arc::clone(namespace), state)));
        }
        Listing::AllExcept(unlisted)
    }

    /// Returns the time from which a gateway in `own_namespace` may start. That namespace is
    /// required, since it has the peers. The others are awaited while their lists make progress.
    pub(crate) fn start_time(&self, own_namespace: &Arc<str>) -> Option<Instant> {
        if !self.covers(own_namespace) {
            None
        } else if self.incomplete.is_empty() {
            Some(self.last_progress)
        } else {
            Some(self.last_progress + LIST_STALL_TIMEOUT)
        }
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    fn scope(namespace: &str) -> WatchScope {
        WatchScope::Namespace(namespace.into())
    }

    #[test]
    fn a_start_waits_for_its_own_namespace_and_for_a_while_for_others() {
        let own = "own".into();
        let began = clock::now();
        let later = began + Duration::from_secs(100);
        let mut lists = FirstLists::new(&[scope("own"), scope("pr")], &["pods", "jobs"], began);

        lists.complete(&scope("own"), "pods", began);
        assert_eq!(lists.start_time(&own), None);

        lists.complete(&scope("own"), "jobs", began);
        assert_eq!(lists.start_time(&own), Some(began + LIST_STALL_TIMEOUT));

        // A repeated list is no progress.
        lists.complete(&scope("own"), "jobs", later);
        assert_eq!(lists.start_time(&own), Some(began + LIST_STALL_TIMEOUT));

        lists.complete(&scope("pr"), "pods", later);
        assert_eq!(lists.start_time(&own), Some(later + LIST_STALL_TIMEOUT));

        lists.complete(&scope("pr"), "jobs", later);
        assert_eq!(lists.start_time(&own), Some(later));
        assert_eq!(lists.listing(), Listing::COMPLETE);
    }

    #[test]
    fn a_denied_namespace_is_listed_once_it_is_allowed() {
        let now = clock::now();
        let mut lists = FirstLists::new(&[scope("pr")], &["pods", "jobs"], now);

        lists.deny(&scope("pr"), "pods");
        let denied = [("pr".into(), ListState::Denied)];
        assert_eq!(lists.listing(), Listing::AllExcept(denied.into()));

        lists.complete(&scope("pr"), "pods", now);
        assert!(lists.listing().is_in_progress());

        lists.complete(&scope("pr"), "jobs", now);
        assert!(lists.covers(&"pr".into()));
    }

    #[test]
    fn a_list_of_the_cluster_is_needed_for_every_namespace() {
        let now = clock::now();
        let mut lists = FirstLists::new(&[WatchScope::Cluster], &["pods"], now);
        assert_eq!(lists.listing(), Listing::Nothing);
        assert_eq!(lists.start_time(&"own".into()), None);

        lists.complete(&WatchScope::Cluster, "pods", now);
        assert!(lists.listing().covers("any"));
    }

    #[test]
    fn a_skipped_list_delays_nothing_and_does_not_count_as_empty() {
        let now = clock::now();
        let selected = ["pr".into()].into();

        for scope in [scope("pr"), WatchScope::Cluster] {
            let mut lists = FirstLists::new(std::slice::from_ref(&scope), &["rollouts"], now);
            assert!(lists.skip(&scope, "rollouts", now));
            assert_eq!(lists.start_time(&"pr".into()), Some(now));

            let listing = lists.strict_listing(&selected);
            assert!(!listing.covers("pr"));
            assert!(listing.covers("other"));
            assert!(!listing.is_in_progress());

            // A failure after the first list leaves its objects in place.
            assert!(lists.complete(&scope, "rollouts", now));
            assert!(!lists.skip(&scope, "rollouts", now));
            assert_eq!(lists.strict_listing(&selected), Listing::COMPLETE);
        }
    }
}
