//! Tracks the undelivered broadcast events of each replica. An event is admitted only if all its
//! replicas have room or hang, so that none is dropped later for lack of it. The replicas of a
//! subscriber together leave the shared budgets to other events. The largest publisher leaves room
//! for the others, both in a replica's backlog and among its concurrent deliveries.
//!
//! An external address counts as a replica, and so does a function that is not serving.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::{Add, Sub};
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::{Payer, Tenant};
use slimfaas_model::share::{Share, Tally};
use slimfaas_platform::clock::Instant;
use slimfaas_platform::shared_permits::{PermitHolder, SharedPermits};
use slimfaas_registry::deliveries::{BACKLOG_MAX, CONCURRENCY_MAX};
use tokio::sync::Semaphore;

use crate::context::warnings::SubjectWarnings;
use crate::rejection::Rejection;

/// Maximum concurrent deliveries of one publisher to one replica.
const PUBLISHER_CONCURRENCY_MAX: usize = CONCURRENCY_MAX - 2;

/// A number of events, and their memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct EventUsage {
    pub(super) events: usize,
    pub(super) kib: usize,
}

impl EventUsage {
    /// Returns whether a replica with this backlog can receive another event at once.
    fn keeps_up(self) -> bool {
        self.events < CONCURRENCY_MAX
    }

    /// Returns whether a replica with this backlog has room for another event. One that is
    /// behind has none if its `subscriber` holds more of the shared budgets than is `free`.
    fn has_room(self, subscriber: Self, free: Self) -> bool {
        let is_within_share = subscriber.events <= free.events && subscriber.kib <= free.kib;
        self.keeps_up() || (self.events < BACKLOG_MAX && is_within_share)
    }

    /// Returns how much of this free room a holder that has `held` may add.
    fn room_of(self, held: Self) -> Self {
        Self {
            events: room(self.events, held.events),
            kib: room(self.kib, held.kib),
        }
    }

    fn admits(self, kib: usize) -> bool {
        self.events > 0 && self.kib >= kib
    }

    fn one(kib: usize) -> Self {
        Self { events: 1, kib }
    }
}

impl Add for EventUsage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            events: self.events + other.events,
            kib: self.kib + other.kib,
        }
    }
}

impl Sub for EventUsage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            events: self.events - other.events,
            kib: self.kib - other.kib,
        }
    }
}

/// Returns how much of `free` the [`Share`] of a holder that has `held` still admits.
fn room(free: usize, held: usize) -> usize {
    let share = Share::new(free as u64, 0).of(held as u64);
    usize::try_from(share.free()).unwrap_or(free)
}

/// A subscriber of broadcasts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display)]
pub(super) enum SubscriberId {
    #[strum(to_string = "{0}")]
    Function(FunctionId),
    /// The origin of an external address.
    #[strum(to_string = "{0}")]
    External(Arc<str>),
}

/// A subscriber, and the id of its endpoint unless it is not serving.
type BacklogKey = (SubscriberId, Option<u64>);

/// The reason why a backlog takes no further event.
#[derive(Debug, PartialEq)]
pub(super) enum BacklogFull {
    Behind,
    Hanging,
}

/// The undelivered events of one replica. An event counts in full for each replica, since any of
/// them keeps it in memory.
#[derive(Default)]
struct Backlog {
    usage: EventUsage,
    /// The parts of `usage`.
    by_publisher: Tally<Payer, EventUsage>,
    /// The permits of each publisher in `by_publisher`.
    permits: HashMap<Payer, Arc<Semaphore>>,
    last_response: Option<Instant>,
    /// The replica has answered no event since the start of an attempt that has timed out. An empty
    /// backlog is removed, which ends this, since no attempt is left to show a recovery.
    is_hanging: bool,
    /// A warning has said that it is full. Another one follows only after it was empty.
    is_reported: bool,
}

impl Backlog {
    /// Returns whether there is room for another event of `publisher`. `subscriber` is the usage of
    /// all replicas together.
    fn has_room(&self, publisher: Payer, subscriber: EventUsage, free: EventUsage) -> bool {
        let own = self.by_publisher.held(&publisher);
        if room(BACKLOG_MAX.saturating_sub(self.usage.events), own.events) == 0 {
            return false;
        }
        if self.usage.has_room(subscriber, free) {
            return true;
        }

        // The largest publisher may have used up the subscriber's share of the budgets alone.
        let parts = self.by_publisher.iter().map(|(_, part)| part);
        let largest = parts.max_by_key(|part| (part.kib, part.events));
        let largest = largest.unwrap_or_default();
        own.keeps_up() && (self.usage - largest).has_room(subscriber, free + largest)
    }

    fn add(&mut self, publisher: Payer, kib: usize) {
        self.usage = self.usage + EventUsage::one(kib);
        self.by_publisher.add(publisher, EventUsage::one(kib));
    }

    fn remove(&mut self, publisher: Payer, kib: usize) {
        self.usage = self.usage - EventUsage::one(kib);
        self.by_publisher.remove(&publisher, EventUsage::one(kib));
        if self.by_publisher.held(&publisher).events == 0 {
            self.permits.remove(&publisher);
        }
    }
}

/// The backlogs of all replicas.
#[derive(Clone)]
pub(super) struct EventBacklogs(Arc<Mutex<AllBacklogs>>);

struct AllBacklogs {
    by_replica: HashMap<BacklogKey, Backlog>,
    /// The events that some replica of each subscriber has yet to finish.
    by_subscriber: Tally<SubscriberId, EventUsage>,
    /// Here an event counts once. A publisher has one share for all the namespaces that it calls.
    by_publisher: Tally<IpAddr, EventUsage>,
    by_tenant: Tally<Option<Tenant>, EventUsage>,
    /// The permits for the attempts of each namespace in `by_tenant`.
    attempts: HashMap<Option<Tenant>, Arc<PermitHolder>>,
    all_attempts: Arc<SharedPermits>,
}

thread_local! {
    static PUBLISHER_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

impl EventBacklogs {
    /// Creates empty backlogs, whose events may have `attempts_max` attempts in flight together.
    pub(super) fn new(attempts_max: usize) -> Self {
        Self(Arc::new(Mutex::new(AllBacklogs {
            by_replica: HashMap::new(),
            by_subscriber: Tally::default(),
            by_publisher: Tally::default(),
            by_tenant: Tally::default(),
            attempts: HashMap::new(),
            all_attempts: SharedPermits::new(attempts_max),
        })))
    }

    /// Returns the number of events that are in delivery to a function.
    pub(super) fn events_of(&self, function: &FunctionId) -> usize {
        let subscriber = SubscriberId::Function(function.clone());
        self.0.lock().by_subscriber.held(&subscriber).events
    }

    /// Counts an event of `kib`, unless the publisher or its namespace exceeds its share of `free`.
    pub(super) fn admit(
        &self,
        publisher: Payer,
        kib: usize,
        free: EventUsage,
    ) -> Result<Rc<CountedEvent>, Rejection> {
        let mut all = self.0.lock();
        let Payer { tenant, address } = publisher;
        let free = free.room_of(all.by_tenant.held(&tenant));
        if !free.admits(kib) {
            let limit = "this namespace's share of the undelivered events";
            return Err(Rejection::EventsFull { limit });
        }

        let held = all.by_publisher.held(&address);
        if held.events > 0 && !free.room_of(held).admits(kib) {
            if PUBLISHER_WARNINGS.with(|warnings| warnings.is_due(address)) {
                tracing::warn!(publisher = %address, events = held.events, "client has too many undelivered events");
            }
            let limit = "this client's share of the undelivered events";
            return Err(Rejection::EventsFull { limit });
        }

        all.by_publisher.add(address, EventUsage::one(kib));
        all.by_tenant.add(tenant, EventUsage::one(kib));
        let permits = Arc::clone(&all.all_attempts);
        let attempts = all.attempts.entry(tenant);
        Ok(Rc::new(CountedEvent {
            attempts: Arc::clone(attempts.or_insert_with(|| Arc::new(permits.holder()))),
            backlogs: self.clone(),
            publisher,
            kib,
            free,
        }))
    }
}

/// Keeps an event in the shares of its publisher and its namespace until it is dropped.
pub(super) struct CountedEvent {
    attempts: Arc<PermitHolder>,
    backlogs: EventBacklogs,
    publisher: Payer,
    kib: usize,
    /// The room that its namespace had at its admission.
    free: EventUsage,
}

impl Drop for CountedEvent {
    fn drop(&mut self) {
        let mut all = self.backlogs.0.lock();
        let Payer { tenant, address } = self.publisher;
        all.by_publisher.remove(&address, EventUsage::one(self.kib));
        all.by_tenant.remove(&tenant, EventUsage::one(self.kib));
        if all.by_tenant.held(&tenant).events == 0 {
            all.attempts.remove(&tenant);
        }
    }
}

/// Counts an event for a subscriber, whose deliveries share it, until it is dropped.
pub(super) struct PendingEvent {
    event: Rc<CountedEvent>,
    pub(super) subscriber: SubscriberId,
    /// The usage of the subscriber before this event.
    earlier_usage: EventUsage,
    /// A delivery to this subscriber has ended with another outcome than `gone`.
    pub(super) has_found_replica: Cell<bool>,
}

impl PendingEvent {
    pub(super) fn new(event: &Rc<CountedEvent>, subscriber: SubscriberId) -> Rc<Self> {
        let mut all = event.backlogs.0.lock();
        let earlier_usage = all.by_subscriber.held(&subscriber);
        let usage = EventUsage::one(event.kib);
        all.by_subscriber.add(subscriber.clone(), usage);
        Rc::new(Self {
            event: Rc::clone(event),
            subscriber,
            earlier_usage,
            has_found_replica: Cell::new(false),
        })
    }

    /// Adds the event to the backlog of the endpoint with this id, if that has room. A subscriber
    /// beyond its share of connections has room only at replicas that keep up.
    pub(super) fn try_enter(
        &self,
        endpoint: Option<u64>,
        has_connections: bool,
    ) -> Result<BacklogEntry, BacklogFull> {
        let key = (self.subscriber.clone(), endpoint);
        let mut all = self.event.backlogs.0.lock();
        let backlog = all.by_replica.entry(key.clone()).or_default();

        let may_grow = has_connections || backlog.usage.keeps_up();
        if may_grow && backlog.has_room(self.event.publisher, self.earlier_usage, self.event.free) {
            return Ok(BacklogEntry::new(&self.event, key, backlog));
        }

        if !std::mem::replace(&mut backlog.is_reported, true) {
            tracing::warn!(
                subscriber = %self.subscriber,
                publisher = %self.event.publisher.address,
                events = backlog.usage.events,
                is_hanging = backlog.is_hanging,
                "subscriber is too far behind; rejecting events, or skipping a replica that hangs"
            );
        }

        if backlog.is_hanging {
            Err(BacklogFull::Hanging)
        } else {
            Err(BacklogFull::Behind)
        }
    }

    /// Adds an event that was admitted before its subscriber woke to the backlog of an endpoint.
    pub(super) fn enter(&self, endpoint: Option<u64>) -> BacklogEntry {
        let key = (self.subscriber.clone(), endpoint);
        let mut all = self.event.backlogs.0.lock();
        let backlog = all.by_replica.entry(key.clone()).or_default();
        BacklogEntry::new(&self.event, key, backlog)
    }
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        let mut all = self.event.backlogs.0.lock();
        let usage = EventUsage::one(self.event.kib);
        all.by_subscriber.remove(&self.subscriber, usage);
    }
}

/// Keeps an event in the backlog of a replica until it is dropped.
pub(super) struct BacklogEntry {
    event: Rc<CountedEvent>,
    key: BacklogKey,
    /// A publisher's further events wait for these, so that those of other publishers can pass them.
    pub(super) publisher_permits: Arc<Semaphore>,
}

impl BacklogEntry {
    fn new(event: &Rc<CountedEvent>, key: BacklogKey, backlog: &mut Backlog) -> Self {
        backlog.add(event.publisher, event.kib);
        let permits = backlog.permits.entry(event.publisher);
        let new = || Arc::new(Semaphore::new(PUBLISHER_CONCURRENCY_MAX));
        Self {
            event: Rc::clone(event),
            key,
            publisher_permits: Arc::clone(permits.or_insert_with(new)),
        }
    }

    /// Returns the permits for the attempts of the event's namespace.
    pub(super) fn tenant_attempts(&self) -> &PermitHolder {
        &self.event.attempts
    }

    pub(super) fn is_hanging(&self) -> bool {
        self.backlog().is_hanging
    }

    /// Records that the replica has answered the event, with any status.
    pub(super) fn record_response(&self, now: Instant) {
        let mut backlog = self.backlog();
        backlog.last_response = Some(now);
        backlog.is_hanging = false;
    }

    /// Records the timeout of an attempt. A replica that has answered other events since it `began`
    /// is only slow.
    pub(super) fn record_timeout(&self, began: Instant) {
        let mut backlog = self.backlog();
        if backlog.last_response.is_none_or(|time| time <= began) {
            backlog.is_hanging = true;
        }
    }

    fn backlog(&self) -> MappedMutexGuard<'_, Backlog> {
        MutexGuard::map(self.event.backlogs.0.lock(), |all| {
            let backlog = all.by_replica.get_mut(&self.key);
            backlog.expect("a backlog is kept while it has entries")
        })
    }
}

impl Drop for BacklogEntry {
    fn drop(&mut self) {
        let mut all = self.event.backlogs.0.lock();
        let Some(backlog) = all.by_replica.get_mut(&self.key) else {
            return;
        };
        backlog.remove(self.event.publisher, self.event.kib);
        if backlog.usage.events == 0 {
            all.by_replica.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use slimfaas_platform::clock;

    use super::*;

    const PLENTY: EventUsage = EventUsage {
        events: 1000,
        kib: 1000,
    };

    #[test]
    fn a_replica_has_room_up_to_its_limit_and_its_share() {
        let usage = |events, kib| EventUsage { events, kib };

        for (backlog, free, expected) in [
            (usage(BACKLOG_MAX - 1, 1), PLENTY, true),
            (usage(BACKLOG_MAX, 1), PLENTY, false),
            (usage(20, 50), usage(20, 50), true),
            (usage(20, 50), usage(19, 50), false),
            (usage(20, 50), usage(20, 49), false),
            (usage(CONCURRENCY_MAX - 1, 50), usage(0, 0), true),
        ] {
            let has_room = backlog.has_room(backlog, free);
            assert_eq!(has_room, expected, "{backlog:?} {free:?}");
        }
    }

    fn publisher(number: usize) -> Payer {
        Payer::new(
            None,
            std::net::Ipv4Addr::from_bits(u32::try_from(number).unwrap()).into(),
        )
    }

    #[test]
    fn the_largest_publisher_is_rejected_first() {
        for (kib, accepted) in [(1, 242), (50, 21)] {
            let mut backlog = Backlog::default();
            while backlog.has_room(publisher(1), backlog.usage, PLENTY) {
                backlog.add(publisher(1), kib);
            }

            assert_eq!(backlog.usage.events, accepted);
            assert!(backlog.has_room(publisher(2), backlog.usage, PLENTY));
        }
    }

    #[test]
    fn many_publishers_stay_within_the_share_of_their_subscriber() {
        let mut backlog = Backlog::default();
        for number in 0..BACKLOG_MAX {
            if backlog.has_room(publisher(number), backlog.usage, PLENTY) {
                backlog.add(publisher(number), 50);
            }
        }

        assert_eq!(backlog.usage.kib, PLENTY.kib + 2 * 50);
    }

    #[test]
    fn many_publishers_and_subscribers_of_one_namespace_leave_room_for_another() {
        let backlogs = EventBacklogs::new(90);
        let publish = |namespace, number: usize| {
            let id = SubscriberId::Function(FunctionId::new(namespace, &number.to_string()));
            let free = EventUsage {
                events: 90 - number,
                ..PLENTY
            };
            let publisher = publisher(number).calling(namespace);
            let event = backlogs.admit(publisher, 1, free).ok()?;
            PendingEvent::new(&event, id).try_enter(None, true).ok()
        };

        let flood: Vec<_> = (0..90)
            .map_while(|number| publish("blog", number))
            .collect();
        assert_eq!(flood.len(), 80);
        let hanging: Vec<_> = (0..90)
            .map_while(|_| flood[0].tenant_attempts().try_acquire())
            .collect();
        assert_eq!(hanging.len(), 80);
        assert!(flood[1].tenant_attempts().try_acquire().is_none());

        // A second namespace that hangs leaves room too.
        let second = publish("shop", 80).unwrap();
        let _hanging: Vec<_> = (0..90)
            .map_while(|_| second.tenant_attempts().try_acquire())
            .collect();
        let third = publish("bank", 81).unwrap();
        assert!(third.tenant_attempts().try_acquire().is_some());
    }

    fn orders() -> FunctionId {
        FunctionId::new("shop", "orders")
    }

    fn publish(backlogs: &EventBacklogs) -> Rc<PendingEvent> {
        let event = backlogs.admit(publisher(1), 1, PLENTY).unwrap();
        PendingEvent::new(&event, SubscriberId::Function(orders()))
    }

    /// Publishes events for one replica until it has no room.
    fn fill(backlogs: &EventBacklogs, replica: u64) -> Vec<BacklogEntry> {
        std::iter::from_fn(|| publish(backlogs).try_enter(Some(replica), true).ok()).collect()
    }

    fn refusal(backlogs: &EventBacklogs, replica: u64) -> Option<BacklogFull> {
        publish(backlogs).try_enter(Some(replica), true).err()
    }

    #[test]
    fn replicas_that_hang_one_after_the_other_leave_room_at_the_rest() {
        let backlogs = EventBacklogs::new(1);
        let mut unfinished = Vec::new();

        for replica in 0..3 {
            let entries = fill(&backlogs, replica);
            assert_eq!(entries.len(), 242);
            assert_eq!(refusal(&backlogs, replica), Some(BacklogFull::Behind));

            entries[0].record_timeout(clock::now());
            assert_eq!(refusal(&backlogs, replica), Some(BacklogFull::Hanging));
            assert_eq!(refusal(&backlogs, 3), None);
            unfinished.push(entries);
        }
    }

    #[test]
    fn replicas_with_different_events_have_one_share_together() {
        let backlogs = EventBacklogs::new(1);
        let try_publish = |replica: u64, held: usize| {
            let free = EventUsage {
                events: 1024 - held,
                kib: 1 << 20,
            };
            let event = backlogs.admit(publisher(1), 1, free);
            let event = event.expect("the publisher has room for other subscribers");
            let pending = PendingEvent::new(&event, SubscriberId::Function(orders()));
            let entry = pending.try_enter(Some(replica), true).ok()?;
            Some((pending, entry))
        };

        let mut unfinished = Vec::new();
        for replica in 0..8 {
            while let Some(delivery) = try_publish(replica, unfinished.len()) {
                unfinished.push(delivery);
            }
        }

        // Two replicas fill half of the namespace's 911. The others get events while they keep up.
        assert_eq!(unfinished.len(), 456 + 6 * CONCURRENCY_MAX);
    }

    #[test]
    fn a_replica_hangs_only_while_it_has_been_silent_for_a_whole_timeout() {
        let backlogs = EventBacklogs::new(1);
        let entry = publish(&backlogs).enter(Some(0));
        let start = clock::now();
        let at = |secs| start + Duration::from_secs(secs);

        entry.record_response(at(2));
        entry.record_timeout(at(1));
        assert!(!entry.is_hanging());

        entry.record_timeout(at(3));
        entry.record_timeout(at(1));
        assert!(entry.is_hanging());

        entry.record_response(at(4));
        assert!(!entry.is_hanging());
    }

    #[test]
    fn a_replica_stops_hanging_when_no_delivery_is_left_to_show_its_recovery() {
        let backlogs = EventBacklogs::new(1);
        let entry = publish(&backlogs).enter(Some(0));
        entry.record_timeout(clock::now());
        assert!(publish(&backlogs).enter(Some(0)).is_hanging());

        drop(entry);
        assert!(!publish(&backlogs).enter(Some(0)).is_hanging());
    }

    #[test]
    fn an_event_counts_once_for_its_subscriber_and_leaves_nothing_behind() {
        let backlogs = EventBacklogs::new(1);
        let pending = publish(&backlogs);
        let entries = [pending.enter(Some(0)), pending.enter(Some(1))];
        assert_eq!(backlogs.events_of(&orders()), 1);

        drop(entries);
        drop(pending);
        assert_eq!(backlogs.events_of(&orders()), 0);
        assert!(backlogs.0.lock().by_replica.is_empty());
    }
}
