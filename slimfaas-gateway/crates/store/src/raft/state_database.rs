//! `store.redb`: the replicated state. Its tables share one redb table, with their number as the
//! first byte of each key, so that a commit writes fewer pages. A snapshot is received into the
//! table of the next generation.
//!
//! Most entries rewrite the same few counters. Those rows are buffered, and written once for each
//! transaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use redb::{ReadOnlyTable, ReadableTable, TableHandle, WriteTransaction};
use slimfaas_model::codec::Reader;

use super::database::{self, CHECKSUM_MISMATCH, Database, ReadTable, TableName, WriteTable};
use super::log_database::{LogDatabase, LogPin};
use super::types::{LogId, StoredMembership};
use super::wire;
use crate::state::tables::{Result, Row, StateTable, TableError, TableReader, Tables};

/// Prefix of the table's name; the generation follows it.
const STATE: &str = "state.";

const GENERATION: &str = "generation";

/// Key of the [`StateProgress`], above those of all tables.
const PROGRESS: &[u8] = &[0xff];

/// Tables whose rows are usually rewritten or removed by one of the next entries.
const BUFFERED_TABLES: [StateTable; 8] = [
    StateTable::Meta,
    StateTable::Functions,
    StateTable::Nodes,
    StateTable::Held,
    StateTable::Replies,
    StateTable::Holdings,
    StateTable::Flows,
    StateTable::Turns,
];

/// Maximum number of buffered rows. Further ones are written at once.
const BUFFERED_ROWS_MAX: usize = 512;

/// A row that [`StateGeneration::save`] has yet to write.
struct BufferedRow {
    /// The value with its checksum.
    sealed: Vec<u8>,
    /// The database has an older value.
    is_stored: bool,
}

/// The position of a state in the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateProgress {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// The last entry that the state does not need: its queued requests, and those before, were
    /// copied.
    pub(super) purged: Option<LogId>,
    /// Wrapping sum of the checksums of all rows but [`StateTable::Requests`], which depends on
    /// `purged`. It does not depend on the order of changes, so it costs no scan, and a snapshot
    /// has that of its source.
    pub(super) digest: u64,
}

/// The last log entry that was read: consecutive requests are usually in the same one.
#[derive(Default)]
pub(super) struct EntryCache(Mutex<Option<(u64, Bytes)>>);

impl EntryCache {
    fn content(&self, log: &LogDatabase, index: u64) -> Result<Option<Bytes>> {
        let mut last = self.0.lock();
        if last.as_ref().is_none_or(|(cached, _)| *cached != index) {
            *last = log.content(index)?.map(|content| (index, content));
        }
        Ok(last.as_ref().map(|(_, content)| content.clone()))
    }
}

/// One generation of the state, as its writer knows it between transactions.
pub(super) struct StateGeneration {
    number: u64,
    pub(super) progress: StateProgress,
    log: Arc<LogDatabase>,
    cache: EntryCache,
    buffered: BTreeMap<Vec<u8>, BufferedRow>,
}

impl StateGeneration {
    /// Returns an empty state.
    pub(super) fn new(number: u64, log: Arc<LogDatabase>) -> Self {
        Self {
            number,
            progress: StateProgress::default(),
            log,
            cache: EntryCache::default(),
            buffered: BTreeMap::new(),
        }
    }

    /// Returns the empty successor of this state.
    pub(super) fn next(&self) -> Self {
        Self::new(self.number + 1, Arc::clone(&self.log))
    }

    pub(super) fn tables<'t>(
        &'t mut self,
        transaction: &'t WriteTransaction,
    ) -> Result<StateTables<'t>> {
        let table = transaction.open_table(TableName::new(&name(self.number)))?;
        Ok(StateTables {
            table,
            generation: self,
            applying: None,
        })
    }

    /// Stores the progress and the buffered rows. Every transaction that changed the state must do so.
    pub(super) fn save(&mut self, transaction: &WriteTransaction) -> Result<()> {
        let StateProgress {
            applied,
            membership,
            purged,
            digest,
        } = &self.progress;
        let row = wire::encoded(256, |writer| {
            writer.option(applied.as_ref(), wire::write_log_id);
            wire::write_stored_membership(writer, membership);
            writer.option(purged.as_ref(), wire::write_log_id);
            writer.fixed(*digest);
        });

        let buffered = std::mem::take(&mut self.buffered);
        let mut table = self.tables(transaction)?.table;
        for (key, row) in buffered {
            table.insert(&*key, &*row.sealed)?;
        }
        database::put_value(&mut table, PROGRESS, &row)
    }

    /// Makes this the current generation, and deletes all others.
    pub(super) fn make_current(&mut self, transaction: &WriteTransaction) -> Result<()> {
        self.save(transaction)?;
        for table in transaction.list_tables()?.collect::<Vec<_>>() {
            if table.name().starts_with(STATE) && table.name() != name(self.number) {
                transaction.delete_table(table)?;
            }
        }
        database::put_property(transaction, GENERATION, &self.number.to_be_bytes())
    }
}

/// The state's tables in a write transaction.
pub(super) struct StateTables<'t> {
    table: WriteTable<'t>,
    generation: &'t mut StateGeneration,
    /// The entry that is being applied, whose requests may be delivered at once.
    pub(super) applying: Option<(u64, Bytes)>,
}

impl StateTables<'_> {
    /// Buffers or writes a row, and returns the checksum of its former value.
    fn replace(&mut self, of: StateTable, key: Vec<u8>, sealed: Vec<u8>) -> Result<Option<u32>> {
        let buffered = &mut self.generation.buffered;
        if let Some(row) = buffered.get_mut(&key) {
            let former = std::mem::replace(&mut row.sealed, sealed);
            return Ok(Some(database::stored_checksum(&former)));
        }

        let changes_soon = self.applying.is_some() && BUFFERED_TABLES.contains(&of);
        let former = if changes_soon && buffered.len() < BUFFERED_ROWS_MAX {
            let former = self.table.get(&*key)?;
            let is_stored = former.is_some();
            buffered.insert(key, BufferedRow { sealed, is_stored });
            former
        } else {
            self.table.insert(&*key, &*sealed)?
        };
        Ok(former.map(|former| database::stored_checksum(former.value())))
    }

    fn update_digest(&mut self, removed: Option<u32>, added: u32) {
        let digest = &mut self.generation.progress.digest;
        *digest = digest
            .wrapping_sub(removed.map_or(0, u64::from))
            .wrapping_add(u64::from(added));
    }
}

/// The state's tables in a read transaction, which must be short. All reads block.
pub(crate) struct StateImage {
    table: ReadOnlyTable<&'static [u8], &'static [u8]>,
    number: u64,
    pin: LogPin,
    cache: EntryCache,
}

impl StateImage {
    pub(super) fn now(state: &Database, log: &Arc<LogDatabase>) -> Result<Self> {
        // Before the transaction begins, so that the log still has its requests.
        let pin = log.pin();
        let transaction = state.read()?;

        let number = database::property(&transaction, GENERATION, Reader::fixed)?;
        let number = number.ok_or_else(|| {
            TableError::corrupt(StateTable::Meta, GENERATION.as_bytes(), "is missing")
        })?;

        let table = transaction.open_table(TableName::new(&name(number)))?;
        Ok(Self {
            table,
            number,
            pin,
            cache: EntryCache::default(),
        })
    }

    pub(crate) fn progress(&self) -> Result<StateProgress> {
        let progress = database::read_value(&self.table, PROGRESS, |reader| {
            Ok(StateProgress {
                applied: reader.option(wire::read_log_id)?,
                membership: wire::read_stored_membership(reader)?,
                purged: reader.option(wire::read_log_id)?,
                digest: reader.fixed()?,
            })
        })?;
        progress.ok_or_else(|| TableError::corrupt(StateTable::Meta, PROGRESS, "is missing"))
    }

    /// Returns this state for its writer.
    pub(super) fn generation(&self) -> Result<StateGeneration> {
        Ok(StateGeneration {
            progress: self.progress()?,
            ..StateGeneration::new(self.number, Arc::clone(&self.pin.log))
        })
    }
}

fn name(generation: u64) -> String {
    format!("{STATE}{generation}")
}

fn key_in(table: StateTable, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

fn verified(of: StateTable, whole_key: &[u8], stored: Vec<u8>) -> Result<Bytes> {
    database::verified(whole_key, stored)
        .ok_or_else(|| TableError::corrupt(of, &whole_key[1..], CHECKSUM_MISMATCH))
}

fn value(table: &impl ReadTable, of: StateTable, whole_key: &[u8]) -> Result<Option<Bytes>> {
    let stored = match of {
        StateTable::Requests => database::read_parts(table, whole_key)?,
        _ => table.get(whole_key)?.map(|stored| stored.value().to_vec()),
    };
    stored
        .map(|stored| verified(of, whole_key, stored))
        .transpose()
}

fn first(table: &impl ReadTable, of: StateTable, from: &[u8]) -> Result<Option<Row>> {
    debug_assert_ne!(
        of,
        StateTable::Requests,
        "requests are stored in parts, and read by their id"
    );

    let start = key_in(of, from);
    let end = [of as u8 + 1];
    let Some(row) = table.range(&*start..&end[..])?.next() else {
        return Ok(None);
    };

    let (whole_key, stored) = row?;
    let value = verified(of, whole_key.value(), stored.value().to_vec())?;
    let key = whole_key.value()[1..].to_vec();
    Ok(Some((key, value)))
}

impl TableReader for StateTables<'_> {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        let key = key_in(table, key);
        match self.generation.buffered.get(&key) {
            Some(row) => verified(table, &key, row.sealed.clone()).map(Some),
            None => value(&self.table, table, &key),
        }
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        let stored = first(&self.table, table, from)?;

        let mut buffered = self.generation.buffered.range(key_in(table, from)..);
        if let Some((whole_key, row)) = buffered.next()
            && let Some(key) = whole_key.strip_prefix(&[table as u8])
            && stored.as_ref().is_none_or(|(other, _)| key <= &other[..])
        {
            let value = verified(table, whole_key, row.sealed.clone())?;
            return Ok(Some((key.to_vec(), value)));
        }
        Ok(stored)
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        match &self.applying {
            Some((applying, content)) if *applying == index => Ok(Some(content.clone())),
            _ => self.generation.cache.content(&self.generation.log, index),
        }
    }
}

impl Tables for StateTables<'_> {
    fn put(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<()> {
        let key = key_in(table, key);
        if table == StateTable::Requests {
            return database::put_parts(&mut self.table, &key, value);
        }

        let sealed = database::sealed(&key, value);
        let checksum = database::stored_checksum(&sealed);
        let former = self.replace(table, key, sealed)?;
        self.update_digest(former, checksum);
        Ok(())
    }

    fn remove(&mut self, table: StateTable, key: &[u8]) -> Result<()> {
        let key = key_in(table, key);
        if table == StateTable::Requests {
            return database::remove_parts(&mut self.table, &key);
        }

        if let Some(row) = self.generation.buffered.remove(&key) {
            self.update_digest(Some(database::stored_checksum(&row.sealed)), 0);
            if row.is_stored {
                self.table.remove(&*key)?;
            }
            return Ok(());
        }

        let former = self
            .table
            .remove(&*key)?
            .map(|former| database::stored_checksum(former.value()));
        self.update_digest(former, 0);
        Ok(())
    }

    fn forget_request(&mut self, key: &[u8], entry: u64) -> Result<()> {
        let purged = self.generation.progress.purged;
        let was_copied = purged.is_some_and(|purged| entry <= purged.index);
        if was_copied {
            self.remove(StateTable::Requests, key)
        } else {
            Ok(())
        }
    }
}

impl TableReader for StateImage {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        value(&self.table, table, &key_in(table, key))
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        first(&self.table, table, from)
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        self.cache.content(&self.pin.log, index)
    }
}
