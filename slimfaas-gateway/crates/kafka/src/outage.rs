//! Tells an outage of a function from a poison record. Pure.
//!
//! During an outage every record fails, and the binding waits: a few probes find its end. A poison
//! record fails while later records succeed, and the connector gives up on it.

use std::time::Duration;

use slimfaas_platform::clock::Tick;

use crate::verdict::Failure;

/// Retries of a poison record, which take 31 seconds.
const RETRIES: u32 = 5;
/// Failures of a record after the evidence that the function works. The first may be that of an
/// attempt that began during an outage.
const STRIKES: u32 = 2;
/// Different records that must fail without a success in between to pause the binding.
const FAILING_RECORDS_TO_PAUSE: u32 = 2;
/// Doublings of the delay between retries or probes, which begins with one second.
const DOUBLINGS_MAX: u32 = 4;

/// Time without any success after which one record is queued, in case only poison records are left.
const ERROR_PATIENCE: Duration = Duration::from_secs(600);
/// The same for a function that says that it is unavailable.
const UNAVAILABLE_PATIENCE: Duration = Duration::from_secs(3600);

/// The fate of a record on which the connector gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fallback {
    /// The function's queue keeps the record.
    Queue,
    /// The record is skipped, so the connector gives up only on evidence.
    Skip,
}

/// The decision about a record whose attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    RetryAfter(Duration),
    GiveUp,
}

/// The position of an attempt among those of its binding, by their start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AttemptNumber(u64);

/// The failed attempts of one record.
#[derive(Debug, Default)]
pub(crate) struct RecordFailures {
    /// A success of an attempt after this one is evidence that the function works.
    evidence_after: Option<AttemptNumber>,
    /// The number of the binding's successes when the record was last counted as failing.
    counted_at: Option<u64>,
    attempts: u32,
    /// The attempts that the record itself may have made fail.
    suspicious_attempts: u32,
    strikes: u32,
}

impl RecordFailures {
    /// Returns whether the record has failed although the function works. It is then retried on
    /// its own schedule, also while the binding is paused.
    pub(crate) fn is_suspect(&self) -> bool {
        self.strikes > 0
    }
}

/// The state of a function, as the attempts of its binding show it.
#[derive(Debug, Default)]
pub(crate) struct OutageDetector {
    last_attempt: AttemptNumber,
    latest_success: AttemptNumber,
    successes: u64,
    /// Different records that have failed since the last success, without the suspects.
    failing_records: u32,
    failing_since: Option<Tick>,
    probes: u32,
}

impl OutageDetector {
    pub(crate) fn is_paused(&self) -> bool {
        self.failing_records >= FAILING_RECORDS_TO_PAUSE
    }

    /// Returns the delay before the next probe of a paused binding.
    pub(crate) fn next_probe_delay(&mut self) -> Duration {
        let delay = delay_after(self.probes);
        self.probes = self.probes.saturating_add(1);
        delay
    }

    pub(crate) fn begin_attempt(&mut self) -> AttemptNumber {
        self.last_attempt.0 += 1;
        self.last_attempt
    }

    pub(crate) fn record_success(&mut self, attempt: AttemptNumber) {
        self.latest_success = self.latest_success.max(attempt);
        self.successes += 1;
        self.failing_records = 0;
        self.failing_since = None;
        self.probes = 0;
    }

    /// Records a failed attempt of a record, and decides what follows.
    pub(crate) fn record_failure(
        &mut self,
        record: &mut RecordFailures,
        attempt: AttemptNumber,
        failure: Failure,
        fallback: Fallback,
        now: Tick,
    ) -> RetryDecision {
        let retry = RetryDecision::RetryAfter(delay_after(record.attempts));
        record.attempts = record.attempts.saturating_add(1);

        let evidence_after = match failure {
            Failure::Busy => {
                self.count_failing(record, now);
                return retry;
            }
            // An attempt that was already in flight may have got in just before the outage.
            Failure::Unavailable => self.last_attempt,
            Failure::Error => attempt,
        };
        record.suspicious_attempts = record.suspicious_attempts.saturating_add(1);

        if self.latest_success > *record.evidence_after.get_or_insert(evidence_after) {
            record.strikes += 1;
        } else {
            self.count_failing(record, now);
        }

        if record.suspicious_attempts <= RETRIES {
            return retry;
        }
        if record.strikes >= STRIKES {
            return RetryDecision::GiveUp;
        }
        if record.is_suspect() || fallback == Fallback::Skip {
            return retry;
        }

        // No record has succeeded, perhaps because all others wait behind this one.
        let is_lone_error = failure == Failure::Error && !self.is_paused();
        if is_lone_error || self.has_run_out_of_patience(failure, now) {
            self.failing_since = Some(now);
            return RetryDecision::GiveUp;
        }
        retry
    }

    fn count_failing(&mut self, record: &mut RecordFailures, now: Tick) {
        self.failing_since.get_or_insert(now);
        if record.counted_at != Some(self.successes) {
            record.counted_at = Some(self.successes);
            self.failing_records = self.failing_records.saturating_add(1);
        }
    }

    fn has_run_out_of_patience(&self, failure: Failure, now: Tick) -> bool {
        let patience = match failure {
            Failure::Error => ERROR_PATIENCE,
            Failure::Unavailable | Failure::Busy => UNAVAILABLE_PATIENCE,
        };
        self.failing_since
            .is_some_and(|since| since.until(now) >= patience)
    }
}

fn delay_after(earlier_delays: u32) -> Duration {
    Duration::from_secs(1 << earlier_delays.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The behaviour of other records after the first failure of the record under test.
    #[derive(Clone, Copy, Debug)]
    enum Others {
        Absent,
        Fail,
        Succeed,
    }

    fn fail(detector: &mut OutageDetector, record: &mut RecordFailures) -> RetryDecision {
        let attempt = detector.begin_attempt();
        detector.record_failure(
            record,
            attempt,
            Failure::Unavailable,
            Fallback::Queue,
            Tick(0),
        )
    }

    fn succeed(detector: &mut OutageDetector) {
        let attempt = detector.begin_attempt();
        detector.record_success(attempt);
    }

    /// Returns the second at which the connector gives up on a record that always fails, or `None`
    /// if it still retries after a day.
    fn give_up_second(failure: Failure, others: Others, fallback: Fallback) -> Option<u64> {
        let mut detector = OutageDetector::default();
        let mut record = RecordFailures::default();
        let mut second = 0;

        while second < 86_400 {
            let attempt = detector.begin_attempt();
            let now = Tick(1000 * second);
            match detector.record_failure(&mut record, attempt, failure, fallback, now) {
                RetryDecision::RetryAfter(delay) => second += delay.as_secs(),
                RetryDecision::GiveUp => return Some(second),
            }

            match others {
                Others::Absent => {}
                Others::Fail => _ = fail(&mut detector, &mut RecordFailures::default()),
                Others::Succeed => succeed(&mut detector),
            }
        }
        None
    }

    #[test]
    fn gives_up_on_poison_records_and_waits_for_outages() {
        use Failure::{Busy, Error, Unavailable};
        use Fallback::{Queue, Skip};

        for (failure, others, fallback, expected) in [
            (Error, Others::Succeed, Queue, Some(31)),
            (Error, Others::Succeed, Skip, Some(31)),
            (Error, Others::Absent, Queue, Some(31)),
            (Error, Others::Absent, Skip, None),
            (Error, Others::Fail, Queue, Some(607)),
            (Error, Others::Fail, Skip, None),
            (Unavailable, Others::Succeed, Queue, Some(31)),
            (Unavailable, Others::Absent, Queue, Some(3615)),
            (Unavailable, Others::Fail, Queue, Some(3615)),
            (Unavailable, Others::Fail, Skip, None),
            (Busy, Others::Succeed, Queue, None),
            (Busy, Others::Absent, Queue, None),
        ] {
            let found = give_up_second(failure, others, fallback);
            assert_eq!(found, expected, "{failure:?}, {others:?}, {fallback:?}");
        }
    }

    #[test]
    fn different_failing_records_pause_until_a_success() {
        let mut detector = OutageDetector::default();
        let mut first = RecordFailures::default();

        fail(&mut detector, &mut first);
        fail(&mut detector, &mut first);
        assert!(!detector.is_paused());

        fail(&mut detector, &mut RecordFailures::default());
        assert!(detector.is_paused());
        let delays = [(); 6].map(|()| detector.next_probe_delay().as_secs());
        assert_eq!(delays, [1, 2, 4, 8, 16, 16]);

        succeed(&mut detector);
        assert!(!detector.is_paused());
    }

    #[test]
    fn suspects_do_not_pause_the_binding() {
        let mut detector = OutageDetector::default();
        let mut records = [(); 3].map(|()| RecordFailures::default());

        for record in &mut records {
            fail(&mut detector, record);
        }
        succeed(&mut detector);
        for record in &mut records {
            fail(&mut detector, record);
            assert!(record.is_suspect());
        }
        assert!(!detector.is_paused());
    }

    #[test]
    fn the_edges_of_an_outage_are_no_evidence() {
        let mut detector = OutageDetector::default();
        let mut record = RecordFailures::default();

        let before_the_outage = detector.begin_attempt();
        fail(&mut detector, &mut record);
        detector.record_success(before_the_outage);
        for _ in 0..20 {
            assert_ne!(fail(&mut detector, &mut record), RetryDecision::GiveUp);
        }

        // The last attempt of the outage ends after the first success.
        succeed(&mut detector);
        assert_ne!(fail(&mut detector, &mut record), RetryDecision::GiveUp);
    }
}
