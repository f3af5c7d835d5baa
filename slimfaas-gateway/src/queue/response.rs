//! Keeps the response of an attempt for the call's result or callback: in memory if it is small,
//! and otherwise in body files on a majority. A body that cannot be kept never fails the attempt.

use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_proxy::budget::body::{BodyMemory, Buffer, Purpose};
use slimfaas_proxy::deliver::ResponsePart;
use slimfaas_store::Store;
use slimfaas_store::bodies::{Bodies, StoredBody, Upload};
use slimfaas_store::state::queue::call::{
    CallResponse, DropReason, INLINE_RESPONSE_BYTES_MAX, ResponseContent, Retention,
};
use tokio::sync::mpsc;

use super::intake::upload_memory;
use super::options::new_id;

/// Maximum size of a kept response body.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;

/// Records the responses of all functions.
#[derive(Clone)]
pub(super) struct Recorder {
    pub(super) store: Store,
    pub(super) bodies: Bodies,
    pub(super) memory: Arc<BodyMemory>,
}

/// A response as far as it has arrived.
pub(super) struct Recording {
    headers: Vec<(String, Bytes)>,
    body: Result<RecordedBody, DropReason>,
}

enum RecordedBody {
    Inline(Vec<u8>),
    /// One upload for each receiver, and their memory.
    Uploads(Vec<(RequestId, Upload)>, Buffer),
}

impl Recorder {
    /// Receives a response until its sender is dropped, or until the body cannot be kept.
    pub(super) async fn record(
        &self,
        function: &FunctionId,
        receivers: usize,
        mut parts: mpsc::Receiver<ResponsePart>,
    ) -> Recording {
        let (mut headers, mut start) = (Vec::new(), Vec::new());
        while let Some(part) = parts.recv().await {
            match part {
                ResponsePart::Head(kept) => headers = kept,
                ResponsePart::Data(data) => start.extend_from_slice(&data),
            }
            if start.len() > INLINE_RESPONSE_BYTES_MAX {
                return Recording {
                    headers,
                    body: self.upload(function, receivers, start.into(), parts).await,
                };
            }
        }
        Recording {
            headers,
            body: Ok(RecordedBody::Inline(start)),
        }
    }

    async fn upload(
        &self,
        function: &FunctionId,
        receivers: usize,
        start: Bytes,
        mut parts: mpsc::Receiver<ResponsePart>,
    ) -> Result<RecordedBody, DropReason> {
        let queue = self.store.queue(function).unwrap_or_default();
        let room = queue.retained_room(Retention::Bulk, &self.store.quota(), self.store.totals().1);
        let buffer = self
            .memory
            .buffer(
                Ipv4Addr::UNSPECIFIED.into(),
                Purpose::Call(function.clone()),
            )
            .await;
        let mut buffer = buffer.map_err(not_stored)?;
        buffer
            .reserve(receivers as u64 * upload_memory(self.memory.limit()))
            .await
            .map_err(not_stored)?;
        let writing = async {
            let mut uploads = Vec::new();
            for id in std::iter::repeat_with(new_id).take(receivers) {
                uploads.push((id, self.bodies.upload(id, None).await.map_err(not_stored)?));
            }
            let (mut next, mut bytes) = (Some(ResponsePart::Data(start)), 0);
            while let Some(ResponsePart::Data(data)) = next {
                buffer.arrival().received(data.len());
                bytes += data.len() as u64;
                if bytes > room.min(RESPONSE_BYTES_MAX) {
                    return Err(if bytes > RESPONSE_BYTES_MAX {
                        DropReason::TooLarge
                    } else {
                        DropReason::Quota
                    });
                }
                for (_, upload) in &mut uploads {
                    upload.write(data.clone()).await.map_err(not_stored)?;
                }
                next = parts.recv().await;
            }
            Ok(uploads)
        };
        let uploads = buffer
            .arrival()
            .unless_revoked(writing)
            .await
            .map_err(not_stored)??;
        buffer.arrival().hand_on();
        Ok(RecordedBody::Uploads(uploads, buffer))
    }
}

impl Recording {
    /// Completes the recording of a whole response. Returns it with its files, which are on a
    /// majority.
    pub(super) async fn finish(self, status: u16) -> (CallResponse, Vec<StoredBody>) {
        let mut stored = Vec::new();
        let body = match self.body {
            Ok(RecordedBody::Inline(bytes)) => ResponseContent::Inline(bytes.into()),
            Ok(RecordedBody::Uploads(uploads, _buffer)) => {
                let (ids, uploads): (Vec<_>, Vec<_>) = uploads.into_iter().unzip();
                stored.extend(
                    futures::future::join_all(uploads.into_iter().map(Upload::finish))
                        .await
                        .into_iter()
                        .flatten(),
                );
                if let Some(first) = stored.first().filter(|_| stored.len() == ids.len()) {
                    ResponseContent::Files {
                        ids,
                        file: first.file,
                    }
                } else {
                    stored.drain(..).for_each(StoredBody::discard);
                    ResponseContent::Dropped(DropReason::NotStored)
                }
            }
            Err(reason) => ResponseContent::Dropped(reason),
        };
        (
            CallResponse {
                status,
                headers: self.headers,
                body,
            },
            stored,
        )
    }
}

fn not_stored(error: impl std::fmt::Display) -> DropReason {
    tracing::debug!(%error, "failed to store a response body; the call continues without it");
    DropReason::NotStored
}
