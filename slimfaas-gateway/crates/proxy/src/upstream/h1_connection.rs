//! One HTTP/1.1 connection to a function, driven by hyper's client.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use slimfaas_platform::clock::{self, Instant};
use slimfaas_platform::net::upstream::UpstreamStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::AbortHandle;

use crate::client::admission::GaugeGuard;
use crate::client::request_body::RequestBody;
use crate::wire::h2_limits::HEADS_MAX;

/// The 1xx responses that may precede the final one.
const INFORMATIONAL_MAX: u32 = HEADS_MAX as u32 - 1;

/// An HTTP/1.1 connection to a function. Dropping it closes the connection, and so cancels its
/// request.
pub(super) struct H1Connection {
    sender: SendRequest<RequestBody>,
    task: AbortHandle,
    progress: Arc<ResponseProgress>,
    expires: Option<Instant>,
    /// The limit of hyper's buffers, and so of a response head, in bytes.
    buffer_bytes: usize,
    _counted: GaugeGuard,
}

/// The progress of the response to the present request. It is atomic because hyper requires its
/// stream and its callback to be `Send`.
#[derive(Default)]
struct ResponseProgress {
    has_begun: AtomicBool,
    /// The number of 1xx responses.
    informational: AtomicU32,
}

impl H1Connection {
    #[expect(
        clippy::disallowed_methods,
        reason = "the connection aborts its task when it is dropped"
    )]
    pub(super) async fn handshake(
        stream: UpstreamStream,
        buffer_bytes: usize,
        expires: Option<Instant>,
        counted: GaugeGuard,
    ) -> hyper::Result<Self> {
        let progress = Arc::<ResponseProgress>::default();
        let stream = FunctionStream {
            stream,
            progress: Arc::clone(&progress),
        };
        let (sender, driver) = http1::Builder::new()
            .max_buf_size(buffer_bytes)
            .handshake(TokioIo::new(stream))
            .await?;

        // The request or its body reports an error of the connection.
        let task = tokio::task::spawn_local(driver.with_upgrades());
        Ok(Self {
            sender,
            task: task.abort_handle(),
            progress,
            expires,
            buffer_bytes,
            _counted: counted,
        })
    }

    /// Returns whether the connection can take another request. One that was opened while memory
    /// was scarce would still reject large response heads.
    pub(super) fn is_usable(&self, buffer_bytes: usize) -> bool {
        self.is_idle()
            && self.expires.is_none_or(|expires| clock::now() < expires)
            && self.buffer_bytes >= buffer_bytes
    }

    /// Sends a request, and waits for the head of the response. The error returns the request if
    /// hyper has not begun to send it.
    #[expect(clippy::result_large_err, reason = "the error is hyper's own")]
    pub(super) fn send(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> impl Future<Output = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>> {
        self.progress.has_begun.store(false, Ordering::Relaxed);
        self.limit_informational_responses(&mut request);
        self.sender.try_send_request(request)
    }

    /// Returns whether a byte has arrived since the present request was sent.
    pub(super) fn has_response_begun(&self) -> bool {
        self.progress.has_begun.load(Ordering::Relaxed)
    }

    /// Returns whether both sides have finished the exchange, and keep the connection open.
    pub(super) fn is_idle(&self) -> bool {
        self.sender.is_ready()
    }

    /// Returns whether hyper is still sending the request, given that the response is complete.
    pub(super) fn is_sending(&self) -> bool {
        !self.is_idle() && !self.sender.is_closed()
    }

    /// Waits until the request is sent, or the server has closed the connection.
    ///
    /// The connection is not reused: a server that ignores the body might take it for the next
    /// request.
    pub(super) async fn finish_sending(mut self) {
        let _closed = self.sender.ready().await;
    }

    /// Closes the connection if the response to `request` begins with too many 1xx heads.
    fn limit_informational_responses(&self, request: &mut Request<RequestBody>) {
        let task = self.task.clone();
        let progress = Arc::clone(&self.progress);
        progress.informational.store(0, Ordering::Relaxed);

        hyper::ext::on_informational(request, move |_head| {
            if progress.informational.fetch_add(1, Ordering::Relaxed) >= INFORMATIONAL_MAX {
                task.abort();
            }
        });
    }

    /// Returns whether the present response began with too many 1xx heads. hyper parses all that it
    /// has read before it notices that the connection was closed for that.
    pub(super) fn is_flooded(&self) -> bool {
        self.progress.informational.load(Ordering::Relaxed) > INFORMATIONAL_MAX
    }
}

impl Drop for H1Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The stream of a connection. It records the beginning of a response, and discards what it cannot
/// write.
///
/// A server may respond, for example with 413, and close the connection without reading the body.
/// hyper would report the failed write instead of that response. Reading still notices that the
/// connection has ended.
struct FunctionStream {
    stream: UpstreamStream,
    progress: Arc<ResponseProgress>,
}

impl AsyncRead for FunctionStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if buf.filled().len() > filled_before {
            self.progress.has_begun.store(true, Ordering::Relaxed);
        }
        read
    }
}

impl AsyncWrite for FunctionStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        written.map(|written| Ok(written.unwrap_or(buf.len())))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = |_error| bufs.iter().map(|buf| buf.len()).sum();
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        written.map(|written| Ok(written.unwrap_or_else(length)))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream)
            .poll_flush(cx)
            .map(|_ignored| Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
