//! The data that calls leave behind: its index by client and age, and its eviction.
//!
//! Results that have been read make room for anyone. Apart from those, a client evicts only its own
//! data, and only under `WhenFull: DropOldest`.

use slimfaas_model::codec::Codec;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;

use super::{Queue, Txn, first_number, index};
use crate::state::queue::call::{Expiry, FinishedEntry};
use crate::state::queue::command::Reply;
use crate::state::queue::share::{FinishedKind, QueueHolding};
use crate::state::tables::{Result, StateTable, TableReader, Tables, pair};

/// Items that one log entry evicts at most, so that none takes long to apply.
const EVICTIONS_MAX: u32 = 4096;

/// The number under which the index lists the read results of all functions a second time.
const ALL_FUNCTIONS: u64 = u64::MAX;

/// A result or an idempotency key.
#[derive(Clone, Copy)]
pub(super) struct FinishedItem {
    pub(super) function: u64,
    pub(super) kind: FinishedKind,
    /// The id of the call, or the digest of the key.
    pub(super) name: [u8; 16],
    pub(super) holding: QueueHolding,
}

impl FinishedItem {
    fn index_keys(&self, client: ClientId, order: u64) -> Vec<Vec<u8>> {
        let key = |function, client| index::finished_key(function, self.kind, client, order);
        let mut keys = vec![key(self.function, client)];
        if self.kind == FinishedKind::ReadResult {
            keys.push(key(ALL_FUNCTIONS, ClientId::Gateway));
        }
        keys
    }
}

/// A row of the index.
struct IndexedItem {
    kind: FinishedKind,
    order: u64,
    name: [u8; 16],
}

/// The index.
impl Queue {
    /// Accounts an item to `client` as its newest, and runs `expiry` at `timer_ms`.
    pub(super) fn add_finished(
        &mut self,
        tables: &mut impl Tables,
        item: FinishedItem,
        client: ClientId,
        timer_ms: u64,
        expiry: Expiry,
    ) -> Result<FinishedEntry> {
        let order = self.put_expiry(tables, timer_ms, expiry)?;
        for key in item.index_keys(client, order) {
            tables.put(StateTable::Finished, &key, &item.name)?;
        }

        self.change_holding(tables, item.function, client, |held| held + item.holding)?;
        Ok(FinishedEntry {
            client,
            order,
            timer_ms,
        })
    }

    /// Reverses [`Queue::add_finished`].
    pub(super) fn remove_finished(
        &mut self,
        tables: &mut impl Tables,
        item: FinishedItem,
        entry: FinishedEntry,
    ) -> Result<()> {
        tables.remove(StateTable::Timers, &pair(entry.timer_ms, entry.order))?;
        for key in item.index_keys(entry.client, entry.order) {
            tables.remove(StateTable::Finished, &key)?;
        }

        self.change_holding(tables, item.function, entry.client, |held| {
            held - item.holding
        })
    }
}

/// Eviction, and deletion by an operator.
impl Queue {
    /// Evicts the results that were read first, while the store holds more than one room's worth.
    /// They are charged to no share, so no call or response waits for this.
    pub(super) fn evict_read_results(&mut self, txn: &mut Txn<'_, impl Tables>) -> Result<()> {
        let kind = FinishedKind::ReadResult;
        while self.ledger.store.total().bytes > self.meta.limits.room_bytes()
            && !self.has_evicted_enough()
            && let Some(item) = first_item(txn.tables, ALL_FUNCTIONS, kind, None)?
        {
            self.evictions += 1;
            self.delete_item(txn, &item)?;
        }
        Ok(())
    }

    /// Evicts a client's oldest item of these `kinds`. Returns false if it has none, or the log entry
    /// has evicted enough.
    pub(super) fn evict_one(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
        client: ClientId,
        kinds: &[FinishedKind],
    ) -> Result<bool> {
        if self.has_evicted_enough() {
            return Ok(false);
        }

        let mut candidates = Vec::new();
        for &kind in kinds {
            candidates.extend(first_item(txn.tables, function, kind, Some(client))?);
        }
        let Some(item) = candidates.into_iter().min_by_key(|item| item.order) else {
            return Ok(false);
        };

        self.evictions += 1;
        let totals = &mut self.function_mut(function)?.totals;
        match item.kind {
            FinishedKind::DeadLetter
            | FinishedKind::DeadCallback
            | FinishedKind::EmptyDeadCallback => totals.evicted_dead_letters += 1,
            FinishedKind::Key => totals.evicted_keys += 1,
            FinishedKind::UnreadResult | FinishedKind::EmptyResult => totals.evicted_results += 1,
            FinishedKind::ReadResult => {}
        }
        self.delete_item(txn, &item)?;
        Ok(true)
    }

    /// Returns whether further evictions must wait for the next log entry.
    pub(super) fn has_evicted_enough(&self) -> bool {
        self.evictions == EVICTIONS_MAX
    }

    /// Deletes up to `max` results and keys of one client, or of all.
    pub(super) fn forget(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: &FunctionId,
        client: Option<ClientId>,
        max: u32,
    ) -> Result<Reply> {
        let mut count = 0;
        let Some(function) = self.number_of(function) else {
            return Ok(Reply::Changed { count, more: false });
        };

        for kind in [
            FinishedKind::ReadResult,
            FinishedKind::UnreadResult,
            FinishedKind::EmptyResult,
            FinishedKind::Key,
        ] {
            while let Some(item) = first_item(txn.tables, function, kind, client)? {
                if count == max {
                    return Ok(Reply::Changed { count, more: true });
                }
                self.delete_item(txn, &item)?;
                count += 1;
            }
        }
        Ok(Reply::Changed { count, more: false })
    }

    fn delete_item(&mut self, txn: &mut Txn<'_, impl Tables>, item: &IndexedItem) -> Result<()> {
        let id = RequestId(item.name);
        match item.kind {
            FinishedKind::DeadLetter
            | FinishedKind::DeadCallback
            | FinishedKind::EmptyDeadCallback => {
                let dead = index::queued_request(txn.tables, id, StateTable::Finished, &id.0)?;
                self.remove(txn, id, dead)
            }
            FinishedKind::Key => self.delete_key(txn.tables, item.name),
            FinishedKind::UnreadResult | FinishedKind::EmptyResult | FinishedKind::ReadResult => {
                self.delete_result(txn, id)
            }
        }
    }
}

/// Returns a client's oldest item of a kind, or any client's.
fn first_item(
    tables: &impl TableReader,
    function: u64,
    kind: FinishedKind,
    client: Option<ClientId>,
) -> Result<Option<IndexedItem>> {
    let table = StateTable::Finished;
    let mut prefix = [&function.to_be_bytes()[..], &kind.to_row()].concat();
    if let Some(client) = client {
        prefix.extend(client.to_row());
    }

    let Some((key, value)) = tables.scan_prefix(table, prefix).next().transpose()? else {
        return Ok(None);
    };
    let order = first_number(table, &key[key.len() - size_of::<u64>()..])?;
    let RequestId(name) = index::id_in(table, &key, &value)?;
    Ok(Some(IndexedItem { kind, order, name }))
}
