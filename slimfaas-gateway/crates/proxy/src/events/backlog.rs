//! Tracks the undelivered broadcast events of each subscriber. An event is admitted only if all its
//! subscribers have room, so that none is dropped later for lack of it. A subscriber that hangs
//! leaves the shared budgets to other events, and its largest publisher leaves room for the others.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::client::ClientId;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::deliveries::{BACKLOG_MAX, CONCURRENCY_MAX};

use crate::client::shares::HELD_PER_FREE;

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
        if own.events as u64 >= room as u64 * HELD_PER_FREE {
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
        }
    }
}

/// The backlogs of all subscribers. An event counts in full for each, since any of them keeps it in
/// memory.
#[derive(Clone, Default)]
pub(super) struct EventBacklogs(Arc<Mutex<HashMap<BacklogOwner, Backlog>>>);

impl EventBacklogs {
    pub(super) fn of(&self, function: &FunctionId) -> EventUsage {
        let owner = BacklogOwner::Function(function.clone());
        let all = self.0.lock();
        all.get(&owner)
            .map(|backlog| backlog.usage)
            .unwrap_or_default()
    }

    /// Adds an event of `kib` to the backlogs of all `subscribers`, and returns each with its entry.
    /// Returns `None`, and adds nothing, if one of them has no room.
    pub(super) fn admit<T>(
        &self,
        publisher: ClientId,
        subscribers: Vec<(BacklogOwner, T)>,
        kib: usize,
        free: EventUsage,
    ) -> Option<Vec<(T, PendingEvent)>> {
        let mut all = self.0.lock();
        for (owner, _) in &subscribers {
            let Some(backlog) = all.get_mut(owner) else {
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

        let mut entries = Vec::with_capacity(subscribers.len());
        for (owner, subscriber) in subscribers {
            all.entry(owner.clone()).or_default().add(publisher, kib);
            let entry = PendingEvent {
                backlogs: self.clone(),
                owner,
                publisher,
                kib,
                has_found_replica: Cell::new(false),
            };
            entries.push((subscriber, entry));
        }
        Some(entries)
    }
}

/// Keeps an event in a subscriber's backlog until it is dropped.
pub(super) struct PendingEvent {
    backlogs: EventBacklogs,
    pub(super) owner: BacklogOwner,
    publisher: ClientId,
    kib: usize,
    /// A delivery to this subscriber has ended with another outcome than `gone`.
    pub(super) has_found_replica: Cell<bool>,
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        let mut all = self.backlogs.0.lock();
        let Some(backlog) = all.get_mut(&self.owner) else {
            return;
        };
        backlog.remove(self.publisher, self.kib);
        if backlog.usage.events == 0 {
            all.remove(&self.owner);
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
