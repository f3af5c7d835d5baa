//! Limits the rate of warnings that clients can cause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use slimfaas_platform::clock::{self, Tick};

/// Minimum time between two warnings of one kind and core.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Most subjects that one core warns about in one interval, for each kind of warning.
const SUBJECTS_MAX: usize = 32;

/// Most lines that one core logs about the failures of one subject in one interval. Each names
/// another client or trace, so occasional failures are all logged.
const FAILURE_LINES_MAX: u32 = 10;

/// Limits one kind of warning for each subject, so that a flood about one does not hide the others.
pub(crate) struct SubjectWarnings {
    /// The end of the current interval, by the hash of the subject.
    warned_until: RefCell<BTreeMap<u64, Tick>>,
}

impl SubjectWarnings {
    pub(crate) const fn new() -> Self {
        Self {
            warned_until: RefCell::new(BTreeMap::new()),
        }
    }

    /// Returns whether a warning about `subject` may be logged, and starts its next interval if so.
    pub(crate) fn is_due(&self, subject: impl Hash) -> bool {
        let now = Tick::of(clock::now());
        let mut warned_until = self.warned_until.borrow_mut();
        warned_until.retain(|_, until| now < *until);

        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one(subject);
        if warned_until.contains_key(&key) || warned_until.len() >= SUBJECTS_MAX {
            return false;
        }

        warned_until.insert(key, now + WARNING_INTERVAL);
        true
    }
}

/// Limits the log lines about failed requests for each subject. All subjects get their lines, so
/// that no tenant can hide the failures of another; their number must be bounded elsewhere.
pub(crate) struct FailureLines {
    interval_end: Cell<Tick>,
    /// The lines of the current interval, by the hash of the subject.
    counts: RefCell<BTreeMap<u64, u32>>,
}

impl FailureLines {
    pub(crate) const fn new() -> Self {
        Self {
            interval_end: Cell::new(Tick(0)),
            counts: RefCell::new(BTreeMap::new()),
        }
    }

    /// Returns whether a line about `subject` may be logged, and counts it.
    pub(crate) fn is_due(&self, subject: impl Hash) -> bool {
        let now = Tick::of(clock::now());
        let mut counts = self.counts.borrow_mut();
        if now >= self.interval_end.get() {
            counts.clear();
            self.interval_end.set(now + WARNING_INTERVAL);
        }

        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one(subject);
        let count = counts.entry(key).or_default();
        *count = count.saturating_add(1);
        *count <= FAILURE_LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn floods_about_many_subjects_hide_no_line_about_another() {
        let lines = FailureLines::new();

        for subject in 0..1000 {
            for _ in 0..FAILURE_LINES_MAX {
                assert!(lines.is_due(subject));
            }
            assert!(!lines.is_due(subject));
        }

        tokio::time::advance(WARNING_INTERVAL).await;
        assert!(lines.is_due(0));
    }

    #[tokio::test(start_paused = true)]
    async fn warns_once_for_each_subject_and_interval_up_to_a_limit() {
        let warnings = SubjectWarnings::new();

        for subject in 0..SUBJECTS_MAX {
            assert!(warnings.is_due(subject));
            assert!(!warnings.is_due(subject));
        }
        assert!(!warnings.is_due(SUBJECTS_MAX));

        tokio::time::advance(2 * WARNING_INTERVAL).await;
        assert!(warnings.is_due(SUBJECTS_MAX));
        assert!(warnings.is_due(0_usize));
    }
}
