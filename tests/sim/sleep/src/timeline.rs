//! The time, the randomness and the trace of one seed.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{DefaultHasher, Hasher};
use std::ops::RangeInclusive;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Simulated milliseconds.
pub(crate) type Millis = u64;

pub(crate) struct Timeline {
    pub(crate) now: Millis,
    /// How often each notable event has occurred.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    rng: StdRng,
    trace: DefaultHasher,
}

impl Timeline {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            now: 0,
            counts: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
            trace: DefaultHasher::new(),
        }
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    pub(crate) fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.rng.random_range(range)
    }

    pub(crate) fn index_below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }

    pub(crate) fn one_of<T: Copy>(&mut self, among: &[T]) -> T {
        among[self.index_below(among.len())]
    }

    /// Returns a random time in the future.
    pub(crate) fn after(&mut self, delay: RangeInclusive<Millis>) -> Millis {
        self.now + self.within(delay)
    }

    /// Returns a time within `usual` from now, or in one of five cases within `slow`.
    pub(crate) fn mostly_within(&mut self, usual: Millis, slow: Millis) -> Millis {
        let longest = if self.chance(0.2) { slow } else { usual };
        self.after(usual / 10..=longest)
    }

    /// Adds an event to the trace.
    pub(crate) fn note(&mut self, event: impl Display) {
        let line = format!("{:>7} {event}", self.now);
        self.trace.write(line.as_bytes());
        tracing::info!("{line}");
    }

    pub(crate) fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    pub(crate) fn fingerprint(&self) -> u64 {
        self.trace.finish()
    }
}

/// Future events, by their time and then in the order of their addition.
pub(crate) struct PendingEvents<T> {
    events: BTreeMap<(Millis, u64), T>,
    added: u64,
}

impl<T> PendingEvents<T> {
    pub(crate) fn new() -> Self {
        Self {
            events: BTreeMap::new(),
            added: 0,
        }
    }

    pub(crate) fn add(&mut self, at: Millis, event: T) {
        self.added += 1;
        self.events.insert((at, self.added), event);
    }

    /// Returns the time of the next event, or [`Millis::MAX`].
    pub(crate) fn next_at(&self) -> Millis {
        let first = self.events.first_key_value();
        first.map_or(Millis::MAX, |((at, _), _)| *at)
    }

    pub(crate) fn pop_due(&mut self, now: Millis) -> Option<T> {
        if self.next_at() > now {
            return None;
        }
        self.events.pop_first().map(|(_, event)| event)
    }
}
