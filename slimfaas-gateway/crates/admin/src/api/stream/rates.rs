//! Rates of counters that only grow, over about the last half minute. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slimfaas_model::stats::BUCKETS_MICROS;

/// Time constant of the exponential decay: counts of this age have a weight of 1/e.
const MEMORY: Duration = Duration::from_secs(30);

/// Counters of durations: the last one has no upper bound.
const BUCKETS: usize = BUCKETS_MICROS.len() + 1;

/// Requests per second below which a function counts as quiet: one in about three minutes.
const QUIET_RATE: f64 = 0.005;

/// Decimals of the rates that gateways add up. The rate of a quiet function soon rounds to zero.
const SENT_DECIMALS: i32 = 5;

/// The time that recent counts cover. All counters are read together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RateWindow {
    seconds: f64,
    /// The part of earlier counts that remains.
    decay: f64,
}

impl RateWindow {
    pub(super) fn advance(&mut self, elapsed: Duration) {
        self.decay = (-elapsed.as_secs_f64() / MEMORY.as_secs_f64()).exp();
        self.seconds = self.seconds * self.decay + elapsed.as_secs_f64();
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
    fn update(&mut self, total: u64, window: RateWindow) -> u64 {
        // A counter starts again if its function was deleted and created.
        let new = total.checked_sub(self.total).unwrap_or(total);
        self.total = total;
        self.recent = self.recent * window.decay + new as f64;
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
    pub(super) fn update(&mut self, durations: &[u64], errors: u64, window: RateWindow) -> u64 {
        self.errors.update(errors, window);

        let mut new_requests = 0;
        for (bucket, total) in self.durations.iter_mut().zip(durations) {
            new_requests += bucket.update(*total, window);
        }
        new_requests
    }

    /// Returns the number of new cold starts.
    pub(super) fn update_cold_starts(&mut self, total: u64) -> u64 {
        let new = total.saturating_sub(self.cold_starts);
        self.cold_starts = total;
        new
    }

    pub(super) fn histogram(&self, window: RateWindow) -> RequestHistogram {
        let mut histogram = RequestHistogram::default();
        for (bucket, count) in self.durations.iter().enumerate() {
            let rate = rounded(window.per_second(count.recent), SENT_DECIMALS);
            if rate > 0.0 {
                histogram.buckets.insert(bucket, rate);
            }
        }
        histogram.errors = rounded(window.per_second(self.errors.recent), SENT_DECIMALS);
        histogram
    }
}

/// Requests per second by duration. Unlike [`RequestRates`], these can be added up.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct RequestHistogram {
    /// The rates above zero, by their index in [`BUCKETS_MICROS`].
    buckets: BTreeMap<usize, f64>,
    errors: f64,
}

impl RequestHistogram {
    /// Adds the requests of another function or gateway.
    pub(super) fn add(&mut self, other: &Self) {
        for (bucket, rate) in &other.buckets {
            *self.buckets.entry(*bucket).or_default() += rate;
        }
        self.errors += other.errors;
    }

    pub(super) fn rates(&self) -> RequestRates {
        let requests: f64 = self.buckets.values().sum();
        if requests < QUIET_RATE {
            return RequestRates::default();
        }

        RequestRates {
            per_second: rounded(requests, 2),
            error_ratio: rounded((self.errors / requests).min(1.0), 3),
            p95_ms: Some(self.quantile(0.95 * requests)),
        }
    }

    /// The duration, in milliseconds, that `rank` requests did not exceed.
    fn quantile(&self, rank: f64) -> u64 {
        let mut faster_requests = 0.0;
        let mut lower_micros = 0;

        for (bucket, upper_micros) in BUCKETS_MICROS.into_iter().enumerate() {
            let rate = self.buckets.get(&bucket).copied().unwrap_or_default();
            if faster_requests + rate >= rank {
                // Linear interpolation within the bucket, as in Prometheus.
                let fraction = (rank - faster_requests) / rate;
                let micros = lower_micros as f64 + fraction * (upper_micros - lower_micros) as f64;
                return (micros / 1000.0).round() as u64;
            }
            faster_requests += rate;
            lower_micros = upper_micros;
        }

        // The last bucket has no upper bound.
        lower_micros / 1000
    }
}

/// Requests of one caller to one function.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentCalls {
    calls: RecentCount,
    errors: RecentCount,
}

impl RecentCalls {
    pub(super) fn update(&mut self, calls: u64, errors: u64, window: RateWindow) {
        self.calls.update(calls, window);
        self.errors.update(errors, window);
    }

    pub(super) fn rates(&self, window: RateWindow) -> CallRates {
        CallRates {
            calls: rounded(window.per_second(self.calls.recent), SENT_DECIMALS),
            errors: rounded(window.per_second(self.errors.recent), SENT_DECIMALS),
        }
    }
}

/// Calls and failed calls per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct CallRates {
    calls: f64,
    errors: f64,
}

impl CallRates {
    pub(super) fn add(&mut self, other: Self) {
        self.calls += other.calls;
        self.errors += other.errors;
    }

    pub(super) fn per_second(self) -> f64 {
        rounded(self.calls, 2)
    }

    /// Returns the fraction of calls that failed; 0 once the rate has decayed to nothing.
    pub(super) fn error_ratio(self) -> f64 {
        if self.per_second() == 0.0 {
            return 0.0;
        }
        rounded((self.errors / self.calls).min(1.0), 3)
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
        window: &mut RateWindow,
    ) -> RequestRates {
        for _ in 0..seconds {
            window.advance(Duration::from_secs(1));
            let mut totals = requests.durations.map(|count| count.total);
            totals[4] += per_second;
            let errors = requests.errors.total + per_second / 10;
            requests.update(&totals, errors, *window);
        }
        requests.histogram(*window).rates()
    }

    #[test]
    fn follows_the_rate_and_forgets_it() {
        let mut requests = RecentRequests::default();
        let mut window = RateWindow::default();
        assert_eq!(requests.histogram(window).rates(), RequestRates::default());

        let expected = RequestRates {
            per_second: 100.0,
            error_ratio: 0.1,
            p95_ms: Some(8),
        };
        assert_eq!(
            after(1, 100, &mut requests, &mut window),
            expected,
            "also after the first second"
        );
        assert_eq!(after(200, 100, &mut requests, &mut window), expected);

        let later = after(30, 0, &mut requests, &mut window);
        assert!((30.0..40.0).contains(&later.per_second), "{later:?}");

        assert_eq!(
            after(300, 0, &mut requests, &mut window),
            RequestRates::default()
        );
    }

    #[test]
    fn a_counter_may_start_again() {
        let mut window = RateWindow::default();
        window.advance(Duration::from_secs(1));
        let mut calls = RecentCalls::default();
        calls.update(1_000_000, 0, window);
        calls.update(10, 5, window);

        assert!(calls.rates(window).per_second() > 0.0);
    }

    #[test]
    fn zero_has_no_sign() {
        assert_eq!(rounded(-0.0, 2).to_string(), "0");
    }

    #[test]
    fn sums_functions() {
        let mut window = RateWindow::default();
        let mut one = RecentRequests::default();
        let mut all = RequestHistogram::default();
        after(10, 50, &mut one, &mut window);

        all.add(&one.histogram(window));
        all.add(&one.histogram(window));

        assert_eq!(
            all.rates(),
            RequestRates {
                per_second: 100.0,
                error_ratio: 0.1,
                p95_ms: Some(8)
            }
        );
    }
}
