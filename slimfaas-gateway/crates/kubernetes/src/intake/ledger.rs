//! Decides which facts are kept, and accounts for their memory and CPU time by namespace.
//!
//! ```text
//!            opts in             lists end            exceeds a budget
//! foreign ───────────► listing ────────────► served ───────────────────► closed
//!                         ▲                                                │
//!                         └────────── a change, after a delay ─────────────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use slimfaas_kube_objects::object::Uid;
use slimfaas_model::hash::stable_hash;
use slimfaas_model::share::{Headroom, Share, Tally};
use slimfaas_orchestrator::pacer::NamespacePacer;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_registry::listing::{Excess, ListState, Listing};
use tokio::sync::Notify;

use super::FactPurpose;

/// The memory limit that is assumed if the process has none, in bytes.
const ASSUMED_MEMORY_LIMIT: u64 = 2 << 30;

/// Each reserve of a namespace may have one part in this many of the free memory.
const RESERVE_PARTS: u64 = 12;

/// A namespace may still grow by one part in this many after others have reduced its share.
const MARGIN_PARTS: u64 = 4;

/// Size from which an object counts as large, in bytes. Ordinary facts have a few KiB.
const LARGE_BYTES_MIN: u32 = 64 << 10;

/// A namespace's large objects may have one part in this many of all memory. Filling the rest of
/// its share takes so many objects that an ordinary ResourceQuota prevents it.
const LARGE_PARTS: u64 = 12;

/// A namespace's changes cannot wait, since the watches are shared. So it is closed once they are
/// this far ahead of their pace, which takes ten seconds of a whole CPU.
const CHURN_DELAY_MAX: Duration = Duration::from_secs(22);

/// Minimum time between two attempts to list a namespace.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);

/// The delay is at least this multiple of the last attempt's duration, which a tenant chooses.
const RETRY_DELAY_FACTOR: u32 = 4;

/// Cap on that multiple, since a slow API server must not put off a recovery for minutes.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// Delay of an attempt without any change in the namespace. Others may have freed memory.
const UNCHANGED_DELAY: Duration = Duration::from_mins(5);

/// The charge for remembering an [`OversizedObject`].
const OVERSIZED_CHARGE: FactCharge = FactCharge {
    source: FactSource::Share,
    purpose: FactPurpose::Evaluation,
    bytes: 512,
    is_recorded: false,
};

/// The hash of a record's key. A collision merely keeps another object of the same namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordKey(u64);

impl RecordKey {
    pub(super) fn of(key: &str) -> Self {
        Self(stable_hash(&[key.as_bytes()]))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WatchId(usize);

/// A request of the ledger to a watch, about one namespace.
pub(super) enum WatchRequest {
    /// List the namespace, and then call [`NamespaceLedger::finish_list`].
    List(Arc<str>),
    /// Drop the objects that are no longer wanted.
    Evict(Arc<str>),
}

/// The part of a namespace's budget that pays for an object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FactSource {
    /// The share that a namespace gets by opting in.
    Share,
    /// The reserve for the object's purpose. Each has its own, so that no flood prevents a restore.
    Reserve,
}

/// The memory for which one object is charged.
#[derive(Clone, Copy)]
pub(super) struct FactCharge {
    source: FactSource,
    pub(super) purpose: FactPurpose,
    bytes: u32,
    /// The object had a record when it was charged.
    is_recorded: bool,
}

impl FactCharge {
    pub(super) fn new(source: FactSource, purpose: FactPurpose, bytes: usize) -> Self {
        Self {
            source,
            purpose,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            is_recorded: false,
        }
    }

    fn reserved_bytes(self) -> u64 {
        match self.source {
            FactSource::Share => 0,
            FactSource::Reserve => self.bytes.into(),
        }
    }

    fn effective_purpose(self) -> FactPurpose {
        match self.purpose {
            FactPurpose::RestoreIfRecorded(_) if self.is_recorded => FactPurpose::Restore,
            FactPurpose::RestoreIfRecorded(_) => FactPurpose::Evaluation,
            purpose => purpose,
        }
    }

    fn large_bytes(self) -> u64 {
        if self.bytes < LARGE_BYTES_MIN {
            0
        } else {
            self.bytes.into()
        }
    }

    pub(super) fn is_only_for_evaluation(self) -> bool {
        self.effective_purpose() == FactPurpose::Evaluation
    }
}

pub(crate) struct NamespaceLedger {
    own_namespace: Arc<str>,
    bytes_max: u64,
    bytes: u64,
    accounts: BTreeMap<Arc<str>, NamespaceAccount>,
    watches: Vec<mpsc::UnboundedSender<WatchRequest>>,
    /// The watches that have dropped an object of any foreign namespace.
    skipping: BTreeSet<WatchId>,
    /// Those of them whose objects can have a record.
    skipping_sleepers: BTreeSet<WatchId>,
    churn: NamespacePacer,
    changed: Arc<Notify>,
}

/// An object beyond the decoder's bounds.
pub(super) struct OversizedObject {
    /// The resource and the name, such as `deployments/web`.
    pub(super) name: Arc<str>,
    /// The object has `SlimFaas/…` annotations, so it may be a function or a job.
    pub(super) has_settings: bool,
}

struct OversizedEntry {
    object: OversizedObject,
    found_by: WatchId,
}

/// The standing of a namespace with its budgets, which also apply before it opts in.
#[derive(Clone, Default)]
enum BudgetState {
    #[default]
    Open,
    /// No facts are accepted for evaluation until the next attempt.
    Closed(Excess),
    /// An attempt has begun. The former excess is shown until its lists end.
    Reopened(Excess),
}

#[derive(Default)]
struct NamespaceAccount {
    is_selected: bool,
    bytes: u64,
    /// The size that the namespace may reach even if others grow meanwhile.
    granted_bytes: u64,
    /// The part of all these bytes that each reserve pays for.
    reserved_bytes: Tally<FactPurpose>,
    /// The part of all these bytes that large objects take.
    large_bytes: u64,
    recorded: BTreeSet<RecordKey>,
    /// The watches that have dropped an object that is wanted.
    gaps: BTreeSet<WatchId>,
    /// The watch that has dropped a NetworkPolicy, until it has listed the namespace completely.
    egress_gap: Option<WatchId>,
    /// The watches that are listing the namespace, each with the time of the request.
    lists: BTreeMap<WatchId, Instant>,
    /// The watches that retry a failed list, for which the namespace does not wait.
    failed_lists: BTreeSet<WatchId>,
    /// The objects that are too large to read.
    oversized: BTreeMap<Uid, OversizedEntry>,
    state: BudgetState,
    /// An object has changed since the last attempt began.
    has_changed: bool,
    no_retry_before: Option<Instant>,
}

impl NamespaceAccount {
    fn is_closed(&self) -> bool {
        matches!(self.state, BudgetState::Closed(_))
    }

    fn is_complete(&self) -> bool {
        !self.is_closed() && self.gaps.is_empty() && self.lists.is_empty()
    }

    fn has_record(&self, purpose: FactPurpose) -> bool {
        matches!(purpose, FactPurpose::RestoreIfRecorded(key) if self.recorded.contains(&key))
    }

    /// Returns whether the `pool` has room for an object whose `charge` has grown by this many bytes.
    fn admits(&self, pool: Share, charge: FactCharge, growth: u64) -> bool {
        match (charge.source, charge.effective_purpose()) {
            (FactSource::Reserve, FactPurpose::Address) => true,
            (FactSource::Reserve, FactPurpose::Evaluation) => false,
            (FactSource::Reserve, purpose) => {
                let held = self.reserved_bytes.held(&purpose);
                Share::new(pool.free() / RESERVE_PARTS, held).admits(growth)
            }
            (FactSource::Share, FactPurpose::Evaluation) if self.is_closed() => false,
            (FactSource::Share, _) => {
                let share = Share::new(self.share_limit(pool), self.bytes);
                let large = Share::new(pool.limit() / LARGE_PARTS, self.large_bytes);
                pool.admits(growth)
                    && share.admits(growth)
                    && large.admits(growth.min(charge.large_bytes()))
            }
        }
    }

    fn share_limit(&self, pool: Share) -> u64 {
        let share = pool.leaving(Headroom::Half, self.bytes);
        if share.is_exceeded() {
            return self.granted_bytes;
        }
        self.granted_bytes.max(self.bytes + share.free())
    }

    /// Grants a margin above the present size, but no more than `limit`.
    fn grant_margin(&mut self, limit: u64) {
        self.granted_bytes = limit.min(self.bytes + self.bytes / MARGIN_PARTS);
    }

    fn retry_time(&self, now: Instant) -> Option<Instant> {
        if self.is_complete() || !self.lists.is_empty() {
            return None;
        }

        let earliest = self.no_retry_before.unwrap_or(now);
        if self.is_closed() && !self.has_changed {
            Some(earliest + UNCHANGED_DELAY)
        } else {
            Some(earliest)
        }
    }

    fn is_obsolete(&self, now: Instant) -> bool {
        let is_empty = self.bytes == 0 && self.recorded.is_empty();
        let may_retry = self.no_retry_before.is_none_or(|time| time <= now);
        !self.is_selected && is_empty && self.is_complete() && may_retry
    }
}

/// The methods for the worker.
impl NamespaceLedger {
    pub(super) fn new(
        own_namespace: &str,
        memory_limit: Option<u64>,
        changed: Arc<Notify>,
    ) -> Self {
        Self {
            own_namespace: own_namespace.into(),
            // The last quarter is for the objects that are being decoded, and for fragmentation.
            bytes_max: memory_limit.unwrap_or(ASSUMED_MEMORY_LIMIT) / 4 * 3,
            bytes: 0,
            accounts: BTreeMap::new(),
            watches: Vec::new(),
            skipping: BTreeSet::new(),
            skipping_sleepers: BTreeSet::new(),
            churn: NamespacePacer::new(own_namespace),
            changed,
        }
    }

    /// Records that a namespace has opted in. Its dropped objects are listed without a delay.
    pub(crate) fn select(&mut self, namespace: &Arc<str>) {
        let account = self.accounts.entry(Arc::clone(namespace)).or_default();
        if account.is_selected {
            return;
        }

        account.is_selected = true;
        account.state = BudgetState::Open;
        account.no_retry_before = None;
        account.gaps.extend(&self.skipping);
    }

    /// Records that a namespace has left.
    pub(crate) fn deselect(&mut self, namespace: &Arc<str>) {
        self.account(namespace).is_selected = false;
        for entry in std::mem::take(&mut self.account(namespace).oversized).into_values() {
            self.release(namespace, OVERSIZED_CHARGE);
            self.skipping.insert(entry.found_by);
        }
        self.request_eviction(namespace);
    }

    /// Sets the keys of this installation's records in a namespace.
    pub(crate) fn set_recorded<'a>(
        &mut self,
        namespace: &Arc<str>,
        keys: impl Iterator<Item = &'a str>,
    ) {
        let account = self.accounts.entry(Arc::clone(namespace)).or_default();
        let former = std::mem::replace(&mut account.recorded, keys.map(RecordKey::of).collect());

        if !account.recorded.is_subset(&former) {
            account.has_changed = true;
            if !account.is_selected {
                account.gaps.extend(&self.skipping_sleepers);
            }
        }
        if !account.is_selected && !former.is_subset(&account.recorded) {
            self.request_eviction(namespace);
        }
    }

    /// Stops evaluating a namespace until a later attempt finds it within its budget.
    ///
    /// The gateway's own namespace is never closed. It contains the peers, and its users could stop
    /// the gateways anyway.
    pub(crate) fn close(&mut self, namespace: &Arc<str>, excess: Excess) {
        if *namespace == self.own_namespace || self.account(namespace).is_closed() {
            return;
        }

        self.account(namespace).state = BudgetState::Closed(excess);
        self.delay_retry(namespace, clock::now());
        self.changed.notify_one();
    }

    /// Charges a namespace for the `cpu_time` of one change, and keeps it closed while its changes
    /// take too much.
    pub(crate) fn charge_churn(&mut self, namespace: &Arc<str>, cpu_time: Duration) {
        let now = clock::now();
        if self.churn.delay(namespace, now) <= CHURN_DELAY_MAX {
            return self.churn.charge(namespace, now, now + cpu_time);
        }

        // The debt grows no further, so that the namespace recovers soon after the churn ends.
        self.close(namespace, Excess::Churn);
        self.delay_retry(namespace, now);
    }

    /// Delays the next attempt by a multiple of the time since this one has `started_at`.
    pub(crate) fn delay_retry(&mut self, namespace: &Arc<str>, started_at: Instant) {
        let delay = started_at.elapsed() * RETRY_DELAY_FACTOR;
        let time = clock::now() + delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);

        let account = self.account(namespace);
        account.no_retry_before = account.no_retry_before.max(Some(time));
    }

    /// Starts the attempts that are due, and returns the time of the next one.
    pub(crate) fn retry_due(&mut self, now: Instant) -> Option<Instant> {
        self.accounts.retain(|_, account| !account.is_obsolete(now));

        for (namespace, account) in &mut self.accounts {
            if account.retry_time(now).is_none_or(|time| now < time) {
                continue;
            }

            if let BudgetState::Closed(excess) = &account.state {
                account.state = BudgetState::Reopened(excess.clone());
            }
            account.has_changed = false;
            for watch in std::mem::take(&mut account.gaps) {
                account.lists.insert(watch, now);
                // A watch ends only with the process.
                let _ =
                    self.watches[watch.0].unbounded_send(WatchRequest::List(Arc::clone(namespace)));
            }
        }

        let accounts = self.accounts.values();
        accounts.filter_map(|account| account.retry_time(now)).min()
    }

    /// Returns a listing without the selected namespaces that lack facts or are closed.
    pub(crate) fn listing(&self) -> Listing {
        let mut unlisted = BTreeMap::new();
        for (namespace, account) in &self.accounts {
            if account.is_selected && !account.is_complete() {
                let state = match &account.state {
                    BudgetState::Open => ListState::Partial,
                    BudgetState::Closed(excess) | BudgetState::Reopened(excess) => {
                        ListState::NotEvaluable(excess.clone())
                    }
                };
                unlisted.insert(Arc::clone(namespace), state);
            }
        }
        Listing::AllExcept(unlisted)
    }

    /// Returns a listing without the selected namespaces in which an optional list is failing.
    /// They are served, but their unknown objects must not pass for deleted.
    pub(crate) fn optional_listing(&self) -> Listing {
        let partial = self
            .accounts
            .iter()
            .filter(|(_, account)| account.is_selected && !account.failed_lists.is_empty())
            .map(|(namespace, _)| (Arc::clone(namespace), ListState::Partial));
        Listing::AllExcept(partial.collect())
    }

    /// Returns a listing without the served namespaces in which a function or a job may be too large
    /// to read, and so must not pass for deleted.
    pub(crate) fn readable_listing(&self) -> Listing {
        let mut unlisted = BTreeMap::new();
        for (namespace, account) in &self.accounts {
            let mut entries = account.oversized.values();
            if let Some(entry) = entries.find(|entry| entry.object.has_settings)
                && account.is_complete()
            {
                let excess = Excess::ObjectSize(Arc::clone(&entry.object.name));
                unlisted.insert(Arc::clone(namespace), ListState::NotEvaluable(excess));
            }
        }
        Listing::AllExcept(unlisted)
    }

    /// Returns the namespaces, selected or not, of which a NetworkPolicy may have been dropped.
    pub(crate) fn lacking_policies(&self) -> impl Iterator<Item = &Arc<str>> {
        self.accounts
            .iter()
            .filter(|(_, account)| account.egress_gap.is_some())
            .map(|(namespace, _)| namespace)
    }

    /// Returns the name of one object that is too large to read, for each selected namespace that
    /// has any.
    pub(crate) fn oversized_objects(&self) -> BTreeMap<Arc<str>, Arc<str>> {
        let mut names = BTreeMap::new();
        for (namespace, account) in &self.accounts {
            if let Some(entry) = account.oversized.values().next() {
                names.insert(Arc::clone(namespace), Arc::clone(&entry.object.name));
            }
        }
        names
    }

    /// Returns the bytes for which each selected namespace is charged.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (&Arc<str>, u64)> {
        self.accounts
            .iter()
            .filter(|(_, account)| account.is_selected)
            .map(|(namespace, account)| (namespace, account.bytes))
    }

    /// Returns the memory of all namespaces.
    pub(crate) fn pool(&self) -> Share {
        Share::new(self.bytes_max, self.bytes)
    }

    fn account(&mut self, namespace: &Arc<str>) -> &mut NamespaceAccount {
        self.accounts.entry(Arc::clone(namespace)).or_default()
    }

    fn request_eviction(&self, namespace: &Arc<str>) {
        for watch in &self.watches {
            let _ = watch.unbounded_send(WatchRequest::Evict(Arc::clone(namespace)));
        }
    }
}

/// The methods for the watches.
impl NamespaceLedger {
    /// Adds a watch. Its requests need no bound, since it handles them before any event.
    pub(super) fn register(&mut self) -> (WatchId, mpsc::UnboundedReceiver<WatchRequest>) {
        let (sender, receiver) = mpsc::unbounded();
        self.watches.push(sender);
        (WatchId(self.watches.len() - 1), receiver)
    }

    /// Returns whether the gateway has any use for an object. If not, notes that the watch drops it,
    /// and so has to list each namespace that opts in.
    pub(super) fn accept_or_skip(
        &mut self,
        watch: WatchId,
        namespace: &Arc<str>,
        purpose: FactPurpose,
    ) -> bool {
        let account = self.account(namespace);
        let needs_opt_in = matches!(
            purpose,
            FactPurpose::Evaluation | FactPurpose::RestoreIfRecorded(_)
        );
        if account.is_selected || !needs_opt_in || account.has_record(purpose) {
            return true;
        }

        self.skipping.insert(watch);
        if let FactPurpose::RestoreIfRecorded(_) = purpose {
            self.skipping_sleepers.insert(watch);
        }
        false
    }

    /// Charges a wanted object in place of its `former` version. If there is no room, closes the
    /// namespace and returns `None`.
    pub(super) fn charge(
        &mut self,
        watch: WatchId,
        namespace: &Arc<str>,
        mut charge: FactCharge,
        former: Option<FactCharge>,
    ) -> Option<FactCharge> {
        let pool = self.pool();
        let is_exempt = *namespace == self.own_namespace;
        let account = self.account(namespace);

        charge.is_recorded = account.has_record(charge.purpose);
        let growth = charge
            .bytes
            .saturating_sub(former.map_or(0, |former| former.bytes));
        if !is_exempt && !account.admits(pool, charge, growth.into()) {
            account.gaps.insert(watch);
            if charge.purpose == FactPurpose::Egress {
                account.egress_gap = Some(watch);
                self.changed.notify_one();
            }
            self.close(namespace, Excess::Memory);
            return None;
        }

        let limit = account.share_limit(pool);
        account.bytes += u64::from(charge.bytes);
        account.grant_margin(limit);
        account
            .reserved_bytes
            .add(charge.effective_purpose(), charge.reserved_bytes());
        account.large_bytes += charge.large_bytes();
        self.bytes += u64::from(charge.bytes);
        if let Some(former) = former {
            self.release(namespace, former);
        }
        Some(charge)
    }

    pub(super) fn release(&mut self, namespace: &Arc<str>, charge: FactCharge) {
        let bytes = u64::from(charge.bytes);
        let account = self.account(namespace);
        account.bytes -= bytes;
        account.grant_margin(account.granted_bytes);
        account
            .reserved_bytes
            .remove(&charge.effective_purpose(), charge.reserved_bytes());
        account.large_bytes -= charge.large_bytes();
        self.bytes -= bytes;
    }

    /// Remembers an object beyond the decoder's bounds, if its namespace is selected.
    pub(super) fn put_oversized(
        &mut self,
        watch: WatchId,
        namespace: &Arc<str>,
        uid: &Uid,
        object: OversizedObject,
    ) {
        if !self.accept_or_skip(watch, namespace, FactPurpose::Evaluation) {
            return;
        }

        let is_new = !self.account(namespace).oversized.contains_key(uid);
        if is_new
            && self
                .charge(watch, namespace, OVERSIZED_CHARGE, None)
                .is_none()
        {
            return;
        }

        let oversized = &mut self.account(namespace).oversized;
        if oversized.is_empty() {
            let name = &*object.name;
            tracing::warn!(%namespace, name, "found an object that is too large to read");
        }
        let entry = OversizedEntry {
            object,
            found_by: watch,
        };
        oversized.insert(Uid::clone(uid), entry);
        self.changed.notify_one();
    }

    /// Records that an object is within the decoder's bounds, or deleted.
    pub(super) fn remove_oversized(&mut self, namespace: &Arc<str>, uid: &Uid) {
        let Some(account) = self.accounts.get_mut(namespace) else {
            return;
        };
        if account.oversized.remove(uid).is_some() {
            self.release(namespace, OVERSIZED_CHARGE);
            self.changed.notify_one();
        }
    }

    /// Returns the UID and the namespace of each oversized object that a watch has found.
    pub(super) fn oversized_of(&self, watch: WatchId) -> BTreeMap<Uid, Arc<str>> {
        let mut found = BTreeMap::new();
        for (namespace, account) in &self.accounts {
            for (uid, entry) in &account.oversized {
                if entry.found_by == watch {
                    found.insert(Uid::clone(uid), Arc::clone(namespace));
                }
            }
        }
        found
    }

    /// Records that an object has changed, which may have brought its namespace within its budget.
    pub(super) fn note_change(&mut self, namespace: &Arc<str>) {
        let account = self.account(namespace);
        let had_changed = std::mem::replace(&mut account.has_changed, true);
        if account.is_closed() && !had_changed {
            self.changed.notify_one();
        }
    }

    /// Stops waiting for an optional list that has failed, and that its watch retries.
    pub(super) fn note_failed_list(&mut self, watch: WatchId, namespace: &Arc<str>) {
        self.finish_list(watch, namespace);
        self.account(namespace).failed_lists.insert(watch);
    }

    pub(super) fn finish_list(&mut self, watch: WatchId, namespace: &Arc<str>) {
        let account = self.account(namespace);
        account.failed_lists.remove(&watch);
        if !account.gaps.contains(&watch) {
            account.egress_gap.take_if(|dropping| *dropping == watch);
        }

        if let Some(requested_at) = self.account(namespace).lists.remove(&watch) {
            self.delay_retry(namespace, requested_at);
        }
        self.changed.notify_one();
    }
}
