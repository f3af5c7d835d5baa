//! Accepts asynchronous requests and stores them through the replicated log.
//!
//! Admission is stricter than the limits in the log, which all nodes apply alike: a function may store no more than it
//! leaves free, and uploads may only use space that queued requests do not need.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use slimfaas_model::function::FunctionId;
use slimfaas_model::id::RequestId;
use slimfaas_model::request::{BodyFile, QueuedBody};
use slimfaas_model::spec::CallPolicy;
use slimfaas_model::stats::{AsyncStats, BudgetState};
use slimfaas_proxy::budget::body::{BodyBudget, BodyGrant, Buffer};
use slimfaas_proxy::budget::{Budget, Exhausted};
use slimfaas_proxy::enqueue::{Accepted, BodyUpload, Intake, IntakeFuture, LOGGED_BODY_BYTES_MAX};
use slimfaas_proxy::rejection::Rejection;
use slimfaas_runtime::clock;
use slimfaas_store::bodies::{Bodies, StoredBody, Upload, UploadError};
use slimfaas_store::state::queue::command::{Command, Enqueue, Limit, QueueQuota, Reply};
use slimfaas_store::state::queue::request::{LogPosition, Policy, RETRIES_MAX};
use slimfaas_store::{Store, StoreError};

/// Maximum wait for a majority to store a request. Longer than an election.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);

/// The share of an upload in the memory for bodies. `bodies` accepts 64 uploads; the memory always has room for fewer,
/// so that a revoked upload leaves room for another one.
const UPLOAD_MEMORY_BYTES: u64 = 1 << 20;
const UPLOADS_IN_MEMORY: u64 = 48;

/// Uploads are accounted for received bytes, in steps of this size.
const UPLOAD_STEP_BYTES: u64 = 256 << 10;

#[derive(Clone)]
pub(crate) struct QueueIntake(Arc<IntakeShared>);

struct IntakeShared {
    store: Store,
    bodies: Bodies,
    limits: QueueQuota,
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

impl QueueIntake {
    /// Creates the intake. `body_bytes` limits one body, and `memory_bytes` all upload buffers.
    pub(crate) fn new(
        store: Store,
        bodies: Bodies,
        limits: QueueQuota,
        body_bytes: u64,
        memory_bytes: u64,
        stats: Arc<AsyncStats>,
    ) -> Self {
        let body_bytes = body_bytes.min(limits.function_bytes).min(limits.total_bytes);
        let uploading = Budget::new(limits.total_bytes);
        let (entropy, count) = (RandomState::new(), AtomicU64::new(0));
        Self(Arc::new(IntakeShared {
            store,
            bodies,
            limits,
            stats,
            body_bytes,
            uploading,
            memory_bytes,
            entropy,
            count,
        }))
    }

    /// The budget of bodies that are being uploaded.
    pub(crate) fn uploading(&self) -> BudgetState {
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

    /// Checks that a body of `bytes` can be admitted, of which `written` are already on the disk.
    fn has_room(&self, function: &FunctionId, bytes: u64, written: u64) -> Result<(), Rejection> {
        if self.store.check_accepting().is_err() {
            return Err(Rejection::GatewayUnreached);
        }
        if !self.bodies.has_room(bytes.saturating_sub(written)) {
            return Err(Rejection::StorageFull);
        }
        let queue = self.store.queue(function).map_or_else(FunctionUsage::default, |queue| FunctionUsage {
            pending: queue.pending(),
            requests: queue.pending() + queue.dead,
            bytes: queue.bytes + queue.dead_bytes,
        });
        let full = limit_reached(&self.limits, self.store.totals(), queue, bytes);
        full.map_or(Ok(()), |limit| Err(Rejection::QueueFull { limit: limit.as_str() }))
    }

    /// Limits uploads to the space that queued requests do not need.
    fn limit_uploads(&self) {
        let (_, stored) = self.store.totals();
        self.uploading.set_limit(self.limits.total_bytes.saturating_sub(stored));
    }

    /// Stores a request, and returns its id.
    async fn propose(&self, id: RequestId, request: Accepted, file: Option<BodyFile>) -> Result<String, NotStored> {
        let body = file.map_or(QueuedBody::Inline(request.body), QueuedBody::File);
        let enqueue = Enqueue {
            id,
            function: request.function.id.clone(),
            policy: policy(&request.function.spec.async_calls),
            request: request.head.with_body(&body),
            position: LogPosition::default(),
            body_file: file,
        };
        let began = clock::now();
        let rejection = match self.store.propose(Command::Enqueue(enqueue), STORE_TIMEOUT).await {
            Ok(Reply::Done | Reply::Stale | Reply::Changed { .. }) => {
                self.stats.stored.record(clock::now().saturating_duration_since(began));
                return Ok(id.to_string());
            }
            Ok(Reply::Refused(limit)) => Rejection::QueueFull { limit: limit.as_str() },
            Err(StoreError::TooLarge) => Rejection::BodyTooLarge { limit: LOGGED_BODY_BYTES_MAX as u64 },
            Err(StoreError::Busy) => Rejection::QueueFull { limit: "requests being stored" },
            Err(StoreError::Divided) => Rejection::GatewayUnreached,
            Err(error) => {
                tracing::warn!(%error, "failed to store an asynchronous request");
                let is_certain = !matches!(error, StoreError::Unknown);
                return Err(NotStored { rejection: Rejection::QueueUnavailable, is_certain });
            }
        };
        Err(NotStored { rejection, is_certain: true })
    }

    /// Stores a callback if the request belongs to `function`. That never changes, so the check still holds on apply.
    async fn call_back(&self, function: &FunctionId, id: RequestId, succeeded: bool) -> Result<(), StoreError> {
        self.store.catch_up(STORE_TIMEOUT).await?;
        let store = self.store.clone();
        let found = tokio::task::spawn_blocking(move || store.queued_request(id)).await;
        // The task is only cancelled when the process ends.
        let found = found.map_err(|_cancelled| StoreError::Stopped)??;
        if found.is_some_and(|found| found.function == *function) {
            self.store.propose(Command::Callback { id, succeeded }, STORE_TIMEOUT).await?;
        }
        Ok(())
    }
}

impl Intake for QueueIntake {
    fn body_bytes_max(&self) -> u64 {
        self.0.body_bytes
    }

    fn has_room(&self, function: &FunctionId, bytes: u64) -> Result<(), Rejection> {
        self.0.has_room(function, bytes, 0)
    }

    fn store(&self, request: Accepted) -> IntakeFuture<'_, String> {
        Box::pin(
            async move { self.0.propose(self.0.next_id(), request, None).await.map_err(|failure| failure.rejection) },
        )
    }

    fn upload(
        &self,
        function: FunctionId,
        declared: Option<u64>,
        mut buffer: Buffer,
    ) -> IntakeFuture<'_, Box<dyn BodyUpload>> {
        Box::pin(async move {
            let intake = &self.0;
            buffer.reserve(UPLOAD_MEMORY_BYTES.max(intake.memory_bytes / UPLOADS_IN_MEMORY)).await?;
            intake.limit_uploads();
            let grant = buffer.share_of(&intake.uploading, UPLOAD_STEP_BYTES).map_err(exhausted)?;
            let id = intake.next_id();
            let upload = intake.bodies.upload(id, declared).await.map_err(rejection)?;
            let intake = Arc::clone(intake);
            let upload: Box<dyn BodyUpload> =
                Box::new(Uploading { intake, id, function, written: 0, upload, grant, _buffer: buffer });
            Ok(upload)
        })
    }

    fn called_back<'a>(&'a self, function: &'a FunctionId, id: &'a str, succeeded: bool) -> IntakeFuture<'a, ()> {
        Box::pin(async move {
            // An invalid id belongs to no request.
            let Some(id) = RequestId::parse(id) else { return Ok(()) };
            self.0.call_back(function, id, succeeded).await.map_err(|error| {
                tracing::warn!(%error, request = %id, "failed to store a callback");
                Rejection::QueueUnavailable
            })
        })
    }
}

fn policy(calls: &CallPolicy) -> Policy {
    let millis = |time: &Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Policy {
        timeout_ms: millis(&calls.http_timeout),
        retry_delays_ms: calls.retry_delays.iter().take(RETRIES_MAX).map(millis).collect(),
        retry_statuses: calls.retry_statuses.iter().take(RETRIES_MAX).copied().collect(),
    }
}

struct NotStored {
    rejection: Rejection,
    /// True if the log certainly does not have the request.
    is_certain: bool,
}

struct Uploading {
    intake: Arc<IntakeShared>,
    id: RequestId,
    function: FunctionId,
    written: u64,
    upload: Upload,
    grant: BodyGrant,
    _buffer: Buffer,
}

impl BodyUpload for Uploading {
    fn write(&mut self, data: Bytes) -> IntakeFuture<'_, ()> {
        Box::pin(async move {
            self.grant.holding().received(data.len());
            self.written += data.len() as u64;
            if let Some(more) = self.written.checked_sub(self.grant.amount()).filter(|more| *more > 0) {
                // Other requests may have been stored meanwhile.
                self.intake.has_room(&self.function, self.written, self.written)?;
                self.intake.limit_uploads();
                self.grant.grow(more.max(UPLOAD_STEP_BYTES)).map_err(exhausted)?;
            }
            self.upload.write(data).await.map_err(rejection)
        })
    }

    fn finish(self: Box<Self>, request: Accepted) -> IntakeFuture<'static, String> {
        Box::pin(async move {
            let Self { intake, id, upload, grant, _buffer, .. } = *self;
            grant.holding().hand_on();
            let stored: StoredBody = upload.finish().await.map_err(rejection)?;
            match intake.propose(id, request, Some(stored.file)).await {
                Ok(id) => {
                    stored.keep();
                    Ok(id)
                }
                Err(NotStored { rejection, is_certain }) => {
                    // If the outcome is unknown, a request may name the body.
                    if is_certain {
                        stored.discard();
                    }
                    Err(rejection)
                }
            }
        })
    }
}

/// The queued requests of a function.
#[derive(Clone, Copy, Debug, Default)]
struct FunctionUsage {
    /// Requests that are not dead.
    pending: u64,
    /// All requests, and their bytes.
    requests: u64,
    bytes: u64,
}

/// The limit that another request with a body of this size would exceed. `total`: requests and bytes of all functions.
fn limit_reached(limits: &QueueQuota, total: (u64, u64), own: FunctionUsage, bytes: u64) -> Option<Limit> {
    // A request without a body needs room for its head.
    let bytes = own.bytes.saturating_add(bytes.max(1));
    let free = (limits.total_requests.saturating_sub(total.0), limits.total_bytes.saturating_sub(total.1));
    // A function never uses more than it leaves free, so flooded functions cannot take the room of others.
    [
        (own.pending >= limits.function_requests, Limit::FunctionRequests),
        (bytes > limits.function_bytes, Limit::FunctionBytes),
        (own.requests >= free.0, Limit::TotalRequests),
        (bytes > free.1, Limit::TotalBytes),
    ]
    .into_iter()
    .find_map(|(is_reached, limit)| is_reached.then_some(limit))
}

fn exhausted(_error: Exhausted) -> Rejection {
    Rejection::QueueFull { limit: "bytes being uploaded" }
}

fn rejection(error: UploadError) -> Rejection {
    match error {
        UploadError::Busy => Rejection::QueueFull { limit: "uploads" },
        UploadError::Full => Rejection::StorageFull,
        UploadError::NoMajority | UploadError::Failed => Rejection::QueueUnavailable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_are_in_milliseconds() {
        let calls = CallPolicy {
            http_timeout: Duration::from_secs(120),
            retry_delays: vec![Duration::from_secs(2), Duration::from_millis(500)],
            retry_statuses: vec![500],
        };
        let expected = Policy { timeout_ms: 120_000, retry_delays_ms: vec![2000, 500], retry_statuses: vec![500] };
        assert_eq!(policy(&calls), expected);
    }

    #[test]
    fn a_function_uses_no_more_than_it_leaves_free() {
        let limits = QueueQuota {
            function_requests: 30,
            function_bytes: 300,
            total_requests: 100,
            total_bytes: 1000,
            ..QueueQuota::default()
        };
        #[track_caller]
        fn check(limits: &QueueQuota, total: (u64, u64), own: (u64, u64, u64), bytes: u64, expected: Option<Limit>) {
            let own = FunctionUsage { pending: own.0, requests: own.1, bytes: own.2 };
            assert_eq!(limit_reached(limits, total, own, bytes), expected, "{total:?} {own:?} {bytes}");
        }
        check(&limits, (0, 0), (0, 0, 0), 300, None);
        check(&limits, (0, 0), (0, 0, 0), 301, Some(Limit::FunctionBytes));
        check(&limits, (29, 29), (29, 29, 29), 1, None);
        check(&limits, (30, 30), (30, 30, 30), 1, Some(Limit::FunctionRequests));
        // With three functions at their limits, the fourth gets the rest, and a fifth still has room.
        check(&limits, (90, 900), (0, 0, 0), 100, None);
        check(&limits, (90, 900), (0, 0, 0), 101, Some(Limit::TotalBytes));
        check(&limits, (95, 950), (5, 5, 50), 1, Some(Limit::TotalRequests));
        check(&limits, (50, 950), (5, 5, 50), 1, Some(Limit::TotalBytes));
        check(&limits, (95, 950), (0, 0, 0), 50, None);
        // Dead letters count.
        check(&limits, (20, 290), (0, 20, 290), 11, Some(Limit::FunctionBytes));
        check(&limits, (100, 0), (0, 0, 0), 0, Some(Limit::TotalRequests));
    }
}
