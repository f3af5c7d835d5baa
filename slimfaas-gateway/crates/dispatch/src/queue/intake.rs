//! Accepts asynchronous requests and stores them through the replicated log.
//!
//! The shares of the store are applied here first, so that the clients that hold most of a queue
//! are rejected before their requests reach the log. Requests that are being proposed count as
//! stored, since one that the state machine rejects has used the log all the same. Uploads may only
//! use space that queued requests do not need.

mod event;

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::net::client::{ClientId, Tenant};
use slimfaas_model::queue::request::{BodyFile, PayloadHead, QueuedBody};
use slimfaas_model::share::{Share, Tally};
use slimfaas_model::stats::BudgetState;
use slimfaas_platform::clock;
use slimfaas_proxy::budget::body::{BodyBudget, BodyGrant, Buffer};
use slimfaas_proxy::budget::{Budget, Exhausted};
use slimfaas_proxy::queued::{
    Accepted, AcceptedEvent, BodyUpload, EventReceipt, Intake, IntakeFuture, Receipt, ReportStatus,
    Reporter,
};
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::Function;
use slimfaas_store::bodies::{Bodies, StoredBody, Upload, UploadError};
use slimfaas_store::state::queue::admission::{self, Room};
use slimfaas_store::state::queue::call::{IdempotencyKey, ResultRetention};
use slimfaas_store::state::queue::command::{Command, Enqueue, NewCall, QueueQuota, Reply};
use slimfaas_store::state::queue::request::{LogPosition, ReportedOutcome};
use slimfaas_store::{REQUEST_OVERHEAD_BYTES, Store, StoreError};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::options;
use crate::queue::stats::AsyncStats;
use crate::rejection::{store_full, store_rejection};

/// Maximum wait for a majority to store a request. Longer than an election.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum wait for the latest keys to become readable while the queue is full.
const KEY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The share of an upload in the memory for bodies. `bodies` accepts 64 uploads; the memory always
/// has room for fewer, so that a revoked upload leaves room for another one.
const UPLOAD_MEMORY_BYTES: u64 = 1 << 20;
const UPLOADS_IN_MEMORY: u64 = 48;

/// Uploads are accounted for received bytes, in steps of this size.
const UPLOAD_STEP_BYTES: u64 = 256 << 10;

/// Interval at which an upload checks that it leaves room for others, also while it is stalled.
const HEADROOM_INTERVAL: Duration = Duration::from_millis(100);

/// The handle through which the proxy stores requests and events.
#[derive(Clone)]
pub struct QueueIntake(Arc<IntakeShared>);

struct IntakeShared {
    store: Store,
    bodies: Bodies,
    /// Limits that this gateway asks for; see [`IntakeShared::quota`].
    limits: QueueQuota,
    proposing: Mutex<ProposedBytes>,
    /// The tasks of [`IntakeShared::despite_disconnect`].
    storing: Mutex<JoinSet<()>>,
    stats: Arc<AsyncStats>,
    /// Maximum size of one body in bytes.
    body_bytes: u64,
    /// Received bytes of bodies that are not stored yet.
    uploading: Arc<BodyBudget>,
    /// The limit of [`slimfaas_proxy::budget::body::BodyMemory`].
    memory_bytes: u64,
    /// Makes ids unpredictable: keyed at random in each process.
    entropy: RandomState,
    count: AtomicU64,
}

/// Bytes of the encoded requests that are being proposed, with their overhead.
#[derive(Default)]
struct ProposedBytes {
    total: u64,
    by_tenant: Tally<Tenant>,
    by_function: Tally<FunctionId>,
    by_client: Tally<ClientId>,
}

impl ProposedBytes {
    fn add(&mut self, function: &FunctionId, client: ClientId, bytes: u64) {
        let tenant = client.tenant(&function.namespace);
        self.total += bytes;
        self.by_tenant.add(tenant, bytes);
        self.by_function.add(function.clone(), bytes);
        self.by_client.add(client, bytes);
    }

    fn remove(&mut self, function: &FunctionId, client: ClientId, bytes: u64) {
        let tenant = client.tenant(&function.namespace);
        self.total -= bytes;
        self.by_tenant.remove(&tenant, bytes);
        self.by_function.remove(function, bytes);
        self.by_client.remove(&client, bytes);
    }
}

/// Returns the bytes of a `queue` that the proposals of other clients are expected to take.
///
/// Some may be stored already and so count twice, and the state machine may reject others. They
/// therefore count for at most half of the free room, or one client's burst would close the queue.
fn expected_growth(queue: Share, proposed_bytes: u64) -> u64 {
    proposed_bytes.min(queue.free() / 2)
}

/// An encoded request, which counts in [`ProposedBytes`] until it is dropped.
struct ProposedRequest {
    intake: Arc<IntakeShared>,
    function: FunctionId,
    client: ClientId,
    encoded: Bytes,
}

impl AsRef<[u8]> for ProposedRequest {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}

impl Drop for ProposedRequest {
    fn drop(&mut self) {
        let bytes = self.encoded.len() as u64 + REQUEST_OVERHEAD_BYTES;
        let mut proposing = self.intake.proposing.lock();
        proposing.remove(&self.function, self.client, bytes);
    }
}

impl QueueIntake {
    /// Creates the intake. `body_bytes` limits one body, and `memory_bytes` all upload buffers.
    pub fn new(
        store: Store,
        bodies: Bodies,
        limits: QueueQuota,
        body_bytes: u64,
        memory_bytes: u64,
        stats: Arc<AsyncStats>,
    ) -> Self {
        Self(Arc::new(IntakeShared {
            store,
            bodies,
            limits,
            proposing: Mutex::default(),
            storing: Mutex::default(),
            stats,
            body_bytes,
            uploading: Budget::new(limits.total_bytes),
            memory_bytes,
            entropy: RandomState::new(),
            count: AtomicU64::new(0),
        }))
    }

    /// The budget of bodies that are being uploaded.
    pub fn uploading(&self) -> BudgetState {
        self.0.uploading.state()
    }
}

impl IntakeShared {
    fn next_id(&self) -> RequestId {
        let count = self.count.fetch_add(1, Ordering::Relaxed);
        let mut entropy = [0; 10];
        entropy[..8].copy_from_slice(&self.entropy.hash_one(count).to_be_bytes());
        entropy[8..].copy_from_slice(&self.entropy.hash_one((count, 1)).to_be_bytes()[..2]);
        RequestId::new(clock::unix_millis(), entropy)
    }

    /// Returns the limits in force. A peer with a smaller volume lowers them.
    fn quota(&self) -> QueueQuota {
        let agreed = self.store.quota();
        let total_bytes = self.limits.total_bytes.min(agreed.total_bytes);
        let function_bytes = self
            .limits
            .function_bytes
            .min(agreed.function_bytes)
            .min(total_bytes);
        QueueQuota {
            total_bytes,
            function_bytes,
            ..self.limits
        }
    }

    /// Returns the size of the largest body that an empty queue has room for, beside a head of
    /// `head_bytes`.
    fn body_bytes_max(&self, head_bytes: u64) -> u64 {
        self.copied_body_bytes_max(head_bytes, 1)
    }

    /// Returns [`Self::body_bytes_max`] for a body that is stored in the queues of `copies`
    /// functions.
    fn copied_body_bytes_max(&self, head_bytes: u64, copies: u64) -> u64 {
        let overhead = head_bytes + REQUEST_OVERHEAD_BYTES;
        let room = admission::call_bytes_max(&self.quota(), copies).saturating_sub(overhead);
        room.min(self.body_bytes)
    }

    /// Checks that a request can be admitted whose body is not on the disk yet.
    fn check_room(
        &self,
        function: &FunctionId,
        client: ClientId,
        body_bytes: u64,
    ) -> Result<(), Rejection> {
        let written_bytes = 0;
        self.check_room_for_upload(function, client, body_bytes, written_bytes)
    }

    /// Checks that a body can be admitted of which `written_bytes` are already on the disk.
    fn check_room_for_upload(
        &self,
        function: &FunctionId,
        client: ClientId,
        body_bytes: u64,
        written_bytes: u64,
    ) -> Result<(), Rejection> {
        self.store.check_accepting().map_err(store_rejection)?;

        let bytes = body_bytes.saturating_add(REQUEST_OVERHEAD_BYTES);
        self.check_limits(&self.proposing.lock(), function, client, bytes)?;

        let unwritten_bytes = body_bytes.saturating_sub(written_bytes);
        if self.store.has_room(unwritten_bytes) {
            Ok(())
        } else {
            Err(Rejection::StorageFull)
        }
    }

    /// Checks that the store has room for another request of `bytes`. The requests that are still
    /// being proposed count as stored.
    fn check_limits(
        &self,
        proposing: &ProposedBytes,
        function: &FunctionId,
        client: ClientId,
        bytes: u64,
    ) -> Result<(), Rejection> {
        // Proposals wait in memory, so a slow store must push back before they exhaust it.
        let tenant = client.tenant(&function.namespace);
        let by_tenant = proposing.by_tenant.held(&tenant);
        let by_client = proposing.by_client.held(&client);
        let memory = Share::new(self.memory_bytes, proposing.total);
        if memory.of(by_tenant).of(by_client).free() == 0 {
            return Err(store_rejection(StoreError::Busy));
        }

        let mut usage = self
            .store
            .usage(Room::Calls, function, client)
            .after_eviction();
        let quota = self.quota();
        let for_function = proposing.by_function.held(function);
        let own = by_client.min(for_function);
        let queue = Share::new(quota.function_bytes, usage.queue.calls.bytes);
        usage.store.calls.bytes += proposing.total;
        usage.tenant.calls.bytes += by_tenant;
        usage.queue.calls.bytes += own + expected_growth(queue, for_function - own);
        usage.client.calls.bytes += own;

        match usage.limit_reached(&quota, bytes) {
            Some(limit) => Err(store_full(&self.store, function, client, limit)),
            None => Ok(()),
        }
    }

    /// Encodes a request if the queue has room for it. Its size stays reserved until the last clone
    /// of the returned bytes is dropped, since a proposal can outlive its client's connection.
    fn admit(
        self: &Arc<Self>,
        function: &FunctionId,
        client: ClientId,
        head: PayloadHead,
        body: &QueuedBody,
    ) -> Result<Bytes, Rejection> {
        let (inline_bytes, file_bytes) = match body {
            QueuedBody::Inline(bytes) => (bytes.len() as u64, 0),
            QueuedBody::File(file) => (0, file.bytes),
        };
        let encoded = head.with_body(body);

        let head_bytes = encoded.len() as u64 - inline_bytes;
        let limit = self.body_bytes_max(head_bytes);
        if inline_bytes + file_bytes > limit {
            return Err(Rejection::BodyTooLarge { limit });
        }
        // A body file is already on the disk, so only an inline body needs more space.
        if !self.store.has_room(inline_bytes) {
            return Err(Rejection::StorageFull);
        }

        // One lock covers the check and the reservation. A body file counts against the limits, but
        // is not reserved here, since its upload has a budget of its own.
        let reserved_bytes = encoded.len() as u64 + REQUEST_OVERHEAD_BYTES;
        let mut proposing = self.proposing.lock();
        self.check_limits(&proposing, function, client, reserved_bytes + file_bytes)?;
        proposing.add(function, client, reserved_bytes);
        drop(proposing);

        Ok(Bytes::from_owner(ProposedRequest {
            intake: Arc::clone(self),
            function: function.clone(),
            client,
            encoded,
        }))
    }

    /// Limits uploads to the space that queued requests do not need.
    fn update_upload_limit(&self) {
        let stored_bytes = self.store.stored().bytes;
        self.uploading
            .set_limit(self.quota().total_bytes.saturating_sub(stored_bytes));
    }

    /// Runs `storing` to its end even if the client disconnects, so that the files of a request that
    /// turns out not to be stored are removed at once. All of its steps have timeouts.
    async fn despite_disconnect<T: Send + 'static>(
        &self,
        storing: impl Future<Output = Result<T, Rejection>> + Send + 'static,
    ) -> Result<T, Rejection> {
        let (sender, outcome) = oneshot::channel();
        {
            let mut tasks = self.storing.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn(async move {
                // The client may be gone.
                let _ = sender.send(storing.await);
            });
        }
        outcome.await.unwrap_or(Err(Rejection::QueueUnavailable))
    }

    /// Returns the room for body files that large uploads must leave to small ones and to responses.
    fn headroom_bytes(&self) -> u64 {
        self.limits.total_bytes / 8
    }

    /// Aborts an upload of a client that has much under way, if the room for body files is short.
    /// Each gateway has the files of all, so each sees the shortage and acts on its own clients.
    fn keep_headroom(&self) {
        let headroom_bytes = self.headroom_bytes();
        if self.bodies.upload_room() < headroom_bytes {
            self.uploading.revoke_above(headroom_bytes / 2);
        }
    }

    /// Admits and stores a request, unless one with its idempotency key was stored before. `file`
    /// is its body if that was too large to be stored inline.
    async fn propose(
        self: &Arc<Self>,
        id: RequestId,
        request: Accepted,
        file: Option<BodyFile>,
    ) -> Result<Receipt, NotStored> {
        let retention = options::result_retention(&request);
        match self.prepare(id, request, file, retention).await? {
            Admission::New(call) => self.submit(call).await,
            Admission::Replayed(receipt) => Ok(receipt),
        }
    }

    /// Admits a request, and converts it to the call that is proposed. `retention` keeps its
    /// result.
    async fn prepare(
        self: &Arc<Self>,
        id: RequestId,
        request: Accepted,
        file: Option<BodyFile>,
        retention: Option<ResultRetention>,
    ) -> Result<Admission, Rejection> {
        let function = request.function;
        let client = request.client;
        let body = file.map_or(QueuedBody::Inline(request.body), QueuedBody::File);
        let options = options::resolve_call_options(
            &self.store,
            &function,
            request.options,
            retention,
            &body,
        )
        .await;

        let admission = self.admit(&function.id, client, request.head, &body);
        // The encoded request has a copy, so the body's memory is released before the wait.
        drop(body);

        match admission {
            Ok(payload) => {
                let enqueue = Enqueue {
                    id,
                    function: function.id.clone(),
                    request: payload,
                    // The store sets the position when it reads the command from the log.
                    position: LogPosition::default(),
                    body_file: file,
                    client,
                };
                Ok(Admission::New(NewCall { enqueue, options }))
            }
            // A retry of a stored call succeeds even if the queue is full.
            Err(rejection) => {
                let key = options.and_then(|options| options.key);
                let receipt = self.replay_or_reject(key, rejection).await?;
                Ok(Admission::Replayed(receipt))
            }
        }
    }

    /// Answers a request for which the queue has no room. If it repeats a stored one, a 429 would
    /// wrongly tell the caller that its call is not stored.
    async fn replay_or_reject(
        &self,
        key: Option<IdempotencyKey>,
        rejection: Rejection,
    ) -> Result<Receipt, Rejection> {
        let Some(key) = key else {
            return Err(rejection);
        };

        // After a timeout, the lookup misses only the latest keys.
        let _ = tokio::time::timeout(KEY_LOOKUP_TIMEOUT, self.store.make_readable()).await;
        let lookup = self.store.read_async(move |store| store.known_key(&key));

        match lookup.await {
            Ok(Some(reply)) => receipt_if_duplicate(reply)?.ok_or(rejection),
            Ok(None) | Err(_) => Err(rejection),
        }
    }

    /// Proposes an admitted request, and waits until a majority has it.
    async fn submit(&self, call: NewCall) -> Result<Receipt, NotStored> {
        let id = call.enqueue.id;
        let retention = call.options.as_ref().and_then(|options| options.result);
        // The request's size is reserved while a clone of it exists. This one lasts until the
        // reply.
        let _reservation = call.enqueue.request.clone();
        let function = call.enqueue.function.clone();
        let client = call.enqueue.client;
        let command = Command::from(call);

        let started_at = clock::now();
        let reply = self.store.propose(command, STORE_TIMEOUT).await?;
        if let Reply::Refused(limit) = reply {
            return Err(store_full(&self.store, &function, client, limit).into());
        }
        if let Some(receipt) = receipt_if_duplicate(reply)? {
            return Ok(receipt);
        }

        let duration = clock::now().saturating_duration_since(started_at);
        self.stats
            .store_duration
            .record(duration.as_secs_f64(), &[]);
        Ok(Receipt {
            id,
            secret: retention.map(|retention| retention.secret),
            is_replayed: false,
        })
    }

    /// Stores a callback if the request belongs to `function`. That never changes, so the check
    /// still holds on apply.
    async fn call_back(
        &self,
        function: &FunctionId,
        id: RequestId,
        status: ReportStatus,
        reporter: Reporter,
    ) -> Result<(), Rejection> {
        let not_stored = |error: StoreError| {
            tracing::warn!(%error, request = %id, "failed to store a callback");
            store_rejection(error)
        };

        self.store
            .catch_up(STORE_TIMEOUT)
            .await
            .map_err(not_stored)?;
        let reading = self.store.read_async(move |store| store.queued_request(id));
        let found = reading.await.map_err(not_stored)?;
        let Some(found) = found.filter(|found| found.function == *function) else {
            return Ok(());
        };

        let extras = found.queued.extras.as_ref();
        let publishes_outcome = extras.is_some_and(|extras| extras.options.receivers() > 0);
        if reporter == Reporter::Anonymous && publishes_outcome {
            return Err(Rejection::NotFound);
        }

        let report = match (status, reporter) {
            (ReportStatus::Success, Reporter::Identified) => ReportedOutcome::Success,
            (ReportStatus::Success, Reporter::Anonymous) => ReportedOutcome::AnonymousSuccess,
            (ReportStatus::Failure { attempt }, _) => {
                attempt.map_or(ReportedOutcome::Failure, ReportedOutcome::FailureOf)
            }
        };
        let command = Command::CompletionReport { id, report };
        self.store
            .propose(command, STORE_TIMEOUT)
            .await
            .map_err(not_stored)?;
        Ok(())
    }
}

impl Intake for QueueIntake {
    fn body_bytes_max(&self) -> u64 {
        self.0.body_bytes_max(0)
    }

    fn ensure_room(
        &self,
        function: &Function,
        client: ClientId,
        bytes: u64,
    ) -> Result<(), Rejection> {
        self.0.check_room(&function.id, client, bytes)
    }

    fn store(&self, request: Accepted) -> IntakeFuture<'_, Receipt> {
        Box::pin(async move {
            self.0
                .propose(self.0.next_id(), request, None)
                .await
                .map_err(|failure| failure.rejection)
        })
    }

    fn store_event(&self, event: AcceptedEvent) -> IntakeFuture<'_, EventReceipt> {
        Box::pin(self.0.store_event(event))
    }

    /// Starts streaming a large body to a file, after reserving its memory and its first disk
    /// space. The disk space grows with the bytes that arrive, whatever length was declared.
    fn upload(
        &self,
        function: Arc<Function>,
        client: ClientId,
        declared_bytes: Option<u64>,
        mut buffer: Buffer,
    ) -> IntakeFuture<'_, Box<dyn BodyUpload>> {
        Box::pin(async move {
            let intake = &self.0;
            let memory_bytes = upload_memory(intake.memory_bytes);
            buffer.grow_for_upload(memory_bytes).await?;
            intake.update_upload_limit();
            let disk_grant = buffer
                .share_of(&intake.uploading, UPLOAD_STEP_BYTES)
                .map_err(budget_rejection)?;

            let id = intake.next_id();
            let file_upload = intake
                .bodies
                .upload(id, declared_bytes)
                .await
                .map_err(upload_rejection)?;

            let mut headroom_check = JoinSet::new();
            headroom_check.spawn(check_headroom(Arc::clone(intake)));

            let intake = Arc::clone(intake);
            let upload: Box<dyn BodyUpload> = Box::new(Uploading {
                intake,
                id,
                function,
                client,
                written: 0,
                upload: file_upload,
                grant: disk_grant,
                _buffer: buffer,
                _headroom_check: headroom_check,
            });
            Ok(upload)
        })
    }

    fn called_back<'a>(
        &'a self,
        function: &'a FunctionId,
        id: &'a str,
        status: ReportStatus,
        reporter: Reporter,
    ) -> IntakeFuture<'a, ()> {
        Box::pin(async move {
            // An invalid id belongs to no request.
            let Some(id) = RequestId::parse(id) else {
                return Ok(());
            };

            self.0.call_back(function, id, status, reporter).await
        })
    }
}

async fn check_headroom(intake: Arc<IntakeShared>) {
    loop {
        tokio::time::sleep(HEADROOM_INTERVAL).await;
        intake.keep_headroom();
    }
}

/// Returns the share of one upload in a memory for bodies of this size.
pub(super) fn upload_memory(memory_bytes: u64) -> u64 {
    UPLOAD_MEMORY_BYTES.max(memory_bytes / UPLOADS_IN_MEMORY)
}

/// A request that was not rejected before its proposal.
enum Admission {
    /// The queue has room for this call.
    New(NewCall),
    /// The queue is full, but an earlier request with the same idempotency key has stored the call.
    Replayed(Receipt),
}

struct NotStored {
    rejection: Rejection,
    /// True if the log certainly does not have the request.
    is_definitely_absent: bool,
}

impl From<Rejection> for NotStored {
    fn from(rejection: Rejection) -> Self {
        Self {
            rejection,
            is_definitely_absent: true,
        }
    }
}

impl From<StoreError> for NotStored {
    fn from(error: StoreError) -> Self {
        Self {
            is_definitely_absent: error != StoreError::Unknown,
            rejection: store_rejection(error),
        }
    }
}

/// Returns the receipt of an earlier request with the same key, if the reply is about a known key.
fn receipt_if_duplicate(reply: Reply) -> Result<Option<Receipt>, Rejection> {
    match reply {
        Reply::KeyReused => Err(Rejection::KeyReused),
        Reply::Duplicate { id, secret } => Ok(Some(Receipt {
            id: RequestId(id),
            secret,
            is_replayed: true,
        })),
        _ => Ok(None),
    }
}

struct Uploading {
    intake: Arc<IntakeShared>,
    id: RequestId,
    function: Arc<Function>,
    client: ClientId,
    written: u64,
    upload: Upload,
    grant: BodyGrant,
    _buffer: Buffer,
    /// Runs [`check_headroom`] until the upload ends.
    _headroom_check: JoinSet<()>,
}

impl Uploading {
    /// Grows the grant to cover the written bytes, by a whole step if the body may become as large.
    fn grow_grant(&mut self) -> Result<(), Rejection> {
        let granted = self.grant.amount();
        if self.written <= granted {
            return Ok(());
        }

        // Other requests may have been stored meanwhile.
        self.intake.check_room_for_upload(
            &self.function.id,
            self.client,
            self.written,
            self.written,
        )?;
        self.intake.update_upload_limit();
        self.intake.keep_headroom();

        let needed = self.written - granted;
        let remaining = self.intake.body_bytes_max(0).saturating_sub(granted);
        let step = UPLOAD_STEP_BYTES.min(remaining);
        self.grant.grow(needed.max(step)).map_err(budget_rejection)
    }
}

impl BodyUpload for Uploading {
    fn write(&mut self, data: Bytes) -> IntakeFuture<'_, ()> {
        Box::pin(async move {
            self.grant.holding().received(data.len());
            self.written += data.len() as u64;
            self.grow_grant()?;

            let arrival = self.grant.holding();
            let written = arrival.paused_during(self.upload.write(data)).await;
            written.map_err(upload_rejection)
        })
    }

    /// Completes the body file, and stores the request that refers to it.
    fn finish(self: Box<Self>, request: Accepted) -> IntakeFuture<'static, Receipt> {
        let owner = Arc::clone(&self.intake);
        let storing = async move {
            // `_buffer` keeps the memory of the upload reserved until the request is stored.
            let Self {
                intake,
                id,
                upload,
                grant,
                _buffer,
                ..
            } = *self;

            // The body is complete, so its grant can no longer be revoked for another client.
            grant.holding().hand_on();
            let body: StoredBody = upload.finish().await.map_err(upload_rejection)?;

            let outcome = intake.propose(id, request, Some(body.file)).await;
            match &outcome {
                Ok(receipt) if receipt.id == id => body.keep(),
                // An earlier request with the same key has its own body.
                Ok(_) => body.discard(),
                Err(failure) if failure.is_definitely_absent => body.discard(),
                // The log may have the request, so the body must not be deleted yet.
                Err(_) => {}
            }

            outcome.map_err(|failure| failure.rejection)
        };
        Box::pin(async move { owner.despite_disconnect(storing).await })
    }
}

fn budget_rejection(_error: Exhausted) -> Rejection {
    Rejection::QueueFull {
        limit: "bytes being uploaded",
    }
}

fn upload_rejection(error: UploadError) -> Rejection {
    match error {
        UploadError::Busy => Rejection::QueueFull { limit: "uploads" },
        UploadError::OverQuota => Rejection::QueueFull {
            limit: "bytes of body files",
        },
        UploadError::Full => Rejection::StorageFull,
        UploadError::NoMajority | UploadError::Failed => Rejection::QueueUnavailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proposals_of_others_leave_room_in_a_queue() {
        assert_eq!(expected_growth(Share::new(900, 0), 200), 200);
        assert_eq!(expected_growth(Share::new(900, 800), 200), 50);
    }
}
