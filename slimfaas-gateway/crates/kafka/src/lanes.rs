//! Delivers records with the same key in order, one at a time. Pure.

use std::collections::{BTreeMap, VecDeque};

/// The queued records of each key that has a record in flight.
#[derive(Debug)]
pub(crate) struct Lanes<R> {
    waiting: BTreeMap<Vec<u8>, VecDeque<R>>,
}

impl<R> Default for Lanes<R> {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
        }
    }
}

impl<R> Lanes<R> {
    /// Returns the record if it can be sent now.
    pub(crate) fn enter(&mut self, key: &[u8], record: R) -> Option<R> {
        if let Some(waiting) = self.waiting.get_mut(key) {
            waiting.push_back(record);
            return None;
        }
        self.waiting.insert(key.to_vec(), VecDeque::new());
        Some(record)
    }

    /// Completes the key's in-flight record, and returns the next one to send.
    pub(crate) fn leave(&mut self, key: &[u8]) -> Option<R> {
        let next = self.waiting.get_mut(key)?.pop_front();
        if next.is_none() {
            self.waiting.remove(key);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_record_of_a_key_is_sent_at_a_time() {
        let mut lanes = Lanes::default();
        assert_eq!(lanes.enter(b"a", 1), Some(1));
        assert_eq!(lanes.enter(b"a", 2), None);
        assert_eq!(lanes.enter(b"b", 3), Some(3));
        assert_eq!(lanes.enter(b"a", 4), None);

        assert_eq!(lanes.leave(b"a"), Some(2));
        assert_eq!(lanes.leave(b"a"), Some(4));
        assert_eq!(lanes.leave(b"a"), None);
        assert_eq!(lanes.leave(b"b"), None);

        assert!(lanes.waiting.is_empty());
        assert_eq!(lanes.enter(b"a", 5), Some(5));
    }
}
