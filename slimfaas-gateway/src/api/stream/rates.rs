//! Rates of counters that only grow, over about the last half minute. Pure.

use std::time::Duration;

use slimfaas_model::stats::BUCKETS_MICROS;

/// Time constant of the exponential decay: counts of this age have a weight of 1/e.
const MEMORY: Duration = Duration::from_secs(30);

/// Counters of durations: the last one has no upper bound.
const BUCKETS: usize = BUCKETS_MICROS.len() + 1;

/// The time that recent counts cover. All counters are read together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Covered {
    seconds: f64,
    /// The part of earlier counts that remains.
    kept: f64,
}

impl Covered {
    pub(super) fn advance(&mut self, elapsed: Duration) {
        self.kept = (-elapsed.as_secs_f64() / MEMORY.as_secs_f64()).exp();
        self.seconds = self.seconds * self.kept + elapsed.as_secs_f64();
    }

    fn per_second(self, recent: f64) -> f64 {
        if self.seconds > 0.0 {
            recent / self.seconds
        } else {
            0.0
        }
    }
}

/// A counter, and what it has counted lately.
#[derive(Clone, Copy, Debug, Default)]
struct RecentCount {
    total: u64,
    recent: f64,
}

impl RecentCount {
    /// Updates the counter to `total`, and returns the increase.
    fn follow(&mut self, total: u64, covered: Covered) -> u64 {
        // A counter starts again if its function was deleted and created.
        let new = total.checked_sub(self.total).unwrap_or(total);
        *self = Self {
            total,
            recent: self.recent * covered.kept + new as f64,
        };
        new
    }
}

/// Requests by duration, and how many of them failed.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentRequests {
    durations: [RecentCount; BUCKETS],
    errors: RecentCount,
    cold_starts: u64,
}

/// Request rates of one function or of all. They are rounded, so that a quiet function soon stops
/// changing.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RequestRates {
    pub(super) per_second: f64,
    /// Fraction of requests with a status of 500 or more.
    pub(super) error_ratio: f64,
    pub(super) p95_ms: Option<u64>,
}

impl RecentRequests {
    /// Returns the number of new requests.
    pub(super) fn follow(&mut self, durations: &[u64], errors: u64, covered: Covered) -> u64 {
        self.errors.follow(errors, covered);
        self.durations
            .iter_mut()
            .zip(durations)
            .map(|(recent, total)| recent.follow(*total, covered))
            .sum()
    }

    /// Returns the number of new cold starts.
    pub(super) fn follow_starts(&mut self, total: u64) -> u64 {
        total.saturating_sub(std::mem::replace(&mut self.cold_starts, total))
    }

    /// Adds the recent requests of another function.
    pub(super) fn add(&mut self, other: &Self) {
        for (sum, one) in self.durations.iter_mut().zip(&other.durations) {
            sum.recent += one.recent;
        }
        self.errors.recent += other.errors.recent;
    }

    pub(super) fn rates(&self, covered: Covered) -> RequestRates {
        let requests: f64 = self.durations.iter().map(|count| count.recent).sum();
        // Less than one request in three minutes.
        if covered.per_second(requests) < 0.005 {
            return RequestRates::default();
        }
        RequestRates {
            per_second: rounded(covered.per_second(requests), 2),
            error_ratio: rounded((self.errors.recent / requests).min(1.0), 3),
            p95_ms: Some(self.quantile(0.95 * requests)),
        }
    }

    /// The duration, in milliseconds, that `rank` requests did not exceed.
    fn quantile(&self, rank: f64) -> u64 {
        let (mut below, mut lower) = (0.0, 0);
        for (count, upper) in self.durations.iter().zip(BUCKETS_MICROS) {
            if below + count.recent >= rank {
                let part = (rank - below) / count.recent;
                return ((lower as f64 + part * (upper - lower) as f64) / 1000.0).round() as u64;
            }
            below += count.recent;
            lower = upper;
        }
        lower / 1000
    }
}

/// Requests of one caller to one function.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentCalls {
    calls: RecentCount,
    errors: RecentCount,
}

impl RecentCalls {
    pub(super) fn follow(&mut self, calls: u64, errors: u64, covered: Covered) {
        self.calls.follow(calls, covered);
        self.errors.follow(errors, covered);
    }

    /// Returns the calls per second, and the fraction that failed.
    pub(super) fn rates(&self, covered: Covered) -> (f64, f64) {
        let per_second = rounded(covered.per_second(self.calls.recent), 2);
        let ratio = if per_second > 0.0 {
            self.errors.recent / self.calls.recent
        } else {
            0.0
        };
        (per_second, rounded(ratio.min(1.0), 3))
    }
}

pub(super) fn rounded(number: f64, decimals: i32) -> f64 {
    let factor = 10_f64.powi(decimals);
    // Adding zero turns -0.0, the sum of no numbers, into 0.0.
    (number * factor).round() / factor + 0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `per_second` requests in the bucket up to 8 ms, every tenth of which fails, for so many
    /// seconds.
    fn after(
        seconds: u64,
        per_second: u64,
        requests: &mut RecentRequests,
        covered: &mut Covered,
    ) -> RequestRates {
        for _ in 0..seconds {
            covered.advance(Duration::from_secs(1));
            let mut totals = requests.durations.map(|count| count.total);
            totals[4] += per_second;
            let errors = requests.errors.total + per_second / 10;
            requests.follow(&totals, errors, *covered);
        }
        requests.rates(*covered)
    }

    #[test]
    fn follows_the_rate_and_forgets_it() {
        let (mut requests, mut covered) = (RecentRequests::default(), Covered::default());
        assert_eq!(requests.rates(covered), RequestRates::default());
        let expected = RequestRates {
            per_second: 100.0,
            error_ratio: 0.1,
            p95_ms: Some(8),
        };
        assert_eq!(
            after(1, 100, &mut requests, &mut covered),
            expected,
            "also after the first second"
        );
        assert_eq!(after(200, 100, &mut requests, &mut covered), expected);
        let later = after(30, 0, &mut requests, &mut covered);
        assert!((30.0..40.0).contains(&later.per_second), "{later:?}");
        assert_eq!(
            after(300, 0, &mut requests, &mut covered),
            RequestRates::default()
        );
    }

    #[test]
    fn a_counter_may_start_again() {
        let mut covered = Covered::default();
        covered.advance(Duration::from_secs(1));
        let mut calls = RecentCalls::default();
        calls.follow(1_000_000, 0, covered);
        calls.follow(10, 5, covered);
        assert!(calls.rates(covered).0 > 0.0);
    }

    #[test]
    fn zero_has_no_sign() {
        assert_eq!(rounded(-0.0, 2).to_string(), "0");
    }

    #[test]
    fn sums_functions() {
        let mut covered = Covered::default();
        let (mut one, mut all) = (RecentRequests::default(), RecentRequests::default());
        after(10, 50, &mut one, &mut covered);
        all.add(&one);
        all.add(&one);
        assert_eq!(
            all.rates(covered),
            RequestRates {
                per_second: 100.0,
                error_ratio: 0.1,
                p95_ms: Some(8)
            }
        );
    }
}
