//! Tracks the committable offset of a partition: that of the oldest undelivered record. Pure.

use std::collections::VecDeque;

/// The records of one partition from the first unfinished one on. Each keeps a guard until its
/// offset can be committed, which bounds how many records are consumed again after a crash.
#[derive(Debug)]
pub(crate) struct Progress<G> {
    records: VecDeque<Received<G>>,
}

#[derive(Debug)]
struct Received<G> {
    offset: i64,
    is_finished: bool,
    _guard: G,
}

impl<G> Default for Progress<G> {
    fn default() -> Self {
        Self {
            records: VecDeque::new(),
        }
    }
}

impl<G> Progress<G> {
    /// Adds a record. Offsets must increase; compaction and transaction markers leave gaps.
    pub(crate) fn receive(&mut self, offset: i64, guard: G) {
        debug_assert!(
            self.records.back().is_none_or(|last| last.offset < offset),
            "offsets rise"
        );
        self.records.push_back(Received {
            offset,
            is_finished: false,
            _guard: guard,
        });
    }

    /// Marks a record as delivered, and returns the offset to commit if it has advanced.
    pub(crate) fn finish(&mut self, offset: i64) -> Option<i64> {
        let index = self
            .records
            .binary_search_by_key(&offset, |record| record.offset)
            .ok()?;
        self.records[index].is_finished = true;

        let mut committable = None;
        while let Some(first) = self.records.pop_front_if(|first| first.is_finished) {
            let next = self.records.front();
            committable = Some(next.map_or(first.offset + 1, |next| next.offset));
        }
        committable
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::rc::Rc;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn commits_up_to_the_first_unfinished_record() {
        let guard = Rc::new(());
        let mut progress = Progress::default();
        for offset in [3, 4, 7, 8] {
            progress.receive(offset, Rc::clone(&guard));
        }

        let finished = [(4, None), (3, Some(7)), (8, None), (8, None), (5, None)];
        for (offset, committable) in finished {
            assert_eq!(progress.finish(offset), committable, "{offset}");
        }
        assert_eq!(
            Rc::strong_count(&guard),
            3,
            "records 7 and 8 keep their guards"
        );

        assert_eq!(progress.finish(7), Some(9));
        assert!(progress.records.is_empty());
    }

    proptest! {
        #[test]
        fn no_unfinished_record_is_committed(
            order in Just((0..40_i64).collect::<Vec<_>>()).prop_shuffle(),
        ) {
            let mut progress = Progress::default();
            for offset in 0..40 {
                progress.receive(offset, ());
            }
            let mut unfinished: BTreeSet<i64> = (0..40).collect();

            for offset in order {
                let committable = progress.finish(offset);
                let was_first = unfinished.first() == Some(&offset);
                unfinished.remove(&offset);
                let expected = was_first.then(|| unfinished.first().copied().unwrap_or(40));
                prop_assert_eq!(committable, expected);
            }
        }
    }
}
