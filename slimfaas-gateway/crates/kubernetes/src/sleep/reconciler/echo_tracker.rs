//! Tells a GitOps tool's echo of a sleep from its wish. Pure.
//!
//! A sync that began during sleep may write the zero back after the wake. A zero from Git looks the
//! same, but the tool repeats it after each start.

use std::collections::BTreeMap;

use slimfaas_kube_objects::object::Uid;
use slimfaas_kube_objects::workload::record::SleepRecord;
use slimfaas_kube_objects::workload::writers::Declarations;

use crate::record_rules::{Echo, SleepObject};

/// Time after a start in which a sync can still write what it has read before, in seconds.
const ECHO_SECONDS: i64 = 60;
/// Number of starts after which another stop is the tool's wish. One echo can cause a second.
const STARTS_MAX: u32 = 3;

/// The trackers of all objects that a GitOps tool manages, and that have a recorded sleep.
#[derive(Default)]
pub(super) struct EchoTrackers {
    current: BTreeMap<Uid, EchoTracker>,
    /// Those that the present pass has not observed yet.
    unobserved: BTreeMap<Uid, EchoTracker>,
}

impl EchoTrackers {
    /// Forgets the objects that the last pass has not observed.
    pub(super) fn begin_pass(&mut self) {
        self.unobserved = std::mem::take(&mut self.current);
    }

    /// Records the state of an object at `now`, in Unix seconds.
    pub(super) fn observe(&mut self, object: &SleepObject, now: i64) -> Echo {
        let (Declarations::MayEcho, Some(sleep)) = (object.declarations, object.recorded_sleep())
        else {
            return Echo::RuledOut;
        };

        let mut tracker = self
            .unobserved
            .remove(&object.uid)
            .filter(|tracker| tracker.sleep == sleep)
            .unwrap_or_else(|| EchoTracker::new(sleep));
        let echo = tracker.observe(object, now);
        self.current.insert(Uid::clone(&object.uid), tracker);
        echo
    }
}

/// The starts that have ended one recorded sleep. Times are in Unix seconds.
struct EchoTracker {
    sleep: SleepRecord,
    starts: u32,
    up_since: Option<i64>,
}

impl EchoTracker {
    fn new(sleep: SleepRecord) -> Self {
        Self {
            sleep,
            starts: 0,
            up_since: None,
        }
    }

    fn observe(&mut self, object: &SleepObject, now: i64) -> Echo {
        if object.replicas <= self.sleep.to || object.is_stop_pending(now) {
            self.up_since = None;
            return Echo::Possible;
        }

        if self.up_since.is_none() {
            self.starts += 1;
        }
        let up_for = now - *self.up_since.get_or_insert(now);
        if up_for < ECHO_SECONDS && self.starts < STARTS_MAX {
            Echo::Possible
        } else {
            Echo::RuledOut
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout_rules::tests::deployment;

    /// Returns the verdict after a sleep and these replicas, each with its time.
    fn after(history: &[(u32, i64)]) -> Echo {
        let mut object = SleepObject::of_workload(&deployment("v1", 2));
        let mut tracker = EchoTracker::new(object.sleep_to(0, 0));
        object.generation = None;

        let mut echo = Echo::Possible;
        for &(replicas, now) in history {
            object.replicas = replicas;
            echo = tracker.observe(&object, now);
        }
        echo
    }

    #[test]
    fn an_echo_is_possible_for_a_minute_after_each_start() {
        assert_eq!(after(&[(0, 0), (2, 500), (2, 559)]), Echo::Possible);
        assert_eq!(after(&[(0, 0), (2, 500), (2, 560)]), Echo::RuledOut);
        assert_eq!(after(&[(2, 0), (0, 1), (2, 500)]), Echo::Possible);
    }

    #[test]
    fn a_tool_that_repeats_its_stop_gets_its_wish() {
        let history = [(2, 0), (0, 1), (2, 2), (0, 3), (2, 4)];
        assert_eq!(after(&history), Echo::RuledOut);
    }
}
