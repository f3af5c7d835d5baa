//! Clients behind a trusted proxy: all connections come from one address, and `X-Forwarded-For`
//! tells the clients apart.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use slimfaas_tests::http1::{Answer, Connection};

/// The value of `SlimFaas__TrustedProxies`.
pub(super) const PROXY: &str = "127.0.0.1";

pub(super) const ATTACKER: &str = "203.0.113.66";
pub(super) const HONEST: &str = "198.51.100.1";

/// Timeout for a response or a state on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy)]
pub(super) struct ProxiedClient {
    pub(super) gateway: SocketAddr,
    pub(super) address: &'static str,
}

impl ProxiedClient {
    pub(super) fn new(gateway: SocketAddr, address: &'static str) -> Self {
        Self { gateway, address }
    }

    pub(super) fn connect(self) -> Result<Connection> {
        Connection::open_within(self.gateway, TIMEOUT)
    }

    /// Returns the head of a request. `line` is its method and target, and each of `headers` ends
    /// with a line break.
    pub(super) fn head(self, line: &str, headers: &str, length: usize) -> String {
        format!(
            "{line} HTTP/1.1\r\nHost: h\r\nX-Forwarded-For: {}\r\n{headers}\
             Content-Length: {length}\r\n\r\n",
            self.address
        )
    }

    /// Sends a request on a new connection, without reading the response.
    pub(super) fn begin(self, line: &str, headers: &str, body: &str) -> Result<Connection> {
        let mut connection = self.connect()?;
        connection.send(self.head(line, headers, body.len()) + body)?;
        Ok(connection)
    }

    pub(super) fn request(self, line: &str, headers: &str, body: &str) -> Result<Answer> {
        let answer = self.begin(line, headers, body)?.answer();
        answer.with_context(|| line.to_owned())
    }

    /// Sends a request, and fails unless the response has this status.
    pub(super) fn expect(
        self,
        status: u16,
        line: &str,
        headers: &str,
        body: &str,
    ) -> Result<Answer> {
        let answer = self.request(line, headers, body)?;
        ensure!(
            answer.status == status,
            "{line} {headers:?} of {} got {} instead of {status}: {}",
            self.address,
            answer.status,
            answer.text()
        );
        Ok(answer)
    }
}

pub(super) fn location(answer: &Answer) -> Result<String> {
    Ok(answer.header("location").context("no Location")?.to_owned())
}

/// Returns the id of a new run or schedule.
pub(super) fn created_id(answer: &Answer) -> Result<String> {
    let created: Value = serde_json::from_slice(&answer.body)?;
    Ok(created["Id"].as_str().context("no Id")?.to_owned())
}

/// Closes the connections that the gateway has answered or closed, and returns their number.
pub(super) fn close_answered(connections: &mut Vec<Connection>) -> usize {
    let before = connections.len();
    connections.retain(|connection| {
        let stream = connection.stream();
        let peeked = stream
            .set_nonblocking(true)
            .and_then(|()| stream.peek(&mut [0]));
        peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    });
    before - connections.len()
}
