//! When a sleeping function will be called next, if its calls come by the clock. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use slimfaas_runtime::clock::Tick;

/// After shorter gaps, most functions are still awake.
const GAP_MIN: Duration = Duration::from_secs(600);
/// Gaps that are remembered,
const GAPS: usize = 8;
/// and from how many something follows.
const GAPS_MIN: usize = 5;
/// Replicas that wait longer than this for a call cost more than its cold start.
const WAIT_MAX: Duration = Duration::from_secs(900);
/// How much earlier or later than ever before a call may come.
const MARGIN: f64 = 0.05;

/// What is remembered of one function.
#[derive(Clone, Debug)]
pub(crate) struct CallForecast {
    last_call: Tick,
    /// Between a call and the next one, the latest last.
    gaps: VecDeque<Duration>,
}

/// The next call, as times from this moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedCall {
    /// Not before this time.
    In(Duration),
    /// At any moment, for this time.
    Now(Duration),
}

impl Default for CallForecast {
    fn default() -> Self {
        Self { last_call: Tick::NEVER, gaps: VecDeque::new() }
    }
}

impl CallForecast {
    /// Follows the function's last call. `None`: its calls do not come by the clock, or this one is overdue.
    pub(crate) fn expected(&mut self, last_call: Tick, now: Tick) -> Option<ExpectedCall> {
        if self.last_call < last_call {
            let gap = self.last_call.until(last_call);
            if self.last_call != Tick::NEVER && gap >= GAP_MIN {
                self.gaps.push_back(gap);
                self.gaps.drain(..self.gaps.len().saturating_sub(GAPS));
            }
            self.last_call = last_call;
        }
        let (shortest, longest) = self.usual_gap()?;
        let (from, until) = (shortest.mul_f64(1.0 - MARGIN), longest.mul_f64(1.0 + MARGIN));
        if until - from > WAIT_MAX {
            return None;
        }
        let since = last_call.until(now);
        match from.checked_sub(since).filter(|left| !left.is_zero()) {
            Some(left) => Some(ExpectedCall::In(left)),
            None => until.checked_sub(since).filter(|left| !left.is_zero()).map(ExpectedCall::Now),
        }
    }

    /// The bounds of all gaps but one, which may be an exception.
    fn usual_gap(&self) -> Option<(Duration, Duration)> {
        if self.gaps.len() < GAPS_MIN {
            return None;
        }
        let mut sorted: Vec<Duration> = self.gaps.iter().copied().collect();
        sorted.sort_unstable();
        let but_one = sorted.windows(sorted.len() - 1).map(|gaps| (gaps[0], gaps[gaps.len() - 1]));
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
        assert_eq!(expected(&hourly[..5], 302), None, "four gaps prove nothing");
        assert_eq!(expected(&hourly, 311), Some(ExpectedCall::In(minutes(47))));
        assert_eq!(expected(&hourly, 358), Some(ExpectedCall::Now(minutes(6))));
        assert_eq!(expected(&hourly, 364), None, "it did not come");
        // The one that did not come is an exception.
        assert_eq!(expected(&[1, 61, 121, 181, 241, 301, 421], 431), Some(ExpectedCall::In(minutes(47))));
    }

    #[test]
    fn nothing_is_expected_without_a_rhythm() {
        assert_eq!(expected(&[], 5), None);
        assert_eq!(expected(&[1, 61, 141, 161, 241, 331, 401], 402), None);
        // Calls of a function that is awake anyway.
        assert_eq!(expected(&[1, 2, 3, 4, 5, 6, 7, 8, 9], 9), None);
        // Daily, but within two hours: waiting for it would cost more than its cold start.
        let day = 24 * 60;
        assert_eq!(expected(&[1, day, 2 * day + 60, 3 * day, 4 * day + 60, 5 * day, 6 * day + 60], 6 * day + 61), None);
    }

    #[test]
    fn only_the_last_gaps_count() {
        let calls: Vec<u64> = (0..20).map(|hour| 1 + hour * 60).chain((0..9).map(|third| 1201 + third * 20)).collect();
        assert_eq!(expected(&calls, 1361), Some(ExpectedCall::In(minutes(19))));
    }
}
