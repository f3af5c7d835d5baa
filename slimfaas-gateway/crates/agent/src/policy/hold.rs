//! Bounds the time for which a new pod is closed because the agent has not classified it. Pure.
//!
//! The kernel's deadline ends the hold on a node without an agent. This module ends it for single
//! pods while an agent runs, but its watch lags or has died unnoticed.

use std::collections::BTreeMap;
use std::time::Duration;

use slimfaas_platform::clock::Instant;

use super::OPEN_POD;
use crate::desired::MapContents;
use crate::observed::CgroupId;

#[derive(Clone, Copy, PartialEq, Eq)]
enum HoldState {
    /// The pod has been waiting for its classification since this time.
    Held(Instant),
    /// The pod is open until it is classified.
    Released,
    /// The pod is never released. If it has no entry in the policy, it was deleted and stays closed.
    Exempt,
}

pub(crate) struct Hold {
    limit: Duration,
    pods: BTreeMap<CgroupId, HoldState>,
}

impl Hold {
    pub(crate) const fn new(limit: Duration) -> Self {
        Self {
            limit,
            pods: BTreeMap::new(),
        }
    }

    /// The value of `--hold-seconds`.
    pub(crate) const fn limit(&self) -> Duration {
        self.limit
    }

    /// Exempts pods whose cgroups existed before the node's pods were listed. If the list lacks such
    /// a pod, it was deleted. A cgroup that appears later may belong to a pod that is newer than the
    /// list.
    pub(crate) fn exempt(&mut self, cgroups: impl Iterator<Item = CgroupId>) {
        self.pods = cgroups.map(|cgroup| (cgroup, HoldState::Exempt)).collect();
    }

    /// Records a scan of the pods' cgroups. Returns the number of pods whose hold has ended now.
    pub(crate) fn update(
        &mut self,
        cgroups: impl Iterator<Item = CgroupId>,
        is_classified: impl Fn(CgroupId) -> bool,
        now: Instant,
    ) -> usize {
        let earlier = std::mem::take(&mut self.pods);

        let mut released = 0;
        for cgroup in cgroups {
            let state = match earlier.get(&cgroup) {
                None => HoldState::Held(now),
                Some(HoldState::Held(_)) if is_classified(cgroup) => HoldState::Exempt,
                Some(HoldState::Held(since)) if now >= *since + self.limit => {
                    released += 1;
                    HoldState::Released
                }
                Some(state) => *state,
            };
            self.pods.insert(cgroup, state);
        }
        released
    }

    /// Opens the released pods in a planned policy, unless it classifies them.
    pub(crate) fn open_released(&mut self, planned: &mut MapContents) {
        for (cgroup, state) in &mut self.pods {
            if planned.guards.contains_key(cgroup) {
                *state = HoldState::Exempt;
            } else if *state == HoldState::Released {
                planned.guards.insert(*cgroup, OPEN_POD);
            }
        }
    }

    /// Counts the pods that are open without a classification.
    pub(crate) fn released(&self) -> usize {
        self.pods
            .values()
            .filter(|state| **state == HoldState::Released)
            .count()
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::contract::{GuardEntry, GuardFlags};
    use slimfaas_platform::clock;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);
    const ORPHAN: CgroupId = 1;
    const PROMPT: CgroupId = 2;
    const LATE: CgroupId = 3;

    fn opened(hold: &mut Hold) -> Vec<CgroupId> {
        let mut planned = MapContents::default();
        hold.open_released(&mut planned);
        planned.guards.into_keys().collect()
    }

    #[test]
    fn opens_only_new_pods_that_stay_unclassified_and_only_until_they_are_classified() {
        let start = clock::now();
        let scan = |hold: &mut Hold, elapsed| {
            let cgroups = [ORPHAN, PROMPT, LATE].into_iter();
            hold.update(cgroups, |cgroup| cgroup == PROMPT, start + elapsed)
        };
        let mut hold = Hold::new(LIMIT);
        hold.exempt([ORPHAN].into_iter());

        assert_eq!(scan(&mut hold, Duration::ZERO), 0);
        assert_eq!(scan(&mut hold, LIMIT / 2), 0);
        assert!(opened(&mut hold).is_empty());

        assert_eq!(scan(&mut hold, LIMIT), 1);
        assert_eq!(scan(&mut hold, LIMIT * 2), 0);
        assert_eq!(opened(&mut hold), [LATE]);
        assert_eq!(hold.released(), 1);

        let private = GuardEntry {
            flags: GuardFlags(0),
            ..OPEN_POD
        };
        let mut planned = MapContents::default();
        planned.guards.insert(LATE, private);
        hold.open_released(&mut planned);
        assert_eq!(planned.guards[&LATE], private);
        assert_eq!(hold.released(), 0);
        assert!(opened(&mut hold).is_empty());
    }
}
