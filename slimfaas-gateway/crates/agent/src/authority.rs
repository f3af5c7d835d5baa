//! Tracks which installation has authority over which namespace, and schedules the
//! SubjectAccessReviews that decide it. Pure.
//!
//! Authority is granted only by a positive review. Guards are withdrawn more slowly than authority,
//! so that an error or a briefly missing RoleBinding opens no pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kubernetes::node::objects::Installation;
use slimfaas_platform::clock::Instant;

/// Maximum installations per namespace: any tenant can label ServiceAccounts, and each one causes
/// reviews.
const INSTALLATIONS_PER_NAMESPACE: usize = 4;
/// Number of cached reviews from which only namespaces with functions on this node are added.
const PREFETCH_MAX: usize = 1024;
/// First delay between two reviews of one pair, since a RoleBinding may be created just after its
/// ServiceAccount.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);
/// Pause before a review that no pod is waiting for; limits the load on the API server.
const PACE: Duration = Duration::from_millis(100);
/// Time for which guards outlast a revocation, and reviews outlast the last function pod of a
/// namespace.
const GRACE: Duration = Duration::from_secs(600);

/// The question of one SubjectAccessReview.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReviewRequest {
    pub(crate) installation: Installation,
    pub(crate) namespace: Arc<str>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReviewState {
    Unknown,
    Allowed,
    /// Allowed until this time, and still within the grace period.
    Revoked(Instant),
    Denied,
}

struct CachedReview {
    state: ReviewState,
    due: Instant,
    delay: Duration,
}

struct NamespaceReviews {
    reviews: BTreeMap<Installation, CachedReview>,
    /// Time since which the namespace has had no function pod.
    idle_since: Option<Instant>,
    /// A function pod of the namespace is on this node.
    is_local: bool,
    /// All installations were reviewed once. Later ones do not reset this, or any tenant could
    /// close the namespace.
    is_settled: bool,
    /// Start of the grace period for the guards of an earlier agent, until an installation is
    /// allowed.
    inherited_at: Option<Instant>,
}

impl NamespaceReviews {
    fn is_urgent(&self) -> bool {
        self.is_local && !self.is_settled
    }

    fn settle(&mut self) {
        self.is_settled |= self
            .reviews
            .values()
            .all(|review| review.state != ReviewState::Unknown);
    }
}

/// The installations of the cluster, and their cached reviews.
#[derive(Default)]
pub(crate) struct AuthorityCache {
    /// Each installation with the UID of its ServiceAccount.
    installations: BTreeMap<Installation, Arc<str>>,
    namespaces: BTreeMap<Arc<str>, NamespaceReviews>,
    paused_until: Option<Instant>,
}

impl AuthorityCache {
    /// Adds an installation, unless its namespace has too many.
    pub(crate) fn put(&mut self, uid: Arc<str>, installation: Installation) {
        let others = self
            .installed_in(&installation.namespace)
            .filter(|other| **other != installation)
            .count();
        if others < INSTALLATIONS_PER_NAMESPACE {
            self.installations.insert(installation, uid);
        }
    }

    pub(crate) fn remove(&mut self, uid: &str) {
        self.installations.retain(|_, known| **known != *uid);
    }

    pub(crate) fn installations(&self) -> &BTreeMap<Installation, Arc<str>> {
        &self.installations
    }

    /// Schedules reviews of the current installations. `needed` has the namespaces with function
    /// pods, and whether one is on this node. `is_guarded` tells whether the kernel already guards
    /// a pod of a namespace.
    pub(crate) fn track(
        &mut self,
        needed: &BTreeMap<Arc<str>, bool>,
        is_guarded: impl Fn(&str) -> bool,
        now: Instant,
    ) {
        for (name, is_local) in needed {
            if *is_local || self.namespaces.len() * self.installations.len() < PREFETCH_MAX {
                self.namespaces
                    .entry(Arc::clone(name))
                    .or_insert_with(|| NamespaceReviews {
                        reviews: BTreeMap::new(),
                        idle_since: None,
                        is_local: *is_local,
                        is_settled: false,
                        inherited_at: is_guarded(name).then_some(now),
                    });
            }
        }
        for (name, namespace) in &mut self.namespaces {
            namespace.is_local = needed.get(name) == Some(&true);
            namespace.idle_since =
                (!needed.contains_key(name)).then_some(namespace.idle_since.unwrap_or(now));
            namespace
                .reviews
                .retain(|installation, _| self.installations.contains_key(installation));
            for installation in self.installations.keys() {
                let review = CachedReview {
                    state: ReviewState::Unknown,
                    due: now,
                    delay: DELAY_MIN,
                };
                namespace
                    .reviews
                    .entry(installation.clone())
                    .or_insert(review);
            }
            namespace
                .inherited_at
                .take_if(|_| self.installations.is_empty());
            namespace.settle();
        }
        self.namespaces
            .retain(|_, namespace| namespace.idle_since.is_none_or(|since| now < since + GRACE));
    }

    /// Returns the next review and its time. Reviews that a pod of this node is waiting for come
    /// first.
    pub(crate) fn next_review(&self, now: Instant) -> Option<(Instant, ReviewRequest)> {
        let paced = self.paused_until.map_or(now, |until| until.max(now));
        let all = self.namespaces.iter().flat_map(|(name, namespace)| {
            namespace.reviews.iter().map(move |(installation, review)| {
                let is_foreign = installation.namespace != *name;
                let is_urgent = review.state == ReviewState::Unknown && namespace.is_urgent();
                let at = review.due.max(if is_urgent { now } else { paced });
                (at, !is_urgent, review.due, is_foreign, name, installation)
            })
        });
        let (at, .., namespace, installation) = all.min()?;
        Some((
            at,
            ReviewRequest {
                installation: installation.clone(),
                namespace: Arc::clone(namespace),
            },
        ))
    }

    /// Records the result of a review, or `None` if it failed. Returns whether authority or guards
    /// may have changed.
    pub(crate) fn record(
        &mut self,
        request: &ReviewRequest,
        is_allowed: Option<bool>,
        now: Instant,
    ) -> bool {
        self.paused_until = Some(now + PACE);
        let Some(namespace) = self.namespaces.get_mut(&request.namespace) else {
            return false;
        };
        let Some(review) = namespace.reviews.get_mut(&request.installation) else {
            return false;
        };
        let before = review.state;
        review.state = match (is_allowed, before) {
            (None, _) => before,
            (Some(true), _) => ReviewState::Allowed,
            (Some(false), ReviewState::Allowed) => ReviewState::Revoked(now),
            (Some(false), ReviewState::Revoked(at)) if now < at + GRACE => before,
            (Some(false), _) => ReviewState::Denied,
        };
        let has_changed = review.state != before;
        review.delay = if has_changed {
            DELAY_MIN
        } else {
            DELAY_MAX.min(review.delay * 2)
        };
        review.due = now + review.delay;
        namespace.settle();
        let ended = namespace
            .inherited_at
            .take_if(|at| is_allowed.is_some_and(|allowed| allowed || now >= *at + GRACE));
        has_changed || ended.is_some()
    }

    /// Returns whether all namespaces with function pods on this node have been reviewed.
    pub(crate) fn is_settled(&self) -> bool {
        !self.namespaces.values().any(NamespaceReviews::is_urgent)
    }

    /// Returns whether the pods of a namespace get the guards that they ask for.
    pub(crate) fn guards(&self, name: &str) -> bool {
        let holds = |review: &CachedReview| {
            matches!(review.state, ReviewState::Allowed | ReviewState::Revoked(_))
        };
        self.installed_in(name).next().is_some()
            || self.namespaces.get(name).is_none_or(|namespace| {
                !namespace.is_settled
                    || namespace.inherited_at.is_some()
                    || namespace.reviews.values().any(holds)
            })
    }

    /// Returns the installations with authority over a namespace.
    pub(crate) fn over(&self, namespace: &str) -> impl Iterator<Item = &Installation> {
        let reviews = self
            .namespaces
            .get(namespace)
            .into_iter()
            .flat_map(|namespace| &namespace.reviews);
        reviews
            .filter(|(_, review)| review.state == ReviewState::Allowed)
            .map(|(installation, _)| installation)
    }

    /// Returns the tracked namespaces over which an installation has authority.
    pub(crate) fn of(&self, installation: &Installation) -> BTreeSet<Arc<str>> {
        let allowed = self.namespaces.iter().filter(|(_, namespace)| {
            namespace
                .reviews
                .get(installation)
                .is_some_and(|review| review.state == ReviewState::Allowed)
        });
        allowed.map(|(name, _)| Arc::clone(name)).collect()
    }

    fn installed_in(&self, namespace: &str) -> impl Iterator<Item = &Installation> {
        self.installations
            .keys()
            .filter(move |installation| *installation.namespace == *namespace)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    /// Adds an installation in `home`, whose UID is `home` too, and returns its review for the
    /// namespace `shop`.
    fn install(
        cache: &mut AuthorityCache,
        home: &str,
        is_inherited: bool,
        now: Instant,
    ) -> ReviewRequest {
        let installation = Installation {
            namespace: home.into(),
            name: "slimfaas".into(),
        };
        cache.put(home.into(), installation.clone());
        cache.track(&[("shop".into(), true)].into(), |_| is_inherited, now);
        ReviewRequest {
            installation,
            namespace: "shop".into(),
        }
    }

    #[test]
    fn errors_and_brief_revocations_open_nothing() {
        // Results are two thirds of the grace period apart. `expected` is (guarded, authorized).
        let check =
            |home: &str, is_inherited: bool, results: &[Option<bool>], expected: (bool, bool)| {
                let (mut cache, mut now) = (AuthorityCache::default(), clock::now());
                let request = install(&mut cache, home, is_inherited, now);
                for result in results {
                    now += GRACE * 2 / 3;
                    cache.record(&request, *result, now);
                }
                let found = (cache.guards("shop"), cache.over("shop").next().is_some());
                assert_eq!(found, expected, "{home} {is_inherited} {results:?}");
                cache.remove(home);
                cache.track(&[("shop".into(), true)].into(), |_| true, now);
                assert!(!cache.guards("shop"), "guards outlast the installation");
            };
        let (yes, no) = (Some(true), Some(false));
        check("faas", false, &[None, None], (true, false));
        check("faas", false, &[no], (false, false));
        check("faas", false, &[no, yes, None, None], (true, true));
        check("faas", false, &[yes, no, no], (true, false));
        check("faas", false, &[yes, no, no, no], (false, false));
        check("faas", true, &[no, None], (true, false));
        check("faas", true, &[no, no], (false, false));
        check("shop", false, &[no, no, no], (true, false));
    }

    #[test]
    fn new_installations_are_paced_limited_and_close_nothing() {
        let (mut cache, now) = (AuthorityCache::default(), clock::now());
        let first = install(&mut cache, "faas", false, now);
        assert_eq!(cache.next_review(now), Some((now, first.clone())));
        cache.record(&first, Some(false), now);
        let hostile = install(&mut cache, "evil", false, now);
        assert!(!cache.guards("shop"));
        assert_eq!(cache.next_review(now), Some((now + PACE, hostile)));
        for name in (0..100).map(|number| Arc::<str>::from(number.to_string())) {
            cache.put(
                Arc::clone(&name),
                Installation {
                    namespace: "evil".into(),
                    name,
                },
            );
        }
        assert_eq!(cache.installations().len(), 1 + INSTALLATIONS_PER_NAMESPACE);
    }
}
