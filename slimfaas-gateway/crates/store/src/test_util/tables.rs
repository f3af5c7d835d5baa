//! Tables in memory.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use strum::VariantArray;

use crate::state::tables::{Result, Row, StateTable, TableReader, Tables};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryTables {
    tables: [BTreeMap<Vec<u8>, Bytes>; StateTable::VARIANTS.len()],
    /// The log, by index.
    pub entries: BTreeMap<u64, Bytes>,
}

impl MemoryTables {
    /// All rows in order.
    pub fn rows(&self) -> impl Iterator<Item = (StateTable, &[u8], &Bytes)> {
        StateTable::VARIANTS.iter().flat_map(|&table| {
            let rows = self.tables[table as usize].iter();
            rows.map(move |(key, value)| (table, &**key, value))
        })
    }

    pub fn count(&self, table: StateTable) -> usize {
        self.tables[table as usize].len()
    }
}

impl TableReader for MemoryTables {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.tables[table as usize].get(key).cloned())
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        let bounds = (Bound::Included(from), Bound::Unbounded);
        let next = self.tables[table as usize].range::<[u8], _>(bounds).next();
        Ok(next.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        Ok(self.entries.get(&index).cloned())
    }
}

impl Tables for MemoryTables {
    fn put(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<()> {
        self.tables[table as usize].insert(key.to_vec(), Bytes::copy_from_slice(value));
        Ok(())
    }

    fn remove(&mut self, table: StateTable, key: &[u8]) -> Result<()> {
        self.tables[table as usize].remove(key);
        Ok(())
    }

    fn forget_request(&mut self, key: &[u8], _entry: u64) -> Result<()> {
        self.remove(StateTable::Requests, key)
    }
}
