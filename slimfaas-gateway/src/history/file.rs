//! Persists the history across restarts in one file, which is replaced atomically.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use slimfaas_model::function::FunctionId;
use slimfaas_store::filesystem;

use super::record::FunctionRecord;

/// Version of the file format; other versions are rejected.
const VERSION: u32 = 1;

/// Maximum file size in bytes. JSON takes up to three times the in-memory size.
const FILE_BYTES_MAX: u64 = 64 << 20;

#[derive(Serialize, Deserialize)]
struct HistoryFile {
    version: u32,
    functions: Vec<StoredFunction>,
}

#[derive(Serialize, Deserialize)]
struct StoredFunction {
    namespace: String,
    name: String,
    record: FunctionRecord,
}

/// Reads the saved history. Returns `None` if there is no file yet.
pub(super) fn read(path: &Path) -> io::Result<Option<Vec<(FunctionId, FunctionRecord)>>> {
    let Some(file) = filesystem::if_exists(File::open(path))? else {
        return Ok(None);
    };
    let read: HistoryFile = serde_json::from_reader(BufReader::new(file.take(FILE_BYTES_MAX)))?;
    if read.version != VERSION {
        return Err(io::Error::other(format!(
            "unsupported version {}, expected {VERSION}",
            read.version
        )));
    }
    let functions = read.functions.into_iter();
    Ok(Some(
        functions
            .map(|stored| {
                (
                    FunctionId::new(&stored.namespace, &stored.name),
                    stored.record,
                )
            })
            .collect(),
    ))
}

/// Replaces the file via a temporary one, so that a full disk leaves the previous version intact.
pub(super) fn write(path: &Path, functions: Vec<(FunctionId, FunctionRecord)>) -> io::Result<()> {
    let stored = |(id, record): (FunctionId, FunctionRecord)| StoredFunction {
        namespace: id.namespace.to_string(),
        name: id.name.to_string(),
        record,
    };
    let file = HistoryFile {
        version: VERSION,
        functions: functions.into_iter().map(stored).collect(),
    };
    let new = path.with_extension("new");
    let mut writer = BufWriter::new(File::create(&new)?);
    serde_json::to_writer(&mut writer, &file)?;
    writer.flush()?;
    std::fs::rename(new, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::HistoryKind;

    #[test]
    fn history_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        assert!(read(&path).unwrap().is_none());
        let mut record = FunctionRecord::default();
        record.add(
            1000,
            HistoryKind::Errors,
            "Answered with 5xx".to_owned(),
            None,
            3,
        );
        let functions = vec![(FunctionId::new("shop", "catalog"), record)];
        write(&path, functions.clone()).unwrap();
        let restored = read(&path).unwrap().unwrap();
        assert_eq!(restored[0].0, functions[0].0);
        assert_eq!(restored[0].1.entries(), functions[0].1.entries());
        let mut continued = FunctionRecord::default();
        continued.continue_from(restored[0].1.clone());
        assert_eq!(continued.bytes(), functions[0].1.bytes());
    }

    #[test]
    fn rejects_corrupt_files_and_newer_versions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        for text in ["", "{", r#"{"version":2,"functions":[]}"#] {
            std::fs::write(&path, text).unwrap();
            assert!(read(&path).is_err(), "{text}");
        }
    }
}
