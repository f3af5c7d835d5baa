//! Limits the rate of warnings that clients can cause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use slimfaas_platform::clock::{self, Tick};

/// The interval in which each core counts the warnings of one kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Most subjects that one core warns about in one interval, for each kind of warning.
const SUBJECTS_MAX: usize = 32;

/// Most lines that one core logs about the failures of one subject in one interval. Each names
/// another client or trace, so occasional failures are all logged.
const FAILURE_LINES_MAX: u32 = 10;

/// Limits one kind of warning for each subject, so that a flood about one does not hide the others.
pub(crate) struct SubjectWarnings {
    lines_max: u32,
    subjects_max: usize,
    interval_end: Cell<Tick>,
    /// The lines of the current interval, by the hash of the subject.
    counts: RefCell<BTreeMap<u64, u32>>,
}

impl SubjectWarnings {
    /// Allows one line for each subject, of which clients may make up any number.
    pub(crate) const fn new() -> Self {
        Self::with_limits(1, SUBJECTS_MAX)
    }

    /// Allows several lines about failed requests for each subject. All subjects get theirs, so that
    /// no tenant can hide the failures of another; their number must be bounded elsewhere.
    pub(crate) const fn for_failures() -> Self {
        Self::with_limits(FAILURE_LINES_MAX, usize::MAX)
    }

    const fn with_limits(lines_max: u32, subjects_max: usize) -> Self {
        Self {
            lines_max,
            subjects_max,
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
        if counts.len() >= self.subjects_max && !counts.contains_key(&key) {
            return false;
        }

        let count = counts.entry(key).or_default();
        *count = count.saturating_add(1);
        *count <= self.lines_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn floods_about_many_subjects_hide_no_line_about_another() {
        let lines = SubjectWarnings::for_failures();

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
