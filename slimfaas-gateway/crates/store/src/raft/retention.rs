//! Log retention: decides up to which entry the log is purged, and when the leader waits for a
//! follower.
//!
//! The log never exceeds its budget for the sake of a follower. The leader slows down before that,
//! so that a follower that is merely slower does not need one snapshot after the other.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use slimfaas_platform::clock::Instant;

use crate::budget::StoreBudget;

/// The log is purged in steps of at most this size, so that none delays writes for long.
const STEP_BYTES_MAX: u64 = 512 << 10;

/// A follower that has not answered for this long is not waited for.
const SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct LogRetention {
    budget: StoreBudget,
    /// Bytes of all entries since the log was opened, purged or not.
    total: u64,
    /// Index of the last purged entry, and `total` as of that entry.
    purged: (u64, u64),
    /// The same for one retained entry per step.
    marks: VecDeque<(u64, u64)>,
    /// The last entry that each follower has or is getting as a snapshot, and the time of its last
    /// answer.
    followers: BTreeMap<u64, (u64, Instant)>,
}

impl LogRetention {
    pub(super) fn new(budget: StoreBudget, purged: u64) -> Self {
        Self {
            budget,
            total: 0,
            purged: (purged, 0),
            marks: VecDeque::new(),
            followers: BTreeMap::new(),
        }
    }

    pub(super) fn wrote(&mut self, index: u64, bytes: usize) {
        // The log was truncated, or this is another part of the entry.
        while self
            .marks
            .pop_back_if(|(marked, _)| *marked >= index)
            .is_some()
        {}
        self.total += bytes as u64;
        let (_, marked) = self.marks.back().unwrap_or(&self.purged);
        if self.total - marked >= (self.budget.log / 8).min(STEP_BYTES_MAX) {
            self.marks.push_back((index, self.total));
        }
    }

    pub(super) fn purged(&mut self, upto: u64) {
        self.purged = (upto, self.total - self.bytes_after(upto));
        self.marks.retain(|(index, _)| *index > upto);
    }

    /// Records that a follower has answered, and needs no entry up to `index`.
    pub(super) fn answered(&mut self, node: u64, index: u64, now: Instant) {
        self.followers
            .retain(|_, (_, at)| now.saturating_duration_since(*at) < SILENCE_MAX);
        let known = self.followers.get(&node).map_or(0, |(known, _)| *known);
        self.followers.insert(node, (known.max(index), now));
    }

    /// Returns the last entry of the slowest follower that can catch up from the log.
    pub(super) fn slowest(&self, now: Instant) -> Option<u64> {
        let active = self
            .followers
            .values()
            .filter(|(_, at)| now.saturating_duration_since(*at) < SILENCE_MAX);
        active
            .map(|(index, _)| *index)
            .filter(|index| *index >= self.purged.0)
            .min()
    }

    /// Returns the bytes of the entries after `index`, rounded up to a step.
    fn bytes_after(&self, index: u64) -> u64 {
        let before = self
            .marks
            .partition_point(|(marked, _)| *marked <= index)
            .checked_sub(1);
        self.total - before.map_or(self.purged.1, |at| self.marks[at].1)
    }

    /// Returns the entry up to which the next step purges, if any.
    pub(super) fn surplus(&self, applied: u64, now: Instant) -> Option<u64> {
        let (index, marked) = *self.marks.front().filter(|(index, _)| *index <= applied)?;
        let is_needed = self.total - marked < self.budget.log
            || self.slowest(now).is_some_and(|has| has < index);
        (!is_needed || self.total - self.purged.1 > self.budget.log_max).then_some(index)
    }

    /// Returns whether a follower is about to fall behind the retained log.
    pub(super) fn is_congested(&self, now: Instant) -> bool {
        self.slowest(now)
            .is_some_and(|has| self.bytes_after(has) > self.budget.log_max / 2)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    /// Returns a log of entries of 100 bytes, which retains 4 of them, and at most 10.
    fn log(entries: u64) -> LogRetention {
        let mut log = LogRetention::new(
            StoreBudget {
                log: 400,
                log_max: 1000,
                ..StoreBudget::largest()
            },
            0,
        );
        (1..=entries).for_each(|index| log.wrote(index, 100));
        log
    }

    fn purge(log: &mut LogRetention, applied: u64, now: Instant) -> u64 {
        while let Some(upto) = log.surplus(applied, now) {
            log.purged(upto);
        }
        log.purged.0
    }

    #[test]
    fn purges_applied_entries_beyond_the_budget() {
        let (mut log, now) = (log(20), clock::now());
        assert_eq!(purge(&mut log, 3, now), 3);
        assert_eq!(purge(&mut log, 20, now), 16);
    }

    #[test]
    fn waits_for_a_follower_while_it_answers() {
        let (mut log, now) = (log(10), clock::now());
        log.answered(7, 2, now);
        assert_eq!((purge(&mut log, 10, now), log.is_congested(now)), (2, true));
        assert!(!log.is_congested(now + SILENCE_MAX));
        log.answered(7, 5, now);
        assert_eq!(
            (purge(&mut log, 10, now), log.is_congested(now)),
            (5, false)
        );
        assert_eq!(purge(&mut log, 10, now + SILENCE_MAX), 6);
    }

    #[test]
    fn never_exceeds_the_maximum_for_a_follower() {
        let (mut log, now) = (log(20), clock::now());
        log.answered(7, 2, now);
        assert_eq!(
            (purge(&mut log, 20, now), log.is_congested(now)),
            (16, false)
        );
    }
}
