//! When to wake a function that consumes a topic itself. The rules are those of the original.

use std::time::Duration;

use slimfaas_runtime::clock::Tick;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakeRule {
    pub min_pending: i64,
    pub min_consumed: i64,
    pub keep_alive: Duration,
    pub cooldown: Duration,
}

/// What was seen of a consumer group before.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    committed: Option<i64>,
    active: Option<Tick>,
    woken: Option<Tick>,
}

impl Seen {
    /// Returns the reason to wake the function now. `committed` is the sum over all partitions.
    pub fn check(&mut self, rule: &WakeRule, pending: i64, committed: i64, now: Tick) -> Option<&'static str> {
        let consumed = committed - self.committed.replace(committed).unwrap_or(committed);
        if consumed >= rule.min_consumed {
            self.active = Some(now);
        }
        let is_within = |tick: Option<Tick>, time| tick.is_some_and(|tick| tick.until(now) < time);
        let reason = match (pending >= rule.min_pending, is_within(self.active, rule.keep_alive)) {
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

    /// The function could not be woken: try again at the next check.
    pub fn forget_wake(&mut self) {
        self.woken = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakes_for_pending_records_and_for_activity() {
        let seconds = Duration::from_secs;
        let rule = WakeRule { min_pending: 1, min_consumed: 1, keep_alive: seconds(60), cooldown: seconds(30) };
        let mut seen = Seen::default();
        let mut check = |at: u64, pending, committed| seen.check(&rule, pending, committed, Tick(1000 * at));
        assert_eq!(check(1, 0, 100), None);
        assert_eq!(check(6, 5, 100), Some("pending"));
        assert_eq!(check(11, 5, 100), None, "within the cooldown");
        assert_eq!(check(36, 5, 103), Some("pending_and_activity"));
        assert_eq!(check(66, 0, 103), Some("activity"));
        assert_eq!(check(97, 0, 103), None, "no activity for a minute");
    }
}
