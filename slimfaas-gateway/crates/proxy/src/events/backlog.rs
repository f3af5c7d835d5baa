//! Tracks the undelivered broadcast events of each subscriber. An event is admitted only if all its
//! subscribers have room, so that none is dropped later for lack of it. A subscriber that hangs
//! leaves the shared budgets to other events, and its largest publisher leaves room for the others,
//! both in its backlog and among the concurrent deliveries to each replica.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::net::client::{ClientId, fair_share};
use slimfaas_registry::deliveries::{BACKLOG_MAX, CONCURRENCY_MAX};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::context::warnings::SubjectWarnings;

/// Maximum concurrent deliveries of one publisher to one replica.
const PUBLISHER_CONCURRENCY_MAX: usize = CONCURRENCY_MAX - 2;

/// A number of events, and their memory.
#[derive(Clone, Copy, Debug, Default)]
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

    /// Returns whether a publisher that has this much in delivery, to all subscribers together, may
    /// add an event of `kib`. `free` includes the memory of that event, but not its permit.
    fn is_publisher_within_share(self, kib: usize, free: Self) -> bool {
        let leaves_events = (self.events as u64) < fair_share(free.events as u64 + 1);
        let leaves_memory =
            (self.kib + kib) as u64 <= fair_share(free.kib.saturating_sub(kib) as u64);
        self.events == 0 || (leaves_events && leaves_memory)
    }
}

/// The subscriber that a backlog belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, strum::Display)]
pub(super) enum BacklogOwner {
    #[strum(to_string = "{0}")]
    Function(FunctionId),
    /// The origin of an external address.
    #[strum(to_string = "{0}")]
    External(Arc<str>),
}

#[derive(Default)]
struct Backlog {
    usage: EventUsage,
    /// The parts of `usage`.
    by_publisher: HashMap<ClientId, EventUsage>,
    /// The permits of each publisher in `by_publisher`, by the id of the endpoint.
    permits: HashMap<ClientId, HashMap<u64, Arc<Semaphore>>>,
    /// A warning has said that it is full. Another one follows only after it was empty.
    is_reported: bool,
}

impl Backlog {
    /// Returns whether there is room for another event of `publisher`.
    fn has_room(&self, publisher: ClientId, free: EventUsage) -> bool {
        let own = self
            .by_publisher
            .get(&publisher)
            .copied()
            .unwrap_or_default();
        let room = BACKLOG_MAX.saturating_sub(self.usage.events);
        if own.events as u64 >= fair_share(room as u64) {
            return false;
        }
        if self.usage.has_room(free) {
            return true;
        }

        // The largest publisher may have used up the subscriber's share of the budgets alone.
        own.keeps_up() && self.without_largest_publisher().has_room(free)
    }

    fn without_largest_publisher(&self) -> EventUsage {
        let parts = self.by_publisher.values().copied();
        let largest = parts.max_by_key(|part| (part.kib, part.events));
        let largest = largest.unwrap_or_default();
        EventUsage {
            events: self.usage.events - largest.events,
            kib: self.usage.kib - largest.kib,
        }
    }

    fn add(&mut self, publisher: ClientId, kib: usize) {
        let own = self.by_publisher.entry(publisher).or_default();
        for usage in [own, &mut self.usage] {
            usage.events += 1;
            usage.kib += kib;
        }
    }

    fn remove(&mut self, publisher: ClientId, kib: usize) {
        let own = self.by_publisher.entry(publisher).or_default();
        for usage in [&mut *own, &mut self.usage] {
            usage.events -= 1;
            usage.kib -= kib;
        }

        if own.events == 0 {
            self.by_publisher.remove(&publisher);
            self.permits.remove(&publisher);
        }
    }
}

/// The backlogs of all subscribers. An event counts in full for each, since any of them keeps it in
/// memory.
#[derive(Clone, Default)]
pub(super) struct EventBacklogs(Arc<Mutex<AllBacklogs>>);

#[derive(Default)]
struct AllBacklogs {
    by_subscriber: HashMap<BacklogOwner, Backlog>,
    /// Here an event counts once.
    by_publisher: HashMap<ClientId, EventUsage>,
}

thread_local! {
    static PUBLISHER_WARNINGS: SubjectWarnings = const { SubjectWarnings::new() };
}

impl EventBacklogs {
    pub(super) fn of(&self, function: &FunctionId) -> EventUsage {
        let owner = BacklogOwner::Function(function.clone());
        let all = self.0.lock();
        all.by_subscriber
            .get(&owner)
            .map(|backlog| backlog.usage)
            .unwrap_or_default()
    }

    /// Adds an event of `kib` to the backlogs of all `subscribers`, and returns each with its entry.
    /// Returns `None`, and adds nothing, if one of them has no room, or the publisher exceeds its share.
    pub(super) fn admit<T>(
        &self,
        publisher: ClientId,
        subscribers: Vec<(BacklogOwner, T)>,
        kib: usize,
        free: EventUsage,
    ) -> Option<Vec<(T, PendingEvent)>> {
        if subscribers.is_empty() {
            return Some(Vec::new());
        }

        let mut all = self.0.lock();
        let held = all
            .by_publisher
            .get(&publisher)
            .copied()
            .unwrap_or_default();
        if !held.is_publisher_within_share(kib, free) {
            if PUBLISHER_WARNINGS.with(|warnings| warnings.is_due(publisher)) {
                tracing::warn!(%publisher, events = held.events, "client has too many undelivered events");
            }
            return None;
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
                    %publisher,
                    events = backlog.usage.events,
                    "subscriber is too far behind; rejecting events until it catches up"
                );
            }
            return None;
        }

        let held = all.by_publisher.entry(publisher).or_default();
        held.events += 1;
        held.kib += kib;
        let event = Rc::new(CountedEvent {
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
        Some(entries)
    }
}

/// Keeps an event in its publisher's share until it is dropped.
struct CountedEvent {
    backlogs: EventBacklogs,
    publisher: ClientId,
    kib: usize,
}

impl Drop for CountedEvent {
    fn drop(&mut self) {
        let mut all = self.backlogs.0.lock();
        let held = all.by_publisher.entry(self.publisher).or_default();
        held.events -= 1;
        held.kib -= self.kib;
        if held.events == 0 {
            all.by_publisher.remove(&self.publisher);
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

    fn publisher(number: usize) -> ClientId {
        ClientId::of(std::net::Ipv4Addr::from_bits(u32::try_from(number).unwrap()).into())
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
    fn admits_an_event_for_all_subscribers_or_for_none() {
        let backlogs = EventBacklogs::default();
        let function = FunctionId::new("shop", "idle");
        let idle = BacklogOwner::Function(function.clone());
        let full = BacklogOwner::External("http://audit".into());
        let both = || vec![(idle.clone(), ()), (full.clone(), ())];
        let admit_both = || backlogs.admit(ClientId::Gateway, both(), 1, PLENTY);

        let mut held: Vec<_> = (0..BACKLOG_MAX)
            .map(|number| backlogs.admit(publisher(number), vec![(full.clone(), ())], 1, PLENTY))
            .map(Option::unwrap)
            .collect();
        assert!(admit_both().is_none());
        assert_eq!(backlogs.of(&function).events, 0);

        held.pop();
        let _entries = admit_both().unwrap();
        assert_eq!(backlogs.of(&function).events, 1);
    }
}
