//! The HTTP request of an element, as the caller sent it. It is opaque to the state machine.

use bytes::Bytes;

use crate::codec::{Codec, DecodeError, Reader, Result, Writer, record, tagged};

/// First byte of the encoded form.
const FORMAT: u8 = 1;

record! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct StoredRequest {
        pub method: String,
        pub path_and_query: String,
        /// In the order of arrival; names may repeat.
        pub headers: Vec<(String, Bytes)>,
        pub body: QueuedBody,
    }
}

tagged! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum QueuedBody {
        Inline(Bytes) = 0,
        /// In a file beside the log, on each node.
        File(BodyFile) = 1,
    }
}

record! {
    /// A body that is too large for the log. Its file is named after the element, so no two elements share one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct BodyFile {
        /// SHA-256 of its content.
        pub digest: [u8; 32],
        pub bytes: u64,
    }
}

/// The encoded form of a [`StoredRequest`] up to its body.
pub struct StoredHead(Writer);

impl StoredHead {
    pub fn new(method: &str, path_and_query: &str, headers: &[(&str, &[u8])]) -> Self {
        let mut writer = Writer::with_capacity(512);
        writer.byte(FORMAT);
        writer.text(method);
        writer.text(path_and_query);
        writer.list(headers.iter(), |writer, (name, value)| {
            writer.text(name);
            writer.bytes(value);
        });
        Self(writer)
    }

    pub fn with_body(self, body: &QueuedBody) -> Bytes {
        let Self(mut writer) = self;
        if let QueuedBody::Inline(bytes) = body {
            writer.0.reserve_exact(bytes.len() + 8);
        }
        body.write(&mut writer);
        writer.0.into()
    }
}

impl StoredRequest {
    /// The body of the result shares the memory of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Self> {
        let mut reader = Reader::new(bytes);
        if reader.byte()? != FORMAT {
            return Err(DecodeError("has an unknown version"));
        }
        let request = Self::read(&mut reader)?;
        reader.end()?;
        Ok(request)
    }
}
