//! Decides when to wake a function that consumes a topic itself, by the rules of SlimFaas (.NET).
//! Pure.

use std::time::Duration;

use slimfaas_platform::clock::Tick;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WakeRule {
    pub(crate) min_pending: i64,
    pub(crate) min_consumed: i64,
    pub(crate) keep_alive: Duration,
    pub(crate) cooldown: Duration,
}

/// The last observed activity of a consumer group, and the time of the last wake.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WakeState {
    committed: Option<i64>,
    active: Option<Tick>,
    woken: Option<Tick>,
}

impl WakeState {
    /// Returns the reason to wake the function now. `committed` is the sum over all partitions.
    pub(crate) fn check(
        &mut self,
        rule: &WakeRule,
        pending: i64,
        committed: i64,
        now: Tick,
    ) -> Option<&'static str> {
        let consumed = committed - self.committed.replace(committed).unwrap_or(committed);
        if consumed >= rule.min_consumed {
            self.active = Some(now);
        }
        let is_within = |tick: Option<Tick>, time| tick.is_some_and(|tick| tick.until(now) < time);
        let reason = match (
            pending >= rule.min_pending,
            is_within(self.active, rule.keep_alive),
        ) {
            (true, true) => "pending_and_activity",
            (true, false) => "pending",
            (false, true) => "activity",
            (false, false) => return None,
        };
        if is_within(self.woken, rule.cooldown) {
            return None;
        }
        self.woken = Some(now);
        Some(reason)
    }

    /// Clears the cooldown after a failed wake, so that the next check retries.
    pub(crate) fn forget_wake(&mut self) {
        self.woken = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakes_for_pending_records_and_for_activity() {
        let seconds = Duration::from_secs;
        let rule = WakeRule {
            min_pending: 1,
            min_consumed: 1,
            keep_alive: seconds(60),
            cooldown: seconds(30),
        };
        let mut seen = WakeState::default();
        let mut check =
            |at: u64, pending, committed| seen.check(&rule, pending, committed, Tick(1000 * at));
        assert_eq!(check(1, 0, 100), None);
        assert_eq!(check(6, 5, 100), Some("pending"));
        assert_eq!(check(11, 5, 100), None, "within the cooldown");
        assert_eq!(check(36, 5, 103), Some("pending_and_activity"));
        assert_eq!(check(66, 0, 103), Some("activity"));
        assert_eq!(check(97, 0, 103), None, "no activity for a minute");
    }
}
