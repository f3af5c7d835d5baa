//! Answers `/health`, `/ready` and `/metrics` of the agent.

use http::StatusCode;
use prometheus::{
    GaugeVec, IntCounterVec, Opts, Registry, TextEncoder, register_gauge_with_registry,
    register_int_counter_with_registry,
};
use slimfaas_ebpf::contract::Counter;

use super::kernel::{Forger, KernelCounters};

#[derive(Clone, Debug, Default)]
pub(crate) struct AgentStatus {
    /// Inputs that the agent is waiting for; empty when it is ready.
    pub(crate) pending: Vec<&'static str>,
    pub(crate) counters: KernelCounters,
    pub(crate) forgers: Vec<Forger>,
    pub(crate) cgroups: usize,
    pub(crate) known: usize,
    pub(crate) guards: usize,
    pub(crate) installations: usize,
    pub(crate) contested: usize,
    pub(crate) evicted: u64,
    /// Pods without a known cgroup.
    pub(crate) awaited: usize,
    pub(crate) refused: u64,
    pub(crate) redirects: usize,
    pub(crate) redirected: u64,
    pub(crate) key_generation: u32,
}

pub(crate) fn answer(path: &str, shown: &AgentStatus) -> (StatusCode, String) {
    match path {
        "/health" => (StatusCode::OK, "OK".to_owned()),
        "/ready" if shown.pending.is_empty() => (StatusCode::OK, "READY".to_owned()),
        "/ready" => {
            let reasons: String = shown
                .pending
                .iter()
                .map(|what| format!("\nwaiting for {what}"))
                .collect();
            (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("NOT_READY{reasons}"),
            )
        }
        "/metrics" => (
            StatusCode::OK,
            metrics(shown).expect("names and labels are valid constants"),
        ),
        _ => (StatusCode::NOT_FOUND, String::new()),
    }
}

/// Renders the status in the Prometheus text format.
fn metrics(shown: &AgentStatus) -> prometheus::Result<String> {
    let registry = Registry::new_custom(Some("slimfaas_agent".to_owned()), None)?;
    let opts = Opts::new(
        "guarded_connections_total",
        "Connections to guarded ports of this node.",
    );
    let outcomes = IntCounterVec::new(opts, &["outcome", "allowed"])?;
    for (outcome, count) in &shown.counters.outcomes {
        outcomes
            .with_label_values(&[outcome.as_str(), &outcome.allows().to_string()])
            .inc_by(*count);
    }
    let forgers = GaugeVec::new(
        Opts::new("forged_tags", "Recent forged tags by source address."),
        &["address"],
    )?;
    for forger in &shown.forgers {
        forgers
            .with_label_values(&[forger.address.to_string()])
            .set(forger.count as f64);
    }
    registry.register(Box::new(outcomes))?;
    registry.register(Box::new(forgers))?;
    let count = |counter: Counter| shown.counters.counted.get(&counter).copied().unwrap_or(0);
    for (name, help, value) in [
        (
            "tags_written_total",
            "SYNs sent with a tag.",
            count(Counter::TagWritten),
        ),
        (
            "tags_refused_total",
            "SYNs without room for their tag.",
            count(Counter::TagRefused),
        ),
        (
            "tags_verified_total",
            "Accepted connections with a valid tag.",
            count(Counter::TagVerified),
        ),
        (
            "tags_forged_total",
            "Accepted connections with a forged tag.",
            count(Counter::TagForged),
        ),
        (
            "pods_evicted_total",
            "Pods dropped from the agent's full cache.",
            shown.evicted,
        ),
        (
            "redirected_total",
            "Connections that the kernel sent to a gateway.",
            shown.redirected,
        ),
        (
            "refusals_total",
            "Updates that the kernel rejected.",
            shown.refused,
        ),
    ] {
        register_int_counter_with_registry!(name, help, registry)?.inc_by(value);
    }
    for (name, help, value) in [
        ("cgroups", "Cgroups with an identity.", shown.cgroups),
        (
            "pods_awaited",
            "Pods without a known cgroup.",
            shown.awaited,
        ),
        (
            "known_workloads",
            "Workloads that the kernel knows.",
            shown.known,
        ),
        ("guarded_pods", "Guarded pods of this node.", shown.guards),
        (
            "redirects",
            "Addresses of Services and pods that lead to a gateway.",
            shown.redirects,
        ),
        (
            "installations",
            "ServiceAccounts of gateways.",
            shown.installations,
        ),
        (
            "contested_workloads",
            "Workloads without an identity because of a collision.",
            shown.contested,
        ),
        (
            "key_generation",
            "Changes of the tag keys.",
            shown.key_generation as usize,
        ),
    ] {
        register_gauge_with_registry!(name, help, registry)?.set(value as f64);
    }
    TextEncoder::new().encode_to_string(&registry.gather())
}

#[cfg(test)]
mod tests {
    use slimfaas_ebpf::policy::GuardOutcome;

    use super::*;

    #[test]
    fn is_ready_when_nothing_is_pending() {
        let mut shown = AgentStatus::default();
        assert_eq!(answer("/ready", &shown).0, StatusCode::OK);
        shown.pending = vec!["the tag keys"];
        assert_eq!(answer("/ready", &shown).0, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(answer("/health", &shown).0, StatusCode::OK);
        assert_eq!(answer("/metrics", &shown).0, StatusCode::OK);
        assert_eq!(answer("/", &shown).0, StatusCode::NOT_FOUND);
    }

    #[test]
    fn metrics_have_names_and_labels() {
        let mut shown = AgentStatus {
            guards: 3,
            ..AgentStatus::default()
        };
        shown
            .counters
            .outcomes
            .insert(GuardOutcome::OtherNamespace, 7);
        shown.counters.counted.insert(Counter::TagForged, 2);
        shown.forgers.push(Forger {
            address: "10.0.0.7".parse().expect("an address"),
            count: 2,
        });
        let text = metrics(&shown).unwrap();
        for line in [
            "slimfaas_agent_guarded_connections_total{allowed=\"false\",outcome=\"other_namespace\"} 7",
            "slimfaas_agent_tags_forged_total 2",
            "slimfaas_agent_forged_tags{address=\"10.0.0.7\"} 2",
            "slimfaas_agent_guarded_pods 3",
            "# TYPE slimfaas_agent_tags_written_total counter",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }
}
