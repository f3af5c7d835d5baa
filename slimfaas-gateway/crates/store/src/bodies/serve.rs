//! Serves peers' calls about bodies.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::codec::Codec;
use slimfaas_model::id::RequestId;
use slimfaas_model::queue::request::BodyFile;
use slimfaas_peer::{PeerService, ServiceError, ServiceFuture};
use slimfaas_platform::clock::{self, Tick};

use super::dir::{FileCheck, PartialBody, Transfer, is_full, is_over_quota};
use super::wire::{PART_BYTES, ReadCall, ReadReply, WriteCall, WriteReply};
use super::{BodiesShared, fetch, maintenance};

/// Maximum number of bodies that peers send concurrently. Each peer sends at most `UPLOADS_MAX`.
const INCOMING_MAX: usize = 512;

/// An incoming body without any call for this long is dropped. Peers call more often even if their
/// client sends nothing.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Idle time after which an incoming body is fetched instead of awaited.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// A body that a peer is sending.
pub(super) struct IncomingBody {
    /// The incomplete file, locked during writes; `None` before the first part and after a failure.
    part: Mutex<Option<PartialBody>>,
    /// The [`Tick`] of the last call about this body.
    touched: AtomicU64,
}

pub(super) struct BodyWrites(pub(super) Arc<BodiesShared>);

pub(super) struct BodyReads(pub(super) Arc<BodiesShared>);

/// The write continues if the caller times out; a repeated call returns the same result.
impl PeerService for BodyWrites {
    /// Executes a peer's call to write, finish or discard this node's copy of a body.
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let call = WriteCall::from_row(request)?;

            let result = match call {
                WriteCall::Part {
                    id,
                    offset,
                    declared_bytes,
                    data,
                } => self.0.write_part(id, offset, declared_bytes, data).await,
                WriteCall::Finish { id, file } => self.0.finish(id, file).await,
                WriteCall::Discard { id } => self.0.discard(id).await,
            };

            // A lack of space is a regular reply, so that the sender can tell its client why.
            match result {
                Ok(reply) => Ok(reply.to_message()),
                Err(error) if is_full(&error) => Ok(WriteReply::Full.to_message()),
                Err(error) if is_over_quota(&error) => Ok(WriteReply::OverQuota.to_message()),
                Err(error) => {
                    tracing::warn!(%error, "failed to write the body of a queued request");
                    Err(ServiceError(error.to_string()))
                }
            }
        })
    }
}

impl PeerService for BodyReads {
    fn serve(&self, _from: Arc<str>, request: Bytes) -> ServiceFuture<'_> {
        Box::pin(async move {
            let read = ReadCall::from_row(request)?;
            let found = match read {
                ReadCall::Part { id, offset, max } => self.0.read_part(id, offset, max).await,
                ReadCall::Missing => maintenance::missing(&self.0).await.map(ReadReply::Missing),
                ReadCall::Suspect { id, file } => self.0.verify(id, file).await,
            };
            found
                .map(|found| found.to_message())
                .map_err(|error| ServiceError(error.to_string()))
        })
    }
}

impl IncomingBody {
    /// Appends a part if it continues the file, and answers [`WriteReply::Unknown`] if earlier
    /// parts are missing. `declared_bytes` is the length of the whole body, as far as it is known.
    fn write_part(
        &self,
        shared: &BodiesShared,
        id: RequestId,
        offset: u64,
        declared_bytes: u64,
        data: &[u8],
    ) -> io::Result<WriteReply> {
        let remaining_bytes = declared_bytes.saturating_sub(offset);
        shared.check_room(remaining_bytes)?;

        // Only the first part creates the file.
        let mut slot = self.part.lock();
        if slot.is_none() && offset == 0 {
            *slot = Some(PartialBody::create(&shared.dir, id, Transfer::Pushed)?);
        }
        let Some(body) = &mut *slot else {
            return Ok(WriteReply::Unknown);
        };

        let end = offset.saturating_add(data.len() as u64);
        if end <= body.written() {
            // A repeated call, whose first answer was lost.
            return Ok(shared.success_reply());
        }
        if offset != body.written() {
            // The part would leave a gap, or overlaps the end of the file.
            return Ok(WriteReply::Unknown);
        }

        if let Err(error) = body.append(data) {
            // Some of the data may have been written, so the file cannot be continued.
            *slot = None;
            return Err(error);
        }
        Ok(shared.success_reply())
    }

    fn finish(&self, shared: &BodiesShared, file: BodyFile) -> io::Result<WriteReply> {
        // Locked until the file has its name, so that a discard waits for it.
        let mut partial = self.part.lock();
        let Some(part) = partial.take_if(|part| part.length_and_digest() == file) else {
            return Ok(WriteReply::Unknown);
        };
        part.finish()?;
        Ok(shared.success_reply())
    }

    /// Drops the incomplete file. Blocks until a write in progress has ended.
    pub(super) fn abort(&self) {
        *self.part.lock() = None;
    }

    fn touch(&self) {
        self.touched
            .store(Tick::of(clock::now()).0, Ordering::Relaxed);
    }

    fn silence(&self) -> Duration {
        Tick(self.touched.load(Ordering::Relaxed)).until(Tick::of(clock::now()))
    }
}

impl BodiesShared {
    fn success_reply(&self) -> WriteReply {
        WriteReply::Done { node: self.node() }
    }

    async fn write_part(
        self: &Arc<Self>,
        id: RequestId,
        offset: u64,
        declared_bytes: u64,
        data: Bytes,
    ) -> io::Result<WriteReply> {
        let Some(incoming) = self.incoming(id, offset) else {
            return Ok(WriteReply::Unknown);
        };

        let shared = Arc::clone(self);
        let written = self
            .on_disk(move |_| incoming.write_part(&shared, id, offset, declared_bytes, &data))
            .await;
        if written.is_err() {
            // The peer sends no more, so a delivery must not wait for the rest.
            self.incoming.lock().remove(&id);
        }
        written
    }

    /// The incoming body with this id. A first part begins one.
    fn incoming(&self, id: RequestId, offset: u64) -> Option<Arc<IncomingBody>> {
        let mut all = self.incoming.lock();
        if let Some(incoming) = all.get(&id) {
            incoming.touch();
            return Some(Arc::clone(incoming));
        }
        if offset != 0 || all.len() >= INCOMING_MAX || self.was_released(id) {
            return None;
        }

        let incoming = Arc::new(IncomingBody {
            part: Mutex::default(),
            touched: AtomicU64::new(0),
        });
        incoming.touch();
        all.insert(id, Arc::clone(&incoming));
        Some(incoming)
    }

    async fn finish(self: &Arc<Self>, id: RequestId, file: BodyFile) -> io::Result<WriteReply> {
        let incoming = self.incoming.lock().get(&id).cloned();
        let shared = Arc::clone(self);
        let finished = self.on_disk(move |_| {
            let written = match &incoming {
                Some(incoming) => incoming.finish(&shared, file),
                None => Ok(WriteReply::Unknown),
            };
            let written = match written {
                // A repeated call, whose first answer was lost; or this node has fetched the body.
                Ok(WriteReply::Unknown) if shared.dir.has(id, file)? => Ok(shared.success_reply()),
                written => written,
            };
            shared.incoming.lock().remove(&id);
            written
        });

        let finished = finished.await;
        self.transfer_finished.notify_waiters();
        finished
    }

    async fn discard(self: &Arc<Self>, id: RequestId) -> io::Result<WriteReply> {
        // If the state cannot be read, the body is kept.
        if self.named(id).await == Ok(None) {
            self.release(id).await;
        }
        Ok(self.success_reply())
    }

    async fn read_part(
        self: &Arc<Self>,
        id: RequestId,
        offset: u64,
        max: u32,
    ) -> io::Result<ReadReply> {
        let max = usize::try_from(max).unwrap_or(PART_BYTES).min(PART_BYTES);
        let read = self.on_disk(move |dir| dir.read(id, offset, max)).await?;
        Ok(read.map_or(ReadReply::Absent, |bytes| ReadReply::Part(bytes.into())))
    }

    /// Verifies a file after a peer reported it as corrupt.
    async fn verify(self: &Arc<Self>, id: RequestId, file: BodyFile) -> io::Result<ReadReply> {
        // Files that no request names are ignored.
        if self.named(id).await != Ok(Some(file)) {
            return Ok(ReadReply::Absent);
        }

        if let FileCheck::Corrupt = self.on_disk(move |dir| dir.verify(id, file)).await? {
            fetch::set_aside(self, id).await?;
            self.repair_requested.notify_one();
        }
        Ok(ReadReply::Absent)
    }

    /// Returns whether a peer is sending the body.
    pub(super) fn is_incoming(&self, id: RequestId) -> bool {
        self.incoming
            .lock()
            .get(&id)
            .is_some_and(|incoming| incoming.silence() < STALLED_AFTER)
    }

    /// Removes incoming bodies whose peers are silent.
    pub(super) fn drop_stalled_transfers(&self) {
        self.incoming
            .lock()
            .retain(|_, incoming| incoming.silence() < SILENCE_MAX);
    }
}

#[cfg(test)]
impl BodiesShared {
    /// Begins as many bodies as peers may send, and returns whether one more is rejected.
    pub(super) fn has_limit_of_incoming(&self) -> bool {
        let id = |number: usize| RequestId((number as u128).to_be_bytes());
        let taken = (0..INCOMING_MAX).all(|number| self.incoming(id(number), 0).is_some());
        taken && self.incoming(id(INCOMING_MAX), 0).is_none() && self.incoming(id(0), 5).is_some()
    }
}
