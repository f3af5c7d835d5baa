//! The storage of the state machines: ordered tables of bytes that change in one transaction.

pub(crate) mod overlay;

use bytes::Bytes;
use slimfaas_model::codec::{Codec, DecodeError, hex};
use strum::{FromRepr, IntoStaticStr, VariantArray};

/// One ordered table. Its number is part of the format of snapshots, and its name of the files.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, FromRepr, IntoStaticStr, VariantArray,
)]
#[strum(serialize_all = "snake_case")]
#[repr(u8)]
pub enum StateTable {
    /// A fixed name → a single value.
    Meta = 0,
    /// Function's number → its name, limits and counters.
    Functions = 1,
    /// Peer → its incarnation.
    Nodes = 2,
    /// Request id → its phase and attempts.
    #[strum(serialize = "elements")]
    QueuedRequests = 3,
    /// Request id → its encoded head and body, if its log entry was purged.
    Requests = 4,
    /// Flow, class, sequence number → request that waits for a slot. A function's postponed retries
    /// follow its flows.
    Ready = 5,
    /// End of its lease, sequence number → request that a peer is delivering.
    Held = 6,
    /// Time, sequence number → request whose timer is due then, or the key or result that expires
    /// then.
    Timers = 7,
    /// Function's number, sequence number → dead letter.
    Dead = 8,
    /// Peer → its last batch, with the replies that it may not have received.
    Replies = 9,
    /// Request id → its body file, if it has one.
    Bodies = 10,
    /// Run of a job → its phase.
    JobRuns = 11,
    /// Run of a job that has not ended → its spec.
    JobSpecs = 12,
    /// Schedule of a job → the last instant that it fired for.
    JobSchedules = 13,
    /// Function, part's number → part of its API document.
    Documents = 14,
    /// Digest of an idempotency key → the request that it was first used for.
    Keys = 15,
    /// Request id → the outcome and response of a call that has ended.
    Results = 16,
    /// Digest of an ordering key, sequence number → unfinished request. Only the first of a key is
    /// not blocked.
    Ordered = 17,
    /// Function's number, sequence number → request that is delayed or blocked.
    Deferred = 18,
    /// Function's number, client → what the client holds in the function's queue.
    Holdings = 19,
    /// Function's number, kind, client, sequence number → dead letter, idempotency key or result.
    Finished = 20,
    /// Flow → its counters.
    Flows = 21,
    /// Function's number, attempts in flight, last turn → flow that has a ready request.
    Turns = 22,
    /// Run of a job that has not ended → the receiver of its outcome.
    JobCallbacks = 23,
    /// Function's number, pod instance, sequence number → request that awaits that pod's report.
    Accepted = 24,
    /// Function's number, inverted sequence number → postponed retry, the youngest first.
    Postponed = 25,
    /// Namespace, client, sequence number → call whose result the client has yet to read, whether or
    /// not the call has ended.
    Unread = 26,
}

impl StateTable {
    /// Returns the table's name in the storage format and in messages.
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The state cannot be read or written. The node must stop, because its state would diverge.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The database or the disk reported an error.
    #[error("cannot access the store's files: {0}. Check the volume and its permissions")]
    Database(Box<dyn std::error::Error + Send + Sync>),
    /// A write found no space.
    #[error("no space left on the volume: enlarge it, or remove other files")]
    Full,
    /// A file is missing or fails redb's checks, as the text describes.
    #[error("{0}")]
    CorruptFile(String),
    /// The files are not marked with the storage format of this release.
    #[error(
        "the store's files have a format that this release cannot read. Their content is \
         unchanged: start the build that wrote them, or delete them with \
         `slimfaas store reset --force`"
    )]
    OtherFormat,
    /// A row fails its checksum, or contradicts another row.
    #[error("table {} is corrupt at key {}: {problem}", table.as_str(), hex(key))]
    Corrupt {
        /// Table of the row.
        table: StateTable,
        /// Key of the row.
        key: Vec<u8>,
        /// Description of the defect, which completes the error message.
        problem: &'static str,
    },
    /// The checksum is valid, but this version does not know the format.
    #[error(
        "{location} {problem}: another version wrote it. The files are unchanged; start the \
         newest release that has used them"
    )]
    OtherVersion {
        /// Description of the file, row or log entry.
        location: String,
        /// Description of the defect, which completes the error message.
        problem: &'static str,
    },
    /// A synced log entry is missing or fails its checksum.
    #[error("log entry {index} {problem}")]
    CorruptLog {
        /// Index of the log entry.
        index: u64,
        /// Description of the defect, which completes the error message.
        problem: &'static str,
    },
}

impl TableError {
    pub(crate) fn corrupt(table: StateTable, key: &[u8], problem: &'static str) -> Self {
        Self::Corrupt {
            table,
            key: key.to_vec(),
            problem,
        }
    }

    /// Maps the decoding error of a row whose checksum is valid.
    pub(crate) fn undecodable(table: StateTable, key: &[u8]) -> impl Fn(DecodeError) -> Self {
        move |error| {
            let location = format!("a row of table {} at key {}", table.as_str(), hex(key));
            Self::OtherVersion {
                location,
                problem: error.0,
            }
        }
    }

    /// Maps the decoding error of a log entry whose checksum is valid.
    pub(crate) fn undecodable_entry(index: u64) -> impl Fn(DecodeError) -> Self {
        move |error| Self::OtherVersion {
            location: format!("log entry {index}"),
            problem: error.0,
        }
    }
}

/// Result of an operation on the tables.
pub type Result<T> = std::result::Result<T, TableError>;

/// A key and its value.
pub type Row = (Vec<u8>, Bytes);

/// Read access to the tables and the log within one transaction.
pub trait TableReader {
    /// Returns the value of a key, if it exists.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or corruption.
    fn value(&self, table: StateTable, key: &[u8]) -> Result<Option<Bytes>>;

    /// The row with the smallest key that is at least `from`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or corruption.
    fn first(&self, table: StateTable, from: &[u8]) -> Result<Option<Row>>;

    /// The content of a log entry, unless it was purged.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error or corruption.
    fn entry(&self, index: u64) -> Result<Option<Bytes>>;

    /// All rows whose keys are at least `from`, in order.
    fn scan(&self, table: StateTable, from: &[u8]) -> impl Iterator<Item = Result<Row>> {
        scan_rows(self, table, from.to_vec(), Vec::new())
    }

    /// All rows whose keys start with `prefix`, in order.
    fn scan_prefix(&self, table: StateTable, prefix: Vec<u8>) -> impl Iterator<Item = Result<Row>> {
        scan_rows(self, table, prefix.clone(), prefix)
    }

    /// The decoded value of a row.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, on corruption, or if the value has an unknown format.
    fn decoded<T: Codec>(&self, table: StateTable, key: &[u8]) -> Result<Option<T>> {
        let Some(row) = self.value(table, key)? else {
            return Ok(None);
        };
        decode(table, key, row).map(Some)
    }
}

/// Lists the rows from the key `next` on, as long as their keys start with `prefix`.
fn scan_rows(
    tables: &(impl TableReader + ?Sized),
    table: StateTable,
    mut next: Vec<u8>,
    prefix: Vec<u8>,
) -> impl Iterator<Item = Result<Row>> {
    std::iter::from_fn(move || {
        let row = tables.first(table, &next).transpose()?;
        if let Ok((key, _)) = &row {
            if !key.starts_with(&prefix) {
                return None;
            }
            // The smallest key above this one.
            next.clear();
            next.extend_from_slice(key);
            next.push(0);
        }
        Some(row)
    })
}

/// Decodes the value of a row.
pub(crate) fn decode<T: Codec>(table: StateTable, key: &[u8], value: Bytes) -> Result<T> {
    T::from_row(value).map_err(TableError::undecodable(table, key))
}

/// Reads and changes within one transaction.
pub(crate) trait Tables: TableReader {
    fn contains(&self, table: StateTable, key: &[u8]) -> Result<bool> {
        Ok(self.value(table, key)?.is_some())
    }

    fn put(&mut self, table: StateTable, key: &[u8], value: &[u8]) -> Result<()>;

    /// Removes a row, if it exists.
    fn remove(&mut self, table: StateTable, key: &[u8]) -> Result<()>;

    /// Removes a request of this log entry from [`StateTable::Requests`], if it is there.
    fn forget_request(&mut self, key: &[u8], entry: u64) -> Result<()>;
}

/// Two numbers as one key, ordered by the first and then by the second.
pub(crate) fn pair(first: u64, second: u64) -> [u8; 16] {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&first.to_be_bytes());
    key[8..].copy_from_slice(&second.to_be_bytes());
    key
}

/// The numbers of [`pair`].
pub(crate) fn unpair(key: &[u8]) -> Option<(u64, u64)> {
    let (first, second) = key.split_first_chunk::<8>()?;
    Some((
        u64::from_be_bytes(*first),
        u64::from_be_bytes(second.try_into().ok()?),
    ))
}
