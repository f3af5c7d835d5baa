//! The calls from one peer: receives requests, runs services and sends replies.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt as _;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use slimfaas_platform::clock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout_at;

use crate::limits::{BULK_BYTES_MAX, bulk_bytes};
use crate::service::{CallKind, ERROR_BYTES_MAX, PeerService};
use crate::stats::PeerStats;
use crate::wire;

#[derive(Default)]
pub(crate) struct Services(Mutex<[Option<Arc<dyn PeerService>>; CallKind::ALL.len()]>);

impl Services {
    pub(crate) fn register(&self, kind: CallKind, service: Arc<dyn PeerService>) {
        self.0.lock()[kind.index()] = Some(service);
    }

    fn of(&self, kind: CallKind) -> Option<Arc<dyn PeerService>> {
        self.0.lock()[kind.index()].clone()
    }
}

pub(crate) struct IncomingCalls {
    from: Arc<str>,
    services: Arc<Services>,
    stats: Arc<PeerStats>,
    bulk: Arc<Semaphore>,
}

/// The body of a reply, which holds the call's share of [`BULK_BYTES_MAX`] until it is sent.
struct Reply {
    body: Bytes,
    _bulk: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Reply {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl IncomingCalls {
    pub(crate) fn new(
        from: Arc<str>,
        services: &Arc<Services>,
        stats: &Arc<PeerStats>,
    ) -> Arc<Self> {
        let bulk = Arc::new(Semaphore::new(BULK_BYTES_MAX));
        Arc::new(Self {
            from,
            services: Arc::clone(services),
            stats: Arc::clone(stats),
            bulk,
        })
    }

    /// Serves one call, until its reply is queued or the caller cancels it.
    pub(crate) async fn serve(
        self: Arc<Self>,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) {
        let answer = tokio::select! {
            biased; // most calls end without waiting
            answer = self.answer(request) => answer,
            _cancelled = poll_fn(|cx| respond.poll_reset(cx)) => None,
        };
        // Without a response, the stream is reset.
        let Some((status, body)) = answer else { return };
        let mut response = Response::new(());
        *response.status_mut() = status;
        if let Ok(mut stream) = respond.send_response(response, body.is_empty())
            && !body.is_empty()
        {
            stream.send_data(body, true).ok();
        }
    }

    /// Returns `None` if the request is incomplete or its deadline passes.
    async fn answer(&self, mut request: Request<RecvStream>) -> Option<(StatusCode, Bytes)> {
        let refusal = |status| Some((status, Bytes::new()));
        let call = wire::parse(&request).and_then(|call| Some((call, self.services.of(call.0)?)));
        let Some(((kind, bytes, time), service)) = call else {
            return refusal(StatusCode::NOT_FOUND);
        };
        if bytes > kind.limits().request {
            return refusal(StatusCode::PAYLOAD_TOO_LARGE);
        }
        let Ok(bulk) =
            Arc::clone(&self.bulk).try_acquire_many_owned(bulk_bytes(kind, bytes) as u32)
        else {
            return refusal(StatusCode::TOO_MANY_REQUESTS);
        };
        let deadline = clock::now() + time;
        let payload = timeout_at(deadline, wire::read_body(request.body_mut(), bytes))
            .await
            .ok()?
            .ok()?;
        self.stats.served[kind.index()].fetch_add(1, Ordering::Relaxed);
        let served =
            AssertUnwindSafe(async { service.serve(Arc::clone(&self.from), payload).await })
                .catch_unwind();
        let mut error = match timeout_at(deadline, served).await.ok()? {
            Ok(Ok(body)) if body.len() <= kind.limits().reply => {
                return Some((
                    StatusCode::OK,
                    Bytes::from_owner(Reply { body, _bulk: bulk }),
                ));
            }
            Ok(Ok(_)) => "the reply is larger than its kind allows".to_owned(),
            Ok(Err(error)) => error.0,
            Err(_panic) => "the service panicked".to_owned(),
        };
        error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
        Some((StatusCode::INTERNAL_SERVER_ERROR, error.into()))
    }
}
