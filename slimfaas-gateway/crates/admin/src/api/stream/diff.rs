//! Computes the difference between two readings of a sorted list. Pure.

pub(super) struct Diff<'a, T> {
    /// New entries, and those that differ.
    changed: Vec<&'a T>,
    /// Entries that are gone.
    removed: Vec<&'a T>,
}

impl<'a, T: PartialEq> Diff<'a, T> {
    /// Compares two lists that are sorted by `key`.
    pub(super) fn between<K: Ord>(
        before: &'a [T],
        after: &'a [T],
        key: impl Fn(&'a T) -> K,
    ) -> Self {
        let mut changed = Vec::new();
        let mut removed = Vec::new();
        let mut old_entries = before.iter().peekable();

        for new in after {
            while let Some(old) = old_entries.next_if(|&old| key(old) < key(new)) {
                removed.push(old);
            }
            let old = old_entries.next_if(|&old| key(old) == key(new));
            if old != Some(new) {
                changed.push(new);
            }
        }
        removed.extend(old_entries);

        Self { changed, removed }
    }

    pub(super) fn map_changed<U>(&self, convert: impl Fn(&'a T) -> U) -> Vec<U> {
        self.changed.iter().copied().map(convert).collect()
    }

    pub(super) fn map_removed<U>(&self, convert: impl Fn(&'a T) -> U) -> Vec<U> {
        self.removed.iter().copied().map(convert).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn applying_the_difference_gives_the_new_list(
            before in proptest::collection::btree_map(0..20_u8, 0..3_u8, 0..20),
            now in proptest::collection::btree_map(0..20_u8, 0..3_u8, 0..20),
        ) {
            let old = Vec::from_iter(before.clone());
            let new = Vec::from_iter(now.clone());

            let diff = Diff::between(&old, &new, |(key, _)| *key);

            prop_assert_eq!(diff.is_empty(), before == now);
            let mut applied = before.clone();
            for (key, _) in diff.removed {
                applied.remove(key);
            }
            for (key, value) in diff.changed {
                prop_assert_ne!(before.get(key), Some(value), "only what differs");
                applied.insert(*key, *value);
            }
            prop_assert_eq!(applied, now);
        }
    }
}
