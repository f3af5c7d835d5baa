//! Conversion of durations for wire formats and counters.

use std::time::Duration;

/// Returns the whole milliseconds of `duration`, saturating at [`u64::MAX`].
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
