//! Request bodies, with their size and rate limits.

use std::future::poll_fn;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::Version;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use slimfaas_config::Limits;
use slimfaas_platform::clock::{self, Instant};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::task::JoinHandle;
use tokio::time::Sleep;

use super::timeouts::ConnectionActivity;
use crate::budget::Exhausted;
use crate::budget::body::{Buffer, BufferRefusal};
use crate::rejection::Rejection;
use crate::wire::headers::clean_trailers;

/// A request's body as the client sends it.
pub(crate) struct ClientBody {
    incoming: Incoming,
    /// Activity of the HTTP/1.1 connection; `None` once the body has ended.
    activity: Option<Arc<ConnectionActivity>>,
}

impl ClientBody {
    pub(crate) fn new(
        incoming: Incoming,
        version: Version,
        activity: &Arc<ConnectionActivity>,
    ) -> Self {
        // With HTTP/2, an unread body does not affect the connection.
        let activity = if version < Version::HTTP_2 && !incoming.is_end_stream() {
            Some(Arc::clone(activity))
        } else {
            None
        };
        Self { incoming, activity }
    }

    /// Rejects a body whose declared length exceeds `limit` bytes.
    pub(crate) fn check_size(&self, limit: u64) -> Result<(), Rejection> {
        match self.size_hint().exact() {
            Some(length) if length > limit => Err(Rejection::BodyTooLarge { limit }),
            _ => Ok(()),
        }
    }
}

impl HttpBody for ClientBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.incoming).poll_frame(cx));

        let has_ended = match &frame {
            None => true,
            Some(Ok(frame)) => frame.is_trailers(),
            Some(Err(_)) => false,
        };
        if has_ended {
            self.activity = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl Drop for ClientBody {
    /// Marks an unfinished body, since the client may still be sending when it gets its response.
    fn drop(&mut self) {
        if let Some(activity) = &self.activity
            && !self.is_end_stream()
        {
            activity.discard_body_on_shutdown();
        }
    }
}

/// The reason why a request body ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyFault {
    /// The body exceeds this limit, in bytes.
    #[error("the body is larger than {0} bytes")]
    TooLarge(u64),
    /// The body arrives below the minimum rate.
    #[error("the body arrives too slowly")]
    TooSlow,
    /// The memory budget for bodies is exhausted.
    #[error("no memory is left for the body")]
    NoMemory(#[from] Exhausted),
    /// Reading from the client failed.
    #[error("the client closed the connection before the end of the body")]
    Client(#[source] hyper::Error),
    /// Reading the body file failed.
    #[error("failed to read the stored body")]
    Stored(#[source] io::Error),
    /// The call ended before its upload.
    #[error("the upload was cancelled")]
    Cancelled,
}

impl BodyFault {
    /// The fault that made the connection to the function fail, if the body was the cause.
    pub(crate) fn behind(error: &hyper::Error) -> Option<&Self> {
        std::error::Error::source(error)?.downcast_ref()
    }

    pub(crate) fn failure(&self) -> BodyFailure {
        match self {
            Self::TooLarge(limit) => {
                BodyFailure::Rejected(Rejection::BodyTooLarge { limit: *limit })
            }
            Self::TooSlow => BodyFailure::Rejected(Rejection::BodyTooSlow),
            Self::NoMemory(_) => {
                BodyFailure::Rejected(Rejection::BuffersFull(BufferRefusal::Unavailable))
            }
            Self::Client(_) | Self::Stored(_) | Self::Cancelled => BodyFailure::ClientGone,
        }
    }
}

/// The outcome of a request whose body has a [`BodyFault`].
pub(crate) enum BodyFailure {
    Rejected(Rejection),
    /// No client is waiting for a response.
    ClientGone,
}

/// Follows an upload, which hyper's client runs in another task without reporting its end. Dropping
/// the note cancels the upload at its next frame.
///
/// The channel carries the failure of a body, and closes without a value once hyper has dropped the
/// body. A request without a body has none.
pub(crate) struct UploadNote(Option<oneshot::Receiver<BodyFailure>>);

impl UploadNote {
    pub(crate) fn has_body(&self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn has_fault(&self) -> bool {
        self.0.as_ref().is_some_and(|fault| !fault.is_empty())
    }

    /// Returns the request's failure if its body has failed.
    pub(crate) fn take_failure(&mut self) -> Option<BodyFailure> {
        self.0.as_mut()?.try_recv().ok()
    }

    /// Returns whether the body has failed, or hyper still holds a part of it.
    pub(crate) fn is_unfinished(&mut self) -> bool {
        let Some(fault) = &mut self.0 else {
            return false;
        };
        // A fault stays in the channel for `fails`.
        !fault.is_empty() || matches!(fault.try_recv(), Err(TryRecvError::Empty))
    }

    /// Waits until hyper has dropped the body, and returns whether it has failed.
    pub(crate) async fn fails(self) -> bool {
        match self.0 {
            Some(fault) if !fault.is_terminated() => fault.await.is_ok(),
            _ => false,
        }
    }
}

/// Limits of one request's body.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyLimits {
    pub(crate) bytes: u64,
    pub(crate) bytes_per_second: u64,
    pub(crate) grace: Duration,
}

impl BodyLimits {
    pub(crate) fn of(limits: &Limits) -> Self {
        Self {
            bytes: limits.body_bytes,
            bytes_per_second: limits.body_bytes_per_second,
            grace: limits.body_rate_grace,
        }
    }

    pub(crate) fn with_size(self, bytes: u64) -> Self {
        Self { bytes, ..self }
    }
}

/// The result of buffering a body up to a limit.
pub(crate) enum Buffered {
    Whole(Bytes),
    /// The body exceeds the limit. It still starts with what was buffered.
    Larger(RequestBody),
}

/// A request body as it is sent to the function. It is small, because hyper copies it with its
/// request through a channel.
#[derive(Default)]
pub(crate) struct RequestBody {
    /// Data that is buffered and not sent yet.
    ahead: Bytes,
    /// The source of what follows `ahead`; `None` if that is the whole body.
    rest: Option<BodySource>,
    /// The sender of an [`UploadNote`].
    note: Option<oneshot::Sender<BodyFailure>>,
}

enum BodySource {
    Client(Box<LimitedBody>),
    File(Box<FileBody>),
}

impl RequestBody {
    /// A body that is read from the client within `limits`.
    pub(crate) fn new(incoming: ClientBody, limits: BodyLimits) -> Self {
        if incoming.is_end_stream() {
            return Self::default();
        }

        let body = Box::new(LimitedBody::new(incoming, limits));
        Self {
            rest: Some(BodySource::Client(body)),
            ..Self::default()
        }
    }

    /// A body that is in memory.
    pub(crate) fn of(bytes: Bytes) -> Self {
        Self {
            ahead: bytes,
            ..Self::default()
        }
    }

    /// A body that consists of the first `bytes` of a file.
    pub(crate) fn stored(file: std::fs::File, bytes: u64) -> Self {
        let body = Box::new(FileBody::new(file, bytes));
        Self {
            rest: Some(BodySource::File(body)),
            ..Self::default()
        }
    }

    /// Buffers the whole body if it has at most `limit` bytes.
    pub(crate) async fn buffer_up_to(
        mut self,
        limit: usize,
        buffer: &mut Buffer,
    ) -> Result<Buffered, BodyFault> {
        self.read_ahead(limit, buffer).await?;

        // Trailers end a body, and are not stored with it.
        let has_trailers =
            matches!(&self.rest, Some(BodySource::Client(body)) if body.trailers.is_some());
        if self.is_fully_buffered() || has_trailers {
            Ok(Buffered::Whole(self.ahead))
        } else {
            Ok(Buffered::Larger(self))
        }
    }

    /// The next data; trailers are skipped.
    pub(crate) async fn next_data(&mut self) -> Result<Option<Bytes>, BodyFault> {
        if !self.ahead.is_empty() {
            return Ok(Some(std::mem::take(&mut self.ahead)));
        }
        let frame = poll_fn(|cx| self.poll_rest(cx)).await.transpose()?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    /// Starts following the upload of this body.
    pub(crate) fn note(&mut self) -> UploadNote {
        if self.is_end_stream() {
            return UploadNote(None);
        }

        let (sender, fault) = oneshot::channel();
        self.note = Some(sender);
        UploadNote(Some(fault))
    }

    /// Detaches an unsent body from its [`UploadNote`].
    pub(crate) fn without_note(self) -> Self {
        Self { note: None, ..self }
    }

    /// Returns whether the client's body was read to its end, so that `duplicate` can copy it.
    pub(crate) fn is_fully_buffered(&self) -> bool {
        !matches!(self.rest, Some(BodySource::Client(_)))
    }

    /// Reads data into `self.ahead` until it ends or exceeds `limit` bytes, and charges the memory
    /// to `buffer`.
    pub(crate) async fn read_ahead(
        &mut self,
        limit: usize,
        buffer: &mut Buffer,
    ) -> Result<(), BodyFault> {
        let mut total_bytes = self.ahead.len();
        buffer.arrival().received(total_bytes);
        buffer.grow_to(total_bytes as u64).await?;

        // Pieces are joined as they arrive: a client may send single bytes, and each piece has an
        // overhead.
        let mut joined = BytesMut::new();
        while total_bytes <= limit
            && let Some(data) = poll_fn(|cx| self.poll_data_ahead(cx)).await?
        {
            let is_first = total_bytes == 0;
            total_bytes += data.len();
            buffer.arrival().received(data.len());
            buffer.grow_to(total_bytes as u64).await?;

            // The first piece is not copied until there is a second one.
            if is_first {
                self.ahead = data;
            } else {
                // `self.ahead` is empty once the first piece has moved to `joined`.
                joined.extend_from_slice(&std::mem::take(&mut self.ahead));
                joined.extend_from_slice(&data);
            }
        }

        if !joined.is_empty() {
            self.ahead = joined.freeze();
        }
        Ok(())
    }

    /// Reads the client's next data. Returns `None` at the end of the body, or at its trailers,
    /// which are kept for later.
    fn poll_data_ahead(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, BodyFault>> {
        let Some(BodySource::Client(body)) = &mut self.rest else {
            return Poll::Ready(Ok(None));
        };

        let frame = ready!(body.poll_frame(cx)).transpose()?;
        let data = match frame.map(Frame::into_data) {
            Some(Ok(data)) => Some(data),
            Some(Err(trailers)) => {
                body.trailers = Some(trailers);
                None
            }
            None => {
                self.rest = None;
                None
            }
        };
        Poll::Ready(Ok(data))
    }

    /// Copies a body that is empty, completely buffered, or in a file.
    pub(crate) fn duplicate(&self) -> Self {
        let rest = match &self.rest {
            Some(BodySource::File(file)) => Some(BodySource::File(Box::new(file.duplicate()))),
            Some(BodySource::Client(body)) => {
                debug_assert!(body.is_end_stream(), "only a whole body can be copied");
                None
            }
            None => None,
        };
        Self {
            rest,
            ..Self::of(self.ahead.clone())
        }
    }

    /// Reads the next frame that follows `self.ahead`.
    fn poll_rest(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyFault>>> {
        match &mut self.rest {
            Some(BodySource::Client(body)) => body.poll_frame(cx),
            Some(BodySource::File(file)) => Pin::new(file).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = BodyFault;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyFault>>> {
        let this = self.get_mut();
        if !this.ahead.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut this.ahead)))));
        }
        if this.note.as_ref().is_some_and(oneshot::Sender::is_closed) {
            return Poll::Ready(Some(Err(BodyFault::Cancelled)));
        }

        let frame = this.poll_rest(cx);
        if let Poll::Ready(Some(Err(fault))) = &frame
            && let Some(note) = this.note.take()
        {
            let _ = note.send(fault.failure());
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        let has_rest = match &self.rest {
            Some(BodySource::Client(body)) => !body.is_end_stream(),
            Some(BodySource::File(file)) => !file.is_end_stream(),
            None => false,
        };
        self.ahead.is_empty() && !has_rest
    }

    fn size_hint(&self) -> SizeHint {
        let ahead = self.ahead.len() as u64;
        match &self.rest {
            Some(BodySource::Client(body)) if ahead == 0 => body.incoming.size_hint(),
            // `Content-Length` has the length of the whole body, if it is known.
            Some(BodySource::Client(_)) => SizeHint::default(),
            Some(BodySource::File(file)) => SizeHint::with_exact(ahead + file.left),
            None => SizeHint::with_exact(ahead),
        }
    }
}

/// The unread rest of a client's body, which fails if it is too large or too slow.
struct LimitedBody {
    incoming: ClientBody,
    /// Trailers that arrived while buffering.
    trailers: Option<Frame<Bytes>>,
    limits: BodyLimits,
    read: u64,
    /// Time spent waiting for the client; `None` until the first wait.
    wait: Option<BodyWait>,
}

/// Time that the gateway has waited for the client. Time spent waiting for the function does not
/// count.
struct BodyWait {
    waited: Duration,
    waiting_since: Option<Instant>,
    next_check: Pin<Box<Sleep>>,
}

impl LimitedBody {
    fn new(incoming: ClientBody, limits: BodyLimits) -> Self {
        Self {
            incoming,
            trailers: None,
            limits,
            read: 0,
            wait: None,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.trailers.is_none() && self.incoming.is_end_stream()
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyFault>>> {
        if let Some(trailers) = self.trailers.take() {
            return Poll::Ready(Some(Ok(trailers)));
        }

        let frame = match Pin::new(&mut self.incoming).poll_frame(cx) {
            Poll::Ready(Some(frame)) => frame.map_err(BodyFault::Client)?,
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending => return self.poll_too_slow(cx).map(|fault| Some(Err(fault))),
        };
        self.stop_waiting();
        Poll::Ready(Some(self.accept_frame(frame)))
    }

    /// Resolves when the body has been slower than the limit for longer than the grace period.
    fn poll_too_slow(&mut self, cx: &mut Context<'_>) -> Poll<BodyFault> {
        let now = clock::now();
        let grace = self.limits.grace;
        let wait = self.wait.get_or_insert_with(|| BodyWait {
            waited: Duration::ZERO,
            waiting_since: None,
            next_check: Box::pin(tokio::time::sleep_until(now + grace)),
        });

        // Only time spent waiting for the client counts, not backpressure from the function.
        let current_wait_start = *wait.waiting_since.get_or_insert(now);
        let total_wait = wait.waited + now.duration_since(current_wait_start);
        let expected_bytes = total_wait
            .as_secs()
            .saturating_mul(self.limits.bytes_per_second);
        if total_wait >= grace && self.read < expected_bytes {
            return Poll::Ready(BodyFault::TooSlow);
        }

        if wait.next_check.deadline() <= now {
            wait.next_check.as_mut().reset(now + grace);
        }
        if wait.next_check.as_mut().poll(cx).is_ready() {
            // An expired timer registers no waker, so ask for another poll, which resets it.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Sanitizes trailers, and counts data against the size limit.
    #[inline]
    fn accept_frame(&mut self, mut frame: Frame<Bytes>) -> Result<Frame<Bytes>, BodyFault> {
        if let Some(trailers) = frame.trailers_mut() {
            clean_trailers(trailers);
        }
        self.read += frame.data_ref().map_or(0, |data| data.len() as u64);
        if self.read > self.limits.bytes {
            return Err(BodyFault::TooLarge(self.limits.bytes));
        }
        Ok(frame)
    }

    fn stop_waiting(&mut self) {
        let Some(wait) = &mut self.wait else { return };
        if let Some(since) = wait.waiting_since.take() {
            wait.waited += since.elapsed();
        }
    }
}

/// The unread rest of a body in a file. Reads are positional, so that copies can share the
/// descriptor.
pub(crate) struct FileBody {
    file: Arc<std::fs::File>,
    offset: u64,
    left: u64,
    reading: Option<JoinHandle<io::Result<Bytes>>>,
}

/// Bytes per read of a body file; small enough for a thousand concurrent deliveries.
const READ_BYTES: usize = 64 << 10;

impl FileBody {
    /// Creates a body of the first `bytes` of a file.
    pub(crate) fn new(file: std::fs::File, bytes: u64) -> Self {
        Self {
            file: Arc::new(file),
            offset: 0,
            left: bytes,
            reading: None,
        }
    }

    fn duplicate(&self) -> Self {
        Self {
            file: Arc::clone(&self.file),
            reading: None,
            ..*self
        }
    }

    /// Reads the next piece of the file on a blocking thread.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        let read_length = usize::try_from(self.left)
            .unwrap_or(READ_BYTES)
            .min(READ_BYTES);
        if read_length == 0 {
            return Poll::Ready(None);
        }

        let read_task = self.reading.get_or_insert_with(|| {
            let file = Arc::clone(&self.file);
            let offset = self.offset;
            let mut data = vec![0; read_length];
            tokio::task::spawn_blocking(move || {
                file.read_exact_at(&mut data, offset)?;
                Ok(Bytes::from(data))
            })
        });
        let task_result = ready!(Pin::new(read_task).poll(cx));
        self.reading = None;

        let read_result = task_result.map_err(io::Error::other)?;
        let data = read_result?;
        self.offset += data.len() as u64;
        self.left -= data.len() as u64;
        Poll::Ready(Some(Ok(data)))
    }
}

impl HttpBody for FileBody {
    type Data = Bytes;
    type Error = BodyFault;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyFault>>> {
        self.get_mut()
            .poll_data(cx)
            .map_ok(Frame::data)
            .map_err(BodyFault::Stored)
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use http_body_util::BodyExt as _;

    use super::*;

    fn file(bytes: &[u8]) -> std::fs::File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    #[tokio::test]
    async fn a_file_is_a_body_of_known_length() {
        let bytes = vec![7; 3 * READ_BYTES + 1];
        let body = RequestBody::stored(file(&bytes), bytes.len() as u64);

        assert_eq!(body.size_hint().exact(), Some(bytes.len() as u64));
        assert!(!body.is_end_stream());

        assert_eq!(body.duplicate().collect().await.unwrap().to_bytes(), bytes);
        assert_eq!(body.collect().await.unwrap().to_bytes(), bytes);
        assert!(RequestBody::stored(file(b""), 0).is_end_stream());
    }

    #[tokio::test]
    async fn a_file_that_is_too_short_is_a_fault() {
        let body = RequestBody::stored(file(b"short"), 9);
        assert!(matches!(body.collect().await, Err(BodyFault::Stored(_))));
    }
}
