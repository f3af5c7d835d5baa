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

/// The reason for a wake, as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum TopicWakeReason {
    Pending,
    Activity,
    PendingAndActivity,
}

/// The last observed activity of a consumer group, and the time of the last wake.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WakeState {
    last_offset_sum: Option<i64>,
    active_at: Option<Tick>,
    woken_at: Option<Tick>,
}

impl WakeState {
    /// Records the group's progress, and returns the reason to wake the function now, if any; a
    /// wake starts the cooldown. `offset_sum` adds up the committed offsets of all partitions.
    pub(crate) fn try_begin_wake(
        &mut self,
        rule: &WakeRule,
        pending_records: i64,
        offset_sum: i64,
        now: Tick,
    ) -> Option<TopicWakeReason> {
        let consumed_records = self
            .last_offset_sum
            .map_or(0, |previous| offset_sum - previous);
        self.last_offset_sum = Some(offset_sum);
        if consumed_records >= rule.min_consumed {
            self.active_at = Some(now);
        }

        if is_recent(self.woken_at, rule.cooldown, now) {
            return None;
        }

        let has_pending = pending_records >= rule.min_pending;
        // A function that keeps up has no lag, but must stay awake while it consumes.
        let is_active = is_recent(self.active_at, rule.keep_alive, now);
        let reason = match (has_pending, is_active) {
            (true, true) => TopicWakeReason::PendingAndActivity,
            (true, false) => TopicWakeReason::Pending,
            (false, true) => TopicWakeReason::Activity,
            (false, false) => return None,
        };
        self.woken_at = Some(now);
        Some(reason)
    }

    /// Clears the cooldown after a failed wake, so that the next check retries.
    pub(crate) fn cancel_cooldown(&mut self) {
        self.woken_at = None;
    }
}

fn is_recent(event: Option<Tick>, period: Duration, now: Tick) -> bool {
    event.is_some_and(|event| event.until(now) < period)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wakes_for_pending_records_and_for_activity() {
        let rule = WakeRule {
            min_pending: 1,
            min_consumed: 1,
            keep_alive: Duration::from_secs(60),
            cooldown: Duration::from_secs(30),
        };
        let mut state = WakeState::default();

        for (second, pending, committed, expected) in [
            (1, 0, 100, None),
            (6, 5, 100, Some("pending")),
            // Within the cooldown.
            (11, 5, 100, None),
            (36, 5, 103, Some("pending_and_activity")),
            (66, 0, 103, Some("activity")),
            // No activity for a minute.
            (97, 0, 103, None),
        ] {
            let reason = state.try_begin_wake(&rule, pending, committed, Tick(1000 * second));
            assert_eq!(reason.map(<&str>::from), expected, "at {second} s");
        }
    }
}
