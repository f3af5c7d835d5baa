//! API documents of functions. They are stored so that a sleeping function keeps its own, on every
//! gateway.
//!
//! A document is stored in parts, which fit into log entries and snapshot chunks. Its first part
//! replaces the former document; parts of another version than the first are refused. So the last
//! gateway that begins to store one decides.

pub mod command;

use std::collections::BTreeSet;

use slimfaas_model::codec::{Codec, record};
use slimfaas_model::function::FunctionId;

use self::command::{DocumentCommand, DocumentPart};
use crate::state::reply::Reply;
use crate::state::tables::{Result, StateTable, TableReader, Tables, decode};

const META_KEY: &[u8] = b"documents";

record! {
    /// Totals of all API documents.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct DocumentTotals {
        /// Changes with each change of a document. Zero: there has never been one.
        pub generation: u64,
        /// Size of all documents in bytes.
        pub bytes: u64,
    }
}

pub(crate) fn apply(command: DocumentCommand, tables: &mut impl Tables) -> Result<Reply> {
    let mut totals = totals(tables)?;
    totals.generation += 1;

    match command {
        DocumentCommand::Remove { function } => totals.bytes -= remove(&function, tables)?,
        DocumentCommand::Put(part) => {
            let key = key(&part.function, part.number);
            if part.number == 0 {
                totals.bytes -= remove(&part.function, tables)?;
            } else if !continues_stored_version(&part, tables)? {
                return Ok(Reply::Stale);
            }

            totals.bytes += part.content.len() as u64;
            totals.bytes -= bytes_at(&key, tables)?;
            tables.put(StateTable::Documents, &key, &part.to_row())?;
        }
    }

    tables.put(StateTable::Meta, META_KEY, &totals.to_row())?;
    Ok(Reply::Done)
}

fn continues_stored_version(part: &DocumentPart, tables: &impl TableReader) -> Result<bool> {
    let first = first(&part.function, tables)?;
    Ok(first.is_some_and(|first| first.version == part.version))
}

pub(crate) fn totals(tables: &impl TableReader) -> Result<DocumentTotals> {
    Ok(tables
        .decoded(StateTable::Meta, META_KEY)?
        .unwrap_or_default())
}

/// The functions that have a document, or a part of one. Reads all of them.
pub(crate) fn owners(tables: &impl TableReader) -> Result<BTreeSet<FunctionId>> {
    let mut owners = BTreeSet::new();
    for row in tables.scan(StateTable::Documents, &[]) {
        let (key, value) = row?;
        let part: DocumentPart = decode(StateTable::Documents, &key, value)?;
        owners.insert(part.function);
    }
    Ok(owners)
}

/// The text of a document. Returns `None` if there is none, or it is not complete yet.
pub(crate) fn text(tables: &impl TableReader, function: &FunctionId) -> Result<Option<Vec<u8>>> {
    let Some(first) = first(function, tables)? else {
        return Ok(None);
    };

    let mut text = first.content.to_vec();
    for number in 1..first.count {
        let key = key(function, number);
        let Some(part) = tables.decoded::<DocumentPart>(StateTable::Documents, &key)? else {
            return Ok(None);
        };
        text.extend_from_slice(&part.content);
    }
    Ok(Some(text))
}

fn first(function: &FunctionId, tables: &impl TableReader) -> Result<Option<DocumentPart>> {
    tables.decoded(StateTable::Documents, &key(function, 0))
}

/// Removes a document, and returns its size in bytes.
fn remove(function: &FunctionId, tables: &mut impl Tables) -> Result<u64> {
    let count = first(function, tables)?.map_or(0, |first| first.count);
    let mut bytes = 0;
    for number in 0..count {
        let key = key(function, number);
        bytes += bytes_at(&key, tables)?;
        tables.remove(StateTable::Documents, &key)?;
    }
    Ok(bytes)
}

fn bytes_at(key: &[u8], tables: &impl TableReader) -> Result<u64> {
    let part = tables.decoded::<DocumentPart>(StateTable::Documents, key)?;
    Ok(part.map_or(0, |part| part.content.len() as u64))
}

/// The encoded id has the lengths of its names, so that no function's keys continue those of
/// another.
fn key(function: &FunctionId, number: u32) -> Vec<u8> {
    let mut key = function.to_row();
    key.extend_from_slice(&number.to_be_bytes());
    key
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::test_util::tables::MemoryTables;

    fn function(name: &str) -> FunctionId {
        FunctionId::new("default", name)
    }

    fn put(
        tables: &mut MemoryTables,
        name: &str,
        version: u64,
        number: u32,
        count: u32,
        content: &str,
    ) -> Reply {
        let content = Bytes::copy_from_slice(content.as_bytes());
        let part = DocumentPart {
            function: function(name),
            version,
            number,
            count,
            content,
        };
        apply(DocumentCommand::Put(part), tables).unwrap()
    }

    fn bytes(tables: &MemoryTables) -> u64 {
        totals(tables).unwrap().bytes
    }

    #[test]
    fn document_appears_once_it_is_complete() {
        let mut tables = MemoryTables::default();
        assert_eq!(put(&mut tables, "a", 1, 0, 2, "one "), Reply::Done);
        assert_eq!(text(&tables, &function("a")).unwrap(), None);

        assert_eq!(put(&mut tables, "a", 1, 1, 2, "two"), Reply::Done);
        assert_eq!(text(&tables, &function("a")).unwrap().unwrap(), b"one two");
        assert_eq!(
            totals(&tables).unwrap(),
            DocumentTotals {
                generation: 2,
                bytes: 7
            }
        );
    }

    #[test]
    fn two_gateways_do_not_mix_their_documents() {
        let mut tables = MemoryTables::default();
        put(&mut tables, "a", 1, 0, 3, "1");
        put(&mut tables, "a", 1, 1, 3, "1");
        put(&mut tables, "a", 2, 0, 2, "2");
        assert_eq!(put(&mut tables, "a", 1, 2, 3, "1"), Reply::Stale);
        put(&mut tables, "a", 2, 1, 2, "2");

        // Both may also store the same.
        put(&mut tables, "a", 2, 1, 2, "2");
        assert_eq!(text(&tables, &function("a")).unwrap().unwrap(), b"22");
        assert_eq!(bytes(&tables), 2);

        put(&mut tables, "b", 3, 0, 1, "other");
        let remove = DocumentCommand::Remove {
            function: function("a"),
        };
        apply(remove, &mut tables).unwrap();
        assert_eq!(owners(&tables).unwrap(), BTreeSet::from([function("b")]));
        assert_eq!(tables.count(StateTable::Documents), 1);
        assert_eq!(bytes(&tables), 5);
    }
}
