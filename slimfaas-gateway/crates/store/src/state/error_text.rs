//! Error texts in rows, which are truncated to a fixed size. Also their codec.

use slimfaas_model::codec::{Reader, Result, Writer};

/// Size in bytes to which error texts are truncated.
pub(super) const BYTES_MAX: usize = 256;

/// Returns the longest prefix of `text` within [`BYTES_MAX`].
pub(super) fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(BYTES_MAX)]
}

pub(super) fn write(text: &str, writer: &mut Writer) {
    writer.text(truncate(text));
}

pub(super) fn read(reader: &mut Reader) -> Result<String> {
    reader.text()
}
