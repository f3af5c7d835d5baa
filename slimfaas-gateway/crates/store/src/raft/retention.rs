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

/// A small log is purged in this many steps.
const STEPS_MIN: u64 = 8;

/// A follower that has not answered for this long is not waited for.
const SILENCE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct LogRetention {
    budget: StoreBudget,
    /// Bytes of all entries since the log was opened, purged or not.
    total: u64,
    /// The last purged entry.
    purged: LogMark,
    /// One retained entry per step.
    marks: VecDeque<LogMark>,
    followers: BTreeMap<u64, FollowerProgress>,
}

/// The index of an entry, and [`LogRetention::total`] as of that entry.
#[derive(Clone, Copy, Debug)]
struct LogMark {
    index: u64,
    total: u64,
}

#[derive(Debug)]
struct FollowerProgress {
    /// The last entry that the follower has, or is getting as a snapshot.
    index: u64,
    answered_at: Instant,
}

impl FollowerProgress {
    fn is_active(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.answered_at) < SILENCE_MAX
    }
}

impl LogRetention {
    pub(super) fn new(budget: StoreBudget, purged: u64) -> Self {
        Self {
            budget,
            total: 0,
            purged: LogMark {
                index: purged,
                total: 0,
            },
            marks: VecDeque::new(),
            followers: BTreeMap::new(),
        }
    }

    pub(super) fn record_write(&mut self, index: u64, bytes: usize) {
        // The log was truncated, or this is another part of the entry.
        while self.marks.back().is_some_and(|mark| mark.index >= index) {
            self.marks.pop_back();
        }
        self.total += bytes as u64;

        let step_bytes = (self.budget.log / STEPS_MIN).min(STEP_BYTES_MAX);
        let previous = self.marks.back().unwrap_or(&self.purged);
        if self.total - previous.total >= step_bytes {
            self.marks.push_back(LogMark {
                index,
                total: self.total,
            });
        }
    }

    pub(super) fn record_purge(&mut self, upto: u64) {
        self.purged = LogMark {
            index: upto,
            total: self.total - self.bytes_after(upto),
        };
        self.marks.retain(|mark| mark.index > upto);
    }

    /// Records that a follower has answered, and needs no entry up to `index`.
    pub(super) fn answered(&mut self, node: u64, index: u64, now: Instant) {
        self.followers.retain(|_, follower| follower.is_active(now));

        let previous = self.followers.get(&node);
        let progress = FollowerProgress {
            index: previous.map_or(index, |follower| follower.index.max(index)),
            answered_at: now,
        };
        self.followers.insert(node, progress);
    }

    /// Returns the last entry of the slowest follower that can catch up from the log.
    pub(super) fn slowest_follower_index(&self, now: Instant) -> Option<u64> {
        self.followers
            .values()
            .filter(|follower| follower.is_active(now) && follower.index >= self.purged.index)
            .map(|follower| follower.index)
            .min()
    }

    /// Returns the bytes of the entries after `index`, rounded up to a step.
    fn bytes_after(&self, index: u64) -> u64 {
        let mark = match self.marks.partition_point(|mark| mark.index <= index) {
            0 => self.purged,
            passed => self.marks[passed - 1],
        };
        self.total - mark.total
    }

    /// Returns the entry up to which the next step purges, if any.
    pub(super) fn surplus(&self, applied: u64, now: Instant) -> Option<u64> {
        let step = self.marks.front().filter(|mark| mark.index <= applied)?;
        if self.total - self.purged.total > self.budget.log_max {
            return Some(step.index);
        }

        let is_within_budget = self.total - step.total < self.budget.log;
        let follower_needs_it = self
            .slowest_follower_index(now)
            .is_some_and(|index| index < step.index);
        if is_within_budget || follower_needs_it {
            return None;
        }
        Some(step.index)
    }

    /// Returns whether a follower is about to fall behind the retained log.
    pub(super) fn is_congested(&self, now: Instant) -> bool {
        self.slowest_follower_index(now)
            .is_some_and(|index| self.bytes_after(index) > self.budget.log_max / 2)
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    /// Returns a log of entries of 100 bytes, which retains 4 of them, and at most 10.
    fn log(entries: u64) -> LogRetention {
        let budget = StoreBudget {
            log: 400,
            log_max: 1000,
            ..StoreBudget::largest()
        };
        let mut log = LogRetention::new(budget, 0);
        for index in 1..=entries {
            log.record_write(index, 100);
        }
        log
    }

    fn purge(log: &mut LogRetention, applied: u64, now: Instant) -> u64 {
        while let Some(upto) = log.surplus(applied, now) {
            log.record_purge(upto);
        }
        log.purged.index
    }

    #[test]
    fn purges_applied_entries_beyond_the_budget() {
        let mut log = log(20);
        let now = clock::now();

        assert_eq!(purge(&mut log, 3, now), 3);
        assert_eq!(purge(&mut log, 20, now), 16);
    }

    #[test]
    fn waits_for_a_follower_while_it_answers() {
        let mut log = log(10);
        let now = clock::now();

        log.answered(7, 2, now);
        assert_eq!(purge(&mut log, 10, now), 2);
        assert!(log.is_congested(now));
        assert!(!log.is_congested(now + SILENCE_MAX));

        log.answered(7, 5, now);
        assert_eq!(purge(&mut log, 10, now), 5);
        assert!(!log.is_congested(now));
        assert_eq!(purge(&mut log, 10, now + SILENCE_MAX), 6);
    }

    #[test]
    fn never_exceeds_the_maximum_for_a_follower() {
        let mut log = log(20);
        let now = clock::now();
        log.answered(7, 2, now);

        assert_eq!(purge(&mut log, 20, now), 16);
        assert!(!log.is_congested(now));
    }
}
