//! The backup format: a stream of records that is written and verified in one pass, with one record
//! in memory. `docs/internals/storage-format.md` gives its framing. All functions block.

use std::io::{self, Read, Write};

use bytes::Bytes;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use slimfaas_model::codec::{Codec, fixed, record, tagged};
use slimfaas_model::id::RequestId;

use crate::state::inventory::Inventory;

const MAGIC: &[u8; 16] = b"SlimFaas backup\n";

const FORMAT: u8 = 7;

/// Maximum size of a record, several times that of the largest log entry. It bounds the memory for
/// a corrupt length.
const RECORD_BYTES_MAX: u32 = 8 << 20;

record! {
    /// The origin and size of a backup.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct BackupHeader {
        /// Name of the gateway that took the backup.
        pub name: String,
        /// Id of its cluster.
        pub cluster: u64 as fixed,
        /// Time of the backup in Unix milliseconds.
        pub created_ms: u64,
        /// Cluster version of the state.
        pub version: u32,
        /// Term of the last log entry that the state includes.
        pub term: u64,
        /// Index of that entry.
        pub index: u64,
        /// True if a leader confirmed that the state includes every acknowledged request.
        pub is_linearizable: bool,
        /// Number of queued requests in the state, including dead letters.
        pub requests: u64,
        /// Bytes of those requests with their bodies, which is about the size of the backup.
        pub request_bytes: u64,
        /// Everything that the backup holds.
        pub inventory: Inventory,
    }
}

tagged! {
    /// The content of a backup after its header.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) enum BackupRecord {
        /// A chunk of the state's snapshot. All chunks precede the other records.
        Rows(Bytes) = 0,
        /// The content of a log entry that is to be applied to the state.
        Entry(Bytes) = 1,
        /// The next part of a body file.
        Body { id: RequestId, part: Bytes, is_last: bool } = 2,
        /// A body file that no reachable gateway had.
        MissingBody(RequestId) = 3,
        /// The reason why the gateway aborted the backup.
        Aborted(String) = 4,
        /// The last record. The SHA-256 digest of all preceding bytes follows it.
        End = 5,
    }
}

/// The description of a verified backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    /// Origin of the backup.
    pub header: BackupHeader,
    /// Number of log entries after the state, which may add or complete requests.
    pub entries: u64,
    /// Number of body files.
    pub bodies: u64,
    /// Number of body files that no reachable gateway had.
    pub missing_bodies: u64,
    /// Size of the backup in bytes.
    pub bytes: u64,
}

/// The reason why a stream is not a usable backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The stream does not begin like a backup.
    #[error(
        "this is not a backup: create one with `slimfaas store backup`, and without \
         `kubectl exec -t`"
    )]
    NotABackup,
    /// The format has this unknown version.
    #[error(
        "the backup has format {0}, and this release reads format {FORMAT}: use the release that \
         wrote it"
    )]
    OtherFormat(u8),
    /// The stream ends after this many bytes.
    #[error(
        "the backup is truncated after {0} bytes: transfer it again (`kubectl exec` needs -i to \
         send it)"
    )]
    Truncated(u64),
    /// A defect was found within this many bytes.
    #[error("the backup is corrupt before byte {0}: use another copy, or an older backup")]
    Corrupt(u64),
    /// The gateway could not complete the backup, for this reason.
    #[error("the gateway aborted the backup: {0}")]
    Aborted(String),
    /// The stream cannot be read.
    #[error("failed to transfer the backup: {0}")]
    Transfer(#[from] io::Error),
}

/// Reads a backup to its end, and calls `progress` after each record with what was read so far.
///
/// # Errors
///
/// Fails unless the input is exactly one complete and intact backup.
pub fn verify(
    input: impl Read,
    mut progress: impl FnMut(&BackupSummary),
) -> Result<BackupSummary, BackupError> {
    let mut reader = BackupReader::new(input)?;
    while reader.next_record()?.is_some() {
        progress(&reader.summary);
    }
    Ok(reader.summary)
}

pub(crate) struct BackupWriter<W> {
    output: W,
    hash: Context,
}

impl<W: Write> BackupWriter<W> {
    pub(crate) fn new(output: W, header: &BackupHeader) -> io::Result<Self> {
        let mut writer = Self {
            output,
            hash: Context::new(&SHA256),
        };
        writer.write(MAGIC)?;
        writer.write(&[FORMAT])?;
        writer.frame(header)?;
        Ok(writer)
    }

    pub(crate) fn frame(&mut self, record: &impl Codec) -> io::Result<()> {
        let content = record.to_row();
        let length = u32::try_from(content.len()).map_err(io::Error::other)?;
        let checksum = crc32fast::hash(&content);
        let header = [length.to_be_bytes(), checksum.to_be_bytes()];

        self.write(header.as_flattened())?;
        self.write(&content)
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        self.frame(&BackupRecord::End)?;
        self.output.write_all(self.hash.finish().as_ref())?;
        self.output.flush()
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hash.update(bytes);
        self.output.write_all(bytes)
    }
}

pub(crate) struct BackupReader<R> {
    input: R,
    hash: Context,
    pub(crate) summary: BackupSummary,
}

impl<R: Read> BackupReader<R> {
    pub(crate) fn new(input: R) -> Result<Self, BackupError> {
        let mut reader = Self {
            input,
            hash: Context::new(&SHA256),
            summary: BackupSummary::default(),
        };

        // Byte by byte, so that a short foreign file is not taken for a truncated backup.
        for expected in MAGIC {
            if reader.read(1)?[0] != *expected {
                return Err(BackupError::NotABackup);
            }
        }

        match reader.read(1)?[0] {
            FORMAT => reader.summary.header = reader.frame()?,
            other => return Err(BackupError::OtherFormat(other)),
        }
        Ok(reader)
    }

    /// Returns the next intact record, or `None` once the whole stream is verified.
    pub(crate) fn next_record(&mut self) -> Result<Option<BackupRecord>, BackupError> {
        let record = self.frame()?;
        match record {
            BackupRecord::Rows(_) => {}
            BackupRecord::Entry(_) => self.summary.entries += 1,
            BackupRecord::Body { is_last, .. } => self.summary.bodies += u64::from(is_last),
            BackupRecord::MissingBody(_) => self.summary.missing_bodies += 1,
            BackupRecord::Aborted(reason) => return Err(BackupError::Aborted(reason)),
            BackupRecord::End => {
                self.verify_end()?;
                return Ok(None);
            }
        }
        Ok(Some(record))
    }

    /// Checks that the digest of all preceding bytes follows, and nothing else.
    fn verify_end(&mut self) -> Result<(), BackupError> {
        let expected = self.hash.clone().finish();
        let digest = self.read(SHA256_OUTPUT_LEN)?;
        if digest != expected.as_ref() {
            return Err(self.corrupt());
        }

        let trailing_bytes = self.input.read(&mut [0])?;
        if trailing_bytes > 0 {
            return Err(self.corrupt());
        }
        Ok(())
    }

    /// Returns the error for a defect in the last record.
    pub(crate) fn corrupt(&self) -> BackupError {
        BackupError::Corrupt(self.summary.bytes)
    }

    fn frame<T: Codec>(&mut self) -> Result<T, BackupError> {
        let length = self.number()?;
        let checksum = self.number()?;
        if length > RECORD_BYTES_MAX {
            return Err(self.corrupt());
        }

        let content = self.read(length as usize)?;
        if crc32fast::hash(&content) != checksum {
            return Err(self.corrupt());
        }
        T::from_row(content.into()).map_err(|_malformed| self.corrupt())
    }

    fn number(&mut self) -> Result<u32, BackupError> {
        Ok(u32::from_be_bytes(
            self.read(4)?.try_into().expect("four bytes were read"),
        ))
    }

    fn read(&mut self, length: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::with_capacity(length);
        let mut input = self.input.by_ref().take(length as u64);
        input.read_to_end(&mut bytes)?;
        self.summary.bytes += bytes.len() as u64;
        self.hash.update(&bytes);

        if bytes.len() == length {
            Ok(bytes)
        } else {
            Err(BackupError::Truncated(self.summary.bytes))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> BackupHeader {
        BackupHeader {
            name: "a".to_owned(),
            cluster: 7,
            version: 1,
            requests: 2,
            ..BackupHeader::default()
        }
    }

    fn written(records: &[BackupRecord]) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = BackupWriter::new(&mut bytes, &header()).unwrap();
        for record in records {
            writer.frame(record).unwrap();
        }
        writer.finish().unwrap();
        bytes
    }

    fn sample() -> Vec<u8> {
        written(&[
            BackupRecord::Rows("rows".into()),
            BackupRecord::Entry("entry".into()),
            BackupRecord::Body {
                id: RequestId([1; 16]),
                part: "body".into(),
                is_last: true,
            },
            BackupRecord::MissingBody(RequestId([2; 16])),
        ])
    }

    fn check(bytes: &[u8]) -> Result<BackupSummary, BackupError> {
        verify(bytes, |_| {})
    }

    /// Backups outlive releases: another digest needs another [`FORMAT`], and a reader for this
    /// one.
    #[test]
    fn backups_have_their_format() {
        let expected = BackupSummary {
            header: header(),
            entries: 1,
            bodies: 1,
            missing_bodies: 1,
            bytes: 185,
        };
        assert_eq!(check(&sample()).unwrap(), expected);

        let digest_end = u64::from_be_bytes(*sample().last_chunk().unwrap());
        assert_eq!(digest_end, 0x857c_26d4_70cf_620c);
    }

    #[test]
    fn detects_every_truncation_and_every_flipped_bit() {
        let whole = sample();
        for length in 0..whole.len() {
            assert!(
                matches!(check(&whole[..length]), Err(BackupError::Truncated(_))),
                "{length}"
            );
        }

        for bit in 0..8 * whole.len() {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(check(&flipped).is_err(), "{bit}");
        }
    }

    #[test]
    fn explains_why_a_stream_is_no_backup() {
        let whole = sample();
        let empty = written(&[]);
        let without_records = [
            &empty[..empty.len() - SHA256_OUTPUT_LEN],
            &whole[whole.len() - SHA256_OUTPUT_LEN..],
        ];

        for (bytes, expected) in [
            (b"Error from server (NotFound)".to_vec(), "not a backup"),
            (b"short".to_vec(), "not a backup"),
            ([&MAGIC[..], &[FORMAT + 1]].concat(), "has format 8"),
            (without_records.concat(), "is corrupt"),
            (whole.repeat(2), "is corrupt"),
            (
                written(&[BackupRecord::Aborted("disk failed".to_owned())]),
                "aborted the backup: disk failed",
            ),
        ] {
            let message = check(&bytes).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
