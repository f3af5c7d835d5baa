//! Samples the request counters of all functions, and derives recent rates from them.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use slimfaas_api::stream::{Age, CallEdge};
use slimfaas_model::function::FunctionId;
use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::stats::edges::CallSource;
use slimfaas_registry::view::{Function, View};

use super::rates::{RateWindow, RecentCalls, RecentRequests, RequestRates, rounded};

/// The source of an edge whose callers are not workloads of the cluster.
pub(super) const OUTSIDE: &str = "outside";

const PERIOD: Duration = Duration::from_secs(150);
const PERIODS_PER_HOUR: usize = 24;

/// The recent traffic through this gateway.
pub(super) struct RecentTraffic {
    window: RateWindow,
    last_sample: Option<Instant>,
    functions: BTreeMap<FunctionId, FunctionTraffic>,
    /// The completed periods of the last hour, oldest first.
    past_periods: VecDeque<PeriodCounts>,
    period: PeriodCounts,
    period_start: Instant,
}

#[derive(Default)]
struct FunctionTraffic {
    requests: RecentRequests,
    callers: BTreeMap<CallSource, RecentCalls>,
}

#[derive(Clone, Copy, Default)]
struct PeriodCounts {
    requests: u64,
    cold_starts: u64,
}

impl PeriodCounts {
    fn request_rate(self, duration: Duration) -> f64 {
        rounded(self.requests as f64 / duration.as_secs_f64().max(1.0), 1)
    }
}

impl RecentTraffic {
    pub(super) fn new() -> Self {
        Self {
            window: RateWindow::default(),
            last_sample: None,
            functions: BTreeMap::new(),
            past_periods: VecDeque::new(),
            period: PeriodCounts::default(),
            period_start: clock::now(),
        }
    }

    /// Reads the counters, and forgets the functions and callers that no longer have any.
    pub(super) fn sample(&mut self, view: &View) {
        let now = clock::now();
        let elapsed = now.saturating_duration_since(self.last_sample.unwrap_or(now));
        self.window.advance(elapsed);
        self.last_sample = Some(now);

        let mut previous = mem::take(&mut self.functions);
        for function in view.iter().filter(|function| function.live.was_used()) {
            let mut traffic = previous.remove(&function.id).unwrap_or_default();
            self.sample_function(function, &mut traffic);
            self.functions.insert(function.id.clone(), traffic);
        }

        if now.saturating_duration_since(self.period_start) >= PERIOD {
            self.start_period(now);
        }
    }

    fn sample_function(&mut self, function: &Function, traffic: &mut FunctionTraffic) {
        let stats = &function.live.stats;
        let [.., server_errors] = stats.statuses.read();
        let durations = stats.durations.read();

        let new_requests = traffic
            .requests
            .update(&durations, server_errors, self.window);
        let new_cold_starts = traffic.requests.update_cold_starts(stats.cold_starts());
        self.period.requests += new_requests;
        self.period.cold_starts += new_cold_starts;

        let mut previous = mem::take(&mut traffic.callers);
        for totals in stats.callers.read() {
            let mut recent = previous.remove(&totals.source).unwrap_or_default();
            recent.update(totals.calls, totals.errors, self.window);
            traffic.callers.insert(totals.source, recent);
        }
    }

    fn start_period(&mut self, now: Instant) {
        self.past_periods.push_back(self.period);
        self.period = PeriodCounts::default();
        self.period_start = now;

        // The current period is part of the hour too.
        if self.past_periods.len() >= PERIODS_PER_HOUR {
            self.past_periods.pop_front();
        }
    }

    pub(super) fn function_rates(&self, id: &FunctionId) -> RequestRates {
        match self.functions.get(id) {
            Some(traffic) => traffic.requests.rates(self.window),
            None => RequestRates::default(),
        }
    }

    pub(super) fn total_rates(&self) -> RequestRates {
        let mut total = RecentRequests::default();
        for traffic in self.functions.values() {
            total.add(&traffic.requests);
        }
        total.rates(self.window)
    }

    pub(super) fn cold_starts_last_hour(&self) -> u64 {
        let periods = self.past_periods.iter().chain([&self.period]);
        periods.map(|period| period.cold_starts).sum()
    }

    /// Returns the requests per second of each period, oldest first.
    pub(super) fn rates_last_hour(&self, now: Instant) -> Vec<f64> {
        let elapsed = now.saturating_duration_since(self.period_start);
        self.past_periods
            .iter()
            .map(|period| period.request_rate(PERIOD))
            .chain([self.period.request_rate(elapsed)])
            .collect()
    }

    /// Returns the traffic of each caller to each function, sorted.
    pub(super) fn edges(&self, view: &View) -> Vec<CallEdge> {
        let now_ms = clock::unix_millis();
        let now = Tick::of(clock::now());

        let mut edges = Vec::new();
        for function in view.iter().filter(|function| function.live.was_used()) {
            for calls in function.live.stats.callers.read() {
                let recent = self.recent_calls(&function.id, &calls.source);
                let age_ms = millis(calls.last.until(now));
                edges.push(CallEdge {
                    source: source_name(&calls.source),
                    target: function.id.to_string(),
                    requests_per_second: recent.per_second(self.window),
                    error_ratio: recent.error_ratio(self.window),
                    last_seconds: Age::new(now_ms.saturating_sub(age_ms), now_ms),
                });
            }
        }

        edges.sort_by(|left, right| edge_key(left).cmp(&edge_key(right)));
        edges
    }

    fn recent_calls(&self, id: &FunctionId, source: &CallSource) -> RecentCalls {
        self.functions
            .get(id)
            .and_then(|traffic| traffic.callers.get(source).copied())
            .unwrap_or_default()
    }
}

pub(super) fn edge_key(edge: &CallEdge) -> (&str, &str) {
    (&edge.source, &edge.target)
}

fn source_name(source: &CallSource) -> String {
    match source {
        CallSource::Outside => OUTSIDE.to_owned(),
        CallSource::Workload(workload) => workload.to_string(),
        CallSource::Others => "(others)".to_owned(),
    }
}
