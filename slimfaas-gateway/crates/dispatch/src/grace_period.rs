//! Grace periods for things that are missing and may come back, such as a function that is being
//! redeployed. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slimfaas_platform::clock::Instant;

/// The deadline of each key that is currently missing.
pub(crate) struct GracePeriods<K> {
    period: Duration,
    deadlines: BTreeMap<K, Instant>,
}

impl<K: Ord + Clone> GracePeriods<K> {
    pub(crate) fn new(period: Duration) -> Self {
        Self {
            period,
            deadlines: BTreeMap::new(),
        }
    }

    /// Records which keys are `missing` now. Returns those that have been missing in every call for
    /// the whole period.
    pub(crate) fn update(&mut self, missing: BTreeSet<K>, now: Instant) -> BTreeSet<K> {
        self.deadlines.retain(|key, _| missing.contains(key));
        for key in missing {
            self.deadlines.entry(key).or_insert(now + self.period);
        }

        self.deadlines
            .iter()
            .filter(|(_, deadline)| **deadline <= now)
            .map(|(key, _)| key.clone())
            .collect()
    }

    pub(crate) fn deadlines(&self) -> impl Iterator<Item = Instant> {
        self.deadlines.values().copied()
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    #[test]
    fn the_period_restarts_after_a_gap() {
        let mut periods = GracePeriods::new(Duration::from_hours(24));
        let begin = clock::now();

        for (hours, missing, expected) in [
            (0, vec![1, 2], vec![]),
            (23, vec![1, 2], vec![]),
            (24, vec![1, 2, 3], vec![1, 2]),
            (25, vec![2, 3], vec![2]),
            (26, vec![1, 2, 3], vec![2]),
            (50, vec![1, 3], vec![1, 3]),
        ] {
            let now = begin + Duration::from_hours(hours);
            let expired = periods.update(BTreeSet::from_iter(missing), now);
            assert_eq!(Vec::from_iter(expired), expected, "after {hours} h");
        }
    }
}
