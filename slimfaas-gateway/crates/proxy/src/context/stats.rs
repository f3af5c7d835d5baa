//! Metrics of client requests and connections. Those that SlimFaas (.NET) has keep their names.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use http::Method;
use parking_lot::Mutex;
use slimfaas_ebpf::contract::Verdict;
use slimfaas_model::function::FunctionId;
use slimfaas_model::stats::{METHODS, STATUS_CLASSES, StatusCounts};
use slimfaas_platform::metrics::{
    BoundHistogram, Counter, Histogram, InProgress, Instruments, KeyValue, Series, function_labels,
};
use slimfaas_registry::Registry;
use slimfaas_registry::metrics::{ZERO_SERIES_FUNCTIONS_MAX, has_zero_series};
use slimfaas_registry::start::ColdStart;
use slimfaas_registry::view::Function;

/// Values of `Rejection::name`.
const REASONS: [&str; 41] = [
    "not-found",
    "method-not-allowed",
    "bad-request",
    "target-too-long",
    "invalid-request",
    "option-denied",
    "idempotency-key-reused",
    "no-result",
    "untrusted-origin",
    "unknown-host",
    "not-the-dashboard",
    "token-required",
    "no-token-exists",
    "administrator-required",
    "body-too-large",
    "body-too-slow",
    "too-many-connections",
    "too-many-waiting",
    "wake-timeout",
    "start-failed",
    "circular-wait",
    "paused",
    "scheduled-off",
    "slot-timeout",
    "queue-full",
    "storage-full",
    "queue-unavailable",
    "no-store",
    "unsupported-route",
    "log-unavailable",
    "gateway-unreached",
    "not-listed",
    "invalid-event",
    "unsupported-event-format",
    "events-full",
    "buffers-full",
    "too-many-viewers",
    "function-removed",
    "connect-failed",
    "response-timeout",
    "response-failed",
];

/// Verdicts of the kernel on accepted connections, in the order of `Verdict`; the last one for
/// nodes without an agent.
const VERDICTS: [&str; 5] = ["untagged", "known", "foreign", "forged", "no-agent"];

/// Most functions that get histograms at zero during the life of a gateway. The SDK never removes
/// these series, and functions may come and go without a call.
const ZEROED_FUNCTIONS_MAX: usize = 2 * ZERO_SERIES_FUNCTIONS_MAX;

/// The instruments of the data path. Every request updates atomics and bound histograms, which need
/// no lookup.
pub struct TrafficStats {
    /// Requests between their head and the end of their response.
    pub(crate) in_progress: AtomicI64,
    connections: AtomicI64,
    /// Responses by [`METHODS`], followed by all other methods.
    statuses: [StatusCounts; METHODS.len() + 1],
    durations: BoundHistogram<f64>,
    function_durations: Histogram<f64>,
    function_cold_starts: Histogram<f64>,
    /// The functions that got histograms at zero, including removed ones.
    zeroed_functions: Mutex<HashSet<FunctionId>>,
    /// Durations of the phases in `ColdStart::PARTS`, followed by the gateway's own share.
    phases: Vec<BoundHistogram<f64>>,
    rejections: Counter<u64>,
    verdicts: Counter<u64>,
    pub(crate) clients_gone: Counter<u64>,
    pub(crate) responses_aborted: Counter<u64>,
    pub(crate) slow_readers: Counter<u64>,
    pub(crate) retries: Counter<u64>,
}

impl TrafficStats {
    /// Declares the metrics, with series at zero for the functions of `registry`.
    pub fn register(instruments: &Instruments, registry: &Arc<Registry>) -> Arc<Self> {
        let stats = Arc::new(Self::new(instruments));

        instruments
            .observe((Arc::clone(&stats), Arc::clone(registry)))
            .value(
                "slimfaas_functions_start_at_zero",
                "1 while the metrics of calls exist before a function's first call; 0 if there are \
                 or were too many functions.",
                |(stats, registry)| stats.create_zero_series(registry),
            );

        instruments
            .observe(Arc::clone(&stats))
            .counter(
                "http_requests_received_total",
                "Requests that have ended.",
                |stats, series| stats.report_requests(series),
            )
            .value(
                "http_requests_in_progress",
                "Requests that have begun and not ended.",
                |stats| stats.in_progress.load(Ordering::Relaxed),
            )
            .value(
                "slimfaas_client_connections",
                "Open connections of clients.",
                |stats| stats.connections.load(Ordering::Relaxed),
            );
        stats
    }

    /// Creates the histograms and counters. [`Self::register`] exports the atomics.
    fn new(instruments: &Instruments) -> Self {
        let durations = instruments.histogram(
            "http_request_duration_seconds",
            "Time from a request's head to the end of its response.",
        );

        Self {
            in_progress: AtomicI64::new(0),
            connections: AtomicI64::new(0),
            statuses: Default::default(),

            // Latency.
            durations: durations.bind(&[]),
            function_durations: instruments.per_workload().histogram(
                "slimfaas_function_request_duration_seconds",
                "Time from a call's head to the end of its response, including waits.",
            ),
            function_cold_starts: instruments.per_workload().histogram(
                "slimfaas_function_cold_start_duration_seconds",
                "Wait of calls that found no ready replica; the count is the number of such calls.",
            ),
            zeroed_functions: Mutex::default(),
            phases: phase_histograms(instruments),

            // Admission and access control.
            rejections: instruments.labelled_counter(
                "slimfaas_rejections_total",
                "Requests that the gateway refused, by reason.",
                REASONS.map(|reason| KeyValue::new("reason", reason)),
            ),
            verdicts: instruments.labelled_counter(
                "slimfaas_caller_verdicts_total",
                "Accepted connections, by the kernel's verdict on the caller; `no-agent`: this \
                 node has no agent.",
                VERDICTS.map(|verdict| KeyValue::new("verdict", verdict)),
            ),

            // Failures of forwarded calls.
            clients_gone: instruments.counter(
                "slimfaas_clients_gone_total",
                "Requests whose client disconnected before the end of the response (logged as \
                 499).",
            ),
            responses_aborted: instruments.counter(
                "slimfaas_responses_cut_total",
                "Responses that the function aborted after their head.",
            ),
            slow_readers: instruments.counter(
                "slimfaas_responses_not_taken_total",
                "Responses that were aborted because their client read them too slowly.",
            ),
            retries: instruments.counter(
                "slimfaas_sync_retries_total",
                "Retries of synchronous calls, just after a wake or as configured by DefaultSync.",
            ),
        }
    }

    /// Creates the missing series of the functions' histograms, unless there are too many
    /// functions. The SDK runs callbacks before it reads histograms, so the same collection has them.
    fn create_zero_series(&self, registry: &Registry) -> bool {
        let view = registry.view();
        if !has_zero_series(&view) {
            return false;
        }

        let mut zeroed = self.zeroed_functions.lock();
        let mut has_all = true;
        for function in view.iter() {
            if zeroed.len() < ZEROED_FUNCTIONS_MAX {
                zeroed.insert(function.id.clone());
            }
            if !zeroed.contains(&function.id) {
                has_all = false;
                continue;
            }

            let labels = function_labels(&function.id);
            // A series outlives its binding.
            drop(self.function_durations.bind(&labels));
            drop(self.function_cold_starts.bind(&labels));
        }
        has_all
    }

    fn report_requests(&self, series: &Series<'_>) {
        for (method, counts) in METHODS.into_iter().chain(["OTHER"]).zip(&self.statuses) {
            for (code, count) in STATUS_CLASSES.into_iter().zip(counts.read()) {
                series.observe(
                    &[KeyValue::new("code", code), KeyValue::new("method", method)],
                    count,
                );
            }
        }
    }

    /// Records the status and duration of a completed request, and of the call of `function` that
    /// it was.
    pub fn record_request(
        &self,
        function: Option<&Function>,
        method: &Method,
        status: u16,
        took: Duration,
    ) {
        let method = METHODS
            .iter()
            .position(|name| *name == method.as_str())
            .unwrap_or(METHODS.len());
        self.statuses[method].count(status);

        let seconds = took.as_secs_f64();
        self.durations.record(seconds);
        if let Some(Function { id, live, .. }) = function {
            live.stats.statuses.count(status);
            live.stats.durations.record(took);
            live.stats
                .duration_series(|| self.function_durations.bind(&function_labels(id)))
                .record(seconds);
        }
    }

    /// Records a cold start that a call waited for.
    pub fn started_cold(&self, function: &Function, receipt: &ColdStart) {
        function.live.stats.count_cold_start();
        let waited: Duration = receipt.parts().map(|(_, time)| time).sum();
        self.function_cold_starts
            .record(waited.as_secs_f64(), &function_labels(&function.id));

        let times = receipt.parts().map(|(_, time)| time).chain([receipt.own()]);
        for (phase, time) in self.phases.iter().zip(times) {
            phase.record(time.as_secs_f64());
        }
    }

    pub(crate) fn rejected(&self, reason: &'static str) {
        debug_assert!(REASONS.contains(&reason), "{reason} is not in REASONS");
        self.rejections.add(1, &[KeyValue::new("reason", reason)]);
    }

    /// Counts the kernel's verdict on an accepted connection; an unknown one counts as untagged.
    pub(crate) fn record_verdict(&self, verdict: Option<Verdict>) {
        let verdict = VERDICTS[verdict.unwrap_or(Verdict::Untagged).as_u32() as usize];
        self.verdicts.add(1, &[KeyValue::new("verdict", verdict)]);
    }

    /// Counts an accepted connection on a node without an agent.
    pub(crate) fn record_no_agent(&self) {
        self.verdicts
            .add(1, &[KeyValue::new("verdict", VERDICTS[VERDICTS.len() - 1])]);
    }

    /// Counts an open client connection until dropped.
    pub(crate) fn connection(&self) -> InProgress<'_> {
        InProgress::count(&self.connections)
    }
}

fn phase_histograms(instruments: &Instruments) -> Vec<BoundHistogram<f64>> {
    let phases = instruments.histogram(
        "slimfaas_cold_start_phase_duration_seconds",
        "Duration of each phase of a cold start; `gateway` is the gateway's own share.",
    );
    ColdStart::PARTS
        .into_iter()
        .chain(["gateway"])
        .map(|name| phases.bind(&[KeyValue::new("phase", name)]))
        .collect()
}

/// Counts a request or a TCP connection that came by a Service.
pub(crate) fn count_service_call(function: &Function) {
    let direct = &function.live.direct;
    if function.is_serving {
        direct.count_passed();
    } else {
        direct.count_held();
    }
}
