//! Tracks the undelivered broadcast events of each subscriber. An event is admitted only if all its
//! subscribers have room, so that none is dropped later for lack of it. A subscriber that hangs
//! leaves the shared budgets to other events, and its largest publisher leaves room for the others,
//! both in its backlog and among the concurrent deliveries to each replica.
//!
//! A replica that hangs would keep its subscriber's backlog full, and so stop all others. Further
//! events then enter a second backlog, [`BacklogOwner::Overflow`], and skip that replica.

use std::cell::Cell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::ops::{Add, Sub};
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::{Payer, Tenant};
use slimfaas_model::share::{Share, Tally};
use slimfaas_platform::shared_permits::{PermitHolder, SharedPermits};
use slimfaas_registry::deliveries::{BACKLOG_MAX, CONCURRENCY_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::context::warnings::SubjectWarnings;
use crate::rejection::Rejection;

/// The rejection of an event for which a subscriber has no room.
pub(super) const BACKLOG_FULL: Rejection = Rejection::EventsFull {
    limit: "backlog of a subscriber",
};

/// Maximum concurrent deliveries of one publisher to one replica.
const PUBLISHER_CONCURRENCY_MAX: usize = CONCURRENCY_MAX - 2;

/// A number of events, and their memory.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct EventUsage {
    pub(super) events: usize,
    pub(super) kib: usize,
}

impl EventUsage {
    /// Returns whether a subscriber with this backlog can receive another event at once.
    pub(super) fn keeps_up(self) -> bool {
        self.events < CONCURRENCY_MAX
    }

    /// Returns whether a subscriber with this backlog has room for another event. One that is
    /// behind may hold no more of the shared budgets than is `free`.
    fn has_room(self, free: Self) -> bool {
        let is_within_share = self.events <= free.events && self.kib <= free.kib;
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

/// The subscriber that a backlog belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, strum::Display)]
pub(super) enum BacklogOwner {
    #[strum(to_string = "{0}")]
    Function(FunctionId),
    /// The origin of an external address.
    #[strum(to_string = "{0}")]
    External(Arc<str>),
    /// The replicas of a subscriber that do not hang, while its own backlog is full.
    #[strum(to_string = "{0}")]
    Overflow(Box<BacklogOwner>),
}

#[derive(Default)]
struct Backlog {
    usage: EventUsage,
    /// The parts of `usage`.
    by_publisher: Tally<Payer, EventUsage>,
    /// The permits of each publisher in `by_publisher`, by the id of the endpoint.
    permits: HashMap<Payer, HashMap<u64, Arc<Semaphore>>>,
    /// A warning has said that it is full. Another one follows only after it was empty.
    is_reported: bool,
}

impl Backlog {
    /// Returns whether there is room for another event of `publisher`.
    fn has_room(&self, publisher: Payer, free: EventUsage) -> bool {
        let own = self.by_publisher.held(&publisher);
        if room(BACKLOG_MAX.saturating_sub(self.usage.events), own.events) == 0 {
            return false;
        }
        if self.usage.has_room(free) {
            return true;
        }

        // The largest publisher may have used up the subscriber's share of the budgets alone.
        let parts = self.by_publisher.iter().map(|(_, part)| part);
        let largest = parts.max_by_key(|part| (part.kib, part.events));
        own.keeps_up() && (self.usage - largest.unwrap_or_default()).has_room(free)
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

/// The backlogs of all subscribers. An event counts in full for each, since any of them keeps it in
/// memory.
#[derive(Clone)]
pub(super) struct EventBacklogs(Arc<Mutex<AllBacklogs>>);

struct AllBacklogs {
    by_subscriber: HashMap<BacklogOwner, Backlog>,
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
            by_subscriber: HashMap::new(),
            by_publisher: Tally::default(),
            by_tenant: Tally::default(),
            attempts: HashMap::new(),
            all_attempts: SharedPermits::new(attempts_max),
        })))
    }

    pub(super) fn of(&self, function: &FunctionId) -> EventUsage {
        self.usage(&BacklogOwner::Function(function.clone()))
    }

    pub(super) fn usage(&self, owner: &BacklogOwner) -> EventUsage {
        let all = self.0.lock();
        all.by_subscriber
            .get(owner)
            .map(|backlog| backlog.usage)
            .unwrap_or_default()
    }

    /// Returns whether [`Self::admit`] would find room in the backlog of `owner`.
    pub(super) fn has_room(
        &self,
        owner: &BacklogOwner,
        publisher: Payer,
        free: EventUsage,
    ) -> bool {
        let all = self.0.lock();
        let free = free.room_of(all.by_tenant.held(&publisher.tenant));
        let backlog = all.by_subscriber.get(owner);
        backlog.is_none_or(|backlog| backlog.has_room(publisher, free))
    }

    /// Adds an event of `kib` to the backlogs of all `subscribers`, and returns each with its entry.
    /// Adds nothing if one of them has no room, or the publisher or its namespace exceeds its share.
    pub(super) fn admit<T>(
        &self,
        publisher: Payer,
        subscribers: Vec<(BacklogOwner, T)>,
        kib: usize,
        free: EventUsage,
    ) -> Result<Vec<(T, PendingEvent)>, Rejection> {
        if subscribers.is_empty() {
            return Ok(Vec::new());
        }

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

        for (owner, _) in &subscribers {
            let Some(backlog) = all.by_subscriber.get_mut(owner) else {
                continue;
            };
            if backlog.has_room(publisher, free) {
                continue;
            }

            if !std::mem::replace(&mut backlog.is_reported, true) {
                tracing::warn!(
                    subscriber = %owner,
                    publisher = %address,
                    events = backlog.usage.events,
                    "subscriber is too far behind; rejecting events until it catches up"
                );
            }
            return Err(BACKLOG_FULL);
        }

        all.by_publisher.add(address, EventUsage::one(kib));
        all.by_tenant.add(tenant, EventUsage::one(kib));
        let permits = Arc::clone(&all.all_attempts);
        let attempts = all.attempts.entry(tenant);
        let event = Rc::new(CountedEvent {
            attempts: Arc::clone(attempts.or_insert_with(|| Arc::new(permits.holder()))),
            backlogs: self.clone(),
            publisher,
            kib,
        });

        let mut entries = Vec::with_capacity(subscribers.len());
        for (owner, subscriber) in subscribers {
            let backlog = all.by_subscriber.entry(owner.clone()).or_default();
            backlog.add(publisher, kib);
            let entry = PendingEvent {
                event: Rc::clone(&event),
                owner,
                has_found_replica: Cell::new(false),
            };
            entries.push((subscriber, entry));
        }
        Ok(entries)
    }
}

/// Keeps an event in the shares of its publisher and its namespace until it is dropped.
struct CountedEvent {
    attempts: Arc<PermitHolder>,
    backlogs: EventBacklogs,
    publisher: Payer,
    kib: usize,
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

/// Keeps an event in a subscriber's backlog until it is dropped.
pub(super) struct PendingEvent {
    event: Rc<CountedEvent>,
    pub(super) owner: BacklogOwner,
    /// A delivery to this subscriber has ended with another outcome than `gone`.
    pub(super) has_found_replica: Cell<bool>,
}

impl PendingEvent {
    /// Returns whether the event was admitted only for the replicas that do not hang.
    pub(super) fn may_skip_replicas(&self) -> bool {
        matches!(self.owner, BacklogOwner::Overflow(_))
    }

    /// Returns the permits for the attempts of the event's namespace.
    pub(super) fn tenant_attempts(&self) -> &PermitHolder {
        &self.event.attempts
    }

    /// Waits until the publisher may have another delivery to the endpoint with this id. Its further
    /// events wait here, so that those of other publishers can pass them.
    pub(super) async fn acquire_publisher_permit(&self, endpoint: u64) -> OwnedSemaphorePermit {
        let permit = self.publisher_permits(endpoint).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    fn publisher_permits(&self, endpoint: u64) -> Arc<Semaphore> {
        let mut all = self.event.backlogs.0.lock();
        let backlog = all.by_subscriber.entry(self.owner.clone()).or_default();
        let by_endpoint = backlog.permits.entry(self.event.publisher).or_default();

        // Replicas come and go while a busy publisher's backlog is never empty.
        if !by_endpoint.contains_key(&endpoint) {
            by_endpoint.retain(|_, permits| Arc::strong_count(permits) > 1);
        }
        let new = || Arc::new(Semaphore::new(PUBLISHER_CONCURRENCY_MAX));
        Arc::clone(by_endpoint.entry(endpoint).or_insert_with(new))
    }
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        let mut all = self.event.backlogs.0.lock();
        let Some(backlog) = all.by_subscriber.get_mut(&self.owner) else {
            return;
        };
        backlog.remove(self.event.publisher, self.event.kib);
        if backlog.usage.events == 0 {
            all.by_subscriber.remove(&self.owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLENTY: EventUsage = EventUsage {
        events: 1000,
        kib: 1000,
    };

    #[test]
    fn a_subscriber_has_room_up_to_its_limit_and_its_share() {
        let usage = |events, kib| EventUsage { events, kib };

        for (backlog, free, expected) in [
            (usage(BACKLOG_MAX - 1, 1), PLENTY, true),
            (usage(BACKLOG_MAX, 1), PLENTY, false),
            (usage(20, 50), usage(20, 50), true),
            (usage(20, 50), usage(19, 50), false),
            (usage(20, 50), usage(20, 49), false),
            (usage(CONCURRENCY_MAX - 1, 50), usage(0, 0), true),
        ] {
            assert_eq!(backlog.has_room(free), expected, "{backlog:?} {free:?}");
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
            while backlog.has_room(publisher(1), PLENTY) {
                backlog.add(publisher(1), kib);
            }

            assert_eq!(backlog.usage.events, accepted);
            assert!(backlog.has_room(publisher(2), PLENTY));
        }
    }

    #[test]
    fn many_publishers_stay_within_the_share_of_their_subscriber() {
        let mut backlog = Backlog::default();
        for number in 0..BACKLOG_MAX {
            if backlog.has_room(publisher(number), PLENTY) {
                backlog.add(publisher(number), 50);
            }
        }

        assert_eq!(backlog.usage.kib, PLENTY.kib + 2 * 50);
    }

    #[test]
    fn many_publishers_and_subscribers_of_one_namespace_leave_room_for_another() {
        let backlogs = EventBacklogs::new(90);
        let publish = |namespace, number: usize| {
            let owner = BacklogOwner::Function(FunctionId::new(namespace, &number.to_string()));
            let free = EventUsage {
                events: 90 - number,
                ..PLENTY
            };
            let publisher = publisher(number).calling(namespace);
            let mut entries = backlogs.admit(publisher, vec![(owner, ())], 1, free).ok()?;
            entries.pop().map(|((), pending)| pending)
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

    #[test]
    fn admits_an_event_for_all_subscribers_or_for_none() {
        let backlogs = EventBacklogs::new(1);
        let function = FunctionId::new("shop", "idle");
        let idle = BacklogOwner::Function(function.clone());
        let full = BacklogOwner::External("http://audit".into());
        let both = || vec![(idle.clone(), ()), (full.clone(), ())];
        let admit_both = || backlogs.admit(publisher(BACKLOG_MAX), both(), 1, PLENTY);

        let mut held: Vec<_> = (0..BACKLOG_MAX)
            .map(|number| backlogs.admit(publisher(number), vec![(full.clone(), ())], 1, PLENTY))
            .map(Result::unwrap)
            .collect();
        assert!(admit_both().is_err());
        assert_eq!(backlogs.of(&function).events, 0);

        held.pop();
        let _entries = admit_both().unwrap();
        assert_eq!(backlogs.of(&function).events, 1);
    }
}
