//! Access to a redb file, shared by the log and the state: transactions, checksums and large
//! values.
//!
//! Every value ends with a checksum of its key and itself, which is checked whenever it is read.
//! redb checks its pages only when it opens a file.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
pub use redb::StorageBackend;
use redb::backends::FileBackend;
use redb::{
    Builder, CompactionError, CompactionMode, DatabaseError, ReadTransaction, ReadableDatabase,
    ReadableTable, StorageError, TableDefinition, WriteTransaction,
};
use slimfaas_model::codec::{self, Reader};

use crate::filesystem;
use crate::state::tables::{Result, StateTable, TableError};

const CHECKSUM_BYTES: usize = 4;

/// Size of the parts of a large value, so that each fills a page of 16 KiB with its key. redb
/// rounds a value up to a power of two of contiguous pages, which would waste up to half of the
/// file and fragment the rest.
const PART_BYTES: usize = (16 << 10) - 48;

pub(super) const CHECKSUM_MISMATCH: &str = "has a checksum mismatch: the data on disk is corrupt";

pub(super) type TableName<'a> = TableDefinition<'a, &'static [u8], &'static [u8]>;
pub(super) type WriteTable<'t> = redb::Table<'t, &'static [u8], &'static [u8]>;

pub(super) trait ReadTable: ReadableTable<&'static [u8], &'static [u8]> {}

impl<T: ReadableTable<&'static [u8], &'static [u8]>> ReadTable for T {}

/// The table of named values that describe a file.
const PROPERTIES: TableName<'static> = TableDefinition::new("properties");

type OpenBackend =
    Arc<dyn Fn(&Builder) -> std::result::Result<redb::Database, DatabaseError> + Send + Sync>;

/// Replaces the store's files, for tests and simulations.
#[derive(Clone)]
pub struct StoreBackend {
    pub(super) state: OpenBackend,
    pub(super) log: OpenBackend,
}

impl StoreBackend {
    /// Replaces `store.redb` by `state`, and `log.redb` by `log`. They are cloned each time the
    /// store is opened.
    pub fn new<B: StorageBackend + Clone>(state: B, log: B) -> Self {
        Self {
            state: Arc::new(move |builder| builder.create_with_backend(state.clone())),
            log: Arc::new(move |builder| builder.create_with_backend(log.clone())),
        }
    }
}

/// A database that its writer can compact and close while readers refer to it. All methods block.
pub(super) struct Database(RwLock<Option<redb::Database>>);

impl Database {
    /// Opens or creates a file, and verifies all of it: about a gigabyte per second.
    pub(super) fn open(path: &Path, cache_bytes: usize) -> Result<Self> {
        if !path.try_exists()? {
            Self::create(path)?;
        }
        filesystem::restrict(path)?;
        Self::open_with(|builder| builder.open(path), cache_bytes)
    }

    /// Creates an empty database under a temporary name, as redb cannot open a partly created file.
    fn create(path: &Path) -> Result<()> {
        let unfinished = path.with_extension("new");
        filesystem::if_exists(std::fs::remove_file(&unfinished))?;
        let backend = FileBackend::new(filesystem::open_private(&unfinished)?);
        Builder::new().create_with_backend(backend)?.close()?;

        std::fs::rename(&unfinished, path)?;
        if let Some(dir) = path.parent() {
            filesystem::sync_dir(dir)?;
        }
        Ok(())
    }

    pub(super) fn open_with(
        open: impl FnOnce(&Builder) -> std::result::Result<redb::Database, DatabaseError>,
        cache_bytes: usize,
    ) -> Result<Self> {
        let mut builder = Builder::new();
        builder
            .set_cache_size(cache_bytes)
            .set_check_integrity_on_open(true);
        let database = open(&builder)?;
        Ok(Self(RwLock::new(Some(database))))
    }

    /// Begins a read transaction. It must be short: until it ends, every commit takes new pages.
    pub(super) fn read(&self) -> Result<ReadTransaction> {
        let guard = self.0.read();
        let database = guard.as_ref().ok_or(StorageError::DatabaseClosed)?;
        Ok(database.begin_read()?)
    }

    pub(super) fn write(&self) -> Result<WriteTransaction> {
        let guard = self.0.read();
        let database = guard.as_ref().ok_or(StorageError::DatabaseClosed)?;
        Ok(database.begin_write()?)
    }

    /// Returns free pages to the file system. Returns false if a transaction prevented that.
    pub(super) fn compact(&self) -> Result<bool> {
        let mut guard = self.0.write();
        let database = guard.as_mut().ok_or(StorageError::DatabaseClosed)?;
        match database.compact(CompactionMode::Balanced) {
            Ok(_has_moved_pages) => Ok(true),
            Err(CompactionError::TransactionInProgress) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn close(&self) {
        let database = self.0.write().take();
        drop(database);
    }
}

macro_rules! from_redb {
    ($($error:ty),*) => {$(
        impl From<$error> for TableError {
            fn from(error: $error) -> Self {
                table_error(error.into())
            }
        }
    )*};
}

from_redb!(StorageError, DatabaseError, CompactionError, std::io::Error);
from_redb!(
    redb::TableError,
    redb::TransactionError,
    redb::CommitError,
    redb::SetDurabilityError
);

fn table_error(error: redb::Error) -> TableError {
    use std::io::ErrorKind::{InvalidData, UnexpectedEof};
    match error {
        redb::Error::Corrupted(problem) => TableError::CorruptFile(problem),
        redb::Error::Io(error) if crate::volume::is_full(&error) => TableError::Full,
        // The file is empty, truncated, or no database.
        redb::Error::Io(error) if matches!(error.kind(), InvalidData | UnexpectedEof) => {
            TableError::CorruptFile(error.to_string())
        }
        error => TableError::Database(Box::new(error)),
    }
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Returns the checksum with which a stored value ends.
pub(super) fn stored_checksum(stored: &[u8]) -> u32 {
    stored
        .last_chunk()
        .map_or(0, |checksum| u32::from_be_bytes(*checksum))
}

/// Returns a value as it is stored.
pub(super) fn sealed(key: &[u8], value: &[u8]) -> Vec<u8> {
    [value, &checksum(key, value).to_be_bytes()].concat()
}

/// Returns a stored value without its checksum, or `None` if that does not match.
pub(super) fn verified(key: &[u8], mut stored: Vec<u8>) -> Option<Bytes> {
    let expected = stored_checksum(&stored);
    stored.truncate(stored.len().checked_sub(CHECKSUM_BYTES)?);
    if checksum(key, &stored) != expected {
        return None;
    }
    Some(stored.into())
}

/// Returns the key of a part of a large value.
pub(super) fn part_key(key: &[u8], part: u16) -> Vec<u8> {
    [key, &part.to_be_bytes()].concat()
}

/// Stores a large value under a key that has none. All such keys of a table must have the same
/// length.
pub(super) fn put_parts(table: &mut WriteTable<'_>, key: &[u8], value: &[u8]) -> Result<()> {
    for (number, part) in (0..).zip(sealed(key, value).chunks(PART_BYTES)) {
        table.insert(&*part_key(key, number), part)?;
    }
    Ok(())
}

/// Reads a large value, which is still to be [`verified`].
pub(super) fn read_parts(table: &impl ReadTable, key: &[u8]) -> Result<Option<Vec<u8>>> {
    let mut stored = Vec::new();
    for number in 0..u16::MAX {
        let Some(part) = table.get(&*part_key(key, number))? else {
            break;
        };
        stored.extend_from_slice(part.value());
        if part.value().len() < PART_BYTES {
            break;
        }
    }

    if stored.is_empty() {
        return Ok(None);
    }
    stored.shrink_to_fit();
    Ok(Some(stored))
}

pub(super) fn remove_parts(table: &mut WriteTable<'_>, key: &[u8]) -> Result<()> {
    for number in 0..u16::MAX {
        let removed = table.remove(&*part_key(key, number))?;
        if removed.is_none_or(|part| part.value().len() < PART_BYTES) {
            break;
        }
    }
    Ok(())
}

pub(super) fn put_value(table: &mut WriteTable<'_>, key: &[u8], value: &[u8]) -> Result<()> {
    table.insert(key, &*sealed(key, value))?;
    Ok(())
}

/// Reads and decodes a value of [`put_value`].
pub(super) fn read_value<T>(
    table: &impl ReadTable,
    key: &[u8],
    read: impl FnOnce(&mut Reader) -> codec::Result<T>,
) -> Result<Option<T>> {
    let Some(stored) = table.get(key)? else {
        return Ok(None);
    };
    let value = verified(key, stored.value().to_vec())
        .ok_or_else(|| TableError::corrupt(StateTable::Meta, key, CHECKSUM_MISMATCH))?;

    let undecodable = TableError::undecodable(StateTable::Meta, key);
    let mut reader = Reader::new(value);
    let decoded = read(&mut reader).map_err(&undecodable)?;
    reader.end().map_err(&undecodable)?;
    Ok(Some(decoded))
}

pub(super) fn put_property(transaction: &WriteTransaction, name: &str, value: &[u8]) -> Result<()> {
    put_value(
        &mut transaction.open_table(PROPERTIES)?,
        name.as_bytes(),
        value,
    )
}

pub(super) fn property<T>(
    transaction: &ReadTransaction,
    name: &str,
    read: impl FnOnce(&mut Reader) -> codec::Result<T>,
) -> Result<Option<T>> {
    match transaction.open_table(PROPERTIES) {
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        table => read_value(&table?, name.as_bytes(), read),
    }
}

#[cfg(test)]
mod tests {
    use redb::ReadableTableMetadata;
    use redb::backends::InMemoryBackend;

    use super::*;

    #[test]
    fn detects_every_changed_bit_of_a_value() {
        let stored = sealed(b"key", b"value");
        assert_eq!(verified(b"key", stored.clone()).unwrap(), &b"value"[..]);

        for bit in 0..stored.len() * 8 {
            let mut changed = stored.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(verified(b"key", changed), None, "{bit}");
        }

        assert_eq!(verified(b"kez", stored), None, "another key's value");
        assert_eq!(verified(b"key", b"abc".to_vec()), None);
    }

    #[test]
    fn large_values_round_trip_and_fill_their_pages() {
        let database = Database::open_with(
            |builder| builder.create_with_backend(InMemoryBackend::new()),
            0,
        )
        .unwrap();
        let transaction = database.write().unwrap();
        let mut table = transaction.open_table(TableName::new("parts")).unwrap();
        let key = [7; 17];

        for length in [
            0,
            1,
            PART_BYTES - CHECKSUM_BYTES,
            PART_BYTES,
            2 * PART_BYTES - CHECKSUM_BYTES,
            132_000,
        ] {
            let value = vec![3; length];
            put_parts(&mut table, &key, &value).unwrap();

            let stored = read_parts(&table, &key).unwrap().unwrap();
            assert_eq!(verified(&key, stored).unwrap(), value);
            assert!(
                table.stats().unwrap().fragmented_bytes() < 16 << 10,
                "{length}"
            );

            remove_parts(&mut table, &key).unwrap();
            assert!(table.is_empty().unwrap(), "{length}");
        }
    }
}
