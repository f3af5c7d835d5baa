//! Warns of internal callers that appear to be proxies, whose clients can therefore reach private
//! functions.
//!
//! Such calls are not rejected: a backend that passes on the headers of its own request looks the
//! same.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use parking_lot::Mutex;
use slimfaas_model::access::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{self, Instant};

use crate::wire::headers::is_forwarded;

/// Minimum interval between equal warnings. Kubernetes keeps an Event for as long by default.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum number of callers per function or job that are reported in one interval.
const CALLERS_MAX: usize = 8;

/// Logs rate-limited warnings, and reports them to the orchestrator.
pub struct ProxyWarnings {
    orchestrator: Arc<dyn Orchestrator>,
    /// The current intervals, by the function or job that was called.
    reported: Mutex<BTreeMap<FunctionId, ReportedCallers>>,
}

struct ReportedCallers {
    until: Instant,
    callers: Vec<FunctionId>,
}

impl ProxyWarnings {
    /// Creates the warnings for the functions of `orchestrator`.
    pub fn new(orchestrator: Arc<dyn Orchestrator>) -> Self {
        Self {
            orchestrator,
            reported: Mutex::default(),
        }
    }

    /// Warns if a request has the headers of a proxy. Its `caller` was authorized as internal to
    /// `target`.
    pub(crate) fn check(&self, headers: &HeaderMap, caller: &Caller, target: &FunctionId) {
        let (Caller::Pod { workload, .. } | Caller::Job { job: workload }) = caller else {
            return;
        };
        if !is_forwarded(headers) {
            return;
        }

        let is_new = self.record(workload, target);
        if is_new {
            let text = format!(
                "accepted a private request that {workload} forwarded for another client; if that \
                 workload is a proxy, annotate its pods with SlimFaas/DefaultTrust: Untrusted"
            );
            tracing::warn!(function = %target, "{text}");
            self.orchestrator.report_attention(target, &text);
        }
    }

    /// Records a caller in the current interval of `target`, and returns whether it is to be
    /// reported.
    fn record(&self, caller: &FunctionId, target: &FunctionId) -> bool {
        let now = clock::now();
        let mut reported = self.reported.lock();

        // All expired intervals are removed whenever a new one starts.
        let is_current = reported
            .get(target)
            .is_some_and(|interval| now < interval.until);
        if !is_current {
            reported.retain(|_, interval| now < interval.until);
        }

        let interval = reported.entry(target.clone()).or_insert(ReportedCallers {
            until: now + INTERVAL,
            callers: Vec::new(),
        });
        if interval.callers.len() >= CALLERS_MAX || interval.callers.contains(caller) {
            return false;
        }
        interval.callers.push(caller.clone());
        true
    }
}
