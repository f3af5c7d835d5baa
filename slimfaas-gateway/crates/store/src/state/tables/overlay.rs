//! Tables whose changes stay in memory, to find out what log entries would do to a state.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Result, Row, StateTable, TableReader, Tables};

type TableKey = (StateTable, Vec<u8>);

pub(crate) struct OverlayTables<'a, T> {
    base: &'a T,
    written: BTreeMap<TableKey, Bytes>,
    /// Rows of `base` that are removed, or replaced by one in `written`.
    hidden: BTreeSet<TableKey>,
    /// For the start of a search, the key before which all rows of `base` are hidden. Without it,
    /// taking one request after another from the front of a queue would have quadratic cost.
    skipped: RefCell<BTreeMap<TableKey, Vec<u8>>>,
}

impl<'a, T: TableReader> OverlayTables<'a, T> {
    pub(crate) fn new(base: &'a T) -> Self {
        Self {
            base,
            written: BTreeMap::new(),
            hidden: BTreeSet::new(),
            skipped: RefCell::default(),
        }
    }

    fn first_in_base(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        let search = (table, from.to_vec());
        let mut skipped = self.skipped.borrow_mut();
        let start = skipped.get(&search).map_or(from, Vec::as_slice).to_vec();

        for row in self.base.scan(table, &start) {
            let (key, value) = row?;
            if !self.hidden.contains(&(table, key.clone())) {
                return Ok(Some((key, value)));
            }
            skipped.insert(search.clone(), key);
        }
        Ok(None)
    }
}

impl<T: TableReader> TableReader for OverlayTables<'_, T> {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        let row = (table, key.to_vec());
        if self.hidden.contains(&row) {
            return Ok(self.written.get(&row).cloned());
        }
        self.base.value(table, key)
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        let written = match self.written.range((table, from.to_vec())..).next() {
            Some(((found, key), value)) if *found == table => Some((key.clone(), value.clone())),
            _ => None,
        };
        let unchanged = self.first_in_base(table, from)?;
        Ok(written.into_iter().chain(unchanged).min())
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        self.base.entry(index)
    }
}

impl<T: TableReader> Tables for OverlayTables<'_, T> {
    fn put(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<()> {
        let row = (table, key.to_vec());
        self.hidden.insert(row.clone());
        self.written.insert(row, Bytes::copy_from_slice(value));
        Ok(())
    }

    fn remove(&mut self, table: StateTable, key: &[u8]) -> Result<()> {
        let row = (table, key.to_vec());
        self.written.remove(&row);
        self.hidden.insert(row);
        Ok(())
    }

    fn forget_request(&mut self, key: &[u8], _entry: u64) -> Result<()> {
        self.remove(StateTable::Requests, key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::tables::MemoryTables;

    #[test]
    fn merges_changes_into_the_rows_of_its_base() {
        let table = StateTable::Keys;
        let mut base = MemoryTables::default();
        for key in [1, 3, 5] {
            base.put(table, &[key], b"old").unwrap();
        }

        let mut overlay = OverlayTables::new(&base);
        overlay.remove(table, &[1]).unwrap();
        overlay.put(table, &[2], b"new").unwrap();
        overlay.put(table, &[3], b"new").unwrap();
        overlay.put(StateTable::Results, &[0], b"other").unwrap();

        let rows: Vec<_> = overlay.scan(table, &[]).map(Result::unwrap).collect();
        let expected = [(2, "new"), (3, "new"), (5, "old")];
        assert_eq!(rows, expected.map(|(key, value)| (vec![key], value.into())));
        assert_eq!(overlay.value(table, &[1]).unwrap(), None);
        assert_eq!(overlay.value(table, &[5]).unwrap(), Some("old".into()));
    }
}
