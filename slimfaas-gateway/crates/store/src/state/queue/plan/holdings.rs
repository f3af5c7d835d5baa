//! The account of what each client holds in each function's queue; see
//! [`share`](crate::state::queue::share).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use slimfaas_model::codec::Codec;
use slimfaas_model::net::client::ClientId;

use crate::state::queue::share::ClientHolding;
use crate::state::tables::{Result, StateTable, TableReader, Tables, decode};

/// The number of a function, and one of its clients.
pub(super) type HoldingKey = (u64, ClientId);

/// The holdings that the current log entry has used. Each is read and written once per entry,
/// however many requests change it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Holdings {
    used: BTreeMap<HoldingKey, UsedHolding>,
}

#[derive(Debug, PartialEq, Eq)]
struct UsedHolding {
    stored: ClientHolding,
    current: ClientHolding,
}

impl Holdings {
    pub(super) fn get_mut(
        &mut self,
        tables: &impl TableReader,
        key: HoldingKey,
    ) -> Result<&mut ClientHolding> {
        let used = match self.used.entry(key) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let stored = tables
                    .decoded(StateTable::Holdings, &row_key(key))?
                    .unwrap_or_default();
                entry.insert(UsedHolding {
                    stored,
                    current: stored,
                })
            }
        };
        Ok(&mut used.current)
    }

    /// Returns whether the current log entry has used a holding of `client`.
    pub(super) fn is_used_by(&self, client: ClientId) -> bool {
        self.used.keys().any(|(_, holder)| *holder == client)
    }

    /// Writes the holdings that have changed.
    pub(super) fn save(&mut self, tables: &mut impl Tables) -> Result<()> {
        for (key, UsedHolding { stored, current }) in std::mem::take(&mut self.used) {
            if current == stored {
                continue;
            }

            if current == ClientHolding::default() {
                tables.remove(StateTable::Holdings, &row_key(key))?;
            } else {
                tables.put(StateTable::Holdings, &row_key(key), &current.to_row())?;
            }
        }
        Ok(())
    }
}

/// Calls `visit` for each client that holds anything in the queue of a function.
pub(crate) fn holdings_of(
    tables: &impl TableReader,
    function: u64,
    mut visit: impl FnMut(ClientId, ClientHolding),
) -> Result<()> {
    let table = StateTable::Holdings;
    let prefix = function.to_be_bytes();

    for row in tables.scan(table, &prefix) {
        let (key, value) = row?;
        let Some(client) = key.strip_prefix(&prefix) else {
            break;
        };
        let client = decode(table, &key, client.to_vec().into())?;
        visit(client, decode(table, &key, value)?);
    }
    Ok(())
}

fn row_key((function, client): HoldingKey) -> Vec<u8> {
    [&function.to_be_bytes()[..], &client.to_row()].concat()
}
