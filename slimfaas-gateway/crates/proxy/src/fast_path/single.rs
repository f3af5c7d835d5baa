//! Serves one request with hyper, after which the connection returns to the fast path.
//!
//! hyper sees only the bytes of this request. Once they are read and the whole response is written,
//! it has nothing left to do, and is dropped.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use httparse::{Header, ParserConfig, Status};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::server::conn::http1;
use hyper::service::service_fn;

use super::Persistence;
use super::codec::HEADERS_MAX;
use crate::client::timeouts::Client;
use crate::context::connection::Connection;
use crate::serve::{Handlers, serve_request};
use crate::upstream::message::parse_length;
use crate::wire::io::ReadBuffers;
use crate::wire::lenient_targets::TargetScanner;

/// The length of the request at the start of `input`, with its body. `None`: it is not known, or
/// the connection is used for something else afterwards.
pub(super) fn length(input: &[u8], header_bytes: usize) -> Option<u64> {
    let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut []);
    let parsing =
        ParserConfig::default().parse_request_with_uninit_headers(&mut parsed, input, &mut headers);
    let Ok(Status::Complete(head)) = parsing else {
        return None;
    };
    let is_http11 = parsed.version == Some(1);
    if !is_http11 || head > header_bytes || parsed.method == Some("CONNECT") {
        return None;
    }

    let mut body = None;
    for Header { name, value } in parsed.headers.iter() {
        if name.eq_ignore_ascii_case("content-length") && body.is_none() {
            body = Some(parse_length(value)?);
        } else if needs_whole_connection(name, value) {
            return None;
        }
    }
    body.unwrap_or(0).checked_add(head as u64)
}

/// Returns whether a header makes the request's length uncertain, or affects the connection.
fn needs_whole_connection(name: &str, value: &[u8]) -> bool {
    const FRAMING: [&str; 4] = ["content-length", "transfer-encoding", "upgrade", "expect"];

    if name.eq_ignore_ascii_case("connection") {
        return !value.eq_ignore_ascii_case(b"keep-alive");
    }
    FRAMING.iter().any(|other| name.eq_ignore_ascii_case(other))
}

/// Serves one request with hyper. It starts in `input`, and has `length` bytes including its body.
pub(super) async fn serve(
    connection: &Rc<Connection>,
    handlers: &Rc<Handlers>,
    client: &Client,
    input: BytesMut,
    length: u64,
) -> Persistence {
    let buffers = Rc::clone(&connection.core.buffers);
    let mut buffered = client.borrow_mut().take_arrived(&buffers, input, length);
    if let Some(escaped) = TargetScanner::new().escape(&buffered) {
        buffered = escaped.into();
    }
    let is_flushed = Rc::new(Cell::new(false));
    let io = SingleRequestIo {
        buffered,
        client: Rc::clone(client),
        buffers,
        is_flushed: Rc::clone(&is_flushed),
    };

    let service = service_fn(|request| {
        let responding = serve_request(Rc::clone(connection), Rc::clone(handlers), request, None);
        Box::pin(responding).map(Ok::<_, Infallible>)
    });
    // The head has already arrived, so reading it needs no timeout.
    let mut hyper_connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_buf_size(connection.core.gateway.limits.header_bytes)
        .serve_connection(io, service);

    // hyper finishes only if the connection must close. Otherwise it would wait for another
    // request, so it is polled only until this one is complete.
    let persistence = poll_fn(|cx| {
        if hyper_connection.poll_without_shutdown(cx).is_ready() {
            return Poll::Ready(Persistence::Close);
        }
        ready!(poll_request_complete(connection, client, &is_flushed, cx));
        Poll::Ready(Persistence::KeepAlive)
    })
    .await;

    // Leftover bytes mean that hyper parsed a shorter request than `length`.
    if persistence == Persistence::KeepAlive && !hyper_connection.into_parts().read_buf.is_empty() {
        return Persistence::Close;
    }
    persistence
}

/// Resolves once the request is read, and its whole response is flushed. hyper must be polled
/// first, since it registers the task for I/O.
fn poll_request_complete(
    connection: &Connection,
    client: &Client,
    is_flushed: &Cell<bool>,
    cx: &Context<'_>,
) -> Poll<()> {
    let is_read = client.borrow().body_left() == 0;
    if is_read && is_flushed.get() && !connection.activity.is_in_use() {
        return Poll::Ready(());
    }

    // An upload that outlives its response ends in another task.
    connection.upload_waker.set(Some(cx.waker().clone()));
    Poll::Pending
}

/// A view of the client's connection that is limited to one request.
struct SingleRequestIo {
    buffered: Bytes,
    client: Client,
    buffers: Rc<ReadBuffers>,
    /// True if all written data has been flushed.
    is_flushed: Rc<Cell<bool>>,
}

impl Read for SingleRequestIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.buffered.is_empty() {
            let mut client = self.client.borrow_mut();
            if client.body_left() == 0 {
                // An empty read is the end of the stream.
                return client.poll_closed(cx).map(Ok);
            }
            let data = ready!(client.poll_body(&self.buffers, cx))?;
            drop(client);
            self.buffered = data;
        }

        let length = buf.remaining().min(self.buffered.len());
        buf.put_slice(&self.buffered.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl Write for SingleRequestIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.is_flushed.set(false);
        Pin::new(&mut *self.client.borrow_mut()).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.is_flushed.set(false);
        Pin::new(&mut *self.client.borrow_mut()).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.client.borrow().is_write_vectored()
    }

    /// hyper calls this when it has written all that it has.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut *self.client.borrow_mut()).poll_flush(cx))?;
        self.is_flushed.set(true);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.client.borrow_mut()).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_of_known_length_are_single() {
        for (head, expected) in [
            (
                "OPTIONS /function/f HTTP/1.1\r\nHost: h\r\nOrigin: http://o",
                Some(0),
            ),
            (
                "POST / HTTP/1.1\r\nContent-Length: 7\r\nConnection: Keep-Alive",
                Some(7),
            ),
            ("POST / HTTP/1.1\r\nContent-Length: +7", None),
            (
                "POST / HTTP/1.1\r\nContent-Length: 7\r\nContent-Length: 7",
                None,
            ),
            ("POST / HTTP/1.1\r\nTransfer-Encoding: chunked", None),
            ("POST / HTTP/1.1\r\nExpect: 100-continue", None),
            (
                "GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket",
                None,
            ),
            ("GET / HTTP/1.1\r\nConnection: close", None),
            ("GET / HTTP/1.0\r\nHost: h", None),
            ("CONNECT h:1 HTTP/1.1\r\nHost: h", None),
            ("PRI * HTTP/2.0", None),
        ] {
            let request = format!("{head}\r\n\r\nmore");
            let expected = expected.map(|body: u64| (request.len() - 4) as u64 + body);
            assert_eq!(length(request.as_bytes(), 1000), expected, "{head}");
        }

        assert_eq!(length(b"GET / HTTP/1.1\r\nHost: h\r\n", 1000), None);
        assert_eq!(length(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n", 20), None);
    }
}
