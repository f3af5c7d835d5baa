//! Stores an event as one call for each subscribed function, all in one command.
//!
//! The calls share a small body in the log. A large body is uploaded once for each call, since a
//! body file belongs to one request.

use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::id::RequestId;
use slimfaas_proxy::budget::body::Buffer;
use slimfaas_proxy::queued::{
    Accepted, AcceptedEvent, Content, EventReceipt, LOGGED_BODY_BYTES_MAX,
};
use slimfaas_proxy::rejection::Rejection;
use slimfaas_store::bodies::{StoredBody, UploadError};
use slimfaas_store::state::queue::command::{Command, NewCall, Reply};

use super::{
    Admission, IntakeShared, NotStored, STORE_TIMEOUT, UPLOAD_STEP_BYTES, budget_rejection,
    receipt_if_duplicate, upload_memory, upload_rejection,
};
use crate::rejection::{store_full, store_rejection};

/// Maximum memory of the copies of a body while its event is proposed.
const COPIES_BYTES_MAX: u64 = 2 << 20;

/// Maximum time from the first upload of an event to its proposal. The sweep removes a body file
/// that precedes its request by much more than 90 seconds.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The body files of an event that is not proposed yet. They are discarded if this is dropped, as
/// when the publisher disconnects.
#[derive(Default)]
struct UnproposedFiles(Vec<StoredBody>);

impl Drop for UnproposedFiles {
    fn drop(&mut self) {
        for file in self.0.drain(..) {
            file.discard();
        }
    }
}

/// The complete body of an event.
enum EventBody {
    Memory(Bytes),
    File {
        file: Arc<std::fs::File>,
        bytes: u64,
    },
}

impl From<Content> for EventBody {
    fn from(content: Content) -> Self {
        match content {
            Content::Whole(bytes) => Self::Memory(bytes),
            Content::File { file, bytes } => Self::File {
                file: Arc::new(file),
                bytes,
            },
        }
    }
}

impl EventBody {
    fn bytes(&self) -> u64 {
        match self {
            Self::Memory(body) => body.len() as u64,
            Self::File { bytes, .. } => *bytes,
        }
    }

    /// Reads up to [`UPLOAD_STEP_BYTES`] from `offset`, which is within the body.
    async fn read_at(&self, offset: u64) -> Result<Bytes, Rejection> {
        let length = (self.bytes() - offset).min(UPLOAD_STEP_BYTES) as usize;
        let file = match self {
            Self::Memory(body) => return Ok(body.slice(offset as usize..).slice(..length)),
            Self::File { file, .. } => Arc::clone(file),
        };

        let reading = tokio::task::spawn_blocking(move || {
            let mut data = vec![0; length];
            file.read_exact_at(&mut data, offset).map(|()| data)
        });
        match tokio::time::timeout(STORE_TIMEOUT, reading).await {
            Ok(Ok(Ok(data))) => Ok(data.into()),
            Ok(Ok(Err(error))) => {
                tracing::error!(%error, "failed to read an event body: check the disk");
                Err(Rejection::QueueUnavailable)
            }
            // The disk hangs, or the process is shutting down.
            Ok(Err(_)) | Err(_) => Err(Rejection::QueueUnavailable),
        }
    }
}

impl IntakeShared {
    pub(super) async fn store_event(
        self: &Arc<Self>,
        event: AcceptedEvent,
    ) -> Result<EventReceipt, Rejection> {
        let AcceptedEvent {
            mut requests,
            body,
            mut buffer,
        } = event;
        // The body is complete, so its memory is not revoked for other clients.
        buffer.arrival().hand_on();
        let body = EventBody::from(body);

        self.store.check_accepting().map_err(store_rejection)?;
        let limit = self.copied_body_bytes_max(0, requests.len() as u64);
        if body.bytes() > limit {
            return Err(Rejection::BodyTooLarge { limit });
        }

        let ids: Vec<_> = requests.iter().map(|_| self.next_id()).collect();
        let mut unproposed = UnproposedFiles::default();
        let preparing = async {
            if fits_log(body.bytes(), &requests) {
                buffer.grow_to(body.bytes()).await?;
                let inline = body.read_at(0).await?;
                for request in &mut requests {
                    request.body = inline.clone();
                }
            } else {
                for request in &requests {
                    self.check_room(&request.function.id, request.client, body.bytes())?;
                }
                self.upload_copies(&body, &ids, &mut buffer, &mut unproposed.0)
                    .await?;
            }
            self.admit_event(&ids, requests, &unproposed.0).await
        };
        let Ok(admitted) = tokio::time::timeout(PREPARE_TIMEOUT, preparing).await else {
            return Err(Rejection::QueueUnavailable);
        };
        let calls = admitted?;

        // From now on, the log may name the files.
        let files = std::mem::take(&mut unproposed.0);
        let intake = Arc::clone(self);
        self.despite_disconnect(async move {
            let stored = intake.propose_event(&ids, calls).await;
            for file in files {
                match &stored {
                    Ok(EventReceipt::New(_)) => file.keep(),
                    Ok(EventReceipt::Replayed) => file.discard(),
                    Err(failure) if failure.is_definitely_absent => file.discard(),
                    // The sweep deletes the files that the log does not name.
                    Ok(EventReceipt::PartlyReplayed) | Err(_) => {}
                }
            }
            stored.map_err(|failure| failure.rejection)
        })
        .await
    }

    /// Writes the body to a file for each of `ids`, one after another, and appends these to `files`.
    async fn upload_copies(
        &self,
        body: &EventBody,
        ids: &[RequestId],
        buffer: &mut Buffer,
        files: &mut Vec<StoredBody>,
    ) -> Result<(), Rejection> {
        let memory_bytes = upload_memory(self.memory_bytes);
        buffer.grow_for_upload(memory_bytes).await?;
        self.update_upload_limit();
        let total_bytes = body.bytes().saturating_mul(ids.len() as u64);
        let room_after = self.bodies.upload_room().saturating_sub(total_bytes);
        if total_bytes > self.headroom_bytes() / 2 && room_after < self.headroom_bytes() {
            return Err(upload_rejection(UploadError::OverQuota));
        }
        let _disk_grant = buffer
            .share_of(&self.uploading, total_bytes)
            .map_err(budget_rejection)?;

        for id in ids {
            let starting = self.bodies.upload(*id, Some(body.bytes()));
            let mut upload = starting.await.map_err(upload_rejection)?;

            let mut offset = 0;
            while offset < body.bytes() {
                let data = body.read_at(offset).await?;
                offset += data.len() as u64;
                upload.write(data).await.map_err(upload_rejection)?;
            }
            files.push(upload.finish().await.map_err(upload_rejection)?);
        }
        Ok(())
    }

    /// Admits the requests, and returns the calls to propose. `files` is empty if they have their
    /// bodies inline.
    async fn admit_event(
        self: &Arc<Self>,
        ids: &[RequestId],
        requests: Vec<Accepted>,
        files: &[StoredBody],
    ) -> Result<Vec<NewCall>, Rejection> {
        let mut admitted = Vec::new();
        for (index, (request, id)) in requests.into_iter().zip(ids).enumerate() {
            let is_internal = request.head.is_internal();
            let file = files.get(index).map(|stored| stored.file);
            // A publisher gets no status URL, so no result is kept.
            let retention = None;
            if let Admission::New(call) = self.prepare(*id, request, file, retention).await? {
                admitted.push((is_internal, call));
            }
        }

        // The log has equal requests only once if they are adjacent.
        admitted.sort_by_key(|(is_internal, _)| *is_internal);
        Ok(admitted.into_iter().map(|(_, call)| call).collect())
    }

    /// Proposes the calls of an event, and waits until a majority has them.
    async fn propose_event(
        &self,
        ids: &[RequestId],
        calls: Vec<NewCall>,
    ) -> Result<EventReceipt, NotStored> {
        if calls.is_empty() {
            return Ok(EventReceipt::Replayed);
        }

        // The requests' sizes are reserved while a clone exists. `calls` lasts until the reply.
        let command = Command::Publish(calls.clone());

        match self.store.propose(command, STORE_TIMEOUT).await? {
            Reply::Changed { count: 0, .. } => Ok(EventReceipt::Replayed),
            Reply::Changed { count, .. } if count as usize == ids.len() => {
                Ok(EventReceipt::New(ids.to_vec()))
            }
            Reply::Changed { .. } => Ok(EventReceipt::PartlyReplayed),
            Reply::EventRefused { call, limit } => {
                let refused = &calls[call as usize].enqueue;
                Err(store_full(&self.store, &refused.function, refused.client, limit).into())
            }
            refusal => {
                let rejection = receipt_if_duplicate(refusal).err();
                Err(rejection.unwrap_or(Rejection::QueueUnavailable).into())
            }
        }
    }
}

/// Returns whether a body of `bytes` is stored in the log. The entry has it twice if the publisher
/// is internal to only some of the functions.
fn fits_log(bytes: u64, requests: &[Accepted]) -> bool {
    let internal = requests.iter().filter(|request| request.head.is_internal());
    let is_mixed = (1..requests.len()).contains(&internal.count());
    let logged_copies = if is_mixed { 2 } else { 1 };

    bytes.saturating_mul(logged_copies) <= LOGGED_BODY_BYTES_MAX as u64
        && bytes.saturating_mul(requests.len() as u64) <= COPIES_BYTES_MAX
}
