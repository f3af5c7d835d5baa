//! hyper over a connection in memory, to compare what it understands with the gateway's own
//! parsers.

use std::cell::{OnceCell, RefCell};
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::{Method, Request, Response, request, response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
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
    awaits_request: bool,
}

impl Read for Memory {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let is_idle = self.input.is_empty() && !self.closes;
        if self.awaits_request || is_idle {
            return Poll::Pending;
        }

        let length = buffer.remaining().min(self.input.len());
        buffer.put_slice(&self.input.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl Write for Memory {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.awaits_request = false;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Returns the future's output, or `None` if it waits for input that never comes.
fn run<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..POLLS {
        if let Poll::Ready(output) = future.as_mut().poll(&mut cx) {
            return Some(output);
        }
    }
    None
}

/// Records the first request of a connection as it arrives, since its body may never end.
#[derive(Default)]
struct FirstRequest {
    head: OnceCell<request::Parts>,
    body: RefCell<Vec<u8>>,
}

impl FirstRequest {
    async fn record(&self, request: Request<Incoming>) {
        let (head, mut body) = request.into_parts();
        if self.head.set(head).is_err() {
            return;
        }

        while let Some(Ok(frame)) = body.frame().await {
            if let Some(data) = frame.data_ref() {
                self.body.borrow_mut().extend_from_slice(data);
            }
        }
    }
}

/// The first request of a client that has sent `input`, with what has arrived of its body.
pub(crate) fn request(input: &[u8]) -> Option<(request::Parts, Vec<u8>)> {
    let first = FirstRequest::default();
    let service = service_fn(|request| async {
        first.record(request).await;
        Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
    });
    let memory = Memory {
        input: Bytes::copy_from_slice(input),
        closes: false,
        awaits_request: false,
    };

    run(hyper::server::conn::http1::Builder::new().serve_connection(memory, service));
    Some((first.head.into_inner()?, first.body.into_inner()))
}

/// The response to a request, from a server that has sent `input` and closed the connection, if it
/// is complete.
pub(crate) fn response(method: &Method, input: &[u8]) -> Option<(response::Parts, Vec<u8>)> {
    let memory = Memory {
        input: Bytes::copy_from_slice(input),
        closes: true,
        awaits_request: true,
    };
    let (sender, connection) = run(handshake(memory))?.ok()?;

    let mut connection = pin!(connection);
    let mut response = pin!(exchange(sender, method));
    run(poll_fn(|cx| {
        // An error of the connection also fails the exchange.
        let _ = connection.as_mut().poll(cx);
        response.as_mut().poll(cx)
    }))?
}

async fn exchange(
    mut sender: SendRequest<Empty<Bytes>>,
    method: &Method,
) -> Option<(response::Parts, Vec<u8>)> {
    let request = Request::builder()
        .method(method)
        .uri("/")
        .header("host", "h")
        .body(Empty::new())
        .expect("a valid request");

    let (head, body) = sender.send_request(request).await.ok()?.into_parts();
    let bytes = body.collect().await.ok()?.to_bytes();
    Some((head, bytes.to_vec()))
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
    headers.sort_by(|(name, _), (other, _)| name.cmp(other));
    headers
}
