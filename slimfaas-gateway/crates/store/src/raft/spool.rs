//! A temporary file of chunks, which is written once and then read once. All functions block.

use std::io::{self, Read, Seek, Write};

use bytes::Bytes;
use tempfile::SpooledTempFile;

use crate::state::tables::{Result, TableError};
use crate::volume::Volume;

/// A spool up to this size stays in memory, so that the smallest volumes need no space for it.
const IN_MEMORY_BYTES: usize = 2 << 20;

pub(crate) struct SpoolWriter {
    file: SpooledTempFile,
    lengths: Vec<usize>,
    bytes_max: u64,
}

impl SpoolWriter {
    /// Creates a spool that may take half of the volume's free space. Without a volume, it stays in
    /// memory and has no limit.
    pub(super) fn new(volume: Option<&Volume>) -> Result<Self> {
        let Some(volume) = volume else {
            return Ok(Self {
                file: tempfile::spooled_tempfile(usize::MAX),
                lengths: Vec::new(),
                bytes_max: u64::MAX,
            });
        };

        let room = volume.free()? / 2;
        Ok(Self {
            file: tempfile::spooled_tempfile_in(IN_MEMORY_BYTES, &volume.dir),
            lengths: Vec::new(),
            bytes_max: room.max(IN_MEMORY_BYTES as u64),
        })
    }

    pub(crate) fn push(&mut self, chunk: &[u8]) -> Result<()> {
        if self.file.stream_position()? + chunk.len() as u64 > self.bytes_max {
            return Err(TableError::Full);
        }
        self.file.write_all(chunk)?;
        self.lengths.push(chunk.len());
        Ok(())
    }

    pub(crate) fn finish(mut self) -> Result<Spool> {
        self.file.rewind()?;
        Ok(Spool {
            file: self.file,
            lengths: self.lengths.into_iter(),
        })
    }
}

pub(crate) struct Spool {
    file: SpooledTempFile,
    /// Lengths of the chunks that were not read yet.
    lengths: std::vec::IntoIter<usize>,
}

impl Spool {
    /// Returns whether all chunks were read.
    pub(crate) fn is_done(&self) -> bool {
        self.remaining() == 0
    }

    /// Returns the number of chunks that were not read yet.
    pub(crate) fn remaining(&self) -> usize {
        self.lengths.len()
    }

    pub(crate) fn next_chunk(&mut self) -> io::Result<Bytes> {
        let length = self.lengths.next().ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut chunk = vec![0; length];
        self.file.read_exact(&mut chunk)?;
        Ok(chunk.into())
    }
}
