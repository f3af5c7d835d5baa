//! The recent traffic of functions. [`OwnTraffic`] samples this gateway's counters, and a
//! [`TrafficReport`] has the rates of one gateway or the sum of all.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use slimfaas_api::stream::{Age, CallEdge};
use slimfaas_model::function::FunctionId;
use slimfaas_model::time::duration::millis;
use slimfaas_platform::clock::{self, Instant, Tick};
use slimfaas_registry::Registry;
use slimfaas_registry::start::StartReceipt;
use slimfaas_registry::stats::edges::CallSource;
use slimfaas_registry::view::{Function, View};

use super::rates::{
    CallRates, RateWindow, RecentCalls, RecentRequests, RequestHistogram, RequestRates, rounded,
};
use crate::merge::CallFailures;
use crate::peers::{PageStart, PeerReplies, ReplyContent, ReplyPage, StatusPeers, StatusQuery};

/// The source of an edge whose callers are not workloads of the cluster.
pub(super) const OUTSIDE: &str = "outside";

/// Length of a period in the chart of the last hour. Periods are numbered from the Unix epoch, so
/// that those of all gateways match.
const PERIOD_MS: u64 = 150_000;
const PERIODS_PER_HOUR: u64 = 24;

/// The traffic through this gateway.
pub(crate) struct OwnTraffic {
    registry: Arc<Registry>,
    recent: Mutex<RecentTraffic>,
}

#[derive(Default)]
struct RecentTraffic {
    window: RateWindow,
    last_sample: Option<Instant>,
    functions: BTreeMap<FunctionId, RecentFunction>,
    /// The periods of the last hour by their number, including the current one.
    periods: BTreeMap<u64, PeriodCounts>,
}

#[derive(Default)]
struct RecentFunction {
    requests: RecentRequests,
    callers: BTreeMap<CallSource, RecentCalls>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct PeriodCounts {
    requests: u64,
    cold_starts: u64,
}

impl PeriodCounts {
    fn add(&mut self, other: Self) {
        self.requests += other.requests;
        self.cold_starts += other.cold_starts;
    }
}

/// The recent traffic through one or more gateways.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct TrafficReport {
    /// The functions that were used, by `namespace/name`.
    functions: BTreeMap<String, FunctionTraffic>,
    /// The periods of the last hour, by their number.
    periods: BTreeMap<u64, PeriodCounts>,
}

/// The facts about a function that depend on the gateway through which it was called.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct FunctionTraffic {
    pub(super) requests: RequestHistogram,
    /// The calls by the name of their source.
    callers: BTreeMap<String, CallerTraffic>,
    pub(super) cold_start: Option<StartReceipt>,
    /// A number that changes with the protection status, and with each denial.
    pub(super) protection: u64,
    pub(super) relayed_connections: u32,
    pub(super) failures: CallFailures,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct CallerTraffic {
    rates: CallRates,
    /// Time of the last call, in Unix milliseconds.
    last_ms: u64,
}

impl OwnTraffic {
    pub(super) fn new(registry: &Arc<Registry>) -> Self {
        Self {
            registry: Arc::clone(registry),
            recent: Mutex::default(),
        }
    }

    /// Reads the counters. This continues without viewers, so that the first one sees correct rates.
    pub(super) fn sample(&self) {
        self.recent.lock().sample(&self.registry.view());
    }

    /// Reads the counters, and returns the present rates. Takes time for each function.
    pub(crate) fn report(&self) -> TrafficReport {
        let view = Arc::clone(&self.registry.view());
        let mut recent = self.recent.lock();
        recent.sample(&view);

        let mut functions = BTreeMap::new();
        for function in view.iter() {
            if let Some(traffic) = recent.traffic_of(function) {
                functions.insert(function.id.to_string(), traffic);
            }
        }

        TrafficReport {
            functions,
            periods: recent.periods.clone(),
        }
    }

    /// Returns a page of [`Self::report`]. Only the first reads the counters, and has the periods.
    pub(crate) fn page(&self, from: Option<PageStart>) -> ReplyPage<TrafficReport> {
        let view = Arc::clone(&self.registry.view());
        let mut functions = view.functions();
        let mut recent = self.recent.lock();

        let periods = if let Some(start) = from {
            let first = start.function();
            functions = &functions[functions.partition_point(|function| function.id < first)..];
            BTreeMap::new()
        } else {
            recent.sample(&view);
            recent.periods.clone()
        };

        let used = functions.iter().filter_map(|function| {
            let traffic = recent.traffic_of(function)?;
            Some((&function.id, (function.id.to_string(), traffic)))
        });
        let page = ReplyPage::fill(used);
        page.map(|items| TrafficReport {
            functions: items.into_iter().collect(),
            periods,
        })
    }
}

impl RecentTraffic {
    /// Reads the counters, and forgets the functions and callers that no longer have any.
    fn sample(&mut self, view: &View) {
        let now = clock::now();
        let elapsed = now.saturating_duration_since(self.last_sample.unwrap_or(now));
        self.window.advance(elapsed);
        self.last_sample = Some(now);

        let mut counts = PeriodCounts::default();
        let mut previous = mem::take(&mut self.functions);
        for function in view.iter().filter(|function| function.live.was_used()) {
            let mut recent = previous.remove(&function.id).unwrap_or_default();
            counts.add(recent.sample(function, self.window));
            self.functions.insert(function.id.clone(), recent);
        }

        let period = clock::unix_millis() / PERIOD_MS;
        self.periods.entry(period).or_default().add(counts);
        self.periods
            .retain(|number, _| period.abs_diff(*number) < PERIODS_PER_HOUR);
    }

    /// Returns `None` if the function was not used.
    fn traffic_of(&self, function: &Function) -> Option<FunctionTraffic> {
        let traffic = FunctionTraffic {
            cold_start: function.live.start.last_receipt(),
            protection: function.live.protection.generation(),
            relayed_connections: function.live.direct.relayed.get(),
            failures: CallFailures::of(function),
            ..self.rates_of(function)
        };
        if traffic == FunctionTraffic::default() {
            return None;
        }
        Some(traffic)
    }

    fn rates_of(&self, function: &Function) -> FunctionTraffic {
        let Some(recent) = self.functions.get(&function.id) else {
            return FunctionTraffic::default();
        };
        let now_ms = clock::unix_millis();
        let now = Tick::of(clock::now());

        let mut callers = BTreeMap::new();
        for calls in function.live.stats.callers.read() {
            let recent_calls = recent.callers.get(&calls.source).copied();
            let traffic = CallerTraffic {
                rates: recent_calls.unwrap_or_default().rates(self.window),
                last_ms: now_ms.saturating_sub(millis(calls.last.until(now))),
            };
            callers.insert(source_name(&calls.source), traffic);
        }

        FunctionTraffic {
            requests: recent.requests.histogram(self.window),
            callers,
            ..FunctionTraffic::default()
        }
    }
}

impl RecentFunction {
    /// Reads the function's counters, and returns their increase.
    fn sample(&mut self, function: &Function, window: RateWindow) -> PeriodCounts {
        let stats = &function.live.stats;

        let mut previous = mem::take(&mut self.callers);
        for totals in stats.callers.read() {
            let mut recent = previous.remove(&totals.source).unwrap_or_default();
            recent.update(totals.calls, totals.errors, window);
            self.callers.insert(totals.source, recent);
        }

        let [.., server_errors] = stats.statuses.read();
        let durations = stats.durations.read();
        PeriodCounts {
            requests: self.requests.update(&durations, server_errors, window),
            cold_starts: self.requests.update_cold_starts(stats.cold_starts()),
        }
    }
}

impl ReplyContent for TrafficReport {
    fn add_page(&mut self, next: Self) {
        self.add(next);
    }
}

impl TrafficReport {
    /// Asks all peers for their traffic.
    pub(super) async fn of_peers(peers: &StatusPeers) -> PeerReplies<Self> {
        peers.ask_pages(|from| StatusQuery::Traffic { from }).await
    }

    /// Adds the traffic through another gateway.
    pub(super) fn add(&mut self, other: Self) {
        for (name, traffic) in other.functions {
            self.functions.entry(name).or_default().add(traffic);
        }
        for (number, counts) in other.periods {
            self.periods.entry(number).or_default().add(counts);
        }
    }

    /// Returns `None` if the function was not used.
    pub(super) fn function(&self, id: &FunctionId) -> Option<&FunctionTraffic> {
        self.functions.get(&id.to_string())
    }

    pub(super) fn total_rates(&self) -> RequestRates {
        let mut total = RequestHistogram::default();
        for traffic in self.functions.values() {
            total.add(&traffic.requests);
        }
        total.rates()
    }

    pub(super) fn cold_starts_last_hour(&self) -> u64 {
        self.periods.values().map(|period| period.cold_starts).sum()
    }

    /// Returns the requests per second of each period, oldest first.
    pub(super) fn rates_last_hour(&self, now_ms: u64) -> Vec<f64> {
        let rates = self.periods.iter().map(|(number, counts)| {
            let elapsed_ms = now_ms.saturating_sub(number * PERIOD_MS);
            let seconds = elapsed_ms.clamp(1000, PERIOD_MS) as f64 / 1000.0;
            rounded(counts.requests as f64 / seconds, 1)
        });
        rates.collect()
    }

    /// Returns the traffic of each caller to each function, sorted.
    pub(super) fn edges(&self, now_ms: u64) -> Vec<CallEdge> {
        let mut edges = Vec::new();
        for (target, traffic) in &self.functions {
            for (source, calls) in &traffic.callers {
                edges.push(CallEdge {
                    source: source.clone(),
                    target: target.clone(),
                    requests_per_second: calls.rates.per_second(),
                    error_ratio: calls.rates.error_ratio(),
                    last_seconds: Age::new(calls.last_ms, now_ms),
                });
            }
        }

        edges.sort_by(|left, right| edge_key(left).cmp(&edge_key(right)));
        edges
    }
}

impl FunctionTraffic {
    fn add(&mut self, other: Self) {
        self.requests.add(&other.requests);
        self.protection = self.protection.wrapping_add(other.protection);
        self.relayed_connections += other.relayed_connections;
        self.failures.add(other.failures);

        let cold_starts = self.cold_start.into_iter().chain(other.cold_start);
        self.cold_start = cold_starts.max_by_key(|start| (start.at, start.waited.total()));

        for (source, calls) in other.callers {
            let sum = self.callers.entry(source).or_default();
            sum.rates.add(calls.rates);
            sum.last_ms = sum.last_ms.max(calls.last_ms);
        }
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
