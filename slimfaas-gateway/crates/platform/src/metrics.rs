//! Shorthands for the OpenTelemetry metrics API. Each crate declares its own metrics; only
//! `slimfaas_telemetry` knows the SDK and the exporters.
//!
//! Instruments have the names of `/metrics`, with their suffixes. State that exists anyway, and the
//! counters of the hot path, are read by observable instruments: their series end when the callback
//! no longer reports them.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

pub use opentelemetry::KeyValue;
use opentelemetry::metrics::{AsyncInstrument, Meter, MeterProvider};
pub use opentelemetry::metrics::{BoundHistogram, Counter, Histogram};
use opentelemetry::{InstrumentationScope, global};
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::{BUCKETS_MICROS, BudgetState};
use tokio::runtime::Handle;

/// Instrumentation scope of the gateway. Users filter by it.
pub const SCOPE: &str = "slimfaas-gateway";

/// Instrumentation scope of the metrics that have a series for each function, job or event.
pub const WORKLOAD_SCOPE: &str = "slimfaas-gateway/workloads";

/// Creates instruments. The default ones record nothing.
pub struct Instruments {
    meter: Meter,
    workloads: Meter,
}

impl Default for Instruments {
    fn default() -> Self {
        Self::new(&*global::meter_provider())
    }
}

impl Instruments {
    /// Creates instruments that report to `provider`.
    pub fn new(provider: &dyn MeterProvider) -> Self {
        Self {
            meter: provider.meter_with_scope(scope(SCOPE)),
            workloads: provider.meter_with_scope(scope(WORKLOAD_SCOPE)),
        }
    }

    /// Returns instruments with the higher cardinality limit of [`WORKLOAD_SCOPE`].
    pub fn per_workload(&self) -> Self {
        Self {
            meter: self.workloads.clone(),
            workloads: self.workloads.clone(),
        }
    }

    /// Creates a counter without labels, which starts at zero.
    pub fn counter(&self, name: &'static str, help: &'static str) -> Counter<u64> {
        let counter = self.labelled_counter(name, help, []);
        counter.add(0, &[]);
        counter
    }

    /// Creates a counter whose series for each of `labels` starts at zero, so that `increase()`
    /// sees its first event.
    pub fn labelled_counter(
        &self,
        name: &'static str,
        help: &'static str,
        labels: impl IntoIterator<Item = KeyValue>,
    ) -> Counter<u64> {
        let counter = self.meter.u64_counter(name).with_description(help).build();
        for label in labels {
            counter.add(0, &[label]);
        }
        counter
    }

    /// Creates a histogram of seconds, with the buckets of [`BUCKETS_MICROS`].
    pub fn histogram(&self, name: &'static str, help: &'static str) -> Histogram<f64> {
        let bounds = BUCKETS_MICROS.map(|micros| Duration::from_micros(micros).as_secs_f64());
        self.meter
            .f64_histogram(name)
            .with_description(help)
            .with_boundaries(bounds.into())
            .build()
    }

    /// Starts declaring instruments that read `source` at each collection, on a thread that may
    /// block.
    pub fn observe<S: Send + Sync + 'static>(&self, source: S) -> Observed<'_, S> {
        Observed {
            meter: &self.meter,
            source: Arc::new(source),
        }
    }

    /// Declares the series of a budget that clients share. Each series calls `state` whenever the
    /// metrics are collected.
    pub fn budget(
        &self,
        name: &'static str,
        state: impl Fn() -> BudgetState + Send + Sync + 'static,
    ) {
        let labels = [KeyValue::new("budget", name)];

        self.observe((labels, state))
            .gauge(
                "slimfaas_budget_used",
                "Amount of the budget that clients hold.",
                |(labels, state), series| series.observe(labels, state().used),
            )
            .gauge(
                "slimfaas_budget_limit",
                "Size of the budget.",
                |(labels, state), series| series.observe(labels, state().limit),
            )
            .counter(
                "slimfaas_budget_refused_total",
                "Requests for more that were refused: the budget was exhausted, and the client \
                 held most of it.",
                |(labels, state), series| series.observe(labels, state().refused),
            )
            .counter(
                "slimfaas_budget_revoked_total",
                "Grants revoked from the client that held most of the budget, in favor of \
                 another one.",
                |(labels, state), series| series.observe(labels, state().revoked),
            );
    }
}

/// Returns the instrumentation scope `name`, with the version of the gateway.
pub fn scope(name: &'static str) -> InstrumentationScope {
    InstrumentationScope::builder(name)
        .with_version(env!("CARGO_PKG_VERSION"))
        .build()
}

/// Returns the labels that identify a function.
pub fn function_labels(id: &FunctionId) -> [KeyValue; 2] {
    [
        KeyValue::new("function", Arc::clone(&id.name)),
        KeyValue::new("namespace", Arc::clone(&id.namespace)),
    ]
}

/// A guard that counts towards a gauge until it is dropped.
pub struct InProgress<'a>(&'a AtomicI64);

impl<'a> InProgress<'a> {
    /// Increments `gauge`.
    pub fn count(gauge: &'a AtomicI64) -> Self {
        gauge.fetch_add(1, Ordering::Relaxed);
        Self(gauge)
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Declares observable instruments of one source.
pub struct Observed<'a, S> {
    meter: &'a Meter,
    source: Arc<S>,
}

type Callback = Box<dyn Fn(&dyn AsyncInstrument<f64>) + Send + Sync>;

impl<S: Send + Sync + 'static> Observed<'_, S> {
    /// Declares a monotonic total.
    pub fn counter(&self, name: &'static str, help: &'static str, read: impl Reader<S>) -> &Self {
        self.meter
            .f64_observable_counter(name)
            .with_description(help)
            .with_callback(self.callback(read))
            .build();
        self
    }

    /// Declares an amount that rises and falls, and whose series can be added up. Prometheus shows
    /// it as a gauge.
    pub fn amount(&self, name: &'static str, help: &'static str, read: impl Reader<S>) -> &Self {
        self.meter
            .f64_observable_up_down_counter(name)
            .with_description(help)
            .with_callback(self.callback(read))
            .build();
        self
    }

    /// Declares any other current value.
    pub fn gauge(&self, name: &'static str, help: &'static str, read: impl Reader<S>) -> &Self {
        self.meter
            .f64_observable_gauge(name)
            .with_description(help)
            .with_callback(self.callback(read))
            .build();
        self
    }

    /// Declares a [`Self::counter`] without labels.
    pub fn total<V: Measurement + 'static>(
        &self,
        name: &'static str,
        help: &'static str,
        read: fn(&S) -> V,
    ) -> &Self {
        self.counter(name, help, move |source, series| {
            series.observe(&[], read(source))
        })
    }

    /// Declares a [`Self::gauge`] without labels.
    pub fn value<V: Measurement + 'static>(
        &self,
        name: &'static str,
        help: &'static str,
        read: fn(&S) -> V,
    ) -> &Self {
        self.gauge(name, help, move |source, series| {
            series.observe(&[], read(source))
        })
    }

    fn callback(&self, read: impl Reader<S>) -> Callback {
        // The SDK collects on a thread of its own, and reads of the store need a runtime.
        let runtime = Handle::try_current().ok();
        let source = Arc::clone(&self.source);

        Box::new(move |instrument| {
            let _entered = runtime.as_ref().map(Handle::enter);
            read(&source, &Series(instrument));
        })
    }
}

/// A callback that reports the current series of one instrument.
pub trait Reader<S>: Fn(&S, &Series<'_>) + Send + Sync + 'static {}

impl<S, F: Fn(&S, &Series<'_>) + Send + Sync + 'static> Reader<S> for F {}

/// The series of one instrument during a collection.
pub struct Series<'a>(&'a dyn AsyncInstrument<f64>);

impl Series<'_> {
    /// Reports the series with these labels.
    pub fn observe(&self, labels: &[KeyValue], value: impl Measurement) {
        if let Some(value) = value.measure() {
            self.0.observe(value, labels);
        }
    }
}

/// A value of a series. Durations are seconds, and `true` is 1.
pub trait Measurement {
    /// Returns the number, or `None` if it is unknown: the series is then absent.
    fn measure(self) -> Option<f64>;
}

macro_rules! measurements {
    ($($type:ty => $convert:expr,)*) => {$(
        impl Measurement for $type {
            fn measure(self) -> Option<f64> {
                Some(($convert)(self) as f64)
            }
        }
    )*};
}

measurements! {
    f64 => f64::from,
    i64 => i64::from,
    u32 => u32::from,
    u64 => u64::from,
    usize => usize::from,
    bool => u8::from,
    Duration => |time: Duration| time.as_secs_f64(),
    &AtomicU64 => |count: &AtomicU64| count.load(Ordering::Relaxed),
    &AtomicI64 => |count: &AtomicI64| count.load(Ordering::Relaxed),
}

impl<T: Measurement> Measurement for Option<T> {
    fn measure(self) -> Option<f64> {
        self?.measure()
    }
}
