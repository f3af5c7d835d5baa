//! Predicts the next call of a sleeping function whose calls are periodic. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_platform::clock::Tick;

/// Shortest gap between calls that is recorded; after shorter ones, most functions are still awake.
const GAP_MIN: Duration = Duration::from_secs(600);
/// Number of gaps that are kept.
const GAPS: usize = 8;
/// Minimum number of gaps for a forecast.
const GAPS_MIN: usize = 5;
/// Replicas that wait longer than this for a call cost more than its cold start.
const WAIT_MAX: Duration = Duration::from_secs(900);
/// Fraction by which a call may come earlier or later than the recorded gaps suggest.
const MARGIN: f64 = 0.05;

/// The call history of one function.
#[derive(Clone, Debug)]
pub(crate) struct CallForecast {
    last_call: Tick,
    /// Times between consecutive calls, oldest first.
    gaps: VecDeque<Duration>,
}

/// The next call, as times from this moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedCall {
    /// The call is not expected before this much time has passed.
    In(Duration),
    /// The call is expected at any moment within this time.
    Now(Duration),
}

impl Default for CallForecast {
    fn default() -> Self {
        Self {
            last_call: Tick::NEVER,
            gaps: VecDeque::new(),
        }
    }
}

impl CallForecast {
    /// Records the last call and predicts the next. `None`: calls are not periodic, or the next one
    /// is overdue.
    pub(crate) fn expected(&mut self, last_call: Tick, now: Tick) -> Option<ExpectedCall> {
        self.record(last_call);

        let (shortest, longest) = self.usual_gap()?;
        let earliest = shortest.mul_f64(1.0 - MARGIN);
        let latest = longest.mul_f64(1.0 + MARGIN);
        if latest - earliest > WAIT_MAX {
            return None;
        }

        let elapsed = last_call.until(now);
        if elapsed < earliest {
            Some(ExpectedCall::In(earliest - elapsed))
        } else if elapsed < latest {
            Some(ExpectedCall::Now(latest - elapsed))
        } else {
            None
        }
    }

    fn record(&mut self, last_call: Tick) {
        if last_call <= self.last_call {
            return;
        }

        let gap = self.last_call.until(last_call);
        if self.last_call != Tick::NEVER && gap >= GAP_MIN {
            self.gaps.push_back(gap);
            self.gaps.drain(..self.gaps.len().saturating_sub(GAPS));
        }
        self.last_call = last_call;
    }

    /// Returns the bounds of all gaps but one, which may be an outlier.
    fn usual_gap(&self) -> Option<(Duration, Duration)> {
        if self.gaps.len() < GAPS_MIN {
            return None;
        }

        let mut sorted: Vec<Duration> = self.gaps.iter().copied().collect();
        sorted.sort_unstable();
        let but_one = sorted
            .windows(sorted.len() - 1)
            .map(|gaps| (gaps[0], gaps[gaps.len() - 1]));
        but_one.min_by_key(|(shortest, longest)| *longest - *shortest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    /// Calls that found the function asleep, in minutes; then what is expected at `now`.
    fn expected(calls: &[u64], now: u64) -> Option<ExpectedCall> {
        let mut forecast = CallForecast::default();
        for call in calls {
            forecast.expected(Tick(call * MINUTE), Tick(call * MINUTE));
        }
        let last = calls.last().map_or(Tick::NEVER, |last| Tick(last * MINUTE));
        forecast.expected(last, Tick(now * MINUTE))
    }

    fn minutes(minutes: u64) -> Duration {
        Duration::from_secs(minutes * 60)
    }

    #[test]
    fn hourly_calls_are_expected_a_little_early() {
        let hourly = [1, 61, 121, 181, 241, 301];
        assert_eq!(expected(&hourly[..5], 302), None, "four gaps are too few");
        assert_eq!(expected(&hourly, 311), Some(ExpectedCall::In(minutes(47))));
        assert_eq!(expected(&hourly, 358), Some(ExpectedCall::Now(minutes(6))));
        assert_eq!(expected(&hourly, 364), None, "it did not come");
        // The missed call is an outlier.
        assert_eq!(
            expected(&[1, 61, 121, 181, 241, 301, 421], 431),
            Some(ExpectedCall::In(minutes(47)))
        );
    }

    #[test]
    fn irregular_calls_have_no_forecast() {
        assert_eq!(expected(&[], 5), None);
        assert_eq!(expected(&[1, 61, 141, 161, 241, 331, 401], 402), None);
        // Calls of a function that is awake anyway.
        assert_eq!(expected(&[1, 2, 3, 4, 5, 6, 7, 8, 9], 9), None);
        // Daily, but within two hours: waiting for it would cost more than its cold start.
        let day = 24 * 60;
        let daily = [
            1,
            day,
            2 * day + 60,
            3 * day,
            4 * day + 60,
            5 * day,
            6 * day + 60,
        ];
        assert_eq!(expected(&daily, 6 * day + 61), None);
    }

    #[test]
    fn only_the_last_gaps_count() {
        let calls: Vec<u64> = (0..20)
            .map(|hour| 1 + hour * 60)
            .chain((0..9).map(|third| 1201 + third * 20))
            .collect();
        assert_eq!(expected(&calls, 1361), Some(ExpectedCall::In(minutes(19))));
    }
}
