//! Tracks the undelivered broadcast events of each subscriber. An event is admitted only if all its
//! subscribers have room, so that none is dropped later for lack of it. A subscriber that hangs
//! leaves the shared budgets to other events.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_registry::deliveries::{BACKLOG_MAX, CONCURRENCY_MAX};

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
    /// A warning has said that it is full. Another one follows only after it was empty.
    is_reported: bool,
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
        subscribers: Vec<(BacklogOwner, T)>,
        kib: usize,
        free: EventUsage,
    ) -> Option<Vec<(T, PendingEvent)>> {
        let mut all = self.0.lock();
        for (owner, _) in &subscribers {
            let Some(backlog) = all.get_mut(owner) else {
                continue;
            };
            if backlog.usage.has_room(free) {
                continue;
            }

            if !std::mem::replace(&mut backlog.is_reported, true) {
                tracing::warn!(
                    subscriber = %owner,
                    events = backlog.usage.events,
                    "subscriber is too far behind; rejecting its events until it catches up"
                );
            }
            return None;
        }

        let mut entries = Vec::with_capacity(subscribers.len());
        for (owner, subscriber) in subscribers {
            let backlog = &mut all.entry(owner.clone()).or_default().usage;
            backlog.events += 1;
            backlog.kib += kib;
            let entry = PendingEvent {
                backlogs: self.clone(),
                owner,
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
    kib: usize,
    /// A delivery to this subscriber has ended with another outcome than `gone`.
    pub(super) has_found_replica: Cell<bool>,
}

impl Drop for PendingEvent {
    fn drop(&mut self) {
        let mut all = self.backlogs.0.lock();
        let Some(Backlog { usage: backlog, .. }) = all.get_mut(&self.owner) else {
            return;
        };
        backlog.events -= 1;
        backlog.kib -= self.kib;
        if backlog.events == 0 {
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

    #[test]
    fn admits_an_event_for_all_subscribers_or_for_none() {
        let backlogs = EventBacklogs::default();
        let function = FunctionId::new("shop", "idle");
        let idle = BacklogOwner::Function(function.clone());
        let full = BacklogOwner::External("http://audit".into());
        let admit_both = || backlogs.admit(vec![(idle.clone(), ()), (full.clone(), ())], 1, PLENTY);

        let mut held: Vec<_> = (0..BACKLOG_MAX)
            .map(|_| backlogs.admit(vec![(full.clone(), ())], 1, PLENTY).unwrap())
            .collect();
        assert!(admit_both().is_none());
        assert_eq!(backlogs.of(&function).events, 0);

        held.pop();
        let _entries = admit_both().unwrap();
        assert_eq!(backlogs.of(&function).events, 1);
    }
}
