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

/// The answer to a [`ReviewRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReviewResult {
    Allowed,
    Denied,
    /// The API server did not answer.
    Failed,
}

/// The namespaces whose authority the agent must know.
#[derive(Default)]
pub(crate) struct NeededNamespaces {
    /// Namespaces with function pods or gateway slices.
    pub(crate) all: BTreeSet<Arc<str>>,
    /// Those of them with a function pod on this node.
    pub(crate) local: BTreeSet<Arc<str>>,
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

impl CachedReview {
    fn due_at(due: Instant) -> Self {
        Self {
            state: ReviewState::Unknown,
            due,
            delay: DELAY_MIN,
        }
    }

    /// Applies a result and schedules the next review. Returns whether the state has changed.
    fn record(&mut self, result: ReviewResult, now: Instant) -> bool {
        let before = self.state;
        self.state = match (result, before) {
            (ReviewResult::Failed, _) => before,
            (ReviewResult::Allowed, _) => ReviewState::Allowed,
            (ReviewResult::Denied, ReviewState::Allowed) => ReviewState::Revoked(now),
            (ReviewResult::Denied, ReviewState::Revoked(at)) if now < at + GRACE => before,
            (ReviewResult::Denied, _) => ReviewState::Denied,
        };

        let has_changed = self.state != before;
        self.delay = if has_changed {
            DELAY_MIN
        } else {
            DELAY_MAX.min(self.delay * 2)
        };
        self.due = now + self.delay;
        has_changed
    }

    fn keeps_guards(&self) -> bool {
        matches!(self.state, ReviewState::Allowed | ReviewState::Revoked(_))
    }
}

/// A review in the schedule. The order of the fields is that of their priority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledReview<'a> {
    at: Instant,
    /// No pod of this node is waiting for it.
    can_wait: bool,
    due: Instant,
    /// The installation is in another namespace, so it is less likely to be allowed.
    is_foreign: bool,
    namespace: &'a Arc<str>,
    installation: &'a Installation,
}

#[derive(Default)]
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
        let mut reviews = self.reviews.values();
        if reviews.all(|review| review.state != ReviewState::Unknown) {
            self.is_settled = true;
        }
    }

    /// Keeps exactly one review for each of `installations`.
    fn sync(&mut self, installations: &BTreeMap<Installation, Arc<str>>, now: Instant) {
        self.reviews
            .retain(|installation, _| installations.contains_key(installation));
        for installation in installations.keys() {
            self.reviews
                .entry(installation.clone())
                .or_insert_with(|| CachedReview::due_at(now));
        }

        // Without installations, no review would ever end the inherited guards.
        if installations.is_empty() {
            self.inherited_at = None;
        }
        self.settle();
    }

    /// Returns whether `result` ends the grace period for the guards of an earlier agent.
    fn ends_inheritance(&self, result: ReviewResult, now: Instant) -> bool {
        self.inherited_at.is_some_and(|since| match result {
            ReviewResult::Allowed => true,
            ReviewResult::Denied => now >= since + GRACE,
            ReviewResult::Failed => false,
        })
    }

    fn allows(&self, installation: &Installation) -> bool {
        self.reviews
            .get(installation)
            .is_some_and(|review| review.state == ReviewState::Allowed)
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
        self.installations.retain(|_, stored| **stored != *uid);
    }

    pub(crate) fn installations(&self) -> &BTreeMap<Installation, Arc<str>> {
        &self.installations
    }

    /// Updates the set of namespaces in which the installations are reviewed. `is_guarded` tells
    /// whether the kernel already guards a pod of a namespace.
    pub(crate) fn track(
        &mut self,
        needed: &NeededNamespaces,
        is_guarded: impl Fn(&str) -> bool,
        now: Instant,
    ) {
        self.add_namespaces(needed, is_guarded, now);

        for (name, namespace) in &mut self.namespaces {
            namespace.is_local = needed.local.contains(name);
            if needed.all.contains(name) {
                namespace.idle_since = None;
            } else {
                namespace.idle_since.get_or_insert(now);
            }
            namespace.sync(&self.installations, now);
        }

        // Unneeded reviews are kept for a while, in case the pods come back.
        self.namespaces
            .retain(|_, namespace| namespace.idle_since.is_none_or(|since| now < since + GRACE));
    }

    /// Starts tracking the needed namespaces. Those with pods on this node are always added; the
    /// others are only prefetched, while the cache has room.
    fn add_namespaces(
        &mut self,
        needed: &NeededNamespaces,
        is_guarded: impl Fn(&str) -> bool,
        now: Instant,
    ) {
        for name in &needed.all {
            let cached_reviews = self.namespaces.len() * self.installations.len();
            let may_add = cached_reviews < PREFETCH_MAX || needed.local.contains(name);
            if may_add && !self.namespaces.contains_key(name) {
                let namespace = NamespaceReviews {
                    // Guards that an earlier agent left stay until the reviews have decided.
                    inherited_at: is_guarded(name).then_some(now),
                    ..NamespaceReviews::default()
                };
                self.namespaces.insert(Arc::clone(name), namespace);
            }
        }
    }

    /// Returns the next review and its time. Reviews that a pod of this node is waiting for come
    /// first.
    pub(crate) fn next_review(&self, now: Instant) -> Option<(Instant, ReviewRequest)> {
        let next = self.schedule(now).min()?;
        let request = ReviewRequest {
            installation: next.installation.clone(),
            namespace: Arc::clone(next.namespace),
        };
        Some((next.at, request))
    }

    fn schedule(&self, now: Instant) -> impl Iterator<Item = ScheduledReview<'_>> {
        let after_pause = self.paused_until.map_or(now, |until| until.max(now));

        self.namespaces.iter().flat_map(move |(name, namespace)| {
            namespace.reviews.iter().map(move |(installation, review)| {
                let is_urgent = review.state == ReviewState::Unknown && namespace.is_urgent();
                let earliest = if is_urgent { now } else { after_pause };
                ScheduledReview {
                    at: review.due.max(earliest),
                    can_wait: !is_urgent,
                    due: review.due,
                    is_foreign: installation.namespace != *name,
                    namespace: name,
                    installation,
                }
            })
        })
    }

    /// Records the result of a review. Returns whether authority or guards may have changed.
    pub(crate) fn record(
        &mut self,
        request: &ReviewRequest,
        result: ReviewResult,
        now: Instant,
    ) -> bool {
        self.paused_until = Some(now + PACE);
        let Some(namespace) = self.namespaces.get_mut(&request.namespace) else {
            return false;
        };
        let Some(review) = namespace.reviews.get_mut(&request.installation) else {
            return false;
        };

        let has_changed = review.record(result, now);
        namespace.settle();

        if namespace.ends_inheritance(result, now) {
            namespace.inherited_at = None;
            return true;
        }
        has_changed
    }

    /// Returns whether all namespaces with function pods on this node have been reviewed.
    pub(crate) fn is_settled(&self) -> bool {
        !self.namespaces.values().any(NamespaceReviews::is_urgent)
    }

    /// Returns whether the pods of a namespace get the guards that they ask for.
    pub(crate) fn enforces_guards_in(&self, name: &str) -> bool {
        if self.installed_in(name).next().is_some() {
            return true;
        }

        match self.namespaces.get(name) {
            Some(namespace) if namespace.is_settled => {
                namespace.inherited_at.is_some()
                    || namespace.reviews.values().any(CachedReview::keeps_guards)
            }
            // Fails closed until the namespace has been reviewed.
            _ => true,
        }
    }

    /// Returns the installations with authority over a namespace.
    pub(crate) fn authorized_installations(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = &Installation> {
        self.namespaces
            .get(namespace)
            .into_iter()
            .flat_map(|namespace| &namespace.reviews)
            .filter(|(_, review)| review.state == ReviewState::Allowed)
            .map(|(installation, _)| installation)
    }

    /// Returns the tracked namespaces over which an installation has authority.
    pub(crate) fn of(&self, installation: &Installation) -> BTreeSet<Arc<str>> {
        self.namespaces
            .iter()
            .filter(|(_, namespace)| namespace.allows(installation))
            .map(|(name, _)| Arc::clone(name))
            .collect()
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

    use super::ReviewResult::{Allowed, Denied, Failed};
    use super::*;

    /// The treatment of the pods in the namespace `shop`.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Access {
        Open,
        Guarded,
        /// Guarded, with an installation that has authority.
        Served,
    }

    fn shop() -> NeededNamespaces {
        NeededNamespaces {
            all: ["shop".into()].into(),
            local: ["shop".into()].into(),
        }
    }

    /// Adds an installation in `home`, whose UID is `home` too, and returns its review for the
    /// namespace `shop`.
    fn install(
        cache: &mut AuthorityCache,
        home: &str,
        inherited: Access,
        now: Instant,
    ) -> ReviewRequest {
        let installation = Installation {
            namespace: home.into(),
            name: "slimfaas".into(),
        };
        cache.put(home.into(), installation.clone());
        cache.track(&shop(), |_| inherited != Access::Open, now);

        ReviewRequest {
            installation,
            namespace: "shop".into(),
        }
    }

    /// Asserts the access after `results`, which are two thirds of the grace period apart.
    #[track_caller]
    fn check(home: &str, inherited: Access, results: &[ReviewResult], expected: Access) {
        let mut cache = AuthorityCache::default();
        let mut now = clock::now();
        let request = install(&mut cache, home, inherited, now);

        for result in results {
            now += GRACE * 2 / 3;
            cache.record(&request, *result, now);
        }
        let is_served = cache.authorized_installations("shop").next().is_some();
        assert_eq!(cache.enforces_guards_in("shop"), expected != Access::Open);
        assert_eq!(is_served, expected == Access::Served);

        cache.remove(home);
        cache.track(&shop(), |_| true, now);
        assert!(
            !cache.enforces_guards_in("shop"),
            "guards outlast the installation"
        );
    }

    #[test]
    fn errors_and_brief_revocations_open_nothing() {
        use Access::{Guarded, Open, Served};

        check("faas", Open, &[Failed, Failed], Guarded);
        check("faas", Open, &[Denied], Open);
        check("faas", Open, &[Denied, Allowed, Failed, Failed], Served);
        check("faas", Open, &[Allowed, Denied, Denied], Guarded);
        check("faas", Open, &[Allowed, Denied, Denied, Denied], Open);
        check("faas", Guarded, &[Denied, Failed], Guarded);
        check("faas", Guarded, &[Denied, Denied], Open);
        check("shop", Open, &[Denied, Denied, Denied], Guarded);
    }

    #[test]
    fn new_installations_are_paced_limited_and_close_nothing() {
        let mut cache = AuthorityCache::default();
        let now = clock::now();
        let first = install(&mut cache, "faas", Access::Open, now);
        assert_eq!(cache.next_review(now), Some((now, first.clone())));
        cache.record(&first, Denied, now);

        let hostile = install(&mut cache, "evil", Access::Open, now);
        assert!(!cache.enforces_guards_in("shop"));
        assert_eq!(cache.next_review(now), Some((now + PACE, hostile)));

        for number in 0..100 {
            let installation = Installation {
                namespace: "evil".into(),
                name: number.to_string().into(),
            };
            cache.put(Arc::clone(&installation.name), installation);
        }
        assert_eq!(cache.installations().len(), 1 + INSTALLATIONS_PER_NAMESPACE);
    }
}
