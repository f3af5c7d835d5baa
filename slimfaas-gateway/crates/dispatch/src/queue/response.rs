//! Keeps the response of an attempt for the call's result or callback: in memory if it is small,
//! and otherwise in body files on a majority. A body that cannot be kept never fails the attempt.

use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::{ClientId, Payer};
use slimfaas_proxy::budget::body::{BodyMemory, Buffer, Purpose};
use slimfaas_proxy::queued::ResponsePart;
use slimfaas_store::Store;
use slimfaas_store::bodies::{Bodies, StoredBody, Upload};
use slimfaas_store::state::queue::admission;
use slimfaas_store::state::queue::call::{
    CallResponse, DropReason, INLINE_RESPONSE_BYTES_MAX, ResponseContent,
};
use slimfaas_store::state::queue::command::Assignment;
use tokio::sync::mpsc;

use super::intake::upload_memory;
use crate::random::new_id;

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
    /// Receives a response until its sender is dropped. The body stays in memory until it exceeds
    /// the inline limit, and is then streamed to files: one for the call's result and one for its
    /// callback, if it has them.
    pub(super) async fn record(
        &self,
        assignment: &Assignment,
        mut parts: mpsc::Receiver<ResponsePart>,
    ) -> Recording {
        let mut headers = Vec::new();
        let mut buffered_body = Vec::new();

        while let Some(part) = parts.recv().await {
            match part {
                ResponsePart::Head(response_headers) => headers = response_headers,
                ResponsePart::Data(data) => buffered_body.extend_from_slice(&data),
            }

            if buffered_body.len() > INLINE_RESPONSE_BYTES_MAX {
                let body = self.upload(assignment, buffered_body.into(), parts).await;
                return Recording { headers, body };
            }
        }

        Recording {
            headers,
            body: Ok(RecordedBody::Inline(buffered_body)),
        }
    }

    /// Writes a large body to a file for each receiver. `first_chunk` is the part that has already
    /// arrived, and `parts` yields the rest.
    async fn upload(
        &self,
        assignment: &Assignment,
        first_chunk: Bytes,
        parts: mpsc::Receiver<ResponsePart>,
    ) -> Result<RecordedBody, DropReason> {
        let bytes_max = admission::response_bytes_max(&self.store.quota());

        let buffer = self.reserve_memory(assignment).await?;
        let write_files = async {
            let mut uploads = self.start_uploads(assignment.receivers).await?;
            copy_body(first_chunk, parts, &mut uploads, &buffer, bytes_max).await?;
            Ok(uploads)
        };
        // Under memory pressure the buffer may be revoked, which aborts the writing.
        let write_result = buffer
            .arrival()
            .unless_revoked(write_files)
            .await
            .map_err(not_stored)?;
        let uploads = write_result?;

        // The body is complete, so the buffer can no longer be revoked.
        buffer.arrival().hand_on();
        Ok(RecordedBody::Uploads(uploads, buffer))
    }

    async fn reserve_memory(&self, assignment: &Assignment) -> Result<Buffer, DropReason> {
        // The function decides how long its response takes, so its namespace is charged.
        let address = match assignment.client {
            ClientId::Address(address) => address,
            ClientId::Gateway | ClientId::Tenant(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        let purpose = Purpose::Call(assignment.function.clone());
        let mut buffer = self
            .memory
            .buffer(Payer::new(None, address), purpose)
            .await
            .map_err(not_stored)?;

        let bytes = assignment.receivers as u64 * upload_memory(self.memory.limit());
        buffer.grow_to(bytes).await.map_err(not_stored)?;
        Ok(buffer)
    }

    async fn start_uploads(&self, count: usize) -> Result<Vec<(RequestId, Upload)>, DropReason> {
        let mut uploads = Vec::new();
        for _ in 0..count {
            let id = new_id();
            let upload = self.bodies.upload(id, None).await.map_err(not_stored)?;
            uploads.push((id, upload));
        }
        Ok(uploads)
    }
}

/// Writes `first_chunk` and the following `parts` to all uploads. Fails if the body exceeds
/// `bytes_max`.
async fn copy_body(
    first_chunk: Bytes,
    mut parts: mpsc::Receiver<ResponsePart>,
    uploads: &mut [(RequestId, Upload)],
    buffer: &Buffer,
    bytes_max: u64,
) -> Result<(), DropReason> {
    let mut next_part = Some(ResponsePart::Data(first_chunk));
    let mut total_bytes = 0;

    // The head precedes all data, so the loop ends only when the channel is closed.
    while let Some(ResponsePart::Data(data)) = next_part {
        buffer.arrival().received(data.len());
        total_bytes += data.len() as u64;
        if total_bytes > bytes_max {
            return Err(DropReason::TooLarge);
        }

        for (_, upload) in uploads.iter_mut() {
            upload.write(data.clone()).await.map_err(not_stored)?;
        }
        next_part = parts.recv().await;
    }

    Ok(())
}

impl Recording {
    /// Completes the recording of a whole response. Returns it with its files, which are on a
    /// majority.
    pub(super) async fn finish(self, status: u16) -> (CallResponse, Vec<StoredBody>) {
        let (body, files) = match self.body {
            Ok(RecordedBody::Inline(bytes)) => (ResponseContent::Inline(bytes.into()), Vec::new()),
            Ok(RecordedBody::Uploads(uploads, _buffer)) => finish_uploads(uploads).await,
            Err(reason) => (ResponseContent::Dropped(reason), Vec::new()),
        };

        let response = CallResponse {
            status,
            headers: self.headers,
            body,
        };
        (response, files)
    }
}

/// Finishes the uploads of one body. If one fails, all are discarded.
async fn finish_uploads(uploads: Vec<(RequestId, Upload)>) -> (ResponseContent, Vec<StoredBody>) {
    let (ids, uploads): (Vec<_>, Vec<_>) = uploads.into_iter().unzip();
    let results = futures::future::join_all(uploads.into_iter().map(Upload::finish)).await;
    let stored: Vec<StoredBody> = results.into_iter().flatten().collect();

    if stored.len() == ids.len()
        && let Some(first) = stored.first()
    {
        let file = first.file;
        return (ResponseContent::Files { ids, file }, stored);
    }

    for body in stored {
        body.discard();
    }
    (ResponseContent::Dropped(DropReason::NotStored), Vec::new())
}

fn not_stored(error: impl std::fmt::Display) -> DropReason {
    tracing::debug!(%error, "failed to store a response body; the call continues without it");
    DropReason::NotStored
}
