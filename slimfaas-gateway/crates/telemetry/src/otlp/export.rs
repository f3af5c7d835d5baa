//! Accounts for the export of one signal: limits the memory of what waits for the collector, and
//! counts what is sent and what is lost.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use http::Uri;
use opentelemetry::KeyValue;
use opentelemetry_sdk::error::OTelSdkResult;
use parking_lot::Mutex;
use slimfaas_config::otlp::{BatchOptions, OtlpProtocol, OtlpTarget};
use slimfaas_platform::metrics::{Instruments, Series};
use tokio::runtime::{Builder, Runtime};

/// Most items in one export; the SDK's default.
const BATCH_ITEMS_MAX: usize = 512;

/// Delay before an export is repeated after its gRPC connection was lost.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Duration of an export after which the collector counts as unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(5);

/// Drives the exporters' connections, on the threads of the SDK that wait for them.
pub(super) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a starting process can open files")
});

/// The state of one signal's export. Its items are spans, data points or log records.
#[derive(Debug, Default)]
pub(crate) struct Export {
    signal: &'static str,
    url: Uri,
    pub(super) is_grpc: bool,
    /// Memory that further items may take, in bytes.
    free_bytes: AtomicUsize,
    is_unreachable: AtomicBool,
    /// The latest failure to connect or to get a response, which the exporter's retries would hide.
    failure: Mutex<Option<String>>,
    /// The part of the batch in flight that the collector has rejected.
    partial_success: Mutex<Option<PartialSuccess>>,
    exported: AtomicU64,
    /// Items without memory while the collector was reachable.
    overload: AtomicU64,
    /// Items without memory while the collector was unreachable.
    unreachable: AtomicU64,
    /// Items that the collector refused.
    rejected: AtomicU64,
    /// A warning has reported the first items without memory.
    has_warned_of_drops: AtomicBool,
}

/// The response to an export. The three signals name its fields differently, but encode them alike
/// (<https://opentelemetry.io/docs/specs/otlp/#partial-success-1>).
#[derive(prost::Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(prost::Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_items: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// An exporter of `opentelemetry-otlp` whose batches are accounted in an [`Export`].
#[derive(Debug)]
pub(super) struct Accounted<E> {
    pub(super) inner: E,
    pub(super) export: Arc<Export>,
}

impl Export {
    pub(super) fn new(signal: &'static str, target: &OtlpTarget, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            signal,
            url: target.url.clone(),
            is_grpc: target.protocol == OtlpProtocol::Grpc,
            free_bytes: bytes_max.into(),
            ..Self::default()
        })
    }

    pub(super) fn account<E>(self: &Arc<Self>, exporter: E) -> Accounted<E> {
        Accounted {
            inner: exporter,
            export: Arc::clone(self),
        }
    }

    /// Reserves memory for one item until it is sent, or counts the item as dropped.
    pub(super) fn admit(&self, bytes: usize) -> bool {
        let reserved = self
            .free_bytes
            .try_update(Ordering::AcqRel, Ordering::Acquire, |free| {
                free.checked_sub(bytes)
            });
        if reserved.is_ok() {
            return true;
        }

        let dropped = if self.is_unreachable.load(Ordering::Relaxed) {
            &self.unreachable
        } else {
            &self.overload
        };
        dropped.fetch_add(1, Ordering::Relaxed);
        false
    }

    /// Keeps the reason to log if the collector turns out to be unreachable.
    pub(super) fn set_failure(&self, reason: String) {
        *self.failure.lock() = Some(reason);
    }

    /// Keeps the partial success in the body of a successful HTTP response, which the exporter does
    /// not return.
    pub(super) fn set_response(&self, body: &[u8]) {
        let response = <ExportResponse as prost::Message>::decode(body).unwrap_or_default();
        *self.partial_success.lock() = response.partial_success;
    }

    /// Blocks until a batch of `items` is sent, and releases its `bytes`.
    pub(super) fn send(
        &self,
        items: usize,
        bytes: usize,
        export: impl AsyncFnMut() -> OTelSdkResult,
    ) -> OTelSdkResult {
        let sending = self.retry_lost_connections(export);
        let result = RUNTIME.block_on(self.track_reachability(sending));

        *self.failure.lock() = None;
        self.free_bytes.fetch_add(bytes, Ordering::AcqRel);
        self.record_result(items as u64, &result);
        self.warn_of_first_drops();
        result
    }

    /// Warns once that items found no memory. [`Self::admit`] cannot, since it runs within the
    /// logger.
    fn warn_of_first_drops(&self) {
        let overload = self.overload.load(Ordering::Relaxed);
        let dropped = overload + self.unreachable.load(Ordering::Relaxed);
        if dropped > 0 && !self.has_warned_of_drops.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                signal = self.signal,
                dropped,
                "dropped telemetry because its queue was full; see \
                 slimfaas_telemetry_dropped_total for further losses"
            );
        }
    }

    /// Repeats `export` after a lost connection. tonic reports that as the status `Unknown`, which
    /// the exporter does not retry.
    async fn retry_lost_connections(
        &self,
        mut export: impl AsyncFnMut() -> OTelSdkResult,
    ) -> OTelSdkResult {
        loop {
            match export().await {
                Err(error) if self.is_grpc && error.to_string().contains("transport error") => {
                    self.set_failure(error.to_string());
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Awaits `sending`, and logs when contact with the collector is lost and when it is back.
    async fn track_reachability(
        &self,
        sending: impl Future<Output = OTelSdkResult>,
    ) -> OTelSdkResult {
        let Self { signal, url, .. } = self;
        let mut sending = pin!(sending);
        if let Ok(result) = tokio::time::timeout(UNREACHABLE_AFTER, &mut sending).await {
            return result;
        }

        self.is_unreachable.store(true, Ordering::Relaxed);
        let failure = self.failure.lock().take();
        let reason = failure
            .as_deref()
            .unwrap_or("the collector is busy or does not respond");
        tracing::warn!(signal, %url, reason, "failed to export telemetry; will retry");

        let result = sending.await;
        self.is_unreachable.store(false, Ordering::Relaxed);
        tracing::info!(signal, %url, "the collector is back");
        result
    }

    /// Counts the items of a batch.
    fn record_result(&self, items: u64, result: &OTelSdkResult) {
        let partial = self.partial_success.lock().take().unwrap_or_default();
        if let Err(error) = result {
            self.record_rejection(items, &error.to_string());
            return;
        }

        let rejected = u64::try_from(partial.rejected_items)
            .unwrap_or(0)
            .min(items);
        self.exported.fetch_add(items - rejected, Ordering::Relaxed);
        if rejected > 0 {
            self.record_rejection(rejected, &partial.error_message);
        }
    }

    /// Counts rejected items. Only the first rejection is logged.
    fn record_rejection(&self, items: u64, reason: &str) {
        let rejected_before = self.rejected.fetch_add(items, Ordering::Relaxed);
        if rejected_before == 0 {
            tracing::warn!(
                signal = self.signal,
                url = %self.url,
                reason,
                "the collector rejected telemetry: check the URL and its headers"
            );
        }
    }

    fn observe_dropped(&self, series: &Series<'_>) {
        let dropped = [
            ("overload", &self.overload),
            ("unreachable", &self.unreachable),
            ("rejected", &self.rejected),
        ];
        for (reason, count) in dropped {
            series.observe(&[KeyValue::new("reason", reason), self.label()], count);
        }
    }

    fn label(&self) -> KeyValue {
        KeyValue::new("signal", self.signal)
    }
}

/// Returns the memory of a queue whose items take at least `item_bytes`: `bytes_max`, or less if
/// the options limit their number.
pub(super) fn queue_bytes(options: BatchOptions, item_bytes: usize, bytes_max: usize) -> usize {
    match options.queue_size {
        Some(items) => bytes_max.min(items.saturating_mul(item_bytes)),
        None => bytes_max,
    }
}

/// Returns the batch size for a queue, so that the queue keeps room while a batch is sent.
pub(super) fn batch_size(options: BatchOptions, queue_size: usize) -> usize {
    (queue_size / 4).clamp(1, options.batch_size.unwrap_or(BATCH_ITEMS_MAX))
}

/// Declares the metrics of the exports themselves.
pub(crate) fn register(instruments: &Instruments, exports: Vec<Arc<Export>>) {
    instruments
        .observe(exports)
        .counter(
            "slimfaas_telemetry_exported_total",
            "Spans, data points of metrics and log lines that the collector accepted.",
            |exports, series| {
                for export in exports {
                    series.observe(&[export.label()], &export.exported);
                }
            },
        )
        .counter(
            "slimfaas_telemetry_dropped_total",
            "Spans, data points of metrics and log lines that were lost.",
            |exports, series| {
                for export in exports {
                    export.observe_dropped(series);
                }
            },
        );
}
