//! Decides which facts are kept, and accounts for their memory by namespace.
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
use slimfaas_model::hash::stable_hash;
use slimfaas_model::share::{Headroom, Share, Tally};
use slimfaas_platform::clock::{self, Instant};
use slimfaas_registry::listing::{Excess, ListState, Listing};
use tokio::sync::Notify;

use super::FactPurpose;

/// The memory limit that is assumed if the process has none, in bytes.
const ASSUMED_MEMORY_LIMIT: u64 = 2 << 30;

/// For callers and for restores, any namespace may have one part in this many of the free memory.
const RESERVE_PARTS: u64 = 12;

/// Size from which an object counts as large, in bytes. Ordinary facts have a few KiB.
const LARGE_BYTES_MIN: u32 = 64 << 10;

/// A namespace's large objects may have one part in this many of all memory. Filling the rest of
/// its share takes so many objects that an ordinary ResourceQuota prevents it.
const LARGE_PARTS: u64 = 12;

/// Minimum time between two attempts to list a namespace.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);

/// The delay is at least this multiple of the last attempt's duration, which a tenant chooses.
const RETRY_DELAY_FACTOR: u32 = 4;

/// Delay of an attempt without any change in the namespace. Others may have freed memory.
const RETRY_DELAY_MAX: Duration = Duration::from_mins(5);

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

/// The memory for which one object is charged.
#[derive(Clone, Copy)]
pub(super) struct FactCharge {
    pub(super) purpose: FactPurpose,
    bytes: u32,
    /// The object had a record when it was charged.
    is_recorded: bool,
}

impl FactCharge {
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
    changed: Arc<Notify>,
}

#[derive(Default)]
struct NamespaceAccount {
    is_selected: bool,
    bytes: Tally<FactPurpose>,
    /// The part of all these bytes that large objects take.
    large_bytes: u64,
    recorded: BTreeSet<RecordKey>,
    /// The watches that have dropped an object that is wanted.
    gaps: BTreeSet<WatchId>,
    /// The watches that are listing the namespace, each with the time of the request.
    lists: BTreeMap<WatchId, Instant>,
    /// No facts are accepted for evaluation until the next attempt.
    is_closed: bool,
    /// The latest reason for closing, which is still shown during an attempt.
    excess: Option<Excess>,
    /// An object has changed since the last attempt began.
    has_changed: bool,
    no_retry_before: Option<Instant>,
}

impl NamespaceAccount {
    fn total_bytes(&self) -> u64 {
        self.bytes.iter().map(|(_, bytes)| bytes).sum()
    }

    fn is_complete(&self) -> bool {
        !self.is_closed && self.gaps.is_empty() && self.lists.is_empty()
    }

    fn charge_for(&self, purpose: FactPurpose, bytes: usize) -> FactCharge {
        FactCharge {
            purpose,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            is_recorded: matches!(purpose, FactPurpose::RestoreIfRecorded(key) if self.recorded.contains(&key)),
        }
    }

    /// Returns whether the `pool` has room for an object whose `charge` has grown by this many bytes.
    fn has_room(&self, pool: Share, charge: FactCharge, growth: u64) -> bool {
        let purpose = charge.effective_purpose();
        if growth == 0 || purpose == FactPurpose::Address {
            return true;
        }

        let share = pool.leaving(Headroom::Half, self.total_bytes());
        let large = Share::new((pool.used() + pool.free()) / LARGE_PARTS, self.large_bytes);
        if self.is_selected
            && share.admits(growth)
            && large.admits(growth.min(charge.large_bytes()))
        {
            return true;
        }

        // The reserves are separate, so that no flood of Services or pods prevents a restore.
        let reserve = Share::new(pool.free() / RESERVE_PARTS, self.bytes.held(&purpose));
        purpose != FactPurpose::Evaluation && reserve.admits(growth)
    }

    fn retry_time(&self, now: Instant) -> Option<Instant> {
        if self.is_complete() || !self.lists.is_empty() {
            return None;
        }

        let earliest = self.no_retry_before.unwrap_or(now);
        if self.is_closed && !self.has_changed {
            Some(earliest + RETRY_DELAY_MAX)
        } else {
            Some(earliest)
        }
    }

    fn is_obsolete(&self, now: Instant) -> bool {
        let is_empty = self.total_bytes() == 0 && self.recorded.is_empty();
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
            bytes_max: memory_limit.unwrap_or(ASSUMED_MEMORY_LIMIT) / 4 * 3,
            bytes: 0,
            accounts: BTreeMap::new(),
            watches: Vec::new(),
            skipping: BTreeSet::new(),
            skipping_sleepers: BTreeSet::new(),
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
        account.is_closed = false;
        account.excess = None;
        account.no_retry_before = None;
        account.gaps.extend(&self.skipping);
    }

    /// Records that a namespace has left.
    pub(crate) fn deselect(&mut self, namespace: &Arc<str>) {
        self.account(namespace).is_selected = false;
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
        if *namespace == self.own_namespace || self.account(namespace).is_closed {
            return;
        }

        let account = self.account(namespace);
        account.is_closed = true;
        account.excess = Some(excess);
        account.no_retry_before = account
            .no_retry_before
            .max(Some(clock::now() + RETRY_DELAY_MIN));
        self.changed.notify_one();
    }

    /// Starts the attempts that are due, and returns the time of the next one.
    pub(crate) fn retry_due(&mut self, now: Instant) -> Option<Instant> {
        self.accounts.retain(|_, account| !account.is_obsolete(now));

        for (namespace, account) in &mut self.accounts {
            if account.retry_time(now).is_none_or(|time| now < time) {
                continue;
            }

            account.is_closed = false;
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
                let state = account
                    .excess
                    .map_or(ListState::Partial, ListState::NotEvaluable);
                unlisted.insert(Arc::clone(namespace), state);
            }
        }
        Listing::AllExcept(unlisted)
    }

    /// Returns the bytes for which each selected namespace is charged.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (&Arc<str>, u64)> {
        self.accounts
            .iter()
            .filter(|(_, account)| account.is_selected)
            .map(|(namespace, account)| (namespace, account.total_bytes()))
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

    /// Returns whether the gateway has any use for an object. If not, the watch must drop it.
    pub(super) fn wants(
        &mut self,
        watch: WatchId,
        namespace: &Arc<str>,
        purpose: FactPurpose,
    ) -> bool {
        let account = self.account(namespace);
        if account.is_selected || !account.charge_for(purpose, 0).is_only_for_evaluation() {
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
        purpose: FactPurpose,
        bytes: usize,
        former: Option<FactCharge>,
    ) -> Option<FactCharge> {
        let pool = self.pool();
        let is_exempt = *namespace == self.own_namespace;
        let account = self.account(namespace);

        let charge = account.charge_for(purpose, bytes);
        let purpose = charge.effective_purpose();
        let growth = charge
            .bytes
            .saturating_sub(former.map_or(0, |former| former.bytes));
        let has_room = is_exempt || account.has_room(pool, charge, growth.into());

        if !has_room || (account.is_closed && charge.is_only_for_evaluation()) {
            account.gaps.insert(watch);
            self.close(namespace, Excess::Memory);
            return None;
        }

        account.bytes.add(purpose, charge.bytes.into());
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
        account.bytes.remove(&charge.effective_purpose(), bytes);
        account.large_bytes -= charge.large_bytes();
        self.bytes -= bytes;
    }

    /// Records that a watch has found an object beyond the decoder's bounds.
    pub(super) fn note_unreadable(&mut self, watch: WatchId, namespace: &Arc<str>) {
        if *namespace != self.own_namespace && self.wants(watch, namespace, FactPurpose::Evaluation)
        {
            self.account(namespace).gaps.insert(watch);
            self.close(namespace, Excess::ObjectSize);
        }
    }

    /// Records that an object has changed, which may have brought its namespace within its budget.
    pub(super) fn note_change(&mut self, namespace: &Arc<str>) {
        let account = self.account(namespace);
        let had_changed = std::mem::replace(&mut account.has_changed, true);
        if account.is_closed && !had_changed {
            self.changed.notify_one();
        }
    }

    pub(super) fn finish_list(&mut self, watch: WatchId, namespace: &Arc<str>) {
        let account = self.account(namespace);
        if let Some(requested_at) = account.lists.remove(&watch) {
            let delay = requested_at.elapsed() * RETRY_DELAY_FACTOR;
            account.no_retry_before =
                Some(clock::now() + delay.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX));
        }
        self.changed.notify_one();
    }
}
