//! `log.redb`: the Raft log, this node's vote and its identity. One transaction with one sync
//! stores all that is pending. The state has a file of its own, so that its pages are not written
//! with each entry.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use openraft::{EntryPayload, LogIdOptionExt};
use parking_lot::Mutex;
use redb::{ReadableTable, WriteTransaction};
use slimfaas_model::codec::{self, Codec, Reader, fixed, record, trailing};

use super::database::{self, CHECKSUM_MISMATCH, Database, ReadTable, TableName};
use super::types::{Entropy, LogEntry, LogId, Vote};
use super::wire;
use crate::state::tables::{Result, TableError};
use crate::status::{InheritedLog, UNSET};

/// Maps an index to the entry, followed by the last entry that was known to be committed when it
/// was written.
const ENTRIES: TableName<'static> = TableName::new("entries");

const VOTE: &str = "vote";
const IDENTITY: &str = "identity";

record! {
    /// The ids under which this node takes part in Raft.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(crate) struct NodeIdentity {
        pub(super) node: u64 as fixed,
        /// Id of the cluster; zero until the node belongs to one.
        pub(crate) cluster: u64 as fixed,
        /// Clusters that this node replaced by a restore or a recovery.
        pub(super) replaces: Vec<u64>,
        /// The log that this restore or recovery has taken over.
        pub(super) inherited: Option<InheritedLog> as trailing,
        /// The cluster whose content an operator has given up, by forcing a restore here.
        pub(super) discards: Option<u64> as trailing,
    }
}

impl NodeIdentity {
    /// Generates a node id. The upper half identifies the name, for operators. The random lower
    /// half makes each disk another node: a pod that lost its disk must not vote as the node that
    /// it was.
    pub(super) fn new(name: &str) -> Self {
        let name_half = u64::from(crc32fast::hash(name.as_bytes())) << 32;
        let random_half = Entropy::next_u64() >> 32;
        let node = name_half | random_half;
        Self {
            node,
            cluster: UNSET,
            ..Self::default()
        }
    }
}

/// All methods block, except those for pins and released entries.
pub(crate) struct LogDatabase {
    pub(super) database: Database,
    front: Mutex<LogFront>,
}

/// The indices that decide which entries can be deleted.
#[derive(Default)]
struct LogFront {
    /// Entries below this index are deleted.
    deleted: u64,
    /// Neither the durable state nor openraft needs an entry below this index.
    released: u64,
    /// Number of readers by the first entry that they may need.
    pins: BTreeMap<u64, u32>,
}

impl LogFront {
    /// Returns the entries that neither the state nor a reader needs, and counts them as deleted.
    fn take_unneeded(&mut self) -> Range<u64> {
        let first_needed = self.pins.keys().next().copied().unwrap_or(self.released);
        let unneeded = self.deleted..first_needed;
        self.deleted = first_needed;
        unneeded
    }
}

/// Keeps the entries that the state needed at its creation. Unlike a transaction, it does not keep
/// pages.
pub(super) struct LogPin {
    pub(super) log: Arc<LogDatabase>,
    first: u64,
}

/// The log as found when it is opened.
pub(super) struct SavedLog {
    pub(super) identity: NodeIdentity,
    pub(super) vote: Option<Vote>,
    /// The last entry, which may be purged.
    pub(super) last: Option<LogId>,
    /// The last entry that is known to be committed.
    pub(super) committed: Option<LogId>,
}

/// A row of [`ENTRIES`].
struct StoredEntry {
    entry: LogEntry,
    /// The last entry that was known to be committed when this one was written.
    committed: Option<LogId>,
}

impl StoredEntry {
    fn read(reader: &mut Reader) -> codec::Result<Self> {
        Ok(Self {
            entry: wire::read_entry(reader)?,
            committed: reader.option(wire::read_log_id)?,
        })
    }

    /// Returns the entry's index and commands, unless it is one of Raft's own.
    fn into_commands(self) -> Option<(u64, Bytes)> {
        match self.entry.payload {
            EntryPayload::Normal(content) => Some((self.entry.log_id.index, content.0)),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        }
    }
}

/// Changes of the log that become durable together.
pub(super) struct LogTransaction<'a> {
    log: &'a LogDatabase,
    pub(super) transaction: WriteTransaction,
}

impl LogDatabase {
    pub(super) fn new(database: Database) -> Self {
        Self {
            database,
            front: Mutex::default(),
        }
    }

    /// Checks that the entries follow `purged` without a gap, and passes the index and size of each
    /// part to `count`.
    pub(super) fn load(
        &self,
        purged: Option<LogId>,
        count: impl FnMut(u64, usize),
    ) -> Result<SavedLog> {
        let transaction = self.database.read()?;
        let table = transaction.open_table(ENTRIES)?;
        let first = purged.next_index();
        let next = scan_entries(&table, first, count)?;
        self.release(first);

        let last = if next > first {
            read_entry(&table, next - 1)?
        } else {
            None
        };
        Ok(SavedLog {
            identity: self.identity()?,
            vote: database::property(&transaction, VOTE, wire::read_vote)?,
            last: last.as_ref().map(|last| last.entry.log_id).or(purged),
            committed: last.and_then(|last| last.committed),
        })
    }

    pub(crate) fn identity(&self) -> Result<NodeIdentity> {
        let identity = database::property(&self.database.read()?, IDENTITY, NodeIdentity::read)?;
        identity.ok_or_else(|| TableError::CorruptFile("the node id is missing".to_owned()))
    }

    /// Returns the id of the last entry that is stored.
    pub(super) fn last_id(&self) -> Result<Option<LogId>> {
        let table = self.database.read()?.open_table(ENTRIES)?;
        let last_row = table.last()?;
        // A key starts with its entry's index.
        let Some(index) = last_row.and_then(|(key, _)| key.value().first_chunk().copied()) else {
            return Ok(None);
        };

        let last = read_entry(&table, u64::from_be_bytes(index))?;
        Ok(last.map(|last| last.entry.log_id))
    }

    /// Returns whether the entry with this id is stored.
    pub(super) fn contains(&self, id: &LogId) -> Result<bool> {
        let table = self.database.read()?.open_table(ENTRIES)?;
        let stored = read_entry(&table, id.index)?;
        Ok(stored.is_some_and(|stored| stored.entry.log_id == *id))
    }

    /// Returns whether the node has never voted, and so has no entry either.
    pub(super) fn is_unused(&self) -> Result<bool> {
        Ok(database::property(&self.database.read()?, VOTE, wire::read_vote)?.is_none())
    }

    /// Reads consecutive entries from the start of the range, until one is missing or they exceed
    /// `bytes_max`.
    pub(super) fn entries(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogEntry>> {
        let table = self.database.read()?.open_table(ENTRIES)?;
        let mut entries = Vec::new();
        let mut bytes = 0;

        for index in range {
            let Some(StoredEntry { entry, .. }) = read_entry(&table, index)? else {
                break;
            };
            bytes += wire::entry_size(&entry);
            entries.push(entry);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(entries)
    }

    /// Returns the commands of an entry, or `None` if it is not in the log or has none.
    pub(super) fn content(&self, index: u64) -> Result<Option<Bytes>> {
        let table = self.database.read()?.open_table(ENTRIES)?;
        let commands = read_entry(&table, index)?.and_then(StoredEntry::into_commands);
        Ok(commands.map(|(_, content)| content))
    }

    /// Returns the id of each later entry whose leader is not that of the entry before it.
    pub(super) fn epochs_after(&self, last: Option<LogId>) -> Result<Vec<LogId>> {
        let table = self.database.read()?.open_table(ENTRIES)?;
        let mut epochs = Vec::new();
        let mut previous = last;

        while let Some(stored) = read_entry(&table, previous.next_index())? {
            let id = stored.entry.log_id;
            if previous.is_none_or(|previous| previous.leader_id != id.leader_id) {
                epochs.push(id);
            }
            previous = Some(id);
        }
        Ok(epochs)
    }

    /// Returns the index and the commands of all later entries, from one read transaction.
    pub(crate) fn contents_after(
        &self,
        last: Option<LogId>,
    ) -> Result<impl Iterator<Item = Result<(u64, Bytes)>>> {
        let table = self.database.read()?.open_table(ENTRIES)?;
        let entries =
            (last.next_index()..).map_while(move |index| read_entry(&table, index).transpose());
        Ok(entries.filter_map(|entry| entry.map(StoredEntry::into_commands).transpose()))
    }

    pub(super) fn begin(&self) -> Result<LogTransaction<'_>> {
        Ok(LogTransaction {
            log: self,
            transaction: self.database.write()?,
        })
    }

    /// Lets a later transaction delete the entries below an index, which the durable state must not
    /// need.
    pub(super) fn release(&self, below: u64) {
        self.front.lock().released = below;
    }

    /// Returns the index of the last [`Self::release`].
    pub(super) fn released(&self) -> u64 {
        self.front.lock().released
    }

    pub(super) fn pin(self: &Arc<Self>) -> LogPin {
        let mut front = self.front.lock();
        let first = front.released;
        *front.pins.entry(first).or_default() += 1;
        LogPin {
            log: Arc::clone(self),
            first,
        }
    }
}

/// Checks that the entries from `first_index` on have no gap, and returns the index after the last
/// one. A large entry has several rows; `on_row` gets the entry's index and the size of each row.
fn scan_entries(
    table: &impl ReadTable,
    first_index: u64,
    mut on_row: impl FnMut(u64, usize),
) -> Result<u64> {
    let start_key = first_index.to_be_bytes();
    let mut next_index = first_index;

    for row in table.range(&start_key[..]..)? {
        let (key, part) = row?;
        // A key starts with its entry's index, which further rows of the same entry repeat. A key
        // that is too short counts as a gap.
        let key_index = key.value().first_chunk().copied().map(u64::from_be_bytes);
        let index = match key_index {
            Some(index) if index <= next_index => index,
            _ => {
                return Err(TableError::CorruptLog {
                    index: next_index,
                    problem: "is missing",
                });
            }
        };

        next_index = index + 1;
        on_row(index, part.value().len());
    }
    Ok(next_index)
}

fn read_entry(table: &impl ReadTable, index: u64) -> Result<Option<StoredEntry>> {
    let key = index.to_be_bytes();
    let Some(stored) = database::read_parts(table, &key)? else {
        return Ok(None);
    };
    let value = database::verified(&key, stored).ok_or(TableError::CorruptLog {
        index,
        problem: CHECKSUM_MISMATCH,
    })?;

    StoredEntry::read(&mut Reader::new(value))
        .map(Some)
        .map_err(TableError::undecodable_entry(index))
}

impl LogTransaction<'_> {
    /// Appends entries behind the last one. `committed` is stored with them, which costs no further
    /// page.
    pub(super) fn append(&self, entries: &[LogEntry], committed: Option<LogId>) -> Result<()> {
        let mut table = self.transaction.open_table(ENTRIES)?;
        for entry in entries {
            let value = wire::encoded(wire::entry_size(entry), |writer| {
                wire::write_entry(writer, entry);
                writer.option(committed.as_ref(), wire::write_log_id);
            });
            database::put_parts(&mut table, &entry.log_id.index.to_be_bytes(), &value)?;
        }
        Ok(())
    }

    pub(super) fn delete(&self, range: Range<u64>) -> Result<()> {
        let start = range.start.to_be_bytes();
        let end = range.end.to_be_bytes();
        let mut table = self.transaction.open_table(ENTRIES)?;
        table.retain_in(&start[..]..&end[..], |_, _| false)?;
        Ok(())
    }

    pub(super) fn save_vote(&self, vote: &Vote) -> Result<()> {
        database::put_property(
            &self.transaction,
            VOTE,
            &wire::encoded(24, |writer| wire::write_vote(writer, vote)),
        )
    }

    pub(super) fn save_identity(&self, identity: &NodeIdentity) -> Result<()> {
        database::put_property(&self.transaction, IDENTITY, &identity.to_row())
    }

    /// Deletes the released entries that no reader needs, and syncs.
    pub(super) fn commit(self) -> Result<()> {
        let unneeded = self.log.front.lock().take_unneeded();
        if !unneeded.is_empty() {
            self.delete(unneeded)?;
        }
        Ok(self.transaction.commit()?)
    }
}

impl Drop for LogPin {
    fn drop(&mut self) {
        let mut front = self.log.front.lock();
        front
            .pins
            .entry(self.first)
            .and_modify(|readers| *readers -= 1);
        front.pins.retain(|_, readers| *readers > 0);
    }
}
