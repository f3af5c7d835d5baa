//! The retry budget, which slows down the retries of a client whose calls keep failing.
//!
//! Pure. A call's first attempt and its first retry are free. Each further retry costs a token, and
//! successes earn tokens, as in Finagle, linkerd and gRPC. Without a token, single retries are sent
//! as *probes*, ever more rarely. The budget only postpones: its user runs a call's remaining
//! retries once the call has been failing for [`POSTPONEMENT_DEFAULT`].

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
    /// The retry budget of one client of a function. Times are milliseconds of any monotonic clock.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct RetryBudget {
        tokens: u64,
        /// Time of the first failure since the last success or pause.
        failing_since_ms: Option<u64>,
        next_probe_ms: u64,
    }
}

/// The budget's decision on a retry that is not free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryGrant {
    /// A token has paid for the retry.
    Token,
    /// The retry may run as a probe, whose failure uses none of the call's retries.
    Probe,
    /// The retry must wait for a success, or for the next probe.
    Postponed {
        /// Time of the next probe, in milliseconds.
        until_ms: u64,
    },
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
    /// Decides on a retry that is due and not free, and deducts its cost.
    pub fn request(&mut self, now_ms: u64) -> RetryGrant {
        if self.tokens > 0 {
            self.tokens -= 1;
            return RetryGrant::Token;
        }
        if now_ms < self.next_probe_ms {
            return RetryGrant::Postponed {
                until_ms: self.next_probe_ms,
            };
        }

        let failing_ms = now_ms.saturating_sub(self.failing_since_ms.unwrap_or(now_ms));
        let interval_ms = (failing_ms / PROBE_INTERVAL_DIVISOR).max(PROBE_INTERVAL_MIN_MS);
        self.next_probe_ms = now_ms.saturating_add(interval_ms);
        RetryGrant::Probe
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

    /// Records the success of a call, which has `earned` tokens. They accumulate only until the
    /// budget is full, or has one for each of the `postponed` retries.
    pub fn record_success(&mut self, earned: u64, postponed: u64) {
        *self = Self {
            tokens: (self.tokens + earned).min(TOKENS_FULL.max(postponed)),
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the retries that tokens pay for. The request that finds none takes a probe.
    fn spend(budget: &mut RetryBudget, now_ms: u64) -> usize {
        let grants = std::iter::repeat_with(|| budget.request(now_ms));
        grants
            .take_while(|grant| *grant == RetryGrant::Token)
            .count()
    }

    #[test]
    fn a_full_budget_has_ten_tokens_or_the_retries_of_one_call() {
        for (retries, tokens) in [(3, 10), (20, 20)] {
            let mut budget = RetryBudget::default();
            budget.record_failure(0, retries);

            assert_eq!(spend(&mut budget, 0), tokens);
        }
    }

    #[test]
    fn probes_follow_after_a_quarter_of_the_failing_time() {
        let mut budget = RetryBudget::default();
        budget.record_failure(0, 3);
        spend(&mut budget, 2000);

        for (now_ms, expected) in [
            (2999, RetryGrant::Postponed { until_ms: 3000 }),
            (40_000, RetryGrant::Probe),
            (40_000, RetryGrant::Postponed { until_ms: 50_000 }),
        ] {
            assert_eq!(budget.request(now_ms), expected);
        }
    }

    #[test]
    fn a_pause_restarts_the_probes_and_earns_no_token() {
        let mut budget = RetryBudget::default();
        budget.record_failure(0, 3);
        spend(&mut budget, 40_000);

        budget.record_pause();
        budget.record_failure(41_000, 3);

        assert_eq!(budget.request(41_000), RetryGrant::Probe);
        let next = RetryGrant::Postponed { until_ms: 42_000 };
        assert_eq!(budget.request(41_000), next);
    }

    #[test]
    fn successes_earn_tokens_for_ten_retries_or_those_that_wait() {
        for (successes, postponed, tokens) in [(1, 0, 3), (100, 0, 10), (100, 50, 50)] {
            let mut budget = RetryBudget::default();
            spend(&mut budget, 0);
            for _ in 0..successes {
                budget.record_success(3, postponed);
            }

            assert_eq!(spend(&mut budget, 0), tokens);
        }
    }
}
