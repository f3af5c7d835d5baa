//! Calls as HTTP/2 requests, and the settings of both ends.
//!
//! ```text
//! POST /2                      the number of the `CallKind`
//! content-length: 120          admits the call before its body arrives
//! timeout-ms: 500              the time that remains until the caller's deadline
//!
//! 200                          the reply
//! 500                          the service's error
//! 404, 413, 429                a rejection that no service has seen
//! ```

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::{Ping, PingPong, Reason, RecvStream};
use http::header::CONTENT_LENGTH;
use http::{HeaderName, Request, StatusCode, Uri};
use tokio::time::{sleep, timeout};

use crate::limits::{PING_PERIOD, PING_TIMEOUT};
use crate::service::{CallError, CallKind, NotDone, ServiceError};

const TIMEOUT_MS: HeaderName = HeaderName::from_static("timeout-ms");

/// The description of a call in the head of its request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CallHead {
    pub(crate) kind: CallKind,
    /// Size of the payload.
    pub(crate) bytes: usize,
    pub(crate) timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Http2(#[from] h2::Error),
    #[error("no reply to a ping within {} s", PING_TIMEOUT.as_secs())]
    Silent,
}

/// Configures the builder of a client or a server, which have no common trait.
macro_rules! configured {
    ($builder:expr) => {{
        use $crate::limits::{BULK_BYTES_MAX, CALLS_MAX, FRAME_BYTES_MAX};
        let mut builder = $builder;
        builder
            // Bodies are read as they arrive, so TCP provides the backpressure.
            .initial_window_size(BULK_BYTES_MAX as u32)
            .initial_connection_window_size(BULK_BYTES_MAX as u32)
            .max_frame_size(FRAME_BYTES_MAX)
            .max_header_list_size(1024)
            .max_concurrent_streams(CALLS_MAX as u32)
            // All calls may time out at once, and peers are authenticated.
            .max_concurrent_reset_streams(CALLS_MAX)
            .max_pending_accept_reset_streams(CALLS_MAX)
            .max_local_error_reset_streams(None);
        builder
    }};
}
pub(crate) use configured;

pub(crate) fn request(kind: CallKind, bytes: usize, timeout: Duration) -> Request<()> {
    const URLS: [&str; CallKind::ALL.len()] = [
        "http://p/1",
        "http://p/2",
        "http://p/3",
        "http://p/4",
        "http://p/5",
        "http://p/7",
        "http://p/8",
        "http://p/9",
        "http://p/10",
        "http://p/11",
    ];

    let millis = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    Request::post(Uri::from_static(URLS[kind.index()]))
        .header(CONTENT_LENGTH, bytes)
        .header(TIMEOUT_MS, millis)
        .body(())
        .expect("numbers are valid header values")
}

pub(crate) fn parse<B>(request: &Request<B>) -> Option<CallHead> {
    let kind = request.uri().path().strip_prefix('/')?.parse().ok()?;
    let bytes = numeric_header(request, CONTENT_LENGTH)?;
    let timeout_ms = numeric_header(request, TIMEOUT_MS)?;

    Some(CallHead {
        kind: CallKind::from_repr(kind)?,
        bytes: bytes as usize,
        timeout: Duration::from_millis(timeout_ms.into()),
    })
}

fn numeric_header<B>(request: &Request<B>, name: HeaderName) -> Option<u32> {
    request.headers().get(name)?.to_str().ok()?.parse().ok()
}

pub(crate) fn into_result(status: StatusCode, body: Bytes) -> Result<Bytes, CallError> {
    match status {
        StatusCode::OK => Ok(body),
        StatusCode::NOT_FOUND => Err(CallError::NotDone(NotDone::NoService)),
        StatusCode::PAYLOAD_TOO_LARGE => Err(CallError::NotDone(NotDone::TooLarge)),
        StatusCode::TOO_MANY_REQUESTS => Err(CallError::NotDone(NotDone::Busy)),
        _ => {
            let message = String::from_utf8_lossy(&body).into_owned();
            Err(CallError::Failed(ServiceError(message)))
        }
    }
}

/// Reads a body of at most `bytes_max`, into an allocation of its own: services keep payloads, and
/// those must not keep the connection's read buffer.
pub(crate) async fn read_body(body: &mut RecvStream, bytes_max: usize) -> Result<Bytes, h2::Error> {
    let mut whole = BytesMut::new();
    while let Some(part) = body.data().await.transpose()? {
        body.flow_control().release_capacity(part.len())?;
        if whole.len() + part.len() > bytes_max {
            return Err(Reason::FRAME_SIZE_ERROR.into());
        }

        if whole.is_empty() {
            // Untouched pages cost no memory, and growing would copy.
            let capacity = if body.is_end_stream() {
                part.len()
            } else {
                bytes_max
            };
            whole.reserve(capacity);
        }
        whole.extend_from_slice(&part);
    }
    Ok(whole.freeze())
}

/// Pings the peer, and resolves when it does not reply in time.
pub(crate) async fn keep_alive(mut pings: PingPong) -> ConnectionError {
    loop {
        sleep(PING_PERIOD).await;
        match timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await {
            Ok(Ok(_pong)) => {}
            Ok(Err(error)) => return error.into(),
            Err(_elapsed) => return ConnectionError::Silent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_round_trip() {
        let timeout = Duration::from_millis(1500);
        for kind in CallKind::ALL {
            let expected = CallHead {
                kind,
                bytes: 7,
                timeout,
            };
            assert_eq!(parse(&request(kind, 7, timeout)), Some(expected));
        }

        assert_eq!(parse(&Request::post("/2").body(()).unwrap()), None);
    }
}
