//! The state as a stream: its rows in order, in chunks that are sent one by one. Each side holds
//! one chunk in memory.

use std::cmp::Ordering;

use bytes::Bytes;
use slimfaas_model::codec::{DecodeError, Reader, Writer};
use slimfaas_model::id::RequestId;
use strum::VariantArray;

use crate::state::queue::plan;
use crate::state::tables::{Result, Row, StateTable, TableError, TableReader, decode};

/// A chunk ends after the row with which it exceeds this size.
const CHUNK_BYTES: usize = 512 << 10;

/// Additional capacity for a typical last row and the checksum.
const SPARE_BYTES: usize = 4096;

/// The start of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotPosition {
    table: StateTable,
    from: Vec<u8>,
}

impl SnapshotPosition {
    /// Returns the position of the first chunk.
    pub fn start() -> Self {
        Self {
            table: StateTable::VARIANTS[0],
            from: Vec::new(),
        }
    }
}

/// The encoded rows of one chunk, and the start of the next one, if any.
///
/// # Errors
///
/// Fails if a row, or the log entry of a queued request, cannot be read.
pub fn chunk_at(
    tables: &impl TableReader,
    position: &SnapshotPosition,
) -> Result<(Bytes, Option<SnapshotPosition>)> {
    let mut writer = Writer::with_capacity(CHUNK_BYTES + SPARE_BYTES);

    for &table in StateTable::VARIANTS {
        let from = match table.cmp(&position.table) {
            Ordering::Less => continue,
            Ordering::Equal => &position.from[..],
            Ordering::Greater => &[],
        };
        if let Some(next) = write_rows(&mut writer, tables, table, from)? {
            return Ok((sealed(writer), Some(next)));
        }
    }
    Ok((sealed(writer), None))
}

/// Appends the rows of a table to a chunk. Returns the start of the next chunk if this one is full.
fn write_rows(
    writer: &mut Writer,
    tables: &impl TableReader,
    table: StateTable,
    from: &[u8],
) -> Result<Option<SnapshotPosition>> {
    // `Requests` has only the payloads whose log entries were purged. The receiver has no log, so a
    // row is made for every queued request instead.
    let is_payload_table = table == StateTable::Requests;
    let source_table = if is_payload_table {
        StateTable::QueuedRequests
    } else {
        table
    };

    for row in tables.scan(source_table, from) {
        let (mut key, mut value) = row?;
        if is_payload_table {
            value = payload_of(tables, &key, value)?;
        }

        writer.byte(table as u8);
        writer.bytes(&key);
        writer.bytes(&value);

        if writer.0.len() > CHUNK_BYTES {
            // A zero byte makes it the smallest key above this row's.
            key.push(0);
            return Ok(Some(SnapshotPosition { table, from: key }));
        }
    }
    Ok(None)
}

/// Reads the head and body that belong to a row of [`StateTable::QueuedRequests`].
fn payload_of(tables: &impl TableReader, key: &[u8], value: Bytes) -> Result<Bytes> {
    let table = StateTable::QueuedRequests;
    let Ok(id) = key.try_into() else {
        return Err(TableError::corrupt(table, key, "is not an id"));
    };
    let queued = decode(table, key, value)?;
    plan::request(tables, RequestId(id), &queued)
}

/// The rows of a chunk; fails if its checksum does not match.
pub(crate) fn rows_of(chunk: Bytes) -> std::result::Result<Vec<(StateTable, Row)>, DecodeError> {
    let Some((content, checksum)) = chunk.split_last_chunk() else {
        return Err(DecodeError("ends too early"));
    };
    if crc32fast::hash(content) != u32::from_be_bytes(*checksum) {
        return Err(DecodeError("has a wrong checksum"));
    }

    let mut reader = Reader::new(chunk.slice(..content.len()));
    let mut rows = Vec::new();
    while !reader.is_empty() {
        let table =
            StateTable::from_repr(reader.byte()?).ok_or(DecodeError("has an unknown table"))?;
        let key = reader.bytes()?.to_vec();
        let value = reader.bytes()?;
        rows.push((table, (key, value)));
    }
    Ok(rows)
}

fn sealed(mut writer: Writer) -> Bytes {
    let sum = crc32fast::hash(&writer.0);
    writer.raw(&sum.to_be_bytes());
    writer.0.into()
}

#[cfg(test)]
mod tests {
    use slimfaas_model::codec::Codec;

    use super::*;
    use crate::state::queue::request::{LogPosition, QueuedRequest};
    use crate::state::tables::Tables;
    use crate::test_util::tables::MemoryTables;

    #[test]
    fn chunks_are_bounded_and_complete() {
        let mut tables = MemoryTables::default();
        let mut whole = MemoryTables::default();
        tables.entries.insert(1, vec![1; 1000].into());
        let position = LogPosition {
            entry: 1,
            offset: 0,
            bytes: 1000,
        };

        for number in 0..3000_u64 {
            let mut id = [0; 16];
            id[..8].copy_from_slice(&number.to_be_bytes());
            let queued = QueuedRequest {
                position,
                ..QueuedRequest::default()
            }
            .to_row();
            for tables in [&mut tables, &mut whole] {
                tables
                    .put(StateTable::QueuedRequests, &id, &queued)
                    .unwrap();
            }

            // Half of the requests are in the log only.
            let request = if number % 2 == 0 {
                vec![1; 1000]
            } else {
                vec![2; 1000]
            };
            whole.put(StateTable::Requests, &id, &request).unwrap();
            if number % 2 == 1 {
                tables.put(StateTable::Requests, &id, &request).unwrap();
            }
        }

        let mut copy = MemoryTables::default();
        let mut chunks = 0;
        let mut next = Some(SnapshotPosition::start());
        while let Some(position) = next {
            let chunk;
            (chunk, next) = chunk_at(&tables, &position).unwrap();
            assert!(chunk.len() < CHUNK_BYTES + 2000);
            for (table, (key, value)) in rows_of(chunk).unwrap() {
                copy.put(table, &key, &value).unwrap();
            }
            chunks += 1;
        }

        assert!(copy == whole);
        assert_eq!(chunks, 7);
    }

    #[test]
    fn detects_any_flipped_bit() {
        let mut tables = MemoryTables::default();
        tables.put(StateTable::Meta, b"key", b"value").unwrap();
        let (chunk, _) = chunk_at(&tables, &SnapshotPosition::start()).unwrap();

        for bit in 0..chunk.len() * 8 {
            let mut flipped = chunk.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                rows_of(flipped.into()),
                Err(DecodeError("has a wrong checksum")),
                "{bit}"
            );
        }
        assert_eq!(rows_of(Bytes::new()), Err(DecodeError("ends too early")));
    }
}
