//! The rows that describe clients: their [`QueueHolding`] in each queue, and their [`Flow`]s.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use slimfaas_model::codec::Codec;
use slimfaas_model::net::client::ClientId;

use crate::state::queue::flow::{Flow, FlowId};
use crate::state::queue::share::QueueHolding;
use crate::state::tables::{Result, StateTable, TableReader, Tables, decode};

/// A row that many requests of one log entry may change.
pub(super) trait ClientRow: Codec + Copy + Default + PartialEq {
    type Id: Copy + Ord;
    const TABLE: StateTable;

    fn key(id: Self::Id) -> Vec<u8>;

    /// Returns whether the row can be deleted.
    fn is_blank(&self) -> bool;
}

impl ClientRow for QueueHolding {
    /// The number of a function, and one of its clients.
    type Id = (u64, ClientId);
    const TABLE: StateTable = StateTable::Holdings;

    fn key((function, client): Self::Id) -> Vec<u8> {
        [&function.to_be_bytes()[..], &client.to_row()].concat()
    }

    fn is_blank(&self) -> bool {
        *self == Self::default()
    }
}

impl ClientRow for Flow {
    type Id = FlowId;
    const TABLE: StateTable = StateTable::Flows;

    fn key(id: FlowId) -> Vec<u8> {
        id.key()
    }

    fn is_blank(&self) -> bool {
        self.in_flight + self.ready() == 0
    }
}

/// The rows that the current log entry has used. Each is read and written once per entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RowCache<Id, Row> {
    used: BTreeMap<Id, CachedRow<Row>>,
}

#[derive(Debug, PartialEq, Eq)]
struct CachedRow<Row> {
    stored: Option<Row>,
    current: Row,
}

impl<Id, Row> Default for RowCache<Id, Row> {
    fn default() -> Self {
        Self {
            used: BTreeMap::new(),
        }
    }
}

impl<Row: ClientRow> RowCache<Row::Id, Row> {
    /// Returns a row, which has its default value if it is not stored.
    pub(super) fn get_mut(&mut self, tables: &impl TableReader, id: Row::Id) -> Result<&mut Row> {
        let cached = match self.used.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let stored = tables.decoded(Row::TABLE, &Row::key(id))?;
                let current = stored.unwrap_or_default();
                entry.insert(CachedRow { stored, current })
            }
        };
        Ok(&mut cached.current)
    }

    /// Writes the rows that have changed.
    pub(super) fn save(&mut self, tables: &mut impl Tables) -> Result<()> {
        for (id, CachedRow { stored, current }) in std::mem::take(&mut self.used) {
            if current.is_blank() {
                if stored.is_some() {
                    tables.remove(Row::TABLE, &Row::key(id))?;
                }
            } else if stored != Some(current) {
                tables.put(Row::TABLE, &Row::key(id), &current.to_row())?;
            }
        }
        Ok(())
    }
}

/// Calls `visit` for each client that holds anything in the queue of a function.
pub(crate) fn holdings_of(
    tables: &impl TableReader,
    function: u64,
    mut visit: impl FnMut(ClientId, QueueHolding),
) -> Result<()> {
    let table = StateTable::Holdings;
    for row in tables.scan_prefix(table, function.to_be_bytes().into()) {
        let (key, value) = row?;
        let after_function = Bytes::copy_from_slice(&key[size_of::<u64>()..]);
        let client = decode(table, &key, after_function)?;
        visit(client, decode(table, &key, value)?);
    }
    Ok(())
}
