//! Limits the rate of warnings that clients can cause.

use std::cell::Cell;
use std::thread::LocalKey;
use std::time::Duration;

use slimfaas_platform::clock::{self, Tick};

/// Minimum time between two warnings of one kind and core.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Returns whether this core may log a warning of the kind that `warned_until` tracks, and starts
/// the next interval if so.
pub(crate) fn is_warning_due(warned_until: &'static LocalKey<Cell<Option<Tick>>>) -> bool {
    let now = Tick::of(clock::now());
    if warned_until.get().is_some_and(|until| now < until) {
        return false;
    }

    warned_until.set(Some(now + WARNING_INTERVAL));
    true
}
