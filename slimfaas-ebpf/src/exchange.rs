//! Tells whether a connection is HTTP/1 between two requests. A server may close such a connection
//! at any time (RFC 9112, section 9.5), so it does not keep a pod awake.
//!
//! A connection is idle once the last byte of a response is sent, by the rules of RFC 9112, section
//! 6.3. Whatever is not understood is a stream, which stays busy until the next GET or HEAD request.
//! Requests are not parsed, so the first response to pipelined requests makes a connection idle.

use crate::record::{flags, record, word};

/// Bytes of a response that are read at once.
pub const WINDOW_BYTES: usize = 64;
/// Maximum number of digits in a `Content-Length`.
const DIGITS_MAX: usize = 15;
/// Maximum number of digits in the size of a chunk.
const CHUNK_DIGITS_MAX: usize = 8;

const CONTENT_LENGTH: &[u8] = b"content-length:";
const CHUNKED: &[u8] = b"transfer-encoding: chunked\r";
const LINE_BREAK_BYTES: u64 = 2;
/// The start of a TLS handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
const HTTP2_PREFACE: &[u8] = b"PRI * HT";

/// A word whose bytes are all 1.
const EACH_BYTE: u64 = u64::MAX / 0xFF;

/// Bytes of a response as little-endian words, with zeroes after the end of the packet.
pub type ResponseWindow = [u64; WINDOW_BYTES / 8];

word! {
    /// The meaning of an open connection for sleep.
    pub struct ConnectionUse;
}

impl ConnectionUse {
    /// A request is unanswered, or the connection carries a stream or another protocol.
    pub const BUSY: Self = Self(0);
    /// Only the time of the last use counts.
    pub const IDLE: Self = Self(1);
    /// No data has been seen, as in a TCP health check.
    pub const SILENT: Self = Self(2);
}

word! {
    /// The state of an [`HttpExchange`].
    pub struct ExchangePhase;
}

impl ExchangePhase {
    /// No data has been seen.
    pub const SILENT: Self = Self(0);
    /// The client awaits a response.
    pub const REQUESTED: Self = Self(1);
    /// The server is sending the header or trailer fields of a response.
    pub const FIELDS: Self = Self(2);
    /// The server is sending a body of a known length.
    pub const SIZED_BODY: Self = Self(3);
    /// The server is sending the line that begins a chunk.
    pub const CHUNK_SIZE: Self = Self(4);
    /// The server is sending the data of a chunk, and its line break.
    pub const CHUNK_DATA: Self = Self(5);
    /// The response is complete.
    pub const ANSWERED: Self = Self(6);
    /// The data has no known end.
    pub const STREAM: Self = Self(7);
    /// Only the time of the last data counts: an ingress controller speaks TLS or HTTP/2, which
    /// hide the bounds of requests, or a client has closed its side of a WebSocket.
    pub const OPAQUE: Self = Self(8);
}

flags! {
    /// Properties of the current response.
    pub struct ResponseFlags;
}

impl ResponseFlags {
    /// The response ends with the current fields.
    const NO_BODY: Self = Self(1);
    /// The status is 1xx, so another response follows.
    const INTERIM: Self = Self(1 << 1);
    const CHUNKED: Self = Self(1 << 2);
    /// The length of the body or of the chunk is complete.
    const SIZED: Self = Self(1 << 3);
    /// The next byte continues a line.
    const MID_LINE: Self = Self(1 << 4);
    /// The current line is the empty one after the fields.
    const LAST_LINE: Self = Self(1 << 5);
    /// The status is 101, as for a WebSocket.
    const UPGRADED: Self = Self(1 << 6);
}

/// The meaning of data from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientData {
    /// It begins a GET or HEAD request, which may come from a monitor.
    SafeRequest,
    /// It is use of a connection that was not busy.
    Use,
    /// The connection is busy already.
    Continuation,
}

record! {
    /// The progress of a request and its response.
    #[derive(Debug)]
    pub struct HttpExchange: 16 bytes {
        /// The state.
        0 => phase: ExchangePhase,
        /// Properties of the response so far.
        4 => flags: ResponseFlags,
        /// Bytes that are left of the body or of the chunk.
        8 => remaining: u64,
    }
}

impl HttpExchange {
    /// Returns the meaning of the connection for sleep.
    #[inline(always)]
    pub const fn connection_use(&self) -> ConnectionUse {
        match self.phase {
            ExchangePhase::SILENT => ConnectionUse::SILENT,
            ExchangePhase::ANSWERED | ExchangePhase::OPAQUE => ConnectionUse::IDLE,
            _ => ConnectionUse::BUSY,
        }
    }

    /// Follows a packet of the client, whose first bytes are the little-endian word `start`.
    #[inline(always)]
    pub fn receive(&mut self, start: u64, is_ingress: impl FnOnce() -> bool) -> ClientData {
        let is_head = starts_with(start, b"HEAD /");
        let is_safe = is_head || starts_with(start, b"GET /");
        let is_opaque = starts_with(start, TLS_HANDSHAKE) || starts_with(start, HTTP2_PREFACE);

        match self.phase {
            ExchangePhase::OPAQUE => return ClientData::Use,
            ExchangePhase::SILENT if is_opaque && is_ingress() => {
                self.phase = ExchangePhase::OPAQUE;
                return ClientData::Use;
            }
            // No method begins here. The server has answered before the end of the request's body.
            ExchangePhase::ANSWERED if !(start as u8).is_ascii_uppercase() => {
                return ClientData::Use;
            }
            ExchangePhase::SILENT | ExchangePhase::ANSWERED => {}
            ExchangePhase::REQUESTED => return ClientData::Continuation,
            // The end of the last response was missed.
            _ if is_safe => {}
            _ => return ClientData::Continuation,
        }

        self.phase = ExchangePhase::REQUESTED;
        self.flags = if is_head {
            ResponseFlags::NO_BODY
        } else {
            ResponseFlags::default()
        };
        if is_safe {
            ClientData::SafeRequest
        } else {
            ClientData::Use
        }
    }

    /// Follows the end of the client's data, and returns whether that ends the exchange. The client
    /// of a request may still await its response, but that of a WebSocket has left.
    #[inline(always)]
    pub fn receive_end(&mut self) -> bool {
        let is_upgraded =
            self.phase == ExchangePhase::STREAM && self.flags.has(ResponseFlags::UPGRADED);
        if is_upgraded {
            self.phase = ExchangePhase::OPAQUE;
        }
        is_upgraded
    }

    /// Returns whether a [`ClientData::Use`] that begins with `start` is a POST request.
    #[inline(always)]
    pub fn is_post(&self, start: u64) -> bool {
        self.phase == ExchangePhase::REQUESTED && starts_with(start, b"POST /")
    }

    /// Returns whether a [`ClientData::Continuation`] that begins with `start` may be another
    /// request. The messages of a WebSocket belong to the request that opened it, as at a gateway.
    #[inline(always)]
    pub fn may_hide_request(&self, start: u64) -> bool {
        self.phase == ExchangePhase::STREAM
            && (!self.flags.has(ResponseFlags::UPGRADED) || starts_with(start, HTTP2_PREFACE))
    }

    /// Follows the first of `len` new bytes of the server: a line, a chunk or a body.
    /// Returns their number. `read` returns the first bytes.
    #[inline(always)]
    pub fn send(&mut self, len: u32, read: impl FnOnce() -> ResponseWindow) -> u32 {
        // The request was pipelined or missed, or the server speaks first.
        if matches!(self.phase, ExchangePhase::SILENT | ExchangePhase::ANSWERED) {
            self.phase = ExchangePhase::REQUESTED;
            self.flags = ResponseFlags::default();
        }

        match self.phase {
            ExchangePhase::REQUESTED | ExchangePhase::FIELDS | ExchangePhase::CHUNK_SIZE => {
                self.send_line(&read()).min(len)
            }
            ExchangePhase::SIZED_BODY | ExchangePhase::CHUNK_DATA => self.send_data(len),
            _ => len,
        }
    }

    /// Follows a line up to its end, or else to that of the window. Returns the number of bytes.
    #[inline(always)]
    fn send_line(&mut self, window: &ResponseWindow) -> u32 {
        match self.phase {
            ExchangePhase::REQUESTED => self.send_status(window),
            ExchangePhase::FIELDS if !self.flags.has(ResponseFlags::MID_LINE) => {
                self.send_field(window)
            }
            ExchangePhase::CHUNK_SIZE if !self.flags.has(ResponseFlags::SIZED) => {
                self.send_chunk_size(window)
            }
            _ => {}
        }

        let mut at = 0;
        for word in window {
            if let Some(index) = find_line_feed(*word) {
                self.end_line();
                return at + index + 1;
            }
            at += 8;
        }
        self.flags = self.flags.with(ResponseFlags::MID_LINE);
        at
    }

    #[inline(always)]
    fn send_status(&mut self, line: &ResponseWindow) {
        let [version, status, ..] = *line;
        let is_whole = status.to_le_bytes()[3] != 0;
        if !starts_with(version, b"HTTP/1.") || !is_whole {
            self.phase = ExchangePhase::STREAM;
            return;
        }
        if starts_with(status, b" 101") {
            self.phase = ExchangePhase::STREAM;
            self.flags = ResponseFlags::UPGRADED;
            return;
        }

        self.phase = ExchangePhase::FIELDS;
        if starts_with(status, b" 1") {
            self.flags = self.flags.with(ResponseFlags::INTERIM);
        } else if starts_with(status, b" 204") || starts_with(status, b" 304") {
            self.flags = self.flags.with(ResponseFlags::NO_BODY);
        }
    }

    #[inline(always)]
    fn send_field(&mut self, line: &ResponseWindow) {
        if starts_with(line[0], b"\r") {
            self.flags = self.flags.with(ResponseFlags::LAST_LINE);
        } else if is_field(line, CHUNKED) {
            self.flags = self.flags.with(ResponseFlags::CHUNKED);
        } else if is_field(line, CONTENT_LENGTH)
            && let Some(length) = parse_length(line)
        {
            self.remaining = length;
            self.flags = self.flags.with(ResponseFlags::SIZED);
        }
    }

    /// Adds digits to the size of a chunk, which may continue in the next packet.
    #[inline(always)]
    fn send_chunk_size(&mut self, line: &ResponseWindow) {
        for at in 0..=CHUNK_DIGITS_MAX {
            let byte = byte_at(line, at);
            if byte < b'0' || byte == b';' {
                if byte != 0 {
                    self.flags = self.flags.with(ResponseFlags::SIZED);
                }
                return;
            }
            // Letters have bit 6, and their low bits count from 1.
            let digit = (byte & 0x0F) + 9 * (byte >> 6);
            self.remaining = self.remaining << 4 | u64::from(digit);
        }
        self.phase = ExchangePhase::STREAM;
    }

    #[inline(always)]
    fn end_line(&mut self) {
        self.flags = self.flags.without(ResponseFlags::MID_LINE);

        match self.phase {
            ExchangePhase::FIELDS if self.flags.has(ResponseFlags::LAST_LINE) => self.end_fields(),
            ExchangePhase::CHUNK_SIZE if self.remaining == 0 => {
                self.phase = ExchangePhase::FIELDS;
                self.flags = ResponseFlags::NO_BODY;
            }
            ExchangePhase::CHUNK_SIZE => {
                self.phase = ExchangePhase::CHUNK_DATA;
                self.remaining = self.remaining.saturating_add(LINE_BREAK_BYTES);
            }
            _ => {}
        }
    }

    #[inline(always)]
    fn end_fields(&mut self) {
        if self.flags.has(ResponseFlags::INTERIM) {
            self.phase = ExchangePhase::REQUESTED;
            self.flags.0 &= ResponseFlags::NO_BODY.0;
        } else if self.flags.has(ResponseFlags::NO_BODY) {
            self.phase = ExchangePhase::ANSWERED;
        } else if self.flags.has(ResponseFlags::CHUNKED) {
            self.begin_chunk();
        } else if !self.flags.has(ResponseFlags::SIZED) {
            self.phase = ExchangePhase::STREAM;
        } else if self.remaining > 0 {
            self.phase = ExchangePhase::SIZED_BODY;
        } else {
            self.phase = ExchangePhase::ANSWERED;
        }
    }

    #[inline(always)]
    fn begin_chunk(&mut self) {
        *self = Self {
            phase: ExchangePhase::CHUNK_SIZE,
            ..Self::default()
        };
    }

    /// Skips up to `len` bytes of a body or a chunk, and returns their number.
    #[inline(always)]
    fn send_data(&mut self, len: u32) -> u32 {
        let skipped = self.remaining.min(len.into());
        self.remaining -= skipped;

        match (self.phase, self.remaining) {
            (ExchangePhase::CHUNK_DATA, 0) => self.begin_chunk(),
            (_, 0) => self.phase = ExchangePhase::ANSWERED,
            _ => {}
        }
        skipped as u32
    }
}

#[inline(always)]
fn byte_at(window: &ResponseWindow, at: usize) -> u8 {
    window
        .get(at / 8)
        .map_or(0, |word| (word >> (at % 8 * 8)) as u8)
}

/// Compares the first bytes of a little-endian word with a constant of 1 to 8 bytes.
#[inline(always)]
fn starts_with(word: u64, prefix: &[u8]) -> bool {
    let mask = u64::MAX >> (64 - prefix.len() * 8);
    word & mask == to_word(prefix)
}

/// Compares the start of a line with a constant, without the bit that sets a letter's case.
#[inline(always)]
fn is_field(line: &ResponseWindow, prefix: &[u8]) -> bool {
    const WITHOUT_CASE: u64 = !(0x20 * EACH_BYTE);

    let mut difference = 0;
    for (word, part) in line.iter().zip(prefix.chunks(8)) {
        difference |= (word ^ to_word(part)) & (WITHOUT_CASE >> (64 - part.len() * 8));
    }
    difference == 0
}

#[inline(always)]
fn to_word(bytes: &[u8]) -> u64 {
    let highest_first = bytes.iter().rev();
    highest_first.fold(0, |word, byte| word << 8 | u64::from(*byte))
}

/// Returns the index of the first line feed in a little-endian word (Hacker's Delight, section 6-1).
#[inline(always)]
fn find_line_feed(word: u64) -> Option<u32> {
    let zeroed = word ^ (u64::from(b'\n') * EACH_BYTE);
    let marks = zeroed.wrapping_sub(EACH_BYTE) & !zeroed & (0x80 * EACH_BYTE);
    if marks == 0 {
        return None;
    }

    // eBPF cannot count trailing zeroes. This multiplication shifts the index into the top byte.
    let first = marks.isolate_lowest_one() >> 7;
    Some((first.wrapping_mul(0x0001_0203_0405_0607) >> 56) as u32)
}

/// Parses a line with `Content-Length`. Returns `None` if the number may be incomplete.
#[inline(always)]
fn parse_length(line: &ResponseWindow) -> Option<u64> {
    let mut length = 0;
    for at in CONTENT_LENGTH.len()..CONTENT_LENGTH.len() + " \r".len() + DIGITS_MAX {
        match byte_at(line, at) {
            b' ' if at == CONTENT_LENGTH.len() => {}
            b'\r' => return Some(length),
            digit @ b'0'..=b'9' => length = length * 10 + u64::from(digit - b'0'),
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests;
