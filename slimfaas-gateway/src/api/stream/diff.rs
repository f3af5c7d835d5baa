//! Computes the difference between two readings of a sorted list. Pure.

use std::cmp::Ordering;

/// An entry of a list that is sorted by its key.
pub(super) trait Entry: PartialEq {
    type Key<'a>: Ord
    where
        Self: 'a;

    fn key(&self) -> Self::Key<'_>;
}

pub(super) struct Diff<'a, T: Entry> {
    /// New entries, and those that differ.
    pub(super) changed: Vec<&'a T>,
    /// Entries that are gone.
    pub(super) removed: Vec<&'a T>,
}

impl<'a, T: Entry> Diff<'a, T> {
    pub(super) fn between(before: &'a [T], now: &'a [T]) -> Self {
        let mut diff = Self {
            changed: Vec::new(),
            removed: Vec::new(),
        };
        let (mut before, mut now) = (before.iter().peekable(), now.iter().peekable());
        loop {
            let order = match (before.peek(), now.peek()) {
                (None, None) => return diff,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(old), Some(new)) => old.key().cmp(&new.key()),
            };
            match order {
                Ordering::Less => diff.removed.extend(before.next()),
                Ordering::Greater => diff.changed.extend(now.next()),
                Ordering::Equal => {
                    let (old, new) = (before.next(), now.next());
                    diff.changed.extend(new.filter(|new| old != Some(*new)));
                }
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    impl Entry for (u8, u8) {
        type Key<'a> = u8;

        fn key(&self) -> u8 {
            self.0
        }
    }

    proptest! {
        #[test]
        fn applying_the_difference_gives_the_new_list(
            before in proptest::collection::btree_map(0..20_u8, 0..3_u8, 0..20),
            now in proptest::collection::btree_map(0..20_u8, 0..3_u8, 0..20),
        ) {
            let list = |map: &BTreeMap<u8, u8>| map.iter().map(|(key, value)| (*key, *value)).collect::<Vec<_>>();
            let (old, new) = (list(&before), list(&now));
            let diff = Diff::between(&old, &new);
            prop_assert_eq!(diff.is_empty(), before == now);
            prop_assert!(diff.changed.iter().all(|(key, value)| before.get(key) != Some(value)), "only what differs");
            let mut applied = before.clone();
            applied.retain(|key, _| !diff.removed.iter().any(|(removed, _)| removed == key));
            applied.extend(diff.changed.iter().map(|entry| **entry));
            prop_assert_eq!(applied, now);
        }
    }
}
