//! Names the limits on what the agent keeps, and collects those that it has run into, so that none
//! takes effect silently. Pure.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use slimfaas_kube_objects::bounds;
use slimfaas_model::share::Tally;
use slimfaas_platform::clock::Instant;

/// Minimum interval between two log lines about one limit. A tenant can exceed some at will.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// A limit of the node agent. The variant's name in snake case is its label in metrics, and
/// `Display` gives the consequence of exceeding it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum AgentLimit {
    /// Cached pods of the cluster.
    #[error("pods of the largest namespace have no identity")]
    Pods,
    /// Size of a pod, or of all pods of one namespace on the node.
    #[error(
        "a pod that is too large loses its rules, and admits only gateways if it may be private"
    )]
    PodSize,
    /// Installations in one namespace.
    #[error("further installations in the namespace are ignored")]
    Installations,
    /// Pairs of an installation and another namespace that are reviewed.
    #[error("the functions of an installation in the namespace may not sleep by their Services")]
    AccessReviews,
    /// Gateways in one namespace.
    #[error("further gateways in the namespace get no reports")]
    Gateways,
    /// Services, or EndpointSlices of gateways, in one namespace.
    #[error("further Services in the namespace are ignored")]
    Services,
    /// Ports of a Service, or labels in its selector.
    #[error("a Service with too many ports or selector labels is partly ignored")]
    ServiceSize,
    /// A namespace's share of the redirected addresses.
    #[error("further Services in the namespace are not redirected, so their functions stay awake")]
    Redirects,
    /// Workloads that one pod excludes.
    #[error("a pod with too many exclusions rejects its whole namespace")]
    Exclusions,
    /// Scrape ports of one pod.
    #[error("monitors are not admitted to the further scrape ports of a pod")]
    ScrapePorts,
    /// Callers that one pod names.
    #[error("a pod names too many callers, and does not admit the last ones")]
    Rules,
    /// A namespace's share of the callers whose connections are counted separately, or of the
    /// connections that are older than the count.
    #[error("connections between members count as use, so groups in the namespace may stay awake")]
    Callers,
    /// A pod's or a namespace's share of the sampled requests.
    #[error("requests of monitors may keep pods in the namespace awake")]
    MonitorRequests,
    /// Commands in one pod, their descendants, or the listed processes of one namespace.
    #[error("a pod has too many processes to tell exactly what `kubectl exec` has left behind")]
    Commands,
    /// Threads in the pods of one namespace.
    #[error("a job in the namespace that gets little CPU time may count as idle")]
    Threads,
    /// Members of a group that are connected to one pod.
    #[error("further members that are connected to a pod do not affect the order of stops")]
    Members,
    /// Callers of one namespace's pods that a dry run tells apart.
    #[error("further callers count as use, so the namespace's dry run may show too little saving")]
    DryRunCallers,
    /// Denied callers of one function in a report.
    #[error("further denied callers of a function are counted, but not named")]
    Denials,
    /// Size of a report to a gateway.
    #[error("the largest namespace is left out of a report, so its pods stay awake")]
    ReportSize,
}

/// Limits that were exceeded, each with one of the affected namespaces.
pub(crate) type ExceededLimits = BTreeMap<AgentLimit, Arc<str>>;

/// Adds up the entries of each namespace in a shared map, and returns the namespace with the most if
/// all together have reached `limit`.
pub(crate) fn largest_holder<'a>(
    entries: impl Iterator<Item = (&'a Arc<str>, usize)>,
    limit: usize,
) -> Option<&'a Arc<str>> {
    let mut totals = BTreeMap::<_, usize>::new();
    for (namespace, count) in entries {
        *totals.entry(namespace).or_default() += count;
    }

    if totals.values().sum::<usize>() < limit {
        return None;
    }
    let (namespace, _) = totals.into_iter().max_by_key(|(_, count)| *count)?;
    Some(namespace)
}

/// Holds the objects of each namespace to `BYTES_MAX` of memory.
#[derive(Default)]
pub(crate) struct NamespaceAllowance<const BYTES_MAX: u64> {
    /// The namespace and the weight of each object, by its UID.
    objects: BTreeMap<Arc<str>, (Arc<str>, u64)>,
    totals: Tally<Arc<str>>,
}

impl<const BYTES_MAX: u64> NamespaceAllowance<BYTES_MAX> {
    /// Replaces the weight of an object by that of its new `facts`, and returns whether those fit.
    pub(crate) fn admit(
        &mut self,
        uid: &Arc<str>,
        namespace: &Arc<str>,
        facts: &impl Debug,
    ) -> bool {
        self.release(uid);
        let weight = bounds::weight(facts) as u64;
        if self.totals.held(namespace) + weight > BYTES_MAX {
            return false;
        }

        self.totals.add(Arc::clone(namespace), weight);
        self.objects
            .insert(Arc::clone(uid), (Arc::clone(namespace), weight));
        true
    }

    /// Forgets an object, and returns its namespace.
    pub(crate) fn release(&mut self, uid: &str) -> Option<Arc<str>> {
        let (namespace, weight) = self.objects.remove(uid)?;
        self.totals.remove(&namespace, weight);
        Some(namespace)
    }
}

/// The history of exceeded limits.
#[derive(Default)]
pub(crate) struct LimitHistory {
    counts: BTreeMap<AgentLimit, u64>,
    logged_at: BTreeMap<AgentLimit, Instant>,
}

impl LimitHistory {
    /// Counts the limits, and returns those that should be logged.
    pub(crate) fn record(&mut self, exceeded: ExceededLimits, now: Instant) -> ExceededLimits {
        let mut to_log = ExceededLimits::new();
        for (limit, namespace) in exceeded {
            *self.counts.entry(limit).or_default() += 1;

            let logged_at = self.logged_at.get(&limit);
            if logged_at.is_none_or(|at| now >= *at + LOG_INTERVAL) {
                self.logged_at.insert(limit, now);
                to_log.insert(limit, namespace);
            }
        }
        to_log
    }

    /// Returns how often each limit was recorded.
    pub(crate) fn counts(&self) -> &BTreeMap<AgentLimit, u64> {
        &self.counts
    }
}

#[cfg(test)]
mod tests {
    use slimfaas_platform::clock;

    use super::*;

    #[test]
    fn counts_each_time_and_logs_at_intervals() {
        let mut history = LimitHistory::default();
        let start = clock::now();

        for (limit, at, is_logged) in [
            (AgentLimit::Pods, start, true),
            (AgentLimit::Pods, start, false),
            (AgentLimit::Rules, start, true),
            (AgentLimit::Pods, start + LOG_INTERVAL, true),
        ] {
            let logged = history.record([(limit, "shop".into())].into(), at);
            assert_eq!(logged.contains_key(&limit), is_logged);
        }
        assert_eq!(history.counts()[&AgentLimit::Pods], 3);
    }
}
