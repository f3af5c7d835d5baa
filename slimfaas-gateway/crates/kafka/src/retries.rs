//! Decides whether a record that has failed is retried, and when. Pure.
//!
//! The rules are those of the queue: the first retry is free, and for an hour each further one
//! needs the binding's retry budget. A postponed record fills its partition's window, so its
//! retries count while other records succeed. After the last, the function's queue takes over.

use std::time::Duration;

use slimfaas_model::queue::retry_budget::POSTPONEMENT_DEFAULT;
use slimfaas_platform::clock::Tick;

use crate::verdict::Failure;

/// Retries of a record. Their delays begin with one second and double, so they take 31 seconds.
pub(crate) const RETRIES: u32 = 5;

/// The next attempt of a record that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlannedRetry {
    pub(crate) delay: Duration,
    /// Time from which the retry needs no budget.
    pub(crate) free_from: Tick,
}

/// The failed attempts of one record.
#[derive(Debug, Default)]
pub(crate) struct RecordRetries {
    /// Whether later records of its key wait for this one.
    is_ordered: bool,
    failures: u32,
    /// The failures that have used a retry.
    counted_failures: u32,
    /// An hour after the first failure.
    postponement_end: Option<Tick>,
    /// Whether the budget has postponed the current attempt.
    pub(crate) was_postponed: bool,
    /// The binding's successes at the last failure.
    successes: u64,
}

impl RecordRetries {
    pub(crate) fn new(is_ordered: bool) -> Self {
        Self {
            is_ordered,
            ..Self::default()
        }
    }

    /// Records a failed attempt, and plans the next one unless the retries are used up.
    /// `successes` counts the records that the binding has delivered.
    pub(crate) fn record_failure(
        &mut self,
        failure: Failure,
        successes: u64,
        now: Tick,
    ) -> Option<PlannedRetry> {
        let postponement_end = *self
            .postponement_end
            .get_or_insert(now + POSTPONEMENT_DEFAULT);
        let asks_to_wait = match failure {
            Failure::Busy => true,
            // A key's order survives an outage only if its first record does.
            Failure::Unavailable => self.is_ordered,
            Failure::Error => false,
        };

        let is_excused = asks_to_wait && now < postponement_end;
        let others_succeed = successes > std::mem::replace(&mut self.successes, successes);
        if !is_excused && (!self.was_postponed || others_succeed) {
            self.counted_failures += 1;
        }
        if self.counted_failures > RETRIES {
            return None;
        }

        self.failures = self.failures.saturating_add(1);
        let is_first_retry = self.failures == 1;
        Some(PlannedRetry {
            delay: self.delay(),
            free_from: if is_first_retry {
                now
            } else {
                postponement_end
            },
        })
    }

    /// Renews the retries of a record that cannot be stored either. None of them is free.
    pub(crate) fn renew(&mut self, now: Tick) -> PlannedRetry {
        let postponement_end = now + POSTPONEMENT_DEFAULT;
        self.failures = RETRIES;
        self.counted_failures = 0;
        self.postponement_end = Some(postponement_end);

        PlannedRetry {
            delay: self.delay(),
            free_from: postponement_end,
        }
    }

    fn delay(&self) -> Duration {
        Duration::from_secs(1 << (self.failures.min(RETRIES) - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Tick = Tick(3_600_000);

    /// Returns the second at which a record that always fails has used its retries, if the budget
    /// pays for all of them.
    fn last_second(failure: Failure, is_ordered: bool) -> u64 {
        let mut retries = RecordRetries::new(is_ordered);
        let mut now = Tick(0);
        while let Some(retry) = retries.record_failure(failure, 0, now) {
            now = now + retry.delay;
        }
        now.0 / 1000
    }

    #[test]
    fn a_request_to_wait_uses_no_retry_for_an_hour() {
        for (failure, is_ordered, expected) in [
            (Failure::Error, false, 31),
            (Failure::Error, true, 31),
            (Failure::Unavailable, false, 31),
            (Failure::Unavailable, true, 3695),
            (Failure::Busy, false, 3695),
        ] {
            let found = last_second(failure, is_ordered);
            assert_eq!(found, expected, "{failure:?}, ordered: {is_ordered}");
        }
    }

    #[test]
    fn only_the_first_retry_is_free_and_postponed_ones_use_none() {
        let mut retries = RecordRetries::new(false);
        let first = retries.record_failure(Failure::Error, 0, Tick(0));
        assert_eq!(first.map(|retry| retry.free_from), Some(Tick(0)));

        retries.was_postponed = true;
        for _ in 0..100 {
            let next = retries.record_failure(Failure::Error, 0, Tick(1000));
            assert_eq!(next.map(|retry| retry.free_from), Some(HOUR));
        }
    }

    #[test]
    fn postponed_retries_count_while_others_succeed() {
        for (failure, is_retried) in [
            (Failure::Error, false),
            (Failure::Unavailable, true),
            (Failure::Busy, true),
        ] {
            let mut retries = RecordRetries::new(true);
            assert!(retries.record_failure(failure, 7, Tick(0)).is_some());
            retries.was_postponed = true;
            assert!(retries.record_failure(failure, 7, Tick(0)).is_some());

            for successes in 8..12 {
                assert!(
                    retries
                        .record_failure(failure, successes, Tick(0))
                        .is_some()
                );
            }
            let next = retries.record_failure(failure, 12, Tick(0));
            assert_eq!(next.is_some(), is_retried, "{failure:?}");
        }
    }

    #[test]
    fn renewed_retries_need_the_budget_for_another_hour() {
        let mut retries = RecordRetries::new(false);
        while retries.record_failure(Failure::Error, 0, Tick(0)).is_some() {}

        let expected = PlannedRetry {
            delay: Duration::from_secs(16),
            free_from: HOUR + POSTPONEMENT_DEFAULT,
        };
        assert_eq!(retries.renew(HOUR), expected);
        let next = retries.record_failure(Failure::Error, 0, HOUR);
        assert_eq!(next, Some(expected));
    }
}
