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
use slimfaas_model::caller::Caller;
use slimfaas_model::function::FunctionId;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_platform::clock::{self, Instant};

use crate::wire::headers::is_forwarded;

/// Minimum interval between equal warnings. Kubernetes keeps an Event for as long by default.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum number of callers per function or job that are reported in one interval.
const CALLERS_MAX: usize = 8;

/// Logs rate-limited warnings, and reports them to the cluster.
pub struct ProxyWarnings {
    cluster: Arc<dyn Orchestrator>,
    /// The current intervals, by the function or job that was called.
    reported: Mutex<BTreeMap<FunctionId, ReportedCallers>>,
}

struct ReportedCallers {
    until: Instant,
    callers: Vec<FunctionId>,
}

impl ProxyWarnings {
    /// Creates the warnings for the functions of `cluster`.
    pub fn new(cluster: Arc<dyn Orchestrator>) -> Self {
        Self {
            cluster,
            reported: Mutex::default(),
        }
    }

    /// Warns if a request has the headers of a proxy. Its `caller` was authorized as internal to
    /// `target`.
    pub(crate) fn check(&self, headers: &HeaderMap, caller: &Caller, target: &FunctionId) {
        let (Caller::Pod { workload, .. } | Caller::Job { job: workload }) = caller else {
            return;
        };
        if is_forwarded(headers) && self.is_new(workload, target) {
            let text = format!(
                "accepted a private request that {workload} forwarded for another client; if that workload is a proxy, \
                 annotate its pods with SlimFaas/DefaultTrust: Untrusted"
            );
            tracing::warn!(function = %target, "{text}");
            self.cluster.report_attention(target, &text);
        }
    }

    fn is_new(&self, caller: &FunctionId, target: &FunctionId) -> bool {
        let (now, mut reported) = (clock::now(), self.reported.lock());
        if reported
            .get(target)
            .is_none_or(|interval| interval.until <= now)
        {
            reported.retain(|_, interval| now < interval.until);
        }
        let start = || ReportedCallers {
            until: now + INTERVAL,
            callers: Vec::new(),
        };
        let callers = &mut reported.entry(target.clone()).or_insert_with(start).callers;
        let is_new = callers.len() < CALLERS_MAX && !callers.contains(caller);
        if is_new {
            callers.push(caller.clone());
        }
        is_new
    }
}
