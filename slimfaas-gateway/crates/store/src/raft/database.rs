//! The database: a redb file with Raft's own rows and the state's tables. The log is a file beside it (`logfile`).
//!
//! Every value ends with a checksum of its table, its key and itself, which is checked whenever it is read. redb checks
//! its pages only when it opens a file.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
pub use redb::StorageBackend;
use redb::backends::FileBackend;
use redb::{
    Builder, Database, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    TableError as RedbTableError, TableHandle, WriteTransaction,
};
use slimfaas_model::codec::{self, Reader};

use super::logfile::{LogFile, LogLayout, LogPin};
use super::types::LogId;
use super::wire;
use crate::private;
use crate::state::tables::{Result, Row, StateTable, TableError, TableReader, Tables};

/// Size of redb's page cache, which is most of the store's memory.
const CACHE_BYTES: usize = 48 << 20;

const CHECKSUM_BYTES: usize = 4;

type BytesTable<'a> = TableDefinition<'a, &'static [u8], &'static [u8]>;

/// The table of Raft's own rows.
pub(super) const RAFT: BytesTable<'static> = TableDefinition::new("raft");

/// Number of the [`RAFT`] table in checksums.
const RAFT_SUM: u8 = 0xf1;

/// Prefix of the keys of Raft's rows in the state's table, and its number in their checksums.
const OWN_SUM: u8 = 0xf2;

/// Prefix of the state table's name; the generation follows it.
const STATE: &str = "state.";

/// Opens or creates the file. redb cannot open a partly created file, so it is created under another name and renamed.
pub(super) fn open(path: &Path) -> std::result::Result<Arc<Database>, redb::DatabaseError> {
    let mut builder = Builder::new();
    // Reads the whole file, about a gigabyte per second.
    builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
    if !path.try_exists()? {
        let unfinished = path.with_extension("new");
        private::if_exists(std::fs::remove_file(&unfinished))?;
        builder.create_with_backend(FileBackend::new(private::open(&unfinished)?)?)?.close()?;
        std::fs::rename(&unfinished, path)?;
        if let Some(dir) = path.parent() {
            private::sync_dir(dir)?;
        }
    }
    builder.open(path).map(Arc::new)
}

/// Replaces the store's files, for tests and simulations.
pub struct StoreBackend {
    state: Box<dyn FnOnce() -> std::result::Result<Database, redb::DatabaseError> + Send>,
    log: Box<dyn StorageBackend>,
}

impl StoreBackend {
    /// `state` replaces `store.redb`, `log` replaces `store.log`.
    pub fn new(state: impl StorageBackend, log: impl StorageBackend) -> Self {
        let state = move || Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(state);
        Self { state: Box::new(state), log: Box::new(log) }
    }

    pub(super) fn open(self) -> std::result::Result<(Arc<Database>, Box<dyn StorageBackend>), redb::DatabaseError> {
        Ok((Arc::new((self.state)()?), self.log))
    }
}

pub(super) fn sum(table: u8, key: &[u8], value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[table]);
    hasher.update(key);
    hasher.update(value);
    hasher.finalize().to_be_bytes()
}

/// Verifies the checksum of a stored value, and returns the value without it.
pub(super) fn checked(table: u8, key: &[u8], stored: &[u8]) -> std::result::Result<Bytes, &'static str> {
    let at = stored.len().checked_sub(CHECKSUM_BYTES).ok_or("is too short")?;
    let (value, found) = stored.split_at(at);
    if sum(table, key, value) != found {
        return Err("has a checksum mismatch: the data on disk is corrupt");
    }
    Ok(Bytes::copy_from_slice(value))
}

pub(super) fn put(
    table: &mut redb::Table<'_, &'static [u8], &'static [u8]>,
    number: u8,
    key: &[u8],
    value: &[u8],
) -> Result<()> {
    let mut buffer = table.insert_reserve(key, value.len() + CHECKSUM_BYTES).map_err(TableError::database)?;
    let (content, end) = buffer.as_mut().split_at_mut(value.len());
    content.copy_from_slice(value);
    end.copy_from_slice(&sum(number, key, value));
    Ok(())
}

/// Raft's own rows.
pub(super) mod row {
    /// Version of the file's format.
    pub(crate) const FORMAT: &str = "format";
    pub(crate) const VOTE: &str = "vote";
    /// The last purged log entry.
    pub(crate) const PURGED: &str = "purged";
    /// An encoded `LogLayout`.
    pub(crate) const LOG: &str = "log";
    pub(crate) const APPLIED: &str = "applied";
    pub(crate) const MEMBERSHIP: &str = "membership";
    /// Requests of entries below this index were copied to the state.
    pub(crate) const SETTLED: &str = "settled";
    /// Generation of the current state table.
    pub(crate) const GENERATION: &str = "generation";
    /// This node's id.
    pub(crate) const NODE: &str = "node";
    /// The cluster's id.
    pub(crate) const CLUSTER: &str = "cluster";
}

pub(super) fn put_raft(
    table: &mut redb::Table<'_, &'static [u8], &'static [u8]>,
    name: &str,
    value: &[u8],
) -> Result<()> {
    put(table, RAFT_SUM, name.as_bytes(), value)
}

pub(super) fn raft_row(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    name: &'static str,
) -> Result<Option<Bytes>> {
    let Some(stored) = table.get(name.as_bytes()).map_err(TableError::database)? else { return Ok(None) };
    let checked = checked(RAFT_SUM, name.as_bytes(), stored.value());
    checked.map(Some).map_err(|problem| TableError::corrupt(StateTable::Meta, name.as_bytes(), problem))
}

pub(super) fn read_raft_row<T>(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    name: &'static str,
    read: impl FnOnce(&mut Reader) -> codec::Result<T>,
) -> Result<Option<T>> {
    decode_row(raft_row(table, name)?, name, read)
}

fn decode_row<T>(
    row: Option<Bytes>,
    name: &'static str,
    read: impl FnOnce(&mut Reader) -> codec::Result<T>,
) -> Result<Option<T>> {
    let decoded = row.map(|row| {
        let mut reader = Reader::new(row);
        let value = read(&mut reader)?;
        reader.end().map(|()| value)
    });
    decoded.transpose().map_err(TableError::undecodable(StateTable::Meta, name.as_bytes()))
}

/// The layout of this database's log, and the last purged entry. `None` in a new database.
pub(super) fn log_row(database: &Database) -> Result<(Option<LogLayout>, Option<LogId>)> {
    let transaction = database.begin_read().map_err(TableError::database)?;
    let raft = match transaction.open_table(RAFT) {
        Ok(raft) => raft,
        Err(RedbTableError::TableDoesNotExist(_)) => return Ok((None, None)),
        Err(error) => return Err(TableError::database(error)),
    };
    Ok((read_raft_row(&raft, row::LOG, LogLayout::read)?, read_raft_row(&raft, row::PURGED, wire::read_log_id)?))
}

/// The state's tables in a write transaction. They share one redb table, with their number as the first byte of each
/// key, so that a commit writes fewer pages.
pub(super) struct StateTables<'t> {
    table: redb::Table<'t, &'static [u8], &'static [u8]>,
    log: &'t LogContents,
}

/// Read access to the queued requests that are still in the log.
pub(super) struct LogContents {
    pub(super) file: Arc<LogFile>,
    /// Requests of entries below this index are in the state.
    pub(super) settled: u64,
    /// The entry that is being applied, whose requests may be delivered at once.
    pub(super) applying: Option<(u64, Bytes)>,
    /// The last entry read: requests are delivered in the order of the log.
    last: RefCell<Option<(u64, Bytes)>>,
}

impl LogContents {
    pub(super) fn settled_below(settled: u64, file: Arc<LogFile>) -> Self {
        Self { file, settled, applying: None, last: RefCell::new(None) }
    }
}

impl<'t> StateTables<'t> {
    pub(super) fn open(transaction: &'t WriteTransaction, generation: u64, log: &'t LogContents) -> Result<Self> {
        let table = transaction.open_table(BytesTable::new(&name(generation))).map_err(TableError::database)?;
        Ok(Self { table, log })
    }

    /// Stores a row of Raft that belongs to this state.
    pub(super) fn put_raft(&mut self, name: &str, value: &[u8]) -> Result<()> {
        put(&mut self.table, OWN_SUM, &own_key(name), value)
    }
}

/// The state's tables in a read transaction.
pub(crate) struct StateImage {
    state: ReadOnlyTable<&'static [u8], &'static [u8]>,
    log: LogPin,
    /// The last entry read: consecutive requests of a snapshot usually have their requests in the same one.
    last: Mutex<Option<(u64, Bytes)>>,
}

impl StateImage {
    /// The current state. While it exists, the disk space of its rows and requests is not reused.
    pub(super) fn now(database: &Database, file: &Arc<LogFile>) -> Result<Self> {
        // Before the transaction begins, so that the log still has its requests.
        let log = file.pin();
        let transaction = database.begin_read().map_err(TableError::database)?;
        let generation = generation(&transaction)?;
        let state = transaction.open_table(BytesTable::new(&name(generation))).map_err(TableError::database)?;
        Ok(Self { state, log, last: Mutex::default() })
    }

    /// A row of Raft that belongs to this state.
    pub(super) fn raft_row<T>(
        &self,
        name: &'static str,
        read: impl FnOnce(&mut Reader) -> codec::Result<T>,
    ) -> Result<Option<T>> {
        let key = own_key(name);
        let Some(stored) = self.state.get(&*key).map_err(TableError::database)? else { return Ok(None) };
        let checked = checked(OWN_SUM, &key, stored.value());
        let row = checked.map_err(|problem| TableError::corrupt(StateTable::Meta, name.as_bytes(), problem))?;
        decode_row(Some(row), name, read)
    }
}

pub(super) fn generation(transaction: &ReadTransaction) -> Result<u64> {
    let raft = transaction.open_table(RAFT).map_err(TableError::database)?;
    required_number(&raft, row::GENERATION)
}

pub(super) fn required_number(
    raft: &impl ReadableTable<&'static [u8], &'static [u8]>,
    name: &'static str,
) -> Result<u64> {
    let number = read_raft_row(raft, name, Reader::fixed)?;
    number.ok_or_else(|| TableError::corrupt(StateTable::Meta, name.as_bytes(), "is missing"))
}

/// Removes all state tables except one.
pub(super) fn remove_others(transaction: &WriteTransaction, keep: u64) -> Result<()> {
    let kept = name(keep);
    let tables: Vec<_> = transaction.list_tables().map_err(TableError::database)?.collect();
    for table in tables {
        if table.name().starts_with(STATE) && table.name() != kept {
            transaction.delete_table(table).map_err(TableError::database)?;
        }
    }
    Ok(())
}

fn name(generation: u64) -> String {
    format!("{STATE}{generation}")
}

/// A key of one of the state's tables. Most are short enough for the stack.
fn key_in(table: StateTable, key: &[u8]) -> TableKey {
    let mut bytes = [0; KEY_BYTES];
    bytes[0] = table as u8;
    match bytes.get_mut(1..=key.len()) {
        Some(buffer) => {
            buffer.copy_from_slice(key);
            TableKey::Short(bytes, key.len() + 1)
        }
        None => TableKey::Long([&[table as u8], key].concat()),
    }
}

const KEY_BYTES: usize = 32;

enum TableKey {
    Short([u8; KEY_BYTES], usize),
    Long(Vec<u8>),
}

impl std::ops::Deref for TableKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(bytes, length) => &bytes[..*length],
            Self::Long(bytes) => bytes,
        }
    }
}

fn own_key(name: &str) -> Vec<u8> {
    [&[OWN_SUM], name.as_bytes()].concat()
}

fn value(
    table: &impl ReadableTable<&'static [u8], &'static [u8]>,
    of: StateTable,
    key: &[u8],
) -> Result<Option<Bytes>> {
    let whole = key_in(of, key);
    let Some(stored) = table.get(&*whole).map_err(TableError::database)? else { return Ok(None) };
    checked(of as u8, &whole, stored.value()).map(Some).map_err(|problem| TableError::corrupt(of, key, problem))
}

fn first(table: &impl ReadableTable<&'static [u8], &'static [u8]>, of: StateTable, from: &[u8]) -> Result<Option<Row>> {
    let (start, end) = (key_in(of, from), [of as u8 + 1]);
    let Some(row) = table.range::<&[u8]>(&*start..&end[..]).map_err(TableError::database)?.next() else {
        return Ok(None);
    };
    let (key, stored) = row.map_err(TableError::database)?;
    let whole = key.value();
    let key = whole[1..].to_vec();
    match checked(of as u8, whole, stored.value()) {
        Ok(value) => Ok(Some((key, value))),
        Err(problem) => Err(TableError::corrupt(of, &key, problem)),
    }
}

impl TableReader for StateTables<'_> {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        value(&self.table, table, key)
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        first(&self.table, table, from)
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        let mut last = self.log.last.borrow_mut();
        for (known, content) in self.log.applying.iter().chain(&*last) {
            if *known == index {
                return Ok(Some(content.clone()));
            }
        }
        let content = self.log.file.pin().content(index)?;
        *last = content.clone().map(|content| (index, content));
        Ok(content)
    }
}

impl Tables for StateTables<'_> {
    fn put(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<()> {
        put(&mut self.table, table as u8, &key_in(table, key), value)
    }

    fn remove(&mut self, table: StateTable, key: &[u8]) -> Result<()> {
        self.table.remove(&*key_in(table, key)).map_err(TableError::database)?;
        Ok(())
    }

    fn forget_request(&mut self, key: &[u8], entry: u64) -> Result<()> {
        if entry < self.log.settled { self.remove(StateTable::Requests, key) } else { Ok(()) }
    }
}

impl TableReader for StateImage {
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>> {
        value(&self.state, table, key)
    }

    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>> {
        first(&self.state, table, from)
    }

    fn entry(&self, index: u64) -> Result<Option<Bytes>> {
        let mut last = self.last.lock();
        if let Some((_, content)) = last.as_ref().filter(|(known, _)| *known == index) {
            return Ok(Some(content.clone()));
        }
        let content = self.log.content(index)?;
        *last = content.clone().map(|content| (index, content));
        Ok(content)
    }
}
