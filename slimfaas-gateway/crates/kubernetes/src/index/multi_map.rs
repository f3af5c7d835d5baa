//! The map behind the secondary indexes.

use std::collections::BTreeMap;

/// An ordered map with one or more values for each key.
///
/// The values of a key are a sorted vector. Most keys have one, for which a B-tree would allocate
/// room for eleven.
pub(super) struct MultiMap<K, V>(BTreeMap<K, Vec<V>>);

impl<K, V> Default for MultiMap<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, V: Ord> MultiMap<K, V> {
    pub(super) fn insert(&mut self, key: K, value: V) {
        let values = self.0.entry(key).or_insert_with(|| Vec::with_capacity(1));
        if let Err(position) = values.binary_search(&value) {
            values.insert(position, value);
        }
    }

    pub(super) fn remove(&mut self, key: &K, value: &V) {
        let Some(values) = self.0.get_mut(key) else {
            return;
        };

        if let Ok(position) = values.binary_search(value) {
            values.remove(position);
        }
        if values.is_empty() {
            self.0.remove(key);
        }
    }

    pub(super) fn get<'a>(&'a self, key: &K) -> impl Iterator<Item = &'a V> + use<'a, K, V> {
        self.0.get(key).into_iter().flatten()
    }

    /// Returns the entries in order, from the first whose key is not less than `key`.
    pub(super) fn starting_at(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        self.0
            .range(key..)
            .flat_map(|(key, values)| values.iter().map(move |value| (key, value)))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }
}
