//! Tells an outage of a function from a poison record. Pure.
//!
//! During an outage every record fails, and the binding waits: a few probes find its end. A poison
//! record fails while later records succeed, and the connector gives up on it.

use std::time::Duration;

use slimfaas_platform::clock::Tick;

use crate::verdict::Failure;

/// Retries of a poison record, which take 31 seconds.
const RETRIES: u32 = 5;
/// Failures of a record that each follow a new success of another record. The first may be that of
/// an attempt that began during an outage.
const STRIKES: u32 = 2;
/// Different records that must fail without a success in between to pause the binding.
const FAILING_RECORDS_TO_PAUSE: u32 = 2;
/// Different records that must fail without a success in between to void all strikes: the earlier
/// successes were exceptions in an outage.
const FAILING_RECORDS_TO_ACQUIT: u32 = 10;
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
    /// The binding's last attempt when the record last failed. A success of a later attempt is
    /// evidence that the function works.
    evidence_after: Option<AttemptNumber>,
    /// The number of the binding's recoveries when the record was last counted as failing.
    counted_at: Option<u64>,
    attempts: u32,
    /// The attempts that the record itself may have made fail.
    suspicious_attempts: u32,
    strikes: u32,
    is_suspect: bool,
}

impl RecordFailures {
    /// Returns whether the record's last failure was a strike. It is then retried on
    /// its own schedule, also while the binding is paused.
    pub(crate) fn is_suspect(&self) -> bool {
        self.is_suspect
    }
}

/// The state of a function, as the attempts of its binding show it.
#[derive(Debug, Default)]
pub(crate) struct OutageDetector {
    last_attempt: AttemptNumber,
    latest_success: AttemptNumber,
    /// The last attempt at which so many records were failing that earlier strikes are void.
    latest_acquittal: AttemptNumber,
    recoveries: u64,
    /// Different records that have failed since the last recovery, without the suspects.
    failing_records: u32,
    /// Those of them that were not merely told to wait.
    accused_records: u32,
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
        self.record_recovery();
    }

    /// Ends a pause, since the function has responded properly. A rejection is no evidence against
    /// other records: a function can validate requests while its database is down.
    pub(crate) fn record_recovery(&mut self) {
        self.recoveries += 1;
        self.accused_records = 0;
        self.failing_records = 0;
        self.failing_since = None;
        self.probes = 0;
    }

    /// Records a failed attempt of a record, and decides what follows.
    pub(crate) fn record_failure(
        &mut self,
        record: &mut RecordFailures,
        failure: Failure,
        fallback: Fallback,
        now: Tick,
    ) -> RetryDecision {
        let retry = RetryDecision::RetryAfter(delay_after(record.attempts));
        record.attempts = record.attempts.saturating_add(1);

        if failure == Failure::Busy {
            record.is_suspect = false;
            self.count_failing(record, failure, now);
            return retry;
        }
        record.suspicious_attempts = record.suspicious_attempts.saturating_add(1);

        // An attempt that was already in flight may have got in just before an outage.
        let previous_failure = record.evidence_after.replace(self.last_attempt);
        if previous_failure.is_some_and(|previous| self.latest_acquittal >= previous) {
            record.strikes = 0;
        }
        record.is_suspect = previous_failure.is_some_and(|previous| self.latest_success > previous);
        if record.is_suspect {
            record.strikes += 1;
        } else {
            self.count_failing(record, failure, now);
        }

        if record.suspicious_attempts <= RETRIES {
            return retry;
        }
        if record.strikes >= STRIKES && !self.is_paused() {
            return RetryDecision::GiveUp;
        }
        if record.is_suspect || fallback == Fallback::Skip {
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

    fn count_failing(&mut self, record: &mut RecordFailures, failure: Failure, now: Tick) {
        self.failing_since.get_or_insert(now);
        if record.counted_at == Some(self.recoveries) {
            return;
        }

        record.counted_at = Some(self.recoveries);
        self.failing_records = self.failing_records.saturating_add(1);

        // Records that a crashed function never got must not acquit the one that crashed it.
        if failure != Failure::Busy {
            self.accused_records = self.accused_records.saturating_add(1);
        }
        if self.accused_records >= FAILING_RECORDS_TO_ACQUIT {
            self.latest_acquittal = self.last_attempt;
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
        detector.begin_attempt();
        detector.record_failure(record, Failure::Unavailable, Fallback::Queue, Tick(0))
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
            detector.begin_attempt();
            let now = Tick(1000 * second);
            match detector.record_failure(&mut record, failure, fallback, now) {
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

    /// Lets each record fail once, and returns on how many the connector gives up.
    fn fail_all(detector: &mut OutageDetector, records: &mut [RecordFailures]) -> usize {
        records
            .iter_mut()
            .map(|record| fail(detector, record))
            .filter(|decision| *decision == RetryDecision::GiveUp)
            .count()
    }

    #[test]
    fn stray_successes_do_not_end_an_outage() {
        for (record_count, stray_successes) in [(1, 1), (3, 1), (50, 20)] {
            let mut detector = OutageDetector::default();
            let mut records = Vec::new();
            records.resize_with(record_count, RecordFailures::default);

            fail_all(&mut detector, &mut records);
            for _ in 0..stray_successes {
                succeed(&mut detector);
                for _ in 0..10 {
                    assert_eq!(fail_all(&mut detector, &mut records), 0, "{record_count}");
                }
                assert!(!records.iter().any(RecordFailures::is_suspect));
            }
        }
    }

    #[test]
    fn rare_successes_expose_a_few_poison_records() {
        let mut detector = OutageDetector::default();
        let mut records = [(); 3].map(|()| RecordFailures::default());

        for _ in 0..2 {
            for _ in 0..10 {
                assert_eq!(fail_all(&mut detector, &mut records), 0);
            }
            succeed(&mut detector);
        }
        assert_eq!(fail_all(&mut detector, &mut records), 3);
    }

    #[test]
    fn a_rejection_ends_a_pause_and_is_no_evidence() {
        let mut detector = OutageDetector::default();
        let mut records = [(); 2].map(|()| RecordFailures::default());

        for _ in 0..20 {
            assert_eq!(fail_all(&mut detector, &mut records), 0);
            assert!(detector.is_paused());

            detector.begin_attempt();
            detector.record_recovery();
            assert!(!detector.is_paused());
        }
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
