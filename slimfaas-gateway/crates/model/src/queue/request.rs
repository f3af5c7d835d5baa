//! The HTTP message of a queued request, as the caller sent it. It is opaque to the state machine.

use bytes::Bytes;

use crate::codec::{Codec, DecodeError, Reader, Result, Writer, record, tagged};

/// Format version, written as the first byte.
const FORMAT: u8 = 1;

/// Initial size of the buffer for a request line and its headers, in bytes.
const HEAD_CAPACITY: usize = 512;

/// Upper bound on the bytes of an inline body's tag and length.
const BODY_PREFIX_BYTES: usize = 8;

record! {
    /// The method, target, headers and body of a queued request.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RequestPayload {
        /// HTTP method.
        pub method: String,
        /// Request target to send to the function.
        pub path_and_query: String,
        /// Headers in the order of arrival; names may repeat.
        pub headers: Vec<(String, Bytes)>,
        /// The caller was identified as internal, so redirects may lead to the function's private
        /// paths.
        pub is_internal: bool,
        /// The body, or a reference to its file.
        pub body: QueuedBody,
    }
}

tagged! {
    /// The body of a queued request.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum QueuedBody {
        /// The body is stored in the Raft log.
        Inline(Bytes) = 0,
        /// The body is stored in a file beside the log, on each gateway.
        File(BodyFile) = 1,
    }
}

record! {
    /// A body that is too large for the log. Its file is named after the request id, so requests
    /// never share one.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub struct BodyFile {
        /// BLAKE3 hash of its content.
        pub digest: [u8; 32],
        /// Size of the body, in bytes.
        pub bytes: u64,
    }
}

/// The encoded form of a [`RequestPayload`] up to its body.
pub struct PayloadHead {
    writer: Writer,
    is_internal: bool,
}

impl PayloadHead {
    /// Encodes the request line and the headers.
    pub fn new(method: &str, path_and_query: &str, headers: &[(&str, &[u8])]) -> Self {
        let mut writer = Writer::with_capacity(HEAD_CAPACITY);
        writer.byte(FORMAT);
        writer.text(method);
        writer.text(path_and_query);
        writer.list(headers.iter(), |writer, (name, value)| {
            writer.text(name);
            writer.bytes(value);
        });

        Self {
            writer,
            is_internal: false,
        }
    }

    /// Sets [`RequestPayload::is_internal`], which is false by default.
    pub fn internal(self, is_internal: bool) -> Self {
        Self {
            is_internal,
            ..self
        }
    }

    /// Returns [`RequestPayload::is_internal`].
    pub fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// Appends the body and returns the encoded request.
    pub fn with_body(self, body: &QueuedBody) -> Bytes {
        let Self {
            mut writer,
            is_internal,
        } = self;
        writer.flag(is_internal);

        if let QueuedBody::Inline(bytes) = body {
            writer.0.reserve_exact(BODY_PREFIX_BYTES + bytes.len());
        }
        body.write(&mut writer);
        writer.0.into()
    }
}

impl RequestPayload {
    /// Decodes a request. Its body shares the memory of `bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the format version is unknown or the input is malformed.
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
