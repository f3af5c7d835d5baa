//! hyper over a connection in memory, to compare what it understands with the gateway's own
//! parsers.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http::{Method, Request, Response, request, response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::service::service_fn;

/// Polls of a future: more than any of these exchanges needs.
const POLLS: usize = 16;

/// The other side has sent `input`, and takes everything.
struct Memory {
    input: Bytes,
    /// The other side closes the connection after its input.
    closes: bool,
    /// Nothing is read before something was written.
    awaits_request: Rc<Cell<bool>>,
}

impl Read for Memory {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.awaits_request.get() || self.input.is_empty() && !self.closes {
            return Poll::Pending;
        }
        let length = buffer.remaining().min(self.input.len());
        buffer.put_slice(&self.input.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl Write for Memory {
    fn poll_write(
        self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.awaits_request.set(false);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn run(future: impl Future<Output = ()>) {
    let (mut future, mut cx) = (pin!(future), Context::from_waker(Waker::noop()));
    for _ in 0..POLLS {
        if future.as_mut().poll(&mut cx).is_ready() {
            return;
        }
    }
}

/// The first request of a client that has sent `input`, with what has arrived of its body.
pub(crate) fn request(input: &[u8]) -> Option<(request::Parts, Vec<u8>)> {
    let seen = Rc::new(RefCell::new(None::<(request::Parts, Vec<u8>)>));
    let service = service_fn(|request: Request<Incoming>| {
        let seen = Rc::clone(&seen);
        async move {
            let (head, mut body) = request.into_parts();
            if seen.borrow().is_none() {
                *seen.borrow_mut() = Some((head, Vec::new()));
                while let Some(Ok(frame)) = body.frame().await {
                    if let (Some(data), Some((_, read))) =
                        (frame.data_ref(), &mut *seen.borrow_mut())
                    {
                        read.extend_from_slice(data);
                    }
                }
            }
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        }
    });
    let memory = Memory {
        input: Bytes::copy_from_slice(input),
        closes: false,
        awaits_request: Rc::default(),
    };
    run(async {
        _ = hyper::server::conn::http1::Builder::new()
            .serve_connection(memory, service)
            .await
    });
    seen.take()
}

/// The response to a request, from a server that has sent `input` and closed the connection, if it
/// is complete.
pub(crate) fn response(method: &Method, input: &[u8]) -> Option<(response::Parts, Vec<u8>)> {
    let awaits_request = Rc::new(Cell::new(true));
    let memory = Memory {
        input: Bytes::copy_from_slice(input),
        closes: true,
        awaits_request,
    };
    let mut seen = None;
    run(async {
        let Ok((mut sender, connection)) = hyper::client::conn::http1::handshake(memory).await
        else {
            return;
        };
        let request = Request::builder()
            .method(method)
            .uri("/")
            .header("host", "h")
            .body(Empty::<Bytes>::new());
        let exchange = async {
            let response = sender
                .send_request(request.expect("a valid request"))
                .await
                .ok()?;
            let (head, mut body) = response.into_parts();
            let mut read = BytesMut::new();
            while let Some(frame) = body.frame().await {
                if let Some(data) = frame.ok()?.data_ref() {
                    read.extend_from_slice(data);
                }
            }
            Some((head, read.to_vec()))
        };
        let (mut exchange, mut connection) = (pin!(exchange), pin!(connection));
        seen = poll_fn(|cx| {
            _ = connection.as_mut().poll(cx);
            exchange.as_mut().poll(cx)
        })
        .await;
    });
    seen
}

/// The headers of a head, in the order of their names.
pub(crate) fn headers(head: &[u8]) -> Vec<(String, Vec<u8>)> {
    let mut parsed = [httparse::EMPTY_HEADER; 256];
    let start = head
        .iter()
        .position(|byte| *byte == b'\n')
        .map_or(0, |end| end + 1);
    let (_, headers) = httparse::parse_headers(&head[start..], &mut parsed)
        .expect("valid headers")
        .unwrap();
    let mut headers: Vec<_> = headers
        .iter()
        .map(|header| (header.name.to_owned(), header.value.to_vec()))
        .collect();
    headers.sort_by(|a, b| a.0.cmp(&b.0));
    headers
}
