//! Prepares the JSON texts of clients and functions for a parser. Pure.

/// The byte order mark of UTF-8, with which some .NET and PowerShell clients begin a body.
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Removes a leading byte order mark, which a parser may ignore (RFC 8259 §8.1).
pub fn without_byte_order_mark(text: &[u8]) -> &[u8] {
    text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)
}
