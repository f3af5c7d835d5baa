//! The retry budget, which slows down the retries of a function whose calls keep failing.
//!
//! Pure. A call's first attempt and its first retry are free. Each further retry costs a token, and
//! successes earn tokens, as in Finagle, linkerd and gRPC. Without a token, a retry is *postponed*.
//! Tokens release postponed retries, and so do single *probes*, ever more rarely. The budget only
//! postpones: its user runs a call's remaining retries once the call has been failing for
//! [`POSTPONEMENT_DEFAULT`].

use std::time::Duration;

use crate::codec::record;

/// Default time from a call's first failure after which the budget no longer applies to it.
pub const POSTPONEMENT_DEFAULT: Duration = Duration::from_secs(3600);

/// Tokens of a full budget, unless one call has more retries.
const TOKENS_FULL: u64 = 10;

/// A probe follows the last one after this fraction of the time for which calls have been failing,
/// and at least after the minimum.
const PROBE_INTERVAL_DIVISOR: u64 = 4;
const PROBE_INTERVAL_MIN_MS: u64 = 1000;

record! {
    /// The retry budget of one function. Times are milliseconds of any monotonic clock.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct RetryBudget {
        tokens: u64,
        /// Time of the first failure since the last success or pause.
        failing_since_ms: Option<u64>,
        next_probe_ms: u64,
    }
}

impl Default for RetryBudget {
    fn default() -> Self {
        Self {
            tokens: TOKENS_FULL,
            failing_since_ms: None,
            next_probe_ms: 0,
        }
    }
}

impl RetryBudget {
    /// Pays for a retry. Returns false if no token is left.
    pub fn take_token(&mut self) -> bool {
        let has_token = self.tokens > 0;
        self.tokens = self.tokens.saturating_sub(1);
        has_token
    }

    /// Returns whether a postponed retry may run now, for a token or as a probe.
    pub fn release(&mut self, now_ms: u64) -> bool {
        if self.take_token() {
            return true;
        }
        if now_ms < self.next_probe_ms {
            return false;
        }

        let failing_ms = now_ms.saturating_sub(self.failing_since_ms.unwrap_or(now_ms));
        let interval_ms = (failing_ms / PROBE_INTERVAL_DIVISOR).max(PROBE_INTERVAL_MIN_MS);
        self.next_probe_ms = now_ms.saturating_add(interval_ms);
        true
    }

    /// Returns the time of the next probe, in milliseconds.
    pub fn next_probe_ms(&self) -> u64 {
        self.next_probe_ms
    }

    /// Returns whether an attempt has failed since the last success.
    pub fn is_failing(&self) -> bool {
        self.failing_since_ms.is_some()
    }

    /// Records that no call is failing, although none has succeeded: they have become dead letters.
    /// The time until the next failure does not make probes rarer.
    pub fn record_pause(&mut self) {
        *self = Self {
            tokens: self.tokens,
            ..Self::default()
        };
    }

    /// Records a failed attempt of a call whose policy has this many `retries`.
    pub fn record_failure(&mut self, now_ms: u64, retries: u64) {
        // A full budget pays for all retries of one call.
        if self.failing_since_ms.is_none() && self.tokens >= TOKENS_FULL {
            self.tokens = self.tokens.max(retries);
        }
        self.failing_since_ms.get_or_insert(now_ms);
    }

    /// Records the success of a call, which earns a token and allows a probe at once.
    pub fn record_success(&mut self) {
        *self = Self {
            tokens: (self.tokens + 1).min(TOKENS_FULL),
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the postponed retries that are released at `now_ms`.
    fn spend(budget: &mut RetryBudget, now_ms: u64) -> usize {
        (0..100).take_while(|_| budget.release(now_ms)).count()
    }

    #[test]
    fn a_full_budget_has_ten_tokens_or_the_retries_of_one_call() {
        for (retries, tokens) in [(3, 10), (20, 20)] {
            let mut budget = RetryBudget::default();
            budget.record_failure(0, retries);

            assert_eq!(spend(&mut budget, 0), tokens + 1);
        }
    }

    #[test]
    fn probes_follow_after_a_quarter_of_the_failing_time() {
        let mut budget = RetryBudget::default();
        budget.record_failure(0, 3);
        spend(&mut budget, 2000);

        for (now_ms, probes, next_ms) in [(2999, 0, 3000), (40_000, 1, 50_000)] {
            assert_eq!(spend(&mut budget, now_ms), probes);
            assert_eq!(budget.next_probe_ms(), next_ms);
        }
    }

    #[test]
    fn a_pause_restarts_the_probes_and_earns_no_token() {
        let mut budget = RetryBudget::default();
        budget.record_failure(0, 3);
        spend(&mut budget, 40_000);

        budget.record_pause();
        budget.record_failure(41_000, 3);

        assert_eq!(spend(&mut budget, 41_000), 1);
        assert_eq!(budget.next_probe_ms(), 42_000);
    }

    #[test]
    fn successes_earn_up_to_ten_tokens_and_a_probe() {
        for (successes, tokens) in [(1, 1), (100, 10)] {
            let mut budget = RetryBudget::default();
            spend(&mut budget, 0);
            for _ in 0..successes {
                budget.record_success();
            }

            assert_eq!(spend(&mut budget, 0), tokens + 1);
        }
    }
}
