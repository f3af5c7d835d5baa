//! Carries out [`eviction`], and keeps its index of results and idempotency keys.

use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::ClientId;

use super::{Queue, Txn, index};
use crate::state::queue::call::{EvictableEntry, Expiry};
use crate::state::queue::command::Reply;
use crate::state::queue::eviction::{self, Victims};
use crate::state::queue::share::{Amount, EvictableKind};
use crate::state::tables::{Result, StateTable, TableError, TableReader, Tables, pair};

/// Items that one log entry evicts at most, so that none takes long to apply. Later entries
/// continue. Only a body file, which has its own part of the volume, can displace more.
const EVICTIONS_MAX: u32 = 4096;

/// An evictable result or idempotency key.
#[derive(Clone, Copy)]
pub(super) struct EvictableItem {
    pub(super) function: u64,
    pub(super) kind: EvictableKind,
    /// The id of the call, or the digest of the key.
    pub(super) name: [u8; 16],
    pub(super) bytes: u64,
}

/// The index.
impl Queue {
    /// Accounts an item to `client` as the newest of all, and runs `expiry` at `timer_ms`.
    pub(super) fn add_evictable(
        &mut self,
        tables: &mut impl Tables,
        item: EvictableItem,
        client: ClientId,
        timer_ms: u64,
        expiry: Expiry,
    ) -> Result<EvictableEntry> {
        let order = self.put_expiry(tables, timer_ms, expiry)?;
        let entry = EvictableEntry {
            client,
            order,
            timer_ms,
        };

        for key in index_rows(item, entry) {
            tables.put(StateTable::Evictable, &key, &item.name)?;
        }
        self.meta.bytes += item.bytes;
        self.evictable.bytes += item.bytes;
        self.account_evictable(tables, item, client, Amount::add_item)?;
        Ok(entry)
    }

    /// Reverses [`Queue::add_evictable`].
    pub(super) fn remove_evictable(
        &mut self,
        tables: &mut impl Tables,
        item: EvictableItem,
        entry: EvictableEntry,
    ) -> Result<()> {
        tables.remove(StateTable::Timers, &pair(entry.timer_ms, entry.order))?;
        for key in index_rows(item, entry) {
            tables.remove(StateTable::Evictable, &key)?;
        }
        self.meta.bytes -= item.bytes;
        self.evictable.bytes -= item.bytes;
        self.account_evictable(tables, item, entry.client, Amount::remove_item)
    }

    fn account_evictable(
        &mut self,
        tables: &impl TableReader,
        item: EvictableItem,
        client: ClientId,
        change: fn(&mut Amount, u64),
    ) -> Result<()> {
        let queue = self.function_mut(item.function)?;
        if item.kind == EvictableKind::Key {
            change(&mut queue.evictable_keys, item.bytes);
        } else {
            change(&mut queue.evictable_results, item.bytes);
        }

        self.change_holding(tables, item.function, client, |holding| {
            change(holding.evictable.of_kind(item.kind), item.bytes);
        })
    }
}

/// Eviction, and deletion by an operator.
impl Queue {
    /// Evicts data until each function and the store are within their limits.
    pub(super) fn evict_above_limits(&mut self, txn: &mut Txn<'_, impl Tables>) -> Result<()> {
        if self.evictable.bytes == 0 {
            return Ok(());
        }

        while self.evictions < EVICTIONS_MAX
            && let Some((function, victims)) = self.next_victims()
        {
            self.evictions += 1;
            self.evict_oldest(txn, function, victims)?;
        }
        Ok(())
    }

    fn next_victims(&self) -> Option<(u64, Victims)> {
        let limits = &self.meta.limits;
        for &number in &self.changed_functions {
            if let Some(queue) = self.function_by_number(number)
                && let Some(victims) = eviction::above_function_limits(limits, queue)
            {
                return Some((number, victims));
            }
        }

        if self.evictable.bytes <= eviction::bytes_max(limits, self.work().bytes) {
            return None;
        }
        let is_active = |client| self.holdings.is_used_by(client);
        eviction::in_full_store(&self.functions, self.evictable.bytes, is_active)
    }

    fn evict_oldest(
        &mut self,
        txn: &mut Txn<'_, impl Tables>,
        function: u64,
        victims: Victims,
    ) -> Result<()> {
        let Some(name) = self.oldest_victim(txn.tables, function, victims)? else {
            let key = function.to_be_bytes();
            let problem = "counts more evictable data than it has";
            return Err(TableError::corrupt(StateTable::Functions, &key, problem));
        };

        match victims.kind {
            EvictableKind::DeadLetter => {
                cov_mark::hit!(oldest_dead_letter_makes_room);
                let id = RequestId(name);
                let dead = index::queued_request(txn.tables, id, StateTable::Evictable, &name)?;
                self.remove(txn, id, dead)?;
                self.function_mut(function)?.totals.dead_dropped += 1;
            }
            EvictableKind::Key => {
                self.delete_key(txn.tables, name)?;
                self.function_mut(function)?.evicted_keys += 1;
            }
            EvictableKind::CallResult => self.evict_result(txn, RequestId(name))?,
        }
        Ok(())
    }

    /// Returns the id or digest of the oldest of a function's `victims`.
    fn oldest_victim(
        &mut self,
        tables: &impl TableReader,
        function: u64,
        victims: Victims,
    ) -> Result<Option<[u8; 16]>> {
        if victims.client.is_none() && victims.kind == EvictableKind::DeadLetter {
            let oldest = self.oldest_evictable(tables, function)?;
            return Ok(oldest.map(|(id, _)| id.0));
        }

        let prefix = index::eviction_prefix(function, victims.client, victims.kind);
        match tables.first(StateTable::Evictable, &prefix)? {
            Some((key, value)) if key.starts_with(&prefix) => {
                let RequestId(name) = index::id_in(StateTable::Evictable, &key, &value)?;
                Ok(Some(name))
            }
            _ => Ok(None),
        }
    }

    /// Deletes up to `max` evictable results and keys of one client, or of all.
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

        for kind in [EvictableKind::CallResult, EvictableKind::Key] {
            let victims = Victims { client, kind };
            while let Some(name) = self.oldest_victim(txn.tables, function, victims)? {
                if count == max {
                    return Ok(Reply::Changed { count, more: true });
                }

                if kind == EvictableKind::Key {
                    self.delete_key(txn.tables, name)?;
                } else {
                    self.delete_result(txn, RequestId(name))?;
                }
                count += 1;
            }
        }
        Ok(Reply::Changed { count, more: false })
    }
}

/// Returns the keys under which the index lists an item: among those of all clients, and among
/// those of its own.
fn index_rows(item: EvictableItem, entry: EvictableEntry) -> Vec<Vec<u8>> {
    let mut lists = vec![None];
    if entry.client != ClientId::Gateway {
        lists.push(Some(entry.client));
    }

    let key_in = |client| {
        let prefix = index::eviction_prefix(item.function, client, item.kind);
        [&prefix[..], &entry.order.to_be_bytes()].concat()
    };
    lists.into_iter().map(key_in).collect()
}
