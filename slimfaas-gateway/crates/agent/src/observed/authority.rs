//! Tracks which installation has authority over which namespace, and schedules the
//! SubjectAccessReviews that decide it. Pure.
//!
//! An installation declares its own namespace, and those with the label that its ServiceAccount
//! names. Authority needs both a declaration and a positive review. Guards are withdrawn more slowly
//! than authority, so that an error, or a briefly missing RoleBinding or label, opens no pod.
//!
//! A result stays valid until the ServiceAccount or RBAC changes. Only an agent that cannot watch
//! RBAC repeats all its reviews.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kube_objects::installation::Installation;
use slimfaas_platform::clock::Instant;

use crate::api_server::objects::{
    InstallationAccount, NamespaceLabels, RbacEvent, RbacScope, ReviewScope,
};
use crate::limits::{AgentLimit, ExceededLimits};

/// Maximum installations per namespace: any tenant can label ServiceAccounts, and each one causes
/// reviews.
const INSTALLATIONS_PER_NAMESPACE: usize = 4;
/// Number of declared namespaces beyond which installations only count in their own
/// namespaces, and in those with functions on this node.
const DECLARATIONS_MAX: usize = 16_384;
/// First delay before a review that was not positive is repeated, since a RoleBinding may be
/// created just after its ServiceAccount.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// Longest such delay. Reviews with a longer one are routine.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(16);
const RETRY_FACTOR: u32 = 4;
/// Age from which a result is reviewed again while RBAC is not watched.
const ROUTINE_DELAY: Duration = Duration::from_secs(300);
/// Time after a change of RBAC from which a result certainly reflects it. A review may have been in
/// flight, and the cache of an API server's authorizer may lag.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(15);
/// Pause between routine reviews, whatever the number of installations.
const ROUTINE_PACE: Duration = Duration::from_secs(20);
/// Pause before any review that no pod is waiting for.
const PACE: Duration = Duration::from_millis(100);
/// Reviews that an installation can have repeated early in a burst, since any tenant can cause
/// that. It regains one in each [`ROUTINE_PACE`], and further ones are routine.
const REPEAT_BURST: u32 = 32;
/// Time for which guards outlast a revocation, and reviews outlast the last function pod of a
/// namespace.
const GRACE: Duration = Duration::from_secs(600);

/// The question of one SubjectAccessReview.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReviewRequest {
    pub(crate) installation: Installation,
    pub(crate) scope: ReviewScope,
}

impl ReviewRequest {
    fn new(installation: &Installation, scope: ReviewScope) -> Self {
        Self {
            installation: installation.clone(),
            scope,
        }
    }

    fn names(&self, namespace: &str) -> bool {
        matches!(&self.scope, ReviewScope::Namespace(name) if **name == *namespace)
    }

    /// Returns whether the review is about more than the installation's own namespace.
    fn is_foreign(&self) -> bool {
        !self.names(&self.installation.namespace)
    }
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
    /// Namespaces with function pods, gateway slices, or local pods that may join a group.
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
    /// The last review was answered, and is followed by no retry and no end of a revocation.
    is_final: bool,
    /// Time from which a result includes the last change of RBAC; `None` once one has.
    confirmation_due: Option<Instant>,
    /// A change that is still to be confirmed has named the namespace or the installation, so it is
    /// more likely a revocation than one that may affect the whole cluster.
    is_named: bool,
}

impl CachedReview {
    fn due_at(due: Instant) -> Self {
        Self {
            state: ReviewState::Unknown,
            due,
            delay: RETRY_DELAY_MIN,
            is_final: false,
            confirmation_due: None,
            is_named: false,
        }
    }

    /// Applies a result and schedules the next review. Returns whether the state has changed, or
    /// has become conclusive.
    fn record(&mut self, result: ReviewResult, now: Instant) -> bool {
        let was_conclusive = self.is_conclusive();
        let before = self.state;
        self.state = match (result, before) {
            (ReviewResult::Failed, _) => before,
            (ReviewResult::Allowed, _) => ReviewState::Allowed,
            (ReviewResult::Denied, ReviewState::Allowed) => ReviewState::Revoked(now),
            (ReviewResult::Denied, ReviewState::Revoked(at)) if now < at + GRACE => before,
            (ReviewResult::Denied, _) => ReviewState::Denied,
        };

        let has_changed = self.state != before;
        self.delay = match self.state {
            ReviewState::Allowed if result == ReviewResult::Allowed => ROUTINE_DELAY,
            ReviewState::Unknown => RETRY_DELAY_MAX.min(self.delay * RETRY_FACTOR),
            _ if has_changed => RETRY_DELAY_MIN,
            _ => ROUTINE_DELAY.min(self.delay * RETRY_FACTOR),
        };
        self.due = now + self.delay;

        let is_answered = result != ReviewResult::Failed;
        let is_revoked = matches!(self.state, ReviewState::Revoked(_));
        self.is_final = is_answered && !is_revoked && self.delay > RETRY_DELAY_MAX;
        if self.confirmation_due.take_if(|due| now >= *due).is_some() {
            self.is_named = false;
        }

        has_changed || (self.is_conclusive() && !was_conclusive && !self.is_allowed())
    }

    /// Repeats the review as soon as its last result is a second old.
    fn expire(&mut self) {
        if self.state != ReviewState::Unknown {
            self.due = self.due - self.delay + RETRY_DELAY_MIN;
            self.delay = RETRY_DELAY_MIN;
            self.is_final = false;
        }
    }

    /// Returns whether only a change of RBAC could change the result.
    fn is_current(&self) -> bool {
        self.is_final && self.confirmation_due.is_none()
    }

    fn next_due(&self) -> Instant {
        self.confirmation_due
            .map_or(self.due, |due| due.min(self.due))
    }

    /// Returns whether the review was allowed, or has had its first retries.
    fn is_conclusive(&self) -> bool {
        self.is_allowed() || self.delay > RETRY_DELAY_MAX
    }

    fn is_allowed(&self) -> bool {
        self.state == ReviewState::Allowed
    }

    fn keeps_guards(&self) -> bool {
        matches!(self.state, ReviewState::Allowed | ReviewState::Revoked(_))
    }
}

/// The two queues of routine reviews. They take turns, so that neither can starve the other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoutineQueue {
    /// Finds deleted RoleBindings.
    Allowed,
    /// Finds RoleBindings that were created late.
    Denied,
}

/// The reason for a review, which decides how it is paced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReviewKind {
    /// The review has no result yet.
    First,
    /// A retry, or a review that an event has expired.
    Repeat,
    Routine(RoutineQueue),
}

/// The order of reviews that could start at the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// A pod of this node is waiting for the review.
    Urgent,
    /// A routine review whose queue has its turn.
    Routine(DenialRank),
    /// A routine review whose queue had the previous turn.
    OutOfTurn(DenialRank),
    /// Comes last, because a tenant can cause any number of these reviews.
    Normal,
}

/// The order within [`RoutineQueue::Denied`].
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct DenialRank {
    /// No pod of this node depends on the review.
    is_remote: bool,
}

/// A review in the schedule. The order of the fields is that of their priority.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScheduledReview<'a> {
    at: Instant,
    priority: Priority,
    /// Reviews with and without [`CachedReview::is_named`] take turns. So a revocation does not
    /// wait for the backlog of a cluster-wide change, and a tenant cannot stall that backlog.
    is_like_last: bool,
    due: Instant,
    /// The installation is in another namespace, so it is less likely to be allowed.
    is_foreign: bool,
    request: &'a ReviewRequest,
}

type Reviews = BTreeMap<ReviewRequest, CachedReview>;

#[derive(Default)]
struct TrackedNamespace {
    /// For each installation that declares the namespace, the review that decides.
    declarations: BTreeSet<ReviewRequest>,
    /// Time since which the namespace has had no function pod.
    idle_since: Option<Instant>,
    /// A function pod of the namespace is on this node, or has been.
    is_local: bool,
    /// All declarations were reviewed once. Later ones do not reset this, or any tenant could close
    /// the namespace.
    is_settled: bool,
    /// Start of the grace period for the guards of an earlier agent or of a withdrawn declaration,
    /// until an installation is allowed.
    grace_since: Option<Instant>,
}

impl TrackedNamespace {
    fn is_urgent(&self) -> bool {
        self.is_local && !self.is_settled
    }

    fn has_review(&self, reviews: &Reviews, matches: impl Fn(&CachedReview) -> bool) -> bool {
        let mut declarations = self.declarations.iter();
        declarations.any(|declaration| reviews.get(declaration).is_some_and(&matches))
    }

    /// Updates `is_settled` and the grace period from the current `reviews`.
    fn settle(&mut self, reviews: &Reviews) {
        if !self.has_review(reviews, |review| review.state == ReviewState::Unknown) {
            self.is_settled = true;
        }
        if self.has_review(reviews, CachedReview::is_allowed) {
            self.grace_since = None;
        }
    }

    fn grace_end(&self) -> Option<Instant> {
        Some(self.grace_since? + GRACE)
    }

    /// Ends the grace period if its time is over, and returns whether it did.
    fn expire_grace(&mut self, now: Instant) -> bool {
        let expired = self.grace_since.take_if(|since| now >= *since + GRACE);
        expired.is_some()
    }
}

/// The installations of the cluster, and their cached reviews.
#[derive(Default)]
pub(crate) struct AuthorityCache {
    installations: BTreeMap<Installation, InstallationAccount>,
    /// The labels of all Namespaces, by name.
    labels: BTreeMap<Arc<str>, NamespaceLabels>,
    namespaces: BTreeMap<Arc<str>, TrackedNamespace>,
    reviews: Reviews,
    last_review_at: Option<Instant>,
    /// The value of [`CachedReview::is_named`] in the last review.
    was_last_named: bool,
    /// The time and the queue of the last routine review.
    last_routine: Option<(Instant, RoutineQueue)>,
    /// The time at which each installation has regained its whole [`REPEAT_BURST`].
    burst_regained_at: BTreeMap<Installation, Instant>,
    /// The first entry of the schedule. It is stored because the main loop asks after each event.
    next_review: Option<(Instant, ReviewRequest)>,
    /// The first end of a grace period that no review will end.
    next_expiry: Option<Instant>,
    /// Every change of RBAC is reported, so current results need no routine review.
    is_rbac_watched: bool,
}

impl AuthorityCache {
    /// Adds or updates an installation. Returns the limit if its namespace has too many.
    pub(crate) fn put(
        &mut self,
        installation: Installation,
        account: InstallationAccount,
    ) -> Option<AgentLimit> {
        let others = self
            .installed_in(&installation.namespace)
            .filter(|other| **other != installation)
            .count();
        if others >= INSTALLATIONS_PER_NAMESPACE {
            return Some(AgentLimit::Installations);
        }

        // The permissions of an installation usually change together with its ServiceAccount.
        if self.installations.get(&installation) != Some(&account) {
            for (request, review) in &mut self.reviews {
                if request.installation == installation {
                    review.expire();
                }
            }
        }
        self.installations.insert(installation, account);
        None
    }

    /// Removes and returns the installation whose ServiceAccount has this UID.
    pub(crate) fn remove(&mut self, uid: &str) -> Option<Installation> {
        let (installation, _) = self
            .installations
            .extract_if(.., |_, account| *account.uid == *uid)
            .next()?;
        self.burst_regained_at.remove(&installation);
        Some(installation)
    }

    pub(crate) fn installations(&self) -> &BTreeMap<Installation, InstallationAccount> {
        &self.installations
    }

    /// Stores the labels of a Namespace, and returns whether they have changed.
    pub(crate) fn put_labels(&mut self, namespace: NamespaceLabels) -> bool {
        let former = self.labels.get(&namespace.name);
        let has_changed = former != Some(&namespace);

        // A relist reports a recreated Namespace before the deletion of its predecessor.
        if former.is_some_and(|former| former.uid != namespace.uid) {
            self.forget_namespace(&namespace.name);
        }
        self.labels.insert(Arc::clone(&namespace.name), namespace);
        has_changed
    }

    /// Removes the Namespace with this UID.
    pub(crate) fn remove_namespace(&mut self, uid: &str) {
        let deleted = self
            .labels
            .extract_if(.., |_, other| *other.uid == *uid)
            .next();
        if let Some((name, _)) = deleted {
            self.forget_namespace(&name);
        }
    }

    /// Forgets the reviews of a deleted Namespace. One that takes its name has other RoleBindings.
    fn forget_namespace(&mut self, name: &str) {
        self.namespaces.remove(name);
        self.reviews.retain(|request, _| !request.names(name));
    }

    /// Repeats the reviews of a namespace over which no installation has authority. Returns whether
    /// any is due sooner, which [`Self::track`] must apply.
    pub(crate) fn expire_denials(&mut self, name: &str) -> bool {
        let Some(namespace) = self.namespaces.get(name) else {
            return false;
        };
        if namespace.has_review(&self.reviews, CachedReview::is_allowed) {
            return false;
        }

        let mut is_due_sooner = false;
        for declaration in &namespace.declarations {
            if let Some(review) = self.reviews.get_mut(declaration) {
                let former_due = review.due;
                review.expire();
                is_due_sooner |= review.due < former_due;
            }
        }
        is_due_sooner
    }

    /// Schedules the reviews that an event of the watches of RBAC makes necessary.
    pub(crate) fn apply_rbac(&mut self, event: &RbacEvent, now: Instant) {
        match event {
            RbacEvent::Listed => {
                self.is_rbac_watched = true;
                self.expire_scope(&RbacScope::Cluster, now);
            }
            // Any tenant can cause these events, so they must be cheap.
            RbacEvent::Changed(RbacScope::Namespace(name)) if !self.tracks(name) => return,
            RbacEvent::Changed(scope) => self.expire_scope(scope, now),
            RbacEvent::Failed(_) => self.is_rbac_watched = false,
        }
        self.schedule(now);
    }

    fn expire_scope(&mut self, scope: &RbacScope, now: Instant) {
        for (request, review) in &mut self.reviews {
            let is_affected = match scope {
                RbacScope::Namespace(name) => request.names(name),
                RbacScope::Account(installation) => request.installation == *installation,
                RbacScope::Cluster => true,
            };
            if is_affected {
                review.expire();
                review.confirmation_due = Some(now + CONFIRMATION_DELAY);
                review.is_named |= *scope != RbacScope::Cluster;
            }
        }
    }

    /// Returns whether [`Self::track`] has been told that a namespace is needed.
    pub(crate) fn tracks(&self, name: &str) -> bool {
        self.namespaces.contains_key(name)
    }

    /// Returns whether [`Self::track`] has been told that a namespace has pods on this node.
    pub(crate) fn tracks_as_local(&self, name: &str) -> bool {
        let namespace = self.namespaces.get(name);
        namespace.is_some_and(|namespace| namespace.is_local)
    }

    /// Returns whether a grace period has ended, which [`Self::track`] must apply.
    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.next_expiry.is_some_and(|expiry| now >= expiry)
    }

    /// Updates the declarations and their reviews; call it after each change of installations or
    /// labels. `is_guarded` tells whether the kernel already guards a pod of a namespace.
    pub(crate) fn track(
        &mut self,
        needed: &NeededNamespaces,
        is_guarded: impl Fn(&str) -> bool,
        now: Instant,
    ) -> ExceededLimits {
        self.update_namespaces(needed, is_guarded, now);
        let exceeded = self.update_declarations(now);
        self.update_reviews(now);

        for namespace in self.namespaces.values_mut() {
            namespace.settle(&self.reviews);
            if self.installations.is_empty() {
                namespace.grace_since = None;
            } else if namespace.declarations.is_empty() {
                namespace.expire_grace(now);
            }
        }

        self.next_expiry = self
            .namespaces
            .values()
            .filter(|namespace| namespace.declarations.is_empty())
            .filter_map(TrackedNamespace::grace_end)
            .min();
        self.schedule(now);
        exceeded
    }

    fn update_namespaces(
        &mut self,
        needed: &NeededNamespaces,
        is_guarded: impl Fn(&str) -> bool,
        now: Instant,
    ) {
        for name in &needed.all {
            let entry = self.namespaces.entry(Arc::clone(name));
            let namespace = entry.or_insert_with(|| TrackedNamespace {
                // Guards that an earlier agent left stay until the reviews have decided.
                grace_since: is_guarded(name).then_some(now),
                ..TrackedNamespace::default()
            });
            namespace.is_local |= needed.local.contains(name);
            namespace.idle_since = None;
        }

        // Unneeded reviews are kept for a while, in case the pods come back.
        self.namespaces.retain(|name, namespace| {
            needed.all.contains(name) || now < *namespace.idle_since.get_or_insert(now) + GRACE
        });
    }

    fn update_declarations(&mut self, now: Instant) -> ExceededLimits {
        let limited = self.limited_installations();
        let mut namespaces = std::mem::take(&mut self.namespaces);

        for (name, namespace) in &mut namespaces {
            let mut declarations = BTreeSet::new();
            for installation in self.installations_declaring(name) {
                let is_essential = namespace.is_local || installation.namespace == *name;
                if is_essential || !limited.contains(installation) {
                    declarations.insert(deciding_review(installation, name));
                }
            }

            // Only the deletion of an installation removes its guards at once.
            for withdrawn in namespace.declarations.difference(&declarations) {
                let review = self.reviews.get(withdrawn);
                if self.installations.contains_key(&withdrawn.installation)
                    && review.is_some_and(CachedReview::keeps_guards)
                {
                    namespace.grace_since = Some(now);
                }
            }
            namespace.declarations = declarations;
        }

        self.namespaces = namespaces;

        let mut exceeded = ExceededLimits::new();
        for installation in limited {
            exceeded.insert(AgentLimit::AccessReviews, installation.namespace);
        }
        exceeded
    }

    /// Returns the installations whose namespaces do not fit [`DECLARATIONS_MAX`]: those that
    /// declare the most.
    fn limited_installations(&self) -> BTreeSet<Installation> {
        let mut counts = BTreeMap::<_, usize>::new();
        for name in self.namespaces.keys() {
            for installation in self.installations_declaring(name) {
                *counts.entry(installation).or_default() += 1;
            }
        }

        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| *count);

        let mut limited = BTreeSet::new();
        let mut total = 0;
        for (installation, count) in counts {
            total += count;
            if total > DECLARATIONS_MAX {
                limited.insert(installation.clone());
            }
        }
        limited
    }

    /// Returns whether an installation says that it serves a namespace. Any tenant can say that.
    pub(crate) fn is_declared(&self, name: &str) -> bool {
        self.installations_declaring(name).next().is_some()
    }

    fn installations_declaring(&self, name: &str) -> impl Iterator<Item = &Installation> {
        let labels = self.labels.get(name);
        let has_label = move |label| labels.is_some_and(|found| found.labels.contains(label));

        self.installations
            .iter()
            .filter(move |(installation, account)| {
                *installation.namespace == *name
                    || account.namespace_label.as_ref().is_some_and(has_label)
            })
            .map(|(installation, _)| installation)
    }

    /// Keeps exactly the reviews of the declarations, and those for namespaces that may join by a
    /// label.
    fn update_reviews(&mut self, now: Instant) {
        let declared = self
            .namespaces
            .values()
            .flat_map(|namespace| namespace.declarations.iter().cloned());
        let cluster_wide = self
            .installations
            .iter()
            .filter(|(_, account)| account.namespace_label.is_some())
            .map(|(installation, _)| ReviewRequest::new(installation, ReviewScope::Cluster));
        let requests: BTreeSet<_> = declared.chain(cluster_wide).collect();

        self.reviews.retain(|request, _| requests.contains(request));
        for request in requests {
            self.reviews
                .entry(request)
                .or_insert_with(|| CachedReview::due_at(now));
        }
    }

    /// Returns the next review and its time.
    pub(crate) fn next_review(&self) -> Option<&(Instant, ReviewRequest)> {
        self.next_review.as_ref()
    }

    /// Chooses the next review. Those that a pod of this node is waiting for come first.
    fn schedule(&mut self, now: Instant) {
        let awaited = self.declarations_where(TrackedNamespace::is_urgent);
        let local = self.declarations_where(|namespace| namespace.is_local);
        let paced = self.last_review_at.map_or(now, |last| now.max(last + PACE));

        // Only a denial ends the grace period of a namespace.
        let in_grace = self.declarations_where(|namespace| namespace.grace_since.is_some());
        let needed = self.reviews.iter().filter(|(request, review)| {
            !self.is_rbac_watched || !review.is_current() || in_grace.contains(request)
        });

        let scheduled = needed.map(|(request, review)| {
            let (earliest, priority) = match self.kind_of(request, review, now) {
                ReviewKind::First if awaited.contains(request) => (now, Priority::Urgent),
                ReviewKind::First | ReviewKind::Repeat => (paced, Priority::Normal),
                ReviewKind::Routine(queue) => {
                    let rank = match queue {
                        RoutineQueue::Allowed => DenialRank::default(),
                        RoutineQueue::Denied => DenialRank {
                            is_remote: !local.contains(request),
                        },
                    };
                    self.routine_slot(queue, rank, paced)
                }
            };
            ScheduledReview {
                at: review.next_due().max(earliest),
                priority,
                is_like_last: review.is_named == self.was_last_named,
                due: review.next_due(),
                is_foreign: request.is_foreign(),
                request,
            }
        });
        self.next_review = scheduled.min().map(|next| (next.at, next.request.clone()));
    }

    fn declarations_where(
        &self,
        matches: fn(&TrackedNamespace) -> bool,
    ) -> BTreeSet<&ReviewRequest> {
        self.namespaces
            .values()
            .filter(|namespace| matches(namespace))
            .flat_map(|namespace| &namespace.declarations)
            .collect()
    }

    fn kind_of(&self, request: &ReviewRequest, review: &CachedReview, now: Instant) -> ReviewKind {
        let regained_at = self.burst_regained_at.get(&request.installation);
        let may_repeat = regained_at.is_none_or(|at| *at < now + ROUTINE_PACE * REPEAT_BURST);

        match review.state {
            ReviewState::Unknown => ReviewKind::First,
            _ if review.delay <= RETRY_DELAY_MAX && may_repeat => ReviewKind::Repeat,
            ReviewState::Allowed => ReviewKind::Routine(RoutineQueue::Allowed),
            ReviewState::Revoked(_) | ReviewState::Denied => {
                ReviewKind::Routine(RoutineQueue::Denied)
            }
        }
    }

    /// Returns the earliest time and the priority of a routine review.
    fn routine_slot(
        &self,
        queue: RoutineQueue,
        rank: DenialRank,
        paced: Instant,
    ) -> (Instant, Priority) {
        let Some((last_at, last_queue)) = self.last_routine else {
            return (paced, Priority::Routine(rank));
        };

        let priority = if queue == last_queue {
            Priority::OutOfTurn(rank)
        } else {
            Priority::Routine(rank)
        };
        (paced.max(last_at + ROUTINE_PACE), priority)
    }

    /// Counts a review against the rate limit of its kind; call it before the result is applied.
    fn charge(&mut self, request: &ReviewRequest, result: ReviewResult, now: Instant) {
        self.last_review_at = Some(now);
        let Some(review) = self.reviews.get(request) else {
            return;
        };
        self.was_last_named = review.is_named;

        match self.kind_of(request, review, now) {
            ReviewKind::First => {}
            // An installation may get any number of RoleBindings just after its ServiceAccount.
            ReviewKind::Repeat if result == ReviewResult::Allowed && !review.is_allowed() => {}
            ReviewKind::Repeat => {
                let entry = self.burst_regained_at.entry(request.installation.clone());
                let regained_at = entry.or_insert(now);
                *regained_at = now.max(*regained_at) + ROUTINE_PACE;
            }
            ReviewKind::Routine(queue) => self.last_routine = Some((now, queue)),
        }
    }

    /// Records the result of a review. Returns whether authority, guards or declarations may have
    /// changed, which [`Self::track`] must apply.
    pub(crate) fn record(
        &mut self,
        request: &ReviewRequest,
        result: ReviewResult,
        now: Instant,
    ) -> bool {
        self.charge(request, result, now);
        let review = self.reviews.get_mut(request);
        let mut has_changed = review.is_some_and(|review| review.record(result, now));

        for namespace in self.namespaces.values_mut() {
            if !namespace.declarations.contains(request) {
                continue;
            }
            namespace.settle(&self.reviews);
            if result == ReviewResult::Denied && namespace.expire_grace(now) {
                has_changed = true;
            }
        }

        self.schedule(now);
        has_changed
    }

    /// Returns whether all namespaces with function pods on this node have been reviewed.
    pub(crate) fn is_settled(&self) -> bool {
        !self.namespaces.values().any(TrackedNamespace::is_urgent)
    }

    /// Returns whether the pods of a namespace get the guards that they ask for.
    pub(crate) fn enforces_guards_in(&self, name: &str) -> bool {
        if self.installed_in(name).next().is_some() || self.may_have_joined(name) {
            return true;
        }

        match self.namespaces.get(name) {
            Some(namespace) if namespace.is_settled => {
                namespace.grace_since.is_some()
                    || namespace.has_review(&self.reviews, CachedReview::keeps_guards)
            }
            // Fails closed until the namespace has been reviewed.
            _ => true,
        }
    }

    /// Returns whether a namespace may have a label that the agent has not seen yet: the watch of
    /// Namespaces can be behind that of pods.
    fn may_have_joined(&self, name: &str) -> bool {
        if self.labels.contains_key(name) {
            return false;
        }
        let mut reviews = self.reviews.iter();
        reviews
            .any(|(request, review)| request.scope == ReviewScope::Cluster && review.keeps_guards())
    }

    /// Returns the installations with authority over a namespace.
    pub(crate) fn authorized_installations(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = &Installation> {
        self.namespaces
            .get(namespace)
            .into_iter()
            .flat_map(|namespace| &namespace.declarations)
            .filter(|declaration| {
                self.reviews
                    .get(declaration)
                    .is_some_and(CachedReview::is_allowed)
            })
            .map(|declaration| &declaration.installation)
    }

    /// Returns whether any installation has authority over a namespace, or its first reviews are
    /// still to come.
    pub(crate) fn may_be_served(&self, name: &str) -> bool {
        self.namespaces.get(name).is_some_and(|namespace| {
            !namespace.is_settled || namespace.has_review(&self.reviews, CachedReview::is_allowed)
        })
    }

    /// Returns the tracked namespaces over which each installation has authority.
    pub(crate) fn by_installation(&self) -> BTreeMap<&Installation, BTreeSet<Arc<str>>> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for name in self.namespaces.keys() {
            for installation in self.authorized_installations(name) {
                all.entry(installation)
                    .or_default()
                    .insert(Arc::clone(name));
            }
        }
        all
    }

    fn installed_in(&self, namespace: &str) -> impl Iterator<Item = &Installation> {
        let first = Installation {
            namespace: namespace.into(),
            name: Arc::default(),
        };
        self.installations
            .range(first..)
            .map(|(installation, _)| installation)
            .take_while(move |installation| *installation.namespace == *namespace)
    }
}

/// Returns the review that decides an installation's declaration of a namespace. Namespaces that
/// join by a label need a ClusterRoleBinding, so one review serves for all of them.
fn deciding_review(installation: &Installation, name: &Arc<str>) -> ReviewRequest {
    let scope = if installation.namespace == *name {
        ReviewScope::Namespace(Arc::clone(name))
    } else {
        ReviewScope::Cluster
    };
    ReviewRequest::new(installation, scope)
}

#[cfg(test)]
mod tests;
