//! The log time, by which timers, ages and schedules work on every node.
//!
//! It follows the leader's wall clock, but no jump of it: it advances with the monotonic clock, and
//! a wall clock that is more than [`STEP_MAX_MS`] ahead is ignored until the clocks of most voters
//! confirm it. `docs/internals/storage-format.md` states the rule.

use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock::Instant;

/// Largest step that the log time accepts from an unconfirmed wall clock, such as that of a new
/// leader. Requests that await a report lose this much of their timeout, and after the clock is
/// corrected, schedules pause for as long.
pub(super) const STEP_MAX_MS: u64 = 10_000;

pub(super) struct LogTime {
    /// Log time in Unix milliseconds; zero if the log has no entry yet.
    ms: u64,
    /// Instant at which `ms` was reached.
    at: Instant,
    /// The last time that the wall clock confirmed.
    agreed_ms: u64,
}

impl LogTime {
    pub(super) fn new(at: Instant) -> Self {
        Self {
            ms: 0,
            at,
            agreed_ms: 0,
        }
    }

    fn now(&self, at: Instant) -> u64 {
        let elapsed = at.saturating_duration_since(self.at);
        self.ms.saturating_add(millis(elapsed))
    }

    /// The time stamp of a new entry.
    pub(super) fn stamp(&mut self, wall_ms: u64, at: Instant) -> u64 {
        let now = self.now(at);
        if self.ms == 0 || (now..=now.saturating_add(STEP_MAX_MS)).contains(&wall_ms) {
            self.agreed_ms = wall_ms;
            return wall_ms;
        }
        now
    }

    pub(super) fn agreed_ms(&self) -> u64 {
        self.agreed_ms
    }

    /// Records that an entry with this time was applied.
    pub(super) fn reached(&mut self, ms: u64, at: Instant) {
        // An older stamp only shows how long its entry took.
        if ms > self.now(at) {
            self.ms = ms;
            self.at = at;
        }
        if self.agreed_ms == 0 {
            self.agreed_ms = ms;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use slimfaas_platform::clock;

    use super::*;

    const DAY: u64 = 24 * 3600 * 1000;

    #[test]
    fn advances_while_wall_clocks_are_set_back() {
        let begin = clock::now();
        let after = |ms| begin + Duration::from_millis(ms);
        let mut time = LogTime {
            ms: 1000,
            at: begin,
            agreed_ms: 0,
        };
        assert_eq!(time.stamp(0, after(50)), 1050);

        // Stamped earlier, applied now.
        time.reached(1030, after(50));
        assert_eq!(time.stamp(0, after(60)), 1060);

        // A leader whose clock was ahead moves the time of all later entries.
        time.reached(51_000, after(60));
        time.reached(1100, after(100));
        assert_eq!(time.stamp(1100, after(1060)), 52_000);
    }

    #[test]
    fn ignores_jumps_of_the_wall_clock() {
        let begin = clock::now();
        let mut time = LogTime {
            ms: DAY,
            at: begin,
            agreed_ms: DAY,
        };
        let second = begin + Duration::from_secs(1);

        assert_eq!(time.stamp(DAY + 5000, second), DAY + 5000);
        assert_eq!(time.stamp(DAY + 11_000, second), DAY + 11_000);
        assert_eq!(time.stamp(DAY + 11_001, second), DAY + 1000);

        // A new leader whose clock is less than a minute ahead.
        assert_eq!(time.stamp(DAY + 51_000, second), DAY + 1000);
        assert_eq!(time.stamp(31 * DAY, second), DAY + 1000);
        assert_eq!(time.agreed_ms(), DAY + 11_000);
        assert_eq!(
            LogTime::new(begin).stamp(31 * DAY, second),
            31 * DAY,
            "a new log has no other time"
        );
    }
}
