//! One request in any [`Protocol`], whose response is read later.

use std::io::ErrorKind;

use anyhow::{Context, Result};

use super::Protocol;
use crate::http1::Connection;

/// The type of HTTP/2's `HEADERS` frames.
const HEADERS: u8 = 1;
const FRAME_HEADER_BYTES: usize = 9;

/// A request that has been sent.
pub struct PendingCall {
    connection: Connection,
    protocol: Protocol,
    /// The function's path.
    path: String,
}

/// The parts of a request.
pub(super) struct CallParts<'a> {
    pub(super) method: &'a str,
    pub(super) target: &'a str,
    pub(super) host: &'a str,
    /// Further header lines.
    pub(super) headers: &'a str,
    /// Only HTTP/1.1 sends it.
    pub(super) body: &'a str,
}

impl PendingCall {
    pub(super) fn send(
        mut connection: Connection,
        protocol: Protocol,
        parts: &CallParts<'_>,
        path: &str,
    ) -> Result<Self> {
        const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";

        connection.send(match protocol {
            Protocol::Http1 => parts.http1(""),
            Protocol::Http2 => parts.http2()?,
            Protocol::Upgrade => parts.http1(UPGRADE),
            // The function's script finds the target in any first line.
            Protocol::Tcp => format!("(tcp) {}\r\n\r\n", parts.target).into(),
        })?;

        Ok(Self {
            connection,
            protocol,
            path: path.to_owned(),
        })
    }

    /// Waits for the response, and returns whether it is a success. The port of a Service may close
    /// the connection instead.
    pub fn succeeds(mut self) -> Result<bool> {
        match self.connection.stream().peek(&mut [0]) {
            Ok(0) => return Ok(false),
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(false),
            peeked => peeked.with_context(|| format!("no response for {}", self.path))?,
        };

        match self.protocol {
            Protocol::Http1 | Protocol::Tcp => Ok(self.connection.answer()?.status < 300),
            Protocol::Http2 => self.has_http2_status_200(),
            Protocol::Upgrade => self.has_tunnel(),
        }
    }

    fn has_http2_status_200(&mut self) -> Result<bool> {
        // The entry `:status: 200` of the static table (RFC 7541 appendix A).
        const STATUS_200: u8 = 0x88;

        loop {
            let header = self.connection.bytes(FRAME_HEADER_BYTES)?;
            let length = u16::from_be_bytes([header[1], header[2]]);
            let payload = self.connection.bytes(length.into())?;
            if header[3] == HEADERS {
                return Ok(payload[0] == STATUS_200);
            }
        }
    }

    fn has_tunnel(&mut self) -> Result<bool> {
        if self.connection.answer()?.status != 101 {
            return Ok(false);
        }

        self.connection
            .send(format!("(tunnel) {}\r\n\r\n", self.path))?;
        Ok(self.connection.answer()?.status == 200)
    }
}

impl CallParts<'_> {
    fn http1(&self, more_headers: &str) -> Vec<u8> {
        let Self {
            method,
            target,
            host,
            headers,
            body,
        } = self;

        let mut head = format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\n{headers}");
        if !body.is_empty() {
            head += &format!("Content-Length: {}\r\n", body.len());
        }
        format!("{head}{more_headers}\r\n{body}").into()
    }

    /// Returns the start of a connection, and its first request.
    fn http2(&self) -> Result<Vec<u8>> {
        const END_OF_STREAM_AND_HEADERS: u8 = 5;
        const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

        let mut fields = vec![
            (":method", self.method),
            (":scheme", "http"),
            (":authority", self.host),
            (":path", self.target),
        ];
        fields.extend(
            self.headers
                .lines()
                .filter_map(|line| line.split_once(": ")),
        );

        // Literal fields of less than 127 bytes (RFC 7541 §6.2.2).
        let mut block = Vec::new();
        for (name, value) in fields {
            block.push(0);
            for text in [&name.to_ascii_lowercase(), value] {
                block.push(u8::try_from(text.len())?);
                block.extend(text.bytes());
            }
        }

        let [high, low] = u16::try_from(block.len())?.to_be_bytes();
        let frame = [0, high, low, HEADERS, END_OF_STREAM_AND_HEADERS, 0, 0, 0, 1];
        Ok([PREFACE_AND_SETTINGS, &frame, &block].concat())
    }
}
