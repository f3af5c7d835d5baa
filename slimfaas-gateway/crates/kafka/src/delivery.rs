//! Retries each record of a binding until it is delivered or stored, or cannot ever be.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::StatusCode;
use parking_lot::Mutex;
use slimfaas_kafka_record::Record;
use slimfaas_platform::clock::{self, Instant, Tick};
use strum::IntoEnumIterator as _;
use tokio::sync::{Notify, RwLock, Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

use crate::gateway::{GatewayClient, GatewayResult};
use crate::metrics::{self, labels};
use crate::options::DeliveryMode;
use crate::outage::{AttemptNumber, Fallback, OutageDetector, RecordFailures, RetryDecision};
use crate::record::RECORD_BYTES_MAX;
use crate::topics::PartitionId;
use crate::verdict::{DeliveryVerdict, Failure, RouteKind, backoff};

/// Minimum interval between warnings about records that wait, since many wait for the same reason.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The fate of a record, as a metric label.
#[derive(Clone, Copy, strum::EnumIter, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum RecordOutcome {
    /// The function or its queue has the record, or all subscribers have.
    Delivered,
    /// The function failed, and the record was moved to its queue.
    #[strum(serialize = "set_aside")]
    MovedToQueue,
    /// Some subscribers have the event, and others rejected it or kept failing.
    Partial,
    /// The function or all subscribers rejected the record and it cannot be stored, or it is too
    /// large to be read.
    Skipped,
    /// Kafka deleted the record before the group had committed it.
    Expired,
}

/// The state that the deliveries of one partition share.
#[derive(Default)]
pub(crate) struct PartitionDeliveries {
    /// Each request in flight holds a read guard. The write guard waits for them, and keeps further
    /// requests from starting.
    pub(crate) in_flight: RwLock<()>,
    /// Whether a record has failed, so that only a later one can show whether the function works.
    pub(crate) needs_evidence: AtomicBool,
}

/// The state that the deliveries of one binding share.
pub(crate) struct Deliverer {
    pub(crate) gateway: Arc<GatewayClient>,
    /// Permits of the binding's concurrency limit.
    permits: Semaphore,
    /// Lock that lets only one record retry while the queue accepts none.
    retry_lock: tokio::sync::Mutex<()>,
    outage: Mutex<OutageDetector>,
    /// Lock that lets only one record wait to be the next probe of an outage.
    probe_lock: tokio::sync::Mutex<()>,
    recovered: Notify,
    last_warning: Mutex<Option<Instant>>,
}

impl Deliverer {
    pub(crate) fn new(gateway: Arc<GatewayClient>) -> Self {
        // Counters begin at zero, so that alerts see their first increase.
        let labels = labels(&gateway.binding);
        gateway.metrics.truncated.with_label_values(&labels);
        for outcome in RecordOutcome::iter() {
            let labels = [&labels[..], &[outcome.into()]].concat();
            gateway.metrics.records.with_label_values(&labels);
        }

        Self {
            permits: Semaphore::new(gateway.binding.concurrency),
            gateway,
            retry_lock: tokio::sync::Mutex::default(),
            outage: Mutex::default(),
            probe_lock: tokio::sync::Mutex::default(),
            recovered: Notify::new(),
            last_warning: Mutex::default(),
        }
    }

    /// Delivers a record, and returns once its offset may be committed.
    pub(crate) async fn deliver(&self, record: &Record, partition: &PartitionDeliveries) {
        let mut delivery = RecordDelivery {
            deliverer: self,
            record,
            partition,
            permit: None,
            attempts: 0,
            is_truncated: false,
        };

        let outcome = match self.gateway.binding.delivery {
            DeliveryMode::Async { .. } => delivery.deliver_async().await,
            DeliveryMode::InOrder { .. } => delivery.deliver_in_order().await,
            DeliveryMode::Event => delivery.deliver_event().await,
            DeliveryMode::Wake(_) => unreachable!("a binding that only wakes has no consumer"),
        };

        let GatewayClient {
            binding, metrics, ..
        } = &*self.gateway;
        metrics::count(&metrics.records, binding, outcome.into());
        if delivery.is_truncated {
            metrics.truncated.with_label_values(&labels(binding)).inc();
            tracing::warn!(
                topic = record.topic,
                partition = record.partition,
                offset = record.offset,
                "sent a record without its key or some headers, which are too large for HTTP"
            );
        }
    }

    /// Counts and logs a record that is too large to be read.
    pub(crate) fn skip_oversized(&self, partition: &PartitionId, offset: i64) {
        let GatewayClient {
            binding, metrics, ..
        } = &*self.gateway;
        metrics::count(&metrics.records, binding, RecordOutcome::Skipped.into());

        tracing::error!(
            topic = partition.topic,
            partition = partition.number,
            offset,
            bytes_max = RECORD_BYTES_MAX,
            "skipped a record that is too large for the connector"
        );
    }

    /// Waits until the binding is not paused, or the caller may probe the function.
    async fn wait_out_outage(&self) {
        if !self.outage.lock().is_paused() {
            return;
        }

        let _next_probe = self.probe_lock.lock().await;
        let recovered = pin!(self.recovered.notified());
        if self.outage.lock().is_paused() {
            let delay = self.outage.lock().next_probe_delay();
            let _ = timeout(delay, recovered).await;
        }
    }

    fn record_success(&self, attempt: AttemptNumber) {
        self.outage.lock().record_success(attempt);
        self.recovered.notify_waiters();
    }

    fn record_recovery(&self) {
        self.outage.lock().record_recovery();
        self.recovered.notify_waiters();
    }

    fn may_warn(&self) -> bool {
        let mut last_warning = self.last_warning.lock();
        let now = clock::now();
        if last_warning.is_some_and(|last| now.duration_since(last) < WARNING_INTERVAL) {
            return false;
        }

        *last_warning = Some(now);
        true
    }
}

/// The delivery of one record, across its attempts.
struct RecordDelivery<'a> {
    deliverer: &'a Deliverer,
    record: &'a Record,
    partition: &'a PartitionDeliveries,
    /// A permit of the binding's concurrency limit. It is kept from a failed call to the queue.
    permit: Option<SemaphorePermit<'a>>,
    attempts: u32,
    /// Whether the last request lacked the record's key or one of its headers.
    is_truncated: bool,
}

impl RecordDelivery<'_> {
    async fn deliver_async(&mut self) -> RecordOutcome {
        let Err(rejection) = self.enqueue().await else {
            return RecordOutcome::Delivered;
        };
        if rejection.status != Some(StatusCode::PAYLOAD_TOO_LARGE) {
            return self.skip(&rejection);
        }

        // A synchronous call is streamed, so it can be larger than what the queue holds.
        match self.call(RouteKind::Sync, Fallback::Skip).await {
            Ok(()) => RecordOutcome::Delivered,
            Err(failure) => self.skip(&failure),
        }
    }

    /// Calls the function. A record that it rejects or keeps failing on is moved to its queue,
    /// which retries it and finally keeps it as a dead letter.
    async fn deliver_in_order(&mut self) -> RecordOutcome {
        let mut waits = 0;

        loop {
            let Err(failure) = self.call(RouteKind::Sync, Fallback::Queue).await else {
                return RecordOutcome::Delivered;
            };
            let Err(rejection) = self.enqueue().await else {
                self.warn(&failure, "the function failed; queued the record");
                return RecordOutcome::MovedToQueue;
            };
            if rejection.verdict != DeliveryVerdict::Wait {
                return self.skip(&rejection);
            }

            // The function does not exist, so the record keeps its place in the order of its key.
            sleep(backoff(waits)).await;
            waits += 1;
        }
    }

    async fn deliver_event(&mut self) -> RecordOutcome {
        match self.call(RouteKind::Event, Fallback::Skip).await {
            Ok(()) => RecordOutcome::Delivered,
            Err(failure) if failure.has_receiver => {
                self.warn(&failure, "some subscribers failed; they miss the event");
                RecordOutcome::Partial
            }
            Err(failure) => self.skip(&failure),
        }
    }

    /// Stores the record in the function's queue, and retries for as long as that accepts no
    /// records. Fails with the gateway's response if it rejects the record permanently, or if it
    /// does not know the function of an `InOrder` binding.
    async fn enqueue(&mut self) -> Result<(), GatewayResult> {
        let deliverer = self.deliverer;
        // The permit is held across retries. Otherwise the holder of `retry_lock` could wait for a
        // permit, while all permits belong to records that wait for the lock.
        self.acquire_permit().await;
        let is_in_order = matches!(
            deliverer.gateway.binding.delivery,
            DeliveryMode::InOrder { .. }
        );
        let mut retry_guard = None;
        let mut waits = 0;

        loop {
            let result = self.send(RouteKind::Queue).await;
            match result.verdict {
                DeliveryVerdict::Delivered => return Ok(()),
                DeliveryVerdict::Rejected | DeliveryVerdict::Failed(_) => return Err(result),
                DeliveryVerdict::Wait => self.report_refusal(&result),
            }

            if is_in_order && result.status == Some(StatusCode::NOT_FOUND) {
                return Err(result);
            }

            // A queue that refuses this record refuses all others too, so only the holder of the
            // lock retries.
            if retry_guard.is_none() {
                // No backoff here: the previous holder of the lock may have succeeded.
                retry_guard = Some(deliverer.retry_lock.lock().await);
            } else {
                sleep(backoff(waits)).await;
                waits += 1;
            }
        }
    }

    /// Sends the record to the function or the subscribers until they succeed. Fails with the last
    /// response if they reject the record, or if it is a poison record.
    async fn call(&mut self, kind: RouteKind, fallback: Fallback) -> Result<(), GatewayResult> {
        let mut failures = RecordFailures::default();

        loop {
            let (attempt, result) = self.call_when_available(kind, &failures).await;
            let failure = match result.verdict {
                DeliveryVerdict::Delivered => {
                    self.deliverer.record_success(attempt);
                    return Ok(());
                }
                DeliveryVerdict::Failed(failure) => failure,
                DeliveryVerdict::Rejected | DeliveryVerdict::Wait => {
                    if result.is_from_function {
                        self.deliverer.record_recovery();
                    }
                    return Err(result);
                }
            };

            let now = Tick::of(clock::now());
            let decision =
                self.deliverer
                    .outage
                    .lock()
                    .record_failure(&mut failures, failure, fallback, now);
            let RetryDecision::RetryAfter(delay) = decision else {
                return Err(result);
            };

            // The failure may be specific to this record, so other records proceed meanwhile.
            self.permit = None;
            if failure != Failure::Busy {
                self.partition.needs_evidence.store(true, Ordering::Relaxed);
            }

            self.report_retry(&result, "the function is failing; records wait in Kafka");
            sleep(delay.max(result.retry_after)).await;
        }
    }

    /// Makes one attempt that gets past the gateway, so its verdict is never to wait.
    async fn call_when_available(
        &mut self,
        kind: RouteKind,
        failures: &RecordFailures,
    ) -> (AttemptNumber, GatewayResult) {
        let deliverer = self.deliverer;
        // Kept during an outage and during backoff, since other records would fail too.
        self.acquire_permit().await;
        let mut waits = 0;

        loop {
            if !failures.is_suspect() {
                deliverer.wait_out_outage().await;
            }

            let attempt = deliverer.outage.lock().begin_attempt();
            let result = self.send(kind).await;
            if result.verdict != DeliveryVerdict::Wait {
                return (attempt, result);
            }

            self.report_refusal(&result);
            sleep(backoff(waits).max(result.retry_after)).await;
            waits += 1;
        }
    }

    async fn acquire_permit(&mut self) {
        if self.permit.is_none() {
            self.permit = self.deliverer.permits.acquire().await.ok();
        }
    }

    async fn send(&mut self, kind: RouteKind) -> GatewayResult {
        let _in_flight = self.partition.in_flight.read().await;
        self.attempts = self.attempts.saturating_add(1);

        // Boxed, since thousands of records wait and only a few have a request in flight.
        let sending = Box::pin(
            self.deliverer
                .gateway
                .send(kind, self.record, self.attempts),
        );
        let result = sending.await;
        self.is_truncated = result.is_truncated;
        result
    }

    fn skip(&self, rejection: &GatewayResult) -> RecordOutcome {
        tracing::error!(
            topic = self.record.topic,
            partition = self.record.partition,
            offset = self.record.offset,
            status = rejection.status_label(),
            detail = rejection.detail,
            "skipped a record that is rejected and cannot be stored"
        );
        RecordOutcome::Skipped
    }

    fn report_refusal(&self, result: &GatewayResult) {
        self.report_retry(result, "the gateway is not accepting records; will retry");
    }

    fn report_retry(&self, result: &GatewayResult, message: &str) {
        let gateway = &self.deliverer.gateway;
        metrics::count(
            &gateway.metrics.waits,
            &gateway.binding,
            result.status_label(),
        );

        if self.deliverer.may_warn() {
            self.warn(result, message);
        }
    }

    fn warn(&self, result: &GatewayResult, message: &str) {
        tracing::warn!(
            topic = self.record.topic,
            partition = self.record.partition,
            offset = self.record.offset,
            status = result.status_label(),
            detail = result.detail,
            "{message}"
        );
    }
}
