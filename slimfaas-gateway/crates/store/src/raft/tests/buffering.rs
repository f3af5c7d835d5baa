//! Buffered rows are read like written ones, and give the same digest.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use crate::budget::StoreBudget;
use crate::raft::files::StoreFiles;
use crate::state::tables::{Row, StateTable, TableReader, Tables};
use crate::test_util::disk::SimulatedDisk;

/// Two buffered tables, each after one that is not.
const TABLES: [StateTable; 4] = [
    StateTable::Ready,
    StateTable::Held,
    StateTable::Dead,
    StateTable::Replies,
];

/// The index of a table, a key, and the new value unless the row is removed.
type Change = (usize, u8, Option<u8>);

fn rows(tables: &impl TableReader) -> [Vec<Row>; TABLES.len()] {
    TABLES.map(|table| tables.scan(table, &[]).map(Result::unwrap).collect())
}

/// Returns the rows after each change and each commit, and the final digest.
fn observe(transactions: &[Vec<Change>], entry: Option<u64>) -> (Vec<Vec<Row>>, u64) {
    let disk = SimulatedDisk::default();
    let files = StoreFiles::open_backend(&disk.backend(), "a", &StoreBudget::largest()).unwrap();
    let mut state = files.image().unwrap().generation().unwrap();
    let mut seen = Vec::new();

    for changes in transactions {
        let transaction = files.state.write().unwrap();
        for &(table, key, value) in changes {
            let table = TABLES[table];
            let mut tables = state.tables(&transaction).unwrap();
            tables.applying = entry.map(|index| (index, Bytes::new()));
            match value {
                Some(value) => tables.put(table, &[key], &[value]).unwrap(),
                None => tables.remove(table, &[key]).unwrap(),
            }

            let read = tables.value(table, &[key]).unwrap();
            assert_eq!(read.map(|bytes| bytes[0]), value);
            seen.extend(rows(&tables));
        }

        state.save(&transaction).unwrap();
        transaction.commit().unwrap();
        seen.extend(rows(&files.image().unwrap()));
    }
    (seen, state.progress.digest)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn buffering_changes_no_row_and_no_digest(
        transactions in vec(vec((0..TABLES.len(), 0..3_u8, option::of(any::<u8>())), 25), 4),
    ) {
        // Rows are buffered only while an entry is applied.
        prop_assert_eq!(observe(&transactions, Some(1)), observe(&transactions, None));
    }
}
