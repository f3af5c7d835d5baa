//! Commands that change API documents.

use bytes::Bytes;
use slimfaas_model::codec::{fixed, record, tagged};
use slimfaas_model::function::FunctionId;

/// Maximum size of a part's content in bytes.
pub const PART_BYTES: usize = 192 << 10;

tagged! {
    /// A change of a function's API document.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum DocumentCommand {
        /// Stores one part of a document.
        Put(DocumentPart) = 1,
        /// Removes a document with all its parts.
        Remove {
            /// Function that the document describes.
            function: FunctionId,
        } = 2,
    }
}

record! {
    /// A part of an API document that fits into a log entry.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct DocumentPart {
        /// Function that the document describes.
        pub function: FunctionId,
        /// A digest of the whole document.
        pub version: u64 as fixed,
        /// Index of this part, counted from 0.
        pub number: u32,
        /// Number of parts in the document.
        pub count: u32,
        /// A slice of the JSON text, at most [`PART_BYTES`] long.
        pub content: Bytes,
    }
}
