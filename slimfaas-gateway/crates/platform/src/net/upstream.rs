//! Connections to functions and event targets, with TLS if their URL is `https`.

use std::error::Error;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::pki_types::ServerName;
use slimfaas_model::net::address::{Address, BaseUrl};
use slimfaas_model::spec::UpstreamProtocol;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::TcpStream;
use super::https::{self, TrustRoots};

/// Timeout of a TLS handshake. Unlike a TCP handshake, it waits for the server's process.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum encrypted bytes that a connection buffers while the server does not read: one record.
const SEND_BUFFER_BYTES: usize = 16 << 10;

/// The reason why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamConnectError {
    /// Name resolution or the TCP handshake failed.
    #[error(transparent)]
    Tcp(io::Error),
    /// The server accepted the connection, but no TLS session was established.
    #[error("TLS handshake failed: {0}")]
    Tls(Box<dyn Error + Send + Sync>),
}

/// Opens connections. Root certificates are loaded at the first use of TLS, so plain HTTP needs
/// none.
pub struct UpstreamConnector {
    roots: TrustRoots<'static>,
    http1: OnceCell<TlsConnector>,
    http2: OnceCell<TlsConnector>,
}

impl UpstreamConnector {
    /// Creates a connector that trusts the system's CAs, or any certificate if it
    /// `skips_verification`.
    pub fn new(skips_verification: bool) -> Self {
        let roots = if skips_verification {
            TrustRoots::Any
        } else {
            TrustRoots::System
        };
        Self {
            roots,
            http1: OnceCell::new(),
            http2: OnceCell::new(),
        }
    }

    /// Connects to `url` within `timeout`, and then negotiates TLS for `protocol` if the URL asks
    /// for it.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, is not trusted, or does not support the protocol.
    pub async fn connect(
        &self,
        url: &BaseUrl,
        protocol: UpstreamProtocol,
        timeout: Duration,
    ) -> Result<UpstreamStream, UpstreamConnectError> {
        let stream = super::connect(&url.address, timeout)
            .await
            .map_err(UpstreamConnectError::Tcp)?;
        if !url.is_https {
            return Ok(UpstreamStream::Plain(stream));
        }

        // Boxed to keep the future of plain connections small.
        let handshake = Box::pin(self.handshake(stream, &url.address, protocol));
        handshake.await.map_err(UpstreamConnectError::Tls)
    }

    /// Negotiates TLS on an open connection to the server named by `address`. Offers only the HTTP
    /// version of `protocol` in ALPN.
    ///
    /// # Errors
    ///
    /// Fails if the server is not trusted, or does not support the protocol.
    pub async fn handshake(
        &self,
        stream: TcpStream,
        address: &Address,
        protocol: UpstreamProtocol,
    ) -> Result<UpstreamStream, Box<dyn Error + Send + Sync>> {
        let connector_cell = match protocol {
            UpstreamProtocol::Http1 => &self.http1,
            UpstreamProtocol::H2c => &self.http2,
        };
        let connector = connector_cell
            .get_or_try_init(|| load_connector(self.roots, protocol))
            .await?;

        let name = match address {
            Address::Socket(socket) => ServerName::from(socket.ip()),
            Address::Host(host, _) => ServerName::try_from(host.to_string())?,
        };
        let mut stream =
            tokio::time::timeout(HANDSHAKE_TIMEOUT, connector.connect(name, stream)).await??;

        let (_, session) = stream.get_mut();
        // Only one protocol was offered. A server that ignores ALPN speaks HTTP/1.1.
        if protocol == UpstreamProtocol::H2c && session.alpn_protocol().is_none() {
            return Err("the server does not offer HTTP/2 (ALPN)".into());
        }
        session.set_buffer_limit(Some(SEND_BUFFER_BYTES));
        Ok(UpstreamStream::Tls(Box::new(stream)))
    }
}

async fn load_connector(
    roots: TrustRoots<'static>,
    protocol: UpstreamProtocol,
) -> io::Result<TlsConnector> {
    let config = tokio::task::spawn_blocking(move || https::tls_config(roots, protocol))
        .await?
        .map_err(io::Error::other)?;
    Ok(TlsConnector::from(Arc::new(config)))
}

/// An open connection. Writers must flush it.
pub enum UpstreamStream {
    /// A cleartext connection.
    Plain(TcpStream),
    /// A TLS session.
    Tls(Box<TlsStream<TcpStream>>),
}

impl AsyncRead for UpstreamStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => match Pin::new(stream).poll_read(cx, buf) {
                // Many servers omit `close_notify`. HTTP still detects a truncated body that has a
                // length or chunks.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    Poll::Ready(Ok(()))
                }
                read => read,
            },
        }
    }
}

impl AsyncWrite for UpstreamStream {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    #[inline]
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }
}
