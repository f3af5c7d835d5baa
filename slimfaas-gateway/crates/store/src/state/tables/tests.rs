//! Tables in memory.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Result, Row, StateTable, TableReader, Tables};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemoryTables {
    rows: BTreeMap<(StateTable, Vec<u8>), Bytes>,
    /// The log, by index.
    pub entries: BTreeMap<u64, Bytes>,
}

impl MemoryTables {
    /// All rows in order.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (StateTable, &[u8], &Bytes)> {
        self.rows
            .iter()
            .map(|((table, key), value)| (*table, &**key, value))
    }

    pub(crate) fn count(&self, table: StateTable) -> usize {
        self.rows().filter(|(of, ..)| *of == table).count()
    }
}

impl TableReader for MemoryTables {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.rows.get(&(table, key.to_vec())).cloned())
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        let next = self.rows.range((table, from.to_vec())..).next();
        Ok(next
            .filter(|((of, _), _)| *of == table)
            .map(|((_, key), value)| (key.clone(), value.clone())))
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        Ok(self.entries.get(&index).cloned())
    }
}

impl Tables for MemoryTables {
    fn put(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<()> {
        self.rows
            .insert((table, key.to_vec()), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn remove(&mut self, table: StateTable, key: &[u8]) -> Result<()> {
        self.rows.remove(&(table, key.to_vec()));
        Ok(())
    }

    fn forget_request(&mut self, key: &[u8], _entry: u64) -> Result<()> {
        self.remove(StateTable::Requests, key)
    }
}
